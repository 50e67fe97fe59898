//! The faults that the simulator injects, and their repairs.

use std::sync::atomic::Ordering;

use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};

use super::World;
use crate::simulation::network::Link;
use crate::simulation::os::{DiskFailure, DiskFaults};
use crate::simulation::process::Process;

/// A fault.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// Links between nodes are degraded. Each pair in `links` names one direction, from sender to receiver.
    Links { links: Vec<(u64, u64)>, link: Link, for_ms: u64 },
    /// Links are cut and repaired several times.
    Flap { links: Vec<(u64, u64)>, times: u64, every_ms: u64 },
    /// Processes are killed, and start again later.
    Kill { nodes: Vec<u64>, data: Data, for_ms: u64 },
    /// Processes are shut down cleanly, one after the other, and restart later in any order. After the
    /// shutdowns, the node named in `loses_power` (if any) suffers a power failure, possibly while it is the
    /// only voter.
    ShutDown { nodes: Vec<u64>, every_ms: u64, loses_power: Option<u64> },
    /// Machines lose power, and lose the data that they have not synced.
    LosePower { nodes: Vec<u64>, for_ms: u64 },
    /// All machines lose power. The machine of `node` stays off until the others have resumed service without
    /// it.
    LoseMachine { node: u64 },
    /// A node is partitioned from all others for more than a minute.
    CutOff { node: u64 },
    /// A process does not run for a while, as if its virtual machine was paused.
    Stop { node: u64, for_ms: u64 },
    /// A process is killed, or its machine loses power, and a file of its data directory is damaged before it
    /// starts again.
    DamagedDisk { node: u64, loses_power: bool, for_ms: u64 },
    /// The disk of a node gets slow.
    SlowDisk { node: u64, sync_max_ms: u64, for_ms: u64 },
    /// Every sync on a node's disk hangs.
    HungDisk { node: u64, for_ms: u64 },
    /// Writes to the disks of `nodes` fail. The processes on those nodes exit, and are restarted repeatedly.
    FailingDisks { nodes: Vec<u64>, failure: DiskFailure, for_ms: u64 },
    /// A node's wall clock is set so that it is off by `wrong_s` seconds.
    SetClock { node: u64, wrong_s: i64 },
    /// Nothing happens for a while.
    None,
}

/// The condition of a killed node's data directory when the node starts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Data {
    /// The data directory is unchanged.
    Kept,
    /// The data directory is empty.
    Wiped,
    /// The data directory was replaced by an old copy.
    Copy,
    /// Like `Copy`, but the files keep their creation times, as with a snapshot of the whole disk.
    Snapshot,
}

/// An event that is scheduled after a fault, usually to repair it.
#[derive(Clone, Debug)]
pub(super) enum Later {
    Links(Vec<(u64, u64)>, Link),
    Start(u64),
    ShutDown(u64),
    /// A machine loses power, and starts again at once.
    Reset(u64),
    /// The operator starts a node with an empty directory, as the node's error message advises.
    StartEmpty(u64),
    /// A lost machine returns. The other nodes must have resumed service without it by then.
    Return(u64),
    Disk(u64),
}

impl Fault {
    /// How long a machine stays switched off in `LoseMachine`, or partitioned in `CutOff`. That is longer
    /// than any process waits for its lease.
    const AWAY_FOR_MS: u64 = 80_000;

    /// The maximum duration of a randomly chosen fault. Faults that take long to detect may last twice as
    /// long.
    const FOR_MAX_MS: u64 = 4000;

    /// One in this many faults is [`Self::ShutDown`].
    const SHUT_DOWN_EVERY: u32 = 10;

    /// How long the simulator must wait after this fault before it injects another.
    pub(super) fn lasts_alone_ms(&self) -> u64 {
        match self {
            Self::LoseMachine { .. } | Self::CutOff { .. } => Self::AWAY_FOR_MS,
            _ => 0,
        }
    }

    /// All machines lose power.
    pub(super) fn power_cut(world: &mut World) -> Self {
        let for_ms = world.random.random_range(1..Self::FOR_MAX_MS);
        Self::LosePower { nodes: world.nodes.keys().copied().collect(), for_ms }
    }

