//! Syncs files and directories, regardless of Samba's option `strict sync`.
//!
//! | storage | how a sync runs |
//! |---|---|
//! | of the kernel | fsync(2) of [`Duplicates`] of the descriptors, in threads |
//! | `vfs_ceph`, `vfs_glusterfs` | through the share's modules, in `smbd`'s event loop ([`Plan::start`]) |
//! | any, if the above is not possible | while the process waits ([`Plan::run`]) |
//!
//! This library has no event loop of its own, because the share's other VFS modules may assume that they are
//! always called from the event loop of `smbd`.
//!
//! Limitation: with `vfs_ceph` and `vfs_glusterfs`, the process goes on only during the syncs of a WRITE, a
//! FLUSH or an IOCTL. Samba panics if a tree connect ends during a sync for which no request waits.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString, c_int};
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::rc::Rc;
use std::{fs, ptr, thread};

use shim_core::{CURRENT, Changes, Errno, HandleId, Part, Route, SyncResult, TreeId, split};

use super::view::unsynced;
use crate::abi::errno;
use crate::abi::kept::Scope;
use crate::abi::smbd::{self, Conn, FileId, Flag, Fsp, Stat};
use crate::abi::tevent::{Events, Frame, RawRequest};
use crate::abi::vfs::{self, AioState};
use crate::module::internal::{Opened, as_root, id_of, open};
use crate::self_fence::without_signals;

/// The files and directories that one sync covers.
#[derive(Default)]
pub(crate) struct Plan<'a> {
    /// Samba's own handles that are to be synced.
    handles: Vec<Fsp<'a>>,
    /// Handles that were opened for this sync.
    opened: Vec<Opened<'a>>,
    /// Files that were opened for this sync without Samba.
    reopened: Vec<fs::File>,
    directories: Vec<(Conn<'a>, CString)>,
    changes: Vec<Changes>,
    /// Why a part could not be opened, for example for lack of descriptors.
    missing: Option<Errno>,
    /// Whether a part is not in a file system of the kernel.
    bypasses_kernel: bool,
}

impl<'a> Plan<'a> {
    /// Opens what the process wants synced.
    pub(crate) fn of(wanted: &shim_core::Plan, scope: &'a Scope) -> Self {
        let mut plan = Self::default();
        let handle = |id: &HandleId| Fsp::of(*id, scope);
        match &wanted.route {
            Some(Route::Handle(id)) => handle(id).into_iter().for_each(|fsp| plan.add_handle(fsp)),
            Some(Route::BaseOf(id)) => {
                handle(id).and_then(Fsp::base).into_iter().for_each(|fsp| plan.add_handle(fsp))
            }
            Some(Route::Path(path)) => {
                Conn::of(path.tree, scope).into_iter().for_each(|conn| plan.add_path(conn, &path.name))
            }
            None => {}
        }
        wanted.streams.iter().filter_map(handle).for_each(|stream| plan.add_stream(stream));
        for path in &wanted.directories {
            Conn::of(path.tree, scope).into_iter().for_each(|conn| plan.add_directory(conn, &path.name));
        }
        plan
    }

    fn add_handle(&mut self, fsp: Fsp<'a>) {
        self.add_file(fsp.conn(), fsp, Some(fsp).filter(|fsp| !fsp.has(Flag::Pathref)));
    }

    /// Adds a handle's file, and the directories on its path whose entries have changed. `usable` is the
    /// handle, if it can be synced.
    fn add_file(&mut self, conn: Conn<'a>, fsp: Fsp, usable: Option<Fsp<'a>>) {
        let file = fsp.file_id();
        let (mut directory, name) = split(fsp.name().path());
        let entry = unsynced().changes(file, Part::Entry);
        let changes = [Part::Inode, Part::Times].map(|part| unsynced().changes(file, part));
        // A symbolic link, a socket, a device or a deleted file has nothing to sync but its directory entry.
        let has_contents = [libc::S_IFREG, libc::S_IFDIR].contains(&(fsp.name().stat().mode & libc::S_IFMT));
        if has_contents && !is_deleted(fsp) {
            if let Some(usable) = usable {
                self.handles.push(usable);
            } else if let Some(file) = reopen(fsp) {
                self.reopened.push(file);
            } else if !self.open(conn, &directory, &name) {
                // Another process has renamed the file.
                self.missing = Some(libc::ENOENT);
            }
        }
        self.changes.extend(changes.into_iter().flatten());
        let Some(entry) = entry else { return };
        self.changes.push(entry);
        self.add_directory(conn, &directory);
        // The directories on the file's path may be newly created too. So walk up the path, and if a
        // directory's own entry is unsynced, add its parent directory to the plan.
        while directory.as_c_str() != CURRENT {
            let entry = id_of(conn, &directory).and_then(|id| unsynced().changes(id, Part::Entry));
            directory = split(&directory).0;
            if let Some(entry) = entry {
                self.changes.push(entry);
                self.add_directory(conn, &directory);
            }
        }
    }

