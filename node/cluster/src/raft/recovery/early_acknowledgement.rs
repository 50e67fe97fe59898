//! Switches on early acknowledgement while all nodes work, so that log entries are acknowledged before
//! they are synced. A flag on disk records that early acknowledgement is on. After a crash, that flag tells
//! the node that it may have lost entries.

use std::sync::Arc;
use std::time::Duration;

use statedb::store::StoreError;
use statedb::{Owner, State};
use tracing::{debug, warn};

use crate::liveness::Liveness;
use crate::raft::base::Base;
use crate::raft::logged_membership::LoggedMembership;
use crate::raft::state_machine::AppliedState;
use crate::raft::store::Store;
use crate::raft::voting::Voting;

/// How long the conditions for early acknowledgement must hold without interruption before it is switched on.
/// The delay avoids frequent switches, each of which costs a sync.
const STABLE_FOR: Duration = Duration::from_secs(2);

/// How often the conditions for early acknowledgement are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Decides whether this node acknowledges entries before it has synced them.
pub(in crate::raft) struct EarlyAcknowledgement {
    store: Arc<Store>,
    applied: Arc<AppliedState>,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    membership: LoggedMembership,
}

impl EarlyAcknowledgement {
    pub(in crate::raft) fn new(base: &Base) -> Self {
        Self {
            store: Arc::clone(&base.store),
            applied: Arc::clone(&base.applied),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            membership: base.membership.clone(),
        }
    }

    /// While there is a quorum, lets this node acknowledge log entries before they are synced to its disk.
    /// Never returns.
    pub(in crate::raft) async fn run(self: Arc<Self>) {
        loop {
            self.can_be_early_for_a_while().await;
            if let Err(error) = self.voting.write(|store| store.acknowledge_early(true)).await {
                break warn!(%error, "failed to enable early acknowledgement; entries wait for the disk");
            }
            // Keep early acknowledgement on only while its flag is set in the election store. The log storage
            // clears that flag when it appends a membership entry.
            while self.can_be_early() && self.voting.store().acknowledges_early() {
                self.store.acknowledgements.set_early(true);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            debug!("disabling early acknowledgement");
            if let Err(error) = self.stop().await {
                break warn!(%error, "failed to sync the log");
            }
        }
        // After an error, early acknowledgement stays off for good. Keep this task alive, so that
        // `Health::failed` can report the real cause if the log has failed.
        std::future::pending().await
    }

    /// Waits until [`Self::can_be_early`] has been true for a while.
    async fn can_be_early_for_a_while(&self) {
        let mut since = tokio::time::Instant::now();
        while since.elapsed() < STABLE_FOR {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !self.can_be_early() {
                since = tokio::time::Instant::now();
            }
        }
    }

    /// Whether the conditions for acknowledging entries before they are synced currently hold.
    fn can_be_early(&self) -> bool {
        self.store.acknowledgements.has_tail()
            && !self.store.status.has_persistent()
            && self.voting.state_is_intact()
            && self.membership.all_nodes_vote()
            && !self.liveness.peers().is_empty()
            && self.liveness.has_quorum()
            && !self.lacks_a_node()
    }

    /// Whether a node is unreachable, and no failover is under way. A crash of this machine would then stop
    /// the cluster, because only the absent node could tell whether it has entries that this one has lost.
    /// During a failover that risk is accepted, because its clients must not wait for a disk with each
    /// reclaim.
    fn lacks_a_node(&self) -> bool {
        let absent = Vec::from_iter(self.liveness.peers().into_iter().filter(|peer| !peer.is_reachable));
        let has_failover = |state: &State| {
            let owner = |node| Some(Owner { node, incarnation: state.node(node)?.incarnation });
            let mut owners = absent.iter().filter_map(|peer| owner(peer.node));
            state.has_any_orphans()
                || state.has_opens_of_dead()
                || owners.any(|it| !state.open_counts(it).is_empty())
        };
        !absent.is_empty() && !self.applied.read(has_failover)
    }

    /// Turns early acknowledgement off, syncs the log, and then clears the flag on disk.
    pub(in crate::raft) async fn stop(&self) -> Result<(), StoreError> {
        self.store.acknowledgements.set_early(false);
        self.store.sync_log().await?;
        self.voting.write(|store| store.acknowledge_early(false)).await
    }
}
