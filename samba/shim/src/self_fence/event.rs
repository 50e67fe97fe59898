//! A lock-free event (futex(2)): one thread of this process signals it, and another thread waits for it.
//!
//! It remains usable in a child that is forked at any moment.

use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};

pub(super) const NS_PER_SEC: u64 = 1_000_000_000;

pub(crate) struct Event {
    times: AtomicU32,
}

impl Event {
    pub(crate) const fn new() -> Self {
        Self { times: AtomicU32::new(0) }
    }

    /// Returns how many times the event has been signalled. The count wraps around.
    pub(crate) fn times(&self) -> u32 {
        self.times.load(Ordering::Acquire)
    }

    /// Signals the event, and wakes all waiting threads.
    pub(crate) fn signal(&self) {
        self.times.fetch_add(1, Ordering::Release);
        self.futex(libc::FUTEX_WAKE, i32::MAX.cast_unsigned(), None);
    }

    /// Waits until the event's signal count differs from `times`, or until `timeout_ns` has passed. The call
    /// may also return early for no reason.
    pub(crate) fn wait(&self, times: u32, timeout_ns: u64) {
        self.futex(libc::FUTEX_WAIT, times, Some(&timespec(timeout_ns)));
    }

    fn futex(&self, operation: libc::c_int, value: u32, timeout: Option<&libc::timespec>) {
        let operation = operation | libc::FUTEX_PRIVATE_FLAG;
        let timeout = timeout.map_or(ptr::null(), ptr::from_ref);
        // SAFETY: the futex word and the optional timeout remain valid for the duration of the call.
        unsafe { libc::syscall(libc::SYS_futex, self.times.as_ptr(), operation, value, timeout) };
    }
}

pub(super) fn timespec(ns: u64) -> libc::timespec {
    // Neither cast overflows: both values are far below 2^63.
    libc::timespec { tv_sec: (ns / NS_PER_SEC).cast_signed(), tv_nsec: (ns % NS_PER_SEC).cast_signed() }
}
