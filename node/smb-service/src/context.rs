//! The `Context`, through which the SMB service uses the rest of the sidecar.

mod rehearsals;
pub(crate) mod server_addresses;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use health::Observations;
use health::probe::Demands;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use statedb::{Command, DurableFileId, Owner, ShareName};
use support::pending::Pending;
use tokio::sync::watch;

pub use self::rehearsals::ClusterResults;
pub(crate) use self::rehearsals::RehearsalRequest;
use self::rehearsals::Rehearsals;
pub use self::server_addresses::ServerAddresses;
use crate::clusterd_link::Clusterd;
use crate::history::History;
use crate::hooks::Hooks;
use crate::reporting::timer_kills::TimerKills;
use crate::reporting::unprotected_opens::UnprotectedOpens;

/// How long the sidecar may delay a client's request during a failover. A Mac waits 45 s for a response, and
/// unmounts its volume if a tree connect fails, so holding is safer than refusing.
pub(crate) const HELD_IN_FAILOVER_MAX: Duration = Duration::from_secs(40);

/// A request from `smbd` counts as hung after this time.
const REQUEST_HANGS_AFTER: Duration = Duration::from_secs(45);

/// Once a client has waited for this long, the timeouts of disconnected opens are paused.
const CLIENT_WAITS_AFTER: Duration = Duration::from_secs(1);

/// During a failover, each reclaim pauses the timeouts of disconnected opens for this long, because the
/// client may have more handles to reclaim. There is no pause if the reclaim is refused or is not part of a
/// failover, because a client could repeat such reclaims indefinitely.
const NEXT_RECLAIM_WITHIN: Duration = Duration::from_secs(1);

/// Gives the SMB service access to the other parts of the sidecar. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Context {
    /// The replicated state.
    pub replica: Replica,
    /// The service lease, which determines how long `smbd` may go on serving clients.
    pub lease: Arc<ServiceLease>,
    /// Records the reclaim attempts at this node, and this node's steps in a failover.
    pub history: Arc<History>,
    /// The administrator's hook programs.
    pub hooks: Arc<Hooks>,
    /// The results of this node's checks.
    pub observations: Arc<Observations>,
    /// What the clients need, so that remediation knows whom a fault hurts.
    pub demands: Arc<Demands>,
    /// Passes jobs and results between the task that rehearses takeovers and the `smbd` processes that run
    /// the jobs.
    pub rehearsals: Arc<Rehearsals>,
    /// The public addresses, and the addresses that the clients use.
    pub server_addresses: Arc<ServerAddresses>,
    /// Counts the opens that are not protected.
    pub unprotected_opens: Arc<UnprotectedOpens>,
    /// Counts the processes that the self-fence timer has killed while the service lease was still valid.
    pub timer_kills: Arc<TimerKills>,
    /// Records how long each request of `smbd` waits, in seconds.
    pub waits: Histogram,
    /// The requests of `smbd` that have no response yet.
    pub requests: Pending,
    /// The tree connects and reclaims that are currently waiting. They wait for the storage, for CTDB, or
    /// until a dead node's opens are restored on this node. Requests that wait only because the client has
    /// connected to the wrong node are not included.
    pub waiting_clients: Pending,
    /// When a client last reclaimed an open on this node during a failover.
    pub reclaimed_at: Arc<Mutex<Option<Instant>>>,
    /// Counts the commits that `smbd` processes had to wait for.
    pub awaited_commits: Counter,
    /// The generation of the cluster, as in [`shim_protocol::mark::Mark`].
    pub generation: (u64, u64),
    /// Whether the storage needs a fence. If so, clients wait until this node is attached to the storage.
    pub fences_storage: bool,
    /// Whether the volume that Holdfast moves is mounted here. `None` if it moves none.
    pub has_volume: Option<watch::Sender<bool>>,
    /// Whether the storage is CephFS: see [`statedb::FenceTerms::orders_writes`].
    pub orders_writes: bool,
    /// The CephFS fsid that `smbd` last reported for each share and mount point. The fsid is `None` if `smbd`
    /// could not identify its session. The mount point is empty if Samba uses a VFS module instead of a
    /// mount.
    pub storage_ids: watch::Sender<BTreeMap<(ShareName, String), Option<String>>>,
    /// The mount points that are listed in `[storage] mounts`.
    pub storage_mounts: Arc<[String]>,
    /// Counts the `smbd` processes that have exited while they still had tree connects.
    pub crashes: watch::Sender<Crashes>,
    /// The link to `clusterd`, or `None` if `[samba.clusterd]` is not configured.
    pub clusterd: Option<Arc<Clusterd>>,
}

