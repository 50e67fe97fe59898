//! Asks and commands systemd.

use std::process::Command;

use support::program;

use super::STEP_TIMEOUT;

pub(super) async fn systemctl(arguments: &str) -> anyhow::Result<()> {
    let words = Vec::from_iter(["systemctl"].into_iter().chain(arguments.split(' ')));
    program::stdout_of(&words, "", STEP_TIMEOUT).await.map(drop)
}

/// Checks the output, not the exit code: in a chroot, `systemctl` ignores the command and succeeds.
fn answers(question: &str, unit: &str, prefix: &[u8]) -> bool {
    let ended = Command::new("systemctl").args([question, unit]).output();
    ended.is_ok_and(|ended| ended.stdout.starts_with(prefix))
}

pub(super) fn is_active(unit: &str) -> bool {
    answers("is-active", unit, b"activ")
}

pub(super) fn is_enabled(unit: &str) -> bool {
    answers("is-enabled", unit, b"enabled")
}

/// The name of the unit of `smbd`. On Debian, `smb` is only an alias, which never counts as enabled.
pub(super) fn smbd_unit() -> &'static str {
    let ended = Command::new("systemctl").args(["cat", "smbd.service"]).output();
    if ended.is_ok_and(|ended| ended.status.success()) { "smbd" } else { "smb" }
}
