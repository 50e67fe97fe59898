//! Makes the nodes of a test cluster as an administrator does: with `holdfast init`, a token and
//! `holdfast join`. The harness itself writes only `holdfast.toml`, because each node needs its own paths.

use std::{fs, process::Stdio};

use anyhow::{Context, Result, ensure};
use proto::pb::ops::v1::StatusResponse;

use super::{Cluster, ClusterOptions, Clustering, RUN_AS, node_id, node_name};
use crate::{files::prepare, machines::Machine, samba::Smbd};

impl ClusterOptions {
    /// The value of `holdfast init --topology`.
    pub(super) fn topology(&self) -> &'static str {
        match self.clustering {
            _ if self.samba.is_none() => "grpc",
            Clustering::Separate if !self.clusterd => "separate",
            Clustering::Ctdb if !self.clusterd => "beside-ctdb",
            Clustering::Separate => "active-passive",
            Clustering::Ctdb => "all-active",
        }
    }
}

impl Cluster {
    /// Forms a cluster of the first `nodes` nodes. Returns when all their sidecars run and vote.
    pub(super) async fn form(&mut self, nodes: usize, topology: &str) -> Result<()> {
        self.set_up(0, &["init", "--topology", topology], "").await?;
        self.start_sidecar(0)?;
        self.start_clusterd(0)?;
        self.wait_until("the first node", 0, |status| status.has_quorum).await?;
        for node in 1..nodes {
            self.add_node(node).await?;
            self.start_sidecar(node)?;
            self.start_clusterd(node)?;
        }
        let all_vote = |status: &StatusResponse| {
            status.nodes.iter().filter(|member| member.votes && !member.is_joining).count() == nodes
        };
        for node in 0..nodes {
            self.wait_until("the votes of all nodes", node, all_vote).await?;
        }
        Ok(())
    }

    /// Adds `node` to the cluster without starting it. `node` must be the next
    /// [spare](ClusterOptions::spares) node. Node 0 admits it.
    pub async fn add_node(&mut self, node: usize) -> Result<()> {
        self.add_node_through(0, node).await
    }

    /// Like [`Self::add_node`], with a token of the node `through`.
    pub async fn add_node_through(&mut self, through: usize, node: usize) -> Result<()> {
        let role = if self.file_servers().contains(&node) { "file-server" } else { "voter" };
        let created = self.run(through, &["token", "create", role, "--output", "json"]).await?;
        let created: serde_json::Value = serde_json::from_str(&created)?;
        let mut join = vec!["join"];
        join.extend((self.remote == Some(node)).then_some("--remote"));
        self.set_up(node, &join, created["token"].as_str().context("no token was printed")?).await?;
        let id = daemon::config::Config::load(self.config_file(node))?.node.id;
        ensure!(id == node_id(node), "{} has joined with the id {id}", node_name(node));
        Ok(())
    }

    /// Runs `init` or `join` on a node's machine. The node is named after its role and id, as in `files2`.
    async fn set_up(&mut self, index: usize, verb: &[&str], token: &str) -> Result<()> {
        let kind = if self.file_servers().contains(&index) { "files" } else { "voter" };
        let node = &mut self.nodes[index];
        let (program, run_as) = node.release.program(&self.program);
        let mut command = tokio::process::Command::from(Machine::command(node.machine.as_ref(), program));
        command.env("HOLDFAST_TOKEN", token);
        command.env(RUN_AS, run_as).args(verb).arg("--config").arg(&node.config);
        command.args(["--name", &format!("{kind}{}", node_id(index))]);
        command.args(["--address", &node.seen_at.to_string(), "--write-smb-conf", "--no-start"]);
        command.env("CTDB_BASE", node.config.with_file_name(""));
        if let Some(ctdbd) = &node.ctdbd {
            command.envs(ctdbd.environment());
        }
        // As in the guide, persistent handles are enabled only after the setup has enabled clustering.
        let edit = |from: &str, to: &str| {
            let file = node.smbd.as_ref().map(Smbd::config_file);
            file.map_or(Ok(()), |file| fs::write(&file, fs::read_to_string(&file)?.replace(from, to)))
        };
        edit("\tpersistent handles", "#persistent handles")?;
        let output =
            command.stdin(Stdio::null()).kill_on_drop(true).output().await.map_err(prepare(program))?;
        edit("#persistent handles", "\tpersistent handles")?;
        let printed = [output.stdout, output.stderr].concat();
        ensure!(output.status.success(), "holdfast {}: {}", verb[0], String::from_utf8_lossy(&printed));
        node.is_member = true;
        Ok(())
    }
}
