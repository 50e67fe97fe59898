//! What the cluster knows about the data behind an open, so that a handle is reclaimed only with its data.
//!
//! An SMB server announces that it is about to change a file ([`FileChanging`]), and reports when the changes
//! are on stable storage ([`FileSynced`]). One announcement covers all changes until a time that it names, so
//! a WRITE needs no log entry of its own. At a reclaim, the SMB server compares the file with the recorded
//! [`FileState`].
//!
//! All times are those of the file system, in nanoseconds since 1970. They are never compared with cluster
//! time.

use crate::state::{CloseReason, DurableFileId, FileKey};

/// The metadata by which two states of a file are told apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileStamp {
    /// `st_size`, in bytes.
    pub size: u64,
    /// `st_mtim`.
    pub write_time_ns: i64,
    /// `st_ctim`, which no program can set.
    pub change_time_ns: i64,
}

/// The states of a file that the client of an open knows: the last synced state, and announced changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileState {
    /// The newest state that is known to be on stable storage.
    pub synced: FileStamp,
    /// Changes up to this time are announced. 0 if there are none since `synced`.
    pub changing_until_ns: i64,
    /// Whether the client was told of changes that are not on stable storage.
    pub is_dirty: bool,
    /// Whether another client has changed the data while this open's client still caches reads.
    pub is_stale: bool,
    /// The device number of the share's root, as the SMB server sees it. 0 if it is unknown.
    pub root_device: u64,
}

/// A process of an SMB server is about to change a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileChanging {
    /// The file.
    pub file: FileKey,
    /// The opens of the file that this process serves. There may be none.
    pub opens: Vec<DurableFileId>,
    /// The process announces again before it makes a change after this time.
    pub until_ns: i64,
    /// Whether the data change, and not only the metadata.
    pub changes_data: bool,
    /// Whether the process acknowledges changes before they are on stable storage.
    pub is_dirty: bool,
}

/// All changes that a process has made to a file are on stable storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSynced {
    /// The file.
    pub file: FileKey,
    /// The opens of the file that this process serves.
    pub opens: Vec<DurableFileId>,
    /// The `until_ns` of the process's last announcement. A later announcement by another process stays.
    pub until_ns: i64,
    /// The file as it is on stable storage.
    pub synced: FileStamp,
}

impl FileState {
    /// Why an open with this state cannot be reclaimed, whatever its file looks like.
    pub(crate) fn loss(&self) -> Option<CloseReason> {
        let stale = self.is_stale.then_some(CloseReason::FileChanged);
        stale.or(self.is_dirty.then_some(CloseReason::Dirty))
    }
}
