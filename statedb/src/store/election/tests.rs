use super::*;

const BOOT: u128 = 1;
const NEXT_BOOT: u128 = 2;
const NONCE: u32 = 0xdead_beef;

fn start(count: u64) -> Start {
    Start::new(count, NONCE)
}

fn vote(term: u64) -> Vote {
    Vote { term, committed: false, voted_for: 3 }
}

/// Returns the state of a non-empty log whose newest vote is in `term`.
fn log(term: u64) -> LogState {
    let last = Some(LogId { term: 1, index: 9 });
    LogState { vote: Some(vote(term)), last, ..LogState::default() }
}

/// Opens the store, and records that a peer was told of this start.
fn open(dir: &Path, boot: u128, log: &LogState) -> Result<ElectionStore, StoreError> {
    let store = ElectionStore::open(dir, boot, NONCE, log, true)?;
    store.tell_start().map(|()| store)
}

#[test]
fn a_killed_process_has_forgotten_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    store.save_vote(vote(7)).expect("written");
    store.peer_started(2, start(5)).expect("written");
    store.peer_started(2, start(4)).expect("written");
    drop(store);
    // Reopen with a log that is still at term 4, as if the process had been killed before the new vote
    // reached the log.
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    assert_eq!((store.vote(), store.forgotten()), (Some(vote(7)), LostState::Nothing));
    assert_eq!((store.start(), store.start_of(2), store.start_of(3)), (start(2), start(5), Start::default()));
}

#[test]
fn after_a_crash_of_the_machine_votes_are_given_beyond_every_lost_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    let synced = std::fs::read(dir.path().join("vote")).expect("readable");
    // Vote in so many terms that the store has to reserve new terms several times.
    let lost: Vec<_> = (5..5 + 3 * TERMS_AHEAD).map(vote).collect();
    for vote in &lost {
        store.save_vote(*vote).expect("written");
        store.reserve_terms().expect("written");
    }
    drop(store);
    std::fs::write(dir.path().join("vote"), synced).expect("writable");

    for count in 2..4 {
        let store = open(dir.path(), NEXT_BOOT, &log(4)).expect("opens");
        assert_eq!(
            (store.start(), store.forgotten()),
            (start(count), LostState::Votes),
            "until that is settled"
        );
        assert!(store.vote_beyond_forgotten(1) > lost[lost.len() - 1]);
    }
    let store = open(dir.path(), NEXT_BOOT, &log(4)).expect("opens");
    let beyond = store.vote_beyond_forgotten(1);
    store.save_vote(beyond).expect("written");
    store.remember().expect("written");
    let store = open(dir.path(), NEXT_BOOT, &log(4)).expect("opens");
    assert_eq!((store.vote(), store.forgotten()), (Some(beyond), LostState::Nothing));
}

#[test]
fn a_clean_stop_forgets_no_votes() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    store.save_vote(vote(7)).expect("written");
    store.stop().expect("written");
    let store = open(dir.path(), NEXT_BOOT, &log(7)).expect("opens");
    assert_eq!((store.vote(), store.forgotten()), (Some(vote(7)), LostState::Nothing));
}

#[test]
fn votes_in_reserved_terms_need_no_sync() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    let synced = || std::fs::read(dir.path().join("election")).expect("readable");
    let before = synced();
    for term in 5..4 + TERMS_AHEAD {
        store.save_vote(vote(term)).expect("written");
        assert!(synced() == before, "the vote in term {term} has waited for the disk");
    }
    store.save_vote(vote(4 + TERMS_AHEAD)).expect("written");
    assert!(synced() != before, "a term that was not reserved");
}

