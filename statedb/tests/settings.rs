//! Tests that no node is declared down before its service lease has ended, even while the timeouts are being
//! changed.
//!
//! The test uses a model of the cluster, with the parts that `statedb::state::settings` describes. A leader
//! may have been replaced without knowing it yet. Followers promise their leader not to vote for another
//! node. Replicas may apply entries late. An SMB service may get its lease from any of the leaders. Commits
//! and elections follow Raft. The steps are random.
//!
//! A control test breaks one rule at a time, and checks that the model then finds a violation.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestCaseError, TestError, TestRunner};
use statedb::{
    ChangeSettings, Command, Limits, Millis, Outcome, Settings, SettingsChange, State, Timestamp, Timing,
};

const NODES: usize = 3;
const MAJORITY: usize = NODES / 2 + 1;

/// Number of random schedules.
const CASES: u32 = 5000;

/// The clock skew in milliseconds: how much longer a service lease lasts on a node with a slow clock.
const SKEW: u64 = 2;

/// The rule that a test breaks on purpose, to show that the model detects the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BrokenRule {
    Nothing,
    /// New timeouts replace the old ones at once.
    SettlesAtOnce,
    /// A leader must wait before it settles a change of the timeouts. With this fault, it counts the wait
    /// from the time when it applied the change, even if it became the leader only later.
    WaitsForOthersToo,
    /// A new leader relies on the current `leader_lease`, instead of the shortest one that the cluster ever
    /// had.
    ReliesOnNewestPromise,
}

#[derive(Clone, Debug)]
enum Step {
    /// Time passes.
    Wait(u64),
    /// A leader sends a heartbeat, which reaches these followers.
    Heartbeat { leader: usize, reaches: BTreeSet<usize> },
    /// The service of a node asks a leader to extend its lease.
    ExtendServiceLease { leader: usize, service: usize },
    /// A node stands for election. Its vote requests arrive only at the nodes in `reaches`.
    Election { candidate: usize, reaches: BTreeSet<usize> },
    /// A node applies some of its entries.
    Apply { node: usize, entries: usize },
    /// The leader commits a change of the timeouts.
    Set { leader: usize, timing: Timing },
    /// If it has waited long enough, the leader settles the newest change, so that only the new timeouts
    /// apply.
    Settle { leader: usize },
    /// The leader declares down every node that has been silent for too long.
    DeclareDown { leader: usize },
}

fn timing() -> impl Strategy<Value = Timing> {
    (prop_oneof![5..20_u64, 200..2_000_u64], 1..=10_u64)
        .prop_map(|(fence, lease)| timing_of(fence, (fence * lease / 10).max(1)))
}

/// Returns timeouts with the smallest safe gap between the end of a service lease and declaring the node
/// down.
fn timing_of(fence: u64, leader_lease: u64) -> Timing {
    Timing {
        heartbeat_interval: Millis(1),
        leader_lease: Millis(leader_lease),
        disk_sync_max: Millis(1),
        self_fence_after: Millis(fence),
        clock_skew_max: Millis(SKEW),
        node_down_after: Millis(fence + SKEW + 1),
    }
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 0..NODES;
    let reaches = || proptest::collection::btree_set(node(), 0..=NODES);
    prop_oneof![
        4 => prop_oneof![1..10_u64, 10..100_u64, 100..3_000_u64].prop_map(Step::Wait),
        6 => (node(), reaches()).prop_map(|(leader, reaches)| Step::Heartbeat { leader, reaches }),
        6 => (node(), node()).prop_map(|(leader, service)| Step::ExtendServiceLease { leader, service }),
        3 => (node(), reaches()).prop_map(|(candidate, reaches)| Step::Election { candidate, reaches }),
        6 => (node(), 1..4_usize).prop_map(|(node, entries)| Step::Apply { node, entries }),
        2 => (node(), timing()).prop_map(|(leader, timing)| Step::Set { leader, timing }),
        3 => node().prop_map(|leader| Step::Settle { leader }),
        4 => node().prop_map(|leader| Step::DeclareDown { leader }),
    ]
}

