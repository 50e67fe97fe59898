//! Checks that a file has not been changed in a way that the client of a durable open does not know about.
//! This is the second defence against stale client caches. The first is that the cluster durably records when
//! a client loses its right to cache a file.
//!
//! The check relies on the change time (`st_ctim`). The file system sets that time at every change, and no
//! program can set it. A file at rest must be as it was last reported. A file that was being changed must
//! be as a survivor has examined it. A change that may also be a late write of the dead process gives the
//! third answer, [`Comparison::Unknown`]. So does a change of the access time: a backup program makes such a
//! change, but so does a program that rewrites the file and then restores its write time.

use shim_protocol::{FileStamp, FileState, Refusal};

/// The longest tick of the kernel's clock. When a program sets a file's access time to the present, the
/// change time is updated too, and the two times differ by at most this much.
const CLOCK_TICK_MAX_NS: u64 = 10_000_000;

/// On CephFS, the longest expected delay from the moment a write sets the file's change time until its data
/// reach the storage daemons (OSDs).
const WRITE_BACK_MAX_NS: i64 = 2_000_000_000;

/// The latest change time that the eviction of its CephFS client can give a file that was `seen` just now,
/// and that no later write on any node can have. `own_ns` is the time of day of this node, and `slowest_ns`
/// the earliest one of any node. This node's own clock counts only for its own last write.
#[must_use]
pub fn unchanged_until_ns(seen: FileStamp, own_ns: i64, slowest_ns: i64) -> i64 {
    seen.change_time_ns.saturating_add(WRITE_BACK_MAX_NS).max(slowest_ns).min(own_ns)
}

/// The answer of a comparison that is no refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The client knows the file as it is.
    Unchanged,
    /// Another program may have changed the file. The handle may come back, but its client must not keep its
    /// cache, and the file must not be deleted for it.
    Unknown,
}

/// The current metadata of a file. Times are in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default)]
pub struct Found {
    /// The size, write time and change time.
    pub stamp: FileStamp,
    /// `st_atim`.
    pub access_time_ns: i64,
    /// The birth time, or 0 if the storage does not tell it.
    pub born_ns: i64,
}

impl Found {
    /// Whether the file's write time differs from `synced` only because the storage itself changed it. After
    /// evicting a client, the CephFS metadata server raises the write time to the time of the last write, but
    /// leaves the change time alone. A real write looks different: it either advances the change time or,
    /// within the same clock tick, makes the two times equal.
    #[must_use]
    pub fn has_lost_write_time(&self, synced: FileStamp) -> bool {
        let FileStamp { size, write_time_ns, change_time_ns } = self.stamp;
        (size, change_time_ns) == (synced.size, synced.change_time_ns)
            && write_time_ns > synced.write_time_ns
            && write_time_ns != change_time_ns
            && write_time_ns <= change_time_ns.saturating_add(WRITE_BACK_MAX_NS)
    }

    /// Checks that the file matches `known`, the state that the cluster has recorded.
    ///
    /// # Errors
    ///
    /// Fails if this is another file with the same inode number, or if the file was at rest and has changed
    /// in more than its access time.
    pub fn compare(&self, known: &FileState) -> Result<Comparison, Refusal> {
        if self.born_ns != known.born_ns && self.born_ns != 0 && known.born_ns != 0 {
            return Err(Refusal::FileChanged);
        }
        let matches = match known.examined {
            // The cluster is in doubt unless a living process is making the changes.
            None if known.is_changing => Ok(Comparison::Unchanged),
            examined => self.matches(examined.unwrap_or(known.synced), known.unchanged_until_ns),
        };
        match matches {
            Ok(_) if known.is_in_doubt => Ok(Comparison::Unknown),
            Err(_) if known.is_changing => Ok(Comparison::Unknown),
            // An examination can see a write that was never synced, and so never acknowledged.
            Err(Refusal::FileRolledBack) if self.stamp.change_time_ns >= known.synced.change_time_ns => {
                Ok(Comparison::Unknown)
            }
            answer => answer,
        }
    }

