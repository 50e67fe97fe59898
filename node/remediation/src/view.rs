//! The inputs of a decision: the replicated state, the nodes' reports, and timers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use health::Judged;
use health::probe::{Probe, ProbeResult};
use statedb::{NodeId, Repeated, State, Step, StorageState, Votes};

/// The initial backoff after an action. It doubles with each repetition, up to [`WAIT_MAX`].
const WAIT: Duration = Duration::from_secs(10);
const WAIT_MAX: Duration = Duration::from_secs(640);

/// The cluster as the leader sees it.
#[derive(Debug)]
pub struct Cluster<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The current report of each file server that has sent one.
    pub reports: &'a BTreeMap<NodeId, Report>,
    /// The nodes whose sidecars have been unreachable for at least the cluster timeout.
    pub silent: BTreeSet<NodeId>,
    /// The Raft voters that are working, and the size of a majority.
    pub votes: Votes,
    /// Whether Holdfast manages the public addresses. If not, any node may hold an address that clients use.
    pub moves_addresses: bool,
    /// How long the current conditions have lasted.
    pub ages: &'a Ages,
}

/// The status that a file server reports about itself. `NodeReport` in `ops.proto` has fields with the same
/// names, and documents them.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The results of the node's probes.
    pub checks: Vec<ProbeResult>,
    /// The number of clients in the node's protected shares.
    pub clients: u64,
    /// Whether any other machine is connected to the node.
    pub has_connections: bool,
    /// Whether the node's drain is waiting for killed processes to exit.
    pub has_stuck_processes: bool,
    /// Whether fencing the node may switch off or reboot its machine.
    pub fence_may_reboot: bool,
    /// Whether the node could serve clients if all its `checks` passed. The node must have finished starting
    /// and be able to commit. Its `smbd` must either be running or be under the control of a cluster manager.
    pub could_serve: bool,
    /// Whether the node gets the storage, or starts its `smbd`, only when it takes over.
    pub is_standby: bool,
}

impl Report {
    /// Takes the report of a file server from the verdict on it. `age` is the time since the report was
    /// requested. Returns `None` for a node that only votes, or has not reported.
    pub fn of(node: &Judged, age: Duration) -> Option<Self> {
        let report = node.report.as_ref().filter(|report| report.has_samba || node.up)?;
        Some(Self {
            checks: report.checks.iter().filter_map(|check| ProbeResult::of_report(check, age)).collect(),
            // An SMB server other than Samba does not report how many clients it has, so use its number of
            // opens as an estimate.
            clients: if report.has_samba { report.clients } else { node.opens },
            has_connections: report.has_connections || !report.has_samba,
            has_stuck_processes: report.has_stuck_processes,
            fence_may_reboot: report.fence_may_reboot,
            is_standby: node.fitness.is_standby,
            could_serve: node.fitness.could_serve,
        })
    }

    pub(crate) fn check(&self, probe: &Probe) -> Option<&ProbeResult> {
        self.checks.iter().find(|check| check.probe == *probe)
    }

    pub(crate) fn has_mounts(&self) -> bool {
        self.checks.iter().any(|check| matches!(check.probe, Probe::Mount(_)))
    }

    pub(crate) fn faults(&self) -> impl Iterator<Item = &ProbeResult> {
        self.checks.iter().filter(|check| check.is_fault())
    }

    /// Whether a drain would disconnect nobody.
    pub(crate) fn is_idle(&self) -> bool {
        self.clients == 0 && !self.has_connections
    }

    /// Whether `fault` affects every client of this node. If so, no remediation step can make things worse
    /// for those clients.
    pub(crate) fn fails_all_clients(&self, fault: &ProbeResult) -> bool {
        let serves_others = |check: &ProbeResult| {
            let is_of_same_kind =
                std::mem::discriminant(&check.probe) == std::mem::discriminant(&fault.probe);
            // Clients that are not known to fail count as served.
            is_of_same_kind && !check.is_fault() && check.demand.is_in_use
        };
        fault.is_outage()
            && fault.demand.is_in_use
            && fault.probe != Probe::Monitor
            && !self.checks.iter().any(serves_others)
    }
}

