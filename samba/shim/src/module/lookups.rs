//! The files and directories that Samba looks at for a request, without a handle of the client.
//!
//! A listing tells the size and times of each file. A request that fails tells that a name is missing or
//! taken. An open tells that each directory on its path has that name. If any process has changed these and
//! not synced them, a `strict` share syncs them before it responds.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::CStr;
use std::mem::ManuallyDrop;

use shim_core::Mode;
use shim_protocol::page::key_hash;

use super::files::Path;
use super::unsynced::{self, Part};
use super::{driver, files, sync, tree_connect};
use crate::abi::smbd::{FileId, Fsp, Stat};

/// What Samba has looked at since the last response that could reveal it.
#[derive(Default)]
pub(super) struct Lookups {
    /// The files and directories that had unsynced changes when Samba read their metadata.
    changed: BTreeMap<FileId, Path>,
    /// The last directory that lacked a name. Samba does not read the metadata of each directory on a path.
    searched: Option<Path>,
}

thread_local! {
    static LOOKUPS: ManuallyDrop<RefCell<Lookups>> = ManuallyDrop::default();
}

fn lookups<R>(action: impl FnOnce(&mut Lookups) -> R) -> R {
    LOOKUPS.with(|lookups| action(&mut lookups.borrow_mut()))
}

/// Forgets the lookups, and returns them. Call this before a tree connect ends, and for each response that
/// can reveal them.
pub(super) fn take() -> Lookups {
    lookups(std::mem::take)
}

/// Call this for each other response. A listing that is still under way may have examined the files, so only
/// those are forgotten that have been synced since.
pub(super) fn prune() {
    lookups(|lookups| {
        lookups.searched = None;
        lookups.changed.retain(|file, _| unsynced::has_client_changes(*file));
    });
}

fn path_if_strict(fsp: Fsp) -> Option<Path> {
    // SAFETY: `take` forgets the path before Samba frees the connection.
    let conn = unsafe { fsp.conn().kept() };
    let is_strict = tree_connect::protection(conn).is_some_and(|share| !share.is_relaxed);
    is_strict.then(|| (conn, fsp.name().path().into()))
}

/// Notes that Samba has read the metadata of a file or directory.
pub(super) fn examined(fsp: Fsp, stat: &Stat) {
    let Some(path) = path_if_strict(fsp).filter(|_| fsp.name().stream().is_none()) else { return };
    let file = fsp.conn().file_id(stat);
    if unsynced::has_client_changes(file) {
        lookups(|lookups| lookups.changed.insert(file, path));
    }
}

/// Notes that Samba has not found a name in `directory`.
pub(super) fn missed_in(directory: Fsp) {
    let path = path_if_strict(directory);
    lookups(|lookups| lookups.searched = path);
}

impl Lookups {
    /// Returns the files that a response would reveal if it told all that Samba has found. The request must
    /// not end before each of them is passed to [`driver::reveal`].
    pub(super) fn into_revealed(self) -> impl Iterator<Item = FileId> {
        let searched = self.searched.and_then(|path| Some((sync::id_of(path.0, &path.1)?, path)));
        self.changed.into_iter().chain(searched).filter_map(|(file, path)| remember(file, path))
    }
}

/// Makes a file with unsynced changes known to this process, which may have no handle of it.
fn remember(file: FileId, path: Path) -> Option<FileId> {
    unsynced::has_client_changes(file).then(|| {
        files::all(|all| {
            let known = all.entry(file).or_default();
            known.machine.requires(Mode::Strict);
            known.found_at = Some(path);
        });
        file
    })
}

/// A key of [`unsynced`] for all directories with the last component of `path` as their name.
fn key_of_name(path: &CStr) -> FileId {
    FileId { device: 0, inode: key_hash(sync::split(path).1.to_bytes()), extension: 0 }
}

/// Notes that a directory is about to be renamed to `path`.
pub(super) fn directory_moves_to(path: &CStr) {
    unsynced::note(key_of_name(path), Part::Name);
}

/// Makes the response to the CREATE of `fsp` wait for the renames of the directories on its path. Only a
/// directory with a name that was given recently is looked up.
pub(super) fn opened(fsp: Fsp) {
    let Some((conn, mut path)) = path_if_strict(fsp) else { return };
    while path.as_c_str() != sync::CURRENT {
        path = sync::split(&path).0;
        let moved = unsynced::changes(key_of_name(&path), Part::Name).and_then(|_| sync::id_of(conn, &path));
        let moved = moved.filter(|directory| unsynced::changes(*directory, Part::Entry).is_some());
        let revealed = moved.and_then(|directory| remember(directory, (conn, path.clone())));
        driver::effects(|effects| effects.revealed.extend(revealed));
    }
}
