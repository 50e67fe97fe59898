//! The mount table of this node, used to find all paths by which clients can reach the same files.
//!
//! This module reads only the kernel's mount table, and never the mounted file systems, because accessing a
//! hung file system would block all clients. The device numbers in the table are used only to recognise
//! mounts of the same file system. A file's own device number may differ from the number in the table, as it
//! does on btrfs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::stat::makedev;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use statedb::Directory;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::os;

/// The kernel's mount table.
const MOUNTINFO: &str = "/proc/self/mountinfo";

/// The file system types that only one machine can mount at a time.
const LOCAL_FILE_SYSTEMS: &[&str] = &[
    "bcachefs",
    "btrfs",
    "erofs",
    "exfat",
    "ext2",
    "ext3",
    "ext4",
    "f2fs",
    "fuse.fuse-overlayfs",
    "fuseblk",
    "iso9660",
    "jfs",
    "nilfs2",
    "ntfs",
    "ntfs3",
    "overlay",
    "ramfs",
    "reiserfs",
    "rootfs",
    "squashfs",
    "tmpfs",
    "udf",
    "vfat",
    "xfs",
    "zfs",
];

/// File systems that store no data, and so need no fence. A share may contain them, for example in a chroot.
pub const KERNEL_FILE_SYSTEMS: &[&str] = &[
    "binfmt_misc",
    "bpf",
    "cgroup",
    "cgroup2",
    "configfs",
    "debugfs",
    "devpts",
    "devtmpfs",
    "efivarfs",
    "fuse.lxcfs",
    "fusectl",
    "hugetlbfs",
    "mqueue",
    "nfsd",
    "nsfs",
    "proc",
    "pstore",
    "rpc_pipefs",
    "securityfs",
    "selinuxfs",
    "sysfs",
    "tracefs",
];

/// How often the mount table is checked for changes while no client is waiting for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time that a client waits for the mount table to be reread after a change. A share's `root
/// preexec` script can cause such a change by mounting something. The time is ample, because reading ten
/// thousand mounts takes tens of milliseconds.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

/// A cached copy of the kernel's mount table, which is refreshed after each change.
#[derive(Debug)]
pub struct MountTable {
    /// The open `mountinfo` file, on which poll(2) reports each change of the mounts once.
    watched: File,
    /// How many changes to the mount table have been noticed.
    changes: AtomicU64,
    /// The latest copy of the mount table, and the number of changes that it reflects.
    copy: watch::Sender<CachedMounts>,
    is_wanted: Notify,
}

/// The result of one read of the kernel's mount table.
#[derive(Clone, Debug)]
struct CachedMounts {
    /// The value of `MountTable::changes` just before the table was read.
    changes: u64,
    mounts: Arc<Mounts>,
}

impl MountTable {
    /// Creates the table of a simulated machine, which has no mounts. The file `unchanging` is polled instead
    /// of `mountinfo`, and must never report a change.
    #[must_use]
    pub fn empty(unchanging: File) -> Self {
        let copy = watch::Sender::new(CachedMounts { changes: 0, mounts: Arc::new(Mounts(Vec::new())) });
        Self { watched: unchanging, changes: AtomicU64::new(0), copy, is_wanted: Notify::new() }
    }

    /// Reads the mount table for the first time. The call blocks.
    ///
    /// # Errors
    ///
    /// Fails if `/proc` cannot be read.
    pub fn read() -> io::Result<Self> {
        let watched = File::open(MOUNTINFO)?;
        let copy = watch::Sender::new(CachedMounts { changes: 0, mounts: Arc::new(Mounts::read()?) });
        Ok(Self { watched, changes: AtomicU64::new(0), copy, is_wanted: Notify::new() })
    }

    /// Rereads the mount table after each change, until `stop` is cancelled.
    pub async fn follow(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(timeout(POLL_INTERVAL, self.is_wanted.notified())).await.is_some() {
            let changes = self.changes();
            if self.copy.borrow().changes == changes {
                continue;
            }
            match os::run_blocking(Mounts::read).await {
                Ok(mounts) => {
                    drop(self.copy.send_replace(CachedMounts { changes, mounts: Arc::new(mounts) }))
                }
                Err(error) => warn!(%error, "cannot read {MOUNTINFO}; using the previous list of mounts"),
            }
        }
    }

