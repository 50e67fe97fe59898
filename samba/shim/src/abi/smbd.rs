//! The structures of `smbd` that a VFS module gets, and the functions of `smbd` that this library calls.
//!
//! The pointer types have safe methods. A pointer is valid only during the callback that received it, or for
//! as long as the [`Frame`] that it comes from. Keeping it longer is `unsafe`. The module `layout` verifies
//! the offsets of the structures' members before their first use. `docs/internals/samba-versions.md` says
//! where each structure and function comes from.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::fs;
use std::marker::PhantomData;
use std::os::fd::{BorrowedFd, RawFd};
use std::ptr::{self, NonNull};

use super::libtdb::Data;
use super::release;
use super::status::{INTERNAL_ERROR, Status, checked};
use super::symbols::symbol;
pub(crate) use shim_core::FileId;
use shim_core::{HandleId, TreeId};

use super::kept::{self, Scope, Type};
use super::tevent::{self, Events, Frame, RawRequest};
use super::{Opaque, real};

/// `struct stat_ex`: the metadata of a file. The members after the times depend on the version.
#[repr(C)]
pub(crate) struct Stat {
    pub(crate) device: libc::dev_t,
    pub(crate) inode: libc::ino_t,
    pub(crate) mode: libc::mode_t,
    pub(crate) nlink: libc::nlink_t,
    pub(crate) uid: libc::uid_t,
    pub(crate) gid: libc::gid_t,
    pub(crate) rdev: libc::dev_t,
    pub(crate) size: libc::off_t,
    pub(crate) atime: libc::timespec,
    pub(crate) mtime: libc::timespec,
    pub(crate) ctime: libc::timespec,
    pub(crate) btime: libc::timespec,
    /// Space for the version-dependent members: `cached_dos_attributes` in the versions that have it,
    /// followed by [`StatEnd`].
    end: [u64; 4],
}

/// The last members of `struct stat_ex`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct StatEnd {
    pub(crate) block_size: u64,
    pub(crate) blocks: u64,
    pub(crate) flags: u32,
    pub(crate) internal_flags: u32,
}

impl Stat {
    pub(crate) fn zeroed() -> Self {
        // SAFETY: the structure contains only integers, so all-zero bytes are valid.
        unsafe { std::mem::zeroed() }
    }

    /// The size of `struct stat_ex` in the running Samba, in bytes.
    pub(super) fn len() -> usize {
        size_of::<Self>() - if release::current().caches_dos_attributes { 0 } else { size_of::<u64>() }
    }

    pub(crate) fn end(&self) -> StatEnd {
        // SAFETY: the `StatEnd` lies within `self`, and is aligned.
        unsafe { (&raw const *self).byte_add(Self::len() - size_of::<StatEnd>()).cast::<StatEnd>().read() }
    }
}

/// `struct smb_file_time`: the times that `fntimes` sets.
#[repr(C)]
pub(crate) struct FileTimes {
    pub(crate) mtime: libc::timespec,
    pub(crate) atime: libc::timespec,
    pub(crate) ctime: libc::timespec,
    pub(crate) create_time: libc::timespec,
}

/// `SAMBA_UTIME_OMIT` in `tv_nsec`: leave this timestamp unchanged.
pub(crate) const TIME_OMITTED: i64 = (1 << 30) - 2;

/// The first members of `struct smb_filename`. `twrp` and `fsp` come after them.
#[repr(C)]
pub(super) struct NameStart {
    pub(super) base_name: *const c_char,
    pub(super) stream_name: *const c_char,
    flags: u32,
    pub(super) stat: [u64; 0],
}

/// A `struct smb_filename`: a path, with the metadata and perhaps a handle of its file.
#[repr(transparent)]
#[derive(Clone, Copy)]
pub(crate) struct Name<'a>(pub(super) NonNull<NameStart>, PhantomData<&'a ()>);

impl<'a> Name<'a> {
    /// Creates an `smb_filename` for `path`, with no stat information. It lives as long as `frame`.
    pub(crate) fn new(frame: &'a Frame, path: &CStr) -> Option<Self> {
        // SAFETY: the path is a C string; the other pointers may be null.
        unsafe { synthetic_smb_fname(frame.as_parent(), path.as_ptr(), ptr::null(), ptr::null(), 0, 0) }
    }

