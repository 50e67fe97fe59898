//! Keeps a failed node from writing to the storage, and brings the node back afterwards. The rules are in
//! `statedb::StorageState`, and `docs/operating/storage.md` describes them for administrators.
//!
//! A *storage client* is whatever connects a node to the storage: a kernel mount, a FUSE process, or a
//! library inside `smbd`.
//!
//! | module | what |
//! |---|---|
//! | `fencer` | fences other nodes |
//! | `watchdog` | resets this machine if it has no lease, and its writes may not have ended |
//! | `objections` | asks a node before it is fenced |
//! | `own_client` | attaches, releases and replaces this node's client of the storage |
//! | `terms` | records when and how this node is to be fenced |
//! | `checks` | finds unsafe settings before a failure |
//! | `bystanders` | protects the writes of other programs on the same mount |
//! | `unfenceable` | finds volumes that no fence covers |
//! | `driver` | defines the interface that `ceph`, `gluster`, `agent` and `volume` implement |
//! | [`volume`] | moves a volume on DRBD or a shared disk |
//! | `mounts` | probes, unmounts and mounts |
//! | `fuse` | finds the processes behind a FUSE mount |
//! | `in_flight` | waits for the last writes of killed processes |
//! | [`config`] | parses `[storage]`, and recognises and describes the kinds of storage |
//! | [`context`] | defines what this crate needs from the rest of the sidecar |
//!
//! The sidecar accesses the storage only through child processes. If one of its own threads hung on the
//! storage, not even SIGKILL could end the sidecar.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

mod agent;
mod bystanders;
mod ceph;
mod checks;
pub mod config;
pub mod context;
mod driver;
pub mod fencer;
mod fuse;
mod gluster;
mod in_flight;
mod mounts;
pub mod objections;
mod own_client;
mod terms;
mod unfenceable;
pub mod volume;
mod watchdog;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cluster::replica::Replica;
use parking_lot::Mutex;
use statedb::{Command, HookReport, NodeId, State};

use self::agent::Agents;
use self::bystanders::Bystanders;
use self::ceph::Ceph;
use self::config::{Recognised, StorageConfig, StorageKind};
use self::context::Context;
use self::driver::{AnyDriver, Driver, OwnFence};
use self::fencer::Fencer;
use self::gluster::Gluster;
use self::mounts::OwnMounts;
use self::objections::Objections;
use self::volume::Volumes;
use self::watchdog::Watchdog;

/// Checks what this machine needs to be fenced, as far as that is possible before its sidecar runs.
///
/// # Errors
///
/// Fails if its file in `agents_dir` is invalid, or names a watchdog that does not exist.
pub fn check_own_fence(config: &StorageConfig) -> anyhow::Result<()> {
    match config.kind {
        StorageKind::FenceAgent => agent::check_own_file(&config.agents_dir),
        _ => Ok(()),
    }
}

/// The timeout for external programs that query or mount the storage.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20);

/// How long to wait for the last writes of `smbd` to reach the storage. After this time, the sidecar reports
/// a problem or, if it is shutting down, exits anyway.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before a failed step is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The polling interval for conditions that are not part of the replicated state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The storage, as this node sees it.
#[derive(Debug)]
pub struct Storage {
    config: Option<StorageConfig>,
    fencer: Fencer<AnyDriver>,
    mounts: OwnMounts,
    volumes: Option<Arc<Volumes>>,
    watchdog: Option<Watchdog>,
    /// The protected shares whose kind of storage has been recognised, as `smbd` sees them. `None` until the
    /// shares have been checked for the first time.
    shares: Mutex<Option<Vec<Recognised>>>,
    bystanders: Mutex<Bystanders>,
    own_fence: Mutex<Option<OwnFence>>,
    /// The `StorageClient::changed_at` value of the last fence from which this sidecar has recovered. The
    /// sidecar remembers the value so that it cleans up only once after each fence.
    lifted_fence: AtomicU64,
    /// Whether the replicated state has all entries from before the start of this sidecar.
    has_caught_up: AtomicBool,
    /// Whether this sidecar is about to exit, and so must not attach the storage for a new `smbd`.
    is_exiting: AtomicBool,
    /// See [`statedb::FenceTerms::is_stopped`].
    is_stopped: AtomicBool,
    /// Whether this sidecar is about to exit, and is not known to be restarted.
    is_leaving_for_good: AtomicBool,
    /// Whether this node has itself seen a reason why it should be fenced.
    agrees_to_fence: AtomicBool,
    /// The file that holds the id of the last boot during which the storage was attached.
    boot_file: PathBuf,
    context: Context,
}

