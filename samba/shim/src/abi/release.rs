//! Finds the running Samba in the table of known versions, by its version string. The module `version` checks
//! that Samba's structures really match that entry.

use std::ffi::{CStr, c_char};
use std::sync::OnceLock;

use shim_protocol::Release;

use super::real;

real! {
    fn samba_version_string() -> *const c_char;
}

/// Returns the version string of the running Samba, or an empty string if Samba does not export it.
pub(super) fn name() -> String {
    if !samba_version_string::SYMBOL.exists() {
        return String::new();
    }
    // SAFETY: the function takes no arguments, and returns a C string that is never freed.
    unsafe { CStr::from_ptr(samba_version_string()) }.to_string_lossy().into_owned()
}

/// Returns the running Samba's entry in the table of versions. Call this only from code that runs in a known
/// Samba, such as the VFS module: for an unknown version, it returns the oldest entry.
pub(crate) fn current() -> &'static Release {
    static CURRENT: OnceLock<&Release> = OnceLock::new();
    CURRENT.get_or_init(|| Release::named(&name()).unwrap_or(&Release::ALL[0]))
}
