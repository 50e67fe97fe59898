//! Detects a stale data directory by comparing it with what the peers remember of this node.

use std::sync::Arc;
use std::time::Duration;

use proto::pb::raft::v1 as pb;
use statedb::store::election::{ElectionStore, Start};
use tonic::Status;
use tracing::warn;

use super::rule::{self, Recalled};
use crate::raft::{RaftNode, network};

/// How long a peer may take to respond, and the pause before a retry.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// After each start of this node or a peer, asks that peer what it remembers of this node.
pub(in crate::raft) async fn compare_starts(raft: Arc<RaftNode>) {
    let mut unknown = raft.voting.unknown_starts.subscribe();
    loop {
        let peers = unknown.borrow_and_update().clone();
        let recalled = futures::future::join_all(peers.iter().map(|peer| recall(&raft, *peer))).await;
        let is_complete = recalled.iter().all(|recalled| *recalled);
        let known = peers.into_iter().zip(recalled).filter(|(_, recalled)| *recalled);
        raft.voting.unknown_starts.send_if_modified(|unknown| {
            for (peer, _) in known {
                unknown.remove(&peer);
            }
            false
        });
        tokio::select! {
            () = tokio::time::sleep(RETRY_INTERVAL), if !is_complete => {}
            // The sender lives as long as `raft`.
            _ = unknown.changed() => {}
        }
    }
}

/// Asks a peer what it remembers of this node. If the response shows that the data directory is stale,
/// this node becomes non-voting. Returns false if the peer does not respond.
pub(in crate::raft) async fn recall(raft: &RaftNode, peer: u64) -> bool {
    let Some(mut client) = raft.peers.control(peer) else { return true };
    let request = pb::RecallRequest { envelope: Some(client.envelope) };
    let response = network::within(RECALL_TIMEOUT, client.client.recall(request)).await;
    let Ok(response) = response.map(tonic::Response::into_inner) else { return false };
    let (start, known) = (Start::from(response.start), Start::from(response.known_start));
    let (store, last_log_index) = (raft.voting.store(), raft.status().last_log_index);
    let recalled = Recalled {
        knows_later_start: store.start().is_superseded_by(known),
        acknowledged: response.acknowledged,
        is_excluded: start.is_superseded_by(store.start_of(peer)),
    };
    let is_stale = rule::is_stale(&super::own_state(raft), last_log_index, &recalled);
    let mut written = raft.voting.write(move |store| store.peer_started(peer, start)).await;
    if is_stale {
        warn!(
            node_id = peer,
            acknowledged = recalled.acknowledged,
            last_log_index,
            "stale data directory (restored from a backup, or excluded?); resyncing from the leader"
        );
        raft.peers.forget_acknowledged();
        written = written.and(raft.voting.forget(known).await);
    }
    if let Err(error) = written {
        warn!(%error, node_id = peer, "failed to persist start numbers");
    }
    true
}

/// Tells a peer what this node remembers of it. `known_start` is the peer's view of this node's start.
pub(in crate::raft) async fn respond_to_recall(
    raft: &RaftNode,
    peer: u64,
    known_start: Start,
) -> Result<pb::RecallResponse, Status> {
    let store = raft.voting.store();
    let start = store.start();
    // The peer will store this start unless it knows a later one, so the start number must not be reused.
    if store.is_start_untold() && !start.is_superseded_by(known_start) {
        let told = raft.voting.write(ElectionStore::tell_start).await;
        told.map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(pb::RecallResponse {
        start: start.into(),
        known_start: store.start_of(peer).into(),
        acknowledged: raft.acknowledged_by(peer),
    })
}
