//! What can be known about a file server before its Samba runs with Holdfast.
//!
//! Only `smbd` knows a share's file ids for certain. This module predicts them where that is safe, and
//! otherwise lists them as unchecked, because a wrong prediction would refuse a healthy server.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use health::{Kind, Topic};
use proto::pb::ops::v1::Facts;
use samba::CommandError;
use samba::config::{ConfigError, Problem, ShareSection};
use shim_protocol::DEVICE_LINE;
use shim_protocol::mark::{Claim, Mark};
use smb_service::checks::probes;
use smb_service::checks::rehearsal::ROOT;
use smb_service::config::SambaConfig;
use storage::config::{Recognised, RootsInUse, recognise};
use support::mounts::Mounts;

const ID_SOURCE: Kind = Kind {
    what: "the source of the file ids of share",
    advice: "give it the same \"vfs objects\" on all file servers",
    ..ROOT
};

const PASSDB: Kind = Kind {
    topic: Topic::Identity,
    what: "the user database",
    advice: "give all file servers the same \"passdb backend\"",
    is_of_shares: false,
    is_complete: false,
};

/// The storage may hang. This is half of the time for which a joining machine waits for a response.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The result of inspecting this machine's Samba and the roots of its protected shares.
#[derive(Debug, Default)]
pub struct Inspection {
    /// The values that must be equal on all file servers.
    pub facts: Vec<Facts>,
    /// What could not be determined, and why.
    pub unchecked: Vec<String>,
    /// Whether `smb.conf` is wrong, and not just out of reach for now. `unchecked` then has the error.
    pub is_invalid: bool,
    /// The shares whose file ids change with each mount, with the remedies.
    pub unstable_file_ids: Vec<String>,
    /// The shares that would lose updates with all nodes active, with the remedy.
    pub incoherent_caches: Vec<String>,
    /// The shares that a new cluster would not serve because of their marks, with the remedy.
    pub marked: Vec<String>,
    /// The problems of shares that the setup's lines for `smb.conf` do not address.
    pub share_problems: Vec<Problem>,
    /// Whether a move from CTDB is ahead, during whose outage the shares can still be changed.
    pub leaves_ctdb: bool,
    /// Whether Samba reads options from its registry, which a join replaces with that of the cluster.
    pub shares_registry: bool,
}

impl Inspection {
    /// Inspects this machine. Blocks for at most ten seconds.
    #[must_use]
    pub fn of(samba: &SambaConfig) -> Self {
        let (sender, result) = mpsc::channel();
        let copy = samba.clone();
        thread::spawn(move || drop(sender.send(Self::read(&copy))));
        let (why, is_invalid) = match result.recv_timeout(TIMEOUT) {
            Ok(Ok(inspection)) => return inspection,
            Ok(Err(error)) => (format!("{error:#}"), is_invalid(&error) && samba.smb_conf.exists()),
            Err(_) => (format!("testparm or the storage has not answered within {TIMEOUT:?}"), false),
        };
        Self { unchecked: vec![format!("smb.conf and all file ids: {why}")], is_invalid, ..Self::default() }
    }

    fn read(samba: &SambaConfig) -> anyhow::Result<Self> {
        let conf = samba::config::SambaConfig::read(&samba.testparm, &samba.smb_conf)?
            .with_defaults_of(&samba.smbd)?;
        let unprotected = samba.unprotected();
        let mut shares = conf.shares.clone();
        shares.retain(|share| share.needs_protection(&unprotected));
        let mounts = Mounts::read()?;
        let mut unchecked = Vec::new();
        let mut facts = probes::before_start(samba, &conf, &Vec::from_iter(&shares), &mut unchecked);
        facts.extend(file_ids(&conf, &shares, &mounts, &mut unchecked));
        let on_storage = recognise(&shares, &RootsInUse::new(), &mounts);
        let marked = shares.iter().filter_map(|share| foreign_mark(share, &mounts)).collect();
        let problems = shares.into_iter().flat_map(|share| share.problems);
        let has_clusterd = samba.clusterd.is_some();
        facts.extend(has_clusterd.then(|| PASSDB.facts([("in smb.conf", conf.passdb.name_in_cluster())])));
        Ok(Self {
            facts,
            unchecked,
            is_invalid: false,
            marked,
            unstable_file_ids: on_storage.iter().filter_map(Recognised::unstable_file_ids).collect(),
            incoherent_caches: on_storage.iter().filter_map(Recognised::incoherent_caches).collect(),
            share_problems: problems
                .filter(|problem| !matches!(problem, Problem::WrongOption { .. }))
                .collect(),
            leaves_ctdb: has_clusterd
                && conf.clustering.is_some()
                && samba.clustering_problem(&conf).is_some(),
            shares_registry: has_clusterd && conf.global("registry shares").eq_ignore_ascii_case("yes"),
        })
    }
}

