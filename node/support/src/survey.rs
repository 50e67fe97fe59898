//! Checks of this machine that may block, because they run programs or access other file systems.
//!
//! Each *probe* runs periodically on a blocking thread, and caches its findings and facts here. So no report
//! or request waits for a probe. A probe that hangs, or has no result yet, is itself reported as a finding.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto::pb::ops::v1::{Cost, Facts, Finding, Proof};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::health_warning::Topic;
use crate::{os, tasks};

/// A probe that has run for this long is reported as hung.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// To limit the load from a slow probe, the pause after each run is at least this many times as long as the
/// run took, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The result of a probe.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Found {
    /// The problems of this node.
    pub findings: Vec<Finding>,
    /// The values that must be equal on all nodes.
    pub facts: Vec<Facts>,
    /// The number of failures that kept the probe from trying the later steps of a takeover.
    pub faults: u32,
    /// If the probe used cached input, such as the list of shares, the time at which that input was read.
    pub read_at: Option<Instant>,
}

impl From<Option<Finding>> for Found {
    fn from(finding: Option<Finding>) -> Self {
        Self { findings: Vec::from_iter(finding), ..Self::default() }
    }
}

/// The newest results of all probes.
#[derive(Debug, Default)]
pub struct Survey(Mutex<Results>);

#[derive(Debug, Default)]
struct Results {
    probes: BTreeMap<Topic, Probed>,
    /// See `NodeReport.facts_version`.
    facts_version: u64,
}

#[derive(Debug, Default)]
struct Probed {
    found: Option<Arc<Found>>,
    running_since: Option<Instant>,
    /// The start time of the latest attempt. `worked_at` is the start time of the latest successful attempt.
    tried_at: Option<Instant>,
    worked_at: Option<Instant>,
}

