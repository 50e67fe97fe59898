//! Reports a file anew if something else has touched it while it has a durable open in this process.
//!
//! Plain Samba notes the state of a file when its client is disconnected, so what has happened before costs
//! no handle: a `chown`, a backup, or another client's change of the attributes. A node that dies cannot do
//! that. So the owner of a file at rest looks at it regularly. This also ends the state "being changed" if
//! another process has announced a change.

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use shim_core::Mode;

use super::task::{Task, Waker};
use super::{driver, evictions, files, stamp};
use crate::abi::smbd::{FileId, Flag, Fsp};
use crate::abi::tevent::Events;

/// The shortest time between two looks.
const INTERVAL: Duration = Duration::from_secs(2);

/// After a look, the process pauses this many times as long as the look took. That limits the load from many
/// files or slow storage.
const PAUSE_FACTOR: u32 = 20;

/// The files that one look has found changed, and the earliest time for the next look.
type Seen = (Vec<FileId>, Instant);

#[derive(Default)]
struct Looks {
    has_timer: bool,
    /// The look at the files of the kernel. It runs in a thread, because the storage of one share can hang
    /// while the client uses another.
    running: Option<Task<Seen>>,
    not_before: Option<Instant>,
}

thread_local! {
    static LOOKS: ManuallyDrop<RefCell<Looks>> = ManuallyDrop::default();
    static WAKER: Cell<Option<Waker>> = const { Cell::new(None) };
}

fn looks<R>(action: impl FnOnce(&mut Looks) -> R) -> R {
    LOOKS.with(|looks| action(&mut looks.borrow_mut()))
}

/// Schedules the next look. Call this for each new durable open.
pub(super) fn look_later() {
    looks(|looks| {
        looks.has_timer = looks.has_timer || Events::main().is_some_and(|it| it.after(INTERVAL, on_timer));
    });
}

fn on_timer() {
    looks(|looks| looks.has_timer = false);
    collect();
    if files::all(|all| all.values().any(|known| !known.opens.is_empty())) {
        look_later();
        if looks(|looks| looks.running.is_none() && looks.not_before.is_none_or(|at| at <= Instant::now())) {
            look();
        }
    }
}

/// Returns a durable handle of a file that the cluster has last heard of as at rest.
fn handle_if_at_rest(known: &mut files::File) -> Option<Fsp<'static>> {
    let machine = &known.machine;
    let is_at_rest = !machine.needs_ticks() && !machine.has_failed() && machine.mode() != Mode::Persistent;
    known.opens.iter().map(|open| open.fsp).find(|fsp| is_at_rest && !fsp.has(Flag::Closing))
}

fn look() {
    let began = Instant::now();
    let at_rest = files::all(|all| {
        Vec::from_iter(all.iter_mut().filter_map(|(file, known)| {
            let is_due =
                known.confirmations.is_due() && known.opens.iter().any(|it| evictions::concern(it.fsp));
            Some((*file, handle_if_at_rest(known)?, known.reported.change_time_ns, is_due))
        }))
    });
    let mut of_kernel = Vec::new();
    for (file, fsp, change_time_ns, is_due) in at_rest {
        match fsp.descriptor().filter(|_| !is_due && !fsp.conn().bypasses_kernel()) {
            Some(descriptor) => of_kernel.push((file, descriptor, change_time_ns)),
            None => examine(file, is_due),
        }
    }
    let waker = WAKER.with(|slot| Waker::in_slot(slot, collect));
    let has_found = Arc::new(AtomicBool::new(false));
    let wakes = Arc::clone(&has_found);
    let work = move || {
        let differ = of_kernel.into_iter().filter(|(_, descriptor, time_ns)| differs(*descriptor, *time_ns));
        let files = Vec::from_iter(differ.map(|(file, ..)| file));
        has_found.store(!files.is_empty(), Ordering::Relaxed);
        (files, Instant::now() + began.elapsed() * PAUSE_FACTOR)
    };
    let then = move || waker.filter(|_| wakes.load(Ordering::Relaxed)).into_iter().for_each(Waker::wake);
    let task = Task::start("look", work, then);
    looks(|looks| looks.running = Some(task));
}

/// Whether the file of a descriptor has another change time. Samba may have closed or reused the descriptor,
/// so the result is only a hint.
fn differs(descriptor: RawFd, change_time_ns: i64) -> bool {
    // SAFETY: all-zero bytes are a valid `stat`, and a descriptor that is not open is an error.
    unsafe {
        let mut stat: libc::stat = std::mem::zeroed();
        libc::fstat(descriptor, &mut stat) == 0
            && stamp::nanoseconds(stat.st_ctime, stat.st_ctime_nsec) != change_time_ns
    }
}

fn collect() {
    WAKER.get().into_iter().for_each(Waker::reset);
    let Some((differ, not_before)) = looks(|looks| looks.running.as_ref()?.result()) else { return };
    looks(|looks| *looks = Looks { running: None, not_before: Some(not_before), ..*looks });
    differ.into_iter().for_each(|file| examine(file, false));
}

/// Syncs and reports a file if it has changed. With `confirms`, also reports it if it has not.
fn examine(file: FileId, confirms: bool) {
    // An open without handle caching cannot be reclaimed, and many clients may be writing to its file.
    let fsp = files::with(file, handle_if_at_rest).flatten().filter(|fsp| fsp.has_handle_caching());
    let Some(fsp) = fsp else { return };
    driver::impersonate_user_of(file);
    driver::settle(fsp);
    if confirms && files::with(file, |known| known.confirmations.is_due()) == Some(true) {
        driver::feed(file, |machine| machine.settles());
    }
}
