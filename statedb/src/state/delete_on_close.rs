//! Files that are to be deleted: FileDeleteOnClose (MS-SMB2 3.3.1.12, MS-FSA 2.1.5.5).
//!
//! An SMB server normally deletes its files itself. A durable open with delete-on-close survives a lost
//! connection, as on Windows Server. If it then ends without its client, for example because it expires, the
//! cluster takes over. The deletion is then *pending*. It becomes *due* when
//! the file has no opens left. The cluster then tells an SMB server to delete the file: either the next
//! serving node of the share, or any server that shares Samba's records with the dead one. The file cannot be
//! opened until that server reports the deletion. If that server dies, the deletion is assigned to another
//! one. If a client saves the file first, the deletion is cancelled.

use std::collections::btree_map::Entry;
use std::sync::Arc;

use crate::state::{
    Arbiter, Durability, EventKind, FileKey, FileState, NodeId, Open, OpenDescription, Outcome, Owner,
    Rejection, ShareName, Sid, State,
};

/// A file that is to be deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletePending {
    /// The user whose open requested the deletion.
    pub durable_owner: Sid,
    /// The share through which the deletion was requested.
    pub share: ShareName,
    /// The path in that share.
    pub path: Arc<str>,
    /// The party that checks the file's opens for conflicts: a single SMB server, or a Samba cluster.
    pub arbiter: Arbiter,
    /// The image of the open that requested the deletion. Another SMB server uses it to identify the file.
    pub image: Arc<[u8]>,
    /// The authentication tag of the open that requested the deletion.
    pub tag: Vec<u8>,
    /// The file's size and times, as known to the client that requested the deletion. If the file no longer
    /// matches these values, it was saved again after that request.
    pub file_state: Option<FileState>,
    /// Whether the deletion is due, and which SMB server has to do it.
    pub state: DeleteState,
}

impl DeletePending {
    /// Whether a client has written to the file since, so that it must not be deleted.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.file_state.is_some_and(|known| known.is_stale)
    }

    /// The number of bytes that this pending deletion counts against its user's memory budget and against the
    /// cluster's. This never exceeds the size of the open that requested the deletion.
    pub(super) fn held_bytes(&self) -> u64 {
        OpenDescription::FIXED_BYTES + (self.path.len() + self.image.len()) as u64
    }
}

/// The progress of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteState {
    /// The file still has opens.
    Pending,
    /// The file has no opens left, and must now be deleted. The value is the incarnation that has to delete
    /// it, or `None` if no suitable SMB server is up.
    Due(Option<Owner>),
}

impl State {
    /// Called after an open is closed. If it was the last open of a file that is marked for deletion, assigns
    /// the deletion to an SMB server.
    pub(super) fn delete_after_close(&mut self, open: &Open) {
        let description = &open.description;
        let pending = self.deletes.get(&description.file).map(|pending| (pending.state, pending.arbiter));
        let Some((DeleteState::Pending, arbiter)) = pending else { return };
        if self.opens_of_same_file(description).next().is_none() {
            // While nobody serves the share, no client has the file open, so the open's server can delete it.
            let holder = open.holder().filter(|holder| self.is_up(*holder));
            let keeper = holder.filter(|_| self.serving_node(&description.share).is_none());
            let deleter = self.some_deleter(arbiter, &description.share).or(keeper);
            self.assign_delete(description.file, deleter);
        }
    }

    /// Called for an open that ends without its client. If it is durable and has delete-on-close, marks its
    /// file for deletion after the last close.
    pub(super) fn delete_for(&mut self, open: &Open) {
        let Open { description, arbiter, .. } = open;
        let is_durable = matches!(description.durability, Durability::DurableV1 | Durability::DurableV2);
        if !is_durable || !description.deletes_its_file() {
            return;
        }
        let pending = DeletePending {
            durable_owner: description.durable_owner.clone(),
            share: description.share.clone(),
            path: Arc::clone(&description.path),
            arbiter: *arbiter,
            image: Arc::clone(&description.image),
            tag: description.tag.clone(),
            file_state: description.file_state,
            state: DeleteState::Pending,
        };
        if let Entry::Vacant(vacant) = self.deletes.entry(description.file) {
            self.bytes_of_deletes.change(&description.durable_owner, 0, vacant.insert(pending).held_bytes());
        }
        self.changes.deletes.insert(description.file);
    }

    /// Cancels the deletion of a file.
    pub(super) fn clear_delete_pending(&mut self, file: FileKey) {
        self.changes.deletes.insert(file);
        if let Some(pending) = self.deletes.remove(&file) {
            self.bytes_of_deletes.change(&pending.durable_owner, pending.held_bytes(), 0);
            self.forget_unused_share(&pending.share);
        }
    }

    /// Called when an SMB server reports a new open of a file. If the file had no opens left and was waiting
    /// to be deleted, cancels the deletion.
    pub(super) fn keep_reopened_file(&mut self, file: FileKey) {
        if self.deletes.get(&file).is_some_and(|pending| pending.state != DeleteState::Pending) {
            self.clear_delete_pending(file);
        }
    }

