//! Decides when this node may acknowledge log entries: after they are synced, or earlier.
//!
//! A durable open has to survive the loss of its node, but need not survive the loss of a whole quorum. So
//! this node acknowledges the log entry for an SMB server's request as soon as the entry is in this machine's
//! memory ([`statedb::store::tail`]). It syncs the entry shortly afterwards. Clients therefore rarely wait
//! for a disk.
//!
//! In each of the following cases, an entry must be synced to disk before it is acknowledged:
//!
//! - if this node has no quorum, because it may then be the only node that still has the newest entries.
//! - if a node is unreachable, except during a failover, so that a crash need not wait for that node.
//! - if not all nodes are voters, because one machine may then be the whole quorum.
//! - if there are persistent opens, which have to survive the loss of all nodes.
//! - if it is neither a request of an SMB server nor a canary. Such entries are rare, and some must never be
//!   lost: an incarnation number, for example, must not be reused.
//!
//! After an entry has revoked a client's right to cache a file, requests about that file get no response
//! until a quorum has synced the entry (see `revocations.rs`).
//!
//! Before this node begins to acknowledge entries that are not synced yet, it sets a flag on disk. If the
//! machine crashes while the flag is set, the node may have lost entries that it has acknowledged. It then
//! recovers from its peers before it takes part in Raft again ([`super::recovery`]).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use statedb::{Command, Request};
use support::pending::{Operation, Pending};
use tokio::sync::watch;

use super::types::{Payload, TypeConfig};

/// The limits on entries that are acknowledged but not yet synced: their total size in bytes, and how long
/// they may stay unsynced. If either limit is exceeded, new entries are acknowledged only after their sync,
/// so clients wait for the disk.
const UNSYNCED_LEN_MAX: usize = 32 * 1024 * 1024;
const UNSYNCED_FOR_MAX: Duration = Duration::from_secs(1);

/// Whether an entry with this `payload` must always be synced before it is acknowledged, regardless of the
/// state of the cluster.
pub(super) fn always_waits_for_disk(payload: &Payload) -> bool {
    // Requests of SMB servers need not wait for the disk, and neither do the periodic test entries
    // (canaries). Entries are acknowledged in order, so a canary that waited would delay the requests behind
    // it.
    !matches!(payload, Payload::Normal(proposed) if matches!(proposed.command, Command::FromSmbServer { .. } | Command::Canary))
}

/// Whether a command may create a persistent open.
pub(super) fn makes_persistent(command: &Command) -> bool {
    let Command::FromSmbServer { request, .. } = command else { return false };
    match request {
        Request::Grant(open) => open.must_be_on_disk(),
        Request::Update(update) => update.opens.iter().any(|open| open.must_be_on_disk()),
        _ => false,
    }
}

/// Tracks which of the appended entries may be acknowledged.
pub(super) struct Acknowledgements {
    /// Every entry before this index may be acknowledged.
    next: watch::Sender<u64>,
    waiting: Mutex<Waiting>,
    /// Whether the newest log entries are also copied to `memory_dir`. This in-memory copy is called the
    /// tail.
    has_tail: AtomicBool,
    /// Tracks how long appends have been waiting to be synced. The test entries (canaries) of an idle cluster
    /// are not included, because they request no sync.
    pub(super) syncs: Pending,
}

#[derive(Default)]
struct Waiting {
    /// Whether entries may be acknowledged before they are synced.
    is_early: bool,
    /// The appends that are not acknowledged yet, in order.
    appends: VecDeque<Append>,
    /// The total number of appends so far.
    appended: u64,
    /// The appends that are not synced, in order.
    unsynced: VecDeque<Unsynced>,
    /// The total size in bytes of the entries in `unsynced`.
    unsynced_len: usize,
}

/// An append that is not synced.
struct Unsynced {
    number: u64,
    len: usize,
    _sync: Operation,
}

