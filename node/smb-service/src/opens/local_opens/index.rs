//! Indexes the opens of this node's SMB service, including changes that are not committed yet.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use samba::Layout;
use samba::OpenImage;
use samba::records::{ShareModeData, ShareModeEntry, ShareModes, SharedRecord};
use statedb::{DurableFileId, FileKey, ImageDigest, LeaseId, LocksChange, OpenDescription, ShareName};

use crate::drop_one;

/// An open of this node's SMB service.
#[derive(Clone, Debug)]
pub(crate) struct LocalOpen {
    /// The open's latest description, which may not be committed yet.
    pub description: OpenDescription,
    /// The digest of the committed image, as far as this node knows. Under CTDB, another node may have
    /// changed the image since.
    pub committed: ImageDigest,
    /// The process that serves the open, or `None` while the open is disconnected.
    pub process: Option<u32>,
    /// Whether `process` has closed the open, and the close is not committed yet.
    pub is_closing: bool,
}

impl LocalOpen {
    /// Creates a local open from a description that is already committed.
    pub(crate) fn committed(description: OpenDescription, process: Option<u32>) -> Self {
        Self { committed: ImageDigest::of(&description.image), description, process, is_closing: false }
    }

    fn has_been_closed_by(&self, process: u32) -> bool {
        self.is_closing && self.process == Some(process)
    }
}

/// The opens, indexed by id, file, lease and process.
#[derive(Debug, Default)]
pub(crate) struct OpenIndex {
    by_id: BTreeMap<DurableFileId, LocalOpen>,
    by_file: HashMap<FileKey, BTreeSet<DurableFileId>>,
    by_lease: HashMap<LeaseId, BTreeSet<DurableFileId>>,
    by_process: HashMap<u32, BTreeSet<DurableFileId>>,
    /// The number of opens that each process serves in each share. An entry is removed when it reaches zero.
    served: BTreeMap<(u32, ShareName), usize>,
    /// The disconnected opens in each share.
    disconnected: HashMap<ShareName, BTreeSet<DurableFileId>>,
    /// A cache of the share modes decoded from the images. A file may have thousands of opens, and each
    /// CREATE and each CLOSE is compared with all of them.
    share_modes: HashMap<DurableFileId, (ShareModeEntry, ShareModeData)>,
}

impl OpenIndex {
    /// Looks up an open by its id.
    pub(crate) fn get(&self, id: DurableFileId) -> Option<&LocalOpen> {
        self.by_id.get(&id)
    }

    /// Returns the opens that share a record, ordered by id.
    pub(crate) fn sharing(&self, record: SharedRecord) -> impl Iterator<Item = &LocalOpen> {
        let ids = match record {
            SharedRecord::ShareModes(file) | SharedRecord::Locks(file) => self.by_file.get(&file),
            SharedRecord::Lease(lease) => self.by_lease.get(&lease),
        };
        ids.into_iter().flatten().filter_map(|id| self.by_id.get(id))
    }

    /// Returns the opens that may be affected when `process` changes a shared record, ordered by id. Excludes
    /// the opens that this process has closed, even if the close is not committed yet.
    pub(crate) fn concerned(&self, record: SharedRecord, process: u32) -> impl Iterator<Item = &LocalOpen> {
        self.sharing(record).filter(move |local| !local.has_been_closed_by(process))
    }

    /// The opens of a file that may change when `process` stores these share modes.
    pub(crate) fn affected(
        &mut self,
        file: FileKey,
        share_modes: Option<&ShareModes>,
        process: u32,
        layout: Layout,
    ) -> Vec<LocalOpen> {
        let Self { by_id, by_file, share_modes: known, .. } = self;
        let opens = by_file.get(&file).into_iter().flatten().filter_map(|id| by_id.get(id));
        let is_affected = |local: &&LocalOpen| {
            let id = local.description.durable_file_id;
            if let Entry::Vacant(unknown) = known.entry(id)
                && let Ok(image) = OpenImage::of(&local.description, layout)
            {
                unknown.insert((image.entry().clone(), image.data().clone()));
            }
            let is_same = known
                .get(&id)
                .zip(share_modes)
                .is_some_and(|((entry, data), share_modes)| share_modes.still_have(entry, data));
            !is_same && !local.has_been_closed_by(process)
        };
        opens.filter(is_affected).cloned().collect()
    }

    /// Returns the ids of the opens that a process serves, in ascending order.
    pub(crate) fn of_process(&self, process: u32) -> Vec<DurableFileId> {
        self.by_process.get(&process).into_iter().flatten().copied().collect()
    }

    /// Returns one of the opens that a process serves.
    pub(crate) fn first_of_process(&self, process: u32) -> Option<&LocalOpen> {
        self.get(*self.by_process.get(&process)?.first()?)
    }

    /// Whether a process serves opens of a share.
    pub(crate) fn serves(&self, process: u32, share: &ShareName) -> bool {
        self.served.contains_key(&(process, share.clone()))
    }

