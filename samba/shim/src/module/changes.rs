//! The operations that change a file. Each is passed on to the next module while a [`Changing`] exists.
//!
//! The lower VFS modules may re-enter the top of the stack, for example to store a named stream or the DOS
//! attributes in an extended attribute. Then one change is counted twice, which is harmless.

use std::ffi::{CString, c_int};

use shim_core::{Event, Operation, Verdict};
use shim_protocol::Database;

use super::data::changing::Changing;
use super::data::requests::{self, Outcome};
use super::data::{depot, driver, stamp, sync};
use super::internal;
use super::shares::tree_connect;
use super::workarounds::sticky_time;
use crate::abi::kept::Scope;
use crate::abi::smbd::{FileTimes, Flag, Fsp, Name, TIME_OMITTED};
use crate::abi::status::Status;
use crate::abi::tevent::{Events, RawRequest, Request};
use crate::abi::vfs::{self, AioState, Handle, Table, Word};
use crate::abi::{Opaque, databases, real, release, set_errno};
use crate::self_fence;
use crate::self_fence::pause::WriteInFlight;

/// Defines the VFS operations that only need to call the next module inside `change_handle`. In each argument
/// list, `;` marks the position of the file handle, `fsp`.
macro_rules! operations {
    ($($operation:ident: $name:ident = $next:ident($($before:ident),* ; $($after:ident),*) -> $result:ty;)*) => {
        real! {
            $(fn $next(handle: Handle, $($before: Word,)* fsp: Fsp $(, $after: Word)*) -> $result;)*
        }

        $(unsafe extern "C" fn $name(handle: Handle, $($before: Word,)* fsp: Fsp $(, $after: Word)*) -> $result {
            // SAFETY: the caller's arguments are passed through.
            change_handle(fsp, Operation::$operation, || unsafe { $next(handle.next(), $($before,)* fsp $(, $after)*) })
        })*

        fn add_simple_ones(table: &mut Table) -> Option<()> {
            $(table.set(stringify!($name), &[$name as _])?;)*
            Some(())
        }
    };
}

operations! {
    Write: pwrite = smb_vfs_call_pwrite(; data, len, offset) -> isize;
    Write: recvfile = smb_vfs_call_recvfile(socket; offset, len) -> isize;
    Resize: ftruncate = smb_vfs_call_ftruncate(; len) -> c_int;
    Resize: fallocate = smb_vfs_call_fallocate(; mode, offset, len) -> c_int;
    SetMetadata: fchmod = smb_vfs_call_fchmod(; mode) -> c_int;
    SetMetadata: fchown = smb_vfs_call_fchown(; uid, gid) -> c_int;
    SetMetadata: fsetxattr = smb_vfs_call_fsetxattr(; name, value, len, flags) -> c_int;
    SetMetadata: fremovexattr = smb_vfs_call_fremovexattr(; name) -> c_int;
    SetMetadata: fset_dos_attributes = smb_vfs_call_fset_dos_attributes(; attributes) -> Status;
    SetMetadata: fset_nt_acl = smb_vfs_call_fset_nt_acl(; parts, descriptor) -> Status;
    SetMetadata: sys_acl_set_fd = smb_vfs_call_sys_acl_set_fd(; kind, acl) -> c_int;
    SetMetadata: set_compression = smb_vfs_call_set_compression(parent; format) -> Status;
}

real! {
    fn smbd_contend_level2_oplocks_begin(fsp: Fsp, kind: c_int) -> ();
    fn smb_vfs_call_rename_stream(handle: Handle, fsp: Fsp, to: Word, replaces: Word) -> c_int,
        if |release| release.renames_streams;
    fn smb_vfs_call_offload_write_send(
        handle: Handle, parent: Opaque, events: Word, fsctl: Word, token: Word, token_offset: Word,
        fsp: Fsp, offset: Word, len: Word
    ) -> Option<RawRequest>;
}

/// Adds all operations that change a file. Returns `None` if Samba lacks one of them.
pub(super) fn add_to(table: &mut Table) -> Option<()> {
    table.set("pwrite_send", &[pwrite_send as _, receive::<isize> as _])?;
    table.set("fsync_send", &[fsync_send as _, receive::<c_int> as _])?;
    table.set("offload_write_send", &[offload_write_send as _])?;
    table.set("fntimes", &[fntimes as _])?;
    table.set("renameat", &[renameat as _])?;
    table.set("linkat", &[linkat as _])?;
    table.set("unlinkat", &[unlinkat as _])?;
    if release::current().renames_streams {
        table.set("rename_stream", &[rename_stream as _])?;
    }
    add_simple_ones(table)
}

