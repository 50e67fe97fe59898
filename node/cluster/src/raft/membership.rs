//! Changes the membership: when a node is added, removed or stopped, when nodes return, and when an
//! administrator forces a node to serve alone. [`Members`] decides, and
//! `generation.rs` explains forced quorums.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::Precondition;
use openraft::async_runtime::watch::WatchReceiver;
use proto::convert::required;
use proto::pb::ops::v1::change_nodes_request::Change;
use proto::pb::ops::v1::{ChangeNodesRequest, ChangeNodesResponse};
use proto::pb::raft::v1 as pb;
use statedb::{Mode, NodeId, NodeState, State};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{debug, info, warn};

use super::node::Watched;
use super::types::{CommittedLeaderId, Payload, StoredMembership};
use super::{RaftNode, convert, network};
use crate::config::Peer;
use crate::generation::{Entry, StoredGeneration};
use crate::identity::Identity;
use crate::known_members::{self, KnownMembers};
use crate::members::{Members, RefusedChange};
use crate::os;
use crate::service_lease::LeaseInstant;
use crate::settings::Values;
use crate::voters::{Presence, Voters};

/// How long a shutdown waits for the voters to change, besides the leader lease before an election.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long the commit of a membership may take before the leader decides again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long learners must participate before they vote.
const STEADY_AFTER: Duration = Duration::from_secs(2);

/// How many applied entries a learner may lag behind and still count as caught up. The limit is small,
/// because commits wait for the node once it votes.
const ENTRIES_LACKED_MAX: u64 = 200;

/// The error for a change that was not committed in time.
fn not_committed() -> Status {
    Status::unavailable("the membership change is not committed yet: retry")
}

/// Formats node ids as a comma-separated list.
fn list(nodes: impl IntoIterator<Item = u64>) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}

/// Publishes the committed membership of this node's log. Cheap if it is not new.
pub(super) fn adopt_committed(members: &KnownMembers, committed: &StoredMembership) {
    if committed.log_id().as_ref().map(convert::state_log_id) > members.now().position {
        members.adopt(convert::stored_members(committed));
    }
}

/// The membership in this node's log. Each query reads the current one.
pub struct LoggedMembership<'a> {
    watched: &'a Watched,
    identity: &'a Identity,
}

impl LoggedMembership<'_> {
    /// The content of [`Self::newest`].
    pub(super) fn members(&self) -> Members {
        convert::stored_members(&self.newest())
    }

    /// The newest membership in the log, which is in effect even before it is committed.
    fn newest(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.watched.metrics.borrow_watched().membership_config)
    }

    /// The newest membership that this node knows to be committed.
    fn committed(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.watched.metrics.borrow_watched().committed_membership_config)
    }

    /// The voters of the newest membership in the log. The result may lag by one step of a membership change.
    /// That is safe, because the quorums of two consecutive steps intersect.
    pub(super) fn voters(&self) -> Voters {
        match self.newest().membership().get_joint_config() {
            // This node has no log yet.
            sets if sets.iter().all(BTreeSet::is_empty) => Voters::of(self.identity.members.now().regular()),
            sets => Voters(sets.clone()),
        }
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
        !self.is_learner() || self.committed().voter_ids().any(|node| node == self.identity.id)
    }

    /// Whether a node was forced to serve alone: the log's first membership has one voter, and still applies.
    pub(crate) fn is_forced(&self) -> bool {
        self.newest().log_id().is_some_and(|log_id| log_id.index == 0) && !self.members().has_regular_voters()
    }
}

impl RaftNode {
    /// Which nodes vote, according to this node's log.
    pub fn membership(&self) -> LoggedMembership<'_> {
        LoggedMembership { watched: &self.watched, identity: &self.identity }
    }

    /// The newest committed membership that this node knows.
    pub fn members(&self) -> Arc<Members> {
        adopt_committed(&self.identity.members, &self.membership().committed());
        self.identity.members.now()
    }
}

