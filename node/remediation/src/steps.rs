//! Chooses the steps that would help a node's clients. The module `holds` decides whether a step may be taken
//! now.

use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

use health::probe::{CheckResult, Probe, ProbeResult};
use statedb::{InForce, Node, NodeId, Step, StorageState};

use crate::comparison::{Comparison, compare, does_better};
use crate::view::{Cluster, Report};

/// How long a node must have refused new clients before it is drained. The wait is long because a drain also
/// disturbs the clients that are already connected.
const NEWCOMERS_FAIL_FOR: Duration = Duration::from_secs(60);

/// A drain has stalled if no client has left the node for this long.
const DRAIN_STALLS_AFTER: Duration = Duration::from_secs(2);
/// Replaces `DRAIN_STALLS_AFTER` while part of the node's storage still works, so that the clients have time
/// to sync their files.
const PARTIAL_DRAIN_STALLS_AFTER: Duration = Duration::from_secs(30);

/// How long an `smbd` is expected to take to restart, provided that its sidecar is still alive.
const SMBD_RESTARTS_WITHIN: Duration = Duration::from_secs(10);

/// If a node is still alive, its storage must have been failing for this long before we fence the node or
/// remount the storage. Both steps discard buffered writes, so we wait longer than we do before a drain.
const STORAGE_FAILS_FOR: Duration = Duration::from_secs(15);

/// How long a node may take, after its `smbd` has ended, to release a volume that moves between nodes. After
/// that, the node is fenced. We cannot wait much longer, because clients give up after about a minute.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(45);

/// A node is returned to service (`Step::Restore`) only after its failed probe has been working again for
/// this long.
const HEALTHY_FOR: Duration = Duration::from_secs(10);

/// A step that would help.
#[derive(Debug)]
pub(crate) struct Wanted<'a> {
    pub(crate) step: Step,
    /// The fault that calls for the step, if a probe has found one.
    pub(crate) check: Option<&'a ProbeResult>,
    /// How the node compares with the others. It is `None` if the step needs no comparison.
    pub(crate) comparison: Option<Comparison>,
    pub(crate) reason: String,
}

impl<'a> Wanted<'a> {
    pub(crate) fn because(step: Step, reason: impl Into<String>) -> Self {
        Self { step, check: None, comparison: None, reason: reason.into() }
    }

    fn against(step: Step, fault: &'a ProbeResult, comparison: Comparison) -> Self {
        let elsewhere = match comparison {
            Comparison::WorksOn(other) => format!(", and works on node {other}"),
            Comparison::Standby(other) | Comparison::StoppedStandby(other) => {
                format!(", and node {other} is a standby")
            }
            Comparison::Expected
            | Comparison::NeverWorked
            | Comparison::NoBetterNode
            | Comparison::Unconfirmed => String::new(),
        };
        let reason = format!("the probe \"{}\" fails{elsewhere}: {}", fault.probe, fault.reason);
        Self { step, check: Some(fault), comparison: Some(comparison), reason }
    }
}

impl fmt::Display for Wanted<'_> {
    /// Describes the step without its reason, because the reason's text may change with each attempt of the
    /// probe.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the step \"{}\"", self.step)?;
        self.check.map_or(Ok(()), |check| write!(f, " for the failed probe \"{}\"", check.probe))
    }
}

/// Lists the steps that would help, starting with the most drastic. If a step is held back, the next one is
/// considered.
pub(crate) fn wanted<'a>(cluster: &'a Cluster<'a>, id: NodeId) -> Vec<Wanted<'a>> {
    let Some(node) = cluster.state.node(id) else { return Vec::new() };
    let in_force = cluster.state.step_in_force(id);
    let mut wanted = Vec::from_iter(fence_without_release(cluster, id));
    if let Some(report) = cluster.reports.get(&id) {
        let server = Server { cluster, id, node, report, in_force };
        for fault in report.faults() {
            let comparison = compare(cluster, id, report, fault);
            let steps = server.steps_against(fault, comparison);
            wanted.extend(steps.into_iter().map(|step| Wanted::against(step, fault, comparison)));
        }
        wanted.extend(server.free_other_mounts());
        wanted.extend(server.end_stuck_drain());
        wanted.extend(server.restore());
    }
    wanted.sort_by_key(|wanted| Reverse((wanted.step, wanted.comparison)));
    wanted
}

