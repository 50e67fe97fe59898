//! Keeps a power failure from undoing an entry that has revoked caching.
//!
//! Such an entry is acknowledged before it is synced, like any other request ([`super::acknowledge`]): only
//! its outcome shows what it does. After it, another client may change the file. If most machines then lose
//! power, and the entry with it, the first client reclaims its oplock or lease and trusts a stale cache.
//!
//! So from that entry on, no request is answered until a quorum has synced it. The commit of a barrier proves
//! this, as does any later entry that always waits for the disks. The requests of other clients and nodes
//! wait, too, because they find nothing to revoke any more, and may change the same file.

use std::time::Duration;

use statedb::{Command, LogId};

use super::RaftNode;

/// How long a request that the leader has answered waits until this node applies its entry, which shows
/// whether a barrier is needed. A node that is further behind commits one anyway.
const APPLY_TIMEOUT: Duration = Duration::from_millis(20);

impl RaftNode {
    /// Waits until a quorum has synced every entry up to `decided` that has revoked caching. Usually there
    /// is none. Returns false if this node is shutting down.
    pub async fn revocations_synced(&self, decided: LogId) -> bool {
        let unsynced = || self.applied.unsynced_revocation(decided.index);
        let sync = async || {
            let _ = tokio::time::timeout(APPLY_TIMEOUT, self.applied_through(decided.index)).await;
            match unsynced() {
                Some(index) => self.synced_through(index).await,
                None => true,
            }
        };
        // Boxed, because it is rare, and would make the future of every request larger.
        unsynced().is_none() || Box::pin(sync()).await
    }

    /// Waits until a quorum has synced the committed entry at `index`. Returns false if this node is
    /// shutting down.
    pub async fn synced_through(&self, index: u64) -> bool {
        let mut newest = self.proposals.newest_barrier.lock().await;
        if *newest < index {
            let Some((barrier, _)) = self.propose_until_answered(Command::Barrier).await else {
                return false;
            };
            *newest = barrier.index;
        }
        true
    }
}
