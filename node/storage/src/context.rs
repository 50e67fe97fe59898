//! The interface through which this crate uses the rest of the sidecar. The daemon provides the
//! implementation.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use health::Observations;
use health::probe::{Demand, Probe};
use samba::config::ShareSection;
use statedb::{Owner, ShareName};
use tokio::sync::watch;

use crate::config::RootsInUse;

/// Maps a share and a mount point to the id of the storage cluster that `smbd` found there.
///
/// The id is `None` if `smbd` could not identify its session. The mount point is empty if the share reaches
/// the storage through a VFS module.
pub type StorageIds = BTreeMap<(ShareName, String), Option<String>>;

/// The other parts of the sidecar.
#[derive(Debug)]
pub struct Context {
    /// The replicated state.
    pub replica: Replica,
    /// The service lease, which says whether `smbd` may serve clients.
    pub lease: Arc<ServiceLease>,
    /// Receives the results of the checks, for the status and for remediation.
    pub observations: Arc<Observations>,
    /// The storage clusters that `smbd` has reported.
    pub storage_ids: watch::Sender<StorageIds>,
    /// Receives whether the volumes that Holdfast moves are mounted on this node.
    pub has_volume: watch::Sender<bool>,
    /// The longest time for which a client is kept waiting during a failover.
    pub client_wait_max: Duration,
    /// The SMB server that uses the storage on this node.
    pub server: Box<dyn SmbServer>,
}

/// The operations of this node's SMB server that the storage code needs.
pub trait SmbServer: Debug + Send + Sync {
    /// Whether the sidecar has started to serve Samba. This is never true on a node that only votes.
    fn is_served(&self) -> bool;

    /// The `smb.conf` sections of the protected shares.
    fn protected_shares(&self) -> Vec<ShareSection>;

    /// Where the clients of other nodes have handles, in the shares that have no fixed path.
    fn roots_in_use(&self) -> RootsInUse;

    /// Whether a drain is complete, meaning that all clients have left and all hooks have run. The drain is
    /// identified by its [`drained_at`](statedb::Node::drained_at) value.
    fn has_completed_drain(&self, drained_at: u64) -> bool;

    /// Whether the main `smbd` process has exited, but its incarnation has not ended yet.
    fn is_ending(&self) -> bool;

    /// Whether the storage belongs to a node that was forced to serve alone, and this cluster has missed
    /// that.
    fn is_outdated(&self) -> bool;

    /// Kills the processes of an incarnation.
    fn end(&self, owner: Owner);

    /// Whether the administrator's hooks have taken over storage and have not released it yet.
    fn do_hooks_hold_storage(&self) -> BoxFuture<'_, bool>;

    /// Returns a stream that says which shares and mounts this node's SMB clients need. The stream yields a
    /// new map whenever those needs may have changed.
    fn demands(&self) -> BoxStream<'static, BTreeMap<Probe, Demand>>;

    /// Waits until an `smbd` process has crashed and cleanup is needed. Returns the total number of crashes
    /// so far.
    fn unreleased_crashes(&self) -> BoxFuture<'_, u64>;

    /// Reports that the cleanup after the first `count` crashes is over.
    fn note_released_crashes(&self, count: u64);
}