/// Entries that were appended together.
struct Append {
    number: u64,
    /// The index after the last entry of the append.
    next: u64,
    /// Whether the entries are written to the log, so that they can be read.
    is_written: bool,
    /// Whether the entries may be acknowledged before they are synced.
    may_be_early: bool,
    is_synced: bool,
    /// Tells openraft that the entries may be acknowledged.
    callback: IOFlushed<TypeConfig>,
}

impl Acknowledgements {
    /// Starts tracking a log in which all entries before `next` are synced.
    pub(super) fn new(next: u64, has_tail: bool) -> Self {
        let has_tail = AtomicBool::new(has_tail);
        Self {
            next: watch::Sender::new(next),
            waiting: Mutex::default(),
            has_tail,
            syncs: Pending::default(),
        }
    }

    pub(super) fn has_tail(&self) -> bool {
        self.has_tail.load(Ordering::Relaxed)
    }

    /// Records that new log entries are no longer copied to `memory_dir`.
    pub(super) fn lose_tail(&self) {
        self.has_tail.store(false, Ordering::Relaxed);
    }

    /// Waits until the entry at `index` may be acknowledged. If the disk fails, this never returns, and the
    /// sidecar exits.
    pub(super) async fn reach(&self, index: u64) {
        if *self.next.borrow() <= index {
            // The channel cannot close, because its sender lives as long as `self`.
            let _ = self.next.subscribe().wait_for(|next| *next > index).await;
        }
    }

    /// Registers an append that is about to be written. It has `len` bytes, and `next` is the index after its
    /// last entry. `callback` is called when the entries may be acknowledged. Returns the sequence number of
    /// the append, and a flag that is true if the acknowledgement has to wait for a sync.
    pub(super) fn append(
        &self,
        next: u64,
        len: usize,
        may_be_early: bool,
        callback: IOFlushed<TypeConfig>,
    ) -> (u64, bool) {
        let mut waiting = self.waiting.lock();
        waiting.appended += 1;
        let number = waiting.appended;
        waiting.unsynced.push_back(Unsynced { number, len, _sync: self.syncs.begin() });
        waiting.unsynced_len += len;
        let is_disk_too_slow = waiting.unsynced_len > UNSYNCED_LEN_MAX || self.syncs.age() > UNSYNCED_FOR_MAX;
        let may_be_early = may_be_early && !is_disk_too_slow;

        waiting.appends.push_back(Append {
            number,
            next,
            is_written: false,
            may_be_early,
            is_synced: false,
            callback,
        });
        (number, !(may_be_early && waiting.is_early))
    }

    /// Whether a new append could be acknowledged without requesting a sync for it. Two conditions must hold:
    /// early acknowledgement (before the sync) is enabled, and all earlier appends are both acknowledged and
    /// synced.
    pub(super) fn is_at_rest(&self) -> bool {
        let waiting = self.waiting.lock();
        waiting.is_early && waiting.appends.is_empty() && waiting.unsynced.is_empty()
    }

    /// Acknowledges an append for which no sync is requested. [`Self::is_at_rest`] must have been true when
    /// the append was written.
    pub(super) fn acknowledge_unsynced(&self, next: u64, callback: IOFlushed<TypeConfig>) {
        self.advance(next);
        callback.io_completed(Ok(()));
    }

    /// Notes that all appends are written to the log, and acknowledges those that need not wait for a sync.
    pub(super) fn written(&self) {
        let mut waiting = self.waiting.lock();
        waiting.appends.iter_mut().for_each(|append| append.is_written = true);
        self.release(&mut waiting);
    }

    /// Records that the append with this `number` and all earlier appends have been synced.
    pub(super) fn synced(&self, number: u64) {
        let mut waiting = self.waiting.lock();
        let synced = waiting.appends.iter_mut().take_while(|append| append.number <= number);
        synced.for_each(|append| append.is_synced = true);
        while let Some(Unsynced { len, .. }) = waiting.unsynced.pop_front_if(|oldest| oldest.number <= number)
        {
            waiting.unsynced_len -= len;
        }
        self.release(&mut waiting);
    }

