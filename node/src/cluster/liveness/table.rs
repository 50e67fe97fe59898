//! What a node knows about its peers, and what it has promised to a leader. This module only has the rules;
//! the instants are arguments.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use statedb::ClusterVersion;
use statedb::store::log::Position;

use super::listening::Listening;
use crate::cluster::service_lease::LeaseInstant;
use crate::cluster::settings::Timeouts;
use crate::cluster::state_digest::StateDigest;
use crate::cluster::voters::Voters;

/// After this many missing heartbeats a node counts as silent. On a busy machine, two may be late.
const SILENT_AFTER_HEARTBEATS: u32 = 5;

/// How long an election may take before the next node campaigns, in leader leases. Votes usually take
/// milliseconds, but much longer on a machine that is busy with the clients of a dead node. A second
/// candidate would interrupt the election.
const ELECTION_LEASES: u32 = 2;

/// How often the election timeout doubles at most. It doubles after every second failed election, so after
/// one split vote the next election is still over before SMB services are fenced.
const DOUBLINGS_MAX: u32 = 3;

/// How long another node must reach more nodes than the leader before the leader steps down, in leader
/// leases. A broken connection is restored within one lease.
const STEP_ASIDE_AFTER_LEASES: u32 = 3;

/// How long a leader that has stepped down does not campaign, in leader leases. Meanwhile another
/// node can be elected.
const ASIDE_FOR_LEASES: u32 = 15;

/// How long a successor that the leader has named is preferred, in leader leases. The old leader's lease must
/// expire first, and the election has to be over before SMB services are fenced.
const SUCCESSOR_PREFERRED_LEASES: u32 = 2;

/// Why a leader steps down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepAside {
    /// An operator has asked for another leader.
    HandOver,
    /// Another node reaches more nodes.
    Surpassed,
}

/// What a peer said about itself in its last heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PeerState {
    /// Whether it is ready to vote.
    pub(super) votes: bool,
    /// The newest entry in its log.
    pub(super) last: Option<Position>,
    /// The nodes that it reaches.
    pub(super) hears: BTreeSet<u64>,
    /// The longest recent sync of the log on its disk.
    pub(super) sync: Duration,
    /// The newest digest of its replicated state.
    pub(super) state_digest: Option<StateDigest>,
    /// The newest cluster version that it supports.
    pub(super) newest_version: ClusterVersion,
    /// Whether it is non-voting, because it may have lost votes or entries.
    pub(super) is_recovering: bool,
    /// Whether its sidecar is being stopped.
    pub(super) is_leaving: bool,
    /// Whether it does not campaign.
    pub(super) is_passive: bool,
    /// Whether not all nodes are voters, by its log.
    pub(super) has_fewer_voters: bool,
    /// Whether it follows a leader, or leads a quorum.
    pub(super) has_quorum: bool,
}

/// A peer of this node.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// When its last heartbeat or response arrived.
    pub(super) heard_at: Option<LeaseInstant>,
    /// The newest heartbeat of this node as a leader that the peer has accepted: its term, and when it was
    /// sent.
    followed: Option<(u64, LeaseInstant)>,
    /// From its last heartbeat.
    pub(super) state: PeerState,
    /// Why it refuses the heartbeats of this node. `None` if it does not.
    pub(super) refusal_reason: Option<String>,
}

/// The promise to vote for no node but `leader` until the leader lease that began at `since` is over.
#[derive(Clone, Copy, Debug)]
struct Promise {
    leader: u64,
    since: LeaseInstant,
}