    /// Adds an open, replacing any existing entry with the same id.
    pub(crate) fn insert(&mut self, open: LocalOpen) {
        let id = open.description.durable_file_id;
        self.remove(id);
        self.by_file.entry(open.description.file).or_default().insert(id);
        if let Some(lease) = open.description.lease_id() {
            self.by_lease.entry(lease).or_default().insert(id);
        }
        let share = open.description.share.clone();
        if let Some(process) = open.process {
            self.by_process.entry(process).or_default().insert(id);
            *self.served.entry((process, share)).or_default() += 1;
        } else {
            self.disconnected.entry(share).or_default().insert(id);
        }
        self.by_id.insert(id, open);
    }

    /// Changes the byte-range locks of an open.
    pub(crate) fn change_locks(&mut self, change: &LocksChange) {
        if let Some(open) = self.by_id.get_mut(&change.open) {
            change.apply_to(&mut open.description);
        }
    }

    /// Notes that the process of an open has closed it.
    pub(crate) fn set_closing(&mut self, id: DurableFileId) {
        if let Some(open) = self.by_id.get_mut(&id) {
            open.is_closing = true;
        }
    }

    /// Forgets an open.
    pub(crate) fn remove(&mut self, id: DurableFileId) -> Option<LocalOpen> {
        self.share_modes.remove(&id);
        let open = self.by_id.remove(&id)?;
        forget(&mut self.by_file, &open.description.file, id);
        if let Some(lease) = open.description.lease_id() {
            forget(&mut self.by_lease, &lease, id);
        }
        match open.process {
            Some(process) => {
                forget(&mut self.by_process, &process, id);
                drop_one(&mut self.served, &(process, open.description.share.clone()));
            }
            None => forget(&mut self.disconnected, &open.description.share, id),
        }
        Some(open)
    }

    /// The opens that no process serves.
    pub(crate) fn all_disconnected(&self) -> Vec<DurableFileId> {
        self.disconnected.values().flatten().copied().collect()
    }

    /// Returns the disconnected opens in the given shares.
    pub(crate) fn disconnected_in(&self, shares: &BTreeSet<ShareName>) -> Vec<DurableFileId> {
        shares.iter().filter_map(|share| self.disconnected.get(share)).flatten().copied().collect()
    }

    /// Notes that no process serves the open any more.
    pub(crate) fn set_disconnected(&mut self, id: DurableFileId) {
        if let Some(open) = self.remove(id) {
            self.insert(LocalOpen { process: None, ..open });
        }
    }
}

fn forget<K: std::hash::Hash + Eq>(
    index: &mut HashMap<K, BTreeSet<DurableFileId>>,
    key: &K,
    id: DurableFileId,
) {
    if let Some(ids) = index.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use statedb::{OpenDescription, fixtures};

    use super::*;

    fn description(id: u64, share: ShareName) -> OpenDescription {
        OpenDescription { share, ..fixtures::description(id) }
    }

    #[test]
    fn a_process_serves_a_share_until_its_last_open_there_is_gone() {
        let (data, home) = (ShareName::new("data"), ShareName::new("home"));
        let mut opens = OpenIndex::default();
        for (id, share) in [(1, &data), (2, &data), (3, &home)] {
            opens.insert(LocalOpen::committed(description(id, share.clone()), Some(7)));
        }
        opens.insert(LocalOpen::committed(description(4, data.clone()), Some(8)));
        let serves = |opens: &OpenIndex, share| opens.serves(7, share);
        assert!(serves(&opens, &data) && serves(&opens, &home));

        // Inserting an open again, as happens after a change, must not count it twice.
        opens.insert(LocalOpen::committed(description(1, data.clone()), Some(7)));
        opens.remove(DurableFileId(1));
        assert!(serves(&opens, &data));
        opens.set_disconnected(DurableFileId(2));
        opens.set_disconnected(DurableFileId(2));
        assert!(!serves(&opens, &data) && serves(&opens, &home));
        opens.remove(DurableFileId(3));
        assert!(opens.of_process(7).is_empty());
        assert!(opens.serves(8, &data));
    }

    #[test]
    fn the_disconnected_opens_of_a_share_are_found() {
        let (data, home) = (ShareName::new("data"), ShareName::new("home"));
        let mut opens = OpenIndex::default();
        for (id, share, process) in [(1, &data, Some(7)), (2, &data, None), (3, &home, None)] {
            opens.insert(LocalOpen::committed(description(id, share.clone()), process));
        }
        let found = |opens: &OpenIndex| opens.disconnected_in(&[data.clone()].into());
        assert_eq!(found(&opens), [DurableFileId(2)]);
        opens.set_disconnected(DurableFileId(1));
        assert_eq!(found(&opens), [DurableFileId(1), DurableFileId(2)]);
        // A client reclaims open 2.
        opens.insert(LocalOpen::committed(description(2, data.clone()), Some(8)));
        assert_eq!(found(&opens), [DurableFileId(1)]);
        opens.remove(DurableFileId(1));
        assert_eq!(found(&opens), []);
    }
}
