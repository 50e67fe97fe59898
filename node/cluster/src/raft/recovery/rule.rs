//! The recovery rule: derives a decision from this node's own state and the responses of its peers.
//!
//! The rule is synchronous, and uses no clock and no I/O. `tests/raft-model` compiles this same file, so the
//! file may import only `std` and two types of its parent module.
//!
//! # With a leader
//!
//! The leader commits a barrier (a no-op log entry) without the help of this node, which is recovering. This
//! node then installs a snapshot that includes the barrier. The barrier was acknowledged by a quorum, and at
//! that time no member of the quorum had voted in a term later than the leader's. Therefore:
//!
//! - The leader has every entry that was committed with this node's acknowledgement.
//! - A vote that this node has forgotten cannot elect a leader. The candidate that got the vote also needs a
//!   vote from a member of the quorum that acknowledged the barrier. No member voted for the candidate before
//!   the barrier, because that member would then not have acknowledged the barrier. After the barrier, each
//!   member refuses the candidate, because the candidate's log lacks the barrier.
//!
//! # Without a leader
//!
//! This case applies to a node that still has the synced part of its log. The node asks all peers for their
//! newest entries, in two rounds. From then on it refuses every candidate whose log is older than the newest
//! reported entry. To see why that is enough, let *e* be a committed entry that the node has acknowledged and
//! then lost.
//!
//! - If *e* is committed before the second round, a quorum has it. Another member of this quorum reports it,
//!   unless that member has lost it, too.
//! - If *e* is committed later, then the leader that commits *e* is still running, and did not restart
//!   between the two rounds. That leader had *e* before the recovering node did, so it reports *e*.
//!
//! The other peers need not answer if one peer has applied an entry that every node syncs before it
//! acknowledges it, and the node's log lacks that entry. The node has then acknowledged neither that entry
//! nor any that follows it. So every *e* precedes that entry, and the peer reports it. A leader commits such
//! an entry whenever a node becomes unreachable.
//!
//! Nor need they answer if one peer has led in the term of the node's newest entry, or in a later one, and
//! has lost nothing since. The first entry of each term is always synced, so no later leader has counted an
//! acknowledgement of the node. A leader has its own entries, and all that earlier leaders commit.
//!
//! If a peer is unreachable for [`EXCLUDE_AFTER`] and the other nodes can elect a leader, the peer is
//! *excluded*: recovery continues without it. Entries that only the excluded peer has are discarded. They
//! were never synced on a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{LogId, LostState};

/// How long recovery waits for an unreachable peer, or for a candidate with the newest log, before it
/// continues without them. The value equals the default timeout of a durable handle. After that timeout, most
/// clients have stopped trying to reconnect.
pub(crate) const EXCLUDE_AFTER: Duration = Duration::from_secs(60);

/// The state of the recovering node itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Own {
    pub(crate) id: u64,
    pub(crate) forgotten: LostState,
    /// The newest entry of the node's log.
    pub(crate) last: Option<LogId>,
    /// The node refuses to vote for a candidate whose log ends before this position.
    pub(crate) oldest_log: Option<LogId>,
    /// Whether the log of this node or of a peer has a membership in which not all nodes vote.
    pub(crate) knows_fewer_voters: bool,
}

/// The response of a peer to the request for a barrier.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Response {
    /// The peer is the leader, and has committed this barrier without the recovering node.
    Barrier(LogId),
    /// The peer could not commit a barrier. It has synced its log, and reports its state.
    Report {
        /// The peer's start number, which changes whenever the peer restarts.
        start: u64,
        /// The newest entry of the peer's log.
        last: Option<LogId>,
        /// The newest entry that the peer has applied, and that no node acknowledges before it has synced it.
        synced: Option<LogId>,
        /// The newest term in which the peer has led, if it has lost nothing since.
        led_in: Option<u64>,
        /// Whether the peer is a leader that has a quorum.
        leads: bool,
        /// Whether the peer must be rebuilt by a leader before it can vote.
        needs_leader: bool,
    },
    /// The peer did not respond. `by_all` is true if, according to the heartbeats, no other node can reach it
    /// either.
    Unreachable { by_all: bool },
}

