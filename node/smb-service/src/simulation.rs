//! Simulates the SMB service and its surroundings in one thread, on a simulated clock.
//!
//! ```text
//!  clients ──► model of smbd ── frames ──► capture, gate, orphans, registrar, ──► model of the log
//!              and of its shim             drain, fencer: the real code           with the real `State`
//!                    └──► model of the storage ◄── fences ──┘
//! ```
//!
//! The simulation has three separate servers, with one `strict` share and one `relaxed` share. A run is
//! driven by either a script or a seed. A *script* (`node/smb-service/scripts`) plays one scenario, and shows
//! each response and each log entry. A *seed* produces a run with random requests and delays. Between any two
//! messages, such a random run may kill a process, an `smbd`, a sidecar or a machine. It may also partition
//! or drain a node. Both kinds of run check that:
//!
//! - a reclaimed handle still has every acknowledged write and lock, and does not get back a lease that
//!   another client has broken;
//! - a reclaim is refused only if its open was dirty or deferred, or if another client has taken the file;
//! - no file is open twice, and no write from one node reaches the storage after another node has taken the
//!   file.
//!
//! Once the faults of a random run have ended, every client must be served. After the clients have left, no
//! open or share may remain in use.
//!
//! # What is left out
//!
//! - Raft, which the crate `cluster` simulates. This log never loses its quorum or an entry.
//! - Samba clusters, hooks, deletions, lease breaks that a client acknowledges, and a node's own mounts.
//! - The shim's code. The model also omits the shim's check for a changed file, because that check would hide
//!   bugs in the sidecar.

mod clients;
mod sidecar;
mod smbd;
mod world;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::task::{Context, Waker};

use samba::config::SambaConfig;
use statedb::{Command, NodeId};

use self::sidecar::Sidecar;
use self::world::{NODES, TICK_MS, Task, World, below, world};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts");

/// The number of clients in a random run. Clients with even numbers use the `relaxed` share.
const CLIENTS: u64 = 4;

/// Runs with this seed or a higher one have two extra clients: a reader and a writer that share one file.
/// Runs with lower seeds omit these clients, so that each of those seeds still reproduces the bug that it
/// once found.
const SEEDS_WITH_BREAKS: u64 = 1_000_000;

/// The number of faults in a random run.
const FAULTS: usize = 10;

/// A kind of fault, and the event that repairs it.
#[derive(Clone, Copy)]
struct Fault {
    event: &'static str,
    repair: &'static str,
    repaired_within_ms: u64,
}

/// The faults from which a seed chooses. Some appear with both a short and a long repair time, so that they
/// can end either before or after the service lease expires.
const FAULT_KINDS: [Fault; 8] = [
    Fault { event: "kill-process", repair: "", repaired_within_ms: 1 },
    Fault { event: "kill-smbd", repair: "start", repaired_within_ms: 500 },
    Fault { event: "kill-sidecar", repair: "start", repaired_within_ms: 100 },
    Fault { event: "kill-sidecar", repair: "start", repaired_within_ms: 1000 },
    Fault { event: "power-off", repair: "start", repaired_within_ms: 1500 },
    Fault { event: "cut-off", repair: "reconnect", repaired_within_ms: 300 },
    Fault { event: "cut-off", repair: "reconnect", repaired_within_ms: 2000 },
    Fault { event: "drain", repair: "undrain", repaired_within_ms: 1000 },
];

/// A fault or a repair that happens to a node at a given time.
struct Scheduled {
    at_ms: u64,
    event: &'static str,
    node: u64,
}

/// The sidecars and tasks that run in the [`World`].
struct Simulation<'a> {
    smb_conf: &'a SambaConfig,
    sidecars: BTreeMap<u64, Sidecar>,
    tasks: Vec<Task>,
}

