//! Syncs the directories in which the module `streams_depot` keeps named streams.
//!
//! That module makes, renames and removes its files through the modules below it, where the shim's own module
//! cannot see them. So a second module of the shim follows it in `vfs objects`, and notes their directories.
//! The process waits for these syncs, in both modes of durability.

use std::cell::RefCell;
use std::ffi::{CStr, CString, OsStr, c_int};
use std::fs;
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use shim_core::{Event, SyncResult};

use super::driver;
use super::sync::Plan;
use crate::abi::smbd::{Conn, FileId, Fsp, Name};
use crate::abi::vfs::{self, Handle, OpenHow, Table, Word};
use crate::abi::{errno, keeping_errno, real};
use crate::module::internal;
use crate::module::shares::tree_connect;

/// The module that this one follows.
pub(crate) const STREAMS_DEPOT: &CStr = c"streams_depot";

/// The name of this module.
pub(crate) const NAME: &CStr = c"holdfast_depot";

/// A directory whose entries have changed.
enum Directory {
    Opened(fs::File),
    /// A path in a share that bypasses the kernel.
    InShare(CString),
    Unreachable,
}

thread_local! {
    /// The changed directories, while [`change_names`] runs.
    static CHANGED: ManuallyDrop<RefCell<Option<Vec<Directory>>>> = ManuallyDrop::default();
}

real! {
    fn smb_vfs_call_mkdirat(handle: Handle, directory: Fsp, name: Name, mode: Word) -> c_int;
}

/// The operations of this module. Returns `None` if Samba lacks one of them.
pub(crate) fn table() -> Option<Table> {
    let mut table = Table::EMPTY;
    table.set("mkdirat", &[mkdirat as _])?;
    table.set("openat", &[openat as _])?;
    table.set("renameat", &[renameat as _])?;
    table.set("unlinkat", &[unlinkat as _])?;
    Some(table)
}

/// Runs an operation that may create, rename or remove a named stream of the file `base`, and syncs the
/// directories that it has changed. If one of them cannot be synced, the opens of the file become dirty.
pub(crate) fn change_names<R>(
    conn: Conn,
    base: impl FnOnce() -> Option<FileId>,
    operation: impl FnOnce() -> R,
) -> R {
    if tree_connect::protection(conn).is_none() {
        return operation();
    }
    let outer = CHANGED.with(|changed| changed.replace(Some(Vec::new())));
    let result = operation();
    let changed = CHANGED.with(|changed| changed.replace(outer)).unwrap_or_default();
    if !changed.is_empty() {
        keeping_errno(|| sync_all(conn, changed, base));
    }
    result
}

fn sync_all(conn: Conn, changed: Vec<Directory>, base: impl FnOnce() -> Option<FileId>) {
    let (mut plan, mut is_complete) = (Plan::default(), true);
    for directory in changed {
        match directory {
            Directory::Opened(file) => plan.add_opened(file),
            Directory::InShare(path) => plan.add_directory(conn, &path),
            Directory::Unreachable => is_complete = false,
        }
    }
    let result = driver::noted(plan.run());
    if result != SyncResult::Done || !is_complete {
        driver::run(Event::StreamNamesSynced { file: base(), result, is_complete });
    }
}

/// Notes the directory of `name`, if an operation with this `result` has changed it. A name that exists
/// counts too, because the process that has made it may not have synced it yet.
fn note(result: c_int, directory: Fsp, name: Name) -> c_int {
    if CHANGED.with(|changed| changed.borrow().is_some()) && (result >= 0 || errno() == libc::EEXIST) {
        let found = keeping_errno(|| parent_of(directory, name)).unwrap_or(Directory::Unreachable);
        CHANGED.with(|changed| changed.borrow_mut().as_mut().map(|changed| changed.push(found)));
    }
    result
}

fn parent_of(directory: Fsp, name: Name) -> Option<Directory> {
    let path = |text: &CStr| PathBuf::from(OsStr::from_bytes(text.to_bytes()));
    let conn = directory.conn();
    if conn.bypasses_kernel() {
        let root = path(conn.directory());
        let full = root.join(path(directory.name().path())).join(path(name.path()));
        let parent = Path::new(".").join(full.parent()?.strip_prefix(&root).ok()?);
        return CString::new(parent.components().as_path().as_os_str().as_bytes())
            .ok()
            .map(Directory::InShare);
    }
    let start = match directory.descriptor()? {
        libc::AT_FDCWD => PathBuf::from("."),
        descriptor => PathBuf::from(format!("/proc/self/fd/{descriptor}")),
    };
    let full = start.join(path(name.path()));
    let open = || fs::File::open(full.parent()?).ok();
    open().or_else(|| internal::as_root(open)).map(Directory::Opened)
}

unsafe extern "C" fn mkdirat(handle: Handle, directory: Fsp, name: Name, mode: Word) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    note(unsafe { smb_vfs_call_mkdirat(handle.next(), directory, name, mode) }, directory, name)
}

unsafe extern "C" fn openat(
    handle: Handle,
    directory: Option<Fsp>,
    name: Name,
    fsp: Fsp,
    how: &OpenHow,
) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { vfs::smb_vfs_call_openat(handle.next(), directory, name, fsp, how) };
    match directory {
        Some(directory) if how.flags & libc::O_CREAT != 0 => note(result, directory, name),
        _ => result,
    }
}

unsafe extern "C" fn renameat(
    handle: Handle,
    from_in: Fsp,
    from: Name,
    to_in: Fsp,
    to: Name,
    how: Word,
) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { vfs::smb_vfs_call_renameat(handle.next(), from_in, from, to_in, to, how) };
    note(note(result, from_in, from), to_in, to)
}

unsafe extern "C" fn unlinkat(handle: Handle, directory: Fsp, name: Name, flags: Word) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    note(unsafe { vfs::smb_vfs_call_unlinkat(handle.next(), directory, name, flags) }, directory, name)
}
