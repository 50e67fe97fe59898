//! Rebuilds a node whose data directory is empty or stale. Meanwhile Raft runs, but the node is non-voting:
//! it accepts no vote request, entry or snapshot.
//!
//! The leader commits a barrier (a no-op log entry) without the help of this node, which then installs a
//! snapshot that includes the barrier. The barrier was acknowledged by a quorum, and at that time no member
//! of the quorum had voted in a term later than the leader's. Therefore:
//!
//! - The leader has every entry that was committed with this node's acknowledgement.
//! - A vote that this node has forgotten cannot elect a leader. The candidate that got the vote also needs a
//!   vote from a member of the quorum that acknowledged the barrier. No member voted for the candidate before
//!   the barrier, because that member would then not have acknowledged the barrier. After the barrier, each
//!   member refuses the candidate, because the candidate's log lacks the barrier.
//!
//! `tests/models/src/raft.rs` checks this argument.

pub(super) mod confirmations;
pub(super) mod formation;
pub(super) mod starts;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::type_config::alias::SnapshotOf;
use proto::pb::raft::v1 as pb;
use statedb::{LogId, NodeId, State};
use tonic::Status;
use tracing::{info, warn};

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

/// The task that restores the right to vote after this node has lost votes or entries.
pub(super) struct Recoverer {
    timeouts: CurrentTimeouts,
    openraft: Raft,
    watched: Watched,
    applied: Arc<AppliedState>,
    peers: Peers,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    snapshots: Arc<Snapshots>,
}

impl Recoverer {
    pub(super) fn new(base: &Base, snapshots: &Arc<Snapshots>) -> Self {
        Self {
            timeouts: base.identity.timeouts.clone(),
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            applied: Arc::clone(&base.applied),
            peers: base.peers.clone(),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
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
        while let Err(status) = self.run_round().await {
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

    async fn run_round(&self) -> Result<(), RecoveryStatus> {
        let applied = self.applied.read(State::applied).map(|applied| applied.index);
        let round = request_barrier(&self.peers, self.watched.term()).await;
        let barrier = round.iter().find_map(|(peer, response)| Some((*peer, (*response)?.committed?.into())));
        match barrier {
            // This node may have applied entries that the cluster has never committed, and openraft installs
            // only a later snapshot. The leader's log will get there, because each round adds a barrier.
            Some((leader, barrier @ LogId { index, .. })) if applied < Some(index) => {
                self.rebuild(leader, barrier).await.map_err(|reason| RecoveryStatus::Failed { reason })
            }
            _ => Err(waiting(&round)),
        }
    }

    /// Installs a snapshot of `leader` that includes `barrier`, and lets this node participate.
    async fn rebuild(&self, leader: u64, barrier: LogId) -> Result<(), String> {
        let (vote, snapshot) = self.copy_state(leader).await.map_err(|status| status.message().to_owned())?;
        if snapshot.meta.last_log_id.as_ref().map(state_log_id) < Some(barrier) {
            return Err("the snapshot lacks a committed entry".to_owned());
        }
        let own_vote = self.watched.vote();
        if own_vote > vote {
            return Err(format!(
                "the data directory has data that the cluster does not know (term {}); move the directory \
                 away and start this node with an empty one",
                own_vote.leader_id.term
            ));
        }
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
}
