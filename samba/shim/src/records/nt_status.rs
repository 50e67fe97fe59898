//! Returns the right status to a client whose claim was refused.
//!
//! A claim begins with a store of the open's record. If that store is refused, the client gets the status to
//! which Samba maps libtdb's error. But Samba maps no such error to STATUS_OBJECT_NAME_NOT_FOUND, which the
//! client expects for an open that does not exist (MS-SMB2 3.3.5.9.7 and 3.3.5.9.12). No error maps to
//! STATUS_FILE_NOT_AVAILABLE either, the only status after which Windows retries a CREATE.
//!
//! Samba maps all these errors with `map_nt_error_from_tdb`, which is in a separate library and can be
//! interposed. Its signature has not changed since 4.0.

use std::ffi::c_int;

use shim_protocol::{Database, TdbError};

use crate::abi::status::{FILE_NOT_AVAILABLE, OBJECT_NAME_NOT_FOUND};
use crate::abi::{databases, libtdb};

/// Maps a refused claim to OBJECT_NAME_NOT_FOUND or FILE_NOT_AVAILABLE, and other errors as Samba does.
#[unsafe(no_mangle)]
extern "C" fn map_nt_error_from_tdb(error: c_int) -> u32 {
    let database = Database::OpenGlobal;
    let Some(refusal) = databases::refused(database).filter(|refusal| *refusal as c_int == error) else {
        // SAFETY: the function accepts any error number.
        return unsafe { libtdb::map_nt_error_from_tdb(error) };
    };
    // Clear the refusal, because the next error with this number may come from libtdb itself.
    databases::set_refused(database, None);
    if refusal == TdbError::NoExist { OBJECT_NAME_NOT_FOUND } else { FILE_NOT_AVAILABLE }
}
