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

use super::base::Base;
use super::logged_membership::LoggedMembership;
use super::message_checks::MessageChecks;
use super::network::{self, Peers, invalid};
use super::store::Store;
use super::voting::Voting;
use crate::config::Peer;
use crate::generation::Generation;
use crate::identity::Identity;
use crate::liveness::Liveness;
use crate::members::Members;
use crate::net::access::Caller;
use crate::{known_members, os};

/// How often memberships are exchanged with each peer while nothing changes. This is also the timeout of each
/// exchange.
const INTERVAL: Duration = Duration::from_secs(1);

/// Exchanges the committed membership with the peers, and keeps a copy in the data directory.
pub(super) struct Discovery {
    identity: Identity,
    store: Arc<Store>,
    peers: Peers,
    voting: Arc<Voting>,
    liveness: Arc<Liveness>,
    membership: LoggedMembership,
    checks: MessageChecks,
}

impl Discovery {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            identity: base.identity.clone(),
            store: Arc::clone(&base.store),
            peers: base.peers.clone(),
            voting: Arc::clone(&base.voting),
            liveness: Arc::clone(&base.liveness),
            membership: base.membership.clone(),
            checks: base.checks.clone(),
        }
    }

    /// Exchanges memberships with all peers. `configured` lists the nodes from `node.toml`. Never returns.
    pub(super) async fn discover(self: Arc<Self>, configured: Vec<Peer>) {
        let with_peer = |peer, address: String| {
            // Also try the configured address. If all nodes have moved at once, only the configuration knows
            // their new addresses.
            let other = configured.iter().find(|node| node.id == peer && node.address != address);
            self.exchange_with(peer, other.map(|node| node.address.clone()))
        };
        self.identity.members.for_each_peer(with_peer).await;
    }

    async fn exchange_with(&self, peer: u64, other_address: Option<String>) {
        let mut members = self.identity.members.subscribe();
        loop {
            if self.exchange(self.peers.control(peer), true).await.is_none()
                && let Some(address) = &other_address
            {
                self.exchange(self.peers.at(peer, address), false).await;
            }
            let _ = timeout(INTERVAL, members.changed()).await;
        }
    }

    /// Exchanges memberships with one peer. Returns `None` if the peer sends no valid response.
    async fn exchange(&self, peer: Option<network::Peer>, is_at_known_address: bool) -> Option<()> {
        let network::Peer { mut client, envelope } = peer?;
        let request = pb::DiscoverRequest { envelope: Some(envelope), known: Some(self.known_membership()) };
        let response = network::within(INTERVAL, client.discover(request)).await.ok()?;
        let learnt = self.learn(envelope.to, response.into_inner(), is_at_known_address);
        learnt.inspect_err(|error| debug!(%error, node_id = envelope.to, "invalid membership")).ok()
    }

    /// Handles a peer's `Discover` request, and returns the membership that this node knows. Any node of this
    /// cluster gets a response, even if it is unknown here or was removed.
    pub(super) fn respond_to_discover(
        &self,
        caller: &Caller,
        request: pb::DiscoverRequest,
    ) -> Result<pb::KnownMembership, Status> {
        let envelope = required("DiscoverRequest", "envelope", request.envelope).map_err(invalid)?;
        self.identity.check_cluster(caller, &envelope)?;
        let known = required("DiscoverRequest", "known", request.known);
        known.and_then(|known| self.learn(envelope.from, known, false)).map_err(invalid)?;
        Ok(self.known_membership())
    }

    fn known_membership(&self) -> pb::KnownMembership {
        known_members::to_pb(&self.membership.newest_known(), self.identity.generation)
    }

    fn learn(
        &self,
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
            self.checks.known().check_term(MESSAGE, "membership", position.term)?;
            self.checks.known().check_index(MESSAGE, "membership", position.index)?;
        }
        if self.membership.newest_known().is_removed(from) {
            return Ok(());
        }
        let members = &self.identity.members;
        let sender = theirs.entries().find(|node| node.id == from);
        // If this node was forced to serve alone, treat the nodes that joined while it was down as removed. A
        // node counts as removed if it is missing from our membership and its id is at most `last_node_id`,
        // so it is enough to raise `last_node_id` to the peer's value.
        if self.membership.is_forced() && !self.membership.is_learner() && theirs.cluster_id != 0 {
            members.change(|known| {
                known.inherit_id(&theirs);
                known.last_node_id = known.last_node_id.max(theirs.last_node_id);
            });
        }
        if Generation::from(known.generation) == self.identity.generation {
            members.adopt(theirs);
        } else if theirs.is_removed(self.identity.id) {
            // This node must have been removed without learning of it, and was later forced to serve alone.
            // Adopt the peer's membership, although it is from another generation, so that this node sees its
            // removal and stops.
            members.change(|known| *known = theirs);
        }
        // Accept the sender's new address. The exception is when a node with the same id is still reachable
        // at the old address, because the sender must then be a clone of that node.
        let may_be_copy = !is_at_known_address && self.liveness.reachable_peers().any(|peer| peer.0 == from);
        members.change(|known| {
            let has_moved =
                |sender: &Peer| known.get(from).is_some_and(|node| node.address != sender.address);
            if let Some(sender) = sender.filter(|sender| !(may_be_copy && has_moved(sender))) {
                known.update(&sender);
            }
        });
        Ok(())
    }

    /// Rewrites the membership file in the data directory whenever the membership changes. Also forgets the
    /// start numbers of removed peers. (A start number identifies one run of a sidecar.) Never returns.
    pub(super) async fn store_members(self: Arc<Self>) {
        let mut newest = self.identity.members.subscribe();
        loop {
            let members = Arc::clone(&newest.borrow_and_update());
            // Store nothing before the cluster is formed, so that edits of the configuration still take
            // effect.
            if members.position.is_some() {
                let data_dir = self.store.data_dir.clone();
                let generation = self.identity.generation;
                let election = Arc::clone(self.voting.store());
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
            // The channel cannot close, because its sender lives as long as `self`.
            let _ = newest.changed().await;
        }
    }
}
