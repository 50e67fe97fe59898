//! Computes the records to store for an orphan on a surviving node, so that the local smbd treats the orphan
//! as one of its own disconnected opens. Also computes the edits that remove an orphan again.
//!
//! All functions here are pure: they compute a record's new value from its current value and the images of
//! opens. `databases` applies the result under the record's lock.
//!
//! # The records of a disconnected open
//!
//! | record | what changes |
//! |---|---|
//! | open_global | no process; the time of the disconnection; a cookie that allows a reconnect |
//! | locking | the entry has no process, and its number is the persistent id; both epochs grow |
//! | leases | nothing |
//! | brlock | the locks have no process and no tree connect |
//!
//! smbd writes the same values after a clean loss of the connection. A test compares them with the records of
//! a real smbd.
//!
//! # What must stay true
//!
//! - Records of other opens never change, except for the data that all opens of a file share.
//! - Placing is idempotent: if the records of an open are already placed and up to date, they are not
//!   changed.
//! - An existing record is a conflict, and is never overwritten, in two cases. Either it belongs to another
//!   open with the same persistent id, or it belongs to the same open and a live process holds that open. A
//!   record that a dead process left behind is replaced.
//! - While a process holds the lock of a share-mode record, no other process changes that record.

mod contradictions;
mod stale_entries;

use std::collections::BTreeSet;

pub use contradictions::{has_contradicting_lock, has_contradicting_open};
pub use stale_entries::LiveHolders;
use statedb::{AccessMask, ClientGuid, DurableFileId, FileKey, LeaseKey, LeaseState, ShareAccess};
use thiserror::Error;

use crate::image::OpenImage;
use crate::records::{
    BrlockEntry, CookieStat, DurableCookie, Holder, LeaseRecord, LockingRecord, NtTime, OpenGlobal, ServerId,
    ShareModeData, ShareModeEntry, ShareModeLock, UnixMicros,
};

/// Decides what to do with a record, given its value.
pub type Decide<'a> = dyn FnMut(Option<&[u8]>) -> Edit<Vec<u8>> + 'a;

/// What to do with a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit<T> {
    /// Leave it as it is.
    Keep,
    /// Store this value.
    Store(T),
    /// Delete it.
    Delete,
}

impl<T> Edit<T> {
    /// Converts the value to store.
    pub fn map<U>(self, form: impl FnOnce(T) -> U) -> Edit<U> {
        match self {
            Self::Keep => Edit::Keep,
            Self::Store(value) => Edit::Store(form(value)),
            Self::Delete => Edit::Delete,
        }
    }
}

impl<T> Edit<Vec<T>> {
    /// Returns the list that results from applying this edit to `before`, the list from which the edit was
    /// computed.
    pub(crate) fn applied_to(self, before: Vec<T>) -> Vec<T> {
        match self {
            Self::Keep => before,
            Self::Store(after) => after,
            Self::Delete => Vec::new(),
        }
    }

    /// Returns the edit for a record whose list `before` has been filtered down to `left`. The record is kept
    /// if nothing was removed, and deleted if nothing is left.
    fn of_removal(before: &[T], left: Vec<T>) -> Self {
        if left.len() == before.len() {
            Self::Keep
        } else if left.is_empty() {
            Self::Delete
        } else {
            Self::Store(left)
        }
    }
}

/// Identifies the entries and locks of an orphan in the records that it shares with other opens.
///
/// The entries and locks of a disconnected open carry its persistent id, `id`. An entry that a dead process
/// left behind is recognised by `made_at`, the time at which the open was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traces {
    id: DurableFileId,
    made_at: Option<UnixMicros>,
}

impl Traces {
    /// Returns the values by which an open's share-mode entries and locks can be recognised. `local` is the
    /// open's record in this node's `smbXsrv_open_global.tdb`, if any. The caller must ensure that no live
    /// process holds the open.
    #[must_use]
    pub fn of_record(id: DurableFileId, local: Option<&OpenGlobal>) -> Self {
        Self { id, made_at: local.map(|open| open.open_time.to_unix_micros()) }
    }

