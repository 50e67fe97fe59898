//! Syncs a changed file when a client closes it, whether or not the handle was durable.
//!
//! After a successful CLOSE, a client assumes that its file is saved. If the changes were lost later, the
//! client would have no handle through which to learn of that. Handles that are not durable matter too: Linux
//! clients rename and delete files through opens that are never durable, and SQLite commits a transaction by
//! deleting its journal.
//!
//! So the CLOSE waits for the sync in two cases: if the share is `strict`, and if a storage fence or the
//! self-fence could discard buffered data. In the remaining cases, a file in a `relaxed` share is synced in
//! the background within about a second.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::mem::{self, ManuallyDrop};
use std::os::fd::AsRawFd;
use std::time::Duration;

use super::sync::{self, Detached, Duplicates, NOT_STARTED, Plan, Synced};
use super::unsynced::{self, Part};
use super::{durability, tree_connect};
use crate::abi::smbd::{Flag, Fsp, Stat};
use crate::abi::syslog::Problem;
use crate::abi::tevent::Events;
use crate::abi::{errno, vfs};
use crate::self_fence;

/// The access right that a rename or a deletion needs (MS-SMB2 2.2.13.1.1). The VFS calls for those
/// operations do not say which handle they come from, so any handle with this right may have renamed or
/// deleted its file.
const DELETE: u32 = 0x1_0000;

/// For how long closed files are collected for one background sync.
const BATCH_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of files in a batch that are synced individually. At 8 ms per sync, syncing this many
/// files and their directories takes a quarter of a second. For more files, one syncfs(2) is cheaper,
/// although it also writes the changes of other programs.
const BATCH_FILES_MAX: usize = 16;

/// The files that were closed since the last background sync began.
#[derive(Default)]
struct Batch {
    files: Vec<Duplicates>,
    /// The file systems to sync as a whole. The key is the device, and the value is any open file on it, to
    /// pass to syncfs(2).
    file_systems: BTreeMap<u64, fs::File>,
}

#[derive(Default)]
struct Background {
    next: Batch,
    running: Option<Detached>,
    is_polling: bool,
}

thread_local! {
    // This is never dropped, because Samba may still close files while the process exits.
    static BACKGROUND: ManuallyDrop<RefCell<Background>> = ManuallyDrop::default();
    /// The client handles through which a file has been created or changed.
    static WRITERS: ManuallyDrop<RefCell<BTreeSet<Fsp<'static>>>> = ManuallyDrop::default();
}

