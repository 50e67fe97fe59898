//! Recovery of a node that may have lost votes or entries. See `docs/internals/consensus.md`.
//!
//! [`rule`] makes the decisions. This module exchanges the recovery requests with peers, and carries out the
//! decisions. Meanwhile Raft runs, but the node is non-voting: it accepts no vote request, entry or snapshot.

pub(super) mod confirmations;
pub(super) mod early_acknowledgement;
pub(super) mod elections;
pub(super) mod formation;
mod rule;
pub(super) mod starts;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::type_config::alias::SnapshotOf;
use proto::pb::raft::v1 as pb;
use statedb::state::TERMS_SKIPPED_AFTER_LOSS;
use statedb::store::StoreError;
use statedb::store::election::{ElectionStore, LostState};
use statedb::{LogId, NodeId, State};
use tokio::time::Instant;
use tonic::Status;
use tracing::{info, warn};

use self::elections::{Elections, cast_vote};
use self::rule::{Decision, Recovery, Response, Unusable};
use super::base::Base;
use super::convert::state_log_id;
use super::network::{self, Peers};
use super::snapshot::Snapshots;
use super::state_machine::{AppliedState, Raft, SnapshotState};
use super::types::{TypeConfig, Vote};
use super::voting::{RecoveryStatus, Voting};
use super::watched::Watched;
use crate::liveness::Liveness;
use crate::net::access::Caller;
use crate::settings::CurrentTimeouts;

/// How long a leader may take to commit a barrier (a no-op log entry) for a recovering node. The value is the
/// timeout of a proposal, plus an allowance for the network.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long startup after a machine crash waits for a leader to commit a barrier. This is shorter than
/// [`CONFIRM_TIMEOUT`], because the node cannot serve while it waits. If there is no leader, the peers
/// usually respond at once, or are down.
const CONFIRM_AT_START_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a recovering node queries all its peers again.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The pause before a failed rebuild is retried. It is long, because the leader has to copy all opens for
/// each attempt.
const REBUILD_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a leader may take until it begins to send its state. It first makes a copy, which takes a second
/// for a million opens.
const COPY_START_TIMEOUT: Duration = Duration::from_secs(30);

/// The peers' responses to one round of `Confirm` requests, keyed by node id. The value is `None` for a peer
/// that is unreachable.
type Round = BTreeMap<u64, Option<pb::ConfirmResponse>>;

/// The initial voting state of a node, derived from its election store.
pub(super) fn voting_at_start(store: ElectionStore, peers: BTreeSet<u64>) -> Voting {
    let is_intact = rule::has_all_entries(store.forgotten());
    Voting::new(store, is_intact, peers)
}

/// Asks all peers to commit a barrier (a no-op log entry), which only a leader can do. If a peer succeeds,
/// returns only that peer's response. Otherwise returns all responses. `term` is the term of this node's
/// vote.
async fn request_barrier(peers: &Peers, term: u64) -> Round {
    let request = |mut peer: network::Peer| async move {
        let request = pb::ConfirmRequest { envelope: Some(peer.envelope), term };
        let response = network::within(CONFIRM_TIMEOUT, peer.client.confirm(request)).await;
        (peer.envelope.to, response.ok().map(tonic::Response::into_inner))
    };
    let mut pending: FuturesUnordered<_> =
        peers.ids().filter_map(|id| peers.control(id)).map(request).collect();
    let mut round = Round::new();
    while let Some((peer, response)) = pending.next().await {
        if has_barrier(&response) {
            return [(peer, response)].into();
        }
        round.insert(peer, response);
    }
    round
}

fn has_barrier(response: &Option<pb::ConfirmResponse>) -> bool {
    response.is_some_and(|response| response.committed.is_some())
}

/// The recovery status after an undecided round: which peers are unreachable, and which are recovering.
fn waiting(round: &Round) -> RecoveryStatus {
    let peers = |is_wanted: fn(&Option<pb::ConfirmResponse>) -> bool| {
        round.iter().filter(|(_, response)| is_wanted(response)).map(|(peer, _)| NodeId(*peer)).collect()
    };
    let recovering = peers(|response| response.is_some_and(|response| response.is_recovering));
    RecoveryStatus::Waiting { silent: peers(Option::is_none), recovering }
}

