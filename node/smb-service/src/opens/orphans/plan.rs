//! Decides which records the reconciler stores and removes. This module is synchronous, and uses neither a
//! clock nor I/O.
//!
//! [`Records::compare`] finds the work for an open, and a [`Queue`] orders it. The state may change while
//! work is queued, so [`Records::plan`] decides again for each batch.
//!
//! # What must stay true
//!
//! - No plan touches the records of an open with a living process.
//! - An orphan counts as placed only while its records are up to date. A claim makes them outdated, so the
//!   open is placed again if it becomes an orphan again.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statedb::{DurableFileId, FileKey, Open, OpenDescription, Owner, ShareName, State, TransitionKind};

use super::crashed_processes::CrashedProcesses;
use crate::installation::topology::{Placer, Topology};

/// How many opens have their records stored or removed in one batch. A batch delays the handling of state
/// changes, by a few hundred milliseconds at most. All orphans of one file go into the same batch, even if
/// that exceeds the limit.
const BATCH_MAX: usize = 500;

/// The maximum total size of the orphans in one batch.
const BATCH_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// The records that this node's databases should have for an open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// The open should be placed here as an orphan.
    Orphan {
        /// Whether this is the only node that can place the orphan. That is the case if the open's process
        /// crashed on this node, or if this node places all orphans of a Samba cluster. Any old records are
        /// then overwritten instead of being removed first.
        only_here: bool,
    },
    /// The local `smbd` manages the records. The open is connected, or is being kept for its client.
    Smbd(HeldKind),
    /// This node needs no records, because another node holds the open or places it.
    Elsewhere,
    /// This node needs no records, because the open is closed.
    Gone,
}

/// The records that this node's databases currently have for an open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    file: FileKey,
    kind: HeldKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeldKind {
    /// An orphan that the reconciler has placed, and that has not changed since.
    Orphan,
    /// A connected open. Its `smbd` process deletes the records when the open is closed.
    Connected,
    /// A disconnected open that `smbd` keeps for its client, or an orphan whose records are out of date. The
    /// reconciler removes the records if the open is closed, and rewrites them if it is an orphan.
    Disconnected,
}

/// What the reconciler has to do to bring an open's records in line with the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// The open is an orphan in this share, and has yet to be placed.
    Place(ShareName),
    /// The open is closed or belongs on another node, so its records have to be removed from this node.
    Remove,
}

/// Changes to the databases. Removals come first.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) remove: Vec<(DurableFileId, FileKey)>,
    pub(super) place: Vec<OpenDescription>,
    /// The orphans in `place` that must be closed if placing them fails.
    pub(super) close_on_failure: BTreeSet<DurableFileId>,
}

/// Tracks which opens have records in the databases of one incarnation.
#[derive(Debug)]
pub(super) struct Records {
    /// The owner of the databases. While no `smbd` is registered, this is `None` and there is no work to do.
    pub(super) incarnation: Option<Owner>,
    topology: Topology,
    crashed: Arc<CrashedProcesses>,
    held: BTreeMap<DurableFileId, Held>,
}

impl Records {
    /// Starts with empty databases.
    pub(super) fn new(
        incarnation: Option<Owner>,
        topology: Topology,
        crashed: Arc<CrashedProcesses>,
    ) -> Self {
        Self { incarnation, topology, crashed, held: BTreeMap::new() }
    }

    /// The opens that have records.
    pub(super) fn ids(&self) -> impl Iterator<Item = DurableFileId> {
        self.held.keys().copied()
    }

    /// Compares an open's replicated state with the records that this node has for it. Returns the work that
    /// is needed, if any: to place the records or to remove them. If `smbd` has created or deleted the
    /// records itself, this also updates `self.held` accordingly.
    pub(super) fn compare(&mut self, state: &State, id: DurableFileId) -> Option<Work> {
        self.incarnation?;
        let open = state.open(id);
        let held = self.held.get(&id).map(|held| held.kind);
        match (self.target_of(state, open), open) {
            (Target::Orphan { .. }, Some(open)) if held != Some(HeldKind::Orphan) => {
                return Some(Work::Place(open.description.share.clone()));
            }
            (Target::Orphan { .. }, _) => {}
            (Target::Smbd(kind), Some(open)) => {
                _ = self.held.insert(id, Held { file: open.description.file, kind })
            }
            // There is nothing to remove, because smbd deletes the records when it closes a connected open.
            (Target::Gone, _) if held == Some(HeldKind::Connected) => self.note_removed(id),
            // The records are shared, and another node is now responsible for them, so just stop tracking
            // them.
            (Target::Elsewhere, _) if self.topology.shares_opens() => self.note_removed(id),
            _ => {
                // Mark the records as outdated. The open may become an orphan again before its records are
                // removed, and must then be placed anew.
                self.held.get_mut(&id)?.kind = HeldKind::Disconnected;
                return Some(Work::Remove);
            }
        }
        None
    }

