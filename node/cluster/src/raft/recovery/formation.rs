//! How a new cluster is formed.
//!
//! In a *new cluster* all nodes have empty data directories. The node with the lowest id asks all other nodes
//! whether they are new, too. If they all are, it tells them that every node is new, and forms the cluster.
//! If a peer is not new, a cluster already exists, so the asking node has lost its disk and must be rebuilt.
//! If a peer does not respond, the cluster is not complete yet.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{InitializeError, RaftError};
use proto::pb::raft::v1 as pb;
use tonic::Status;
use tracing::info;

use crate::identity::Identity;
use crate::raft::base::Base;
use crate::raft::convert;
use crate::raft::logged_membership::LoggedMembership;
use crate::raft::network::{self, Peers};
use crate::raft::state_machine::Raft;
use crate::raft::voting::Voting;
use crate::raft::watched::Watched;

/// The pause between two attempts to form a new cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long to wait for the first leader to be elected. If there is none by then, the formation of the
/// cluster is repeated. An election takes far less time than this.
const FIRST_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node of a new cluster may take to respond.
const FORM_TIMEOUT: Duration = Duration::from_secs(1);

/// Forms a new cluster, or takes part when another node forms it.
pub(in crate::raft) struct Formation {
    identity: Identity,
    openraft: Raft,
    watched: Watched,
    peers: Peers,
    voting: Arc<Voting>,
    membership: LoggedMembership,
}

impl Formation {
    pub(in crate::raft) fn new(base: &Base) -> Self {
        Self {
            identity: base.identity.clone(),
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            peers: base.peers.clone(),
            voting: Arc::clone(&base.voting),
            membership: base.membership.clone(),
        }
    }

    /// Whether this node has never participated in a cluster, and knows of none.
    pub(in crate::raft) fn may_form(&self) -> bool {
        // The log of a new node has at most the first membership entry.
        self.identity.members.now().cluster_id == 0
            && self.watched.status().last_log_index.is_none_or(|index| index == 0)
    }

    /// Responds to the node that is trying to form a cluster, and tells it whether this node is new. If the
    /// request says that all nodes are new, this node also becomes eligible to vote.
    pub(in crate::raft) async fn respond_to_form(
        &self,
        request: pb::FormRequest,
    ) -> Result<pb::FormResponse, Status> {
        let is_new = self.may_form();
        if is_new && request.node_ids != Vec::from_iter(self.identity.nodes()) {
            return Err(Status::failed_precondition("its node.toml has other ids"));
        }
        if request.all_are_new && is_new {
            self.voting.remember().await.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(pb::FormResponse { is_new })
    }

    /// Forms a new cluster when all nodes are new. Only runs on the node with the lowest id.
    pub(in crate::raft) async fn form_cluster(self: Arc<Self>) {
        let mut logged = String::new();
        while self.may_form() && self.watched.leader().is_none() {
            let formed = async {
                self.all_are_new(false).await?;
                self.all_are_new(true).await?;
                self.initialize().await
            };
            match formed.await {
                Ok(()) => {
                    info!(nodes = self.identity.nodes().len(), "a new cluster is formed");
                    // Repeat the formation if no leader appears. A peer that restarts before the first
                    // election must be told again that all nodes are new.
                    let _ =
                        tokio::time::timeout(FIRST_LEADER_TIMEOUT, self.watched.until_leader(|_| true)).await;
                    continue;
                }
                // Waiting for the other nodes may take days, so log the reason only when it changes.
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
    async fn all_are_new(&self, tell_them: bool) -> Result<(), String> {
        let responses = self.peers.ids().filter_map(|id| self.peers.control(id)).map(|mut peer| async move {
            let to = peer.envelope.to;
            let node_ids = self.identity.nodes().into_iter().collect();
            let request = pb::FormRequest { envelope: Some(peer.envelope), all_are_new: tell_them, node_ids };
            match network::within(FORM_TIMEOUT, peer.client.form(request)).await {
                Ok(response) if response.get_ref().is_new => Ok(()),
                Ok(_) => Err(format!("this node is new, but node {to} is not")),
                Err(status) => Err(format!("node {to} is unreachable: {}", status.message())),
            }
        });
        futures::future::join_all(responses).await.into_iter().collect()
    }

    async fn initialize(&self) -> Result<(), String> {
        self.voting.remember().await.map_err(|error| error.to_string())?;
        match self.openraft.initialize(convert::nodes(&self.membership.newest_known())).await {
            // `NotAllowed` means that Raft is already initialized, because this node restarted before the
            // first election.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}
