//! Lets the self-fence thread wake `smbd`'s event loop when the incarnation changes. The self-fence thread
//! polls the shared page anyway, so the thread that runs the event loop need not poll it too.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

/// The eventfd(2) that wakes `smbd`'s event loop, or -1 if it has not been created yet.
static DESCRIPTOR: AtomicI32 = AtomicI32::new(-1);

/// The arguments that [`note`] received the last time that it woke the event loop, packed into one word.
static KNOWN: AtomicU64 = AtomicU64::new(0);

/// In a forked process, forgets the parent's descriptor, which the child may have closed.
pub(super) fn begin() {
    DESCRIPTOR.store(-1, Ordering::Relaxed);
}

/// Returns a descriptor that becomes readable whenever `note` reports a change, such as a new incarnation. It
/// stays readable until [`acknowledge`] is called. Call `watch` only once in each process.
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

/// Wakes `smbd`'s event loop if either argument has changed since the last wake-up. `has_sessions` says
/// whether the storage has CephFS sessions to report. This function neither blocks nor allocates memory.
pub(super) fn note(incarnation: Option<u64>, has_sessions: bool) {
    let descriptor = DESCRIPTOR.load(Ordering::Relaxed);
    let value = incarnation.unwrap_or(0) << 1 | u64::from(has_sessions);
    if descriptor >= 0 && KNOWN.swap(value, Ordering::Relaxed) != value {
        // SAFETY: the call takes no pointers.
        unsafe { libc::eventfd_write(descriptor, 1) };
    }
}
