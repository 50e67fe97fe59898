//! Keeps a share for the node that holds its public address.
//!
//! Only one node at a time serves a share. If a client at another node's fixed address could take an idle
//! share, the public address would refuse all other clients for as long as that one stays.

use health::Topic;
use statedb::{ShareName, State};
use steering::public_addresses::holder_elsewhere;
use tokio::time::timeout;
use tracing::warn;

use super::{Gate, GateDecision};
use crate::HELD_MAX;

impl Gate {
    /// Refuses a client if another node holds the public address of its share. The client may have come
    /// because that node has died, so it first waits for as long as the cluster needs to notice a death.
    pub(crate) async fn leave_to_address_holder(&self, share: &ShareName) -> Option<GateDecision> {
        let (public, here) = (self.context.server_addresses.public(), self.proposer.owner());
        let holder = |state: &State| holder_elsewhere(state, &public, here, share);
        self.replica.read(holder)?;
        let within = self.replica.timeouts().now().declaration_within().min(HELD_MAX);
        let _ = timeout(within, self.replica.until(|state| holder(state).is_none())).await;
        let (address, owner) = self.replica.read(holder)?;
        warn!(%share, %address, node_id = %owner.node, "refusing a tree connect: another node has the public address of the share");
        let why = format!(
            "node {} serves the share {share} at the public address {address}: lead all clients of the share to that address",
            owner.node
        );
        self.context.observations.note_refusal(Topic::Clients, &[share.clone()].into(), &why);
        Some(GateDecision::ServedBy(owner))
    }
}
