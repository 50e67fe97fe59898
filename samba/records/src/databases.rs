//! Edits the databases of the local smbd, to place and remove orphans. An orphan is a disconnected open that
//! no live SMB server holds. To *place* it means to write its records into these databases.
//!
//! # What must stay true
//!
//! - An orphan's own record (in `smbXsrv_open_global.tdb`) is stored last and deleted first. So if it exists,
//!   all other records of the orphan exist, too.
//! - If a share-mode entry refers to a lease, the entry is stored after the lease's record, and deleted
//!   before that record. smbd panics if it finds an entry whose lease record is missing.
//! - Before an orphan is placed, it is checked for conflicts with the file's other opens. It is placed only
//!   if there is no conflict, and only if the file's records have not changed since that check.
//! - At most one chain is locked at a time, so no lock order is needed. No request is sent to another process
//!   while a chain is locked.
//! - The databases may be open only at certain times, which are described in [`crate::tdb`].

mod place;

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use statedb::{ClientGuid, DurableFileId, FileKey, LeaseId, LeaseKey, LeaseState};
use thiserror::Error;

use crate::Layout;
use crate::image::OpenImage;
use crate::placing::{self, Edit, EditError, EntryRemoval, LiveHolders, Removed, Traces};
use crate::record_store::PlainStore;
pub use crate::record_store::{ClusterStore, RecordStore, StoreError, Table};
use crate::records::{
    BrlockEntry, Holder, LeaseRecord, LockingRecord, OpenGlobal, RecordError, ServerId, ShareModes,
    UnixMicros, file_key, lease_record_key, open_global_key, open_of_key,
};
use crate::tdb::{RawRecord, Tdb};

/// How long to wait before a retry if another process is changing a share-mode record.
const LOCKED_POLL: Duration = Duration::from_millis(2);

/// The location of an smbd's databases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In files that only this smbd uses.
    Plain {
        /// Samba's `lock directory`.
        lock_directory: PathBuf,
    },
    /// In a CTDB cluster (`clustering = yes`).
    Clustered {
        /// Samba's `ctdbd socket`.
        socket: PathBuf,
    },
}

/// An orphan: a disconnected open that no live SMB server holds.
#[derive(Clone, Copy, Debug)]
pub struct Orphan<'a> {
    /// The open.
    pub image: &'a OpenImage,
    /// The disconnect time to write into the record. Samba's tools display it, but it does not affect when
    /// the open expires.
    pub disconnected_at: SystemTime,
}

/// The access rights to a file's contents: `FILE_READ_DATA`, `FILE_WRITE_DATA`, `FILE_APPEND_DATA` and
/// `FILE_EXECUTE`.
const CONTENT: u32 = 0x27;

/// A non-durable open. smbd closes it when its client's connection ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NonDurableOpen {
    /// The user's SID.
    pub user: String,
    /// The file on this machine.
    pub path: PathBuf,
    /// The process that holds the open, and the time of the CREATE request. Together they identify the open.
    pub made_by: (ServerId, UnixMicros),
}

impl NonDurableOpen {
    /// Whether one of these processes holds the open.
    #[must_use]
    pub fn is_of_any(&self, processes: &std::collections::BTreeSet<u32>) -> bool {
        u32::try_from(self.made_by.0.pid).is_ok_and(|pid| processes.contains(&pid))
    }

    /// When the open was made, by the clock of this machine.
    #[must_use]
    pub fn made_at(&self) -> SystemTime {
        let (_, UnixMicros { seconds, micros }) = self.made_by;
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(micros.into())
    }
}

/// Gives access to the databases in which a running smbd keeps its opens.
pub struct LocalDatabases {
    layout: Layout,
    store: Box<dyn RecordStore>,
    /// How long to wait for the lock of one record.
    lock_timeout: Duration,
    /// Caches whether the processes named in records are alive.
    alive: HashMap<ServerId, bool>,
    /// Caches lease states while orphans are placed. `None` for a lease without a record.
    leases: HashMap<(ClientGuid, LeaseKey), Option<LeaseState>>,
    is_known: IsKnown,
    may_exist: MayExist,
}

/// A predicate that tells whether the open with the given id is in the cluster's replicated state.
type IsKnown = Arc<dyn Fn(DurableFileId) -> bool + Send + Sync>;

/// A predicate that tells whether an open may still exist although it is not in the cluster's replicated
/// state. Its arguments are the open's id and the path of the open's share.
type MayExist = Arc<dyn Fn(DurableFileId, &str) -> bool + Send + Sync>;

