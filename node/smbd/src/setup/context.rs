//! What the SMB service gets from the rest of the sidecar.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use frame::{Rehearsed, Reply};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use statedb::{ClusterVersion, Command, DurableFileId, Owner, ShareName};
use support::checks::{Checks, Demand, Probe};
use support::pending::Pending;
use support::survey::Survey;
use tokio::sync::{mpsc, oneshot, watch};

use super::clusterd::Clusterd;
use super::degraded::Degraded;
use super::hooks::Hooks;
use super::observed::Observed;
use super::problems::Problems;
use super::timer_kills::TimerKills;
use crate::HELD_MAX;
use crate::history::History;

/// A request of `smbd` counts as hung after this time. No client is held for longer.
const REQUEST_HANGS_AFTER: Duration = Duration::from_secs(30);

/// The timeouts of disconnected opens stand still when a client has waited for this long.
const CLIENT_WAITS_AFTER: Duration = Duration::from_secs(1);

/// The timeouts of disconnected opens stand still for this long after each reclaim in a failover, because the
/// client may not have all its handles yet. Refused reclaims and those outside a failover do not count: a
/// client could repeat them for ever.
const NEXT_RECLAIM_WITHIN: Duration = Duration::from_secs(1);

/// The other parts of the sidecar. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Context {
    /// The replicated state.
    pub replica: Replica,
    /// How long `smbd` may serve.
    pub lease: Arc<ServiceLease>,
    /// Records the reclaim attempts at this node, and this node's steps in a failover.
    pub history: Arc<History>,
    /// The administrator's hook programs.
    pub hooks: Arc<Hooks>,
    /// Collects the problems that leave `smbd` unprotected.
    pub problems: Arc<Problems>,
    /// The results of the probes.
    pub survey: Arc<Survey>,
    /// Those results on which remediation may act.
    pub checks: Arc<Checks>,
    /// Connects the rehearsal with its processes of `smbd`.
    pub rehearsals: Arc<Rehearsals>,
    /// What this node would have done, in observe mode.
    pub observed: Arc<Observed>,
    /// Counts the opens that are not protected.
    pub degraded: Arc<Degraded>,
    /// Counts the processes that the lease's timer has killed.
    pub timer_kills: Arc<TimerKills>,
    /// Records how long each request of `smbd` waits, in seconds.
    pub waits: Histogram,
    /// The requests of `smbd` that have no response yet.
    pub requests: Pending,
    /// The tree connects and reclaims that wait for the storage, for CTDB or for their orphans. A client that
    /// has only come to the wrong node is not among them.
    pub waiting_clients: Pending,
    /// When a client of this node has last reclaimed an open of a failover.
    pub reclaimed_at: Arc<Mutex<Option<Instant>>>,
    /// The commits for which a process of `smbd` has waited.
    pub awaited_commits: Counter,
    /// Whether the storage needs a fence. Then clients wait until this node has attached it.
    pub fences_storage: bool,
    /// Whether the storage is CephFS: see [`statedb::FenceTerms::orders_writes`].
    pub orders_writes: bool,
    /// The fsid that `smbd` has last found for each share and mount point on CephFS. `None` if it could not
    /// identify its session there. The mount point is empty for a module of Samba.
    pub storage_ids: watch::Sender<BTreeMap<(ShareName, String), Option<String>>>,
    /// `[storage] mounts`.
    pub storage_mounts: Arc<[String]>,
    /// The processes of `smbd` that have ended without leaving their shares.
    pub crashes: watch::Sender<Crashes>,
    /// `None` without `[samba.clusterd]`.
    pub clusterd: Option<Arc<Clusterd>>,
}

