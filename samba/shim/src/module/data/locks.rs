//! Tells the process of the locks of a LOCK, and of its end.
//!
//! Samba stores the locks in `brlock.tdb`, and keeps the lock sequences in memory. Which of the two comes
//! first depends on its version. Both are final when Samba frees the request, which it does before it builds
//! the response.

use shim_core::{Event, FileId, HandleId, Verdict};

use super::{driver, kernel_locks};
use crate::abi::Opaque;
use crate::abi::kept::Scope;
use crate::abi::smbd::Fsp;
use crate::abi::tevent::RawRequest;

/// The first members of `struct smbd_smb2_lock_state`.
#[repr(C)]
struct LockState {
    events_and_requests: [Opaque; 3],
    fsp: Opaque,
}

/// Returns whether a released or taken `lock` is kept for the report at the end of the LOCK. `key` is the key
/// of the file, and `version` is the prefix of its record.
pub(crate) fn hold_back_locks(key: &[u8], version: &[u8], lock: &[u8], is_taken: bool) -> bool {
    let ids = FileId::of_key(key).zip(lock.first_chunk().copied().map(u32::from_ne_bytes));
    let locks = ids.map(|(file, open)| Event::Locks { file, open, version, lock, is_taken });
    locks.and_then(driver::run) == Some(Verdict::Postponed)
}

/// Arranges the report of a LOCK that has succeeded or failed. A failed LOCK invalidates its sequence.
///
/// # Safety
///
/// The request exists, and its state is a `struct smbd_smb2_lock_state`.
pub(crate) unsafe fn report_before_response(request: RawRequest) {
    struct Reports(HandleId);
    impl Drop for Reports {
        fn drop(&mut self) {
            let (handle, scope) = (self.0, Scope::new());
            if let Some((fsp, open)) =
                Fsp::of(handle, &scope).zip(driver::query(|process| process.open_of(handle)))
            {
                driver::run(Event::LockEnds { handle, has_kernel_locks: kernel_locks::are_held(fsp, open) });
            }
        }
    }
    // SAFETY: the caller upholds this function's safety contract.
    unsafe {
        Fsp::id_at((*request.state::<LockState>()).fsp.addr()).map(|handle| request.keep(Reports(handle)));
    }
}
