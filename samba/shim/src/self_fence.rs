//! The self-fence, which ensures that no process of `smbd` serves without the service lease of its node.
//!
//! The sidecar writes two things into a page of memory that it shares with `smbd`: which instance of `smbd`
//! may serve clients, and when that instance's service lease ends. Each process has a kernel timer that kills
//! it with SIGKILL when the lease ends. In each process, a thread of this library (the self-fence thread)
//! postpones the timer whenever the lease is extended.
//!
//! Shortly before the lease ends, that thread [pauses](pause) the process. Only a paused process may postpone
//! its timer beyond the lease. It goes on if the same instance gets the lease back, and its client has then
//! only seen a delay. `docs/internals/consensus.md` explains why that cannot give an open two owners.
//!
//! | event | what ends the process, and when |
//! |---|---|
//! | the lease is not extended: no quorum, or no sidecar | the timer, after the longest wait |
//! | a request to the storage has not ended | the timer, when the storage's fence no longer covers it |
//! | the process is stopped, or hangs | the timer, at the end of the lease |
//! | the self-fence thread is starved of CPU time | the timer, at its last deadline; [`kills`] reports it |
//! | the machine is suspended | the timer, on resume: the timer's clock includes the suspension |
//! | another node waits for the kernel locks of a paused process | the process itself ([`successor`]) |
//! | the page names another instance, or none | the self-fence thread, at its next check |
//!
//! The self-fence does not depend on `smbd`'s own threads. So their system calls may take arbitrarily long,
//! for example on a frozen file system or while a storage path fails over.
//!
//! A process is *bound* once the shared page has granted the service lease to the process's instance of
//! `smbd`. Before that, the self-fence enforces nothing. No durable open can exist at that stage, because
//! every tree connect waits for the sidecar. Once a process is bound, its timer is always set. If a bound
//! process loses its shared page, the timer keeps its last deadline.
//!
//! In the main process, which serves no client, the timer fires one minute after the lease has ended (see
//! [`listener`]).
//!
//! # The thread
//!
//! The self-fence thread also maintains the connection to the sidecar, through a callback. It blocks all
//! signals, so `smbd`'s signal handlers run in the same threads as they would without this library. Only one
//! signal cannot be blocked: the one that the C library's `setuid` uses to change the user of all threads in
//! a process. But Samba does not call `setuid`. It uses raw system calls, which change the user of the
//! calling thread only. So the self-fence thread keeps running as the user that started `smbd`.
//!
//! Once it has started, the self-fence thread never allocates memory. Nor does it take any lock that would
//! remain locked in a forked child. A forked child starts its own self-fence thread before it can access a
//! user's file ([`child`]).
//!
//! # Limits
//!
//! - A process in an uninterruptible system call gets its SIGKILL in time and does not execute any more code
//!   of `smbd`. But it exists until the call returns, and the data of that call may still reach the disk.
//! - The clocks of a virtual machine that is paused, or restored with its memory, continue from their old
//!   values. Nothing inside the machine can know that its lease has ended.
//!
//! In these cases, only the storage or the host can fence the node; `docs/operating/storage.md` says how.
//!
//! The timer's SIGKILL has no effect on a process that has id 1 in its PID namespace. In such a process, the
//! self-fence thread calls `_exit` at its next check instead. Only the parent `smbd` can have that id, and it
//! does not serve clients.

#![expect(unsafe_code, reason = "timers, signals and threads are C interfaces")]

pub(crate) mod changes;
pub(crate) mod child;
pub(crate) mod event;
pub(crate) mod exclusive;
pub(crate) mod instance;
pub(crate) mod kills;
pub(crate) mod listener;
pub(crate) mod pause;
mod priority;
pub(crate) mod successor;

use std::cell::UnsafeCell;
use std::ffi::{CStr, c_int, c_void};
use std::mem::{self, MaybeUninit};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};

use shim_protocol::page::{now_ns, on_own_clock};
use shim_protocol::{PageReader, Waiting};

use self::event::{Event, NS_PER_SEC, timespec};
use self::exclusive::Exclusive;
use crate::abi::syslog::Problem;

/// The default interval at which the self-fence thread checks the service lease. It applies as long as the
/// shared page specifies no interval.
const TICK_DEFAULT_NS: u64 = 100_000_000;

