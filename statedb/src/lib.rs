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
//! The SMB servers decide who may open, cache and lock a file. When a server grants a durable, resilient or
//! persistent open, it reports the open to the cluster in a [`Request`]. When a server registers, it names
//! its [`Arbiter`], which is the party that resolves conflicts between opens. There are two kinds:
//!
//! - *The server itself*, as with a single Samba. The server reports its decisions. It does not know the
//!   opens of other servers, so only one node at a time serves each share. If the server nevertheless reports
//!   an open that conflicts with an open of another server, the cluster refuses the reported open.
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
//! A function in `state::invariants` checks each of the following items. Tests run these functions after
//! every command.
//!
//! - An open is an orphan, or belongs to an incarnation that is up. As a temporary exception, a dead
//!   incarnation keeps its opens while it awaits its storage fence, or while they are being turned into
//!   orphans. The opens of a dead incarnation become orphans before they affect any decision.
//! - If a share has a serving node, each of its opens belongs to that node or is an orphan.
//! - Only nodes of the site with a share's current copy serve the share or hold its opens.
//! - A disconnected open has a fixed deadline. After the deadline, the open cannot be reclaimed.
//! - Every orphan is reclaimable. A durable open is reclaimable if it has handle caching and no break is in
//!   progress. Orphans in a Samba cluster are exempt, because they can lose their handle caching shortly
//!   before a server closes them.
//! - Before an open moves to another node, it has no owner for a moment. The exception is a Samba cluster,
//!   where a disconnected open can move directly. Before a share moves, it has no serving node for a moment.
//! - A node's incarnation number never decreases. Once an incarnation was superseded or declared dead, it
//!   never comes up again.
//! - Cluster time never goes back.
//! - When timeouts are shortened, nodes may already have made promises that are based on the longer timeouts.
//!   The shorter timeouts take full effect only after all those promises have expired (`state::settings`).
//! - Every request of an SMB server satisfies `sequence < first_outstanding + outstanding_max`. A retry of a
//!   request gets the same response as the original.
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
