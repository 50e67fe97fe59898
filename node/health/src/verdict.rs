//! The verdict: for each share, whether it is served now, and what would happen if its node died now.
//!
//! [`Verdict::of`] is a pure function. `status`, `doctor`, the check before a drain, `/readyz`, gRPC health,
//! the metrics and `holdfast ui` all show its result.
//!
//! | module | question |
//! |---|---|
//! | `table` | Which obligations does each node have in each share, and which of them are proved? |
//! | `shares` | What follows from the table for one share? |
//! | [`prediction`] | Would one open come back? |
//! | `addresses` | What follows from clients that do not use a public address? |
//! | [`preference`] | Which nodes should get a public address before this one? |
//! | [`drain`] | Would a node's clients be worse off elsewhere? |
//! | [`check_scripts`] | Which files belong to a client's check of a failover? |
//! | `findings`, [`facts`], `copies` | What has been found, and which of it is shown? |
//!
//! # What must stay true
//!
//! The obligations follow from the configuration and the replicated opens, never from what a check has tried.
//! Each starts unproved. So taking a proof away never makes the verdict better.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

mod addresses;
pub mod check_scripts;
mod copies;
mod draft;
pub mod drain;
pub mod facts;
mod findings;
pub mod prediction;
pub mod preference;
#[cfg(test)]
mod scripts;
mod shares;
mod summary;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::pb::ops::v1::{
    Awaited, Condition, Finding, Level, NodeStatus, Obligation, OpenFiles, Outlook, Service, ShareStatus,
    Standing, Wait,
};
use proto::pb::smb::v1::Owner;
use statedb::{Placement, Site};
use support::health_warning::{Effect, Topic};

pub use self::copies::ago;
use self::facts::Difference;
use self::prediction::Census;
use self::shares::{Answer, Cluster};
pub use self::summary::{counted, name_of};
use self::table::{Cells, Row};

/// A failover is critical once its clients have waited this long, because they then begin to give up.
const CLIENTS_WAIT_MAX_MS: u64 = 60_000;

/// A public address.
#[derive(Clone, Debug, Default)]
pub struct Address {
    /// The IP address.
    pub address: String,
    /// The node to which it is assigned.
    pub holder: Option<u64>,
    /// The shares that clients reach through it. Empty means all shares that no other address lists.
    pub shares: Vec<String>,
}

/// The information about the cluster that one node has collected. It is the input of `Verdict::of`.
#[derive(Clone, Debug, Default)]
pub struct Evidence<'a> {
    /// All nodes, each with its report unless the report has expired. [`Verdict::of`] fills in the derived
    /// fields.
    pub nodes: Vec<NodeStatus>,
    /// Whether this node reaches a leader with a quorum.
    pub has_quorum: bool,
    /// Whether all nodes are active at once, and share their state about open files with each other. Such a
    /// cluster has no standby node.
    pub are_all_active: bool,
    /// The longest time that a disk sync may take under the cluster's configured timeouts.
    pub disk_sync_max: Duration,
    /// The protected shares that any file server of the main site has in its `smb.conf`, in order.
    pub offered: &'a [String],
    /// The serving node of each share that has one.
    pub serving: BTreeMap<String, Owner>,
    /// The placement of each share that has one.
    pub placements: BTreeMap<String, Placement>,
    /// The replicated opens.
    pub census: Option<&'a Census>,
    /// The public addresses that Holdfast moves.
    pub addresses: Vec<Address>,
    /// The steps of failovers and drains that have begun, and are not complete.
    pub waits: Vec<Wait>,
    /// The result of [`facts::compare`] for these reports.
    pub differences: &'a [Difference],
    /// Whether some nodes have yet to reread `smb.conf`, so that differences between the nodes' shares may be
    /// temporary.
    pub awaits_readings: bool,
    /// The time of day, in ms since 1970.
    pub unix_ms: u64,
}

impl Evidence<'_> {
    fn moves_addresses(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Whether the public addresses keep all clients away from a faulty node. They do not if a node has opens
    /// without having an address, because its clients then connect to the nodes' own addresses.
    fn steers_clients(&self) -> bool {
        let has_address = |node: &NodeStatus| self.addresses.iter().any(|it| it.holder == Some(node.node_id));
        let is_used_directly = |node| !has_address(node) && node.up && !node.is_remote && node.opens > 0;
        self.moves_addresses() && !self.nodes.iter().any(is_used_directly)
    }

    /// Whether a node needs a running `smbd` to take over. It does not if a cluster manager such as Pacemaker
    /// may start `smbd` during the failover. We assume that there is none if Holdfast moves the public
    /// addresses itself, if all nodes are active, or if no `smbd` runs anywhere.
    fn needs_smbd(&self) -> bool {
        self.moves_addresses() || self.are_all_active || !self.nodes.iter().any(|it| it.up && !it.is_remote)
    }

    /// The site that has the current copy of a share.
    fn current_site(&self, share: &str) -> Site {
        self.placements.get(share).map_or(Site::MAIN, |placement| placement.site)
    }
}