impl LocalDatabases {
    /// Opens the databases.
    ///
    /// `lock_timeout` limits how long a method waits for one record. Under CTDB, that includes any wait for a
    /// recovery to end. The methods block, so do not call them on a thread that answers the shim's requests.
    /// That could deadlock: a method may wait for a record that smbd has locked, while smbd waits for the
    /// sidecar's reply.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if no smbd (in a cluster: no ctdbd) has the databases open, or they cannot be opened.
    pub fn open(
        libtdb: &Tdb,
        location: &Location,
        layout: Layout,
        lock_timeout: Duration,
    ) -> Result<Self, StoreError> {
        let store: Box<dyn RecordStore> = match location {
            Location::Plain { lock_directory } => {
                Box::new(PlainStore::open(libtdb, lock_directory, lock_timeout)?)
            }
            Location::Clustered { socket } => Box::new(ClusterStore::open(libtdb, socket, lock_timeout)?),
        };
        Ok(Self::of(store, layout, lock_timeout))
    }

    /// Like [`Self::open`], for databases that are already open.
    #[must_use]
    pub fn of(store: Box<dyn RecordStore>, layout: Layout, lock_timeout: Duration) -> Self {
        Self {
            layout,
            store,
            lock_timeout,
            alive: HashMap::new(),
            leases: HashMap::new(),
            is_known: Arc::new(|_| true),
            may_exist: Arc::new(|_, _| false),
        }
    }

    /// Sets the two predicates that decide whether the records of a disconnected open are stale (see
    /// [`placing::LiveHolders`]). `is_known` tells whether the open is in the cluster's replicated state.
    /// `may_exist` receives the open's id and share path, and tells whether the open may still exist even
    /// though it is not in that state. The open is stale if both return false. Unless this method is called,
    /// no disconnected open counts as stale.
    #[must_use]
    pub fn with_known_opens(
        self,
        is_known: impl Fn(DurableFileId) -> bool + Send + Sync + 'static,
        may_exist: impl Fn(DurableFileId, &str) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self { is_known: Arc::new(is_known), may_exist: Arc::new(may_exist), ..self }
    }

    /// The layout of the records. The image of an orphan must have this layout to be placed here.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Reads an open's record from `smbXsrv_open_global.tdb`, fetching it from another CTDB node if
    /// necessary.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be read, [`PlaceError::Record`] if a record is damaged.
    pub fn open_global(&mut self, id: DurableFileId) -> Result<Option<OpenGlobal>, PlaceError> {
        let value = self.store.fetch(Table::OpenGlobal, &open_global_key(id))?;
        Ok(value.map(|value| OpenGlobal::decode(self.layout, &value)).transpose()?)
    }

    /// Lists the disconnected durable opens, except for persistent handles. The result contains both the
    /// orphans that the sidecar has placed and the opens that smbd itself has disconnected. In a CTDB
    /// cluster, it contains only the opens whose records are on this node.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be read, [`PlaceError::Record`] if a record is damaged.
    pub fn disconnected_opens(&mut self) -> Result<Vec<OpenGlobal>, PlaceError> {
        let mut opens = self.opens()?;
        opens.retain(|open| open.durable && !open.persistent && open.holder() == Holder::Disconnected);
        Ok(opens)
    }

    /// The durable opens that are held by an smbd process, whether that process is alive or dead.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be read, [`PlaceError::Record`] if a record is damaged.
    pub fn connected_opens(&mut self) -> Result<Vec<OpenGlobal>, PlaceError> {
        let mut opens = self.opens()?;
        opens.retain(|open| open.durable && open.holder() != Holder::Disconnected);
        Ok(opens)
    }

    /// The opens whose records are on this node.
    fn opens(&mut self) -> Result<Vec<OpenGlobal>, PlaceError> {
        let records = self.store.records(Table::OpenGlobal)?;
        let of_opens = records.iter().filter(|record| open_of_key(&record.key).is_some());
        of_opens.map(|record| Ok(OpenGlobal::decode(self.layout, &record.value)?)).collect()
    }

