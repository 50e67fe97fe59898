//! The recovery rule: from this node's own state and the responses of its peers to a decision.
//!
//! It is synchronous, and has no clock and no I/O. `tests/raft-model` compiles this very file, so it names
//! only `std` and two types of its parent module.
//!
//! # With a leader
//!
//! The leader commits a barrier without this node, which then installs a snapshot that includes the barrier.
//! When a quorum acknowledged the barrier, none of its members had voted in a later term. Therefore:
//!
//! - The leader has every entry that was committed with this node's acknowledgement.
//! - A lost vote elects no leader. Its candidate also needs a member of that quorum. If the member had voted
//!   for it before, it would not have acknowledged the barrier. Afterwards it refuses, because the candidate
//!   campaigned before the barrier and lacks it.
//!
//! # Without a leader
//!
//! A node that still has its synced log asks all peers for their newest entries, in two rounds. From then on
//! it votes for no candidate with an older log. Let *e* be a committed entry that it has acknowledged and
//! lost.
//!
//! - If *e* is committed before the second round, a quorum has it. Another member of this quorum reports it,
//!   unless that member has lost it, too.
//! - If *e* is committed later, its leader still runs, with the same start in both rounds. It had *e* before
//!   this node did, so it reports *e*.
//!
//! A peer that is unreachable for [`EVICT_AFTER`] is evicted, if the others can elect a leader. Entries that
//! only this peer has were never synced on a quorum, and are discarded.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{LostState, Position};

/// How long a quorum waits for an unreachable peer, or for an up-to-date candidate. The default timeout of a
/// durable open: most clients have stopped reconnecting by then.
pub(crate) const EVICT_AFTER: Duration = Duration::from_secs(60);

/// What a node knows of itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Own {
    pub(crate) id: u64,
    pub(crate) forgotten: LostState,
    /// The newest entry of its log.
    pub(crate) last: Option<Position>,
    /// It votes for no candidate with an older log.
    pub(crate) oldest_log: Option<Position>,
    /// Whether its log, or that of a peer, has a membership in which not all nodes vote.
    pub(crate) knows_fewer_voters: bool,
}

/// The response of a peer to the request for a barrier.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Response {
    /// It leads, and has committed this barrier without the recovering node.
    Barrier(Position),
    /// It has committed nothing, and has synced its log.
    Report {
        /// Changes when the peer restarts.
        start: u64,
        /// The newest entry of its log.
        last: Option<Position>,
        /// Whether it leads a quorum.
        leads: bool,
        /// Whether it cannot vote until a leader has rebuilt it.
        needs_leader: bool,
    },
    /// No response. `by_all` is false if the heartbeats show that some node reaches the peer.
    Unreachable { by_all: bool },
}

/// What a recovering node does after a round of requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The round does not count. Retry.
    Wait,
    /// The round counts, and another one has to confirm it.
    Confirm,
    /// Install a snapshot of `leader`, if [`check_snapshot`] accepts it, and participate.
    Rebuild { leader: u64, barrier: Position },
    /// Evict these peers, skip all reserved terms, and participate with this [`Own::oldest_log`].
    Resume { evict: Vec<u64>, oldest_log: Option<Position> },
}

/// What a recovering node remembers between rounds.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// The unreachable peers, and when this set last changed. `None` if the other nodes form no quorum.
    unreachable: Option<(Vec<u64>, Duration)>,
    /// The start of each peer in the previous round, if that round counted.
    starts: BTreeMap<u64, u64>,
    /// The newest entry of all rounds that counted.
    newest: Option<Position>,
}

