//! Serves this node's Samba: listens on the shim's socket, and handles the requests of `smbd`.
//!
//! Each module imports only those in its own row and below.
//!
//! | module | what |
//! |---|---|
//! | `service` | prepares the run directory, starts the tasks, and accepts the processes of `smbd` |
//! | `startup`, `probes` | wait until Samba can be served; check what cannot be rehearsed |
//! | `rehearsal` | does the steps of a takeover all the time |
//! | `departed_addresses` | disconnects the clients whose address has left this machine |
//! | `mode`, `observer` | switch between observing and protecting; replicate the opens while observing |
//! | `drain`, `storage` | empty a drained node; run the hooks that release the storage of a dead `smbd` |
//! | `registrar` | registers incarnations of `smbd`, fences them, and declares them down |
//! | `incarnation` | one registered start of `smbd`: dispatches its requests |
//! | `capture` | turns stores and deletes of records into proposals |
//! | `ctdb` | what only a Samba cluster needs, with ctdbd or `clusterd` |
//! | `tree_connects` | when a client may enter a share, and which clients are in each share |
//! | `orphans` | places orphans in this node's databases, and completes the deletions of dead `smbd`s |
//! | `local_opens`, `group_commit` | the opens of this `smbd`, and how their changes are replicated |
//! | `connection`, `refused`, `file_state` | one process: its requests, and the replies to it |
//! | `unprotected`, `strangers` | find an `smbd` that runs without Holdfast: this node's, or another one |
//! | `installation`, `shares`, `topology` | version and configuration of `smbd`; whether it uses CTDB |
//! | `admission`, `processes`, `unconnected_processes` | which processes belong to `smbd`, and are alive |
//! | `degraded` | counts and reports the opens that are not protected |
//! | [`config`], `context`, `hooks`, `observed`, `problems` | `[samba]`, and what the other parts provide |
//! | `clusterd`, `key_filter` | the connection to `clusterd`; the shared page |
//!
//! These modules persist nothing. After a crash their state is rebuilt from the log, from Samba's databases,
//! and from the next requests of `smbd`.

mod admission;
mod capture;
pub(crate) mod clusterd;
pub mod config;
mod connection;
mod context;
mod ctdb;
mod degraded;
mod departed_addresses;
mod drain;
mod file_state;
mod group_commit;
pub(crate) mod hooks;
mod incarnation;
pub(crate) mod installation;
mod key_filter;
mod local_opens;
pub(crate) mod mode;
pub(crate) mod observed;
mod observer;
mod orphans;
mod probes;
mod problems;
pub(crate) mod processes;
mod refused;
mod registrar;
pub(crate) mod rehearsal;
pub(crate) mod service;
mod shares;
mod startup;
mod storage;
mod strangers;
mod topology;
mod tree_connects;
mod unconnected_processes;
pub(crate) mod unprotected;

use std::time::Duration;

/// The longest time that a client waits for its share. Clients time out after 20 s (Samba's own tools) or
/// more. With a longer timeout of the cluster than this, an early client is refused and has to retry.
pub const HELD_MAX: Duration = Duration::from_secs(15);

/// How often another process or node is polled while a client waits for it.
const CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(5);
