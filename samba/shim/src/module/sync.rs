//! Syncs files and directories, regardless of Samba's option `strict sync`.
//!
//! | who waits | how it runs |
//! |---|---|
//! | an asynchronous request | through the share's modules, in `smbd`'s event loop ([`Plan::start`]) |
//! | the whole process | fsync(2) in threads, or else Samba's own blocking sync ([`Plan::run_during`]) |
//! | nobody | fsync(2) of duplicated descriptors, which may outlive the tree connect ([`Detached`]) |
//!
//! This library has no event loop of its own, because the share's other VFS modules may assume that they are
//! always called from the event loop of `smbd`.
//!
//! Limitation: with `vfs_ceph` and `vfs_glusterfs`, a sync cannot run in the background. The client is
//! blocked until the sync has finished.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString, c_int};
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, RawFd};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::{fs, ptr};

use super::unsynced::{self, Changes, Part};
use crate::abi::smbd::{self, Conn, FileId, Flag, Fsp, Name};
use crate::abi::status::{self, Status};
use crate::abi::tevent::{Events, Frame, Request};
use crate::abi::vfs::{self, AioState, OpenHow};
use crate::abi::{Opaque, errno};
use crate::self_fence::without_signals;

/// The result of a sync; an error is an `errno`.
pub(super) type Synced = Result<(), c_int>;

/// A pseudo `errno` for a sync that could not be fully started, for example because the process ran out of
/// descriptors. It is not passed on to the client, because the storage itself has not failed.
pub(super) const NOT_STARTED: c_int = -1;

/// The state of an asynchronous operation of this module.
#[derive(Clone, Copy, Default)]
pub(super) struct Outcome {
    /// The return value of the operation, which is -1 after an error.
    pub(super) result: isize,
    pub(super) aio: AioState,
}

/// An asynchronous operation that completes only after a sync.
pub(super) struct Waiter {
    request: Request,
    /// The handle of the operation. Samba keeps it open as long as the request exists.
    pub(super) fsp: Fsp<'static>,
    /// Tells whether `request` still exists. Samba frees its pending requests when it loses the connection to
    /// the client.
    exists: Weak<()>,
}

impl Waiter {
    /// Creates a waiter for `request`, whose state must be an [`Outcome`]. Returns `None` if there is not
    /// enough memory.
    pub(super) fn new(request: Request, fsp: Fsp) -> Option<Self> {
        let exists = Rc::new(());
        // SAFETY: the handle is used only while the request exists.
        let fsp = unsafe { fsp.kept() };
        let waiter = Self { request, fsp, exists: Rc::downgrade(&exists) };
        request.keep(exists).map(|_| waiter)
    }

    pub(super) fn exists(&self) -> bool {
        self.exists.strong_count() > 0
    }

    pub(super) fn set_outcome(&self, outcome: Outcome) {
        if self.exists() {
            // SAFETY: the request exists, and its state is an `Outcome`.
            unsafe { self.request.state::<Outcome>().write(outcome) };
        }
    }

    /// Makes the event loop `events` complete the operation later. Use this if `request` has not been
    /// returned to Samba yet, because until then it has no completion callback.
    pub(super) fn finish_in(self, events: Events) {
        self.request.post(events);
    }

    /// Completes the operation, with an error if the sync has failed. Samba then responds to its client.
    pub(super) fn finish(self, synced: Synced) {
        if let Err(error) = synced {
            self.set_outcome(Outcome { result: -1, aio: AioState { error, duration_ns: 0 } });
        }
        if self.exists() {
            self.request.done();
        }
    }
}

/// The files and directories that one sync covers.
#[derive(Default)]
pub(super) struct Plan {
    /// The clients' own handles that are to be synced.
    pub(super) handles: Vec<Fsp<'static>>,
    /// Handles that were opened for this sync.
    opened: Vec<Fsp<'static>>,
    changes: Vec<Changes>,
    /// The `errno` of a failure while the plan was prepared. It makes the sync fail.
    error: Option<c_int>,
}

