//! The `[storage]` section of the configuration, and how a kind of storage is recognised.

mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use derive_more::Display;
use health::Topic;
use samba::config::ShareSection;
use serde::{Deserialize, Serialize};
use shim_protocol::paths::{component_matches, fixed_part};
use statedb::{Directory, ShareName};
use support::mounts::{KERNEL_FILE_SYSTEMS, Mount, Mounts};

pub use self::volume::VolumeConfig;

/// The upper limit for `fence_timeout_ms` and `fence_after_ms`. Few clients would wait longer.
pub(crate) const FENCE_TIMEOUT_MAX_MS: u64 = 120_000;

/// The delay between declaring a node down and fencing it, if that could save something. Together with the
/// default cluster timeout, such a machine is fenced after 15 s of silence.
const GRACE: Duration = Duration::from_secs(12);

/// If the cluster timeout (`node_down_after`) is shorter than this, as in the profile `fast`, then by default
/// a node is fenced as soon as it is declared down. An administrator who chooses such a short timeout does
/// not expect machines to pause.
const TIMEOUT_WITH_GRACE_MIN: Duration = Duration::from_secs(1);

/// The storage of the protected shares.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct StorageConfig {
    /// The kind of storage, which determines how a dead node is kept from writing.
    pub kind: StorageKind,
    /// The mount points of the storage. Each needs an entry in `/etc/fstab` or a mount unit. The sidecar
    /// probes them, and mounts them again after a fence. The list is empty if Samba accesses the storage
    /// through a VFS module.
    #[serde(default)]
    pub mounts: Vec<String>,
    /// The volumes that Holdfast mounts on one file server at a time, for the kinds `drbd` and `shared-disk`.
    /// `holdfast init` writes the list. Without it, a hook or a cluster manager has to move DRBD.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeConfig>,
    /// The administrator's statement that only Samba uses its mounts, or its proxy of CephFS. Nothing else
    /// can show that, because a program may begin to write while its machine is cut off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dedicated: bool,
    /// How long this machine may be silent before it is fenced and loses its buffered writes. The maximum is
    /// 120,000 ms, and the default is derived from the cluster timeout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence_after_ms: Option<u64>,
    /// How long the cluster keeps retrying a fence before it gives up and closes the dead node's handles. The
    /// range is 1,000 to 120,000 ms.
    #[serde(default = "default_fence_timeout_ms")]
    pub fence_timeout_ms: u64,
    /// The directory that holds one options file for each host name. Only the kind `fence-agent` uses it.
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
    /// DRBD on the disks of two file servers. A replica that has missed a write is never used.
    Drbd,
    /// Storage such as OCFS2 or GFS2, where a lock manager or Pacemaker fences a dead node before the other
    /// nodes can use the storage.
    SelfFencing,
    /// A fence agent, or a program with the same interface, cuts off a dead node's power or its storage.
    FenceAgent,
    /// One disk that two file servers reach. A SCSI reservation shuts a dead node out.
    SharedDisk,
}

impl StorageKind {
    /// Whether all nodes mount this storage, and Holdfast has to fence the dead ones from it.
    #[must_use]
    pub fn needs_fence(self) -> bool {
        !matches!(self, Self::Drbd | Self::SharedDisk | Self::SelfFencing)
    }

    /// See [`statedb::FenceTerms::orders_writes`].
    #[must_use]
    pub fn orders_writes(self) -> bool {
        self == Self::Cephfs
    }

    /// Whether setting `[storage] kind` to this kind protects the shares regardless of which file system they
    /// are on.
    pub(crate) fn covers_any_file_system(self) -> bool {
        matches!(self, Self::FenceAgent | Self::SelfFencing)
    }

