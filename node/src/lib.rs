//! The commands of the `holdfast` program. The sidecar itself is implemented by the crates in the directories
//! beside `src`, which `ARCHITECTURE.md` describes.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod cli;

pub use daemon::{config, node_file, setup, telemetry};
pub use {cluster, smb_service, steering, support};
