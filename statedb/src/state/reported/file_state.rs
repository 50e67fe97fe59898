//! Updates the [`FileState`] of opens when an SMB server announces that it will change a file
//! (`FileChanging`), or reports that it has synced the file (`FileSynced`).
//!
//! - An announcement is recorded in the file's opens, so that the change does not make their reclaim fail.
//!   This covers the opens of the announcing process, the opens that share a lease with them, and all opens
//!   whose records the same SMB server has. It does not cover a disconnected open if the process has no open
//!   itself. For any other open, the file no longer matches its `FileState`, and a reclaim fails.
//! - A change to the file's data affects the opens of other clients, if those opens have read caching. If
//!   such an open is disconnected, it is closed. If it is connected, it is marked as stale until it gives up
//!   read caching.
//! - A sync report ends the announcement and clears the dirty mark in the opens of the reporting process. It
//!   also ends the announcement in disconnected opens. Another process ends it in its own opens, because it
//!   may be changing the file too.
//! - A dirty or stale open is closed when its connection is lost or its server dies.
//! - If the log may have lost an entry that marked an open as dirty, all opens with relaxed durability are
//!   marked as dirty.

use crate::state::{
    CloseReason, DurableFileId, FileChanging, FileKey, FileState, FileSynced, Open, OpenDescription, Outcome,
    Owner, State,
};

impl FileState {
    /// Returns the file state to keep when an open's description is replaced with `open`. It is unchanged,
    /// except that `is_stale` is cleared if the client no longer caches reads.
    pub(super) fn kept_for(self, open: &OpenDescription) -> Self {
        Self { is_stale: self.is_stale && open.oplock.caching().has_read_caching(), ..self }
    }

    fn take_announcement(&mut self) {
        self.is_changing = true;
        self.examined = None;
    }

    fn take_report(&mut self, report: &FileSynced) {
        self.examined = None;
        self.synced = report.synced;
        self.is_changing = report.is_changing;
        self.unchanged_until_ns = report.unchanged_until_ns;
    }
}

/// How an open is related to a process that changes its file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    /// The process serves the open.
    Own,
    /// The process does not serve this open, but acts for the same client. Either it serves another open with
    /// the same lease, or it served this open until it was killed, and its last request was committed only
    /// after the open had been disconnected.
    SameClient,
    /// The open belongs to another client, but is visible to the SMB server that makes the change. That
    /// server has already decided whether to break the open's oplock or lease.
    Known,
    /// The SMB server that makes the change cannot see the open. The open is either an orphan, or belongs to
    /// another server that does not share its records.
    Unknown,
}

impl Relation {
    /// Whether the change makes the cache of the open's client stale.
    fn outdates(self, open: &Open, report: &FileChanging) -> bool {
        report.changes_data
            && open.description.oplock.caching().has_read_caching()
            && matches!(self, Self::Known | Self::Unknown)
    }

    /// Whether the open's file counts as being changed. That needs a process that will end the state: the
    /// open's own, or one with other opens of the file.
    fn is_told(self, open: &Open, report: &FileChanging) -> bool {
        self != Self::Unknown && (open.connected_through().is_some() || !report.opens.is_empty())
    }
}

impl State {
    pub(crate) fn file_changing(&mut self, owner: Owner, report: &FileChanging) -> Outcome {
        for (id, relation) in self.relations(owner, report.file, &report.opens) {
            let Some(open) = self.opens.get(id) else { continue };
            let (is_stale, is_told) = (relation.outdates(open, report), relation.is_told(open, report));
            if is_stale && open.connected_through().is_none() {
                self.close_open(id, Some(CloseReason::FileChanged));
                continue;
            }
            if is_stale || is_told {
                self.edit_open(id, |open| {
                    let known = open.file_state.get_or_insert_default();
                    known.take_announcement();
                    known.is_stale |= is_stale;
                    known.is_dirty |= report.is_dirty && relation == Relation::Own;
                });
            }
        }
        self.edit_deleted_file(owner.node, report.file, |known| match report.opens.is_empty() {
            true => known.is_stale |= report.changes_data,
            false => known.take_announcement(),
        });
        Outcome::Updated
    }

    /// Whether every open of the file already reflects an announcement that the SMB server `owner` repeats.
    /// An open does not if it is newer than the first announcement, or has regained read caching since. Nor
    /// does a deletion that has become pending since.
    #[must_use]
    pub fn reflects(&self, owner: Owner, report: &FileChanging) -> bool {
        let deletion =
            self.delete_pending(report.file).filter(|it| self.has_current_copy(owner.node, &it.share));
        let is_unmarked = deletion.and_then(|it| it.file_state).is_some_and(|known| !known.is_stale);
        if is_unmarked && report.changes_data && report.opens.is_empty() {
            return false;
        }
        self.relations(owner, report.file, &report.opens).into_iter().all(|(id, relation)| {
            let Some(open) = self.opens.get(id) else { return true };
            let known = open.description.file_state.unwrap_or_default();
            match relation.outdates(open, report) {
                true => known.is_stale,
                false => known.is_unexamined() || !relation.is_told(open, report),
            }
        })
    }

