//! Simulations with gray faults, which are lasting faults that heartbeats do not reveal. The verdict (the
//! assessment that `holdfast status` shows) is *green* if it says that the cluster would survive the failure
//! of a node. These runs check that the failover really works whenever the verdict is green.
//!
//! The simulator first lets the faults last for `node_down_after` plus [`NOTICED_WITHIN_MS`], and then
//! watches the verdict of every node. As soon as any verdict is green, the simulator kills a node. The
//! cluster must then keep all handles and serve the clients again. If no verdict turns green, the cluster
//! must still serve the clients, provided that only one fault was injected. In both cases, every healthy node
//! must keep its service lease.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use health::probe::Demands;
use health::{Evidence, Observations, Verdict};
use proto::pb::ops::v1::NodeReport;
use rand::RngExt;
use rand::seq::IteratorRandom;
use statedb::{NodeId, NodeState, Owner};

use super::faults::Fault;
use super::{Node, Summary, UNDISTURBED_MS, World};
use crate::raft::RaftNode;
use crate::simulation::clients::Violation;
use crate::simulation::network::Link;

/// The seeds that each inject a single kind of gray fault. Higher seeds choose one or two faults at random.
pub(in crate::simulation) const GRAY_SEEDS: Range<u64> = 1_000_000..1_000_000 + GRAY.len() as u64;

/// The seed of [`World::run_slow_election`]. It selects the `fast` timing profile.
pub(in crate::simulation) const SLOW_ELECTION_SEED: u64 = GRAY_SEEDS.start - 1;

/// The longest sync in `run_slow_election`: four times the `disk_sync_max` of the `fast` profile.
const SLOW_SYNC_MAX_MS: u64 = 400;

/// The time for `run_slow_election`, in syncs. An election and its first commit take five, and the first
/// candidate can be interrupted before the nodes know how slow the disks are.
const SLOW_ELECTION_SYNCS: u64 = 12;

/// The time that `holdfast status` may take to notice a gray fault, in addition to `node_down_after`. It is
/// made up of the interval between two test commits (canaries), the extra second before a commit counts as
/// stalled, and a margin for message delays and slow clocks.
const NOTICED_WITHIN_MS: u64 = 2400;

/// For how long, and at what interval, the simulator polls the nodes to see whether any of them claims that
/// the cluster can survive a failure.
const WATCHED_FOR_MS: u64 = 2000;
const WATCH_INTERVAL_MS: u64 = 10;

/// How long clients keep making new requests after a node has died.
const BUSY_FOR_MS: u64 = 1000;

/// The clients must get their responses within this time plus three times `node_down_after`. The limit is
/// generous because a node that cannot commit must first notice the stall, step down if it is the leader, and
/// be declared down.
const SERVED_WITHIN_MS: u64 = 6200;

/// The duration of a gray fault, which is longer than a whole run.
const FOR_MS: u64 = 100_000;

/// A kind of gray fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gray {
    /// No fault. In this control case, the status must report that the cluster can survive the failure of a
    /// node.
    None,
    LeaderSendsNoLargePackets,
    LeaderGetsNoLargePackets,
    FollowerDropsLargePackets,
    LargePacketsDroppedBetweenFollowers,
    LinkCutBetweenFollowers,
    DiskOfLeaderHangs,
    DiskOfFollowerHangs,
}

const GRAY: [Gray; 8] = [
    Gray::None,
    Gray::LeaderSendsNoLargePackets,
    Gray::LeaderGetsNoLargePackets,
    Gray::FollowerDropsLargePackets,
    Gray::LargePacketsDroppedBetweenFollowers,
    Gray::LinkCutBetweenFollowers,
    Gray::DiskOfLeaderHangs,
    Gray::DiskOfFollowerHangs,
];

impl World {
    fn timeout_ms(&self) -> u64 {
        self.setup.profile.timing().node_down_after_ms
    }

