//! Which node serves a share.
//!
//! SMB servers that do not share their records cannot see each other's share modes and oplocks. So only one
//! node at a time may serve a share. A node becomes the serving node with its first tree connect to the
//! share. It remains so until its last tree connect has ended, or until it is declared down.
//!
//! Two shares may contain the same files, because they are nested, or through links or mounts. So a node
//! reports the directories of each share. Shares with a common directory are never served by different nodes.
//!
//! Two shares with the same name count as one share, even if their directories differ. That can happen with
//! virtual servers. There are two reasons for this rule. First, a `takeover` hook receives only the share's
//! name, so two nodes that served shares of the same name would mount the same volume. Second, different
//! paths may lead to the same files.
//!
//! The servers of a Samba cluster see each other's opens, so they ask for a serving node only where the
//! storage is not coherent. Their opens are stored in the same tables as those of separate servers.

use std::collections::BTreeSet;

use crate::state::{Directory, Outcome, Owner, Rejection, ShareName, State};

/// The maximum number of directories that are recorded for one share. If there are more, their common
/// ancestor replaces them.
const DIRECTORIES_MAX: usize = 1024;

impl State {
    /// Makes `owner` the serving node of a share. `directories` are the share's directories, as `owner`
    /// reports them.
    pub(super) fn serve_share(
        &mut self,
        owner: Owner,
        share: &ShareName,
        directories: &BTreeSet<Directory>,
    ) -> Result<Outcome, Rejection> {
        self.check_current_copy(owner.node, share)?;
        if self.is_moving(share) {
            return Err(Rejection::ShareMoving(share.clone()));
        }
        self.check_directories(owner.node, directories)?;
        let known = self.directories.get(share).cloned().unwrap_or_default();
        let directories = merged(&known, directories);
        if self.serves(owner, share) && directories == known {
            return Ok(Outcome::ShareServed);
        }
        self.check_not_drained(owner.node)?;
        let mut together = self.shares_at(&directories);
        together.retain(|other| self.has_current_copy(owner.node, other));
        together.insert(share.clone());
        for share in &together {
            if let Some(other) = self.used_elsewhere(owner, share) {
                return Err(Rejection::ShareServedElsewhere { share: share.clone(), owner: other });
            }
        }
        let limit = self.limits.shares_max;
        if !self.shares.contains_key(share) && self.shares.len() as u64 >= limit {
            return Err(Rejection::TooManyShares { limit });
        }
        self.shares.insert(share.clone(), owner);
        self.changes.shares.insert(share.clone());
        if !directories.is_empty() {
            self.directories.insert(share.clone(), directories);
        }
        for share in &together {
            self.take_over_share(owner, share);
        }
        Ok(Outcome::ShareServed)
    }

    /// Turns the disconnected opens that a previous serving node still holds in `share` into orphans. This
    /// happens in the same log entry that makes `owner` the serving node. So while a share is served, only
    /// its serving node holds opens in it.
    fn take_over_share(&mut self, owner: Owner, share: &ShareName) {
        if self.opens.holders_in_share(share).any(|(holder, _)| holder != owner) {
            let kept_elsewhere =
                self.opens.of_share(share).filter(|open| open.holder().is_some_and(|holder| holder != owner));
            for open in kept_elsewhere.map(|open| open.description.durable_file_id).collect::<Vec<_>>() {
                self.disconnect_open(open, None);
            }
        }
        self.assign_deletes_of_share(share, owner);
    }

    pub(super) fn release_share(&mut self, owner: Owner, share: &ShareName) -> Outcome {
        if !self.serves(owner, share) {
            return Outcome::ShareReleased;
        }
        // Do not release a share that still has a connected open. The open's client must still be connected
        // to the share, even if the proposer believes that the last tree connect has ended.
        if self.opens.holders_in_share(share).any(|(_, held)| held.connected > 0) {
            return Outcome::ShareServed;
        }
        self.remove_share(share);
        Outcome::ShareReleased
    }

    /// The directories of a share. `None` if the share is not in use, or no node has reported them.
    #[must_use]
    pub fn directories_of(&self, share: &ShareName) -> Option<&BTreeSet<Directory>> {
        self.directories.get(share)
    }