impl Plan {
    /// Plans a sync of a handle's file, and of the directories on its path whose entries have changed.
    pub(super) fn of_file(fsp: Fsp, other_directories: &[CString]) -> Self {
        // SAFETY: the plan is run or started before the current callback returns. If it runs asynchronously,
        // `start` makes any CLOSE of the handle wait for it.
        let fsp = unsafe { fsp.kept() };
        let conn = fsp.conn();
        let path = fsp.name().path();
        let mut plan = Self::default();
        plan.changes.extend(unsynced::changes(fsp.file_id(), Part::Inode));
        let entry = unsynced::changes(fsp.file_id(), Part::Entry);
        if fsp.has(Flag::Pathref) || entry.is_some() || !other_directories.is_empty() {
            // SAFETY: the connection exists. Samba makes the same call for each request.
            unsafe { smbd::chdir_current_service(conn) };
        }
        let mut directories = other_directories.to_vec();
        let (mut directory, name) = split(path);
        match fsp.has(Flag::Pathref) {
            // A symbolic link, a socket or a device has nothing to sync but its directory entry.
            true if ![libc::S_IFREG, libc::S_IFDIR].contains(&(fsp.name().stat().mode & libc::S_IFMT)) => {}
            true => {
                plan.open(conn, &directory, &name);
                // If the file could not be opened, for example because another process has renamed it, its
                // changes must not count as synced.
                if plan.opened.is_empty() {
                    plan.changes.clear();
                }
            }
            false => plan.handles.push(fsp),
        }
        if let Some(entry) = entry {
            plan.changes.push(entry);
            directories.push(directory.clone());
            // The directories on the file's path may be newly created too. So walk up the path, and if a
            // directory's own entry is unsynced, add its parent directory to the plan.
            while directory.as_c_str() != CURRENT {
                let entry = id_of(conn, &directory).and_then(|id| unsynced::changes(id, Part::Entry));
                directory = split(&directory).0;
                directories.extend(entry.is_some().then(|| directory.clone()));
                plan.changes.extend(entry);
            }
        }
        directories.sort();
        directories.dedup();
        directories.iter().for_each(|directory| plan.open(conn, directory, CURRENT));
        plan
    }

    /// Plans a sync of the directory that contains a handle's file, or contained it until its deletion.
    pub(super) fn of_directory_with(fsp: Fsp) -> Self {
        let mut plan = Self::default();
        // SAFETY: the connection exists, and the plan is run or started before the current callback returns.
        unsafe {
            smbd::chdir_current_service(fsp.conn());
            plan.open(fsp.conn().kept(), &split(fsp.name().path()).0, CURRENT);
        }
        plan
    }

    /// Adds a named stream of the file to the plan. Some streams cannot be synced through the VFS modules,
    /// and are not added. If such a stream is stored as a separate file, this function syncs that file at
    /// once. If it is stored as an extended attribute, it needs no sync of its own, because syncing the base
    /// file includes it.
    pub(super) fn add_stream(&mut self, stream: Fsp) {
        // With `fruit:metadata = stream`, `vfs_fruit` panics if this stream is synced.
        const FINDER_INFO: &[u8] = b":AFP_AfpInfo";
        let start = stream.name().stream().and_then(|name| name.to_bytes().get(..FINDER_INFO.len()));
        if !start.is_some_and(|start| start.eq_ignore_ascii_case(FINDER_INFO)) && !needs_main_loop(stream) {
            // SAFETY: the plan is run or started before the current callback returns, and `start` makes any
            // CLOSE of the stream wait for the sync.
            let stream = unsafe { stream.kept() };
            self.handles.push(stream);
        } else if let Some(Err(error)) = stream.duplicate().map(|file| file.sync_all()) {
            self.error = Some(error.raw_os_error().unwrap_or(libc::EIO));
        }
    }

    /// Opens a file or directory and adds it to the plan. Skips it if it no longer exists.
    fn open(&mut self, conn: Conn<'static>, directory: &CStr, name: &CStr) {
        match open(conn, directory, name) {
            Ok(fsp) => self.opened.push(fsp),
            Err(libc::ENOENT) => {}
            Err(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::EACCES) => {
                self.error.get_or_insert(NOT_STARTED);
            }
            Err(error) => self.error = Some(error),
        }
    }

