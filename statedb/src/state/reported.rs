//! Rules for the reports of SMB servers. A server reports its grants, changes and reclaims. The cluster
//! checks only what the server cannot know: conflicts with opens of other servers ([`conflicts`]), and
//! whether an open can still be reclaimed through this node.
//!
//! Servers with common records ([`Arbiter::SmbCluster`]) need no serving node. Each of them may update or
//! close any of their opens, and claim any disconnected one. Only the owner reports a lost connection.

mod conflicts;
mod file_state;

use crate::state::{
    Arbiter, CloseReason, DurableFileId, EventKind, ImageDigest, Millis, Open, OpenDescription, OpenState,
    Outcome, Owner, Reclaim, Rejection, State, Timestamp, Transition, TransitionKind, Update,
};

impl State {
    pub(super) fn grant(
        &mut self,
        owner: Owner,
        description: &OpenDescription,
    ) -> Result<Outcome, Rejection> {
        let id = description.durable_file_id;
        if self.opens.get(id).is_some() {
            return Err(Rejection::DurableFileIdInUse(id));
        }
        let arbiter = self.arbiter_of(owner);
        // Check conflicts only in protect mode. An observed open is recorded only once, so the cluster does
        // not learn of later breaks of its lease.
        if self.protects() {
            self.check_serving_node(owner, &description.share)?;
            self.refuse_conflict(owner, arbiter, description)?;
        }
        self.check_room_for(description)?;
        if self.protects() {
            self.record_contradictions(owner, arbiter, description);
        }
        let state = OpenState::Connected { owner };
        self.keep_reopened_file(description.file);
        self.put_open(Open { description: description.clone(), arbiter, state, opened_at: self.now });
        Ok(Outcome::Granted)
    }

    pub(super) fn update(&mut self, owner: Owner, update: &Update) -> Result<Outcome, Rejection> {
        let mut updated = Vec::with_capacity(update.opens.len());
        // For the budget check, each user is charged with the growth of the whole update. This may refuse an
        // update that would fit, which is harmless because the proposer splits a refused update.
        let mut added = 0;
        let mut check_growth = |user, bytes| {
            added += bytes;
            self.check_growth(user, if bytes == 0 { 0 } else { added })
        };
        for (position, description) in update.opens.iter().enumerate() {
            let open = self.reported_open(owner, description.durable_file_id)?;
            let current = || ImageDigest::of(&open.description.image);
            if !update.replaces.is_empty() && update.replaces.get(position) != Some(&current()) {
                return Err(Rejection::OpenChanged(description.durable_file_id));
            }
            if !open.description.is_same_open(description) {
                return Err(Rejection::IdentityChanged(description.durable_file_id));
            }
            self.check_limits(description, open.description.byte_range_locks.len())?;
            let growth = description.held_bytes().saturating_sub(open.description.held_bytes());
            check_growth(&open.description.durable_owner, growth)?;
            // Keep the file state: only announcements and sync reports change it.
            let file_state = open.description.file_state.map(|known| known.kept_for(description));
            let description = OpenDescription { file_state, ..description.clone() };
            updated.push(Open { description, ..open.clone() });
        }
        let limit = self.limits.locks_max;
        for change in &update.locks {
            let open = self.reported_open(owner, change.open)?;
            let locks = &open.description.byte_range_locks;
            // Near the limit, apply the change to a copy and count the result, because the change may release
            // locks that do not exist.
            if (locks.len() + change.taken.len()) as u64 > limit {
                let mut locks = locks.clone();
                change.apply_to(&mut locks);
                let has_more = locks.len() > open.description.byte_range_locks.len();
                if has_more && locks.len() as u64 > limit {
                    return Err(Rejection::TooManyLocks { limit });
                }
            }
            let more = change.taken.len().saturating_sub(change.released.len()) as u64;
            check_growth(&open.description.durable_owner, more * OpenDescription::LOCK_BYTES)?;
        }
        for open in &updated {
            self.refuse_conflict(owner, open.arbiter, &open.description)?;
        }
        for open in updated {
            self.record_contradictions(owner, open.arbiter, &open.description);
            self.put_open(open);
        }
        for change in &update.locks {
            self.edit_open(change.open, |open| change.apply_to(&mut open.byte_range_locks));
        }
        Ok(Outcome::Updated)
    }

