//! The rules for a Samba cluster, where the `smbd`s share their opens through ctdbd or `clusterd`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use futures::future::BoxFuture;
use samba::config::ConfigError;
use samba::{Layout, Location};
use shim_protocol::{NodeSlot, Reply};
use statedb::{Arbiter, Instance, NodeId, NodeState, Open, Owner, ShareName, State};

use super::{
    DrainRules, IfUnmounted, Leftovers, MinorChange, MissingEntry, Placer, Topology, UpdateCondition,
    is_database_of_opens,
};
use crate::installation::host::Host;
use crate::installation::shares::Shares;
use crate::key_filter::KeyFilter;

/// The topology in which all nodes serve all shares.
#[derive(Debug)]
pub(crate) struct SambaCluster {
    /// The socket of this node's ctdbd or `clusterd`.
    pub socket: PathBuf,
}

impl Topology for SambaCluster {
    fn location(&self) -> Location {
        Location::Clustered { socket: self.socket.clone() }
    }

    fn arbiter(&self) -> Arbiter {
        Arbiter::SmbCluster
    }

    /// Always rereads the options, in case clustering has just been switched off in `smb.conf`. An `smbd`
    /// that starts without clustering cannot see the opens of other nodes, and could grant conflicting opens.
    fn refresh_options<'a>(&'a self, shares: &'a Arc<Shares>) -> BoxFuture<'a, ()> {
        Box::pin(shares.refresh_clustering())
    }

    fn is_contradicted_by(&self, shares: &Shares) -> bool {
        match shares.error().as_deref() {
            Some(ConfigError::PartlyClustered { .. }) => true,
            // This error means that `smb.conf` enables persistent handles without sharing the opens between
            // nodes, so it no longer describes this topology.
            Some(ConfigError::Wrong { .. }) => true,
            Some(ConfigError::Testparm(_)) | None => !shares.config().shares_opens(),
        }
    }

    fn is_foreign_database(&self, file: &Path) -> bool {
        file.file_name().is_some_and(is_database_of_opens)
    }

    /// Does nothing, because all nodes allocate their ids in the same database.
    fn keep_ids_unique(&self, _: &KeyFilter, _: NodeSlot, _: Layout) {}

    /// Always returns false, because the id may belong to a process on another node.
    fn is_live_local_process(&self, _: &dyn Host, _: u32) -> bool {
        false
    }

    fn can_affect(&self, _: &State, open: &Open, _: Owner) -> bool {
        open.arbiter == Arbiter::SmbCluster
    }

    fn may_defer(&self, change: MinorChange) -> bool {
        match change {
            MinorChange::LeaseLostCaching | MinorChange::Disconnected => true,
            // Replicate this change at once. Otherwise the node that broke the oplock would have to report
            // the change, but that node may not know the open yet.
            MinorChange::OplockLostCaching => false,
            // Other nodes need the new process id at once, because they use it to find the open's share-mode
            // entry.
            MinorChange::NewProcess => false,
            // Another node may open the file at any moment, and needs the CLOSE to be committed first.
            MinorChange::Closed => false,
        }
    }

    fn may_claim_ahead(&self) -> bool {
        // If the sidecar claims an open in advance, it must give that claim back before anyone else uses the
        // file. It cannot ensure that in a Samba cluster, where another node can open the file without asking
        // this sidecar.
        false
    }

    fn update_condition(&self) -> UpdateCondition {
        UpdateCondition::ImageUnchanged
    }

    fn explain_missing_entry(&self) -> MissingEntry {
        MissingEntry::Inconclusive
    }

    /// Resets the client's connection, so that it retries the reclaim. If we refused the reclaim instead, the
    /// client would give up its handle.
    fn reply_to_timed_out_lookup(&self) -> Reply {
        Reply::SelfFence
    }

    fn placer(&self, state: &State, _: &ShareName, here: Owner) -> Placer {
        if placer_of_orphans(state) == Some(here.node) { Placer::OnlyHere } else { Placer::Elsewhere }
    }

    /// Catches up with the Raft log. When this node edits a record, it drops the share-mode entries and locks
    /// of any open that is missing from its replica. With an outdated replica, it could therefore destroy
    /// valid entries.
    fn prepare_edit<'a>(&self, replica: &'a Replica) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            replica.caught_up().await;
        })
    }

    fn leftovers(&self) -> Leftovers {
        Leftovers::Leave
    }

    /// Returns every running incarnation and `clusterd` member. If a node dies, the records that it was the
    /// last to use are lost, even if they describe the opens of other nodes.
    fn record_holders(&self, state: &State) -> BTreeSet<Instance> {
        let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up).map(|(_, node)| node.instance);
        let members = state.databases().cluster().members.iter().map(|member| member.instance);
        up.chain(members).collect()
    }

    fn if_unmounted(&self) -> IfUnmounted {
        IfUnmounted::GiveUp
    }

    /// Moves clients in batches, because the other nodes are busy with their own clients. The long
    /// `exit_timeout` ensures that only hung processes are killed. After a kill, a client whose new session
    /// already waits for the old one has to connect once more.
    fn drain_rules(&self) -> DrainRules {
        DrainRules { batch_max: 50, exit_timeout: Duration::from_secs(20), kills_disconnecting: false }
    }
}

/// Returns the *placer*: the node that places the orphans of a Samba cluster and removes them when they
/// expire. The placer is the node that has been up longest, so the role does not move when a node joins.
pub(crate) fn placer_of_orphans(state: &State) -> Option<NodeId> {
    let up =
        state.nodes().filter(|(_, node)| node.arbiter == Arbiter::SmbCluster && node.state == NodeState::Up);
    up.min_by_key(|(_, node)| node.registered_at).map(|(id, _)| id)
}

#[cfg(test)]
mod tests {
    use statedb::{Command, Limits, LogId, Timestamp};

    use super::*;

    #[test]
    fn a_node_that_joins_does_not_become_the_placer_of_orphans() {
        let mut state = State::new(Limits::DEFAULT);
        let mut index = 0..;
        let mut start = |state: &mut State, node: u64, instance: u8| {
            let node = NodeId(node);
            let instance = Instance([instance; 16]);
            let start = Command::RegisterNode { node, instance, arbiter: Arbiter::SmbCluster };
            let index = index.next().expect("there is no end");
            state.apply(LogId { term: 1, index }, Timestamp(0), &start);
        };
        assert_eq!(placer_of_orphans(&state), None);
        start(&mut state, 2, 1);
        start(&mut state, 1, 2);
        start(&mut state, 3, 3);
        assert_eq!(placer_of_orphans(&state), Some(NodeId(2)));
        start(&mut state, 2, 4);
        assert_eq!(placer_of_orphans(&state), Some(NodeId(1)));
        start(&mut state, 3, 5);
        assert_eq!(placer_of_orphans(&state), Some(NodeId(1)));
    }
}
