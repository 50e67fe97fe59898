//! The one rule for what a node is fit for. Readiness, remediation, the public addresses, `clusterd` and the
//! outlook of the shares all read its result.

use std::ops::Deref;
use std::time::Duration;

use proto::pb::ops::v1::{CheckResult, Finding, NodeStatus, Obligation, Standing};

use crate::evidence::Evidence;
use crate::node::Node;
use crate::obligations::{self, Cells, Row};
use crate::probe::ProbeResult;
use crate::topic::Topic;

/// What a node is fit for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// See `NodeStatus.votes`.
    pub votes: bool,
    /// See `NodeStatus.is_ready`.
    pub is_ready: bool,
    /// See `NodeStatus.can_take_over`.
    pub can_take_over: bool,
    /// Whether it could serve clients, even if it is drained now. The obligations that remediation compares
    /// by itself are ignored.
    pub could_serve: bool,
    /// Whether it gets the storage, or starts its `smbd`, only when it takes over.
    pub is_standby: bool,
    /// Whether it should take a free public address only if no other node does.
    pub is_last_resort: bool,
    /// Whether clients may be moved there. For that, it must also be able to fence their present node.
    pub may_get_clients: bool,
    /// Whether a probe shows that it fails clients, and not because it is full.
    pub fails_clients: bool,
    /// Whether some of its clients may be failing, so that their requests have to be counted.
    pub may_fail_clients: bool,
    /// Why no new clients should be sent there. The text has no names of shares or files.
    ///
    /// A node may be able to take over and still admit no clients. For example, a spare refuses clients while
    /// other nodes serve the shares.
    pub admits_no_clients_because: Option<&'static str>,
    /// Whether it is a file server to which clients may go.
    pub(crate) is_in_service: bool,
    /// Whether it would accept the clients of a dead node, whether or not it could then serve them.
    pub(crate) is_available: bool,
}

/// A node with the verdict on it.
#[derive(Clone, Debug, Default)]
pub struct Judged {
    /// What was known of it.
    pub node: Node,
    /// What it is fit for.
    pub fitness: Fitness,
    /// Its worst standing in any share that counts.
    pub(crate) cells: Cells,
    /// See `NodeStatus.obstacles`.
    pub(crate) obstacles: Vec<String>,
}

impl Deref for Judged {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

/// Judges each node by its column of the table.
pub(crate) fn judge(evidence: &Evidence<'_>, rows: &[Row<'_>], findings: &[Finding]) -> Vec<Judged> {
    let mut all =
        Vec::from_iter((0..evidence.nodes.len()).map(|index| by_itself(evidence, rows, findings, index)));
    let can_any_take_over = all.iter().any(|other| other.up && other.fitness.can_take_over);
    for Judged { node, fitness, cells, .. } in &mut all {
        let is_worse = !fitness.can_take_over && can_any_take_over;
        fitness.is_last_resort = !node.up || node.is_unhealthy || is_worse || cells.has_unproved();
        fitness.may_get_clients = fitness.is_ready
            && !node.is_remote
            && node.is_file_server()
            && !fitness.is_last_resort
            && !cells.refutes(&[Obligation::Storage, Obligation::Fence]);
        fitness.admits_no_clients_because = refusal(evidence, node, fitness);
    }
    all
}

