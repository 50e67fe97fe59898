//! Forwards proposals from a follower to the leader over a peer stream.

use std::collections::HashMap;
use std::sync::Arc;

use futures::{SinkExt, StreamExt};
use parking_lot::Mutex;
use proto::pb::raft::v1 as pb;
use proto::pb::storage::v1 as stored;
use support::error_chain::chain;
use support::tasks;
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, warn};

use super::link::Link;
use crate::net::peer_stream::{PeerStream, PeerStreamError};

/// How many proposals may wait to be sent. Further callers get backpressure.
const QUEUE_LEN: usize = 256;

/// When this many proposals are in flight, the forwarder removes every proposal whose caller has stopped
/// waiting. The value is twice the number of requests that an SMB service may have outstanding by default.
const IN_FLIGHT_LEN: usize = 8192;

/// Why a forwarded proposal has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ForwardError {
    /// The proposal was not sent: the peer is unreachable, or refuses this node. A refusal may last until
    /// this node is rebuilt.
    #[error("the peer cannot be reached")]
    NotSent,
    /// The proposal may have been sent, so its outcome is unknown.
    #[error("the connection was lost before the response came")]
    Lost,
}

/// Forwards proposals to one peer. Its peer stream is opened when it is needed, and again after it has
/// failed.
#[derive(Clone, Debug)]
pub(super) struct Forwarder {
    queue: mpsc::Sender<Proposal>,
}

/// The channel that returns the peer's response to the caller.
type Responder = oneshot::Sender<Result<pb::ProposeResponse, ForwardError>>;

#[derive(Debug)]
struct Proposal {
    command: stored::Command,
    padding: Vec<u8>,
    responder: Responder,
}

impl Forwarder {
    /// Starts the task that owns the peer stream. The task ends when the last `Forwarder` is dropped.
    pub(super) fn start(link: Arc<Link>) -> Self {
        let (queue, proposals) = mpsc::channel(QUEUE_LEN);
        tasks::spawn("forward-proposals", forward(link, proposals));
        Self { queue }
    }

    /// Forwards a command to the peer, and returns the peer's response.
    pub(super) async fn propose(
        &self,
        command: stored::Command,
        padding: Vec<u8>,
    ) -> Result<pb::ProposeResponse, ForwardError> {
        let (responder, responded) = oneshot::channel();
        self.queue.send(Proposal { command, padding, responder }).await.map_err(|_| ForwardError::NotSent)?;
        responded.await.unwrap_or(Err(ForwardError::Lost))
    }
}

async fn forward(link: Arc<Link>, mut proposals: mpsc::Receiver<Proposal>) {
    let address = &link.address;
    while let Some(first) = proposals.recv().await {
        match link.open(pb::PeerStream::Proposals).await {
            Ok(peer_stream) => {
                let Err(error) = carry(peer_stream, first, &mut proposals).await else { return };
                if !error.is_disconnect() {
                    warn!(error = %chain(&error), address, "closing the proposal stream to a peer");
                }
            }
            Err(error) => {
                debug!(error = %chain(&error), address, "cannot connect to a peer");
                // Also fail the proposals that were queued meanwhile, because they could not be sent either.
                let mut refused = Some(first);
                while let Some(Proposal { responder, .. }) = refused {
                    // Ignore a send error, which only means that the caller has stopped waiting.
                    let _ = responder.send(Err(ForwardError::NotSent));
                    refused = proposals.try_recv().ok();
                }
            }
        }
    }
}

/// Sends proposals and receives responses concurrently, because both ends could otherwise deadlock on full
/// socket buffers. Returns `Ok` when all forwarders are dropped.
async fn carry(
    peer_stream: PeerStream<pb::ProposeResponse>,
    first: Proposal,
    proposals: &mut mpsc::Receiver<Proposal>,
) -> Result<(), PeerStreamError> {
    let in_flight = InFlight::default();
    let (mut outgoing, mut incoming) = peer_stream.split();
    let send = async {
        let mut next = Some(first);
        let mut id = 0;
        while let Some(Proposal { command, padding, responder }) = next {
            id += 1;
            in_flight.begin(id, responder);
            outgoing.feed(pb::ProposeRequest { command: Some(command), id, padding }).await?;
            next = match proposals.try_recv() {
                Ok(more) => Some(more),
                Err(_) => {
                    outgoing.flush().await?;
                    proposals.recv().await
                }
            };
        }
        Ok(())
    };
    let receive = async {
        while let Some(response) = incoming.next().await.transpose()? {
            in_flight.end(response);
        }
        Err(PeerStreamError::Closed)
    };
    // Stop as soon as sending or receiving ends. This drops `in_flight`, so all unanswered proposals fail
    // with [`ForwardError::Lost`].
    tokio::select! {
        sent = send => sent,
        received = receive => received,
    }
}

/// The response channels of the proposals that have been sent but not yet answered, keyed by request id.
#[derive(Default)]
struct InFlight(Mutex<HashMap<u64, Responder>>);

impl InFlight {
    fn begin(&self, id: u64, responder: Responder) {
        let mut proposals = self.0.lock();
        if proposals.len() >= IN_FLIGHT_LEN {
            proposals.retain(|_, responder| !responder.is_closed());
        }
        proposals.insert(id, responder);
    }

    fn end(&self, response: pb::ProposeResponse) {
        // Pass the response to the caller. Sending fails harmlessly if the caller has stopped waiting.
        if let Some(responder) = self.0.lock().remove(&response.id) {
            let _ = responder.send(Ok(response));
        }
    }
}
