//! Handles a reclaim: checks that the file is in the expected state, and reports a refusal to the sidecar.
//!
//! The record of an open contains a *cookie*, which holds the metadata that the file had when the client was
//! disconnected. Samba refuses a reclaim if the file's current metadata differ from the cookie. But a node
//! that dies cannot save the metadata in the cookie. So this module itself compares the file with the state
//! that the cluster has recorded ([`shim_core::Found::compare`]). It then updates the cookie, so that
//! Samba's comparison succeeds.
//!
//! ```text
//!   tdb_store                               the claim: the open belongs to this process
//!   durable_reconnect
//!     ndr_pull_vfs_default_durable_cookie   the module finds and compares the file; it may refuse here
//!     fstat, fget_dos_attributes            Samba has opened the file; its metadata go into the cookie
//!   tdb_store                               Samba has granted the reclaim; the sidecar reports it
//! ```
//!
//! If the file is not found, the node may have died during a rename (see [`super::moved_file`]). If the
//! comparison cannot tell whether the file has changed, see [`super::doubt`].

use std::cell::Cell;
use std::ffi::{CStr, CString, c_int};

use shim_core::{Comparison, Found, HandleId, TreeId};
use shim_protocol::{FileState, Intent, Refusal, Request, time_of_day_ns};

use super::own_opens::own_opens;
use super::{doubt, moved_file, relock};
use crate::abi::cookie::{self, Cookie, NDR_INVALID};
use crate::abi::kept::Scope;
use crate::abi::smbd::{self, Conn, FileId, Flag, Fsp};
use crate::abi::status::{INVALID_PARAMETER, OBJECT_NAME_NOT_FOUND, SUCCESS, Status};
use crate::abi::tevent::Frame;
use crate::abi::vfs::{self, Handle, Word};
use crate::abi::{Opaque, keeping_errno};
use crate::module::data::{durable, evictions, stamp};
use crate::module::shares::tree_connect;
use crate::module::shares::tree_connect::Protected;
use crate::module::workarounds::sticky_time;
use crate::{connection, self_fence};

/// FILE_ATTRIBUTE_SPARSE_FILE (MS-FSCC 2.6).
const SPARSE: u32 = 0x200;

/// The Unix epoch as a Windows FILETIME, in units of 100 ns since 1601.
const UNIX_EPOCH_NT: u64 = 116_444_736_000_000_000;

/// How far the current CREATE request has progressed in reclaiming a durable handle.
#[derive(Clone, Copy)]
enum Phase {
    /// The CREATE is not a reclaim, or has ended.
    None,
    /// The CREATE asks for a new open. If it is a replay, Samba 4.25 reclaims the open of the first attempt
    /// instead.
    MayBeReplay,
    /// The client has asked to reclaim this open.
    Requested { open: u32 },
    /// The cluster has given the open to this process.
    Claimed(Claimed),
    /// Samba is opening the file of a protected open.
    Opening(Reclaim),
    /// The shim has made all its checks for this reclaim, and is waiting for the CREATE to end.
    Decided,
}

/// What the cluster knows about a claimed open, beyond Samba's records. See
/// [`shim_protocol::Reply::Claimed`].
#[derive(Clone, Copy)]
pub(crate) struct Claimed {
    pub(crate) known: Option<FileState>,
    pub(crate) deletes_file: bool,
    pub(crate) has_marked_file: bool,
}

/// The state of a reclaim while Samba reopens the file.
#[derive(Clone, Copy)]
struct Reclaim {
    tree: TreeId,
    /// Samba's `struct smbXsrv_open`.
    open: Opaque,
    claimed: Claimed,
    /// The decoded durable cookie. It is `None` until the shim has checked and accepted the file that the
    /// cookie refers to.
    cookie: Option<Cookie<'static>>,
    /// The new handle, once Samba has opened the file.
    handle: Option<HandleId>,
    refusal: Option<Refusal>,
    is_in_doubt: bool,
}

/// The paths of a file that was renamed without a change to Samba's records.
struct Rename {
    from: CString,
    /// The cookie points to this string during the reclaim.
    #[expect(dead_code, reason = "only Samba reads it")]
    to: CString,
}

thread_local! {
    static PHASE: Cell<Phase> = const { Cell::new(Phase::None) };
    static RENAME: Cell<Option<Rename>> = const { Cell::new(None) };
}

/// Notes the start of a CREATE request. `reclaimed` is the id of the open that the client wants back, if any.
pub(crate) fn begin_create(reclaimed: Option<u32>) {
    PHASE.set(reclaimed.map_or(Phase::MayBeReplay, |open| Phase::Requested { open }));
}

