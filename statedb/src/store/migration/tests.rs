use proptest::prelude::*;

use super::tail::{Change, FILES};
use super::*;
use crate::store::election::ElectionStore;
use crate::store::format;
use crate::store::log::Entry;

const WRITER: Writer = Writer { boot: 1, nonce: 7 };
const SAME_BOOT: &str = "00000000-0000-0000-0000-000000000001";
const NEXT_BOOT: &str = "00000000-0000-0000-0000-000000000002";

/// Writes the file of a tail that has this `number`, as release 0.4.0 does.
fn write_tail(dir: &Path, number: u64, changes: &[Change]) {
    let header =
        [&WRITER.boot.to_le_bytes()[..], &WRITER.nonce.to_le_bytes(), &number.to_le_bytes()].concat();
    let changes = changes.iter().map(|change| {
        let (tag, LogId { term, index }, payload) = match change {
            Change::Append(Entry { position, payload }) => (1, *position, &payload[..]),
            Change::Truncate { from } => (2, LogId { term: 0, index: *from }, &[][..]),
            Change::Purge(upto) => (3, *upto, &[][..]),
        };
        [&[tag][..], &term.to_le_bytes(), &index.to_le_bytes(), payload].concat()
    });
    let frames = [header].into_iter().chain(changes).flat_map(|it| format::seal(Kind::TailChange, &[], &it));
    fs::write(dir.join(FILES[number as usize % 2]), Vec::from_iter(frames)).expect("written");
}

/// Writes the files `election` and `vote`, as release 0.4.0 does.
fn write_election(dir: &Path, old: Unsynced, vote: Vote) {
    let start = 5 << 32 | u64::from(WRITER.nonce);
    let mut record =
        [&start.to_le_bytes()[..], &old.terms_end.to_le_bytes(), &old.boot.to_le_bytes()].concat();
    record.extend([old.is_stopped.into(), old.lost]);
    record.resize(258, 0);
    let LogId { term, index } = old.oldest_log.unwrap_or_default();
    record.extend([u8::from(old.acknowledges_early), old.oldest_log.is_some().into()]);
    record.extend([term, index].map(u64::to_le_bytes).concat());
    record.resize(290, 0);
    Record::open_file(dir).expect("opens").0.write_synced(&record.try_into().unwrap()).expect("written");
    let vote =
        [&vote.term.to_le_bytes()[..], &vote.voted_for.to_le_bytes(), &[vote.committed.into()]].concat();
    let (mut slots, _) = SlotFile::<VOTE_LEN>::open(&dir.join(VOTE_FILE), Kind::Vote).expect("opens");
    slots.write_synced(&vote.try_into().unwrap()).expect("written");
}

fn entry(term: u64, index: u64) -> Entry {
    Entry { position: LogId { term, index }, payload: vec![7; (index % 9) as usize].into() }
}

fn content(log: &LogStore) -> (Option<LogId>, Vec<Entry>) {
    let purged = log.state().expect("readable").purged;
    (purged, log.read(0..u64::MAX, usize::MAX).expect("readable"))
}

fn make(log: &LogStore, change: &Change) {
    match change {
        Change::Append(entry) => log.append([entry.clone()], Box::new(drop)),
        Change::Truncate { from } => {
            let entries = log.read(0..*from, usize::MAX).expect("readable");
            let keep = entries.last().map(|entry| entry.position).or(log.state().expect("readable").purged);
            log.truncate_after(keep, Box::new(drop))
        }
        Change::Purge(upto) => log.purge(*upto, Box::new(drop)),
    }
    .expect("a valid change");
}

