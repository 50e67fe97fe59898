//! Verifies the offsets into Samba's private structures. A vendor's backport may have added a member.
//!
//! This module lets Samba's own functions fill in a `connection_struct`, a `files_struct` and an
//! `smb_filename`. It then checks that the values are at the expected offsets. It dereferences a pointer from
//! these structures only after talloc has confirmed that the pointer refers to an object of the expected
//! type. A new member usually moves all later members, so checking the last member that the shim uses also
//! covers the earlier ones.
//!
//! The check misses a new member that fits into padding. In particular, a new `bool` in front of `ipc` or
//! `read_only` in `connection_struct` would move only those flags, and would go unnoticed.

use std::ffi::{CStr, c_int};
use std::mem::offset_of;
use std::ptr::null_mut;

use shim_protocol::Release;

use super::smbd::{ConnStart, Flag, Fsp, FspStart, NameStart, Stat, StatEnd, synthetic_smb_fname};
use super::tevent::{_talloc_free, Frame, talloc_get_name, talloc_get_size};
use super::vfs::HandleStruct;
use super::{Opaque, real};

/// A marker that is written into a structure and searched for afterwards. Samba does not use this value.
const MARK: u32 = 0x1234_5678;

/// An upper bound on the length of each of Samba's structures in memory, in words.
pub(super) const STRUCTURE_LEN_MAX: usize = 1024;

type Visitor = extern "C" fn(Opaque, c_int, c_int, c_int, &mut Vec<Opaque>);

real! {
    fn conn_new(server: Opaque) -> Opaque;
    fn fsp_new(conn: Opaque, parent: Opaque, fsp: &mut Opaque) -> Opaque;
    fn fsp_set_base_fsp(stream: Opaque, base: Opaque) -> ();
    fn fsp_set_smb_fname(fsp: Opaque, name: Opaque) -> ();
    fn init_stat_ex_from_stat(to: Opaque, from: &libc::stat, fakes_times: bool) -> ();
    fn talloc_report_depth_cb(
        parent: Opaque, depth: c_int, depth_max: c_int, visit: Visitor, found: &mut Vec<Opaque>
    ) -> ();
}

/// A structure that Samba has allocated with talloc.
#[derive(Clone, Copy)]
struct Object(Opaque);

impl Object {
    /// Reads the number or pointer at an offset. Returns `None` if the offset is beyond the end of the
    /// structure.
    fn member<T: Copy>(self, at: usize) -> Option<T> {
        // SAFETY: the bytes are within the allocation, and all values are valid for the types used here.
        unsafe {
            (at + size_of::<T>() <= talloc_get_size(self.0))
                .then(|| self.0.byte_add(at).cast::<T>().read_unaligned())
        }
    }

    /// Reads the pointer at offset `at`, and returns the object to which it points. Returns `None` unless
    /// that object is a talloc descendant of `self` and has the talloc name `name`.
    fn child(self, at: usize, name: &CStr) -> Option<Self> {
        self.recognise(self.member(at)?, name)
    }

    fn recognise(self, pointer: Opaque, name: &CStr) -> Option<Self> {
        extern "C" fn visit(child: Opaque, _: c_int, _: c_int, _: c_int, found: &mut Vec<Opaque>) {
            found.push(child);
        }
        let mut children = Vec::new();
        // SAFETY: `self.0` is a talloc allocation. `pointer` is passed to `talloc_get_name` only if it is
        // among `children`, so it is a talloc allocation too. Every talloc allocation has a name.
        unsafe {
            talloc_report_depth_cb(self.0, 0, -1, visit, &mut children);
            (children.contains(&pointer) && CStr::from_ptr(talloc_get_name(pointer)) == name)
                .then_some(Self(pointer))
        }
    }
}

/// Checks the offsets in Samba's private structures. The error names the first member that is not at the
/// offset that `release` expects.
pub(crate) fn verify(release: &Release) -> Result<(), &'static str> {
    extern "C" fn free_data(data: &mut Opaque) {
        *data = std::ptr::dangling_mut();
    }
    let _frame = Frame::new();
    let mut server = zeros();
    let mut module = zeros();
    let module = module.as_mut_ptr().cast::<HandleStruct>();
    // SAFETY: `server` may be all zeros, because `conn_new` only adds the new connection to the list of
    // connections in `server`. This function verifies each offset before it writes at that offset. When
    // `conn` is freed, Samba calls the `free_data` callback of `module`, which is our fake VFS module.
    unsafe {
        let conn = Object(conn_new(server.as_mut_ptr().cast()));
        // If a check below fails, we return without freeing `conn`. Since `conn` points to `server`, we must
        // not free `server` in that case either.
        let server = std::mem::ManuallyDrop::new(server);
        let share = conn.child(offset_of!(ConnStart, share_number), c"struct share_params");
        share.ok_or("connection_struct.params")?.0.cast::<c_int>().write(-1);
        conn.child(offset_of!(ConnStart, connectpath), c"").ok_or("connection_struct.connectpath")?;
        let root = conn.child(offset_of!(ConnStart, cwd_fsp), c"struct files_struct");
        let group = conn.member(offset_of!(ConnStart, force_group_gid));
        expect(group == Some(libc::gid_t::MAX), "connection_struct.session_info")?;
        verify_handle(conn, root.ok_or("connection_struct.cwd_fsp")?, release)?;

        (*module).free_data = Some(free_data);
        conn.0.byte_add(offset_of!(ConnStart, vfs_handles)).cast::<Opaque>().write(module.cast());
        _talloc_free(conn.0, c"holdfast".as_ptr());
        drop(std::mem::ManuallyDrop::into_inner(server));
        expect(!(*module).data.is_null(), "vfs_handle_struct.data")
    }
}

