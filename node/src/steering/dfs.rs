//! A DFS namespace whose links lead clients to the node that serves their share.
//!
//! A client that opens a link gets a referral from `smbd`: the targets in the order in which the link names
//! them. It connects to the first one that lets it in. So this node keeps the targets of its links in
//! order. Each node that serves the namespace does this for its own links.
//!
//! `smbd` needs no sidecar to read a link. When this node is cut off or its sidecar has ended, the links stay
//! as they are.

pub mod config;
pub(crate) mod links;
pub(crate) mod order;

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use samba::config::SambaConfig;
use statedb::{NodeId, NodeState, ShareName, State};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::info;

use self::config::{DfsConfig, DfsLink};
use self::order::{Services, Target};
use crate::cluster::raft::RaftNode;
use crate::config::Config;
use crate::smbd::problems::Problems;
use crate::support::error_chain::chain;

/// How often to check whether services have changed. Until then, clients try the next target themselves.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often to check the links themselves. An administrator may have removed one.
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The bits of a file mode that let others than the owner write.
const WRITE_OF_OTHERS: u32 = 0o022;

/// The DFS namespace of this node.
#[derive(Clone, Debug)]
pub(crate) struct Namespace {
    pub(crate) config: DfsConfig,
    /// The site of this node.
    pub(crate) site: String,
    directory: PathBuf,
}

/// A link as it is, and as it should be.
#[derive(Debug)]
pub(crate) struct Link<'a> {
    pub(crate) config: &'a DfsLink,
    pub(crate) path: PathBuf,
    /// The text of the link on the disk.
    pub(crate) written: Result<Option<String>, links::LinkError>,
    pub(crate) targets: Vec<Target<'a>>,
}

impl Namespace {
    /// The namespace in this configuration, whose directory `smb.conf` names. `None` if it has none. Blocks
    /// for at most ten seconds.
    ///
    /// # Errors
    ///
    /// All problems, a sentence for each.
    pub(crate) fn of(config: &Config) -> Option<Result<Self, Vec<String>>> {
        let samba = config.samba.as_ref()?;
        let dfs = samba.dfs.as_ref()?;
        let conf = SambaConfig::read(&samba.testparm, &samba.smb_conf);
        let conf = conf.map_err(|error| vec![chain(&error).to_string()]);
        let namespace = conf.and_then(|conf| root(dfs, &conf)).map(|directory| Self {
            config: dfs.clone(),
            site: dfs.site_of_node(config.node.id).to_owned(),
            directory,
        });
        Some(namespace)
    }

    /// All links that lead anywhere from this site, with their targets in order.
    pub(crate) fn links(&self, services: &Services) -> Vec<Link<'_>> {
        let leads_anywhere = |link: &&DfsLink| self.config.servers_of(link, &self.site).next().is_some();
        let links = self.config.links.iter().filter(leads_anywhere).map(|config| {
            let path = self.directory.join(&config.name);
            let written = links::read(&path);
            let first =
                written.as_ref().ok().and_then(Option::as_ref).and_then(|text| text.split(',').next());
            let targets = order::targets(&self.config, config, &self.site, services, first);
            Link { config, path, written, targets }
        });
        links.collect()
    }

    /// Replaces the links whose targets have another order now. Returns a sentence for each link for which
    /// this is not possible.
    fn update(&self, services: &Services) -> Vec<String> {
        let update = |link: Link<'_>| {
            let targets = link.text();
            if link.written?.as_ref() != Some(&targets) {
                links::write(&link.path, &targets)?;
                info!(link = %link.path.display(), %targets, "a DFS link has other targets now");
            }
            Ok::<_, links::LinkError>(())
        };
        let failed = self.links(services).into_iter().filter_map(|link| update(link).err());
        failed.map(|error| chain(&error).to_string()).collect()
    }
}

impl Link<'_> {
    /// The text that the link should have.
    pub(crate) fn text(&self) -> String {
        self.targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }
}

/// The directory with the links. It is that of a share which `smb.conf` makes the root of a namespace.
///
/// # Errors
///
/// All problems, a sentence for each.
pub(crate) fn root(dfs: &DfsConfig, conf: &SambaConfig) -> Result<PathBuf, Vec<String>> {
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
        // They could replace a directory by a link, and so choose where this process writes.
        problems.push(format!(
            "others may write to the directory of [{share}]; run `chmod go-w {}`",
            path.display()
        ));
    }
    if problems.is_empty() { Ok(path.clone()) } else { Err(problems) }
}

impl Services {
    /// The services as the cluster knows them, as far as the links depend on them.
    fn in_state(state: &State, dfs: &DfsConfig) -> Self {
        let is_up = |node: &u64| {
            let node = state.node(NodeId(*node));
            node.is_some_and(|node| node.state == NodeState::Up && node.drained_at.is_none())
        };
        let serving = |link: &DfsLink| {
            let share = ShareName::new(link.share());
            state.serving_node(&share).map(|serving| (share, serving.owner.node.0))
        };
        Self {
            up: dfs.servers.iter().map(|server| server.node).filter(is_up).collect(),
            serving: dfs.links.iter().filter_map(serving).collect(),
        }
    }
}

/// Maintains the links until `stop` is cancelled. What prevents that is among the warnings of this node.
pub(crate) async fn run(
    config: Arc<Config>,
    raft: Arc<RaftNode>,
    problems: Arc<Problems>,
    stop: CancellationToken,
) {
    let namespace = loop {
        let config = Arc::clone(&config);
        match tokio::task::spawn_blocking(move || Namespace::of(&config)).await {
            Ok(Some(Ok(namespace))) => break namespace,
            Ok(Some(Err(found))) => problems.set_dfs_problems(found),
            // There is no namespace, or this process ends.
            Ok(None) | Err(_) => return,
        }
        if stop.run_until_cancelled(sleep(LINK_CHECK_INTERVAL)).await.is_none() {
            return;
        }
    };
    let mut done: Option<(Services, Instant)> = None;
    while stop.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        let services = raft.read(|state| Services::in_state(state, &namespace.config));
        let is_done =
            |(known, at): &(Services, Instant)| *known == services && at.elapsed() < LINK_CHECK_INTERVAL;
        if done.as_ref().is_some_and(is_done) {
            continue;
        }
        // On another thread, because the file system may hang.
        let (namespace, current) = (namespace.clone(), services.clone());
        let update = tokio::task::spawn_blocking(move || namespace.update(&current));
        let Ok(found) = update.await else { return };
        problems.set_dfs_problems(found);
        done = Some((services, Instant::now()));
    }
}
