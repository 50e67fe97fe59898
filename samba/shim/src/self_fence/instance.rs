//! Identifies one run of `smbd`, called an instance. An instance consists of the main process and the
//! children that it [adopts](super::child).
//!
//! Only the `smbd` daemon becomes an instance, and only after it has locked its PID file. Other programs may
//! load this library too, for example `smbstatus`, a second `smbd` that is about to exit, or an `smbd` that
//! inetd has started. In those programs, the shim passes all calls through unchanged. If such a program
//! became an instance, the sidecar would assume that `smbd` had restarted, and would kill the running
//! instance.
//!
//! An instance is identified by a random id. The main process generates the id once, and all its forked
//! children inherit it. The main process then removes this library from `LD_PRELOAD`, and the library's
//! variables from the environment, so that programs started by `smbd` do not inherit them.
//!
//! If the sidecar's run directory is configured but unusable, `smbd` does not become an instance. The shim
//! still interposes the database calls, so that tree connects are refused. Thus an `smbd` that is meant to be
//! protected never serves clients without protection.

use std::ffi::{CStr, CString, OsStr, c_char};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{self, Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, mem};

use super::child;
use crate::abi::syslog::Problem;
use crate::abi::{bindings, smbd};

/// The data that all processes of one run of `smbd` (an instance) have in common.
pub(crate) struct Process {
    /// Random bytes that identify the instance, and authenticate its processes to the sidecar.
    pub(crate) instance: [u8; 16],
    /// The main process, which generated `instance`.
    pub(crate) main_pid: u32,
    /// The time at which `instance` was generated, measured with the same clock as the service lease.
    pub(crate) started_at_ns: u64,
    /// The path of the shared page.
    pub(crate) page_path: CString,
    /// The address of the sidecar's socket.
    pub(crate) socket: libc::sockaddr_un,
    /// The user of the main process. This user has access to the sidecar's private directory.
    user: libc::uid_t,
    /// The absolute path of the `smb.conf` that this `smbd` uses, or empty if the path is unknown.
    pub(crate) smb_conf: Vec<u8>,
    /// The names of the functions that the shim has failed to interpose. Samba's calls to these functions
    /// bypass the shim.
    pub(crate) unbound_hooks: Vec<u8>,
}

static PROCESS: OnceLock<Process> = OnceLock::new();

/// Whether this process is the daemon `smbd`, or was forked by it.
static IS_SMBD: AtomicBool = AtomicBool::new(false);

/// Interposes the creation of the PID file, to detect whether this program is the `smbd` daemon. A second
/// `smbd` is not mistaken for the daemon, because Samba's function exits if the PID file is already locked.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn pidfile_create(directory: *const c_char, name: *const c_char) {
    // SAFETY: the caller's arguments are passed through. The name is a C string.
    unsafe {
        // Call Samba's `pidfile_create` only if it exists. The program that stands in for `smbd` in tests
        // lacks it.
        if smbd::pidfile_create::SYMBOL.exists() {
            smbd::pidfile_create(directory, name);
        }
        IS_SMBD.store(CStr::from_ptr(name) == c"smbd", Ordering::Relaxed);
    }
}

/// Returns the `smbd` instance to which this process belongs. Returns `None` if `smbd` has not yet opened any
/// of the databases that the shim watches, or if `smbd` has no usable run directory.
pub(crate) fn current() -> Option<&'static Process> {
    PROCESS.get()
}

/// Whether the shim has failed to interpose the function `name`, so that Samba's calls to it bypass the shim.
pub(crate) fn lacks_hook(name: &CStr) -> bool {
    let name = name.to_bytes();
    current().is_some_and(|process| process.unbound_hooks.windows(name.len()).any(|part| part == name))
}

/// The id of this process. A forked process has its own.
pub(crate) fn pid() -> u32 {
    std::process::id()
}

/// If this process is the `smbd` daemon and has a run directory, makes it and its future children an
/// instance. Only the first call has an effect. That call happens when `smbd` opens its first database, which
/// is after it has daemonised and before it forks for any client. Returns true if this `smbd` is meant to be
/// protected, that is, if a run directory is configured, even an unusable one.
///
/// The arguments are passed on to [`child::start`].
pub(crate) fn join(begin: fn(), disinherit: extern "C" fn()) -> bool {
    static IS_MEANT_TO_BE_PROTECTED: OnceLock<bool> = OnceLock::new();
    IS_SMBD.load(Ordering::Relaxed)
        && *IS_MEANT_TO_BE_PROTECTED.get_or_init(|| {
            let run_dir =
                env::var_os(shim_protocol::RUN_DIR_ENV).and_then(|dir| CString::new(dir.into_vec()).ok());
            let process = run_dir.map(|run_dir| Process::new(&run_dir));
            clean_environment();
            let Some(process) = process else { return false };
            match process {
                Ok(process) => {
                    let _ = PROCESS.set(process);
                    child::start(begin, disinherit);
                }
                Err(problem) => problem.log_once(),
            }
            true
        })
}

