//! Canaries and probes: continuous checks that this node could commit and replicate after a failover.
//!
//! Heartbeats are small, and need neither Raft nor a disk. They still arrive if a link drops large packets,
//! a disk hangs, or a task is stuck. So every second each node
//!
//! - proposes a *canary*, an entry that changes nothing, and waits until it has applied that entry. The
//!   canary is padded on the network, but takes only a few bytes in the log. Its sync is timed like any
//!   other;
//! - sends a padded *probe* to each peer, because a link between two followers carries no entries until one
//!   of them leads.
//!
//! A canary, sync or probe that is still pending after `stalled_after` is reported in the node's `Stalls`.
//! While no client works, canaries are not padded, and probes and syncs are rare (`activity.rs`).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{SinkExt, StreamExt, future};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use proto::pb::raft::v1 as pb;
use statedb::{Command, NodeId};
use support::error_chain::chain;
use support::pending::{Operation, Pending};
use tokio::time::sleep;
use tracing::debug;

use super::RaftNode;
use super::activity::IDLE_CHECK_INTERVAL;
use crate::liveness::{PeerStatus, Stalls};
use crate::net::peer_stream::{self, PeerStreamError};

/// The pause between two canaries or probes. Cluster time advances only while entries commit (`clock.rs`).
const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Sends canaries and probes. Never returns.
pub async fn send_canaries(raft: Arc<RaftNode>) {
    let probes = raft.identity.members.for_each_peer(|peer, _| probe(&raft, peer));
    future::join3(commit_canaries(&raft), probes, note_late_checks(&raft)).await;
}

/// Whether, for some seconds, no SMB server has sent a request and no health check has been overdue.
#[must_use]
pub fn is_idle(raft: &RaftNode) -> bool {
    raft.peers.activity().is_idle()
}

/// Ends the idleness at the first sign of a fault. The nodes compare their stalls to find the faulty one, so
/// all of them have to check thoroughly then.
async fn note_late_checks(raft: &RaftNode) {
    loop {
        sleep(INTERVAL).await;
        let is_late = |check: &Pending| check.age() >= INTERVAL;
        let has_trouble = |peer: &PeerStatus| {
            peer.is_reachable
                && (peer.is_stalled || raft.canaries.probes.lock().get(&peer.node.0).is_some_and(is_late))
        };
        if is_late(&raft.canaries.commit) || raft.liveness.peers().iter().any(has_trouble) {
            raft.peers.activity().note();
        }
    }
}

async fn commit_canaries(raft: &RaftNode) {
    loop {
        let canary = raft.canaries.commit.begin();
        let log_id = loop {
            // Without a quorum, canaries cannot commit, and would only fill the leader's log.
            if raft.liveness.has_quorum()
                && let Ok((log_id, _)) = raft.propose(Command::Canary).await
            {
                break log_id;
            }
            sleep(RETRY_INTERVAL).await;
        };
        raft.applied_through(log_id.index).await;
        drop(canary);
        *raft.canaries.applied_at.lock() = Some(Instant::now());
        sleep(INTERVAL).await;
    }
}

async fn probe(raft: &RaftNode, peer: u64) {
    let pending = &Pending::default();
    raft.canaries.probes.lock().insert(peer, pending.clone());
    // Declared outside the loop, so that a reconnect does not reset the probe's age.
    let mut unanswered = None;
    loop {
        unanswered.get_or_insert_with(|| pending.begin());
        if is_reachable(raft, peer) {
            let Err(error) = probe_on_one_stream(raft, peer, pending, &mut unanswered).await;
            debug!(node_id = peer, error = %chain(&error), "failed to probe a peer; retrying");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn is_reachable(raft: &RaftNode, peer: u64) -> bool {
    raft.liveness.peers().iter().any(|status| status.node.0 == peer && status.is_reachable)
}

async fn probe_on_one_stream(
    raft: &RaftNode,
    peer: u64,
    pending: &Pending,
    unanswered: &mut Option<Operation>,
) -> Result<Infallible, PeerStreamError> {
    let mut probes = raft.peers.open_probes(peer).await?;
    loop {
        probes.send(pb::Probe { padding: peer_stream::padding() }).await?;
        probes.next().await.ok_or(PeerStreamError::Closed)??;
        *unanswered = None;
        let answered_at = Instant::now();
        sleep(INTERVAL).await;
        while raft.peers.activity().is_idle()
            && is_reachable(raft, peer)
            && answered_at.elapsed() < IDLE_CHECK_INTERVAL
        {
            sleep(INTERVAL).await;
        }
        *unanswered = Some(pending.begin());
    }
}

/// The checks that are overdue. The liveness thread calls this, so it waits for nothing.
pub(super) fn stalls(raft: &RaftNode) -> Stalls {
    let stalled_after = raft.timeouts().now().stalled_after();
    let probes = raft.canaries.probes.lock();
    let probes = probes.iter().filter(|(_, probe)| probe.age() >= stalled_after);
    Stalls {
        commit: raft.canaries.commit.age() >= stalled_after,
        sync: raft.storage.acknowledgements.syncs.age() >= stalled_after,
        probes: probes.map(|(peer, _)| *peer).collect(),
    }
}

/// Why this node cannot commit reliably now, in one sentence. `None` if it is not stalled.
#[must_use]
pub(super) fn stalled_because(raft: &RaftNode) -> Option<String> {
    let stalls = stalls(raft);
    let seconds = |pending: &Pending| pending.age().as_secs();
    if stalls.sync {
        let seconds = seconds(&raft.storage.acknowledgements.syncs);
        let dir = raft.storage.data_dir.display();
        Some(format!("a sync of its log has not returned for {seconds} s: check the disk of {dir}"))
    } else if !raft.liveness.has_quorum() || raft.recovery().is_some() {
        // A lost quorum and a recovery are reported separately, and explain the missing canary.
        None
    } else if stalls.commit {
        Some(format!(
            "its test commit has not returned for {} s although heartbeats arrive: check the disks of the nodes, and the MTU of the network between them",
            seconds(&raft.canaries.commit)
        ))
    } else {
        raft.canaries.age().is_none().then(|| "its first test commit has not returned yet".to_owned())
    }
}

/// One warning for each running peer that this node's probes do not reach.
#[must_use]
pub(super) fn broken_links(raft: &RaftNode) -> Vec<String> {
    let stalled = stalls(raft).probes;
    let runs = |peer: NodeId| raft.liveness.is_reachable_from_some_node(peer);
    let peers = raft.liveness.peers().into_iter();
    let broken =
        peers.filter(|peer| stalled.contains(&peer.node.0) && !peer.is_recovering && runs(peer.node));
    let sentence = |peer: NodeId| {
        format!(
            "its full-size packets do not reach node {peer}, so these two cannot go on without the others: check that the firewall admits the sidecar's port, then the MTU"
        )
    };
    broken.map(|peer| sentence(peer.node)).collect()
}

pub(super) fn register_metrics(raft: &RaftNode, registry: &mut Registry) {
    let age = |pending: &Pending| ConstGauge::new(pending.age().as_secs_f64());
    let help = "How long this node has waited for its current test commit. It makes one each second";
    registry.register("canary_pending_seconds", help, age(&raft.canaries.commit));
    let help = "The age of the oldest entry that the log of this node has not synced";
    registry.register("log_sync_pending_seconds", help, age(&raft.storage.acknowledgements.syncs));
}
