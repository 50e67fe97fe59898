//! DRBD fences by itself, so it has no driver. Holdfast only checks that its replicas are up to date.

use support::program::stdout_of;

use crate::PROGRAM_TIMEOUT;

/// Returns a message for the operator if a replica could not take over.
pub(crate) async fn outdated_replica() -> Option<String> {
    // The command prints one line `LOCAL/PEER` for each device.
    let states = stdout_of(&["drbdadm", "dstate", "all"], "", PROGRAM_TIMEOUT).await;
    let states = states.unwrap_or_else(|error| error.to_string());
    let is_current =
        |line: &str| line.contains('/') && line.split('/').all(|state| state.trim() == "UpToDate");
    let wrong = states.trim().split('\n').find(|line| !is_current(line))?;
    Some(format!(
        "a DRBD replica cannot take over ({wrong}): run `drbdadm adjust all` on all file servers, and wait for the resync"
    ))
}
