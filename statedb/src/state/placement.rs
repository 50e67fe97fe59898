//! Which site has the current copy of a share, and how a share moves.
//!
//! ```text
//! sync                    Prepare
//! move within a site                  Disconnect ─────────► Release ─► TakeOver
//! move to another site    Prepare ──► Disconnect ─► Sync ─► Release ─► TakeOver
//! disaster                            Disconnect ────────────────────► TakeOver
//! ```
//!
//! # What must stay true
//!
//! - Only nodes of a share's [site](Placement::site) serve it, and the site changes only in the entry that
//!   ends a job. So a failure at any step leaves the share where it was, and two copies are never writable.
//! - The `Sync` step begins when no node serves the share, and none can begin to. So it sees every change.
//! - A synchronisation always reads the current copy, and writes to a copy that has no changes of its own,
//!   unless the administrator has given those up.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{
    CloseReason, DelayedCopy, Directory, EventKind, FileKey, Job, JobKind, JobOrder, JobStep, Node, NodeId,
    Open, OpenDescription, Outcome, Owner, Placement, PlacementChange, PublicAddress, Rejection, ShareName,
    Site, State, Synced,
};

impl State {
    /// The site of a node.
    #[must_use]
    pub fn site_of(&self, node: NodeId) -> Site {
        if self.remote_nodes.contains(&node) { Site(node.0) } else { Site::MAIN }
    }

    /// Whether a node has storage of its own, with delayed copies of shares.
    #[must_use]
    pub fn is_remote(&self, node: NodeId) -> bool {
        self.remote_nodes.contains(&node)
    }

    /// Whether two nodes see the same storage.
    #[must_use]
    pub fn are_at_one_site(&self, one: NodeId, other: NodeId) -> bool {
        self.site_of(one) == self.site_of(other)
    }

    /// The other nodes that see the storage of node `id`, and so could serve its clients.
    pub fn others_at_site_of(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes().filter(move |(other, _)| *other != id && self.are_at_one_site(*other, id))
    }

    /// The placement of a share. `None` if no job has ever concerned the share.
    #[must_use]
    pub fn placement(&self, share: &ShareName) -> Option<&Placement> {
        self.placements.get(share)
    }

    /// All placements, by share.
    #[must_use]
    pub fn placements(&self) -> &BTreeMap<ShareName, Placement> {
        &self.placements
    }

    /// The site that has the current copy of a share.
    #[must_use]
    pub fn current_site(&self, share: &ShareName) -> Site {
        self.placement(share).map_or(Site::MAIN, |placement| placement.site)
    }

    /// Whether the storage of `node` has the current copy of a share.
    #[must_use]
    pub fn has_current_copy(&self, node: NodeId, share: &ShareName) -> bool {
        self.current_site(share) == self.site_of(node)
    }

    /// Whether a job keeps clients out of a share.
    #[must_use]
    pub fn is_moving(&self, share: &ShareName) -> bool {
        self.running_job(share).is_some_and(Job::keeps_clients_out)
    }

    /// Whether a public address is on its way to the target of a move. No node answers at it meanwhile.
    #[must_use]
    pub fn is_address_moving(&self, address: &PublicAddress) -> bool {
        let mut jobs = self.placements.values().filter_map(Placement::running);
        jobs.any(|job| job.keeps_clients_out() && job.order.addresses.contains(address))
    }

    /// The share's job that has not ended.
    #[must_use]
    pub fn running_job(&self, share: &ShareName) -> Option<&Job> {
        self.placement(share)?.running()
    }

    /// The node to which a share's clients have to go: its serving node, or else the node to which it is
    /// pinned.
    #[must_use]
    pub fn assigned_node(&self, share: &ShareName) -> Option<Owner> {
        self.serving_node(share).or_else(|| self.placement(share)?.pinned)
    }

    /// The opens of a file in the storage of `node`. A file id is unique only within one site.
    pub fn opens_of_file_at(&self, node: NodeId, file: FileKey) -> impl Iterator<Item = &Open> {
        self.opens_of_file(file).filter(move |open| self.has_current_copy(node, &open.description.share))
    }

