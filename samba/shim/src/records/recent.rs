//! The keys of the share-mode record and the lease record that this process stored most recently.
//!
//! These records almost always belong to the next open that becomes durable, and the sidecar needs them. So
//! they are sent with the request, which saves a round trip. A wrong guess costs that round trip.

use std::cell::Cell;

use shim_protocol::{Database, RecordKey};

thread_local! {
    // Thread-local state is enough, because a process makes all its database calls in one thread.
    static FILE: Cell<Option<[u8; 24]>> = const { Cell::new(None) };
    static LEASE: Cell<Option<[u8; 32]>> = const { Cell::new(None) };
    static LOCKED_FILE: Cell<Option<[u8; 24]>> = const { Cell::new(None) };
}

/// Remembers the key of a record that is about to be stored, or that a new open uses. A key that does not
/// have the usual length for its database, such as Samba's migration marker, is ignored.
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

/// The keys of the records to send along with the store of a durable open.
pub(crate) fn keys() -> Vec<RecordKey> {
    let file = FILE.get().map(|key| RecordKey { database: Database::Locking, key: key.to_vec() });
    let lease = LEASE.get().map(|key| RecordKey { database: Database::Leases, key: key.to_vec() });
    file.into_iter().chain(lease).collect()
}

/// Returns the `brlock.tdb` key of the file whose share modes were stored most recently, provided that this
/// process has changed that file's byte-range locks since the previous call.
pub(crate) fn take_locks() -> Option<RecordKey> {
    let key = LOCKED_FILE.take().filter(|key| FILE.get() == Some(*key))?;
    Some(RecordKey { database: Database::Brlock, key: key.to_vec() })
}
