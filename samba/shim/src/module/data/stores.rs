//! Tells the process which records Samba stores, so that it can defer their reports.

use shim_core::{Event, FileId, Verdict};
use shim_protocol::{Database, Record, Reply, Request};

use super::driver;

/// Whether Samba may store a value without waiting for the sidecar, which gets it in a deferred report.
pub(crate) fn postpones(database: Database, key: &[u8], value: impl FnOnce() -> Option<Vec<u8>>) -> bool {
    if !driver::query(|process| process.may_postpone(database, key)) {
        return database == Database::Locking && driver::query(|process| process.has_deferred(key, value));
    }
    let stores = |value| Event::Stores(Record { database, key: key.to_vec(), value: Some(value) });
    value().map(stores).and_then(driver::run) == Some(Verdict::Postponed)
}

pub(crate) fn before_record_changes(database: Database, key: &[u8]) {
    driver::run(Event::ChangesRecord { database, key });
}

/// Like [`crate::connection::ask`], for the request that reports a new durable open.
pub(crate) fn grant(open: u32, request: Request, records: Vec<Record>) -> Option<Reply> {
    match driver::run(Event::StoresNewOpen { open, request, records }) {
        Some(Verdict::Reply(reply)) => Some(reply),
        _ => None,
    }
}

/// See [`shim_core::Process::closes_only_open`]. `key` is the file's key in `locking.tdb`.
pub(crate) fn closes_only_open(key: &[u8]) -> bool {
    FileId::of_key(key).is_some_and(|file| driver::query(|process| process.closes_only_open(file)))
}

/// Notes that this process breaks the leases of a file.
pub(crate) fn note_break(file: FileId) {
    driver::run(Event::Breaks(file));
}
