//! What a process has to do because the records of a cluster move between its nodes.
//!
//! **Caches.** Samba caches locks and lease states while the sequence number of their database stays the
//! same. But it reads that number *after* the record. If the record has left in between, the cache would stay
//! valid although another node changes the record. So Samba then gets a number that it never gets again.
//!
//! **Holds.** A record that returns to a node stays there until the process that has asked for it has used
//! it. The process reports that to `clusterd` before it waits for its next event.

use std::cell::Cell;
use std::ffi::c_int;
use std::ptr;

use frame::Database;

use crate::abi::libtdb::{self, Context};
use crate::abi::{Opaque, databases, real};

/// The dmaster of a record that `clusterd` has given to another node, and its place in the header.
const NO_NODE: u32 = u32::MAX;
const DMASTER: std::ops::Range<usize> = 8..12;

thread_local! {
    /// For each database: its sequence number before the last read, until Samba asks for the number.
    static BEFORE_READ: [Cell<Option<c_int>>; Database::ALL.len()] = const { [const { Cell::new(None) }; _] };
    /// Added to a sequence number, this gives one that is 2^31 changes away. It grows with each use.
    static OFFSET: Cell<c_int> = const { Cell::new(c_int::MIN) };
    /// The pid of this process while it may have holds. A child inherits the value, but no hold.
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
/// As for libtdb's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_get_seqnum(tdb: *mut Context) -> c_int {
    // SAFETY: passed through.
    let now = unsafe { libtdb::tdb_get_seqnum(tdb) };
    match clustered(tdb).and_then(|database| BEFORE_READ.with(|all| all[database as usize].take())) {
        Some(before) if before != now => now.wrapping_add(OFFSET.replace(OFFSET.get().wrapping_add(1))),
        _ => now,
    }
}

/// Notes the record that Samba has found under its chain lock. If that is elsewhere, Samba asks for it.
pub(super) fn after_fetch(tdb: *mut Context, stored: &[u8]) {
    if clustered(tdb).is_some() && stored.get(DMASTER) == Some(&NO_NODE.to_ne_bytes()) {
        HOLDER.set(Some(std::process::id()));
    }
}

/// Ends the holds of this process, in any event loop: Samba waits for a g_lock in one of its own.
///
/// # Safety
///
/// As for `epoll_wait(2)`.
#[unsafe(export_name = "epoll_wait")]
unsafe extern "C" fn wait_for_events(epoll: c_int, events: Opaque, max: c_int, timeout: c_int) -> c_int {
    // SAFETY: the message has no data, and the rest is passed through.
    unsafe {
        if HOLDER.take().is_some_and(|pid| pid == std::process::id()) {
            // Any packet ends the holds of its sender, so this one is for no node.
            messaging_ctdb_send(NO_NODE, 0, ptr::dangling(), 0);
        }
        epoll_wait(epoll, events, max, timeout)
    }
}