/// The shared page specifies the interval at which the self-fence thread checks the service lease. That
/// interval is limited to this range. The minimum limits the CPU load, and the maximum is short enough for
/// any useful lease.
const TICK_NS: std::ops::RangeInclusive<u64> = 1_000_000..=NS_PER_SEC;

/// The time that a running sidecar is given to notice a newly started `smbd`. During this time, `smbd` keeps
/// its clients waiting.
const FIRST_CONTACT_TIMEOUT_NS: u64 = NS_PER_SEC;

/// The self-fence thread checks at least this many times within the remaining service lease. This shortens
/// the configured check interval if the lease is short.
const CHECKS_IN_A_LEASE: u64 = 4;

/// A process pauses when only this percentage of a full service lease is left. Its requests to the storage
/// have that long to end.
const PAUSE_AT_PERCENT: u64 = 25;

/// The self-fence thread sleeps until only this percentage of a full service lease is left, and then
/// postpones the kill timer. The time that is left is a reserve: the thread can be stalled for that long
/// before the timer kills the process. With the default timeout, the reserve is 2.1 s.
const RESERVE_PERCENT: u64 = 77;

/// Caps the sleep that [`RESERVE_PERCENT`] allows, so that even with a long service lease the self-fence
/// thread soon notices a restart of the sidecar.
const SLEEP_MAX_NS: u64 = 600_000_000;

/// The niceness of the self-fence thread, as a fallback if real-time [`priority`] is not permitted.
const NICENESS: c_int = -20;

/// The stack size of the self-fence thread. It needs a few KiB, plus a signal frame with all CPU registers.
/// On arm64, glibc accepts no smaller size than this.
const STACK_LEN: usize = 128 * 1024;

/// The maximum number of shared pages that a process can map during its lifetime. A process usually maps only
/// one. It needs a new page only if the run directory was emptied, or if a new sidecar uses a different page
/// layout.
const PAGES_MAX: usize = 8;

/// The pages mapped so far. Only the last page is valid. Older pages stay mapped, because another thread may
/// still be reading them.
static PAGES: Pages = Pages {
    pages: [const { UnsafeCell::new(MaybeUninit::uninit()) }; PAGES_MAX],
    count: AtomicUsize::new(0),
};

/// The deadline of the kill timer, or 0 if the timer is not set. The lock around this value must also be held
/// to set the timer or to switch to a new shared page.
static DEADLINE_NS: Exclusive<u64> = Exclusive::new(0);
/// The id of the kernel timer that kills this process. The value may be null even if the timer exists,
/// because 0 is a valid timer id.
static TIMER: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());

/// Whether the current shared page has granted the service lease to this instance.
static BOUND: AtomicBool = AtomicBool::new(false);

/// Whether this process has ever had a service lease. Unlike [`BOUND`], this stays set if the shared page is
/// replaced.
static HAS_SERVED: AtomicBool = AtomicBool::new(false);

/// Whether this process is waiting for the sidecar to hear of its client.
static HAS_UNKNOWN_CLIENT: AtomicBool = AtomicBool::new(false);

/// Whether the sidecar has replied that this `smbd` does not belong to its node.
static IS_STRANGER: AtomicBool = AtomicBool::new(false);

/// Whether both the kill timer and the self-fence thread were created successfully in this process.
static ARMED: AtomicBool = AtomicBool::new(false);

/// Wakes the self-fence thread before its next check.
static WAKE: Event = Event::new();

/// Creates the timer and the self-fence thread of this process. The thread calls `after_check` after each
/// check. That callback must neither block nor allocate memory.
pub(crate) fn begin(after_check: fn()) {
    // Call `now_ns` once before the self-fence thread starts. The first call reads a file and allocates
    // memory, which that thread must not do.
    now_ns();
    // SAFETY: this process has only just started or been forked, and has no self-fence thread yet. So no
    // other thread uses `DEADLINE_NS`.
    *unsafe { DEADLINE_NS.take_over() } = 0;
    listener::resign();
    changes::begin();
    kills::begin();
    if is_passive() {
        return;
    }
    priority::raise();
    let is_armed = pause::begin().then(create_timer).flatten().is_some_and(|timer| {
        TIMER.store(timer, Ordering::Relaxed);
        // Set the kill timer now instead of leaving that to the new thread. A forked child is subject to its
        // parent's service lease, and must never run without a deadline.
        follow_lease();
        start_thread(after_check)
    });
    priority::restore();
    ARMED.store(is_armed, Ordering::Relaxed);
    if !is_armed {
        Problem::NoSelfFence.log_once();
    }
}