    /// Returns the values by which an orphan's share-mode entries and locks can be recognised. `local` is the
    /// orphan's record in this node's `smbXsrv_open_global.tdb`. The entries and locks may exist even if
    /// `local` is `None`. This happens after a client has tried to reclaim an open of a dead process: smbd
    /// then deletes the record in `smbXsrv_open_global.tdb`, but leaves the entries and locks.
    #[must_use]
    pub fn of_orphan(
        image: &OpenImage,
        local: Option<&OpenGlobal>,
        is_alive: impl Fn(ServerId) -> bool,
    ) -> Self {
        // We need to know whether the process that held the open is dead. If the local record is missing or
        // marked as disconnected, it cannot name that process, so use the record in the image instead.
        let local = local.filter(|open| open.holder() != Holder::Disconnected);
        let known = local.or(Some(image.open_global())).filter(|open| !is_alive(open.server_id));
        Self::of_record(image.durable_file_id(), known)
    }

    fn has_entry(&self, entry: &ShareModeEntry) -> bool {
        entry.is_disconnected(self.id) || self.made_at == Some(entry.time)
    }

    fn has_lock(&self, lock: &BrlockEntry) -> bool {
        lock.smblctx == self.id.0 && (lock.server_id == ServerId::DISCONNECTED || self.made_at.is_some())
    }
}

/// Whether the open's byte-range locks, if any, allow it to survive a disconnect. Some Samba versions close
/// an open that has locks but no write caching. The layout of `image` determines the version.
#[must_use]
pub fn keeps_open_with_locks(image: &OpenImage) -> bool {
    // A durable open without a lease has a batch oplock, which includes write caching.
    let caches_writes = image.lease().is_none_or(|lease| lease.current_state.has_write_caching());
    caches_writes || image.byte_range_locks().is_empty() || image.layout().keeps_locks_without_write_caching
}

/// Returns the edit that writes an orphan to `smbXsrv_open_global.tdb` as a disconnected open. `local` is the
/// record that is currently stored under the orphan's key.
///
/// # Errors
///
/// [`EditError::Conflict`] if another open has this id, or a live process holds this open.
pub fn place_open_global(
    local: Option<&OpenGlobal>,
    image: &OpenImage,
    disconnected_at: NtTime,
    is_alive: impl Fn(ServerId) -> bool,
) -> Result<Edit<OpenGlobal>, EditError> {
    let orphan = image.open_global();
    let is_same_open = |local: &OpenGlobal| {
        // A process that has died in its CREATE has stored no cookie yet, so its record does not name the
        // file.
        let is_unfinished = local.backend_cookie.is_none() && local.open_time == orphan.open_time;
        let cookie = if is_unfinished { &orphan.backend_cookie } else { &local.backend_cookie };
        let local = OpenGlobal { backend_cookie: cookie.clone(), ..local.clone() };
        local.identity().zip(orphan.identity()).is_some_and(|(local, orphan)| local.is_same_open(&orphan))
    };
    // When a node of a CTDB cluster dies, the newest copy of a record may be lost, and the recovery finds an
    // older copy on another node. Such a copy must be replaced. It can be recognised by its sequence number,
    // which every store increments, or by its lock sequences.
    let is_older = |local: &OpenGlobal| {
        (1..=u32::MAX / 2).contains(&orphan.seqnum.wrapping_sub(local.seqnum))
            || local.lock_sequence_array != orphan.lock_sequence_array
    };
    if let Some(local) = local {
        let holder = local.holder();
        if !is_same_open(local) || matches!(holder, Holder::Process(process) if is_alive(process)) {
            return Err(EditError::Conflict { id: orphan.open_persistent_id, holder });
        }
        // After a refused reclaim, smbd stores the open as disconnected, but with a cookie that forbids
        // reconnecting. Such a record must be replaced, or the client could never get the open back.
        if holder == Holder::Disconnected && !is_older(local) && local.allows_reconnect() {
            return Ok(Edit::Keep);
        }
    }
    Ok(Edit::Store(disconnected(image, disconnected_at)))
}

