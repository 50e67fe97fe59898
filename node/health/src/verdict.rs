//! The verdict: for each share, whether it is served now, and what would happen if its node died now.

use std::collections::BTreeSet;

use proto::pb::ops::v1::{
    Awaited, Condition, Finding, Level, OpenFiles, Outlook, Service, ShareStatus, Wait,
};

use crate::evidence::Evidence;
use crate::fitness::{self, Judged};
use crate::node::Node;
use crate::shares::{Answer, Cluster};
use crate::topic::{Effect, Topic};
use crate::{copies, findings, obligations, waits};

/// A failover is critical once its clients have waited this long, because they then begin to give up.
const CLIENTS_WAIT_MAX_MS: u64 = 60_000;

/// The verdict on a cluster.
#[derive(Debug)]
pub struct Verdict {
    /// Whether this node reaches a leader with a quorum.
    pub has_quorum: bool,
    /// How many votes a quorum needs.
    pub majority: usize,
    /// The worst answer for any share.
    pub condition: Condition,
    /// See `StatusResponse.failure_tolerance`.
    pub failure_tolerance: u32,
    /// The shares in `relaxed` mode. In these shares, a failover loses any handle with unsynced changes.
    pub relaxed_shares: BTreeSet<String>,
    /// The findings to show, sorted so that a cause comes before its consequences.
    pub findings: Vec<Finding>,
    /// The nodes, each with the verdict on it.
    pub nodes: Vec<Judged>,
    /// The shares in the order of their names, each with the verdict on it.
    pub shares: Vec<ShareStatus>,
    /// How many open files would survive a failover.
    pub open_files: OpenFiles,
    /// What clients are waiting for, the longest wait first.
    pub waits: Vec<Wait>,
    /// All findings, including the consequences of others.
    pub(crate) all_findings: Vec<Finding>,
    /// Whether a share, a node, a handle or a check has a fault that `condition` does not reflect.
    pub(crate) has_exceptions: bool,
    /// Whether a share that is not failing over is not served, or would not fail over.
    has_failing_share: bool,
    pub(crate) steers_clients: bool,
    pub(crate) needs_smbd: bool,
}

impl Verdict {
    /// Judges the cluster, each share and each node.
    pub fn of(mut evidence: Evidence<'_>) -> Self {
        evidence.waits.extend(evidence.nodes.iter().filter_map(waits::for_declaration));
        evidence.waits.sort_by_key(|wait| std::cmp::Reverse(wait.lasted_ms));
        let all_findings = findings::gather(&evidence);
        let rows = obligations::rows(&evidence, &all_findings);
        let mut nodes = fitness::judge(&evidence, &rows, &all_findings);
        let cluster = Cluster::of(&evidence, &nodes, &all_findings);
        let answers = Vec::from_iter(rows.iter().map(|row| cluster.answer(row)));
        // A share that works nowhere, or is local, says nothing about the others.
        let mut decisive = Vec::from_iter(answers.iter().filter(|answer| !answer.is_exception));
        let has_exceptions = decisive.len() < answers.len()
            || all_findings.iter().any(|found| Topic::Handle.is_of(found) || Topic::Unverified.is_of(found))
            || evidence.opens_at_fixed_addresses() > 0
            || nodes.iter().any(|node| node.fitness.is_in_service && node.cells.refutes(obligations::ALL));
        if decisive.is_empty() {
            decisive.extend(&answers);
        }
        let is_awaited = |wait: &&Wait| answers.iter().any(|answer| answer.waits.contains(wait));
        let waits = Vec::from_iter(evidence.waits.iter().filter(is_awaited).copied());
        let condition = condition(&decisive);
        let has_failing_share = decisive
            .iter()
            .map(|answer| &answer.status)
            .any(|share| share.service() > Service::FailingOver || share.outlook() == Outlook::WouldFail);
        let mut findings = findings::shown(&evidence, &nodes, &all_findings, &rows, &waits, condition);
        let shares =
            Vec::from_iter(answers.iter().map(|it| it.status.clone()).filter(|it| !it.share.is_empty()));
        findings.extend(copies::findings(&evidence, &shares));
        let reports = evidence.nodes.iter().filter_map(|node| node.report.as_ref());
        for Judged { node, obstacles, .. } in &mut nodes {
            let own = findings.iter().filter(|found| node.is_concerned_by(found) && is_obstacle(found));
            *obstacles = own.map(|found| found.text.clone()).collect();
        }
        Self {
            has_quorum: evidence.has_quorum,
            majority: evidence.majority(),
            condition,
            failure_tolerance: decisive.iter().map(|answer| answer.tolerance).min().unwrap_or(0),
            relaxed_shares: reports.flat_map(|report| report.relaxed_shares.iter().cloned()).collect(),
            open_files: open_files(&evidence.nodes, &answers),
            nodes,
            shares,
            findings,
            waits,
            all_findings,
            has_exceptions,
            has_failing_share,
            steers_clients: evidence.steers_clients(),
            needs_smbd: evidence.needs_smbd(),
        }
    }

