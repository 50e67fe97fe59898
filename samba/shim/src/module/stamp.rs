//! Checks that a file has not been changed in a way that the client of a durable open does not know about.
//! This is the second defence against stale client caches. The first is that the cluster durably records when
//! a client loses its right to cache a file.
//!
//! The check relies on the change time (`st_ctim`). The file system sets that time at every change, and no
//! program can set it. Every `smbd` process announces its changes to the cluster before it makes them, and
//! reports the file's state after it has synced them. So if neither an announcement nor the reported state
//! explains the file's change time, another program has changed the file, or the file has been rolled back.
//! The check does not depend on the gate that admits tree connects, on share names or on paths.
//!
//! The check has two limits. First, it misses a write if the file's size stays the same, and the writer both
//! restores the write time and reads the file within 10 ms. Second, when CephFS evicts a client, the file can
//! revert to a change time that was set by a node whose clock is ahead. The check then refuses a valid
//! reclaim.

use shim_protocol::{FileStamp, FileState, Refusal};

use super::dead_mount;
use crate::abi::smbd::{Fsp, Stat};
use crate::abi::{errno, vfs};

/// The longest tick of the kernel's clock. When a program sets a file's access time to the present, the
/// change time is updated too, and the two times differ by at most this much.
const CLOCK_TICK_MAX_NS: u64 = 10_000_000;

/// On CephFS, the longest expected delay from the moment a write sets the file's change time until its data
/// reach the storage daemons (OSDs).
const WRITE_BACK_MAX_NS: i64 = 2_000_000_000;

/// The current metadata of a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    pub(super) stamp: FileStamp,
    access_time_ns: i64,
}

pub(super) fn nanoseconds(seconds: i64, nanoseconds: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds)
}

/// Whether the node that announced the latest change has a slower clock than the file's previous writer. This
/// shows as an announcement that expires before the file's last synced change time.
pub(super) fn is_announced_behind(known: &FileState) -> bool {
    (1..known.synced.change_time_ns).contains(&known.changing_until_ns)
}

impl Found {
    /// Reads the metadata of an open file through the modules of its share.
    pub(super) fn of(fsp: Fsp) -> Option<Self> {
        let mut stat = Stat::zeroed();
        // SAFETY: the file is open, and `stat` is writable.
        if unsafe { vfs::smb_vfs_call_fstat(fsp.conn().top().next(), fsp, &raw mut stat) } != 0 {
            dead_mount::hold_back(errno());
            return None;
        }
        let [access_time_ns, write_time_ns, change_time_ns] =
            [stat.atime, stat.mtime, stat.ctime].map(|time| nanoseconds(time.tv_sec, time.tv_nsec));
        // Prefer the change time from the kernel, because older Samba versions replace the seconds of the
        // change time with the seconds of the write time.
        let of_kernel = fsp.kernel_stat().map(|stat| nanoseconds(stat.st_ctime, stat.st_ctime_nsec));
        let change_time_ns = of_kernel.unwrap_or(change_time_ns);
        Some(Self {
            stamp: FileStamp { size: stat.size.cast_unsigned(), write_time_ns, change_time_ns },
            access_time_ns,
        })
    }

    /// Like [`Self::of`], for a file that another node may have changed.
    pub(super) fn on_storage(fsp: Fsp) -> Option<Self> {
        fsp.refresh_attributes();
        Self::of(fsp)
    }

    /// Whether the file's write time differs from `synced` only because the storage itself changed it. After
    /// evicting a client, the CephFS metadata server raises the write time to the time of the last write, but
    /// leaves the change time alone. A real write looks different: it either advances the change time or,
    /// within the same clock tick, makes the two times equal.
    pub(super) fn has_lost_write_time(&self, synced: FileStamp) -> bool {
        let FileStamp { size, write_time_ns, change_time_ns } = self.stamp;
        (size, change_time_ns) == (synced.size, synced.change_time_ns)
            && write_time_ns > synced.write_time_ns
            && write_time_ns != change_time_ns
            && write_time_ns <= change_time_ns.saturating_add(WRITE_BACK_MAX_NS)
    }