/// Makes it safe to vote again after a machine crash, which may have erased this node's newest votes. Called
/// before Raft starts.
///
/// If a leader can commit an entry without this node, the lost votes are harmless. This node then keeps its
/// term, because a higher term would depose that leader. Otherwise, to avoid voting twice in one term, it
/// skips all terms in which it may have voted. These are the terms that it had reserved on disk.
pub(super) async fn settle_votes(id: u64, voting: &Voting, peers: &Peers) -> Result<(), StoreError> {
    if voting.store().forgotten() != LostState::Votes {
        return Ok(());
    }
    let term = voting.store().vote().map_or(0, |vote| vote.term);
    let round = tokio::time::timeout(CONFIRM_AT_START_TIMEOUT, request_barrier(peers, term)).await;
    match round.unwrap_or_default().into_iter().find(|(_, response)| has_barrier(response)) {
        Some((leader, _)) => info!(node_id = leader, "the machine has crashed; following the current leader"),
        None => {
            let vote = voting.store().vote_beyond_forgotten(id);
            info!(
                term = vote.term,
                "the machine has crashed and there is no leader; skipping the reserved terms"
            );
            voting.write(move |store| store.save_vote(vote)).await?;
        }
    }
    voting.write(ElectionStore::remember).await
}

/// The task that restores the right to vote after this node has lost votes or entries.
pub(super) struct Recoverer {
    id: NodeId,
    timeouts: CurrentTimeouts,
    openraft: Raft,
    watched: Watched,
    applied: Arc<AppliedState>,
    peers: Peers,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    elections: Arc<Elections>,
    snapshots: Arc<Snapshots>,
}

impl Recoverer {
    pub(super) fn new(base: &Base, elections: &Arc<Elections>, snapshots: &Arc<Snapshots>) -> Self {
        Self {
            id: NodeId(base.identity.id),
            timeouts: base.identity.timeouts.clone(),
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            applied: Arc::clone(&base.applied),
            peers: base.peers.clone(),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            elections: Arc::clone(elections),
            snapshots: Arc::clone(snapshots),
        }
    }

    /// Recovers this node whenever it has lost state, and then lets it vote and campaign. Never returns.
    pub(super) async fn participate(self) {
        loop {
            if !self.voting.state_is_intact() {
                tokio::select! {
                    () = self.recover() => {}
                    // Also stop recovering if a new cluster is formed, which marks this node's empty state as
                    // intact.
                    () = self.voting.until_state_is_intact(true) => {}
                }
            }
            // Before voting, wait until any leader lease that this node granted before its restart has
            // expired. The wait comes after the recovery, because a rebuilt node learns the lease duration
            // only from the state that it has copied.
            self.voting.wait_for_lease(self.timeouts.now().leader_lease()).await;
            self.voting.status.send_replace(None);
            self.liveness.wake();
            self.voting.until_state_is_intact(false).await;
        }
    }

    /// Repeats recovery rounds until this node may participate.
    async fn recover(&self) {
        let mut recovery = Recovery::default();
        let began = Instant::now();
        while let Err(status) = self.run_round(&mut recovery, began).await {
            let has_failed = matches!(status, RecoveryStatus::Failed { .. });
            if has_failed {
                warn!("{status}");
            } else if self.voting.recovery().as_ref() != Some(&status) {
                info!("{status}");
            }
            self.voting.status.send_replace(Some(status));
            tokio::time::sleep(if has_failed { REBUILD_RETRY_INTERVAL } else { ROUND_INTERVAL }).await;
        }
    }

