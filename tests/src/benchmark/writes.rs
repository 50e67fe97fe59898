//! What each `holdfast:durability` costs a client that writes, beside plain `smbd` with and without syncs.

use std::{
    error::Error,
    fmt, fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use nix::unistd::syncfs;

use super::Server;
use crate::{
    cluster::{ClusterOptions, Disks},
    preload::Preload,
    samba::{DurabilityMode, SambaTools, SmbdOptions},
    slow_disk,
    smb_client::{Client, CreateRequest, Opened, Tree},
};

/// The size of a small write, and of a small file.
const SMALL: usize = 4 << 10;

/// The size of the writes of a copy.
const MEBIBYTE: usize = 1 << 20;

/// The writes that a copy has in flight.
const IN_FLIGHT: usize = 8;

/// What a client does, always through durable opens.
#[derive(Clone, Copy, Debug)]
pub enum Workload {
    /// Appends 4 KiB at a time to one file, for this long.
    SmallWrites(Duration),
    /// Sets the end of a file to this many MiB, as Windows does, and fills it with eight writes in flight.
    Copy(u32),
    /// Creates, writes and closes this many files of 4 KiB, one after the other.
    SmallFiles(u32),
}

impl Workload {
    /// The name of its rate in JSON.
    pub fn key(self) -> &'static str {
        match self {
            Self::SmallWrites(_) => "small_writes_per_second",
            Self::Copy(_) => "copy_mib_per_second",
            Self::SmallFiles(_) => "small_files_per_second",
        }
    }

    /// Runs it, and returns the number of writes, MiB or files.
    async fn run(self, share: &Tree) -> Result<u32, Box<dyn Error>> {
        match self {
            Self::SmallWrites(time) => {
                let (open, started, mut writes) = (create(share, "writes").await?, Instant::now(), 0);
                while started.elapsed() < time {
                    write(&open, writes, &[1; SMALL]).await?;
                    writes += 1;
                }
                open.close().await?;
                Ok(writes)
            }
            Self::Copy(mebibytes) => {
                let (open, data) = (create(share, "copy").await?, vec![1; MEBIBYTE]);
                open.set_end_of_file(u64::from(mebibytes) * MEBIBYTE as u64).await?;
                let writes = stream::iter(0..mebibytes).map(|block| write(&open, block, &data));
                writes.buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
                open.close().await?;
                Ok(mebibytes)
            }
            Self::SmallFiles(files) => {
                for number in 0..files {
                    let open = create(share, &format!("small-{number}")).await?;
                    write(&open, 0, &[1; SMALL]).await?;
                    open.close().await?;
                }
                Ok(files)
            }
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&match self {
            Self::SmallWrites(_) => "4 KiB writes/s".to_owned(),
            Self::Copy(mebibytes) => format!("copy of {mebibytes} MiB, MiB/s"),
            Self::SmallFiles(files) => format!("{files} small files, files/s"),
        })
    }
}

async fn create(share: &Tree, path: &str) -> Result<Opened, Box<dyn Error>> {
    let open = share.create(CreateRequest::durable_v2_with_lease(path)).await?;
    if !open.is_durable() {
        return Err("the server granted no durable handle: there is nothing to compare".into());
    }
    Ok(open)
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
pub struct WriteBenchmark {
    /// A client of each of [`Self::SHARES`], and the directory of the share.
    shares: Vec<(Tree, PathBuf)>,
    _servers: [Server; 2],
    _slow_syncs: Option<Preload>,
}

impl WriteBenchmark {
    /// Plain `smbd`, the same with `sync always = yes`, and the two modes of Holdfast.
    pub const SHARES: [&str; 4] = ["plain", "sync_always", "strict", "relaxed"];

    /// Starts the servers. The syncs of the `smbd`s are delayed like those of the sidecars.
    pub async fn start(program: PathBuf, tools: &SambaTools, disks: Disks) -> Result<Self, Box<dyn Error>> {
        let is_slow = !disks.sync_delay.is_zero();
        let slow_syncs = is_slow.then(|| slow_disk::for_smbd(disks.sync_delay)).transpose()?;
        let smbd = |shares: [&str; 2], more_lines| SmbdOptions {
            env: slow_syncs.iter().map(Preload::variable).collect(),
            shares_apart: shares.map(str::to_owned).to_vec(),
            more_lines,
            ..SmbdOptions::default()
        };
        let [plain, sync_always, strict, relaxed] = Self::SHARES;
        let alone = smbd([plain, sync_always], format!("[{sync_always}]\n\tsync always = yes\n"));
        let modes = DurabilityMode::Strict.section(strict) + &DurabilityMode::Relaxed.section(relaxed);
        // A copy keeps all processors busy, and no node is to be declared down for that.
        let cluster = ClusterOptions::with_samba(program, tools.clone()).with_time_for_sidecars();
        let cluster = ClusterOptions { disks, smbd: smbd([strict, relaxed], modes), ..cluster };
        let servers = [Server::one(tools.clone(), alone).await?, Server::cluster(cluster).await?];

        let mut shares = Vec::new();
        for (number, name) in Self::SHARES.into_iter().enumerate() {
            let server = &servers[number / 2];
            let (credentials, address, _) = server.endpoint();
            let session = Client::new(credentials).connect(address).await?;
            let tree = session.tree_connect(&format!(r"\\{}\{name}", address.ip())).await?;
            shares.push((tree, server.dir_of(name)));
        }
        Ok(Self { shares, _servers: servers, _slow_syncs: slow_syncs })
    }

    /// Runs a workload on the shares in turn, and returns the median rate of each, per second.
    ///
    /// # Panics
    /// If `repeats` is 0.
    pub async fn rates(&self, workload: Workload, repeats: usize) -> Result<[f64; 4], Box<dyn Error>> {
        let mut rates: [Vec<f64>; 4] = Default::default();
        for repeat in 0..repeats {
            for turn in 0..rates.len() {
                let number = (repeat + turn) % rates.len();
                let (share, dir) = &self.shares[number];
                // No share pays for what the previous one has left in the page cache.
                syncfs(fs::File::open(dir)?)?;
                let started = Instant::now();
                let done = workload.run(share).await?;
                rates[number].push(f64::from(done) / started.elapsed().as_secs_f64());
                for file in fs::read_dir(dir)? {
                    fs::remove_file(file?.path())?;
                }
            }
        }
        Ok(rates.map(|mut rates| {
            rates.sort_by(f64::total_cmp);
            rates[rates.len() / 2]
        }))
    }
}
