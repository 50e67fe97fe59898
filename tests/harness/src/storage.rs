//! File systems that tests can mount twice, fill up, give another device number, or freeze. A process that
//! writes to a frozen file system blocks in the kernel, where signals do not reach it, just as it would
//! during the failover of a storage path.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use crate::own_mount::{Frozen, OwnMount};
use crate::process::stdout_of;

use nix::sched::{CloneFlags, unshare};

/// The size of the file system in bytes, enough for a few small files.
const LEN: u64 = 32 << 20;

/// A mounted file system. Dropping it thaws and unmounts it.
#[derive(Debug)]
pub struct Storage {
    mount: OwnMount,
    frozen: Option<Frozen>,
    /// The two devices between which `change_device` alternates, with the mounted device first. The list is
    /// empty until the first change.
    devices: Vec<PathBuf>,
}

impl Storage {
    /// Mounts a new file system on a directory. Every user may write to it.
    ///
    /// # Errors
    /// If this process may not mount, or the image file cannot be created.
    pub fn mount(at: &Path) -> io::Result<Self> {
        Self::mount_image(at, LEN)
    }

    /// Like [`Storage::mount`], but with enough space for a sidecar's data directory.
    ///
    /// # Errors
    /// As for [`Storage::mount`].
    pub fn mount_large(at: &Path) -> io::Result<Self> {
        Self::mount_image(at, 1 << 30)
    }

    fn mount_image(at: &Path, len: u64) -> io::Result<Self> {
        let image = at.with_extension("image");
        // An existing name could lead to somebody's file or device.
        fs::File::create_new(&image)?.set_len(len)?;
        let made = run("mkfs.ext4", [OsStr::new("-q"), image.as_os_str()]);
        let arguments = [OsStr::new("-o"), OsStr::new("loop"), image.as_os_str(), at.as_os_str()];
        let made = made.and_then(|_| OwnMount::new(at, || run("mount", arguments).map(drop)));
        // The image file can be unlinked now, because the mount keeps it open.
        fs::remove_file(&image)?;
        let mount = made?;
        fs::set_permissions(at, fs::Permissions::from_mode(0o777))?;
        Ok(Self { mount, frozen: None, devices: Vec::new() })
    }

    /// Mounts a small file system in memory over a directory.
    ///
    /// # Errors
    /// If this process may not mount.
    pub fn mount_small(at: &Path, mebibytes: u32) -> io::Result<Self> {
        let size = format!("size={mebibytes}m,mode=755");
        let options = ["-t", "tmpfs", "-o", &size, "tmpfs"].map(OsStr::new);
        let mount =
            OwnMount::new(at, || run("mount", options.into_iter().chain([at.as_os_str()])).map(drop))?;
        Ok(Self { mount, frozen: None, devices: Vec::new() })
    }

    /// Remounts the file system through a second device, to imitate storage that has different device numbers
    /// on two machines. The next call switches back.
    ///
    /// # Errors
    /// If the file system is in use, or there is no second device.
    pub fn change_device(&mut self) -> io::Result<()> {
        self.mount.root()?;
        let at = self.mount.dir().as_os_str();
        if self.devices.is_empty() {
            let options = ["--noheadings", "--output", "SOURCE"].map(OsStr::new);
            let first = run("findmnt", options.into_iter().chain([at]))?;
            // Stack a second loop device on the first. This also keeps the first device from being released
            // by the unmount.
            let options = ["--find", "--show"].map(OsStr::new);
            let second = run("losetup", options.into_iter().chain([OsStr::new(&first)]))?;
            self.devices = vec![first.into(), second.into()];
        }
        run("umount", [OsStr::new("--lazy"), at])?;
        // Other tests' mount namespaces may hold copies of the mount, which keep the device busy. Remove and
        // recreate the mount point to detach those copies.
        fs::remove_dir(at).and_then(|()| fs::create_dir(at))?;
        let open = || fs::File::options().read(true).custom_flags(nix::libc::O_EXCL).open(&self.devices[0]);
        runner::wait::try_blocking_until!(open().map(drop), "the release of {at:?}")
            .map_err(io::Error::other)?;
        self.devices.reverse();
        self.mount.mount_again(|| run("mount", [self.devices[0].as_os_str(), at]).map(drop))
    }

    /// Uses up all space that is left.
    ///
    /// # Errors
    /// If the file system is not mounted, or the filler file cannot be created.
    pub fn fill(&self) -> io::Result<()> {
        self.mount.root()?;
        let mut ballast = fs::File::create(self.ballast())?;
        while ballast.write_all(&[0; 4096]).is_ok() {}
        Ok(())
    }

