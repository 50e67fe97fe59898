//! The keys of the share-mode record and the lease record that this process stored most recently.
//!
//! When an open becomes durable, the sidecar needs its share-mode record and its lease record. Those are
//! almost always the records that were stored most recently. So the shim sends them along with its request
//! for the new open, which saves a round trip. If they turn out to be the wrong records, the only cost is
//! that extra round trip.

use std::cell::Cell;

use shim_protocol::{Database, RecordKey};

thread_local! {
    // Thread-local state is enough, because a process makes all its database calls in one thread.
    static FILE: Cell<Option<[u8; 24]>> = const { Cell::new(None) };
    static LEASE: Cell<Option<[u8; 32]>> = const { Cell::new(None) };
    static LOCKED_FILE: Cell<Option<[u8; 24]>> = const { Cell::new(None) };
}

/// Remembers `key` as the most recent key of `database`. Call this for a record that is about to be stored,
/// or that belongs to a new open. The key is ignored if it does not have the usual length for its database,
/// as is the case with Samba's migration marker.
pub(crate) fn note(database: Database, key: &[u8]) {
    match database {
        Database::Locking => FILE.set(key.try_into().ok().or(FILE.get())),
        Database::Leases => LEASE.set(key.try_into().ok().or(LEASE.get())),
        Database::Brlock => LOCKED_FILE.set(key.try_into().ok().or(LOCKED_FILE.get())),
        Database::OpenGlobal | Database::TconGlobal => {}
    }
}

/// Applies `condition` to the key of the most recently stored share modes. Returns false if none were stored.
pub(crate) fn is_of_last_file(condition: impl FnOnce(&[u8]) -> bool) -> bool {
    FILE.get().is_some_and(|file| condition(&file))
}

/// Returns the keys of the most recently noted share-mode record and lease record. The shim sends these
/// records to the sidecar when it reports a new durable open.
pub(crate) fn keys() -> Vec<RecordKey> {
    let file = FILE.get().map(|key| RecordKey { database: Database::Locking, key: key.to_vec() });
    let lease = LEASE.get().map(|key| RecordKey { database: Database::Leases, key: key.to_vec() });
    file.into_iter().chain(lease).collect()
}

/// Returns the key of the `brlock.tdb` record that this process changed last, and forgets it. Returns `None`
/// if there was no change since the previous call, or if the most recently stored share modes belong to a
/// different file.
pub(crate) fn take_locks() -> Option<RecordKey> {
    let key = LOCKED_FILE.take().filter(|key| FILE.get() == Some(*key))?;
    Some(RecordKey { database: Database::Brlock, key: key.to_vec() })
}
