//! The type parameters of openraft, and short names for its types.

use std::sync::Arc;

use derive_more::Display;
use openraft::impls::leader_id_std;
use openraft::type_config::alias::CommittedLeaderIdOf;
use statedb::{Command, Outcome, Timestamp};

use crate::members::Member;

openraft::declare_raft_types!(
    /// Raft with at most one leader per term, so that a log id is (term, index).
    pub(crate) TypeConfig:
        D = Arc<Proposed>,
        R = Option<Outcome>,
        NodeId = u64,
        Node = Node,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
);

pub(super) type CommittedLeaderId = CommittedLeaderIdOf<TypeConfig>;
pub(super) type LogId = openraft::LogId<CommittedLeaderId>;
pub(super) type Vote = openraft::Vote<leader_id_std::LeaderId<u64, u64>>;
pub(super) type Payload = openraft::EntryPayload<Arc<Proposed>, Membership>;
pub(super) type Entry = openraft::Entry<CommittedLeaderId, Payload>;
pub(super) type Membership = openraft::Membership<u64, Node>;
pub(super) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;

/// The data that openraft stores for each node. openraft has no field for values that belong to the whole
/// membership, so every node carries a copy of `cluster_id` and `last_node_id`.
#[derive(Clone, Debug, Default, Eq)]
pub(crate) struct Node {
    pub(super) member: Member,
    pub(super) cluster_id: u64,
    pub(super) last_node_id: u64,
}

/// Lets a node change its name or address, by comparing only its `slot`, a number that never changes.
///
/// openraft requires each existing node to compare equal in the old and the new membership, because a new
/// address might lead to a different node. Holdfast does not need that safeguard, because every message names
/// its sender and receiver.
impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.member.slot == other.member.slot
    }
}

/// The content of a log entry: a command, and when the leader proposed it.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
#[display("{command} at={at}")]
pub(crate) struct Proposed {
    /// Cluster time at the leader.
    pub(crate) at: Timestamp,
    /// The time of day at the leader, in ms since 1970. The value is 0 if unknown. It is only shown to
    /// operators, and no decision depends on it.
    pub(crate) unix_ms: u64,
    /// The command.
    pub(crate) command: Command,
    /// The fields above, encoded as in the log and on the wire. The leader encodes them once.
    pub(crate) encoded: Arc<[u8]>,
}
