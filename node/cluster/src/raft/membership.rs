//! Changes the membership when a node is added, removed or stopped, and when nodes return. [`Members`]
//! decides what the next membership is, and this module commits it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::Precondition;
use parking_lot::Mutex;
use proto::convert::required;
use proto::pb::ops::v1::change_nodes_request::Change;
use proto::pb::ops::v1::{ChangeNodesRequest, ChangeNodesResponse};
use proto::pb::raft::v1 as pb;
use statedb::{NodeId, NodeState};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{debug, info, warn};

use super::base::Base;
use super::convert;
use super::leadership::Leadership;
use super::logged_membership::{LoggedMembership, list};
use super::network::{self, Peers};
use super::presences::Presences;
use super::state_machine::{AppliedState, Raft};
use super::types::{CommittedLeaderId, Payload};
use crate::config::Peer;
use crate::liveness::Liveness;
use crate::members::{Members, RefusedChange};
use crate::service_lease::LeaseInstant;
use crate::settings::CurrentTimeouts;
use crate::voters::{Presence, Voters};

/// How long a stopping node waits for the set of voters to change. The length of the leader lease is added to
/// this time, because that lease must expire before an election.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the leader waits for a membership entry to be committed before it gives up on that attempt.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a learner must have been reachable and caught up before it is promoted to a voter.
const STEADY_AFTER: Duration = Duration::from_secs(2);

/// The error for a change that was not committed in time.
fn not_committed() -> Status {
    Status::unavailable("the membership change is not committed yet: retry")
}

/// Commits changes of the nodes and of the voters, one step at a time.
pub struct MembershipChanges {
    timeouts: CurrentTimeouts,
    openraft: Raft,
    applied: Arc<AppliedState>,
    peers: Peers,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    membership: LoggedMembership,
    presences: Presences,
    /// The current voters, and the time since which they have not changed. The value is `Some` only while
    /// this node is the leader and the committed voters are exactly the regular nodes (those that are neither
    /// joining nor retiring).
    stable_voters: Mutex<Option<StableVoters>>,
}

