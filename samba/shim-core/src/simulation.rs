//! Runs two real [`Process`](crate::Process)es on one file, with models of Samba and of a disk, and with the
//! real replicated state. After each command, [`World::cut_power`] checks what a failover would find.
//!
//! The commands are chosen at random, or come from the scripts in `scripts`, which also show each action.
//!
//! | module | models |
//! |---|---|
//! | `disk` | the page cache and the stable storage |
//! | `cluster` | the sidecar |
//! | `smbd` | the shim, which carries out the actions |
//! | `requests` | Samba, which turns a client's requests into events |

mod cluster;
mod disk;
mod requests;
mod smbd;

use std::collections::BTreeSet;
use std::error::Error;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use self::cluster::Cluster;
use self::disk::{Disk, Object};
use self::smbd::Smbd;
use crate::{Mode, Unsynced};

const SEEDS: u64 = 2000;
const STEPS: usize = 150;

/// The commands of a random run, with their weights.
const COMMANDS: &[(&str, u32)] = &[
    ("open durable", 12),
    ("open", 2),
    ("open overwrite", 1),
    ("open overwrite unknown", 1),
    ("open durable refused", 1),
    ("open stream", 2),
    ("open directory", 1),
    ("close", 3),
    ("close stream", 2),
    ("close directory", 1),
    ("reconnect", 2),
    ("disconnect-tree", 1),
    ("write", 8),
    ("write blind", 1),
    ("write unknown", 1),
    ("write unseen", 1),
    ("write copy", 1),
    ("write-now", 2),
    ("write-now stream", 3),
    ("resize stream", 2),
    ("advance", 24),
    ("cancel", 1),
    ("resize", 2),
    ("resize unknown", 1),
    ("resize unseen", 1),
    ("resize failed", 1),
    ("seek", 2),
    ("set-time", 1),
    ("update-time", 2),
    ("rename", 2),
    ("rename unknown", 1),
    ("name-stream", 1),
    ("read", 3),
    ("read blind", 1),
    ("query", 2),
    ("list", 2),
    ("miss", 2),
    ("notify", 1),
    ("other-request", 1),
    ("flush", 3),
    ("lock", 3),
    ("break", 1),
    ("touch", 1),
    ("look", 4),
    ("sync", 34),
    ("commit", 14),
    ("tick 5", 12),
    ("delay", 3),
];

/// The further commands of a run with faults.
const FAULTS: &[(&str, u32)] = &[("fail", 3), ("cancel-sync", 2), ("other-sync", 1)];

/// What differs between sites.
#[derive(Clone, Copy, Debug, Default)]
struct Site {
    /// A fence discards the buffers of the storage's client.
    is_fenced: bool,
    /// The storage is CephFS.
    has_sessions: bool,
    /// Each sync blocks the process.
    blocks: bool,
    /// The shim does not know the client's sockets.
    cannot_hold: bool,
    /// The process blocks for each report, as it does while the sidecar restarts.
    commits_at_once: bool,
    /// Locks are mirrored in the kernel.
    has_kernel_locks: bool,
}

struct World {
    site: Site,
    /// `None` in a script, where the oldest write or sync comes first.
    random: Option<StdRng>,
    disk: Disk,
    cluster: Cluster,
    unsynced: Unsynced,
    smbds: [Smbd; 2],
    has_faults: bool,
    last_id: u64,
    /// What has happened, for a script.
    trace: Option<String>,
    /// The names of the events so far.
    events: BTreeSet<String>,
}

impl World {
    fn new(site: Site, modes: [Mode; 2], slots: usize) -> Self {
        let (unsynced, cluster) = (smbd::new_table(slots), Cluster::default());
        let smbds = modes.map(|mode| Smbd::new(mode, site, unsynced, &cluster));
        let (disk, events) = Default::default();
        Self {
            site,
            random: None,
            disk,
            cluster,
            unsynced,
            smbds,
            has_faults: false,
            last_id: 0,
            trace: None,
            events,
        }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Chooses one of `count` things.
    fn choose(&mut self, count: usize) -> Option<usize> {
        (count > 0).then(|| self.random.as_mut().map_or(0, |random| random.random_range(0..count)))
    }

    fn note(&mut self, at: usize, what: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let line = format!("{}{}\n", ["", "other: "][at], what());
            eprint!("{line}");
            *trace += &line;
        }
    }

    /// Checks what each client would find after a power cut now.
    fn cut_power(&self) {
        for smbd in &self.smbds {
            let (told, is_strict) = (&smbd.told, smbd.mode != Mode::Relaxed);
            if !smbd.has_seen_failure {
                assert!(self.disk.has_all(&told.saved), "an acknowledged change is lost");
            }
            if is_strict && !self.has_faults {
                assert!(self.disk.has_all(&told.revealed), "a change that was read is lost");
            }
            let Some(open) = told.open else { continue };
            for count in self.disk.possible_counts() {
                if self.cluster.gives_back(open, count) {
                    assert!(
                        self.disk.has_all(&told.changed),
                        "a handle comes back without an acknowledged change"
                    );
                    assert!(self.cluster.details(open).covers(told.details), "a handle comes back outdated");
                    assert!(!smbd.is_cache_stale, "a handle comes back with a stale cache");
                } else {
                    let may_be_lost = smbd.is_cache_stale || smbd.has_raced || smbd.may_be_dirty;
                    assert!(may_be_lost || !is_strict, "a strict handle is lost");
                }
            }
        }
    }

    fn run_until_idle(&mut self) {
        for _ in 0..40 {
            for (at, command) in [0, 1].into_iter().flat_map(|at| {
                ["advance", "sync", "sync", "tick", "delay", "look", "commit"].map(|command| (at, command))
            }) {
                self.run(at, command);
            }
        }
    }

