//! The verdict: whether handles are protected, how many nodes may fail, and what each node can do.
//!
//! Only this module computes the verdict, as a pure function of the nodes' reports. `status`, `doctor`, the
//! check before a drain, `/readyz`, gRPC health, the metrics and `holdfast ui` all show its result.
//!
//! Each component of the sidecar contributes *findings* or *facts*. A finding is a sentence about a problem,
//! with a `Cost` that says what the problem impairs. Facts are named values that must be equal on the nodes
//! (see [`facts`]). A node without a current report does not count as healthy.

pub(crate) mod facts;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use proto::pb::ops::v1::{Cost, Finding, NodeStatus};

use self::facts::Difference;
use crate::support::health_warning::finding;

/// Warning threshold for free space in the data directory. The log takes about 300 MiB while a peer lags, and
/// the stored copies of a large state 128 MiB.
const DISK_FREE_MIN: u64 = 512 * 1024 * 1024;

/// Maximum lag in entries for a healthy node. A node that is catching up cannot help to commit. Under load,
/// the applied indexes in the reports of healthy nodes differ by less than this.
const BEHIND_MAX: u64 = 10_000;

/// How far the clocks of two file servers may differ. A change time in the future can hide a change by
/// another program from a reclaim. Synchronised clocks differ by milliseconds.
const CLOCKS_APART_MAX_MS: u64 = 2_000;

/// What one node knows of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Evidence<'a> {
    /// All nodes, each with its report unless the report has expired. [`Verdict::of`] fills in the derived
    /// fields.
    pub(crate) nodes: Vec<NodeStatus>,
    pub(crate) has_quorum: bool,
    /// Whether the cluster is in observe mode. In that mode, every node with a current report is ready.
    pub(crate) observes: bool,
    /// Whether the nodes share their opens. Such a cluster has no standby.
    pub(crate) are_all_active: bool,
    pub(crate) disk_sync_max: Duration,
    /// The result of [`facts::compare`] for these reports.
    pub(crate) differences: &'a [Difference],
    /// The public addresses that are not assigned to any node.
    pub(crate) free_addresses: Vec<String>,
}

/// The verdict on a cluster.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) has_quorum: bool,
    observes: bool,
    /// See `StatusResponse.failure_tolerance`.
    pub(crate) failure_tolerance: u32,
    /// The shares whose handles are lost while they are dirty.
    pub(crate) relaxed_shares: BTreeSet<String>,
    /// Problems that need an operator's attention, one sentence each.
    pub(crate) warnings: Vec<String>,
    /// Information that requires no action, one sentence each.
    pub(crate) notes: Vec<String>,
    /// The nodes, each with the verdict on it.
    pub(crate) nodes: Vec<NodeStatus>,
}

impl Verdict {
    pub(crate) fn of(evidence: Evidence<'_>) -> Self {
        let Evidence {
            mut nodes,
            has_quorum,
            observes,
            are_all_active,
            disk_sync_max,
            differences,
            free_addresses,
        } = evidence;
        let mut all = Vec::from_iter((!has_quorum).then(|| without_quorum(&nodes)));
        let applied = nodes.iter().filter_map(|node| node.report.as_ref()?.applied_index);
        let newest = applied.max().unwrap_or_default();
        // If Holdfast moves the addresses, nothing starts smbd on a standby. A cluster manager would.
        let moves_addresses =
            !free_addresses.is_empty() || nodes.iter().any(|node| !node.public_addresses.is_empty());
        let is_starting = !nodes.iter().any(|node| node.up);
        for node in &mut nodes {
            let mut own = findings_about(node, newest, disk_sync_max);
            own.extend((!is_starting).then(|| standby(node, moves_addresses, are_all_active)).flatten());
            let shared = differences.iter().filter(|difference| difference.nodes.contains(&node.node_id));
            let shared = shared.map(|difference| &difference.finding);
            let findings: Vec<_> = own.iter().chain(shared).collect();
            judge_node(node, has_quorum, &findings);
            node.is_ready |= observes && has_reported(node);
            node.can_take_over &= node.up || !(moves_addresses || are_all_active);
            all.append(&mut own);
        }
        all.extend(differences.iter().map(|difference| difference.finding.clone()));
        all.extend(clocks_apart(&nodes));
        if !free_addresses.is_empty() && nodes.iter().any(|node| node.up && node.drain.is_none()) {
            let free = free_addresses.join(", ");
            let text = format!("clients cannot connect to {free}: no node has taken this public address");
            all.push(finding(Cost::Attention, text));
        }
        // If a serving node sends no report, its handles cannot be assumed to be protected.
        let is_sound = has_quorum
            && !observes
            && !all.iter().any(|found| matches!(cost(found), Cost::Protection | Cost::Service))
            && !nodes.iter().any(|node| node.up && !has_reported(node));
        let failure_tolerance = if is_sound { tolerance(&nodes, &mut all) } else { 0 };
        let reports = nodes.iter().filter_map(|node| node.report.as_ref());
        let relaxed_shares = reports.flat_map(|report| report.relaxed_shares.iter().cloned()).collect();
        let (notes, warnings) = all.into_iter().partition(|found| cost(found) == Cost::Nothing);
        let texts = |findings: Vec<Finding>| findings.into_iter().map(|found| found.text).collect();
        let (warnings, notes) = (texts(warnings), texts(notes));
        Self { has_quorum, observes, failure_tolerance, relaxed_shares, warnings, notes, nodes }
    }