    /// The VFS module that gives each file on a mount of this storage the same file id on all nodes.
    pub(crate) fn file_id_module(self) -> &'static str {
        match self {
            // The `fileid` module is unsuitable for GlusterFS, because its file ids would depend on the
            // server from which each node has mounted the volume.
            Self::Glusterfs => "glusterfs_fuse",
            _ => "fileid",
        }
    }

    /// The FUSE mount options that keep the kernel from showing an outdated state of a file.
    pub(crate) fn fuse_options_against_caching(self) -> Option<&'static str> {
        match self {
            Self::Cephfs => Some("ceph.fuse_disable_pagecache=true"),
            Self::Glusterfs => Some("attribute-timeout=0,entry-timeout=0"),
            _ => None,
        }
    }

    /// The consequence of using this storage without a `[storage]` section. The text completes the sentence
    /// "the storage of share NAME ...".
    pub(crate) fn harm_if_undeclared(self) -> (Topic, &'static str) {
        match self {
            Self::SelfFencing => (Topic::Advice, "is not declared"),
            Self::Drbd => (Topic::WeakFence, "is not checked"),
            _ => (Topic::Fence, "has no fence, so a dead node's late write can overwrite newer data"),
        }
    }

    /// The advice that the operator gets if the sidecar is not allowed to mount this storage.
    pub(crate) fn alternative_to_mounting(self) -> &'static str {
        match self {
            Self::Cephfs => "use Samba's module ceph_new with the storage kind cephfs",
            Self::Glusterfs => "use Samba's module glusterfs with the storage kind glusterfs",
            _ => "run the nodes on machines with a fence agent, or use CephFS with Samba's module ceph_new",
        }
    }
}

impl StorageConfig {
    /// Whether Holdfast fences dead nodes from this storage.
    #[must_use]
    pub fn needs_fence(&self) -> bool {
        self.kind.needs_fence() || !self.volumes.is_empty()
    }

    /// Whether all nodes can use the storage at the same time. If not, the storage may move to another node
    /// during a failover.
    #[must_use]
    pub fn is_on_all_nodes(&self) -> bool {
        matches!(self.kind, StorageKind::Cephfs | StorageKind::Glusterfs) || !self.mounts.is_empty()
    }

    /// See [`statedb::FenceTerms::grace`]. `could_save` says whether a node that returns in time would keep
    /// something that the fence destroys.
    pub(crate) fn grace(&self, node_down_after: Duration, could_save: bool) -> Duration {
        match self.fence_after_ms {
            Some(ms) => Duration::from_millis(ms).saturating_sub(node_down_after),
            None if could_save && node_down_after >= TIMEOUT_WITH_GRACE_MIN => GRACE,
            None => Duration::ZERO,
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
        for mount in
            self.mounts.iter().map(Path::new).filter(|path| path.is_relative() || path.parent().is_none())
        {
            problems.push(format!("[storage] mounts: {mount:?} must be an absolute path below /"));
        }
        if !self.kind.needs_fence() && !self.mounts.is_empty() {
            problems.push(format!(
                "[storage] mounts: Holdfast mounts no storage of kind {} on all nodes; remove it",
                self.kind
            ));
        }
        let volumes = self.volumes.iter().enumerate();
        problems.extend(volumes.filter_map(|(index, volume)| volume.problem(&self.volumes[..index])));
        match (self.kind, self.volumes.is_empty()) {
            (StorageKind::SharedDisk, true) => problems.push(
                "[storage] volumes: the kind shared-disk needs one; see docs/operating/shared-disk.md"
                    .to_owned(),
            ),
            (StorageKind::Drbd | StorageKind::SharedDisk, _) | (_, true) => {}
            (kind, false) => {
                problems.push(format!("[storage] volumes: storage of kind {kind} does not move"))
            }
        }
    }
}

/// A share on a known kind of storage.
#[derive(Clone, Debug, PartialEq)]
pub struct Recognised {
    pub(crate) share: ShareSection,
    /// The kind of storage, which determines how a node is fenced and what is checked.
    pub kind: StorageKind,
    /// The mount that holds the files. It is `None` if Samba reaches the storage through a VFS module.
    pub(crate) mount: Option<Mount>,
    /// Whether the mount comes from an automounter's map, as home directories often do. Such a mount comes
    /// and goes, and has no entry in `/etc/fstab`, so it cannot be listed in `[storage] mounts`.
    pub(crate) is_from_automount_map: bool,
}

impl Recognised {
    /// Returns the problem and its remedy if the nodes must not serve this share at the same time. An NFS
    /// client checks its cache only when a file is opened or a POSIX lock is taken, and `smbd` takes none.
    #[must_use]
    pub fn incoherent_caches(&self) -> Option<String> {
        let is_nfs = ["nfs", "nfs4"].contains(&self.mount.as_ref()?.file_system.as_str());
        is_nfs.then(|| {
            format!(
                "share {} is on NFS, where each active node reads from its own cache and so loses the updates of the others: serve it from one node at a time; see docs/operating/nfs.md",
                self.share.name
            )
        })
    }