    /// Like [`Self::add_file`], for a file without a handle. Adds nothing if it no longer has this path.
    fn add_path(&mut self, conn: Conn<'a>, path: &CStr) {
        let frame = Frame::new();
        if let Some((_, fsp)) = as_root(|| enter(conn).then(|| conn.find(&frame, path).ok())).flatten() {
            self.add_file(conn, fsp, None);
        }
    }

    /// Adds a directory, unless the plan has it.
    pub(crate) fn add_directory(&mut self, conn: Conn<'a>, path: &CStr) {
        if !self.directories.iter().any(|known| (known.0, &*known.1) == (conn, path)) {
            self.directories.push((conn, path.into()));
            let opened = self.opened.len();
            self.open(conn, path, CURRENT);
            // Until this sync has ended, another process has to sync the directory too before it tells its
            // names.
            let noted = self.opened.get(opened).map(|directory| id_of_directory(directory.fsp()));
            noted.into_iter().for_each(|directory| unsynced().note(directory, Part::Inode));
            self.changes.extend(noted.and_then(|directory| unsynced().changes(directory, Part::Inode)));
        }
    }

    /// Adds a file or directory that was opened without Samba.
    pub(crate) fn add_opened(&mut self, file: fs::File) {
        self.reopened.push(file);
    }

    /// Adds a named stream, unless the sync of its base file includes it because it is an extended attribute.
    fn add_stream(&mut self, stream: Fsp<'a>) {
        let is_called = |name: &[u8]| {
            let start = stream.name().stream().and_then(|own| own.to_bytes().get(..name.len()));
            start.is_some_and(|start| start.eq_ignore_ascii_case(name))
        };
        let conn = stream.conn();
        let is_apple_double = is_called(b":AFP_Resource")
            && conn.has_module(c"fruit")
            && !conn.option_of(c"fruit", c"resource").to_bytes().eq_ignore_ascii_case(b"stream");
        // With `fruit:metadata = stream`, `vfs_fruit` panics if the Finder info is synced through it.
        let is_attribute =
            is_called(b":AFP_AfpInfo") || (conn.has_module(c"streams_xattr") && !is_apple_double);
        if stream.kernel_descriptor().is_some() {
            self.handles.push(stream);
        } else if is_attribute || (is_apple_double && self.add_apple_double(stream)) {
            // The plan already has the file that contains the stream.
        } else if needs_main_loop(stream) {
            // Only a sync of the whole file system reaches this stream.
            self.missing = Some(libc::ENOENT);
        } else {
            self.handles.push(stream);
        }
    }

    /// Adds the file `._NAME` in which `vfs_fruit` keeps a resource fork, and its directory. Returns false if
    /// there is no such file.
    fn add_apple_double(&mut self, fork: Fsp<'a>) -> bool {
        let (directory, name) = split(fork.base().unwrap_or(fork).name().path());
        let name = CString::new([b"._", name.to_bytes()].concat()).unwrap_or_default();
        let exists = self.open(fork.conn(), &directory, &name);
        if exists {
            self.add_directory(fork.conn(), &directory);
        }
        exists
    }

    /// Opens a file or directory and adds it to the plan. Returns false if it no longer exists.
    fn open(&mut self, conn: Conn<'a>, directory: &CStr, name: &CStr) -> bool {
        self.bypasses_kernel |= conn.bypasses_kernel();
        let is_entered = enter(conn) || as_root(|| enter(conn));
        match if is_entered { open(conn, directory, name) } else { Err(libc::EACCES) } {
            Ok(fsp) => self.opened.push(fsp),
            Err(libc::ENOENT) => return false,
            Err(error) => self.missing = Some(error),
        }
        true
    }

