//! How the nodes of a cluster recognise each other.

use std::collections::BTreeSet;

use proto::WireError;
use proto::convert::required;
use proto::pb::raft::v1 as pb;
use statedb::ClusterVersion;

use crate::generation::Generation;
use crate::known_members::KnownMembers;
use crate::net::access::Caller;
use crate::net::audit;
use crate::settings::CurrentTimeouts;

/// This node and its cluster.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    /// This node.
    pub(crate) id: u64,
    /// The [`checksum`] of the cluster's name. It distinguishes clusters that do not have an id yet.
    pub(crate) cluster: u32,
    /// The generation of the cluster to which the state of this node belongs.
    pub(crate) generation: Generation,
    /// The nodes of the cluster, and its id.
    pub(crate) members: KnownMembers,
    /// The newest cluster version that this node supports.
    pub(crate) newest_version: ClusterVersion,
    /// The timeouts of the cluster, and its version.
    pub(crate) timeouts: CurrentTimeouts,
}

/// Why a message is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RefusedSender {
    /// The message does not name its sender.
    #[error(transparent)]
    Unnamed(#[from] WireError),
    /// The two nodes disagree about the cluster or about each other's identity, or one of them runs a release
    /// that is too old.
    #[error("{0}")]
    Mismatch(String),
    /// The sender in the message does not match the caller's certificate.
    #[error("{0}")]
    Forged(String),
    /// A node was forced to serve alone, and either the sender or this node is still in the old generation.
    #[error("node {} was forced to serve alone, and the sender or the receiver of this message has not discarded its old state yet", theirs.max(own).forced_node)]
    OtherGeneration {
        /// The generation of the sender.
        theirs: Generation,
        /// The generation of this node.
        own: Generation,
    },
}

/// The checksum that represents a cluster name or an address in the envelope of a message.
#[must_use]
pub fn checksum(text: &str) -> u32 {
    crc32fast::hash(text.as_bytes())
}

impl Identity {
    /// All nodes of the cluster.
    pub(crate) fn nodes(&self) -> BTreeSet<u64> {
        self.members.now().active().map(|(id, _)| id).collect()
    }

    /// The other nodes.
    pub(crate) fn peers(&self) -> BTreeSet<u64> {
        self.members.now().active().map(|(id, _)| id).filter(|id| *id != self.id).collect()
    }

    /// The envelope of a message from this node to a peer.
    pub(crate) fn envelope(&self, to: u64) -> pb::Envelope {
        pb::Envelope {
            cluster: self.cluster.into(),
            cluster_id: self.members.now().cluster_id,
            address: Some(checksum(&self.members.own().address)),
            from: self.id,
            to,
            cluster_version: self.required_version().0,
            newest_version: self.newest_version.0,
            generation: (self.generation != Generation::default()).then(|| self.generation.into()),
            ..pb::Envelope::default()
        }
    }

    /// The cluster version that a peer must support, even if this node has not applied any settings yet.
    fn required_version(&self) -> ClusterVersion {
        self.timeouts.version().max(ClusterVersion::OLDEST)
    }

    /// Fails if this node's release is too old for the given cluster version.
    pub(crate) fn supports(&self, cluster: ClusterVersion) -> Result<(), String> {
        check_release(self.id, self.newest_version, cluster)
    }

    /// Refuses a message that is from another cluster, is meant for another node, or has a forged sender.
    /// Also refuses a sender whose release is too old.
    pub(crate) fn check_cluster(
        &self,
        caller: &Caller,
        envelope: &pb::Envelope,
    ) -> Result<(), RefusedSender> {
        let pb::Envelope { cluster, cluster_id, from, to, .. } = *envelope;
        let here = self.id;
        let own_id = self.members.now().cluster_id;
        if cluster != u64::from(self.cluster) || (cluster_id != own_id && cluster_id != 0 && own_id != 0) {
            return Err(RefusedSender::Mismatch(format!(
                "node {from} belongs to another cluster than node {here}: compare their [cluster] sections, and the ids in `holdfast nodes`"
            )));
        }
        if to != here || from == here {
            return Err(RefusedSender::Mismatch(format!(
                "a message from node {from} to node {to} has reached node {here}: is an id used twice?"
            )));
        }
        if !caller.may_speak_for(from) {
            let forged = format!("a message that names node {from} as its sender comes from {caller}");
            audit::refused(caller, "a message between nodes", &forged);
            return Err(RefusedSender::Forged(forged));
        }
        check_release(from, ClusterVersion(envelope.newest_version), self.required_version())
            .map_err(RefusedSender::Mismatch)
    }

    /// Validates the envelope of a message, and returns the sender's node id. In addition to the checks of
    /// [`Self::check_cluster`], the sender must be a member and belong to this node's generation. This node
    /// must also support the cluster version.
    pub(crate) fn check(
        &self,
        caller: &Caller,
        envelope: Option<pb::Envelope>,
    ) -> Result<u64, RefusedSender> {
        let envelope = required("request", "envelope", envelope)?;
        self.check_cluster(caller, &envelope)?;
        let pb::Envelope { from, address, cluster_version, generation, .. } = envelope;
        let theirs = Generation::from(generation);
        let own = self.generation;
        let members = self.members.now();
        // Check the generation before checking that the sender is a member. If this node was forced to serve
        // alone, it does not know the nodes that joined while it was down, but it must still tell them about
        // its new generation. Skip the generation check if the sender has been removed from the cluster,
        // because a removed node must not be able to make this node discard its state.
        if theirs != own && !members.is_removed(from) {
            return Err(RefusedSender::OtherGeneration { theirs, own });
        }
        let Some(member) = members.get(from) else {
            return Err(RefusedSender::Mismatch(format!(
                "node {from} is not a member of the cluster: it was removed, or has not run `holdfast join`"
            )));
        };
        if address.is_some_and(|address| address != checksum(&member.address)) {
            return Err(RefusedSender::Mismatch(format!(
                "node {from} is at {}, and gets another address only when it is silent there",
                member.address
            )));
        }
        self.supports(ClusterVersion(cluster_version)).map_err(RefusedSender::Mismatch)?;
        Ok(from)
    }
}

/// Fails if the release on `node` is too old. `newest` is the highest cluster version that the node supports,
/// and `cluster` is the version in use.
fn check_release(node: u64, newest: ClusterVersion, cluster: ClusterVersion) -> Result<(), String> {
    if newest < cluster {
        return Err(format!(
            "the release of Holdfast on node {node} is too old: it supports cluster version {newest}, and the cluster has version {cluster}; install the release of the other nodes there"
        ));
    }
    Ok(())
}
