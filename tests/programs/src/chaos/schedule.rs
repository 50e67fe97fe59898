//! Derives the schedule of faults from a seed. The schedule says what fails in each round, and when.
//!
//! The same seed gives the same schedule, and the same random choices of each client. The interleaving of the
//! clients depends on the machine, so it may take several runs of a seed to reproduce a failure.

use std::{ops::Range, time::Duration};

use clap::ValueEnum;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use harness::cluster_fs::FsKind;

/// A fault: what fails, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, derive_more::Display)]
pub enum Fault {
    /// SIGKILL of all processes of a node that serves clients.
    #[display("node")]
    Node,
    /// SIGKILL of all processes of a node that serves clients. The node's shares also lose all unsynced
    /// changes. In a Samba cluster, all clients first move to this node, because all nodes of a test share
    /// one page cache.
    #[display("node, with its page cache")]
    PowerCut,
    /// SIGKILL of all processes of the node that leads the cluster.
    #[display("leader")]
    Leader,
    /// SIGKILL of a node that serves clients. As soon as that node is back, the node to which its clients
    /// moved gets SIGKILL too. The clients may still be reclaiming their opens at that moment.
    #[display("node, then its successor")]
    Aftershock,
    /// SIGKILL of two nodes, one right after the other. If that destroys the quorum, clients wait until one
    /// of the two nodes is back.
    #[display("two nodes")]
    TwoNodes,
    /// SIGKILL of `smbd` with all its children. The sidecar continues.
    #[display("smbd alone")]
    Smbd,
    /// SIGKILL of the `smbd` child that serves one client.
    #[display("one smbd child")]
    Child,
    /// SIGTERM of `smbd`, which is then started again. This imitates a restart by an administrator.
    #[display("smbd restarted (SIGTERM)")]
    Restart,
    /// SIGKILL of the sidecar. The sidecar stays down until the others have taken over. `smbd` then gets
    /// stray signals, and must not respond.
    #[display("sidecar alone")]
    Sidecar,
    /// SIGKILL of the sidecar, which is started again at once.
    #[display("sidecar, back at once")]
    SidecarForAMoment,
    /// SIGSTOP of all processes of a node, until it has been declared down.
    #[display("node paused")]
    Pause,
    /// An operator drains a node that serves clients. The node is undrained after the clients have
    /// reconnected.
    #[display("node drained")]
    Drain,
    /// An operator drains a node, undrains it, and then drains the node to which its clients went. The
    /// clients may be in the middle of their reclaims.
    #[display("node drained, and back")]
    DrainTwice,
    /// An operator drains a node. During the drain, all processes of the leader get SIGKILL.
    #[display("node drained, leader dies")]
    DrainThenLeader,
    /// An operator drains a node. During the drain, all processes of that node get SIGKILL.
    #[display("node drained, and dies")]
    DrainThenNode,
    /// For eight seconds, the packets from one node to the next node are dropped. Needs --site cluster.
    #[display("link down in one direction")]
    OneWay,
    /// All nodes are cut off from each other for longer than a lease, and one of them for longer still. No
    /// `smbd` may end.
    #[display("outage of the network")]
    Outage,
    /// SIGKILL of all nodes in a random order. They start again in another random order.
    #[display("all nodes, in turn")]
    AllInTurn,
    /// All machines lose power at once. Their disks and the shares lose all unsynced changes. In a run with
    /// this fault, clients also save files as browsers do, and share a lock with a local program. Needs root.
    #[display("power cut of the site")]
    SitePowerCut,
    /// The links of a node drop large packets. Heartbeats still arrive.
    #[display("large packets dropped")]
    LargePackets,
    /// Every sync of one sidecar hangs.
    #[display("hung disk")]
    HungDisk,
    /// The pipe to which a sidecar writes its log messages is no longer read.
    #[display("blocked log")]
    BlockedLog,
    /// The file system with the run directory of a node is full. Needs root.
    #[display("full run directory")]
    FullRun,
    /// A node is cut off from the others and from the storage, and later reconnects without a restart. This
    /// fault and the next six need a cluster file system.
    #[display("node cut off")]
    CutOff,
    /// Only the link between a node and the storage fails.
    #[display("storage link down")]
    StorageLink,
    /// All writes to the storage hang for some seconds, and a node's `smbd` is restarted meanwhile.
    #[display("storage slow, and smbd restarted")]
    SlowStorage,
    /// SIGSTOP of the client process that serves a node's mount of the cluster file system.
    #[display("mount frozen")]
    FrozenMount,
    /// SIGKILL of the client process that serves a node's mount of the cluster file system.
    #[display("mount crashed")]
    CrashedMount,
    /// A node dies and reboots. From then on, its clock is five minutes ahead or behind.
    #[display("node, with another clock")]
    SkewedClock,
    /// The death of a node, while the MDS of CephFS fails over.
    #[display("node and MDS")]
    NodeAndMds,
    /// A drain, and a restart of the node's processes with another release. This occurs only as part of an
    /// upgrade ([`Options::upgrade_to`](super::Options::upgrade_to)).
    #[value(skip)]
    #[display("node upgraded")]
    Upgrade,
    /// All clients of the other nodes drop their connections and move to one node. This occurs only in
    /// preparation for a power cut.
    #[value(skip)]
    #[display("clients move to one node")]
    Move,
}

