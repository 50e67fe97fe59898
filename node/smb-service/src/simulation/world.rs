//! Models everything around the sidecars: the log and its leader, the machines and their processes, and the
//! storage.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::ops::RangeInclusive;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::config::Profile;
use cluster::service_lease::ServiceLease;
use cluster::settings::Timeouts;
use futures::future::LocalBoxFuture;
use shim_protocol::{PageReader, RecordKey};
use statedb::{
    ChangeSettings, Command, Limits, LogId, NodeId, Outcome, SettingsChange, State, StorageChange,
    StorageState, Timestamp,
};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

pub(super) const NODES: RangeInclusive<u64> = 1..=3;

/// The length of one simulation step. Every message takes at least one step to arrive.
pub(super) const TICK_MS: u64 = 10;

/// The first simulated process id. It is higher than any id that Linux gives to a real process.
const FIRST_PID: u32 = 5_000_000;

/// How long a write stays in flight after its machine has lost power. This is longer than it takes to declare
/// the node down.
const LATE_WRITE_MS: u64 = 1500;

/// A future that the simulation polls once per tick, until it completes or its simulated process is killed.
pub(super) struct Task {
    /// The process that runs the task, or `None` if the task is a client.
    pub process: Option<u32>,
    pub future: LocalBoxFuture<'static, ()>,
}

thread_local! {
    // The world is never dropped, because other thread-local values may already be gone after a panic.
    static WORLD: ManuallyDrop<RefCell<Option<World>>> = ManuallyDrop::default();
}

pub(super) fn world<R>(action: impl FnOnce(&mut World) -> R) -> R {
    WORLD.with(|world| action(world.borrow_mut().as_mut().expect("it has begun")))
}

/// Returns a random number below `end`. The seed determines the sequence.
pub(super) fn below(end: u64) -> u64 {
    rand::random_range(0..end)
}

/// Suspends a [`Task`] until the next tick. While faults are being injected, the pause is sometimes longer.
pub(super) async fn pause() {
    for _ in 0..=world(|world| world.delay_ms()) / TICK_MS {
        futures::pending!();
    }
}

/// A command on its way to the leader.
pub(super) struct Proposal {
    pub commits_at_ms: u64,
    pub command: Command,
    pub answer: oneshot::Sender<(LogId, Outcome)>,
}

/// A committed log entry.
#[derive(Clone)]
pub(super) struct Entry {
    pub at: Timestamp,
    pub command: Command,
}

/// A connection from an `smbd` process to its sidecar.
pub(super) struct Incoming {
    pub stream: UnixStream,
    pub pid: u32,
}

pub(super) struct World {
    pub now_ms: u64,
    pub has_faults: bool,
    /// An extra delay for all work that a sidecar does on a blocking thread.
    pub blocking_delay_ms: u64,
    pub log: Vec<Entry>,
    /// The state of the leader.
    pub state: State,
    pub proposals: Vec<Proposal>,
    machines: BTreeMap<u64, Machine>,
    pub processes: BTreeMap<u32, Process>,
    next_pid: u32,
    /// The files, keyed by the number of the client that uses each file.
    files: BTreeMap<u64, File>,
    pub writes: Vec<Write>,
    pub new_tasks: Vec<Task>,
    pub busy_clients: usize,
    /// The trace of everything that has happened, with one line per event.
    pub lines: Vec<String>,
}

#[derive(Default)]
pub(super) struct Machine {
    pub dir: PathBuf,
    /// The main process of the `smbd` that was started last.
    pub main: u32,
    pub records: BTreeMap<RecordKey, Vec<u8>>,
    /// The process that has locked each record.
    pub locks: BTreeMap<RecordKey, u32>,
    pub page: Option<PageReader>,
    /// The connections that no sidecar has accepted yet.
    pub backlog: Vec<Incoming>,
    /// The service lease. It is kept here so that a restarted sidecar can resume it.
    pub lease: Arc<ServiceLease>,
    /// When the leader last heard from this machine's sidecar.
    pub heard_at_ms: u64,
    /// When the leader last renewed this machine's service lease.
    pub renewed_at_ms: u64,
    /// Whether the machine is cut off from the other nodes and the storage. Its clients can still reach it.
    pub is_cut_off: bool,
    pub is_fenced: bool,
    pub has_broken_fence: bool,
    /// An extra delay for the node's next proposal, which lets later proposals overtake it.
    pub next_commit_delay_ms: u64,
    /// Until this time, the node gets the responses to its proposals, but applies no log entry.
    pub lags_until_ms: u64,
}