    /// Runs a simulation with gray faults. `number` is the seed's offset from the first gray seed.
    pub(super) fn run_gray(&mut self, number: u64) -> Result<Summary, Violation> {
        self.begin()?;
        self.run_for(UNDISTURBED_MS)?;
        let kinds: Vec<Gray> = match usize::try_from(number).ok().and_then(|number| GRAY.get(number)) {
            Some(kind) => vec![*kind],
            None => {
                let count = self.random.random_range(1..=2);
                GRAY.into_iter().sample(&mut self.random, count)
            }
        };
        let mut healthy = self.services();
        for kind in &kinds {
            self.let_happen(*kind).iter().for_each(|faulty| _ = healthy.remove(faulty));
        }
        self.run_for(self.timeout_ms() + NOTICED_WITHIN_MS)?;
        let when = match self.until_green()? {
            Some(green) => {
                // Kill a healthy node, because killing a faulty node would merely remove the fault.
                let victim = healthy.keys().copied().choose(&mut self.random).unwrap_or(green);
                healthy.remove(&victim);
                let when =
                    format!("with {kinds:?}, node {green} said that a node may fail, and node {victim} died");
                self.note(when.clone());
                Fault::LosePower { nodes: vec![victim], for_ms: FOR_MS }.happen(self);
                Some(when)
            }
            None if kinds == [Gray::None] => return Err("no verdict is green without a fault".to_owned()),
            None => (kinds.len() == 1).then(|| format!("with {kinds:?}")),
        };
        if let Some(when) = when {
            self.expect_service(&healthy).map_err(|violation| format!("{when}: {violation}"))?;
        }
        self.end(kinds.len() as u64)
    }

    /// Kills the leader while the other nodes' disks are slow, and checks that:
    ///
    /// - the candidates do not keep interrupting each other while their votes are synced;
    /// - the surviving nodes keep their service leases. The election takes longer than a lease lasts, so they
    ///   must extend each other's leases (interim leases).
    pub(super) fn run_slow_election(&mut self) -> Result<Summary, Violation> {
        self.begin()?;
        self.run_for(UNDISTURBED_MS)?;
        let mut healthy = self.services();
        let leader = self.leader().ok_or("there is no leader")?;
        healthy.remove(&leader);
        for node in healthy.keys().copied() {
            Fault::SlowDisk { node, sync_max_ms: SLOW_SYNC_MAX_MS, for_ms: FOR_MS }.happen(self);
        }
        Fault::LosePower { nodes: vec![leader], for_ms: FOR_MS }.happen(self);
        self.run_for(SLOW_ELECTION_SYNCS * SLOW_SYNC_MAX_MS)?;
        let commits = |raft: &RaftNode| raft.leading().is_some_and(|leading| leading.caught_up);
        if !self.nodes.values().any(|node| self.read_raft(node, commits) == Some(true)) {
            return Err("no new leader has committed an entry".to_owned());
        }
        self.expect_leases(&healthy)?;
        self.end(1)
    }

    fn leader(&self) -> Option<u64> {
        let leads = |node: &&Node| self.read_raft(node, |raft| raft.leading().is_some()) == Some(true);
        self.nodes.values().find(leads).map(|node| node.machine.id)
    }

    /// Injects a gray fault, and returns the affected nodes.
    fn let_happen(&mut self, kind: Gray) -> BTreeSet<u64> {
        let leader = self.leader().unwrap_or(1);
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let others = |of: u64| ids.iter().copied().filter(move |other| *other != of);
        let [one, other] = others(leader).sample(&mut self.random, 2)[..] else {
            panic!("a gray fault needs at least three nodes")
        };
        let drops_large = Link { drops_large: true, ..Link::SOUND };
        let links = |links: Vec<(u64, u64)>, link| Fault::Links { links, link, for_ms: FOR_MS };
        let (fault, faulty) = match kind {
            Gray::None => (Fault::None, vec![]),
            Gray::LeaderSendsNoLargePackets => {
                (links(others(leader).map(|to| (leader, to)).collect(), drops_large), vec![leader])
            }
            Gray::LeaderGetsNoLargePackets => {
                (links(others(leader).map(|from| (from, leader)).collect(), drops_large), vec![leader])
            }
            Gray::FollowerDropsLargePackets => {
                (links(others(one).flat_map(|to| [(one, to), (to, one)]).collect(), drops_large), vec![one])
            }
            Gray::LargePacketsDroppedBetweenFollowers => {
                (links(vec![(one, other), (other, one)], drops_large), vec![one, other])
            }
            Gray::LinkCutBetweenFollowers => {
                (links(vec![(one, other), (other, one)], Link::CUT), vec![one, other])
            }
            Gray::DiskOfLeaderHangs => (Fault::HungDisk { node: leader, for_ms: FOR_MS }, vec![leader]),
            Gray::DiskOfFollowerHangs => (Fault::HungDisk { node: one, for_ms: FOR_MS }, vec![one]),
        };
        self.note(format!("{fault:?}"));
        fault.happen(self);
        faulty.into_iter().collect()
    }

