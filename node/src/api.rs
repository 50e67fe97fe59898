//! What operators, monitoring and SMB servers without a shim ask of a node.

pub mod failovers;
pub mod history;
pub mod http;
pub mod metrics;
pub mod readiness;
pub mod rpc;
