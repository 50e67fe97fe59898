//! A change from its begin to its end: who is told of it, and which response waits for it.
//!
//! A response can wait only for the changes of a request that the process recognises. Any other change of a
//! `strict` file is synced before it returns to Samba.

use shim_protocol::{Reply, Request};

use super::files::File;
use super::responses::Hold;
use super::{Awaited, Process, Task};
use crate::action::Call;
use crate::event::{Answer, Operation};
use crate::ids::{ChangeId, FileId, Handle, HandleId, Path, RequestId};
use crate::machine::{Announcement, Audience, Change, Wait};
use crate::request::{Kind, SmbRequest};
use crate::unsynced::Part;
use crate::view::{Property, View};

#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    file: FileId,
    handle: Option<HandleId>,
    change: Change,
    request: Option<SmbRequest>,
}

impl InFlight {
    fn part(self) -> Part {
        if self.change == Change::Incidental { Part::Times } else { Part::Inode }
    }

    /// Whether its request will take the files that have changed so far, when it completes.
    fn has_known_request(self) -> bool {
        self.request.is_some_and(|request| request.kind.is_about_files())
    }

    /// Whether its request will wait for this very file, however many others complete before it.
    fn is_awaited_by_request(self) -> bool {
        self.request.is_some_and(|request| {
            matches!(request.kind, Kind::Write | Kind::Ioctl)
                && request.handle.is_some()
                && request.handle == self.handle
        })
    }
}

impl<V: View> Process<V> {
    pub(super) fn begin_change(
        &mut self,
        id: ChangeId,
        file: FileId,
        through: Option<Handle>,
        operation: Operation,
        request: Option<SmbRequest>,
    ) {
        let handle = through.map(|through| through.id);
        let change = match operation {
            // A change to a named stream counts as a change to the metadata of its base file.
            Operation::Write | Operation::Resize
                if !handle.is_some_and(|id| self.view.has(id, Property::Base)) =>
            {
                Change::Data
            }
            Operation::SetWriteTime if handle.is_some_and(|id| self.is_write_time_of_samba(id)) => {
                Change::Incidental
            }
            _ => Change::Metadata,
        };
        // After a failover, a file whose only open was deleting it is either gone or as it was.
        let is_deleted_by_close = operation == Operation::Unlink && self.closing_only_open(file).is_some();
        let audience = if is_deleted_by_close { Audience::Nobody } else { self.audience(file, change) };
        let in_flight = InFlight { file, handle, change, request };
        self.changes.insert(id, in_flight);
        // Its sync cannot wait until a CREATE has made the handle known, and Samba may have opened it for
        // itself.
        if !in_flight.has_known_request() && change != Change::Incidental && self.is(file, File::is_strict) {
            through.into_iter().for_each(|through| self.add_handle(through));
        }
        handle.into_iter().for_each(|handle| self.note_change_through(handle));
        self.view.unsynced().begin(file, in_flight.part());
        self.feed(file, |machine| machine.change_begins(change, audience));
    }

    /// Samba stops its own updates once the client has set the time, and only sets that time again at a
    /// disconnect. During a CLOSE, Samba before 4.23 clears the flag first, so the last report counts too.
    fn is_write_time_of_samba(&self, handle: HandleId) -> bool {
        let was_sticky = self.open(handle).is_some_and(|open| open.reported.is_write_time_sticky);
        !(was_sticky || self.view.has(handle, Property::StickyTime)) || self.is_disconnecting(handle)
    }

    fn audience(&self, file: FileId, change: Change) -> Audience {
        match self.files.get(&file).map_or(&[][..], |known| &known.opens) {
            [] if !self.view.may_track_file(file) => Audience::Nobody,
            [_] if change != Change::Data && self.closes_only_open(file) => Audience::Nobody,
            [open] if self.is_alone(open.id, file) => Audience::Own,
            _ => Audience::Others,
        }
    }

    pub(super) fn note_change_through(&mut self, handle: HandleId) {
        if let Some(known) = self.handle_mut(handle) {
            known.has_changed = true;
        }
    }

    pub(super) fn change_entry(&mut self, id: ChangeId, directory: Path, to: Option<Path>) {
        let Some(&InFlight { file, .. }) = self.changes.get(&id) else { return };
        self.view.unsynced().note(file, Part::Entry);
        let Some(known) = self.files.get_mut(&file) else { return };
        for directory in [directory].into_iter().chain(to) {
            if !known.directories.contains(&directory) {
                known.directories.push(directory);
            }
        }
        // A request for the old or the new name would reveal the change without a handle of the file.
        if known.is_strict() {
            self.current.revealed.push(file);
        }
    }

