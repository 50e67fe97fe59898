//! Finds the shares on this machine's own disks, which `holdfast init` excludes from protection.
//!
//! The file system type alone does not show whether a share is local. A volume that moves between nodes also
//! has a local file system type. On a standby, the mount point of such a volume is just a directory on the
//! system disk. If it is unclear whether a share is local, the share stays protected.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use samba::config::{HOMES, SambaConfig, ShareSection};
use storage::config::VolumeConfig;
use support::mounts::{Mount, Mounts};

/// The mount points at which installers commonly create separate system partitions.
const SYSTEM_MOUNT_POINTS: [&str; 5] = ["/home", "/tmp", "/usr", "/var", "/var/tmp"];

/// Samba's state directory. A share below it can count as local even if it is empty, because Samba's package
/// creates an empty directory here for `[print$]`. Anywhere else, an empty share could be the mount point of
/// an unmounted volume.
const SAMBA_STATE_DIR: &str = "/var/lib/samba";

/// The VFS modules that access the storage directly, so that a share's path is not a local directory.
const STORAGE_MODULES: [&str; 3] = ["ceph", "ceph_new", "glusterfs"];

/// Where a set of files is stored. The order of the variants matters: a share that spans several locations
/// gets their maximum, so it is `Local` only if all its parts are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Location {
    Local,
    Unknown,
    Shared,
}

/// The names of the shares that are not on shared storage now.
#[derive(Debug, Default)]
pub(super) struct LocalShares {
    /// The shares that are on the operating system's disks.
    pub(super) certain: Vec<String>,
    /// The shares that look local, but may be on a volume that moves or on storage that is not mounted.
    possible: Vec<String>,
    /// The mount point of a share's storage that is mounted at every boot, but is missing now.
    pub(super) unmounted: Option<PathBuf>,
}

impl LocalShares {
    /// Finds the shares in `conf` that are, or may be, on this machine's own disks. This call blocks.
    pub(super) fn find(conf: &SambaConfig, mounts: Mounts) -> Self {
        let disks =
            Disks { mounts, fstab: parse_fstab(&fs::read_to_string("/etc/fstab").unwrap_or_default()) };
        let located = Vec::from_iter(conf.shares.iter().map(|share| (share, disks.of_share(conf, share))));
        let protected = located.iter().filter(|(_, location)| *location != Location::Local);
        let protected = Vec::from_iter(protected.filter_map(|(share, _)| share.fixed_directory()));
        let overlaps = |share: &ShareSection| {
            let own = share.fixed_directory();
            own.is_some_and(|own| protected.iter().any(|other| own.overlaps(other)))
        };
        let unmounted = protected.iter().find_map(|root| disks.missing_mount_of(Path::new(root.as_str())));
        let mut found = Self { unmounted, ..Self::default() };
        for (share, location) in located {
            match location {
                Location::Local if !overlaps(share) => found.certain.push(share.name.as_str().to_owned()),
                Location::Local | Location::Unknown => found.possible.push(share.name.as_str().to_owned()),
                Location::Shared => {}
            }
        }
        found
    }

    /// Leaves out the shares on `volumes`, which look local but move.
    pub(super) fn without(mut self, conf: &SambaConfig, volumes: &[VolumeConfig]) -> Self {
        for share in conf.shares.iter().filter(|share| volumes.iter().any(|volume| volume.has(share))) {
            self.possible.retain(|name| name != share.name.as_str());
        }
        self
    }

    /// Returns a message that tells the administrator which shares were excluded from protection, and which
    /// stay protected although they may be local.
    pub(super) fn message(&self) -> String {
        let mut text = String::new();
        if !self.certain.is_empty() {
            text += &format!(
                "\nThese shares are on a local disk, so they are NOT PROTECTED: [{}]\nIf one belongs on shared storage, remove it from unprotected_shares in each holdfast.toml.\n",
                self.certain.join("], ["),
            );
        }
        if !self.possible.is_empty() {
            text += &format!(
                "\nThese shares are protected, because their storage may move or be mounted later: [{}]\nIf one is on a local disk, run `holdfast shares unprotect NAME` on each file server.\n",
                self.possible.join("], [")
            );
        }
        text
    }
}