/// The verdict on a cluster.
#[derive(Debug)]
pub struct Verdict {
    /// Whether this node reaches a leader with a quorum.
    pub has_quorum: bool,
    /// The worst answer for any share.
    pub condition: Condition,
    /// See `StatusResponse.failure_tolerance`.
    pub failure_tolerance: u32,
    /// The shares in `relaxed` mode. In these shares, a failover loses any handle with unsynced changes.
    pub relaxed_shares: BTreeSet<String>,
    /// The findings to show, sorted so that a cause comes before its consequences.
    pub findings: Vec<Finding>,
    /// The nodes, each with the verdict on it.
    pub nodes: Vec<NodeStatus>,
    /// The shares in the order of their names, each with the verdict on it.
    pub shares: Vec<ShareStatus>,
    /// How many open files would survive a failover.
    pub open_files: OpenFiles,
    /// What clients are waiting for, the longest wait first.
    pub waits: Vec<Wait>,
    /// All findings, including the consequences of others.
    all_findings: Vec<Finding>,
    /// Whether a share, a node or a handle has a fault that `condition` does not reflect.
    has_exceptions: bool,
    /// Whether a share that is not failing over is not served, or would not fail over.
    has_failing_share: bool,
    steers_clients: bool,
    needs_smbd: bool,
}

impl Verdict {
    /// Judges the cluster, each share and each node.
    pub fn of(mut evidence: Evidence<'_>) -> Self {
        evidence.waits.extend(evidence.nodes.iter().filter_map(wait_for_declaration));
        evidence.waits.sort_by_key(|wait| std::cmp::Reverse(wait.lasted_ms));
        let all_findings = findings::gather(&evidence);
        let rows = table::rows(&evidence, &all_findings);
        for index in 0..evidence.nodes.len() {
            evidence.nodes[index] = judge_node(&evidence, &rows, index);
        }
        let cluster = Cluster::of(&evidence);
        let answers = Vec::from_iter(rows.iter().map(|row| cluster.answer(row)));
        // A share that works nowhere, or is local, says nothing about the others.
        let mut decisive = Vec::from_iter(answers.iter().filter(|answer| !answer.is_exception));
        let has_exceptions = decisive.len() < answers.len()
            || all_findings.iter().any(|found| Topic::Handle.is_of(found))
            || evidence.opens_at_fixed_addresses() > 0
            || evidence.nodes.iter().any(|node| cluster.is_in_service(node) && is_refuted(node));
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
        let mut findings = findings::shown(&evidence, &all_findings, &rows, &waits, condition);
        let shares =
            Vec::from_iter(answers.iter().map(|it| it.status.clone()).filter(|it| !it.share.is_empty()));
        findings.extend(copies::findings(&evidence, &shares));
        let reports = evidence.nodes.iter().filter_map(|node| node.report.as_ref());
        let mut verdict = Self {
            has_quorum: evidence.has_quorum,
            condition,
            failure_tolerance: decisive.iter().map(|answer| answer.tolerance).min().unwrap_or(0),
            relaxed_shares: reports.flat_map(|report| report.relaxed_shares.iter().cloned()).collect(),
            open_files: open_files(&evidence.nodes, &answers),
            shares,
            findings,
            waits,
            all_findings,
            has_exceptions,
            has_failing_share,
            steers_clients: evidence.steers_clients(),
            needs_smbd: evidence.needs_smbd(),
            nodes: evidence.nodes,
        };
        for index in 0..verdict.nodes.len() {
            let node = &verdict.nodes[index];
            let own = verdict.findings.iter().filter(|found| concerns(found, node) && is_obstacle(found));
            let obstacles = own.map(|found| found.text.clone()).collect();
            let admits_clients = verdict.admits_no_clients_because(node.node_id).is_none();
            verdict.nodes[index].obstacles = obstacles;
            verdict.nodes[index].admits_clients = admits_clients;
        }
        verdict
    }

    /// Whether a node could serve clients, regardless of whether it is drained. The obligations that
    /// remediation compares itself are ignored.
    pub fn could_serve(&self, node: &NodeStatus) -> bool {
        // A standby cannot take over a replicated volume, such as DRBD, while its replica is outdated.
        let lacks_replica =
            self.is_standby(node) && standing(node, &[Obligation::Fence]) == Standing::Refuted;
        has_reported(node)
            && (node.up || !self.needs_smbd)
            && !lacks_replica
            && standing(node, &[Obligation::Commit, Obligation::Service]) != Standing::Refuted
            && !is_unproved(node)
    }

