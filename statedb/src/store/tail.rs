//! A copy of the log's newest changes, kept on tmpfs.
//!
//! A node may acknowledge entries before it has synced them to disk. Those entries must survive if the
//! process is killed before the sync. Writing them to the log files first is no solution, because such a
//! write may have to wait for a sync that is in progress. So they are written to files in memory (tmpfs).
//! Those files also survive the process, and a write to them takes only microseconds.
//!
//! The tail consists of two files, and appends to one of them at a time. It switches when the current file
//! has reached 8 MiB and the log has synced all changes in the other file. It then empties the other file,
//! and appends there. So the two files together always contain every change that the log may not have synced.
//!
//! After a restart, [`LeftTail::restore`] applies the changes that the log lacks. If the machine has crashed,
//! the files are gone, and the node may have lost unsynced entries ([`election`](super::election)).

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, mpsc};

use super::error::StoreError;
use super::format::{self, Kind};
use super::log::{Entry, LogStore};
use super::open_unlocked;
use crate::LogId;

/// The tail alternates between two files. It switches once the current file has reached this size and the log
/// has synced all changes in the other file.
const FILE_LEN_MAX: u64 = 8 * 1024 * 1024;

/// The names of the two files.
const FILES: [&str; 2] = ["tail-0", "tail-1"];

/// Identifies the process that has written a tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// The boot id of the writer's machine.
    pub boot: u128,
    /// The random number that the writer chose at startup ([`Start::nonce`](super::election::Start::nonce)).
    pub nonce: u32,
}

/// A change of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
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
    /// Encodes the change as a checksummed frame, and appends it to `frames`.
    fn encode(&self, frames: &mut Vec<u8>) {
        let (tag, LogId { term, index }, payload) = match self {
            Self::Append(Entry { position, payload }) => (1, *position, &payload[..]),
            Self::Truncate { from } => (2, LogId { term: 0, index: *from }, &[][..]),
            Self::Purge(upto) => (3, *upto, &[][..]),
        };
        let parts = [&[tag][..], &term.to_le_bytes(), &index.to_le_bytes(), payload];
        format::append_sealed(frames, Kind::TailChange, &[], &parts);
    }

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
    fn encode(self) -> Vec<u8> {
        let Self { writer: Writer { boot, nonce }, number } = self;
        let payload = [&boot.to_le_bytes()[..], &nonce.to_le_bytes(), &number.to_le_bytes()].concat();
        format::seal(Kind::TailChange, &[], &payload)
    }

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

/// The recent log changes that an earlier process left behind on tmpfs. This value holds the lock on their
/// directory.
#[derive(Debug)]
pub struct LeftTail {
    dir: PathBuf,
    lock: File,
}

