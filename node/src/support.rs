//! What all parts of the sidecar use. Nothing here knows the cluster.

pub(crate) mod error_chain;
pub mod health_warning;
pub(crate) mod os;
pub mod tcp_table;
