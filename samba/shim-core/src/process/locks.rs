//! Reports the locks of a LOCK together with its lock sequence, and keeps a locked file at rest.
//!
//! A client replays a LOCK that got no response. Samba skips the replay if the handle already has the
//! request's sequence (MS-SMB2 3.3.5.14). If only the lock survived a failover, the replay would conflict
//! with it. If only the sequence survived, the client would believe that it has a lock that it lacks.
//!
//! When a process dies, the kernel gives its ranges to the next program at once. If that program writes, the
//! handle must not come back, but the times of a file that was being changed prove nothing. So while a handle
//! holds a kernel lock, its file is reported before each response.

use std::mem;

use shim_protocol::{Database, Request};

use super::responses::Hold;
use super::{Awaited, Process, Task};
use crate::action::{Action, Call, Verdict};
use crate::event::Seen;
use crate::ids::{FileId, Handle, HandleId};
use crate::machine::Wait;
use crate::view::{Property, View};

impl<V: View> Process<V> {
    /// Keeps a lock for the report at the end of its LOCK, if it belongs to a protected handle of this
    /// process that is neither closing nor disconnecting.
    pub(super) fn hold_back_lock(
        &mut self,
        file: FileId,
        id: u32,
        version: &[u8],
        lock: &[u8],
        is_taken: bool,
    ) {
        if !self.view.may_track_open(id) {
            return;
        }
        // Another process can take the range as soon as it is released, and its report must not come first.
        if !is_taken && !self.is_alone(id, file) {
            self.act(Action::FinishReports);
        }
        let mut opens = self.files.get_mut(&file).into_iter().flat_map(|known| &mut known.opens);
        let Some(open) = opens.find(|open| open.id == id) else { return };
        if !open.is_disconnecting && !self.view.has(open.handle, Property::Closing) {
            let record = &mut open.locks[usize::from(is_taken)];
            if record.is_empty() {
                record.extend_from_slice(version);
            }
            record.extend_from_slice(lock);
            self.act(Action::Return(Verdict::Postponed));
        }
    }

    pub(super) fn relocked(&mut self, handle: Handle) {
        self.add_handle(handle);
        self.note_kernel_locks(handle.id, true);
    }

    /// Returns whether the handle has just begun to hold kernel locks.
    fn note_kernel_locks(&mut self, handle: HandleId, holds: bool) -> bool {
        self.handle_mut(handle).is_some_and(|known| !mem::replace(&mut known.has_kernel_locks, holds))
            && holds
    }

    pub(super) fn end_lock(&mut self, handle: HandleId, has_kernel_locks: Option<bool>) {
        let Some(file) = self.open(handle).and(self.file_of(handle)) else { return };
        if has_kernel_locks.is_some_and(|holds| self.note_kernel_locks(handle, holds))
            && !self.is_announced_dirty(file)
        {
            match self.is(file, |known| known.machine.needs_ticks()) {
                true => self.report_locked(file, handle),
                false => {
                    self.call(Call::Examine { handle, confirms: false }, Awaited::FirstKernelLock(handle))
                }
            }
        }
        self.then(Task::ReportLocks(handle));
    }

    pub(super) fn compare_locked(&mut self, handle: HandleId, seen: Option<Seen>) {
        let found = seen.map(|seen| seen.stamp);
        if let Some(file) = self.file_of(handle)
            && self.is(file, |known| found != Some(known.reported))
        {
            self.with(file, |known| known.note_foreign_change(found));
            self.report_locked(file, handle);
        }
    }

    /// Syncs and reports a file, and holds the output until that is committed.
    fn report_locked(&mut self, file: FileId, handle: HandleId) {
        let response = self.new_response();
        self.then(Task::Settle(handle));
        self.then(Task::AwaitFile(file, response, Wait::Everything));
        self.then(Task::Hold(response, Hold::Output { acknowledges: false }));
    }

    /// Reports the locks and sequences that the cluster does not know yet, and holds the output until they
    /// are committed.
    pub(super) fn report_locks(&mut self, handle: HandleId) {
        let now = self.view.lock_sequences(handle);
        let (Some(file), Some(known)) = (self.file_of(handle), self.open_mut(handle)) else { return };
        let (open, [released, taken]) = (known.id, mem::take(&mut known.locks));
        let (before, has_locks) =
            (mem::replace(&mut known.sequences, now), !released.is_empty() || !taken.is_empty());
        let Some(sequences) = now.filter(|_| has_locks || before != now) else { return };
        // The locks of a dirty open are in its deferred report, so its sequences can wait too.
        let may_wait = !has_locks && self.may_postpone(Database::Brlock, &file.key());
        if (may_wait && self.postpone_sequences(open, file, sequences))
            || !(self.view.may_track_open(open) || self.has_new_open(file))
        {
            return;
        }
        self.tell(file, Request::Locked { open, released, taken, sequences });
        let response = self.new_response();
        self.await_reports(file, response);
        self.then(Task::Hold(response, Hold::Output { acknowledges: true }));
    }
}
