//! Opens the peer streams to one peer, and keeps those in reserve that a change of the leader would need.
//!
//! After a firewall is reloaded, established connections may go on while new ones are refused. A failover
//! must not be the first to find that out. So a node opens its streams for entries and proposals in advance,
//! and regularly replaces one of them.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use proto::pb::raft::v1 as pb;

use crate::net::peer_stream::{self, Frames, PeerStream, PeerStreamError};
use crate::net::transport::Transport;

/// How often a new connection is made while all is well.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// A stream that has not been used, and so has no type of message yet.
type Spare = PeerStream<pb::HelloResponse>;

/// The way from this node to one peer.
pub(super) struct Link {
    transport: Transport,
    pub(super) address: String,
    envelope: Box<dyn Fn() -> pb::Envelope + Send + Sync>,
    /// See [`peer_stream::open`].
    timeout: Duration,
    /// The oldest is first.
    spares: Mutex<VecDeque<(pb::PeerStream, Spare, Instant)>>,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Link {
    pub(super) fn new(
        transport: Transport,
        address: String,
        envelope: impl Fn() -> pb::Envelope + Send + Sync + 'static,
        timeout: Duration,
    ) -> Self {
        Self { transport, address, envelope: Box::new(envelope), timeout, spares: Mutex::default() }
    }

    /// Opens a stream on a new connection.
    pub(super) async fn connect<In: Message + Default>(
        &self,
        purpose: pb::PeerStream,
    ) -> Result<PeerStream<In>, PeerStreamError> {
        let hello = pb::Hello { envelope: Some((self.envelope)()), peer_stream: purpose.into() };
        peer_stream::open(&self.transport, &self.address, hello, self.timeout).await
    }

    /// Like [`Self::connect`], but prefers a spare stream.
    pub(super) async fn open<In: Message + Default>(
        &self,
        purpose: pb::PeerStream,
    ) -> Result<PeerStream<In>, PeerStreamError> {
        match self.take_spare(purpose) {
            Some(spare) => Ok(spare.map_codec(|_| Frames::default())),
            None => self.connect(purpose).await,
        }
    }

    fn take_spare(&self, purpose: pb::PeerStream) -> Option<Spare> {
        self.drop_closed();
        let mut spares = self.spares.lock();
        let position = spares.iter().position(|(of, ..)| *of == purpose)?;
        spares.remove(position).map(|(_, spare, _)| spare)
    }

    /// The peer sends nothing on an unused stream, so a stream that is readable has ended.
    fn drop_closed(&self) {
        self.spares.lock().retain_mut(|(_, spare, _)| spare.next().now_or_never().is_none());
    }

    /// Opens the spare streams that are missing, and replaces one that is due.
    ///
    /// # Errors
    ///
    /// Fails if no new connection can be made. A peer that refuses the stream has accepted the connection.
    pub(super) async fn renew_spares(&self) -> Result<(), PeerStreamError> {
        self.drop_closed();
        for purpose in [pb::PeerStream::Entries, pb::PeerStream::Proposals] {
            let is_due = {
                let spares = self.spares.lock();
                let is_old =
                    spares.back().is_none_or(|(.., opened_at)| opened_at.elapsed() >= RENEW_INTERVAL);
                spares.iter().position(|(of, ..)| *of == purpose).is_none_or(|at| at == 0 && is_old)
            };
            if is_due {
                let spare = match self.connect(purpose).await {
                    // The reason for the refusal also applies to the old spare.
                    Err(PeerStreamError::Refused(_) | PeerStreamError::OtherGeneration(..)) => None,
                    spare => Some(spare?),
                };
                let mut spares = self.spares.lock();
                spares.retain(|(of, ..)| *of != purpose);
                spares.extend(spare.map(|spare| (purpose, spare, Instant::now())));
            }
        }
        Ok(())
    }
}
