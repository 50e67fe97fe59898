//! New servers for one test.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex as SyncMutex},
    time::{Duration, Instant},
};

use anyhow::Result;
use node::cluster::config::Profile;
use proto::pb::ops::v1::StatusResponse;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    task::JoinSet,
};

use crate::{
    cluster::{Cluster, ClusterOptions, Clustering, node_id},
    proxy::{Fault, FaultError, InjectFault},
    samba::{SambaSite, SambaTools},
};

/// The servers behind the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Servers {
    /// A single `smbd`.
    Alone,
    /// The same nodes as with Holdfast, but without it.
    Unprotected,
    /// Nodes with Holdfast.
    Protected,
}

/// How servers are started.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// A program that can run as `holdfast`.
    pub program: PathBuf,
    /// The installed Samba.
    pub tools: SambaTools,
    /// Whether the `smbd`s of several nodes share their records.
    pub clustering: Clustering,
    /// Whether the servers with Holdfast have `clusterd`.
    pub clusterd: bool,
    /// The timeout of the servers with Holdfast.
    pub profile: Profile,
    /// The cluster file system of the share.
    pub fs: Option<crate::cluster_fs::FsOptions>,
    /// How many faults one test may cause. If there are several, killed nodes are started again.
    pub kills: usize,
    /// Samba's log level.
    pub log_level: u8,
}

/// The log filter of the sidecars: their own events, and warnings of Raft.
const SIDECAR_LOG: &str = "info,openraft=warn";

const NEVER_POISONED: &str = "no thread panics while holding it";

/// Running servers. Dropping them kills them.
pub(super) struct Nodes {
    site: Arc<SambaSite>,
    addresses: Vec<SocketAddr>,
    fence_after: Duration,
    faults: FaultInjector,
}

/// Injects faults into nodes.
#[derive(Clone)]
struct FaultInjector {
    cluster: Arc<Mutex<Cluster>>,
    /// Whether killed nodes are started again.
    come_back: bool,
    /// Nodes that are being started again.
    restarts: Arc<SyncMutex<JoinSet<Result<()>>>>,
    /// When a node was cut off.
    cut_off_at: Arc<SyncMutex<Option<Instant>>>,
}

impl Nodes {
    /// Starts new servers, and returns when all of them serve. `cut_off` says whether the test will cut one
    /// of them off.
    pub(super) async fn start(servers: Servers, cut_off: bool, setup: &ServerOptions) -> Result<Self> {
        let options =
            ClusterOptions::with_samba(&setup.program, setup.tools.clone()).with_profile(setup.profile);
        let mut options = match servers {
            Servers::Alone => ClusterOptions { nodes: 1, ..options.unprotected() },
            Servers::Unprotected => ClusterOptions { clustering: setup.clustering, ..options.unprotected() },
            Servers::Protected => ClusterOptions {
                clustering: setup.clustering,
                clusterd: setup.clusterd,
                wires: cut_off && setup.fs.is_none(),
                ..options
            },
        };
        options.smbd.log_level = setup.log_level;
        options.fs = setup.fs;
        options.log = SIDECAR_LOG.to_owned();
        let fence_after = Duration::from_millis(options.timing.self_fence_after_ms);
        let cluster = Cluster::start(options).await?;
        Ok(Self {
            site: cluster.site(),
            addresses: (0..cluster.len()).map(|node| cluster.smb_address(node)).collect(),
            fence_after,
            faults: FaultInjector {
                cluster: Arc::new(Mutex::new(cluster)),
                // Only the sidecars notice that a node is down. The control without Holdfast fails at the
                // first reclaim in any case.
                come_back: setup.kills > 1 && servers == Servers::Protected,
                restarts: Arc::default(),
                cut_off_at: Arc::default(),
            },
        })
    }

    /// The share with its users and files.
    pub(super) fn site(&self) -> &SambaSite {
        &self.site
    }

    /// The addresses of the `smbd`s.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.clone()
    }

    /// The UNC path of the share at a node.
    pub(super) async fn share(&self, node: usize) -> String {
        self.faults.cluster.lock().await.share(node)
    }

    /// How long a node may serve without contact to the others.
    pub(super) fn fence_after(&self) -> Duration {
        self.fence_after
    }

    /// When a node was cut off, if one was.
    pub(super) fn cut_off_at(&self) -> Option<Instant> {
        *self.faults.cut_off_at.lock().expect(NEVER_POISONED)
    }

    /// The callback by which the proxy injects faults.
    pub(super) fn fault_injector(&self) -> InjectFault {
        let faults = self.faults.clone();
        Box::new(move |node, fault| Box::pin(faults.clone().inject(node, fault)))
    }

    /// Copies the logs of the servers into a directory, which is created if necessary.
    pub(super) async fn keep_logs(&self, dir: &Path) -> Result<()> {
        self.faults.cluster.lock().await.keep_logs(dir)
    }

    /// Kills and reaps all processes.
    pub(super) async fn end(self) -> Result<()> {
        self.faults.restarts.lock().expect(NEVER_POISONED).abort_all();
        self.faults.cluster.lock().await.kill_all()
    }
}

impl FaultInjector {
    async fn inject(self, node: usize, fault: Fault) -> Result<(), FaultError> {
        // A node that is being started again holds the lock: a second failure would leave no quorum.
        let mut cluster = Arc::clone(&self.cluster).lock_owned().await;
        while let Some(restart) = self.restarts.lock().expect(NEVER_POISONED).try_join_next() {
            restart??;
        }
        match fault {
            Fault::Kill => {
                cluster.kill(node)?;
                if self.come_back {
                    self.restarts.lock().expect(NEVER_POISONED).spawn(restart(cluster, node));
                }
            }
            Fault::KillChild { peer } => drop(cluster.smbd(node).kill_child(peer).await?),
            Fault::CutOff => {
                cluster.cut_off(node);
                *self.cut_off_at.lock().expect(NEVER_POISONED) = Some(Instant::now());
            }
        }
        Ok(())
    }
}

/// Starts a killed node again after the others have declared it down, like a machine that boots slowly.
async fn restart(mut cluster: OwnedMutexGuard<Cluster>, dead: usize) -> Result<()> {
    let survivor = usize::from(dead == 0);
    let is_down =
        |status: &StatusResponse| status.nodes.iter().any(|node| node.node_id == node_id(dead) && !node.up);
    cluster.wait_until(&format!("node {dead} down"), survivor, is_down).await?;
    cluster.start_node(dead).await
}
