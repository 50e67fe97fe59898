//! The databases of opens in a CTDB cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use shim_protocol::{CtdbFlags, proc_stat};

use super::{RecordStore, StoreError, Table};
use crate::ctdb::{Connection, CtdbError, DatabaseId, RecordHeader};
use crate::placing::{Decide, Edit};
use crate::records::ServerId;
use crate::tdb::{LibtdbError, OpenFlags, RawRecord, Tdb, TdbFile};

/// Gives access to CTDB's databases of opens from this node. While a CTDB recovery is in progress, a request
/// blocks if it asks for a record that is on another node.
///
/// # What must stay true
///
/// - A record is changed only while its hash chain is locked. The record's header is read under that lock,
///   and must name this node as master. It is not enough that the record has just been migrated to this node:
///   it may have migrated away again, and a recovery gives every record a new master.
/// - When a new value is written, the record keeps its existing CTDB header.
/// - A record that Samba keeps on disk is not changed.
/// - A record is deleted by storing its header without a value. ctdbd removes the record when no node needs
///   it any more.
pub struct ClusterStore {
    connection: Connection,
    /// For each database, its CTDB id and this node's copy of its file.
    databases: [LocalCopy; 4],
    lock_timeout: Duration,
}

struct LocalCopy {
    id: DatabaseId,
    file: TdbFile,
}

impl ClusterStore {
    /// Opens CTDB's databases through the ctdbd at `socket`.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if ctdbd or libtdb fails, or a database is missing or not volatile.
    pub fn open(libtdb: &Tdb, socket: &Path, lock_timeout: Duration) -> Result<Self, StoreError> {
        let mut connection = Connection::open(socket, lock_timeout)?;
        // Look the databases up instead of attaching them, because ctdbd refuses to attach during a recovery
        // and for one second after it.
        let found = connection.find_databases(&Table::ALL.map(Table::name))?;
        let databases = Table::try_map(|table| {
            let name = table.name();
            let no_such = || CtdbError::NoSuchDatabase { name: name.to_owned() };
            let id = *found.get(name).ok_or_else(no_such)?;
            let flags = connection.open_flags(id)?;
            let flags = OpenFlags::of_ctdbd(flags)
                .ok_or_else(|| CtdbError::NotVolatile { name: name.to_owned(), flags })?;
            let file = TdbFile::open_with(libtdb, &connection.database_path(id)?, flags)?;
            Ok::<_, StoreError>(LocalCopy { id, file })
        })?;
        Ok(Self { connection, databases, lock_timeout })
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.lock_timeout
    }

    fn id(&self, table: Table) -> DatabaseId {
        self.databases[table as usize].id
    }

    fn file(&mut self, table: Table) -> &mut TdbFile {
        &mut self.databases[table as usize].file
    }

    /// Reads this node's copy of `table`, and returns each record for which `is_wanted` accepts the CTDB
    /// header. The returned values do not include the header.
    fn values(
        &mut self,
        table: Table,
        is_wanted: impl Fn(RecordHeader) -> bool,
    ) -> Result<Vec<RawRecord>, StoreError> {
        let values = self.file(table).records()?.into_iter().filter_map(|RawRecord { key, value }| {
            let (header, value) = RecordHeader::split(&value)?;
            Some(RawRecord { key, value: value.filter(|_| is_wanted(header))?.to_vec() })
        });
        Ok(values.collect())
    }

    /// The record's value. Returns `None` if this node is not its master, `Some(None)` if the record is
    /// empty.
    fn fetch_here(&mut self, table: Table, key: &[u8]) -> Result<Option<Option<Vec<u8>>>, LibtdbError> {
        let stored = self.file(table).fetch(key)?;
        let here = self.connection.pnn();
        let split = stored.as_deref().and_then(RecordHeader::split);
        Ok(split.filter(|(header, _)| header.master() == here).map(|(_, value)| value.map(<[u8]>::to_vec)))
    }

