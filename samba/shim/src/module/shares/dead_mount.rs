//! Holds back the errors of a mount that has lost its storage, so that the node can fail over first.
//!
//! A frozen mount only makes clients wait, but a crashed or disconnected mount fails their requests. A failed
//! sync would even make a client lose its handle, although another node could serve the file. So the process
//! waits here until the sidecar ends it for a failover. If no failover comes, the client gets the error, as
//! in plain Samba.

use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::time::{Duration, Instant};

use super::demand::{self, Outcome};
use super::tree_connect;
use crate::abi::status::Status;
use crate::abi::vfs::{self, Handle};
use crate::abi::{errno, keeping_errno, smbd};

/// The errors that a dead mount returns. They occur when a FUSE daemon has exited, GlusterFS has lost its
/// bricks, ceph-fuse was evicted, an NFS export is gone, or a file system has shut down.
const DISCONNECTED: [c_int; 5] =
    [libc::ENOTCONN, libc::ECONNABORTED, libc::ESHUTDOWN, libc::ESTALE, libc::EIO];

/// How long a dead mount's error is withheld from the client, to give the node time to fail over. The sidecar
/// needs about 6 s to detect and confirm the fault, and clients wait at least 35 s for a response.
const HELD_FOR: Duration = Duration::from_secs(15);

/// If a process has waited for a failover and none has come, it stops delaying storage errors for this long,
/// and passes them straight to its client. Waiting again would also block the client's requests to other
/// shares.
const PASSES_FOR: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    static GAVE_UP_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// If `error` may come from a dead mount, blocks until the mount recovers or [`HELD_FOR`] has passed.
pub(crate) fn hold_back(error: c_int) {
    hold_back_in(c".", error);
}

fn hold_back_in(directory: &CStr, error: c_int) {
    if !DISCONNECTED.contains(&error) || GAVE_UP_AT.get().is_some_and(|at| at.elapsed() < PASSES_FOR) {
        return;
    }
    let began = Instant::now();
    keeping_errno(|| {
        // Check the mount itself, because a socket or a single file can return the same errors.
        while tree_connect::any_protected() && is_dead(directory) {
            if began.elapsed() >= HELD_FOR {
                return GAVE_UP_AT.set(Some(Instant::now()));
            }
            demand::note(Outcome::Failed);
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}

/// Checks whether the mount of `directory` is dead, with the same two calls as the sidecar's probes. The
/// client's other shares are not checked, because a frozen mount would block the call.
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

/// Interposes Samba's conversion of an `errno` to an NTSTATUS, which Samba calls before it reports a storage
/// error to a client. If the error comes from a dead mount, we block here to give the node time to fail over.
#[unsafe(no_mangle)]
extern "C" fn map_nt_error_from_unix(error: c_int) -> Status {
    hold_back(error);
    // SAFETY: the function accepts any error number.
    unsafe { smbd::map_nt_error_from_unix(error) }
}

/// The VFS `chdir` operation. If it fails because the mount is dead, we block to give the node time to fail
/// over. Other errors are delayed in `map_nt_error_from_unix`, but Samba does not call that function if it
/// cannot enter the share: it simply responds with ACCESS_DENIED.
pub(crate) unsafe extern "C" fn chdir(handle: Handle, directory: smbd::Name) -> c_int {
    if let Some(conn) = handle.conn() {
        demand::enter(conn);
    }
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { vfs::smb_vfs_call_chdir(handle.next(), directory) };
    if result != 0 {
        super::impersonation::note_errno();
        hold_back_in(directory.path(), errno());
        if tree_connect::any_protected() {
            keeping_errno(|| demand::note(Outcome::Failed));
        }
    }
    result
}