/// Turns random numbers into a sequence of log changes that could occur under Raft.
fn changes(choices: &[(u8, u8)]) -> Vec<Change> {
    let mut term = 1;
    let mut purged = None;
    let mut entries = Vec::<LogId>::new();
    let mut changes = Vec::new();
    for (kind, amount) in choices {
        let next = |entries: &Vec<LogId>, purged: Option<LogId>| {
            entries.last().copied().or(purged).map_or(0, |last| last.index + 1)
        };
        match kind % 8 {
            // A new leader replaces some entries.
            0 if !entries.is_empty() => {
                let keep = entries.len().saturating_sub(usize::from(amount % 4));
                entries.truncate(keep);
                changes.push(Change::Truncate { from: next(&entries, purged) });
                term += 1;
            }
            // Some entries are purged, as after a checkpoint.
            1 if !entries.is_empty() => {
                let upto = entries[usize::from(*amount) % entries.len()];
                entries.retain(|entry| entry.index > upto.index);
                purged = Some(upto);
                changes.push(Change::Purge(upto));
            }
            // A snapshot from a new leader replaces the log.
            2 => {
                term += 1;
                let upto = LogId { term, index: next(&entries, purged) + u64::from(amount % 3) };
                purged = Some(upto);
                entries = Vec::new();
                changes.push(Change::Purge(upto));
            }
            _ => {
                let position = LogId { term, index: next(&entries, purged) };
                entries.push(position);
                changes.push(Change::Append(entry(position.term, position.index)));
            }
        }
    }
    changes
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 50, ..ProptestConfig::default() })]

    /// Simulates a process that is killed after only some of its changes have reached the log. The tail
    /// contains every change that the log lacks, and possibly some earlier ones. So restoring from the tail
    /// must yield the complete log.
    #[test]
    fn a_tail_restores_the_log(choices in prop::collection::vec(any::<(u8, u8)>(), 1..60), cut: (u8, u8)) {
        let changes = changes(&choices);
        let in_log = usize::from(cut.0) % (changes.len() + 1);
        let begins = usize::from(cut.1) % (in_log + 1);
        let dir = tempfile::tempdir().expect("a directory");
        let open = |name| LogStore::open(&dir.path().join(name)).expect("opens");
        let complete = open("complete");
        let log = open("log");
        changes.iter().for_each(|change| make(&complete, change));
        changes[..in_log].iter().for_each(|change| make(&log, change));
        let (older, newer) = changes[begins..].split_at((changes.len() - begins) / 2);
        write_tail(dir.path(), 1, older);
        write_tail(dir.path(), 2, newer);

        prop_assert!(tail::restore(dir.path(), WRITER, &log).expect("restores"));
        prop_assert_eq!(content(&log), content(&complete));
    }
}

#[test]
fn only_a_complete_tail_of_the_same_process_counts() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = LogStore::open(&dir.path().join("log")).expect("opens");
    let restore = |writer| tail::restore(dir.path(), writer, &log).expect("readable");
    assert!(!restore(WRITER), "there is none");
    write_tail(dir.path(), 1, &[Change::Append(entry(1, 0)), Change::Append(entry(1, 1))]);
    for other in [Writer { boot: 2, ..WRITER }, Writer { nonce: 9, ..WRITER }] {
        assert!(!restore(other), "{other:?}");
    }
    // Cut off the last byte of the tail, as if the process had been killed while writing the last change.
    let path = dir.path().join(FILES[1]);
    let written = fs::read(&path).expect("readable");
    fs::write(&path, &written[..written.len() - 1]).expect("writable");
    assert!(restore(WRITER));
    assert_eq!(content(&log), (None, vec![entry(1, 0)]));

    write_tail(dir.path(), 1, &[Change::Append(entry(1, 5))]);
    assert!(!restore(WRITER), "there is a gap between the log and the tail");
}

#[test]
fn a_node_keeps_what_it_has_promised_or_knows_that_it_must_be_rebuilt() {
    let running = Unsynced { terms_end: 1000, boot: WRITER.boot, ..Unsynced::default() };
    let early = Unsynced { acknowledges_early: true, ..running };
    let sent = Vote { term: 7, committed: false, voted_for: 3 };
    let skipped = Vote { term: 1000, committed: false, voted_for: 2 };
    let lacks_entries = Unsynced { oldest_log: Some(entry(1, 5).position), ..running };
    for (old, boot, vote, entries, has_lost_state) in [
        (Unsynced { is_stopped: true, ..running }, NEXT_BOOT, sent, 1, false),
        (running, SAME_BOOT, sent, 1, false),
        (running, NEXT_BOOT, skipped, 1, false),
        (Unsynced { lost: LOST_VOTES, ..running }, SAME_BOOT, skipped, 1, false),
        (early, SAME_BOOT, sent, 2, false),
        (early, NEXT_BOOT, sent, 1, true),
        (Unsynced { lost: 3, ..running }, SAME_BOOT, sent, 1, true),
        (lacks_entries, SAME_BOOT, sent, 1, true),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        let log = LogStore::open(&dir.join("log")).expect("opens");
        make(&log, &Change::Append(entry(1, 0)));
        write_election(dir, old, sent);
        write_tail(dir, 1, &[Change::Append(entry(1, 1))]);

        // The second start follows a reboot, which must change nothing any more.
        for boot in [boot, NEXT_BOOT] {
            complete(2, dir, Some(dir), boot, &log).expect("migrates");

            let state = log.state().expect("readable");
            let election = ElectionStore::open(dir, 0, &state, true).expect("opens");
            let found = (state.vote, content(&log).1.len(), election.has_lost_state());
            assert_eq!(found, (Some(vote), entries, has_lost_state), "{old:?} {boot}");
            assert_eq!(election.start().to_string(), "6");
            assert!(!dir.join(VOTE_FILE).exists() && !dir.join(FILES[1]).exists());
        }
    }
}