    /// Plans the database changes for a batch of opens. `awaited` lists the shares that clients are waiting
    /// for.
    pub(super) fn plan(&self, state: &State, batch: &[DurableFileId], awaited: &[ShareName]) -> Plan {
        let mut plan = Plan::default();
        for id in batch {
            let open = state.open(*id);
            let held = self.held.get(id);
            match (self.target_of(state, open), open, held) {
                (Target::Orphan { .. }, _, Some(Held { kind: HeldKind::Orphan, .. })) => {}
                (Target::Orphan { only_here }, Some(open), held) => {
                    plan.remove.extend(held.filter(|_| !only_here).map(|held| (*id, held.file)));
                    plan.place.push(open.description.clone());
                    // If placing fails, close the orphan only if no other node can place it, or if a client
                    // is waiting for its share here. In other cases keep retrying, because this node may
                    // simply not have mounted the storage yet.
                    if only_here || awaited.contains(&open.description.share) {
                        plan.close_on_failure.insert(*id);
                    }
                }
                // There is nothing to remove, because smbd deletes the records when it closes a connected
                // open.
                (Target::Gone, _, Some(Held { kind: HeldKind::Connected, .. })) => {}
                (Target::Gone | Target::Elsewhere, _, Some(held)) => plan.remove.push((*id, held.file)),
                // The open has changed since it was queued. Do nothing now, because that change triggers a
                // new comparison.
                _ => {}
            }
        }
        // Place newer orphans first, so that the newer one wins if two conflict. The older one is then
        // obsolete: its process was killed while the open's grant was still uncommitted, and smbd has already
        // purged that open.
        let opened_at = |id| state.open(id).map(|open| open.opened_at);
        plan.place.sort_by_cached_key(|open| Reverse(opened_at(open.durable_file_id)));
        plan
    }

    /// Whether an open is an orphan that this node places.
    pub(super) fn wants_orphan(&self, state: &State, id: DurableFileId) -> bool {
        matches!(self.target_of(state, state.open(id)), Target::Orphan { .. })
    }

    fn target_of(&self, state: &State, open: Option<&Open>) -> Target {
        let Some(open) = open.filter(|open| !open.description.is_only_listed()) else { return Target::Gone };
        let Some(here) = self.incarnation else { return Target::Elsewhere };
        match open.holder() {
            Some(holder) if holder != here => Target::Elsewhere,
            Some(_) if open.deadline().is_none() => Target::Smbd(HeldKind::Connected),
            Some(_) if self.crashed.contains(open.description.durable_file_id) => {
                Target::Orphan { only_here: true }
            }
            Some(_) => Target::Smbd(HeldKind::Disconnected),
            None => match self.topology.placer(state, &open.description.share, here) {
                Placer::OnlyHere => Target::Orphan { only_here: true },
                Placer::Here => Target::Orphan { only_here: false },
                Placer::Elsewhere => Target::Elsewhere,
            },
        }
    }

    /// Notes that an orphan is placed.
    pub(super) fn note_placed(&mut self, id: DurableFileId, file: FileKey) {
        self.held.insert(id, Held { file, kind: HeldKind::Orphan });
    }

    /// Notes that this node is not responsible for the records of an open any more.
    pub(super) fn note_removed(&mut self, id: DurableFileId) {
        self.held.remove(&id);
    }

    /// Starts to track the records of a disconnected open. The sidecar found these records after it
    /// restarted. The cluster may have closed the open in the meantime.
    pub(super) fn note_leftover(&mut self, state: &State, id: DurableFileId, file: FileKey) {
        // Another node may be using shared records, whereas only this node can remove private ones.
        if !self.topology.shares_opens() {
            let is_current = is_unchanged_orphan(state, id, self.incarnation);
            let kind = if is_current { HeldKind::Orphan } else { HeldKind::Disconnected };
            self.held.insert(id, Held { file, kind });
        }
    }

    /// Marks the records of the open `id` as outdated if `transition` implies that they have changed since
    /// they were placed. `compare` alone could miss this: an orphan that is claimed and orphaned again
    /// between two comparisons looks unchanged.
    pub(super) fn note_transition(&mut self, id: DurableFileId, transition: TransitionKind) {
        let is_outdated = match transition {
            TransitionKind::Claimed | TransitionKind::Reclaimed { .. } => true,
            TransitionKind::ClaimedAhead => true,
            // The reconciler must remove the records of a purged open. If the open was claimed in advance and
            // then purged before the next comparison, `self.held` can still list it as connected. The
            // reconciler leaves the records of connected opens to smbd, so without this arm they would never
            // be removed.
            TransitionKind::Closed { reason: Some(statedb::CloseReason::Purged), .. } => true,
            // smbd does not delete the records after a refused reclaim, so the reconciler has to remove them.
            TransitionKind::Closed { reason: Some(reason), .. } => reason.is_refusal(),
            _ => false,
        };
        if is_outdated && let Some(held) = self.held.get_mut(&id) {
            held.kind = HeldKind::Disconnected;
        }
    }

