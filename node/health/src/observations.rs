//! The table of this node's observations. Checks write it, and no reader ever waits for a check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto::pb::ops::v1::{CheckResult, Finding};
use tokio::sync::watch;
use tracing::warn;

use crate::observation::{Found, Impact, Observation, Outcome, Reading, Scope, row_of};
use crate::probe::{self, Probe, Suspects};
use crate::registry::{Check, Timing};
use crate::topic::{Effect, Topic};

/// How long the other nodes believe a report. An observation is therefore left out of the reports this long
/// before its lifetime ends. Normally a report is replaced sooner: the next one is requested within 1 s, and
/// takes at most 1 s to arrive.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_secs(3);

/// An attempt that has announced its start, and has run for this long, counts as hung.
pub(crate) const HUNG_AFTER: Duration = Duration::from_secs(15);

/// A node that takes longer than this to join `clusterd`, or to get its storage back, has a fault.
const JOINS_WITHIN: Duration = Duration::from_secs(30);

/// The longest gap between two runs of a probe that still counts as continuous observation. A fault could go
/// unnoticed during a longer gap.
const GAP_MAX: Duration = Duration::from_secs(3);

/// The newest observation of each check in each of its scopes.
#[derive(Debug, Default)]
pub struct Observations {
    pub(crate) table: Mutex<Table>,
    /// The suspect probes, computed from the reports of all nodes. They run more often, and are always
    /// reported.
    pub suspects: watch::Sender<Suspects>,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(crate) rows: BTreeMap<(Check, Scope), Row>,
    /// See `NodeReport.facts_version`.
    pub(crate) facts_version: u64,
}

/// An observation, and what is known of its check's progress.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) last: Observation,
    /// When the lifetime of the row began. `None` while the check is not expected to run.
    counted_from: Option<Instant>,
    running_since: Option<Instant>,
    /// Since when each result has said that the node is [joining](crate::Topic::is_of_joining).
    joining_since: Option<Instant>,
    pub(crate) trend: Option<Trend>,
}

/// The history of a probe, as far as remediation needs it. `pb::Check` documents the times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trend {
    pub(crate) result: CheckResult,
    pub(crate) tried_at: Instant,
    pub(crate) changed_at: Instant,
    pub(crate) resumed_at: Instant,
    pub(crate) has_failed: bool,
    /// An id for the object that the probe tested when it last succeeded, such as a share's root directory.
    /// `None` if the probe has never succeeded.
    pub(crate) worked_as: Option<u32>,
}

impl Observations {
    /// Announces that a periodic check starts now. What it backs is unproved until its first result.
    pub fn expect(&self, check: Check, now: Instant) {
        self.table.lock().row(check, Scope::Node).counted_from.get_or_insert(now);
    }

    /// Announces an attempt, so that it counts as hung after seconds, and not only after its lifetime.
    pub(crate) fn begin(&self, check: Check, now: Instant) {
        self.table.lock().row(check, Scope::Node).running_since = Some(now);
    }

    /// Records the result of an attempt that began at `tried_at`, and logs the findings that are new.
    pub fn record(&self, check: Check, tried_at: Instant, found: impl Into<Found>) {
        let found = Arc::new(found.into());
        let before = self.table.lock().put(check, Scope::Node, Some(tried_at), Arc::clone(&found));
        let known = BTreeSet::from_iter(before.findings.iter().map(|finding| &finding.text));
        for finding in &found.findings {
            if !known.contains(&finding.text) && Effect::of(finding) != Effect::Note {
                warn!("{}", finding.text);
            }
        }
    }

    /// Like [`Self::record`], for a result that is true now.
    pub fn set(&self, check: Check, found: impl Into<Found>) {
        self.record(check, Instant::now(), found);
    }

    /// Records findings whose texts change all the time, and so are not logged. `tried_at` is `None` if the
    /// check has no result yet.
    pub fn sample(&self, check: Check, tried_at: Option<Instant>, findings: Vec<Finding>) {
        self.table.lock().put(check, Scope::Node, tried_at, Arc::new(findings.into()));
    }

    /// Records that a check has run now, and has nothing to change in its last result.
    pub fn renew(&self, check: Check) {
        let mut table = self.table.lock();
        let value = Arc::clone(&table.row(check, Scope::Node).last.value);
        table.put(check, Scope::Node, Some(Instant::now()), value);
    }

    /// Records the result of a probe that has no findings of its own. While an attempt hangs, the caller
    /// repeats this with the current time as `tried_at`.
    pub fn record_probe(&self, probe: &Probe, tried_at: Instant, impact: Impact) {
        let (check, scope) = row_of(probe);
        self.table.lock().put(check, scope, Some(tried_at), Arc::new(impact.into()));
    }

    /// Forgets a probe completely, because the thing that it tests was removed or replaced.
    pub fn forget_probe(&self, probe: &Probe) {
        self.table.lock().rows.remove(&row_of(probe));
    }

