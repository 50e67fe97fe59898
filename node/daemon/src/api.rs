//! The node's API for operators, monitoring, and SMB servers without a shim.

pub(crate) mod authority;
pub(crate) mod evidence;
pub(crate) mod exchange;
pub(crate) mod firewall;
pub mod http;
pub(crate) mod key;
pub(crate) mod parts;
mod privacy;
pub(crate) mod readiness;
pub(crate) mod remediate;
pub(crate) mod reports;
pub mod rpc;
mod takeovers;
