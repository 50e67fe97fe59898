//! Makes a response wait until the changes that it acknowledges or reveals are synced and reported.
//!
//! | [`Hold`] | for | after a failed sync |
//! |---|---|---|
//! | the request stays incomplete | WRITE, FLUSH, IOCTL, CLOSE | the client gets the error |
//! | the output is held | all other requests | the connection is reset |
//!
//! Holding is the default. No byte leaves while the process has a change that no response waits for, and a
//! response whose files are unknown counts as revealing every file that the process has open.

use std::mem;

use super::files::File;
use super::{Awaited, Process, Task};
use crate::action::{Action, Call, Verdict};
use crate::event::StickyTime;
use crate::ids::{FileId, HandleId, RequestId, ResponseId, TreeId};
use crate::machine::{Errno, Wait};
use crate::request::{Kind, SmbRequest};
use crate::view::{Property, View};

#[derive(Debug, Default)]
pub(super) struct Response {
    /// How many files and reports have yet to release it.
    waits: usize,
    error: Option<Errno>,
    /// Whether it also waits for the commits of the reports about its files.
    pub(super) awaits_reports: bool,
    /// The handle of a request that stays incomplete, and so keeps that handle's tree connect alive.
    through: Option<HandleId>,
    /// The tree connect in which the request has closed a handle.
    pub(super) closes_in: Option<TreeId>,
    /// `None` while the response may get more to wait for.
    hold: Option<Hold>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Hold {
    /// Nobody waits. The response only makes a sync begin.
    Nothing,
    Request(RequestId),
    /// `acknowledges` is false if the output only reveals the changes of other requests.
    Output {
        acknowledges: bool,
    },
}

impl<V: View> Process<V> {
    /// A response that has to get a [`Task::Hold`].
    pub(super) fn new_response(&mut self) -> ResponseId {
        self.response_through(None)
    }

    pub(super) fn response_through(&mut self, through: Option<HandleId>) -> ResponseId {
        self.add_response(Response { through, ..Response::default() })
    }

    /// A response that has to wait for exactly one file.
    pub(super) fn unheld_response(&mut self) -> ResponseId {
        self.add_response(Response { hold: Some(Hold::Nothing), ..Response::default() })
    }

    pub(super) fn current_response(&mut self) -> ResponseId {
        let response = self.current.response.unwrap_or_else(|| self.new_response());
        *self.current.response.insert(response)
    }

    fn add_response(&mut self, response: Response) -> ResponseId {
        let id = ResponseId(self.next_id());
        self.responses.insert(id, response);
        id
    }

    pub(super) fn edit_response(&mut self, id: ResponseId, edit: impl FnOnce(&mut Response)) {
        self.responses.get_mut(&id).map(edit);
    }

    /// The handle of a response's request, unless Samba has cancelled that request.
    pub(super) fn handle_of(&self, id: ResponseId) -> Option<HandleId> {
        let response = self.responses.get(&id)?;
        let is_cancelled =
            matches!(response.hold, Some(Hold::Request(request)) if !self.view.exists(request));
        response.through.filter(|_| !is_cancelled)
    }

    /// `takes_error` says whether the response can tell the client of an error.
    pub(super) fn await_file(&mut self, file: FileId, id: ResponseId, wait: Wait, takes_error: bool) {
        self.edit_response(id, |response| response.waits += 1);
        match self.files.contains_key(&file) {
            true => self.feed(file, |machine| machine.responds(id, wait, takes_error)),
            false => self.then(Task::Release(id)),
        }
    }

    pub(super) fn await_reports(&mut self, file: FileId, id: ResponseId) {
        if self.reports.release_after_last(file, id) {
            self.edit_response(id, |response| response.waits += 1);
        }
    }

    pub(super) fn note_result(&mut self, id: ResponseId, result: Result<(), Errno>) {
        self.edit_response(id, |response| response.error = response.error.or(result.err()));
    }

    pub(super) fn released(&mut self, file: FileId, id: ResponseId) {
        if self.responses.get(&id).is_some_and(|response| response.awaits_reports)
            || self.is(file, File::is_locked)
        {
            self.await_reports(file, id);
        }
        self.release(id);
    }

