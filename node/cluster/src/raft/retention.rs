//! Which log entries the peers still need.
//!
//! Known limitation: a peer needs a second snapshot if the log grows too large while the peer is receiving
//! the first one. Too large means larger than both 256 MiB and the state.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Tracks which entries the peers need. The peer connections and the purge task share it.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// Counts the snapshots in transit. Each transfer holds a clone of this `Arc`.
    snapshots: Arc<()>,
    /// The entries up to this index are purged even if a follower needs them.
    given_up: AtomicU64,
}

impl Retention {
    /// Notes that a snapshot is about to be sent. Purges are delayed until the result is dropped.
    pub(super) fn sends_snapshot(&self) -> Arc<()> {
        Arc::clone(&self.snapshots)
    }

    /// Whether a peer is receiving a snapshot.
    pub(super) fn is_sending_snapshot(&self) -> bool {
        Arc::strong_count(&self.snapshots) > 1
    }

    /// Notes that the entries up to `index` must be purged, even if a follower still needs them.
    pub(super) fn give_up(&self, index: u64) {
        self.given_up.fetch_max(index, Ordering::Relaxed);
    }

    /// Whether a follower whose log ends at `index` is too far behind. That is the case if it still needs
    /// entries that `give_up` has marked for purging.
    pub(super) fn is_too_far_behind(&self, index: u64) -> bool {
        index < self.given_up.load(Ordering::Relaxed)
    }
}
