//! The verdict: whether handles are protected, how many nodes may fail, and what each node can do.
//!
//! Only this crate computes the verdict, as a pure function of the nodes' reports. `status`, `doctor`, the
//! check before a drain, `/readyz`, gRPC health, the metrics and `holdfast ui` all show its result.
//!
//! A file server counts as able to take over only if every step of a takeover has recently succeeded on it
//! (see `steps`). A node without a current report never counts as able to take over.
//!
//! A *finding* describes a failed step or another problem, and its `Cost` says what the problem impairs.
//! *Facts* are values that must be equal on all nodes (see [`facts`]).

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

mod draft;
pub mod drain;
pub mod facts;
mod steps;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use proto::pb::ops::v1::{Condition, Cost, Finding, NodeStatus, TakeoverStep};
use support::health_warning::Topic;

use self::draft::Draft;
use self::facts::Difference;
pub use self::steps::StepResult;

/// The status warns if the data directory has less free space than this. The Raft log can take about 300 MiB
/// while a peer lags behind, and the stored copies of a large replicated state take another 128 MiB.
const DISK_FREE_MIN: u64 = 512 * 1024 * 1024;

/// The maximum number of log entries by which a node may lag behind. A node that lags further counts as still
/// catching up, and therefore as unable to help with commits. Healthy nodes stay within this limit even under
/// load.
const BEHIND_MAX: u64 = 10_000;

/// A node whose median response time reaches this value is reported as slow. Normal times are 1 to 5 ms.
const SLOW_RESPONSE_MS: u64 = 250;

/// The maximum tolerated difference between the clocks of two file servers. With a larger difference, a
/// file's change time can lie in the future for one of them. When a client reclaims a handle there, the
/// server may then fail to notice that another program has modified the file.
const CLOCKS_APART_MAX_MS: u64 = 2_000;

/// How long a successful takeover by a standby node counts as proof that the standby can take over: 30 days.
/// During this time, the status does not warn that a takeover by this standby is unverified.
const DRILL_COUNTS_FOR_MS: u64 = 30 * 24 * 3_600_000;

/// The information about the cluster that one node has collected. It is the input of `Verdict::of`.
#[derive(Debug, Default)]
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
    /// The result of [`facts::compare`] for these reports.
    pub differences: &'a [Difference],
    /// Whether some nodes have yet to reread `smb.conf`, so that differences between the nodes' shares may be
    /// temporary.
    pub awaits_readings: bool,
    /// The public addresses that are not assigned to any node.
    pub free_addresses: Vec<String>,
    /// The time of day, in ms since 1970.
    pub unix_ms: u64,
}

/// The verdict on a cluster.
#[derive(Debug)]
pub struct Verdict {
    /// Whether this node reaches a leader with a quorum.
    pub has_quorum: bool,
    /// The overall state of the cluster, which says what would happen if a node failed now.
    pub condition: Condition,
    /// See `StatusResponse.failure_tolerance`.
    pub failure_tolerance: u32,
    /// The shares in `relaxed` mode. In these shares, a failover loses any handle with unsynced changes.
    pub relaxed_shares: BTreeSet<String>,
    /// All findings, sorted so that a cause comes before its consequences.
    pub findings: Vec<Finding>,
    /// Whether a node needs a running `smbd` to take over. If not, a cluster manager may start `smbd` during
    /// the failover.
    needs_smbd: bool,
    /// The nodes, each with the verdict on it.
    pub nodes: Vec<NodeStatus>,
}

