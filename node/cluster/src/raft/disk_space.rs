//! Detects when the disk has too little space for new opens.
//!
//! While space is short, new opens are refused, so the state does not grow. Disconnects, reclaims, closes and
//! expiry still work, until the log cannot be written. New opens are accepted once there is space.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::fs::statvfs;
use support::tasks;
use tracing::{info, warn};

use super::{RaftNode, checkpoint};
use crate::os;

/// How often the free space is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RaftNode {
    /// Watches the disk until [`Self::shutdown`].
    pub fn watch_disk_space(self: &Arc<Self>) {
        let watch = Arc::clone(self).poll_disk_space();
        tasks::spawn_lasting("disk-space", self.stop.clone().run_until_cancelled_owned(watch));
    }

    async fn poll_disk_space(self: Arc<Self>) {
        loop {
            let data_dir = self.storage.data_dir.clone();
            let disk = os::run_blocking(move || statvfs(&data_dir)).await;
            let space =
                disk.map(|it| [it.f_bavail, it.f_blocks].map(|blocks| blocks.saturating_mul(it.f_frsize)));
            let is_short =
                !space.is_ok_and(|[free, size]| free >= needed(size, self.read(checkpoint::len_of)));
            match (self.storage.status.lacks_space.swap(is_short, Ordering::Relaxed), is_short) {
                (false, true) => warn!(
                    data_dir = %self.storage.data_dir.display(),
                    "the data directory has no space for new opens; they are not durable until you make space"
                ),
                (true, false) => info!("the data directory has space for new opens again"),
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the disk of this node has too little space for new opens.
    pub(super) fn lacks_space(&self) -> bool {
        self.storage.status.lacks_space.load(Ordering::Relaxed)
    }

    /// Whether new opens may be proposed here: both this node and a quorum have disk space. So one peer with
    /// a full disk does not block new durable opens in the whole cluster.
    pub(crate) fn has_space_for_opens(&self) -> bool {
        let peers = self.liveness.peers();
        let has_space =
            |id| peers.iter().all(|peer| peer.node.0 != id || (peer.is_reachable && !peer.lacks_space));
        !self.lacks_space()
            && (peers.iter().all(|peer| !peer.lacks_space) || self.voters().is_quorum(has_space))
    }

    /// A sentence for the status of this node, while its disk lacks space.
    pub fn space_problem(&self) -> Option<String> {
        let data_dir = self.storage.data_dir.display();
        self.lacks_space().then(|| format!("{data_dir} has no space for new opens: make space there"))
    }
}

/// The free bytes that a disk of this size needs for new opens. The log grows to the size of the state, and
/// the next checkpoint is written beside the last one.
fn needed(disk_len: u64, state_len: u64) -> u64 {
    const MARGIN: u64 = 128 * 1024 * 1024;
    MARGIN.min(disk_len / 4) + 3 * state_len
}
