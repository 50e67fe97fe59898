//! A model of election, commit and recovery, for the model checker `stateright`.
//!
//! Raft assumes that a node never forgets a vote or an entry. Holdfast syncs both before it answers, but a
//! disk can be lost or replaced by an old copy. The checker verifies that no acknowledged entry is lost. To
//! do so, it tries every order of the following events, within small bounds. Machines crash. Disks are lost
//! or replaced. Leaders keep running, unaware that they have been replaced. Messages arrive late, out of
//! order, or never.
//!
//! `node/cluster/src/raft/recovery.rs` explains how a node without its data is rebuilt: a leader commits an
//! entry for it (a *barrier*).
//!
//! # Why a leader has to commit an entry
//!
//! In Viewstamped Replication Revisited (4.3), the leader commits no entry for a recovering node. Instead,
//! the node collects reports from a quorum of the other nodes, including the leader of the highest term.
//! That method can lose an entry, as follows. Before its loss, the node votes for a
//! candidate in a later term. None of the reporting nodes knows about that term, so the recovered node
//! follows the old leader, and acknowledges a new entry. The candidate then gets one more vote, and becomes
//! leader although it lacks that entry. Waiting until the election is over does not help, because a candidate
//! can be paused indefinitely.
//!
//! To prevent this loss, the recovering node has the leader commit a new entry, on a quorum that does not
//! include the recovering node. The candidate began its campaign earlier, so it lacks that entry, and every
//! node in the quorum refuses to vote for it. The candidate therefore cannot win, even with the vote that the
//! recovering node has forgotten.
//!
//! # An old copy of a disk
//!
//! A node cannot tell from its disk alone that the whole disk is an old snapshot. The model assumes that the
//! node finds this out before it participates. That could be achieved as follows. A node numbers its starts.
//! After each start, it participates only once a quorum knows the new number. This quorum may include the
//! node itself. If the node's disk may have been replaced, the node first asks a quorum of the other nodes
//! for its latest start number. The two quorums overlap, so at least one of the asked nodes knows that
//! number.
//!
//! `holdfast` gives a weaker guarantee. A restarted node does not wait for answers from a quorum of the other
//! nodes. If it did, a node in a cluster of three could not rejoin while another node is down. Instead, the
//! node detects an old copy when it first contacts a peer that remembers a higher start number for it
//! (`docs/operating/limits.md`).
//!
//! # Fewer voters
//!
//! At any time, a leader may assume that any one node is shutting down, and that any of the others are
//! absent. `Voters::next` then chooses the new voters, and `Voters::is_quorum` counts votes and
//! acknowledgements. Both functions are the sidecar's own code.
//!
//! # Adding and removing nodes
//!
//! A leader may add or remove any node, using `Voters::toggled`. Unlike in the sidecar, a removed node keeps
//! running, and may be added again.
//!
//! # What the model simplifies
//!
//! - Each message carries the leader's whole log. Client requests are entries without content.
//! - Acknowledgements and votes are counted as soon as they are given. Delaying these messages would not make
//!   any new outcome possible.
//! - A recovering node copies a log and syncs it in a single step. If the node crashes before that step is
//!   complete, its recovery starts again.
//!
//! # What it does not show
//!
//! The model has no clock. It therefore has no leases. It also leaves out the first start of a cluster,
//! snapshots, and forcing a node to serve alone. It tries only a few terms, entries and faults.

mod cluster;
mod state;
mod tests;
