//! A fence agent for nodes whose shared storage is a local directory.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::Result;

use super::node_id;
use crate::{
    files::{prepare, set_mode},
    machines::Machine,
    samba::Smbd,
};

/// On local storage, a node cannot write once its `smbd` is dead. The check of the open pid file protects
/// another process that has since got the same id.
const AGENT: &str = r#"#!/bin/sh
eval "$(cat)"
case $action in
metadata) echo '<action name="on" automatic="1"/>' ;;
off) if read -r pid <"$pid_file" && ls -l "/proc/$pid/fd" | grep -qF "$pid_file"; then kill -9 "-$pid"; fi ;;
esac
"#;

/// Writes the agent and a node's options file into `dir`, and returns the lines of `[storage]`.
pub(super) fn configure(dir: PathBuf, node: usize, smbd: &Smbd) -> Result<String> {
    let agent = dir.join("agent");
    let pid_file = smbd.config_file().with_file_name("pid/smbd.pid");
    let options = format!("agent={}\npid_file={pid_file:?}\n", agent.display());
    fs::create_dir_all(&dir).map_err(prepare(&dir))?;
    for (file, text, mode) in [(agent, AGENT, 0o700), (dir.join(host_name(node)), &options, 0o600)] {
        fs::write(&file, text).map_err(prepare(&file))?;
        set_mode(&file, mode)?;
    }
    Ok(format!("kind = 'fence-agent'\ndedicated = true\nagents_dir = {dir:?}"))
}

/// A command that runs `program` with the host name by which the others fence `node`. It needs root.
pub(super) fn with_host_name(node: usize, machine: Option<&Arc<Machine>>, program: &Path) -> Command {
    let mut command = Machine::command(machine, Path::new("unshare"));
    command.args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#, &host_name(node)]).arg(program);
    command
}

fn host_name(node: usize) -> String {
    format!("host{}", node_id(node))
}
