//! Decides when a forked child is *adopted*, that is, when it gets its own timer, self-fence thread and
//! connection to the sidecar.
//!
//! Samba also forks in order to run other programs, such as a `username map script`. Such a child must not be
//! adopted, because it rearranges its descriptors and relies on having only one thread. At the time of the
//! fork, the shim cannot tell what the child will do. So it adopts a child only when the child takes one of
//! the following steps towards serving or changing a user's file:
//!
//! | step | who takes it |
//! |---|---|
//! | it reopens the databases, which it needs for any CREATE | a client's process, helpers, a deleter |
//! | it prepares to receive a descriptor | a child of `vfs_aio_fork`, which writes for its parent |
//! | it changes a watched record, or asks the sidecar | a child whose earlier steps have bypassed the shim |
//!
//! At each of these steps, the shim kills the child if the service lease has ended, no matter how long ago
//! the child was forked. The helper processes of `vfs_preopen` are never adopted. They only fill the page
//! cache, and they exit when their parent does.

use std::ffi::c_int;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::priority;
use crate::abi::{keeping_errno, smbd};

/// The function that sets up the shim's per-process state. It is saved here so that forked children can run
/// it.
static BEGIN: OnceLock<fn()> = OnceLock::new();

/// Whether this process is a forked child in which `adopt` has not yet set up the shim.
static IS_NEW: AtomicBool = AtomicBool::new(false);

/// Runs `begin` now, and arranges for it to run in each forked child when that child is [adopted](adopt).
/// Also arranges for `disinherit` to run in every child directly after the fork. `disinherit` closes the
/// child's copy of the parent's connection to the sidecar.
pub(super) fn start(begin: fn(), disinherit: extern "C" fn()) {
    extern "C" fn in_child() {
        IS_NEW.store(true, Ordering::Relaxed);
        priority::restore();
    }
    // SAFETY: the handlers are functions that live as long as the process.
    unsafe {
        libc::pthread_atfork(Some(priority::raise), Some(priority::restore), Some(in_child));
        libc::pthread_atfork(None, None, Some(disinherit));
    }
    BEGIN.get_or_init(|| begin)();
}

/// If this process is a newly forked child, gives it its own kill timer, self-fence thread and connection to
/// the sidecar, and returns true. If the service lease has already ended, kills the child instead. In any
/// other process, this returns false and costs only one memory load.
pub(crate) fn adopt() -> bool {
    let is_new = IS_NEW.load(Ordering::Relaxed);
    if is_new && let Some(begin) = BEGIN.get() {
        IS_NEW.store(false, Ordering::Relaxed);
        keeping_errno(begin);
    }
    is_new
}

/// Interposes the C library's `recvmsg`, to set up the self-fence in a forked child before it receives a file
/// descriptor. A call can receive a descriptor only if the message has room for control data.
///
/// # Safety
///
/// The caller must meet the requirements of the C library's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn recvmsg(socket: c_int, message: *mut libc::msghdr, flags: c_int) -> isize {
    // SAFETY: the message is readable, or null.
    let takes_descriptors = unsafe { message.as_ref() }.is_some_and(|message| message.msg_controllen != 0);
    // Kill the child if its self-fence could not be set up. This is the last chance to notice the problem: a
    // helper process that receives descriptors, such as a helper of `vfs_aio_fork`, never sends a request to
    // the sidecar, so it is not checked again.
    if takes_descriptors && adopt() && !super::is_armed() && super::is_bound() {
        super::end_process();
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { smbd::recvmsg(socket, message, flags) }
}