    /// Gives a disconnected open to `owner`, which then checks the user, the ClientGuid, the lease context,
    /// the name and the file.
    pub(super) fn claim(&mut self, owner: Owner, reclaim: &Reclaim) -> Result<Outcome, Rejection> {
        let id = reclaim.durable_file_id;
        let open = self.opens.get(id).ok_or(Rejection::OpenNotFound(id))?;
        check_reclaimable(open, reclaim, self.now)?;
        // Only the server that keeps a disconnected open may claim it, unless the servers share their
        // records. In that case the client can reclaim the open through any of them.
        if let Some(keeper) = open.holder()
            && keeper != owner
            && !(self.has_records_of(owner, open) && self.is_up(keeper))
        {
            return Err(Rejection::NotOwner { open: id, holder: Some(keeper) });
        }
        self.check_serving_node(owner, &open.description.share)?;
        // A dirty open must not be reclaimed. It is normally closed at the disconnect, but
        // `assume_lost_dirty_marks` can mark it as dirty afterwards.
        if open.description.is_dirty() {
            self.close_open(id, Some(CloseReason::Dirty));
            return Err(Rejection::OpenNotFound(id));
        }
        self.transitions.push(Transition::of(open, TransitionKind::Claimed));
        // The new owner may be another kind of SMB server than the one that had the open before.
        let arbiter = self.arbiter_of(owner);
        if open.arbiter != arbiter {
            self.put_open(Open { arbiter, ..open.clone() });
        }
        self.set_open_state(id, OpenState::Connected { owner });
        Ok(Outcome::Reclaimed)
    }

    /// Gives orphans to `owner` before their client asks for them.
    pub(super) fn claim_ahead(
        &mut self,
        owner: Owner,
        opens: &[DurableFileId],
    ) -> Result<Outcome, Rejection> {
        for &id in opens {
            let open = self.opens.get(id).ok_or(Rejection::OpenNotFound(id))?;
            let reclaim = Reclaim { durable_file_id: id, create_guid: open.description.create_guid };
            check_reclaimable(open, &reclaim, self.now)?;
            let is_same_kind = open.arbiter == self.arbiter_of(owner);
            if open.holder().is_some() || !is_same_kind || !self.serves(owner, &open.description.share) {
                return Err(Rejection::NotOwner { open: id, holder: open.holder() });
            }
            if open.description.is_dirty() {
                return Err(Rejection::OpenNotFound(id));
            }
        }
        for &id in opens {
            self.transitions
                .extend(self.opens.get(id).map(|open| Transition::of(open, TransitionKind::ClaimedAhead)));
            self.set_open_state(id, OpenState::Connected { owner });
        }
        Ok(Outcome::Reclaimed)
    }

    pub(super) fn grant_claim(
        &mut self,
        owner: Owner,
        id: DurableFileId,
        left: Millis,
    ) -> Result<Outcome, Rejection> {
        let reclaimed = TransitionKind::Reclaimed { by: owner, left };
        self.transitions.push(Transition::of(self.connected_open(owner, id)?, reclaimed));
        self.emit(None, EventKind::Reclaimed { open: id, owner });
        Ok(Outcome::Updated)
    }

    pub(super) fn refuse_claim(
        &mut self,
        owner: Owner,
        id: DurableFileId,
        reason: CloseReason,
    ) -> Result<Outcome, Rejection> {
        self.reported_open(owner, id)?;
        self.close_open(id, Some(reason));
        Ok(Outcome::Closed)
    }

    /// Whether `owner` has the records of an open, even if another server holds the open. This is true if
    /// both servers share their records (CTDB). A change to those records is a change to the open.
    pub(super) fn has_records_of(&self, owner: Owner, open: &Open) -> bool {
        open.arbiter == Arbiter::SmbCluster && self.arbiter_of(owner) == Arbiter::SmbCluster
    }

    /// Returns the open if `owner` may report changes of it. The open's holder may, and so may any SMB server
    /// that shares the holder's records.
    fn reported_open(&self, owner: Owner, id: DurableFileId) -> Result<&Open, Rejection> {
        match self.opens.get(id) {
            Some(open) if self.has_records_of(owner, open) => Ok(open),
            _ => self.held_open(owner, id),
        }
    }
}

/// Runs the checks of MS-SMB2 3.3.5.9.12 that only the cluster can do, in the specified order. Then checks
/// for expiry.
fn check_reclaimable(open: &Open, reclaim: &Reclaim, now: Timestamp) -> Result<(), Rejection> {
    let id = reclaim.durable_file_id;
    // Compare the CreateGuid before the state, so that a client that probes DurableFileIds cannot learn which
    // opens are connected.
    if open.description.create_guid != reclaim.create_guid {
        return Err(Rejection::CreateGuidMismatch(id));
    }
    if let Some(owner) = open.connected_through() {
        return Err(Rejection::OpenConnected { open: id, owner });
    }
    // An open cannot be reclaimed if it has expired, or has lost its handle caching while disconnected. This
    // applies even if no log entry has closed the open yet.
    if open.has_expired(now) || !open.description.outlives_its_connection() {
        return Err(Rejection::OpenNotFound(id));
    }
    Ok(())
}