fn disconnected(image: &OpenImage, disconnected_at: NtTime) -> OpenGlobal {
    let cookie = image.cookie();
    // smbd updates the file's metadata in the cookie only at a disconnect, when it also sets
    // `allow_reconnect`. Without that flag the metadata may be outdated, because the client may have written
    // since. In that case, store the marker `MODE_TO_BE_READ`, which tells the shim to check the file itself
    // during the reclaim.
    //
    // The same holds for a delayed update of the write time, which must not be made a second time.
    let cookie = match cookie.allow_reconnect {
        true => cookie.clone(),
        false => DurableCookie {
            stat: CookieStat { mode: shim_protocol::MODE_TO_BE_READ, ..cookie.stat.clone() },
            update_write_time_triggered: false,
            update_write_time_on_close: false,
            close_write_time: NtTime::default(),
            ..cookie.clone()
        },
    };
    OpenGlobal {
        server_id: ServerId::DISCONNECTED,
        session_global_id: 0,
        tcon_global_id: 0,
        disconnect_time: disconnected_at,
        backend_cookie: Some(DurableCookie {
            allow_reconnect: true,
            base_name: image.path().to_owned(),
            ..cookie
        }),
        ..image.open_global().clone()
    }
}

/// Adds an orphan to the share modes of its file on a surviving node. Returns whether the record has changed.
///
/// # Errors
///
/// [`EditError::Locked`] while a process holds the lock of the share modes.
pub fn place_entry(record: &mut LockingRecord, image: &OpenImage, traces: Traces) -> Result<bool, EditError> {
    let id = image.durable_file_id();
    let placed =
        ShareModeEntry { server_id: ServerId::DISCONNECTED, share_file_id: id.0, ..image.entry().clone() };
    // If the image has a write time that a client set explicitly, always prefer it to the time in the record.
    // The record may be an older copy that a CTDB recovery has restored. The time in such a copy is outdated,
    // or belongs to a deleted file with the same inode. We cannot reliably detect an older copy, because all
    // its entries may belong to live processes.
    let write_time = |data: &ShareModeData| match image.data().changed_write_time {
        NtTime(0) => data.changed_write_time,
        of_image => of_image,
    };
    let is_current = |data: &ShareModeData| write_time(data) == data.changed_write_time;
    if record
        .share_modes()
        .is_some_and(|modes| modes.entries.contains(&placed) && modes.data.iter().all(is_current))
    {
        return Ok(false);
    }
    refuse_locked(record, image.file())?;

    let lock = record.lock.get_or_insert_with(|| new_lock(image.data()));
    let share_modes = lock.share_modes.get_or_insert_default();
    share_modes.entries.retain(|entry| !traces.has_entry(entry));
    let before = share_modes.data.take();
    // Increment the epoch of the share-mode data, so that smbd processes discard their cached copies.
    let epoch = |data: &ShareModeData| data.unique_content_epoch.wrapping_add(1);
    share_modes.data = Some(match before {
        Some(data) if !share_modes.entries.is_empty() => ShareModeData {
            unique_content_epoch: epoch(&data),
            flags: combined_flags(data.flags, flags_of(image)),
            changed_write_time: write_time(&data),
            ..data
        },
        // Only the orphan's own entry was in the record. Use the image's data, which may be newer: for
        // example, the file may have been renamed.
        Some(data) => ShareModeData {
            unique_content_epoch: epoch(&data),
            flags: flags_of(image),
            ..image.data().clone()
        },
        None => ShareModeData { flags: flags_of(image), ..image.data().clone() },
    });
    share_modes.entries.push(placed);
    share_modes.sort();
    increment_epochs(lock);
    Ok(true)
}

/// Increments the lock epoch and the data epoch of a share-mode record, so that other processes notice that
/// the record has changed.
fn increment_epochs(lock: &mut ShareModeLock) {
    lock.lock_epoch = lock.lock_epoch.wrapping_add(1);
    lock.data_epoch = lock.data_epoch.wrapping_add(1);
}

/// Creates the lock structure for a new share-mode record, with no holder. The lock's epochs need a random
/// starting value, so they start at `data.unique_content_epoch`.
fn new_lock(data: &ShareModeData) -> ShareModeLock {
    ShareModeLock {
        exclusive: ServerId::NONE,
        lock_epoch: data.unique_content_epoch,
        data_epoch: data.unique_content_epoch,
        shared: Vec::new(),
        share_modes: None,
    }
}

fn refuse_locked(record: &LockingRecord, file: FileKey) -> Result<(), EditError> {
    match record.lock_holder() {
        Some(holder) => Err(EditError::Locked { file, holder }),
        None => Ok(()),
    }
}

