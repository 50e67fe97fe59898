//! The rules for handling reports from SMB servers. A server reports each open that it grants, each change to
//! an open, and each reclaim. The cluster checks only the two things that the server cannot know: whether the
//! open conflicts with opens of other servers ([`conflicts`]), and whether the open can still be reclaimed
//! through this node.
//!
//! Some servers share their records of opens, as in a Samba cluster ([`Arbiter::SmbCluster`]). For these
//! servers, a share needs no single serving node. Each of them may update or close the opens of the others,
//! and may claim any disconnected open. But only the owner of an open reports that the open has lost its
//! connection.

mod conflicts;
mod file_state;

use crate::state::{
    Arbiter, CloseReason, ClusterVersion, DurableFileId, EventKind, ImageDigest, Millis, Open,
    OpenDescription, OpenState, Outcome, Owner, Reclaim, Rejection, State, Timestamp, Transition,
    TransitionKind, Update,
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
        self.check_serving_node(owner, &description.share)?;
        self.refuse_conflict(owner, arbiter, description)?;
        self.check_room_for(description)?;
        self.record_contradictions(owner, arbiter, description);
        let state = OpenState::Connected { owner };
        self.keep_reopened_file(description.file);
        self.end_creations(|creation| creation.create_guid == description.create_guid);
        self.put_open(Open {
            description: self.to_store(description),
            arbiter,
            state,
            opened_at: self.now,
            is_reserving: false,
        });
        Ok(Outcome::Granted)
    }

    /// Leaves out what a replica of 0.4.0 would not store, as long as the cluster can have one.
    fn to_store(&self, reported: &OpenDescription) -> OpenDescription {
        let reopens_silently = reported.reopens_silently && self.has_version(ClusterVersion::V7);
        OpenDescription { reopens_silently, ..reported.clone() }
    }

    pub(super) fn update(&mut self, owner: Owner, update: &Update) -> Result<Outcome, Rejection> {
        let mut updated = Vec::with_capacity(update.opens.len());
        // An update can cover opens of several users. For simplicity, `added` is one running total of the
        // bytes added for all of them, and each user's budget is checked against that total. So an update may
        // be refused although it would fit. That is harmless, because the proposer then retries the update in
        // smaller parts.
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
            let mut description = OpenDescription { file_state, ..self.to_store(description) };
            // Another server may not have seen the holder's last LOCK, and `replaces` does not cover locks.
            if open.holder() != Some(owner) {
                description.byte_range_locks.clone_from(&open.description.byte_range_locks);
                description.lock_sequence_array.clone_from(&open.description.lock_sequence_array);
            }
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
                change.apply_to_locks(&mut locks);
                let has_more = locks.len() > open.description.byte_range_locks.len();
                if has_more && locks.len() as u64 > limit {
                    return Err(Rejection::TooManyLocks { limit });
                }
            }
            let more = change.taken.len().saturating_sub(change.released.len()) as u64;
            let sequences = change.lock_sequence_array.map_or(0, |new| new.len());
            let longer = sequences.saturating_sub(open.description.lock_sequence_array.len()) as u64;
            check_growth(&open.description.durable_owner, more * OpenDescription::LOCK_BYTES + longer)?;
        }
        for open in &updated {
            self.refuse_conflict(owner, open.arbiter, &open.description)?;
        }
        for open in updated {
            self.record_contradictions(owner, open.arbiter, &open.description);
            self.put_open(open);
        }
        for change in &update.locks {
            self.edit_open(change.open, |open| change.apply_to(open));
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
        // The claim may move the open from a stand-alone SMB server to a Samba cluster, or the other way. So
        // update the open's `arbiter`, which says who checks it for conflicts.
        let arbiter = self.arbiter_of(owner);
        if open.arbiter != arbiter {
            self.put_open(Open { arbiter, ..open.clone() });
        }
        self.set_open_state(id, OpenState::Connected { owner });
        Ok(Outcome::Reclaimed)
    }

    /// Assigns the orphans in `opens` to `owner` before their client asks to reclaim them. When the client
    /// does ask, `owner` need not wait for a separate Raft commit for each open.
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
        self.set_reserving(id, false);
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

    /// Whether `owner` can access Samba's records of `open`, even if another server holds the open. This is
    /// true if both `owner` and `open` belong to a Samba cluster, whose servers share their databases.
    /// `owner` can then change the open by changing those records.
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

/// Checks that an open can be reclaimed. MS-SMB2 3.3.5.9.12 lists the checks for a reclaim. This function
/// makes those that only the cluster can make, in the order of the specification. It then checks whether the
/// open has expired.
fn check_reclaimable(open: &Open, reclaim: &Reclaim, now: Timestamp) -> Result<(), Rejection> {
    let id = reclaim.durable_file_id;
    // Check the CreateGuid first, and only then whether the open is connected. Otherwise a client could try
    // out DurableFileIds and learn which opens are connected.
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
