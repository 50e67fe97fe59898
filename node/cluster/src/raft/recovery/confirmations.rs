//! Responds to the `Confirm` requests that a peer sends while it recovers.

use std::sync::Arc;

use proto::pb::raft::v1 as pb;
use statedb::Command;
use statedb::store::election::LostState;
use tonic::Status;
use tracing::info;

use super::elections::cast_vote;
use crate::liveness::Liveness;
use crate::raft::base::Base;
use crate::raft::leadership::Leadership;
use crate::raft::propose::Proposals;
use crate::raft::state_machine::{AppliedState, Raft};
use crate::raft::store::Store;
use crate::raft::types::Vote;
use crate::raft::voting::Voting;
use crate::raft::watched::Watched;

/// Tells a recovering peer how far the log has advanced.
pub(in crate::raft) struct Confirmations {
    openraft: Raft,
    watched: Watched,
    applied: Arc<AppliedState>,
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
            applied: Arc::clone(&base.applied),
            store: Arc::clone(&base.store),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            leadership: Arc::clone(&base.leadership),
            proposals: Arc::clone(proposals),
        }
    }

    /// Handles a `Confirm` request from the recovering node `peer`, whose vote is in `term`. Tries to commit
    /// a barrier (a no-op log entry). If this node cannot commit one, it reports its newest log entry
    /// instead.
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
        let synced = self.applied.newest_synced();
        let last = self.store.last_position();
        if committed.is_none() {
            // Sync the log before reporting `last` as our newest entry. The peer will refuse candidates that
            // lack this entry, so we must not lose it in a crash.
            self.store.sync_log().await.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(pb::ConfirmResponse {
            is_recovering,
            committed: committed.map(|(log_id, _)| log_id.into()),
            last: last.map(Into::into),
            synced: synced.map(Into::into),
            led_in: self.leadership.led_in().filter(|_| !is_recovering),
            start: self.voting.store().start().into(),
            leads: self.leadership.leading().is_some() && self.liveness.has_quorum(),
            needs_leader: self.voting.store().forgotten() == LostState::Everything,
        })
    }
}
