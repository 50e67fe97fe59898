//! Measures the costs and benefits of a feature by comparing a server that has it with one that does not.
//!
//! A [`Comparison`] is such a pair. Both servers run at the same time and get requests in turn, so other load
//! on the machine affects them equally.

mod drains;
mod everyday;
mod failover;
mod idle;
mod netbench;
mod peers;
mod reclaims;
mod shared_file;
mod soak;
mod storage;
mod workload;

use std::{fs, io, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::ValueEnum;
use cluster::config::Profile;

use harness::{
    cluster::{Cluster, ClusterOptions, Clustering, Disks, Site},
    process::processor_time,
    samba::{SHARE, SambaTools, SmbdOptions},
    smb_client::{Client, CreateRequest, Tree},
};

pub use drains::Drains;
pub use everyday::{Cost, EverydayBenchmark};
pub use failover::{FailoverBenchmark, Fault, TrialResult};
pub use idle::IdleDay;
pub use peers::{Commits, Peers};
pub use shared_file::SHARED_FILE_WORK;
pub use soak::{Heap, soak};
pub use storage::TenFiles;
pub use workload::Workload;

/// The version of Samba that has its own persistent handles.
const PERSISTENT_SINCE: &str = "4.25";

/// A pair of servers to compare: Samba with a certain feature, and the same Samba without that feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, derive_more::Display)]
pub enum Comparison {
    /// Two file servers and a voter, compared with one plain smbd.
    #[display("The pair")]
    Pair,
    /// Three active file servers, compared with Samba on CTDB.
    #[display("The cluster, beside CTDB alone")]
    Cluster,
    /// Three separate servers, compared with one plain smbd.
    #[display("Separate servers")]
    Separate,
    /// Holdfast beside ctdbd, compared with Samba on CTDB.
    #[display("Holdfast on CTDB")]
    Ctdb,
    /// Like the cluster, but both servers use the persistent handles of Samba 4.25.
    #[display("persistent handles on clusterd, beside CTDB")]
    Persistent,
}

impl Comparison {
    /// Returns the Samba to use. Persistent handles need a specific version; all other comparisons use
    /// `given`.
    pub fn tools(self, given: &SambaTools) -> Result<SambaTools> {
        if self.is_holdfast() { Ok(given.clone()) } else { SambaTools::in_root(PERSISTENT_SINCE) }
    }

    /// Returns the options for the cluster under test, as opposed to the baseline with which it is compared.
    pub fn cluster(self, program: PathBuf, tools: SambaTools) -> ClusterOptions {
        match self {
            Self::Pair => Site::Pair.options(program, tools),
            Self::Separate => Site::Separate.options(program, tools),
            Self::Ctdb => Site::Ctdb.options(program, tools),
            Self::Cluster => Site::Cluster.options(program, tools),
            Self::Persistent => ClusterOptions {
                smbd: SmbdOptions::default().continuously_available(),
                ..Self::Cluster.cluster(program, tools)
            },
        }
    }

    /// Whether this comparison uses Holdfast's durable handles, as opposed to Samba's own persistent handles.
    pub fn is_holdfast(self) -> bool {
        self != Self::Persistent
    }

    /// The CREATE for a handle that should survive a failover.
    pub fn request(self, path: impl Into<String>) -> CreateRequest {
        let request = CreateRequest::durable_v2_with_lease(path);
        if self.is_holdfast() { request } else { request.persistent() }
    }
}

/// A cluster, and the node that clients use.
#[derive(Debug)]
struct Server {
    cluster: Cluster,
    node: usize,
}

/// The groups of processes for which [`Pair::work`] reports resource usage.
pub const WORKERS: [&str; 3] = ["smbd", "its sidecar", "the other sidecars"];

/// The two servers of a comparison. Dropping this value stops them.
#[derive(Debug)]
pub struct Pair {
    comparison: Comparison,
    /// The server without the feature, followed by the server with it.
    servers: [Server; 2],
}

impl Pair {
    /// Starts both servers. `nodes` and `disks` have no effect on a server that is a single plain `smbd`.
    pub async fn start(
        comparison: Comparison,
        program: PathBuf,
        given: &SambaTools,
        disks: Disks,
        nodes: usize,
        profile: Profile,
    ) -> Result<Self> {
        let tools = comparison.tools(given)?;
        let with =
            ClusterOptions { disks, nodes, ..comparison.cluster(program, tools) }.with_profile(profile);
        Ok(Self { comparison, servers: [Server::control(with.clone()).await?, Server::start(with).await?] })
    }

    /// Connects a client machine to each server.
    pub async fn connect(&self) -> Result<[Tree; 2]> {
        let [without, with] = &self.servers;
        Ok([without.connect().await?, with.connect().await?])
    }

    /// Creates a file directly in the share directory of each server, bypassing SMB.
    pub fn make_file(&self, name: &str) -> io::Result<()> {
        self.servers.iter().try_for_each(|server| {
            fs::File::create(server.dir_of(SHARE).join(name))?
                .set_permissions(PermissionsExt::from_mode(0o666))
        })
    }

    /// Returns the resources used so far, as `result[server][group]`, where `group` is an index into
    /// [`WORKERS`]. Each element holds the processor time in µs and the number of wake-ups.
    pub fn work(&self) -> [[[f64; 2]; WORKERS.len()]; 2] {
        let of_all = |pids: Vec<i32>| {
            let time: Duration = pids.iter().copied().map(processor_time).sum();
            [time.as_secs_f64() * 1e6, pids.into_iter().map(wake_ups).sum()]
        };
        self.servers.each_ref().map(|server| server.processes().map(of_all))
    }

    /// The CREATE request for a handle that should survive a failover.
    pub fn request(&self, path: &str) -> CreateRequest {
        self.comparison.request(path)
    }
}

impl Server {
    /// Starts a cluster, and chooses the node to which clients connect. With Holdfast, this is the leader. If
    /// the clients used another node, the leadership would soon move to that node anyway.
    async fn start(options: ClusterOptions) -> Result<Self> {
        let mut cluster = Cluster::start(options).await?;
        let node =
            if cluster.has_holdfast() { cluster.leading_file_server().await? } else { 1 % cluster.len() };
        Ok(Self { cluster, node })
    }

    /// Starts the baseline for a comparison, which is the same Samba without Holdfast. Depending on
    /// `options`, this is a CTDB cluster or a single `smbd`.
    async fn control(options: ClusterOptions) -> Result<Self> {
        let nodes = if options.clustering == Clustering::Ctdb { options.nodes } else { 1 };
        Self::start(ClusterOptions { nodes, ..options.unprotected() }).await
    }

    /// Waits until a new cluster runs the newest cluster version.
    async fn settle(&mut self) -> Result<()> {
        self.cluster.wait_for_version(statedb::ClusterVersion::NEWEST).await?;
        Ok(())
    }

    fn client(&self) -> Client {
        Client::new(self.cluster.credentials())
    }

    async fn connect(&self) -> Result<Tree> {
        Ok(self.cluster.connect(&self.client(), self.node).await?.1)
    }

    /// Returns the process ids for each of the groups in [`WORKERS`].
    fn processes(&self) -> [Vec<i32>; WORKERS.len()] {
        let Self { cluster, node } = self;
        let others = (0..cluster.len()).filter(|other| other != node);
        let others = others.flat_map(|other| cluster.sidecar_processes(other)).collect();
        [cluster.smbd(*node).processes(), cluster.sidecar_processes(*node), others]
    }

    fn dir_of(&self, name: &str) -> PathBuf {
        self.cluster.site().dir_of(name)
    }
}

/// Counts the wake-ups of all threads of a process, which the kernel reports as voluntary context switches.
fn wake_ups(pid: i32) -> f64 {
    let of_thread = |thread: fs::DirEntry| {
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?
            .trim()
            .parse::<f64>()
            .ok()
    };
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().filter_map(of_thread).sum()
}