/// What one node knows about its peers. This type has all inputs of an election, so it decides synchronously
/// and its tests are table-driven.
#[derive(Debug)]
pub(super) struct Table {
    id: u64,
    /// The timeouts in effect.
    pub(super) timeouts: Timeouts,
    /// The voters in effect.
    pub(super) voters: Voters,
    pub(super) peers: BTreeMap<u64, Peer>,
    pub(super) listening: Listening,
    /// When this node or a peer last had a quorum, or when this node began to look for one.
    pub(super) quorum_seen_at: Option<LeaseInstant>,
    promise: Option<Promise>,
    /// The newest term in which this node has followed a leader or may have voted. It follows no leader of an
    /// earlier term. `None` until it has loaded its vote.
    term_min: Option<u64>,
    /// Since when a quorum is ready to vote.
    electable_since: Option<LeaseInstant>,
    /// How many elections this node has seen since it last had a leader, including its own.
    elections: u32,
    /// When the newest of these elections began.
    newest_election_at: Option<LeaseInstant>,
    /// Whether this node has decided to campaign, but has not asked for votes yet.
    campaigns: bool,
    /// Since when another node reaches more nodes than this leader.
    surpassed_since: Option<LeaseInstant>,
    /// Until when this node neither leads nor campaigns, so that a node with more connections is
    /// elected.
    aside_until: Option<LeaseInstant>,
    /// The successor that an operator has named, if any, and since when this leader is to step down.
    hands_over: Option<(Option<u64>, LeaseInstant)>,
    /// The successor that the leader of this node has named, and until when it is preferred.
    preferred: Option<(u64, LeaseInstant)>,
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
            quorum_seen_at: None,
            promise: None,
            term_min: None,
            electable_since: None,
            elections: 0,
            newest_election_at: None,
            campaigns: false,
            surpassed_since: None,
            aside_until: None,
            hands_over: None,
            preferred: None,
        }
    }

    /// Whether the reachable peers are a quorum without this node. Otherwise it cannot step down.
    pub(super) fn others_form_quorum(&self, now: LeaseInstant) -> bool {
        self.voters.is_quorum(|node| self.peers.get(&node).is_some_and(|peer| self.hears(peer, now)))
    }

    /// Updates [`Self::listening`], and returns whether this node has listened.
    pub(super) fn listen(&mut self, now: LeaseInstant) -> bool {
        let silent = self.peers.iter().filter(|(_, peer)| !self.hears(peer, now));
        let silent: Vec<_> = silent.map(|(id, _)| *id).collect();
        let reaches_quorum = self.voters.is_quorum(|node| !silent.contains(&node));
        self.listening.update(reaches_quorum, &silent, self.timeouts.node_down_after(), now);
        self.listening.is_done
    }

    /// Notes the term of this node's vote. It may follow leaders of this term and later ones.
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

    /// Whether there are peers, all of them are reachable, and none of them recovers.
    pub(super) fn all_peers_participate(&self, now: LeaseInstant) -> bool {
        !self.peers.is_empty()
            && self.peers.values().all(|peer| self.hears(peer, now) && !peer.state.is_recovering)
    }

    /// The peers that are reachable, and have loaded their log.
    pub(super) fn reachable_nodes(&self, now: LeaseInstant) -> BTreeSet<u64> {
        let has_log = |peer: &Peer| peer.state.last.is_some();
        let heard = self.peers.iter().filter(|(_, peer)| self.hears(peer, now) && has_log(peer));
        heard.map(|(id, _)| *id).collect()
    }

    /// Follows a leader whose heartbeat has arrived. Returns false if this node must not follow it. After
    /// true, this node votes for no other node until the leader lease is over.
    pub(super) fn follow(&mut self, leader: u64, term: u64, now: LeaseInstant) -> bool {
        // The only voter is elected without a call of `may_vote`.
        let elects_itself = self.campaigns && self.voters.is_quorum(|node| node == self.id);
        if elects_itself || self.term_min.is_none_or(|term_min| term < term_min) {
            return false;
        }
        self.term_min = Some(term);
        self.promise = Some(Promise { leader, since: now });
        self.has_leader();
        true
    }

    /// The leader whose lease still runs on this node.
    pub(super) fn leader(&self, now: LeaseInstant) -> Option<u64> {
        self.promise
            .filter(|promise| now < promise.since + self.timeouts.leader_lease())
            .map(|promise| promise.leader)
    }

    /// When the newest heartbeat of a leader arrived.
    pub(super) fn followed_at(&self) -> Option<LeaseInstant> {
        self.promise.map(|promise| promise.since)
    }

    /// Whether this node may vote in a term, even for itself. After true is returned, this node follows no
    /// leader of an earlier term.
    pub(super) fn may_vote(&mut self, term: u64, now: LeaseInstant) -> bool {
        // A leader also follows itself.
        let followed_at = self.term_min.and_then(|leads_in| self.quorum_followed_at(leads_in, now));
        let leads_still = !self.peers.is_empty()
            && followed_at.is_some_and(|followed_at| now.since(followed_at) < self.timeouts.leader_lease());
        if self.leader(now).is_some() || leads_still {
            return false;
        }
        if Some(term) > self.term_min {
            self.term_min = Some(term);
            // Its own election was already counted in `should_campaign`.
            if !std::mem::take(&mut self.campaigns) {
                self.election_begins(now);
            }
        }
        true
    }

    fn election_begins(&mut self, now: LeaseInstant) {
        self.elections = self.elections.saturating_add(1);
        self.newest_election_at = Some(now);
    }

    /// Notes that a peer has accepted a heartbeat of this leader, which was sent at `sent_at`.
    pub(super) fn followed(&mut self, by: u64, term: u64, sent_at: LeaseInstant) {
        if let Some(peer) = self.peers.get_mut(&by) {
            peer.followed = peer.followed.max(Some((term, sent_at)));
        }
    }

    /// Whether this node may claim to lead in this term: it has neither voted in a later term nor stepped
    /// down.
    pub(super) fn may_lead(&self, term: u64, now: LeaseInstant) -> bool {
        self.term_min.is_some_and(|term_min| term >= term_min)
            && self.aside_until.is_none_or(|until| now >= until)
    }

    /// Until when this node neither leads nor campaigns.
    pub(super) fn aside_until(&self) -> Option<LeaseInstant> {
        self.aside_until
    }

    /// Notes that this node leads in this term.
    pub(super) fn leads(&mut self, term: u64) {
        self.note_term(term);
        self.has_leader();
    }

    /// Resets everything that belongs to an election.
    fn has_leader(&mut self) {
        self.elections = 0;
        self.newest_election_at = None;
        self.campaigns = false;
        self.electable_since = None;
    }

    /// When this node sent the newest heartbeat of this term that a quorum has accepted.
    pub(super) fn quorum_followed_at(&self, term: u64, now: LeaseInstant) -> Option<LeaseInstant> {
        self.voters.reached_by_quorum(|node| match self.peers.get(&node) {
            Some(peer) => peer.followed.filter(|(of_term, _)| *of_term == term).map(|(_, sent_at)| sent_at),
            // This node counts as its own follower.
            None => (node == self.id).then_some(now),
        })
    }

    /// Whether this node should campaign now, with `last` as its newest entry. A quorum must be
    /// ready to vote. The node with the newest entry campaigns first, because others might not be elected. An
    /// entry of a later term is newer, even if the log is shorter. Among equals it is the successor that
    /// the leader has named, then the node that reaches the most nodes, then the one with the lowest id. If
    /// that node is not elected in time, the next one campaigns. All nodes see the same elections, so two of
    /// them rarely campaign at the same time.
    pub(super) fn should_campaign(&mut self, last: Option<Position>, now: LeaseInstant) -> bool {
        let preferred = self.preferred.filter(|(_, until)| now < *until).map(|(successor, _)| successor);
        let rank = |last, hears: usize, id| (last, preferred == Some(id), hears, Reverse(id));
        let own_rank = rank(last, self.reachable_nodes(now).len(), self.id);
        // A peer with a newer log and fewer voters would never vote for this node, nor be elected in its
        // place.
        let is_ready = |peer: &Peer| {
            peer.state.votes
                && self.hears(peer, now)
                && !(peer.state.has_fewer_voters && peer.state.last > last)
        };
        let is_electable =
            self.voters.is_quorum(|node| self.peers.get(&node).map_or(node == self.id, is_ready));
        let rivals = self.peers.iter().filter(|(_, peer)| is_ready(peer) && !peer.state.is_passive);
        let ranks = rivals.map(|(id, Peer { state, .. })| rank(state.last, state.hears.len(), *id));
        let ranks: Vec<_> = ranks.collect();
        if !is_electable || self.aside_until.is_some_and(|until| now < until) {
            self.electable_since = None;
            return false;
        }
        let better = ranks.iter().filter(|rank| **rank > own_rank).count();
        let better = u32::try_from(better).unwrap_or(u32::MAX);
        let timeout = ELECTION_LEASES * self.timeouts.leader_lease();
        let turn = match self.newest_election_at {
            None => *self.electable_since.get_or_insert(now) + timeout * better,
            Some(newest_election_at) => {
                let doublings = self.elections.saturating_sub(1) / 2;
                let timeout = timeout * (1 << doublings.min(DOUBLINGS_MAX));
                newest_election_at + timeout * (better + 1)
            }
        };
        let is_due = now >= turn;
        if is_due {
            self.campaigns = true;
            self.election_begins(now);
        }
        is_due
    }

    /// Lets this leader step down once a heartbeat has announced its successor to the peers.
    pub(super) fn hand_over(&mut self, to: Option<u64>, now: LeaseInstant) {
        self.hands_over = Some((to, now));
    }

    /// The successor that an operator has named, until this leader steps down.
    pub(super) fn successor(&self) -> Option<u64> {
        self.hands_over.and_then(|(to, _)| to)
    }

    /// Notes the successor that a leader has named.
    pub(super) fn succeeds(&mut self, leader: u64, successor: u64, now: LeaseInstant) {
        if self.leader(now) == Some(leader) {
            let until = now + SUCCESSOR_PREFERRED_LEASES * self.timeouts.leader_lease();
            self.preferred = Some((successor, until));
        }
    }

    /// Whether this leader should step down now, and why. If so, this node does not claim to lead for
    /// `ASIDE_FOR_LEASES`.
    pub(super) fn should_step_aside(&mut self, now: LeaseInstant) -> Option<StepAside> {
        let is_announced =
            |(_, since): (_, LeaseInstant)| now.since(since) >= self.timeouts.heartbeat_interval();
        let reason = if self.hands_over.is_some_and(is_announced) {
            StepAside::HandOver
        } else if self.is_surpassed(now) {
            StepAside::Surpassed
        } else {
            return None;
        };
        self.hands_over = None;
        self.surpassed_since = None;
        self.aside_until = Some(now + ASIDE_FOR_LEASES * self.timeouts.leader_lease());
        Some(reason)
    }

    /// Whether, for some time, another node has reached a strict superset of this node's peers.
    fn is_surpassed(&mut self, now: LeaseInstant) -> bool {
        let mut reached = self.reachable_nodes(now);
        reached.insert(self.id);
        let is_surpassed = self.peers.iter().filter(|(_, peer)| self.hears(peer, now)).any(|(id, peer)| {
            let mut theirs = peer.state.hears.clone();
            theirs.insert(*id);
            theirs.len() > reached.len() && theirs.is_superset(&reached)
        });
        if !is_surpassed || !self.others_form_quorum(now) {
            self.surpassed_since = None;
            return false;
        }
        let since = *self.surpassed_since.get_or_insert(now);
        now.since(since) >= STEP_ASIDE_AFTER_LEASES * self.timeouts.leader_lease()
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::cluster::config::TimingConfig;

    const HEARTBEAT: Duration = Duration::from_millis(40);
    const LEASE: Duration = Duration::from_millis(120);

    fn timeouts() -> Timeouts {
        let timing = TimingConfig::default();
        Timeouts::from(statedb::Timing {
            heartbeat_interval: HEARTBEAT.into(),
            leader_lease: LEASE.into(),
            ..timing.into()
        })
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
    fn entry(index: u64) -> Option<Position> {
        Some(Position { term: 4, index })
    }

    /// A peer that is ready to vote and hears one other node.
    fn voter(last: u64) -> PeerState {
        PeerState { votes: true, last: entry(last), hears: [9].into(), ..PeerState::default() }
    }

    fn receives(table: &mut Table, peer: u64, state: PeerState, now: LeaseInstant) {
        table.heard(peer, now);
        table.peers.get_mut(&peer).expect("a peer").state = state;
    }

    #[test]
    fn a_follower_votes_for_no_other_node_while_the_leader_lease_runs() {
        let (mut table, now) = table(2, 3);
        assert!(table.follow(1, 5, now));
        assert!(!table.may_vote(6, now + LEASE - ms(1)));
        assert!(table.may_vote(6, now + LEASE));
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
    fn a_leader_keeps_its_vote_while_a_majority_follows_it() {
        let (mut table, now) = table(1, 5);
        table.leads(5);
        table.followed(2, 5, now);
        assert_eq!(table.quorum_followed_at(5, now), None, "two of five");
        table.followed(3, 5, now + ms(10));
        table.followed(4, 4, now + ms(20));
        assert_eq!(table.quorum_followed_at(5, now), Some(now));
        table.followed(4, 5, now + ms(20));
        assert_eq!(table.quorum_followed_at(5, now), Some(now + ms(10)), "the older of the newest two");
        assert!(!table.may_vote(6, now + ms(10) + LEASE - ms(1)));
        assert!(table.may_vote(6, now + ms(10) + LEASE));
        assert!(!table.may_lead(5, now + ms(10) + LEASE), "it has voted in term 6");
    }

    #[test]
    fn the_node_with_the_newest_entry_stands_first_if_a_majority_is_ready_to_vote() {
        let (mut table, now) = table(2, 3);
        assert!(!table.should_campaign(entry(7), now), "it is alone");
        receives(&mut table, 3, PeerState { votes: false, ..voter(7) }, now);
        assert!(!table.should_campaign(entry(7), now), "node 3 has a leader");
        receives(&mut table, 3, voter(8), now);
        assert!(!table.should_campaign(entry(7), now), "node 3 has a longer log");
        let later = Some(Position { term: 5, index: 6 });
        receives(&mut table, 3, PeerState { last: later, ..voter(0) }, now);
        assert!(!table.should_campaign(entry(7), now), "node 3 has an entry of a later term");
        receives(&mut table, 3, PeerState { hears: [1, 2].into(), ..voter(7) }, now);
        assert!(!table.should_campaign(entry(7), now), "node 3 hears more nodes");
        receives(&mut table, 3, voter(7), now);
        assert!(table.should_campaign(entry(7), now), "among equals the lower id");
        assert!(!table.should_campaign(entry(7), now + HEARTBEAT), "an election takes a moment");
    }

    #[test]
    fn two_nodes_do_not_keep_standing_at_the_same_time() {
        // Each vote arrives late, so that both nodes campaign at first.
        const LATE: u64 = 150;
        let (mut first, start) = table(1, 3);
        let (mut second, _) = table(2, 3);
        let (mut term, mut stood) = (5, Vec::new());
        for millis in 0..10_000 {
            let now = start + ms(millis);
            for (id, table, other) in [(1, &mut first, 2), (2, &mut second, 1)] {
                receives(table, other, voter(7), now);
                if table.should_campaign(entry(7), now) {
                    term += 1;
                    assert!(table.may_vote(term, now));
                    stood.push((millis, id, term));
                }
            }
            for (_, id, term) in stood.iter().filter(|(at, ..)| at + LATE == millis) {
                let other = if *id == 1 { &mut second } else { &mut first };
                assert!(other.may_vote(*term, now));
            }
        }
        assert!((5..=15).contains(&stood.len()), "{} elections in 10 s", stood.len());
        let undisturbed = stood.windows(2).filter(|pair| pair[0].0 + 2 * LATE < pair[1].0);
        assert!(undisturbed.count() >= 4, "some elections last long enough: {stood:?}");
    }

    #[test]
    fn the_successor_that_a_leader_names_stands_first() {
        let (mut leader, start) = table(1, 3);
        leader.leads(5);
        leader.hand_over(Some(3), start);
        assert_eq!(leader.successor(), Some(3));
        assert_eq!(leader.should_step_aside(start), None, "its peers do not know the successor yet");
        let aside_at = start + HEARTBEAT;
        assert_eq!(leader.should_step_aside(aside_at), Some(StepAside::HandOver));
        assert!(!leader.may_lead(5, aside_at) && leader.successor().is_none());

        // When the leader lease is over, node 2 would usually campaign first, because it has the lower id.
        let (mut second, _) = table(2, 3);
        let (mut third, _) = table(3, 3);
        let over = start + LEASE;
        let late = over + ELECTION_LEASES * LEASE;
        for (table, other) in [(&mut second, 3), (&mut third, 2)] {
            assert!(table.follow(1, 5, start));
            table.succeeds(2, 3, start);
            assert_eq!(table.preferred, None, "only a leader has a successor");
            table.succeeds(1, 3, start);
            receives(table, other, voter(7), over);
        }
        assert!(!third.should_campaign(entry(6), over), "node 2 has a longer log, and would not vote for it");
        assert!(!second.should_campaign(entry(7), over) && third.should_campaign(entry(7), over));
        receives(&mut second, 3, voter(7), late);
        assert!(second.should_campaign(entry(7), late), "node 3 was not elected");
    }

    #[test]
    fn a_leader_steps_aside_for_a_node_that_reaches_more() {
        let (mut table, start) = table(1, 3);
        table.leads(5);
        let hears = |hears: &[u64]| PeerState { hears: hears.iter().copied().collect(), ..voter(7) };
        let mut aside_at = None;
        for millis in (0..2_000).step_by(10) {
            let now = start + ms(millis);
            // This node does not hear node 3, but node 2 does.
            receives(&mut table, 2, hears(&[1, 3]), now);
            if table.should_step_aside(now) == Some(StepAside::Surpassed) {
                aside_at = aside_at.or(Some(now));
                break;
            }
        }
        let aside_at = aside_at.expect("it steps aside");
        assert!(aside_at.since(start) >= STEP_ASIDE_AFTER_LEASES * LEASE, "not for one lost message");
        assert!(!table.may_lead(5, aside_at) && !table.should_campaign(entry(7), aside_at));
        assert!(
            table.may_lead(5, aside_at + ASIDE_FOR_LEASES * LEASE),
            "it may lead again if no other node was elected"
        );

        // The same, but node 2 does not hear node 3 either: it is down.
        let (mut table, start) = self::table(1, 3);
        for millis in (0..2_000).step_by(10) {
            let now = start + ms(millis);
            receives(&mut table, 2, hears(&[1]), now);
            assert_eq!(table.should_step_aside(now), None);
        }
    }
}
