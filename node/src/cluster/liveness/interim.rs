//! Interim leases: while no leader responds, a majority of the nodes prolongs a service lease.
//!
//! A new leader grants leases only after an election and a synced entry. Both need the main thread and the
//! disk, and can take seconds on a machine that is busy with the clients of a dead node. An interim lease
//! needs only the liveness threads. This module reads no clock: callers pass the time.
//!
//! If the leader's response is late, a node asks all nodes, including itself, to *endorse* its lease for
//! `node_down_after`. If a majority does, the lease lasts for `self_fence_after` from the request. Each
//! follower tells the leader when its last endorsement for each node expired.
//!
//! # Why that is safe
//!
//! An interim lease only prolongs a lease that is still valid. The leader declares a node down only if two
//! conditions held at the same instant. First, all leases that leaders had granted to the node had expired.
//! Second, a majority of the nodes had no valid endorsement for the node. Any two majorities intersect, so
//! the node had no lease at this instant. Later endorsements cannot restore the lease.
//!
//! Here, a majority is counted among all configured nodes, including learners.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::cluster::service_lease::LeaseInstant;
use crate::cluster::settings::Timeouts;

/// How long interim leases can prolong the last lease from a leader. Nothing commits without a leader, so
/// clients' requests wait meanwhile. Samba's own clients time out after this time.
const INTERIM_MAX: Duration = Duration::from_secs(20);

/// [`INTERIM_MAX`] on the clock of another node, which may run a tenth faster.
const INTERIM_MAX_ELSEWHERE: Duration = Duration::from_secs(22);

/// A node requests endorsements when its last lease from the leader is this many heartbeat intervals old.
/// Normally the lease is at most two intervals old.
const ASK_AFTER_HEARTBEATS: u32 = 4;

/// The endorsements that this node has given and received, and those that its peers have reported.
#[derive(Debug)]
pub(super) struct Interim {
    id: u64,
    /// When this process started. An earlier process of this node may have given endorsements before then.
    started_at: LeaseInstant,
    /// The end of the newest lease that a leader has granted to this node.
    granted_until: Option<LeaseInstant>,
    /// For every node, including this one: when this node's newest endorsement for it expires, if there is
    /// one.
    given: BTreeMap<u64, Option<LeaseInstant>>,
    /// For each peer: until when its endorsement allows this node's SMB service to serve.
    got: BTreeMap<u64, LeaseInstant>,
    /// For each peer and each node: a period in which the peer had no endorsement running for the node.
    reports: BTreeMap<u64, BTreeMap<u64, RangeInclusive<LeaseInstant>>>,
}

impl Interim {
    pub(super) fn new(id: u64, peers: impl IntoIterator<Item = u64>, started_at: LeaseInstant) -> Self {
        let given = peers.into_iter().chain([id]).map(|node| (node, None)).collect();
        Self { id, started_at, granted_until: None, given, got: BTreeMap::new(), reports: BTreeMap::new() }
    }

    fn majority(&self) -> usize {
        self.given.len() / 2 + 1
    }

    /// Notes a lease from a leader.
    pub(super) fn granted(&mut self, until: LeaseInstant) {
        self.granted_until = self.granted_until.max(Some(until));
    }

    /// Whether a heartbeat that is sent now requests endorsements. If so, this node also endorses its own
    /// lease.
    pub(super) fn asks(&mut self, now: LeaseInstant, timeouts: &Timeouts) -> bool {
        let late_by = ASK_AFTER_HEARTBEATS * timeouts.heartbeat_interval();
        let asks = self.granted_until.is_some_and(|until| {
            now + timeouts.self_fence_after() >= until + late_by && now < until + INTERIM_MAX
        });
        if asks {
            self.endorse(self.id, now + timeouts.node_down_after());
        }
        asks
    }

    /// Endorses the lease of a node.
    pub(super) fn endorse(&mut self, node: u64, until: LeaseInstant) {
        if let Some(given) = self.given.get_mut(&node) {
            *given = (*given).max(Some(until));
        }
    }

    /// Records that peer `by` endorses this node's lease until `until`. Returns until when a majority
    /// endorses it.
    pub(super) fn endorsed(&mut self, by: u64, until: LeaseInstant) -> Option<LeaseInstant> {
        let got = self.got.entry(by).or_insert(until);
        *got = until.max(*got);
        let mut ends: Vec<_> = self.got.values().copied().collect();
        ends.sort_unstable();
        // This node endorses all its own requests, so a majority needs one peer fewer.
        let end = ends.get(ends.len().checked_sub(self.majority() - 1)?)?;
        Some((self.granted_until? + INTERIM_MAX).min(*end))
    }

