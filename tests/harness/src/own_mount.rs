//! Guards the operations that would ruin a file system that is not the harness's own.
//!
//! The kernel freezes or shuts down whichever file system contains a directory. After a failed mount, that is
//! the one with the machine's temporary directory, and often its root. So these operations exist only here,
//! and each checks the device of the very descriptor that it uses.

#![expect(unsafe_code, reason = "no crate wraps the ioctls that freeze a file system or shut it down")]

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use nix::errno::Errno;

const FIFREEZE: libc::Ioctl = 0xC004_5877;
const FITHAW: libc::Ioctl = 0xC004_5878;
const FS_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587D;

/// The argument of [`FS_IOC_SHUTDOWN`] that writes neither data nor the journal.
const NOLOGFLUSH: u32 = 2;

/// A file system that the harness has made and mounted.
#[derive(Debug)]
pub(crate) struct OwnMount {
    at: PathBuf,
    /// The device number of its files.
    device: AtomicU64,
}

/// A frozen file system. Dropping this value thaws it.
#[derive(Debug)]
pub(crate) struct Frozen(Option<File>);

impl OwnMount {
    /// Runs `mount`, which has to mount a file system of the harness on `at`.
    pub(crate) fn new(at: &Path, mount: impl FnOnce() -> io::Result<()>) -> io::Result<Self> {
        Ok(Self { at: at.to_owned(), device: mounted_by(at, mount)?.into() })
    }

    /// Like [`Self::new`], after the file system has been unmounted.
    pub(crate) fn mount_again(&self, mount: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        mounted_by(&self.at, mount).map(|device| self.device.store(device, Ordering::Relaxed))
    }

    /// The mount point.
    pub(crate) fn dir(&self) -> &Path {
        &self.at
    }

    /// Opens the root directory. Fails if another file system is there now.
    pub(crate) fn root(&self) -> io::Result<File> {
        let root = File::open(&self.at)?;
        let (found, own) = (root.metadata()?.dev(), self.device.load(Ordering::Relaxed));
        if found != own {
            return Err(io::Error::other(format!(
                "{} is on the device {found:#x}, and not on the test's own {own:#x}: has a mount failed?",
                self.at.display()
            )));
        }
        Ok(root)
    }

    /// Syncs the file system, and blocks all writers.
    pub(crate) fn freeze(&self) -> io::Result<Frozen> {
        let root = self.root()?;
        control(&root, FIFREEZE, 0).map(|()| Frozen(Some(root)))
    }

    /// Makes all further I/O of the file system fail, without writing anything to the device.
    pub(crate) fn shut_down(&self) -> io::Result<()> {
        control(&self.root()?, FS_IOC_SHUTDOWN, NOLOGFLUSH)
    }
}

impl Frozen {
    /// Lets the writers continue.
    pub(crate) fn thaw(&mut self) -> io::Result<()> {
        self.0.take().map_or(Ok(()), |root| control(&root, FITHAW, 0))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = self.thaw();
    }
}

/// Returns the device that `mount` has brought to `at`.
fn mounted_by(at: &Path, mount: impl FnOnce() -> io::Result<()>) -> io::Result<u64> {
    let before = at.metadata()?.dev();
    mount()?;
    match at.metadata()?.dev() {
        device if device != before => Ok(device),
        _ => Err(io::Error::other(format!("no file system has been mounted on {}", at.display()))),
    }
}

fn control(root: &File, request: libc::Ioctl, argument: u32) -> io::Result<()> {
    // SAFETY: the descriptor is open, and each request of this module reads at most one `u32`.
    Errno::result(unsafe { libc::ioctl(root.as_raw_fd(), request, &argument) })?;
    Ok(())
}
