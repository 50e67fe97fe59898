//! The nodes of the cluster, and the steps by which they change. See `docs/internals/consensus.md`.
//!
//! - An added node is first `Joining`, as a Raft learner. Once it has caught up, it becomes `Regular`, and
//!   joins the voters through joint consensus.
//! - A node that is being removed becomes `Retiring`, and leaves the voters through joint consensus. Its
//!   peers then refuse its messages. Once it is declared down, it is deleted from the membership.
//!
//! [`Members`] is the content of a membership entry of the Raft log. This module has no clock and no I/O.

use std::collections::{BTreeMap, BTreeSet};

use proto::WireError;
use proto::convert::required;
use proto::pb::storage::v1 as pb;
pub use proto::pb::storage::v1::Standing;
use statedb::LogId;

use crate::config::{NODES_MAX, Peer};
use crate::voters::{Presence, Voters};

/// The nodes of the cluster, and which of them vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// The position of the log entry that contains this membership. It is `None` if the membership does not
    /// come from the log of the current generation.
    pub(crate) position: Option<LogId>,
    /// The id of the cluster, which the first leader chooses at random. It is 0 before that.
    pub cluster_id: u64,
    /// The greatest id that any node of the cluster has ever had. Ids are not reused, because each node's
    /// certificate contains its id.
    pub last_node_id: u64,
    pub(crate) voters: Voters,
    pub(crate) nodes: BTreeMap<u64, Member>,
}

/// A node of a membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The name of the node, or an empty string if it has none.
    pub name: String,
    /// The `host:port` at which the node is reached.
    pub address: String,
    /// The index of the range from which the node allocates Samba's persistent ids. It is less than
    /// `NODES_MAX`, and never changes.
    pub slot: u8,
    /// Whether the node is joining, is a regular member, or is being removed.
    pub standing: Standing,
}

/// Why a node is not added or removed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RefusedChange {
    #[error("{0}")]
    Invalid(String),
    #[error("node {0} has this name or address already: see `holdfast nodes`")]
    InUse(u64),
    #[error("a cluster has at most {NODES_MAX} nodes: remove one first")]
    Full,
    #[error("the cluster has no node {0}: see `holdfast nodes`")]
    NotFound(u64),
    #[error(
        "without node {0}, too few healthy nodes would be left for a quorum: first start or remove the nodes that are down, or add a node"
    )]
    CostsQuorum(u64),
    #[error(
        "most nodes are stopped, and do not vote: first start them, or replace their machines (see docs/operating/nodes.md)"
    )]
    FewerVoters,
    #[error("the previous change of the voters or of the leader is not complete: see `holdfast status`")]
    Unsettled,
}

impl Members {
    /// The membership of a new cluster, in which all nodes vote.
    pub fn of_file(cluster_id: u64, nodes: &[Peer]) -> Self {
        let sorted: BTreeMap<_, _> = nodes.iter().map(|node| (node.id, node.clone())).collect();
        let member = |(slot, Peer { id, name, address })| {
            (id, Member { name, address, slot, standing: Standing::Regular })
        };
        Self {
            position: None,
            cluster_id,
            last_node_id: sorted.keys().copied().max().unwrap_or(0),
            voters: Voters::of(sorted.keys().copied()),
            nodes: (0..).zip(sorted.into_values()).map(member).collect(),
        }
    }

    /// Returns the nodes that may exchange messages. A removed node is not returned, although it stays in
    /// `self.nodes` until it is declared down.
    pub fn active(&self) -> impl Iterator<Item = (u64, &Member)> + Clone {
        self.nodes.keys().filter_map(|id| Some((*id, self.get(*id)?)))
    }

    /// Returns the node with this id, if it is [active](Self::active).
    pub fn get(&self, id: u64) -> Option<&Member> {
        let votes = || self.voters.0.iter().any(|set| set.contains(&id));
        self.nodes.get(&id).filter(|member| member.standing != Standing::Retiring || votes())
    }

    /// Whether the voters are being changed by joint consensus.
    pub fn is_joint(&self) -> bool {
        self.voters.is_joint()
    }

