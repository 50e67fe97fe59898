//! Canaries and probes: continuous checks that this node could commit and replicate after a failover.
//!
//! Heartbeats are small, and need neither Raft nor a disk. They still arrive if a link drops large packets,
//! a disk hangs, or a task is stuck. So every second each node
//!
//! - proposes a *canary*, an entry that changes nothing, and waits until it has applied that entry. The
//!   canary is padded on the network, but takes only a few bytes in the log. The node measures how long the
//!   canary takes to sync to disk, as it does for any entry;
//! - sends a padded message, a *probe*, to each peer. This tests the links between followers, which carry no
//!   entries until one of the two followers becomes the leader;
//! - checks that it can make a new connection to each peer ([`Link`](super::link::Link)).
//!
//! A canary, sync or probe that is still pending after `stalled_after` is reported in the node's `Stalls`.
//! While the cluster is idle, canaries are not padded, and they and the probes are rare (`activity.rs`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{SinkExt, StreamExt, future};
use health::Topic;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use proto::pb::ops::v1::Finding;
use proto::pb::raft::v1 as pb;
use statedb::{Command, NodeId, State};
use support::error_chain::chain;
use support::pending::{Operation, Pending};
use tokio::time::sleep;
use tracing::debug;

use super::activity::IDLE_CHECK_INTERVAL;
use super::base::Base;
use super::network::Peers;
use super::propose::Proposals;
use super::state_machine::AppliedState;
use super::store::Store;
use super::voting::Voting;
use crate::identity::Identity;
use crate::liveness::{Liveness, PeerStatus, Stalls};
use crate::net::peer_stream::{self, PeerStreamError};

/// The pause between two canaries or probes. It must be short, because the timeouts of opens run only
/// while entries commit (`clock.rs`).
const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Sends this node's canaries and probes, and tracks how long each has been pending.
pub struct Canaries {
    identity: Identity,
    applied: Arc<AppliedState>,
    store: Arc<Store>,
    peers: Peers,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    proposals: Arc<Proposals>,
    /// Tracks how long this node has been waiting for its current test entry (canary) to be applied.
    commit: Pending,
    /// The time at which this node last applied one of its own canaries.
    applied_at: Mutex<Option<Instant>>,
    /// For each peer, tracks how long the current probe has been waiting for its response.
    probes: Mutex<BTreeMap<u64, Pending>>,
    /// For each reachable peer to which no new connection can be made, since when, and why.
    unconnectable: Mutex<BTreeMap<u64, (Instant, String)>>,
}

impl Canaries {
    pub(super) fn new(base: &Base, proposals: &Arc<Proposals>) -> Self {
        Self {
            identity: base.identity.clone(),
            applied: Arc::clone(&base.applied),
            store: Arc::clone(&base.store),
            peers: base.peers.clone(),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            proposals: Arc::clone(proposals),
            commit: Pending::default(),
            applied_at: Mutex::default(),
            probes: Mutex::default(),
            unconnectable: Mutex::default(),
        }
    }