    /// Chooses the next fault at random. If `is_crash` is true, the choice is limited to faults that end
    /// processes or cut the power of machines.
    pub(super) fn random(world: &mut World, is_crash: bool) -> Self {
        let nodes: Vec<u64> = world.nodes.keys().copied().collect();
        let random = &mut world.random;
        let node = nodes[random.random_range(0..nodes.len())];
        let other = *nodes.iter().filter(|other| **other != node).choose(random).expect("there are several");
        let others = || nodes.iter().copied().filter(move |other| *other != node);
        let links = match random.random_range(0..5) {
            0 => vec![(node, other)],
            1 => vec![(node, other), (other, node)],
            2 => others().map(|other| (node, other)).collect(),
            3 => others().map(|other| (other, node)).collect(),
            _ => others().flat_map(|other| [(node, other), (other, node)]).collect(),
        };
        let for_ms = random.random_range(1..Self::FOR_MAX_MS);
        // Only one node at a time may lose its data, because the guarantees to clients depend on the
        // remaining nodes.
        let has_forgotten = world.nodes.values().any(|node| node.forgot_at_ms.is_some());
        if !has_forgotten && random.random_ratio(1, Self::SHUT_DOWN_EVERY) {
            let number = random.random_range(nodes.len() / 2 + 1..=nodes.len());
            let mut stopped: Vec<_> = others().chain([node]).take(number).collect();
            stopped.shuffle(random);
            let loses_power = random.random::<bool>().then_some(node);
            return Self::ShutDown { nodes: stopped, every_ms: random.random_range(0..600), loses_power };
        }
        // Do not destroy a disk while the set of voters may be smaller than usual. That disk could then hold
        // the only copy of committed entries.
        let has_forgotten = has_forgotten || world.may_have_fewer_voters;
        match random.random_range(if is_crash { 50..70 } else { 0..100 }) {
            0..16 => Self::Links { links, link: Link::CUT, for_ms },
            16..20 => {
                Self::Links { links, link: Link { drops_large: true, ..Link::SOUND }, for_ms: 2 * for_ms }
            }
            20..30 => {
                let delay_max_ms = random.random_range(3..300);
                let lost_percent = random.random_range(0..30);
                Self::Links { links, link: Link { delay_max_ms, lost_percent, ..Link::SOUND }, for_ms }
            }
            30..37 => {
                Self::Flap { links, times: random.random_range(2..8), every_ms: random.random_range(20..700) }
            }
            37..57 => {
                let data = match random.random_range(0..6) {
                    0 | 1 if !has_forgotten => Data::Wiped,
                    2 if !has_forgotten && world.nodes[&node].copy.is_some() => Data::Copy,
                    3 if !has_forgotten && world.nodes[&node].copy.is_some() => Data::Snapshot,
                    _ => Data::Kept,
                };
                Self::Kill { nodes: vec![node], data, for_ms }
            }
            57..61 => Self::Kill { nodes, data: Data::Kept, for_ms },
            61..67 => Self::LosePower { nodes: vec![node], for_ms },
            67..70 => {
                let number = random.random_range(2..=nodes.len());
                Self::LosePower { nodes: nodes.into_iter().sample(random, number), for_ms }
            }
            70..79 => Self::Stop { node, for_ms },
            79..82 => {
                let number = random.random_range(1..=nodes.len());
                let nodes = nodes.into_iter().sample(random, number);
                Self::FailingDisks { nodes, failure: DiskFailure::Full, for_ms }
            }
            82..84 => Self::HungDisk { node, for_ms: 2 * for_ms },
            84..87 => Self::SlowDisk { node, sync_max_ms: random.random_range(5..400), for_ms },
            87..89 => Self::SlowDisk { node, sync_max_ms: random.random_range(400..5000), for_ms },
            89..93 => Self::FailingDisks { nodes: vec![node], failure: DiskFailure::Broken, for_ms },
            93..96 => Self::SetClock { node, wrong_s: random.random_range(-100_000_000..100_000_000) },
            96..99 if !has_forgotten => Self::DamagedDisk { node, loses_power: random.random(), for_ms },
            _ => Self::None,
        }
    }