impl Context {
    /// The context of a node without `[storage]` and without `clusterd`.
    pub fn new(
        replica: Replica,
        lease: Arc<ServiceLease>,
        history: Arc<History>,
        hooks_dir: PathBuf,
        data_dir: &Path,
    ) -> Self {
        Self {
            hooks: Arc::new(Hooks::new(hooks_dir, data_dir, replica.clone())),
            observed: Arc::new(Observed::load(data_dir)),
            degraded: Arc::new(Degraded::new(Arc::clone(&history))),
            replica,
            lease,
            history,
            problems: Arc::default(),
            survey: Arc::default(),
            checks: Arc::default(),
            rehearsals: Arc::default(),
            timer_kills: Arc::default(),
            waits: support::metrics::latencies(),
            requests: Pending::default(),
            waiting_clients: Pending::default(),
            reclaimed_at: Arc::default(),
            awaited_commits: Counter::default(),
            fences_storage: false,
            orders_writes: false,
            storage_ids: watch::Sender::default(),
            storage_mounts: Arc::default(),
            crashes: watch::Sender::default(),
            clusterd: None,
        }
    }

    /// How long a client is held for a dead node: [`HELD_MAX`], after the time for which its fence is
    /// delayed.
    pub(crate) fn held_max(&self) -> Duration {
        let grace =
            self.replica.read(|state| state.nodes().map(|(node, _)| state.fence_terms(node).grace).max());
        (HELD_MAX + Duration::from_millis(grace.unwrap_or_default().0)).min(REQUEST_HANGS_AFTER)
    }

    /// A message for the operator if a request of `smbd` hangs.
    pub fn hanging_request(&self) -> Option<String> {
        let age = Some(self.requests.age().max(self.waiting_clients.age()))
            .filter(|age| *age >= REQUEST_HANGS_AFTER)?
            .as_secs();
        Some(format!(
            "a client has waited for this sidecar or for the storage for {age} s: see its log, and drain the node if that lasts"
        ))
    }

    /// Notes that a client gets this open back. Call it before the grant is committed.
    pub(crate) fn note_reclaim(&self, open: DurableFileId) {
        if self.replica.history().failover_of(open).is_some() {
            *self.reclaimed_at.lock() = Some(Instant::now());
        }
    }

    /// Tells the cluster whether clients wait or reclaim here. Never returns.
    pub(crate) async fn report_waiting_clients(self) {
        let node = self.replica.id();
        loop {
            tokio::time::sleep(CLIENT_WAITS_AFTER / 4).await;
            let is_reclaiming = self.reclaimed_at.lock().is_some_and(|at| at.elapsed() < NEXT_RECLAIM_WITHIN);
            let is_waiting = is_reclaiming || self.waiting_clients.age() >= CLIENT_WAITS_AFTER;
            let command = self.replica.read(|state| {
                let wait = is_waiting && state.disconnected_len() > 0;
                let known =
                    state.node(node).filter(|it| it.clients_wait != wait && state.is_service_up(node))?;
                Some(Command::ClientsWait { owner: Owner { node, incarnation: known.incarnation }, wait })
            });
            if let Some(command) =
                command.filter(|_| self.replica.timeouts().version() >= ClusterVersion::STORAGE_FENCE)
            {
                // After an error, the next round finds the same difference.
                let _ = self.replica.propose(command).await;
            }
        }
    }

    /// Adds the metrics of the SMB service and its parts.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.observed.register_metrics(registry, self.replica.read(statedb::State::protects));
        let help = "How long smbd waits for a response of this sidecar. Tree connects and reclaims may be held for seconds";
        registry.register("smbd_wait_seconds", help, self.waits.clone());
        let help = "Commits for which a process of smbd has waited";
        registry.register("smbd_awaited_commits", help, self.awaited_commits.clone());
        self.clusterd.iter().for_each(|clusterd| clusterd.register_metrics(registry));
        self.degraded.register_metrics(registry);
        self.timer_kills.register_metrics(registry);
        let help = "The age of the oldest request of smbd that this sidecar has not answered";
        registry.register("smbd_pending_seconds", help, ConstGauge::new(self.requests.age().as_secs_f64()));
    }
}

