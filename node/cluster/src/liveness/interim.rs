//! Interim leases: while no leader responds, a majority of the nodes prolongs a service lease.
//!
//! A new leader grants leases only after an election and a synced entry. Both need the main thread and the
//! disk, and can take seconds on a machine that is busy with the clients of a dead node. An interim lease
//! needs only the liveness threads. This module reads no clock: callers pass the time.
//!
//! If the leader's response to a lease request is late, a node asks all nodes, including itself, to *endorse*
//! its service lease. An endorsement is valid for `node_down_after`. If a majority endorses the lease, the
//! lease lasts for `self_fence_after`, counted from the request. Each follower tells the leader when the
//! follower's last endorsement of each node expired.
//!
//! # Why that is safe
//!
//! An interim lease only prolongs a lease that is still valid. The leader declares a node down only if there
//! was an instant at which two conditions both held. First, all leases that leaders had granted to the node
//! had expired. Second, a majority of the nodes were not endorsing the node's lease. Any two majorities
//! intersect, so no majority was endorsing the lease, and the node had no lease at that instant. Later
//! endorsements cannot restore the lease, because it has already expired.
//!
//! # Changes of the membership
//!
//! A majority here means a majority of the *endorsers*. Each node takes its set of endorsers from its own
//! log: they are the regular nodes (neither joining nor retiring), whether or not they currently vote. The
//! set changes by one node at a time, so a majority of the old set always intersects a majority of the new
//! set. A request for endorsements lists the requester's set, and a node endorses the request only if its own
//! set is the same. So once a change is committed, no further request can win a majority of the old set. The
//! leader then waits for `node_down_after` before the next change, so that all endorsements given under the
//! old set have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::service_lease::LeaseInstant;
use crate::settings::Timeouts;
use crate::voters::Voters;

/// The maximum time by which a service lease can be prolonged without a leader. Nothing commits without a
/// leader, so clients' requests have to wait. The limit is therefore set to the time that Samba's own clients
/// wait for a response to a request.
const INTERIM_MAX: Duration = Duration::from_secs(20);

/// [`INTERIM_MAX`] plus 10% for clock drift. Use this value when judging the lease of another node.
const INTERIM_MAX_ELSEWHERE: Duration = Duration::from_secs(22);

/// A node asks its peers to endorse (prolong) its service lease once the leader has not renewed the lease for
/// this many heartbeat intervals. Normally a renewal arrives within two intervals.
const ASK_AFTER_HEARTBEATS: u32 = 4;

/// The state of the interim leases on this node: the endorsements that this node has given, those that it has
/// received, and the peers' reports of when their own endorsements expired.
#[derive(Debug)]
pub(super) struct Interim {
    id: u64,
    /// The start time of this process. Before a restart, the previous process may have given endorsements
    /// that this process does not know about.
    started_at: LeaseInstant,
    /// The end of the newest lease that a leader has granted to this node.
    granted_until: Option<LeaseInstant>,
    /// The nodes whose endorsements count. `endorsers_since` is when this set last changed.
    endorsers: Voters,
    endorsers_since: LeaseInstant,
    /// For each node, including this one, the expiry time of the last endorsement that this node has given to
    /// it.
    given: BTreeMap<u64, LeaseInstant>,
    /// For each peer that has endorsed this node's lease, the time until which that endorsement allows this
    /// node's SMB service to serve.
    received: BTreeMap<u64, LeaseInstant>,
    /// The peers' reports. `reports[peer][node]` is a period during which `peer` did not endorse `node`.
    reports: BTreeMap<u64, BTreeMap<u64, RangeInclusive<LeaseInstant>>>,
}

impl Interim {
    pub(super) fn new(id: u64, started_at: LeaseInstant) -> Self {
        Self {
            id,
            started_at,
            granted_until: None,
            endorsers: Voters::of([]),
            endorsers_since: started_at,
            given: BTreeMap::new(),
            received: BTreeMap::new(),
            reports: BTreeMap::new(),
        }
    }

    pub(super) fn set_endorsers(&mut self, endorsers: BTreeSet<u64>, now: LeaseInstant) {
        let endorsers = Voters(vec![endorsers]);
        if endorsers != self.endorsers {
            self.endorsers = endorsers;
            self.endorsers_since = now;
        }
    }

    /// Returns the ids of the nodes whose endorsements count towards a majority, in ascending order.
    pub(super) fn endorsers(&self) -> Vec<u64> {
        self.endorsers.ids().into_iter().collect()
    }

    /// Records that a leader has granted this node a service lease that ends at `until`.
    pub(super) fn granted(&mut self, until: LeaseInstant) {
        self.granted_until = self.granted_until.max(Some(until));
    }

    /// Whether a heartbeat sent at `now` should ask the peer to endorse this node's service lease. If so,
    /// this call also records this node's own endorsement of that lease.
    pub(super) fn asks(&mut self, now: LeaseInstant, timeouts: &Timeouts) -> bool {
        let late_by = ASK_AFTER_HEARTBEATS * timeouts.heartbeat_interval();
        let asks = self.granted_until.is_some_and(|until| {
            now + timeouts.self_fence_after() >= until + late_by && now < until + INTERIM_MAX
        });
        if asks {
            self.endorse(self.id, &self.endorsers(), now + timeouts.node_down_after());
        }
        asks
    }

    /// Endorses the lease of `node` until `until`, and returns true. `endorsers` is the list of endorsers
    /// that `node` has sent with its request. If that list differs from this node's own list, refuses and
    /// returns false.
    pub(super) fn endorse(&mut self, node: u64, endorsers: &[u64], until: LeaseInstant) -> bool {
        let endorses = !endorsers.is_empty() && endorsers == self.endorsers();
        if endorses {
            let given = self.given.entry(node).or_insert(until);
            *given = until.max(*given);
        }
        endorses
    }