/// Whether the self-fence works in this process. A process without a working self-fence must not serve
/// clients.
pub(crate) fn is_armed() -> bool {
    ARMED.load(Ordering::Relaxed)
}

/// Whether the service lease applies to this process.
pub(crate) fn is_bound() -> bool {
    BOUND.load(Ordering::Relaxed)
}

/// Returns true if this process has never had a service lease, and cannot expect to get one. That is the case
/// if the sidecar is absent, hangs, has no quorum, or has refused this `smbd`. The client should then try
/// another node.
pub(crate) fn is_without_service() -> bool {
    let Some(process) = instance::current() else { return false };
    let promised_ns = page().map_or(0, PageReader::lease_expected_until);
    let expected_until_ns = promised_ns.max(process.started_at_ns + FIRST_CONTACT_TIMEOUT_NS);
    !is_passive() && !HAS_SERVED.load(Ordering::Relaxed) && now_ns() >= expected_until_ns
}

/// Whether this process is passive, because its `smbd` does not belong to this node. A passive process
/// behaves as though this library were not loaded: it has no self-fence, never waits for the sidecar, and
/// protects no share.
pub(crate) fn is_passive() -> bool {
    IS_STRANGER.load(Ordering::Relaxed)
}

/// Removes the delay from the main process's kill timer. Call this before a tree connect. The delay is safe
/// only while that process serves no client, but with `smbd --interactive` it serves the client itself.
pub(crate) fn before_tree_connect() {
    if listener::resign() {
        apply_timer_delay();
    }
}

/// Sets the kill timer at once after its delay has changed, instead of at the next check.
fn apply_timer_delay() {
    if is_armed() {
        without_signals(follow_lease);
    }
}

/// Runs `announce`, which tells the sidecar of this process's client for the first time. Meanwhile the
/// process does not wait for an expired lease: its client has no open, and no other node could reset its
/// connection.
pub(crate) fn with_unknown_client<R>(announce: impl FnOnce() -> R) -> R {
    HAS_UNKNOWN_CLIENT.store(true, Ordering::Relaxed);
    let result = announce();
    HAS_UNKNOWN_CLIENT.store(false, Ordering::Relaxed);
    result
}

/// Permanently disables the shim in this process. Call this when the sidecar has replied that this `smbd`
/// does not belong to its node. Does nothing if the process has a service lease, because the process may then
/// hold protected opens.
pub(crate) fn become_stranger() {
    if !is_bound() {
        IS_STRANGER.store(true, Ordering::Relaxed);
    }
}

/// The current shared page, if one is mapped and this `smbd` belongs to the node.
pub(crate) fn page() -> Option<&'static PageReader> {
    PAGES.newest().filter(|_| !is_passive())
}

/// The end of this process's service lease, or `None` if the page grants it no lease.
fn lease_deadline_ns() -> Option<u64> {
    page()?.serving_until(&instance::current()?.instance)
}

/// Maps the shared page at `path`, unless it is mapped already. Returns whether that page is now the current
/// one. Only the self-fence thread may call this, because other threads may be running as a user who cannot
/// read the file.
pub(crate) fn follow_page(path: &CStr) -> bool {
    if page().is_some_and(|page| page.is_current(path)) {
        return true;
    }
    let Ok(page) = PageReader::open(path) else { return false };
    DEADLINE_NS.with(|_| {
        // The new page may not grant this `smbd` a service lease yet, so clear `BOUND` until it does.
        // Meanwhile, the kill timer keeps its old deadline.
        BOUND.store(false, Ordering::Relaxed);
        PAGES.add(page)
    })
}

/// Pauses or kills this process if it has lost its service lease. If the process has a valid lease, makes
/// sure that the kill timer is set.
pub(crate) fn check() {
    match lease_deadline_ns() {
        Some(deadline_ns) if now_ns() >= deadline_ns || !is_bound() => drop(without_signals(follow_lease)),
        None if is_bound() => end_process(),
        // There is nothing to do here, because the self-fence thread keeps the timer up to date.
        Some(_) | None => {}
    }
}

