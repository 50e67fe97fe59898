//! File systems that can lose their page cache.
//!
//! All nodes of a test run on one kernel, so a killed node leaves its unsynced changes in a page cache that
//! the survivors read. A machine that dies loses those changes. [`Volume::cut_power`] simulates that loss.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    process,
};

use crate::own_mount::OwnMount;
use crate::storage::{Mounted, run};
use runner::wait;

/// The size of the sparse image in bytes. XFS needs 300 MiB.
const LEN: u64 = 1 << 30;

/// A type of file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4.
    Ext4,
    /// XFS.
    Xfs,
    /// btrfs. Its device number changes at every mount, so it cannot be used for tests with power cuts.
    Btrfs,
}

impl FileSystem {
    /// Whether this process can create and mount a file system of this type.
    pub fn can_be_mounted(self) -> bool {
        tempfile::tempdir().is_ok_and(|dir| Volume::mount(self, &dir.path().join("volume")).is_ok())
    }

    fn mkfs(self) -> (&'static str, &'static [&'static str]) {
        match self {
            // `-i 4096` allocates one inode per block, because long runs of the `chaos` test leave many small
            // files.
            Self::Ext4 => {
                ("mkfs.ext4", &["-q", "-i", "4096", "-E", "lazy_itable_init=1,lazy_journal_init=1"])
            }
            Self::Xfs => ("mkfs.xfs", &["-q"]),
            Self::Btrfs => ("mkfs.btrfs", &["-q"]),
        }
    }

    /// The mount options. For ext4, they suppress the periodic journal commits and the implicit syncs, so
    /// that a power cut loses the same changes in every run.
    fn mount_options(self) -> &'static str {
        match self {
            Self::Ext4 => "commit=600,noauto_da_alloc,noinit_itable",
            Self::Xfs | Self::Btrfs => "defaults",
        }
    }
}

/// A mounted file system on a loop device. Dropping it unmounts it and releases the device.
#[derive(Debug)]
pub struct Volume {
    file_system: FileSystem,
    mount: OwnMount,
    device: PathBuf,
    /// The backing file of the loop device. It has already been unlinked.
    image: File,
    /// Keeps the loop device open while the file system is being remounted. The kernel would otherwise
    /// release the device at the unmount.
    device_in_use: File,
    _mounted: Mounted,
}

impl Volume {
    /// Mounts a new file system on a directory, which is created if necessary. Every user may write to it.
    ///
    /// # Errors
    /// If this process may not mount, or a program is missing.
    pub fn mount(file_system: FileSystem, at: &Path) -> io::Result<Self> {
        fs::create_dir_all(at)?;
        let image = tempfile::NamedTempFile::new()?;
        image.as_file().set_len(LEN)?;
        let (mkfs, options) = file_system.mkfs();
        run(mkfs, options.iter().map(OsStr::new).chain([image.path().as_os_str()]))?;
        let options = format!("loop,{}", file_system.mount_options());
        let mount = OwnMount::new(at, || mount(&options, image.path(), at))?;
        let _mounted = Mounted::over(at.to_owned());
        let options = ["--noheadings", "--output", "NAME", "--associated"].map(OsStr::new);
        let device = PathBuf::from(run("losetup", options.into_iter().chain([image.path().as_os_str()]))?);
        let device_in_use = File::open(&device)?;
        fs::set_permissions(at, fs::Permissions::from_mode(0o777))?;
        let image = image.into_file();
        let volume = Self { file_system, mount, device, image, device_in_use, _mounted };
        volume.sync()?;
        Ok(volume)
    }

    /// The root directory of the file system.
    pub fn dir(&self) -> &Path {
        self.mount.dir()
    }

    /// Puts all changes so far on stable storage. The file system then syncs nothing by itself for 30 s.
    ///
    /// # Errors
    /// If the device fails, or the volume is not mounted.
    pub fn sync(&self) -> io::Result<()> {
        // Sync by freezing and thawing the file system. Unlike a plain sync, this also restarts the timer for
        // XFS's periodic log writes, which no mount option controls.
        self.mount.freeze()?.thaw()
    }

