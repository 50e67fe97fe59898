//! The Raft log and the vote, in a write-ahead log.
//!
//! The `raft-log` crate writes the log to files called chunks, checks a crc32 for each record, and syncs on a
//! thread of its own. This module adds three things. Its encodings tell damaged bytes apart from a torn tail,
//! which is an incomplete last record. It groups many writes into one sync. And its errors name the file and
//! the offset.
//!
//! # Group commit
//!
//! An append encodes the entries into memory and returns at once. The entries can be read from then on. At
//! most one sync is in progress at a time, and everything that is appended during that sync goes into the
//! next one. Callbacks run on the sync thread after their sync has ended, and must not block.
//!
//! # A full disk
//!
//! The disk space for a chunk is allocated when the chunk is created. If another program fills the disk,
//! appends therefore keep working until the chunk is full.
//!
//! # Torn tails and damaged bytes
//!
//! If a process dies during a write, it leaves a torn tail: an incomplete record at the end of the newest
//! chunk. That record was never acknowledged, so the next start cuts it off. A damaged byte must not be
//! mistaken for a torn tail, because all later records would then be cut off unnoticed. `raft-log` treats a
//! record as incomplete whenever decoding it runs past the end of the file, and a damaged length or tag could
//! have that effect. So the decoders check every length and tag before they use it. Log positions and votes
//! have a fixed size and their own crc32, and payloads have a checksummed header. As a result, a damaged byte
//! anywhere fails a checksum, and the log refuses to open.
//!
//! If a sync fails, Linux keeps the unwritten pages in the page cache, but does not retry them, and reports
//! the next sync as successful. So whenever the store is opened, it compares the cached pages of the newest
//! chunks with the disk. It rewrites any chunk that differs.
//!
//! One kind of damage cannot be detected here: a file system that has lost the end of a file after a sync.

mod codec;

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::chunked_wal::{ChunkedWal, Config as WalConfig};
use raft_log::codeq::OffsetSize;
use raft_log::{Callback, Config, RaftLog, RaftWalTypes};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};

use self::codec::{Payload, StoreHeader, WalTypes};
use super::error::StoreError;
use super::{free_bytes, open_unlocked};
use crate::LogId;

/// The format version of the whole directory. Written once, when the directory is created.
const LOG_FORMAT_VERSION: u32 = 1;

/// The size at which a chunk file is closed and a new one is started. Purging removes only whole chunks, so
/// the log can waste up to one chunk of disk space. The entries of the open chunk are always held in memory.
const CHUNK_SIZE_MAX: usize = 16 * 1024 * 1024;

/// The extra space that is allocated for a chunk, because its last append can exceed the size limit.
const CHUNK_OVERRUN: u64 = 2 * 1024 * 1024;

/// An upper bound on the bytes that a record takes in addition to its payload.
const RECORD_OVERHEAD: u64 = 128;

/// The maximum number of chunks that can be unsynced after a process is killed. These are the chunk that the
/// process was appending to, and the previous chunk, which it may still have been closing.
const UNSYNCED_CHUNKS_MAX: usize = 2;

/// How many bytes of payloads are cached in memory. The cache holds the open chunk and the previous one, so
/// replicating to a follower that keeps up needs no reads from disk.
const CACHE_SIZE_MAX: usize = 2 * CHUNK_SIZE_MAX;

/// The maximum number of cached payloads. It is enough to fill [`CACHE_SIZE_MAX`] even with small payloads of
/// 64 bytes.
const CACHE_ITEMS_MAX: usize = CACHE_SIZE_MAX / 64;

/// The size of the buffer for reading a chunk file at startup. One buffer is allocated for each chunk.
const READ_BUFFER_SIZE: usize = 1024 * 1024;

/// The longest payload of one entry. Longer ones are refused when they are appended.
pub const PAYLOAD_LEN_MAX: usize = 4 * 1024 * 1024;

