//! The node's API for operators, monitoring, and SMB servers without a shim.

mod evidence;
pub mod http;
mod metrics;
pub(crate) mod privacy;
pub(crate) mod readiness;
mod report;
pub mod rpc;
