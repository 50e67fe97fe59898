//! Determines which nodes take part in the cluster right now. The leader uses this information to decide how
//! to change the set of voters.

use std::collections::BTreeMap;
use std::sync::Arc;

use statedb::{NodeId, NodeState, State};

use super::base::Base;
use super::leadership::Leadership;
use super::logged_membership::LoggedMembership;
use super::network::Peers;
use super::state_machine::AppliedState;
use super::voting::Voting;
use crate::liveness::Liveness;
use crate::voters::Presence;

/// How many applied entries a learner may lag behind and still count as caught up. The limit is small,
/// because once the learner has been promoted to a voter, commits wait for its acknowledgement.
const ENTRIES_LACKED_MAX: u64 = 200;

/// Combines the heartbeats, the replication progress and the state into a [`Presence`] for each node.
pub(super) struct Presences {
    id: NodeId,
    applied: Arc<AppliedState>,
    peers: Peers,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    membership: LoggedMembership,
}

impl Presences {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            id: NodeId(base.identity.id),
            applied: Arc::clone(&base.applied),
            peers: base.peers.clone(),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            leadership: Arc::clone(&base.leadership),
            membership: base.membership.clone(),
        }
    }

    /// The presence of each node, as this node sees it. `is_steady` is always false; the caller sets it.
    pub(super) fn now(&self) -> BTreeMap<u64, Presence> {
        let voters = self.membership.voters().ids();
        let leads = self.leadership.leading().is_some();
        let applied = self.applied.read(State::applied).map_or(0, |applied| applied.index);
        // Only the leader knows how far a learner lags behind, so the other nodes assume that it has caught
        // up.
        let lags = |node| {
            let lacked = self
                .peers
                .acknowledged_by(node, &self.applied)
                .map(|acknowledged| applied.saturating_sub(acknowledged));
            leads && !voters.contains(&node) && lacked.is_none_or(|lacked| lacked > ENTRIES_LACKED_MAX)
        };
        let mut presences = BTreeMap::new();
        for peer in self.liveness.peers() {
            let works = peer.is_reachable && !peer.is_recovering && !peer.is_stalled && !lags(peer.node.0);
            presences.insert(peer.node.0, self.presence(peer.node, works, peer.is_leaving));
        }
        let own = self.presence(self.id, self.voting.state_is_intact(), self.liveness.is_leaving());
        presences.insert(self.id.0, own);
        presences
    }

    fn presence(&self, node: NodeId, participates: bool, is_leaving: bool) -> Presence {
        if !participates {
            return Presence::Absent;
        }
        if is_leaving {
            return Presence::Leaving;
        }
        let serves = self.applied.read(|state| {
            state.node(node).is_some_and(|node| node.state == NodeState::Up && node.drained_at.is_none())
        });
        Presence::Staying { serves, is_steady: false }
    }
}
