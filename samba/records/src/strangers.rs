//! Finds every `smbd` on this machine that no sidecar controls, regardless of how it was started.
//!
//! The search does not need a PID file, and also finds an `smbd` that was renamed. A process counts as an
//! `smbd` if it meets two conditions. First, it has loaded Samba's file server library, or its program's name
//! begins with `smbd`. Second, it has opened a database that only the file server uses. Only processes of
//! root and of the sidecar's own user are considered. Otherwise any user could imitate an `smbd` and make the
//! sidecar read a configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use shim_protocol::proc_stat::ProcStat;

use crate::running::maps_of;

/// Samba's file server library. `smbstatus`, `net` and the RPC daemons load it, too.
const SERVER_LIBRARY: &[u8] = b"/libsmbd-base";

/// A process counts as a running `smbd` only if it has both of these databases open. Only `smbd` keeps
/// `smbXsrv_client_global.tdb` open. Once it also has `smbXsrv_open_global.tdb` open, it has finished
/// starting. Until then it serves no clients, and the shim may not have started its thread. Under CTDB, both
/// file names have a numeric suffix.
const SERVER_DATABASES: [&str; 2] = ["smbXsrv_client_global.tdb", "smbXsrv_open_global.tdb"];

/// How many of a process's file descriptors are searched for the databases. `smbd` opens them at startup, so
/// they are among the first.
const DESCRIPTORS_MAX: usize = 256;

/// Identifies a file by its device and inode numbers.
type FileId = (u64, u64);

/// An `smbd` that no sidecar controls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stranger {
    /// Its main process. Under inetd, that is its only process.
    pub pid: u32,
    /// The processes that serve its clients. Their working directories are the roots of shares.
    pub processes: Vec<u32>,
}

impl Stranger {
    /// Translates `path` into a path that the caller can open. `path` is given as this `smbd` sees it, which
    /// may be from inside a container.
    #[must_use]
    pub fn path(&self, path: &Path) -> PathBuf {
        let start = if path.is_absolute() { "root" } else { "cwd" };
        of_process(self.pid, start).join(path.strip_prefix("/").unwrap_or(path))
    }

    /// The path of the `smb.conf` on this `smbd`'s command line. Returns `None` if the process uses the
    /// default path, or has overwritten its arguments.
    #[must_use]
    pub fn smb_conf(&self) -> Option<PathBuf> {
        smb_conf_in(&fs::read(of_process(self.pid, "cmdline")).ok()?).map(|path| self.path(path))
    }
}

/// Searches repeatedly for `smbd`s that no sidecar controls, and caches results between the rounds.
#[derive(Debug, Default)]
pub struct Search {
    /// For each executable that was examined, whether it may be `smbd`.
    programs: BTreeMap<FileId, bool>,
    /// The processes that a sidecar controls. There may be thousands.
    obeying: BTreeSet<u32>,
}

