//! Applies the recovery rule to elections. A node that may have lost entries must not help to elect a
//! candidate that lacks them.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use proto::pb::raft::v1 as pb;
use statedb::{LogId, NodeId};
use tokio::time::Instant;
use tonic::Status;
use tracing::{debug, warn};

use super::rule::{self, EXCLUDE_AFTER, Own};
use crate::liveness::{Liveness, PeerStatus};
use crate::raft::base::Base;
use crate::raft::bounds::Known;
use crate::raft::convert;
use crate::raft::logged_membership::LoggedMembership;
use crate::raft::network::{invalid, stopped};
use crate::raft::state_machine::Raft;
use crate::raft::store::Store;
use crate::raft::types::{TypeConfig, Vote};
use crate::raft::voting::Voting;
use crate::raft::watched::Watched;

/// How often a node checks whether elections are stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Decides whether this node votes for a candidate, and whether it campaigns.
pub(in crate::raft) struct Elections {
    id: NodeId,
    openraft: Raft,
    watched: Watched,
    store: Arc<Store>,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    membership: LoggedMembership,
}

impl Elections {
    pub(in crate::raft) fn new(base: &Base) -> Self {
        Self {
            id: NodeId(base.identity.id),
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            store: Arc::clone(&base.store),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            membership: base.membership.clone(),
        }
    }

    /// Responds to the vote request of the peer `from`.
    pub(in crate::raft) async fn respond_to_vote(
        &self,
        from: u64,
        request: pb::VoteRequest,
    ) -> Result<pb::VoteResponse, Status> {
        let known = Known::from(&self.watched.vote());
        let vote = convert::vote_of_sender("VoteRequest", request.vote, from, &known).map_err(invalid)?;
        let last = request.last_log_id.map(LogId::from);
        let may_elect = self.voting.is_allowed() && self.may_elect(last);
        let response = if may_elect && self.liveness.may_vote(vote.leader_id.term) {
            cast_vote(&self.openraft, vote, last).await.map_err(stopped)?
        } else {
            // This node may not vote for the candidate, so refuse without calling openraft. Our own vote and
            // term stay unchanged.
            VoteResponse::<TypeConfig>::new(self.watched.vote(), None, false)
        };
        Ok(pb::VoteResponse {
            vote: Some(convert::vote_to_pb(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(convert::log_id_to_pb),
        })
    }

    /// Starts an election with this node as the candidate, unless the recovery rule forbids it.
    pub(in crate::raft) async fn campaign(&self) {
        if !self.may_elect(self.store.last_position()) {
            debug!("not campaigning: a peer has newer entries, which this node may have lost");
        } else if let Err(error) = self.openraft.trigger().elect(false).await {
            debug!(%error, "failed to campaign");
        }
    }

    /// Whether this node may vote for a candidate (possibly itself) whose newest entry is `last`.
    fn may_elect(&self, last: Option<LogId>) -> bool {
        rule::may_elect(&self.own_state(), last)
    }

    /// The facts about this node that the recovery rule needs.
    pub(in crate::raft) fn own_state(&self) -> Own {
        let store = self.voting.store();
        Own {
            id: self.id.0,
            forgotten: store.forgotten(),
            last: self.store.last_position(),
            oldest_log: store.oldest_log(),
            knows_fewer_voters: !self.membership.all_nodes_vote()
                || self.liveness.peers().iter().any(|peer| peer.has_fewer_voters),
        }
    }

    /// Ends an election deadlock after a crash. A recovered node votes only for candidates that have the
    /// newest entry reported by its peers. If no such candidate is elected within `EXCLUDE_AFTER`, this task
    /// lifts the restriction. Never returns.
    pub(in crate::raft) async fn end_stalled_elections(self: Arc<Self>) {
        let mut since = Instant::now();
        loop {
            tokio::time::sleep(STALL_CHECK_INTERVAL).await;
            let Some(excluded) = self.stalled_election() else {
                since = Instant::now();
                continue;
            };
            if since.elapsed() < EXCLUDE_AFTER {
                continue;
            }
            warn!(
                ?excluded,
                "no up-to-date candidate is electable; accepting older logs, unsynced entries may be lost"
            );
            let written = self.voting.write(move |store| {
                excluded.into_iter().try_for_each(|peer| store.exclude(peer))?;
                store.elect_any()
            });
            if let Err(error) = written.await {
                warn!(%error, "failed to persist the relaxed election rule");
                // Do not retry, because the store refuses all writes after a failure.
                return std::future::pending().await;
            }
        }
    }

    fn stalled_election(&self) -> Option<Vec<u64>> {
        if !self.voting.state_is_intact() || self.liveness.has_quorum() {
            return None;
        }
        let peer = |status: PeerStatus| match status {
            PeerStatus { is_reachable: false, node, .. } => {
                rule::Peer::Unreachable { by_all: !self.liveness.is_reachable_from_some_node(node) }
            }
            PeerStatus { is_recovering: true, .. } => rule::Peer::Recovering,
            PeerStatus { .. } => rule::Peer::Voting,
        };
        let peers = self.liveness.peers().into_iter().map(|status| (status.node.0, peer(status)));
        rule::stalled_election(&self.own_state(), &peers.collect())
    }
}

/// Asks this node's openraft to cast `vote` for a candidate whose newest entry is `last`. Bypasses openraft's
/// own leader lease, because the liveness thread enforces the lease.
pub(in crate::raft) async fn cast_vote(
    openraft: &Raft,
    vote: Vote,
    last: Option<LogId>,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    // openraft ignores its lease if the request claims a transfer from the leader that this node follows. The
    // vote in the metrics may lag, so read the current one. If a new leader appears between the two calls,
    // openraft refuses the vote, which is always safe.
    let current = openraft.with_raft_state(|state| *state.vote_ref()).await?;
    let last_log_id = last.map(convert::log_id);
    openraft.vote(VoteRequest { vote, last_log_id, leadership_transfer_from: Some(current) }).await
}
