//! The service through which an SMB server without a shim attaches and sends requests. `holdfast handles` is
//! served by `ops.rs` and `listing.rs`.
//!
//! Every request takes the same steps: decode, acquire a permit, propose, encode. A request that waits for a
//! break releases its permit, because the break acknowledgement may need a permit, too. The cluster limits
//! the number of waiting requests.
//!
//! This path handles tens of thousands of requests a second, so each `select!` is biased towards the usual
//! branch. A request's future is several KiB in size. To avoid copies, the future and its rarely used steps
//! are boxed.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use prost::Message;
use proto::convert::{Attach, ReceivedRequest, final_response};
use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::handle_response::Result as Said;
use proto::pb::handles::v1::handle_service_server::{HandleService as Rpc, HandleServiceServer};
use statedb::{OpenedHow, Outcome, Request as SmbRequest};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::attach::{AttachPoint, AttachStream, Attached, Room};
use super::{delayed_reclaim, share_listing};
use crate::cluster::net::access::Caller;
use crate::cluster::proposer::{Decided, ProposalResponse, RequestError};
use crate::cluster::raft::{COMMAND_LEN_MAX, RaftNode};
use crate::support::tasks;

/// Maximum message size in bytes: the largest command plus framing. A larger message ends the stream.
const MESSAGE_LEN_MAX: usize = COMMAND_LEN_MAX + 64 * 1024;

/// Capacity of the response queue of an SMB server. When it is full, decided requests keep their permits,
/// which applies backpressure.
const RESPONSES_LEN: usize = 256;

/// The service for SMB servers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HandleService {
    raft: Arc<RaftNode>,
    point: AttachPoint,
}

impl HandleService {
    /// The service for a gRPC server. SMB servers attach at `point`.
    #[must_use]
    pub fn server(raft: Arc<RaftNode>, point: AttachPoint) -> HandleServiceServer<Self> {
        HandleServiceServer::new(Self { raft, point }).max_decoding_message_size(MESSAGE_LEN_MAX)
    }

    /// Encodes the response. The response to a reclaim or a replay includes the open.
    async fn answer(
        &self,
        attached: &Attached,
        (log_id, outcome): Decided,
    ) -> Result<pb::FinalResponse, Status> {
        let mut existed_before = None;
        if let Outcome::Opened(opened) = &outcome {
            // Wait until this node has applied the entry, which it usually has. Otherwise a later resync
            // could omit the open, and the server would then close the open.
            tokio::select! {
                biased;
                () = self.raft.applied_through(log_id.index) => {}
                () = attached.ended.cancelled() => return Err(self.point.gone()),
            }
            existed_before = (opened.how != OpenedHow::Created).then_some(opened.durable_file_id);
        }
        Ok(self.raft.read(|state| {
            let open = existed_before.and_then(|id| state.open(id));
            final_response(&outcome, open.map(|open| &open.description), state.now())
        }))
    }

    fn no_answer(&self, error: &RequestError) -> Status {
        match error {
            RequestError::Ended | RequestError::ShuttingDown | RequestError::Refused { .. } => {
                self.point.gone()
            }
            RequestError::AnswerLost => Status::unavailable(error.to_string()),
        }
    }

    /// Serves a stream of requests until the caller closes it, or this process is shutting down.
    async fn serve(self, mut requests: Streaming<pb::HandleRequest>, responses: Responses) {
        let under_way = UnderWay::default();
        let mut running = JoinSet::new();
        loop {
            // Reap finished tasks, so that the set stays bounded.
            while running.try_join_next().is_some() {}
            let next = tokio::select! {
                biased;
                next = requests.message() => next,
                () = responses.closed() => return,
                () = self.point.stop().cancelled() => Err(self.point.gone()),
            };
            let begun = match next {
                Ok(Some(request)) => self.begin(request, &under_way, &responses).await,
                // Half-close: the server sends no more requests, but still waits for responses.
                Ok(None) => break,
                Err(status) => Err(status),
            };
            match begun {
                Ok(Some(request)) => {
                    running.spawn(tasks::supervised(
                        "handle-request",
                        Box::pin(self.clone().attend(request, responses.clone())),
                    ));
                }
                Ok(None) => {}
                Err(status) => {
                    // This ends the stream. Dropping `running` ends the requests in progress.
                    let _ = responses.send(Err(status)).await;
                    return;
                }
            }
        }
        let answered = async { while running.join_next().await.is_some() {} };
        tokio::select! {
            () = answered => {}
            () = responses.closed() => {}
        }
    }

