//! Responds to the `Confirm` requests that a peer sends while it recovers.

use std::sync::Arc;

use proto::pb::raft::v1 as pb;
use statedb::Command;
use tonic::Status;
use tracing::info;

use crate::liveness::Liveness;
use crate::raft::base::Base;
use crate::raft::elections::cast_vote;
use crate::raft::leadership::Leadership;
use crate::raft::propose::Proposals;
use crate::raft::state_machine::Raft;
use crate::raft::store::Store;
use crate::raft::types::Vote;
use crate::raft::voting::Voting;
use crate::raft::watched::Watched;

/// Commits barriers for recovering peers.
pub(in crate::raft) struct Confirmations {
    openraft: Raft,
    watched: Watched,
    store: Arc<Store>,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    proposals: Arc<Proposals>,
}

impl Confirmations {
    pub(in crate::raft) fn new(base: &Base, proposals: &Arc<Proposals>) -> Self {
        Self {
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            store: Arc::clone(&base.store),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            leadership: Arc::clone(&base.leadership),
            proposals: Arc::clone(proposals),
        }
    }

    /// Handles a `Confirm` request from the recovering node `peer`, whose vote is in `term`. Tries to commit
    /// a barrier (a no-op log entry).
    pub(in crate::raft) async fn respond_to_confirm(
        &self,
        peer: u64,
        term: u64,
    ) -> Result<pb::ConfirmResponse, Status> {
        let is_recovering = !self.voting.state_is_intact();
        // The peer has voted in a later term and cannot follow this leader, so force an election.
        if term > self.watched.term()
            && self.leadership.leading().is_some()
            && self.watched.accepts_term(term)
        {
            info!(
                term,
                node_id = peer,
                "a recovering node has voted in a later term; stepping down for an election"
            );
            let voted = cast_vote(&self.openraft, Vote::new(term, peer), self.store.last_position()).await;
            voted.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        // Without a quorum the proposal would only time out, and so make this node look unreachable.
        let may_commit = !is_recovering && self.liveness.has_quorum();
        let committed = if may_commit { self.proposals.as_leader(Command::Barrier).await.ok() } else { None };
        let last = self.store.last_position();
        if committed.is_none() {
            // During an upgrade, a peer of release 0.4.0 refuses candidates that lack `last`.
            self.store.sync_log().await.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(pb::ConfirmResponse {
            is_recovering,
            committed: committed.map(|(log_id, _)| log_id.into()),
            last: last.map(Into::into),
            start: self.voting.store().start().into(),
            leads: self.leadership.leading().is_some() && self.liveness.has_quorum(),
            needs_leader: is_recovering,
        })
    }
}
