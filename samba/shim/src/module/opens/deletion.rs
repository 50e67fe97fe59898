//! Deletes a file whose delete-on-close open has ended without its client, as a CLOSE would have done.
//!
//! When the sidecar asks for it, the main process of `smbd` forks a *deleter*. This process has no client.
//! For each file it connects to the share as the user of the open, opens the file with FILE_DELETE_ON_CLOSE
//! and closes it. So the rights of the user, the share modes, the recycle bin and the audit log apply. If a
//! deletion hangs, it blocks only its own deleter, and the sidecar requests another deleter. A deleter also
//! [examines](super::examination) the files that a dead process was changing.
//!
//! Until the deleter gets to a file, none of Samba's records marks that file for deletion. So when a client
//! opens such a file, the shim asks the sidecar whether the client may do so. Once Samba has opened the file
//! for writing, the shim never refuses that client, because Samba may already have truncated the file.
//! Instead, the deleter opens the file without FILE_SHARE_WRITE, and so has to wait until that client has
//! closed the file.

use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::ptr;
use std::time::Duration;

use shim_core::Comparison;
use shim_protocol::paths::{ConfiguredPath, OUTSIDE_SHARE, RelativePath, ShareRoot};
use shim_protocol::{ANY_FILE, Deleted, Deletion, Refusal, Reply, Request};

use super::examination;
use crate::abi::smbd::{self, Close, Conn, FileId, Fsp, Name};
use crate::abi::status::{self, Status, checked};
use crate::abi::tevent::{Events, Frame};
use crate::abi::vfs::{self, Handle};
use crate::module::data::stamp;
use crate::module::internal;
use crate::module::shares::impersonation::{as_user, connect, session_of, share_named};
use crate::module::shares::mark::{self, Occasion};
use crate::module::shares::tree_connect;
use crate::self_fence::instance;
use crate::{connection, self_fence};

/// How often the main `smbd` process checks whether the sidecar wants it to fork a deleter process. The
/// interval is short because a client may be waiting for the deletion.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The name of a deleter in `ps`.
const PROCESS_NAME: &CStr = c"smbd-deleter";

/// The arguments of the CREATE with which a deleter opens the file to be deleted (MS-SMB2 2.2.13).
mod create {
    /// DELETE.
    pub(crate) const ACCESS: u32 = 0x1_0000;
    /// FILE_SHARE_READ and FILE_SHARE_DELETE.
    pub(crate) const SHARE_ACCESS: u32 = 0x1 | 0x4;
    /// FILE_OPEN.
    pub(crate) const DISPOSITION: u32 = 1;
    /// FILE_NON_DIRECTORY_FILE.
    pub(crate) const NON_DIRECTORY: u32 = 0x40;
    /// FILE_DELETE_ON_CLOSE.
    pub(crate) const DELETE_ON_CLOSE: u32 = 0x1000;
}

thread_local! {
    /// The value of the page's `deleters_wanted` counter when the last deleter was forked.
    static FORKED_FOR: Cell<u32> = const { Cell::new(0) };
}

/// Waits for any deletions that dead processes have left unfinished in the share. Only the first open or
/// rename in a tree connect waits. Without the wait, a reconnecting client could see a file that it has
/// deleted, or could rename another file to a name that is about to be unlinked. Call this before Samba looks
/// up the path.
pub(crate) fn before_open(conn: Conn) {
    if let Some(share) = tree_connect::note_open(conn)
        && self_fence::page().is_some_and(|page| page.may_delete_file(&ANY_FILE))
    {
        connection::ask(&Request::Opening { file: ANY_FILE, path: share, may_write: false });
    }
}

/// Asks the sidecar whether a client may open the file `name`, if a deletion of that file may be due. If
/// `may_write` is true, the sidecar cancels the deletion. So pass true only after Samba has checked the
/// access that the client has asked for.
pub(crate) fn check_open(conn: Conn, name: Name, may_write: bool) -> Result<(), Status> {
    let stat = name.stat();
    let existing = (stat.nlink != 0).then(|| conn.file_id(&stat).key());
    let Some(file) =
        existing.filter(|file| self_fence::page().is_some_and(|page| page.may_delete_file(file)))
    else {
        return Ok(());
    };
    match connection::ask(&Request::Opening { file, path: name.path().to_bytes().into(), may_write }) {
        Some(Reply::Proceed) => Ok(()),
        _ => Err(status::DELETE_PENDING),
    }
}

/// Like [`check_open`], when Samba is about to open a handle for writing. Also fails if the file has been
/// deleted since Samba looked it up. Samba would open it through `/proc`, and lose the client's data.
pub(crate) fn check_write(fsp: Fsp) -> Result<(), Status> {
    check_open(fsp.conn(), fsp.base().unwrap_or(fsp).name(), true)?;
    match fsp.kernel_stat() {
        Some(stat) if stat.st_nlink == 0 => Err(status::DELETE_PENDING),
        _ => Ok(()),
    }
}