/// The state of a node as the leader of a term.
#[derive(Clone, Debug)]
struct Leadership {
    term: u64,
    since: u64,
    /// The number of entries that were committed before this term. The leader must apply them before it acts.
    inherited: usize,
    /// For each follower, the time at which this leader sent the most recent heartbeat that the follower
    /// accepted.
    followed: [Option<u64>; NODES],
    /// For each node, when this leader last extended that node's service lease.
    answered: [Option<u64>; NODES],
    /// The time at which this node became the leader or last applied a change of the settings, whichever is
    /// later.
    settings_since: u64,
}

#[derive(Clone, Debug)]
struct Node {
    state: State,
    /// The newest term that this node has seen in an election or a heartbeat.
    term: u64,
    /// The time until which the node has promised its leader not to vote for another candidate.
    promised_until: u64,
    leads: Option<Leadership>,
    /// The time at which this node last applied a change of the settings.
    changed_at: u64,
    /// The time at which this node's service lease expires.
    lease_until: u64,
}

struct Cluster {
    broken: BrokenRule,
    now: u64,
    nodes: Vec<Node>,
    /// The committed entries.
    log: Vec<Command>,
}

impl Cluster {
    fn new(broken: BrokenRule, first: Timing) -> Self {
        let node = Node {
            state: State::new(Limits::DEFAULT),
            term: 0,
            promised_until: 0,
            leads: None,
            changed_at: 0,
            lease_until: 0,
        };
        let log = vec![set(None, first)];
        let mut cluster = Self { broken, now: 0, nodes: vec![node; NODES], log };
        (0..NODES).for_each(|node| cluster.apply(node, 1));
        cluster
    }

    fn settings(&self, node: usize) -> &Settings {
        self.nodes[node].state.settings().expect("the first entry set them")
    }

    /// The timeouts that are in force at a node.
    fn in_force(&self, node: usize) -> Timing {
        let settings = self.settings(node);
        if self.broken == BrokenRule::SettlesAtOnce { settings.timing } else { settings.in_force() }
    }

    fn applied(&self, node: usize) -> usize {
        self.nodes[node].state.applied().map_or(0, |applied| applied.index as usize + 1)
    }

    /// Returns the node's leader state if the node considers itself the leader and has applied all entries
    /// from earlier terms.
    fn acts(&self, node: usize) -> Option<&Leadership> {
        let leads = self.nodes[node].leads.as_ref()?;
        (self.applied(node) >= leads.inherited).then_some(leads)
    }

    /// Whether `leader` can commit entries. It can do so only while a majority of the nodes has seen no term
    /// later than the leader's own.
    fn can_commit(&self, leader: usize) -> bool {
        let Some(leads) = self.acts(leader) else { return false };
        self.nodes.iter().filter(|node| node.term <= leads.term).count() >= MAJORITY
    }

    fn apply(&mut self, node: usize, entries: usize) {
        let now = self.now;
        for _ in 0..entries {
            let Some(command) = self.log.get(self.applied(node)) else { return };
            let node = &mut self.nodes[node];
            let log_id = node.state.next_log_id(1);
            let outcome = node.state.apply(log_id, Timestamp(0), command);
            if outcome == Outcome::SettingsChanged {
                node.changed_at = now;
                if let Some(leads) = &mut node.leads {
                    leads.settings_since = now;
                }
            }
        }
    }

    fn heartbeat(&mut self, leader: usize, reaches: &BTreeSet<usize>) {
        let Some(Leadership { term, .. }) = self.nodes[leader].leads else { return };
        let now = self.now;
        for follower in reaches.iter().copied().filter(|follower| *follower != leader) {
            let leader_lease = self.in_force(follower).leader_lease.0;
            let node = &mut self.nodes[follower];
            if node.term > term {
                continue;
            }
            node.term = term;
            node.leads = None;
            node.promised_until = now + leader_lease;
            let leads = self.nodes[leader].leads.as_mut().expect("it was just looked at");
            leads.followed[follower] = Some(now);
        }
    }

