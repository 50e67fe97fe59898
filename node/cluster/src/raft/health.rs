//! The health of a node: detects fatal failures, and compares state digests with peers.

use std::sync::Arc;
use std::time::Duration;

use health::{Check, Observations, Topic};
use prometheus_client::registry::Registry;
use proto::pb::raft::v1::StateDigest;
use support::error_chain::chain;
use support::metrics::{gauge, gauges};

use super::base::Base;
use super::canary::Canaries;
use super::logged_membership::LoggedMembership;
use super::start_error::StartError;
use super::state_machine::AppliedState;
use super::store::Store;
use super::voting::Voting;
use super::watched::Watched;
use crate::identity::Identity;
use crate::liveness::Liveness;
use crate::os;
use crate::state_digest::{self, Comparison};

/// How often the node checks whether a store has failed, and compares its state digest with its peers'
/// digests.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the problems of this node: warnings for the status, and failures that must end the sidecar.
pub struct Health {
    identity: Identity,
    watched: Watched,
    applied: Arc<AppliedState>,
    store: Arc<Store>,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    membership: LoggedMembership,
    canaries: Arc<Canaries>,
}

impl Health {
    pub(super) fn new(base: &Base, canaries: &Arc<Canaries>) -> Self {
        Self {
            identity: base.identity.clone(),
            watched: base.watched.clone(),
            applied: Arc::clone(&base.applied),
            store: Arc::clone(&base.store),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            membership: base.membership.clone(),
            canaries: Arc::clone(canaries),
        }
    }

    /// Waits until Raft has failed, and returns why: usually a store is damaged or full, or the state differs
    /// from that of a quorum. The sidecar must then exit. After `RaftNode::shutdown` this never returns.
    pub async fn failed(&self) -> String {
        tokio::select! {
            failure = self.raft_failed() => failure,
            failure = self.found_faulty() => failure,
        }
    }

    async fn raft_failed(&self) -> String {
        let mut failure = self.watched.failure.clone();
        let Ok(failure) = failure.wait_for(Option::is_some).await else {
            return std::future::pending().await;
        };
        let store_failure = self.store.status.failure().map(|error| chain(error).to_string());
        store_failure.or_else(|| failure.clone()).unwrap_or_default()
    }

    /// Waits until a store has failed, this node is removed, or its state differs from that of a quorum.
    async fn found_faulty(&self) -> String {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // Check the store here, because Raft notices a failed store only when it writes, and it writes
            // nothing during recovery.
            if let Some(failure) = self.store.status.failure() {
                return chain(failure).to_string();
            }
            if self.membership.newest_known().is_removed(self.identity.id) {
                return StartError::NoMember(self.identity.id).to_string();
            }
            let Some((digest, Comparison::Outvoted)) = self.compare_states() else { continue };
            let data_dir = self.store.data_dir.clone();
            let error = os::run_blocking(move || state_digest::reject(&data_dir, digest.index)).await;
            return error.to_string();
        }
    }

    /// Records when this node has last committed a canary. Adds the problems that keep it out of the quorum,
    /// or that keep the cluster from surviving a failure.
    pub fn observe(&self, observations: &Observations) {
        let recovery = self.voting.recovery().map(|recovery| recovery.to_string());
        let cannot_vote = recovery.or_else(|| self.canaries.stalled_because());
        let mut findings = Vec::from_iter(cannot_vote.map(|text| Topic::Commit.finding(text)));

        let mut risks = Vec::from_iter(self.contradicting_states());
        risks.extend(self.membership.reduced_quorum(self.liveness.has_quorum()));
        findings.extend(risks.into_iter().map(|text| Topic::Replication.finding(text)));
        findings.extend(self.canaries.broken_links());
        findings.extend(self.store.slow_disk_advice().map(|text| Topic::SlowLog.finding(text)));
        observations.sample(Check::Commit, self.canaries.applied_at(), findings);
    }

    /// Compares this node's newest state digest with the peers' digests. Returns `None` before the first
    /// digest.
    fn compare_states(&self) -> Option<(StateDigest, Comparison)> {
        let digest = self.applied.digests.digest()?;
        let peers = self.liveness.peers().into_iter();
        let peers = peers.filter_map(|peer| Some((peer.node, peer.state_digest?))).collect();
        Some((digest, state_digest::compare(digest, &peers, self.identity.nodes().len())))
    }

    /// Returns a one-sentence warning if the replicated state differs between nodes, and no version of it is
    /// shared by a quorum.
    #[must_use]
    pub(super) fn contradicting_states(&self) -> Option<String> {
        let Some((digest, Comparison::Undecided(others))) = self.compare_states() else { return None };
        let others = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        Some(format!(
            "after log entry {}, its state differs from that of node {others}, and no majority of the nodes has the same state: start nodes that are down, and wait {} minutes for the next comparison; if that does not help, rebuild every node except the leader, one after the other: stop it, move its data directory away, and start it with an empty one",
            digest.index,
            state_digest::COMPUTE_INTERVAL.as_secs() / 60
        ))
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let members = self.membership.newest_known();
        self.applied.read(|state| {
            let help = "Bytes of the cluster's memory budget that opens currently use";
            registry.register("state_bytes", help, gauge(state.held_bytes()));
            let help = "The cluster's memory budget for opens. New opens may fill up to three quarters of it";
            registry.register("state_bytes_max", help, gauge(state.limits().state_bytes_max));
            let applied = state.applied().map_or(0, |applied| applied.index);
            registry.register(
                "log_applied_index",
                "Index of the last Raft entry applied on this node",
                gauge(applied),
            );
            let nodes = state.nodes().filter(|(id, _)| !members.is_removed(id.0));
            let up = nodes.map(|(id, node)| (id, node.state == statedb::NodeState::Up));
            let help = "1 if the cluster considers the given node's SMB service to be up";
            registry.register("smb_service_up", help, gauges("node", up));
        });
    }
}
