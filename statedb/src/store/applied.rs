//! The *checkpoint* is a copy of the state as it was after one particular log entry. It is stored in a sled
//! database. The node reads it only at startup, and then replays the later log entries. The checkpoint
//! reflects only committed entries. Even so, after a power loss it may reflect entries that this node's log
//! had not synced.
//!
//! Each checkpoint is a new database, because sled may be unable to read a database after a failed write. The
//! new database is synced before it replaces the old one, so after a crash or a full disk one of the two is
//! intact.
//!
//! # Damage
//!
//! When sled finds damaged data, it silently rolls back to an earlier version of the database. To detect such
//! a rollback, the checkpoint's meta record stores how many records there are, and a digest of them. So a
//! state is loaded either completely or not at all. In addition, every value is stored in a frame with a
//! checksum, and that checksum also covers the value's key.

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::mem::ManuallyDrop;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use sled::{Db, Tree};

use super::error::StoreError;
use super::format::{self, Kind};
use super::{free_bytes, open_unlocked};

/// The names of three directories. `applied` holds the current checkpoint. `applied.next` holds a complete
/// checkpoint that is about to replace the current one. `applied.new` holds a checkpoint that is still being
/// written.
const DIRECTORIES: [&str; 3] = ["applied", "applied.next", "applied.new"];

/// The name of the sled tree that holds the records.
const TREE: &str = "applied";

/// The key of the meta record. It cannot clash with other keys, which begin with a nonzero table number.
const META_KEY: &[u8] = &[0];

/// The size of sled's cache in bytes. The cache matters only for writing, because readers use the state in
/// memory.
const CACHE_CAPACITY: u64 = 16 * 1024 * 1024;

/// The free disk space, in bytes, that sled needs on top of the space for the records. It needs this much
/// even to open a database.
const FREE_MIN: u64 = 8 * 1024 * 1024;

/// The maximum ratio of a checkpoint's size on disk to the size of its records. sled needs the extra space
/// because it rewrites records when it splits a page.
pub const SPACE_FACTOR: u64 = 3;

/// The number of the table to which a record belongs. 0 is reserved for the meta record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Table(u8);

impl Table {
    /// Creates a `Table` from its number. The number is stored on disk.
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
        [&[self.0][..], key].concat()
    }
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

/// The complete contents of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The log position of the checkpoint, as encoded by the caller. The store does not interpret it.
    pub meta: Vec<u8>,
    /// All records, sorted by table and key.
    pub records: Vec<StoredRecord>,
}

/// The checkpoint of one node.
#[derive(Debug)]
pub struct AppliedStore {
    /// The paths of the current checkpoint, its finished replacement and an unfinished one: see
    /// [`DIRECTORIES`].
    paths: [PathBuf; 3],
    /// The data directory, which is kept open to hold its lock.
    data_dir: File,
    /// How many checkpoints this store has started to write. The count gives each a unique directory name.
    begun: u64,
}

/// The count and combined checksum of a checkpoint's records, used to detect missing or extra records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    /// The number of records.
    records: u64,
    /// The wrapping sum of the records' checksums. Each checksum covers the key and the value.
    digest: u64,
}

impl AppliedStore {
    /// Opens the store in an existing data directory.
    ///
    /// # Errors
    ///
    /// [`StoreError::Locked`] if another process has it open, or [`StoreError::Io`].
    pub fn open(data_dir: &Path) -> Result<Self, StoreError> {
        let file = File::open(data_dir).map_err(|error| StoreError::io("open", data_dir, error))?;
        open_unlocked(|| {
            file.try_lock().map_err(|error| match error {
                TryLockError::WouldBlock => StoreError::Locked { path: data_dir.to_owned() },
                TryLockError::Error(error) => StoreError::io("lock", data_dir, error),
            })
        })?;
        let store = Self { paths: DIRECTORIES.map(|name| data_dir.join(name)), data_dir: file, begun: 0 };
        store.finish_replacing().map_err(|error| StoreError::io("replace", store.dir(), error))?;
        Ok(store)
    }

