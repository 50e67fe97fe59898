//! How an SMB server other than Samba uses the cluster: a client of its sidecar. Read it together with
//! `proto/proto/handles.proto`, which describes the steps of such a server. The rest of the harness is not
//! needed to understand or use it.
//!
//! | event at the server | call |
//! |---|---|
//! | start; serve until [`SmbServer::stopped`] returns | [`SmbServer::attach`] |
//! | CREATE | [`SmbServer::create`] |
//! | CLOSE, LOCK, acknowledgement of a break, … | [`SmbServer::close`], [`SmbServer::lock`], … |
//! | the cluster asks for a break, the end of an open, or the deletion of a file | [`SmbServer::watch`] |
//! | a client is lost | [`SmbServer::end_session`] |
//!
//! What concerns the file system or SMB on the wire is left out: finding the file, its sizes and times,
//! volatile ids, channels and credits.
//!
//! # What must stay true
//!
//! - After the service lease has ended, clients get no answers. A later answer of the sidecar is dropped,
//!   because other clients may have the opens by then.
//! - A lease that has ended is never continued, whatever arrives later.
//! - Every queue is bounded, and every wait ends with the lease at the latest.

mod notices;

use std::collections::HashMap;
use std::ffi::CString;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use frame::PageReader;
use frame::page::now_ns;
use nix::time::{ClockId, clock_gettime};
use proto::WireError;
use proto::convert::required;
use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::attach_event::Event as Heard;
use proto::pb::handles::v1::handle_request::Request as Ask;
use proto::pb::handles::v1::handle_response::Result as Said;
use proto::pb::handles::v1::handle_service_client::HandleServiceClient;
use proto::pb::smb::v1 as smb;
use statedb::{
    Create, DurableFileId, FileKey, Incarnation, Instance, LeaseId, LeaseState, Lock, NodeId,
    OpenDescription, Opened, Operation, OplockLevel, Outcome, Owner, Request, SessionId, Sid,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

pub use notices::{Notice, Notices, missed_break};

/// Maximum number of unanswered requests. The sidecar does not read more from one server.
const REQUESTS_MAX: usize = 4096;

/// Pause between two attempts to reach a sidecar that is restarting.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum SmbServerError {
    /// The cluster refused the request.
    #[error("refused with {ntstatus:#010x}: {reason}")]
    Rejected {
        /// The status for the client.
        ntstatus: u32,
        /// The reason, for the log.
        reason: String,
    },
    /// The file was to be deleted by a client that is disconnected. The server deletes it, reports that
    /// (`Request::FileDeleted`), creates it again if the CreateDisposition allows that, and repeats the
    /// request.
    #[error("the file has to be deleted first")]
    DeleteFirst(FileKey),
    /// The stream ended before the answer arrived, so the request may have been carried out. The server
    /// disconnects the client and ends its session. The client reconnects, and reclaims its opens or replays
    /// its CREATE.
    #[error("the sidecar was lost before it answered")]
    AnswerLost,
    /// This incarnation must not serve any more. The server disconnects all its clients. A new instance may
    /// attach.
    #[error("this incarnation is over")]
    Stopped,
    /// The sidecar is not running, or the address is invalid.
    #[error("the sidecar cannot be reached")]
    Connect(#[from] tonic::transport::Error),
    /// The sidecar refuses this server, or has ended.
    #[error("the sidecar does not serve this server")]
    Sidecar(#[from] Status),
    /// The sidecar does not accept the request: the server has an error.
    #[error("the request is invalid: {0}")]
    Refused(String),
    /// This server could not decode the answer.
    #[error("the answer is malformed")]
    Wire(#[from] WireError),
    /// The answer does not match the request.
    #[error("this answer does not match the request: {0}")]
    Unexpected(Outcome),
}

/// The result of a CREATE.
#[derive(Clone, Debug)]
pub struct Granted {
    /// For the response to the client.
    pub opened: Opened,
    /// Describes an open that existed before. This server may not know it, and rebuilds its records from
    /// this.
    pub open: Option<OpenDescription>,
}

/// A server that is attached to its sidecar. All clones are the same server. When the last one is dropped,
/// the cluster declares the server down as soon as its service lease has ended.
#[derive(Clone, Debug)]
pub struct SmbServer {
    owner: Owner,
    sidecar: Channel,
    requests: mpsc::Sender<Asked>,
    next_request: Arc<AtomicU64>,
    lease: Lease,
    _tasks: Arc<JoinSet<()>>,
}

/// A request on its way to the sidecar, with the channel for its first answer.
#[derive(Debug)]
struct Asked {
    request: pb::HandleRequest,
    reply: oneshot::Sender<Reply>,
}

/// An answer of the sidecar.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all are the large one")]
enum Reply {
    /// The request waits for a break. Its next answer comes through this channel.
    Interim(oneshot::Receiver<Reply>),
    Final(Said),
}

impl SmbServer {
    /// Attaches a server to the sidecar of this machine, at `http://host:port` or `unix:/path`. Returns when
    /// the server may serve, which needs a quorum. `instance` is a random value that stays the same until the
    /// server ends.
    pub async fn attach(sidecar: &str, instance: Instance) -> Result<Self, SmbServerError> {
        let page =
            sidecar.strip_prefix("unix:").and_then(|socket| CString::new(format!("{socket}.lease")).ok());
        let sidecar = Endpoint::from_shared(sidecar.to_owned())?.connect().await?;
        let (attached, events) = attach(&sidecar, instance).await?;
        let owner = Owner { node: NodeId(attached.node_id), incarnation: Incarnation(attached.incarnation) };
        let (extend, told) = watch::channel(end_of_lease(attached.lease_until_monotonic_ns));
        let lease = Lease { instance, page, told };
        let (requests, asked) = mpsc::channel(REQUESTS_MAX);
        let mut tasks = JoinSet::new();
        tasks.spawn(keep_attached(sidecar.clone(), lease.clone(), events, extend));
        tasks.spawn(converse(sidecar.clone(), asked));
        Ok(Self { owner, sidecar, requests, next_request: Arc::default(), lease, _tasks: Arc::new(tasks) })
    }

    /// The node and incarnation of this server.
    #[must_use]
    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// Returns when this server has to stop: it was declared down, or its service lease has ended. On a busy
    /// machine, that may have been earlier than now, so this returns the time.
    pub async fn stopped(&self) -> Instant {
        self.lease.clone().over().await
    }

    /// A client opens a file or reclaims an open. If other clients have to acknowledge breaks first,
    /// `interim` is called, which should send STATUS_PENDING. Dropping the future cancels the CREATE.
    pub async fn create(&self, create: Create, interim: impl FnOnce()) -> Result<Granted, SmbServerError> {
        let answer = self.ask(&Request::Create(Box::new(create)), interim).await?;
        let open = answer.open.map(OpenDescription::try_from).transpose()?;
        match required("FinalResponse", "outcome", answer.outcome)?.try_into()? {
            Outcome::Opened(opened) => Ok(Granted { opened, open }),
            Outcome::DeleteFirst { file } => Err(SmbServerError::DeleteFirst(file)),
            outcome => Err(SmbServerError::Unexpected(outcome)),
        }
    }

    /// A client has closed an open.
    pub async fn close(&self, open: DurableFileId) -> Result<(), SmbServerError> {
        self.decide(Request::Close(open)).await.map(drop)
    }

    /// A client locks or unlocks ranges. Returns true for a repeated request that was carried out before.
    pub async fn lock(&self, lock: Lock) -> Result<bool, SmbServerError> {
        match self.decide(Request::Lock(lock)).await? {
            Outcome::Locked { is_replay } => Ok(is_replay),
            outcome => Err(SmbServerError::Unexpected(outcome)),
        }
    }

    /// A client writes. `write` does it, after others have given up what they cache. The client gets its
    /// response when this returns. See [`SmbServer::create`] for `interim`. Other changes are reported in the
    /// same two steps (`Operate` in `smb.proto`).
    pub async fn write<T>(
        &self,
        open: DurableFileId,
        interim: impl FnOnce(),
        write: impl Future<Output = T>,
    ) -> Result<T, SmbServerError> {
        let operate = Request::Operate { open, operation: Operation::Write };
        self.ask(&operate, interim).await?;
        let result = write.await;
        // Another client may have begun to cache the old data before the write.
        self.decide(operate).await?;
        Ok(result)
    }

    /// A client has acknowledged the break of an oplock.
    pub async fn ack_oplock_break(
        &self,
        open: DurableFileId,
        level: OplockLevel,
    ) -> Result<(), SmbServerError> {
        self.decide(Request::AckOplockBreak { open, level }).await.map(drop)
    }

    /// A client has acknowledged the break of a lease.
    pub async fn ack_lease_break(&self, lease: LeaseId, state: LeaseState) -> Result<(), SmbServerError> {
        self.decide(Request::AckLeaseBreak { lease, state }).await.map(drop)
    }

    /// A client has logged off or lost its last connection. The outcome says which opens are disconnected and
    /// which are closed.
    pub async fn end_session(&self, session: SessionId) -> Result<Outcome, SmbServerError> {
        self.decide(Request::EndSession(session)).await
    }

    /// A client has set up a session that replaces an earlier one, at any node. Call this before the client
    /// gets the response. The outcome says which opens are disconnected and which are closed.
    pub async fn replace_session(&self, previous: SessionId, user: Sid) -> Result<Outcome, SmbServerError> {
        self.decide(Request::ReplaceSession { previous, user }).await
    }

    /// Subscribes to the events for this server that follow event `after`. `None`: starts with the present
    /// state.
    pub async fn watch(&self, after: Option<u64>) -> Result<Notices, SmbServerError> {
        let lease = Some(self.lease.clone());
        Notices::begin(self.sidecar.clone(), Some(self.owner.incarnation), after, lease).await
    }

    /// Sends any other request that never has to wait for a break.
    pub async fn decide(&self, request: Request) -> Result<Outcome, SmbServerError> {
        let answer = self.ask(&request, || {}).await?;
        Ok(required("FinalResponse", "outcome", answer.outcome)?.try_into()?)
    }

    /// Sends a request, and waits for the answer until the lease ends.
    async fn ask(
        &self,
        request: &Request,
        interim: impl FnOnce(),
    ) -> Result<pb::FinalResponse, SmbServerError> {
        tokio::select! {
            biased;
            _ = self.stopped() => Err(SmbServerError::Stopped),
            answer = self.ask_and_wait(request, interim) => answer,
        }
    }

    async fn ask_and_wait(
        &self,
        request: &Request,
        interim: impl FnOnce(),
    ) -> Result<pb::FinalResponse, SmbServerError> {
        let (asked, reply) = self.asked(request.into());
        let mut given_up = GivenUp { node: self, request_id: Some(asked.request.request_id) };
        self.requests.send(asked).await.map_err(|_| SmbServerError::Stopped)?;
        let mut reply = reply.await;
        if let Ok(Reply::Interim(next)) = reply {
            interim();
            reply = next.await;
        }
        given_up.request_id = None;
        match reply.map_err(|_| SmbServerError::AnswerLost)? {
            Reply::Final(Said::FinalResponse(pb::FinalResponse { ntstatus, reason, .. }))
                if ntstatus != 0 =>
            {
                Err(SmbServerError::Rejected { ntstatus, reason })
            }
            Reply::Final(Said::FinalResponse(answer)) => Ok(answer),
            Reply::Final(Said::Refused(refused)) => Err(SmbServerError::Refused(refused.reason)),
            _ => Err(SmbServerError::Unexpected(Outcome::BreakPending)),
        }
    }

    fn asked(&self, request: Ask) -> (Asked, oneshot::Receiver<Reply>) {
        let request_id = self.next_request.fetch_add(1, Ordering::Relaxed);
        let incarnation = self.owner.incarnation.0;
        let request = pb::HandleRequest { incarnation, request_id, request: Some(request) };
        let (reply, replied) = oneshot::channel();
        (Asked { request, reply }, replied)
    }
}

/// Cancels the request with this number when it is dropped.
struct GivenUp<'a> {
    node: &'a SmbServer,
    request_id: Option<u64>,
}

impl Drop for GivenUp<'_> {
    fn drop(&mut self) {
        if let Some(request_id) = self.request_id {
            // If the queue is full, the request is decided after the break's timeout, and the open ends with
            // its session.
            let _ = self.node.requests.try_send(self.node.asked(Ask::Cancel(request_id)).0);
        }
    }
}

/// Attaches, and waits until the server may serve.
async fn attach(
    sidecar: &Channel,
    instance: Instance,
) -> Result<(pb::Attached, Streaming<pb::AttachEvent>), SmbServerError> {
    let request = pb::AttachRequest { instance: instance.0.to_vec(), arbiter: smb::Arbiter::Cluster.into() };
    let mut events = HandleServiceClient::new(sidecar.clone()).attach(request).await?.into_inner();
    match events.message().await?.and_then(|message| message.event) {
        Some(Heard::Attached(attached)) => Ok((attached, events)),
        _ => Err(SmbServerError::Stopped),
    }
}

/// Converts the end of a lease from ns of the monotonic clock, which this server shares with its sidecar. The
/// result does not depend on when the message is read.
fn end_of_lease(until_monotonic_ns: u64) -> Instant {
    // Read in this order, so that a pause in between shortens the lease instead of extending it.
    let now = Instant::now();
    let clock = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("the kernel has a monotonic clock");
    now + Duration::from_nanos(until_monotonic_ns).saturating_sub(clock.into())
}

/// The service lease of a server.
#[derive(Clone, Debug)]
struct Lease {
    instance: Instance,
    /// The path of the sidecar's page, if the server uses the unix socket. The lease in the page is extended
    /// even while the sidecar is busy or restarts.
    page: Option<CString>,
    /// The end according to the sidecar's messages.
    told: watch::Receiver<Instant>,
}

impl Lease {
    /// Returns when the lease has ended, with the time of its end.
    async fn over(mut self) -> Instant {
        let mut end = *self.told.borrow_and_update();
        loop {
            tokio::select! {
                // Checked first: a lease that has ended is over, and `keep_attached` reads no extension after
                // that. But a caller that was not polled for a while has missed those that came in time.
                biased;
                () = sleep_until(end) => match self.told_beyond(end).or_else(|| self.in_page()) {
                    Some(later) => end = later,
                    None => return end,
                },
                Ok(()) = self.told.changed() => end = *self.told.borrow_and_update(),
            }
        }
    }

    /// The end according to the sidecar's messages, if it is later than `end`.
    fn told_beyond(&self, end: Instant) -> Option<Instant> {
        Some(*self.told.borrow()).filter(|told| *told > end)
    }

    /// The end according to the page, if it is in the future.
    fn in_page(&self) -> Option<Instant> {
        let now = Instant::now();
        let until_ns = PageReader::open(self.page.as_ref()?).ok()?.serving_until(&self.instance.0)?;
        let left = Duration::from_nanos(until_ns.saturating_sub(now_ns()));
        (!left.is_zero()).then_some(now + left)
    }
}

/// Receives extensions of the lease, and attaches again after a restart of the sidecar, until the lease has
/// ended.
async fn keep_attached(
    sidecar: Channel,
    lease: Lease,
    mut events: Streaming<pb::AttachEvent>,
    until: watch::Sender<Instant>,
) {
    let extend = async {
        loop {
            match events.message().await {
                Ok(Some(pb::AttachEvent { event: Some(Heard::LeaseExtended(lease)) })) => {
                    until.send_replace(end_of_lease(lease.lease_until_monotonic_ns));
                }
                Ok(Some(_)) => return,
                Ok(None) | Err(_) => match attach(&sidecar, lease.instance).await {
                    Ok((attached, again)) => {
                        until.send_replace(end_of_lease(attached.lease_until_monotonic_ns));
                        events = again;
                    }
                    Err(SmbServerError::Stopped) => return,
                    Err(_) => sleep(RETRY_AFTER).await,
                },
            }
        }
    };
    tokio::select! {
        biased;
        _ = lease.clone().over() => {}
        () = extend => { until.send_replace(Instant::now()); }
    }
}

/// Exchanges requests and answers with the sidecar, and opens a new stream when one has ended.
async fn converse(sidecar: Channel, mut asked: mpsc::Receiver<Asked>) {
    loop {
        let (requests, outgoing) = mpsc::channel(REQUESTS_MAX);
        let stream = HandleServiceClient::new(sidecar.clone()).handle(ReceiverStream::new(outgoing)).await;
        let Ok(stream) = stream else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        let mut responses = stream.into_inner();
        // Dropping this tells all waiting requests that their answers are lost.
        let mut waiting = HashMap::new();
        loop {
            tokio::select! {
                next = asked.recv(), if waiting.len() < REQUESTS_MAX => {
                    let Some(Asked { request, reply }) = next else { return };
                    waiting.insert(request.request_id, reply);
                    // There is capacity, because every request in the channel is also in `waiting`.
                    if requests.try_send(request).is_err() {
                        break;
                    }
                }
                response = responses.message() => {
                    let Ok(Some(pb::HandleResponse { request_id, result: Some(result) })) = response else { break };
                    let Some(caller) = waiting.remove(&request_id) else { continue };
                    let reply = if let Said::Pending(_) = result {
                        let (next, replied) = oneshot::channel();
                        waiting.insert(request_id, next);
                        Reply::Interim(replied)
                    } else {
                        Reply::Final(result)
                    };
                    // The caller may have stopped waiting.
                    let _ = caller.send(reply);
                }
            }
        }
    }
}
