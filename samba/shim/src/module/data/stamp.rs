//! Reads the state of a file, which [`shim_core::Found::compare`] checks.

use shim_core::Found;
use shim_protocol::FileStamp;

use crate::abi::smbd::{Fsp, Stat};
use crate::abi::{errno, vfs};
use crate::module::shares::dead_mount;

pub(crate) fn nanoseconds(seconds: i64, nanoseconds: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds)
}

/// Reads the metadata of an open file through the modules of its share. Leaves out the birth time.
pub(crate) fn of(fsp: Fsp) -> Option<Found> {
    let mut stat = Stat::zeroed();
    // SAFETY: the file is open, and `stat` is writable.
    if unsafe { vfs::smb_vfs_call_fstat(fsp.conn().top().next(), fsp, &raw mut stat) } != 0 {
        dead_mount::hold_back(errno());
        return None;
    }
    let [access_time_ns, write_time_ns, change_time_ns] =
        [stat.atime, stat.mtime, stat.ctime].map(|time| nanoseconds(time.tv_sec, time.tv_nsec));
    // Prefer the change time from the kernel, because older Samba versions replace the seconds of the change
    // time with the seconds of the write time.
    let of_kernel = fsp.kernel_stat().map(|stat| nanoseconds(stat.st_ctime, stat.st_ctime_nsec));
    let change_time_ns = of_kernel.unwrap_or(change_time_ns);
    let stamp = FileStamp { size: stat.size.cast_unsigned(), write_time_ns, change_time_ns };
    Some(Found { stamp, access_time_ns, born_ns: 0 })
}

/// Like [`of`], with the birth time, for a file that another node may have changed.
pub(crate) fn on_storage(fsp: Fsp) -> Option<Found> {
    fsp.refresh_attributes();
    Some(Found { born_ns: fsp.birth_time_ns().unwrap_or(0), ..of(fsp)? })
}
