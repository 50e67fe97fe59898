//! Fuzzes the data on a node's disk: frames, log entries, and the records in which the applied state is
//! stored. A snapshot that a node receives from a peer consists of the same kinds of record.
//!
//! The first byte of an input says how to read the remaining bytes: `FOUND`, `SEALED` or `REPLAYED`.

use prost::Message;
use proto::convert::decode;
use proto::pb::storage::v1 as pb;
use statedb::state::invariants::violations;
use statedb::store::format::{self, Kind};
use statedb::{Command, Limits, LogId, Record, State, Timestamp};

use crate::pieces::{Pieces, join};
use crate::wire_conversions::{GoldenFile, golden_files};
use crate::{Seed, sample_logs};

/// Marks an input that is read as a frame found on disk.
const FOUND: u8 = 0;

/// Marks an input whose payload is put into a frame, which is then damaged. The input holds the position of
/// the damage (two bytes), the bits to flip there (one byte), and the payload.
const SEALED: u8 = 1;

/// Marks an input that consists of length-prefixed pieces. Each piece is either a record of a stored state,
/// or a log entry to apply to that state. The first byte of a piece says which: [`RECORD`] or [`ENTRY`].
const REPLAYED: u8 = 2;

/// Marks a piece as a record of the state.
const RECORD: u8 = 0;

/// Marks a piece as a log entry.
const ENTRY: u8 = 1;

/// Every kind of frame.
const KINDS: [Kind; 4] = [Kind::LogEntry, Kind::AppliedRecord, Kind::AppliedMeta, Kind::Vote];

/// The key under which the frames are stored. Each frame's checksum covers it.
const CONTEXT: &[u8] = b"key";

/// These limits are so low that an input of a few hundred bytes can reach them.
const LIMITS: Limits = Limits {
    state_bytes_max: 6400,
    open_bytes_max: 256,
    shares_max: 3,
    outstanding_max: 16,
    ..Limits::DEFAULT
};

/// Runs the check that the first byte of the input selects.
pub fn check(input: &[u8]) {
    let Some((what, rest)) = input.split_first() else { return };
    match *what {
        FOUND => KINDS.into_iter().for_each(|kind| check_found(kind, rest)),
        SEALED => KINDS.into_iter().for_each(|kind| check_sealed(kind, rest)),
        REPLAYED => replay(rest),
        _ => {}
    }
}

