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

impl VolumeConfig {
    /// The volume's mount, if there is one. Another file system at its mount point is never touched.
    pub(super) async fn mounted(&self) -> Result<Option<Mount>> {
        let path = self.device.clone();
        let number = os::run_blocking(move || fs::metadata(path)).await.map(|it| it.rdev()).ok();
        // A disk that has been lost keeps its name in the table of mounts.
        let is_own = |mount: &Mount| mount.source == self.device || Some(mount.device) == number;
        Ok(self.at_mount_point().await?.filter(is_own))
    }

    /// Fails if the volume is not mounted, and could not be mounted at its mount point.
    pub(super) async fn require_mount_point(&self) -> Result<()> {
        if self.mounted().await?.is_some() {
            return Ok(());
        }
        let mount = &self.mount;
        if let Some(other) = self.at_mount_point().await? {
            bail!("{} is mounted at {mount}: unmount it, or correct [storage] volumes", other.source);
        }
        let real = run(&["realpath", "--canonicalize-missing", mount]).await?;
        let real = real.trim_end_matches('\n');
        ensure!(Path::new(real) == Path::new(mount), "{mount} is a link: name {real} in [storage] volumes");
        Ok(())
    }

    async fn at_mount_point(&self) -> Result<Option<Mount>> {
        let read = || if is_in_a_unit() { Mounts::of_process(1) } else { Mounts::read() };
        Ok(os::run_blocking(read).await?.at(self.mount.as_ref()).cloned())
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
        let mounts = Vec::from_iter(self.mounted().await?);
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
