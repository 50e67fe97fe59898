//! The files that a process has open or is still syncing, with their handles and durable opens.
//!
//! State is kept per file and not per open, because a client may write back its cache through any of its
//! handles of the file, durable or not.

use shim_protocol::{FileStamp, HandleState};

use super::{Process, Task};
use crate::action::Action;
use crate::confirmations::Confirmations;
use crate::ids::{FileId, Handle, HandleId, Path, ResponseId, TreeId};
use crate::machine::{Machine, Mode};
use crate::view::{Property, View};

#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) machine: Machine<ResponseId>,
    pub(super) handles: Vec<Known>,
    pub(super) opens: Vec<Open>,
    /// The directories in which a link, unlink or rename of the file is not synced.
    pub(super) directories: Vec<Path>,
    /// Where a lookup has found the file. It is synced by this path if it has no handle.
    pub(super) found_at: Option<Path>,
    /// Whether something is [reserved](crate::Call::Reserve) for the next sync.
    pub(super) has_reserved: bool,
    /// The file's entries in the shared table when they were last passed to the machine.
    pub(super) noticed: [Option<u64>; 2],
    /// The size and times that the cluster knows.
    pub(super) reported: FileStamp,
    /// The write time that was last reported, for the sake of a sticky time.
    pub(super) write_time_ns: Option<i64>,
    pub(super) confirmations: Confirmations,
    /// Whether another program has been seen to write the file.
    pub(super) has_rival: bool,
    /// The size and times that a reclaim has accepted. They differ from the reported ones after an eviction.
    pub(super) accepted: Option<FileStamp>,
}

/// A handle of a file or of one of its named streams, durable or not.
#[derive(Debug)]
pub(super) struct Known {
    pub(super) id: HandleId,
    pub(super) tree: TreeId,
    /// Whether the file was created or changed through it.
    pub(super) has_changed: bool,
    /// Whether it could be reclaimed, and holds a byte-range lock in the kernel.
    pub(super) has_kernel_locks: bool,
}

/// A durable open.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) handle: HandleId,
    /// The low 32 bits of the open's persistent id.
    pub(super) id: u32,
    /// The handle state that was last reported.
    pub(super) reported: HandleState,
    /// The released and the taken locks that are not reported, each as a record of `brlock.tdb`.
    pub(super) locks: [Vec<u8>; 2],
    /// The lock sequences that were last reported.
    pub(super) sequences: Option<[u8; 64]>,
    /// Whether the client's connection is lost, and Samba is about to store the open as disconnected.
    pub(super) is_disconnecting: bool,
}

impl File {
    /// Whether changes are synced before they are acknowledged.
    pub(super) fn is_strict(&self) -> bool {
        self.machine.mode() != Mode::Relaxed
    }

    pub(super) fn open_ids(&self) -> Vec<u32> {
        self.opens.iter().map(|open| open.id).collect()
    }

    /// Whether responses about the file have to wait for its reports.
    pub(super) fn is_locked(&self) -> bool {
        self.handles.iter().any(|handle| handle.has_kernel_locks)
    }

    /// Notes that the file was `found` changed, although this process has not changed it.
    pub(super) fn note_foreign_change(&mut self, found: Option<FileStamp>) {
        self.has_rival |= found.is_none() || found != self.accepted;
    }
}

impl<V: View> Process<V> {
    pub(super) fn with<R>(&mut self, file: FileId, action: impl FnOnce(&mut File) -> R) -> Option<R> {
        self.files.get_mut(&file).map(action)
    }

    pub(super) fn is(&self, file: FileId, condition: impl FnOnce(&File) -> bool) -> bool {
        self.files.get(&file).is_some_and(condition)
    }

    /// Passes an event to the machine of a file, and schedules the resulting actions.
    pub(super) fn feed(&mut self, file: FileId, event: impl FnOnce(&mut Machine<ResponseId>)) {
        self.with(file, |known| event(&mut known.machine));
        self.then(Task::Poll(file));
    }

    pub(super) fn handle_mut(&mut self, handle: HandleId) -> Option<&mut Known> {
        let file = self.files.get_mut(self.handles.get(&handle)?)?;
        file.handles.iter_mut().find(|known| known.id == handle)
    }

    pub(super) fn open(&self, handle: HandleId) -> Option<&Open> {
        self.files.get(self.handles.get(&handle)?)?.opens.iter().find(|open| open.handle == handle)
    }

    pub(super) fn open_mut(&mut self, handle: HandleId) -> Option<&mut Open> {
        let file = self.files.get_mut(self.handles.get(&handle)?)?;
        file.opens.iter_mut().find(|open| open.handle == handle)
    }

    /// Records a handle until it is freed, unless it is known.
    pub(super) fn add_handle(&mut self, Handle { id, file, tree }: Handle) {
        // Samba sets the id of a new file only after it has given the file its owner and its permissions.
        if self.file_of(id).is_some_and(|earlier| earlier != file) {
            self.remove_handle(id);
        }
        if self.handles.insert(id, file).is_none() {
            let known = Known { id, tree, has_changed: false, has_kernel_locks: false };
            self.files.entry(file).or_default().handles.push(known);
        }
    }

