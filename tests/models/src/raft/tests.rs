use std::collections::BTreeSet;
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model, UniformChooser};

use super::cluster::{Cluster, Flaw};
use super::state::{Faults, State};

/// How many states [`check_some`] tries.
const RANDOM_STATES: usize = 1_000_000;

const SAFETY: [&str; 2] = ["no acknowledged entry is lost", "a term has one leader"];

/// Machines can crash at any time in every model.
const CRASHES: Faults = Faults { lost_disks: 0, changes: 0, resizes: 0 };
const LOST_DISK: Faults = Faults { lost_disks: 1, ..CRASHES };
const SHUTDOWN: Faults = Faults { changes: 1, ..CRASHES };
const RESIZE: Faults = Faults { resizes: 1, ..CRASHES };

const THREE_NODES: Cluster = Cluster {
    nodes: 3,
    faults: CRASHES,
    term_max: 2,
    entries_max: 3,
    checks_healing: false,
    is_sampled: false,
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
fn nothing_acknowledged_is_lost_when_machines_crash() {
    check_all(Cluster { term_max: 3, ..THREE_NODES });
}

#[test]
fn nothing_acknowledged_is_lost_with_a_disk() {
    check_all(Cluster { faults: LOST_DISK, term_max: 3, ..THREE_NODES });
}

#[test]
fn a_node_that_has_lost_its_disk_is_rebuilt() {
    check_all(Cluster { faults: LOST_DISK, entries_max: 2, checks_healing: true, ..THREE_NODES });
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

#[test]
fn the_model_checker_finds_every_planted_flaw() {
    for (flaw, faults) in [
        (Flaw::AcknowledgesBeforeSyncing, CRASHES),
        (Flaw::VotesBeforeSyncing, CRASHES),
        (Flaw::TrustsAnOldCopy, LOST_DISK),
        (Flaw::AcknowledgesWhileRecovering, LOST_DISK),
        (Flaw::CountsItself, LOST_DISK),
        (Flaw::SkipsJointConsensus, SHUTDOWN),
    ] {
        // Allow a longer log if the voters change, because such a change takes two log entries.
        let entries_max = THREE_NODES.entries_max + usize::from(faults.changes);
        let cluster = Cluster { flaw: Some(flaw), faults, entries_max, ..THREE_NODES };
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
    check_all(Cluster { faults: LOST_DISK, entries_max: 3, ..FIVE_NODES });
    check_all(Cluster { term_max: 3, entries_max: 4, ..THREE_NODES });
    check_all(Cluster { faults: LOST_DISK, checks_healing: true, ..THREE_NODES });
}

#[test]
#[ignore = "takes a minute"]
fn nothing_acknowledged_is_lost_in_random_histories_with_many_faults() {
    for cluster in [FIVE_NODES, THREE_NODES] {
        check_some(Cluster { faults: LOST_DISK, term_max: 4, entries_max: 8, ..cluster });
    }
}

#[test]
#[ignore = "takes a minute"]
fn the_voters_shrink_and_grow_and_the_cluster_heals() {
    check_all(Cluster { faults: SHUTDOWN, entries_max: 2, checks_healing: true, ..THREE_NODES });
    let faults = Faults { lost_disks: 0, changes: 3, resizes: 0 };
    for cluster in [FIVE_NODES, THREE_NODES] {
        check_some(Cluster { faults, term_max: 4, entries_max: 4, ..cluster });
    }
}

#[test]
#[ignore = "takes a minute"]
fn nothing_acknowledged_is_lost_when_nodes_are_added_and_removed_in_random_histories() {
    let faults = Faults { lost_disks: 0, changes: 1, resizes: 3 };
    for nodes in [4, 5] {
        check_some(Cluster { nodes, faults, term_max: 4, entries_max: 4, ..THREE_NODES });
    }
}