/// Begins a change through `fsp`. Returns `None` unless `fsp` belongs to a client's tree connect.
fn begin_change(fsp: Fsp, operation: Operation, request: Option<Request>) -> Option<Changing> {
    if !tree_connect::serves_files(fsp.conn()) || self_fence::is_passive() {
        return None;
    }
    if matches!(operation, Operation::Write | Operation::Resize) && fsp.base().is_none() {
        sticky_time::before_write(fsp);
    }
    let file = fsp.base().unwrap_or(fsp).file_id();
    Some(Changing::begin(fsp.conn(), file, Some(driver::introduce(fsp)), operation, request))
}

fn change_handle<R>(fsp: Fsp, operation: Operation, call: impl FnOnce() -> R) -> R {
    let changing = begin_change(fsp, operation, requests::current());
    let result = call();
    changing.into_iter().for_each(Changing::end);
    result
}

/// Runs an operation that changes a directory entry of the file `name`. `name` must have a valid stat.
/// `to` is the directory that gets an entry, or `None` for an unlink.
fn change_entry(directory: Fsp, name: Name, to: Option<Fsp>, operation: impl FnOnce() -> c_int) -> c_int {
    let conn = directory.conn();
    let stat = name.stat();
    let base = || {
        let path = [directory.name().path(), c"/", name.path()].map(|part| part.to_bytes()).concat();
        internal::id_of(conn, &CString::new(path).ok()?)
    };
    let operation =
        || if name.stream().is_some() { depot::change_names(conn, base, operation) } else { operation() };
    if !tree_connect::serves_files(conn) || self_fence::is_passive() || stat.nlink == 0 {
        return operation();
    }
    let file = conn.file_id(&stat);
    let kind = match (to, name.stream()) {
        (Some(_), _) => Operation::Link,
        (None, Some(_)) => Operation::SetMetadata,
        (None, None) => Operation::Unlink,
    };
    let changing = Changing::begin(conn, file, None, kind, requests::current());
    for directory in to.into_iter().chain([directory]) {
        driver::run(Event::NamesChange(sync::id_of_directory(directory)));
    }
    let result = operation();
    changing.has_changed_entry(directory, to);
    changing.end();
    result
}

unsafe extern "C" fn fntimes(handle: Handle, fsp: Fsp, times: &FileTimes) -> c_int {
    if repeats_synced_time(fsp, times) {
        return 0;
    }
    let operation =
        if sets_only_write_time(times) { Operation::SetWriteTime } else { Operation::SetMetadata };
    // Pass a copy of `times`, because Samba's default module fills in the omitted timestamps. If the call is
    // refused, Samba repeats it as root with the same structure. With the timestamps filled in, we would
    // mistake that second call for a change by the client.
    let mut copy = FileTimes { ..*times };
    // SAFETY: the caller's arguments are passed through.
    change_handle(fsp, operation, || unsafe { vfs::smb_vfs_call_fntimes(handle.next(), fsp, &raw mut copy) })
}

fn sets_only_write_time(times: &FileTimes) -> bool {
    [times.atime, times.create_time].iter().all(|time| time.tv_nsec == TIME_OMITTED)
}

/// Whether this `fntimes` call is redundant: it is made during a CLOSE, and only sets the write time to the
/// value that the file already has on stable storage. Samba before 4.23 makes such a call if the client has
/// set the write time explicitly. Skipping the call saves the client from waiting for another sync.
fn repeats_synced_time(fsp: Fsp, times: &FileTimes) -> bool {
    let time_ns = stamp::nanoseconds(times.mtime.tv_sec, times.mtime.tv_nsec);
    fsp.has(Flag::Closing)
        && sets_only_write_time(times)
        && driver::query(|process| process.is_synced(fsp.file_id()))
        && stamp::of(fsp).is_some_and(|found| found.stamp.write_time_ns == time_ns)
}

/// Checks that this node serves the directory in which a rename or a link creates `name`. The check is needed
/// here because the new name does not go through a CREATE. Sets `errno` on a refusal.
fn may_create(directory: Fsp, name: Name) -> bool {
    let entered = tree_connect::enter_for(directory.conn(), &[directory.name().path(), name.path()], true);
    super::opens::replay::before_new_name(directory.conn(), &[directory.name().path(), name.path()]);
    entered.inspect_err(|_| set_errno(libc::EACCES)).is_ok()
}

