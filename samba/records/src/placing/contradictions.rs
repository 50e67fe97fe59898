//! Checks whether an orphan conflicts with opens or locks that smbd granted while the orphan was missing from
//! Samba's databases. Such a conflict is called a contradiction.
//!
//! While an orphan is in Samba's records, smbd takes it into account when it applies the protocol's rules to
//! other opens of the file. But with CTDB, the records that were last used on a node are lost when that node
//! dies. Another client may then open the file before the file's orphans are placed again. If the new open
//! contradicts an orphan, the orphan is closed. The new open is kept, because smbd has already granted it.
//!
//! # What must stay true
//!
//! - In case of doubt, report a contradiction. Closing an orphan needlessly costs its client a handle.
//!   Placing an orphan wrongly costs another client its data.
//! - Opens that were in the records at the same time never contradict each other. This ensures that placing
//!   one orphan of a file does not prevent placing the others.
//!
//! # What cannot be known
//!
//! An open that has access only to attributes never contradicts an orphan. Its CREATE may have overwritten
//! the file, but the records do not show that.

use std::cell::LazyCell;
use std::collections::HashMap;

use statedb::state::share_mode;
use statedb::{AccessMask, ByteRangeLock, ClientGuid, LeaseKey, LeaseState};

use super::Traces;
use crate::image::OpenImage;
use crate::records::{BrlockEntry, LockingRecord, ServerId, ShareModeData, ShareModeEntry};

/// Whether another open in the share modes of the file contradicts an orphan. Two opens contradict each other
/// if their share modes conflict, or if one would have broken the other's caching.
///
/// Returns false if `record` still contains the orphan's own entry, either marked as disconnected or left by
/// the orphan's dead process. smbd would have removed that entry if it had granted a conflicting open. It is
/// therefore safe to call this function before an orphan is placed, even if some of the orphan's records
/// already exist. It is also safe to call it on a value that is about to be stored.
///
/// Entries of dead processes are ignored. `lease_state` returns the state of another entry's lease. If it
/// returns `None`, the lease is assumed to allow all caching.
#[must_use]
pub fn has_contradicting_open(
    record: &LockingRecord,
    image: &OpenImage,
    traces: Traces,
    is_alive: impl Fn(ServerId) -> bool,
    lease_state: impl Fn(ClientGuid, LeaseKey) -> Option<LeaseState>,
) -> bool {
    let Some(share_modes) = record.share_modes() else {
        return false;
    };
    if share_modes.entries.iter().any(|entry| traces.has_entry(entry)) {
        return false;
    }
    // A durable open needs handle caching, and setting delete-on-close would have broken that caching. So it
    // is a conflict if delete-on-close was set while the orphan was missing from the records. Count only the
    // delete-on-close marks for the orphan's own file name, because a CTDB recovery may bring back the marks
    // of a deleted file with the same inode.
    let own_marks = |data: &ShareModeData| {
        let marks = data.delete_tokens.marks.iter();
        marks.filter(|mark| mark.name_hash == image.entry().name_hash).count()
    };
    let was_marked = share_modes.data.as_ref().map_or(0, own_marks) > own_marks(image.data());

    let orphan = Caching { entry: image.entry(), state: image.caching() };
    was_marked
        || share_modes.entries.iter().any(|entry| {
            let is_disconnected = entry.server_id == ServerId::DISCONNECTED;
            if !is_disconnected && !is_alive(entry.server_id) {
                return false;
            }
            let state = entry.lease().map(|(client, key)| lease_state(client, key).unwrap_or(ALL_CACHING));
            contradicts(&orphan, &Caching::of(entry, state), is_disconnected)
        })
}

/// The state that is assumed for an unknown lease.
const ALL_CACHING: LeaseState = LeaseState(LeaseState::READ | LeaseState::HANDLE | LeaseState::WRITE);

/// An open of a file, and what its client may cache.
struct Caching<'a> {
    entry: &'a ShareModeEntry,
    state: LeaseState,
}

impl<'a> Caching<'a> {
    /// Combines an entry with the state of its lease, if it has a lease.
    fn of(entry: &'a ShareModeEntry, lease: Option<LeaseState>) -> Self {
        let state = match entry.op_type {
            ShareModeEntry::NO_OPLOCK => LeaseState::NONE,
            ShareModeEntry::LEVEL_II_OPLOCK => LeaseState(LeaseState::READ),
            ShareModeEntry::LEASE_OPLOCK => lease.unwrap_or(ALL_CACHING),
            _ => ALL_CACHING,
        };
        Self { entry, state }
    }

    fn may(&self, access: u32) -> bool {
        self.entry.access_mask.0 & access != 0
    }

    /// Whether the client may cache data of the file. Handle caching alone does not allow that.
    fn has_data(&self) -> bool {
        self.state.has_read_caching() || self.state.has_write_caching()
    }

    /// Whether creating this open would break the oplock or lease of `other`. An open that asks for
    /// `READ_CONTROL`, the right to read the security descriptor, breaks an oplock. That right alone does not
    /// break a lease (MS-FSA 2.1.4.12).
    fn breaks_caching_of(&self, other: &Self) -> bool {
        let harmless = if other.entry.lease().is_some() { AccessMask::READ_CONTROL } else { 0 };
        !AccessMask(self.entry.access_mask.0 & !harmless).is_stat_only()
    }

    /// Whether this open's client may be caching writes that `other` ought to see. This is false if either
    /// open has access only to attributes, because such an open neither reads nor caches file data.
    fn hides_writes_from(&self, other: &Self) -> bool {
        self.state.has_write_caching() && other.breaks_caching_of(self) && self.breaks_caching_of(other)
    }
}

