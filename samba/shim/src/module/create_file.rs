//! Follows an open from its CREATE to its close, and protects the open when it becomes durable.
//!
//! ```text
//!   create_file       the gate, replays and pending deletions
//!     openat          the last moment for a refusal; next Samba breaks leases, purges orphans and truncates
//!   durable_cookie    the open becomes durable, and in a `relaxed` share perhaps dirty
//!   tdb_store         Samba stores the open as durable, and the cluster commits it while its file is synced
//! ```
//!
//! If the cluster cannot protect the open, the module makes the open non-durable again during `tdb_store`.
//! Samba builds its response afterwards, so the client gets an open without a durable context.

use std::cell::Cell;
use std::ffi::{CStr, c_int};

use shim_protocol::{FileState, Intent};

use super::own_opens::own_opens;
use super::unsynced::{self, Part};
use super::wanted::{OPEN, Wanted};
use super::{
    closed_files, contention, deletion, depot, driver, evictions, files, files_at_rest, groups, locks,
    lookups, reclaim, replay, stale_leases, stamp, sticky_time, sync, tree_connect,
};
use crate::abi::cookie::DurableFlag;
use crate::abi::smbd::{self, Conn, FileId, Flag, Fsp, Name};
use crate::abi::status::{SUCCESS, Status, UNEXPECTED_IO_ERROR};
use crate::abi::vfs::{self, Handle, OpenHow, Word};
use crate::abi::{Opaque, errno, keeping_errno, set_errno};
use crate::{connection, self_fence};

/// FILE_OPENED and FILE_CREATED, two values of CreateAction (MS-SMB2 2.2.14).
const OPENED: c_int = 1;
const CREATED: c_int = 2;

/// Samba's NTCREATEX_FLAG_PERSISTENT_OPEN, since 4.25. Such an open becomes durable whatever its lease is.
const PERSISTENT_OPEN: u32 = 0x4;

/// The access rights with which a client may be able to delete or rename a file: DELETE, MAXIMUM_ALLOWED and
/// GENERIC_ALL (MS-SMB2 2.2.13.1.2).
const MAY_DELETE: u32 = 0x0001_0000 | 0x0200_0000 | 0x1000_0000;

/// SMB2_LEASE_READ_CACHING and SMB2_LEASE_HANDLE_CACHING (MS-SMB2 2.2.13.2.8).
const RH: u32 = 0x1 | 0x2;

/// FILE_DIRECTORY_FILE, one of the CreateOptions.
const DIRECTORY: u32 = 0x1;

/// What the cluster needs to know about a new durable open, beyond Samba's records.
#[derive(Clone, Copy, Default)]
pub(crate) struct NewOpen {
    /// The TreeId of the open's tree connect. Zero if the VFS module has not seen the open.
    pub(crate) tree_id: u32,
    /// Whether the open was made with FILE_DELETE_ON_CLOSE.
    pub(crate) deletes_file: bool,
    /// Whether the CREATE has made the file.
    pub(crate) has_created: bool,
    pub(crate) file_state: FileState,
    /// The open's file. It is `None` for a reclaim.
    pub(crate) file: Option<FileId>,
}

/// A durable open whose CREATE has not been answered yet. Until it is, the open can still be made
/// non-durable.
#[derive(Clone, Copy)]
struct PendingOpen {
    id: u32,
    fsp: Fsp<'static>,
    durable: DurableFlag,
}

thread_local! {
    /// The handle that the last CREATE returned, if that CREATE made a new file.
    static CREATOR: Cell<Option<Fsp<'static>>> = const { Cell::new(None) };
    /// The file of the newest durable open, if the report of that open to the sidecar may be deferred until
    /// after Samba has responded to the CREATE. Otherwise `None`.
    static DEFERRABLE: Cell<Option<FileId>> = const { Cell::new(None) };
    /// The open that most recently became durable.
    static NEW_OPEN: Cell<Option<NewOpen>> = const { Cell::new(None) };
    /// The open that the current CREATE has made durable. It is reset when the CREATE ends.
    static PENDING: Cell<Option<PendingOpen>> = const { Cell::new(None) };
    /// Whether Samba is opening a file for a client, other than in a reclaim.
    static IS_OPENING: Cell<bool> = const { Cell::new(false) };
    /// The status with which [`openat`] has refused the current open, and for which there is no `errno`.
    static REFUSAL: Cell<Option<Status>> = const { Cell::new(None) };
}

