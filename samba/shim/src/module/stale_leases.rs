//! Keeps the lease of a disconnected open from harming its client's later opens.
//!
//! When Samba purges such an open, it leaves the lease's record behind. And no rename of a directory reaches
//! that record. The sidecar recognises both cases, in its module of the same name.

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;

use frame::{Reply, Request};

use super::tree_connect;
use crate::abi::smbd::{Conn, FileId, Name};
use crate::abi::status::{INVALID_PARAMETER, SHARING_VIOLATION, Status};
use crate::abi::tevent::Frame;
use crate::abi::{Opaque, real};
use crate::connection;

/// `struct leases_db_key`. On a little-endian machine, its bytes are the key in `leases.tdb`.
#[repr(C, align(8))]
struct LeaseId([u8; 32]);

struct PurgedLease {
    file: FileId,
    lease: LeaseId,
}

real! {
    fn get_existing_share_mode_lock(parent: Opaque, file: FileId) -> Opaque;
    fn remove_lease_if_stale(lock: Opaque, client_guid: *const u8, lease_key: *const u8) -> Status;
}

thread_local! {
    /// The first key of `leases.tdb` that the current open has read. Samba begins with the lease of the
    /// request.
    static FIRST_READ: Cell<Option<[u8; 32]>> = const { Cell::new(None) };
    /// The leases whose opens this process has purged. Never dropped: Samba may store records while it exits.
    static PURGED: ManuallyDrop<RefCell<Vec<PurgedLease>>> = ManuallyDrop::default();
}

/// Notes that Samba reads the record of a lease.
pub(crate) fn lease_is_read(key: &[u8]) {
    FIRST_READ.set(FIRST_READ.get().or(key.try_into().ok()));
}

/// Notes a [`Reply::Purged`] about the share modes with this key.
pub(crate) fn note_purged(key: &[u8], leases: &[u8]) {
    let Ok(file) = key.try_into().map(FileId::of_key) else { return };
    let (leases, _) = leases.as_chunks();
    PURGED.with(|purged| {
        purged.borrow_mut().extend(leases.iter().map(|lease| PurgedLease { file, lease: LeaseId(*lease) }))
    });
}

/// Runs a client's `open` of a file, and again if an outdated lease has made it fail. Samba refuses a lease
/// key that it knows for another name (MS-SMB2 3.3.5.9.8) before it changes anything.
pub(super) fn around_open(conn: Conn, name: Name, has_lease: bool, open: impl Fn() -> Status) -> Status {
    FIRST_READ.set(None);
    let mut status = open();
    if status == INVALID_PARAMETER && has_lease && report_refusal(conn, name) == Some(Reply::Retry) {
        remove_purged();
        status = open();
    }
    // With this status, Samba may have deferred the open until a lease is broken, and will run it again. It
    // is then the first watcher of the share modes, and would take the wake-up of a wait for their lock.
    if status != SHARING_VIOLATION {
        remove_purged();
    }
    status
}

fn report_refusal(conn: Conn, name: Name) -> Option<Reply> {
    tree_connect::protection(conn)?;
    // The other name of a file with hard links may still be right.
    let stat = Some(name.stat()).filter(|stat| stat.nlink == 1)?;
    let file = conn.file_id(&stat).key();
    let lease = FIRST_READ.get()?;
    let reply =
        connection::ask(&Request::LeaseRefused { lease, file, path: name.path().to_bytes().to_vec() })?;
    if reply == Reply::Retry {
        note_purged(&file, &lease);
    }
    Some(reply)
}

/// Does what Samba's scavenger does for an open that has expired.
fn remove_purged() {
    for PurgedLease { file, lease } in PURGED.with(|purged| purged.take()) {
        let frame = Frame::new();
        let (client_guid, lease_key) = lease.0.split_at(16);
        // SAFETY: Samba holds no share modes between two opens. The lock is released with the frame.
        unsafe {
            let lock = get_existing_share_mode_lock(frame.as_parent(), file);
            if !lock.is_null() {
                remove_lease_if_stale(lock, client_guid.as_ptr(), lease_key.as_ptr());
            }
        }
    }
}