    /// Records that peer `by` endorses this node's lease until `until`. Returns the time until which a
    /// majority endorses the lease.
    pub(super) fn endorsed(&mut self, by: u64, until: LeaseInstant) -> Option<LeaseInstant> {
        // Record an endorsement from this node too, because a node always endorses its own request.
        for node in [by, self.id] {
            let received = self.received.entry(node).or_insert(until);
            *received = until.max(*received);
        }
        let end = self.endorsers.reached_by_quorum(|node| self.received.get(&node).copied())?;
        Some((self.granted_until? + INTERIM_MAX).min(end))
    }

    /// Returns the expiry time of the last endorsement that this node gave to `node`. Returns `None` if an
    /// endorsement may still be valid at `now`. That includes any endorsement that this node may have given
    /// before this process restarted.
    pub(super) fn ended(&self, node: u64, now: LeaseInstant, timeouts: &Timeouts) -> Option<LeaseInstant> {
        let forgotten = self.started_at + timeouts.node_down_after();
        Some(self.given.get(&node).map_or(forgotten, |until| forgotten.max(*until))).filter(|end| *end <= now)
    }

    /// Records a report from peer `by`. For each node, `ended_ago` says how long ago the peer's last
    /// endorsement of that node expired. The report came in the response to a heartbeat that this node sent
    /// at `asked_at`.
    pub(super) fn reported(
        &mut self,
        by: u64,
        ended_ago: impl IntoIterator<Item = (u64, Duration)>,
        asked_at: LeaseInstant,
        now: LeaseInstant,
    ) {
        let periods = ended_ago.into_iter().map(|(node, ago)| (node, now - ago..=asked_at)).collect();
        self.reports.insert(by, periods);
    }

    /// Returns the latest instant at which `node` is known to have had no interim lease. The caller may rely
    /// on the result only if all leases that leaders had granted to `node` had also expired by that instant.
    pub(super) fn unendorsed_at(&self, node: u64, now: LeaseInstant, timeouts: &Timeouts) -> LeaseInstant {
        let period = |by: u64| match by == self.id {
            true => Some(self.ended(node, now, timeouts)?..=now),
            false => self.reports.get(&by)?.get(&node).cloned(),
        };
        // Look for an instant at which a majority was not endorsing the node's lease. Ignore instants before
        // the set of endorsers last changed, because a majority of the old set may have endorsed the lease
        // then.
        let has_majority = |at: &LeaseInstant| {
            *at >= self.endorsers_since
                && self.endorsers.is_quorum(|by| period(by).is_some_and(|period| period.contains(at)))
        };
        let ends = self.endorsers.ids().into_iter().filter_map(period).map(|period| *period.end());
        let known = ends.filter(has_majority);
        known.fold(now - INTERIM_MAX_ELSEWHERE, Ord::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Profile;

    /// Timeouts with a heartbeat every 40 ms and leases of 530 ms. A silent node is declared down after 600
    /// ms.
    fn timeouts() -> Timeouts {
        statedb::Timing::from(Profile::Fast.timing()).into()
    }

    /// An instant long after the start of the nodes.
    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::from_ns(0) + Duration::from_millis(100_000 + millis)
    }

    fn node(id: u64, nodes: u64) -> Interim {
        let mut node = Interim::new(id, LeaseInstant::from_ns(0));
        node.set_endorsers((1..=nodes).collect(), LeaseInstant::from_ns(0));
        node
    }

    /// Simulates a follower that reports its expired endorsements to the leader without any network delay.
    fn report(follower: &Interim, leader: &mut Interim, now: LeaseInstant) {
        let ended =
            (1..=3).filter_map(|node| Some((node, now.since(follower.ended(node, now, &timeouts())?))));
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
        let mut leader = node(1, 3);
        let mut follower = node(2, 3);
        let unknown = |millis| at(millis) - INTERIM_MAX_ELSEWHERE;
        assert_eq!(leader.unendorsed_at(3, at(0), &timeouts()), unknown(0), "no follower has reported");
        report(&follower, &mut leader, at(10));
        assert_eq!(leader.unendorsed_at(3, at(30), &timeouts()), at(10), "it may have endorsed since");

        follower.endorse(3, &[1, 2, 3], at(700));
        report(&follower, &mut leader, at(699));
        assert_eq!(leader.unendorsed_at(3, at(699), &timeouts()), unknown(699));
        assert_eq!(leader.unendorsed_at(2, at(699), &timeouts()), at(699), "another node");
        report(&follower, &mut leader, at(700));
        assert_eq!(leader.unendorsed_at(3, at(710), &timeouts()), at(700));

        leader.endorse(3, &[1, 2, 3], at(705));
        assert_eq!(leader.unendorsed_at(3, at(710), &timeouts()), unknown(710), "no common instant");
    }

    #[test]
    fn a_restarted_node_may_have_endorsed_every_lease() {
        let restarted = Interim::new(2, at(0));
        assert_eq!([599, 600].map(|ms| restarted.ended(3, at(ms), &timeouts())), [None, Some(at(600))]);
    }

    #[test]
    fn only_the_current_endorsers_count() {
        assert!(!node(2, 5).endorse(1, &[1, 2, 3], at(700)), "two of five would be a majority");
        let mut joining = node(4, 3);
        joining.granted(at(530));
        assert_eq!([5, 1, 2].map(|by| joining.endorsed(by, at(700))), [None, None, Some(at(700))]);

        let mut leader = node(1, 4);
        report(&node(2, 4), &mut leader, at(10));
        leader.set_endorsers([1, 2, 3].into(), at(20));
        assert!(leader.unendorsed_at(3, at(30), &timeouts()) < at(0), "the report is from before the change");
    }
}
