//! Adds and removes nodes with the commands of an operator.

use std::{fs, process::Stdio};

use anyhow::{Result, ensure};
use proto::pb::ops::v1::StatusResponse;

use super::{Cluster, node_id};
use crate::files::prepare;

impl Cluster {
    /// The nodes that belong to the cluster, running or not.
    pub fn members(&self) -> Vec<usize> {
        (0..self.len()).filter(|node| self.nodes[*node].is_member).collect()
    }

    /// Adds the next [spare](super::ClusterOptions::spares) node, and does not start it. Its name is `files`
    /// and its id.
    ///
    /// # Panics
    /// If `holdfast nodes add` writes no configuration for this node.
    pub async fn add_node(&mut self, node: usize) -> Result<()> {
        let (name, dir) = (format!("files{}", node_id(node)), self._dir.path().to_owned());
        let machine = format!("{name}={}", self.address(node));
        self.run_elsewhere(node, &["nodes", "add", &machine, "--dir", &dir.to_string_lossy()]).await?;
        // All nodes are on one machine, so the node keeps its own directories.
        let (files, path) = (dir.join("machines").join(name), &self.nodes[node].config);
        let [written, mut own] = [&files.join("holdfast.toml"), path]
            .map(|path| fs::read_to_string(path).unwrap().parse::<toml::Table>().unwrap());
        assert_eq!(written["node"]["id"], own["node"]["id"]);
        if self.authority.is_some() {
            own["node"]["tls"] = files.join("tls").display().to_string().into();
        }
        own["cluster"] = written["cluster"].clone();
        fs::write(path, own.to_string()).map_err(prepare(path))?;
        self.nodes[node].is_member = true;
        Ok(())
    }

    /// Removes a node. If its sidecar runs, waits until that has ended by itself.
    pub async fn remove_node(&mut self, node: usize) -> Result<()> {
        self.run_elsewhere(node, &["nodes", "remove", &node_id(node).to_string()]).await?;
        self.nodes[node].is_member = false;
        if let Some(_ending) = self.nodes[node].sidecar.take() {
            self.wait_for_log(node, "was removed from the cluster").await?;
        }
        self.kill(node)
    }

    /// Waits until each member says that exactly the members vote, and that a minority of them may fail.
    pub async fn wait_for_members(&mut self) -> Result<()> {
        let members = self.members();
        let is_true = |status: &StatusResponse| {
            let listed = status.nodes.iter().map(|node| (node.node_id, node.votes));
            listed.eq(members.iter().map(|node| (node_id(*node), true)))
                && status.failure_tolerance as usize == (members.len() - 1) / 2
        };
        for node in &members {
            self.wait_until(&format!("the members {members:?} at node {node}"), *node, is_true).await?;
        }
        Ok(())
    }

    /// Runs a command on a running member other than `node`.
    async fn run_elsewhere(&mut self, node: usize, verb: &[&str]) -> Result<()> {
        let other =
            self.members().into_iter().find(|other| *other != node && self.sidecar_is_running(*other));
        self.run(other.expect("another node runs"), verb).await.map(drop)
    }

    /// Runs a command of `holdfast` on a node without input, and returns what it has printed.
    pub async fn run(&self, node: usize, verb: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(self.holdfast(node, verb));
        let output = command.stdin(Stdio::null()).output().await.map_err(prepare(&self.program))?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
