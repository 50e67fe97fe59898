//! Finds the running `smbd` by its PID file, and reads from `/proc` how it was started. This works even if
//! `smbd` is hung.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use shim_protocol::proc_stat::{ProcStat, is_gone};

/// The file name of the shim.
const SHIM: &str = "libholdfast_tdb.so";

/// Reads the process id from the file `smbd.pid` in Samba's `pid directory`. The process may have exited
/// since it wrote the file.
#[must_use]
pub fn pid_in(pid_directory: &Path) -> Option<u32> {
    fs::read_to_string(pid_directory.join("smbd.pid")).ok()?.trim().parse().ok()
}

/// The suffix that the kernel appends to a path in `/proc` if the file was deleted while still in use, for
/// example by an upgrade.
const DELETED: &[u8] = b" (deleted)";

/// The main process of a running `smbd`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningSmbd {
    /// Its process id.
    pub pid: u32,
    /// When it was started: see [`ProcStat::started_at`].
    pub started_at: u64,
    /// Whether it has loaded the shim.
    pub has_shim: bool,
    /// Whether its `LD_PRELOAD` names the shim.
    pub preloads_shim: bool,
    /// The Holdfast run directory that is set in the process's environment, if any.
    pub run_dir: Option<PathBuf>,
}

/// How many bytes of `/proc/PID/maps` are read at most. For an `smbd`, the file has about 100 KB. The limit
/// is needed because any user can name a program `smbd` and give it any number of mappings.
const MAPS_LEN_MAX: u64 = 4 * 1024 * 1024;

impl RunningSmbd {
    /// The `smbd` with this process id; `None` if the process has ended or is another program.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not show the data of the process. Only root may read them for processes of
    /// other users.
    pub fn of(pid: u32) -> io::Result<Option<Self>> {
        match Self::look(pid) {
            Err(error) if is_gone(&error) => Ok(None),
            found => found,
        }
    }

    fn look(pid: u32) -> io::Result<Option<Self>> {
        let Some(stat) = ProcStat::of(pid.into())?.filter(|stat| !stat.has_ended) else { return Ok(None) };
        let file = |name: &str| PathBuf::from(format!("/proc/{pid}/{name}"));
        // Check that the process really is smbd: the PID file may be stale, and the id may have been reused.
        if !is_file(fs::read_link(file("exe"))?.as_os_str().as_bytes(), "smbd") {
            return Ok(None);
        }
        let maps = maps_of(pid)?;
        let environment = fs::read(file("environ"))?;
        let variable = |name: &str| {
            let mut variables = environment.split(|byte| *byte == 0);
            variables.find_map(|variable| variable.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
        };
        Ok(Some(Self {
            pid,
            started_at: stat.started_at,
            has_shim: maps.split(|byte| *byte == b'\n').any(|mapped| is_file(mapped, SHIM)),
            preloads_shim: variable("LD_PRELOAD").is_some_and(|libraries| {
                // The libraries are separated by spaces or colons: see ld.so(8).
                libraries.split(|byte| b" :".contains(byte)).any(|library| is_file(library, SHIM))
            }),
            run_dir: variable(shim_protocol::RUN_DIR_ENV)
                .map(|path| OsString::from_vec(path.to_vec()).into()),
        }))
    }
}

/// The list of the files that a process has mapped.
pub(crate) fn maps_of(pid: u32) -> io::Result<Vec<u8>> {
    let mut maps = Vec::new();
    File::open(format!("/proc/{pid}/maps"))?.take(MAPS_LEN_MAX).read_to_end(&mut maps)?;
    Ok(maps)
}

/// Whether `path` names a file called `name`. `path` may also be a line that ends with a path.
fn is_file(path: &[u8], name: &str) -> bool {
    let path = path.strip_suffix(DELETED).unwrap_or(path);
    Path::new(OsStr::from_bytes(path)).file_name() == Some(OsStr::new(name))
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    /// A program called `smbd` that does nothing, and its process id file.
    struct Sleeping {
        child: Child,
        dir: tempfile::TempDir,
    }

    impl Sleeping {
        fn start(name: &str, environment: &[(&str, &str)]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let program = dir.path().join(name);
            // Let `cp` make the copy. If this process wrote the file itself, a child forked by another test
            // could inherit the descriptor and keep the file open for writing. The kernel would then refuse
            // to execute the file.
            assert!(Command::new("cp").arg("/bin/sleep").arg(&program).status().unwrap().success());
            let mut command = Command::new(&program);
            let child = command.arg("60").envs(environment.iter().copied()).spawn().unwrap();
            fs::write(dir.path().join("smbd.pid"), child.id().to_string()).unwrap();
            // Wait for the environment, which appears in `/proc` slightly later than the new program.
            let environment = format!("/proc/{}/environ", child.id());
            runner::wait::blocking_until!(!fs::read(&environment).unwrap().is_empty(), "its environment");
            Self { child, dir }
        }

        fn find(&self) -> Option<RunningSmbd> {
            pid_in(self.dir.path()).and_then(|pid| RunningSmbd::of(pid).unwrap())
        }
    }

    impl Drop for Sleeping {
        fn drop(&mut self) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }

    #[test]
    fn the_environment_of_smbd_is_found() {
        let plain = Sleeping::start("smbd", &[]);
        let found = plain.find().unwrap();
        assert_eq!((found.pid, found.run_dir, found.preloads_shim), (plain.child.id(), None, false));

        // The loader ignores libraries that do not exist, so this process names the shim in `LD_PRELOAD`
        // without having loaded it.
        let preload = ("LD_PRELOAD", "/nowhere/other.so:/nowhere/libholdfast_tdb.so");
        let ignored = Sleeping::start("smbd", &[preload, (shim_protocol::RUN_DIR_ENV, "/run/somewhere")]);
        let found = ignored.find().unwrap();
        assert!(found.preloads_shim && !found.has_shim);
        assert_eq!(found.run_dir, Some("/run/somewhere".into()));
    }

    #[test]
    fn other_programs_and_ended_processes_are_not_found() {
        assert_eq!(Sleeping::start("other", &[]).find(), None);
        let mut ended = Sleeping::start("smbd", &[]);
        ended.child.kill().unwrap();
        // The process is now a zombie, which must not be found either.
        runner::wait::blocking_until!(ended.find().is_none(), "its end");
        ended.child.wait().unwrap();
        assert_eq!(ended.find(), None);
        fs::write(ended.dir.path().join("smbd.pid"), "no number").unwrap();
        assert_eq!(ended.find(), None);
        fs::remove_file(ended.dir.path().join("smbd.pid")).unwrap();
        assert_eq!(ended.find(), None);
    }

    #[test]
    fn a_library_is_recognised_after_an_upgrade() {
        let mapped = b"7f00-7f01 r-xp 00000000 fe:00 17   /usr/lib/holdfast/libholdfast_tdb.so";
        assert!(is_file(mapped, SHIM));
        assert!(is_file(&[mapped.as_slice(), DELETED].concat(), SHIM));
        assert!(!is_file(b"7f00-7f01 r-xp 00000000 fe:00 17   /usr/lib/libtdb.so.1", SHIM));
    }
}
