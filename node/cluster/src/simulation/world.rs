//! One simulation: a cluster, its clients, and its faults.

mod faults;
mod gray;
mod resize;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, iter};

use proto::pb::raft::v1::StateDigest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use statedb::fnv_1a;
use statedb::store::election;
use tempfile::TempDir;
use tracing::info;

use self::faults::{Data, Fault, Later};
pub(super) use self::gray::{GRAY_SEEDS, SLOW_ELECTION_SEED};
pub(super) use self::resize::RESIZE_SEEDS;
use super::clients::{Clients, Opens, Violation};
use super::network::Network;
use super::os::{Disk, Machine};
use super::process::{Process, Setup};
use crate::config::Profile;
use crate::raft::{LogLimits, StartError, copy_dir, keep_election_file};
use crate::state_digest::digest_of;

/// For how long faults are injected, in simulated time.
const FAULTS_FOR_MS: u64 = 10_000;

/// How long a cluster may take to recover once the faults have ended. By then all nodes must serve, and no
/// client may be waiting.
const SETTLE_TIMEOUT_MS: u64 = 30_000;

/// How long the simulated service manager waits before it restarts a process that has exited.
const RESTART_AFTER_MS: u64 = 500;

/// The range from which a node's downtime after a clean shutdown is chosen.
const SHUT_DOWN_FOR_MS: Range<u64> = 1..5000;

/// The advice in the error message of a node whose data directory is damaged.
const START_EMPTY: &str = "move the node's data directory away";

/// The number of clients that each have a durable handle on a file of their own.
const CLIENTS_ALONE: usize = 6;

/// The number of clients in addition to `CLIENTS_ALONE`. These clients either use persistent handles or share
/// one file. A third of the simulations leave them out.
const CLIENTS_EXTRA: usize = 3;

/// One in this many seeds includes two long faults: first a machine stays switched off, and then a node is
/// partitioned from the others. Each fault lasts more than a minute, so these seeds take the longest to run.
const LONG_FAULTS_EVERY: u64 = 50;

/// One in this many seeds uses the `default` timing profile. The other seeds use the `fast` profile, whose
/// short timeouts make more faults cause a failover.
const DEFAULT_PROFILE_EVERY: u64 = 3;

/// How long the cluster works undisturbed before the first fault, and in a pause between two faults.
const UNDISTURBED_MS: u64 = 3000;

/// One in this many faults is followed by a pause, which begins when all nodes are back. Without these
/// pauses, some node would nearly always be down, and a crash of a whole, busy cluster would rarely be
/// tested.
const PAUSE_EVERY: u32 = 4;

/// The choices for a cluster's maximum sync time, in milliseconds. With slow disks, nearly every crash
/// happens while some entries are unsynced.
const SYNC_MAX_MS: [u64; 3] = [3, 20, 60];

/// The states are compared only at every fourth log index, because computing a digest takes longer than
/// applying an entry.
const COMPARE_INTERVAL: u64 = 4;

/// The range of clock speeds, in milliseconds counted per simulated second. With the `fast` profile, two
/// clocks drift apart by at most 36 ms within `node_down_after`, which is less than the 50 ms of
/// `clock_skew_max`.
const CLOCK_RATES: Range<u64> = 970..1030;

/// The range for the number of entries that stay in the log after a purge. It is low, because a whole
/// simulation appends only a few hundred entries.
const KEPT_ENTRIES: Range<u64> = 1..60;

/// Limits for the size of the Raft log that are low enough for a simulation to exceed them. A purge does not
/// shrink the current log file, so a node that has exceeded the limits stays above them. It therefore keeps
/// purging nearly all entries, even those that its peers still need.
const SHORT_LOG: LogLimits = LogLimits { len: 8 * 1024, len_for_peers: 32 * 1024, ..LogLimits::DEFAULT };

/// The in-memory file system that holds the data directories, if the host has it.
const MEMORY: &str = "/dev/shm";

/// Makes a directory for a simulation.
pub(super) fn directory() -> TempDir {
    let dir = if Path::new(MEMORY).exists() { tempfile::tempdir_in(MEMORY) } else { tempfile::tempdir() };
    dir.expect("a directory")
}