impl Simulation<'_> {
    fn tick(&mut self) {
        world(World::tick);
        self.sidecars.values_mut().for_each(Sidecar::tick);
        world(|world| self.tasks.append(&mut world.new_tasks));
        self.tasks.retain_mut(|Task { process, future }| {
            process.is_none_or(|pid| world(|world| world.processes.contains_key(&pid)))
                && future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
        });
        assert_eq!(runner::seeds::first_panic(), None);
    }

    fn run_for(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.tick());
    }

    fn run_until(&mut self, what: &str, is_reached: impl Fn(&mut World) -> bool) {
        let deadline_ms = world(|world| world.now_ms) + 60_000;
        while !world(&is_reached) {
            assert!(world(|world| world.now_ms) < deadline_ms, "timed out waiting for {what}");
            self.tick();
        }
    }

    /// Applies a fault or a repair to a node. Returns false if `event` is not a known event.
    fn happen(&mut self, event: &str, node: u64) -> bool {
        match event {
            "start" => {
                self.sidecars.entry(node).or_insert_with(|| Sidecar::start(node, self.smb_conf));
                smbd::start(node);
            }
            "kill-sidecar" => drop(self.sidecars.remove(&node)),
            "power-off" => {
                self.sidecars.remove(&node);
                world(|world| world.power_off(node));
            }
            "kill-smbd" => world(|world| world.kill(|process| process.node == node)),
            "kill-process" => world(|world| {
                let newest = world
                    .processes
                    .values()
                    .rfind(|process| process.node == node && process.pid != process.main);
                let newest = newest.map(|process| process.pid);
                world.kill(|process| Some(process.pid) == newest);
            }),
            "cut-off" | "reconnect" => world(|world| world.machine(node).is_cut_off = event == "cut-off"),
            "break-fence" => world(|world| world.machine(node).has_broken_fence = true),
            "delay-next-commit" => world(|world| world.machine(node).next_commit_delay_ms = 200),
            "delay-blocking-work" => world(|world| world.blocking_delay_ms = 50),
            "lag" => world(|world| world.machine(node).lags_until_ms = world.now_ms + 200),
            "drain" => drop(world(|world| world.commit(Command::DrainNode { node: NodeId(node) }))),
            "undrain" => drop(world(|world| world.commit(Command::UndrainNode { node: NodeId(node) }))),
            _ => return false,
        }
        true
    }

    fn run_seed(&mut self, seed: u64) {
        world(|world| world.has_faults = true);
        (1..=CLIENTS).for_each(|client| clients::spawn(clients::work(client)));
        if seed >= SEEDS_WITH_BREAKS {
            clients::spawn(clients::work(smbd::READER));
            clients::spawn(clients::write_beside_reader());
        }
        let mut repairs: Vec<Scheduled> = Vec::new();
        let mut faults = 0..FAULTS;
        while !faults.is_empty() || !repairs.is_empty() {
            let now_ms = world(|world| world.now_ms);
            let mut due = Vec::from_iter(repairs.extract_if(.., |repair| repair.at_ms <= now_ms));
            if below(80) == 0 && faults.next().is_some() {
                let fault = FAULT_KINDS[below(FAULT_KINDS.len() as u64) as usize];
                let node = clients::node_for(below(2));
                due.push(Scheduled { at_ms: now_ms, event: fault.event, node });
                let at_ms = now_ms + below(fault.repaired_within_ms);
                repairs.push(Scheduled { at_ms, event: fault.repair, node });
                // The fault may make `smbd` self-fence, so also schedule a restart, as a service manager
                // would.
                repairs.push(Scheduled { at_ms: at_ms + 700, event: "start", node });
            }
            for Scheduled { event, node, .. } in due {
                world(|world| world.note(format!("{event} {node}")));
                self.happen(event, node);
            }
            self.tick();
        }
        world(|world| world.has_faults = false);
        self.run_until("the clients", |world| world.busy_clients == 0);
        self.run_until("the end of all opens and shares", |world| {
            world.state.opens().count() + world.state.shares().count() == 0
        });
    }
}

/// Runs one script command. There are three kinds: an event followed by a node, a request followed by a
/// client, and `wait`. By default, the simulation then runs until all clients are idle. If the command has an
/// `until` argument, the simulation runs until that text appears in the output. If it has an `ms` argument,
/// the simulation runs for that many milliseconds.
impl goldenscript::Runner for Simulation<'_> {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &Self::Command, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
        let mut arguments = command.consume_args();
        let subject = arguments.next_pos().map_or(Ok(0), |argument| argument.parse())?;
        let node = arguments.take_key("node").map(str::parse).transpose()?;
        let until = arguments.take_key("until");
        let ms = arguments.take_key("ms").map(str::parse).transpose()?;
        arguments.reject_next()?;
        let name = command.name.clone();
        if name != "wait" && !self.happen(&name, subject) {
            clients::spawn(async move { _ = clients::request(subject, &name, node).await });
        }
        self.run_until(&command.name, |world| match until {
            Some(text) => world.lines.iter().any(|line| line.contains(text)),
            None => ms.is_some() || world.busy_clients == 0,
        });
        self.run_for(ms.unwrap_or(if until.is_none() { 100 } else { 0 }));
        Ok(world(|world| world.lines.drain(..).map(|line| line + "\n").collect()))
    }
}

#[test]
fn each_script_has_its_golden_output() {
    let scripts = Path::new(SCRIPTS).read_dir().expect("the scripts are there").flatten();
    let failed: String =
        scripts.filter_map(|script| runner::seeds::run(script.file_name().display()).err()).collect();
    assert!(failed.is_empty(), "{failed}");
}

#[test]
fn no_fault_on_sambas_path_breaks_a_promise() {
    // Each of the individually listed seeds once found a race. A change to the code can alter what a seed
    // does, so use a script for a race that must stay covered.
    runner::seeds::assert_all_pass(runner::seeds::named_or(
        (0..20).chain(SEEDS_WITH_BREAKS..SEEDS_WITH_BREAKS + 10).chain([59, 288, 314, 540, 1799]),
    ));
}

#[test]
fn a_seed_does_the_same_in_each_run() {
    let [first, second] = [(); 2].map(|()| runner::seeds::run(1).expect("it breaks no promise"));
    assert_eq!(first, second);
}

#[test]
#[ignore = "the other tests start it, each time in a new process"]
fn one_case() {
    let Some(case) = runner::seeds::case() else { return };
    let seed = case.parse().ok();
    let dir = tempfile::tempdir().expect("a directory");
    let testparm = dir.path().join("testparm");
    crate::write_script(&testparm, "echo '[global]\n[strict]\npath = /strict\n[relaxed]\npath = /relaxed'");
    let smb_conf = SambaConfig::read(&testparm, dir.path()).expect("a configuration");
    runner::seeds::simulate(seed.unwrap_or_default(), "error", || {
        World::begin(dir.path());
        let mut simulation = Simulation { smb_conf: &smb_conf, sidecars: BTreeMap::new(), tasks: Vec::new() };
        NODES.for_each(|node| _ = simulation.happen("start", node));
        simulation.run_for(200);
        world(|world| world.lines.clear());
        match seed {
            Some(seed) => simulation.run_seed(seed),
            None => goldenscript::run(&mut simulation, Path::new(SCRIPTS).join(&case)).expect("a script"),
        }
        world(|World { log, lines, .. }| {
            let reclaims = lines.iter().filter(|line| line.ends_with("reclaim: ok")).count();
            let trace = statedb::fnv_1a(lines.concat().as_bytes());
            format!("{} log entries, {reclaims} reclaims, trace {trace:016x}", log.len())
        })
    });
}

runner::replace_clocks_and_random_numbers!();
