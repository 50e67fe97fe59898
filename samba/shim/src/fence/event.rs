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

    /// The number of events so far. It wraps around.
    pub(crate) fn times(&self) -> u32 {
        self.times.load(Ordering::Acquire)
    }

    /// Signals the event, and wakes all waiting threads.
    pub(crate) fn signal(&self) {
        self.times.fetch_add(1, Ordering::Release);
        // SAFETY: the address is valid for as long as this call lasts. Wakes every waiting thread.
        unsafe {
            libc::syscall(
                libc::SYS_futex,
                self.times.as_ptr(),
                libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG,
                i32::MAX,
            )
        };
    }

    /// Waits until the number of events differs from `times`, or until the timeout. It may return earlier.
    pub(crate) fn wait(&self, times: u32, timeout_ns: u64) {
        let timeout = timespec(timeout_ns);
        // SAFETY: the address and the time are valid for as long as this call lasts.
        unsafe {
            libc::syscall(
                libc::SYS_futex,
                self.times.as_ptr(),
                libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG,
                times,
                &raw const timeout,
                ptr::null::<u32>(),
                0,
            )
        };
    }
}

pub(super) fn timespec(ns: u64) -> libc::timespec {
    // Neither cast overflows: both values are far below 2^63.
    libc::timespec { tv_sec: (ns / NS_PER_SEC).cast_signed(), tv_nsec: (ns % NS_PER_SEC).cast_signed() }
}
