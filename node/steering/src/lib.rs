//! Directs clients to a node that serves their share.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod dfs;
pub mod idle_clients;
pub mod public_addresses;