    /// Notes that the log cannot be synced. No entry is acknowledged any more.
    pub(super) fn failed(&self, mut error: impl FnMut() -> std::io::Error) {
        let mut waiting = self.waiting.lock();
        waiting.is_early = false;
        waiting.appends.drain(..).for_each(|append| append.callback.io_completed(Err(error())));
    }

    /// Records that the entries from index `next` on were removed from the log. When this is called, all
    /// earlier appends are already synced.
    pub(super) fn truncated(&self, next: u64) {
        self.next.send_if_modified(|known| std::mem::replace(known, next.min(*known)) > next);
    }

    /// Records that the entries before `next` were purged from the log. They may be acknowledged, because the
    /// state on disk already includes their effects.
    pub(super) fn purged(&self, next: u64) {
        self.advance(next);
    }

    /// Sets whether entries may be acknowledged before they are synced.
    pub(super) fn set_early(&self, is_early: bool) {
        let mut waiting = self.waiting.lock();
        waiting.is_early = is_early;
        self.release(&mut waiting);
    }

    /// Acknowledges the appends that are ready. Their callbacks run under the lock, which keeps them in
    /// order. That is cheap, because a callback only sends a message.
    fn release(&self, waiting: &mut Waiting) {
        let Waiting { is_early, appends, .. } = waiting;
        while let Some(append) = appends.pop_front_if(|append| {
            append.is_synced || (*is_early && append.may_be_early && append.is_written)
        }) {
            self.advance(append.next);
            append.callback.io_completed(Ok(()));
        }
    }

    fn advance(&self, next: u64) {
        self.next.send_if_modified(|known| std::mem::replace(known, next.max(*known)) < next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(acknowledgements: &Acknowledgements, next: u64, may_be_early: bool) -> u64 {
        let (number, _) = acknowledgements.append(next, 100, may_be_early, IOFlushed::noop());
        acknowledgements.written();
        number
    }

    #[test]
    fn entries_are_acknowledged_in_order() {
        let log = Acknowledgements::new(5, true);
        let next = || *log.next.borrow();
        let first = append(&log, 6, true);
        assert_eq!(next(), 5, "not early yet");
        log.set_early(true);
        assert_eq!(next(), 6);
        let disk = append(&log, 7, false);
        let behind = append(&log, 9, true);
        assert_eq!(next(), 6, "it would acknowledge the one before it, too");
        log.synced(first);
        assert_eq!(next(), 6);
        log.synced(disk);
        assert_eq!(next(), 9);
        log.set_early(false);
        let last = append(&log, 10, true);
        log.synced(behind);
        assert_eq!(next(), 9);
        log.synced(last);
        assert_eq!(next(), 10);
        log.truncated(8);
        assert_eq!(next(), 8);
    }

    #[test]
    fn no_entry_is_acknowledged_before_the_log_has_it() {
        let log = Acknowledgements::new(0, true);
        log.set_early(true);
        let first = append(&log, 1, true);
        log.append(2, 100, true, IOFlushed::noop());
        log.synced(first);
        assert_eq!(*log.next.borrow(), 1);
        log.written();
        assert_eq!(*log.next.borrow(), 2);
    }

    #[test]
    fn entries_wait_for_a_disk_that_is_far_behind() {
        let log = Acknowledgements::new(0, true);
        log.set_early(true);
        let append = |next| {
            let appended = log.append(next, UNSYNCED_LEN_MAX, true, IOFlushed::noop());
            log.written();
            appended
        };
        let (first, first_waits) = append(1);
        let (second, second_waits) = append(2);
        assert_eq!((first_waits, second_waits), (false, true));
        assert_eq!(*log.next.borrow(), 1);
        log.synced(first);
        assert_eq!(*log.next.borrow(), 1, "it was too long when it was appended");
        log.synced(second);
        append(3);
        assert_eq!(*log.next.borrow(), 3);
    }
}
