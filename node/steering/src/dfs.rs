//! A DFS namespace whose links refer clients to the node that serves their share.
//!
//! When a client opens a link, `smbd` sends it a referral that lists the link's targets in order. The client
//! connects to the first target that accepts the connection. The order therefore matters, and each node that
//! serves the namespace keeps the targets of its own links sorted.
//!
//! `smbd` reads links without the sidecar. If this node is partitioned or its sidecar is down, the links stay
//! unchanged.

pub mod config;
mod links;
pub mod order;

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use cluster::replica::Replica;
use health::{Check, Found, Observations, Topic};
use samba::config::SambaConfig;
use statedb::{NodeId, ShareName, Site, State};
use support::error_chain::chain;
use support::os;
use tokio::time::{sleep, timeout};
use tracing::info;

use self::config::{DfsConfig, DfsLink};
use self::order::{Services, Target};

/// How often the links on disk are checked. An administrator may have removed one.
const LINK_CHECK_INTERVAL: Duration = Check::DfsLinks.interval();

/// The permission bits that let the group and other users write.
const WRITE_OF_OTHERS: u32 = 0o022;

/// The settings from which a node builds its DFS namespace.
#[derive(Clone, Debug)]
pub struct DfsSource {
    /// The `[samba.dfs]` section of the configuration.
    pub config: DfsConfig,
    /// The program that reads `smb.conf`.
    pub testparm: PathBuf,
    /// The configuration of this node's `smbd`.
    pub smb_conf: PathBuf,
    /// The id of this node.
    pub node: u64,
}

/// The DFS namespace of this node.
#[derive(Clone, Debug)]
pub struct Namespace {
    /// The `[samba.dfs]` section of the configuration.
    pub config: DfsConfig,
    /// The site of this node.
    pub site: String,
    directory: PathBuf,
}

/// The actual and the desired state of a link.
#[derive(Debug)]
pub struct Link<'a> {
    /// The link's entry in the configuration.
    pub config: &'a DfsLink,
    /// The path of the symbolic link in the DFS root.
    pub path: PathBuf,
    /// The comma-separated targets that the link currently has on disk, or `None` if the link does not exist.
    pub written: anyhow::Result<Option<String>>,
    /// The servers, in the order in which clients try them.
    pub targets: Vec<Target<'a>>,
}

impl Namespace {
    /// Finds the directory of a namespace in `smb.conf`. Blocks for at most ten seconds.
    ///
    /// # Errors
    ///
    /// Returns one message for each problem found.
    pub fn read(source: DfsSource) -> Result<Self, Vec<String>> {
        let DfsSource { config, testparm, smb_conf, node } = source;
        let conf =
            SambaConfig::read(&testparm, &smb_conf).map_err(|error| vec![chain(&error).to_string()])?;
        let directory = root(&config, &conf)?;
        let site = config.site_of_node(node).to_owned();
        Ok(Self { config, site, directory })
    }

    /// The links with their ordered targets. Omits links that have no target for this node's site.
    pub fn links(&self, services: &Services) -> Vec<Link<'_>> {
        let leads_anywhere = |link: &&DfsLink| self.config.servers_of(link, &self.site).next().is_some();
        let links = self.config.links.iter().filter(leads_anywhere).map(|config| {
            let path = self.directory.join(&config.name);
            let written = links::read(&path);
            let first =
                written.as_ref().ok().and_then(Option::as_ref).and_then(|text| text.split(',').next());
            let targets = order::targets(&self.config, config, &self.site, services, first);
            Link { config, path, written, targets }
        });
        links.filter(|link| !link.targets.is_empty()).collect()
    }

    /// Rewrites the links that are out of date. Returns one message for each failure.
    fn update(&self, services: &Services) -> Vec<String> {
        let update = |link: Link<'_>| {
            let targets = link.text();
            if link.written?.as_ref() != Some(&targets) {
                links::write(&link.path, &targets)?;
                info!(link = %link.path.display(), %targets, "updated DFS link");
            }
            anyhow::Ok(())
        };
        let failed = self.links(services).into_iter().filter_map(|link| update(link).err());
        failed.map(|error| chain(error.as_ref()).to_string()).collect()
    }
}