    /// Returns the cached mounts, and whether they are up to date. After a change, this first waits briefly
    /// for the table to be reread.
    pub async fn current(&self) -> (Arc<Mounts>, bool) {
        let changes = self.changes();
        let mut copy = self.copy.subscribe();
        if copy.borrow().changes < changes {
            self.is_wanted.notify_one();
            let _ = timeout(READ_TIMEOUT, copy.wait_for(|cached| cached.changes >= changes)).await;
        }
        let CachedMounts { changes: included, mounts } = copy.borrow().clone();
        (mounts, included >= changes)
    }

    /// Returns all directories through which the files in `directory` can be reached (see `Mounts::ways_to`),
    /// and whether the cached mount table was up to date.
    pub async fn ways_to(&self, directory: &Directory) -> (BTreeSet<Directory>, bool) {
        let (mounts, is_current) = self.current().await;
        let directory = directory.clone();
        // Search on a blocking thread, because there may be thousands of mounts.
        (os::run_blocking(move || mounts.ways_to(&directory)).await, is_current)
    }

    /// Polls for a change to the mount table without blocking, and returns the total number of changes
    /// noticed so far.
    fn changes(&self) -> u64 {
        let mut polled = [PollFd::new(&self.watched, PollFlags::PRI)];
        let has_changed = poll(&mut polled, Some(&Timespec::default())) != Ok(0);
        self.changes.fetch_add(u64::from(has_changed), Ordering::Relaxed) + u64::from(has_changed)
    }
}

/// The mounts, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mounts(Vec<Mount>);

/// One line of `/proc/self/mountinfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The device number of the file system.
    pub device: u64,
    /// The directory within the file system that appears at the mount point. It is usually `/`, except for
    /// bind mounts.
    pub root: Directory,
    /// The mount point.
    pub point: Directory,
    /// The type of the file system.
    pub file_system: String,
    /// The source of the mount: a device, or a server and volume for a network file system.
    pub source: String,
    /// Whether this is an ordinary user's FUSE mount without `allow_other`, which not even root can enter.
    pub is_private: bool,
    /// Whether the mount has the option `ro`.
    pub is_read_only: bool,
}

impl Mounts {
    /// Reads the mount table of this process.
    ///
    /// # Errors
    ///
    /// Fails if `/proc` cannot be read.
    pub fn read() -> io::Result<Self> {
        fs::read(MOUNTINFO).map(|mounts| Self::parse(&mounts))
    }

    /// Reads the mount table of another process, which may be in a different mount namespace.
    ///
    /// # Errors
    ///
    /// Fails if the process has ended.
    pub fn of_process(pid: u32) -> io::Result<Self> {
        fs::read(format!("/proc/{pid}/mountinfo")).map(|mounts| Self::parse(&mounts))
    }

    /// Returns the mount that contains `directory`. If `directory` is automounted, returns the autofs mount
    /// instead, because that mount remains when the real mount expires.
    pub fn lasting_of(&self, directory: &Path) -> Option<&Mount> {
        let above = || self.0.iter().filter(|mount| directory.starts_with(mount.point.as_str()));
        let trigger = above().find(|mount| mount.file_system == "autofs");
        trigger.or_else(|| above().max_by_key(|mount| mount.point.as_str().len()))
    }

    /// The file system that is mounted at a directory.
    pub fn at(&self, point: &Path) -> Option<&Mount> {
        self.stacked_at(point).next()
    }

