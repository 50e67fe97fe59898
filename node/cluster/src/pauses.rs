//! Measures the pauses between the renewals of a service lease, and derives a timeout that tolerates them.
//! This module has no clock and no I/O.

use std::time::Duration;

use proto::pb::ops::v1::LeasePauses;
use statedb::Millis;

use crate::config::TimingConfig;

/// A longer pause counts as an outage. A timeout that tolerates it would make failovers too slow, because
/// clients are kept waiting for 15 s at most.
pub const BRIEF_MAX_MS: u64 = 6000;

/// The recommended length of the service lease, as a multiple of the longest pause.
const MARGIN: u64 = 2;

/// Tracks the renewals of a lease. Times are nanoseconds on the lease clock.
#[derive(Debug, Default)]
pub struct Pauses {
    /// The time of the last renewal. The value is `None` while no SMB service runs.
    renewed_at: Option<u64>,
    /// The value is `None` until a pause has been measured.
    seen: Option<LeasePauses>,
}

impl Pauses {
    /// Records that the lease was renewed at `now`, and lasts until `until`.
    pub(crate) fn renewed(&mut self, now: u64, until: u64) {
        // Ignore a renewal that was delayed for so long that the new lease has already expired.
        if until > now {
            self.end_pause(now);
            self.renewed_at = Some(now);
        }
    }

    /// Counts the time since the last renewal as a pause.
    pub(crate) fn end_pause(&mut self, now: u64) {
        let Some(renewed_at) = self.renewed_at.take() else { return };
        let pause_ms = now.saturating_sub(renewed_at) / 1_000_000;
        let seen = self.seen.get_or_insert_default();
        if pause_ms > BRIEF_MAX_MS {
            seen.outages += 1;
        } else {
            seen.longest_ms = seen.longest_ms.max(pause_ms);
        }
    }

    /// Forgets the last renewal, because the time between two SMB services is no pause.
    pub(crate) fn stop(&mut self) {
        self.renewed_at = None;
    }

    /// The pauses so far, if any were measured. `lease` is the current length of a service lease.
    #[must_use]
    pub fn report(&self, lease: Duration) -> Option<LeasePauses> {
        self.seen.map(|seen| LeasePauses { lease_ms: Millis::from(lease).0, ..seen })
    }
}

/// Returns a `node_down_after_ms` that tolerates these pauses with a margin, unless the current one does.
#[must_use]
pub fn recommended_timeout_ms(pauses: LeasePauses) -> Option<u64> {
    // The report comes from another node, so its bound is applied again.
    let needed_ms = MARGIN * pauses.longest_ms.min(BRIEF_MAX_MS);
    if needed_ms <= pauses.lease_ms {
        return None;
    }
    (600..).step_by(100).find(|timeout| TimingConfig::following(*timeout).self_fence_after_ms >= needed_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(530);

    #[test]
    fn the_recommended_timeout_covers_pauses_but_no_outages() {
        for (pause_ms, outages, recommended) in [
            (265, 0, None),
            (266, 0, Some(700)),
            (1200, 0, Some(2700)),
            (6000, 0, Some(13_200)),
            (6001, 1, None),
        ] {
            let mut pauses = Pauses::default();
            for now_ms in [0, 40, 40 + pause_ms, 80 + pause_ms] {
                pauses.renewed(now_ms * 1_000_000, u64::MAX);
            }
            let seen = pauses.report(LEASE).unwrap();
            assert_eq!((seen.outages, recommended_timeout_ms(seen)), (outages, recommended), "{pause_ms}");
        }
    }

    #[test]
    fn a_pause_begins_only_at_a_valid_renewal_of_the_same_service() {
        let mut pauses = Pauses::default();
        pauses.renewed(0, u64::MAX);
        pauses.stop();
        pauses.renewed(50_000_000, u64::MAX);
        pauses.renewed(55_000_000, 54_000_000);
        assert_eq!(pauses.report(LEASE), None);
        pauses.end_pause(57_000_000);
        assert_eq!(pauses.report(LEASE).unwrap().longest_ms, 7);
    }
}
