use std::fs;

use super::*;
use crate::LogId;

const NONCE: u32 = 0xdead_beef;

/// The state of a log that has entries.
const LOG: LogState =
    LogState { vote: None, committed: None, purged: None, last: Some(LogId { term: 1, index: 9 }) };

fn start(count: u64) -> Start {
    Start::new(count, NONCE)
}

/// Opens the store, and records that a peer was told of this start.
fn open(dir: &Path, log: &LogState) -> Result<ElectionStore, StoreError> {
    let store = ElectionStore::open(dir, NONCE, log, true)?;
    store.tell_start().map(|()| store)
}

#[test]
fn a_restarted_node_has_lost_nothing_and_knows_the_starts_of_its_peers() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path(), &LOG).expect("opens");
    store.peer_started(2, start(5)).expect("written");
    store.peer_started(2, start(4)).expect("written");
    let store = open(dir.path(), &LOG).expect("opens");
    assert!(!store.has_lost_state());
    assert_eq!((store.start(), store.start_of(2), store.start_of(3)), (start(2), start(5), Start::default()));
}

#[test]
fn an_empty_or_outdated_node_has_lost_its_state_until_it_is_rebuilt() {
    let dir = tempfile::tempdir().expect("a directory");
    for log in [LogState::default(), LOG] {
        assert!(open(dir.path(), &log).expect("opens").has_lost_state());
    }
    open(dir.path(), &LOG).expect("opens").remember().expect("written");
    let store = open(dir.path(), &LOG).expect("opens");
    assert_eq!((store.start(), store.has_lost_state()), (start(4), false));
    store.forget(start(9)).expect("written");
    assert_eq!(store.start(), start(10), "no peer has heard of this one");
    let store = open(dir.path(), &LOG).expect("opens");
    assert_eq!((store.start(), store.has_lost_state()), (start(11), true));
}

#[test]
fn a_copy_of_the_directory_has_lost_its_state_and_a_renamed_directory_has_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let [original, renamed, copy, single] = ["a", "b", "c", "d"].map(|name| dir.path().join(name));
    fs::create_dir(&original).expect("created");
    let created = open(&original, &LOG).expect("opens").file.lock().expect("unlocked").slots.created();
    for copy in [&copy, &single].map(|dir| dir.join(ELECTION_FILE)) {
        fs::create_dir(copy.parent().expect("a directory")).expect("created");
        // The clock of the file system moves in steps of some milliseconds.
        while fs::copy(original.join(ELECTION_FILE), &copy).is_ok()
            && Some(copy.metadata().and_then(|file| file.created()).expect("a creation time")) == created
        {
            fs::remove_file(&copy).expect("removed");
        }
    }
    fs::rename(&original, &renamed).expect("renamed");

    assert!(!open(&renamed, &LOG).expect("opens").has_lost_state());
    assert!(!ElectionStore::open(&single, NONCE, &LOG, false).expect("opens").has_lost_state());
    for _ in 0..2 {
        assert!(open(&copy, &LOG).expect("opens").has_lost_state());
    }
    open(&copy, &LOG).expect("opens").remember().expect("written");
    assert!(!open(&copy, &LOG).expect("opens").has_lost_state(), "it was rebuilt");
}

#[test]
fn an_old_copy_is_noticed_however_often_it_is_started_alone() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(open(dir.path(), &LOG).expect("opens"));
    let copy = fs::read(dir.path().join(ELECTION_FILE)).expect("readable");
    let known = open(dir.path(), &LOG).expect("opens").start();
    fs::write(dir.path().join(ELECTION_FILE), copy).expect("writable");
    for nonce in 0..3 {
        let alone = ElectionStore::open(dir.path(), nonce, &LOG, true).expect("opens");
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
fn the_starts_of_removed_peers_make_room_for_new_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    for peer in 2..20 {
        let store = open(dir.path(), &LOG).expect("opens");
        store.forget_peers(|other| other > 2).expect("written");
        store.peer_started(peer, start(5)).expect("written");
        assert_eq!([2, peer].map(|peer| store.start_of(peer)), [start(5); 2]);
    }
}
