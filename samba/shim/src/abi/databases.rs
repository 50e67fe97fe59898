//! Maps each open `TDB_CONTEXT` to its database, and keeps the error of a call that the shim has refused.
//!
//! The table has a fixed size: libtdb does not open the same file twice in one process, so there is at most
//! one context for each database. A forked process inherits the table together with the contexts.

use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU8, Ordering};

use shim_protocol::{Database, DatabaseFile, TdbError};

use super::libtdb::{self, Context};

struct Slot {
    context: AtomicPtr<Context>,
    /// Whether the file belongs to CTDB.
    is_clustered: AtomicBool,
    /// If the shim refused the last call on this database instead of passing it to libtdb, the `TdbError`
    /// code of that refusal. Otherwise 0.
    refused: AtomicU8,
}

static SLOTS: [Slot; Database::ALL.len()] = [const {
    Slot {
        context: AtomicPtr::new(ptr::null_mut()),
        is_clustered: AtomicBool::new(false),
        refused: AtomicU8::new(0),
    }
}; Database::ALL.len()];

/// The database of this context, if it is one of the five databases that the shim watches.
pub(crate) fn database_of(context: *mut Context) -> Option<Database> {
    if context.is_null() {
        return None;
    }
    Database::ALL.into_iter().find(|database| slot(*database).context.load(Ordering::Relaxed) == context)
}

/// Describes the database file that `context` has open. Returns `None` if the shim does not watch that
/// database.
pub(crate) fn file_of(context: *mut Context) -> Option<DatabaseFile> {
    let database = database_of(context)?;
    Some(DatabaseFile { database, is_clustered: slot(database).is_clustered.load(Ordering::Relaxed) })
}

/// Returns this process's libtdb context for `database`, together with a description of the database's file.
/// Returns `None` if this process has not opened the database.
pub(crate) fn context_of(database: Database) -> Option<(*mut Context, DatabaseFile)> {
    let context = slot(database).context.load(Ordering::Relaxed);
    file_of(context).map(|file| (context, file))
}

/// Reads the value of a record, without CTDB's header. If this process has not opened the database, the
/// record counts as missing, because the process cannot have stored anything there.
pub(crate) fn stored(database: Database, key: &[u8]) -> Result<Option<Vec<u8>>, TdbError> {
    let Some((context, file)) = context_of(database) else { return Ok(None) };
    // SAFETY: the table holds open contexts only.
    let Some(mut value) = unsafe { libtdb::fetch(context, key) }? else { return Ok(None) };
    let header_len = file.value_offset(&value).min(value.len());
    value.drain(..header_len);
    // Under CTDB, a record with nothing after its header counts as missing.
    Ok(if file.is_clustered && value.is_empty() { None } else { Some(value) })
}

/// Records that `context` is the open context of `file`. The caller must first call [`forget`] with the same
/// pointer, because the table may have a stale entry for it: libtdb can close a context without the shim
/// noticing, and malloc can then reuse the address.
pub(crate) fn remember(file: DatabaseFile, context: *mut Context) {
    let slot = slot(file.database);
    slot.refused.store(0, Ordering::Relaxed);
    slot.is_clustered.store(file.is_clustered, Ordering::Relaxed);
    slot.context.store(context, Ordering::Relaxed);
}

/// Removes a closed context.
pub(crate) fn forget(context: *mut Context) {
    if let Some(database) = database_of(context) {
        slot(database).context.store(ptr::null_mut(), Ordering::Relaxed);
    }
}

/// Sets the value that [`refused`] returns: the error if the shim refused the call, or `None` if it passed
/// the call to libtdb.
pub(crate) fn set_refused(database: Database, error: Option<TdbError>) {
    slot(database).refused.store(error.map_or(0, |error| error as u8), Ordering::Relaxed);
}

/// The error of the last call on this database, if the shim refused that call.
pub(crate) fn refused(database: Database) -> Option<TdbError> {
    TdbError::from_wire(slot(database).refused.load(Ordering::Relaxed))
}

fn slot(database: Database) -> &'static Slot {
    &SLOTS[database as usize]
}
