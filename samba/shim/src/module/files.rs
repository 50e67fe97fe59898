//! Tracks the files that this process has open in file shares, and their durable opens.
//!
//! State is kept per file and not per open, because a client may write back its cache through any of its
//! handles of the file, durable or not. The table `FILES` must never stay borrowed during a call into Samba,
//! because Samba calls back into this VFS module.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::mem::ManuallyDrop;
use std::rc::Rc;

use shim_core::{Machine, Mode};
use shim_protocol::{Database, FileStamp, HandleState};

use super::evictions::Confirmations;
use super::pending::Response;
use super::sync::Duplicates;
use crate::abi::smbd::{Conn, FileId, Flag, Fsp};
use crate::connection::deferred;
use crate::self_fence;

/// A path in the share of a tree connect.
pub(super) type Path = (Conn<'static>, CString);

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

/// A handle of a file or of one of its named streams, durable or not.
#[derive(Clone, Copy)]
pub(super) struct Handle {
    pub(super) fsp: Fsp<'static>,
    /// Whether the file was created or changed through it.
    pub(super) has_changed: bool,
}

/// A file that this process has open, or is still syncing.
#[derive(Default)]
pub(super) struct File {
    pub(super) machine: Machine<Rc<Response>>,
    pub(super) handles: Vec<Handle>,
    pub(super) opens: Vec<Open>,
    /// The directories in which a link, unlink or rename of the file is not synced.
    pub(super) directories: Vec<Path>,
    /// Where a lookup has found the file. It is synced by this path if it has no handle.
    pub(super) found_at: Option<Path>,
    /// What the next sync has to include for handles that were closed before it could begin.
    pub(super) closed: Vec<Duplicates>,
    /// The file's entries in the table [`super::unsynced`] when they were last passed to the machine.
    pub(super) noticed: [Option<u64>; 2],
    /// The size and times that the cluster knows.
    pub(super) reported: FileStamp,
    /// The write time that was last reported for the sake of [`super::sticky_time`].
    pub(super) write_time_ns: Option<i64>,
    pub(super) confirmations: Confirmations,
    /// Whether another program has been seen to write the file. See [`super::kernel_locks`].
    pub(super) has_rival: bool,
    /// The size and times that a reclaim has accepted. They differ from the reported ones after an eviction.
    pub(super) accepted: Option<FileStamp>,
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
    /// The file of each [`Handle`], by the handle's address.
    static HANDLES: ManuallyDrop<RefCell<BTreeMap<usize, (Fsp<'static>, FileId)>>> =
        const { ManuallyDrop::new(RefCell::new(BTreeMap::new())) };
    /// The file that the current request has renamed.
    pub(super) static RENAMED: Cell<Option<FileId>> = const { Cell::new(None) };
}

/// Runs `action` on the table of files. `action` must not call the VFS.
pub(super) fn all<R>(action: impl FnOnce(&mut BTreeMap<FileId, File>) -> R) -> R {
    FILES.with(|files| action(&mut files.borrow_mut()))
}

/// Like [`all`], for one file. Returns `None` if the file is not in the table.
pub(super) fn with<R>(file: FileId, action: impl FnOnce(&mut File) -> R) -> Option<R> {
    all(|files| files.get_mut(&file).map(action))
}

/// Returns the handle at `address` and its file, if [`add_handle`] has recorded it. Any address is harmless.
pub(super) fn handle_at(address: usize) -> Option<(Fsp<'static>, FileId)> {
    HANDLES.with(|handles| handles.borrow().get(&address).copied())
}

/// Records a handle until Samba frees it. Returns its file, which for a named stream is the base file.
pub(super) fn add_handle(fsp: Fsp) -> FileId {
    /// Samba may have detached a stream from its base file by the time at which this is dropped.
    struct Forgets(Fsp<'static>, FileId);
    impl Drop for Forgets {
        fn drop(&mut self) {
            let Self(fsp, file) = *self;
            HANDLES.with(|handles| handles.borrow_mut().remove(&fsp.address()));
            remove_open(fsp, file);
            with(file, |known| known.handles.retain(|handle| handle.fsp != fsp));
            forget_if_unused(file);
        }
    }
    let file = fsp.base().unwrap_or(fsp).file_id();
    // SAFETY: `Forgets` removes the handle when Samba frees it.
    let fsp = unsafe { fsp.kept() };
    if HANDLES.with(|handles| handles.borrow_mut().insert(fsp.address(), (fsp, file))).is_none() {
        all(|files| files.entry(file).or_default().handles.push(Handle { fsp, has_changed: false }));
        fsp.keep(Forgets(fsp, file));
    }
    file
}

/// Notes that a handle has created or changed its file.
pub(super) fn note_change(fsp: Fsp, file: FileId) {
    with(file, |known| {
        known.handles.iter_mut().find(|handle| handle.fsp == fsp).map(|it| it.has_changed = true)
    });
}

/// Stops treating a handle as durable. Returns whether it was.
pub(super) fn remove_open(fsp: Fsp, file: FileId) -> bool {
    let remove = |known: &mut File| {
        let was_durable = known.opens.extract_if(.., |open| open.fsp == fsp).count() > 0;
        if was_durable && known.opens.is_empty() {
            known.machine.closes();
        }
        was_durable
    };
    with(file, remove) == Some(true)
}

/// Removes a file from the table if it has no handles left, and no response has to wait for it.
pub(super) fn forget_if_unused(file: FileId) {
    let is_unused = |known: &mut File| {
        let is_owed =
            known.is_strict() && known.machine.has_unsynced_client_changes() && !known.machine.has_failed();
        known.handles.is_empty() && !known.machine.is_busy() && !is_owed
    };
    if with(file, is_unused) == Some(true) {
        all(|files| files.remove(&file));
    }
}

/// Returns the file's only durable open in the cluster, if a client is closing it. `key` is the file's key in
/// `locking.tdb`.
pub(super) fn closing_only_open(key: &[u8]) -> Option<Fsp<'static>> {
    let closing = |file: &mut File| match file.opens[..] {
        [Open { fsp, is_disconnecting: false, .. }] if fsp.has(Flag::Closing) => Some(fsp),
        _ => None,
    };
    with(FileId::of_key(key.try_into().ok()?), closing)?
        .filter(|_| self_fence::page().is_some_and(|page| !page.may_share_file(key)))
}

/// Whether there is a [`closing_only_open`] whose last changes do not concern the cluster. They do if it
/// deletes the file and is clean, because it must not come back without its file.
pub(crate) fn closes_only_open(key: &[u8]) -> bool {
    let deletes = |fsp: Fsp| fsp.has(Flag::InitialDeleteOnClose) || fsp.has(Flag::DeleteOnClose);
    closing_only_open(key).is_some_and(|fsp| !deletes(fsp) || is_announced_dirty(fsp.file_id()))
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
        [Open { fsp, id, is_disconnecting: false, .. }]
            if known.machine.mode() != Mode::Persistent && !known.machine.has_failed() =>
        {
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
    with(file, |known| known.machine.is_announced_dirty()) == Some(true)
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
    /// Notes that the file was `found` changed, although this process has not changed it.
    pub(super) fn note_foreign_change(&mut self, found: Option<FileStamp>) {
        self.has_rival |= found.is_none() || found != self.accepted;
    }

    /// Whether changes are synced before they are acknowledged.
    pub(super) fn is_strict(&self) -> bool {
        self.machine.mode() != Mode::Relaxed
    }

    pub(super) fn is_directory(&self) -> bool {
        self.handles.first().is_some_and(|it| it.fsp.name().stat().mode & libc::S_IFMT == libc::S_IFDIR)
    }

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
