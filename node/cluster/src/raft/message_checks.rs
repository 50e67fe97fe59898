//! Checks the sender of each message from a peer, and provides the bounds for the numbers in the message.

use std::sync::Arc;

use proto::convert::required;
use proto::pb::raft::v1 as pb;
use statedb::store::election::Start;

use super::bounds::Known;
use super::state_machine::AppliedState;
use super::voting::Voting;
use super::watched::Watched;
use crate::identity::{Identity, RefusedSender};
use crate::net::access::Caller;

/// Decides whether a message from a peer may reach Raft.
#[derive(Clone)]
pub(super) struct MessageChecks {
    pub(super) identity: Identity,
    pub(super) watched: Watched,
    pub(super) voting: Arc<Voting>,
    pub(super) applied: Arc<AppliedState>,
}

impl MessageChecks {
    /// Returns the node id of a message's sender. Refuses the message if it comes from another cluster or an
    /// unknown node, if it is meant for another node, or if its sender is forged. Also fails if the sender or
    /// this node has a stale data directory.
    pub(super) fn sender(
        &self,
        caller: &Caller,
        envelope: Option<pb::Envelope>,
    ) -> Result<u64, RefusedSender> {
        let envelope = required("request", "envelope", envelope)?;
        let from = self.identity.check(caller, Some(envelope))?;
        let start = Start::from(envelope.start);
        let known_start = Start::from(envelope.known_start);
        let own_start = self.voting.store().start();
        let known = self.voting.store().start_of(from);
        let is_outdated = own_start.is_superseded_by(known_start);
        // A start number identifies one run of a sidecar. If the numbers in the envelope differ from ours,
        // the sender may have restarted, or our data directory may be stale. An envelope can be forged if TLS
        // is off, so do not store its numbers. Instead, schedule a query to the peer at its configured
        // address.
        if is_outdated || (start != Start::default() && start != known) {
            self.voting.unknown_starts.send_if_modified(|unknown| unknown.insert(from));
        }
        let outdated = |node: u64| {
            format!("node {node} has a stale data directory: its peers have seen a later start of that node")
        };
        if is_outdated {
            return Err(RefusedSender::Mismatch(outdated(self.identity.id)));
        }
        if start != Start::default() && start.is_superseded_by(known) {
            return Err(RefusedSender::Mismatch(outdated(from)));
        }
        Ok(from)
    }

    /// Returns this node's term, applied index and cluster time, which are used to reject implausible values
    /// in messages from peers.
    pub(super) fn known(&self) -> Known {
        let (index, now) =
            self.applied.read(|state| (state.applied().map_or(0, |applied| applied.index), state.now()));
        Known { term: self.watched.vote().leader_id.term, index, now }
    }
}