impl MembershipChanges {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            timeouts: base.identity.timeouts.clone(),
            openraft: base.openraft.clone(),
            applied: Arc::clone(&base.applied),
            peers: base.peers.clone(),
            liveness: Arc::clone(&base.liveness),
            leadership: Arc::clone(&base.leadership),
            membership: base.membership.clone(),
            presences: Presences::new(base),
            stable_voters: Mutex::default(),
        }
    }

    /// Announces that this sidecar is stopping, and gives the leader time to change the voters so that the
    /// other nodes keep their quorum. Returns once no membership change is due or in progress. Gives up after
    /// a few seconds, or as soon as too few voters are present for a quorum. Call this before
    /// `RaftNode::shutdown`.
    pub async fn leave(&self) {
        self.liveness.leave();
        let left = async {
            loop {
                // Sleep before the first check too, so that nodes that stop together learn of each other.
                sleep(self.timeouts.now().heartbeat_interval()).await;
                let voters = self.membership.voters();
                let nodes = self.presences.now();
                let is_changing = self.membership.newest().log_id() != self.membership.committed().log_id()
                    || (!self.membership.is_forced()
                        && self.membership.members().next_voters(&nodes).is_some());
                if !is_changing
                    || !voters
                        .is_quorum(|node| nodes.get(&node).is_some_and(|node| *node != Presence::Absent))
                {
                    return;
                }
            }
        };
        if timeout(LEAVE_TIMEOUT + self.timeouts.now().leader_lease(), left).await.is_err() {
            warn!("membership change timed out at shutdown; the remaining nodes may lose their quorum");
        }
    }

    /// While this node leads, commits the membership changes that need no operator. Never returns.
    pub(super) async fn advance_membership(self: Arc<Self>) {
        let mut staying_since = BTreeMap::new();
        loop {
            if self.leadership.leading().is_none() {
                staying_since.clear();
                self.leadership.until_elected().await;
            }
            sleep(self.timeouts.now().heartbeat_interval()).await;
            let mut nodes = self.presences.now();
            for (node, presence) in &mut nodes {
                match presence {
                    Presence::Staying { is_steady, .. } => {
                        let since = staying_since.entry(*node).or_insert_with(Instant::now);
                        *is_steady = since.elapsed() >= STEADY_AFTER;
                    }
                    Presence::Absent | Presence::Leaving => _ = staying_since.remove(node),
                }
            }
            let from = self.membership.members();
            let mut next = self.updated(&from);
            let is_settled = self.is_settled(&from);
            let is_up = |id| {
                self.applied
                    .read(|state| state.node(NodeId(id)).is_some_and(|node| node.state == NodeState::Up))
            };
            next.advance(&nodes, is_settled, is_up);
            if next != from && !self.membership.is_forced() {
                let _ = timeout(CHANGE_TIMEOUT, self.commit_members(&next)).await;
            }
        }
    }

    /// Returns an updated copy of `members`. The copy always has a cluster id, and it uses the names and
    /// addresses that the nodes have announced.
    fn updated(&self, members: &Members) -> Members {
        let mut members = members.clone();
        let known = self.membership.newest_known();
        known.entries().for_each(|node| members.update(&node));
        members.inherit_id(&known);
        members.last_node_id = members.last_node_id.max(known.last_node_id);
        // Choose a random cluster id if there is none yet. This cannot be done when the cluster is formed,
        // because an interrupted formation is repeated and must write an identical first log entry each time.
        if members.cluster_id == 0 {
            members.cluster_id = rand::random();
        }
        members
    }

    /// Whether the membership has been stable for long enough that a node may be added or removed. There are
    /// two conditions. The committed voters must be exactly the regular nodes (those that are neither joining
    /// nor retiring). And this leader must have seen the same voters for `node_down_after`. After that time,
    /// all interim leases that an earlier set of nodes has granted have expired (see `interim.rs`).
    fn is_settled(&self, members: &Members) -> bool {
        let leading = self.leadership.leading().filter(|leading| leading.caught_up);
        let are_committed = *self.membership.committed().membership().get_joint_config() == members.voters.0;
        let leading = leading.filter(|_| are_committed && members.has_regular_voters());
        let mut stable = self.stable_voters.lock();
        let Some(leading) = leading else {
            *stable = None;
            return false;
        };
        stable.take_if(|stable| stable.term != leading.term || stable.voters != members.voters);
        let stable = stable.get_or_insert_with(|| StableVoters {
            term: leading.term,
            voters: members.voters.clone(),
            since: std::time::Instant::now(),
        });
        stable.since.elapsed() >= self.timeouts.now().node_down_after()
    }

    /// Asks the leader to commit the first step of adding or removing a node. See `Ops.ChangeNodes`.
    ///
    /// # Errors
    ///
    /// Fails if there is no leader, or if the leader refuses the change.
    pub async fn change_nodes(&self, request: ChangeNodesRequest) -> Result<ChangeNodesResponse, Status> {
        let Some(mut leader) = self.leadership.leader().and_then(|leader| self.peers.control(leader.0))
        else {
            return self.change_here(request).await;
        };
        let request = pb::ChangeMembersRequest { envelope: Some(leader.envelope), request: Some(request) };
        match network::within(2 * CHANGE_TIMEOUT, leader.client.change_members(request)).await {
            Ok(response) => Ok(response.into_inner()),
            Err(refusal) if refusal.code() == tonic::Code::FailedPrecondition => Err(refusal),
            Err(status) => {
                Err(Status::unavailable(format!("the leader has not made the change: {}", status.message())))
            }
        }
    }

    /// The leader's part of [`Self::change_nodes`].
    pub(super) async fn change_here(
        &self,
        request: ChangeNodesRequest,
    ) -> Result<ChangeNodesResponse, Status> {
        let change = required("ChangeNodesRequest", "change", request.change).map_err(network::invalid)?;
        if self.leadership.leading().is_none() || !self.liveness.has_quorum() {
            return Err(Status::unavailable("no leader with a quorum is reachable: see `holdfast status`"));
        }
        if self.membership.is_forced() {
            return Err(Status::failed_precondition(
                "a node serves alone: run `holdfast quorum restore` first",
            ));
        }
        let mut members = self.updated(&self.membership.members());
        let is_settled = self.is_settled(&members);
        let changed = match change {
            Change::Add(node) => members.add(&node.name, &node.address),
            Change::Remove(id) => members.remove(id, &self.presences.now(), is_settled).map(|()| id),
        };
        let node_id = changed.map_err(|refused| match refused {
            RefusedChange::Unsettled => Status::unavailable(refused.to_string()),
            _ => Status::failed_precondition(refused.to_string()),
        })?;
        let committed = timeout(CHANGE_TIMEOUT, self.commit_members(&members)).await.ok().flatten();
        committed.ok_or_else(not_committed)?;
        Ok(ChangeNodesResponse { node_id })
    }

    /// Adds learners with the given ids to a new cluster. Repeating the call has no effect. This node must be
    /// the only node that the cluster has ever had, because ids must not be reused.
    ///
    /// # Errors
    ///
    /// Fails if the nodes are not valid, or the change is not committed.
    pub async fn expect_nodes(&self, nodes: &[Peer]) -> Result<(), Status> {
        if nodes.is_empty() || self.membership.newest_known().nodes.len() > 1 {
            return Ok(());
        }
        let mut members = self.updated(&self.membership.members());
        for Peer { id, name, address } in nodes {
            let added = members.add_as(*id, name, address);
            added.map_err(|refused| Status::failed_precondition(refused.to_string()))?;
        }
        let committed = async {
            self.commit_members(&members).await?;
            // Wait until the committed membership is published, which happens shortly after the commit.
            while self.membership.newest_known().nodes.len() == 1 {
                sleep(Duration::from_millis(2)).await;
            }
            Some(())
        };
        timeout(CHANGE_TIMEOUT, committed).await.ok().flatten().ok_or_else(not_committed)
    }

    /// Commits `to` as the next membership. `to.position` identifies the membership from which `to` was
    /// derived, and the commit fails if the log has a newer one. Returns `None` on any failure.
    async fn commit_members(&self, to: &Members) -> Option<()> {
        let leading = self
            .leadership
            .leading()
            .filter(|leading| leading.caught_up && !self.liveness.has_stepped_down())?;
        // Before changing the membership, wait until a quorum of the current voters has accepted a fresh
        // heartbeat from this leader. Service leases are measured from the last accepted heartbeat. They are
        // safe only if every quorum that could elect another leader includes a node that accepted that
        // heartbeat. Without this wait, a series of membership changes could produce a quorum in which no
        // node has seen the heartbeat.
        let asked_at = LeaseInstant::now();
        self.liveness.wake();
        while self.liveness.quorum_followed_at(leading.term) < Some(asked_at) {
            sleep(Duration::from_millis(2)).await;
        }
        let membership = convert::membership(to).ok()?;
        let unchanged = [
            Precondition::LastMembershipLogId { last_membership_log_id: to.position.map(convert::log_id) },
            Precondition::CommittedLeaderId { committed_leader_id: CommittedLeaderId::from(leading.term) },
        ];
        let appended = self.openraft.append_membership(membership, Payload::Blank, unchanged).await;
        appended.inspect_err(|error| debug!(%error, "failed to change the membership")).ok()?;
        if !to.voters.is_joint() {
            info!(
                voters = list(to.voters.ids()),
                nodes = list(to.nodes.keys().copied()),
                "committed a membership"
            );
        }
        Some(())
    }

    /// Ends the period in which this node is forced to serve alone, so that all nodes vote and serve again.
    ///
    /// # Errors
    ///
    /// Fails if this node was not forced to serve alone, or if the nodes that have returned are too few for a
    /// majority.
    pub async fn restore_quorum(&self) -> Result<(), Status> {
        if !self.membership.is_forced() || self.membership.is_learner() {
            let why = "this node does not serve alone by force: run the command on the node that was forced";
            return Err(Status::failed_precondition(why));
        }
        // Wait briefly for a majority, because a node that has just been rebuilt needs a moment to catch up.
        let deadline = Instant::now() + STEADY_AFTER;
        let from = self.membership.members();
        loop {
            let mut missing = self.presences.now();
            missing.retain(|_, presence| !matches!(presence, Presence::Staying { .. }));
            if Voters::of(from.regular()).is_quorum(|node| !missing.contains_key(&node)) {
                break;
            }
            if Instant::now() >= deadline {
                let missing = list(missing.into_keys());
                let why =
                    format!("too few nodes are back: start node {missing}, or wait until it has caught up");
                return Err(Status::failed_precondition(why));
            }
            sleep(self.timeouts.now().heartbeat_interval()).await;
        }
        let restored = async {
            let voters = from.voters.joint_with(from.regular());
            self.commit_members(&Members { voters, ..self.updated(&from) }).await?;
            // Wait for `advance_membership` to commit the second step, which ends the joint membership.
            while !self.membership.members().has_regular_voters() {
                sleep(self.timeouts.now().heartbeat_interval()).await;
            }
            Some(())
        };
        // Allow two extra heartbeat intervals, because `advance_membership` and the loop above each poll once
        // per interval.
        let within = CHANGE_TIMEOUT + 2 * self.timeouts.now().heartbeat_interval();
        timeout(within, restored).await.ok().flatten().ok_or_else(not_committed)
    }
}

/// A committed set of voters, and the time at which the leader of `term` first saw that set.
struct StableVoters {
    term: u64,
    voters: Voters,
    since: std::time::Instant,
}