    /// The file system that is mounted at a directory, and then those that it hides.
    pub fn stacked_at<'a>(&'a self, point: &Path) -> impl Iterator<Item = &'a Mount> {
        let is_there = move |mount: &&Mount| Path::new(mount.point.as_str()) == point;
        self.0.iter().rev().filter(is_there).filter(|mount| mount.file_system != "autofs")
    }

    /// The mounts of one type of file system.
    pub fn of_type(&self, file_system: &str) -> impl Iterator<Item = &Mount> {
        self.0.iter().filter(move |mount| mount.file_system == file_system)
    }

    /// Whether any of the mounts is of CephFS.
    #[must_use]
    pub fn has_cephfs(&self) -> bool {
        self.0.iter().any(Mount::is_cephfs)
    }

    /// All mount points, including those at which the automounter has mounted nothing yet.
    pub fn points(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|mount| Path::new(mount.point.as_str()))
    }

    /// Returns the mounts that break if `mount` is replaced: the mounts inside it, and its bind mounts.
    pub fn depending_on<'a>(&'a self, mount: &'a Mount) -> impl Iterator<Item = &'a Mount> {
        let others = self.0.iter().filter(|other| other.point != mount.point);
        others.filter(|other| other.device == mount.device || mount.point.contains(&other.point))
    }

    /// Returns the mount that contains a directory, and all mounts below the directory.
    pub fn with_files_of(&self, directory: &Path) -> impl Iterator<Item = &Mount> {
        let is_below = move |mount: &&Mount| {
            Path::new(mount.point.as_str()).parent().is_some_and(|parent| parent.starts_with(directory))
        };
        directory
            .ancestors()
            .find_map(|above| self.at(above))
            .into_iter()
            .chain(self.0.iter().filter(is_below))
    }

    /// Parses the format of `proc_pid_mountinfo(5)`. Ignores lines of another form.
    #[must_use]
    pub fn parse(mounts: &[u8]) -> Self {
        let mount = |line: &[u8]| {
            let mut fields = line.split(|byte| *byte == b' ').skip(2).map(unescape);
            let device = fields.next()?;
            let (major, minor) = device.split_once(':')?;
            Some(Mount {
                device: makedev(major.parse().ok()?, minor.parse().ok()?),
                root: Directory::new(&fields.next()?),
                point: Directory::new(&fields.next()?),
                is_read_only: fields
                    .next()
                    .is_some_and(|options| options.split(',').any(|option| option == "ro")),
                file_system: fields.by_ref().skip_while(|field| field != "-").nth(1).unwrap_or_default(),
                source: fields.next().unwrap_or_default(),
                is_private: fields.next().is_some_and(|options| is_private(&options)),
            })
        };
        Self(mounts.split(|byte| *byte == b'\n').filter_map(mount).collect())
    }

    /// Returns all directories through which files in `directory` can be reached. These are `directory`
    /// itself and the paths at which other mounts expose the same files, including the files of nested
    /// mounts. A directory is skipped if one of its ancestors has already been found.
    ///
    /// Each subtree of a file system is visited once, so the time is at most proportional to the number of
    /// mounts times the number of subtrees.
    fn ways_to(&self, directory: &Directory) -> BTreeSet<Directory> {
        let mut at_point: BTreeMap<&str, Vec<&Mount>> = BTreeMap::new();
        let mut of_device: BTreeMap<u64, Vec<&Mount>> = BTreeMap::new();
        for mount in &self.0 {
            at_point.entry(mount.point.as_str()).or_default().push(mount);
            of_device.entry(mount.device).or_default().push(mount);
        }
        let mut ways = BTreeSet::from([directory.as_str().to_owned()]);
        let mut parts = BTreeSet::new();
        let mut to_follow = VecDeque::from([directory.clone()]);
        while let Some(way) = to_follow.pop_front() {
            let below =
                at_point.range(way.as_str()..).take_while(|(point, _)| point.starts_with(way.as_str()));
            let inside = below.flat_map(|(_, mounts)| mounts).filter(|mount| way.contains(&mount.point));
            let inside = inside.map(|mount| (mount.device, mount.root.clone()));
            // Find the mount that contains `way`. If several mounts share a mount point, take the last,
            // because it hides the earlier mounts.
            let own = upwards(&way).find_map(|point| at_point.get(point)?.last());
            for (device, path) in inside.chain(own.map(|mount| (mount.device, mount.seen_at_root(&way)))) {
                if !parts.insert((device, path.clone())) {
                    continue;
                }
                for seen in of_device[&device].iter().filter_map(|mount| mount.shows(&path)) {
                    if !upwards(&seen).any(|above| ways.contains(above)) {
                        ways.insert(seen.as_str().to_owned());
                        to_follow.push_back(seen);
                    }
                }
            }
        }
        // Two mounts of one export can have different device numbers, and each shows its own top as `/`.
        let on_servers = ways.iter().flat_map(|way| {
            self.with_files_of(way.as_ref()).filter_map(|mount| mount.on_server(&Directory::new(way)))
        });
        ways.iter().map(|way| Directory::new(way)).chain(on_servers).collect()
    }
}

/// Derives [`Mount::is_private`] from the options of a file system.
fn is_private(options: &str) -> bool {
    let owner = options.split(',').find_map(|option| option.strip_prefix("user_id="));
    owner.is_some_and(|uid| uid != "0") && !options.split(',').any(|option| option == "allow_other")
}

/// Yields a directory and then its ancestors, up to the root.
fn upwards(directory: &Directory) -> impl Iterator<Item = &str> {
    Path::new(directory.as_str()).ancestors().filter_map(Path::to_str)
}

impl Mount {
    /// Whether only one machine at a time can mount this type of file system. This includes volumes that move
    /// between machines. An unknown type does not count as local.
    #[must_use]
    pub fn is_local_disk(&self) -> bool {
        LOCAL_FILE_SYSTEMS.contains(&self.file_system.as_str())
    }

