//! The one interface of all kinds of storage that Holdfast fences.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use proto::pb::ops::v1::Finding;

use crate::agent::Agents;
use crate::ceph::Ceph;
use crate::config::{Recognised, StorageConfig, StorageKind};
use crate::fencer::Fence;
use crate::gluster::Gluster;

/// How a kind of storage is fenced. All steps are idempotent, and may be cancelled.
#[derive(Debug)]
pub(crate) enum Driver {
    Ceph(Ceph),
    Gluster(Gluster),
    Agents(Agents),
}

impl Driver {
    pub(crate) fn of(config: &StorageConfig, data_dir: &Path) -> Option<Self> {
        match config.kind {
            StorageKind::Cephfs => Some(Self::Ceph(Ceph::default())),
            StorageKind::Glusterfs => Some(Self::Gluster(Gluster::new(data_dir))),
            StorageKind::FenceAgent => Some(Self::Agents(Agents(config.agents_dir.clone()))),
            StorageKind::Drbd | StorageKind::SelfFencing => None,
        }
    }

    /// Lifts this machine's fence. Its old clients must be gone.
    pub(crate) async fn lift(&self, host: &str, receipt: &str) -> Result<()> {
        match self {
            Self::Ceph(_) => Ceph::lift(receipt).await,
            Self::Gluster(_) => Ok(()),
            Self::Agents(agents) => agents.lift(host).await,
        }
    }

    /// Ends what dead processes of this machine have left at the storage. With Samba's modules, each process
    /// is a client of its own.
    pub(crate) async fn release_dead_processes(&self, is_serving: bool) -> Result<()> {
        match self {
            Self::Ceph(ceph) => ceph.evict_dead_processes(is_serving).await,
            Self::Gluster(gluster) => gluster.until_sent().await,
            Self::Agents(_) => Ok(()),
        }
    }

    /// Finds unsafe settings. An error means that this node could not fence the `others`.
    pub(crate) async fn check(&self, shares: &[Recognised], others: &[String]) -> Result<Vec<Finding>> {
        match self {
            Self::Ceph(ceph) => ceph.check(shares).await,
            Self::Gluster(gluster) => gluster.check(shares).await,
            Self::Agents(agents) => agents.check(others).await.map(|()| Vec::new()),
        }
    }
}

impl Fence for Driver {
    async fn fence(&self, host: &str) -> Result<String> {
        match self {
            Self::Ceph(_) => Ceph::fence(host).await,
            Self::Gluster(gluster) => gluster.fence().await.map(|()| String::new()),
            Self::Agents(agents) => agents.fence(host).await.map(|()| String::new()),
        }
    }

    fn delay(&self) -> Duration {
        match self {
            Self::Gluster(gluster) => gluster.delay().unwrap_or(Gluster::DEFAULT_DELAY),
            Self::Ceph(_) | Self::Agents(_) => Duration::ZERO,
        }
    }
}