    /// Whether a node gets the storage, or starts its `smbd`, only when it takes over.
    pub fn is_standby(&self, node: &NodeStatus) -> bool {
        node.opens == 0
            && !node.serves_shares
            && self.all_findings.iter().any(|found| concerns(found, node) && Topic::Standby.is_of(found))
    }

    /// Whether `node` is the last choice for an unassigned public address. Such a node should take the
    /// address only if no other node takes it.
    pub fn is_last_resort(&self, node: &NodeStatus) -> bool {
        let is_worse = !node.can_take_over && self.nodes.iter().any(|other| other.up && other.can_take_over);
        !node.up || node.is_unhealthy || is_worse || is_unproved(node)
    }

    /// Whether clients may still wait, because a node has died or a share has moved a short time ago.
    pub fn is_failing_over(&self) -> bool {
        let is_recent =
            |wait: &Wait| wait.awaited() != Awaited::Drain && wait.lasted_ms < CLIENTS_WAIT_MAX_MS;
        !self.has_quorum || self.waits.iter().any(is_recent)
    }

    /// Returns the ids of the nodes that are fit to take over clients. To be fit, a node must also be able to
    /// fence the node that currently serves those clients.
    pub fn able(&self) -> impl Iterator<Item = u64> {
        let is_able = |node: &&NodeStatus| {
            node.is_ready
                && !node.is_remote
                && is_file_server(node)
                && !self.is_last_resort(node)
                && standing(node, &[Obligation::Storage, Obligation::Fence]) != Standing::Refuted
        };
        self.nodes.iter().filter(is_able).map(|node| node.node_id)
    }

    /// What a node has found that would keep it from serving a share that is moved there.
    pub fn obstacles_to_move(&self, share: &str, node_id: u64) -> Vec<String> {
        let is_in_share =
            |found: &Finding| found.shares.is_empty() || found.shares.iter().any(|it| it == share);
        let own =
            self.all_findings.iter().filter(|found| found.node_ids.contains(&node_id) && is_in_share(found));
        let harms =
            |found: &&Finding| Effect::of(found).refutes(&table::ALL[2..]) || Topic::Copy.is_of(found);
        own.filter(harms).map(|found| found.text.clone()).collect()
    }

    /// Whether some clients of `node` may be failing.
    pub fn may_fail_clients(node: &NodeStatus) -> bool {
        standing(node, table::TO_SERVE) == Standing::Refuted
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
        let is_planned = self.failure_tolerance > 0 || self.nodes.iter().any(is_in_maintenance);
        match self.condition {
            Condition::NotServing | Condition::PartlyServing | Condition::WouldFail => 2,
            Condition::FailingOver if self.has_failing_share || self.waits.iter().any(is_late) => 2,
            _ if is_planned && self.warnings().next().is_none() => 0,
            _ => 1,
        }
    }

