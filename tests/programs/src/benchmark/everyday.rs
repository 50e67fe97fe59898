//! Measures the cost of everyday work with each value of `holdfast:durability`. The baselines are plain
//! `smbd` with and without `sync always`.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Result;
use cluster::config::Profile;
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use nix::unistd::syncfs;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::Server;
use super::workload::{Worker, Workload, new_home, open_many};
use crate::linux::{Guest, MOUNT_OPTIONS, programs::Program};
use harness::{
    cluster::{ClusterOptions, Disks},
    cluster_fs::FsKind,
    machines, net,
    preload::Preload,
    relay::{Callers, RelayNetwork},
    samba::{DurabilityMode, SambaTools, SmbdOptions},
    slow_disk,
    smb_client::Opened,
};

/// The number of parts into which each share's work is divided. The shares take turns, one part at a time, so
/// that other load on the machine affects them equally.
const TURNS: u32 = 5;

/// The number of other clients in [`Workload::BesideReaders`].
const READERS: u32 = 100;

/// The address of the harness in the network of a [`Guest`].
const BRIDGE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// A plain `smbd` and a cluster, with two shares each. Dropping this value stops both.
#[derive(Debug)]
pub struct EverydayBenchmark {
    /// The measured median round-trip time between two machines. This is a lower bound for the time of a
    /// commit.
    pub round_trip: Duration,
    /// Whether the storage has a fence. That needs root, and makes a CLOSE in a `relaxed` share wait for a
    /// sync.
    pub has_fence: bool,
    /// The servers, each with the address at which clients reach it.
    servers: Vec<(Server, SocketAddr)>,
    _network: RelayNetwork,
    _slow_syncs: Preload,
    /// The file in which [`slow_disk::for_smbd`] logs the syncs of `smbd`.
    syncs: tempfile::NamedTempFile,
}

impl EverydayBenchmark {
    /// The shares that are compared: plain `smbd` without and with `sync always = yes`, and Holdfast's two
    /// durability modes.
    pub const SHARES: [&str; 4] = ["plain", "sync_always", "strict", "relaxed"];

    /// Starts plain Samba and a Holdfast cluster. The sync delay in `disks` applies to `smbd` as well as to
    /// the sidecars. Unless `round_trip` is zero, relays delay all traffic between clients and nodes, and
    /// between nodes. If `storage` is given, all Holdfast nodes are active, and plain Samba runs with CTDB.
    pub async fn start(
        program: PathBuf,
        tools: &SambaTools,
        disks: Disks,
        profile: Profile,
        round_trip: Duration,
        storage: Option<FsKind>,
    ) -> Result<Self> {
        // The relay adds latency of its own, so subtract that from the requested delay.
        let excess = measure_round_trip(round_trip / 2).await?.saturating_sub(round_trip);
        let delay = (round_trip.saturating_sub(excess) / 2).max(round_trip / 10);
        let syncs = tempfile::NamedTempFile::new_in("/dev/shm")?;
        syncs.as_file().set_permissions(PermissionsExt::from_mode(0o666))?;
        let slow_syncs = slow_disk::for_smbd(disks.sync_delay, syncs.path())?;
        let smbd = |shares: [&str; 2], more_lines| SmbdOptions {
            env: [slow_syncs.variable()].into(),
            shares_apart: shares.into_iter().chain(["held"]).map(str::to_owned).collect(),
            more_lines,
            ..SmbdOptions::default()
        };
        let [plain, sync_always, strict, relaxed] = Self::SHARES;
        let alone = smbd([plain, sync_always], format!("[{sync_always}]\n\tsync always = yes\n"));
        let modes = DurabilityMode::Strict.section(strict) + &DurabilityMode::Relaxed.section(relaxed);
        // The copy workloads keep all processors busy. The timeouts in `profile` must be long enough for that
        // load, or a node could be declared down.
        let topology = if storage.is_some() { ClusterOptions::all_active } else { ClusterOptions::pair };
        let cluster = ClusterOptions {
            fs: storage.map(Into::into),
            ..topology(program, tools.clone()).with_profile(profile)
        };
        let control = Server::control(ClusterOptions { smbd: alone, ..cluster.clone() }).await?;
        let smbd = smbd([strict, relaxed], modes);
        let wires = !delay.is_zero();
        let fence_agent = storage.is_none() && machines::has_entered_network();
        let mut cluster = ClusterOptions { fence_agent, disks, smbd, wires, wire_delay: delay, ..cluster };
        // Raise the budgets so that `hold` can make 200,000 opens for one user.
        cluster.limits.extend(["state_bytes_max", "user_bytes_max"].map(|limit| (limit, 768 << 20)));
        let mut network = RelayNetwork::with_delay(delay, None);
        let mut servers = Vec::new();
        for server in [control, Server::start(cluster).await?] {
            let address = reach(&mut network, server.cluster.smb_address(server.node), delay)?;
            servers.push((server, address));
        }
        let round_trip = measure_round_trip(delay).await?;
        servers[1].0.settle().await?;
        let has_fence = fence_agent || storage.is_some();
        Ok(Self { round_trip, has_fence, servers, syncs, _network: network, _slow_syncs: slow_syncs })
    }