    /// Edits a record of which this node is the master. Returns false, and changes nothing, if the record has
    /// to be migrated first.
    fn edit_here(
        &mut self,
        table: Table,
        key: &[u8],
        deadline: Instant,
        decide: &mut Decide<'_>,
    ) -> Result<bool, StoreError> {
        let connection = &mut self.connection;
        let LocalCopy { id, file } = &mut self.databases[table as usize];
        let mut record = match file.lock_chain(key, deadline.saturating_duration_since(Instant::now())) {
            // The lock may have timed out because of a recovery, which locks all records at once.
            Err(LibtdbError::ChainLockTimeout { .. }) if connection.is_recovering()? => {
                return Err(CtdbError::Recovering.into());
            }
            locked => locked?,
        };
        let stored = record.fetch()?;
        let split = stored.as_deref().and_then(RecordHeader::split);
        let Some((header, value)) = split.filter(|(header, _)| header.is_writable_by(connection.pnn()))
        else {
            return Ok(false);
        };
        if header.is_on_disk() {
            return Err(CtdbError::OnDisk { name: table.name().to_owned() }.into());
        }
        match decide(value) {
            Edit::Keep => {}
            Edit::Delete if value.is_none() => {}
            Edit::Delete => {
                record.store(header.as_bytes())?;
                // Unlock the chain first, because no request may be sent to ctdbd while a chain is locked.
                drop(record);
                connection.schedule_for_deletion(*id, key, &header)?;
            }
            Edit::Store(value) => record.store(&[header.as_bytes(), &value].concat())?,
        }
        Ok(true)
    }
}

impl RecordStore for ClusterStore {
    /// Reads a record. If another node is the record's master, this first brings the record, or a read-only
    /// copy of it, to this node.
    fn fetch(&mut self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let id = self.id(table);
        let deadline = self.deadline();
        match self.fetch_here(table, key)? {
            Some(value) => Ok(value),
            None => Ok(self.connection.fetch(id, key, deadline)?),
        }
    }

    fn prefetch(&mut self, records: &[(Table, Vec<u8>)]) -> Result<(), StoreError> {
        let mut elsewhere = Vec::new();
        for (table, key) in records {
            if self.fetch_here(*table, key)?.is_none() {
                elsewhere.push((self.id(*table), key.as_slice()));
            }
        }
        let deadline = self.deadline();
        Ok(self.connection.migrate(elsewhere, deadline)?)
    }

    /// Edits a record, after migrating it to this node if necessary. `decide` runs while the record is
    /// locked, so it must not block.
    fn edit(&mut self, table: Table, key: &[u8], decide: &mut Decide<'_>) -> Result<(), StoreError> {
        let id = self.id(table);
        let deadline = self.deadline();
        while !self.edit_here(table, key, deadline, decide)? {
            if Instant::now() >= deadline {
                return Err(CtdbError::Elsewhere { name: table.name().to_owned() }.into());
            }
            self.connection.migrate([(id, key)], deadline)?;
        }
        Ok(())
    }

    /// Returns the records whose master is this node. Read-only copies are included, because they are current
    /// and may have no master.
    fn records(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError> {
        let here = self.connection.pnn();
        self.values(table, |header| header.master() == here || header.flags().has(CtdbFlags::IS_READABLE))
    }

    fn copies(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError> {
        self.values(table, |_| true)
    }

    /// Asks ctdbd whether a process is alive. For a local process the kernel is asked first, because ctdbd
    /// may not have noticed the exit yet.
    fn is_alive(&mut self, process: ServerId) -> Result<bool, StoreError> {
        if process.vnn == self.connection.pnn().0 && !proc_stat::lives(process.pid) {
            return Ok(false);
        }
        Ok(self.connection.process_exists(process)?)
    }

    /// Returns true, because a CTDB recovery can bring back an older copy of a record.
    fn can_revert(&self) -> bool {
        true
    }
}
