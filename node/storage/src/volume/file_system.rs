//! Mounts and unmounts the file system of a volume, for the whole machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;
use support::mounts::{Mount, Mounts};
use support::{os, processes};
use tracing::warn;

use super::device::run;
use crate::bystanders::{User, users_of};
use crate::config::VolumeConfig;
use crate::mounts::is_in_a_unit;

/// The sidecar's unit has a mount namespace of its own. Unlike a job of systemd, this program cannot outlive
/// the sidecar, and mount a volume that the cluster has meanwhile given to another node.
const OUTSIDE_THE_UNIT: [&str; 3] = ["nsenter", "--mount", "--target=1"];

async fn run_outside(words: &[&str]) -> Result<String> {
    let prefix = if is_in_a_unit() { &OUTSIDE_THE_UNIT[..] } else { &[] };
    run(&[prefix, words].concat()).await
}

/// What is mounted at a volume's mount point.
#[derive(Debug)]
enum Mounted {
    Nothing,
    Volume(Mount),
    /// The volume, and the source of the file system that is mounted over it.
    Hidden(Mount, String),
    /// Another file system, with its source.
    Other(String),
}

impl Mounted {
    /// The volume's mount, even if it is hidden.
    fn own(self) -> Option<Mount> {
        if let Self::Volume(mount) | Self::Hidden(mount, _) = self { Some(mount) } else { None }
    }

    fn unless_hidden(self) -> Result<Self> {
        if let Self::Hidden(own, source) = &self {
            bail!("{source} is mounted over the volume at {}: unmount it", own.point);
        }
        Ok(self)
    }
}

/// The table of mounts has only real paths, so a mount through a link would not be found there.
fn require_no_link(point: &Path) -> Result<()> {
    let link = point.components().as_path().ancestors().find(|path| path.is_symlink());
    link.map_or(Ok(()), |link| {
        bail!("{} is a link: name the real directory in [storage] volumes", link.display())
    })
}

impl VolumeConfig {
    /// The volume's mount, if there is one. Another file system at its mount point is never touched.
    ///
    /// Fails if one is mounted over the volume, which then can neither be used nor be unmounted.
    pub(super) async fn mounted(&self) -> Result<Option<Mount>> {
        Ok(self.at_mount_point().await?.unless_hidden()?.own())
    }

    /// Like [`Self::mounted`], but also returns a mount that is hidden.
    pub(super) async fn any_mount(&self) -> Result<Option<Mount>> {
        Ok(self.at_mount_point().await?.own())
    }

    /// Fails if the volume is not mounted, and could not be mounted at its mount point.
    pub(super) async fn require_mount_point(&self) -> Result<()> {
        let mount = self.mount.clone();
        match self.at_mount_point().await?.unless_hidden()? {
            Mounted::Volume(_) | Mounted::Hidden(..) => Ok(()),
            Mounted::Other(source) => {
                bail!("{source} is mounted at {mount}: unmount it, or correct [storage] volumes")
            }
            Mounted::Nothing => os::run_blocking(move || require_no_link(mount.as_ref())).await,
        }
    }

    async fn at_mount_point(&self) -> Result<Mounted> {
        let volume = self.clone();
        os::run_blocking(move || {
            let table = if is_in_a_unit() { Mounts::of_process(1) } else { Mounts::read() }?;
            Ok(volume.find_in(&table, fs::metadata(&volume.device).map(|device| device.rdev()).ok()))
        })
        .await
    }

    /// `number` is that of the device. A disk that has been lost has none, but keeps its name in the table.
    fn find_in(&self, table: &Mounts, number: Option<u64>) -> Mounted {
        let is_own = |mount: &Mount| mount.source == self.device || Some(mount.device) == number;
        let mut stacked = table.stacked_at(self.mount.as_ref());
        match (stacked.next(), stacked.find(|mount| is_own(mount))) {
            (None, _) => Mounted::Nothing,
            (Some(top), _) if is_own(top) => Mounted::Volume(top.clone()),
            (Some(top), Some(own)) => Mounted::Hidden(own.clone(), top.source.clone()),
            (Some(top), None) => Mounted::Other(top.source.clone()),
        }
    }

