//! Checks of this machine that may block, because they run programs or access other file systems.
//!
//! Each *probe* runs periodically on a blocking thread, and caches its findings and facts here. So no report
//! or request waits for a probe. A probe that hangs, or has no result yet, gives no proof.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto::pb::ops::v1::{Facts, Finding, Obligation, Proof};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::health_warning::{Effect, Topic};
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
    /// The start time of the latest attempt.
    tried_at: Option<Instant>,
}

impl Probed {
    fn hangs(&self) -> bool {
        self.running_since.is_some_and(|since| since.elapsed() >= ANSWER_TIMEOUT)
    }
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
                    let is_urgent = found
                        .findings
                        .iter()
                        .any(|it| Effect::of(it).refutes(&[Obligation::Service, Obligation::Logon]));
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

    /// The probes that have a result and do not hang, each with the time of its last run.
    pub fn proofs(&self) -> Vec<Proof> {
        let proof = |(what, probed): (&Topic, &Probed)| {
            let tried_at = probed.tried_at.filter(|_| !probed.hangs())?;
            Some(Proof { check: what.id().into(), tried_ms_ago: statedb::Millis::from(tried_at.elapsed()).0 })
        };
        self.0.lock().probes.iter().filter_map(proof).collect()
    }

    fn replace(&self, what: Topic, tried_at: Option<Instant>, found: Found) {
        let before =
            self.0.lock().probes.get(&what).and_then(|probed| probed.found.clone()).unwrap_or_default();
        let new = found.findings.iter().filter(|finding| !before.findings.contains(finding));
        new.filter(|finding| Effect::of(finding) != Effect::Note)
            .for_each(|finding| warn!("{}", finding.text));
        let has_new_facts = before.facts != found.facts;
        let mut results = self.0.lock();
        results.probes.insert(what, Probed { found: Some(Arc::new(found)), running_since: None, tried_at });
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

    /// The findings of all probes. A probe that hangs keeps those of its last run.
    pub fn findings(&self) -> Vec<Finding> {
        let mut all = Vec::new();
        for (what, probed) in &self.0.lock().probes {
            all.extend(probed.found.iter().flat_map(|found| found.findings.clone()));
            if probed.hangs() {
                let text =
                    format!("its check {:?} gets no answer: look for a file system that hangs", what.id());
                all.push(Topic::Unverified.finding(text));
            }
        }
        all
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
    fn a_probe_without_a_recent_answer_gives_no_proof_and_keeps_its_findings() {
        let survey = Survey::default();
        let now = Instant::now();
        let found = Some(Arc::new(Some(Topic::Space.finding("full")).into()));
        for (tried_at, running_since, proofs, findings) in [
            (None, Some(now), 0, 1),
            (Some(now), None, 1, 1),
            (Some(now), Some(now), 1, 1),
            (Some(now), Some(now - ANSWER_TIMEOUT), 0, 2),
        ] {
            let probed = Probed { found: found.clone(), running_since, tried_at };
            survey.0.lock().probes.insert(Topic::Space, probed);
            assert_eq!((survey.proofs().len(), survey.findings().len()), (proofs, findings));
        }
    }
}
