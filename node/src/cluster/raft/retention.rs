//! Which log entries the peers still need.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Which entries the peers need. Shared by the connections to them and the purge.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// How many peers get a snapshot now.
    snapshots: AtomicUsize,
    /// The entries up to this index are purged even if a follower needs them.
    given_up: AtomicU64,
}

/// Delays purges until it is dropped.
#[derive(Debug)]
pub(super) struct SendsSnapshot<'a>(&'a Retention);

impl Retention {
    /// To be called when a snapshot is about to be sent.
    pub(super) fn sends_snapshot(&self) -> SendsSnapshot<'_> {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
        SendsSnapshot(self)
    }

    /// Whether a peer is receiving a snapshot.
    pub(super) fn is_sending_snapshot(&self) -> bool {
        self.snapshots.load(Ordering::Relaxed) > 0
    }

    /// Notes that the entries up to `index` have to be purged, whichever follower needs them.
    pub(super) fn give_up(&self, index: u64) {
        self.given_up.fetch_max(index, Ordering::Relaxed);
    }

    /// Whether a follower that has the entries up to `index` keeps the log from being purged at its limit.
    pub(super) fn is_too_far_behind(&self, index: u64) -> bool {
        index < self.given_up.load(Ordering::Relaxed)
    }
}

impl Drop for SendsSnapshot<'_> {
    fn drop(&mut self) {
        self.0.snapshots.fetch_sub(1, Ordering::Relaxed);
    }
}
