//! The stored copy of the applied state, in sled: records by table and key, and a meta record about all of
//! them.
//!
//! A batch contains the changes of some log entries *and* the applied log position. So the copy is always the
//! state after some entry. It is written without a sync and may lag behind the log, which is replayed from
//! that position. Only committed entries are applied, but after a power loss the copy may be ahead of the
//! synced part of the log. [`AppliedStore::sync`] protects everything written so far against a loss of power.
//! Call it before the log is purged.
//!
//! # Damage
//!
//! After a torn write, sled rolls back to the correct state after an earlier entry. But it may also roll back
//! because old data are damaged, and then loses records that were stored long ago. So the meta record
//! contains the number of records and a digest of all of them: a state is loaded completely or not at all.
//! Every value has a frame whose checksum covers its key.
//!
//! # Replacing everything
//!
//! A snapshot is written to a tree of its own, synced, and made current by one small write. So a crash leaves
//! either the old state or the new state.

mod redo;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;
use sled::{Batch, Db, Tree};

use super::error::StoreError;
use super::format::{self, Kind};
use super::log::RESERVED_FOR_LOG;
use super::open_unlocked;
use super::reserve::{self, FREE_MIN, Room};

/// The key of the current generation's number, in the default tree.
const GENERATION_KEY: &[u8] = b"generation";

/// The name of a generation's tree: this prefix and its number.
const GENERATION_TREE_PREFIX: &str = "applied-";

/// The key of the meta record. All other keys begin with another byte.
const META_KEY: &[u8] = &[0];

/// The size of sled's cache in bytes. It only serves writes, because the state is in memory already.
const CACHE_CAPACITY: u64 = 16 * 1024 * 1024;

/// A batch of more records is written in parts ([`redo`]). sled needs about 80 MiB for a batch of this size.
const WHOLE_RECORDS_MAX: usize = 16 * 1024;

/// A batch of more bytes than this is also written in parts.
const WHOLE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A part of a large batch or of a snapshot ends at this many records, or at [`PART_BYTES`].
const PART_RECORDS: usize = 1024;

/// See [`PART_RECORDS`].
const PART_BYTES: usize = 2 * 1024 * 1024;

/// The approximate framing overhead of one change on disk, in bytes.
const RECORD_OVERHEAD: usize = 64;

/// The table of a record. 0 is reserved for the meta record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Table(u8);

impl Table {
    /// The table with this number, which is stored on disk.
    ///
    /// # Panics
    ///
    /// If it is 0.
    #[must_use]
    pub const fn new(number: u8) -> Self {
        assert!(number != META_KEY[0], "table 0 is reserved for the meta record");
        Self(number)
    }

    fn key(self, key: &[u8]) -> Vec<u8> {
        let mut full = Vec::with_capacity(1 + key.len());
        full.push(self.0);
        full.extend_from_slice(key);
        full
    }
}

/// A change of one record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordChange {
    /// Its table.
    pub table: Table,
    /// Its key in the table.
    pub key: Vec<u8>,
    /// Its new value; `None` removes the record.
    pub value: Option<Vec<u8>>,
}

/// A record as it was stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// Its table.
    pub table: Table,
    /// Its key in the table.
    pub key: Vec<u8>,
    /// Its value.
    pub value: Vec<u8>,
}

/// Everything that is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The meta value of the newest batch; opaque here.
    pub meta: Vec<u8>,
    /// Every record, by table and key.
    pub records: Vec<StoredRecord>,
}

/// The stored applied state of one node.
pub struct AppliedStore {
    path: PathBuf,
    db: Db,
    current: Mutex<Generation>,
    /// Whether a write has failed.
    has_failed: AtomicBool,
}

/// The current tree, and the summary of its records.
struct Generation {
    number: u64,
    tree: Tree,
    summary: Summary,
}

/// A write or removal of one sled key.
struct Put {
    key: Vec<u8>,
    /// `None` removes the key.
    framed: Option<Vec<u8>>,
}

/// A summary of all records. It is updated with each change, without reading the other records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    /// The number of records.
    records: u64,
    /// The wrapping sum of their frames' checksums, which cover key and value.
    digest: u64,
}

