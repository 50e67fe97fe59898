//! The differences between Samba versions that matter to this library.

use std::ffi::{CStr, c_char, c_int};
use std::mem;
use std::sync::OnceLock;

/// One minor version of Samba.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// `SMB_VFS_INTERFACE_VERSION`.
    pub(crate) vfs_interface: c_int,
    /// The offset of `stat_info` in a decoded `struct vfs_default_durable_cookie`.
    pub(crate) cookie_stat_at: usize,
    /// Whether `struct stat_ex` has the member `cached_dos_attributes`.
    pub(crate) caches_dos_attributes: bool,
    /// The offset of `fsp_name` in `struct files_struct`.
    pub(crate) fsp_name_at: usize,
    /// Whether `fsp_flags` has the two bits for the delayed update of the write time.
    pub(crate) delays_write_time: bool,
    /// Whether Samba fails to close the file when a CREATE cannot store the open's record.
    pub(crate) leaves_refused_file_open: bool,
    /// Whether a connection without a client is made by `create_conn_struct_chdir`.
    pub(crate) wraps_connections: bool,
}

const V4_17: Version = Version {
    vfs_interface: 47,
    cookie_stat_at: 88,
    caches_dos_attributes: false,
    fsp_name_at: 208,
    delays_write_time: true,
    leaves_refused_file_open: true,
    wraps_connections: false,
};
const V4_19: Version =
    Version { vfs_interface: 49, caches_dos_attributes: true, leaves_refused_file_open: false, ..V4_17 };
const V4_22: Version = Version { vfs_interface: 50, fsp_name_at: 200, ..V4_19 };
const V4_25: Version = Version {
    vfs_interface: 53,
    cookie_stat_at: 80,
    fsp_name_at: 192,
    delays_write_time: false,
    wraps_connections: true,
    ..V4_22
};

impl Version {
    /// The version that runs here, if it is known.
    pub(crate) fn known() -> Option<&'static Self> {
        static CURRENT: OnceLock<Option<Version>> = OnceLock::new();
        CURRENT.get_or_init(|| Self::named(name())).as_ref()
    }

    /// The running version, for code that only the VFS module calls. The module needs a known version.
    pub(crate) fn current() -> &'static Self {
        Self::known().unwrap_or(&V4_17)
    }

    fn named(name: &CStr) -> Option<Self> {
        let mut numbers = name.to_str().ok()?.split('.');
        match (numbers.next()?, numbers.next()?) {
            ("4", "17") => Some(V4_17),
            ("4", "19" | "20" | "21") => Some(V4_19),
            ("4", "22") => Some(V4_22),
            ("4", "25") => Some(V4_25),
            _ => None,
        }
    }
}

/// The version string of the running Samba. Empty if this program is not part of Samba.
pub(crate) fn name() -> &'static CStr {
    // SAFETY: takes a C string.
    let function = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"samba_version_string".as_ptr()) };
    if function.is_null() {
        return c"";
    }
    // SAFETY: Samba's function of this name takes nothing and returns a C string that is never freed.
    unsafe {
        let function: unsafe extern "C" fn() -> *const c_char = mem::transmute(function);
        CStr::from_ptr(function())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_told_apart() {
        assert_eq!(Version::named(c"4.17.12-Debian"), Some(V4_17));
        assert_eq!(Version::named(c"4.19.5-Ubuntu"), Some(V4_19));
        assert_eq!(Version::named(c"4.21.3"), Some(V4_19));
        assert_eq!(Version::named(c"4.22.6-Debian-4.22.6+dfsg"), Some(V4_22));
        assert_eq!(Version::named(c"4.25.1"), Some(V4_25));
        for unknown in [c"", c"4", c"4.18.0", c"4.170.1", c"5.17.0"] {
            assert_eq!(Version::named(unknown), None);
        }
    }
}