    pub(super) fn release(&mut self, id: ResponseId) {
        let Some(response) = self.responses.get_mut(&id) else { return };
        response.waits -= 1;
        let Response { waits: 0, hold: Some(hold), error, .. } = *response else { return };
        self.responses.remove(&id);
        match hold {
            Hold::Nothing => {}
            Hold::Request(request) => self.act(Action::Complete { request, error }),
            Hold::Output { acknowledges } => {
                if acknowledges && error.is_some() {
                    self.act(Action::Reset);
                }
                self.act(Action::ReleaseOutput(id));
            }
        }
    }

    pub(super) fn hold(&mut self, id: ResponseId, hold: Hold) {
        // A report may be committed at once. Its release must not come before the hold that it undoes.
        if self
            .work
            .actions
            .iter()
            .any(|action| matches!(action, Action::Send { .. } | Action::FinishReports))
        {
            self.then(Task::Hold(id, hold));
            return self.call(Call::Continue, Awaited::Nothing);
        }
        let Some(response) = self.responses.get_mut(&id) else { return };
        response.hold = Some(hold);
        let (waits, error) = (response.waits > 0, response.error);
        if !waits {
            self.responses.remove(&id);
        }
        self.work.actions.extend(match (hold, error) {
            (Hold::Request(_), _) if waits => Some(Action::Return(Verdict::Waits)),
            (Hold::Request(_), Some(error)) => Some(Action::Return(Verdict::Fails(error))),
            (Hold::Output { .. }, _) if waits => Some(Action::HoldOutput(id)),
            (Hold::Output { acknowledges: true }, Some(_)) => Some(Action::Reset),
            _ => None,
        });
    }

    pub(super) fn wait_instead_of_holding(&mut self, response: Option<ResponseId>) {
        self.then(Task::AwaitSyncs(None));
        self.then(Task::FinishReports);
        self.work.scheduled.extend(response.map(Task::ResetIfWaiting));
    }

    pub(super) fn reset_if_waiting(&mut self, id: ResponseId) {
        if self.responses.contains_key(&id) {
            self.act(Action::Reset);
        }
    }

    /// A client's TREE_DISCONNECT waits for all requests, but `smbcontrol close-share` does not. Samba would
    /// use the freed tree connect for the response to a held CLOSE. So such a request never ends, and the
    /// client loses its connection instead.
    pub(super) fn abandon_closes_in(&mut self, tree: TreeId) {
        for response in self.responses.values_mut().filter(|response| response.closes_in == Some(tree)) {
            if let Some(Hold::Request(request)) = response.hold
                && self.view.exists(request)
            {
                response.hold = Some(Hold::Nothing);
                self.work.actions.push(Action::Abandon(request));
            }
        }
    }

    pub(super) fn complete(
        &mut self,
        id: RequestId,
        request: SmbRequest,
        has_succeeded: bool,
        sticky_times: Vec<StickyTime>,
    ) {
        match request.kind {
            kind if kind.is_about_files() => {
                self.end_lookups(kind == Kind::QueryDirectory || !has_succeeded);
                self.then(Task::Respond { id, request, has_succeeded, sticky_times });
            }
            Kind::Notify if has_succeeded => self.hold_revealing(self.open_directories(), &[]),
            Kind::Unknown if has_succeeded => self.hold_revealing(self.files.keys().copied().collect(), &[]),
            _ => {}
        }
    }