/// The bits of `ShareModeData::flags` that describe sharing. Each is set only if every open of the file
/// allows others that kind of access. When the flags of several opens are merged, these bits are therefore
/// combined with AND. All other bits are combined with OR.
const SHARE_BITS: u16 = ShareModeData::SHARE_READ | ShareModeData::SHARE_WRITE | ShareModeData::SHARE_DELETE;

/// The combined flags of two sets of opens.
fn combined_flags(one: u16, other: u16) -> u16 {
    (one & other & SHARE_BITS) | ((one | other) & !SHARE_BITS)
}

/// Computes the value that `ShareModeData::flags` would have if `image` were the file's only open.
fn flags_of(image: &OpenImage) -> u16 {
    let entry = image.entry();
    let summed_up = match image.layout().summarises_all_caching {
        true => LeaseState::READ | LeaseState::WRITE | LeaseState::HANDLE,
        false => LeaseState::READ,
    };
    let caching = image.caching().0 & summed_up;
    let summary = [
        (entry.access_mask.0, AccessMask::READ_DATA | AccessMask::EXECUTE, ShareModeData::ACCESS_READ),
        (entry.access_mask.0, AccessMask::WRITE_DATA | AccessMask::APPEND_DATA, ShareModeData::ACCESS_WRITE),
        (entry.access_mask.0, AccessMask::DELETE, ShareModeData::ACCESS_DELETE),
        (entry.share_access.0, ShareAccess::READ, ShareModeData::SHARE_READ),
        (entry.share_access.0, ShareAccess::WRITE, ShareModeData::SHARE_WRITE),
        (entry.share_access.0, ShareAccess::DELETE, ShareModeData::SHARE_DELETE),
        (caching, LeaseState::READ, ShareModeData::LEASE_READ),
        (caching, LeaseState::WRITE, ShareModeData::LEASE_WRITE),
        (caching, LeaseState::HANDLE, ShareModeData::LEASE_HANDLE),
    ];
    let set = summary.into_iter().filter(|(bits, mask, _)| bits & mask != 0);
    set.fold(0, |flags, (_, _, flag)| flags | flag)
}

/// Returns the edit that writes an orphan's lease to `leases.tdb`. If the lease already has a record
/// (`local`), the two are merged: the result has the files of both, and the newer lease state. `local` can be
/// the older one, for example if it was written for another open before a break or an upgrade of the lease.
#[must_use]
pub fn place_lease(local: Option<LeaseRecord>, orphan: &LeaseRecord) -> Edit<LeaseRecord> {
    let Some(mut lease) = local else {
        return Edit::Store(orphan.clone());
    };
    let known = lease.files.len();
    let is_older = lease.is_older_than(orphan);
    if is_older {
        lease = LeaseRecord { files: lease.files, ..orphan.clone() };
    }
    for file in &orphan.files {
        if lease.files.iter().all(|local| local.file != file.file) {
            lease.files.push(file.clone());
        }
    }
    if lease.files.len() == known && !is_older { Edit::Keep } else { Edit::Store(lease) }
}

/// The edit that adds an orphan's byte-range locks to those of its file.
#[must_use]
pub fn place_byte_range_locks(
    local: &[BrlockEntry],
    image: &OpenImage,
    traces: Traces,
) -> Edit<Vec<BrlockEntry>> {
    let id = image.durable_file_id();
    let persistent = image.open_global().persistent;
    let orphaned =
        image.byte_range_locks().iter().map(|lock| BrlockEntry::disconnected(id, *lock, persistent));
    let (mut own, mut locks): (Vec<BrlockEntry>, Vec<BrlockEntry>) =
        local.iter().partition(|lock| traces.has_lock(lock));
    let mut wanted: Vec<_> = orphaned.collect();
    locks.extend(&wanted);
    for locks in [&mut own, &mut wanted] {
        locks.sort_unstable_by_key(|lock| (lock.start, lock.size, lock.exclusive));
    }
    if own == wanted { Edit::Keep } else { Edit::Store(locks) }
}

/// The result of trying to remove an orphan from Samba's databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removed {
    /// The open was disconnected, and is removed.
    Removed,
    /// There was no record of the open.
    Absent,
    /// A client has reclaimed the open here. Nothing was changed.
    Claimed,
}

