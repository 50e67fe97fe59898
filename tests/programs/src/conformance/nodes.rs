//! Starts a fresh set of servers for each conformance test, and injects faults into them.

use std::{
    sync::{Arc, Mutex as SyncMutex},
    time::Instant,
};

use anyhow::Result;
use proto::pb::ops::v1::StatusResponse;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    task::JoinSet,
};

use super::Options;
use crate::proxy::{Fault, FaultError, InjectFault};
use harness::cluster::{Cluster, ClusterOptions, Clustering, node_id};

/// The servers behind the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Servers {
    /// A single `smbd`.
    Alone,
    /// The same cluster as `Protected`, but without Holdfast.
    Unprotected,
    /// Nodes with Holdfast.
    Protected,
}

/// The sidecars' log filter. It shows their own events, but only warnings and errors from openraft.
const SIDECAR_LOG: &str = "info,openraft=warn";

const NEVER_POISONED: &str = "no thread panics while holding it";

/// Running servers. Dropping the last clone kills them.
#[derive(Clone)]
pub(super) struct Nodes {
    pub(super) cluster: Arc<Mutex<Cluster>>,
    /// Whether killed nodes are started again.
    come_back: bool,
    /// The background tasks that restart killed nodes.
    restarts: Arc<SyncMutex<JoinSet<Result<()>>>>,
    /// The time at which a node was cut off from the others. `None` if no node has been cut off.
    cut_off_at: Arc<SyncMutex<Option<Instant>>>,
}

impl Nodes {
    /// Starts new servers, and returns when all of them serve. `cut_off` says whether the test will cut one
    /// of them off.
    pub(super) async fn start(servers: Servers, cut_off: bool, run: &Options) -> Result<Self> {
        let mut options = ClusterOptions { log: SIDECAR_LOG.to_owned(), ..run.cluster.clone() };
        if !matches!(servers, Servers::Protected) {
            options.smbd = options.smbd.without_posix_locking();
        }
        let options = match servers {
            Servers::Alone => {
                ClusterOptions { nodes: 1, clustering: Clustering::Separate, ..options.unprotected() }
            }
            Servers::Unprotected => options.unprotected(),
            Servers::Protected => ClusterOptions { wires: cut_off && options.fs.is_none(), ..options },
        };
        Ok(Self {
            cluster: Arc::new(Mutex::new(Cluster::start(options).await?)),
            // A restart first waits until the sidecars report the killed node as down, so it works only with
            // Holdfast. A cluster without Holdfast needs no restart, because the test fails at its first
            // reclaim.
            come_back: run.kills > 1 && servers == Servers::Protected,
            restarts: Arc::default(),
            cut_off_at: Arc::default(),
        })
    }

    /// Returns the time at which a node was cut off from the others, or `None` if no node has been cut off.
    pub(super) fn cut_off_at(&self) -> Option<Instant> {
        *self.cut_off_at.lock().expect(NEVER_POISONED)
    }

    /// The callback by which the proxy injects faults.
    pub(super) fn fault_injector(&self) -> InjectFault {
        let nodes = self.clone();
        Box::new(move |node, fault| Box::pin(nodes.clone().inject(node, fault)))
    }

    /// Kills and reaps all processes.
    pub(super) async fn end(self) -> Result<()> {
        self.restarts.lock().expect(NEVER_POISONED).abort_all();
        self.cluster.lock().await.kill_all()
    }

    async fn inject(self, node: usize, fault: Fault) -> Result<(), FaultError> {
        // The task that restarts a killed node holds the lock on `cluster`, so this fault waits until any
        // restart has finished. Otherwise two nodes could be down at once, which would leave no quorum.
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
