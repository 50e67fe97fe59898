//! The machines, their probes and their clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use health::probe::{CheckResult, Demand, Probe};
use health::{Check, Impact, Observations};
use statedb::{
    Arbiter, ChangeSettings, Command, Instance, Limits, Millis, NodeId, Outcome, RemediationLimit, Remedy,
    SettingsChange, ShareName, State, Step, StorageChange, StorageState, Timestamp, Votes, fixtures,
};

use crate::{Ages, Cluster, Report, decide, suspects};

pub(super) const TICK: Duration = Duration::from_millis(500);
const NODE_DOWN_AFTER: Duration = Duration::from_secs(3);
const SMBD_STARTS_AFTER: Duration = Duration::from_secs(2);
const FENCE_TAKES: Duration = Duration::from_secs(4);
const REBOOT_TAKES: Duration = Duration::from_secs(40);

/// How the storage is fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fence {
    None,
    Blocklist,
    Reboot,
}

/// The share that all clients use.
pub(super) fn used_share() -> Probe {
    Probe::Share(ShareName::new("data"))
}

pub(super) fn unused_share() -> Probe {
    Probe::Share(ShareName::new("archive"))
}

pub(super) fn mount() -> Probe {
    Probe::Mount("/srv".to_owned())
}

#[derive(Default)]
pub(super) struct Machine {
    pub(super) is_file_server: bool,
    /// The machine's actual faults, whether or not a probe has noticed them.
    pub(super) faults: BTreeMap<Probe, CheckResult>,
    pub(super) clients: u64,
    /// Whether they send no request to [`used_share`].
    pub(super) has_idle_clients: bool,
    /// The shares besides [`used_share`] to which clients are connected.
    pub(super) connected: BTreeSet<Probe>,
    /// The other probes for which requests arrive: those of further shares, and logons.
    pub(super) requested: BTreeSet<Probe>,
    /// Whether the machine is a standby, whose `smbd` stays stopped until a cluster manager starts it.
    pub(super) is_standby: bool,
    /// Whether the writes of this machine's `smbd` never complete, even though the probes succeed.
    pub(super) has_slow_writes: bool,
    /// The pause between two runs of a probe, as long as that probe has found no fault on any node.
    pub(super) probe_interval: Duration,
    /// Whether the machine is too busy to run any probe.
    pub(super) is_busy: bool,
    pub(super) off_since: Option<Duration>,
    pub(super) boots_at: Option<Duration>,
    has_clients_since: Option<Duration>,
    smbd_starts_at: Duration,
    fenced_at: Duration,
    observations: Observations,
    tried_at: BTreeMap<Probe, Duration>,
}

/// A fault that follows the clients. It appears on a node some time after they arrive, and ends when they
/// leave.
pub(super) struct Following {
    pub(super) probe: Probe,
    pub(super) result: CheckResult,
    pub(super) after: Duration,
}

pub(super) struct World {
    pub(super) now: Duration,
    pub(super) state: State,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) fence: Fence,
    pub(super) following: Option<Following>,
    /// The timers with which the simulated leader measures how long each condition has lasted.
    pub(super) ages: Ages,
    origin: Instant,
    cluster_time: Duration,
    /// The clients that have lost their node, and have no new one yet.
    waiting: u64,
}

impl World {
    /// A cluster whose probes have all worked. Node 1 has the clients.
    pub(super) fn new(servers: u64, voters: u64, fence: Fence) -> Self {
        let machine =
            |id| Machine { is_file_server: id <= servers, probe_interval: 4 * TICK, ..Machine::default() };
        let mut world = Self {
            now: Duration::ZERO,
            state: State::new(Limits::DEFAULT),
            machines: (1..=servers + voters).map(|id| (NodeId(id), machine(id))).collect(),
            fence,
            following: None,
            ages: Ages::default(),
            origin: Instant::now(),
            cluster_time: Duration::ZERO,
            waiting: 10,
        };
        world.set_limit(RemediationLimit::Fence);
        for _ in 0..20 {
            world.tick(|_, remedy| panic!("a healthy cluster has got the remedy {remedy}"));
        }
        world
    }

    pub(super) fn machine(&mut self, id: NodeId) -> &mut Machine {
        self.machines.get_mut(&id).expect("a node")
    }

    pub(super) fn servers(&self) -> Vec<NodeId> {
        self.machines.iter().filter(|(_, machine)| machine.is_file_server).map(|(id, _)| *id).collect()
    }

    pub(super) fn majority(&self) -> usize {
        self.machines.len() / 2 + 1
    }

    pub(super) fn running(&self) -> BTreeSet<NodeId> {
        self.machines.iter().filter(|(_, machine)| machine.off_since.is_none()).map(|(id, _)| *id).collect()
    }

    pub(super) fn storage_state(&self, id: NodeId) -> Option<StorageState> {
        self.state.storage(id).map(|client| client.state)
    }

    pub(super) fn commit(&mut self, command: &Command) -> Outcome {
        let at = Timestamp(Millis::from(self.cluster_time).0);
        let outcome = self.state.apply(self.state.next_log_id(1), at, command);
        self.state.take_events();
        outcome
    }

