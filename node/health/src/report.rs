//! Turns the table into this node's report, in the form that all releases read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proto::pb::ops::v1::{CheckResult, Finding, NodeReport, Proof};
use statedb::Millis;

use crate::observation::{Coverage, Reading, probe_in};
use crate::observations::{Observations, Row, Table, Trend};
use crate::probe::{self, Demand, Demands, Probe, ProbeResult};
use crate::registry::{Check, Role, Timing};
use crate::topic::Topic;

/// The maximum number of findings of one kind in a report. Thousands of shares could each cause a finding.
const FINDINGS_MAX: usize = 16;

/// The maximum number of failing shares among the probes. A single storage fault can make thousands fail.
const FAILING_SHARES_MAX: usize = 8;

/// How long a new share or user may wait for its first rehearsal before we warn that it is untried. Without
/// this delay, every logon would cause a brief warning.
const TRIED_WITHIN: Duration = Duration::from_secs(1);

impl Observations {
    /// The fields of this node's report that come from its checks. `known_facts` is the version of the facts
    /// that the requester has. The facts are included only if it is `Some`, and is not the current version.
    pub fn report(&self, now: Instant, demands: &Demands, known_facts: Option<u64>) -> NodeReport {
        let demand = demands.current();
        let suspects = self.suspects.borrow().all.clone();
        let table = self.table.lock();
        let mut report = NodeReport {
            facts_version: table.facts_version,
            proofs: table.proofs(now),
            checks: table.probe_results(now, &demand, &suspects).into_iter().map(Into::into).collect(),
            serves_requests: demands.has_recent_request(&Probe::Network),
            ..NodeReport::default()
        };
        for row in table.rows.values() {
            if known_facts.is_some_and(|known| known != table.facts_version) {
                report.facts.extend_from_slice(&row.last.value.facts);
            }
            add_findings(&mut report.findings, row, now);
            if let Some(reading) = &row.last.value.reading {
                add_reading(&mut report, reading, row.is_current(now), now);
            }
        }
        drop(table);
        report.findings = bounded(report.findings, &demand);
        report
    }

    /// The results of the probes, as in the report.
    pub fn probe_results(&self, now: Instant, demand: &BTreeMap<Probe, Demand>) -> Vec<ProbeResult> {
        let suspects = self.suspects.borrow().all.clone();
        self.table.lock().probe_results(now, demand, &suspects)
    }
}

impl Table {
    fn proofs(&self, now: Instant) -> Vec<Proof> {
        let mut withheld = BTreeSet::new();
        let mut ages = BTreeMap::new();
        for row in self.rows.values() {
            match (row.last.check.role(), row.last.tried_at) {
                (Role::Backs(backed), _) if row.is_missed(now) => _ = withheld.insert(backed),
                (Role::Proves(..), Some(at)) if row.is_current(now) => {
                    _ = ages.insert(row.last.check, now - at)
                }
                _ => {}
            }
        }
        let proved = ages.into_iter().filter(|(check, _)| !withheld.contains(check));
        proved
            .map(|(check, age)| Proof { check: check.name().into(), tried_ms_ago: Millis::from(age).0 })
            .collect()
    }

    /// There may be thousands of shares, so only a few of their probes are included: the `suspects`, the most
    /// important failing ones, and one share whose clients are not known to fail.
    fn probe_results(
        &self,
        now: Instant,
        demand: &BTreeMap<Probe, Demand>,
        suspects: &BTreeSet<Probe>,
    ) -> Vec<ProbeResult> {
        let demand_for = |probe: &Probe| demand.get(probe).copied().unwrap_or_default();
        let with_trend = |row| Some((probe_of(row)?, (row, row.trend?)));
        let all = BTreeMap::<_, (&Row, Trend)>::from_iter(self.rows.values().filter_map(with_trend));
        let is_share = |probe: &&Probe| matches!(probe, Probe::Share(_));
        let result_of =
            |probe: &Probe| all.get(probe).map_or(CheckResult::Unspecified, |(_, trend)| trend.result);
        let mut failing =
            Vec::from_iter(all.keys().filter(is_share).filter(|it| probe::is_fault(result_of(it))));
        failing.sort_by_cached_key(|probe| (all[*probe].1.worked_as.is_some(), demand_for(probe)));
        // A share such as `[homes]` has clients, and no probe.
        let in_use = demand.keys().filter(is_share).filter(|probe| demand_for(probe).is_in_use);
        let serving = in_use
            .filter(|probe| !probe::is_fault(result_of(probe)))
            .min_by_key(|probe| result_of(probe) != CheckResult::Works);
        let mut chosen =
            BTreeSet::from_iter(failing.into_iter().rev().take(FAILING_SHARES_MAX).chain(serving));
        chosen.extend(all.keys().filter(|probe| !is_share(probe) || suspects.contains(probe)));
        let result = |probe: &Probe| match all.get(probe) {
            Some((row, trend)) => result_in(row, trend, probe, demand_for(probe), now),
            None => ProbeResult::untried(probe.clone(), demand_for(probe)),
        };
        chosen.into_iter().map(result).collect()
    }
}

