//! One entry of `[storage] volumes`.

use std::path::Path;

use samba::config::ShareSection;
use serde::{Deserialize, Serialize};

/// The file systems whose journal makes a mount after a crash safe.
const FILE_SYSTEMS: [&str; 2] = ["ext4", "xfs"];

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

    pub(crate) fn problem(&self) -> Option<String> {
        let (mount, device) = (Path::new(&self.mount), &self.device);
        let why = match () {
            () if mount.is_relative() || mount.parent().is_none() => "mount must be an absolute path below /",
            () if !device.starts_with("/dev/") => "device must begin with /dev/",
            () if !FILE_SYSTEMS.contains(&&*self.file_system) => "file_system must be ext4 or xfs",
            () => return None,
        };
        Some(format!("[storage] volumes: {why}, in the entry for {mount:?}"))
    }
}
