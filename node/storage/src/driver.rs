//! The one interface of all kinds of storage that Holdfast fences.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use cluster::replica::Replica;
use proto::pb::ops::v1::Finding;
use statedb::{NodeId, StorageState};

use crate::agent::Agents;
use crate::ceph::Ceph;
use crate::config::{Recognised, StorageConfig, StorageKind};
use crate::fencer::Fence;
use crate::gluster::Gluster;
use crate::objections::machine_of;

/// How a kind of storage is fenced. All steps are idempotent, and may be cancelled.
#[derive(Debug)]
pub(crate) enum Driver {
    Ceph(Ceph),
    Gluster(Gluster),
    Agents(Agents),
}

impl Driver {
    pub(crate) fn of(config: &StorageConfig, data_dir: &Path, replica: &Replica) -> Option<Self> {
        match config.kind {
            StorageKind::Cephfs => Some(Self::Ceph(Ceph::new(replica.clone()))),
            StorageKind::Glusterfs => Some(Self::Gluster(Gluster::new(data_dir))),
            StorageKind::FenceAgent => Some(Self::Agents(Agents(config.agents_dir.clone()))),
            StorageKind::Drbd | StorageKind::SelfFencing => None,
        }
    }

    /// Ends what dead processes of this machine have left at the storage. With Samba's modules, each process
    /// is a client of its own.
    pub(crate) async fn release_dead_processes(&self) -> Result<()> {
        match self {
            Self::Ceph(ceph) => ceph.evict_ended(&[]).await,
            Self::Gluster(gluster) => gluster.until_sent().await,
            Self::Agents(_) => Ok(()),
        }
    }

    /// Finds unsafe settings. An error means that this node could not fence the `others`.
    pub(crate) async fn check(&self, shares: &[Recognised], others: &[String]) -> Result<Vec<Finding>> {
        match self {
            Self::Ceph(ceph) => ceph.check().await,
            Self::Gluster(gluster) => gluster.check(shares).await,
            Self::Agents(agents) => agents.check(others).await.map(|()| Vec::new()),
        }
    }
}

impl Fence for Driver {
    async fn fence(&self, replica: &Replica, node: NodeId) -> Result<String> {
        match self {
            Self::Ceph(ceph) => return ceph.fence(node).await,
            Self::Gluster(gluster) => gluster.fence(replica, node).await?,
            Self::Agents(agents) => agents.fence(&host_of(replica, node)?).await?,
        }
        Ok(String::new())
    }

    fn delay(&self) -> Duration {
        match self {
            Self::Gluster(gluster) => gluster.delay().unwrap_or(Gluster::DEFAULT_DELAY),
            Self::Ceph(_) | Self::Agents(_) => Duration::ZERO,
        }
    }
}

fn host_of(replica: &Replica, node: NodeId) -> Result<String> {
    let host = machine_of(replica, node)?.host;
    let is_ambiguous = replica.read(|state| {
        let mut clients = state.nodes().filter_map(|(_, node)| node.storage.as_ref());
        clients.any(|other| other.host == host && other.state == StorageState::Attached)
    });
    ensure!(!is_ambiguous, "a living node has the host name {host}, too");
    Ok(host.to_string())
}
