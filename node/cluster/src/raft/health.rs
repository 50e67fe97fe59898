//! The health of a node: detects fatal failures, compares digests and versions with peers, exports metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus_client::registry::Registry;
use proto::pb::ops::v1::{Cost, Finding};
use statedb::{ClusterVersion, NodeId};
use support::error_chain::chain;
use support::health_warning::finding;
use support::metrics::{gauge, gauges};

use super::{RaftNode, StartError};
use crate::os;
use crate::state_digest::{self, Comparison, StateDigest};

/// How often the stores and the digests are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Raft has failed on this node, and the sidecar must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RaftFailed(String);

impl RaftNode {
    /// Waits until Raft has failed, and returns why: usually a store is damaged or full, or the state differs
    /// from that of a quorum. The sidecar must then exit. After [`Self::shutdown`] this never returns.
    pub async fn failed(&self) -> RaftFailed {
        tokio::select! {
            failure = self.raft_failed() => failure,
            failure = self.found_faulty() => failure,
        }
    }

    async fn raft_failed(&self) -> RaftFailed {
        let mut failure = self.watched.failure.clone();
        let Ok(failure) = failure.wait_for(Option::is_some).await else {
            return std::future::pending().await;
        };
        let store_failure = self.storage.status.failure().map(|error| chain(error).to_string());
        RaftFailed(store_failure.or_else(|| failure.clone()).unwrap_or_default())
    }

    /// Waits until a store has failed, this node is removed, or its state differs from that of a quorum.
    async fn found_faulty(&self) -> RaftFailed {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // Raft notices a failed store only when it writes, and it writes nothing during recovery.
            if let Some(failure) = self.storage.status.failure() {
                return RaftFailed(chain(failure).to_string());
            }
            if self.members().is_removed(self.identity.id) {
                return RaftFailed(StartError::NoMember(self.identity.id).to_string());
            }
            let Some((digest, Comparison::Outvoted)) = self.compare_states() else { continue };
            let data_dir = self.storage.data_dir.clone();
            let error = os::run_blocking(move || state_digest::reject(&data_dir, digest.index)).await;
            return RaftFailed(error.to_string());
        }
    }

    /// The problems that keep this node out of the quorum, or that keep the cluster from surviving a failure.
    pub fn findings(&self) -> Vec<Finding> {
        let of_vote = self.recovery().map(|recovery| recovery.to_string()).or_else(|| self.stalled_because());
        let of_protection = self.contradicting_states().into_iter().chain(self.reduced_quorum());
        let of_protection =
            of_protection.chain(self.broken_links()).map(|text| finding(Cost::Protection, text));
        of_vote.map(|text| finding(Cost::Vote, text)).into_iter().chain(of_protection).collect()
    }

    /// The duration of the longest recent sync of the log. A sync in progress counts with its age so far.
    pub fn sync_time(&self) -> Duration {
        self.storage.sync_times.longest().max(self.storage.acknowledgements.syncs.age())
    }

    /// The time until the leader should request the next digest.
    pub(crate) fn digest_due_in(&self) -> Duration {
        self.applied.digests().due_in()
    }

    /// Compares this node's newest state digest with the peers' digests. `None` before the first digest.
    fn compare_states(&self) -> Option<(StateDigest, Comparison)> {
        let digest = self.applied.digests().digest()?;
        let peers = self.liveness.peers().into_iter();
        let peers = peers.filter_map(|peer| Some((peer.node, peer.state_digest?))).collect();
        Some((digest, digest.compare(&peers, self.identity.nodes().len())))
    }

    /// A one-sentence warning if the states of the nodes differ and no quorum has the same state.
    #[must_use]
    pub fn contradicting_states(&self) -> Option<String> {
        let Some((digest, Comparison::Undecided(others))) = self.compare_states() else { return None };
        let others = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        Some(format!(
            "after log entry {}, its state differs from that of node {others}, and no majority of the nodes has the same state: start nodes that are down, and wait {} minutes for the next comparison; if that does not help, rebuild every node except the leader, one after the other: stop it, move its data directory away, and start it with an empty one",
            digest.index,
            state_digest::COMPUTE_INTERVAL.as_secs() / 60
        ))
    }

    /// The newest cluster version that every node supports. `None` if a node is not reachable.
    pub(crate) fn version_of_all(&self) -> Option<ClusterVersion> {
        // `None` is less than every version.
        self.newest_versions().into_values().min().flatten()
    }

    /// The newest cluster version that each node supports. `None` for a node that is not reachable.
    fn newest_versions(&self) -> BTreeMap<NodeId, Option<ClusterVersion>> {
        let own = (NodeId(self.identity.id), Some(self.identity.newest_version));
        let peers = self.liveness.peers().into_iter();
        let peers = peers.map(|peer| (peer.node, peer.is_reachable.then_some(peer.newest_version)));
        peers.chain([own]).collect()
    }

    /// The nodes that block an upgrade of the cluster, because they are unreachable or run an older release
    /// than another node. Empty if no upgrade is in progress.
    #[must_use]
    pub fn nodes_to_upgrade(&self) -> Vec<NodeId> {
        let versions = self.newest_versions();
        let newest = versions.values().copied().flatten().max();
        let version = self.identity.timeouts.version();
        // A new cluster gets its version only after every node has been reachable.
        if version == ClusterVersion::default() || newest <= Some(version) {
            return Vec::new();
        }
        versions.into_iter().filter(|(_, version)| *version < newest).map(|(node, _)| node).collect()
    }

    /// Adds the metrics of Raft and of the log.
    pub fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "is_leader",
            "Whether this node leads the cluster",
            gauge(self.leading().is_some()),
        );
        let help = "How often this node has learnt of a new leader";
        registry.register("leader_changes", help, self.watched.leader_changes.clone());
        let last = self.status().last_log_index.unwrap_or(0);
        registry.register("log_index", "The newest entry in the log of this node", gauge(last));
        let help = "How long a request of this node's SMB service takes until the cluster has decided it";
        registry.register("commit_seconds", help, self.proposals.commits.clone());
        registry.register(
            "log_sync_seconds",
            "How long a sync of the log takes",
            self.storage.sync_times.all.clone(),
        );
        let help = "Whether the disk of this node has too little space for new opens";
        registry.register("disk_full", help, gauge(self.lacks_space()));
        let members = self.members();
        self.read(|state| {
            let help = "What the opens of the cluster count against their budget";
            registry.register("state_bytes", help, gauge(state.held_bytes()));
            let help = "The budget of the cluster. New opens may fill three quarters";
            registry.register("state_bytes_max", help, gauge(state.limits().state_bytes_max));
            let applied = state.applied().map_or(0, |applied| applied.index);
            registry.register(
                "log_applied_index",
                "The newest entry that this node has applied",
                gauge(applied),
            );
            let nodes = state.nodes().filter(|(id, _)| !members.is_removed(id.0));
            let up = nodes.map(|(id, node)| (id, node.state == statedb::NodeState::Up));
            let help = "Whether the SMB service of a node is up, as the cluster has decided";
            registry.register("smb_service_up", help, gauges("node", up));
        });
        self.register_canary_metrics(registry);
        self.events().register_metrics(registry);
        self.liveness.register_metrics(registry);
    }
}
