//! The `[storage]` section of the configuration, and how a kind of storage is recognised.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use derive_more::Display;
use samba::config::ShareSection;
use serde::{Deserialize, Serialize};
use support::mounts::{Mount, Mounts};

/// The longest `fence_timeout_ms`. Few clients wait longer.
pub(crate) const FENCE_TIMEOUT_MAX_MS: u64 = 120_000;

/// With the default timeout, a machine is fenced after 15 s of silence.
const GRACE: Duration = Duration::from_secs(12);

/// An administrator who sets a shorter timeout, as the profile `fast` does, expects no pauses.
const TIMEOUT_WITH_GRACE_MIN: Duration = Duration::from_secs(1);

/// The storage of the protected shares.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct StorageConfig {
    /// How a dead node is kept from writing.
    pub kind: StorageKind,
    /// The mount points of the storage, each with an entry in `/etc/fstab` or a mount unit. They are probed,
    /// and mounted again after a fence. Empty if Samba's modules reach the storage.
    #[serde(default)]
    pub mounts: Vec<String>,
    /// How long this machine may be silent before a fence discards its buffers: up to 120,000 ms. By default
    /// it follows from the cluster's timeout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence_after_ms: Option<u64>,
    /// How long a fence is retried before the handles are given up: 1,000 to 120,000 ms.
    #[serde(default = "default_fence_timeout_ms")]
    pub fence_timeout_ms: u64,
    /// For `fence-agent`: the directory with a file of options for each host name.
    #[serde(default = "default_agents_dir")]
    pub agents_dir: PathBuf,
}

fn default_fence_timeout_ms() -> u64 {
    45_000
}

fn default_agents_dir() -> PathBuf {
    "/etc/holdfast/fence".into()
}

/// A kind of storage.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize, Display, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "kebab-case")]
pub enum StorageKind {
    /// CephFS. The sessions of a dead node are put on the blocklist.
    Cephfs,
    /// GlusterFS. A failover waits for the volume's TCP timeouts.
    Glusterfs,
    /// DRBD, which fences by itself. Its replicas are checked.
    Drbd,
    /// A lock manager or Pacemaker fences before the storage can be used, as with OCFS2 or GFS2.
    SelfFencing,
    /// A fence agent, or a program with the same interface, cuts off a dead node's power or its storage.
    FenceAgent,
}

impl StorageKind {
    /// Whether Holdfast has to fence.
    #[must_use]
    pub fn needs_fence(self) -> bool {
        !matches!(self, Self::Drbd | Self::SelfFencing)
    }
}

impl StorageConfig {
    /// See [`statedb::FenceTerms::grace`].
    pub(crate) fn grace(&self, node_down_after: Duration) -> Duration {
        match self.fence_after_ms {
            Some(ms) => Duration::from_millis(ms).saturating_sub(node_down_after),
            None if node_down_after < TIMEOUT_WITH_GRACE_MIN => Duration::ZERO,
            None => GRACE,
        }
    }

    /// Appends one message for each invalid value.
    pub fn problems(&self, problems: &mut Vec<String>) {
        if self.fence_after_ms > Some(FENCE_TIMEOUT_MAX_MS) {
            problems.push(format!("[storage] fence_after_ms: must be at most {FENCE_TIMEOUT_MAX_MS}"));
        }
        if !(1000..=FENCE_TIMEOUT_MAX_MS).contains(&self.fence_timeout_ms) {
            problems.push(format!("[storage] fence_timeout_ms: must be 1000 to {FENCE_TIMEOUT_MAX_MS}"));
        }
        for mount in self.mounts.iter().map(Path::new).filter(|it| it.is_relative() || it.parent().is_none())
        {
            problems.push(format!("[storage] mounts: {mount:?} must be an absolute path below /"));
        }
        if !self.kind.needs_fence() && !self.mounts.is_empty() {
            problems.push(format!(
                "[storage] mounts: Holdfast mounts no storage of kind {}; remove it",
                self.kind
            ));
        }
    }
}

/// A share on a known kind of storage.
#[derive(Clone, Debug)]
pub struct Recognised {
    pub(crate) share: ShareSection,
    /// Decides how a node is fenced, and what is checked.
    pub kind: StorageKind,
    /// `None` if a module of Samba reaches the storage.
    pub(crate) mount: Option<Mount>,
}

/// Recognises storage by Samba's modules, and by the mounts at and below the paths of the shares. Blocks.
pub fn recognise(shares: &[ShareSection], mounts: &Mounts) -> Vec<Recognised> {
    let of_share = |share: &ShareSection| {
        let found = |kind, mount| Recognised { share: share.clone(), kind, mount };
        if share.has_module("ceph") || share.has_module("ceph_new") {
            vec![found(StorageKind::Cephfs, None)]
        } else if share.has_module("glusterfs") {
            vec![found(StorageKind::Glusterfs, None)]
        } else {
            let path = resolved(&share.path, |path| mounts.at(path).and_then(kind_of).is_some());
            let mounts = mounts.with_files_of(&path);
            mounts.filter_map(|mount| Some(found(kind_of(mount)?, Some(mount.clone())))).collect()
        }
    };
    shares.iter().filter(|share| share.path.is_absolute()).flat_map(of_share).collect()
}