    /// Whether the plan uses no handle of Samba's but `fsp`, and so can be [started](Self::start) for a
    /// request of that handle.
    pub(crate) fn is_only_of(&self, fsp: Fsp) -> bool {
        self.handles == [fsp]
            && self.reopened.is_empty()
            && self.opened.iter().all(|opened| opened.fsp().conn() == fsp.conn())
    }

    /// Starts the sync through the share's modules. `done` is called from the event loop. If Samba cancels
    /// the sync, `done` is dropped instead. No handle of the plan may be closing.
    pub(crate) fn start(self, events: Events, done: impl FnOnce(SyncResult) + 'static) {
        // SAFETY: the request has no parent.
        let request = unsafe { RawRequest::new(ptr::null_mut(), 0_u8) };
        // Register the sync with each handle, so that a CLOSE of the handle waits for the sync.
        for (fsp, request) in self.handles.iter().zip(request.iter().cycle()) {
            // SAFETY: the handle and the request exist.
            unsafe { smbd::aio_add_req_to_fsp(*fsp, *request) };
        }
        let all = Vec::from_iter(self.fsps().map(Fsp::id));
        let result = Cell::new(self.missing.map_or(SyncResult::Done, SyncResult::Failed));
        let opened = self.opened.into_iter().map(|opened| ManuallyDrop::new(opened).fsp().id()).collect();
        let job = Rc::new(Job { opened, changes: self.changes, request, result, done: Box::new(done) });
        let scope = Scope::new();
        for fsp in all.into_iter().filter_map(|id| Fsp::of(id, &scope)) {
            let of_part = Rc::clone(&job);
            // SAFETY: the file is open, and the requests exist.
            let started = request.and_then(|request| unsafe {
                let part =
                    vfs::smb_vfs_call_fsync_send(fsp.conn().top().next(), request.as_parent(), events, fsp)?;
                part.then(move |part| of_part.part_has_ended(part));
                Some(())
            });
            if started.is_none() {
                job.result.set(job.result.get().max(SyncResult::Failed(libc::ENOMEM)));
            }
        }
        job.finish_if_last();
    }

    fn fsps(&self) -> impl Iterator<Item = Fsp<'_>> {
        let handles: &[Fsp<'_>] = &self.handles;
        handles.iter().copied().chain(self.opened.iter().map(Opened::fsp))
    }

    /// Duplicates the descriptors of the planned files, so that the sync can outlive Samba's handles. Returns
    /// the plan itself as `Err` if that fails, for example because a file has no kernel descriptor.
    pub(crate) fn duplicate(self) -> Result<Duplicates, Box<Self>> {
        let files: Option<Vec<_>> = self.fsps().map(Fsp::duplicate).collect();
        let Some(mut files) = files.filter(|_| self.missing.is_none()) else { return Err(Box::new(self)) };
        files.extend(self.reopened);
        Ok(Duplicates { files, changes: self.changes })
    }

    /// Syncs, and blocks until that is done.
    pub(crate) fn run(self) -> SyncResult {
        let mut descriptors = Vec::from_iter(self.reopened.iter().map(AsRawFd::as_raw_fd));
        let mut result = SyncResult::Done;
        for fsp in self.fsps() {
            match fsp.kernel_descriptor() {
                Some(descriptor) => descriptors.push(descriptor),
                None => result = result.max(sync_through_modules(fsp)),
            }
        }
        let of_missing = match self.missing {
            Some(error) if self.bypasses_kernel || is_on_fuse() => SyncResult::Failed(error),
            Some(_) => sync_file_system(descriptors.first().copied()),
            None => SyncResult::Done,
        };
        finish(self.changes, result.max(of_missing).max(fsync_together(&descriptors)))
    }
}

fn finish(changes: Vec<Changes>, result: SyncResult) -> SyncResult {
    if result == SyncResult::Done {
        changes.into_iter().for_each(Changes::are_synced);
    }
    result
}