    /// Starts the sync as a talloc child of `parent`. `done` is called from the event loop, or at once if
    /// there is nothing to sync. If Samba cancels the sync by freeing `parent`, `done` is never called.
    pub(super) fn start(self, parent: Opaque, events: Events, done: impl FnOnce(Synced) + 'static) {
        let all: Vec<_> = self.handles.iter().chain(&self.opened).copied().collect();
        let request = Request::new(parent, 0_u8);
        // Register the sync with each handle, so that a CLOSE of the handle waits for the sync. Skip any
        // handle that is already closing. The CLOSE of such a handle is waiting for the operation that caused
        // this sync. When that operation ends, Samba would panic if the sync were still registered with the
        // handle.
        for (fsp, request) in
            self.handles.iter().filter(|fsp| !fsp.has(Flag::Closing)).zip(request.iter().cycle())
        {
            // SAFETY: the handle and the request exist.
            unsafe { smbd::aio_add_req_to_fsp(*fsp, *request) };
        }
        let job = Rc::new(Job { error: Cell::new(self.error), plan: self, request, done: Box::new(done) });
        for fsp in all {
            // SAFETY: the file is open.
            let part = request.and_then(|request| unsafe {
                vfs::smb_vfs_call_fsync_send(fsp.conn().top().next(), request.as_parent(), events, fsp)
            });
            let of_part = Rc::clone(&job);
            if part.and_then(|part| part.then(move |part| of_part.part_has_ended(part))).is_none() {
                job.error.set(Some(libc::ENOMEM));
            }
        }
        job.finish_if_last();
    }

    /// Duplicates the descriptors of the planned files, so that the sync can outlive Samba's handles. Returns
    /// the plan itself as `Err` if that fails, for example because a file has no kernel descriptor.
    pub(super) fn duplicate(self) -> Result<Duplicates, Self> {
        let files: Option<Vec<_>> =
            self.handles.iter().chain(&self.opened).map(|fsp| fsp.duplicate()).collect();
        let Some(files) = files.filter(|_| self.error.is_none()) else { return Err(self) };
        self.opened.into_iter().for_each(close);
        Ok(Duplicates { files, changes: self.changes })
    }

    /// Syncs, and blocks until that is done.
    pub(super) fn run(self) -> Synced {
        self.run_during(|| ()).1
    }

    /// Like [`Self::run`], but also runs `meanwhile`. Files with a kernel descriptor are synced in threads
    /// while `meanwhile` runs. Other files are synced after it has returned.
    pub(super) fn run_during<R>(self, meanwhile: impl FnOnce() -> R) -> (R, Synced) {
        let mut threads = Vec::new();
        let mut others = Vec::new();
        for &fsp in self.handles.iter().chain(&self.opened) {
            // The descriptor stays open, because Samba handles no request until the thread is joined.
            match fsp.kernel_descriptor() {
                Some(descriptor) if fsp.name().stream().is_none() => {
                    threads.push((descriptor, spawn("sync", move || fsync(descriptor))))
                }
                _ => others.push(fsp),
            }
        }
        let result = meanwhile();
        let mut synced = Ok(());
        for fsp in others {
            synced = synced.and(sync_through_modules(fsp));
        }
        for (descriptor, thread) in threads {
            synced = synced.and(thread.map_or_else(|| fsync(descriptor), join));
        }
        synced = synced.and(self.error.map_or(Ok(()), Err));
        self.opened.into_iter().for_each(close);
        if synced.is_ok() {
            self.changes.into_iter().for_each(Changes::are_synced);
        }
        (result, synced)
    }
}

thread_local! {
    static IS_BLOCKING: Cell<bool> = const { Cell::new(false) };
    /// The connections for which [`bind_to_main_loop`] has succeeded. The pointers are only compared, and
    /// never dereferenced.
    static BOUND: ManuallyDrop<RefCell<Vec<Conn<'static>>>> = ManuallyDrop::default();
}