/// The kind of storage that a mount is, if it is a known one.
pub(crate) fn kind_of(mount: &Mount) -> Option<StorageKind> {
    match mount.file_system.as_str() {
        "ceph" | "fuse.ceph-fuse" => Some(StorageKind::Cephfs),
        "fuse.glusterfs" => Some(StorageKind::Glusterfs),
        "ocfs2" | "gfs2" | "gpfs" | "lustre" => Some(StorageKind::SelfFencing),
        "nfs" | "nfs4" => Some(StorageKind::FenceAgent),
        _ => mount.source.starts_with("/dev/drbd").then_some(StorageKind::Drbd),
    }
}

/// The mounts of the `recognised` shares, and those that have the roots of all shares, each once. Blocks.
pub(crate) fn volumes(shares: &[ShareSection], recognised: &[Recognised], mounts: &Mounts) -> Vec<Mount> {
    let with_module = recognised.iter().filter(|found| found.mount.is_none());
    let with_module = BTreeSet::from_iter(with_module.map(|found| &found.share.name));
    let may_hang = |path: &Path| mounts.at(path).is_some_and(|mount| !mount.is_local_disk());
    let mounted =
        shares.iter().filter(|share| share.path.is_absolute() && !with_module.contains(&share.name));
    let roots = mounted
        .filter_map(|share| resolved(&share.path, may_hang).ancestors().find_map(|above| mounts.at(above)));
    let known = recognised.iter().filter_map(|found| found.mount.as_ref());
    let by_point = BTreeMap::from_iter(roots.chain(known).map(|mount| (&mount.point, mount)));
    by_point.into_values().cloned().collect()
}

/// Follows symbolic links until the path reaches the storage, which could hang.
fn resolved(path: &Path, is_storage: impl Fn(&Path) -> bool) -> PathBuf {
    /// As in Linux.
    const LINKS_MAX: usize = 40;

    let follow_one = |path: &PathBuf| {
        let downwards = Vec::from_iter(path.ancestors()).into_iter().rev();
        downwards.take_while(|above| !is_storage(above)).find_map(|above| {
            let target = match above.file_name() {
                Some(_) => above.parent()?.join(above.read_link().ok()?),
                // It ends with `..`.
                None => above.parent()?.parent()?.to_owned(),
            };
            Some(target.components().chain(path.strip_prefix(above).ok()?.components()).collect())
        })
    };
    std::iter::successors(Some(path.to_owned()), follow_one).take(LINKS_MAX).last().unwrap_or_default()
}

/// The share whose kind is proposed: one that needs a fence, if there is any.
pub fn decisive(shares: &[Recognised]) -> Option<&Recognised> {
    shares.iter().min_by_key(|share| (!share.kind.needs_fence(), share.kind))
}

/// The lines of the section for this kind, with the mounts of these shares.
pub fn section(kind: StorageKind, shares: &[Recognised]) -> Vec<String> {
    let mounts = shares.iter().filter(|it| it.kind.needs_fence() && kind.needs_fence());
    let mounts: BTreeSet<_> = mounts.filter_map(|it| Some(it.mount.as_ref()?.point.as_str())).collect();
    let mounts =
        (!mounts.is_empty()).then(|| format!("mounts = {}", toml::Value::from(Vec::from_iter(mounts))));
    ["[storage]".to_owned(), format!("kind = \"{kind}\"")].into_iter().chain(mounts).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_fence_waits_longer_than_the_timeout_except_in_the_fast_profile() {
        for (line, timeout_ms, grace_ms) in [
            ("", 3000, 12_000),
            ("", 600, 0),
            ("fence_after_ms = 5000", 600, 4400),
            ("fence_after_ms = 0", 3000, 0),
        ] {
            let config: StorageConfig = toml::from_str(&format!("kind = 'cephfs'\n{line}")).unwrap();
            assert_eq!(config.grace(Duration::from_millis(timeout_ms)).as_millis(), grace_ms, "{line}");
        }
    }

    #[test]
    fn links_are_followed_to_the_storage_and_not_inside_it() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name| dir.path().canonicalize().unwrap().join(name);
        ["storage", "srv"].into_iter().for_each(|name| std::fs::create_dir(at(name)).unwrap());
        for (target, link) in [("../storage", "srv/data"), ("/elsewhere", "storage/link"), ("loop", "loop")] {
            symlink(target, at(link)).unwrap();
        }
        for (path, expected) in
            [("srv/data/link/a", "storage/link/a"), ("srv/none", "srv/none"), ("loop", "loop")]
        {
            assert_eq!(resolved(&at(path), |path| path == at("storage")), at(expected));
        }
    }
}
