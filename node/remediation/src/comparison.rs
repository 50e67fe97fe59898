//! Decides whether a fault is specific to one node. That is the case if a probe used to work on the node, now
//! fails there, and currently works on another node. We always compare the results of the same probe on two
//! nodes, and never the total number of faults that each node has.

use std::collections::BTreeMap;
use std::time::Duration;

use health::probe::{CheckResult, Probe, ProbeResult, Suspects};
use statedb::{Node, NodeId, State};

use crate::view::{Cluster, Report};

/// We blame a node for a fault only after the probe has been failing on that node, and working on another
/// node, for this long. The delay leaves time for a daemon to restart, for a network switch to reconverge,
/// and for a cluster-wide fault to reach every node.
const CONFIRMED_AFTER: Duration = Duration::from_secs(3);

/// Replaces `CONFIRMED_AFTER` if the probe hangs instead of failing. We wait longer because slow storage or a
/// snapshot may delay one node more than the others. Clients tolerate a wait of 35 s or more.
const HANG_CONFIRMED_AFTER: Duration = Duration::from_secs(10);

/// The confirmation time that is used instead of `CONFIRMED_AFTER` if the node on which the probe works may
/// itself just have recovered from the same fault. We wait longer because, after a storage outage, some nodes
/// reconnect later than others.
const LATE_RECOVERY_CONFIRMED_AFTER: Duration = Duration::from_secs(15);

/// Probe results older than this are ignored when nodes are compared. The limit leaves room for a `monitor`
/// hook, which may run for 30 s.
const ATTEMPT_AGE_MAX: Duration = Duration::from_secs(45);

/// When a probe begins to fail on any node, it counts as a new fault for this long. During that time, all
/// nodes repeat the probe at short intervals.
const NEW_FOR: Duration = Duration::from_secs(8);

/// The result of comparing a node's fault with the other nodes. The variants are ordered from the weakest
/// reason to act to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Comparison {
    /// The node is a standby, and may get what the probe tests only when it takes over.
    Expected,
    /// The probe has never worked on this node. That is a mistake in its setup, and not a failure.
    NeverWorked,
    /// None of the nodes that could take the clients would serve them better.
    NoBetterNode,
    /// It is too early to tell whether the fault is specific to this node.
    Unconfirmed,
    /// The given node is a standby whose `smbd` is stopped, but could be started by a cluster manager. Moving
    /// the clients there would not make things worse for them.
    StoppedStandby(NodeId),
    /// The given node is a standby that cannot run the probe, because it does not have the storage. The
    /// clients would be no worse off there.
    Standby(NodeId),
    /// The probe works on the given other node.
    WorksOn(NodeId),
}

/// Compares node `id`, whose report `own` contains `fault`, with each other node that could take its clients.
/// Returns the result that gives the strongest reason to act.
pub(crate) fn compare(cluster: &Cluster<'_>, id: NodeId, own: &Report, fault: &ProbeResult) -> Comparison {
    let may_come_with_takeover = match fault.probe {
        Probe::Monitor => true,
        Probe::Logon => !cluster.state.is_service_up(id),
        _ => false,
    };
    if own.is_standby && own.clients == 0 && may_come_with_takeover {
        return Comparison::Expected;
    }
    if fault.has_lasted() < CONFIRMED_AFTER {
        return Comparison::Unconfirmed;
    }
    // A probe that has never succeeded points to a setup mistake, which we do not act on. The `monitor` hook
    // is an exception, because the administrator uses it to declare a node unhealthy.
    if !fault.has_worked && fault.probe != Probe::Monitor {
        return Comparison::NeverWorked;
    }
    let candidates = cluster.others(id).filter(|(other, theirs)| {
        cluster.is_in_service(*other) && theirs.could_serve && !is_worse_elsewhere(own, fault, theirs)
    });
    let comparisons =
        candidates.map(|(other, theirs)| compare_with(cluster.state, own, fault, other, theirs));
    comparisons.max().unwrap_or(Comparison::NoBetterNode)
}

