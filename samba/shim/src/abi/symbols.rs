//! The functions and variables of other libraries that this library uses.
//!
//! Each declaration puts its [`Symbol`] into a dedicated linker section, so that section is a list of all
//! declared symbols. If the running Samba lacks any of them, the shim treats that Samba as an unknown
//! version, and does not register its VFS module.
//!
//! Some code also runs in an unknown version of Samba. That code must check [`Symbol::exists`] before it
//! calls one of Samba's private functions. The check is unnecessary in two cases: the function belongs to the
//! stable ABI of libc, libtdb, libtalloc or libtevent, or the shim is forwarding a call that Samba itself has
//! made.
//!
//! A symbol is not looked up when the shim is loaded, because the library that defines the symbol may be
//! loaded later.

use std::ffi::{CStr, c_void};
use std::ptr::{self, NonNull};
use std::slice;
use std::sync::atomic::{AtomicPtr, Ordering};

use shim_protocol::Release;

use super::syslog;

/// A function or variable of another library. Only `symbol!` makes one.
pub(crate) struct Symbol {
    /// The symbol's names in the different Samba versions, each NUL-terminated, the newest first.
    names: &'static [&'static str],
    is_used_in: fn(&Release) -> bool,
    address: AtomicPtr<c_void>,
}

/// Returns the names of the symbols that the shim needs in Samba version `release`, but cannot find in this
/// process.
pub(super) fn missing(release: &Release) -> Vec<&'static str> {
    let used = declared().iter().filter(|symbol| (symbol.is_used_in)(release));
    let mut names: Vec<_> = used.filter(|symbol| !symbol.exists()).map(Symbol::name).collect();
    names.sort_unstable();
    names
}

fn declared() -> &'static [Symbol] {
    // The linker defines a start and a stop symbol for each section whose name is a valid C identifier.
    unsafe extern "C" {
        #[link_name = "__start_holdfast_symbols"]
        static mut START: [usize; 0];
        #[link_name = "__stop_holdfast_symbols"]
        static mut STOP: [usize; 0];
    }
    let start = (&raw const START).cast::<Symbol>();
    let bytes = (&raw const STOP).addr() - start.addr();
    // SAFETY: the section contains only statics of this type, whose size is a multiple of their alignment.
    unsafe { slice::from_raw_parts(start, bytes / size_of::<Symbol>()) }
}

impl Symbol {
    pub(crate) const fn new(names: &'static [&'static str], is_used_in: fn(&Release) -> bool) -> Self {
        Self { names, is_used_in, address: AtomicPtr::new(ptr::null_mut()) }
    }

    /// Whether this process has the symbol.
    pub(crate) fn exists(&self) -> bool {
        self.find().is_some()
    }

    /// Returns the address of the symbol. If the symbol is missing, this aborts the process, as the dynamic
    /// loader would: no default could safely replace the result of the real function.
    pub(crate) fn address(&self) -> *mut c_void {
        let Some(address) = self.find() else {
            syslog::log_missing_symbol(self.name());
            std::process::abort();
        };
        address.as_ptr()
    }

    fn name(&self) -> &'static str {
        self.names[0].trim_end_matches('\0')
    }

    fn find(&self) -> Option<NonNull<c_void>> {
        if let Some(known) = NonNull::new(self.address.load(Ordering::Relaxed)) {
            return Some(known);
        }
        let found =
            self.names.iter().find_map(|name| look_up(CStr::from_bytes_with_nul(name.as_bytes()).ok()?))?;
        self.address.store(found.as_ptr(), Ordering::Relaxed);
        Some(found)
    }
}

fn look_up(name: &CStr) -> Option<NonNull<c_void>> {
    // SAFETY: `dlsym` and `dlopen` get C strings. The handle from RTLD_NOLOAD is never closed, so the library
    // stays loaded.
    unsafe {
        NonNull::new(libc::dlsym(libc::RTLD_NEXT, name.as_ptr())).or_else(|| {
            // Fall back to searching these libraries directly. The program may have loaded them with `dlopen`
            // in a local scope, which RTLD_NEXT does not search.
            [c"libtdb.so.1", c"libgnutls.so.30"].into_iter().find_map(|library| {
                let library = libc::dlopen(library.as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD);
                NonNull::new(libc::dlsym(NonNull::new(library)?.as_ptr(), name.as_ptr()))
            })
        })
    }
}

/// Declares a symbol as `NAME::SYMBOL`. An `or` clause gives the symbol's name in older versions of Samba. An
/// `if` clause restricts the symbol to some versions.
macro_rules! symbol {
    ($name:ident $(or $former:ident)?) => {
        $crate::abi::symbols::symbol!($name $(or $former)?, if |_| true);
    };
    ($name:ident $(or $former:ident)?, if $is_used_in:expr) => {
        #[allow(non_snake_case, reason = "it is Samba's name")]
        pub(crate) mod $name {
            #[used]
            #[unsafe(link_section = "holdfast_symbols")]
            pub(crate) static SYMBOL: $crate::abi::symbols::Symbol = $crate::abi::symbols::Symbol::new(
                &[concat!(stringify!($name), "\0") $(, concat!(stringify!($former), "\0"))?],
                $is_used_in,
            );
        }
    };
}
pub(crate) use symbol;

/// Given the signature of a C function in another library, defines a Rust wrapper that looks the function up
/// and calls it. An `or` clause gives the function's name in older versions of Samba, and an `if` clause
/// restricts the function to some versions.
macro_rules! real {
    ($(
        fn $name:ident $(or $former:ident)? ($($argument:ident: $type:ty),*) -> $result:ty
        $(, if $is_used_in:expr)?;
    )*) => {$(
        $crate::abi::symbols::symbol!($name $(or $former)? $(, if $is_used_in)?);

        /// # Safety
        ///
        /// The caller must meet the requirements of the C function of the same name.
        #[allow(non_snake_case, reason = "it is Samba's name")]
        #[allow(clippy::too_many_arguments, reason = "one of Samba's functions has so many")]
        #[allow(clippy::unused_unit, reason = "some of Samba's functions return nothing")]
        pub(crate) unsafe fn $name($($argument: $type),*) -> $result {
            let address = $name::SYMBOL.address();
            // SAFETY: the symbol has this signature in its library's ABI. The caller meets the function's
            // other requirements.
            unsafe {
                let function: unsafe extern "C" fn($($type),*) -> $result = std::mem::transmute(address);
                function($($argument),*)
            }
        }
    )*};
}
pub(crate) use real;

#[cfg(test)]
mod tests {
    use super::*;

    /// The test program links the C library but none of Samba's, so all of Samba's symbols are missing.
    #[test]
    fn each_declared_symbol_is_checked_in_the_versions_that_use_it() {
        for release in Release::ALL {
            let missing = missing(release);
            for name in ["lp_widelinks", "current_user", "smb_vfs_call_fchmod", "messaging_ctdb_send"] {
                assert!(missing.contains(&name), "{name} is not checked in {release}");
            }
            assert!(!missing.contains(&"listen"));
            assert_eq!(missing.contains(&"smb_vfs_call_rename_stream"), release.minor >= 24);
            assert_eq!(missing.contains(&"create_conn_struct_tos_cwd"), release.minor < 25);
        }
    }
}
