//! A byte-range lock in `brlock.tdb`.

use statedb::{ByteRangeLock, DurableFileId};

use super::identity::ServerId;

/// One byte-range lock. A record of `brlock.tdb` is an unordered array of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BrlockEntry {
    /// The persistent id of the open that has the lock.
    pub smblctx: u64,
    /// The tree connect; 0 when disconnected.
    pub tid: u32,
    /// The process that has the open.
    pub server_id: ServerId,
    /// The first byte.
    pub start: u64,
    /// The length of the locked range, in bytes.
    pub size: u64,
    /// The volatile id of the open; 0 when disconnected.
    pub fnum: u64,
    /// Whether the lock is exclusive.
    pub exclusive: bool,
    /// Whether the lock follows the rules of POSIX instead of those of Windows.
    pub posix: bool,
    /// Whether the lock belongs to a persistent handle (since Samba 4.25).
    pub persistent: bool,
}

impl BrlockEntry {
    /// The locked range.
    #[must_use]
    pub fn range(&self) -> ByteRangeLock {
        ByteRangeLock { offset: self.start, length: self.size, exclusive: self.exclusive }
    }

    /// Given all `locks` of a file, returns the ranges that are locked by the open with the persistent id
    /// `open`.
    #[must_use]
    pub fn ranges_of(open: DurableFileId, locks: &[Self]) -> Vec<ByteRangeLock> {
        locks.iter().filter(|lock| lock.smblctx == open.0).map(Self::range).collect()
    }

    /// The lock of a disconnected open.
    #[must_use]
    pub fn disconnected(open: DurableFileId, range: ByteRangeLock, persistent: bool) -> Self {
        Self {
            smblctx: open.0,
            tid: 0,
            server_id: ServerId::DISCONNECTED,
            start: range.offset,
            size: range.length,
            fnum: 0,
            exclusive: range.exclusive,
            // Durable handles have only Windows locks, never POSIX locks.
            posix: false,
            persistent,
        }
    }
}
