//! Holds the newest result of each probe, as input for remediation. Probes record their results here and take
//! no action themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use derive_more::Display;
use parking_lot::Mutex;
use proto::pb::ops::v1 as pb;
pub use proto::pb::ops::v1::CheckResult;
use statedb::{Millis, ShareName};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The maximum number of failing shares in a report. A single storage fault can make thousands fail.
const FAILING_SHARES_MAX: usize = 8;

/// The maximum length of a probe's failure reason, in bytes. A limit is needed because the reason may contain
/// a program's output, and is stored in the Raft log.
const REASON_LEN_MAX: usize = 400;

/// The pause between two runs of a probe if that probe has just begun to fail on any node. It is shorter than
/// the usual pause, so that the cluster finds out quickly whether other nodes have the same fault.
pub const HURRIED_INTERVAL: Duration = Duration::from_millis(500);

/// The longest gap between two runs of a probe that still counts as continuous observation. A fault could go
/// unnoticed during a longer gap.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// How long a request that has failed, waited or was served counts as recent.
pub const RECENT_FOR: Duration = Duration::from_secs(30);

/// Whether a node's clients depend on what a probe tests. [`pb::Check`] documents the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the message has them")]
pub struct Demand {
    pub is_in_use: bool,
    pub is_felt: bool,
}

/// A health test that every file server runs in the same way, so that the results can be compared. Each
/// variant describes what a success means.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display(rename_all = "kebab-case")]
pub enum Probe {
    /// The client-facing network interfaces are up.
    Link,
    /// Packets pass between this node and another file server over the client network.
    Network,
    /// `smbd` answers a NEGOTIATE.
    Negotiate,
    /// Users of the domain can log on.
    Logon,
    /// The administrator's `monitor` hooks succeed.
    Monitor,
    /// The file system at this mount point responds. The mount point comes from `[storage] mounts`.
    #[display("mount {_0}")]
    Mount(String),
    /// An `smbd` process can enter this share.
    #[display("share {_0}")]
    Share(ShareName),
}

impl Probe {
    /// Parses the displayed name of a probe. Returns `None` for an unknown name, which a newer release may
    /// send.
    pub fn named(name: &str) -> Option<Self> {
        match name.split_once(' ') {
            Some(("mount", point)) => Some(Self::Mount(point.to_owned())),
            Some(("share", share)) => Some(Self::Share(ShareName::new(share))),
            _ => [Self::Link, Self::Network, Self::Negotiate, Self::Logon, Self::Monitor]
                .into_iter()
                .find(|probe| probe.to_string() == name),
        }
    }

    /// Whether the probe tests the storage.
    pub fn is_of_storage(&self) -> bool {
        matches!(self, Self::Mount(_) | Self::Share(_))
    }
}

/// The result of one probe on one node. [`pb::Check`] documents the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the message has them")]
pub struct Check {
    pub probe: Probe,
    pub result: CheckResult,
    pub reason: String,
    pub tried_ago: Duration,
    pub changed_ago: Duration,
    pub resumed_ago: Duration,
    pub has_worked: bool,
    pub has_recovered: bool,
    pub demand: Demand,
    pub identity: u32,
}

impl Check {
    /// Whether the last attempt has succeeded.
    pub fn works(&self) -> bool {
        self.result == CheckResult::Works
    }

    /// Whether the last attempt has shown that some clients cannot be served.
    pub fn is_fault(&self) -> bool {
        is_fault(self.result)
    }

    /// Whether the fault also affects clients that are already connected, and not only new ones.
    pub fn is_outage(&self) -> bool {
        is_outage(self.result)
    }

    /// How long the probe has been giving its current result, measured up to its latest run.
    pub fn has_lasted(&self) -> Duration {
        self.changed_ago.saturating_sub(self.tried_ago)
    }