    /// Whether the node with this id has yet to become a voter. In joint consensus, the old voters need a
    /// majority of their own, so a new voter makes up for no failure yet.
    pub fn is_joining(&self, id: u64) -> bool {
        let is_entering = matches!(&self.voters.0[..], [old, new] if !old.contains(&id) && new.contains(&id));
        is_entering || self.get(id).is_some_and(|member| member.standing == Standing::Joining)
    }

    /// Whether the node with this id was permanently removed. An id above `last_node_id` does not count as
    /// removed, because it may belong to a node that has joined since this membership was committed.
    pub fn is_removed(&self, id: u64) -> bool {
        self.position.is_some() && (1..=self.last_node_id).contains(&id) && self.get(id).is_none()
    }

    /// Returns the regular nodes, which are those that are neither joining nor retiring. Normally all of them
    /// vote. The exception is when most nodes were stopped and the set of voters was reduced as a result.
    pub fn regular(&self) -> BTreeSet<u64> {
        self.with_standing(Standing::Regular).collect()
    }

    /// Whether the voters are exactly the regular nodes, which are those that are neither joining nor
    /// retiring.
    pub(crate) fn has_regular_voters(&self) -> bool {
        self.voters == Voters::of(self.regular())
    }

    fn with_standing(&self, standing: Standing) -> impl Iterator<Item = u64> {
        self.nodes.iter().filter(move |(_, member)| member.standing == standing).map(|(id, _)| *id)
    }

    /// Updates a node's entry in the membership from the given `Peer`, which comes from that node's own
    /// configuration. The address is always updated. The name is updated only if no other node already uses
    /// it.
    pub(crate) fn update(&mut self, Peer { id, name, address }: &Peer) {
        let is_new_name = !name.is_empty() && self.nodes.values().all(|member| member.name != *name);
        let Some(member) = self.nodes.get_mut(id) else { return };
        member.address.clone_from(address);
        if is_new_name {
            member.name.clone_from(name);
        }
    }

    /// Takes the cluster's id from another membership, unless this one has an id.
    pub(crate) fn inherit_id(&mut self, other: &Self) {
        if self.cluster_id == 0 {
            self.cluster_id = other.cluster_id;
        }
    }

    /// The active nodes as entries of `node.toml`.
    pub fn entries(&self) -> impl Iterator<Item = Peer> {
        self.active().map(|(id, node)| Peer { id, name: node.name.clone(), address: node.address.clone() })
    }

    /// Adds a learner, and returns its id. Repeating the call returns the same id, as long as the node has
    /// not become a voter.
    pub(crate) fn add(&mut self, name: &str, address: &str) -> Result<u64, RefusedChange> {
        let id = self.last_node_id.checked_add(1).ok_or(RefusedChange::Full)?;
        self.add_as(id, name, address)
    }

    /// Like [`Self::add`], but the caller chooses the id. It must be an id that no node has ever had.
    pub(crate) fn add_as(&mut self, id: u64, name: &str, address: &str) -> Result<u64, RefusedChange> {
        let new = Peer { id, name: name.to_owned(), address: address.to_owned() };
        new.problem().map_or(Ok(()), |problem| Err(RefusedChange::Invalid(problem)))?;
        let clashes = |node: &Member| {
            node.address == address || (node.name.eq_ignore_ascii_case(name) && !name.is_empty())
        };
        if let Some((id, node)) = self.active().find(|(_, node)| clashes(node)) {
            let is_retry = (&*node.name, &*node.address, node.standing) == (name, address, Standing::Joining);
            return if is_retry { Ok(id) } else { Err(RefusedChange::InUse(id)) };
        }
        let is_free = |slot: &u8| self.nodes.values().all(|member| member.slot != *slot);
        let slot = (0..NODES_MAX).find(is_free).ok_or(RefusedChange::Full)?;
        self.nodes
            .insert(id, Member { name: new.name, address: new.address, slot, standing: Standing::Joining });
        self.last_node_id = self.last_node_id.max(id);
        Ok(id)
    }

