//! The configuration: [`ClusterConfig`], on which all nodes must agree, and [`NodeConfig`], which may differ.
//!
//! One TOML file holds both. It is read once and checked as a whole: [`Config::load`] reports all problems
//! together. The configuration is passed as a value; nothing here is global.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use statedb::{Limits, Millis, ShareName};

use crate::steering::dfs::config::DfsConfig;
use crate::steering::public_addresses::{self, PublicAddressConfig};
use crate::telemetry::{self, LogFormat};

/// Samba's persistent ids are divided into this many slots, so that two nodes never draw the same id. The
/// slot of a node is the position of its id among the cluster's ids.
const NODES_MAX: usize = 8;

/// The largest `opens_max`. At 2 KiB each, so many opens take 8 GiB.
const OPENS_MAX_MAX: u64 = 4_000_000;

/// The largest `waiting_max`. At 2 KiB each, so many waiting CREATEs take 2 GiB.
const WAITING_MAX_MAX: u64 = 1_000_000;

/// The largest `locks_max`. So many locks take up to 0.9 MB of a log entry, which holds at most 1 MiB.
const LOCKS_MAX_MAX: u64 = 32_768;

/// The longest wait for the acknowledgement of a break. SMB clients wait for an answer for a few minutes at
/// most.
const BREAK_TIMEOUT_MAX_MS: u64 = 10 * 60 * 1000;

/// The largest `node_down_after_ms`. No service lease is longer.
pub(crate) const NODE_DOWN_AFTER_MAX: Duration = Duration::from_secs(60);

/// The longest path of a unix socket in bytes: `sun_path` without its terminating zero.
const SOCKET_PATH_LEN_MAX: usize = 107;

/// The configuration file of a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The part that is the same on all nodes.
    pub cluster: ClusterConfig,
    /// The part that belongs to this node alone.
    pub node: NodeConfig,
    /// The Samba beside this node. Without it, the node only votes, or serves another SMB server.
    pub samba: Option<SambaConfig>,
}

/// The part of the configuration that is the same on all nodes. Peers compare [`ClusterConfig::fingerprint`],
/// and refuse a node whose name or nodes differ. Times and limits may differ: they only apply to a new
/// cluster, and later `holdfast settings set` changes them.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// The name of the cluster, 1 to 64 bytes.
    pub name: String,
    /// Every node of the cluster.
    pub nodes: Vec<Peer>,
    /// The addresses to which clients connect, and which Holdfast moves between the nodes. Empty if something
    /// else moves them.
    #[serde(default)]
    pub public_addresses: Vec<PublicAddressConfig>,
    /// The times of a new cluster.
    #[serde(default)]
    pub timing: Timing,
    /// The limits of a new cluster.
    #[serde(default)]
    pub limits: LimitsConfig,
}

/// One node of the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Its id, 1 or more. An id is never given to another machine.
    pub id: u64,
    /// Where its peers and operators reach it: `host:port`.
    pub address: String,
}

/// Times in milliseconds. With the defaults, a client can reclaim its handle within a second of a node's
/// death. These are the first times of a new cluster. Those in effect are in
/// [`crate::cluster::settings::Times`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timing {
    /// How often each node sends a heartbeat to every other node.
    pub heartbeat_interval_ms: u64,
    /// After a heartbeat of its leader, a follower votes for no other node for this time.
    pub leader_lease_ms: u64,
    /// How long one sync of the log may take. A slower disk is reported. If a leader dies, it may also end
    /// the SMB services of other nodes.
    pub disk_sync_max_ms: u64,
    /// A node that has not reached a quorum for this time ends its SMB service.
    pub self_fence_after_ms: u64,
    /// How far the clocks of two nodes may drift apart within `node_down_after_ms`.
    pub clock_skew_max_ms: u64,
    /// The leader declares a node down after not hearing from it for this time.
    pub node_down_after_ms: u64,
}

/// Limits of the replicated state, and how long the cluster waits for clients. See [`Limits`]. These are the
/// first limits of a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// Opens in the cluster.
    pub opens_max: u64,
    /// CREATEs in the cluster that wait for a break.
    pub waiting_max: u64,
    /// Byte-range locks of one open.
    pub locks_max: u64,
    /// How long a client may take to acknowledge a break. After this time, the break counts as acknowledged.
    pub break_timeout_ms: u64,
    /// The same for the oplock of a persistent open.
    pub persistent_oplock_break_timeout_ms: u64,
    /// The same for the lease of a persistent open.
    pub persistent_lease_break_timeout_ms: u64,
    /// The longest timeout that a client may request for a resilient open.
    pub resiliency_timeout_max_ms: u64,
}

