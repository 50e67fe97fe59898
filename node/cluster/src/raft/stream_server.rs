//! Serves the streams that peers open to this node. On them, this node receives entries as a follower, and
//! proposals as the leader.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Fuse, FusedFuture};
use futures::{FutureExt, Sink, SinkExt, Stream, StreamExt, TryStreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use proto::WireError;
use proto::convert::required;
use proto::pb::raft::v1 as pb;
use statedb::Command;
use support::error_chain::chain;
use support::tasks;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::warn;

use super::base::Base;
use super::bounds::Known;
use super::message_checks::MessageChecks;
use super::propose::Proposals;
use super::state_machine::Raft;
use super::types::TypeConfig;
use super::voting::{IS_RECOVERING, Voting};
use super::{ProposeError, convert, own_requests};
use crate::identity::Identity;
use crate::net::access::Caller;
use crate::net::peer_stream::{self, Frames, PeerStream, PeerStreamError};
use crate::net::transport::{Arrival, Stream as Connection};

/// The maximum number of proposals in flight on one peer stream. At the limit the stream is not read, which
/// applies backpressure to the peer.
const IN_FLIGHT_MAX: usize = 4096;

/// How long a non-urgent response may be delayed, so that it shares a socket write with later responses. With
/// the delay, a commit on three nodes takes seven writes instead of ten.
const HELD_BACK_MAX: Duration = Duration::from_millis(20);

/// A response for a peer.
struct Response<M> {
    message: M,
    /// Whether the peer waits for the response, which must then be sent at once.
    is_awaited: bool,
}

/// Serves the streams of entries, proposals and probes from the peers.
pub struct StreamServer {
    identity: Identity,
    openraft: Raft,
    voting: Arc<Voting>,
    checks: MessageChecks,
    proposals: Arc<Proposals>,
}

impl StreamServer {
    pub(super) fn new(base: &Base, proposals: &Arc<Proposals>) -> Self {
        Self {
            identity: base.identity.clone(),
            openraft: base.openraft.clone(),
            voting: Arc::clone(&base.voting),
            checks: base.checks.clone(),
            proposals: Arc::clone(proposals),
        }
    }

    /// Serves the peer streams that peers open, until `peer_streams` is closed.
    pub async fn run(self: Arc<Self>, mut peer_streams: mpsc::Receiver<Arrival>) {
        let mut served = JoinSet::new();
        loop {
            tokio::select! {
                peer_stream = peer_streams.recv() => {
                    let Some((stream, caller)) = peer_stream else { return };
                    // A connection that is already broken is dropped.
                    if let Ok(stream) = stream.resume() {
                        served.spawn(tasks::supervised("peer-stream", Arc::clone(&self).serve( stream, caller)));
                    }
                }
                Some(_) = served.join_next() => {}
            }
        }
    }

    /// Serves one connection until it is closed or this node stops.
    async fn serve(self: Arc<Self>, stream: Connection, caller: Caller) {
        match self.serve_peer_stream(stream, &caller).await {
            Ok(()) => {}
            Err(error) if error.is_disconnect() => {}
            Err(error) => warn!(error = %chain(&error), %caller, "closing a connection from a peer"),
        }
    }

    async fn serve_peer_stream(&self, stream: Connection, caller: &Caller) -> Result<(), PeerStreamError> {
        let (hello, mut peer_stream) = peer_stream::accept(stream, peer_stream::PREFACE).await?;
        let refusal = |reason: String| pb::HelloResponse { refusal_reason: Some(reason), generation: None };
        let welcome = pb::HelloResponse { refusal_reason: None, generation: None };
        let from = match self.checks.sender(caller, hello.envelope) {
            Ok(from) => from,
            Err(refused) => return peer_stream.send(refusal(refused.to_string())).await,
        };
        match hello.peer_stream() {
            pb::PeerStream::Entries if !self.voting.state_is_intact() => {
                peer_stream.send(refusal(IS_RECOVERING.to_owned())).await
            }
            pb::PeerStream::Entries => {
                peer_stream.send(welcome).await?;
                self.take_entries(from, peer_stream.map_codec(|_| Frames::default())).await
            }
            pb::PeerStream::Proposals => {
                peer_stream.send(welcome).await?;
                self.propose(peer_stream.map_codec(|_| Frames::default())).await
            }
            pb::PeerStream::Probes => {
                peer_stream.send(welcome).await?;
                let (outgoing, probes) = peer_stream.map_codec(|_| Frames::<pb::Probe>::default()).split();
                probes.map_ok(|_| pb::Probe::default()).forward(outgoing).await
            }
            pb::PeerStream::Unspecified | pb::PeerStream::Heartbeats => {
                let error = WireError::invalid("Hello", "peer_stream", "is unknown");
                peer_stream.send(refusal(error.to_string())).await
            }
        }
    }

    /// Passes the entries of a leader to openraft, and returns the responses.
    async fn take_entries(
        &self,
        from: u64,
        peer_stream: PeerStream<pb::AppendRequest>,
    ) -> Result<(), PeerStreamError> {
        let (mut outgoing, incoming) = peer_stream.split();
        let results = Box::pin(self.openraft.stream_append(requests(from, self.checks.known(), incoming)));
        let responses = stream::unfold((results, None), |(mut results, mut before)| async move {
            // End the stream on an error, which means that Raft has stopped.
            let result = results.next().await?.ok()?;
            let upto = result.as_ref().ok().copied().flatten();
            // Stop acknowledging if our data directory has turned out to be stale since the stream was
            // opened. Also stop if the leader has been removed from the cluster.
            if !self.voting.state_is_intact() || self.identity.members.now().is_removed(from) {
                return None;
            }
            // To save a socket write, delay the response to a commit notification, which is the first empty
            // request after new entries. We recognise it because `upto` has not advanced since the previous
            // response (`before`). Later empty requests are heartbeats, which are awaited. Clear `before`
            // after a delayed response, so that they are answered at once.
            let is_awaited = upto.is_none() || upto != before;
            before = upto.filter(|_| is_awaited);
            Some((
                Ok(Response { message: convert::append_result_to_pb(&result), is_awaited }),
                (results, before),
            ))
        });
        send(responses, &mut outgoing).await?;
        // Close the stream in an orderly way, so that the leader sees EOF and not a broken TLS session.
        outgoing.close().await
    }

    /// Proposes the commands that a peer forwards, concurrently.
    async fn propose(&self, peer_stream: PeerStream<pb::ProposeRequest>) -> Result<(), PeerStreamError> {
        let (outgoing, incoming) = peer_stream.split();
        let responses = incoming.map_ok(|request| Box::pin(self.respond(request)).map(Ok));
        send(responses.try_buffer_unordered(IN_FLIGHT_MAX), outgoing).await
    }

    async fn respond(&self, request: pb::ProposeRequest) -> Response<pb::ProposeResponse> {
        use pb::propose_response::Result as PbResult;
        let command = required("ProposeRequest", "command", request.command).and_then(Command::try_from);
        let is_decided_by_peer = command.as_ref().is_ok_and(own_requests::is_decided_by_sender);
        let proposed = match command {
            Ok(command) => self.proposals.as_leader(command).await,
            Err(error) => Err(ProposeError::Refused { reason: error.to_string() }),
        };
        // The response may be delayed if the command is a request from the peer's SMB service and was
        // committed. The peer computes the outcome itself when it applies the entry, so it needs our response
        // only if it lags behind.
        let is_awaited = !(is_decided_by_peer && proposed.is_ok());
        let result = match proposed {
            Ok((log_id, outcome)) => PbResult::Applied(pb::Applied {
                log_id: Some(log_id.into()),
                outcome: Some((&outcome).into()),
            }),
            Err(ProposeError::NotLeader { leader }) => {
                PbResult::NotLeader(pb::NotLeader { leader: leader.map(|leader| leader.0) })
            }
            Err(ProposeError::Refused { reason }) => PbResult::Refused(pb::Refused { reason }),
            Err(ProposeError::Unknown | ProposeError::NoLeader | ProposeError::ShuttingDown) => {
                PbResult::Unknown(pb::Unknown {})
            }
        };
        Response { message: pb::ProposeResponse { id: request.id, result: Some(result) }, is_awaited }
    }
}

/// Decodes the append requests that arrive on a peer stream. Stops at the first invalid request, because only
/// a faulty peer sends one.
fn requests(
    from: u64,
    mut known: Known,
    incoming: impl Stream<Item = Result<pb::AppendRequest, PeerStreamError>> + Send + 'static,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    let mut decode = move |request| convert::append_request_from_pb(request, from, &mut known);
    let requests = incoming.map(move |request| match request.map(&mut decode) {
        Ok(Ok(request)) => Some(request),
        Ok(Err(error)) => {
            warn!(%error, node_id = from, "a peer has sent invalid entries");
            None
        }
        Err(error) if error.is_disconnect() => None,
        Err(error) => {
            warn!(error = %chain(&error), node_id = from, "closing the replication stream from a peer");
            None
        }
    });
    requests.take_while(|request| std::future::ready(request.is_some())).filter_map(std::future::ready)
}

/// Sends responses until their stream ends. Responses that are ready at the same time share one write.
async fn send<M>(
    responses: impl Stream<Item = Result<Response<M>, PeerStreamError>>,
    mut outgoing: impl Sink<M, Error = PeerStreamError> + Unpin,
) -> Result<(), PeerStreamError> {
    let mut responses = pin!(responses.fuse());
    // The timer that flushes delayed responses. If the responses are flushed before the timer fires, the
    // timer is left running. Starting a new timer for each commit would cost more than the extra flush does.
    let mut held_back = pin!(Fuse::terminated());
    while !responses.is_done() {
        let (mut ready, mut is_due) = tokio::select! {
            biased;
            () = &mut held_back, if !held_back.is_terminated() => (None, true),
            response = responses.next() => (response, false),
        };
        while let Some(Response { message, is_awaited }) = ready.transpose()? {
            outgoing.feed(message).await?;
            is_due |= is_awaited;
            ready = responses.next().now_or_never().flatten();
        }
        if is_due {
            outgoing.flush().await?;
        } else if held_back.is_terminated() {
            held_back.set(tokio::time::sleep(HELD_BACK_MAX).fuse());
        }
    }
    outgoing.flush().await
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::time::Instant;
    use tokio_util::codec::{FramedRead, FramedWrite};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_is_not_awaited_is_sent_with_the_next_one_or_after_a_moment() {
        let (near, far) = duplex(1024);
        let (responses, queue) = futures::channel::mpsc::unbounded();
        tokio::spawn(send(queue, FramedWrite::new(near, Frames::<()>::default())));
        let response = |id, is_awaited| {
            let message = pb::ProposeResponse { id, result: None };
            responses.unbounded_send(Ok(Response { message, is_awaited })).expect("the task runs");
        };
        let mut received = FramedRead::new(far, Frames::<pb::ProposeResponse>::default());
        let began = Instant::now();
        let mut next = async || (received.next().await.unwrap().unwrap().id, began.elapsed());

        response(1, false);
        assert_eq!(next().await, (1, HELD_BACK_MAX));
        response(2, false);
        let pause = Duration::from_millis(1);
        tokio::time::sleep(pause).await;
        response(3, true);
        assert_eq!([next().await, next().await], [2, 3].map(|id| (id, HELD_BACK_MAX + pause)));
    }
}
