//! A model of election, commit and recovery, for the model checker `stateright`.
//!
//! Raft assumes that a node never forgets a vote or an entry. So a node would have to sync both before it
//! answers. The nodes of this model answer when a vote or an entry is *written*, and sync it later. The
//! checker tries every order of events within small bounds: processes are killed, machines lose what was not
//! synced, disks are lost or replaced by old copies, leaders do not know that they are replaced, and messages
//! arrive late, in another order, or never. No acknowledged entry may be lost.
//!
//! `holdfast` does so while all nodes take part, and syncs entries first otherwise
//! (`node/src/cluster/raft/acknowledge.rs`).
//!
//! # The rule
//!
//! A killed process has forgotten nothing, because the page cache survives it. After a crash of its machine,
//! or with another disk, a node *may have forgotten* votes and entries. Then it neither votes nor
//! acknowledges entries until it has *recovered*:
//!
//! 1. It asks a leader to commit an entry. A majority without this node has to acknowledge the entry.
//! 2. It copies the leader's log with this entry, and follows that leader.
//!
//! After a power cut, too few nodes remember for that. Then every other node syncs its log, and reports its
//! newest entry, twice. The node continues with what it has. But it votes for no candidate with an older log
//! than the newest one, and in no term in which it may have voted. Terms are reserved on disk before they are
//! used, so it knows these terms after a crash.
//!
//! If a majority has forgotten at the same time, an acknowledged entry is lost if no node has it any more.
//! Entries that a majority has synced are still there, unless their disks are lost, too.
//!
//! # Why a leader has to commit an entry
//!
//! Viewstamped Replication Revisited (4.3) does without: a majority of the others reports, among them the
//! leader of the greatest term (`Recovery::ByReports`). But the node may have voted for a candidate of a
//! later term that none of them knows. It follows the old leader, and acknowledges an entry. Then the
//! candidate gets one more vote, and leads without that entry. The checker finds this with five nodes
//! (`Flaw::AsksDuringElections`). To wait until the election is over does not help, because a candidate can
//! be paused for any time.
//!
//! The leader's entry prevents it. A majority without the node has the entry, and the candidate does not,
//! because it stood before. So it gets no majority, not even with the forgotten vote.
//!
//! # An old copy of a disk
//!
//! It looks complete. The model assumes that the node notices the loss before it takes part. For that, each
//! start has a number, and a node takes part after a majority, counting itself, knows the number. When the
//! disk may have been replaced, the node first asks a majority of the cluster, not counting itself, for the
//! newest number. At least one of them knows it.
//!
//! `holdfast` does less. A restarted node does not wait for such a majority, because one of three could then
//! not take part while another one is down. It notices an old copy at its first contact with a peer that
//! knows a later start (`docs/operating/limits.md`).
//!
//! # What the model simplifies
//!
//! - A message has the whole log of its leader. The requests of clients are entries without content.
//! - A leader counts an acknowledgement, and a candidate a vote, as soon as it is given. If the message
//!   arrives later, nothing more can happen.
//! - A machine that crashes may lose all entries but the first.
//! - To copy a log and to sync it is one step. A crash before its end starts the recovery again.
//! - The terms of a reservation end with the newest one in which the node has voted.
//! - The reports begin anew whenever a node starts again. In fact, only its own ones do.
//!
//! # What it does not show
//!
//! The model has no clock. So it has no leases, and a cluster cannot continue without a node that never comes
//! back. The first start of a cluster, snapshots, and changes of the membership are left out. Only a few
//! terms, entries and faults are tried.

#[cfg(test)]
mod cluster;
#[cfg(test)]
mod state;
#[cfg(test)]
mod tests;
