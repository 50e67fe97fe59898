//! Keeps one frozen mount from blocking the shares on other mounts.
//!
//! Whenever Samba's modules `fileid` and `glusterfs_fuse` see a new device, they look for its mount by
//! calling `stat` on every mount of the machine. One frozen mount blocks that search. So during the search,
//! the shim hides unused cluster file systems from the mount table. A file system is unused if this process
//! has seen no file on it since the last tree connect. The device that the module is looking for is never
//! hidden, so the file ids stay the same.
//!
//! Limit: a frozen GPFS or Lustre still blocks all shares with `fileid`, as in plain Samba.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::fs;
use std::mem::ManuallyDrop;

use crate::abi::smbd::{Conn, FileId, Stat};
use crate::abi::vfs::{self, Handle};
use crate::abi::{keeping_errno, real};

/// Prefixes of the file system types that can freeze. Only types for which `stat` and `mountinfo` report the
/// same device number may be listed here. For Btrfs, for example, the numbers differ.
const CAN_FREEZE: [&str; 7] = ["fuse", "ceph", "nfs", "ocfs2", "gfs2", "cifs", "smb3"];

thread_local! {
    /// Whether a VFS module may be searching the mount table for a device. Mounts are hidden only while this
    /// is set.
    static IS_SEARCHING: Cell<bool> = const { Cell::new(false) };
    /// The contents of `/proc/self/mountinfo`, cached for the current search.
    static MOUNTS: ManuallyDrop<RefCell<Option<String>>> = const { ManuallyDrop::new(RefCell::new(None)) };
    /// The devices of all files for which Samba has created a file id since the last tree connect. The set is
    /// never dropped, because Samba still closes files while it exits.
    static DEVICES: ManuallyDrop<RefCell<BTreeSet<libc::dev_t>>> =
        const { ManuallyDrop::new(RefCell::new(BTreeSet::new())) };
}

real! {
    fn getmntent(table: *mut libc::FILE) -> *mut libc::mntent;
}

/// Runs `connect`, which connects a share's VFS modules. The module `glusterfs_fuse` searches the mount table
/// at this point, so unused mounts are hidden if the share has that module. Otherwise nothing is hidden,
/// because other modules may need the complete table.
pub(crate) fn connect<R>(conn: Option<Conn>, connect: impl FnOnce() -> R) -> R {
    DEVICES.with(|devices| devices.take());
    if conn.is_some_and(|conn| conn.has_module(c"glusterfs_fuse")) { hidden_from(connect) } else { connect() }
}

/// Runs `search` while the unused cluster file systems are hidden from the mount table.
fn hidden_from<R>(search: impl FnOnce() -> R) -> R {
    let outer = IS_SEARCHING.replace(true);
    let result = search();
    IS_SEARCHING.set(outer);
    MOUNTS.with(|mounts| mounts.take());
    result
}

pub(crate) unsafe extern "C" fn file_id_create(handle: Handle, stat: *const Stat) -> FileId {
    // SAFETY: Samba passes the metadata of a file.
    DEVICES.with(|devices| devices.borrow_mut().insert(unsafe { (*stat).device }));
    // SAFETY: the caller's arguments are passed through.
    hidden_from(|| unsafe { vfs::smb_vfs_call_file_id_create(handle.next(), stat) })
}

/// # Safety
///
/// As for `getmntent(3)`.
#[unsafe(export_name = "getmntent")]
unsafe extern "C" fn next_mount(table: *mut libc::FILE) -> *mut libc::mntent {
    loop {
        // SAFETY: the caller's arguments are passed through.
        let mount = unsafe { getmntent(table) };
        if mount.is_null() || !IS_SEARCHING.get() {
            return mount;
        }
        // SAFETY: the members of an entry are C strings.
        let [point, kind] =
            unsafe { [(*mount).mnt_dir, (*mount).mnt_type].map(|member| CStr::from_ptr(member)) };
        let is_hidden = || {
            let read =
                || String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").unwrap_or_default()).into();
            let point = point.to_string_lossy();
            let devices = DEVICES.with(|devices| devices.borrow().clone());
            MOUNTS.with(|mounts| is_unused(mounts.borrow_mut().get_or_insert_with(read), &point, &devices))
        };
        // An autofs entry may have to be hidden too, because a `stat` of its mount point accesses the file
        // system that is mounted on top of it.
        if !((kind == c"autofs" || can_freeze(&kind.to_string_lossy())) && keeping_errno(is_hidden)) {
            return mount;
        }
    }
}

fn can_freeze(kind: &str) -> bool {
    CAN_FREEZE.iter().any(|prefix| kind.starts_with(prefix))
}

/// Whether a mount point can be hidden: its file system can freeze, and its device is not among `devices`.
/// `mounts` has the format of `proc_pid_mountinfo(5)`. Returns false if in doubt.
fn is_unused(mounts: &str, point: &str, devices: &BTreeSet<libc::dev_t>) -> bool {
    let point = point.replace(' ', r"\040");
    let parse = |line: &str| {
        let (major, minor) = line.split(' ').nth(2)?.split_once(':')?;
        let device = libc::makedev(major.parse().ok()?, minor.parse().ok()?);
        Some(can_freeze(line.split_once(" - ")?.1) && !devices.contains(&device))
    };
    let at_point = mounts.lines().filter(|line| line.split(' ').nth(4) == Some(&point));
    let mut found = at_point.filter(|line| !line.contains(" - autofs ")).map(parse).peekable();
    found.peek().is_some() && found.all(|is_unused| is_unused == Some(true))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_mount_that_cannot_have_a_wanted_device_is_hidden() {
        let mounts = r"1 0 0:41 / /used rw - fuse.glusterfs a:/one rw
2 0 0:42 / /an\040other rw shared:1 - autofs systemd-1 rw
3 2 0:43 / /an\040other rw shared:2 - ceph :/ rw
4 0 0:44 / /covered rw - nfs4 a:/ rw
5 4 0:45 / /covered rw - btrfs /dev/sda rw
6 0 0:46 / /later rw - autofs systemd-1 rw";
        for point in ["/used", "/an other", "/covered", "/later", "/unknown"] {
            let is_hidden = super::is_unused(mounts, point, &[libc::makedev(0, 41)].into());
            assert_eq!(is_hidden, point == "/an other", "{point}");
        }
    }
}