fn compare_with(
    state: &State,
    own: &Report,
    fault: &ProbeResult,
    other: NodeId,
    theirs: &Report,
) -> Comparison {
    let is_stopped = !state.is_service_up(other);
    if !is_stopped && !state.node(other).is_some_and(Node::can_serve) {
        return Comparison::NoBetterNode;
    }
    let nothing_to_lose = own.fails_all_clients(fault);
    match theirs.check(&fault.probe) {
        Some(check) if check.is_fault() => Comparison::NoBetterNode,
        // The probe works on the other node, but there the share with the same name points to a different
        // directory. The clients would not find their files on that node.
        Some(check) if check.works() && check.identity != fault.identity => Comparison::NoBetterNode,
        Some(check) if check.works() && !is_confirmed(fault, check) => Comparison::Unconfirmed,
        Some(check) if check.works() && is_stopped => Comparison::StoppedStandby(other),
        Some(check) if check.works() => Comparison::WorksOn(other),
        _ if is_stopped && nothing_to_lose => Comparison::StoppedStandby(other),
        Some(check) if check.result == CheckResult::Standby && nothing_to_lose => Comparison::Standby(other),
        _ => Comparison::NoBetterNode,
    }
}

/// Whether another node would serve the clients better than their current node. `own` is the report of the
/// current node, and `fault` is its failed probe. `theirs` is the report of the other node.
pub(crate) fn does_better(own: &Report, fault: &ProbeResult, theirs: &Report) -> bool {
    theirs.check(&fault.probe).is_some_and(|check| check.works() && is_confirmed(fault, check))
        && !is_worse_elsewhere(own, fault, theirs)
}

/// Whether the same probe has been failing on one node (`fault`) while it was working on another (`success`).
/// The period in which both were true must be recent, and must have lasted for `CONFIRMED_AFTER` or one of
/// its longer variants.
fn is_confirmed(fault: &ProbeResult, success: &ProbeResult) -> bool {
    let has_had_it = success.has_recovered && success.changed_ago < fault.changed_ago;
    // If the other node was too busy to run probes, it may have had the same storage outage without noticing
    // it. Treat it as if it had just recovered from that outage.
    let may_have_missed_it =
        fault.probe.is_of_storage() && success.resumed_ago + CONFIRMED_AFTER < fault.changed_ago;
    let needed = if has_had_it || may_have_missed_it {
        LATE_RECOVERY_CONFIRMED_AFTER
    } else if fault.result == CheckResult::Hangs {
        HANG_CONFIRMED_AFTER
    } else {
        CONFIRMED_AFTER
    };
    let began_ago = fault.changed_ago.min(success.changed_ago);
    let ended_ago = fault.tried_ago.max(success.tried_ago);
    ended_ago < ATTEMPT_AGE_MAX && began_ago.saturating_sub(ended_ago) >= needed
}

/// Whether moving the clients to another node would break something that works for them now. `own` is the
/// report of their current node, and `theirs` is the other node's. The result is always true if the other
/// node cannot serve any client.
fn is_worse_elsewhere(own: &Report, fault: &ProbeResult, theirs: &Report) -> bool {
    let is_needed_here =
        |probe| own.check(probe).is_some_and(|check| check.works() && check.demand.is_in_use);
    theirs.faults().any(|their_fault| {
        theirs.fails_all_clients(their_fault)
            || (is_needed_here(&their_fault.probe) && !own.fails_all_clients(fault))
    })
}

/// Collects the probes that fail on some node or have led to a remediation step. All nodes have to run these
/// probes, so that their results can be compared.
pub fn suspects(state: &State, reports: &BTreeMap<NodeId, Report>) -> Suspects {
    let faults = || reports.values().flat_map(Report::faults);
    let causes = reports.keys().filter_map(|id| Probe::named(&state.step_in_force(*id)?.probe));
    Suspects {
        all: faults().map(|fault| fault.probe.clone()).chain(causes).collect(),
        new: faults().filter(|fault| fault.changed_ago < NEW_FOR).map(|fault| fault.probe.clone()).collect(),
    }
}
