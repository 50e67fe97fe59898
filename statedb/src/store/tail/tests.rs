use proptest::prelude::*;

use super::*;

const WRITER: Writer = Writer { boot: 1, nonce: 7 };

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
        let tail = LeftTail::open(dir.path()).expect("opens").replace(WRITER).expect("begins");
        for change in &changes[begins..] {
            tail.write([change.clone()]).expect("written");
        }
        drop(tail);

        let left = LeftTail::open(dir.path()).expect("opens");
        prop_assert!(left.restore(WRITER, &log).expect("restores"));
        prop_assert_eq!(content(&log), content(&complete));
    }
}

#[test]
fn two_files_take_turns_and_have_every_change_that_is_not_synced() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = LogStore::open(&dir.path().join("log")).expect("opens");
    let tail = LeftTail::open(dir.path()).expect("opens").replace(WRITER).expect("begins");
    let payload: std::sync::Arc<[u8]> = vec![3; 1024 * 1024].into();
    for index in 0..60 {
        let entry = Entry { position: LogId { term: 1, index }, payload: std::sync::Arc::clone(&payload) };
        let number = tail.write([Change::Append(entry.clone())]).expect("written");
        // Stop reporting syncs after a while, so that the tail can no longer switch files.
        if index < 40 {
            log.append([entry], Box::new(drop)).expect("appended");
            tail.synced(number);
        }
    }
    let len: u64 =
        FILES.iter().map(|name| fs::metadata(dir.path().join(name)).expect("it exists").len()).sum();
    assert!(len < 4 * FILE_LEN_MAX, "{len} bytes");
    drop(tail);
    assert!(LeftTail::open(dir.path()).expect("opens").restore(WRITER, &log).expect("restores"));
    assert_eq!(log.state().expect("readable").last, Some(LogId { term: 1, index: 59 }));
}

#[test]
fn only_a_complete_tail_of_the_same_process_counts() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = LogStore::open(&dir.path().join("log")).expect("opens");
    let tail = LeftTail::open(dir.path()).expect("opens");
    assert!(!tail.restore(WRITER, &log).expect("there is none"));
    let tail = tail.replace(WRITER).expect("begins");
    assert!(matches!(LeftTail::open(dir.path()), Err(StoreError::Locked { .. })));
    tail.write([Change::Append(entry(1, 0)), Change::Append(entry(1, 1))]).expect("written");
    drop(tail);

    let left = LeftTail::open(dir.path()).expect("opens");
    for other in [Writer { boot: 2, ..WRITER }, Writer { nonce: 9, ..WRITER }] {
        assert!(!left.restore(other, &log).expect("readable"), "{other:?}");
    }
    // Cut off the last byte of the tail, as if the process had been killed while writing the last change.
    let path = dir.path().join(FILES[1]);
    let written = fs::read(&path).expect("readable");
    fs::write(&path, &written[..written.len() - 1]).expect("writable");
    assert!(left.restore(WRITER, &log).expect("restores"));
    assert_eq!(content(&log), (None, vec![entry(1, 0)]));

    // A gap between the end of the log and the start of the tail makes the restore fail.
    let tail = left.replace(WRITER).expect("begins");
    tail.write([Change::Append(entry(1, 5))]).expect("written");
    drop(tail);
    assert!(!LeftTail::open(dir.path()).expect("opens").restore(WRITER, &log).expect("readable"));
}
