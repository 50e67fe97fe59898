//! A simulated SMB server. It attaches to its sidecar, and tells the sidecar about everything that it grants
//! to clients. It sends the same requests as the `smb-service` crate, in the same order.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use parking_lot::Mutex;
use proto::pb::handles::v1::AttachEvent;
use proto::pb::handles::v1::attach_event::Event;
use statedb::{
    ByteRangeLock, Directory, FileChanging, FileStamp, FileSynced, Incarnation, Instance, Lease, LeaseEpoch,
    LeaseState, LocksChange, LogId, Open, OpenDescription, Oplock, Outcome, Owner, Reclaim, Request,
    ShareName,
};
use tokio::sync::mpsc;
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;

use crate::attach::{AttachPoint, AttachStream, Attached};
use crate::proposer::{Decided, RequestError};
use crate::raft::RaftNode;
use crate::service_lease::{LeaseInstant, ServiceLease};

/// The pause between two attempts to attach.
const ATTACH_AGAIN_AFTER: Duration = Duration::from_millis(20);

/// An operation that a client performs on its open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Open,
    Reclaim,
    Lock(ByteRangeLock),
    Unlock(ByteRangeLock),
    ChangeLease,
    Write,
    /// A write that is acknowledged, and never synced.
    DirtyWrite,
    Close,
    /// The client logs off, or its connection is lost and the server knows that.
    Disconnect,
}

/// A request of a client.
#[derive(Clone, Debug)]
pub(super) struct ClientRequest {
    /// The number that matches this request to its response.
    pub(super) number: u64,
    /// The server to which the client is connected.
    pub(super) server: Owner,
    pub(super) action: Action,
    /// The state that the open will have if the action succeeds.
    pub(super) open: OpenDescription,
}

/// The simulated SMB server's response to a client request.
#[derive(Clone, Debug)]
pub(super) struct ClientResponse {
    pub(super) number: u64,
    /// The log entry that determined the outcome.
    pub(super) log_id: LogId,
    pub(super) outcome: Outcome,
    /// For a reclaim, the open as it was found in the replicated state.
    pub(super) open: Option<OpenDescription>,
}

/// The state that a simulated SMB server shares with the simulator.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) serving: Mutex<Option<Serving>>,
    pub(super) answers: Mutex<Vec<ClientResponse>>,
}

/// A simulated SMB server that is attached to its sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Serving {
    pub(super) owner: Owner,
    /// When the server's service lease expires.
    until: LeaseInstant,
}

impl Serving {
    /// Whether the server's lease is still valid.
    pub(super) fn may_serve(&self) -> bool {
        LeaseInstant::now() < self.until
    }
}

/// Runs an SMB server, and starts a new one whenever the previous server has lost its lease.
pub(super) async fn run(
    raft: Arc<RaftNode>,
    lease: Arc<ServiceLease>,
    shared: Arc<Shared>,
    mut asked: mpsc::UnboundedReceiver<ClientRequest>,
) {
    let node = raft.id();
    let point = AttachPoint::new(Arc::clone(&raft), Arc::clone(&lease), true, CancellationToken::new());
    let fence = point.clone();
    tokio::spawn(async move { lease.run_self_fence(|owner| fence.self_fence(owner)).await });
    loop {
        // The start time and the node id make a unique instance id, because a node never starts two servers
        // at the same moment.
        let started_at = u128::from(LeaseInstant::now().as_ns());
        let instance = Instance((started_at << 8 | u128::from(node.0)).to_be_bytes());
        if let Ok(events) = point.attach(instance, None) {
            serve(&raft, &point, events, &shared, &mut asked).await;
            *shared.serving.lock() = None;
        }
        tokio::time::sleep(ATTACH_AGAIN_AFTER).await;
    }
}

/// Serves while the lease is valid, and waits while it has expired, until the wait or the incarnation ends.
async fn serve(
    raft: &Arc<RaftNode>,
    point: &AttachPoint,
    mut events: AttachStream,
    shared: &Arc<Shared>,
    asked: &mut mpsc::UnboundedReceiver<ClientRequest>,
) {
    let mut serving: Option<Serving> = None;
    // Each share has a mutex, so that its requests are handled one at a time.
    let mut shares: BTreeMap<ShareName, Arc<tokio::sync::Mutex<()>>> = BTreeMap::new();
    loop {
        let waits = serving.is_some_and(|serving| !serving.may_serve());
        let wait_max = if waits { raft.timeouts().now().lease_wait_max() } else { Duration::ZERO };
        let until = serving.map(|serving| serving.until + wait_max);
        tokio::select! {
            biased;
            () = sleep_until(until), if until.is_some() => if waits { return },
            event = events.next() => {
                let Some(Ok(AttachEvent { event: Some(event) })) = event else { return };
                let owner = serving.map(|serving| serving.owner);
                let (owner, until_ns) = match (event, owner) {
                    (Event::Attached(attached), _) => {
                        let incarnation = Incarnation(attached.incarnation);
                        (Owner { node: raft.id(), incarnation }, attached.lease_until_monotonic_ns)
                    }
                    (Event::LeaseExtended(extended), Some(owner)) => {
                        (owner, extended.lease_until_monotonic_ns)
                    }
                    _ => return,
                };
                // `until_ns` is on the monotonic clock, but can be used as a `LeaseInstant` directly, because
                // both clocks show the same time in the simulation.
                serving = Some(Serving { owner, until: LeaseInstant::from_ns(until_ns) });
                *shared.serving.lock() = serving;
            }
            Some(request) = asked.recv(), if !waits => {
                // Drop the request if it is addressed to an incarnation of the server that is no longer
                // attached. The client has lost its connection in that case.
                let Ok(attached) = point.attached(request.server.incarnation.0) else { continue };
                let share = Arc::clone(shares.entry(request.open.share.clone()).or_default());
                let raft = Arc::clone(raft);
                let shared = Arc::clone(shared);
                let handler = Handler { raft, attached, shared, request };
                tokio::spawn(async move {
                    let _in_order = share.lock().await;
                    // A refused request is a bug. After any other error, the client gets no response and
                    // reconnects.
                    if let Err(error @ RequestError::Refused { .. }) = handler.run().await {
                        panic!("{error}");
                    }
                });
            }
        }
    }
}

