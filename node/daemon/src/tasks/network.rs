//! Tests the connections to the other file servers over the clients' network, because no node can test its
//! own reachability from outside.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use health::probe::{CheckResult, Probe};
use health::{Check, Found, Impact, Reading, Topic};
use smb_service::checks::rehearsal;
use statedb::NodeId;
use tokio::time::sleep;

use super::exchange::INTERVAL;
use crate::parts::Parts;

/// The address at which another node's `smbd` accepts clients.
#[derive(Clone, Copy, PartialEq)]
struct SmbPeer {
    node_id: u64,
    address: SocketAddr,
    /// Whether it is a public address, from which a firewall or a separate network may keep other servers.
    is_public: bool,
}

/// Repeats the test. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    parts.smbd.observations.expect(Check::Network, Instant::now());
    parts.reach_peers().await;
}

impl Parts {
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
            // Every connection makes `smbd` fork, so each node gets only one in an interval, from any peer.
            let pause =
                if has_failed { INTERVAL } else { Check::Network.interval() * nodes.len().max(1) as u32 };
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
            let untried = self.untried_addresses(unreached.filter(|peer| peer.is_public), &mut clients_at);
            let results = results.into_iter().filter(|(peer, _)| {
                current.contains(peer)
                    && ((works_anywhere && is_one_site && !peer.is_public)
                        || have_worked.contains(&peer.address))
            });
            let mut reaches = BTreeMap::new();
            let outbound = results.clone().map(|(_, works)| works).max();
            results.for_each(|(peer, works)| *reaches.entry(peer.node_id).or_insert(true) &= works);
            let found = Found {
                impact: Some(self.impact(outbound, &mut was_reached)),
                reading: Some(Reading::Reaches(reaches)),
                ..Found::texts(Topic::Untried, untried)
            };
            self.smbd.observations.record(Check::Network, began_at, found);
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

    /// Names the public addresses that this node has never reached, unless their holders have gained a
    /// client since. `clients_at` has the last number of clients for each address, or `None` after such a
    /// gain.
    fn untried_addresses<'a>(
        &self,
        unreached: impl Iterator<Item = &'a SmbPeer>,
        clients_at: &mut BTreeMap<SocketAddr, Option<u64>>,
    ) -> Vec<String> {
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
        texts
    }

    /// Judges the test connections in both directions. If only the inbound test connections fail, a firewall
    /// on this node may still admit clients. That is a fault only if they have worked before, and while the
    /// node serves no request.
    fn impact(&self, outbound: Option<bool>, was_reached: &mut bool) -> Impact {
        let here = self.raft.id();
        let reports = self.reports.current().of_nodes;
        let inbound = reports.values().filter_map(|received| received.report.reaches.get(&here.0)).max();
        *was_reached |= inbound == Some(&true);
        let is_shut = *was_reached && !self.smbd.demands.has_recent_request(&Probe::Network);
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
        Impact::new(result, reason)
    }

    /// The fixed and public addresses of each peer's `smbd`. The list is empty while this node's own `smbd`
    /// does not answer.
    fn peer_addresses(&self) -> Vec<SmbPeer> {
        let answers = self.smbd.observations.reading(Check::Reach).is_some();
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
}