    /// Returns the problem and its remedy if the share lacks the VFS module that keeps its file ids stable.
    #[must_use]
    pub fn unstable_file_ids(&self) -> Option<String> {
        let name = &self.share.name;
        let module = self.kind.file_id_module();
        (self.mount.is_some() && self.kind.needs_fence() && !self.share.has_module(module))
            .then(|| lacks_module(name, module))
    }
}

pub(crate) fn lacks_module(share: &ShareName, module: &str) -> String {
    format!(
        "the file ids of share {share} change with each mount: add {module} to its \"vfs objects\", after the modules of [global], which that line replaces"
    )
}

/// For each section of `smb.conf` whose path differs between clients, the expanded paths ("roots") in which
/// clients have handles. They are taken from the handles, because only `smbd` can expand a variable such as
/// `%H`. Symbolic links are already resolved.
pub type RootsInUse = BTreeMap<ShareName, BTreeSet<Directory>>;

/// Recognises the storage of each share from its VFS modules, or else from the mounts at and below its roots.
/// The call blocks.
pub fn recognise(shares: &[ShareSection], in_use: &RootsInUse, mounts: &Mounts) -> Vec<Recognised> {
    let of_share = |share: &ShareSection| {
        let found = |kind, mount: Option<Mount>| {
            let is_from_automount_map = mount
                .as_ref()
                .is_some_and(|mount| is_in_automount_map(mount.point.as_str().as_ref(), mounts));
            Recognised { share: share.clone(), kind, mount, is_from_automount_map }
        };
        if share.has_module("ceph") || share.has_module("ceph_new") {
            vec![found(StorageKind::Cephfs, None)]
        } else if share.has_module("glusterfs") {
            vec![found(StorageKind::Glusterfs, None)]
        } else {
            let roots = roots_of(share, in_use, |path| mounts.at(path).and_then(kind_of).is_some());
            let mut points = BTreeSet::new();
            let of_roots = roots.iter().flat_map(|root| mounts_with_files(root, mounts));
            let distinct = of_roots.filter(|mount| points.insert(&mount.point));
            distinct.filter_map(|mount| Some(found(kind_of(mount)?, Some(mount.clone())))).collect()
        }
    };
    let has_root = |share: &&ShareSection| share.path.is_absolute() || in_use.contains_key(&share.name);
    shares.iter().filter(has_root).flat_map(of_share).collect()
}

/// Returns the share's root directories: its configured path, if that is absolute, and its entries in
/// `in_use`. Blocks to resolve symbolic links in the configured path. See [`resolved`] for `is_storage`.
fn roots_of(share: &ShareSection, in_use: &RootsInUse, is_storage: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let configured = share.path.is_absolute().then(|| resolved(&share.path_with_name, is_storage));
    let in_use = in_use.get(&share.name).into_iter().flatten();
    configured.into_iter().chain(in_use.map(|root| root.as_str().into())).collect()
}

/// Whether `path` is at or below a directory that the automounter manages with a direct or indirect map.
fn is_in_automount_map(path: &Path, mounts: &Mounts) -> bool {
    mounts.of_type("autofs").any(|mount| is_automount_map(mount) && path.starts_with(mount.point.as_str()))
}

/// Whether `mount` is the autofs mount of an automounter map. The autofs mounts that systemd creates for
/// `x-systemd.automount` do not count, because their file systems are in `/etc/fstab`, and so can be listed
/// in `[storage] mounts`.
fn is_automount_map(mount: &Mount) -> bool {
    mount.file_system == "autofs" && !mount.source.starts_with("systemd-")
}

/// Where the shares keep their files, according to one mount table.
#[derive(Default, PartialEq)]
pub(crate) struct SharesOnStorage {
    pub(crate) recognised: Vec<Recognised>,
    /// Each mount that contains files of a share, including the mounts below a share's root.
    pub(crate) volumes: Vec<Mount>,
    /// The shares that have files in an automount map. A share is listed even while nothing is mounted from
    /// the map, as on a standby.
    pub(crate) automounted: BTreeSet<ShareName>,
}

impl SharesOnStorage {
    /// Looks up the shares in `mounts`. The call blocks.
    pub(crate) fn find(shares: &[ShareSection], in_use: &RootsInUse, mounts: &Mounts) -> Self {
        let recognised = recognise(shares, in_use, mounts);
        let with_module = recognised.iter().filter(|found| found.mount.is_none());
        let with_module = BTreeSet::from_iter(with_module.map(|found| &found.share.name));
        let may_hang = |path: &Path| mounts.at(path).is_some_and(|mount| !mount.is_local_disk());

        let mut volumes = Vec::new();
        let mut automounted = BTreeSet::new();
        for share in shares.iter().filter(|share| !with_module.contains(&share.name)) {
            for root in roots_of(share, in_use, may_hang) {
                volumes.extend(mounts_with_files(&root, mounts));
                let has_map_below = mounts_of_share_path(&root, mounts).into_iter().any(is_automount_map);
                if has_map_below || is_in_automount_map(&root, mounts) {
                    automounted.insert(share.name.clone());
                }
            }
        }
        volumes.extend(recognised.iter().filter_map(|found| found.mount.as_ref()));
        let by_point = BTreeMap::from_iter(volumes.into_iter().map(|mount| (&mount.point, mount)));
        let volumes = by_point.into_values().cloned().collect();
        Self { recognised, volumes, automounted }
    }
}

/// The kind of storage behind a mount, or `None` if Holdfast does not recognise it.
pub(crate) fn kind_of(mount: &Mount) -> Option<StorageKind> {
    match mount.file_system.as_str() {
        "ceph" | "fuse.ceph-fuse" => Some(StorageKind::Cephfs),
        "fuse.glusterfs" => Some(StorageKind::Glusterfs),
        "ocfs2" | "gfs2" | "gpfs" | "lustre" => Some(StorageKind::SelfFencing),
        "nfs" | "nfs4" => Some(StorageKind::FenceAgent),
        _ => mount.source.starts_with("/dev/drbd").then_some(StorageKind::Drbd),
    }
}

/// The mount that contains `root`, and the mounts below `root` in which SMB clients can store files.
fn mounts_with_files<'a>(root: &Path, mounts: &'a Mounts) -> Vec<&'a Mount> {
    let has_files = |mount: &&Mount| {
        let point = Path::new(mount.point.as_str());
        // This excludes automount triggers, and mounts that a later mount at the same point hides.
        let is_visible = mounts.at(point) == Some(*mount);
        let is_storage = !mount.is_private && !KERNEL_FILE_SYSTEMS.contains(&mount.file_system.as_str());
        root.starts_with(point) || (is_visible && is_storage && !mount.is_read_only)
    };
    mounts_of_share_path(root, mounts).into_iter().filter(has_files).collect()
}

