//! How opens are closed or disconnected, for whatever reason.

use crate::state::{
    CloseReason, DurableFileId, EventKind, Open, OpenDescription, OpenState, Outcome, Owner, Rejection,
    State, Subject, Timestamp, Transition, TransitionKind,
};

impl State {
    pub(super) fn disconnect(&mut self, owner: Owner, id: DurableFileId) -> Result<Outcome, Rejection> {
        self.held_open(owner, id)?;
        Ok(match self.disconnect_open(id, Some(owner)) {
            Some(until) => Outcome::Disconnected { until },
            None => Outcome::Closed,
        })
    }

    pub(super) fn close(&mut self, owner: Owner, id: DurableFileId) -> Result<Outcome, Rejection> {
        let reason = self.reason_of_close_by(owner, id)?;
        self.close_open(id, reason);
        Ok(Outcome::Closed)
    }

    /// Removes an open from the replicated state because `owner` can no longer replicate changes to it. This
    /// prevents the client from later reclaiming an outdated version of the open.
    pub(super) fn unprotect(
        &mut self,
        owner: Owner,
        id: DurableFileId,
        reason: CloseReason,
    ) -> Result<Outcome, Rejection> {
        self.reason_of_close_by(owner, id)?;
        self.close_open(id, Some(reason));
        Ok(Outcome::Closed)
    }

    /// Checks that `owner` may close the open `id`. Returns the reason for closing it, or `None` if the
    /// client itself has sent a CLOSE.
    fn reason_of_close_by(&self, owner: Owner, id: DurableFileId) -> Result<Option<CloseReason>, Rejection> {
        let open = self.opens.get(id).ok_or(Rejection::OpenNotFound(id))?;
        Ok(match open.holder() {
            Some(holder) if holder == owner => match open.state {
                OpenState::Connected { .. } => None,
                // The client is disconnected, so the SMB server has closed the open on its own initiative.
                OpenState::Disconnected { .. } if open.has_expired(self.now) => Some(CloseReason::Expired),
                OpenState::Disconnected { .. } => Some(CloseReason::Purged),
            },
            // The serving node may close an orphan of its share. It does so if another client wants the file,
            // or if the orphan cannot be placed.
            None if self.serves_files_of(owner, &open.description.share) => Some(CloseReason::Purged),
            // SMB servers that share their records (CTDB) may close each other's opens.
            _ if self.has_records_of(owner, open) => Some(CloseReason::Purged),
            holder => return Err(Rejection::NotOwner { open: id, holder }),
        })
    }

    /// Closes an open for an operator. Refuses a connected open, which only its SMB server can close.
    pub(super) fn close_by_operator(&mut self, id: DurableFileId) -> Result<Outcome, Rejection> {
        let open = |state: &Self| state.opens.get(id).cloned().ok_or(Rejection::OpenNotFound(id));
        // If the open still belongs to a dead incarnation, orphan it first, so that it does not count as
        // connected.
        self.orphan_opens_of_file(open(self)?.description.file);
        if let Some(owner) = open(self)?.connected_through() {
            return Err(Rejection::OpenConnected { open: id, owner });
        }
        self.close_open(id, Some(CloseReason::Operator));
        Ok(Outcome::Closed)
    }

    pub(super) fn expire_opens(&mut self) -> Outcome {
        let max = usize::try_from(self.limits.opens_per_entry_max).unwrap_or(usize::MAX);
        let closed: Vec<_> = self.opens.due(self.now).take(max).collect();
        closed.iter().for_each(|open| self.close_open(*open, Some(CloseReason::Expired)));
        Outcome::Expired { closed }
    }