    /// See `StatusResponse.is_protected`.
    pub(crate) fn is_protected(&self) -> bool {
        self.failure_tolerance > 0 && self.relaxed_shares.is_empty()
    }

    /// The verdict in one sentence.
    pub(crate) fn summary(&self) -> String {
        let shares: Vec<_> = self.relaxed_shares.iter().map(String::as_str).collect();
        self.sentence(&format!(" ({})", shares.join(", ")))
    }

    /// Like [`Self::summary`], but without share names, for readers who are not allowed to see them.
    pub(crate) fn public_summary(&self) -> String {
        self.sentence("")
    }

    fn sentence(&self, relaxed_shares: &str) -> String {
        let failures = match self.failure_tolerance {
            _ if self.observes => {
                return "NO DURABLE HANDLE IS PROTECTED: Holdfast only observes.".to_owned();
            }
            _ if !self.has_quorum => {
                return "NO DURABLE HANDLE IS PROTECTED: the cluster has no quorum.".to_owned();
            }
            0 => return "NOT EVERY DURABLE HANDLE IS PROTECTED: no more node may fail.".to_owned(),
            1 => "one more node may fail".to_owned(),
            more => format!("{more} more nodes may fail"),
        };
        if self.is_protected() {
            return format!("Every durable handle is protected: {failures}.");
        }
        format!(
            "Durable handles are protected except while they are new or dirty, in shares without write-through{relaxed_shares}: {failures}."
        )
    }

    /// Why a node is not ready, without names of shares or files. `None` if it is ready.
    pub(crate) fn not_ready_because(&self, node_id: u64) -> Option<&'static str> {
        match self.nodes.iter().find(|node| node.node_id == node_id) {
            Some(node) if node.is_ready => None,
            _ if !self.has_quorum => Some("no leader with a quorum is reachable"),
            Some(node) if node.votes => Some("this node cannot serve clients; `holdfast status` says why"),
            _ => Some("this node cannot commit; `holdfast status` says why"),
        }
    }
}

/// The cost of a finding. An unknown cost, sent by a newer release, counts as a loss of protection.
fn cost(finding: &Finding) -> Cost {
    match finding.cost() {
        Cost::Unspecified => Cost::Protection,
        known => known,
    }
}

fn has_reported(node: &NodeStatus) -> bool {
    node.is_reachable && node.refusal_reason.is_none() && node.report.is_some()
}

/// Whether the node has an SMB service, running or not, and may have clients.
fn is_file_server(node: &NodeStatus) -> bool {
    node.drain.is_none() && (node.up || node.report.as_ref().is_some_and(|report| report.has_samba))
}

fn judge_node(node: &mut NodeStatus, has_quorum: bool, findings: &[&Finding]) {
    let obstacles: Vec<_> = findings.iter().filter(|found| cost(found) >= Cost::Protection).collect();
    let costs = |wanted| obstacles.iter().any(|found| cost(found) == wanted);
    let can_commit = !costs(Cost::Vote);
    node.votes =
        can_commit && !node.is_joining && node.report.as_ref().is_some_and(|report| !report.is_learner);
    // Readiness does not depend on spares: a load balancer would take all nodes out of service.
    node.is_ready = has_quorum && can_commit && !costs(Cost::Service);
    node.can_take_over = has_quorum && obstacles.is_empty() && is_file_server(node);
    node.obstacles = obstacles.into_iter().map(|found| found.text.clone()).collect();
}

/// How many votes a quorum needs.
pub(crate) fn majority(nodes: &[NodeStatus]) -> usize {
    nodes.iter().filter(|node| !node.is_joining).count() / 2 + 1
}

