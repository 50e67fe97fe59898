//! Keeps the mark on a directory that the kernel has mounted.
//!
//! Storage without extended attributes, such as NFS before 4.2, gets a symbolic link whose target is the
//! mark. Such a link is made in one step, and Samba does not list a link that leads nowhere.
//!
//! Where root has no privileges, as on NFS with `root_squash`, the directory's owner and group are tried.

#![expect(unsafe_code, reason = "std has no extended attributes, and cannot change a thread's ids")]

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::{fs, io, process};

use super::{ATTRIBUTE, LEN_MAX};

/// The name of the link in the directory.
pub const LINK: &str = ".holdfast-mark";

/// Returns the mark of `root`, if it has one.
///
/// # Errors
///
/// Fails if the storage does, and with EOPNOTSUPP if the name of the link is taken.
pub fn read(root: &Path) -> io::Result<Option<Vec<u8>>> {
    retry_as_owner(root, || try_read(root))
}

fn try_read(root: &Path) -> io::Result<Option<Vec<u8>>> {
    let (path, mut value) = (c_path(root)?, [0_u8; LEN_MAX]);
    // SAFETY: the names are C strings, and the buffer has this length.
    let len =
        unsafe { libc::getxattr(path.as_ptr(), ATTRIBUTE.as_ptr(), value.as_mut_ptr().cast(), LEN_MAX) };
    let missing = match checked(len) {
        Ok(len) => return Ok(value.get(..len).map(<[u8]>::to_vec)),
        Err(error) => error,
    };
    match missing.raw_os_error() {
        Some(libc::ERANGE) => Ok(None),
        // Another mount of the same storage may lack extended attributes.
        Some(libc::EOPNOTSUPP | libc::ENODATA) => match fs::read_link(root.join(LINK)) {
            Ok(target) => Ok(Some(target.into_os_string().into_vec())),
            Err(error) => match error.raw_os_error() {
                Some(libc::EINVAL) if needs_link(&missing) => Err(missing),
                Some(libc::EINVAL | libc::ENOENT) => Ok(None),
                _ => Err(error),
            },
        },
        _ => Err(missing),
    }
}

/// Marks `root`.
///
/// # Errors
///
/// Fails if the storage does, and with EEXIST if `is_first` is set and there is a mark.
pub fn write(root: &Path, mark: &[u8], is_first: bool) -> io::Result<()> {
    retry_as_owner(root, || try_write(root, mark, is_first))
}

fn try_write(root: &Path, mark: &[u8], is_first: bool) -> io::Result<()> {
    let (path, flags) = (c_path(root)?, if is_first { libc::XATTR_CREATE } else { 0 });
    // SAFETY: the names are C strings, and the value has this length.
    let set =
        unsafe { libc::setxattr(path.as_ptr(), ATTRIBUTE.as_ptr(), mark.as_ptr().cast(), mark.len(), flags) };
    let (target, link) = (OsStr::from_bytes(mark), root.join(LINK));
    match checked(set as isize) {
        Err(error) if needs_link(&error) && is_first => symlink(target, link),
        Err(error) if needs_link(&error) => {
            let new = link.with_added_extension(process::id().to_string());
            symlink(target, &new)?;
            fs::rename(&new, link).inspect_err(|_| _ = fs::remove_file(&new))
        }
        set => set.map(drop),
    }
}

/// Takes the mark from `root`.
///
/// # Errors
///
/// Fails if the storage does, or if there is no mark.
pub fn remove(root: &Path) -> io::Result<()> {
    let path = c_path(root)?;
    // SAFETY: the names are C strings.
    retry_as_owner(root, || {
        match checked(unsafe { libc::removexattr(path.as_ptr(), ATTRIBUTE.as_ptr()) } as _) {
            Err(error) if needs_link(&error) => fs::remove_file(root.join(LINK)),
            removed => removed.map(drop),
        }
    })
}

fn retry_as_owner<T>(root: &Path, action: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match action() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let found = root.metadata()?;
            with_ids(found.uid(), found.gid(), action)
        }
        done => done,
    }
}

/// Changes only the ids with which this thread accesses files.
fn with_ids<T>(uid: u32, gid: u32, action: impl FnOnce() -> T) -> T {
    // SAFETY: the calls take no pointers. They return the previous id, also if they fail.
    let set =
        |uid, gid| unsafe { (libc::setfsuid(uid).cast_unsigned(), libc::setfsgid(gid).cast_unsigned()) };
    let (uid, gid) = set(uid, gid);
    let result = action();
    set(uid, gid);
    result
}

fn c_path(root: &Path) -> io::Result<CString> {
    Ok(CString::new(root.as_os_str().as_bytes())?)
}

fn checked(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

fn needs_link(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EOPNOTSUPP)
}

#[test]
fn a_link_counts_until_the_directory_has_the_attribute() {
    let root = tempfile::tempdir().unwrap();
    assert_eq!(read(root.path()).unwrap(), None);
    symlink("old", root.path().join(LINK)).unwrap();
    assert_eq!(read(root.path()).unwrap().unwrap(), b"old");
    write(root.path(), b"new", false).unwrap();
    assert_eq!(read(root.path()).unwrap().unwrap(), b"new");
}