impl Verdict {
    /// Judges the cluster and each node.
    pub fn of(mut evidence: Evidence<'_>) -> Self {
        let mut nodes = std::mem::take(&mut evidence.nodes);
        let has_quorum = evidence.has_quorum;
        let moves_addresses =
            !evidence.free_addresses.is_empty() || nodes.iter().any(|node| !node.public_addresses.is_empty());
        // Decide whether a node needs a running `smbd` to count as able to take over. A running `smbd` is
        // unnecessary if a cluster manager such as Pacemaker may start `smbd` during the failover. In three
        // cases we assume that no cluster manager will do so: Holdfast moves the public addresses itself, all
        // nodes are active, or no `smbd` runs anywhere.
        let needs_smbd = moves_addresses || evidence.are_all_active || !nodes.iter().any(|node| node.up);
        let mut all = draft::merged(gather(&mut nodes, &evidence, needs_smbd));
        for node in &mut nodes {
            judge_node(node, has_quorum, &all);
            node.can_take_over &= (node.up || !needs_smbd) && !node.is_unhealthy;
        }
        // A node that is up but has sent no report may still be serving clients. It counts as serving, but
        // keeps the cluster from counting as protected.
        let is_silent = |node: &NodeStatus| node.up && !has_reported(node);
        let serves =
            nodes.iter().any(|node| node.up && node.drain.is_none() && (node.is_ready || is_silent(node)));
        let reports = nodes.iter().filter_map(|node| node.report.as_ref());
        let relaxed_shares = reports.flat_map(|report| report.relaxed_shares.iter().cloned()).collect();
        let is_out = |node: &NodeStatus| is_out_of_service(node, moves_addresses);
        let counts = |found: &&Finding| endangers_handles(found, &nodes, moves_addresses);
        steps::drop_consequences(&mut all, counts);
        steps::explain(evidence.differences, &mut all);
        let would_fail = all.iter().filter(counts).any(|found| !Topic::Unverified.is_of(found));
        let is_sound = has_quorum && !all.iter().any(|found| counts(&found)) && !nodes.iter().any(is_silent);
        let failure_tolerance = if is_sound { tolerance(&nodes, &mut all) } else { 0 };
        let is_unproved = |found: &Finding| {
            let is_of_spare = || nodes.iter().any(|node| concerns(found, node) && !is_out(node));
            Topic::Standby.is_of(found) || (Topic::Untried.is_of(found) && is_of_spare())
        };
        let condition = match () {
            () if !has_quorum || !serves => Condition::NotServing,
            () if would_fail => Condition::WouldFail,
            () if is_sound && failure_tolerance == 0 => Condition::NoSpare,
            () if !is_sound || all.iter().any(is_unproved) => Condition::Unverified,
            () => Condition::Protected,
        };
        steps::sort_by_cause(&mut all);
        for node in &mut nodes {
            finish_node(node, &all);
        }
        let mut verdict = Self {
            has_quorum,
            condition,
            failure_tolerance,
            relaxed_shares,
            findings: all,
            needs_smbd,
            nodes,
        };
        for index in 0..verdict.nodes.len() {
            verdict.nodes[index].admits_clients =
                verdict.admits_no_clients_because(verdict.nodes[index].node_id).is_none();
        }
        verdict
    }

    /// Whether a node could serve clients, regardless of whether it is drained. Findings about reachability,
    /// winbindd and shares are ignored, because remediation evaluates those probes itself.
    pub fn could_serve(&self, node: &NodeStatus) -> bool {
        let is_obstacle = |found: &Finding| {
            let is_compared =
                [Topic::Reach, Topic::Winbindd, Topic::Share].iter().any(|topic| topic.is_of(found));
            (cost(found) >= Cost::Service && !is_compared) || Topic::Unverified.is_of(found)
        };
        // A standby cannot take over a replicated volume, such as DRBD, while its replica is outdated.
        let lacks_replica = self.has(node, Topic::Standby) && has_failed(node, TakeoverStep::Fence);
        has_reported(node)
            && (node.up || !self.needs_smbd)
            && !lacks_replica
            && !self.findings.iter().any(|found| concerns(found, node) && is_obstacle(found))
    }

    fn has(&self, node: &NodeStatus, topic: Topic) -> bool {
        self.findings.iter().any(|found| concerns(found, node) && topic.is_of(found))
    }

    /// Whether `node` is the last choice for an unassigned public address. Such a node should take the
    /// address only if no other node takes it.
    pub fn is_last_resort(&self, node: &NodeStatus) -> bool {
        let is_worse = !node.can_take_over && self.nodes.iter().any(|other| other.up && other.can_take_over);
        !node.up || node.is_unhealthy || is_worse || self.has(node, Topic::Unverified)
    }

    /// Returns the ids of the nodes that are fit to take over clients. To be fit, a node must also be able to
    /// fence the node that currently serves those clients.
    pub fn able(&self) -> impl Iterator<Item = u64> {
        let is_able = |node: &&NodeStatus| {
            node.is_ready
                && is_file_server(node)
                && !self.is_last_resort(node)
                && !self.has(node, Topic::Mount)
                && !has_failed(node, TakeoverStep::Fence)
        };
        self.nodes.iter().filter(is_able).map(|node| node.node_id)
    }

