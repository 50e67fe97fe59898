//! Tries the steps that a client would take after a failover: entering a share, and reclaiming a handle. The
//! reclaim stops before the handle would be granted.
//!
//! The sidecar connects like a client, and the process that `smbd` forks for it runs the rehearsals after the
//! NEGOTIATE. That process has the same configuration, mounts and limits as any client's process. A rehearsal
//! touches neither the records of opens nor file data, so it breaks no lease.
//!
//! A rehearsal leaves no trace that could be attributed to a user. It makes no session and no tree connect,
//! so it adds no entry to utmp or `smbstatus`, and runs no `preexec` command. It never calls PAM, because
//! even PAM's account check resets the user's count of failed logons. It also does not load the VFS modules
//! in [`OBSERVING_MODULES`].

use std::cell::Cell;
use std::ffi::{CStr, CString, OsStr, c_char, c_int};
use std::net::IpAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use std::{io, ptr};

use shim_protocol::paths::RelativePath;
use shim_protocol::{DEVICE_LINE, Refusal, Rehearsal, Rehearsed, Reply, Request, RootDetails};

use super::{moved_file, reclaim};
use crate::abi::smbd::{self, Conn, FileId};
use crate::abi::status::checked;
use crate::abi::tevent::{Events, Frame};
use crate::abi::{Opaque, errno, version};
use crate::connection::{self, client};
use crate::module::internal;
use crate::module::shares::impersonation::{as_user, c_string, connect_unchecked, session_of, share_named};
use crate::module::shares::mark::{self, Occasion};
use crate::self_fence;

/// How often this process asks the sidecar whether rehearsals can begin. The sidecar connects as an SMB
/// client, and is ready once it has received the NEGOTIATE response.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// FILE_READ_DATA, and FILE_WRITE_DATA with FILE_APPEND_DATA (MS-SMB2 2.2.13.1.1).
const READS: u32 = 0x1;
const WRITES: u32 = 0x2 | 0x4;

/// The VFS modules that record an access to a file, or react to it. A rehearsal can leave them out, because
/// they do not affect how a path is resolved.
const OBSERVING_MODULES: [&str; 5] = ["audit", "extd_audit", "full_audit", "time_audit", "virusfilter"];

const NOT_ADMITTED: &str =
    "the share does not admit its user: check \"valid users\", \"invalid users\" and `sharesec --view-all`";

