//! The failure detector, with which the leader decides which nodes are down.
//!
//! This module reads no clock: callers pass the time. It guarantees that *when [`Detector::overdue`] returns
//! an incarnation, all leases of that incarnation have expired.* The guarantee rests on three rules:
//!
//! - The leader stops granting leases to an incarnation once it decides to declare it down
//!   ([`Detector::heard`]). A delayed response cannot lengthen a lease, because each lease is counted from a
//!   time before the leader responded.
//! - A new leader assumes that the previous leader granted each node a lease at the last possible moment, and
//!   waits for those leases to expire (`Timing::node_down_after_election`).
//! - A majority of the nodes can prolong a lease without the leader (an [interim lease](super::interim)). So
//!   a node is overdue only if it is known to have had no interim lease at some instant since its heartbeat
//!   deadline.

use std::collections::BTreeMap;
use std::time::Duration;

use statedb::{Incarnation, NodeId, Owner};

use crate::service_lease::LeaseInstant;

/// What the leader knows about the liveness of the nodes. Only a leader has a detector.
#[derive(Debug)]
pub(super) struct Detector {
    /// The deadline for each node's next heartbeat.
    overdue_at: BTreeMap<NodeId, LeaseInstant>,
    /// The incarnations that the leader has decided to declare down. They get no more leases, even if the
    /// proposal of their `NodeDown` command fails.
    being_declared_down: BTreeMap<NodeId, Owner>,
    /// The deadline for nodes that have sent no heartbeat since this leader was elected.
    first_overdue_at: LeaseInstant,
    /// The incarnations that were up at the last check. The value is `None` before the first check.
    up_at_last_check: Option<BTreeMap<NodeId, Incarnation>>,
}

impl Detector {
    /// The detector of a new leader. No node is overdue before `first_overdue_at`.
    #[must_use]
    pub(super) fn new(first_overdue_at: LeaseInstant) -> Self {
        Self {
            overdue_at: BTreeMap::new(),
            being_declared_down: BTreeMap::new(),
            first_overdue_at,
            up_at_last_check: None,
        }
    }

    /// Records a heartbeat from the incarnation `owner`, and postpones the deadline of `owner.node` to `now +
    /// node_down_after`. Returns false if `owner` is being declared down, and so must not get a lease.
    #[must_use]
    pub(super) fn heard(&mut self, owner: Owner, now: LeaseInstant, node_down_after: Duration) -> bool {
        if self.being_declared_down.get(&owner.node) == Some(&owner) {
            return false;
        }
        self.give_time(owner.node, now + node_down_after);
        true
    }

    /// Extends a node's deadline to `overdue_at`. The deadline never moves backwards, because a lease that is
    /// already granted stays valid even if the timeouts are then shortened.
    pub(super) fn give_time(&mut self, node: NodeId, overdue_at: LeaseInstant) {
        let known = self.overdue_at.entry(node).or_insert(overdue_at);
        *known = (*known).max(overdue_at);
    }

    /// Returns the incarnations in `up` that have been silent for too long, and denies them any further
    /// lease. A newly registered incarnation gets the deadline `now + node_down_after`.
    ///
    /// A node that has missed its deadline may still hold an interim lease (a lease prolonged without a
    /// leader). So the deadline is compared with `as_of(node)` instead of `now`. `as_of` must return the
    /// latest time at which the node is known to have had no interim lease.
    pub(super) fn overdue(
        &mut self,
        up: impl IntoIterator<Item = Owner>,
        now: LeaseInstant,
        node_down_after: Duration,
        as_of: impl Fn(NodeId) -> LeaseInstant,
    ) -> Vec<Owner> {
        let up: BTreeMap<NodeId, Incarnation> =
            up.into_iter().map(|owner| (owner.node, owner.incarnation)).collect();
        if let Some(before) = &self.up_at_last_check {
            // Treat the registration of a new incarnation as a heartbeat from its node. Skip this in the
            // detector's first check, because any incarnation that is already up at that point was registered
            // under an earlier leader.
            let registered = up.iter().filter(|&(node, incarnation)| before.get(node) != Some(incarnation));
            let registered: Vec<NodeId> = registered.map(|(&node, _)| node).collect();
            registered.into_iter().for_each(|node| self.give_time(node, now + node_down_after));
        }
        self.up_at_last_check = Some(up.clone());

        let mut overdue = Vec::new();
        for (node, incarnation) in up {
            let owner = Owner { node, incarnation };
            let overdue_at = self.overdue_at.get(&owner.node).copied().unwrap_or(self.first_overdue_at);
            let is_decided = self.being_declared_down.get(&node) == Some(&owner);
            if is_decided || as_of(node) >= overdue_at.max(self.first_overdue_at) {
                self.being_declared_down.insert(owner.node, owner);
                overdue.push(owner);
            }
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_millis(500);

    fn owner(node: u64, incarnation: u64) -> Owner {
        Owner { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    fn at(millis: u64) -> LeaseInstant {
        LeaseInstant::from_ns(millis * 1_000_000)
    }

    fn overdue(detector: &mut Detector, up: &[Owner], millis: u64) -> Vec<Owner> {
        detector.overdue(up.iter().copied(), at(millis), AFTER, |_| at(millis))
    }

    #[test]
    fn a_node_that_may_have_an_interim_lease_is_not_overdue() {
        let mut detector = Detector::new(at(260));
        assert_eq!(detector.overdue([owner(1, 1)], at(5000), AFTER, |_| at(0)), []);
    }

    #[test]
    fn a_silent_node_is_overdue_after_node_down_after_and_not_before() {
        let mut detector = Detector::new(at(260));
        assert!(detector.heard(owner(2, 1), at(1000), AFTER));
        assert_eq!(overdue(&mut detector, &[owner(2, 1)], 1499), []);
        assert_eq!(overdue(&mut detector, &[owner(2, 1)], 1500), [owner(2, 1)]);
    }

    #[test]
    fn a_new_leader_waits_for_the_leases_of_its_predecessor() {
        let mut detector = Detector::new(at(260));
        assert_eq!(overdue(&mut detector, &[owner(1, 1)], 259), []);
        assert_eq!(overdue(&mut detector, &[owner(1, 1)], 260), [owner(1, 1)]);
    }

    #[test]
    fn an_incarnation_that_registers_later_gets_its_full_time() {
        let mut detector = Detector::new(at(260));
        assert_eq!(overdue(&mut detector, &[], 10_000), []);
        assert_eq!(overdue(&mut detector, &[owner(1, 1)], 11_000), []);
        assert_eq!(overdue(&mut detector, &[owner(1, 1)], 11_499), []);
        assert_eq!(overdue(&mut detector, &[owner(1, 1)], 11_500), [owner(1, 1)]);
        assert_eq!(overdue(&mut detector, &[owner(1, 2)], 12_000), [], "its successor");
    }

    #[test]
    fn a_condemned_incarnation_gets_no_lease_but_its_successor_does() {
        let mut detector = Detector::new(at(260));
        assert_eq!(overdue(&mut detector, &[owner(1, 1)], 260), [owner(1, 1)]);
        assert!(!detector.heard(owner(1, 1), at(260), AFTER));
        assert!(detector.heard(owner(1, 2), at(260), AFTER));
    }
}