/// The part of the configuration that belongs to this node alone.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The id of this node in `[cluster] nodes`.
    pub id: u64,
    /// The address to listen on, if it is not the node's address in the cluster: behind a NAT, or to listen
    /// on all interfaces.
    pub listen: Option<SocketAddr>,
    /// The directory for the Raft log and the stored state.
    pub data_dir: PathBuf,
    /// A directory in a file system in memory (tmpfs) for the newest entries of the log. With it, clients do
    /// not wait for the disk while all nodes work. Without it, every grant waits until a majority of the
    /// nodes has synced it.
    pub memory_dir: Option<PathBuf>,
    /// The directory with the certificates of this node. See [`crate::cluster::net::tls`].
    #[serde(default = "default_tls")]
    pub tls: PathBuf,
    /// Whether the address is used in plain text, without certificates. Only possible if all nodes run on one
    /// machine. Every user of that machine can then do everything.
    #[serde(default)]
    pub plain_text: bool,
    /// The unix socket for operators on this machine. Root and the group `holdfast` may use it.
    #[serde(default = "default_operator_socket")]
    pub operator_socket: PathBuf,
    /// A unix socket through which an SMB server on this machine can reach the sidecar. Its owner and its
    /// group may use it.
    pub handle_socket: Option<PathBuf>,
    /// The directory with the hooks of this node. See [`crate::smbd::hooks`].
    #[serde(default = "default_hooks_dir")]
    pub hooks_dir: PathBuf,
    /// Where to serve health and metrics over HTTP. By default they are not served.
    pub http: Option<SocketAddr>,
    /// What to log, as a filter of `tracing`: `info`, `node=debug`.
    #[serde(default = "default_log")]
    pub log: String,
    /// The form of the log: `text` or `json`.
    #[serde(default)]
    pub log_format: LogFormat,
}

/// The Samba beside this node.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SambaConfig {
    /// The directory in which the shim finds this sidecar. `smbd` gets it in `HOLDFAST_RUN_DIR`. It should be
    /// in memory: every `smbd` process reads the shared page in it many times a second.
    pub run_dir: PathBuf,
    /// The `smb.conf` of this node's `smbd`.
    pub smb_conf: PathBuf,
    /// The `smbd` program. It is run to learn its version.
    #[serde(default = "default_smbd")]
    pub smbd: PathBuf,
    /// Samba's `testparm`, of the same version. It reads `smb_conf`. A name without a directory is looked up
    /// in PATH.
    #[serde(default = "default_testparm")]
    pub testparm: PathBuf,
    /// Shares that Holdfast does not protect, in addition to `IPC$`.
    #[serde(default)]
    pub unprotected_shares: Vec<String>,
    /// Whether to end an `smbd` that serves protected shares without Holdfast although it should be
    /// protected. If false, it is only reported.
    #[serde(default = "default_end_unprotected_smbd")]
    pub end_unprotected_smbd: bool,
    /// The links of a DFS namespace that lead clients to the node that serves their share.
    pub dfs: Option<DfsConfig>,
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

fn default_smbd() -> PathBuf {
    "/usr/sbin/smbd".into()
}

fn default_testparm() -> PathBuf {
    "testparm".into()
}

fn default_end_unprotected_smbd() -> bool {
    true
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_interval_ms: 40,
            leader_lease_ms: 120,
            disk_sync_max_ms: 100,
            self_fence_after_ms: 530,
            clock_skew_max_ms: 50,
            node_down_after_ms: 600,
        }
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Limits::DEFAULT.into()
    }
}

