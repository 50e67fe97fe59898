//! Decides when a forked child is *adopted*, that is, when it gets its own timer, self-fence thread and
//! connection to the sidecar.
//!
//! Samba also forks to run programs, such as a `username map script`. Such a child rearranges its descriptors
//! and relies on having one thread. At the fork, the shim cannot tell what a child is for. So a child is not
//! adopted until it takes the first step towards serving or changing a user's file:
//!
//! | step | who takes it |
//! |---|---|
//! | it reopens the databases, which it needs for any CREATE | a client's process, helpers, a deleter |
//! | it prepares to receive a descriptor | a child of `vfs_aio_fork`, which writes for its parent |
//! | it changes a watched record, or asks the sidecar | a child whose earlier steps have bypassed the shim |
//!
//! Each of these steps kills the child if its service lease has ended, however long ago the child was forked.
//! The helpers of `vfs_preopen` are never adopted. They only fill the page cache, and exit with their parent.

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

/// Runs `begin` now, and in each child that is [adopted](adopt). `disinherit` runs in every child directly
/// after the fork, and closes the parent's connection.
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

/// Gives a newly forked child its own kill timer, self-fence thread and connection to the sidecar, or kills
/// it if the service lease has ended. Returns whether this process was such a child. In any other process,
/// the call costs one memory load.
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
    // Kill the child if its self-fence could not be set up. A helper that receives descriptors, such as those
    // of `vfs_aio_fork`, never sends a request to the sidecar, so no later check would notice the problem.
    if takes_descriptors && adopt() && !super::is_armed() && super::is_bound() {
        super::end_process();
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { smbd::recvmsg(socket, message, flags) }
}
