//! Blocking calls, and the time of day.

use std::cell::Cell;
use std::time::{Duration, SystemTime};

use tokio::task::{JoinHandle, spawn_blocking};

thread_local! {
    /// Set by a simulator. Blocking work then runs on this thread, after the pause that the function returns.
    pub static SIMULATED_PAUSE: Cell<Option<fn() -> Duration>> = const { Cell::new(None) };
}

/// Runs `work` on a blocking thread, and propagates its panic.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, mut result) = tokio::sync::oneshot::channel();
    // Not generic, because tokio compiles its whole task for each type.
    run_boxed(Box::new(move || drop(sender.send(work())))).await;
    result.try_recv().expect("the work is done")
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

/// Unix time in ms. 0 if the clock is before 1970.
pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.ok().and_then(|since| u64::try_from(since.as_millis()).ok()).unwrap_or(0)
}
