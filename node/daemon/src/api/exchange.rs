//! Periodically collects the reports of all nodes, and passes them to [`verdict`].
//!
//! The exchange of reports deliberately runs on the thread that handles requests, and not on the heartbeat
//! thread. If a node's request handling hangs, the node therefore sends no report, and does not count as
//! healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::liveness::PeerStatus;
use cluster::members::{Member, Standing};
use proto::pb::ops::v1 as pb;
use proto::pb::smb::v1::RemediationStep;
use smb_service::checks::rehearsal;
use smb_service::service::ClusterResults;
use statedb::{DurableFileId, Millis, Node, NodeId, NodeState, Owner, ShareName, State};
use steering::public_addresses::are_all_active;
use steering::public_addresses::config::key;
use support::checks::{CheckResult, Probe};
use support::health_warning::Topic;
use support::os;
use tokio::time::sleep;
use verdict::facts::Difference;
use verdict::{Evidence, Verdict};

use super::parts::Parts;
use super::reports::{Current, Received};

/// The pause between two exchanges.
const INTERVAL: Duration = Duration::from_millis(500);

/// The pause between two exchanges while the cluster is idle and its handles are protected.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum pause between two exchanges, so that frequent status requests cannot overload the nodes.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// How often, on average, each node's `smbd` gets a test connection from a peer. Every connection makes
/// `smbd` fork.
const REACH_INTERVAL: Duration = Duration::from_secs(7);

/// The address at which another node's `smbd` accepts clients.
#[derive(Clone, Copy, PartialEq)]
struct SmbPeer {
    node_id: u64,
    address: SocketAddr,
}

/// Periodically collects the status reports of all nodes, and tests the connections to the other file
/// servers. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    let exchange = async {
        loop {
            crate::telemetry::learn_names(parts.raft.members().entries());
            parts.exchange_reports().await;
            let verdict = parts.verdict();
            parts.pass_on_verdict(&verdict);
            let is_calm = verdict.failure_tolerance > 0 && parts.raft.canaries.is_idle();
            sleep(if is_calm { IDLE_INTERVAL } else { INTERVAL }).await;
        }
    };
    tokio::join!(exchange, parts.reach_peers());
}

impl Parts {
    /// Asks all nodes for their reports, unless the last exchange ended less than [`INTERVAL_MIN`] ago.
    ///
    /// That limit does not apply if this node's facts (the values that must be equal on all nodes) have
    /// changed. The verdict uses this node's probe results at once, but facts are compared only during an
    /// exchange. It could otherwise count a probe as passed although its facts differ from the peers'.
    pub(super) async fn exchange_reports(&self) {
        let mut exchanged_at = self.reports.exchanged_at.lock().await;
        let here = NodeId(self.config.node.id);
        if !self.has_new_facts() && exchanged_at.is_some_and(|at| at.elapsed() < INTERVAL_MIN) {
            return;
        }
        let asked_at = Instant::now();
        let peers = self.raft.peer_client();
        let asked = peers.reachable().map(async |node| {
            let report = self.report_of(node).await;
            self.reports.note_response_time(node, asked_at.elapsed());
            Some((node, report?))
        });
        let mut reports = BTreeMap::from_iter(futures::future::join_all(asked).await.into_iter().flatten());
        reports.insert(here, self.report(Some(self.reports.facts_version(here))));
        self.reports.replace(reports, asked_at).await;
        *exchanged_at = Some(Instant::now());
    }

    /// Whether this node's facts have changed since they were last compared with those of its peers.
    pub(super) fn has_new_facts(&self) -> bool {
        let (version, _) = self.smbd.survey.facts(|_| false);
        version != self.reports.facts_version(NodeId(self.config.node.id))
    }