    /// All shares with known directories, by name.
    pub fn located_shares(&self) -> impl Iterator<Item = (&ShareName, &BTreeSet<Directory>)> {
        self.directories.iter()
    }

    /// The shares in use whose directories overlap with any of `directories`.
    #[must_use]
    pub fn shares_at(&self, directories: &BTreeSet<Directory>) -> BTreeSet<ShareName> {
        let meets = |one: &Directory| directories.iter().any(|other| one.overlaps(other));
        let leading = self.directories.iter().filter(|(_, known)| known.iter().any(meets));
        leading.map(|(share, _)| share.clone()).collect()
    }

    /// Forgets the directories of a share that is not in use any more: no node serves it, and it has no opens
    /// and no pending deletions.
    pub(super) fn forget_unused_share(&mut self, share: &ShareName) {
        if self.directories.contains_key(share) && !self.is_in_use(share) {
            self.directories.remove(share);
            self.changes.shares.insert(share.clone());
        }
    }

    fn is_in_use(&self, share: &ShareName) -> bool {
        self.shares.contains_key(share)
            || self.opens_in_share(share) > 0
            || self.deletes.values().any(|pending| pending.share == *share)
    }

    /// Releases the shares of an incarnation that was declared down.
    pub(super) fn release_shares_of(&mut self, owner: Owner) {
        let served = self.shares().filter(|(_, serving)| *serving == owner);
        for share in served.map(|(share, _)| share.clone()).collect::<Vec<_>>() {
            self.remove_share(&share);
        }
    }

    pub(super) fn serves(&self, owner: Owner, share: &ShareName) -> bool {
        self.serving_node(share) == Some(owner)
    }

    /// Whether `owner` serves this share, or another share with the same files.
    #[must_use]
    pub fn serves_files_of(&self, owner: Owner, share: &ShareName) -> bool {
        let serves_another =
            |directories| self.shares_at(directories).iter().any(|other| self.serves(owner, other));
        self.serves(owner, share)
            || (self.has_current_copy(owner.node, share)
                && self.directories_of(share).is_some_and(serves_another))
    }

    /// Returns another incarnation that prevents `owner` from serving `share`, if there is one. There are
    /// three cases. The other incarnation may be [assigned](Self::assigned_node) the share. It may have
    /// connected opens in the share, whose oplocks `owner` would not know about. Or it may be down, and still
    /// hold opens in the share that have not become orphans yet.
    #[must_use]
    pub fn used_elsewhere(&self, owner: Owner, share: &ShareName) -> Option<Owner> {
        let serving = self.assigned_node(share);
        let others = self.opens.holders_in_share(share).filter(|(other, _)| *other != owner);
        let mut in_use = others.filter(|(other, held)| held.connected > 0 || !self.is_up(*other));
        serving.filter(|other| *other != owner).or_else(|| in_use.next().map(|(other, _)| other))
    }

    /// Returns an error if an incarnation other than `owner` serves the share, or if `owner` must not.
    pub(super) fn check_serving_node(&self, owner: Owner, share: &ShareName) -> Result<(), Rejection> {
        self.check_current_copy(owner.node, share)?;
        match self.serving_node(share) {
            Some(serving) if serving != owner => {
                Err(Rejection::ShareServedElsewhere { share: share.clone(), owner: serving })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn remove_share(&mut self, share: &ShareName) {
        self.shares.remove(share);
        self.changes.shares.insert(share.clone());
        self.forget_unused_share(share);
    }
}

/// Merges two sets of directories, and omits each directory that lies inside another. If too many remain,
/// their common ancestor replaces them.
fn merged(known: &BTreeSet<Directory>, more: &BTreeSet<Directory>) -> BTreeSet<Directory> {
    let mut merged = known.clone();
    for directory in more {
        if !merged.iter().any(|known| known.contains(directory)) {
            merged.retain(|known| !directory.contains(known));
            merged.insert(directory.clone());
        }
    }
    if merged.len() > DIRECTORIES_MAX {
        merged = merged.into_iter().reduce(|common, next| common.common(&next)).into_iter().collect();
    }
    merged
}
