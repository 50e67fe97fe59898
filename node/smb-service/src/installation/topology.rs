//! The rules that depend on whether the `smbd`s of the nodes share their opens. In this crate, "CTDB"
//! includes `clusterd`, which serves the same socket.
//!
//! [`Topology`] contains the rules, and keeps no state.
//! [`Coordination`](crate::opens::coordination::Coordination) performs the steps that involve other nodes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use samba::config::{ConfigError, DATABASES_OF_OPENS, SambaConfig};
use samba::{Layout, Location};
use shim_protocol::{NodeSlot, Reply};
use statedb::{Arbiter, Instance, NodeId, NodeState, Open, Owner, ShareName, State};

use self::Topology::{PrivateOpens, SharedOpens};
use super::host::Host;
use super::shares::Shares;
use crate::key_filter::KeyFilter;

/// Where the `smbd`s of the nodes keep their opens.
#[derive(Clone, Debug)]
pub(crate) enum Topology {
    /// Each `smbd` has databases of opens of its own, so one node at a time serves each share. This covers
    /// separate servers, and an active-passive pair, which shares only users and secrets.
    PrivateOpens {
        /// The directory that contains the databases.
        lock_directory: PathBuf,
    },
    /// The `smbd`s share their opens through CTDB, so all nodes serve all shares.
    SharedOpens {
        /// The socket of this node's ctdbd or `clusterd`.
        socket: PathBuf,
    },
}

impl Topology {
    /// Returns the topology that `smb.conf` describes.
    pub(crate) fn of(config: &SambaConfig) -> Self {
        match config.clustering.as_ref().filter(|clustering| clustering.shares_opens) {
            Some(clustering) => SharedOpens { socket: clustering.ctdbd_socket.clone() },
            None => PrivateOpens { lock_directory: config.lock_directory.clone() },
        }
    }

    /// Whether other nodes read and change the records that this node's `smbd` uses.
    pub(crate) fn shares_opens(&self) -> bool {
        matches!(self, SharedOpens { .. })
    }

    /// Where Samba's databases of opens are.
    pub(crate) fn location(&self) -> Location {
        match self.clone() {
            PrivateOpens { lock_directory } => Location::Plain { lock_directory },
            SharedOpens { socket } => Location::Clustered { socket },
        }
    }

    /// Returns the component that decides whether two opens conflict. The node reports this when it registers
    /// with the cluster.
    pub(crate) fn arbiter(&self) -> Arbiter {
        if self.shares_opens() { Arbiter::SmbCluster } else { Arbiter::SmbServer }
    }

    /// Rereads the clustering options from `smb.conf` if they matter, before the sidecar decides whether to
    /// accept a newly started `smbd`.
    pub(crate) async fn refresh_options(&self, shares: &Arc<Shares>) {
        // Clustering may just have been switched off, and an `smbd` without it could grant opens that
        // conflict with those of other nodes. A contradiction, in turn, may have been corrected since the
        // last reading.
        if self.shares_opens() || self.is_contradicted_by(shares) {
            shares.refresh_clustering().await;
        }
    }

    /// Whether `smb.conf` now describes a different topology. If the last run of `testparm` failed, the
    /// previously read options are used, so that such a failure does not stop the service.
    pub(crate) fn is_contradicted_by(&self, shares: &Shares) -> bool {
        match shares.error().as_deref() {
            Some(ConfigError::PartlyClustered { .. }) => true,
            // `smb.conf` enables persistent handles, but describes private opens.
            Some(ConfigError::Wrong { .. }) => self.shares_opens(),
            Some(ConfigError::Testparm(_)) | None => shares.config().shares_opens() != self.shares_opens(),
        }
    }

    /// Whether `file` is a Samba database that an `smbd` with this topology would never open. The name of a
    /// clustered database ends with the node's number, as in `brlock.tdb.2`.
    pub(crate) fn is_foreign_database(&self, file: &Path) -> bool {
        let name = if self.shares_opens() { file.file_name() } else { file.file_stem() };
        name.is_some_and(is_database_of_opens)
    }

    /// Ensures that no two nodes give the same persistent id to different opens. Unless all nodes allocate
    /// their ids in the same database, each is restricted to its own range.
    pub(crate) fn keep_ids_unique(&self, key_filter: &KeyFilter, slot: NodeSlot, layout: Layout) {
        if !self.shares_opens() {
            key_filter.page().set_allocator(slot, &samba::allocator::in_use_record(layout));
        }
    }

    /// Whether a process id from one of Samba's records certainly names a live process on this machine. In a
    /// shared record, the id may belong to a process on another node.
    pub(crate) fn is_live_local_process(&self, host: &dyn Host, process: u32) -> bool {
        !self.shares_opens() && !host.is_ending_or_killed(process)
    }

    /// Whether the `smbd` on this node (`here`) can affect `open` by writing a database record. `open` is an
    /// open that does not belong to this node.
    pub(crate) fn can_affect(&self, state: &State, open: &Open, here: Owner) -> bool {
        match self {
            PrivateOpens { .. } => {
                open.holder().is_none() && state.serves_files_of(here, &open.description.share)
            }
            SharedOpens { .. } => open.arbiter == Arbiter::SmbCluster,
        }
    }

