//! A model of election, commit and recovery, for the model checker `stateright`.
//!
//! Raft assumes that a node never forgets a vote or an entry. So a node would have to sync both before it
//! answers. The nodes of this model answer when a vote or an entry is *written*, and sync it later. The
//! checker tries every order of events within small bounds: processes are killed, machines lose what was not
//! synced, disks are lost or replaced by old copies, leaders do not know that they are replaced, and messages
//! arrive late, in another order, or never. No acknowledged entry may be lost.
//!
//! `holdfast` acknowledges entries early in this way while all nodes participate, and syncs entries first
//! otherwise (`node/cluster/src/raft/acknowledge.rs`).
//!
//! # The rule
//!
//! `docs/internals/consensus.md` explains the recovery rule. The model compiles the sidecar's own code for
//! the rule. It calls `has_all_entries` when a node starts, `Recovery::decide` after a barrier or a report,
//! and `may_elect` before a vote. The rule permits one kind of loss: if a quorum of the nodes loses state at
//! the same time, an acknowledged entry may be gone from every node.
//!
//! The model has its own implementation of everything else: Raft itself, the ban on voting during a recovery,
//! reserved terms, and the rejected alternative below. Some parts of the rule would need a clock, start
//! numbers, an applied index or many more states, so only table tests and the simulator check them. These
//! parts are exclusion, restarts between two rounds, tracking the newest entry over several rounds,
//! `check_snapshot`, `stalled_election` and `is_stale`.
//!
//! # Why a leader has to commit an entry
//!
//! In Viewstamped Replication Revisited (4.3), a node recovers without such an entry. It collects reports
//! from a quorum of the other nodes, including the leader of the highest term (`Recovery::ByReports`). But
//! before its crash, the node may have voted for a candidate in a later term that none of these nodes knows
//! about. The recovered node follows the old leader and acknowledges an entry. The candidate then gets one
//! more vote, and becomes leader without that entry. The checker finds this history with five nodes
//! (`Flaw::AsksDuringElections`). Waiting until the election is over does not help, because a candidate can
//! be paused indefinitely.
//!
//! Having the leader commit an entry prevents this loss. The entry is stored on a quorum that does not
//! include the recovering node. The candidate lacks the entry, because it began its campaign earlier. The
//! candidate therefore cannot win, not even with the forgotten vote.
//!
//! # An old copy of a disk
//!
//! A node cannot tell from its disk alone that the disk is an old copy. The model assumes that the node
//! notices the loss before it participates, which could be achieved as follows. Each start of a node has a
//! number, and the node participates only once a quorum, which may include itself, knows that number. If its
//! disk may have been replaced, the node first asks a quorum of other nodes for its latest start number. At
//! least one of them knows the number.
//!
//! `holdfast` gives a weaker guarantee. A restarted node does not wait for such a quorum, because in a
//! cluster of three it could then not rejoin while another node is down. Instead, the node detects an old
//! copy when it first contacts a peer that knows of a later start (`docs/operating/limits.md`).
//!
//! # Fewer voters
//!
//! At any time, a leader may consider any node to be leaving, and any of the others to be absent.
//! `Voters::next` then chooses the voters, and `Voters::is_quorum` counts votes and acknowledgements. Both
//! are the sidecar's own code. A node syncs its log when it receives a membership entry, and keeps syncing
//! for as long as some nodes do not vote. A sole voter must therefore lose nothing when its machine crashes,
//! and needs no recovery afterwards.
//!
//! # Adding and removing nodes
//!
//! A leader may add or remove any node, using `Voters::toggled`. A recovering node asks the members that its
//! own log lists. Unlike in the sidecar, a removed node keeps running, and may be added again. As in the
//! sidecar, no node acknowledges unsynced entries to a removed leader.
//!
//! # What the model simplifies
//!
//! - Each message carries the leader's whole log. Client requests are entries without content.
//! - Acknowledgements and votes are counted as soon as they are given. Delaying these messages would not make
//!   any new outcome possible.
//! - A machine that crashes may lose all entries but the first.
//! - Copying a log and syncing it are one step. A crash before its end starts the recovery again.
//! - A node reserves terms only up to the newest term in which it has voted.
//! - All collected reports are discarded whenever a node restarts. The sidecar discards only the reports of
//!   the restarted node.
//!
//! # What it does not show
//!
//! The model has no clock. So it has no leases, and a cluster cannot continue without a node that never comes
//! back. The first start of a cluster, snapshots, and a node that is forced to serve alone are left out. Only
//! a few terms, entries and faults are tried.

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
