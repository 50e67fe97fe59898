//! Detects when the disk has too little space for new opens.
//!
//! While space is short, new opens are refused, so the state does not grow. Disconnects, reclaims, closes and
//! expiry still work, until the log cannot be written. New opens are accepted once there is space.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::fs::statvfs;
use statedb::store::applied;
use support::tasks;
use tracing::{info, warn};

use super::{RaftNode, checkpoint};
use crate::os;

/// How often the free space is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the disk until [`RaftNode::shutdown`].
pub fn watch(raft: &Arc<RaftNode>) {
    tasks::spawn_until(&raft.stop, "disk-space", poll_disk_space(Arc::clone(raft)));
}

async fn poll_disk_space(raft: Arc<RaftNode>) {
    loop {
        let (data_dir, state_len) = (raft.storage.data_dir.clone(), raft.read(checkpoint::len_of));
        let is_short = !os::run_blocking(move || has_space(&data_dir, state_len)).await;
        match (raft.storage.status.lacks_space.swap(is_short, Ordering::Relaxed), is_short) {
            (false, true) => warn!(
                data_dir = %raft.storage.data_dir.display(),
                "the data directory has no space for new opens; they are not durable until you make space"
            ),
            (true, false) => info!("the data directory has space for new opens again"),
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether new opens may be proposed here: both this node and a quorum have disk space. So one peer with
/// a full disk does not block new durable opens in the whole cluster.
pub(crate) fn has_space_for_opens(raft: &RaftNode) -> bool {
    let peers = raft.liveness.peers();
    let has_space =
        |id| peers.iter().all(|peer| peer.node.0 != id || (peer.is_reachable && !peer.lacks_space));
    !raft.storage.lacks_space()
        && (peers.iter().all(|peer| !peer.lacks_space) || raft.membership().voters().is_quorum(has_space))
}

/// Whether a disk has space for the log and for two checkpoints, because the next is written beside the last.
fn has_space(data_dir: &Path, state_len: u64) -> bool {
    const FOR_LOG: u64 = 128 * 1024 * 1024;
    let Ok(disk) = statvfs(data_dir) else { return false };
    let [free, size] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    let checkpoint = applied::SPACE_FACTOR * state_len;
    free >= FOR_LOG.min(size / 4) + 2 * checkpoint - applied::len_in(data_dir).min(checkpoint)
}
