//! Reports the locks of a LOCK request together with its lock sequence.
//!
//! A client replays a LOCK that got no response. Samba skips the replay if the handle already has the
//! request's sequence (MS-SMB2 3.3.5.14). If only the lock survived a failover, the replay would conflict
//! with it. If only the sequence survived, the client would believe that it has a lock that it lacks.
//!
//! Samba stores the locks in `brlock.tdb`, and keeps the sequences in memory. Which of the two comes first
//! depends on its version. So the shim collects the stored locks, and reports both when Samba frees the
//! request, which it does before it builds the response.

use std::mem;
use std::rc::Rc;

use shim_core::Wait;
use shim_protocol::{Database, Reply, Request, TdbError};

use super::files::{self, Unreported};
use super::pending::Response;
use super::{driver, kernel_locks};
use crate::abi::Opaque;
use crate::abi::smbd::{FileId, Flag, Fsp};
use crate::abi::tevent;
use crate::connection::{self, deferred, outbox};
use crate::self_fence;

/// The first members of `struct smbd_smb2_lock_state`.
#[repr(C)]
struct LockState {
    events_and_requests: [Opaque; 3],
    fsp: Fsp<'static>,
}

/// Keeps a released or taken `lock` for the report at the end of the LOCK. `key` is the key of the file, and
/// `version` is the prefix of its record. Returns false unless the lock belongs to a protected handle of
/// this process that is neither closing nor disconnecting.
pub(crate) fn hold_back_locks(key: &[u8], version: &[u8], lock: &[u8], is_taken: bool) -> bool {
    let (Ok(key), Some(id)) =
        (<&[u8; 24]>::try_from(key), lock.first_chunk().copied().map(u32::from_ne_bytes))
    else {
        return false;
    };
    if !is_tracked(id) {
        return false;
    }
    // Another process can take the range as soon as it is released, and its report must not come first.
    if !is_taken && !deferred::is_alone(id, key) {
        outbox::finish();
    }
    let hold_back = |file: &mut files::File| {
        let open = file.opens.iter_mut().find(|open| open.id == id)?;
        (!open.is_disconnecting && !open.fsp.has(Flag::Closing)).then(|| {
            let record = &mut open.locks.changes[usize::from(is_taken)];
            if record.is_empty() {
                record.extend_from_slice(version);
            }
            record.extend_from_slice(lock);
        })
    };
    files::with(FileId::of_key(*key), hold_back).flatten().is_some()
}

fn is_tracked(open: u32) -> bool {
    self_fence::page().is_some_and(|page| page.may_track_id(open))
}

/// Arranges the report of a LOCK that has succeeded or failed. A failed LOCK invalidates its sequence.
///
/// # Safety
///
/// The state of `request` is a `struct smbd_smb2_lock_state`.
pub(super) unsafe fn report_before_response(request: tevent::Request) {
    struct Reports(Fsp<'static>, FileId);
    impl Drop for Reports {
        fn drop(&mut self) {
            if kernel_locks::end_lock(self.0, self.1) {
                report_file(self.0, self.1);
            }
            report(self.0, self.1);
        }
    }
    // SAFETY: the caller upholds this function's safety contract. Samba ends a LOCK before it frees the
    // handle.
    let fsp = unsafe { (*request.state::<LockState>()).fsp };
    if request.keep(Reports(fsp, fsp.file_id())).is_none() {
        self_fence::end_process();
    }
}

/// Syncs and reports a file, and holds the output until that is committed.
fn report_file(fsp: Fsp, file: FileId) {
    driver::settle(fsp);
    let response = Rc::<Response>::default();
    driver::feed(file, |machine| machine.responds(Rc::clone(&response), Wait::Everything, false));
    driver::hold_output(response, false);
}

/// Reports the locks and sequences of a handle that the cluster does not know yet, and holds the output until
/// they are committed. Does nothing unless `fsp`
/// is a durable handle of `file`, so `fsp` may have been freed.
pub(super) fn report(fsp: Fsp, file: FileId) {
    let unreported = files::with(file, |known| {
        let open = known.opens.iter_mut().find(|open| open.fsp == fsp)?;
        let before = mem::replace(&mut open.locks, Unreported::of(fsp));
        let has_locks = before.changes.iter().any(|locks| !locks.is_empty());
        let sequences = open.locks.known_sequences?;
        (has_locks || before.known_sequences != Some(sequences)).then_some((
            open.id,
            before.changes,
            sequences,
        ))
    });
    let Some((open, [released, taken], sequences)) = unreported.flatten() else { return };
    let key = file.key();
    // The locks of a dirty open are in its deferred report, so its sequences can wait too.
    let may_wait =
        released.is_empty() && taken.is_empty() && files::may_postpone(Database::Brlock, &key).is_some();
    if (may_wait && deferred::postpone_sequences(open, key, sequences))
        || !(is_tracked(open) || deferred::has_file(&key))
    {
        return;
    }
    connection::tell(key, &Request::Locked { open, released, taken, sequences }, move |reply| {
        if reply == Some(Reply::Refuse { tdb_error: TdbError::Oom }) {
            let key = open.to_be_bytes().into();
            connection::ask(&Request::Unreported { database: Database::OpenGlobal, key });
        }
    });
    let response = Rc::<Response>::default();
    outbox::keep_for(&key, Rc::clone(&response));
    driver::hold_output(response, true);
}
