//! What clients are waiting for during a failover, a drain or a move.

use proto::pb::ops::v1::{self as pb, Awaited, Wait};
use statedb::{NodeId, State, StorageState};

use crate::node::Node;

/// For how long after a failover's last step a free public address counts as part of that failover.
const ADDRESS_AWAITED_FOR_MS: u64 = 30_000;

/// The steps that have begun, and are not complete. `failovers` and `moves` are those of the history, with
/// the newest first. `unix_ms` is the time of day.
pub fn in_progress(
    state: &State,
    nodes: &[Node],
    failovers: &[pb::Failover],
    moves: &[pb::Failover],
    unix_ms: u64,
) -> Vec<Wait> {
    let lasted_ms = |failover: &pb::Failover| unix_ms.saturating_sub(outage_began(failover));
    let mut waits = Vec::from_iter(nodes.iter().filter_map(|node| {
        let (awaited, holds_all, failover) = awaited_by(state, node, failovers)?;
        let lasted_ms = failover.map_or(0, lasted_ms);
        Some(Wait { node_id: Some(node.node_id), awaited: awaited.into(), lasted_ms, holds_all, job: 0 })
    }));
    let is_recent = |step: &pb::FailoverStep| step.unix_ms + ADDRESS_AWAITED_FOR_MS > unix_ms;
    let cause = failovers.first().filter(|last| !waits.is_empty() || last.steps.iter().any(is_recent));
    if let Some(cause) = cause.filter(|_| state.has_service()) {
        waits.push(Wait { awaited: Awaited::Address.into(), lasted_ms: lasted_ms(cause), ..Wait::default() });
    }
    waits.extend(waits_for_moves(state, moves, unix_ms));
    waits
}

/// A node that has fallen silent keeps its clients until it is declared down.
pub(crate) fn for_declaration(node: &Node) -> Option<Wait> {
    (node.up && !node.is_reachable).then(|| Wait {
        node_id: Some(node.node_id),
        awaited: Awaited::Declaration.into(),
        lasted_ms: node.silent_for_ms.unwrap_or(0),
        ..Wait::default()
    })
}

/// Returns what the clients of `node` are waiting for, whether the clients of all other nodes wait too, and
/// the failover to which the wait belongs. `failovers` has the newest first.
fn awaited_by<'a>(
    state: &State,
    node: &Node,
    failovers: &'a [pb::Failover],
) -> Option<(Awaited, bool, Option<&'a pb::Failover>)> {
    let id = NodeId(node.node_id);
    let known = state.node(id)?;
    let own = failovers.iter().find(|failover| failover.died.is_some_and(|died| died.node_id == id.0));
    // In a Samba cluster, any open may need a record that the dead node may still change.
    let holds_all =
        known.arbiter == statedb::Arbiter::SmbCluster && state.late_writers(id).any(|it| it.node == id);
    let has_clients = node.opens > 0 || node.serves_shares || !node.public_addresses.is_empty();
    Some(match known.storage.as_ref().map(|client| client.state) {
        Some(StorageState::Due) => (Awaited::Release, holds_all, own),
        Some(StorageState::Fencing) => (Awaited::Fence, holds_all, own),
        _ if !known.dead_incarnations.is_empty() => (Awaited::Takeover, false, own),
        _ if node.up && node.drain.is_some() && has_clients => (Awaited::Drain, false, own),
        _ if node.up && known.clients_wait => {
            (Awaited::Takeover, false, Some(failovers.iter().find(|failover| failover.waiting > 0)?))
        }
        _ => return None,
    })
}

/// One wait for each share whose move keeps its clients out. `moves` are the moves in the history.
fn waits_for_moves(state: &State, moves: &[pb::Failover], unix_ms: u64) -> Vec<Wait> {
    let jobs =
        state.placements().values().filter_map(|it| it.running()).filter(|job| job.keeps_clients_out());
    let wait = |job: &statedb::Job| {
        let mut steps = moves.iter().filter(|it| it.id == job.id).flat_map(|it| &it.steps);
        let began = steps.find(|step| step.kind() == pb::FailoverStepKind::Disconnect);
        let lasted_ms = began.map_or(0, |step| unix_ms.saturating_sub(step.unix_ms));
        Wait { awaited: Awaited::Move.into(), lasted_ms, job: job.id, ..Wait::default() }
    };
    jobs.map(wait).collect()
}

/// When the clients of a failover lost their service, in ms since 1970.
fn outage_began(failover: &pb::Failover) -> u64 {
    failover.steps.first().map_or(u64::MAX, |step| step.unix_ms)
}

pub(crate) fn who_waits(wait: &Wait) -> String {
    match wait.node_id {
        Some(id) if wait.holds_all => format!("the clients of node {id}, and all that open a file,"),
        Some(id) => format!("the clients of node {id}"),
        None if wait.job != 0 => "the clients of a share".to_owned(),
        None => "the clients of a public address".to_owned(),
    }
}

pub(crate) fn awaited(wait: &Wait) -> &'static str {
    match wait.awaited() {
        Awaited::Declaration => "for it to return or to be declared down",
        Awaited::Release => "for it to release the storage or to be fenced",
        Awaited::Fence => "for its storage fence",
        Awaited::Drain => "for its drain",
        Awaited::Move => "for it to move",
        Awaited::Address => "for a node to take it",
        Awaited::Takeover | Awaited::Unspecified => "for their handles",
    }
}