impl LimitsConfig {
    /// Appends one message for each invalid value.
    pub(crate) fn problems(&self, problems: &mut Vec<String>) {
        let Self {
            opens_max,
            waiting_max,
            locks_max,
            break_timeout_ms,
            persistent_oplock_break_timeout_ms,
            persistent_lease_break_timeout_ms,
            resiliency_timeout_max_ms,
        } = *self;
        for (name, value, max, why) in [
            ("opens_max", opens_max, OPENS_MAX_MAX, "no node has the memory for more"),
            ("waiting_max", waiting_max, WAITING_MAX_MAX, "no node has the memory for more"),
            ("locks_max", locks_max, LOCKS_MAX_MAX, "a message between nodes holds no more"),
            ("break_timeout_ms", break_timeout_ms, BREAK_TIMEOUT_MAX_MS, "waiting clients would give up"),
            (
                "persistent_oplock_break_timeout_ms",
                persistent_oplock_break_timeout_ms,
                BREAK_TIMEOUT_MAX_MS,
                "waiting clients would give up",
            ),
            (
                "persistent_lease_break_timeout_ms",
                persistent_lease_break_timeout_ms,
                BREAK_TIMEOUT_MAX_MS,
                "waiting clients would give up",
            ),
            (
                "resiliency_timeout_max_ms",
                resiliency_timeout_max_ms,
                Limits::DEFAULT.durable_open_timeout_max.0,
                "no open outlives its connection for longer",
            ),
        ] {
            if !(1..=max).contains(&value) {
                problems.push(format!("[cluster.limits] {name} = {value}: must be 1 to {max}; {why}"));
            }
        }
    }
}

impl Timing {
    /// Appends one message for each invalid value.
    pub(crate) fn problems(&self, problems: &mut Vec<String>) {
        let mut require = |holds: bool, what: String| {
            if !holds {
                problems.push(format!("[cluster.timing] {what}"));
            }
        };
        let Self {
            heartbeat_interval_ms: heartbeat,
            leader_lease_ms: lease,
            disk_sync_max_ms: disk,
            self_fence_after_ms: fence,
            clock_skew_max_ms: skew,
            node_down_after_ms: down,
        } = *self;
        require(heartbeat >= 5, format!("heartbeat_interval_ms = {heartbeat}: must be at least 5"));
        require(
            heartbeat.saturating_mul(3) <= lease,
            format!(
                "3 × heartbeat_interval_ms ({heartbeat}) ≤ leader_lease_ms ({lease}) does not hold: two lost heartbeats would start an election"
            ),
        );
        require(
            statedb::Timing::from(*self).leaderless_at_most().0 <= fence,
            format!(
                "leader_lease_ms ({lease}) + 5 × heartbeat_interval_ms ({heartbeat}) + 2 × disk_sync_max_ms ({disk}) ≤ self_fence_after_ms ({fence}) does not hold: the death of the leader would stop every other SMB service"
            ),
        );
        require(
            fence.saturating_add(skew) < down,
            format!(
                "self_fence_after_ms ({fence}) + clock_skew_max_ms ({skew}) < node_down_after_ms ({down}) does not hold: a node could still serve a file after another node has taken over its opens"
            ),
        );
        require(
            Duration::from_millis(down) <= NODE_DOWN_AFTER_MAX,
            format!(
                "node_down_after_ms = {down}: must be at most {}, or clients give up before their handle comes back",
                NODE_DOWN_AFTER_MAX.as_millis()
            ),
        );
    }
}

impl SambaConfig {
    /// The shares that Holdfast does not protect. The one with DFS links is among them: it has no files, and
    /// every node serves its own.
    pub(crate) fn unprotected(&self) -> BTreeSet<ShareName> {
        let named = self.unprotected_shares.iter().chain(self.dfs.iter().map(|dfs| &dfs.share));
        named.map(String::as_str).chain(["IPC$"]).map(ShareName::new).collect()
    }

    fn problems(&self, problems: &mut Vec<String>) {
        let paths = [
            ("run_dir", &self.run_dir),
            ("smb_conf", &self.smb_conf),
            ("smbd", &self.smbd),
            ("testparm", &self.testparm),
        ];
        for (name, _) in paths.iter().filter(|(_, path)| path.as_os_str().is_empty()) {
            problems.push(format!("[samba] {name}: must not be empty"));
        }
        let socket = self.run_dir.join(frame::SOCKET_FILE);
        problems.extend(too_long_for_a_socket("[samba] run_dir", &self.run_dir, &socket));
    }
}

/// The problem of a setting that puts a unix socket at `socket`, if that path is too long.
fn too_long_for_a_socket(setting: &str, value: &Path, socket: &Path) -> Option<String> {
    let len = socket.as_os_str().len();
    (len > SOCKET_PATH_LEN_MAX).then(|| {
        format!("{setting} = {value:?}: the path of the socket has {len} bytes, more than {SOCKET_PATH_LEN_MAX}; choose a shorter one")
    })
}

/// Whether the text has the form `host:port`. The host is a name, an IPv4 address, or an IPv6 address in
/// brackets.
pub(crate) fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(host) => host.parse::<Ipv6Addr>().is_ok(),
        None => is_host(host),
    };
    is_host && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Whether the text can be the name of a host, or an IPv4 address.
