//! Breaks in progress: what the holder of an oplock or a lease has to give up, and until when.

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;

use super::caching::{self, BreakCause, RequiredBreak};
use crate::state::{
    CloseReason, Durability, DurableFileId, EventKind, FileKey, Lease, LeaseId, LeaseState, Millis, Open,
    OpenDescription, Oplock, OplockLevel, OplockState, Outcome, Owner, Rejection, State, Timestamp,
};

/// The oplock or lease that is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub enum BreakTarget {
    /// The oplock of an open.
    #[display("open {_0}")]
    Oplock(DurableFileId),
    /// A lease. The break affects all opens of the lease.
    #[display("lease {}", _0.key)]
    Lease(LeaseId),
}

/// A break that has not been acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Break {
    /// What the client may cache after the break, as a lease state. For an oplock, READ means level II.
    pub to: LeaseState,
    /// The final target of the break. If this is less than `to`, another break follows the acknowledgement.
    pub required: LeaseState,
    /// The deadline for the acknowledgement. `None` while a persistent open is disconnected: the break is
    /// sent when the client reclaims the open.
    pub ack_until: Option<Timestamp>,
}

/// All breaks in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BreakTable {
    by_target: BTreeMap<BreakTarget, Break>,
    by_deadline: BTreeSet<(Timestamp, BreakTarget)>,
}

impl BreakTable {
    pub(crate) fn get(&self, target: BreakTarget) -> Option<Break> {
        self.by_target.get(&target).copied()
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (BreakTarget, Break)> {
        self.by_target.iter().map(|(target, in_progress)| (*target, *in_progress))
    }

    pub(crate) fn insert(&mut self, target: BreakTarget, in_progress: Break) -> Option<Break> {
        let before = self.remove(target);
        self.by_deadline.extend(in_progress.ack_until.map(|until| (until, target)));
        self.by_target.insert(target, in_progress);
        before
    }

    pub(crate) fn remove(&mut self, target: BreakTarget) -> Option<Break> {
        let in_progress = self.by_target.remove(&target)?;
        if let Some(until) = in_progress.ack_until {
            self.by_deadline.remove(&(until, target));
        }
        Some(in_progress)
    }

    /// Up to `max` breaks whose deadline has passed at `now`, ordered by deadline.
    pub(crate) fn due(&self, now: Timestamp, max: usize) -> Vec<BreakTarget> {
        let due = self.by_deadline.iter().take_while(|(until, _)| *until <= now).take(max);
        due.map(|(_, target)| *target).collect()
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.by_deadline.first().map(|(until, _)| *until)
    }
}

/// A request for which other clients may have to give up what they cache of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BreakRequest {
    /// The file, or directory.
    pub(crate) file: FileKey,
    /// The lease of the requesting client. This lease and its opens are not broken.
    pub(crate) lease: Option<LeaseId>,
    /// The requester's own open, which is not broken. `None` if its oplock has to be broken too.
    pub(crate) open: Option<DurableFileId>,
    /// The requesting SMB server. If the breaks close the last open of a delete-on-close file, this server
    /// deletes the file.
    pub(crate) owner: Owner,
}

/// An open with an oplock, or a lease with its opens.
#[derive(Debug)]
struct Holder {
    target: BreakTarget,
    held: LeaseState,
    opens: Vec<DurableFileId>,
    /// Why the holder has to give up caching; `None` if it needs no break.
    cause: Option<BreakCause>,
}

/// How the break of one holder begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BreakAction {
    /// Send a break that the client has to acknowledge.
    Ask,
    /// A break is in flight; break further once it is acknowledged.
    RequireMore,
    /// Lower the caching at once, without an acknowledgement. Notify the client if it is connected.
    Lower,
    /// The holder is a disconnected persistent open. Defer the break until the client reclaims the open.
    Save,
    /// All opens of the holder are disconnected. Close the durable opens. Resilient opens stay, but lose all
    /// caching.
    Purge,
}