    /// Injects the fault, and schedules its repair.
    pub(super) fn happen(self, world: &mut World) {
        let now_ms = world.now_ms;
        let mut later = |after_ms, repair| world.repairs.entry(now_ms + after_ms).or_default().push(repair);
        match self {
            Self::Links { links, link, for_ms } => {
                later(for_ms, Later::Links(links.clone(), Link::SOUND));
                world.network.set_links(&links, link);
            }
            Self::Flap { links, times, every_ms } => {
                for time in 0..times {
                    later(2 * time * every_ms, Later::Links(links.clone(), Link::CUT));
                    later((2 * time + 1) * every_ms, Later::Links(links.clone(), Link::SOUND));
                }
            }
            Self::Kill { nodes, data, for_ms } => {
                start_later(&mut later, &nodes, for_ms);
                for id in nodes {
                    world.kill(id);
                    match data {
                        Data::Wiped | Data::Copy => world.forget(id, data),
                        Data::Snapshot if world.others_know_start(id) => world.forget(id, data),
                        Data::Kept | Data::Snapshot => world.copy(id),
                    }
                }
            }
            Self::ShutDown { nodes, every_ms, loses_power } => {
                (0..).zip(&nodes).for_each(|(number, id)| later(number * every_ms, Later::ShutDown(*id)));
                loses_power
                    .into_iter()
                    .for_each(|id| later(nodes.len() as u64 * every_ms + 500, Later::Reset(id)));
                world.may_have_fewer_voters = true;
            }
            Self::LosePower { nodes, for_ms } => {
                start_later(&mut later, &nodes, for_ms);
                nodes.into_iter().for_each(|id| world.lose_power(id));
            }
            Self::LoseMachine { node } => {
                let nodes: Vec<u64> = world.nodes.keys().copied().collect();
                let others: Vec<u64> = nodes.iter().copied().filter(|other| *other != node).collect();
                start_later(&mut later, &others, 1);
                later(Self::AWAY_FOR_MS, Later::Return(node));
                nodes.into_iter().for_each(|id| world.lose_power(id));
            }
            Self::CutOff { node } => {
                let others = world.nodes.keys().copied().filter(|other| *other != node);
                let links = others.flat_map(|other| [(node, other), (other, node)]).collect();
                Self::Links { links, link: Link::CUT, for_ms: Self::AWAY_FOR_MS }.happen(world);
            }
            Self::Stop { node, for_ms } => world.stop(node, for_ms),
            Self::DamagedDisk { node, loses_power, for_ms } => {
                later(for_ms, Later::Start(node));
                if loses_power {
                    world.lose_power(node)
                } else {
                    world.kill(node)
                }
                world.damage(node);
            }
            Self::SlowDisk { node, sync_max_ms, for_ms } => {
                later(for_ms, Later::Disk(node));
                world.nodes[&node].machine.disk.faults().sync_max_ms = Some(sync_max_ms);
            }
            Self::HungDisk { node, for_ms } => {
                later(for_ms, Later::Disk(node));
                world.nodes[&node].machine.disk.faults().hangs = true;
            }
            Self::FailingDisks { nodes, failure, for_ms } => {
                for node in nodes {
                    later(for_ms, Later::Disk(node));
                    later(for_ms, Later::Start(node));
                    world.nodes[&node].machine.disk.faults().failure = Some(failure);
                }
            }
            Self::SetClock { node, wrong_s } => {
                world.nodes[&node].machine.wrong_s.store(wrong_s, Ordering::Relaxed);
            }
            Self::None => {}
        }
    }
}

/// Starts nodes after a while, one after the other.
fn start_later(later: &mut impl FnMut(u64, Later), nodes: &[u64], for_ms: u64) {
    (0..).zip(nodes).for_each(|(number, id)| later(for_ms + 100 * number, Later::Start(*id)));
}

impl Later {
    pub(super) fn happen(self, world: &mut World) {
        match self {
            Self::Links(links, link) => world.network.set_links(&links, link),
            // Ignore events for a node that was removed from the cluster and has exited.
            Self::Start(node)
            | Self::ShutDown(node)
            | Self::Reset(node)
            | Self::StartEmpty(node)
            | Self::Disk(node)
                if !world.nodes.contains_key(&node) => {}
            Self::Start(node) => world.start(node),
            Self::ShutDown(node) => world.nodes[&node].process.iter().for_each(Process::terminate),
            Self::Reset(node) => {
                world.lose_power(node);
                world.start(node);
            }
            Self::StartEmpty(node) => {
                // Replace the directory only once, even if several failed starts have each scheduled this
                // event.
                if world.nodes[&node].is_damaged {
                    world.kill(node);
                    world.forget(node, Data::Wiped);
                }
                world.start(node);
            }
            Self::Return(node) => {
                world.expect_majority_serves();
                world.start(node);
            }
            Self::Disk(node) => *world.nodes[&node].machine.disk.faults() = DiskFaults::default(),
        }
    }
}