    /// Removes an open and everything that belongs to it. `reason` is set if the open is closed without its
    /// client having asked for it, and an event is then emitted to report the close.
    pub(super) fn close_open(&mut self, id: DurableFileId, reason: Option<CloseReason>) {
        let Some(open) = self.remove_open(id) else { return };
        // A server deletes the file when a connected client closes the open. If the client is gone, no server
        // will.
        if open.deadline().is_some() || reason.is_some_and(CloseReason::is_refusal) {
            self.delete_for(&open);
        }
        let loss = self.loss_of(&open);
        self.transitions.push(Transition::of(&open, TransitionKind::Closed { reason, loss }));
        if let Some(reason) = reason {
            // Address the event to the SMB server that held the open, but only if that server is still up.
            // The current command may just have declared it down.
            let holder = open.holder().filter(|holder| self.is_up(*holder));
            let subject = Subject::from(&open.description);
            self.emit_about(holder, EventKind::OpenClosed { open: id, reason }, Some(subject));
        }
        self.delete_after_close(&open);
        self.forget_unused_share(&open.description.share);
    }

    /// Disconnects an open, and returns the deadline for its reclaim. If the protocol does not preserve the
    /// open, closes it and returns `None`.
    ///
    /// The client was promised the open's full timeout after a disconnect (MS-SMB2 2.2.14.2.12). If the
    /// open's SMB server has died, the timeout starts at its `NodeDown` entry, or at the end of the wait for
    /// its storage fence, if there was one. A client that nobody prompts first gets time to notice the death.
    /// Otherwise the timeout starts at the current log entry, even if a node noticed the disconnect earlier.
    /// An open that is already disconnected keeps its deadline.
    pub(super) fn disconnect_open(&mut self, id: DurableFileId, keeper: Option<Owner>) -> Option<Timestamp> {
        let open = self.opens.get(id)?;
        if !open.description.outlives_its_connection() {
            let open = open.clone();
            self.delete_for(&open);
            self.close_open(id, None);
            return None;
        }
        let unfenced = self.is_unfenced(open).then_some(CloseReason::FenceFailed);
        if let Some(reason) = open.description.file_state.and_then(|known| known.loss()).or(unfenced) {
            self.close_open(id, Some(reason));
            return None;
        }
        let until = open.deadline().unwrap_or_else(|| {
            let noticed_at = self.declared_down_at(open).map(|down| down.after(self.time_to_notice(open)));
            noticed_at.unwrap_or(self.now).after(open.description.durable_open_timeout)
        });
        let dead = open.holder().filter(|_| self.declared_down_at(open).is_some());
        let drained = open.connected_through().filter(|owner| self.is_sent_away(open, *owner));
        let moved = match (dead, drained) {
            (Some(from), _) => Some(TransitionKind::Orphaned { from }),
            (None, Some(from)) => Some(TransitionKind::Disconnected { from }),
            (None, None) => None,
        };
        let reserves = dead.is_some() && self.would_reserve(open);
        self.transitions.extend(moved.map(|kind| Transition::of(open, kind)));
        if reserves {
            self.set_reserving(id, true);
        }
        self.set_open_state(id, OpenState::Disconnected { keeper, durable_open_scavenger_timeout: until });
        Some(until)
    }

    /// Returns the open if it belongs to `owner`, whether or not its client is connected.
    pub(super) fn held_open(&self, owner: Owner, id: DurableFileId) -> Result<&Open, Rejection> {
        let open = self.opens.get(id).ok_or(Rejection::OpenNotFound(id))?;
        match open.holder() {
            Some(holder) if holder == owner => Ok(open),
            holder => Err(Rejection::NotOwner { open: id, holder }),
        }
    }

    /// Returns the open if its client is connected through `owner`. Otherwise fails with `FileClosed`,
    /// because an SMB `FileId` is valid only on the server to which the client is connected.
    pub(super) fn connected_open(&self, owner: Owner, id: DurableFileId) -> Result<&Open, Rejection> {
        self.opens
            .get(id)
            .filter(|open| open.connected_through() == Some(owner))
            .ok_or(Rejection::FileClosed(id))
    }

    /// Changes the description of an open. `edit` must not change an indexed field: the id, share or file.
    pub(super) fn edit_open(&mut self, id: DurableFileId, edit: impl FnOnce(&mut OpenDescription)) {
        if self.opens.edit(id, edit).is_some() {
            self.changes.opens.insert(id);
        }
    }
}
