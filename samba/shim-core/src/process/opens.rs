//! The file state of durable opens: what the cluster records with a new one, and when it is reported anew.

use std::time::Duration;

use shim_protocol::{FileState, Request};

use super::files::{File, Open};
use super::{Awaited, Process, Task};
use crate::action::{Action, Call, Verdict};
use crate::event::{Opening, Origin, Seen, Timer};
use crate::ids::{FileId, Handle, HandleId};
use crate::machine::{Change, Machine, Marks, Mode, Wait};
use crate::request::SmbRequest;
use crate::unsynced::Part;
use crate::view::{Property, View};

/// The interval of [`Machine::tick`].
const TICK: Duration = Duration::from_millis(100);

/// No tick starts a sync while this many are running, so that threads remain for responses.
const BACKGROUND_SYNCS_MAX: usize = 64;

/// A file that the cluster has last heard of as at rest.
#[derive(Clone, Copy, Debug)]
pub struct AtRest {
    /// A durable handle of it.
    pub handle: HandleId,
    /// The change time that the cluster knows.
    pub change_time_ns: i64,
    /// Whether it has to be confirmed as unchanged.
    pub is_due: bool,
}

impl<V: View> Process<V> {
    pub(super) fn opened(&mut self, handle: Handle, mode: Mode, how: Opening, request: Option<SmbRequest>) {
        let file = handle.file;
        self.add_handle(handle);
        self.with(file, |known| known.machine.requires(mode));
        if how == Opening::Existing {
            if self.is(file, File::is_strict) && self.view.has(handle.id, Property::OfClient) {
                self.current.revealed.push(file);
            }
            return;
        }
        if how == Opening::Created {
            [Part::Inode, Part::Entry].into_iter().for_each(|part| self.view.unsynced().note(file, part));
        }
        self.note_change_through(handle.id);
        self.feed(file, |machine| machine.finds(Change::Metadata));
        self.notice_changes(file);
        self.acknowledge(file, request.is_some_and(|request| request.kind.is_about_files()));
    }

    /// Makes this process responsible for the changes that any process has left unsynced in the file of a
    /// durable open. In `strict` mode, this starts their sync, so that it runs while the open is committed.
    pub(super) fn protect(
        &mut self,
        handle: Handle,
        open: u32,
        mode: Mode,
        origin: Origin,
        never_rests: bool,
    ) {
        let file = handle.file;
        self.add_handle(handle);
        let has_times = self.view.unsynced().changes(file, Part::Times).is_some();
        self.feed(file, |machine| {
            machine.requires(mode);
            if never_rests {
                machine.never_rests();
            }
            if has_times {
                machine.may_be_unsynced();
            }
        });
        self.notice_changes(file);
        if self.is(file, File::is_strict) {
            self.current.revealed.push(file);
            let response = if self.current.changed.contains(&file) {
                self.current_response()
            } else {
                self.unheld_response()
            };
            self.await_file(file, response, Wait::Clients, false);
        }
        let is_deferrable = matches!(origin, Origin::New { has_write_caching: true, .. })
            && mode == Mode::Relaxed
            && !self.view.has(handle.id, Property::DeleteOnClose);
        self.current.deferrable = is_deferrable.then_some(file);
        self.then(Task::AddOpen { handle: handle.id, open, origin: Box::new(origin) });
    }

    pub(super) fn add_open(&mut self, handle: HandleId, id: u32, origin: Origin) {
        let Some(file) = self.file_of(handle) else { return };
        let (reported, sequences) = (self.view.state_of(handle), self.view.lock_sequences(handle));
        let Some(known) = self.files.get_mut(&file) else { return };
        let (state, marks) = match origin {
            Origin::New { seen, born_ns, root_device, has_created, .. } => {
                // A new file is usually written next. No other client has it open, so the open announces
                // those writes.
                let marks = Marks { changes_data: has_created, ..known.machine.current_marks() };
                let (Seen { stamp: synced, unchanged_until_ns }, Marks { is_changing, is_dirty, .. }) =
                    (seen, marks);
                let state =
                    FileState { synced, is_changing, unchanged_until_ns, is_dirty, ..FileState::default() };
                (FileState { born_ns, root_device, ..state }, marks)
            }
            Origin::Reclaimed { known: state, accepted } => {
                known.accepted = Some(accepted);
                // Each change of an examined file needs an announcement, because that makes the examination
                // void.
                (
                    state,
                    Marks { is_changing: state.is_changing && state.examined.is_none(), ..Marks::default() },
                )
            }
        };
        known.opens.push(Open {
            handle,
            id,
            reported,
            locks: Default::default(),
            sequences,
            is_disconnecting: false,
        });
        if known.opens.len() == 1 {
            known.reported = state.synced;
            known.confirmations.note_report(self.view.now_ns(), true);
        }
        self.feed(file, |machine| {
            machine.opens(marks);
            if state.examined.is_some() {
                machine.may_be_unsynced();
            }
        });
        self.act(Action::Return(Verdict::FileState(state)));
    }

