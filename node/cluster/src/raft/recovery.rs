//! Recovery of a node that may have lost votes or entries. See `docs/internals/consensus.md`.
//!
//! [`rule`] makes the decisions. This module exchanges the recovery requests with peers, and carries out the
//! decisions. Meanwhile Raft runs, but the node is non-voting: it accepts no vote request, entry or snapshot.

mod early_acknowledgement;
mod formation;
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
use statedb::{Command, LogId, NodeId, State};
use tokio::time::Instant;
use tonic::Status;
use tracing::{info, warn};

pub(super) use self::early_acknowledgement::{acknowledge_early, stop_early_acknowledgements};
pub(super) use self::formation::form_cluster;
use self::rule::{Decision, EXCLUDE_AFTER, Own, Recovery, Response, Unusable};
use super::convert::{log_id, state_log_id};
use super::network::{self, Peers};
use super::state_machine::SnapshotState;
use super::types::{TypeConfig, Vote, vote_request};
use super::voting::{RecoveryStatus, Voting};
use super::{RaftNode, propose, snapshot};
use crate::liveness::{Consensus, PeerStatus};
use crate::net::access::Caller;

/// How long a leader may take to commit a barrier: the timeout of a proposal, plus the time on the network.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2500);

/// Replaces [`CONFIRM_TIMEOUT`] at startup after a machine crash. It is shorter, because the node cannot
/// serve while it waits. If there is no leader, the peers usually respond at once, or are down.
const CONFIRM_AT_START_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two rounds of requests.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The pause before a failed rebuild is retried. For each attempt, the leader has to copy all opens.
const REBUILD_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a leader may take until it begins to send its state. It first makes a copy, which takes a second
/// for a million opens.
const COPY_START_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a node checks whether elections are stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The responses of one round, by peer. `None` for a peer that is unreachable.
type Round = BTreeMap<u64, Option<pb::ConfirmResponse>>;

/// The initial voting state of a node, derived from its election store.
pub(super) fn voting_at_start(store: ElectionStore, peers: BTreeSet<u64>) -> Voting {
    let is_intact = rule::has_all_entries(store.forgotten());
    Voting::new(store, is_intact, peers)
}

/// Asks all peers to commit a barrier. If a peer commits one, returns only that peer's response. Otherwise
/// returns all responses. `term` is the term of this node's vote.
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

/// Before Raft starts, ensures that a vote lost in a machine crash cannot count. Skipping the reserved terms
/// is always safe, but would depose a leader. So the terms are skipped only if there is no leader.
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

impl RaftNode {
    /// Why this node is non-voting. `None` if it participates.
    #[must_use]
    pub fn recovery(&self) -> Option<RecoveryStatus> {
        self.voting.status.borrow().clone()
    }
}

/// Whether this node may vote for a candidate (possibly itself) whose newest entry is `last`.
pub(super) fn may_elect(raft: &RaftNode, last: Option<LogId>) -> bool {
    rule::may_elect(&own_state(raft), last)
}

fn own_state(raft: &RaftNode) -> Own {
    let store = raft.voting.store();
    Own {
        id: raft.identity.id,
        forgotten: store.forgotten(),
        last: raft.last_position(),
        oldest_log: store.oldest_log(),
        knows_fewer_voters: !raft.membership().all_nodes_vote()
            || raft.liveness.peers().iter().any(|peer| peer.has_fewer_voters),
    }
}

/// Recovers this node whenever it has lost state, and then lets it vote and campaign. Never returns.
pub(super) async fn participate(raft: Arc<RaftNode>) {
    loop {
        if !raft.voting.state_is_intact() {
            tokio::select! {
                () = recover(&raft) => {}
                // Happens when a new cluster is formed.
                () = raft.voting.until_state_is_intact(true) => {}
            }
        }
        // Wait for the leader lease after recovery: only then does a rebuilt node know its length.
        raft.voting.wait_for_lease(raft.timeouts().now().leader_lease()).await;
        raft.voting.status.send_replace(None);
        raft.liveness.look();
        raft.voting.until_state_is_intact(false).await;
    }
}

