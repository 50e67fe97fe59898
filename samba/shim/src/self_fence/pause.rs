//! Pauses this process, so that it may outlive its service lease.
//!
//! Only the main thread of `smbd` sends anything, and only that thread begins an operation on a file. A
//! signal makes it wait in a handler. Once the signal is pending, the thread runs no other code of `smbd`,
//! just as after SIGKILL. Unlike after SIGSTOP, no other signal resumes it. Samba's worker threads block all
//! signals, so they wait before their next write instead.
//!
//! A system call that has already begun goes on. [`is_idle`] tells whether there may be one.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{mem, ptr};

use super::event::{Event, NS_PER_SEC};
use crate::abi::keeping_errno;

static IS_PAUSED: AtomicBool = AtomicBool::new(false);

/// Whether the main thread is in the handler.
static HAS_MAIN_THREAD_PAUSED: AtomicBool = AtomicBool::new(false);

/// The number of [`WriteInFlight`]s.
static WRITES: AtomicU32 = AtomicU32::new(0);

/// How many of them the main thread has begun, and has to see the end of.
static WRITES_OF_MAIN_LOOP: AtomicU32 = AtomicU32::new(0);

/// Whether the present pause has been seen with nothing in flight.
static WAS_IDLE: AtomicBool = AtomicBool::new(false);

static RESUMED: Event = Event::new();

thread_local! {
    static IS_MAIN_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Samba uses only the lowest real-time signals.
fn signal() -> c_int {
    libc::SIGRTMAX() - 1
}

/// Prepares a new process. Call this in its main thread. Returns false if the handler cannot be installed.
pub(super) fn begin() -> bool {
    extern "C" fn handler(_: c_int) {
        HAS_MAIN_THREAD_PAUSED.store(true, Ordering::SeqCst);
        keeping_errno(wait_until_resumed);
        HAS_MAIN_THREAD_PAUSED.store(false, Ordering::SeqCst);
    }
    IS_MAIN_THREAD.set(true);
    WRITES.store(0, Ordering::SeqCst);
    resume();
    // SAFETY: all-zero bytes are valid for both types, and the handler makes only async-signal-safe calls.
    unsafe {
        let (mut action, mut own): (libc::sigaction, _) = (mem::zeroed(), mem::zeroed());
        action.sa_sigaction = handler as extern "C" fn(c_int) as usize;
        action.sa_flags = libc::SA_RESTART;
        // Samba's own handlers must not run during the pause.
        libc::sigfillset(&mut action.sa_mask);
        libc::sigaddset(&mut own, signal());
        libc::sigaction(signal(), &action, ptr::null_mut()) == 0
            && libc::pthread_sigmask(libc::SIG_UNBLOCK, &own, ptr::null_mut()) == 0
    }
}

fn wait_until_resumed() {
    loop {
        let times = RESUMED.times();
        if !IS_PAUSED.load(Ordering::SeqCst) {
            return;
        }
        let interval_ns = IS_MAIN_THREAD.get().then(super::successor::give_way).flatten();
        RESUMED.wait(times, interval_ns.unwrap_or(60 * NS_PER_SEC));
    }
}

/// Pauses the process, unless it is paused. Returns false if that fails.
pub(super) fn pause() -> bool {
    if !IS_PAUSED.swap(true, Ordering::SeqCst) {
        // SAFETY: the calls take no pointers. The main thread has the id of the process.
        if unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), libc::getpid(), signal()) } != 0 {
            resume();
        }
    }
    IS_PAUSED.load(Ordering::SeqCst)
}

/// Whether the process is paused, and none of its writes is under way.
pub(super) fn is_idle() -> bool {
    let is_idle = HAS_MAIN_THREAD_PAUSED.load(Ordering::SeqCst) && WRITES.load(Ordering::SeqCst) == 0;
    // A worker thread counts for a moment before it finds that it has to wait.
    WAS_IDLE.fetch_or(is_idle, Ordering::SeqCst) || is_idle
}

/// Whether a write is in flight that a paused process would never see the end of, as with `io_uring`.
pub(super) fn needs_main_loop() -> bool {
    WRITES_OF_MAIN_LOOP.load(Ordering::SeqCst) > 0
}

/// Ends a pause. The kill timer must already be set to the end of a valid lease.
pub(super) fn resume() {
    WAS_IDLE.store(false, Ordering::SeqCst);
    if IS_PAUSED.swap(false, Ordering::SeqCst) {
        RESUMED.signal();
    }
}

/// A write that goes on while the main thread is paused.
pub(crate) struct WriteInFlight {
    is_of_main_loop: bool,
}

impl WriteInFlight {
    /// Counts a write. During a pause, this first waits for its end.
    pub(crate) fn begin() -> Self {
        loop {
            // Count before the check. Then either `is_idle` sees this write, or the write sees the pause.
            WRITES.fetch_add(1, Ordering::SeqCst);
            let write = Self { is_of_main_loop: IS_MAIN_THREAD.get() };
            WRITES_OF_MAIN_LOOP.fetch_add(write.is_of_main_loop.into(), Ordering::SeqCst);
            if !IS_PAUSED.load(Ordering::SeqCst) {
                return write;
            }
            drop(write);
            wait_until_resumed();
        }
    }
}

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        WRITES_OF_MAIN_LOOP.fetch_sub(self.is_of_main_loop.into(), Ordering::SeqCst);
        WRITES.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Interposes a function of the C library with which Samba's worker threads write.
macro_rules! counted_writes {
    ($($name:ident)*) => {
        mod next {
            $(crate::abi::real! {
                fn $name(descriptor: libc::c_int, data: *const libc::c_void, len: usize, offset: i64) -> isize;
            })*
        }

        $(
        /// # Safety
        ///
        /// The caller must meet the requirements of the function of the same name.
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(descriptor: c_int, data: *const c_void, len: usize, offset: i64) -> isize {
            // The main thread would be paused between its system call and the end of this function.
            let _write = (!IS_MAIN_THREAD.get()).then(WriteInFlight::begin);
            // SAFETY: the caller's arguments are passed through.
            unsafe { next::$name(descriptor, data, len, offset) }
        })*
    };
}

counted_writes!(pwrite pwrite64);
