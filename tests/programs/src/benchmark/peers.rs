//! Compares the commits of Holdfast with those of etcd, the best-known store that replicates by Raft.
//!
//! Each system runs three nodes on this machine, and the clients use all of them. The systems take turns, so
//! that other load affects them equally. For etcd, a commit is a PUT of [`VALUE_LEN`] bytes. For Holdfast, it
//! is the grant or the close of a durable open. Both are requested over gRPC.

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use cluster::config::Profile;
use futures::future::try_join_all;
use tempfile::TempDir;
use tonic::{
    Request,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use harness::{
    cluster::{Cluster, ClusterOptions, Disks},
    net::free_endpoint,
    process::{ProcessGroup, processor_time},
    simulated_client::SimulatedClient,
    smb_server::SmbServer,
};

/// The name of etcd's executable, which Debian's package `etcd-server` provides.
const ETCD: &str = "etcd";

/// The number of nodes of each system.
const NODES: usize = 3;

/// The length of a value for etcd: about the size of an open in Holdfast.
const VALUE_LEN: usize = 300;

/// How long the clients work before the measurement starts. Holdfast begins to acknowledge unsynced entries
/// only after all nodes have participated for two seconds.
const WARM_UP: Duration = Duration::from_secs(4);

/// The fields of `etcdserverpb.PutRequest` that this benchmark uses.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `etcdserverpb.PutResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

async fn put(channel: Channel, key: Vec<u8>) -> Result<(), tonic::Status> {
    let mut etcd = Grpc::new(channel);
    etcd.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let request = Request::new(PutRequest { key, value: vec![7; VALUE_LEN] });
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
    let _: tonic::Response<PutResponse> = etcd.unary(request, path, ProstCodec::default()).await?;
    Ok(())
}

/// The measurements of one system at one level of concurrency.
#[derive(Clone, Debug, Default)]
pub struct Commits {
    /// The latency of each commit.
    pub times: Vec<Duration>,
    /// How long the system was under load.
    pub elapsed: Duration,
    /// The processor time that the system's servers have used.
    pub worked: Duration,
    /// The number of bytes that the system's servers have written to disk.
    pub written: u64,
}

/// The etcd cluster and the Holdfast cluster. Dropping this value stops both.
#[derive(Debug)]
pub struct Peers {
    etcd: Vec<ProcessGroup>,
    channels: Vec<Channel>,
    holdfast: Cluster,
    servers: Vec<SmbServer>,
    _dir: TempDir,
}

impl Peers {
    /// The names of the systems, indexed by the `system` argument of [`Self::commit`].
    pub const NAMES: [&str; 2] = ["etcd", "Holdfast"];

    /// Starts both systems and warms them up. `disks` applies only to the sidecars: etcd uses the machine's
    /// disks directly.
    pub async fn start(program: PathBuf, disks: Disks, profile: Profile) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("holdfast-etcd-").tempdir()?;
        let addresses: Vec<[SocketAddr; 2]> =
            (0..NODES).map(|_| [free_endpoint(), free_endpoint()]).collect();
        let members =
            addresses.iter().enumerate().map(|(node, [peers, _])| format!("n{node}=http://{peers}"));
        let members = members.collect::<Vec<_>>().join(",");
        let mut etcd = Vec::new();
        for (node, [peers, clients]) in addresses.iter().enumerate() {
            let mut command = Command::new(ETCD);
            let peers = format!("http://{peers}");
            let clients = format!("http://{clients}");
            command
                .args(["--name", &format!("n{node}"), "--initial-cluster", &members])
                .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
                .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
                .arg("--data-dir")
                .arg(dir.path().join(node.to_string()))
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            etcd.push(ProcessGroup::spawn(command).context("install Debian's package etcd-server")?);
        }
        let mut channels = Vec::new();
        for [_, clients] in &addresses {
            channels.push(Endpoint::from_shared(format!("http://{clients}"))?.connect_lazy());
        }
        runner::wait::try_until!(put(channels[0].clone(), b"first".to_vec()).await, "a leader of etcd")?;
        let holdfast = Cluster::start(ClusterOptions {
            disks,
            ..ClusterOptions::without_samba(program).with_profile(profile)
        })
        .await?;
        let servers = holdfast.attach_servers().await?;
        for (node, server) in servers.iter().enumerate() {
            server.serve_share(&client_of(node).share).await?;
        }
        let mut peers = Self { etcd, channels, holdfast, servers, _dir: dir };
        for system in 0..Self::NAMES.len() {
            peers.commit(system, 1, WARM_UP, &mut Commits::default()).await?;
        }
        Ok(peers)
    }

    /// Runs commits on one system for a while, with the given number of requests in flight.
    pub async fn commit(
        &mut self,
        system: usize,
        in_progress: usize,
        length: Duration,
        commits: &mut Commits,
    ) -> Result<()> {
        let before = self.used(system);
        let started = Instant::now();
        let times = match system {
            0 => {
                let workers = (0..in_progress).map(async |worker| {
                    let channel = &self.channels[worker % NODES];
                    let mut times = Vec::new();
                    while started.elapsed() < length {
                        let asked = Instant::now();
                        put(channel.clone(), format!("key-{worker}").into_bytes()).await?;
                        times.push(asked.elapsed());
                    }
                    anyhow::Ok(times)
                });
                try_join_all(workers).await?
            }
            _ => {
                let workers = (0..in_progress).map(async |worker| {
                    let server = &self.servers[worker % NODES];
                    let mut times = Vec::new();
                    let open = client_of(worker % NODES).description(&format!("file-{worker}"));
                    while started.elapsed() < length {
                        let asked = Instant::now();
                        server.grant(&open).await?;
                        times.push(asked.elapsed());
                        let asked = Instant::now();
                        server.close(open.durable_file_id).await?;
                        times.push(asked.elapsed());
                    }
                    anyhow::Ok(times)
                });
                try_join_all(workers).await?
            }
        };
        commits.elapsed += started.elapsed();
        let after = self.used(system);
        commits.worked += after.0.saturating_sub(before.0);
        commits.written += after.1.saturating_sub(before.1);
        commits.times.extend(times.into_iter().flatten());
        Ok(())
    }

    /// Returns the processor time that the servers of `system` have used, and the number of bytes that they
    /// have written to disk.
    fn used(&self, system: usize) -> (Duration, u64) {
        let pids: Vec<i32> = match system {
            0 => self.etcd.iter().map(ProcessGroup::pid).collect(),
            _ => (0..NODES).flat_map(|node| self.holdfast.sidecar_processes(node)).collect(),
        };
        (pids.iter().copied().map(processor_time).sum(), pids.into_iter().map(written).sum())
    }
}

/// A client of the share that a node serves.
fn client_of(node: usize) -> SimulatedClient {
    SimulatedClient::new(&format!("share-{node}"))
}

/// How many bytes a process has caused to be written to a disk.
fn written(pid: i32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let bytes = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    bytes.and_then(|bytes| bytes.parse().ok()).unwrap_or_default()
}
