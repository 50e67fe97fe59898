//! Transfers the leadership to another node.
//!
//! The leader names its successor in its heartbeats, and steps down one heartbeat later. When the leader
//! lease is over, the successor campaigns before all others ([`crate::liveness`]).

use std::time::Duration;

use proto::pb::raft::v1 as pb;
use statedb::{NodeId, State};
use tokio::time::timeout;
use tonic::Status;

use super::{RaftNode, network};

/// How long the leader may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the next leader: the operator's command waits for 5 s. The election begins after a
/// leader lease, which is at most a second unless it is overridden.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);

/// How many entries a successor may lag behind. It has one heartbeat interval to catch up before this leader
/// steps down, or it gets no votes. A few hundred entries can be sent in that time.
const ENTRIES_LACKED_MAX: u64 = 200;

/// The best successor of this leader among the wanted nodes: a voter that is neither drained nor stalled,
/// and has nearly the whole log.
pub(crate) fn successor(raft: &RaftNode, is_wanted: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let newest = raft.read(State::applied)?.index;
    let heard = raft.liveness.peers().into_iter().filter(|peer| peer.is_reachable && !peer.is_stalled);
    let voters = raft.membership().voters().ids();
    let heard = heard.map(|peer| peer.node).filter(|node| voters.contains(&node.0) && is_wanted(*node));
    let heard: Vec<_> = raft.read(|state| heard.filter(|node| !state.is_drained(*node)).collect());
    best_successor(heard.into_iter().map(|node| (node, raft.acknowledged_by(node.0))), newest)
}

/// Makes this leader step down in favour of `to`, or of any other node if `to` is `None`.
pub(super) fn hand_over(raft: &RaftNode, to: Option<NodeId>) -> Result<(), Status> {
    let refuse = |why: &str| Err(Status::failed_precondition(why));
    if raft.leading().is_none() {
        return refuse(&format!("node {} is not the leader", raft.identity.id));
    }
    let heard: Vec<_> = raft.peer_client().reachable().collect();
    match to {
        Some(to) if to.0 == raft.identity.id => return refuse(&format!("node {to} leads already")),
        Some(to) if !heard.contains(&to) || !raft.membership().voters().ids().contains(&to.0) => {
            return refuse(&format!("node {to} is unreachable, or is not a voter of this cluster"));
        }
        _ => {}
    }
    let to = to.or_else(|| successor(raft, |_| true));
    // The peers need a quorum of their own, because this node abstains from the next election.
    if !raft.liveness.others_form_quorum() {
        return refuse(
            "the other nodes have no majority without this leader: start the nodes that do not answer first",
        );
    }
    raft.liveness.hand_over(to);
    Ok(())
}

/// Makes another node the leader. Returns the old leader and the new one.
///
/// # Errors
///
/// If there is no leader, if the named node cannot lead now, or if no other node is elected.
pub async fn transfer(raft: &RaftNode, to: Option<NodeId>) -> Result<(NodeId, NodeId), Status> {
    let no_leader = || Status::unavailable("no leader is known");
    let before = raft.leader().ok_or_else(no_leader)?;
    if before.0 == raft.identity.id {
        hand_over(raft, to)?;
    } else {
        let mut leader = raft.peers.control(before.0).ok_or_else(no_leader)?;
        let request = pb::HandOverRequest { envelope: Some(leader.envelope), to: to.map(|to| to.0) };
        let response = network::within(RESPONSE_TIMEOUT, leader.client.hand_over(request)).await;
        response.map_err(|status| Status::failed_precondition(status.message()))?;
    }
    let elected = raft.watched.until_leader(|leader| leader != before);
    let leader = timeout(ELECTION_TIMEOUT, elected).await.map_err(|_| {
        Status::unavailable(format!(
            "no other node was elected within {ELECTION_TIMEOUT:?}; with a long leader_lease_ms it takes longer: see `holdfast status`"
        ))
    })?;
    Ok((before, leader))
}

/// The node whose log lags least behind `newest`. `nodes` gives the newest entry that each node has
/// acknowledged. `None` if every node lags by more than [`ENTRIES_LACKED_MAX`].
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