    /// Frees the space that [`Storage::fill`] has used up.
    ///
    /// # Errors
    /// If the file system has not been filled.
    pub fn make_space(&self) -> io::Result<()> {
        fs::remove_file(self.ballast())
    }

    fn ballast(&self) -> PathBuf {
        self.mount.dir().join("ballast")
    }

    /// Blocks all writers until [`Storage::thaw`].
    ///
    /// # Errors
    /// If the file system is not mounted, or cannot be frozen.
    pub fn freeze(&mut self) -> io::Result<()> {
        self.frozen = Some(self.mount.freeze()?);
        Ok(())
    }

    /// Lets the writers continue.
    ///
    /// # Errors
    /// If the file system is not frozen.
    pub fn thaw(&mut self) -> io::Result<()> {
        self.frozen.take().ok_or_else(|| io::Error::other("the file system is not frozen"))?.thaw()
    }
}

/// A directory on which a file system may be mounted. Dropping this unmounts it.
#[derive(Debug)]
pub struct Mounted(PathBuf);

impl Mounted {
    /// Returns a guard that unmounts `at` when it is dropped. The caller is responsible for mounting a file
    /// system there.
    pub fn over(at: PathBuf) -> Self {
        Self(at)
    }

    /// Makes `dir` a shared mount. File systems that are later mounted below `dir` then also appear in any
    /// mount namespace created after this call, such as that of a Samba in a chroot.
    pub(crate) fn propagating(dir: &Path) -> io::Result<Self> {
        run("mount", [OsStr::new("--bind"), OsStr::new("--make-shared"), dir.as_os_str(), dir.as_os_str()])?;
        Ok(Self(dir.to_owned()))
    }

    /// Bind-mounts the directory `from` on `at`.
    ///
    /// # Errors
    /// If this process may not mount.
    pub fn twice(from: &Path, at: &Path) -> io::Result<Self> {
        run("mount", [OsStr::new("--bind"), from.as_os_str(), at.as_os_str()])?;
        Ok(Self(at.to_owned()))
    }
}

/// Gives this thread and the processes that it starts a mount namespace of their own, for mounts that would
/// disturb other tests.
///
/// # Errors
/// If this process may not mount.
pub fn private_mounts() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    run("mount", ["--make-rprivate", "/"].map(OsStr::new)).map(drop)
}

/// A file on which every system call hangs, as happens on a cluster file system while it waits for a dead
/// client. To achieve this, a FUSE file system is mounted over the file, and its server never answers.
/// Dropping this value makes the hanging calls fail.
#[derive(Debug)]
pub struct HangingFile {
    // The FUSE descriptor is declared first, so that it is closed before the unmount. Otherwise `umount`
    // would hang when it examines the file.
    _server: fs::File,
    _mounted: Mounted,
}

impl HangingFile {
    /// Mounts the unresponsive FUSE file system over `file`.
    ///
    /// # Errors
    /// If this process cannot use FUSE.
    pub fn cover(file: &Path) -> io::Result<Self> {
        let _server = fs::File::options().read(true).write(true).open("/dev/fuse")?;
        let mut mount = Command::new("mount");
        mount.args(["--internal-only", "--no-canonicalize", "--no-mtab", "-t", "fuse", "-o"]);
        mount.args(["fd=0,rootmode=100000,user_id=0,group_id=0,allow_other", "hanging"]).arg(file);
        match mount.stdin(_server.try_clone()?).status()? {
            status if status.success() => Ok(Self { _server, _mounted: Mounted(file.to_owned()) }),
            status => Err(io::Error::other(format!("mount: {status}"))),
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // A lazy unmount detaches the file system at once, even if a process is still using it.
        let _ = run("umount", [OsStr::new("--lazy"), self.0.as_os_str()]);
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.frozen = None;
        // A lazy unmount detaches the file system at once, even if a process is still using it.
        let _ = run("umount", [OsStr::new("--lazy"), self.mount.dir().as_os_str()]);
        // Detach the loop devices. If a device is still in use, the kernel releases it once its last user is
        // gone.
        for device in self.devices.iter().rev() {
            let _ = run("losetup", [OsStr::new("--detach"), device.as_os_str()]);
        }
    }
}

/// Runs a program and returns its standard output.
pub(crate) fn run<'a>(program: &str, arguments: impl IntoIterator<Item = &'a OsStr>) -> io::Result<String> {
    stdout_of(Command::new(program).args(arguments))
}
