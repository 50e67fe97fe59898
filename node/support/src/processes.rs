//! Finds, examines and signals the processes of this machine.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use shim_protocol::proc_stat::ProcStat;

/// Sends a signal to the process with this id and start time ([`ProcStat::started_at`]), never to a later
/// process that reuses the id.
///
/// # Errors
///
/// Fails if the process has exited, or belongs to another user.
pub fn signal(pid: u32, started_at: u64, signal: Signal) -> io::Result<()> {
    let raw = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
    let pidfd = pidfd_open(raw, PidfdFlags::empty())?;
    // The pid may have been reused, so check the start time of the process behind the pidfd.
    if ProcStat::of(pid.into())?.is_none_or(|stat| stat.started_at != started_at) {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(pidfd_send_signal(&pidfd, signal)?)
}

/// Lists each process whose name satisfies `is_wanted`, provided that the process has a thread in our network
/// namespace. The namespace condition excludes processes in other containers, and zombies whose threads have
/// all exited. The call blocks.
pub fn named(is_wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = u32> {
    // Identify a network namespace by the inode of `net/dev`, which differs in each namespace. We cannot use
    // the link `ns/net` instead. If a process has changed its uid, reading its link requires CAP_SYS_PTRACE,
    // and containers lack that capability.
    let network = |task: &Path| fs::metadata(task.join("net/dev")).ok().map(|file| file.ino());
    let own = network(Path::new("/proc/self"));
    let entries = |dir: &str| fs::read_dir(dir).into_iter().flatten().flatten();
    entries("/proc").filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(move |pid| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| is_wanted(name.trim_end()))
            && entries(&format!("/proc/{pid}/task")).any(|task| network(&task.path()) == own)
    })
}

/// Whether a process is exiting or has exited. The kernel marks a process as exiting before it closes the
/// process's descriptors. So when a connection closes because its process is dying, this function already
/// returns true for that process.
pub fn is_ending(pid: u32) -> bool {
    match ProcStat::of(pid.into()) {
        Ok(stat) => stat.is_none_or(|stat| stat.has_ended || stat.is_exiting),
        // An error here, such as EMFILE in the sidecar, does not show that the process is exiting.
        Err(_) => false,
    }
}

/// Whether a process is exiting, has exited, or has a SIGKILL pending.
pub fn is_ending_or_killed(pid: u32) -> bool {
    is_ending(pid) || has_kill_pending(pid)
}

/// Whether a process has a SIGKILL pending: it still exists, but will do nothing more.
fn has_kill_pending(pid: u32) -> bool {
    /// The bit for SIGKILL (signal 9) in a signal mask, where bit 0 stands for signal 1.
    const KILL: u64 = 1 << 8;

    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending = |name| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
    };
    (pending("SigPnd:") | pending("ShdPnd:")) & KILL != 0
}