/// Decides whether to fence a node whose `smbd` has ended, but which has not released the storage.
fn fence_without_release<'a>(cluster: &Cluster<'_>, id: NodeId) -> Option<Wanted<'a>> {
    let client = cluster.state.storage(id).filter(|client| client.state == StorageState::Due)?;
    if cluster.silent.contains(&id) {
        // Wait for the grace period. The machine may only have paused, and a fence would discard its buffered
        // writes.
        let grace = Duration::from_millis(cluster.state.fence_terms(id).grace.0);
        return (cluster.ages.of_silence(id) >= grace)
            .then(|| Wanted::because(Step::Fence, "it is down, and its writes may still reach the storage"));
    }
    // The node is still reachable, so its storage may just be slow, and we wait longer before fencing it.
    // Nodes that probe their mounts are left to `step_against_storage_client`.
    let report = cluster.reports.get(&id).filter(|report| !report.has_mounts())?;
    // If remediation itself ended `smbd`, assume that the storage is still faulty, and use the shorter
    // timeout. We cannot verify that assumption: a node without a mount can probe its storage only through
    // `smbd`, which is no longer running.
    let was_ended = cluster
        .state
        .step_in_force(id)
        .is_some_and(|in_force| in_force.step == Step::EndSmbd && in_force.incarnation == client.incarnation);
    let timeout = match (was_ended, report.fence_may_reboot) {
        (true, _) => STORAGE_FAILS_FOR,
        (false, true) => RELEASE_TIMEOUT,
        (false, false) => return None,
    };
    (cluster.ages.of_entry(client.changed_at) >= timeout).then(|| {
        let reason =
            format!("it has not released the storage within {} s after smbd ended", timeout.as_secs());
        Wanted { comparison: Some(storage_elsewhere(cluster, id)), ..Wanted::because(Step::Fence, reason) }
    })
}

/// Looks for another node that has working storage, and could therefore take over the shares of node `id`.
fn storage_elsewhere(cluster: &Cluster<'_>, id: NodeId) -> Comparison {
    let has_storage =
        |report: &Report| !report.faults().any(|fault| fault.probe.is_of_storage() && fault.has_worked);
    let better = cluster.others(id).find(|(other, report)| {
        !cluster.state.is_drained(*other) && report.could_serve && has_storage(report)
    });
    better.map_or(Comparison::NoBetterNode, |(other, _)| Comparison::WorksOn(other))
}

/// A file server that has sent a report.
struct Server<'a> {
    cluster: &'a Cluster<'a>,
    id: NodeId,
    node: &'a Node,
    report: &'a Report,
    in_force: Option<&'a InForce>,
}

impl<'a> Server<'a> {
    fn steps_against(&self, fault: &ProbeResult, comparison: Comparison) -> Vec<Step> {
        let mut steps = Vec::new();
        if [Comparison::Unconfirmed, Comparison::Expected].contains(&comparison) {
            return steps;
        }
        if self.should_cordon() {
            steps.push(Step::Cordon);
        }
        if self.should_move_clients(fault) {
            match comparison {
                Comparison::StoppedStandby(_) if self.has_taken(Step::Yield) => {}
                Comparison::StoppedStandby(_) => steps.push(Step::Yield),
                _ => steps.push(Step::Drain),
            }
        }
        if self.should_end_smbd(fault) {
            steps.push(Step::EndSmbd);
        }
        steps.extend(self.step_against_storage_client(fault));
        steps
    }

    /// Whether to cordon this node, that is, to keep new clients away from it. That is pointless if this node
    /// is the only one that serves some share, because the clients of that share have no other node to go to.
    fn should_cordon(&self) -> bool {
        let serves_shares = self.cluster.state.shares().any(|(_, serving)| serving.node == self.id);
        self.cluster.is_in_service(self.id) && !serves_shares
    }

    fn should_move_clients(&self, fault: &ProbeResult) -> bool {
        if self.node.drained_at.is_some() || !self.cluster.state.is_service_up(self.id) {
            return false;
        }
        match fault.result {
            // Draining an idle node disconnects nobody, and moves its address to a node that can serve new
            // clients.
            _ if self.report.is_idle() => self.may_have_address(),
            // An overloaded server is not broken, and its clients would only overload the next server.
            CheckResult::Overloaded => false,
            _ if self.report.fails_all_clients(fault) => true,
            _ if !fault.demand.is_felt => false,
            CheckResult::Fails | CheckResult::Hangs => true,
            _ => self.report.clients == 0 || fault.has_lasted() >= NEWCOMERS_FAIL_FOR,
        }
    }

