//! Changes the voters: when a node is stopped, when nodes return, and when an administrator forces a node to
//! serve alone. [`Voters::next`] decides, and [`generation`](crate::cluster::generation) explains forced
//! quorums.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::Precondition;
use openraft::async_runtime::watch::WatchReceiver;
use statedb::{Mode, NodeId, NodeState, State};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::RaftNode;
use super::types::{CommittedLeaderId, Membership, Payload, StoredMembership};
use crate::cluster::generation::{Entry, StoredGeneration};
use crate::cluster::service_lease::LeaseInstant;
use crate::cluster::settings::Values;
use crate::cluster::voters::{Presence, Voters};
use crate::support::os;

/// How long a shutdown waits for the voters to change. An election and two commits take a fraction of that.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the commit of a membership may take before the leader decides again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long learners must participate before they vote again.
const STEADY_AFTER: Duration = Duration::from_secs(2);

/// How many applied entries a learner may lag behind and still count as caught up. The limit is small,
/// because commits wait for the node once it votes.
const ENTRIES_LACKED_MAX: u64 = 200;

/// Why `holdfast quorum force` or `holdfast quorum restore` has failed.
#[derive(Debug, thiserror::Error)]
pub enum QuorumError {
    /// There is no need to force the node.
    #[error("a quorum is reachable, so no node may serve alone: see `holdfast status`")]
    HasQuorum,
    /// The quorum was lost only a moment ago, so an election may still be in progress.
    #[error("too soon after the loss of the quorum or the start of this sidecar: retry")]
    TooEarly,
    /// This node was not forced to serve alone.
    #[error("this node does not serve alone by force: run the command on the node that was forced")]
    NotForced,
    /// With all nodes as voters, there would be no quorum.
    #[error("too few nodes are back: start node {0}, or wait until it has caught up")]
    TooFew(String),
    /// The change was not committed in time.
    #[error("the membership change is not committed yet: retry")]
    NotCommitted,
}

/// Formats node ids as a comma-separated list.
pub(super) fn list(nodes: impl IntoIterator<Item = u64>) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}

/// Queries of the membership.
impl RaftNode {
    /// The newest membership in the log, which is in effect even before it is committed.
    fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.watched.metrics.borrow_watched().membership_config)
    }

    /// The newest membership that this node knows to be committed.
    fn committed_membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.watched.metrics.borrow_watched().committed_membership_config)
    }

    fn voters_of(&self, membership: &StoredMembership) -> Voters {
        match membership.membership().get_joint_config() {
            // This node has no log yet.
            sets if sets.iter().all(BTreeSet::is_empty) => Voters::of(self.identity.nodes()),
            sets => Voters(sets.clone()),
        }
    }

    /// The voters of the newest membership in the log. The result may lag by one step of a membership change.
    /// That is safe, because the quorums of two consecutive steps intersect.
    pub(super) fn voters(&self) -> Voters {
        self.voters_of(&self.membership())
    }

    /// Whether all nodes are voters, and no change is in progress.
    pub(crate) fn all_nodes_vote(&self) -> bool {
        self.voters() == Voters::of(self.identity.nodes())
    }

    /// Whether this node does not count for a quorum.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        !self.voters().ids().contains(&self.identity.id)
    }

    /// Whether this node may campaign. A removed voter may campaign until its removal is committed. It may be
    /// the only node that has the removal entry, and would then refuse every other candidate's older log.
    pub(super) fn may_campaign(&self) -> bool {
        !self.is_learner() || self.committed_membership().voter_ids().any(|node| node == self.identity.id)
    }

    /// Whether a node was forced to serve alone: the log's first membership has one voter, and still applies.
    pub(crate) fn is_forced(&self) -> bool {
        self.membership().log_id().is_some_and(|log_id| log_id.index == 0) && !self.all_nodes_vote()
    }

    /// A warning for operators if not all nodes vote. A learner reports it only while there is no quorum.
    #[must_use]
    pub fn reduced_quorum(&self) -> Option<String> {
        if self.all_nodes_vote() {
            return None;
        }
        let voters = list(self.voters().0.into_iter().min_by_key(BTreeSet::len)?);
        match (self.is_forced(), self.is_learner(), self.liveness.has_quorum()) {
            (_, true, true) => None,
            (true, false, _) => Some(
                "this node was forced to serve alone, so no other node can take over: when the others are back, run `holdfast quorum restore` here"
                    .to_owned(),
            ),
            (false, _, true) => Some(format!(
                "only node {voters} votes, because other nodes were stopped, so no other node can take over: start them, and they vote again by themselves"
            )),
            (_, _, false) => Some(format!(
                "only node {voters} votes, because it ran last, and the cluster cannot continue without it: start it or, if it is lost, see `holdfast quorum force`"
            )),
        }
    }

    /// The presence of each node, as this node sees it. `is_steady` is always false; the caller sets it.
    fn presences(&self) -> BTreeMap<u64, Presence> {
        let (voters, leads) = (self.voters().ids(), self.leading().is_some());
        let applied = self.read(State::applied).map_or(0, |applied| applied.index);
        // Only the leader knows how far a learner lags behind.
        let lags = |node| {
            let lacked = self.acknowledged_by(node).map(|acknowledged| applied.saturating_sub(acknowledged));
            leads && !voters.contains(&node) && lacked.is_none_or(|lacked| lacked > ENTRIES_LACKED_MAX)
        };
        let peers = self.liveness.peers().into_iter().map(|peer| {
            let works = peer.is_reachable && !peer.is_recovering && !peer.is_stalled;
            (peer.node, works && !lags(peer.node.0), peer.is_leaving)
        });
        let own = (self.id(), self.voting.state_is_intact(), self.liveness.is_leaving());
        let presence = |(node, participates, is_leaving): (NodeId, bool, bool)| {
            let serves = self.read(|state| {
                state.node(node).is_some_and(|node| node.state == NodeState::Up && node.drained_at.is_none())
            });
            let presence = match (participates, is_leaving) {
                (false, _) => Presence::Absent,
                (true, true) => Presence::Leaving,
                (true, false) => Presence::Staying { serves, is_steady: false },
            };
            (node.0, presence)
        };
        peers.chain([own]).map(presence).collect()
    }
}