    /// Whether replicating a change may be deferred, so that it shares a commit with a later change.
    pub(crate) fn may_defer(&self, change: MinorChange) -> bool {
        let concerns_other_nodes = match change {
            MinorChange::LeaseLostCaching | MinorChange::Disconnected => false,
            // Otherwise the node that broke the oplock would have to report the change, but that node may not
            // know the open yet.
            MinorChange::OplockLostCaching => true,
            // Other nodes use the process id to find the open's share-mode entry.
            MinorChange::NewProcess => true,
            // Another node may open the file at any moment, and needs the CLOSE to be committed first.
            MinorChange::Closed => true,
        };
        !(self.shares_opens() && concerns_other_nodes)
    }

    /// Whether the sidecar may claim a client's other orphans in advance when the client reclaims its first
    /// one. It must give such a claim back before anyone else uses the file. With shared opens, another node
    /// can open the file without asking this sidecar.
    pub(crate) fn may_claim_ahead(&self) -> bool {
        !self.shares_opens()
    }

    /// Returns the condition that the cluster must check when this node updates one of its own opens.
    pub(crate) fn update_condition(&self) -> UpdateCondition {
        if self.shares_opens() { UpdateCondition::ImageUnchanged } else { UpdateCondition::None }
    }

    /// Returns the reply to an `smbd` process whose reclaim has timed out while waiting for the open's
    /// previous holder to release the open.
    pub(crate) fn reply_to_timed_out_lookup(&self) -> Reply {
        match self {
            // Let Samba refuse this one reclaim. If the client were reset, each retry would wait for the same
            // hung process, and the client would lose its other handles too.
            PrivateOpens { .. } => Reply::Proceed,
            // Reset the client's connection, so that it retries. After a refusal, it would give up its
            // handle.
            SharedOpens { .. } => Reply::Exit,
        }
    }

    /// Decides whether this node (`here`) is responsible for writing a share's orphaned opens into Samba's
    /// databases.
    pub(crate) fn placer(&self, state: &State, share: &ShareName, here: Owner) -> Placer {
        match self {
            SharedOpens { .. } if placer_of_orphans(state) == Some(here.node) => Placer::OnlyHere,
            PrivateOpens { .. }
                if state.serving_node(share).is_none_or(|serving| serving == here)
                    && state.has_current_copy(here.node, share) =>
            {
                Placer::Here
            }
            _ => Placer::Elsewhere,
        }
    }

    /// Waits until this node has applied enough of the Raft log to edit Samba's records safely. The wait is
    /// unbounded, so the caller must apply a timeout.
    pub(crate) async fn prepare_edit(&self, replica: &Replica) {
        // An edit drops the share-mode entries and locks of any open that is missing from the replica. With
        // an outdated replica, it could destroy valid entries of other nodes.
        if self.shares_opens() {
            replica.caught_up().await;
        }
    }

    /// Returns the incarnations and `clusterd` instances that may hold Samba records that this node needs. If
    /// a node dies, the shared records that it was the last to use are lost, even if they describe the opens
    /// of other nodes.
    pub(crate) fn record_holders(&self, state: &State) -> BTreeSet<Instance> {
        if !self.shares_opens() {
            return BTreeSet::new();
        }
        let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up).map(|(_, node)| node.instance);
        let members = state.databases().cluster().members.iter().map(|member| member.instance);
        up.chain(members).collect()
    }

    /// How a drain ends the processes that serve clients.
    pub(crate) fn drain_rules(&self) -> DrainRules {
        match self {
            // Disconnect all clients at once, because a share can move only after its last client has left.
            PrivateOpens { .. } => DrainRules {
                batch_max: usize::MAX,
                exit_timeout: Duration::from_secs(1),
                kills_disconnecting: true,
            },
            // Move clients in batches, because the other nodes are busy with their own clients. The long
            // `exit_timeout` ensures that only hung processes are killed. After a kill, a client whose new
            // session already waits for the old one has to connect once more.
            SharedOpens { .. } => DrainRules {
                batch_max: 50,
                exit_timeout: Duration::from_secs(20),
                kills_disconnecting: false,
            },
        }
    }
}

/// A change to an open that need not be replicated immediately, because a failover is safe even without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MinorChange {
    /// The open's lease has lost caching rights.
    LeaseLostCaching,
    /// The open's oplock has lost caching rights.
    OplockLostCaching,
    /// The open's share-mode entry no longer names a process.
    Disconnected,
    /// A new process is reclaiming the open.
    NewProcess,
    /// The client has closed the open.
    Closed,
}

/// The condition under which the cluster accepts an update of an open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpdateCondition {
    /// The update is unconditional, because only the sender changes the open.
    None,
    /// No other node may have changed the open's image since the sender read it.
    ImageUnchanged,
}

/// Identifies the node that *places* an orphaned open. Placing an open means writing its records into Samba's
/// databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placer {
    /// Only this node places the orphan.
    OnlyHere,
    /// This node places the orphan. Other nodes may place copies in their own databases.
    Here,
    /// Another node places the orphan.
    Elsewhere,
}

/// How a drain ends the processes of clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DrainRules {
    /// How many clients are disconnected at a time.
    pub batch_max: usize,
    /// How long a process may take to finish its requests and exit before it is killed.
    pub exit_timeout: Duration,
    /// Whether to kill a process as soon as it is found disconnecting its opens, instead of after
    /// `exit_timeout`. Killing it shortens the client's wait: the process disconnects its opens one at a
    /// time, whereas the sidecar disconnects those of a dead process concurrently.
    pub kills_disconnecting: bool,
}

/// Whether a file name from `/proc/PID/fd` names one of the databases in which Samba keeps its opens.
fn is_database_of_opens(name: &OsStr) -> bool {
    DATABASES_OF_OPENS.contains(&name.to_string_lossy().trim_end_matches(" (deleted)"))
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
