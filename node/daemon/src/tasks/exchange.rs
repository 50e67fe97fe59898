//! Periodically collects the reports of all nodes, and passes them to [`verdict`].
//!
//! The exchange of reports deliberately runs on the thread that handles requests, and not on the heartbeat
//! thread. If a node's request handling hangs, the node therefore sends no report, and does not count as
//! healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use health::Verdict;
use health::preference::Yield;
use proto::pb::ops::v1 as pb;
use smb_service::checks::rehearsal;
use smb_service::service::ClusterResults;
use statedb::{Command, DurableFileId, NodeId, Observation, ObservationKind, ShareName};
use steering::public_addresses::Turn;
use support::checks::{Check, CheckResult, Probe};
use support::health_warning::Topic;
use support::tasks;
use tokio::time::sleep;

use super::parts::Parts;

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
    /// Whether it is a public address, from which a firewall or a separate network may keep other servers.
    is_public: bool,
}

/// Periodically collects the status reports of all nodes, and tests the connections to the other file
/// servers. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    let exchange = async {
        loop {
            crate::telemetry::learn_names(parts.raft.members().entries());
            parts.exchange_reports().await;
            parts.count_opens().await;
            let verdict = parts.verdict();
            parts.pass_on_verdict(&verdict);
            parts.note_never_durable(verdict.nodes.len());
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
        self.remember_never_durable(&reports);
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
        let (mut have_worked, mut clients_at) = (BTreeSet::new(), BTreeMap::new());
        let mut was_reached = false;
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
            let nodes = BTreeSet::from_iter(peers.iter().map(|peer| peer.node_id));
            let pause = if has_failed { INTERVAL } else { REACH_INTERVAL * nodes.len().max(1) as u32 };
            let works_anywhere = results.iter().any(|(_, works)| *works)
                || self
                    .reports
                    .current()
                    .of_nodes
                    .values()
                    .any(|received| received.report.reaches.values().any(|works| *works));
            let is_one_site = self.config.samba.as_ref().is_some_and(|samba| samba.dfs.is_none());
            let current = self.peer_addresses();
            let unreached =
                peers.iter().filter(|it| current.contains(it) && !have_worked.contains(&it.address));
            self.note_untried_addresses(unreached.filter(|peer| peer.is_public), &mut clients_at);
            let results = results.into_iter().filter(|(peer, _)| {
                current.contains(peer)
                    && ((works_anywhere && is_one_site && !peer.is_public)
                        || have_worked.contains(&peer.address))
            });
            let mut reaches = BTreeMap::new();
            let outbound = results.clone().map(|(_, works)| works).max();
            results.for_each(|(peer, works)| *reaches.entry(peer.node_id).or_insert(true) &= works);
            self.note_network(began_at, outbound, &mut was_reached);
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

    /// Reports the public addresses that this node has never reached, unless their holders have gained a
    /// client since. `clients_at` has the last number of clients for each address, or `None` after such a
    /// gain.
    fn note_untried_addresses<'a>(
        &self,
        unreached: impl Iterator<Item = &'a SmbPeer>,
        clients_at: &mut BTreeMap<SocketAddr, Option<u64>>,
    ) {
        let reports = self.reports.current().of_nodes;
        let mut texts = Vec::new();
        for SmbPeer { node_id, address, .. } in unreached {
            let now = reports.get(&NodeId(*node_id)).map(|received| received.report.clients);
            let last = clients_at.entry(*address).or_insert(now.or(Some(u64::MAX)));
            *last = last.and_then(|last| now.map_or(Some(last), |now| (now <= last).then_some(now)));
            if last.is_some() {
                texts.push(format!(
                    "neither it nor a new client has connected to the public address {} of node {node_id}: check the firewall there",
                    address.ip()
                ));
            }
        }
        self.untried_addresses.set(texts);
    }

    /// Records the result of the network probe. If only the inbound test connections fail, a firewall on this
    /// node may still admit clients. That is a fault only if they have worked before, and while the node
    /// serves no request.
    fn note_network(&self, began_at: Instant, outbound: Option<bool>, was_reached: &mut bool) {
        let here = self.raft.id();
        let reports = self.reports.current().of_nodes;
        let inbound = reports.values().filter_map(|received| received.report.reaches.get(&here.0)).max();
        *was_reached |= inbound == Some(&true);
        let is_shut = *was_reached && !self.smbd.checks.has_recent_request(&Probe::Network);
        let (result, reason) = match (outbound, inbound) {
            (Some(true), Some(false)) if is_shut => (
                CheckResult::RefusesNewcomers,
                "the other file servers cannot connect to its SMB port, and it serves no request",
            ),
            (Some(true), _) => (CheckResult::Works, ""),
            (Some(false), Some(false)) => (
                CheckResult::Fails,
                "no packet passes between it and the other file servers in the network of the clients",
            ),
            _ => (CheckResult::Unspecified, ""),
        };
        self.smbd.checks.note(Probe::Network, began_at, result, reason);
    }

    /// The fixed and public addresses of each peer's `smbd`. The list is empty while this node's own `smbd`
    /// does not answer.
    fn peer_addresses(&self) -> Vec<SmbPeer> {
        let answers = self.smbd.rehearsals.own.borrow().smb_address.is_some();
        let listed = self.addresses.get();
        let here = self.raft.id();
        // The sites need no connection between their SMB ports.
        let is_near = |node| node != here && self.raft.read(|state| state.are_at_one_site(node, here));
        let mut peers = Vec::new();
        for (node, received) in self.reports.current().of_nodes {
            let fixed = received.report.smb_address.parse::<SocketAddr>().ok();
            let Some(fixed) = fixed.filter(|_| answers && is_near(node)) else { continue };
            peers.push(SmbPeer { node_id: node.0, address: fixed, is_public: false });
            let settled = &received.report.settled_addresses;
            for entry in listed.iter().filter(|entry| settled.contains(&entry.address.to_string())) {
                let address = SocketAddr::new(entry.address, fixed.port());
                peers.push(SmbPeer { node_id: node.0, address, is_public: true });
            }
        }
        peers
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
    pub(super) fn pass_on_verdict(&self, verdict: &Verdict) {
        let here = self.raft.id().0;
        let Some(own) = verdict.nodes.iter().find(|node| node.node_id == here) else { return };
        let yields = self.reports.able_nodes.lock().update(&verdict.nodes, own, verdict.is_failing_over());
        self.own_addresses.set_turn(match yields {
            _ if self.config.samba.is_none() => Turn::First,
            Some(Yield::Faulty) => Turn::Last,
            Some(Yield::Unconfirmed) => Turn::Third,
            None if verdict.is_last_resort(own) => Turn::Second,
            None => Turn::First,
        });
        if let Some(service) = self.smb_service.get() {
            let near = verdict.nodes.iter().filter(|node| health::are_at_one_site(node, own));
            let servers = near.filter(|node| node.report.as_ref().is_some_and(|it| it.has_samba));
            let ahead_ms = servers.map(|node| node.clock_ahead_ms).fold(0, i64::min);
            let checks = own.report.iter().flat_map(|report| &report.checks);
            let has_fault = checks
                .filter_map(|it| Check::of_report(it, Duration::ZERO))
                .any(|it| it.is_fault() && it.has_worked);
            service.set_report_requests(has_fault || Verdict::may_fail_clients(own));
            service.note_slowest_clock(Duration::from_millis(ahead_ms.unsigned_abs()));
        }
        let differences = self.reports.current().differences;
        let shares_of = |topics: &[Topic]| {
            let found = differences.iter().filter(|it| topics.iter().any(|topic| topic.is_of(&it.finding)));
            found.flat_map(|difference| &difference.subjects).map(|share| ShareName::new(share)).collect()
        };
        let of_users = differences.iter().filter(|difference| difference.kind == rehearsal::UNIX_IDS.what);
        let others = || {
            verdict.nodes.iter().filter(|node| node.node_id != here).filter_map(|node| node.report.as_ref())
        };
        let results = ClusterResults {
            is_reached: others().any(|report| report.reaches.get(&here) == Some(&true)),
            differing_shares: shares_of(&[Topic::ShareDiffers, Topic::Mount]),
            differing_users: of_users.flat_map(|difference| difference.subjects.clone()).collect(),
            local_shares: shares_of(&[Topic::LocalShare]),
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

    /// Keeps the counts for [`Self::note_never_durable`]. Each exchange does so, because a failover must not
    /// report fewer opens than the status has just shown.
    fn remember_never_durable(&self, reports: &BTreeMap<NodeId, pb::NodeReport>) {
        self.raft.read(|state| {
            let as_of = state.applied().map_or(0, |log_id| log_id.index);
            let serving =
                reports.iter().filter(|(id, _)| state.is_service_up(**id) && !state.is_drained(**id));
            let counts = serving.map(|(id, report)| (*id, (as_of, report.non_durable_count)));
            self.reports.never_durable.lock().extend(counts);
        });
    }

    /// Adds to each of the `newest` failovers how many files were open on its node without a replicated
    /// handle. Only the node's last report says so.
    fn note_never_durable(&self, newest: usize) {
        let newest = Vec::from_iter(self.raft.applied.history().failovers().take(newest));
        for failover in newest.iter().filter(|it| it.job.is_none() && self.smbd.replica.is_leader()) {
            let id = NodeId(failover.died.unwrap_or_default().node_id);
            let mut counts = self.reports.never_durable.lock();
            if counts.get(&id).is_some_and(|(as_of, _)| *as_of < failover.id)
                && let Some((_, opens @ 1..)) = counts.remove(&id)
            {
                let kind = ObservationKind::NeverDurable { opens };
                let command =
                    Command::Observe(Observation { failover: failover.id, node: self.raft.id(), kind });
                let raft = Arc::clone(&self.raft);
                tasks::spawn(
                    "never-durable",
                    async move { drop(raft.propose_until_answered(command).await) },
                );
            }
        }
    }
}