/// Schedules the main process's next check for whether the sidecar wants a deleter.
pub(crate) fn start() {
    if let Some(events) = Events::main() {
        events.after(POLL_INTERVAL, poll);
    }
}

fn poll() {
    if instance::current().is_none_or(|process| process.main_pid != instance::pid()) {
        return;
    }
    let wanted = self_fence::page().map_or(0, |page| page.deleters_wanted());
    // SAFETY: Samba forks its own helpers in the same way, and reaps every child. The sidecar retries if the
    // fork fails.
    if FORKED_FOR.replace(wanted) != wanted && unsafe { libc::fork() } == 0 {
        run_deleter();
        // SAFETY: `_exit` takes no pointer. It skips the exit handlers, which belong to the main process.
        unsafe { libc::_exit(0) };
    }
    start();
}

/// The main function of a deleter. It works until the sidecar has no more files for it.
fn run_deleter() {
    let Some(events) = Events::main() else { return };
    // SAFETY: `prctl` gets a C string. Samba itself calls `smbd_reinit_after_fork` after a fork.
    let status = unsafe {
        libc::prctl(libc::PR_SET_NAME, PROCESS_NAME.as_ptr());
        smbd::smbd_reinit_after_fork(smbd::global_messaging_context(), events, true, ptr::null())
    };
    // Close the listening sockets inherited from the main process. This must come after
    // `smbd_reinit_after_fork`, because the event loop uses them until then.
    connection::client::close_listeners();
    while status == status::SUCCESS
        && let Some(work) = connection::ask(&Request::NextDeletion)
    {
        // Reload the configuration, because the main process may not know a new share yet.
        // SAFETY: this process is not connected to any share.
        let reload = || unsafe { smbd::reload_services(ptr::null_mut(), ptr::null_mut(), true) };
        // Create the talloc frame here, so that it is dropped only after we have reported the result to the
        // sidecar. Dropping it closes the connection to the share, which takes seconds with libgfapi.
        let frame = Frame::new();
        let result = match work {
            Reply::Examine(job) => {
                reload();
                Request::Examined { found: examination::examine(&frame, &job) }
            }
            Reply::Delete(deletion) => {
                reload();
                report_of(&deletion, delete_as_user(&frame, &deletion))
            }
            _ => return,
        };
        connection::ask(&result);
    }
}

fn report_of(deletion: &Deletion, result: Result<Deleted, Status>) -> Request {
    let (result, status) = match result {
        Ok(result) => (result, status::SUCCESS),
        // Samba's records already mark the file for deletion, so our work is done. Samba deletes the file
        // when its last client closes it, unless a client clears the mark.
        Err(status @ status::DELETE_PENDING) => (Deleted::Done, status),
        Err(status @ status::SHARING_VIOLATION) => (Deleted::InUse, status),
        Err(status) => (Deleted::Failed, status),
    };
    Request::Deleted { file: deletion.file, result, status }
}

/// Connects to the file's share, and deletes the file as the user who requested the deletion.
fn delete_as_user(frame: &Frame, deletion: &Deletion) -> Result<Deleted, Status> {
    let (session, user) = session_of(frame, &deletion.owner, deletion.groups.as_deref(), deletion.uid)?;
    let share = share_named(frame, &deletion.share).ok_or(status::BAD_NETWORK_NAME)?;
    let path = RelativePath::new(&deletion.path).ok_or(OUTSIDE_SHARE)?;
    let Some(root) = root_of(frame, share, &user, &deletion.directory)? else {
        return Ok(Deleted::NotMounted);
    };
    match connect(frame, share, root.as_c_str(), session) {
        Ok(conn) if mark::check(conn, shim_core::CURRENT, Occasion::Use).is_err() => Ok(Deleted::NotMounted),
        Ok(conn) => as_user(conn, session, || delete(conn, &path, deletion))?,
        Err(_) => Ok(Deleted::NotMounted),
    }
}

/// Checks that `recorded`, the share's root directory that was recorded with a deletion, matches this node's
/// configuration. The shim makes this check because only `smbd` knows the paths of home directories and
/// usershares. Returns `None` if the share's path is a link into storage that is not mounted.
fn root_of(frame: &Frame, share: c_int, user: &CStr, recorded: &[u8]) -> Result<Option<ShareRoot>, Status> {
    // SAFETY: the share exists. Each pointer passed to `bytes` is null or a C string that stays valid until
    // this function returns. That is also true of `pw_dir` from `getpwnam`, because no other thread of this
    // process looks up users.
    let configured = unsafe {
        let bytes = |text: *const libc::c_char| {
            if text.is_null() { &[][..] } else { CStr::from_ptr(text).to_bytes() }
        };
        ConfiguredPath {
            template: bytes(smbd::lp_path(frame.as_parent(), smbd::lpcfg_noop_substitution(), share)),
            share: bytes(smbd::lp_const_servicename(share)),
            user: user.to_bytes(),
            home: bytes(libc::getpwnam(user.as_ptr()).as_ref().map_or(ptr::null(), |account| account.pw_dir)),
        }
    };
    match ShareRoot::new(recorded, configured) {
        None if !configured.has_dangling_link() => Err(OUTSIDE_SHARE),
        root => Ok(root),
    }
}

