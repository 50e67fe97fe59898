//! The databases of opens in a CTDB cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use frame::proc_stat;

use super::{RecordStore, StoreError, Table};
use crate::ctdb::{ClusterDatabase, Connection, CtdbError};
use crate::placing::Decide;
use crate::records::ServerId;
use crate::tdb::{RawRecord, Tdb};

/// The databases of opens, as this node of the cluster sees them.
pub(crate) struct ClusterStore {
    connection: Connection,
    databases: [ClusterDatabase; 4],
    lock_timeout: Duration,
}

impl ClusterStore {
    /// Opens CTDB's databases through the ctdbd at `socket`. The databases must exist.
    pub(crate) fn open(libtdb: &Tdb, socket: &Path, lock_timeout: Duration) -> Result<Self, StoreError> {
        let mut connection = Connection::open(socket, lock_timeout)?;
        // Look the databases up instead of attaching them, because ctdbd refuses to attach during a recovery
        // and for one second after it.
        let found = connection.find_databases(&Table::ALL.map(Table::name))?;
        let databases = Table::try_map(|table| {
            let name = table.name();
            let no_such = || CtdbError::NoSuchDatabase { name: name.to_owned() };
            let id = *found.get(name).ok_or_else(no_such)?;
            ClusterDatabase::open(libtdb, &mut connection, name, id)
        })?;
        Ok(Self { connection, databases, lock_timeout })
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.lock_timeout
    }
}

impl RecordStore for ClusterStore {
    fn fetch(&mut self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let deadline = self.deadline();
        self.databases[table as usize].fetch(&mut self.connection, key, deadline)
    }

    fn prefetch(&mut self, records: &[(Table, Vec<u8>)]) -> Result<(), StoreError> {
        let here = self.connection.pnn();
        let mut elsewhere = Vec::new();
        for (table, key) in records {
            let database = &mut self.databases[*table as usize];
            if !database.is_here(key, here)? {
                elsewhere.push((database.id(), key.as_slice()));
            }
        }
        let deadline = self.deadline();
        Ok(self.connection.migrate(elsewhere, deadline)?)
    }

    fn edit(&mut self, table: Table, key: &[u8], decide: &mut Decide<'_>) -> Result<(), StoreError> {
        let deadline = self.deadline();
        self.databases[table as usize].edit(&mut self.connection, key, deadline, decide)
    }

    fn records(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError> {
        Ok(self.databases[table as usize].records_here(self.connection.pnn())?)
    }

    fn copies(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError> {
        Ok(self.databases[table as usize].copies(|_| true)?)
    }

    /// ctdbd may not have noticed yet that a process of this node has ended, so the kernel is asked first.
    fn is_alive(&mut self, process: ServerId) -> Result<bool, StoreError> {
        if process.vnn == self.connection.pnn().0 && !proc_stat::lives(process.pid) {
            return Ok(false);
        }
        Ok(self.connection.process_exists(process)?)
    }

    /// A recovery can bring back an older copy.
    fn can_revert(&self) -> bool {
        true
    }
}
