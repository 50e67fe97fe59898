//! Carries out what the machine of a file decides, and chooses what a sync covers.

use super::files::{File, Known};
use super::{Awaited, Process, Task};
use crate::action::{Action, Call, Plan, Route};
use crate::ids::{FileId, HandleId, TreeId};
use crate::machine::{self, Errno, Machine, SyncResult, Wait};
use crate::unsynced::Part;
use crate::view::{Property, View};

const EIO: Errno = 5;

impl<V: View> Process<V> {
    pub(super) fn poll(&mut self, file: FileId) {
        let Some(action) = self.with(file, |known| known.machine.next_action()).flatten() else {
            if self.is(file, |known| known.machine.needs_ticks()) {
                self.tick_later();
            }
            return self.forget_if_unused(file);
        };
        match action {
            machine::Action::Sync => self.start_sync(file),
            machine::Action::Announce(announcement) => self.announce(file, announcement),
            machine::Action::Report { is_changing } => self.examine_for_report(file, is_changing),
            machine::Action::Release(response, result) => {
                self.note_result(response, result);
                // While a handle holds a kernel lock, its file is at rest between two requests.
                let is_unreported = |File { machine, .. }: &File| {
                    machine.needs_ticks()
                        && !machine.has_change_in_flight()
                        && !machine.has_unsynced_client_changes()
                };
                if self.is(file, |known| is_unreported(known) && known.is_locked()) {
                    self.feed(file, Machine::settles);
                }
                self.then(Task::Released(file, response));
            }
        }
        self.then(Task::Poll(file));
    }

    fn start_sync(&mut self, file: FileId) {
        let Some(known) = self.files.get(&file) else { return };
        let is_usable =
            |id: &HandleId| self.file_of(*id) == Some(file) && !self.view.has(*id, Property::Closing);
        let through =
            known.machine.waiting().filter_map(|response| self.handle_of(*response)).find(is_usable);
        let is_awaited = known.machine.waiting().next().is_some();
        let plan = self.plan(file, through);
        self.with(file, |known| known.has_reserved = false);
        self.running_syncs += 1;
        self.call(Call::Sync { plan, through, is_awaited }, Awaited::Sync);
    }

    /// Chooses what to sync for a file. If possible, the plan uses the handle `through`.
    pub(super) fn plan(&self, file: FileId, through: Option<HandleId>) -> Plan {
        let Some(known) = self.files.get(&file) else {
            return Plan { file, route: None, streams: Vec::new(), directories: Vec::new() };
        };
        let has = |handle: &Known, property| self.view.has(handle.id, property);
        let open = known.handles.iter().filter(|handle| has(handle, Property::Descriptor));
        let (mut streams, own): (Vec<_>, Vec<_>) = open.partition(|handle| has(handle, Property::StreamName));
        streams.retain(|stream| has(stream, Property::Base));
        let rank = |handle: &&Known| {
            (has(handle, Property::Pathref), Some(handle.id) != through, !handle.has_changed)
        };
        let route = (own.into_iter().min_by_key(rank).map(|handle| Route::Handle(handle.id)))
            .or_else(|| streams.first().map(|stream| Route::BaseOf(stream.id)))
            .or_else(|| known.found_at.clone().map(Route::Path));
        streams.retain(|stream| stream.has_changed && !has(stream, Property::Pathref));
        let streams = streams.iter().map(|stream| stream.id).collect();
        Plan { file, route, streams, directories: known.directories.clone() }
    }

    pub(super) fn end_sync(&mut self, file: FileId, result: SyncResult) {
        self.running_syncs = self.running_syncs.saturating_sub(1);
        // Its repetition would succeed without reaching the file.
        let is_lost = result == SyncResult::Cancelled && self.plan(file, None).route.is_none();
        let result = if is_lost { SyncResult::Failed(EIO) } else { result };
        self.report_before_failure(file, result);
        self.with(file, |known| {
            known.machine.sync_ends(result);
            if known.machine.is_synced() {
                known.directories.clear();
            }
        });
        self.then(Task::Poll(file));
    }

    pub(super) fn end_other_sync(&mut self, file: FileId, result: SyncResult) {
        self.report_before_failure(file, result);
        self.feed(file, |machine| machine.other_sync_ends(result));
    }

    /// The opens of the file stay dirty for good, so nothing else would end the wait of their reports.
    fn report_before_failure(&mut self, file: FileId, result: SyncResult) {
        if let SyncResult::Failed(_) = result {
            self.send_for(file);
            self.act(Action::FinishReports);
        }
    }

    /// If a directory cannot be synced at all, the opens of the file become dirty.
    pub(super) fn end_sync_of_stream_names(
        &mut self,
        file: Option<FileId>,
        result: SyncResult,
        is_complete: bool,
    ) {
        if result != SyncResult::Done {
            file.into_iter().for_each(|file| self.end_other_sync(file, result));
            self.then(Task::Reset);
        } else if !is_complete {
            file.into_iter().for_each(|file| self.feed(file, Machine::cannot_sync));
        }
    }

    /// Completes all syncs.
    pub(super) fn disconnect_tree(&mut self, tree: TreeId) {
        self.abandon_closes_in(tree);
        let current = std::mem::take(&mut self.current);
        for file in current.changed {
            let response = self.unheld_response();
            self.await_file(file, response, Wait::Clients, false);
        }
        self.work.scheduled.extend(current.revealed.into_iter().map(Task::Poll));
        self.work
            .scheduled
            .extend(current.response.map(|response| Task::Hold(response, super::Hold::Nothing)));
        self.then(Task::AwaitSyncs(None));
        self.then(Task::ForgetTree(tree));
    }

    pub(super) fn forget_tree(&mut self, tree: TreeId) {
        self.lookups = super::Lookups::default();
        for known in self.files.values_mut() {
            known.directories.retain(|path| path.tree != tree);
            known.found_at.take_if(|path| path.tree == tree);
        }
    }

    /// Whether any process of this `smbd` may have left the file unsynced.
    pub(super) fn is_listed(&self, file: FileId) -> bool {
        let unsynced = self.view.unsynced();
        unsynced.has_client_changes(file) || unsynced.changes(file, Part::Times).is_some()
    }

    /// Whether this process has synced the file, and no process of this `smbd` has changed it since.
    pub fn is_synced(&self, file: FileId) -> bool {
        self.is(file, |known| known.machine.is_proved_synced()) && !self.is_listed(file)
    }
}
