//! Holds back the errors of a mount that has lost its storage, so that the node can fail over first.
//!
//! A frozen mount only makes its clients wait. A crashed or disconnected one fails their requests, and a
//! failed sync costs a handle, although another node could serve it. So the process waits here until the
//! sidecar ends it. If that does not happen, the client gets the error, as in plain Samba.

use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::time::{Duration, Instant};

use super::tree_connect;
use crate::abi::status::Status;
use crate::abi::vfs::{self, Handle};
use crate::abi::{errno, keeping_errno, smbd};

/// The errors of FUSE without its process, of GlusterFS without its bricks, of an evicted ceph-fuse, of
/// NFS without its export, and of a file system that has shut down.
const DISCONNECTED: [c_int; 5] =
    [libc::ENOTCONN, libc::ECONNABORTED, libc::ESHUTDOWN, libc::ESTALE, libc::EIO];

/// The sidecar needs about 6 s to find and confirm the fault. Clients wait for 35 s or more.
const HELD_FOR: Duration = Duration::from_secs(15);

/// If no failover has come, errors pass for this long. The client's other shares wait during a hold.
const PASSES_FOR: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    static GAVE_UP_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Blocks while an `errno` may come from a dead mount, for at most [`HELD_FOR`].
pub(super) fn hold_back(error: c_int) {
    hold_back_in(c".", error);
}

fn hold_back_in(directory: &CStr, error: c_int) {
    if !DISCONNECTED.contains(&error) || GAVE_UP_AT.get().is_some_and(|at| at.elapsed() < PASSES_FOR) {
        return;
    }
    let began = Instant::now();
    keeping_errno(|| {
        // Sockets and single files have these errors, too.
        while tree_connect::any_protected() && is_dead(directory) {
            if began.elapsed() >= HELD_FOR {
                return GAVE_UP_AT.set(Some(Instant::now()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}

/// Makes the same two calls as the sidecar's probes. The client's other shares could be frozen.
fn is_dead(directory: &CStr) -> bool {
    let path = directory.as_ptr();
    let flags = libc::AT_STATX_FORCE_SYNC;
    // SAFETY: `path` is a C string, and all-zero bytes are valid for both results.
    let has_failed = unsafe {
        libc::statfs(path, &mut std::mem::zeroed()) != 0
            || libc::statx(libc::AT_FDCWD, path, flags, libc::STATX_BASIC_STATS, &mut std::mem::zeroed()) != 0
    };
    has_failed && DISCONNECTED.contains(&errno())
}

/// Samba calls this for an error of the storage, before it responds.
#[unsafe(no_mangle)]
extern "C" fn map_nt_error_from_unix(error: c_int) -> Status {
    hold_back(error);
    // SAFETY: the function accepts any error number.
    unsafe { smbd::map_nt_error_from_unix(error) }
}

/// If Samba cannot enter the share for a request, it responds with ACCESS_DENIED, whatever the error is.
pub(super) unsafe extern "C" fn chdir(handle: Handle, directory: smbd::Name) -> c_int {
    // SAFETY: passed through.
    let result = unsafe { vfs::smb_vfs_call_chdir(handle.next(), directory) };
    if result != 0 {
        super::impersonation::note_errno();
        hold_back_in(directory.path(), errno());
    }
    result
}
