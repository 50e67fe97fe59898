//! Finds the new name of a file that was being renamed when its node died.
//!
//! Samba renames a file and then stores the new name. If the node dies in between, all records contain the
//! old name. Then a reclaim does not find the file, and this module searches for its inode: first in the
//! folder of the old name, then in the whole share. The search runs in the process that serves the client, as
//! the user of the client. The working directory of that process is the root of the share.

use std::collections::{HashSet, VecDeque};
use std::ffi::{CStr, CString, OsStr};
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The maximum number of directory entries that one search reads. On a local disk, this keeps the client
/// waiting for tens of milliseconds.
const NAMES_MAX: usize = 10_000;

/// Searches for the new path of this inode. `None` if the path is still `known_as`, or is not found.
pub(super) fn new_name_of(inode: u64, known_as: &CStr) -> Option<CString> {
    let known_as = Path::new(OsStr::from_bytes(known_as.to_bytes()));
    if fs::metadata(known_as).is_ok_and(|found| found.ino() == inode) {
        return None;
    }
    let found = find(Path::new("."), inode, known_as.parent().unwrap_or(Path::new("")))?;
    CString::new(found.into_os_string().into_vec()).ok()
}

/// The path of an inode below a share. The search begins in the folder `first`.
fn find(share: &Path, inode: u64, first: &Path) -> Option<PathBuf> {
    let mut folders = VecDeque::from([first.to_owned(), PathBuf::new()]);
    let mut searched = HashSet::new();
    let mut left = NAMES_MAX;
    while let Some(folder) = folders.pop_front() {
        if !searched.insert(folder.clone()) {
            continue;
        }
        // A folder that cannot be read is skipped.
        for entry in fs::read_dir(share.join(&folder)).into_iter().flatten().flatten() {
            left = left.checked_sub(1)?;
            let path = folder.join(entry.file_name());
            if entry.ino() == inode {
                return Some(path);
            }
            if entry.file_type().is_ok_and(|of| of.is_dir()) {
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
        let share = tempfile::tempdir().expect("a directory");
        let inode_of = |path: &str| {
            let path = share.path().join(path);
            fs::create_dir_all(path.parent().expect("it is in the share")).expect("a folder");
            fs::write(&path, "").expect("a file");
            fs::metadata(&path).expect("it is there").ino()
        };
        let (near, far) = (inode_of("old/near"), inode_of("else/where/far"));
        for (inode, path) in [(near, Some("old/near")), (far, Some("else/where/far")), (u64::MAX, None)] {
            for first in ["old", "gone", ""] {
                assert_eq!(find(share.path(), inode, Path::new(first)), path.map(PathBuf::from));
            }
        }
    }
}
