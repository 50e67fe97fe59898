//! Lets an SMB server attach to this sidecar directly, without the shim that `smbd` uses. The sidecar then
//! streams the renewals of the service lease to that server.
//!
//! An attached server must itself do the two things that the shim does for `smbd`. It must self-fence when
//! its service lease expires, and it must consult the sidecar before it responds to a client. In addition,
//! the cluster rejects requests from an incarnation that is down.
//!
//! Only one server can be attached. It occupies the sidecar's only slot from its first call to the end of its
//! incarnation:
//!
//! ```text
//!  Attach ──► registering ──► attached ──► stream breaks ──► lease expires ───► declared down ──► free
//!                                 ▲               │
//!                                 └── Attach, same instance
//! ```
//!
//! If the stream breaks, the server may still be serving until its lease expires, so it is not declared down
//! before then. Meanwhile the server can reattach and continue.
//!
//! The server can read its lease from the event stream, or from the shared memory page next to the unix
//! socket (`Config::lease_page`). The liveness thread writes that page. The lease in the page is therefore
//! renewed even while the rest of this process is busy, or is loading its state after a restart.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::attach_event::Event;
use statedb::{Arbiter, Instance, Millis, Owner};
use support::tasks;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{info, warn};

use crate::proposer::Proposer;
use crate::raft::RaftNode;
use crate::replica::Replica;
use crate::service_lease::{LeaseInstant, ServiceLease};

/// Capacity of the event queue of an SMB server. One event is sent per heartbeat. If the queue is full, the
/// stream is treated as broken.
const EVENTS_LEN: usize = 64;

/// Capacity of the queue that passes an SMB server's new event stream to the serving task when the server
/// reattaches. Each new stream replaces the previous one.
const STREAMS_LEN: usize = 4;

/// How long a running SMB server may take to reattach after a restart of this process.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum total size in bytes of an SMB server's requests in flight. An open takes at most 64 KiB, and
/// usually less than 1 KiB.
const BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;

/// The events for an attached SMB server.
pub type AttachStream = ReceiverStream<Result<pb::AttachEvent, Status>>;

type Events = mpsc::Sender<Result<pb::AttachEvent, Status>>;

/// The slot to which one SMB server can attach. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AttachPoint {
    raft: Arc<RaftNode>,
    lease: Arc<ServiceLease>,
    /// Whether a server may attach. This is false if the sidecar serves a Samba, because a node has only one
    /// SMB service.
    accepts: bool,
    stop: CancellationToken,
    slot: Arc<Mutex<Option<AttachedInstance>>>,
}

/// The data that the serving task keeps about its SMB server.
#[derive(Debug)]
struct Server {
    instance: Instance,
    process: Option<u32>,
    /// Delivers a new event stream each time the server reattaches.
    streams: mpsc::Receiver<Events>,
}

/// The SMB server that occupies the slot.
#[derive(Debug)]
struct AttachedInstance {
    instance: Instance,
    /// When the server reattaches, its new event stream is sent through this channel to the task that serves
    /// it.
    streams: mpsc::Sender<Events>,
    /// The server's incarnation and proposer. This is `None` before the server has registered, and after its
    /// incarnation has ended.
    attached: Option<Arc<Attached>>,
}

/// An SMB server that is attached, or may still reattach.
#[derive(Debug)]
pub struct Attached {
    /// The server's incarnation.
    pub owner: Owner,
    /// Proposes the server's requests.
    pub proposer: Arc<Proposer>,
    /// Cancelled when the incarnation ends.
    pub ended: CancellationToken,
    requests: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

/// A permit for one request in flight, released on drop.
#[derive(Debug)]
pub struct Room {
    _request: OwnedSemaphorePermit,
    _bytes: OwnedSemaphorePermit,
}

impl Attached {
    /// Waits for a permit for a request of `bytes` bytes. This is the backpressure on the SMB server.
    pub async fn room(&self, bytes: usize) -> Room {
        let bytes = u32::try_from(bytes.min(BYTES_IN_FLIGHT_MAX)).unwrap_or(u32::MAX);
        let request = Arc::clone(&self.requests).acquire_owned().await;
        let bytes = Arc::clone(&self.bytes).acquire_many_owned(bytes).await;
        let never_closed = "these semaphores are never closed";
        Room { _request: request.expect(never_closed), _bytes: bytes.expect(never_closed) }
    }
}

/// Why a stream of an SMB server has ended.
enum StreamEnd {
    /// The server has closed the stream, or has stopped reading.
    Broken,
    /// The server has reattached with this stream.
    Replaced(Events),
    /// The incarnation has ended.
    Fenced,
    /// This process is shutting down.
    Stopped,
}

impl AttachPoint {
    /// Creates the slot to which an SMB server can attach. If `accepts` is false, every server is refused.
    /// Cancelling `stop` closes the server's event stream but does not end its incarnation, so the server can
    /// reattach after this process restarts.
    #[must_use]
    pub fn new(
        raft: Arc<RaftNode>,
        lease: Arc<ServiceLease>,
        accepts: bool,
        stop: CancellationToken,
    ) -> Self {
        Self { raft, lease, accepts, stop, slot: Arc::default() }
    }