    /// Decodes a check from a report, and adds the report's `age` to its times. Returns `None` if the probe
    /// is unknown.
    pub fn of_report(check: &pb::Check, age: Duration) -> Option<Self> {
        Some(Self {
            probe: Probe::named(&check.probe)?,
            result: check.result(),
            reason: bounded(&check.reason),
            tried_ago: Duration::from_millis(check.tried_ms_ago) + age,
            changed_ago: Duration::from_millis(check.changed_ms_ago) + age,
            resumed_ago: Duration::from_millis(check.resumed_ms_ago) + age,
            has_worked: check.has_worked,
            has_recovered: check.has_recovered,
            demand: Demand { is_in_use: check.is_in_use, is_felt: check.is_felt },
            identity: check.identity,
        })
    }
}

impl From<Check> for pb::Check {
    fn from(check: Check) -> Self {
        Self {
            probe: check.probe.to_string(),
            result: check.result.into(),
            reason: check.reason,
            tried_ms_ago: Millis::from(check.tried_ago).0,
            changed_ms_ago: Millis::from(check.changed_ago).0,
            resumed_ms_ago: Millis::from(check.resumed_ago).0,
            has_worked: check.has_worked,
            has_recovered: check.has_recovered,
            is_in_use: check.demand.is_in_use,
            is_felt: check.demand.is_felt,
            identity: check.identity,
        }
    }
}

fn is_outage(result: CheckResult) -> bool {
    matches!(result, CheckResult::Fails | CheckResult::Hangs)
}

fn is_fault(result: CheckResult) -> bool {
    is_outage(result) || matches!(result, CheckResult::RefusesNewcomers | CheckResult::Overloaded)
}

fn bounded(reason: &str) -> String {
    reason[..reason.floor_char_boundary(REASON_LEN_MAX)].to_owned()
}

/// The suspect probes. A probe is suspect if it currently fails on some node, or if a node has been kept out
/// of service because the probe failed. Every node runs and reports the suspect probes, so that the nodes'
/// results can be compared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspects {
    /// All suspect probes.
    pub all: BTreeSet<Probe>,
    /// The probes that have only just begun to fail. They are urgent, because clients may be waiting while
    /// the nodes compare results.
    pub new: BTreeSet<Probe>,
}

/// The latest results of this node's probes.
#[derive(Debug, Default)]
pub struct Checks {
    results: Mutex<BTreeMap<Probe, Noted>>,
    requested_at: Mutex<BTreeMap<Probe, Instant>>,
    /// The suspect probes, computed from the reports of all nodes.
    pub suspects: watch::Sender<Suspects>,
}

#[derive(Debug)]
struct Noted {
    result: CheckResult,
    reason: String,
    tried_at: Instant,
    changed_at: Instant,
    resumed_at: Instant,
    has_failed: bool,
    /// An id for the object that the probe tested when it last succeeded, such as a share's root directory.
    /// `None` if the probe has never succeeded.
    worked_as: Option<u32>,
}

impl Checks {
    /// Records the result of a probe run that began at `tried_at`. While a run hangs, the caller calls this
    /// repeatedly, passing the current time as `tried_at`.
    pub fn note(&self, probe: Probe, tried_at: Instant, result: CheckResult, reason: &str) {
        let mut results = self.results.lock();
        let before = results.get(&probe);
        // Errors and timeouts count as one continuous outage, because broken storage may alternate between
        // them.
        let continued = before
            .filter(|before| before.result == result || (is_outage(before.result) && is_outage(result)));
        // A new result counts from the start of this run. If the run hung first, the result counts only from
        // the last time at which the hang was recorded.
        let new_since = before.map_or(tried_at, |before| before.tried_at.max(tried_at));
        let worked_as = before.and_then(|before| before.worked_as);
        let noted = Noted {
            result,
            reason: bounded(reason),
            tried_at,
            changed_at: continued.map_or(new_since, |before| before.changed_at),
            resumed_at: before
                .filter(|before| tried_at - before.tried_at <= PAUSE_MAX)
                .map_or(tried_at, |before| before.resumed_at),
            has_failed: is_fault(result) || before.is_some_and(|before| before.has_failed),
            worked_as: worked_as.or((result == CheckResult::Works).then_some(0)),
        };
        results.insert(probe, noted);
    }

    /// Records that `probe` has succeeded in the past, possibly before this sidecar started. `identity` is an
    /// id for the object that the probe tested at that time.
    pub fn note_has_worked(&self, probe: &Probe, identity: u32) {
        if let Some(noted) = self.results.lock().get_mut(probe) {
            noted.worked_as = Some(identity);
        }
    }

