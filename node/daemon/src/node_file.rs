//! The file `node.toml`, which holds a machine's identity in the cluster. Keeping the identity there lets
//! `holdfast.toml` be the same on all nodes.
//!
//! The file is kept outside the data directory, so that it survives the loss of that directory. A node that
//! has lost its data needs the file to find its cluster again, and must not form a new cluster instead.

use std::path::{Path, PathBuf};

use anyhow::Context;
use cluster::config::Peer;
pub use pki::tokens::Role;
use serde::{Deserialize, Serialize};
use steering::public_addresses::PublicAddressConfig;

use crate::files::{Readers, read_if_there, write};

const HEADER: &str = "\
# Which node this machine is. Holdfast writes this file. Never copy it to another machine.
# docs/operating/nodes.md says when to edit it.
";

/// The content of `node.toml`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// The id of this node.
    pub id: u64,
    /// What this node does.
    pub role: Role,
    /// Whether this file server has storage of its own, with delayed copies of the shares.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub remote: bool,
    /// The id of the cluster, in hexadecimal. It is `None` on the first node until that node has formed the
    /// cluster.
    pub cluster_id: Option<String>,
    /// The nodes of the cluster. This node takes its name and address from its own entry, and the sidecar
    /// keeps the other entries up to date.
    pub nodes: Vec<Peer>,
    /// The initial settings. Only the first node has them, and only until it has formed the cluster.
    pub initial: Option<Initial>,
}

/// The settings with which a new cluster starts.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Initial {
    /// How long a node may be silent before it is declared down. With `None`, `[cluster.timing]` applies.
    pub node_down_after_ms: Option<u64>,
    /// The public addresses that the cluster moves between its nodes.
    pub public_addresses: Vec<PublicAddressConfig>,
    /// Reserved node ids. A machine that joins from one of these addresses gets the corresponding id.
    pub expected_nodes: Vec<Peer>,
    /// Whether the topology is `active-passive`. A repeated `holdfast init` needs this, because `smb.conf`
    /// may not have its lines yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_active_passive: bool,
}

impl NodeFile {
    /// The path of the `node.toml` that belongs to the configuration file at `config`.
    #[must_use]
    pub fn beside(config: &Path) -> PathBuf {
        config.with_file_name("node.toml")
    }

    /// Reads the `node.toml` beside a configuration file. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or parsed.
    pub fn load(config: &Path) -> anyhow::Result<Option<Self>> {
        let path = Self::beside(config);
        let parsed = read_if_there(&path)?.map(|text| toml::from_str(&text));
        parsed.transpose().with_context(|| format!("{} cannot be parsed", path.display()))
    }

    /// Writes the `node.toml` beside a configuration file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn save(&self, config: &Path) -> anyhow::Result<()> {
        write(&Self::beside(config), self.text()?, Readers::All)
    }

    pub(crate) fn text(&self) -> anyhow::Result<String> {
        Ok(format!("{HEADER}\n{}", toml::to_string(self)?))
    }
}