    /// The findings that need an operator's attention.
    pub fn warnings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|found| cost(found) != Cost::Nothing)
    }

    /// See `StatusResponse.is_protected`.
    pub fn is_protected(&self) -> bool {
        self.condition == Condition::Protected && self.relaxed_shares.is_empty() && !self.has_exceptions()
    }

    /// Whether individual shares or handles would not survive a failover, even if the rest of the cluster is
    /// protected.
    fn has_exceptions(&self) -> bool {
        self.findings.iter().any(|found| Topic::LocalShare.is_of(found) || Topic::Handle.is_of(found))
    }

    /// The verdict in one sentence.
    pub fn summary(&self) -> String {
        let shares: Vec<_> = self.relaxed_shares.iter().map(String::as_str).collect();
        self.sentence(&format!(" ({})", shares.join(", ")))
    }

    /// Like [`Self::summary`], but without share names, for readers who are not allowed to see them.
    pub fn public_summary(&self) -> String {
        self.sentence("")
    }

    fn sentence(&self, relaxed_shares: &str) -> String {
        let failures = match self.failure_tolerance {
            1 => "one more node may fail".to_owned(),
            more => format!("{more} more nodes may fail"),
        };
        let verdict = match self.condition {
            Condition::NotServing if !self.has_quorum => "NOT SERVING: the cluster has no quorum.",
            Condition::NotServing => "NOT SERVING: no node can serve clients.",
            Condition::WouldFail => "Serving, but A FAILOVER WOULD FAIL.",
            Condition::Unverified | Condition::Unspecified => "Serving, but a failover is unverified.",
            Condition::NoSpare => "Serving, but without a spare: no more node may fail.",
            Condition::Protected if self.is_protected() => {
                &format!("Every durable handle is protected: {failures}.")
            }
            Condition::Protected if self.relaxed_shares.is_empty() => {
                &format!("Durable handles are protected, except those that the warnings name: {failures}.")
            }
            Condition::Protected => &format!(
                "Durable handles are protected except while they are new or dirty, in shares without write-through{relaxed_shares}: {failures}."
            ),
        };
        let unhealthy = self.nodes.iter().filter(|node| node.is_unhealthy);
        unhealthy.fold(verdict.to_owned(), |text, node| format!("{text} Node {} is unhealthy.", node.node_id))
    }

    /// Explains why no new clients should be sent to a node. The text contains no names of shares or files.
    ///
    /// A node may be able to take over and still admit no clients. For example, a spare node can take over,
    /// but refuses clients while other nodes serve the shares.
    pub fn admits_no_clients_because(&self, node_id: u64) -> Option<&'static str> {
        let Some(node) = self.nodes.iter().find(|node| node.node_id == node_id) else {
            return Some("this node is not a member of the cluster");
        };
        let is_spare = !node.serves_shares
            && node.public_addresses.is_empty()
            && self.nodes.iter().any(|other| other.serves_shares && other.up && other.drain.is_none());
        Some(match () {
            () if !self.has_quorum => "no leader with a quorum is reachable",
            () if node.drain.is_some() => "this node is drained",
            () if !node.is_ready && node.votes => {
                "this node cannot serve clients; `holdfast status` says why"
            }
            () if !node.is_ready => "this node cannot commit; `holdfast status` says why",
            () if !node.up => "no SMB service runs on this node",
            () if is_spare => "other nodes serve the shares",
            () => return None,
        })
    }
}

/// The name of a condition in JSON and in metrics, such as `no-spare`.
pub fn condition_name(condition: Condition) -> String {
    condition.as_str_name().trim_start_matches("CONDITION_").to_lowercase().replace('_', "-")
}

/// Whether `node` has no clients and will get no new ones. An unhealthy node qualifies only if Holdfast moves
/// the public addresses, because Holdfast has no other way to keep clients away from that node. If the node
/// was drained manually, we trust the operator to keep clients away.
fn is_out_of_service(node: &NodeStatus, moves_addresses: bool) -> bool {
    let is_empty = node.opens == 0 && (node.drain.is_some() || node.public_addresses.is_empty());
    is_empty && if node.is_unhealthy { moves_addresses } else { node.drain.is_some() }
}

/// Whether a finding means that the cluster is not protected. A problem with serving clients is harmless if
/// it concerns only nodes that are out of service.
fn endangers_handles(found: &Finding, nodes: &[NodeStatus], moves_addresses: bool) -> bool {
    let is_of_service = ![TakeoverStep::Commit, TakeoverStep::Fence, TakeoverStep::Unspecified]
        .contains(&found.step())
        && !Topic::Smbd.is_of(found)
        && !Topic::Clusterd.is_of(found);
    let mut concerned = nodes.iter().filter(|node| concerns(found, node));
    let is_harmless = concerned.all(|node| is_out_of_service(node, moves_addresses))
        && (is_of_service || Topic::Unverified.is_of(found));
    matches!(cost(found), Cost::Protection | Cost::Service) && !is_harmless
}