/// Describes the mark that would keep a new cluster out of a share, if there is one.
fn foreign_mark(share: &ShareSection, mounts: &Mounts) -> Option<String> {
    let is_read_only = mounts.lasting_of(&share.path).is_some_and(|mount| mount.is_read_only);
    if !share.has_fixed_path() || share.bypasses_kernel() || is_read_only {
        return None;
    }
    let found = super::snapshot::mark_of(&share.path)?;
    let new = Mark { cluster: 0, generation: (0, 0), inode: fs::metadata(&share.path).ok()?.ino() };
    match new.claim(&found, &share.replaced_marks) {
        Claim::OtherCluster(found) => Some(smb_service::other_cluster(&share.name, found)),
        _ => None,
    }
}

/// Whether an error is in `smb.conf` itself. A clustered registry cannot be read until `clusterd` runs.
fn is_invalid(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(ConfigError::Testparm(CommandError::Failed { stderr, .. })) => {
            stderr.contains("Error loading services") && !stderr.contains("registry")
        }
        Some(ConfigError::Testparm(_)) | None => false,
        Some(ConfigError::Wrong { .. } | ConfigError::PartlyClustered { .. }) => true,
    }
}

/// What Samba combines with the inode number to identify a file.
#[derive(Clone, Copy)]
enum IdSource {
    Device,
    MountSource,
}

impl IdSource {
    /// Returns `None` if a VFS module makes the ids in a way that is not predicted here.
    fn of(share: &ShareSection, has_fileid_options: bool) -> Option<Self> {
        let modules = Vec::from_iter(share.file_id_modules());
        match modules[..] {
            [] => Some(Self::Device),
            ["fileid"] if !has_fileid_options => Some(Self::MountSource),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Device => "the device number",
            Self::MountSource => "the module fileid",
        }
    }
}

fn file_ids(
    conf: &samba::config::SambaConfig,
    shares: &[ShareSection],
    mounts: &Mounts,
    unchecked: &mut Vec<String>,
) -> [Facts; 2] {
    let mut lines = conf.printed.lines().map(|line| line.replace(char::is_whitespace, "").to_lowercase());
    let has_fileid_options =
        lines.any(|line| line.starts_with("fileid:") && line != "fileid:algorithm=fsname");
    let has_chroot = !matches!(conf.global("root directory").as_str(), "" | "/");
    let mut sources = Vec::new();
    let mut roots = Vec::new();
    let mut by_reason = BTreeMap::<String, Vec<&str>>::new();
    for share in shares {
        let name = share.name.as_str();
        let source = IdSource::of(share, has_fileid_options);
        sources.extend(source.map(|source| (name, source.name())));
        let root = match (source, share.fixed_directory()) {
            (None, _) => Err("a VFS module makes them".to_owned()),
            (_, None) => Err("the path depends on the client".to_owned()),
            _ if share.has_preexec || has_chroot => Err("smbd may see another directory".to_owned()),
            (Some(source), Some(directory)) => describe_root(Path::new(directory.as_str()), source, mounts),
        };
        match root {
            Ok(root) => {
                roots.push((name, root));
                if !share.has_fixed_path() {
                    let why = "only the directory above the first variable is compared";
                    by_reason.entry(why.to_owned()).or_default().push(name);
                }
            }
            Err(why) => by_reason.entry(why).or_default().push(name),
        }
    }
    for (why, names) in by_reason {
        unchecked.push(format!("the file ids of share {}: {why}", names.join(", ")));
    }
    let advice = format!("{}; if only device numbers differ, add Samba's module fileid", ROOT.advice);
    [ID_SOURCE.facts(sources), Facts { advice, ..ROOT.facts(roots) }]
}

