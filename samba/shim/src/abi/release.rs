//! The row of the table of versions that the running Samba names. `version` checks whether the row is right.

use std::ffi::{CStr, c_char};
use std::sync::OnceLock;

use frame::Release;

use super::real;

real! {
    fn samba_version_string() -> *const c_char;
}

/// The version of the running Samba. Empty if it does not say.
pub(super) fn name() -> String {
    if !samba_version_string::SYMBOL.exists() {
        return String::new();
    }
    // SAFETY: takes nothing, and returns a C string that is never freed.
    unsafe { CStr::from_ptr(samba_version_string()) }.to_string_lossy().into_owned()
}

/// That row, for code that only the VFS module calls. The module is registered only if the row is right.
pub(crate) fn current() -> &'static Release {
    static CURRENT: OnceLock<&Release> = OnceLock::new();
    CURRENT.get_or_init(|| Release::named(&name()).unwrap_or(&Release::ALL[0]))
}
