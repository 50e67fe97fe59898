//! The gRPC service for SMB servers that do not use Holdfast's shim for Samba. Such a server attaches to the
//! sidecar and sends its requests through this service. The command `holdfast handles` does not use it, and
//! is served by `ops.rs` and `listing.rs` instead.
//!
//! Every request takes the same steps: decode, acquire a permit, propose, encode.
//!
//! This path handles tens of thousands of requests a second, so each `select!` is biased towards the usual
//! branch. A request's future is several KiB in size. To avoid copies, the future is boxed.

use std::collections::HashSet;
use std::sync::Arc;

use cluster::attach::{AttachPoint, AttachStream, Attached, Room};
use cluster::net::RpcResult;
use cluster::net::access::Caller;
use cluster::proposer::RequestError;
use cluster::raft::{COMMAND_LEN_MAX, RaftNode};
use cluster::replica::Replica;
use parking_lot::Mutex;
use prost::Message;
use proto::convert::final_response;
use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::handle_response::Result as Said;
use proto::pb::handles::v1::handle_service_server::{HandleService as Rpc, HandleServiceServer};
use statedb::{Request as SmbRequest, State};
use support::tasks;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::share_listing;

/// Maximum message size in bytes: the largest command plus framing. A larger message ends the stream.
const MESSAGE_LEN_MAX: usize = COMMAND_LEN_MAX + 64 * 1024;

/// The maximum number of responses that can be queued for an SMB server. If the queue is full, a completed
/// request has to wait for space, and meanwhile still counts towards the limit of requests in flight. Once
/// that limit is reached, the sidecar stops reading new requests.
const RESPONSES_LEN: usize = 256;

/// The service for SMB servers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HandleService {
    raft: Arc<RaftNode>,
    point: AttachPoint,
}

impl HandleService {
    /// Builds the service for registration with a gRPC server. SMB servers attach at `point`.
    #[must_use]
    pub fn server(raft: Arc<RaftNode>, point: AttachPoint) -> HandleServiceServer<Self> {
        HandleServiceServer::new(Self { raft, point }).max_decoding_message_size(MESSAGE_LEN_MAX)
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
                // The SMB server has closed its sending side. Stop reading, but still answer the requests
                // that are in progress.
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
                    // Sending an error status ends the gRPC stream. Returning then drops `running`, which
                    // aborts the requests in progress.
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

    /// Decodes a request, and waits until the limit on requests in flight allows it to start. If the request
    /// is invalid, sends a refusal and returns `None`.
    ///
    /// # Errors
    ///
    /// Fails if the stream must end.
    async fn begin(
        &self,
        request: pb::HandleRequest,
        under_way: &UnderWay,
        responses: &Responses,
    ) -> Result<Option<Begun>, Status> {
        let request_id = request.request_id;
        let len = request.encoded_len();
        let attached = self.point.attached(request.incarnation)?;
        let request = match statedb::Request::try_from(request) {
            Ok(request) => request,
            Err(error) => {
                let refused = pb::Refused { reason: error.to_string() };
                return match responses.send(Ok(response(request_id, Said::Refused(refused)))).await {
                    Ok(()) => Ok(None),
                    Err(_) => Err(Status::cancelled("the caller has closed the stream")),
                };
            }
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
        Ok(Some(Begun { request_id, attached, request, entry, room }))
    }

    /// Handles one request of a stream, and sends its response.
    async fn attend(self, begun: Begun, responses: Responses) {
        let Begun { request_id, attached, request, entry, room } = begun;
        let said = match attached.proposer.propose(request).await {
            Ok((_, outcome)) => {
                let answer = final_response(&outcome, self.raft.read(State::now));
                Ok(response(request_id, Said::FinalResponse(answer)))
            }
            Err(error @ RequestError::Refused { .. }) => {
                Ok(response(request_id, Said::Refused(pb::Refused { reason: error.to_string() })))
            }
            Err(error @ RequestError::AnswerLost) => Err(Status::unavailable(error.to_string())),
            Err(RequestError::Ended | RequestError::ShuttingDown) => Err(self.point.gone()),
        };
        // Free the request id first, because the SMB server may reuse it as soon as it has the response. Hold
        // the permit (`room`) until the response is queued, so that a full queue holds back new requests.
        drop(entry);
        let _ = responses.send(said).await;
        drop(room);
    }
}

type Responses = mpsc::Sender<Result<pb::HandleResponse, Status>>;

/// An accepted request of a stream.
struct Begun {
    request_id: u64,
    attached: Arc<Attached>,
    request: SmbRequest,
    entry: Entry,
    room: Room,
}

fn response(request_id: u64, said: Said) -> pb::HandleResponse {
    pb::HandleResponse { request_id, result: Some(said) }
}

/// The ids of the in-flight requests of a stream.
#[derive(Clone, Debug, Default)]
struct UnderWay(Arc<Mutex<HashSet<u64>>>);

/// A guard that marks a request id as used until it is dropped.
struct Entry {
    request_id: u64,
    under_way: UnderWay,
}

impl UnderWay {
    /// Marks a request id as used. Returns `None` if it is already in use.
    fn begin(&self, request_id: u64) -> Option<Entry> {
        let is_new = self.0.lock().insert(request_id);
        is_new.then(|| Entry { request_id, under_way: self.clone() })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.under_way.0.lock().remove(&self.request_id);
    }
}

#[tonic::async_trait]
impl Rpc for HandleService {
    type AttachStream = AttachStream;
    type HandleStream = ReceiverStream<Result<pb::HandleResponse, Status>>;
    type ListShareStream = share_listing::Items;

    async fn attach(&self, request: Request<pb::AttachRequest>) -> RpcResult<Self::AttachStream> {
        let process = request.extensions().get::<Caller>().and_then(Caller::process);
        let instance = statedb::Instance::try_from(request.into_inner());
        let instance = instance.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(self.point.attach(instance, process)?))
    }

    async fn handle(&self, request: Request<Streaming<pb::HandleRequest>>) -> RpcResult<Self::HandleStream> {
        let (responses, stream) = mpsc::channel(RESPONSES_LEN);
        tasks::spawn("handle-stream", self.clone().serve(request.into_inner(), responses));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn list_share(&self, request: Request<pb::ListShareRequest>) -> RpcResult<Self::ListShareStream> {
        let items = share_listing::begin(Replica::of(&self.raft), &self.point, request.into_inner());
        Ok(Response::new(items.await?))
    }
}