/// Records that Samba is making a new open, which shows that the current CREATE is not a replay. Samba may
/// make several opens for one CREATE. This returns true only for the first, which is the open that the client
/// asked for.
pub(crate) fn rule_out_replay() -> bool {
    let is_first = matches!(PHASE.get(), Phase::MayBeReplay);
    if is_first {
        PHASE.set(Phase::None);
    }
    is_first
}

/// Notes the end of a CREATE request. If the request was a reclaim, and Samba refused it before claiming the
/// open, this function reports the refusal to the sidecar. Otherwise the sidecar would never learn that the
/// client has lost a handle.
pub(crate) fn end_create(status: Status) {
    if let Phase::Requested { open } = PHASE.replace(Phase::None)
        && status == OBJECT_NAME_NOT_FOUND
        && tree_connect::any()
    {
        connection::ask(&Request::OpenNotFound { open });
    }
}

/// Whether [`end_create`] has anything to do.
pub(crate) fn is_pending() -> bool {
    !matches!(PHASE.get(), Phase::None)
}

/// Whether the current CREATE asks for a new open, and Samba has not begun to make it.
pub(crate) fn may_be_replay() -> bool {
    matches!(PHASE.get(), Phase::MayBeReplay)
}

/// Whether the current CREATE is a reclaim.
pub(crate) fn is_reclaim() -> bool {
    !matches!(PHASE.get(), Phase::None | Phase::MayBeReplay)
}

/// Whether the current CREATE is a reclaim for which Samba has not touched the file yet.
pub(crate) fn is_claiming() -> bool {
    matches!(PHASE.get(), Phase::Requested { .. } | Phase::Claimed { .. })
}

/// Records that the cluster has given the open to this process ([`shim_protocol::Reply::Claimed`]).
pub(crate) fn note_claim(claimed: Claimed) {
    if !matches!(PHASE.get(), Phase::None | Phase::Decided) {
        PHASE.set(Phase::Claimed(claimed));
    }
}

fn opening() -> Option<Reclaim> {
    if let Phase::Opening(reclaim) = PHASE.get() { Some(reclaim) } else { None }
}

/// Turns `posix locking` off while Samba decides whether it gives a protected handle with locks back.
/// [`relock`] then takes those locks.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn lp_posix_locking(share: *const c_int) -> bool {
    let reopened = || opening().filter(|reclaim| reclaim.claimed.known.is_some())?.handle;
    // SAFETY: the caller's argument is passed through.
    let is_on = unsafe { smbd::lp_posix_locking(share) };
    is_on && !reopened().is_some_and(|handle| Fsp::of(handle, &Scope::new()).is_some_and(relock::note_locks))
}

/// Wraps Samba's VFS operation `durable_reconnect`. The arguments `a4` to `a9` are passed on unchanged. In
/// Samba they are `old_cookie` (two machine words), `lease` (only since 4.25), `mem_ctx`, `fsp` and
/// `new_cookie`.
pub(crate) unsafe extern "C" fn durable_reconnect(
    handle: Handle,
    request: Word,
    open: Opaque,
    a4: Word,
    a5: Word,
    a6: Word,
    a7: Word,
    a8: Word,
    a9: Word,
) -> Status {
    let id = own_opens(|own| own.last);
    let claimed = match PHASE.replace(Phase::Decided) {
        Phase::Claimed(claimed) => Some(claimed),
        _ => None,
    };
    let reconnect = || {
        // SAFETY: the caller's arguments are passed through.
        let status = unsafe {
            vfs::smb_vfs_call_durable_reconnect(handle.next(), request, open, a4, a5, a6, a7, a8, a9)
        };
        if status == SUCCESS {
            own_opens(|own| own.expect(id, Intent::Grant));
        }
        status
    };
    let (conn, claimed) = match (handle.conn(), claimed) {
        (Some(conn), None | Some(Claimed { known: None, .. }))
            if matches!(tree_connect::entered(conn), Ok(None)) =>
        {
            return reconnect();
        }
        (Some(conn), Some(claimed)) => (conn, claimed),
        // `conn` is missing, or the cluster has not given the open to this process. The shim then cannot
        // protect the open, so writes through it would not be synced. Kill the process instead, so that the
        // client reconnects.
        _ => self_fence::end_process(),
    };
    let begun = Reclaim {
        tree: conn.id(),
        open,
        claimed,
        cookie: None,
        handle: None,
        refusal: None,
        is_in_doubt: false,
    };
    // The cluster protects this open, so refuse the reclaim unless the client is in a protected share.
    let Ok(Some(share)) = tree_connect::entered(conn) else {
        Reclaim { refusal: Some(Refusal::OtherSharePath), ..begun }.give_back(
            conn,
            id,
            OBJECT_NAME_NOT_FOUND,
        );
        return OBJECT_NAME_NOT_FOUND;
    };
    PHASE.set(Phase::Opening(begun));
    let status = if claimed.known.is_some() {
        crate::module::workarounds::lock_view::with_own_locks(id, false, reconnect)
    } else {
        reconnect()
    };
    let ended = opening().unwrap_or(begun);
    PHASE.set(Phase::Decided);
    let rename = RENAME.take();
    let scope = Scope::new();
    let reopened = ended.handle.and_then(|handle| Fsp::of(handle, &scope));
    if let (SUCCESS, Some(fsp), Some(known)) = (status, reopened, &claimed.known)
        && let Err(refusal) = relock::take(fsp, id, known)
    {
        // SAFETY: these are Samba's arguments, and Samba ignores the handle of a reclaim that has failed.
        unsafe { relock::undo(fsp, id, request, [a4, a5]) };
        Reclaim { refusal: Some(refusal), ..ended }.give_back(conn, id, OBJECT_NAME_NOT_FOUND);
        return OBJECT_NAME_NOT_FOUND;
    }
    if status == SUCCESS {
        ended.protect(reopened, id, share, rename);
    } else {
        ended.give_back(conn, id, status);
    }
    status
}