    /// Handles missed transitions by marking every placed orphan that may have changed as outdated.
    pub(super) fn note_missed_transitions(&mut self, state: &State) {
        let here = self.incarnation;
        self.outdate_orphans(|id| !is_unchanged_orphan(state, id, here));
    }

    /// Marks every placed orphan as outdated, so that it is placed again. Call this when records may have
    /// been lost. The orphans stay in `self.held`, so that their records are still removed when the orphans
    /// expire.
    pub(super) fn note_lost_records(&mut self) {
        self.outdate_orphans(|_| true);
    }

    fn outdate_orphans(&mut self, is_outdated: impl Fn(DurableFileId) -> bool) {
        for (id, held) in &mut self.held {
            if held.kind == HeldKind::Orphan && is_outdated(*id) {
                held.kind = HeldKind::Disconnected;
            }
        }
    }
}

/// Returns whether the open `id` is an orphan in a share that this node (`here`) serves. If so, the records
/// that were placed for it are certain to be up to date. The reconciler does not rewrite them, because the
/// client may be about to reclaim the open.
fn is_unchanged_orphan(state: &State, id: DurableFileId, here: Option<Owner>) -> bool {
    let orphan = state.open(id).filter(|open| open.holder().is_none());
    let serving = orphan.and_then(|open| state.serving_node(&open.description.share));
    serving.is_some_and(|serving| Some(serving) == here)
}

/// The opens whose records are waiting to be written to, or removed from, Samba's databases.
#[derive(Debug, Default)]
pub(super) struct Queue {
    to_place: BTreeMap<ShareName, BTreeSet<DurableFileId>>,
    to_remove: BTreeSet<DurableFileId>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.to_place.is_empty() && self.to_remove.is_empty()
    }

    pub(super) fn has_orphans(&self) -> bool {
        !self.to_place.is_empty()
    }

    pub(super) fn push(&mut self, id: DurableFileId, work: Work) {
        match work {
            Work::Place(share) => self.to_place.entry(share).or_default().insert(id),
            Work::Remove => self.to_remove.insert(id),
        };
    }

    /// Removes an open from the queue. The caller must pass `share` if the open may be queued for placing.
    pub(super) fn cancel(&mut self, id: DurableFileId, share: Option<&ShareName>) {
        self.to_remove.remove(&id);
        if let Some(share) = share {
            self.take_orphan(share, id);
        }
    }

    /// Removes the next batch of opens from the queue and returns it. Priority goes to `awaited_orphans` and
    /// to the orphans in `awaited_shares`, because clients are waiting for them.
    pub(super) fn next_batch(
        &mut self,
        state: &State,
        awaited_orphans: &[DurableFileId],
        awaited_shares: &[ShareName],
    ) -> Vec<DurableFileId> {
        let mut batch = Vec::new();
        let mut counted = 0;
        let mut bytes = 0;
        let mut has_room = |batch: &[DurableFileId]| {
            let added = batch[counted..].iter().filter_map(|id| state.open(*id));
            bytes += added.map(|open| open.description.held_bytes()).sum::<u64>();
            counted = batch.len();
            batch.len() < BATCH_MAX && bytes < BATCH_BYTES_MAX
        };
        for open in awaited_orphans.iter().filter_map(|id| state.open(*id)) {
            if !has_room(&batch) {
                break;
            }
            self.take_with_file(state, &open.description.share, open.description.durable_file_id, &mut batch);
        }
        let mut awaited = awaited_shares.iter().cloned();
        while has_room(&batch)
            && let Some(share) = awaited.next().or_else(|| self.to_place.keys().next().cloned())
        {
            while has_room(&batch)
                && let Some(id) = self.to_place.get(&share).and_then(BTreeSet::first).copied()
            {
                self.take_with_file(state, &share, id, &mut batch);
            }
        }
        batch.extend(std::iter::from_fn(|| self.to_remove.pop_first()).take(BATCH_MAX));
        batch
    }

    /// Moves a queued orphan to a batch, together with the other orphans of its file: see
    /// [`LocalDatabases::place`](samba::databases::LocalDatabases::place).
    fn take_with_file(
        &mut self,
        state: &State,
        share: &ShareName,
        id: DurableFileId,
        batch: &mut Vec<DurableFileId>,
    ) {
        if !self.take_orphan(share, id) {
            return;
        }
        batch.push(id);
        for other in state.open(id).into_iter().flat_map(|open| state.opens_of_same_file(&open.description)) {
            let id = other.description.durable_file_id;
            batch.extend(self.take_orphan(&other.description.share, id).then_some(id));
        }
    }

    /// Removes an orphan from the queue. Returns false if it was not queued.
    fn take_orphan(&mut self, share: &ShareName, id: DurableFileId) -> bool {
        let Some(of_share) = self.to_place.get_mut(share) else { return false };
        let was_queued = of_share.remove(&id);
        if of_share.is_empty() {
            self.to_place.remove(share);
        }
        was_queued
    }
}
