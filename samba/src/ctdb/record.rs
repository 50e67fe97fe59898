//! The header that CTDB puts in front of every value.

use frame::CTDB_HEADER_LEN;

use super::packet::Pnn;

/// CTDB's part of a record: its master, and how often it has moved.
///
/// Only ctdbd changes the header. A process stores a new value with the existing header. That value still
/// counts as newer than all other copies, because ctdbd incremented the record's sequence number when the
/// record migrated to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader([u8; CTDB_HEADER_LEN]);

impl RecordHeader {
    /// The flags that mark a record as written, or being written, to the disks of all nodes. Samba does that
    /// for persistent handles, since 4.25. During the write, other data precede the value.
    const IS_ON_DISK: u32 = 0x3;

    /// The flag that says that other nodes have read-only copies of the record. These copies have to be
    /// revoked before the record may change.
    const HAS_READ_ONLY_COPIES: u32 = 0x0100_0000;

    /// Splits a stored record into its header and its value. The value is `None` for a tombstone (a deleted
    /// record). Returns `None` if there is no header.
    #[must_use]
    pub fn split(stored: &[u8]) -> Option<(Self, Option<&[u8]>)> {
        let (header, value) = stored.split_first_chunk()?;
        Some((Self(*header), Some(value).filter(|value| !value.is_empty())))
    }

    /// The node that may change the record.
    #[must_use]
    pub fn master(&self) -> Pnn {
        Pnn(self.u32_at::<8>())
    }

    /// Whether this node may change the record.
    #[must_use]
    pub fn is_writable_by(&self, node: Pnn) -> bool {
        self.master() == node && self.flags() & Self::HAS_READ_ONLY_COPIES == 0
    }

    /// Whether Samba also keeps the record on the disks of all nodes. If such a record were changed only in
    /// this database, it would differ from the copies on disk.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        self.flags() & Self::IS_ON_DISK != 0
    }

    fn flags(&self) -> u32 {
        self.u32_at::<16>()
    }

    /// The header as it is stored.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn u32_at<const OFFSET: usize>(&self) -> u32 {
        u32::from_ne_bytes(std::array::from_fn(|byte| self.0[OFFSET + byte]))
    }
}