/// A vote of this node.
///
/// The field order defines which vote is newer: a later term wins, and within a term a committed vote wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vote {
    /// The term.
    pub term: u64,
    /// Whether a quorum has elected the node, so that it is the leader.
    pub committed: bool,
    /// The node voted for.
    pub voted_for: u64,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its position.
    pub position: LogId,
    /// Its content; opaque here. At most [`PAYLOAD_LEN_MAX`] bytes.
    pub payload: Arc<[u8]>,
}

/// The node's vote, and three positions in its log. `purged` and `committed` are never greater than `last`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The newest vote.
    pub vote: Option<Vote>,
    /// The newest entry that is recorded as committed. Later entries may have been committed too.
    pub committed: Option<LogId>,
    /// The newest entry that has been purged from the log. Entries are purged once the applied state contains
    /// their effects.
    pub purged: Option<LogId>,
    /// The newest entry, or [`purged`](Self::purged) if none is left.
    pub last: Option<LogId>,
}

/// A callback that is called once for a write. It receives the duration of the sync when the write is on
/// disk, or the error if the write has failed.
pub type OnSynced = Box<dyn FnOnce(Result<Duration, StoreError>) + Send>;

/// The log of one node. Dropping it syncs all pending writes, and unlocks the directory.
pub struct LogStore {
    shared: Arc<Shared>,
}

/// The data that the `LogStore` shares with its sync thread. Dropping the `RaftLog` waits for the sync thread
/// to end. If the sync thread held the last reference to `Shared`, it would drop the `RaftLog` and wait for
/// itself forever. So `LogStore::drop` takes the `RaftLog` out of `Shared`, and drops it on the caller's
/// thread.
struct Shared {
    dir: PathBuf,
    wal: WalConfig,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// `None` when the store is closed.
    raft_log: Option<RaftLog<WalTypes>>,
    /// Identifies the newest chunk for which disk space was preallocated, by the chunk's offset in the log.
    allocated: Option<u64>,
    /// A lower bound on the bytes that still fit into the open chunk.
    left_in_chunk: u64,
    /// Whether a sync is in progress. The sync thread owns the callbacks of that sync.
    syncing: bool,
    /// The callbacks for the next sync.
    waiting: Vec<OnSynced>,
    /// The error of the first failed write. Once it is set, the store refuses all further writes.
    failure: Option<StoreError>,
}