/// A line of `/etc/fstab`.
struct FstabEntry {
    point: PathBuf,
    is_mounted_at_boot: bool,
    needs_network: bool,
}

fn parse_fstab(text: &str) -> Vec<FstabEntry> {
    let entry = |line: &str| {
        let mut fields = line.split_whitespace().take_while(|field| !field.starts_with('#'));
        let point = PathBuf::from(fields.nth(1)?.replace("\\040", " "));
        let options = fields.nth(1).unwrap_or_default();
        let has = |wanted| options.split(',').any(|option| option == wanted);
        Some(FstabEntry { point, is_mounted_at_boot: !has("noauto"), needs_network: has("_netdev") })
    };
    text.lines().filter_map(entry).collect()
}

/// This machine's current mounts, and its `/etc/fstab` entries, which show what may be mounted later.
struct Disks {
    mounts: Mounts,
    fstab: Vec<FstabEntry>,
}

impl Disks {
    fn of_share(&self, conf: &SambaConfig, share: &ShareSection) -> Location {
        if STORAGE_MODULES.iter().any(|module| share.has_module(module)) {
            return Location::Shared;
        }
        let location = if share.has_fixed_path() {
            self.of_share_root(&share.path)
        } else if let Some(above) = share.fixed_directory() {
            self.of_directory(Path::new(above.as_str())).max(Location::Unknown)
        } else if share.name.as_str() == HOMES && share.path == Path::new("") && conf.domain.is_none() {
            self.of_homes().unwrap_or(Location::Unknown)
        } else {
            Location::Unknown
        };
        let may_lead_elsewhere = share.has_preexec || share.options.contains("wide links = Yes");
        if may_lead_elsewhere { location.max(Location::Unknown) } else { location }
    }

    /// Determines where the root of a share is stored. An empty local directory counts as `Unknown`, because
    /// a cluster manager may mount a volume there without an entry in `/etc/fstab`.
    fn of_share_root(&self, root: &Path) -> Location {
        let has_entries = || root.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        match self.of_directory(root) {
            Location::Local if !root.starts_with(SAMBA_STATE_DIR) && !has_entries() => Location::Unknown,
            location => location,
        }
    }

    /// Returns the combined location of `/home` and of the users' home directories. System accounts are
    /// ignored.
    fn of_homes(&self) -> Option<Location> {
        const UID_MIN: u32 = 1000;
        const NOBODY: u32 = 65534;

        let passwd = Command::new("getent").arg("passwd").output().ok()?;
        let passwd = String::from_utf8_lossy(&passwd.stdout);
        let homes = passwd.lines().filter_map(|line| {
            let mut fields = line.split(':');
            let uid: u32 = fields.nth(2)?.parse().ok()?;
            fields.nth(2).filter(|home| uid >= UID_MIN && uid != NOBODY && *home != "/nonexistent")
        });
        // Ignore home directories that do not exist, unless all of them are missing. In that case, `/home`
        // may be a volume that is not mounted.
        let is_missing = |home: &&str| {
            Path::new(home).parent() == Some(Path::new("/home"))
                && self.by_tables(Path::new(home)) == Location::Local
                && !Path::new(home).exists()
        };
        let (missing, others): (Vec<_>, Vec<_>) = homes.partition(is_missing);
        let homes = if others.is_empty() { missing } else { others };
        homes.into_iter().chain(["/home"]).map(|home| self.of_directory(Path::new(home))).max()
    }

    /// Determines where a directory is stored. The directory is accessed only if the mount tables show it as
    /// local, because shared storage can hang.
    fn of_directory(&self, directory: &Path) -> Location {
        match self.by_tables(directory) {
            Location::Local => {
                directory.canonicalize().map_or(Location::Unknown, |real| self.by_tables(&real))
            }
            location => location,
        }
    }

