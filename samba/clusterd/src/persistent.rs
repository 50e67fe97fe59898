//! This node's copies of the persistent databases, which Samba reads directly from their files.
//!
//! Each time `clusterd` starts, it builds new files from the replicated state, so a node that was offline
//! cannot bring back old data. The files are still synced to disk, because `holdfast quorum force` discards
//! the replicated state. The first member to join after that commits its own files as the *initial contents*
//! of the cluster's databases. That member is called the *origin* of the databases.
//!
//! If this node has files from before the databases were last initialised (that is, from an earlier origin),
//! they are kept as a backup. If they contain changes that the cluster lacks, the status reports that.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use proto::pb::storage::v1 as pb;
use rustix::process::{Pid, Signal, kill_process};
use samba::ctdb::{Pnn, RecordHeader};
use samba::tdb::{RawRecord, Tdb, TdbFile};
use shim_protocol::CtdbFlags;
use statedb::Instance;
use tracing::error;

use crate::Paths;
use crate::key::Key;

/// The key of the record that counts the transactions of a database.
const SEQUENCE_KEY: &[u8] = b"__db_sequence_number__\0";

/// The name of an internal database that records which data the cluster's databases were initialised from,
/// for example after `holdfast quorum force`. A node uses it to tell whether its old files have changes that
/// the cluster lacks.
///
/// The member that initialises the databases adds one record for each of its files. The key is the file's
/// origin (see the module's comment) and the database's name. The value is the file's sequence number.
pub(crate) const RESTORED: &str = "holdfast_restored.tdb";

/// The prefix of a directory name. If a local database file has changes that the cluster lacks, it is saved
/// in a directory with this prefix.
const NEWER: &str = "newer-";

/// Samba 4.25 keeps a backup of each persistent handle's volatile records, in a separate persistent database.
/// If `name` is the name of such a backup database, returns the name of the volatile database that it backs
/// up.
pub(crate) fn backed_up(name: &str) -> Option<String> {
    name.strip_suffix("_persistent.tdb").map(|stem| format!("{stem}.tdb"))
}

/// Some or all records of a database, without CTDB's headers. An empty value deletes a record.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) sequence: u64,
    pub(crate) records: Vec<RawRecord>,
}

impl Contents {
    /// Converts stored records: strips CTDB's headers, and extracts the record with the sequence number.
    pub(crate) fn of_stored(stored: Vec<RawRecord>) -> anyhow::Result<Self> {
        let mut contents = Self::default();
        for RawRecord { key, value } in stored {
            let value = value.get(shim_protocol::CTDB_HEADER_LEN..).context("a record has no CTDB header")?;
            match key == SEQUENCE_KEY {
                true => {
                    contents.sequence =
                        u64::from_ne_bytes(value.try_into().context("a sequence number is damaged")?)
                }
                false => contents.records.push(RawRecord { key, value: value.to_vec() }),
            }
        }
        Ok(contents)
    }

    /// The inverse of [`Self::of_stored`].
    pub(crate) fn stored(&self) -> Vec<RawRecord> {
        let header = RecordHeader::new(self.sequence, Pnn(0), CtdbFlags(0));
        let sequence = RawRecord { key: SEQUENCE_KEY.into(), value: self.sequence.to_ne_bytes().into() };
        let stored = |record: &RawRecord| RawRecord {
            key: record.key.clone(),
            value: [header.as_bytes(), &record.value].concat(),
        };
        self.records.iter().chain([&sequence]).map(stored).collect()
    }

    /// Reads a database file, and returns the database's name and contents. If the file name ends in a node
    /// number, as in `passdb.tdb.0`, the records are expected to have CTDB headers.
    pub(crate) fn read(libtdb: &Tdb, path: &Path) -> anyhow::Result<(String, Self)> {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let records = TdbFile::read_persistent(libtdb, path)?;
        let (name, mut contents) = match file.rsplit_once('.').filter(|(_, node)| node.parse::<u32>().is_ok())
        {
            Some((name, _)) => (name, Self::of_stored(records).with_context(|| path.display().to_string())?),
            None => (&*file, Self { sequence: 0, records }),
        };
        contents.records.retain(|record| !record.value.is_empty() && record.key != SEQUENCE_KEY);
        Ok((name.to_owned(), contents))
    }

    /// Decrypts `rows`, and skips any row that was not encrypted with the file servers' key. Such a row is
    /// not an error, because even a node without the key can commit a row. If it were an error, that node
    /// could keep `clusterd` from ever starting.
    fn open(database: &str, sequence: u64, rows: &[pb::SealedRow], key: &Key) -> Self {
        Self { sequence, records: rows.iter().filter_map(|row| key.open(database, &row.sealed)).collect() }
    }

    pub(crate) fn seal(&self, database: &str, key: &Key) -> statedb::Transaction {
        let rows = self.records.iter().map(|record| key.seal(database, record)).collect();
        statedb::Transaction { database: database.into(), sequence: self.sequence, id: rand::random(), rows }
    }
}

