//! Simulates disks with slow syncs.
//!
//! This module defines its own `fsync` and `fdatasync`. They override the C library's functions, because a
//! definition in the program takes precedence. The harness's programs also run as sidecars
//! ([`crate::sidecar_main_if_asked`]), so a sidecar's syncs go through these two functions. Each function
//! first pauses, and then makes the real system call. An environment variable sets the length of the pause.
//! For `smbd`, a preloaded library delays the syncs in the same way.

#![expect(unsafe_code, reason = "these are C functions")]

use std::{
    env,
    ffi::{c_int, c_long},
    io,
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
    thread,
    time::Duration,
};

use crate::preload::Preload;

/// The environment variable with the pause before each sync, in milliseconds.
const SYNC_DELAY_MS: &str = "HOLDFAST_TEST_SYNC_DELAY_MS";

/// The name of an environment variable that holds the path of a file. Every sync blocks for as long as that
/// file exists.
const SYNCS_HANG_WHILE: &str = "HOLDFAST_TEST_SYNCS_HANG_WHILE";

static HANG_WHILE: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| env::var_os(SYNCS_HANG_WHILE).map(PathBuf::from));

static SYNC_DELAY: LazyLock<Duration> = LazyLock::new(|| {
    let milliseconds = env::var(SYNC_DELAY_MS).ok().and_then(|value| value.parse().ok());
    Duration::from_millis(milliseconds.unwrap_or(0))
});

/// Configures `command` so that each of its syncs takes `delay` longer. Its syncs also block for as long as
/// the file `hang_while` exists. `command` must run one of the harness's own programs.
pub(crate) fn delay_syncs(command: &mut Command, delay: Duration, hang_while: &Path) {
    command.env(SYNC_DELAY_MS, delay.as_millis().to_string()).env(SYNCS_HANG_WHILE, hang_while);
}

/// Compiles a library that delays every sync in every thread of `smbd`. The library also appends the start
/// and end time of each sync to the file `log`. It logs only the syncs that a client may have to wait for,
/// and so leaves out those of the background sync thread. `log` must be writable by all users.
pub fn for_smbd(delay: Duration, log: &Path) -> io::Result<Preload> {
    Preload::compile(&format!(
        "#define DELAY_US {}\n#define LOG {log:?}\n#define BACKGROUND_THREAD {:?}\n{}",
        delay.as_micros(),
        shim_protocol::BACKGROUND_SYNC_THREAD,
        include_str!("preload/slow_syncs.c")
    ))
}

/// Counts how many syncs ran one after another, according to a log written by the library from [`for_smbd`].
/// Concurrent syncs count only once: the result is the size of the largest set of syncs that do not overlap
/// in time.
pub(crate) fn syncs_in_series(log: &[u8]) -> u32 {
    let times = Vec::from_iter(log.as_chunks().0.iter().copied().map(u64::from_ne_bytes));
    let mut syncs = times.as_chunks::<2>().0.to_vec();
    syncs.sort_by_key(|[_, ended_at]| *ended_at);
    let mut count = 0;
    let mut free_at = 0;
    for [began_at, ended_at] in syncs {
        if began_at >= free_at {
            count += 1;
            free_at = ended_at;
        }
    }
    count
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    sync_late(libc::SYS_fdatasync, file)
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    sync_late(libc::SYS_fsync, file)
}

fn sync_late(system_call: c_long, file: c_int) -> c_int {
    thread::sleep(*SYNC_DELAY);
    while HANG_WHILE.as_deref().is_some_and(Path::exists) {
        thread::sleep(Duration::from_millis(10));
    }
    // SAFETY: both system calls take a file descriptor, and return an error for an invalid one.
    let result = unsafe { libc::syscall(system_call, file) };
    c_int::try_from(result).expect("a sync returns 0 or -1")
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    /// The test below runs itself again in a child process, which syncs a file. This environment variable
    /// tells a process that it is that child.
    const SYNCING: &str = "HOLDFAST_TEST_SYNCING";

    #[test]
    fn a_sync_by_the_standard_library_takes_as_long_as_asked_for() {
        let delay = Duration::from_millis(200);
        if env::var_os(SYNCING).is_some() {
            let file = tempfile::tempfile().unwrap();
            let started = Instant::now();
            file.sync_data().unwrap();
            file.sync_all().unwrap();
            assert!(started.elapsed() >= 2 * delay, "the syncs took {:?}", started.elapsed());
            return;
        }
        let mut command = Command::new(env::current_exe().unwrap());
        delay_syncs(&mut command, delay, Path::new("/nonexistent"));
        let name = "slow_disk::tests::a_sync_by_the_standard_library_takes_as_long_as_asked_for";
        let output = command.env(SYNCING, "yes").args(["--exact", name]).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
    }
}
