//! Keeps the key filter in sync with the replicated state. The filter is a set of bits in the shared page. It
//! tells the shim which database keys are *tracked*, meaning that the shim must ask the sidecar about their
//! records.
//!
//! Changes to a record are replicated only if its key is tracked. Tracking must therefore begin before the
//! client gets its CREATE response, and continue until the open is closed everywhere.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use samba::Layout;
use samba::records::{BrlockEntry, LOCKING_PRELUDE, file_key, file_of_key, lease_record_key};
use shim_protocol::{ANY_FILE, FilterKey, PageWriter};
use statedb::{DurableFileId, FileKey, NameHash, OpenDescription, State};

use crate::drop_one;

/// Owns the shared page. For each key that is tracked in the page, it remembers the opens that use the key.
#[derive(Debug)]
pub(crate) struct KeyFilter {
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    page: PageWriter,
    opens: BTreeMap<DurableFileId, Keys>,
    /// The log indexes of this sidecar's grants, until the reconciler has seen them applied.
    granted_at: BTreeMap<DurableFileId, u64>,
    files: BTreeMap<FileKey, usize>,
    leases: BTreeMap<[u8; 32], usize>,
    /// The files with a pending deletion. Each adds one to its reference count in `files`, so that it stays
    /// tracked even without any opens.
    deleted: BTreeSet<FileKey>,
    /// For each file, the number of its delete-on-close opens and pending deletions.
    deleting: BTreeMap<FileKey, usize>,
    /// For each file, the number of its opens that would reserve it as orphans.
    reserving: BTreeMap<FileKey, usize>,
    /// The names for which a CREATE is recorded.
    new_names: BTreeSet<NameHash>,
}

/// The database keys that belong to one open. The shim checks these keys against the filter in the shared
/// page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Keys {
    file: FileKey,
    lease: Option<[u8; 32]>,
    deletes_file: bool,
    reserves_file: bool,
}

impl Keys {
    fn of(description: &OpenDescription) -> Self {
        let lease = description.lease_id().map(|lease| lease_record_key(lease.client_guid, lease.key));
        Self {
            file: description.file,
            lease,
            deletes_file: description.deletes_its_file(),
            reserves_file: description.reopens_silently,
        }
    }
}

impl KeyFilter {
    /// Takes over a page that may still have bits from an earlier run of the sidecar. Those bits stay set
    /// until [`Self::begin_with`].
    pub(crate) fn new(page: PageWriter) -> Self {
        let inner = Inner {
            page,
            opens: BTreeMap::new(),
            granted_at: BTreeMap::new(),
            files: BTreeMap::new(),
            leases: BTreeMap::new(),
            deleted: BTreeSet::new(),
            deleting: BTreeMap::new(),
            reserving: BTreeMap::new(),
            new_names: BTreeSet::new(),
        };
        Self { inner: Mutex::new(inner) }
    }