impl AppliedStore {
    /// Opens the store in `dir`, which is created if there is none.
    ///
    /// # Errors
    ///
    /// [`StoreError::Locked`] if another process has it open, [`StoreError::Damaged`] or [`StoreError::Io`]
    /// if it cannot be read.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        open_unlocked(|| Self::try_open(dir))
    }

    fn try_open(dir: &Path) -> Result<Self, StoreError> {
        // sled also writes when it opens a database, so make room first.
        let _room = make_room(dir, 0)?;
        guarded(dir, "open the applied state in", || {
            // Disable sled's background flush, which could not report a failure.
            let config = sled::Config::new().path(dir).flush_every_ms(None).cache_capacity(CACHE_CAPACITY);
            let db = config.open().map_err(|error| explain_open_error(dir, error))?;
            Self::with_current_tree(dir, db.clone()).inspect_err(|_| leak(&db))
        })
    }

    fn with_current_tree(dir: &Path, db: Db) -> Result<Self, StoreError> {
        let number = current_generation(&db, dir)?;
        let tree = db
            .open_tree(format!("{GENERATION_TREE_PREFIX}{number}"))
            .map_err(|error| explain(dir, "open a tree of", error))?;
        redo::resume(dir, &tree)?;
        let store = Self {
            path: dir.to_owned(),
            current: Mutex::new(Generation { number, tree, summary: Summary::default() }),
            has_failed: AtomicBool::new(false),
            db,
        };
        store.drop_other_generations(number)?;
        Ok(store)
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.path
    }

    /// Reads and checks everything. `None` if nothing was ever written. Must be called before the first
    /// write, which continues from the summary that is computed here.
    ///
    /// # Errors
    ///
    /// [`StoreError::Damaged`] if a checksum or the digest does not match, [`StoreError::Io`] if a read
    /// fails.
    pub fn load(&self) -> Result<Option<Applied>, StoreError> {
        self.guarded("read the applied state in", |current| {
            let Some(meta) = get(&current.tree, &self.path, META_KEY, Kind::AppliedMeta)? else {
                return match current.tree.iter().next() {
                    None => Ok(None),
                    Some(_) => Err(self.damaged(META_KEY, "records without a meta record")),
                };
            };
            let (stored, meta) =
                Summary::split(&meta).ok_or_else(|| self.damaged(META_KEY, "too few bytes"))?;

            let mut summary = Summary::default();
            let mut records = Vec::new();
            for item in current.tree.range([META_KEY[0] + 1]..) {
                let (key, framed) = item.map_err(|error| explain(&self.path, "read a record of", error))?;
                let value = format::open(Kind::AppliedRecord, &key, &framed)
                    .map_err(|error| self.damaged(&key, error))?;
                summary.add(&framed);
                let (table, record_key) = key.split_first().expect("the range has no empty key");
                let (key, value) = (record_key.to_vec(), value.to_vec());
                records.push(StoredRecord { table: Table(*table), key, value });
            }
            if stored != summary {
                return Err(self.damaged(META_KEY, format_args!("{stored:?} stored, {summary:?} found")));
            }
            current.summary = summary;
            Ok(Some(Applied { meta: meta.to_vec(), records }))
        })
    }

    /// Atomically writes the changes of some entries together with `meta`, the applied position. If a record
    /// is changed twice, the later change wins. Does not sync.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the write fails, [`StoreError::Stopped`] after an earlier failure.
    pub fn write(&self, meta: &[u8], changes: Vec<RecordChange>) -> Result<(), StoreError> {
        let (bytes, is_large) = space_for(&changes);
        self.guarded_write("write the applied state in", bytes, |current| {
            let (batch, summary) = self.batch_of(current, meta, changes)?;
            match is_large {
                true => redo::write(&self.path, &current.tree, batch)?,
                false => apply(&self.path, &current.tree, batch)?,
            }
            current.summary = summary;
            Ok(())
        })
    }

    /// Whether the disk has space for a [write](Self::write) of these changes. With `is_urgent`, the
    /// [`reserve`] counts too, except for the part that is kept for the log.
    #[must_use]
    pub fn has_room_for(&self, changes: &[RecordChange], is_urgent: bool) -> bool {
        let available = reserve::available(&self.path, is_urgent.then_some(RESERVED_FOR_LOG));
        available >= FREE_MIN + space_for(changes).0 as u64
    }

    /// Whether the disk has space for a [replacement](Self::replace) by these records, without the reserve.
    #[must_use]
    pub fn has_room_to_replace(&self, records: &[StoredRecord]) -> bool {
        let len = |record: &StoredRecord| RECORD_OVERHEAD + record.key.len() + record.value.len();
        reserve::available(&self.path, None) >= FREE_MIN + 2 * records.iter().map(len).sum::<usize>() as u64
    }

    /// Builds the sled batch for these changes, and the summary of all records after the batch.
    fn batch_of(
        &self,
        current: &Generation,
        meta: &[u8],
        changes: Vec<RecordChange>,
    ) -> Result<(Vec<Put>, Summary), StoreError> {
        let changes: BTreeMap<_, _> =
            changes.into_iter().map(|change| (change.table.key(&change.key), change.value)).collect();
        let (mut batch, mut summary) = (Vec::new(), current.summary);
        for (key, value) in changes {
            let before = current.tree.get(&key).map_err(|error| explain(&self.path, "read", error))?;
            let framed = value.map(|value| format::seal(Kind::AppliedRecord, &key, &value));
            before.iter().for_each(|before| summary.remove(before));
            framed.iter().for_each(|framed| summary.add(framed));
            // Skip the removal of a record that was never stored. Most opens close before they are stored.
            if before.is_some() || framed.is_some() {
                batch.push(Put { key, framed });
            }
        }
        batch.push(Put { key: META_KEY.to_vec(), framed: Some(summary.seal_with(meta)) });
        Ok((batch, summary))
    }

    /// Waits until everything written so far is on disk.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the write fails, [`StoreError::Stopped`] after an earlier failure.
    pub fn sync(&self) -> Result<(), StoreError> {
        self.guarded_write("sync the applied state in", 0, |current| sync(&self.path, &current.tree))
    }

    /// Replaces the whole state, and syncs the new one.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the write fails, [`StoreError::Stopped`] after an earlier failure.
    pub fn replace(
        &self,
        meta: &[u8],
        records: impl IntoIterator<Item = StoredRecord>,
    ) -> Result<(), StoreError> {
        self.guarded_write("replace the applied state in", 0, |current| {
            let number = current.number + 1;
            let name = format!("{GENERATION_TREE_PREFIX}{number}");
            let sled_error = |error| explain(&self.path, "write a snapshot to", error);
            let tree = self.db.open_tree(name).map_err(sled_error)?;
            // Remove what an interrupted earlier attempt may have left.
            tree.clear().map_err(sled_error)?;

            let mut summary = Summary::default();
            let mut batch = Batch::default();
            let (mut batch_records, mut batch_bytes) = (0, 0);
            for record in records {
                let key = record.table.key(&record.key);
                let framed = format::seal(Kind::AppliedRecord, &key, &record.value);
                summary.add(&framed);
                batch_bytes += framed.len();
                batch.insert(key, framed);
                batch_records += 1;
                if batch_records == PART_RECORDS || batch_bytes >= PART_BYTES {
                    tree.apply_batch(std::mem::take(&mut batch)).map_err(sled_error)?;
                    (batch_records, batch_bytes) = (0, 0);
                }
            }
            batch.insert(META_KEY, summary.seal_with(meta));
            tree.apply_batch(batch).map_err(sled_error)?;
            sync(&self.path, &tree)?;

            set_current_generation(&self.path, &self.db, number)?;
            *current = Generation { number, tree, summary };
            self.drop_other_generations(number)
        })
    }

    /// Removes earlier generations, and snapshots that were not written completely.
    fn drop_other_generations(&self, number: u64) -> Result<(), StoreError> {
        let current = format!("{GENERATION_TREE_PREFIX}{number}");
        for name in self.db.tree_names() {
            if name.starts_with(GENERATION_TREE_PREFIX.as_bytes()) && name != current.as_bytes() {
                self.db.drop_tree(name).map_err(|error| explain(&self.path, "drop a tree of", error))?;
            }
        }
        Ok(())
    }

    fn damaged(&self, key: &[u8], found: impl fmt::Display) -> StoreError {
        StoreError::damaged(&self.path, format_args!("key {}", Hex(key)), found)
    }

    /// Like `guarded`, but first makes room for about `bytes` bytes. A snapshot, of unknown size, passes 0.
    fn guarded_write(
        &self,
        operation: &'static str,
        bytes: usize,
        run: impl FnOnce(&mut Generation) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        // Preallocate beyond the end of sled's file, because another program may fill the disk while sled
        // writes.
        reserve::allocate_ahead(&self.path, &self.path.join("db"), FREE_MIN + FREE_MIN.min(bytes as u64));
        let _room = make_room(&self.path, bytes)?;
        self.guarded(operation, run).inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
    }

    fn guarded<T>(
        &self,
        operation: &'static str,
        run: impl FnOnce(&mut Generation) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        guarded(&self.path, operation, || match self.current.lock() {
            Ok(mut current) => run(&mut current),
            Err(_) => Err(StoreError::stopped(&self.path, "a write to it panicked")),
        })
    }
}

