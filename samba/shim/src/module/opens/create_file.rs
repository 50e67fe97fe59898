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

use shim_core::{Event, HandleId, Mode, Opening};
use shim_protocol::{FileState, Intent};

use super::own_opens::own_opens;
use super::{contention, deletion, reclaim, replay};
use crate::abi::cookie::DurableFlag;
use crate::abi::kept::Scope;
use crate::abi::smbd::{self, Conn, FileId, Flag, Fsp, Name};
use crate::abi::status::{SUCCESS, Status, UNEXPECTED_IO_ERROR};
use crate::abi::vfs::{self, Handle, OpenHow, Word};
use crate::abi::{Opaque, errno, set_errno};
use crate::module::data::changing::path_of;
use crate::module::data::{batch, depot, driver, durable, evictions, requests, stamp, sync};
use crate::module::internal;
use crate::module::shares::wanted::{OPEN, Wanted};
use crate::module::shares::{groups, tree_connect};
use crate::module::workarounds::{stale_leases, sticky_time};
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
    handle: HandleId,
    durable: DurableFlag,
}

/// What is known of the current CREATE. Each CREATE begins with a new one.
#[derive(Clone, Copy, Default)]
struct Create {
    new_open: NewOpen,
    /// Its handle, if it has made a new file.
    creator: Option<HandleId>,
    /// The open that it has made durable.
    pending: Option<PendingOpen>,
    /// Whether Samba is opening a file for a client, other than in a reclaim.
    is_opening: bool,
    /// The status with which [`openat`] has refused the open, and for which there is no `errno`.
    refusal: Option<Status>,
}

thread_local! {
    static CREATE: Cell<Create> = Cell::default();
}

fn edit<R>(edit: impl FnOnce(&mut Create) -> R) -> R {
    let mut create = CREATE.get();
    let result = edit(&mut create);
    CREATE.set(create);
    result
}

/// Called at the start of a CREATE to record which tree connect the request uses. A VFS operation would be
/// too late for this, because in a reclaim Samba stores the open's record before it calls the VFS.
pub(crate) fn begin_create(conn: Option<Conn>) {
    if let Some(conn) = conn
        && !reclaim::is_reclaim()
    {
        deletion::before_open(conn);
    }
    let tree_id = conn.filter(|conn| tree_connect::serves_files(*conn)).map_or(0, Conn::tree_id);
    CREATE.set(Create { new_open: NewOpen { tree_id, ..NewOpen::default() }, ..Create::default() });
}

/// Returns the details of the open that most recently became durable. Remembering one open is enough, because
/// Samba stores the open's record before it handles the next CREATE.
pub(crate) fn new_open() -> NewOpen {
    CREATE.get().new_open
}

/// Returns the encoded group SIDs of the user who sent the current CREATE. Returns `None` unless that CREATE
/// has made its open durable.
pub(crate) fn groups_of_new_open() -> Option<Vec<u8>> {
    groups::of_open(Fsp::of(CREATE.get().pending?.handle, &Scope::new())?)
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
    CREATE.get().is_opening
}

/// Makes `open` non-durable, provided that the current CREATE has just made it durable. Returns false for any
/// other open.
pub(crate) fn withhold_durability(open: u32) -> bool {
    let Some(PendingOpen { id, handle, durable }) = CREATE.get().pending else { return false };
    // SAFETY: the CREATE has not ended, so its open exists.
    let is_withheld = id == open && unsafe { durable.clear() };
    if is_withheld {
        driver::run(Event::Unprotects(handle));
        edit(|create| create.pending = None);
    }
    is_withheld
}

/// Whether [`end_create`] has anything to do.
pub(crate) fn is_in_progress() -> bool {
    CREATE.get().pending.is_some() || replay::is_announced()
}

/// Notes the end of a CREATE.
pub(crate) fn end_create() {
    replay::end_announcement(edit(|create| create.pending.take()).is_some());
}

