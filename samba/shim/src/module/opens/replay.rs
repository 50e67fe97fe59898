//! Handles a CREATE that a client sends again, because its server died before the response.
//!
//! The first attempt may have left an open and a file behind, and the replay would conflict with both. So the
//! first attempt is undone, and Samba carries out the replay as a new request. The CreateGuid tells which
//! attempts belong together (MS-SMB2 3.3.5.9.10).
//!
//! - If the first attempt has committed its open, the sidecar closes that. A file that it has made is reused
//!   if it is empty and unchanged, and is otherwise opened.
//! - If it has only been announced, the file is reused if it is empty, belongs to the user, is not open, and
//!   [shows that the first attempt has made it](super::verifier).
//!
//! Samba takes a reused file for one that it has just made, and so gives it the ACL and the attributes that
//! the first attempt may not have stored. The file is never unlinked, because a program on another machine
//! may have it open.
//!
//! Only a `strict` share announces a CREATE, because that takes a commit. The cluster forgets the
//! announcement before any other SMB request makes a file of that name.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::{CStr, c_int};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd;

use shim_protocol::page::key_hash;
use shim_protocol::{Create, Reply, Request};

use super::{deletion, reclaim, verifier};
use crate::abi::errno;
use crate::abi::smbd::{self, Conn, FileId, Fsp, Stat};
use crate::abi::tevent::Frame;
use crate::abi::vfs::{self, Handle, OpenHow};
use crate::module::data::stamp;
use crate::module::internal;
use crate::module::shares::tree_connect;
use crate::module::shares::wanted::Wanted;
use crate::module::workarounds::stale_leases;
use crate::{connection, self_fence};

thread_local! {
    /// The CreateGuid of the current CREATE, if that may get a protected handle.
    static CREATE_GUID: Cell<Option<[u8; 16]>> = const { Cell::new(None) };
    /// The name for which the cluster has recorded the current CREATE.
    static ANNOUNCED: Cell<Option<u64>> = const { Cell::new(None) };
    /// The CreateGuid of an announced CREATE that has yet to make its file.
    static UNMADE: Cell<Option<[u8; 16]>> = const { Cell::new(None) };
    /// The file that the current CREATE gets when Samba tries to make one.
    static REUSED: Cell<Option<FileId>> = const { Cell::new(None) };
    /// The keys that this process has in Samba's replay cache. This is never dropped, because Samba may
    /// delete records while it exits.
    static CACHED: ManuallyDrop<RefCell<BTreeSet<[u8; 32]>>> = ManuallyDrop::default();
}

/// Notes the start of a CREATE, with its tree connect and CreateGuid if it asks for a durable v2 handle.
pub(crate) fn begin_create(durable: Option<(Conn, [u8; 16])>) {
    let protected = durable.filter(|(conn, _)| tree_connect::protection(*conn).is_some());
    CREATE_GUID.set(protected.map(|(_, create_guid)| create_guid));
}

/// Undoes an earlier attempt of the current CREATE, and announces this one if it is about to make a file.
/// Returns true if the earlier attempt has made the file, and the file has to be opened as it is.
pub(crate) fn before_open(handle: Handle, wanted: &Wanted) -> bool {
    let Wanted { conn, name, lease, .. } = *wanted;
    UNMADE.set(None);
    let (Some(share), Some(page)) = (tree_connect::protection(conn), self_fence::page()) else {
        return false;
    };
    let hash = hash_of(conn, &[name.path()]);
    let file = wanted.file().map(|file| file.key());
    let makes_file = file.is_none() && wanted.may_create();
    let create_guid = CREATE_GUID.get().filter(|_| wanted.may_be_durable && name.stream().is_none());
    let announces = create_guid.is_some() && makes_file && !share.is_relaxed;
    if makes_file && !announces {
        before_new_name(conn, &[name.path()]);
    }
    let Some(create_guid) = create_guid else { return false };
    let may_have_open = match lease {
        Some(lease) => page.may_track_lease(&lease),
        None => file.is_some_and(|file| page.may_track_file(&file)),
    };
    if !(announces || may_have_open || page.may_be_new_name(hash)) {
        return false;
    }
    // SAFETY: `conn` is the tree connect of a client. `geteuid` takes no arguments.
    let (client_guid, uid) = unsafe { (conn.client_guid(), libc::geteuid()) };
    let directory = wanted.directory.map_or(0, |directory| directory.name().stat().inode);
    let create = Create { name: hash, client_guid, create_guid, directory, uid, file, lease, announces };
    let reply = connection::ask(&Request::Creating(create));
    ANNOUNCED.set((announces || matches!(reply, Some(Reply::Replayed { .. }))).then_some(hash));
    UNMADE.set(announces.then_some(create_guid));
    let Some(Reply::Replayed { committed }) = reply else { return false };
    let stat = name.stat();
    let is_own = match committed {
        // A later change, such as a named stream, may be another client's.
        Some(known) => stamp::nanoseconds(stat.ctime.tv_sec, stat.ctime.tv_nsec) <= known.change_time_ns,
        None => (stat.uid == uid || inherits_owner(wanted)) && verifier::is_made_by(create_guid, &stat),
    };
    let is_undone = is_own && wanted.may_create() && reuse_if_unused(handle, wanted).is_some();
    committed.is_some() && !is_undone
}

