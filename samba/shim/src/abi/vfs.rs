//! The interface to Samba's VFS: the table in which a module lists its operations, and the functions that
//! pass an operation on to the next module.
//!
//! The slot of each operation in `struct vfs_fn_pointers` differs between Samba's versions, so the slots are
//! not hard-coded. Instead, [`Table::set`] finds each slot at run time by probing Samba's own dispatcher.
//! Samba always calls a module through this table, so the module is called regardless of the linker flags
//! with which Samba was built.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::marker::PhantomData;
use std::ptr::{self, NonNull};

use super::smbd::{Conn, FileId, FileTimes, Fsp, Name, Stat};
use super::status::{SUCCESS, Status};
use super::tevent::{Events, Frame, RawRequest};
use super::{Opaque, real};

/// The type of an argument that the shim forwards without interpreting it: a pointer, or an integer no wider
/// than a pointer. The C ABI ignores surplus arguments, so one signature can serve Samba versions that differ
/// in their trailing arguments.
pub(crate) type Word = usize;

/// An upper bound on the number of members of `struct vfs_fn_pointers` in any version.
const SLOTS: usize = 256;

/// `struct vfs_handle_struct`.
#[repr(C)]
pub(super) struct HandleStruct {
    next: Option<Handle<'static>>,
    previous: Opaque,
    parameter: *const c_char,
    conn: Option<Conn<'static>>,
    table: *const Table,
    pub(super) data: Opaque,
    pub(super) free_data: Option<extern "C" fn(&mut Opaque)>,
}

/// One VFS module of one connection.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Handle<'a>(NonNull<HandleStruct>, PhantomData<&'a ()>);

impl<'a> Conn<'a> {
    /// The topmost VFS module of this connection.
    pub(crate) fn top(self) -> Handle<'a> {
        Handle(self.vfs_handles().cast(), PhantomData)
    }
}

impl<'a> Handle<'a> {
    /// Returns the next module in the stack. There always is one below the shim, because Samba's default
    /// module comes last.
    pub(crate) fn next(self) -> Self {
        // SAFETY: the handle exists as long as its connection.
        unsafe { (*self.0.as_ptr()).next }.unwrap_or(self)
    }

    pub(crate) fn conn(self) -> Option<Conn<'a>> {
        // SAFETY: the handle exists as long as its connection.
        unsafe { (*self.0.as_ptr()).conn }
    }

    /// Attaches a value to this module. Samba drops the value when it frees the connection.
    pub(crate) fn set_data<T>(self, data: T) {
        extern "C" fn free<T>(data: &mut Opaque) {
            if let Some(data) = NonNull::new(std::mem::take(data)) {
                // SAFETY: the pointer comes from `Box::into_raw` below.
                drop(unsafe { Box::from_raw(data.cast::<T>().as_ptr()) });
            }
        }
        // SAFETY: the handle exists as long as its connection.
        let handle = unsafe { &mut *self.0.as_ptr() };
        handle.data = Box::into_raw(Box::new(data)).cast();
        handle.free_data = Some(free::<T>);
    }

    /// Returns the value that `set_data` has attached to this module, if any.
    ///
    /// # Safety
    ///
    /// If [`Self::set_data`] has been called for this handle, its value must have had the type `T`.
    pub(crate) unsafe fn data<T>(self) -> Option<&'a T> {
        // SAFETY: the caller upholds this function's safety contract.
        unsafe { (*self.0.as_ptr()).data.cast::<T>().as_ref() }
    }
}

/// `struct vfs_aio_state`: the error and the duration of an asynchronous operation.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(crate) struct AioState {
    pub(crate) error: c_int,
    pub(crate) duration_ns: u64,
}

/// `struct vfs_open_how`.
#[repr(C)]
pub(crate) struct OpenHow {
    pub(crate) flags: c_int,
    pub(crate) mode: libc::mode_t,
    pub(crate) resolve: u64,
}

/// `struct vfs_fn_pointers`. An operation without a function goes to the next module.
#[repr(transparent)]
pub(crate) struct Table([*const c_void; SLOTS]);

