//! The types of libtdb's ABI, and the real functions behind the interposed ones.

use std::ffi::{c_char, c_int, c_void};

use shim_protocol::TdbError;

use super::real;
use super::status::Status;

/// An open database (`TDB_CONTEXT`); opaque.
#[repr(C)]
pub(crate) struct Context {
    opaque: [u8; 0],
}

/// `TDB_DATA`: a key or value, passed by value. Who owns the bytes depends on the function.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Data {
    pub(crate) dptr: *mut u8,
    pub(crate) dsize: usize,
}

impl Data {
    /// Borrows bytes for a call of libtdb. The pointer is mutable only because the C declaration lacks
    /// `const`; libtdb does not write through it.
    pub(crate) fn from_slice(bytes: &[u8]) -> Self {
        Self { dptr: bytes.as_ptr().cast_mut(), dsize: bytes.len() }
    }

    /// # Safety
    ///
    /// `dptr` is null, or points to `dsize` readable bytes that do not change during `'a`.
    pub(crate) unsafe fn as_slice<'a>(self) -> &'a [u8] {
        if self.dptr.is_null() {
            return &[];
        }
        // SAFETY: the caller upholds this function's safety contract.
        unsafe { std::slice::from_raw_parts(self.dptr, self.dsize) }
    }
}

/// The callback of `tdb_parse_record`.
pub(crate) type Parser = unsafe extern "C" fn(key: Data, data: Data, private_data: *mut c_void) -> c_int;

real! {
    fn tdb_open_ex(
        name: *const c_char, hash_size: c_int, tdb_flags: c_int, open_flags: c_int, mode: libc::mode_t,
        log_ctx: *const c_void, hash_fn: *const c_void
    ) -> *mut Context;
    fn tdb_reopen_all(parent_lives_long: c_int) -> c_int;
    fn tdb_get_seqnum(tdb: *mut Context) -> c_int;
    fn tdb_close(tdb: *mut Context) -> c_int;
    fn tdb_store(tdb: *mut Context, key: Data, dbuf: Data, flag: c_int) -> c_int;
    fn tdb_storev(tdb: *mut Context, key: Data, dbufs: *const Data, num_dbufs: c_int, flag: c_int) -> c_int;
    fn tdb_delete(tdb: *mut Context, key: Data) -> c_int;
    fn tdb_error(tdb: *mut Context) -> c_int;
    fn tdb_parse_record(tdb: *mut Context, key: Data, parser: Parser, private_data: *mut c_void) -> c_int;
    fn tdb_fetch(tdb: *mut Context, key: Data) -> Data;
    fn tdb_chainlock(tdb: *mut Context, key: Data) -> c_int;
    fn tdb_chainunlock(tdb: *mut Context, key: Data) -> c_int;
    fn tdb_jenkins_hash(key: &mut Data) -> u32;
    fn map_nt_error_from_tdb(error: c_int) -> Status;
}

/// Fetches a stored record, bypassing the interposed functions.
///
/// # Safety
///
/// `tdb` is an open database.
pub(crate) unsafe fn fetch(tdb: *mut Context, key: &[u8]) -> Result<Option<Vec<u8>>, TdbError> {
    // SAFETY: the caller upholds this function's safety contract.
    let fetched = unsafe { tdb_fetch(tdb, Data::from_slice(key)) };
    if fetched.dptr.is_null() {
        // SAFETY: the caller upholds this function's safety contract.
        let error = unsafe { tdb_error(tdb) };
        return match u8::try_from(error).ok().and_then(TdbError::from_wire) {
            None | Some(TdbError::NoExist) => Ok(None),
            Some(error) => Err(error),
        };
    }
    // SAFETY: `fetched.dptr` points to `fetched.dsize` bytes that `tdb_fetch` has allocated with malloc. This
    // function now owns that buffer.
    let value = unsafe { fetched.as_slice() }.to_vec();
    // SAFETY: the buffer comes from malloc, and is not used again.
    unsafe { libc::free(fetched.dptr.cast()) };
    Ok(Some(value))
}