impl Survey {
    /// Runs `probe` now and after each pause, until `stop` is cancelled.
    pub fn start(
        self: &Arc<Self>,
        what: Topic,
        pause: Duration,
        stop: &CancellationToken,
        mut probe: impl FnMut() -> Found + Send + 'static,
    ) {
        self.0.lock().probes.insert(what, Probed::default());
        let survey = Arc::clone(self);
        let repeat = async move {
            loop {
                let survey = Arc::clone(&survey);
                let started_at = Instant::now();
                survey.0.lock().probes.entry(what).or_default().running_since = Some(started_at);
                let is_urgent;
                (probe, is_urgent) = os::run_detached(move || {
                    let found = probe();
                    // Do not back off after a slow run while this node is unable to serve clients. We must
                    // notice its recovery before a cluster manager moves the clients away.
                    let is_urgent = found.findings.iter().any(|finding| finding.cost() == Cost::Service);
                    survey.prove(what, started_at, found);
                    (probe, is_urgent)
                })
                .await;
                let backoff = (started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
                sleep(if is_urgent { pause } else { pause.max(backoff) }).await;
            }
        };
        tasks::spawn_until(stop, "probe", repeat);
    }

    /// Replaces the probe result for the topic `what`, and logs any findings that are new.
    pub fn set(&self, what: Topic, found: Found) {
        self.prove(what, Instant::now(), found);
    }

    /// Discards a result that is no longer valid.
    pub fn forget(&self, what: Topic) {
        self.replace(what, None, Found::default());
    }

    /// Like [`Self::set`], but records `began_at` as the time of the attempt.
    pub fn prove(&self, what: Topic, began_at: Instant, found: Found) {
        self.replace(what, Some(began_at), found);
    }

    /// Returns when the probe for `what` last ran, and when it last succeeded. The verdict uses this to
    /// decide whether the takeover step that the probe tests works on this node.
    pub fn proof(&self, what: Topic) -> Option<Proof> {
        let results = self.0.lock();
        let ago = |at: Instant| statedb::Millis::from(at.elapsed()).0;
        let Probed { found, tried_at, worked_at, .. } = results.probes.get(&what)?;
        Some(Proof {
            step: what.step().into(),
            tried_ms_ago: tried_at.map_or(u64::MAX, ago),
            worked_ms_ago: worked_at.map(ago),
            faults: found.as_ref()?.faults,
            result: String::new(),
        })
    }

    fn replace(&self, what: Topic, tried_at: Option<Instant>, found: Found) {
        let before =
            self.0.lock().probes.get(&what).and_then(|probed| probed.found.clone()).unwrap_or_default();
        let new = found.findings.iter().filter(|finding| !before.findings.contains(finding));
        new.filter(|finding| finding.cost() != Cost::Nothing).for_each(|finding| warn!("{}", finding.text));
        let has_new_facts = before.facts != found.facts;
        let mut results = self.0.lock();
        let works = !found
            .findings
            .iter()
            .any(|finding| finding.cost() >= Cost::Protection || Topic::Standby.is_of(finding));
        let worked_at =
            tried_at.filter(|_| works).or(results.probes.get(&what).and_then(|probe| probe.worked_at));
        results
            .probes
            .insert(what, Probed { found: Some(Arc::new(found)), running_since: None, tried_at, worked_at });
        if has_new_facts {
            // The version is random, so that a restarted sidecar does not reuse an earlier version.
            results.facts_version = rand::random_range(1..u64::MAX);
        }
    }

    /// The age of the input data that the probe for `what` used for its current result. See
    /// [`Found::read_at`].
    pub fn input_age(&self, what: Topic) -> Option<Duration> {
        Some(self.0.lock().probes.get(&what)?.found.as_ref()?.read_at?.elapsed())
    }

    /// Whether this probe was started, or has a result.
    pub fn has(&self, what: Topic) -> bool {
        self.0.lock().probes.contains_key(&what)
    }

    /// The findings of all probes.
    pub fn findings(&self) -> Vec<Finding> {
        let results = self.0.lock();
        let of_probe = |(what, Probed { found, running_since, .. }): (&Topic, &Probed)| {
            let unanswered = match running_since.filter(|since| since.elapsed() >= ANSWER_TIMEOUT) {
                Some(_) => Some((*what, "gets no answer: look for a file system that hangs")),
                None => found.is_none().then_some((Topic::Unverified, "has no result yet")),
            };
            let unanswered = unanswered.map(|(topic, text)| {
                topic.finding(Cost::Protection, format!("its check {:?} {text}", what.id()))
            });
            let findings = found.iter().flat_map(|found| found.findings.clone());
            findings.map(|finding| what.mark(finding)).chain(unanswered).collect::<Vec<_>>()
        };
        results.probes.iter().flat_map(of_probe).collect()
    }

    /// Returns the version of the facts. Also returns the facts of all probes if `is_wanted(version)` is
    /// true.
    pub fn facts(&self, is_wanted: impl FnOnce(u64) -> bool) -> (u64, Vec<Facts>) {
        let results = self.0.lock();
        let found = results.probes.values().filter_map(|probed| probed.found.as_ref());
        let facts =
            is_wanted(results.facts_version).then(|| found.flat_map(|found| found.facts.clone()).collect());
        (results.facts_version, facts.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_without_a_recent_answer_costs_protection() {
        let survey = Survey::default();
        let now = Instant::now();
        let answered = || Some(Arc::default());
        for (found, running_since, expected) in [
            (None, Some(now), "has no result yet"),
            (answered(), None, ""),
            (answered(), Some(now), ""),
            (answered(), Some(now - ANSWER_TIMEOUT), "gets no answer"),
        ] {
            survey.0.lock().probes.insert(Topic::Disk, Probed { found, running_since, ..Probed::default() });
            let findings = survey.findings();
            assert_eq!(findings.len(), usize::from(!expected.is_empty()), "{findings:?}");
            assert!(
                findings
                    .iter()
                    .all(|finding| finding.cost() == Cost::Protection && finding.text.contains(expected))
            );
        }
    }
}