fn probe_of(row: &Row) -> Option<Probe> {
    probe_in(row.last.check, &row.last.scope)
}

fn result_in(row: &Row, trend: &Trend, probe: &Probe, demand: Demand, now: Instant) -> ProbeResult {
    let result = match trend.result {
        CheckResult::Works if !row.is_current(now) => CheckResult::Unspecified,
        result => result,
    };
    ProbeResult {
        probe: probe.clone(),
        result,
        reason: row.last.value.impact.as_ref().map(|impact| impact.reason.clone()).unwrap_or_default(),
        tried_ago: now - trend.tried_at,
        changed_ago: now - trend.changed_at,
        resumed_ago: now - trend.resumed_at,
        has_worked: trend.worked_as.is_some(),
        has_recovered: trend.has_failed && result == CheckResult::Works,
        demand,
        identity: trend.worked_as.unwrap_or(0),
    }
}

/// A check that hangs keeps the findings of its last run.
fn add_findings(all: &mut Vec<Finding>, row: &Row, now: Instant) {
    let check = row.last.check;
    if matches!(check.timing(), Timing::Incident { .. }) && row.has_expired(now) {
        return;
    }
    all.extend(row.last.value.findings.iter().map(|finding| {
        let is_certain = row.has_failed_to_join(now) && Topic::is_of_joining(finding);
        Finding { is_doubt: finding.is_doubt && !is_certain, ..finding.clone() }
    }));
    let name = check.name();
    if row.is_stuck(now) {
        let text = format!("its check {name:?} gets no answer: look for a file system that hangs");
        all.push(Topic::Unverified.finding(text));
    } else if row.has_expired(now) && !matches!(check.role(), Role::Proves(..)) {
        // The reader misses the other checks by itself, and knows whether the node needs them now.
        all.push(unproved(check));
    }
}

/// Says that a check has expired.
pub(crate) fn unproved(check: Check) -> Finding {
    let name = check.name();
    Topic::Unverified.finding(format!(
        "its check {name:?} has no recent result: if that lasts, see the log of its sidecar"
    ))
}

/// Of a reading that is not current, only the parts that speak against the node are kept.
fn add_reading(report: &mut NodeReport, reading: &Reading, is_current: bool, now: Instant) {
    let kept = |results: &BTreeMap<u64, bool>| {
        results.iter().filter(|(_, works)| is_current || !**works).map(|(id, works)| (*id, *works)).collect()
    };
    match reading {
        Reading::SmbConfReadAt(at) => report.smb_conf_age_ms = Millis::from(now - *at).0,
        Reading::DiskSpace { disk_bytes, disk_free_bytes } => {
            (report.disk_bytes, report.disk_free_bytes) = (*disk_bytes, *disk_free_bytes);
        }
        Reading::SmbAddress(address) => report.smb_address = address.to_string(),
        Reading::Reaches(reaches) => report.reaches = kept(reaches),
        Reading::Shares { storage_moves } => report.storage_moves = *storage_moves,
        Reading::Handles { failed_handles, own_handles } => {
            report.failed_handles.clone_from(failed_handles);
            report.own_handles = kept(own_handles);
        }
        Reading::Coverage(Coverage { entered_shares, reclaimed_shares, untried }) => {
            if is_current {
                report.entered_shares.clone_from(entered_shares);
                report.reclaimed_shares.clone_from(reclaimed_shares);
            }
            if let Some(untried) = untried.as_ref().filter(|untried| now - untried.since >= TRIED_WITHIN) {
                let text = format!("it has not rehearsed {} yet", untried.what);
                report.findings.push(Topic::Untried.finding(text));
            }
        }
        Reading::InRenamedFolders(opens) => report.in_renamed_folders.clone_from(opens),
        // Remediation learns of these through `Check.is_felt`.
        Reading::BlockedShares(_) => {}
    }
}

