//! The stored half: bytes in, bytes out, checked.
//!
//! - [`log`] holds the Raft log and the vote in a write-ahead log. What it has acknowledged survives
//!   the loss of the process and of power.
//! - [`tail`] has the newest changes of the log in memory, so that a killed process does not lose them even
//!   if the disk lacks them.
//! - [`election`] also stores the vote, so that it can be given before it is on disk, and what a node has to
//!   know after a crash in order to vote safely.
//! - [`applied`] holds the stored copy of the applied state, so that a restart loads it instead of replaying
//!   the log from its beginning. It may lag behind the log. After a crash of the machine it may also
//!   be ahead of what is left of the log.
//! - [`reserve`] keeps disk space for the time when the disk is full.
//! - [`format`](mod@format) frames every stored value with a magic, a format version and a crc32.
//!
//! Nothing here knows what an open is, or what runs Raft.
//!
//! # What must stay true
//!
//! - Damaged bytes are detected when they are read, and reported as [`StoreError::Damaged`] with the file and
//!   the position. They are never used. The remedy is always the same: the node's data is moved away, and the
//!   node is rebuilt from its peers.
//! - After a failed write a store accepts nothing more. Its memory is then ahead of the disk, and a retry
//!   could not know by how much.

use std::thread;
use std::time::Duration;

pub mod applied;
pub mod election;
mod error;
pub mod format;
pub mod log;
pub mod reserve;
mod slot_file;
pub mod tail;

pub use error::StoreError;

/// The number of retries for a locked directory, and their interval: 2 s in all. The lock ends with the last
/// copy of a file descriptor, which can be a moment later than its owner: the kernel may still be cleaning up
/// the process, or a forked child may not have called exec yet.
const LOCKED_TRIES: u32 = 100;
const LOCKED_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Opens a store. If it is locked, waits for a moment until the lock ends.
fn open_unlocked<T>(open: impl Fn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    for _ in 1..LOCKED_TRIES {
        match open() {
            Err(StoreError::Locked { .. }) => thread::sleep(LOCKED_RETRY_INTERVAL),
            opened_or_failed => return opened_or_failed,
        }
    }
    open()
}