/// Checks the offsets in `files_struct`. `root` is the handle that Samba creates with each connection.
fn verify_handle(conn: Object, root: Object, release: &Release) -> Result<(), &'static str> {
    expect(root.member(offset_of!(FspStart, conn)) == Some(conn.0), "files_struct.conn")?;
    root.child(offset_of!(FspStart, fd_handle), c"struct fd_handle").ok_or("files_struct.fh")?;
    root.child(release.fsp_name_at, c"struct smb_filename").ok_or("files_struct.fsp_name")?;
    let name = verified_name(conn)?;
    let mut stored = null_mut();
    // SAFETY: Samba has created `conn`, `root`, `name` and the new handle, and frees them all with the
    // connection. The signature of `fsp_new` depends on the version of Samba. Newer versions swap the first
    // two arguments, so the call passes `conn` for both. Newer versions also return the handle instead of
    // writing it to `stored`, so the code looks for the handle in both places.
    let fsp = unsafe {
        let made = [fsp_new(conn.0, conn.0, &mut stored), stored];
        let fsp = made
            .into_iter()
            .find_map(|pointer| conn.recognise(pointer, c"struct files_struct"))
            .ok_or("files_struct")?;
        fsp_set_smb_fname(fsp.0, name.0);
        fsp_set_base_fsp(fsp.0, root.0);
        fsp
    };
    let base = fsp.member(release.fsp_name_at + Fsp::BASE_AFTER_NAME);
    expect(base == Some(root.0), "files_struct.base_fsp")?;
    let name = fsp.child(release.fsp_name_at, c"struct smb_filename");
    let handle_at = offset_of!(NameStart, stat) + Stat::len() + size_of::<u64>();
    expect(name.and_then(|name| name.member(handle_at)) == Some(fsp.0), "smb_filename.fsp")?;
    // Verify the offset of `fsp_flags` by checking its initial value. In a new handle, Samba sets the flag
    // for open file description (OFD) locks, or no flag at all if `smbd force process locks` is enabled.
    let (byte, bit) = Flag::UsesOfdLocks.place();
    let flags = fsp.member::<[u8; 4]>(offset_of!(FspStart, flags));
    expect(flags.is_some_and(|flags| flags[byte] == bit || flags == [0; 4]), "files_struct.fsp_flags")
}

/// Creates an `smb_filename` as a talloc child of `parent`, and checks the offsets of its members.
fn verified_name(parent: Object) -> Result<Object, &'static str> {
    let mut stat = zeros();
    let stream = c":stream";
    // SAFETY: all-zero bytes are a valid `libc::stat`, so `kernel` may be zeroed. The buffer `stat` is large
    // enough for a `struct stat_ex`.
    let name = unsafe {
        let mut kernel: libc::stat = std::mem::zeroed();
        kernel.st_mtime = MARK.into();
        kernel.st_blocks = MARK.into();
        init_stat_ex_from_stat(stat.as_mut_ptr().cast(), &kernel, false);
        synthetic_smb_fname(parent.0, c"file".as_ptr(), stream.as_ptr(), stat.as_ptr().cast(), 0, 0)
    };
    let name = Object(name.ok_or("smb_filename")?.0.as_ptr().cast());
    name.child(offset_of!(NameStart, base_name), c"file").ok_or("smb_filename.base_name")?;
    name.child(offset_of!(NameStart, stream_name), stream).ok_or("smb_filename.stream_name")?;
    let blocks_at = Stat::len() - size_of::<StatEnd>() + offset_of!(StatEnd, blocks);
    let is_marked = |at| name.member(offset_of!(NameStart, stat) + at) == Some(u64::from(MARK));
    expect(is_marked(offset_of!(Stat, mtime)) && is_marked(blocks_at), "smb_filename.st").map(|()| name)
}

/// Returns a zeroed buffer that is large enough for any of Samba's structures.
fn zeros() -> Vec<u64> {
    vec![0; STRUCTURE_LEN_MAX]
}

fn expect(is_there: bool, member: &'static str) -> Result<(), &'static str> {
    is_there.then_some(()).ok_or(member)
}