    /// Returns the latest time at which a majority of the nodes is known to have followed `leader`. For each
    /// follower, this uses the time at which the leader sent the most recent heartbeat that the follower
    /// accepted.
    fn followed_at(&self, leader: usize) -> Option<u64> {
        let leads = self.acts(leader)?;
        let mut followed: Vec<u64> = leads.followed.iter().copied().flatten().collect();
        followed.sort_unstable();
        followed.get(followed.len().checked_sub(MAJORITY - 1)?).copied()
    }

    fn extend_service_lease(&mut self, leader: usize, service: usize) {
        let Some(followed_at) = self.followed_at(leader) else { return };
        // Assume the worst case: the serving node's clock is slow, so its lease lasts `SKEW` longer.
        let until = followed_at + self.in_force(leader).self_fence_after.0 + SKEW;
        let service_node = &mut self.nodes[service];
        service_node.lease_until = service_node.lease_until.max(until);
        let now = self.now;
        let leads = self.nodes[leader].leads.as_mut().expect("it was just looked at");
        leads.answered[service] = Some(now);
    }

    fn election(&mut self, candidate: usize, reaches: &BTreeSet<usize>) {
        let term = self.nodes.iter().map(|node| node.term).max().expect("there are nodes") + 1;
        let votes = |node: usize| self.now >= self.nodes[node].promised_until && !self.is_followed(node);
        let mut voters: BTreeSet<usize> = reaches.iter().copied().filter(|node| votes(*node)).collect();
        if !votes(candidate) {
            return;
        }
        voters.insert(candidate);
        if voters.len() < MAJORITY {
            return;
        }
        for voter in voters {
            self.nodes[voter].term = term;
            self.nodes[voter].leads = None;
        }
        self.nodes[candidate].leads = Some(Leadership {
            term,
            since: self.now,
            inherited: self.log.len(),
            followed: [None; NODES],
            answered: [None; NODES],
            settings_since: self.now,
        });
    }

    /// Whether a node is a leader with a valid leader lease.
    fn is_followed(&self, node: usize) -> bool {
        let leader_lease = self.in_force(node).leader_lease.0;
        self.followed_at(node).is_some_and(|followed_at| self.now < followed_at + leader_lease)
    }

    fn settle(&mut self, leader: usize) {
        let node = &self.nodes[leader];
        let (Some(leads), Some(settings)) = (self.acts(leader), node.state.settings()) else { return };
        let since = match self.broken {
            BrokenRule::WaitsForOthersToo => node.changed_at,
            _ => leads.settings_since,
        };
        let may = settings.settles_after().is_some_and(|wait| self.now >= since + wait.0);
        if may && self.can_commit(leader) {
            self.log.push(change(Some(settings.changed_at), SettingsChange::Settle));
        }
    }

    fn set(&mut self, leader: usize, timing: Timing) {
        if self.can_commit(leader) {
            let after = self.nodes[leader].state.settings().map(|settings| settings.changed_at);
            self.log.push(set(after, timing));
        }
    }

    /// Finds the nodes that the leader would now declare down, and fails if any still has a valid service
    /// lease.
    fn declare_down(&mut self, leader: usize) -> Result<(), TestCaseError> {
        if !self.can_commit(leader) {
            return Ok(());
        }
        let in_force = self.in_force(leader);
        let relied_on = match self.broken {
            BrokenRule::ReliesOnNewestPromise => in_force.leader_lease,
            _ => self.settings(leader).leader_lease_min,
        };
        let leads = self.nodes[leader].leads.clone().expect("it leads");
        for service in 0..NODES {
            let answered = leads.answered[service].map(|answered| answered + in_force.node_down_after.0);
            let elected = leads.since + in_force.node_down_after.0 - relied_on.0;
            if self.now < answered.unwrap_or(0).max(elected) {
                continue;
            }
            let lease_until = self.nodes[service].lease_until;
            prop_assert!(
                lease_until <= self.now,
                "at {} node {leader} declares the service of node {service} down, which may serve until {lease_until}",
                self.now
            );
        }
        Ok(())
    }