    /// The time since this node has last applied a canary of its own. Returns `None` before the first.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.applied_at().map(|at| at.elapsed())
    }

    pub(super) fn applied_at(&self) -> Option<Instant> {
        *self.applied_at.lock()
    }

    /// Sends canaries and probes. Never returns.
    pub async fn run(self: Arc<Self>) {
        let this = &*self;
        let probes = self.identity.members.for_each_peer(|peer, _| async move {
            future::join(this.probe(peer), this.keep_spares(peer)).await;
        });
        future::join3(self.commit_canaries(), probes, self.note_late_checks()).await;
    }

    /// Whether the cluster is idle. That is the case after some seconds without work and without a sign
    /// of a fault.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.peers.activity().is_idle()
    }

    /// Marks this node as active (not idle) whenever one of its checks is late or a peer reports a stall. Its
    /// health checks then run at their full rate. Every node must switch to the full rate, because the nodes
    /// locate a fault by comparing which of their checks are stalled. A cluster is not idle either while an
    /// open has a deadline.
    async fn note_late_checks(&self) {
        loop {
            sleep(INTERVAL).await;
            let is_late = |check: &Pending| check.age() >= INTERVAL;
            let has_trouble = |peer: &PeerStatus| {
                !peer.is_reachable
                    || peer.is_stalled
                    || self.probes.lock().get(&peer.node.0).is_some_and(is_late)
            };
            if is_late(&self.commit)
                || !self.liveness.has_quorum()
                || self.liveness.peers().iter().any(has_trouble)
                || self.applied.read(State::next_deadline).is_some()
            {
                self.peers.activity().note();
            }
        }
    }

    async fn commit_canaries(&self) {
        loop {
            let canary = self.commit.begin();
            let log_id = loop {
                // Propose the test entry only while there is a quorum. Otherwise it could not commit, and the
                // retries would only fill the leader's log.
                if self.liveness.has_quorum()
                    && let Ok((log_id, _)) = self.proposals.propose(Command::Canary).await
                {
                    break log_id;
                }
                sleep(RETRY_INTERVAL).await;
            };
            self.applied.wait_for(log_id.index).await;
            drop(canary);
            *self.applied_at.lock() = Some(Instant::now());
            self.pause().await;
        }
    }

    /// Waits until the next canary or probe is due.
    async fn pause(&self) {
        let began_at = Instant::now();
        sleep(INTERVAL).await;
        while self.is_idle() && began_at.elapsed() < IDLE_CHECK_INTERVAL {
            sleep(INTERVAL).await;
        }
    }

    async fn probe(&self, peer: u64) {
        let pending = &Pending::default();
        self.probes.lock().insert(peer, pending.clone());
        // The pending probe is kept outside the loop, so that a reconnect does not reset the probe's age.
        let mut unanswered = None;
        loop {
            unanswered.get_or_insert_with(|| pending.begin());
            if self.is_reachable(peer) {
                let Err(error) = self.probe_on_one_stream(peer, pending, &mut unanswered).await;
                debug!(node_id = peer, error = %chain(&error), "failed to probe a peer; retrying");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn keep_spares(&self, peer: u64) {
        loop {
            let began_at = Instant::now();
            let failure = match self.peers.link(peer) {
                Ok(link) if self.is_reachable(peer) => link.renew_spares().await.err(),
                _ => None,
            };
            {
                let mut unconnectable = self.unconnectable.lock();
                let since = unconnectable.remove(&peer).map_or(began_at, |(since, _)| since);
                unconnectable.extend(failure.map(|error| (peer, (since, chain(&error).to_string()))));
            }
            sleep(INTERVAL).await;
        }
    }

    fn is_reachable(&self, peer: u64) -> bool {
        self.liveness.peers().iter().any(|status| status.node.0 == peer && status.is_reachable)
    }

    async fn probe_on_one_stream(
        &self,
        peer: u64,
        pending: &Pending,
        unanswered: &mut Option<Operation>,
    ) -> Result<Infallible, PeerStreamError> {
        // Probes have a stream of their own, because a lost probe would delay all messages behind it.
        let mut probes = self.peers.link(peer)?.connect::<pb::Probe>(pb::PeerStream::Probes).await?;
        loop {
            probes.send(pb::Probe { padding: peer_stream::padding() }).await?;
            probes.next().await.ok_or(PeerStreamError::Closed)??;
            *unanswered = None;
            self.pause().await;
            *unanswered = Some(pending.begin());
        }
    }

    /// The checks that are overdue. The liveness thread calls this, so it must not block.
    pub(super) fn stalls(&self) -> Stalls {
        let stalled_after = self.identity.timeouts.now().stalled_after();
        let probes = self.probes.lock();
        let probes = probes.iter().filter(|(_, probe)| probe.age() >= stalled_after);
        Stalls {
            commit: self.commit.age() >= stalled_after,
            sync: self.store.sync_times.pending.age() >= stalled_after,
            probes: probes.map(|(peer, _)| *peer).collect(),
        }
    }

    /// Why this node cannot commit reliably now, in one sentence. Returns `None` if it is not stalled.
    #[must_use]
    pub(super) fn stalled_because(&self) -> Option<String> {
        let stalls = self.stalls();
        let seconds = |pending: &Pending| pending.age().as_secs();
        if stalls.sync {
            let seconds = seconds(&self.store.sync_times.pending);
            let dir = self.store.data_dir.display();
            Some(format!("a sync of its log has not returned for {seconds} s: check the disk of {dir}"))
        } else if !self.liveness.has_quorum() || self.voting.recovery().is_some() {
            // Report nothing here. A lost quorum or a recovery already explains the stalled canary, and is
            // reported separately.
            None
        } else if stalls.commit {
            Some(format!(
                "its test commit has not returned for {} s although heartbeats arrive: check the disks of the nodes, and the MTU of the network between them",
                seconds(&self.commit)
            ))
        } else {
            self.age().is_none().then(|| "its first test commit has not returned yet".to_owned())
        }
    }

    /// One finding for each running peer that this node's probes or new connections do not reach.
    #[must_use]
    pub(super) fn broken_links(&self) -> Vec<Finding> {
        let stalled = self.stalls().probes;
        let runs = |peer: NodeId| self.liveness.is_reachable_from_some_node(peer);
        let peers = self.liveness.peers().into_iter();
        let broken =
            peers.filter(|peer| stalled.contains(&peer.node.0) && !peer.is_recovering && runs(peer.node));
        let sentence = |peer: NodeId| {
            let text = format!(
                "its full-size packets do not reach node {peer}, so these two cannot go on without the others: check that the firewall admits the sidecar's port, then the MTU"
            );
            Finding { peer_id: Some(peer.0), ..Topic::Replication.finding(text) }
        };
        let stalled_after = self.identity.timeouts.now().stalled_after();
        let unconnectable = self.unconnectable.lock().clone().into_iter();
        let refused = unconnectable.filter(|(peer, (since, _))| {
            since.elapsed() >= stalled_after && !stalled.contains(peer) && self.is_reachable(*peer)
        });
        let refused = refused.map(|(peer, (_, why))| {
            let text = format!(
                "it cannot make a new connection to node {peer} ({why}), so these two depend on their old ones: check that the firewall admits the sidecar's port"
            );
            // A failover uses the spare connections, unless they break too.
            Finding { peer_id: Some(peer), is_doubt: true, ..Topic::Replication.finding(text) }
        });
        broken.map(|peer| sentence(peer.node)).chain(refused).collect()
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let age = |pending: &Pending| ConstGauge::new(pending.age().as_secs_f64());
        let help = "How long this node's current test commit has been pending";
        registry.register("canary_pending_seconds", help, age(&self.commit));
        let help = "Age of the oldest Raft log entry that this node has not yet synced to disk";
        registry.register("log_sync_pending_seconds", help, age(&self.store.sync_times.pending));
    }
}
