//! The interface of a storage driver. A kind of storage has a driver if Holdfast itself has to fence nodes
//! from it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use cluster::replica::Replica;
use proto::pb::ops::v1::Finding;
use statedb::{NodeId, StorageClient};

use crate::config::Recognised;
use crate::context::{SmbServer, StorageIds};
use crate::fencer::Fence;
use crate::mounts::{MountTraits, OwnMounts};

/// The other file servers, by their host names.
pub(crate) type OtherHosts = BTreeMap<String, OtherHost>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct OtherHost {
    pub(crate) node: NodeId,
    /// Whether it has recorded a running watchdog.
    pub(crate) has_watchdog: bool,
}

/// What the agents of this machine would switch off.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum OwnFence {
    /// Only its access to the storage.
    Storage,
    Power {
        is_virtual: bool,
    },
}

/// Fences other nodes from one kind of storage, and brings this node back after it was fenced itself.
///
/// Every method must be idempotent, and may be cancelled at any point.
#[async_trait]
pub(crate) trait Driver: Debug + Send + Sync {
    /// See [`Fence::fence`].
    async fn fence(&self, replica: &Replica, node: NodeId) -> Result<String>;

    /// See [`Fence::delay`].
    fn delay(&self) -> Duration {
        Duration::ZERO
    }

    /// See [`Fence::patience`].
    fn patience(&self, _node: NodeId) -> Duration {
        Duration::ZERO
    }

    /// How long a fence of `node` takes if all goes well. `None` if only its watchdog can fence it.
    fn expected_time(&self, _node: NodeId) -> Option<Duration> {
        Some(self.delay())
    }

    /// How long the storage itself keeps the buffered writes of a silent client valid. `None` if the fence
    /// does not shorten such a time.
    fn keeps_buffers_for(&self) -> Option<Duration> {
        None
    }

    /// Whether a fence hits every program on the machine, and not just the storage clients that `smbd` uses.
    fn hits_whole_machine(&self) -> bool {
        false
    }

    /// Whether a fence takes a volume from the node, and harms nothing else.
    fn moves_volume(&self) -> bool {
        false
    }

    /// The device of the watchdog with which this machine is to fence itself.
    fn own_watchdog(&self) -> Option<PathBuf> {
        None
    }

    /// `None` if this machine has no agent, or if that is not known.
    async fn own_fence(&self) -> Option<OwnFence> {
        None
    }

    /// Whether a fence of this node reboots its machine, which ends all of the machine's mounts.
    async fn reboots_this_machine(&self) -> bool {
        false
    }

    /// Whether this driver fences a node merely by waiting for the storage's timeouts to expire. Such a fence
    /// cannot harm a healthy node. However, it works only if the fenced node itself terminates any of its
    /// storage clients that are stuck.
    fn only_waits(&self) -> bool {
        false
    }

    /// How mounts of this storage have to be probed and mounted.
    fn mount_traits(&self) -> MountTraits {
        MountTraits::default()
    }

    /// Finds unsafe settings. An error means that this node could not fence the `other_hosts`.
    async fn check(&self, shares: &[Recognised], other_hosts: &OtherHosts) -> Result<Vec<Finding>>;

    /// Checks whether this node's host name would keep other nodes from fencing it. Returns one message for
    /// each problem.
    fn check_host_name(&self, _own: Option<&StorageClient>, _other_hosts: &OtherHosts) -> Vec<String> {
        Vec::new()
    }

    /// Returns the reason if a fence of this node would miss one of the storage sessions that its `smbd` has
    /// reported.
    fn why_unidentified(&self, _shares: &[Recognised], _ids: &StorageIds) -> Option<String> {
        None
    }

    /// Explains why the cluster does not know the storage sessions of this node's running `smbd`. Returns
    /// `None` if it knows them, or if the fence does not need them.
    fn why_unrecorded(&self) -> Option<&'static str> {
        None
    }

    /// Gives this machine access to the storage before the node admits clients.
    async fn prepare_attach(&self) -> Result<()> {
        Ok(())
    }

    /// After `smbd` has exited, waits until none of its writes can still reach the storage.
    async fn release(&self, mounts: &OwnMounts, server: &dyn SmbServer) -> Result<()>;

    /// Cleans up the sessions or pending writes that this machine's dead processes have left behind. This is
    /// needed with Samba's VFS modules, where each `smbd` process is a separate storage client.
    async fn release_dead_processes(&self) -> Result<()> {
        Ok(())
    }

    /// Cleans up the storage sessions that the former mounts at these mount points have left behind.
    async fn release_ended_mounts(&self, _points: &[String]) {}

    /// The mount points whose storage clients this node must end while it is being fenced.
    async fn mounts_to_end_during_fence(&self, mounts: &OwnMounts) -> Vec<String>;

    /// Returns the mount points that this node must mount again after it has been fenced. A mount is included
    /// if it could still deliver an old write, or if it no longer works.
    async fn mounts_to_end_after_fence(&self, mounts: &OwnMounts, _own: &StorageClient) -> Vec<String> {
        self.mounts_to_end_during_fence(mounts).await
    }

    /// Lifts this node's own fence. The caller has already ended the mounts at the given mount points.
    async fn lift(&self, _own: &StorageClient, _ended: &[String]) -> Result<()> {
        Ok(())
    }
}

/// Lets the fencer use any driver. A bare `Box<dyn Driver>` would not do, because the compiler then fails to
/// prove that the fencer's futures are `Send`.
#[derive(Debug)]
pub(crate) struct AnyDriver(pub(crate) Box<dyn Driver>);

impl Fence for AnyDriver {
    async fn fence(&self, replica: &Replica, node: NodeId) -> Result<String> {
        self.0.fence(replica, node).await
    }

    fn delay(&self) -> Duration {
        self.0.delay()
    }

    fn patience(&self, node: NodeId) -> Duration {
        self.0.patience(node)
    }
}