thread_local! {
    /// See [`Rehearsal::is_user_only`].
    static IS_USER_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// Interposes the start of the event loop, and schedules the rehearsals if the client may be the sidecar. At
/// this point the process has read `smb.conf` and admitted the client's address.
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_loop_wait(events: Events, location: *const c_char) -> c_int {
    // Recognise the sidecar's SMB connection by its port. A false match is harmless, because the sidecar
    // compares the full address before it hands out a rehearsal.
    let may_be_sidecar =
        |port| self_fence::page().is_some_and(|page| page.rehearsal_port() == u32::from(port));
    if client::local_port().is_some_and(may_be_sidecar) && version::known().is_some() {
        events.after(POLL_INTERVAL, run);
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { smbd::_tevent_loop_wait(events, location) }
}

fn run() {
    let port = client::local_port().unwrap_or_default();
    let ask = |result| connection::ask(&Request::Rehearse { port, result });
    loop {
        let job = match ask(None) {
            Some(Reply::Rehearse(job)) => job,
            Some(Reply::Retry) => {
                Events::main().map(|events| events.after(POLL_INTERVAL, run));
                return;
            }
            _ => return,
        };
        // Keep the talloc frame until the result has been sent to the sidecar. Dropping the frame disconnects
        // from the share, which takes seconds with libgfapi.
        let frame = Frame::new();
        let began_ns = cpu_ns();
        let mut result = Rehearsed::default();
        let mut details = RootDetails::default();
        result.failure = rehearse(&frame, &job, &mut result, &mut details).err().unwrap_or_default().into();
        // Leave the share before waiting for the sidecar, because a working directory there would block an
        // unmount.
        let _ = std::env::set_current_dir("/");
        ask(Some(Rehearsed { cpu_ns: cpu_ns() - began_ns, details, ..result }));
    }
}

/// Whether a rehearsal omits `entry` from the share's `vfs objects`. `entry` is a VFS module's name or path,
/// with an optional argument. A module that is not installed stays in the list, so that the rehearsal fails
/// just as a tree connect would. A rehearsal that stays outside the storage omits all modules.
pub(crate) fn leaves_out(entry: &CStr) -> bool {
    if IS_USER_ONLY.get() {
        return true;
    }
    let entry = entry.to_string_lossy();
    let module = Path::new(entry.split(':').next().unwrap_or_default());
    // SAFETY: the result is a C string that Samba keeps.
    let directory = unsafe { CStr::from_ptr(smbd::get_dyn_MODULESDIR()) }.to_string_lossy();
    module.file_stem().and_then(OsStr::to_str).is_some_and(|name| OBSERVING_MODULES.contains(&name))
        && Path::new(&*directory).join("vfs").join(module).with_extension("so").exists()
}

fn cpu_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is writable.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    crate::module::data::stamp::nanoseconds(time.tv_sec, time.tv_nsec).cast_unsigned()
}

/// Runs one rehearsal: as the handle's user if the job has one, and otherwise as the system account. The
/// error is a message for operators.
fn rehearse(
    frame: &Frame,
    job: &Rehearsal,
    result: &mut Rehearsed,
    details: &mut RootDetails,
) -> Result<(), String> {
    // SAFETY: the function takes no arguments.
    let system = unsafe { smbd::get_session_info_system() };
    let session = if job.owner.is_empty() { system } else { log_on(frame, job)? };
    // SAFETY: the function accepts any share number.
    let share = share_named(frame, &job.share).filter(|share| unsafe { smbd::lp_snum_ok(*share) });
    let share = share.ok_or(shim_protocol::NOT_OFFERED)?;
    let directory = c_string(&job.directory).unwrap_or_default();
    // SAFETY: the result is a C string that lives as long as the frame.
    let configured = || unsafe {
        CStr::from_ptr(smbd::lp_path(frame.as_parent(), smbd::loadparm_s3_global_substitution(), share))
    };
    // The sidecar assumes a fixed path if it does not know the share. That path may still contain a variable
    // such as `%S`, which only a real tree connect expands.
    let is_expanded = |path: &&CStr| !path.to_bytes().contains(&b'%');
    let root = job.has_fixed_path.then(configured).filter(is_expanded).unwrap_or(&directory);
    details.has_other_path =
        Path::new(OsStr::from_bytes(root.to_bytes())) != Path::new(OsStr::from_bytes(&job.directory));
    let root = if job.is_user_only { c"/" } else { root };
    IS_USER_ONLY.set(job.is_user_only);
    let enter = || connect_unchecked(frame, share, root, session, &client_of(job));
    let mut entered = enter();
    // Retry as the user, because root has no privileges on some storage, such as NFS with root_squash.
    // SAFETY: the session exists.
    unsafe {
        if entered == Err(libc::EACCES)
            && session != system
            && smbd::smbd_become_authenticated_pipe_user(session)
        {
            entered = enter();
            smbd::smbd_unbecome_authenticated_pipe_user();
        }
    }
    if let Ok(conn) = entered
        && session != system
    {
        let token = reclaim_as(conn, session, job, &directory).inspect_err(|_| {
            result.is_empty = moved_file::entries(conn, "".as_ref(), 3).is_ok_and(|all| all.is_empty());
        })?;
        result.root = token.into();
        return Ok(());
    }
    if entered.is_ok_and(|conn| !conn.bypasses_kernel()) {
        details.resolved = std::env::current_dir().unwrap_or_default().into_os_string().into_vec();
    }
    let mut described = entered.and_then(|conn| describe_root(conn, result));
    // The directory above a variable, such as `/home`, is no share's root.
    if let Some(conn) = entered.ok().filter(|_| described.is_ok() && job.has_fixed_path) {
        match mark::check(conn, shim_core::CURRENT, Occasion::Rehearsal { is_empty: result.is_empty }) {
            Ok(()) => {}
            Err(mark::Refusal::Foreign(why)) => return Err(why),
            Err(mark::Refusal::Unreadable(error)) => described = Err(error),
        }
    }
    details.errno = described.err().unwrap_or(0).cast_unsigned();
    let error = match described {
        Ok(()) => return Ok(()),
        Err(0) => return Err("its \"vfs objects\" do not load or connect: see the log of smbd".into()),
        Err(libc::EACCES) if session == system => {
            result.root = "no permission to read it".into();
            result.is_restricted = true;
            return Ok(());
        }
        Err(error) => error,
    };
    result.is_empty = error == libc::ENOENT;
    let root = root.to_string_lossy();
    let error = io::Error::from_raw_os_error(error);
    Err(format!("{root}: {error}: check its path and its storage, with `findmnt --target {root}`"))
}

/// Returns the client's address, or an empty string if it is not a valid IP address. It must be validated
/// because it comes from another node, and Samba substitutes it for `%I` in paths.
fn client_of(job: &Rehearsal) -> CString {
    let address = String::from_utf8_lossy(&job.client).parse::<IpAddr>().ok();
    address.and_then(|address| CString::new(address.to_string()).ok()).unwrap_or_default()
}

/// Makes the token of the handle's user, and loads the configuration for that user and client.
fn log_on(frame: &Frame, job: &Rehearsal) -> Result<Opaque, &'static str> {
    let (session, user) = session_of(frame, &job.owner, job.groups.as_deref(), 0)
        .map_err(|_| "its user has no account here: see `pdbedit -Lv` and `getent passwd`")?;
    let client = client_of(job);
    let user = user.as_ptr();
    let client = client.as_ptr();
    // SAFETY: all arguments are C strings, and this process is not connected to any share.
    unsafe {
        // Reload `smb.conf` for this client and user, because an `include` may depend on them.
        let server = smbd::talloc_sub_basic(frame.as_parent(), user, c"".as_ptr(), c"%i".as_ptr());
        smbd::sub_set_socket_ids(client, client, if server.is_null() { client } else { server });
        smbd::set_current_user_info(user, user, c"".as_ptr());
        smbd::reload_services(ptr::null_mut(), ptr::null_mut(), true);
    }
    Ok(session)
}