    fn run_for(&mut self, millis: u64) -> Result<(), Violation> {
        (0..millis).try_for_each(|_| self.step(false))
    }

    /// Runs until some node reports that the cluster can survive a node failure, and returns the reporting
    /// node. Returns `None` if that does not happen within `WATCHED_FOR_MS`.
    fn until_green(&mut self) -> Result<Option<u64>, Violation> {
        for _ in 0..WATCHED_FOR_MS / WATCH_INTERVAL_MS {
            let is_green = |node: &&Node| self.failure_tolerance(node).is_some_and(|tolerance| tolerance > 0);
            if let Some(green) = self.nodes.values().find(is_green) {
                return Ok(Some(green.machine.id));
            }
            self.run_for(WATCH_INTERVAL_MS)?;
        }
        Ok(None)
    }

    /// Checks that all clients get their responses in time, and that the SMB services in `healthy` keep their
    /// leases.
    fn expect_service(&mut self, healthy: &BTreeMap<u64, Owner>) -> Result<(), Violation> {
        self.run_for(BUSY_FOR_MS)?;
        let deadline_ms = self.now_ms + 3 * self.timeout_ms() + SERVED_WITHIN_MS;
        while !self.clients.are_settled() {
            if self.now_ms >= deadline_ms {
                return Err(format!("clients are not served: {:?}", self.clients));
            }
            self.step(true)?;
        }
        self.expect_leases(healthy)
    }

    fn expect_leases(&self, healthy: &BTreeMap<u64, Owner>) -> Result<(), Violation> {
        let services = self.services();
        match healthy.iter().find(|(id, owner)| services.get(id) != Some(owner)) {
            Some((id, _)) => Err(format!("the healthy node {id} has lost its lease")),
            None => Ok(()),
        }
    }

    /// The SMB services whose leases are valid, by node.
    fn services(&self) -> BTreeMap<u64, Owner> {
        let serving = |node: &Node| Some(node.process.as_ref()?.serving(self.now_ms)?.owner);
        self.nodes.iter().filter_map(|(id, node)| Some((*id, serving(node)?))).collect()
    }

    /// Calls `read` with the simulated clocks of the node's machine in effect. Returns `None` if the node is
    /// not running.
    pub(super) fn read_raft<T>(&self, node: &Node, read: impl FnOnce(&RaftNode) -> T) -> Option<T> {
        let raft = node.process.as_ref()?.raft()?;
        Some(node.machine.run(self.now_ms, || read(raft)))
    }

    /// Returns the number of node failures that the cluster can survive, according to the verdict of the node
    /// `asked`. To make that verdict as optimistic as possible, we compute it with a report from every node
    /// that `asked` can reach.
    fn failure_tolerance(&self, asked: &Node) -> Option<u32> {
        let (peers, has_quorum, timeouts) = self.read_raft(asked, |raft| {
            (raft.liveness().peers(), raft.liveness().has_quorum(), raft.timeouts().now())
        })?;
        let status = |(id, node): (&u64, &Node)| {
            let is_reachable = peers.iter().all(|peer| peer.node.0 != *id || peer.is_reachable);
            let state = self.read_raft(asked, |raft| raft.read(|state| Some(state.node(NodeId(*id))?.state)));
            health::Node {
                node_id: *id,
                up: state.flatten() == Some(NodeState::Up),
                is_reachable,
                report: self.read_raft(node, report).filter(|_| is_reachable),
                ..health::Node::default()
            }
        };
        let nodes: Vec<_> = self.nodes.iter().map(status).collect();
        let disk_sync_max = timeouts.disk_sync_max();
        Some(
            Verdict::of(Evidence { nodes, has_quorum, disk_sync_max, ..Evidence::default() })
                .failure_tolerance,
        )
    }
}

/// The part of a node's report that does not concern Samba.
fn report(raft: &RaftNode) -> NodeReport {
    let observations = Observations::default();
    raft.health.observe(&observations);
    NodeReport {
        applied_index: raft.applied().borrow().map(|applied| applied.index),
        is_learner: raft.membership().is_learner(),
        ..observations.report(std::time::Instant::now(), &Demands::default(), None)
    }
}