    /// Begins the report that a machine has asked for.
    pub(super) fn examine_for_report(&mut self, file: FileId, is_changing: bool) {
        let Some(handle) = self.files.get(&file).and_then(|known| Some(known.opens.first()?.handle)) else {
            return;
        };
        let confirms = !is_changing && self.is(file, |known| self.may_be_evicted(known));
        self.call(Call::Examine { handle, confirms }, Awaited::Report { file, is_changing });
    }

    /// Without `seen`, the cluster goes on treating the file as being changed, and its opens as dirty.
    pub(super) fn report(&mut self, file: FileId, is_changing: bool, seen: Option<Seen>) {
        let (Some(Seen { stamp: synced, unchanged_until_ns }), Some(known)) =
            (seen, self.files.get_mut(&file))
        else {
            return;
        };
        known.confirmations.note_report(self.view.now_ns(), known.reported != synced);
        known.reported = synced;
        known.write_time_ns = Some(synced.write_time_ns);
        let opens = known.open_ids();
        self.tell(file, Request::Synced { file: file.key(), opens, is_changing, unchanged_until_ns, synced });
    }

    /// Whether the eviction of this machine from CephFS can change the file's times.
    fn may_be_evicted(&self, known: &File) -> bool {
        self.view.storage().has_sessions
            && known.opens.iter().any(|open| self.view.has(open.handle, Property::WriteAccess))
    }

    pub(super) fn settle(&mut self, handle: HandleId) {
        if let Some(file) = self.file_of(handle) {
            self.call(Call::Examine { handle, confirms: false }, Awaited::Settle(file));
        }
    }

    pub(super) fn settle_as(&mut self, file: FileId, seen: Option<Seen>) {
        let is_listed = self.is_listed(file);
        let Some(known) = self.files.get_mut(&file) else { return };
        let touched = seen
            .map(|seen| seen.stamp)
            .filter(|found| !known.machine.needs_ticks() && *found != known.reported);
        // After the report, the next LOCK would find nothing.
        if touched.is_some_and(|found| found.write_time_ns != known.reported.write_time_ns) {
            known.note_foreign_change(touched);
        }
        self.feed(file, |machine| {
            if touched.is_some() || machine.needs_ticks() {
                if touched.is_some() || is_listed {
                    machine.may_be_unsynced();
                }
                machine.settles();
            }
        });
    }

    pub(super) fn touched(&mut self, handle: HandleId, confirms: bool) {
        let Some(file) = self.file_of(handle).filter(|file| self.at_rest(*file).is_some()) else { return };
        self.impersonate_user_of(file);
        self.then(Task::Settle(handle));
        if confirms {
            self.then(Task::Confirm(file));
        }
    }

    pub(super) fn confirm(&mut self, file: FileId) {
        if self.is(file, |known| known.confirmations.is_due(self.view.now_ns())) {
            self.feed(file, Machine::settles);
        }
    }

    /// Only a report ends the change that the sidecar may announce for a break.
    pub(super) fn note_break(&mut self, file: FileId) {
        if self.is(file, |known| !known.opens.is_empty() && !known.machine.needs_ticks()) {
            self.with(file, |known| known.machine.finds(Change::Incidental));
            self.tick_later();
        }
    }

    pub(super) fn tick_later(&mut self) {
        if !std::mem::replace(&mut self.is_ticking, true) {
            self.act(Action::SetTimer(Timer::Tick, TICK));
        }
    }

    pub(super) fn tick(&mut self) {
        self.is_ticking = false;
        self.send_due();
        let changed = self.files.iter().filter(|(_, known)| known.machine.needs_ticks());
        self.work.scheduled.extend(changed.map(|(file, _)| Task::Tick(*file)));
    }

    pub(super) fn tick_file(&mut self, file: FileId) {
        if self.running_syncs >= BACKGROUND_SYNCS_MAX {
            return self.tick_later();
        }
        self.impersonate_user_of(file);
        // The report will include the changes of other processes, so they have to be synced too.
        let is_listed = self.is_listed(file);
        self.feed(file, |machine| {
            if is_listed {
                machine.may_be_unsynced();
            }
            machine.tick();
        });
    }

    fn at_rest(&self, file: FileId) -> Option<AtRest> {
        let known = self.files.get(&file)?;
        let machine = &known.machine;
        if machine.needs_ticks() || machine.has_failed() || machine.mode() == Mode::Persistent {
            return None;
        }
        let handle =
            known.opens.iter().map(|open| open.handle).find(|id| !self.view.has(*id, Property::Closing))?;
        let is_due = known.confirmations.is_due(self.view.now_ns()) && self.may_be_evicted(known);
        Some(AtRest { handle, change_time_ns: known.reported.change_time_ns, is_due })
    }

    /// The files that other programs can change without the cluster learning of it.
    pub fn files_at_rest(&self) -> Vec<AtRest> {
        self.files.keys().filter_map(|file| self.at_rest(*file)).collect()
    }

    /// The write time that was last reported for a file that has changed since.
    pub fn replaced_write_time_ns(&self, file: FileId) -> Option<i64> {
        self.files.get(&file).filter(|known| known.machine.needs_ticks())?.write_time_ns
    }
}
