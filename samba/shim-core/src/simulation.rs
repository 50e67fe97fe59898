//! Runs the machines of two processes on one file, with a model of a disk and the real replicated state. The
//! steps are chosen at random. After each of them, [`World::cut_power`] checks what a failover would find.
//!
//! The disk is as unkind as Linux allows. A write reaches the page cache at any time between its begin and
//! its end. Syncs end in any order, and only one of them gets an error. A power cut may keep the times of a
//! file without its data. The times follow no clock.

use std::collections::{BTreeSet, VecDeque};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use shim_protocol::{FileStamp, FileState};
use statedb::fixtures::{self, FILE, OneServer};
use statedb::{DurableFileId, FileChanging, FileSynced, LeaseState, OpenDescription, Outcome, Request};

use crate::{Action, Audience, Change, Found, Machine, Mode, QUIET_TICKS, SyncResult, Wait};

const SEEDS: u64 = 3000;
const STEPS: usize = 120;

/// Changes are numbered in the order in which they begin.
type Changes = BTreeSet<usize>;

#[derive(Default)]
struct Disk {
    /// The changes in the page cache, in the order of their arrival.
    cached: Vec<usize>,
    stable: Changes,
    /// How many of `cached` the file's times on stable storage reflect.
    stable_times: usize,
    /// The changes whose writeback has failed. The kernel does not try again.
    lost: Changes,
}

/// The stamp of the file after `count` changes.
fn stamp(count: usize) -> FileStamp {
    let time_ns = (count as i64 * 7919) % 1009;
    FileStamp { size: count as u64, write_time_ns: time_ns, change_time_ns: time_ns }
}

struct Sync {
    /// How many changes were in the page cache when it began.
    covers: usize,
    /// Set when the kernel has returned. The machine learns of it in a later step.
    result: Option<SyncResult>,
}

#[derive(Debug)]
enum Response {
    Acknowledges(Changes),
    Reveals(Changes),
}

#[derive(Default)]
struct Process {
    machine: Machine<Response>,
    open: Option<DurableFileId>,
    in_flight: Vec<(usize, Change)>,
    syncs: Vec<Sync>,
    /// Whether the kernel has an error for the next sync that returns.
    has_error: bool,
    /// The changes that the client was told have happened.
    acknowledged: Changes,
    /// The changes that the client has read.
    revealed: Changes,
    /// Whether the other process has begun to change the data since the open.
    is_cache_stale: bool,
    /// Whether the other process has changed the file between the last report and its commit.
    has_raced: bool,
    reported: FileStamp,
    /// The reports that the cluster has not committed yet, each with the value of `has_raced` so far.
    outbox: VecDeque<(FileSynced, bool)>,
}

impl Process {
    /// Returns false if there is no report.
    fn commit_report(&mut self, cluster: &mut OneServer) -> bool {
        let Some((report, has_raced)) = self.outbox.pop_front() else { return false };
        self.has_raced = has_raced;
        assert_eq!(cluster.ask(Request::FileSynced(report)), Outcome::Updated);
        true
    }
}

