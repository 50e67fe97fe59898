//! Checks of this machine that may block, because they run programs or access other file systems.
//!
//! Each *probe* runs periodically on a blocking thread, and caches its findings and facts here. So no report
//! or request waits for a probe. A probe that hangs, or has no result yet, is itself reported as a finding.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::pb::ops::v1::{Cost, Facts, Finding};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::health_warning::finding;
use super::{os, tasks};

/// A probe that has run for this long is reported as hung.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The pause after a probe is at least this multiple of its run time, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The result of a probe.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Found {
    pub(crate) findings: Vec<Finding>,
    pub(crate) facts: Vec<Facts>,
}

impl From<Option<Finding>> for Found {
    fn from(finding: Option<Finding>) -> Self {
        Self { findings: Vec::from_iter(finding), facts: Vec::new() }
    }
}

/// The newest results of all probes.
#[derive(Debug, Default)]
pub(crate) struct Survey(Mutex<Results>);

#[derive(Debug, Default)]
struct Results {
    /// The state of each probe, keyed by the name of what it examines.
    probes: BTreeMap<&'static str, Probed>,
    /// See `NodeReport.facts_version`.
    facts_version: u64,
}

#[derive(Debug, Default)]
struct Probed {
    found: Option<Arc<Found>>,
    running_since: Option<Instant>,
}

impl Survey {
    /// Runs `probe` now and after each pause, until `stop` is cancelled. `what` names what the probe
    /// examines, and is inserted into messages after "examines".
    pub(crate) fn start(
        self: &Arc<Self>,
        what: &'static str,
        pause: Duration,
        stop: &CancellationToken,
        mut probe: impl FnMut() -> Found + Send + 'static,
    ) {
        self.results().probes.insert(what, Probed::default());
        let survey = Arc::clone(self);
        let repeat = async move {
            loop {
                let (survey, started_at) = (Arc::clone(&survey), Instant::now());
                survey.results().probes.entry(what).or_default().running_since = Some(started_at);
                let is_urgent;
                (probe, is_urgent) = os::run_blocking(move || {
                    let found = probe();
                    // A cluster manager moves the clients if such a finding lasts.
                    let is_urgent = found.findings.iter().any(|finding| finding.cost() == Cost::Service);
                    survey.set(what, found);
                    (probe, is_urgent)
                })
                .await;
                let backoff = (started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
                sleep(if is_urgent { pause } else { pause.max(backoff) }).await;
            }
        };
        tasks::spawn_lasting("probe", stop.clone().run_until_cancelled_owned(repeat));
    }

    /// Replaces one result, and logs its new findings.
    pub(crate) fn set(&self, what: &'static str, found: Found) {
        let before =
            self.results().probes.get(what).and_then(|probed| probed.found.clone()).unwrap_or_default();
        let new = found.findings.iter().filter(|finding| !before.findings.contains(finding));
        new.filter(|finding| finding.cost() != Cost::Nothing).for_each(|finding| warn!("{}", finding.text));
        let has_new_facts = before.facts != found.facts;
        let mut results = self.results();
        results.probes.insert(what, Probed { found: Some(Arc::new(found)), running_since: None });
        if has_new_facts {
            // The version is random, so that a restarted sidecar does not reuse an earlier version.
            results.facts_version = rand::random_range(1..u64::MAX);
        }
    }

    /// Whether this probe was started, or has a result.
    pub(crate) fn has(&self, what: &str) -> bool {
        self.results().probes.contains_key(what)
    }

    /// The findings of all probes.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let results = self.results();
        let of_probe = |(what, Probed { found, running_since }): (&&str, &Probed)| {
            let unanswered = match running_since.filter(|since| since.elapsed() >= ANSWER_TIMEOUT) {
                Some(_) => Some(format!(
                    "it gets no answer when it examines {what}: look for a file system that hangs"
                )),
                None => found.is_none().then(|| format!("it is still examining {what}")),
            };
            let findings = found.iter().flat_map(|found| found.findings.clone());
            findings.chain(unanswered.map(|text| finding(Cost::Protection, text))).collect::<Vec<_>>()
        };
        results.probes.iter().flat_map(of_probe).collect()
    }

    /// Returns the version of the facts. Also returns the facts of all probes if `is_wanted(version)` is
    /// true.
    pub(crate) fn facts(&self, is_wanted: impl FnOnce(u64) -> bool) -> (u64, Vec<Facts>) {
        let results = self.results();
        let found = results.probes.values().filter_map(|probed| probed.found.as_ref());
        let facts =
            is_wanted(results.facts_version).then(|| found.flat_map(|found| found.facts.clone()).collect());
        (results.facts_version, facts.unwrap_or_default())
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_without_a_recent_answer_costs_protection() {
        let (survey, now) = (Survey::default(), Instant::now());
        let answered = || Some(Arc::default());
        for (found, running_since, expected) in [
            (None, Some(now), "it is still examining this"),
            (answered(), None, ""),
            (answered(), Some(now), ""),
            (answered(), Some(now - ANSWER_TIMEOUT), "it gets no answer when it examines this"),
        ] {
            survey.results().probes.insert("this", Probed { found, running_since });
            let findings = survey.findings();
            assert_eq!(findings.len(), usize::from(!expected.is_empty()), "{findings:?}");
            assert!(findings.iter().all(|it| it.cost() == Cost::Protection && it.text.starts_with(expected)));
        }
    }
}
