//! Finds the files that two shares have in common although their paths do not show it.
//!
//! The cluster keeps shares with overlapping directories on one node. A file with several hard links is
//! recorded in the same way, as a directory that no path can name. So only the shares whose clients really
//! use such a file are kept together, and not all shares of a file system.

use std::collections::BTreeSet;
use std::time::Duration;

use samba::config::ShareSection;
use statedb::{ClusterVersion, Directory, FileKey, Owner, ShareName, State};
use tokio::time::{Instant, sleep};

use super::{Gate, Root};

/// From this many directories on, a share records a file together with all others of its group. That bounds
/// the state, at the price of keeping some unrelated shares together.
const EXACT_MAX: usize = 256;
const GROUPS: u64 = 256;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The root of a protected share, as `smbd` has resolved it.
#[derive(Clone, Debug)]
pub(crate) struct RehearsedRoot {
    pub directory: Directory,
    /// The device number in Samba's file ids. `None` if the root may be a bare mount point.
    pub device: Option<u64>,
}

/// The directory that stands for `file` among the `known` directories of a share.
pub(super) fn directory_for(file: FileKey, known: &BTreeSet<Directory>) -> Directory {
    let group = format!("//files/{:x}/{}", file.device, file.inode % GROUPS);
    let exact = Directory::new(&format!("{group}/{}", file.inode));
    let group = Directory::new(&group);
    let is_exact = known.contains(&exact) || (known.len() < EXACT_MAX && !known.contains(&group));
    if is_exact { exact } else { group }
}

impl Gate {
    /// Returns another node that has `file` open, or that cannot deny it. Such a node has not recorded the
    /// file if that had only one name when it was opened there.
    pub(super) async fn other_user_of(&self, file: FileKey) -> Option<Owner> {
        // A CLOSE is committed after its response, and a dead node is declared down late.
        let deadline = Instant::now() + self.replica.timeouts().now().declaration_within();
        loop {
            let other = self.look_for_other_user(file).await;
            if other.is_none() || Instant::now() >= deadline {
                return other;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn look_for_other_user(&self, file: FileKey) -> Option<Owner> {
        let here = self.proposer.owner();
        let (durable, servers) = self.replica.read(|state| {
            let mut users =
                state.opens_of_file_at(here.node, file).filter_map(|open| open.connected_through());
            let is_near = |other: &Owner| {
                other.node != here.node && state.is_up(*other) && state.are_at_one_site(other.node, here.node)
            };
            let servers = BTreeSet::from_iter(state.shares().map(|(_, serving)| serving).filter(is_near));
            (users.find(|user| *user != here), servers)
        });
        // A node of an earlier release would misunderstand the question.
        if durable.is_some() || self.replica.timeouts().version() < ClusterVersion::V7 {
            return durable;
        }
        // Only its own node knows an open that is not durable.
        for other in servers {
            if !self.replica.peers().is_unused_at(other.node, file, RESPONSE_TIMEOUT).await {
                return Some(other);
            }
        }
        None
    }

    /// Returns a protected share that needs one serving node, and whose files the share `unprotected` reaches
    /// at `root`. With a `file`, which has several hard links, any protected share on its device counts.
    pub(crate) async fn protected_share_at(
        &self,
        unprotected: &ShareName,
        root: &Root,
        file: Option<FileKey>,
    ) -> Option<ShareName> {
        // Each node has links of its own, and must always be able to refer clients.
        if self.smbd.shares.is_of_dfs(unprotected) {
            return None;
        }
        let mut shares = match file {
            Some(file) => {
                let roots = self.rehearsed_roots.lock();
                let on_device = roots.iter().filter(|(_, root)| root.device == Some(file.device));
                on_device.map(|(share, _)| share.clone()).collect()
            }
            None => self.protected_shares_around(root).await,
        };
        let here = self.proposer.owner();
        let share = self.replica.read(|state: &State| {
            shares.retain(|share| state.has_current_copy(here.node, share));
            let rank = |share: &ShareName| {
                (state.serving_node(share) != Some(here), state.used_elsewhere(here, share).is_some())
            };
            shares.into_iter().min_by_key(rank)
        })?;
        self.policy.needs_one_node(self, &share, root).await.then_some(share)
    }

    /// The protected shares whose directories overlap with `root`, by any path.
    async fn protected_shares_around(&self, root: &Root) -> BTreeSet<ShareName> {
        let ways = match root.bypasses_kernel {
            true => [root.directory.clone()].into(),
            false => self.mounts.ways_to(&root.directory).await.0,
        };
        // A local `/` only says that the root of a share is unknown.
        let meets = |directory: &Directory| {
            (root.bypasses_kernel || directory.as_str() != "/")
                && ways.iter().any(|way| way.overlaps(directory))
        };
        let config = self.smbd.shares.config();
        let configured = config.shares.iter().filter(|section| self.smbd.shares.is_offered(section));
        let configured = configured.filter(|section| section.fixed_directory().is_some_and(|it| meets(&it)));
        let mut shares = BTreeSet::from_iter(configured.map(|section| section.name.clone()));
        for (share, _) in self.rehearsed_roots.lock().iter().filter(|(_, root)| meets(&root.directory)) {
            shares.insert(share.clone());
        }
        self.replica.read(|state| {
            let in_use = state.located_shares().filter(|(_, directories)| directories.iter().any(meets));
            shares.extend(in_use.map(|(share, _)| share.clone()));
        });
        // The path of a VFS module and a local path have nothing to do with each other.
        shares.retain(|share| {
            config.section_of(share).is_some_and(ShareSection::bypasses_kernel) == root.bypasses_kernel
        });
        shares
    }
}

#[test]
fn a_share_records_a_bounded_number_of_files_and_each_meets_itself_in_another_share() {
    let file = |inode| FileKey { device: 7, inode, extid: 0 };
    let alone = |inode| directory_for(file(inode), &BTreeSet::new());
    assert!(!alone(1).overlaps(&alone(1 + GROUPS)) && !alone(1).overlaps(&Directory::new("/files")));
    let mut known = BTreeSet::new();
    for inode in 0..10_000 {
        let directory = directory_for(file(inode), &known);
        assert!(directory.contains(&alone(inode)));
        known.insert(directory);
    }
    assert_eq!(known.len() as u64, EXACT_MAX as u64 + GROUPS);
}
