//! The program `holdfast`: its commands. The crates in the folders beside `src` are the layers of the
//! sidecar; `ARCHITECTURE.md` lists them.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod cli;

pub use daemon::{config, node_file, setup, telemetry};
pub use {cluster, smb_service, steering, support};