pub(crate) fn is_host(host: &str) -> bool {
    !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

/// Whether an address of the form `host:port` can only be reached from this machine.
pub(crate) fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}")]
    Read {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The file is not valid TOML, or has fields of the wrong type or name.
    #[error("the configuration {path} cannot be parsed")]
    Parse {
        /// Which file.
        path: PathBuf,
        /// Where and why.
        source: Box<toml::de::Error>,
    },
    /// The file can be parsed, but has invalid values.
    #[error("the configuration {path} is not usable:\n{problems}")]
    Invalid {
        /// Which file.
        path: PathBuf,
        /// One problem on each line.
        problems: Problems,
    },
}

/// A list of problems, one on each line.
#[derive(Debug, PartialEq, Eq)]
pub struct Problems(pub Vec<String>);

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, problem) in self.0.iter().enumerate() {
            let newline = if position == 0 { "" } else { "\n" };
            write!(f, "{newline}  - {problem}")?;
        }
        Ok(())
    }
}

impl Config {
    /// Reads and checks a configuration file.
    ///
    /// # Errors
    ///
    /// If the file cannot be read or parsed, or if [`Config::problems`] finds any problem.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path)
            .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        let config: Self = toml::from_str(&text)
            .map_err(|source| ConfigError::Parse { path: path.to_owned(), source: Box::new(source) })?;
        let problems = config.problems();
        if problems.is_empty() {
            Ok(config)
        } else {
            Err(ConfigError::Invalid { path: path.to_owned(), problems: Problems(problems) })
        }
    }

    /// The path of the page from which the SMB service beside this node reads its lease. For an SMB server
    /// that uses [`NodeConfig::handle_socket`], this is the path of the socket with `.lease` appended.
    #[must_use]
    pub fn lease_page(&self) -> Option<PathBuf> {
        if let Some(samba) = &self.samba {
            return Some(samba.run_dir.join(frame::PAGE_FILE));
        }
        let mut page = self.node.handle_socket.clone()?.into_os_string();
        page.push(".lease");
        Some(page.into())
    }

    /// One message for each invalid value. Empty for a usable configuration.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let nodes = &self.cluster.nodes;
        if self.cluster.name.is_empty() || self.cluster.name.len() > 64 {
            problems.push("[cluster] name: must have 1 to 64 bytes".to_owned());
        }
        if !matches!(nodes.len(), 1 | 3 | 5 | 7) {
            problems.push(format!(
                "[cluster] nodes: {} given; use 3 or 5, which survive the loss of 1 or 2 nodes (1 and 7 are also allowed; an even number has no advantage)",
                nodes.len()
            ));
        }
        let mut seen = BTreeMap::new();
        for member in nodes {
            if member.id == 0 {
                problems.push(format!("[cluster] nodes: {} has id 0; ids begin at 1", member.address));
            }
            if let Some(other) = seen.insert(member.id, &member.address) {
                problems.push(format!(
                    "[cluster] nodes: id {} is given to {other} and to {}",
                    member.id, member.address
                ));
            }
            if !is_host_and_port(&member.address) {
                problems.push(format!(
                    "[cluster] nodes: the address of node {}, {:?}, is not host:port",
                    member.id, member.address
                ));
            }
        }
        let addresses: BTreeSet<_> = nodes.iter().map(|member| &member.address).collect();
        if addresses.len() < nodes.len() {
            problems.push("[cluster] nodes: two nodes have the same address".to_owned());
        }
        let addresses = &self.cluster.public_addresses;
        problems.extend(public_addresses::config::problems(addresses, nodes, self.samba.is_some()));
        self.cluster.timing.problems(&mut problems);
        self.cluster.limits.problems(&mut problems);
        if !nodes.iter().any(|member| member.id == self.node.id) {
            problems.push(format!("[node] id = {}: the cluster has no such node", self.node.id));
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
            let addresses = nodes.iter().map(|member| &member.address).chain(&listen);
            for address in addresses.filter(|address| !is_loopback(address)) {
                problems.push(format!(
                    "[node] plain_text: {address} can be reached from other machines, where everybody could read and change the traffic; remove this setting, and make certificates with `holdfast pki`"
                ));
            }
        }
        if let Err(error) = telemetry::filter(&self.node.log) {
            problems.push(format!("[node] log = {:?}: {error}", self.node.log));
        }
        if let Some(samba) = &self.samba {
            samba.problems(&mut problems);
            problems.extend(samba.dfs.iter().flat_map(|dfs| dfs.problems(nodes, self.node.id)));
        }
        problems
    }

    /// The position of this node among the cluster's ids, for [`frame`]'s partition of persistent ids.
    #[must_use]
    pub fn slot(&self) -> u8 {
        let smaller = self.cluster.nodes.iter().filter(|member| member.id < self.node.id).count();
        debug_assert!(smaller < NODES_MAX, "problems() admits at most 7 nodes");
        u8::try_from(smaller).unwrap_or(u8::MAX)
    }

    /// This node's entry among the cluster's.
    #[must_use]
    pub fn member(&self) -> Option<&Peer> {
        self.cluster.nodes.iter().find(|member| member.id == self.node.id)
    }
}