/// The mount that contains a share's `path`, and the mounts below it. A variable such as `%U` matches any
/// name, because each user's directory may be a separate mount.
fn mounts_of_share_path<'a>(path: &Path, mounts: &'a Mounts) -> Vec<&'a Mount> {
    let is_on_path = |mount: &&Mount| {
        let mut components = Path::new(mount.point.as_str()).iter().zip(path);
        components.all(|(name, pattern)| component_matches(name, pattern))
    };
    // With a variable in its first component, as in `/%U`, the path would match every mount of the machine.
    // `holdfast init` would then propose unrelated mounts for the fence, so take such a path literally.
    let fixed = Some(fixed_part(path)).filter(|fixed| fixed.parent().is_some()).unwrap_or(path);
    mounts.with_files_of(fixed).filter(is_on_path).collect()
}

/// Resolves the symbolic links in a path, but stops where the path enters the storage. Reading a link on the
/// storage could hang.
fn resolved(path: &Path, is_storage: impl Fn(&Path) -> bool) -> PathBuf {
    /// The maximum number of links to follow. Linux has the same limit.
    const LINKS_MAX: usize = 40;

    let follow_one = |path: &PathBuf| {
        let downwards = Vec::from_iter(path.ancestors()).into_iter().rev();
        downwards.take_while(|above| !is_storage(above)).find_map(|above| {
            let target = match above.file_name() {
                Some(_) => above.parent()?.join(above.read_link().ok()?),
                // `file_name` returns `None` for a path that ends with `..`. Resolve it by dropping the `..`
                // and the component before it.
                None => above.parent()?.parent()?.to_owned(),
            };
            Some(target.components().chain(path.strip_prefix(above).ok()?.components()).collect())
        })
    };
    std::iter::successors(Some(path.to_owned()), follow_one).take(LINKS_MAX).last().unwrap_or_default()
}

