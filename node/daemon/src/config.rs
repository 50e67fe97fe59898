//! The configuration. `ClusterConfig` describes the whole cluster, and `NodeConfig` describes this node
//! alone. The cluster's name must be the same on all nodes, but initial values such as timeouts and limits
//! may differ.
//!
//! One TOML file holds both. It is read once and checked as a whole: [`Config::load`] reports all problems
//! together. The configuration is passed as a value; nothing here is global. Each component defines and
//! checks its own section, and this module assembles them.
//!
//! The file can be the same on all nodes, because the [`NodeFile`] beside it identifies the node.

pub mod retired;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use cluster::config::{LimitsConfig, Peer, TimingConfig, WrittenTiming};
use serde::{Deserialize, Serialize};
use smb_service::config::SambaConfig;
use steering::public_addresses::{self, PublicAddressConfig};
use storage::config::StorageConfig;
use support::config::{Problems, is_loopback, too_long_for_a_socket};

use crate::node_file::{Initial, NodeFile, Role};
use crate::telemetry::{self, LogFormat};

/// The configuration file of a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The part that is the same on all nodes.
    pub cluster: ClusterConfig,
    /// The part that belongs to this node alone.
    pub node: NodeConfig,
    /// The settings for the local Samba. Without this section, the node either only votes or works with an
    /// SMB server other than Samba.
    pub samba: Option<SambaConfig>,
    /// The storage of Samba's shares. Without this section, Holdfast does not fence the storage.
    pub storage: Option<StorageConfig>,
    /// The path from which this configuration was loaded.
    #[serde(skip)]
    pub path: PathBuf,
    /// The `node.toml` beside the configuration file, if any. Its values have already been merged into the
    /// other fields.
    #[serde(skip)]
    pub node_file: Option<NodeFile>,
}

/// The part of the configuration that describes the whole cluster. The cluster name must match on all nodes,
/// because peers refuse a node with a different name. The nodes, timeouts and limits may differ, because they
/// are only initial values. `holdfast nodes` and `holdfast settings set` change them later.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// The name of the cluster, 1 to 64 bytes.
    pub name: String,
    /// The id of an existing cluster, as `holdfast nodes` shows it. If the id is set, this node joins no
    /// other cluster, and never forms a new one. It comes from the [`NodeFile`].
    #[serde(skip_deserializing)]
    pub id: Option<String>,
    /// The initial members of a new cluster. After the cluster has been formed, this node still reads its own
    /// address from this list. The other entries then serve only to find the cluster. The list comes from the
    /// [`NodeFile`].
    #[serde(skip_deserializing)]
    pub nodes: Vec<Peer>,
    /// The initial public addresses. They apply only until the cluster has a list of its own.
    #[serde(default)]
    pub public_addresses: Vec<PublicAddressConfig>,
    /// The initial timeouts of a new cluster.
    #[serde(default)]
    pub timing: WrittenTiming,
    /// The initial limits of a new cluster.
    #[serde(default)]
    pub limits: LimitsConfig,
}

/// The part of the configuration that belongs to this node alone.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The id of this node, from the [`NodeFile`].
    #[serde(skip_deserializing)]
    pub id: u64,
    /// The address to listen on, if it differs from the node's address in `node.toml`. Set it behind a
    /// NAT, or to listen on all interfaces.
    pub listen: Option<SocketAddr>,
    /// The directory for the Raft log and the stored state.
    pub data_dir: PathBuf,
    /// A tmpfs directory for the note that the watchdog runs. By default, that note is in `data_dir`.
    pub memory_dir: Option<PathBuf>,
    /// The directory with the certificates of this node. See [`pki::tls`].
    #[serde(default = "default_tls")]
    pub tls: PathBuf,
    /// Disables mutual TLS. Allowed only if all nodes run on one machine. Every local user then has full
    /// access.
    #[serde(default)]
    pub plain_text: bool,
    /// The unix socket for operators on this machine. Root and the group `holdfast` may use it.
    #[serde(default = "default_operator_socket")]
    pub operator_socket: PathBuf,
    /// A unix socket through which an SMB server on this machine can reach the sidecar. The socket's owner
    /// and group may use it.
    pub handle_socket: Option<PathBuf>,
    /// The directory with the hooks of this node. See `docs/operating/hooks.md`.
    #[serde(default = "default_hooks_dir")]
    pub hooks_dir: PathBuf,
    /// Where to serve health and metrics over HTTP. By default they are not served.
    pub http: Option<SocketAddr>,
    /// The log filter, in the syntax of `tracing`: `info`, `node=debug`.
    #[serde(default = "default_log")]
    pub log: String,
    /// The log format: `text` or `json`.
    #[serde(default)]
    pub log_format: LogFormat,
}

