//! Finds the processes that serve a FUSE mount.

use std::fs;
use std::path::Path;

use shim_protocol::proc_stat::ProcStat;
use support::{os, processes};

/// The process behind a FUSE mount.
pub(crate) struct FuseClient {
    pub(crate) pid: u32,
    pub(crate) started_at: u64,
    /// The arguments on the command line of the process.
    pub(crate) words: Vec<String>,
}

/// Finds the `ceph-fuse` and `glusterfs` processes that were started for a mount point.
pub(crate) async fn fuse_clients(point: &str) -> Vec<FuseClient> {
    let client = |pid: u32| {
        let started_at = ProcStat::of(pid.into()).ok()??.started_at;
        let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Some(FuseClient { pid, started_at, words: words.split('\0').map(str::to_owned).collect() })
    };
    let find = move || {
        processes::named(|name| ["ceph-fuse", "glusterfs"].contains(&name)).filter_map(client).collect()
    };
    let mut clients: Vec<_> = os::run_blocking(find).await;
    clients.retain(|client| client.words.iter().any(|word| Path::new(word) == Path::new(point)));
    clients
}
