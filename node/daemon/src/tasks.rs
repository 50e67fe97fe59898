//! The control loops of the sidecar that need several of its parts.

pub(crate) mod authority;
pub(crate) mod checks;
pub(crate) mod exchange;
mod firewall;
pub(crate) mod key;
pub(crate) mod network;
pub(crate) mod remediate;