    /// Periodically connects to the other file servers over the client network, because no node can test its
    /// own reachability from outside.
    ///
    /// A firewall may separate the servers on purpose. We therefore report a failed connection in only two
    /// cases: we have reached that peer before, or the servers are all at one site and some other test
    /// connection between them works.
    ///
    /// Each round tests all peers at once. The results in this node's report therefore also show whether its
    /// own network link was working.
    async fn reach_peers(&self) {
        let mut have_worked = BTreeSet::new();
        loop {
            let peers = self.peer_addresses();
            let failures = self.failures_of_peers();
            let began_at = Instant::now();
            let tried = peers.iter().map(async |peer| (*peer, rehearsal::is_reachable(peer.address).await));
            let results = futures::future::join_all(tried).await;
            have_worked.extend(results.iter().filter(|(_, works)| *works).map(|(peer, _)| peer.address));
            if results.iter().any(|(_, works)| !works) {
                // A test connection has failed. Wait for fresh reports before blaming the network, because
                // they may show that the peer's `smbd` has simply stopped.
                sleep(2 * INTERVAL).await;
                self.exchange_reports().await;
            }
            // If a peer that used to be reachable has failed the test, repeat the test soon, so that clients
            // are not moved because of an outdated result.
            let has_failed =
                results.iter().any(|(peer, works)| !works && have_worked.contains(&peer.address));
            let pause = if has_failed { INTERVAL } else { REACH_INTERVAL * peers.len().max(1) as u32 };
            let works_anywhere = results.iter().any(|(_, works)| *works)
                || self
                    .reports
                    .current()
                    .of_nodes
                    .values()
                    .any(|received| received.report.reaches.values().any(|works| *works));
            let is_one_site = self.config.samba.as_ref().is_some_and(|samba| samba.dfs.is_none());
            let current = self.peer_addresses();
            let results = results.into_iter().filter(|(peer, _)| {
                current.contains(peer)
                    && ((works_anywhere && is_one_site) || have_worked.contains(&peer.address))
            });
            let reaches = results.map(|(peer, works)| (peer.node_id, works)).collect();
            self.note_network(began_at, &reaches);
            self.smbd.rehearsals.own.send_modify(|own| own.reaches = reaches);
            // Sleep until the next test is due. Wake early if a peer's address changes, or if the peers
            // report a different set of failed test connections. A node counts as unreachable only once all
            // its peers have failed to reach it, so the other nodes need our result soon.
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

    /// Records the result of the network probe. The probe fails only if both the outbound and the inbound
    /// test connections fail. Inbound failures alone are not enough, because they also occur if a firewall on
    /// this node admits only clients.
    fn note_network(&self, began_at: Instant, reaches: &BTreeMap<u64, bool>) {
        let here = self.raft.id();
        let reports = self.reports.current().of_nodes;
        let inbound = reports.values().filter_map(|received| received.report.reaches.get(&here.0)).max();
        let (result, reason) = match (reaches.values().max(), inbound) {
            (Some(true), _) => (CheckResult::Works, ""),
            (Some(false), Some(false)) => (
                CheckResult::Fails,
                "no packet passes between it and the other file servers in the network of the clients",
            ),
            _ => (CheckResult::Unspecified, ""),
        };
        self.smbd.checks.note(Probe::Network, began_at, result, reason);
    }

    /// The address of each peer's `smbd`. The list is empty while this node's own `smbd` does not answer.
    fn peer_addresses(&self) -> Vec<SmbPeer> {
        let answers = self.smbd.rehearsals.own.borrow().smb_address.is_some();
        let peers = self
            .reports
            .current()
            .of_nodes
            .into_iter()
            .filter(|(node, _)| answers && *node != self.raft.id());
        peers
            .filter_map(|(node, received)| {
                Some(SmbPeer { node_id: node.0, address: received.report.smb_address.parse().ok()? })
            })
            .collect()
    }

    /// Returns the ids of the nodes for which at least one of our peers reports a failed test connection to
    /// `smbd`.
    fn failures_of_peers(&self) -> BTreeSet<u64> {
        let peers = self.reports.current().of_nodes.into_iter().filter(|(node, _)| *node != self.raft.id());
        peers
            .flat_map(|(_, received)| received.report.reaches)
            .filter(|(_, works)| !works)
            .map(|(node, _)| node)
            .collect()
    }

    /// Passes results from the nodes' reports to the local components that act on them: the manager of the
    /// public addresses, the takeover rehearsals and `clusterd`.
    fn pass_on_verdict(&self, verdict: &Verdict) {
        let here = self.raft.id().0;
        let Some(own) = verdict.nodes.iter().find(|node| node.node_id == here) else { return };
        self.own_addresses.set_last_resort(self.config.samba.is_some() && verdict.is_last_resort(own));
        if let Some(service) = self.smb_service.get() {
            let servers =
                verdict.nodes.iter().filter(|node| node.report.as_ref().is_some_and(|it| it.has_samba));
            let ahead_ms = servers.map(|node| node.clock_ahead_ms).fold(0, i64::min);
            service.note_slowest_clock(Duration::from_millis(ahead_ms.unsigned_abs()));
        }
        let differences = self.reports.current().differences;
        let shares_of = |topic: Topic| {
            let of_topic = differences.iter().filter(|difference| topic.is_of(&difference.finding));
            of_topic.flat_map(|difference| &difference.subjects).map(|share| ShareName::new(share)).collect()
        };
        let others = || {
            verdict.nodes.iter().filter(|node| node.node_id != here).filter_map(|node| node.report.as_ref())
        };
        let results = ClusterResults {
            is_reached: others().any(|report| report.reaches.get(&here) == Some(&true)),
            differing_shares: shares_of(Topic::Share),
            local_shares: shares_of(Topic::LocalShare),
            failed_handles: others()
                .flat_map(|report| report.failed_handles.clone())
                .map(DurableFileId)
                .collect(),
            own_handles: others().flat_map(|report| report.own_handles.clone()).collect(),
        };
        if *self.smbd.rehearsals.of_cluster.borrow() != results {
            self.smbd.rehearsals.of_cluster.send_replace(results);
        }
        if let Some(clusterd) = &self.smbd.clusterd {
            let is_unhealthy = |node: &&pb::NodeStatus| {
                let mut checks = node.report.iter().flat_map(|report| &report.checks);
                checks.any(|check| {
                    matches!(
                        check.result(),
                        CheckResult::Fails | CheckResult::Hangs | CheckResult::RefusesNewcomers
                    )
                })
            };
            clusterd
                .unhealthy
                .send_replace(verdict.nodes.iter().filter(is_unhealthy).map(|node| node.node_id).collect());
        }
    }

    /// The nodes that could take over clients now.
    pub(crate) fn able_to_take_over(&self) -> Vec<NodeId> {
        self.verdict().able().map(NodeId).collect()
    }

    /// Computes the verdict from the newest reports, without waiting for any node.
    pub(super) fn verdict(&self) -> Verdict {
        let Current { of_nodes: reports, differences } = self.reports.current();
        self.verdict_of(reports, &differences)
    }

    /// Computes the verdict, but omits details about user accounts. This version is for callers that
    /// authenticate with a node certificate. Such a caller may be a node that only votes, and file servers do
    /// not trust those nodes.
    pub(super) fn verdict_without_accounts(&self) -> Verdict {
        let Current { of_nodes: reports, differences } = self.reports.current();
        self.verdict_of(reports, &Vec::from_iter(differences.iter().map(super::privacy::without_accounts)))
    }

    fn verdict_of(&self, mut reports: BTreeMap<NodeId, Received>, differences: &[Difference]) -> Verdict {
        let liveness = self.raft.liveness();
        let members = self.raft.members();
        let peers = liveness.peers();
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
        self.fill_in_takeovers(&mut nodes);
        Verdict::of(Evidence {
            nodes,
            has_quorum: liveness.has_quorum(),
            are_all_active: self.raft.read(are_all_active),
            disk_sync_max: self.raft.timeouts().now().disk_sync_max(),
            differences,
            awaits_readings: self.reports.awaits_readings(),
            free_addresses,
            unix_ms: os::unix_ms(),
        })
    }

    /// Sets `took_over_unix_ms` for each of `nodes`. This is the last time at which the node took over
    /// another node's clients without losing a handle.
    fn fill_in_takeovers(&self, nodes: &mut [pb::NodeStatus]) {
        let has_worked = |failover: &pb::Failover| {
            [failover.waiting, failover.lost, failover.refused, failover.not_durable] == [0; 4]
        };
        for failover in self.raft.applied.history().failovers().filter(has_worked) {
            let from = failover.died.unwrap_or_default().node_id;
            for step in
                failover.steps.iter().filter(|step| step.kind() == pb::FailoverStepKind::LastReclaimed)
            {
                let to = nodes
                    .iter_mut()
                    .filter(|node| Some(node.node_id) == step.node_id && node.node_id != from);
                to.for_each(|to| to.took_over_unix_ms = to.took_over_unix_ms.max(Some(step.unix_ms)));
            }
        }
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
        let sync = peer.map_or(self.raft.store().sync_time(), |peer| peer.sync);
        let is_reachable = peer.is_none_or(|peer| peer.is_reachable);
        let in_force = state.step_in_force(id);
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
            // A node that an operator has drained is not unhealthy, even if remediation had to end `smbd` to
            // finish the drain.
            is_unhealthy: node
                .is_some_and(|node| node.is_unhealthy || (in_force.is_some() && node.drained_at.is_none())),
            remedy: in_force.map_or(0, |in_force| RemediationStep::from(in_force.step).into()),
            remedy_reason: in_force.map(|in_force| in_force.reason.to_string()).unwrap_or_default(),
            held_back: state.remediation(id).map(|record| record.held_back.to_string()).unwrap_or_default(),
            serves_shares: state.shares().any(|(_, serving)| serving.node == id),
            response_ms: Millis::from(self.reports.response_time(id)).0,
            public_addresses: self.addresses_at(state, Some(id)),
            ..pb::NodeStatus::default()
        }
    }

    /// The public addresses that `node` holds, or the unassigned ones for `None`.
    fn addresses_at(&self, state: &State, node: Option<NodeId>) -> Vec<String> {
        let list = self.addresses.get();
        let configured = list.iter().map(|address| key(&address.address));
        let there = configured.filter(|address| state.address_owner(address).map(|owner| owner.node) == node);
        there.map(|address| address.to_string()).collect()
    }
}

/// Counts the opens whose clients are connected through node `id`. The count includes the opens of the node's
/// earlier, dead SMB services (`dead_incarnations`), until the failover has turned those opens into orphans.
fn connected_through(state: &State, id: NodeId, node: &Node) -> usize {
    let incarnations = node.dead_incarnations.keys().chain([&node.incarnation]).collect::<BTreeSet<_>>();
    let held = incarnations.into_iter().map(|incarnation| Owner { node: id, incarnation: *incarnation });
    held.map(|owner| state.open_counts(owner).connected).sum()
}
