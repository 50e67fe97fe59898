//! Utilities for all parts of the sidecar. Nothing here depends on the cluster.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod cgroup;
pub mod coherence;
pub mod config;
pub mod error_chain;
pub mod files;
pub mod log_queue;
pub mod metrics;
pub mod mounts;
pub mod os;
pub mod pending;
pub mod ports;
pub mod processes;
pub mod tasks;
pub mod tcp_table;

pub use program;
