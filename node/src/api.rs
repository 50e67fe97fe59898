//! What operators, monitoring and SMB servers without a shim ask of a node.

pub(crate) mod http;
pub(crate) mod parts;
pub(crate) mod readiness;
pub mod rpc;
