//! How the `smbd`s of the nodes are related: separate, or one CTDB cluster. Here, as in the rest of the
//! sidecar, "CTDB" includes `clusterd`, which serves the same socket.
//!
//! Only this module and [`crate::opens::ctdb`] know the difference. Other modules ask `Topology` for the rule
//! that they need.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use samba::databases::Location;
use statedb::{Arbiter, Instance, NodeId, NodeState, Open, Owner, ShareName, State};

/// How the `smbd` of this node is related to those of the other nodes. Contains where its databases are.
#[derive(Clone, Debug)]
pub(crate) struct Topology(pub Location);

/// Which node places an orphan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placer {
    /// This node, and no other.
    OnlyHere,
    /// This node. Others may place copies in their own databases.
    Here,
    /// Another node.
    Elsewhere,
}

/// How a drain ends the processes of clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DrainRules {
    /// How many clients are disconnected at a time.
    pub batch_max: usize,
    /// How long a process may take to finish its requests and exit before it is killed.
    pub exit_timeout: Duration,
    /// Whether a process that is still disconnecting its opens is killed before `exit_timeout`. The process
    /// needs a few commits for each open while its client waits. The sidecar disconnects them concurrently.
    pub kills_disconnecting: bool,
}

impl Topology {
    /// The topology that `smb.conf` describes.
    pub(crate) fn of(config: &samba::config::SambaConfig) -> Self {
        Self(match config.clustering.as_ref().filter(|it| it.shares_opens) {
            Some(clustering) => Location::Clustered { socket: clustering.ctdbd_socket.clone() },
            None => Location::Plain { lock_directory: config.lock_directory.clone() },
        })
    }

    /// The socket of the ctdbd on this node, for [`crate::opens::ctdb`]. `None` without CTDB.
    pub(crate) fn ctdbd_socket(&self) -> Option<&Path> {
        match &self.0 {
            Location::Clustered { socket } => Some(socket),
            Location::Plain { .. } => None,
        }
    }

    /// Whether the nodes share their opens, through ctdbd or `clusterd`.
    pub(crate) fn is_ctdb(&self) -> bool {
        self.ctdbd_socket().is_some()
    }

    /// What decides whether two opens exclude each other.
    pub(crate) fn arbiter(&self) -> Arbiter {
        if self.is_ctdb() { Arbiter::SmbCluster } else { Arbiter::SmbServer }
    }

    /// Whether each share has one serving node, because the `smbd`s do not know of each other's opens.
    pub(crate) fn has_serving_nodes(&self) -> bool {
        !self.is_ctdb()
    }

    /// Whether each node needs its own range of persistent ids. Under CTDB, all share one database.
    pub(crate) fn needs_id_ranges(&self) -> bool {
        !self.is_ctdb()
    }

    /// Whether no other node changes the records of this node's opens.
    pub(crate) fn is_only_writer(&self) -> bool {
        !self.is_ctdb()
    }

    /// Whether the records of an orphan are this node's own copy, which no other node removes.
    pub(crate) fn copies_orphans(&self) -> bool {
        !self.is_ctdb()
    }

    /// Whether a share-mode entry or a lock counts as stale if the cluster does not know its open. If so,
    /// this node must apply all committed entries before it edits records.
    pub(crate) fn drops_unknown_entries(&self) -> bool {
        self.is_ctdb()
    }

    /// Whether a store by `here` can affect an open that it does not hold. Under CTDB it can affect the opens
    /// of all nodes. Otherwise it can affect only the orphans whose files `here` serves.
    pub(crate) fn can_affect(&self, state: &State, open: &Open, here: Owner) -> bool {
        match self.is_ctdb() {
            true => open.arbiter == Arbiter::SmbCluster,
            false => open.holder().is_none() && state.serves_files_of(here, &open.description.share),
        }
    }

    /// Which node places the orphans of a share, as `here` sees it.
    pub(crate) fn placer(&self, state: &State, share: &ShareName, here: Owner) -> Placer {
        if self.is_ctdb() {
            let is_keeper = keeper_of_orphans(state) == Some(here.node);
            return if is_keeper { Placer::OnlyHere } else { Placer::Elsewhere };
        }
        match state.serving_node(share) {
            Some(serving) if serving != here => Placer::Elsewhere,
            _ => Placer::Here,
        }
    }

    /// The incarnations and `clusterd`s whose death can lose records of this node. CTDB loses the records
    /// that a dead node used last, whichever node has their opens.
    pub(crate) fn record_holders(&self, state: &State) -> BTreeSet<Instance> {
        let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up).map(|(_, node)| node.instance);
        let members = state.databases().cluster().members.iter().map(|member| member.instance);
        up.chain(members).filter(|_| self.is_ctdb()).collect()
    }

    /// How a drain ends the processes of clients.
    pub(crate) fn drain_rules(&self) -> DrainRules {
        if self.is_ctdb() {
            // Clients move in batches, because the other nodes serve clients of their own. A process is
            // killed only if it hangs: the client's new `smbd` waits for the end of the old session, and is
            // not notified of a kill, so the client would wait until it gives up.
            DrainRules { batch_max: 50, exit_timeout: Duration::from_secs(20), kills_disconnecting: false }
        } else {
            DrainRules {
                batch_max: usize::MAX,
                exit_timeout: Duration::from_secs(1),
                kills_disconnecting: true,
            }
        }
    }
}

/// The node that places the orphans of a CTDB cluster and removes them when they expire. It is the node that
/// has been up for longest, so a node that joins does not interrupt it. If it dies, the next one takes over.
pub(crate) fn keeper_of_orphans(state: &State) -> Option<NodeId> {
    let up =
        state.nodes().filter(|(_, node)| node.arbiter == Arbiter::SmbCluster && node.state == NodeState::Up);
    up.min_by_key(|(_, node)| node.registered_at).map(|(id, _)| id)
}

#[cfg(test)]
mod tests {
    use statedb::{Command, Limits, LogId, Timestamp};

    use super::*;

    #[test]
    fn a_node_that_joins_does_not_become_the_keeper_of_orphans() {
        let mut state = State::new(Limits::DEFAULT);
        let mut index = 0..;
        let mut start = |state: &mut State, node: u64, instance: u8| {
            let (node, instance) = (NodeId(node), Instance([instance; 16]));
            let start = Command::RegisterNode { node, instance, arbiter: Arbiter::SmbCluster };
            let index = index.next().expect("there is no end");
            state.apply(LogId { term: 1, index }, Timestamp(0), &start);
        };
        assert_eq!(keeper_of_orphans(&state), None);
        start(&mut state, 2, 1);
        start(&mut state, 1, 2);
        start(&mut state, 3, 3);
        assert_eq!(keeper_of_orphans(&state), Some(NodeId(2)));
        start(&mut state, 2, 4);
        assert_eq!(keeper_of_orphans(&state), Some(NodeId(1)));
        start(&mut state, 3, 5);
        assert_eq!(keeper_of_orphans(&state), Some(NodeId(1)));
    }
}
