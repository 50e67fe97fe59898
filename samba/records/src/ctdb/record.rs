//! The header that CTDB puts in front of every value.

use shim_protocol::{CTDB_HEADER_LEN, CtdbFlags};

use super::packet::Pnn;

/// CTDB's header of a record. It names the record's master, and counts how often the record has migrated.
///
/// Only ctdbd changes the header. When a process stores a new value, it keeps the existing header. The new
/// value still counts as newer than the copies on all other nodes, because ctdbd incremented the record's
/// sequence number when the record migrated to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader([u8; CTDB_HEADER_LEN]);

impl RecordHeader {
    /// The flag that says that other nodes have read-only copies of the record. These copies have to be
    /// revoked before the record may change.
    const HAS_READ_ONLY_COPIES: u32 = 0x0100_0000;

    /// A header with this record sequence number, master and flags.
    #[must_use]
    pub fn new(rsn: u64, master: Pnn, flags: CtdbFlags) -> Self {
        let mut header = [0; CTDB_HEADER_LEN];
        header[..8].copy_from_slice(&rsn.to_ne_bytes());
        header[8..12].copy_from_slice(&master.0.to_ne_bytes());
        header[16..20].copy_from_slice(&flags.0.to_ne_bytes());
        Self(header)
    }

    /// The record sequence number. Of two copies, the one with the higher number is newer.
    #[must_use]
    pub fn rsn(&self) -> u64 {
        u64::from_ne_bytes(std::array::from_fn(|byte| self.0[byte]))
    }

    /// Splits a stored record into its header and its value. For a tombstone (a deleted record), the result
    /// is `Some((header, None))`. The whole result is `None` if `stored` has no header.
    #[must_use]
    pub fn split(stored: &[u8]) -> Option<(Self, Option<&[u8]>)> {
        let header = stored.first_chunk()?;
        let value = stored.get(CtdbFlags::of(stored).value_offset()..)?;
        Some((Self(*header), Some(value).filter(|value| !value.is_empty())))
    }

    /// The node that may change the record.
    #[must_use]
    pub fn master(&self) -> Pnn {
        Pnn(u32::from_ne_bytes(std::array::from_fn(|byte| self.0[8 + byte])))
    }

    /// Whether this node may change the record.
    #[must_use]
    pub fn is_writable_by(&self, node: Pnn) -> bool {
        self.master() == node && !self.flags().has(Self::HAS_READ_ONLY_COPIES)
    }

    /// Whether Samba also keeps a copy of the record on the disk of every node. Such a record must not be
    /// edited directly, because it would then differ from the copies on disk.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        self.flags().has(CtdbFlags::PERSISTENT | CtdbFlags::IN_PROGRESS)
    }

    /// The flags.
    #[must_use]
    pub fn flags(&self) -> CtdbFlags {
        CtdbFlags::of(&self.0)
    }

    /// The header as it is stored.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}