    /// Explains why no new clients should be sent to a node. The text contains no names of shares or files.
    ///
    /// A node may be able to take over and still admit no clients. For example, a spare node can take over,
    /// but refuses clients while other nodes serve the shares.
    pub fn admits_no_clients_because(&self, node_id: u64) -> Option<&'static str> {
        let Some(node) = self.nodes.iter().find(|node| node.node_id == node_id) else {
            return Some("this node is not a member of the cluster");
        };
        let has_share = |share: &ShareStatus| share.placement.as_ref().is_some_and(|it| it.site == node_id);
        let is_spare = !node.is_remote
            && !node.serves_shares
            && node.public_addresses.is_empty()
            && self
                .nodes
                .iter()
                .any(|other| other.serves_shares && !other.is_remote && other.up && other.drain.is_none());
        Some(match () {
            () if !self.has_quorum => "no leader with a quorum is reachable",
            () if node.drain.is_some() => "this node is drained",
            () if !node.is_ready && node.votes => {
                "this node cannot serve clients; `holdfast status` says why"
            }
            () if !node.is_ready => "this node cannot commit; `holdfast status` says why",
            () if !node.up => "no SMB service runs on this node",
            () if node.is_remote && !self.shares.iter().any(has_share) => "this node has only delayed copies",
            () if is_spare => "other nodes serve the shares",
            () => return None,
        })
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

/// Fills in the fields of the node at `index` that follow from its column of the table.
fn judge_node(evidence: &Evidence<'_>, rows: &[Row], index: usize) -> NodeStatus {
    let node = &evidence.nodes[index];
    let mut own = Vec::from_iter(rows.iter().filter(|row| row.site == site_of(node)));
    if own.is_empty() {
        own.extend(rows);
    }
    // A share that works nowhere, or is local, is no reason to prefer another node.
    let mut decisive =
        Vec::from_iter(own.iter().filter(|row| !row.is_broken && !row.is_absent && !row.is_local));
    if decisive.is_empty() {
        decisive.extend(&own);
    }
    let worst = decisive.iter().fold(Cells::default(), |worst, row| worst.or_worse(row.cells[index]));
    let can_commit = has_reported(node) && !worst.refutes(&[Obligation::Commit]);
    // Readiness does not depend on whether the cluster has a spare node. If it did, one failure could make a
    // load balancer take all remaining nodes out of service.
    let is_ready = evidence.has_quorum
        && can_commit
        && table::has_started(node)
        && !worst.refutes(table::TO_BE_READY)
        && !own.iter().all(|row| row.cells[index].refutes(&[Obligation::Share]))
        && !node.is_unhealthy;
    NodeStatus {
        votes: can_commit && !node.is_joining && node.report.as_ref().is_some_and(|it| !it.is_learner),
        is_ready,
        can_take_over: is_ready
            && !node.is_remote
            && is_file_server(node)
            && (node.up || !evidence.needs_smbd())
            && worst.worst(table::ALL) < Standing::Unproved,
        obligations: worst.listed(node),
        ..node.clone()
    }
}

fn open_files(nodes: &[NodeStatus], answers: &[Answer]) -> OpenFiles {
    let reports = nodes.iter().filter_map(|node| node.report.as_ref());
    let total = reports.fold(0, |sum: u64, report| sum.saturating_add(report.non_durable_count));
    let mut files = OpenFiles { total, ..OpenFiles::default() };
    for Answer { status, .. } in answers {
        files.total = files.total.saturating_add(status.opens);
        files.would_survive += status.would_survive;
        files.unverified += if status.outlook() == Outlook::Unverified { status.would_survive } else { 0 };
    }
    files
}

/// A node that has fallen silent keeps its clients until it is declared down.
fn wait_for_declaration(node: &NodeStatus) -> Option<Wait> {
    (node.up && !node.is_reachable).then(|| Wait {
        node_id: Some(node.node_id),
        awaited: Awaited::Declaration.into(),
        lasted_ms: node.silent_for_ms.unwrap_or(0),
        ..Wait::default()
    })
}

fn site_of(node: &NodeStatus) -> Site {
    if node.is_remote { Site(node.node_id) } else { Site::MAIN }
}

/// Whether two nodes see the same storage.
pub fn are_at_one_site(one: &NodeStatus, other: &NodeStatus) -> bool {
    site_of(one) == site_of(other)
}

/// How many votes a quorum needs.
pub fn majority(nodes: &[NodeStatus]) -> usize {
    nodes.iter().filter(|node| !node.is_joining).count() / 2 + 1
}

/// The worst standing of these obligations on a node that has been judged.
fn standing(node: &NodeStatus, obligations: &[Obligation]) -> Standing {
    let cells = node.obligations.iter().filter(|cell| obligations.contains(&cell.obligation()));
    cells.map(|cell| cell.standing()).max().unwrap_or_default()
}

fn is_refuted(node: &NodeStatus) -> bool {
    standing(node, table::ALL) == Standing::Refuted
}

fn is_unproved(node: &NodeStatus) -> bool {
    node.obligations.iter().any(|cell| cell.standing() == Standing::Unproved)
}

/// Whether a finding says why its nodes cannot take over.
fn is_obstacle(found: &Finding) -> bool {
    found.level() == Level::Failure || Topic::Unverified.is_of(found)
}

fn concerns(found: &Finding, node: &NodeStatus) -> bool {
    found.node_ids.contains(&node.node_id)
}

fn has_reported(node: &NodeStatus) -> bool {
    node.is_reachable && node.refusal_reason.is_none() && node.report.is_some()
}

fn has_samba(node: &NodeStatus) -> bool {
    node.report.as_ref().is_some_and(|report| report.has_samba)
}

/// Whether the node has an SMB service, running or not, and is not drained.
fn is_file_server(node: &NodeStatus) -> bool {
    node.drain.is_none() && (node.up || has_samba(node))
}

/// Whether an operator has drained the node.
fn is_in_maintenance(node: &NodeStatus) -> bool {
    node.drain.is_some() && !node.is_unhealthy && !node.is_stopped
}

/// Whether `node` has no clients and will get no new ones. An unhealthy node qualifies only if Holdfast moves
/// the public addresses, because Holdfast has no other way to keep clients away from that node. If the node
/// was drained on request, we trust the operator to keep clients away.
fn is_out_of_service(node: &NodeStatus, moves_addresses: bool) -> bool {
    let is_empty = node.opens == 0 && (node.drain.is_some() || node.public_addresses.is_empty());
    is_empty && if node.is_unhealthy { moves_addresses } else { node.drain.is_some() }
}