    fn run(&mut self, steps: Vec<Step>) -> Result<(), TestCaseError> {
        for step in steps {
            match step {
                Step::Wait(length) => self.now += length,
                Step::Heartbeat { leader, reaches } => self.heartbeat(leader, &reaches),
                Step::ExtendServiceLease { leader, service } => self.extend_service_lease(leader, service),
                Step::Election { candidate, reaches } => self.election(candidate, &reaches),
                Step::Apply { node, entries } => self.apply(node, entries),
                Step::Set { leader, timing } => self.set(leader, timing),
                Step::Settle { leader } => self.settle(leader),
                Step::DeclareDown { leader } => self.declare_down(leader)?,
            }
        }
        Ok(())
    }
}

fn set(after: Option<u64>, timing: Timing) -> Command {
    change(after, SettingsChange::Set { timing, limits: Limits::DEFAULT, remediation: Default::default() })
}

fn change(after: Option<u64>, change: SettingsChange) -> Command {
    Command::ChangeSettings(Box::new(ChangeSettings { after, change }))
}

#[test]
fn no_node_is_declared_down_while_it_may_serve() {
    let config = Config { cases: CASES, failure_persistence: None, ..Config::default() };
    let schedules = (timing(), proptest::collection::vec(step(), 20..400));
    let run = |(first, steps)| Cluster::new(BrokenRule::Nothing, first).run(steps);
    match TestRunner::new(config).run(&schedules, run) {
        Ok(()) => {}
        Err(TestError::Fail(reason, (first, steps))) => panic!("{reason}\nfirst: {first}\n{steps:#?}"),
        Err(TestError::Abort(reason)) => panic!("the model cannot be run: {reason}"),
    }
}

/// Checks the model: breaking any one rule must allow a schedule in which two nodes serve at the same time.
#[test]
fn every_rule_is_needed() {
    use Step::{Apply, DeclareDown, Election, ExtendServiceLease, Heartbeat, Set, Settle, Wait};

    let [short, long] = [(5, 1), (1000, 100)].map(|(fence, leader_lease)| timing_of(fence, leader_lease));
    let election = |candidate, voter| Election { candidate, reaches: [voter].into() };
    let heartbeat = |leader, follower| Heartbeat { leader, reaches: [follower].into() };
    let schedules = [
        // The service got its lease under the long timeouts, but is declared down under the short ones.
        (
            BrokenRule::SettlesAtOnce,
            long,
            vec![
                election(0, 1),
                heartbeat(0, 1),
                ExtendServiceLease { leader: 0, service: 2 },
                Set { leader: 0, timing: short },
                Apply { node: 0, entries: 1 },
                Wait(10),
                DeclareDown { leader: 0 },
            ],
        ),
        // Node 0 applies the short timeouts long before it becomes the leader. Meanwhile the old leader, node
        // 2, has not applied them, and extends a service lease under the long timeouts.
        (
            BrokenRule::WaitsForOthersToo,
            long,
            vec![
                election(2, 0),
                Set { leader: 2, timing: short },
                Apply { node: 0, entries: 1 },
                Wait(300),
                heartbeat(2, 0),
                ExtendServiceLease { leader: 2, service: 0 },
                Wait(750),
                election(0, 1),
                Settle { leader: 0 },
                Wait(10),
                Apply { node: 0, entries: 1 },
                DeclareDown { leader: 0 },
            ],
        ),
        // The new leader assumes that its voters have waited for the new, long leader lease to expire. In
        // fact they were bound only by the old, shorter lease.
        (
            BrokenRule::ReliesOnNewestPromise,
            long,
            vec![
                election(1, 0),
                heartbeat(1, 2),
                Set { leader: 1, timing: timing_of(1000, 1000) },
                ExtendServiceLease { leader: 1, service: 0 },
                Wait(100),
                Apply { node: 2, entries: 1 },
                election(2, 0),
                Wait(10),
                DeclareDown { leader: 2 },
            ],
        ),
    ];
    for (broken, first, steps) in schedules {
        assert!(
            Cluster::new(BrokenRule::Nothing, first).run(steps.clone()).is_ok(),
            "{broken:?}: the schedule"
        );
        assert!(Cluster::new(broken, first).run(steps).is_err(), "{broken:?} does not matter");
    }
}