/// Picks one of `shares`, whose kind of storage is then suggested for the `[storage]` section. A share on
/// storage that needs a fence takes precedence.
pub fn decisive(shares: &[Recognised]) -> Option<&Recognised> {
    shares.iter().min_by_key(|share| (!share.kind.needs_fence(), share.kind))
}

/// Returns the lines of a `[storage]` section that declares this kind and the mounts of these shares.
pub fn section(kind: StorageKind, shares: &[Recognised]) -> Vec<String> {
    let mounts = shares.iter().filter(|share| share.kind.needs_fence() && kind.needs_fence());
    let mounts = mounts.filter(|share| !share.is_from_automount_map);
    let mounts: BTreeSet<_> = mounts.filter_map(|share| Some(share.mount.as_ref()?.point.as_str())).collect();
    let mounts =
        (!mounts.is_empty()).then(|| format!("mounts = {}", toml::Value::from(Vec::from_iter(mounts))));
    ["[storage]".to_owned(), format!("kind = \"{kind}\"")].into_iter().chain(mounts).collect()
}

/// Returns the line of a `[storage]` section that lists these volumes.
///
/// # Errors
///
/// Fails if they cannot be written as TOML.
pub fn volumes_line(volumes: &[VolumeConfig]) -> anyhow::Result<String> {
    Ok(format!("volumes = {}", toml::Value::try_from(volumes)?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use samba::config::SambaConfig;

    use super::*;

    fn share(name: &str, path: &str) -> ShareSection {
        let printed = format!("[global]\n[{name}]\n\tpath = {path}\n");
        SambaConfig::parse(printed, Path::new("smb.conf")).unwrap().shares.remove(0)
    }

    #[test]
    fn by_default_the_fence_waits_only_if_that_could_save_something() {
        for (line, timeout_ms, could_save, grace_ms) in [
            ("", 3000, true, 12_000),
            ("", 3000, false, 0),
            ("", 600, true, 0),
            ("fence_after_ms = 5000", 600, false, 4400),
            ("fence_after_ms = 0", 3000, true, 0),
        ] {
            let config: StorageConfig = toml::from_str(&format!("kind = 'cephfs'\n{line}")).unwrap();
            assert_eq!(config.grace(Duration::from_millis(timeout_ms), could_save).as_millis(), grace_ms);
        }
    }

    #[test]
    fn mounts_below_the_root_of_a_share_are_checked_if_clients_can_store_files_there() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:2 / /share/deep/nas rw - cifs //nas/a rw\n\
              3 1 0:3 / /share/bucket rw - fuse.s3fs s3fs rw,user_id=1000,allow_other\n\
              4 1 0:4 / /share/personal rw - fuse.sshfs host: rw,user_id=1000\n\
              5 1 0:5 / /share/chroot/proc rw - proc proc rw\n\
              6 1 0:6 / /share/trigger rw - autofs systemd-1 rw\n\
              7 1 0:7 / /share/covered rw - virtiofs tag rw\n\
              8 7 8:2 / /share/covered rw - xfs /dev/sda2 rw\n\
              10 1 0:10 / /share/archive ro,nosuid - cifs //nas/b ro\n\
              9 1 0:9 / /share2 rw - 9p tag rw",
        );
        let found = mounts_with_files(Path::new("/share"), &mounts);
        let file_systems = Vec::from_iter(found.iter().map(|mount| mount.file_system.as_str()));
        assert_eq!(file_systems, ["ext4", "cifs", "fuse.s3fs", "xfs"]);
    }

    #[test]
    fn a_variable_in_the_path_of_a_share_matches_the_mounts_of_all_users() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:2 / /srv/of-anna rw - nfs4 nas:/anna rw\n\
              3 1 0:3 / /srv/of-bert/files/deep rw - ceph :/ rw\n\
              4 1 0:4 / /srv/of-bert/private rw - cifs //nas/a rw\n\
              5 1 0:5 / /srv/backup rw - cifs //nas/b rw",
        );
        let found = mounts_with_files(Path::new("/srv/of-%U/files"), &mounts);
        let file_systems = Vec::from_iter(found.iter().map(|mount| mount.file_system.as_str()));
        assert_eq!(file_systems, ["ext4", "nfs4", "ceph"]);
    }

    #[test]
    fn the_name_of_a_share_selects_its_mount() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:2 / /Data rw - ceph :/ rw\n\
              3 1 0:3 / /backup rw - nfs4 nas:/backup rw",
        );
        let kinds = |name| {
            let found = recognise(&[share(name, "/%S")], &RootsInUse::new(), &mounts);
            Vec::from_iter(found.iter().map(|found| found.kind))
        };
        assert_eq!(kinds("Data"), [StorageKind::Cephfs]);
        assert_eq!(kinds("scratch"), []);
        // In `[homes]`, `%S` stays a variable. It must not select the unrelated mounts of the machine.
        assert_eq!(kinds("homes"), []);
    }

    #[test]
    fn a_read_only_mount_below_a_share_needs_no_fence() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:2 / /share/archive ro - nfs4 nas:/archive ro\n\
              3 1 0:3 / /share/current rw - nfs4 nas:/current rw",
        );
        let found = recognise(&[share("data", "/share")], &RootsInUse::new(), &mounts);
        let lines = section(StorageKind::FenceAgent, &found);
        assert_eq!(lines.last().unwrap(), r#"mounts = ["/share/current"]"#);
    }

    #[test]
    fn direct_and_indirect_automount_maps_are_recognised_but_not_the_mounts_of_systemd() {
        let mounts = Mounts::parse(
            b"2 1 0:2 / /home rw - autofs auto.home rw\n\
              3 2 0:3 / /home/anna rw - nfs4 nas:/anna rw\n\
              4 1 0:4 / /srv rw - autofs systemd-1 rw\n\
              5 4 0:5 / /srv rw - nfs4 nas:/srv rw\n\
              6 5 0:6 / /srv/deep rw - nfs4 nas:/deep rw\n\
              7 1 0:7 / /direct rw - autofs /etc/auto.direct rw\n\
              8 7 0:8 / /direct rw - nfs4 nas:/direct rw",
        );
        let found = recognise(&[share("all", "/")], &RootsInUse::new(), &mounts);
        let from_map = found.iter().filter(|found| found.is_from_automount_map);
        let points = from_map.map(|found| found.mount.as_ref().unwrap().point.as_str());
        assert_eq!(Vec::from_iter(points), ["/home/anna", "/direct"]);
    }

    #[test]
    fn a_share_in_an_automount_map_is_found_even_while_nothing_is_mounted() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:2 / /users rw - autofs auto.users rw\n\
              3 1 0:3 / /projects/maps rw - autofs auto.projects rw",
        );
        let shares = [share("homes", "/users/%U"), share("local", "/local"), share("projects", "/projects")];
        let found = SharesOnStorage::find(&shares, &RootsInUse::new(), &mounts).automounted;
        assert_eq!(Vec::from_iter(found.iter().map(ShareName::as_str)), ["homes", "projects"]);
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
