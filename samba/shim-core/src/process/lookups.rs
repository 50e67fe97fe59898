//! The files and directories that Samba looks at for a request, without a handle of the client.
//!
//! A listing tells the size and times of each file. A request that fails tells that a name is missing or
//! taken. An open tells that each directory on its path has that name. If any process has changed these and
//! not synced them, a `strict` share syncs them before it responds.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::mem;

use shim_protocol::page::key_hash;

use super::{Process, Task};
use crate::ids::{CURRENT, FileId, Path, TreeId, split};
use crate::machine::Mode;
use crate::unsynced::Part;
use crate::view::View;

/// What Samba has looked at since the last response that could reveal it.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    /// The files and directories that had unsynced changes when Samba read their metadata.
    changed: BTreeMap<FileId, Path>,
    /// The last directory that lacked a name. Samba does not read the metadata of each directory on a path.
    searched: Option<Path>,
}

/// A key of the shared table for all directories with the last component of `path` as their name.
fn key_of_name(path: &CStr) -> FileId {
    FileId { device: 0, inode: key_hash(split(path).1.to_bytes()), extension: 0 }
}

impl<V: View> Process<V> {
    pub(super) fn look_at(&mut self, file: FileId, tree: TreeId, name: &CStr) {
        if self.view.unsynced().has_client_changes(file) {
            self.lookups.changed.insert(file, Path { tree, name: name.into() });
        }
    }

    pub(super) fn miss(&mut self, directory: Option<Path>) {
        self.lookups.searched = directory;
    }

    /// Call this for each response. `reveals` says whether it could tell all that Samba has found.
    pub(super) fn end_lookups(&mut self, reveals: bool) {
        let searched = self.lookups.searched.take();
        if reveals {
            mem::take(&mut self.lookups.changed)
                .into_iter()
                .for_each(|(file, path)| self.found(file, path, None));
            self.work.scheduled.extend(searched.map(|path| Task::Find(path, None)));
        } else {
            // A listing that is still under way may have examined the files.
            let unsynced = self.view.unsynced();
            self.lookups.changed.retain(|file, _| unsynced.has_client_changes(*file));
        }
    }

    /// Lets the current response reveal a file with unsynced changes, of which the process may have no
    /// handle. With `part`, only a change of that part counts.
    pub(super) fn found(&mut self, file: FileId, path: Path, part: Option<Part>) {
        let unsynced = self.view.unsynced();
        if part
            .map_or_else(|| unsynced.has_client_changes(file), |part| unsynced.changes(file, part).is_some())
        {
            let known = self.files.entry(file).or_default();
            known.machine.requires(Mode::Strict);
            known.found_at = Some(path);
            self.current.revealed.push(file);
        }
    }

    pub(super) fn move_directory(&mut self, to: &CStr) {
        self.view.unsynced().note(key_of_name(to), Part::Name);
    }

    /// Makes the response to a CREATE wait for the renames of the directories on its path. Only a directory
    /// with a name that was given recently is looked up.
    pub(super) fn reach(&mut self, mut path: Path) {
        while path.name.as_c_str() != CURRENT {
            path.name = split(&path.name).0;
            if self.view.unsynced().changes(key_of_name(&path.name), Part::Name).is_some() {
                self.then(Task::Find(path.clone(), Some(Part::Entry)));
            }
        }
    }
}
