//! Periodically collects the reports of all nodes, and passes them to [`verdict`].
//!
//! The exchange runs on the request thread, not on the heartbeat thread. So a node whose requests hang sends
//! no report, and does not count as healthy.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::history::opens_of;
use cluster::liveness::PeerStatus;
use cluster::members::{Member, Standing};
use proto::pb::ops::v1 as pb;
use smbd::checks::rehearsal;
use statedb::{ClusterVersion, Command, Millis, Node, NodeId, NodeState, Owner, State};
use steering::public_addresses::are_all_active;
use steering::public_addresses::config::key;
use support::health_warning::Topic;
use support::os;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use verdict::sickness::{Health, Sickness};
use verdict::{Evidence, Verdict};

use super::parts::Parts;
use super::reports::Received;

/// The pause between two exchanges.
const INTERVAL: Duration = Duration::from_millis(500);

/// The minimum pause between two exchanges, so that frequent status requests cannot overload the nodes.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// How often one of its peers connects to a node's `smbd`, which then forks.
const REACH_INTERVAL: Duration = Duration::from_secs(7);

/// Keeps the reports current, and drains this node while it is sick. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    let mut sickness = Sickness::default();
    let exchange = async {
        loop {
            crate::telemetry::learn_names(parts.raft.members().entries());
            parts.exchange_reports().await;
            parts.follow_health(&mut sickness).await;
            sleep(INTERVAL).await;
        }
    };
    tokio::join!(exchange, parts.reach_peers());
}

impl Parts {
    /// Asks all nodes for their reports, unless the last exchange ended less than [`INTERVAL_MIN`] ago.
    pub(super) async fn exchange_reports(&self) {
        let mut exchanged_at = self.reports.exchanged_at.lock().await;
        if exchanged_at.is_some_and(|at| at.elapsed() < INTERVAL_MIN) {
            return;
        }
        let (here, asked_at) = (NodeId(self.config.node.id), Instant::now());
        let mut reports = self.raft.peer_client().reports(|node| self.reports.facts_version(node)).await;
        reports.insert(here, self.report(Some(self.reports.facts_version(here))));
        self.reports.replace(reports, asked_at).await;
        *exchanged_at = Some(Instant::now());
    }

    /// Connects to the peers through the network of the clients, which no node can try for itself. A firewall
    /// may keep servers apart, so a way can fail only if it has worked, or another one works within one site.
    ///
    /// All peers are tried at once, so a report also shows whether this node's own link has worked.
    async fn reach_peers(&self) {
        let mut have_worked = BTreeSet::new();
        loop {
            let (peers, failures) = (self.peer_addresses(), self.failures_of_peers());
            let tried = peers.iter().map(async |peer| (*peer, rehearsal::is_reachable(peer.1).await));
            let results = futures::future::join_all(tried).await;
            have_worked.extend(results.iter().filter(|(_, works)| *works).map(|((_, address), _)| *address));
            if results.iter().any(|(_, works)| !works) {
                // By then, the peer has reported an smbd that has stopped.
                sleep(2 * INTERVAL).await;
            }
            // An old failure must not move clients.
            let has_failed =
                results.iter().any(|((_, address), works)| !works && have_worked.contains(address));
            let pause = if has_failed { INTERVAL } else { REACH_INTERVAL * peers.len().max(1) as u32 };
            let works_anywhere = results.iter().any(|(_, works)| *works)
                || self.reports.current().0.values().any(|it| it.report.reaches.values().any(|it| *it));
            let is_one_site = self.config.samba.as_ref().is_some_and(|it| it.dfs.is_none());
            let current = self.peer_addresses();
            let results = results.into_iter().filter(|(peer, _)| {
                current.contains(peer) && ((works_anywhere && is_one_site) || have_worked.contains(&peer.1))
            });
            let reaches = results.map(|((node, _), works)| (node, works)).collect();
            self.smbd.rehearsals.shared.send_modify(|it| it.reaches = reaches);
            // A failure counts only when all peers have confirmed it, so it is tried at once.
            let due_at = Instant::now() + pause;
            loop {
                sleep(INTERVAL).await;
                let has_news = self.peer_addresses() != peers || self.failures_of_peers() != failures;
                if has_news || Instant::now() >= due_at {
                    break;
                }
            }
        }
    }