    /// Records a client's request that has needed what `probe` tests.
    pub fn note_request(&self, probe: Probe) {
        self.requested_at.lock().insert(probe, Instant::now());
    }

    /// Whether [`Self::note_request`] was called for `probe` within [`RECENT_FOR`].
    pub fn has_recent_request(&self, probe: &Probe) -> bool {
        self.requested_at.lock().get(probe).is_some_and(|at| at.elapsed() < RECENT_FOR)
    }

    /// Discards the results of probes that cannot run now, but remembers whether they have ever succeeded.
    pub fn suspend(&self, is_suspended: impl Fn(&Probe) -> bool) {
        for (_, noted) in self.results.lock().iter_mut().filter(|(probe, _)| is_suspended(probe)) {
            noted.result = CheckResult::Unspecified;
        }
    }

    /// Forgets a probe completely, because the thing that it tests was removed or replaced.
    pub fn forget(&self, probe: &Probe) {
        self.results.lock().remove(probe);
    }

    /// Waits until the next attempt of a probe is due. The wait normally lasts for `usual`, but is cut short
    /// if the probe has just begun to fail on any node.
    pub async fn pause(&self, probe: &Probe, usual: Duration) {
        sleep(HURRIED_INTERVAL).await;
        let mut suspects = self.suspects.subscribe();
        let is_new = suspects.wait_for(|suspects| suspects.new.contains(probe));
        let _ = timeout(usual.saturating_sub(HURRIED_INTERVAL), is_new).await;
    }

    /// Selects the probe results for this node's report. There may be thousands of shares, so only a few
    /// share probes are included: those in `self.suspects`, the most important failing shares, and one
    /// working share that has clients.
    pub fn report(&self, now: Instant, demand: impl Fn(&Probe) -> Demand) -> Vec<Check> {
        let suspects = self.suspects.borrow();
        let results = self.results.lock();
        let shares = || results.iter().filter(|(probe, _)| matches!(probe, Probe::Share(_)));
        let mut failing = Vec::from_iter(shares().filter(|(_, noted)| is_fault(noted.result)));
        failing.sort_by_cached_key(|(probe, noted)| (noted.worked_as.is_some(), demand(probe)));
        let serving =
            shares().find(|(probe, noted)| noted.result == CheckResult::Works && demand(probe).is_in_use);
        let chosen = failing.into_iter().rev().take(FAILING_SHARES_MAX).chain(serving);
        let chosen = BTreeSet::from_iter(chosen.map(|(probe, _)| probe).chain(&suspects.all));
        results
            .iter()
            .filter(|(probe, _)| !matches!(probe, Probe::Share(_)) || chosen.contains(probe))
            .map(|(probe, noted)| Check {
                probe: probe.clone(),
                result: noted.result,
                reason: noted.reason.clone(),
                tried_ago: now - noted.tried_at,
                changed_ago: now - noted.changed_at,
                resumed_ago: now - noted.resumed_at,
                has_worked: noted.worked_as.is_some(),
                has_recovered: noted.has_failed && noted.result == CheckResult::Works,
                demand: demand(probe),
                identity: noted.worked_as.unwrap_or(0),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_share_with_clients_is_reported_among_thousands_of_failing_ones() {
        let checks = Checks::default();
        let share = |number: u32| Probe::Share(ShareName::new(&format!("team {number}")));
        for number in 0..2000 {
            checks.note(share(number), Instant::now(), CheckResult::Fails, &"é".repeat(REASON_LEN_MAX));
        }
        let demand = |probe: &Probe| Demand { is_in_use: *probe == share(1234), is_felt: false };
        let report = checks.report(Instant::now(), demand);
        assert_eq!(report.len(), FAILING_SHARES_MAX);
        let used = report.into_iter().find(|check| check.probe == share(1234)).expect("it is reported");
        assert_eq!(used.reason.len(), REASON_LEN_MAX);
        assert_eq!(
            Check::of_report(&used.into(), Duration::ZERO).map(|check| check.probe),
            Some(share(1234))
        );
    }
}
