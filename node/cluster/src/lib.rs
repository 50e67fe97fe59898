//! Raft, liveness and the network between the nodes. Nothing here knows Samba's records.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod attach;
pub mod authentication;
pub mod config;
pub mod consensus;
pub mod events;
pub mod fence_records;
pub(crate) mod generation;
pub mod history;
pub mod identity;
pub(crate) mod known_members;
pub mod leader_tasks;
pub mod liveness;
pub mod members;
pub mod net;
mod os;
pub mod pauses;
pub mod proposer;
pub mod raft;
pub mod renewal;
pub mod replica;
pub mod service_lease;
pub mod settings;
#[cfg(test)]
mod simulation;
pub mod state_digest;
pub(crate) mod voters;

pub use generation::replace_file;