impl Context {
    /// Creates the context, with the defaults for a node that has neither `[storage]` nor `clusterd`.
    pub fn new(
        replica: Replica,
        lease: Arc<ServiceLease>,
        history: Arc<History>,
        observations: Arc<Observations>,
        hooks_dir: PathBuf,
        data_dir: &Path,
    ) -> Self {
        Self {
            hooks: Arc::new(Hooks::new(hooks_dir, data_dir, replica.clone(), Arc::clone(&observations))),
            unprotected_opens: Arc::new(UnprotectedOpens::new(
                Arc::clone(&history),
                Arc::clone(&observations),
            )),
            timer_kills: Arc::new(TimerKills::new(Arc::clone(&observations))),
            replica,
            lease,
            history,
            observations,
            demands: Arc::default(),
            rehearsals: Arc::default(),
            server_addresses: Arc::default(),
            waits: support::metrics::latencies(),
            requests: Pending::default(),
            waiting_clients: Pending::default(),
            reclaimed_at: Arc::default(),
            awaited_commits: Counter::default(),
            generation: (0, 0),
            fences_storage: false,
            has_volume: None,
            orders_writes: false,
            storage_ids: watch::Sender::default(),
            storage_mounts: Arc::default(),
            crashes: watch::Sender::default(),
            clusterd: None,
        }
    }

    /// A message for the operator if a request of `smbd` hangs.
    pub fn hanging_request(&self) -> Option<String> {
        let age = self.requests.age().max(self.waiting_clients.age());
        if age < REQUEST_HANGS_AFTER {
            return None;
        }
        let age = age.as_secs();
        Some(format!(
            "a client has waited for this sidecar or for the storage for {age} s: see its log, and drain the node if that lasts"
        ))
    }

    /// If `open` is waiting for its client after a failover, records the current time in `reclaimed_at`. Call
    /// this before the grant of the reclaim is committed. After that commit, the history no longer links the
    /// open to the failover.
    pub(crate) fn note_reclaim(&self, open: DurableFileId) {
        if self.replica.history().failover_of(open).is_some() {
            *self.reclaimed_at.lock() = Some(Instant::now());
        }
    }

    /// Tells the cluster whether clients are waiting or reclaiming on this node, so that it can pause the
    /// timeouts of disconnected opens. Never returns.
    pub(crate) async fn report_waiting_clients(self) {
        let (node, mut has_waiter) = (self.replica.id(), false);
        loop {
            tokio::time::sleep(CLIENT_WAITS_AFTER / 4).await;
            let is_reclaiming = self.reclaimed_at.lock().is_some_and(|at| at.elapsed() < NEXT_RECLAIM_WITHIN);
            // A long wait begins anew with each request of its process.
            let age = self.waiting_clients.age();
            has_waiter = age >= CLIENT_WAITS_AFTER || (has_waiter && !age.is_zero());
            let is_waiting = is_reclaiming || has_waiter;
            let command = self.replica.read(|state| {
                let wait = is_waiting && state.disconnected_len() > 0;
                let known = state
                    .node(node)
                    .filter(|known| known.clients_wait != wait && state.is_service_up(node))?;
                Some(Command::ClientsWait { owner: Owner { node, incarnation: known.incarnation }, wait })
            });
            if let Some(command) = command {
                // If the proposal fails, the next iteration repeats it.
                let _ = self.replica.propose(command).await;
            }
        }
    }

    /// Adds the metrics of the SMB service and its parts.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let help = "Time that smbd waits for this sidecar. Tree connects and reclaims can take seconds";
        registry.register("smbd_wait_seconds", help, self.waits.clone());
        let help = "Number of commits that an smbd process had to wait for";
        registry.register("smbd_awaited_commits", help, self.awaited_commits.clone());
        if let Some(clusterd) = &self.clusterd {
            clusterd.register_metrics(registry);
        }
        self.unprotected_opens.register_metrics(registry);
        self.timer_kills.register_metrics(registry);
        let help = "Age of the oldest smbd request that this sidecar has not yet answered";
        registry.register("smbd_pending_seconds", help, ConstGauge::new(self.requests.age().as_secs_f64()));
    }
}

/// Counts crashed processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Crashes {
    pub reported: u64,
    /// How many of the crashed processes no longer have writes in flight to the storage.
    pub released: u64,
}