/// Makes the root of a share the working directory. Returns whether that has succeeded.
fn enter(conn: Conn) -> bool {
    // SAFETY: the connection exists. Samba makes the same call for each request.
    unsafe { smbd::chdir_current_service(conn) }
}

pub(crate) fn id_of_directory(directory: Fsp) -> FileId {
    directory.conn().file_id(&directory.name().stat())
}

/// Whether the working directory is on FUSE, which does not pass on the sync of a whole file system.
fn is_on_fuse() -> bool {
    // SAFETY: all-zero bytes are a valid `statfs`, and the path is a C string.
    unsafe {
        let mut found: libc::statfs = std::mem::zeroed();
        libc::statfs(CURRENT.as_ptr(), &mut found) != 0 || found.f_type == libc::FUSE_SUPER_MAGIC
    }
}

/// Syncs the file system of a descriptor, or else all file systems. That is slow, but needs no new
/// descriptor.
fn sync_file_system(descriptor: Option<RawFd>) -> SyncResult {
    // SAFETY: the calls take no pointers.
    unsafe {
        let Some(descriptor) = descriptor else {
            libc::sync();
            return SyncResult::Done;
        };
        result_of(libc::syncfs(descriptor), errno())
    }
}

/// Opens the file of a pathref handle for a sync, whatever name it has now.
fn reopen(fsp: Fsp) -> Option<fs::File> {
    let path = format!("/proc/self/fd/{}", fsp.kernel_descriptor()?);
    let open = || fs::File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path).ok();
    open().or_else(|| as_root(open))
}

/// Whether a file has lost its last name, and that is not synced.
pub(crate) fn is_deleted(fsp: Fsp) -> bool {
    // We cannot test the handle's delete-on-close flag, because Samba has already cleared it.
    if unsynced().changes(fsp.file_id(), Part::Entry).is_none() {
        return false;
    }
    let mut stat = Stat::zeroed();
    // SAFETY: the file is open, and `stat` is writable.
    match unsafe { vfs::smb_vfs_call_fstat(fsp.conn().top().next(), fsp, &raw mut stat) } {
        0 => stat.nlink == 0,
        _ => [libc::ENOENT, libc::ESTALE].contains(&errno()),
    }
}

thread_local! {
    static IS_BLOCKING: Cell<bool> = const { Cell::new(false) };
    /// The connections for which [`bind_to_main_loop`] has succeeded.
    static BOUND: ManuallyDrop<RefCell<Vec<TreeId>>> = ManuallyDrop::default();
}

/// Whether the fsync in progress was started by the shim itself, as opposed to a client's FLUSH.
pub(crate) fn is_own() -> bool {
    IS_BLOCKING.get()
}

/// Syncs a file through the share's VFS modules, with the blocking function that `smbd` uses for
/// `sync always`.
fn sync_through_modules(fsp: Fsp) -> SyncResult {
    if needs_main_loop(fsp) || bind_to_main_loop(fsp.conn()).is_none() {
        return SyncResult::Failed(libc::EIO);
    }
    IS_BLOCKING.set(true);
    // SAFETY: the file is open.
    let result = result_of(unsafe { smbd::smb_vfs_fsync_sync(fsp) }, errno());
    IS_BLOCKING.set(false);
    result
}

/// Ties the VFS module `ceph_new` to Samba's main event loop, by starting an fsync of the share's root in
/// that loop. `ceph_new` remembers the event loop of its first asynchronous call, and completes all later
/// reads and writes in that loop. Without this function, the first call could come from Samba's blocking
/// sync, which uses a temporary event loop.
fn bind_to_main_loop(conn: Conn) -> Option<()> {
    if !conn.has_module(c"ceph_new") || BOUND.with(|bound| bound.borrow().contains(&conn.id())) {
        return Some(());
    }
    let events = Events::main()?;
    enter(conn);
    let root = open(conn, CURRENT, CURRENT).ok()?;
    let frame = Frame::new();
    // SAFETY: `root` is an open handle. `ceph_new` finishes the sync before this call returns, so it is safe
    // to free `request` straight away by dropping `frame`.
    let request =
        unsafe { vfs::smb_vfs_call_fsync_send(conn.top().next(), frame.as_parent(), events, root.fsp()) };
    drop(frame);
    drop(root);
    request?;
    BOUND.with(|bound| {
        bound.borrow_mut().retain(|id| Conn::of(*id, &Scope::new()).is_some());
        bound.borrow_mut().push(conn.id());
    });
    Some(())
}

