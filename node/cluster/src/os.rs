//! The node's interface to the operating system: connections, threads, and the log store.
//!
//! Unit tests replace everything in this module, as well as the clocks, with a simulation (`simulation.rs`).
//! They run the rest of the node unchanged. So code that runs in the simulation must use connections, threads
//! and the log store only through this module.

pub(crate) use support::os::unix_ms;

#[cfg(not(test))]
pub(crate) use self::real::{LogStore, StdTcpStream, TcpStream, spawn_blocking, spawn_thread};
#[cfg(test)]
pub(crate) use crate::simulation::os::{LogStore, StdTcpStream, TcpStream, spawn_blocking, spawn_thread};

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