/// Repeats recovery rounds until this node may participate.
async fn recover(raft: &RaftNode) {
    let (mut recovery, began) = (Recovery::default(), Instant::now());
    while let Err(status) = run_round(raft, &mut recovery, began).await {
        let has_failed = matches!(status, RecoveryStatus::Failed { .. });
        if has_failed {
            warn!("{status}");
        } else if raft.recovery().as_ref() != Some(&status) {
            info!("{status}");
        }
        raft.voting.status.send_replace(Some(status));
        tokio::time::sleep(if has_failed { REBUILD_RETRY_INTERVAL } else { ROUND_INTERVAL }).await;
    }
}

async fn run_round(raft: &RaftNode, recovery: &mut Recovery, began: Instant) -> Result<(), RecoveryStatus> {
    let applied = raft.read(State::applied).map(|applied| applied.index);
    let round = request_barrier(&raft.peers, raft.term()).await;
    let responses = round.iter().map(|(&peer, response)| {
        let response = match *response {
            Some(pb::ConfirmResponse { committed: Some(barrier), .. }) => Response::Barrier(barrier.into()),
            Some(pb::ConfirmResponse { start, last, leads, needs_leader, .. }) => {
                Response::Report { start, last: last.map(LogId::from), leads, needs_leader }
            }
            None => {
                Response::Unreachable { by_all: !raft.liveness.is_reachable_from_some_node(NodeId(peer)) }
            }
        };
        (peer, response)
    });
    let decision = recovery.decide(&own_state(raft), applied, &responses.collect(), began.elapsed());
    let recovered = match decision {
        Decision::Wait | Decision::Confirm => return Err(waiting(&round)),
        Decision::Rebuild { leader, barrier } => rebuild(raft, leader, barrier, applied).await,
        Decision::Resume { exclude, oldest_log } => resume(raft, exclude, oldest_log).await,
    };
    recovered.map_err(|reason| RecoveryStatus::Failed { reason })
}

/// Carries out [`Decision::Rebuild`].
async fn rebuild(raft: &RaftNode, leader: u64, barrier: LogId, applied: Option<u64>) -> Result<(), String> {
    let (vote, snapshot) = copy_state(raft, leader).await.map_err(|status| status.message().to_owned())?;
    let (last, own_vote) = (snapshot.meta.last_log_id.as_ref().map(state_log_id), raft.watched.vote());
    rule::check_snapshot(last, barrier, applied, own_vote > vote).map_err(|unusable| match unusable {
        Unusable::LacksBarrier => "the snapshot lacks a committed entry".to_owned(),
        Unusable::Diverged => format!(
            "the data directory has data that the cluster does not know (term {}); move the directory \
             away and start this node with an empty one",
            own_vote.leader_id.term
        ),
    })?;
    let installed = raft.openraft.install_full_snapshot(vote, snapshot).await;
    if installed.map_err(|error| error.to_string())?.vote != vote {
        return Err("another leader was elected meanwhile".to_owned());
    }
    raft.voting.remember().await.map_err(|error| error.to_string())?;
    info!(
        node_id = leader,
        barrier = barrier.index,
        "this node was rebuilt from the leader; participating again"
    );
    Ok(())
}

/// Fetches a snapshot from the leader, together with the leader's vote.
async fn copy_state(
    raft: &RaftNode,
    leader: u64,
) -> Result<(Vote, SnapshotOf<TypeConfig, SnapshotState>), Status> {
    let mut peer = raft.peers.bulk(leader).ok_or_else(|| Status::not_found("unknown leader"))?;
    let request = pb::CopyStateRequest { envelope: Some(peer.envelope) };
    let mut chunks = network::within(COPY_START_TIMEOUT, peer.client.copy_state(request)).await?.into_inner();
    let status = |records| Some(RecoveryStatus::Copying { from: NodeId(leader), records });
    let progress = |records| drop(raft.voting.status.send_replace(status(records)));
    snapshot::receive_snapshot(raft, &Caller::node(leader), &mut chunks, progress).await
}