impl LeftTail {
    /// Locks the directory, which is created if there is none.
    ///
    /// # Errors
    ///
    /// [`StoreError::Locked`] if another process uses it.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        // Log entries contain users' file names, so only the owner may read the directory. Its parent
        // directories get the default permissions.
        let above = dir.parent().map_or(Ok(()), fs::create_dir_all);
        let created = above.and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(dir));
        created.map_err(|error| StoreError::io("create", dir, error))?;
        open_unlocked(|| {
            let path = dir.join("lock");
            let lock = File::create(&path).map_err(|error| StoreError::io("open", &path, error))?;
            match lock.try_lock() {
                Ok(()) => Ok(Self { dir: dir.to_owned(), lock }),
                Err(TryLockError::WouldBlock) => Err(StoreError::Locked { path: dir.to_owned() }),
                Err(TryLockError::Error(error)) => Err(StoreError::io("lock", &path, error)),
            }
        })
    }

    /// Applies to `log` the changes from the tail that it lacks, and waits until they are on disk. `writer`
    /// is the earlier process whose changes are to be restored. Returns true if the log now contains
    /// everything that `writer` wrote. Returns false if the tail of `writer` is missing or incomplete.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the tail cannot be read, or the log cannot be written or synced.
    pub fn restore(&self, writer: Writer, log: &LogStore) -> Result<bool, StoreError> {
        let Some(changes) = self.read(writer)? else { return Ok(false) };
        let mut end = LogEnd::default();
        changes.into_iter().for_each(|change| end.apply(change));
        if !end.restore(log)? {
            return Ok(false);
        }
        let (done, synced) = mpsc::channel();
        log.sync(Box::new(move |result| drop(done.send(result))))?;
        synced.recv().expect("the log calls each callback")?;
        Ok(true)
    }

    /// Reads the log changes that `writer` left in the tail files, oldest first. `None` if the files are
    /// missing or incomplete.
    fn read(&self, writer: Writer) -> Result<Option<Vec<Change>>, StoreError> {
        let mut files = Vec::new();
        for name in FILES {
            let path = self.dir.join(name);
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

    /// Begins the tail of a new process, and discards the old tail.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the files cannot be created or written.
    pub fn replace(self, writer: Writer) -> Result<Tail, StoreError> {
        let mut files = Vec::new();
        for name in FILES {
            let path = self.dir.join(name);
            let file = File::create(&path).map_err(|error| StoreError::io("create", &path, error))?;
            files.push(TailFile { path, file, len: 0, newest: 0 });
        }
        let mut open = OpenTail { _lock: self.lock, writer, files, number: 0, changes: 0, synced: 0 };
        open.begin_file()?;
        Ok(Tail { dir: self.dir, open: Mutex::new(Some(open)) })
    }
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

/// The running process's copy of its newest log changes, kept on tmpfs so that it survives the process.
#[derive(Debug)]
pub struct Tail {
    dir: PathBuf,
    /// `None` after a failed write.
    open: Mutex<Option<OpenTail>>,
}

#[derive(Debug)]
struct OpenTail {
    _lock: File,
    writer: Writer,
    /// The two files. The current file is the last.
    files: Vec<TailFile>,
    /// The number of the current file.
    number: u64,
    /// How many changes were written.
    changes: u64,
    /// How many of the written changes the log has synced.
    synced: u64,
}

#[derive(Debug)]
struct TailFile {
    path: PathBuf,
    file: File,
    len: u64,
    /// The sequence number of the last change that was written to this file.
    newest: u64,
}

impl Tail {
    /// Writes changes, which from then on survive a crash of the process. Returns the number of the last
    /// change, for [`Self::synced`].
    ///
    /// # Errors
    ///
    /// If the file system is full. The tail would then be missing a change, so this method empties the tail's
    /// files. Every later call fails too.
    pub fn write(&self, changes: impl IntoIterator<Item = Change>) -> Result<u64, StoreError> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(tail) = &mut *open else { return Err(StoreError::stopped(&self.dir, "a write has failed")) };
        let written = tail.write(changes);
        if written.is_err() {
            // The result can be ignored: truncating a file on tmpfs needs no space, and cannot fail.
            tail.files.iter().for_each(|file| drop(file.file.set_len(0)));
            *open = None;
        }
        written
    }

    /// Records that the log has synced all changes up to and including number `change`. `Tail::write` returns
    /// these numbers.
    pub fn synced(&self, change: u64) {
        if let Some(tail) = &mut *self.open.lock().unwrap_or_else(PoisonError::into_inner) {
            tail.synced = tail.synced.max(change);
        }
    }
}

impl OpenTail {
    fn write(&mut self, changes: impl IntoIterator<Item = Change>) -> Result<u64, StoreError> {
        let [next, current] = &self.files[..] else { unreachable!("there are two files") };
        if current.len >= FILE_LEN_MAX && next.newest <= self.synced {
            self.files.swap(0, 1);
            self.begin_file()?;
        }
        let mut frames = Vec::new();
        for change in changes {
            change.encode(&mut frames);
            self.changes += 1;
        }
        let newest = self.changes;
        let current = self.current();
        current.append(&frames)?;
        current.newest = newest;
        Ok(newest)
    }

    /// Empties the current file, and writes a new header.
    fn begin_file(&mut self) -> Result<(), StoreError> {
        self.number += 1;
        let header = Header { writer: self.writer, number: self.number }.encode();
        let current = self.current();
        current.file.set_len(0).map_err(|error| StoreError::io("empty", &current.path, error))?;
        current.len = 0;
        current.append(&header)
    }

    fn current(&mut self) -> &mut TailFile {
        self.files.last_mut().expect("there are two files")
    }
}

impl TailFile {
    fn append(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let written = self.file.write_all_at(bytes, self.len);
        written.map_err(|error| StoreError::io("write", &self.path, error))?;
        self.len += bytes.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
