//! Tracks the state of each open's file, so that a reclaim fails if the file's data was lost or changed.
//!
//! An SMB server announces that it is about to change a file ([`FileChanging`]), and reports when the changes
//! are on stable storage ([`FileSynced`]). In between, the file is *being changed*, however long that takes,
//! so a WRITE needs no log entry of its own. At a reclaim, the SMB server compares the file with the recorded
//! [`FileState`].
//!
//! All times are those of the file system, in nanoseconds since 1970. They are never compared with cluster
//! time.

use crate::state::{CloseReason, DurableFileId, FileKey};

/// The metadata that is compared to detect a change of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileStamp {
    /// `st_size`, in bytes.
    pub size: u64,
    /// `st_mtim`.
    pub write_time_ns: i64,
    /// `st_ctim`, which no program can set.
    pub change_time_ns: i64,
}

/// The state of an open's file, as far as the open's client knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileState {
    /// The newest state that is known to be on stable storage.
    pub synced: FileStamp,
    /// Whether a change was announced that no report has ended. The file may then differ from `synced`.
    pub is_changing: bool,
    /// On storage that raises a file's times when it evicts a client, the time at which the file was last
    /// seen to match `synced`. Otherwise 0.
    pub unchanged_until_ns: i64,
    /// The file's birth time, which tells it from a later file with the same inode number. 0 if it is
    /// unknown.
    pub born_ns: i64,
    /// Whether the client has received acknowledgements for changes that are not on stable storage.
    pub is_dirty: bool,
    /// Whether another client has changed the data while this open's client still caches reads.
    pub is_stale: bool,
    /// Whether the open uses relaxed durability. If the log may have lost entries, one of them may have set
    /// `is_dirty`, so the cluster then assumes that such an open is dirty.
    pub is_relaxed: bool,
    /// The device number of the share's root, as the SMB server sees it. 0 if it is unknown.
    pub root_device: u64,
    /// The file as a survivor has [found](super::Examination) it, after its process ended while changing it.
    /// It takes the place of `synced` in a comparison, until the next announcement or report.
    pub examined: Option<FileStamp>,
    /// Whether another program may have changed the file while the open had no process. This never ends.
    pub is_in_doubt: bool,
}

/// A process of an SMB server is about to change a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileChanging {
    /// The file.
    pub file: FileKey,
    /// The opens of the file that this process serves. There may be none.
    pub opens: Vec<DurableFileId>,
    /// Whether the change affects the file's contents, and not only its metadata.
    pub changes_data: bool,
    /// Whether the process acknowledges changes before they are on stable storage.
    pub is_dirty: bool,
}

/// All changes that a process has acknowledged for a file are on stable storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSynced {
    /// The file.
    pub file: FileKey,
    /// The opens of the file that this process serves.
    pub opens: Vec<DurableFileId>,
    /// Whether the process goes on changing the file without a new announcement.
    pub is_changing: bool,
    /// See [`FileState::unchanged_until_ns`].
    pub unchanged_until_ns: i64,
    /// The size and times of the file after the sync.
    pub synced: FileStamp,
}

/// What a server has found of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileExamined {
    /// The file.
    pub file: FileKey,
    /// Its size and times.
    pub stamp: FileStamp,
    /// Whether the [final](super::Examination::Final) examination was due before the server read them.
    pub is_final: bool,
}

impl FileState {
    /// If the open is stale or dirty, returns the reason with which it must be closed. Such an open cannot be
    /// reclaimed, even if its file appears unchanged.
    #[must_use]
    pub fn loss(&self) -> Option<CloseReason> {
        let stale = self.is_stale.then_some(CloseReason::FileChanged);
        stale.or(self.is_dirty.then_some(CloseReason::Dirty))
    }
}