    pub(crate) fn path(self) -> &'a CStr {
        // SAFETY: every `smb_filename` has a `base_name`.
        unsafe { CStr::from_ptr((*self.0.as_ptr()).base_name) }
    }

    /// The stream part of the name, such as `:name:$DATA`.
    pub(crate) fn stream(self) -> Option<&'a CStr> {
        // SAFETY: `stream_name` is null or a C string.
        unsafe { (*self.0.as_ptr()).stream_name.as_ref().map(|name| CStr::from_ptr(name)) }
    }

    /// The metadata from Samba's most recent stat. `nlink` is zero if there is no valid stat.
    pub(crate) fn stat(self) -> Stat {
        let mut stat = Stat::zeroed();
        // SAFETY: the source and the destination both have at least `Stat::len()` bytes.
        unsafe { (&raw mut stat).cast::<u8>().copy_from_nonoverlapping(self.stat_at(), Stat::len()) };
        stat
    }

    /// Changes the write time in [`Self::stat`].
    pub(crate) fn set_write_time(self, time: libc::timespec) {
        // SAFETY: `mtime` is at the same offset in all versions of Samba, and only this thread uses this
        // `smb_filename`.
        unsafe { (&raw mut (*self.stat_at().cast_mut().cast::<Stat>()).mtime).write(time) };
    }

    /// The handle that Samba has opened for the metadata of the file (a *pathref*).
    pub(crate) fn handle(self) -> Option<Fsp<'a>> {
        // SAFETY: the member `fsp` follows the metadata and `twrp`.
        unsafe { self.stat_at().add(Stat::len() + size_of::<u64>()).cast::<Option<Fsp>>().read() }
    }

    /// Makes this the name of a missing file, after the file has been unlinked.
    ///
    /// # Safety
    ///
    /// The [handle](Self::handle) is not used again.
    pub(crate) unsafe fn forget_file(self) {
        // SAFETY: Samba releases the handle in the same way when it frees the name. The member `fsp` follows
        // the metadata and `twrp`.
        unsafe {
            if let Some(fsp) = self.handle() {
                fd_close(fsp);
                file_free(ptr::null_mut(), fsp);
            }
            let stat = self.stat_at().cast_mut();
            stat.write_bytes(0, Stat::len());
            stat.add(Stat::len() + size_of::<u64>()).cast::<Option<Fsp>>().write(None);
        }
    }

    /// The address of the `struct stat_ex` inside the name.
    pub(crate) fn stat_at(self) -> *const u8 {
        // SAFETY: the name exists.
        unsafe { &raw const (*self.0.as_ptr()).stat }.cast()
    }
}

/// The first members of `struct connection_struct`.
#[repr(C)]
pub(super) struct ConnStart {
    list: [Opaque; 2],
    server: Opaque,
    tcon: *const TconStart,
    tree_id: u32,
    pub(super) share_number: *const c_int,
    force_user: bool,
    vuid_cache: Opaque,
    printer: bool,
    ipc: bool,
    read_only: bool,
    have_proc_fds: bool,
    open_how_resolve: u64,
    share_access: u32,
    ts_res: c_int,
    pub(super) connectpath: *const c_char,
    pub(super) cwd_fsp: Fsp<'static>,
    tcon_done: bool,
    pub(super) vfs_handles: NonNull<c_void>,
    session_info: Opaque,
    pub(super) force_group_gid: libc::gid_t,
}

/// The first members of `struct smbXsrv_tcon`.
#[repr(C)]
struct TconStart {
    table: Opaque,
    record: Opaque,
    local_id: u32,
    global: *const TconGlobalStart,
}

/// The first members of `struct ndr_push`.
#[repr(C)]
pub(crate) struct NdrPush {
    /// Older versions have 32 bits and padding.
    flags: u64,
    pub(crate) data: *mut u8,
    allocated: u32,
    /// The number of bytes that have been encoded.
    pub(crate) offset: u32,
}

/// The first members of `struct smbXsrv_tcon_global0`.
#[repr(C)]
struct TconGlobalStart {
    record: Opaque,
    global_id: u32,
    wire_id: u32,
}

/// A `struct connection_struct`: a tree connect, or a connection to a share that `smbd` has made for itself.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Conn<'a>(NonNull<ConnStart>, PhantomData<&'a ()>);

impl<'a> Conn<'a> {
    /// The connection of the current request: the first member of `current_user`.
    ///
    /// # Safety
    ///
    /// Samba is currently handling a request for a share.
    pub(crate) unsafe fn of_request() -> Option<Self> {
        // SAFETY: the symbol is a structure whose first member points to the connection.
        unsafe { current_user::SYMBOL.address().cast::<Option<Self>>().read() }
    }

    /// The id by which the connection can be remembered.
    pub(crate) fn id(self) -> TreeId {
        // SAFETY: the connection exists, and is a talloc allocation.
        TreeId(unsafe { kept::id_of(self.0.cast(), Type::Tree) })
    }

    /// The connection with this id, unless Samba has freed it.
    pub(crate) fn of(id: TreeId, _: &'a Scope) -> Option<Self> {
        kept::resolve(id.0, Type::Tree).map(|conn| Self(conn.cast(), PhantomData))
    }

    fn get<T>(self, member: impl FnOnce(&ConnStart) -> T) -> T {
        // SAFETY: the connection exists, and no Samba code runs while `member` holds the reference.
        member(unsafe { self.0.as_ref() })
    }

    /// Whether this is a client's tree connect to a file share.
    pub(crate) fn serves_files(self) -> bool {
        self.get(|conn| !conn.tcon.is_null() && !conn.ipc && !conn.printer)
    }

    pub(crate) fn tree_id(self) -> u32 {
        self.get(|conn| conn.tree_id)
    }

    /// The ClientGuid of the client.
    ///
    /// # Safety
    ///
    /// This is a client's tree connect.
    pub(crate) unsafe fn client_guid(self) -> [u8; 16] {
        // SAFETY: the caller upholds this function's safety contract, so the connection has a client.
        unsafe { fsp_client_guid(self.working_directory()).read() }
    }

