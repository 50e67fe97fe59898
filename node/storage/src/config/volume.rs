//! One entry of `[storage] volumes`.

use std::path::{Component, Path};

use samba::config::ShareSection;
use serde::{Deserialize, Serialize};

/// The file systems whose journal makes a mount after a crash safe.
const FILE_SYSTEMS: [&str; 2] = ["ext4", "xfs"];

/// With these, a power cut can lose synced writes.
const UNSAFE_OPTIONS: [&str; 4] = ["nobarrier", "barrier=0", "noload", "norecovery"];

/// Holdfast moves the files in a mount point aside, and write-protects it.
const SYSTEM_DIRECTORIES: [&str; 14] = [
    "/bin", "/boot", "/dev", "/etc", "/lib", "/proc", "/root", "/run", "/sbin", "/sys", "/tmp", "/usr",
    "/var", "/var/lib",
];

/// A file system that Holdfast mounts on one file server at a time.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeConfig {
    /// The mount point.
    pub mount: String,
    /// The block device, by a name that is the same on both file servers.
    pub device: String,
    /// The UUID of the file system. No other one is mounted.
    pub uuid: String,
    /// The type of the file system.
    pub file_system: String,
    /// The options for `mount`.
    #[serde(default = "default_options")]
    pub options: String,
}

fn default_options() -> String {
    "defaults".to_owned()
}

impl VolumeConfig {
    /// Whether the root of `share` is on this volume.
    #[must_use]
    pub fn has(&self, share: &ShareSection) -> bool {
        let root = share.fixed_directory().filter(|_| !share.bypasses_kernel());
        root.is_some_and(|root| Path::new(root.as_str()).starts_with(&self.mount))
    }

    /// The mount point, and all else that has to be the same on both file servers.
    pub(crate) fn to_compare(&self) -> (&str, String) {
        let Self { mount, device, uuid, file_system, options } = self;
        (mount, format!("{device}, {file_system}, UUID {uuid}, options {options}"))
    }

    /// `earlier` are the entries before this one.
    pub(crate) fn problem(&self, earlier: &[Self]) -> Option<String> {
        let (mount, device) = (Path::new(&self.mount), Path::new(&self.device));
        let has_option = |names: &[&str]| self.options.split(',').any(|option| names.contains(&option));
        let why = match () {
            () if mount.is_relative() || mount.parent().is_none() => "mount must be an absolute path below /",
            () if mount.components().any(|it| it == Component::ParentDir) => "mount must not contain ..",
            () if SYSTEM_DIRECTORIES.iter().any(|it| mount == Path::new(it)) => {
                "mount must not be a directory of the system"
            }
            () if !device.starts_with("/dev") || device == Path::new("/dev") => "device must be below /dev",
            () if self.uuid.is_empty() => "uuid must be the one that `blkid` prints",
            () if !FILE_SYSTEMS.contains(&&*self.file_system) => "file_system must be ext4 or xfs",
            () if has_option(&UNSAFE_OPTIONS) => "options must not switch the journal or its barriers off",
            () if earlier.iter().any(|it| it.device == self.device || it.uuid == self.uuid) => {
                "a file system may be listed only once"
            }
            () if earlier.iter().any(|it| Path::new(&it.mount).starts_with(mount)) => {
                "it would hide an earlier entry; list the outer mount point first"
            }
            () => return None,
        };
        Some(format!("[storage] volumes: {why}, in the entry for {mount:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(mount: &str, number: u8, options: &str) -> VolumeConfig {
        VolumeConfig {
            mount: mount.to_owned(),
            device: format!("/dev/drbd{number}"),
            uuid: format!("uuid-{number}"),
            file_system: "ext4".to_owned(),
            options: options.to_owned(),
        }
    }

    #[test]
    fn a_mistyped_option_differs_from_the_other_servers() {
        let right = volume("/srv/data", 0, "rw,noatime");
        assert_eq!(right.to_compare(), right.clone().to_compare());
        assert_ne!(right.to_compare(), volume("/srv/data", 0, "rw,noatim").to_compare());
    }

    #[test]
    fn an_entry_that_would_harm_the_machine_or_the_data_is_refused() {
        let earlier = [volume("/srv/data", 0, "defaults")];
        assert_eq!(volume("/srv/data/inner/", 1, "rw,noatime").problem(&earlier), None);
        for (entry, expected) in [
            (volume("/tmp/..", 1, "rw"), "contain .."),
            (volume("/etc/", 1, "rw"), "of the system"),
            (volume("/srv", 1, "rw"), "would hide"),
            (volume("/srv/data", 1, "rw"), "would hide"),
            (volume("/srv/other", 0, "rw"), "only once"),
            (volume("/srv/other", 1, "rw,nobarrier"), "barriers"),
            (VolumeConfig { device: "/dev/".to_owned(), ..volume("/srv/other", 1, "rw") }, "below /dev"),
        ] {
            let problem = entry.problem(&earlier).unwrap_or_default();
            assert!(problem.contains(expected), "{entry:?}: {problem}");
        }
    }
}