    /// Whether this is a mount of CephFS, through the kernel or through FUSE.
    #[must_use]
    pub fn is_cephfs(&self) -> bool {
        ["ceph", "fuse.ceph-fuse"].contains(&self.file_system.as_str())
    }

    /// For a source of the form `SERVER:/PATH`, names the part of `directory` that is in this mount as the
    /// server knows it. No local path begins like the result.
    fn on_server(&self, directory: &Directory) -> Option<Directory> {
        let (server, path) = self.source.split_once(":/").filter(|_| !self.is_local_disk())?;
        let top = Directory::new(&format!("//servers/{server}:/{path}"));
        Some(moved(if self.point.contains(directory) { directory } else { &self.point }, &self.point, &top))
    }

    /// Converts a path at or below the mount point into the corresponding path from the root of the mounted
    /// file system.
    fn seen_at_root(&self, path: &Directory) -> Directory {
        moved(path, &self.point, &self.root)
    }

    /// Returns the path at which this mount makes `path` visible. `path` is a directory, given relative to
    /// the root of the file system. If this mount exposes only a subdirectory of `path`, returns the mount
    /// point.
    fn shows(&self, path: &Directory) -> Option<Directory> {
        if self.root.contains(path) {
            return Some(moved(path, &self.root, &self.point));
        }
        path.contains(&self.root).then(|| self.point.clone())
    }
}

/// Replaces the directory `from` at the beginning of a path by `to`.
fn moved(path: &Directory, from: &Directory, to: &Directory) -> Directory {
    let [from, to] = [from, to].map(|directory| directory.as_str().trim_end_matches('/'));
    let rest = path.as_str().strip_prefix(from).unwrap_or_default().trim_end_matches('/');
    let path = format!("{to}{rest}");
    Directory::new(if path.is_empty() { "/" } else { &path })
}

/// Decodes a field of `mountinfo`, in which spaces, tabs, line feeds and backslashes are escaped in octal, as
/// in `\040`.
fn unescape(field: &[u8]) -> String {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) if first == b'\\' => {
                bytes.push(byte);
                rest = &after[3..];
            }
            _ => {
                bytes.push(first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &[u8] = b"\
21 1 8:1 / / rw - ext4 /dev/sda1 rw
22 21 8:2 / /srv rw - ext4 /dev/sda2 rw
23 22 8:3 / /srv/x/volume rw - xfs /dev/sda3 rw
24 21 8:2 /x/data /mnt/with\\040space rw - ext4 /dev/sda2 rw
25 22 8:1 /home /srv/all/home rw - ext4 /dev/sda1 rw
";

    fn assert_ways(directory: &str, expected: &[&str]) {
        let ways = Mounts::parse(MOUNTS).ways_to(&Directory::new(directory));
        assert_eq!(ways, expected.iter().map(|path| Directory::new(path)).collect(), "{directory}");
    }

    #[test]
    fn files_are_found_wherever_their_file_system_is_mounted() {
        assert_ways("/srv/other", &["/srv/other"]);
        assert_ways("/srv/x/data/deep", &["/srv/x/data/deep", "/mnt/with space/deep"]);
        assert_ways("/mnt/with space", &["/mnt/with space", "/srv/x/data"]);
        assert_ways("/home/ann", &["/home/ann", "/srv/all/home/ann"]);
        assert_ways("/", &["/"]);
    }

    #[test]
    fn two_mounts_of_one_export_have_files_in_common() {
        let mounts = Mounts::parse(
            b"1 0 0:1 / /all rw - nfs4 nas:/export rw\n\
              2 0 0:2 / /srv/team rw - nfs4 nas:/export/team rw\n\
              3 0 0:3 / /other rw - nfs4 backup:/export rw",
        );
        for (one, other, expected) in [
            ("/all/team/docs", "/srv/team/docs", true),
            ("/all/team/docs", "/srv", true),
            ("/all/team/docs", "/srv/team/mail", false),
            ("/all", "/other", false),
        ] {
            let [ones, others] = [one, other].map(|path| mounts.ways_to(&Directory::new(path)));
            let meet = ones.iter().any(|one| others.iter().any(|other| one.overlaps(other)));
            assert_eq!(meet, expected, "{ones:?} {others:?}");
        }
    }

    #[test]
    fn a_part_of_a_directory_is_found_elsewhere_too() {
        assert_ways("/srv/x", &["/srv/x", "/mnt/with space"]);
        assert_ways("/srv/all", &["/srv/all", "/home"]);
    }
}
