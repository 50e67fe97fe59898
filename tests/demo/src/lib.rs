//! Runs a failover and measures how long its steps take. The demo and the benchmark both use this module.
//!
//! The first node to be killed serves the client *and* is the Raft leader. The measured time therefore
//! includes every step: electing a new leader, detecting the failure, taking over the dead node's opens, and
//! reclaiming them.

pub mod cli;
mod playground;
mod timeline;
mod transcript;
mod with_samba;
mod without_samba;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Result;
use cluster::config::Profile;
pub use playground::keep_running;
pub use transcript::Transcript;

use self::{timeline::StatusWatch, with_samba::SambaClient, without_samba::SimulatedSmb};
use harness::{
    cluster::{Cluster, ClusterOptions},
    samba::SambaTools,
};

/// A cluster, and a client with open files on one node.
#[derive(Debug)]
pub struct FailoverDemo {
    // `client` is declared before `cluster` so that it is dropped first. Without Samba, `client` contains the
    // simulated SMB servers, and this order makes them stop before their sidecars.
    client: DemoClient,
    cluster: Cluster,
    /// The node that currently serves the client. It will be killed next.
    serving: usize,
    /// The node to which the client fails over. `standby` and `serving` are swapped after each failover.
    standby: usize,
}

#[derive(Debug)]
enum DemoClient {
    Samba(SambaClient),
    Simulated(SimulatedSmb),
}

/// The result of a failover.
#[derive(Debug)]
pub struct DemoResult {
    /// The node that was killed.
    pub victim: usize,
    /// The node on which the client reclaimed its files.
    pub survivor: usize,
    /// The steps of the failover in order, each with the time that had passed since the node was killed.
    pub phases: Vec<(&'static str, Duration)>,
    /// The files that the client had open.
    pub files: Vec<ReclaimedFile>,
}

/// A file after the failover.
#[derive(Debug)]
pub struct ReclaimedFile {
    /// The path of the file.
    pub path: String,
    /// The open's persistent id, which a failover must not change.
    pub id: u64,
    /// A message that says how the reclaimed open differs from the original, or why the open was lost. `None`
    /// if the open came back unchanged.
    pub difference: Option<String>,
}

impl FailoverDemo {
    /// Starts the pair, and makes the client open its files on the Raft leader. If `samba` is `None`, the
    /// SMB servers are simulated.
    ///
    /// # Errors
    /// If the cluster does not start, or a file cannot be opened.
    pub async fn start(
        program: PathBuf,
        samba: Option<SambaTools>,
        profile: Profile,
        fs: Option<harness::cluster_fs::FsOptions>,
    ) -> Result<Self> {
        let has_samba = samba.is_some();
        let mut cluster = Cluster::start(ClusterOptions {
            samba,
            fs,
            clusterd: has_samba,
            voters: 1,
            ..ClusterOptions::without_samba(program).with_profile(profile)
        })
        .await?;
        let serving = cluster.leading_file_server().await?;
        let client = if has_samba {
            DemoClient::Samba(SambaClient::open_files(&cluster, serving).await?)
        } else {
            DemoClient::Simulated(SimulatedSmb::open_files(&cluster, serving).await?)
        };
        Ok(Self { client, serving, standby: cluster.next_file_server(serving), cluster })
    }

    /// Prepares for another failover: disconnects the client, restarts the node that was killed, and opens
    /// the files again on the current leader.
    ///
    /// # Errors
    /// Those of [`FailoverDemo::start`].
    ///
    /// # Panics
    /// Without Samba.
    pub async fn start_again(&mut self) -> Result<()> {
        let DemoClient::Samba(client) = &mut self.client else { panic!("the benchmark needs Samba") };
        client.disconnect().await?;
        self.cluster.start_node(self.standby).await?;
        self.serving = self.cluster.leading_file_server().await?;
        self.standby = self.cluster.next_file_server(self.serving);
        client.reopen_files(&self.cluster, self.serving).await
    }

    /// The node that currently serves the client. It will be killed next.
    pub fn serving(&self) -> usize {
        self.serving
    }

    /// The path and a description of each open.
    pub fn files(&self) -> Vec<(String, String)> {
        match &self.client {
            DemoClient::Samba(client) => client.files(),
            DemoClient::Simulated(client) => client.files(),
        }
    }

    /// Kills the serving node, and immediately reclaims the client's files on the standby node. The client
    /// keeps the reclaimed files open.
    ///
    /// # Errors
    /// If the node cannot be killed, or the client cannot connect to the survivor. A lost handle is not an
    /// error: see [`ReclaimedFile::difference`].
    pub async fn kill_and_reclaim(&mut self) -> Result<DemoResult> {
        let victim = self.serving;
        let survivor = self.standby;
        let victim_leads = self.cluster.leader().await? == victim;
        let watch = StatusWatch::start(self.cluster.operator(survivor).await?, victim, victim_leads);

        let killed = Instant::now();
        self.cluster.kill(victim)?;
        self.serving = survivor;
        self.standby = victim;
        let (connected, files) = self.reclaim().await?;
        let phases = watch.phases(killed, connected, Instant::now());
        Ok(DemoResult { victim, survivor, phases, files })
    }

    /// Reclaims the client's files on the node `serving`. Also returns the time at which the client was
    /// admitted to the share.
    async fn reclaim(&mut self) -> Result<(Instant, Vec<ReclaimedFile>)> {
        match &mut self.client {
            DemoClient::Samba(client) => client.fail_over(&self.cluster, self.serving).await,
            DemoClient::Simulated(client) => client.fail_over(self.serving).await,
        }
    }

    /// Starts every sidecar and SMB server that was killed or has self-fenced.
    async fn restart_nodes(&mut self) -> Result<()> {
        self.cluster.start_all().await?;
        // Wait until every sidecar knows the leader. Without Samba, `start_all` waits only until the cluster
        // has a leader, which can be true before the restarted node is ready.
        for node in 0..self.cluster.len() {
            self.cluster
                .wait_until("a sidecar with a leader", node, |status| status.leader.is_some())
                .await?;
        }
        match &mut self.client {
            DemoClient::Samba(_) => Ok(()),
            DemoClient::Simulated(client) => client.restart_servers(&self.cluster).await,
        }
    }
}
