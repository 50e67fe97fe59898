//! The ABI of Samba and its libraries: types, and the real functions. This layer contains no policy.
//!
//! The functions are looked up at their first use and not when this library is loaded, because their
//! libraries may not be loaded yet at that time.

#![expect(unsafe_code, reason = "Samba is a C program")]

pub(crate) mod bindings;
pub(crate) mod cookie;
pub(crate) mod databases;
mod layout;
pub(crate) mod libtdb;
pub(crate) mod release;
pub(crate) mod smbd;
pub(crate) mod syslog;
pub(crate) mod tevent;
pub(crate) mod token;
pub(crate) mod version;
pub(crate) mod vfs;

use std::ffi::{CStr, c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicPtr, Ordering};

use self::syslog::Problem;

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
    pub(crate) const FILE_NOT_AVAILABLE: Status = 0xC000_0467;
    pub(crate) const SHARE_UNAVAILABLE: Status = 0xC000_0480;

    /// Turns a status into a result.
    pub(crate) fn checked(status: Status) -> Result<(), Status> {
        if status == SUCCESS { Ok(()) } else { Err(status) }
    }
}

/// The `errno` of this thread.
pub(crate) fn errno() -> c_int {
    // SAFETY: the address of the thread's own errno.
    unsafe { *libc::__errno_location() }
}

pub(crate) fn set_errno(errno: c_int) {
    // SAFETY: the address of the thread's own errno.
    unsafe { *libc::__errno_location() = errno };
}

/// Runs `action` and restores errno.
pub(crate) fn keeping_errno<R>(action: impl FnOnce() -> R) -> R {
    let before = errno();
    let result = action();
    set_errno(before);
    result
}

/// A function or variable that is looked up at its first use.
pub(crate) struct Symbol {
    /// The symbol's names in the different Samba versions, each NUL-terminated.
    names: &'static [&'static str],
    address: AtomicPtr<c_void>,
}

impl Symbol {
    pub(crate) const fn new(names: &'static [&'static str]) -> Self {
        Self { names, address: AtomicPtr::new(ptr::null_mut()) }
    }

    pub(crate) fn address(&self) -> *mut c_void {
        let known = self.address.load(Ordering::Relaxed);
        if !known.is_null() {
            return known;
        }
        // SAFETY: both take C strings. The handle from RTLD_NOLOAD is never closed, so libtdb stays loaded.
        let find = |name: &CStr| unsafe {
            let next = libc::dlsym(libc::RTLD_NEXT, name.as_ptr());
            if next.is_null() {
                // libtdb was loaded later, with its own scope.
                let libtdb = libc::dlopen(c"libtdb.so.1".as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD);
                if libtdb.is_null() { ptr::null_mut() } else { libc::dlsym(libtdb, name.as_ptr()) }
            } else {
                next
            }
        };
        let names = self.names.iter().filter_map(|name| CStr::from_bytes_with_nul(name.as_bytes()).ok());
        let found = names.map(find).find(|address| !address.is_null()).unwrap_or(ptr::null_mut());
        if found.is_null() {
            Problem::NoFunction.log_once();
        }
        self.address.store(found, Ordering::Relaxed);
        found
    }
}

/// Defines a wrapper for a real function from its C signature. `else` gives the result if the function is
/// missing, and `or` gives its name in older versions.
macro_rules! real {
    ($(fn $name:ident $(or $former:ident)? ($($argument:ident: $type:ty),*) -> $result:ty, else $missing:expr;)*) => {$(
        /// # Safety
        ///
        /// As for the function of this name in its library.
        #[allow(non_snake_case, reason = "it is Samba's name")]
        #[allow(clippy::too_many_arguments, reason = "one of Samba's functions has so many")]
        #[allow(clippy::unused_unit, reason = "some of Samba's functions return nothing")]
        pub(crate) unsafe fn $name($($argument: $type),*) -> $result {
            static SYMBOL: $crate::abi::Symbol =
                $crate::abi::Symbol::new(&[concat!(stringify!($name), "\0") $(, concat!(stringify!($former), "\0"))?]);
            let address = SYMBOL.address();
            if address.is_null() {
                return $missing;
            }
            // SAFETY: the symbol has this signature in its library's ABI. The caller promises the rest.
            unsafe {
                let function: unsafe extern "C" fn($($type),*) -> $result = std::mem::transmute(address);
                function($($argument),*)
            }
        }
    )*};
}
pub(crate) use real;
