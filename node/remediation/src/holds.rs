//! The rules that delay or block a remediation step, even though the step might help.

use std::time::Duration;

use derive_more::Display;
use health::probe::{CheckResult, Probe, ProbeResult};
use statedb::{DrainCause, NodeId, RemediationLimit, Step, StorageState};

use crate::comparison::Comparison;
use crate::steps::Wanted;
use crate::view::{Cluster, wait_after};

/// If a fault appears on a node within this time after clients were moved to it, those clients may have
/// caused the fault. The time is long enough for the clients to reconnect, and for a probe to notice the
/// fault.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(20);

/// A drain that has been running for this long no longer holds back actions on other nodes.
const ACTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Why a remediation step is held back. The messages are shown to operators. They must not include elapsed
/// times, because a new Raft log entry is committed whenever the message changes.
#[derive(Clone, Copy, Debug, Display)]
pub(crate) enum Hold {
    #[display("the probe has never worked on this node")]
    NeverWorked,
    #[display("no other node would serve the clients better")]
    NoBetterNode,
    #[display("the fault has followed the clients from node {_0}")]
    FollowedClients(NodeId),
    #[display("the setting is remediation={_0}")]
    Limit(RemediationLimit),
    #[display("the cluster would lose its quorum")]
    Quorum,
    #[display("the action on node {_0} has not ended")]
    OtherAction(NodeId),
    #[display("the previous action was less than {} s ago", _0.as_secs())]
    Wait(Duration),
}

/// Returns the first reason to hold a step back, or `None` if the step may be taken.
pub(crate) fn hold(cluster: &Cluster<'_>, id: NodeId, wanted: &Wanted<'_>) -> Option<Hold> {
    match wanted.comparison {
        Some(Comparison::NeverWorked) => return Some(Hold::NeverWorked),
        Some(Comparison::NoBetterNode) => return Some(Hold::NoBetterNode),
        _ => {}
    }
    if let Some(from) = wanted.check.and_then(|fault| followed_from(cluster, id, fault)) {
        return Some(Hold::FollowedClients(from));
    }
    let limit = cluster.state.remediation_limit();
    if !limit.allows(wanted.step) {
        return Some(Hold::Limit(limit));
    }
    if cluster.may_cost_vote(id, wanted.step) && !cluster.state.keeps_quorum_without(id, &cluster.votes) {
        return Some(Hold::Quorum);
    }
    if let Some(other) = other_action(cluster, id, wanted.step) {
        return Some(Hold::OtherAction(other));
    }
    pending_wait(cluster, id, wanted.step).map(Hold::Wait)
}

/// Detects whether `fault` has followed the clients to node `id`. That is the case if the same fault ended on
/// their previous node when they left it, and began on node `id` when they arrived. If so, returns the
/// previous node.
fn followed_from(cluster: &Cluster<'_>, id: NodeId, fault: &ProbeResult) -> Option<NodeId> {
    let own = cluster.reports.get(&id)?;
    // If the node returns errors to all its clients, assume that the clients did not cause the fault. Their
    // load could make the node slow, but could not make it return errors. Besides, clients that get only
    // errors lose nothing by being moved again.
    let is_broken = fault.result == CheckResult::Fails && own.fails_all_clients(fault);
    if is_broken || own.is_idle() || cluster.state.is_drained(id) {
        return None;
    }
    let (from, moved) = cluster.state.last_move().filter(|(from, _)| *from != id)?;
    let began_after = cluster.age(moved).checked_sub(fault.changed_ago)?;
    let has_followed = Probe::named(&cluster.state.remediation(from)?.moved_for)? == fault.probe
        // Blame the clients only if the fault began soon after they were moved here. The time window grows
        // with each repeated move, so that we eventually also recognise a fault that the clients take long to
        // cause.
        && began_after < FOLLOWS_WITHIN + wait_after(moved)
        && !cluster.reports.get(&from).and_then(|theirs| theirs.check(&fault.probe)).is_some_and(ProbeResult::is_fault);
    has_followed.then_some(from)
}

/// Finds another node whose drain or fence has to finish before this step may be taken.
fn other_action(cluster: &Cluster<'_>, id: NodeId, step: Step) -> Option<NodeId> {
    let is_being_fenced = |other| cluster.storage_state(other) == Some(StorageState::Fencing);
    let is_being_drained = |other| {
        let has_clients = cluster.reports.get(&other).is_some_and(|report| report.clients > 0);
        let is_unreleased = cluster.storage_state(other) == Some(StorageState::Due);
        let last_step = cluster.state.remediation(other).and_then(|record| record.last_step);
        cluster.state.node(other).is_some_and(|node| node.is_drained_for(DrainCause::Unhealthy))
            && (has_clients || is_unreleased)
            && last_step.is_some_and(|step| cluster.age(step) < ACTION_TIMEOUT)
    };
    let mut others = cluster.state.nodes().map(|(other, _)| other).filter(|other| *other != id);
    match step {
        Step::Yield | Step::Drain | Step::Remount => {
            others.find(|other| is_being_fenced(*other) || is_being_drained(*other))
        }
        // The fence of a dead node is never delayed, because its clients are waiting to fail over.
        Step::Fence if cluster.silent.contains(&id) => None,
        Step::Fence => others.find(|other| is_being_fenced(*other)),
        // These steps need not wait, because they either disconnect no client or continue a drain that has
        // already begun.
        Step::Report | Step::Restore | Step::Cordon | Step::EndSmbd => None,
    }
}

/// Returns the backoff that still holds a step back, if any.
///
/// If the step moves clients, the backoff starts at the last move of clients anywhere in the cluster. For any
/// other step, it starts at the last step on the same node. A spare node that keeps failing and recovering
/// therefore cannot delay the moves of other nodes' clients.
fn pending_wait(cluster: &Cluster<'_>, id: NodeId, step: Step) -> Option<Duration> {
    if cluster.moves_clients(id, step) {
        return cluster.pending_wait(cluster.state.last_move()?.1);
    }
    let record = cluster.state.remediation(id)?;
    let escalates = record.in_force.as_ref().is_some_and(|in_force| in_force.step < step);
    match step {
        Step::Cordon | Step::Yield | Step::Drain | Step::Remount if !escalates => {
            cluster.pending_wait(record.last_step?)
        }
        _ => None,
    }
}