    /// Determines where `directory` is stored, without accessing it. This function uses only the mount table
    /// and `/etc/fstab`. It considers each mount point that contains `directory` or lies inside it.
    fn by_tables(&self, directory: &Path) -> Location {
        let expected = self.fstab.iter().map(|entry| entry.point.as_path()).chain(self.mounts.points());
        let unmounted = expected
            .filter(|point| directory.starts_with(point) || point.starts_with(directory))
            .filter(|point| self.mounts.at(point).is_none());
        let mounted = self.mounts.with_files_of(directory).map(|mount| self.of_mount(mount));
        mounted.chain(unmounted.map(|_| Location::Unknown)).max().unwrap_or(Location::Unknown)
    }

    fn missing_mount_of(&self, directory: &Path) -> Option<PathBuf> {
        let mut points = self.fstab.iter().filter(|entry| entry.is_mounted_at_boot).map(|entry| &entry.point);
        // The table also has the points that are mounted on demand. Only a point that it lacks is accessed.
        let is_listed = |point: &Path| self.mounts.points().any(|listed| listed == point);
        let is_there =
            |point: &Path| is_listed(point) || point.canonicalize().is_ok_and(|real| is_listed(&real));
        points.find(|point| directory.starts_with(point) && !is_there(point)).cloned()
    }

    fn of_mount(&self, mount: &Mount) -> Location {
        let point = mount.point.as_str();
        let is_permanent = self
            .fstab
            .iter()
            .any(|entry| entry.is_mounted_at_boot && !entry.needs_network && entry.point == Path::new(point));
        if !mount.is_local_disk() || mount.source.starts_with("/dev/drbd") {
            Location::Shared
        } else if point == "/" || (is_permanent && SYSTEM_MOUNT_POINTS.contains(&point)) {
            Location::Local
        } else {
            Location::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disks() -> Disks {
        let mounts = b"\
21 1 8:1 / / rw - ext4 /dev/sda1 rw
22 21 8:2 / /usr rw - ext4 /dev/sda2 rw
23 21 8:3 / /home rw - xfs /dev/mapper/san-home rw
24 21 8:4 / /srv/san rw - xfs /dev/mapper/san-data rw
25 21 147:0 / /srv/drbd rw - ext4 /dev/drbd0 rw
26 21 0:40 / /srv/ceph rw - ceph :/ rw
27 21 0:41 / /net rw - autofs auto.net rw
";
        let fstab = "\
#/dev/sda9 /var ext4 defaults
/dev/sda2 /usr ext4 defaults
/dev/san/home /home xfs rw,noauto
/dev/drbd1 /srv/standby ext4 noauto
server:/ /net nfs x-systemd.automount
server:/ /mnt/not\\040now nfs defaults
";
        Disks { mounts: Mounts::parse(mounts), fstab: parse_fstab(fstab) }
    }

    #[test]
    fn only_the_disks_of_the_system_are_certainly_local() {
        for (expected, directories) in [
            (Location::Local, &["/var/lib/samba/printers", "/usr/share", "/srv/scratch"][..]),
            (Location::Unknown, &["/home/ann", "/srv/san", "/mnt/not now/data", "/mnt", "/net/data"][..]),
            (Location::Shared, &["/srv/drbd/data", "/srv/ceph", "/srv"][..]),
        ] {
            for directory in directories {
                assert_eq!(disks().by_tables(Path::new(directory)), expected, "{directory}");
            }
        }
    }

    #[test]
    fn a_mount_is_missing_only_if_the_boot_should_have_made_it() {
        for (directory, expected) in
            [("/mnt/not now/data", Some("/mnt/not now")), ("/srv/standby/data", None), ("/net/data", None)]
        {
            assert_eq!(disks().missing_mount_of(Path::new(directory)), expected.map(PathBuf::from));
        }
    }

    #[test]
    fn the_mount_point_on_a_standby_is_not_local() {
        let point = tempfile::tempdir_in("/tmp").unwrap();
        assert_eq!(disks().of_share_root(point.path()), Location::Unknown);
        assert_eq!(disks().of_share_root(&point.path().join("missing")), Location::Unknown);
        fs::write(point.path().join("file"), "").unwrap();
        assert_eq!(disks().of_share_root(point.path()), Location::Local);
    }
}