/// Wakes the self-fence thread, so that it checks the service lease at once and connects to the sidecar if
/// necessary.
pub(crate) fn wake_thread() {
    WAKE.signal();
}

/// Kills this process without executing any more code of `smbd`.
pub(crate) fn end_process() -> ! {
    kills::note_deadline(None);
    // SAFETY: neither call takes a pointer. `_exit` is for PID 1, which SIGKILL does not reach.
    unsafe {
        libc::kill(libc::getpid(), libc::SIGKILL);
        libc::_exit(128 + libc::SIGKILL)
    }
}

/// Sets the kill timer, and pauses, resumes or kills this process, as its service lease requires. Returns how
/// soon this is needed again, in nanoseconds, or `None` if the process is not bound. The main thread must
/// block its signals during the call, or it could be paused while it holds the lock.
fn follow_lease() -> Option<u64> {
    DEADLINE_NS.with(|set_to| {
        // Read the lease while the lock on `DEADLINE_NS` is held. If two threads get here at once, the one
        // that sets the timer last has then also read the newest deadline from the shared page.
        let deadline_ns = match lease_deadline_ns() {
            Some(deadline_ns) => deadline_ns,
            None if is_bound() => end_process(),
            None => return None,
        };
        let (now_ns, delay_ns) = (now_ns(), listener::timer_delay_ns());
        let Waiting { lease_ns, max_ns, in_flight_max_ns } = page()?.waiting();
        let margin_ns = lease_ns / 100 * PAUSE_AT_PERCENT;
        let is_ending = max_ns > 0 && deadline_ns.saturating_sub(now_ns) < margin_ns;
        // A new process has no timer yet. It has no client to keep, so it ends if the lease has expired.
        let may_wait = delay_ns == 0 && now_ns < *set_to && !HAS_UNKNOWN_CLIENT.load(Ordering::Relaxed);
        // While enough of the lease is left, look for a moment at which the pause could last.
        let is_choosing = is_ending && in_flight_max_ns < max_ns && deadline_ns > now_ns + margin_ns / 4;
        let is_paused = is_ending && may_wait && !(is_choosing && pause::needs_main_loop()) && pause::pause();
        let end_ns = deadline_ns.saturating_add(match is_paused {
            true if pause::is_idle() => max_ns,
            true => in_flight_max_ns,
            false => delay_ns.min(max_ns),
        });
        if now_ns >= end_ns {
            end_process();
        }
        // The sidecar relies on the end of a waiting process within `lease_ns` after it has revoked the
        // lease.
        let timer_ns =
            if is_paused { end_ns.min(now_ns + lease_ns) } else { deadline_ns.saturating_add(delay_ns) };
        if *set_to != timer_ns {
            set_timer(timer_ns);
            // The timer of a paused process is no sign of starvation.
            kills::note_deadline((!is_paused).then_some(timer_ns));
            *set_to = timer_ns;
        }
        if !is_paused {
            pause::resume();
        }
        BOUND.store(true, Ordering::Relaxed);
        HAS_SERVED.store(true, Ordering::Relaxed);
        Some(match is_ending {
            true if is_choosing && !(is_paused && pause::is_idle()) => 0,
            true => margin_ns.min(end_ns - now_ns),
            false => deadline_ns.saturating_sub(now_ns),
        })
    })
}

/// The main loop of the self-fence thread.
extern "C" fn run_thread(after_check: *mut c_void) -> *mut c_void {
    // SAFETY: `start_thread` passes a `fn()` as the argument.
    let after_check = unsafe { mem::transmute::<*mut c_void, fn()>(after_check) };
    // SAFETY: `prctl` gets a C string. Both calls affect only this thread. For an unprivileged user,
    // `setpriority` fails and changes nothing.
    unsafe {
        libc::prctl(libc::PR_SET_NAME, shim_protocol::THREAD_NAME.as_ptr());
        libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS);
    }
    let mut whole_lease_ns = 0;
    while !is_passive() {
        let wanted = WAKE.times();
        let left_ns = follow_lease();
        after_check();
        changes::note(page().is_some_and(|page| page.storage().has_sessions));
        whole_lease_ns = whole_lease_ns.max(left_ns.unwrap_or(0));
        let spare_ns = left_ns.unwrap_or(0).saturating_sub(whole_lease_ns / 100 * RESERVE_PERCENT);
        WAKE.wait(wanted, tick_ns(left_ns.unwrap_or(u64::MAX)).max(spare_ns.min(SLEEP_MAX_NS)));
    }
    ptr::null_mut()
}