thread_local! {
    /// Whether Samba has called a stub in the part of the VFS table that `place_of` is currently testing.
    static IS_HIT: Cell<bool> = const { Cell::new(false) };
    /// The talloc parent of the dummy requests that `probe` returns while `place_of` searches the VFS table.
    static PARENT: Cell<Opaque> = const { Cell::new(ptr::null_mut()) };
}

/// A stub for a VFS operation. `place_of` fills a VFS table with these stubs to find out which slot Samba
/// calls for an operation. `HITS` is true for the stubs in the slots being tested. The stub returns a dummy
/// request, in case the operation is asynchronous.
extern "C" fn probe<const HITS: bool>() -> Option<RawRequest> {
    IS_HIT.set(HITS);
    // SAFETY: the parent is the frame of the probe.
    unsafe { RawRequest::new(PARENT.get(), 0_u8) }
}

extern "C" fn file_id_probe<const HITS: bool>() -> FileId {
    IS_HIT.set(HITS);
    FileId::default()
}

impl Table {
    pub(crate) const EMPTY: Self = Self([ptr::null(); SLOTS]);

    /// Stores `functions` in consecutive slots, starting at the slot of `operation`. An asynchronous
    /// operation takes two slots, for `_send` and `_recv`. Returns `None` if this Samba has no such
    /// operation.
    pub(crate) fn set(&mut self, operation: &str, functions: &[*const c_void]) -> Option<()> {
        let place = place_of(operation)?;
        self.0.get_mut(place..place + functions.len())?.copy_from_slice(functions);
        Some(())
    }

    /// Registers the module. Returns false if Samba refuses it.
    pub(crate) fn register(self, name: &CStr, version: &shim_protocol::Release) -> bool {
        // SAFETY: Samba keeps a pointer to the table, which is leaked for that reason.
        unsafe {
            smb_register_vfs(version.vfs_interface, name.as_ptr(), Box::leak(Box::new(self))) == SUCCESS
        }
    }
}

/// Finds the slot of an operation by binary search. Each step fills a table with stubs, calls Samba's
/// dispatcher `smb_vfs_call_OPERATION`, and checks which stub has run.
fn place_of(operation: &str) -> Option<usize> {
    /// A signature with enough arguments for any VFS operation.
    type Dispatcher = unsafe extern "C" fn(
        *mut HandleStruct,
        Opaque,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
        Word,
    );
    let name = CString::new(format!("smb_vfs_call_{operation}")).ok()?;
    // SAFETY: the string argument is NUL-terminated.
    let dispatcher = NonNull::new(unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) })?;
    let frame = Frame::new();
    PARENT.set(frame.as_parent());
    // `file_id_create` returns a structure, which changes the calling convention, so it needs its own stubs.
    let returns_file_id = operation == "file_id_create";
    let probes: [*const c_void; 2] = match returns_file_id {
        true => [file_id_probe::<false> as _, file_id_probe::<true> as _],
        false => [probe::<false> as _, probe::<true> as _],
    };
    let is_below = |end: usize| {
        let table = Table(std::array::from_fn(|place| probes[usize::from(place < end)]));
        // SAFETY: all-zero bytes are a valid `HandleStruct`. Samba's dispatcher only passes its arguments on
        // to the stub, with one exception: for an asynchronous operation, it also uses the first argument
        // after `handle` as a talloc parent.
        unsafe {
            let mut handle = HandleStruct { table: &table, ..std::mem::zeroed() };
            let dispatch = std::mem::transmute::<NonNull<c_void>, Dispatcher>(dispatcher);
            IS_HIT.set(false);
            if returns_file_id {
                smb_vfs_call_file_id_create(Handle(NonNull::from(&mut handle), PhantomData), ptr::null());
            } else {
                dispatch(&mut handle, frame.as_parent(), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0);
            }
        }
        IS_HIT.get()
    };
    let places: [usize; SLOTS] = std::array::from_fn(|place| place);
    Some(places.partition_point(|place| !is_below(place + 1))).filter(|place| *place < SLOTS)
}

