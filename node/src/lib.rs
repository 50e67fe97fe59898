//! The Holdfast sidecar: tasks, sockets, disk and clocks around the replicated state.
//!
//! `statedb` makes the cluster's decisions. This crate proposes commands and acts on their outcomes. It holds
//! no state of an open that must survive this process.
//!
//! Each module uses only those below it:
//!
//! | module | what |
//! |---|---|
//! | [`cli`] | the command line |
//! | [`daemon`] | `holdfast run`: starts and stops all parts |
//! | [`api`] | gRPC and HTTP for operators, and for SMB servers without a shim |
//! | `verdict` | whether handles are protected, and what each node can do |
//! | [`config`] | the configuration file, assembled from the sections of the parts |
//! | [`storage`] | the storage fence, the way back, and the checks of the storage |
//! | [`smbd`] | the local Samba |
//! | [`steering`] | directs clients to a serving node: public addresses, tickle ACKs, DFS |
//! | [`history`] | the history of opens and failovers, for operators |
//! | [`cluster`] | Raft, liveness and the network between the nodes |
//! | [`support`] | tasks, metrics and the operating system |

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod api;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod daemon;
pub mod history;
#[cfg(test)]
mod simulation;
pub mod smbd;
pub mod steering;
pub mod storage;
pub mod support;
pub mod telemetry;
mod verdict;

/// The sidecar uses mimalloc, because an open causes hundreds of small allocations on each node. With glibc's
/// allocator, a commit takes 25 % more CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
