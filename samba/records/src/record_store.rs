//! Reads and edits the records of Samba's databases of opens, one record at a time.
//!
//! There are two kinds: the databases of a single smbd ([`PlainStore`]) and those of a CTDB cluster
//! ([`ClusterStore`]). The placing of orphans does not depend on the kind.
//!
//! # What must stay true
//!
//! - At most one hash chain of the databases is locked at a time.
//! - While a chain is locked, no request is sent to another process. The code that decides how to edit a
//!   record must therefore rely on cached information.

mod cluster;

use std::path::{Path, PathBuf};
use std::time::Duration;

use shim_protocol::Database;
use shim_protocol::proc_stat;
use thiserror::Error;

pub use self::cluster::ClusterStore;
use crate::ctdb::CtdbError;
use crate::placing::{Decide, Edit};
use crate::records::ServerId;
use crate::tdb::{LibtdbError, RawRecord, Tdb, TdbFile};

/// One of the four Samba databases that hold the records of opens. Each discriminant is the index of that
/// variant in `Table::ALL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Database` describes them")]
pub enum Table {
    OpenGlobal = 0,
    Locking = 1,
    Leases = 2,
    Brlock = 3,
}

impl From<Table> for Database {
    fn from(table: Table) -> Self {
        match table {
            Table::OpenGlobal => Self::OpenGlobal,
            Table::Locking => Self::Locking,
            Table::Leases => Self::Leases,
            Table::Brlock => Self::Brlock,
        }
    }
}

impl Table {
    /// All databases, in the order of their discriminants.
    pub const ALL: [Self; 4] = [Self::OpenGlobal, Self::Locking, Self::Leases, Self::Brlock];

    /// The database's name, which is also the name of its file.
    #[must_use]
    pub fn name(self) -> &'static str {
        Database::from(self).file_name()
    }

    /// Calls `each` for all databases, in the order of [`Table::ALL`].
    pub(crate) fn try_map<T, E>(mut each: impl FnMut(Self) -> Result<T, E>) -> Result<[T; 4], E> {
        Ok([each(Self::OpenGlobal)?, each(Self::Locking)?, each(Self::Leases)?, each(Self::Brlock)?])
    }
}

/// The records of a running smbd's opens, in either kind of database.
#[allow(clippy::missing_errors_doc, reason = "each fails if the database does")]
pub trait RecordStore: Send {
    /// The current value of a record.
    fn fetch(&mut self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;

    /// Migrates `records` to this node, because the caller will edit them soon. This is only an optimisation.
    fn prefetch(&mut self, records: &[(Table, Vec<u8>)]) -> Result<(), StoreError>;

    /// Locks a record and applies the edit that `decide` returns. `decide` is called exactly once on success,
    /// and at most once on error.
    fn edit(&mut self, table: Table, key: &[u8], decide: &mut Decide<'_>) -> Result<(), StoreError>;

    /// Returns every record in `table` whose current value is stored on this node.
    fn records(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError>;

    /// Like [`Self::records`], but includes outdated copies. Such a copy can become current if the record's
    /// master dies.
    fn copies(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError> {
        self.records(table)
    }

    /// Whether the Samba process with this server id is still running.
    fn is_alive(&mut self, process: ServerId) -> Result<bool, StoreError>;

    /// Whether a record of this `RecordStore` can go back to an older value, as it can in a CTDB recovery.
    fn can_revert(&self) -> bool;
}

/// The free space, in bytes, that must remain in Samba's lock directory after orphans are placed. smbd needs
/// this space when clients reclaim their opens.
const RESERVED_FOR_SMBD: u64 = 1 << 20;

/// The databases of a single smbd.
pub(crate) struct PlainStore {
    files: [TdbFile; 4],
    lock_directory: PathBuf,
    lock_timeout: Duration,
}

impl PlainStore {
    /// Opens the databases in Samba's `lock directory`.
    pub(crate) fn open(
        libtdb: &Tdb,
        lock_directory: &Path,
        lock_timeout: Duration,
    ) -> Result<Self, StoreError> {
        let files = Table::try_map(|table| TdbFile::open(libtdb, lock_directory, table.into()))?;
        Ok(Self { files, lock_directory: lock_directory.to_owned(), lock_timeout })
    }

    /// Checks for free space, because on a full disk libtdb misleadingly reports a missing record.
    fn check_room(lock_directory: &Path) -> Result<(), StoreError> {
        match rustix::fs::statvfs(lock_directory) {
            Ok(found) if found.f_bavail.saturating_mul(found.f_frsize) < RESERVED_FOR_SMBD => {
                Err(StoreError::Full { lock_directory: lock_directory.to_owned() })
            }
            // Either there is enough free space, or `statvfs` has failed. In both cases, let the write go
            // ahead.
            _ => Ok(()),
        }
    }
}

impl RecordStore for PlainStore {
    fn fetch(&mut self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        // Lock the chain first, with a timeout. A plain fetch would block indefinitely while smbd holds the
        // lock.
        let Self { files, lock_timeout, .. } = self;
        Ok(files[table as usize].lock_chain(key, *lock_timeout)?.fetch()?)
    }

    fn prefetch(&mut self, _records: &[(Table, Vec<u8>)]) -> Result<(), StoreError> {
        Ok(())
    }

    fn edit(&mut self, table: Table, key: &[u8], decide: &mut Decide<'_>) -> Result<(), StoreError> {
        let Self { files, lock_directory, lock_timeout } = self;
        let mut record = files[table as usize].lock_chain(key, *lock_timeout)?;
        let before = record.fetch()?;
        match decide(before.as_deref()) {
            Edit::Keep => {}
            Edit::Store(value) if before.is_none_or(|before| before.len() < value.len()) => {
                Self::check_room(lock_directory)?;
                record.store(&value)?;
            }
            Edit::Store(value) => record.store(&value)?,
            Edit::Delete => record.delete()?,
        }
        Ok(())
    }

    fn records(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError> {
        Ok(self.files[table as usize].records()?)
    }

    fn is_alive(&mut self, process: ServerId) -> Result<bool, StoreError> {
        Ok(proc_stat::lives(process.pid))
    }

    fn can_revert(&self) -> bool {
        false
    }
}

/// The databases cannot be used.
#[derive(Clone, Debug, Error)]
pub enum StoreError {
    /// libtdb has failed.
    #[error("the databases of the local smbd cannot be used")]
    Tdb(#[from] LibtdbError),
    /// There is too little free space.
    #[error("the disk is full: less than 1 MiB is left in {}, Samba's lock directory", lock_directory.display())]
    Full {
        /// The full directory.
        lock_directory: PathBuf,
    },
    /// CTDB has failed.
    #[error("cannot access CTDB's databases")]
    Ctdb(#[from] CtdbError),
}

impl StoreError {
    /// Whether the error concerns only one record. Any other error would occur again for every further
    /// record, and each attempt would take just as long to fail.
    pub(crate) fn is_about_one_record(&self) -> bool {
        match self {
            Self::Tdb(_) | Self::Full { .. } => true,
            Self::Ctdb(error) => matches!(error, CtdbError::OnDisk { .. } | CtdbError::Elsewhere { .. }),
        }
    }
}