    /// Where the `smbd` of each peer answers. Empty while this node's own does not.
    fn peer_addresses(&self) -> Vec<(u64, SocketAddr)> {
        let answers = self.smbd.rehearsals.shared.borrow().smb_address.is_some();
        let peers =
            self.reports.current().0.into_iter().filter(|(node, _)| answers && *node != self.raft.id());
        peers.filter_map(|(node, it)| Some((node.0, it.report.smb_address.parse().ok()?))).collect()
    }

    /// The nodes that a peer has failed to reach.
    fn failures_of_peers(&self) -> BTreeSet<u64> {
        let peers = self.reports.current().0.into_iter().filter(|(node, _)| *node != self.raft.id());
        peers
            .flat_map(|(_, it)| it.report.reaches)
            .filter(|(_, works)| !works)
            .map(|(node, _)| node)
            .collect()
    }

    async fn follow_health(&self, sickness: &mut Sickness) {
        let (verdict, node, replica) = (self.verdict(), self.raft.id(), &self.smbd.replica);
        let Some(own) = verdict.nodes.iter().find(|it| it.node_id == node.0) else { return };
        self.own_addresses.set_last_resort(self.config.samba.is_some() && verdict.is_last_resort(own));
        let reports = || verdict.nodes.iter().filter(|it| it.up).filter_map(|it| it.report.as_ref());
        let suspects = reports().flat_map(|it| it.failed_shares.clone()).collect();
        let has_fault = verdict.nodes.iter().flat_map(|it| &it.steps).any(|step| step.result == "failed");
        let is_reached = reports().any(|it| it.reaches.get(&node.0) == Some(&true));
        self.smbd.rehearsals.shared.send_modify(|it| {
            (it.suspects, it.has_fault) = (suspects, has_fault);
            it.was_reached |= is_reached;
        });
        if let Some(clusterd) = &self.smbd.clusterd {
            let failed = verdict.nodes.iter().filter(|it| it.steps.iter().any(|step| step.faults > 0));
            clusterd.unhealthy.send_replace(failed.map(|it| it.node_id).collect());
        }
        let has_left = replica.read(|state| state.node(node).is_some_and(|it| it.is_sick));
        let health = match verdict.health(own) {
            _ if !verdict.has_quorum || replica.timeouts().version() < ClusterVersion::STORAGE_FENCE => {
                return;
            }
            _ if own.drain.is_some() && !has_left => Health::Good,
            health => health,
        };
        let is_needed = verdict.condition == pb::Condition::NotServing;
        let Some(is_sick) = sickness.next(Instant::now(), health, has_left, is_needed) else { return };
        match is_sick {
            true => warn!(reason = own.obstacles.join("; "), "this node is sick; draining it"),
            false => info!("ending the automatic drain: no other node is healthier"),
        }
        // A drain waits for writes that may never end. The end of smbd leads to the storage fence instead.
        let failed = own.report.as_ref().map_or(0, |it| it.failed_shares.len());
        let lacks_storage = reports().any(|it| it.has_samba && it.failed_shares.len() < failed);
        let (owner, has_clients) = (*self.smbd.lease.owner().borrow(), own.opens > 0);
        if let Some((service, owner)) = self.smb_service.get().zip(owner)
            && is_sick
            && lacks_storage
            && has_clients
            && self.smbd.fences_storage
        {
            service.end(owner);
        }
        // After an error, a later round decides the same.
        let _ = timeout(INTERVAL, replica.propose(Command::SetSick { node, is_sick })).await;
    }

    /// Whether a node has a `clusterd`, running or not, or may still have one.
    pub(super) fn has_clusterd(&self) -> bool {
        let (verdict, was_used) =
            (self.verdict(), self.raft.read(|state| state.databases().cluster().view > 0));
        let reports_it = |report: &pb::NodeReport| report.findings.iter().any(|it| Topic::Clusterd.is_of(it));
        self.smbd.clusterd.is_some()
            || verdict
                .nodes
                .iter()
                .any(|it| it.shares_databases || it.report.as_ref().map_or(was_used, reports_it))
    }

    /// The nodes that could take over clients now.
    pub(crate) fn able_to_take_over(&self) -> Vec<NodeId> {
        self.verdict().able().map(NodeId).collect()
    }