    /// The directory of the checkpoint.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.paths[0]
    }

    /// Reads and verifies the whole checkpoint. Returns `None` if no checkpoint has been written.
    ///
    /// # Errors
    ///
    /// [`StoreError::Damaged`] if a checksum or the digest does not match, [`StoreError::Io`] if a read
    /// fails or the disk is full.
    pub fn load(&self) -> Result<Option<Applied>, StoreError> {
        let dir = self.dir();
        if !self.has_room_for(0) {
            return Err(StoreError::io("open", dir, Errno::NOSPC.into()));
        }
        match dir.try_exists().map_err(|error| StoreError::io("open", dir, error))? {
            true => with_database(dir, "read the applied state in", |db| read(dir, db)),
            false => Ok(None),
        }
    }

    /// Whether the disk has space for a checkpoint whose records have about `bytes` bytes.
    #[must_use]
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.dir().parent().is_none_or(|data_dir| free_bytes(data_dir) >= FREE_MIN + SPACE_FACTOR * bytes)
    }

    /// Replaces the checkpoint, and syncs the new one. That is fastest if the records are sorted by key.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the write fails. The old checkpoint or the new one is then intact.
    pub fn replace(
        &mut self,
        meta: &[u8],
        records: impl IntoIterator<Item = StoredRecord>,
    ) -> Result<(), StoreError> {
        let [current, next, new] = &self.paths;
        // Use a new directory for each checkpoint, because sled may still remove files from a database's
        // directory after the database is closed.
        self.begun += 1;
        let dir = new.join(self.begun.to_string());
        let written = with_database(&dir, "write the applied state in", |db| {
            write(db, meta, records).map_err(|error| explain(&dir, "write", error))
        });
        // Remove a partial checkpoint, which would otherwise keep the disk full.
        written.inspect_err(|_| drop(remove(new)))?;
        let replaced = fs::rename(dir, next).and_then(|()| self.finish_replacing());
        replaced.map_err(|error| StoreError::io("replace", current, error))
    }

    /// Makes a completely written checkpoint the current one, and removes any partly written checkpoint.
    fn finish_replacing(&self) -> io::Result<()> {
        let [current, next, new] = &self.paths;
        if next.try_exists()? {
            self.data_dir.sync_all()?;
            remove(current)?;
            fs::rename(next, current)?;
        }
        remove(new)?;
        self.data_dir.sync_all()
    }
}

/// Returns the approximate size of the checkpoint in `data_dir`, in bytes.
#[must_use]
pub fn len_in(data_dir: &Path) -> u64 {
    data_dir.join(DIRECTORIES[0]).join("db").metadata().map_or(0, |file| file.len())
}

fn read(dir: &Path, db: &Db) -> Result<Option<Applied>, StoreError> {
    let tree = db.open_tree(TREE).map_err(|error| explain(dir, "open a tree of", error))?;
    let Some(meta) = get(&tree, dir, META_KEY, Kind::AppliedMeta)? else {
        return if tree.is_empty() {
            Ok(None)
        } else {
            Err(damaged(dir, META_KEY, "records without a meta record"))
        };
    };
    let (stored, meta) = Summary::split(&meta).ok_or_else(|| damaged(dir, META_KEY, "too few bytes"))?;

    let mut summary = Summary::default();
    let mut records = Vec::new();
    for item in tree.range([META_KEY[0] + 1]..) {
        let (key, framed) = item.map_err(|error| explain(dir, "read a record of", error))?;
        let value =
            format::open(Kind::AppliedRecord, &key, &framed).map_err(|error| damaged(dir, &key, error))?;
        summary.add(&framed);
        let (table, key) = key.split_first().expect("the range has no empty key");
        records.push(StoredRecord { table: Table(*table), key: key.to_vec(), value: value.to_vec() });
    }
    if stored != summary {
        return Err(damaged(dir, META_KEY, format_args!("{stored:?} stored, {summary:?} found")));
    }
    Ok(Some(Applied { meta: meta.to_vec(), records }))
}

