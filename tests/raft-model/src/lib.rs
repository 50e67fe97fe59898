//! A model of election, commit and recovery, for the model checker `stateright`.
//!
//! Raft assumes that a node never forgets a vote or an entry, so a node would normally have to sync both
//! before it answers. In this model, a node answers as soon as it has *written* the vote or entry, and syncs
//! later. The checker verifies that no acknowledged entry is lost. To do so, it tries every order of the
//! following events, within small bounds. Processes are killed. Machines crash and lose their unsynced data.
//! Disks are lost or replaced by old copies. Leaders keep running, unaware that they have been replaced.
//! Messages arrive late, out of order, or never.
//!
//! `holdfast` acknowledges entries before syncing them only while all nodes participate. At other times it
//! syncs first (`node/cluster/src/raft/acknowledge.rs`).
//!
//! # The rule
//!
//! `docs/internals/consensus.md` explains the rule by which a node recovers from data loss. The model
//! includes the sidecar's own code for that rule. The model calls `has_all_entries` when a node starts, and
//! `may_elect` before a vote. It calls `Recovery::decide` when a peer has reported on its log, or when a
//! leader has committed an entry for the recovering node (a *barrier*). The rule permits one kind of loss: if
//! a quorum of the nodes loses state at the same time, an acknowledged entry may be gone from every node.
//!
//! The model has its own implementation of everything else: Raft itself, the ban on voting during a recovery,
//! the reservation of terms on disk, and the rejected recovery method that the next section describes. The
//! model does not cover all of the recovery rule. Some parts would need a clock, a count of each node's
//! starts, an applied index or many more states, so only table tests and the simulator check them. These
//! parts are: excluding an unreachable node, handling a restart between two rounds of reports, tracking the
//! newest entry over several rounds, and the functions `check_snapshot`, `stalled_election` and `is_stale`.
//!
//! # Why a leader has to commit an entry
//!
//! In Viewstamped Replication Revisited (4.3), the leader commits no entry for a recovering node. Instead,
//! the node collects reports from a quorum of the other nodes, including the leader of the highest term
//! (`Recovery::ByReports`). That method can lose an entry, as follows. Before its crash, the node votes for a
//! candidate in a later term. None of the reporting nodes knows about that term, so the recovered node
//! follows the old leader, and acknowledges a new entry. The candidate then gets one more vote, and becomes
//! leader although it lacks that entry. The checker finds this history with five nodes
//! (`Flaw::AsksDuringElections`). Waiting until the election is over does not help, because a candidate can
//! be paused indefinitely.
//!
//! To prevent this loss, the recovering node has the leader commit a new entry, on a quorum that does not
//! include the recovering node. The candidate began its campaign earlier, so it lacks that entry, and every
//! node in the quorum refuses to vote for it. The candidate therefore cannot win, even with the vote that the
//! recovering node has forgotten.
//!
//! # An old copy of a disk
//!
//! A node cannot tell from its disk alone that the disk is an old copy. The model assumes that the node finds
//! this out before it participates. That could be achieved as follows. A node numbers its starts. After each
//! start, it participates only once a quorum knows the new number. This quorum may include the node itself.
//! If the node's disk may have been replaced, the node first asks a quorum of the other nodes for its latest
//! start number. The two quorums overlap, so at least one of the asked nodes knows that number.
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
//! acknowledgements. Both functions are the sidecar's own code. A node syncs its log when it receives a
//! membership entry. It then syncs every further entry for as long as some nodes are not voters. If only one
//! voter is left, a crash of its machine must therefore lose nothing, and the node needs no recovery
//! afterwards.
//!
//! # Adding and removing nodes
//!
//! A leader may add or remove any node, using `Voters::toggled`. A recovering node requests reports from the
//! nodes that are members according to its own log. Unlike in the sidecar, a removed node keeps running, and
//! may be added again. As in the sidecar, if the leader itself has been removed, its followers sync entries
//! before they acknowledge them.
//!
//! # What the model simplifies
//!
//! - Each message carries the leader's whole log. Client requests are entries without content.
//! - Acknowledgements and votes are counted as soon as they are given. Delaying these messages would not make
//!   any new outcome possible.
//! - A machine that crashes may lose all entries but the first.
//! - A recovering node copies a log and syncs it in a single step. If the node crashes before that step is
//!   complete, its recovery starts again.
//! - A node reserves terms only up to the newest term in which it has voted.
//! - All collected reports are discarded whenever a node restarts. The sidecar discards only the reports of
//!   the restarted node.
//!
//! # What it does not show
//!
//! The model has no clock. It therefore has no leases, and the nodes cannot give up waiting for a peer that
//! never comes back. The model also leaves out the first start of a cluster, snapshots, and forcing a node to
//! serve alone. It tries only a few terms, entries and faults.

#![cfg(test)]

mod cluster;
#[expect(dead_code, reason = "the model has no clock, no snapshots and no start numbers")]
#[path = "../../../node/cluster/src/raft/recovery/rule.rs"]
mod rule;
mod state;
mod tests;
#[path = "../../../node/cluster/src/voters.rs"]
mod voters;

// The module `rule` imports these types from its parent.
use self::state::{LogId, LostState};
