//! What a node knows about its peers, and what it has promised to a leader. This module reads no clock:
//! callers pass the time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::pb::raft::v1::PeerState;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use statedb::LogId;

use super::Stalls;
use super::listening::Listening;
use crate::service_lease::LeaseInstant;
use crate::settings::Timeouts;
use crate::voters::Voters;

/// A node counts as silent after this many missed heartbeats. The value leaves a margin, because two
/// heartbeats may be late on a busy machine.
const SILENT_AFTER_HEARTBEATS: u32 = 5;

/// How long an election may take before the next candidate starts another, as a multiple of the leader lease.
/// Voting usually takes milliseconds, but can take much longer on a machine that is taking over a dead node's
/// clients. With a shorter timeout, the next candidate would interrupt such an election.
const ELECTION_LEASES: u32 = 2;

/// How many syncs an election waits for, one after the other: the candidate's vote, a peer's, and the result.
const ELECTION_SYNCS: u32 = 3;

/// The maximum number of times that the election timeout doubles. The timeout doubles after every second
/// failed election, not after each one. This way, if there is a single split vote, the retry still finishes
/// before the SMB services self-fence.
const DOUBLINGS_MAX: u32 = 3;

/// How long a problem must persist before the leader steps down because of it, as a multiple of the leader
/// lease. The delay leaves time to restore a broken connection, which takes at most one lease period.
const STEP_DOWN_AFTER_LEASES: u32 = 3;

/// How long a leader refrains from campaigning after it has stepped down, as a multiple of the leader lease.
/// This gives another node time to be elected.
const ASIDE_FOR_LEASES: u32 = 15;

/// The same after a hand-over. That leader is fit, so it returns before the SMB services self-fence.
const HANDED_OVER_FOR_LEASES: u32 = 3;

/// How long elections favour the successor that the outgoing leader has named, as a multiple of the leader
/// lease. The period must last longer than the outgoing leader's lease. It must also end early enough for an
/// election to complete before the SMB services self-fence.
const SUCCESSOR_PREFERRED_LEASES: u32 = 2;

/// How long a node counts as a failed leader after it has stepped down because it could not commit. The
/// period ends early if its commits succeed again. It keeps the leadership from flapping when no node can
/// commit: no leader steps down in favour of a failed leader, so the leadership changes at most twice per
/// period.
const FAILED_FOR: Duration = Duration::from_secs(30);

/// If this node cannot commit for this long although its peers can, it gives up its service lease. The time
/// is long enough for a lagging node to catch up, and shorter than the clients' timeouts.
const LEFT_BEHIND_AFTER: Duration = Duration::from_secs(5);

/// Why a leader steps down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepDown {
    /// A transfer of the leadership was requested.
    HandOver,
    /// Another node can reach more of the cluster than this leader can.
    Surpassed,
    /// A majority of the nodes cannot commit under this leader, but should be able to under another.
    Stalled,
}

/// A peer of this node.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// When the peer's last heartbeat or response arrived.
    pub(super) heard_at: Option<LeaseInstant>,
    /// The newest heartbeat that this node sent as the leader and that the peer accepted, identified by its
    /// term and its send time.
    followed: Option<AcceptedHeartbeat>,
    /// What the peer said about itself in its last heartbeat.
    pub(super) state: PeerState,
    /// When that heartbeat arrived.
    pub(super) state_at: Option<LeaseInstant>,
    /// Why the peer refuses this node's heartbeats. The value is `None` if it accepts them.
    pub(super) refusal_reason: Option<String>,
}

/// A heartbeat of this leader that a peer has accepted. Heartbeats are ordered by term first, and then by
/// send time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AcceptedHeartbeat {
    term: u64,
    sent_at: LeaseInstant,
}

#[derive(Clone, Copy, Debug)]
struct HandOverRequest {
    to: Option<u64>,
    at: LeaseInstant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PreferredSuccessor {
    node: u64,
    until: LeaseInstant,
}

/// The rank of a node as a candidate in an election. Ranks are compared field by field, and the node with the
/// greatest rank campaigns first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    last: Option<LogId>,
    is_fit: bool,
    is_successor: bool,
    /// How many peers the node can reach.
    hears: usize,
    id: Reverse<u64>,
}

/// This node's promise not to vote for any node other than `leader` until the leader lease expires. The lease
/// began at `since`.
#[derive(Clone, Copy, Debug)]
struct Promise {
    leader: u64,
    term: u64,
    since: LeaseInstant,
    /// The successor that the leader has named.
    successor: Option<u64>,
    /// Whether the leader has stepped down, so that this node may vote for `successor` at once.
    is_released: bool,
}

/// A leader's permission to elect its successor before the leader lease expires.
#[derive(Clone, Copy, Debug)]
struct Release {
    to: u64,
    term: u64,
    at: LeaseInstant,
}

/// Tracks the elections that have taken place since this node last had a leader.
#[derive(Debug, Default)]
struct Candidacy {
    /// When a quorum became ready to vote.
    electable_since: Option<LeaseInstant>,
    /// How many elections this node has seen since it last had a leader, including its own.
    elections: u32,
    /// When the newest of these elections began.
    newest_election_at: Option<LeaseInstant>,
    /// The random part of the newest election's timeout, in `0.0..1.0`.
    jitter: f64,
    /// Whether this node has decided to campaign, but has not asked for votes yet.
    campaigns: bool,
}

impl Candidacy {
    fn begin(&mut self, now: LeaseInstant, random: &mut StdRng) {
        self.elections = self.elections.saturating_add(1);
        self.newest_election_at = Some(now);
        self.jitter = random.random();
    }
}