impl Link<'_> {
    /// Returns the comma-separated list of targets that the link should have on disk.
    pub fn text(&self) -> String {
        self.targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }
}

/// Returns the directory that contains the DFS links. This is the path of the share `dfs.share`, which
/// `smb.conf` must declare as a DFS root.
///
/// # Errors
///
/// Returns one message for each problem found.
pub fn root(dfs: &DfsConfig, conf: &SambaConfig) -> Result<PathBuf, Vec<String>> {
    let share = ShareName::new(&dfs.share);
    let Some(section) = conf.shares.iter().find(|section| section.name == share) else {
        return Err(vec![format!("smb.conf has no share [{share}], which [samba.dfs] names")]);
    };
    let mut problems: Vec<_> = section.dfs_problems.iter().map(ToString::to_string).collect();
    let path = &section.path;
    if !section.has_fixed_path() {
        problems.push(format!("the path of [{share}] must have no variables: {}", path.display()));
    } else if !path.is_dir() {
        problems.push(format!("the directory of [{share}], {}, does not exist", path.display()));
    } else if path.metadata().is_ok_and(|directory| directory.mode() & WRITE_OF_OTHERS != 0) {
        // Refuse a directory that other users can write to. They could replace a subdirectory with a symbolic
        // link, and so redirect this process's writes.
        problems.push(format!(
            "others may write to the directory of [{share}]; run `chmod go-w {}`",
            path.display()
        ));
    }
    if problems.is_empty() { Ok(path.clone()) } else { Err(problems) }
}

impl Services {
    /// Extracts the information that the DFS links depend on from the replicated state.
    fn in_state(state: &State, dfs: &DfsConfig) -> Self {
        // If remediation has cordoned a node, leave it out of `up`, so that new clients are referred
        // elsewhere. Make an exception for a node that currently serves a share, because no other node can
        // admit that share's clients.
        let is_cordoned = |node| {
            state.step_in_force(node).is_some() && state.shares().all(|(_, serving)| serving.node != node)
        };
        let is_up = |node: &u64| {
            let node = state.node(NodeId(*node)).filter(|_| !is_cordoned(NodeId(*node)));
            node.is_some_and(|node| node.can_serve() && node.drained_at.is_none())
        };
        let serving = |link: &DfsLink| {
            let share = ShareName::new(link.share());
            state.assigned_node(&share).map(|serving| (share, serving.node.0))
        };
        Self {
            up: dfs.servers.iter().map(|server| server.node).filter(is_up).collect(),
            serving: dfs.links.iter().filter_map(serving).collect(),
            remote: dfs.servers.iter().map(|it| it.node).filter(|id| state.is_remote(NodeId(*id))).collect(),
            at_remote: state
                .placements()
                .iter()
                .filter(|(_, it)| it.site != Site::MAIN)
                .map(|(share, it)| (share.clone(), it.site.0))
                .collect(),
        }
    }
}

/// Maintains the links, and reports failures in `observations`. Never returns.
pub async fn run(source: DfsSource, replica: &Replica, observations: &Observations) {
    let record =
        |problems: Vec<String>| observations.set(Check::DfsLinks, Found::texts(Topic::Addresses, problems));
    observations.expect(Check::DfsLinks, std::time::Instant::now());
    let namespace = loop {
        let source = source.clone();
        match os::run_detached(move || Namespace::read(source)).await {
            Ok(namespace) => break namespace,
            Err(problems) => record(problems),
        }
        sleep(LINK_CHECK_INTERVAL).await;
    };
    let read = |state: &State| Services::in_state(state, &namespace.config);
    loop {
        let services = replica.read(read);
        // The links are updated on a blocking thread, because the file system may hang.
        let namespace = namespace.clone();
        let current = services.clone();
        record(Vec::from_iter(os::run_blocking(move || namespace.update(&current)).await));
        let _ = timeout(LINK_CHECK_INTERVAL, replica.changed(&services, read)).await;
    }
}
