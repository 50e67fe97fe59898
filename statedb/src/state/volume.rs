//! Decides which node may mount the volume that Holdfast moves, and which of its replicas are current.
//!
//! At most one node *holds* the volume. The storage enforces that: a new holder shuts the previous one out
//! before it mounts. `docs/internals/volumes.md` explains why no acknowledged write can be lost.

use derive_more::Display;

use crate::state::{NodeId, Outcome, State, StorageState};

/// A node's relation to the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeRole {
    /// The log index at which the node got the volume, or 0 if it does not hold it.
    pub held_since: u64,
    /// Whether the node has a replica with every acknowledged write. Never true for a shared disk.
    pub is_current: bool,
    /// The log index of the node's last [`VolumeChange`], or 0 if it has made none.
    pub changed_at: u64,
}

/// What a node does with the volume. A change that the current state does not allow has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum VolumeChange {
    /// Takes a volume that is free, or whose holder no longer uses the storage for clients.
    #[display("take has_replica={has_replica}")]
    Take {
        /// False for a shared disk.
        has_replica: bool,
    },
    /// Takes the volume on an operator's order, even with an outdated replica.
    #[display("force has_replica={has_replica}")]
    Force {
        /// False for a shared disk.
        has_replica: bool,
    },
    /// The holder has unmounted the volume.
    Release,
    /// The holder says which replicas get its writes.
    #[display("replicate here={here} elsewhere={elsewhere}")]
    Replicate {
        /// Whether its own replica does.
        here: bool,
        /// Whether the other file server's does.
        elsewhere: bool,
    },
    /// The node has seen DRBD end a resynchronisation while nobody holds the volume.
    #[display("catch-up since={since}")]
    CatchUp {
        /// [`State::volume_changed_at`] from before the node looked.
        since: u64,
    },
    /// The node is no longer configured to move a volume.
    Forget,
}

impl State {
    /// The relation of `node` to the volume.
    #[must_use]
    pub fn volume_role(&self, node: NodeId) -> VolumeRole {
        self.node(node).map(|node| node.volume).unwrap_or_default()
    }

    /// The only node that may mount the volume.
    #[must_use]
    pub fn volume_holder(&self) -> Option<NodeId> {
        self.nodes().find(|(_, node)| node.volume.held_since != 0).map(|(id, _)| id)
    }

    /// Whether Holdfast moves a volume in this cluster.
    #[must_use]
    pub fn moves_volume(&self) -> bool {
        self.volume_changed_at() != 0
    }

    /// The log index of the last [`VolumeChange`] of any node, or 0.
    #[must_use]
    pub fn volume_changed_at(&self) -> u64 {
        self.nodes().map(|(_, node)| node.volume.changed_at).max().unwrap_or_default()
    }

    /// Whether `node` may have missed a write that another node's replica has.
    #[must_use]
    pub fn has_outdated_replica(&self, node: NodeId) -> bool {
        !self.volume_role(node).is_current && self.nodes().any(|(_, other)| other.volume.is_current)
    }

    /// Whether the volume may be taken from `holder`: its clients have left, or its fence has begun.
    #[must_use]
    pub fn may_lose_volume(&self, holder: NodeId) -> bool {
        self.storage(holder).map_or(!self.is_service_up(holder), |client| {
            !matches!(client.state, StorageState::Attached | StorageState::Due) && !client.is_only_ordered
        })
    }

