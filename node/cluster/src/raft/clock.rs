//! Computes *cluster time*: the clock with which the leader timestamps log entries, and by which opens
//! expire.
//!
//! To compute cluster time, a leader takes the timestamp of the newest applied entry, and adds the time that
//! has passed on its monotonic clock since it applied that entry. The leader counts from that moment even if
//! it was still a follower then. So cluster time never runs faster than real time, even after many leader
//! changes.
//!
//! The clock pauses while no client would be able to reclaim its open. The only effect of a pause is that
//! deadlines are postponed. There are two cases:
//!
//! - If no entry commits, for whatever reason, the clock runs for another [`STEP_MAX`] and then pauses. An
//!   idle cluster commits rarely and has no deadlines, so its clock runs for [`IDLE_STEP_MAX`].
//! - The clock pauses while no SMB service can accept clients, or while clients wait for a storage fence, a
//!   sidecar or the storage. Such a pause lasts at most [`WITHOUT_SERVICE_MAX`].
//!
//! The timestamps are in the log, so all replicas agree on them. A timestamp is valid only in the term in
//! which it was made: if another node has been the leader since then, the timestamp could be ahead of cluster
//! time. So a proposal may be appended only in the term in which it got its timestamp.

use std::time::{Duration, Instant};

use statedb::{Millis, Timestamp};

use super::activity::IDLE_CHECK_INTERVAL;
use crate::liveness::Leading;

/// How far the leader's clock may run ahead of the timestamp of the newest applied entry. Test entries
/// (canaries) are committed at shorter intervals, so the limit does not slow the clock of a healthy cluster.
const STEP_MAX: Duration = Duration::from_millis(1500);

/// [`STEP_MAX`] for an idle cluster.
const IDLE_STEP_MAX: Duration = IDLE_CHECK_INTERVAL.saturating_add(STEP_MAX);

/// The longest time for which cluster time stays paused while no SMB service is available. After that the
/// clock resumes, so that disconnected opens eventually expire. No client waits this long to reconnect.
const WITHOUT_SERVICE_MAX: Duration = Duration::from_secs(60 * 60);

/// Cluster time in the applied state.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppliedTime {
    pub(super) time: Timestamp,
    /// When this node applied the entry that advanced cluster time to `time`.
    pub(super) since: Instant,
    /// Whether clients can be served: [`statedb::State::has_service`] is true, and
    /// [`statedb::State::clients_wait`] is false.
    pub(super) has_service: bool,
    /// Whether the cluster is idle (`activity.rs`).
    pub(super) is_idle: bool,
}

/// The clock from which this node reads cluster time while it is the leader. It is reset for each term.
#[derive(Debug, Default)]
pub(super) struct LeaderClock {
    term: Option<Term>,
}

#[derive(Debug)]
struct Term {
    term: u64,
    since: Instant,
    /// The newest reading of the clock. The value is `None` until all entries of earlier terms are applied.
    reading: Option<Reading>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    /// Cluster time, without rounding.
    time: Duration,
    at: Instant,
    without_service_since: Option<Instant>,
}

impl LeaderClock {
    /// Notes that this node leads in `term`. Returns the instant at which that was first noted.
    pub(super) fn leads_in(&mut self, term: u64, now: Instant) -> Instant {
        self.term(term, now).since
    }

    /// Cluster time now.
    pub(super) fn stamp(&mut self, leading: Leading, applied: AppliedTime, now: Instant) -> Timestamp {
        let term = self.term(leading.term, leading.since);
        if !leading.caught_up {
            return applied.time;
        }
        let applied_time = Duration::from_millis(applied.time.0);
        let first = Reading { time: applied_time, at: applied.since, without_service_since: None };
        let last = term.reading.unwrap_or(first);
        let without_service_since = (!applied.has_service).then(|| last.without_service_since.unwrap_or(now));
        let stands_still = (last.without_service_since.or(without_service_since))
            .is_some_and(|since| now.saturating_duration_since(since) < WITHOUT_SERVICE_MAX);
        let passed = if stands_still { Duration::ZERO } else { now.saturating_duration_since(last.at) };
        let step_max = if applied.is_idle { IDLE_STEP_MAX } else { STEP_MAX };
        let time = (last.time + passed).min(applied_time + step_max).max(last.time);
        term.reading = Some(Reading { time, at: now.max(last.at), without_service_since });
        Timestamp(Millis::from(time).0)
    }