/// Removes `conn` from `BOUND`. Call this for each new connection, because it may have the same memory
/// address as an earlier connection that Samba has freed.
pub(super) fn forget(conn: Conn) {
    BOUND.with(|bound| bound.borrow_mut().retain(|known| *known != conn));
}

/// Whether the fsync in progress was started by the shim itself, as opposed to a client's FLUSH.
pub(super) fn is_own() -> bool {
    IS_BLOCKING.get()
}

/// Syncs a file through the share's VFS modules, with the blocking function that `smbd` uses for
/// `sync always`.
fn sync_through_modules(fsp: Fsp<'static>) -> Synced {
    if needs_main_loop(fsp) {
        return Err(NOT_STARTED);
    }
    bind_to_main_loop(fsp.conn())?;
    IS_BLOCKING.set(true);
    // SAFETY: the file is open.
    let synced = result_of(unsafe { smbd::smb_vfs_fsync_sync(fsp) });
    IS_BLOCKING.set(false);
    // Running out of descriptors is not a storage error: it means that Samba could not create its temporary
    // event loop.
    synced.map_err(|error| if [libc::EMFILE, libc::ENFILE].contains(&error) { NOT_STARTED } else { error })
}

/// Ties the VFS module `ceph_new` to Samba's main event loop, by starting an fsync of the share's root in
/// that loop. `ceph_new` remembers the event loop of its first asynchronous call, and completes all later
/// reads and writes in that loop. Without this function, the first call could come from Samba's blocking
/// sync, which uses a temporary event loop.
fn bind_to_main_loop(conn: Conn<'static>) -> Synced {
    if BOUND.with(|bound| bound.borrow().contains(&conn)) || !conn.has_module(c"ceph_new") {
        return Ok(());
    }
    let events = Events::main().ok_or(NOT_STARTED)?;
    // SAFETY: the connection exists. Samba makes the same call for each request.
    unsafe { smbd::chdir_current_service(conn) };
    let root = open(conn, CURRENT, CURRENT).map_err(|_| NOT_STARTED)?;
    let frame = Frame::new();
    // SAFETY: `root` is an open handle. `ceph_new` finishes the sync before this call returns, so it is safe
    // to free `request` straight away by dropping `frame`.
    let request = unsafe { vfs::smb_vfs_call_fsync_send(conn.top().next(), frame.as_parent(), events, root) };
    drop(frame);
    close(root);
    request.ok_or(NOT_STARTED)?;
    BOUND.with(|bound| bound.borrow_mut().push(conn));
    Ok(())
}

fn fsync(descriptor: RawFd) -> Synced {
    // SAFETY: the call takes no pointers.
    result_of(unsafe { libc::fsync(descriptor) })
}

/// Converts the return value of a sync call, together with `errno`, into a result.
pub(super) fn result_of(returned: c_int) -> Synced {
    match errno() {
        error if returned == 0 || is_unsupported(error) => Ok(()),
        0 => Err(libc::EIO),
        error => Err(error),
    }
}

fn spawn(name: &str, sync: impl FnOnce() -> Synced + Send + 'static) -> Option<JoinHandle<Synced>> {
    without_signals(|| thread::Builder::new().name(name.to_owned()).spawn(sync)).ok()
}

fn join(thread: JoinHandle<Synced>) -> Synced {
    thread.join().unwrap_or(Err(libc::EIO))
}

/// Whether the share has a VFS module that completes its I/O only in Samba's main event loop.
fn needs_main_loop(fsp: Fsp) -> bool {
    fsp.conn().has_module(c"io_uring")
}

/// A [`Plan`] that no longer depends on Samba's handles.
pub(super) struct Duplicates {
    files: Vec<fs::File>,
    changes: Vec<Changes>,
}

impl Duplicates {
    pub(super) fn with(mut self, file: Option<fs::File>) -> Self {
        self.files.extend(file);
        self
    }

    pub(super) fn into_any_file(mut self) -> Option<fs::File> {
        self.files.pop()
    }

