//! SMB servers that decide for themselves, like Samba ([`Arbiter::SmbServer`] and [`Arbiter::SmbCluster`]),
//! and report what they have granted, changed and let clients reclaim. The cluster checks only what such a
//! server cannot know: opens of other servers ([`conflicts`]), and whether an open can still be reclaimed, by
//! this node.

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
        self.check_id_is_free(id)?;
        if self.protects() {
            self.check_serving_node(owner, &description.share)?;
        }
        let arbiter = self.arbiter_of(owner);
        // An observed open is recorded once, so a later break of its lease is unknown.
        if self.protects() {
            self.refuse_conflict(owner, arbiter, description)?;
        }
        self.check_room_for(description)?;
        if self.protects() {
            self.record_contradictions(owner, arbiter, description);
        }
        let state = OpenState::Connected { owner, session: None };
        self.keep_reopened_file(description.file);
        self.put_open(Open { description: description.clone(), arbiter, state, opened_at: self.now });
        Ok(Outcome::Granted)
    }

    pub(super) fn update(&mut self, owner: Owner, update: &Update) -> Result<Outcome, Rejection> {
        let mut updated = Vec::with_capacity(update.opens.len());
        // The growth of the whole update counts for each of its users. A refused update is split anyway.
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
            // Count exactly only near the limit, because the change may release locks that do not exist.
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

    /// Accepts or refuses a reclaim that an SMB server reports. The server has compared the user, the
    /// ClientGuid, the lease context and the name.
    pub(super) fn reclaim(&mut self, owner: Owner, reclaim: &Reclaim) -> Result<Outcome, Rejection> {
        self.take_over_open(owner, reclaim)?;
        self.connect_reclaimed_open(reclaim.durable_file_id, owner, None);
        Ok(Outcome::Reclaimed)
    }

    /// Like `reclaim`, for a server that has further checks to make. It owns the open meanwhile.
    pub(super) fn claim(&mut self, owner: Owner, reclaim: &Reclaim) -> Result<Outcome, Rejection> {
        let id = reclaim.durable_file_id;
        self.take_over_open(owner, reclaim)?;
        self.transitions.extend(self.opens.get(id).map(|open| Transition::of(open, TransitionKind::Claimed)));
        self.set_open_state(id, OpenState::Connected { owner, session: None });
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

    /// Checks that `owner` may have a disconnected open, and gives the open its arbiter.
    fn take_over_open(&mut self, owner: Owner, reclaim: &Reclaim) -> Result<(), Rejection> {
        let id = reclaim.durable_file_id;
        let open = self.opens.get(id).ok_or(Rejection::OpenNotFound(id))?;
        if open.arbiter == Arbiter::Cluster {
            return Err(Rejection::WrongArbiter);
        }
        check_reclaimable(open, reclaim, self.now)?;
        // Among SMB servers with common records, a client can reclaim its open through any server, not only
        // through the keeper.
        if let Some(keeper) = open.holder()
            && keeper != owner
            && !self.has_records_of(owner, open)
        {
            return Err(Rejection::NotOwner { open: id, holder: Some(keeper) });
        }
        self.check_serving_node(owner, &open.description.share)?;
        // The new owner may be another kind of SMB server than the one that had the open before.
        let arbiter = self.arbiter_of(owner);
        if open.arbiter != arbiter {
            self.put_open(Open { arbiter, ..open.clone() });
        }
        Ok(())
    }

    /// Whether `owner` has the records of an open, even if another server holds it. That is so if both
    /// servers agree among themselves (CTDB). A change to those records is a change to the open.
    pub(super) fn has_records_of(&self, owner: Owner, open: &Open) -> bool {
        open.arbiter == Arbiter::SmbCluster && self.arbiter_of(owner) == Arbiter::SmbCluster
    }

    /// The open, if `owner` may report changes of it: as its owner or keeper, or because its SMB server has
    /// the same records as theirs.
    fn reported_open(&self, owner: Owner, id: DurableFileId) -> Result<&Open, Rejection> {
        match self.held_open(owner, id) {
            Err(Rejection::NotOwner { open, holder }) => {
                let found = self.opens.get(id).filter(|open| self.has_records_of(owner, open));
                found.ok_or(Rejection::NotOwner { open, holder })
            }
            held => held,
        }
    }
}

/// The checks of MS-SMB2 3.3.5.9.12 that only the cluster can do, in their order, then the expiry check.
fn check_reclaimable(open: &Open, reclaim: &Reclaim, now: Timestamp) -> Result<(), Rejection> {
    let id = reclaim.durable_file_id;
    // The CreateGuid is compared before the state. So a client that tries out DurableFileIds cannot learn
    // which of them are connected.
    if open.description.create_guid != reclaim.create_guid {
        return Err(Rejection::CreateGuidMismatch(id));
    }
    if let Some(owner) = open.connected_through() {
        return Err(Rejection::OpenConnected { open: id, owner });
    }
    // The open has expired, or has lost its handle caching while it was disconnected. It cannot be reclaimed,
    // even if the entry that closes it is still to come.
    if open.has_expired(now) || !open.description.outlives_its_connection() {
        return Err(Rejection::OpenNotFound(id));
    }
    Ok(())
}