struct World {
    random: StdRng,
    has_faults: bool,
    disk: Disk,
    cluster: OneServer,
    processes: [Process; 2],
    begun: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut processes = <[Process; 2]>::default();
        for (bit, process) in processes.iter_mut().enumerate() {
            process.machine.requires(if seed >> bit & 1 == 0 { Mode::Strict } else { Mode::Relaxed });
        }
        let (random, has_faults) = (StdRng::seed_from_u64(seed), seed.is_multiple_of(3));
        Self { random, has_faults, disk: Disk::default(), cluster: OneServer::new(), processes, begun: 0 }
    }

    fn step(&mut self) {
        let at = self.random.random_range(0..2);
        match self.random.random_range(0..44) {
            // The second process changes less, so that the first often keeps its lease.
            0..=3 if at == 0 || self.random.random_bool(0.3) => self.begin_change(at),
            4..=11 => self.advance_change(at),
            12..=21 => self.advance_sync(at),
            22..=28 => (0..QUIET_TICKS / 2).for_each(|_| self.tick(at)),
            29..=31 => self.open(at),
            32..=33 => self.read(at),
            34..=35 => self.flush(at),
            36..=38 => self.look(at),
            39 if self.has_faults => self.fail(at),
            40.. => self.commit_report(at),
            _ => {}
        }
        self.act(at);
    }

    fn is_strict(&self, at: usize) -> bool {
        self.processes[at].machine.mode() != Mode::Relaxed
    }

    /// Whether the shim's shared table would list the file.
    fn is_unsynced(&self) -> bool {
        self.disk.stable_times < self.disk.cached.len()
    }

    fn begin_change(&mut self, at: usize) {
        let change = [Change::Data, Change::Metadata, Change::Incidental][self.random.random_range(0..3)];
        let audience = match (self.processes[at].open, self.processes[1 - at].open) {
            (_, Some(_)) => Audience::Others,
            (Some(_), None) => Audience::Own,
            (None, None) => Audience::Nobody,
        };
        self.processes[at].machine.change_begins(change, audience);
        self.act(at);
        self.processes[at].in_flight.push((self.begun, change));
        self.begun += 1;
        let other = &mut self.processes[1 - at];
        other.is_cache_stale |= other.open.is_some() && change == Change::Data;
        other.outbox.iter_mut().for_each(|(_, has_raced)| *has_raced = true);
    }

    /// Lets a change reach the page cache, or end if it has.
    fn advance_change(&mut self, at: usize) {
        let is_strict = self.is_strict(at);
        let process = &mut self.processes[at];
        let Some(last) = process.in_flight.len().checked_sub(1) else { return };
        let position = self.random.random_range(0..=last);
        let (number, change) = process.in_flight[position];
        if !self.disk.cached.contains(&number) {
            return self.disk.cached.push(number);
        }
        process.in_flight.remove(position);
        process.machine.change_ends(change);
        match change {
            Change::Incidental => {}
            _ if is_strict => {
                process.machine.responds(Response::Acknowledges([number].into()), Wait::Clients, true)
            }
            _ => drop(process.acknowledged.insert(number)),
        }
    }

    /// Lets a sync return from the kernel, or tells the machine that it has.
    fn advance_sync(&mut self, at: usize) {
        let (process, disk) = (&mut self.processes[at], &mut self.disk);
        let Some(last) = process.syncs.len().checked_sub(1) else { return };
        let position = self.random.random_range(0..=last);
        let Sync { covers, result } = &mut process.syncs[position];
        if let Some(result) = *result {
            process.syncs.remove(position);
            return process.machine.sync_ends(result);
        }
        disk.stable.extend(disk.cached[..*covers].iter().filter(|change| !disk.lost.contains(change)));
        disk.stable_times = disk.stable_times.max(*covers);
        let has_error = std::mem::take(&mut process.has_error);
        *result = Some(if has_error { SyncResult::Failed(5) } else { SyncResult::Done });
    }

    fn commit_report(&mut self, at: usize) {
        self.processes[at].commit_report(&mut self.cluster);
    }

    fn fail(&mut self, at: usize) {
        match self.processes[at].syncs.iter_mut().find(|sync| sync.result.is_none()) {
            Some(sync) if self.random.random() => sync.result = Some(SyncResult::Cancelled),
            _ => {
                self.disk.lost.extend(self.disk.cached.iter().filter(|it| !self.disk.stable.contains(it)));
                self.processes.iter_mut().for_each(|process| process.has_error = true);
            }
        }
    }

    fn tick(&mut self, at: usize) {
        let is_unsynced = self.is_unsynced();
        let machine = &mut self.processes[at].machine;
        if machine.needs_ticks() {
            if is_unsynced {
                machine.may_be_unsynced();
            }
            machine.tick();
            self.act(at);
        }
    }

    fn look(&mut self, at: usize) {
        let Process { machine, open, reported, .. } = &mut self.processes[at];
        if open.is_some() && !machine.needs_ticks() && *reported != stamp(self.disk.cached.len()) {
            machine.finds(Change::Incidental);
            machine.settles();
        }
    }

    fn open(&mut self, at: usize) {
        let is_unsynced = self.is_unsynced();
        let has_raced = !self.processes[1 - at].in_flight.is_empty();
        let process = &mut self.processes[at];
        if process.open.is_some() {
            return;
        }
        if is_unsynced {
            process.machine.finds(Change::Metadata);
        }
        let marks = process.machine.current_marks();
        let synced = stamp(self.disk.cached.len());
        let known = statedb::FileState {
            synced: replicated(synced),
            is_changing: marks.is_changing,
            is_dirty: marks.is_dirty,
            ..Default::default()
        };
        let open = OpenDescription {
            file: FILE,
            create_guid: statedb::CreateGuid([at as u8; 16]),
            oplock: fixtures::lease(at as u8, LeaseState::READ | LeaseState::HANDLE),
            file_state: Some(known),
            ..fixtures::description(at as u64 + 1)
        };
        process.open = Some(open.durable_file_id);
        // The handle does not stand for what the client did before it.
        process.acknowledged.clear();
        process.revealed.clear();
        (process.reported, process.has_raced) = (synced, has_raced);
        self.cluster.ask(Request::Grant(Box::new(open)));
        process.machine.opens(marks);
    }

    fn read(&mut self, at: usize) {
        if self.is_strict(at) {
            let (seen, is_unsynced) = (self.disk.cached.iter().copied().collect(), self.is_unsynced());
            let machine = &mut self.processes[at].machine;
            if is_unsynced {
                machine.finds(Change::Metadata);
            }
            machine.responds(Response::Reveals(seen), Wait::Clients, false);
        }
    }

    fn flush(&mut self, at: usize) {
        self.processes[at].machine.responds(Response::Acknowledges(Changes::new()), Wait::NewSync, true);
    }

    /// Carries out the actions of a machine.
    fn act(&mut self, at: usize) {
        let has_raced = !self.processes[1 - at].in_flight.is_empty() || self.is_unsynced();
        let (process, cached) = (&mut self.processes[at], self.disk.cached.len());
        while let Some(action) = process.machine.next_action() {
            let (file, opens) = (FILE, Vec::from_iter(process.open));
            match action {
                Action::Sync => process.syncs.push(Sync { covers: cached, result: None }),
                Action::Announce(it) => {
                    while process.commit_report(&mut self.cluster) {}
                    let report =
                        FileChanging { file, opens, changes_data: it.changes_data, is_dirty: it.is_dirty };
                    if !(it.is_repeated && self.cluster.state.reflects(self.cluster.owner, &report)) {
                        assert_eq!(self.cluster.ask(Request::FileChanging(report)), Outcome::Updated);
                    }
                }
                Action::Report { is_changing } => {
                    assert!(process.in_flight.is_empty(), "a report during a change");
                    process.reported = stamp(cached);
                    let synced = replicated(process.reported);
                    let report = FileSynced { file, opens, is_changing, unchanged_until_ns: 0, synced };
                    process.outbox.push_back((report, has_raced));
                }
                Action::Release(Response::Acknowledges(changes), Ok(())) => {
                    process.acknowledged.extend(changes)
                }
                Action::Release(Response::Acknowledges(_), Err(_)) => {}
                Action::Release(Response::Reveals(changes), _) => process.revealed.extend(changes),
            }
        }
    }

    /// Whether a handle would come back if its file had `count` changes in its times.
    fn comes_back(&self, open: DurableFileId, count: usize) -> bool {
        let known =
            self.cluster.state.open(open).and_then(|open| open.description.file_state).expect("it is open");
        let statedb::FileStamp { size, write_time_ns, change_time_ns } = known.synced;
        let synced = FileStamp { size, write_time_ns, change_time_ns };
        let found = Found { stamp: stamp(count), access_time_ns: i64::MAX, born_ns: 0 };
        let state = FileState { synced, is_changing: known.is_changing, ..FileState::default() };
        known.loss().is_none() && found.compare(&state).is_ok()
    }

    /// Checks what each client would find after a power cut now. Changes nothing.
    fn cut_power(&self) {
        for (at, process) in self.processes.iter().enumerate() {
            let is_kept = process.acknowledged.is_subset(&self.disk.stable);
            if self.is_strict(at) && !process.machine.has_failed() {
                assert!(is_kept, "an acknowledged change is lost");
            }
            if self.is_strict(at) && !self.has_faults {
                assert!(process.revealed.is_subset(&self.disk.stable), "a change that was read is lost");
            }
            let Some(open) = process.open else { continue };
            for count in self.disk.stable_times..=self.disk.cached.len() {
                if self.comes_back(open, count) {
                    assert!(is_kept, "a handle comes back without an acknowledged change");
                    assert!(!process.is_cache_stale, "a handle comes back with a stale cache");
                } else {
                    let may_be_lost =
                        process.is_cache_stale || process.has_raced || process.machine.has_failed();
                    assert!(may_be_lost || !self.is_strict(at), "a strict handle is lost");
                }
            }
        }
    }

    /// Lets everything end. The file must then be at rest, so that a change by a local program is noticed.
    fn come_to_rest(&mut self) {
        for _ in 0..STEPS {
            for at in 0..2 {
                for step in
                    [Self::advance_change, Self::advance_sync, Self::tick, Self::look, Self::commit_report]
                {
                    step(self, at);
                    self.act(at);
                }
            }
        }
        let cached = self.disk.cached.len();
        for process in &self.processes {
            assert!(!process.machine.is_busy(), "a response waits for ever");
            if let Some(open) = process.open.filter(|_| !self.has_faults && !process.is_cache_stale) {
                assert!(self.comes_back(open, cached), "a handle of a file at rest is lost");
                assert!(!self.comes_back(open, cached + 1), "a local change goes unnoticed");
            }
        }
    }
}

fn replicated(FileStamp { size, write_time_ns, change_time_ns }: FileStamp) -> statedb::FileStamp {
    statedb::FileStamp { size, write_time_ns, change_time_ns }
}

#[test]
fn a_power_cut_after_any_step_loses_no_acknowledged_change_and_no_strict_handle() {
    let (mut strict_handles, mut failures) = (0, 0);
    for seed in 0..SEEDS {
        // The output of a test is shown only if it fails. The last line then names the seed.
        eprint!("\rseed {seed} ");
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.step();
            world.cut_power();
        }
        world.come_to_rest();
        world.cut_power();
        let [first, _] = &world.processes;
        let has_worked = world.is_strict(0) && !first.acknowledged.is_empty() && !first.is_cache_stale;
        strict_handles += u64::from(has_worked && first.open.is_some());
        failures += u64::from(first.machine.has_failed());
    }
    assert!(strict_handles.min(failures) > SEEDS / 20, "{strict_handles} handles, {failures} failed syncs");
}