    /// Syncs all files, and blocks until that is done.
    pub(super) fn sync(&self) -> Synced {
        self.files.iter().try_for_each(|file| fsync(file.as_raw_fd()))?;
        self.changes.iter().copied().for_each(Changes::are_synced);
        Ok(())
    }
}

/// A sync that runs independently of Samba.
pub(super) enum Detached {
    Running(JoinHandle<Synced>),
    Ended(Synced),
}

impl Detached {
    /// Runs `sync` in a new thread. If no thread can be created, it runs in the calling thread instead.
    pub(super) fn start(sync: impl Fn() -> Synced + Send + Sync + 'static) -> Self {
        let sync = Arc::new(sync);
        let in_thread = Arc::clone(&sync);
        spawn(shim_protocol::BACKGROUND_SYNC_THREAD, move || in_thread())
            .map_or_else(|| Self::Ended(sync()), Self::Running)
    }

    pub(super) fn has_ended(&self) -> bool {
        match self {
            Self::Running(thread) => thread.is_finished(),
            Self::Ended(_) => true,
        }
    }

    pub(super) fn wait(self) -> Synced {
        match self {
            Self::Running(thread) => join(thread),
            Self::Ended(synced) => synced,
        }
    }
}

/// An asynchronous sync in progress. Each of its fsync requests holds a reference to this `Job`. If Samba
/// cancels the sync, the job does not close the handles in `plan.opened`. They do not leak, because Samba
/// cancels a sync only when it is about to close all files anyway.
struct Job {
    plan: Plan,
    /// The talloc parent of the individual fsync requests.
    request: Option<Request>,
    error: Cell<Option<c_int>>,
    done: Box<dyn FnOnce(Synced)>,
}

impl Job {
    fn part_has_ended(self: Rc<Self>, part: Request) {
        let mut aio = AioState::default();
        // SAFETY: the request has ended.
        if unsafe { vfs::smb_vfs_call_fsync_recv(part, &mut aio) } != 0 && !is_unsupported(aio.error) {
            self.error.set(Some(if aio.error == 0 { libc::EIO } else { aio.error }));
        }
        self.finish_if_last();
    }

    /// Drops this reference to the job. The last reference completes the sync.
    fn finish_if_last(self: Rc<Self>) {
        let Some(Self { plan, request, error, done }) = Rc::into_inner(self) else { return };
        if let Some(request) = request {
            // SAFETY: all fsync requests that are talloc children of this request have ended.
            unsafe { request.free() };
        }
        plan.opened.into_iter().for_each(close);
        if error.get().is_none() {
            plan.changes.into_iter().for_each(Changes::are_synced);
        }
        done(error.get().map_or(Ok(()), Err));
    }
}

/// Whether the error means that the file system does not support this sync. Some file systems cannot sync
/// directories, because their directory changes are synchronous anyway.
fn is_unsupported(error: c_int) -> bool {
    [libc::EINVAL, libc::ENOTSUP].contains(&error)
}

/// The current directory, which is also the path of the share's root.
pub(super) const CURRENT: &CStr = c".";

/// Splits a path, relative to the share's root, into its directory and its file name.
pub(super) fn split(path: &CStr) -> (CString, CString) {
    let bytes = path.to_bytes();
    let (directory, name) = match bytes.iter().rposition(|byte| *byte == b'/') {
        Some(at) if at > 0 => (&bytes[..at], &bytes[at + 1..]),
        _ => (CURRENT.to_bytes(), bytes),
    };
    (CString::new(directory).unwrap_or_default(), CString::new(name).unwrap_or_default())
}

fn id_of(conn: Conn, path: &CStr) -> Option<FileId> {
    let frame = Frame::new();
    conn.find(&frame, path).ok().map(|(_, fsp)| fsp.file_id())
}

pub(super) fn as_root<T>(call: impl FnOnce() -> T) -> T {
    // SAFETY: `become_root` and `unbecome_root` take no arguments, and are called as a pair.
    unsafe {
        smbd::become_root();
        let result = call();
        smbd::unbecome_root();
        result
    }
}

