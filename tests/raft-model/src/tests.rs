use std::collections::BTreeSet;
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model, UniformChooser};

use crate::cluster::{Action, Cluster, Flaw, Recovery};
use crate::state::{Faults, Nodes, State};

/// How many states [`check_some`] tries.
const RANDOM_STATES: usize = 1_000_000;

const SAFETY: [&str; 2] = ["no acknowledged entry is lost", "a term has one leader"];

const ONE_CRASH: Faults = Faults { crashes: 1, lost_disks: 0, changes: 0, resizes: 0 };
const TWO_CRASHES: Faults = Faults { crashes: 2, lost_disks: 0, changes: 0, resizes: 0 };
const LOST_DISK: Faults = Faults { crashes: 0, lost_disks: 1, changes: 0, resizes: 0 };
const SHUTDOWN: Faults = Faults { changes: 1, ..ONE_CRASH };
const RESIZE: Faults = Faults { resizes: 1, ..ONE_CRASH };
const MANY: Faults = Faults { crashes: 3, lost_disks: 1, changes: 0, resizes: 0 };

const THREE_NODES: Cluster = Cluster {
    nodes: 3,
    faults: ONE_CRASH,
    term_max: 2,
    entries_max: 3,
    checks_healing: false,
    is_sampled: false,
    recovery: Recovery::ByCommit,
    flaw: None,
};

const FIVE_NODES: Cluster = Cluster { nodes: 5, entries_max: 2, ..THREE_NODES };

/// Explores every reachable state of `cluster`, and asserts that all properties of the model hold.
fn check_all(cluster: Cluster) {
    let began_at = Instant::now();
    let checker = cluster.checker().threads(2).symmetry_fn(State::representative).spawn_dfs().join();
    let states = checker.unique_state_count();
    eprintln!("{states} states in {:.1?}: {cluster:?}", began_at.elapsed());
    checker.assert_properties();
}

