//! The channel to one peer. It delivers each message once and in order, even if its connection is replaced.

use std::collections::VecDeque;

use prost::Message;
use proto::pb::clusterd::v1::{Batch, PeerMessage};

/// No more messages are added to a batch once it has this many bytes.
const BATCH_LEN: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Link {
    /// The received messages that are not handled yet.
    pub(crate) inbox: VecDeque<PeerMessage>,
    /// The revision of the persistent databases that the peer has written to its files.
    pub(crate) revision: u64,
    /// Whether a heartbeat is due. If so, the next batch is sent even if it contains no messages.
    pub(crate) is_heartbeat_due: bool,
    /// The values of `revision` and `is_idle` in the last batch that was sent to the peer.
    sent_revision: u64,
    sent_idle: bool,
    is_peer_idle: bool,
    received: u64,
    acknowledged: u64,
    /// The messages that the peer has not acknowledged yet. The queue cannot grow for ever, because a silent
    /// peer is expelled.
    outbox: VecDeque<PeerMessage>,
    /// How many messages of `outbox` have been sent over the current connection.
    sent: usize,
}

impl Link {
    pub(crate) fn send(&mut self, message: PeerMessage) {
        self.outbox.push_back(message);
    }

    pub(crate) fn reconnected(&mut self) {
        self.sent = 0;
        self.is_heartbeat_due = true;
    }

    /// Returns the next batch to send to the peer, if one is due. `revision` is the revision of the
    /// persistent databases in this member's files, and `is_idle` says that this member has no transaction in
    /// progress.
    ///
    /// A change of `revision` is a reason to send a batch only if the peer has a transaction in progress.
    /// Only then is the peer waiting to learn that this member has written the new revision. Without this
    /// condition, every member would send a batch to every other member after each transaction.
    pub(crate) fn next_batch(&mut self, revision: u64, is_idle: bool) -> Option<Batch> {
        let first = self.acknowledged + self.sent as u64;
        let mut len = 0;
        let fits = |message: &&PeerMessage| {
            let has_room = len < BATCH_LEN;
            len += message.encoded_len();
            has_room
        };
        let messages: Vec<_> = self.outbox.range(self.sent..).take_while(fits).cloned().collect();
        self.sent += messages.len();
        let is_due = std::mem::take(&mut self.is_heartbeat_due)
            || !messages.is_empty()
            || (self.sent_idle && !is_idle)
            || (!self.is_peer_idle && self.sent_revision != revision);
        is_due.then(|| {
            self.sent_revision = revision;
            self.sent_idle = is_idle;
            Batch { received: self.received, revision, first, messages, is_idle, resources: None }
        })
    }

    /// Adds the new messages of a batch to the inbox. Returns `None` if the batch skips messages, or
    /// acknowledges messages that were never sent.
    pub(crate) fn receive(&mut self, batch: Batch) -> Option<()> {
        let repeated = usize::try_from(self.received.checked_sub(batch.first)?).ok()?;
        let acknowledged = usize::try_from(batch.received.checked_sub(self.acknowledged)?).ok();
        let acknowledged = acknowledged.filter(|count| *count <= self.outbox.len())?;
        self.outbox.drain(..acknowledged);
        self.sent = self.sent.saturating_sub(acknowledged);
        self.acknowledged = batch.received;
        self.revision = batch.revision;
        self.is_peer_idle = batch.is_idle;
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

    #[test]
    fn only_a_peer_with_a_transaction_gets_each_revision_at_once() {
        let mut writer = Link::default();
        let mut other = Link::default();
        writer.reconnected();
        other.receive(writer.next_batch(0, true).unwrap()).unwrap();
        assert_eq!(other.next_batch(1, true), None);

        other.receive(writer.next_batch(0, false).unwrap()).unwrap();

        for revision in [1, 2] {
            writer.receive(other.next_batch(revision, true).unwrap()).unwrap();
            assert_eq!(writer.revision, revision);
            assert_eq!([other.next_batch(revision, true), writer.next_batch(revision, false)], [None, None]);
        }
    }

    proptest! {
        #[test]
        fn each_message_arrives_once_and_in_order_although_connections_break(
            steps in proptest::collection::vec((0..2_usize, 0..7_u8), 0..200),
        ) {
            let mut links: [Link; 2] = Default::default();
            let mut wires: [VecDeque<Batch>; 2] = Default::default();
            let mut sent = [0_u64; 2];
            let calm = [(0, 2), (1, 2), (0, 4), (1, 4)].repeat(steps.len());
            for (end, step) in steps.into_iter().chain(calm) {
                match step {
                    0 | 1 => {
                        links[end].send(PeerMessage { id: sent[end], ..PeerMessage::default() });
                        sent[end] += 1;
                    }
                    2 | 3 => wires[end].extend(links[end].next_batch(0, true)),
                    4 | 5 => {
                        if let Some(batch) = wires[end].pop_front() {
                            prop_assert!(links[1 - end].receive(batch).is_some());
                        }
                    }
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