    /// Whether the tree connect uses SMB1. With SMB2, the id on the wire equals the global id, so different
    /// ids mean SMB1.
    pub(crate) fn is_smb1(self) -> bool {
        // SAFETY: `tcon` and `tcon.global` exist for as long as the connection does.
        let global = unsafe { self.get(|conn| conn.tcon).as_ref().and_then(|tcon| tcon.global.as_ref()) };
        global.is_some_and(|global| global.global_id != global.wire_id)
    }

    pub(crate) fn share_number(self) -> c_int {
        // SAFETY: Samba sets this member before it loads the modules.
        unsafe { self.get(|conn| conn.share_number).read() }
    }

    /// The connection's `smbd_server_connection`.
    pub(super) fn server(self) -> Opaque {
        self.get(|conn| conn.server)
    }

    /// Whether Samba has made the share from `[homes]`.
    pub(crate) fn is_home(self) -> bool {
        // SAFETY: the function accepts any share number.
        unsafe { lp_autoloaded(self.share_number()) }
    }

    /// Whether the share's options allow durable handles. This is the same check as in Samba's default VFS
    /// module.
    pub(crate) fn grants_durable_handles(self) -> bool {
        let share = self.share_number();
        // SAFETY: these functions accept any share number.
        unsafe { lp_durable_handles(share) && !lp_kernel_share_modes(share) && !lp_kernel_oplocks(share) }
    }

    /// Whether Samba mirrors the byte-range locks of clients in the kernel.
    pub(crate) fn has_posix_locking(self) -> bool {
        // SAFETY: `share_number` is the connection's `struct share_params`.
        unsafe { lp_posix_locking(self.get(|conn| conn.share_number)) }
    }

    /// Whether clients can follow links out of the share.
    pub(crate) fn follows_wide_links(self) -> bool {
        // SAFETY: the function accepts any share number.
        unsafe { lp_widelinks(self.share_number()) }
    }

    /// Whether a new file gets the owner of its directory.
    pub(crate) fn inherits_owner(self) -> bool {
        // SAFETY: the function accepts any share number.
        unsafe { lp_inherit_owner(self.share_number()) != 0 }
    }

    pub(crate) fn is_read_only(self) -> bool {
        self.get(|conn| conn.read_only)
    }

    /// The root of the share.
    pub(crate) fn directory(self) -> &'a CStr {
        // SAFETY: Samba sets this member before it loads the modules.
        unsafe { CStr::from_ptr(self.get(|conn| conn.connectpath)) }
    }

    /// The handle that stands for the working directory.
    pub(crate) fn working_directory(self) -> Fsp<'a> {
        self.get(|conn| conn.cwd_fsp)
    }

    /// The `struct vfs_handle_struct` of the connection's first VFS module.
    pub(super) fn vfs_handles(self) -> NonNull<c_void> {
        self.get(|conn| conn.vfs_handles)
    }

    /// Returns the share's value of the option `holdfast:NAME`. If the share does not set the option, returns
    /// the value in `[global]`. The result is empty if neither sets it.
    pub(crate) fn option(self, name: &CStr) -> &'a CStr {
        self.option_of(c"holdfast", name)
    }

    /// Returns the share's value of the option `MODULE:NAME`. If the share does not set the option, returns
    /// the value in `[global]`. The result is empty if neither sets it.
    pub(crate) fn option_of(self, module: &CStr, name: &CStr) -> &'a CStr {
        // SAFETY: the arguments are C strings, and so is the result.
        unsafe {
            let share = self.share_number();
            CStr::from_ptr(lp_parm_const_string(share, module.as_ptr(), name.as_ptr(), c"".as_ptr()))
        }
    }

    /// The `struct auth_session_info` of the share's `force user`, if that option is set.
    pub(crate) fn forced_session(self) -> Option<Opaque> {
        self.get(|conn| conn.force_user.then_some(conn.session_info))
    }

    /// Copies the share's `read only` option into the connection. Samba does the same during a tree connect,
    /// before it checks the user's access.
    pub(crate) fn apply_read_only(self) {
        // SAFETY: the connection exists.
        unsafe { (*self.0.as_ptr()).read_only = lp_read_only(self.share_number()) };
    }

    /// Whether the share's `vfs objects` includes `module`.
    pub(crate) fn has_module(self, module: &CStr) -> bool {
        // SAFETY: the connection exists.
        unsafe { modules_of(self.share_number()) }.any(|name| name == module)
    }

    /// Whether a VFS module reaches the storage through a user-space library. Unsynced data are then buffered
    /// in this process, and not in the kernel.
    pub(crate) fn bypasses_kernel(self) -> bool {
        [c"ceph", c"ceph_new", c"glusterfs"].into_iter().any(|module| self.has_module(module))
    }

    /// The file id that the share's VFS modules derive from `stat`.
    pub(crate) fn file_id(self, stat: &Stat) -> FileId {
        // SAFETY: the connection and `stat` exist.
        unsafe { vfs_file_id_from_sbuf(self, stat) }
    }

    /// Resolves a path relative to the share's root, as Samba does, and opens a pathref handle that lives as
    /// long as `frame`. The share's root must be the working directory.
    pub(crate) fn find(self, frame: &'a Frame, path: &CStr) -> Result<(Name<'a>, Fsp<'a>), Status> {
        let root = self.get(|conn| conn.cwd_fsp);
        let mut name = None;
        // SAFETY: the path is a C string, and there is room for the result.
        checked(unsafe {
            synthetic_pathref(
                frame.as_parent(),
                root,
                path.as_ptr(),
                ptr::null(),
                ptr::null(),
                0,
                0,
                &mut name,
            )
        })?;
        name.and_then(|name| Some((name, name.handle()?))).ok_or(INTERNAL_ERROR)
    }
}