impl ClusterConfig {
    /// A checksum of the cluster's name and nodes, by which nodes recognise each other. The order of the
    /// nodes in the file does not matter.
    ///
    /// Every release has to compute the same one, so the checksum is over defined bytes: the name, and for
    /// each node by id, the id and the address. Numbers have 8 bytes, little-endian. The length of a text
    /// precedes it.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        fn add_text(bytes: &mut Vec<u8>, text: &str) {
            bytes.extend((text.len() as u64).to_le_bytes());
            bytes.extend(text.as_bytes());
        }
        let mut bytes = Vec::new();
        add_text(&mut bytes, &self.name);
        let members: BTreeMap<_, _> = self.nodes.iter().map(|member| (member.id, &member.address)).collect();
        for (id, address) in members {
            bytes.extend(id.to_le_bytes());
            add_text(&mut bytes, address);
        }
        crc32fast::hash(&bytes).into()
    }
}

impl From<Timing> for statedb::Timing {
    fn from(timing: Timing) -> Self {
        Self {
            heartbeat_interval: Millis(timing.heartbeat_interval_ms),
            leader_lease: Millis(timing.leader_lease_ms),
            disk_sync_max: Millis(timing.disk_sync_max_ms),
            self_fence_after: Millis(timing.self_fence_after_ms),
            clock_skew_max: Millis(timing.clock_skew_max_ms),
            node_down_after: Millis(timing.node_down_after_ms),
        }
    }
}

impl From<statedb::Timing> for Timing {
    fn from(timing: statedb::Timing) -> Self {
        Self {
            heartbeat_interval_ms: timing.heartbeat_interval.0,
            leader_lease_ms: timing.leader_lease.0,
            disk_sync_max_ms: timing.disk_sync_max.0,
            self_fence_after_ms: timing.self_fence_after.0,
            clock_skew_max_ms: timing.clock_skew_max.0,
            node_down_after_ms: timing.node_down_after.0,
        }
    }
}

impl From<LimitsConfig> for Limits {
    fn from(limits: LimitsConfig) -> Self {
        Self {
            opens_max: limits.opens_max,
            waiting_max: limits.waiting_max,
            locks_max: limits.locks_max,
            break_timeout: Millis(limits.break_timeout_ms),
            persistent_oplock_break_timeout: Millis(limits.persistent_oplock_break_timeout_ms),
            persistent_lease_break_timeout: Millis(limits.persistent_lease_break_timeout_ms),
            resiliency_timeout_max: Millis(limits.resiliency_timeout_max_ms),
            ..Self::DEFAULT
        }
    }
}