impl Cluster<'_> {
    /// The reports of the other nodes at the site of node `id`.
    pub(crate) fn others(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &Report)> {
        self.reports
            .iter()
            .map(|(other, report)| (*other, report))
            .filter(move |(other, _)| *other != id && self.state.are_at_one_site(*other, id))
    }

    /// Whether node `id` is in service: it is not drained, and no remediation step keeps clients away from
    /// it.
    pub(crate) fn is_in_service(&self, id: NodeId) -> bool {
        !self.state.is_drained(id) && self.state.step_in_force(id).is_none()
    }

    pub(crate) fn storage_state(&self, id: NodeId) -> Option<StorageState> {
        self.state.storage(id).map(|client| client.state)
    }

    pub(crate) fn moves_clients(&self, id: NodeId, step: Step) -> bool {
        matches!(step, Step::Yield | Step::Drain) && !self.reports.get(&id).is_some_and(Report::is_idle)
    }

    pub(crate) fn may_cost_vote(&self, id: NodeId, step: Step) -> bool {
        step == Step::Fence
            && !self.silent.contains(&id)
            && self.reports.get(&id).is_none_or(|report| report.fence_may_reboot)
    }

    /// Returns a lower bound for the time since an action was taken. We measure with two clocks and take the
    /// larger result, because either can fall short: the replicated clock is paused while clients wait for a
    /// failover, and the local timer is reset when the sidecar restarts.
    pub(crate) fn age(&self, action: Repeated) -> Duration {
        Duration::from_millis(self.state.now().since(action.at).0).max(self.ages.of_entry(action.index))
    }

    /// Returns the full length of the backoff after an action, or `None` if the backoff is over.
    pub(crate) fn pending_wait(&self, action: Repeated) -> Option<Duration> {
        Some(wait_after(action)).filter(|wait| self.age(action) < *wait)
    }
}

pub(crate) fn wait_after(action: Repeated) -> Duration {
    WAIT.saturating_mul(2_u32.saturating_pow(action.repetitions)).min(WAIT_MAX)
}

/// Timers that measure how long the conditions in the remediation rules have lasted. Every node keeps these
/// timers, so that a new leader does not have to start from zero.
#[derive(Debug, Default)]
pub struct Ages {
    now: Duration,
    first_seen_at: BTreeMap<Seen, Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Seen {
    Entry { index: u64 },
    Drain { index: u64, clients: u64 },
    ServiceDown(NodeId),
    SilentSinceDown(NodeId),
}

impl Ages {
    /// Advances to `now`, a reading of a monotonic clock.
    pub fn advance(
        &mut self,
        state: &State,
        reports: &BTreeMap<NodeId, Report>,
        silent: &BTreeSet<NodeId>,
        now: Duration,
    ) {
        let mut current = Vec::new();
        for (id, node) in state.nodes() {
            let mut entries = Vec::from_iter(node.storage.as_ref().map(|client| client.changed_at));
            if let Some(record) = &node.remediation {
                entries.push(record.changed_at);
                entries
                    .extend([record.last_step, record.last_move].iter().flatten().map(|action| action.index));
            }
            current.extend(entries.into_iter().map(|index| Seen::Entry { index }));
            current.extend((!state.is_service_up(id)).then_some(Seen::ServiceDown(id)));
            let awaits_fence = node.storage.as_ref().is_some_and(|client| client.awaits_fence());
            current.extend((awaits_fence && silent.contains(&id)).then_some(Seen::SilentSinceDown(id)));
            if let Some((index, report)) = node.drained_at.zip(reports.get(&id)) {
                current.push(Seen::Drain { index, clients: report.clients });
            }
        }
        let with_time = |seen| (seen, self.first_seen_at.get(&seen).copied().unwrap_or(now));
        self.first_seen_at = current.into_iter().map(with_time).collect();
        self.now = now;
    }

    pub(crate) fn of_entry(&self, index: u64) -> Duration {
        self.of(Seen::Entry { index })
    }

    /// Returns how long a drain has made no progress. `index` is the log index at which the drain began, and
    /// `clients` is the number of clients that are still on the node.
    pub(crate) fn of_drain(&self, index: u64, clients: u64) -> Duration {
        self.of(Seen::Drain { index, clients })
    }

    /// For how long a node's SMB service has been down.
    pub(crate) fn of_outage(&self, id: NodeId) -> Duration {
        self.of(Seen::ServiceDown(id))
    }

    /// How long a node has been continuously unreachable while the cluster was waiting for it to release the
    /// storage.
    pub(crate) fn of_silence(&self, id: NodeId) -> Duration {
        self.of(Seen::SilentSinceDown(id))
    }

    fn of(&self, seen: Seen) -> Duration {
        self.first_seen_at.get(&seen).map_or(Duration::ZERO, |at| self.now.saturating_sub(*at))
    }
}
