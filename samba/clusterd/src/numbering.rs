//! The numbers by which Samba and `ctdb` know the nodes. CTDB counts from 0, and Holdfast's ids begin at 1.

use statedb::NodeId;

/// Samba's number (PNN) of a node.
pub(crate) fn pnn(node: NodeId) -> u32 {
    node.0.wrapping_sub(1) as u32
}

/// The inverse of [`pnn`].
pub(crate) fn node(pnn: u32) -> NodeId {
    NodeId(u64::from(pnn) + 1)
}