    /// Kills a node that is neither the leader nor the node that serves the clients.
    pub async fn lose_node(&mut self) -> Result<()> {
        let Server { cluster, node } = &mut self.servers[1].0;
        let victim = cluster.next_file_server(*node);
        cluster.kill(victim)?;
        cluster.wait_until("the declaration", *node, |status| !status.nodes[victim].up).await?;
        Ok(())
    }

    /// Runs a workload on each share, divided among `clients` connections with `threads` threads each.
    /// Returns each share's cost per unit of work (a file, a save or a MiB).
    pub async fn run(&self, workload: Workload, files: u32, clients: u32, threads: u32) -> Result<[Cost; 4]> {
        // Give each thread several files, so that the threads do not just work in step.
        let units = (workload.units(files) / TURNS / clients / threads).max(if threads > 1 { 5 } else { 1 });
        let readers = if workload == Workload::BesideReaders { READERS } else { 0 };
        let (mut trees, mut trees_of_readers) = (Vec::new(), Vec::new());
        for (share, name) in Self::SHARES.into_iter().enumerate() {
            let (server, address) = self.server_of(share);
            let connect = async |_| {
                let session = server.client().connect(*address).await?;
                session.tree_connect(&format!(r"\\{}\{name}", address.ip())).await
            };
            trees.push(try_join_all((0..clients).map(connect)).await?);
            trees_of_readers.push(stream::iter(0..readers).then(connect).try_collect::<Vec<_>>().await?);
        }
        in_turns(async |share| {
            let root = self.root_of(share);
            let homes = Vec::from_iter((0..clients * threads).map(|_| new_home()));
            let workers = trees[share].iter().cycle().zip(&homes);
            let workers =
                workers.map(|(tree, home)| Worker::prepare(workload, units, tree, &root, home.clone()));
            let mut workers = try_join_all(workers).await?;
            workers[0].add_readers(&trees_of_readers[share]).await?;
            let cost = self
                .measure(share, units * clients * threads, try_join_all(workers.iter_mut().map(Worker::run)))
                .await?;
            try_join_all(workers.into_iter().map(Worker::finish)).await?;
            // Truncate the large files to free their space. Do not delete any files, because new files would
            // then reuse their inode numbers. Those new files would be treated as recently changed, which
            // would distort the next measurement.
            if workload == Workload::LargeCopy {
                homes.iter().try_for_each(|home| fs::write(root.join(home).join("file"), []))?;
            }
            Ok(cost)
        })
        .await
    }

    /// Mounts all shares in a guest, and returns the mount points.
    pub async fn mount_in(&self, guest: &mut Guest) -> Result<Vec<String>> {
        let mut mounts = Vec::new();
        for (share, name) in Self::SHARES.into_iter().enumerate() {
            let (server, address) = self.server_of(share);
            let options = format!("{MOUNT_OPTIONS},port={}", forward_from_bridge(*address).await?);
            let credentials = server.cluster.credentials();
            mounts.push(guest.mount_share(&format!("//{BRIDGE}/{name}"), &credentials, &options).await?.path);
        }
        Ok(mounts)
    }

    /// Runs a real program on these mounts. Returns the cost of one step, such as a commit, on each share.
    pub async fn run_program(
        &self,
        guest: &Guest,
        mounts: &[String],
        program: Program,
        steps: u32,
    ) -> Result<[Cost; 4]> {
        let steps = (steps / TURNS).max(1);
        let mut processes = Vec::new();
        for mount in mounts {
            let mut process = guest.process().await?;
            process
                .run(&format!("program = {program:?}('{mount}/{}'); program.next_step()", new_home()))
                .await?;
            processes.push(process);
        }
        let work = format!("for _ in range({steps}): program.next_step()");
        let costs =
            in_turns(async |share| self.measure(share, steps, processes[share].run(&work)).await).await?;
        for mut process in processes {
            process.run("program.close()").await?;
        }
        Ok(costs)
    }