    pub(super) fn set_limit(&mut self, remediation: RemediationLimit) {
        let timing = fixtures::TIMING;
        self.change_settings(SettingsChange::Set { timing, limits: Limits::DEFAULT, remediation });
    }

    fn change_settings(&mut self, change: SettingsChange) {
        let after = self.state.settings().map(|settings| settings.changed_at);
        self.commit(&Command::ChangeSettings(Box::new(ChangeSettings { after, change })));
    }

    pub(super) fn power_off(&mut self, id: NodeId) {
        let now = self.now;
        let machine = self.machine(id);
        machine.off_since.get_or_insert(now);
        Check::ALL.iter().for_each(|check| machine.observations.suspend(*check));
    }

    pub(super) fn end_smbd(&mut self, id: NodeId) {
        let Some(incarnation) = self.state.node(id).map(|node| node.incarnation) else { return };
        self.commit(&Command::NodeDown { node: id, incarnation, silence: None });
        self.waiting += std::mem::take(&mut self.machine(id).clients);
        self.machine(id).smbd_starts_at = self.now + SMBD_STARTS_AFTER;
        for check in [Check::Link, Check::Reach, Check::ShareEntry] {
            self.machine(id).observations.suspend(check);
        }
    }

    /// Returns the result that `probe` would have if it ran on machine `id` now.
    pub(super) fn truth(&self, id: NodeId, probe: &Probe) -> CheckResult {
        let machine = &self.machines[&id];
        let has_followed = |fault: &&Following| {
            fault.probe == *probe
                && machine.has_clients_since.is_some_and(|since| self.now - since >= fault.after)
        };
        let following = self.following.as_ref().filter(has_followed).map(|fault| fault.result);
        match machine.faults.get(probe).copied().or(following) {
            Some(result) => result,
            None if matches!(probe, Probe::Share(_)) => self.truth(id, &mount()),
            None => CheckResult::Works,
        }
    }

    /// Advances the simulation by one tick. `watch` is called with each remedy before it is committed.
    pub(super) fn tick(&mut self, mut watch: impl FnMut(&Self, &Remedy)) {
        self.now += TICK;
        if self.state.has_service() && !self.state.clients_wait() {
            self.cluster_time += TICK;
        }
        self.commit(&Command::Canary);
        for id in Vec::from_iter(self.machines.keys().copied()) {
            self.run_machine(id);
        }
        self.connect_clients();
        let reports = self.reports();
        let suspects = suspects(&self.state, &reports);
        for machine in self.machines.values() {
            machine.observations.suspects.send_replace(suspects.clone());
        }
        for _ in 0..100 {
            let Some(remedy) = self.decide(&reports) else { return };
            watch(self, &remedy);
            assert_eq!(
                self.commit(&Command::Remediate(Box::new(remedy.clone()))),
                Outcome::Updated,
                "{remedy}"
            );
            match remedy.step {
                Step::EndSmbd => self.end_smbd(remedy.owner.node),
                Step::Fence => self.machine(remedy.owner.node).fenced_at = self.now + FENCE_TAKES,
                _ => {}
            }
        }
        panic!("the remedies do not end");
    }

    fn decide(&mut self, reports: &BTreeMap<NodeId, Report>) -> Option<Remedy> {
        let silent = self.machines.keys().copied().filter(|id| self.is_silent(*id)).collect();
        self.ages.advance(&self.state, reports, &silent, self.now);
        decide(&Cluster {
            state: &self.state,
            reports,
            silent,
            votes: Votes { majority: self.majority() as u64, working: self.running() },
            moves_addresses: true,
            ages: &self.ages,
        })
    }

    fn is_silent(&self, id: NodeId) -> bool {
        self.machines[&id].off_since.is_some_and(|since| self.now - since >= NODE_DOWN_AFTER)
    }

    fn run_machine(&mut self, id: NodeId) {
        let now = self.now;
        if self.machine(id).boots_at.take_if(|at| *at <= now).is_some() {
            self.machine(id).off_since = None;
        }
        if self.is_silent(id) && self.state.is_service_up(id) {
            self.end_smbd(id);
        }
        if self.storage_state(id) == Some(StorageState::Fencing) && self.machine(id).fenced_at <= now {
            self.change_storage(id, StorageChange::ConfirmFence { receipt: "".into() });
            if self.fence == Fence::Reboot && self.machine(id).off_since.is_none() {
                self.power_off(id);
                self.machine(id).boots_at = Some(now + REBOOT_TAKES);
            }
        }
        let machine = &self.machines[&id];
        if !machine.is_file_server || machine.off_since.is_some() {
            return;
        }
        if !self.state.is_service_up(id) && !machine.is_standby && machine.smbd_starts_at <= now {
            let instance = Instance(now.as_nanos().to_le_bytes());
            self.commit(&Command::RegisterNode { node: id, instance, arbiter: Arbiter::SmbCluster });
        }
        let can_write =
            self.truth(id, &used_share()) != CheckResult::Hangs && !self.machine(id).has_slow_writes;
        if self.state.is_drained(id) && can_write {
            self.waiting += std::mem::take(&mut self.machine(id).clients);
        }
        self.follow_storage(id);
        self.probe(id);
    }

