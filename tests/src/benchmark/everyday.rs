//! What everyday work costs with each `holdfast:durability`, beside plain `smbd` with and without syncs.

use std::{
    error::Error,
    fs, io,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::ValueEnum;
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use nix::unistd::syncfs;
use node::cluster::config::Profile;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::Server;
use crate::{
    cluster::{ClusterOptions, Disks},
    cluster_fs::FsKind,
    net,
    preload::Preload,
    relay::{Callers, RelayNetwork},
    samba::{DurabilityMode, SambaTools, SmbdOptions},
    slow_disk,
    smb_client::{CreateRequest, LockElement, Opened, Tree},
};

/// The contents of a small file, and of a page of a database.
const SMALL: [u8; 4096] = [1; _];

/// The size of the writes of a copy.
const MEBIBYTE: usize = 1 << 20;

/// The writes that a copy has in flight.
const IN_FLIGHT: usize = 8;

/// The files in each directory of a tree.
const PER_DIRECTORY: u32 = 100;

/// The work is done in this many parts, on the shares in turn.
const TURNS: u32 = 5;

/// What a client does, always through durable opens, and in a directory of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Opens, reads and closes each file of a tree. A file has 4 KiB.
    ReadFiles,
    /// Creates, writes and closes them.
    WriteFiles,
    /// Reads files that the same client has just written.
    ReadWritten,
    /// Opens and closes one file again and again.
    CreateClose,
    /// Saves as an office program does: writes and flushes a new file of 256 KiB, renames both versions, and
    /// deletes the old one.
    SaveDocument,
    /// Sets the end of a file, as Windows does, and fills it with eight writes of 1 MiB in flight.
    Copy,
    /// Locks, reads, writes and unlocks pages of one file.
    Database,
}

impl Workload {
    /// How many files, opens, saves, MiB or pages belong to a tree with this many files.
    fn units(self, files: u32) -> u32 {
        match self {
            Self::ReadFiles | Self::WriteFiles | Self::ReadWritten | Self::CreateClose => files,
            Self::Copy | Self::Database => files / 10,
            Self::SaveDocument => files / 25,
        }
    }

    /// Makes the directories and files that exist before the work.
    fn prepare(self, home: &Path, units: u32) -> io::Result<()> {
        let open_to_all = |path: &Path| fs::set_permissions(path, PermissionsExt::from_mode(0o777));
        let make = |path: &Path| fs::write(path, SMALL).and_then(|()| open_to_all(path));
        for number in (0..units).step_by(PER_DIRECTORY as usize) {
            let directory = home.join((number / PER_DIRECTORY).to_string());
            fs::create_dir_all(&directory).and_then(|()| open_to_all(&directory))?;
            for file in (number..units.min(number + PER_DIRECTORY)).filter(|_| self == Self::ReadFiles) {
                make(&directory.join(file.to_string()))?;
            }
        }
        open_to_all(home).and_then(|()| make(&home.join("file")))
    }

    async fn run(self, share: &Tree, home: usize, units: u32) -> Result<(), Box<dyn Error>> {
        let path = |name: &str| format!(r"{home}\{name}");
        let create = async |name: &str| -> Result<Opened, Box<dyn Error>> {
            let open = share.create(CreateRequest::durable_v2_with_lease(path(name))).await?;
            Ok(open.is_durable().then_some(open).ok_or("the server granted no durable handle")?)
        };
        match self {
            Self::ReadFiles | Self::WriteFiles | Self::ReadWritten => {
                for number in 0..units {
                    let open = create(&format!(r"{}\{number}", number / PER_DIRECTORY)).await?;
                    match self {
                        Self::WriteFiles => write(&open, 0, &SMALL).await?,
                        _ => read(&open).await?,
                    }
                    open.close().await?;
                }
            }
            Self::CreateClose => {
                for _ in 0..units {
                    create("file").await?.close().await?;
                }
            }
            Self::SaveDocument => {
                let (mut old, data) = (create("file").await?, vec![1; MEBIBYTE / 4]);
                for _ in 0..units {
                    let new = create("new").await?;
                    write(&new, 0, &data).await?;
                    new.flush().await?;
                    old.rename(&path("old"), false).await?;
                    new.rename(&path("file"), false).await?;
                    old.set_delete_pending(true).await?;
                    std::mem::replace(&mut old, new).close().await?;
                }
                old.close().await?;
            }
            Self::Copy => {
                let (open, data) = (create("copy").await?, vec![1; MEBIBYTE]);
                open.set_end_of_file(u64::from(units) * MEBIBYTE as u64).await?;
                let writes = stream::iter(0..units).map(|block| write(&open, block, &data));
                writes.buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
                open.close().await?;
            }
            Self::Database => {
                let open = create("file").await?;
                for page in 0..units {
                    let (offset, len) = (u64::from(page) * SMALL.len() as u64, SMALL.len() as u64);
                    open.lock(&[LockElement::exclusive(offset, len)]).await?;
                    read(&open).await?;
                    write(&open, page, &SMALL).await?;
                    open.lock(&[LockElement::unlock(offset, len)]).await?;
                }
                open.close().await?;
            }
        }
        Ok(())
    }
}