/// A simulated cluster.
#[derive(Debug)]
pub(super) struct World {
    pub(super) now_ms: u64,
    pub(super) random: StdRng,
    pub(super) network: Network,
    pub(super) nodes: BTreeMap<u64, Node>,
    setup: Setup,
    /// The kind of open that the `CLIENTS_EXTRA` additional clients use, or `None` if this run has no such
    /// clients.
    extra: Option<Opens>,
    clients: Clients,
    /// The scheduled repairs and other follow-ups of faults, by their time in milliseconds.
    repairs: BTreeMap<u64, Vec<Later>>,
    /// The digests of the state by log index.
    digests: BTreeMap<u64, u64>,
    /// Whether a quorum of the nodes may have lost log entries that a node outside that quorum still has.
    majority_has_forgotten: bool,
    /// Whether the set of voters may have shrunk, as it does when nodes are shut down. A single disk may then
    /// hold the only copy of committed entries.
    pub(super) may_have_fewer_voters: bool,
    /// A log of the simulation's events, which is printed if a check fails.
    events: Vec<String>,
    /// A running hash of when each node applied which entry. It is used to check that two runs of a seed
    /// behave identically.
    trace: u64,
    dir: TempDir,
    /// A violation that was detected between two checks. The next step reports it.
    violation: Option<Violation>,
}

/// One node, running or not.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) machine: Machine,
    /// The node ids in this node's configuration.
    configured: Vec<u64>,
    pub(super) process: Option<Process>,
    /// The process is paused until this time.
    pub(super) stopped_until_ms: u64,
    pub(super) data_dir: PathBuf,
    /// Whether the machine has lost power, and the node has not finished recovering since.
    has_lost_power: bool,
    /// An old copy of the data directory.
    pub(super) copy: Option<PathBuf>,
    /// Whether the data directory may be unusable. This is set when the simulator has damaged a file in it,
    /// and when the node has exited with the advice to replace the directory.
    pub(super) is_damaged: bool,
    /// The time at which the node's data directory was wiped, damaged or replaced by an old copy. It is reset
    /// to `None` once the node's data has been rebuilt.
    pub(super) forgot_at_ms: Option<u64>,
    /// The newest applied entry that the simulator has seen.
    seen: Option<u64>,
}

/// A one-line summary of a simulation that found no violation. It is the same for every run of a seed.
type Summary = String;

impl World {
    /// Runs the simulation of a seed.
    pub(super) fn run(seed: u64, dir: &Path) -> Result<Summary, (Violation, Vec<String>)> {
        let mut world = Self::new(seed, dir);
        let summary = match seed.checked_sub(GRAY_SEEDS.start) {
            _ if seed >= RESIZE_SEEDS.start => world.run_resize(),
            Some(number) => world.run_gray(number),
            None if seed == SLOW_ELECTION_SEED => world.run_slow_election(),
            None => world.run_all(seed.is_multiple_of(LONG_FAULTS_EVERY)),
        };
        summary.map_err(|violation| {
            world.note(format!("VIOLATION: {violation}"));
            (violation, std::mem::take(&mut world.events))
        })
    }

