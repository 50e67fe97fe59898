//! Decides, from what the kernel reports, whether a process belongs to `smbd`.
//!
//! The check matters because every accepted process is killed when the service lease expires. The permissions
//! of the socket's directory are not enough: they admit any process of root or of the sidecar's user.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use samba::running::{self, RunningSmbd};
use shim_protocol::proc_stat::ProcStat;

use crate::installation::topology::Topology;

/// The maximum number of processes examined when following a chain of parents up to the main `smbd` process.
/// The process that serves a client is a direct child of the main process.
const GENERATIONS_MAX: usize = 8;

/// Whether processes of a user can belong to `smbd`: the user is root, or the sidecar's own user.
pub(crate) fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == nix::unistd::geteuid().as_raw()
}

/// Whether `theirs`, the `smb.conf` that `main_process` uses, is a different file from `ours`. This may block
/// on the storage.
pub(crate) fn has_other_smb_conf(main_process: u32, theirs: &Path, ours: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    // Resolve the path under the process's root directory first, because smbd may run in another container.
    let theirs = id(Path::new(&format!("/proc/{main_process}/root{}", theirs.display()))).or(id(theirs));
    theirs.is_some() && theirs != id(ours)
}

/// Returns the path of a database that the process `pid` has opened in the wrong mode (local or clustered)
/// for `topology`. The open descriptors are examined because the current `smb.conf` proves nothing: Samba
/// chooses the mode once, when it opens the database. Returns `None` if there is no such database, or if the
/// process's descriptors cannot be read.
pub(crate) fn wrongly_clustered_database(pid: u32, topology: &Topology) -> Option<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let mut files = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    files.find(|file| topology.is_foreign_database(file))
}

/// Returns whether this node's PID file names a running `smbd` other than `main_process`. A restarted `smbd`
/// is not mistaken for a second one, because it writes the PID file before it connects to the sidecar.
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
            let is_wrong = |topology: &Topology| {
                wrongly_clustered_database(child.id(), topology).is_some_and(|file| file.starts_with(&dir))
            };
            let found = (
                is_wrong(&Topology::SharedOpens { socket: PathBuf::new() }),
                is_wrong(&Topology::PrivateOpens { lock_directory: PathBuf::new() }),
            );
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