fn contradicts(orphan: &Caching<'_>, other: &Caching<'_>, other_is_disconnected: bool) -> bool {
    let share_mode = |open: &Caching<'_>| (open.entry.access_mask, open.entry.share_access);
    if share_mode::excludes(share_mode(orphan), share_mode(other)) {
        return true;
    }
    if orphan.entry.lease().is_some() && orphan.entry.lease() == other.entry.lease() {
        return false;
    }
    // If `other` is connected and has write access, it may have written to the file and made the orphan's
    // cache stale. If `other` is disconnected, it cannot have written unnoticed: either it existed before the
    // orphan's records were lost, or it was checked for conflicts when it was created.
    let may_have_written =
        !other_is_disconnected && other.may(AccessMask::WRITE_DATA | AccessMask::APPEND_DATA);
    orphan.hides_writes_from(other)
        || other.hides_writes_from(orphan)
        || (may_have_written && orphan.has_data())
}

/// Whether any of `locks` contradicts the orphan `image`. Another open may have taken such a byte-range lock
/// while the orphan was missing from the records. A lock contradicts the orphan if it conflicts with one of
/// the orphan's own locks. It also does so if taking it would have broken the orphan's caching, because that
/// break would have closed the orphan (MS-SMB2 3.3.4.7). `record` holds the share modes of the file.
#[must_use]
pub fn has_contradicting_lock(
    locks: &[BrlockEntry],
    record: &LockingRecord,
    image: &OpenImage,
    is_alive: impl Fn(ServerId) -> bool,
) -> bool {
    let caches_data = Caching { entry: image.entry(), state: image.caching() }.has_data();
    let own = image.byte_range_locks();
    let all = Ranges::of(own.iter());
    let exclusive = Ranges::of(own.iter().filter(|lock| lock.exclusive));
    let under_lease = LazyCell::new(|| holders_under_lease_of(record, image));
    let of_one_open =
        locks.chunk_by(|one, next| (one.server_id, one.smblctx) == (next.server_id, next.smblctx));
    let mut others = of_one_open.filter(|locks| {
        let is_there = locks[0].server_id == ServerId::DISCONNECTED || is_alive(locks[0].server_id);
        is_there && locks[0].smblctx != image.durable_file_id().0
    });
    others.any(|locks| {
        locks.iter().any(|lock| if lock.exclusive { &all } else { &exclusive }.overlap(lock.range()))
            || (caches_data && under_lease.get(&holder(locks[0].server_id, locks[0].smblctx)) != Some(&true))
    })
}

/// Returns a key for matching a byte-range lock to the share-mode entries that may own it. A disconnected
/// open is matched by its id, but a connected open can be matched only by its process.
fn holder(process: ServerId, open: u64) -> (ServerId, Option<u64>) {
    (process, (process == ServerId::DISCONNECTED).then_some(open))
}

/// Groups the share-mode entries in `record` by the key that [`holder`] returns. The result maps each key to
/// true if all opens in that group use the same lease as the orphan `image`.
fn holders_under_lease_of(
    record: &LockingRecord,
    image: &OpenImage,
) -> HashMap<(ServerId, Option<u64>), bool> {
    let lease = image.entry().lease();
    let mut holders = HashMap::new();
    for entry in record.entries() {
        *holders.entry(holder(entry.server_id, entry.share_file_id)).or_insert(true) &=
            lease.is_some() && entry.lease() == lease;
    }
    holders
}

/// Byte ranges with an overlap test in logarithmic time. The test must be fast, because one user can put tens
/// of thousands of locks on a file, and all clients wait while that file's orphans are placed.
struct Ranges {
    /// One pair for each range, sorted by the start of the range. The first value is that start. The second
    /// value is the highest end of this range and of all ranges before it.
    sorted: Vec<(u128, u128)>,
}

impl Ranges {
    fn of<'a>(locks: impl Iterator<Item = &'a ByteRangeLock>) -> Self {
        let mut sorted: Vec<_> = locks.map(|lock| bounds(*lock)).collect();
        sorted.sort_unstable();
        for at in 1..sorted.len() {
            sorted[at].1 = sorted[at].1.max(sorted[at - 1].1);
        }
        Self { sorted }
    }

    /// Whether any range overlaps that of `lock` (MS-FSA 2.1.4.10).
    fn overlap(&self, lock: ByteRangeLock) -> bool {
        let (start, end) = bounds(lock);
        let earlier = &self.sorted[..self.sorted.partition_point(|(offset, _)| *offset < end)];
        earlier.last().is_some_and(|(_, largest_end)| start < *largest_end)
    }
}

fn bounds(lock: ByteRangeLock) -> (u128, u128) {
    (lock.offset.into(), u128::from(lock.offset) + u128::from(lock.length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorted_ranges_agree_with_a_comparison_of_all_pairs() {
        let numbers = [0, 1, 2, 3, u64::MAX - 1, u64::MAX];
        let lock = |offset| numbers.map(|length| ByteRangeLock { offset, length, exclusive: true });
        let locks = numbers.map(lock).concat();
        for held in locks.iter().flat_map(|one| locks.iter().map(|other| [*one, *other])) {
            let ranges = Ranges::of(held.iter());
            for wanted in &locks {
                // MS-FSA 2.1.4.10: a zero-length range overlaps another range only if it lies strictly inside
                // it.
                let (begin, end) = bounds(*wanted);
                let expected = held.map(bounds).iter().any(|held| held.0 < end && begin < held.1);
                assert_eq!(ranges.overlap(*wanted), expected, "{held:?} and {wanted:?}");
            }
        }
    }
}