    fn finish_change(&mut self, id: ChangeId) -> Option<InFlight> {
        let ended = self.changes.remove(&id)?;
        self.view.unsynced().end(ended.file, ended.part());
        self.with(ended.file, |known| known.machine.change_ends(ended.change));
        Some(ended)
    }

    pub(super) fn end_change(&mut self, id: ChangeId) {
        let Some(ended) = self.finish_change(id) else { return };
        self.then(Task::Poll(ended.file));
        if ended.change != Change::Incidental {
            self.acknowledge(ended.file, ended.has_known_request());
        }
    }

    /// Makes sure that the changes of a `strict` file are synced before the client learns of them.
    pub(super) fn acknowledge(&mut self, file: FileId, has_known_request: bool) {
        if !self.is(file, File::is_strict) {
            return;
        }
        if !has_known_request {
            let response = self.new_response();
            self.await_file(file, response, Wait::Clients, false);
            self.then(Task::AwaitSyncs(Some(file)));
            self.then(Task::Hold(response, Hold::Output { acknowledges: true }));
        } else if !self.current.changed.contains(&file) {
            self.current.changed.push(file);
        }
    }

    pub(super) fn end_write(&mut self, id: ChangeId, request: RequestId) {
        let Some(ended @ InFlight { file, .. }) = self.finish_change(id) else { return };
        self.then(Task::Poll(file));
        if !self.is(file, File::is_strict) {
            return;
        }
        if ended.is_awaited_by_request() {
            self.awaits_writes(file);
            self.written.push(file);
        } else {
            let response = self.response_through(ended.handle);
            self.await_file(file, response, Wait::Clients, true);
            self.then(Task::Hold(response, Hold::Request(request)));
        }
    }

    pub(super) fn cancel_write(&mut self, id: ChangeId) {
        if let Some(ended) = self.finish_change(id) {
            self.with(ended.file, |known| known.machine.never_rests());
        }
    }

    /// Notes that a response waits for the asynchronous writes of `file` that have ended.
    pub(super) fn awaits_writes(&mut self, file: FileId) {
        self.written.retain(|written| *written != file);
    }

    /// Tells the machine of the unsynced changes of any process, unless it has been told of the same ones.
    pub(super) fn notice_changes(&mut self, file: FileId) {
        let entries = self.view.unsynced().entries(file);
        let Some(before) = self.with(file, |known| std::mem::replace(&mut known.noticed, entries)) else {
            return;
        };
        if entries.iter().zip(before).any(|(entry, before)| entry.is_some() && *entry != before) {
            self.feed(file, |machine| machine.finds(Change::Metadata));
        }
    }

    /// Since 4.23, Samba keeps a sticky write time only in the file, and sets it again after each write. The
    /// cluster has to know the time before the write replaces it.
    pub(super) fn write_over(&mut self, file: FileId, sticky_time_ns: Option<i64>) {
        match sticky_time_ns {
            Some(time_ns) => {
                self.report_write_time(file, time_ns);
                self.then(Task::FinishReports);
            }
            // This write is meant to change the time, so the reported one must not be restored.
            None => _ = self.with(file, |known| known.write_time_ns = None),
        }
    }

    pub(super) fn report_write_time(&mut self, file: FileId, time_ns: i64) {
        let is_new = |known: &mut File| {
            !known.machine.has_change_in_flight() && known.write_time_ns.replace(time_ns) != Some(time_ns)
        };
        if self.with(file, is_new) == Some(true) {
            self.feed(file, |machine| machine.reports_times());
        }
    }

    pub(super) fn announce(&mut self, file: FileId, announcement: Announcement) {
        let Announcement { changes_data, is_dirty, is_repeated } = announcement;
        let Some(known) = self.files.get(&file) else { return };
        // The kernel gives the ranges of a dead process to the next program at once, and the times of a file
        // that was being changed cannot prove that this program has not written.
        let is_dirty = is_dirty || (changes_data && known.has_rival && known.is_locked());
        let request = Request::Changing {
            file: file.key(),
            opens: known.open_ids(),
            is_repeated,
            changes_data,
            is_dirty,
        };
        if !self.before_request(&request) {
            self.call(
                Call::Ask { request, records: Vec::new() },
                Awaited::Announcement { file, is_repeated },
            );
        }
    }

    pub(super) fn announced(&mut self, file: FileId, is_repeated: bool, answer: &Answer) {
        if !is_repeated && !matches!(answer, Answer::Reply(Reply::Proceed)) {
            self.with(file, |known| known.machine.announcement_fails());
        }
    }
}
