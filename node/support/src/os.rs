//! Blocking calls, and the time of day.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use shim_protocol::proc_stat::ProcStat;
use tokio::task::{JoinHandle, spawn_blocking};

/// The nice value of the sidecar. At -20, the highest priority, a thread gets as much CPU time as 87 normal
/// threads.
pub const SIDECAR_NICENESS: i32 = -20;

thread_local! {
    /// A hook for simulators. If it is set, blocking work runs on the calling thread, after a pause whose
    /// length the function returns.
    pub static SIMULATED_PAUSE: Cell<Option<fn() -> Duration>> = const { Cell::new(None) };
}

/// Runs `work` on a blocking thread, and propagates its panic.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, mut result) = tokio::sync::oneshot::channel();
    // Box the work, so that tokio's task code is not compiled again for every closure type.
    run_boxed(Box::new(move || drop(sender.send(work())))).await;
    result.try_recv().expect("the work is done")
}

/// Like [`run_blocking`], but for work that may hang and can be abandoned at any point. The process exits
/// without waiting for this work, because a slow restart of the sidecar would keep clients waiting.
pub async fn run_detached<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    // Start the thread first, and send `work` to it afterwards. That way, if the thread cannot be started, we
    // still own `work` and can pass it to `run_blocking`.
    let (work_sender, work_receiver) = std::sync::mpsc::channel::<Box<dyn FnOnce() + Send>>();
    if std::thread::Builder::new().spawn(move || work_receiver.recv().map(|work| work())).is_err() {
        return run_blocking(work).await;
    }
    let (sender, result) = tokio::sync::oneshot::channel();
    let work = move || drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
    work_sender.send(Box::new(work)).expect("the thread waits for its work");
    result.await.expect("the work is done").unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

async fn run_boxed(work: Box<dyn FnOnce() + Send>) {
    let Some(pause) = SIMULATED_PAUSE.get() else { return joined(spawn_blocking(work)).await };
    tokio::time::sleep(pause()).await;
    work();
}

/// Waits for a task that is never aborted, and propagates its panic.
pub async fn joined<T>(task: JoinHandle<T>) -> T {
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and will drop this task.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// The kernel's random boot id, or an empty string if it cannot be read from `/proc`.
pub fn boot_id() -> &'static str {
    static ID: LazyLock<String> =
        LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());
    ID.trim()
}

/// Returns a string that changes whenever the machine or container restarts. After such a restart, earlier
/// process ids are meaningless. The string consists of the [`boot_id`], a slash, and the start time of
/// process 1. The inode number of the PID namespace would not work as an id, because the kernel reuses those
/// numbers.
pub fn start_id() -> &'static str {
    static ID: LazyLock<String> = LazyLock::new(|| {
        let first_process = ProcStat::of(1).ok().flatten();
        format!("{}/{}", boot_id(), first_process.map(|stat| stat.started_at.to_string()).unwrap_or_default())
    });
    &ID
}

/// Unix time in ms. 0 if the clock is before 1970.
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.ok().and_then(|since| u64::try_from(since.as_millis()).ok()).unwrap_or(0)
}

/// Reads the clock on which service leases are measured, in nanoseconds. All processes on a machine share
/// this clock.
#[must_use]
pub fn lease_clock_ns() -> u64 {
    shim_protocol::page::now_ns()
}

/// When a process started, in clock ticks since the boot. Returns `None` if the process cannot be found.
#[must_use]
pub fn process_start_time(pid: u32) -> Option<u64> {
    ProcStat::of(pid.into()).ok().flatten().map(|stat| stat.started_at)
}

/// Whether a process is still running. Process ids are reused, so the start time must match too.
#[must_use]
pub fn is_running(pid: u32, start_time: u64) -> bool {
    let stat = ProcStat::of(pid.into()).ok().flatten();
    stat.is_some_and(|stat| !stat.has_ended && stat.started_at == start_time)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn the_shutdown_does_not_wait_for_detached_work() {
        const TIMEOUT: Duration = Duration::from_secs(10);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (_sender, never) = std::sync::mpsc::channel::<()>();
        runtime.block_on(async {
            assert_eq!(run_detached(|| 7).await, 7);
            let hanging = run_detached(move || never.recv());
            tokio::time::timeout(Duration::from_millis(50), hanging).await.unwrap_err();
        });
        let began_at = Instant::now();
        runtime.shutdown_timeout(TIMEOUT);
        assert!(began_at.elapsed() < TIMEOUT);
    }
}