impl LogStore {
    /// Opens the log in `dir`, which is created if there is none. Reads and checks all of it.
    ///
    /// # Errors
    ///
    /// [`StoreError::Locked`] if another process has it open, [`StoreError::Damaged`] if stored bytes are not
    /// what was written.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        Self::open_with_chunk_size(dir, CHUNK_SIZE_MAX)
    }

    fn open_with_chunk_size(dir: &Path, chunk_size_max: usize) -> Result<Self, StoreError> {
        open_unlocked(|| Self::try_open(dir, chunk_size_max))
    }

    fn try_open(dir: &Path, chunk_size_max: usize) -> Result<Self, StoreError> {
        fs::create_dir_all(dir).map_err(|error| StoreError::io("create the log directory", dir, error))?;
        let config = config(dir, chunk_size_max)?;
        // Sync the existing files first, because a killed process may have left its newest chunk unsynced.
        // raft-log may go on to start a new chunk, and the new chunk must not reach the disk before the last
        // bytes of the previous chunk do.
        sync_files(dir, &config.wal)?;
        let mut raft_log = RaftLog::open(Arc::new(config.clone()))
            .map_err(|error| explain_open_error(dir, &config, error))?;
        check_version(dir, &mut raft_log)?;
        check_first_entry(dir, &raft_log)?;
        let inner = Mutex::new(Inner { raft_log: Some(raft_log), ..Inner::default() });
        let shared = Shared { dir: dir.to_owned(), wal: config.wal, inner };
        shared.allocate_chunk(&mut shared.lock());
        Ok(Self { shared: Arc::new(shared) })
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// The positions of the log, and the vote.
    ///
    /// # Errors
    ///
    /// [`StoreError::Stopped`] if the log is closed.
    pub fn state(&self) -> Result<LogState, StoreError> {
        self.shared.read(|raft_log| {
            let state = raft_log.log_state();
            Ok(LogState {
                vote: state.vote().copied(),
                committed: state.committed().copied(),
                purged: state.purged().copied(),
                last: state.last().copied(),
            })
        })
    }

    /// Returns the entries whose indexes are in `range`, as far as the log contains them. They are in order
    /// and have no gaps.
    ///
    /// Stops early when the payloads together exceed `payload_len_max`, but returns at least one entry.
    ///
    /// # Errors
    ///
    /// [`StoreError::Damaged`] or [`StoreError::Io`] if an entry cannot be read, [`StoreError::Stopped`]
    /// if the log is closed.
    pub fn read(&self, range: Range<u64>, payload_len_max: usize) -> Result<Vec<Entry>, StoreError> {
        self.shared.read(|raft_log| {
            let end = raft_log.log_state().last().map_or(0, |last| last.index + 1).min(range.end);
            let mut entries = Vec::new();
            let mut payload_len = 0;
            for entry in raft_log.read(range.start, end.max(range.start)) {
                let (position, Payload(payload)) =
                    entry.map_err(|error| explain_read_error(&self.shared.dir, range.start, &error))?;
                payload_len += payload.len();
                if payload_len > payload_len_max && !entries.is_empty() {
                    break;
                }
                entries.push(Entry { position, payload });
            }
            Ok(entries)
        })
    }

    /// Appends entries, which must follow the last one. They can be read when this returns, and are on
    /// disk when `on_synced` is called.
    ///
    /// # Errors
    ///
    /// [`StoreError::Refused`] if the write would make the log inconsistent, [`StoreError::Io`] if the write
    /// fails, [`StoreError::Stopped`] after an earlier failure.
    pub fn append(
        &self,
        entries: impl IntoIterator<Item = Entry>,
        on_synced: OnSynced,
    ) -> Result<(), StoreError> {
        let entries: Vec<_> =
            entries.into_iter().map(|entry| (entry.position, Payload(entry.payload))).collect();
        if let Some((position, payload)) =
            entries.iter().find(|(_, Payload(bytes))| bytes.len() > PAYLOAD_LEN_MAX)
        {
            let reason = format!("entry {} has {} bytes", position.index, payload.0.len());
            let operation = "append more than an entry may have";
            let path = self.shared.dir.clone();
            return Err(StoreError::Refused { operation, path, reason });
        }
        let len = entries.iter().map(|(_, Payload(bytes))| bytes.len() as u64 + RECORD_OVERHEAD).sum();
        self.shared.write_of_len("append to the log", len, Some(on_synced), |raft_log| {
            raft_log.append(entries).map(drop)
        })
    }

    /// Writes the vote. It is on disk when `on_synced` is called.
    ///
    /// # Errors
    ///
    /// As for [`Self::append`].
    pub fn save_vote(&self, vote: Vote, on_synced: OnSynced) -> Result<(), StoreError> {
        self.shared.write("save the vote in", Some(on_synced), |raft_log| raft_log.save_vote(vote).map(drop))
    }

    /// Records that entries are committed up to `position`, or up to the last entry if that comes first.
    /// Triggers no sync, because the commit index only speeds up a restart.
    ///
    /// # Errors
    ///
    /// As for [`Self::append`].
    pub fn save_committed(&self, position: LogId) -> Result<(), StoreError> {
        self.shared.write("save the commit index in", None, |raft_log| {
            let state = raft_log.log_state();
            let Some(committed) = state.last().copied().map(|last| last.min(position)) else { return Ok(()) };
            if Some(&committed) > state.committed() {
                raft_log.commit(committed)?;
            }
            Ok(())
        })
    }

    /// Removes every entry after `keep`, or all entries if it is `None`. Refuses to remove a committed one.
    ///
    /// # Errors
    ///
    /// As for [`Self::append`].
    pub fn truncate_after(&self, keep: Option<LogId>, on_synced: OnSynced) -> Result<(), StoreError> {
        self.shared.write("truncate the log", Some(on_synced), |raft_log| {
            let next = keep.map_or(0, |keep| keep.index + 1);
            if raft_log.log_state().last().is_some_and(|last| next <= last.index) {
                raft_log.truncate(next)?;
            }
            Ok(())
        })
    }

    /// Removes all entries up to and including `upto`. If `upto` is beyond the last entry, the log becomes
    /// empty, and the next entry must follow `upto`.
    ///
    /// # Errors
    ///
    /// As for [`Self::append`].
    pub fn purge(&self, upto: LogId, on_synced: OnSynced) -> Result<(), StoreError> {
        self.shared.write("purge the log", Some(on_synced), |raft_log| {
            // `upto` may have a later term than the last entry, but a lower index. The entries after that
            // index are then obsolete: they would follow `upto` with an earlier term, and terms never
            // decrease along a log. raft-log would keep those entries, so truncate them here.
            let contradicts_last =
                raft_log.log_state().last().is_some_and(|last| upto > *last && upto.index < last.index);
            if contradicts_last {
                raft_log.truncate(upto.index + 1)?;
            }
            raft_log.purge(upto)?;
            Ok(())
        })
    }

    /// Calls `on_synced` once the log's current contents are all on disk. That includes any writes that an
    /// earlier process left unsynced when it was killed.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the write fails, [`StoreError::Stopped`] after an earlier failure.
    pub fn sync(&self, on_synced: OnSynced) -> Result<(), StoreError> {
        self.shared.write("sync the log in", Some(on_synced), |_| Ok(()))
    }

    /// The size of the log's chunk files, in bytes.
    ///
    /// # Errors
    ///
    /// [`StoreError::Stopped`] if the log is closed.
    pub fn size_on_disk(&self) -> Result<u64, StoreError> {
        self.shared.read(|raft_log| Ok(raft_log.on_disk_size()))
    }
}

