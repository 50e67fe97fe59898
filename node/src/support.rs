//! Utilities for all parts of the sidecar. Nothing here depends on the cluster.

pub mod config;
pub(crate) mod error_chain;
pub(crate) mod health_warning;
pub(crate) mod log_queue;
pub(crate) mod metrics;
pub(crate) mod mounts;
pub(crate) mod os;
pub(crate) mod pending;
pub(crate) mod ports;
pub(crate) mod program;
pub(crate) mod survey;
pub mod tasks;
pub mod tcp_table;

/// Writes an executable shell script. A child writes it: a descriptor in this process could be inherited by
/// the child of another test, and the script would then fail with ETXTBSY.
#[cfg(test)]
pub(crate) fn write_script(path: &std::path::Path, script: &str) {
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod 755 "$0""#;
    let status = std::process::Command::new("sh").args(["-c", write]).arg(path).arg(script).status();
    assert!(status.expect("there is a shell").success());
}