    /// Computes the verdict from the newest reports, without waiting for any node.
    pub(super) fn verdict(&self) -> Verdict {
        let (mut reports, differences) = self.reports.current();
        let liveness = self.raft.liveness();
        let (members, peers) = (self.raft.members(), liveness.peers());
        let (mut nodes, free_addresses) = self.raft.read(|state| {
            let status = |(id, member): (u64, &Member)| {
                let id = NodeId(id);
                let peer = peers.iter().find(|peer| peer.node == id);
                self.node_status(state, id, member, peer, reports.remove(&id))
            };
            (members.active().map(status).collect::<Vec<_>>(), self.addresses_at(state, None))
        });
        if let Some(own) = nodes.iter_mut().find(|node| node.node_id == self.config.node.id) {
            own.report = Some(self.report(None));
        }
        for failover in self.raft.applied.history().failovers().filter(|it| it.reclaimed == opens_of(it)) {
            let from = failover.died.unwrap_or_default().node_id;
            for step in failover.steps.iter().filter(|it| it.kind() == pb::FailoverStepKind::LastReclaimed) {
                let to = nodes.iter_mut().filter(|it| Some(it.node_id) == step.node_id && it.node_id != from);
                to.for_each(|to| to.took_over_unix_ms = to.took_over_unix_ms.max(Some(step.unix_ms)));
            }
        }
        Verdict::of(Evidence {
            nodes,
            has_quorum: liveness.has_quorum(),
            observes: !self.raft.read(State::protects),
            are_all_active: self.raft.read(are_all_active),
            disk_sync_max: self.raft.timeouts().now().disk_sync_max(),
            differences: &differences,
            free_addresses,
            unix_ms: os::unix_ms(),
        })
    }

    /// The status of the node `member`. `peer` is `None` if `member` is the local node.
    fn node_status(
        &self,
        state: &State,
        id: NodeId,
        member: &Member,
        peer: Option<&PeerStatus>,
        received: Option<Received>,
    ) -> pb::NodeStatus {
        let node = state.node(id);
        let down_since_ms = match node.map(|node| node.state) {
            Some(NodeState::Down { since }) => Some(since.0),
            Some(NodeState::Up) | None => None,
        };
        let sync = peer.map_or(self.raft.storage.sync_time(), |peer| peer.sync);
        let is_reachable = peer.is_none_or(|peer| peer.is_reachable);
        pb::NodeStatus {
            node_id: id.0,
            name: member.name.clone(),
            shares_databases: state.databases().cluster().member(id).is_some(),
            is_joining: member.standing == Standing::Joining,
            address: member.address.clone(),
            incarnation: node.map_or(0, |node| node.incarnation.0),
            up: node.is_some_and(|node| node.state == NodeState::Up),
            down_since_ms,
            opens: node.map_or(0, |node| connected_through(state, id, node) as u64),
            is_reachable,
            silent_for_ms: peer.map_or(Some(0), |peer| peer.silent_for.map(|silent| Millis::from(silent).0)),
            sync_us: u64::try_from(sync.as_micros()).unwrap_or(u64::MAX),
            refusal_reason: peer.and_then(|peer| peer.refusal_reason.clone()),
            clock_ahead_ms: received.as_ref().map_or(0, |received| received.clock_ahead_ms),
            report: received.filter(|_| is_reachable).map(|received| received.report),
            reclaimed: self.smbd.history.reclaims.reclaimed_through(id),
            drain: node.and_then(|node| node.drained_at),
            is_sick: node.is_some_and(|node| node.is_sick),
            public_addresses: self.addresses_at(state, Some(id)),
            ..pb::NodeStatus::default()
        }
    }

    /// The public addresses that `node` holds, or the unassigned ones for `None`.
    fn addresses_at(&self, state: &State, node: Option<NodeId>) -> Vec<String> {
        let configured = self.config.cluster.public_addresses.iter().map(|address| key(&address.address));
        let there = configured.filter(|address| state.address_owner(address).map(|owner| owner.node) == node);
        there.map(|address| address.to_string()).collect()
    }
}

/// The number of opens connected through a node. Includes a dead incarnation's opens until they are orphans.
fn connected_through(state: &State, id: NodeId, node: &Node) -> usize {
    let incarnations = node.dead_incarnations.keys().chain([&node.incarnation]).collect::<BTreeSet<_>>();
    let held = incarnations.into_iter().map(|incarnation| Owner { node: id, incarnation: *incarnation });
    held.map(|owner| state.open_counts(owner).connected).sum()
}
