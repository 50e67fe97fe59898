//! The event service. Operators receive all events, while an SMB server receives only the events that it must
//! act on.

use std::sync::Arc;

use cluster::net::RpcResult;
use cluster::net::access::Caller;
use cluster::raft::RaftNode;
use proto::pb::events::v1 as pb;
use proto::pb::events::v1::event_service_server::{EventService as Rpc, EventServiceServer};
use proto::pb::events::v1::watch_response::Response as Told;
use statedb::State;
use support::tasks;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::REQUEST_LEN_MAX;

/// Capacity of the response queue of one caller. Further events wait in the
/// [`EventRing`](cluster::events::EventRing).
const RESPONSES_LEN: usize = 256;

/// The event service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventService {
    raft: Arc<RaftNode>,
    stop: CancellationToken,
}

type Responses = mpsc::Sender<Result<pb::WatchResponse, Status>>;

impl EventService {
    /// Builds the service for registration with a gRPC server. Cancelling `stop` ends all event streams.
    #[must_use]
    pub fn server(raft: Arc<RaftNode>, stop: CancellationToken) -> EventServiceServer<Self> {
        EventServiceServer::new(Self { raft, stop }).max_decoding_message_size(REQUEST_LEN_MAX)
    }

    /// Sends the events to the caller, starting with sequence number `first`. Finally sends the gRPC status
    /// that ends the stream.
    async fn serve(self, first: u64, is_smb_server: bool, responses: Responses) {
        let status = tokio::select! {
            status = self.tell(first, is_smb_server, &responses) => status,
            () = self.stop.cancelled() => Status::unavailable("this sidecar is shutting down: call again"),
            () = responses.closed() => return,
        };
        let _ = responses.send(Err(status)).await;
    }

    /// Sends events to the caller, starting with sequence number `first`. Returns an error status if the
    /// caller falls too far behind.
    async fn tell(&self, first: u64, is_smb_server: bool, responses: &Responses) -> Status {
        let say = async |told| {
            let response = pb::WatchResponse { now_ms: self.raft.read(State::now).0, response: Some(told) };
            // The send fails only if the caller has closed the stream. We can ignore that here, because
            // `serve` notices it too and cancels this function.
            let _ = responses.send(Ok(response)).await;
        };
        let mut events = self.raft.applied.events().subscribe(first);
        let mut is_first = true;
        loop {
            match events.read().await {
                Ok(events) => {
                    for dated in events {
                        if !is_smb_server || dated.event.to.is_some_and(|to| to.node == self.raft.id()) {
                            say(Told::Event(dated.as_ref().into())).await;
                        }
                    }
                }
                Err(missed) if is_first => {
                    events.continue_at(missed.first);
                    say(Told::Resync(pb::Resync { next_sequence: missed.first })).await;
                }
                Err(missed) => return Status::resource_exhausted(format!("{missed}: call again")),
            }
            is_first = false;
        }
    }
}

#[tonic::async_trait]
impl Rpc for EventService {
    type WatchStream = ReceiverStream<Result<pb::WatchResponse, Status>>;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let is_smb_server = request.extensions().get().is_some_and(Caller::is_smb_server);
        let after_sequence = request.into_inner().after_sequence;
        let first = after_sequence.map_or(self.raft.read(State::next_event), |seen| seen.saturating_add(1));
        let (responses, stream) = mpsc::channel(RESPONSES_LEN);
        tasks::spawn_reader(self.clone().serve(first, is_smb_server, responses));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
