//! The ABI of Samba and its libraries: types, and the real functions. This layer contains no policy.

#![expect(unsafe_code, reason = "Samba is a C program")]

pub(crate) mod bindings;
pub(crate) mod cookie;
pub(crate) mod databases;
pub(crate) mod interfaces;
pub(crate) mod kept;
mod layout;
pub(crate) mod libtdb;
pub(crate) mod release;
pub(crate) mod server_connection;
pub(crate) mod smbd;
pub(crate) mod symbols;
pub(crate) mod syslog;
pub(crate) mod tevent;
pub(crate) mod token;
pub(crate) mod version;
pub(crate) mod vfs;

use std::ffi::{c_int, c_void};

pub(crate) use self::symbols::real;

/// A pointer that this library never dereferences.
pub(crate) type Opaque = *mut c_void;

/// Samba's `NTSTATUS`, and the values that this library uses (MS-ERREF 2.3.1).
pub(crate) mod status {
    pub(crate) type Status = u32;

    pub(crate) const SUCCESS: Status = 0;
    pub(crate) const INVALID_PARAMETER: Status = 0xC000_000D;
    pub(crate) const ACCESS_DENIED: Status = 0xC000_0022;
    pub(crate) const OBJECT_NAME_NOT_FOUND: Status = 0xC000_0034;
    pub(crate) const OBJECT_PATH_NOT_FOUND: Status = 0xC000_003A;
    pub(crate) const SHARING_VIOLATION: Status = 0xC000_0043;
    pub(crate) const DELETE_PENDING: Status = 0xC000_0056;
    pub(crate) const NO_SUCH_USER: Status = 0xC000_0064;
    pub(crate) const BAD_NETWORK_NAME: Status = 0xC000_00CC;
    pub(crate) const INTERNAL_ERROR: Status = 0xC000_00E5;
    pub(crate) const UNEXPECTED_IO_ERROR: Status = 0xC000_00E9;
    pub(crate) const TOO_MANY_OPENED_FILES: Status = 0xC000_011F;
    pub(crate) const CANNOT_DELETE: Status = 0xC000_0121;
    pub(crate) const NOT_FOUND: Status = 0xC000_0225;
    pub(crate) const FILE_NOT_AVAILABLE: Status = 0xC000_0467;
    pub(crate) const SHARE_UNAVAILABLE: Status = 0xC000_0480;

    /// Turns a status into a result.
    pub(crate) fn checked(status: Status) -> Result<(), Status> {
        if status == SUCCESS { Ok(()) } else { Err(status) }
    }
}

/// The `errno` of this thread.
pub(crate) fn errno() -> c_int {
    // SAFETY: `__errno_location` returns the address of this thread's errno.
    unsafe { *libc::__errno_location() }
}

pub(crate) fn set_errno(errno: c_int) {
    // SAFETY: `__errno_location` returns the address of this thread's errno.
    unsafe { *libc::__errno_location() = errno };
}

/// Runs `action` and restores errno.
pub(crate) fn keeping_errno<R>(action: impl FnOnce() -> R) -> R {
    let before = errno();
    let result = action();
    set_errno(before);
    result
}
