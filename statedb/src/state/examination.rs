//! Brings a file to rest whose process has ended while it was changing the file.
//!
//! The times of such a file cannot be compared with its last report. So a surviving server *examines* it,
//! that is, reads its size and times: when the process is known to be gone, and again when none of its
//! writes can arrive any more. From then on, the file is at rest.
//!
//! A difference between the two examinations may be a late write or a change by another program. The open is
//! then *in doubt*: it comes back with its locks, but its client loses the right to cache the file, and the
//! file is never deleted for it. The same happens if nobody could examine the file.

use crate::state::{
    ClusterVersion, Durability, DurableFileId, FileExamined, FileKey, FileStamp, FileState, NodeId, Open,
    Outcome, ShareName, State,
};

/// Which examination of a file is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Examination {
    /// Writes of the file's last process may still arrive.
    First,
    /// No such write can arrive any more.
    Final,
}

impl FileState {
    /// Whether the file is being changed, and no examination has limited that.
    pub(super) fn is_unexamined(&self) -> bool {
        self.is_changing && self.examined.is_none()
    }

    fn take_examination(&mut self, stamp: FileStamp, examination: Examination) {
        if !self.is_changing {
            return;
        }
        let first = *self.examined.get_or_insert(stamp);
        if examination == Examination::Final {
            self.is_in_doubt |= first != stamp;
            (self.examined, self.is_changing) = (Some(stamp), false);
        }
    }
}

impl State {
    fn examines_files(&self) -> bool {
        self.has_version(ClusterVersion::V7)
    }

    fn has_process(&self, open: &Open) -> bool {
        open.connected_through().is_some_and(|owner| self.is_up(owner))
    }

    /// Whether the file of `open` counts as being changed, although the open has lost its process. Other
    /// clients may change the file of a persistent handle, so that file is never examined.
    #[must_use]
    pub fn is_left_changing(&self, open: &Open) -> bool {
        open.description.file_state.is_some_and(|known| known.is_changing)
            && open.description.durability != Durability::Persistent
            && !self.has_process(open)
    }

    /// The opens that are [left changing](Self::is_left_changing) by the incarnations that await a fence.
    pub fn left_changing_before_fence(&self) -> impl Iterator<Item = &Open> {
        let opens = self.awaiting_fence().flat_map(|dead| self.opens.some_held_by(dead));
        opens.filter(|open| self.is_left_changing(open))
    }

    /// Whether a living process may be changing the file, through another open than `apart_from`. Its report
    /// will bring the file to rest.
    fn has_writer(&self, node: NodeId, file: FileKey, apart_from: Option<DurableFileId>) -> bool {
        self.opens_of_file_at(node, file).any(|open| {
            Some(open.description.durable_file_id) != apart_from
                && self.has_process(open)
                && open.description.file_state.is_some_and(|known| known.is_unexamined())
        })
    }

    /// The stage that the file has reached in the storage of `node`, and whether it has been examined at all.
    fn examination_stage(&self, node: NodeId, file: FileKey) -> Option<(Examination, bool)> {
        if !self.examines_files() || self.has_writer(node, file, None) {
            return None;
        }
        let left = self.opens_of_file_at(node, file).filter(|open| self.is_left_changing(open));
        // A process that has lost its client may still be writing, while its node keeps the open.
        let of_opens = left.map(|open| match open.holder() {
            Some(holder) if self.may_write(holder) => (Examination::First, open.description.file_state),
            _ => (Examination::Final, open.description.file_state),
        });
        let deletion =
            self.delete_pending(file).filter(|pending| self.has_current_copy(node, &pending.share));
        let all = of_opens.chain(deletion.map(|pending| (Examination::Final, pending.file_state)));
        all.filter_map(|(stage, known)| {
            Some((stage, known.filter(|known| known.is_changing)?.examined.is_some()))
        })
        .reduce(|one, other| (one.0.min(other.0), one.1 && other.1))
    }

    /// The examination of `file` that `node` should make now, if any.
    #[must_use]
    pub fn examination_due(&self, node: NodeId, file: FileKey) -> Option<Examination> {
        let (stage, is_examined) = self.examination_stage(node, file)?;
        (stage == Examination::Final || !is_examined).then_some(stage)
    }

    /// Returns the state with which `node` has to compare `file` before it gives back the open `claimed`, or
    /// deletes the file. That is `known`, but in doubt if an examination is missing.
    #[must_use]
    pub fn to_compare(
        &self,
        node: NodeId,
        file: FileKey,
        claimed: Option<DurableFileId>,
        known: FileState,
    ) -> FileState {
        let is_missing =
            self.examines_files() && known.is_unexamined() && !self.has_writer(node, file, claimed);
        FileState { is_in_doubt: known.is_in_doubt || is_missing, ..known }
    }

    pub(super) fn files_examined(&mut self, node: NodeId, files: &[FileExamined]) -> Outcome {
        for &FileExamined { file, stamp, is_final } in files {
            let Some((stage, _)) = self.examination_stage(node, file) else { continue };
            let examination = if is_final { stage } else { Examination::First };
            let left = self.opens_of_file_at(node, file).filter(|open| self.is_left_changing(open));
            let left = Vec::from_iter(left.map(|open| open.description.durable_file_id));
            self.edit_file_states(left, |known| known.take_examination(stamp, examination));
            self.edit_deleted_file(node, file, |known| known.take_examination(stamp, examination));
        }
        Outcome::Updated
    }

    /// Applies [`Command::MissExaminations`](super::Command::MissExaminations). Services that still count as
    /// up are as dead as the others, so their opens are included.
    pub(super) fn miss_examinations(&mut self, node: NodeId, except: &[ShareName]) -> Outcome {
        let miss = |known: &mut FileState| known.take_examination(known.synced, Examination::First);
        let is_meant = |share: &ShareName| self.has_current_copy(node, share) && !except.contains(share);
        let changing = self.opens().map(|open| &open.description).filter(|open| {
            open.file_state.is_some_and(|known| known.is_unexamined())
                && open.durability != Durability::Persistent
                && is_meant(&open.share)
        });
        let opens = Vec::from_iter(changing.map(|open| open.durable_file_id));
        let deletions = self.deletes.iter().filter(|(_, pending)| is_meant(&pending.share));
        for file in Vec::from_iter(deletions.map(|(file, _)| *file)) {
            self.edit_deleted_file(node, file, miss);
        }
        self.edit_file_states(opens, miss);
        Outcome::Updated
    }

    /// Records that the reclaim of an open has found its file in doubt. That also holds for the file's opens
    /// that have yet to be reclaimed, and for each later reclaim, in case the client misses the break.
    pub(super) fn doubt_open(&mut self, id: DurableFileId) -> Outcome {
        let Some(open) = self.opens.get(id) else { return Outcome::Updated };
        let waiting = self.opens_of_same_file(&open.description).filter(|other| !self.has_process(other));
        let doubted = Vec::from_iter(waiting.map(|other| other.description.durable_file_id).chain([id]));
        let (file, holder) = (open.description.file, open.holder());
        self.edit_file_states(doubted, |known| known.is_in_doubt = true);
        if let Some(holder) = holder {
            self.edit_deleted_file(holder.node, file, |known| known.is_in_doubt = true);
        }
        Outcome::Updated
    }

    fn edit_file_states(&mut self, opens: Vec<DurableFileId>, edit: impl Fn(&mut FileState)) {
        for id in opens {
            self.edit_open(id, |open| open.file_state.iter_mut().for_each(&edit));
        }
    }
}

#[cfg(test)]
mod tests;