impl Drop for AppliedStore {
    fn drop(&mut self) {
        if self.has_failed.load(Ordering::Relaxed) {
            leak(&self.db);
        }
    }
}

/// Writes changes to a tree of the store in `dir`, all or nothing.
fn apply(dir: &Path, tree: &Tree, changes: impl IntoIterator<Item = Put>) -> Result<(), StoreError> {
    let mut batch = Batch::default();
    for Put { key, framed } in changes {
        match framed {
            Some(framed) => batch.insert(key, framed),
            None => batch.remove(key),
        }
    }
    tree.apply_batch(batch).map_err(|error| explain(dir, "write", error))
}

/// Syncs everything that was written to any tree of the store in `dir`.
///
/// On Linux, sled 0.34 only calls `sync_file_range`, which neither syncs the file size nor flushes the disk's
/// cache. sled does not sync its *blobs* at all, the files that contain its largest pages.
fn sync(dir: &Path, tree: &Tree) -> Result<(), StoreError> {
    tree.flush().map_err(|error| explain(dir, "sync", error))?;
    let blobs = dir.join("blobs");
    let paths = fs::read_dir(&blobs).and_then(|files| files.map(|file| Ok(file?.path())).collect());
    let mut paths: Vec<_> = paths.map_err(|error| StoreError::io("list", &blobs, error))?;
    if !paths.is_empty() {
        paths.push(blobs);
    }
    for blob in paths {
        match File::open(&blob).and_then(|file| file.sync_all()) {
            // sled removes old blobs at any time.
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(StoreError::io("sync", &blob, error));
            }
            _ => {}
        }
    }
    sync_file(&dir.join("db"))
}