    /// How often the device has been told to flush its cache. On ext4, every sync causes a flush, even if the
    /// file is clean.
    ///
    /// # Errors
    /// If the kernel does not count the device's flushes.
    pub fn flushes(&self) -> io::Result<u64> {
        // The position of the flush counter, according to Linux's `Documentation/block/stat.rst`.
        const FLUSH_IOS: usize = 15;
        let name = self.device.file_name().unwrap_or_default();
        let stat = fs::read_to_string(Path::new("/sys/block").join(name).join("stat"))?;
        let flushes = stat.split_whitespace().nth(FLUSH_IOS).and_then(|count| count.parse().ok());
        flushes.ok_or_else(|| io::Error::other(format!("no count of flushes in {stat:?}")))
    }

    /// Makes all further I/O on the loop device fail. Writes to the page cache still succeed, but syncs fail.
    ///
    /// # Errors
    /// If `losetup` fails.
    pub fn fail_device(&self) -> io::Result<()> {
        self.image.set_len(0)?;
        run("losetup", [OsStr::new("--set-capacity"), self.device.as_os_str()]).map(drop)
    }

    /// Whether process `pid` has its working directory or an open file on this volume.
    pub fn is_used_by(&self, pid: i32) -> bool {
        let Ok(device) = self.device_in_use.metadata().map(|device| device.rdev()) else { return false };
        let process = PathBuf::from(format!("/proc/{pid}"));
        let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten().map(|file| file.path());
        files.chain([process.join("cwd")]).any(|file| file.metadata().is_ok_and(|file| file.dev() == device))
    }

    /// Discards all changes that were not synced, and mounts the file system again with the same device
    /// number.
    ///
    /// # Errors
    /// If a process goes on using the file system, or the volume is not mounted.
    pub fn cut_power(&self) -> io::Result<()> {
        self.shut_down()?;
        self.mount_again()
    }

    /// Syncs the file system, and returns a copy of its device. The caller must ensure that nothing writes
    /// meanwhile.
    ///
    /// # Errors
    /// If there is no space for the copy.
    pub fn snapshot(&self) -> io::Result<File> {
        self.sync()?;
        let snapshot = tempfile::tempfile()?;
        copy_sparse(&self.image, &snapshot)?;
        Ok(snapshot)
    }

    /// Restores a [snapshot](Self::snapshot), including all timestamps of the files.
    ///
    /// # Errors
    /// If a process goes on using the file system, or the volume is not mounted.
    pub fn roll_back(&self, snapshot: &File) -> io::Result<()> {
        self.shut_down()?;
        copy_sparse(snapshot, &self.image)?;
        self.mount_again()
    }

    /// Mounts the file system again, and retries while the device is busy. It can be busy because
    /// [`Self::shut_down`] briefly opens it exclusively. If another thread forks at that moment, the child
    /// inherits the descriptor and keeps it until it calls exec.
    fn mount_again(&self) -> io::Result<()> {
        let options = self.file_system.mount_options();
        let at = self.dir();
        self.mount.mount_again(|| {
            wait::try_blocking_until!(mount(options, &self.device, at), "the mount of {}", at.display())
                .map_err(io::Error::other)
        })
    }

    /// Unmounts the file system without writing anything to the device.
    fn shut_down(&self) -> io::Result<()> {
        self.mount.shut_down()?;
        let at = self.dir();
        run("umount", [OsStr::new("--lazy"), at.as_os_str()])?;
        // Other tests' mount namespaces may hold copies of the mount, which keep the device busy. Remove and
        // recreate the mount point to detach those copies.
        fs::remove_dir(at)?;
        fs::create_dir(at)?;
        // Wait until the old file system instance has released the device. A mount before then would reuse
        // that instance.
        let open = || File::options().read(true).custom_flags(libc::O_EXCL).open(&self.device).map(drop);
        wait::try_blocking_until!(open(), "the release of {}", at.display()).map_err(io::Error::other)
    }
}

fn copy_sparse(from: &File, to: &File) -> io::Result<()> {
    let [from, to] = [from, to].map(|file| format!("/proc/{}/fd/{}", process::id(), file.as_raw_fd()));
    run("cp", ["--sparse=always", &from, &to].map(OsStr::new)).map(drop)
}

fn mount(options: &str, source: &Path, at: &Path) -> io::Result<()> {
    run("mount", [OsStr::new("-o"), OsStr::new(options), source.as_os_str(), at.as_os_str()]).map(drop)
}
