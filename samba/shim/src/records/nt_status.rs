//! Returns the right status to a client whose claim was refused.
//!
//! A claim begins with a store of the open's record. If that store is refused, the client gets the status to
//! which Samba maps libtdb's error. But Samba maps no such error to STATUS_OBJECT_NAME_NOT_FOUND, which the
//! client expects for an open that does not exist (MS-SMB2 3.3.5.9.7 and 3.3.5.9.12). Nor to
//! STATUS_FILE_NOT_AVAILABLE, the only status after which Windows retries a CREATE.
//!
//! Samba maps all these errors with one function of another of its libraries. Its signature has not changed
//! since 4.0.

use std::ffi::c_int;

use frame::{Database, TdbError};

use crate::abi::status::{FILE_NOT_AVAILABLE, OBJECT_NAME_NOT_FOUND};
use crate::abi::{databases, libtdb};

/// Maps the error of a refused claim to one of these, and all others as Samba does.
#[unsafe(no_mangle)]
extern "C" fn map_nt_error_from_tdb(error: c_int) -> u32 {
    let database = Database::OpenGlobal;
    let Some(refusal) = databases::refused(database).filter(|refusal| *refusal as c_int == error) else {
        // SAFETY: it takes any number.
        return unsafe { libtdb::map_nt_error_from_tdb(error) };
    };
    // Reset, because the next such error may come from libtdb.
    databases::set_refused(database, None);
    if refusal == TdbError::NoExist { OBJECT_NAME_NOT_FOUND } else { FILE_NOT_AVAILABLE }
}