impl State {
    /// Breaks the other oplocks and leases on the file of an open. Returns true if the request must wait for
    /// an acknowledgement.
    pub(crate) fn break_others(&mut self, id: DurableFileId, cause: BreakCause) -> Result<bool, Rejection> {
        let Some(open) = self.opens.get(id) else { return Ok(false) };
        let Some(owner) = open.connected_through() else { return Ok(false) };
        let breaks_own_oplock = caching::breaks_own_oplock(cause, open.description.oplock);
        let request = BreakRequest {
            file: open.description.file,
            lease: open.description.lease_id(),
            open: (!breaks_own_oplock).then_some(id),
            owner,
        };
        self.break_for(request, |_| Some(cause))
    }

    /// Breaks the leases on a directory whose contents have changed. `except` is the parent lease of the open
    /// that made the change. That lease is not broken (MS-SMB2 3.3.4.20).
    pub(crate) fn break_directory(&mut self, directory: FileKey, owner: Owner, except: Option<LeaseId>) {
        let request = BreakRequest { file: directory, lease: except, open: None, owner };
        let waits = self.break_for(request, |_| Some(BreakCause::ChangeInDirectory));
        debug_assert_eq!(waits, Ok(false), "a change in a directory waits for no acknowledgement");
    }

    /// Breaks the caching of a file's other opens. `cause` returns why an open has to give up caching, or
    /// `None`. Returns true if the request must wait for an acknowledgement. If a disconnected persistent
    /// open needs a break that cannot be deferred, the request is refused and no break begins.
    pub(crate) fn break_for(
        &mut self,
        request: BreakRequest,
        cause: impl Fn(&Open) -> Option<BreakCause>,
    ) -> Result<bool, Rejection> {
        // Orphan the opens of dead SMB servers first, because those servers cannot deliver breaks.
        self.orphan_opens_of_file(request.file);
        let mut actions = Vec::new();
        for holder in self.holders(request, cause) {
            if let Some((action, required)) = self.action_for(&holder)? {
                actions.push((holder, action, required));
            }
        }
        let mut waits = false;
        for (holder, action, required) in actions {
            waits |= required.waits
                && matches!(action, BreakAction::Ask | BreakAction::RequireMore | BreakAction::Save);
            self.begin(action, required.to, &holder, request.owner);
        }
        Ok(waits)
    }

    /// The other oplocks and leases on the file. A lease gets the greatest break cause among its opens.
    fn holders(&self, request: BreakRequest, cause: impl Fn(&Open) -> Option<BreakCause>) -> Vec<Holder> {
        let mut holders: BTreeMap<BreakTarget, Holder> = BTreeMap::new();
        for open in self.opens.of_file(request.file) {
            let id = open.description.durable_file_id;
            let lease = open.description.lease_id();
            if request.open == Some(id) || (lease.is_some() && lease == request.lease) {
                continue;
            }
            let target = open.description.break_target();
            let held = open.description.oplock.caching();
            let holder = holders.entry(target).or_insert_with(|| Holder {
                target,
                held,
                opens: Vec::new(),
                cause: None,
            });
            holder.opens.push(id);
            holder.cause = holder.cause.max(cause(open));
        }
        holders.into_values().collect()
    }

    fn action_for(&self, holder: &Holder) -> Result<Option<(BreakAction, RequiredBreak)>, Rejection> {
        let opens = || holder.opens.iter().filter_map(|id| self.opens.get(*id));
        let required = holder.cause.and_then(|cause| caching::required_break(cause, holder.held));
        let Some(mut required) = required else { return Ok(None) };
        if let BreakTarget::Oplock(_) = holder.target {
            required.to = caching::oplock_after(required.to).caching();
        }
        let action = if self.breaks.get(holder.target).is_some() {
            BreakAction::RequireMore
        } else if opens().any(|open| open.connected_through().is_some()) {
            if caching::needs_ack(holder.held) { BreakAction::Ask } else { BreakAction::Lower }
        } else if let Some(open) = opens().find(|open| open.description.durability == Durability::Persistent)
        {
            // A persistent open must stay reclaimable, so defer the break or refuse the request.
            if !open.description.can_break_after_reclaim() {
                return Err(Rejection::HeldByPersistentOpen(open.description.durable_file_id));
            }
            BreakAction::Save
        } else {
            // A durable open is closed if it loses handle caching. It is also closed if it loses write
            // caching, because its client can no longer flush the data. A resilient open stays
            // (MS-SMB2 3.3.4.6).
            let is_durable = |open: &Open| open.description.durability != Durability::Resilient;
            let lost = holder.held.without(required.to.0);
            let is_purged =
                (lost.has_handle_caching() || lost.has_write_caching()) && opens().any(is_durable);
            if is_purged { BreakAction::Purge } else { BreakAction::Lower }
        };
        Ok(Some((action, required)))
    }

