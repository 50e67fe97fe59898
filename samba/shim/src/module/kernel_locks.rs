//! Follows the durable handles that hold byte-range locks in the kernel, so that a reclaim can tell whether
//! another program has used their ranges.
//!
//! When a process dies, the kernel gives its ranges to the next program at once. If that program writes, the
//! handle must not come back, but the times of a file that was being changed prove nothing. So while such a
//! handle holds a lock, its file is reported before each response, and is at rest between two requests.
//!
//! That leaves a write in flight. If another program is known to write the file, such a write makes the open
//! dirty, so that it cannot be reclaimed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::{self, ManuallyDrop};

use shim_protocol::Database;

use super::{files, stamp};
use crate::abi::databases;
use crate::abi::smbd::{FileId, Fsp};
use crate::self_fence::{self, successor::Watched};

/// Offsets in `struct lock_struct`, which begins with the id of its open.
const START_AT: usize = 40;
const LEN_AT: usize = 48;
const KIND_AT: usize = 64;

/// A byte-range lock of SMB.
#[derive(Clone, Copy)]
pub(super) struct Range {
    pub(super) start: u64,
    pub(super) len: u64,
    pub(super) is_exclusive: bool,
}

/// A handle that could be reclaimed, and that holds or has held a kernel lock.
struct Locker {
    fsp: Fsp<'static>,
    holds: bool,
    _watched: Option<Watched>,
}

thread_local! {
    // This is never dropped, because Samba may still close files while the process exits.
    static LOCKERS: ManuallyDrop<RefCell<BTreeMap<FileId, Vec<Locker>>>> = ManuallyDrop::default();
}

fn lockers<R>(action: impl FnOnce(&mut BTreeMap<FileId, Vec<Locker>>) -> R) -> R {
    LOCKERS.with(|lockers| action(&mut lockers.borrow_mut()))
}

fn any_of(file: FileId, is_wanted: impl FnMut(&Locker) -> bool) -> bool {
    lockers(|all| all.get(&file).is_some_and(|of_file| of_file.iter().any(is_wanted)))
}

/// The locks of `open`, as this process has last read or stored them.
pub(super) fn ranges_of(fsp: Fsp, open: u32) -> Vec<Range> {
    let stored = databases::stored(Database::Brlock, &fsp.file_id().key()).ok().flatten();
    let Some((record, lock_len)) = stored.zip(self_fence::page().and_then(|page| page.lock_len())) else {
        return Vec::new();
    };
    let range = |lock: &[u8]| {
        let number = |at: usize| Some(u64::from_ne_bytes(*lock.get(at..)?.first_chunk()?));
        let is_exclusive = *lock.get(KIND_AT)? != 0;
        (number(0)? == u64::from(open)).then_some(Range {
            start: number(START_AT)?,
            len: number(LEN_AT)?,
            is_exclusive,
        })
    };
    // The record may begin with a version number.
    record.rchunks_exact(lock_len).filter_map(range).collect()
}

/// Notes whether a handle holds kernel locks. Returns whether it has just begun to.
pub(super) fn note(fsp: Fsp, holds: bool) -> bool {
    struct Forgets(Fsp<'static>, FileId);
    impl Drop for Forgets {
        fn drop(&mut self) {
            lockers(|all| {
                let mut of_file = all.remove(&self.1).unwrap_or_default();
                of_file.retain(|locker| locker.fsp != self.0);
                all.extend((!of_file.is_empty()).then_some((self.1, of_file)));
            });
        }
    }
    let file = fsp.file_id();
    let has_held = lockers(|all| {
        let locker = all.get_mut(&file)?.iter_mut().find(|locker| locker.fsp == fsp)?;
        Some(mem::replace(&mut locker.holds, holds))
    });
    if holds && has_held.is_none() {
        // SAFETY: `Forgets` removes the handle when Samba frees it.
        let fsp = unsafe { fsp.kept() };
        let _watched = fsp.kernel_descriptor().map(Watched::new);
        lockers(|all| all.entry(file).or_default().push(Locker { fsp, holds, _watched }));
        fsp.keep(Forgets(fsp, file));
    }
    holds && has_held != Some(true)
}

/// Call this at the end of a LOCK. Returns whether the file has to be reported before the response. Does
/// nothing unless `fsp` is a durable handle of `file`, so `fsp` may have been freed.
pub(super) fn end_lock(fsp: Fsp, file: FileId) -> bool {
    let open = files::with(file, |known| Some(known.opens.iter().find(|open| open.fsp == fsp)?.id));
    let Some(open) = open.flatten().filter(|_| fsp.conn().has_posix_locking()) else { return false };
    // Locks break a lease that is shared, so only a handle with write caching can be reclaimed with them.
    let holds = fsp.has_write_caching() && !ranges_of(fsp, open).is_empty();
    if !note(fsp, holds) || files::is_announced_dirty(file) {
        return false;
    }
    if files::with(file, |known| known.machine.needs_ticks()) == Some(true) {
        return true;
    }
    let found = stamp::of(fsp).map(|found| found.stamp);
    let is_touched = files::with(file, |known| found != Some(known.reported)) == Some(true);
    if is_touched {
        files::with(file, |known| known.note_foreign_change(found));
    }
    is_touched
}

/// Whether responses about `file` have to wait for its reports.
pub(super) fn is_locked(file: FileId) -> bool {
    any_of(file, |locker| locker.holds)
}

/// Whether `file` is locked, and its changes have just been synced but not reported.
pub(super) fn needs_report(file: FileId) -> bool {
    let is_due = |files::File { machine, .. }: &mut files::File| {
        machine.needs_ticks() && !machine.has_change_in_flight() && !machine.has_unsynced_client_changes()
    };
    is_locked(file) && files::with(file, is_due) == Some(true)
}

/// Whether another program is likely to take the file's ranges as soon as this process dies.
pub(super) fn has_rival(file: FileId) -> bool {
    is_locked(file) && files::with(file, |known| known.has_rival) == Some(true)
}