impl Drop for LogStore {
    fn drop(&mut self) {
        let raft_log = {
            let mut inner = self.shared.lock();
            if !inner.waiting.is_empty() && inner.failure.is_none() {
                // Ignore the result: if the sync fails, the callbacks receive the error.
                let _ = self.shared.start_sync(&mut inner);
            }
            inner.raft_log.take()
        };
        // Drop outside the lock: the drop waits for the sync thread, which takes the lock for its callbacks.
        drop(raft_log);
    }
}

impl fmt::Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A thread that panicked while it held the lock may have left a write incomplete, so stop the store
        // if the lock is poisoned.
        self.inner.lock().unwrap_or_else(|poisoned: PoisonError<_>| {
            let mut inner = poisoned.into_inner();
            inner.fail(StoreError::stopped(&self.dir, "a write to it panicked"));
            inner
        })
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&RaftLog<WalTypes>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let inner = self.lock();
        match &inner.raft_log {
            Some(raft_log) => read(raft_log),
            None => Err(StoreError::stopped(&self.dir, "it was closed")),
        }
    }

    /// Applies `write` to the log in memory. If `on_synced` is given, also requests a sync. Otherwise the
    /// change reaches the disk with the sync of a later write.
    fn write(
        self: &Arc<Self>,
        operation: &'static str,
        on_synced: Option<OnSynced>,
        write: impl FnOnce(&mut RaftLog<WalTypes>) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        self.write_of_len(operation, RECORD_OVERHEAD, on_synced, write)
    }

    /// Like `write`, for a write of up to `len` bytes.
    fn write_of_len(
        self: &Arc<Self>,
        operation: &'static str,
        len: u64,
        on_synced: Option<OnSynced>,
        write: impl FnOnce(&mut RaftLog<WalTypes>) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        let mut inner = self.lock();
        let Inner { raft_log: Some(raft_log), failure: None, .. } = &mut *inner else {
            return Err(inner.why_stopped(&self.dir));
        };
        if let Err(source) = write(raft_log) {
            // raft-log returns `InvalidInput` for a write that would make the log inconsistent. It checks
            // this before it changes anything, so the store can carry on.
            if source.kind() == io::ErrorKind::InvalidInput {
                let path = self.dir.clone();
                let reason = source.to_string();
                return Err(StoreError::Refused { operation, path, reason });
            }
            return Err(inner.fail(StoreError::io(operation, &self.dir, source)));
        }
        match len < inner.left_in_chunk {
            true => inner.left_in_chunk -= len,
            false => self.allocate_chunk(&mut inner),
        }
        let Some(on_synced) = on_synced else { return Ok(()) };
        inner.waiting.push(on_synced);
        if inner.syncing { Ok(()) } else { self.start_sync(&mut inner) }
    }

    /// Updates `left_in_chunk`, and preallocates disk space for the current chunk file unless that has
    /// already been tried.
    fn allocate_chunk(&self, inner: &mut Inner) {
        let Some(chunk) = inner.raft_log.as_ref().map(|raft_log| raft_log.stat().open_chunk) else { return };
        let len = self.wal.chunk_max_size.unwrap_or(CHUNK_SIZE_MAX) as u64;
        inner.left_in_chunk = len.saturating_sub(chunk.size);
        if inner.allocated.replace(chunk.global_start) != Some(chunk.global_start) {
            // Take at most a quarter of the free space, so that a small disk keeps room for a checkpoint. If
            // the allocation fails, appends still work until the disk is full.
            let len = (len + CHUNK_OVERRUN.min(len)).min(free_bytes(&self.dir) / 4);
            let file = File::options().write(true).open(self.wal.chunk_path(chunk.chunk_id));
            let _ = file.map(|file| fallocate(file, FallocateFlags::KEEP_SIZE, 0, len));
        }
    }

    /// Sends everything written in memory to the sync thread, with the callbacks that wait for it.
    #[expect(clippy::disallowed_methods, reason = "how long a sync takes is no part of the replicated state")]
    fn start_sync(self: &Arc<Self>, inner: &mut Inner) -> Result<(), StoreError> {
        let Some(raft_log) = &mut inner.raft_log else { return Err(inner.why_stopped(&self.dir)) };
        let callbacks = std::mem::take(&mut inner.waiting);
        let sync = Sync { shared: Arc::clone(self), callbacks, began_at: Instant::now() };
        inner.syncing = true;
        let flushed = raft_log.flush(true, Some(sync));
        flushed.map_err(|source| inner.fail(StoreError::io("sync the log in", &self.dir, source)))
    }

    /// Runs on the sync thread when a sync has ended. Starts the next sync first, and then runs `callbacks`,
    /// which belong to the finished one.
    fn sync_ended(self: &Arc<Self>, callbacks: Vec<OnSynced>, result: &Result<Duration, StoreError>) {
        let mut inner = self.lock();
        inner.syncing = false;
        let mut failed = Vec::new();
        let mut next_result = result.clone();
        match result {
            Ok(_) if inner.waiting.is_empty() => {}
            // Start the next sync. Its error can be ignored here, because a failure is also reported to the
            // waiting callbacks.
            Ok(_) if inner.raft_log.is_some() => drop(self.start_sync(&mut inner)),
            Ok(_) => {
                next_result = Err(inner.why_stopped(&self.dir));
                failed = std::mem::take(&mut inner.waiting);
            }
            Err(error) => {
                next_result = Err(inner.fail(error.clone()));
                failed = std::mem::take(&mut inner.waiting);
            }
        }
        drop(inner);
        callbacks.into_iter().for_each(|callback| callback(result.clone()));
        failed.into_iter().for_each(|callback| callback(next_result.clone()));
    }
}

