//! How `init` finds the volumes, and how `join` checks them.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use samba::config::ShareSection;
use support::mounts::{Mount, Mounts};

use super::device::{Device, run};
use super::disk::SharedDisk;
use super::drbd::Drbd;
use super::file_system::uuid_of;
use crate::config::{RootsInUse, SharesOnStorage, StorageConfig, StorageKind, VolumeConfig};

/// How the links begin that name a disk by its hardware, best first.
const STABLE_LINKS: [&str; 3] = ["/dev/disk/by-id/dm-uuid-", "/dev/disk/by-id/wwn-", "/dev/disk/by-id/scsi-"];

impl VolumeConfig {
    async fn of(mount: &Mount, device: String) -> Result<Self> {
        let point = mount.point.as_str();
        let listed =
            run(&["findmnt", "--fstab", "--noheadings", "--output", "OPTIONS", "--mountpoint", point]).await;
        ensure!(
            listed.ok().is_none_or(|options| options.trim().split(',').any(|option| option == "noauto")),
            "/etc/fstab would mount {point} at boot, while the other server has it: remove its line"
        );
        ensure!(mount.root.as_str() == "/", "{point} is a bind mount: share its source instead");
        let options =
            run(&["findmnt", "--noheadings", "--first-only", "--output", "OPTIONS", "--mountpoint", point])
                .await?;
        let volume = Self {
            mount: point.to_owned(),
            uuid: uuid_of(&device).await?,
            device,
            file_system: mount.file_system.clone(),
            options: options.trim().to_owned(),
        };
        volume.problem(&[]).map_or(Ok(volume), |why| bail!(why))
    }
}

/// The name of a shared disk, or of a part of it, that is the same on all machines.
async fn stable_name(source: &str) -> Result<String> {
    if let Ok(path) = run(&["lvs", "--noheadings", "--options", "lv_path", source]).await {
        return Ok(path.trim().to_owned());
    }
    let links = run(&["udevadm", "info", "--root", "--query=symlink", source]).await?;
    let with = |start| links.split_whitespace().filter(|link| link.starts_with(start)).min();
    let link = STABLE_LINKS.into_iter().find_map(with).map(str::to_owned);
    link.with_context(|| format!("{source} is no SCSI disk with an id: see docs/operating/shared-disk.md"))
}

/// Finds the volumes below `shares` that Holdfast can move, and their kind. `wanted` is the administrator's
/// choice, which a shared disk needs. Returns `None` if there are none, or if DRBD's handler shows that
/// another program moves them.
///
/// # Errors
///
/// Fails if such a volume is not set up safely.
pub async fn volumes_under(
    shares: &[ShareSection],
    mounts: &Mounts,
    wanted: Option<StorageKind>,
) -> Result<Option<(StorageKind, Vec<VolumeConfig>)>> {
    let mut found = SharesOnStorage::find(shares, &RootsInUse::new(), mounts).volumes;
    found.retain(|mount| {
        mount.source.starts_with("/dev/") && Path::new(mount.point.as_str()).parent().is_some()
    });
    let may_be = |kind| wanted.is_none_or(|wanted| wanted == kind);
    let (mut replicated, mut shared) = (Vec::new(), Vec::new());
    for mount in found.iter().filter(|mount| mount.is_local_disk()) {
        if mount.source.starts_with("/dev/drbd") {
            ensure!(
                wanted != Some(StorageKind::SharedDisk),
                "{} is on DRBD, which a reservation does not fence: keep all shares on one kind of storage",
                mount.point
            );
            let drbd = Drbd::new(&mount.source);
            if may_be(StorageKind::Drbd) && drbd.has_own_handler().await.unwrap_or_default() {
                drbd.require_safe_configuration().await?;
                replicated.push(VolumeConfig::of(mount, mount.source.clone()).await?);
            }
        } else if wanted == Some(StorageKind::SharedDisk) {
            // Nothing shows whether a disk on a SAN is shared, or whether a cluster manager moves it.
            let device = stable_name(&mount.source).await?;
            SharedDisk::new(&device).require_unreserved().await?;
            shared.push(VolumeConfig::of(mount, device).await?);
        }
    }
    ensure!(
        wanted != Some(StorageKind::SharedDisk) || !shared.is_empty(),
        "no share is on a disk of its own: mount the shared disk first"
    );
    let unstable = unstable_file_ids(StorageKind::SharedDisk, &shared, shares);
    ensure!(unstable.is_empty(), unstable.join("; "));
    let all = [(StorageKind::Drbd, replicated), (StorageKind::SharedDisk, shared)];
    Ok(all.into_iter().find(|(_, volumes)| !volumes.is_empty()))
}

/// Returns a message for each share whose file ids would change with the device number of a shared disk.
pub(super) fn unstable_file_ids(
    kind: StorageKind,
    volumes: &[VolumeConfig],
    shares: &[ShareSection],
) -> Vec<String> {
    let is_unstable = |share: &&ShareSection| {
        kind == StorageKind::SharedDisk
            && !share.has_module("fileid")
            && volumes.iter().any(|it| it.has(share))
    };
    shares
        .iter()
        .filter(is_unstable)
        .map(|share| crate::config::lacks_module(&share.name, "fileid"))
        .collect()
}

/// Checks on a joining file server that it has the volumes, and cannot write to them.
///
/// # Errors
///
/// Fails if a device is missing, or would not fence this machine.
pub async fn check_standby(config: &StorageConfig) -> Result<()> {
    for volume in &config.volumes {
        ensure!(volume.mounted().await?.is_none(), "{} is mounted on this machine: unmount it", volume.mount);
        if config.kind == StorageKind::Drbd {
            let drbd = Drbd::new(&volume.device);
            drbd.bring_up().await?;
            drbd.require_safe_configuration().await?;
        } else {
            SharedDisk::new(&volume.device).require_shut_out(None).await?;
        }
    }
    Ok(())
}
