//! Tests with random faults that affect one node, all nodes, or whichever node has the clients.

use std::collections::BTreeMap;
use std::time::Duration;

use health::probe::CheckResult::{self, Fails, Hangs, Overloaded, RefusesNewcomers};
use health::probe::Probe;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use statedb::{NodeId, RemediationLimit, Remedy, Step, StorageState};

use super::world::{Fence, Following, TICK, World, mount, unused_share, used_share};
use crate::Ages;

const FIRST: NodeId = NodeId(1);

/// The longest pause between two runs of a probe. A probe's result can be this old, so a step may be taken
/// because of a fault that ended up to this long ago.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);

type Fault = (Probe, CheckResult);

struct Run {
    world: World,
    random: StdRng,
    /// For each node, the last time at which it had a fault that justifies moving its clients.
    had_cause_at: BTreeMap<NodeId, Duration>,
    /// The total time for which each node has refused new clients.
    has_refused_for: BTreeMap<NodeId, Duration>,
    /// When clients were moved.
    moves: Vec<Duration>,
    /// All steps that were taken, except [`Step::Report`].
    steps: Vec<Step>,
}

fn for_each_seed(test: impl Fn(&mut Run)) {
    for seed in runner::seeds::named_or(0..30) {
        eprintln!("HOLDFAST_SEEDS={seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let (servers, voters) = [(2, 1), (3, 0), (3, 0), (4, 1)][random.random_range(0..4)];
        let mut world =
            World::new(servers, voters, [Fence::None, Fence::Blocklist, Fence::Reboot][seed as usize % 3]);
        for machine in world.machines.values_mut() {
            machine.probe_interval = random.random_range(TICK..=PROBE_INTERVAL_MAX);
        }
        let mut run = Run {
            world,
            random,
            had_cause_at: BTreeMap::new(),
            has_refused_for: BTreeMap::new(),
            moves: Vec::new(),
            steps: Vec::new(),
        };
        test(&mut run);
        run.mend_all();
    }
}

#[test]
fn a_node_that_really_fails_is_left() {
    for_each_seed(|run| {
        let (probe, result) = run.choose(&run.outages());
        run.world.machine(FIRST).faults.insert(probe, result);
        run.pass(if result == Hangs { 21 } else { 16 });
        assert_eq!(run.world.machine(FIRST).clients, 0);
        run.pass(20);
        assert_eq!(run.world.machine(NodeId(2)).clients, 10);
        run.pass(200);
        assert_eq!(run.moves.len(), 1);
    });
}

#[test]
fn a_fault_of_all_nodes_gets_no_remedy() {
    for_each_seed(|run| {
        for _ in 0..3 {
            let (probe, result) = run.choose(&run.faults());
            // The fault reaches all nodes within two seconds, and they all recover within ten seconds.
            for id in run.world.servers() {
                run.world.machine(id).faults.insert(probe.clone(), result);
                run.tick();
            }
            let lasts = run.random.random_range(6..90);
            run.pass(lasts);
            for id in run.world.servers().into_iter().rev() {
                run.world.machine(id).faults.clear();
                run.pass(3);
            }
            run.pass(10);
        }
        assert_eq!(run.steps, []);
    });
}

#[test]
fn the_moves_for_a_fault_that_follows_the_clients_die_down() {
    for_each_seed(|run| {
        let loads = [
            (Probe::Monitor, Fails),
            (used_share(), Hangs),
            (Probe::Logon, RefusesNewcomers),
            (Probe::Negotiate, Overloaded),
        ];
        let (probe, result) = run.choose(&loads);
        let after = Duration::from_secs(run.random.random_range(0..40));
        run.world.following = Some(Following { probe, result, after });
        run.pass(400);
        assert!(run.moves.len() <= 3, "{:?}", run.moves);
        run.steps.clear();
        run.pass(700);
        assert_eq!(run.steps, []);
    });
}

/// Injects a random mixture of faults. The assertions are in [`Run::tick`], which checks each remediation
/// step as it is taken.
#[test]
fn no_mixture_of_faults_costs_the_quorum_or_moves_clients_without_cause() {
    for_each_seed(|run| {
        for _ in 0..50 {
            let server = run.choose(&run.world.servers());
            match run.random.random_range(0..12) {
                0..=2 => run.add_fault(server, &run.faults()),
                3 | 4 => run.add_fault(server, &run.outages()),
                5 | 6 => run.world.machine(server).faults.clear(),
                7 => run.world.end_smbd(server),
                8 => run.kill_a_machine(),
                // Reset the remediation timers, as if the leader's sidecar had just restarted.
                9 => run.world.ages = Ages::default(),
                10 if run.world.state.is_service_up(server) && !run.world.state.is_drained(server) => {
                    run.world.machine(server).clients += 1;
                }
                _ => {
                    let limit = run.choose(&RemediationLimit::ALL).max(run.choose(&RemediationLimit::ALL));
                    run.world.set_limit(limit);
                }
            }
            let pause = run.random.random_range(0..20);
            run.pass(pause);
        }
    });
}

impl Run {
    fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.random).expect("a choice").clone()
    }

    /// Returns the faults that make remediation move a node's connected clients at once.
    fn outages(&self) -> Vec<Fault> {
        let storage = if self.world.fence == Fence::None { used_share() } else { mount() };
        vec![
            (Probe::Link, Fails),
            (Probe::Monitor, Fails),
            (used_share(), Hangs),
            (storage.clone(), Fails),
            (storage, Hangs),
        ]
    }

    fn faults(&self) -> Vec<Fault> {
        let others =
            [(Probe::Negotiate, Overloaded), (Probe::Logon, RefusesNewcomers), (unused_share(), Fails)];
        self.outages().into_iter().chain(others).collect()
    }

    fn add_fault(&mut self, id: NodeId, choices: &[Fault]) {
        let (probe, result) = self.choose(choices);
        if probe == Probe::Logon && self.random.random() {
            self.world.machine(id).requested.insert(Probe::Logon);
        }
        self.world.machine(id).faults.insert(probe, result);
    }

    /// Powers off a machine, but only if the quorum survives. Any loss of the quorum must then be due to a
    /// remedy.
    fn kill_a_machine(&mut self) {
        let running = Vec::from_iter(self.world.running());
        let fenced =
            running.iter().filter(|id| self.world.storage_state(**id) == Some(StorageState::Fencing));
        if running.len() - fenced.count() > self.world.majority() {
            let id = self.choose(&running);
            self.world.power_off(id);
            self.world.machine(id).boots_at = Some(self.world.now + Duration::from_secs(120));
        }
    }

    /// Removes all faults, and checks that every node returns to service and that no further steps follow.
    fn mend_all(&mut self) {
        self.world.following = None;
        self.world.set_limit(RemediationLimit::Fence);
        self.world.machines.values_mut().for_each(|machine| machine.faults.clear());
        let is_well = |world: &World| {
            world.state.nodes().all(|(id, node)| {
                node.can_serve() && node.drained_at.is_none() && world.state.step_in_force(id).is_none()
            })
        };
        let began_at = self.world.now;
        self.pass(10);
        while !is_well(&self.world) {
            assert!(
                self.world.now - began_at < Duration::from_secs(700),
                "{:#?}",
                Vec::from_iter(self.world.state.nodes())
            );
            self.tick();
        }
        self.steps.clear();
        self.pass(30);
        assert_eq!(self.steps, []);
    }

    fn pass(&mut self, seconds: u64) {
        let until = self.world.now + Duration::from_secs(seconds);
        while self.world.now < until {
            self.tick();
        }
    }

    fn tick(&mut self) {
        for id in self.world.servers() {
            let has_outage =
                self.outages().iter().any(|(probe, result)| self.world.truth(id, probe) == *result);
            let refuses = self.world.truth(id, &Probe::Logon) == RefusesNewcomers;
            let has_refused_for = self.has_refused_for.entry(id).or_default();
            *has_refused_for += if refuses { TICK } else { Duration::ZERO };
            if has_outage || (refuses && *has_refused_for >= Duration::from_secs(50)) {
                self.had_cause_at.insert(id, self.world.now);
            }
        }
        self.world.tick(|world, remedy| {
            eprintln!("{:?} {remedy}", world.now);
            assert!(world.state.remediation_limit().allows(remedy.step));
            self.steps.extend(Some(remedy.step).filter(|step| *step != Step::Report));
            let id = remedy.owner.node;
            if remedy.step >= Step::Yield
                && world.machines[&id].clients > 0
                && world.storage_state(id) != Some(StorageState::Due)
            {
                let has_cause =
                    self.had_cause_at.get(&id).is_some_and(|at| world.now - *at <= PROBE_INTERVAL_MAX + TICK);
                assert!(has_cause, "clients that were served are disconnected");
            }
            if remedy.moves_clients {
                check_budget(world, remedy, &self.moves);
                self.moves.push(world.now);
            }
        });
        assert!(self.world.running().len() >= self.world.majority(), "a remedy has cost the quorum");
    }
}

fn check_budget(world: &World, remedy: &Remedy, moves: &[Duration]) {
    if let Some(previous) = moves.last() {
        let wait = Duration::from_secs((5 << moves.len()).min(640));
        assert!(world.now - *previous >= wait, "{remedy} comes too soon after {moves:?}");
    }
    let is_recent = moves.last().is_some_and(|previous| world.now - *previous < Duration::from_secs(120));
    let last_drained = world.state.last_move().filter(|_| is_recent).map(|(id, _)| id);
    for id in world.running().into_iter().filter(|id| *id != remedy.owner.node) {
        let is_being_drained =
            world.state.is_drained(id) && world.machines[&id].clients > 0 && last_drained == Some(id);
        let is_being_fenced = world.storage_state(id) == Some(StorageState::Fencing);
        assert!(!is_being_drained && !is_being_fenced, "{remedy} begins during an action on node {id}");
    }
}
