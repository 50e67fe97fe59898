//! Prevents a power failure from undoing a log entry that revoked a client's right to cache a file.
//!
//! An entry that revokes caching is acknowledged before it is synced, like any other request
//! ([`super::acknowledge`]). It cannot be treated differently, because a node only finds out that an entry
//! revokes caching when it applies the entry. After the revocation, another client may change the file.
//! Suppose that most machines then lose power, and the entry is lost. The client whose caching was revoked
//! would reclaim its oplock or lease, and trust its stale cache.
//!
//! To prevent this, once such an entry is applied, no request for the file is answered until a quorum has
//! synced the entry. A node knows that a quorum has synced it when a later barrier (a no-op entry) commits.
//! Any other later entry serves as well, if it is of a kind that is always synced before it is acknowledged.
//! Requests from other clients and nodes wait too, because they rely on the same revocation.

use std::sync::Arc;
use std::time::Duration;

use statedb::{Command, FileKey, LogId};

use super::base::Base;
use super::propose::Proposals;
use super::state_machine::AppliedState;

/// How long to wait for this node to apply a request's log entry after the leader has responded. Applying the
/// entry reveals whether it revoked caching, in which case a barrier entry must be committed to force a sync.
/// If the wait times out, the barrier is committed just in case.
const APPLY_TIMEOUT: Duration = Duration::from_millis(20);

/// Delays responses until a quorum has synced the entries that revoked caching.
pub(crate) struct Revocations {
    applied: Arc<AppliedState>,
    proposals: Arc<Proposals>,
    /// The log index of the newest barrier (a no-op entry that forces a sync) that this node has committed.
    /// The lock is held while a barrier is proposed, so that concurrent requests share one barrier.
    newest_barrier: tokio::sync::Mutex<u64>,
}

impl Revocations {
    pub(super) fn new(base: &Base, proposals: &Arc<Proposals>) -> Self {
        Self {
            applied: Arc::clone(&base.applied),
            proposals: Arc::clone(proposals),
            newest_barrier: 0.into(),
        }
    }

    /// Waits until a power failure can no longer undo a revocation of a client's right to cache `file`. That
    /// is the case once a quorum has synced all log entries up to `decided` that contain such a revocation.
    /// If `file` is `None`, revocations for all files count. Usually there is nothing to wait for. Returns
    /// false if this node is shutting down.
    pub(crate) async fn synced(&self, decided: LogId, file: Option<FileKey>) -> bool {
        let unsynced = || self.applied.unsynced_revocation(decided.index, file);
        let sync = async || {
            let _ = tokio::time::timeout(APPLY_TIMEOUT, self.applied.wait_for(decided.index)).await;
            match unsynced() {
                Some(index) => self.synced_through(index).await,
                None => true,
            }
        };
        // The slow path is boxed, because it is rare and would enlarge the future of every request.
        unsynced().is_none() || Box::pin(sync()).await
    }

    /// Waits until a quorum has synced the committed entry at `index`. Returns false if this node is
    /// shutting down.
    pub(crate) async fn synced_through(&self, index: u64) -> bool {
        let mut newest = self.newest_barrier.lock().await;
        if *newest < index {
            let Some((barrier, _)) = self.proposals.propose_until_answered(Command::Barrier).await else {
                return false;
            };
            *newest = barrier.index;
        }
        true
    }

    #[cfg(test)]
    pub(super) async fn newest_barrier(&self) -> u64 {
        *self.newest_barrier.lock().await
    }
}