fn default_tls() -> PathBuf {
    "/etc/holdfast/tls".into()
}

fn default_operator_socket() -> PathBuf {
    "/run/holdfast/operator.sock".into()
}

fn default_hooks_dir() -> PathBuf {
    "/etc/holdfast/hooks.d".into()
}

fn default_log() -> String {
    "info".to_owned()
}

impl Config {
    /// Reads and checks a configuration file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or parsed, or if [`Config::problems`] finds any problem.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let file = path.display();
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read the configuration {file}"))?;
        Self::parse(path, &text, NodeFile::load(path)?)
    }

    /// Like [`Self::load`], but takes the contents of the configuration file and of `node.toml` as arguments.
    ///
    /// # Errors
    ///
    /// Fails if the text cannot be parsed, or if [`Config::problems`] finds any problem.
    pub fn parse(path: &Path, text: &str, node_file: Option<NodeFile>) -> anyhow::Result<Self> {
        let file = path.display();
        let mut config = Self::without_node(path, text)?;
        let beside = NodeFile::beside(path).display().to_string();
        let Some(node_file) = node_file else {
            bail!(
                "this machine is not a node, because {beside} is missing: run `holdfast init` or `holdfast join`"
            );
        };
        config.adopt(node_file);
        let problems = config.problems();
        ensure!(
            problems.is_empty(),
            "the configuration {file} with {beside} is not usable:\n{}",
            Problems(problems)
        );
        Ok(config)
    }

    /// Parses `text`, the content of the file at `path`. The result lacks the values of the [`NodeFile`].
    pub(crate) fn without_node(path: &Path, text: &str) -> anyhow::Result<Self> {
        let config: Self = toml::from_str(text)
            .with_context(|| format!("the configuration {} cannot be parsed", path.display()))?;
        Ok(Self { path: path.to_owned(), ..config })
    }

    fn adopt(&mut self, file: NodeFile) {
        self.node.id = file.id;
        self.cluster.id.clone_from(&file.cluster_id);
        self.cluster.nodes.clone_from(&file.nodes);
        if let Some(initial) = &file.initial {
            self.cluster.public_addresses.extend_from_slice(&initial.public_addresses);
        }
        if file.role == Role::Voter {
            self.samba = None;
            self.storage = None;
            self.node.handle_socket = None;
        }
        // The section describes the storage of the main site. No node takes over from a remote one by itself,
        // so that needs no fence.
        if file.remote {
            self.storage = None;
        }
        self.node_file = Some(file);
    }

    /// Whether this node is a file server or only a voter.
    #[must_use]
    pub fn role(&self) -> Role {
        self.node_file.as_ref().map_or(Role::FileServer, |file| file.role)
    }

    /// Whether this node has storage of its own, with delayed copies of the shares.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        self.node_file.as_ref().is_some_and(|file| file.remote)
    }

    fn initial(&self) -> Option<&Initial> {
        self.node_file.as_ref()?.initial.as_ref()
    }

    /// The public addresses that are written in the configuration file. This excludes the addresses that
    /// `holdfast init` has put in `node.toml`.
    pub(crate) fn written_public_addresses(&self) -> &[PublicAddressConfig] {
        let all = &self.cluster.public_addresses;
        let added = self.initial().map_or(&[][..], |initial| &initial.public_addresses);
        all.strip_suffix(added).unwrap_or(all)
    }

    /// The timeouts of a new cluster.
    #[must_use]
    pub fn first_timing(&self) -> TimingConfig {
        let timeout = self.initial().and_then(|initial| initial.node_down_after_ms);
        timeout.map_or_else(|| self.cluster.timing.into(), TimingConfig::following)
    }

    /// Returns the nodes that count as known when the DFS and public address settings are validated.
    ///
    /// Every node that those settings mention counts as known. Removing a node from
    /// the cluster deletes it from `node.toml`, but the settings may still mention it. That must not keep the
    /// remaining sidecars from starting.
    fn nameable_nodes(&self) -> Vec<Peer> {
        let dfs = self.samba.iter().flat_map(|samba| &samba.dfs);
        let servers = dfs.flat_map(|dfs| &dfs.servers).map(|server| server.node);
        let preferred = self.cluster.public_addresses.iter().filter_map(|address| address.preferred_node);
        let named = servers.chain(preferred);
        self.cluster.nodes.iter().cloned().chain(named.map(|id| Peer::unnamed(id, String::new()))).collect()
    }

    /// The path of the shared page from which the local SMB service reads its lease. For an SMB server that
    /// uses [`NodeConfig::handle_socket`], this is the socket's path with `.lease` appended.
    #[must_use]
    pub fn lease_page(&self) -> Option<PathBuf> {
        if let Some(samba) = &self.samba {
            return Some(samba.run_dir.join(shim_protocol::PAGE_FILE));
        }
        let mut page = self.node.handle_socket.clone()?.into_os_string();
        page.push(".lease");
        Some(page.into())
    }

    /// Returns the paths that this node's `clusterd` uses, and the path of its key file.
    ///
    /// # Errors
    ///
    /// Fails if the configuration has no `[samba.clusterd]`.
    pub fn clusterd(&self) -> anyhow::Result<(clusterd::Paths, PathBuf)> {
        let of = |samba: &SambaConfig| Some((samba.clusterd_paths()?, samba.clusterd.as_ref()?.key.clone()));
        let missing =
            || anyhow::anyhow!("the configuration has no [samba.clusterd]: see docs/operating/all-active.md");
        self.samba.as_ref().and_then(of).ok_or_else(missing)
    }

    /// Checks the format of the data directories of the sidecar and of `clusterd`, and changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if one of them has data that this release cannot read.
    pub fn check_data_formats(&self) -> anyhow::Result<()> {
        statedb::store::directory::check(&self.node.data_dir, "log")?;
        self.clusterd().map_or(Ok(()), |(paths, _)| paths.check_format())
    }

    /// The path of the key that all file servers share. Voters do not have this key.
    #[must_use]
    pub fn key_file(&self) -> PathBuf {
        self.clusterd().map_or_else(|_| self.node.tls.with_file_name("clusterd.key"), |(_, key)| key)
    }

    /// One message for each invalid value. Empty for a usable configuration.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let nodes = &self.cluster.nodes;
        if self.cluster.name.is_empty() || self.cluster.name.len() > 64 {
            problems.push("[cluster] name: must have 1 to 64 bytes".to_owned());
        }
        if self.cluster.id.is_some() && self.cluster.parsed_id().is_none() {
            problems.push(
                "cluster_id in node.toml: must be the hexadecimal id that `holdfast nodes` shows".to_owned(),
            );
        }
        Peer::problems(nodes, self.cluster.id.is_none(), &mut problems);
        let addresses = &self.cluster.public_addresses;
        let are_separate = self.samba.as_ref().is_some_and(|samba| samba.clusterd.is_none());
        problems.extend(public_addresses::config::problems(addresses, &self.nameable_nodes(), are_separate));
        self.first_timing().problems(&mut problems);
        self.cluster.limits.problems(&mut problems);
        if !nodes.iter().any(|node| node.id == self.node.id) {
            problems.push(format!("id = {} in node.toml: the cluster has no such node", self.node.id));
        }
        if self.node.data_dir.as_os_str().is_empty() {
            problems.push("[node] data_dir: must not be empty".to_owned());
        }
        let sockets = [
            ("operator_socket", Some(&self.node.operator_socket)),
            ("handle_socket", self.node.handle_socket.as_ref()),
        ];
        for (name, path) in sockets {
            let Some(path) = path else { continue };
            if path.as_os_str().is_empty() {
                problems.push(format!("[node] {name}: must not be empty; omit it for the default"));
            }
            problems.extend(too_long_for_a_socket(&format!("[node] {name}"), path, path));
        }
        if self.node.plain_text {
            let listen = self.node.listen.map(|address| address.to_string());
            let addresses = nodes.iter().map(|node| &node.address).chain(&listen);
            for address in addresses.filter(|address| !is_loopback(address)) {
                problems.push(format!(
                    "[node] plain_text: {address} can be reached from other machines, where everybody could read and change the traffic; remove this setting, and make certificates with `holdfast pki`"
                ));
            }
        }
        if let Err(error) = telemetry::filter(&self.node.log) {
            problems.push(format!("[node] log = {:?}: {error}", self.node.log));
        }
        if self.clusterd().is_ok() && self.node.id > clusterd::NODE_ID_MAX {
            problems.push(format!("[samba.clusterd]: needs a node id of at most {}", clusterd::NODE_ID_MAX));
        }
        if self.is_remote() && self.samba.is_none() {
            problems.push("remote in node.toml: needs a file server with [samba]".to_owned());
        }
        if let Some(storage) = &self.storage {
            storage.problems(&mut problems);
            let above = storage.mounts.iter().filter(|mount| self.node.data_dir.starts_with(mount));
            problems.extend(
                above.map(|point| {
                    format!("[storage] mounts: {point} would be unmounted with [node] data_dir")
                }),
            );
            problems.extend(self.samba.is_none().then(|| "[storage]: needs [samba]; remove it".to_owned()));
        }
        if let Some(samba) = &self.samba {
            samba.problems(&mut problems);
            problems
                .extend(samba.dfs.iter().flat_map(|dfs| dfs.problems(&self.nameable_nodes(), self.node.id)));
        }
        problems
    }

    /// This node's entry in `node.toml`.
    #[must_use]
    pub fn own_entry(&self) -> Option<&Peer> {
        self.cluster.nodes.iter().find(|node| node.id == self.node.id)
    }
}

