//! The `[samba]` section of the configuration.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use statedb::ShareName;

use crate::steering::dfs::DfsSource;
use crate::steering::dfs::config::DfsConfig;
use crate::support::config::too_long_for_a_socket;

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
    /// Whether to terminate an `smbd` that serves protected shares without Holdfast. If false, such an `smbd`
    /// is only reported.
    #[serde(default = "default_end_unprotected_smbd")]
    pub end_unprotected_smbd: bool,
    /// The links of a DFS namespace that lead clients to the node that serves their share.
    pub dfs: Option<DfsConfig>,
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

impl SambaConfig {
    /// The shares that Holdfast does not protect. They include the share with the DFS links, which has no
    /// files and is served by every node.
    pub(crate) fn unprotected(&self) -> BTreeSet<ShareName> {
        let named = self.unprotected_shares.iter().chain(self.dfs.iter().map(|dfs| &dfs.share));
        named.map(String::as_str).chain(["IPC$"]).map(ShareName::new).collect()
    }

    /// Where the DFS namespace of node `node` is defined. `None` if there is none.
    pub(crate) fn dfs_source(&self, node: u64) -> Option<DfsSource> {
        let (testparm, smb_conf) = (self.testparm.clone(), self.smb_conf.clone());
        Some(DfsSource { config: self.dfs.clone()?, testparm, smb_conf, node })
    }

    /// Appends one message for each invalid value.
    pub(crate) fn problems(&self, problems: &mut Vec<String>) {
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