/// Carries out [`Decision::Resume`].
pub(super) async fn resume(
    raft: &RaftNode,
    excluded: Vec<u64>,
    oldest_log: Option<LogId>,
) -> Result<(), String> {
    for peer in excluded.iter().copied() {
        let written = raft.voting.write(move |store| store.exclude(peer)).await;
        written.map_err(|error| error.to_string())?;
    }
    // Vote in the new term, which rules out further votes in earlier terms. The vote must name this node:
    // a peer that it named would adopt it as its own, and could then lead with an older vote.
    let beyond = raft.voting.store().vote_beyond_forgotten(raft.identity.id);
    let term = beyond.term.saturating_add(TERMS_SKIPPED_AFTER_LOSS);
    let request = vote_request(Vote::new(term, beyond.voted_for), oldest_log.map(log_id));
    let response = raft.openraft.vote(request).await.map_err(|error| error.to_string())?;
    if !response.vote_granted {
        return Err(format!("this node's vote {} is beyond the reserved terms", response.vote));
    }
    raft.voting.elect_from(oldest_log).await.map_err(|error| error.to_string())?;
    let newest = oldest_log.map_or(0, |newest| newest.index);
    info!(newest, ?excluded, "recovered without a leader; voting only for up-to-date candidates");
    Ok(())
}

/// Commits a barrier for a recovering peer whose vote is in `term`. If this node cannot commit, it
/// reports its newest entry instead.
pub(super) async fn respond_to_confirm(
    raft: &RaftNode,
    peer: u64,
    term: u64,
) -> Result<pb::ConfirmResponse, Status> {
    let is_recovering = !raft.voting.state_is_intact();
    // The peer has voted in a later term and cannot follow this leader, so force an election.
    if term > raft.term() && raft.leading().is_some() && raft.accepts_term(term) {
        info!(
            term,
            node_id = peer,
            "a recovering node has voted in a later term; stepping down for an election"
        );
        let request = vote_request(Vote::new(term, peer), raft.last_position().map(log_id));
        raft.openraft.vote(request).await.map_err(|error| Status::unavailable(error.to_string()))?;
    }
    let committed = if is_recovering { None } else { propose::as_leader(raft, Command::Barrier).await.ok() };
    let last = raft.last_position();
    if committed.is_none() {
        // Sync before reporting `last`: the peer may wait for a candidate that has this entry.
        raft.storage.sync_log().await.map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(pb::ConfirmResponse {
        is_recovering,
        committed: committed.map(|(log_id, _)| log_id.into()),
        last: last.map(Into::into),
        start: raft.voting.store().start().into(),
        leads: raft.leading().is_some() && raft.liveness.has_quorum(),
        needs_leader: raft.voting.store().forgotten() == LostState::Everything,
    })
}

/// If no up-to-date candidate is elected in time, lets this node vote for older logs too. Never returns.
pub(super) async fn end_stalled_elections(raft: Arc<RaftNode>) {
    let mut since = Instant::now();
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let Some(excluded) = stalled_election(&raft) else {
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
        let written = raft.voting.write(move |store| {
            excluded.into_iter().try_for_each(|peer| store.exclude(peer))?;
            store.elect_any()
        });
        if let Err(error) = written.await {
            warn!(%error, "failed to persist the relaxed election rule");
            // A retry would fail, too: the store writes nothing after a failure.
            return std::future::pending().await;
        }
    }
}

fn stalled_election(raft: &RaftNode) -> Option<Vec<u64>> {
    if !raft.voting.state_is_intact() || raft.liveness.has_quorum() {
        return None;
    }
    let peer = |status: PeerStatus| match status {
        PeerStatus { is_reachable: false, node, .. } => {
            rule::Peer::Unreachable { by_all: !raft.liveness.is_reachable_from_some_node(node) }
        }
        PeerStatus { is_recovering: true, .. } => rule::Peer::Recovering,
        PeerStatus { .. } => rule::Peer::Voting,
    };
    let peers = raft.liveness.peers().into_iter().map(|status| (status.node.0, peer(status)));
    rule::stalled_election(&own_state(raft), &peers.collect())
}