/// What one node knows about its peers. The table holds everything that decisions about elections depend on,
/// so they are synchronous and can be tested without a network.
#[derive(Debug)]
pub(super) struct Table {
    id: u64,
    /// The timeouts in effect.
    pub(super) timeouts: Timeouts,
    /// The voters in effect.
    pub(super) voters: Voters,
    pub(super) peers: BTreeMap<u64, Peer>,
    pub(super) listening: Listening,
    /// When the voters last became a quorum again after an outage. The start of this process counts as an
    /// outage, unless its SMB service still has a lease.
    pub(super) outage_ended_at: Option<LeaseInstant>,
    /// When the reachable voters were last a quorum.
    pub(super) reached_quorum_at: Option<LeaseInstant>,
    /// When this node or a reachable peer last had a quorum. If that has not happened yet, this is the time
    /// of the first check.
    pub(super) quorum_seen_at: Option<LeaseInstant>,
    promise: Option<Promise>,
    /// The lowest term whose leader this node may still follow. It is the newest term in which this node has
    /// followed a leader or may have voted. The value is `None` until the node has loaded its stored vote.
    term_min: Option<u64>,
    candidacy: Candidacy,
    /// The source of the election jitter. It is seeded with the node's id, because the jitter only has to
    /// differ between nodes.
    random: StdRng,
    /// The stalled operations of this node.
    pub(super) stalls: Stalls,
    /// The time since which this leader has had a reason to step down, or `None` if it currently has none.
    unfit_since: Option<LeaseInstant>,
    /// When this node stepped down because nothing committed. Reset to `None` after [`FAILED_FOR`].
    failed_at: Option<LeaseInstant>,
    /// The time since which this node's commits have been stalled while the other nodes keep committing.
    left_behind_since: Option<LeaseInstant>,
    /// The time until which this node neither leads nor campaigns, because it has stepped down.
    pub(super) aside_until: Option<LeaseInstant>,
    /// Whether this node last stepped down on request, and not because it was unfit.
    has_handed_over: bool,
    /// A requested transfer of the leadership: the successor, if one is named, and the time of the request.
    hands_over: Option<HandOverRequest>,
    /// Set when this node has stepped down for a successor that knows of it.
    release: Option<Release>,
    /// The successor that the outgoing leader has named, and the time until which elections prefer that
    /// successor.
    preferred: Option<PreferredSuccessor>,
}

impl Table {
    pub(super) fn new(id: u64, peers: impl IntoIterator<Item = u64>, timeouts: Timeouts) -> Self {
        let peers: BTreeMap<_, _> = peers.into_iter().map(|peer| (peer, Peer::default())).collect();
        Self {
            id,
            timeouts,
            voters: Voters::of(peers.keys().copied().chain([id])),
            peers,
            listening: Listening::default(),
            outage_ended_at: None,
            reached_quorum_at: None,
            quorum_seen_at: None,
            promise: None,
            term_min: None,
            candidacy: Candidacy::default(),
            random: StdRng::seed_from_u64(id),
            stalls: Stalls::default(),
            unfit_since: None,
            failed_at: None,
            left_behind_since: None,
            aside_until: None,
            has_handed_over: false,
            hands_over: None,
            release: None,
            preferred: None,
        }
    }

    /// Adds and removes peers, so that the cluster has these nodes.
    pub(super) fn set_nodes(&mut self, nodes: impl Iterator<Item = u64> + Clone) {
        let peers = nodes.filter(|node| *node != self.id);
        if !peers.clone().eq(self.peers.keys().copied()) {
            self.peers = peers.map(|peer| (peer, self.peers.remove(&peer).unwrap_or_default())).collect();
        }
    }

    /// Whether every quorum must include this node. If so, the node must not step down.
    fn is_needed(&self) -> bool {
        !self.voters.is_quorum(|node| node != self.id)
    }

    /// Lets this node campaign again before `aside_until`, the end of its waiting period after stepping down.
    /// This is allowed in two cases: every quorum needs this node, or this node has handed over the
    /// leadership and now follows a new leader. Returns true if this call has ended the wait.
    pub(super) fn return_if_needed(&mut self, now: LeaseInstant) -> bool {
        let has_successor = self.has_handed_over && self.leader(now).is_some();
        (self.is_needed() || has_successor) && self.aside_until.take().is_some()
    }

    /// Whether the reachable peers are a quorum without this node.
    pub(super) fn others_form_quorum(&self, now: LeaseInstant) -> bool {
        self.voters.is_quorum(|node| self.peers.get(&node).is_some_and(|peer| self.hears(peer, now)))
    }

    /// Updates [`Self::listening`]. Returns whether this node has tried to reach every peer since the last
    /// outage.
    pub(super) fn listen(&mut self, now: LeaseInstant) -> bool {
        let silent = self.peers.iter().filter(|(_, peer)| !self.hears(peer, now));
        let silent: Vec<_> = silent.map(|(id, _)| *id).collect();
        let reaches = |node| self.peers.get(&node).map_or(node == self.id, |peer| self.hears(peer, now));
        let reaches_quorum = self.voters.is_quorum(reaches);
        self.listening.update(reaches_quorum, &silent, self.timeouts.node_down_after(), now);
        if reaches_quorum {
            let before = self.reached_quorum_at.replace(now);
            if before.is_none_or(|before| now.since(before) > self.timeouts.node_down_after() / 2) {
                self.outage_ended_at = Some(now);
            }
        }
        self.listening.has_tried_all_peers
    }

    /// Until when this node waits for the others after the last outage. An outage whose end has not been
    /// noticed yet counts as ending `now`.
    pub(super) fn waits_for_others_until(&self, now: LeaseInstant) -> Option<LeaseInstant> {
        let is_over =
            self.reached_quorum_at.is_some_and(|at| now.since(at) <= self.timeouts.node_down_after() / 2);
        Some(if is_over { self.outage_ended_at? } else { now } + self.timeouts.return_within())
    }

    /// Whether the SMB service of `node` may still be on its way back from an outage, and so must not be
    /// declared down. A node that has been back and fails again gets no such time.
    pub(super) fn may_return(&self, node: u64, own_awaits_lease: bool, now: LeaseInstant) -> bool {
        let Some(until) = self.waits_for_others_until(now).filter(|until| now < *until) else { return false };
        let ended_at = until - self.timeouts.return_within();
        let is_away = |peer: &Peer| peer.state.awaits_lease || peer.state_at < Some(ended_at);
        self.peers.get(&node).map_or(own_awaits_lease, is_away)
    }