    async fn run_round(&self, recovery: &mut Recovery, began: Instant) -> Result<(), RecoveryStatus> {
        let applied = self.applied.read(State::applied).map(|applied| applied.index);
        let round = request_barrier(&self.peers, self.watched.term()).await;
        let responses = round.iter().map(|(&peer, response)| {
            let response = match *response {
                Some(pb::ConfirmResponse { committed: Some(barrier), .. }) => {
                    Response::Barrier(barrier.into())
                }
                Some(pb::ConfirmResponse { start, last, synced, led_in, leads, needs_leader, .. }) => {
                    let [last, synced] = [last, synced].map(|entry| entry.map(LogId::from));
                    Response::Report { start, last, synced, led_in, leads, needs_leader }
                }
                None => {
                    Response::Unreachable { by_all: !self.liveness.is_reachable_from_some_node(NodeId(peer)) }
                }
            };
            (peer, response)
        });
        let decision =
            recovery.decide(&self.elections.own_state(), applied, &responses.collect(), began.elapsed());
        let recovered = match decision {
            Decision::Wait | Decision::Confirm => return Err(waiting(&round)),
            Decision::Rebuild { leader, barrier } => self.rebuild(leader, barrier, applied).await,
            Decision::Resume { exclude, oldest_log } => self.resume(exclude, oldest_log).await,
        };
        recovered.map_err(|reason| RecoveryStatus::Failed { reason })
    }

    /// Carries out [`Decision::Rebuild`].
    async fn rebuild(&self, leader: u64, barrier: LogId, applied: Option<u64>) -> Result<(), String> {
        let (vote, snapshot) = self.copy_state(leader).await.map_err(|status| status.message().to_owned())?;
        let last = snapshot.meta.last_log_id.as_ref().map(state_log_id);
        let own_vote = self.watched.vote();
        rule::check_snapshot(last, barrier, applied, own_vote > vote).map_err(|unusable| match unusable {
            Unusable::LacksBarrier => "the snapshot lacks a committed entry".to_owned(),
            Unusable::Diverged => format!(
                "the data directory has data that the cluster does not know (term {}); move the directory \
                 away and start this node with an empty one",
                own_vote.leader_id.term
            ),
        })?;
        let installed = self.openraft.install_full_snapshot(vote, snapshot).await;
        if installed.map_err(|error| error.to_string())?.vote != vote {
            return Err("another leader was elected meanwhile".to_owned());
        }
        self.voting.remember().await.map_err(|error| error.to_string())?;
        info!(
            node_id = leader,
            barrier = barrier.index,
            "this node was rebuilt from the leader; participating again"
        );
        Ok(())
    }

    /// Fetches a snapshot from the leader, together with the leader's vote.
    async fn copy_state(&self, leader: u64) -> Result<(Vote, SnapshotOf<TypeConfig, SnapshotState>), Status> {
        let mut peer = self.peers.bulk(leader).ok_or_else(|| Status::not_found("unknown leader"))?;
        let request = pb::CopyStateRequest { envelope: Some(peer.envelope) };
        let mut chunks =
            network::within(COPY_START_TIMEOUT, peer.client.copy_state(request)).await?.into_inner();
        let status = |records| Some(RecoveryStatus::Copying { from: NodeId(leader), records });
        let progress = |records| drop(self.voting.status.send_replace(status(records)));
        self.snapshots.receive(&Caller::node(leader), &mut chunks, progress).await
    }

    /// Carries out [`Decision::Resume`].
    pub(super) async fn resume(&self, excluded: Vec<u64>, oldest_log: Option<LogId>) -> Result<(), String> {
        for peer in excluded.iter().copied() {
            let written = self.voting.write(move |store| store.exclude(peer)).await;
            written.map_err(|error| error.to_string())?;
        }
        // Cast a vote in a new term, higher than every term in which this node may have voted. The node then
        // cannot vote in those terms again. It must vote for itself. If it voted for a peer, that peer would
        // adopt the vote without having campaigned, and could then become the leader with the help of an
        // older vote.
        let beyond = self.voting.store().vote_beyond_forgotten(self.id.0);
        let term = beyond.term.saturating_add(TERMS_SKIPPED_AFTER_LOSS);
        let vote = Vote::new(term, beyond.voted_for);
        let response =
            cast_vote(&self.openraft, vote, oldest_log).await.map_err(|error| error.to_string())?;
        if !response.vote_granted {
            return Err(format!("this node's vote {} is beyond the reserved terms", response.vote));
        }
        self.voting.elect_from(oldest_log).await.map_err(|error| error.to_string())?;
        let newest = oldest_log.map_or(0, |newest| newest.index);
        info!(newest, ?excluded, "recovered without a leader; voting only for up-to-date candidates");
        Ok(())
    }
}
