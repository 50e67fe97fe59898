//! The service for an SMB server without a shim, which attaches and makes requests. The listing of
//! `holdfast handles` is in `ops.rs` and `listing.rs`.
//!
//! All requests take the same steps: decode, wait for room, propose, encode. A request that waits for a break
//! releases its room, because the client that has to acknowledge the break may need it. The cluster limits
//! how many requests may wait.
//!
//! Tens of thousands of requests a second take these steps. So each `select!` first tries what is usually
//! ready. The future of a request has some KiB. It is boxed, because tokio would copy it several times, and
//! so are its rare steps.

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
use super::delayed_reclaim;
use crate::cluster::net::access::Caller;
use crate::cluster::proposer::{Decided, ProposalResponse, RequestError};
use crate::cluster::raft::{COMMAND_LEN_MAX, RaftNode};
use crate::support::tasks;

/// The longest message of an SMB server in bytes: the longest command and its framing. A longer message ends
/// the stream.
const MESSAGE_LEN_MAX: usize = COMMAND_LEN_MAX + 64 * 1024;

/// How many responses may wait for an SMB server that does not read. Further decided requests wait and keep
/// their room.
const RESPONSES_LEN: usize = 256;

/// The service for SMB servers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HandleService {
    raft: Arc<RaftNode>,
    point: AttachPoint,
}

impl HandleService {
    /// To be added to a gRPC server. Servers attach at `point`.
    #[must_use]
    pub fn server(raft: Arc<RaftNode>, point: AttachPoint) -> HandleServiceServer<Self> {
        HandleServiceServer::new(Self { raft, point }).max_decoding_message_size(MESSAGE_LEN_MAX)
    }

    /// Encodes the answer, which includes the open if that was reclaimed or replayed.
    async fn answer(
        &self,
        attached: &Attached,
        (log_id, outcome): Decided,
    ) -> Result<pb::FinalResponse, Status> {
        let mut existed_before = None;
        if let Outcome::Opened(opened) = &outcome {
            // If the server calls Watch after this answer, the state that it gets must have the open: the
            // server closes opens that are missing. Usually this node has applied the entry already.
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
            // Removes finished tasks, so that there are no more tasks than requests in progress.
            while running.try_join_next().is_some() {}
            let next = tokio::select! {
                biased;
                next = requests.message() => next,
                () = responses.closed() => return,
                () = self.point.stop().cancelled() => Err(self.point.gone()),
            };
            let begun = match next {
                Ok(Some(request)) => self.begin(request, &under_way, &responses).await,
                // The server sends no more requests, but still waits for answers.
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

    /// Accepts a request when there is room for it. `None` if it was refused and answered.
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
            // Here this is a request id. The cluster needs the sequence, which is known when the other
            // request waits.
            SmbRequest::Cancel { sequence: other } => Some(under_way.sequence_of(*other)),
            _ => None,
        };
        let entry = under_way.begin(request_id).ok_or_else(|| {
            Status::invalid_argument(format!(
                "HandleRequest.request_id: {request_id} is already used by a request that is not answered yet"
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

    /// Handles one request of a stream, and sends its answer.
    async fn attend(self, begun: Begun, responses: Responses) {
        let Begun { request_id, attached, request, cancels, entry, mut room } = begun;
        let decided = match cancels {
            None => {
                let pending = async |sequence| {
                    entry.waits(sequence);
                    // Fails if the stream is closed, which also ends this task.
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
        // The request id is free before the answer is sent. The room is only released when there is space for
        // the answer.
        drop(entry);
        let _ = responses.send(said).await;
        drop(room);
    }

    /// Makes a request and returns the answer. If it has to wait for a break, calls `pending` with its
    /// sequence and releases its room meanwhile.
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

    /// Cancels another request, after it has started to wait or was decided.
    async fn cancel(
        &self,
        attached: &Attached,
        sequence: oneshot::Receiver<u64>,
    ) -> Result<pb::FinalResponse, NoAnswer> {
        let Ok(sequence) = sequence.await else {
            // The other request is already decided.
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
    /// For a cancel: the sequence of the other request ([`UnderWay::sequence_of`]).
    cancels: Option<oneshot::Receiver<u64>>,
    entry: Entry,
    room: Option<Room>,
}

/// Why a request has no answer.
enum NoAnswer {
    /// The request is invalid.
    Refused(String),
    /// The stream ends with this status.
    Ever(Status),
}

fn response(request_id: u64, said: Said) -> pb::HandleResponse {
    pb::HandleResponse { request_id, result: Some(said) }
}

/// The unanswered requests of a stream.
#[derive(Clone, Debug, Default)]
struct UnderWay(Arc<Mutex<HashMap<u64, Progress>>>);

/// How far an unanswered request is.
#[derive(Debug)]
enum Progress {
    /// It has no first answer yet. These cancels wait for its sequence.
    Asked(Vec<oneshot::Sender<u64>>),
    /// It waits for a break, with this sequence.
    Waits(u64),
}

/// A request id in use. Dropping this frees it.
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

    /// Receives the sequence of a request when it waits for a break. Closed without one if the request is
    /// answered before, or if there is no such request.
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
}