impl Storage {
    /// Prepares the storage. Nothing happens until [`Self::run`] is called.
    pub fn new(config: Option<StorageConfig>, data_dir: &Path, memory_dir: &Path, context: Context) -> Self {
        let volumes = config.as_ref().and_then(|config| {
            Volumes::new(config, agents(config, data_dir, &context), context.has_volume.clone()).map(Arc::new)
        });
        let driver = match &volumes {
            Some(volumes) => Some(Box::new(Arc::clone(volumes)) as _),
            None => config.as_ref().and_then(|config| new_driver(config, data_dir, &context)),
        };
        let points = config.iter().flat_map(|config| &config.mounts);
        let mounts = OwnMounts::new(
            points.map(|point| point.trim_end_matches('/').to_owned()).collect(),
            driver.as_ref().map(|driver| driver.mount_traits()).unwrap_or_default(),
            Arc::clone(&context.observations),
        );
        let objections = driver
            .as_ref()
            .filter(|driver| !driver.only_waits())
            .map(|driver| Objections::new(driver.hits_whole_machine()));
        let may_reset = driver.as_ref().is_some_and(|driver| driver.hits_whole_machine());
        let spares_after_outage =
            config.clone().filter(|config| may_reset && config.fence_after_ms.is_none());
        Self {
            watchdog: Watchdog::find(driver.as_ref().and_then(|driver| driver.own_watchdog()), memory_dir),
            fencer: Fencer {
                replica: context.replica.clone(),
                driver: driver.map(AnyDriver),
                objections,
                spares_after_outage,
                timeout: Duration::from_millis(config.as_ref().map_or(0, |config| config.fence_timeout_ms)),
            },
            config,
            mounts,
            volumes,
            shares: Mutex::default(),
            bystanders: Mutex::default(),
            own_fence: Mutex::default(),
            lifted_fence: AtomicU64::default(),
            is_stopped: AtomicBool::default(),
            is_leaving_for_good: AtomicBool::default(),
            has_caught_up: AtomicBool::default(),
            is_exiting: AtomicBool::default(),
            agrees_to_fence: AtomicBool::default(),
            boot_file: data_dir.join("storage-boot"),
            context,
        }
    }

    /// Runs all tasks of the storage. Never returns.
    pub async fn run(&self) {
        // These two are needed most while there is no quorum.
        tokio::join!(self.feed_watchdog(), self.sync_without_lease(), self.run_with_quorum());
    }

    async fn run_with_quorum(&self) {
        self.context.replica.caught_up().await;
        self.has_caught_up.store(true, Ordering::Relaxed);
        let ask_others = async {
            if let Some(objections) = &self.fencer.objections {
                objections.ask_repeatedly(&self.context.replica).await;
            }
        };
        tokio::join!(
            ask_others,
            self.fencer.fence_others(|| self.context.server.is_outdated()),
            self.follow_own_client(),
            self.move_volumes(),
            self.follow_terms(),
            self.watch_mount_points(),
            self.watch_bystanders(),
            self.follow_remounts(),
            self.end_client_without_lease(),
            self.follow_demand(),
            self.follow_crashes(),
            self.check_repeatedly(),
            self.mounts.watch(),
        );
    }

    /// Whether a fence of this node hits every program on its machine, for example by a reboot.
    pub fn fence_hits_whole_machine(&self) -> bool {
        self.driver().is_some_and(Driver::hits_whole_machine)
    }

    /// Whether this node has to be fenced if it runs but does not release the storage.
    pub fn may_need_fence_while_running(&self) -> bool {
        self.fence_hits_whole_machine() || self.volumes.is_some()
    }

    fn driver(&self) -> Option<&dyn Driver> {
        Some(self.fencer.driver.as_ref()?.0.as_ref())
    }
}

/// Chooses the driver. Returns `None` if the storage needs no fence from Holdfast.
fn new_driver(config: &StorageConfig, data_dir: &Path, context: &Context) -> Option<Box<dyn Driver>> {
    match config.kind {
        StorageKind::Cephfs => Some(Box::new(Ceph::new(context.replica.clone()))),
        StorageKind::Glusterfs => Some(Box::new(Gluster::new(data_dir, context.client_wait_max))),
        StorageKind::FenceAgent => Some(Box::new(agents(config, data_dir, context))),
        StorageKind::Drbd | StorageKind::SharedDisk | StorageKind::SelfFencing => None,
    }
}

fn agents(config: &StorageConfig, data_dir: &Path, context: &Context) -> Agents {
    Agents::new(&config.agents_dir, data_dir, context.replica.clone())
}

/// Records a failed step of the storage for `holdfast events`.
async fn report_failure(replica: &Replica, event: &str, error: &anyhow::Error) {
    let report = HookReport {
        node: replica.id(),
        program: "storage".into(),
        event: event.into(),
        failure: Some(format!("{error:#}").into()),
        output: "".into(),
    };
    replica.propose_until_answered(Command::ReportHook(report)).await;
}

fn may_have_clients(state: &State, node: NodeId) -> bool {
    state.is_service_up(node) && !state.is_drained(node)
}

/// The name by which the fence agents know this machine.
fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}
