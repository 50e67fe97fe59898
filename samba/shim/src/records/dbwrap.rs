//! Hides parts of records from Samba, where they would make it refuse a client that has lost its connection.
//!
//! Samba's `dbwrap` lies above libtdb and above CTDB's headers, so the functions here see bare values.
//!
//! - Samba neither keeps nor gives back a durable handle if its file has a byte-range lock of another handle,
//!   and 4.25.1 crashes in such a reclaim. Windows Server considers only the handle's own locks (MS-SMB2
//!   3.3.7.1). So Samba is shown only those, and the others are added again when it stores the record.
//! - Samba 4.25 refuses a replayed CREATE if its replay cache has an entry that a dead process left behind.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int};
use std::slice;

use super::concern::version_and_locks;
use crate::abi::Opaque;
use crate::abi::libtdb::Data;
use crate::abi::status::{NOT_FOUND, SUCCESS, Status};
use crate::module::lock_view::{VIEW, View};
use crate::{module, self_fence};

type Parser = unsafe extern "C" fn(key: Data, value: Data, private_data: Opaque);

mod real {
    use super::*;

    crate::abi::real! {
        fn dbwrap_name(database: Opaque) -> *const c_char;
        fn dbwrap_parse_record(database: Opaque, key: Data, parser: Parser, private_data: Opaque) -> Status;
        fn dbwrap_record_get_db(record: Opaque) -> Opaque;
        fn dbwrap_record_get_key(record: Opaque) -> Data;
        fn dbwrap_record_get_value(record: Opaque) -> Data;
        fn dbwrap_record_storev(record: Opaque, pieces: *const Data, count: c_int, flags: c_int) -> Status;
    }
}

thread_local! {
    /// The value that Samba was shown last. Samba copies it at once.
    static SHOWN: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Splits a record of `brlock.tdb` into a record with the locks of `open`, and the other locks.
fn split(value: &[u8], open: u32) -> Option<(Vec<u8>, Vec<u8>)> {
    let lock_len = self_fence::page()?.lock_len()?;
    let (version, locks) = version_and_locks(lock_len, value);
    let (own, others): (Vec<_>, Vec<_>) =
        locks.chunks(lock_len).partition(|lock| lock.starts_with(&u64::from(open).to_ne_bytes()));
    Some((if own.is_empty() { Vec::new() } else { [version, &own.concat()].concat() }, others.concat()))
}

/// Notes that Samba reads the locks `value`. Returns what it sees instead, if that differs.
fn shown_of(value: &[u8]) -> Option<Data> {
    let View::NextOwn { open, needs_own } = VIEW.replace(View::All) else { return None };
    let (own, others) = split(value, open)?;
    if others.is_empty() || (needs_own && own.is_empty()) {
        return None;
    }
    VIEW.set(View::Own(open));
    let shown = Data::from_slice(&own);
    SHOWN.set(own);
    Some(shown)
}

/// # Safety
///
/// `database` is a `struct db_context`.
unsafe fn is_named(database: Opaque, name: &str) -> bool {
    // SAFETY: the caller upholds this function's safety contract. The name is null or a C string.
    unsafe {
        let found = real::dbwrap_name(database);
        !found.is_null() && CStr::from_ptr(found).to_bytes().ends_with(name.as_bytes())
    }
}

/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn dbwrap_parse_record(
    database: Opaque,
    key: Data,
    parser: Parser,
    private_data: Opaque,
) -> Status {
    unsafe extern "C" fn copy(_: Data, value: Data, to: Opaque) {
        // SAFETY: `to` is the vector below, and the value is readable during the call.
        unsafe { *to.cast::<Vec<u8>>() = value.as_slice().to_vec() };
    }
    // SAFETY: the caller's arguments are passed through. A parser may use its value only during the call.
    unsafe {
        if !matches!(VIEW.get(), View::NextOwn { .. }) || !is_named(database, "brlock.tdb") {
            return real::dbwrap_parse_record(database, key, parser, private_data);
        }
        let mut stored: Vec<u8> = Vec::new();
        let status = real::dbwrap_parse_record(database, key, copy, (&raw mut stored).cast());
        let value = shown_of(&stored).unwrap_or(Data::from_slice(&stored));
        match status {
            SUCCESS if value.dsize == 0 => return NOT_FOUND,
            SUCCESS => parser(key, value, private_data),
            _ => {}
        }
        status
    }
}

/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn dbwrap_record_get_value(record: Opaque) -> Data {
    // SAFETY: the caller's argument is passed through. Key and value live as long as the record.
    unsafe {
        let value = real::dbwrap_record_get_value(record);
        let is_in = |name| is_named(real::dbwrap_record_get_db(record), name);
        if matches!(VIEW.get(), View::NextOwn { .. }) && is_in("brlock.tdb") {
            return shown_of(value.as_slice()).unwrap_or(value);
        }
        let is_abandoned = module::may_be_replay()
            && is_in("smbXsrv_open_global.tdb")
            && module::is_abandoned_attempt(real::dbwrap_record_get_key(record).as_slice(), value.as_slice());
        if is_abandoned { Data::from_slice(&[]) } else { value }
    }
}

/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn dbwrap_record_store(record: Opaque, value: Data, flags: c_int) -> Status {
    // SAFETY: Samba's function makes the same call.
    unsafe { store(record, &[value], flags) }
}

/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn dbwrap_record_storev(
    record: Opaque,
    pieces: *const Data,
    count: c_int,
    flags: c_int,
) -> Status {
    // SAFETY: the caller passes an array of this length.
    unsafe {
        match usize::try_from(count) {
            Ok(len @ 1..) => store(record, slice::from_raw_parts(pieces, len), flags),
            _ => real::dbwrap_record_storev(record, pieces, count, flags),
        }
    }
}

/// Stores a record, together with the locks that Samba has not seen.
///
/// # Safety
///
/// `record` is locked, and the pieces are readable.
unsafe fn store(record: Opaque, pieces: &[Data], flags: c_int) -> Status {
    // SAFETY: the caller upholds this function's safety contract.
    unsafe {
        let store = |pieces: &[Data]| {
            let count = c_int::try_from(pieces.len()).unwrap_or(c_int::MAX);
            real::dbwrap_record_storev(record, pieces.as_ptr(), count, flags)
        };
        match VIEW.get() {
            View::Own(open) if is_named(real::dbwrap_record_get_db(record), "brlock.tdb") => {
                VIEW.set(View::All);
                let Some((_, others)) = split(real::dbwrap_record_get_value(record).as_slice(), open) else {
                    self_fence::end_process()
                };
                store(&[pieces, &[Data::from_slice(&others)]].concat())
            }
            _ => store(pieces),
        }
    }
}