/// The `vfs objects` of a share, as in `smb.conf`.
///
/// # Safety
///
/// The caller must not use the returned names after Samba has read its configuration again.
pub(crate) unsafe fn modules_of<'a>(share: c_int) -> impl Iterator<Item = &'a CStr> {
    // SAFETY: the list is null, or consists of C strings and ends with a null pointer.
    unsafe {
        let names = lp_vfs_objects(share);
        (0..).map_while(move |at| {
            let name = (!names.is_null()).then(|| names.add(at).read())?;
            (!name.is_null()).then(|| CStr::from_ptr(name))
        })
    }
}

/// The first members of `struct files_struct`.
#[repr(C)]
pub(super) struct FspStart {
    list: [Opaque; 2],
    fnum: u64,
    open: Opaque,
    pub(super) conn: Conn<'static>,
    pub(super) fd_handle: Opaque,
    num_smb_operations: u32,
    file_id: FileId,
    initial_allocation_size: u64,
    file_pid: u16,
    vuid: u64,
    open_time: libc::timeval,
    access_mask: u32,
    pub(super) flags: [u8; 4],
}

/// The flags in Samba's `fsp_flags`. Each value is the flag's bit number before Samba 4.23. Samba 4.23
/// removed two flags that concerned write time updates, so `place` lowers the bit numbers of the subsequent
/// flags for that version and later ones.
#[derive(Clone, Copy)]
pub(crate) enum Flag {
    /// The descriptor gives access only to the metadata.
    Pathref = 0,
    /// The client has set the write time.
    WriteTimeForced = 6,
    /// The open has FILE_WRITE_DATA or FILE_APPEND_DATA.
    CanWrite = 9,
    /// The open was made with FILE_DELETE_ON_CLOSE.
    InitialDeleteOnClose = 14,
    /// The open has marked its file for deletion.
    DeleteOnClose = 15,
    /// The file is sparse.
    Sparse = 16,
    /// The handle uses open file description locks. Samba sets this flag in new handles, so `layout` uses it
    /// to verify where the flags are.
    UsesOfdLocks = 18,
    /// A CLOSE is in progress.
    Closing = 19,
}

impl Flag {
    /// The index of the flag's byte, and its mask in that byte.
    pub(super) fn place(self) -> (usize, u8) {
        const WRITE_TIME_BITS: usize = 2;
        let is_moved = !matches!(self, Self::Pathref) && !release::current().layout.delays_write_time;
        let number = self as usize - if is_moved { WRITE_TIME_BITS } else { 0 };
        (number / 8, 1 << (number % 8))
    }
}

/// A `struct files_struct`: an open file of this process.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fsp<'a>(NonNull<FspStart>, PhantomData<&'a ()>);

impl<'a> Fsp<'a> {
    /// The distance in bytes from the member `fsp_name` to the member `base_fsp` in `struct files_struct`.
    pub(super) const BASE_AFTER_NAME: usize = 48;

    /// The id by which the handle can be remembered.
    pub(crate) fn id(self) -> HandleId {
        // SAFETY: the handle exists, and is a talloc allocation.
        HandleId(unsafe { kept::id_of(self.0.cast(), Type::Handle) })
    }

    /// The id of the handle at an address, if it has been given one. Any address is harmless.
    pub(crate) fn id_at(address: usize) -> Option<HandleId> {
        kept::known_at(address, Type::Handle).map(HandleId)
    }

    /// The handle with this id, unless Samba has freed it.
    pub(crate) fn of(id: HandleId, _: &'a Scope) -> Option<Self> {
        kept::resolve(id.0, Type::Handle).map(|fsp| Self(fsp.cast(), PhantomData))
    }

    fn get<T>(self, member: impl FnOnce(&FspStart) -> T) -> T {
        // SAFETY: the file is open, and no Samba code runs while `member` holds the reference.
        member(unsafe { self.0.as_ref() })
    }

