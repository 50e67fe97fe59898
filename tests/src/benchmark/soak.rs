//! Hours of work with deaths, to see whether the memory of a sidecar grows.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::workload::{Worker, Workload, new_home, open_many};
use crate::{
    cluster::{Cluster, ClusterOptions},
    smb_client::{Client, Tree},
    workload::reclaim,
};

/// The node that never dies, and whose memory is read.
const WATCHED: usize = 0;

/// How long the client works at a node before it has to move.
const STAY: Duration = Duration::from_secs(90);

/// The handles that the client keeps through all failovers.
const HELD: u32 = 100;

/// The units of work between two pauses.
const UNITS: u32 = 10;

/// Keeps the load light, like that of one person.
const PAUSE: Duration = Duration::from_secs(1);

/// Lets a client work at the watched node and at another one in turn. It leaves the first by a drain, and the
/// other one dies. Returns the largest heap of the watched sidecar in each half, in KiB.
///
/// # Errors
/// If a request fails, or a handle is lost.
pub async fn soak(options: ClusterOptions, length: Duration) -> Result<[u64; 2]> {
    let mut cluster = Cluster::start(options).await?;
    let client = Client::new(cluster.credentials());
    let (_, mut share) = cluster.connect(&client, WATCHED).await?;
    let mut opens = open_many(&share, &cluster.site().share_dir(), "held", HELD).await?;
    let began_at = Instant::now();
    let mut peaks = [0; 2];
    let mut node = WATCHED;
    for next in [1, WATCHED, 2, WATCHED].into_iter().cycle().take_while(|_| began_at.elapsed() < length) {
        let peak = work(&cluster, &share).await?;
        let resident = anonymous_memory(cluster.sidecar_processes(WATCHED)[0])?;
        eprintln!("{:>4} min: heap {peak} KiB, resident {resident} KiB", began_at.elapsed().as_secs() / 60);
        let half = usize::from(began_at.elapsed() > length / 2);
        peaks[half] = peak.max(peaks[half]);

        if node == WATCHED {
            cluster.drain(node).await?
        } else {
            cluster.kill(node)?
        }
        (_, share) = wait::try_until!(cluster.connect(&client, next).await, "a tree connect")?;
        for open in &mut opens {
            *open = reclaim(&share, open).await?;
        }
        if node == WATCHED {
            cluster.undrain(node).await?
        } else {
            cluster.start_node(node).await?
        }
        node = next;
    }
    Ok(peaks)
}

/// Works for one [`STAY`], and returns the largest heap meanwhile, in KiB.
async fn work(cluster: &Cluster, share: &Tree) -> Result<u64> {
    let root = cluster.site().share_dir();
    let began_at = Instant::now();
    let mut peak = 0;
    while began_at.elapsed() < STAY {
        for workload in [Workload::ExplorerCopy, Workload::Save, Workload::Delete, Workload::Read] {
            let home = new_home();
            let mut worker = Worker::prepare(workload, UNITS, share, &root, home.clone()).await?;
            worker.run().await?;
            worker.finish().await?;
            fs::remove_dir_all(root.join(home))?;
            sleep(PAUSE).await;
        }
        peak = peak.max(cluster.metric(WATCHED, "holdfast_heap_bytes").await as u64 / 1024);
    }
    Ok(peak)
}

/// In KiB, with what is swapped out.
fn anonymous_memory(pid: i32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field = |name| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB")?.parse::<u64>().ok())
    };
    Ok(field("RssAnon:").context("the sidecar has ended")? + field("VmSwap:").unwrap_or(0))
}