impl Reclaim {
    /// Starts protecting the open that Samba has just reopened. It is too late for a refusal, so a failure
    /// ends the process.
    fn protect(&self, reopened: Option<Fsp>, id: u32, share: Protected, rename: Option<Rename>) {
        let Some(fsp) = reopened else { self_fence::end_process() };
        if rename.is_some_and(|rename| !moved_file::complete_rename(fsp, &rename.from)) {
            self_fence::end_process();
        }
        fsp.drop_cached_data();
        let Some(known) = self.claimed.known else {
            let persistent = Protected { is_relaxed: false, is_persistent: true, ..share };
            if durable::protect(fsp, id, persistent, false).is_none() {
                self_fence::end_process();
            }
            return;
        };
        fsp.set(Flag::InitialDeleteOnClose, self.claimed.deletes_file);
        fsp.set(Flag::DeleteOnClose, self.claimed.has_marked_file);
        if self.is_in_doubt {
            doubt::distrust(fsp, id);
        }
        let found = stamp::of(fsp);
        let stamp = found.map_or(known.synced, |found| found.stamp);
        // CephFS may raise a file's write time when it evicts a node, and we must then restore the old time.
        // `has_lost_write_time` detects this only if the file is unchanged since its last report to the
        // cluster. To cover changed files too, blame CephFS for any increase of a write time that the SMB
        // client has set explicitly.
        let is_raised = stamp.write_time_ns > known.synced.write_time_ns;
        let by_storage = found.is_some_and(|found| found.has_lost_write_time(known.synced))
            || (is_raised && fsp.has(Flag::WriteTimeForced) && fsp.may_be_on_cephfs());
        evictions::note_change_time(fsp, stamp.change_time_ns.max(known.synced.change_time_ns));
        durable::protect_reclaimed(fsp, id, share, known, stamp);
        // In doubt, the write time may be that of another program, whose backup could rely on it.
        if !self.is_in_doubt {
            sticky_time::restore(fsp, known.synced.write_time_ns, by_storage);
        }
    }

    /// Undoes the claim after a refused reclaim: stores the open's record as disconnected again, and tells
    /// the sidecar the reason for the refusal. Does nothing for a persistent handle, which Samba deals with
    /// itself.
    fn give_back(&self, conn: Conn, id: u32, status: Status) {
        if self.claimed.known.is_none() {
            return;
        }
        let now = UNIX_EPOCH_NT + time_of_day_ns().cast_unsigned() / 100;
        own_opens(|own| own.expect(id, Intent::Disconnect));
        // SAFETY: the open has no file. Samba would make the same call when this process exits, and a second
        // call is a no-op.
        unsafe { smbd::smbXsrv_open_close(self.open, now) };
        own_opens(|own| own.remove(id));
        let refusal = self.refusal.unwrap_or(self.refusal_of_samba(conn, status));
        connection::ask(&Request::ReclaimRefused { open: id, tree_id: conn.tree_id(), refusal });
    }

    /// Infers why Samba itself has refused the reclaim. The evidence is the `status` that Samba returned, and
    /// whether Samba got as far as opening the file.
    fn refusal_of_samba(&self, conn: Conn, status: Status) -> Refusal {
        if self.handle.is_some() || ![OBJECT_NAME_NOT_FOUND, INVALID_PARAMETER].contains(&status) {
            Refusal::NotOpened
        } else if conn.is_read_only() {
            Refusal::NotTriedReadOnly
        } else {
            Refusal::NotTried
        }
    }