fn describe_root(conn: Conn, result: &mut Rehearsed) -> Result<(), c_int> {
    let frame = Frame::new();
    let (_, fsp) = conn.find(&frame, shim_core::CURRENT).map_err(|_| errno())?;
    // SAFETY: all-zero bytes are a valid `statvfs`. The handle exists.
    let is_read_only = fsp.kernel_stat().is_some()
        && unsafe {
            let mut found = std::mem::zeroed();
            libc::fstatvfs(smbd::fsp_get_pathref_fd(fsp), &mut found) == 0
                && found.f_flag & libc::ST_RDONLY != 0
        };
    let FileId { device, inode, .. } = fsp.file_id();
    let path = conn.directory().to_string_lossy();
    let mode = if is_read_only { "read-only" } else { "writable" };
    result.root = format!("path {path}\n{DEVICE_LINE} {device}\ninode {inode}\na {mode} file system").into();
    let mut size = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `size` is writable.
    if unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &mut size) } == 0 && size.rlim_cur != libc::RLIM_INFINITY
    {
        result.root.extend(format!("\na limit of {} bytes for a file (`ulimit -f`)", size.rlim_cur).bytes());
    }
    result.is_restricted = is_read_only;
    // To find out whether the share's root is empty, read three entries, because two may be `.` and `..`.
    result.is_empty = moved_file::entries(conn, "".as_ref(), 3)?.is_empty();
    Ok(())
}

