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
//! `docs/internals/consensus.md` explains the rule. The model compiles the sidecar's own code for it, and
//! calls `has_all_entries` at a start, `Recovery::decide` after a barrier or a report, and `may_elect` for a
//! vote. If a quorum has lost state at the same time, an acknowledged entry is lost if no node has it any
//! more.
//!
//! The model has its own implementation of everything else: Raft itself, that a recovering node is
//! non-voting, reserved terms, and the rejected alternative below. Only table tests and the simulator check
//! exclusion, restarts between two rounds, the newest entry over several rounds, `check_snapshot`,
//! `stalled_election` and `is_stale`: they need a clock, start numbers, an applied index or many more states.
//!
//! # Why a leader has to commit an entry
//!
//! Viewstamped Replication Revisited (4.3) needs no such entry: a quorum of the others reports, among them
//! the leader of the greatest term (`Recovery::ByReports`). But the node may have voted for a candidate of a
//! later term that none of them knows. It follows the old leader, and acknowledges an entry. Then the
//! candidate gets one more vote, and leads without that entry. The checker finds this with five nodes
//! (`Flaw::AsksDuringElections`). Waiting until the election is over does not help, because a candidate can
//! be paused for any time.
//!
//! The leader's entry prevents this loss. A quorum without the node has the entry, and the candidate does
//! not, because it campaigned before. So it gets no quorum, not even with the forgotten vote.
//!
//! # An old copy of a disk
//!
//! An old copy looks complete to the node. The model assumes that the node notices the loss before it
//! participates. For that, each start has a number, and a node participates after a quorum, counting itself,
//! knows the number. When the disk may have been replaced, the node first asks a quorum of the cluster, not
//! counting itself, for the newest number. At least one of them knows it.
//!
//! `holdfast` gives a weaker guarantee. A restarted node does not wait for such a quorum, because one of
//! three could then not participate while another one is down. It notices an old copy at its first contact
//! with a peer that knows a later start (`docs/operating/limits.md`).
//!
//! # Fewer voters
//!
//! A leader may at any time see any node leave, and any of the others absent. `Voters::next`, also the
//! sidecar's own code, then decides on the voters, and `Voters::is_quorum` counts votes and acknowledgements.
//! A node syncs its log when it gets a membership, and from then on while not all nodes vote. So the only
//! voter needs no recovery after a crash of its machine, and must lose nothing in it.
//!
//! # Other nodes
//!
//! A leader may add or remove any node, by `Voters::toggled`. A recovering node then asks the members in its
//! own log. Unlike in the sidecar, a removed node still runs, and may be added again. As in the sidecar,
//! it gets no early acknowledgement.
//!
//! # What the model simplifies
//!
//! - A message has the whole log of its leader. The requests of clients are entries without content.
//! - A leader counts an acknowledgement, and a candidate a vote, as soon as it is given. If the message
//!   arrives later, nothing more can happen.
//! - A machine that crashes may lose all entries but the first.
//! - Copying a log and syncing it are one step. A crash before its end starts the recovery again.
//! - The terms of a reservation end with the newest one in which the node has voted.
//! - The reports begin anew whenever a node starts again. The sidecar discards only the reports of the
//!   restarted node.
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
