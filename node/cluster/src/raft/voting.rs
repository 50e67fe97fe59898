//! Whether this node may vote, acknowledge entries, and campaign.
//!
//! Raft assumes that a node never forgets its promises. Here a node can forget two kinds of promises:
//!
//! - **The leader lease.** After each heartbeat from its leader, a follower promises not to vote for another
//!   node until the leader lease has expired. Service leases rely on this promise. A restarted node does not
//!   know whether it made such a promise before the restart, so it waits for one `leader_lease` before it
//!   votes.
//! - **Votes and entries.** A node has forgotten these if its data directory is empty or is an old copy. Such
//!   a node does not participate until it is rebuilt from the other nodes ([`recovery`](super::recovery)).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use statedb::NodeId;
use statedb::store::StoreError;
use statedb::store::election::{ElectionStore, Start};
use tokio::sync::watch;

use crate::os;

/// The error message with which this node refuses a leader's entries and snapshots while it recovers from a
/// possible loss of data.
pub(super) const IS_RECOVERING: &str = "this node may have lost data, and is being rebuilt";

/// Why a node is still non-voting after it may have lost votes or entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStatus {
    /// The node is waiting for a leader that can reach a quorum without counting this node.
    Waiting {
        /// The nodes that are unreachable.
        silent: Vec<NodeId>,
        /// The peers that are also non-voting. In a new cluster, every node is non-voting.
        recovering: Vec<NodeId>,
    },
    /// The state of the leader is being copied.
    Copying {
        /// The leader.
        from: NodeId,
        /// How many records have been received.
        records: u64,
    },
    /// An attempt has failed. The node retries.
    Failed {
        /// The reason for the failure.
        reason: String,
    },
}

/// The status before the node has asked its peers.
impl Default for RecoveryStatus {
    fn default() -> Self {
        Self::Waiting { silent: Vec::new(), recovering: Vec::new() }
    }
}

impl fmt::Display for RecoveryStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "this node is non-voting until it is in sync with its peers (normal at a first start, otherwise its data directory was emptied or restored from a copy): ",
        )?;
        match self {
            Self::Waiting { silent, recovering } if silent.is_empty() && recovering.is_empty() => {
                f.write_str("waiting for its peers to elect a leader")
            }
            Self::Waiting { silent, recovering } => {
                let list =
                    |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                f.write_str("waiting for its peers")?;
                if !silent.is_empty() {
                    write!(
                        f,
                        "; unreachable: {} (may have newer state: start it, or see `holdfast quorum force`)",
                        list(silent)
                    )?;
                }
                if !recovering.is_empty() {
                    write!(
                        f,
                        "; also non-voting: {} (if most nodes have lost their data, see `holdfast quorum force`)",
                        list(recovering)
                    )?;
                }
                Ok(())
            }
            Self::Copying { from, records } => {
                write!(f, "copying the state of node {from}, {records} records so far")
            }
            Self::Failed { reason } => write!(f, "the rebuild failed: {reason}"),
        }
    }
}

/// Tracks whether this node may vote, campaign and acknowledge entries.
#[derive(Debug)]
pub(super) struct Voting {
    store: Arc<ElectionStore>,
    /// Whether this node still has all its votes and acknowledged entries.
    is_intact: watch::Sender<bool>,
    /// Whether every leader lease from before this node's restart has expired.
    lease_is_over: AtomicBool,
    /// Why this node is non-voting. The value is `None` if it participates.
    pub(super) status: watch::Sender<Option<RecoveryStatus>>,
    /// The peers that this node must still query, to find out whether its own data directory or the peer's is
    /// stale. A peer is added when that peer restarts, and all peers are added when this node starts.
    pub(super) unknown_starts: watch::Sender<BTreeSet<u64>>,
}

impl Voting {
    /// Creates the voting state of a node that has just started.
    pub(super) fn new(store: ElectionStore, peers: BTreeSet<u64>) -> Self {
        let is_intact = !store.has_lost_state();
        Self {
            store: Arc::new(store),
            is_intact: watch::Sender::new(is_intact),
            lease_is_over: AtomicBool::new(false),
            status: watch::Sender::new((!is_intact).then(RecoveryStatus::default)),
            unknown_starts: watch::Sender::new(peers),
        }
    }

    /// Why this node is non-voting. Returns `None` if it participates.
    #[must_use]
    pub(super) fn recovery(&self) -> Option<RecoveryStatus> {
        self.status.borrow().clone()
    }

    /// The store that records start numbers and losses.
    pub(super) fn store(&self) -> &Arc<ElectionStore> {
        &self.store
    }

    /// Whether this node may vote and campaign.
    pub(super) fn is_allowed(&self) -> bool {
        self.state_is_intact() && self.lease_is_over.load(Ordering::Acquire)
    }

    /// Whether this node may acknowledge entries.
    pub(super) fn state_is_intact(&self) -> bool {
        *self.is_intact.borrow()
    }

    /// Waits until [`Self::state_is_intact`] is `wanted`.
    pub(super) async fn until_state_is_intact(&self, wanted: bool) {
        // The channel cannot close, because its sender lives as long as `self`.
        let _ = self.is_intact.subscribe().wait_for(|is_intact| *is_intact == wanted).await;
    }

    /// Marks this node's state as intact, so that it may take part in Raft. Called when a new cluster is
    /// formed, and after the leader has rebuilt this node.
    pub(super) async fn remember(&self) -> Result<(), StoreError> {
        self.write(ElectionStore::remember).await?;
        self.is_intact.send_replace(true);
        Ok(())
    }

    /// Makes this node non-voting until it is rebuilt. Called when its data directory turns out to be stale.
    /// `known` is the newest start number that a peer knows for this node.
    pub(super) async fn forget(&self, known: Start) -> Result<(), StoreError> {
        self.is_intact.send_replace(false);
        self.write(move |store| store.forget(known)).await
    }

    /// Writes to the election store, on a thread that may block.
    pub(super) async fn write(
        &self,
        write: impl FnOnce(&ElectionStore) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), StoreError> {
        let store = Arc::clone(&self.store);
        os::run_blocking(move || write(&store)).await
    }

    /// Waits until every leader lease from before the restart is over.
    pub(super) async fn wait_for_lease(&self, leader_lease: Duration) {
        tokio::time::sleep(leader_lease).await;
        self.lease_is_over.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use statedb::store::log::{LogState, Vote};

    use super::*;

    #[tokio::test]
    async fn a_restarted_node_votes_after_a_lease_and_an_empty_node_after_it_is_rebuilt() {
        let dir = tempfile::tempdir().expect("a directory");
        let start = |log: &LogState| {
            let store = ElectionStore::open(dir.path(), rand::random(), log, true);
            Voting::new(store.expect("opens"), [2, 3].into())
        };
        let voting = start(&LogState::default());
        voting.wait_for_lease(Duration::from_millis(5)).await;
        assert!(!voting.is_allowed(), "its disk may have been lost");
        voting.remember().await.expect("written");
        assert!(voting.is_allowed());

        let vote = Vote { term: 7, committed: true, voted_for: 2 };
        let log = LogState { vote: Some(vote), ..LogState::default() };
        let voting = start(&log);
        assert!(
            voting.state_is_intact() && !voting.is_allowed(),
            "a leader lease from before the restart may still run"
        );
        voting.wait_for_lease(Duration::from_millis(5)).await;
        assert!(voting.is_allowed());

        voting.forget(Start::default()).await.expect("written");
        assert!(!start(&log).state_is_intact(), "it was restarted before it was rebuilt");
    }
}