/// Called at the start of a CREATE to record which tree connect the request uses. A VFS operation would be
/// too late for this, because in a reclaim Samba stores the open's record before it calls the VFS.
pub(super) fn begin_create(conn: Option<Conn>) {
    if let Some(conn) = conn
        && !reclaim::is_reclaim()
    {
        deletion::before_open(conn);
    }
    let tree_id = conn.filter(|conn| tree_connect::serves_files(*conn)).map_or(0, Conn::tree_id);
    NEW_OPEN.set(Some(NewOpen { tree_id, ..NewOpen::default() }));
    PENDING.set(None);
}

/// Returns the details of the open that most recently became durable. Remembering one open is enough, because
/// Samba stores the open's record before it handles the next CREATE.
pub(crate) fn new_open() -> NewOpen {
    NEW_OPEN.get().unwrap_or_default()
}

/// Returns the encoded group SIDs of the user who sent the current CREATE. Returns `None` unless that CREATE
/// has made its open durable.
pub(crate) fn groups_of_new_open() -> Option<Vec<u8>> {
    groups::of_open(PENDING.get()?.fsp)
}

/// Returns true if we are certain that Samba has not yet changed anything for the current request. The shim
/// can then safely fail a database call on an open's record. We are certain in two cases: during the first
/// step of a reclaim, in which this process claims the open, and in a process that has no tree connect to a
/// file share.
pub(crate) fn has_changed_nothing() -> bool {
    reclaim::is_claiming() || !tree_connect::any()
}

/// Whether Samba is opening a file for a client, other than in a reclaim.
pub(crate) fn is_opening() -> bool {
    IS_OPENING.get()
}

/// Makes `open` non-durable, provided that the current CREATE has just made it durable. Returns false for any
/// other open.
pub(crate) fn withhold_durability(open: u32) -> bool {
    let Some(PendingOpen { id, fsp, durable }) = PENDING.get() else { return false };
    // SAFETY: the CREATE has not ended, so its open exists.
    let is_withheld = id == open && unsafe { durable.clear() };
    if is_withheld {
        files::remove_open(fsp, fsp.file_id());
        PENDING.set(None);
    }
    is_withheld
}

/// Whether [`end_create`] has anything to do.
pub(crate) fn is_in_progress() -> bool {
    PENDING.get().is_some() || replay::is_announced()
}

/// If Samba may respond to the current CREATE before its open is replicated, returns the key of the opened
/// file. Returns `None` if the response has to wait for the replication.
pub(crate) fn deferrable() -> Option<[u8; 24]> {
    DEFERRABLE.get().map(|file| file.key())
}

/// Notes the end of a CREATE.
pub(super) fn end_create() {
    replay::end_announcement(PENDING.take().is_some());
}

