//! Registers incarnations of this node's SMB service, and declares them down. For Samba and for other SMB
//! servers.

use std::sync::Arc;

use statedb::{Arbiter, Command, Instance, NodeId, Outcome, Owner};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::proposer::Proposer;
use crate::raft::RaftNode;

/// A registered incarnation.
#[derive(Debug)]
pub struct Registered {
    /// The incarnation and its node.
    pub owner: Owner,
    /// Makes requests for this incarnation.
    pub proposer: Arc<Proposer>,
    /// Cancelled when the incarnation is over.
    pub ended: CancellationToken,
}

/// Registers an instance of the SMB service of `node`, and waits until this node has applied the
/// registration. Returns `None` if the cluster refuses the instance, which must then exit. An instance that
/// is already registered keeps its arbiter.
///
/// While this process is shutting down, this does not return: the instance registers with the next sidecar.
pub async fn register(
    raft: &Arc<RaftNode>,
    node: NodeId,
    instance: Instance,
    arbiter: Arbiter,
) -> Option<Registered> {
    let registration = Command::RegisterNode { node, instance, arbiter };
    let Some((log_id, outcome)) = raft.propose_until_answered(registration).await else {
        return std::future::pending().await;
    };
    let (incarnation, first_sequence) = match outcome {
        Outcome::Registered { incarnation, first_sequence } => (incarnation, first_sequence),
        Outcome::Rejected(rejection) => {
            warn!(%rejection, "an SMB service that was declared down is still running, and must end");
            return None;
        }
        other => {
            error!(outcome = %other, "the SMB service cannot be registered");
            return None;
        }
    };
    raft.applied_through(log_id.index).await;
    let owner = Owner { node, incarnation };
    let ended = CancellationToken::new();
    let proposer = Proposer::new(Arc::clone(raft), owner, first_sequence, ended.clone());
    Some(Registered { owner, proposer, ended })
}

/// Declares an incarnation of this node down. The caller must ensure that none of its processes still serves.
pub async fn declare_down(raft: &RaftNode, owner: Owner) {
    let declaration = Command::NodeDown { node: owner.node, incarnation: owner.incarnation, silence: None };
    if let Some((_, outcome)) = raft.propose_until_answered(declaration).await {
        info!(%outcome, "the SMB service of this node has ended; declared it down");
    }
}