    /// Cancels the deletion of a file that a client wants to write to. Refused if a client has the file open,
    /// or if an SMB server is deleting it.
    pub(super) fn keep_file(&mut self, file: FileKey) -> Result<Outcome, Rejection> {
        if self.is_delete_pending(file) {
            return Err(Rejection::DeletePending(file));
        }
        self.clear_delete_pending(file);
        Ok(Outcome::Updated)
    }

    /// Whether a pending deletion prevents opening the file (STATUS_DELETE_PENDING, MS-FSA 2.1.5.1.2). It
    /// does so only while the file has a connected open, or after a server has been told to delete the file.
    #[must_use]
    pub fn is_delete_pending(&self, file: FileKey) -> bool {
        self.deletes.get(&file).is_some_and(|pending| {
            let is_connected_there = |open: &Open| {
                open.connected_through().is_some_and(|it| self.has_current_copy(it.node, &pending.share))
            };
            matches!(pending.state, DeleteState::Due(Some(_)))
                || self.opens_of_file(file).any(is_connected_there)
        })
    }

    /// Edits the file state that is recorded with a pending deletion in the storage of `node`.
    pub(super) fn edit_deleted_file(
        &mut self,
        node: NodeId,
        file: FileKey,
        edit: impl FnOnce(&mut FileState),
    ) {
        if self.deletes.get(&file).is_some_and(|pending| self.has_current_copy(node, &pending.share))
            && let Some(known) = self.deletes.get_mut(&file).and_then(|pending| pending.file_state.as_mut())
        {
            edit(known);
            self.changes.deletes.insert(file);
        }
    }

    /// Assigns the due deletions of a share to its new serving node.
    pub(super) fn assign_deletes_of_share(&mut self, share: &ShareName, serving: Owner) {
        let is_of_share = |pending: &DeletePending| {
            pending.arbiter == Arbiter::SmbServer
                && pending.share == *share
                && pending.state != DeleteState::Pending
        };
        let found = self.deletes.iter().filter(|(_, pending)| is_of_share(pending));
        for file in found.map(|(file, _)| *file).collect::<Vec<_>>() {
            self.assign_delete(file, Some(serving));
        }
    }

    /// Assigns a due deletion to an SMB server. With `None`, the deletion stays unassigned.
    pub(super) fn assign_delete(&mut self, file: FileKey, deleter: Option<Owner>) {
        let Some(pending) = self.deletes.get_mut(&file) else { return };
        pending.state = DeleteState::Due(deleter);
        let share = pending.share.clone();
        let path = Arc::clone(&pending.path);
        self.changes.deletes.insert(file);
        if deleter.is_some() {
            self.emit(deleter, EventKind::DeleteFile { file, share, path });
        }
    }

    /// Reassigns the deletions of an incarnation that is down now.
    pub(super) fn reassign_deletes_of(&mut self, dead: Owner) {
        self.assign_deletes_that_are(DeleteState::Due(Some(dead)));
    }

    /// Assigns the unassigned deletions, after an SMB server has come up.
    pub(super) fn assign_unassigned_deletes(&mut self) {
        self.assign_deletes_that_are(DeleteState::Due(None));
    }

    fn assign_deletes_that_are(&mut self, state: DeleteState) {
        let found = self.deletes.iter().filter(|(_, pending)| pending.state == state);
        let found: Vec<_> = found
            .map(|(file, pending)| (*file, self.some_deleter(pending.arbiter, &pending.share)))
            .filter(|(_, deleter)| DeleteState::Due(*deleter) != state)
            .collect();
        for (file, deleter) in found {
            self.assign_delete(file, deleter);
        }
    }

    /// Chooses a running SMB server that can safely delete a file in `share`. In a Samba cluster, any of its
    /// servers will do. With separate servers it must be the share's serving node, because no other node can
    /// tell whether the file is open.
    fn some_deleter(&self, arbiter: Arbiter, share: &ShareName) -> Option<Owner> {
        if arbiter == Arbiter::SmbServer {
            return self.serving_node(share).filter(|owner| self.is_up(*owner));
        }
        let up = self.nodes().find(|(_, node)| node.can_serve() && node.arbiter == arbiter);
        up.map(|(id, node)| Owner { node: id, incarnation: node.incarnation })
    }

    pub(super) fn file_deleted(&mut self, owner: Owner, file: FileKey) -> Result<Outcome, Rejection> {
        match self.deletes.get(&file) {
            Some(pending) if pending.state == DeleteState::Due(Some(owner)) => {
                self.clear_delete_pending(file);
                Ok(Outcome::Updated)
            }
            // The deletion has been reassigned to another SMB server, or is already done.
            _ => Err(Rejection::DeletionNotAssigned(file)),
        }
    }
}