    pub(super) fn remove_handle(&mut self, handle: HandleId) {
        self.remove_open(handle);
        let Some(file) = self.handles.remove(&handle) else { return };
        self.with(file, |known| known.handles.retain(|known| known.id != handle));
        self.forget_if_unused(file);
    }

    /// Stops treating a handle as durable. Returns whether it was.
    pub(super) fn remove_open(&mut self, handle: HandleId) -> bool {
        let Some(known) = self.handles.get(&handle).and_then(|file| self.files.get_mut(file)) else {
            return false;
        };
        let was_durable = known.opens.extract_if(.., |open| open.handle == handle).count() > 0;
        if was_durable && known.opens.is_empty() {
            known.machine.closes();
        }
        was_durable
    }

    /// Forgets a file if it has no handles left, and no response has to wait for it.
    pub(super) fn forget_if_unused(&mut self, file: FileId) {
        let Some(known) = self.files.get_mut(&file).filter(|known| !known.machine.is_busy()) else { return };
        let is_owed =
            known.is_strict() && known.machine.has_unsynced_client_changes() && !known.machine.has_failed();
        let was_reserved = std::mem::take(&mut known.has_reserved);
        if known.handles.is_empty() && !is_owed {
            self.files.remove(&file);
        }
        if was_reserved {
            self.act(Action::Forget(file));
        }
    }

    /// Returns the file's only durable open in the cluster, if a client is closing it.
    pub(super) fn closing_only_open(&self, file: FileId) -> Option<HandleId> {
        let [Open { handle, is_disconnecting: false, .. }] = self.files.get(&file)?.opens[..] else {
            return None;
        };
        (self.view.has(handle, Property::Closing) && !self.view.may_share_file(file)).then_some(handle)
    }

    pub(super) fn is_disconnecting(&self, handle: HandleId) -> bool {
        self.open(handle).is_some_and(|open| open.is_disconnecting)
    }

    /// Whether the file's opens are announced as dirty. Dirty opens cannot be reclaimed, so reports about
    /// them may wait.
    pub(super) fn is_announced_dirty(&self, file: FileId) -> bool {
        self.is(file, |known| known.machine.is_announced_dirty())
    }

    /// Switches to the user of a handle of the file. Only for events of the event loop, because nothing
    /// switches back.
    pub(super) fn impersonate_user_of(&mut self, file: FileId) {
        let handles = self.files.get(&file).into_iter().flat_map(|known| &known.handles);
        let is_of_client =
            |id: &HandleId| self.view.has(*id, Property::OfClient) && !self.view.has(*id, Property::Closing);
        if let Some(handle) = handles.map(|known| known.id).find(is_of_client) {
            self.act(Action::Impersonate(handle));
        }
    }
}

/// The queries about files.
impl<V: View> Process<V> {
    /// The file of a handle that an event has made known.
    pub fn file_of(&self, handle: HandleId) -> Option<FileId> {
        self.handles.get(&handle).copied()
    }

    /// The persistent id of a durable handle.
    pub fn open_of(&self, handle: HandleId) -> Option<u32> {
        self.open(handle).map(|open| open.id)
    }

    /// Whether the process has a durable open.
    pub fn has_opens(&self) -> bool {
        self.files.values().any(|known| !known.opens.is_empty())
    }

    /// Whether a FLUSH of the file has to be an [`Event::Flushes`](crate::Event::Flushes).
    pub fn protects(&self, file: FileId) -> bool {
        self.is(file, |known| known.is_strict() || !known.opens.is_empty())
    }

    /// Whether the cluster has exactly one open of the file, and that belongs to this process.
    pub fn has_file_alone(&self, file: FileId) -> bool {
        let is_tracked = |open: &Open| self.view.may_track_open(open.id);
        !self.view.may_share_file(file) && self.is(file, |known| known.opens.iter().any(is_tracked))
    }

    /// Whether a client is closing the file's only durable open, and its last changes do not concern the
    /// cluster. They do if it deletes the file and is clean, because it must not come back without its file.
    pub fn closes_only_open(&self, file: FileId) -> bool {
        self.closing_only_open(file).is_some_and(|handle| {
            !self.view.has(handle, Property::DeleteOnClose) || self.is_announced_dirty(file)
        })
    }

    /// The handle of the file's only durable open in the cluster. `None` if that open is ending, will delete
    /// the file, is persistent, or has had a failed sync.
    pub fn only_open(&self, file: FileId) -> Option<HandleId> {
        let File { opens, machine, .. } = self.files.get(&file)?;
        let [Open { handle, id, is_disconnecting: false, .. }] = opens[..] else { return None };
        let ends = [Property::Closing, Property::DeleteOnClose].iter().any(|end| self.view.has(handle, *end));
        let is_ordinary = machine.mode() != Mode::Persistent && !machine.has_failed();
        (is_ordinary && !ends && self.is_alone(id, file)).then_some(handle)
    }
}
