//! A volatile database of the cluster, as this node sees it.

use std::time::Instant;

use super::connection::{Connection, CtdbError};
use super::packet::{DatabaseId, Pnn};
use super::record::RecordHeader;
use crate::placing::{Decide, Edit};
use crate::record_store::StoreError;
use crate::tdb::{LibtdbError, OpenFlags, RawRecord, Tdb, TdbFile};

/// A volatile database of the cluster.
///
/// # What must stay true
///
/// - A record is changed only while its chain is locked, and only if its header, read under that lock, names
///   this node as master. A recent migration is not enough: the record may have migrated away again, and a
///   recovery gives every record a new master.
/// - A store keeps the record's existing header.
/// - A record that Samba keeps on disk is not changed.
/// - To delete a record, only its header is stored. ctdbd removes the record when no node needs it any more.
pub struct ClusterDatabase {
    name: String,
    id: DatabaseId,
    /// This node's copy.
    file: TdbFile,
}

impl ClusterDatabase {
    /// Opens this node's copy of an existing database. The name is for error messages.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if ctdbd or libtdb fails, or the database is not volatile.
    pub fn open(
        libtdb: &Tdb,
        connection: &mut Connection,
        name: &str,
        id: DatabaseId,
    ) -> Result<Self, StoreError> {
        let flags = connection.open_flags(id)?;
        let flags = OpenFlags::of_ctdbd(flags)
            .ok_or_else(|| CtdbError::NotVolatile { name: name.to_owned(), flags })?;
        let path = connection.database_path(id)?;
        Ok(Self { name: name.to_owned(), id, file: TdbFile::open_with(libtdb, &path, flags)? })
    }

    /// The id of the database in the cluster.
    #[must_use]
    pub fn id(&self) -> DatabaseId {
        self.id
    }

    /// Whether this node is the master of a record now.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails.
    pub fn is_here(&mut self, key: &[u8], here: Pnn) -> Result<bool, LibtdbError> {
        Ok(self.fetch_here(key, here)?.is_some())
    }

    /// Fetches a record's value. If another node has the record, it or a copy comes here. Blocks while a
    /// recovery is in progress.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if ctdbd or libtdb fails, or `deadline` passes.
    pub fn fetch(
        &mut self,
        connection: &mut Connection,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        match self.fetch_here(key, connection.pnn())? {
            Some(value) => Ok(value),
            None => Ok(connection.fetch(self.id, key, deadline)?),
        }
    }

    /// Migrates a record to this node, locks it, and applies the edit that `decide` returns. `decide` must
    /// not block. It is called exactly once on success, and at most once on error. This method blocks while a
    /// recovery is in progress.
    ///
    /// # Errors
    ///
    /// As for [`Self::fetch`]. Also [`CtdbError::Recovering`], [`CtdbError::OnDisk`], and
    /// [`CtdbError::Elsewhere`] if the record keeps migrating away.
    pub fn edit(
        &mut self,
        connection: &mut Connection,
        key: &[u8],
        deadline: Instant,
        decide: &mut Decide<'_>,
    ) -> Result<(), StoreError> {
        while !self.edit_here(connection, key, deadline, decide)? {
            if Instant::now() >= deadline {
                return Err(CtdbError::Elsewhere { name: self.name.clone() }.into());
            }
            connection.migrate([(self.id, key)], deadline)?;
        }
        Ok(())
    }

    /// The records whose master is this node, and its read-only copies, which may have no master.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails.
    pub fn records_here(&mut self, here: Pnn) -> Result<Vec<RawRecord>, LibtdbError> {
        self.copies(|header| header.master() == here || header.flags().has(frame::CtdbFlags::IS_READABLE))
    }

    /// The values in this node's file whose headers are wanted.
    pub(crate) fn copies(
        &mut self,
        is_wanted: impl Fn(RecordHeader) -> bool,
    ) -> Result<Vec<RawRecord>, LibtdbError> {
        let copies = self.file.records()?.into_iter().filter_map(|RawRecord { key, value }| {
            let (header, value) = RecordHeader::split(&value)?;
            Some(RawRecord { key, value: value.filter(|_| is_wanted(header))?.to_vec() })
        });
        Ok(copies.collect())
    }

    /// The record's value. `None` if this node is not its master, `Some(None)` if the record is empty.
    fn fetch_here(&mut self, key: &[u8], here: Pnn) -> Result<Option<Option<Vec<u8>>>, LibtdbError> {
        let stored = self.file.fetch(key)?;
        let split = stored.as_deref().and_then(RecordHeader::split);
        Ok(split.filter(|(header, _)| header.master() == here).map(|(_, value)| value.map(<[u8]>::to_vec)))
    }

    /// Returns false, and changes nothing, if the record has to be migrated first.
    fn edit_here(
        &mut self,
        connection: &mut Connection,
        key: &[u8],
        deadline: Instant,
        decide: &mut Decide<'_>,
    ) -> Result<bool, StoreError> {
        let mut record = match self.file.lock_chain(key, deadline.saturating_duration_since(Instant::now())) {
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
            return Err(CtdbError::OnDisk { name: self.name.clone() }.into());
        }
        match decide(value) {
            Edit::Keep => {}
            Edit::Delete if value.is_none() => {}
            Edit::Delete => {
                record.store(header.as_bytes())?;
                // No request is sent while the chain is locked.
                drop(record);
                connection.schedule_for_deletion(self.id, key, &header)?;
            }
            Edit::Store(value) => record.store(&[header.as_bytes(), &value].concat())?,
        }
        Ok(true)
    }
}