/// The part of a node's fitness that does not depend on the fitness of the others.
fn by_itself(evidence: &Evidence<'_>, rows: &[Row<'_>], findings: &[Finding], index: usize) -> Judged {
    let node = &evidence.nodes[index];
    let mut own = Vec::from_iter(rows.iter().filter(|row| row.site == node.site()));
    if own.is_empty() {
        own.extend(rows);
    }
    // A share that works nowhere, or is local, is no reason to prefer another node.
    let mut decisive =
        Vec::from_iter(own.iter().filter(|row| !row.is_broken && !row.is_absent && !row.is_local));
    if decisive.is_empty() {
        decisive.extend(&own);
    }
    let cells = decisive.iter().fold(Cells::default(), |worst, row| worst.or_worse(row.cells[index]));
    let can_commit = node.has_reported() && !cells.refutes(&[Obligation::Commit]);
    let has_smbd = node.up || !evidence.needs_smbd();
    // Readiness does not depend on whether the cluster has a spare node. If it did, one failure could make a
    // load balancer take all remaining nodes out of service.
    let is_ready = evidence.has_quorum
        && can_commit
        && obligations::has_started(node)
        && !cells.refutes(obligations::TO_BE_READY)
        && !own.iter().all(|row| row.cells[index].refutes(&[Obligation::Share]))
        && !node.is_unhealthy;
    let is_standby = node.opens == 0
        && !node.serves_shares
        && findings.iter().any(|found| node.is_concerned_by(found) && Topic::Standby.is_of(found));
    // A standby cannot take over a replicated volume, such as DRBD, while its replica is outdated.
    let lacks_replica = is_standby && cells.refutes(&[Obligation::Fence]);
    let probes = node.report.iter().flat_map(|report| &report.checks);
    let probes = probes.filter_map(|probe| ProbeResult::of_report(probe, Duration::ZERO));
    let faults = Vec::from_iter(probes.filter(ProbeResult::is_fault));
    let fitness = Fitness {
        votes: can_commit
            && !node.is_joining
            && node.report.as_ref().is_some_and(|report| !report.is_learner),
        is_ready,
        can_take_over: is_ready
            && !node.is_remote
            && node.is_file_server()
            && has_smbd
            && cells.worst(obligations::ALL) < Standing::Unproved,
        could_serve: can_commit
            && has_smbd
            && !lacks_replica
            && !cells.refutes(&[Obligation::Service])
            && !cells.has_unproved(),
        is_standby,
        fails_clients: faults.iter().any(|fault| fault.result != CheckResult::Overloaded),
        may_fail_clients: faults.iter().any(|fault| fault.has_worked) || cells.refutes(obligations::TO_SERVE),
        is_in_service: node.has_reported()
            && (node.up || node.has_samba())
            && !node.is_out_of_service(evidence.steers_clients()),
        is_available: can_commit && node.is_file_server() && !node.is_unhealthy && has_smbd,
        ..Fitness::default()
    };
    Judged { node: node.clone(), fitness, cells, obstacles: Vec::new() }
}

fn refusal(evidence: &Evidence<'_>, node: &Node, fitness: &Fitness) -> Option<&'static str> {
    let has_share = evidence.placements.values().any(|placement| placement.site.0 == node.node_id);
    let is_serving =
        |other: &Node| other.serves_shares && !other.is_remote && other.up && other.drain.is_none();
    let is_spare = !node.is_remote
        && !node.serves_shares
        && node.public_addresses.is_empty()
        && evidence.nodes.iter().any(is_serving);
    Some(match () {
        () if !evidence.has_quorum => "no leader with a quorum is reachable",
        () if node.drain.is_some() => "this node is drained",
        () if !fitness.is_ready && fitness.votes => {
            "this node cannot serve clients; `holdfast status` says why"
        }
        () if !fitness.is_ready => "this node cannot commit; `holdfast status` says why",
        () if !node.up => "no SMB service runs on this node",
        () if node.is_remote && !has_share => "this node has only delayed copies",
        () if is_spare => "other nodes serve the shares",
        () => return None,
    })
}

impl From<Judged> for NodeStatus {
    fn from(Judged { node, fitness, cells, obstacles }: Judged) -> Self {
        Self {
            votes: fitness.votes,
            is_ready: fitness.is_ready,
            can_take_over: fitness.can_take_over,
            admits_clients: fitness.admits_no_clients_because.is_none(),
            obligations: cells.listed(&node),
            obstacles,
            node_id: node.node_id,
            name: node.name,
            address: node.address,
            is_joining: node.is_joining,
            incarnation: node.incarnation,
            up: node.up,
            down_since_ms: node.down_since_ms,
            opens: node.opens,
            serves_shares: node.serves_shares,
            shares_databases: node.shares_databases,
            public_addresses: node.public_addresses,
            is_remote: node.is_remote,
            drain: node.drain,
            is_stopped: node.is_stopped,
            is_unhealthy: node.is_unhealthy,
            remedy: node.remedy.into(),
            remedy_reason: node.remedy_reason,
            held_back: node.held_back,
            reclaimed: node.reclaimed,
            took_over_unix_ms: node.took_over_unix_ms,
            lost_handles_unix_ms: node.lost_handles_unix_ms,
            is_reachable: node.is_reachable,
            silent_for_ms: node.silent_for_ms,
            sync_us: node.sync_us,
            refusal_reason: node.refusal_reason,
            response_ms: node.response_ms,
            clock_ahead_ms: node.clock_ahead_ms,
            report: node.report,
        }
    }
}
