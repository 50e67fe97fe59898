//! `holdfast samba`, and the checks of this node's Samba for `holdfast doctor`, `init` and `join`.
//!
//! They report all problems at once, with remedies. They need no running sidecar, and do not compare nodes:
//! the sidecars do that, and `holdfast status` shows the differences.

use std::path::Path;
use std::time::Duration;

use clap::Subcommand;
use daemon::config::ClusterConfig;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use samba::config::{ConfigError, Overlap};
use samba::ctdb::Connection;
use samba::identity::Tools;
use samba::preload::Preload;
use samba::running::{self, RunningSmbd};
use samba::tdb::Tdb;
use samba::{CommandError, VersionError};
use serde_json::json;
use smb_service::config::SambaConfig;
use smb_service::installation::VERSION_ADVICE;
use smb_service::process::unprotected::Flaw;
use steering::dfs;
use support::error_chain::chain;

use super::findings::Findings;
use super::output::{Output, print};

/// The label of the finding that says whether the running smbd is protected.
pub(super) const RUNNING_SMBD: &str = "running smbd";

/// The timeout for requests to ctdbd. It can be short, because ctdbd answers these requests without asking
/// other nodes.
const CTDBD_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(super) enum Samba {
    /// Lists the Samba versions that this release of Holdfast supports.
    Versions {
        /// The format of the list.
        #[arg(long, value_enum, default_value_t)]
        output: Output,
    },
}

pub(super) fn run(command: &Samba) -> anyhow::Result<()> {
    let versions: Vec<_> = shim_protocol::Release::ALL.iter().map(ToString::to_string).collect();
    print(&match command {
        Samba::Versions { output: Output::Json } => json!({ "versions": versions }).to_string(),
        Samba::Versions { output: Output::Table } => versions.join("\n"),
    })?;
    Ok(())
}

impl Findings {
    /// Runs all checks of this node's Samba.
    pub(super) fn samba(&mut self, cluster: &ClusterConfig, samba: &SambaConfig, shim: &Path) {
        self.smbd(samba, shim);
        self.run_dir(&samba.run_dir);
        self.smb_conf(cluster, samba);
    }

    /// Checks the version of smbd, and whether the shim can interpose libtdb.
    pub(super) fn smbd(&mut self, samba: &SambaConfig, shim: &Path) {
        match samba::version::installed(&samba.smbd, Some(shim)) {
            Ok((release, version)) => {
                let smbd = samba.smbd.display();
                let layout = release.layout;
                self.ok("smbd", format!("{smbd} is {version}, which is supported (records of {layout})"));
            }
            Err(error @ (VersionError::Command(_) | VersionError::Malformed { .. })) => {
                self.problem("smbd", chain(&error), "install Samba, or name its smbd in [samba] smbd");
            }
            Err(error) => self.problem("smbd", error, VERSION_ADVICE),
        }
        self.libraries(&samba.smbd, shim);
    }

    /// Checks that `smbd` can load the shim, and that the sidecar can load libtdb.
    pub(super) fn libraries(&mut self, smbd: &Path, shim: &Path) {
        match Preload::ask(smbd, shim) {
            Ok(Preload::Works) => self.ok("shim", format!("{} can be preloaded", shim.display())),
            Ok(Preload::ShimMissing { why }) => self.problem(
                "shim",
                format!("{} is not loaded: {why}", shim.display()),
                "install it there or name it with --shim; build it on the oldest system on which it has to run",
            ),
            Ok(Preload::NoLibtdb) => self.problem(
                "shim",
                format!("{} does not load libtdb.so.1", smbd.display()),
                "use an smbd that links libtdb dynamically, as distributions build it",
            ),
            Ok(Preload::Bypassed { functions }) => self.problem(
                "shim",
                format!(
                    "{} contains the libraries of Samba itself, so the library cannot replace {}",
smbd.display(), functions.join(", ")
                ),
                "use an smbd with shared libraries, as distributions build it",
            ),
            Ok(Preload::Script) => self.warning(
                "shim",
                format!("{} is a script, so the libraries that it loads could not be checked", smbd.display()),
                "name the smbd binary in [samba] smbd",
            ),
            Err(error) => self.problem("shim", chain(&error), "check [samba] smbd"),
        }
        match Tdb::load() {
            Ok(_) => self.ok("libtdb", "the sidecar can use it"),
            Err(error) => self.problem("libtdb", chain(&error), "install libtdb1 or libtdb"),
        }
    }

