//! Whether this node can serve, and could take over.

pub mod probes;
pub mod rehearsal;
pub(crate) mod startup;
