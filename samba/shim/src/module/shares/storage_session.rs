//! Finds the CephFS sessions through which this process reaches its files, and reports each session to the
//! cluster before using it. The storage fence evicts only the reported sessions.
//!
//! Every CephFS client exposes its session in two virtual extended attributes, which can be read on any file.
//! ceph-fuse and libcephfs have these attributes since Ceph 16, and the kernel client has them since Linux
//! 5.11. So the same method works for a mount, a VFS module and the libcephfs proxy.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::fs;
use std::mem::ManuallyDrop;

use shim_protocol::{Request, StorageSession};

use crate::abi::smbd::{self, Conn, Fsp};
use crate::abi::{errno, keeping_errno, vfs};
use crate::module::internal::{self, as_root};
use crate::{connection, self_fence};

/// The file system types that a CephFS mount has in `mountinfo`.
const CEPH_MOUNTS: [&str; 2] = ["ceph", "fuse.ceph-fuse"];

/// A placeholder device number for shares that use a Ceph VFS module. Such a module has one CephFS session
/// for the whole share, so the real device does not matter.
const ANY_DEVICE: libc::dev_t = libc::dev_t::MAX;

/// Identifies a device within a share. `share` is the number that Samba has given the share.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ShareDevice {
    share: libc::c_int,
    device: libc::dev_t,
}

thread_local! {
    /// The devices that have already been checked for a CephFS session since their share was last connected.
    static EXAMINED: ManuallyDrop<RefCell<BTreeSet<ShareDevice>>> =
        const { ManuallyDrop::new(RefCell::new(BTreeSet::new())) };
}

fn is_wanted() -> bool {
    self_fence::page().is_some_and(|page| page.storage().has_sessions)
}

/// Forgets which devices of a share have been checked for CephFS sessions. This is needed whenever the share
/// is connected, because its VFS modules may start a new session, and a new mount may reuse an old device
/// number.
pub(crate) fn forget(conn: Conn) {
    EXAMINED.with(|examined| examined.borrow_mut().retain(|known| known.share != conn.share_number()));
}

/// Reports the CephFS session of the share's VFS module to the cluster, and returns false on error. Call this
/// as soon as the module has connected, so that the storage fence can evict the session. Even resolving the
/// share's path makes the session acquire CephFS capabilities. If this node died, those capabilities would
/// block other CephFS clients.
pub(crate) fn examine_module(conn: Conn) -> bool {
    if !is_wanted() || !(conn.has_module(c"ceph") || conn.has_module(c"ceph_new")) {
        return true;
    }
    until_it_succeeds(conn, ANY_DEVICE, || {
        as_root(|| report(internal::open_working_directory(conn).ok()?.fsp(), "", !uses_proxy(conn)))
    })
}

/// Reports the CephFS session of the mount that contains a file. This runs after each fstat, which is Samba's
/// first operation on a new handle, so it also covers mounts inside a share or behind a wide link.
pub(crate) fn examine_mount(fsp: Fsp, device: libc::dev_t) {
    if !is_wanted() || fsp.name().stream().is_some() || fsp.conn().bypasses_kernel() {
        return;
    }
    until_it_succeeds(fsp.conn(), device, || {
        let mounts = fs::read("/proc/self/mountinfo").ok()?;
        if let Some(point) = ceph_mount(&String::from_utf8_lossy(&mounts), device) {
            as_root(|| report(fsp, &point, false))?;
        }
        Some(())
    });
}

/// Calls `examine`, unless an earlier call for this share and device has succeeded. Returns whether this call
/// or an earlier one has succeeded.
fn until_it_succeeds(conn: Conn, device: libc::dev_t, examine: impl FnOnce() -> Option<()>) -> bool {
    let key = ShareDevice { share: conn.share_number(), device };
    if EXAMINED.with(|examined| examined.borrow().contains(&key)) {
        return true;
    }
    let is_done = keeping_errno(examine).is_some();
    if is_done {
        EXAMINED.with(|examined| examined.borrow_mut().insert(key));
    }
    is_done
}

fn report(fsp: Fsp, mount_point: &str, ends_with_process: bool) -> Option<()> {
    let session = StorageSession {
        cluster: attribute(fsp, c"ceph.cluster_fsid")?,
        client: attribute(fsp, c"ceph.client_id")?,
        mount_point: mount_point.into(),
        ends_with_process,
    };
    let conn = fsp.conn();
    // SAFETY: the share exists, and its name is a C string.
    let share = unsafe { CStr::from_ptr(smbd::lp_const_servicename(conn.share_number())) }.to_bytes().into();
    connection::ask(&Request::UsesStorage { share, is_home: conn.is_home(), session }).map(drop)
}

/// Reads one of the extended attributes that identify a CephFS session. Returns an empty value if the CephFS
/// client does not support the attribute. Returns `None` on any other error, so that the caller does not
/// report the session. Such an error can come from a dead mount, and reporting that mount without its session
/// id would make the storage fence fail.
fn attribute(fsp: Fsp, name: &CStr) -> Option<Vec<u8>> {
    let mut value = [0_u8; 64];
    let buffer = value.as_mut_ptr().cast();
    // SAFETY: the handle is open, the names are C strings, and the buffer has this length.
    let len = unsafe {
        if fsp.conn().bypasses_kernel() {
            vfs::smb_vfs_call_fgetxattr(fsp.conn().top().next(), fsp, name.as_ptr(), buffer, value.len())
        } else {
            // Bypass the VFS modules, because `xattr_tdb` would hide the attribute. Go through `/proc`,
            // because `fgetxattr` rejects a descriptor with O_PATH.
            let path = CString::new(format!("/proc/self/fd/{}", smbd::fsp_get_pathref_fd(fsp))).ok()?;
            libc::getxattr(path.as_ptr(), name.as_ptr(), buffer, value.len())
        }
    };
    match usize::try_from(len) {
        Ok(len) => value.get(..len).map(<[u8]>::to_vec),
        Err(_) => [libc::ENODATA, libc::EOPNOTSUPP].contains(&errno()).then(Vec::new),
    }
}

/// Whether the share reaches CephFS through the proxy daemon libcephfsd. With `ceph_new:proxy = auto` this
/// depends on what is installed, so we also check that the proxy library is loaded.
fn uses_proxy(conn: Conn) -> bool {
    let option = conn.option_of(c"ceph_new", c"proxy").to_string_lossy().to_lowercase();
    // SAFETY: the function takes a C string, and loads nothing.
    let is_loaded = || unsafe {
        !libc::dlopen(c"libcephfs_proxy.so.2".as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD).is_null()
    };
    conn.has_module(c"ceph_new") && !["", "no", "false", "off", "disable"].contains(&&*option) && is_loaded()
}

/// Returns the first mount point of a device, or `None` if the device is not CephFS. `mounts` has the format
/// of `proc_pid_mountinfo(5)`.
fn ceph_mount(mounts: &str, device: libc::dev_t) -> Option<String> {
    let number = format!("{}:{}", libc::major(device), libc::minor(device));
    let line = mounts.lines().find(|line| line.split(' ').nth(2) == Some(&number))?;
    let file_system = line.split_once(" - ")?.1.split(' ').next()?;
    let point = line.split(' ').nth(4)?;
    CEPH_MOUNTS.contains(&file_system).then(|| point.replace(r"\040", " "))
}
