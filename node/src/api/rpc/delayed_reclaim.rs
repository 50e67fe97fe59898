//! Delays a client that reclaims opens through this node while another node still owns them.
//!
//! The other node is probably dead, but not yet declared down. Refusing the reclaim would make the client
//! give up its handle. Granting it could cause split brain, if that node is only paused and its lease still
//! runs. So the request waits until that node is declared down. If this does not happen within the maximum
//! detection time, the other node is alive, and the request proceeds.

use std::time::Duration;

use statedb::{Create, NodeId, Open, Request, State};
use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::cluster::raft::RaftNode;

/// Whether a request names a session or an open that is unknown here. This node may only be lagging: if the
/// leader has just died, its last entries may not be applied here yet.
pub(super) fn names_unknown(state: &State, request: &Request) -> bool {
    match request {
        Request::ReplaceSession { previous, .. } => state.opens_of_session(*previous).next().is_none(),
        Request::Create(create) => {
            let contexts = &create.contexts;
            let wants_back = create.is_replay
                || contexts.durable_reconnect.is_some()
                || contexts.durable_reconnect_v2.is_some();
            wants_back && wanted_back(state, create).next().is_none()
        }
        _ => false,
    }
}

/// Whether a request would take an open from a live SMB service on a node other than `node`.
pub(super) fn takes_from_another_node(state: &State, node: NodeId, request: &Request) -> bool {
    let is_elsewhere =
        |open: &Open| open.connected_through().is_some_and(|owner| owner.node != node && state.is_up(owner));
    match request {
        Request::ReplaceSession { previous, user } => state
            .opens_of_session(*previous)
            .any(|open| open.description.durable_owner == *user && is_elsewhere(open)),
        Request::Create(create) => wanted_back(state, create)
            .any(|open| open.description.durable_owner == create.client.user && is_elsewhere(open)),
        _ => false,
    }
}

/// The existing opens that a CREATE names by a reconnect or a replay.
fn wanted_back<'a>(state: &'a State, create: &Create) -> impl Iterator<Item = &'a Open> {
    let contexts = &create.contexts;
    let replayed =
        contexts.durable_request_v2.filter(|_| create.is_replay).map(|request| request.create_guid);
    let reconnected = contexts.durable_reconnect_v2;
    let id = contexts.durable_reconnect.or(reconnected.map(|reconnect| reconnect.durable_file_id));
    let create_guid = replayed.or(reconnected.map(|reconnect| reconnect.create_guid));
    let by_guid = create_guid.map(|guid| state.opens_of_create_guid(create.client.client_guid, guid));
    id.and_then(|id| state.open(id)).into_iter().chain(by_guid.into_iter().flatten())
}

/// Waits until the request no longer takes an open from another node, but at most `verdict_within`.
pub(super) async fn until_verdict(
    raft: &RaftNode,
    node: NodeId,
    request: &Request,
    verdict_within: Duration,
) {
    let began = Instant::now();
    let verdict = raft.until(|state| !takes_from_another_node(state, node, request));
    let came = timeout(verdict_within, verdict).await.is_ok();
    debug!(request = request.verb(), held = ?began.elapsed(), came, "delayed a reclaim to wait for the open's previous node to be declared down");
}
