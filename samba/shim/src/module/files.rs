//! Tracks the files on protected shares for which this process has a durable open.
//!
//! State is kept per file and not per open, because a client may write back its cache through any of its
//! handles of the file, durable or not. The table `FILES` must never stay borrowed during a call into Samba,
//! because Samba calls back into this VFS module.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CString, c_int};
use std::mem::ManuallyDrop;

use shim_protocol::{Database, FileStamp, HandleState};

use super::sync::{Detached, Waiter};
use crate::abi::smbd::{FileId, Flag, Fsp};
use crate::connection::deferred;
use crate::self_fence;

/// A durable open.
pub(super) struct Open {
    pub(super) fsp: Fsp<'static>,
    /// The low 32 bits of the open's persistent id.
    pub(super) id: u32,
    /// The handle state that was last reported to the cluster.
    pub(super) reported: HandleState,
    pub(super) locks: Unreported,
    /// Whether the client's connection is lost, and Samba is about to store the open as disconnected.
    pub(super) is_disconnecting: bool,
}

/// The changes to a file that this process has announced to the cluster.
#[derive(Clone, Copy, Default)]
pub(super) struct Announced {
    /// The expiry time of the announcement, on the file system's clock. It is 0 once all changes have been
    /// reported as synced.
    pub(super) until_ns: i64,
    pub(super) changes_data: bool,
    /// Whether the file's opens were announced as dirty, meaning that they may have unsynced changes.
    pub(super) is_dirty: bool,
}

/// The concurrent syncs for the asynchronous writes of one file.
///
/// The kernel reports a write error to only one of these syncs, regardless of whose data were lost. So no
/// write succeeds until all syncs of the group have ended. After the first sync has ended, no new sync joins
/// the group.
#[derive(Default)]
pub(super) struct SyncGroup {
    pub(super) running: usize,
    /// The writes whose own sync has ended, and which are waiting for the group's remaining syncs.
    pub(super) synced: Vec<Waiter>,
    /// How many changes of the file the successful syncs cover.
    pub(super) changes: u64,
    /// The `errno` of the first sync that failed.
    pub(super) error: Option<c_int>,
}

/// The state of a file that has durable opens. The fields are not grouped into smaller structs, because each
/// step of a sync in `durability` updates several counters and flags together.
#[derive(Default)]
pub(super) struct File {
    pub(super) opens: Vec<Open>,
    /// Whether changes are synced before they are acknowledged.
    pub(super) is_strict: bool,
    /// Whether the file has had a persistent handle. Such a handle can be reclaimed even if it is dirty.
    pub(super) is_persistent: bool,
    pub(super) announced: Announced,
    /// Whether other processes may have changed the file without telling the cluster, while the replication
    /// of this process's open was still deferred.
    pub(super) was_untracked: bool,
    /// The size and times that the file had when this process last observed it, or reported it, in a synced
    /// state.
    pub(super) reported: FileStamp,
    /// The highest change time that this process has seen on the file.
    pub(super) highest_change_time_ns: i64,
    /// Whether `highest_change_time_ns` was in the future when this process last changed the file. If so,
    /// another machine's clock is ahead.
    pub(super) is_behind: bool,
    /// Set while a measurement of the storage's clock is pending. The process reads that clock from the
    /// file's `ctime`, after the next change to the file.
    pub(super) clock_probe: Option<ClockProbe>,
    /// The write time that was last reported to the cluster.
    pub(super) write_time_ns: Option<i64>,
    /// The number of changes so far.
    pub(super) changes: u64,
    /// The value of `changes` after the last change by a client. Samba's write time updates do not count.
    pub(super) of_clients: u64,
    /// How many of the changes are synced.
    pub(super) synced: u64,
    /// The time of the last change by a client, on the clock of [`shim_protocol::page::now_ns`].
    pub(super) changed_at_ns: u64,
    /// The time at which the file got its newest durable open, on the clock of
    /// [`shim_protocol::page::now_ns`].
    pub(super) opened_at_ns: u64,
    /// The time at which the module `unchanged` last checked that the file had not been modified. This uses
    /// the same clock as `opened_at_ns`.
    pub(super) examined_at_ns: u64,
    /// Other directories to sync besides the file's parent, because a link, unlink or rename changed them.
    pub(super) directories: Vec<CString>,
    /// Whether a sync has failed. The page cache may then differ from the storage forever.
    pub(super) has_failed: bool,
    /// The `errno` of a failed sync that no response has reported yet.
    pub(super) unreported_error: Option<c_int>,
    /// The number of asynchronous writes in flight.
    pub(super) writing: usize,
    /// Until this time, a write that Samba has cancelled may still reach the file.
    pub(super) cancelled_until_ns: u64,
    pub(super) group: SyncGroup,
    /// The writes that are waiting for the next sync to start. That one sync will cover all of them.
    pub(super) waiting: Vec<Waiter>,
    /// The background sync that is running for this file, if any.
    pub(super) background: Option<BackgroundSync>,
}