/// Whether the file has the owner of its directory because of the option `inherit owner`.
fn inherits_owner(Wanted { conn, directory, name, .. }: &Wanted) -> bool {
    conn.inherits_owner() && directory.is_some_and(|directory| directory.name().stat().uid == name.stat().uid)
}

/// Hides the file from Samba until [`open_reused`], if it is empty and nobody has it open.
fn reuse_if_unused(handle: Handle, wanted: &Wanted) -> Option<()> {
    let (frame, file) = (Frame::new(), wanted.file()?);
    let (name, _) = wanted.conn.find(&frame, wanted.name.path()).ok()?;
    // The guard fails if another client has the file. It is opened as root, because the file may lack its
    // ACL.
    let guard = internal::as_root(|| deletion::open_exclusively(handle.next(), name)).ok()?;
    let is_unused = guard.file_id() == file && is_empty_file(&guard.name().stat()) && !has_local_writer(guard)
        // Samba will not ask about a file that it cannot see. This cancels a deletion that is due.
        && deletion::check_open(wanted.conn, wanted.name, true).is_ok();
    // A crashed process leaves its lease behind, which Samba would take for that of a live open.
    if let Some(lease) = wanted.lease.filter(|_| is_unused) {
        stale_leases::remove(file, lease);
    }
    let _ = internal::as_root(|| deletion::close(guard));
    REUSED.set(is_unused.then_some(file));
    // SAFETY: Samba has not begun to open the file.
    is_unused.then(|| unsafe { wanted.name.forget_file() })
}

fn is_empty_file(stat: &Stat) -> bool {
    (stat.size, stat.nlink, stat.mode & libc::S_IFMT) == (0, 1, libc::S_IFREG)
}

/// Opens a file that is no stream. `open` passes the call to the next module.
pub(crate) fn open_file(fsp: Fsp, how: &OpenHow, open: impl Fn(&OpenHow) -> c_int) -> c_int {
    if let Some(fd) = open_reused(fsp, how, &open) {
        return fd;
    }
    let fd = open(how);
    if fd != -1
        && how.flags & libc::O_EXCL != 0
        && let Some(create_guid) = UNMADE.take()
    {
        with_descriptor(fsp, fd, |stat| stat.inspect(|stat| verifier::store(create_guid, fsp, stat)));
    }
    fd
}

/// Lends `fd` to a handle that Samba is still opening, and calls `work` with the state of its file.
fn with_descriptor<T>(fsp: Fsp, fd: c_int, work: impl FnOnce(Option<Stat>) -> T) -> T {
    let mut stat = Stat::zeroed();
    // SAFETY: the handle has no other descriptor, and gives this one back. `stat` is writable.
    unsafe {
        smbd::fsp_set_fd(fsp, fd);
        let has_stat = vfs::smb_vfs_call_fstat(fsp.conn().top().next(), fsp, &raw mut stat) == 0;
        let result = work(has_stat.then_some(stat));
        smbd::fsp_set_fd(fsp, -1);
        result
    }
}