/// What a recovering node does after a round of requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The round is inconclusive, and must be retried.
    Wait,
    /// The responses would allow the node to resume, but a second round must confirm that no peer has
    /// restarted meanwhile.
    Confirm,
    /// Install a snapshot of `leader`, if [`check_snapshot`] accepts it, and participate.
    Rebuild { leader: u64, barrier: LogId },
    /// Resume without a leader. The node gives up on the peers in `exclude`, and skips all terms in which it
    /// may have voted. From then on it refuses candidates whose log ends before `oldest_log` (see
    /// [`Own::oldest_log`]).
    Resume { exclude: Vec<u64>, oldest_log: Option<LogId> },
}

/// What a recovering node remembers between rounds.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// The unreachable peers, and the time at which this set last changed. The value is `None` while the
    /// remaining nodes are too few to form a quorum.
    unreachable: Option<UnreachablePeers>,
    /// The start number that each peer reported in the previous round. Empty if that round was inconclusive.
    starts: BTreeMap<u64, u64>,
    /// The newest entry that a peer has reported in any round, not counting inconclusive rounds.
    newest: Option<LogId>,
}

#[derive(Debug)]
struct UnreachablePeers {
    peers: Vec<u64>,
    since: Duration,
}

impl Recovery {
    /// Decides what to do after a round. `round` contains either a barrier, or a response for every peer.
    /// `applied` is the node's applied index before the round. `now` is measured from any fixed instant.
    pub(crate) fn decide(
        &mut self,
        own: &Own,
        applied: Option<u64>,
        round: &BTreeMap<u64, Response>,
        now: Duration,
    ) -> Decision {
        let mut starts = BTreeMap::new();
        let mut unreachable = Vec::new();
        let mut newest = None;
        let mut voters = 0;
        let mut has_leader = false;
        let mut has_all = false;
        let mut may_exclude_all = true;
        for (&peer, response) in round {
            match *response {
                // The barrier's index is not higher than our applied index. This means that this node has
                // applied entries that the cluster has since discarded. Retry until the leader's log has
                // grown past our applied index. It will, because each retry commits another barrier.
                Response::Barrier(barrier) if applied >= Some(barrier.index) => return Decision::Wait,
                Response::Barrier(barrier) => return Decision::Rebuild { leader: peer, barrier },
                Response::Report { start, last, synced, led_in, leads, needs_leader } => {
                    has_all |= synced > own.last || led_in.is_some_and(|term| newest_term(own) <= term);
                    starts.insert(peer, start);
                    newest = newest.max(last);
                    voters += usize::from(!needs_leader);
                    has_leader |= leads;
                }
                Response::Unreachable { by_all } => {
                    unreachable.push(peer);
                    may_exclude_all &= may_exclude(own, peer, by_all);
                }
            }
        }
        if own.forgotten != LostState::NewestEntries {
            return Decision::Wait;
        }
        if has_all {
            unreachable.clear();
        }
        // Run the timer for excluding unreachable peers only while the remaining nodes can elect a leader,
        // because an excluded peer needs a leader to rebuild it. Restart the timer whenever the set of
        // unreachable peers changes.
        if !form_quorum(voters, round.len()) {
            self.unreachable = None;
        } else if self.unreachable.as_ref().is_none_or(|known| known.peers != unreachable) {
            self.unreachable = Some(UnreachablePeers { peers: unreachable.clone(), since: now });
        }
        let is_overdue = self.unreachable.as_ref().is_some_and(|known| now >= known.since + EXCLUDE_AFTER);
        if has_leader || !(unreachable.is_empty() || (is_overdue && may_exclude_all)) {
            self.starts.clear();
            return Decision::Wait;
        }
        self.newest = self.newest.max(newest);
        if self.starts != starts {
            self.starts = starts;
            return Decision::Confirm;
        }
        Decision::Resume { exclude: unreachable, oldest_log: self.newest.max(own.last) }
    }
}

#[allow(clippy::useless_conversion, reason = "the model has smaller terms")]
fn newest_term(own: &Own) -> u64 {
    own.last.map_or(0, |last| last.term.into())
}

/// Whether this node and `voters` of its peers together form a quorum. `peers` is the total number of its
/// peers.
fn form_quorum(voters: usize, peers: usize) -> bool {
    voters >= peers.div_ceil(2)
}

/// Whether recovery may exclude the unreachable `peer`, that is, continue without it.
///
/// All nodes must be voters. Otherwise `peer` may have been the sole voter, and may have the only copy of
/// entries that are committed and synced.
///
/// If other nodes can still reach `peer`, only our link to it is broken. Then only the node with the lower id
/// may exclude the other, so that the two cannot exclude each other.
fn may_exclude(own: &Own, peer: u64, is_unreachable_by_all: bool) -> bool {
    !own.knows_fewer_voters && (is_unreachable_by_all || own.id < peer)
}

