//! Measures how close a service lease has come to expiring. This module has no clock and no I/O.

use std::time::Duration;

/// Tracks the renewals and expiries of a lease. Times are nanoseconds on the lease clock.
#[derive(Debug, Default)]
pub struct Pauses {
    /// The end of the lease. The value is `None` while no SMB service runs.
    until: Option<u64>,
    /// Whether the expiry at `until` has been counted.
    is_counted: bool,
    found: Found,
}

/// The lease expiries and renewal delays seen since the last call of [`Pauses::take`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// How many times the lease has expired.
    pub ends: u64,
    /// The greatest lateness of any renewal, in nanoseconds. Lateness is the time of the renewal minus the
    /// expiry time of the lease that it renewed. The value is negative if every renewal came before the
    /// expiry.
    pub latest_renewal: Option<i64>,
    /// How long ago the lease expired, if it is still not renewed.
    pub overdue: Option<Duration>,
}

impl Pauses {
    /// Records that the lease was renewed at `now`, and lasts until `until`.
    pub(crate) fn renewed(&mut self, now: u64, until: u64) {
        // Ignore a renewal that was delayed for so long that the new lease has already expired.
        if until <= now {
            return;
        }
        self.count_end(now);
        let late = self.until.map(|before| now.cast_signed() - before.cast_signed());
        self.found.latest_renewal = self.found.latest_renewal.max(late);
        self.until = Some(until);
        self.is_counted = false;
    }

    /// Notes that no lease is needed any more.
    pub fn stop(&mut self) {
        self.until = None;
    }

    /// Returns the lease expiries and renewal delays seen since the last call, and resets them. `now` is in
    /// nanoseconds on the lease clock.
    pub fn take(&mut self, now: u64) -> Found {
        self.count_end(now);
        let overdue = self.until.and_then(|until| now.checked_sub(until)).map(Duration::from_nanos);
        Found { overdue, ..std::mem::take(&mut self.found) }
    }

    fn count_end(&mut self, now: u64) {
        if self.until.is_some_and(|until| until <= now) && !std::mem::replace(&mut self.is_counted, true) {
            self.found.ends += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_of_a_lease_counts_once() {
        let found = |ends, latest_renewal, overdue: Option<u64>| Found {
            ends,
            latest_renewal,
            overdue: overdue.map(Duration::from_nanos),
        };
        let mut pauses = Pauses::default();
        pauses.renewed(0, 100);
        pauses.renewed(10, 110);
        pauses.renewed(80, 180);
        assert_eq!(pauses.take(90), found(0, Some(-30), None));
        assert_eq!(pauses.take(200), found(1, None, Some(20)));
        assert_eq!(pauses.take(210), found(0, None, Some(30)));
        pauses.renewed(240, 190);
        pauses.renewed(250, 350);
        pauses.renewed(360, 460);
        assert_eq!(pauses.take(370), found(1, Some(70), None));
        pauses.stop();
        assert_eq!(pauses.take(1000), Found::default());
    }
}
