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

use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use shim_protocol::page::{key_hash, now_ns};

use crate::abi::smbd::FileId;

/// The number of slots in the table. The table is 2 MiB in size, but only the pages in use take memory. If 50
/// files are changed per second, about one file in a thousand wrongly counts as unsynced.
const SLOTS: usize = 1 << 18;

/// After this time, the kernel's writeback is assumed to have synced a change. It is ten times the default of
/// `vm.dirty_expire_centisecs`.
const WRITEBACK_DELAY_MAX_US: u64 = 300_000_000;

/// The number of low bits in a slot that hold the file's tag. The other bits hold the time in microseconds,
/// which wraps around.
const TAG_BITS: u32 = 24;

/// The tag that a slot gets when two different files hash to it. This tag matches every file.
const ALL_FILES: u64 = 1;

static TABLE: OnceLock<&[AtomicU64]> = OnceLock::new();

/// For each slot of [`TABLE`], the number of changes that have begun and not ended.
static IN_FLIGHT: OnceLock<&[AtomicU64]> = OnceLock::new();

/// The part of a file or directory that has changed.
#[derive(Clone, Copy)]
pub(super) enum Part {
    /// Its data or metadata.
    Inode,
    /// Its entry in its directory.
    Entry,
    /// Only its times, through a change that no response acknowledges.
    Times,
    /// Not a change, but a mark of [`super::lookups`]. No sync clears it.
    Name,
    /// Not a change, but a mark of [`super::evictions`]. No sync clears it.
    FutureTime,
}

/// A snapshot of a file's unsynced changes, taken before a sync.
#[derive(Clone, Copy)]
pub(super) struct Changes {
    slot: Option<&'static AtomicU64>,
    /// The value of `slot` at the time of the snapshot. `None` if several files had collided in the slot, if
    /// a change was in flight, or if there is no table.
    value: Option<u64>,
}

/// Creates the shared table of unsynced files. This must be called before the first fork. If the table cannot
/// be created, every file counts as unsynced.
pub(super) fn start() {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
    // SAFETY: the mapping is new, filled with zeros, and never unmapped.
    unsafe {
        let address = libc::mmap(ptr::null_mut(), 2 * SLOTS * size_of::<u64>(), access, flags, -1, 0);
        if address != libc::MAP_FAILED {
            let (table, in_flight) = std::slice::from_raw_parts(address.cast(), 2 * SLOTS).split_at(SLOTS);
            let _ = (TABLE.set(table), IN_FLIGHT.set(in_flight));
        }
    }
}

/// Records in the shared table that this part of the file has an unsynced change.
pub(super) fn note(file: FileId, part: Part) {
    let Some((slot, tag)) = slot_of(file, part) else { return };
    let _ = slot.try_update(Ordering::SeqCst, Ordering::SeqCst, |before| {
        let tag = if is_current(before) && tag_in(before) != tag { ALL_FILES } else { tag };
        // If the slot already holds the current time, store a time one microsecond later. Every change of the
        // file must alter the slot's value, because that is how `are_synced` notices that the file has
        // changed during a sync.
        let time = now_us() + u64::from(before >> TAG_BITS == (now_us() << TAG_BITS) >> TAG_BITS);
        Some(time << TAG_BITS | tag)
    });
}

/// Like [`note`], for a change that lasts until [`end`] is called.
pub(super) fn begin(file: FileId, part: Part) {
    in_flight(file, part).into_iter().for_each(|count| _ = count.fetch_add(1, Ordering::SeqCst));
    note(file, part);
}

/// Notes the end of a change that [`begin`] has noted.
pub(super) fn end(file: FileId, part: Part) {
    note(file, part);
    in_flight(file, part).into_iter().for_each(|count| _ = count.fetch_sub(1, Ordering::SeqCst));
}

fn in_flight(file: FileId, part: Part) -> Option<&'static AtomicU64> {
    IN_FLIGHT.get()?.get(place_of(file, part).0)
}

fn is_in_flight(file: FileId, part: Part) -> bool {
    in_flight(file, part).is_some_and(|count| count.load(Ordering::SeqCst) > 0)
}

