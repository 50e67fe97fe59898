//! The node's interface to the operating system: connections, threads, and the log store.
//!
//! Unit tests replace everything in this module, as well as the clocks, with a simulation (`simulation.rs`).
//! They run the rest of the node unchanged. So code that runs in the simulation must use connections, threads
//! and the log store only through this module.

pub(crate) use support::os::unix_ms;

#[cfg(not(test))]
pub(crate) use self::real::{LogStore, StdTcpStream, TcpStream, boot_id, spawn_blocking, spawn_thread};
#[cfg(test)]
pub(crate) use crate::simulation::os::{
    LogStore, StdTcpStream, TcpStream, boot_id, spawn_blocking, spawn_thread,
};

/// Runs blocking work like [`support::os::run_blocking`], but uses this module's `spawn_blocking`, which
/// tests replace with a simulation.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    support::os::joined(spawn_blocking(work)).await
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
        support::tasks::spawn_thread(name, move || {
            prepare();
            runtime.block_on(run);
        })?;
        Ok(handle)
    }
}