    fn begin(&mut self, action: BreakAction, to: LeaseState, holder: &Holder, requested_by: Owner) {
        let target = holder.target;
        match action {
            BreakAction::Ask => self.ask_for_ack(target, to, to),
            BreakAction::RequireMore => {
                if let Some(in_progress) = self.breaks.get(target) {
                    self.put_break(target, Break { required: in_progress.required.and(to), ..in_progress });
                }
            }
            BreakAction::Lower => self.lower(target, holder.held, to),
            BreakAction::Save => {
                self.put_break(target, Break { to, required: to, ack_until: None });
                self.set_oplock_state(target, OplockState::Breaking);
            }
            BreakAction::Purge => {
                for id in &holder.opens {
                    let is_resilient = |open: &Open| open.description.durability == Durability::Resilient;
                    if !self.opens.get(*id).is_some_and(is_resilient) {
                        self.close_open_for(*id, Some(CloseReason::Purged), Some(requested_by));
                    }
                }
                self.lower(target, holder.held, LeaseState::NONE);
            }
        }
    }

    /// Lowers what a holder may cache, without an acknowledgement.
    fn lower(&mut self, target: BreakTarget, from: LeaseState, to: LeaseState) {
        self.increment_epoch(target);
        self.set_caching(target, to);
        self.notify(target, from, to, None);
    }

    /// Sends a break that the client has to acknowledge. Any of the client's connections may carry it.
    fn ask_for_ack(&mut self, target: BreakTarget, to: LeaseState, required: LeaseState) {
        let from = self.caching_of(target);
        let until = self.now.after(self.break_timeout(target));
        self.put_break(target, Break { to, required, ack_until: Some(until) });
        self.set_oplock_state(target, OplockState::Breaking);
        self.increment_epoch(target);
        self.notify(target, from, to, Some(until));
    }

    fn notify(
        &mut self,
        target: BreakTarget,
        from: LeaseState,
        to: LeaseState,
        ack_until: Option<Timestamp>,
    ) {
        let Some(owner) = self.opens_of(target).find_map(Open::connected_through) else { return };
        let kind = match target {
            BreakTarget::Oplock(open) => {
                EventKind::OplockBreak { open, to: caching::oplock_after(to).level(), ack_until }
            }
            BreakTarget::Lease(lease) => {
                let Some(Lease { epoch, version, .. }) = self.lease(lease) else { return };
                EventKind::LeaseBreak { lease, from, to, epoch, version, ack_until }
            }
        };
        self.emit(Some(owner), kind);
    }

    /// Handles the acknowledgement of an oplock break (MS-SMB2 3.3.5.22.1).
    pub(crate) fn ack_oplock_break(
        &mut self,
        owner: Owner,
        id: DurableFileId,
        level: OplockLevel,
    ) -> Result<Outcome, Rejection> {
        let target = BreakTarget::Oplock(id);
        let open = self.connected_open(owner, id)?;
        let file = open.description.file;
        let Some(in_progress) = self.breaks.get(target) else { return Err(Rejection::OplockNotBreaking(id)) };
        let accepted = caching::accept_oplock_ack(in_progress.to, level);
        // An acknowledgement with an invalid level ends the oplock anyway.
        self.end_break(target, accepted.unwrap_or(Oplock::None).caching());
        self.clear_replay_eligible(id);
        self.recheck_waiting_for(file);
        match (accepted, level) {
            (Some(_), _) => Ok(Outcome::BreakAcknowledged),
            (None, OplockLevel::Lease) => Err(Rejection::OplockLevelIsLease(id)),
            (None, _) => Err(Rejection::OplockLevelNotAccepted(id)),
        }
    }