/// Reads the newest complete copy of each database. There are none before the first start.
pub(crate) fn read_current(libtdb: &Tdb, paths: &Paths) -> anyhow::Result<BTreeMap<String, Contents>> {
    let current = paths.current();
    let cannot_read = || format!("cannot read {}", current.display());
    if !current.try_exists().with_context(cannot_read)? {
        return Ok(BTreeMap::new());
    }
    let mut databases = BTreeMap::new();
    for file in fs::read_dir(&current).with_context(cannot_read)? {
        let file = file?;
        // Skip empty files. A crash can leave one behind, because a file is not synced until its first
        // transaction.
        if file.metadata()?.len() != 0 {
            databases.extend([Contents::read(libtdb, &file.path())?]);
        }
    }
    Ok(databases)
}

fn restored_key(directory: &Path, database: &str) -> Vec<u8> {
    format!("{}/{database}", directory.file_prefix().unwrap_or_default().display()).into()
}

/// Reads this node's copy of the persistent databases, so that the cluster's databases can be initialised
/// from it. In the result, the internal database [`RESTORED`] gets one added record for each database, which
/// holds that database's sequence number.
pub(crate) fn initial_contents(libtdb: &Tdb, paths: &Paths) -> anyhow::Result<BTreeMap<String, Contents>> {
    let mut databases = read_current(libtdb, paths)?;
    let current = paths.current().read_link().unwrap_or_default();
    let note = |(name, contents): (&String, &Contents)| RawRecord {
        key: restored_key(&current, name),
        value: contents.sequence.to_le_bytes().into(),
    };
    let notes = Vec::from_iter(databases.iter().map(note));
    databases.entry(RESTORED.to_owned()).or_default().records.extend(notes);
    databases.retain(|_, contents| !contents.records.is_empty());
    Ok(databases)
}

/// Saves each of this node's current database files that contains transactions unknown to the cluster. Call
/// this before the current files are replaced. `new` holds the cluster's databases, which have just been
/// written to `directory`.
pub(crate) fn keep_if_newer(
    libtdb: &Tdb,
    paths: &Paths,
    directory: &Path,
    new: &[Written],
) -> std::io::Result<()> {
    let Ok(current) = paths.current().read_link() else { return Ok(()) };
    let contents_of =
        |name: &str| new.iter().find(|written| written.database == name).map(|written| &written.contents);
    let included = |name: &str| {
        if current.file_prefix() == directory.file_prefix() {
            return Some(contents_of(name)?.sequence);
        }
        let note = contents_of(RESTORED)?
            .records
            .iter()
            .find(|record| record.key == restored_key(&current, name))?;
        Some(u64::from_le_bytes(*note.value.first_chunk()?))
    };
    let kept = paths.data_dir.join(format!("{NEWER}{}", current.display()));
    for file in fs::read_dir(paths.current()).into_iter().flatten().flatten() {
        // Skip a damaged file, because nothing could be restored from it.
        let Ok((name, contents)) = Contents::read(libtdb, &file.path()) else { continue };
        let link = kept.join(file.file_name());
        if name != RESTORED && contents.sequence > included(&name).unwrap_or(0) && !link.exists() {
            DirBuilder::new().recursive(true).mode(0o700).create(&kept)?;
            fs::hard_link(file.path(), link)?;
            File::open(&kept)?.sync_all()?;
        }
    }
    Ok(())
}

/// Returns the path of a directory in which [`keep_if_newer`] has saved database files, if there is one. Such
/// a directory stays until an administrator removes it.
pub(crate) fn newer_copy(paths: &Paths) -> Option<String> {
    let mut all = fs::read_dir(&paths.data_dir).ok()?.flatten();
    Some(
        all.find(|entry| entry.file_name().to_string_lossy().starts_with(NEWER))?
            .path()
            .display()
            .to_string(),
    )
}

/// The directory in which the `clusterd` instance `own` keeps its copy of the persistent databases. The name
/// begins with `origin`, the instance that initialised the cluster's databases.
pub(crate) fn directory(paths: &Paths, origin: Instance, own: Instance) -> PathBuf {
    let [origin, own] = [origin, own].map(|instance| u128::from_le_bytes(instance.0) as u64);
    paths.data_dir.join(format!("{origin:016x}.{own:016x}"))
}

/// Creates a [`directory`], and removes the incomplete directories that earlier starts have left.
pub(crate) fn create(paths: &Paths, directory: &Path) -> std::io::Result<()> {
    remove_all_but_current(paths, directory)?;
    DirBuilder::new().mode(0o700).create(directory)
}

/// Takes the lock that keeps an import and `clusterd` from replacing the current copy at the same time.
/// Dropping the file releases the lock.
pub(crate) fn lock_current(paths: &Paths) -> std::io::Result<File> {
    let directory = File::open(&paths.data_dir)?;
    directory.lock().map(|()| directory)
}