/// Fills in the fields of a node that depend on the final list of findings.
fn finish_node(node: &mut NodeStatus, all: &[Finding]) {
    let own = all.iter().filter(|found| concerns(found, node) && cost(found) >= Cost::Protection);
    node.obstacles = own.map(|found| found.text.clone()).collect();
    node.can_take_over &= node.obstacles.is_empty();
    node.is_ready &= !node.is_unhealthy;
}

/// Collects the findings for the whole cluster, and stores the result of each takeover step in each node's
/// `steps`.
fn gather(nodes: &mut [NodeStatus], evidence: &Evidence<'_>, needs_smbd: bool) -> Vec<Draft> {
    let mut all = Vec::from_iter((!evidence.has_quorum).then(|| Draft::complete(without_quorum(nodes))));
    let newest =
        nodes.iter().filter_map(|node| node.report.as_ref()?.applied_index).max().unwrap_or_default();
    for node in &*nodes {
        all.extend(findings_about(node, newest, evidence.disk_sync_max));
    }
    steps::add_unreached(nodes, &mut all);
    steps::add_differences(nodes, evidence, &mut all);
    for node in nodes.iter_mut() {
        node.steps = steps::results(node, &all);
        let is_own_standby = |found: &Finding| concerns(found, node) && Topic::Standby.is_of(found);
        let standby = all.extract_if(.., |draft| is_own_standby(&draft.finding)).last();
        let unproved =
            why_unproved(node, standby.map(|draft| draft.finding.text), needs_smbd, evidence.unix_ms);
        all.extend(unproved.map(|found| Draft::about(node.node_id, found)));
        all.extend(why_drained(node).map(|found| Draft::naming(node.node_id, found)));
        all.extend(about_remediation(node));
    }
    // A standby does not have the storage mounted. So if every file server is a standby, the storage may be
    // mounted nowhere. Warn about each standby then, even if it has recently taken over successfully.
    let standbys = Vec::from_iter(all.iter_mut().filter(|draft| Topic::Standby.is_of(&draft.finding)));
    if standbys.len() == nodes.iter().filter(|node| is_file_server(node)).count() {
        standbys.into_iter().for_each(|draft| draft.finding.set_cost(Cost::Attention));
    }
    all.extend(clocks_apart(nodes).map(Draft::complete));
    if !evidence.free_addresses.is_empty() && nodes.iter().any(|node| node.up && node.drain.is_none()) {
        let free = evidence.free_addresses.join(", ");
        let text = format!("clients cannot connect to {free}: no node has taken this public address");
        all.push(Draft::complete(Topic::Addresses.finding(Cost::Attention, text)));
    }
    all
}

fn concerns(found: &Finding, node: &NodeStatus) -> bool {
    found.node_ids.contains(&node.node_id)
}

fn has_failed(node: &NodeStatus, step: TakeoverStep) -> bool {
    node.steps.iter().any(|proof| proof.step() == step && StepResult::of(proof) == StepResult::Failed)
}

/// The severity of a finding. An unknown value from a newer release is treated as `Cost::Protection`, which
/// means that handles are not protected.
fn cost(finding: &Finding) -> Cost {
    match finding.cost() {
        Cost::Unspecified => Cost::Protection,
        known => known,
    }
}

fn has_reported(node: &NodeStatus) -> bool {
    node.is_reachable && node.refusal_reason.is_none() && node.report.is_some()
}

/// Whether the node has an SMB service, running or not, and is not drained.
fn is_file_server(node: &NodeStatus) -> bool {
    node.drain.is_none() && (node.up || node.report.as_ref().is_some_and(|report| report.has_samba))
}

fn judge_node(node: &mut NodeStatus, has_quorum: bool, all: &[Finding]) {
    let obstacles =
        Vec::from_iter(all.iter().filter(|found| concerns(found, node) && cost(found) >= Cost::Protection));
    let costs = |wanted| obstacles.iter().any(|found| cost(found) == wanted);
    let can_commit = has_reported(node) && !costs(Cost::Vote);
    node.votes =
        can_commit && !node.is_joining && node.report.as_ref().is_some_and(|report| !report.is_learner);
    // Readiness does not depend on whether the cluster has a spare node. If it did, one failure could make a
    // load balancer take all remaining nodes out of service.
    node.is_ready = has_quorum && can_commit && !costs(Cost::Service);
    node.can_take_over = node.is_ready && obstacles.is_empty() && is_file_server(node);
}