fn start_thread(after_check: fn()) -> bool {
    // SAFETY: all-zero bytes are valid for these types, and each is initialised before it is read.
    // `run_thread` gets a function pointer, and uses only statics.
    unsafe {
        let mut attributes: libc::pthread_attr_t = mem::zeroed();
        libc::pthread_attr_init(&mut attributes);
        libc::pthread_attr_setstacksize(&mut attributes, STACK_LEN);
        libc::pthread_attr_setdetachstate(&mut attributes, libc::PTHREAD_CREATE_DETACHED);
        let mut thread = mem::zeroed();
        let argument = after_check as *mut c_void;
        let error = without_signals(|| libc::pthread_create(&mut thread, &attributes, run_thread, argument));
        libc::pthread_attr_destroy(&mut attributes);
        error == 0
    }
}

/// Runs `spawn` with all signals blocked, so that the new thread never receives Samba's signals.
pub(crate) fn without_signals<R>(spawn: impl FnOnce() -> R) -> R {
    // SAFETY: all-zero bytes are a valid signal set, and both sets outlive the calls.
    unsafe {
        let mut all = mem::zeroed();
        let mut before = mem::zeroed();
        libc::sigfillset(&mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &all, &mut before);
        let result = spawn();
        libc::pthread_sigmask(libc::SIG_SETMASK, &before, ptr::null_mut());
        result
    }
}

/// Creates a timer that sends SIGKILL to this process. Its clock continues while the machine is suspended.
fn create_timer() -> Option<libc::timer_t> {
    // SAFETY: all-zero bytes are a valid `sigevent`, and both structs outlive the call.
    unsafe {
        let mut event: libc::sigevent = mem::zeroed();
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;
        let mut timer: libc::timer_t = ptr::null_mut();
        (libc::timer_create(shim_protocol::page::CLOCK, &mut event, &mut timer) == 0).then_some(timer)
    }
}

/// Sets the kill timer to this deadline.
fn set_timer(deadline_ns: u64) {
    let time = libc::itimerspec { it_interval: timespec(0), it_value: timespec(on_own_clock(deadline_ns)) };
    // SAFETY: the timer exists in this process, and `time` outlives the call.
    unsafe {
        libc::timer_settime(TIMER.load(Ordering::Relaxed), libc::TIMER_ABSTIME, &time, ptr::null_mut())
    };
}

/// Returns the minimum time that the self-fence thread sleeps between two checks. `lease_ns` is the remaining
/// time of the service lease.
fn tick_ns(lease_ns: u64) -> u64 {
    let told = match page().map(PageReader::fence_tick_ns) {
        None | Some(0) => TICK_DEFAULT_NS,
        Some(told) => told,
    };
    told.min(lease_ns / CHECKS_IN_A_LEASE).clamp(*TICK_NS.start(), *TICK_NS.end())
}

/// An append-only list of mapped shared pages, with one writer and many readers. It is lock-free, because a
/// lock could remain held forever in a forked child.
struct Pages {
    pages: [UnsafeCell<MaybeUninit<PageReader>>; PAGES_MAX],
    /// Number of initialised pages.
    count: AtomicUsize,
}

// SAFETY: a page is written before `count` includes it, and never afterwards.
unsafe impl Sync for Pages {}

impl Pages {
    fn newest(&self) -> Option<&PageReader> {
        let slot = self.pages.get(self.count.load(Ordering::Acquire).checked_sub(1)?)?;
        // SAFETY: `count` includes this page, so it was written.
        Some(unsafe { (*slot.get()).assume_init_ref() })
    }

    /// Adds a page if there is space. It is called under the lock of `DEADLINE_NS`, so there is only one
    /// writer.
    fn add(&self, page: PageReader) -> bool {
        let count = self.count.load(Ordering::Relaxed);
        let Some(slot) = self.pages.get(count) else { return false };
        // SAFETY: no thread reads the slot before `count` includes it, and there is no other writer.
        unsafe { (*slot.get()).write(page) };
        self.count.store(count + 1, Ordering::Release);
        true
    }
}