/// If Samba is about to make the file that is reused, returns a descriptor of that file.
fn open_reused(fsp: Fsp, how: &OpenHow, open: impl Fn(&OpenHow) -> c_int) -> Option<c_int> {
    if how.flags & libc::O_CREAT == 0 {
        return None;
    }
    let file = REUSED.take()?;
    let flags = how.flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC) | libc::O_NOFOLLOW;
    let how = OpenHow { flags, mode: 0, ..*how };
    let mut fd = open(&how);
    // A file's creator may write it regardless of its mode. But a module would keep root's credentials.
    if fd == -1 && errno() == libc::EACCES && !fsp.conn().bypasses_kernel() {
        fd = internal::as_root(|| open(&how));
    }
    if fd == -1 {
        return None;
    }
    // The name may lead to another file by now.
    with_descriptor(fsp, fd, |stat| {
        let is_same = stat.is_some_and(|stat| fsp.conn().file_id(&stat) == file && is_empty_file(&stat));
        if !is_same {
            // SAFETY: the handle has the descriptor, which Samba has not seen.
            unsafe { vfs::smb_vfs_call_close(fsp.conn().top().next(), fsp) };
        }
        is_same.then_some(fd)
    })
}

/// Call this when Samba has carried out the current CREATE.
pub(crate) fn after_open() {
    REUSED.set(None);
    UNMADE.set(None);
}

/// Whether a program on this machine has the file open for writing. The kernel then refuses a read lease. A
/// network file system refuses it for other reasons too, so it is not asked.
fn has_local_writer(fsp: Fsp) -> bool {
    /// From asm-generic/fcntl.h.
    const F_SETSIG: c_int = 10;
    let descriptor = fsp.kernel_descriptor().filter(|_| !fsp.is_remote() && !fsp.is_on_nfs());
    internal::as_root(|| {
        let Some(file) = descriptor.and_then(|it| File::open(format!("/proc/self/fd/{it}")).ok()) else {
            return false;
        };
        // SAFETY: the descriptor is open. The lease ends with it, and SIGURG, unlike SIGIO, is ignored.
        unsafe {
            libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG) == 0
                && libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) != 0
                && errno() == libc::EAGAIN
        }
    })
}

/// Called before a request that is not announced makes a name. The parts of its path are relative to the
/// share.
pub(crate) fn before_new_name(conn: Conn, path: &[&CStr]) {
    let name = hash_of(conn, path);
    if tree_connect::protection(conn).is_some()
        && self_fence::page().is_some_and(|page| page.may_be_new_name(name))
    {
        connection::ask(&Request::NotCreating { name });
    }
}

fn hash_of(conn: Conn, path: &[&CStr]) -> u64 {
    let parts = [conn.directory()].into_iter().chain(path.iter().copied());
    let components = parts.flat_map(|part| part.to_bytes().split(|byte| *byte == b'/'));
    key_hash(&Vec::from_iter(components.filter(|name| !matches!(name, [] | [b'.']))).join(&b'/'))
}

/// Whether the cluster has recorded the current CREATE.
pub(crate) fn is_announced() -> bool {
    ANNOUNCED.get().is_some()
}

/// Ends the announcement of the current CREATE. The grant of a protected open has done that already.
pub(crate) fn end_announcement(is_granted: bool) {
    if let Some(name) = ANNOUNCED.take().filter(|_| !is_granted) {
        connection::ask(&Request::NotCreating { name });
    }
}

/// Whether Samba may be about to look the current CREATE up in its replay cache.
pub(crate) fn may_be_replay() -> bool {
    CREATE_GUID.get().is_some() && reclaim::may_be_replay()
}

/// Notes that this process stores or deletes a record of `smbXsrv_open_global.tdb`. Since Samba 4.25, the
/// records whose key is a ClientGuid and a CreateGuid are the replay cache.
pub(crate) fn note_replay_cache(key: &[u8], is_stored: bool) {
    let Ok(key) = key.try_into() else { return };
    CACHED.with(
        |cached| if is_stored { cached.borrow_mut().insert(key) } else { cached.borrow_mut().remove(&key) },
    );
}

/// Whether this is an entry of the replay cache that another process has left, and that names no open which
/// Samba could give back. The value is the id of the open, or zero while the CREATE is in progress.
pub(crate) fn is_abandoned_attempt(key: &[u8], value: &[u8]) -> bool {
    let (Ok(key), Ok(open)) = (<[u8; 32]>::try_from(key), value.try_into().map(u32::from_be_bytes)) else {
        return false;
    };
    let has_open = open != 0 && self_fence::page().is_none_or(|page| page.may_track_id(open));
    !has_open && !CACHED.with(|cached| cached.borrow().contains(&key))
}