impl Inner {
    /// Remembers the first failure; later ones are its consequences. Returns `error`.
    fn fail(&mut self, error: StoreError) -> StoreError {
        self.failure.get_or_insert_with(|| error.clone());
        error
    }

    fn why_stopped(&self, dir: &Path) -> StoreError {
        match &self.failure {
            Some(failure) => StoreError::stopped(dir, failure),
            None => StoreError::stopped(dir, "it was closed"),
        }
    }
}

/// The callbacks that wait for one sync.
struct Sync {
    shared: Arc<Shared>,
    callbacks: Vec<OnSynced>,
    began_at: Instant,
}

impl Callback for Sync {
    fn send(mut self, result: io::Result<()>) {
        let took = self.began_at.elapsed();
        let result = result
            .map(|()| took)
            .map_err(|source| StoreError::io("write and sync the log in", &self.shared.dir, source));
        self.shared.sync_ended(std::mem::take(&mut self.callbacks), &result);
    }
}

impl Drop for Sync {
    /// Reports an error to any callbacks that have not run. This is needed when the sync thread stops,
    /// because it then drops its queued `Sync` values without completing them. Without the error, the writers
    /// that wait for those syncs would wait forever.
    fn drop(&mut self) {
        if self.callbacks.is_empty() {
            return;
        }
        let error = StoreError::stopped(&self.shared.dir, "its sync thread has stopped");
        std::mem::take(&mut self.callbacks).into_iter().for_each(|callback| callback(Err(error.clone())));
    }
}