async fn read(open: &Opened) -> Result<(), Box<dyn Error>> {
    Ok((open.read(0, SMALL.len() as u32).await? == SMALL).then_some(()).ok_or("a file has other contents")?)
}

/// Writes one block of a file whose blocks have the size of `data`.
async fn write(open: &Opened, block: u32, data: &[u8]) -> Result<(), Box<dyn Error>> {
    match open.write(u64::from(block) * data.len() as u64, data).await? as usize {
        written if written == data.len() => Ok(()),
        written => Err(format!("{written} of {} bytes were written", data.len()).into()),
    }
}

/// A plain `smbd` and a cluster, with two shares each. Dropping it ends them.
#[derive(Debug)]
pub struct EverydayBenchmark {
    /// The measured median of a round trip between two machines. No commit can be faster.
    pub round_trip: Duration,
    /// Each with the address at which clients reach it.
    servers: Vec<(Server, SocketAddr)>,
    _network: RelayNetwork,
    _slow_syncs: Preload,
    /// One byte for each sync of an `smbd`.
    syncs: tempfile::NamedTempFile,
}

impl EverydayBenchmark {
    /// Plain `smbd`, the same with `sync always = yes`, and the two modes of Holdfast.
    pub const SHARES: [&str; 4] = ["plain", "sync_always", "strict", "relaxed"];

    /// Starts the servers. The syncs of the `smbd`s are delayed like those of the sidecars. Unless
    /// `round_trip` is zero, relays delay all traffic between clients and nodes, and between nodes. On a
    /// `storage`, all nodes are active, and the plain `smbd` runs with CTDB.
    pub async fn start(
        program: PathBuf,
        tools: &SambaTools,
        disks: Disks,
        profile: Profile,
        round_trip: Duration,
        storage: Option<FsKind>,
    ) -> Result<Self, Box<dyn Error>> {
        // A relay takes time of its own.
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
        // A copy keeps all processors busy, and no node is to be declared down for that.
        let topology =
            if storage.is_some() { ClusterOptions::all_active } else { ClusterOptions::with_samba };
        let cluster = ClusterOptions {
            fs: storage.map(Into::into),
            ..topology(program, tools.clone()).with_profile(profile)
        };
        let control = Server::control(ClusterOptions { smbd: alone, ..cluster.clone() }).await?;
        let (smbd, wires) = (smbd([strict, relaxed], modes), !delay.is_zero());
        let mut cluster = ClusterOptions { disks, smbd, wires, wire_delay: delay, ..cluster };
        // Enough for `hold` to make 200,000 opens of one user.
        cluster.limits.extend(["state_bytes_max", "user_bytes_max"].map(|limit| (limit, 768 << 20)));
        let (mut network, mut servers) = (RelayNetwork::with_delay(delay), Vec::new());
        for server in [control, Server::start(cluster).await?] {
            let address = reach(&mut network, server.cluster.smb_address(server.node), delay)?;
            servers.push((server, address));
        }
        let round_trip = measure_round_trip(delay).await?;
        Ok(Self { round_trip, servers, syncs, _network: network, _slow_syncs: slow_syncs })
    }

