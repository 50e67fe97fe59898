//! Raft between the sidecars. Only this module names openraft.
//!
//! ```text
//!  propose ──► leader ──► openraft ──► log_storage ──► statedb::store::log
//!                │            └──────► state_machine ─► State ─► statedb::store::applied   (may lag)
//!  peers ◄─ network ─ peer streams and gRPC ─ stream_server, server ◄─ peers
//! ```
//!
//! # Where to start
//!
//! [`RaftNode`] only connects the parts of a node. Each part is a type with one responsibility:
//!
//! | responsibility | types |
//! |---|---|
//! | committing commands | `Proposals` |
//! | serving peers | [`RaftService`], [`StreamServer`], `Snapshots`, `MessageChecks` |
//! | leading | `Elections`, `Leadership`, [`HandOver`], [`SettingsChanges`] |
//! | knowing and changing the nodes | [`MembershipChanges`], `Discovery`, `Formation`, [`ForcedQuorum`] |
//! | recovering lost data | `Recoverer`, `Confirmations`, `Starts` |
//! | managing disk space | `Purger`, `DiskSpace` |
//! | detecting faults | [`Canaries`], [`Health`] |
//!
//! # What must stay true
//!
//! - *Commit before response*: a command is answered only after its log entry has been applied, either on
//!   this node or on the leader.
//! - A node syncs a vote before it sends it, and an entry before it acknowledges it (`log_storage.rs`).
//! - `purged ≤ applied on disk ≤ applied ≤ committed`.
//! - A restarted node votes only after every leader lease from before its restart has expired (`voting.rs`).
//! - A node that may have lost votes or entries neither votes nor acknowledges entries until it is
//!   rebuilt from the others (`recovery.rs`).
//! - Cluster time never runs faster than a leader's monotonic clock, and stands still while no client can be
//!   served (`clock.rs`).

// The adapters for openraft, and the components that the parts below share.
mod activity;
mod base;
mod bounds;
mod checkpoint;
mod clock;
mod convert;
mod forwarder;
pub(crate) mod leadership;
mod link;
mod log_storage;
pub(crate) mod logged_membership;
mod message_checks;
mod network;
mod own_requests;
mod peer_client;
mod recent;
mod replication_stream;
mod retention;
mod start_error;
mod state_machine;
mod store;
mod store_status;
mod sync_time;
mod types;
mod voting;
mod watched;

// The parts of a node. Each has one responsibility, and holds only the components that it needs.
pub mod backup;
mod canary;
mod discovery;
mod disk_space;
mod elections;
mod forced_quorum;
pub(crate) mod hand_over;
mod health;
mod membership;
mod presences;
pub(crate) mod propose;
mod purge;
mod recovery;
mod settings_changes;
mod snapshot;
mod stream_server;

// `RaftNode` connects the parts, starts their tasks, and routes the requests of peers to them.
mod lifecycle;
mod node;
mod server;

#[cfg(test)]
mod tests;

pub use self::canary::Canaries;
pub use self::forced_quorum::ForcedQuorum;
pub use self::hand_over::HandOver;
pub use self::health::Health;
pub use self::lifecycle::RaftNodeConfig;
pub use self::logged_membership::LoggedMembership;
pub use self::membership::MembershipChanges;
pub use self::node::RaftNode;
pub use self::peer_client::{PeerClient, PeerRequests, REPORT_ON_OPENS_TIMEOUT, SilentPeers};
pub use self::propose::ProposeError;
pub use self::purge::LogLimits;
#[cfg(test)]
pub(crate) use self::server::NoPeerRequests;
pub use self::server::{PeerRequestHandler, RaftService};
pub use self::settings_changes::SettingsChanges;
pub use self::start_error::StartError;
pub use self::state_machine::{AppliedEntry, AppliedState, Observer, StateChange};
pub use self::store::Store;
pub use self::stream_server::StreamServer;
pub use self::sync_time::slow_disk_advice;
#[cfg(test)]
pub(crate) use self::tests::{copy_dir, keep_election_file};
pub use self::voting::RecoveryStatus;
pub use self::watched::RaftStatus;

/// The size limit of an encoded command, in bytes. An open takes at most 64 KiB plus its locks, and larger
/// updates are split into several entries.
pub const COMMAND_LEN_MAX: usize = 1024 * 1024;

/// A log filter that suppresses messages which do not help an operator. openraft logs each step of an
/// election at `info`. It also logs a warning for each failed attempt to reach a peer, hundreds of times a
/// second. Holdfast's own `network` module logs just one message when a peer becomes unreachable, and one
/// when the peer is reachable again.
pub const NOISY_TARGETS_FILTER: &str = "openraft=warn,openraft::core::heartbeat=error,\
    openraft::replication=error,openraft::engine::handler::replication_handler=error,raft_log=warn,\
    chunked_wal=warn";
