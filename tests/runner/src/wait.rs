//! How tests and the harness wait: for a condition with [`until!`], and for a time with [`let_pass`].
//!
//! ```text
//! wait::until!(!path.exists(), "the deletion");
//! let (session, share) = wait::until!(cluster.connect(&client, 1).await, "a tree connect");
//! wait::let_pass("the service lease", LEASE).await;
//! ```
//!
//! `until!` and its variants are macros, so that a condition can use `.await` and `?`, and can borrow the
//! same variables as the failure message.

use std::{
    fmt::{self, Display},
    time::{Duration, Instant},
};

/// The time limit of every wait. Even on a busy machine no step takes this long, so reaching the limit means
/// that something hangs. It is shorter than the 300 s timeout of the test clients' durable handles, so a wait
/// cannot succeed merely because a handle has expired.
pub const LIMIT: Duration = Duration::from_secs(120);

pub use crate::{blocking_until, try_blocking_until, try_until, until};

/// Evaluates a [`Condition`] until it holds, and returns its value. For `async` code.
///
/// The remaining arguments describe what is awaited, in the syntax of `format!`. They are evaluated only once
/// [`LIMIT`] has passed, so they can show the final state.
///
/// # Panics
/// After [`LIMIT`].
#[macro_export]
macro_rules! until {
    ($condition:expr, $($what:tt)+) => {
        $crate::wait::or_panic($crate::try_until!($condition, $($what)+), stringify!($condition))
    };
}

/// [`until!`] for code that is not `async`.
#[macro_export]
macro_rules! blocking_until {
    ($condition:expr, $($what:tt)+) => {
        $crate::wait::or_panic($crate::try_blocking_until!($condition, $($what)+), stringify!($condition))
    };
}

/// [`until!`] with the error [`TimedOut`] in place of the panic.
#[macro_export]
macro_rules! try_until {
    ($($arguments:tt)+) => { $crate::poll!(|pause| $crate::wait::sleep(pause).await, $($arguments)+) };
}

/// [`try_until!`] for code that is not `async`.
#[macro_export]
macro_rules! try_blocking_until {
    ($($arguments:tt)+) => { $crate::poll!(|pause| ::std::thread::sleep(pause), $($arguments)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! poll {
    (|$pause:ident| $sleep:expr, $condition:expr, $($what:tt)+) => {{
        let began = ::std::time::Instant::now();
        loop {
            // Read the clock before evaluating the condition. If this process is not scheduled for a long
            // time and misses the deadline, the condition is then still evaluated once more before the wait
            // fails.
            let pause = $crate::wait::next_pause(began);
            let outcome = $crate::wait::Condition::outcome($condition);
            match (outcome, pause) {
                (Ok(value), _) => break Ok(value),
                (Err(_), Some($pause)) => $sleep,
                (Err(seen), None) => break Err($crate::wait::TimedOut { what: format!($($what)+), seen }),
            }
        }
    }};
}

#[doc(hidden)]
pub use tokio::time::sleep;

/// Returns the pause before the next attempt: a sixteenth of the time waited so far. Short waits thus end
/// promptly, and long waits use little processor time.
#[doc(hidden)]
pub fn next_pause(began: Instant) -> Option<Duration> {
    let waited = began.elapsed();
    (waited < LIMIT).then(|| (waited / 16).clamp(Duration::from_millis(1), Duration::from_millis(100)))
}

#[doc(hidden)]
#[track_caller]
pub fn or_panic<T>(outcome: Result<T, TimedOut>, condition: &str) -> T {
    match outcome {
        Ok(value) => value,
        Err(timed_out) => panic!("{timed_out}\nthe condition: {condition}"),
    }
}

/// What can be waited for: `true`, `Some` or `Ok`.
pub trait Condition {
    /// What the wait returns.
    type Value;

    /// Returns the value if the condition holds. Otherwise returns a description of the current state, which
    /// may be empty.
    fn outcome(self) -> Result<Self::Value, String>;
}

impl Condition for bool {
    type Value = ();

    fn outcome(self) -> Result<(), String> {
        self.then_some(()).outcome()
    }
}

impl<T> Condition for Option<T> {
    type Value = T;

    fn outcome(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Condition for Result<T, E> {
    type Value = T;

    fn outcome(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// A condition that holds if `is_wanted` accepts the value. The wait returns the accepted value, or shows the
/// last value if it times out.
pub fn is<T: fmt::Debug>(value: T, is_wanted: impl FnOnce(&T) -> bool) -> Result<T, String> {
    if is_wanted(&value) { Ok(value) } else { Err(format!("{value:?}")) }
}

/// The error of a wait whose condition did not become true within [`LIMIT`].
#[derive(Debug)]
pub struct TimedOut {
    /// What was awaited.
    pub what: String,
    /// What the last attempt observed. This may be empty.
    pub seen: String,
}

impl Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "still waiting after {LIMIT:?}: {}", self.what)?;
        if self.seen.is_empty() { Ok(()) } else { write!(f, "; last seen: {}", self.seen) }
    }
}

impl std::error::Error for TimedOut {}

/// Sleeps, for tests in which the passing of time matters. `time` says what has to pass, such as a lease or a
/// timeout. To wait until something has happened, use [`until!`] instead.
pub async fn let_pass(time: &str, duration: Duration) {
    announce(time, duration);
    sleep(duration).await;
}

/// [`let_pass`] for code that is not `async`.
pub fn blocking_let_pass(time: &str, duration: Duration) {
    announce(time, duration);
    std::thread::sleep(duration);
}

/// Prints the sleep, so that a test's output shows where its time goes.
fn announce(time: &str, duration: Duration) {
    if duration >= Duration::from_secs(1) {
        eprintln!("letting {duration:.1?} pass: {time}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_wait_returns_the_first_wanted_value() {
        let mut numbers = 0..;
        assert_eq!(until!(numbers.next().filter(|number| *number >= 3), "three"), 3);
        assert_eq!(blocking_until!(is(numbers.next(), |number| *number >= Some(6)), "six"), Some(6));
    }

    #[test]
    fn a_wait_ends_at_the_limit_and_says_what_it_has_seen() {
        assert!(next_pause(Instant::now()).is_some());
        assert_eq!(next_pause(Instant::now() - LIMIT), None);
        let timed_out = TimedOut { what: "two".to_owned(), seen: is(1, |value| *value == 2).unwrap_err() };
        assert_eq!(timed_out.to_string(), "still waiting after 120s: two; last seen: 1");
    }
}