/// A warning for operators if not all regular nodes vote. A learner reports it only without a quorum.
#[must_use]
pub(super) fn reduced_quorum(raft: &RaftNode) -> Option<String> {
    let members = raft.membership().members();
    if members.has_regular_voters() {
        return None;
    }
    if let [old, new] = &members.voters.0[..] {
        let (old, new) = (list(old.iter().copied()), list(new.iter().copied()));
        return Some(format!(
            "the voters are changing from {old} to {new}, which needs a majority of both: if this lasts, start the nodes that are down"
        ));
    }
    let voters = list(members.voters.0.into_iter().next()?);
    match (raft.membership().is_forced(), raft.membership().is_learner(), raft.liveness.has_quorum()) {
        (_, true, true) => None,
        (true, false, _) => Some(
            "this node was forced to serve alone, so no other node can take over, and it lacks any change of users that it had missed: when the others are back, run `holdfast quorum restore` here"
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
fn presences(raft: &RaftNode) -> BTreeMap<u64, Presence> {
    let (voters, leads) = (raft.membership().voters().ids(), raft.leading().is_some());
    let applied = raft.read(State::applied).map_or(0, |applied| applied.index);
    // Only the leader knows how far a learner lags behind.
    let lags = |node| {
        let lacked = raft.acknowledged_by(node).map(|acknowledged| applied.saturating_sub(acknowledged));
        leads && !voters.contains(&node) && lacked.is_none_or(|lacked| lacked > ENTRIES_LACKED_MAX)
    };
    let peers = raft.liveness.peers().into_iter().map(|peer| {
        let works = peer.is_reachable && !peer.is_recovering && !peer.is_stalled;
        (peer.node, works && !lags(peer.node.0), peer.is_leaving)
    });
    let own = (raft.id(), raft.voting.state_is_intact(), raft.liveness.is_leaving());
    let presence = |(node, participates, is_leaving): (NodeId, bool, bool)| {
        let serves = raft.read(|state| {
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

// Membership changes that need a quorum.

/// Announces that this sidecar is stopping. If the other nodes would lose their quorum, waits until they
/// can continue without this node, for some seconds at most. Call this before [`RaftNode::shutdown`].
pub async fn leave(raft: &RaftNode) {
    raft.liveness.leave();
    let left = async {
        loop {
            // Sleep before the first check too, so that nodes that stop together learn of each other.
            sleep(raft.timeouts().now().heartbeat_interval()).await;
            let (voters, nodes) = (raft.membership().voters(), presences(raft));
            let is_changing = raft.membership().newest().log_id() != raft.membership().committed().log_id()
                || (!raft.membership().is_forced()
                    && raft.membership().members().next_voters(&nodes).is_some());
            if !is_changing
                || !voters.is_quorum(|node| nodes.get(&node).is_some_and(|node| *node != Presence::Absent))
            {
                return;
            }
        }
    };
    if timeout(LEAVE_TIMEOUT + raft.timeouts().now().leader_lease(), left).await.is_err() {
        warn!("membership change timed out at shutdown; the remaining nodes may lose their quorum");
    }
}

/// While this node leads, commits the membership changes that need no operator. Never returns.
pub(super) async fn advance_membership(raft: Arc<RaftNode>) {
    let mut staying_since = BTreeMap::new();
    loop {
        if raft.leading().is_none() {
            staying_since.clear();
            raft.until_elected().await;
        }
        sleep(raft.timeouts().now().heartbeat_interval()).await;
        let mut nodes = presences(&raft);
        for (node, presence) in &mut nodes {
            match presence {
                Presence::Staying { is_steady, .. } => {
                    let since = staying_since.entry(*node).or_insert_with(Instant::now);
                    *is_steady = since.elapsed() >= STEADY_AFTER;
                }
                Presence::Absent | Presence::Leaving => _ = staying_since.remove(node),
            }
        }
        let from = raft.membership().members();
        let (mut next, is_settled) = (updated(&raft, &from), is_settled(&raft, &from));
        let is_up =
            |id| raft.read(|state| state.node(NodeId(id)).is_some_and(|it| it.state == NodeState::Up));
        next.advance(&nodes, is_settled, is_up);
        if next != from && !raft.membership().is_forced() {
            let _ = timeout(CHANGE_TIMEOUT, commit_members(&raft, &next)).await;
        }
    }
}

/// `members` with an id of the cluster, and with the names and addresses that the nodes have announced.
fn updated(raft: &RaftNode, members: &Members) -> Members {
    let (mut members, known) = (members.clone(), raft.members());
    known.entries().for_each(|node| members.update(&node));
    members.inherit_id(&known);
    members.last_node_id = members.last_node_id.max(known.last_node_id);
    // The first entry has no id: an interrupted formation is repeated, and must write the same entry.
    if members.cluster_id == 0 {
        members.cluster_id = rand::random();
    }
    members
}

/// Whether the regular nodes may change: all of them have been the committed voters in this leader's term
/// for so long that no interim lease counts on earlier ones (`interim.rs`).
fn is_settled(raft: &RaftNode, members: &Members) -> bool {
    let leading = raft.leading().filter(|leading| leading.caught_up);
    let are_committed = *raft.membership().committed().membership().get_joint_config() == members.voters.0;
    let leading = leading.filter(|_| are_committed && members.has_regular_voters());
    let now = leading.map(|leading| (leading.term, members.voters.clone()));
    let mut unchanged = raft.unchanged.lock();
    if unchanged.as_ref().map(|(before, _)| before) != now.as_ref() {
        *unchanged = now.map(|now| (now, std::time::Instant::now()));
    }
    unchanged.as_ref().is_some_and(|(_, since)| since.elapsed() >= raft.timeouts().now().node_down_after())
}

/// Has the leader commit the first step of adding or removing a node. See `Ops.ChangeNodes`.
///
/// # Errors
///
/// Without a leader, or if the leader refuses the change.
pub async fn change_nodes(
    raft: &RaftNode,
    request: ChangeNodesRequest,
) -> Result<ChangeNodesResponse, Status> {
    let Some(mut leader) = raft.leader().and_then(|leader| raft.peers.control(leader.0)) else {
        return change_here(raft, request).await;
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

/// The leader's part of [`change_nodes`].
pub(super) async fn change_here(
    raft: &RaftNode,
    request: ChangeNodesRequest,
) -> Result<ChangeNodesResponse, Status> {
    let change = required("ChangeNodesRequest", "change", request.change).map_err(network::invalid)?;
    if raft.leading().is_none() || !raft.liveness.has_quorum() {
        return Err(Status::unavailable("no leader with a quorum is reachable: see `holdfast status`"));
    }
    if raft.membership().is_forced() {
        return Err(Status::failed_precondition("a node serves alone: run `holdfast quorum restore` first"));
    }
    if raft.read(State::mode) == Mode::Arming {
        return Err(Status::failed_precondition(
            "the nodes are arming their fences: wait for that, or run `holdfast settings set observe=true`",
        ));
    }
    let mut members = updated(raft, &raft.membership().members());
    let is_settled = is_settled(raft, &members);
    let changed = match change {
        Change::Add(node) => members.add(&node.name, &node.address),
        Change::Remove(id) => members.remove(id, &presences(raft), is_settled).map(|()| id),
    };
    let node_id = changed.map_err(|refused| match refused {
        RefusedChange::Unsettled => Status::unavailable(refused.to_string()),
        _ => Status::failed_precondition(refused.to_string()),
    })?;
    let committed = timeout(CHANGE_TIMEOUT, commit_members(raft, &members)).await.ok().flatten();
    committed.ok_or_else(not_committed)?;
    Ok(ChangeNodesResponse { node_id })
}

/// Adds learners with given ids to a new cluster. Idempotent. The cluster must never have had another node
/// than this one, because ids are not reused.
///
/// # Errors
///
/// If the nodes are not valid, or the change is not committed.
pub async fn expect_nodes(raft: &RaftNode, nodes: &[Peer]) -> Result<(), Status> {
    if nodes.is_empty() || raft.members().nodes.len() > 1 {
        return Ok(());
    }
    let mut members = updated(raft, &raft.membership().members());
    for Peer { id, name, address } in nodes {
        let added = members.add_as(*id, name, address);
        added.map_err(|refused| Status::failed_precondition(refused.to_string()))?;
    }
    let committed = async {
        commit_members(raft, &members).await?;
        // The committed membership is published a moment later.
        while raft.members().nodes.len() == 1 {
            sleep(Duration::from_millis(2)).await;
        }
        Some(())
    };
    timeout(CHANGE_TIMEOUT, committed).await.ok().flatten().ok_or_else(not_committed)
}

/// Commits one step of a membership change, if the newest membership is still the one at `to.position`,
/// from which `to` was derived. `None` on failure.
async fn commit_members(raft: &RaftNode, to: &Members) -> Option<()> {
    let leading = raft.leading().filter(|leading| leading.caught_up && !raft.liveness.is_aside())?;
    // Wait until a quorum of the current membership confirms this leader anew. A service lease counts
    // from such a confirmation, and a new leader relies on a member of that quorum having delayed its
    // vote. So the newest confirmation must include the new voters before they may elect a leader without
    // the old voters.
    let asked_at = LeaseInstant::now();
    raft.liveness.look();
    while raft.liveness.quorum_followed_at(leading.term) < Some(asked_at) {
        sleep(Duration::from_millis(2)).await;
    }
    let membership = convert::membership(to).ok()?;
    let unchanged = [
        Precondition::LastMembershipLogId { last_membership_log_id: to.position.map(convert::log_id) },
        Precondition::CommittedLeaderId { committed_leader_id: CommittedLeaderId::from(leading.term) },
    ];
    let appended = raft.openraft.append_membership(membership, Payload::Blank, unchanged).await;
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

/// Ends the forced quorum of this node, so that all nodes vote and serve again.
///
/// # Errors
///
/// If this node was not forced, or if too few nodes have returned to form a majority.
pub async fn restore_quorum(raft: &RaftNode) -> Result<(), Status> {
    if !raft.membership().is_forced() || raft.membership().is_learner() {
        let why = "this node does not serve alone by force: run the command on the node that was forced";
        return Err(Status::failed_precondition(why));
    }
    // A node that has just been rebuilt needs a moment to get the newer entries.
    let (deadline, from) = (Instant::now() + STEADY_AFTER, raft.membership().members());
    loop {
        let mut missing = presences(raft);
        missing.retain(|_, presence| !matches!(presence, Presence::Staying { .. }));
        if Voters::of(from.regular()).is_quorum(|node| !missing.contains_key(&node)) {
            break;
        }
        if Instant::now() >= deadline {
            let missing = list(missing.into_keys());
            let why = format!("too few nodes are back: start node {missing}, or wait until it has caught up");
            return Err(Status::failed_precondition(why));
        }
        sleep(raft.timeouts().now().heartbeat_interval()).await;
    }
    let restored = async {
        let voters = from.voters.joint_with(from.regular());
        commit_members(raft, &Members { voters, ..updated(raft, &from) }).await?;
        // `advance_membership` commits the second step.
        while !raft.membership().members().has_regular_voters() {
            sleep(raft.timeouts().now().heartbeat_interval()).await;
        }
        Some(())
    };
    // The second step and the check for it each wait for a heartbeat interval.
    let within = CHANGE_TIMEOUT + 2 * raft.timeouts().now().heartbeat_interval();
    timeout(within, restored).await.ok().flatten().ok_or_else(not_committed)
}

// Membership changes that need no quorum.

/// Checks that this node may be forced to serve alone.
///
/// # Errors
///
/// If this node or a reachable peer has a quorum, or lost it so recently that a lease may still be valid.
pub fn check_force(raft: &RaftNode) -> Result<(), Status> {
    match raft.liveness.is_quorum_lost() {
        _ if raft.liveness.sees_quorum() => Err(Status::failed_precondition(
            "a quorum is reachable, so no node may serve alone: see `holdfast status`",
        )),
        // An election may still be in progress.
        false => Err(Status::unavailable(
            "too soon after the loss of the quorum or the start of this sidecar: retry",
        )),
        true => Ok(()),
    }
}

/// Forces this node to serve alone. A pending call of [`next_generation`] then returns.
///
/// # Errors
///
/// As [`check_force`].
pub fn force(raft: &RaftNode) -> Result<(), Status> {
    check_force(raft)?;
    let generation = raft.identity.generation.next(raft.identity.id, os::unix_ms());
    raft.liveness.end_generation(generation, Entry::Forced);
    Ok(())
}

/// Waits until this node is forced or meets a peer of a later generation, and stores the new generation.
/// The SMB service is fenced by then. The sidecar must then restart, which discards the state.
///
/// # Errors
///
/// If the data directory cannot be written.
pub async fn next_generation(raft: &RaftNode) -> io::Result<()> {
    let (generation, entry) = raft.liveness.next_generation().await;
    warn!(
        forced_node = generation.forced_node,
        "a node was forced to serve alone; discarding all opens of the cluster, and restarting"
    );
    let inherited = inherited_settings(raft);
    let data_dir = raft.storage.data_dir.clone();
    let (members, old) = (raft.members(), raft.identity.generation);
    // Only the copy of the membership outlives the log.
    os::run_blocking(move || {
        // A node without a state passes on the settings that it has inherited, or got from a backup.
        let inherited = inherited.map_or_else(|| StoredGeneration::open(&data_dir), Ok)?;
        let stored = StoredGeneration { pending: Some(entry), generation, ..inherited };
        known_members::save(&data_dir, &members, old).and_then(|()| stored.save(&data_dir))
    })
    .await
}

/// The settings that outlive the state, in a new generation and in a backup. `None` if the state has none.
pub(super) fn inherited_settings(raft: &RaftNode) -> Option<StoredGeneration> {
    let settings = raft.read(|state| state.settings().copied())?;
    let values = Values::of_cluster(&settings);
    Some(StoredGeneration {
        pending: None,
        generation: Default::default(),
        timing: Some(values.timing),
        limits: Some(values.limits),
        remediation: Some(values.remediation),
        // An arming cluster restarts in observe mode: a missing node's `smbd` may still run without a lease.
        observes: Some(settings.mode != Mode::Protect),
    })
}