    /// Divides a workload among at least one client. Returns for each share the elapsed time divided by the
    /// units of work of all clients, as the median of the turns.
    pub async fn times(
        &self,
        workload: Workload,
        files: u32,
        clients: u32,
    ) -> Result<[Cost; 4], Box<dyn Error>> {
        let units = (workload.units(files) / TURNS / clients).max(1);
        let (mut shares, mut times) = (Vec::new(), <[Vec<Cost>; 4]>::default());
        for (number, name) in Self::SHARES.into_iter().enumerate() {
            let (server, address) = &self.servers[number / 2];
            let connect = async |_| {
                let session = server.client().connect(*address).await?;
                session.tree_connect(&format!(r"\\{}\{name}", address.ip())).await
            };
            shares.push((try_join_all((0..clients).map(connect)).await?, server.dir_of(name)));
        }
        for turn in 0..TURNS as usize {
            for number in (0..shares.len()).map(|number| (turn + number) % shares.len()) {
                let (trees, dir) = &shares[number];
                let homes = turn * trees.len()..(turn + 1) * trees.len();
                homes.clone().try_for_each(|home| workload.prepare(&dir.join(home.to_string()), units))?;
                // No share pays for what the previous one has left in the page cache.
                syncfs(fs::File::open(dir)?)?;
                for (tree, home) in
                    trees.iter().zip(homes.clone()).filter(|_| workload == Workload::ReadWritten)
                {
                    Workload::WriteFiles.run(tree, home, units).await?;
                }
                let (before, started) = (self.counts(number / 2).await?, Instant::now());
                try_join_all(trees.iter().zip(homes).map(|(tree, home)| workload.run(tree, home, units)))
                    .await?;
                let (time, after) = (started.elapsed() / (units * clients), self.counts(number / 2).await?);
                let [entries, syncs] =
                    [0, 1].map(|at| (after[at] - before[at]) as f64 / f64::from(units * clients));
                times[number].push(Cost { time, entries, syncs });
            }
        }
        for (_, dir) in shares {
            fs::read_dir(dir)?.try_for_each(|home| fs::remove_dir_all(home?.path()))?;
        }
        Ok(times.map(|costs| median(costs, |cost| cost.time)))
    }

    /// Makes durable opens in the cluster, which last as long as the result.
    ///
    /// # Errors
    /// If one is not durable.
    pub async fn hold(&self, opens: u32) -> Result<Vec<Vec<Opened>>, Box<dyn Error>> {
        let (server, address) = &self.servers[1];
        // Samba allows a connection 16,384 opens.
        let of_client = async |first: u32| -> Result<_, Box<dyn Error>> {
            let (home, mut held) = (format!("held-{first}"), Vec::new());
            let count = (opens - first).min(10_000);
            Workload::ReadFiles.prepare(&server.dir_of("held").join(&home), count)?;
            let share = server.client().connect(*address).await?.tree_connect("held").await?;
            for number in 0..count {
                let path = format!(r"{home}\{}\{number}", number / PER_DIRECTORY);
                let open = share.create(CreateRequest::durable_v2_with_lease(path)).await?;
                held.push(open.is_durable().then_some(open).ok_or("the budget is used up")?);
            }
            Ok(held)
        };
        try_join_all((0..opens).step_by(10_000).map(of_client)).await
    }

    /// The log entries of a server so far, and the syncs of all.
    async fn counts(&self, server: usize) -> Result<[u64; 2], Box<dyn Error>> {
        let Server { cluster, node } = &self.servers[server].0;
        let entries = if cluster.has_holdfast() { cluster.status(*node).await?.applied_index } else { None };
        Ok([entries.unwrap_or_default(), self.syncs.as_file().metadata()?.len()])
    }
}

/// What one unit of work takes.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// For its client.
    pub time: Duration,
    /// The committed log entries, also those for which no client waits.
    pub entries: f64,
    /// The syncs of files and directories by `smbd`.
    pub syncs: f64,
}

fn median<T>(mut all: Vec<T>, time: fn(&T) -> Duration) -> T {
    all.sort_by_key(time);
    all.swap_remove(all.len() / 2)
}

/// The address through which `target` is reached with the delay of `network`.
fn reach(network: &mut RelayNetwork, target: SocketAddr, delay: Duration) -> io::Result<SocketAddr> {
    if delay.is_zero() {
        return Ok(target);
    }
    let address = net::free_endpoint();
    network.lead_to(0, address, target, Callers::Processes).map(|()| address)
}

/// The median time for 1 KiB, the size of an open, to get to another thread and back.
async fn measure_round_trip(delay: Duration) -> io::Result<Duration> {
    let (listener, mut network) =
        (TcpListener::bind(net::free_endpoint()).await?, RelayNetwork::with_delay(delay));
    let mut near = TcpStream::connect(reach(&mut network, listener.local_addr()?, delay)?).await?;
    let (mut from, mut to) = listener.accept().await?.0.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
    let (mut message, mut times) = ([0; 1024], Vec::new());
    for _ in 0..500 {
        let started = Instant::now();
        near.write_all(&message).await?;
        near.read_exact(&mut message).await?;
        times.push(started.elapsed());
    }
    Ok(median(times, |time| *time))
}
