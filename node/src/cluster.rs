//! Raft, liveness and the network between the nodes. Nothing here knows Samba's records.

pub mod config;
pub mod events;
pub(crate) mod generation;
pub mod history;
pub mod identity;
pub(crate) mod known_members;
pub mod leader_tasks;
pub mod liveness;
pub(crate) mod members;
pub mod net;
pub(crate) mod pauses;
pub mod proposer;
pub mod raft;
pub mod registration;
pub(crate) mod renewal;
pub mod replica;
pub mod service_lease;
pub mod settings;
pub mod state_digest;
pub(crate) mod voters;