pub(crate) unsafe extern "C" fn create_file(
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
    let outer = edit(|create| std::mem::replace(&mut create.is_opening, of_client.is_some()));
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
    let status = edit(|create| create.refusal.take()).filter(|_| status != SUCCESS).unwrap_or(status);
    edit(|create| create.is_opening = outer);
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
        if action != CREATED && before.nlink != 0 {
            evictions::note_change_time(fsp, stamp::nanoseconds(before.ctime.tv_sec, before.ctime.tv_nsec));
        }
        let how = match action {
            OPENED => Opening::Existing,
            CREATED => Opening::Created,
            _ => Opening::Overwritten,
        };
        let (mode, request) = (driver::mode_in(fsp.conn()), requests::current().and_then(requests::describe));
        driver::run(Event::Opened { handle: driver::introduce(fsp), mode, how, request });
        if is_requested && mode == Mode::Strict {
            driver::run(Event::Reached(path_of(fsp)));
        }
    }
    // SAFETY: `lease` and `contexts_in` are null, or point to Samba's structures.
    if let Some(fsp) = creator
        && private_flags & PERSISTENT_OPEN == 0
        && unsafe { is_denied_handle_caching(fsp, oplock, lease, contexts_in) }
    {
        report_not_granted(fsp);
    }
    edit(|create| create.creator = creator.map(Fsp::id));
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
        let directory = internal::id_of(conn, &shim_core::split(name.path()).0);
        directory.map(Event::NamesChange).and_then(driver::run);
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
pub(crate) unsafe extern "C" fn openat(
    handle: Handle,
    directory: Option<Fsp>,
    name: Name,
    fsp: Fsp,
    how: &OpenHow,
) -> c_int {
    if how.flags & libc::O_ACCMODE != libc::O_RDONLY
        && CREATE.get().is_opening
        && let Err(status) = deletion::check_write(fsp)
        && fsp.base().is_none()
    {
        // It is too late to cancel. A deleter cannot see this open yet, and may unlink the file under it. The
        // base file of a stream is open already, and this CREATE may have made it.
        edit(|create| create.refusal = Some(status));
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
        driver::run(Event::Missed(
            (driver::mode_in(directory.conn()) == Mode::Strict).then(|| path_of(directory)),
        ));
    }
    fd
}

/// The VFS operation that Samba calls when it makes an open durable. We start protecting the open here. If
/// this call fails, Samba grants the open without durability.
pub(crate) unsafe extern "C" fn durable_cookie(
    handle: Handle,
    fsp: Fsp,
    parent: Word,
    cookie: Word,
) -> Status {
    // SAFETY: the caller's arguments are passed through.
    let status = unsafe { vfs::smb_vfs_call_durable_cookie(handle.next(), fsp, parent, cookie) };
    let has_created = CREATE.get().creator == Some(fsp.id());
    if status != SUCCESS {
        if has_created {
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
    let file_state = match tree_connect::entered(fsp.conn()) {
        Ok(Some(mut share)) => {
            // Force `strict` mode for a persistent handle. Samba lets a client reclaim such a handle even if
            // it had unsynced changes, so `relaxed` mode could lose writes silently.
            // SAFETY: the CREATE is in progress, so the open exists.
            share.is_persistent = unsafe { DurableFlag::before(cookie as _).is_persistent() };
            share.is_relaxed &= !share.is_persistent;
            durable::protect(fsp, id, share, has_created)
        }
        Ok(None) => Some(FileState::default()),
        Err(_) => None,
    };
    let Some(file_state) = file_state else { return UNEXPECTED_IO_ERROR };
    edit(|create| {
        create.new_open =
            NewOpen { tree_id, deletes_file, has_created, file_state, file: Some(fsp.file_id()) };
        create.pending =
            Some(PendingOpen { id, handle: fsp.id(), durable: DurableFlag::before(cookie as _) });
    });
    own_opens(|own| own.expect(id, Intent::New));
    SUCCESS
}

/// The VFS operation that Samba calls for a durable open whose client has lost its connection. Samba closes
/// the file within this call, and then stores the open as disconnected.
pub(crate) unsafe extern "C" fn durable_disconnect(
    handle: Handle,
    fsp: Fsp,
    cookie: Word,
    cookie_len: Word,
    parent: Word,
    new_cookie: Word,
) -> Status {
    let disconnected = fsp.id();
    driver::run(Event::Disconnects { handle: disconnected, has_ended: false });
    if let Some(time_ns) = driver::query(|process| process.replaced_write_time_ns(fsp.file_id())) {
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
            let status = crate::module::workarounds::lock_view::with_own_locks(id, true, disconnect);
            flags.into_iter().for_each(|(flag, was_set)| fsp.set(flag, was_set));
            status
        }
        None => disconnect(),
    };
    driver::run(Event::Disconnects { handle: disconnected, has_ended: true });
    own_opens(|own| own.disconnects = status == SUCCESS);
    status
}

/// The id of a handle that the cluster protects. Returns `None` for a persistent handle.
fn protected_id(fsp: Fsp) -> Option<u32> {
    let id = driver::known(fsp).and_then(|handle| driver::query(|process| process.open_of(handle)))?;
    self_fence::page()?.may_track_id(id).then_some(id)
}

pub(crate) unsafe extern "C" fn close(handle: Handle, fsp: Fsp) -> c_int {
    if let Some(id) = driver::known(fsp) {
        let is_deleted = driver::query(|process| process.open_of(id)).is_some() && sync::is_deleted(fsp);
        let is_protected = tree_connect::protection(fsp.conn()).is_some();
        driver::run(Event::Closes { handle: id, is_protected, is_deleted });
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { vfs::smb_vfs_call_close(handle.next(), fsp) }
}

/// The VFS operation that ends a tree connect.
pub(crate) unsafe extern "C" fn disconnect(handle: Handle) {
    handle.conn().map(|conn| Event::TreeDisconnects(conn.id())).and_then(driver::run);
    batch::finish();
    // SAFETY: the caller's arguments are passed through.
    unsafe { vfs::smb_vfs_call_disconnect(handle.next()) };
}
