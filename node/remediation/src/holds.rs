//! Why a step that would help is not taken.

use std::time::Duration;

use derive_more::Display;
use statedb::{NodeId, RemediationLimit, Step, StorageState};
use support::checks::{Check, CheckResult, Probe};

use crate::comparison::Comparison;
use crate::steps::Wanted;
use crate::view::{Cluster, wait_after};

/// How long clients take to arrive at their new node, and a probe there to notice what they cause.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(20);

/// A drain that has not ended after this time holds no other action back.
const ACTION_TIMEOUT: Duration = Duration::from_secs(120);

/// The reason, in words for operators. No text changes with the time, because each change is a log entry.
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

/// The first reason against a step. `None` if it is to be taken.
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

/// The node that had this fault until its clients left, if the fault began here when they arrived.
fn followed_from(cluster: &Cluster<'_>, id: NodeId, fault: &Check) -> Option<NodeId> {
    let own = cluster.reports.get(&id)?;
    // Load makes a node slow, but pulls no cable. Clients that get only errors lose nothing by another move.
    let is_broken = fault.result == CheckResult::Fails && own.fails_all_clients(fault);
    if is_broken || own.is_idle() || cluster.state.is_drained(id) {
        return None;
    }
    let (from, moved) = cluster.state.last_move().filter(|(from, _)| *from != id)?;
    let began_after = cluster.age(moved).checked_sub(fault.changed_ago)?;
    let has_followed = Probe::named(&cluster.state.remediation(from)?.moved_for)? == fault.probe
        // The window grows with each repetition, so a fault that follows slowly is recognised later.
        && began_after < FOLLOWS_WITHIN + wait_after(moved)
        && !cluster.reports.get(&from).and_then(|theirs| theirs.check(&fault.probe)).is_some_and(Check::is_fault);
    has_followed.then_some(from)
}

/// Another node on which an action runs that this step has to wait for.
fn other_action(cluster: &Cluster<'_>, id: NodeId, step: Step) -> Option<NodeId> {
    let is_being_fenced = |other| cluster.storage_state(other) == Some(StorageState::Fencing);
    let is_being_drained = |other| {
        let has_clients = cluster.reports.get(&other).is_some_and(|report| report.clients > 0);
        let is_unreleased = cluster.storage_state(other) == Some(StorageState::Due);
        let last_step = cluster.state.remediation(other).and_then(|record| record.last_step);
        cluster.state.node(other).is_some_and(|node| node.is_sick)
            && (has_clients || is_unreleased)
            && last_step.is_some_and(|step| cluster.age(step) < ACTION_TIMEOUT)
    };
    let mut others = cluster.state.nodes().map(|(other, _)| other).filter(|other| *other != id);
    match step {
        Step::Yield | Step::Drain | Step::Remount => {
            others.find(|other| is_being_fenced(*other) || is_being_drained(*other))
        }
        // The failover of a dead node waits for nothing.
        Step::Fence if cluster.silent.contains(&id) => None,
        Step::Fence => others.find(|other| is_being_fenced(*other)),
        // These hurt no client, or continue a drain.
        Step::Report | Step::Restore | Step::Cordon | Step::EndSmbd => None,
    }
}

/// A move of clients waits for the cluster's previous one. A step that disconnects nobody waits only for this
/// node's previous one, so that an unsteady spare does not use up the budget.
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
