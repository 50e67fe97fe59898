//! Runs the syncs that the process has asked for, and collects their results.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::rc::Rc;

use shim_core::{FileId, HandleId, SyncResult};
use shim_protocol::{AWAITED_SYNC_THREAD, BACKGROUND_SYNC_THREAD};

use super::sync::{Duplicates, Plan};
use super::task::{Task, Waker};
use crate::abi::kept::Scope;
use crate::abi::smbd::Fsp;
use crate::abi::tevent::Events;

/// How many syncs a process runs at the same time. Each takes a thread. For a further one, the process
/// blocks.
const SYNCS_MAX: usize = 128;

enum Running {
    Thread(Task<SyncResult>),
    /// Only the event loop can complete this one.
    Modules(Rc<Cell<Option<SyncResult>>>),
}

#[derive(Default)]
struct Syncs {
    running: Vec<(FileId, Running)>,
    /// What the next sync of a file has to include for handles that were closed before it could begin.
    reserved: BTreeMap<FileId, Vec<Duplicates>>,
    waker: Cell<Option<Waker>>,
}

thread_local! {
    // This is never dropped, because Samba may still close files while the process exits.
    static SYNCS: ManuallyDrop<RefCell<Syncs>> = ManuallyDrop::default();
}

fn syncs<R>(action: impl FnOnce(&mut Syncs) -> R) -> R {
    SYNCS.with(|syncs| action(&mut syncs.borrow_mut()))
}

/// Starts a sync. The event loop calls `on_wake` when it has ended. Returns its result if the process had to
/// block for it.
pub(crate) fn start(
    wanted: &shim_core::Plan,
    through: Option<HandleId>,
    is_awaited: bool,
    on_wake: fn(),
) -> Option<SyncResult> {
    let scope = Scope::new();
    let closed = syncs(|syncs| syncs.reserved.remove(&wanted.file)).unwrap_or_default();
    let waker =
        syncs(|syncs| Waker::in_slot(&syncs.waker, on_wake).filter(|_| syncs.running.len() < SYNCS_MAX));
    let through = through.and_then(|handle| Fsp::of(handle, &scope));
    let may_start =
        |plan: &Plan| through.is_some_and(|fsp| fsp.conn().bypasses_kernel() && plan.is_only_of(fsp));
    let sync = match (Plan::of(wanted, &scope).duplicate(), waker.zip(Events::main())) {
        (Ok(duplicates), waker) => {
            let duplicates = closed.into_iter().fold(duplicates, Duplicates::join);
            let Some((waker, _)) = waker else { return Some(duplicates.sync()) };
            let name = if is_awaited { AWAITED_SYNC_THREAD } else { BACKGROUND_SYNC_THREAD };
            Running::Thread(Task::start(name, || duplicates.sync(), move || waker.wake()))
        }
        (Err(plan), Some((waker, events))) if closed.is_empty() && may_start(&plan) => {
            let ended = Ended { result: SyncResult::Cancelled, slot: Rc::default(), waker };
            let slot = Rc::clone(&ended.slot);
            plan.start(events, move |result| ended.with(result));
            Running::Modules(slot)
        }
        (Err(plan), _) => {
            return Some(closed.into_iter().map(Duplicates::sync).fold(plan.run(), SyncResult::max));
        }
    };
    syncs(|syncs| syncs.running.push((wanted.file, sync)));
    None
}

/// Keeps the descriptors of a plan for the next sync of its file. If that is not possible, syncs at once, and
/// returns the result.
pub(crate) fn reserve(wanted: &shim_core::Plan) -> Option<SyncResult> {
    let keep = |duplicates| syncs(|syncs| syncs.reserved.entry(wanted.file).or_default().push(duplicates));
    Plan::of(wanted, &Scope::new()).duplicate().map(keep).err().map(|plan| plan.run())
}

pub(crate) fn forget(file: FileId) {
    syncs(|syncs| syncs.reserved.remove(&file));
}

/// Delivers the result of a sync through the modules when it is dropped, which also happens on cancellation.
struct Ended {
    result: SyncResult,
    slot: Rc<Cell<Option<SyncResult>>>,
    waker: Waker,
}

impl Ended {
    fn with(mut self, result: SyncResult) {
        self.result = result;
    }
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.slot.set(Some(self.result));
        self.waker.wake();
    }
}

pub(crate) fn reset_waker() {
    syncs(|syncs| syncs.waker.get()).into_iter().for_each(Waker::reset);
}

/// Takes a sync that has ended: one of the `wanted` file, or of any.
pub(crate) fn take_ended(wanted: Option<FileId>) -> Option<(FileId, SyncResult)> {
    syncs(|Syncs { running, .. }| {
        let mut of_file =
            running.iter().enumerate().filter(|(_, (file, _))| wanted.is_none_or(|wanted| wanted == *file));
        let (at, result) = of_file.find_map(|(at, (_, sync))| match sync {
            Running::Thread(task) => Some((at, task.result()?)),
            Running::Modules(slot) => Some((at, slot.get()?)),
        })?;
        Some((running.remove(at).0, result))
    })
}

/// Like [`take_ended`], but blocks until there is one. It cannot block for a sync through the modules.
pub(crate) fn wait_for_one(wanted: Option<FileId>) -> Option<(FileId, SyncResult)> {
    take_ended(wanted).or_else(|| {
        let is_next = |(file, sync): &mut (FileId, Running)| {
            wanted.is_none_or(|wanted| wanted == *file) && matches!(sync, Running::Thread(_))
        };
        let (file, Running::Thread(task)) = syncs(|syncs| syncs.running.extract_if(.., is_next).next())?
        else {
            return None;
        };
        Some((file, task.wait().unwrap_or(SyncResult::Failed(libc::EIO))))
    })
}
