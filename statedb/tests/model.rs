//! A second model of share modes, leases, oplocks and byte-range locks, compared with the replicated state.
//!
//! Goal: the replicated state decides what the specification says, not what its author believed it to say.
//!
//! Method: the model is written only from MS-FSA 2.1.4.10, 2.1.4.12, 2.1.5.1.2 and 2.1.5.18 and MS-SMB2
//! 3.3.4.6, 3.3.4.7, 3.3.5.14 and 3.3.5.22. It uses lists instead of indexes, sets of letters instead of
//! bits, and locks single bytes. Three clients and two nodes perform random operations on two files and their
//! directory. After each operation, the model says which results are allowed, and all opens, caches, locks
//! and waiting requests are compared.
//!
//! Not included: what makes an open durable, application instances, replays, and delete on close. The
//! schedules do not contain these, and the model copies durability from the real state.
//!
//! Each run tries 256 schedules. The long version: `HOLDFAST_PROPTEST_CASES=100000 cargo test --release -p
//! holdfast-statedb --test state model::`.

mod cluster;
mod letters;
mod locks;
mod schedule;
mod share_modes;

use std::collections::BTreeMap;

use self::cluster::{Cluster, RealResult};
use self::schedule::{Clients, Event, Step, steps};
use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use statedb::{
    Command, EventKind, Limits, LogId, Millis, Open, OpenDescription, Outcome, Owner, Request, State,
    Timestamp, state::invariants::violations,
};

use crate::common::random;

const LIMITS: Limits = Limits {
    // So that a death takes several entries.
    opens_per_entry_max: 1,
    break_timeout: Millis(1_000),
    persistent_oplock_break_timeout: Millis(1_500),
    persistent_lease_break_timeout: Millis(2_000),
    ..Limits::DEFAULT
};

/// The real state, the model, and the log of the commands.
struct Comparison {
    state: State,
    cluster: Cluster,
    clients: Clients,
    now: Timestamp,
    log: Vec<String>,
    answers: Vec<Outcome>,
}

impl Comparison {
    fn new() -> Result<Self, TestCaseError> {
        let mut comparison = Self {
            state: State::new(LIMITS),
            cluster: Cluster::new(LIMITS),
            clients: Clients::default(),
            now: Timestamp(10_000),
            log: Vec::new(),
            answers: Vec::new(),
        };
        for command in comparison.clients.register_all() {
            comparison.apply(&command)?;
        }
        Ok(comparison)
    }

    fn step(&mut self, step: &Step) -> Result<(), TestCaseError> {
        self.now = self.now.after(Millis(step.elapsed));
        let Some(command) = self.clients.command(&step.event, &self.cluster) else { return Ok(()) };
        self.apply(&command)?;
        if let Event::NodeDown(node) = step.event {
            // The node can only be used again after it has registered again.
            let command = self.clients.register(node);
            self.apply(&command)?;
        }
        Ok(())
    }

    fn apply_to_state(&mut self, command: &Command) -> Outcome {
        let log_id = LogId { term: 1, index: self.state.applied().map_or(0, |applied| applied.index + 1) };
        self.state.apply(log_id, self.now, command)
    }

    /// The next command of the leader, until all opens affected by a death or an expiry are handled.
    fn next_step_of(&self, command: &Command) -> Option<Command> {
        let opens = self.state.opens_to_orphan(1);
        if !opens.is_empty() {
            return Some(Command::OrphanOpens { opens });
        }
        let is_due = self.state.next_deadline().is_some_and(|deadline| deadline <= self.state.now());
        (is_due && *command == Command::ExpireOpens).then_some(Command::ExpireOpens)
    }

    /// Adds the opens that a death or an expiry has ended, but that no entry lists: the state handles them
    /// earlier if a waiting request depends on them.
    fn add_unlisted(&self, before: &[Open], command: &Command, outcome: &mut Outcome) {
        match (command, outcome) {
            (Command::NodeDown { node, incarnation, .. }, Outcome::NodeDown { disconnected, closed }) => {
                let dead = Owner { node: *node, incarnation: *incarnation };
                for open in before.iter().filter(|open| open.holder() == Some(dead)) {
                    let id = open.description.durable_file_id;
                    if !disconnected.contains(&id) && !closed.contains(&id) {
                        let is_left = self.state.open(id).is_some();
                        if is_left { disconnected.push(id) } else { closed.push(id) }
                    }
                }
            }
            (Command::ExpireOpens, Outcome::Expired { closed, .. }) => {
                let is_due = |open: &&Open| open.deadline().is_some_and(|until| until <= self.now);
                for open in before.iter().filter(is_due) {
                    let id = open.description.durable_file_id;
                    if !closed.contains(&id) && self.state.open(id).is_none() {
                        closed.push(id);
                    }
                }
            }
            _ => {}
        }
    }