/// Membership changes that need a quorum.
impl RaftNode {
    /// Announces that this sidecar is stopping. If the other nodes would lose their quorum, waits until they
    /// can continue without this node, for 3 s at most. Call this before [`Self::shutdown`].
    pub async fn leave(&self) {
        self.liveness.leave();
        let left = async {
            loop {
                // Sleep before the first check too, so that nodes that stop together learn of each other.
                sleep(self.timeouts().now().heartbeat_interval()).await;
                let (voters, nodes) = (self.voters(), self.presences());
                let is_changing = self.membership().log_id() != self.committed_membership().log_id()
                    || (!self.is_forced() && voters.next(&nodes).is_some());
                if !is_changing
                    || !voters
                        .is_quorum(|node| nodes.get(&node).is_some_and(|node| *node != Presence::Absent))
                {
                    return;
                }
            }
        };
        if timeout(LEAVE_TIMEOUT, left).await.is_err() {
            warn!("membership change timed out at shutdown; the remaining nodes may lose their quorum");
        }
    }

    /// While this node leads, commits the membership changes that [`Voters::next`] returns. Never returns.
    pub(super) async fn adjust_voters(self: Arc<Self>) {
        let mut staying_since = BTreeMap::new();
        loop {
            if self.leading().is_none() {
                staying_since.clear();
                self.until_elected().await;
            }
            sleep(self.timeouts().now().heartbeat_interval()).await;
            let mut nodes = self.presences();
            for (node, presence) in &mut nodes {
                match presence {
                    Presence::Staying { is_steady, .. } => {
                        let since = staying_since.entry(*node).or_insert_with(Instant::now);
                        *is_steady = since.elapsed() >= STEADY_AFTER;
                    }
                    Presence::Absent | Presence::Leaving => _ = staying_since.remove(node),
                }
            }
            let from = self.membership();
            if let Some(next) = self.voters_of(&from).next(&nodes).filter(|_| !self.is_forced()) {
                let _ = timeout(CHANGE_TIMEOUT, self.change_voters(&from, next)).await;
            }
        }
    }