    /// Attaches or reattaches a server. `process` is the server's pid. If the pid is known, the server keeps
    /// its lease across a restart of the sidecar.
    ///
    /// # Errors
    ///
    /// Fails if another server is attached, or if this sidecar accepts none.
    pub fn attach(&self, instance: Instance, process: Option<u32>) -> Result<AttachStream, Status> {
        if !self.accepts {
            return Err(Status::failed_precondition(
                "this sidecar serves a Samba (see [samba] in its configuration), and accepts no other SMB server",
            ));
        }
        let (events, stream) = mpsc::channel(EVENTS_LEN);
        let mut slot = self.slot.lock();
        match slot.as_ref() {
            None => {
                let (sender, streams) = mpsc::channel(STREAMS_LEN);
                *slot = Some(AttachedInstance { instance, streams: sender, attached: None });
                let server = Server { instance, process, streams };
                tasks::spawn("smb-server", self.clone().serve(server, events));
            }
            Some(occupant) if occupant.instance == instance => {
                occupant.streams.try_send(events).map_err(|_| {
                    Status::failed_precondition(
                        "this instance's service lease has expired, or it attaches too often: stop serving, and attach as a new instance",
                    )
                })?;
            }
            Some(_) => {
                return Err(Status::failed_precondition(
                    "another SMB server is attached to this sidecar, or is being registered",
                ));
            }
        }
        Ok(ReceiverStream::new(stream))
    }

    /// The SMB server with this incarnation.
    ///
    /// # Errors
    ///
    /// Fails if this incarnation is not attached.
    pub fn attached(&self, incarnation: u64) -> Result<Arc<Attached>, Status> {
        let slot = self.slot.lock();
        let attached = slot.as_ref().and_then(|occupant| occupant.attached.as_ref());
        let asks = |attached: &&Arc<Attached>| attached.owner.incarnation.0 == incarnation;
        attached.filter(asks).cloned().ok_or_else(|| self.gone())
    }

    /// Returns the gRPC error for a request from an incarnation that is not attached. Normally the error
    /// tells the server to stop serving. While this sidecar is shutting down, it tells the server to reattach
    /// later.
    #[must_use]
    pub fn gone(&self) -> Status {
        if self.stop.is_cancelled() {
            return Status::unavailable(
                "this sidecar is shutting down: attach again with the same instance when it is back",
            );
        }
        Status::failed_precondition(
            "this incarnation is not attached to this sidecar: stop serving, and attach as a new instance",
        )
    }

    /// Cancelled when this process shuts down.
    #[must_use]
    pub fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    /// Gives an SMB server `RETURN_TIMEOUT` to reattach after this sidecar has restarted. If the server has
    /// not reattached by then, ends its service lease.
    pub async fn expect_back(&self, owner: Owner) {
        tokio::time::sleep(RETURN_TIMEOUT).await;
        if self.slot.lock().is_none() {
            warn!(incarnation = %owner.incarnation, "SMB server did not reattach; ending its service lease");
            self.lease.end(owner);
        }
    }

    /// Ends an incarnation that the cluster has declared down.
    pub fn self_fence(&self, owner: Owner) {
        let slot = self.slot.lock();
        let attached = slot.as_ref().and_then(|occupant| occupant.attached.as_ref());
        if let Some(attached) = attached.filter(|attached| attached.owner == owner) {
            attached.ended.cancel();
        }
    }

    /// Serves one instance until its incarnation ends.
    async fn serve(self, server: Server, events: Events) {
        let owner = self.serve_until_over(server, events).await;
        if let Some(owner) = owner {
            Replica::of(&self.raft).declare_down(owner).await;
            warn!(incarnation = %owner.incarnation, "SMB server detached");
        }
        *self.slot.lock() = None;
    }

    /// Serves one instance. Returns the incarnation that the caller must declare down, if any.
    async fn serve_until_over(&self, mut server: Server, mut events: Events) -> Option<Owner> {
        let proposer = self.register(&mut server, &mut events).await?;
        let owner = proposer.owner();
        let ended = proposer.ended().clone();
        info!(incarnation = %owner.incarnation, "SMB server attached");
        let requests_max = usize::try_from(self.raft.read(|state| state.limits().outstanding_max));
        let requests_max = requests_max.unwrap_or(Semaphore::MAX_PERMITS).min(Semaphore::MAX_PERMITS);
        let attached = Arc::new(Attached {
            owner,
            proposer,
            ended: ended.clone(),
            requests: Arc::new(Semaphore::new(requests_max)),
            bytes: Arc::new(Semaphore::new(BYTES_IN_FLIGHT_MAX)),
        });
        self.set_attached(Some(Arc::clone(&attached)));
        // Check that the incarnation is still up. The cluster may have declared it down during registration.
        // `self_fence` would have missed it then, because it was not in the slot yet.
        if !self.raft.read(|state| state.is_up(owner)) {
            ended.cancel();
        }
        let is_over = self.serve_streams(&mut server, &attached, events).await;
        // Dropping `server` closes the channel for new streams, so this instance can no longer reattach.
        drop(server);
        self.set_attached(None);
        // End the service lease only if the incarnation is over. If this process is merely shutting down,
        // leave the lease in place so that the restarted sidecar can resume it.
        is_over.then(|| {
            self.lease.end(owner);
            ended.cancel();
            owner
        })
    }