impl Search {
    /// The uncontrolled `smbd`s that are running now. Reads `/proc`, which takes milliseconds.
    pub fn find(&mut self) -> Vec<Stranger> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let all: BTreeSet<u32> =
            entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        self.obeying.retain(|pid| all.contains(pid));
        let mut programs = BTreeMap::new();
        let mut parents = BTreeMap::new();
        for pid in all.difference(&self.obeying) {
            let Ok(program) = fs::metadata(of_process(*pid, "exe")) else { continue };
            let program = (program.dev(), program.ino());
            let known = programs.get(&program).or(self.programs.get(&program)).copied();
            let Some(may_be_smbd) = known.or_else(|| has_server_library(*pid)) else { continue };
            programs.insert(program, may_be_smbd);
            if may_be_smbd && let Ok(Some(stat)) = ProcStat::of((*pid).into()) {
                parents.insert(*pid, stat.parent);
            }
        }
        self.programs = programs;
        let mut families = BTreeMap::<u32, Vec<u32>>::new();
        for (pid, parent) in &parents {
            let has_obeying_parent = self.obeying.contains(parent);
            // A process is reported as uncontrolled if it lacks the shim's thread. But a controlled smbd may
            // also lack that thread while it is starting or exiting. To avoid reporting such an smbd, require
            // that the process has smbd's databases open both before and after we look for the thread.
            let serves = !has_obeying_parent && is_trusted(*pid) && has_server_databases(*pid);
            if has_obeying_parent || has_shim_thread(*pid) {
                self.obeying.insert(*pid);
            } else if serves && has_server_databases(*pid) {
                families
                    .entry(if parents.contains_key(parent) { *parent } else { *pid })
                    .or_default()
                    .push(*pid);
            }
        }
        // Do not report the children of a controlled `smbd`. A child that was forked only to run another
        // program has no shim thread, and would look uncontrolled.
        families.retain(|main, _| !self.obeying.contains(main));
        families.into_iter().map(|(pid, processes)| Stranger { pid, processes }).collect()
    }

    /// Clears the caches, so that the next search examines every process and program again. This is needed
    /// because an `smbd` that was cached as controlled may later be rejected by its sidecar.
    pub fn forget(&mut self) {
        *self = Self::default();
    }
}

fn of_process(pid: u32, name: &str) -> PathBuf {
    format!("/proc/{pid}/{name}").into()
}

/// Whether a process may be an `smbd`, judging by its libraries and its name. Returns `None` if that is
/// unknown, because the process has exited or is still loading its libraries.
fn has_server_library(pid: u32) -> Option<bool> {
    let maps = maps_of(pid).ok()?;
    let has = |name: &[u8]| maps.windows(name.len()).any(|part| part == name);
    let is_named = fs::read_link(of_process(pid, "exe")).ok()?.file_name()?.as_bytes().starts_with(b"smbd");
    let may_be_smbd = is_named || has(SERVER_LIBRARY);
    (may_be_smbd || has(b"/libc.so") || !has(b"/ld-")).then_some(may_be_smbd)
}

fn has_server_databases(pid: u32) -> bool {
    let descriptors = fs::read_dir(of_process(pid, "fd")).into_iter().flatten().flatten();
    let files = descriptors.take(DESCRIPTORS_MAX).filter_map(|entry| fs::read_link(entry.path()).ok());
    let files: Vec<_> = files.collect();
    SERVER_DATABASES.iter().all(|name| files.iter().any(|file| file.to_string_lossy().contains(name)))
}

fn has_shim_thread(pid: u32) -> bool {
    let threads = fs::read_dir(of_process(pid, "task")).into_iter().flatten().flatten();
    let mut names = threads.filter_map(|thread| fs::read(thread.path().join("comm")).ok());
    names.any(|name| name.trim_ascii_end() == shim_protocol::THREAD_NAME.to_bytes())
}

/// Whether a process was started by root or by the current user. The saved user id is checked, because it
/// does not change while `smbd` impersonates a client.
fn is_trusted(pid: u32) -> bool {
    let status = fs::read_to_string(of_process(pid, "status")).unwrap_or_default();
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    let saved = ids.and_then(|ids| ids.split_whitespace().nth(2)?.parse::<u32>().ok());
    saved.is_some_and(|saved| saved == 0 || saved == rustix::process::geteuid().as_raw())
}

/// Returns the value of `-s` or `--configfile` from a command line whose arguments are separated by NUL
/// bytes.
fn smb_conf_in(arguments: &[u8]) -> Option<&Path> {
    let mut arguments = arguments.split(|byte| *byte == 0).skip(1);
    let path = loop {
        let argument = arguments.next()?;
        // Options without a value may come first, as in `-Fs`.
        let short = argument.strip_prefix(b"-").and_then(|options| {
            options[options.iter().take_while(|option| b"DFi".contains(option)).count()..].strip_prefix(b"s")
        });
        match short.or(argument.strip_prefix(b"--configfile")) {
            Some([]) => break arguments.next()?,
            Some(value) => break value.strip_prefix(b"=").unwrap_or(value),
            None => {}
        }
    };
    Some(Path::new(OsStr::from_bytes(path)))
}