    fn matches(&self, synced: FileStamp, unchanged_until_ns: i64) -> Result<Comparison, Refusal> {
        let found = self.stamp;
        if found == synced || self.has_lost_write_time(synced) {
            return Ok(Comparison::Unchanged);
        }
        if found.change_time_ns < synced.change_time_ns {
            return Err(Refusal::FileRolledBack);
        }
        let is_raised_by_eviction = found.change_time_ns <= unchanged_until_ns;
        let was_only_accessed = self.access_time_ns.abs_diff(found.change_time_ns) <= CLOCK_TICK_MAX_NS
            && found.write_time_ns == synced.write_time_ns;
        match found.size == synced.size {
            true if is_raised_by_eviction => Ok(Comparison::Unchanged),
            true if was_only_accessed => Ok(Comparison::Unknown),
            _ => Err(Refusal::FileChanged),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;
    const UNCHANGED: Result<Comparison, Refusal> = Ok(Comparison::Unchanged);

    fn stamp(size: u64, written: i64, changed: i64) -> FileStamp {
        FileStamp { size, write_time_ns: written * SECOND, change_time_ns: changed * SECOND }
    }

    #[test]
    fn a_set_access_time_may_differ_from_the_change_time_by_one_clock_tick() {
        let known = FileState { synced: stamp(7, 1, 2), ..FileState::default() };
        for (later_ns, expected) in
            [(5_000_000, Ok(Comparison::Unknown)), (20_000_000, Err(Refusal::FileChanged))]
        {
            let found = Found { stamp: stamp(7, 1, 9), access_time_ns: 9 * SECOND + later_ns, born_ns: 0 };
            assert_eq!(found.compare(&known), expected);
        }
    }

    #[test]
    fn a_file_at_rest_is_accepted_only_in_a_state_that_its_client_knows_of() {
        let changed = Err(Refusal::FileChanged);
        for (case, unchanged_until, (size, written, change), accessed, expected) in [
            ("the same", 0, (7, 10, 20), 1, UNCHANGED),
            ("read", 0, (7, 10, 20), 40, UNCHANGED),
            ("access time set, perhaps after a write", 0, (7, 10, 40), 40, Ok(Comparison::Unknown)),
            ("written", 0, (7, 40, 40), 1, changed),
            ("written and read", 0, (7, 40, 40), 40, changed),
            ("written, with the write time set back", 0, (7, 10, 40), 1, changed),
            ("grown within one tick of the clock", 0, (8, 10, 20), 1, changed),
            ("written within one tick of the clock", 0, (7, 20, 20), 1, changed),
            ("write time raised by the storage", 0, (7, 19, 20), 1, UNCHANGED),
            ("raised for a later write", 0, (7, 23, 20), 1, changed),
            ("older", 0, (7, 10, 19), 1, Err(Refusal::FileRolledBack)),
            ("both times raised by an eviction", 30, (7, 29, 29), 1, UNCHANGED),
            ("grown before it was last seen", 30, (9, 29, 29), 1, changed),
            ("written after it was last seen", 30, (7, 31, 31), 1, changed),
        ] {
            let unchanged_until_ns = unchanged_until * SECOND;
            let known = FileState { synced: stamp(7, 10, 20), unchanged_until_ns, ..FileState::default() };
            let found =
                Found { stamp: stamp(size, written, change), access_time_ns: accessed * SECOND, born_ns: 0 };
            assert_eq!(found.compare(&known), expected, "{case}");
            assert_eq!(found.compare(&FileState { is_changing: true, ..known }), UNCHANGED, "{case}");
        }
    }

    #[test]
    fn a_file_that_was_being_changed_is_compared_with_its_examination() {
        let (unknown, changed) = (Ok(Comparison::Unknown), Err(Refusal::FileChanged));
        let at_rest =
            FileState { synced: stamp(7, 10, 10), examined: Some(stamp(8, 20, 20)), ..FileState::default() };
        let before_fence = FileState { is_changing: true, ..at_rest };
        let in_doubt = FileState { is_in_doubt: true, ..at_rest };
        for (case, known, time, expected) in [
            ("as examined", at_rest, 20, UNCHANGED),
            ("written after the fence", at_rest, 30, changed),
            ("without its last write", at_rest, 15, unknown),
            ("older than its report", at_rest, 5, Err(Refusal::FileRolledBack)),
            ("as examined before the fence", before_fence, 20, UNCHANGED),
            ("written, perhaps before the fence", before_fence, 30, unknown),
            ("written before the fence", in_doubt, 20, unknown),
            ("written before and after the fence", in_doubt, 30, changed),
            ("never examined", FileState { examined: None, is_changing: true, ..in_doubt }, 30, unknown),
        ] {
            let found = Found { stamp: stamp(8, time, time), ..Found::default() };
            assert_eq!(found.compare(&known), expected, "{case}");
        }
    }

    #[test]
    fn a_clock_that_is_ahead_vouches_only_for_the_last_write() {
        for (changed, own, slowest, expected) in
            [(20, 90, 90, 90), (20, 390, 90, 90), (380, 390, 90, 382), (389, 390, 90, 390), (20, 90, 390, 90)]
        {
            let until_ns = unchanged_until_ns(stamp(7, changed, changed), own * SECOND, slowest * SECOND);
            assert_eq!(until_ns, expected * SECOND);
        }
    }

    #[test]
    fn another_file_with_the_same_inode_is_refused_even_if_the_first_was_being_changed() {
        let known = FileState { is_changing: true, born_ns: 5, ..FileState::default() };
        for (born_ns, expected) in [(5, UNCHANGED), (0, UNCHANGED), (6, Err(Refusal::FileChanged))] {
            assert_eq!(Found { born_ns, ..Found::default() }.compare(&known), expected);
        }
    }
}