#[test]
fn an_empty_or_outdated_node_has_forgotten_its_votes() {
    let dir = tempfile::tempdir().expect("a directory");
    for _ in 0..2 {
        let store = open(dir.path(), BOOT, &LogState::default()).expect("opens");
        assert_eq!(store.forgotten(), LostState::Everything);
    }
    let store = open(dir.path(), BOOT, &LogState::default()).expect("opens");
    store.save_vote(vote(4)).expect("written");
    store.remember().expect("written");
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    assert_eq!((store.start(), store.forgotten()), (start(4), LostState::Nothing));
    store.forget(start(9)).expect("written");
    assert_eq!(store.start(), start(10), "no peer has heard of this one");
    let store = open(dir.path(), NEXT_BOOT, &log(4)).expect("opens");
    assert_eq!((store.start(), store.forgotten()), (start(11), LostState::Everything));
}

#[test]
fn an_older_vote_in_the_place_of_a_newer_one_is_noticed() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    store.save_vote(vote(7)).expect("written");
    drop(store);
    std::fs::remove_file(dir.path().join("vote")).expect("removed");
    let error = open(dir.path(), BOOT, &log(7)).expect_err("damaged").to_string();
    assert!(error.contains("move the node's data directory away"), "{error}");
}

#[test]
fn an_old_copy_is_noticed_however_often_it_is_started_alone() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(open(dir.path(), BOOT, &log(4)).expect("opens"));
    let copy = std::fs::read(dir.path().join(ELECTION_FILE)).expect("readable");
    let known = open(dir.path(), BOOT, &log(4)).expect("opens").start();
    std::fs::write(dir.path().join(ELECTION_FILE), copy).expect("writable");
    for nonce in 0..3 {
        let alone = ElectionStore::open(dir.path(), BOOT, nonce, &log(4), true).expect("opens");
        assert!(alone.start().is_superseded_by(known), "start {}", alone.start());
    }
}

#[test]
fn a_start_is_superseded_by_another_one_with_its_number_or_a_later_one() {
    let own = start(5);
    assert!(
        !own.is_superseded_by(own)
            && !own.is_superseded_by(start(4))
            && !own.is_superseded_by(Start::default())
    );
    assert!(own.is_superseded_by(Start::new(5, 1)) && own.is_superseded_by(start(6)));
}

#[test]
fn entries_may_be_forgotten_if_the_log_lacks_what_was_acknowledged_early() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = |is_restored| ElectionStore::open(dir.path(), BOOT, NONCE, &log(4), is_restored);
    open(false).expect("opens").acknowledge_early(true).expect("written");
    let store = open(true).expect("opens");
    assert_eq!(store.forgotten(), LostState::Nothing);
    store.acknowledge_early(true).expect("written");
    drop(store);
    for _ in 0..2 {
        assert_eq!(
            open(false).expect("opens").forgotten(),
            LostState::NewestEntries,
            "until it has recovered"
        );
    }
    let [older, newest] = [8, 9].map(|index| Some(LogId { term: 3, index }));
    open(false).expect("opens").elect_from(newest).expect("written");
    let store = open(false).expect("opens");
    assert_eq!(store.forgotten(), LostState::Nothing);
    store.elect_from(older).expect("written");
    assert_eq!(store.oldest_log(), newest);

    store.acknowledge_early(true).expect("written");
    store.stop().expect("written");
    assert_eq!(open(false).expect("opens").forgotten(), LostState::Nothing, "all was synced");
}

#[test]
fn a_node_that_was_left_behind_has_an_old_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path(), BOOT, &log(4)).expect("opens");
    store.peer_started(2, start(5)).expect("written");
    store.exclude(2).expect("written");
    for of_peer in [start(5), Start::new(6, 1)] {
        assert!(of_peer.is_superseded_by(store.start_of(2)), "also after its next start");
    }
}

#[test]
fn the_starts_of_removed_peers_make_room_for_new_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    for peer in 2..20 {
        let store = open(dir.path(), BOOT, &log(4)).expect("opens");
        store.forget_peers(|other| other > 2).expect("written");
        store.peer_started(peer, start(5)).expect("written");
        assert_eq!([2, peer].map(|peer| store.start_of(peer)), [start(5); 2]);
    }
}