    /// Begins to remove a node. The call is idempotent. `is_settled` says whether the waiting period after
    /// the previous membership change is over. A regular node cannot be removed before then.
    pub(crate) fn remove(
        &mut self,
        id: u64,
        presences: &BTreeMap<u64, Presence>,
        is_settled: bool,
    ) -> Result<(), RefusedChange> {
        if self.is_removed(id) {
            return Ok(());
        }
        let has_fewer_voters = !self.voters.is_joint() && !self.has_regular_voters();
        let member = self.nodes.get_mut(&id).ok_or(RefusedChange::NotFound(id))?;
        if member.standing == Standing::Regular {
            if !is_settled {
                return Err(if has_fewer_voters {
                    RefusedChange::FewerVoters
                } else {
                    RefusedChange::Unsettled
                });
            }
            self.voters = self.voters.toggled(id, presences).ok_or(RefusedChange::CostsQuorum(id))?;
        }
        member.standing = Standing::Retiring;
        Ok(())
    }

    /// Returns the new set of voters if the set should change now, as decided by [`Voters::next`]. A regular
    /// node that is missing from `presences` counts as absent.
    pub(crate) fn next_voters(&self, presences: &BTreeMap<u64, Presence>) -> Option<Voters> {
        let presence = |id| (id, presences.get(&id).copied().unwrap_or(Presence::Absent));
        self.voters.next(&self.regular().into_iter().map(presence).collect())
    }

    /// Makes the next automatic membership change, if one is due. The change is one of three: adjusting the
    /// set of voters, deleting a removed node from the list, or promoting a joining node. `is_up` says
    /// whether a node's SMB service is still recorded as up. For `is_settled`, see [`Self::remove`].
    pub(crate) fn advance(
        &mut self,
        presences: &BTreeMap<u64, Presence>,
        is_settled: bool,
        is_up: impl Fn(u64) -> bool,
    ) {
        // Delete a removed node from the list only after it has been declared down. There are two reasons.
        // First, its `smbd` may run until then, so its range of persistent ids (its slot) must not be reused.
        // Second, the leader needs the followers' reports on the node's lease in order to declare it down,
        // and followers report only on nodes that are in the list.
        let gone = self.with_standing(Standing::Retiring).find(|id| self.get(*id).is_none() && !is_up(*id));
        let is_steady =
            |id: &u64| matches!(presences.get(id), Some(Presence::Staying { is_steady: true, .. }));
        let ready = self.with_standing(Standing::Joining).find(is_steady).filter(|_| is_settled);
        if let Some(voters) = self.next_voters(presences) {
            self.voters = voters;
        } else if let Some(id) = gone {
            self.nodes.remove(&id);
        } else if let Some(id) = ready
            && let Some(voters) = self.voters.toggled(id, presences)
        {
            self.voters = voters;
            self.nodes.entry(id).and_modify(|member| member.standing = Standing::Regular);
        }
    }
}

impl From<&Members> for pb::Membership {
    fn from(members: &Members) -> Self {
        let set = |voters: &BTreeSet<u64>| pb::VoterSet { node_ids: voters.iter().copied().collect() };
        let member = |(id, member): (&u64, &Member)| pb::Member {
            node_id: *id,
            address: member.address.clone(),
            name: member.name.clone(),
            slot: Some(member.slot.into()),
            standing: member.standing.into(),
        };
        Self {
            configs: members.voters.0.iter().map(set).collect(),
            members: members.nodes.iter().map(member).collect(),
            cluster_id: members.cluster_id,
            last_node_id: members.last_node_id,
        }
    }
}

impl TryFrom<pb::Membership> for Members {
    type Error = WireError;

