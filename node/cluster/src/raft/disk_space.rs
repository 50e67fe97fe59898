//! Detects when the disk has too little space for new opens.
//!
//! While space is short, new opens are refused, so the state does not grow. Existing opens can still be
//! disconnected, reclaimed and closed, and can expire, as long as the log can be written. New opens are
//! accepted again once there is space.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::fs::statvfs;
use statedb::store::applied;
use tracing::{info, warn};

use super::base::Base;
use super::checkpoint;
use super::logged_membership::LoggedMembership;
use super::state_machine::AppliedState;
use super::store::Store;
use crate::liveness::Liveness;
use crate::os;

/// How often the free space is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the free space of this node, and decides whether the cluster has room for new opens.
pub(crate) struct DiskSpace {
    applied: Arc<AppliedState>,
    store: Arc<Store>,
    liveness: Arc<Liveness>,
    membership: LoggedMembership,
}

impl DiskSpace {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            applied: Arc::clone(&base.applied),
            store: Arc::clone(&base.store),
            liveness: Arc::clone(&base.liveness),
            membership: base.membership.clone(),
        }
    }

    /// Polls the free space in the data directory. Never returns.
    pub(super) async fn watch(self: Arc<Self>) {
        loop {
            let data_dir = self.store.data_dir.clone();
            let state_len = self.applied.read(checkpoint::len_of);
            let is_short = !os::run_blocking(move || has_space(&data_dir, state_len)).await;
            match (self.store.status.lacks_space.swap(is_short, Ordering::Relaxed), is_short) {
                (false, true) => warn!(
                    data_dir = %self.store.data_dir.display(),
                    "the data directory has no space for new opens; they are not durable until you make space"
                ),
                (true, false) => info!("the data directory has space for new opens again"),
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether this node may propose new opens, which requires disk space on this node and on a quorum. A
    /// quorum is enough, so that one peer with a full disk does not block new durable opens in the whole
    /// cluster.
    pub(crate) fn has_space_for_opens(&self) -> bool {
        let peers = self.liveness.peers();
        let has_space =
            |id| peers.iter().all(|peer| peer.node.0 != id || (peer.is_reachable && !peer.lacks_space));
        !self.store.lacks_space()
            && (peers.iter().all(|peer| !peer.lacks_space) || self.membership.voters().is_quorum(has_space))
    }
}

/// Whether the disk has space for the log and for two checkpoints. Two must fit, because a new checkpoint is
/// written before the old one is removed.
fn has_space(data_dir: &Path, state_len: u64) -> bool {
    const FOR_LOG: u64 = 128 * 1024 * 1024;
    let Ok(disk) = statvfs(data_dir) else { return false };
    let [free, size] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    let checkpoint = applied::SPACE_FACTOR * state_len;
    free >= FOR_LOG.min(size / 4) + 2 * checkpoint - applied::len_in(data_dir).min(checkpoint)
}