    /// The nodes without a valid endorsement from this node, each with the expiry of its last endorsement.
    pub(super) fn ended(&self, now: LeaseInstant, timeouts: &Timeouts) -> BTreeMap<u64, LeaseInstant> {
        let forgotten = self.started_at + timeouts.node_down_after();
        let ends =
            self.given.iter().map(|(node, until)| (*node, until.map_or(forgotten, |it| it.max(forgotten))));
        ends.filter(|(_, end)| *end <= now).collect()
    }

    /// Records a peer's report of how long ago its endorsements expired. The report is the response to a
    /// heartbeat that was sent at `asked_at`.
    pub(super) fn reported(
        &mut self,
        by: u64,
        ended_ago: impl IntoIterator<Item = (u64, Duration)>,
        asked_at: LeaseInstant,
        now: LeaseInstant,
    ) {
        let known = ended_ago.into_iter().filter(|(node, _)| self.given.contains_key(node));
        let periods = known.map(|(node, ago)| (node, now - ago..=asked_at)).collect();
        self.reports.insert(by, periods);
    }

    /// The latest instant at which `node` is known to have had no interim lease. The result holds only if the
    /// node's leases from leaders had expired by then.
    pub(super) fn unendorsed_at(&self, node: u64, now: LeaseInstant, timeouts: &Timeouts) -> LeaseInstant {
        let own = self.ended(now, timeouts).get(&node).map(|ended| *ended..=now);
        let periods: Vec<_> =
            self.reports.values().filter_map(|report| report.get(&node)).chain(&own).collect();
        let has_majority = |at: &LeaseInstant| {
            periods.iter().filter(|period| period.contains(at)).count() >= self.majority()
        };
        let known = periods.iter().map(|period| *period.end()).filter(has_majority);
        known.fold(now - INTERIM_MAX_ELSEWHERE, Ord::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::config::TimingConfig;

    /// Heartbeats every 40 ms, leases of 530 ms, verdicts after 600 ms.
    fn timeouts() -> Timeouts {
        statedb::Timing::from(TimingConfig::default()).into()
    }

    /// An instant long after the start of the nodes.
    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::from_ns(0) + Duration::from_millis(100_000 + millis)
    }

    fn node(id: u64, nodes: u64) -> Interim {
        Interim::new(id, (1..=nodes).filter(|peer| *peer != id), LeaseInstant::from_ns(0))
    }

    /// A follower responds at once to a heartbeat of its leader.
    fn report(follower: &Interim, leader: &mut Interim, now: LeaseInstant) {
        let ended = follower.ended(now, &timeouts()).into_iter().map(|(node, end)| (node, now.since(end)));
        leader.reported(follower.id, ended, now, now);
    }

    #[test]
    fn a_majority_prolongs_a_lease_while_the_leader_is_late_but_not_for_ever() {
        let mut node = node(1, 5);
        assert!(!node.asks(at(0), &timeouts()), "no leader has granted a lease");
        node.granted(at(530));
        assert!(!node.asks(at(159), &timeouts()) && node.asks(at(160), &timeouts()));
        assert_eq!(node.endorsed(2, at(700)), None, "two of five");
        assert_eq!(node.endorsed(3, at(690)), Some(at(690)));
        assert_eq!(node.endorsed(4, at(800)), Some(at(700)));
        node.endorsed(2, at(60_000));
        assert_eq!(node.endorsed(3, at(60_000)), Some(at(530) + INTERIM_MAX));
        assert!(!node.asks(at(530) + INTERIM_MAX, &timeouts()));
    }

    #[test]
    fn a_leader_waits_until_the_endorsements_of_a_majority_have_ended() {
        let (mut leader, mut follower) = (node(1, 3), node(2, 3));
        let unknown = |millis| at(millis) - INTERIM_MAX_ELSEWHERE;
        assert_eq!(leader.unendorsed_at(3, at(0), &timeouts()), unknown(0), "no follower has reported");
        report(&follower, &mut leader, at(10));
        assert_eq!(leader.unendorsed_at(3, at(30), &timeouts()), at(10), "it may have endorsed since");

        follower.endorse(3, at(700));
        report(&follower, &mut leader, at(699));
        assert_eq!(leader.unendorsed_at(3, at(699), &timeouts()), unknown(699));
        assert_eq!(leader.unendorsed_at(2, at(699), &timeouts()), at(699), "another node");
        report(&follower, &mut leader, at(700));
        assert_eq!(leader.unendorsed_at(3, at(710), &timeouts()), at(700));

        leader.endorse(3, at(705));
        assert_eq!(leader.unendorsed_at(3, at(710), &timeouts()), unknown(710), "no common instant");
    }

    #[test]
    fn a_restarted_node_may_have_endorsed_every_lease() {
        let restarted = Interim::new(2, [1, 3], at(0));
        assert!(restarted.ended(at(599), &timeouts()).is_empty());
        assert_eq!(restarted.ended(at(600), &timeouts()).len(), 3);
    }
}