impl From<Limits> for LimitsConfig {
    fn from(limits: Limits) -> Self {
        Self {
            opens_max: limits.opens_max,
            waiting_max: limits.waiting_max,
            locks_max: limits.locks_max,
            break_timeout_ms: limits.break_timeout.0,
            persistent_oplock_break_timeout_ms: limits.persistent_oplock_break_timeout.0,
            persistent_lease_break_timeout_ms: limits.persistent_lease_break_timeout.0,
            resiliency_timeout_max_ms: limits.resiliency_timeout_max.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(edit: impl FnOnce(&mut Config)) -> Vec<String> {
        let text = r#"
            [cluster]
            name = "files"
            nodes = [
                { id = 1, address = "127.0.0.1:7401" },
                { id = 2, address = "127.0.0.1:7402" },
                { id = 3, address = "127.0.0.1:7403" },
            ]
            [node]
            id = 2
            data_dir = "/var/lib/holdfast"
        "#;
        let mut config = toml::from_str(text).expect("the sample is well formed");
        edit(&mut config);
        config.problems()
    }

    #[test]
    fn the_defaults_are_safe() {
        assert_eq!(config(|_| {}), Vec::<String>::new());
    }

    #[test]
    fn a_fence_after_the_verdict_is_refused_with_the_inequality() {
        let problems = config(|config| config.cluster.timing.self_fence_after_ms = 550);
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(
            problems[0]
                .contains("self_fence_after_ms (550) + clock_skew_max_ms (50) < node_down_after_ms (600)")
        );
    }

    #[test]
    fn every_problem_is_reported_at_once() {
        let problems = config(|config| {
            config.node.id = 9;
            config.cluster.nodes[0].id = 2;
            config.cluster.nodes[1].address = "nowhere".to_owned();
            config.cluster.timing.heartbeat_interval_ms = 100;
        });
        for expected in
            ["id = 9", "id 2 is given to", "\"nowhere\", is not host:port", "3 × heartbeat_interval_ms"]
        {
            assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:?}");
        }
    }

    #[test]
    fn limits_out_of_range_are_refused_with_their_range() {
        let problems = config(|config| {
            config.cluster.limits = LimitsConfig {
                opens_max: 0,
                waiting_max: 0,
                locks_max: 32_769,
                break_timeout_ms: 0,
                persistent_oplock_break_timeout_ms: 600_001,
                persistent_lease_break_timeout_ms: u64::MAX,
                resiliency_timeout_max_ms: 86_400_001,
            }
        });
        for expected in [
            "opens_max = 0: must be 1 to",
            "waiting_max = 0: must be 1 to",
            "locks_max = 32769: must be 1 to 32768",
            " break_timeout_ms = 0: must be 1 to 600000",
            "persistent_oplock_break_timeout_ms = 600001: must be",
            "persistent_lease_break_timeout_ms = 18446744073709551615: must be",
            "resiliency_timeout_max_ms = 86400001: must be 1 to 86400000",
        ] {
            assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:?}");
        }
        assert_eq!(problems.len(), 7);
    }

    #[test]
    fn the_limits_of_the_file_become_the_limits_of_the_state() {
        let limits = |text: &str| -> Limits {
            let nodes = "[cluster]\nname = \"files\"\nnodes = []\n";
            let node = "[node]\nid = 1\ndata_dir = \"/d\"\n";
            let config: Config =
                toml::from_str(&format!("{nodes}[cluster.limits]\n{text}{node}")).expect("well formed");
            config.cluster.limits.into()
        };
        assert_eq!(limits(""), Limits::DEFAULT);
        let text = "opens_max = 1\nwaiting_max = 2\nlocks_max = 3\nbreak_timeout_ms = 4\n\
                    persistent_oplock_break_timeout_ms = 5\npersistent_lease_break_timeout_ms = 6\n\
                    resiliency_timeout_max_ms = 7\n";
        let expected = Limits {
            opens_max: 1,
            waiting_max: 2,
            locks_max: 3,
            break_timeout: Millis(4),
            persistent_oplock_break_timeout: Millis(5),
            persistent_lease_break_timeout: Millis(6),
            resiliency_timeout_max: Millis(7),
            ..Limits::DEFAULT
        };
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
    fn the_fingerprint_depends_on_the_cluster_but_not_on_the_node() {
        let load = |text: &str| -> Config { toml::from_str(text).expect("well formed") };
        let sample = |id: u64, name: &str, nodes: &str| {
            load(&format!(
                "[cluster]\nname = \"{name}\"\nnodes = [{nodes}]\n[node]\nid = {id}\ndata_dir = \"/d\""
            ))
            .cluster
            .fingerprint()
        };
        let (a, b) = (r#"{ id = 1, address = "a:1" }"#, r#"{ id = 2, address = "b:1" }"#);
        let (ab, ba) = (format!("{a}, {b}"), format!("{b}, {a}"));
        assert_eq!(sample(1, "files", &ab), sample(2, "files", &ba));
        assert_ne!(sample(1, "files", &ab), sample(1, "other", &ab));
        let mut other =
            load(&format!("[cluster]\nname = \"files\"\nnodes = [{ab}]\n[node]\nid = 1\ndata_dir = \"/d\""));
        other.cluster.limits.break_timeout_ms += 1;
        other.cluster.timing.node_down_after_ms += 1;
        assert_eq!(
            sample(1, "files", &ab),
            other.cluster.fingerprint(),
            "the cluster agrees on times and limits itself"
        );
        assert_eq!(sample(1, "files", &ab), 0x2e66_16d6, "nodes of other releases have another one");
    }
}