fn config(dir: &Path, chunk_size_max: usize) -> Result<Config, StoreError> {
    let Some(dir_name) = dir.to_str() else {
        let source = io::Error::new(io::ErrorKind::InvalidInput, "the path is not UTF-8");
        return Err(StoreError::io("open the log in", dir, source));
    };
    Ok(Config {
        wal: WalConfig {
            chunk_max_size: Some(chunk_size_max),
            read_buffer_size: Some(READ_BUFFER_SIZE),
            truncate_incomplete_record: Some(true),
            // Group commit already batches the writes, so waiting in raft-log would only add latency.
            flush_batch_wait: Some(Duration::ZERO),
            // Set the size limit of raft-log's flush queue so high that it never applies. No limit is needed,
            // because the queue never holds more than one sync. A limit could also do harm. A finished sync
            // still counts against the limit while its callback runs, so the callback could block when it
            // starts the next sync.
            flush_queue_max_bytes: Some(usize::MAX / 2),
            ..WalConfig::new(dir_name)
        },
        log_cache_max_items: Some(CACHE_ITEMS_MAX),
        log_cache_capacity: Some(CACHE_SIZE_MAX),
    })
}

/// Checks the format version of an existing log, or records the current version in a new log.
fn check_version(dir: &Path, raft_log: &mut RaftLog<WalTypes>) -> Result<(), StoreError> {
    let state = raft_log.log_state();
    match state.user_data {
        Some(StoreHeader { version: LOG_FORMAT_VERSION }) => Ok(()),
        Some(StoreHeader { version: found }) => {
            Err(StoreError::UnknownVersion { path: dir.to_owned(), found, supported: LOG_FORMAT_VERSION })
        }
        None if state.vote().is_none() && state.last().is_none() => {
            // The log is new, so record its format version. It reaches the disk with the first sync.
            raft_log
                .save_user_data(Some(StoreHeader { version: LOG_FORMAT_VERSION }))
                .map_err(|error| StoreError::io("write the format version of", dir, error))?;
            Ok(())
        }
        None => Err(StoreError::damaged(dir, "its first record", "a log without a format version")),
    }
}

/// Checks that the first entry exists. raft-log does not notice if its first chunk file is missing.
fn check_first_entry(dir: &Path, raft_log: &RaftLog<WalTypes>) -> Result<(), StoreError> {
    let state = raft_log.log_state();
    let first = state.purged().map_or(0, |purged| purged.index + 1);
    if state.last().is_none_or(|last| last.index < first) {
        return Ok(());
    }
    match raft_log.read(first, first + 1).next() {
        Some(Ok(_)) => Ok(()),
        Some(Err(error)) => Err(explain_read_error(dir, first, &error)),
        None => Err(StoreError::damaged(dir, "its beginning", format_args!("entry {first} is missing"))),
    }
}

