//! A note of why the sidecar last exited, for the commands that cannot reach it. It lies beside the
//! operators' socket, so a reboot removes it.

use std::fs;
use std::path::{Path, PathBuf};

use super::output::local_time;

fn file(socket: &Path) -> PathBuf {
    socket.with_added_extension("exit")
}

/// Replaces the note. An error is ignored, because the log has the same information.
fn write(socket: &Path, what: &str) {
    let _ = fs::write(file(socket), format!("at {}, {what}", local_time(support::os::unix_ms())));
}

/// Runs the sidecar, and notes how it has ended.
pub(super) fn noted(socket: &Path, sidecar: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    write(socket, "it started; it is still starting, or was killed, or has crashed: see its log");
    let result = sidecar();
    match &result {
        Ok(()) => write(socket, "it was stopped"),
        Err(error) => write(socket, &format!("it exited with this error: {error:#}")),
    }
    result
}

/// What the sidecar with this socket last did.
pub(super) fn read(socket: &Path) -> Option<String> {
    fs::read_to_string(file(socket)).ok()
}