    /// Commits one step of a membership change, if `from` is still the newest membership. `None` on failure.
    async fn change_voters(&self, from: &StoredMembership, to: Voters) -> Option<()> {
        let leading = self.leading().filter(|leading| leading.caught_up && !self.liveness.is_aside())?;
        // Wait until a quorum of the current membership confirms this leader anew. A service lease counts
        // from such a confirmation, and a new leader relies on a member of that quorum having delayed its
        // vote. So the newest confirmation must include the new voters before they may elect a leader without
        // the old voters.
        let asked_at = LeaseInstant::now();
        self.liveness.look();
        while self.liveness.quorum_followed_at(leading.term) < Some(asked_at) {
            sleep(Duration::from_millis(2)).await;
        }
        let nodes: BTreeMap<_, _> = from.nodes().map(|(id, node)| (*id, node.clone())).collect();
        let membership = Membership::new(to.0.clone(), nodes).ok()?;
        let unchanged = [
            Precondition::LastMembershipLogId { last_membership_log_id: *from.log_id() },
            Precondition::CommittedLeaderId { committed_leader_id: CommittedLeaderId::from(leading.term) },
        ];
        let appended = self.raft.append_membership(membership, Payload::Blank, unchanged).await;
        appended.inspect_err(|error| debug!(%error, "failed to change the voters")).ok()?;
        if !to.is_joint() {
            info!(voters = list(to.ids()), "changed the voters");
        }
        Some(())
    }

    /// Ends the forced quorum of this node, so that all nodes vote and serve again.
    ///
    /// # Errors
    ///
    /// If this node was not forced, or if too few nodes have returned to form a majority.
    pub async fn restore_quorum(&self) -> Result<(), QuorumError> {
        if !self.is_forced() || self.is_learner() {
            return Err(QuorumError::NotForced);
        }
        // A node that has just been rebuilt needs a moment to get the newer entries.
        let deadline = Instant::now() + STEADY_AFTER;
        loop {
            let mut missing = self.presences();
            missing.retain(|_, presence| !matches!(presence, Presence::Staying { .. }));
            if Voters::of(self.identity.nodes()).is_quorum(|node| !missing.contains_key(&node)) {
                break;
            }
            if Instant::now() >= deadline {
                return Err(QuorumError::TooFew(list(missing.into_keys())));
            }
            sleep(self.timeouts().now().heartbeat_interval()).await;
        }
        let restored = async {
            self.change_voters(&self.membership(), self.voters().joint_with(self.identity.nodes())).await?;
            // `adjust_voters` commits the second step.
            while !self.all_nodes_vote() {
                sleep(self.timeouts().now().heartbeat_interval()).await;
            }
            Some(())
        };
        timeout(CHANGE_TIMEOUT, restored).await.ok().flatten().ok_or(QuorumError::NotCommitted)
    }
}

/// Membership changes that need no quorum.
impl RaftNode {
    /// Checks that this node may be forced to serve alone.
    ///
    /// # Errors
    ///
    /// If this node or a reachable peer has a quorum, or lost it so recently that a lease may still be valid.
    pub fn check_force(&self) -> Result<(), QuorumError> {
        match self.liveness.is_quorum_lost() {
            _ if self.liveness.sees_quorum() => Err(QuorumError::HasQuorum),
            false => Err(QuorumError::TooEarly),
            true => Ok(()),
        }
    }

    /// Forces this node to serve alone. A pending call of [`Self::next_generation`] then returns.
    ///
    /// # Errors
    ///
    /// As [`Self::check_force`].
    pub fn force(&self) -> Result<(), QuorumError> {
        self.check_force()?;
        let generation = self.identity.generation.next(self.identity.id, os::unix_ms());
        self.liveness.end_generation(generation, Entry::Forced);
        Ok(())
    }

    /// Waits until this node is forced or meets a peer of a later generation, and stores the new generation.
    /// The SMB service is fenced by then. The sidecar must then restart, which discards the state.
    ///
    /// # Errors
    ///
    /// If the data directory cannot be written.
    pub async fn next_generation(&self) -> io::Result<()> {
        let (generation, entry) = self.liveness.next_generation().await;
        warn!(
            forced_node = generation.forced_node,
            "a node was forced to serve alone; discarding all opens of the cluster, and restarting"
        );
        let settings = self.read(|state| state.settings().map(Values::of_cluster));
        let (timing, limits) = settings.map(|values| (values.timing, values.limits)).unzip();
        // An arming cluster restarts in observe mode: a missing node's `smbd` may still run without a lease.
        let observes = self.read(|state| state.settings().map(|settings| settings.mode != Mode::Protect));
        let stored = StoredGeneration { pending: Some(entry), generation, timing, limits, observes };
        let data_dir = self.storage.data_dir.clone();
        os::run_blocking(move || stored.save(&data_dir)).await
    }
}