    /// Lists the non-durable opens that a client would miss if they were lost. Two kinds of open are left
    /// out, because clients reopen them transparently. One kind has no access to the file's data. The other
    /// kind is an open of a directory, provided that the records show it to be a directory.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be read, [`PlaceError::Record`] if a record is damaged.
    pub fn non_durable_opens(&mut self) -> Result<Vec<NonDurableOpen>, PlaceError> {
        let opens = self.opens()?.into_iter().filter(|open| !open.durable);
        let users: HashMap<_, _> =
            opens.map(|open| ((open.server_id, open.open_time.to_unix_micros()), open.open_owner)).collect();
        let mut found = Vec::new();
        for RawRecord { value, .. } in self.store.records(Table::Locking)? {
            let record = LockingRecord::decode(self.layout, &value)?;
            let Some(ShareModes { data: Some(data), entries }) = record.share_modes() else { continue };
            let name = data.base_name.as_deref().unwrap_or_default();
            // Skip directories. Before Samba 4.23, a directory can be recognised because its record has no
            // write time. From 4.23 on, no record has a write time, so the only directory that can be
            // recognised is the share's root (`.`).
            if name == "." || (self.layout.delays_write_time && data.old_write_time.0 == 0) {
                continue;
            }
            let path = Path::new(data.service_path.as_deref().unwrap_or_default()).join(name);
            for entry in entries.iter().filter(|entry| entry.access_mask.0 & CONTENT != 0) {
                let made_by = (entry.server_id, entry.time);
                if let Some(user) = users.get(&made_by)
                    && self.store.is_alive(entry.server_id)?
                {
                    found.push(NonDurableOpen { user: user.to_string(), path: path.clone(), made_by });
                }
            }
        }
        Ok(found)
    }