/// The times recorded just before a file is changed. Comparing them with the file's new change time gives the
/// offset of the storage's clock.
#[derive(Clone, Copy)]
pub(super) struct ClockProbe {
    /// This machine's time of day.
    pub(super) began_ns: i64,
    /// The change time that the file had before.
    pub(super) old_change_time_ns: i64,
}

/// A file as it was when a sync began. If the sync succeeds, this state is on stable storage.
#[derive(Clone, Copy)]
pub(super) struct SyncPoint {
    pub(super) file: FileId,
    /// The value of [`File::changes`] at that moment.
    pub(super) changes: u64,
    pub(super) stamp: FileStamp,
}

/// A sync for which no client waits.
pub(super) struct BackgroundSync {
    pub(super) sync: Detached,
    pub(super) point: SyncPoint,
}

/// Describes a change to a database record that need not be reported to the sidecar at once. `open` and
/// `file` are the open and the file that the change affects. The change is sent later, as part of that open's
/// deferred report.
pub(crate) struct Postponable {
    pub(crate) open: u32,
    pub(crate) file: FileId,
    /// Whether a SET_INFO request made the change. If so, the report is sent to the sidecar while that
    /// request's changes are being synced.
    pub(crate) is_set_info: bool,
}

/// What the cluster does not know yet about the locks of a durable open.
pub(super) struct Unreported {
    /// The released and the taken locks, each as a record of `brlock.tdb`.
    pub(super) changes: [Vec<u8>; 2],
    /// The lock sequences that were reported last.
    pub(super) known_sequences: Option<[u8; 64]>,
}

impl Unreported {
    pub(super) fn of(fsp: Fsp) -> Self {
        Self { changes: Default::default(), known_sequences: fsp.lock_sequences() }
    }
}

thread_local! {
    // This is never dropped, because Samba may still close files while the process exits.
    static FILES: ManuallyDrop<RefCell<BTreeMap<FileId, File>>> =
        const { ManuallyDrop::new(RefCell::new(BTreeMap::new())) };
    /// The file that the current request has renamed.
    pub(super) static RENAMED: Cell<Option<FileId>> = const { Cell::new(None) };
}

/// Runs `action` on the table of files. `action` must not call the VFS.
pub(super) fn all<R>(action: impl FnOnce(&mut BTreeMap<FileId, File>) -> R) -> R {
    FILES.with(|files| action(&mut files.borrow_mut()))
}

/// Like [`all`], for one file. Returns `None` if the file has no durable open in this process.
pub(super) fn with<R>(file: FileId, action: impl FnOnce(&mut File) -> R) -> Option<R> {
    all(|files| files.get_mut(&file).map(action))
}

/// Removes a file from the table if it has no opens left and none of its writes is waiting for a sync.
pub(super) fn forget_if_unused(file: FileId) {
    let is_unused =
        |file: &mut File| file.opens.is_empty() && file.waiting.is_empty() && file.group.running == 0;
    if with(file, is_unused) == Some(true) {
        all(|files| files.remove(&file));
    }
}

/// Whether a client is closing the file's only durable open in the cluster, without deleting the file. `key`
/// is the file's key in `locking.tdb`.
pub(crate) fn closes_only_open(key: &[u8]) -> bool {
    let is_closed = |file: &mut File| match &file.opens[..] {
        [Open { fsp, is_disconnecting: false, .. }] => {
            fsp.has(Flag::Closing) && !fsp.has(Flag::InitialDeleteOnClose) && !fsp.has(Flag::DeleteOnClose)
        }
        _ => false,
    };
    key.try_into().ok().and_then(|key| with(FileId::of_key(key), is_closed)) == Some(true)
        && self_fence::page().is_some_and(|page| !page.may_share_file(key))
}

