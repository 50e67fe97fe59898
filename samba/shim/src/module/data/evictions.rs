//! Keeps a reclaim from being refused because CephFS has evicted the client of the dead node.
//!
//! When the CephFS metadata server (MDS) evicts a client, it updates the timestamps of each file that was
//! open for writing. It sets them to the latest modification time of the file's RADOS objects. That looks
//! exactly as if another program had written to the file. The time can be later than the reported one for two
//! reasons:
//!
//! - The MDS writes the file's path to the first object when it trims its journal. So the owner of a file at
//!   rest confirms from time to time that it is unchanged. A reclaim accepts a change time up to the last
//!   confirmation, if the size is the same. A file's times come from the machine that writes it, so the
//!   confirmation has the time of the slowest clock among the nodes.
//! - A node whose clock is ahead has written an object. Such a file never counts as at rest.
//!
//! This is the only place where a file's time is compared with the time of day. It does not affect a file
//! that is being changed.

use shim_core::Part;
use shim_protocol::{FileStamp, PageReader, time_of_day_ns};

use super::view::unsynced;
use crate::abi::smbd::{Flag, Fsp};
use crate::self_fence;

/// How far the clocks of two machines may differ without an effect on these rules.
const MARGIN_NS: i64 = 250_000_000;

/// Whether an eviction can change the times of the handle's file.
pub(crate) fn concern(fsp: Fsp) -> bool {
    fsp.has(Flag::CanWrite) && self_fence::page().is_some_and(|page| page.storage().has_sessions)
}

/// Returns [`shim_protocol::FileState::unchanged_until_ns`] for a file that `read` finds with a stamp.
pub(crate) fn confirm(
    is_concerned: bool,
    read: impl FnOnce() -> Option<FileStamp>,
) -> Option<(FileStamp, i64)> {
    let (own_ns, slowest_ns) = (time_of_day_ns(), self_fence::page().map(PageReader::slowest_time_of_day_ns));
    let stamp = read()?;
    let until_ns = |slowest_ns| shim_core::unchanged_until_ns(stamp, own_ns, slowest_ns) - MARGIN_NS;
    Some((stamp, slowest_ns.filter(|_| is_concerned).map_or(0, until_ns)))
}

/// Notes the change time that a file had when it was opened. Our own change will hide a time in the future,
/// until an eviction brings it back.
pub(crate) fn note_change_time(fsp: Fsp, change_time_ns: i64) {
    if change_time_ns > time_of_day_ns().saturating_add(MARGIN_NS) && fsp.may_be_on_cephfs() {
        unsynced().note(fsp.file_id(), Part::FutureTime);
    }
}

/// Whether an eviction may give the handle's file a time in the future.
pub(crate) fn may_bring_future_time(fsp: Fsp) -> bool {
    unsynced().changes(fsp.file_id(), Part::FutureTime).is_some() && fsp.may_be_on_cephfs()
}