impl Fault {
    /// Faults are drawn from a shuffled list, like cards from a deck. This table says how often each fault
    /// occurs in that list.
    const DECK: [(Self, usize); 15] = [
        (Self::Node, 2),
        (Self::PowerCut, 4),
        (Self::Leader, 2),
        (Self::Aftershock, 1),
        (Self::TwoNodes, 1),
        (Self::Smbd, 1),
        (Self::Child, 1),
        (Self::Restart, 1),
        (Self::Sidecar, 1),
        (Self::SidecarForAMoment, 1),
        (Self::Pause, 1),
        (Self::Drain, 1),
        (Self::DrainTwice, 1),
        (Self::DrainThenLeader, 1),
        (Self::DrainThenNode, 1),
    ];

    /// The faults in which an operator drains a node.
    pub const DRAINS: [Self; 4] = [Self::Drain, Self::DrainTwice, Self::DrainThenLeader, Self::DrainThenNode];

    /// The gray faults, which kill no process themselves. If `holdfast status` says during such a fault that
    /// the cluster can survive a node failure, the test kills another node. These faults are injected only on
    /// request, because they need network relays and log pipes, which change the timing of the run.
    pub const GRAY: [Self; 4] = [Self::LargePackets, Self::HungDisk, Self::BlockedLog, Self::FullRun];

    /// The faults that a run uses by default.
    pub fn usual() -> Vec<Self> {
        Self::DECK.map(|(fault, _)| fault).into()
    }

    /// The faults to inject on a cluster file system. `PowerCut` is left out, because on such storage a node
    /// loses its caches whenever it dies.
    pub fn all_on(kind: FsKind) -> Vec<Self> {
        let usual = Self::DECK.into_iter().map(|(fault, _)| fault).filter(|fault| *fault != Self::PowerCut);
        let of_mounts = [Self::StorageLink, Self::FrozenMount, Self::CrashedMount]
            .into_iter()
            .filter(|_| kind.is_mounted());
        usual
            .chain([Self::CutOff, Self::SlowStorage, Self::SkewedClock])
            .chain(of_mounts)
            .chain(kind.is_ceph().then_some(Self::NodeAndMds))
            .collect()
    }

    pub(super) fn is_of_storage(self) -> bool {
        matches!(
            self,
            Self::CutOff
                | Self::StorageLink
                | Self::SlowStorage
                | Self::FrozenMount
                | Self::CrashedMount
                | Self::SkewedClock
                | Self::NodeAndMds
        )
    }

    pub(super) fn is_gray(self) -> bool {
        Self::GRAY.contains(&self)
    }

    /// Whether an operator drains a node.
    pub(super) fn is_a_drain(self) -> bool {
        Self::DRAINS.contains(&self) || self == Self::Upgrade
    }

    /// Whether this fault may lead to the death of an `smbd` process, either directly or because the node
    /// self-fences.
    pub(super) fn may_kill_smbd(self) -> bool {
        !matches!(self, Self::Drain | Self::DrainTwice | Self::Move | Self::Upgrade | Self::Outage)
    }