    /// Makes durable opens in the cluster, which stay open until the result is dropped.
    ///
    /// # Errors
    /// If an open is not durable.
    pub async fn hold(&self, opens: u32) -> Result<Vec<Vec<Opened>>> {
        let (server, address) = &self.servers[1];
        // Samba allows only 16,384 opens per connection, so spread the opens over several connections.
        let of_client = async |first: u32| {
            let share = server.client().connect(*address).await?.tree_connect("held").await?;
            open_many(&share, &server.dir_of("held"), &new_home(), (opens - first).min(10_000)).await
        };
        try_join_all((0..opens).step_by(10_000).map(of_client)).await
    }

    /// Runs the given number of work units on a share, and measures their cost.
    async fn measure<T>(
        &self,
        share: usize,
        units: u32,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Cost> {
        let Server { cluster, node } = &self.server_of(share).0;
        let count =
            async |series| if cluster.has_holdfast() { cluster.metric(*node, series).await } else { 0.0 };
        let commits = || count("holdfast_smbd_awaited_commits_total");
        // Sync first, so that this share does not pay for dirty pages that the previous share left behind.
        syncfs(fs::File::open(self.root_of(share))?)?;
        let commits_before = commits().await;
        self.syncs.as_file().set_len(0)?;

        let began_at = Instant::now();
        work.await?;
        let time = began_at.elapsed() / units;

        let file_syncs = f64::from(slow_disk::syncs_in_series(&fs::read(self.syncs.path())?));
        Ok(Cost {
            time,
            commits: (commits().await - commits_before) / f64::from(units),
            syncs: file_syncs / f64::from(units),
        })
    }

    fn server_of(&self, share: usize) -> &(Server, SocketAddr) {
        &self.servers[share / 2]
    }

    fn root_of(&self, share: usize) -> PathBuf {
        self.server_of(share).0.dir_of(Self::SHARES[share])
    }
}

/// The cost of one unit of work.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The elapsed time, as the client sees it.
    pub time: Duration,
    /// The number of syncs of the share that the client waited for, one after the other. Syncs that
    /// overlap in time count as one. (Concurrent syncs overlap only if the disk is slow enough.)
    pub syncs: f64,
    /// The number of commits that `smbd` waited for, including commits that overlapped with a sync. Each
    /// is a sync of the log.
    pub commits: f64,
}

/// Measures each share several times. Returns, for each share, the median time and the lowest numbers of
/// syncs and commits. We take the lowest numbers because timers cause extra syncs and commits on a slow
/// machine.
async fn in_turns(mut measure: impl AsyncFnMut(usize) -> Result<Cost>) -> Result<[Cost; 4]> {
    let mut costs = <[Vec<Cost>; 4]>::default();
    for turn in 0..TURNS as usize {
        for position in 0..costs.len() {
            let share = (turn + position) % costs.len();
            costs[share].push(measure(share).await?);
        }
    }
    Ok(costs.map(|turns| Cost {
        time: median(turns.iter().map(|cost| cost.time).collect()),
        syncs: turns.iter().map(|cost| cost.syncs).fold(f64::INFINITY, f64::min),
        commits: turns.iter().map(|cost| cost.commits).fold(f64::INFINITY, f64::min),
    }))
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Forwards a port on [`BRIDGE`] to `server`, so that the Linux guest can reach a server that listens on the
/// host's loopback interface. Returns the port.
async fn forward_from_bridge(server: SocketAddr) -> io::Result<u16> {
    let listener = TcpListener::bind((BRIDGE, 0)).await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut far = TcpStream::connect(server).await?;
                near.set_nodelay(true)?;
                far.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            });
        }
    });
    Ok(port)
}

/// Starts a relay that delays the traffic to `target`, and returns its address. If `delay` is zero, returns
/// `target` itself.
fn reach(network: &mut RelayNetwork, target: SocketAddr, delay: Duration) -> io::Result<SocketAddr> {
    if delay.is_zero() {
        return Ok(target);
    }
    let address = net::free_endpoint();
    network.lead_to(0, address, target, Callers::Processes).map(|()| address)
}

/// Measures the median TCP round-trip time through a relay with the given one-way delay. The messages are 1
/// KiB long, which is about the size of a replicated open.
async fn measure_round_trip(delay: Duration) -> io::Result<Duration> {
    let listener = TcpListener::bind(net::free_endpoint()).await?;
    let mut network = RelayNetwork::with_delay(delay, None);
    let mut near = TcpStream::connect(reach(&mut network, listener.local_addr()?, delay)?).await?;
    let (mut from, mut to) = listener.accept().await?.0.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
    let mut message = [0; 1024];
    let mut times = Vec::new();
    for _ in 0..500 {
        let started = Instant::now();
        near.write_all(&message).await?;
        near.read_exact(&mut message).await?;
        times.push(started.elapsed());
    }
    Ok(median(times))
}