#[derive(Default)]
pub(super) struct Process {
    pub pid: u32,
    pub node: u64,
    pub main: u32,
    pub exit: CancellationToken,
    pub has_sigterm: bool,
    pub has_client: bool,
    pub share: Option<&'static str>,
    pub request: Option<String>,
    pub response: Option<Result<(), &'static str>>,
}

/// A simulated file, with the writes, lock and handle that its client expects to survive a failover.
#[derive(Debug, Default)]
pub(super) struct File {
    /// The number of the newest write that has reached the storage.
    pub stored: u64,
    /// The number of the newest write that was acknowledged to the client.
    pub acknowledged: u64,
    /// The number of the newest write that has begun.
    pub begun: u64,
    /// The node that opened the file most recently.
    pub node: u64,
    /// The process that currently has the file open.
    pub holder: Option<u32>,
    /// The process to which the file's client is connected.
    pub connection: u32,
    /// The id of the open that the client holds.
    pub handle: Option<u32>,
    /// How many opens have been created for the client.
    pub created: u32,
    /// Whether the client's open has a byte-range lock. This is `None` while a LOCK request is unanswered.
    pub is_locked: Option<bool>,
    /// Whether a reclaim may legitimately be refused, because the open is dirty or deferred, or because
    /// another client is about to take the file.
    pub may_be_lost: bool,
    /// Whether another client has opened the file since this client got its handle.
    pub is_stale: bool,
    /// The most recent lease break that a writer has started against a read lease on this file.
    pub lease_break: Option<LeaseBreak>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseBreak {
    pub open: u32,
    /// The id of the process to which the lease break was sent. That process may be dead. For a disconnected
    /// open, this is Samba's placeholder id.
    pub receiver: u64,
    /// Whether the writer has changed data that the open's client may have cached.
    pub is_cache_stale: bool,
}

/// A write on its way to the storage.
pub(super) struct Write {
    pub node: u64,
    pub pid: u32,
    pub file: u64,
    pub number: u64,
    pub arrives_at_ms: u64,
}

impl World {
    pub(super) fn begin(dir: &Path) {
        let pause = || Duration::from_millis(world(|world| world.delay_ms() + world.blocking_delay_ms));
        support::os::SIMULATED_PAUSE.set(Some(pause));
        let machine = |node: u64| (node, Machine { dir: dir.join(node.to_string()), ..Machine::default() });
        let mut new = Self {
            now_ms: 0,
            blocking_delay_ms: 0,
            has_faults: false,
            log: Vec::new(),
            state: State::new(Limits::DEFAULT),
            proposals: Vec::new(),
            machines: NODES.map(machine).collect(),
            processes: BTreeMap::new(),
            next_pid: FIRST_PID,
            files: BTreeMap::new(),
            writes: Vec::new(),
            new_tasks: Vec::new(),
            busy_clients: 0,
            lines: Vec::new(),
        };
        // Limit the size of the replicated state, because the size of the shared page is derived from it.
        let limits = Limits { state_bytes_max: 1 << 20, user_bytes_max: 1 << 20, ..Limits::DEFAULT };
        let set = SettingsChange::Set {
            timing: statedb::Timing::from(Profile::Fast.timing()),
            limits,
            remediation: Default::default(),
        };
        new.commit(Command::ChangeSettings(Box::new(ChangeSettings { after: None, change: set })));
        WORLD.with(|world| world.replace(Some(new)));
    }

    pub(super) fn machine(&mut self, node: u64) -> &mut Machine {
        self.machines.get_mut(&node).expect("a node")
    }

    pub(super) fn file(&mut self, client: u64) -> &mut File {
        self.files.entry(client).or_default()
    }

    /// Returns a random extra delay for one step. There are no delays once the faults have ended.
    pub(super) fn delay_ms(&self) -> u64 {
        if self.has_faults && below(8) == 0 { below(10 * TICK_MS) } else { 0 }
    }

    pub(super) fn note(&mut self, line: String) {
        tracing::info!("{line}");
        self.lines.push(line);
    }

    pub(super) fn commit(&mut self, command: Command) -> (LogId, Outcome) {
        let log_id = LogId { term: 1, index: self.log.len() as u64 };
        let now = Timestamp(self.now_ms);
        let outcome = self.state.apply(log_id, now, &command);
        self.state.check_invariants();
        let text = match &command {
            Command::FromSmbServer { origin, request } => {
                format!(
                    "node {} {}",
                    origin.owner.node,
                    request.to_string().split(' ').next().unwrap_or_default()
                )
            }
            Command::RegisterNode { node, .. } => {
                self.machine(node.0).renewed_at_ms = now.0;
                format!("register-node {node}")
            }
            Command::ChangeStorage { node, change, .. } => format!("storage of {node}: {change}"),
            command => command.to_string(),
        };
        self.note(format!("  {text} -> {outcome}"));
        self.log.push(Entry { at: now, command });
        (log_id, outcome)
    }

