//! The Samba beside this node: the socket of the shim, and everything that follows from its requests.
//!
//! | module | what |
//! |---|---|
//! | [`service`] | accepts processes of `smbd`; registers, fences and declares down its incarnations |
//! | `incarnation` | one registered start of `smbd`: who answers which request |
//! | [`connection`] | one process: frames in, frames out |
//! | [`capture`] | stores and deletes of records, turned into requests |
//! | [`local_opens`] | the opens of this `smbd`, and how the cluster learns of their changes |
//! | `group_commit` | lets concurrent requests share a commit while the machine is overloaded |
//! | [`tree_connects`] | when a client may enter a share, and which clients have |
//! | [`orphans`] | places orphans in this node's databases, and has `smbd` delete files for a dead one |
//! | `drain` | empties this node while an operator keeps clients away from it |
//! | `storage` | has hooks take the storage away when `smbd` has ended |
//! | [`topology`] | separate `smbd`s or a CTDB cluster, and what follows from that |
//! | [`ctdb`] | what only a CTDB cluster needs |
//! | [`installation`] | version and configuration of `smbd` |
//! | [`key_filter`] | the shared page |
//! | [`refused`] | why a step of `smbd` is not allowed, and what its client hears |
//! | [`admission`] | which processes are accepted as those of `smbd` |
//! | [`processes`], `unconnected_processes` | which processes are alive, and which may be about to exit |
//! | [`unprotected`], [`problems`] | finds, reports and ends an `smbd` that runs without Holdfast |
//!
//! Only the list of tree connects is needed after a crash. The rest is rebuilt from the log and from the next
//! requests of `smbd`.

pub mod admission;
pub mod capture;
pub mod config;
pub mod connection;
mod context;
pub mod ctdb;
mod drain;
mod file_state;
mod group_commit;
pub mod hooks;
mod incarnation;
pub mod installation;
pub mod key_filter;
pub mod local_opens;
pub mod orphans;
pub mod problems;
pub mod processes;
pub mod refused;
mod registrar;
pub mod service;
mod shares;
mod storage;
pub mod topology;
pub mod tree_connects;
mod unconnected_processes;
pub mod unprotected;

use std::time::Duration;

/// Pause before the next look at something that another process or node is about to do. A client waits for
/// it.
const CHECK_AGAIN_AFTER: Duration = Duration::from_millis(5);
