//! Table-driven tests of the recovery rule. The recovering node has the id 2, and its peers have the ids 1
//! and 3.

use std::time::Duration;

use super::rule::Decision::{Confirm, Rebuild, Resume, Wait};
use super::rule::{self, Decision, EXCLUDE_AFTER, Own, Peer, Recalled, Recovery, Response, Unusable};
use super::{LogId, LostState};

/// A node whose machine has crashed, and whose log ends at entry 5.
const CRASHED: Own = Own {
    id: 2,
    forgotten: LostState::NewestEntries,
    last: entry(5),
    oldest_log: None,
    knows_fewer_voters: false,
};

/// A node that has resumed without a leader, and knows that a peer had entry 9.
const RESUMED: Own = Own { forgotten: LostState::Nothing, oldest_log: entry(9), ..CRASHED };

const DEAD: Response = Response::Unreachable { by_all: true };
const PARTITIONED: Response = Response::Unreachable { by_all: false };
const LEADER: Response = Response::Report {
    start: 1,
    last: entry(9),
    synced: None,
    led_in: None,
    leads: true,
    needs_leader: false,
};
const EMPTY: Response =
    Response::Report { start: 1, last: None, synced: None, led_in: None, leads: false, needs_leader: true };
const PEER: Response = report(1, 9);
const LATE: u64 = EXCLUDE_AFTER.as_secs();

const fn entry(index: u64) -> Option<LogId> {
    Some(LogId { term: 3, index })
}

const fn report(start: u64, last: u64) -> Response {
    Response::Report {
        start,
        last: entry(last),
        synced: None,
        led_in: None,
        leads: false,
        needs_leader: false,
    }
}

fn resume(exclude: &[u64], oldest_log: u64) -> Decision {
    Resume { exclude: exclude.to_vec(), oldest_log: entry(oldest_log) }
}

/// Runs a series of recovery rounds. Each row has the time in seconds, the responses of nodes 1 and 3, and
/// the expected decision.
#[track_caller]
fn check(own: Own, rounds: &[(u64, Response, Response, Decision)]) {
    let mut recovery = Recovery::default();
    for (number, (now, first, third, expected)) in rounds.iter().enumerate() {
        let round = [(1, *first), (3, *third)].into();
        assert_eq!(
            recovery.decide(&own, Some(4), &round, Duration::from_secs(*now)),
            *expected,
            "round {number}"
        );
    }
}

#[test]
fn a_barrier_after_the_applied_entries_rebuilds_a_node() {
    let [old, barrier] = [4, 5].map(|index| LogId { term: 4, index });
    for forgotten in [LostState::NewestEntries, LostState::Everything] {
        let rebuild = Rebuild { leader: 3, barrier };
        check(
            Own { forgotten, ..CRASHED },
            &[(0, DEAD, Response::Barrier(old), Wait), (0, DEAD, Response::Barrier(barrier), rebuild)],
        );
    }
}

#[test]
fn without_a_leader_all_other_nodes_have_to_report_twice() {
    check(CRASHED, &[(0, PEER, PEER, Confirm), (0, PEER, PEER, resume(&[], 9))]);
    check(CRASHED, &[(0, report(1, 2), EMPTY, Confirm), (0, report(1, 2), EMPTY, resume(&[], 5))]);
    check(
        CRASHED,
        &[
            (0, PEER, report(5, 11), Confirm),
            // Node 3 has restarted.
            (0, PEER, report(6, 8), Confirm),
            (0, PEER, DEAD, Wait),
            (0, PEER, DEAD, Wait),
            (0, PEER, report(6, 8), Confirm),
            (0, LEADER, report(6, 8), Wait),
            (0, PEER, report(6, 8), Confirm),
            // The decision uses the newest entry that any round has reported.
            (0, PEER, report(6, 8), resume(&[], 11)),
        ],
    );
}

#[test]
fn nobody_is_waited_for_if_a_peer_has_a_synced_entry_that_the_node_lacks() {
    let peer = |synced| Response::Report {
        start: 1,
        last: entry(9),
        synced,
        led_in: None,
        leads: false,
        needs_leader: false,
    };
    check(CRASHED, &[(0, peer(entry(6)), DEAD, Confirm), (0, peer(entry(6)), DEAD, resume(&[], 9))]);
    check(CRASHED, &[(0, peer(CRASHED.last), DEAD, Wait), (0, peer(CRASHED.last), DEAD, Wait)]);
}

#[test]
fn nobody_is_waited_for_if_the_leader_of_the_nodes_newest_term_has_lost_nothing() {
    let term = CRASHED.last.unwrap().term;
    let peer = |led_in| Response::Report {
        start: 1,
        last: entry(9),
        synced: None,
        led_in: Some(led_in),
        leads: false,
        needs_leader: false,
    };
    check(CRASHED, &[(0, peer(term), DEAD, Confirm), (0, peer(term), DEAD, resume(&[], 9))]);
    check(CRASHED, &[(0, peer(term - 1), DEAD, Wait), (0, peer(term - 1), DEAD, Wait)]);
}

#[test]
fn a_node_without_its_log_waits_for_a_leader() {
    let own = Own { forgotten: LostState::Everything, ..CRASHED };
    check(own, &[(0, PEER, PEER, Wait), (LATE, PEER, PEER, Wait)]);
}