    /// Starts the syncs of the changes that a request has made or may have seen. A request that fails may
    /// have made some of its changes.
    pub(super) fn respond(
        &mut self,
        id: RequestId,
        SmbRequest { kind, handle }: SmbRequest,
        has_succeeded: bool,
        sticky_times: Vec<StickyTime>,
    ) {
        let mut current = mem::take(&mut self.current);
        let (mut changed, mut revealed) = (mem::take(&mut current.changed), mem::take(&mut current.revealed));
        match (kind, handle.and_then(|handle| self.file_of(handle))) {
            (Kind::Write | Kind::Ioctl, Some(file)) => {
                changed.extend(self.is(file, File::is_strict).then_some(file));
                self.awaits_writes(file);
            }
            (Kind::Read, Some(file)) => revealed.push(file),
            (Kind::Read, None) if has_succeeded => revealed.extend(self.files.keys()),
            (Kind::QueryInfo, _) => revealed.extend(current.examined.and_then(|handle| self.file_of(handle))),
            (Kind::QueryDirectory, _) => revealed.extend(self.open_directories()),
            _ => {}
        }
        let takes_error = has_succeeded && kind.is_about_data();
        let response =
            current.response.unwrap_or_else(|| self.response_through(handle.filter(|_| takes_error)));
        changed.iter().for_each(|file| self.await_file(*file, response, Wait::Clients, takes_error));
        self.hold_revealing(revealed, &changed);
        if kind == Kind::SetInfo {
            self.then(Task::SetInfo { response, request: current, sticky_times });
        }
        let hold = if takes_error { Hold::Request(id) } else { Hold::Output { acknowledges: has_succeeded } };
        self.then(Task::Hold(response, hold));
    }

    fn open_directories(&self) -> Vec<FileId> {
        let is_directory = |known: &File| {
            known.handles.first().is_some_and(|first| self.view.has(first.id, Property::Directory))
        };
        self.files.iter().filter(|(_, known)| is_directory(known)).map(|(file, _)| *file).collect()
    }

    /// Holds the output until the `revealed` files are synced. The current request has made the changes of
    /// those that are also among `changed`.
    fn hold_revealing(&mut self, mut revealed: Vec<FileId>, changed: &[FileId]) {
        revealed.retain(|file| self.is(*file, File::is_strict));
        if revealed.is_empty() {
            return;
        }
        let response = self.new_response();
        for file in revealed {
            let mut wait = Wait::Clients;
            if !changed.contains(&file) {
                self.notice_changes(file);
                // A write may have reached the page cache before its end is known.
                if self.is(file, |known| known.machine.has_change_in_flight()) {
                    wait = Wait::NewSync;
                }
            }
            self.await_file(file, response, wait, false);
        }
        self.then(Task::Hold(response, Hold::Output { acknowledges: false }));
    }

    /// The bytes may acknowledge any change that no response waits for.
    pub(super) fn before_output(&mut self) {
        let current = &mut self.current;
        let (mut changed, revealed) = (mem::take(&mut current.changed), mem::take(&mut current.revealed));
        let response = current.response.take().unwrap_or_else(|| self.new_response());
        changed.append(&mut self.written);
        changed.iter().for_each(|file| self.await_file(*file, response, Wait::Clients, false));
        self.hold_revealing(revealed, &changed);
        self.then(Task::Hold(response, Hold::Output { acknowledges: true }));
    }

    /// Lets `request` wait until the file is synced, and its opens are clean.
    pub(super) fn flush(&mut self, request: RequestId, handle: HandleId, has_write_caching: bool) {
        let Some(file) = self.file_of(handle) else { return };
        // Write caching guarantees that no other node has written to the file.
        let is_synced = has_write_caching && !self.view.has(handle, Property::Base) && self.is_synced(file);
        let response = self.add_response(Response {
            through: Some(handle),
            awaits_reports: true,
            ..Response::default()
        });
        // A flushed handle must survive the death of this node. A dirty one is replicated when it is clean.
        if !self.is_announced_dirty(file) {
            self.send_for(file);
        }
        self.awaits_writes(file);
        self.await_file(file, response, if is_synced { Wait::Nothing } else { Wait::NewSync }, true);
        self.then(Task::Hold(response, Hold::Request(request)));
    }

    /// Whether output needs an [`Event::Sends`](crate::Event::Sends), because a file has been changed or
    /// revealed, and no response has been made to wait for it.
    pub fn has_effects(&self) -> bool {
        let waits = |id| self.responses.get(&id).is_some_and(|response| response.waits > 0);
        [&self.current.changed, &self.current.revealed, &self.written].iter().any(|files| !files.is_empty())
            || self.current.response.is_some_and(waits)
    }
}
