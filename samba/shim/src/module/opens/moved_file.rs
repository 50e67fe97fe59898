//! Finds the new name of a file that was being renamed when its node died, and completes the rename.
//!
//! Samba first renames a file, and then stores the new name in its database records. If the node dies between
//! those steps, all records still contain the old name, so a reclaim does not find the file. This module then
//! searches for the file's inode: first in the folder of the old name, then in the whole share. The search
//! runs in the process that serves the client, as the client's user, and goes through the share's VFS
//! modules. After the reclaim, the module stores the new name in Samba's records.

use std::collections::{HashSet, VecDeque};
use std::ffi::{CStr, CString, OsStr};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use crate::abi::libtdb::{self, Data};
use crate::abi::smbd::{self, Conn, Fsp};
use crate::abi::tevent::Frame;
use crate::abi::vfs;
use crate::module::internal;

/// The maximum number of directory entries that one search reads. On a local disk, this keeps the client
/// waiting for tens of milliseconds.
const NAMES_MAX: usize = 10_000;

/// A directory entry.
pub(crate) struct Entry {
    name: PathBuf,
    inode: u64,
    /// True for a folder, and also if the file system does not report the type.
    may_be_folder: bool,
}

/// Searches the share for the current path of an inode whose last known path is `known_as`.
pub(crate) fn new_name_of(conn: Conn, inode: u64, known_as: &CStr) -> Option<CString> {
    let first = Path::new(OsStr::from_bytes(known_as.to_bytes())).parent().unwrap_or(Path::new(""));
    let found = find(|folder| entries(conn, folder, NAMES_MAX).unwrap_or_default(), inode, first)?;
    CString::new(found.into_os_string().into_vec()).ok()
}

/// Replaces the path `former` with the name of `fsp` in the file's share modes and leases, as the second step
/// of Samba's rename does. Returns whether that has succeeded.
///
/// Samba finds an open's entry and its mark for deletion by the hash of the handle's name. An entry with the
/// former name would miss every later rename and mark, and so would the open's replicated image.
pub(crate) fn complete_rename(fsp: Fsp, former: &CStr) -> bool {
    let frame = Frame::new();
    let (file, root, name) = (fsp.file_id(), fsp.conn().directory(), fsp.name());
    let [old, new] = [former, name.path()].map(|path| name_hash(root, path));
    // SAFETY: Samba holds no share-mode lock after a reconnect. The lock is released with the frame, which
    // also stores the record.
    unsafe {
        let lock = smbd::get_existing_share_mode_lock(frame.as_parent(), file);
        let messages = smbd::global_messaging_context();
        !lock.is_null() && smbd::rename_share_filename(messages, lock, file, root.as_ptr(), old, new, name)
    }
}

/// Samba's hash of a path in the share whose directory is `root`. Samba 4.25 does not export its function.
fn name_hash(root: &CStr, path: &CStr) -> u32 {
    let full = [root.to_bytes(), b"/", path.to_bytes_with_nul()].concat();
    // SAFETY: the function only reads the bytes of `full`.
    unsafe { libtdb::tdb_jenkins_hash(&mut Data::from_slice(&full)) }
}

/// Lists at most `count` entries of a folder. Returns the `errno` if the folder cannot be opened.
pub(crate) fn entries(conn: Conn, folder: &Path, count: usize) -> Result<Vec<Entry>, libc::c_int> {
    let folder = CString::new(folder.as_os_str().as_bytes()).map_err(|_| libc::EINVAL)?;
    let open = |flags| {
        internal::open_with(
            conn,
            if folder.is_empty() { shim_core::CURRENT } else { &folder },
            shim_core::CURRENT,
            flags,
        )
    };
    // Avoid changing the access time if possible. Only root and the folder's owner may use O_NOATIME.
    let opened = open(libc::O_NOATIME).or_else(|_| open(libc::O_RDONLY))?;
    let fsp = opened.fsp();
    let next = conn.top().next();
    let mut entries = Vec::new();
    // SAFETY: Samba lists a directory with the same calls. An entry may be shorter than `libc::dirent`, so we
    // read it through a raw pointer. We do not use an entry after the next call of `readdir`. `closedir`
    // closes the descriptor.
    unsafe {
        let dir = vfs::smb_vfs_call_fdopendir(next, fsp, 0, 0);
        if !dir.is_null() {
            let all = std::iter::repeat_with(|| vfs::smb_vfs_call_readdir(next, fsp, dir, 0));
            for entry in all.take_while(|entry| !entry.is_null()).take(count) {
                let name = OsStr::from_bytes(CStr::from_ptr((&raw const (*entry).d_name).cast()).to_bytes());
                let may_be_folder = [libc::DT_DIR, libc::DT_UNKNOWN].contains(&(*entry).d_type);
                if name != "." && name != ".." {
                    entries.push(Entry { name: name.into(), inode: (*entry).d_ino, may_be_folder });
                }
            }
            vfs::smb_vfs_call_closedir(next, dir);
            smbd::fsp_set_fd(fsp, -1);
        }
    }
    Ok(entries)
}

/// Searches a share for an inode, starting in the folder `first`. Returns the path relative to the share's
/// root.
fn find(list: impl Fn(&Path) -> Vec<Entry>, inode: u64, first: &Path) -> Option<PathBuf> {
    let mut folders = VecDeque::from([first.to_owned(), PathBuf::new()]);
    let mut searched = HashSet::new();
    let mut left = NAMES_MAX;
    while let Some(folder) = folders.pop_front() {
        if !searched.insert(folder.clone()) {
            continue;
        }
        for Entry { name, inode: found, may_be_folder } in list(&folder) {
            left = left.checked_sub(1)?;
            let path = folder.join(name);
            if found == inode {
                return Some(path);
            }
            if may_be_folder {
                folders.push_back(path);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_found_in_its_folder_and_elsewhere() {
        let near = 1;
        let far = 2;
        let all = [("old", 9), ("old/near", near), ("else", 9), ("else/where", 9), ("else/where/far", far)];
        let list = |folder: &Path| {
            let inside = all.iter().filter(|(path, _)| Path::new(path).parent() == Some(folder));
            inside
                .map(|(path, inode)| Entry {
                    name: Path::new(path).file_name().unwrap().into(),
                    inode: *inode,
                    may_be_folder: *inode == 9,
                })
                .collect()
        };
        for (inode, path) in [(near, Some("old/near")), (far, Some("else/where/far")), (u64::MAX, None)] {
            for first in ["old", "gone", ""] {
                assert_eq!(find(list, inode, Path::new(first)), path.map(PathBuf::from));
            }
        }
    }
}