    /// Handles the acknowledgement of a lease break (MS-SMB2 3.3.5.22.2).
    pub(crate) fn ack_lease_break(
        &mut self,
        owner: Owner,
        lease: LeaseId,
        state: LeaseState,
    ) -> Result<Outcome, Rejection> {
        let target = BreakTarget::Lease(lease);
        let open = self.opens.of_lease(lease).find(|open| open.connected_through() == Some(owner));
        let file = open.ok_or(Rejection::LeaseNotFound(lease))?.description.file;
        let Some(in_progress) = self.breaks.get(target) else {
            return Err(Rejection::LeaseNotBreaking(lease));
        };
        if !caching::accept_lease_ack(in_progress.to, state) {
            return Err(Rejection::LeaseStateNotAccepted(lease));
        }
        self.end_break(target, state);
        for id in self.ids_of(target) {
            self.clear_replay_eligible(id);
        }
        self.recheck_waiting_for(file);
        Ok(Outcome::BreakAcknowledged)
    }

    /// Ends up to `max` breaks that have timed out, and returns their number. Their holders lose all caching
    /// (MS-SMB2 3.3.6.1).
    pub(crate) fn end_overdue_breaks(&mut self, max: usize) -> u64 {
        let mut due = self.breaks.due(self.now, max);
        due.retain(|target| {
            let file = self.opens_of(*target).next().map(|open| open.description.file);
            file.into_iter().for_each(|file| self.orphan_opens_of_file(file));
            // Skip a break that has just ended because its holder is dead.
            self.breaks.get(*target).is_some_and(|in_progress| in_progress.ack_until.is_some())
        });
        for target in &due {
            let from = self.caching_of(*target);
            let file = self.opens_of(*target).next().map(|open| open.description.file);
            self.remove_break(*target);
            self.lower(*target, from, LeaseState::NONE);
            if let Some(file) = file {
                self.recheck_waiting_for(file);
            }
        }
        due.len() as u64
    }

    /// Handles the disconnect of an open with a break in progress. The break ends, unless another connected
    /// open of the lease can acknowledge it. For a persistent open, the break is resent after the reclaim.
    pub(crate) fn holder_disconnected(&mut self, target: BreakTarget) {
        let Some(in_progress) = self.breaks.get(target) else { return };
        if self.opens_of(target).any(|open| open.connected_through().is_some()) {
            return;
        }
        if self.opens_of(target).any(|open| open.description.durability == Durability::Persistent) {
            self.put_break(target, Break { ack_until: None, ..in_progress });
        } else {
            self.remove_break(target);
            self.set_caching(target, in_progress.required);
        }
    }

    /// After a reclaim, sends the break that was deferred while the open was disconnected.
    pub(crate) fn start_saved_break(&mut self, id: DurableFileId) {
        let Some(target) = self.opens.get(id).map(|open| open.description.break_target()) else { return };
        if let Some(Break { to, required, ack_until: None }) = self.breaks.get(target) {
            self.ask_for_ack(target, to, required);
        }
    }

    /// Ends an acknowledged break. Starts another break if a later request conflicts with the `acknowledged`
    /// caching.
    fn end_break(&mut self, target: BreakTarget, acknowledged: LeaseState) {
        let Some(in_progress) = self.breaks.get(target) else { return };
        self.remove_break(target);
        self.set_caching(target, acknowledged);
        let wanted = acknowledged.and(in_progress.required);
        if wanted == acknowledged {
            return;
        }
        if caching::needs_ack(acknowledged) {
            self.ask_for_ack(target, wanted, wanted);
        } else {
            self.lower(target, acknowledged, wanted);
        }
    }