/// Rehearses a reclaim as the handle's user. This repeats the access checks that Samba makes for a tree
/// connect. It also repeats the checks in Samba's `vfs_default_durable_reconnect`, except those that need the
/// open's database records. Returns the Unix ids with which the file would be opened.
fn reclaim_as(conn: Conn, session: Opaque, job: &Rehearsal, directory: &CStr) -> Result<String, String> {
    let client = client_of(job);
    let path =
        RelativePath::new(&job.path).ok_or("its recorded path leaves the share")?.as_c_str().to_owned();
    let address = client.as_ptr();
    let mut is_read_only = false;
    // SAFETY: the address is a C string, and -1 stands for `[global]`.
    let is_allowed = |share| unsafe {
        smbd::lp_hostname_lookups()
            || smbd::allow_access_nolog(
                smbd::lp_hosts_deny(share),
                smbd::lp_hosts_allow(share),
                address,
                address,
            )
    };
    if !(client.is_empty() || [-1, conn.share_number()].into_iter().all(is_allowed)) {
        return Err(format!(
            "its client {client:?} is not admitted: check \"hosts allow\" and \"hosts deny\""
        ));
    }
    conn.apply_read_only();
    // SAFETY: the connection and the session exist.
    checked(unsafe { smbd::check_user_share_access(conn, session, &mut 0, &mut is_read_only) })
        .map_err(|_| NOT_ADMITTED)?;
    // SAFETY: the function accepts any share number.
    if !(conn.grants_durable_handles() && unsafe { smbd::lp_oplocks(conn.share_number()) }) {
        return Err(
            "its client gets no durable handles: run `holdfast doctor`, and read each \"include\"".into()
        );
    }
    if is_vetoed(conn, &job.path) {
        return Err("the share hides the file: check \"veto files\"".into());
    }
    reach_virus_scanner(conn)?;
    let flags = match (job.access & READS != 0, job.access & WRITES != 0) {
        (_, false) => libc::O_RDONLY,
        _ if is_read_only => {
            return Err("its user may not write: check \"read only\", \"read list\" and `sharesec`".into());
        }
        (false, true) => libc::O_WRONLY,
        (true, true) => libc::O_RDWR,
    };
    let open = || {
        if !job.path.is_empty() && !job.is_user_only {
            try_open(conn, job, directory, &path, flags)?;
        }
        Ok(unix_ids())
    };
    as_user(conn, session, open)
        .map_err(|_| "its \"force user\" or \"force group\" is unknown: see `getent`")?
}

/// Describes the effective user and groups of this thread.
fn unix_ids() -> String {
    // SAFETY: the buffer has room for the number of groups that is passed with it.
    let (uid, gid, mut groups) = unsafe {
        let mut groups = vec![0; usize::try_from(libc::getgroups(0, ptr::null_mut())).unwrap_or(0)];
        libc::getgroups(c_int::try_from(groups.len()).unwrap_or(0), groups.as_mut_ptr());
        (libc::geteuid(), libc::getegid(), groups)
    };
    groups.sort_unstable();
    let groups = String::from_iter(groups.iter().map(|group| format!("\ngroup {group}")));
    format!("uid {uid}\ngid {gid}{groups}")
}

/// Whether the share's `veto files` matches a component of `path` (smb.conf(5)). Samba applies that option
/// when it resolves a client's path, and a rehearsal finds its file without that step.
fn is_vetoed(conn: Conn, path: &[u8]) -> bool {
    fn components(text: &[u8]) -> Vec<CString> {
        let parts = text.split(|byte| *byte == b'/').filter(|part| !matches!(part, [] | [b'.']));
        parts.filter_map(|part| c_string(part).ok()).collect()
    }

    let frame = Frame::new();
    let share = conn.share_number();
    // SAFETY: the share exists. The result is null, or a C string that lives as long as the frame.
    let option =
        unsafe { smbd::lp_veto_files(frame.as_parent(), smbd::loadparm_s3_global_substitution(), share) };
    if option.is_null() {
        return false;
    }
    // SAFETY: `option` is a C string, and the frame still exists.
    let patterns = components(unsafe { CStr::from_ptr(option) }.to_bytes());
    // The option's values are no (0), yes (1) and auto (2). For SMB2, auto means no.
    // SAFETY: the share exists.
    let is_case_sensitive = unsafe { smbd::lp_case_sensitive(share) } == 1;
    let matches = |name: &CStr, pattern: &CStr| {
        // `mask_match` always ignores the case of a pattern without wildcards.
        if is_case_sensitive && !pattern.to_bytes().iter().any(|byte| b"*?<>\"".contains(byte)) {
            return name == pattern;
        }
        // SAFETY: both arguments are C strings.
        unsafe { smbd::mask_match(name.as_ptr(), pattern.as_ptr(), is_case_sensitive) }
    };
    components(path).iter().any(|name| patterns.iter().any(|pattern| matches(name, pattern)))
}

