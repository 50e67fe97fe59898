//! Tries what a client would do after a failover: enters a share, and reclaims a handle up to the grant.
//!
//! The sidecar connects like a client, and the process that `smbd` forks for it does this after the NEGOTIATE.
//! So it has the configuration, the mounts and the limits of a client's process. It touches no record of an
//! open and no data, so it breaks no lease.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int};
use std::time::Duration;
use std::{io, ptr};

use frame::{Refusal, Rehearsal, Rehearsed, Reply, Request};

use super::impersonation::{as_user, c_string, connect, session_of, share_named};
use super::{moved_file, reclaim, sync};
use crate::abi::smbd::{self, Conn, FileId};
use crate::abi::status::checked;
use crate::abi::tevent::{Events, Frame};
use crate::abi::{Opaque, errno, version};
use crate::connection::{self, client};
use crate::fence;

/// How often the process asks whether the sidecar has got the response to its NEGOTIATE.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// FILE_READ_DATA, and FILE_WRITE_DATA with FILE_APPEND_DATA (MS-SMB2 2.2.13.1.1).
const READS: u32 = 0x1;
const WRITES: u32 = 0x2 | 0x4;

const NOT_ADMITTED: &str =
    "the share does not admit its user: check \"valid users\", \"invalid users\" and `sharesec --view-all`";

thread_local! {
    /// In a rehearsal: why the root of the share could not be entered, or 0. Samba's status does not tell.
    static ERRNO: Cell<Option<c_int>> = const { Cell::new(None) };
}

pub(super) fn is_in_progress() -> bool {
    ERRNO.get().is_some()
}

/// Notes that an operation on the root of a share has failed.
pub(super) fn note_errno() {
    ERRNO.set(ERRNO.get().map(|_| errno()));
}

/// A client's process enters its event loop when it has read `smb.conf` and admitted the client's address.
///
/// # Safety
///
/// As for libtevent's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_loop_wait(events: Events, location: *const c_char) -> c_int {
    let is_sidecar = |port| fence::page().is_some_and(|page| page.rehearsal_port() == u32::from(port));
    if client::local_port().is_some_and(is_sidecar) && version::known().is_some() {
        events.after(POLL_INTERVAL, run);
    }
    // SAFETY: passed through.
    unsafe { smbd::_tevent_loop_wait(events, location) }
}

fn run() {
    let port = client::local_port().unwrap_or_default();
    let ask = |result| connection::ask(&Request::Rehearse { port, result }, Vec::new());
    loop {
        let job = match ask(None) {
            Some(Reply::Rehearse(job)) => job,
            Some(Reply::Retry) => {
                Events::main().map(|events| events.after(POLL_INTERVAL, run));
                return;
            }
            _ => return,
        };
        // The frame is dropped after the report, because libgfapi takes seconds to disconnect.
        let (frame, began_ns, mut result) = (Frame::new(), cpu_ns(), Rehearsed::default());
        ERRNO.set(Some(0));
        result.failure = rehearse(&frame, &job, &mut result).err().unwrap_or_default().into();
        // A working directory in the share would block an unmount while the sidecar does not reply.
        let _ = std::env::set_current_dir("/");
        ask(Some(Rehearsed { cpu_ns: cpu_ns() - began_ns, ..result }));
    }
}

fn cpu_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is writable.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    super::stamp::nanoseconds(time.tv_sec, time.tv_nsec).cast_unsigned()
}