    pub(crate) fn conn(self) -> Conn<'a> {
        self.get(|fsp| fsp.conn)
    }

    pub(crate) fn file_id(self) -> FileId {
        self.get(|fsp| fsp.file_id)
    }

    /// The handle's `struct smbXsrv_open`. Null for a handle that Samba has opened internally.
    pub(crate) fn open(self) -> Opaque {
        self.get(|fsp| fsp.open)
    }

    /// Separates a client's handle from its open, so that either can be freed without the other.
    ///
    /// # Safety
    ///
    /// The handle has an open.
    pub(crate) unsafe fn detach_open(self) {
        // SAFETY: Samba allocates an open with talloc. Its member `compat`, whose offset depends on the
        // version, is the only one that holds the address of the handle.
        unsafe {
            let open = ptr::replace(&raw mut (*self.0.as_ptr()).open, ptr::null_mut());
            let len = tevent::talloc_get_size(open) / size_of::<usize>();
            let words = (0..len).map(|at| open.cast::<usize>().add(at));
            words.filter(|word| word.read() == self.address()).for_each(|word| word.write(0));
        }
    }

    /// `Open.LockSequenceArray` of a client's handle (MS-SMB2 3.3.1.10). In all versions, it is the last
    /// member of the `struct smbXsrv_open_global`.
    pub(crate) fn lock_sequences(self) -> Option<[u8; 64]> {
        // In `struct smbXsrv_open`, `global` follows `table`, `db_rec` in the versions that have it, and
        // `local_id`.
        let global_at = if release::current().layout.open_has_db_rec { 3 } else { 2 };
        // SAFETY: the open exists as long as its handle, and Samba allocates its `global` with talloc.
        unsafe {
            let global = NonNull::new(self.open())?.cast::<Opaque>().add(global_at).read();
            let len = super::tevent::talloc_get_size(global);
            Some(global.byte_add(len.checked_sub(64)?).cast::<[u8; 64]>().read())
        }
    }

    /// The SessionId of the session that opened the file.
    pub(super) fn session_id(self) -> u64 {
        self.get(|fsp| fsp.vuid)
    }

    /// The granted access (MS-SMB2 2.2.13.1.1).
    pub(crate) fn access_mask(self) -> u32 {
        self.get(|fsp| fsp.access_mask)
    }

    /// The allocation size that the client has set through this handle, in bytes.
    pub(crate) fn allocation_size(self) -> u64 {
        self.get(|fsp| fsp.initial_allocation_size)
    }

    /// Whether the handle's oplock or lease has SMB2_LEASE_WRITE_CACHING (MS-SMB2 2.2.13.2.8). This function
    /// reads `leases.tdb`, so the caller must not hold a lock on any database record.
    pub(crate) fn has_write_caching(self) -> bool {
        // SAFETY: the handle exists.
        unsafe { fsp_lease_type(self) & 0x04 != 0 }
    }

    /// Like [`Self::has_write_caching`], for SMB2_LEASE_HANDLE_CACHING.
    pub(crate) fn has_handle_caching(self) -> bool {
        // SAFETY: the handle exists.
        unsafe { fsp_lease_type(self) & 0x02 != 0 }
    }

    /// The address of the handle, for comparisons.
    pub(crate) fn address(self) -> usize {
        self.0.addr().get()
    }

    /// The number that the share's VFS modules have returned for the open file, which need not come from the
    /// kernel. Returns `None` if the file is closed.
    pub(crate) fn descriptor(self) -> Option<RawFd> {
        // SAFETY: the handle exists.
        Some(unsafe { fsp_get_pathref_fd(self) }).filter(|descriptor| *descriptor != -1)
    }

    /// The file's birth time as the kernel reports it, in ns since 1970. Returns `None` if it is unknown.
    pub(crate) fn birth_time_ns(self) -> Option<i64> {
        let (descriptor, flags) = (self.kernel_descriptor()?, libc::AT_EMPTY_PATH | libc::AT_STATX_DONT_SYNC);
        // SAFETY: all-zero bytes are a valid `statx`, and the descriptor is open.
        let found = unsafe {
            let mut found: libc::statx = std::mem::zeroed();
            libc::statx(descriptor, c"".as_ptr(), flags, libc::STATX_BTIME, &mut found);
            found
        };
        let time = found.stx_btime;
        (found.stx_mask & libc::STATX_BTIME != 0)
            .then(|| time.tv_sec.saturating_mul(1_000_000_000).saturating_add(time.tv_nsec.into()))
    }

    /// Attaches `value` to this handle, so that it is dropped when Samba frees the handle.
    pub(crate) fn keep<T: 'static>(self, value: T) {
        // SAFETY: Samba allocates handles with talloc.
        unsafe { kept::keep(self.0.as_ptr().cast(), value) };
    }

    /// The handle's file descriptor. Returns `None` if the share bypasses the kernel (as with `vfs_ceph`), or
    /// for a named stream that is not stored as a separate file.
    pub(crate) fn kernel_descriptor(self) -> Option<RawFd> {
        self.kernel_descriptor_for(&self.name().stat())
    }

    /// Like [`Self::kernel_descriptor`], for a file whose state Samba may not have read yet.
    pub(crate) fn kernel_descriptor_for(self, file: &Stat) -> Option<RawFd> {
        if self.conn().bypasses_kernel() {
            return None;
        }
        // SAFETY: the handle exists, and all-zero bytes are a valid `stat`.
        unsafe {
            let descriptor = fsp_get_pathref_fd(self);
            let mut stat: libc::stat = std::mem::zeroed();
            let is_known = libc::fstat(descriptor, &mut stat) == 0
                && match self.name().stream() {
                    Some(_) => stat.st_mode & libc::S_IFMT == libc::S_IFREG,
                    None => stat.st_ino == file.inode,
                };
            is_known.then_some(descriptor)
        }
    }

    /// Duplicates [`Self::kernel_descriptor`]. Returns `None` with `smbd:force process locks`, where the
    /// close of a duplicate would release all of this process's kernel locks on the file.
    pub(crate) fn duplicate(self) -> Option<fs::File> {
        let is_regular = self.name().stat().mode & libc::S_IFMT == libc::S_IFREG;
        if is_regular && !self.has(Flag::UsesOfdLocks) && self.conn().has_posix_locking() {
            return None;
        }
        // SAFETY: the descriptor is open.
        let descriptor = unsafe { BorrowedFd::borrow_raw(self.kernel_descriptor()?) };
        descriptor.try_clone_to_owned().ok().map(fs::File::from)
    }

    /// Makes the kernel fetch the attributes from a network or FUSE file system, whatever it has cached.
    pub(crate) fn refresh_attributes(self) {
        let flags = libc::AT_EMPTY_PATH | libc::AT_STATX_FORCE_SYNC;
        // SAFETY: all-zero bytes are a valid `statx`. The call is harmless even if a VFS module has supplied
        // a descriptor number that does not come from the kernel.
        unsafe {
            let mut found = std::mem::zeroed();
            libc::statx(fsp_get_pathref_fd(self), c"".as_ptr(), flags, libc::STATX_BASIC_STATS, &mut found);
        }
    }

    /// Whether the file is on a mount of NFS.
    pub(crate) fn is_on_nfs(self) -> bool {
        self.kernel_descriptor().is_some_and(|descriptor| {
            // SAFETY: all-zero bytes are a valid `statfs`, and the descriptor is open.
            unsafe {
                let mut found: libc::statfs = std::mem::zeroed();
                libc::fstatfs(descriptor, &mut found) == 0 && found.f_type == libc::NFS_SUPER_MAGIC
            }
        })
    }

    /// Whether the file is accessed through FUSE, the CephFS kernel client, or a user-space storage library
    /// such as libcephfs.
    pub(crate) fn is_remote(self) -> bool {
        /// From linux/magic.h.
        const CEPH_SUPER_MAGIC: libc::c_long = 0x00C3_6400;

        // SAFETY: all-zero bytes are a valid `statfs`. The handle exists.
        self.kernel_stat().is_none()
            || unsafe {
                let mut found = std::mem::zeroed();
                libc::fstatfs(fsp_get_pathref_fd(self), &mut found) == 0
                    && [libc::FUSE_SUPER_MAGIC, CEPH_SUPER_MAGIC].contains(&found.f_type)
            }
    }

    /// Whether the file may be on CephFS. `statfs` does not tell FUSE file systems apart, so this returns
    /// true for any remote file unless the share has a GlusterFS module.
    pub(crate) fn may_be_on_cephfs(self) -> bool {
        ![c"glusterfs", c"glusterfs_fuse"].into_iter().any(|name| self.conn().has_module(name))
            && self.is_remote()
    }

    /// Drops a remote file's data from the page cache, because another node may have changed the file.
    pub(crate) fn drop_cached_data(self) {
        if self.is_remote() {
            // SAFETY: the handle exists. If its descriptor number comes from a user-space storage library
            // instead of the kernel, the call at worst drops the cached data of an unrelated file.
            unsafe { libc::posix_fadvise(fsp_get_pathref_fd(self), 0, 0, libc::POSIX_FADV_DONTNEED) };
        }
    }

    /// The handle's current byte offset, which clients see as `FilePositionInformation`.
    pub(crate) fn position(self) -> u64 {
        // SAFETY: every open file has an `fd_handle`.
        unsafe { fh_get_position_information(self.get(|fsp| fsp.fd_handle)) }
    }

    /// The number by which the share modes and break messages know the handle within its process.
    pub(crate) fn share_file_id(self) -> u64 {
        // SAFETY: every open file has an `fd_handle`.
        unsafe { fh_get_gen_id(self.get(|fsp| fsp.fd_handle)) }
    }

    pub(crate) fn has(self, flag: Flag) -> bool {
        let (byte, bit) = flag.place();
        self.get(|fsp| fsp.flags[byte] & bit != 0)
    }

    pub(crate) fn set(self, flag: Flag, is_set: bool) {
        let (byte, bit) = flag.place();
        // SAFETY: the file is open, and no Samba code runs while the reference exists.
        let flags = unsafe { &mut (*self.0.as_ptr()).flags[byte] };
        *flags = if is_set { *flags | bit } else { *flags & !bit };
    }

    /// The file's path, relative to the share's root.
    pub(crate) fn name(self) -> Name<'a> {
        // SAFETY: `layout` has verified the offset, and an open file has a name.
        unsafe { self.0.byte_add(release::current().fsp_name_at).cast::<Name>().read() }
    }

    /// The handle of the base file, if this is a handle of a named stream.
    pub(crate) fn base(self) -> Option<Self> {
        let at = release::current().fsp_name_at + Self::BASE_AFTER_NAME;
        // SAFETY: `layout` has verified the offset.
        unsafe { self.0.byte_add(at).cast::<Option<Self>>().read() }
    }

    /// The kernel's metadata of the file. Returns `None` if the share bypasses the kernel, as with
    /// `vfs_ceph`.
    pub(crate) fn kernel_stat(self) -> Option<libc::stat> {
        // SAFETY: all-zero bytes are a valid `stat`. If the descriptor number comes from a user-space storage
        // library instead of the kernel, `fstat` either fails or reports a different inode, and we return
        // `None`.
        unsafe {
            let mut stat: libc::stat = std::mem::zeroed();
            let is_found = libc::fstat(fsp_get_pathref_fd(self), &mut stat) == 0;
            (is_found && stat.st_ino == self.name().stat().inode).then_some(stat)
        }
    }
}