    /// Whether this fault may leave no `smbd` running. Nobody can then examine the files that were being
    /// changed, so they are in doubt.
    pub(super) fn may_end_every_smbd(self) -> bool {
        matches!(self, Self::TwoNodes | Self::AllInTurn | Self::SitePowerCut)
    }

    /// Whether only the sidecar fails.
    pub(super) fn is_of_a_sidecar(self) -> bool {
        matches!(self, Self::Sidecar | Self::SidecarForAMoment)
    }
}

/// One round of the schedule.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    /// The fault.
    pub fault: Fault,
    /// A random number that selects the share, node or client that the fault hits. The index of the target is
    /// this number modulo the number of candidates.
    pub aim: usize,
    /// Whether the clients of the failed node spread over the surviving nodes. If not, they all go to the
    /// same node, as when an IP address moves. In a Samba cluster, they always spread.
    pub scattered: bool,
    /// The delay before the fault, counted from the moment when the clients hold the requested number of
    /// opens.
    pub after: Duration,
    /// The delay between the first fault and the next step of the round. That step either restarts the node
    /// or injects a second fault.
    pub meanwhile: Duration,
}

/// Range of [`Round::after`], in milliseconds.
const AFTER: Range<u64> = 100..1500;

/// The range of [`Round::meanwhile`], in milliseconds. The shortest delay ends before the cluster notices the
/// fault, and the longest ends after the last reclaim.
const MEANWHILE: Range<u64> = 0..4000;

/// The exclusive upper bound of [`Round::aim`]. It is divisible by every number of shares, nodes and clients
/// in use, so that all targets are equally likely.
const AIMS: usize = 27_720;

/// Derives the rounds from a seed, using the faults in `only`, or the default faults if `only` is empty. The
/// first round is a node death and the second is a power cut, unless `only` excludes them.
pub(super) fn schedule(seed: u64, rounds: usize, only: &[Fault]) -> Vec<Round> {
    let is_wanted = |fault| only.is_empty() || only.contains(&fault);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut deck = Vec::new();
    let mut schedule: Vec<Round> = Vec::new();
    for number in 0..rounds {
        if deck.is_empty() {
            let wanted = Fault::DECK.iter().filter(|(fault, _)| is_wanted(*fault));
            deck = wanted.flat_map(|&(fault, times)| [fault].repeat(times)).collect();
            deck.extend(only.iter().filter(|fault| !Fault::usual().contains(fault)));
            deck.shuffle(&mut rng);
        }
        let drawn = deck.pop().expect("it was just filled");
        let fixed = [Fault::Node, Fault::PowerCut].get(number).copied();
        let mut round = Round {
            fault: fixed.filter(|&fault| is_wanted(fault)).unwrap_or(drawn),
            aim: rng.random_range(0..AIMS),
            scattered: rng.random_ratio(1, 4),
            after: Duration::from_millis(rng.random_range(AFTER)),
            meanwhile: Duration::from_millis(rng.random_range(MEANWHILE)),
        };
        if round.fault == Fault::PowerCut {
            // Target the shares in turn, so that every durability mode is tested with power cuts.
            round.aim = schedule.iter().filter(|round| round.fault == Fault::PowerCut).count();
            // Let the clients work longer before the power cut. Some changes are then old enough that the
            // background sync must have saved them, so the round tests that sync too.
            round.after += round.meanwhile;
        }
        schedule.push(round);
    }
    schedule
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_determines_the_schedule_and_a_long_schedule_has_every_fault() {
        let first = schedule(7, 60, &[]);
        let again = schedule(7, 60, &[]);
        assert_eq!(format!("{first:?}"), format!("{again:?}"));
        assert_ne!(format!("{first:?}"), format!("{:?}", schedule(8, 60, &[])));
        assert_eq!([first[0].fault, first[1].fault], [Fault::Node, Fault::PowerCut]);
        for (fault, _) in Fault::DECK {
            assert!(first.iter().any(|round| round.fault == fault), "{fault}");
        }
    }

    #[test]
    fn a_schedule_contains_only_the_selected_faults() {
        let only = [Fault::Pause, Fault::Restart];
        let rounds = schedule(7, 20, &only);
        assert_eq!(rounds.len(), 20);
        assert!(rounds.iter().all(|round| only.contains(&round.fault)), "{rounds:?}");
    }
}