/// Returns a snapshot of the changes to this `part` of `file` that may still be unsynced. Returns `None` if
/// there are no such changes.
pub(super) fn changes(file: FileId, part: Part) -> Option<Changes> {
    let Some((slot, tag)) = slot_of(file, part) else { return Some(Changes { slot: None, value: None }) };
    let value = slot.load(Ordering::SeqCst);
    let is_own = tag_in(value) == tag;
    (is_current(value) && (is_own || tag_in(value) == ALL_FILES))
        .then(|| Changes { slot: Some(slot), value: (is_own && !is_in_flight(file, part)).then_some(value) })
}

/// Whether a client may have made a change to `file` that is not synced.
pub(super) fn has_client_changes(file: FileId) -> bool {
    entries(file).iter().any(Option::is_some)
}

/// For the parts that clients change, a value that differs after each change, and all the time during one. It
/// is `None` if the part is synced.
pub(super) fn entries(file: FileId) -> [Option<u64>; 2] {
    [Part::Inode, Part::Entry].map(|part| match changes(file, part)?.slot {
        Some(slot) if !is_in_flight(file, part) => Some(slot.load(Ordering::SeqCst)),
        _ => Some(now_ns()),
    })
}

impl Changes {
    /// Marks the changes in this snapshot as synced, by clearing the file's slot in the shared table. If the
    /// file has changed again since the snapshot, the slot is kept, and the file still counts as unsynced.
    pub(super) fn are_synced(self) {
        if let Some((slot, value)) = self.slot.zip(self.value) {
            let _ = slot.compare_exchange(value, 0, Ordering::SeqCst, Ordering::SeqCst);
        }
    }
}

fn slot_of(file: FileId, part: Part) -> Option<(&'static AtomicU64, u64)> {
    let (index, tag) = place_of(file, part);
    Some((TABLE.get()?.get(index)?, tag))
}

/// The index of a part in the tables, and its tag.
fn place_of(file: FileId, part: Part) -> (usize, u64) {
    let hash = key_hash(&FileId { extension: file.extension ^ part as u64, ..file }.key());
    let tag = tag_in(hash >> (u64::BITS - TAG_BITS)).max(ALL_FILES + 1);
    ((hash ^ (hash >> 32)) as usize % SLOTS, tag)
}

fn tag_in(value: u64) -> u64 {
    value & ((1 << TAG_BITS) - 1)
}

fn now_us() -> u64 {
    now_ns() / 1000
}

/// The time since a slot was written. It allows for `note` storing a time one microsecond in the future.
fn age_us(value: u64, now_us: u64) -> u64 {
    ((now_us + 1) << TAG_BITS).wrapping_sub(value - tag_in(value)) >> TAG_BITS
}

/// Whether a slot is in use and has not expired.
fn is_current(value: u64) -> bool {
    value != 0 && age_us(value, now_us()) < WRITEBACK_DELAY_MAX_US
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(inode: u64) -> FileId {
        FileId { device: 1, inode, extension: 0 }
    }

    #[test]
    fn a_file_is_listed_from_a_change_until_a_sync_that_began_after_it() {
        start();
        let is_listed = |inode| changes(file(inode), Part::Inode).is_some();
        assert!(!is_listed(1));
        note(file(1), Part::Inode);
        assert!(is_listed(1) && !is_listed(2) && changes(file(1), Part::Entry).is_none());

        let before = entries(file(1));
        note(file(1), Part::Inode);
        assert_ne!(entries(file(1)), before);

        let synced = changes(file(1), Part::Inode).expect("listed");
        note(file(1), Part::Inode);
        synced.are_synced();
        changes(file(1), Part::Inode).expect("changed during the sync").are_synced();
        assert!(!is_listed(1));

        let slot = |inode| slot_of(file(inode), Part::Inode).map(|(slot, _)| slot.as_ptr());
        let other = (2..).find(|inode| slot(*inode) == slot(1)).expect("there are more files than slots");
        note(file(1), Part::Inode);
        note(file(other), Part::Inode);
        changes(file(other), Part::Inode).expect("listed").are_synced();
        assert!(is_listed(1), "the sync of another file with the same slot");
    }
}