    /// Tracks the opens that exist when the sidecar starts, and then clears the bits in the shared page that
    /// are left over from its previous run.
    pub(crate) fn begin_with<'a>(&self, opens: impl Iterator<Item = &'a OpenDescription>) {
        for description in opens {
            self.track(description);
            // Mark every open as belonging to another node for now. The reconciler later clears the mark for
            // this node's own opens. Until then, the shim merely consults the sidecar more often than
            // necessary.
            self.mark_remote_open(description.durable_file_id, true);
        }
        self.inner.lock().page.clear_stale_bits();
    }

    /// Tells the shim the record lengths that the running version of Samba uses.
    pub(crate) fn set_layout(&self, layout: Layout) {
        let page = &mut self.inner.lock().page;
        page.set_open_global_durable_min_len(samba::allocator::open_global_durable_min_len(layout));
        page.set_locking_prelude(LOCKING_PRELUDE);
        page.set_lock_len(u32::try_from(BrlockEntry::encoded_len(layout)).unwrap_or_default());
    }

    /// Whether an open is tracked.
    pub(crate) fn has(&self, id: DurableFileId) -> bool {
        self.inner.lock().opens.contains_key(&id)
    }

    /// Whether a file has tracked opens, or is to be deleted.
    pub(crate) fn has_file(&self, file: FileKey) -> bool {
        self.inner.lock().files.contains_key(&file)
    }

    /// Tracks the files that have a pending deletion in `state`. `smbd` asks the sidecar before it opens or
    /// changes such a file.
    pub(crate) fn follow_deletions(&self, state: &State) {
        self.inner.lock().follow_deletions(state);
    }

    /// Sets the names for which a CREATE is recorded. `smbd` asks the sidecar before it uses such a name.
    pub(crate) fn set_new_names(&self, names: BTreeSet<NameHash>) {
        let mut inner = self.inner.lock();
        let before = std::mem::take(&mut inner.new_names);
        names.difference(&before).for_each(|name| inner.page.insert(FilterKey::NewName(name.0)));
        before.difference(&names).for_each(|name| inner.page.remove(FilterKey::NewName(name.0)));
        inner.new_names = names;
    }

    /// Locks the shared page, so that the caller can set fields other than the keys.
    pub(crate) fn page(&self) -> MappedMutexGuard<'_, PageWriter> {
        MutexGuard::map(self.inner.lock(), |inner| &mut inner.page)
    }

    /// The opens that are tracked.
    pub(crate) fn opens(&self) -> Vec<DurableFileId> {
        self.inner.lock().opens.keys().copied().collect()
    }

    /// Tracks an open, or updates its keys.
    pub(crate) fn track(&self, description: &OpenDescription) {
        let mut inner = self.inner.lock();
        let id = description.durable_file_id;
        let keys = Keys::of(description);
        if inner.opens.get(&id) == Some(&keys) {
            return;
        }
        // Add the new keys before removing the old keys, so that a key that is in both sets never disappears
        // from the page.
        let before = inner.opens.insert(id, keys);
        if let Some(id) = samba_id(id) {
            inner.page.insert(FilterKey::Open(id));
        }
        inner.count_up(keys);
        if let Some(before) = before {
            inner.count_down(before);
        }
    }

    /// Tracks an open whose grant is committed at the log index `index`, or before it.
    pub(crate) fn track_granted(&self, description: &OpenDescription, index: u64) {
        self.inner.lock().granted_at.insert(description.durable_file_id, index);
        self.track(description);
    }

    /// Whether `state` is older than the grant of an open. A follower can get the response to a grant before
    /// it applies the entry, so an open that its state lacks need not be closed.
    pub(crate) fn is_granted_after(&self, id: DurableFileId, state: &State) -> bool {
        let granted_at = &mut self.inner.lock().granted_at;
        let is_newer = granted_at.get(&id).copied() > state.applied().map(|log_id| log_id.index);
        if !is_newer {
            granted_at.remove(&id);
        }
        is_newer
    }

    /// Marks a tracked open as remote, which means that this node's `smbd` does not hold it. Under CTDB,
    /// `smbd` asks the sidecar before it reads the record of a remote open.
    pub(crate) fn mark_remote_open(&self, id: DurableFileId, is_elsewhere: bool) {
        let Some(key) = samba_id(id).map(FilterKey::RemoteOpen) else { return };
        let page = &mut self.inner.lock().page;
        if is_elsewhere { page.insert(key) } else { page.remove(key) }
    }

    /// Forgets an open that `state` does not have. If the open has left a pending deletion, its file stays
    /// tracked. During a gap, a client could save the file without cancelling the deletion.
    pub(crate) fn forget(&self, id: DurableFileId, state: &State) {
        self.mark_remote_open(id, false);
        let mut inner = self.inner.lock();
        let Some(keys) = inner.opens.remove(&id) else { return };
        if let Some(id) = samba_id(id) {
            inner.page.remove(FilterKey::Open(id));
        }
        if state.delete_pending(keys.file).is_some() && !inner.deleted.contains(&keys.file) {
            inner.follow_deletions(state);
        }
        inner.count_down(keys);
    }
}

impl Inner {
    fn follow_deletions(&mut self, state: &State) {
        let mut files = BTreeSet::from_iter(state.deletes_pending().map(|(file, _)| file));
        if !files.is_empty() {
            files.extend(file_of_key(&ANY_FILE));
        }
        let before = std::mem::take(&mut self.deleted);
        let keys =
            |file: &FileKey| Keys { file: *file, lease: None, deletes_file: true, reserves_file: false };
        files.difference(&before).for_each(|file| self.count_up(keys(file)));
        before.difference(&files).for_each(|file| self.count_down(keys(file)));
        self.deleted = files;
    }