/// Counts crashed processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Crashes {
    pub reported: u64,
    /// Those that have nothing in flight at the storage any more.
    pub released: u64,
}

/// The result in a [`frame::Request::Rehearse`], and where its reply goes. Without one, it is `Proceed`.
pub(crate) type RehearsalRequest = (Option<Rehearsed>, oneshot::Sender<Reply>);

/// Passes on the requests of the processes that serve the sidecar's own connections.
#[derive(Debug, Default)]
pub struct Rehearsals {
    /// By the source of the connection, with whether it has negotiated. The port alone would not do: any
    /// account can connect from the same port of another loopback address.
    processes: watch::Sender<BTreeMap<SocketAddr, (mpsc::Sender<RehearsalRequest>, bool)>>,
    pub own: watch::Sender<OwnResults>,
    pub of_cluster: watch::Sender<ClusterResults>,
}

/// What this node's rehearsals add to its report. `NodeReport` describes the fields of the same names.
#[derive(Clone, Debug, Default)]
pub struct OwnResults {
    pub storage_moves: bool,
    pub smb_address: Option<SocketAddr>,
    pub reaches: BTreeMap<u64, bool>,
    pub failed_handles: Vec<u64>,
    pub own_handles: BTreeMap<u64, bool>,
    /// The shares and mounts that clients of this node use, or have asked for.
    pub demand: BTreeMap<Probe, Demand>,
    pub untried: Option<Untried>,
}

/// A share or a user that still has to be rehearsed.
#[derive(Clone, Debug)]
pub struct Untried {
    /// One of them, in words.
    pub what: String,
    /// Since when there has been any.
    pub since: Instant,
}

/// What the rehearsals need to know of the reports of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterResults {
    /// Whether another node can connect to this node's `smbd`.
    pub is_reached: bool,
    /// The shares whose roots differ between the nodes.
    pub differing_shares: BTreeSet<ShareName>,
    /// The shares that are on a local disk of each node.
    pub local_shares: BTreeSet<ShareName>,
    /// The `failed_handles` of the other nodes.
    pub failed_handles: BTreeSet<DurableFileId>,
    /// The `own_handles` of the other nodes.
    pub own_handles: BTreeMap<u64, bool>,
}

impl Rehearsals {
    pub(crate) fn expect(&self, source: SocketAddr) -> mpsc::Receiver<RehearsalRequest> {
        let (sender, requests) = mpsc::channel(1);
        self.processes.send_modify(|all| {
            all.retain(|_, (sender, _)| !sender.is_closed());
            all.insert(canonical(source), (sender, false));
        });
        requests
    }

    pub(crate) fn admit(&self, source: SocketAddr) {
        self.processes.send_modify(|all| {
            if let Some((_, has_negotiated)) = all.get_mut(&canonical(source)) {
                *has_negotiated = true;
            }
        });
    }

    pub(crate) async fn reply(&self, source: SocketAddr, result: Option<Rehearsed>) -> Reply {
        let (reply, replied) = oneshot::channel();
        let known = self.processes.borrow().get(&canonical(source)).cloned();
        match known.filter(|(sender, _)| !sender.is_closed()) {
            Some((_, false)) => return Reply::Retry,
            Some((sender, true)) => drop(sender.try_send((result, reply))),
            None => drop(reply),
        }
        replied.await.unwrap_or(Reply::Proceed)
    }
}

/// An address as both ends of a connection know it: without a scope, and not mapped to IPv6.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_connection_from_the_same_port_of_another_address_is_no_rehearsal() {
        let [own, other] = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], 40_000)));
        let rehearsals = Rehearsals::default();
        let mut requests = rehearsals.expect(own);
        rehearsals.admit(own);

        assert_eq!(rehearsals.reply(other, None).now_or_never(), Some(Reply::Proceed));
        assert!(requests.try_recv().is_err());
        assert_eq!(rehearsals.reply(own, None).now_or_never(), None);
        assert!(requests.try_recv().is_ok());
    }
}
