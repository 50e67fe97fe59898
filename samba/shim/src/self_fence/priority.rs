//! Real-time priority for the self-fence thread, and for a thread while it forks.
//!
//! After a node has died, a thousand `smbd` processes on a surviving node may need the processor at once. A
//! thread with normal priority can then wait for longer than a service lease lasts. If that happened to the
//! self-fence thread, the kill timer would kill a healthy process. So the self-fence thread runs with
//! real-time priority. Other threads get that priority briefly, in two situations:
//!
//! - The thread that starts the self-fence thread of a new process gets real-time priority, so that the
//!   self-fence thread inherits it. The self-fence thread cannot raise its own priority before it has been
//!   scheduled for the first time.
//! - A thread gets real-time priority while it forks, because it then holds the kernel's locks on the
//!   process's address space. If it were preempted during the fork, the parent's self-fence thread would
//!   block on those locks at its next page fault.
//!
//! If real-time scheduling is not permitted, this module has no effect. The sidecar reads the resulting
//! priority, and warns if `smbd` has a CPU limit.

use std::cell::Cell;

thread_local! {
    /// Whether [`raise`] has changed the priority of this thread. A forked child inherits this flag from the
    /// thread that forked.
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