    /// Discards the results of a check that cannot run now, but remembers whether its probes have ever
    /// succeeded.
    pub fn suspend(&self, check: Check) {
        let mut table = self.table.lock();
        let mut had_facts = false;
        for row in table.rows.values_mut().filter(|row| row.last.check == check) {
            had_facts |= !row.last.value.facts.is_empty();
            let mut trend = row.trend;
            trend.iter_mut().for_each(|trend| trend.result = CheckResult::Unspecified);
            *row = Row { trend, ..Row::new(check, row.last.scope.clone()) };
        }
        if had_facts {
            table.change_facts_version();
        }
    }

    /// The last reading of a check, unless that is not current.
    pub fn reading(&self, check: Check) -> Option<Reading> {
        let table = self.table.lock();
        let row = table.rows.get(&(check, Scope::Node)).filter(|row| row.is_current(Instant::now()))?;
        row.last.value.reading.clone()
    }

    /// See `NodeReport.facts_version`.
    pub fn facts_version(&self) -> u64 {
        self.table.lock().facts_version
    }

    /// For each periodic check that has been started, its worst outcome in any scope.
    pub fn outcomes(&self, now: Instant) -> BTreeMap<Check, Outcome> {
        let mut outcomes = BTreeMap::new();
        for row in self.table.lock().rows.values() {
            if matches!(row.last.check.timing(), Timing::Periodic { .. }) {
                let worst = outcomes.entry(row.last.check).or_insert(Outcome::Passed);
                *worst = row.outcome(now).max(*worst);
            }
        }
        outcomes
    }
}

impl Table {
    fn row(&mut self, check: Check, scope: Scope) -> &mut Row {
        self.rows.entry((check, scope)).or_insert_with_key(|(check, scope)| Row::new(*check, scope.clone()))
    }

    /// Replaces an observation, and returns the value of the earlier one.
    pub(crate) fn put(
        &mut self,
        check: Check,
        scope: Scope,
        tried_at: Option<Instant>,
        value: Arc<Found>,
    ) -> Arc<Found> {
        let row = self.row(check, scope);
        row.trend =
            value.impact.as_ref().zip(tried_at).map(|(impact, at)| Trend::after(row.trend, at, impact));
        row.counted_from = tried_at;
        row.running_since = None;
        let is_joining = value.findings.iter().any(Topic::is_of_joining);
        row.joining_since = if is_joining { row.joining_since.or(tried_at) } else { None };
        row.last.tried_at = tried_at;
        row.last.outcome = if tried_at.is_some() { value.outcome() } else { Outcome::Untried };
        let has_new_facts = row.last.value.facts != value.facts;
        let before = std::mem::replace(&mut row.last.value, value);
        if has_new_facts {
            self.change_facts_version();
        }
        before
    }

    fn change_facts_version(&mut self) {
        // The version is random, so that a restarted sidecar does not reuse an earlier version.
        self.facts_version = rand::random_range(1..u64::MAX);
    }
}

impl Row {
    fn new(check: Check, scope: Scope) -> Self {
        let last =
            Observation { check, scope, outcome: Outcome::Untried, tried_at: None, value: Arc::default() };
        Self { last, counted_from: None, running_since: None, joining_since: None, trend: None }
    }

    /// Whether the row has a result that a report may vouch for.
    pub(crate) fn is_current(&self, now: Instant) -> bool {
        self.last.tried_at.is_some() && !self.is_stuck(now) && !self.has_expired(now)
    }

    /// Whether the check is meant to run, and has no such result.
    pub(crate) fn is_missed(&self, now: Instant) -> bool {
        self.counted_from.is_some() && !self.is_current(now)
    }

    /// Whether an attempt has announced its start long ago, and has not returned.
    pub(crate) fn is_stuck(&self, now: Instant) -> bool {
        self.running_since.is_some_and(|since| now - since >= HUNG_AFTER)
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        let period = self.counted_from.zip(self.last.check.lifetime());
        period.is_some_and(|(from, lifetime)| now - from + REPORT_LIFETIME >= lifetime)
    }

    pub(crate) fn has_failed_to_join(&self, now: Instant) -> bool {
        self.joining_since.is_some_and(|since| now - since >= JOINS_WITHIN)
    }

    fn outcome(&self, now: Instant) -> Outcome {
        if self.is_stuck(now) || self.has_expired(now) { Outcome::Hung } else { self.last.outcome }
    }
}

impl Trend {
    fn after(before: Option<Self>, tried_at: Instant, impact: &Impact) -> Self {
        let result = impact.result;
        // Errors and timeouts count as one continuous outage, because broken storage may alternate between
        // them.
        let continued = before.filter(|before| {
            before.result == result || (probe::is_outage(before.result) && probe::is_outage(result))
        });
        // A new result counts from the start of this run. If the run hung first, the result counts only from
        // the last time at which the hang was recorded.
        let new_since = before.map_or(tried_at, |before| before.tried_at.max(tried_at));
        let worked_as = impact.worked_as.or(before.and_then(|before| before.worked_as));
        Self {
            result,
            tried_at,
            changed_at: continued.map_or(new_since, |before| before.changed_at),
            resumed_at: before
                .filter(|before| tried_at - before.tried_at <= GAP_MAX)
                .map_or(tried_at, |before| before.resumed_at),
            has_failed: probe::is_fault(result) || before.is_some_and(|before| before.has_failed),
            worked_as: worked_as.or((result == CheckResult::Works).then_some(0)),
        }
    }
}