/// Handles one request of a client.
struct Handler {
    raft: Arc<RaftNode>,
    attached: Arc<Attached>,
    shared: Arc<Shared>,
    request: ClientRequest,
}

impl Handler {
    async fn run(&self) -> Result<(), RequestError> {
        let ClientRequest { action, open, .. } = &self.request;
        let id = open.durable_file_id;
        let locks = |released, taken| {
            Request::Update(LocksChange { open: id, released, taken, lock_sequence_array: None }.into())
        };
        let request = match *action {
            Action::Open | Action::Reclaim => return self.connect().await,
            Action::Write | Action::DirtyWrite => return self.write().await,
            Action::Lock(lock) => locks(Vec::new(), vec![lock]),
            Action::Unlock(lock) => locks(vec![lock], Vec::new()),
            Action::ChangeLease => Request::Update(vec![open.clone()].into()),
            Action::Close => Request::Close(id),
            Action::Disconnect => Request::Disconnect(id),
        };
        self.respond(self.propose(request).await?, None);
        if matches!(action, Action::Close | Action::Disconnect) { self.leave().await } else { Ok(()) }
    }

    /// Admits the client to its share, and grants a new open or a reclaim.
    async fn connect(&self) -> Result<(), RequestError> {
        let ClientRequest { action, open, .. } = &self.request;
        let directories = [Directory::new(&format!("/srv/{}", open.share))].into();
        let served = self.propose(Request::ServeShareAt { share: open.share.clone(), directories }).await?;
        if served.1 != Outcome::ShareServed {
            self.respond(served, None);
            return Ok(());
        }
        let (decided, found) = match action {
            Action::Open => (self.propose(Request::Grant(Box::new(open.clone()))).await?, None),
            _ => self.reclaim().await?,
        };
        let is_refused = matches!(decided.1, Outcome::Rejected(_));
        self.respond(decided, found);
        if is_refused { self.leave().await } else { Ok(()) }
    }

    async fn reclaim(&self) -> Result<(Decided, Option<OpenDescription>), RequestError> {
        let OpenDescription { durable_file_id, create_guid, durable_open_timeout, .. } = self.request.open;
        let claimed = self.propose(Request::Claim(Reclaim { durable_file_id, create_guid })).await?;
        if claimed.1 != Outcome::Reclaimed {
            return Ok((claimed, None));
        }
        self.raft.applied_through(claimed.0.index).await;
        let found = self.raft.read(|state| state.open(durable_file_id).map(|open| open.description.clone()));
        let grant = Request::GrantClaim { open: durable_file_id, left: durable_open_timeout };
        Ok((self.propose(grant).await?, found))
    }

    /// Handles a client's write. It first announces the write to the cluster (`FileChanging`), and then
    /// breaks the leases of the other connected clients. Unless the action is `DirtyWrite`, it finally
    /// reports that the file has been synced (`FileSynced`).
    async fn write(&self) -> Result<(), RequestError> {
        let OpenDescription { durable_file_id: id, file, .. } = self.request.open;
        let is_dirty = self.request.action == Action::DirtyWrite;
        let changing = FileChanging { file, opens: vec![id], changes_data: true, is_dirty };
        let announced = self.propose(Request::FileChanging(changing)).await?;
        let index = announced.0.index;
        // Respond as soon as the write is announced. A real server could change the data from this point on,
        // and the response makes the simulator treat the other clients' caches as stale.
        self.respond(announced, None);
        self.raft.applied_through(index).await;
        let broken = |open: &Open| {
            let is_other = open.description.durable_file_id != id
                && open.connected_through() == Some(self.attached.owner);
            let lease = open
                .description
                .oplock
                .lease()
                .filter(|lease| is_other && lease.state != LeaseState::NONE)?;
            let lease = Lease { state: LeaseState::NONE, epoch: LeaseEpoch(lease.epoch.0 + 1), ..lease };
            Some(OpenDescription { oplock: Oplock::Lease(lease), ..open.description.clone() })
        };
        let broken: Vec<_> = self.raft.read(|state| state.opens_of_file(file).filter_map(broken).collect());
        if !broken.is_empty() {
            self.propose(Request::Update(broken.into())).await?;
        }
        if is_dirty {
            return Ok(());
        }
        let synced = FileSynced {
            file,
            opens: vec![id],
            is_changing: false,
            unchanged_until_ns: 0,
            synced: FileStamp::default(),
        };
        self.propose(Request::FileSynced(synced)).await.map(drop)
    }

    /// Releases the share after the client has left it. This node keeps serving the share if it has other
    /// clients there.
    async fn leave(&self) -> Result<(), RequestError> {
        self.propose(Request::ReleaseShare(self.request.open.share.clone())).await.map(drop)
    }

    async fn propose(&self, request: Request) -> Result<Decided, RequestError> {
        self.attached.proposer.propose(request).await
    }

    fn respond(&self, (log_id, outcome): Decided, open: Option<OpenDescription>) {
        let answer = ClientResponse { number: self.request.number, log_id, outcome, open };
        self.shared.answers.lock().push(answer);
    }
}

async fn sleep_until(until: Option<LeaseInstant>) {
    if let Some(until) = until {
        tokio::time::sleep_until(until.instant().into()).await;
    }
}
