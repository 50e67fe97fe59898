//! The `[samba]` section of the configuration.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use statedb::ShareName;
use steering::dfs::DfsSource;
use steering::dfs::config::DfsConfig;
use support::config::too_long_for_a_socket;

/// Describes the Samba installation that this sidecar serves.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SambaConfig {
    /// The directory in which the shim finds this sidecar. `smbd` gets the path from the environment variable
    /// `HOLDFAST_RUN_DIR`. The directory should be on a memory-backed file system, because it contains the
    /// shared page, which every `smbd` process reads many times a second.
    pub run_dir: PathBuf,
    /// The `smb.conf` of this node's `smbd`.
    pub smb_conf: PathBuf,
    /// The path of the `smbd` program, which the sidecar runs to determine the installed version.
    #[serde(default = "default_smbd")]
    pub smbd: PathBuf,
    /// The `testparm` program that reads `smb_conf`. It must have the same version as `smbd`. A name without
    /// a directory is looked up in PATH.
    #[serde(default = "default_testparm")]
    pub testparm: PathBuf,
    /// Shares that Holdfast does not protect, in addition to `IPC$`.
    #[serde(default)]
    pub unprotected_shares: Vec<String>,
    /// The addresses whose clients another program leads to another server after a failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failover_addresses: Vec<Network>,
    /// Whether to terminate an `smbd` that serves protected shares without Holdfast. If false, such an `smbd`
    /// is only reported.
    #[serde(default = "default_end_unprotected_smbd")]
    pub end_unprotected_smbd: bool,
    /// The settings for the DFS namespace. Each DFS link refers clients to the node that serves the share.
    pub dfs: Option<DfsConfig>,
    /// The settings for `holdfast clusterd`, if it serves Samba's clustering socket.
    pub clusterd: Option<ClusterdConfig>,
}

/// The `[samba.clusterd]` section.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterdConfig {
    /// A file with 32 random bytes, the same on all file servers.
    pub key: PathBuf,
    /// The directory for this node's copies of the persistent databases.
    pub data_dir: PathBuf,
}

impl Default for ClusterdConfig {
    fn default() -> Self {
        Self { key: "/etc/holdfast/clusterd.key".into(), data_dir: "/var/lib/holdfast-clusterd".into() }
    }
}

fn default_smbd() -> PathBuf {
    "/usr/sbin/smbd".into()
}

/// An IP network, or a single address.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(try_from = "String")]
pub struct Network(pub IpNet);

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match (text.parse::<IpAddr>(), text.parse::<IpNet>()) {
            (Ok(address), _) if address.is_unspecified() => {
                Err(format!("write {address}/0 for all addresses"))
            }
            (Ok(address), _) => Ok(Self(address.to_canonical().into())),
            (_, Ok(network)) if network == network.trunc() => Ok(Self(network)),
            // Other programs write a single address like this. Its network would have the fixed ones too.
            (_, Ok(network)) => Err(format!(
                "write {} for this address alone, or {} for its whole network",
                network.addr(),
                network.trunc()
            )),
            _ => Err(format!(
                "{text:?} is no IP address such as 192.0.2.10, and no network such as 10.0.0.0/8"
            )),
        }
    }
}

fn default_testparm() -> PathBuf {
    "testparm".into()
}

fn default_end_unprotected_smbd() -> bool {
    true
}

impl SambaConfig {
    /// The shares that Holdfast does not protect. They include the share with the DFS links, which has no
    /// files and is served by every node.
    pub fn unprotected(&self) -> BTreeSet<ShareName> {
        let named = self.unprotected_shares.iter().chain(self.dfs.iter().map(|dfs| &dfs.share));
        named.map(String::as_str).chain(["IPC$"]).map(ShareName::new).collect()
    }

    /// Returns the settings from which `node` builds its DFS namespace, or `None` if DFS is not configured.
    pub fn dfs_source(&self, node: u64) -> Option<DfsSource> {
        let testparm = self.testparm.clone();
        let smb_conf = self.smb_conf.clone();
        Some(DfsSource { config: self.dfs.clone()?, testparm, smb_conf, node })
    }

    /// The directories that `clusterd` uses, or `None` if this node does not run `clusterd`.
    pub fn clusterd_paths(&self) -> Option<clusterd::Paths> {
        Some(clusterd::Paths {
            run_dir: self.run_dir.clone(),
            data_dir: self.clusterd.as_ref()?.data_dir.clone(),
        })
    }

    /// Checks that `smb.conf` and this section agree on whether `clusterd` is used. If they disagree, returns
    /// a message that says what to change.
    pub fn clustering_problem(&self, conf: &samba::config::SambaConfig) -> Option<String> {
        let socket =
            clusterd::Paths { run_dir: self.run_dir.clone(), data_dir: PathBuf::new() }.samba_socket();
        let smb_conf = self.smb_conf.display();
        let clustering = conf.clustering.as_ref();
        // If `ctdbd_socket` is a symbolic link, use its target. The systemd unit of `clusterd` creates such a
        // link at the path of ctdbd's default socket.
        let used = clustering
            .map(|options| options.ctdbd_socket.read_link().unwrap_or_else(|_| options.ctdbd_socket.clone()));
        let uses_clusterd = used.as_ref() == Some(&socket);
        Some(match (self.clusterd.is_some(), uses_clusterd) {
            (true, false) if used.is_some_and(|other| other.exists()) => {
                "its Samba still uses CTDB: go on with docs/operating/from-ctdb.md".to_owned()
            }
            (true, false) => format!(
                "[samba.clusterd] needs \"clustering = yes\" and \"ctdbd socket = {}\" in {smb_conf}",
                socket.display()
            ),
            (false, true) => format!("\"ctdbd socket\" in {smb_conf} needs the section [samba.clusterd]"),
            (false, false) if clustering?.has_persistent_handles => {
                format!("\"persistent handles\" in {smb_conf} needs [samba.clusterd] in the place of CTDB")
            }
            _ => return None,
        })
    }

    /// Appends one message for each invalid value.
    pub fn problems(&self, problems: &mut Vec<String>) {
        let paths = [
            ("run_dir", &self.run_dir),
            ("smb_conf", &self.smb_conf),
            ("smbd", &self.smbd),
            ("testparm", &self.testparm),
        ];
        for (name, _) in paths.iter().filter(|(_, path)| path.as_os_str().is_empty()) {
            problems.push(format!("[samba] {name}: must not be empty"));
        }
        // These paths must be absolute, because they are passed to Samba, which has a different working
        // directory.
        if self
            .clusterd_paths()
            .is_some_and(|paths| paths.run_dir.is_relative() || paths.data_dir.is_relative())
        {
            problems.push("[samba.clusterd]: its data_dir and [samba] run_dir must be absolute".to_owned());
        }
        let socket = self.run_dir.join(shim_protocol::SOCKET_FILE);
        problems.extend(too_long_for_a_socket("[samba] run_dir", &self.run_dir, &socket));
    }
}