/// How many votes a quorum needs.
pub fn majority(nodes: &[NodeStatus]) -> usize {
    nodes.iter().filter(|node| !node.is_joining).count() / 2 + 1
}

/// Returns how many nodes may fail at once, no matter which nodes they are. After that many failures, the
/// cluster still has a quorum and at least one file server.
fn tolerance(nodes: &[NodeStatus], findings: &mut Vec<Finding>) -> u32 {
    let spare = nodes.iter().filter(|node| node.votes).count().saturating_sub(majority(nodes));
    let servers: Vec<_> = nodes.iter().filter(|node| node.can_take_over).collect();
    let tolerance = match servers[..] {
        // Without any SMB service there is no handle to lose.
        [] if !nodes.iter().any(|node| node.up || node.drain.is_some() || is_file_server(node)) => spare,
        [alone] if spare > 0 => {
            let id = alone.node_id;
            let text =
                format!("no node can take over from node {id}: if it fails, its clients lose their handles");
            // Only one node can serve clients, so there is no spare. Report this as a warning only if it has
            // no obvious explanation. Report it as a note if some node is drained, cannot vote, or is a file
            // server without a running `smbd`.
            let is_plain = nodes
                .iter()
                .all(|node| node.votes && node.drain.is_none() && is_file_server(node) == node.up);
            findings.push(Topic::Spare.finding(if is_plain { Cost::Attention } else { Cost::Nothing }, text));
            0
        }
        _ => spare.min(servers.len().saturating_sub(1)),
    };
    u32::try_from(tolerance).unwrap_or(u32::MAX)
}

fn without_quorum(nodes: &[NodeStatus]) -> Finding {
    let silent = nodes.iter().filter(|node| !node.is_reachable).count();
    let others = nodes.len() - 1;
    let text = format!(
        "no leader with a quorum is reachable ({silent} of {others} other nodes are unreachable): no handle is granted, and the data here may be stale; the service resumes by itself when a majority is back, which can take a minute"
    );
    Topic::Quorum.finding(Cost::Service, text)
}

/// Returns a finding that explains why a takeover step has not been verified on `node`, or `None` if no
/// explanation is needed. `standby` is `Some` if the node lacks the storage of a share, and then holds the
/// message that says so.
fn why_unproved(
    node: &NodeStatus,
    standby: Option<String>,
    needs_smbd: bool,
    unix_ms: u64,
) -> Option<Finding> {
    if !node.steps.iter().any(|proof| StepResult::of(proof) == StepResult::Unverified) {
        return None;
    }
    let standby = match standby {
        None if node.up && node.report.as_ref()?.proofs.is_empty() => {
            "its release does not rehearse".to_owned()
        }
        None if node.up
            && node.steps.iter().any(|proof| proof.faults > 0 && proof.step() <= TakeoverStep::Share) =>
        {
            return None;
        }
        None if node.up => {
            let text = "it has not rehearsed a takeover yet: if that lasts, see `journalctl -u holdfast`";
            return Some(Topic::Unverified.finding(Cost::Protection, text));
        }
        _ if node.drain.is_some() => return None,
        None if needs_smbd => {
            let text = "it cannot take clients over, because no smbd is connected to its sidecar: see `systemctl status smbd`";
            return Some(Topic::Stopped.finding(Cost::Attention, text));
        }
        standby => standby.unwrap_or_else(|| "its smbd is stopped".to_owned()),
    };
    let is_recent = node.took_over_unix_ms.is_some_and(|at| unix_ms.saturating_sub(at) < DRILL_COUNTS_FOR_MS);
    let date =
        node.took_over_unix_ms.and_then(|at| chrono::DateTime::from_timestamp_millis(at.cast_signed()));
    let last = date.map_or("is not known to have worked".to_owned(), |time| {
        format!("last worked on {}", time.date_naive())
    });
    let text =
        format!("{standby}, so it counts as a standby, whose takeover {last}: `holdfast drill` proves it");
    Some(Topic::Standby.finding(if is_recent { Cost::Nothing } else { Cost::Attention }, text))
}

fn why_drained(node: &NodeStatus) -> Option<Finding> {
    let id = node.node_id;
    let text = format!("node {id} is drained: it gets no clients until `holdfast nodes undrain {id}`");
    (node.drain.is_some() && !node.is_unhealthy).then(|| Topic::Drained.finding(Cost::Nothing, text))
}

