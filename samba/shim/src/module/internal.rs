//! Files that the shim opens for itself, through the modules of a share.

use std::ffi::{CStr, CString, c_int};
use std::ptr;

use shim_core::CURRENT;

use crate::abi::errno;
use crate::abi::smbd::{self, Conn, FileId, Fsp, Name};
use crate::abi::status::{self, Status};
use crate::abi::tevent::Frame;
use crate::abi::vfs::{self, OpenHow};

pub(super) fn id_of(conn: Conn, path: &CStr) -> Option<FileId> {
    let frame = Frame::new();
    conn.find(&frame, path).ok().map(|(_, fsp)| fsp.file_id())
}

pub(super) fn as_root<T>(call: impl FnOnce() -> T) -> T {
    // SAFETY: `become_root` and `unbecome_root` take no arguments, and are called as a pair.
    unsafe {
        smbd::become_root();
        let result = call();
        smbd::unbecome_root();
        result
    }
}

/// Opens `name` for a sync. Retries as root on EACCES, because a user may have write but no read access.
pub(super) fn open<'a>(conn: Conn<'a>, directory: &CStr, name: &CStr) -> Result<Opened<'a>, c_int> {
    let for_reading = || open_with(conn, directory, name, libc::O_RDONLY);
    match for_reading() {
        Err(libc::EACCES) => as_root(for_reading),
        opened => opened,
    }
}

/// Opens `name` in `directory` through the share's modules. `access` contains flags of open(2).
pub(super) fn open_with<'a>(
    conn: Conn<'a>,
    directory: &CStr,
    name: &CStr,
    access: c_int,
) -> Result<Opened<'a>, c_int> {
    let frame = Frame::new();
    let (directory_name, directory_fsp) = conn.find(&frame, directory).map_err(errno_of)?;
    let (path, kind) = match name == CURRENT {
        true => (Some(directory_name), libc::O_DIRECTORY),
        false => {
            let path = CString::new([directory.to_bytes(), b"/", name.to_bytes()].concat());
            (Name::new(&frame, &path.unwrap_or_default()), libc::O_NOFOLLOW | libc::O_NONBLOCK)
        }
    };
    let (path, name) = path.zip(Name::new(&frame, name)).ok_or(libc::ENOMEM)?;
    open_at(conn, directory_fsp, name, path, access | kind)
}

/// Opens the working directory of the share's modules, which need not be inside the share.
pub(super) fn open_working_directory(conn: Conn<'_>) -> Result<Opened<'_>, c_int> {
    let frame = Frame::new();
    let name = Name::new(&frame, CURRENT).ok_or(libc::ENOMEM)?;
    open_at(conn, conn.working_directory(), name, name, libc::O_RDONLY | libc::O_DIRECTORY)
}

fn errno_of(status: Status) -> c_int {
    match status {
        status::OBJECT_NAME_NOT_FOUND | status::OBJECT_PATH_NOT_FOUND => libc::ENOENT,
        status::ACCESS_DENIED => libc::EACCES,
        status::TOO_MANY_OPENED_FILES => libc::EMFILE,
        _ => libc::EIO,
    }
}

/// Opens `name` relative to the directory `directory_fsp`. Samba records `path` as the new handle's file
/// name.
fn open_at<'a>(
    conn: Conn<'a>,
    directory_fsp: Fsp,
    name: Name,
    path: Name,
    flags: c_int,
) -> Result<Opened<'a>, c_int> {
    let how = OpenHow { flags: flags | libc::O_CLOEXEC, mode: 0, resolve: 0 };
    let mut fsp = None;
    // SAFETY: all arguments are valid. The new handle is freed here unless it is returned.
    unsafe {
        status::checked(smbd::create_internal_fsp(conn, path, &mut fsp)).map_err(errno_of)?;
        let fsp = fsp.ok_or(libc::ENOMEM)?;
        let fd = vfs::smb_vfs_call_openat(conn.top().next(), Some(directory_fsp), name, fsp, &how);
        if fd == -1 {
            let error = errno();
            smbd::file_free(ptr::null_mut(), fsp);
            return Err(error);
        }
        smbd::fsp_set_fd(fsp, fd);
        // Call fstat to fill in the handle's inode number. `kernel_descriptor` needs that number to
        // distinguish a real kernel descriptor from a fake descriptor that a VFS module has returned. A
        // directory needs no fstat, because its inode number was filled in when it was looked up.
        if flags & libc::O_DIRECTORY == 0 {
            vfs::smb_vfs_call_fstat(conn.top().next(), fsp, fsp.name().stat_at().cast_mut().cast());
        }
        Ok(Opened(fsp))
    }
}

/// A handle that the shim has opened. Dropping it closes and frees the handle.
pub(super) struct Opened<'a>(Fsp<'a>);

impl<'a> Opened<'a> {
    /// # Safety
    ///
    /// The handle is that of a value of this type that was never dropped.
    pub(super) unsafe fn again(fsp: Fsp<'a>) -> Self {
        Self(fsp)
    }

    pub(super) fn fsp(&self) -> Fsp<'_> {
        self.0
    }
}

impl Drop for Opened<'_> {
    fn drop(&mut self) {
        // SAFETY: no other code has this handle.
        unsafe {
            smbd::fd_close(self.0);
            smbd::file_free(ptr::null_mut(), self.0);
        }
    }
}