    fn follow_storage(&mut self, id: NodeId) {
        let machine = &self.machines[&id];
        let works = self.truth(id, &mount()) == CheckResult::Works && !machine.has_slow_writes;
        let is_drained = self.state.is_drained(id);
        let change = match self.storage_state(id).unwrap_or(StorageState::Released) {
            _ if self.fence == Fence::None => return,
            StorageState::Released if works && !is_drained => StorageChange::Attach { host: "".into() },
            StorageState::Attached if works && is_drained && machine.clients == 0 => StorageChange::Release,
            StorageState::Due if works => StorageChange::Release,
            StorageState::Fenced => StorageChange::Release,
            _ => return,
        };
        self.change_storage(id, change);
    }

    fn change_storage(&mut self, node: NodeId, change: StorageChange) {
        let after = self.state.storage(node).map_or(0, |client| client.changed_at);
        self.commit(&Command::ChangeStorage { node, after, change });
    }

    fn probe(&mut self, id: NodeId) {
        let mut probes = BTreeSet::from([
            Probe::Link,
            Probe::Negotiate,
            Probe::Logon,
            Probe::Monitor,
            used_share(),
            unused_share(),
        ]);
        probes.extend((self.fence != Fence::None).then(mount));
        // Also probe every share that has a fault on any machine, because all nodes are configured with the
        // same shares.
        probes.extend(self.machines.values().flat_map(|machine| machine.faults.keys().cloned()));
        probes.extend(self.machines[&id].tried_at.keys().cloned());
        for probe in probes {
            let machine = &self.machines[&id];
            // Run a probe more often while it is failing on any node. This mirrors a real sidecar, which then
            // probes at least every two seconds.
            let interval = match &*machine.observations.suspects.borrow() {
                suspects if suspects.new.contains(&probe) => Duration::ZERO,
                suspects if suspects.all.contains(&probe) => machine.probe_interval.min(4 * TICK),
                _ => machine.probe_interval,
            };
            let is_due = machine.tried_at.get(&probe).is_none_or(|at| self.now - *at >= interval);
            if is_due && !machine.is_busy && (self.state.is_service_up(id) || !needs_smbd(&probe)) {
                let impact = Impact::new(self.truth(id, &probe), "why");
                machine.observations.record_probe(&probe, self.origin + self.now, impact);
                let now = self.now;
                self.machine(id).tried_at.insert(probe, now);
            }
        }
    }

    /// Connects the waiting clients to a node. A cordoned node is chosen only if no other node is available,
    /// which is also how real public addresses are assigned.
    fn connect_clients(&mut self) {
        let serving = self.state.nodes().filter(|(_, node)| node.can_serve() && node.drained_at.is_none());
        let best = serving.map(|(id, _)| id).min_by_key(|id| self.state.step_in_force(*id).is_some());
        if let Some(id) = best
            && !self.state.clients_wait()
        {
            self.machine(id).clients += std::mem::take(&mut self.waiting);
        }
        for machine in self.machines.values_mut() {
            machine.has_clients_since =
                machine.has_clients_since.or(Some(self.now)).filter(|_| machine.clients > 0);
        }
    }

    fn reports(&self) -> BTreeMap<NodeId, Report> {
        let report = |id: NodeId| {
            let machine = &self.machines[&id];
            let demand = |probe: &Probe| {
                let is_busy = machine.clients > 0 && [used_share(), mount()].contains(probe);
                let is_needed = is_busy || !probe.is_of_storage();
                Demand {
                    is_in_use: is_needed || machine.connected.contains(probe),
                    is_felt: (is_needed && *probe != Probe::Logon && !(is_busy && machine.has_idle_clients))
                        || machine.requested.contains(probe),
                }
            };
            let known = machine.tried_at.keys().chain(&machine.connected).chain(&machine.requested);
            let demand = known.map(|probe| (probe.clone(), demand(probe))).collect();
            let has_storage = matches!(
                self.storage_state(id),
                None | Some(StorageState::Attached | StorageState::Released)
            );
            Report {
                checks: machine.observations.probe_results(self.origin + self.now, &demand),
                clients: machine.clients,
                has_connections: !machine.requested.is_empty(),
                is_standby: machine.is_standby
                    || machine.faults.values().any(|it| *it == CheckResult::Standby),
                fence_may_reboot: self.fence == Fence::Reboot,
                could_serve: has_storage && (self.state.is_service_up(id) || machine.is_standby),
                ..Report::default()
            }
        };
        self.running()
            .into_iter()
            .filter(|id| self.machines[id].is_file_server)
            .map(|id| (id, report(id)))
            .collect()
    }
}

fn needs_smbd(probe: &Probe) -> bool {
    matches!(probe, Probe::Link | Probe::Negotiate | Probe::Share(_))
}
