//! The replicated state of Holdfast, and how its bytes are stored on disk.
//!
//! Two halves that do not know each other:
//!
//! - [`state`] is pure. [`State::apply`] turns a committed [`Command`] into an [`Outcome`], the same on every
//!   replica. It has no clock, no I/O, no randomness and no serialization.
//! - [`store`] is bytes in, bytes out: the write-ahead log and the stored copy of the applied state. All
//!   stored bytes have a crc32. This half does not know what an open is.
//!
//! # The arbiter
//!
//! An SMB server registers with an [`Arbiter`]: the party that resolves conflicts between opens.
//!
//! - *The cluster.* The server sends a [`Create`] before it opens a file, for every open, durable or not. The
//!   cluster decides about share modes, oplocks, leases, byte-range locks, reconnects, replays and deletions,
//!   by the rules of `SEMANTICS.md`. Several such servers can serve one share at the same time. [`Event`]s
//!   tell them which oplocks and leases to break. A request that waits for a break is decided in the log
//!   entry that ends the break.
//! - *The server itself*, like a single Samba. It reports its decisions. Since it does not know the opens of
//!   other servers, a share has one serving node at a time. An open that contradicts another server's anyway
//!   is refused.
//! - *Servers that agree among themselves*, like Samba under CTDB. Their reports are recorded, and
//!   contradictions are announced.
//!
//! # A worked log
//!
//! ```text
//! index  proposed_at  command
//!     1         1 s   register-node 1 instance=a1…        incarnation 1 of node 1 is up, counts from 4096
//!     2         1 s   register-node 2 instance=b1…        incarnation 1 of node 2 is up, counts from 8192
//!     3         2 s   serve-share 1.1#4096 share=data     node 1 alone serves the share
//!     4         3 s   grant 1.1#4097 open=7 oplock=RWH    the client may now be told
//!     5        10 s   node-down 1.1                       open 7 can be reclaimed until 70 s
//!     6        10 s   serve-share 2.1#8192 share=data     node 2 serves the share now
//!     7        11 s   reclaim 2.1#8193 open=7             node 2 owns the open
//!     8        12 s   update 1.1#4098 open=7              refused: 1.1 was declared down
//! ```
//!
//! `testscripts/worked_log` runs it.
//!
//! # What must stay true
//!
//! Each line is a function in [`state::invariants`], run after every command in tests.
//!
//! - An open belongs to the SMB server of one incarnation that is up, or is an orphan. The opens of a dead
//!   incarnation become orphans before they affect any decision.
//! - An open of a share that has a serving node belongs to that node, or is an orphan.
//! - A disconnected open has a deadline, which does not move. After it the open cannot be reclaimed.
//! - Among the opens on which the cluster has decided, none excludes another one of its file, and an open
//!   that caches writes is the only one that caches anything.
//! - A request waits only while a break for it is in progress. A break ends by an acknowledgement, by its
//!   deadline, or with its holder.
//! - An orphan is an open that the protocol keeps: with handle caching, and no break in progress.
//! - Before an open or a share moves to another node, it has no owner or serving node for a moment.
//! - A node's incarnation never decreases. One that was superseded or declared down is never up again.
//! - Cluster time never goes back.
//! - Shortened timeouts take full effect only after every promise made with the longer ones has expired
//!   (`state::settings`).
//! - `sequence < first_outstanding + outstanding_max`, and a retry gets the same response.
//!
//! # What is left out
//!
//! - Sessions, connections, volatile ids and [`ChannelSequence`]s: they end with their node. An open contains
//!   the id of its session, so that the session can be replaced through another node.
//! - Opens that are not durable, of SMB servers that decide for themselves: no other server needs to know
//!   them.
//! - The file system: names, sizes, times and data are the responsibility of the SMB server. It finds the
//!   file, and checks the user's access, before it asks.
//! - Waiting for byte-range locks: a server whose client waits retries.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod state;
pub mod store;

pub use state::*;
