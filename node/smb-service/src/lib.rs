//! Serves this node's Samba: listens on the shim's socket, and handles the requests of `smbd`.
//!
//! Each module uses only the modules below it in this table.
//!
//! | part | what | start at |
//! |---|---|---|
//! | `service` | starts the tasks, and accepts the processes of `smbd` | `SmbService` |
//! | `checks` | whether this node can serve, and could take over | `rehearsal` |
//! | `lifecycle` | registration, drain and death; dispatches the requests | `incarnation` |
//! | `opens` | capture, gate, orphans, and what only a Samba cluster needs | `capture` |
//! | `process` | which processes belong to `smbd`, and the connection to each | `connection` |
//! | `installation` | this node's Samba: its version, shares, topology and machine | `SmbdSetup` |
//! | `context` | what the service shares with the rest of the sidecar | `Context` |
//! | `clusterd_link` | the connection to this node's `clusterd` | `Clusterd` |
//! | `hooks` | runs the administrator's hook programs | `Hooks` |
//! | `lease_page` | shows the service lease to the processes of `smbd` | `ShimPage` |
//! | `key_filter` | tells the shim, through the shared page, which records to ask about | `KeyFilter` |
//! | `reporting` | counts unprotected opens and killed processes | `unprotected_opens` |
//! | `config` | the `[samba]` section of the configuration | `SambaConfig` |
//! | `history` | this node's counters, reclaim attempts and recent closes | `History` |
//!
//! These modules store no opens. After a crash, their state is rebuilt from the log, from Samba's databases,
//! and from the next requests of `smbd`.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod checks;
pub mod clusterd_link;
pub mod config;
pub(crate) mod context;
pub mod history;
pub mod hooks;
pub mod installation;
pub(crate) mod key_filter;
pub mod lease_page;
pub mod lifecycle;
pub(crate) mod opens;
pub mod process;
pub mod reporting;
pub mod service;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::opens::tree_connects::marks::{REPLACES_OPTION, other_cluster};

/// How long a client may wait for one step of a tree connect. The waits of several steps can add up. The
/// value is below the shortest client timeout, which is 20 s in Samba's own tools. The cluster may take
/// longer than this to detect a dead node. In that case, a client that connects soon after the failure is
/// refused and has to retry.
pub const HELD_MAX: Duration = Duration::from_secs(15);

/// The interval at which the sidecar polls another process or node while a client is waiting for that process
/// or node.
const CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Decrements the count of `key`, and removes it at zero. Returns the count that is left.
fn drop_one<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) -> usize {
    let Some(count) = counts.get_mut(key).filter(|count| **count > 1) else {
        counts.remove(key);
        return 0;
    };
    *count -= 1;
    *count
}

/// Writes an executable shell script, using a child process. If the test process opened the file itself, a
/// child process of another test could inherit the open file descriptor. Running the script would then fail
/// with ETXTBSY.
#[cfg(test)]
pub(crate) fn write_script(path: &std::path::Path, script: &str) {
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod 755 "$0""#;
    let status = std::process::Command::new("sh").args(["-c", write]).arg(path).arg(script).status();
    assert!(status.expect("there is a shell").success());
}