/// `enum file_close_type`.
#[repr(C)]
pub(crate) enum Close {
    Normal = 0,
}

/// `MSG_SMB_BREAK_REQUEST` (Samba's `messaging.idl`).
pub(crate) const BREAK_REQUEST: u32 = 0x0306;

/// `struct server_id`, which identifies a process.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct ServerId {
    pub(crate) pid: u64,
    pub(crate) task_id: u32,
    pub(crate) vnn: u32,
    pub(crate) unique_id: u64,
}

impl ServerId {
    pub(crate) fn from_bytes(bytes: [u8; 24]) -> Self {
        // SAFETY: a `ServerId` consists of four integers without padding. Holdfast runs only on little-endian
        // machines.
        unsafe { std::mem::transmute(bytes) }
    }

    /// Encodes the id in the format of Samba's records.
    pub(crate) fn bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        let (pid, rest) = bytes.split_at_mut(8);
        let (task_id, rest) = rest.split_at_mut(4);
        let (vnn, unique_id) = rest.split_at_mut(4);
        pid.copy_from_slice(&self.pid.to_le_bytes());
        task_id.copy_from_slice(&self.task_id.to_le_bytes());
        vnn.copy_from_slice(&self.vnn.to_le_bytes());
        unique_id.copy_from_slice(&self.unique_id.to_le_bytes());
        bytes
    }
}