    /// Checks that the file matches `known`, the state that the cluster has recorded. A difference is
    /// accepted only if it comes from a change that was announced to the cluster, or from an update of the
    /// access time.
    pub(super) fn compare(&self, known: &FileState) -> Result<(), Refusal> {
        let found = self.stamp;
        let synced = known.synced;
        let until_ns = known.changing_until_ns;
        let has_same_data = (found.size, found.write_time_ns) == (synced.size, synced.write_time_ns);
        // Allow for clock skew. After a node with a slow clock has changed the file, the file may still show
        // a change time from a node with a faster clock: GlusterFS never lowers a change time, and a CephFS
        // eviction can bring the higher time back. We attribute a time to the faster clock if it is closer to
        // the synced change time than to the announcement's expiry.
        let of_other_clock = until_ns.midpoint(synced.change_time_ns)..=synced.change_time_ns;
        let is_of_other_clock = of_other_clock.contains(&found.change_time_ns);
        if is_announced_behind(known) && (found.change_time_ns <= until_ns || is_of_other_clock) {
            return Ok(());
        }
        if found.change_time_ns < synced.change_time_ns {
            return Err(Refusal::FileRolledBack);
        }
        let is_announced = found.change_time_ns <= until_ns;
        let is_unchanged = found == synced || self.has_lost_write_time(synced);
        let was_only_accessed = self.access_time_ns.abs_diff(found.change_time_ns) <= CLOCK_TICK_MAX_NS
            && (has_same_data || (synced.change_time_ns..=until_ns).contains(&found.write_time_ns));
        if is_announced || is_unchanged || was_only_accessed { Ok(()) } else { Err(Refusal::FileChanged) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_access_time_may_differ_from_the_change_time_by_one_clock_tick() {
        let stamp = FileStamp { size: 7, write_time_ns: 1, change_time_ns: 2 };
        let known = FileState { synced: stamp, changing_until_ns: 0, is_dirty: false, root_device: 0 };
        let stamp = FileStamp { change_time_ns: 1_000_000_000, ..stamp };
        for (access_time_ns, expected) in
            [(1_005_000_000, Ok(())), (1_020_000_000, Err(Refusal::FileChanged))]
        {
            assert_eq!(Found { stamp, access_time_ns }.compare(&known), expected);
        }
    }

    #[test]
    fn a_file_is_accepted_only_in_a_state_that_its_client_knows_of() {
        const SECOND: i64 = 1_000_000_000;
        let stamp = |size, written: i64, changed: i64| FileStamp {
            size,
            write_time_ns: written * SECOND,
            change_time_ns: changed * SECOND,
        };
        let changed = Err(Refusal::FileChanged);
        let rolled_back = Err(Refusal::FileRolledBack);
        for (case, until, (size, written, change), accessed, expected) in [
            ("the same", 0, (7, 10, 20), 1, Ok(())),
            ("read", 0, (7, 10, 20), 40, Ok(())),
            ("access time set", 0, (7, 10, 40), 40, Ok(())),
            ("written", 0, (7, 40, 40), 1, changed),
            ("written and read", 0, (7, 40, 40), 40, changed),
            ("written, with the write time set back", 0, (7, 10, 40), 1, changed),
            ("grown within one tick of the clock", 0, (8, 10, 20), 1, changed),
            ("written within one tick of the clock", 0, (7, 20, 20), 1, changed),
            ("write time raised by the storage", 0, (7, 19, 20), 1, Ok(())),
            ("raised for a later write", 0, (7, 23, 20), 1, changed),
            ("older", 0, (7, 10, 19), 1, rolled_back),
            ("own writes", 30, (9, 29, 29), 1, Ok(())),
            ("own writes, and access time set", 30, (9, 29, 40), 40, Ok(())),
            ("written after the own writes", 30, (9, 31, 31), 31, changed),
            ("the same with the write time set back", 30, (9, 29, 31), 1, changed),
            ("older than the own writes", 30, (7, 10, 19), 1, rolled_back),
            ("own writes by a clock that is behind", 5, (9, 4, 4), 1, Ok(())),
            ("the same, and the storage keeps the later time", 5, (9, 10, 20), 1, Ok(())),
            ("the same, and an eviction brings back the last write's", 5, (7, 18, 18), 1, Ok(())),
            ("written afterwards by that clock", 5, (7, 6, 6), 1, rolled_back),
            ("or by the other one", 5, (9, 21, 21), 1, changed),
        ] {
            let known = FileState {
                synced: stamp(7, 10, 20),
                changing_until_ns: until * SECOND,
                ..FileState::default()
            };
            let found = Found { stamp: stamp(size, written, change), access_time_ns: accessed * SECOND };
            assert_eq!(found.compare(&known), expected, "{case}");
        }
    }
}
