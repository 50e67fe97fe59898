//! Refills the [reserve](statedb::store::reserve) of the data directory, and detects when the disk has too
//! little space for new opens.
//!
//! While space is short, new opens are refused, so the state does not grow. The node also purges its log
//! early. Disconnects, reclaims, closes and expiry still work. New opens are accepted once there is space.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use statedb::State;
use statedb::store::reserve::{self, Space};
use tracing::{info, warn};

use super::RaftNode;
use crate::support::{os, tasks};

/// How often the free space is checked. The opens that are granted between two checks fit into the reserve.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl RaftNode {
    /// Creates the reserve, and watches the disk until [`Self::shutdown`].
    pub(crate) fn watch_disk_space(self: &Arc<Self>) {
        let watch = Arc::clone(self).poll_disk_space();
        tasks::spawn_lasting("disk-space", self.stop.clone().run_until_cancelled_owned(watch));
    }

    async fn poll_disk_space(self: Arc<Self>) {
        loop {
            let data_dir = self.storage.data_dir.clone();
            let space = os::run_blocking(move || reserve::refill(&data_dir)).await;
            let is_short = !space.as_ref().is_ok_and(|space| is_enough(*space, self.read(State::held_bytes)));
            match (self.storage.status.lacks_space.swap(is_short, Ordering::Relaxed), is_short) {
                (false, true) => warn!(
                    data_dir = %self.storage.data_dir.display(),
                    ?space,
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
    pub(crate) fn space_problem(&self) -> Option<String> {
        let data_dir = self.storage.data_dir.display();
        self.lacks_space().then(|| format!("{data_dir} has no space for new opens: make space there"))
    }
}

/// Whether a node whose state has `held` bytes can accept new opens. The reserve must be complete, and the
/// free space must cover a second reserve plus a rewrite of all opens. The death of a node changes all opens,
/// and a snapshot replaces them.
fn is_enough(space: Space, held: u64) -> bool {
    space.reserved >= space.wanted && space.free >= space.wanted + 2 * held
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_opens_need_a_whole_reserve_and_space_for_the_state() {
        for (free, reserved, held, expected) in [
            (64, 64, 0, true),
            (63, 64, 0, false),
            (900, 63, 0, false),
            (264, 64, 100, true),
            (263, 64, 100, false),
        ] {
            assert_eq!(is_enough(Space { free, reserved, wanted: 64 }, held), expected, "{free} {reserved}");
        }
    }
}