/// Keeps [`FINDINGS_MAX`] findings of each id, and prefers those about shares that have clients. Replaces the
/// rest with one finding that concerns all their shares, and refers to the log.
fn bounded(mut findings: Vec<Finding>, demand: &BTreeMap<Probe, Demand>) -> Vec<Finding> {
    let is_used = |share: &String| demand.contains_key(&Probe::Share(statedb::ShareName::new(share)));
    findings.sort_by_cached_key(|finding| !finding.shares.is_empty() && !finding.shares.iter().any(is_used));
    let mut counts = BTreeMap::<_, usize>::new();
    let mut rests = BTreeMap::<_, Finding>::new();
    let mut kept = Vec::new();
    for finding in findings {
        let count = counts.entry(finding.id.clone()).or_default();
        *count += 1;
        if *count <= FINDINGS_MAX {
            kept.push(finding);
        } else if let Some(rest) = rests.get_mut(&finding.id) {
            rest.is_doubt &= finding.is_doubt;
            match rest.shares.is_empty() || finding.shares.is_empty() {
                true => rest.shares.clear(),
                false => rest.shares.extend(finding.shares),
            }
        } else {
            let text = "more findings are in its log".to_owned();
            rests.insert(finding.id.clone(), Finding { text, ..finding });
        }
    }
    kept.extend(rests.into_values());
    kept
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use statedb::ShareName;

    use super::*;
    use crate::observation::{Found, Impact};
    use crate::observations::HUNG_AFTER;

    const IN_USE: Demand = Demand { is_in_use: true, is_felt: false };

    fn share(number: u32) -> Probe {
        Probe::Share(ShareName::new(&format!("team {number}")))
    }

    #[test]
    fn a_check_without_a_recent_answer_gives_no_proof_and_keeps_its_findings() {
        let observations = Observations::default();
        let began_at = Instant::now();
        let counts_after = |time| {
            let report = observations.report(began_at + time, &Demands::default(), None);
            (report.proofs.len(), report.findings.len())
        };
        observations.expect(Check::Space, began_at);
        assert_eq!(counts_after(Duration::ZERO), (0, 0));
        observations.record(Check::Space, began_at, Some(Topic::Space.finding("full")));
        assert_eq!(counts_after(HUNG_AFTER), (1, 1));
        assert_eq!(counts_after(Check::Space.lifetime().unwrap()), (0, 1));
        observations.begin(Check::Space, began_at);
        assert_eq!(counts_after(Duration::ZERO), (1, 1));
        assert_eq!(counts_after(HUNG_AFTER), (0, 2));
    }

    #[test]
    fn an_expired_success_is_unknown_and_an_expired_failure_stays() {
        let observations = Observations::default();
        let began_at = Instant::now();
        let reaches = Reading::Reaches([(2, true), (3, false)].into());
        let works = Some(Impact::new(CheckResult::Works, ""));
        observations.record(Check::Network, began_at, Found { impact: works, ..reaches.into() });
        observations.record_probe(&Probe::Link, began_at, Impact::new(CheckResult::Fails, "down"));
        let after = |time| {
            let report = observations.report(began_at + time, &Demands::default(), None);
            (Vec::from_iter(report.checks.iter().map(|check| check.result())), report.reaches.len())
        };
        assert_eq!(after(Duration::ZERO), (vec![CheckResult::Fails, CheckResult::Works], 2));
        assert_eq!(after(Duration::from_hours(1)), (vec![CheckResult::Fails, CheckResult::Unspecified], 1));
    }

    #[test]
    fn a_node_that_does_not_get_further_than_joining_has_a_fault() {
        let observations = Observations::default();
        let began_at = Instant::now();
        for (seconds, is_joining, is_doubt) in
            [(0, true, true), (40, true, false), (41, false, false), (42, true, true)]
        {
            let now = began_at + Duration::from_secs(seconds);
            observations.record(
                Check::Clusterd,
                now,
                is_joining.then(|| Topic::Clusterd.while_joining("soon")),
            );
            let findings = observations.report(now, &Demands::default(), None).findings;
            assert_eq!(findings.iter().any(|finding| finding.is_doubt), is_doubt, "after {seconds} s");
        }
    }

    #[test]
    fn a_failing_share_with_clients_is_reported_among_thousands_of_failing_ones() {
        let observations = Observations::default();
        for number in 0..2000 {
            let impact = Impact::new(CheckResult::Fails, &"é".repeat(probe::REASON_LEN_MAX));
            observations.record_probe(&share(number), Instant::now(), impact);
        }
        let report = observations.probe_results(Instant::now(), &[(share(1234), IN_USE)].into());
        assert_eq!(report.len(), FAILING_SHARES_MAX);
        let used = report.into_iter().find(|check| check.probe == share(1234)).expect("it is reported");
        assert_eq!(used.reason.len(), probe::REASON_LEN_MAX);
        assert_eq!(
            ProbeResult::of_report(&used.into(), Duration::ZERO).map(|check| check.probe),
            Some(share(1234))
        );
    }

    #[test]
    fn a_certain_finding_is_not_lost_among_many_doubts() {
        let about = |number| Finding { is_doubt: number != 99, ..Topic::ShareOptions.finding("") };
        assert!(!bounded((0..100).map(about).collect(), &BTreeMap::new())[FINDINGS_MAX].is_doubt);
    }

    #[test]
    fn the_finding_about_a_share_with_clients_is_kept_among_many() {
        let about = |number| Topic::ShareOptions.in_shares([format!("team {number}")], format!("{number}"));
        let kept = bounded((0..100).map(about).collect(), &[(share(77), IN_USE)].into());
        assert_eq!((kept.len(), &*kept[0].text), (FINDINGS_MAX + 1, "77"));
        assert_eq!(kept.iter().map(|finding| finding.shares.len()).sum::<usize>(), 100);
    }
}
