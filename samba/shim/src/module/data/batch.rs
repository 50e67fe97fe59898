//! Syncs the closed files for which no response waits, together and within about a second.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::mem::{self, ManuallyDrop};
use std::os::fd::AsRawFd;
use std::time::Duration;

use shim_core::SyncResult;
use shim_protocol::BACKGROUND_SYNC_THREAD;

use super::sync::{self, Duplicates, Plan};
use super::task::Task;
use crate::abi::errno;
use crate::abi::kept::Scope;
use crate::abi::smbd::Fsp;
use crate::abi::syslog::Problem;
use crate::abi::tevent::Events;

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

/// Blocks until all closed files are synced.
pub(crate) fn finish() {
    let running = background(|state| state.running.take());
    log_failure(background(|state| mem::take(&mut state.next)).sync());
    running.and_then(Task::wait).into_iter().for_each(log_failure);
}

/// Adds the file of `fsp` to the next background sync. Returns false if that is not possible.
pub(crate) fn add(plan: &shim_core::Plan, fsp: Fsp) -> bool {
    let device = fsp.base().unwrap_or(fsp).name().stat().device;
    if background(|state| state.next.file_systems.contains_key(&device)) {
        return true;
    }
    let Ok(duplicates) = Plan::of(plan, &Scope::new()).duplicate().map_err(drop) else {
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
