//! Reads the *tail*: the copy of the log's newest changes that release 0.4.0 kept on tmpfs.
//!
//! The tail has two files, which together contain every change that the log may not have synced. Each is a
//! series of frames: a header, and then the changes.

use std::path::Path;
use std::{fs, io};

use crate::LogId;
use crate::store::error::StoreError;
use crate::store::format::{self, Kind};
use crate::store::log::{Entry, LogStore};

/// The names of the two files.
pub(super) const FILES: [&str; 2] = ["tail-0", "tail-1"];

/// Identifies the process that has written a tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Writer {
    /// The boot id of the writer's machine.
    pub(super) boot: u128,
    /// The random number that the writer chose at startup.
    pub(super) nonce: u32,
}

/// A change of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// An entry is appended.
    Append(Entry),
    /// All entries from this index on are removed.
    Truncate {
        /// The index.
        from: u64,
    },
    /// All entries up to this position are removed. If the position is beyond the last entry, the log becomes
    /// empty, and the next entry must follow that position.
    Purge(LogId),
}

impl Change {
    /// Decodes a change. Returns `None` if the payload is not a valid change.
    fn decode(payload: &[u8]) -> Option<Self> {
        let ([tag], rest) = payload.split_first_chunk()?;
        let (term, rest) = rest.split_first_chunk()?;
        let (index, payload) = rest.split_first_chunk()?;
        let position = LogId { term: u64::from_le_bytes(*term), index: u64::from_le_bytes(*index) };
        match tag {
            1 => Some(Self::Append(Entry { position, payload: payload.into() })),
            2 => Some(Self::Truncate { from: position.index }),
            3 => Some(Self::Purge(position)),
            _ => None,
        }
    }
}

/// The first frame of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Header {
    writer: Writer,
    /// A counter that increases whenever the writer starts a file. It shows which of the two files is newer.
    number: u64,
}

impl Header {
    fn decode(payload: &[u8]) -> Option<Self> {
        let (boot, rest) = payload.split_first_chunk()?;
        let (nonce, number) = rest.split_first_chunk()?;
        Some(Self {
            writer: Writer { boot: u128::from_le_bytes(*boot), nonce: u32::from_le_bytes(*nonce) },
            number: u64::from_le_bytes(number.try_into().ok()?),
        })
    }
}

/// Removes the first frame from `frames`, and returns its payload. `None` if that frame is incomplete or
/// damaged.
fn split_payload<'a>(frames: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (first, rest) = format::split_first(frames)?;
    let payload = format::open(Kind::TailChange, &[], first).ok()?;
    *frames = rest;
    Some(payload)
}

/// Applies to `log` the changes of the process `writer` that the log lacks, without syncing them. Returns
/// false if the tail in `dir` is missing or incomplete.
pub(super) fn restore(dir: &Path, writer: Writer, log: &LogStore) -> Result<bool, StoreError> {
    let Some(changes) = read(dir, writer)? else { return Ok(false) };
    let mut end = LogEnd::default();
    changes.into_iter().for_each(|change| end.apply(change));
    end.restore(log)
}

/// Reads the log changes that `writer` left in the tail files, oldest first. `None` if the files are
/// missing or incomplete.
fn read(dir: &Path, writer: Writer) -> Result<Option<Vec<Change>>, StoreError> {
    let mut files = Vec::new();
    for name in FILES {
        let path = dir.join(name);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(StoreError::io("read", &path, error)),
        };
        let mut frames = &bytes[..];
        let header = split_payload(&mut frames).and_then(Header::decode);
        if let Some(header) = header.filter(|header| header.writer == writer) {
            files.push((header.number, frames.to_vec()));
        }
    }
    files.sort_unstable();
    let mut changes = Vec::new();
    let newest = files.len().checked_sub(1);
    for (place, (_, frames)) in files.iter().enumerate() {
        let mut frames = &frames[..];
        while let Some(change) = split_payload(&mut frames).and_then(Change::decode) {
            changes.push(change);
        }
        // A partial record at the end of the newest file is harmless: the process was killed while
        // writing it, and never acknowledged it. In the older file, a partial record means that changes
        // are missing.
        if !frames.is_empty() && Some(place) != newest {
            return Ok(None);
        }
    }
    Ok(newest.map(|_| changes))
}

/// The newest entries of a log, as reconstructed from a tail.
#[derive(Debug, Default)]
struct LogEnd {
    /// The first index that the tail covers. `None` if nothing was appended or truncated.
    first: Option<u64>,
    /// The entries from `first` on.
    entries: Vec<Entry>,
    purged: Option<LogId>,
}

impl LogEnd {
    fn apply(&mut self, change: Change) {
        match change {
            Change::Append(entry) => {
                self.truncate(entry.position.index);
                self.entries.push(entry);
            }
            Change::Truncate { from } => self.truncate(from),
            Change::Purge(upto) => {
                self.purged = self.purged.max(Some(upto));
                let Some(last) = self.entries.last().map(|entry| entry.position) else { return };
                // Drop all entries in two cases: if `upto` is at or beyond the last entry's index, or if
                // `upto` has a later term than the last entry. In the second case the remaining entries would
                // follow `upto` with an earlier term, which is impossible. `LogStore::purge` does the same.
                if upto.index >= last.index || upto > last {
                    self.first = Some(upto.index + 1);
                    self.entries = Vec::new();
                }
            }
        }
    }

    fn truncate(&mut self, from: u64) {
        self.first = Some(self.first.map_or(from, |first| first.min(from)));
        self.entries.truncate(self.entries.partition_point(|entry| entry.position.index < from));
    }

    /// Applies the changes that `log` lacks. Returns false if there is a gap between the log and the tail.
    fn restore(self, log: &LogStore) -> Result<bool, StoreError> {
        let next = |position: Option<LogId>| position.map_or(0, |position| position.index + 1);
        if let Some(purged) = self.purged
            && self.purged > log.state()?.purged
        {
            log.purge(purged, Box::new(drop))?;
        }
        let Some(first) = self.first else { return Ok(true) };
        let state = log.state()?;
        let first = first.max(next(state.purged));
        if first > next(state.last) {
            return Ok(false);
        }
        // Do not rewrite entries that the log already contains unchanged. They may have been synced and
        // acknowledged, and a crash during the rewrite could lose them.
        let entries: Vec<_> =
            self.entries.into_iter().filter(|entry| entry.position.index >= first).collect();
        let found = log.read(first..u64::MAX, usize::MAX)?;
        let equal = found.iter().zip(&entries).take_while(|(found, entry)| found == entry).count();
        if found.len() > equal {
            let before = match equal.checked_sub(1) {
                Some(last) => Some(found[last].position),
                None if first == next(state.purged) => state.purged,
                None => log.read(first - 1..first, 0)?.first().map(|entry| entry.position),
            };
            log.truncate_after(before, Box::new(drop))?;
        }
        log.append(entries.into_iter().skip(equal), Box::new(drop))?;
        Ok(true)
    }
}