#[test]
fn an_unreachable_peer_is_excluded_after_the_timeout() {
    let excluded = resume(&[3], 9);
    check(
        CRASHED,
        &[
            (0, PEER, DEAD, Wait),
            (LATE - 1, PEER, DEAD, Wait),
            (LATE, PEER, DEAD, Confirm),
            (LATE, PEER, DEAD, excluded),
        ],
    );
    // The timeout restarts when a different peer becomes unreachable.
    check(CRASHED, &[(0, PEER, DEAD, Wait), (LATE, DEAD, PEER, Wait), (2 * LATE, DEAD, PEER, Confirm)]);
}

#[test]
fn of_two_partitioned_nodes_only_the_lower_id_excludes() {
    check(CRASHED, &[(0, PEER, PARTITIONED, Wait), (LATE, PEER, PARTITIONED, Confirm)]);
    check(
        CRASHED,
        &[(0, PARTITIONED, PEER, Wait), (LATE, PARTITIONED, PEER, Wait), (LATE, DEAD, PEER, Confirm)],
    );
}

/// Node 3 may have continued as the only voter, in which case no other node has the newest commits.
#[test]
fn no_peer_is_excluded_after_the_voters_have_changed() {
    check(Own { knows_fewer_voters: true, ..CRASHED }, &[(0, PEER, DEAD, Wait), (LATE, PEER, DEAD, Wait)]);
    let peers = [(1, Peer::Voting), (3, Peer::Unreachable { by_all: true })].into();
    assert_eq!(rule::stalled_election(&Own { knows_fewer_voters: true, ..RESUMED }, &peers), None);
}

/// If node 3 were excluded, it would need a leader to rebuild it, and too few voters would be left to elect
/// one.
#[test]
fn no_peer_is_excluded_if_the_others_cannot_elect_a_leader() {
    for first in [EMPTY, DEAD] {
        let back = (LATE, EMPTY, PEER, Confirm);
        let again = (LATE, EMPTY, PEER, resume(&[], 9));
        check(CRASHED, &[(0, first, DEAD, Wait), (LATE, first, DEAD, Wait), back, again]);
    }
}

#[test]
fn a_resumed_node_elects_no_log_older_than_the_newest_report() {
    let later_term = Some(LogId { term: 4, index: 1 });
    for (last, expected) in
        [(None, false), (entry(8), false), (entry(9), true), (entry(10), true), (later_term, true)]
    {
        assert_eq!(rule::may_elect(&RESUMED, last), expected, "{last:?}");
    }
}

#[test]
fn a_snapshot_must_have_the_barrier_and_be_ahead_of_the_node() {
    for (last, applied, own_vote_is_newer, expected) in [
        (entry(7), Some(6), false, Ok(())),
        (entry(8), None, false, Ok(())),
        (entry(6), None, false, Err(Unusable::LacksBarrier)),
        (None, None, false, Err(Unusable::LacksBarrier)),
        (entry(7), Some(7), false, Err(Unusable::Diverged)),
        (entry(7), Some(6), true, Err(Unusable::Diverged)),
    ] {
        let checked = rule::check_snapshot(last, LogId { term: 3, index: 7 }, applied, own_vote_is_newer);
        assert_eq!(checked, expected, "{last:?} {applied:?}");
    }
}

#[test]
fn an_election_is_stalled_only_for_a_quorum_that_lacks_the_newest_log() {
    let [dead, partitioned] = [true, false].map(|by_all| Peer::Unreachable { by_all });
    for (own, first, third, expected) in [
        (RESUMED, Peer::Voting, Peer::Voting, Some(vec![])),
        (RESUMED, dead, Peer::Voting, Some(vec![1])),
        (RESUMED, Peer::Voting, partitioned, Some(vec![3])),
        (RESUMED, partitioned, Peer::Voting, None),
        (RESUMED, Peer::Recovering, dead, None),
        (RESUMED, dead, dead, None),
        (Own { last: entry(9), ..RESUMED }, Peer::Voting, dead, None),
    ] {
        let stalled = rule::stalled_election(&own, &[(1, first), (3, third)].into());
        assert_eq!(stalled, expected, "{own:?} {first:?} {third:?}");
    }
}

#[test]
fn a_data_directory_is_stale_if_a_peer_remembers_more_than_a_crash_explains() {
    let intact = Own { oldest_log: None, ..RESUMED };
    let caught_up = Own { last: Some(LogId { term: 4, index: 7 }), ..RESUMED };
    for (own, knows_later_start, acknowledged, is_excluded, expected) in [
        (intact, false, None, false, false),
        (intact, false, Some(5), false, false),
        (intact, false, Some(6), false, true),
        (intact, false, Some(6), true, false),
        (intact, true, None, false, true),
        (CRASHED, false, Some(20), false, false),
        (CRASHED, true, None, true, true),
        (RESUMED, false, Some(9), false, false),
        (RESUMED, false, Some(10), false, true),
        (caught_up, false, Some(9), false, true),
    ] {
        let recalled = Recalled { knows_later_start, acknowledged, is_excluded };
        let is_stale = rule::is_stale(&own, own.last.map(|last| last.index), &recalled);
        assert_eq!(is_stale, expected, "{own:?} {recalled:?}");
    }
}
