//! The programs of the harness, and their common `main` and arguments.
//!
//! They are in this library because an async function is compiled in each crate that awaits it. As crates of
//! their own, the programs would each compile most of the harness again.

pub mod bench;
pub mod chaos;
pub mod conformance;
pub mod demo;

use std::{error::Error, process::ExitCode};

use clap::Parser;
use node::cluster::config::Profile;
use tokio::{runtime::Runtime, select, signal};

use crate::{
    cluster::{ClusterOptions, Site},
    cluster_fs::FsKind,
    machines,
    samba::SambaTools,
};

/// The conventional exit code after SIGINT.
const INTERRUPTED: u8 = 130;

/// When a program enters a private network namespace, in which it can make machines.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Network {
    /// Only if an option needs it.
    IfNeeded,
    /// Whenever it has the privileges.
    IfPossible,
}

/// If the harness started this process to act as `holdfast`, runs `holdfast`. Otherwise parses the arguments
/// and runs `work`.
///
/// On SIGINT, the future that `work` returned is dropped. Dropping it stops all servers that it has started,
/// and removes their files.
fn main<A, W>(network: Network, work: impl FnOnce(A) -> W) -> ExitCode
where
    A: Parser,
    W: Future<Output = Result<ExitCode, Box<dyn Error>>>,
{
    if let Some(code) = crate::sidecar_main_if_asked() {
        return code;
    }
    let arguments = A::parse();
    // Enter the namespace before the runtime starts its threads, so that they all inherit it.
    let matches = A::command().get_matches();
    let is_given = |option: &&str| matches.try_contains_id(option).is_ok_and(|is_given| is_given);
    let needed_by = ["storage", "programs"].into_iter().find(is_given);
    if (network == Network::IfPossible || needed_by.is_some())
        && let Err(error) = machines::enter_network()
        && let Some(option) = needed_by
    {
        eprintln!("--{option} needs root: {error}");
        return ExitCode::FAILURE;
    }
    let runtime = Runtime::new().expect("a process can start its threads");
    let ended = runtime.block_on(async {
        select! {
            ended = work(arguments) => ended,
            _ = signal::ctrl_c() => Ok(ExitCode::from(INTERRUPTED)),
        }
    });
    ended.unwrap_or_else(|err| {
        eprintln!("{}: {}", A::command().get_name(), node::telemetry::chain(err.as_ref()));
        ExitCode::FAILURE
    })
}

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