real! {
    fn smb_register_vfs(version: c_int, name: *const c_char, table: &Table) -> Status;
    fn smb_vfs_call_connect(handle: Handle, share: Word, user: Word) -> c_int;
    fn smb_vfs_call_disconnect(handle: Handle) -> ();
    fn smb_vfs_call_realpath(handle: Handle, parent: Opaque, name: Name) -> Option<Name<'static>>;
    fn smb_vfs_call_chdir(handle: Handle, name: Name) -> c_int;
    fn smb_vfs_call_stat(handle: Handle, name: Name) -> c_int;
    fn smb_vfs_call_file_id_create(handle: Handle, stat: *const Stat) -> FileId;
    fn smb_vfs_call_fdopendir(handle: Handle, fsp: Fsp, mask: Word, attributes: Word) -> Opaque;
    fn smb_vfs_call_readdir(handle: Handle, fsp: Fsp, dir: Opaque, stat: Word) -> *const libc::dirent;
    fn smb_vfs_call_closedir(handle: Handle, dir: Opaque) -> c_int;
    fn smb_vfs_call_fstat(handle: Handle, fsp: Fsp, stat: *mut Stat) -> c_int;
    fn smb_vfs_call_fget_dos_attributes(handle: Handle, fsp: Fsp, attributes: *mut u32) -> Status;
    fn smb_vfs_call_fgetxattr(
        handle: Handle, fsp: Fsp, name: *const c_char, value: Opaque, len: usize
    ) -> isize;
    fn smb_vfs_call_fsetxattr(
        handle: Handle, fsp: Fsp, name: *const c_char, value: *const c_void, len: usize, flags: c_int
    ) -> c_int;
    fn smb_vfs_call_openat(
        handle: Handle, directory: Option<Fsp>, name: Name, fsp: Fsp, how: &OpenHow
    ) -> c_int;
    fn smb_vfs_call_create_file(
        handle: Handle, request: Opaque, directory: Option<Fsp>, name: Name, access: u32, share_access: u32,
        disposition: u32, options: u32, attributes: u32, oplock: u32, lease: Word, allocation_size: u64,
        private_flags: u32, security: Word, eas: Word, result: *mut Option<Fsp>, action: *mut c_int,
        contexts_in: Word, contexts_out: Word
    ) -> Status;
    fn smb_vfs_call_brl_lock_windows(handle: Handle, locks: Word, lock: Word) -> Status;
    fn smb_vfs_call_strict_lock_check(handle: Handle, fsp: Word, range: Word) -> bool;
    fn smb_vfs_call_close(handle: Handle, fsp: Fsp) -> c_int;
    fn smb_vfs_call_sendfile(handle: Handle, socket: c_int, fsp: Word, header: Word, offset: Word, len: Word) -> isize;
    fn smb_vfs_call_durable_cookie(handle: Handle, fsp: Fsp, parent: Word, cookie: Word) -> Status;
    fn smb_vfs_call_durable_disconnect(
        handle: Handle, fsp: Fsp, cookie: Word, cookie_len: Word, parent: Word, new_cookie: Word
    ) -> Status;
    fn smb_vfs_call_durable_reconnect(
        handle: Handle, request: Word, open: Opaque, a4: Word, a5: Word, a6: Word, a7: Word, a8: Word, a9: Word
    ) -> Status;
    fn smb_vfs_call_pwrite_send(
        handle: Handle, parent: Opaque, events: Events, fsp: Fsp, data: Word, len: Word, offset: Word
    ) -> Option<RawRequest>;
    fn smb_vfs_call_pwrite_recv or SMB_VFS_PWRITE_RECV(request: RawRequest, state: &mut AioState) -> isize;
    fn smb_vfs_call_fsync_send(handle: Handle, parent: Opaque, events: Events, fsp: Fsp) -> Option<RawRequest>;
    fn smb_vfs_call_fsync_recv or SMB_VFS_FSYNC_RECV(request: RawRequest, state: &mut AioState) -> c_int;
    fn smb_vfs_call_fntimes(handle: Handle, fsp: Fsp, times: *const FileTimes) -> c_int;
    fn smb_vfs_call_renameat(
        handle: Handle, from_directory: Fsp, from: Name, to_directory: Fsp, to: Name, how_since_4_22: Word
    ) -> c_int;
    fn smb_vfs_call_linkat(
        handle: Handle, from_directory: Word, from: Name, to_directory: Fsp, to: Name, flags: Word
    ) -> c_int;
    fn smb_vfs_call_unlinkat(handle: Handle, directory: Fsp, name: Name, flags: Word) -> c_int;
}
