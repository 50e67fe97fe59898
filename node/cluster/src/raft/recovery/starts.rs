//! Detects a stale data directory by comparing it with what the peers remember of this node.

use std::sync::Arc;
use std::time::Duration;

use proto::pb::raft::v1 as pb;
use statedb::store::election::{ElectionStore, Start};
use tonic::Status;
use tracing::warn;

use crate::raft::base::Base;
use crate::raft::network::{self, Peers};
use crate::raft::state_machine::AppliedState;
use crate::raft::voting::Voting;
use crate::raft::watched::Watched;

/// How long a peer may take to respond, and the pause before a retry.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Exchanges start numbers with the peers. A start number identifies one run of a sidecar. If a peer knows a
/// later start number for this node than the node itself does, this node's data directory is stale.
pub(in crate::raft) struct Starts {
    watched: Watched,
    applied: Arc<AppliedState>,
    peers: Peers,
    voting: Arc<Voting>,
}

impl Starts {
    pub(in crate::raft) fn new(base: &Base) -> Self {
        Self {
            watched: base.watched.clone(),
            applied: Arc::clone(&base.applied),
            peers: base.peers.clone(),
            voting: Arc::clone(&base.voting),
        }
    }

    /// Asks the peers what they remember of this node. Each peer is asked after this node has started, and
    /// again whenever that peer restarts.
    pub(in crate::raft) async fn compare_starts(self: Arc<Self>) {
        let mut unknown = self.voting.unknown_starts.subscribe();
        loop {
            let peers = unknown.borrow_and_update().clone();
            let recalled = futures::future::join_all(peers.iter().map(|peer| self.recall(*peer))).await;
            let is_complete = recalled.iter().all(|recalled| *recalled);
            let known = peers.into_iter().zip(recalled).filter(|(_, recalled)| *recalled);
            self.voting.unknown_starts.send_if_modified(|unknown| {
                for (peer, _) in known {
                    unknown.remove(&peer);
                }
                false
            });
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL), if !is_complete => {}
                // The channel cannot close, because its sender lives as long as `self`.
                _ = unknown.changed() => {}
            }
        }
    }

    /// Asks a peer what it remembers of this node. If the response shows that the data directory is stale,
    /// this node becomes non-voting. Returns false if the peer does not respond.
    pub(in crate::raft) async fn recall(&self, peer: u64) -> bool {
        let Some(mut client) = self.peers.control(peer) else { return true };
        let request = pb::RecallRequest { envelope: Some(client.envelope) };
        let response = network::within(RECALL_TIMEOUT, client.client.recall(request)).await;
        let Ok(response) = response.map(tonic::Response::into_inner) else { return false };
        let start = Start::from(response.start);
        let known = Start::from(response.known_start);
        let store = self.voting.store();
        let last_log_index = self.watched.status().last_log_index;
        // A peer whose own directory is stale may remember entries that the cluster has never committed.
        let is_peer_stale = start.is_superseded_by(store.start_of(peer));
        let is_stale = store.start().is_superseded_by(known)
            || (!is_peer_stale && response.acknowledged > last_log_index);
        let mut written = self.voting.write(move |store| store.peer_started(peer, start)).await;
        if is_stale {
            warn!(
                node_id = peer,
                acknowledged = response.acknowledged,
                last_log_index,
                "stale data directory (restored from a backup?); resyncing from the leader"
            );
            self.peers.forget_acknowledged();
            written = written.and(self.voting.forget(known).await);
        }
        if let Err(error) = written {
            warn!(%error, node_id = peer, "failed to persist start numbers");
        }
        true
    }

    /// Tells `peer` what this node remembers of it: which starts of the peer this node has seen, and which
    /// entries the peer has acknowledged. `known_start` is the newest start number that the peer knows for
    /// this node.
    pub(in crate::raft) async fn respond_to_recall(
        &self,
        peer: u64,
        known_start: Start,
    ) -> Result<pb::RecallResponse, Status> {
        let store = self.voting.store();
        let start = store.start();
        // A start number that a peer has stored must never be reused after a restart. So before we send ours,
        // record on disk that it has been given out. This is unnecessary if the peer knows a later number for
        // us, because it then ignores the one that we send.
        if store.is_start_untold() && !start.is_superseded_by(known_start) {
            let told = self.voting.write(ElectionStore::tell_start).await;
            told.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(pb::RecallResponse {
            start: start.into(),
            known_start: store.start_of(peer).into(),
            acknowledged: self.peers.acknowledged_by(peer, &self.applied),
        })
    }
}