fn check_found(kind: Kind, framed: &[u8]) {
    match format::open(kind, CONTEXT, framed) {
        Ok(payload) => assert_eq!(format::seal(kind, CONTEXT, payload), framed),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Checks that a frame returns its payload, and that every changed byte is noticed.
fn check_sealed(kind: Kind, input: &[u8]) {
    let Some(([p0, p1, damage], payload)) = input.split_first_chunk() else { return };
    let mut framed = format::seal(kind, CONTEXT, payload);
    assert_eq!(format::open(kind, CONTEXT, &framed), Ok(payload));
    let position = usize::from(u16::from_le_bytes([*p0, *p1])) % framed.len();
    framed[position] ^= damage;
    assert_eq!(format::open(kind, CONTEXT, &framed).is_ok(), *damage == 0);
}

/// Loads a state and applies the log entries after it, as a node does when it starts.
fn replay(input: &[u8]) {
    let mut records = Vec::new();
    let mut entries = Vec::new();
    for piece in Pieces(input) {
        match piece.split_first() {
            Some((&RECORD, record)) => records.extend(decode::<pb::Record, Record>("Record", record)),
            Some((&ENTRY, entry)) => entries.extend(pb::LogEntry::decode(entry)),
            _ => {}
        }
    }
    // If the input has no records, we start from the initial state, and check the invariants after each
    // entry. If it has records, we skip these checks, because a state that is loaded from fuzzed records may
    // not be fully valid.
    let is_first = records.is_empty();
    let mut state = if is_first {
        State::new(LIMITS)
    } else {
        let Ok(state) = State::from_records(LIMITS, records) else { return };
        assert_eq!(State::from_records(LIMITS, state.records()).as_ref(), Ok(&state));
        if !violations(&state).is_empty() {
            return;
        }
        state
    };

    for entry in entries {
        let before = state.clone();
        if apply(&mut state, entry).is_none() {
            return;
        }
        if is_first {
            state.check_invariants();
            state.check_step_from(&before);
        }
    }
}

/// Applies a log entry. Returns `None` if the entry is empty or invalid, or if the log index would overflow.
fn apply(state: &mut State, entry: pb::LogEntry) -> Option<()> {
    let index = state.applied().map_or(Some(0), |applied| applied.index.checked_add(1))?;
    let log_id = LogId { term: 1, index };
    match entry.payload? {
        pb::log_entry::Payload::Blank(_) | pb::log_entry::Payload::Membership(_) => state.skip(log_id),
        pb::log_entry::Payload::Command(proposed) => {
            let command = Command::try_from(proposed.command?).ok()?;
            let outcome = state.apply(log_id, Timestamp(proposed.proposed_at_ms), &command);
            assert!(!outcome.to_string().is_empty());
            // Discard the changes and transitions after each entry. A node consumes them, and here they would
            // accumulate.
            state.take_changes();
            state.take_transitions();
            assert!(state.take_events().iter().all(|event| !event.to_string().is_empty()));
        }
    }
    Some(())
}

/// Returns the initial fuzz inputs: a frame of every kind, a frame to damage, the records in the golden
/// files, and seeds made from the sample logs. For each log, one seed replays all entries from an empty
/// state. Each further seed holds the state after one entry, followed by the next entry, if there is one.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    let payload = b"payload";
    for kind in KINDS {
        let found = [&[FOUND], format::seal(kind, CONTEXT, payload).as_slice()].concat();
        seeds.push((format!("found-{kind:?}").to_lowercase(), found));
    }
    seeds.push(("sealed".to_owned(), [&[SEALED, 3, 0, 0x80][..], payload].concat()));

    for (name, log) in sample_logs::all() {
        let entries: Vec<_> = log.iter().map(|(at, command)| entry_piece(*at, command)).collect();
        seeds.push((format!("{name}-log"), replayed(&entries)));
        let mut state = State::new(LIMITS);
        for (index, (at, command)) in (0..).zip(&log) {
            state.apply(LogId { term: 1, index }, *at, command);
            let mut pieces: Vec<_> = state.records().map(|record| record_piece(&record)).collect();
            pieces.extend(entries.get(index as usize + 1).cloned());
            seeds.push((format!("{name}-state-{index:02}"), replayed(&pieces)));
        }
    }
    for GoldenFile { message, name, bytes: record } in golden_files() {
        if message == "record" {
            let meta = Record::Meta { applied: None, now: Timestamp::default(), next_event: 0 };
            let pieces = [record_piece(&meta), [&[RECORD], record.as_slice()].concat()];
            seeds.push((format!("golden-{name}"), replayed(&pieces)));
        }
    }
    seeds
}

fn record_piece(record: &Record) -> Vec<u8> {
    [&[RECORD], pb::Record::from(record).encode_to_vec().as_slice()].concat()
}

fn entry_piece(at: Timestamp, command: &Command) -> Vec<u8> {
    let proposed = pb::ProposedCommand { proposed_at_ms: at.0, command: Some(command.into()), unix_ms: 0 };
    let entry = pb::LogEntry { payload: Some(pb::log_entry::Payload::Command(proposed)) };
    [&[ENTRY], entry.encode_to_vec().as_slice()].concat()
}

fn replayed(pieces: &[Vec<u8>]) -> Vec<u8> {
    [vec![REPLAYED], join(pieces.iter().map(Vec::as_slice))].concat()
}