/// Describes what Holdfast has done about an unhealthy node, and any further step that has been postponed.
/// The underlying fault is reported separately.
fn about_remediation(node: &NodeStatus) -> Vec<Draft> {
    let id = node.node_id;
    let done = proto::convert::remediation_step(node.remedy()).map(|step| {
        let reason = &node.remedy_reason;
        format!("node {id} gets no clients until it has been healthy for a while. Holdfast has taken the step \"{step}\", because {reason}")
    });
    let note = |text: String| Topic::Remediation.finding(Cost::Nothing, text);
    let held_back = (!node.held_back.is_empty()).then(|| Draft::about(id, note(node.held_back.clone())));
    done.map(|text| Draft::naming(id, note(text))).into_iter().chain(held_back).collect()
}

/// The findings that a node reports, plus findings about its lag, sync time and free space. `newest` is the
/// highest applied index of any node.
fn findings_about(node: &NodeStatus, newest: u64, disk_sync_max: Duration) -> Vec<Draft> {
    let id = node.node_id;
    let Some(report) = node.report.as_ref().filter(|_| has_reported(node)) else {
        let is_planned = node.drain.is_some() && !node.is_unhealthy && !node.is_reachable;
        let cost = if is_planned { Cost::Nothing } else { Cost::Vote };
        return vec![Draft::naming(id, Topic::Sidecar.finding(cost, why_unreported(node)))];
    };
    let mut reported = Vec::from_iter(report.findings.iter().map(|found| Topic::Sidecar.mark(found.clone())));
    // If a drain has stopped the node's Samba, winbindd and Samba's registry are not expected to answer, so
    // drop the findings about them.
    if !node.up && reported.iter().any(|found| Topic::Clusterd.is_of(found) && cost(found) == Cost::Nothing) {
        reported.retain(|found| !Topic::SmbConf.is_of(found) && !Topic::Winbindd.is_of(found));
    }
    let mut findings = Vec::new();
    if !report.is_recovering && newest - report.applied_index.unwrap_or_default() > BEHIND_MAX {
        let text = format!("node {id} is still catching up: wait before you stop another node");
        findings.push(Topic::Commit.finding(Cost::Vote, text));
    }
    if node.response_ms >= SLOW_RESPONSE_MS {
        let text = format!(
            "node {id} takes {} ms to answer this node, which can delay all clients: check the load and the network of both, and drain the slow one",
            node.response_ms
        );
        findings.push(Topic::Slow.finding(Cost::Attention, text));
    }
    let sync = Duration::from_micros(node.sync_us);
    if sync > disk_sync_max / 2 {
        let text = format!(
            "the disk of node {id} is slow: a sync of the log took {} ms, and disk_sync_max_ms is {}; every durable open waits for such syncs",
            sync.as_millis(),
            disk_sync_max.as_millis()
        );
        findings.push(Topic::Disk.finding(Cost::Attention, text));
    }
    if report.disk_bytes != 0 && report.disk_free_bytes < DISK_FREE_MIN {
        let text = format!(
            "node {id} has only {} MiB left for its data directory: on a full disk, new opens are not durable",
            report.disk_free_bytes >> 20
        );
        findings.push(Topic::Disk.finding(Cost::Attention, text));
    }
    let reported = reported.into_iter().map(|found| Draft::about(id, found));
    reported.chain(findings.into_iter().map(|found| Draft::naming(id, found))).collect()
}

fn why_unreported(node: &NodeStatus) -> String {
    let id = node.node_id;
    let since = match (&node.refusal_reason, node.silent_for_ms) {
        (Some(reason), _) => return format!("node {id} refuses this node: {reason}"),
        _ if node.is_reachable => {
            return format!(
                "the sidecar of node {id} sends heartbeats, but no report: check that the firewall admits TCP to {}, then its load and the MTU",
                node.address
            );
        }
        _ if node.is_joining => {
            return format!(
                "node {id} was added, and has not joined: run `holdfast join` or start the sidecar there, or remove the node"
            );
        }
        (None, Some(ms)) => format!("has not answered for {}.{} s", ms / 1000, ms % 1000 / 100),
        (None, None) => "has not answered since this one was started".to_owned(),
    };
    format!("the sidecar of node {id} {since}: check that its machine is up and the port is reachable")
}

/// Warns if the clocks of two file servers are too far apart. This does not keep either from taking over.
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
        Topic::Clock.finding(Cost::Attention, text)
    })
}
