//! Handles two consequences of records migrating between the nodes of a Samba cluster.
//!
//! **Caches.** Samba caches byte-range locks and lease states for as long as the sequence number of their
//! database stays the same. But it reads that number *after* it has read the record. If the record migrates
//! to another node between the two reads, Samba would keep trusting its cache while that node changes the
//! record. So in that case the shim gives Samba a fake sequence number. The next number that Samba reads
//! differs from the fake one, which makes Samba discard its cache.
//!
//! **Holds.** After a process has had a record migrated back to this node, it must get a chance to use the
//! record. So `clusterd` *holds* the record: it does not let it migrate away again. The process ends the hold
//! before it waits for its next event.

use std::cell::Cell;
use std::ffi::c_int;
use std::ptr;

use shim_protocol::Database;

use crate::abi::libtdb::{self, Context};
use crate::abi::{Opaque, databases, real};

/// The dmaster (owner) that `clusterd` writes into the local copy of a record when the record has migrated to
/// another node.
const NO_NODE: u32 = u32::MAX;
/// The position of the dmaster field in a record's header.
const DMASTER: std::ops::Range<usize> = 8..12;

thread_local! {
    /// For each database, the sequence number that it had just before Samba last read one of its records.
    /// `tdb_get_seqnum` takes the value out and compares it with the current number, to detect whether the
    /// database has changed since that read.
    static BEFORE_READ: [Cell<Option<c_int>>; Database::ALL.len()] = const { [const { Cell::new(None) }; _] };
    /// The offset that is added to a database's sequence number to make Samba discard its cache. It puts the
    /// fake number about 2^31 changes away from the real number, and grows with each use so that the fake
    /// numbers differ.
    static OFFSET: Cell<c_int> = const { Cell::new(c_int::MIN) };
    /// The pid of this process while `clusterd` may be holding records for it (see the module's
    /// documentation). It is not a boolean, because a forked child inherits the variable but not the holds.
    static HOLDER: Cell<Option<u32>> = const { Cell::new(None) };
}

real! {
    fn messaging_ctdb_send(node: u32, srvid: u64, data: *const libc::iovec, count: c_int) -> c_int;
    fn epoll_wait(epoll: c_int, events: Opaque, max: c_int, timeout: c_int) -> c_int;
}

fn clustered(tdb: *mut Context) -> Option<Database> {
    databases::file_of(tdb).filter(|file| file.is_clustered).map(|file| file.database)
}

/// Notes that Samba is about to read a record without keeping it locked.
pub(super) fn before_read(tdb: *mut Context) {
    if let Some(database @ (Database::Brlock | Database::Leases)) = clustered(tdb) {
        // SAFETY: `clustered` recognises only open databases, so `tdb` is valid.
        BEFORE_READ.with(|all| all[database as usize].set(Some(unsafe { libtdb::tdb_get_seqnum(tdb) })));
    }
}

/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_get_seqnum(tdb: *mut Context) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let now = unsafe { libtdb::tdb_get_seqnum(tdb) };
    match clustered(tdb).and_then(|database| BEFORE_READ.with(|all| all[database as usize].take())) {
        Some(before) if before != now => now.wrapping_add(OFFSET.replace(OFFSET.get().wrapping_add(1))),
        _ => now,
    }
}

/// Notes that this process will have to end a hold, if the record that Samba has just fetched is owned by
/// another node. Samba will next have that record migrated here, and `clusterd` will then hold it.
pub(super) fn after_fetch(tdb: *mut Context, stored: &[u8]) {
    if clustered(tdb).is_some() && stored.get(DMASTER) == Some(&NO_NODE.to_ne_bytes()) {
        HOLDER.set(Some(std::process::id()));
    }
}

/// Interposes `epoll_wait` to end this process's holds before it sleeps, so that the records can migrate
/// again. Every event loop calls `epoll_wait`, including the temporary loop in which Samba waits for a
/// g_lock.
///
/// # Safety
///
/// As for `epoll_wait(2)`.
#[unsafe(export_name = "epoll_wait")]
unsafe extern "C" fn wait_for_events(epoll: c_int, events: Opaque, max: c_int, timeout: c_int) -> c_int {
    // SAFETY: the message has no data, and the arguments of `epoll_wait` are passed through.
    unsafe {
        if HOLDER.take().is_some_and(|pid| pid == std::process::id()) {
            // Any packet from this process makes `clusterd` release the records that it holds for the
            // process, so send an empty message that is addressed to no node.
            messaging_ctdb_send(NO_NODE, 0, ptr::dangling(), 0);
        }
        epoll_wait(epoll, events, max, timeout)
    }
}