/// Whether a node's log needs no recovery. Lost votes are handled separately, before Raft starts.
pub(crate) fn has_all_entries(forgotten: LostState) -> bool {
    matches!(forgotten, LostState::Nothing | LostState::Votes)
}

/// Whether a node may vote for a candidate (possibly itself) whose newest entry is `last`.
pub(crate) fn may_elect(own: &Own, last: Option<LogId>) -> bool {
    last >= own.oldest_log
}

/// Why the leader's snapshot cannot rebuild a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unusable {
    /// The snapshot ends before the barrier.
    LacksBarrier,
    /// The data directory belongs to a history of the cluster that has diverged from the leader's. If the
    /// snapshot were installed, openraft would either keep the conflicting local entries, or stop.
    Diverged,
}

/// Checks whether the leader's snapshot, which ends with the entry `last`, can be used to rebuild this node.
pub(crate) fn check_snapshot(
    last: Option<LogId>,
    barrier: LogId,
    applied: Option<u64>,
    own_vote_is_newer: bool,
) -> Result<(), Unusable> {
    if last < Some(barrier) {
        Err(Unusable::LacksBarrier)
    } else if own_vote_is_newer || applied >= last.map(|last| last.index) {
        Err(Unusable::Diverged)
    } else {
        Ok(())
    }
}

/// The state of a peer according to its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Peer {
    Voting,
    Recovering,
    /// The peer is unreachable. `by_all` has the same meaning as in [`Response::Unreachable`].
    Unreachable {
        by_all: bool,
    },
}

/// Detects an election deadlock after a recovery, and returns the unreachable peers to exclude.
///
/// A recovered node votes only for candidates whose log reaches `own.oldest_log`. If the only node with such
/// a log has died or been excluded, elections can stall. After `EXCLUDE_AFTER`, the caller excludes the
/// returned peers and then lifts the restriction on candidates.
///
/// Returns `None` if the restriction must stay: either there is no such deadlock, or `may_exclude` forbids
/// excluding one of the unreachable peers.
pub(crate) fn stalled_election(own: &Own, peers: &BTreeMap<u64, Peer>) -> Option<Vec<u64>> {
    let voters = peers.values().filter(|peer| **peer == Peer::Voting).count();
    // The restriction is not the cause if this node's own log satisfies it. It must also stay while the
    // reachable voters are too few for a quorum, because the unreachable peers may have a leader, or be
    // needed to elect one.
    if !form_quorum(voters, peers.len()) || may_elect(own, own.last) {
        return None;
    }
    let excludable = peers.iter().filter_map(|(&id, peer)| match *peer {
        Peer::Unreachable { by_all } => Some(may_exclude(own, id, by_all).then_some(id)),
        Peer::Voting | Peer::Recovering => None,
    });
    excludable.collect()
}

/// What a peer remembers of this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recalled {
    /// Whether the peer has seen a later start of this node than the one recorded in this node's data
    /// directory. If so, that directory is stale.
    pub(crate) knows_later_start: bool,
    /// The index of the newest committed entry that this node has acknowledged to the peer.
    pub(crate) acknowledged: Option<u64>,
    /// Whether the peer's own data is stale: either this node has excluded the peer during a recovery, or the
    /// peer now reports an older start number than it did before.
    pub(crate) is_excluded: bool,
}

/// Whether this node's data directory is stale, judging by what a peer remembers (`recalled`). If it is
/// stale, a leader must rebuild this node. `last_index` is the index of the newest entry in this node's log.
pub(crate) fn is_stale(own: &Own, last_index: Option<u64>, recalled: &Recalled) -> bool {
    // If the peer was excluded, ignore its record of the entries that this node has acknowledged. The cluster
    // may have discarded those entries since the exclusion.
    let acknowledged = recalled.acknowledged.filter(|_| !recalled.is_excluded);
    // Normally the directory is stale if the log lacks an entry that this node has acknowledged. The
    // exception is an entry that this node already knows it lost in a crash. Such an entry stays missing
    // until the log has caught up.
    let is_known_loss = |index| {
        own.forgotten == LostState::NewestEntries
            || (own.last < own.oldest_log && own.oldest_log.is_some_and(|oldest| index <= oldest.index))
    };
    recalled.knows_later_start
        || acknowledged.is_some_and(|index| Some(index) > last_index && !is_known_loss(index))
}
