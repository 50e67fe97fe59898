//! The errors of a store.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The disk has failed, or has returned wrong data. The node has to stop: it must neither vote nor serve from
/// a store that it cannot trust.
///
/// Cloneable, because a failed sync is reported to every callback that waits for it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// Stored bytes are not what was written.
    #[error(
        "{} is damaged at {place}: {found}; move the node's data directory away and start the node with an \
         empty one: it will be rebuilt from its peers",
        path.display()
    )]
    Damaged {
        /// The file, or the directory of the database.
        path: PathBuf,
        /// The location of the damage: an offset, or a tree and a key.
        place: String,
        /// What was found there.
        found: String,
    },

    /// The operating system refused an operation.
    #[error("cannot {operation} {}{}", path.display(), remedy(source))]
    Io {
        /// What was attempted, as a verb phrase.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// Why it failed.
        source: Arc<io::Error>,
    },

    /// Another process uses the directory.
    #[error(
        "{} is in use by another process; stop the other node that uses this data directory, or give this \
         one a directory of its own",
        path.display()
    )]
    Locked {
        /// The directory.
        path: PathBuf,
    },

    /// The directory has a format version that this release does not know.
    #[error(
        "{} has format version {found}, this release reads version {supported}; run the release that wrote \
         it",
        path.display()
    )]
    UnknownVersion {
        /// The directory.
        path: PathBuf,
        /// The version found.
        found: u32,
        /// The version understood.
        supported: u32,
    },

    /// The caller requested a change that would make the log inconsistent: a bug, not a failure of the disk.
    #[error("refused to {operation} in {}: {reason}", path.display())]
    Refused {
        /// The requested change.
        operation: &'static str,
        /// The directory of the store.
        path: PathBuf,
        /// What would be inconsistent.
        reason: String,
    },

    /// The store has failed before, or was closed.
    #[error("the store {} has stopped: {reason}", path.display())]
    Stopped {
        /// The directory.
        path: PathBuf,
        /// The failure that stopped it.
        reason: String,
    },
}

impl StoreError {
    /// An I/O failure.
    pub(super) fn io(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { operation, path: path.to_owned(), source: Arc::new(source) }
    }

    /// A [`StoreError::Damaged`].
    pub(super) fn damaged(path: &Path, place: impl fmt::Display, found: impl fmt::Display) -> Self {
        Self::Damaged { path: path.to_owned(), place: place.to_string(), found: found.to_string() }
    }

    /// A [`StoreError::Stopped`].
    pub(super) fn stopped(path: &Path, reason: impl fmt::Display) -> Self {
        Self::Stopped { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// Returns advice for the operator, to be appended to an I/O error. Empty unless the fix is obvious.
fn remedy(error: &io::Error) -> &'static str {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    match error.kind() {
        StorageFull | QuotaExceeded | FileTooLarge => "; make space there and start the node again",
        _ => "",
    }
}
