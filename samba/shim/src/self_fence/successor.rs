//! Ends a paused process whose kernel locks keep another node from giving a handle back.
//!
//! A paused process keeps its locks, because it may go on. If its node is cut off from the cluster, it cannot
//! hear that it was declared down. But a node that meets those locks shares a kernel or a lock manager with
//! it. So that node locks [`SIGNAL_BYTE`] of the file while it waits, and the paused process looks for that.
//!
//! A false signal is harmless: the process would end anyway if its pause lasted, and its client reconnects.

use std::ffi::c_int;
use std::os::fd::RawFd;
use std::sync::Mutex;

/// The last byte of a file. Samba cuts each of its own kernel locks off before it.
pub(crate) const SIGNAL_BYTE: i64 = i64::MAX;

/// How often a paused process with locks looks for the signal.
const INTERVAL_NS: u64 = 200_000_000;

/// The descriptors of the [`Watched`] files. Only the main thread uses the list, also in its signal handler.
static DESCRIPTORS: Mutex<Vec<RawFd>> = Mutex::new(Vec::new());

/// Has a file watched for the signal during each pause, until it is dropped.
pub(crate) struct Watched(RawFd);

impl Watched {
    pub(crate) fn new(descriptor: RawFd) -> Self {
        DESCRIPTORS.lock().into_iter().for_each(|mut all| all.push(descriptor));
        Self(descriptor)
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if let Ok(mut all) = DESCRIPTORS.lock()
            && let Some(at) = all.iter().rposition(|descriptor| *descriptor == self.0)
        {
            all.swap_remove(at);
        }
    }
}

/// Returns a lock of another open file description that conflicts with a lock of this kind and range.
pub(crate) fn conflicting_lock(descriptor: RawFd, kind: c_int, start: i64, len: i64) -> Option<libc::flock> {
    let (l_type, l_whence) = (kind.try_into().ok()?, libc::SEEK_SET.try_into().ok()?);
    let mut lock = libc::flock { l_type, l_whence, l_start: start, l_len: len, l_pid: 0 };
    // SAFETY: `lock` is writable, and a descriptor that is not open is an error.
    let result = unsafe { libc::fcntl(descriptor, libc::F_OFD_GETLK, &mut lock) };
    (result == 0 && c_int::from(lock.l_type) != libc::F_UNLCK).then_some(lock)
}

/// Ends the process if another node waits for its locks. Returns how soon to look again, in nanoseconds, or
/// `None` if there is nothing to watch. It neither allocates nor waits for a mutex, so a signal handler may
/// call it.
pub(super) fn give_way() -> Option<u64> {
    let descriptors = DESCRIPTORS.try_lock().ok()?;
    // A program's lock to the end of the file covers the byte too, but begins earlier.
    let has_signal = |descriptor: &RawFd| {
        conflicting_lock(*descriptor, libc::F_WRLCK, SIGNAL_BYTE, 1)
            .is_some_and(|it| it.l_start == SIGNAL_BYTE)
    };
    if descriptors.iter().any(has_signal) {
        super::end_process();
    }
    (!descriptors.is_empty()).then_some(INTERVAL_NS)
}