symbol!(current_user);

real! {
    fn get_dyn_CONFIGFILE() -> *const c_char;
    fn pidfile_create(directory: *const c_char, name: *const c_char) -> ();
    fn listen(socket: c_int, backlog: c_int) -> c_int;
    fn recvmsg(socket: c_int, message: *mut libc::msghdr, flags: c_int) -> isize;
    fn sendmsg(socket: c_int, message: *const libc::msghdr, flags: c_int) -> isize;
    fn writev(descriptor: c_int, parts: *const libc::iovec, count: c_int) -> isize;
    fn smb2_request_set_async_internal(request: Opaque, is_internal: bool) -> ();
    fn lp_vfs_objects(share: c_int) -> *const *const c_char;
    fn lp__use_sendfile(share: c_int) -> bool;
    fn lp_const_servicename(share: c_int) -> *const c_char;
    fn lp_autoloaded(share: c_int) -> bool;
    fn lp_durable_handles(share: c_int) -> bool;
    fn lp_kernel_share_modes(share: c_int) -> bool;
    fn lp_kernel_oplocks(share: c_int) -> bool;
    fn lp_posix_locking(share: *const c_int) -> bool;
    fn lp_widelinks(share: c_int) -> bool;
    fn lp_inherit_owner(share: c_int) -> c_int;
    fn lp_parm_const_string(
        share: c_int, module: *const c_char, name: *const c_char, default: *const c_char
    ) -> *const c_char;
    fn map_nt_error_from_unix(errno: c_int) -> Status;
    fn ndr_push_smbXsrv_open_globalB(ndr: *mut NdrPush, flags: c_int, open: Opaque) -> c_int;
    fn serverid_exists(process: &ServerId) -> bool;
    fn messaging_send(messaging: Opaque, server: ServerId, kind: u32, data: *const Data) -> Status;
    fn smb2_create_blob_parse(parent: Opaque, buffer: Data, blobs: Opaque) -> Status;
    fn synthetic_smb_fname(
        parent: Opaque, path: *const c_char, stream: *const c_char, stat: *const Stat, twrp: u64, flags: u32
    ) -> Option<Name<'static>>;
    fn synthetic_pathref(
        parent: Opaque, directory: Fsp, path: *const c_char, stream: *const c_char, stat: *const Stat,
        twrp: u64, flags: u32, name: &mut Option<Name>
    ) -> Status;
    fn vfs_file_id_from_sbuf(conn: Conn, stat: &Stat) -> FileId;
    fn fh_get_position_information(fd_handle: Opaque) -> u64;
    fn fh_get_gen_id(fd_handle: Opaque) -> u64;
    fn set_delete_on_close(fsp: Fsp, deletes: bool, token: Opaque, unix_token: Opaque) -> bool;
    fn messaging_server_id(messaging: Opaque) -> ServerId;
    fn fsp_get_pathref_fd(fsp: Fsp) -> c_int;
    fn fsp_set_fd(fsp: Fsp, fd: c_int) -> ();
    fn create_internal_fsp(conn: Conn, name: Name, fsp: &mut Option<Fsp>) -> Status;
    fn fsp_lease_type(fsp: Fsp) -> u32;
    fn fsp_client_guid(fsp: Fsp) -> *const [u8; 16];
    fn smbd_check_access_rights_fsp(directory: Fsp, fsp: Fsp, uses_privileges: bool, access: u32) -> Status;
    fn ndr_push_fsctl_net_iface_info(ndr: *mut NdrPush, flags: c_int, first: Opaque) -> c_int;
    fn smb_vfs_fsync_sync(fsp: Fsp) -> c_int;
    fn fd_close(fsp: Fsp) -> Status;
    fn file_free(request: Opaque, fsp: Fsp) -> ();
    fn close_file_free(request: Opaque, fsp: &mut Option<Fsp>, how: Close) -> Status;
    fn smbXsrv_open_close(open: Opaque, now: u64) -> Status;
    fn aio_add_req_to_fsp(fsp: Fsp, request: RawRequest) -> ();
    fn chdir_current_service(conn: Conn) -> bool;
    fn change_to_user_and_service_by_fsp(fsp: Fsp) -> bool;
    fn become_root() -> ();
    fn unbecome_root() -> ();
    fn global_messaging_context() -> Opaque;
    fn get_existing_share_mode_lock(parent: Opaque, file: FileId) -> Opaque;
    fn rename_share_filename(
        messages: Opaque, lock: Opaque, file: FileId, root: *const c_char, old_hash: u32, new_hash: u32,
        name: Name
    ) -> bool;
    fn smbd_reinit_after_fork(
        messaging: Opaque, events: Events, parent_lives_long: bool, name_before_4_18: *const c_char
    ) -> Status;
    fn make_session_info_guest(parent: Opaque, session: &mut Opaque) -> Status;
    fn make_session_info_from_username(
        parent: Opaque, name: *const c_char, is_guest: bool, session: &mut Opaque
    ) -> Status;
    fn find_service(parent: Opaque, name: *const c_char, found_as: &mut *mut c_char) -> c_int;
    fn create_conn_struct_tos_cwd(
        messaging: Opaque, share: c_int, path: *const c_char, session: Opaque, conn: &mut *const Conn
    ) -> Status, if |release| !release.wraps_connections;
    fn create_conn_struct_chdir(
        parent: Opaque, messaging: Opaque, share: c_int, path: *const c_char, session: Opaque,
        wrapped: &mut *mut c_void
    ) -> Status, if |release| release.wraps_connections;
    fn conn_wrap_connection(wrapped: Opaque) -> Option<Conn<'static>>, if |release| release.wraps_connections;
    fn set_conn_force_user_group(conn: Conn, share: c_int) -> Status;
    fn become_user_without_service_by_session(conn: Conn, session: Opaque) -> bool;
    fn smbd_become_authenticated_pipe_user(session: Opaque) -> bool;
    fn smbd_unbecome_authenticated_pipe_user() -> bool;
    fn share_access_check(token: Opaque, share: Opaque, desired: u32, granted: *mut u32) -> bool;
    fn get_session_info_system() -> Opaque;
    fn loadparm_s3_global_substitution() -> Opaque;
    fn lpcfg_noop_substitution() -> Opaque;
    fn lp_path(parent: Opaque, substitution: Opaque, share: c_int) -> *const c_char;
    fn lp_veto_files(parent: Opaque, substitution: Opaque, share: c_int) -> *const c_char;
    fn lp_case_sensitive(share: c_int) -> c_int;
    fn mask_match(name: *const c_char, pattern: *const c_char, is_case_sensitive: bool) -> bool;
    fn lp_read_only(share: c_int) -> bool;
    fn lp_do_parameter(share: c_int, name: *const c_char, value: *const c_char) -> bool;
    fn get_dyn_MODULESDIR() -> *const c_char;
    fn sub_set_socket_ids(client: *const c_char, name: *const c_char, server: *const c_char) -> ();
    fn set_current_user_info(smb_name: *const c_char, name: *const c_char, domain: *const c_char) -> ();
    fn reload_services(connection: Opaque, is_used: Opaque, only_if_changed: bool) -> bool;
    fn talloc_sub_basic(
        parent: Opaque, user: *const c_char, domain: *const c_char, text: *const c_char
    ) -> *const c_char;
    fn lp_oplocks(share: c_int) -> bool;
    fn lp_snum_ok(share: c_int) -> bool;
    fn lp_hostname_lookups() -> bool;
    fn lp_hosts_allow(share: c_int) -> Opaque;
    fn lp_hosts_deny(share: c_int) -> Opaque;
    fn allow_access_nolog(deny: Opaque, allow: Opaque, name: *const c_char, address: *const c_char) -> bool;
    fn check_user_share_access(
        conn: Conn, session: Opaque, access: &mut u32, is_read_only: &mut bool
    ) -> Status;
    fn smb2_create_blob_find(blobs: usize, tag: *const c_char) -> Opaque;
    fn _tevent_loop_wait(events: Events, location: *const c_char) -> c_int;
    fn unbecome_user_without_service() -> bool;
}