/// Opens `name` for a sync. Retries as root on EACCES, because a user may have write but no read access.
pub(super) fn open<'a>(conn: Conn<'a>, directory: &CStr, name: &CStr) -> Result<Fsp<'a>, c_int> {
    let for_reading = || open_with(conn, directory, name, libc::O_RDONLY);
    match for_reading() {
        Err(libc::EACCES) => as_root(for_reading),
        opened => opened,
    }
}

/// Opens `name` in `directory` through the share's modules. `access` contains flags of open(2).
pub(super) fn open_with<'a>(
    conn: Conn<'a>,
    directory: &CStr,
    name: &CStr,
    access: c_int,
) -> Result<Fsp<'a>, c_int> {
    let frame = Frame::new();
    let (directory_name, directory_fsp) = conn.find(&frame, directory).map_err(errno_of)?;
    let (path, kind) = match name == CURRENT {
        true => (Some(directory_name), libc::O_DIRECTORY),
        false => {
            let path = CString::new([directory.to_bytes(), b"/", name.to_bytes()].concat());
            (Name::new(&frame, &path.unwrap_or_default()), libc::O_NOFOLLOW | libc::O_NONBLOCK)
        }
    };
    let (path, name) = path.zip(Name::new(&frame, name)).ok_or(libc::ENOMEM)?;
    open_at(conn, directory_fsp, name, path, access | kind)
}

/// Opens the working directory of the share's modules, which need not be inside the share.
pub(super) fn open_working_directory(conn: Conn<'_>) -> Result<Fsp<'_>, c_int> {
    let frame = Frame::new();
    let name = Name::new(&frame, CURRENT).ok_or(libc::ENOMEM)?;
    open_at(conn, conn.working_directory(), name, name, libc::O_RDONLY | libc::O_DIRECTORY)
}

fn errno_of(status: Status) -> c_int {
    match status {
        status::OBJECT_NAME_NOT_FOUND | status::OBJECT_PATH_NOT_FOUND => libc::ENOENT,
        status::ACCESS_DENIED => libc::EACCES,
        status::TOO_MANY_OPENED_FILES => libc::EMFILE,
        _ => libc::EIO,
    }
}

/// Opens `name` relative to the directory `directory_fsp`. Samba records `path` as the new handle's file
/// name.
fn open_at<'a>(
    conn: Conn<'a>,
    directory_fsp: Fsp,
    name: Name,
    path: Name,
    flags: c_int,
) -> Result<Fsp<'a>, c_int> {
    let how = OpenHow { flags: flags | libc::O_CLOEXEC, mode: 0, resolve: 0 };
    let mut fsp = None;
    // SAFETY: all arguments are valid. The new handle is freed here unless it is returned.
    unsafe {
        status::checked(smbd::create_internal_fsp(conn, path, &mut fsp)).map_err(errno_of)?;
        let fsp = fsp.ok_or(libc::ENOMEM)?;
        let fd = vfs::smb_vfs_call_openat(conn.top().next(), directory_fsp, name, fsp, &how);
        if fd == -1 {
            let error = errno();
            smbd::file_free(ptr::null_mut(), fsp);
            return Err(error);
        }
        smbd::fsp_set_fd(fsp, fd);
        // Call fstat to fill in the handle's inode number. `kernel_descriptor` needs that number to
        // distinguish a real kernel descriptor from a fake descriptor that a VFS module has returned. A
        // directory needs no fstat, because its inode number was filled in when it was looked up.
        if flags & libc::O_DIRECTORY == 0 {
            vfs::smb_vfs_call_fstat(conn.top().next(), fsp, fsp.name().stat_at().cast_mut().cast());
        }
        Ok(fsp)
    }
}

/// Closes and frees a handle that [`open`] returned.
pub(super) fn close(fsp: Fsp) {
    // SAFETY: no other code has this handle.
    unsafe {
        smbd::fd_close(fsp);
        smbd::file_free(ptr::null_mut(), fsp);
    }
}
