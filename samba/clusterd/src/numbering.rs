//! The numbers by which Samba and `ctdb` know the nodes.
//!
//! Samba's server ids contain these numbers, and appear in records and messages. All members must therefore
//! use the same numbering, and it never changes. The cluster's first member stores the numbering as a record
//! in the persistent databases. Every node's local copy thus contains the record, so the numbering survives
//! `holdfast quorum force`.

use samba::tdb::RawRecord;
use statedb::NodeId;

/// The key of the record in `holdfast_restored.tdb` that selects [`Numbering::FromZero`].
const NOTE: &[u8] = b"node numbers begin at 0";

/// How Samba's node number (PNN) is derived from Holdfast's node id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Numbering {
    /// The number is the node id minus one, because CTDB counts from 0.
    #[default]
    FromZero,
    /// The number equals the node id. This applies to a cluster whose databases were created by release 0.2.0
    /// or earlier.
    FromOne,
}

impl Numbering {
    /// Builds the record whose presence in `holdfast_restored.tdb` selects [`Self::FromZero`].
    pub(crate) fn note() -> RawRecord {
        RawRecord { key: NOTE.into(), value: vec![1] }
    }

    /// Determines the cluster's numbering from the records of `holdfast_restored.tdb`.
    pub(crate) fn noted_in(mut records: impl Iterator<Item = RawRecord>) -> Self {
        if records.any(|record| record.key == NOTE) { Self::FromZero } else { Self::FromOne }
    }

    pub(crate) fn pnn(self, node: NodeId) -> u32 {
        node.0.wrapping_sub(self.id_of_number_zero()) as u32
    }

    pub(crate) fn node(self, pnn: u32) -> NodeId {
        NodeId(u64::from(pnn) + self.id_of_number_zero())
    }

    fn id_of_number_zero(self) -> u64 {
        match self {
            Self::FromZero => 1,
            Self::FromOne => 0,
        }
    }
}
