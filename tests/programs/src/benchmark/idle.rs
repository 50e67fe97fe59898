//! Measures the resources that a cluster uses while its clients are idle.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result};
use runner::wait;

use super::{Server, wake_ups};
use harness::{
    cluster::ClusterOptions,
    process::{processor_time, stdout_of},
    smb_client::CreateRequest,
};

/// The size in bytes of a segment's IPv4 and TCP headers, including the timestamp option.
const HEADERS_LEN: f64 = 52.0;

/// How long to wait until the sidecars have noticed that the cluster is idle.
const BECOMES_IDLE_AFTER: Duration = Duration::from_secs(15);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The resources that the leader of an idle cluster uses in one day. Followers use less.
#[derive(Clone, Copy, Debug)]
pub struct IdleDay {
    /// The number of bytes that the leader's sidecar writes to its log and checkpoint, not counting the file
    /// system's journal.
    pub written: f64,
    /// The number of bytes that the leader's sidecar sends over TCP, including the overhead of TLS.
    pub sent: f64,
    /// The bytes of IP and TCP headers that come on top of `sent`.
    pub headers: f64,
    /// The processor time of the leader's sidecar, in seconds.
    pub processor_seconds: f64,
    /// How many times an `smbd` process wakes up while its idle client holds a file open.
    pub wake_ups: f64,
}

impl IdleDay {
    /// Starts a cluster, measures its idle resource usage for the time `watched`, and extrapolates to one
    /// day.
    pub async fn measure(options: ClusterOptions, watched: Duration) -> Result<Self> {
        let server = Server::start(options).await?;
        let share = server.connect().await?;
        let _open = share.create(CreateRequest::durable_v2_with_lease("file")).await?;
        let sidecar = server.cluster.sidecar_processes(server.node)[0];
        let smbd = server.cluster.smbd(server.node).child_of(share.session().client_address())?;
        wait::let_pass("the time until the cluster is idle", BECOMES_IDLE_AFTER).await;
        let before = Self::so_far(sidecar, smbd)?;
        wait::let_pass("the time of the measurement", watched).await;
        let after = Self::so_far(sidecar, smbd)?;
        let in_a_day =
            |figure: fn(Self) -> f64| (figure(after) - figure(before)) * DAY.div_duration_f64(watched);
        Ok(Self {
            written: in_a_day(|sum| sum.written),
            sent: in_a_day(|sum| sum.sent),
            headers: in_a_day(|sum| sum.headers),
            processor_seconds: in_a_day(|sum| sum.processor_seconds),
            wake_ups: in_a_day(|sum| sum.wake_ups),
        })
    }

    /// How many times per second the idle `smbd` process wakes up.
    pub fn wake_ups_per_second(&self) -> f64 {
        self.wake_ups / DAY.as_secs_f64()
    }

    /// Reads the totals since the processes started.
    fn so_far(sidecar: i32, smbd: i32) -> Result<Self> {
        let sockets =
            stdout_of(Command::new("ss").args(["--tcp", "--numeric", "--info", "--processes", "--oneline"]))?;
        let sum_of = |name: &str| -> f64 {
            let own = sockets.lines().filter(|line| line.contains(&format!("pid={sidecar},")));
            own.flat_map(str::split_whitespace)
                .filter_map(|field| field.strip_prefix(name)?.parse::<f64>().ok())
                .sum()
        };
        Ok(Self {
            written: written_by(sidecar)?,
            sent: sum_of("bytes_sent:"),
            headers: sum_of("segs_out:") * HEADERS_LEN,
            processor_seconds: processor_time(sidecar).as_secs_f64(),
            wake_ups: wake_ups(smbd),
        })
    }
}

/// Returns the number of bytes that a sidecar has written to its log and its checkpoint.
///
/// Its other threads dirty mapped pages of the run directory and of Samba's databases, which count again
/// after each writeback. These files are on a disk in this benchmark, but in memory on a real node.
fn written_by(sidecar: i32) -> Result<f64> {
    let mut bytes = 0.0;
    for thread in fs::read_dir(format!("/proc/{sidecar}/task"))?.flatten().map(|entry| entry.path()) {
        let name = fs::read_to_string(thread.join("comm")).unwrap_or_default();
        if name.starts_with("chunked_wal") || name.starts_with("sled-io") {
            let io = fs::read_to_string(thread.join("io"))?;
            let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            bytes += written.context("this kernel does not count writes")?.parse::<f64>()?;
        }
    }
    Ok(bytes)
}
