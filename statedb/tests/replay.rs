//! Applies random commands, and checks that the replicas stay equal, that their state is consistent, and that
//! no open ever has two owners.
//!
//! Goal: all replicas reach the same state, give the same answers, and emit the same events with the same
//! numbers, even after being restored from a snapshot. Every change of a row is reported. The answers to
//! proposers are consistent with each other and with the protocol.
//!
//! Method: the test applies commands of all kinds to a small cluster, so that the commands often interact.
//! The cluster has four nodes, three clients, two users, three files and three shares, and its nodes use both
//! kinds of `Arbiter`. Three replicas apply the commands, and one of them is restored from a snapshot at
//! random points. The invariants are checked after every command. An independent model, `Reference`, also
//! checks the commands, answers and events.
//!
//! Each run tries 256 logs. The long version tries more than a million commands in about two minutes:
//! `HOLDFAST_PROPTEST_CASES=20000 cargo test --release -p statedb --test state replay::`.

mod reference;
mod steps;
mod stepwise_node_down;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::reference::Reference;
use self::steps::{Proposers, Step, steps};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, TestCaseError, TestRunner};
use statedb::{Changes, Limits, Millis, Outcome, Record, State, Timestamp};

/// The limits are small, so that random logs reach them. The exception is `user_bytes_max`, which is larger
/// than `state_bytes_max`, so that it never hides the cluster's budget.
const LIMITS: Limits = Limits {
    state_bytes_max: 7_000,
    user_bytes_max: 24_000,
    open_bytes_max: 150,
    durable_open_timeout_max: Millis(5_000),
    shares_max: 2,
    outstanding_max: 8,
    locks_max: 3,
    opens_per_entry_max: 1,
};

/// Limits under which random logs reach the budget of a user. Each user has room for two new opens.
const SMALL_USER_BUDGET: Limits = Limits { user_bytes_max: 3_200, ..LIMITS };

/// The default number of cases.
const DEFAULT_CASES: u32 = 256;

/// `HOLDFAST_PROPTEST_CASES` sets the number of cases. Failing seeds are not saved: a failure prints its
/// commands, which should be turned into a script in `testscripts`.
fn proptest_config() -> Config {
    let cases = std::env::var("HOLDFAST_PROPTEST_CASES").map_or(DEFAULT_CASES, |cases| {
        cases.parse().expect("HOLDFAST_PROPTEST_CASES is a number of cases to try")
    });
    Config { cases, failure_persistence: None, ..Config::default() }
}

/// Returns the name of the outcome's variant. For a rejection, returns the name of the `Rejection` variant.
fn kind(outcome: &Outcome) -> String {
    let debug = match outcome {
        Outcome::Rejected(rejection) => format!("{rejection:?}"),
        outcome => format!("{outcome:?}"),
    };
    debug.chars().take_while(|letter| letter.is_alphanumeric()).collect()
}

/// Asserts that a refused command has left the serving nodes, the incarnations and the opens unchanged.
fn assert_refusal_changes_nothing(before: &State, after: &State) {
    assert!(before.shares().eq(after.shares()), "a refused command changed a share");
    let nodes = |state: &State| {
        state.nodes().map(|(id, node)| (id, node.incarnation, node.state)).collect::<Vec<_>>()
    };
    assert_eq!(nodes(before), nodes(after), "a refused command changed a node");
    let ids =
        |state: &State| state.opens().map(|open| open.description.durable_file_id).collect::<BTreeSet<_>>();
    assert!(ids(after).is_subset(&ids(before)), "a refused command made an open");
    // A request about a file has a side effect even if it is refused: any opens of that file that a dead node
    // holds become orphans. So compare the opens only if no dead node held any opens before the command.
    let has_dead = before.dead_incarnations().next().is_some();
    assert!(has_dead || before.opens().eq(after.opens()), "a refused command changed an open");
}

/// Asserts that `changes` lists every share, open and deletion that differs between the two states. A node's
/// background tasks look only at the listed rows, so they would miss any other change.
fn assert_changes_are_reported(before: &State, after: &State, changes: &Changes) {
    let is_unreported = |record: &Record| match record {
        Record::Share(share, _) | Record::Directories(share, _) => !changes.shares.contains(share),
        Record::Open(open) => !changes.opens.contains(&open.description.durable_file_id),
        Record::Delete(file, _) => !changes.deletes.contains(file),
        Record::Creation(..) => !changes.creations,
        _ => false,
    };
    let unreported = |state: &State| state.records().filter(is_unreported).collect::<Vec<_>>();
    assert_eq!(unreported(before), unreported(after), "an unreported change");
}

/// Each applied command with its answer, to be printed if a check fails.
type AppliedLog = Vec<String>;