    fn term(&mut self, term: u64, now: Instant) -> &mut Term {
        self.term.take_if(|known| known.term != term);
        self.term.get_or_insert(Term { term, since: now, reading: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(time: u64, since: Instant) -> AppliedTime {
        AppliedTime { time: Timestamp(time), since, has_service: true, is_idle: false }
    }

    #[test]
    fn time_in_which_no_client_can_be_served_is_not_counted() {
        const HOUR: u64 = 3_600_000;
        let begun = Instant::now();
        let leading = Leading { term: 3, since: begun, caught_up: true };
        let mut clock = LeaderClock::default();
        for (real, newest_applied, has_service, expected, what) in [
            (60_000, 0, true, 1500, "there was no leader for a minute"),
            (61_000, 1500, true, 2500, "entries commit"),
            (62_000, 2500, true, 3500, "the last one that commits"),
            (63_000, 3500, true, 4500, "the quorum is lost"),
            (130_000, 3500, true, 5000, "it is still missing"),
            (130_100, 5000, true, 5100, "it is back"),
            (131_000, 5100, false, 5100, "the last SMB service is down"),
            (200_000, 5100, false, 5100, "it is still down"),
            (201_000, 5100, true, 5100, "it is up again"),
            (202_000, 5100, true, 6100, "it serves"),
            (203_000, 6100, false, 6100, "it is down for good"),
            (202_000 + HOUR, 6100, false, 6100, "its clients may still come"),
            (203_000 + HOUR, 6100, false, 7100, "no open lives for ever"),
        ] {
            let applied = AppliedTime { has_service, ..applied(newest_applied, begun) };
            let stamp = clock.stamp(leading, applied, begun + Duration::from_millis(real));
            assert_eq!(stamp, Timestamp(expected), "{what}");
        }
    }

    #[test]
    fn time_runs_between_the_rare_entries_of_an_idle_cluster() {
        let begun = Instant::now();
        let leading = Leading { term: 3, since: begun, caught_up: true };
        let mut clock = LeaderClock::default();
        for (real, newest_applied, is_idle, expected, what) in [
            (20_000, 0, true, 20_000, "a canary"),
            (35_000, 20_000, true, 35_000, "the first request"),
            (45_000, 20_000, false, 35_000, "it does not commit"),
            (46_000, 35_000, false, 36_000, "it has"),
        ] {
            let applied = AppliedTime { is_idle, ..applied(newest_applied, begun) };
            let stamp = clock.stamp(leading, applied, begun + Duration::from_millis(real));
            assert_eq!(stamp, Timestamp(expected), "{what}");
        }
    }

    #[test]
    fn time_continues_from_the_newest_applied_time_in_each_term() {
        let begun = Instant::now();
        let after = |millis| begun + Duration::from_millis(millis);
        let mut clock = LeaderClock::default();
        let since = clock.leads_in(3, begun);
        let new = Leading { term: 3, since, caught_up: false };
        assert_eq!(
            clock.stamp(new, applied(1000, after(10)), after(40)),
            Timestamp(1000),
            "time stands still until it is caught up"
        );

        let leading = Leading { caught_up: true, ..new };
        assert_eq!(
            clock.stamp(leading, applied(2000, after(70)), after(100)),
            Timestamp(2030),
            "30 ms after the entry was applied"
        );
        assert_eq!(clock.stamp(leading, applied(2030, after(300)), after(350)), Timestamp(2280));
        assert_eq!(clock.leads_in(3, after(400)), begun, "the same term");

        let since = clock.leads_in(5, after(900));
        assert_eq!(since, after(900));
        let leading = Leading { term: 5, since, caught_up: true };
        assert_eq!(
            clock.stamp(leading, applied(2300, after(900)), after(900)),
            Timestamp(2300),
            "another node led meanwhile"
        );
    }
}
