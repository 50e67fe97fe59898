//! The command lines of the programs, and their common arguments.
//!
//! They are in this library because an async function is compiled in each crate that awaits it.

pub mod bench;
pub mod chaos;
pub mod conformance;

use cluster::config::Profile;
use harness::{
    cluster::{ClusterOptions, Site},
    cluster_fs::FsKind,
    machines,
    program::{Network, main},
    samba::SambaTools,
};

/// The arguments that describe a cluster with Samba.
#[derive(Debug, clap::Args)]
pub struct ClusterArguments {
    /// Use another Samba instead of the installed one. Give either a version that `tests/roots/make` has
    /// built, such as 4.22, or the absolute path of any root directory that contains Samba.
    #[arg(long, value_name = "ROOT")]
    samba: Option<String>,
    /// The nodes, and how they work together.
    #[arg(long, value_enum, default_value_t)]
    pub site: Site,
    /// Put the shares on a real cluster file system. This needs root, and the packages of that file system
    /// must be installed.
    #[arg(long, value_enum)]
    pub storage: Option<FsKind>,
    /// The profile that sets the cluster's timeout for declaring a node down. It takes the same values as in
    /// `holdfast init`.
    #[arg(long, value_enum, default_value_t)]
    pub profile: Profile,
    /// Samba's log level.
    #[arg(long, value_name = "LEVEL", default_value_t = 0)]
    log_level: u8,
}

impl ClusterArguments {
    /// The Samba that these arguments select.
    pub fn tools(&self) -> anyhow::Result<SambaTools> {
        self.samba.as_deref().map_or_else(SambaTools::find, SambaTools::in_root)
    }

    /// Describes the site in a line, and says what it lacks for want of privileges.
    pub fn heading(&self) -> String {
        let lacks =
            if machines::has_entered_network() { "" } else { " A fence and a public address need root." };
        format!("Site: {}. Timeout: {}.{lacks}", self.site, self.profile)
    }

    /// Returns the cluster options that these arguments describe. The cluster starts its sidecars from the
    /// executable of the current process.
    pub fn options(&self, tools: SambaTools) -> anyhow::Result<ClusterOptions> {
        let mut options = self.site.options(std::env::current_exe()?, tools);
        options.fs = self.storage.map(Into::into);
        options.fence_agent = options.clusterd && options.fs.is_none() && machines::has_entered_network();
        options.smbd.log_level = self.log_level;
        Ok(options.with_profile(self.profile))
    }
}
