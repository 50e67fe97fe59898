//! Syncs a changed file when a client closes it, whether or not the handle was durable.
//!
//! After a successful CLOSE, a client assumes that its file is saved. If the changes were lost later, the
//! client would have no handle through which to learn of that.
//!
//! So the response to the CLOSE waits for the sync in two cases: if the share is `strict`, and if a storage
//! fence or the self-fence could discard buffered data. In the remaining cases, a file in a `relaxed` share
//! is synced in the background within about a second.

use super::{Awaited, Process, Task};
use crate::action::Call;
use crate::ids::{FileId, HandleId, ResponseId};
use crate::machine::Wait;
use crate::unsynced::Part;
use crate::view::{Property, View};

#[derive(Clone, Copy, Debug)]
pub(super) struct Close {
    file: FileId,
    handle: HandleId,
    response: ResponseId,
    was_durable: bool,
    is_deleted: bool,
}

impl<V: View> Process<V> {
    pub(super) fn disconnect(&mut self, handle: HandleId, has_ended: bool) {
        // A LOCK that is still waiting has invalidated its sequence.
        if !has_ended {
            self.report_locks(handle);
        }
        // If Samba has not kept the open for a reclaim, it closes the file next, as an ordinary close.
        if let Some(open) = self.open_mut(handle) {
            open.is_disconnecting = !has_ended;
        }
    }

    pub(super) fn close(&mut self, handle: HandleId, is_protected: bool, is_deleted: bool) {
        let (Some(file), Some(known)) = (self.file_of(handle), self.handle_mut(handle)) else { return };
        let (tree, has_changed) = (known.tree, known.has_changed);
        if self.is_disconnecting(handle) {
            // The client cannot be told of an error. If the sync fails, the open stays dirty.
            return self.work.scheduled.extend([
                Task::Settle(handle),
                Task::AwaitSyncs(Some(file)),
                Task::RemoveOpen(handle),
            ]);
        }
        let was_durable = self.remove_open(handle);
        let close = Close { file, handle, response: self.current_response(), was_durable, is_deleted };
        self.edit_response(close.response, |response| response.closes_in = Some(tree));
        let has = |property| self.view.has(handle, property);
        // The VFS calls for a rename or a deletion do not say which handle they come from.
        // Another process's sync of the file takes it off the table, but knows only its new directory.
        let has_new_name = || {
            self.view.unsynced().changes(file, Part::Entry).is_some()
                || self.is(file, |known| !known.directories.is_empty())
        };
        let has_changed = has_changed || (has(Property::DeleteAccess) && has_new_name());
        // A user-space storage library loses its buffers when the self-fence kills this process, and a
        // storage fence can discard the kernel's buffers.
        let may_lose_buffers = || {
            has(Property::BypassesKernel)
                || (self.view.storage().is_fenced && (is_protected || has(Property::Remote)))
        };
        let wait = match self.files.get(&file) {
            _ if !has_changed && !was_durable => return self.reserve(file, handle),
            Some(known) if has_changed && !known.machine.is_synced() => match () {
                () if may_lose_buffers() => Wait::Everything,
                // A later sync of the file makes its opens clean, and could no longer include a closed
                // stream.
                () if known.is_strict() || (has(Property::Base) && !known.opens.is_empty()) => Wait::Clients,
                () if is_protected => {
                    let plan = self.plan(file, Some(handle));
                    return self.call(Call::SyncLater { plan, handle }, Awaited::SyncLater(close));
                }
                () => Wait::Nothing,
            },
            _ => Wait::Nothing,
        };
        self.wait_at_close(close, wait);
    }

    pub(super) fn wait_at_close(&mut self, close: Close, wait: Wait) {
        let Close { file, handle, response, was_durable, is_deleted } = close;
        // The cluster forgets a durable open right after this. After a failover, the client could then
        // neither replay a change that has got no response, nor have its file deleted.
        let has_unsynced =
            self.is(file, |known| known.is_strict() && known.machine.has_unsynced_client_changes());
        self.await_file(file, response, wait, self.view.has(handle, Property::Closing));
        if was_durable && wait != Wait::Nothing && (has_unsynced || is_deleted) {
            self.then(Task::AwaitSyncs(Some(file)));
        }
        self.then(Task::Reserve(file, handle));
    }

    /// The sync for this or an earlier response may have to wait for others, and will then find this handle
    /// closed.
    pub(super) fn reserve(&mut self, file: FileId, handle: HandleId) {
        if self.is(file, |known| known.machine.owes_sync()) {
            self.call(Call::Reserve(self.plan(file, Some(handle))), Awaited::Reserve(file));
        }
    }
}