    fn apply(&mut self, command: &Command) -> Result<(), TestCaseError> {
        let before: Vec<_> = self.state.opens().cloned().collect();
        let mut outcome = self.apply_to_state(command);
        // For the specification, several entries are one event.
        while let Some(next) = self.next_step_of(command) {
            let next = self.apply_to_state(&next);
            add(&mut outcome, next);
        }
        self.add_unlisted(&before, command, &mut outcome);
        let finished: Vec<(Owner, u64, Outcome)> = self
            .state
            .take_events()
            .into_iter()
            .filter_map(|event| match (event.to, event.kind) {
                (Some(owner), EventKind::RequestFinished { sequence, outcome }) => {
                    Some((owner, sequence, outcome))
                }
                _ => None,
            })
            .collect();
        self.log.push(format!("{} {}\n    {outcome}", self.now, brief(command)));
        self.log.extend(
            finished
                .iter()
                .map(|(owner, sequence, outcome)| format!("    {owner}#{sequence} gets {outcome}")),
        );
        self.answers.push(outcome.clone());
        self.answers.extend(finished.iter().map(|(_, _, outcome)| outcome.clone()));
        self.clients.learn(command, &outcome);

        let real = RealResult { outcome: &outcome, finished, state: &self.state };
        let mut found = violations(&self.state);
        found.extend(self.cluster.follow(self.now, command, &real).err());
        if found.is_empty() {
            return Ok(());
        }
        let breaks: Vec<_> = self.state.breaks().collect();
        let opens: Vec<_> = self
            .state
            .opens()
            .map(|open| {
                let description = &open.description;
                let OpenDescription { durable_file_id, oplock, oplock_state, durability, .. } = description;
                format!("{durable_file_id} {} {oplock:?} {oplock_state} {durability}", open.state)
            })
            .collect();
        Err(TestCaseError::fail(format!(
            "{}\n\nafter:\n{}\n\nopens {opens:#?}\nbreaks {breaks:?}",
            found.join("\n"),
            self.log.join("\n")
        )))
    }
}

/// Adds the result of a further entry to that of the first one.
fn add(outcome: &mut Outcome, next: Outcome) {
    match (outcome, next) {
        (
            Outcome::NodeDown { disconnected, closed },
            Outcome::NodeDown { disconnected: more, closed: gone },
        ) => {
            disconnected.extend(more);
            closed.extend(gone);
        }
        (
            Outcome::Expired { closed, breaks_ended },
            Outcome::Expired { closed: gone, breaks_ended: more },
        ) => {
            closed.extend(gone);
            *breaks_ended += more;
        }
        // The answer to a registration does not contain the end of the earlier incarnation.
        _ => {}
    }
}

/// The command in a failure message.
fn brief(command: &Command) -> String {
    let Command::FromSmbServer { origin, request } = command else { return command.to_string() };
    match request {
        Request::Create(create) => format!(
            "create {origin} client={} file={} access={:x} share={} {} {:?} {:?}",
            create.client.client_guid.0[0],
            create.file.inode,
            create.granted_access.0,
            create.share_access.0,
            create.create_action,
            create.requested,
            create.contexts,
        ),
        request => format!("{origin} {request:?}"),
    }
}

fn compare(steps: &[Step]) -> Result<Comparison, TestCaseError> {
    let mut comparison = Comparison::new()?;
    for step in steps {
        comparison.step(step)?;
    }
    Ok(comparison)
}

proptest! {
    #![proptest_config(random::proptest_config())]

    #[test]
    fn the_state_does_what_the_specification_allows(steps in steps()) {
        compare(&steps)?;
    }
}

/// The control: random schedules reach every kind of answer that the model knows.
#[test]
fn random_schedules_reach_every_answer() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    let mut runner = TestRunner::deterministic();
    let mut reached = BTreeMap::<String, u64>::new();
    for _ in 0..600 {
        let steps = steps().new_tree(&mut runner).expect("steps do not filter").current();
        let comparison = compare(&steps).expect("the comparison succeeds");
        for outcome in comparison.answers {
            *reached.entry(random::kind(&outcome)).or_default() += 1;
        }
    }
    let expected = [
        "BreakAcknowledged",
        "BreakPending",
        "Cancelled",
        "Closed",
        "Disconnected",
        "Expired",
        "Fenced",
        "HeldByPersistentOpen",
        "InvalidLockRequest",
        "LeaseKeyInUse",
        "LeaseNotBreaking",
        "LeaseStateNotAccepted",
        "LockNotGranted",
        "Locked",
        "NodeDown",
        "Opened",
        "OplockLevelNotAccepted",
        "OplockNotBreaking",
        "Proceed",
        "RangeNotLocked",
        "Resilient",
        "SessionEnded",
        "SharingViolation",
    ];
    let rare: Vec<_> =
        expected.iter().filter(|kind| reached.get(**kind).is_none_or(|times| *times < 5)).collect();
    assert!(rare.is_empty(), "seldom or never reached: {rare:?}, of {reached:?}");
}