/// Syncs a file or a directory.
fn sync_file(path: &Path) -> Result<(), StoreError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(|error| StoreError::io("sync", path, error))
}

/// The disk space in bytes that a write of these changes needs, and whether it is written in parts.
fn space_for(changes: &[RecordChange]) -> (usize, bool) {
    let len = |change: &RecordChange| {
        RECORD_OVERHEAD + change.key.len() + change.value.as_ref().map_or(0, Vec::len)
    };
    let bytes: usize = changes.iter().map(len).sum();
    let is_large = changes.len() > WHOLE_RECORDS_MAX || bytes > WHOLE_BYTES_MAX;
    // A large batch is on disk twice for a while.
    (if is_large { 2 * bytes } else { bytes }, is_large)
}

/// Makes room for `bytes` bytes, and for what sled has not written yet. If a write fails in the middle, sled
/// may not be able to read the database any more.
fn make_room(dir: &Path, bytes: usize) -> Result<Room, StoreError> {
    let needed = FREE_MIN + bytes as u64;
    // Check the available space first, so that the reserve is not released for a write that cannot fit.
    let room = (reserve::available(dir, Some(0)) >= needed).then(|| reserve::make_room(dir, needed));
    let room = room.filter(|room| room.bytes >= needed);
    room.ok_or_else(|| StoreError::io("write", dir, Errno::NOSPC.into()))
}

/// Keeps a database with a failed write open until the process ends. sled flushes a database when its last
/// reference is dropped. After some failed writes that flush hangs forever, and blocks every other database
/// of this process.
fn leak(db: &Db) {
    std::mem::forget(db.clone());
}

