//! Measures how long this node's disk takes to sync the log.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use support::metrics::latencies;

/// How far back we look for the longest recent sync. Syncs are recorded in two consecutive periods of half
/// this length, and the older period is discarded as a whole. So a sync may be forgotten after only half of
/// this time.
const REMEMBERED_FOR: Duration = Duration::from_secs(20);

/// How long syncs of the log take.
#[derive(Debug)]
pub(super) struct SyncTimes {
    /// The longest sync in the current and in the previous period. Each period lasts half of
    /// [`REMEMBERED_FOR`].
    recent: Mutex<Halves>,
    /// The durations of all syncs since this process started.
    pub(super) all: Histogram,
    /// The number of appends that could be acknowledged only after a sync.
    pub(super) awaited: Counter,
}

#[derive(Debug)]
struct Halves {
    begun_at: Instant,
    longest: Duration,
    longest_before: Duration,
}

impl Default for SyncTimes {
    fn default() -> Self {
        let none =
            Halves { begun_at: Instant::now(), longest: Duration::ZERO, longest_before: Duration::ZERO };
        Self { recent: Mutex::new(none), all: latencies(), awaited: Counter::default() }
    }
}

impl SyncTimes {
    /// Adds the duration of a sync.
    pub(super) fn add(&self, length: Duration) {
        self.all.observe(length.as_secs_f64());
        self.at(Instant::now(), |halves| halves.longest = halves.longest.max(length));
    }

    /// The longest recent sync.
    pub(super) fn longest(&self) -> Duration {
        self.at(Instant::now(), |halves| halves.longest.max(halves.longest_before))
    }

    fn at<T>(&self, now: Instant, use_halves: impl FnOnce(&mut Halves) -> T) -> T {
        let mut halves = self.recent.lock();
        let age = now.saturating_duration_since(halves.begun_at);
        if age >= REMEMBERED_FOR / 2 {
            let before = if age < REMEMBERED_FOR { halves.longest } else { Duration::ZERO };
            *halves = Halves { begun_at: now, longest: Duration::ZERO, longest_before: before };
        }
        use_halves(&mut halves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sync_is_forgotten_after_a_while() {
        let times = SyncTimes::default();
        let start = Instant::now();
        let slow = Duration::from_millis(100);
        times.add(slow);
        times.add(Duration::from_millis(1));
        let longest = |halves: &mut Halves| halves.longest.max(halves.longest_before);
        assert_eq!(times.longest(), slow);
        assert_eq!(times.at(start + REMEMBERED_FOR * 3 / 4, longest), slow);
        assert_eq!(times.at(start + REMEMBERED_FOR * 2, longest), Duration::ZERO);
    }
}
