//! Finds the clients that are waiting for storage that hangs.
//!
//! A process that hangs in a request cannot say so. But a connection alone is no reason to move anybody: an
//! idle PC has its drives mapped all day. So while a share or a mount hangs, this check asks the kernel what
//! the threads of its clients' processes are doing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use health::probe::{CheckResult, Probe};
use health::{Check, Reading};
use nix::libc;
use shim_protocol::AWAITED_SYNC_THREAD;
use statedb::ShareName;
use tokio_util::sync::CancellationToken;

use crate::lifecycle::registrar::Registrar;

/// A thread is blocked if so many samples in a row have found it in the same call.
const SAMPLES: u32 = 3;

/// The calls in which an idle `smbd` waits for its client.
const EVENT_WAITS: &[libc::c_long] = &[
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_ppoll,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
];

/// The calls between two attempts of code that polls the storage.
const SLEEPS: &[libc::c_long] = &[libc::SYS_nanosleep, libc::SYS_clock_nanosleep];

/// A call in which a thread may be waiting for the storage.
#[derive(Debug, PartialEq, Eq)]
struct Call {
    /// The line of proc_pid_syscall(5), which has the arguments.
    line: String,
    /// How often the thread has gone to sleep. It tells one long call from many equal ones.
    sleeps: Option<String>,
}

/// The threads that were in such a call at the last sample, and at how many samples in a row.
#[derive(Default)]
struct Threads(BTreeMap<u32, (Call, u32)>);

pub(super) fn start(registrar: &Arc<Registrar>, stop: &CancellationToken) {
    let (observations, registrar) = (&registrar.context.observations, Arc::clone(registrar));
    let mut threads = Threads::default();
    observations.repeat(Check::BlockedRequests, stop, move || {
        let clients = clients_of_hanging_storage(&registrar);
        let blocked = threads.sample(clients.keys().copied());
        let shares = clients.into_iter().filter(|(process, _)| blocked.contains(process));
        Reading::BlockedShares(shares.flat_map(|(_, shares)| shares).collect()).into()
    });
}

/// The processes that have entered a share which may hang, each with its shares.
fn clients_of_hanging_storage(registrar: &Registrar) -> BTreeMap<u32, BTreeSet<ShareName>> {
    let context = &registrar.context;
    let demand = context.demands.of_storage.borrow().clone();
    let results = context.observations.probe_results(Instant::now(), &demand);
    let hanging =
        results.into_iter().filter(|it| it.result == CheckResult::Hangs && it.probe.is_of_storage());
    let hanging = BTreeSet::from_iter(hanging.map(|result| result.probe));
    let Some(smbd) = registrar.running().filter(|_| !hanging.is_empty()) else { return BTreeMap::new() };
    let config = registrar.smbd.shares.config();
    let does_mount_hang = hanging.iter().any(|probe| matches!(probe, Probe::Mount(_)));
    let may_hang = |share: &ShareName| {
        does_mount_hang
            || config
                .section_of(share)
                .is_some_and(|section| hanging.contains(&Probe::Share(section.name.clone())))
    };
    let entered = Vec::from_iter(smbd.gate.tree_connects().entered().cloned());
    let mut clients = BTreeMap::<_, BTreeSet<_>>::new();
    for share in entered.into_iter().filter(may_hang) {
        for process in smbd.gate.tree_connects().processes_in(&share) {
            clients.entry(process).or_default().insert(share.clone());
        }
    }
    clients
}

impl Threads {
    /// Takes the next sample, and returns those of `processes` that have a blocked thread.
    fn sample(&mut self, processes: impl Iterator<Item = u32>) -> BTreeSet<u32> {
        let mut before = std::mem::take(&mut self.0);
        let mut blocked = BTreeSet::new();
        for process in processes {
            for entry in fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten() {
                let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                    continue;
                };
                let Some(call) = call_of(&entry.path(), id == process) else { continue };
                let samples =
                    before.remove(&id).filter(|(known, _)| *known == call).map_or(1, |(_, n)| n + 1);
                blocked.extend((samples >= SAMPLES).then_some(process));
                self.0.insert(id, (call, samples));
            }
        }
        blocked
    }
}

fn call_of(thread: &Path, is_main: bool) -> Option<Call> {
    let status = fs::read_to_string(thread.join("status")).ok()?;
    // Without the right to read this file, only an uninterruptible wait is seen.
    let line = fs::read_to_string(thread.join("syscall")).unwrap_or_default();
    Call::of(&status, line, is_main)
}

impl Call {
    /// Returns `None` if the thread runs, or is idle. `status` is its proc_pid_status(5).
    fn of(status: &str, line: String, is_main: bool) -> Option<Self> {
        let field = |name: &str| Some(status.lines().find_map(|row| row.strip_prefix(name))?.trim());
        let number = line.split(' ').next().and_then(|number| number.parse().ok());
        let is_waiting = match number {
            _ if field("State:")?.starts_with('D') => true,
            None => false,
            Some(number) if EVENT_WAITS.contains(&number) => false,
            // libcephfs and libgfapi make their caller wait on a futex.
            Some(_) if is_main || field("Name:")? == AWAITED_SYNC_THREAD => true,
            // Samba's workers have its name. The threads of libraries have their own, and wait all the time.
            Some(number) => number != libc::SYS_futex && field("Name:")?.starts_with("smbd"),
        };
        let is_polling = number.is_some_and(|number| SLEEPS.contains(&number));
        let sleeps = if is_polling { None } else { field("voluntary_ctxt_switches:").map(str::to_owned) };
        is_waiting.then_some(Self { line, sleeps })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(name: &str, state: char, number: libc::c_long, sleeps: u32) -> Option<Call> {
        let status = format!("Name:\t{name}\nState:\t{state} (x)\nvoluntary_ctxt_switches:\t{sleeps}\n");
        Call::of(&status, format!("{number} 0x3"), name == "main")
    }

    #[test]
    fn only_a_thread_that_may_wait_for_the_storage_counts() {
        for (name, state, number, counts) in [
            ("main", 'S', libc::SYS_epoll_pwait, false),
            ("main", 'S', libc::SYS_openat, true),
            ("main", 'S', libc::SYS_futex, true),
            ("smbd", 'S', libc::SYS_futex, false),
            ("smbd", 'S', libc::SYS_pread64, true),
            (AWAITED_SYNC_THREAD, 'S', libc::SYS_futex, true),
            (shim_protocol::BACKGROUND_SYNC_THREAD, 'S', libc::SYS_fsync, false),
            ("holdfast-fence", 'S', libc::SYS_clock_nanosleep, false),
            ("iou-wrk-7", 'S', -1, false),
            ("iou-wrk-7", 'D', -1, true),
        ] {
            assert_eq!(call(name, state, number, 1).is_some(), counts, "{name} {state} {number}");
        }
    }

    #[test]
    fn a_busy_writer_is_not_in_one_long_call_and_a_loop_that_polls_is() {
        assert_ne!(call("smbd", 'D', libc::SYS_fsync, 1), call("smbd", 'D', libc::SYS_fsync, 2));
        assert_eq!(call("main", 'S', libc::SYS_nanosleep, 1), call("main", 'S', libc::SYS_nanosleep, 2));
    }
}