    fn may_have_address(&self) -> bool {
        !self.cluster.moves_addresses
            || self.cluster.state.public_addresses().any(|(_, owner)| owner.node == self.id)
    }

    /// Whether `smbd` has to be ended to finish a drain. A drain waits for the clients' writes, which never
    /// complete if the storage has failed.
    fn should_end_smbd(&self, fault: &ProbeResult) -> bool {
        let Some(drain) = self.running_drain() else { return false };
        if !fault.probe.is_of_storage() || !fault.is_outage() {
            return false;
        }
        let is_attached = self.cluster.storage_state(self.id) == Some(StorageState::Attached);
        let serves_some = self.report.clients > 0 && !self.report.fails_all_clients(fault);
        let patience = if serves_some { PARTIAL_DRAIN_STALLS_AFTER } else { DRAIN_STALLS_AFTER };
        let has_stalled = self.cluster.ages.of_drain(drain, self.report.clients) >= patience;
        if self.report.clients == 0 {
            // The drain has moved all SMB clients away, but this node's broken mount may still hold their
            // locks on the shared storage. End `smbd` even though it has no clients, because the mount is
            // then released or fenced.
            let last_move = self.node.remediation.as_ref().and_then(|record| record.last_move);
            let has_moved_clients = last_move.is_some_and(|moved| moved.index == drain);
            return has_moved_clients && is_attached && has_stalled && matches!(fault.probe, Probe::Mount(_));
        }
        // A node that is attached to the storage may have writes in flight, and the other nodes must wait for
        // them. They start to wait only once this node's `smbd` has ended. So if the storage fails for all of
        // its clients anyway, end `smbd` at once instead of waiting for the drain to stall.
        let delays_takeover = is_attached && !serves_some;
        fault.demand.is_in_use && (has_stalled || delays_takeover)
    }