/// Classifies an error as a locked directory, an I/O failure or damage, and locates any damage.
fn explain_open_error(dir: &Path, config: &Config, error: io::Error) -> StoreError {
    match error.kind() {
        io::ErrorKind::WouldBlock => StoreError::Locked { path: dir.to_owned() },
        // raft-log uses these error kinds for records that it cannot decode, or that contradict each other.
        io::ErrorKind::InvalidData
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::UnexpectedEof
        | io::ErrorKind::Other => locate_damage(&config.wal)
            .unwrap_or_else(|| StoreError::damaged(dir, "one of its chunk files", error)),
        _ => StoreError::io("open the log in", dir, error),
    }
}

/// Scans the log for the first record that cannot be decoded, and returns an error with its file and offset.
fn locate_damage(config: &WalConfig) -> Option<StoreError> {
    let mut damage = None;
    let lock = ChunkedWal::<RaftWalTypes<WalTypes>>::acquire_lock(config).ok()?;
    let mut end_of_sound = (None, 0);
    ChunkedWal::<RaftWalTypes<WalTypes>>::dump_records(config, &lock, |chunk, _, record| {
        match record {
            Ok((segment, _)) => end_of_sound = (Some(chunk), segment.end().0),
            Err(error) if damage.is_none() => {
                let offset = if end_of_sound.0 == Some(chunk) { end_of_sound.1 } else { 0 };
                let path = PathBuf::from(config.chunk_path(chunk));
                damage = Some(StoreError::damaged(&path, format_args!("the record at byte {offset}"), error));
            }
            Err(_) => {}
        }
        Ok(())
    })
    .ok()?;
    damage
}

/// Waits until all files of the log are on disk.
fn sync_files(dir: &Path, config: &WalConfig) -> Result<(), StoreError> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::WouldBlock => StoreError::Locked { path: dir.to_owned() },
        _ => StoreError::io("sync the log in", dir, error),
    };
    let _lock = ChunkedWal::<RaftWalTypes<WalTypes>>::acquire_lock(config).map_err(failed)?;
    let paths = fs::read_dir(dir).map_err(failed)?.map(|file| file.map(|file| file.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>().map_err(failed)?;
    // Sort the files from oldest to newest. Sorting by name does that, because each chunk is named after its
    // zero-padded offset in the log. The lock file comes before all chunks.
    paths.sort_unstable();
    for (age, path) in paths.iter().rev().enumerate() {
        File::open(path).and_then(|file| file.sync_all()).map_err(failed)?;
        if age < UNSYNCED_CHUNKS_MAX {
            retry_failed_writes(path).map_err(failed)?;
        }
    }
    Ok(())
}

/// Rewrites a file if its contents on disk differ from the page cache. They can differ even after a
/// successful sync, because Linux does not retry pages that an earlier sync failed to write.
fn retry_failed_writes(path: &Path) -> io::Result<()> {
    let cached = fs::read(path)?;
    fadvise(File::open(path)?, 0, None, Advice::DontNeed)?;
    if fs::read(path).is_ok_and(|on_disk| on_disk == cached) {
        return Ok(());
    }
    let mut file = File::options().write(true).open(path)?;
    file.write_all(&cached)?;
    file.sync_all()
}

fn explain_read_error(dir: &Path, index: u64, error: &io::Error) -> StoreError {
    match error.raw_os_error() {
        Some(code) => StoreError::io("read the log in", dir, io::Error::from_raw_os_error(code)),
        None => StoreError::damaged(dir, format_args!("an entry at or after index {index}"), error),
    }
}

#[cfg(test)]
mod tests;
