//! The storage's part in a failover. `statedb::StorageState` has the rules, and
//! `docs/operating/storage.md` describes them for administrators.
//!
//! | module | what |
//! |---|---|
//! | `fencer` | fences other nodes |
//! | `objections` | asks a node before it is fenced |
//! | `own_client` | attaches, releases and replaces this node's client of the storage |
//! | `terms` | records when and how this node is to be fenced |
//! | `checks`, `bystanders` | find unsafe settings, and other users of a mount, before a failure |
//! | `unfenceable` | finds volumes that no fence covers |
//! | `driver` | the one interface of `ceph`, `gluster` and `agent` |
//! | `mounts` | probes, unmounts and mounts |
//! | `fuse` | finds the processes behind a FUSE mount |
//! | [`config`] | `[storage]`, and what the shares say about it |
//!
//! Only child processes touch the storage, because a thread that hangs there would outlive a SIGKILL.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

mod agent;
mod bystanders;
mod ceph;
mod checks;
pub mod config;
mod driver;
pub mod fencer;
mod fuse;
mod gluster;
mod mounts;
pub mod objections;
mod own_client;
mod terms;
mod unfenceable;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use smbd::service::{Context, SmbService};
use support::os;
use support::tcp_table::{TcpSocket, TcpState, TcpTable};

use self::config::{Recognised, StorageConfig, StorageKind};
use self::driver::Driver;
use self::fencer::Fencer;
use self::mounts::OwnMounts;
use self::objections::Objections;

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
    /// The protected shares on known storage, as `smbd` sees them. `None` before the first check.
    shares: Mutex<Option<Vec<Recognised>>>,
    /// The `changed_at` of the last fence whose clients this sidecar has ended.
    lifted_fence: AtomicU64,
    /// Whether this sidecar is about to exit, and so attaches no new `smbd`.
    is_exiting: AtomicBool,
    /// See [`statedb::FenceTerms::is_stopped`].
    is_stopped: AtomicBool,
    /// Whether this node has seen a reason for its own fence.
    agrees_to_fence: AtomicBool,
    /// Has the id of the last boot in which the storage was attached.
    boot_file: PathBuf,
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
        let points =
            context.storage_mounts.iter().map(|point| point.trim_end_matches('/').to_owned()).collect();
        let mounts = OwnMounts::new(
            points,
            config.as_ref().is_some_and(|it| it.kind == StorageKind::Cephfs),
            Arc::clone(&context.checks),
        );
        Self {
            fencer: Fencer {
                replica: context.replica.clone(),
                driver: config.as_ref().and_then(|it| Driver::of(it, data_dir, &context.replica)),
                objections: config.as_ref().and_then(|config| Objections::of(config.kind)),
                timeout: Duration::from_millis(config.as_ref().map_or(0, |it| it.fence_timeout_ms)),
            },
            config,
            mounts,
            shares: Mutex::default(),
            lifted_fence: AtomicU64::default(),
            is_stopped: AtomicBool::default(),
            is_exiting: AtomicBool::default(),
            agrees_to_fence: AtomicBool::default(),
            boot_file: data_dir.join("storage-boot"),
            context,
            service,
        }
    }

    /// Never returns.
    pub async fn run(&self) {
        self.context.replica.caught_up().await;
        let ask_others = async {
            if let Some(objections) = &self.fencer.objections {
                objections.ask_repeatedly(&self.context.replica).await;
            }
        };
        tokio::join!(
            ask_others,
            self.fencer.fence_others(),
            self.follow_own_client(),
            self.follow_terms(),
            self.watch_mount_points(),
            self.follow_remounts(),
            self.end_client_without_lease(),
            self.follow_demand(),
            self.follow_crashes(),
            self.check_repeatedly(),
            self.mounts.watch(),
        );
    }
}

/// The name by which the fence agents know this machine.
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
