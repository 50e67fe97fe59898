//! Tracks which files have unsynced changes, across all processes of this `smbd`.
//!
//! A client may read unsynced changes through its own durable open, and cache the data. If a power cut then
//! undid the changes, the client would reclaim its lease and keep using a stale cache. So if a file is
//! tracked here as unsynced, a `strict` share syncs it before a response reveals it, and a `relaxed` share
//! marks a new durable open of it as dirty. Other files are not synced, so merely reading them costs nothing.
//!
//! The unsynced files are kept in a hash table, in memory that all processes of this `smbd` share. Each slot
//! holds a tag that identifies a file, and the time of that file's last change. If two files collide in a
//! slot, the slot matches every file that hashes to it, until the slot expires. So a file may wrongly count
//! as unsynced, which costs one unnecessary sync.
//!
//! A second table counts the changes that are in flight. Such a change can reach the file after any sync has
//! begun, so no sync clears its slot. If a process dies during a change, its count stays, and costs syncs.

use std::sync::atomic::{AtomicU64, Ordering};

use shim_protocol::page::key_hash;

use crate::ids::FileId;

/// After this time, the kernel's writeback is assumed to have synced a change. It is ten times the default of
/// `vm.dirty_expire_centisecs`.
const WRITEBACK_DELAY_MAX_US: u64 = 300_000_000;

/// The number of low bits in a slot that hold the file's tag. The other bits hold the time in microseconds,
/// which wraps around.
const TAG_BITS: u32 = 24;

/// The tag that a slot gets when two different files hash to it. This tag matches every file.
const ALL_FILES: u64 = 1;

/// The part of a file or directory that has changed.
#[derive(Clone, Copy, Debug)]
pub enum Part {
    /// Its data or metadata.
    Inode,
    /// Its entry in its directory.
    Entry,
    /// Only its times, through a change that no response acknowledges.
    Times,
    /// Not a change, but a mark that a directory has been given this name. No sync clears it.
    Name,
    /// Not a change, but a mark that the file has had a time in the future. No sync clears it.
    FutureTime,
}

/// A snapshot of a file's unsynced changes, taken before a sync.
#[derive(Clone, Copy, Debug)]
pub struct Changes {
    slot: Option<&'static AtomicU64>,
    /// The value of `slot` at the time of the snapshot. `None` if several files had collided in the slot, if
    /// a change was in flight, or if there is no table.
    value: Option<u64>,
}

/// Both tables.
#[derive(Clone, Copy, Debug)]
pub struct Unsynced {
    slots: &'static [AtomicU64],
    /// For each slot, the number of changes that have begun and not ended.
    in_flight: &'static [AtomicU64],
    now_ns: fn() -> u64,
}

impl Unsynced {
    /// The tables in `memory`, which begins as zeros. If it is empty, every file counts as unsynced.
    #[must_use]
    pub fn new(memory: &'static [AtomicU64], now_ns: fn() -> u64) -> Self {
        let (slots, in_flight) = memory.split_at(memory.len() / 2);
        Self { slots, in_flight, now_ns }
    }

    /// Records that this part of the file has an unsynced change.
    pub fn note(self, file: FileId, part: Part) {
        let Some((index, tag)) = self.place_of(file, part) else { return };
        let _ = self.slots[index].try_update(Ordering::SeqCst, Ordering::SeqCst, |before| {
            let tag = if self.is_current(before) && tag_in(before) != tag { ALL_FILES } else { tag };
            // Every change must alter the slot, because that is how `are_synced` notices that the file has
            // changed during a sync.
            let now = self.now_us() << TAG_BITS;
            let time = if before - tag_in(before) == now { now.wrapping_add(1 << TAG_BITS) } else { now };
            Some(time | tag)
        });
    }

    /// Like [`Self::note`], for a change that lasts until [`Self::end`] is called.
    pub(crate) fn begin(self, file: FileId, part: Part) {
        self.count_of(file, part).into_iter().for_each(|count| _ = count.fetch_add(1, Ordering::SeqCst));
        self.note(file, part);
    }

    pub(crate) fn end(self, file: FileId, part: Part) {
        self.note(file, part);
        self.count_of(file, part).into_iter().for_each(|count| _ = count.fetch_sub(1, Ordering::SeqCst));
    }

