//! Gives a client the right NT status when its claim is refused. A *claim* is the first step of reclaiming a
//! durable handle, in which the cluster assigns the open to this node.
//!
//! A claim begins when Samba stores the open's record. If the shim refuses that store, Samba maps the libtdb
//! error to an NT status and sends that to the client. But Samba's mapping never produces the two statuses
//! that are needed here. One is STATUS_OBJECT_NAME_NOT_FOUND, which the client expects if the open does not
//! exist (MS-SMB2 3.3.5.9.7 and 3.3.5.9.12). The other is STATUS_FILE_NOT_AVAILABLE, which is the only status
//! after which Windows retries a CREATE.
//!
//! Samba maps all these errors with `map_nt_error_from_tdb`, which is in a separate library and can be
//! interposed. Its signature has not changed since 4.0.

use std::ffi::c_int;

use shim_protocol::{Database, TdbError};

use crate::abi::status::{FILE_NOT_AVAILABLE, OBJECT_NAME_NOT_FOUND};
use crate::abi::{databases, libtdb};

/// Maps a libtdb error to an NT status. If the error is the shim's refusal of a claim (the first step of a
/// reclaim), the result is OBJECT_NAME_NOT_FOUND or FILE_NOT_AVAILABLE. Other errors are mapped by Samba's
/// own function.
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
