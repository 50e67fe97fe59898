//! The replicated state of Holdfast, and how its bytes are stored on disk.
//!
//! The crate has two halves, which share only [`LogId`]:
//!
//! - [`state`] is pure. [`State::apply`] turns a committed [`Command`] into an [`Outcome`], the same on every
//!   replica. It has no clock, no I/O, no randomness and no serialization.
//! - [`store`] handles only bytes: the write-ahead log and the stored copy of the applied state. All stored
//!   bytes have a crc32. This half does not know what an open is.
//!
//! # The arbiter
//!
//! SMB servers decide who may open, cache and lock a file. They report the durable, resilient and persistent
//! opens that they grant ([`Request`]). A server registers with an [`Arbiter`]: the party that resolves
//! conflicts between opens.
//!
//! - *The server itself*, like a single Samba. The server reports its decisions. It does not know the opens
//!   of other servers, so a share has one serving node at a time. If a reported open still contradicts an
//!   open of another server, the cluster refuses it.
//! - *Servers that agree among themselves*, like Samba under CTDB. The cluster records their reports, and
//!   emits an event for each contradiction.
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
//!     7        11 s   claim 2.1#8193 open=7               node 2 owns the open, and checks the file
//!     8        11 s   grant-claim 2.1#8194 open=7         the client may now be told
//!     9        12 s   update 1.1#4098 open=7              refused: 1.1 was declared down
//! ```
//!
//! `testscripts/worked_log` runs it.
//!
//! # What must stay true
//!
//! Each item is checked by a function in `state::invariants`. Tests run these after every command.
//!
//! - An open either belongs to a live incarnation, or is an orphan. The opens of a dead incarnation become
//!   orphans before they affect any decision.
//! - If a share has a serving node, each of its opens belongs to that node or is an orphan.
//! - A disconnected open has a fixed deadline. After the deadline, the open cannot be reclaimed.
//! - Every orphan is reclaimable. For a durable open, this means handle caching and no break in progress.
//! - Before an open or a share moves to another node, it has no owner or serving node for a moment.
//! - A node's incarnation number never decreases. A superseded or dead incarnation is never up again.
//! - Cluster time never goes back.
//! - Shortened timeouts take full effect only after every promise made with the longer ones has expired
//!   (`state::settings`).
//! - `sequence < first_outstanding + outstanding_max`, and a retry gets the same response.
//!
//! # What is left out
//!
//! - Sessions, connections, volatile ids and requests in progress: they end with their node.
//! - Opens that are not durable: no other server needs to know them.
//! - The file system: names and data are the responsibility of the SMB server.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod state;
pub mod store;

pub use state::*;