/// The device and inode numbers of a directory and of each of its ancestors. Comparing these numbers instead
/// of paths gives the right result despite symbolic links, bind mounts and containers.
#[derive(Clone, Debug)]
pub struct Lineage(Vec<FileId>);

impl Lineage {
    /// Identifies `directory` and each of its ancestors. Returns `None` if the directory does not exist. This
    /// call blocks if the file system hangs.
    #[must_use]
    pub fn of(directory: &Path) -> Option<Self> {
        let mut path = directory.to_owned();
        let mut ids = Vec::new();
        // Stop at the root directory, which is its own parent.
        while let Ok(found) = fs::metadata(&path)
            && ids.last() != Some(&(found.dev(), found.ino()))
        {
            ids.push((found.dev(), found.ino()));
            path.push("..");
        }
        (!ids.is_empty()).then_some(Self(ids))
    }

    /// Identifies the working directory of a process, and each ancestor of that directory.
    #[must_use]
    pub fn of_process(pid: u32) -> Option<Self> {
        Self::of(&of_process(pid, "cwd"))
    }

    /// Whether `other` is this directory or lies below it.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        other.0.contains(&self.0[0])
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn an_smbd_is_no_stranger_during_its_startup() {
        let dir = tempfile::tempdir().unwrap();
        let smbd = dir.path().join("smbd");
        let open = |name| fs::File::create(dir.path().join(name)).unwrap();
        // Let `cp` make the copy. If this process wrote the file itself, a child forked by another test could
        // inherit the descriptor and keep the file open for writing. The kernel would then refuse to execute
        // the file.
        assert!(Command::new("cp").arg("/bin/sleep").arg(&smbd).status().unwrap().success());
        for (last, is_found) in [("smbXsrv_tcon_global.tdb", false), ("smbXsrv_open_global.tdb", true)] {
            let first = open("smbXsrv_client_global.tdb");
            let mut child = Command::new(&smbd).arg("600").stdin(first).stdout(open(last)).spawn().unwrap();
            let program = of_process(child.id(), "exe");
            runner::wait::blocking_until!(fs::read_link(&program).unwrap().ends_with("smbd"), "its exec");
            let found = Search::default().find();
            child.kill().and_then(|()| child.wait()).unwrap();
            assert_eq!(found.iter().any(|stranger| stranger.pid == child.id()), is_found, "{last}");
        }
    }

    #[test]
    fn the_configuration_is_found_in_each_form_of_the_option() {
        for (arguments, expected) in [
            ("smbd -F -s /a", Some("/a")),
            ("smbd -s/a", Some("/a")),
            ("smbd -Fs /a", Some("/a")),
            ("smbd --configfile=/a -F", Some("/a")),
            ("smbd --configfile a", Some("a")),
            ("smbd --foreground --debug-stdout -l/logs", None),
            ("smbd: client", None),
        ] {
            let arguments = arguments.replace(' ', "\0");
            assert_eq!(smb_conf_in(arguments.as_bytes()), expected.map(Path::new), "{arguments:?}");
        }
    }

    #[test]
    fn directories_are_compared_by_identity() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("share/below")).unwrap();
        fs::create_dir(dir.path().join("beside")).unwrap();
        std::os::unix::fs::symlink("share/below", dir.path().join("link")).unwrap();
        let of = |name| Lineage::of(&dir.path().join(name)).unwrap();
        assert!(of("share").contains(&of("share")) && of("share").contains(&of("link")));
        assert!(!of("link").contains(&of("share")) && !of("share").contains(&of("beside")));
        assert!(Lineage::of(&dir.path().join("missing")).is_none());
    }
}
