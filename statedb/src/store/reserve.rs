//! Disk space that is set aside, so that the stores keep working when the disk is full.
//!
//! The reserve is a preallocated file in the data directory. A store that lacks space truncates the file by
//! as much as it needs. It does so immediately before it writes, so that other programs have little time to
//! take the space. The node [refills](refill) the file from space that becomes free. Without the file, there
//! is no reserve.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

const MIB: u64 = 1024 * 1024;

/// The name of the file.
const FILE: &str = "reserve";

/// The target size of the reserve: two chunks of the log, and 28 MiB for changes of the stored state. On a
/// small disk, the reserve is limited to a quarter of the disk.
const LEN: u64 = 64 * MIB;

/// The reserve grows in steps of this size, and leaves one step free for small files.
const STEP: u64 = MIB;

/// The minimum free space for a write of the applied state, because sled buffers several MiB.
pub(super) const FREE_MIN: u64 = 8 * MIB;

/// The space of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Free bytes, besides the reserve.
    pub free: u64,
    /// The size of the reserve.
    pub reserved: u64,
    /// The target size of the reserve. 0 if the file system cannot preallocate.
    pub wanted: u64,
}

/// The bytes that all current [`Room`]s were asked for. The stores write on separate threads, and must not
/// count on the same free space.
static CLAIMED: Mutex<u64> = Mutex::new(0);

/// A guard that keeps [`refill`] and the other store from taking the space that a store is about to use.
#[derive(Debug)]
pub(super) struct Room {
    _locked: Option<File>,
    claimed: u64,
    /// The bytes that the store can use.
    pub(super) bytes: u64,
}

impl Drop for Room {
    fn drop(&mut self) {
        *CLAIMED.lock().unwrap_or_else(PoisonError::into_inner) -= self.claimed;
    }
}

/// Creates the reserve of a data directory, or grows it back to its target size as far as space allows.
///
/// # Errors
///
/// If the file cannot be opened, or the disk fails. A full disk is an error only if there is no file yet.
pub fn refill(data_dir: &Path) -> io::Result<Space> {
    let file = File::options().write(true).create(true).truncate(false).open(data_dir.join(FILE))?;
    let disk = statvfs(data_dir)?;
    let mut wanted = LEN.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 4);
    let before = file.metadata()?.len();
    let mut reserved = before;
    if before < wanted && file.try_lock().is_ok() {
        // Read again, because a store may have truncated the file meanwhile.
        let before = file.metadata()?.len();
        reserved = before;
        while reserved < wanted {
            match fallocate(&file, FallocateFlags::empty(), reserved, STEP) {
                Ok(()) => reserved += STEP,
                Err(Errno::OPNOTSUPP) => wanted = 0,
                Err(_) => {
                    reserved = before.max(reserved.saturating_sub(STEP));
                    file.set_len(reserved)?;
                    break;
                }
            }
        }
    }
    Ok(Space { free: free_in(data_dir), reserved, wanted })
}

/// The free bytes for the store in `dir`. If `kept` is set, the reserve minus `kept` bytes counts too.
pub(super) fn available(dir: &Path, kept: Option<u64>) -> u64 {
    let of_reserve = |kept| Some(open_beside(dir)?.metadata().ok()?.len().saturating_sub(kept));
    free_in(dir).saturating_add(kept.and_then(of_reserve).unwrap_or(0))
}

/// Frees space for a write of `bytes` bytes to the store in `dir`, by shrinking the reserve if necessary.
pub(super) fn make_room(dir: &Path, bytes: u64) -> Room {
    let locked = open_beside(dir).filter(|file| file.lock_shared().is_ok());
    let mut claimed = CLAIMED.lock().unwrap_or_else(PoisonError::into_inner);
    *claimed += bytes;
    let free = free_in(dir);
    let missing = claimed.saturating_sub(free);
    let release = |file: &File| {
        let len = file.metadata().ok()?.len();
        let released = len.min(missing);
        file.set_len(len - released).ok().map(|()| released)
    };
    // Add the released bytes instead of calling statvfs again, which omits the blocks reserved for root.
    let released = locked.as_ref().filter(|_| missing > 0).and_then(release).unwrap_or(0);
    Room { _locked: locked, claimed: bytes, bytes: free.saturating_add(released) }
}

/// Allocates the first `len` bytes of a file of the store in `dir`, without changing its size. Appends up to
/// that size then succeed, even if the disk fills up. A failure is ignored, and only loses this guarantee.
pub(super) fn preallocate(dir: &Path, path: &Path, len: u64) {
    let Ok(file) = File::options().write(true).open(path) else { return };
    let missing = len.saturating_sub(file.metadata().map_or(0, |file| file.blocks() * 512));
    if missing == 0 {
        return;
    }
    // A very small disk must keep space for the applied state.
    let available = available(dir, Some(0));
    let allocated = if available >= missing { missing } else { available.saturating_sub(FREE_MIN) / 2 };
    let _room = make_room(dir, allocated);
    let _ = fallocate(&file, FallocateFlags::KEEP_SIZE, 0, len - missing + allocated);
}

/// Like [`preallocate`], for `bytes` bytes beyond the end of a file. Does nothing if space is short already,
/// or if there is no reserve.
pub(super) fn allocate_ahead(dir: &Path, path: &Path, bytes: u64) {
    if let Ok(file) = path.metadata()
        && free_in(dir) >= 4 * bytes
        && open_beside(dir).is_some()
    {
        preallocate(dir, path, file.len() + bytes);
    }
}

fn open_beside(dir: &Path) -> Option<File> {
    File::options().write(true).open(dir.parent()?.join(FILE)).ok()
}

/// The free bytes in `dir`. `u64::MAX` if unknown: the directory is not created yet, or the write will fail.
fn free_in(dir: &Path) -> u64 {
    statvfs(dir).map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_stores_do_not_count_on_the_same_free_space() {
        let data_dir = tempfile::tempdir().expect("a directory");
        let dir = data_dir.path().join("store");
        std::fs::create_dir(&dir).expect("a directory");
        let reserve = File::create(data_dir.path().join(FILE)).expect("a file");
        reserve.set_len(MIB).expect("a sparse file");
        let reserved = || reserve.metadata().expect("it is open").len();
        let most = free_in(&dir) / 4 * 3;

        drop(make_room(&dir, most));
        let _first = make_room(&dir, most);
        assert_eq!(reserved(), MIB, "one at a time fits");
        let _second = make_room(&dir, most);
        assert_eq!(reserved(), 0);
    }
}
