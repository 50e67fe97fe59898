//! The probes: the checks whose results remediation compares between the nodes. They take no action.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use derive_more::Display;
use parking_lot::Mutex;
use proto::pb::ops::v1 as pb;
pub use proto::pb::ops::v1::CheckResult;
use statedb::{Millis, ShareName};
use tokio::sync::watch;

/// The maximum length of a probe's failure reason, in bytes. A limit is needed because the reason may contain
/// a program's output, and is stored in the Raft log.
pub(crate) const REASON_LEN_MAX: usize = 400;

/// The pause between two runs of a probe if that probe has just begun to fail on any node. It is shorter than
/// the usual pause, so that the cluster finds out quickly whether other nodes have the same fault.
pub const HURRIED_INTERVAL: Duration = Duration::from_millis(500);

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
pub struct ProbeResult {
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

impl ProbeResult {
    /// The result of a probe that has never run.
    pub(crate) fn untried(probe: Probe, demand: Demand) -> Self {
        Self {
            probe,
            result: CheckResult::Unspecified,
            reason: String::new(),
            tried_ago: Duration::ZERO,
            changed_ago: Duration::ZERO,
            resumed_ago: Duration::ZERO,
            has_worked: false,
            has_recovered: false,
            demand,
            identity: 0,
        }
    }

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

impl From<ProbeResult> for pb::Check {
    fn from(check: ProbeResult) -> Self {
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

pub(crate) fn is_outage(result: CheckResult) -> bool {
    matches!(result, CheckResult::Fails | CheckResult::Hangs)
}

pub(crate) fn is_fault(result: CheckResult) -> bool {
    is_outage(result) || matches!(result, CheckResult::RefusesNewcomers | CheckResult::Overloaded)
}

pub(crate) fn bounded(reason: &str) -> String {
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

/// What this node's clients need of the things that the probes test.
#[derive(Debug, Default)]
pub struct Demands {
    /// The shares and mounts that clients of this node use, or have asked for.
    pub of_storage: watch::Sender<BTreeMap<Probe, Demand>>,
    requested_at: Mutex<BTreeMap<Probe, Instant>>,
}

impl Demands {
    /// Records a client's request that has needed what `probe` tests.
    pub fn note_request(&self, probe: Probe) {
        self.requested_at.lock().insert(probe, Instant::now());
    }

    /// Whether [`Self::note_request`] was called for `probe` within [`RECENT_FOR`].
    pub fn has_recent_request(&self, probe: &Probe) -> bool {
        self.requested_at.lock().get(probe).is_some_and(|at| at.elapsed() < RECENT_FOR)
    }

    /// The demand for each probe that has any.
    pub(crate) fn current(&self) -> BTreeMap<Probe, Demand> {
        let mut all = self.of_storage.borrow().clone();
        all.insert(Probe::Logon, Demand { is_in_use: true, is_felt: self.has_recent_request(&Probe::Logon) });
        // The requests that such a fault keeps out never reach `smbd`.
        let of_all_clients = [Probe::Link, Probe::Network, Probe::Negotiate, Probe::Monitor];
        all.extend(of_all_clients.map(|probe| (probe, Demand { is_in_use: true, is_felt: true })));
        all
    }
}
