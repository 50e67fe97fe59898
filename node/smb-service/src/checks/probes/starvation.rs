//! Checks that the self-fence threads of `smbd` get enough CPU time. Each process has such a thread, which
//! keeps postponing a kill timer while the service lease runs. If the thread is starved, the timer kills the
//! process.
//!
//! The probe examines the main `smbd` process, whose children inherit its control group and capabilities. The
//! sidecar may run with different limits, so it cannot examine itself instead.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use health::Topic;
use proto::pb::ops::v1::Finding;
use rustix::process::Pid;
use rustix::thread::sched_getaffinity;
use shim_protocol::proc_stat;
use support::cgroup;

use crate::context::Context;

/// The threshold for blaming an exit of the main `smbd` process on the self-fence timer. If the process's
/// self-fence thread had not run for this long before the exit, we assume that the timer killed the process.
/// The value is three seconds less than the timer's delay, because the probe samples the thread only
/// periodically.
const FATAL_STALL: Duration = shim_protocol::LISTENER_TIMER_DELAY.saturating_sub(Duration::from_secs(3));

/// The state of the probe.
#[derive(Default)]
pub(super) struct Starvation {
    /// Tracks the main `smbd` process, so that we can tell whether the self-fence timer has killed it. The
    /// shim reports such kills only for child processes.
    listener: Option<Progress>,
}

/// Tracks whether the self-fence thread of the main process is still being scheduled.
struct Progress {
    pid: u32,
    /// How often the thread has gone to sleep, which it does after each check of the lease.
    sleeps: u64,
    since: Instant,
    stalled_for: Duration,
}

/// The scheduling priority that a self-fence thread has managed to get.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Priority {
    /// The thread has real-time priority, which exempts it from the CPU quota.
    RealTime,
    /// The CPU quota applies, but the thread runs in preference to the rest of `smbd`.
    Raised,
    Ordinary,
}

impl Starvation {
    pub(super) fn probe(&mut self, context: &Context) -> Option<Finding> {
        if let Some(ended) = self.listener.take_if(|listener| !proc_stat::lives(listener.pid.into()))
            && ended.stalled_for >= FATAL_STALL
        {
            context.timer_kills.note(ended.pid);
        }
        let pid = context.lease.main_process()?;
        let thread = self_fence_thread(pid)?;
        if let Some(sleeps) = sleeps_of(&thread) {
            let unchanged = self.listener.take().filter(|known| known.pid == pid && known.sleeps == sleeps);
            let since = unchanged.map_or_else(Instant::now, |known| known.since);
            self.listener = Some(Progress { pid, sleeps, since, stalled_for: since.elapsed() });
        }
        let cores = sched_getaffinity(Pid::from_raw(pid.cast_signed())).map_or(u32::MAX, |set| set.count());
        // Ignore a CPU quota that covers all available cores, because it never throttles the process.
        let limit = || cgroup::cpu_limit(pid).filter(|limit| *limit < f64::from(cores));
        judge(Priority::parse(&fs::read_to_string(thread.join("stat")).ok()?)?, limit)
    }
}

impl Priority {
    /// Parses the `priority` field of proc_pid_stat(5). It is negative for a real-time thread, and otherwise
    /// the niceness plus 20.
    fn parse(stat: &str) -> Option<Self> {
        const FIELDS_AFTER_NAME: usize = 15;

        Some(match stat.rsplit(") ").next()?.split(' ').nth(FIELDS_AFTER_NAME)?.parse::<i32>().ok()? {
            ..0 => Self::RealTime,
            0 => Self::Raised,
            // The thread has failed to set its niceness to -20, so it has the same priority as the rest of
            // `smbd`.
            _ => Self::Ordinary,
        })
    }
}

fn judge(priority: Priority, limit: impl FnOnce() -> Option<f64>) -> Option<Finding> {
    let (topic, rest) = match priority {
        Priority::RealTime => return None,
        Priority::Raised => {
            (Topic::Advice, "no real-time priority, so a load far above the limit can disconnect clients")
        }
        Priority::Ordinary => (
            Topic::CpuLimit,
            "cannot raise its priority, so the lease's timer can disconnect busy clients: remove the limit, or restart smbd with the capability SYS_NICE",
        ),
    };
    Some(topic.finding(format!("smbd has a CPU limit of {:.2} cores and {rest}", limit()?)))
}

/// Finds the `/proc` directory of a process's self-fence thread.
fn self_fence_thread(pid: u32) -> Option<PathBuf> {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().map(|entry| entry.path());
    threads.find(|thread| {
        fs::read(thread.join("comm"))
            .is_ok_and(|name| name.trim_ascii_end() == shim_protocol::THREAD_NAME.to_bytes())
    })
}

fn sleeps_of(thread: &Path) -> Option<u64> {
    let status = fs::read_to_string(thread.join("status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_without_a_raised_priority_is_a_warning() {
        for (field, expected) in
            [(-2, None), (0, Some(Topic::Advice)), (15, Some(Topic::CpuLimit)), (20, Some(Topic::CpuLimit))]
        {
            let stat = format!("9 (holdfast-fence) S 4 5 6 7 8 9 10 11 12 13 14 15 16 17 {field} 19 20");
            let priority = Priority::parse(&stat).unwrap();
            assert_eq!(
                judge(priority, || Some(0.5)).and_then(|found| Topic::named(&found.id)),
                expected,
                "{priority:?}"
            );
            assert_eq!(judge(priority, || None), None);
        }
    }
}
