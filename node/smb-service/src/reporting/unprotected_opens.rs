//! Counts and reports the opens that Holdfast does not protect.
//!
//! A limit, a budget, a full disk or an unreadable record never makes a request from `smbd` fail. Instead, a
//! new open is granted without durability. An existing open loses its protection: the cluster closes it, so
//! that nobody reclaims an outdated image, and its client goes on using it. This module records both cases.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use health::{Check, Observations, Topic};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use statedb::{CloseReason, DurableFileId, Subject};
use support::metrics::{Series, gauge};
use support::os::unix_ms;
use tracing::warn;

use crate::history::History;
use crate::history::opens::Closed;

/// The minimum time between two log lines with the same reason. A client can create thousands of unprotected
/// opens per second.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The opens that this node has not protected.
#[derive(Debug)]
pub struct UnprotectedOpens {
    history: Arc<History>,
    observations: Arc<Observations>,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// One tally for each reason, in the order of [`CloseReason::UNPROTECTED`].
    by_reason: [Tally; CloseReason::UNPROTECTED.len()],
    /// The opens that have lost their protection and may still be in use. Their clients still consider them
    /// durable.
    in_use: BTreeSet<DurableFileId>,
}

#[derive(Debug, Default)]
struct Tally {
    opens: u64,
    logged_at: Option<Instant>,
}

/// An open that is not protected.
#[derive(Debug)]
pub(crate) struct Unprotected {
    pub open: DurableFileId,
    /// One of [`CloseReason::UNPROTECTED`].
    pub reason: CloseReason,
    /// The open's share, path and user, or `None` if its records cannot be read.
    pub subject: Option<Subject>,
}

impl UnprotectedOpens {
    /// Creates an empty tracker.
    pub fn new(history: Arc<History>, observations: Arc<Observations>) -> Self {
        Self { history, observations, inner: Mutex::default() }
    }

    /// Notes a new open that is granted without durability.
    pub(crate) fn not_durable(&self, unprotected: Unprotected, cause: &str) {
        self.count(&unprotected, cause, "granting an open without durability");
        // Add the open to the local history for `holdfast handles explain`, because the cluster never learns
        // of it.
        let Unprotected { open, reason, subject } = unprotected;
        let closed = |subject| Closed { open, reason: Some(reason), subject, unix_ms: unix_ms() };
        self.history.opens.closed(subject.map(closed).into_iter());
    }

    /// Notes a durable open that the cluster has closed because a change cannot be replicated.
    pub(crate) fn lost_protection(&self, unprotected: &Unprotected, cause: &str) {
        self.count(unprotected, cause, "an open has lost its protection, and cannot be reclaimed");
        self.inner.lock().in_use.insert(unprotected.open);
    }

    /// Records durable opens that clients are using, but that the cluster does not know about.
    pub(crate) fn found(&self, opens: Vec<DurableFileId>) {
        self.inner.lock().in_use.extend(opens);
    }

    fn count(&self, Unprotected { open, reason, subject }: &Unprotected, cause: &str, what: &str) {
        let mut inner = self.inner.lock();
        let now = Instant::now();
        let mut tallies = CloseReason::UNPROTECTED.iter().zip(&mut inner.by_reason);
        let Some((_, tally)) = tallies.find(|(of, _)| *of == reason) else { return };
        tally.opens += 1;
        let total = tally.opens;
        let is_logged = tally.logged_at.is_none_or(|at| now - at >= LOG_INTERVAL);
        if is_logged {
            tally.logged_at = Some(now);
        }
        drop(inner);
        // A cause that affects only one user is a mere warning, so that a single user cannot block a drain.
        let topic = match reason {
            CloseReason::UserBudget | CloseReason::TooLarge => Topic::Budget,
            _ => Topic::NotDurable,
        };
        let text = format!("opens are not protected ({reason}, {total} so far): {}", remedy(*reason));
        self.observations.note_incident(Check::UnprotectedOpen, &reason.to_string(), topic.finding(text));
        if !is_logged {
            return;
        }
        let (user, share) = subject.as_ref().map(|of| (&*of.durable_owner.0, of.share.as_str())).unzip();
        warn!(durable_file_id = %open, %reason, user, share, cause, total, "{what}");
    }

    /// Up to `max` of the unprotected opens that may still be in use, starting at the id `first`.
    pub(crate) fn in_use_from(&self, first: DurableFileId, max: usize) -> Vec<DurableFileId> {
        self.inner.lock().in_use.range(first..).take(max).copied().collect()
    }

    /// The number of unprotected opens that may still be in use.
    pub fn in_use_len(&self) -> usize {
        self.inner.lock().in_use.len()
    }

    /// Notes that no client has these opens any more.
    pub(crate) fn ended(&self, opens: &[DurableFileId]) {
        let mut inner = self.inner.lock();
        opens.iter().for_each(|open| _ = inner.in_use.remove(open));
    }

    /// A message for the operator if any opens that have lost their protection are still in use.
    pub fn about_those_in_use(&self) -> Option<String> {
        let opens = self.in_use_len();
        (opens > 0).then(|| {
            format!("{opens} of its durable handles have lost their protection until they are opened again; `holdfast events` names recent ones")
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let inner = self.inner.lock();
        let counts = Series::<Counter>::default();
        for (reason, tally) in CloseReason::UNPROTECTED.into_iter().zip(&inner.by_reason) {
            counts.get_or_create(&[("reason", reason.to_string())]).inc_by(tally.opens);
        }
        let help = "Opens on this node that were granted without durability or later lost their protection";
        registry.register("degraded_opens", help, counts);
        let help = "Durable handles on this node that are still open but no longer protected";
        registry.register("unprotected_opens", help, gauge(inner.in_use.len()));
    }
}

fn remedy(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::UserBudget => "find the user in the sidecar's log, or raise user_bytes_max",
        CloseReason::ClusterBudget => "look for users with many opens, or raise state_bytes_max",
        CloseReason::TooLarge => "an open has more than locks_max locks, or a file has too many opens",
        CloseReason::DiskFull => "make space in the data directories",
        _ => "report the cause in the sidecar's log as a bug",
    }
}
