//! Decides, from what the kernel reports, whether a process belongs to `smbd`.
//!
//! Only root and this sidecar's user can enter the directory of the socket, so a process that connects runs
//! as one of these users. This module also checks that the process belongs to `smbd`, because accepted
//! processes are killed when the service lease expires.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use frame::proc_stat::ProcStat;
use samba::config::DATABASES_OF_OPENS;
use samba::running::{self, RunningSmbd};

/// The largest number of forks between `smbd` and one of its processes. `smbd` forks once for a client.
const GENERATIONS_MAX: usize = 8;

/// Whether processes of a user can belong to `smbd`: the user is root, or the sidecar's own user.
pub(crate) fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == nix::unistd::geteuid().as_raw()
}

/// Whether the `smb.conf` of the `smbd` with this main process is a different file from `ours`. May block on
/// the storage.
pub(crate) fn has_other_smb_conf(main_process: u32, theirs: &Path, ours: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    // That smbd may run in another container, so the path is first resolved under its root.
    let theirs = id(Path::new(&format!("/proc/{main_process}/root{}", theirs.display()))).or(id(theirs));
    theirs.is_some() && theirs != id(ours)
}

/// A database of opens that a process has open, and that is local although the nodes share their opens, or
/// the other way round. Samba decides that once, so `smb.conf` may say otherwise by now. `None` also if
/// the kernel does not show the descriptors.
pub(crate) fn wrongly_clustered_database(pid: u32, shares_opens: bool) -> Option<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).find(|file| {
        // The name of a clustered database ends with a dot and the node's number.
        let name = if shares_opens { file.file_name() } else { file.file_stem() };
        DATABASES_OF_OPENS
            .contains(&name.unwrap_or_default().to_string_lossy().trim_end_matches(" (deleted)"))
    })
}

/// Whether this node's PID file names a running `smbd` other than `main_process`. A restarted `smbd` writes
/// the PID file before it connects.
pub(crate) fn is_second_smbd(main_process: u32, pid_directory: &Path) -> bool {
    let first = running::pid_in(pid_directory).filter(|pid| *pid != main_process);
    first.is_some_and(|pid| matches!(RunningSmbd::of(pid), Ok(Some(_))))
}

/// Whether a process is `ancestor` or descends from it. A process that has exited has no ancestors.
pub(crate) fn descends_from(pid: u32, ancestor: u32) -> bool {
    let parent = |pid: &u32| ProcStat::of((*pid).into()).ok().flatten().map(|stat| stat.parent);
    std::iter::successors(Some(pid), parent).take(GENERATIONS_MAX).any(|pid| pid == ancestor)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn an_open_database_shows_whether_a_process_is_clustered() {
        let dir = tempfile::tempdir().unwrap();
        for (name, wrong_if_shared, wrong_if_separate) in
            [("brlock.tdb", true, false), ("brlock.tdb.12", false, true), ("secrets.tdb.1", false, false)]
        {
            let file = fs::File::create(dir.path().join(name)).unwrap();
            let mut child = Command::new("sleep").arg("60").stdin(file).spawn().unwrap();
            fs::remove_file(dir.path().join(name)).unwrap();
            let is_wrong = |shares_opens| {
                wrongly_clustered_database(child.id(), shares_opens).is_some_and(|it| it.starts_with(&dir))
            };
            let found = (is_wrong(true), is_wrong(false));
            child.kill().unwrap();
            child.wait().unwrap();
            assert_eq!(found, (wrong_if_shared, wrong_if_separate), "{name}");
        }
    }

    #[test]
    fn a_process_descends_from_itself_and_from_those_before_it() {
        let this = std::process::id();
        assert!(descends_from(this, this) && descends_from(this, std::os::unix::process::parent_id()));
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        assert!(descends_from(child.id(), this) && !descends_from(this, child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!descends_from(child.id(), this), "it has ended");
    }
}