/// Points the `current` link at the given [`directory`], which must be fully written. Then removes the other
/// directories of the same origin. (The origin is the first part of a directory's name, and identifies the
/// `clusterd` instance that initialised the databases.)
pub(crate) fn make_current(paths: &Paths, directory: &Path) -> std::io::Result<()> {
    statedb::store::directory::mark(&paths.data_dir)?;
    let link = directory.with_added_extension("link");
    symlink(directory.file_name().unwrap_or_default(), &link)?;
    fs::rename(link, paths.current())?;
    File::open(&paths.data_dir)?.sync_all()?;
    remove_all_but_current(paths, directory)
}

fn remove_all_but_current(paths: &Paths, directory: &Path) -> std::io::Result<()> {
    let current = paths.data_dir.join(paths.current().read_link().unwrap_or_default());
    for other in fs::read_dir(&paths.data_dir)? {
        let other = other?.path();
        if other != current && other.file_prefix() == directory.file_prefix() {
            fs::remove_dir_all(other)?;
        }
    }
    Ok(())
}

/// Kills the process that holds a file lock for which `clusterd` is waiting. For example, `net idmap dump`
/// keeps its lock for as long as its output is blocked.
pub(crate) fn kill_blocking_reader() {
    let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
    let own = std::process::id().to_string();
    // In `/proc/locks`, the line for a lock's holder is followed by a line with `->` for each waiter (see
    // proc_locks(5)). So remember the last holder while looking for our own pid among the waiters.
    let mut holder = None;
    for line in locks.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, "->", _, _, _, waiter, ..] => {
                if let Some(pid) = holder.filter(|pid| waiter == own && *pid > 0).and_then(Pid::from_raw) {
                    let result = kill_process(pid, Signal::KILL);
                    error!(?pid, ?result, "killing a process that keeps a persistent database locked");
                }
            }
            [_, _, _, _, pid, ..] => holder = pid.parse().ok(),
            _ => holder = None,
        }
    }
}

/// This node's file of a persistent database. No other program may write it.
pub(crate) struct LocalCopy {
    pub(crate) file: TdbFile,
    path: PathBuf,
    /// The file's inode and write time after this process last wrote to it. `None` once another program has
    /// changed the file.
    stamp: Option<Stamp>,
}

impl LocalCopy {
    pub(crate) fn new(file: TdbFile, path: PathBuf) -> Self {
        Self { file, stamp: stamp(&path), path }
    }

    /// Whether another program has written, replaced or removed the file.
    pub(crate) fn is_modified(&self) -> bool {
        self.stamp.is_none() || self.stamp != stamp(&self.path)
    }
}

/// The metadata that reveal a write to a file. The change time is left out, because a backup or SELinux
/// relabelling can update it without changing the contents.
#[derive(PartialEq, Eq)]
struct Stamp {
    inode: u64,
    write_time_seconds: i64,
    write_time_nanos: i64,
}

fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    Some(Stamp { inode: file.ino(), write_time_seconds: file.mtime(), write_time_nanos: file.mtime_nsec() })
}

/// A committed transaction that has yet to be written to this node's database file.
pub(crate) struct Write {
    pub(crate) file: Arc<Mutex<LocalCopy>>,
    pub(crate) transaction: pb::Transaction,
    pub(crate) replaces_all: bool,
}

/// A committed transaction that has been written to this node's database file.
pub(crate) struct Written {
    pub(crate) database: String,
    pub(crate) contents: Contents,
    /// How many rows could not be decrypted, and are not in the file.
    pub(crate) skipped: usize,
    pub(crate) replaces_all: bool,
}

impl Write {
    /// Writes the transaction to the database file. This blocks: it waits for other processes to finish
    /// reading the file, and then for the write to complete.
    pub(crate) fn run(self, key: &Key) -> anyhow::Result<Written> {
        let Self { file, transaction: pb::Transaction { database, sequence, rows, .. }, replaces_all } = self;
        let contents = Contents::open(&database, sequence, &rows, key);
        let skipped = rows.len() - contents.records.len();
        let mut stored = contents.stored();
        stored
            .iter_mut()
            .filter(|record| record.value.len() == shim_protocol::CTDB_HEADER_LEN)
            .for_each(|record| record.value.clear());
        let mut copy = file.lock().unwrap_or_else(PoisonError::into_inner);
        let was_modified = copy.is_modified();
        let committed = copy.file.commit(&stored, replaces_all);
        copy.stamp = stamp(&copy.path).filter(|_| !was_modified);
        committed.context("cannot write a persistent database; is its file system full?")?;
        Ok(Written { database, contents, skipped, replaces_all })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_cannot_be_decrypted_costs_no_other_row() {
        let [key, other] = [1, 2].map(|byte| Key::new(&[byte; Key::LEN]));
        let record = RawRecord { key: b"USER_ann".into(), value: b"hash".into() };
        let rows = [&other, &key, &other].map(|key| key.seal("passdb.tdb", &record).into());
        assert_eq!(Contents::open("passdb.tdb", 1, &rows, &key).records, [record]);
    }
}
