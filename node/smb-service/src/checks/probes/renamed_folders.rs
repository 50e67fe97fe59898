//! Finds the open files whose folder has been renamed.
//!
//! Samba lets another client, or any local program, rename a folder in which a file is open. Its records and
//! the client both keep the old path, and a reclaim with a lease then fails. The kernel knows the present
//! path of each descriptor, and tells it without asking the storage.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use health::{Check, Found, Reading, Topic};
use samba::OpenImage;
use shim_protocol::proc_stat::ProcStat;
use statedb::{OpenDescription, ShareName};
use tokio_util::sync::CancellationToken;

use crate::lifecycle::incarnation::Incarnation;
use crate::lifecycle::registrar::Registrar;

/// After a search, its result is kept this many times as long as it took, up to [`KEPT_MAX`]. That limits the
/// searches to 0.25 % of a core.
const KEPT_FACTOR: u32 = 400;
const KEPT_MAX: Duration = Duration::from_mins(2);

/// The maximum number of opens in a report.
const REPORTED_MAX: usize = 10_000;

/// With these modules or wide links, the kernel's path of a file differs from Samba's without any rename.
const TRANSLATING_MODULES: [&str; 4] = ["catia", "cap", "media_harmony", "unityed_media"];

pub(super) fn start(registrar: &Arc<Registrar>, stop: &CancellationToken) {
    let (observations, registrar) = (&registrar.context.observations, Arc::clone(registrar));
    let (mut found, mut due_at) = (Found::default(), Instant::now());
    observations.repeat(Check::RenamedFolders, stop, move || {
        let began_at = Instant::now();
        if began_at >= due_at {
            found = registrar.running().map(|smbd| search(&smbd)).unwrap_or_default();
            due_at = began_at + (began_at.elapsed() * KEPT_FACTOR).min(KEPT_MAX);
        }
        found.clone()
    });
}

fn search(smbd: &Incarnation) -> Found {
    let config = smbd.opens.smbd.shares.config();
    let is_translated = |share: &ShareName| {
        config.section_of(share).is_some_and(|section| {
            TRANSLATING_MODULES.iter().any(|module| section.has_module(module))
                || section.options.lines().any(|line| line.eq_ignore_ascii_case("wide links = yes"))
        })
    };
    let (mut found, mut findings) = (Vec::new(), Vec::new());
    for process in smbd.gate.processes() {
        let ids = smbd.opens.index().of_process(process);
        let in_folder = |id| {
            let index = smbd.opens.index();
            index.get(id).map(|open| &open.description).filter(|open| open.path.contains('/')).cloned()
        };
        let opens = Vec::from_iter(ids.into_iter().filter_map(in_folder));
        if opens.is_empty() {
            continue;
        }
        let Ok(descriptors) = Descriptors::of(process) else {
            // A process that exits hides its descriptors too.
            if matches!(ProcStat::of(process.into()), Ok(Some(stat)) if !stat.is_exiting && !stat.has_ended) {
                let text =
                    "it cannot see which files smbd has open: give its sidecar the capability SYS_PTRACE";
                findings = vec![Topic::Untried.finding(text)];
            }
            continue;
        };
        // All opens of a client in one share have the same root.
        let mut roots = BTreeMap::new();
        for open in &opens {
            let root = roots
                .entry(&open.share)
                .or_insert_with(|| if is_translated(&open.share) { None } else { root_of(open) });
            if root.as_ref().is_some_and(|root| descriptors.has_moved(root, &open.path, open.file.inode)) {
                found.push(open.durable_file_id.0);
            }
        }
    }
    found.truncate(REPORTED_MAX);
    Found { findings, ..Reading::InRenamedFolders(found).into() }
}

fn root_of(open: &OpenDescription) -> Option<String> {
    Some(OpenImage::decode(&open.image).ok()?.cookie().service_path.clone())
}

/// The descriptors of one process, by the last component of their paths. All names are in lower case, because
/// Samba would find a folder whose name has only changed its case.
struct Descriptors(HashMap<String, Vec<Descriptor>>);

struct Descriptor {
    path: String,
    /// Its proc_pid_fdinfo(5).
    info: PathBuf,
}

impl Descriptors {
    /// Fails only if the kernel refuses to show them.
    fn of(process: u32) -> io::Result<Self> {
        let mut all = HashMap::<_, Vec<_>>::new();
        for entry in unless_gone(fs::read_dir(format!("/proc/{process}/fd")))?.into_iter().flatten().flatten()
        {
            let Some(path) = unless_gone(fs::read_link(entry.path()))? else { continue };
            let path = path.to_string_lossy().to_lowercase();
            let info = PathBuf::from(format!("/proc/{process}/fdinfo")).join(entry.file_name());
            all.entry(last_component(&path).to_owned()).or_default().push(Descriptor { path, info });
        }
        Ok(Self(all))
    }

    /// Whether the file that was opened at `path` below `root` is now in another folder of that share.
    fn has_moved(&self, root: &str, path: &str, inode: u64) -> bool {
        let root = format!("{}/", root.trim_end_matches('/')).to_lowercase();
        let expected = format!("{root}{}", path.to_lowercase());
        let same_name = self.0.get(last_component(&expected)).map_or(&[][..], Vec::as_slice);
        // The paths of a process in a chroot have a prefix.
        !same_name.iter().any(|descriptor| descriptor.path.ends_with(&expected))
            && same_name.iter().any(|descriptor| descriptor.path.contains(&root) && descriptor.may_be(inode))
    }
}

impl Descriptor {
    /// Linux before 5.14 does not show the inode.
    fn may_be(&self, inode: u64) -> bool {
        let Ok(info) = fs::read_to_string(&self.info) else { return false };
        let shown = info.lines().find_map(|line| line.strip_prefix("ino:")?.trim().parse::<u64>().ok());
        shown.is_none_or(|shown| shown == inode)
    }
}

fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(error),
        result => Ok(result.ok()),
    }
}

fn last_component(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

#[test]
fn a_file_has_moved_while_any_folder_above_it_has_another_path() {
    use std::os::unix::fs::MetadataExt;

    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    fs::create_dir_all(root.join("a/b")).unwrap();
    fs::create_dir(root.join("x")).unwrap();
    let file = fs::File::create(root.join("a/b/file")).unwrap();
    let inode = file.metadata().unwrap().ino();
    let has_moved =
        || Descriptors::of(std::process::id()).unwrap().has_moved(root.to_str().unwrap(), "a/b/file", inode);
    assert!(!has_moved());
    for (from, to, expected) in [("a/b", "a/c", true), ("a", "x/a", true), ("a", "A", false)] {
        fs::rename(root.join(from), root.join(to)).unwrap();
        assert_eq!(has_moved(), expected, "{from} to {to}");
        fs::rename(root.join(to), root.join(from)).unwrap();
        assert!(!has_moved());
    }
}