/// Syncs all descriptors at the same time, and blocks until that is done.
fn fsync_together(descriptors: &[RawFd]) -> SyncResult {
    // SAFETY: the call takes no pointers.
    let fsync = |descriptor| result_of(unsafe { libc::fsync(descriptor) }, errno());
    let Some((&first, others)) = descriptors.split_first() else { return SyncResult::Done };
    thread::scope(|scope| {
        let spawn = |&it| without_signals(|| thread::Builder::new().spawn_scoped(scope, move || fsync(it)));
        let threads = Vec::from_iter(others.iter().map(spawn));
        let results = threads.into_iter().zip(others).map(|(thread, &descriptor)| match thread {
            Ok(thread) => thread.join().unwrap_or(SyncResult::Failed(libc::EIO)),
            Err(_) => fsync(descriptor),
        });
        results.fold(fsync(first), SyncResult::max)
    })
}

/// Converts the return value of a sync call and its `errno` into a result.
pub(crate) fn result_of(returned: c_int, error: c_int) -> SyncResult {
    match error {
        _ if returned == 0 => SyncResult::Done,
        // Some file systems cannot sync directories, because their directory changes are synchronous anyway.
        libc::EINVAL | libc::ENOTSUP => SyncResult::Done,
        0 => SyncResult::Failed(libc::EIO),
        error => SyncResult::Failed(error),
    }
}

/// Whether the share has a VFS module that completes its I/O only in Samba's main event loop.
pub(crate) fn needs_main_loop(fsp: Fsp) -> bool {
    fsp.conn().has_module(c"io_uring")
}

/// A [`Plan`] that no longer depends on Samba's handles.
pub(crate) struct Duplicates {
    files: Vec<fs::File>,
    changes: Vec<Changes>,
}

impl Duplicates {
    pub(crate) fn join(mut self, other: Self) -> Self {
        self.files.extend(other.files);
        self.changes.extend(other.changes);
        self
    }

    pub(crate) fn into_any_file(mut self) -> Option<fs::File> {
        self.files.pop()
    }

    /// Syncs all files, and blocks until that is done.
    pub(crate) fn sync(self) -> SyncResult {
        finish(self.changes, fsync_together(&Vec::from_iter(self.files.iter().map(AsRawFd::as_raw_fd))))
    }
}

/// An asynchronous sync in progress. Each of its fsync requests holds a reference to this `Job`. If Samba
/// cancels the sync, the job does not close the handles in `opened`. They do not leak, because Samba
/// cancels a sync only when it is about to close all files anyway.
struct Job {
    opened: Vec<HandleId>,
    changes: Vec<Changes>,
    /// The talloc parent of the individual fsync requests.
    request: Option<RawRequest>,
    result: Cell<SyncResult>,
    done: Box<dyn FnOnce(SyncResult)>,
}

impl Job {
    /// # Safety
    ///
    /// `part` is a sync that has ended.
    unsafe fn part_has_ended(self: Rc<Self>, part: RawRequest) {
        let mut aio = AioState::default();
        // SAFETY: the request has ended.
        let returned = unsafe { vfs::smb_vfs_call_fsync_recv(part, &mut aio) };
        self.result.set(self.result.get().max(result_of(returned, aio.error)));
        self.finish_if_last();
    }

    /// Drops this reference to the job. The last reference completes the sync.
    fn finish_if_last(self: Rc<Self>) {
        let Some(Self { opened, changes, request, result, done }) = Rc::into_inner(self) else { return };
        if let Some(request) = request {
            // SAFETY: all fsync requests that are talloc children of this request have ended.
            unsafe { request.free() };
        }
        opened.into_iter().for_each(|id| {
            // SAFETY: the job has taken the id from an `Opened` that it has not dropped.
            drop(Fsp::of(id, &Scope::new()).map(|fsp| unsafe { Opened::again(fsp) }));
        });
        done(finish(changes, result.get()));
    }
}
