//! The health of a node: detects fatal failures, compares digests with peers, exports metrics.

use std::time::Duration;

use prometheus_client::registry::Registry;
use proto::pb::ops::v1::{Cost, Finding};
use proto::pb::raft::v1::StateDigest;
use support::error_chain::chain;
use support::health_warning::finding;
use support::metrics::{gauge, gauges};

use super::{RaftNode, StartError, canary, membership};
use crate::os;
use crate::state_digest::{self, Comparison};

/// How often the stores and the digests are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until Raft has failed, and returns why: usually a store is damaged or full, or the state differs
/// from that of a quorum. The sidecar must then exit. After [`RaftNode::shutdown`] this never returns.
pub async fn failed(raft: &RaftNode) -> String {
    tokio::select! {
        failure = raft_failed(raft) => failure,
        failure = found_faulty(raft) => failure,
    }
}

async fn raft_failed(raft: &RaftNode) -> String {
    let mut failure = raft.watched.failure.clone();
    let Ok(failure) = failure.wait_for(Option::is_some).await else {
        return std::future::pending().await;
    };
    let store_failure = raft.storage.status.failure().map(|error| chain(error).to_string());
    store_failure.or_else(|| failure.clone()).unwrap_or_default()
}

/// Waits until a store has failed, this node is removed, or its state differs from that of a quorum.
async fn found_faulty(raft: &RaftNode) -> String {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // Raft notices a failed store only when it writes, and it writes nothing during recovery.
        if let Some(failure) = raft.storage.status.failure() {
            return chain(failure).to_string();
        }
        if raft.members().is_removed(raft.identity.id) {
            return StartError::NoMember(raft.identity.id).to_string();
        }
        let Some((digest, Comparison::Outvoted)) = compare_states(raft) else { continue };
        let data_dir = raft.storage.data_dir.clone();
        let error = os::run_blocking(move || state_digest::reject(&data_dir, digest.index)).await;
        return error.to_string();
    }
}

/// The problems that keep this node out of the quorum, or that keep the cluster from surviving a failure.
pub fn findings(raft: &RaftNode) -> Vec<Finding> {
    let of_vote =
        raft.recovery().map(|recovery| recovery.to_string()).or_else(|| canary::stalled_because(raft));
    let of_protection = contradicting_states(raft).into_iter().chain(membership::reduced_quorum(raft));
    let of_protection =
        of_protection.chain(canary::broken_links(raft)).map(|text| finding(Cost::Protection, text));
    of_vote.map(|text| finding(Cost::Vote, text)).into_iter().chain(of_protection).collect()
}

/// Compares this node's newest state digest with the peers' digests. `None` before the first digest.
fn compare_states(raft: &RaftNode) -> Option<(StateDigest, Comparison)> {
    let digest = raft.applied.digests.digest()?;
    let peers = raft.liveness.peers().into_iter();
    let peers = peers.filter_map(|peer| Some((peer.node, peer.state_digest?))).collect();
    Some((digest, state_digest::compare(digest, &peers, raft.identity.nodes().len())))
}

/// A one-sentence warning if the states of the nodes differ and no quorum has the same state.
#[must_use]
pub(super) fn contradicting_states(raft: &RaftNode) -> Option<String> {
    let Some((digest, Comparison::Undecided(others))) = compare_states(raft) else { return None };
    let others = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Some(format!(
        "after log entry {}, its state differs from that of node {others}, and no majority of the nodes has the same state: start nodes that are down, and wait {} minutes for the next comparison; if that does not help, rebuild every node except the leader, one after the other: stop it, move its data directory away, and start it with an empty one",
        digest.index,
        state_digest::COMPUTE_INTERVAL.as_secs() / 60
    ))
}

/// Adds the metrics of Raft and of the log.
pub fn register_metrics(raft: &RaftNode, registry: &mut Registry) {
    registry.register("is_leader", "Whether this node leads the cluster", gauge(raft.leading().is_some()));
    let help = "How often this node has learnt of a new leader";
    registry.register("leader_changes", help, raft.watched.leader_changes.clone());
    let last = raft.status().last_log_index.unwrap_or(0);
    registry.register("log_index", "The newest entry in the log of this node", gauge(last));
    let help = "How long a request of this node's SMB service takes until the cluster has decided it";
    registry.register("commit_seconds", help, raft.proposals.commits.clone());
    let help = "Appends to the log that were acknowledged only after their sync";
    registry.register("log_awaited_syncs", help, raft.storage.sync_times.awaited.clone());
    registry.register(
        "log_sync_seconds",
        "How long a sync of the log takes",
        raft.storage.sync_times.all.clone(),
    );
    let help = "Whether the disk of this node has too little space for new opens";
    registry.register("disk_full", help, gauge(raft.storage.lacks_space()));
    let members = raft.members();
    raft.read(|state| {
        let help = "What the opens of the cluster count against their budget";
        registry.register("state_bytes", help, gauge(state.held_bytes()));
        let help = "The budget of the cluster. New opens may fill three quarters";
        registry.register("state_bytes_max", help, gauge(state.limits().state_bytes_max));
        let applied = state.applied().map_or(0, |applied| applied.index);
        registry.register("log_applied_index", "The newest entry that this node has applied", gauge(applied));
        let nodes = state.nodes().filter(|(id, _)| !members.is_removed(id.0));
        let up = nodes.map(|(id, node)| (id, node.state == statedb::NodeState::Up));
        let help = "Whether the SMB service of a node is up, as the cluster has decided";
        registry.register("smb_service_up", help, gauges("node", up));
    });
    canary::register_metrics(raft, registry);
    raft.applied.events().register_metrics(registry);
    raft.liveness.register_metrics(registry);
}