    fn end_stuck_drain(&self) -> Option<Wanted<'a>> {
        self.running_drain().filter(|_| self.report.has_stuck_processes).map(|_| Wanted {
            comparison: Some(storage_elsewhere(self.cluster, self.id)),
            ..Wanted::because(Step::EndSmbd, "its drain cannot end, because killed processes do not exit")
        })
    }

    /// The log index of the node's drain, provided that its `smbd` is running and has not been told to end.
    fn running_drain(&self) -> Option<u64> {
        let is_running = self.cluster.state.is_service_up(self.id) && !self.has_taken(Step::EndSmbd);
        self.node.drained_at.filter(|_| is_running)
    }

    /// Whether `step` is this node's current remediation step, and `smbd` has not restarted since it was
    /// taken.
    fn has_taken(&self, step: Step) -> bool {
        self.in_force.is_some_and(|taken| taken.step == step && taken.incarnation == self.node.incarnation)
    }

    fn step_against_storage_client(&self, fault: &ProbeResult) -> Option<Step> {
        let is_mount = matches!(fault.probe, Probe::Mount(_));
        // If Samba accesses the storage through a VFS module, the node has no mount that we could probe. In
        // that case, take a hanging share as the sign that the storage is unreachable.
        let is_cut_off = !self.report.has_mounts() && fault.result == CheckResult::Hangs;
        if !(is_mount || is_cut_off) || fault.has_lasted() < STORAGE_FAILS_FOR {
            return None;
        }
        // Remount only if the mount returns errors and is not in use. If the mount merely hangs, it may still
        // recover and keep its buffered writes.
        let is_replaceable = fault.result == CheckResult::Fails && !fault.demand.is_in_use;
        match self.cluster.storage_state(self.id)? {
            StorageState::Due => self.has_lost_buffers(fault).then_some(Step::Fence),
            StorageState::Attached | StorageState::Released if is_replaceable && self.in_force.is_some() => {
                Some(Step::Remount)
            }
            _ => None,
        }
    }

    /// Whether a fence may discard what a faulty mount has buffered. Storage that orders writes would take
    /// them from a mount that only hangs, so they get the same grace as those of a silent machine.
    fn has_lost_buffers(&self, fault: &ProbeResult) -> bool {
        let terms = self.cluster.state.fence_terms(self.id);
        !terms.orders_writes
            || fault.result != CheckResult::Hangs
            || fault.has_lasted() >= Duration::from_millis(terms.grace.0)
    }

    /// Fences a node that a failed mount keeps from releasing the storage, if it has another mount that
    /// works. The shares on that mount wait for the release too, so the step helps even if all nodes have the
    /// fault.
    fn free_other_mounts(&self) -> Option<Wanted<'a>> {
        let client = self.node.storage.as_ref().filter(|client| client.state == StorageState::Due)?;
        let mounts = || self.report.checks.iter().filter(|check| matches!(check.probe, Probe::Mount(_)));
        let working = mounts().find(|check| check.works())?;
        // The storage may return in time, and the mount then keeps its buffered writes.
        let has_waited = self.cluster.ages.of_entry(client.changed_at) >= STORAGE_FAILS_FOR;
        let fault = mounts()
            .find(|check| has_waited && check.is_fault() && check.has_lasted() >= STORAGE_FAILS_FOR)
            .filter(|check| self.has_lost_buffers(check))?;
        let reason = format!(
            "the probe \"{}\" fails, and the clients of \"{}\" wait for it",
            fault.probe, working.probe
        );
        Some(Wanted { check: Some(fault), ..Wanted::because(Step::Fence, reason) })
    }

    fn restore(&self) -> Option<Wanted<'a>> {
        // There is nothing to restore if the node is already in service.
        self.in_force?;
        let last_step = self.node.remediation.as_ref().and_then(|record| record.last_step);
        if self.is_needed() {
            Some(Wanted::because(Step::Restore, "no other node can serve clients"))
        } else if last_step.and_then(|step| self.cluster.pending_wait(step)).is_none() && self.is_healthy() {
            Some(Wanted::because(Step::Restore, "no other node does better any more"))
        } else {
            None
        }
    }

    /// Whether clients would fail on every other node. If so, this node is restored at once, even if it still
    /// has a fault.
    fn is_needed(&self) -> bool {
        let cluster = self.cluster;
        let is_useless = |theirs: &Report| {
            theirs.faults().any(|fault| {
                let fails_clients = fault.demand.is_in_use && fault.result != CheckResult::Overloaded;
                fails_clients && does_better(theirs, fault, self.report)
            })
        };
        let is_restarting = |other: NodeId| {
            cluster.reports.contains_key(&other) && cluster.ages.of_outage(other) < SMBD_RESTARTS_WITHIN
        };
        // A standby that could start its `smbd` can take the clients instead of this node. Rely on that only
        // while this node still accepts clients. If it is drained, they would have no server until the
        // standby's `smbd` has started.
        let has_standby = self.node.drained_at.is_none()
            && cluster.others(self.id).any(|(other, theirs)| {
                cluster.is_in_service(other) && theirs.could_serve && !cluster.state.is_service_up(other)
            });
        let serves = |other: NodeId| {
            cluster.is_in_service(other)
                && (cluster.state.is_service_up(other) || is_restarting(other))
                && !cluster.reports.get(&other).is_some_and(is_useless)
        };
        !has_standby
            && !cluster
                .state
                .nodes()
                .any(|(other, _)| cluster.state.are_at_one_site(other, self.id) && serves(other))
    }

    fn is_healthy(&self) -> bool {
        let is_own = |fault| compare(self.cluster, self.id, self.report, fault) >= Comparison::Unconfirmed;
        let cause = self.in_force.and_then(|in_force| self.report.check(&Probe::named(&in_force.probe)?));
        let is_cause_gone = cause.is_none_or(|check| match check.result {
            CheckResult::Works => check.changed_ago >= HEALTHY_FOR,
            // `Unspecified` means that the result of the probe is unknown, which does not show that the fault
            // is gone. We accept it only if the node's `smbd` is not running, because such a node cannot run
            // the probe until it has been restored.
            CheckResult::Unspecified => !self.cluster.state.is_service_up(self.id),
            CheckResult::Standby => true,
            // The probe still fails, but this node is not to blame if another node reports the same fault.
            _ => {
                let mut theirs =
                    self.cluster.others(self.id).filter_map(|(_, other)| other.check(&check.probe));
                theirs.any(ProbeResult::is_fault)
            }
        });
        self.report.could_serve && is_cause_gone && !self.report.faults().any(is_own)
    }
}
