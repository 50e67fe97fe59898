//! Lists and removes the nodes of a test cluster, using the same interfaces as an operator.

use std::process::Stdio;

use anyhow::{Result, ensure};
use proto::pb::ops::v1::StatusResponse;

use super::{Cluster, node_id};
use crate::files::prepare;

impl Cluster {
    /// The nodes that belong to the cluster, running or not.
    pub fn members(&self) -> Vec<usize> {
        (0..self.len()).filter(|node| self.nodes[*node].is_member).collect()
    }

    /// Removes a node. If its sidecar runs, waits until the sidecar has exited by itself.
    pub async fn remove_node(&mut self, node: usize) -> Result<()> {
        let other = self.running_member_besides(node);
        self.run(other, &["nodes", "remove", &node_id(node).to_string()]).await?;
        self.nodes[node].is_member = false;
        if let Some(_ending) = self.nodes[node].sidecar.take() {
            self.wait_for_log(node, "was removed from the cluster").await?;
        }
        self.kill(node)
    }

    /// Waits until the status of every member shows the expected membership: all members are voters, no other
    /// node is listed, and the cluster can tolerate the failure of a minority of its nodes.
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

    fn running_member_besides(&mut self, node: usize) -> usize {
        let other =
            self.members().into_iter().find(|other| *other != node && self.sidecar_is_running(*other));
        other.expect("another node runs")
    }

    /// Runs `holdfast` on a node with the arguments in `verb` and an empty standard input. Returns its
    /// standard output.
    pub async fn run(&self, node: usize, verb: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(self.holdfast(node, verb));
        let output = command.stdin(Stdio::null()).output().await.map_err(prepare(&self.program))?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
