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

use shim_core::{AtRest, Event, HandleId, Process};

use super::task::{Task, Waker};
use super::{driver, stamp};
use crate::abi::kept::Scope;
use crate::abi::smbd::Fsp;
use crate::abi::tevent::Events;

/// The shortest time between two looks.
const INTERVAL: Duration = Duration::from_secs(2);

/// After a look, the process pauses this many times as long as the look took. That limits the load from many
/// files or slow storage.
const PAUSE_FACTOR: u32 = 20;

/// The files that one look has found changed, and the earliest time for the next look.
type Seen = (Vec<HandleId>, Instant);

#[derive(Default)]
struct Looks {
    has_timer: bool,
    /// The look at the files of the kernel. It runs in a thread, because the storage of one share can hang
    /// while the client uses another.
    running: Option<Task<Seen>>,
    not_before: Option<Instant>,
    waker: Cell<Option<Waker>>,
}

thread_local! {
    static LOOKS: ManuallyDrop<RefCell<Looks>> = ManuallyDrop::default();
}

fn looks<R>(action: impl FnOnce(&mut Looks) -> R) -> R {
    LOOKS.with(|looks| action(&mut looks.borrow_mut()))
}

/// Schedules the next look. Call this for each new durable open.
pub(crate) fn look_later() {
    looks(|looks| {
        looks.has_timer = looks.has_timer || Events::main().is_some_and(|it| it.after(INTERVAL, on_timer));
    });
}

fn on_timer() {
    looks(|looks| looks.has_timer = false);
    collect();
    if driver::query(Process::has_opens) {
        look_later();
        if looks(|looks| looks.running.is_none() && looks.not_before.is_none_or(|at| at <= Instant::now())) {
            look();
        }
    }
}

fn look() {
    let (began, scope) = (Instant::now(), Scope::new());
    let mut of_kernel = Vec::new();
    for AtRest { handle, change_time_ns, is_due } in driver::query(Process::files_at_rest) {
        let Some(fsp) = Fsp::of(handle, &scope) else { continue };
        match fsp.descriptor().filter(|_| !is_due && !fsp.conn().bypasses_kernel()) {
            Some(descriptor) => of_kernel.push((handle, descriptor, change_time_ns)),
            None => examine(handle, is_due),
        }
    }
    let waker = looks(|looks| Waker::in_slot(&looks.waker, collect));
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
    looks(|looks| looks.waker.get()).into_iter().for_each(Waker::reset);
    let Some((differ, not_before)) = looks(|looks| looks.running.as_ref()?.result()) else { return };
    looks(|looks| (looks.running, looks.not_before) = (None, Some(not_before)));
    differ.into_iter().for_each(|handle| examine(handle, false));
}

/// Syncs and reports a file if it has changed. With `confirms`, also reports it if it has not.
fn examine(handle: HandleId, confirms: bool) {
    // An open without handle caching cannot be reclaimed, and many clients may be writing to its file.
    if Fsp::of(handle, &Scope::new()).is_some_and(Fsp::has_handle_caching) {
        driver::run(Event::Touched { handle, confirms });
    }
}