fn write(db: &Db, meta: &[u8], records: impl IntoIterator<Item = StoredRecord>) -> sled::Result<()> {
    let tree = db.open_tree(TREE)?;
    let mut summary = Summary::default();
    for StoredRecord { table, key, value } in records {
        let key = table.key(&key);
        let framed = format::seal(Kind::AppliedRecord, &key, &value);
        summary.add(&framed);
        tree.insert(key, framed)?;
    }
    tree.insert(META_KEY, summary.seal_with(meta)).map(drop)
}

/// Opens or creates a sled database, calls `run` on it, and then closes and syncs it. The sync is needed even
/// if `run` only reads, because sled writes to its files anyway.
fn with_database<T>(
    dir: &Path,
    operation: &'static str,
    run: impl FnOnce(&Db) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    guarded(dir, operation, || {
        // Disable sled's background flush, which could not report a failure.
        let config = sled::Config::new().path(dir).flush_every_ms(None).cache_capacity(CACHE_CAPACITY);
        // `ManuallyDrop` leaks the database if anything below fails. Dropping it would make sled flush. After
        // a failure that flush can hang, and would then block all other sled databases.
        let db = ManuallyDrop::new(open_unlocked(|| {
            config.open().map_err(|error| explain_open_error(dir, error))
        })?);
        let result = run(&db)?;
        db.flush().map_err(|error| explain(dir, "write", error))?;
        drop(ManuallyDrop::into_inner(db));
        sync_all(dir).map_err(|error| StoreError::io("sync", dir, error))?;
        Ok(result)
    })
}

/// Syncs a file, or a directory with its contents. sled's own flush is not enough: on Linux, sled 0.34 only
/// calls `sync_file_range`, which neither syncs the file size nor flushes the disk's cache. It does not sync
/// its other files at all.
fn sync_all(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        fs::read_dir(path)?.try_for_each(|file| sync_all(&file?.path()))?;
    }
    // Ignore a missing file, because sled may remove old files at any time.
    unless_missing(File::open(path).and_then(|file| file.sync_all()))
}

fn remove(dir: &Path) -> io::Result<()> {
    unless_missing(fs::remove_dir_all(dir))
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl Summary {
    fn add(&mut self, framed: &[u8]) {
        self.records += 1;
        self.digest = self.digest.wrapping_add(format::stored_checksum(framed).unwrap_or_default().into());
    }

    /// Encodes the meta record as a checksummed frame that contains this summary, followed by `meta`.
    fn seal_with(self, meta: &[u8]) -> Vec<u8> {
        let payload = [&self.records.to_le_bytes()[..], &self.digest.to_le_bytes(), meta].concat();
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

fn get(tree: &Tree, path: &Path, key: &[u8], kind: Kind) -> Result<Option<Vec<u8>>, StoreError> {
    let Some(framed) = tree.get(key).map_err(|error| explain(path, "read", error))? else { return Ok(None) };
    let payload = format::open(kind, key, &framed).map_err(|error| damaged(path, key, error))?;
    Ok(Some(payload.to_vec()))
}

fn explain_open_error(path: &Path, error: sled::Error) -> StoreError {
    match &error {
        sled::Error::Io(source) if source.kind() == io::ErrorKind::WouldBlock => {
            StoreError::Locked { path: path.to_owned() }
        }
        // sled 0.34 reports a failure to lock its file only through the text of the error.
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

/// The error for damage in the value of `key`.
fn damaged(path: &Path, key: &[u8], found: impl fmt::Display) -> StoreError {
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    StoreError::damaged(path, format_args!("key {hex}"), found)
}

#[cfg(test)]
mod tests;
