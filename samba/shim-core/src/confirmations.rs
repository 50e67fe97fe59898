//! When the owner of a file at rest confirms that it is unchanged, for the sake of an eviction on CephFS.

use std::time::Duration;

/// The pause before the first confirmation. Each further pause is a quarter longer, so a file that stays open
/// for a day causes about 40 commits.
const FIRST_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    last_ns: Option<u64>,
    pause: Duration,
}

impl Confirmations {
    /// Notes that the cluster has been told the file's state, which `has_changed` since the last time.
    pub(crate) fn note_report(&mut self, now_ns: u64, has_changed: bool) {
        self.last_ns = Some(now_ns);
        self.pause = if has_changed { FIRST_PAUSE } else { self.pause + self.pause / 4 };
    }

    pub(crate) fn is_due(&self, now_ns: u64) -> bool {
        self.last_ns.is_some_and(|last_ns| Duration::from_nanos(now_ns - last_ns) >= self.pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_until_the_file_changes() {
        const MS: u64 = 1_000_000;
        let mut confirmations = Confirmations::default();
        assert!(!confirmations.is_due(u64::MAX));
        for (has_changed, pause_ms) in [(true, 5000), (false, 6250), (true, 5000)] {
            confirmations.note_report(MS, has_changed);
            assert_eq!([pause_ms, pause_ms + 1].map(|ms| confirmations.is_due(ms * MS)), [false, true]);
        }
    }
}
