//! Cluster time at the leader.
//!
//! A leader takes the newest applied time, and adds the time that has passed on its monotonic clock since it
//! applied that entry itself, perhaps still as a follower. So cluster time never runs faster than real time,
//! even after many changes of the leader. The time between the proposal of an entry and its application is
//! not counted, nor is an outage of the whole cluster. Both only lengthen deadlines.
//!
//! A timestamp is only valid in the term in which it was made. If another leader came in between, the
//! timestamp could be ahead of cluster time. So proposals are bound to their term.

use std::time::Instant;

use statedb::Timestamp;

use crate::cluster::liveness::Leading;

/// The clock of the newest term in which this node leads.
#[derive(Debug, Default)]
pub(super) struct LeaderClock {
    term: Option<Term>,
}

#[derive(Debug)]
struct Term {
    term: u64,
    since: Instant,
    /// Cluster time at an instant. Set when all entries of earlier terms are applied.
    base: Option<(Timestamp, Instant)>,
}

impl LeaderClock {
    /// Notes that this node leads in `term`. Returns when it first did so.
    pub(super) fn leads_in(&mut self, term: u64, now: Instant) -> Instant {
        self.term(term, now).since
    }

    /// Cluster time now. `newest_applied` is the cluster time that this node had reached at `since`.
    pub(super) fn stamp(
        &mut self,
        leading: Leading,
        (newest_applied, since): (Timestamp, Instant),
        now: Instant,
    ) -> Timestamp {
        let term = self.term(leading.term, leading.since);
        if !leading.caught_up {
            return newest_applied;
        }
        let (base, since) = *term.base.get_or_insert((newest_applied, since));
        let elapsed = now.saturating_duration_since(since).as_millis();
        base.after(statedb::Millis(u64::try_from(elapsed).unwrap_or(u64::MAX)))
    }

    fn term(&mut self, term: u64, now: Instant) -> &mut Term {
        if self.term.as_ref().is_none_or(|known| known.term != term) {
            self.term = Some(Term { term, since: now, base: None });
        }
        self.term.as_mut().expect("it was just put there")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn time_continues_from_the_newest_applied_time_in_each_term() {
        let begun = Instant::now();
        let after = |millis| begun + Duration::from_millis(millis);
        let mut clock = LeaderClock::default();
        let since = clock.leads_in(3, begun);
        let new = Leading { term: 3, since, caught_up: false };
        assert_eq!(
            clock.stamp(new, (Timestamp(1000), after(10)), after(40)),
            Timestamp(1000),
            "time stands still until it is caught up"
        );

        let leading = Leading { caught_up: true, ..new };
        assert_eq!(
            clock.stamp(leading, (Timestamp(2000), after(70)), after(100)),
            Timestamp(2030),
            "30 ms after the entry was applied"
        );
        assert_eq!(clock.stamp(leading, (Timestamp(2030), after(300)), after(350)), Timestamp(2280));
        assert_eq!(clock.leads_in(3, after(400)), begun, "the same term");

        let since = clock.leads_in(5, after(900));
        assert_eq!(since, after(900));
        let leading = Leading { term: 5, since, caught_up: true };
        assert_eq!(
            clock.stamp(leading, (Timestamp(2300), after(900)), after(900)),
            Timestamp(2300),
            "another node led meanwhile"
        );
    }
}