    fn count_up(&mut self, keys: Keys) {
        let opens = self.files.entry(keys.file).or_default();
        *opens += 1;
        match *opens {
            1 => self.page.insert(FilterKey::File(&file_key(keys.file))),
            2 => self.page.insert(FilterKey::SharedFile(&file_key(keys.file))),
            _ => {}
        }
        if keys.deletes_file {
            *self.deleting.entry(keys.file).or_default() += 1;
            self.page.insert(FilterKey::DeletedFile(&file_key(keys.file)));
        }
        if keys.reserves_file {
            *self.reserving.entry(keys.file).or_default() += 1;
            self.page.insert(FilterKey::ReservableFile(&file_key(keys.file)));
        }
        if let Some(lease) = keys.lease {
            *self.leases.entry(lease).or_default() += 1;
            self.page.insert(FilterKey::Lease(&lease));
        }
    }

    fn count_down(&mut self, keys: Keys) {
        if keys.deletes_file && drop_one(&mut self.deleting, &keys.file) == 0 {
            self.page.remove(FilterKey::DeletedFile(&file_key(keys.file)));
        }
        if keys.reserves_file && drop_one(&mut self.reserving, &keys.file) == 0 {
            self.page.remove(FilterKey::ReservableFile(&file_key(keys.file)));
        }
        match drop_one(&mut self.files, &keys.file) {
            0 => self.page.remove(FilterKey::File(&file_key(keys.file))),
            1 => self.page.remove(FilterKey::SharedFile(&file_key(keys.file))),
            _ => {}
        }
        if let Some(lease) = keys.lease
            && drop_one(&mut self.leases, &lease) == 0
        {
            self.page.remove(FilterKey::Lease(&lease));
        }
    }
}

/// The persistent id in Samba's databases. `None` for an id that Samba cannot have assigned.
fn samba_id(id: DurableFileId) -> Option<u32> {
    u32::try_from(id.0).ok()
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    use shim_protocol::{Limits, PageReader};
    use statedb::{Request, fixtures};

    use super::*;

    fn open_in(directory: &Path) -> (KeyFilter, PageReader) {
        shim_protocol::make_private_dir(directory).expect("a private directory");
        let path = directory.join(shim_protocol::PAGE_FILE);
        let limits = Limits { fence_tick_ns: 1, opens_max: 0 };
        let key_filter = KeyFilter::new(PageWriter::open(&path, limits).expect("a page"));
        let path = CString::new(path.as_os_str().as_bytes()).expect("a path");
        (key_filter, PageReader::open(&path).expect("a page"))
    }

    #[test]
    fn a_file_is_marked_as_shared_while_several_opens_have_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let (key_filter, page) = open_in(directory.path());

        let empty = State::new(statedb::Limits::DEFAULT);
        let one = fixtures::description(1);
        let other = OpenDescription { file: one.file, ..fixtures::description(2) };
        let file = file_key(one.file);
        let seen = || (page.may_track_file(&file), page.may_share_file(&file));
        key_filter.track(&one);
        assert_eq!(seen(), (true, false));
        key_filter.track(&other);
        assert_eq!(seen(), (true, true));
        key_filter.forget(one.durable_file_id, &empty);
        assert_eq!(seen(), (true, false));
        let restart_with = |opens: &[&OpenDescription]| {
            let (key_filter, _) = open_in(directory.path());
            key_filter.begin_with(opens.iter().copied());
            key_filter
        };
        restart_with(&[&one, &other]);
        assert_eq!(seen(), (true, true));
        let key_filter = restart_with(&[&one]);
        assert_eq!(seen(), (true, false));
        key_filter.forget(one.durable_file_id, &empty);
        assert_eq!(seen(), (false, false));
    }

    #[test]
    fn a_file_stays_marked_when_its_open_leaves_a_pending_deletion() {
        let directory = tempfile::tempdir().expect("a directory");
        let (key_filter, page) = open_in(directory.path());
        let open = OpenDescription { delete_on_close: true, ..fixtures::description(1) };
        let (id, file) = (open.durable_file_id, file_key(open.file));
        let seen = || (page.may_track_file(&file), page.may_delete_file(&file));
        let mut server = fixtures::OneServer::new();
        server.ask(Request::ServeShare(open.share.clone()));
        server.ask(Request::Grant(Box::new(open.clone())));
        key_filter.track(&open);

        server.ask(Request::Disconnect(id));
        server.ask(Request::Close(id));
        key_filter.forget(id, &server.state);
        assert_eq!(seen(), (true, true));

        server.ask(Request::FileDeleted(open.file));
        key_filter.follow_deletions(&server.state);
        assert_eq!(seen(), (false, false));
    }
}
