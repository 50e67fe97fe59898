//! Keeps a sticky write time over an interrupted write.
//!
//! Since 4.23, Samba has a sticky write time only in the file, and sets it again after each write. If the
//! node dies or the connection ends in between, the file keeps the time of that write. So the time is
//! reported to the cluster before such a write, and restored afterwards.

use super::durability::{self, Change};
use super::files;
use super::stamp::Found;
use crate::abi::smbd::{FileTimes, Flag, Fsp, TIME_OMITTED};
use crate::abi::{version, vfs};

const NS_PER_S: i64 = 1_000_000_000;

/// The write time of a sticky handle's file, and whether a write was the file's last change.
fn write_time(fsp: Fsp) -> Option<(i64, bool)> {
    let is_sticky = !version::current().layout.delays_write_time && fsp.has(Flag::WriteTimeForced);
    let stamp = is_sticky.then(|| Found::of(fsp)).flatten()?.stamp;
    Some((stamp.write_time_ns, stamp.write_time_ns == stamp.change_time_ns))
}

/// Reports the time that Samba will set again after a write, unless the cluster knows it.
pub(super) fn before_write(fsp: Fsp) {
    let Some((time_ns, _)) = write_time(fsp) else { return };
    let is_new = files::with(fsp.file_id(), |known| {
        let is_at_rest = known.writing == 0 && known.waiting.is_empty() && !known.is_syncing;
        is_at_rest && known.write_time_ns.replace(time_ns) != Some(time_ns)
    });
    if is_new == Some(true) {
        durability::settle_now(fsp);
    }
}

/// A client may freeze the time of its last write. That must not look like an interrupted write.
pub(super) fn after_set_info(fsp: Fsp) {
    if let Some((_, true)) = write_time(fsp) {
        before_write(fsp);
    }
}

/// Sets the reported write time again, if a write has replaced it since.
pub(super) fn restore(fsp: Fsp, reported_ns: i64) {
    if !write_time(fsp).is_some_and(|(time_ns, is_of_write)| is_of_write && time_ns != reported_ns) {
        return;
    }
    let mtime = libc::timespec {
        tv_sec: reported_ns.div_euclid(NS_PER_S),
        tv_nsec: reported_ns.rem_euclid(NS_PER_S),
    };
    let omitted = libc::timespec { tv_sec: 0, tv_nsec: TIME_OMITTED };
    let times = FileTimes { mtime, atime: fsp.name().stat().atime, ctime: omitted, create_time: omitted };
    // Samba skips a time that equals the cached one.
    fsp.name().set_write_time(omitted);
    durability::before_change(fsp.file_id(), Change::Metadata);
    // SAFETY: the file is open. Samba writes to `times` only if `mtime` or `atime` is omitted.
    unsafe { vfs::smb_vfs_call_fntimes(fsp.conn().top().next(), fsp, &times) };
    durability::after_change(fsp.file_id(), Change::Metadata);
    fsp.name().set_write_time(mtime);
}