pub(super) unsafe extern "C" fn create_file(
    handle: Handle,
    request: Opaque,
    directory: Option<Fsp>,
    name: Name,
    access: u32,
    share_access: u32,
    disposition: u32,
    options: u32,
    attributes: u32,
    oplock: u32,
    lease: Word,
    allocation_size: u64,
    private_flags: u32,
    security: Word,
    eas: Word,
    result: *mut Option<Fsp>,
    action: *mut c_int,
    contexts_in: Word,
    contexts_out: Word,
) -> Status {
    // Find out whether a client has requested this open. Samba also opens files internally, possibly while it
    // holds a share-mode lock, so the handling of stale leases below is limited to requested opens.
    let is_requested = !request.is_null() && reclaim::rule_out_replay();
    let of_client = handle.conn().filter(|conn| tree_connect::serves_files(*conn));
    let mut is_made_earlier = false;
    if let Some(conn) = of_client {
        // SAFETY: `lease` is null or a `struct smb2_lease`, and `conn` is the tree connect of a client.
        let (lease, asks) = unsafe { (lease_key(conn, lease), asks_for_handle_caching(oplock, lease)) };
        let may_be_durable = asks && options & DIRECTORY == 0;
        let wanted = Wanted { conn, directory, name, access, disposition, lease, may_be_durable };
        match before_open(handle, &wanted, is_requested) {
            Ok(is_made) => is_made_earlier = is_made,
            Err(status) => return status,
        }
    }
    let disposition = if is_made_earlier { OPEN } else { disposition };
    // Save the previous value, because Samba calls this function recursively for the streams of a file.
    let outer = IS_OPENING.replace(of_client.is_some());
    let before = name.stat();
    // SAFETY: the caller's arguments are passed through.
    let create = || unsafe {
        vfs::smb_vfs_call_create_file(
            handle.next(),
            request,
            directory,
            name,
            access,
            share_access,
            disposition,
            options,
            attributes,
            oplock,
            lease,
            allocation_size,
            private_flags,
            security,
            eas,
            result,
            action,
            contexts_in,
            contexts_out,
        )
    };
    let status = match of_client.filter(|_| is_requested) {
        Some(conn) => stale_leases::around_open(conn, name, lease != 0, create),
        None => create(),
    };
    if is_requested {
        replay::after_open();
    }
    let status = REFUSAL.take().filter(|_| status != SUCCESS).unwrap_or(status);
    IS_OPENING.set(outer);
    // SAFETY: Samba sets `result` if the call succeeds.
    let opened = (status == SUCCESS && of_client.is_some()).then(|| unsafe { result.read() }).flatten();
    // SAFETY: `action` is null, or points to a variable of the caller.
    let mut action = unsafe { action.as_mut() }.filter(|_| opened.is_some());
    if let Some(action) = action.as_mut().filter(|_| is_made_earlier) {
        **action = CREATED;
    }
    let action = action.map_or(OPENED, |action| *action);
    let creator = opened.filter(|_| action == CREATED);
    if is_requested && creator.is_none() {
        replay::end_announcement(false);
    }
    if let Some(fsp) = opened.filter(|_| !self_fence::is_passive()) {
        if action == CREATED {
            let file = fsp.base().unwrap_or(fsp).file_id();
            [Part::Inode, Part::Entry].into_iter().for_each(|part| unsynced::note(file, part));
        } else if before.nlink != 0 {
            evictions::note_change_time(fsp, stamp::nanoseconds(before.ctime.tv_sec, before.ctime.tv_nsec));
        }
        driver::opened(fsp, action != OPENED);
        if is_requested {
            lookups::opened(fsp);
        }
    }
    // SAFETY: `lease` and `contexts_in` are null, or point to Samba's structures.
    if let Some(fsp) = creator
        && private_flags & PERSISTENT_OPEN == 0
        && unsafe { is_denied_handle_caching(fsp, oplock, lease, contexts_in) }
    {
        report_not_granted(fsp);
    }
    // SAFETY: the kept handle is only compared, and never dereferenced.
    CREATOR.set(creator.map(|fsp| unsafe { fsp.kept() }));
    status
}

/// Prepares a CREATE in a client's tree connect. Returns true if an earlier attempt of it has made the file.
fn before_open(handle: Handle, wanted: &Wanted, is_requested: bool) -> Result<bool, Status> {
    let Wanted { conn, name, access, .. } = *wanted;
    tree_connect::enter_for(conn, &[name.path()], access & MAY_DELETE != 0)?;
    if is_requested {
        tree_connect::enter_linked_file(wanted)?;
    }
    let is_strict = tree_connect::protection(conn).is_some_and(|share| !share.is_relaxed);
    if is_strict && wanted.may_create() && wanted.file().is_none() {
        sync::note_directory_of(conn, name.path());
    }
    // A replay comes first, because the open of its first attempt must not count as a conflict.
    let is_made_earlier = is_requested && replay::before_open(handle, wanted);
    if is_requested && wanted.file().is_some() && contention::settle(wanted)? {
        return Ok(replay::before_open(handle, wanted));
    }
    deletion::check_open(conn, name, false).map(|()| is_made_earlier)
}

/// The key in `leases.tdb` of the lease that a client asks for.
///
/// # Safety
///
/// `conn` is the tree connect of a client, and `lease` is null or a `struct smb2_lease`.
unsafe fn lease_key(conn: Conn, lease: Word) -> Option<[u8; 32]> {
    // SAFETY: the caller upholds this function's safety contract. The structure begins with the lease key.
    let (key, client_guid) = unsafe { (*(lease as *const [u8; 16]).as_ref()?, conn.client_guid()) };
    [client_guid, key].as_flattened().try_into().ok()
}