unsafe extern "C" fn renameat(
    handle: Handle,
    from_in: Fsp,
    from: Name,
    to_in: Fsp,
    to: Name,
    how: Word,
) -> c_int {
    if !may_create(to_in, to) {
        return -1;
    }
    super::opens::deletion::before_open(from_in.conn());
    if from.stat().mode & libc::S_IFMT == libc::S_IFDIR {
        driver::run(Event::DirectoryMovesTo(to.path()));
    }
    // The record changes of the rename can be reported together if no other client can be affected. Samba
    // renames a file with such an open only in a SET_INFO, whose end sends the report.
    let is_exclusive = |file: &_| {
        let only_open = driver::query(|process| process.only_open(*file));
        only_open.is_some_and(|handle| Fsp::of(handle, &Scope::new()).is_some_and(Fsp::has_write_caching))
    };
    let file = (from.stat().nlink != 0).then(|| from_in.conn().file_id(&from.stat()));
    driver::run(Event::Renames(file.filter(is_exclusive)));
    // SAFETY: the caller's arguments are passed through.
    change_entry(from_in, from, Some(to_in), || unsafe {
        vfs::smb_vfs_call_renameat(handle.next(), from_in, from, to_in, to, how)
    })
}

unsafe extern "C" fn rename_stream(handle: Handle, fsp: Fsp, to: Word, replaces: Word) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let rename = || unsafe { smb_vfs_call_rename_stream(handle.next(), fsp, to, replaces) };
    let base = || fsp.base().map(Fsp::file_id);
    change_handle(fsp, Operation::SetMetadata, || depot::change_names(fsp.conn(), base, rename))
}

unsafe extern "C" fn linkat(
    handle: Handle,
    from_in: Word,
    from: Name,
    to_in: Fsp,
    to: Name,
    flags: Word,
) -> c_int {
    if !may_create(to_in, to) {
        return -1;
    }
    // SAFETY: the caller's arguments are passed through.
    change_entry(to_in, from, Some(to_in), || unsafe {
        vfs::smb_vfs_call_linkat(handle.next(), from_in, from, to_in, to, flags)
    })
}

unsafe extern "C" fn unlinkat(handle: Handle, directory: Fsp, name: Name, flags: Word) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    change_entry(directory, name, None, || unsafe {
        vfs::smb_vfs_call_unlinkat(handle.next(), directory, name, flags)
    })
}

/// Starts a server-side copy. Any data that are copied after this call has returned go through
/// [`pwrite_send`].
///
/// The change is announced to the cluster only if the handle has write access. We check that here, because
/// Samba has not checked it yet. Without this check, a read-only user could make the cluster close other
/// users' disconnected opens.
unsafe extern "C" fn offload_write_send(
    handle: Handle,
    parent: Opaque,
    events: Word,
    fsctl: Word,
    token: Word,
    token_offset: Word,
    fsp: Fsp,
    offset: Word,
    len: Word,
) -> Option<RawRequest> {
    let next = handle.next();
    // SAFETY: the caller's arguments are passed through.
    let copy = || unsafe {
        smb_vfs_call_offload_write_send(next, parent, events, fsctl, token, token_offset, fsp, offset, len)
    };
    // SAFETY: `parent` is a talloc allocation.
    let of = unsafe { requests::of_operation(parent) };
    let changing = fsp.has(Flag::CanWrite).then(|| begin_change(fsp, Operation::Write, of)).flatten();
    let request = copy();
    changing.into_iter().for_each(Changing::end);
    request
}

/// In a Samba cluster, breaks the read leases of a file before an asynchronous write begins.
///
/// Samba itself sends the lease breaks only after it has submitted the write. If this node died between those
/// two steps, the file would change while a client of another node kept a stale cache. The shim interposes
/// `messaging_send`, and waits there until the breaks have reached their receivers' nodes.
fn break_read_leases(fsp: Fsp) {
    /// A value of `enum level2_contention_type`. Samba treats all values alike.
    const WRITE: c_int = 4;
    let is_clustered = databases::context_of(Database::Locking).is_some_and(|(_, file)| file.is_clustered);
    if is_clustered && !fsp.open().is_null() && !self_fence::is_passive() {
        // SAFETY: `fsp` is a client's handle, and Samba holds no lock of a record when it begins a write.
        unsafe { smbd_contend_level2_oplocks_begin(fsp, WRITE) };
    }
}