fn check(limits: Limits, steps: Vec<Step>, log: &mut AppliedLog) {
    let mut replicas = [State::new(limits), State::new(limits), State::new(limits)];
    let mut proposers = Proposers::default();
    let mut reference = Reference::default();
    let mut clock = Timestamp(10_000);
    for Step { elapsed, action, restore } in steps {
        // A new leader's clock may be behind cluster time, so `proposed_at` can go backwards. The next step
        // continues from the later of the two times.
        let proposed_at = Timestamp(clock.0.saturating_add_signed(elapsed));
        clock = clock.max(proposed_at);
        let before = replicas[0].clone();
        let command = proposers.command(action, &before);

        let log_id = before.next_log_id(1);
        let outcome = replicas[0].apply(log_id, proposed_at, &command);
        let events = replicas[0].take_events();
        log.push(format!("{} {command:?}\n    {outcome}", replicas[0].now()));
        log.extend(events.iter().map(|event| format!("    {event}")));
        for replica in &mut replicas[1..] {
            assert_eq!(replica.apply(log_id, proposed_at, &command), outcome, "{command}: answers differ");
            assert_eq!(replica.take_events(), events, "{command}: events differ");
        }
        if restore {
            replicas[2] = replicas[2].restored();
        }

        let changes = replicas[0].take_changes();
        let [state, others @ ..] = &replicas;
        assert!(others.iter().all(|other| other == state), "{command}: replicas differ");
        state.check_invariants();
        state.check_step_from(&before);
        if let Outcome::Rejected(_) = outcome {
            assert_refusal_changes_nothing(&before, state);
        }
        assert_changes_are_reported(&before, state, &changes);
        proposers.learn(&command, &outcome);
        reference.observe(&command, &outcome, &events);
        for open in state.opens() {
            let id = open.description.durable_file_id;
            let living = open.connected_through().filter(|owner| state.is_up(*owner));
            assert_eq!(living.as_ref(), reference.owners.get(&id), "{command}: who has {id}?");
        }
    }
}

proptest! {
    #![proptest_config(proptest_config())]

    #[test]
    fn replicas_stay_equal_and_no_open_has_two_owners(
        limits in prop_oneof![Just(LIMITS), Just(SMALL_USER_BUDGET)],
        steps in steps(),
    ) {
        let mut log = AppliedLog::new();
        let checked = catch_unwind(AssertUnwindSafe(|| check(limits, steps, &mut log)));
        if let Err(panicked) = checked {
            let message = panicked.downcast_ref::<String>().map_or("a check failed", String::as_str);
            return Err(TestCaseError::fail(format!("{message}\n\nafter:\n{}", log.join("\n"))));
        }
    }

    #[test]
    fn node_down_in_many_entries_has_the_same_answers_as_in_one(steps in steps()) {
        stepwise_node_down::check(steps)?;
    }
}

/// Checks that the log generator covers the period after a node has died and before all of its opens have
/// become orphans. The random logs must contain entries that are applied in that period.
#[test]
fn random_logs_have_entries_before_all_opens_of_a_dead_node_are_handled() {
    let mut runner = TestRunner::deterministic();
    let mut entries = 0;
    for _ in 0..100 {
        let steps = steps().new_tree(&mut runner).expect("steps do not filter").current();
        entries += stepwise_node_down::check(steps).expect("the comparison succeeds");
    }
    assert!(
        entries > 100,
        "only {entries} entries were applied before all opens of a dead node were handled"
    );
}

/// Applies 800 random logs, always the same ones, and counts the answers of each [`kind`].
fn count_answers(limits: Limits) -> BTreeMap<String, u64> {
    let mut runner = TestRunner::deterministic();
    let mut reached = BTreeMap::<String, u64>::new();
    for _ in 0..800 {
        let mut state = State::new(limits);
        let mut proposers = Proposers::default();
        for Step { elapsed, action, .. } in
            steps().new_tree(&mut runner).expect("steps do not filter").current()
        {
            let proposed_at = Timestamp(state.now().0.saturating_add_signed(elapsed));
            let command = proposers.command(action, &state);
            let outcome = state.apply(state.next_log_id(1), proposed_at, &command);
            proposers.learn(&command, &outcome);
            *reached.entry(kind(&outcome)).or_default() += 1;
        }
    }
    reached
}

#[test]
fn random_logs_reach_the_budget_of_a_user() {
    let reached = count_answers(SMALL_USER_BUDGET);
    assert!(reached.get("UserOverBudget").is_some_and(|times| *times >= 20), "{reached:?}");
}

/// Checks the generator: random logs must produce every kind of answer that they are meant to test.
#[test]
fn random_logs_reach_every_answer() {
    let reached = count_answers(LIMITS);
    let expected = [
        "ResponseEvicted",
        "Closed",
        "CreateGuidMismatch",
        "DeletePending",
        "Disconnected",
        "DurableFileIdInUse",
        "Expired",
        "Fenced",
        "FileClosed",
        "Granted",
        "IdentityChanged",
        "NodeDown",
        "NotOwner",
        "DeletionNotAssigned",
        "OpenConnected",
        "OpenNotFound",
        "OpenTooLarge",
        "Reclaimed",
        "Registered",
        "ShareReleased",
        "ShareServed",
        "ShareServedElsewhere",
        "SharingViolation",
        "TimeoutTooLong",
        "ClusterOverBudget",
        "TooManyLocks",
        "TooManyOutstanding",
        "Updated",
    ];
    let rare: Vec<_> =
        expected.iter().filter(|kind| reached.get(**kind).is_none_or(|times| *times < 20)).collect();
    assert!(rare.is_empty(), "seldom or never reached: {rare:?}, of {reached:?}");
}