/// Checks that the current user can find the handle's file, that the file is unchanged, and that the user may
/// open it with the access mode in `flags`.
fn try_open(conn: Conn, job: &Rehearsal, directory: &CStr, path: &CStr, flags: c_int) -> Result<(), String> {
    // SAFETY: the function takes no arguments.
    let uid = unsafe { libc::geteuid() };
    let file = FileId::from(job.file);
    let denied = |what: &str| format!("uid {uid} {what}: compare the permissions with `id {uid}`");
    let moved = reclaim::locate(conn, directory, path, (file, file.inode), &job.state);
    let moved = moved.map_err(|refusal| match refusal {
        Refusal::FileChanged => "a program other than smbd has changed the file: open it anew".into(),
        Refusal::FileRolledBack => "the file is older here: check the replication of the storage".into(),
        Refusal::OtherDevice => "the file has another device number here: compare `stat -c %d`".into(),
        Refusal::OtherSharePath => format!("the share is not at {directory:?} here: check its path"),
        _ => denied("does not find the file, or finds another one"),
    })?;
    let path = moved.as_deref().unwrap_or(path);
    let (folder, name) = shim_core::split(path);
    let mode = match flags {
        libc::O_RDONLY => libc::R_OK,
        libc::O_WRONLY => libc::W_OK,
        _ => libc::R_OK | libc::W_OK,
    };
    // Only check the permissions, because really opening the file would cause inotify events, and break the
    // leases of other programs.
    // SAFETY: the path is a C string.
    let is_granted =
        || unsafe { libc::faccessat(libc::AT_FDCWD, path.as_ptr(), mode, libc::AT_EACCESS) == 0 };
    let opened = match conn.bypasses_kernel() {
        true => internal::open_with(conn, &folder, &name, flags).map(drop),
        false => is_granted().then_some(()).ok_or_else(errno),
    };
    opened.map_err(|error| denied(&format!("cannot open the file: {}", io::Error::from_raw_os_error(error))))
}

/// Checks that the share's virus scanner is reachable. The check applies only if the share is configured to
/// refuse opens while the scanner is unavailable. No scan is requested, because a scan could quarantine the
/// file. See vfs_virusfilter(8) for the options and their defaults.
fn reach_virus_scanner(conn: Conn) -> Result<(), String> {
    let option = |name| conn.option_of(c"virusfilter", name).to_string_lossy();
    if !conn.has_module(c"virusfilter") {
        return Ok(());
    }
    let default = match &*option(c"scanner").to_lowercase() {
        "clamav" => "/var/run/clamav/clamd.ctl",
        "fsav" => "/tmp/.fsav-0",
        "sophos" => "/var/run/savdi/sssp.sock",
        "dummy" => return Ok(()),
        _ => return Err("virusfilter knows no such scanner: check \"virusfilter:scanner\"".into()),
    };
    if !matches!(&*option(c"block access on error").to_lowercase(), "yes" | "true" | "on" | "1") {
        return Ok(());
    }
    let configured = option(c"socket path");
    let socket = if configured.is_empty() { default } else { &configured };
    UnixStream::connect(socket)
        .map(drop)
        .map_err(|error| format!("virusfilter cannot reach its scanner at {socket}: {error}: start it"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ip_address_reaches_samba_as_the_client() {
        for (client, expected) in [("192.0.2.7", c"192.0.2.7"), ("::1", c"::1"), ("../../home/eve/x", c"")] {
            let job = Rehearsal { client: client.into(), ..Rehearsal::default() };
            assert_eq!(client_of(&job).as_c_str(), expected);
        }
    }
}
