//! The node's interface to the operating system: connections, threads, and the log's storage.
//!
//! Unit tests replace all of it, and the clocks, with a simulation (`simulation.rs`), and run the rest of the
//! node unchanged. So code that is simulated must use these facilities only through this module.

use std::time::SystemTime;

#[cfg(not(test))]
pub(crate) use self::real::{LogStore, StdTcpStream, TcpStream, boot_id, spawn_blocking, spawn_thread};
#[cfg(test)]
pub(crate) use crate::simulation::os::{
    LogStore, StdTcpStream, TcpStream, boot_id, spawn_blocking, spawn_thread,
};

/// Runs `work` on a blocking thread, and propagates its panic.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and will drop this task.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Unix time in ms. 0 if the clock is before 1970.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.ok().and_then(|since| u64::try_from(since.as_millis()).ok()).unwrap_or(0)
}

/// The real implementations.
pub(crate) mod real {
    use std::io;

    pub(crate) use std::net::TcpStream as StdTcpStream;

    pub(crate) use statedb::store::log::LogStore;
    pub(crate) use tokio::net::TcpStream;
    use tokio::runtime::{Builder, Handle};
    pub(crate) use tokio::task::spawn_blocking;

    /// The file with a random id that changes with every boot of the machine.
    const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

    /// The id of the current boot of the machine.
    pub(crate) fn boot_id() -> io::Result<u128> {
        let text = std::fs::read_to_string(BOOT_ID)?;
        let digits = text.trim().replace('-', "");
        u128::from_str_radix(&digits, 16).map_err(|error| io::Error::other(format!("{BOOT_ID}: {error}")))
    }

    /// Runs a future on a new thread with its own tokio runtime. The thread first calls `prepare`.
    pub(crate) fn spawn_thread(
        name: &'static str,
        prepare: fn(),
        run: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Handle> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        crate::support::tasks::spawn_thread(name, move || {
            prepare();
            runtime.block_on(run);
        })?;
        Ok(handle)
    }
}