    fn run_dir(&mut self, run_dir: &Path) {
        // The sidecar creates the directory when it starts, so check the nearest ancestor that exists.
        let there = run_dir.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("/"));
        match statfs(there).map(|statistics| statistics.filesystem_type() == TMPFS_MAGIC) {
            Ok(true) => self.ok("run directory", format!("{} is in memory", run_dir.display())),
            Ok(false) => self.warning(
                "run directory",
                format!(
                    "{} is on a disk, but every smbd process reads a file in it many times a second",
                    run_dir.display()
                ),
                "put [samba] run_dir under /run",
            ),
            Err(error) => self.problem(
                "run directory",
                format!("{}: {error}", there.display()),
                "check [samba] run_dir",
            ),
        }
    }

    /// Reads `smb.conf`. If that fails, records a finding and returns `None`.
    fn read_smb_conf(&mut self, samba: &SambaConfig) -> Option<samba::config::SambaConfig> {
        let awaits_clusterd = samba.clusterd_paths().is_some_and(|paths| !paths.samba_socket().exists());
        // Call `read_quickly` first, because it has a shorter timeout than `read`, and the file may be on
        // storage that hangs.
        let read = samba::config::SambaConfig::read_quickly(&samba.testparm, &samba.smb_conf)
            .and_then(|_| samba::config::SambaConfig::read(&samba.testparm, &samba.smb_conf));
        match read.and_then(|conf| conf.with_defaults_of(&samba.smbd)) {
            Ok(conf) => return Some(conf),
            // Check whether the file exists only if `testparm` has exited with an error. After a timeout,
            // that check could hang on the storage too.
            Err(ConfigError::Testparm(CommandError::Failed { .. }))
                if !samba.smb_conf.try_exists().unwrap_or(true) =>
            {
                let advice = "expected if it is on storage that another node has now; \
                              otherwise correct [samba] smb_conf";
                let found = format!("{} does not exist now", samba.smb_conf.display());
                self.warning("smb.conf", found, advice);
            }
            // The configuration is in Samba's registry, which cannot be read until `clusterd` runs.
            Err(error) if awaits_clusterd && chain(&error).to_string().contains("ctdb") => {
                let advice = "expected until holdfast-clusterd runs: then run `holdfast doctor`";
                self.warning("smb.conf", chain(&error), advice);
            }
            Err(error) => self.problem("smb.conf", chain(&error), "check [samba] smb_conf and testparm"),
        }
        None
    }

    fn smb_conf(&mut self, cluster: &ClusterConfig, samba: &SambaConfig) {
        let Some(conf) = self.read_smb_conf(samba) else { return };
        self.protected_shares(samba, &conf);
        let public = Vec::from_iter(cluster.public_addresses.iter().map(|entry| entry.address));
        for address in conf.excluded_addresses(&samba.testparm, &samba.smb_conf, &public) {
            let found = format!("the public address {address} is in no network of \"interfaces\"");
            self.problem("smb.conf", found, "add the address there with its prefix, and restart smbd");
        }
        if let Some(dfs) = &samba.dfs {
            match dfs::root(dfs, &conf) {
                Ok(directory) => self.ok("DFS", format!("the links are in {}", directory.display())),
                Err(problems) => problems.into_iter().for_each(|problem| {
                    self.problem("DFS", problem, "docs/operating/dfs.md has an example");
                }),
            }
        }
        if let Some(Err(error)) = samba.clusterd.as_ref().map(|config| clusterd::Key::load(&config.key)) {
            self.problem("clusterd", format!("{error:#}"), "then restart holdfast-clusterd");
        }
        let problem = samba.clustering_problem(&conf);
        if let Some(other) =
            conf.clustering.as_ref().filter(|_| problem.is_some() && samba.clusterd.is_some())
            && other.ctdbd_socket.exists()
        {
            return self.change_from_ctdb(cluster, &other.ctdbd_socket);
        }
        self.running(&conf.pid_directory, &samba.run_dir);
        if let Some(problem) = problem {
            return self.problem("topology", problem, "see docs/operating/all-active.md");
        }
        let is_reachable = match samba.clusterd.as_ref().zip(conf.clustering.as_ref()) {
            Some((_, clustering)) => self.clusterd(clustering),
            None => self.topology(&conf),
        };
        if !is_reachable {
            return self.warning(
                "identity",
                "not checked: it is in the cluster's databases",
                "start ctdbd or clusterd",
            );
        }
        self.identity(samba);
    }

    /// Checks that the options of each protected share allow durable handles.
    fn protected_shares(&mut self, samba: &SambaConfig, conf: &samba::config::SambaConfig) {
        let unprotected = samba.unprotected();
        let protected = conf.shares.iter().filter(|share| share.needs_protection(&unprotected));
        for share in protected.clone().filter(|share| share.is_relaxed) {
            self.warning(
                "smb.conf",
                format!(
                    "[{}] has \"holdfast:durability = relaxed\": a handle is lost if its node dies while its changes are not synced",
                    share.name
                ),
                "remove the line for write-through, if clients cannot afford that",
            );
        }
        for overlap in conf.unprotected_overlaps(&unprotected) {
            self.warning("smb.conf", overlap, Overlap::ADVICE);
        }
        let problems: Vec<_> = protected.flat_map(|share| &share.problems).collect();
        if problems.is_empty() {
            self.ok("smb.conf", "every protected share can give durable handles");
        }
        for problem in problems {
            let advice = "change it, or name the share in [samba] unprotected_shares";
            self.problem("smb.conf", problem, advice);
        }
    }

    /// Checks whether the running smbd, if any, is protected.
    fn running(&mut self, pid_directory: &Path, run_dir: &Path) {
        match running::pid_in(pid_directory).map_or(Ok(None), RunningSmbd::of) {
            Ok(None) => self.ok(RUNNING_SMBD, "none"),
            Ok(Some(smbd)) => match Flaw::of(&smbd, run_dir) {
                None => self.ok(RUNNING_SMBD, format!("process {} has loaded the shim", smbd.pid)),
                Some(flaw) => {
                    self.problem(RUNNING_SMBD, format!("process {}: {flaw}", smbd.pid), flaw.advice());
                }
            },
            Err(error) => self.warning(RUNNING_SMBD, error, "run this command as root"),
        }
    }

    /// Checks `clusterd`. Returns whether Samba's databases can be reached.
    fn clusterd(&mut self, clustering: &samba::config::Clustering) -> bool {
        if clustering.has_persistent_handles {
            self.warning(
                "smb.conf",
                "persistent handles are experimental",
                "read docs/operating/all-active.md",
            );
        }
        let is_serving = Connection::open(&clustering.ctdbd_socket, CTDBD_TIMEOUT).is_ok();
        match (is_serving, clustering.shares_opens) {
            (true, true) => self.ok("topology", "all nodes are active, through clusterd"),
            (true, false) => {
                self.ok("topology", "one node serves each share; clusterd shares users and secrets")
            }
            (false, _) => self.problem(
                "topology",
                "clusterd does not answer",
                "start holdfast and holdfast-clusterd, and see `holdfast status`",
            ),
        }
        is_serving
    }

    /// Checks CTDB, if Samba uses it. Returns whether Samba's databases can be reached.
    fn topology(&mut self, conf: &samba::config::SambaConfig) -> bool {
        let Some(clustering) = &conf.clustering else {
            self.ok("topology", "a separate smbd: each share is served by one node at a time");
            return true;
        };
        let socket = &clustering.ctdbd_socket;
        let asked = Connection::open(socket, CTDBD_TIMEOUT)
            .and_then(|mut ctdbd| Ok((ctdbd.pnn(), ctdbd.cluster_lock()?, ctdbd.bans_are_allowed()?)));
        let (pnn, lock, bans_are_allowed) = match asked {
            Ok(answer) => answer,
            Err(error) => {
                self.problem(
                    "topology",
                    format!("clustering = yes, but ctdbd does not answer: {}", chain(&error)),
                    "start ctdbd, or set \"ctdbd socket\" in smb.conf",
                );
                return false;
            }
        };
        self.ok("topology", format!("node {pnn} of a CTDB cluster, through {}", socket.display()));
        match lock {
            Some(lock) => self.ok("cluster lock", lock),
            None => self.warning(
                "cluster lock",
                "CTDB has none: a partitioned node can continue alone (split brain)",
                "set \"cluster lock\" in the [cluster] section of ctdb.conf, on every node",
            ),
        }
        if bans_are_allowed {
            self.ok("bans", "allowed: a node that has hung can be kept from restoring its old records");
        } else {
            self.warning(
                "bans",
                "not allowed: a node that has hung can restore stale records",
                "set EnableBans=1 in ctdb.tunables, on every node",
            );
        }
        true
    }

    fn identity(&mut self, samba: &SambaConfig) {
        let tools = Tools::beside(&samba.testparm, &samba.smb_conf);
        match tools.machine_sid().and_then(|sid| Ok((sid, tools.users()?.len()))) {
            Ok((sid, _)) if sid.is_empty() => {
                self.problem("identity", "this machine has no SID", "create one with `net setlocalsid`");
            }
            Ok((sid, users)) => self.ok("identity", format!("{sid}, {users} local users")),
            Err(error) => {
                let advice = "net and pdbedit are expected beside testparm; see [samba] testparm";
                self.problem("identity", chain(&error), advice);
            }
        }
    }
}
