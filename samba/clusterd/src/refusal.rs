//! Refuses a process, and says why on that process's standard error.
//!
//! CTDB's protocol cannot deliver the reason. `ctdb` does not print the text of an error reply, and exits
//! without a word when its connection closes. Samba reports only that the connection has failed.

use std::fs::{self, File};
use std::io::{self, Write};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, kill_process, pidfd_getfd, pidfd_open};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::warn;

/// The time limit for each of the two waits when `clusterd` refuses a process: the wait for the process's
/// first request, and the wait to write the reason to its standard error.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The process that has opened a connection.
pub(crate) fn peer(stream: &UnixStream) -> Option<Pid> {
    Pid::from_raw(stream.peer_cred().ok()?.pid()?)
}

/// Reads the file `/proc/PID/NAME`. Returns an empty string if the process has exited.
pub(crate) fn proc_file(pid: Pid, name: &str) -> String {
    let bytes = fs::read(format!("/proc/{}/{name}", pid.as_raw_nonzero()));
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// Closes a connection before any reply has been sent, and prints `reason` on the connecting process's
/// standard error.
pub(crate) async fn close(stream: UnixStream, reason: String) {
    // Wait for the first request before closing the socket. Otherwise the process would be killed by SIGPIPE
    // when it sends that request.
    let ready = timeout(TIMEOUT, stream.ready(Interest::READABLE)).await;
    // Print the reason only if the process is still connected. If it has exited, its pid may belong to
    // another process by now.
    let still_waits = matches!(ready, Ok(Ok(ready)) if !ready.is_read_closed());
    // Do not print the reason if the connecting process is one of Holdfast's own, because a sidecar uses its
    // standard error for its structured log.
    let is_other_program =
        |pid: &Pid| proc_file(*pid, "comm") != proc_file(rustix::process::getpid(), "comm");
    if let Some(pid) = peer(&stream)
        && still_waits
        && is_other_program(&pid)
    {
        tell(pid, reason).await;
    }
}

/// Prints the reason and terminates the process. This is for programs that might exit successfully if their
/// connection were only closed.
pub(crate) async fn terminate(pid: Pid, reason: String) {
    tell(pid, reason).await;
    // The error is ignored, because the process may have exited already.
    let _ = kill_process(pid, Signal::TERM);
}

async fn tell(pid: Pid, reason: String) {
    warn!(pid = pid.as_raw_nonzero().get(), "refusing a process: {reason}");
    let write = move || standard_error(pid)?.write_all(format!("holdfast: {reason}\n").as_bytes());
    // If this fails, the reason is still in the log.
    let _ = timeout(TIMEOUT, spawn_blocking(write)).await;
}

fn standard_error(pid: Pid) -> io::Result<File> {
    // Prefer to duplicate the descriptor, which also works if it is a socket to the journal. That needs Linux
    // 5.6 and the right to trace the process, so fall back to reopening it through `/proc`.
    let duplicate = pidfd_open(pid, PidfdFlags::empty())
        .and_then(|process| pidfd_getfd(process, 2, PidfdGetfdFlags::empty()));
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let reopen = |_| rustix::fs::open(format!("/proc/{}/fd/2", pid.as_raw_nonzero()), flags, Mode::empty());
    Ok(duplicate.or_else(reopen)?.into())
}
