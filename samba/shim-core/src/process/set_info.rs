//! The reports of a SET_INFO. They are committed while its changes are being synced. For a dirty open, they
//! may be postponed.

use std::mem;

use shim_protocol::{HandleState, Request};

use super::files::Open;
use super::{CurrentRequest, Process, Task};
use crate::event::StickyTime;
use crate::ids::{FileId, HandleId, ResponseId};
use crate::machine::Wait;
use crate::view::{Property, View};

/// A durable open that is the target of a SET_INFO, or whose state the SET_INFO has changed.
struct Affected {
    file: FileId,
    handle: HandleId,
    id: u32,
    before: HandleState,
    state: HandleState,
}

impl<V: View> Process<V> {
    pub(super) fn end_set_info(
        &mut self,
        response: ResponseId,
        request: &CurrentRequest,
        times: &[StickyTime],
    ) {
        self.edit_response(response, |response| response.awaits_reports = true);
        let affected = self.affected_opens(request.examined);
        let mut reports = Vec::new();
        for &Affected { file, handle, id, before, state } in &affected {
            self.open_mut(handle).map(|open| mem::replace(&mut open.reported, state));
            let time = times.iter().find(|time| time.handle == handle && self.must_be_reported(file, time));
            if let Some(time) = time {
                self.report_sticky_time(file, time);
            }
            // The client may just have cleared delete-on-close. Until the cluster knows that, a failover
            // would delete the file, even if the open is dirty.
            let may_wait = !before.has_marked_file && time.is_none() && self.only_open(file).is_some();
            if state != before && !(may_wait && self.postpone_handle(id, file, state)) {
                reports.push(Task::Tell(file, Box::new(Request::Handle { open: id, state })));
            }
        }
        self.work.scheduled.append(&mut reports);
        for file in request.renamed.into_iter().chain(affected.iter().map(|open| open.file)) {
            if !self.is_announced_dirty(file) {
                self.send_for(file);
            }
            self.then(Task::AwaitReports(file, response));
        }
        for open in affected.iter().filter(|open| open.state.has_marked_file && !open.before.has_marked_file)
        {
            self.then(Task::SettleMarked(open.handle, response));
        }
    }

    /// After a failover, a marked file is deleted unless a local program has saved it since. That can be told
    /// only of a file at rest.
    pub(super) fn settle_marked(&mut self, handle: HandleId, response: ResponseId) {
        if let Some(file) = self.file_of(handle)
            && self.is(file, |known| known.is_strict() && known.machine.needs_ticks())
        {
            self.then(Task::Settle(handle));
            self.then(Task::AwaitFile(file, response, Wait::Everything));
        }
    }

    /// Whether the cluster must know the file's write time before it learns that the time is sticky. A dirty
    /// open reports its time when it becomes clean. For other opens, it is necessary in two cases:
    ///
    /// - The time equals that of the last write. A reclaim would take it for the result of an interrupted
    ///   write.
    /// - The storage can lose the time. A reclaim can restore only a time that was reported.
    fn must_be_reported(&self, file: FileId, time: &StickyTime) -> bool {
        !self.is_announced_dirty(file) && (time.is_of_write || time.may_be_lost)
    }

    fn report_sticky_time(&mut self, file: FileId, time: &StickyTime) {
        if time.may_be_lost {
            self.feed(file, |machine| machine.reports_times());
        }
        time.time_ns.into_iter().for_each(|time_ns| self.report_write_time(file, time_ns));
    }

    /// A changed file position counts only for the handle that the SET_INFO targets. A READ moves the
    /// position too, but a commit for each READ would be too slow.
    fn affected_opens(&self, examined: Option<HandleId>) -> Vec<Affected> {
        let opens = self.files.iter().flat_map(|(file, known)| known.opens.iter().map(|open| (*file, open)));
        let affected = opens.filter_map(|(file, &Open { handle, id, reported: before, .. })| {
            let (is_target, now) = (examined == Some(handle), self.view.state_of(handle));
            let state =
                HandleState { position: if is_target { now.position } else { before.position }, ..now };
            (is_target || state != before).then_some(Affected { file, handle, id, before, state })
        });
        affected.collect()
    }

    /// The handles whose [`StickyTime`] is needed when the current SET_INFO completes.
    pub fn sticky_handles(&self) -> Vec<HandleId> {
        let opens = self.files.values().flat_map(|known| &known.opens);
        let is_new =
            |open: &&Open| self.current.examined == Some(open.handle) || !open.reported.is_write_time_sticky;
        opens
            .filter(is_new)
            .map(|open| open.handle)
            .filter(|id| self.view.has(*id, Property::StickyTime))
            .collect()
    }
}