/// Removes this library and its variables from the environment. `/proc/PID/environ` still shows them.
fn clean_environment() {
    const PRELOAD: &str = "LD_PRELOAD";
    let preloaded = env::var_os(PRELOAD).zip(bindings::own_file());
    let others = preloaded.map(|(all, own)| without_library(all.as_bytes(), own));
    // SAFETY: `smbd` has only one thread when it starts, so no other thread reads the environment meanwhile.
    unsafe {
        env::remove_var(shim_protocol::RUN_DIR_ENV);
        match others {
            Some(others) if others.is_empty() => env::remove_var(PRELOAD),
            Some(others) => env::set_var(PRELOAD, OsStr::from_bytes(&others)),
            None => {}
        }
    }
}

/// Removes `library` from `preloaded`, which is a value of `LD_PRELOAD`. Only file names are compared,
/// because the variable may name the library without its directory.
fn without_library(preloaded: &[u8], library: &Path) -> Vec<u8> {
    let is_other = |path: &&[u8]| {
        !path.is_empty() && Path::new(OsStr::from_bytes(path)).file_name() != library.file_name()
    };
    preloaded.split(|byte| b" :".contains(byte)).filter(is_other).collect::<Vec<_>>().join(&b':')
}

impl Process {
    fn new(run_dir: &CStr) -> Result<Self, Problem> {
        let file = |name: &str| {
            let path = [run_dir.to_bytes(), b"/", name.as_bytes()].concat();
            CString::new(path).map_err(|_| Problem::RunDir)
        };
        // Reject a relative path, because its meaning would change whenever `smbd` changes its working
        // directory.
        if !run_dir.to_bytes().starts_with(b"/") {
            return Err(Problem::RunDir);
        }
        let socket = socket_address(&file(shim_protocol::SOCKET_FILE)?).ok_or(Problem::RunDir)?;
        let instance = random_bytes().ok_or(Problem::NoRandom)?;
        // SAFETY: the function takes no arguments.
        let user = unsafe { libc::geteuid() };
        Ok(Self {
            smb_conf: smb_conf().map(|path| path.into_os_string().into_vec()).unwrap_or_default(),
            unbound_hooks: bindings::unbound_hooks(),
            instance,
            main_pid: pid(),
            started_at_ns: shim_protocol::page::now_ns(),
            page_path: file(shim_protocol::PAGE_FILE)?,
            socket,
            user,
        })
    }

    /// Switches only the calling thread back to the user that started `smbd`. This matters only if a module
    /// of `smbd` has changed the user of all threads with the C library's `setuid`.
    pub(crate) fn regain_user(&self) {
        const UNCHANGED: libc::uid_t = libc::uid_t::MAX;
        // SAFETY: the call takes no pointers. Unlike the C library's function, the system call changes only
        // the calling thread.
        unsafe { libc::syscall(libc::SYS_setresuid, UNCHANGED, self.user, UNCHANGED) };
    }
}

fn smb_conf() -> Option<PathBuf> {
    if !smbd::get_dyn_CONFIGFILE::SYMBOL.exists() {
        return None;
    }
    // SAFETY: the function takes no arguments, and returns a C string.
    let path = unsafe { CStr::from_ptr(smbd::get_dyn_CONFIGFILE().as_ref()?) };
    path::absolute(OsStr::from_bytes(path.to_bytes())).ok()
}

/// The address of a unix socket; `None` if the path is too long.
fn socket_address(path: &CStr) -> Option<libc::sockaddr_un> {
    // SAFETY: all-zero bytes are a valid `sockaddr_un`.
    let mut address: libc::sockaddr_un = unsafe { mem::zeroed() };
    address.sun_family = libc::AF_UNIX as libc::sa_family_t;
    let path = path.to_bytes_with_nul();
    for (to, from) in address.sun_path.get_mut(..path.len())?.iter_mut().zip(path) {
        *to = libc::c_char::from_ne_bytes([*from]);
    }
    Some(address)
}

fn random_bytes() -> Option<[u8; 16]> {
    let mut bytes = [0; 16];
    // SAFETY: the buffer is writable for its length. A read this small is never partial.
    let got = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    (got == 16).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_directory_must_be_absolute_and_fit_an_address() {
        assert!(Process::new(c"/run/holdfast").is_ok());
        assert!(matches!(Process::new(c"run/holdfast"), Err(Problem::RunDir)));
        let long = CString::new(format!("/{}", "x".repeat(100))).expect("no zero byte");
        assert!(matches!(Process::new(&long), Err(Problem::RunDir)));
    }

    #[test]
    fn other_preloaded_libraries_stay() {
        for (preloaded, left) in [("own.so", ""), ("/a.so /lib/own.so:b.so", "/a.so:b.so")] {
            assert_eq!(without_library(preloaded.as_bytes(), Path::new("/lib/own.so")), left.as_bytes());
        }
    }

    #[test]
    fn each_instance_gets_a_different_random_id() {
        assert_ne!(random_bytes().expect("random"), random_bytes().expect("random"));
    }
}
