//! Tells a file that an interrupted CREATE has made from one that another program has made since.
//!
//! As in NFS's exclusive create, a new file gets a verifier in its access time. Here that is a hash of the
//! CreateGuid, in the digits below a millisecond. The node may die before it has stored the verifier. The
//! file is then known by the mode that Samba gives it by default.

use shim_protocol::page::key_hash;

use crate::abi::smbd::{FileTimes, Fsp, Stat, TIME_OMITTED};
use crate::abi::vfs;
use crate::module::workarounds::sticky_time::NS_PER_S;

const NS_PER_MS: i64 = 1_000_000;

fn verifier(create_guid: [u8; 16]) -> i64 {
    (key_hash(&create_guid) % NS_PER_MS.cast_unsigned()).cast_signed()
}

/// Stores the verifier in a file that has just been made. If that fails, a replay may be refused.
pub(crate) fn store(create_guid: [u8; 16], fsp: Fsp, stat: &Stat) {
    // Samba may take the oldest time for that of the creation, so this one lies in the next millisecond.
    let ns = (stat.mtime.tv_nsec / NS_PER_MS + 1) * NS_PER_MS + verifier(create_guid);
    let atime = libc::timespec { tv_sec: stat.mtime.tv_sec + ns / NS_PER_S, tv_nsec: ns % NS_PER_S };
    // The share's modules are avoided where possible, because they would audit this in the user's name.
    if let Some(descriptor) = fsp.kernel_descriptor_for(stat) {
        let times = [atime, libc::timespec { tv_sec: 0, tv_nsec: libc::UTIME_OMIT }];
        // SAFETY: the descriptor is open, and `times` has both entries.
        unsafe { libc::futimens(descriptor, times.as_ptr()) };
        return;
    }
    let omitted = libc::timespec { tv_sec: 0, tv_nsec: TIME_OMITTED };
    let times = FileTimes { mtime: stat.mtime, atime, ctime: omitted, create_time: omitted };
    // SAFETY: the file is open. Samba writes to `times` only if `mtime` or `atime` is omitted.
    unsafe { vfs::smb_vfs_call_fntimes(fsp.conn().top().next(), fsp, &times) };
}

/// Whether the CREATE has made this file, provided that no other SMB request has.
pub(crate) fn is_made_by(create_guid: [u8; 16], stat: &Stat) -> bool {
    // `map archive` lets only the owner execute a file that others may read. No usual umask does that.
    let has_archive_bit = stat.mode & 0o111 == 0o100 && stat.mode & 0o044 != 0;
    // A file that was moved here, or whose mode was set afterwards, has a later change time.
    let is_untouched = (stat.ctime.tv_sec, stat.ctime.tv_nsec) == (stat.mtime.tv_sec, stat.mtime.tv_nsec);
    (has_archive_bit && is_untouched) || stat.atime.tv_nsec % NS_PER_MS == verifier(create_guid)
}