    fn new(seed: u64, dir: &Path) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir_in(dir).expect("a directory");
        let network = Network::new(random.random());
        let clock_rates = random.random::<bool>().then_some(CLOCK_RATES);
        // Five nodes survive one gray fault and a death, even if nobody notices the fault.
        let needs_three = GRAY_SEEDS.contains(&seed) || seed >= RESIZE_SEEDS.start;
        let nodes = if random.random_ratio(1, 4) && !needs_three { 5 } else { 3 };
        let sync_max_ms = SYNC_MAX_MS[random.random_range(0..SYNC_MAX_MS.len())];
        let node = |id| {
            let machine = Machine {
                id,
                network: network.clone(),
                disk: Disk::new(random.random(), sync_max_ms),
                ms_per_s: clock_rates.clone().map_or(1000, |rates| random.random_range(rates)),
                wrong_s: Arc::default(),
            };
            (id, Node::new(machine, (1..=nodes).collect(), dir.path()))
        };
        let nodes: BTreeMap<_, _> = (1..=nodes).map(node).collect();
        let setup = Setup {
            nodes: nodes.len() as u64,
            profile: if seed % DEFAULT_PROFILE_EVERY == 1 { Profile::Default } else { Profile::Fast },
            log_limits: match random.random_range(0..4) {
                0 => LogLimits::DEFAULT,
                1 => SHORT_LOG,
                _ => LogLimits { kept_entries: random.random_range(KEPT_ENTRIES), ..LogLimits::DEFAULT },
            },
        };
        let clients_seed = random.random();
        let extra = [None, Some(Opens::CommonDurable), Some(Opens::OwnPersistent)];
        let extra = extra[random.random_range(0..extra.len())];
        let opens = iter::repeat_n(Opens::OwnDurable, CLIENTS_ALONE)
            .chain(iter::repeat_n(extra, CLIENTS_EXTRA).flatten());
        Self {
            now_ms: 0,
            network,
            nodes,
            setup,
            extra,
            clients: Clients::new(clients_seed, opens),
            random,
            repairs: BTreeMap::new(),
            digests: BTreeMap::new(),
            majority_has_forgotten: false,
            may_have_fewer_voters: false,
            events: Vec::new(),
            trace: 0,
            dir,
            violation: None,
        }
    }

    /// Runs a series of random faults. With `has_long_faults`, the first two faults are
    /// [`Fault::LoseMachine`] and [`Fault::CutOff`].
    fn run_all(&mut self, has_long_faults: bool) -> Result<Summary, Violation> {
        self.begin()?;
        let mut faults = 0;
        let lost = self.random.random_range(1..=3);
        let mut end_ms = self.now_ms + FAULTS_FOR_MS;
        let mut is_after_pause = true;
        let mut next_ms = self.now_ms + UNDISTURBED_MS;
        while self.now_ms < end_ms {
            // The first fault after a pause is normally a crash. If clients share a file, delay that crash
            // until a write has just invalidated another client's cache. We want to test a crash while a
            // lease break is still unsynced, and a crash at a random moment would hardly ever hit that
            // window.
            let follows_write = is_after_pause && self.extra == Some(Opens::CommonDurable);
            if self.now_ms >= next_ms && (!follows_write || self.clients.has_made_cache_stale) {
                faults += 1;
                let fault = match faults {
                    1 if has_long_faults => Fault::LoseMachine { node: lost },
                    // Partition one of the nodes that continued without the lost machine.
                    2 if has_long_faults => Fault::CutOff { node: lost % 3 + 1 },
                    _ if follows_write && self.random.random() => Fault::power_cut(self),
                    _ => Fault::random(self, is_after_pause),
                };
                self.note(format!("{fault:?}"));
                let mut pause_ms = fault.lasts_alone_ms();
                fault.happen(self);
                is_after_pause = self.random.random_ratio(1, PAUSE_EVERY);
                if is_after_pause {
                    let repaired_ms = self.repairs.last_key_value().map_or(self.now_ms, |(at_ms, _)| *at_ms);
                    pause_ms = repaired_ms.saturating_sub(self.now_ms) + UNDISTURBED_MS;
                }
                next_ms = self.now_ms + pause_ms + self.random.random_range(10..2500);
                end_ms += pause_ms;
            }
            self.step(false)?;
        }
        self.end(faults)
    }

    /// Starts the cluster.
    fn begin(&mut self) -> Result<(), Violation> {
        self.note(format!("{:?}", self.setup));
        for id in 1..=self.setup.nodes {
            self.start(id);
        }
        self.settle("after the first start")
    }

    /// Ends all faults, and waits until the cluster has recovered.
    fn end(&mut self, faults: u64) -> Result<Summary, Violation> {
        self.note("all faults end".to_owned());
        for repair in std::mem::take(&mut self.repairs).into_values().flatten() {
            repair.happen(self);
        }
        self.network.repair();
        self.settle("after the last fault")?;
        let entries = self.nodes.values().filter_map(|node| node.seen).max().unwrap_or_default();
        let reclaimed = self.clients.reclaimed;
        let stale = self.clients.stale_caches;
        let trace = self.trace;
        Ok(format!(
            "{faults} faults, {entries} log entries, {reclaimed} reclaimed opens, {stale} stale caches, \
             trace {trace:016x}"
        ))
    }

    /// Waits until all nodes serve with the same state, and no client is waiting for a response or a reclaim.
    fn settle(&mut self, when: &str) -> Result<(), Violation> {
        let deadline_ms = self.now_ms + SETTLE_TIMEOUT_MS;
        while let Some(obstacle) = self.obstacle() {
            if self.now_ms >= deadline_ms {
                return Err(format!("{when}, the cluster does not recover: {obstacle}"));
            }
            self.step(true)?;
        }
        let rafts = self.nodes.values().filter_map(|node| node.process.as_ref()?.raft());
        let digests: BTreeSet<_> =
            rafts.map(|raft| raft.read(|state| digest_of(0, &state.snapshot()).sum)).collect();
        if digests.len() != 1 {
            return Err(format!("{when}, the nodes have different states"));
        }
        let rafts = self.nodes.values().filter_map(|node| node.process.as_ref()?.raft());
        let histories: Vec<_> = rafts.map(|raft| raft.applied.history()).collect();
        if histories.iter().any(|history| *history != histories[0]) {
            return Err(format!("{when}, the nodes have different histories"));
        }
        self.note(format!("settled {when}"));
        Ok(())
    }

    /// Describes why the cluster has not recovered yet, or returns `None` if it has.
    fn obstacle(&self) -> Option<String> {
        let mut applied = None;
        for (id, node) in &self.nodes {
            let Some(process) = &node.process else { return Some(format!("node {id} does not run")) };
            let Some(raft) = process.raft() else { return Some(format!("node {id} does not start")) };
            if let Some(recovery) = raft.recovery() {
                return Some(format!("node {id}: {recovery}"));
            }
            if !raft.membership().all_nodes_vote() {
                return Some(format!("node {id}: not all nodes vote"));
            }
            if !node.machine.run(self.now_ms, || raft.members()).nodes.keys().eq(self.nodes.keys()) {
                return Some(format!("node {id} has other members than the running nodes"));
            }
            if process.serving(self.now_ms).is_none() {
                return Some(format!("the SMB service of node {id} has no lease"));
            }
            if *applied.get_or_insert(node.seen) != node.seen {
                return Some(format!("node {id} has applied {:?}, another one {applied:?}", node.seen));
            }
        }
        (!self.clients.are_settled()).then(|| format!("{:?}", self.clients))
    }

    /// Runs everything for one millisecond, and checks all guarantees.
    fn step(&mut self, is_settling: bool) -> Result<(), Violation> {
        let now_ms = self.now_ms;
        while let Some(entry) = self.repairs.first_entry().filter(|entry| *entry.key() <= now_ms) {
            for repair in entry.remove() {
                self.note(format!("{repair:?}"));
                repair.happen(self);
            }
        }
        self.note_shutdowns();
        self.network.advance(now_ms);
        let running = self.nodes.values_mut().filter(|node| node.stopped_until_ms <= now_ms);
        running.filter_map(|node| node.process.as_mut()).for_each(|process| process.run(now_ms + 1));
        self.now_ms += 1;

        if let Some(violation) = runner::seeds::first_panic().or_else(|| self.violation.take()) {
            return Err(violation);
        }
        let processes = self.nodes.iter().filter_map(|(id, node)| Some((*id, node.process.as_ref()?)));
        self.clients.run(&processes.collect(), self.now_ms, is_settling)?;
        self.clients.note_synced(|entry| {
            let unsynced = self.nodes.values().filter(|node| !node.machine.disk.has_synced(entry));
            unsynced.count() as u64 <= self.setup.nodes / 2
        });
        self.check_nodes()
    }

    /// Plans the restart of each node that has exited, and checks the state of each node that runs.
    fn check_nodes(&mut self) -> Result<(), Violation> {
        // Remove from `self.nodes` every node that has exited because it believes that it is no longer a
        // cluster member. If such a node is in fact still a member, the membership check in `obstacle` fails
        // later.
        self.nodes.retain(|id, node| {
            let failure = node.process.as_ref().and_then(Process::failure);
            failure.is_none_or(|failure| failure != StartError::NoMember(*id).to_string())
        });
        for (id, node) in &mut self.nodes {
            let Some(process) = &node.process else { continue };
            if let Some(failure) = process.failure() {
                let restart = if node.machine.disk.has_failed() {
                    Later::Start(*id)
                } else if (node.is_damaged || self.majority_has_forgotten) && failure.contains(START_EMPTY) {
                    node.is_damaged = true;
                    Later::StartEmpty(*id)
                } else {
                    return Err(format!("node {id} has ended by itself: {failure}"));
                };
                info!(node = id, failure, "a node has ended by itself");
                node.kill();
                self.repairs.entry(self.now_ms + RESTART_AFTER_MS).or_default().push(restart);
                continue;
            }
            let Some(raft) = process.raft() else { continue };
            let is_recovering = raft.recovery().is_some();
            node.has_lost_power &= is_recovering;
            // If a majority has lost log entries, do not compare the state of a node that is still
            // recovering. That node may still have the lost entries, while all other nodes have written new
            // entries at the same indexes. Its state may therefore differ until it has been rebuilt.
            let is_comparable = !(is_recovering && self.majority_has_forgotten);
            let (applied, digest) = raft.read(|state| {
                self.clients.check(state).map_err(|violation| format!("node {id}: {violation}"))?;
                let applied = state.applied().map(|applied| applied.index);
                let is_new = applied != node.seen && is_comparable;
                let compared = applied.filter(|index| is_new && index % COMPARE_INTERVAL == 0);
                let digest = compared.map(|index| {
                    state.check_invariants();
                    digest_of(index, &state.snapshot())
                });
                Ok::<_, Violation>((applied, digest))
            })?;
            if applied != node.seen {
                node.seen = applied;
                let seen = [self.trace, self.now_ms, *id, applied.unwrap_or_default()];
                self.trace = fnv_1a(&seen.map(u64::to_le_bytes).concat());
            }
            if let Some(StateDigest { index, sum }) = digest
                && *self.digests.entry(index).or_insert(sum) != sum
            {
                return Err(format!("node {id} has another state than others after entry {index}"));
            }
            if node.forgot_at_ms.is_some_and(|at_ms| at_ms + Node::REBUILD_TIMEOUT_MS < self.now_ms)
                && !is_recovering
            {
                node.forgot_at_ms = None;
            }
        }
        let participates = |node: &Node| {
            let raft = node.process.as_ref().and_then(Process::raft);
            node.seen.filter(|_| raft.is_some_and(|raft| raft.recovery().is_none()))
        };
        let applied: BTreeSet<_> = self.nodes.values().map(participates).collect();
        if applied.len() == 1 && !applied.contains(&None) {
            self.majority_has_forgotten = false;
        }
        Ok(())
    }

    /// Ends the processes that have shut down, and plans their next start.
    fn note_shutdowns(&mut self) {
        let mut all_vote = true;
        for (id, node) in &mut self.nodes {
            if node.process.as_ref().is_some_and(Process::has_shut_down) {
                node.kill();
                let at_ms = self.now_ms + self.random.random_range(SHUT_DOWN_FOR_MS);
                self.repairs.entry(at_ms).or_default().push(Later::Start(*id));
            }
            let staying = node.process.as_ref().filter(|process| !process.is_terminated());
            all_vote &=
                staying.and_then(Process::raft).is_some_and(|raft| raft.membership().all_nodes_vote());
        }
        let is_planned = || self.repairs.values().flatten().any(|later| matches!(later, Later::ShutDown(_)));
        self.may_have_fewer_voters = self.may_have_fewer_voters && (!all_vote || is_planned());
    }

    /// Notes a violation if no quorum of the nodes serves.
    pub(super) fn expect_majority_serves(&mut self) {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        let serving = processes.filter(|process| process.serving(self.now_ms).is_some()).count();
        if serving <= self.nodes.len() / 2 {
            self.violation = Some(format!("only {serving} nodes serve without the lost machine"));
        }
    }

    /// Starts the process of a node.
    pub(super) fn start(&mut self, id: u64) {
        let setup = self.setup;
        let now_ms = self.now_ms;
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        node.seen = None;
        self.network.set_power(id, true);
        if node.process.is_none() {
            node.machine.disk.process_started();
            node.process =
                Some(Process::start(node.machine.clone(), setup, &node.configured, &node.data_dir, now_ms));
        }
    }

    /// Kills the process of a node.
    pub(super) fn kill(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        node.kill();
        node.stopped_until_ms = 0;
    }

    /// Simulates a power failure of a node's machine.
    pub(super) fn lose_power(&mut self, id: u64) {
        self.network.set_power(id, false);
        self.kill(id);
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        node.machine.disk.lose_power().expect("the real disk works");
        node.has_lost_power = true;
        self.majority_may_have_forgotten();
    }

    /// Relaxes the checks if a majority of the nodes may have lost log entries. The cluster is then allowed
    /// to lose the durable opens that those nodes had not yet synced to disk.
    fn majority_may_have_forgotten(&mut self) {
        let nodes = || self.nodes.values();
        // If some node's log is damaged, only the leader knows which entries that log should have, and it
        // keeps that knowledge only in memory.
        let memory_counts = nodes().any(|node| node.is_damaged);
        let forgetting =
            nodes().filter(|node| (node.has_lost_power && memory_counts) || node.forgot_at_ms.is_some());
        if forgetting.count() as u64 > self.setup.nodes / 2 {
            self.note("a majority may have forgotten entries".to_owned());
            self.clients.lose_unsynced_opens();
            // Discard the recorded digests, because new entries may reuse the indexes of the lost entries.
            self.digests.clear();
            self.majority_has_forgotten = true;
        }
    }

    /// Pauses a node's process for `for_ms`, as SIGSTOP would.
    pub(super) fn stop(&mut self, id: u64, for_ms: u64) {
        self.nodes.get_mut(&id).expect("it is one of them").stopped_until_ms = self.now_ms + for_ms;
    }

    /// Copies the data directory of a stopped node, so that a later fault can restore the outdated copy. Does
    /// nothing if a copy exists, or if the node has not yet recovered from losing its data.
    pub(super) fn copy(&mut self, id: u64) {
        let copy = self.dir.path().join(format!("{id}-copy-{}", self.now_ms));
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        if node.copy.is_none() && node.forgot_at_ms.is_none() {
            copy_dir(&node.data_dir, &copy);
            node.copy = Some(copy);
        }
    }

    /// Damages the data directory of a node that does not run.
    pub(super) fn damage(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        let damage = node.machine.disk.damage(&node.data_dir).expect("the real disk works");
        node.is_damaged = true;
        node.forgot_at_ms = Some(self.now_ms);
        self.note(format!("node {id}: {damage}"));
        self.majority_may_have_forgotten();
    }

    /// Removes the data directory of a stopped node. Unless it is wiped, puts the old copy in its place.
    fn forget(&mut self, id: u64, data: Data) {
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        node.forgot_at_ms = Some(self.now_ms);
        node.is_damaged = false;
        node.machine.disk.replaced();
        let copy = node.copy.take_if(|_| data != Data::Wiped);
        if let Some(copy) = &copy
            && data == Data::Snapshot
        {
            keep_election_file(&node.data_dir, copy);
        }
        fs::remove_dir_all(&node.data_dir).expect("the process has ended");
        if let Some(copy) = copy {
            fs::rename(copy, &node.data_dir).expect("both are in one directory");
        }
        self.majority_may_have_forgotten();
    }

    /// Whether all other nodes are running, and know about the most recent start of node `id`, which is
    /// currently stopped. Only then are they certain to notice if node `id` restarts from a snapshot of its
    /// disk.
    pub(super) fn others_know_start(&self, id: u64) -> bool {
        let start = election::newest_start(&self.nodes[&id].data_dir).expect("it is readable");
        let knows = |node: &Node| node.process.as_ref()?.raft().map(|raft| raft.newest_start_of(id) == start);
        self.nodes.values().filter(|node| node.machine.id != id).all(|node| knows(node) == Some(true))
    }

    fn note(&mut self, event: String) {
        let event = format!("{:>6} ms  {event}", self.now_ms);
        info!("{event}");
        self.events.push(event);
    }
}

impl Node {
    /// The maximum time that a node needs to notice that its data directory is an old copy, provided that all
    /// nodes are connected.
    const REBUILD_TIMEOUT_MS: u64 = 10_000;

    fn new(machine: Machine, configured: Vec<u64>, dir: &Path) -> Self {
        Self {
            data_dir: dir.join(machine.id.to_string()),
            machine,
            configured,
            process: None,
            stopped_until_ms: 0,
            has_lost_power: false,
            copy: None,
            is_damaged: false,
            forgot_at_ms: None,
            seen: None,
        }
    }

    /// Kills the node's process. The log loses a part of what was not synced.
    fn kill(&mut self) {
        let Some(process) = self.process.take() else { return };
        drop(process);
        self.machine.disk.lose_unwritten().expect("the real disk works");
    }
}
