//! Remediation: the steps that the cluster takes automatically when a node has a fault.
//!
//! Probes only report faults, and never act on them. [`decide`] runs on the leader, and chooses the mildest
//! step that helps. The step and its reason are committed to the Raft log, and only then does a node carry
//! the step out. This crate never reads a clock or does I/O. `docs/operating/remediation.md` describes the
//! rules for administrators.
//!
//! | module | question |
//! |---|---|
//! | `comparison` | Is a fault this node's own, so that its clients would do better elsewhere? |
//! | `steps` | Which steps would help? |
//! | `holds` | May a step be taken now? |
//!
//! To avoid a split brain, a node must stop its `smbd` when its service lease expires, or when the node is
//! excluded from Samba's cluster databases. Each node does that on its own, and it is not part of this crate.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

mod comparison;
mod holds;
#[cfg(test)]
mod simulation;
mod steps;
mod view;

use std::time::Duration;

use statedb::{NodeId, Owner, Remedy, Step};

pub use self::comparison::suspects;
use self::steps::Wanted;
pub use self::view::{Ages, Cluster, Report};

/// The minimum interval between log entries that report a held-back step, so that a flapping fault cannot
/// flood the log.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the next remedy, if one is due. The caller commits it, and then calls this function again.
pub fn decide(cluster: &Cluster<'_>) -> Option<Remedy> {
    let remedies = cluster.state.nodes().filter_map(|(id, _)| decide_for(cluster, id));
    // Take the most drastic step first, because it has the most clients waiting for it.
    remedies.max_by_key(|remedy| remedy.step)
}

fn decide_for(cluster: &Cluster<'_>, id: NodeId) -> Option<Remedy> {
    let mut held_back = None;
    for wanted in steps::wanted(cluster, id) {
        match holds::hold(cluster, id, &wanted) {
            None => return remedy(cluster, id, &wanted),
            Some(hold) => _ = held_back.get_or_insert_with(|| format!("{wanted} is held back: {hold}")),
        }
    }
    let held_back = held_back.unwrap_or_default();
    let is_news = match cluster.state.remediation(id) {
        Some(known) => {
            *known.held_back != held_back && cluster.ages.of_entry(known.changed_at) >= REPORT_INTERVAL
        }
        None => !held_back.is_empty(),
    };
    if is_news { remedy(cluster, id, &Wanted::because(Step::Report, held_back)) } else { None }
}

fn remedy(cluster: &Cluster<'_>, id: NodeId, wanted: &Wanted<'_>) -> Option<Remedy> {
    Some(Remedy {
        after: cluster.state.remediated_at(),
        owner: Owner { node: id, incarnation: cluster.state.node(id)?.incarnation },
        step: wanted.step,
        probe: wanted.check.map(|check| check.probe.to_string()).unwrap_or_default().into(),
        reason: wanted.reason.as_str().into(),
        moves_clients: cluster.moves_clients(id, wanted.step),
        votes: cluster.may_cost_vote(id, wanted.step).then(|| cluster.votes.clone()),
    })
}
