//! Samba's path in one thread, on a simulated clock.
//!
//! ```text
//!  clients ──► model of smbd ── frames ──► capture, gate, orphans, registrar, ──► model of the log
//!              and of its shim             drain, fencer: the real code           with the real `State`
//!                    └──► model of the storage ◄── fences ──┘
//! ```
//!
//! Three separate servers have a `strict` and a `relaxed` share. A *script* (`node/smbd/scripts`) plays one
//! scenario, and shows each response and each log entry. A *seed* chooses the requests, delays each message,
//! and between any two of them kills a process, an `smbd`, a sidecar or a machine, cuts a node off, or drains
//! it. In both:
//!
//! - a reclaim returns every acknowledged write and lock, and no lease that another client has broken;
//! - a reclaim is refused only if its open was dirty or deferred, or if another client has taken the file;
//! - no file is open twice, and no write arrives after another node has its file.
//!
//! After the faults of a seed, every client must be served, and then no open and no share may stay in use.
//!
//! # What is left out
//!
//! - Raft, which the crate `cluster` simulates. This log never loses its quorum or an entry.
//! - Samba clusters, hooks, deletions, breaks that are acknowledged, and a node's own mounts.
//! - The shim's code, and on purpose its comparison of the file, which would hide mistakes of the sidecar.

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

/// The clients of a seed. Those with even numbers use the `relaxed` share.
const CLIENTS: u64 = 4;

/// Seeds from this one on also have a reader and a writer of one file. The earlier ones stay reproducible.
const SEEDS_WITH_BREAKS: u64 = 1_000_000;

/// How many faults a seed has.
const FAULTS: usize = 10;

/// Each fault, what repairs it, and after how many ms at most. The lease outlasts the short ones.
const REPAIRS: [(&str, &str, u64); 8] = [
    ("kill-process", "", 1),
    ("kill-smbd", "start", 500),
    ("kill-sidecar", "start", 100),
    ("kill-sidecar", "start", 1000),
    ("power-off", "start", 1500),
    ("cut-off", "reconnect", 300),
    ("cut-off", "reconnect", 2000),
    ("drain", "undrain", 1000),
];

/// What runs in the [`World`].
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
        self.tasks.retain_mut(|(process, task)| {
            process.is_none_or(|pid| world(|world| world.processes.contains_key(&pid)))
                && task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
        });
        assert_eq!(seeds::first_panic(), None);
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

    /// Lets a fault or its repair happen to a node. False if there is no such event.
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
            "kill-smbd" => world(|world| world.kill(|it| it.node == node)),
            "kill-process" => world(|world| {
                let newest = world.processes.values().rfind(|it| it.node == node && it.pid != it.main);
                let newest = newest.map(|it| it.pid);
                world.kill(|it| Some(it.pid) == newest);
            }),
            "cut-off" | "reconnect" => world(|world| world.machine(node).is_cut_off = event == "cut-off"),
            "break-fence" => world(|world| world.machine(node).has_broken_fence = true),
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
        let mut repairs: Vec<(u64, &str, u64)> = Vec::new();
        let mut faults = 0..FAULTS;
        while !faults.is_empty() || !repairs.is_empty() {
            let now_ms = world(|world| world.now_ms);
            let mut due = Vec::from_iter(repairs.extract_if(.., |(at_ms, ..)| *at_ms <= now_ms));
            if below(80) == 0 && faults.next().is_some() {
                let (fault, repair, within_ms) = REPAIRS[below(REPAIRS.len() as u64) as usize];
                let node = clients::node_for(below(2));
                due.push((now_ms, fault, node));
                // The service manager starts an `smbd` again that was fenced.
                let at_ms = now_ms + below(within_ms);
                repairs.extend([(at_ms, repair, node), (at_ms + 700, "start", node)]);
            }
            for (_, event, node) in due {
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

/// A command is an event with its node, a request with its client and perhaps a node, or `wait`. It runs
/// until all is quiet, `until` a line of its output has that text, or for so many `ms`.
impl goldenscript::Runner for Simulation<'_> {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &Self::Command, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
        let mut arguments = command.consume_args();
        let subject = arguments.next_pos().map_or(Ok(0), |it| it.parse())?;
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
    let failed: String = scripts.filter_map(|it| seeds::run(it.file_name().display()).err()).collect();
    assert!(failed.is_empty(), "{failed}");
}

#[test]
fn no_fault_on_sambas_path_breaks_a_promise() {
    // In seed 314, a process is killed between the commit of a disconnect and its store. In 288, a claim
    // reaches a restarted sidecar before the report of its deferred open. In 540, a process dies at the gate.
    // In 59, the dirty mark of a killed process is slow, and in 1799 its grant.
    seeds::assert_all_pass(seeds::named_or(
        (0..20).chain(SEEDS_WITH_BREAKS..SEEDS_WITH_BREAKS + 10).chain([59, 288, 314, 540, 1799]),
    ));
}

#[test]
fn a_seed_does_the_same_in_each_run() {
    let [first, second] = [(); 2].map(|()| seeds::run(1).expect("it breaks no promise"));
    assert_eq!(first, second);
}

#[test]
#[ignore = "the other tests start it, each time in a new process"]
fn one_case() {
    let Some(case) = seeds::case() else { return };
    let (seed, dir) = (case.parse().ok(), tempfile::tempdir().expect("a directory"));
    let testparm = dir.path().join("testparm");
    crate::write_script(&testparm, "echo '[global]\n[strict]\npath = /strict\n[relaxed]\npath = /relaxed'");
    let smb_conf = SambaConfig::read(&testparm, dir.path()).expect("a configuration");
    seeds::simulate(seed.unwrap_or_default(), "error", || {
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
