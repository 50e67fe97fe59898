//! Byte-range locks.

/// A granted byte-range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteRangeLock {
    /// The first byte, counted from the start of the file.
    pub offset: u64,
    /// The length in bytes; may be 0.
    pub length: u64,
    /// Whether the lock is exclusive. Otherwise it is shared.
    pub exclusive: bool,
}