    /// Waits for a permit, and admits the request. Returns `None` after refusing an invalid request.
    ///
    /// # Errors
    ///
    /// If the stream must end.
    async fn begin(
        &self,
        request: pb::HandleRequest,
        under_way: &UnderWay,
        responses: &Responses,
    ) -> Result<Option<Begun>, Status> {
        let (request_id, len) = (request.request_id, request.encoded_len());
        let attached = self.point.attached(request.incarnation)?;
        let request = match ReceivedRequest::try_from(request) {
            Ok(asked) => asked.request,
            Err(error) => {
                let refused = pb::Refused { reason: error.to_string() };
                return match responses.send(Ok(response(request_id, Said::Refused(refused)))).await {
                    Ok(()) => Ok(None),
                    Err(_) => Err(Status::cancelled("the caller has closed the stream")),
                };
            }
        };
        let cancels = match &request {
            // Here `sequence` is the id of the request to cancel. The cluster needs that request's sequence
            // number, which is known once the request waits for a break.
            SmbRequest::Cancel { sequence: other } => Some(under_way.sequence_of(*other)),
            _ => None,
        };
        let entry = under_way.begin(request_id).ok_or_else(|| {
            Status::invalid_argument(format!(
                "HandleRequest.request_id: {request_id} is already used by a request in flight"
            ))
        })?;
        let room = tokio::select! {
            biased;
            room = attached.room(len) => room,
            () = responses.closed() => return Err(Status::cancelled("the caller has closed the stream")),
            () = attached.ended.cancelled() => return Err(self.point.gone()),
            () = self.point.stop().cancelled() => return Err(self.point.gone()),
        };
        Ok(Some(Begun { request_id, attached, request, cancels, entry, room: Some(room) }))
    }

    /// Handles one request of a stream, and sends its response.
    async fn attend(self, begun: Begun, responses: Responses) {
        let Begun { request_id, attached, request, cancels, entry, mut room } = begun;
        let decided = match cancels {
            None => {
                let pending = async |sequence| {
                    entry.waits(sequence);
                    // The send fails only if the stream is closed, and then this task ends anyway.
                    let _ = responses.send(Ok(response(request_id, Said::Pending(pb::Pending {})))).await;
                };
                self.decide(&attached, request, &mut room, pending).await
            }
            Some(sequence) => Box::pin(self.cancel(&attached, sequence)).await,
        };
        let said = match decided {
            Ok(answer) => Ok(response(request_id, Said::FinalResponse(answer))),
            Err(NoAnswer::Refused(reason)) => Ok(response(request_id, Said::Refused(pb::Refused { reason }))),
            Err(NoAnswer::Ever(status)) => Err(status),
        };
        // Free the request id before responding. Release the permit only after the response is queued.
        drop(entry);
        let _ = responses.send(said).await;
        drop(room);
    }

    /// Proposes a request and returns its response. If the request must wait for a break, calls `pending`
    /// with its sequence, and releases the permit meanwhile.
    async fn decide(
        &self,
        attached: &Attached,
        request: SmbRequest,
        room: &mut Option<Room>,
        pending: impl AsyncFnOnce(u64),
    ) -> Result<pb::FinalResponse, NoAnswer> {
        let failed = |error: RequestError| match error {
            RequestError::Refused { .. } => NoAnswer::Refused(error.to_string()),
            error => NoAnswer::Ever(self.no_answer(&error)),
        };
        let node = attached.owner.node;
        if self.raft.read(|state| delayed_reclaim::names_unknown(state, &request)) {
            tokio::select! {
                () = Box::pin(self.raft.caught_up()) => {}
                () = attached.ended.cancelled() => return Err(NoAnswer::Ever(self.point.gone())),
            }
        }
        if self.raft.read(|state| delayed_reclaim::takes_from_another_node(state, node, &request)) {
            *room = None;
            let verdict_within = self.raft.timeouts().now().verdict_within();
            tokio::select! {
                () = Box::pin(delayed_reclaim::until_verdict(&self.raft, node, &request, verdict_within)) => {}
                () = attached.ended.cancelled() => return Err(NoAnswer::Ever(self.point.gone())),
            }
            *room = Some(attached.room(0).await);
        }
        let decided = match attached.proposer.ask(request).await.map_err(failed)? {
            ProposalResponse::Decided(decided) => decided,
            ProposalResponse::Waiting(waiting) => {
                pending(waiting.sequence()).await;
                *room = None;
                let decided = Box::pin(waiting.decided()).await.map_err(failed)?;
                *room = Some(attached.room(0).await);
                decided
            }
        };
        self.answer(attached, decided).await.map_err(NoAnswer::Ever)
    }