    /// Records this node's current Raft term. From now on, the node follows only leaders of this term or
    /// later.
    pub(super) fn note_term(&mut self, term: u64) {
        self.term_min = self.term_min.max(Some(term));
    }

    /// Notes that a message of a peer has arrived.
    pub(super) fn heard(&mut self, peer: u64, now: LeaseInstant) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.heard_at = peer.heard_at.max(Some(now));
        }
    }

    /// Notes whether a peer accepts the heartbeats of this node.
    pub(super) fn note_refusal(&mut self, peer: u64, refusal_reason: Option<String>) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.refusal_reason = refusal_reason;
        }
    }

    /// Whether a peer is reachable: it has sent a message within the last few heartbeats.
    pub(super) fn hears(&self, peer: &Peer, now: LeaseInstant) -> bool {
        peer.heard_at.is_some_and(|heard_at| {
            now.since(heard_at) < SILENT_AFTER_HEARTBEATS * self.timeouts.heartbeat_interval()
        })
    }

    /// The peers that could acknowledge entries: they are reachable and vote, and their disks work.
    fn able_peers(&self, now: LeaseInstant) -> impl Iterator<Item = (u64, &PeerState)> {
        let heard = self.peers.iter().filter(move |(_, peer)| self.hears(peer, now));
        let states = heard.map(|(id, peer)| (*id, &peer.state));
        states.filter(|(_, state)| !state.is_recovering && !state.sync_is_stalled)
    }

    /// Records the stalled operations of this node.
    pub(super) fn note_stalls(&mut self, stalls: Stalls, now: LeaseInstant) {
        let commits_again = !stalls.commit && !self.is_aside(now);
        self.failed_at.take_if(|failed_at| commits_again || now.since(*failed_at) >= FAILED_FOR);
        self.stalls = stalls;
    }

    /// Whether this node recently stepped down as the leader because nothing committed.
    pub(super) fn has_failed_as_leader(&self) -> bool {
        self.failed_at.is_some()
    }

    /// Whether the clients of this node should fail over to another node. Returns true if three conditions
    /// have held for some time: this node's commits are stalled, a quorum of peers still commits, and one of
    /// those peers has an SMB service.
    pub(super) fn is_left_behind(&mut self, now: LeaseInstant) -> bool {
        let working = || self.able_peers(now).filter(|(_, state)| !state.commit_is_stalled);
        let is_behind = self.stalls.commit
            && self.voters.is_quorum(|node| working().any(|(id, _)| id == node))
            && working().any(|(_, state)| state.has_service);
        self.left_behind_since = is_behind.then(|| self.left_behind_since.unwrap_or(now));
        self.left_behind_since.is_some_and(|since| now.since(since) >= LEFT_BEHIND_AFTER)
    }

    /// The peers that are reachable, and have loaded their log.
    pub(super) fn reachable_nodes(&self, now: LeaseInstant) -> BTreeSet<u64> {
        let has_log = |peer: &Peer| peer.state.last_log_id.is_some();
        let heard = self.peers.iter().filter(|(_, peer)| self.hears(peer, now) && has_log(peer));
        heard.map(|(id, _)| *id).collect()
    }

    /// Handles a heartbeat from `leader`. Returns false if this node must not follow that leader. Otherwise
    /// this node follows it, and promises to vote for no other node until the leader lease expires.
    pub(super) fn follow(&mut self, leader: u64, term: u64, now: LeaseInstant) -> bool {
        // Refuse to follow while this node is campaigning as the only voter. Normally a candidate calls
        // `may_vote`, which raises `term_min`, so the old leader's heartbeats fail the term check below. A
        // sole voter elects itself without calling `may_vote`, so it needs this extra check.
        let elects_itself = self.candidacy.campaigns && self.voters.is_quorum(|node| node == self.id);
        // A heartbeat from before the leader stepped down can arrive after the news of that.
        let is_overtaken = self.valid_promise(now).is_some_and(|it| it.is_released && it.term == term);
        if elects_itself || is_overtaken || self.term_min.is_none_or(|term_min| term < term_min) {
            return false;
        }
        self.hands_over = None;
        self.term_min = Some(term);
        let successor = self.promise.filter(|it| it.term == term).and_then(|it| it.successor);
        self.promise = Some(Promise { leader, term, since: now, successor, is_released: false });
        self.candidacy = Candidacy::default();
        true
    }

    fn valid_promise(&self, now: LeaseInstant) -> Option<Promise> {
        self.promise.filter(|promise| now < promise.since + self.timeouts.leader_lease())
    }

    /// The leader that this node follows, or `None` if there is no unexpired leader lease.
    pub(super) fn leader(&self, now: LeaseInstant) -> Option<u64> {
        self.valid_promise(now).filter(|promise| !promise.is_released).map(|promise| promise.leader)
    }

    /// Whether a leader lease keeps this node from voting for `candidate`. That may be its own.
    fn is_bound(&self, candidate: u64, now: LeaseInstant) -> bool {
        self.valid_promise(now).is_some_and(|it| !it.is_released || it.successor != Some(candidate))
            || self.valid_release(now).is_some_and(|release| release.to != candidate)
    }

    /// Whether the leader has just stepped down, and its successor may be elected.
    pub(super) fn is_handing_over(&self, now: LeaseInstant) -> bool {
        self.valid_promise(now).is_some_and(|it| it.is_released && Some(it.term) == self.term_min)
    }

    /// The term of the last leader that this node has followed, if that leader has named it as its successor.
    /// This node may then have been elected before that leader's lease had expired.
    pub(super) fn named_in(&self) -> Option<u64> {
        self.promise.filter(|promise| promise.successor == Some(self.id)).map(|promise| promise.term)
    }

    /// When the newest heartbeat of a leader arrived.
    pub(super) fn followed_at(&self) -> Option<LeaseInstant> {
        self.promise.map(|promise| promise.since)
    }

    /// Whether this node may vote in `term` for `candidate`, which may be itself. Once this has returned
    /// true, the node follows no leader of an earlier term.
    pub(super) fn may_vote(&mut self, term: u64, candidate: u64, now: LeaseInstant) -> bool {
        // Like its followers, a leader votes only for its successor until its own leader lease has expired.
        let followed_at = self.term_min.and_then(|leads_in| self.quorum_followed_at(leads_in, now));
        let leads_still = !self.peers.is_empty()
            && self.valid_release(now).is_none()
            && followed_at.is_some_and(|followed_at| now.since(followed_at) < self.timeouts.leader_lease());
        if self.is_bound(candidate, now) || leads_still {
            return false;
        }
        if Some(term) > self.term_min {
            self.term_min = Some(term);
            // A new term means a new election, so record it. Skip this if this node is the candidate, because
            // `should_campaign` has then already recorded the election.
            if !std::mem::take(&mut self.candidacy.campaigns) {
                self.candidacy.begin(now, &mut self.random);
            }
        }
        true
    }

    /// Notes that a peer has accepted a heartbeat of this leader, which was sent at `sent_at`.
    pub(super) fn followed(&mut self, by: u64, term: u64, sent_at: LeaseInstant) {
        if let Some(peer) = self.peers.get_mut(&by) {
            peer.followed = peer.followed.max(Some(AcceptedHeartbeat { term, sent_at }));
        }
    }

    /// Whether this node may claim to lead in this term: it has neither voted in a later term nor stepped
    /// down.
    pub(super) fn may_lead(&self, term: u64, now: LeaseInstant) -> bool {
        self.term_min.is_some_and(|term_min| term >= term_min) && !self.is_aside(now)
    }

    fn is_aside(&self, now: LeaseInstant) -> bool {
        self.aside_until.is_some_and(|until| now < until)
    }

    /// Notes that this node leads in this term.
    pub(super) fn leads(&mut self, term: u64) {
        self.note_term(term);
        self.candidacy = Candidacy::default();
    }

    /// Returns the time at which this leader sent the newest heartbeat that a quorum has accepted. Only
    /// heartbeats of `term` count.
    pub(super) fn quorum_followed_at(&self, term: u64, now: LeaseInstant) -> Option<LeaseInstant> {
        self.voters.reached_by_quorum(|node| match self.peers.get(&node) {
            Some(peer) => peer.followed.filter(|beat| beat.term == term).map(|beat| beat.sent_at),
            // This node counts as its own follower.
            None => (node == self.id).then_some(now),
        })
    }

    /// Whether this node should start an election now. `last` is its newest log entry. Once a quorum is ready
    /// to vote, the nodes campaign one after another: if a candidate is not elected in time, the next one
    /// campaigns. The node with the most up-to-date log (by term, then by index) goes first, because Raft
    /// might reject any other candidate. Among nodes with equal logs, four criteria apply in order. First,
    /// prefer a node whose disk works and that has not recently failed as the leader. Second, prefer the
    /// successor that the old leader has named. Third, prefer the node that reaches the most peers. Finally,
    /// prefer the lowest id.
    ///
    /// Nodes may disagree about the order of the candidates, if they reach different peers or know different
    /// memberships. So after three failed elections, each node waits for a random time before it campaigns
    /// (Raft, 5.2). Any node can then be first, but a better candidate is more likely to be first.
    pub(super) fn should_campaign(&mut self, last: Option<LogId>, now: LeaseInstant) -> bool {
        let preferred =
            self.preferred.filter(|successor| now < successor.until).map(|successor| successor.node);
        let rank = |last, is_unfit: bool, hears: usize, id| Rank {
            last,
            is_fit: !is_unfit,
            is_successor: preferred == Some(id),
            hears,
            id: Reverse(id),
        };
        let is_unfit = self.stalls.sync || self.has_failed_as_leader();
        let own_rank = rank(last, is_unfit, self.reachable_nodes(now).len(), self.id);
        // Campaign only if a quorum is ready, meaning reachable and free to vote. Do not count a peer that
        // has a newer log and reports a reduced set of voters, because this node may have missed that
        // membership change. Such a peer would refuse to vote for this node's older log.
        let is_ready = |peer: &Peer| {
            peer.state.votes
                && self.hears(peer, now)
                && !(peer.state.has_fewer_voters && peer.state.last_log_id.map(LogId::from) > last)
        };
        let is_electable =
            self.voters.is_quorum(|node| self.peers.get(&node).map_or(node == self.id, is_ready));
        let rivals = self.peers.iter().filter(|(_, peer)| is_ready(peer) && !peer.state.is_passive);
        let ranks = rivals.map(|(id, Peer { state, .. })| {
            let is_unfit = state.sync_is_stalled || state.has_failed_as_leader;
            rank(state.last_log_id.map(LogId::from), is_unfit, state.hears.len(), *id)
        });
        let ranks: Vec<_> = ranks.collect();
        // A successor waits for the last entries of its leader, or it could lose the election.
        let former = self.valid_promise(now).and_then(|promise| self.peers.get(&promise.leader));
        let is_behind = former.is_some_and(|peer| peer.state.last_log_id.map(LogId::from) > last);
        if !is_electable || is_behind || self.is_bound(self.id, now) || self.is_aside(now) {
            self.candidacy.electable_since = None;
            return false;
        }
        let better = ranks.iter().filter(|rank| **rank > own_rank).count();
        let better = u32::try_from(better).unwrap_or(u32::MAX);
        let turn = self.turn_to_campaign(better, now);
        let is_due = now >= turn;
        if is_due {
            self.candidacy.campaigns = true;
            self.candidacy.begin(now, &mut self.random);
        }
        is_due
    }

    /// Returns the earliest time at which this node may campaign. `better` is the number of candidates that
    /// rank above this node.
    fn turn_to_campaign(&mut self, better: u32, now: LeaseInstant) -> LeaseInstant {
        let sync =
            Duration::from_micros(self.able_peers(now).map(|(_, peer)| peer.sync_us).max().unwrap_or(0));
        // A faulty peer must not be able to postpone elections for long.
        let sync = sync.min(self.timeouts.stalled_after());
        let timeout = ELECTION_LEASES * self.timeouts.leader_lease() + ELECTION_SYNCS * sync;
        match self.candidacy.newest_election_at {
            None => *self.candidacy.electable_since.get_or_insert(now) + timeout * better,
            Some(newest_election_at) => match self.candidacy.elections.saturating_sub(1) / 2 {
                0 => newest_election_at + timeout * (better + 1),
                doublings => {
                    let timeout = timeout * (1 << doublings.min(DOUBLINGS_MAX));
                    newest_election_at + timeout + (timeout * (better + 1)).mul_f64(self.candidacy.jitter)
                }
            },
        }
    }

    /// Requests a transfer of the leadership, to node `to` if it is given. This leader steps down later, once
    /// a heartbeat has announced the successor to the peers.
    pub(super) fn hand_over(&mut self, to: Option<u64>, now: LeaseInstant) {
        // A request that crosses the end of this leadership must not end the next one.
        self.hands_over = (!self.is_aside(now)).then_some(HandOverRequest { to, at: now });
    }

    /// The node to which this leader was asked to transfer the leadership, or has just released its
    /// followers.
    pub(super) fn successor(&self, now: LeaseInstant) -> Option<u64> {
        self.hands_over.and_then(|request| request.to).or(self.valid_release(now).map(|it| it.to))
    }

    /// The term in which this node has just stepped down for its [successor](Self::successor).
    pub(super) fn released_in(&self, now: LeaseInstant) -> Option<u64> {
        self.valid_release(now).map(|release| release.term)
    }

    fn valid_release(&self, now: LeaseInstant) -> Option<Release> {
        self.release.filter(|it| self.hands_over.is_none() && now.since(it.at) < self.timeouts.leader_lease())
    }

    /// Notes the successor that a leader has named. `released_in` says that it has stepped down in that term.
    pub(super) fn succeeds(
        &mut self,
        leader: u64,
        successor: u64,
        released_in: Option<u64>,
        now: LeaseInstant,
    ) {
        let Some(promise) = self.valid_promise(now).filter(|promise| promise.leader == leader) else {
            return;
        };
        let until = now + SUCCESSOR_PREFERRED_LEASES * self.timeouts.leader_lease();
        self.preferred = Some(PreferredSuccessor { node: successor, until });
        let is_released = promise.is_released || released_in == Some(promise.term);
        self.promise = Some(Promise { successor: Some(successor), is_released, ..promise });
    }

    /// Returns the reason why this leader should step down now, if there is one. `led_for` is how long it has
    /// been the leader. After returning a reason, the node stops acting as the leader for some lease periods.
    pub(super) fn should_step_down(&mut self, led_for: Duration, now: LeaseInstant) -> Option<StepDown> {
        // A successor that knows its role waits longer before it declares a node down. Only then is it safe
        // to elect it at once.
        let has_accepted = |to: &u64| {
            self.peers
                .get(to)
                .is_some_and(|peer| peer.state.named_in.is_some_and(|it| Some(it) == self.term_min))
        };
        let accepted = self.hands_over.and_then(|request| request.to).filter(has_accepted);
        let is_announced = |request: HandOverRequest| {
            accepted.is_some() || now.since(request.at) >= self.timeouts.heartbeat_interval()
        };
        // Blame stalled commits on this leader only after it has led for a while, because the stall may have
        // begun under the previous leader.
        let is_stalled = led_for >= self.timeouts.stalled_after() && self.has_replacement(now);
        let unfit = is_stalled.then_some(StepDown::Stalled);
        let is_surpassed = self.is_surpassed(now) && !self.is_needed();
        let unfit = unfit.or(is_surpassed.then_some(StepDown::Surpassed));
        self.unfit_since = unfit.map(|_| self.unfit_since.unwrap_or(now));
        let has_lasted = |since| now.since(since) >= STEP_DOWN_AFTER_LEASES * self.timeouts.leader_lease();
        // While the last leader's lease runs, nobody could be elected, so this one goes on until then.
        let may_hand_over = self.valid_promise(now).is_none();
        let reason = match may_hand_over && self.hands_over.is_some_and(is_announced) {
            true => StepDown::HandOver,
            false => unfit.filter(|_| self.unfit_since.is_some_and(has_lasted))?,
        };
        if reason == StepDown::Stalled {
            self.failed_at = Some(now);
        }
        self.hands_over = None;
        self.release = accepted.zip(self.term_min).map(|(to, term)| Release { to, term, at: now });
        self.has_handed_over = reason == StepDown::HandOver;
        self.unfit_since = None;
        let leases = if self.has_handed_over { HANDED_OVER_FOR_LEASES } else { ASIDE_FOR_LEASES };
        self.aside_until = Some(now + leases * self.timeouts.leader_lease());
        Some(reason)
    }

    /// Whether another leader would do better than this one. Returns true if a quorum of peers report stalled
    /// commits, although their disks and the network links between them seem to work. This leader is then the
    /// likely cause of the stall.
    fn has_replacement(&self, now: LeaseInstant) -> bool {
        let waiting = || {
            self.able_peers(now).filter(|(_, state)| state.commit_is_stalled && !state.has_failed_as_leader)
        };
        let reaches = |from: &PeerState, to| from.hears.contains(&to) && !from.stalled_probes.contains(&to);
        waiting().any(|(id, state)| {
            let follows = |node| {
                waiting().any(|(other, its)| other == node && reaches(state, other) && reaches(its, id))
            };
            !state.is_passive && self.voters.is_quorum(|node| node == id || follows(node))
        })
    }

    /// Whether some peer can reach every node that this node can reach, and at least one more.
    fn is_surpassed(&self, now: LeaseInstant) -> bool {
        let mut reached = self.reachable_nodes(now);
        reached.insert(self.id);
        self.peers.iter().filter(|(_, peer)| self.hears(peer, now)).any(|(id, peer)| {
            let theirs: BTreeSet<_> = peer.state.hears.iter().copied().chain([*id]).collect();
            theirs.len() > reached.len() && theirs.is_superset(&reached)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Profile;

    const HEARTBEAT: Duration = Duration::from_millis(40);
    const LEASE: Duration = Duration::from_millis(120);
    const LONG: Duration = Duration::from_secs(60);

    /// Timeouts with [`HEARTBEAT`] and [`LEASE`].
    fn timeouts() -> Timeouts {
        statedb::Timing::from(Profile::Fast.timing()).into()
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// The table of node `id` in a cluster of `nodes`. Its last vote was in term 5.
    fn table(id: u64, nodes: u64) -> (Table, LeaseInstant) {
        let mut table = Table::new(id, (1..=nodes).filter(|peer| *peer != id), timeouts());
        table.note_term(5);
        (table, LeaseInstant::now())
    }

    /// An entry of term 4.
    fn entry(index: u64) -> Option<LogId> {
        Some(LogId { term: 4, index })
    }

    /// The state of a peer that is ready to vote, can reach one other node, and whose log ends at index
    /// `last`.
    fn voter(last: u64) -> PeerState {
        let last_log_id = entry(last).map(Into::into);
        PeerState { votes: true, last_log_id, hears: vec![9], ..PeerState::default() }
    }

    fn receives(table: &mut Table, peer: u64, state: PeerState, now: LeaseInstant) {
        table.heard(peer, now);
        table.peers.get_mut(&peer).expect("a peer").state = state;
    }

    #[test]
    fn a_follower_votes_for_no_other_node_while_the_leader_lease_runs() {
        let (mut table, now) = table(2, 3);
        assert!(table.follow(1, 5, now));
        assert!(!table.may_vote(6, 3, now + LEASE - ms(1)));
        assert!(table.may_vote(6, 3, now + LEASE));
        assert!(!table.follow(1, 5, now + LEASE), "the leader of an earlier term");
        assert!(table.follow(3, 6, now + LEASE));
    }

    #[test]
    fn a_node_that_does_not_know_its_vote_follows_no_leader() {
        let mut table = Table::new(2, [1, 3], timeouts());
        let now = LeaseInstant::now();
        assert!(!table.follow(1, 5, now));
        table.note_term(6);
        assert!(!table.follow(1, 5, now));
        assert!(table.follow(1, 6, now));
    }

    #[test]
    fn only_voters_confirm_a_leader_and_a_change_needs_both_sets() {
        let (mut table, now) = table(1, 5);
        table.followed(2, 5, now);
        table.followed(3, 5, now + ms(10));
        for (sets, expected) in [
            (vec![vec![1]], Some(now + ms(20))),
            (vec![vec![3]], Some(now + ms(10))),
            (vec![vec![1, 4]], None),
            (vec![vec![1], vec![1, 2, 3, 4, 5]], Some(now)),
            (vec![vec![1, 2, 3, 4, 5], vec![4]], None),
        ] {
            table.voters = Voters(sets.into_iter().map(BTreeSet::from_iter).collect());
            assert_eq!(table.quorum_followed_at(5, now + ms(20)), expected, "{:?}", table.voters);
        }
    }

    #[test]
    fn a_node_that_has_missed_a_change_of_the_voters_does_not_campaign() {
        let (mut table, now) = table(2, 3);
        receives(&mut table, 3, PeerState { has_fewer_voters: true, is_passive: true, ..voter(8) }, now);
        assert!(!table.should_campaign(entry(7), now));
        table.voters = Voters::of([2]);
        assert!(table.should_campaign(entry(8), now), "the only voter waits for nobody");
        assert!(!table.follow(1, 5, now), "it may lead already");
    }

    #[test]
    fn a_node_that_has_handed_over_campaigns_at_once_when_it_is_the_only_voter() {
        let (mut table, start) = table(1, 3);
        table.hand_over(None, start);
        let now = start + HEARTBEAT;
        assert_eq!(table.should_step_down(LONG, now), Some(StepDown::HandOver));
        assert!(!table.return_if_needed(now));
        table.voters = Voters::of([1]);
        assert!(table.return_if_needed(now) && table.should_campaign(entry(7), now));
    }

    #[test]
    fn a_leader_keeps_its_vote_while_a_majority_follows_it() {
        let (mut table, now) = table(1, 5);
        table.leads(5);
        table.followed(2, 5, now);
        assert_eq!(table.quorum_followed_at(5, now), None, "two of five");
        table.followed(3, 5, now + ms(10));
        table.followed(4, 4, now + ms(20));
        assert_eq!(table.quorum_followed_at(5, now), Some(now));
        table.followed(4, 5, now + ms(20));
        assert_eq!(
            table.quorum_followed_at(5, now + ms(20)),
            Some(now + ms(10)),
            "the older of the newest two"
        );
        assert!(!table.may_vote(6, 3, now + ms(10) + LEASE - ms(1)));
        assert!(table.may_vote(6, 3, now + ms(10) + LEASE));
        assert!(!table.may_lead(5, now + ms(10) + LEASE), "it has voted in term 6");
    }

    #[test]
    fn the_node_with_the_newest_entry_campaigns_first_if_a_majority_is_ready_to_vote() {
        let (mut table, now) = table(2, 3);
        assert!(!table.should_campaign(entry(7), now), "it is alone");
        receives(&mut table, 3, PeerState { votes: false, ..voter(7) }, now);
        assert!(!table.should_campaign(entry(7), now), "node 3 has a leader");
        receives(&mut table, 3, voter(8), now);
        assert!(!table.should_campaign(entry(7), now), "node 3 has a longer log");
        let later = Some(LogId { term: 5, index: 6 }.into());
        receives(&mut table, 3, PeerState { last_log_id: later, ..voter(0) }, now);
        assert!(!table.should_campaign(entry(7), now), "node 3 has an entry of a later term");
        receives(&mut table, 3, PeerState { hears: [1, 2].into(), ..voter(7) }, now);
        assert!(!table.should_campaign(entry(7), now), "node 3 hears more nodes");
        receives(&mut table, 3, voter(7), now);
        assert!(table.should_campaign(entry(7), now), "among equals the lower id");
        assert!(!table.should_campaign(entry(7), now + HEARTBEAT), "an election takes a moment");
    }

    #[test]
    fn each_node_gets_an_undisturbed_election_whatever_the_nodes_know_of_each_other() {
        const LATENCY_MS: u64 = 150;
        // The logs of nodes 1 and 2 both end at index 7. `assumed` gives each node's belief about the last
        // index in the other node's log. If these beliefs are wrong, the nodes disagree about which of them
        // should campaign first.
        for (assumed, what) in [([7, 7], "same order"), ([6, 6], "each is first"), ([8, 8], "each is last")] {
            let (first, start) = table(1, 3);
            let (second, _) = table(2, 3);
            let mut tables = [first, second];
            let mut campaigns = Vec::<(u64, u64, u64)>::new();
            for millis in (0..120_000).step_by(10) {
                let now = start + ms(millis);
                for (table, assumed) in tables.iter_mut().zip(assumed) {
                    receives(table, 3 - table.id, voter(assumed), now);
                    for (.., term) in campaigns.iter().filter(|(at, ..)| at + LATENCY_MS == millis) {
                        assert!(table.may_vote(*term, 0, now));
                    }
                    if table.should_campaign(entry(7), now) {
                        let term = table.term_min.expect("a term") + 1;
                        assert!(table.may_vote(term, 0, now));
                        campaigns.push((millis, table.id, term));
                    }
                }
            }
            let is_undisturbed = |three: &&[(u64, u64, u64)]| {
                three.windows(2).all(|pair| pair[0].0 + 2 * LATENCY_MS < pair[1].0)
            };
            let undisturbed: Vec<_> =
                campaigns.windows(3).filter(is_undisturbed).map(|three| three[1]).collect();
            let candidates: BTreeSet<_> = undisturbed.iter().map(|(_, id, _)| *id).collect();
            assert_eq!(candidates, [1, 2].into(), "{what}: {campaigns:?}");
            assert!(undisturbed[0].0 < 10_000, "{what}: {campaigns:?}");
            let elections = campaigns.iter().filter(|(at, ..)| *at < 10_000).count();
            assert!((5..=15).contains(&elections), "{what}: {elections} elections in 10 s");
        }
    }

    #[test]
    fn the_successor_that_a_leader_names_campaigns_first() {
        let (mut leader, start) = table(1, 3);
        leader.leads(5);
        leader.hand_over(Some(3), start);
        assert_eq!(leader.successor(start), Some(3));
        assert_eq!(leader.should_step_down(LONG, start), None, "its peers do not know the successor yet");
        let aside_at = start + HEARTBEAT;
        assert_eq!(leader.should_step_down(LONG, aside_at), Some(StepDown::HandOver));
        assert!(!leader.may_lead(5, aside_at) && leader.successor(aside_at).is_none());
        assert!(!leader.return_if_needed(aside_at), "no successor leads yet");
        assert!(leader.follow(3, 6, aside_at) && leader.return_if_needed(aside_at));

        // When the leader lease expires, the named successor (node 3) must campaign first, although node 2
        // would normally go first because of its lower id.
        let (mut second, _) = table(2, 3);
        let (mut third, _) = table(3, 3);
        let over = start + LEASE;
        let late = over + ELECTION_LEASES * LEASE;
        for (table, other) in [(&mut second, 3), (&mut third, 2)] {
            assert!(table.follow(1, 5, start));
            table.succeeds(2, 3, None, start);
            assert_eq!(table.preferred, None, "only a leader has a successor");
            table.succeeds(1, 3, None, start);
            receives(table, other, voter(7), over);
        }
        assert!(!third.should_campaign(entry(6), over), "node 2 has a longer log, and would not vote for it");
        assert!(!second.should_campaign(entry(7), over) && third.should_campaign(entry(7), over));
        receives(&mut second, 3, voter(7), late);
        assert!(second.should_campaign(entry(7), late), "node 3 was not elected");
    }

    #[test]
    fn only_a_successor_that_knows_its_role_is_elected_before_the_lease_expires() {
        let (mut leader, now) = table(1, 3);
        leader.leads(5);
        leader.hand_over(Some(3), now);
        let (mut second, mut third) = (table(2, 3).0, table(3, 3).0);
        for (table, other) in [(&mut second, 3), (&mut third, 2)] {
            assert!(table.follow(1, 5, now));
            table.succeeds(1, 3, leader.released_in(now), now);
            receives(table, other, voter(7), now);
            assert!(!table.may_vote(6, 3, now), "the leader has not stepped down");
        }
        assert_eq!(leader.should_step_down(LONG, now), None);

        receives(&mut leader, 3, PeerState { named_in: third.named_in(), ..voter(7) }, now);
        assert_eq!(leader.should_step_down(LONG, now), Some(StepDown::HandOver));
        leader.note_term(6);
        assert!(!leader.may_vote(7, 2, now), "its own lease binds it, also in a later term");
        second.succeeds(1, 3, Some(4), now);
        assert!(!second.may_vote(6, 3, now), "that release is of another term");
        for table in [&mut second, &mut third] {
            table.succeeds(1, leader.successor(now).unwrap(), leader.released_in(now), now);
        }
        assert!(!second.should_campaign(entry(8), now) && !third.may_vote(6, 2, now));
        assert!(third.should_campaign(entry(7), now) && second.may_vote(6, 3, now));
        assert_eq!((second.named_in(), third.named_in()), (None, Some(5)));
    }

    /// Node 1 has just stepped down in term 5 for node 3. Its log ends at index 8.
    fn handed_over() -> (Table, Table, LeaseInstant) {
        let ((mut leader, now), (mut successor, _)) = (table(1, 3), table(3, 3));
        leader.leads(5);
        leader.followed(3, 5, now);
        leader.hand_over(Some(3), now);
        receives(&mut leader, 3, PeerState { named_in: Some(5), ..voter(7) }, now);
        assert_eq!(leader.should_step_down(LONG, now), Some(StepDown::HandOver));
        assert!(successor.follow(1, 5, now));
        successor.succeeds(1, 3, leader.released_in(now), now);
        receives(&mut successor, 1, PeerState { is_passive: true, ..voter(8) }, now);
        (leader, successor, now)
    }

    #[test]
    fn a_successor_waits_for_the_last_entry_and_then_has_the_vote_of_its_leader() {
        let (mut leader, mut successor, now) = handed_over();
        assert!(!successor.should_campaign(entry(7), now));
        assert!(successor.should_campaign(entry(8), now));
        assert!(!leader.may_vote(6, 2, now) && leader.may_vote(6, 3, now));
    }

    #[test]
    fn a_successor_leads_until_the_lease_of_the_last_leader_has_expired() {
        let (_, mut successor, now) = handed_over();
        successor.leads(6);
        successor.hand_over(Some(2), now);
        assert_eq!(successor.should_step_down(LONG, now + LEASE - ms(1)), None);
        assert_eq!(successor.should_step_down(LONG, now + LEASE), Some(StepDown::HandOver));
    }

    #[test]
    fn a_late_heartbeat_does_not_undo_a_hand_over() {
        let (_, mut successor, now) = handed_over();
        assert!(!successor.follow(1, 5, now) && successor.may_vote(6, 3, now));
    }

    #[test]
    fn a_leader_whose_successor_is_not_elected_returns_and_stays() {
        let (mut leader, _, now) = handed_over();
        leader.hand_over(Some(2), now);
        let later = now + HANDED_OVER_FOR_LEASES * LEASE;
        assert!(!leader.may_lead(5, later - ms(1)) && leader.may_lead(5, later));
        assert_eq!(leader.should_step_down(LONG, later), None, "the second request came too late");
    }

    #[test]
    fn a_leader_steps_aside_for_a_node_that_reaches_more() {
        let (mut table, start) = table(1, 3);
        table.leads(5);
        // This node does not hear node 3, but node 2 does.
        let second = PeerState { hears: vec![1, 3], ..voter(7) };
        let after = first_true(&mut table, start, &[second], |table, now| {
            table.should_step_down(LONG, now) == Some(StepDown::Surpassed)
        });
        let aside_at = start + after.filter(|after| *after < ms(2000)).expect("it steps aside");
        assert!(aside_at.since(start) >= STEP_DOWN_AFTER_LEASES * LEASE, "not for one lost message");
        assert!(!table.may_lead(5, aside_at) && !table.should_campaign(entry(7), aside_at));
        assert!(
            table.may_lead(5, aside_at + ASIDE_FOR_LEASES * LEASE),
            "it may lead again if no other node was elected"
        );

        // If node 2 does not hear node 3 either, node 3 is down, and the leader stays.
        let (mut table, start) = self::table(1, 3);
        let second = PeerState { hears: vec![1], ..voter(7) };
        let steps_down = |table: &mut Table, now| table.should_step_down(LONG, now).is_some();
        assert_eq!(first_true(&mut table, start, &[second], steps_down), None);
    }

    /// The state that node `id` (2 or 3) of a three-node cluster reports while its commits are stalled.
    fn waiting(id: u64) -> PeerState {
        PeerState { hears: [1, 5 - id].into(), commit_is_stalled: true, has_service: true, ..voter(7) }
    }

    /// Calls `check` for ten simulated seconds, while nodes 2 and up report the states in `peers`. Returns
    /// the time at which `check` first returned true.
    fn first_true(
        table: &mut Table,
        start: LeaseInstant,
        peers: &[PeerState],
        check: impl Fn(&mut Table, LeaseInstant) -> bool,
    ) -> Option<Duration> {
        (0..10_000).step_by(10).map(ms).find(|after| {
            (2..).zip(peers).for_each(|(id, state)| receives(table, id, state.clone(), start + *after));
            check(table, start + *after)
        })
    }

    #[test]
    fn a_leader_that_commits_nothing_steps_aside_only_if_the_others_could_do_better() {
        for (third, steps_down, why) in [
            (waiting(3), true, "both wait"),
            (PeerState { stalled_probes: vec![1], ..waiting(3) }, true, "the link to the leader is bad"),
            (PeerState { commit_is_stalled: false, ..waiting(3) }, false, "only node 2 waits"),
            (PeerState { sync_is_stalled: true, ..waiting(3) }, false, "a disk hangs"),
            (PeerState { stalled_probes: vec![1, 2], ..waiting(3) }, false, "all links are bad"),
            (PeerState { hears: [1].into(), ..waiting(3) }, false, "they do not reach each other"),
            (PeerState { has_failed_as_leader: true, ..waiting(3) }, false, "it has done no better"),
            (PeerState { is_recovering: true, ..waiting(3) }, false, "it does not vote"),
        ] {
            let (mut table, start) = table(1, 3);
            let after = first_true(&mut table, start, &[waiting(2), third], |table, now| {
                table.should_step_down(now.since(start), now) == Some(StepDown::Stalled)
            });
            let expected = timeouts().stalled_after() + STEP_DOWN_AFTER_LEASES * LEASE;
            assert_eq!(after, steps_down.then_some(expected), "{why}");
            assert_eq!(table.has_failed_as_leader(), steps_down, "{why}");
        }
    }

    #[test]
    fn a_failed_leader_or_a_node_with_a_hung_disk_campaigns_last_among_equals() {
        for first in [
            PeerState { has_failed_as_leader: true, ..voter(7) },
            PeerState { sync_is_stalled: true, ..voter(7) },
        ] {
            let (mut table, now) = table(2, 3);
            receives(&mut table, 1, first, now);
            assert!(table.should_campaign(entry(7), now));
        }
    }

    #[test]
    fn a_node_gives_up_its_service_only_if_others_commit_and_can_take_its_clients() {
        let working = |id, has_service| PeerState { commit_is_stalled: false, has_service, ..waiting(id) };
        for (is_stalled, peers, gives_up) in [
            (true, [working(2, true), working(3, false)], true),
            (false, [working(2, true), working(3, true)], false),
            (true, [working(2, false), working(3, false)], false),
            (true, [working(2, true), waiting(3)], false),
        ] {
            let (mut table, start) = table(1, 3);
            table.note_stalls(Stalls { commit: is_stalled, ..Stalls::default() }, start);
            let after = first_true(&mut table, start, &peers, Table::is_left_behind);
            assert_eq!(after, gives_up.then_some(LEFT_BEHIND_AFTER), "{peers:?}");
        }
    }
}
