//! Raft between the sidecars. Only this module names openraft.
//!
//! ```text
//!  propose ──► leader ──► openraft ──► log_storage ──► statedb::store::log      (see `acknowledge`)
//!                │            └──────► state_machine ─► State ─► statedb::store::applied   (may lag)
//!  peers ◄─ network ─ peer streams and gRPC ─ stream_server, server ◄─ peers
//! ```
//!
//! # What must stay true
//!
//! - A command is answered only after its entry was applied, here or on the leader. *Commit before response.*
//! - `purged ≤ applied on disk ≤ applied ≤ committed`.
//! - A restarted node votes only after every leader lease from before its restart has expired (`voting.rs`).
//! - A node that may have lost votes or entries neither votes nor acknowledges entries until it is
//!   rebuilt from the others (`recovery.rs`).
//! - No SMB server gets a response while a power failure could undo an earlier break (`revocations.rs`).
//! - Cluster time never runs faster than a leader's monotonic clock, and stands still while no client can be
//!   served (`clock.rs`).

// The parts of a node. None of them knows `RaftNode`.
mod acknowledge;
mod activity;
mod bounds;
mod checkpoint;
mod clock;
mod convert;
mod forwarder;
mod log_storage;
mod network;
mod own_requests;
mod peer_client;
mod recent;
mod replication_stream;
mod retention;
mod state_machine;
mod store_status;
mod sync_time;
mod types;
mod voting;

// `RaftNode`, which owns the parts above.
mod node;

// What a node does: tasks and operations that use a `RaftNode`.
pub mod backup;
pub mod canary;
mod discovery;
pub mod disk_space;
pub mod hand_over;
pub mod health;
mod lifecycle;
pub mod membership;
pub(crate) mod propose;
mod purge;
mod recovery;
pub(crate) mod revocations;
mod server;
pub mod settings_changes;
mod snapshot;
pub mod stream_server;

#[cfg(test)]
mod tests;

pub use self::lifecycle::{RaftNodeConfig, StartError};
pub use self::node::{Canaries, RaftNode, RaftStatus, Storage};
pub use self::peer_client::{PeerClient, REPORT_ON_OPENS_TIMEOUT};
pub use self::propose::ProposeError;
pub use self::purge::LogLimits;
#[cfg(test)]
pub(crate) use self::server::NoPeerRequests;
pub use self::server::{PeerRequestHandler, RaftService};
pub use self::state_machine::{AppliedEntry, AppliedState, Observer, StateChange};
#[cfg(test)]
pub(crate) use self::tests::copy_dir;
pub use self::voting::RecoveryStatus;

/// The size limit of an encoded command, in bytes. An open takes at most 64 KiB plus its locks, and larger
/// updates are split into several entries.
pub const COMMAND_LEN_MAX: usize = 1024 * 1024;

/// A log filter that suppresses messages which do not help an operator. openraft logs each step of an
/// election at `info`, and warns of each failed attempt to reach a peer, hundreds of times a second.
/// `network` logs once when a peer becomes unreachable, and once when it is reached again.
pub const NOISY_TARGETS_FILTER: &str = "openraft=warn,openraft::core::heartbeat=error,\
    openraft::replication=error,openraft::engine::handler::replication_handler=error,raft_log=warn,\
    chunked_wal=warn";