/// Returns the edit that deletes an open's record from `smbXsrv_open_global.tdb`. The record is kept if a
/// live process holds the open.
#[must_use]
pub fn remove_open_global(
    local: Option<&OpenGlobal>,
    is_alive: impl Fn(ServerId) -> bool,
) -> (Edit<OpenGlobal>, Removed) {
    match local.map(OpenGlobal::holder) {
        None => (Edit::Keep, Removed::Absent),
        Some(Holder::Process(server_id)) if is_alive(server_id) => (Edit::Keep, Removed::Claimed),
        Some(Holder::Process(_) | Holder::Disconnected) => (Edit::Delete, Removed::Removed),
    }
}

/// The result of removing opens from the share modes of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryRemoval {
    /// The edit of the record.
    pub edit: Edit<LockingRecord>,
    /// The leases that the removed opens used, and that no remaining open of the file uses.
    pub unused_leases: BTreeSet<(ClientGuid, LeaseKey)>,
}

/// The edit that removes an orphan from the share modes of its file.
///
/// # Errors
///
/// [`EditError::Locked`] while a process holds the lock of the share modes.
pub fn remove_entry(
    local: Option<LockingRecord>,
    file: FileKey,
    traces: Traces,
) -> Result<EntryRemoval, EditError> {
    remove_entries(local, file, |entry| traces.has_entry(entry))
}

fn remove_entries(
    local: Option<LockingRecord>,
    file: FileKey,
    is_removed: impl Fn(&ShareModeEntry) -> bool,
) -> Result<EntryRemoval, EditError> {
    let mut record = local.unwrap_or_default();
    if !record.entries().iter().any(&is_removed) {
        return Ok(EntryRemoval { edit: Edit::Keep, unused_leases: BTreeSet::new() });
    }
    refuse_locked(&record, file)?;

    let mut unused_leases = BTreeSet::new();
    if let Some(lock) = &mut record.lock {
        if let Some(share_modes) = &mut lock.share_modes {
            let removed = share_modes.entries.extract_if(.., |entry| is_removed(entry));
            unused_leases = removed.filter_map(|entry| entry.lease()).collect();
            for used in share_modes.entries.iter().filter_map(ShareModeEntry::lease) {
                unused_leases.remove(&used);
            }
            if share_modes.entries.is_empty() {
                lock.share_modes = None;
            }
        }
        increment_epochs(lock);
    }
    let is_needed = record.share_modes().is_some() || !record.watchers.is_empty();
    let edit = if is_needed { Edit::Store(record) } else { Edit::Delete };
    Ok(EntryRemoval { edit, unused_leases })
}

/// Returns the edit that removes `file` from the lease record `local`. Call this once no open of the file
/// uses that lease any more.
#[must_use]
pub fn remove_lease_file(local: Option<LeaseRecord>, file: FileKey) -> Edit<LeaseRecord> {
    let Some(mut lease) = local else {
        return Edit::Keep;
    };
    let known = lease.files.len();
    lease.files.retain(|local| local.file != file);
    if lease.files.is_empty() {
        Edit::Delete
    } else if lease.files.len() == known {
        Edit::Keep
    } else {
        Edit::Store(lease)
    }
}

/// The edit that removes the byte-range locks of some orphans from the lock record of their file.
#[must_use]
pub fn remove_byte_range_locks(local: &[BrlockEntry], orphans: &[Traces]) -> Edit<Vec<BrlockEntry>> {
    let is_left = |lock: &BrlockEntry| !orphans.iter().any(|traces| traces.has_lock(lock));
    Edit::of_removal(local, local.iter().copied().filter(is_left).collect())
}

/// The reason why a record must not be changed. It may be permanent or temporary.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EditError {
    /// Another open has the same persistent id on this node, or a live process still holds the orphan.
    #[error(
        "open {id} cannot be placed: another open has the same persistent id here (holder: {holder}); \
         is the shim loaded into smbd on every node?"
    )]
    Conflict {
        /// The persistent id.
        id: DurableFileId,
        /// The holder that is named in the existing record.
        holder: Holder,
    },
    /// A process is changing the share modes. Retry.
    #[error("process {holder} is changing the share modes of file {file}")]
    Locked {
        /// The file.
        file: FileKey,
        /// The process.
        holder: ServerId,
    },
}
