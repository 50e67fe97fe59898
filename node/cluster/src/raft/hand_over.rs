//! Transfers the leadership to another node.
//!
//! The leader names its successor in its heartbeats. When the successor has answered, the leader steps down
//! and lets its followers elect that node at once. Without an answer, it steps down one heartbeat later, and
//! the election waits for the leader lease ([`crate::liveness`]).

use std::sync::Arc;
use std::time::Duration;

use proto::pb::raft::v1 as pb;
use statedb::{NodeId, State};
use tokio::time::timeout;
use tonic::Status;

use super::base::Base;
use super::leadership::Leadership;
use super::logged_membership::LoggedMembership;
use super::network::{self, Peers};
use super::state_machine::AppliedState;
use super::watched::Watched;
use crate::liveness::Liveness;

/// How long the leader may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a leadership transfer waits for the new leader to be elected. This must be shorter than the 5 s
/// timeout of the operator's command. It must also be longer than the leader lease (by default at most a
/// second), because the election may have to wait until that lease has expired.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);

/// How many log entries a node may lag behind and still be chosen as the next leader. To win the election, it
/// must catch up in the one heartbeat interval before the current leader steps down. A few hundred entries
/// can be sent in that time.
const ENTRIES_LACKED_MAX: u64 = 200;

/// Chooses a successor for the leader, and makes the leader step down.
pub struct HandOver {
    id: NodeId,
    watched: Watched,
    applied: Arc<AppliedState>,
    peers: Peers,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    membership: LoggedMembership,
}

impl HandOver {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            id: NodeId(base.identity.id),
            watched: base.watched.clone(),
            applied: Arc::clone(&base.applied),
            peers: base.peers.clone(),
            liveness: Arc::clone(&base.liveness),
            leadership: Arc::clone(&base.leadership),
            membership: base.membership.clone(),
        }
    }

    /// Chooses the best successor for this leader among the nodes that `is_wanted` accepts. The successor
    /// must be a reachable voter, must have nearly the whole log, and must not be drained or stalled. A
    /// remote node is the last choice.
    pub(crate) fn successor(&self, is_wanted: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let newest = self.applied.read(State::applied)?.index;
        let heard = self.liveness.peers().into_iter().filter(|peer| peer.is_reachable && !peer.is_stalled);
        let voters = self.membership.voters().ids();
        let heard = heard.map(|peer| peer.node).filter(|node| voters.contains(&node.0) && is_wanted(*node));
        let heard: Vec<_> =
            self.applied.read(|state| heard.filter(|node| !state.is_drained(*node)).collect());
        let best = |nodes: Vec<NodeId>| {
            let acknowledged = |node: NodeId| (node, self.peers.acknowledged_by(node.0, &self.applied));
            best_successor(nodes.into_iter().map(acknowledged), newest)
        };
        let (remote, near) =
            self.applied.read(|state| heard.iter().partition(|node| state.is_remote(**node)));
        best(near).or_else(|| best(remote))
    }

    /// Makes this leader step down in favour of `to`, or of any other node if `to` is `None`.
    pub(super) fn step_down(&self, to: Option<NodeId>) -> Result<(), Status> {
        let refuse = |why: &str| Err(Status::failed_precondition(why));
        if self.leadership.leading().is_none() {
            return refuse(&format!("node {} is not the leader", self.id.0));
        }
        let heard: Vec<_> = self.liveness.reachable_peers().collect();
        match to {
            Some(to) if to == self.id => return refuse(&format!("node {to} leads already")),
            Some(to) if !heard.contains(&to) || !self.membership.voters().ids().contains(&to.0) => {
                return refuse(&format!("node {to} is unreachable, or is not a voter of this cluster"));
            }
            _ => {}
        }
        let to = to.or_else(|| self.successor(|_| true));
        // This node will abstain from the next election, so refuse to step down unless the other nodes can
        // form a quorum without it.
        if !self.liveness.others_form_quorum() {
            return refuse(
                "the other nodes have no majority without this leader: start the nodes that do not answer first",
            );
        }
        self.liveness.hand_over(to);
        Ok(())
    }

    /// Makes another node the leader. Returns the old leader and the new one.
    ///
    /// # Errors
    ///
    /// Fails if there is no leader, if the named node cannot lead now, or if no other node is elected.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<(NodeId, NodeId), Status> {
        let no_leader = || Status::unavailable("no leader is known");
        let before = self.leadership.leader().ok_or_else(no_leader)?;
        if before == self.id {
            self.step_down(to)?;
        } else {
            let mut leader = self.peers.control(before.0).ok_or_else(no_leader)?;
            let request = pb::HandOverRequest { envelope: Some(leader.envelope), to: to.map(|to| to.0) };
            let response = network::within(RESPONSE_TIMEOUT, leader.client.hand_over(request)).await;
            response.map_err(|status| Status::failed_precondition(status.message()))?;
        }
        let elected = self.watched.until_leader(|leader| leader != before);
        let leader = timeout(ELECTION_TIMEOUT, elected).await.map_err(|_| {
            Status::unavailable(format!(
                "no other node was elected within {ELECTION_TIMEOUT:?}; with a long leader_lease_ms it takes longer: see `holdfast status`"
            ))
        })?;
        Ok((before, leader))
    }
}

/// Returns the node whose log is closest to the index `newest`. For each node, `nodes` gives the index of the
/// newest entry that it has acknowledged. Returns `None` if every node lags by more than
/// [`ENTRIES_LACKED_MAX`].
fn best_successor(nodes: impl Iterator<Item = (NodeId, Option<u64>)>, newest: u64) -> Option<NodeId> {
    let lacks = |acknowledged: Option<u64>| Some(newest.saturating_sub(acknowledged?));
    let lacking = nodes.filter_map(|(node, acknowledged)| Some((lacks(acknowledged)?, node)));
    lacking.min().filter(|(lacked, _)| *lacked <= ENTRIES_LACKED_MAX).map(|(_, node)| node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_successor_has_nearly_the_whole_log() {
        let best = |nodes: &[(u64, Option<u64>)]| {
            best_successor(nodes.iter().map(|(node, acknowledged)| (NodeId(*node), *acknowledged)), 1000)
        };
        assert_eq!(best(&[(2, Some(990)), (3, Some(998))]), Some(NodeId(3)));
        assert_eq!(best(&[(2, Some(998)), (3, Some(998))]), Some(NodeId(2)));
        assert_eq!(best(&[(2, None), (3, Some(1000 - ENTRIES_LACKED_MAX))]), Some(NodeId(3)));
        assert_eq!(best(&[(2, None), (3, Some(999 - ENTRIES_LACKED_MAX))]), None, "it would not be elected");
    }
}
