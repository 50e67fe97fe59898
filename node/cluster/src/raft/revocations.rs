//! Keeps a power failure from undoing an entry that has revoked caching.
//!
//! An entry that revokes caching is acknowledged before it is synced, like any other request
//! ([`super::acknowledge`]), because the revocation is known only once the entry is applied. Another client
//! may then change the file. If a power failure of most machines loses the entry, the first client reclaims
//! its oplock or lease, and trusts a stale cache.
//!
//! So from that entry on, no request for the file is answered until a quorum has synced the entry. The commit
//! of a barrier proves the sync, as does the commit of any later entry that always waits for the disks. The
//! requests of other clients and nodes wait, too, because they rely on the same revocation.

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
    /// The index of this node's newest barrier. The lock is held while a barrier is proposed, so that
    /// concurrent requests share one barrier.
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

    /// Waits until a quorum has synced every entry up to `decided` that revoked a client's right to cache
    /// `file`, or any file if `file` is `None`. Usually there is nothing to wait for. Returns false if this
    /// node is shutting down.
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
