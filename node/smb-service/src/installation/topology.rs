//! The topology says how the `smbd`s of the nodes work together: as separate servers, or as a Samba cluster
//! that shares its opens. In this crate, "CTDB" includes `clusterd`, which serves the same socket.
//!
//! Callers never ask which topology they run in. They use two interfaces, each of which has one
//! implementation per topology. [`Topology`] contains the rules, and keeps no state.
//! [`Coordination`](crate::opens::coordination::Coordination) performs the steps that involve other nodes.

pub(crate) mod samba_cluster;
pub(crate) mod separate_servers;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use futures::future::BoxFuture;
use samba::config::{DATABASES_OF_OPENS, SambaConfig};
use samba::{Layout, Location};
use shim_protocol::{NodeSlot, Reply};
use statedb::{Arbiter, Instance, Open, Owner, ShareName, State};

use self::samba_cluster::SambaCluster;
use self::separate_servers::SeparateServers;
use super::host::Host;
use super::shares::Shares;
use crate::key_filter::KeyFilter;

/// The rules that differ between separate servers and a Samba cluster.
pub(crate) trait Topology: Debug + Send + Sync {
    /// Where Samba's databases of opens are.
    fn location(&self) -> Location;

    /// Returns the component that decides whether two opens conflict. The node reports this when it registers
    /// with the cluster.
    fn arbiter(&self) -> Arbiter;

    /// Rereads the clustering options from `smb.conf`, before the sidecar decides whether to accept a newly
    /// started `smbd`. Does nothing if this topology needs no fresh values for that decision.
    fn refresh_options<'a>(&'a self, shares: &'a Arc<Shares>) -> BoxFuture<'a, ()>;

    /// Whether `smb.conf` now describes a different topology. If the last run of `testparm` failed, the
    /// previously read options are used, so that such a failure does not stop the service.
    fn is_contradicted_by(&self, shares: &Shares) -> bool;

    /// Whether `file` is a Samba database that belongs to a different topology. An `smbd` with this topology
    /// would never open it.
    fn is_foreign_database(&self, file: &Path) -> bool;

    /// Ensures that no two nodes give the same persistent id to different opens.
    fn keep_ids_unique(&self, key_filter: &KeyFilter, slot: NodeSlot, layout: Layout);

    /// Whether a process id from one of Samba's records certainly names a live process on this machine.
    fn is_live_local_process(&self, host: &dyn Host, process: u32) -> bool;

    /// Whether the `smbd` on this node (`here`) can affect `open` by writing a database record. `open` is an
    /// open that does not belong to this node.
    fn can_affect(&self, state: &State, open: &Open, here: Owner) -> bool;

    /// Whether replicating a change may be deferred, so that it shares a commit with a later change.
    fn may_defer(&self, change: MinorChange) -> bool;

    /// Whether the sidecar may claim a client's other orphans in advance when the client reclaims its first
    /// one.
    fn may_claim_ahead(&self) -> bool;

    /// Returns the condition that the cluster must check when this node updates one of its own opens. The
    /// update is accepted only if the condition holds.
    fn update_condition(&self) -> UpdateCondition;

    /// Says what it means if a process stores a file's share modes without the entry of an open that belongs
    /// to another process or is disconnected.
    fn explain_missing_entry(&self) -> MissingEntry;

    /// Returns the reply for a reclaim that has timed out while waiting for the open's previous holder to
    /// release the open. The reply goes to the `smbd` process that is attempting the reclaim.
    fn reply_to_timed_out_lookup(&self) -> Reply;

    /// Decides whether this node (`here`) is responsible for writing a share's orphaned opens into Samba's
    /// databases.
    fn placer(&self, state: &State, share: &ShareName, here: Owner) -> Placer;

    /// Waits until this node has applied enough of the Raft log to edit Samba's records safely. The wait is
    /// unbounded, so the caller must apply a timeout.
    fn prepare_edit<'a>(&self, replica: &'a Replica) -> BoxFuture<'a, ()>;

    /// Decides what happens to records that remain after an open has moved, or after the sidecar has
    /// restarted.
    fn leftovers(&self) -> Leftovers;

    /// Returns the incarnations and `clusterd` instances that may hold Samba records that this node needs. If
    /// one of them dies, those records can be lost.
    fn record_holders(&self, state: &State) -> BTreeSet<Instance>;

    /// Decides what to do if a file is due to be deleted, but its storage is not mounted on this node.
    fn if_unmounted(&self) -> IfUnmounted;

    /// How a drain ends the processes that serve clients.
    fn drain_rules(&self) -> DrainRules;
}

/// Returns the topology that `smb.conf` describes.
pub(crate) fn of(config: &SambaConfig) -> Arc<dyn Topology> {
    match config.clustering.as_ref().filter(|clustering| clustering.shares_opens) {
        Some(clustering) => Arc::new(SambaCluster { socket: clustering.ctdbd_socket.clone() }),
        None => Arc::new(SeparateServers { lock_directory: config.lock_directory.clone() }),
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

/// Why an open's entry is missing from the share modes of its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingEntry {
    /// The process that wrote the share-mode record has purged the disconnected open, because another client
    /// wants the file.
    Purged,
    /// Any node may have removed or lost the entry. `opens::ctdb::remote_opens` examines this case.
    Inconclusive,
}

/// The reconciler's policy for Samba records that this node may no longer need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leftovers {
    /// The reconciler removes obsolete records. They are this node's private copies, so no other node can
    /// remove them.
    CleanUp,
    /// The reconciler keeps the records, because another node may be using them.
    Leave,
}

/// What happens to a pending deletion if the storage of its share is not mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfUnmounted {
    /// The deletion is retried when a client enters the share, because the storage may arrive only then.
    WaitForClient,
    /// The deletion fails, because the storage should already be mounted.
    GiveUp,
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
