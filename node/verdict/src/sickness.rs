//! When a sick node drains itself, and when it takes clients again.
//!
//! A fault of all nodes reaches their reports at different times. So a node leaves only after both it and a
//! better node have tried the step again since its newest fault.

use std::time::{Duration, Instant};

/// The shortest sickness that moves clients. A daemon restarts within this time.
const LEAVES_AFTER: Duration = Duration::from_millis(1500);

/// How long another node takes to learn which share it has to try.
const REPORTED_WITHIN: Duration = Duration::from_millis(700);

/// How long a node must be healthy before it returns. The time doubles with each relapse, up to the maximum,
/// and is reset when the node has not left for twice the maximum.
const RETURNS_AFTER: Duration = Duration::from_secs(10);
const RETURNS_AFTER_MAX: Duration = Duration::from_secs(640);

/// A node's health, compared with the others'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// No node that serves is better.
    Good,
    /// It is not known, or nothing can be done about it now.
    Unknown,
    /// Another node serves better, by attempts that are this old. This one has so many faults.
    Worse(Duration, u32),
}

/// The history of this node's health.
#[derive(Debug, Default)]
pub struct Sickness {
    /// Since when its health has spoken for a change, with this number of faults.
    since: Option<(u32, Instant)>,
    left_at: Option<Instant>,
    delay: Duration,
}

impl Sickness {
    /// The value of `is_sick` to propose, if any. `is_needed` says that no node serves.
    pub fn next(&mut self, now: Instant, health: Health, has_left: bool, is_needed: bool) -> Option<bool> {
        let (faults, after) = match (health, has_left) {
            (_, true) if is_needed => return Some(false),
            (Health::Good, true) => (0, self.delay.max(RETURNS_AFTER)),
            (Health::Worse(age, faults), false) => (faults, (age + REPORTED_WITHIN).max(LEAVES_AFTER)),
            _ => {
                self.since = None;
                return None;
            }
        };
        self.since.take_if(|(known, _)| *known != faults);
        let since_left = self.left_at.map_or(Duration::MAX, |at| now - at);
        // A hook or an operator may have ended the last drain.
        if now - self.since.get_or_insert((faults, now)).1 <= after || since_left < self.delay {
            return None;
        }
        if !has_left {
            let doubled = if since_left < 2 * RETURNS_AFTER_MAX { 2 * self.delay } else { RETURNS_AFTER };
            (self.left_at, self.delay) = (Some(now), doubled.min(RETURNS_AFTER_MAX));
        }
        Some(!has_left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which a node leaves and returns.
    fn changes(health: impl Fn(u64) -> Health, needed_at: u64) -> Vec<u64> {
        let (mut sickness, start, mut has_left) = (Sickness::default(), Instant::now(), false);
        let changes = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            sickness
                .next(now, health(*second), has_left, *second == needed_at)
                .map(|it| has_left = it)
                .is_some()
        };
        (0..200).filter(changes).collect()
    }

    #[test]
    fn a_node_leaves_only_after_new_attempts_and_does_not_flap() {
        let worse_if =
            |is_worse, age| if is_worse { Health::Worse(Duration::from_secs(age), 1) } else { Health::Good };
        assert_eq!(changes(|second| worse_if(second < 30, 1), 0), [2, 41]);
        assert_eq!(changes(|second| worse_if(second < 30, 1), 32), [2, 32]);
        assert_eq!(changes(|second| worse_if(second < 30, second + 1), 0), [0; 0]);
        assert_eq!(changes(|second| Health::Worse(Duration::ZERO, second.clamp(1, 9) as u32), 0), [11]);
        assert_eq!(changes(|second| worse_if(second % 30 < 5, 1), 0), [2, 16, 32, 56, 62]);
    }
}