/// Whether changes to the file cannot affect any other client. That is the case if the file has a single
/// durable open, which has write caching and will not delete the file. This function reads `leases.tdb`, so
/// it must not be called while Samba is storing a record.
pub(super) fn is_exclusive(file: FileId) -> bool {
    only_open(file).is_some_and(|(fsp, _)| fsp.has_write_caching())
}

/// Returns the handle and the id of the file's only durable open in the cluster. Returns `None` if that open
/// is ending, will delete the file, is persistent, or has had a failed sync.
pub(super) fn only_open(file: FileId) -> Option<(Fsp<'static>, u32)> {
    let (fsp, id) = with(file, |known| match known.opens[..] {
        [Open { fsp, id, is_disconnecting: false, .. }] if !known.is_persistent && !known.has_failed => {
            Some((fsp, id))
        }
        _ => None,
    })??;
    let ends = [Flag::Closing, Flag::InitialDeleteOnClose, Flag::DeleteOnClose]
        .into_iter()
        .any(|flag| fsp.has(flag));
    (!ends && deferred::is_alone(id, &file.key())).then_some((fsp, id))
}

/// Checks whether Samba may store this record before the sidecar is told of the change. If so, returns the
/// open whose deferred report will tell the sidecar later.
pub(crate) fn may_postpone(database: Database, key: &[u8]) -> Option<Postponable> {
    let file = match database {
        // A change to a lease record may be postponed only during a rename. At any other time, the change
        // could be a lease break.
        Database::Leases => RENAMED.get()?,
        Database::Locking | Database::Brlock => FileId::of_key(key.try_into().ok()?),
        Database::OpenGlobal | Database::TconGlobal => return None,
    };
    // Detect a SET_INFO that sets the write time. Samba before 4.23 first sets the handle's `WriteTimeForced`
    // flag and then stores the time in the share modes. So if the flag is set but has not been reported yet,
    // such a request is in progress.
    let becomes_sticky =
        |open: &Open| open.fsp.has(Flag::WriteTimeForced) && !open.reported.is_write_time_sticky;
    let is_set_info =
        RENAMED.get() == Some(file) || with(file, |known| known.opens.iter().any(becomes_sticky))?;
    if !is_set_info && !is_announced_dirty(file) {
        return None;
    }
    let (_, open) = only_open(file)?;
    Some(Postponable { open, file, is_set_info })
}

/// Whether the file's opens are announced as dirty. Dirty opens cannot be reclaimed, so reports about them
/// may wait.
pub(super) fn is_announced_dirty(file: FileId) -> bool {
    with(file, |known| known.announced.is_dirty) == Some(true)
}

/// Whether the handle's connection is lost, and Samba is about to store the open as disconnected.
pub(super) fn is_disconnecting(fsp: Fsp) -> bool {
    with(fsp.file_id(), |known| known.opens.iter().any(|open| open.fsp == fsp && open.is_disconnecting))
        == Some(true)
}

/// Whether the client has set the write time through this handle. The flag `WriteTimeForced` alone is not
/// enough: during a CLOSE, Samba before 4.23 clears that flag and then sets the write time again. So we also
/// check the handle state that was last reported to the cluster.
pub(super) fn has_sticky_time(fsp: Fsp) -> bool {
    let was_sticky = |open: &Open| open.fsp == fsp && open.reported.is_write_time_sticky;
    fsp.has(Flag::WriteTimeForced)
        || with(fsp.file_id(), |known| known.opens.iter().any(was_sticky)) == Some(true)
}

impl File {
    pub(super) fn open_ids(&self) -> Vec<u32> {
        self.opens.iter().map(|open| open.id).collect()
    }
}

/// Reads the per-handle state that a client can change, such as the file position, from Samba's handle.
pub(super) fn handle_state(fsp: Fsp) -> HandleState {
    HandleState {
        position: fsp.position(),
        allocation_size: fsp.allocation_size(),
        is_write_time_sticky: fsp.has(Flag::WriteTimeForced),
        has_marked_file: fsp.has(Flag::DeleteOnClose),
    }
}