    /// Whether a living process has an open of `file` that another open could conflict with.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be read, [`PlaceError::Record`] if the record is damaged.
    pub fn is_open(&mut self, file: FileKey) -> Result<bool, PlaceError> {
        const DELETE: u32 = 0x1_0000;

        let value = self.store.fetch(Table::Locking, &file_key(file))?.unwrap_or_default();
        let record = LockingRecord::decode(self.layout, &value)?;
        let entries = record.share_modes().into_iter().flat_map(|modes| &modes.entries);
        for entry in entries.filter(|entry| entry.access_mask.0 & (CONTENT | DELETE) != 0) {
            if self.store.is_alive(entry.server_id)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `attempt`, and retries if it fails because another process has locked or changed a file's
    /// records. Gives up after `lock_timeout`.
    fn retry_while_changed<R>(
        &mut self,
        attempt: impl Fn(&mut Self) -> Result<R, PlaceError>,
    ) -> Result<R, PlaceError> {
        let deadline = Instant::now() + self.lock_timeout;
        loop {
            match attempt(self) {
                Err(PlaceError::Changed { .. } | PlaceError::Edit(EditError::Locked { .. }))
                    if Instant::now() < deadline =>
                {
                    thread::sleep(LOCKED_POLL);
                }
                result => return result,
            }
        }
    }

    /// Removes stale share-mode entries and byte-range locks from the records of `file`. An entry or a lock
    /// is stale if it belongs to a dead process. It is also stale if it belongs to a disconnected open that
    /// no longer exists according to `existing_opens`.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be used, [`PlaceError::Record`] if a record is damaged,
    /// [`PlaceError::Edit`] if a live process keeps the share modes locked.
    pub fn remove_stale_entries(&mut self, file: FileKey) -> Result<(), PlaceError> {
        let layout = self.layout;
        let key = file_key(file);
        let mut disconnected = match self.store.fetch(Table::Locking, &key)? {
            Some(value) => disconnected_in_entries(&LockingRecord::decode(layout, &value)?),
            None => Vec::new(),
        };
        let locks = self.store.fetch(Table::Brlock, &key)?.unwrap_or_default();
        disconnected.extend(disconnected_in_locks(&BrlockEntry::decode_all(layout, &locks)?));
        let is_known = self.existing_opens(disconnected)?;
        self.remove_entries(file, |local, is_alive| {
            LiveHolders { is_alive, is_known: &is_known }.remove_stale_entries(local, file)
        })?;
        self.edit_locks(&key, |local, is_alive| {
            LiveHolders { is_alive, is_known: &is_known }.remove_stale_locks(local)
        })
    }

    /// Returns a predicate that says whether a disconnected open still exists. An open exists if it is in the
    /// cluster's replicated state, or if `may_exist` returns true for it. A record in Samba's database does
    /// not prove that the open exists, for two reasons. First, the cluster closes some opens at the moment of
    /// their disconnect, but smbd keeps their records. Second, a CTDB recovery can bring back the records of
    /// closed opens.
    ///
    /// Only the opens listed in `disconnected` are examined. If the predicate is asked about any other open,
    /// that open must have been disconnected after the caller read the records. The predicate returns true
    /// for it.
    fn existing_opens(
        &mut self,
        disconnected: Vec<DurableFileId>,
    ) -> Result<impl Fn(DurableFileId) -> bool + use<>, PlaceError> {
        let is_known = Arc::clone(&self.is_known);
        let mut gone = BTreeSet::from_iter(disconnected.iter().copied());
        for id in disconnected {
            if is_known(id) {
                continue;
            }
            let cookie = self.open_global(id)?.and_then(|open| open.backend_cookie);
            if cookie.is_some_and(|cookie| (self.may_exist)(id, &cookie.service_path)) {
                gone.remove(&id);
            }
        }
        Ok(move |id| is_known(id) || !gone.contains(&id))
    }

    /// Removes stale byte-range locks from all lock records on this node. A lock is stale if its process is
    /// dead, or if it belongs to a disconnected open that has ended. smbd never removes stale locks itself.
    /// As long as they exist, smbd refuses oplocks, locks and reconnects for the file, and even for a new
    /// file that reuses the inode.
    ///
    /// If a record cannot be read or locked, this skips it, processes the other records, and then returns an
    /// error. If several errors occur, an error that may be temporary takes precedence over an error about a
    /// damaged record.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be used, [`PlaceError::Record`] if a record is damaged.
    pub fn remove_stale_locks(&mut self) -> Result<(), PlaceError> {
        self.alive.retain(|_, alive| !*alive);
        let mut all = Ok(());
        let records = self.store.copies(Table::Brlock)?.into_iter();
        for record in records.filter(|record| record.key != crate::ctdb::MIGRATION_MARKER) {
            match self.remove_stale_locks_from(&record) {
                Err(error @ PlaceError::Record(_)) => all = all.and(Err(error)),
                Err(PlaceError::Store(error)) if error.is_about_one_record() => all = Err(error.into()),
                done => done?,
            }
        }
        all
    }

    fn remove_stale_locks_from(&mut self, record: &RawRecord) -> Result<(), PlaceError> {
        let locks = BrlockEntry::decode_all(self.layout, &record.value)?;
        let is_known = self.existing_opens(disconnected_in_locks(&locks))?;
        if self.decide(|is_alive| LiveHolders { is_alive, is_known: &is_known }.remove_stale_locks(&locks))?
            == Edit::Keep
        {
            return Ok(());
        }
        self.edit_locks(&record.key, |local, is_alive| {
            LiveHolders { is_alive, is_known: &is_known }.remove_stale_locks(local)
        })
    }

    /// Removes an orphan that has expired or was reclaimed through another node.
    ///
    /// Changes nothing if a client has reclaimed it here. Idempotent.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be used, [`PlaceError::Record`] if a record is damaged,
    /// [`PlaceError::Edit`] if a live process keeps the share modes locked.
    pub fn remove(&mut self, id: DurableFileId, file: FileKey) -> Result<Removed, PlaceError> {
        self.alive.retain(|_, alive| !*alive);
        let layout = self.layout;
        let (removed, traces) = self.edit(Table::OpenGlobal, &open_global_key(id), |local, is_alive| {
            let local = local.map(|value| OpenGlobal::decode(layout, value)).transpose()?;
            let (edit, removed) = placing::remove_open_global(local.as_ref(), is_alive);
            let traces = Traces::of_record(id, local.as_ref());
            Ok((edit.map(|open| open.encode(layout)), (removed, traces)))
        })?;
        if removed != Removed::Claimed {
            self.remove_shared(file, traces)?;
        }
        Ok(removed)
    }

    /// Removes an open's share-mode entry, lease and byte-range locks. These are stored in records that other
    /// opens use too, so only this open's part of each record is removed.
    fn remove_shared(&mut self, file: FileKey, traces: Traces) -> Result<(), PlaceError> {
        self.remove_entries(file, |local, _| placing::remove_entry(local, file, traces))?;
        self.edit_locks(&file_key(file), |local, _| placing::remove_byte_range_locks(local, &[traces]))
    }

    /// Changes the byte-range locks of a file.
    fn edit_locks(
        &mut self,
        key: &[u8],
        decide: impl Fn(&[BrlockEntry], IsAlive<'_>) -> Edit<Vec<BrlockEntry>>,
    ) -> Result<(), PlaceError> {
        let layout = self.layout;
        self.edit(Table::Brlock, key, |local, is_alive| {
            let local = BrlockEntry::decode_all(layout, local.unwrap_or_default())?;
            Ok((decide(&local, is_alive).map(|locks| BrlockEntry::encode_all(layout, &locks)), ()))
        })
    }

    /// Removes the entries that `decide` selects from the share modes of `file`. If that removes the file's
    /// last open under a lease, also removes `file` from that lease's record.
    fn remove_entries(
        &mut self,
        file: FileKey,
        decide: impl Fn(Option<LockingRecord>, IsAlive<'_>) -> Result<EntryRemoval, EditError>,
    ) -> Result<(), PlaceError> {
        let layout = self.layout;
        let unused_leases = self.retry_while_changed(|databases| {
            databases.edit(Table::Locking, &file_key(file), |local, is_alive| {
                let removal = decide(locking_record(layout, local, is_alive)?, is_alive)?;
                Ok((removal.edit.map(|record| record.encode(layout)), removal.unused_leases))
            })
        })?;
        for (client_guid, lease_key) in unused_leases {
            self.edit(Table::Leases, &lease_record_key(client_guid, lease_key), |local, _| {
                let local = local.map(|value| LeaseRecord::decode(layout, value)).transpose()?;
                Ok((placing::remove_lease_file(local, file).map(|lease| lease.encode(layout)), ()))
            })?;
        }
        Ok(())
    }

    /// Updates the path of `file` in the record of a lease. Does nothing if the lease has no record.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if the database cannot be used, [`PlaceError::Record`] if the record is damaged.
    pub fn rename_lease(&mut self, lease: LeaseId, file: FileKey, path: &str) -> Result<(), PlaceError> {
        let layout = self.layout;
        self.edit(Table::Leases, &lease_record_key(lease.client_guid, lease.key), |local, _| {
            let Some(value) = local else { return Ok((Edit::Keep, ())) };
            let mut record = LeaseRecord::decode(layout, value)?;
            for known in record.files.iter_mut().filter(|known| known.file == file) {
                known.base_name = Some(path.to_owned());
            }
            Ok((Edit::Store(record.encode(layout)), ()))
        })
    }

    /// Whether the record of `lease` has an outdated name for `file`. The name is outdated if it differs from
    /// `path` and, in addition, no live process has the file open under that lease.
    ///
    /// # Errors
    ///
    /// [`PlaceError::Store`] if a database cannot be read, [`PlaceError::Record`] if a record is damaged.
    pub fn is_outdated_lease(
        &mut self,
        lease: LeaseId,
        file: FileKey,
        path: &str,
    ) -> Result<bool, PlaceError> {
        let Some(value) = self.store.fetch(Table::Leases, &lease_record_key(lease.client_guid, lease.key))?
        else {
            return Ok(false);
        };
        let files = LeaseRecord::decode(self.layout, &value)?.files;
        if !files.iter().any(|known| known.file == file && known.base_name.as_deref() != Some(path)) {
            return Ok(false);
        }
        let value = self.store.fetch(Table::Locking, &file_key(file))?.unwrap_or_default();
        let record = LockingRecord::decode(self.layout, &value)?;
        self.decide(|is_alive| {
            !record
                .entries_of_lease(lease)
                .any(|entry| entry.server_id != ServerId::DISCONNECTED && is_alive(entry.server_id))
        })
    }

    /// Locks a record's hash chain, passes the record's value to `decide`, and applies the edit that `decide`
    /// returns.
    ///
    /// If `decide` asks about a process whose liveness is not cached, the lock is released and the process is
    /// checked. Then the record is locked and read again, and `decide` is called again.
    fn edit<R>(
        &mut self,
        table: Table,
        key: &[u8],
        decide: impl Fn(Option<&[u8]>, IsAlive<'_>) -> Result<(Edit<Vec<u8>>, R), PlaceError>,
    ) -> Result<R, PlaceError> {
        loop {
            let mut decided = None;
            let alive = &self.alive;
            let unknown = Cell::new(None);
            self.store.edit(table, key, &mut |value| {
                let result = decide(value, &|process| look_up(alive, &unknown, process));
                if unknown.get().is_some() {
                    return Edit::Keep;
                }
                let (edit, result) = match result {
                    Ok((edit, result)) => (edit, Ok(result)),
                    Err(error) => (Edit::Keep, Err(error)),
                };
                decided = Some(result);
                edit
            })?;
            let unknown = unknown.get();
            match (decided, unknown) {
                (Some(result), _) => return result,
                (None, Some(process)) => self.check_process(process)?,
                (None, None) => {}
            }
        }
    }

    /// Calls `decide` with a predicate that looks up in the cache whether a process is alive. On a cache
    /// miss, checks that process and calls `decide` again. Returns the first result that was computed without
    /// a cache miss.
    fn decide<R>(&mut self, decide: impl Fn(IsAlive<'_>) -> R) -> Result<R, PlaceError> {
        loop {
            let unknown = Cell::new(None);
            let result = decide(&|process| look_up(&self.alive, &unknown, process));
            match unknown.get() {
                None => return Ok(result),
                Some(process) => self.check_process(process)?,
            }
        }
    }

    fn check_process(&mut self, process: ServerId) -> Result<(), PlaceError> {
        let is_alive = self.store.is_alive(process)?;
        self.alive.insert(process, is_alive);
        Ok(())
    }
}

/// Returns the ids of the disconnected opens in a file's share-mode record.
fn disconnected_in_entries(record: &LockingRecord) -> Vec<DurableFileId> {
    let disconnected = record.entries().iter().filter(|entry| entry.server_id == ServerId::DISCONNECTED);
    disconnected.map(|entry| DurableFileId(entry.share_file_id)).collect()
}

/// Returns the ids of the disconnected opens that hold any of `locks`.
fn disconnected_in_locks(locks: &[BrlockEntry]) -> Vec<DurableFileId> {
    let disconnected = locks.iter().filter(|lock| lock.server_id == ServerId::DISCONNECTED);
    disconnected.map(|lock| DurableFileId(lock.smblctx)).collect()
}

/// A predicate that tells whether the given process is still running.
type IsAlive<'a> = &'a dyn Fn(ServerId) -> bool;

/// Looks up in the cache whether a process is alive. A process that is not cached counts as alive, and is
/// noted in `unknown`.
fn look_up(alive: &HashMap<ServerId, bool>, unknown: &Cell<Option<ServerId>>, process: ServerId) -> bool {
    alive.get(&process).copied().unwrap_or_else(|| {
        unknown.set(Some(process));
        true
    })
}

/// Decodes a record of `locking.tdb`. The record lists the processes that hold its lock, and any dead
/// processes are dropped from that list in the result.
fn locking_record(
    layout: Layout,
    value: Option<&[u8]>,
    is_alive: IsAlive<'_>,
) -> Result<Option<LockingRecord>, RecordError> {
    let mut record = value.map(|value| LockingRecord::decode(layout, value)).transpose()?;
    if let Some(record) = &mut record {
        record.release_dead_holders(is_alive);
    }
    Ok(record)
}

/// The error returned when placing, removing or looking up an open fails.
#[derive(Clone, Debug, Error)]
pub enum PlaceError {
    /// The record must not be changed. Depending on the `EditError`, that is either permanent or temporary.
    #[error(transparent)]
    Edit(#[from] EditError),
    /// While the orphan's records were missing from the databases, smbd granted an open or a lock that
    /// conflicts with the orphan. The orphan cannot be reclaimed any more, and has to be closed.
    #[error("open {id} cannot be reclaimed: it conflicts with a later open, lock or change of its file")]
    Contradicted {
        /// The open.
        id: DurableFileId,
    },
    /// The open has byte-range locks but no write caching. The local Samba version does not preserve such an
    /// open after a lost connection, so the open has to be closed.
    #[error(
        "open {id} has byte-range locks and no write caching; this version of Samba closes such an open when its connection ends"
    )]
    NotPreserved {
        /// The open.
        id: DurableFileId,
    },
    /// The open was purged or expired before its records could be written.
    #[error("open {id} was purged or expired before its records were placed")]
    Ended {
        /// The open.
        id: DurableFileId,
    },
    /// Other processes keep changing the records of the file.
    #[error("cannot place an open: other processes keep changing the records of file {file}")]
    Changed {
        /// The file.
        file: FileKey,
    },
    /// A record does not have the layout of this smbd's version.
    #[error("a record of the local smbd is damaged or of another version")]
    Record(#[from] RecordError),
    /// The databases cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// No attempt was made to place this open, because the databases had already failed during the attempt to
    /// place an earlier open.
    #[error("skipped this open because placing another open failed")]
    NotTried,
}