/// Describes what determines the file id of a directory, or says why other machines cannot compare that.
fn describe_root(directory: &Path, source: IdSource, mounts: &Mounts) -> Result<String, String> {
    let unreadable = |error: std::io::Error| format!("the storage may not be mounted ({error})");
    let path = directory.canonicalize().map_err(unreadable)?;
    let metadata = fs::metadata(&path).map_err(unreadable)?;
    let mount = mounts.lasting_of(&path).filter(|mount| mount.file_system != "autofs");
    let mount = mount.ok_or("the storage is mounted on demand")?;
    let device = match source {
        IdSource::Device => format!("{DEVICE_LINE} {}", metadata.dev()),
        IdSource::MountSource => {
            // The module takes the first mount of the device.
            let first = mounts.of_type(&mount.file_system).find(|other| other.device == mount.device);
            format!("mount source {}", first.unwrap_or(mount).source)
        }
    };
    match mount.point.as_str() {
        "/" => Err("the directory is on the system's disk, as on a standby".to_owned()),
        point if mount.is_local_disk() => {
            Err(format!("only one machine at a time can mount {point}, which has the {device}"))
        }
        _ => Ok(format!("path {}\n{device}\ninode {}", path.display(), metadata.ino())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_syntax_error_makes_smb_conf_invalid_and_a_missing_registry_does_not() {
        for (cause, expected) in
            [("Load smb config files", true), ("Failed to initialize the registry", false)]
        {
            let stderr = format!("{cause}\nError loading services.");
            let error = ConfigError::from(CommandError::Failed { command: "testparm".to_owned(), stderr });
            assert_eq!(is_invalid(&error.into()), expected, "{cause}");
        }
    }

    #[test]
    fn file_ids_are_either_predicted_or_listed_as_unchecked() {
        let dir = tempfile::tempdir().unwrap();
        let point = dir.path().canonicalize().unwrap().display().to_string();
        let device = format!("device number {}", fs::metadata(&point).unwrap().dev());
        for (file_system, options, predicted, why_unchecked) in [
            ("gfs2", "", &*device, ""),
            ("ceph", "vfs objects = acl_xattr fileid", "mount source volume", ""),
            ("ceph", "vfs objects = fileid\nfileid:algorithm = fsname", "mount source volume", ""),
            ("ceph", "vfs objects = fileid\nfileid:algorithm = fsid", "", "a VFS module"),
            ("gfs2", "vfs objects = fileid ceph_new", "", "a VFS module"),
            ("gfs2", "vfs objects = glusterfs", "", "a VFS module"),
            ("gfs2", "path = POINT/%U", &*device, "above the first variable"),
            ("gfs2", "path = %H", "", "depends on the client"),
            ("gfs2", "root preexec = mount", "", "another directory"),
            ("gfs2", "path = POINT/missing", "", "may not be mounted"),
            ("gfs2", "path = /", "", "standby"),
            ("autofs", "", "", "on demand"),
            ("xfs", "", "", &*device),
        ] {
            let printed = format!("[global]\n[data]\npath = POINT\n{options}").replace("POINT", &point);
            let conf = samba::config::SambaConfig::parse(printed, Path::new("smb.conf")).unwrap();
            let table = format!("1 0 8:1 / / rw - ext4 a rw\n2 1 0:9 / {point} rw - {file_system} volume rw");
            let mut unchecked = Vec::new();
            let [_, roots] = file_ids(&conf, &conf.shares, &Mounts::parse(table.as_bytes()), &mut unchecked);
            let line = roots.values.get("data").and_then(|root| root.lines().nth(1));
            assert_eq!(line.unwrap_or_default(), predicted, "{file_system} {options}");
            assert_eq!(unchecked.is_empty(), why_unchecked.is_empty(), "{file_system} {options}");
            assert!(unchecked.concat().contains(why_unchecked), "{unchecked:?}");
        }
    }
}
