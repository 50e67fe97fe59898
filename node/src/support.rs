//! Utilities for all parts of the sidecar. Nothing here depends on the cluster.

pub mod config;
pub(crate) mod error_chain;
pub(crate) mod health_warning;
pub(crate) mod log_queue;
pub(crate) mod metrics;
pub(crate) mod os;
pub(crate) mod pending;
pub(crate) mod ports;
pub(crate) mod survey;
pub mod tasks;
pub mod tcp_table;