/// Whether the client asks for read and handle caching, without which a handle cannot be durable.
///
/// # Safety
///
/// `lease` is null or a `struct smb2_lease`.
unsafe fn asks_for_handle_caching(oplock: u32, lease: Word) -> bool {
    /// Samba's BATCH_OPLOCK.
    const BATCH: u32 = 2;
    // SAFETY: in `struct smb2_lease`, the state follows the 16-byte key.
    oplock & BATCH != 0 || (lease != 0 && unsafe { (lease as *const u32).add(4).read() } & RH == RH)
}

/// Whether the client asked for a durable handle with read and handle caching, but was not granted that
/// caching.
///
/// # Safety
///
/// `lease` is null or a `struct smb2_lease`, and `contexts` is null or a `struct smb2_create_blobs`.
unsafe fn is_denied_handle_caching(fsp: Fsp, oplock: u32, lease: Word, contexts: Word) -> bool {
    // SAFETY: the caller upholds this function's safety contract.
    unsafe {
        let has =
            |tag: &CStr| contexts != 0 && !smbd::smb2_create_blob_find(contexts, tag.as_ptr()).is_null();
        asks_for_handle_caching(oplock, lease)
            && (has(c"DH2Q") || has(c"DHnQ"))
            && smbd::fsp_lease_type(fsp) & RH != RH
    }
}

/// Tells the sidecar that Samba has not granted a requested durable handle. Only regular files are reported,
/// because no other file can have a durable handle.
fn report_not_granted(fsp: Fsp) {
    let is_regular = fsp.base().is_none() && fsp.name().stat().mode & libc::S_IFMT == libc::S_IFREG;
    if is_regular && matches!(tree_connect::entered(fsp.conn()), Ok(Some(_))) {
        connection::ask(&shim_protocol::Request::NotGranted { tree_id: fsp.conn().tree_id() });
    }
}

/// The VFS `openat` operation. When a client opens a file for writing or truncation, this cancels any
/// deletion of the file that a dead process has left pending. That must happen now: Samba next purges the
/// file's orphaned opens, and closing them would trigger the deletion. A stream has no `directory`.
pub(super) unsafe extern "C" fn openat(
    handle: Handle,
    directory: Option<Fsp>,
    name: Name,
    fsp: Fsp,
    how: &OpenHow,
) -> c_int {
    if how.flags & libc::O_ACCMODE != libc::O_RDONLY
        && IS_OPENING.get()
        && let Err(status) = deletion::check_write(fsp)
        && fsp.base().is_none()
    {
        // It is too late to cancel. A deleter cannot see this open yet, and may unlink the file under it. The
        // base file of a stream is open already, and this CREATE may have made it.
        REFUSAL.set(Some(status));
        set_errno(libc::EBUSY);
        return -1;
    }
    // SAFETY: the caller's arguments are passed through.
    let open = |how: &OpenHow| unsafe { vfs::smb_vfs_call_openat(handle.next(), directory, name, fsp, how) };
    let fd = match fsp.base() {
        Some(base) => depot::change_names(fsp.conn(), || Some(base.file_id()), || open(how)),
        None => replay::open_file(fsp, how, open),
    };
    if let Some(directory) = directory.filter(|_| fd == -1 && errno() == libc::ENOENT) {
        keeping_errno(|| lookups::missed_in(directory));
    }
    fd
}

