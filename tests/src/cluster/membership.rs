//! Adds nodes to a test cluster and removes them, using the same interfaces as an operator.

use std::{fs, process::Stdio};

use anyhow::{Result, ensure};
use node::cluster::config::Peer;
use proto::pb::ops::v1::{
    ChangeNodesRequest, NewNode, StatusRequest, StatusResponse, change_nodes_request::Change,
};

use super::{Cluster, node_id};
use crate::files::prepare;

impl Cluster {
    /// The nodes that belong to the cluster, running or not.
    pub fn members(&self) -> Vec<usize> {
        (0..self.len()).filter(|node| self.nodes[*node].is_member).collect()
    }

    /// Adds `node` to the cluster without starting it. `node` must be the next
    /// [spare](super::ClusterOptions::spares) node. Its name is the word "files" followed by its id, as in
    /// `files4`. No join token is needed, because the harness has already issued any certificate that the
    /// node requires.
    ///
    /// # Panics
    /// If no other node runs.
    pub async fn add_node(&mut self, node: usize) -> Result<()> {
        let id = node_id(node);
        let other = self.running_member_besides(node);
        let new = NewNode { name: format!("files{id}"), address: self.address(node).to_string() };
        let request = ChangeNodesRequest { change: Some(Change::Add(new)) };
        let add = async || {
            let mut operator = self.operator(other).await?;
            ensure!(operator.change_nodes(request.clone()).await?.get_ref().node_id == id, "another id");
            let status = operator.status(StatusRequest::default()).await?.into_inner();
            ensure!(status.nodes.iter().any(|listed| listed.node_id == id), "it is not listed yet");
            Ok(status)
        };
        let status = wait::until!(add().await, "the addition of node {id}");
        let nodes = status.nodes.into_iter().map(|node| Peer {
            id: node.node_id,
            name: node.name,
            address: node.address,
        });

        let path = &self.nodes[node].config;
        let mut own: toml::Table = fs::read_to_string(path)?.parse()?;
        let cluster = own["cluster"].as_table_mut().expect("it is a section");
        cluster.insert("id".to_owned(), format!("{:016x}", status.cluster_id).into());
        cluster.insert("nodes".to_owned(), toml::Value::try_from(Vec::from_iter(nodes))?);
        fs::write(path, own.to_string()).map_err(prepare(path))?;
        self.nodes[node].is_member = true;
        Ok(())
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
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
