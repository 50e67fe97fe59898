//! Byte-range locks: which of them exclude each other (MS-FSA 2.1.4.10).

/// A granted byte-range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteRangeLock {
    /// The first byte, counted from the start of the file.
    pub offset: u64,
    /// The length in bytes; may be 0.
    pub length: u64,
    /// Whether the lock is exclusive. Otherwise it is shared.
    pub exclusive: bool,
}

impl ByteRangeLock {
    /// Whether this lock conflicts with a wanted one (MS-FSA 2.1.4.10). A shared lock may overlap other
    /// shared locks, and an exclusive lock of the same open.
    #[must_use]
    pub fn conflicts_with_lock(self, wanted: Self, is_own: bool) -> bool {
        let may_overlap = !wanted.exclusive && (is_own || !self.exclusive);
        !may_overlap && overlap(self, wanted)
    }
}

/// Whether two ranges overlap (MS-FSA 2.1.4.10). A range of length 0 lies between two bytes. It overlaps only
/// a range that contains both of these bytes.
fn overlap(one: ByteRangeLock, other: ByteRangeLock) -> bool {
    let end = |range: ByteRangeLock| u128::from(range.offset) + u128::from(range.length);
    u128::from(one.offset) < end(other) && u128::from(other.offset) < end(one)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: u64 = u64::MAX;
    const SHARED: bool = false;
    const EXCLUSIVE: bool = true;

    fn range(offset: u64, length: u64, exclusive: bool) -> ByteRangeLock {
        ByteRangeLock { offset, length, exclusive }
    }

    /// Includes the ranges of smbtorture's lock.zerobytelength, lock.lock and lock.overlap.
    #[test]
    fn ranges_overlap_where_they_have_a_byte_in_common() {
        for (one, other, expected) in [
            ((10, 10), (0, 10), false),
            ((10, 10), (0, 11), true),
            ((10, 10), (12, 2), true),
            ((10, 10), (5, 30), true),
            ((10, 10), (10, 10), true),
            ((10, 10), (19, 1), true),
            ((10, 10), (20, 1), false),
            ((0, MAX), (MAX - 1, 1), true),
            ((0, MAX), (MAX, 1), false),
            ((MAX, 1), (MAX, 1), true),
            ((MAX, 1), (1, MAX), true),
            // Ranges of length 0 lie between two bytes.
            ((10, 0), (10, 0), false),
            ((10, 0), (9, 1), false),
            ((10, 0), (10, 1), false),
            ((10, 0), (11, 1), false),
            ((10, 0), (9, 2), true),
            ((10, 0), (10, 2), false),
            ((10, 0), (9, 3), true),
            ((0, 0), (0, 0), false),
            ((0, 0), (0, 1), false),
            ((0, 0), (0, MAX), false),
            ((MAX, 0), (MAX, 0), false),
            ((MAX, 0), (MAX, 1), false),
            ((MAX, 0), (MAX - 1, 2), true),
        ] {
            let (one, other) = (range(one.0, one.1, SHARED), range(other.0, other.1, SHARED));
            assert_eq!(overlap(one, other), expected, "{one:?} {other:?}");
            assert_eq!(overlap(other, one), expected, "{other:?} {one:?}");
        }
    }

    /// The table of MS-FSA 2.1.4.10, which smbtorture's lock.stacking and lock.contend test.
    #[test]
    fn overlapping_locks_conflict_unless_they_are_shared() {
        for (held, wanted, by_same_open, by_another) in [
            (SHARED, SHARED, false, false),
            (SHARED, EXCLUSIVE, true, true),
            (EXCLUSIVE, SHARED, false, true),
            (EXCLUSIVE, EXCLUSIVE, true, true),
        ] {
            let (held, wanted) = (range(0, 10, held), range(5, 10, wanted));
            assert_eq!(held.conflicts_with_lock(wanted, true), by_same_open, "{held:?} {wanted:?}");
            assert_eq!(held.conflicts_with_lock(wanted, false), by_another, "{held:?} {wanted:?}");
            let elsewhere = ByteRangeLock { offset: 10, ..wanted };
            assert!(
                !held.conflicts_with_lock(elsewhere, true) && !held.conflicts_with_lock(elsewhere, false)
            );
        }
    }
}
