//! The identity of each share's storage: the device and the inode of its root, which are part of Samba's file
//! ids. A handle is reclaimed only if its file has the same id on the next node.
//!
//! If a VFS module generates the file ids, only `smbd` knows the device, and reports it when a client enters
//! the share. Otherwise this probe examines the root, so that a mismatch is found before any client connects.
//!
//! Storage that moves is mounted on one node at a time. So each node persists the last values that it saw. A
//! node that never had the storage reports nothing.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use proto::pb::ops::v1::Cost;
use samba::config::ShareSection;
use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::smbd::context::Context;
use crate::smbd::shares::Shares;
use crate::support::health_warning::Kind;
use crate::support::survey::Found;

const DEVICE: Kind = Kind {
    what: "the device number of share",
    advice: "a failover would lose all its handles: give the storage one device number on all file servers (`stat -c %d`), or add Samba's module fileid. A node without the storage reports what it saw last",
    cost: Cost::Protection,
    is_complete: false,
};
const INODE: Kind = Kind {
    what: "the inode of the root of share",
    advice: "the nodes do not have the same directory: mount the same storage, and leave the path empty while the storage is elsewhere",
    ..DEVICE
};

/// The file in the data directory that stores the last device and inode of each share.
const FILE: &str = "shares.json";

/// What is known of the root of a share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Seen {
    /// A checksum of the share's options. With other options, the share may have other file ids.
    options: u32,
    device: Option<u64>,
    inode: Option<u64>,
}

/// What is at the path of a share now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Root {
    /// The path does not exist, or this process cannot see it.
    Missing,
    /// An empty directory on which nothing is mounted.
    Unmounted,
    Mounted {
        device: u64,
        inode: u64,
    },
}

/// The probe of the shares' storage.
pub(super) struct Storage {
    file: PathBuf,
    shares: Arc<Shares>,
    context: Context,
    /// The last values of each share, by its name. `None` until the file is read.
    seen: Option<BTreeMap<String, Seen>>,
}

impl Storage {
    pub(super) fn new(data_dir: &Path, shares: Arc<Shares>, context: Context) -> Self {
        Self { file: data_dir.join(FILE), shares, context, seen: None }
    }

    pub(super) fn probe(&mut self) -> Found {
        let stored = || serde_json::from_slice(&fs::read(&self.file).ok()?).ok();
        let before: BTreeMap<String, Seen> = self.seen.take().or_else(stored).unwrap_or_default();
        let (config, entered) = (self.shares.config(), self.context.entered_devices.take());
        // smbd may have other mounts than this process.
        let of_smbd = self.context.lease.main_process().map(|pid| PathBuf::from(format!("/proc/{pid}/root")));
        let top = of_smbd.filter(|top| top.is_dir()).unwrap_or_else(|| "/".into());
        let is_wanted =
            |share: &&ShareSection| share.has_fixed_path() && !self.shares.is_named_unprotected(&share.name);
        let seen = config.shares.iter().filter(is_wanted).map(|share| {
            let options = crc32fast::hash(share.options.as_bytes());
            let known = before.get(share.name.as_str()).filter(|known| known.options == options);
            let known = known.cloned().unwrap_or(Seen { options, ..Seen::default() });
            let entered = entered.get(&share.name).copied();
            let root = match share.maps_file_ids && entered.is_none() {
                true => Root::Missing,
                false => Root::at(&top.join(share.path.strip_prefix("/").unwrap_or(&share.path)), &known),
            };
            (share.name.to_string(), known.after(root, entered, share.maps_file_ids))
        });
        let seen: BTreeMap<_, _> = seen.collect();
        let values = |value: fn(&Seen) -> Option<u64>| {
            seen.iter().filter_map(move |(share, it)| Some((share, value(it)?)))
        };
        let facts = vec![DEVICE.facts(values(|seen| seen.device)), INODE.facts(values(|seen| seen.inode))];
        if seen != before {
            self.store(&seen);
        }
        self.seen = Some(seen);
        Found { findings: Vec::new(), facts }
    }

    /// Saves the values without an fsync. A lost or damaged file is treated as if nothing had been seen yet.
    fn store(&self, seen: &BTreeMap<String, Seen>) {
        let text = serde_json::to_vec(seen).expect("numbers and names can be encoded");
        if let Err(error) = fs::write(&self.file, text) {
            debug!(path = %self.file.display(), %error, "cannot store the device numbers of the shares");
        }
    }
}

impl Seen {
    /// Updates the values from the share's `root`, and from `entered`, the device of a recent tree connect.
    fn after(self, root: Root, entered: Option<u64>, maps_file_ids: bool) -> Self {
        match root {
            Root::Unmounted => self,
            Root::Mounted { device, inode } if !maps_file_ids => {
                Self { device: Some(device), inode: Some(inode), ..self }
            }
            Root::Mounted { .. } | Root::Missing => Self { device: entered.or(self.device), ..self },
        }
    }
}

impl Root {
    fn at(path: &Path, known: &Seen) -> Self {
        let Ok(found) = fs::metadata(path) else { return Self::Missing };
        let (device, inode) = (found.dev(), found.ino());
        // A known root is not listed, because an open directory would block an unmount of the storage.
        let is_known = known.inode == Some(inode) && known.device == Some(device);
        let is_mount_point = || fs::metadata(path.join("..")).is_ok_and(|parent| parent.dev() != device);
        let has_entries = || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
        if is_known || is_mount_point() || has_entries() {
            Self::Mounted { device, inode }
        } else {
            Self::Unmounted
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_that_is_elsewhere_is_reported_as_it_was_seen_last() {
        let seen = |device, inode| Seen { options: 0, device, inode };
        let (mounted, earlier) = (Root::Mounted { device: 8, inode: 2 }, || seen(Some(7), Some(2)));
        for (before, root, entered, maps_file_ids, expected) in [
            (seen(None, None), Root::Unmounted, Some(1), false, seen(None, None)),
            (earlier(), Root::Unmounted, Some(1), false, earlier()),
            (earlier(), Root::Missing, None, false, earlier()),
            (earlier(), mounted, None, false, seen(Some(8), Some(2))),
            (seen(None, None), Root::Missing, Some(9), false, seen(Some(9), None)),
            (seen(None, None), mounted, None, true, seen(None, None)),
            (seen(None, None), mounted, Some(9), true, seen(Some(9), None)),
        ] {
            assert_eq!(before.after(root, entered, maps_file_ids), expected, "{root:?}, {entered:?}");
        }
    }

    #[test]
    fn an_empty_directory_is_not_taken_for_the_storage() {
        let directory = tempfile::tempdir().expect("a directory");
        let root = |path: &Path| Root::at(path, &Seen::default());
        assert_eq!(root(&directory.path().join("none")), Root::Missing);
        assert_eq!(root(directory.path()), Root::Unmounted);
        fs::write(directory.path().join("file"), "").expect("a file");
        assert!(matches!(root(directory.path()), Root::Mounted { .. }));
    }
}