    pub(crate) fn file_synced(&mut self, owner: Owner, report: &FileSynced) -> Outcome {
        for (id, relation) in self.relations(owner, report.file, &report.opens) {
            let Some(open) = self.opens.get(id) else { continue };
            // A disconnected open that is at rest or examined keeps its state, so that its reclaim notices a
            // change by a local program even if another process has accepted that change.
            let has_no_reporter = relation != Relation::Unknown
                && open.connected_through().is_none()
                && open.description.file_state.is_some_and(|known| known.is_unexamined());
            if relation == Relation::Own || has_no_reporter {
                self.edit_open(id, |open| {
                    let known = open.file_state.get_or_insert_default();
                    known.take_report(report);
                    known.is_dirty &= relation != Relation::Own;
                });
            }
        }
        self.edit_deleted_file(owner.node, report.file, |known| known.take_report(report));
        Outcome::Updated
    }

    /// Marks every open with relaxed durability as dirty. Called when the log may have lost entries, because
    /// a lost entry could have marked an open as dirty. Disconnected opens are marked too. A client may have
    /// reclaimed such an open and written to it, and the entries that recorded this may be among the lost
    /// ones.
    pub(crate) fn assume_lost_dirty_marks(&mut self) {
        let relaxed = self.opens().filter(|open| is_relaxed(open));
        for id in Vec::from_iter(relaxed.map(|open| open.description.durable_file_id)) {
            self.edit_open(id, |open| open.file_state.get_or_insert_default().is_dirty = true);
        }
    }

    /// Returns each open of `file`, with its relation to the process that is changing the file. `owner` is
    /// the SMB server of that process, and `own` lists the opens that the process serves.
    fn relations(
        &self,
        owner: Owner,
        file: FileKey,
        own: &[DurableFileId],
    ) -> Vec<(DurableFileId, Relation)> {
        let is_named = |open: &Open| own.contains(&open.description.durable_file_id);
        let own_opens = self.opens_of_file(file).filter(|open| is_named(open));
        let own_leases: Vec<_> = own_opens.filter_map(|open| open.description.lease_id()).collect();
        let relation = |open: &Open| match open.holder() {
            _ if is_named(open) && open.connected_through() == Some(owner) => Relation::Own,
            _ if is_named(open) => Relation::SameClient,
            _ if open.description.lease_id().is_some_and(|lease| own_leases.contains(&lease)) => {
                Relation::SameClient
            }
            Some(holder) if holder == owner || self.has_records_of(owner, open) => Relation::Known,
            _ => Relation::Unknown,
        };
        self.opens_of_file_at(owner.node, file)
            .map(|open| (open.description.durable_file_id, relation(open)))
            .collect()
    }
}

fn is_relaxed(open: &Open) -> bool {
    open.description.file_state.is_some_and(|known| known.is_relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Request, fixtures};

    #[test]
    fn a_repeated_announcement_is_news_to_a_deletion_that_has_become_pending_since() {
        let file_state = Some(FileState { is_changing: true, ..FileState::default() });
        let open = OpenDescription { delete_on_close: true, file_state, ..fixtures::description(1) };
        let (id, file) = (open.durable_file_id, open.file);
        let mut server = fixtures::OneServer::new();
        server.ask(Request::ServeShare(open.share.clone()));
        server.ask(Request::Grant(Box::new(open)));
        server.ask(Request::Disconnect(id));
        server.ask(Request::Close(id));

        let write = FileChanging { file, opens: Vec::new(), changes_data: true, is_dirty: false };
        assert!(!server.state.reflects(server.owner, &write));
        server.ask(Request::FileChanging(write.clone()));
        assert!(server.state.delete_pending(file).is_some_and(|it| it.is_outdated()));
        assert!(server.state.reflects(server.owner, &write));
    }

    #[test]
    fn a_disconnected_open_accepts_a_change_only_from_a_process_that_has_an_open_of_the_file() {
        let open = fixtures::description(1);
        let (id, file) = (open.durable_file_id, open.file);
        let mut server = fixtures::OneServer::new();
        server.ask(Request::ServeShare(open.share.clone()));
        server.ask(Request::Grant(Box::new(open)));
        server.ask(Request::Disconnect(id));

        let mut is_changing_after = |opens| {
            let change = FileChanging { file, opens, changes_data: false, is_dirty: false };
            server.ask(Request::FileChanging(change));
            server.state.open(id).unwrap().description.file_state.is_some_and(|known| known.is_changing)
        };
        assert!(!is_changing_after(Vec::new()));
        assert!(is_changing_after(vec![id]));
    }
}
