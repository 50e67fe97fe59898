//! How a new cluster is formed.
//!
//! In a *new cluster* all nodes have empty directories. The node with the lowest id asks all others whether
//! they are new, too. If all are new, it tells them so and forms the cluster. If a node is not new, the
//! asking node has lost its disk and must be rebuilt. If a node does not respond, the cluster is not complete
//! yet.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{InitializeError, RaftError};
use proto::pb::raft::v1 as pb;
use tracing::info;

use crate::raft::{RaftNode, convert, network};

/// The pause between two attempts to form a new cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long to wait for the first leader before the cluster is formed again. An election takes far less.
const FIRST_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node of a new cluster may take to respond.
const FORM_TIMEOUT: Duration = Duration::from_secs(1);

/// Forms a new cluster when all nodes are new. Only runs on the node with the lowest id.
pub(in crate::raft) async fn form_cluster(raft: Arc<RaftNode>) {
    let mut logged = String::new();
    while raft.may_form() && raft.leader().is_none() {
        let formed = async {
            all_are_new(&raft, false).await?;
            all_are_new(&raft, true).await?;
            initialize(&raft).await
        };
        match formed.await {
            Ok(()) => {
                info!(nodes = raft.identity.nodes().len(), "a new cluster is formed");
                // Repeat if no leader appears: a peer that restarts before the election must be told
                // again.
                let _ = tokio::time::timeout(FIRST_LEADER_TIMEOUT, raft.watched.until_leader(|_| true)).await;
                continue;
            }
            // The wait may take days, so a reason is logged only when it changes.
            Err(why) if why != logged => {
                info!(why, "waiting for all nodes of a new cluster");
                logged = why;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Asks all peers whether they are new. The error names the first peer that is not new, or that does not
/// respond.
async fn all_are_new(raft: &RaftNode, tell_them: bool) -> Result<(), String> {
    let responses = raft.peers.ids().filter_map(|id| raft.peers.control(id)).map(|mut peer| async move {
        let to = peer.envelope.to;
        let node_ids = raft.identity.nodes().into_iter().collect();
        let request = pb::FormRequest { envelope: Some(peer.envelope), all_are_new: tell_them, node_ids };
        match network::within(FORM_TIMEOUT, peer.client.form(request)).await {
            Ok(response) if response.get_ref().is_new => Ok(()),
            Ok(_) => Err(format!("this node is new, but node {to} is not")),
            Err(status) => Err(format!("node {to} is unreachable: {}", status.message())),
        }
    });
    futures::future::join_all(responses).await.into_iter().collect()
}

async fn initialize(raft: &RaftNode) -> Result<(), String> {
    raft.voting.remember().await.map_err(|error| error.to_string())?;
    match raft.openraft.initialize(convert::nodes(&raft.members())).await {
        // Already initialized: this node was restarted before the first election.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