/// Deletes the file by opening it with FILE_DELETE_ON_CLOSE, unless it has been replaced or changed.
fn delete(conn: Conn, path: &RelativePath, deletion: &Deletion) -> Result<Deleted, Status> {
    let frame = Frame::new();
    let path = path.as_c_str();
    let known = &deletion.state;
    // Do not delete a file that may have been modified since the cluster recorded its state. A file that has
    // been rolled back to an older state (`FileRolledBack`) is still deleted.
    let is_changed = |fsp| {
        let found = stamp::on_storage(fsp).ok_or(status::UNEXPECTED_IO_ERROR);
        found.map(|found| matches!(found.compare(known), Ok(Comparison::Unknown) | Err(Refusal::FileChanged)))
    };
    let find = || match conn.find(&frame, path) {
        Ok((name, fsp)) if fsp.file_id() == FileId::from(deletion.file) => {
            Ok(if is_changed(fsp)? { Err(Deleted::Changed) } else { Ok(name) })
        }
        Ok(_) | Err(status::OBJECT_NAME_NOT_FOUND | status::OBJECT_PATH_NOT_FOUND) => {
            let is_mounted = tree_connect::device_of(conn, conn.directory()) == Some(known.root_device);
            Ok(Err(if is_mounted { Deleted::Missing } else { Deleted::NotMounted }))
        }
        Err(status) => Err(status),
    };
    // First open the file without `FILE_SHARE_WRITE`, to keep writers out. While we hold this handle, no
    // client can write to the file between the next check in `find` and the deletion.
    let guard = match find()? {
        Ok(name) => open(conn, name, 0)?,
        Err(result) => return Ok(result),
    };
    // The times of a file that was being changed prove nothing, so only the cluster knows of a later write.
    let is_cancelled = || {
        known.is_changing
            && connection::ask(&Request::Deleting { file: deletion.file }) != Some(Reply::Proceed)
    };
    let marked = find().and_then(|found| match found {
        Ok(_) if is_cancelled() => Ok(Deleted::Changed),
        Ok(name) => open(conn, name, create::DELETE_ON_CLOSE).and_then(close).map(|()| Deleted::Done),
        Err(result) => Ok(result),
    });
    let mut result = close(guard).and(marked)?;
    // A successful CLOSE does not prove that the file is gone, so look it up again.
    if result == Deleted::Done {
        match find()? {
            // The file still exists. Open it to find out why: DELETE_PENDING means that it will be deleted
            // when another client closes it.
            Ok(name) => return open(conn, name, 0).and_then(close).and(Err(status::CANNOT_DELETE)),
            Err(Deleted::Changed) => result = Deleted::Changed,
            Err(_) => {}
        }
    }
    // Sync the parent directory before the deletion is reported as done. We sync the descriptor directly,
    // because a sync through the VFS needs a thread pool, which a connection without a client lacks.
    if let Ok(directory) = internal::open(conn, &shim_core::split(path).0, shim_core::CURRENT) {
        let _ = directory.fsp().duplicate().map(|directory| directory.sync_all());
    }
    Ok(result)
}

fn open<'a>(conn: Conn<'a>, name: Name, options: u32) -> Result<Fsp<'a>, Status> {
    open_with(conn.top(), name, (create::ACCESS, create::SHARE_ACCESS), options)
}

/// Opens a file internally, and fails if anybody else has access to its data.
pub(crate) fn open_exclusively<'a>(module: Handle<'a>, name: Name) -> Result<Fsp<'a>, Status> {
    open_with(module, name, (create::ACCESS, 0), 0)
}

fn open_with<'a>(
    module: Handle<'a>,
    name: Name,
    share_mode: (u32, u32),
    options: u32,
) -> Result<Fsp<'a>, Status> {
    let (access, share_access) = share_mode;
    let mut fsp = None;
    // SAFETY: Samba makes the same call, with a null request, for its internal opens.
    checked(unsafe {
        vfs::smb_vfs_call_create_file(
            module,
            ptr::null_mut(),
            None,
            name,
            access,
            share_access,
            create::DISPOSITION,
            create::NON_DIRECTORY | options,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            &raw mut fsp,
            ptr::null_mut(),
            0,
            0,
        )
    })?;
    fsp.ok_or(status::INTERNAL_ERROR)
}

pub(crate) fn close(fsp: Fsp) -> Result<(), Status> {
    // SAFETY: the handle is a result of `open_with`, and is not used again.
    checked(unsafe { smbd::close_file_free(ptr::null_mut(), &mut Some(fsp), Close::Normal) })
}