/// How many arbitrary nodes may fail while a quorum and at least one file server remain.
fn tolerance(nodes: &[NodeStatus], findings: &mut Vec<Finding>) -> u32 {
    let spare = nodes.iter().filter(|node| node.votes).count().saturating_sub(majority(nodes));
    let servers: Vec<_> = nodes.iter().filter(|node| node.can_take_over).collect();
    let tolerance = match servers[..] {
        // Without any SMB service there is no handle to lose.
        [] if !nodes.iter().any(|node| node.up) => spare,
        [alone] if spare > 0 => {
            let id = alone.node_id;
            let text =
                format!("no node can take over from node {id}: if it fails, its clients lose their handles");
            findings.push(finding(Cost::Protection, text));
            0
        }
        _ => spare.min(servers.len().saturating_sub(1)),
    };
    u32::try_from(tolerance).unwrap_or(u32::MAX)
}

fn without_quorum(nodes: &[NodeStatus]) -> Finding {
    let (silent, others) = (nodes.iter().filter(|node| !node.is_reachable).count(), nodes.len() - 1);
    let text = format!(
        "no leader with a quorum is reachable ({silent} of {others} other nodes are unreachable): no handle is granted, and the data here may be stale"
    );
    finding(Cost::Service, text)
}

/// The finding for a standby: a file server whose `smbd` is stopped while another node serves. A standby can
/// take over only if a cluster manager starts its `smbd`.
fn standby(node: &NodeStatus, moves_addresses: bool, are_all_active: bool) -> Option<Finding> {
    let id = node.node_id;
    if node.up || !is_file_server(node) {
        return None;
    }
    Some(match moves_addresses {
        true => finding(Cost::Attention, format!("node {id} cannot take a public address: start its Samba")),
        false if are_all_active => {
            finding(Cost::Attention, format!("node {id} cannot take clients over: start its Samba"))
        }
        false => {
            finding(Cost::Nothing, format!("node {id} is a standby: it takes over when its Samba is started"))
        }
    })
}

/// The findings that a node reports, plus findings about its lag, sync time and free space. `newest` is the
/// highest applied index of any node.
fn findings_about(node: &NodeStatus, newest: u64, disk_sync_max: Duration) -> Vec<Finding> {
    let id = node.node_id;
    let Some(report) = node.report.as_ref().filter(|_| has_reported(node)) else {
        return vec![finding(Cost::Vote, why_unreported(node))];
    };
    let named = |found: &Finding| finding(cost(found), format!("node {id}: {}", found.text));
    let mut findings: Vec<_> = report.findings.iter().map(named).collect();
    if !report.is_recovering && newest - report.applied_index.unwrap_or_default() > BEHIND_MAX {
        let text = format!("node {id} is still catching up: wait before you stop another node");
        findings.push(finding(Cost::Vote, text));
    }
    let sync = Duration::from_micros(node.sync_us);
    if sync > disk_sync_max / 2 {
        let text = format!(
            "the disk of node {id} is slow: a sync of the log took {} ms, and disk_sync_max_ms is {}; every durable open waits for such syncs",
            sync.as_millis(),
            disk_sync_max.as_millis()
        );
        findings.push(finding(Cost::Attention, text));
    }
    if report.disk_bytes != 0 && report.disk_free_bytes < DISK_FREE_MIN {
        let text = format!(
            "node {id} has only {} MiB left for its data directory: on a full disk, new opens are not durable",
            report.disk_free_bytes >> 20
        );
        findings.push(finding(Cost::Attention, text));
    }
    findings
}

fn why_unreported(node: &NodeStatus) -> String {
    let id = node.node_id;
    let since = match (&node.refusal_reason, node.silent_for_ms) {
        (Some(reason), _) => return format!("node {id} refuses this node: {reason}"),
        _ if node.is_reachable => {
            return format!(
                "the sidecar of node {id} sends heartbeats, but no report: check its load, and that large packets reach it"
            );
        }
        _ if node.is_joining => {
            return format!("node {id} was added, and has not joined: start its sidecar, or remove the node");
        }
        (None, Some(ms)) => format!("has not answered for {}.{} s", ms / 1000, ms % 1000 / 100),
        (None, None) => "has not answered since this one was started".to_owned(),
    };
    format!("the sidecar of node {id} {since}: check that its machine is up and the port is reachable")
}

/// The two file servers whose clocks differ most, if they differ too much. Both can still take over.
fn clocks_apart(nodes: &[NodeStatus]) -> Option<Finding> {
    let servers = || nodes.iter().filter(|node| has_reported(node) && is_file_server(node));
    let behind = servers().min_by_key(|node| node.clock_ahead_ms)?;
    let ahead = servers().max_by_key(|node| node.clock_ahead_ms)?;
    let apart_ms = ahead.clock_ahead_ms.abs_diff(behind.clock_ahead_ms);
    (apart_ms > CLOCKS_APART_MAX_MS).then(|| {
        let text = format!(
            "the clock of node {} is {} s ahead of that of node {}: synchronise the clocks of the file servers and of the storage (NTP)",
            ahead.node_id,
            apart_ms / 1000,
            behind.node_id
        );
        finding(Cost::Protection, text)
    })
}