    /// The opens of the file that `open` refers to, including `open` if the state has it.
    pub fn opens_of_same_file(&self, open: &OpenDescription) -> impl Iterator<Item = &Open> + use<'_> {
        let site = self.current_site(&open.share);
        self.opens_of_file(open.file).filter(move |other| self.current_site(&other.description.share) == site)
    }

    /// Returns an error unless `node` has the current copy of the share.
    pub(super) fn check_current_copy(&self, node: NodeId, share: &ShareName) -> Result<(), Rejection> {
        match self.has_current_copy(node, share) {
            true => Ok(()),
            false => Err(Rejection::ShareAtOtherSite(share.clone())),
        }
    }

    /// Returns an error if `directories` have files of a share that is moving, or of which `node` has only a
    /// delayed copy. That share may have been renamed, or another one may lead into it.
    pub(super) fn check_directories(
        &self,
        node: NodeId,
        directories: &BTreeSet<Directory>,
    ) -> Result<(), Rejection> {
        let meets = |one: &Directory| directories.iter().any(|other| one.overlaps(other));
        let mut met = self.placements.iter().filter(|(_, placement)| placement.directories.iter().any(meets));
        met.try_for_each(|(share, _)| match self.is_moving(share) {
            true => Err(Rejection::ShareMoving(share.clone())),
            false => self.check_current_copy(node, share),
        })
    }

    pub(super) fn change_placement(&mut self, change: &PlacementChange) -> Result<Outcome, Rejection> {
        match change {
            PlacementChange::SetRemote { node } if self.is_remote(*node) || self.node(*node).is_none() => {
                if !self.remote_nodes.insert(*node) {
                    self.forget_copies_at(Site(node.0));
                }
            }
            PlacementChange::SetRemote { node } => {
                return Err(refused(format!("node {node} is a file server of the main site")));
            }
            PlacementChange::Restore { placements } => self.restore_placements(placements),
            PlacementChange::Begin { share, order } => self.begin_job(share, order)?,
            PlacementChange::EndStep { share, job, step, synced, failure } => {
                if self.running_job(share).is_some_and(|it| (it.id, it.step) == (*job, *step)) {
                    self.end_step(share, *synced, failure.as_deref());
                }
            }
            PlacementChange::Cancel { share, job } => {
                if let Some(placement) = self.placements.get_mut(share) {
                    placement.job.take_if(|it| it.id == *job && it.failure.is_some());
                }
                if self.running_job(share).is_some_and(|it| it.id == *job && it.step < JobStep::Release) {
                    self.fail_job(share, Job::CANCELLED);
                }
            }
        }
        Ok(Outcome::Updated)
    }

    fn forget_copies_at(&mut self, site: Site) {
        for placement in self.placements.values_mut() {
            placement.copies.entry(site).and_modify(|copy| *copy = DelayedCopy::default());
            if placement.site == site {
                placement.copies.values_mut().for_each(|copy| copy.is_replaceable = false);
            }
        }
    }

    /// The node that restores the placements may have missed a move, so any copy may be the newest.
    fn restore_placements(&mut self, placements: &BTreeMap<ShareName, Placement>) {
        if self.nodes.is_empty() && self.placements.is_empty() {
            self.placements.clone_from(placements);
            for placement in self.placements.values_mut() {
                (placement.pinned, placement.job) = (None, None);
                placement.copies.values_mut().for_each(|copy| copy.is_replaceable = false);
            }
        }
    }

    /// Checks that a job may begin.
    ///
    /// # Errors
    ///
    /// If it may not. The message says what to do.
    pub fn check_job(&self, share: &ShareName, order: &JobOrder) -> Result<(), Rejection> {
        let JobOrder { kind, from, to, overwrite, .. } = *order;
        let (current, site) = (self.current_site(share), self.site_of(to.node));
        let copy = self.placement(share).and_then(|placement| placement.copies.get(&site));
        let copies = kind != JobKind::Disaster && site != current;
        let from = self.serving_node(share).or(from);
        let is_source = |from: Owner| self.is_in_service(from) && self.site_of(from.node) == current;
        let unfenced = self.awaiting_fence().find(|dead| self.site_of(dead.node) == site);
        let why = match (self.running_job(share), unfenced) {
            (Some(job), _) => job.order.kind.in_progress(share),
            _ if self.placement(share).is_none()
                && self.placements.len() as u64 >= self.limits.shares_max =>
            {
                return Err(Rejection::TooManyShares { limit: self.limits.shares_max });
            }
            _ if !self.is_in_service(to) => format!("node {} is down or drained", to.node),
            (_, Some(dead)) => format!("node {} is down and may still write: wait for its fence", dead.node),
            _ if kind != JobKind::Move && site == current => {
                format!("{site} has the current copy of share {share}")
            }
            _ if copies && !from.is_some_and(is_source) => format!(
                "{current} has the current copy of share {share}, and cannot serve it: start or undrain its nodes, or use --disaster if it is lost"
            ),
            _ if copies && !overwrite && !copy.is_some_and(|copy| copy.is_replaceable) => format!(
                "{site} may have files in share {share} that {current} lacks: save them, and add --overwrite"
            ),
            _ => return Ok(()),
        };
        Err(refused(why))
    }

    fn begin_job(&mut self, share: &ShareName, order: &JobOrder) -> Result<(), Rejection> {
        self.check_job(share, order)?;
        let id = self.applied.map_or(0, |applied| applied.index);
        let site = self.site_of(order.to.node);
        let placement = self.placements.entry(share.clone()).or_default();
        let copies = order.kind != JobKind::Disaster && site != placement.site;
        if copies {
            placement.copies.entry(site).or_default();
        }
        if !order.directories.is_empty() {
            placement.directories.clone_from(&order.directories);
        }
        let step = if copies { JobStep::Prepare } else { JobStep::Disconnect };
        placement.job = Some(Job { id, order: order.clone(), step, synced: None, failure: None });
        self.begin_step(share, step);
        Ok(())
    }

    fn begin_step(&mut self, share: &ShareName, step: JobStep) {
        let serving = self.serving_node(share);
        self.edit_job(share, |job| {
            job.step = step;
            if step <= JobStep::Disconnect {
                job.order.from = serving.or(job.order.from);
            }
        });
    }

    fn end_step(&mut self, share: &ShareName, synced: Option<Synced>, failure: Option<&str>) {
        let Some(Job { step, order, .. }) = self.running_job(share).cloned() else { return };
        // After a disaster, the old copy is given up, whatever its node still does to it.
        let is_given_up = (order.kind, step) == (JobKind::Disaster, JobStep::Disconnect);
        let failure = match step {
            _ if failure.is_some() => failure,
            JobStep::Prepare | JobStep::Sync if synced.is_none() => Some("nothing was copied"),
            JobStep::Disconnect if self.serving_node(share).is_some() => Some("the share still has clients"),
            JobStep::TakeOver if !self.is_in_service(order.to) => Some("the target was drained"),
            _ => None,
        };
        if let Some(failure) = failure.filter(|_| !is_given_up) {
            return self.fail_job(share, failure);
        }
        let site = self.site_of(order.to.node);
        let is_at_other_site = site != self.current_site(share);
        if let Some((synced, placement)) = synced.zip(self.placements.get_mut(share)) {
            placement
                .copies
                .insert(site, DelayedCopy { synced_unix_ms: Some(synced.unix_ms), is_replaceable: true });
            placement.job.iter_mut().for_each(|job| job.synced = Some(synced));
        }
        let next = match (step, order.kind) {
            (JobStep::Prepare, JobKind::Sync) => JobStep::Ended,
            (JobStep::Prepare, _) => JobStep::Disconnect,
            (JobStep::Disconnect, JobKind::Disaster) | (JobStep::Release, _) => JobStep::TakeOver,
            (JobStep::Disconnect, _) if is_at_other_site => JobStep::Sync,
            (JobStep::Disconnect | JobStep::Sync, _) => JobStep::Release,
            (JobStep::TakeOver | JobStep::Ended, _) => {
                self.complete_move(share, &order);
                JobStep::Ended
            }
        };
        self.begin_step(share, next);
    }

    fn complete_move(&mut self, share: &ShareName, order: &JobOrder) {
        let site = self.site_of(order.to.node);
        if site != self.current_site(share) {
            self.leave_copy(share);
        }
        for address in &order.addresses {
            self.move_address(address, self.address_owner(address), Some(order.to));
        }
        let Some(placement) = self.placements.get_mut(share) else { return };
        placement.pinned = order.pins.then_some(order.to);
        let left = std::mem::replace(&mut placement.site, site);
        if left != site {
            let synced_unix_ms = placement.copies.remove(&site).and_then(|copy| copy.synced_unix_ms);
            placement.copies.insert(left, DelayedCopy { synced_unix_ms, is_replaceable: true });
        }
        if order.kind == JobKind::Disaster {
            placement.copies.values_mut().for_each(|copy| copy.is_replaceable = false);
        }
    }

    /// Forgets everything that refers to the files of the share's current copy.
    fn leave_copy(&mut self, share: &ShareName) {
        for open in Vec::from_iter(self.ids_in_share(share)) {
            self.close_open(open, Some(CloseReason::OtherSite));
        }
        let deletes = self.deletes.iter().filter(|(_, pending)| pending.share == *share);
        for file in Vec::from_iter(deletes.map(|(file, _)| *file)) {
            self.clear_delete_pending(file);
        }
        self.remove_share(share);
    }

    fn fail_job(&mut self, share: &ShareName, why: &str) {
        self.edit_job(share, |job| (job.step, job.failure) = (JobStep::Ended, Some(why.into())));
    }

    fn edit_job(&mut self, share: &ShareName, edit: impl FnOnce(&mut Job)) {
        let Some(job) = self.placements.get_mut(share).and_then(|it| it.job.as_mut()) else { return };
        edit(job);
        // A synchronisation runs every few minutes, and its hooks have events of their own.
        if job.order.kind != JobKind::Sync {
            let job = job.clone();
            self.emit(None, EventKind::ShareMove { share: share.clone(), job });
        }
    }

    /// Applies the state of the nodes to the pins and the jobs.
    pub(super) fn settle_placements(&mut self) {
        let is_lost = |pinned: Owner| !self.is_up(pinned) || self.is_drained(pinned.node);
        let unpinned = self.placements.iter().filter(|(_, placement)| placement.pinned.is_some_and(is_lost));
        for share in Vec::from_iter(unpinned.map(|(share, _)| share.clone())) {
            self.placements.entry(share).and_modify(|placement| placement.pinned = None);
        }
        let busy = self.placements.iter().filter(|(_, placement)| placement.running().is_some());
        for share in Vec::from_iter(busy.map(|(share, _)| share.clone())) {
            while self.settle_job(&share) {}
        }
    }

    /// Fails the job if it has lost a node that it needs, or skips a step whose actor is gone. Returns
    /// whether the job has changed.
    fn settle_job(&mut self, share: &ShareName) -> bool {
        let Some(job @ Job { step, order: JobOrder { kind, from, to, .. }, .. }) = self.running_job(share)
        else {
            return false;
        };
        let is_at_other_site = !self.has_current_copy(to.node, share);
        // Within a site, both nodes use one storage. So a dead actor counts as gone only after its fence.
        let is_gone = |owner| if is_at_other_site { !self.is_up(owner) } else { !self.may_write(owner) };
        let is_actor_gone = job.actor().is_none_or(is_gone);
        let has_lost_target = match step {
            JobStep::Release => false,
            JobStep::TakeOver => is_actor_gone,
            _ => !self.is_in_service(*to),
        };
        // A source that is drained may unmount the storage under the synchronisation.
        let reads_source = is_at_other_site && *kind != JobKind::Disaster && *step < JobStep::Release;
        let lost = from.filter(|from| reads_source && !self.is_in_service(*from));
        match lost.or(has_lost_target.then_some(*to)) {
            Some(lost) => self.fail_job(share, &format!("node {} went down or was drained", lost.node)),
            None if is_actor_gone => self.end_step(share, None, None),
            None => return false,
        }
        true
    }

    /// Whether an SMB service is up, has its storage, and is not drained.
    #[must_use]
    pub fn is_in_service(&self, owner: Owner) -> bool {
        self.is_up(owner) && self.node(owner.node).is_some_and(|it| it.can_serve() && it.drained_at.is_none())
    }
}

fn refused(why: String) -> Rejection {
    Rejection::PlacementRefused(why.into())
}
