//! Tracks the `smbd` processes that may be about to exit.
//!
//! A client whose process dies often reconnects to the same node within a millisecond. It must not try to
//! reclaim its opens before the sidecar has marked them as disconnected. So at each tree connect, the sidecar
//! checks whether any process is exiting.
//!
//! Asking the kernel about every process would get slower as the number of clients grows, so the sidecar asks
//! only about the processes that have no connection to it. This is enough, because a dying process loses that
//! connection before the one to its client: the kernel closes the highest descriptor first, and the shim
//! gives its own descriptor the highest number (`samba/shim/src/connection.rs`).
//!
//! The kernel does not guarantee the order in which it closes descriptors. So before an open is claimed, the
//! sidecar always checks the open's previous process, without relying on this module
//! ([`Capture::wait_for_previous_process`](crate::opens::capture::Capture::wait_for_previous_process)).

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::drop_one;

/// The processes that have no connection to this sidecar.
#[derive(Debug, Default)]
pub(crate) struct UnconnectedProcesses(Mutex<Connections>);

#[derive(Debug, Default)]
struct Connections {
    /// The number of connections of each process. It is two for a moment when a process reconnects.
    of_process: BTreeMap<u32, usize>,
    without: BTreeSet<u32>,
}

impl UnconnectedProcesses {
    /// Adds a process that has not connected yet.
    pub(crate) fn expect(&self, process: u32) {
        let mut connections = self.0.lock();
        if !connections.of_process.contains_key(&process) {
            connections.without.insert(process);
        }
    }

    /// Notes a new connection of a process.
    pub(crate) fn connected(&self, process: u32) {
        let mut connections = self.0.lock();
        *connections.of_process.entry(process).or_default() += 1;
        connections.without.remove(&process);
    }

    /// Notes that a connection of a process has closed.
    pub(crate) fn closed(&self, process: u32) {
        let mut connections = self.0.lock();
        if drop_one(&mut connections.of_process, &process) == 0 {
            connections.without.insert(process);
        }
    }

    /// Removes a process that has exited and whose opens are disconnected.
    pub(crate) fn ended(&self, process: u32) {
        self.0.lock().without.remove(&process);
    }

    /// Returns whether `is_wanted` is true for at least one process that has no connection to this sidecar.
    pub(crate) fn any(&self, is_wanted: impl Fn(u32) -> bool) -> bool {
        // Copy the set, so that the lock is not held while `is_wanted` makes system calls.
        let processes: Vec<_> = self.0.lock().without.iter().copied().collect();
        processes.into_iter().any(is_wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_unconnected_once_its_last_connection_has_closed() {
        let unconnected = UnconnectedProcesses::default();
        let is_unconnected = || unconnected.any(|process| process == 7);
        unconnected.expect(7);
        assert!(is_unconnected(), "it was started before this sidecar");
        unconnected.connected(7);
        assert!(!is_unconnected());
        // The process reconnects before the end of its first connection is noticed.
        unconnected.connected(7);
        unconnected.closed(7);
        unconnected.expect(7);
        assert!(!is_unconnected());
        unconnected.closed(7);
        assert!(is_unconnected() && !unconnected.any(|process| process == 8));
        unconnected.ended(7);
        assert!(!is_unconnected());
    }
}