/// A guard that removes a handle from `WRITERS` when it is dropped, which happens when Samba frees the
/// handle.
struct Writer(Fsp<'static>);

impl Drop for Writer {
    fn drop(&mut self) {
        WRITERS.with(|writers| writers.borrow_mut().remove(&self.0));
    }
}

/// Notes that a handle has created or changed its file.
pub(super) fn note_change(fsp: Fsp) {
    // SAFETY: the kept handle is only compared, and never dereferenced.
    let fsp = unsafe { fsp.kept() };
    if !fsp.open().is_null() && WRITERS.with(|writers| writers.borrow_mut().insert(fsp)) {
        fsp.keep(Writer(fsp));
    }
}

/// Called before Samba closes a handle. If the handle's changes need a sync, this runs the sync or schedules
/// it in the background. The caller must pass any error on to the client.
pub(super) fn before_close(fsp: Fsp) -> Synced {
    let is_written_through = durability::is_strict(fsp.base().unwrap_or(fsp).file_id());
    durability::release(fsp)?;
    if !has_changes_to_keep(fsp, is_written_through) {
        return Ok(());
    }
    let share = tree_connect::protection(fsp.conn());
    // If fencing this node could discard buffered writes, we sync now even in a `relaxed` share. A user-space
    // storage library loses its buffers when the self-fence kills this process, and a storage fence can
    // discard the kernel's buffers.
    let may_lose_buffers = fsp.conn().bypasses_kernel()
        || (self_fence::page().is_some_and(|page| page.storage().is_fenced)
            && (share.is_some() || fsp.is_remote()));
    let plan = match share {
        _ if may_lose_buffers => plan_for(fsp),
        Some(share) if share.is_relaxed => match sync_later(fsp) {
            Ok(()) => return Ok(()),
            Err(plan) => plan,
        },
        // In a `strict` share, sync the file now, unless `is_written_through` says that each change was
        // already synced before its response. Such a file needs no sync, because the only change that can
        // still be unsynced is Samba's own update of the write time.
        Some(_) if !is_written_through => plan_for(fsp),
        _ => return Ok(()),
    };
    match durability::sync_at_close(fsp.base().unwrap_or(fsp).file_id(), plan) {
        Err(NOT_STARTED) => Ok(()),
        synced => synced,
    }
}

/// The VFS `disconnect` operation. It first completes all background syncs, because the process may exit or
/// the storage may be unmounted after the disconnect.
pub(super) unsafe extern "C" fn disconnect(handle: vfs::Handle) {
    let running = background(|state| state.running.take());
    let next = background(|state| mem::take(&mut state.next));
    log_failure(next.sync().and(running.map_or(Ok(()), Detached::wait)));
    // SAFETY: the caller's arguments are passed through.
    unsafe { vfs::smb_vfs_call_disconnect(handle.next()) }
}

/// Whether a client's handle has made changes that may need a sync when it is closed.
fn has_changes_to_keep(fsp: Fsp, is_written_through: bool) -> bool {
    if fsp.open().is_null() || self_fence::is_passive() {
        return false;
    }
    // Skip a handle that does not belong to a client's tree connect to a file share. Also skip a named stream
    // if the handle of its base file is missing. That happens when the client disconnects without a CLOSE,
    // because Samba then detaches the stream from its base file.
    if !tree_connect::serves_files(fsp.conn()) || (fsp.name().stream().is_some() && fsp.base().is_none()) {
        return false;
    }
    let is_unsynced = |part| unsynced::changes(fsp.base().unwrap_or(fsp).file_id(), part).is_some();
    // SAFETY: the kept handle is only compared, and never dereferenced.
    let has_written = WRITERS.with(|writers| writers.borrow().contains(&unsafe { fsp.kept() }));
    let may_have_renamed = fsp.has(Flag::Closing) && fsp.access_mask() & DELETE != 0;
    // A handle needs a sync if it has written to the file. With write-through, each write is already synced,
    // so only a later change to the inode counts, such as Samba's update of the write time.
    (has_written && (!is_written_through || is_unsynced(Part::Inode)))
        || (may_have_renamed && is_unsynced(Part::Entry))
}

fn plan_for(fsp: Fsp) -> Plan {
    let Some(base) = fsp.base() else {
        return if is_deleted(fsp) { Plan::of_directory_with(fsp) } else { Plan::of_file(fsp, &[]) };
    };
    let mut plan = Plan::of_file(base, &[]);
    if !fsp.has(Flag::Pathref) {
        plan.add_stream(fsp);
    }
    plan
}

/// Whether this CLOSE has removed the file's last name. If so, the file's data need no sync.
fn is_deleted(fsp: Fsp) -> bool {
    // We cannot test the handle's delete-on-close flag, because Samba has already cleared it. Instead, we
    // rely on the fact that a deletion leaves an unsynced change to the file's directory entry.
    if unsynced::changes(fsp.file_id(), Part::Entry).is_none() {
        return false;
    }
    let mut stat = Stat::zeroed();
    // SAFETY: the file is open, and `stat` is writable.
    match unsafe { vfs::smb_vfs_call_fstat(fsp.conn().top().next(), fsp, &raw mut stat) } {
        0 => stat.nlink == 0,
        _ => [libc::ENOENT, libc::ESTALE].contains(&errno()),
    }
}

/// Adds a file to the next background sync. If that is not possible, returns `Err` with a sync plan that the
/// caller must run immediately.
fn sync_later(fsp: Fsp) -> Result<(), Plan> {
    let file = fsp.base().unwrap_or(fsp);
    let device = file.name().stat().device;
    if background(|state| state.next.file_systems.contains_key(&device)) {
        return Ok(());
    }
    let duplicates = plan_for(file).duplicate()?;
    // If the handle is for a named stream, sync the stream's descriptor too. A stream without a descriptor is
    // stored in an extended attribute, so the sync of its base file covers it.
    let stream = if fsp.base().is_some() && !fsp.has(Flag::Pathref) { fsp.duplicate() } else { None };
    background(|state| {
        if state.next.files.len() < BATCH_FILES_MAX {
            state.next.files.push(duplicates.with(stream));
        } else {
            state.next.file_systems.extend(duplicates.into_any_file().map(|file| (device, file)));
        }
        state.poll_later();
    });
    Ok(())
}

/// Collects the result of the running background sync, and starts the next batch when that sync has ended.
fn poll() {
    background(|state| {
        state.is_polling = false;
        if let Some(ended) = state.running.take_if(|running| running.has_ended()) {
            log_failure(ended.wait());
        }
        if state.running.is_none() && !state.next.files.is_empty() {
            let batch = mem::take(&mut state.next);
            state.running = Some(Detached::start(move || batch.sync()));
        }
        if state.running.is_some() {
            state.poll_later();
        }
    });
}

/// Runs `action` on the state of the background syncs. `action` must not call the VFS, which could borrow the
/// state again.
fn background<R>(action: impl FnOnce(&mut Background) -> R) -> R {
    BACKGROUND.with(|state| action(&mut state.borrow_mut()))
}

/// Logs a failed background sync. The file is closed, so no client can get the error. The same is true of a
/// failed writeback in plain Samba.
fn log_failure(synced: Synced) {
    if synced.is_err() {
        Problem::SyncFailed.log_once();
    }
}

impl Background {
    fn poll_later(&mut self) {
        if !self.is_polling {
            self.is_polling = Events::main().is_some_and(|events| events.after(BATCH_INTERVAL, poll));
        }
    }
}

impl Batch {
    fn sync(&self) -> Synced {
        // SAFETY: the call takes no pointers.
        let sync_all = |file: &fs::File| sync::result_of(unsafe { libc::syncfs(file.as_raw_fd()) });
        let file_systems = self.file_systems.values().map(sync_all);
        file_systems.chain(self.files.iter().map(Duplicates::sync)).fold(Ok(()), Result::and)
    }
}
