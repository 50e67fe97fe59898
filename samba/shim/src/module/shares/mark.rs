//! Reads and writes the [mark](shim_protocol::mark) on the root of a share. The sidecar judges it.

use std::ffi::{CStr, OsStr, c_int};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use shim_protocol::mark::{ATTRIBUTE, LEN_MAX, mounted};
use shim_protocol::{Reply, Request};

use crate::abi::smbd::{self, Conn, Fsp};
use crate::abi::{errno, vfs};
use crate::connection;
use crate::module::internal::{self, as_root};

/// The errors of storage that cannot carry a mark, or that does not let root read it.
const NO_MEANS: [c_int; 4] = [libc::EOPNOTSUPP, libc::ENOSYS, libc::EACCES, libc::EPERM];

/// A mark is written and read again. Another cluster may have been faster, hence one more attempt.
const ATTEMPTS: usize = 3;

/// Who asks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// A client's files are about to be used.
    Use,
    /// An empty root gets no mark from a rehearsal, because it may be a bare mount point.
    Rehearsal { is_empty: bool },
}

/// Why the share must not be used.
pub(crate) enum Refusal {
    /// The storage is not this cluster's. The text is for operators.
    Foreign(String),
    /// The mark cannot be read, so nothing is known.
    Unreadable(c_int),
}

#[derive(Clone, Copy)]
enum Root<'a> {
    /// Bypasses the VFS modules, because `xattr_tdb` would keep the mark on this node.
    Mounted(&'a CStr),
    OfModule(Fsp<'a>),
}

/// Checks that the share at `directory` belongs to this cluster, and marks it if it is free. In a share that
/// bypasses the kernel, the root must be the working directory.
pub(crate) fn check(conn: Conn, directory: &CStr, occasion: Occasion) -> Result<(), Refusal> {
    as_root(|| {
        if !conn.bypasses_kernel() {
            // Unlike `.`, this name needs no permission in the directory, which `root_squash` may deny.
            let path = if directory == shim_core::CURRENT { c"/proc/self/cwd" } else { directory };
            return negotiate(conn, Root::Mounted(path), occasion);
        }
        match internal::open_working_directory(conn) {
            Ok(root) => negotiate(conn, Root::OfModule(root.fsp()), occasion),
            Err(error) if NO_MEANS.contains(&error) => Ok(()),
            Err(error) => Err(Refusal::Unreadable(error)),
        }
    })
}

fn negotiate(conn: Conn, root: Root, occasion: Occasion) -> Result<(), Refusal> {
    // SAFETY: the share exists, and its name is a C string.
    let share = unsafe { CStr::from_ptr(smbd::lp_const_servicename(conn.share_number())) };
    let mut obstacle = 0;
    for _ in 0..ATTEMPTS {
        let (inode, found) = match root.read() {
            Ok(read) => read,
            Err(error) if error == libc::EROFS || NO_MEANS.contains(&error) => {
                obstacle = error;
                Default::default()
            }
            Err(error) => return Err(Refusal::Unreadable(error)),
        };
        let is_new = found.is_empty();
        let request = Request::CheckMark {
            share: share.to_bytes().into(),
            inode,
            found,
            replaced: conn.option(c"replaces").to_bytes().into(),
            errno: obstacle.cast_unsigned(),
            is_rehearsal: occasion != Occasion::Use,
        };
        match connection::ask(&request) {
            Some(Reply::Proceed) => break,
            Some(Reply::WriteMark { .. })
                if is_new && occasion == (Occasion::Rehearsal { is_empty: true }) =>
            {
                break;
            }
            Some(Reply::WriteMark { mark }) => {
                let written = root.write(&mark, is_new);
                obstacle = written.err().filter(|error| *error != libc::EEXIST).unwrap_or(0);
            }
            Some(Reply::ForeignStorage { why }) => {
                return Err(Refusal::Foreign(String::from_utf8_lossy(&why).into()));
            }
            _ => return Err(Refusal::Unreadable(libc::EAGAIN)),
        }
    }
    Ok(())
}

impl Root<'_> {
    /// Returns the inode and the mark. Fails with EROFS on a read-only mount, whose mark does not matter
    /// because this node can do no harm there.
    fn read(self) -> Result<(u64, Vec<u8>), c_int> {
        match self {
            Self::Mounted(path) => {
                let inode = inode_if_writable(path)?;
                Ok((inode, mounted::read(as_path(path)).map_err(number)?.unwrap_or_default()))
            }
            Self::OfModule(fsp) => {
                let (next, mut value) = (fsp.conn().top().next(), [0_u8; LEN_MAX]);
                // SAFETY: the name is a C string, the handle is open, and the buffer has this length.
                let len = unsafe {
                    if vfs::smb_vfs_call_fstat(next, fsp, fsp.name().stat_at().cast_mut().cast()) != 0 {
                        return Err(errno());
                    }
                    let buffer = value.as_mut_ptr().cast();
                    vfs::smb_vfs_call_fgetxattr(next, fsp, ATTRIBUTE.as_ptr(), buffer, LEN_MAX)
                };
                let len = match usize::try_from(len).map_err(|_| errno()) {
                    Err(libc::ENODATA | libc::ERANGE) => 0,
                    len => len?,
                };
                Ok((fsp.name().stat().inode, value.get(..len).unwrap_or_default().to_vec()))
            }
        }
    }

    fn write(self, mark: &[u8], is_first: bool) -> Result<(), c_int> {
        match self {
            Self::Mounted(path) => {
                mounted::write(as_path(path), mark, is_first).map_err(number)?;
                // A mark that is lost all the same is written again at the next check.
                _ = File::open(as_path(path)).and_then(|root| root.sync_all());
                Ok(())
            }
            Self::OfModule(fsp) => {
                let (next, flags) = (fsp.conn().top().next(), if is_first { libc::XATTR_CREATE } else { 0 });
                let (name, value) = (ATTRIBUTE.as_ptr(), mark.as_ptr().cast());
                // SAFETY: the name is a C string, the handle is open, and the value has this length.
                let set = unsafe { vfs::smb_vfs_call_fsetxattr(next, fsp, name, value, mark.len(), flags) };
                if set == 0 { Ok(()) } else { Err(errno()) }
            }
        }
    }
}

fn inode_if_writable(path: &CStr) -> Result<u64, c_int> {
    // SAFETY: the path is a C string, and all-zero bytes are a valid `statx`.
    unsafe {
        // `statvfs` would tell too, but can wait for every server of a volume.
        if libc::access(path.as_ptr(), libc::W_OK) != 0 && errno() == libc::EROFS {
            return Err(libc::EROFS);
        }
        let mut stat: libc::statx = std::mem::zeroed();
        // This also makes an NFS client drop the attributes and names that it has cached.
        let (flags, wanted) = (libc::AT_STATX_FORCE_SYNC, libc::STATX_INO | libc::STATX_MODE);
        if libc::statx(libc::AT_FDCWD, path.as_ptr(), flags, wanted, &mut stat) != 0 {
            return Err(errno());
        }
        Ok(stat.stx_ino)
    }
}

fn as_path(path: &CStr) -> &Path {
    OsStr::from_bytes(path.to_bytes()).as_ref()
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn number(error: io::Error) -> c_int {
    error.raw_os_error().unwrap_or(libc::EIO)
}