    /// Starts a simulated `smbd` process on `node`, and returns its id. If `has_client` is true, the process
    /// is a child of the node's main process. Otherwise it becomes the new main process.
    pub(super) fn fork(&mut self, node: u64, has_client: bool) -> u32 {
        self.next_pid += 1;
        let pid = self.next_pid;
        let main = if has_client { self.machine(node).main } else { pid };
        self.machine(node).main = main;
        self.processes.insert(pid, Process { pid, node, main, has_client, ..Process::default() });
        pid
    }

    /// Kills the matching processes. Their pending writes reach the storage at the next tick, unless the
    /// machine is cut off.
    pub(super) fn kill(&mut self, is_killed: impl Fn(&Process) -> bool) {
        for (pid, process) in Vec::from_iter(self.processes.extract_if(.., |_, process| is_killed(process))) {
            self.machine(process.node).locks.retain(|_, holder| *holder != pid);
            self.writes.iter_mut().filter(|write| write.pid == pid).for_each(|write| write.arrives_at_ms = 0);
            process.exit.cancel();
        }
    }

    pub(super) fn power_off(&mut self, node: u64) {
        self.kill(|process| process.node == node);
        let late_ms = self.now_ms + LATE_WRITE_MS;
        self.writes
            .iter_mut()
            .filter(|write| write.node == node)
            .for_each(|write| write.arrives_at_ms = late_ms);
    }

    pub(super) fn tick(&mut self) {
        self.now_ms += TICK_MS;
        let now_ms = self.now_ms;
        runner::seeds::CLOCK.set(Some(runner::seeds::Clock { now_ms, wrong_s: 0 }));
        let arrives =
            |write: &mut Write| write.arrives_at_ms <= now_ms && !self.machines[&write.node].is_cut_off;
        for Write { node, file, number, .. } in Vec::from_iter(self.writes.extract_if(.., arrives)) {
            if self.machine(node).is_fenced {
                self.note(format!("the storage rejects a late write of node {node}"));
            } else {
                assert_eq!(self.file(file).node, node, "a late write has changed file {file}");
                self.file(file).stored = number;
            }
        }
        let is_due = |proposal: &mut Proposal| proposal.commits_at_ms <= now_ms;
        for Proposal { command, answer, .. } in Vec::from_iter(self.proposals.extract_if(.., is_due)) {
            drop(answer.send(self.commit(command)));
        }
        NODES.for_each(|node| self.follow(NodeId(node)));
        self.remediate();
    }

    /// Runs the real remediation rules. The simulated machines have no probes, so the only possible remedy is
    /// to fence a silent node.
    fn remediate(&mut self) {
        let is_silent = |node: &u64| self.machines[node].heard_at_ms + 10 * TICK_MS <= self.now_ms;
        let cluster = remediation::Cluster {
            state: &self.state,
            reports: &BTreeMap::new(),
            silent: NODES.filter(is_silent).map(NodeId).collect(),
            votes: statedb::Votes::default(),
            moves_addresses: false,
            ages: &remediation::Ages::default(),
        };
        if let Some(remedy) = remediation::decide(&cluster) {
            self.commit(Command::Remediate(Box::new(remedy)));
        }
    }

    /// Models two components for `node`. The failure detector declares the node down if it is silent. The
    /// node's storage client attaches and releases the storage.
    fn follow(&mut self, node: NodeId) {
        let machine = &self.machines[&node.0];
        let is_up = self.state.is_service_up(node);
        let silence = Duration::from_millis(self.now_ms - machine.renewed_at_ms);
        if is_up && silence >= Timeouts::from(statedb::Timing::from(Profile::Fast.timing())).node_down_after()
        {
            let incarnation = self.state.node(node).expect("it is up").incarnation;
            self.commit(Command::NodeDown { node, incarnation, silence: None });
        } else if machine.heard_at_ms + TICK_MS == self.now_ms
            && self.writes.iter().all(|write| write.node != node.0)
        {
            let client = self.state.storage(node);
            let change = match client.map_or(StorageState::Released, |client| client.state) {
                StorageState::Released if is_up => StorageChange::Attach { host: node.to_string().into() },
                StorageState::Due | StorageState::Fenced | StorageState::Unfenced => StorageChange::Release,
                _ => return,
            };
            self.commit(Command::ChangeStorage {
                node,
                after: client.map_or(0, |client| client.changed_at),
                change,
            });
            self.machine(node.0).is_fenced = false;
        }
    }
}