fn rehearse(frame: &Frame, job: &Rehearsal, result: &mut Rehearsed) -> Result<(), String> {
    // SAFETY: the function accepts any share number.
    let share = share_named(frame, &job.share).filter(|share| unsafe { smbd::lp_snum_ok(*share) });
    let share = share.ok_or("smbd does not offer it: check its section and \"available\" with `testparm`")?;
    let directory = c_string(&job.directory).unwrap_or_default();
    // SAFETY: the result is a C string that lives as long as the frame.
    let configured = || unsafe {
        CStr::from_ptr(smbd::lp_path(frame.as_parent(), smbd::loadparm_s3_global_substitution(), share))
    };
    let root = if job.has_fixed_path { configured() } else { &directory };
    let session = if job.owner.is_empty() { Ok(ptr::null_mut()) } else { session_of(frame, &job.owner, 0) };
    let session =
        session.map_err(|_| "its user has no account here: see `pdbedit -Lv` and `getent passwd`")?;
    let entered = connect(frame, share, root, session).map_err(|status| (status, ERRNO.get().unwrap_or(0)));
    let error = match entered {
        Ok(conn) if !session.is_null() => return reclaim_as(conn, session, job, &directory),
        Ok(conn) => match describe_root(conn, result) {
            Ok(()) => return Ok(()),
            Err(error) => error,
        },
        Err((crate::abi::status::ACCESS_DENIED, 0)) => return Err(NOT_ADMITTED.into()),
        Err((_, 0)) => return Err("its \"vfs objects\" do not load or connect: see the log of smbd".into()),
        Err((_, error)) => error,
    };
    // The storage answers, but gives root no privileges, as NFS does with root_squash.
    if error == libc::EACCES {
        return Ok(());
    }
    result.is_empty = error == libc::ENOENT;
    let (root, error) = (root.to_string_lossy(), io::Error::from_raw_os_error(error));
    Err(format!("{root}: {error}: check its path and its storage, with `findmnt --target {root}`"))
}

fn describe_root(conn: Conn, result: &mut Rehearsed) -> Result<(), c_int> {
    let frame = Frame::new();
    let (_, fsp) = conn.find(&frame, sync::CURRENT).map_err(|_| errno())?;
    // SAFETY: all-zero bytes are a valid `statvfs`. The handle exists.
    let is_read_only = fsp.kernel_stat().is_some()
        && unsafe {
            let mut found = std::mem::zeroed();
            libc::fstatvfs(smbd::fsp_get_pathref_fd(fsp), &mut found) == 0
                && found.f_flag & libc::ST_RDONLY != 0
        };
    let (FileId { device, inode, .. }, path) = (fsp.file_id(), conn.directory().to_string_lossy());
    let mode = if is_read_only { "read-only" } else { "writable" };
    result.root = format!("path {path}\ndevice number {device}\ninode {inode}\na {mode} file system").into();
    // Two of the entries may be `.` and `..`.
    result.is_empty = moved_file::entries(conn, "".as_ref(), 3)?.is_empty();
    Ok(())
}

/// Makes the checks of a tree connect, and those of `vfs_default_durable_reconnect` that need no record.
fn reclaim_as(conn: Conn, session: Opaque, job: &Rehearsal, directory: &CStr) -> Result<(), String> {
    let [client, path] = [&job.client, &job.path].map(|text| c_string(text).unwrap_or_default());
    let (address, mut is_read_only) = (client.as_ptr(), false);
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
    // SAFETY: the connection and the session exist.
    checked(unsafe { smbd::check_user_share_access(conn, session, &mut 0, &mut is_read_only) })
        .map_err(|_| NOT_ADMITTED)?;
    if !conn.grants_durable_handles() {
        return Err("the share allows no durable handles: run `holdfast samba check`".into());
    }
    let flags = match (job.access & READS != 0, job.access & WRITES != 0) {
        (_, false) => libc::O_RDONLY,
        _ if is_read_only => {
            return Err("its user may not write: check \"read only\", \"read list\" and `sharesec`".into());
        }
        (false, true) => libc::O_WRONLY,
        (true, true) => libc::O_RDWR,
    };
    let open = || {
        // SAFETY: takes nothing.
        let (uid, file) = (unsafe { libc::geteuid() }, FileId::of_key(job.file));
        let denied = |what: &str| format!("uid {uid} {what}: compare the permissions with `id {uid}`");
        let moved = reclaim::locate(conn, directory, &path, (file, file.inode), &job.state);
        let moved = moved.map_err(|refusal| match refusal {
            Refusal::FileChanged => "a program other than smbd has changed the file: open it anew".into(),
            Refusal::FileRolledBack => "the file is older here: check the replication of the storage".into(),
            Refusal::OtherDevice => "the file has another device number here: compare `stat -c %d`".into(),
            Refusal::OtherSharePath => format!("the share is not at {directory:?} here: check its path"),
            _ => denied("does not find the file, or finds another one"),
        })?;
        let (folder, name) = sync::split(moved.as_ref().unwrap_or(&path));
        let opened = sync::open_with(conn, &folder, &name, flags).map(sync::close);
        opened.map_err(|error| {
            denied(&format!("cannot open the file: {}", io::Error::from_raw_os_error(error)))
        })
    };
    as_user(conn, session, open)
        .map_err(|_| "its \"force user\" or \"force group\" is unknown: see `getent`")?
}
