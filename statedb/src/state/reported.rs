//! Rules for the reports of SMB servers. A server reports its grants, changes and reclaims. The cluster
//! checks only what the server cannot know: conflicts with opens of other servers ([`conflicts`]), and
//! whether an open can still be reclaimed through this node.
//!
//! Servers that share their records, as in a Samba cluster ([`Arbiter::SmbCluster`]), need no serving node.
//! Each of them may update or close the opens of the other servers, and may claim any disconnected open. A
//! lost connection, however, is reported only by the open's owner.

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
        // Check for conflicts only in protect mode. In observe mode, an open is recorded once and never
        // updated, so a lease that has since been broken would show up as a false conflict.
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
        // An update can cover opens of several users. For simplicity, check each user's budget against the
        // running total of bytes added for all users. This may refuse an update that would fit, which is
        // harmless because the proposer then retries it in smaller parts.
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
            // Ignore the file state in the update, and keep the stored value. The server reports changes to
            // the file separately, with `FileChanging` and `FileSynced`.
            let file_state = open.description.file_state.map(|known| known.kept_for(description));
            let description = OpenDescription { file_state, ..description.clone() };
            updated.push(Open { description, ..open.clone() });
        }
        let limit = self.limits.locks_max;
        for change in &update.locks {
            let open = self.reported_open(owner, change.open)?;
            let locks = &open.description.byte_range_locks;
            // If the new locks might exceed the limit, get an exact count by applying the change to a copy.
            // Subtracting the released locks would not do, because some of them may not exist.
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

    /// Assigns a disconnected open to `owner`, as the first step of a reclaim. It is then up to that SMB
    /// server to check the user, the ClientGuid, the lease context, the file name and the file itself.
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
        // The open may be moving between a separate server and a Samba cluster, so update the record of who
        // checks it for conflicts.
        let arbiter = self.arbiter_of(owner);
        if open.arbiter != arbiter {
            self.put_open(Open { arbiter, ..open.clone() });
        }
        self.set_open_state(id, OpenState::Connected { owner });
        Ok(Outcome::Reclaimed)
    }

    /// Assigns orphans to `owner` before their client asks for them, so that the later reclaims need not wait
    /// for one commit each.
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

    /// Whether `owner` can access Samba's records for an open, whichever server holds that open. This is true
    /// if both servers are in a Samba cluster, and so share their databases. `owner` can then change the open
    /// by changing those records.
    pub(super) fn has_records_of(&self, owner: Owner, open: &Open) -> bool {
        open.arbiter == Arbiter::SmbCluster && self.arbiter_of(owner) == Arbiter::SmbCluster
    }

    /// Looks up an open, and checks that `owner` may report changes to it. `owner` must either hold the open,
    /// or share its databases with the server that does.
    fn reported_open(&self, owner: Owner, id: DurableFileId) -> Result<&Open, Rejection> {
        match self.opens.get(id) {
            Some(open) if self.has_records_of(owner, open) => Ok(open),
            _ => self.held_open(owner, id),
        }
    }
}

/// Checks that an open can be reclaimed. First come the checks from MS-SMB2 3.3.5.9.12 that only the cluster
/// can perform, in the order of the specification, and then the check for expiry.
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