    /// Lets everything end. The file must then be at rest, so that a change by a local program is noticed.
    /// When the handles are closed too, nothing may be left.
    fn come_to_rest(&mut self) {
        self.run_until_idle();
        self.cut_power();
        let count = self.disk.count(Object::File);
        for smbd in &self.smbds {
            assert!(smbd.is_idle(), "a response waits for ever");
            if let Some(open) = smbd.told.open.filter(|_| !self.has_faults && !smbd.is_cache_stale) {
                assert!(self.cluster.gives_back(open, count), "a handle of a file at rest is lost");
                assert!(
                    smbd.never_rests || !self.cluster.gives_back(open, count + 1),
                    "a local change goes unnoticed"
                );
            }
        }
        (0..2).for_each(|at| self.run(at, "disconnect-tree"));
        self.run_until_idle();
        for smbd in &self.smbds {
            assert!(smbd.is_idle() && smbd.process.is_empty(), "something is left: {:#?}", smbd.process);
            assert!(self.has_faults || self.disk.has_all(&smbd.told.closed), "a closed file is never synced");
        }
    }
}

fn random_run(seed: u64) -> World {
    let mut random = StdRng::seed_from_u64(seed);
    let modes = [0, 1].map(|bit| if seed >> bit & 1 == 0 { Mode::Strict } else { Mode::Relaxed });
    let [is_fenced, has_sessions, blocks, cannot_hold, has_kernel_locks, commits_at_once, collides] =
        [(); _].map(|()| random.random_bool(0.15));
    let site = Site { is_fenced, has_sessions, blocks, cannot_hold, commits_at_once, has_kernel_locks };
    let mut world = World::new(site, modes, if collides { 1 } else { 256 });
    world.has_faults = seed.is_multiple_of(3);
    let commands = [COMMANDS, if world.has_faults { FAULTS } else { &[] }].concat();
    world.random = Some(StdRng::from_rng(&mut random));
    world.trace = (std::env::var("HOLDFAST_TRACE") == Ok(seed.to_string())).then(String::new);
    world.run(0, "fork");
    world.run(
        0,
        ["open durable new", "open new", "open durable new unknown", "move-directory"]
            .choose(&mut random)
            .unwrap(),
    );
    for _ in 0..STEPS {
        let at = random.random_range(0..2);
        let (command, _) = commands.choose_weighted(&mut random, |(_, weight)| *weight).unwrap();
        // The second process changes less, so that the first often keeps its lease.
        if at == 0
            || !(command.starts_with("write") || command.starts_with("resize"))
            || random.random_bool(0.2)
        {
            world.note(at, || format!("> {command}"));
            world.run(at, command);
            world.cut_power();
        }
    }
    world
}

/// `HOLDFAST_TRACE=SEED` shows the commands and actions of a seed that fails.
#[test]
fn a_power_cut_after_any_step_loses_no_acknowledged_change_and_no_strict_handle() {
    let (mut strict_handles, mut failures, mut events) = (0, 0, BTreeSet::new());
    for seed in 0..SEEDS {
        // The output of a test is shown only if it fails. The last line then names the seed.
        eprint!("\rseed {seed} ");
        let mut world = random_run(seed);
        let [first, _] = &world.smbds;
        let has_worked =
            first.mode == Mode::Strict && !first.told.changed.is_empty() && !first.is_cache_stale;
        strict_handles += u64::from(has_worked && first.told.open.is_some());
        failures += u64::from(first.has_seen_failure);
        world.come_to_rest();
        events.append(&mut world.events);
    }
    assert!(strict_handles.min(failures) > SEEDS / 20, "{strict_handles} handles, {failures} failed syncs");

    let declaration = include_str!("event.rs").lines().skip_while(|line| !line.starts_with("pub enum Event"));
    let variants = declaration.take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    "));
    let names = variants.filter(|line| line.starts_with(char::is_uppercase)).map(smbd::first_word);
    assert_eq!(names.collect::<BTreeSet<_>>(), events, "the simulator has to send every event");
}

/// `start` makes a new world. A command with the argument `other` goes to the second process.
struct Script(World);

impl goldenscript::Runner for Script {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &Self::Command, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
        let mut arguments = command.consume_args();
        let words = Vec::from_iter(
            [command.name.as_str()].into_iter().chain(std::iter::from_fn(|| arguments.next_pos())),
        );
        let has = |word| words.contains(&word);
        if has("start") {
            let [is_fenced, has_sessions, blocks, cannot_hold, commits_at_once, has_kernel_locks] =
                ["fenced", "cephfs", "blocking", "cannot-hold", "restarting", "kernel-locks"].map(has);
            let site =
                Site { is_fenced, has_sessions, blocks, cannot_hold, commits_at_once, has_kernel_locks };
            let modes =
                ["relaxed", "other-relaxed"].map(|word| if has(word) { Mode::Relaxed } else { Mode::Strict });
            self.0 = World::new(site, modes, 256);
            return Ok(String::new());
        }
        self.0.has_faults |= FAULTS.iter().any(|(fault, _)| has(fault));
        eprintln!("> {}", words.join(" "));
        self.0.trace = (!has("quietly")).then(String::new);
        match has("rest") {
            true => self.0.run_until_idle(),
            false => self.0.run(has("other").into(), &words.join(" ")),
        }
        self.0.cut_power();
        Ok(self.0.trace.take().unwrap_or_default())
    }
}

#[test]
fn each_script_shows_what_it_has_shown() {
    for script in std::fs::read_dir("scripts").unwrap() {
        let world = World::new(Site::default(), [Mode::Strict; 2], 256);
        goldenscript::run(&mut Script(world), script.unwrap().path()).unwrap();
    }
}
