//! The storage's part in a failover. `statedb::StorageState` has the rules, and
//! `docs/operating/storage.md` describes them for administrators.
//!
//! | module | what |
//! |---|---|
//! | `fencer` | fences other nodes |
//! | `own_client` | attaches, releases and replaces this node's client of the storage |
//! | `checks` | finds unsafe settings before a failure |
//! | `driver` | the one interface of `ceph`, `gluster` and `agent` |
//! | `mounts` | probes, unmounts and mounts |
//! | [`config`] | `[storage]`, and what the shares say about it |
//!
//! Only child processes touch the storage, because a thread that hangs there would outlive a SIGKILL.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

mod agent;
mod ceph;
mod checks;
pub mod config;
mod driver;
pub mod fencer;
mod gluster;
mod mounts;
mod own_client;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use smbd::service::{Context, SmbService};
use statedb::{StorageClient, StorageState};
use support::os;
use support::tcp_table::{TcpSocket, TcpState, TcpTable};
use tokio::time::timeout;

use self::config::{StorageConfig, StorageKind};
use self::driver::Driver;
use self::fencer::Fencer;
use self::mounts::OwnMounts;

/// How long a program may take that asks the storage something, or mounts it.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the end of `smbd`'s writes may take before it is reported, or before this sidecar stops anyway.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before a failed step is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How often conditions are checked that are not in the replicated state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The storage, as this node sees it.
#[derive(Debug)]
pub struct Storage {
    config: Option<StorageConfig>,
    fencer: Fencer<Driver>,
    mounts: OwnMounts,
    context: Context,
    service: Arc<OnceLock<Arc<SmbService>>>,
}

impl Storage {
    /// Starts no task yet.
    pub fn new(
        config: Option<StorageConfig>,
        data_dir: &Path,
        context: Context,
        service: Arc<OnceLock<Arc<SmbService>>>,
    ) -> Self {
        let points = context.storage_mounts.to_vec();
        let mounts = OwnMounts::new(
            points,
            config.as_ref().is_some_and(|it| it.kind == StorageKind::Cephfs),
            Arc::clone(&context.checks),
        );
        Self {
            fencer: Fencer {
                replica: context.replica.clone(),
                driver: config.as_ref().and_then(|it| Driver::of(it, data_dir)),
                timeout: Duration::from_millis(config.as_ref().map_or(0, |it| it.fence_timeout_ms)),
            },
            config,
            mounts,
            context,
            service,
        }
    }

    /// Never returns.
    pub async fn run(&self) {
        self.context.replica.caught_up().await;
        tokio::join!(
            self.fencer.fence_others(),
            self.follow_own_client(),
            self.follow_remounts(),
            self.end_client_without_lease(),
            self.follow_demand(),
            self.follow_crashes(),
            self.check_repeatedly(),
            self.mounts.watch(),
        );
    }

    /// Waits until the storage of an `smbd` that has ended is released. Otherwise the shutdown of a machine
    /// would get it fenced.
    pub async fn settle(&self) {
        let Context { replica, lease, .. } = &self.context;
        let has_ended = || self.service.get().is_some_and(|service| service.is_ending()) || !lease.runs();
        let is_unsettled = |client: StorageClient| {
            client.state == StorageState::Due || (client.state == StorageState::Attached && has_ended())
        };
        let settled = async {
            while replica.has_quorum() && self.fencer.client(replica.id()).is_some_and(is_unsettled) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(RELEASE_TIMEOUT, settled).await;
    }
}

/// The name by which the storage knows this machine.
fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Waits until the kernel has delivered or dropped what is left in the closed sockets of this machine, other
/// than those of SMB clients.
async fn until_closed() -> std::io::Result<()> {
    let is_sending = |it: &TcpSocket| it.state == TcpState::Closing && ![139, 445].contains(&it.local.port());
    let read = async || os::run_blocking(|| TcpTable::of(std::process::id())).await;
    let mut left = Vec::from_iter(read().await?.iter().copied().filter(is_sending));
    while !left.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = read().await?;
        left.retain(|socket| now.iter().any(|it| it == socket));
    }
    Ok(())
}
