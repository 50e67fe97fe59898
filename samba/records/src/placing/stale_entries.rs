//! Finds and removes the stale share-mode entries and byte-range locks that a CTDB recovery brings back.
//!
//! When a node dies, the records that were last used on it are lost. For such a record, the recovery finds an
//! older copy on another node. That node has kept the copy since the record last migrated away from it. The
//! copy may list opens that have since been closed, or that a different process holds now.
//!
//! An entry in such a copy is *stale* if its process is dead, or if its open is disconnected and is not in
//! the cluster's replicated state. A stale entry must not count as a conflict for other opens. It must also
//! be removed, because smbd refuses reclaims while a file has stale entries.
//!
//! The entries of live processes are still correct. A process adds and removes only its own entries, and its
//! node still has the copy that it stored last. The recovery chooses that copy or a newer one, and all of
//! these have the same entries for that process.
//!
//! Known limitation: CTDB's vacuuming deletes the copies of an empty record node by node, and may stop
//! half-way. The newest copy that remains can then be even older than described above. It can contain entries
//! that a live process has since removed.

use statedb::{DurableFileId, FileKey};

use super::{Edit, EditError, EntryRemoval, Traces, remove_entries};
use crate::records::{BrlockEntry, LockingRecord, ServerId, ShareModeEntry};

/// Distinguishes the live entries of a record from the stale entries.
pub struct LiveHolders<A, K> {
    /// A predicate that tells whether a process is still running.
    pub is_alive: A,
    /// A predicate that tells whether an open, connected or not, is in the cluster's replicated state.
    pub is_known: K,
}

impl<A: Fn(ServerId) -> bool, K: Fn(DurableFileId) -> bool> LiveHolders<A, K> {
    fn has_entry(&self, entry: &ShareModeEntry) -> bool {
        self.has(entry.server_id, entry.share_file_id)
    }

    fn has_lock(&self, lock: &BrlockEntry) -> bool {
        // Never treat the lock of a persistent handle as stale, because Samba expires such locks itself.
        lock.persistent || self.has(lock.server_id, lock.smblctx)
    }

    fn has(&self, holder: ServerId, id: u64) -> bool {
        match holder {
            ServerId::DISCONNECTED => (self.is_known)(DurableFileId(id)),
            process => (self.is_alive)(process),
        }
    }

    /// Returns a copy of `record` without its stale share-mode entries. An entry that belongs to one of the
    /// orphans in `placed` is always kept.
    #[must_use]
    pub fn entries_of(&self, record: &LockingRecord, placed: &[Traces]) -> LockingRecord {
        let mut record = record.clone();
        if let Some(share_modes) = record.lock.as_mut().and_then(|lock| lock.share_modes.as_mut()) {
            let is_placed = |entry: &ShareModeEntry| placed.iter().any(|traces| traces.has_entry(entry));
            share_modes.entries.retain(|entry| self.has_entry(entry) || is_placed(entry));
        }
        record
    }

    /// Drops the per-file data from a share-mode record if all of the record's entries are stale. In that
    /// case the file name, delete-on-close marks and times in the data are outdated too.
    pub fn drop_stale_data(&self, record: &mut LockingRecord) {
        if let Some(share_modes) = record.lock.as_mut().and_then(|lock| lock.share_modes.as_mut())
            && !share_modes.entries.iter().any(|entry| self.has_entry(entry))
        {
            share_modes.data = None;
        }
    }

    /// Returns the byte-range locks in `locks` that are not stale.
    #[must_use]
    pub fn locks_of(&self, locks: &[BrlockEntry]) -> Vec<BrlockEntry> {
        locks.iter().filter(|lock| self.has_lock(lock)).copied().collect()
    }

    /// The edit that removes stale entries from the share modes of a file.
    ///
    /// # Errors
    ///
    /// [`EditError::Locked`] while a process holds the lock of the share modes.
    pub fn remove_stale_entries(
        &self,
        local: Option<LockingRecord>,
        file: FileKey,
    ) -> Result<EntryRemoval, EditError> {
        remove_entries(local, file, |entry| !self.has_entry(entry))
    }

    /// The edit that removes stale byte-range locks of a file.
    #[must_use]
    pub fn remove_stale_locks(&self, local: &[BrlockEntry]) -> Edit<Vec<BrlockEntry>> {
        Edit::of_removal(local, self.locks_of(local))
    }
}
