//! Operations on a file that affect what other clients cache: writes, renames, deletions.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::breaks::BreakRequest;
use super::caching::BreakCause;
use crate::state::{
    Arbiter, Durability, DurableFileId, FileKey, Note, Open, OpenDescription, Operation, Outcome, Owner,
    Rejection, State, WaitingAction,
};

impl State {
    /// Lets a client change a file, after the conflicting oplocks and leases are broken.
    pub(crate) fn operate(
        &mut self,
        owner: Owner,
        sequence: u64,
        id: DurableFileId,
        operation: &Operation,
    ) -> Result<Outcome, Rejection> {
        match self.operate_or_break(owner, id, operation)? {
            Outcome::BreakPending => {
                let file = self.connected_open(owner, id)?.description.file;
                let action = WaitingAction::Operation { open: id, operation: operation.clone() };
                self.wait(owner, sequence, file, action)
            }
            decided => Ok(decided),
        }
    }

    /// Breaks conflicting oplocks and leases, and records the operation. Returns `BreakPending` instead if
    /// the operation must wait for an acknowledgement.
    pub(crate) fn operate_or_break(
        &mut self,
        owner: Owner,
        id: DurableFileId,
        operation: &Operation,
    ) -> Result<Outcome, Rejection> {
        self.connected_open(owner, id)?;
        // The SMB server reports a rename a second time when it is done. The open then has the new path
        // already.
        let is_done = |path: &Arc<str>| self.opens.get(id).is_some_and(|open| open.description.path == *path);
        let moves = matches!(operation, Operation::Rename { path, .. } if !is_done(path));
        if moves {
            self.check_no_open_below(id, owner)?;
        }
        let cause = match operation {
            Operation::Write => Some(BreakCause::Write),
            Operation::Rename { .. } | Operation::SetDeletePending(true) => Some(BreakCause::RenameOrDelete),
            Operation::SetMetadata | Operation::SetDeletePending(false) => None,
        };
        if let Some(cause) = cause
            && self.break_others(id, cause)?
        {
            return Ok(Outcome::BreakPending);
        }
        self.clear_replay_eligible(id);
        self.break_parent(id, owner);
        match operation {
            Operation::Write | Operation::SetMetadata => {}
            Operation::Rename { path, parent_directory } => {
                if moves {
                    self.close_opens_below(id, owner)?;
                }
                self.rename(id, owner, path, *parent_directory);
            }
            Operation::SetDeletePending(is_pending) => self.set_disposition(id, *is_pending),
        }
        Ok(Outcome::Proceed)
    }

    /// Breaks the leases on the parent directory after a change through this open. The open's own parent
    /// lease is not broken.
    pub(crate) fn break_parent(&mut self, id: DurableFileId, owner: Owner) {
        let Some(open) = self.opens.get(id) else { return };
        let Some(directory) = open.description.parent_directory else { return };
        self.break_directory(directory, owner, open.description.parent_lease());
    }

    /// Changes the path of all opens of the file.
    fn rename(
        &mut self,
        id: DurableFileId,
        owner: Owner,
        path: &Arc<str>,
        parent_directory: Option<FileKey>,
    ) {
        let Some(open) = self.opens.get(id) else { return };
        for sibling in self.opens.ids_of_file(open.description.file) {
            self.edit_open(sibling, |open| {
                open.path = Arc::clone(path);
                open.parent_directory = parent_directory;
            });
        }
        self.break_parent(id, owner);
    }

    /// Refuses to rename a directory while a file below it is open (MS-FSA 2.1.5.15.11). The client of that
    /// open knows only the old path, and would use it in a reclaim. Disconnected durable opens do not count.
    ///
    /// If all blocking opens are connected and have handle caching, their handle caching is broken. Their
    /// clients then close the handles that no application uses. The rename does not wait for these breaks,
    /// but its client can retry.
    fn check_no_open_below(&mut self, id: DurableFileId, owner: Owner) -> Result<(), Rejection> {
        let files = self.files_below(id);
        let prevents = |open: &&Open| {
            let durability = open.description.durability;
            open.connected_through().is_some()
                || matches!(durability, Durability::Resilient | Durability::Persistent)
        };
        let in_use: Vec<&Open> =
            files.iter().flat_map(|file| self.opens.of_file(*file)).filter(prevents).collect();
        let Some(first) = in_use.iter().map(|open| open.description.durable_file_id).min() else {
            return Ok(());
        };
        let may_be_closed = |open: &&Open| {
            open.connected_through().is_some() && open.description.oplock.caching().has_handle_caching()
        };
        if in_use.iter().all(may_be_closed) {
            let asked = usize::try_from(self.limits.opens_per_entry_max).unwrap_or(usize::MAX);
            let cached: BTreeSet<_> = in_use.iter().take(asked).map(|open| open.description.file).collect();
            for file in cached {
                let request = BreakRequest { file, lease: None, open: None, owner };
                self.break_for(request, |open| {
                    open.connected_through().is_some().then_some(BreakCause::RenameOrDelete)
                })?;
            }
        }
        Err(Rejection::OpenBelowDirectory(first))
    }

    /// Closes the disconnected opens below a directory that is about to be renamed.
    fn close_opens_below(&mut self, id: DurableFileId, owner: Owner) -> Result<(), Rejection> {
        for file in self.files_below(id) {
            let request = BreakRequest { file, lease: None, open: None, owner };
            self.break_for(request, |_| Some(BreakCause::RenameOrDelete))?;
        }
        Ok(())
    }

    /// The files with opens below a directory. Empty if `id` is not an open of a directory.
    ///
    /// Directories are seldom renamed, so a search of all opens of the share is enough.
    pub(crate) fn files_below(&self, id: DurableFileId) -> BTreeSet<FileKey> {
        let Some(Open { description: directory, .. }) =
            self.opens.get(id).filter(|open| open.description.is_directory)
        else {
            return BTreeSet::new();
        };
        let below = format!("{}/", directory.path);
        let opens = self.opens.unsorted_in_share(&directory.share).map(|open| &open.description);
        opens.filter(|open| open.path.starts_with(&below)).map(|open| open.file).collect()
    }

    /// Records the position and image that a reclaim has to restore. If the request is refused, nothing
    /// changes.
    pub(crate) fn note(&mut self, owner: Owner, note: &Note) -> Result<Outcome, Rejection> {
        let open = self.connected_open(owner, note.open)?;
        if let Some(image) = &note.image {
            let described = OpenDescription { image: image.clone(), ..open.description.clone() };
            self.check_limits(&described, described.byte_range_locks.len())?;
        }
        self.edit_open(note.open, |open| {
            open.position = note.position.unwrap_or(open.position);
            if let Some(image) = &note.image {
                open.image = image.clone();
            }
        });
        if note.is_used {
            self.clear_replay_eligible(note.open);
        }
        Ok(Outcome::Updated)
    }

    fn set_disposition(&mut self, id: DurableFileId, is_pending: bool) {
        let Some(open) = self.opens.get(id) else { return };
        let description = open.description.clone();
        if is_pending {
            self.set_delete_pending(&description, Arbiter::Cluster);
        } else {
            self.clear_delete_pending(description.file);
        }
    }
}
