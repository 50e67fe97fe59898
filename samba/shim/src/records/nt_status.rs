//! Returns the right status to a client whose claim was refused: the open does not exist.
//!
//! A claim begins with a store of the open's record. If that store is refused, the client gets the status to
//! which Samba maps libtdb's error. But Samba maps no such error to STATUS_OBJECT_NAME_NOT_FOUND, which the
//! client expects (MS-SMB2 3.3.5.9.7 and 3.3.5.9.12).
//!
//! Samba maps all these errors with one function of another of its libraries. Its signature has not changed
//! since 4.0.

use std::ffi::c_int;

use frame::{Database, TdbError};

use crate::abi::status::OBJECT_NAME_NOT_FOUND;
use crate::abi::{databases, libtdb};

/// Maps the error of a refused claim to this status, and all others as Samba does.
#[unsafe(no_mangle)]
extern "C" fn map_nt_error_from_tdb(error: c_int) -> u32 {
    let database = Database::OpenGlobal;
    if error == TdbError::NoExist as c_int && databases::refused(database) == Some(TdbError::NoExist) {
        // Reset, because the next such error may come from libtdb.
        databases::set_refused(database, None);
        return OBJECT_NAME_NOT_FOUND;
    }
    // SAFETY: it takes any number.
    unsafe { libtdb::map_nt_error_from_tdb(error) }
}