impl fmt::Debug for AppliedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppliedStore").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Summary {
    /// The length of a summary in the meta record, where it precedes the caller's value.
    const LEN: usize = 16;

    fn add(&mut self, framed: &[u8]) {
        self.records += 1;
        self.digest = self.digest.wrapping_add(Self::term(framed));
    }

    fn remove(&mut self, framed: &[u8]) {
        self.records = self.records.wrapping_sub(1);
        self.digest = self.digest.wrapping_sub(Self::term(framed));
    }

    /// A frame's contribution to the digest. 0 for a truncated frame, which is reported when it is read.
    fn term(framed: &[u8]) -> u64 {
        format::stored_checksum(framed).unwrap_or_default().into()
    }

    fn seal_with(self, meta: &[u8]) -> Vec<u8> {
        let mut payload = Vec::with_capacity(Self::LEN + meta.len());
        payload.extend_from_slice(&self.records.to_le_bytes());
        payload.extend_from_slice(&self.digest.to_le_bytes());
        payload.extend_from_slice(meta);
        format::seal(Kind::AppliedMeta, META_KEY, &payload)
    }

    fn split(payload: &[u8]) -> Option<(Self, &[u8])> {
        let (records, rest) = payload.split_first_chunk()?;
        let (digest, meta) = rest.split_first_chunk()?;
        Some((Self { records: u64::from_le_bytes(*records), digest: u64::from_le_bytes(*digest) }, meta))
    }
}

/// Converts a panic of sled into an error, so that the node stops with a message. Damaged data can make sled
/// panic.
fn guarded<T>(
    path: &Path,
    operation: &'static str,
    run: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    panic::catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|payload| {
        let text = payload
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| payload.downcast_ref::<&str>().copied())
            .unwrap_or("no message");
        Err(StoreError::damaged(
            path,
            format_args!("an attempt to {operation} it"),
            format_args!("sled: {text}"),
        ))
    })
}

/// The number of the current generation. It is written before the first tree is created, so a tree without a
/// stored number means that the store is damaged.
fn current_generation(db: &Db, dir: &Path) -> Result<u64, StoreError> {
    const PLACE: &str = "the number of the generation";
    if let Some(bytes) = get(db, dir, GENERATION_KEY, Kind::Generation)? {
        let number = bytes
            .as_slice()
            .try_into()
            .map_err(|_| StoreError::damaged(dir, PLACE, format_args!("{} bytes", bytes.len())))?;
        return Ok(u64::from_le_bytes(number));
    }
    if db.tree_names().iter().any(|name| name.starts_with(GENERATION_TREE_PREFIX.as_bytes())) {
        return Err(StoreError::damaged(dir, PLACE, "no number, although there is a tree of a generation"));
    }
    let first = 0;
    set_current_generation(dir, db, first)?;
    Ok(first)
}

fn set_current_generation(dir: &Path, db: &Db, number: u64) -> Result<(), StoreError> {
    let framed = format::seal(Kind::Generation, GENERATION_KEY, &number.to_le_bytes());
    db.insert(GENERATION_KEY, framed).map_err(|error| explain(dir, "write", error))?;
    sync(dir, db)
}

fn get(tree: &Tree, path: &Path, key: &[u8], kind: Kind) -> Result<Option<Vec<u8>>, StoreError> {
    let Some(framed) = tree.get(key).map_err(|error| explain(path, "read", error))? else { return Ok(None) };
    match format::open(kind, key, &framed) {
        Ok(payload) => Ok(Some(payload.to_vec())),
        Err(error) => Err(StoreError::damaged(path, format_args!("key {}", Hex(key)), error)),
    }
}

fn explain_open_error(path: &Path, error: sled::Error) -> StoreError {
    match &error {
        sled::Error::Io(source) if source.kind() == io::ErrorKind::WouldBlock => {
            StoreError::Locked { path: path.to_owned() }
        }
        // How sled 0.34 reports that it could not lock its file.
        sled::Error::Io(source) if source.to_string().contains("could not acquire lock") => {
            StoreError::Locked { path: path.to_owned() }
        }
        _ => explain(path, "open", error),
    }
}

fn explain(path: &Path, operation: &'static str, error: sled::Error) -> StoreError {
    match error {
        sled::Error::Io(source) if source.kind() == io::ErrorKind::InvalidData => {
            StoreError::damaged(path, "a file of the database", source)
        }
        sled::Error::Io(source) => StoreError::io(operation, path, source),
        sled::Error::Corruption { at, bt: () } => StoreError::damaged(
            path,
            at.map_or("an unknown place".to_owned(), |at| format!("{at:?}")),
            "bytes that sled cannot read",
        ),
        other => StoreError::damaged(path, "the database", other),
    }
}

/// The bytes of a key, for messages.
struct Hex<'a>(&'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(test)]
mod tests;
