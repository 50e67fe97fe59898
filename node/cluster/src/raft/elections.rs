//! Casts this node's votes, and starts its campaigns.

use std::sync::Arc;

use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use proto::pb::raft::v1 as pb;
use statedb::LogId;
use tonic::Status;
use tracing::debug;

use super::base::Base;
use super::bounds::Known;
use super::convert;
use super::network::{invalid, stopped};
use super::state_machine::Raft;
use super::types::{TypeConfig, Vote};
use super::voting::Voting;
use super::watched::Watched;
use crate::liveness::Liveness;

/// Decides whether this node votes for a candidate, and whether it campaigns.
pub(super) struct Elections {
    openraft: Raft,
    watched: Watched,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
}

impl Elections {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
        }
    }

    /// Responds to the vote request of the peer `from`.
    pub(super) async fn respond_to_vote(
        &self,
        from: u64,
        request: pb::VoteRequest,
    ) -> Result<pb::VoteResponse, Status> {
        let known = Known::from(&self.watched.vote());
        let vote = convert::vote_of_sender("VoteRequest", request.vote, from, &known).map_err(invalid)?;
        let last = request.last_log_id.map(LogId::from);
        let response = if self.voting.is_allowed() && self.liveness.may_vote(vote.leader_id.term, from) {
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

    /// Starts an election with this node as the candidate.
    pub(super) async fn campaign(&self) {
        if let Err(error) = self.openraft.trigger().elect(false).await {
            debug!(%error, "failed to campaign");
        }
    }
}

/// Asks this node's openraft to cast `vote` for a candidate whose newest entry is `last`. Bypasses openraft's
/// own leader lease, because the liveness thread enforces the lease.
pub(super) async fn cast_vote(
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
