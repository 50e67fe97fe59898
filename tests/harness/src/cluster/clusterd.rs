//! The `clusterd`s of a cluster. If one exits, the harness restarts it, as a service manager would.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use proto::pb::ops::v1::StatusResponse;
use samba::ctdb::Connection;

use super::{Cluster, Node, RUN_AS, Release, node_id, node_name};
use crate::{
    files::{append_to, prepare},
    machines::Machine,
    process::ProcessGroup,
};

/// How long to wait for a reply when checking whether `clusterd` is ready. It does not answer until it has
/// joined the Samba cluster.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

/// One node's `clusterd`, running or not.
#[derive(Debug)]
pub struct Clusterd {
    /// The path of the socket on which `clusterd` listens. Samba's `ctdbd socket` option points to it.
    pub socket: PathBuf,
    /// The file that contains the secret key shared by all file servers.
    pub key: PathBuf,
    /// The `clusterd` process. `None` before the first start, and after the process was killed.
    pub process: Option<ProcessGroup>,
    /// The release with which `clusterd` was last started.
    pub release: Option<Release>,
}

impl Clusterd {
    pub(super) fn prepare(dir: &Path, run_dir: &Path) -> Result<Self> {
        let key = dir.join("clusterd.key");
        // Use a private `ctdb.conf`, so that the node does not mistake the databases of a CTDB installed on
        // this machine for its own.
        let ctdb_conf = dir.join("ctdb.conf");
        let text = format!("[database]\npersistent database directory = {}/of-ctdb\n", dir.display());
        fs::write(&ctdb_conf, text).map_err(prepare(&ctdb_conf))?;
        Ok(Self { socket: run_dir.join("ctdbd.socket"), key, process: None, release: None })
    }

    /// Returns the `[samba.clusterd]` section of the node's configuration file.
    pub(super) fn section(&self) -> String {
        format!(
            "[samba.clusterd]\nkey = {:?}\ndata_dir = {:?}\n",
            self.key,
            self.key.with_file_name("databases")
        )
    }

    pub(super) fn serves(&self) -> bool {
        Connection::open(&self.socket, ANSWER_TIMEOUT).is_ok()
    }
}

impl Node {
    pub(super) fn clusterd_process(&self) -> Option<&ProcessGroup> {
        self.clusterd.as_ref()?.process.as_ref()
    }
}

impl Cluster {
    /// A node's `clusterd`.
    ///
    /// # Panics
    /// If the cluster has none.
    pub fn clusterd(&self, node: usize) -> &Clusterd {
        self.nodes[node].clusterd.as_ref().expect("this cluster was started without clusterd")
    }

    /// Kills a node's `clusterd` with SIGKILL.
    pub fn kill_clusterd(&mut self, node: usize) {
        self.nodes[node].clusterd.iter_mut().for_each(|clusterd| clusterd.process = None);
    }

    /// Starts a node's `clusterd` unless it is already running, without waiting until it is ready. Its output
    /// goes to the log file of the node's sidecar.
    pub fn start_clusterd(&mut self, node: usize) -> Result<()> {
        let Node { clusterd: Some(clusterd), machine, config, log, release, .. } = &mut self.nodes[node]
        else {
            return Ok(());
        };
        if clusterd.process.as_mut().is_some_and(ProcessGroup::is_running) {
            return Ok(());
        }
        let (program, run_as) = release.program(&self.program);
        let mut command = Machine::command(machine.as_ref(), program);
        command.env(RUN_AS, run_as).args(["clusterd", "--config"]).arg(config);
        command.env("CTDB_BASE", clusterd.key.with_file_name(""));
        command.stderr(append_to(log)?);
        clusterd.release = Some(release.clone());
        let process = clusterd.process.insert(ProcessGroup::spawn(command)?);
        self.wires.iter().for_each(|wires| wires.note_process(node, process.pid()));
        Ok(())
    }

    pub(super) fn restart_expelled(&mut self) -> Result<()> {
        for node in 0..self.len() {
            if self.nodes[node].clusterd_process().is_some() && !self.nodes[node].is_paused {
                self.start_clusterd(node)?;
            }
        }
        Ok(())
    }

    /// Starts a node's `clusterd`, if it has one, and waits until it serves. Returns false if it cannot join
    /// because the node is drained.
    pub async fn join_databases(&mut self, node: usize) -> Result<bool> {
        self.start_clusterd(node)?;
        if self.nodes[node].clusterd.is_none() {
            return Ok(true);
        }
        let has_joined = |status: StatusResponse| {
            let own = status.nodes.into_iter().find(|member| member.node_id == node_id(node))?;
            // If a drain keeps `clusterd` from joining, the node's status says so in `findings`. That message
            // lingers for a moment after the drain has ended, so also check that the node is still drained.
            let is_drained = own.drain.is_some()
                && own.report?.findings.iter().any(|finding| finding.text.contains("while it is drained"));
            (is_drained || own.shares_databases).then_some(own.shares_databases)
        };
        until!(
            self,
            self.status(node)
                .await
                .ok()
                .and_then(has_joined)
                .filter(|is_member| !is_member || self.clusterd(node).serves()),
            "the clusterd of {}",
            node_name(node)
        )
    }
}
