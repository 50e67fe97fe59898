//! A decoded `struct vfs_default_durable_cookie`. Samba stores this cookie in the record of a durable handle,
//! and uses it to reopen the file when the client reclaims the handle.

use std::ffi::{CStr, c_char, c_int};
use std::marker::PhantomData;
use std::ptr::NonNull;

use super::release;
use super::smbd::{FileId, Stat, StatEnd};
use super::{Opaque, real};

/// NDR_ERR_VALIDATE: a decoded value is invalid.
pub(crate) const NDR_INVALID: c_int = 10;

/// The first members of the cookie, which are the same in all versions of Samba.
#[repr(C)]
struct CookieStart {
    magic: *const c_char,
    version: u32,
    allow_reconnect: u8,
    file: FileId,
    share_path: *const c_char,
    path: *const c_char,
}

/// `struct vfs_default_durable_stat`.
#[repr(C)]
struct CookieStat {
    /// Device, inode, mode, links, user, group, special device and size.
    numbers: [u64; 8],
    times: [libc::timespec; 4],
    end: StatEnd,
}

/// A pointer to a durable cookie that Samba has decoded into a variable on its stack. The pointer is valid
/// until the end of the reclaim for which Samba decoded the cookie.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Cookie<'a>(NonNull<CookieStart>, PhantomData<&'a ()>);

/// The member `durable` of a `struct smbXsrv_open_global`.
#[derive(Clone, Copy)]
pub(crate) struct DurableFlag(*mut [u8; 2]);

impl DurableFlag {
    /// Locates an open's `durable` flag from the address of its `backend_cookie` member, which Samba passes
    /// to `durable_cookie`. In all versions, `durable` is four bytes before `backend_cookie`, and is followed
    /// by either `persistent` or padding.
    pub(crate) fn before(backend_cookie: *mut u8) -> Self {
        Self(backend_cookie.wrapping_sub(4).cast())
    }

    /// Whether the open is a persistent handle.
    ///
    /// # Safety
    ///
    /// Samba must not have freed the open.
    pub(crate) unsafe fn is_persistent(self) -> bool {
        // SAFETY: the caller upholds this function's safety contract.
        super::release::current().layout.has_version_1 && unsafe { (*self.0)[1] } != 0
    }

    /// Makes the open non-durable. Returns false, and changes nothing, if it is persistent or not durable.
    ///
    /// # Safety
    ///
    /// Samba must not have freed the open.
    pub(crate) unsafe fn clear(self) -> bool {
        // SAFETY: the caller upholds this function's safety contract. Both bytes are within the structure.
        let flags = unsafe { &mut *self.0 };
        let is_durable = *flags == [1, 0];
        if is_durable {
            *flags = [0, 0];
        }
        is_durable
    }
}

real! {
    fn ndr_pull_vfs_default_durable_cookie(ndr: Opaque, flags: c_int, cookie: Cookie) -> c_int;
}

impl<'a> Cookie<'a> {
    /// Extends the lifetime of the pointer, so that it can be stored beyond the current call.
    ///
    /// # Safety
    ///
    /// After Samba has freed the cookie, the returned pointer may only be compared with other pointers.
    pub(crate) unsafe fn kept(self) -> Cookie<'static> {
        Cookie(self.0, PhantomData)
    }

    pub(crate) fn file(self) -> FileId {
        // SAFETY: the cookie exists.
        unsafe { (*self.0.as_ptr()).file }
    }

    /// The root of the share in which the open was made.
    pub(crate) fn share_path(self) -> &'a CStr {
        // SAFETY: the cookie exists. Both of its paths are valid strings, because the sidecar has already
        // decoded them successfully.
        unsafe { CStr::from_ptr((*self.0.as_ptr()).share_path) }
    }

    /// The path of the file, relative to the share's root.
    pub(crate) fn path(self) -> &'a CStr {
        // SAFETY: as above.
        unsafe { CStr::from_ptr((*self.0.as_ptr()).path) }
    }

    /// Replaces the path by which Samba reopens the file.
    ///
    /// # Safety
    ///
    /// `path` must live as long as the cookie.
    pub(crate) unsafe fn set_path(self, path: &CStr) {
        // SAFETY: the cookie exists.
        unsafe { (*self.0.as_ptr()).path = path.as_ptr() };
    }

    /// The file's inode number, as the kernel reports it. The file id that [`Self::file`] returns may contain
    /// a different number, because a VFS module can replace it.
    pub(crate) fn inode(self) -> u64 {
        // SAFETY: the cookie exists.
        unsafe { (*self.stat()).numbers[1] }
    }

    /// Overwrites the file metadata saved in the cookie, which Samba compares with the actual file during a
    /// reclaim. The fields of `stat` are converted in the same way as Samba converts them.
    #[allow(clippy::useless_conversion, reason = "the widths depend on the architecture")]
    pub(crate) fn set_stat(self, stat: &Stat) {
        let Stat { device, inode, mode, nlink, uid, gid, rdev, size, .. } = *stat;
        let numbers =
            [device, inode, mode.into(), nlink.into(), uid.into(), gid.into(), rdev, size.cast_unsigned()];
        let times = [stat.atime, stat.mtime, stat.ctime, stat.btime];
        // SAFETY: the cookie exists.
        unsafe { self.stat().write(CookieStat { numbers, times, end: stat.end() }) };
    }

    fn stat(self) -> *mut CookieStat {
        self.0.as_ptr().wrapping_byte_add(release::current().cookie_stat_at).cast()
    }
}

#[cfg(test)]
#[cfg(target_arch = "x86_64")]
mod tests {
    use std::mem::offset_of;

    use super::*;

    /// The expected values come from the structures that Samba generates from `open_files.idl`.
    #[test]
    fn the_cookie_has_the_same_offsets_as_in_samba() {
        assert_eq!((offset_of!(CookieStart, file), offset_of!(CookieStart, path)), (16, 48));
        assert_eq!(size_of::<CookieStat>(), 152);
    }
}