impl Recovery {
    /// Decides after a round, which has a barrier or a response for every peer. `applied` is the index that
    /// the node had applied before the round. `now` counts from any fixed instant.
    pub(crate) fn decide(
        &mut self,
        own: &Own,
        applied: Option<u64>,
        round: &BTreeMap<u64, Response>,
        now: Duration,
    ) -> Decision {
        let (mut starts, mut unreachable) = (BTreeMap::new(), Vec::new());
        let (mut newest, mut voters, mut has_leader, mut all_evictable) = (None, 0, false, true);
        for (&peer, response) in round {
            match *response {
                // The cluster has discarded entries that only this node synced. Each retry adds an entry.
                Response::Barrier(barrier) if applied >= Some(barrier.index) => return Decision::Wait,
                Response::Barrier(barrier) => return Decision::Rebuild { leader: peer, barrier },
                Response::Report { start, last, leads, needs_leader } => {
                    starts.insert(peer, start);
                    newest = newest.max(last);
                    voters += usize::from(!needs_leader);
                    has_leader |= leads;
                }
                Response::Unreachable { by_all } => {
                    unreachable.push(peer);
                    all_evictable &= may_evict(own, peer, by_all);
                }
            }
        }
        if own.forgotten != LostState::NewestEntries {
            return Decision::Wait;
        }
        // An evicted peer needs a leader to rebuild it. So no peer is evicted unless a quorum can elect one.
        if !form_quorum(voters, round.len()) {
            self.unreachable = None;
        } else if self.unreachable.as_ref().is_none_or(|(known, _)| *known != unreachable) {
            self.unreachable = Some((unreachable.clone(), now));
        }
        let is_overdue = self.unreachable.as_ref().is_some_and(|(_, since)| now >= *since + EVICT_AFTER);
        if has_leader || !(unreachable.is_empty() || (is_overdue && all_evictable)) {
            self.starts.clear();
            return Decision::Wait;
        }
        self.newest = self.newest.max(newest);
        if self.starts != starts {
            self.starts = starts;
            return Decision::Confirm;
        }
        Decision::Resume { evict: unreachable, oldest_log: self.newest.max(own.last) }
    }
}

/// Whether a node and `voters` of its `peers` are a quorum.
fn form_quorum(voters: usize, peers: usize) -> bool {
    voters >= peers.div_ceil(2)
}

/// If two nodes cannot reach each other but a third reaches both, only the lower id may evict the other. With
/// fewer voters nobody is evicted: the peer may have been a quorum by itself, and have synced its commits.
fn may_evict(own: &Own, peer: u64, is_unreachable_by_all: bool) -> bool {
    !own.knows_fewer_voters && (is_unreachable_by_all || own.id < peer)
}

/// Whether a node needs no recovery of its log. Lost votes are settled before Raft starts.
pub(crate) fn has_all_entries(forgotten: LostState) -> bool {
    matches!(forgotten, LostState::Nothing | LostState::Votes)
}

/// Whether a node may vote for a candidate, or itself, whose newest entry is `last`.
pub(crate) fn may_elect(own: &Own, last: Option<Position>) -> bool {
    last >= own.oldest_log
}

/// Why the leader's snapshot cannot rebuild a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unusable {
    /// It ends before the barrier.
    LacksBarrier,
    /// The data directory is from another history of the cluster. openraft would prefer its entries, or stop.
    Diverged,
}

/// Checks a snapshot that ends with the entry `last`.
pub(crate) fn check_snapshot(
    last: Option<Position>,
    barrier: Position,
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
    /// As [`Response::Unreachable`].
    Unreachable {
        by_all: bool,
    },
}

/// Detects that no up-to-date candidate is electable: the node with the newest log may have died or been
/// evicted. Returns the peers to evict after [`EVICT_AFTER`], when this node starts to vote for any log.
pub(crate) fn stalled_election(own: &Own, peers: &BTreeMap<u64, Peer>) -> Option<Vec<u64>> {
    let voters = peers.values().filter(|peer| **peer == Peer::Voting).count();
    // Without a quorum this node must evict nobody. The others may have a leader, or be needed to elect one.
    if !form_quorum(voters, peers.len()) || may_elect(own, own.last) {
        return None;
    }
    let evictable = peers.iter().filter_map(|(&id, peer)| match *peer {
        Peer::Unreachable { by_all } => Some(may_evict(own, id, by_all).then_some(id)),
        Peer::Voting | Peer::Recovering => None,
    });
    evictable.collect()
}

/// What a peer remembers of this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recalled {
    /// Whether it knows a start that this data directory does not.
    pub(crate) knows_later_start: bool,
    /// The index of the newest committed entry that this node has acknowledged to it.
    pub(crate) acknowledged: Option<u64>,
    /// Whether this node has evicted the peer, or knows a later start of it.
    pub(crate) is_evicted: bool,
}

/// Whether the data directory is stale, so that a leader must rebuild the node. Raft's log ends at
/// `last_index`.
pub(crate) fn is_stale(own: &Own, last_index: Option<u64>, recalled: &Recalled) -> bool {
    // An evicted peer remembers entries that the cluster has given up.
    let acknowledged = recalled.acknowledged.filter(|_| !recalled.is_evicted);
    // Entries lost in a crash do not mean a stale directory. The loss is known until the log catches up.
    let is_known_loss = |index| {
        own.forgotten == LostState::NewestEntries
            || (own.last < own.oldest_log && own.oldest_log.is_some_and(|oldest| index <= oldest.index))
    };
    recalled.knows_later_start
        || acknowledged.is_some_and(|index| Some(index) > last_index && !is_known_loss(index))
}
