//! Switches early acknowledgement on while there is a quorum, and records on disk that it is on. After a
//! crash, this record tells the node that it may have lost entries.

use std::sync::Arc;
use std::time::Duration;

use statedb::store::StoreError;
use tracing::{debug, warn};

use crate::raft::RaftNode;

/// How long the conditions must hold without interruption before entries are acknowledged early. Each
/// switch of the mode costs a sync.
const STABLE_FOR: Duration = Duration::from_secs(2);

/// How often the conditions for early acknowledgement are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lets this node acknowledge log entries before they are on its disk, while there is a quorum. Never
/// returns.
pub(in crate::raft) async fn acknowledge_early(raft: Arc<RaftNode>) {
    loop {
        can_be_early_for_a_while(&raft).await;
        if let Err(error) = raft.voting.write(|store| store.acknowledge_early(true)).await {
            break warn!(%error, "failed to enable early acknowledgement; entries wait for the disk");
        }
        // Each membership entry clears the flag on disk.
        while can_be_early(&raft) && raft.voting.store().acknowledges_early() {
            raft.storage.acknowledgements.set_early(true);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        debug!("disabling early acknowledgement");
        if let Err(error) = stop_early_acknowledgements(&raft).await {
            break warn!(%error, "failed to sync the log");
        }
    }
    // Entries wait for the disk from now on. If the log has failed, `health::failed` reports the cause.
    std::future::pending().await
}

/// Waits until [`can_be_early`] has been true for a while.
async fn can_be_early_for_a_while(raft: &RaftNode) {
    let mut since = tokio::time::Instant::now();
    while since.elapsed() < STABLE_FOR {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !can_be_early(raft) {
            since = tokio::time::Instant::now();
        }
    }
}

/// Whether any entry could be acknowledged early.
fn can_be_early(raft: &RaftNode) -> bool {
    raft.storage.acknowledgements.has_tail()
        && !raft.storage.status.has_persistent()
        && raft.voting.state_is_intact()
        && raft.membership().all_nodes_vote()
        && !raft.liveness.peers().is_empty()
        && raft.liveness.has_quorum()
}

/// Turns early acknowledgement off, syncs the log, and then clears the flag on disk.
pub(in crate::raft) async fn stop_early_acknowledgements(raft: &RaftNode) -> Result<(), StoreError> {
    raft.storage.acknowledgements.set_early(false);
    raft.storage.sync_log().await?;
    raft.voting.write(|store| store.acknowledge_early(false)).await
}
