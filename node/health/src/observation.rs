//! One row of the table: what a check has seen last.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use proto::pb::ops::v1::{CheckResult, Facts, Finding};
use statedb::ShareName;

use crate::probe::{self, Probe};
use crate::registry::Check;
use crate::topic::{Effect, Topic};

/// The last result of a check in one scope.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Who has observed.
    pub check: Check,
    /// What has been observed.
    pub scope: Scope,
    /// How the last attempt has ended.
    pub outcome: Outcome,
    /// When the last attempt with a result began. `None` if there is no result.
    pub tried_at: Option<Instant>,
    /// What that attempt has found.
    pub value: Arc<Found>,
}

/// The part of a node that an observation is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The whole node.
    Node,
    /// One share.
    Share(ShareName),
    /// The file system at this mount point.
    Mount(String),
    /// One kind of incident. A new incident replaces the earlier one of its kind.
    Kind(String),
}

/// How an attempt has ended. The later outcomes are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// Nothing was found that refutes an obligation, or fails a client.
    Passed,
    /// The check has not run, or could not try everything.
    Untried,
    /// The check has not returned in time. One that returns, and says that the storage hangs, has failed.
    Hung,
    /// An obligation is refuted, or some clients cannot be served.
    Failed,
}

impl Outcome {
    /// The outcome's name in the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Untried => "untried",
            Self::Hung => "hung",
            Self::Failed => "failed",
        }
    }
}

/// What one attempt has found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Found {
    /// The problems of this node.
    pub findings: Vec<Finding>,
    /// The values that must be equal on all nodes.
    pub facts: Vec<Facts>,
    /// What the attempt means for clients, if the check is a [`Probe`].
    pub impact: Option<Impact>,
    /// What else the check has measured.
    pub reading: Option<Reading>,
}

impl Found {
    /// One finding of `topic` for each of `texts`.
    pub fn texts(topic: Topic, texts: impl IntoIterator<Item = String>) -> Self {
        Vec::from_iter(texts.into_iter().map(|text| topic.finding(text))).into()
    }

    pub(crate) fn outcome(&self) -> Outcome {
        let of_findings = self.findings.iter().map(|found| match Effect::of(found) {
            Effect::Refutes(_) => Outcome::Failed,
            Effect::Untried(_) | Effect::Standby(_) => Outcome::Untried,
            Effect::Warning | Effect::Note => Outcome::Passed,
        });
        let of_impact = self.impact.as_ref().map(|impact| match impact.result {
            CheckResult::Works => Outcome::Passed,
            result if probe::is_fault(result) => Outcome::Failed,
            _ => Outcome::Untried,
        });
        of_findings.chain(of_impact).max().unwrap_or(Outcome::Passed)
    }
}

impl From<Vec<Finding>> for Found {
    fn from(findings: Vec<Finding>) -> Self {
        Self { findings, ..Self::default() }
    }
}

impl From<Option<Finding>> for Found {
    fn from(finding: Option<Finding>) -> Self {
        Vec::from_iter(finding).into()
    }
}

impl From<Impact> for Found {
    fn from(impact: Impact) -> Self {
        Self { impact: Some(impact), ..Self::default() }
    }
}

impl From<Reading> for Found {
    fn from(reading: Reading) -> Self {
        Self { reading: Some(reading), ..Self::default() }
    }
}

/// Which clients could be served, according to one attempt of a [`Probe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Impact {
    pub(crate) result: CheckResult,
    pub(crate) reason: String,
    pub(crate) worked_as: Option<u32>,
}

impl Impact {
    /// `reason` tells an operator what has failed.
    pub fn new(result: CheckResult, reason: &str) -> Self {
        Self { result, reason: probe::bounded(reason), worked_as: None }
    }

    /// Adds that the probe has succeeded in the past, possibly before this sidecar started. `identity` is an
    /// id for the object that it tested then. Remediation ignores a probe that has never succeeded.
    #[must_use]
    pub fn having_worked(self, identity: Option<u32>) -> Self {
        Self { worked_as: identity, ..self }
    }
}

/// A measurement. `NodeReport` documents the fields of the same names.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the message has them")]
pub enum Reading {
    /// When the `smb.conf` behind the facts was read.
    SmbConfReadAt(Instant),
    DiskSpace {
        disk_bytes: u64,
        disk_free_bytes: u64,
    },
    SmbAddress(SocketAddr),
    Reaches(BTreeMap<u64, bool>),
    Shares {
        storage_moves: bool,
    },
    Handles {
        failed_handles: Vec<u64>,
        own_handles: BTreeMap<u64, bool>,
    },
    Coverage(Coverage),
    /// The shares in which a request may be waiting for the storage.
    BlockedShares(BTreeSet<ShareName>),
    InRenamedFolders(Vec<u64>),
}

/// What the rehearsals have covered. `NodeReport` documents the fields of the same names.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "the message has them")]
pub struct Coverage {
    pub entered_shares: Vec<u64>,
    pub reclaimed_shares: Vec<u64>,
    /// What is still waiting for its first rehearsal.
    pub untried: Option<Untried>,
}

/// The backlog of shares and users that have not been rehearsed yet.
#[derive(Clone, Debug, PartialEq)]
pub struct Untried {
    /// Names one of them.
    pub what: String,
    /// Since when there has been a backlog.
    pub since: Instant,
}

/// The row that has the results of a probe.
pub(crate) fn row_of(probe: &Probe) -> (Check, Scope) {
    match probe {
        Probe::Link => (Check::Link, Scope::Node),
        Probe::Network => (Check::Network, Scope::Node),
        Probe::Negotiate => (Check::Reach, Scope::Node),
        Probe::Logon => (Check::Winbindd, Scope::Node),
        Probe::Monitor => (Check::Monitor, Scope::Node),
        Probe::Mount(point) => (Check::Mount, Scope::Mount(point.clone())),
        Probe::Share(share) => (Check::ShareEntry, Scope::Share(share.clone())),
    }
}

/// The inverse of [`row_of`].
pub(crate) fn probe_in(check: Check, scope: &Scope) -> Option<Probe> {
    Some(match (check, scope) {
        (Check::Link, _) => Probe::Link,
        (Check::Network, _) => Probe::Network,
        (Check::Reach, _) => Probe::Negotiate,
        (Check::Winbindd, _) => Probe::Logon,
        (Check::Monitor, _) => Probe::Monitor,
        (Check::Mount, Scope::Mount(point)) => Probe::Mount(point.clone()),
        (Check::ShareEntry, Scope::Share(share)) => Probe::Share(share.clone()),
        _ => return None,
    })
}
