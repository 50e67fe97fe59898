//! Real-time priority for the self-fence thread, and for a thread while it forks.
//!
//! After the death of a node, a thousand processes of `smbd` may need the processor at once. An ordinary
//! thread then waits for longer than a lease lasts, and the timer would kill a healthy process:
//!
//! - The self-fence thread of a new process cannot raise its own priority before it has run. So it inherits
//!   the priority from the thread that starts it.
//! - A thread that forks holds the locks of its address space. If it were preempted during the fork, the
//!   self-fence thread of the parent would wait at its next page fault.
//!
//! If real-time scheduling is not permitted, this module has no effect. The sidecar reads the resulting
//! priority, and warns if `smbd` has a CPU limit.

use std::cell::Cell;

thread_local! {
    /// Whether [`raise`] has changed the priority of this thread. A child inherits it from the forking
    /// thread.
    static IS_RAISED: Cell<bool> = const { Cell::new(false) };
}

/// Gives the calling thread the lowest real-time priority, unless it has a non-default scheduling policy.
pub(super) extern "C" fn raise() {
    // SAFETY: the call takes no pointers.
    let is_ordinary = unsafe { libc::sched_getscheduler(0) } == libc::SCHED_OTHER;
    IS_RAISED.set(is_ordinary && set(libc::SCHED_RR, 1));
}

/// Undoes [`raise`].
pub(super) extern "C" fn restore() {
    if IS_RAISED.replace(false) {
        set(libc::SCHED_OTHER, 0);
    }
}

fn set(policy: libc::c_int, sched_priority: libc::c_int) -> bool {
    // SAFETY: the parameter outlives the call, which concerns the calling thread alone.
    unsafe { libc::sched_setscheduler(0, policy, &libc::sched_param { sched_priority }) == 0 }
}
