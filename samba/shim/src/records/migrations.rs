//! Handles two consequences of records migrating between the nodes of a Samba cluster.
//!
//! **Caches.** Samba caches locks and lease states for as long as the sequence number of their database stays
//! the same. But it reads that number *after* the record. If the record migrates in between, Samba would
//! trust its cache while another node changes the record. In that case, the shim returns a fake sequence
//! number that differs from the next one, so that Samba discards its cache.
//!
//! **Holds.** When a record migrates back to this node, `clusterd` keeps it here until the requesting process
//! has used it. The process releases this *hold* before it waits for its next event.

use std::cell::Cell;
use std::ffi::c_int;
use std::ptr;

use shim_protocol::Database;

use crate::abi::libtdb::{self, Context};
use crate::abi::{Opaque, databases, real};

/// When a record has migrated to another node, `clusterd` writes this value into the dmaster (owner) field of
/// the local copy's header. `DMASTER` is the position of that field.
const NO_NODE: u32 = u32::MAX;
const DMASTER: std::ops::Range<usize> = 8..12;

thread_local! {
    /// The sequence number that each database had before its last read. It is cleared when Samba asks for the
    /// current number.
    static BEFORE_READ: [Cell<Option<c_int>>; Database::ALL.len()] = const { [const { Cell::new(None) }; _] };
    /// The offset that turns a real sequence number into a fake one, about 2^31 changes away. It grows with
    /// each use, so that the fake numbers differ.
    static OFFSET: Cell<c_int> = const { Cell::new(c_int::MIN) };
    /// The pid of this process, while `clusterd` may be holding records for it. A flag would not do, because
    /// a forked child inherits the value but not the holds.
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
        // SAFETY: the table holds open contexts only.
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

/// Checks a record that Samba has fetched under its chain lock. If another node owns the record, Samba will
/// request it next, and `clusterd` will hold it for this process.
pub(super) fn after_fetch(tdb: *mut Context, stored: &[u8]) {
    if clustered(tdb).is_some() && stored.get(DMASTER) == Some(&NO_NODE.to_ne_bytes()) {
        HOLDER.set(Some(std::process::id()));
    }
}

/// Releases the holds of this process before it sleeps. Interposing `epoll_wait` covers every event loop,
/// including the temporary loop in which Samba waits for a g_lock.
///
/// # Safety
///
/// As for `epoll_wait(2)`.
#[unsafe(export_name = "epoll_wait")]
unsafe extern "C" fn wait_for_events(epoll: c_int, events: Opaque, max: c_int, timeout: c_int) -> c_int {
    // SAFETY: the message has no data, and the arguments of `epoll_wait` are passed through.
    unsafe {
        if HOLDER.take().is_some_and(|pid| pid == std::process::id()) {
            // `clusterd` releases the holds when it gets any packet from this process, so send an empty
            // message to no node.
            messaging_ctdb_send(NO_NODE, 0, ptr::dangling(), 0);
        }
        epoll_wait(epoll, events, max, timeout)
    }
}
