//! Syncs a changed file when a client closes it, whether or not the handle was durable.
//!
//! After a successful CLOSE, a client assumes that its file is saved. If the changes were lost later, the
//! client would have no handle through which to learn of that.
//!
//! So the response to the CLOSE waits for the sync in two cases: if the share is `strict`, and if a storage
//! fence or the self-fence could discard buffered data. In the remaining cases, a file in a `relaxed` share
//! is synced in the background within about a second.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::mem::{self, ManuallyDrop};
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Duration;

use shim_core::{SyncResult, Wait};
use shim_protocol::BACKGROUND_SYNC_THREAD;

use super::sync::{self, Duplicates};
use super::task::Task;
use super::unsynced::{self, Part};
use super::{driver, files, lookups, tree_connect};
use crate::abi::smbd::{FileId, Flag, Fsp};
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
    running: Option<Task<SyncResult>>,
    is_polling: bool,
}

thread_local! {
    // This is never dropped, because Samba may still close files while the process exits.
    static BACKGROUND: ManuallyDrop<RefCell<Background>> = ManuallyDrop::default();
}

/// Called before Samba closes the descriptor of a handle. Starts the sync that its changes need.
pub(super) fn before_close(fsp: Fsp) {
    let Some((fsp, file)) = files::handle_at(fsp.address()) else { return };
    if files::is_disconnecting(fsp) {
        // The client cannot be told of an error. If the sync fails, the open stays dirty.
        driver::settle(fsp);
        driver::wait_for(|other| other == file);
        files::remove_open(fsp, file);
        return;
    }
    let was_durable = files::remove_open(fsp, file);
    let response = driver::effects(|effects| Rc::clone(effects.response.get_or_insert_default()));
    response.note_close(fsp.conn());
    let Some(wait) = wait_at_close(fsp, file).or(was_durable.then_some(Wait::Nothing)) else { return };
    // The cluster forgets a durable open right after this call. After a failover, the client could then
    // neither replay a change that has got no response, nor have its file deleted.
    let has_unsynced =
        |known: &mut files::File| known.is_strict() && known.machine.has_unsynced_client_changes();
    let blocks = was_durable
        && wait != Wait::Nothing
        && (files::with(file, has_unsynced) == Some(true) || sync::is_deleted(fsp));
    driver::feed(file, |machine| machine.responds(response, wait, fsp.has(Flag::Closing)));
    if blocks {
        driver::wait_for(|other| other == file);
    }
    // The sync may have to wait for earlier ones, and will then find this handle closed.
    if files::with(file, |known| known.machine.needs_another_sync(wait)) == Some(true) {
        match driver::plan(file, Some(fsp)).duplicate() {
            Ok(duplicates) => drop(files::with(file, |known| known.closed.push(duplicates))),
            Err(plan) => driver::end_other_sync(file, plan.run()),
        }
    }
}

/// Returns what the response has to wait for, or `None` if the handle has changed nothing. Schedules the
/// background sync of a file for which the response does not wait.
fn wait_at_close(fsp: Fsp, file: FileId) -> Option<Wait> {
    let (has_changed, is_awaited, is_synced) = files::with(file, |known| {
        let has_changed = known.handles.iter().any(|handle| handle.fsp == fsp && handle.has_changed);
        // A later sync of the file makes its opens clean, and could no longer include a closed stream.
        let is_stream_of_open = fsp.base().is_some() && !known.opens.is_empty();
        (has_changed, known.is_strict() || is_stream_of_open, known.machine.is_synced())
    })?;
    let may_have_renamed = fsp.access_mask() & DELETE != 0 && unsynced::changes(file, Part::Entry).is_some();
    if !has_changed && !may_have_renamed {
        return None;
    }
    let is_protected = tree_connect::protection(fsp.conn()).is_some();
    // A user-space storage library loses its buffers when the self-fence kills this process, and a storage
    // fence can discard the kernel's buffers.
    let may_lose_buffers = || {
        fsp.conn().bypasses_kernel()
            || (self_fence::page().is_some_and(|page| page.storage().is_fenced)
                && (is_protected || fsp.is_remote()))
    };
    Some(match () {
        () if is_synced => Wait::Nothing,
        () if may_lose_buffers() => Wait::Everything,
        () if is_awaited || (is_protected && !sync_later(fsp, file)) => Wait::Clients,
        () => Wait::Nothing,
    })
}

/// The VFS `disconnect` operation. It first completes all syncs, because the process may exit or the storage
/// may be unmounted after the disconnect.
pub(super) unsafe extern "C" fn disconnect(handle: vfs::Handle) {
    handle.conn().into_iter().for_each(driver::disconnect);
    let running = background(|state| state.running.take());
    log_failure(background(|state| mem::take(&mut state.next)).sync());
    running.and_then(Task::wait).into_iter().for_each(log_failure);
    // SAFETY: the caller's arguments are passed through.
    unsafe { vfs::smb_vfs_call_disconnect(handle.next()) };
    lookups::take();
}

/// Adds a file to the next background sync. Returns false if that is not possible.
fn sync_later(fsp: Fsp, file: FileId) -> bool {
    let device = fsp.base().unwrap_or(fsp).name().stat().device;
    if background(|state| state.next.file_systems.contains_key(&device)) {
        return true;
    }
    let Ok(duplicates) = driver::plan(file, Some(fsp)).duplicate().map_err(|plan| plan.abandon()) else {
        return false;
    };
    background(|state| {
        if state.next.files.len() < BATCH_FILES_MAX {
            state.next.files.push(duplicates);
        } else {
            state.next.file_systems.extend(duplicates.into_any_file().map(|file| (device, file)));
        }
        state.poll_later();
    });
    true
}

/// Collects the result of the running background sync, and starts the next batch when that sync has ended.
fn poll() {
    background(|state| {
        state.is_polling = false;
        if let Some(result) = state.running.as_ref().and_then(Task::result) {
            log_failure(result);
            state.running = None;
        }
        if state.running.is_none() && !state.next.files.is_empty() {
            let batch = mem::take(&mut state.next);
            state.running = Some(Task::start(BACKGROUND_SYNC_THREAD, || batch.sync(), || ()));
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
fn log_failure(result: SyncResult) {
    if result != SyncResult::Done {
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
    fn sync(self) -> SyncResult {
        // SAFETY: the call takes no pointers.
        let sync_all = |file: &fs::File| sync::result_of(unsafe { libc::syncfs(file.as_raw_fd()) }, errno());
        let file_systems = self.file_systems.values().map(sync_all);
        file_systems
            .chain(self.files.into_iter().map(Duplicates::sync))
            .fold(SyncResult::Done, SyncResult::max)
    }
}
