//! What happens to the opens of a dead SMB server.
//!
//! `NodeDown` ends the incarnation at once, but may leave its opens for later. Disconnecting one open takes a
//! few microseconds, during which all other requests wait. So the `NodeDown` entry disconnects the opens only
//! if there are at most [`opens_per_entry_max`](super::Limits::opens_per_entry_max) of them. If there are
//! more, it disconnects none. The leader then proposes [`Command::OrphanOpens`](super::Command::OrphanOpens)
//! entries until no open is left.
//!
//! # What must stay true until all opens are orphaned
//!
//! - Before the state machine decides a request about a file, it orphans every open of that file that a dead
//!   incarnation still holds. So each response is the same as if all `OrphanOpens` entries had been applied
//!   already.
//! - An open's timeout runs from the start of the failover, no matter when the open becomes an orphan. The
//!   failover starts at the `NodeDown` entry or, if it has to wait for a storage fence, when that wait ends.
//! - A share gets a new serving node only after all its opens are orphaned or closed.

use std::collections::BTreeSet;

use crate::state::{
    DurableFileId, FileChanging, FileKey, FileSynced, Open, Outcome, Owner, Request, State, Timestamp,
};

impl State {
    /// Whether there are disconnected opens that no SMB service holds.
    #[must_use]
    pub fn has_any_orphans(&self) -> bool {
        let up = self.nodes().filter(|(node, _)| self.is_service_up(*node));
        let kept =
            up.map(|(node, record)| self.open_counts(Owner { node, incarnation: record.incarnation }).kept);
        self.disconnected_len() > kept.sum()
    }

    /// Returns each dead incarnation that still holds opens, with the number of opens that have yet to be
    /// orphaned.
    pub fn dead_incarnations(&self) -> impl Iterator<Item = (Owner, usize)> {
        let dead = self.nodes().flat_map(|(node, known)| {
            known.dead_incarnations.keys().map(move |incarnation| Owner { node, incarnation: *incarnation })
        });
        dead.map(|owner| (owner, self.open_counts(owner).len()))
    }

    /// Selects up to `max` opens of dead incarnations for the next
    /// [`OrphanOpens`](super::Command::OrphanOpens). Delete-on-close opens in a Samba cluster come first,
    /// because they hold up the deletion of their files. The order differs between replicas.
    #[must_use]
    pub fn opens_to_orphan(&self, max: usize) -> Vec<DurableFileId> {
        if self.dead_incarnations().next().is_none() {
            return Vec::new();
        }
        let id = |open: &Open| open.description.durable_file_id;
        let urgent = self.deleting_opens().take(max);
        let urgent: BTreeSet<_> =
            urgent.filter(|open| self.declared_down_at(open).is_some()).map(id).collect();
        let others = self.dead_incarnations().flat_map(|(owner, _)| self.opens.some_held_by(owner));
        let others = others.map(id).filter(|id| !urgent.contains(id));
        urgent.iter().copied().chain(others).take(max).collect()
    }

    /// Finds the file of each open in `opens`, and disconnects every open of that file that a dead
    /// incarnation holds.
    pub(super) fn orphan_opens(&mut self, opens: &[DurableFileId]) -> Outcome {
        let mut disconnected = Vec::new();
        let mut closed = Vec::new();
        let mut seen = BTreeSet::new();
        let files = opens.iter().filter_map(|id| self.file_of(*id)).filter(|file| seen.insert(*file));
        for file in files.collect::<Vec<_>>() {
            let (orphaned, ended) = self.orphan_opens_of_file(file);
            disconnected.extend(orphaned);
            closed.extend(ended);
        }
        Outcome::NodeDown { disconnected, closed }
    }

    /// Finds the files that `request` concerns, and disconnects every open of those files that a dead
    /// incarnation holds.
    pub(super) fn orphan_affected_opens(&mut self, request: &Request) {
        if self.dead_incarnations().next().is_none() {
            return;
        }
        for file in self.affected_files(request) {
            self.orphan_opens_of_file(file);
        }
    }

    /// Disconnects the opens of dead incarnations on one file. Returns the opens that became orphans, and the
    /// opens that were closed.
    pub(super) fn orphan_opens_of_file(&mut self, file: FileKey) -> (Vec<DurableFileId>, Vec<DurableFileId>) {
        if self.dead_incarnations().next().is_none() {
            return (Vec::new(), Vec::new());
        }
        let left = self.opens_of_file(file).filter(|open| self.declared_down_at(open).is_some());
        let left: Vec<_> = left.map(|open| open.description.durable_file_id).collect();
        left.into_iter().partition(|id| self.disconnect_open(*id, None).is_some())
    }

    fn affected_files(&self, request: &Request) -> BTreeSet<FileKey> {
        match request {
            Request::Grant(open) => {
                self.file_of(open.durable_file_id).into_iter().chain([open.file]).collect()
            }
            Request::Update(update) => {
                let locks = update.locks.iter().map(|change| change.open);
                let opens = update.opens.iter().map(|open| open.durable_file_id).chain(locks);
                opens.filter_map(|open| self.file_of(open)).collect()
            }
            Request::GrantClaim { open, .. }
            | Request::RefuseClaim { open, .. }
            | Request::Unprotect { open, .. }
            | Request::NoteLateReclaim(open)
            | Request::Disconnect(open)
            | Request::Close(open) => self.file_of(*open).into_iter().collect(),
            Request::FileChanging(FileChanging { file, .. })
            | Request::FileSynced(FileSynced { file, .. })
            | Request::KeepFile(file) => [*file].into(),
            Request::Claim(reclaim) => self.file_of(reclaim.durable_file_id).into_iter().collect(),
            Request::ClaimAhead { opens } => opens.iter().filter_map(|open| self.file_of(*open)).collect(),
            // These requests name no open.
            Request::FileDeleted(_)
            | Request::BeginCreate(_)
            | Request::EndCreate(_)
            | Request::ServeShare(_)
            | Request::ReleaseShare(_)
            | Request::ServeShareAt { .. } => BTreeSet::new(),
        }
    }

    fn file_of(&self, id: DurableFileId) -> Option<FileKey> {
        self.opens.get(id).map(|open| open.description.file)
    }

    /// Returns the time at which the failover of the open's dead holder began: its `NodeDown`, or the end of
    /// its storage fence. `None` if the holder is up or still awaits its fence, or if the open is an orphan.
    pub(super) fn declared_down_at(&self, open: &Open) -> Option<Timestamp> {
        let holder = open.holder()?;
        self.nodes.get(&holder.node)?.dead_incarnations.get(&holder.incarnation).copied()
    }

    /// Forgets the dead incarnations that have no opens any more.
    pub(super) fn forget_dead_incarnations(&mut self) {
        let without_opens: Vec<_> =
            self.dead_incarnations().filter(|(_, opens)| *opens == 0).map(|(owner, _)| owner).collect();
        for Owner { node, incarnation } in without_opens {
            if let Some(known) = self.nodes.get_mut(&node) {
                known.dead_incarnations.remove(&incarnation);
            }
        }
    }
}
