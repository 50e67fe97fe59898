//! Checks whether this node can serve clients, and whether it could take over from another node.

pub mod probes;
pub mod rehearsal;
pub(crate) mod startup;