unsafe extern "C" fn pwrite_send(
    handle: Handle,
    parent: Opaque,
    events: Events,
    fsp: Fsp,
    data: Word,
    len: Word,
    offset: Word,
) -> Option<RawRequest> {
    // SAFETY: `parent` is a talloc allocation.
    let ((raw, request), of) = unsafe { (requests::new_operation(parent)?, requests::of_operation(parent)) };
    // The announcement comes first. It marks the opens of all readers, so their breaks need no commits.
    let changing = begin_change(fsp, Operation::Write, of);
    break_read_leases(fsp);
    // These writes do not go through the C library, where the self-fence would see them.
    let in_flight = (fsp.conn().bypasses_kernel() || sync::needs_main_loop(fsp)).then(WriteInFlight::begin);
    // SAFETY: the caller's arguments are passed through. The write has ended when its callback runs, which
    // borrows no handle.
    unsafe {
        let write =
            vfs::smb_vfs_call_pwrite_send(handle.next(), raw.as_parent(), events, fsp, data, len, offset)?;
        write.then(move |write| {
            let mut aio = AioState::default();
            let result = vfs::smb_vfs_call_pwrite_recv(write, &mut aio);
            requests::edit_outcome(request, |outcome| (outcome.result, outcome.aio) = (result, aio));
            drop(in_flight);
            let verdict = match changing {
                Some(changing) if Events::main() == Some(events) => changing.end_write(request),
                // No held request would ever be completed in another event loop.
                other => other.map(Changing::end).and(None),
            };
            match verdict {
                Some(Verdict::Waits) => {}
                Some(Verdict::Fails(error)) => requests::complete_later(request, Some(error)),
                _ => requests::resume(request),
            }
        });
    }
    Some(raw)
}

/// Handles a client's FLUSH, or the sync that Samba makes for a write-through WRITE.
unsafe extern "C" fn fsync_send(
    handle: Handle,
    parent: Opaque,
    events: Events,
    fsp: Fsp,
) -> Option<RawRequest> {
    // SAFETY: `parent` is a talloc allocation.
    let (raw, request) = unsafe { requests::new_operation(parent)? };
    let known = driver::known(fsp).filter(|_| !sync::is_own());
    let file = known.and_then(|handle| driver::query(|process| process.file_of(handle)));
    // Samba's blocking sync has an event loop of its own, in which no sync of the process would end.
    if let Some((handle, file)) = known.zip(file)
        && driver::query(|process| process.protects(file))
        && Events::main() == Some(events)
    {
        let has_write_caching = driver::query(|process| process.is_synced(file)) && fsp.has_write_caching();
        match driver::run(Event::Flushes { request: request.0, handle, has_write_caching }) {
            Some(Verdict::Waits) => {}
            Some(Verdict::Fails(error)) => requests::complete_later(request, Some(error)),
            _ => requests::complete_later(request, None),
        }
        return Some(raw);
    }
    // SAFETY: the caller's arguments are passed through. The sync has ended when its callback runs, which
    // borrows no handle.
    unsafe {
        vfs::smb_vfs_call_fsync_send(handle.next(), raw.as_parent(), events, fsp)?.then(move |sync| {
            let mut aio = AioState::default();
            let returned = vfs::smb_vfs_call_fsync_recv(sync, &mut aio);
            if let Some(file) = file {
                let result = driver::noted(sync::result_of(returned, aio.error));
                driver::run(Event::OtherSyncEnded { file, result });
            }
            requests::edit_outcome(request, |outcome| {
                (outcome.result, outcome.aio) = (returned as isize, aio)
            });
            requests::resume(request);
        });
    }
    Some(raw)
}

/// Returns the result of [`pwrite_send`] or [`fsync_send`], converted to that operation's return type.
unsafe extern "C" fn receive<R: TryFrom<isize> + From<i8>>(request: RawRequest, aio: &mut AioState) -> R {
    // SAFETY: the request has completed, and its state is an `Outcome`.
    let outcome = unsafe { request.state::<Outcome>().read() };
    *aio = outcome.aio;
    outcome.result.try_into().unwrap_or(R::from(-1))
}
