//! Writes a line to syslog if the shim cannot work, or if a sync has failed. The shim produces no other
//! output.
//!
//! The C library's `syslog` function is not used, for two reasons. It blocks while the syslog daemon hangs,
//! and it takes a lock that may stay locked after a fork. Instead, the line is sent as one non-blocking
//! datagram, which is dropped if the daemon's queue is full.

use std::ffi::CStr;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicU32, Ordering};

/// A problem that is logged to syslog, at most once per process.
#[derive(Clone, Copy)]
pub(crate) enum Problem {
    /// The run directory is unusable.
    RunDir,
    /// The random instance id could not be generated.
    NoRandom,
    /// The self-fence cannot be armed, so this process may not serve protected shares.
    NoSelfFence,
    /// A request to the sidecar has timed out.
    NoReply,
    /// The VFS module cannot be registered.
    NoModule,
    /// A sync of a file has failed.
    SyncFailed,
    /// The write time that a client has explicitly set on a file cannot be restored.
    WriteTimeLost,
    /// A reclaimed handle cannot get its byte-range locks in the kernel.
    RangeTaken,
    /// The sidecar's list of public addresses cannot be read.
    NoAddresses,
}

static LOGGED: AtomicU32 = AtomicU32::new(0);

impl Problem {
    fn message(self) -> &'static CStr {
        match self {
            Self::RunDir => {
                c"holdfast: HOLDFAST_RUN_DIR is not an absolute path, or is too long for a socket address; \
                  tree connects are refused, because nothing could be protected"
            }
            Self::NoRandom => {
                c"holdfast: no random bytes from getrandom(2); \
                  tree connects are refused, because nothing could be protected"
            }
            Self::NoSelfFence => {
                c"holdfast: cannot create a timer or a thread (RLIMIT_SIGPENDING, RLIMIT_NPROC, TasksMax?); \
                  tree connects are refused, because this process has no self-fence"
            }
            Self::NoReply => {
                c"holdfast: a request to the sidecar timed out and a store was refused; \
                  check that `holdfast run` is running, and that HOLDFAST_RUN_DIR is its run directory"
            }
            Self::NoModule => {
                c"holdfast: cannot register the VFS module in this version of Samba; \
                  tree connects are refused, because nothing could be protected"
            }
            Self::WriteTimeLost => {
                c"holdfast: cannot restore the write time that a client has set; the file keeps the time of its last write"
            }
            Self::RangeTaken => {
                c"holdfast: a reclaim is refused, because the kernel does not grant the locks of its handle; \
                  another program or NFS client may have taken them"
            }
            Self::NoAddresses => {
                c"holdfast: cannot read the sidecar's list of public addresses, so smbd does not listen at them; \
                  start the sidecar, and then restart smbd"
            }
            Self::SyncFailed => {
                c"holdfast: a sync of a file has failed, and its durable handles cannot be reclaimed any more; \
                  check the storage of the share"
            }
        }
    }

    /// Writes the message, unless this process has done so before.
    pub(crate) fn log_once(self) {
        let bit = 1 << (self as u32);
        if LOGGED.fetch_or(bit, Ordering::Relaxed) & bit == 0 {
            let _ = super::keeping_errno(|| send(&self.message().to_string_lossy()));
        }
    }
}

/// Says why this process is about to abort.
pub(super) fn log_missing_symbol(name: &str) {
    let _ = send(&format!("holdfast: no loaded library has the symbol {name}; aborting"));
}

/// Sends a message to syslog in the format of RFC 3164. The syslog daemon adds the timestamp.
fn send(message: &str) -> io::Result<usize> {
    let priority = libc::LOG_DAEMON | libc::LOG_ERR;
    let line = format!("<{priority}>smbd[{}]: {message}", std::process::id());
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to(line.as_bytes(), "/dev/log")
}
