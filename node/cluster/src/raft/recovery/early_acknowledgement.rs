//! Switches early acknowledgement on while all nodes participate, and records on disk that it is on. After a
//! crash, this record tells the node that it may have lost entries.

use std::sync::Arc;
use std::time::Duration;

use statedb::store::StoreError;
use tracing::{debug, warn};

use crate::raft::RaftNode;

/// How long all nodes must participate without interruption before entries are acknowledged early. Each
/// switch of the mode costs a sync.
const ALL_PARTICIPATE_FOR: Duration = Duration::from_secs(2);

/// How often the conditions for early acknowledgement are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl RaftNode {
    /// Lets this node acknowledge entries early while all nodes participate. Never returns.
    pub(in crate::raft) async fn acknowledge_early(self: Arc<Self>) {
        loop {
            self.can_be_early_for_a_while().await;
            if let Err(error) = self.voting.write(|store| store.acknowledge_early(true)).await {
                break warn!(%error, "failed to enable early acknowledgement; entries wait for the disk");
            }
            while self.can_be_early() {
                // Set in every iteration, because each membership entry turns early acknowledgement off.
                self.storage.acknowledgements.set_early(true);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            debug!("disabling early acknowledgement");
            if let Err(error) = self.stop_early_acknowledgements().await {
                break warn!(%error, "failed to sync the log");
            }
        }
        // Entries wait for the disk from now on. If the log has failed, `Self::failed` reports the cause.
        std::future::pending().await
    }

    /// Waits until [`Self::can_be_early`] has been true for a while.
    async fn can_be_early_for_a_while(&self) {
        let mut since = tokio::time::Instant::now();
        while since.elapsed() < ALL_PARTICIPATE_FOR {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !self.can_be_early() {
                since = tokio::time::Instant::now();
            }
        }
    }

    /// Whether any entry could be acknowledged early.
    fn can_be_early(&self) -> bool {
        self.storage.acknowledgements.has_tail()
            && !self.storage.status.has_persistent()
            && self.voting.state_is_intact()
            && self.all_nodes_vote()
            && self.liveness.all_peers_participate()
    }

    /// Turns early acknowledgement off, syncs the log, and then clears the flag on disk.
    pub(in crate::raft) async fn stop_early_acknowledgements(&self) -> Result<(), StoreError> {
        self.storage.acknowledgements.set_early(false);
        self.sync_log().await?;
        self.voting.write(|store| store.acknowledge_early(false)).await
    }
}
