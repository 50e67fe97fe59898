//! Simulates disks with slow syncs. A preloaded library pauses before each sync of a sidecar or an `smbd`.

use std::{io, path::Path, process::Command, time::Duration};

use crate::preload::{Preload, UNPRIVILEGED};

/// Compiles the library for [`delay_syncs`]. It includes [`Preload::unprivileged`], for the tools of Samba
/// that a sidecar runs.
pub(crate) fn for_sidecars() -> io::Result<Preload> {
    Preload::compile(&[UNPRIVILEGED, include_str!("preload/sidecar_syncs.c")].concat())
}

/// Configures `command` so that each of its syncs takes `delay` longer. Its syncs also block for as long as
/// the file `hang_while` exists. `library` comes from [`for_sidecars`].
pub(crate) fn delay_syncs(command: &mut Command, library: &Preload, delay: Duration, hang_while: &Path) {
    command.envs([library.variable()]);
    command.env("HOLDFAST_TEST_SYNC_DELAY_US", delay.as_micros().to_string());
    command.env("HOLDFAST_TEST_SYNCS_HANG_WHILE", hang_while);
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
pub fn syncs_in_series(log: &[u8]) -> u32 {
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

#[cfg(test)]
mod tests {
    use std::{env, time::Instant};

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
        let library = for_sidecars().unwrap();
        delay_syncs(&mut command, &library, delay, Path::new("/nonexistent"));
        let name = "slow_disk::tests::a_sync_by_the_standard_library_takes_as_long_as_asked_for";
        let output = command.env(SYNCING, "yes").args(["--exact", name]).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
    }
}
