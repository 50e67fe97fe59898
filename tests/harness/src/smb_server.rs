//! An example of how an SMB server other than Samba talks to its sidecar. Read it together with
//! `docs/operating/grpc.md`. You can understand and use it without the rest of the harness.
//!
//! | event at the server | call |
//! |---|---|
//! | start; serve until [`SmbServer::stopped`] returns | [`SmbServer::attach`] |
//! | the first tree connect to a share | [`SmbServer::serve_share`] |
//! | the last client leaves a share | [`SmbServer::release_share`] |
//! | CREATE, CLOSE | [`SmbServer::grant`], [`SmbServer::close`] |
//! | LOCK, a change of a lease, a request for resiliency | [`SmbServer::update`] |
//! | a client is lost, and reconnects | [`SmbServer::disconnect`], [`SmbServer::reclaim`] |
//!
//! The example leaves out file system access, the SMB protocol itself, and the handling of conflicts between
//! opens.
//!
//! # What must stay true
//!
//! - Once its service lease has ended, the server must not respond to clients. The server also discards any
//!   answer that arrives later from the sidecar, because other servers may own the opens by then.
//! - An expired service lease is never resumed, even if an extension arrives afterwards.
//! - Every queue is bounded, and no wait outlasts the service lease.

use std::collections::{BTreeMap, HashMap};
use std::ffi::CString;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use proto::WireError;
use proto::convert::required;
use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::attach_event::Event as Heard;
use proto::pb::handles::v1::handle_response::Result as Said;
use proto::pb::handles::v1::handle_service_client::HandleServiceClient;
use proto::pb::handles::v1::list_share_response::Item;
use shim_protocol::PageReader;
use shim_protocol::page::now_ns;
use statedb::{
    Directory, DurableFileId, Incarnation, Instance, NodeId, Open, OpenDescription, Outcome, Owner, Reclaim,
    Rejection, Request, ShareName, Timestamp, Update,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// The maximum number of requests that may be waiting for an answer. At this limit, the sidecar stops reading
/// further requests from the SMB server.
const REQUESTS_MAX: usize = 4096;

/// How long to pause before retrying when the sidecar is unreachable, or when another server still serves a
/// requested share.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum SmbServerError {
    /// The cluster refused the request.
    #[error("refused: {0}")]
    Rejected(Rejection),
    /// The gRPC stream ended before the answer arrived, so the request may or may not have been carried out.
    /// To find out, the server should call `serve_share` again and compare the result with its own records.
    #[error("the sidecar was lost before it answered")]
    AnswerLost,
    /// The server was declared down or its service lease has ended, so it must stop serving. It has to
    /// disconnect all its clients, and may then attach again with a new `Instance`.
    #[error("this incarnation is over")]
    Stopped,
    /// The sidecar is not running, or the address is invalid.
    #[error("the sidecar cannot be reached")]
    Connect(#[from] tonic::transport::Error),
    /// The sidecar refuses this server, or has ended.
    #[error("the sidecar does not serve this server")]
    Sidecar(#[from] Status),
    /// The sidecar considers the request invalid, which indicates a bug in the server.
    #[error("the request is invalid: {0}")]
    Refused(String),
    /// This server could not decode the answer.
    #[error("the answer is malformed")]
    Wire(#[from] WireError),
}

impl From<Rejection> for SmbServerError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// The cluster's information about a share: its opens and its pending deletions. The SMB server rebuilds its
/// own records from this information.
#[derive(Debug, Default)]
pub struct ShareContents {
    /// The opens in this share that belong to this server, together with the share's orphans. An orphan is an
    /// open that belongs to no server.
    pub opens: BTreeMap<DurableFileId, Open>,
    /// The file deletions that were still pending when a server died.
    pub deletions: Vec<pb::Deletion>,
}

/// An SMB server that is attached to its sidecar. All clones refer to the same server. After the last clone
/// is dropped, the service lease expires and the cluster declares the server down.
#[derive(Clone, Debug)]
pub struct SmbServer {
    owner: Owner,
    sidecar: Channel,
    requests: mpsc::Sender<Asked>,
    next_request: Arc<AtomicU64>,
    lease: Lease,
    _tasks: Arc<JoinSet<()>>,
}

/// A request on its way to the sidecar, with the channel for its answer.
#[derive(Debug)]
struct Asked {
    request: pb::HandleRequest,
    reply: oneshot::Sender<Said>,
}

impl SmbServer {
    /// Attaches an SMB server to the local sidecar, whose address is `http://host:port` or `unix:/path`.
    /// Returns once the server is allowed to serve clients, which requires a quorum. `instance` is a random
    /// id that the server chooses at startup and keeps until it stops.
    pub async fn attach(sidecar: &str, instance: Instance) -> Result<Self, SmbServerError> {
        let page =
            sidecar.strip_prefix("unix:").and_then(|socket| CString::new(format!("{socket}.lease")).ok());
        let sidecar = Endpoint::from_shared(sidecar.to_owned())?.connect().await?;
        Self::start(sidecar, page, instance).await
    }

    /// Like [`Self::attach`], over a TLS connection to the sidecar's port.
    pub async fn attach_over(sidecar: Channel, instance: Instance) -> Result<Self, SmbServerError> {
        Self::start(sidecar, None, instance).await
    }

    async fn start(
        sidecar: Channel,
        page: Option<CString>,
        instance: Instance,
    ) -> Result<Self, SmbServerError> {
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

    /// Waits until this server has to stop, because it was declared down or its service lease has ended.
    /// Returns the time at which that happened. On a busy machine, the caller may be woken much later than
    /// that time.
    pub async fn stopped(&self) -> Instant {
        self.lease.clone().over().await
    }

    /// Makes this server the one that serves `share`. Call this before responding to the first tree connect.
    /// If another server is serving the share, this method waits instead of failing, because that server may
    /// be dead but not yet declared down. To stop waiting, drop the future.
    pub async fn serve_share(&self, share: &ShareName) -> Result<ShareContents, SmbServerError> {
        let directories = [Directory::new(&format!("/srv/{share}"))].into();
        let serve = Request::ServeShareAt { share: share.clone(), directories };
        loop {
            match self.request(serve.clone()).await {
                Ok(_) => return self.while_serving(self.list_share(share)).await,
                Err(SmbServerError::Rejected(Rejection::ShareServedElsewhere { .. })) => {
                    sleep(RETRY_AFTER).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn list_share(&self, share: &ShareName) -> Result<ShareContents, SmbServerError> {
        let request =
            pb::ListShareRequest { incarnation: self.owner.incarnation.0, share: share.to_string() };
        let mut items =
            HandleServiceClient::new(self.sidecar.clone()).list_share(request).await?.into_inner();
        let mut contents = ShareContents::default();
        while let Some(message) = items.message().await? {
            match required("ListShareResponse", "item", message.item)? {
                Item::Open(open) => {
                    let open = Open::try_from(*open)?;
                    contents.opens.insert(open.description.durable_file_id, open);
                }
                Item::Deletion(deletion) => contents.deletions.push(deletion),
            }
        }
        Ok(contents)
    }

    /// Reports that the last client has left a share, so that another server may serve it.
    pub async fn release_share(&self, share: &ShareName) -> Result<(), SmbServerError> {
        self.request(Request::ReleaseShare(share.clone())).await.map(drop)
    }

    /// Reports a new open. Do not respond to the client until this returns.
    pub async fn grant(&self, open: &OpenDescription) -> Result<(), SmbServerError> {
        self.request(Request::Grant(Box::new(open.clone()))).await.map(drop)
    }

    /// Reports changes to opens or to their locks. Do not respond to the client until this returns.
    pub async fn update(&self, update: impl Into<Update>) -> Result<(), SmbServerError> {
        self.request(Request::Update(update.into())).await.map(drop)
    }

    /// Reports that an open has lost its connection. Returns whether its client can reclaim it.
    pub async fn disconnect(&self, open: DurableFileId) -> Result<bool, SmbServerError> {
        Ok(self.request(Request::Disconnect(open)).await? != Outcome::Closed)
    }

    /// Gives a disconnected open back to its client. The caller must first check that the client's request
    /// matches the open's user, CreateGuid, ClientGuid, lease key and path.
    pub async fn reclaim(&self, open: &Open) -> Result<(), SmbServerError> {
        let OpenDescription { durable_file_id, create_guid, .. } = open.description;
        let (_, now) = self.ask(Request::Claim(Reclaim { durable_file_id, create_guid })).await?;
        // Here a real server opens the file, and compares it with `file_state`. If the file is missing or has
        // changed, the server sends `RefuseClaim`.
        let left = open.deadline().unwrap_or(now).since(now);
        self.request(Request::GrantClaim { open: durable_file_id, left }).await.map(drop)
    }

    /// Reports that an open has ended, either because its client closed it, or because the server purged it
    /// while it was disconnected.
    pub async fn close(&self, open: DurableFileId) -> Result<(), SmbServerError> {
        self.request(Request::Close(open)).await.map(drop)
    }

    /// Sends any request. A rejection is an error.
    pub async fn request(&self, request: Request) -> Result<Outcome, SmbServerError> {
        Ok(self.ask(request).await?.0)
    }

    /// Returns the outcome of a request, and the cluster time.
    async fn ask(&self, request: Request) -> Result<(Outcome, Timestamp), SmbServerError> {
        let request = pb::HandleRequest {
            incarnation: self.owner.incarnation.0,
            request_id: self.next_request.fetch_add(1, Ordering::Relaxed),
            request: Some((&request).into()),
        };
        let (reply, replied) = oneshot::channel();
        let said = self.while_serving(async {
            self.requests.send(Asked { request, reply }).await.map_err(|_| SmbServerError::Stopped)?;
            replied.await.map_err(|_| SmbServerError::AnswerLost)
        });
        let answer = match said.await? {
            Said::FinalResponse(answer) => answer,
            refused => return Err(SmbServerError::Refused(format!("{refused:?}"))),
        };
        match required("FinalResponse", "outcome", answer.outcome)?.try_into()? {
            Outcome::Rejected(rejection) => Err(rejection.into()),
            outcome => Ok((outcome, Timestamp(answer.now_ms))),
        }
    }

    /// Waits for `answer`, but fails with `Stopped` as soon as the server's service lease ends.
    async fn while_serving<T>(
        &self,
        answer: impl Future<Output = Result<T, SmbServerError>>,
    ) -> Result<T, SmbServerError> {
        tokio::select! {
            biased;
            _ = self.stopped() => Err(SmbServerError::Stopped),
            answer = answer => answer,
        }
    }
}

/// Sends an `Attach` request to the sidecar, and waits until the SMB server is allowed to serve clients.
/// Returns the confirmation and the stream of later events.
async fn attach(
    sidecar: &Channel,
    instance: Instance,
) -> Result<(pb::Attached, Streaming<pb::AttachEvent>), SmbServerError> {
    let request = pb::AttachRequest { instance: instance.0.to_vec() };
    let mut events = HandleServiceClient::new(sidecar.clone()).attach(request).await?.into_inner();
    match events.message().await?.and_then(|message| message.event) {
        Some(Heard::Attached(attached)) => Ok((attached, events)),
        _ => Err(SmbServerError::Stopped),
    }
}

/// Converts the end of a service lease to an `Instant`. The sidecar sends it as an absolute time on the
/// machine's monotonic clock, so a delayed message cannot prolong the lease.
fn end_of_lease(until_monotonic_ns: u64) -> Instant {
    // Read the two clocks in this order, so that a pause in between shortens the lease instead of extending
    // it.
    let now = Instant::now();
    let clock = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("the kernel has a monotonic clock");
    now + Duration::from_nanos(until_monotonic_ns).saturating_sub(clock.into())
}

/// The service lease of a server.
#[derive(Clone, Debug)]
struct Lease {
    instance: Instance,
    /// The path of the shared page, which is a memory-mapped file that holds the end time of the service
    /// lease. That time keeps being extended even while the sidecar is busy or restarting. The path is `None`
    /// if the server is not attached through the Unix socket.
    page: Option<CString>,
    /// The end of the lease according to the sidecar's messages.
    told: watch::Receiver<Instant>,
}

impl Lease {
    /// Waits until the lease has ended, and returns the time at which it ended.
    async fn over(mut self) -> Instant {
        let mut end = *self.told.borrow_and_update();
        loop {
            tokio::select! {
                // An expired service lease must never be extended, so poll the timer first. (Once this
                // function returns, `keep_attached` stops reading extensions.)
                //
                // The timer alone does not prove that the lease has expired: if this task was delayed, it may
                // have missed an extension that arrived in time. So before returning, look for a later end
                // time in the sidecar's last message and in the shared page.
                biased;
                () = sleep_until(end) => match self.told_beyond(end).or_else(|| self.in_page()) {
                    Some(later) => end = later,
                    None => return end,
                },
                Ok(()) = self.told.changed() => end = *self.told.borrow_and_update(),
            }
        }
    }

    /// The end of the lease according to the sidecar's messages, if it is later than `end`.
    fn told_beyond(&self, end: Instant) -> Option<Instant> {
        Some(*self.told.borrow()).filter(|told| *told > end)
    }

    /// Reads the end time of the service lease from the memory-mapped file at `self.page`. Returns it only if
    /// it is in the future.
    fn in_page(&self) -> Option<Instant> {
        let now = Instant::now();
        let until_ns = PageReader::open(self.page.as_ref()?).ok()?.serving_until(&self.instance.0)?;
        let left = Duration::from_nanos(until_ns.saturating_sub(now_ns()));
        (!left.is_zero()).then_some(now + left)
    }
}

/// Publishes each extension of the service lease to `until`, and reattaches if the sidecar restarts. Returns
/// when the lease has ended.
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

/// Sends the requests from `asked` to the sidecar over a gRPC stream, and passes each answer to its caller.
/// Reopens the stream whenever it ends.
async fn converse(sidecar: Channel, mut asked: mpsc::Receiver<Asked>) {
    loop {
        let (requests, outgoing) = mpsc::channel(REQUESTS_MAX);
        let stream = HandleServiceClient::new(sidecar.clone()).handle(ReceiverStream::new(outgoing)).await;
        let Ok(stream) = stream else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        let mut responses = stream.into_inner();
        // The reply channels of the unanswered requests. When the stream ends, this map is dropped, which
        // tells the callers that their answers are lost.
        let mut waiting = HashMap::new();
        loop {
            tokio::select! {
                next = asked.recv(), if waiting.len() < REQUESTS_MAX => {
                    let Some(Asked { request, reply }) = next else { return };
                    waiting.insert(request.request_id, reply);
                    // `try_send` fails only if the stream has ended. The channel cannot be full, because each
                    // request in it is also in `waiting`, which has the same limit.
                    if requests.try_send(request).is_err() {
                        break;
                    }
                }
                response = responses.message() => {
                    let Ok(Some(pb::HandleResponse { request_id, result: Some(result) })) = response else { break };
                    let Some(caller) = waiting.remove(&request_id) else { continue };
                    // Ignore a send error, which only means that the caller has stopped waiting.
                    let _ = caller.send(result);
                }
            }
        }
    }
}