    /// Registers the SMB server with the cluster. If the server reattaches in the meantime, `events` is
    /// replaced by its new stream. Returns `None` if the stream closes, the registration is refused, or this
    /// process is shutting down.
    async fn register(&self, server: &mut Server, events: &mut Events) -> Option<Arc<Proposer>> {
        let replica = Replica::of(&self.raft);
        let registering = replica.register(server.instance, Arbiter::SmbServer);
        let mut registering = std::pin::pin!(registering);
        loop {
            tokio::select! {
                registered = &mut registering => {
                    if registered.is_none() {
                        let _ = events.try_send(event(Event::Fenced(pb::Fenced {})));
                    }
                    return registered;
                }
                Some(next) = server.streams.recv() => *events = next,
                // Give up if the server disconnects, because registration blocks for as long as there is no
                // quorum. The registration may still commit later. In that case the new incarnation never
                // requests a lease, so the leader declares it down.
                () = events.closed() => return None,
                () = self.stop.cancelled() => {
                    let _ = events.try_send(Err(self.gone()));
                    return None;
                }
            }
        }
    }

    /// Serves the server's stream, and each stream that replaces it. Returns true when the incarnation ends,
    /// and false on shutdown.
    async fn serve_streams(&self, server: &mut Server, attached: &Attached, mut events: Events) -> bool {
        let owner = attached.owner;
        self.lease.begin(owner);
        // `told` is the latest lease expiry that the server may have been told. Its initial value is one full
        // lease period from now, because the sidecar may have renewed the lease just before it restarted.
        let mut told = LeaseInstant::now() + self.raft.timeouts().now().self_fence_after();
        loop {
            let end = self.send_lease_events(server, attached, &events, &mut told).await;
            let may_attach_again = match end {
                StreamEnd::Replaced(next) => {
                    events = next;
                    continue;
                }
                StreamEnd::Stopped => {
                    let _ = events.try_send(Err(self.gone()));
                    return false;
                }
                StreamEnd::Broken => true,
                StreamEnd::Fenced => {
                    // A failed send can be ignored, because the server stops anyway when its lease expires.
                    let _ = events.try_send(event(Event::Fenced(pb::Fenced {})));
                    false
                }
            };
            drop(events);
            told = self.lease.end(owner).map_or(told, |until| until.max(told));
            info!(incarnation = %owner.incarnation, "lost connection to SMB server; waiting for its service lease to expire");
            // The server may keep serving clients until its lease expires, so wait until then before
            // reporting that the incarnation is over.
            tokio::select! {
                Some(next) = server.streams.recv(), if may_attach_again => {
                    info!(incarnation = %owner.incarnation, "SMB server reattached");
                    events = next;
                    self.lease.begin(owner);
                }
                () = tokio::time::sleep_until(told.instant().into()) => return true,
                () = self.stop.cancelled() => return false,
            }
        }
    }

    /// Sends each lease renewal to the SMB server, until the stream ends.
    async fn send_lease_events(
        &self,
        server: &mut Server,
        attached: &Attached,
        events: &Events,
        told: &mut LeaseInstant,
    ) -> StreamEnd {
        let owner = attached.owner;
        let mut until = self.lease.until();
        let mut is_first = true;
        loop {
            let newest = *until.borrow_and_update();
            if let Some(until) = newest {
                // The length is rounded down, so that the server never assumes a longer lease than it has.
                let lease_ms = Millis::from(until.left()).0;
                let lease_until_monotonic_ns = until.monotonic_ns();
                let next = if is_first {
                    self.lease.bind(owner, server.instance, server.process.unwrap_or_default());
                    let incarnation = owner.incarnation.0;
                    let node_id = owner.node.0;
                    Event::Attached(pb::Attached { incarnation, lease_ms, node_id, lease_until_monotonic_ns })
                } else {
                    Event::LeaseExtended(pb::LeaseExtended { lease_ms, lease_until_monotonic_ns })
                };
                is_first = false;
                *told = until.max(*told);
                // Sending fails if the stream is closed, or if the server reads so slowly that its queue is
                // full.
                if events.try_send(event(next)).is_err() {
                    return StreamEnd::Broken;
                }
            }
            tokio::select! {
                // Cannot fail: the sender lives as long as this process.
                _ = until.changed() => {}
                () = events.closed() => return StreamEnd::Broken,
                Some(next) = server.streams.recv() => return StreamEnd::Replaced(next),
                () = attached.ended.cancelled() => return StreamEnd::Fenced,
                () = self.stop.cancelled() => return StreamEnd::Stopped,
            }
        }
    }

    fn set_attached(&self, attached: Option<Arc<Attached>>) {
        if let Some(occupant) = self.slot.lock().as_mut() {
            occupant.attached = attached;
        }
    }
}

fn event(event: Event) -> Result<pb::AttachEvent, Status> {
    Ok(pb::AttachEvent { event: Some(event) })
}
