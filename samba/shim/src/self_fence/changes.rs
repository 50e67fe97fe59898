//! Lets the self-fence thread wake `smbd`'s event loop when the sidecar begins to ask for CephFS sessions.
//! The self-fence thread polls the shared page anyway, so the event loop need not poll it too.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

/// The eventfd(2) that wakes `smbd`'s event loop, or -1 if it has not been created yet.
static DESCRIPTOR: AtomicI32 = AtomicI32::new(-1);

/// The argument that [`note`] received the last time that it woke the event loop.
static KNOWN: AtomicBool = AtomicBool::new(false);

/// In a forked process, forgets the parent's descriptor, which the child may have closed.
pub(super) fn begin() {
    DESCRIPTOR.store(-1, Ordering::Relaxed);
}

/// Returns a descriptor that becomes readable whenever `note` reports a change. It stays readable until
/// [`acknowledge`] is called. Call `watch` only once in each process.
pub(crate) fn watch() -> Option<RawFd> {
    // SAFETY: the call takes no pointers.
    let descriptor = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
    DESCRIPTOR.store(descriptor, Ordering::Relaxed);
    (descriptor >= 0).then_some(descriptor)
}

/// Makes the descriptor unreadable until the next change.
pub(crate) fn acknowledge() {
    // SAFETY: the counter is writable.
    unsafe { libc::eventfd_read(DESCRIPTOR.load(Ordering::Relaxed), &mut 0) };
}

/// Wakes `smbd`'s event loop if the argument has changed since the last wake-up. `has_sessions` says
/// whether the storage has CephFS sessions to report. This function neither blocks nor allocates memory.
pub(super) fn note(has_sessions: bool) {
    let descriptor = DESCRIPTOR.load(Ordering::Relaxed);
    if descriptor >= 0 && KNOWN.swap(has_sessions, Ordering::Relaxed) != has_sessions {
        // SAFETY: the call takes no pointers.
        unsafe { libc::eventfd_write(descriptor, 1) };
    }
}
