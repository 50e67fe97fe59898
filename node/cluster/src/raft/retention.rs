//! Which log entries the peers still need.
//!
//! Limit: a peer needs another snapshot if the log outgrows both 256 MiB and the state during the first one.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Tracks which entries the peers need. The peer connections and the purge task share it.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// How many peers are receiving a snapshot.
    snapshots: AtomicUsize,
    /// The entries up to this index are purged even if a follower needs them.
    given_up: AtomicU64,
}

/// A guard that delays purges while a snapshot is being sent.
#[derive(Debug)]
pub(super) struct SendsSnapshot<'a>(&'a Retention);

impl Retention {
    /// Notes that a snapshot is about to be sent. Purges are delayed until the guard is dropped.
    pub(super) fn sends_snapshot(&self) -> SendsSnapshot<'_> {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
        SendsSnapshot(self)
    }

    /// Whether a peer is receiving a snapshot.
    pub(super) fn is_sending_snapshot(&self) -> bool {
        self.snapshots.load(Ordering::Relaxed) > 0
    }

    /// Notes that the entries up to `index` must be purged, even if a follower still needs them.
    pub(super) fn give_up(&self, index: u64) {
        self.given_up.fetch_max(index, Ordering::Relaxed);
    }

    /// Whether a follower whose log ends at `index` still needs entries that must be purged.
    pub(super) fn is_too_far_behind(&self, index: u64) -> bool {
        index < self.given_up.load(Ordering::Relaxed)
    }
}

impl Drop for SendsSnapshot<'_> {
    fn drop(&mut self) {
        self.0.snapshots.fetch_sub(1, Ordering::Relaxed);
    }
}
