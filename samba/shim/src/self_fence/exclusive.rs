//! A fork-safe lock around a value.
//!
//! A mutex of the C library or of Rust would not be safe here. A fork copies only the calling thread, so if
//! another thread held the mutex at that moment, it would never be released in the child. With this lock, the
//! child can call `take_over` to release it by force.

use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) struct Exclusive<T> {
    taken: AtomicBool,
    value: UnsafeCell<T>,
}

// SAFETY: `taken` ensures that only one thread uses the value at a time.
unsafe impl<T: Send> Sync for Exclusive<T> {}

impl<T> Exclusive<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self { taken: AtomicBool::new(false), value: UnsafeCell::new(value) }
    }

    /// Runs `action` on the value, unless another thread is using it.
    pub(crate) fn try_with<R>(&self, action: impl FnOnce(&mut T) -> R) -> Option<R> {
        if self.taken.swap(true, Ordering::Acquire) {
            return None;
        }
        // SAFETY: this thread has just set `taken`, so there is no other reference.
        let result = action(unsafe { &mut *self.value.get() });
        self.taken.store(false, Ordering::Release);
        Some(result)
    }

    /// Runs `action` on the value when no other thread uses it. The lock is not reentrant: `action` must not
    /// take it again.
    pub(crate) fn with<R>(&self, action: impl FnOnce(&mut T) -> R) -> R {
        let mut action = Some(action);
        loop {
            let tried = self.try_with(|value| action.take().map(|action| action(value)));
            if let Some(Some(result)) = tried {
                return result;
            }
            // Sleep instead of calling `sched_yield`: a real-time thread would starve the lock's holder.
            std::thread::sleep(Duration::from_micros(50));
        }
    }

    /// Breaks the lock and returns the value, even if a thread of the parent held the lock at the fork.
    ///
    /// # Safety
    ///
    /// No other thread of this process may be using the value. The process must not start such a thread while
    /// the returned reference exists.
    #[expect(clippy::mut_from_ref, reason = "the caller promises that there is no other reference")]
    pub(crate) unsafe fn take_over(&self) -> &mut T {
        self.taken.store(false, Ordering::Relaxed);
        // SAFETY: the caller upholds this function's safety contract.
        unsafe { &mut *self.value.get() }
    }
}