/// The VFS operation that Samba calls when it makes an open durable. We start protecting the open here. If
/// this call fails, Samba grants the open without durability.
pub(super) unsafe extern "C" fn durable_cookie(
    handle: Handle,
    fsp: Fsp,
    parent: Word,
    cookie: Word,
) -> Status {
    // SAFETY: the caller's arguments are passed through.
    let status = unsafe { vfs::smb_vfs_call_durable_cookie(handle.next(), fsp, parent, cookie) };
    if status != SUCCESS {
        if CREATOR.get() == Some(fsp) {
            report_not_granted(fsp);
        }
        return status;
    }
    let tree_id = fsp.conn().tree_id();
    let deletes_file = fsp.has(Flag::InitialDeleteOnClose);
    let id = own_opens(|own| own.last);
    // A client may request a durable handle even in a reclaim (MS-SMB2 3.3.5.9.7). In that case the module
    // `reclaim` has already handled the open, so do not treat the open as new.
    if own_opens(|own| own.is_being_granted(id)) {
        return SUCCESS;
    }
    DEFERRABLE.set(None);
    let file_state = match tree_connect::entered(fsp.conn()) {
        Ok(Some(mut share)) => {
            // Force `strict` mode for a persistent handle. Samba lets a client reclaim such a handle even if
            // it had unsynced changes, so `relaxed` mode could lose writes silently.
            // SAFETY: the CREATE is in progress, so the open exists.
            share.is_persistent = unsafe { DurableFlag::before(cookie as _).is_persistent() };
            share.is_relaxed &= !share.is_persistent;
            if share.is_relaxed && !deletes_file && fsp.has_write_caching() {
                DEFERRABLE.set(Some(fsp.file_id()));
            }
            files_at_rest::look_later();
            driver::protect(fsp, id, share, CREATOR.get() == Some(fsp))
        }
        Ok(None) => Some(FileState::default()),
        Err(_) => None,
    };
    let Some(file_state) = file_state else { return UNEXPECTED_IO_ERROR };
    // SAFETY: `fsp` is stored only in `PENDING`, which `end_create` clears when the CREATE ends.
    let fsp = unsafe { fsp.kept() };
    let has_created = CREATOR.get() == Some(fsp);
    NEW_OPEN.set(Some(NewOpen { tree_id, deletes_file, has_created, file_state, file: Some(fsp.file_id()) }));
    PENDING.set(Some(PendingOpen { id, fsp, durable: DurableFlag::before(cookie as _) }));
    own_opens(|own| own.expect(id, Intent::New));
    SUCCESS
}

/// The VFS operation that Samba calls for a durable open whose client has lost its connection. Samba closes
/// the file within this call, and then stores the open as disconnected.
pub(super) unsafe extern "C" fn durable_disconnect(
    handle: Handle,
    fsp: Fsp,
    cookie: Word,
    cookie_len: Word,
    parent: Word,
    new_cookie: Word,
) -> Status {
    let set_disconnecting = |is_disconnecting| {
        files::with(fsp.file_id(), |known| {
            let own = known.opens.iter_mut().filter(|open| open.fsp == fsp);
            own.for_each(|open| open.is_disconnecting = is_disconnecting);
        });
    };
    // A LOCK that is still waiting has invalidated its sequence.
    locks::report(fsp, fsp.file_id());
    set_disconnecting(true);
    let reported =
        files::with(fsp.file_id(), |known| known.write_time_ns.filter(|_| known.machine.needs_ticks()));
    if let Some(time_ns) = reported.flatten() {
        sticky_time::restore(fsp, time_ns, false);
    }
    // SAFETY: the caller's arguments are passed through.
    let disconnect = || unsafe {
        vfs::smb_vfs_call_durable_disconnect(handle.next(), fsp, cookie, cookie_len, parent, new_cookie)
    };
    let status = match protected_id(fsp) {
        // Samba would close an open with delete-on-close. The cluster deletes the file if the open is not
        // reclaimed.
        Some(id) => {
            let flags = [Flag::InitialDeleteOnClose, Flag::DeleteOnClose].map(|flag| (flag, fsp.has(flag)));
            flags.into_iter().for_each(|(flag, _)| fsp.set(flag, false));
            let status = super::lock_view::with_own_locks(id, true, disconnect);
            flags.into_iter().for_each(|(flag, was_set)| fsp.set(flag, was_set));
            status
        }
        None => disconnect(),
    };
    // Clear `is_disconnecting` again. If Samba has decided not to keep the open for a reclaim, it closes the
    // file next, and we must treat that as an ordinary close.
    set_disconnecting(false);
    own_opens(|own| own.disconnects = status == SUCCESS);
    status
}

/// The id of a handle that the cluster protects. Returns `None` for a persistent handle.
fn protected_id(fsp: Fsp) -> Option<u32> {
    let id = files::with(fsp.file_id(), |known| Some(known.opens.iter().find(|open| open.fsp == fsp)?.id))??;
    self_fence::page()?.may_track_id(id).then_some(id)
}

pub(super) unsafe extern "C" fn close(handle: Handle, fsp: Fsp) -> c_int {
    closed_files::before_close(fsp);
    // SAFETY: the caller's arguments are passed through.
    unsafe { vfs::smb_vfs_call_close(handle.next(), fsp) }
}