    /// Cancels another request. First waits until that request is blocked on a break, or is decided.
    async fn cancel(
        &self,
        attached: &Attached,
        sequence: oneshot::Receiver<u64>,
    ) -> Result<pb::FinalResponse, NoAnswer> {
        let Ok(sequence) = sequence.await else {
            // The request to cancel is already decided.
            let now = self.raft.read(statedb::State::now);
            return Ok(final_response(&Outcome::Cancelled, None, now));
        };
        let decided = attached.proposer.propose(SmbRequest::Cancel { sequence }).await;
        let decided = decided.map_err(|error| NoAnswer::Ever(self.no_answer(&error)))?;
        self.answer(attached, decided).await.map_err(NoAnswer::Ever)
    }
}

type Responses = mpsc::Sender<Result<pb::HandleResponse, Status>>;

/// An accepted request of a stream.
struct Begun {
    request_id: u64,
    attached: Arc<Attached>,
    request: SmbRequest,
    /// In a cancel request, yields the sequence of the request to cancel ([`UnderWay::sequence_of`]).
    cancels: Option<oneshot::Receiver<u64>>,
    entry: Entry,
    room: Option<Room>,
}

/// Why a request has no final response.
enum NoAnswer {
    /// The request is invalid.
    Refused(String),
    /// The stream ends with this status.
    Ever(Status),
}

fn response(request_id: u64, said: Said) -> pb::HandleResponse {
    pb::HandleResponse { request_id, result: Some(said) }
}

/// The in-flight requests of a stream.
#[derive(Clone, Debug, Default)]
struct UnderWay(Arc<Mutex<HashMap<u64, Progress>>>);

/// The state of an in-flight request.
#[derive(Debug)]
enum Progress {
    /// The request has no response yet. Each sender belongs to a cancel request that needs its sequence.
    Asked(Vec<oneshot::Sender<u64>>),
    /// The request waits for an oplock or lease break. Holds the request's sequence number.
    Waits(u64),
}

/// A guard that marks a request id as used until it is dropped.
struct Entry {
    request_id: u64,
    under_way: UnderWay,
}

impl UnderWay {
    /// Marks a request id as used. `None` if it is already in use.
    fn begin(&self, request_id: u64) -> Option<Entry> {
        let mut under_way = self.lock();
        if under_way.contains_key(&request_id) {
            return None;
        }
        under_way.insert(request_id, Progress::Asked(Vec::new()));
        Some(Entry { request_id, under_way: self.clone() })
    }

    /// Yields the sequence of a request once it waits for a break. The channel closes if the request
    /// completes first, or does not exist.
    fn sequence_of(&self, request_id: u64) -> oneshot::Receiver<u64> {
        let (sender, receiver) = oneshot::channel();
        match self.lock().get_mut(&request_id) {
            Some(Progress::Asked(cancels)) => cancels.push(sender),
            Some(Progress::Waits(sequence)) => sender.send(*sequence).expect("the receiver is here"),
            None => {}
        }
        receiver
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Progress>> {
        self.0.lock().expect("no holder of this lock can panic")
    }
}

impl Entry {
    fn waits(&self, sequence: u64) {
        let before = self.under_way.lock().insert(self.request_id, Progress::Waits(sequence));
        if let Some(Progress::Asked(cancels)) = before {
            // A receiver is gone if the stream has ended.
            cancels.into_iter().for_each(|cancel| _ = cancel.send(sequence));
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.under_way.lock().remove(&self.request_id);
    }
}

#[tonic::async_trait]
impl Rpc for HandleService {
    type AttachStream = AttachStream;
    type HandleStream = ReceiverStream<Result<pb::HandleResponse, Status>>;
    type ListShareStream = share_listing::Items;

    async fn attach(
        &self,
        request: Request<pb::AttachRequest>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let process = request.extensions().get::<Caller>().and_then(Caller::process);
        let attach = Attach::try_from(request.into_inner());
        let Attach { instance, arbiter } =
            attach.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(self.point.attach(instance, arbiter, process)?))
    }

    async fn handle(
        &self,
        request: Request<Streaming<pb::HandleRequest>>,
    ) -> Result<Response<Self::HandleStream>, Status> {
        let (responses, stream) = mpsc::channel(RESPONSES_LEN);
        tasks::spawn("handle-stream", self.clone().serve(request.into_inner(), responses));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn list_share(
        &self,
        request: Request<pb::ListShareRequest>,
    ) -> Result<Response<Self::ListShareStream>, Status> {
        let items = share_listing::begin(Arc::clone(&self.raft), &self.point, request.into_inner());
        Ok(Response::new(items.await?))
    }
}
