//! Keeps the stale lease of a disconnected open from interfering with later opens by the same client.
//!
//! A record in `leases.tdb` can become stale in two ways. First, Samba leaves the record behind when it
//! purges a disconnected open. Second, Samba does not update the path in the record when a directory is
//! renamed. The sidecar detects both cases in its own module `stale_leases`.

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;

use shim_protocol::{Reply, Request};

use crate::abi::smbd::{Conn, FileId, Name, get_existing_share_mode_lock};
use crate::abi::status::{INVALID_PARAMETER, SHARING_VIOLATION, Status};
use crate::abi::tevent::Frame;
use crate::abi::{Opaque, real};
use crate::connection;
use crate::module::shares::tree_connect;

/// `struct leases_db_key`. On a little-endian machine, its bytes are the key in `leases.tdb`.
#[repr(C, align(8))]
struct LeaseId([u8; 32]);

struct PurgedLease {
    file: FileId,
    lease: LeaseId,
}

real! {
    fn remove_lease_if_stale(lock: Opaque, client_guid: *const u8, lease_key: *const u8) -> Status;
}

thread_local! {
    /// The first key that Samba has read from `leases.tdb` during the current open. It identifies the lease
    /// that the client asks for.
    static FIRST_READ: Cell<Option<[u8; 32]>> = const { Cell::new(None) };
    /// The leases whose opens this process has purged. This is never dropped, because Samba may store records
    /// while it exits.
    static PURGED: ManuallyDrop<RefCell<Vec<PurgedLease>>> = ManuallyDrop::default();
}

/// Notes that Samba reads the record of a lease.
pub(crate) fn lease_is_read(key: &[u8]) {
    FIRST_READ.set(FIRST_READ.get().or(key.try_into().ok()));
}

/// Remembers the leases from a [`Reply::Purged`], so that their records can be removed later. `key` is the
/// file's key in `locking.tdb`.
pub(crate) fn note_purged(key: &[u8], leases: &[u8]) {
    let Some(file) = FileId::of_key(key) else { return };
    let (leases, _) = leases.as_chunks();
    PURGED.with(|purged| {
        purged.borrow_mut().extend(leases.iter().map(|lease| PurgedLease { file, lease: LeaseId(*lease) }))
    });
}

/// Removes `file` from the record of a lease, unless a live process has the file open under that lease. Does
/// nothing unless the file has a share-mode record.
pub(crate) fn remove(file: FileId, lease: [u8; 32]) {
    note_purged(&file.key(), &lease);
    remove_purged();
}

/// Calls `open`, which opens a file for a client, and retries it once if it failed because of a stale lease.
/// A stale lease can cause a failure because Samba refuses a lease key that is in use for another file name
/// (MS-SMB2 3.3.5.9.8). Samba makes that check before it changes anything, so the retry is safe.
pub(crate) fn around_open(conn: Conn, name: Name, has_lease: bool, open: impl Fn() -> Status) -> Status {
    FIRST_READ.set(None);
    let mut status = open();
    if status == INVALID_PARAMETER && has_lease && report_refusal(conn, name) == Some(Reply::Retry) {
        remove_purged();
        status = open();
    }
    // Do not remove the purged leases after SHARING_VIOLATION, because Samba may have deferred the client's
    // open until a lease is broken. `remove_purged` waits for the share-mode lock, and that wait could then
    // hang. The deferred open is the first watcher of the share-mode record, so it would receive the wake-up
    // instead of us. The leases are removed when Samba retries the open.
    if status != SHARING_VIOLATION {
        remove_purged();
    }
    status
}

fn report_refusal(conn: Conn, name: Name) -> Option<Reply> {
    tree_connect::protection(conn)?;
    // Do not report the lease as stale if the file has several hard links, because the path in the lease
    // record may be another valid name of the file.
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

/// Removes the lease records of purged opens, as Samba's scavenger does for an expired open.
fn remove_purged() {
    for PurgedLease { file, lease } in PURGED.with(|purged| purged.take()) {
        let frame = Frame::new();
        let (client_guid, lease_key) = lease.0.split_at(16);
        // SAFETY: Samba holds no share-mode lock between two opens. The lock is released with the frame.
        unsafe {
            let lock = get_existing_share_mode_lock(frame.as_parent(), file);
            if !lock.is_null() {
                remove_lease_if_stale(lock, client_guid.as_ptr(), lease_key.as_ptr());
            }
        }
    }
}
