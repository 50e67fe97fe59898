//! The on-disk stores of a node. They store opaque bytes, and verify them when reading.
//!
//! - [`log`] holds the Raft log and the vote in a write-ahead log. Once it has acknowledged a write, that
//!   write survives a crash of the process and a power failure.
//! - [`election`] records whether the log may have lost votes or entries, and what reveals such a loss.
//! - [`applied`] holds the checkpoint of the applied state, so that the log can be purged.
//! - [`directory`] recognises the data directory of a release with other formats.
//! - [`migration`] completes the data directory of release 0.4.0.
//! - [`format`](mod@format) frames every stored value with a magic, a format version and a crc32.
//!
//! The stores know nothing of opens, or of the Raft implementation.
//!
//! # What must stay true
//!
//! - Damaged bytes are detected when they are read, and reported as [`StoreError::Damaged`] with the file and
//!   the position. They are never used. The remedy is always the same: the node's data is moved away, and the
//!   node is rebuilt from its peers.
//! - After a failed write, a store refuses all further writes. Its state in memory is then ahead of the disk
//!   by an unknown amount, so a retry would be unsafe.

use std::thread;
use std::time::Duration;

pub mod applied;
pub mod directory;
pub mod election;
mod error;
pub mod format;
pub mod log;
pub mod migration;
mod slot_file;

pub use error::StoreError;

/// How many times to try opening a locked directory, and how long to wait between attempts: 2 s in all.
/// Retries are needed because a lock can briefly outlive the process that took it. The lock lasts until the
/// last copy of its file descriptor is closed. A copy remains open while the kernel is still cleaning up the
/// process, or while a forked child has not called exec yet.
const LOCKED_TRIES: u32 = 100;
const LOCKED_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Opens a store. If the store is locked, retries for up to 2 s.
fn open_unlocked<T>(open: impl Fn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    for _ in 1..LOCKED_TRIES {
        match open() {
            Err(StoreError::Locked { .. }) => thread::sleep(LOCKED_RETRY_INTERVAL),
            opened_or_failed => return opened_or_failed,
        }
    }
    open()
}

/// Returns the number of free bytes on the file system that contains `dir`. Returns `u64::MAX` if the query
/// fails. The caller then goes ahead with its write, and if there is a real problem, that write reports it.
fn free_bytes(dir: &std::path::Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}