    /// Finds the file that `cookie` refers to, and compares that file with the state that the cluster has
    /// recorded.
    fn accept(&self, cookie: Cookie) -> Result<Comparison, Refusal> {
        let Some(known) = &self.claimed.known else { return Ok(Comparison::Unchanged) };
        let ids = (cookie.file(), cookie.inode());
        let scope = Scope::new();
        let conn = Conn::of(self.tree, &scope).ok_or(Refusal::NotOpened)?;
        let (found, moved) = find(conn, cookie.share_path(), cookie.path(), ids)?;
        let comparison = found.compare(known)?;
        if let Some(to) = moved {
            let from = cookie.path().to_owned();
            // SAFETY: `RENAME` keeps the string `to` alive until the reclaim has ended.
            unsafe { cookie.set_path(&to) };
            RENAME.set(Some(Rename { from, to }));
        }
        Ok(comparison)
    }
}

/// Finds the file that a durable handle refers to, and compares the file with `known`, the state that the
/// cluster has recorded. Returns the file's new path if the file was renamed.
pub(crate) fn locate(
    conn: Conn,
    root: &CStr,
    path: &CStr,
    ids: (FileId, u64),
    known: &FileState,
) -> Result<Option<CString>, Refusal> {
    let (found, moved) = find(conn, root, path, ids)?;
    found.compare(known).map(|_| moved)
}

/// Finds the file that a durable handle refers to. Returns its state, and its new path if it was renamed.
pub(crate) fn find(
    conn: Conn,
    root: &CStr,
    path: &CStr,
    (file, inode): (FileId, u64),
) -> Result<(Found, Option<CString>), Refusal> {
    let examine = |fsp| stamp::on_storage(fsp).ok_or(Refusal::NotOpened);
    if root != conn.directory() {
        return Err(Refusal::OtherSharePath);
    }
    let frame = Frame::new();
    let find = |path| match conn.find(&frame, path).map(|(_, fsp)| (fsp, fsp.file_id())) {
        Ok((fsp, found)) if found == file => Ok(fsp),
        Ok((_, found)) if found == (FileId { device: found.device, ..file }) => Err(Refusal::OtherDevice),
        _ => Err(Refusal::FileMissing),
    };
    let moved = match find(path) {
        Err(Refusal::FileMissing) => moved_file::new_name_of(conn, inode, path),
        found => return Ok((examine(found?)?, None)),
    };
    let moved = moved.ok_or(Refusal::FileMissing)?;
    let fsp = find(&moved)?;
    // The search may have found another hard link, which the client must not rename or delete.
    if fsp.name().stat().nlink > 1 {
        return Err(Refusal::FileMissing);
    }
    Ok((examine(fsp)?, Some(moved)))
}

/// Decodes the cookie. In a reclaim, also verifies the file before Samba has changed anything.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn ndr_pull_vfs_default_durable_cookie(ndr: Opaque, flags: c_int, cookie: Cookie) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { cookie::ndr_pull_vfs_default_durable_cookie(ndr, flags, cookie) };
    let Some(reclaim) = opening() else { return result };
    if result != 0 {
        return result;
    }
    let accepted = keeping_errno(|| reclaim.accept(cookie));
    let (refusal, is_in_doubt) = (accepted.err(), accepted == Ok(Comparison::Unknown));
    // SAFETY: the cookie is on the stack of Samba's reconnect function, and is used only during that call.
    let cookie = unsafe { cookie.kept() };
    let cookie = refusal.is_none().then_some(cookie);
    PHASE.set(Phase::Opening(Reclaim { cookie, refusal, is_in_doubt, ..reclaim }));
    if refusal.is_some() { NDR_INVALID } else { result }
}

/// If `fsp` is the handle being reclaimed, copies the file's current metadata into the durable cookie, so
/// that Samba's comparison of the two succeeds. Returns whether the cookie was updated.
pub(crate) fn update_cookie(fsp: Fsp) -> bool {
    let Some(reclaim @ Reclaim { cookie: Some(cookie), .. }) = opening() else { return false };
    let is_reclaimed = fsp.open() == reclaim.open;
    if is_reclaimed {
        cookie.set_stat(&fsp.name().stat());
        PHASE.set(Phase::Opening(Reclaim { handle: Some(fsp.id()), ..reclaim }));
    }
    is_reclaimed
}

/// Wraps the VFS call that reads a file's DOS attributes. That call also loads the file's creation time, so
/// during a reclaim the metadata in the durable cookie must be updated afterwards.
pub(crate) unsafe extern "C" fn fget_dos_attributes(
    handle: Handle,
    fsp: Fsp,
    attributes: *mut u32,
) -> Status {
    // SAFETY: the caller's arguments are passed through.
    let status = unsafe { vfs::smb_vfs_call_fget_dos_attributes(handle.next(), fsp, attributes) };
    // Restore the sparse flag, which Samba before 4.24 loses in a reclaim.
    // SAFETY: `attributes` is set if the call succeeds.
    if update_cookie(fsp) && status == SUCCESS && unsafe { attributes.read() } & SPARSE != 0 {
        fsp.set(Flag::Sparse, true);
    }
    status
}