    pub(crate) fn put_break(&mut self, target: BreakTarget, in_progress: Break) {
        // Note the revocation here, because tightening a break in progress changes no open.
        let reclaimable = self.opens_of(target).find(|open| open.description.outlives_its_connection());
        self.revoked.extend(reclaimable.map(|open| open.description.file));
        self.breaks.insert(target, in_progress);
        self.changes.breaks.insert(target);
    }

    /// Ends a break without changing what may be cached.
    pub(crate) fn remove_break(&mut self, target: BreakTarget) {
        if self.breaks.remove(target).is_some() {
            self.changes.breaks.insert(target);
            self.set_oplock_state(target, OplockState::Held);
        }
    }

    /// Sets what the opens of a target may cache. Closes disconnected opens that become unreclaimable as a
    /// result.
    pub(crate) fn set_caching(&mut self, target: BreakTarget, state: LeaseState) {
        for id in self.ids_of(target) {
            self.edit_open(id, |open| {
                open.oplock = match open.oplock {
                    Oplock::Lease(lease) => Oplock::Lease(Lease { state, ..lease }),
                    _ => caching::oplock_after(state),
                };
            });
            let is_lost = self
                .opens
                .get(id)
                .is_some_and(|open| open.deadline().is_some() && !open.description.outlives_its_connection());
            if is_lost {
                self.close_open(id, Some(CloseReason::Purged));
            }
        }
    }

    /// Increments the epoch of a lease. The client uses the epoch to order lease changes (MS-SMB2 3.3.1.12).
    fn increment_epoch(&mut self, target: BreakTarget) {
        for id in self.ids_of(target) {
            self.edit_open(id, |open| {
                if let Oplock::Lease(lease) = &mut open.oplock {
                    lease.epoch = lease.next_epoch();
                }
            });
        }
    }

    /// Marks the opens of a target as breaking, or not. A disconnected open is marked only if it is
    /// persistent. Marking a disconnected durable open would make it unreclaimable, although a connected open
    /// of its lease can still acknowledge the break.
    fn set_oplock_state(&mut self, target: BreakTarget, state: OplockState) {
        for id in self.ids_of(target) {
            let can_break = self.opens.get(id).is_some_and(|open| {
                open.connected_through().is_some() || open.description.durability == Durability::Persistent
            });
            if can_break || state == OplockState::Held {
                self.edit_open(id, |open| open.oplock_state = state);
            }
        }
    }

    fn break_timeout(&self, target: BreakTarget) -> Millis {
        let is_persistent =
            self.opens_of(target).any(|open| open.description.durability == Durability::Persistent);
        match (is_persistent, target) {
            (false, _) => self.limits.break_timeout,
            (true, BreakTarget::Oplock(_)) => self.limits.persistent_oplock_break_timeout,
            (true, BreakTarget::Lease(_)) => self.limits.persistent_lease_break_timeout,
        }
    }

    fn caching_of(&self, target: BreakTarget) -> LeaseState {
        self.opens_of(target).next().map_or(LeaseState::default(), |open| open.description.oplock.caching())
    }

    /// A lease, as its opens record it.
    pub(crate) fn lease(&self, lease: LeaseId) -> Option<Lease> {
        self.opens.of_lease(lease).next()?.description.oplock.lease()
    }

    pub(crate) fn opens_of(&self, target: BreakTarget) -> impl Iterator<Item = &Open> {
        let (open, lease) = match target {
            BreakTarget::Oplock(id) => (self.opens.get(id), None),
            BreakTarget::Lease(lease) => (None, Some(self.opens.of_lease(lease))),
        };
        open.into_iter().chain(lease.into_iter().flatten())
    }

    pub(crate) fn ids_of(&self, target: BreakTarget) -> Vec<DurableFileId> {
        self.opens_of(target).map(|open| open.description.durable_file_id).collect()
    }
}

impl OpenDescription {
    /// The target of a break for this open: its lease if it has one, otherwise its oplock.
    #[must_use]
    pub fn break_target(&self) -> BreakTarget {
        self.lease_id().map_or(BreakTarget::Oplock(self.durable_file_id), BreakTarget::Lease)
    }
}