    /// The node with this id.
    pub fn node(&self, node_id: u64) -> Option<&Judged> {
        self.nodes.iter().find(|node| node.node_id == node_id)
    }

    /// Whether clients may still wait, because a node has died or a share has moved a short time ago.
    pub fn is_failing_over(&self) -> bool {
        let is_recent =
            |wait: &Wait| wait.awaited() != Awaited::Drain && wait.lasted_ms < CLIENTS_WAIT_MAX_MS;
        !self.has_quorum || self.waits.iter().any(is_recent)
    }

    /// What a node has found that would keep it from serving a share that is moved there.
    pub fn obstacles_to_move(&self, share: &str, node_id: u64) -> Vec<String> {
        let is_in_share =
            |found: &Finding| found.shares.is_empty() || found.shares.iter().any(|it| it == share);
        let own =
            self.all_findings.iter().filter(|found| found.node_ids.contains(&node_id) && is_in_share(found));
        let harms =
            |found: &&Finding| Effect::of(found).refutes(&obligations::ALL[2..]) || Topic::Copy.is_of(found);
        own.filter(harms).map(|found| found.text.clone()).collect()
    }

    /// The findings that need an operator's attention.
    pub fn warnings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|found| found.level() != Level::Note)
    }

    /// See `StatusResponse.is_protected`.
    pub fn is_protected(&self) -> bool {
        self.condition == Condition::Protected && self.relaxed_shares.is_empty() && !self.has_exceptions
    }

    /// See `StatusResponse.severity`. Deliberate choices, such as maintenance or a relaxed share, need no
    /// action.
    pub fn severity(&self) -> u32 {
        let is_late = |wait: &Wait| wait.awaited() != Awaited::Drain && wait.lasted_ms >= CLIENTS_WAIT_MAX_MS;
        let is_planned = self.failure_tolerance > 0 || self.nodes.iter().any(|node| node.is_in_maintenance());
        match self.condition {
            Condition::NotServing | Condition::PartlyServing | Condition::WouldFail => 2,
            Condition::FailingOver if self.has_failing_share || self.waits.iter().any(is_late) => 2,
            _ if is_planned && self.warnings().next().is_none() => 0,
            _ => 1,
        }
    }
}

/// The worst of the answers for these shares.
fn condition(answers: &[&Answer]) -> Condition {
    let services = || answers.iter().map(|answer| answer.status.service());
    if services().all(|service| service >= Service::NotServed) {
        return Condition::NotServing;
    }
    if services().any(|service| service == Service::FailingOver) {
        return Condition::FailingOver;
    }
    if services().any(|service| service != Service::Served) {
        return Condition::PartlyServing;
    }
    match answers.iter().map(|answer| answer.status.outlook()).max() {
        Some(Outlook::Protected) => Condition::Protected,
        Some(Outlook::NoSpare) => Condition::NoSpare,
        Some(Outlook::WouldFail | Outlook::Local) => Condition::WouldFail,
        Some(Outlook::Unverified | Outlook::Unspecified) | None => Condition::Unverified,
    }
}

fn open_files(nodes: &[Node], answers: &[Answer]) -> OpenFiles {
    let reports = nodes.iter().filter_map(|node| node.report.as_ref());
    let total = reports.fold(0, |sum: u64, report| sum.saturating_add(report.non_durable_count));
    let mut files = OpenFiles { total, ..OpenFiles::default() };
    for Answer { status, is_unverified, .. } in answers {
        files.total = files.total.saturating_add(status.opens);
        files.would_survive += status.would_survive;
        files.unverified += if *is_unverified { status.would_survive } else { 0 };
    }
    files
}

/// Whether a finding says why its nodes cannot take over.
fn is_obstacle(found: &Finding) -> bool {
    found.level() == Level::Failure || Topic::Unverified.is_of(found)
}
