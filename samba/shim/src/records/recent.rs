//! The keys of the share-mode record and the lease record that this process stored most recently.
//!
//! These records almost always belong to the next open that becomes durable, and the sidecar needs them. So
//! they are sent with the request, which saves a round trip. A wrong guess costs that round trip.

use std::cell::RefCell;

use frame::{Database, RecordKey};

/// The length of a lease's key, which is longer than a file's key.
const KEY_MAX: usize = 32;

/// A key and its length.
#[derive(Clone, Copy)]
struct Key {
    bytes: [u8; KEY_MAX],
    len: usize,
}

/// The last keys of a file and of a lease.
#[derive(Clone, Copy)]
struct Recent {
    file: Key,
    lease: Key,
    locked_file: Key,
}

const NONE: Key = Key { bytes: [0; KEY_MAX], len: 0 };

thread_local! {
    // All database calls of a process are made in one thread. The fence thread makes none.
    static RECENT: RefCell<Recent> = const { RefCell::new(Recent { file: NONE, lease: NONE, locked_file: NONE }) };
}

/// Remembers the key of a record that is about to be stored, or that a new open uses.
pub(crate) fn note(database: Database, key: &[u8]) {
    let mut bytes = [0; KEY_MAX];
    let Some(start) = bytes.get_mut(..key.len()) else { return };
    start.copy_from_slice(key);
    let key = Key { bytes, len: key.len() };
    RECENT.with_borrow_mut(|recent| match database {
        Database::Locking => recent.file = key,
        Database::Leases => recent.lease = key,
        Database::Brlock => recent.locked_file = key,
        Database::OpenGlobal | Database::TconGlobal => {}
    });
}

/// Applies `condition` to the key of the most recently stored share modes. False if none were stored.
pub(crate) fn is_of_last_file(condition: impl FnOnce(&[u8]) -> bool) -> bool {
    let Key { bytes, len } = RECENT.with_borrow(|recent| recent.file);
    len > 0 && bytes.get(..len).is_some_and(condition)
}

/// The keys of the records to send along with the store of a durable open.
pub(crate) fn keys() -> Vec<RecordKey> {
    let Recent { file, lease, .. } = RECENT.with_borrow(|recent| *recent);
    let keys = [(Database::Locking, file), (Database::Leases, lease)];
    let known = keys.into_iter().filter(|(_, key)| key.len > 0);
    known
        .map(|(database, Key { bytes, len })| RecordKey {
            database,
            key: bytes.get(..len).unwrap_or_default().to_vec(),
        })
        .collect()
}

/// The key of the last file's byte-range locks, if this process has changed them since the last call.
pub(crate) fn take_locks() -> Option<RecordKey> {
    let Key { bytes, len } =
        RECENT.with_borrow_mut(|recent| std::mem::replace(&mut recent.locked_file, NONE));
    let key = bytes.get(..len).filter(|key| is_of_last_file(|file| file == *key))?;
    Some(RecordKey { database: Database::Brlock, key: key.to_vec() })
}
