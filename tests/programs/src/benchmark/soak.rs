//! Runs a workload with failovers for hours, to see whether a sidecar's memory usage grows.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::workload::{Worker, Workload, new_home, open_many};
use harness::{
    cluster::{Cluster, ClusterOptions},
    smb_client::{Client, Tree},
    workload::reclaim,
};

/// The node whose sidecar's memory usage is measured. This node is never killed.
const WATCHED: usize = 0;

/// How long the client works on one node before it is forced to fail over to another.
const STAY: Duration = Duration::from_secs(90);

/// The number of handles that the client keeps open across all failovers.
const HELD: u32 = 100;

/// The size of each workload, in files or saves. The client pauses after each workload.
const UNITS: u32 = 10;

/// The pause between two workloads. It keeps the load as light as that of one person.
const PAUSE: Duration = Duration::from_secs(1);

/// The measured heap sizes of one sidecar during a soak test.
///
/// The heap fills up during the first quarter of the run. After that, its size rises and falls by about 10
/// MiB as the log cache grows and shrinks. Whether the highest peak comes early or late in the run is thus a
/// matter of chance. [`Self::has_grown`] therefore compares means instead of maxima.
#[derive(Debug)]
pub struct Heap {
    /// The peak heap size in each interval between two failovers, in KiB.
    pub peaks: Vec<f64>,
}

impl Heap {
    /// Returns the peak heap sizes from the second quarter of the run, and those from the last quarter.
    fn quarters(&self) -> [&[f64]; 2] {
        let count = self.peaks.len();
        [&self.peaks[count / 4..count / 2], &self.peaks[count * 3 / 4..]]
    }

    /// The mean peak in the second and in the last quarter, in KiB.
    #[must_use]
    pub fn means(&self) -> [f64; 2] {
        self.quarters().map(mean)
    }

    /// The smallest growth that can be distinguished from noise, in KiB. This threshold is three standard
    /// errors. The variance is estimated from the differences between successive peaks, so that a steady leak
    /// does not inflate the threshold.
    #[must_use]
    pub fn resolution(&self) -> f64 {
        let variances_of_means = self.quarters().map(|peaks| {
            let squared_steps: Vec<_> = peaks.windows(2).map(|pair| (pair[1] - pair[0]).powi(2)).collect();
            mean(&squared_steps) / 2.0 / peaks.len() as f64
        });
        3.0 * variances_of_means.iter().sum::<f64>().sqrt()
    }

    /// Whether the mean peak has grown significantly between the second and the last quarter of the run.
    #[must_use]
    pub fn has_grown(&self) -> bool {
        let [first, second] = self.means();
        second - first > self.resolution()
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Runs a client that alternates between the node `WATCHED` and one of the other nodes. To make the client
/// leave `WATCHED`, we drain that node. To make it leave another node, we kill that node. Returns the heap
/// measurements of the sidecar on `WATCHED`.
///
/// # Errors
/// If a request fails, or a handle is lost.
pub async fn soak(options: ClusterOptions, length: Duration) -> Result<Heap> {
    let mut cluster = Cluster::start(options).await?;
    let client = Client::new(cluster.credentials());
    let (_, mut share) = cluster.connect(&client, WATCHED).await?;
    let mut opens = open_many(&share, &cluster.site().share_dir(), "held", HELD).await?;
    let began_at = Instant::now();
    let mut peaks = Vec::new();
    let mut node = WATCHED;
    for next in [1, WATCHED, 2, WATCHED].into_iter().cycle().take_while(|_| began_at.elapsed() < length) {
        let peak = work(&cluster, &share).await?;
        let resident = anonymous_memory(cluster.sidecar_processes(WATCHED)[0])?;
        eprintln!("{:>4} min: heap {peak} KiB, resident {resident} KiB", began_at.elapsed().as_secs() / 60);
        peaks.push(peak as f64);

        if node == WATCHED {
            cluster.drain(node).await?
        } else {
            cluster.kill(node)?
        }
        (_, share) = runner::wait::try_until!(cluster.connect(&client, next).await, "a tree connect")?;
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
    Ok(Heap { peaks })
}

/// Runs workloads for one [`STAY`], and returns the watched sidecar's peak heap size in that time, in KiB.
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

/// The anonymous memory of a process in KiB, including the part that is swapped out.
fn anonymous_memory(pid: i32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field = |name| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB")?.parse::<u64>().ok())
    };
    Ok(field("RssAnon:").context("the sidecar has ended")? + field("VmSwap:").unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leak_of_six_mib_an_hour_is_growth_and_the_cache_of_the_log_is_not() {
        let with_leak = |kib: u32| {
            let peaks = (0..80).map(|stay| f64::from(80_000 + stay % 6 * 2000 + stay * kib));
            Heap { peaks: peaks.collect() }
        };
        assert!(!with_leak(0).has_grown());
        assert!(with_leak(150).has_grown());
    }
}