    pub(super) fn change_volume(&mut self, id: NodeId, after: u64, change: VolumeChange) -> Outcome {
        let (own, holder) = (self.volume_role(id), self.volume_holder());
        if self.node(id).is_none() || own.changed_at != after {
            return Outcome::Updated;
        }
        let changed_at = self.applied.map_or(0, |applied| applied.index);
        let taken = |is_current| VolumeRole { held_since: changed_at, is_current, changed_at };
        // The second value says whether the other replicas are current, unless that stays as it is.
        let (role, elsewhere) = match change {
            VolumeChange::Take { has_replica }
                if holder.is_none_or(|holder| holder != id && self.may_lose_volume(holder))
                    && !self.has_outdated_replica(id) =>
            {
                (taken(has_replica), holder.map(|_| false))
            }
            VolumeChange::Force { has_replica } => (taken(has_replica), Some(false)),
            VolumeChange::Release if holder == Some(id) => {
                (VolumeRole { held_since: 0, changed_at, ..own }, None)
            }
            // A replica becomes current only by copying from one that is, and is connected.
            VolumeChange::Replicate { here, elsewhere }
                if holder == Some(id) && (elsewhere || (here && own.is_current)) =>
            {
                (VolumeRole { is_current: here, changed_at, ..own }, Some(elsewhere))
            }
            VolumeChange::CatchUp { since } if holder.is_none() && since == self.volume_changed_at() => {
                (VolumeRole { is_current: true, changed_at, ..own }, None)
            }
            VolumeChange::Forget => (VolumeRole::default(), None),
            _ => return Outcome::Updated,
        };
        for (other, node) in &mut self.nodes {
            if *other == id {
                node.volume = role;
            } else if change != VolumeChange::Forget {
                node.volume.held_since = 0;
                node.volume.is_current = elsewhere.unwrap_or(node.volume.is_current);
            }
        }
        Outcome::Updated
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{OWNER, OneServer};
    use crate::{Arbiter, Command, Instance, StorageChange};

    const FIRST: NodeId = OWNER.node;
    const SECOND: NodeId = NodeId(2);
    const TAKE: VolumeChange = VolumeChange::Take { has_replica: true };
    const BOTH: VolumeChange = VolumeChange::Replicate { here: true, elsewhere: true };
    const ALONE: VolumeChange = VolumeChange::Replicate { here: true, elsewhere: false };

    fn change(server: &mut OneServer, node: NodeId, change: VolumeChange) {
        let after = server.state.volume_role(node).changed_at;
        server.apply(&Command::ChangeVolume { node, after, change });
    }

    fn change_storage(server: &mut OneServer, change: StorageChange) {
        let after = server.state.storage(FIRST).map_or(0, |client| client.changed_at);
        server.apply(&Command::ChangeStorage { node: FIRST, after, change });
    }

    /// The first node serves, and both replicas are current.
    fn pair() -> OneServer {
        let mut server = OneServer::new();
        let arbiter = Arbiter::SmbServer;
        server.apply(&Command::RegisterNode { node: SECOND, instance: Instance([2; 16]), arbiter });
        change_storage(&mut server, StorageChange::Attach { host: "files1".into() });
        change(&mut server, FIRST, TAKE);
        change(&mut server, FIRST, BOTH);
        server
    }

    fn declare_down(server: &mut OneServer) {
        server.apply(&Command::NodeDown { node: FIRST, incarnation: OWNER.incarnation, silence: None });
    }

    fn holder_after_failover(server: &mut OneServer) -> Option<NodeId> {
        declare_down(server);
        change_storage(server, StorageChange::AbandonFence);
        change(server, SECOND, TAKE);
        server.state.volume_holder()
    }

    #[test]
    fn the_volume_stays_with_a_node_that_serves_or_may_yet_release_it() {
        let mut server = pair();
        change(&mut server, SECOND, TAKE);
        declare_down(&mut server);
        change(&mut server, SECOND, TAKE);
        assert_eq!(server.state.volume_holder(), Some(FIRST));
        assert_eq!(holder_after_failover(&mut server), Some(SECOND));
        assert_eq!(server.state.restored(), server.state);
    }

    #[test]
    fn either_the_primary_goes_on_alone_or_the_standby_takes_over() {
        let mut server = pair();
        change(&mut server, FIRST, ALONE);
        assert_eq!(holder_after_failover(&mut server), Some(FIRST));
        change(&mut server, SECOND, VolumeChange::Force { has_replica: true });
        assert_eq!(server.state.volume_holder(), Some(SECOND));

        let mut server = pair();
        assert_eq!(holder_after_failover(&mut server), Some(SECOND));
        change(&mut server, FIRST, ALONE);
        assert!(server.state.has_outdated_replica(FIRST) && !server.state.has_outdated_replica(SECOND));
    }

    #[test]
    fn a_late_report_of_a_working_connection_has_no_effect() {
        let mut server = pair();
        change(&mut server, FIRST, ALONE);
        let after = server.state.volume_role(FIRST).changed_at;
        change(&mut server, FIRST, ALONE);
        server.apply(&Command::ChangeVolume { node: FIRST, after, change: BOTH });
        assert!(server.state.has_outdated_replica(SECOND));
        change(&mut server, FIRST, BOTH);
        assert!(!server.state.has_outdated_replica(SECOND));
    }

    #[test]
    fn a_replica_catches_up_only_if_nobody_could_write_since_it_looked() {
        let mut server = pair();
        let is_outdated_after = |server: &mut OneServer, since| {
            change(server, SECOND, VolumeChange::CatchUp { since });
            server.state.has_outdated_replica(SECOND)
        };
        change(&mut server, FIRST, ALONE);
        let while_held = server.state.volume_changed_at();
        assert!(is_outdated_after(&mut server, while_held));
        change(&mut server, FIRST, VolumeChange::Release);
        assert!(is_outdated_after(&mut server, while_held));
        let while_free = server.state.volume_changed_at();
        assert!(!is_outdated_after(&mut server, while_free));
    }

    #[test]
    fn the_last_current_replica_is_never_outdated() {
        let mut server = pair();
        change(&mut server, FIRST, VolumeChange::Replicate { here: false, elsewhere: true });
        change(&mut server, FIRST, ALONE);
        change(&mut server, FIRST, VolumeChange::Replicate { here: false, elsewhere: false });
        assert!(server.state.has_outdated_replica(FIRST) && server.state.volume_role(SECOND).is_current);
    }
}