    fn count_of(self, file: FileId, part: Part) -> Option<&'static AtomicU64> {
        Some(&self.in_flight[self.place_of(file, part)?.0])
    }

    fn is_in_flight(self, file: FileId, part: Part) -> bool {
        self.count_of(file, part).is_some_and(|count| count.load(Ordering::SeqCst) > 0)
    }

    /// Returns a snapshot of the changes to this `part` of `file` that may still be unsynced, if there are
    /// any.
    #[must_use]
    pub fn changes(self, file: FileId, part: Part) -> Option<Changes> {
        let Some((index, tag)) = self.place_of(file, part) else {
            return Some(Changes { slot: None, value: None });
        };
        let slot = &self.slots[index];
        let value = slot.load(Ordering::SeqCst);
        let is_own = tag_in(value) == tag;
        (self.is_current(value) && (is_own || tag_in(value) == ALL_FILES)).then(|| Changes {
            slot: Some(slot),
            value: (is_own && !self.is_in_flight(file, part)).then_some(value),
        })
    }

    /// Whether a client may have made a change to `file` that is not synced.
    pub(crate) fn has_client_changes(self, file: FileId) -> bool {
        [Part::Inode, Part::Entry].into_iter().any(|part| self.changes(file, part).is_some())
    }

    /// For the parts that clients change, a value that differs after each change, and all the time during
    /// one. It is `None` if the part is synced.
    pub(crate) fn entries(self, file: FileId) -> [Option<u64>; 2] {
        [Part::Inode, Part::Entry].map(|part| match self.changes(file, part)?.slot {
            Some(slot) if !self.is_in_flight(file, part) => Some(slot.load(Ordering::SeqCst)),
            _ => Some((self.now_ns)()),
        })
    }

    /// The index of a part in the tables, and its tag.
    fn place_of(self, file: FileId, part: Part) -> Option<(usize, u64)> {
        let hash = key_hash(&FileId { extension: file.extension ^ part as u64, ..file }.key());
        let tag = tag_in(hash >> (u64::BITS - TAG_BITS)).max(ALL_FILES + 1);
        Some((((hash ^ (hash >> 32)) as usize).checked_rem(self.slots.len())?, tag))
    }

    fn now_us(self) -> u64 {
        (self.now_ns)() / 1000
    }

    /// Whether a slot is in use and has not expired. Its time may be one microsecond in the future.
    fn is_current(self, value: u64) -> bool {
        let age_us = || ((self.now_us() + 1) << TAG_BITS).wrapping_sub(value - tag_in(value)) >> TAG_BITS;
        value != 0 && age_us() < WRITEBACK_DELAY_MAX_US
    }
}

impl Changes {
    /// Marks the changes in this snapshot as synced, by clearing the file's slot in the shared table. If the
    /// file has changed again since the snapshot, the slot is kept, and the file still counts as unsynced.
    pub fn are_synced(self) {
        if let Some((slot, value)) = self.slot.zip(self.value) {
            let _ = slot.compare_exchange(value, 0, Ordering::SeqCst, Ordering::SeqCst);
        }
    }
}

fn tag_in(value: u64) -> u64 {
    value & ((1 << TAG_BITS) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(inode: u64) -> FileId {
        FileId { device: 1, inode, extension: 0 }
    }

    fn table(slots: usize) -> Unsynced {
        Unsynced::new(Vec::from_iter((0..2 * slots).map(|_| AtomicU64::new(0))).leak(), || 7000)
    }

    fn sync(table: Unsynced, inode: u64) {
        table.changes(file(inode), Part::Inode).expect("it is listed").are_synced();
    }

    #[test]
    fn a_file_is_listed_from_a_change_until_a_sync_that_began_after_it() {
        let table = table(1024);
        let is_listed = |inode| table.has_client_changes(file(inode));
        assert!(!is_listed(1));
        table.note(file(1), Part::Inode);
        assert!(is_listed(1) && !is_listed(2) && table.changes(file(1), Part::Entry).is_none());

        let (before, synced) = (table.entries(file(1)), table.changes(file(1), Part::Inode).unwrap());
        table.note(file(1), Part::Inode);
        assert_ne!(table.entries(file(1)), before);
        synced.are_synced();
        sync(table, 1);
        assert!(!is_listed(1));

        table.begin(file(1), Part::Inode);
        sync(table, 1);
        table.end(file(1), Part::Inode);
        sync(table, 1);
        assert!(!is_listed(1));
    }

    #[test]
    fn a_collision_or_a_missing_table_only_costs_syncs() {
        let table = table(1);
        table.note(file(1), Part::Inode);
        assert!(!table.has_client_changes(file(2)));
        table.note(file(2), Part::Inode);
        sync(table, 2);
        assert!(table.has_client_changes(file(1)), "the sync of another file with the same slot");
        assert!(self::table(0).has_client_changes(file(1)));
    }

    #[test]
    fn a_change_is_listed_until_the_kernel_must_have_written_it() {
        let table = table(8);
        table.note(file(1), Part::Inode);
        let later = [(|| 300_005_000_000) as fn() -> u64, || 300_000_005_000, || 300_000_006_000];
        let is_listed = later.map(|now_ns| Unsynced { now_ns, ..table }.has_client_changes(file(1)));
        assert_eq!(is_listed, [false, true, false]);
    }
}
