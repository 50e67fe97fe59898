//! The channel to one peer. It delivers each message once and in order, even if its connection is replaced.

use std::collections::VecDeque;

use prost::Message;
use proto::pb::clusterd::v1::{Batch, PeerMessage};

/// A batch ends when it has this many bytes.
const BATCH_LEN: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Link {
    /// The received messages that are not handled yet.
    pub(crate) inbox: VecDeque<PeerMessage>,
    /// The revision that is in the peer's files.
    pub(crate) revision: u64,
    /// Whether the next batch is sent even without messages.
    pub(crate) is_heartbeat_due: bool,
    received: u64,
    acknowledged: u64,
    /// The messages after the acknowledged ones. Bounded, because a silent peer is evicted.
    outbox: VecDeque<PeerMessage>,
    /// How many of them the current connection has carried.
    sent: usize,
}

impl Link {
    pub(crate) fn send(&mut self, message: PeerMessage) {
        self.outbox.push_back(message);
    }

    pub(crate) fn reconnected(&mut self) {
        (self.sent, self.is_heartbeat_due) = (0, true);
    }

    /// The next batch to send, if any. `revision` is the one in this member's files.
    pub(crate) fn next_batch(&mut self, revision: u64) -> Option<Batch> {
        let (first, mut len) = (self.acknowledged + self.sent as u64, 0);
        let fits = |message: &&PeerMessage| {
            let has_room = len < BATCH_LEN;
            len += message.encoded_len();
            has_room
        };
        let messages: Vec<_> = self.outbox.range(self.sent..).take_while(fits).cloned().collect();
        self.sent += messages.len();
        let is_due = std::mem::take(&mut self.is_heartbeat_due) || !messages.is_empty();
        is_due.then_some(Batch { received: self.received, revision, first, messages })
    }

    /// `None` if the batch leaves a gap, or acknowledges messages that were never sent.
    pub(crate) fn receive(&mut self, batch: Batch) -> Option<()> {
        let repeated = usize::try_from(self.received.checked_sub(batch.first)?).ok()?;
        let acknowledged = usize::try_from(batch.received.checked_sub(self.acknowledged)?).ok();
        let acknowledged = acknowledged.filter(|count| *count <= self.outbox.len())?;
        self.outbox.drain(..acknowledged);
        self.sent = self.sent.saturating_sub(acknowledged);
        (self.acknowledged, self.revision) = (batch.received, batch.revision);
        let new = batch.messages.into_iter().skip(repeated);
        self.received += new.len() as u64;
        self.inbox.extend(new);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_message_arrives_once_and_in_order_although_connections_break(
            steps in proptest::collection::vec((0..2_usize, 0..7_u8), 0..200),
        ) {
            let (mut links, mut wires, mut sent): ([Link; 2], [VecDeque<Batch>; 2], [u64; 2]) = Default::default();
            let calm = [(0, 2), (1, 2), (0, 4), (1, 4)].repeat(steps.len());
            for (end, step) in steps.into_iter().chain(calm) {
                match step {
                    0 | 1 => {
                        links[end].send(PeerMessage { id: sent[end], ..PeerMessage::default() });
                        sent[end] += 1;
                    }
                    2 | 3 => wires[end].extend(links[end].next_batch(0)),
                    4 | 5 => prop_assert!(wires[end].pop_front().is_none_or(|it| links[1 - end].receive(it).is_some())),
                    _ => {
                        wires = Default::default();
                        links.iter_mut().for_each(Link::reconnected);
                    }
                }
            }
            for end in [0, 1] {
                prop_assert!(links[1 - end].inbox.iter().map(|message| message.id).eq(0..sent[end]));
            }
        }
    }
}
