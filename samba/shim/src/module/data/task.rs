//! Runs work that blocks in a thread, and wakes the event loop when it has ended.

use std::cell::Cell;
use std::os::fd::RawFd;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use crate::abi::tevent::Events;
use crate::self_fence::without_signals;

/// The result of work that may still be running. Dropping it does not stop the work.
pub(crate) struct Task<T>(mpsc::Receiver<T>);

impl<T: Send + 'static> Task<T> {
    /// Runs `work` in a new thread, and then `then` with the result already available. If no thread can be
    /// created, both run in the calling thread.
    pub(crate) fn start(
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
        then: impl FnOnce() + Send + 'static,
    ) -> Self {
        let (sender, receiver) = mpsc::channel();
        // Whichever thread takes the job runs it, because a failed `spawn` does not give it back.
        let job = Arc::new(Mutex::new(Some(move || {
            let _ = sender.send(work());
            then();
        })));
        let run = move || job.lock().ok().and_then(|mut job| job.take()).map(|job| job());
        if without_signals(|| thread::Builder::new().name(name.to_owned()).spawn(run.clone())).is_err() {
            run();
        }
        Self(receiver)
    }

    /// Takes the result, if the work has ended.
    pub(crate) fn result(&self) -> Option<T> {
        self.0.try_recv().ok()
    }

    /// Waits for the result. Returns `None` if it has been taken, or the work has panicked.
    pub(crate) fn wait(self) -> Option<T> {
        self.0.recv().ok()
    }
}

/// An eventfd with which any thread can make the event loop call a function. It is never closed.
#[derive(Clone, Copy)]
pub(crate) struct Waker(RawFd);

impl Waker {
    /// Returns the waker in `slot`, after making one for `action` if there is none. `action` must call
    /// [`Self::reset`]. Returns `None` if the process lacks descriptors or memory.
    pub(crate) fn in_slot(slot: &Cell<Option<Self>>, action: fn()) -> Option<Self> {
        if slot.get().is_none() {
            let events = Events::main()?;
            // SAFETY: the call takes no pointers.
            let descriptor = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
            std::mem::forget((descriptor >= 0).then(|| events.when_readable(descriptor, action))??);
            slot.set(Some(Self(descriptor)));
        }
        slot.get()
    }

    pub(crate) fn wake(self) {
        // SAFETY: the call takes no pointers.
        unsafe { libc::eventfd_write(self.0, 1) };
    }

    /// Forgets the calls of [`Self::wake`] so far.
    pub(crate) fn reset(self) {
        // SAFETY: the counter is writable.
        unsafe { libc::eventfd_read(self.0, &mut 0) };
    }
}
