//! The condition of a node's stores, shared by the log, the state machine and the background tasks.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use statedb::store::StoreError;

/// The condition of the stores.
#[derive(Debug, Default)]
pub(super) struct StoreStatus {
    failure: OnceLock<StoreError>,
    /// Whether the disk has too little space for new opens; see [`super::disk_space`].
    pub(super) lacks_space: AtomicBool,
}

impl StoreStatus {
    /// The first error that a store has reported. Raft stops after such an error, but the error that Raft
    /// itself reports is less precise.
    pub(super) fn failure(&self) -> Option<&StoreError> {
        self.failure.get()
    }

    /// Records a failure, after which no entry is applied. Returns the error in the form that Raft expects.
    pub(super) fn fail(&self, error: StoreError) -> io::Error {
        let _ = self.failure.set(error.clone());
        io::Error::other(error)
    }

    /// Fails if a store has failed.
    pub(super) fn check(&self) -> io::Result<()> {
        self.failure().map_or(Ok(()), |error| Err(io::Error::other(error.clone())))
    }
}