    /// Samba's module `fileid` hashes the name of the device, so it is the configured one on every node.
    pub(super) async fn mount(&self) -> Result<()> {
        let Self { mount, device, uuid, file_system, options } = self;
        self.require_mount_point().await?;
        let found = uuid_of(device).await?;
        ensure!(
            found == *uuid,
            "{device} has the file system {found}, and not {uuid}: correct [storage] volumes"
        );
        run(&["mkdir", "--parents", mount]).await?;
        let words =
            ["mount", "--no-canonicalize", "--types", file_system, "--options", options, device, mount];
        run_outside(&words).await.map(drop)
    }

    pub(super) async fn unmount(&self) -> Result<()> {
        if self.mounted().await?.is_some() {
            run_outside(&["umount", "--no-canonicalize", "--recursive", &self.mount]).await?;
        }
        Ok(())
    }

    /// The processes that keep the volume from being unmounted.
    pub(super) async fn users(&self) -> Result<Vec<User>> {
        let mounts = Vec::from_iter(self.any_mount().await?);
        Ok(os::run_detached(move || users_of(&mounts)).await)
    }

    /// Kills all [users](Self::users). Their writes can no longer succeed, and must not seem to.
    pub(super) async fn kill_users(&self) -> Result<()> {
        for User { pid, name, .. } in self.users().await?.into_iter().filter(|user| user.pid != 1) {
            warn!(
                pid,
                name,
                mount = self.mount,
                "killing a process that uses a volume which this node must give up"
            );
            if let Some(started_at) = os::process_start_time(pid) {
                // It may have exited meanwhile.
                _ = processes::signal(pid, started_at, Signal::KILL);
            }
        }
        Ok(())
    }
}

pub(super) async fn uuid_of(device: &str) -> Result<String> {
    Ok(run(&["blkid", "--probe", "--match-tag", "UUID", "--output", "value", device])
        .await?
        .trim()
        .to_owned())
}

#[cfg(test)]
mod tests {
    use rustix::fs::makedev;

    use super::*;

    const VOLUME: &str = "30 1 147:0 / /srv/files rw - ext4 /dev/drbd0 rw\n";
    const BY_OTHER_NAME: &str = "30 1 147:0 / /srv/files rw - ext4 /dev/drbd/by-res/files/0 rw\n";
    const STICK: &str = "31 30 8:17 / /srv/files rw - vfat /dev/sdb1 rw\n";

    fn found_in(lines: &[&str]) -> String {
        let volume = VolumeConfig {
            mount: "/srv/files".to_owned(),
            device: "/dev/drbd0".to_owned(),
            uuid: "uuid".to_owned(),
            file_system: "ext4".to_owned(),
            options: "defaults".to_owned(),
        };
        match volume.find_in(&Mounts::parse(lines.concat().as_bytes()), Some(makedev(147, 0))).unless_hidden()
        {
            Ok(Mounted::Nothing) => "nothing".to_owned(),
            Ok(Mounted::Volume(_) | Mounted::Hidden(..)) => "the volume".to_owned(),
            Ok(Mounted::Other(source)) => source,
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn a_volume_below_another_mount_counts_neither_as_mounted_nor_as_unmounted() {
        assert_eq!(found_in(&[]), "nothing");
        assert_eq!(found_in(&[VOLUME]), "the volume");
        assert_eq!(found_in(&[STICK, BY_OTHER_NAME]), "the volume");
        assert_eq!(found_in(&[STICK]), "/dev/sdb1");
        let hidden = "/dev/sdb1 is mounted over the volume at /srv/files: unmount it";
        assert_eq!(found_in(&[VOLUME, STICK]), hidden);
        assert_eq!(found_in(&[BY_OTHER_NAME, STICK, STICK]), hidden);
    }

    #[test]
    fn a_mount_point_that_is_reached_through_a_link_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("real", dir.join("link")).unwrap();
        assert!(require_no_link(&dir.join("real/missing")).is_ok());
        for point in ["link", "link/", "link/missing"] {
            let error = require_no_link(&dir.join(point)).unwrap_err().to_string();
            assert!(error.contains("link is a link"), "{error}");
        }
    }
}
