//! Measures how long this node's disk takes to sync the log.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use support::metrics::latencies;
use support::pending::Pending;

/// How far back we look for the longest recent sync. Syncs are recorded in two consecutive periods of half
/// this length, and the older period is discarded as a whole. So a sync may be forgotten after only half of
/// this time.
const REMEMBERED_FOR: Duration = Duration::from_secs(20);

/// A disk is slow if three quarters of its syncs take this long. An SSD stays below it, and a rotating disk
/// without a protected cache does not.
const SLOW_FROM: Duration = Duration::from_millis(5);

/// How many syncs are needed to judge a disk, and how many of the newest ones count.
const SAMPLES_MIN: usize = 12;
const SAMPLES_MAX: usize = 64;

/// Times some syncs where `data_dir` is, or will be. If the disk is slow, says what that costs.
///
/// # Errors
///
/// Fails if no file can be written there.
pub fn slow_disk_advice(data_dir: &Path) -> io::Result<Option<String>> {
    let existing = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(data_dir);
    let mut file = tempfile::tempfile_in(existing)?;
    let times = SyncTimes::default();
    for _ in 0..SAMPLES_MIN {
        file.write_all(&[1; 512])?;
        let began = Instant::now();
        file.sync_data()?;
        times.add(began.elapsed(), began.elapsed());
    }
    Ok(times.advice(data_dir))
}

/// How long syncs of the log take.
#[derive(Debug)]
pub(super) struct SyncTimes {
    /// The longest sync in the current and in the previous period. Each period lasts half of
    /// [`REMEMBERED_FOR`].
    recent: Mutex<Halves>,
    /// How long the disk took for the newest syncs.
    newest: Mutex<VecDeque<Duration>>,
    /// The writes that wait for their sync.
    pub(super) pending: Pending,
    /// The durations of all syncs since this process started.
    pub(super) all: Histogram,
    /// The number of appends.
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
        Self {
            recent: Mutex::new(none),
            newest: Mutex::default(),
            pending: Pending::default(),
            all: latencies(),
            awaited: Counter::default(),
        }
    }
}

impl SyncTimes {
    /// Adds a sync for which the disk `took` this long. The write has `waited` for the preceding sync too.
    pub(super) fn add(&self, took: Duration, waited: Duration) {
        self.all.observe(waited.as_secs_f64());
        self.at(Instant::now(), |halves| halves.longest = halves.longest.max(waited));
        let mut newest = self.newest.lock();
        newest.truncate(SAMPLES_MAX - 1);
        newest.push_front(took);
    }

    /// What the disk of `data_dir` costs the clients, if it is slow.
    pub(super) fn advice(&self, data_dir: &Path) -> Option<String> {
        let mut newest = Vec::from(self.newest.lock().clone());
        newest.sort_unstable();
        let usual = *newest.get(newest.len() / 4)?;
        (newest.len() >= SAMPLES_MIN && usual >= SLOW_FROM).then(|| {
            format!(
                "the disk of {} takes {} ms for a sync: each open and each lock of a client waits that long, and copying or saving a file several times as long; put data_dir on an SSD",
                data_dir.display(),
                usual.as_millis()
            )
        })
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
    fn a_disk_is_slow_if_most_of_its_newest_syncs_are() {
        let times = SyncTimes::default();
        for (count, millis, is_slow) in [(3, 8, false), (30, 8, true), (20, 1, false), (64, 8, true)] {
            (0..count).for_each(|_| times.add(Duration::from_millis(millis), Duration::from_secs(1)));
            let advice = times.advice(Path::new("/data"));
            assert_eq!(advice.is_some_and(|text| text.contains("/data takes 8 ms")), is_slow, "{count}");
        }
    }

    #[test]
    fn a_slow_sync_is_forgotten_after_a_while() {
        let times = SyncTimes::default();
        let start = Instant::now();
        let slow = Duration::from_millis(100);
        times.add(slow, slow);
        times.add(Duration::ZERO, Duration::from_millis(1));
        let longest = |halves: &mut Halves| halves.longest.max(halves.longest_before);
        assert_eq!(times.longest(), slow);
        assert_eq!(times.at(start + REMEMBERED_FOR * 3 / 4, longest), slow);
        assert_eq!(times.at(start + REMEMBERED_FOR * 2, longest), Duration::ZERO);
    }
}
