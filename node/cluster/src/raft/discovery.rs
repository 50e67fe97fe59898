//! Keeps [`KnownMembers`](crate::known_members::KnownMembers) current on all nodes.
//!
//! Each node sends its newest committed membership to each peer, and gets the peer's in response. So a node
//! that was away learns of new nodes, a removed node learns of its removal, and all learn a changed address.

use std::sync::Arc;
use std::time::Duration;

use proto::WireError;
use proto::convert::required;
use proto::pb::raft::v1 as pb;
use tokio::time::timeout;
use tonic::Status;
use tracing::{debug, warn};

use super::RaftNode;
use super::network::{self, invalid};
use crate::config::Peer;
use crate::generation::Generation;
use crate::known_members;
use crate::members::Members;
use crate::net::access::Caller;
use crate::os;

/// The pause between two exchanges while the membership does not change, and the timeout of one.
const INTERVAL: Duration = Duration::from_secs(1);

/// Exchanges memberships with all peers. `configured` is `[cluster] nodes`. Never returns.
pub(super) async fn discover(raft: Arc<RaftNode>, configured: Vec<Peer>) {
    let with_peer = |peer, address: String| {
        // If all nodes have new addresses, only the configuration has them.
        let other = configured.iter().find(|node| node.id == peer && node.address != address);
        exchange_with(&raft, peer, other.map(|node| node.address.clone()))
    };
    raft.identity.members.for_each_peer(with_peer).await;
}

async fn exchange_with(raft: &RaftNode, peer: u64, other_address: Option<String>) {
    let mut members = raft.identity.members.subscribe();
    loop {
        if exchange(raft, raft.peers.control(peer), true).await.is_none()
            && let Some(address) = &other_address
        {
            exchange(raft, raft.peers.at(peer, address), false).await;
        }
        let _ = timeout(INTERVAL, members.changed()).await;
    }
}

/// `None` if the peer sends no valid response.
async fn exchange(raft: &RaftNode, peer: Option<network::Peer>, is_at_known_address: bool) -> Option<()> {
    let network::Peer { mut client, envelope } = peer?;
    let request = pb::DiscoverRequest { envelope: Some(envelope), known: Some(known_membership(raft)) };
    let response = network::within(INTERVAL, client.discover(request)).await.ok()?;
    let learnt = learn(raft, envelope.to, response.into_inner(), is_at_known_address);
    learnt.inspect_err(|error| debug!(%error, node_id = envelope.to, "invalid membership")).ok()
}

/// Responds to any node of this cluster, also to an unknown or a removed one.
pub(super) fn respond_to_discover(
    raft: &RaftNode,
    caller: &Caller,
    request: pb::DiscoverRequest,
) -> Result<pb::KnownMembership, Status> {
    let envelope = required("DiscoverRequest", "envelope", request.envelope).map_err(invalid)?;
    raft.identity.check_cluster(caller, &envelope)?;
    let known = required("DiscoverRequest", "known", request.known);
    known.and_then(|known| learn(raft, envelope.from, known, false)).map_err(invalid)?;
    Ok(known_membership(raft))
}

fn known_membership(raft: &RaftNode) -> pb::KnownMembership {
    known_members::to_pb(&raft.members(), raft.identity.generation)
}

fn learn(
    raft: &RaftNode,
    from: u64,
    known: pb::KnownMembership,
    is_at_known_address: bool,
) -> Result<(), WireError> {
    const MESSAGE: &str = "KnownMembership";
    let theirs = Members::try_from(required(MESSAGE, "membership", known.membership)?)?;
    if let Some(problem) = theirs.entries().find_map(|node| node.problem()) {
        return Err(WireError::invalid(MESSAGE, "membership", problem));
    }
    if let Some(position) = theirs.position {
        raft.known().check_term(MESSAGE, "membership", position.term)?;
        raft.known().check_index(MESSAGE, "membership", position.index)?;
    }
    if raft.members().is_removed(from) {
        return Ok(());
    }
    let (members, sender) = (&raft.identity.members, theirs.entries().find(|node| node.id == from));
    // A forced node may have had an old membership, or none. Nodes that it has missed count as removed.
    if raft.membership().is_forced() && !raft.membership().is_learner() && theirs.cluster_id != 0 {
        members.change(|known| {
            known.inherit_id(&theirs);
            known.last_node_id = known.last_node_id.max(theirs.last_node_id);
        });
    }
    if Generation::from(known.generation) == raft.identity.generation {
        members.adopt(theirs);
    } else if theirs.is_removed(raft.identity.id) {
        // This node has missed its removal, and was forced to serve alone.
        members.change(|known| *known = theirs);
    }
    // While a node is reachable at its known address, a sender at another address is a copy of it.
    let may_be_copy = !is_at_known_address && raft.peer_client().reachable().any(|peer| peer.0 == from);
    members.change(|known| {
        let has_moved = |sender: &Peer| known.get(from).is_some_and(|node| node.address != sender.address);
        if let Some(sender) = sender.filter(|sender| !(may_be_copy && has_moved(sender))) {
            known.update(&sender);
        }
    });
    Ok(())
}

/// Keeps the copy in the data directory current, and forgets the starts of removed nodes. Never returns.
pub(super) async fn store_members(raft: Arc<RaftNode>) {
    let mut newest = raft.identity.members.subscribe();
    loop {
        let members = Arc::clone(&newest.borrow_and_update());
        // Until a cluster is formed, an edited configuration must take effect.
        if members.position.is_some() {
            let (data_dir, generation) = (raft.storage.data_dir.clone(), raft.identity.generation);
            let election = Arc::clone(raft.voting.store());
            let stored = os::run_blocking(move || {
                election.forget_peers(|peer| members.is_removed(peer))?;
                if known_members::load(&data_dir, generation).as_ref() != Some(&members) {
                    known_members::save(&data_dir, &members, generation)?;
                }
                anyhow::Ok(())
            });
            if let Err(error) = stored.await {
                warn!(%error, "failed to store the membership; the next start reads it from the log");
            }
        }
        // The sender lives as long as `raft`.
        let _ = newest.changed().await;
    }
}