    fn try_from(message: pb::Membership) -> Result<Self, WireError> {
        if message.members.len() > NODES_MAX.into() {
            return Err(WireError::invalid("Membership", "members", "are too many"));
        }
        let member = |(rank, pb::Member { node_id, address, name, slot, standing }): (u32, _)| {
            let out_of_range = |field| WireError::invalid("Member", field, "is out of range");
            let slot = u8::try_from(slot.unwrap_or(rank)).ok().filter(|slot| *slot < NODES_MAX);
            let slot = slot.ok_or_else(|| out_of_range("slot"))?;
            let standing = Standing::try_from(standing).map_err(|_| out_of_range("standing"))?;
            Ok::<_, WireError>((node_id, Member { name, address, slot, standing }))
        };
        let nodes: BTreeMap<_, _> = (0..).zip(message.members).map(member).collect::<Result<_, _>>()?;
        Ok(Self {
            position: None,
            cluster_id: message.cluster_id,
            last_node_id: nodes.keys().copied().fold(message.last_node_id, u64::max),
            voters: Voters(
                message.configs.into_iter().map(|set| set.node_ids.into_iter().collect()).collect(),
            ),
            nodes,
        })
    }
}

impl From<&Members> for pb::StoredMembership {
    fn from(members: &Members) -> Self {
        Self { log_id: members.position.map(Into::into), membership: Some(members.into()) }
    }
}

impl TryFrom<pb::StoredMembership> for Members {
    type Error = WireError;

    fn try_from(message: pb::StoredMembership) -> Result<Self, WireError> {
        let members = Self::try_from(required("StoredMembership", "membership", message.membership)?)?;
        Ok(Self { position: message.log_id.map(Into::into), ..members })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Members {
        let nodes = [3, 1, 2].map(|id| Peer::unnamed(id, format!("node{id}:7400")));
        Members { position: Some(LogId { term: 1, index: 1 }), ..Members::of_file(7, &nodes) }
    }

    fn healthy(nodes: &[u64]) -> BTreeMap<u64, Presence> {
        nodes.iter().map(|id| (*id, Presence::Staying { serves: true, is_steady: true })).collect()
    }

    #[test]
    fn a_new_node_votes_when_it_has_caught_up_and_the_previous_change_has_settled() {
        let mut members = three();
        assert_eq!([(); 2].map(|()| members.add("d", "node4:7400")), [Ok(4), Ok(4)]);
        assert_eq!(members.add("d", "node5:7400"), Err(RefusedChange::InUse(4)));
        assert_eq!(members.add("e", "node1:7400"), Err(RefusedChange::InUse(1)));
        let old = Voters::of(1..=3);
        let all = [1, 2, 3, 4];
        for (present, is_settled, voters) in [
            (&all[..3], true, old.clone()),
            (&all, false, old.clone()),
            (&all, true, old.joint_with(all.into())),
            (&all, false, Voters::of(all)),
        ] {
            members.advance(&healthy(present), is_settled, |_| true);
            assert_eq!(members.voters, voters);
            assert_eq!(members.is_joining(4), voters != Voters::of(all));
        }
        assert_eq!(Members::try_from(pb::StoredMembership::from(&members)), Ok(members));
    }

    #[test]
    fn a_removal_that_would_cost_the_quorum_is_refused() {
        assert_eq!(three().remove(2, &healthy(&[1, 2]), true), Err(RefusedChange::CostsQuorum(2)));
        assert_eq!(three().remove(3, &healthy(&[1, 2]), false), Err(RefusedChange::Unsettled));
        assert_eq!(three().remove(3, &healthy(&[1, 2]), true), Ok(()));
        let mut alone = Members { voters: Voters::of([1]), ..three() };
        assert_eq!(alone.remove(3, &healthy(&[1]), false), Err(RefusedChange::FewerVoters));
    }

    #[test]
    fn the_slot_of_a_removed_node_is_reused_after_its_declaration_and_its_id_never() {
        let mut members = three();
        let all = healthy(&[1, 2, 3]);
        members.remove(3, &all, true).unwrap();
        assert!(!members.is_removed(3), "it is one of the joint voters");
        for (is_up, slot) in [(true, 3), (true, 3), (false, 2)] {
            members.advance(&all, false, |_| is_up);
            assert!(members.is_removed(3) && !members.is_removed(4));
            let mut more = members.clone();
            assert_eq!(more.add("d", "node4:7400"), Ok(4));
            assert_eq!(more.nodes[&4].slot, slot);
        }
    }
}