impl ClusterConfig {
    /// The value of [`Self::id`]. `None` if it is missing or invalid.
    #[must_use]
    pub fn parsed_id(&self) -> Option<u64> {
        u64::from_str_radix(self.id.as_ref()?, 16).ok().filter(|id| *id != 0)
    }
}

#[cfg(test)]
mod tests {
    use statedb::Limits;

    use super::*;

    fn config(edit: impl FnOnce(&mut Config)) -> Vec<String> {
        let text = r#"
            [cluster]
            name = "files"
            [node]
            data_dir = "/var/lib/holdfast"
        "#;
        let mut config: Config = toml::from_str(text).expect("the sample is well formed");
        config.node.id = 2;
        config.cluster.nodes = (1..=3).map(|id| Peer::unnamed(id, format!("127.0.0.1:740{id}"))).collect();
        edit(&mut config);
        config.problems()
    }

    #[test]
    fn the_defaults_are_safe() {
        assert_eq!(config(|_| {}), Vec::<String>::new());
    }

    #[test]
    fn limits_out_of_range_are_refused_with_their_range() {
        let problems = config(|config| {
            config.cluster.limits = LimitsConfig { state_bytes_max: 0, locks_max: 32_769, ..<_>::default() }
        });
        for expected in ["state_bytes_max = 0: must be 1 to", "locks_max = 32769: must be 1 to 32768"] {
            assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:?}");
        }
        assert_eq!(problems.len(), 2);
    }

    #[test]
    fn the_limits_of_the_file_become_the_limits_of_the_state() {
        let limits = |text: &str| -> Limits {
            let nodes = "[cluster]\nname = \"files\"\n";
            let node = "[node]\ndata_dir = \"/d\"\n";
            let config: Config =
                toml::from_str(&format!("{nodes}[cluster.limits]\n{text}{node}")).expect("well formed");
            config.cluster.limits.into()
        };
        assert_eq!(limits(""), Limits::DEFAULT);
        let text = "state_bytes_max = 1\nuser_bytes_max = 8\nlocks_max = 3\n";
        let expected = Limits { state_bytes_max: 1, user_bytes_max: 8, locks_max: 3, ..Limits::DEFAULT };
        assert_eq!(limits(text), expected);
    }

    #[test]
    fn plain_text_is_only_for_loopback_addresses() {
        assert_eq!(config(|config| config.node.plain_text = true), Vec::<String>::new());
        for (address, is_loopback) in [
            ("127.0.0.9:1", true),
            ("localhost:1", true),
            ("[::1]:1", true),
            ("10.1.0.1:1", false),
            ("0.0.0.0:1", false),
            ("[::]:1", false),
            ("127.0.0.1.example.org:1", false),
            ("node1:1", false),
        ] {
            assert_eq!(super::is_loopback(address), is_loopback, "{address}");
        }
        let problems = config(|config| {
            config.node.plain_text = true;
            config.cluster.nodes[2].address = "node3:7400".to_owned();
            config.node.listen = Some("0.0.0.0:7400".parse().expect("an address"));
        });
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert!(problems[0].contains("node3:7400 can be reached from other machines"), "{problems:?}");
        assert!(problems[1].contains("0.0.0.0:7400") && problems[1].contains("holdfast pki"), "{problems:?}");
    }

    #[test]
    fn a_socket_path_that_is_empty_or_too_long_is_refused() {
        let problems = config(|config| config.node.handle_socket = Some("".into()));
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains("[node] handle_socket: must not be empty"));
        let problems = config(|config| config.node.handle_socket = Some("/run/long".repeat(12).into()));
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains("108 bytes, more than 107"), "{problems:?}");
    }

    #[test]
    fn only_an_existing_cluster_may_have_an_even_number_of_nodes() {
        for (id, expected) in
            [(None, "2 given"), (Some("files"), "cluster_id in node.toml: must be"), (Some("1f"), "[]")]
        {
            let problems = config(|config| {
                config.cluster.nodes.pop();
                config.cluster.id = id.map(str::to_owned);
            });
            assert!(format!("{problems:?}").contains(expected), "{problems:?}");
        }
    }
}