/// Checks random histories, for bounds that are too large for an exhaustive search.
fn check_some(cluster: Cluster) {
    let began_at = Instant::now();
    let harm = HasDiscoveries::AnyOf(BTreeSet::from(SAFETY));
    let cluster = Cluster { is_sampled: true, ..cluster };
    let checker = cluster.checker().threads(2).finish_when(harm).target_state_count(RANDOM_STATES);
    let checker = checker.spawn_simulation(1, UniformChooser).join();
    let states = checker.state_count();
    let longest = checker.max_depth();
    eprintln!("{states} random states, up to {longest} events, in {:.1?}: {cluster:?}", began_at.elapsed());
    for property in SAFETY {
        let path = checker.discovery(property).map(|path| path.into_actions());
        assert!(path.is_none(), "{property}: {path:?}");
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_a_machine_crashes() {
    check_all(Cluster { term_max: 3, ..THREE_NODES });
}

#[test]
fn nothing_acknowledged_is_lost_with_a_disk() {
    check_all(Cluster { faults: LOST_DISK, term_max: 3, ..THREE_NODES });
}

#[test]
fn a_power_cut_loses_only_what_no_node_has_any_more() {
    check_all(Cluster { faults: TWO_CRASHES, entries_max: 2, checks_healing: true, ..THREE_NODES });
}

#[test]
fn nothing_acknowledged_is_lost_when_nodes_shut_down_and_a_machine_crashes() {
    check_all(Cluster { faults: SHUTDOWN, entries_max: 4, ..THREE_NODES });
}

#[test]
#[ignore = "takes a minute"]
fn nothing_acknowledged_is_lost_when_a_node_is_added_or_removed_and_a_machine_crashes() {
    check_all(Cluster { faults: RESIZE, entries_max: 4, ..THREE_NODES });
}

/// Checks two flaws. With each of them, node 1 acknowledges an entry, loses it, and is then elected. The
/// sequences of actions are written out by hand, because the model checker would need minutes to find them.
#[test]
fn a_recovery_that_does_not_ask_the_leader_loses_an_entry() {
    use Action::*;
    let accept = |node| Accept { node, term: 1 };
    let report = |from| Report { from, to: 1 };
    let resize = |node| {
        let finish = ChangeVoters { leader: 0, staying: Nodes::default(), leaving: None };
        [Resize { leader: 0, node }, accept(1), accept(2), finish, accept(1), accept(2)]
    };
    let crash = Crash { node: 1, synced: 3 };
    let new_leads = [Campaign(2), Vote { voter: 0, candidate: 2 }, Accept { node: 1, term: 2 }, crash];
    let removed_leads = [Append(0), accept(1), crash];
    for (flaw, nodes, voter, history) in [
        (Flaw::AsksFormerMembers, 3, 0, [&resize(2)[..], &new_leads, &[0, 0].map(report)].concat()),
        (
            Flaw::TrustsRemovedLeader,
            5,
            3,
            [&resize(0)[..], &removed_leads, &[2, 3, 2, 3].map(report)].concat(),
        ),
    ] {
        for flaw in [None, Some(flaw)] {
            let cluster = Cluster { nodes, flaw, faults: RESIZE, term_max: 3, entries_max: 4, ..THREE_NODES };
            let mut state = cluster.init_states().remove(0);
            for action in history.iter().chain(&[accept(2), Campaign(1), Vote { voter, candidate: 1 }]) {
                let step = cluster.next_steps(&state).into_iter().find(|(possible, _)| possible == action);
                state = step.map_or(state, |(_, next)| next);
            }
            assert_eq!((cluster.property(SAFETY[0]).condition)(&cluster, &state), flaw.is_none(), "{flaw:?}");
        }
    }
}

#[test]
fn the_model_checker_finds_every_planted_flaw() {
    use Recovery::{ByCommit, ByReports};
    for (flaw, recovery, faults) in [
        (Flaw::AcknowledgesBeforeWriting, ByCommit, Faults::default()),
        (Flaw::TrustsItsDisk, ByCommit, ONE_CRASH),
        (Flaw::TrustsAnOldCopy, ByCommit, LOST_DISK),
        (Flaw::AcknowledgesWhileRecovering, ByCommit, LOST_DISK),
        (Flaw::CountsItself, ByCommit, LOST_DISK),
        (Flaw::BelievesAnyLeader, ByReports, LOST_DISK),
        (Flaw::AsksDuringElections, ByReports, ONE_CRASH),
        (Flaw::ContinuesWithoutOneNode, ByCommit, TWO_CRASHES),
        (Flaw::VotesAgain, ByCommit, TWO_CRASHES),
        (Flaw::TrustsAnyAppliedEntry, ByCommit, TWO_CRASHES),
        (Flaw::SoleVoterAcknowledgesEarly, ByCommit, SHUTDOWN),
        (Flaw::SkipsJointConsensus, ByCommit, SHUTDOWN),
        (Flaw::ForgetsMembership, ByCommit, SHUTDOWN),
    ] {
        // `AsksDuringElections` does harm only with five nodes. With three, a recovering node always gets a
        // report from the candidate, and so learns of the election.
        let cluster = if flaw == Flaw::AsksDuringElections { FIVE_NODES } else { THREE_NODES };
        // Allow a longer log if the voters change, because such a change takes two log entries.
        let entries_max = cluster.entries_max + usize::from(faults.changes);
        let cluster = Cluster { flaw: Some(flaw), recovery, faults, entries_max, ..cluster };
        let harm = HasDiscoveries::AnyOf(BTreeSet::from(SAFETY));
        let checker = cluster.checker().threads(2).symmetry_fn(State::representative).finish_when(harm);
        let checker = checker.spawn_dfs().join();
        let path = SAFETY.iter().find_map(|property| checker.discovery(property));
        let path = path.unwrap_or_else(|| panic!("{flaw:?} does no harm"));
        eprintln!("{flaw:?}, after {} states: {:?}", checker.unique_state_count(), path.into_actions());
    }
}

#[test]
#[ignore = "takes a minute"]
fn nothing_acknowledged_is_lost_with_five_nodes_or_larger_bounds() {
    check_all(Cluster { entries_max: 4, ..FIVE_NODES });
    check_all(Cluster { recovery: Recovery::ByReports, ..FIVE_NODES });
    check_all(Cluster { term_max: 3, entries_max: 4, ..THREE_NODES });
    check_all(Cluster { faults: TWO_CRASHES, checks_healing: true, ..THREE_NODES });
}

#[test]
#[ignore = "takes a minute"]
fn nothing_acknowledged_is_lost_in_random_histories_with_many_faults() {
    for cluster in [FIVE_NODES, THREE_NODES] {
        check_some(Cluster { faults: MANY, term_max: 4, entries_max: 8, ..cluster });
    }
}

#[test]
#[ignore = "takes a minute"]
fn the_voters_shrink_and_grow_and_the_cluster_heals() {
    check_all(Cluster { faults: SHUTDOWN, entries_max: 2, checks_healing: true, ..THREE_NODES });
    let faults = Faults { crashes: 2, lost_disks: 0, changes: 3, resizes: 0 };
    for cluster in [FIVE_NODES, THREE_NODES] {
        check_some(Cluster { faults, term_max: 4, entries_max: 4, ..cluster });
    }
}

#[test]
#[ignore = "takes a minute"]
fn nothing_acknowledged_is_lost_when_nodes_are_added_and_removed_in_random_histories() {
    let faults = Faults { crashes: 2, lost_disks: 0, changes: 1, resizes: 3 };
    for nodes in [4, 5] {
        check_some(Cluster { nodes, faults, term_max: 4, entries_max: 4, ..THREE_NODES });
    }
}
