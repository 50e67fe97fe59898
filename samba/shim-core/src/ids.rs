//! The names by which a [`Process`](crate::Process) knows what Samba has. It never holds a pointer.

use std::ffi::{CStr, CString};

/// Samba's `struct file_id`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileId {
    /// The device, or what the module `fileid` gives for it.
    pub device: u64,
    /// The inode.
    pub inode: u64,
    /// Tells the named streams of a file apart.
    pub extension: u64,
}

impl FileId {
    /// The key of the file in `locking.tdb`.
    #[must_use]
    pub fn key(self) -> [u8; 24] {
        let words = [self.device, self.inode, self.extension].map(u64::to_ne_bytes);
        std::array::from_fn(|at| words.as_flattened()[at])
    }

    /// The file with this key in `locking.tdb`. `None` if the key has another length.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Option<Self> {
        <[u8; 24]>::try_from(key).ok().map(Self::from)
    }
}

impl From<[u8; 24]> for FileId {
    fn from(key: [u8; 24]) -> Self {
        let [device, inode, extension] = std::array::from_fn(|at| u64::from_ne_bytes(key.as_chunks().0[at]));
        Self { device, inode, extension }
    }
}

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub struct $name(pub u64);
    )*};
}

// No number is used twice.
ids! {
    /// An open file of Samba.
    HandleId;
    /// A tree connect.
    TreeId;
    /// An asynchronous request: one of SMB2, or one of the VFS.
    RequestId;
    /// A change, from its begin to its end.
    ChangeId;
    /// A response that may have to wait.
    ResponseId;
    /// A request to the sidecar for which the process does not block.
    ReportId;
}

/// A handle, with what does not change about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handle {
    /// Its id.
    pub id: HandleId,
    /// Its file. For a named stream, that is the base file.
    pub file: FileId,
    /// Its tree connect.
    pub tree: TreeId,
}

/// A path in the share of a tree connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path {
    /// The tree connect.
    pub tree: TreeId,
    /// The path below the share's root.
    pub name: CString,
}

/// The current directory, which is also the path of the share's root.
pub const CURRENT: &CStr = c".";

/// Splits a path below the share's root into its directory and its file name.
#[must_use]
pub fn split(path: &CStr) -> (CString, CString) {
    let bytes = path.to_bytes();
    let (directory, name) = match bytes.iter().rposition(|byte| *byte == b'/') {
        Some(at) if at > 0 => (&bytes[..at], &bytes[at + 1..]),
        _ => (CURRENT.to_bytes(), bytes),
    };
    (CString::new(directory).unwrap_or_default(), CString::new(name).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_the_bytes_of_sambas_structure() {
        let file = FileId { device: 1, inode: 2, extension: 3 };
        assert_eq!(file.key()[..], [1_u64, 2, 3].map(u64::to_ne_bytes).concat());
        assert_eq!(FileId::of_key(&file.key()), Some(file));
        assert_eq!([23, 25, 32].map(|len| FileId::of_key(&vec![0; len])), [None; 3]);
    }

    #[test]
    fn splitting_a_path_again_and_again_ends_at_the_root() {
        assert_eq!(split(c"a/b/c"), (c"a/b".into(), c"c".into()));
        assert_eq!(split(c"a"), (c".".into(), c"a".into()));
        assert_eq!(split(c"/a"), (c".".into(), c"/a".into()));
    }
}
