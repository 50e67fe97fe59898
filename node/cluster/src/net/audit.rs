//! The audit log: refused callers, and calls that change something.
//!
//! Audit messages have the `tracing` target `audit`, and are written regardless of the `[node] log` setting.
//! Anyone who can reach the port can cause refusals, so the messages about refusals are rate-limited.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{info, warn};

/// The `tracing` target of all audit messages.
pub const TARGET: &str = "audit";

/// The maximum number of refusals that are logged for one caller in each [`PERIOD`]. A node with an expired
/// certificate reconnects many times a second, and the messages about it must not crowd out those about other
/// callers.
const OF_CALLER_MAX: u32 = 3;

/// The maximum number of callers whose refusals are logged in one [`PERIOD`]. The limit applies separately to
/// authenticated callers and to unauthenticated addresses. This caps the log at 360 lines per period, or 120
/// MB a day.
const CALLERS_MAX: usize = 60;

/// How much of a method's name is logged. The caller could send a name of any length.
const METHOD_LEN_MAX: usize = 100;

/// The window of the rate limit.
const PERIOD: Duration = Duration::from_secs(60);

/// The counters for rate-limiting the log of refusals. They are global, like the log itself. Unauthenticated
/// callers are counted separately, so that a flood from many addresses cannot suppress the messages about
/// authenticated callers.
static OF_CALLERS: Mutex<Refusals> = Mutex::new(Refusals::NONE);
static OF_UNAUTHENTICATED: Mutex<Refusals> = Mutex::new(Refusals::NONE);

/// The refusals of the current period.
#[derive(Debug)]
struct Refusals {
    since: Option<Instant>,
    of_callers: BTreeMap<String, u32>,
    /// How many refusals were not logged.
    missed: u64,
}

impl Refusals {
    const NONE: Self = Self { since: None, of_callers: BTreeMap::new(), missed: 0 };

    /// Counts a refusal of the caller `who`. The first result says whether to log this refusal. If this call
    /// starts a new period, the second result is the number of refusals that were not logged in the previous
    /// period. Otherwise it is 0.
    fn count(&mut self, who: String, now: Instant) -> (bool, u64) {
        let is_over = self.since.is_none_or(|since| now.duration_since(since) >= PERIOD);
        let missed = if is_over {
            self.since = Some(now);
            self.of_callers.clear();
            std::mem::take(&mut self.missed)
        } else {
            0
        };
        let has_room = self.of_callers.len() < CALLERS_MAX || self.of_callers.contains_key(&who);
        let is_logged = has_room && {
            let number = self.of_callers.entry(who).or_default();
            *number = number.saturating_add(1);
            *number <= OF_CALLER_MAX
        };
        self.missed += u64::from(!is_logged);
        (is_logged, missed)
    }
}

/// Logs that a call or a message between nodes was refused.
pub(crate) fn refused(who: &dyn Display, what: &str, why: &dyn Display) {
    log(&OF_CALLERS, who, what, why);
}

/// Logs that a connection was refused. Its caller may be unauthenticated.
pub fn refused_connection(address: IpAddr, why: &dyn Display) {
    log(&OF_UNAUTHENTICATED, &address, "a connection", why);
}

fn log(refusals: &Mutex<Refusals>, who: &dyn Display, what: &str, why: &dyn Display) {
    let mut refusals = refusals.lock();
    let (is_logged, missed) = refusals.count(who.to_string(), Instant::now());
    drop(refusals);
    if missed > 0 {
        warn!(target: TARGET, "audit log rate limit reached; {missed} denials suppressed");
    }
    if is_logged {
        let what = format!("{what:.METHOD_LEN_MAX$}");
        warn!(target: TARGET, %who, what, why = %why, "refused");
    }
}

/// A description, for the audit log, of what a gRPC call has changed. The handler attaches it to its response
/// as an extension.
#[derive(Clone, Debug)]
pub struct Changed(pub String);

/// Logs a call that changes something, and its result.
pub fn changing(who: &dyn Display, what: &str, result: &str) {
    info!(target: TARGET, %who, what, result, "changing call");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_counted_but_not_logged() {
        let mut refusals = Refusals::NONE;
        let start = Instant::now();
        let mut count = |who: &str, now| refusals.count(who.to_owned(), now);
        assert_eq!((0..1_000).filter(|_| count("one", start).0).count(), 3);
        assert_eq!(count("another", start), (true, 0), "one caller hides no other");
        assert_eq!((0..1_000).filter(|number| count(&number.to_string(), start).0).count(), 58);
        assert_eq!(count("one", start + PERIOD), (true, 997 + 942));
        assert_eq!(count("one", start + PERIOD), (true, 0));
    }
}
