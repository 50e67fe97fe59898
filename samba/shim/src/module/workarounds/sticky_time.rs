//! Restores a file's *sticky* write time after an interrupted write. A write time is sticky if a client has
//! set it explicitly.
//!
//! Since 4.23, Samba keeps a sticky write time only in the file itself. Each write replaces that time, and
//! Samba then sets the sticky time again. If the node dies or the connection ends between those two steps,
//! the file keeps the time of the write. So the shim reports the sticky time to the cluster before such a
//! write, and restores it afterwards.
//!
//! As a limitation, the restored time can overwrite a time that was set through another handle in the last
//! second before a failover.

use shim_core::{Event, HandleId, Operation, StickyTime};

use crate::abi::kept::Scope;
use crate::abi::smbd::{FileTimes, Flag, Fsp, TIME_OMITTED};
use crate::abi::syslog::Problem;
use crate::abi::{release, vfs};
use crate::module::data::changing::Changing;
use crate::module::data::{driver, requests, stamp};
use crate::module::internal;

pub(crate) const NS_PER_S: i64 = 1_000_000_000;

/// For a handle with a sticky write time, returns the file's write time and whether the file's last change
/// was a write. Returns `None` for other handles, and before Samba 4.23.
fn write_time(fsp: Fsp) -> Option<(i64, bool)> {
    let is_sticky = !release::current().layout.delays_write_time && fsp.has(Flag::WriteTimeForced);
    let stamp = is_sticky.then(|| stamp::of(fsp)).flatten()?.stamp;
    Some((stamp.write_time_ns, stamp.write_time_ns == stamp.change_time_ns))
}

/// Reports the handle's sticky write time to the cluster before a write replaces it, unless the cluster
/// already knows that time.
pub(crate) fn before_write(fsp: Fsp) {
    if !release::current().layout.delays_write_time {
        let sticky_time_ns = write_time(fsp).map(|(time_ns, _)| time_ns);
        driver::run(Event::WritesOver { file: fsp.file_id(), sticky_time_ns });
    }
}

/// Reads the write time of a handle through which a client has set it.
pub(crate) fn of(handle: HandleId) -> Option<StickyTime> {
    let scope = Scope::new();
    let fsp = Fsp::of(handle, &scope)?;
    let (time_ns, is_of_write) = write_time(fsp).unzip();
    Some(StickyTime {
        handle,
        time_ns,
        is_of_write: is_of_write == Some(true),
        may_be_lost: fsp.may_be_on_cephfs(),
    })
}

/// Sets the file's write time back to `reported_ns` if that time has since been replaced. There are two such
/// cases: a write through a handle with a sticky write time has replaced it, or the storage itself has
/// replaced it. The caller indicates the second case with `by_storage`.
pub(crate) fn restore(fsp: Fsp, reported_ns: i64, by_storage: bool) {
    if !by_storage
        && !write_time(fsp).is_some_and(|(time_ns, is_of_write)| is_of_write && time_ns != reported_ns)
    {
        return;
    }
    let mtime = libc::timespec {
        tv_sec: reported_ns.div_euclid(NS_PER_S),
        tv_nsec: reported_ns.rem_euclid(NS_PER_S),
    };
    let omitted = libc::timespec { tv_sec: 0, tv_nsec: TIME_OMITTED };
    let times = FileTimes { mtime, atime: fsp.name().stat().atime, ctime: omitted, create_time: omitted };
    // Clear the cached time first, because Samba skips the call if the new time equals the cached time.
    let cached = fsp.name().stat().mtime;
    fsp.name().set_write_time(omitted);
    let changing =
        Changing::begin(fsp.conn(), fsp.file_id(), None, Operation::SetMetadata, requests::current());
    // SAFETY: the file is open. Samba writes to `times` only if `mtime` or `atime` is omitted.
    let set = || unsafe { vfs::smb_vfs_call_fntimes(fsp.conn().top().next(), fsp, &times) == 0 };
    // Retry as root, because `dos filetimes` lets a client set the time of a file that it does not own.
    let is_set = set() || internal::as_root(set);
    changing.end();
    fsp.name().set_write_time(if is_set { mtime } else { cached });
    if !is_set {
        Problem::WriteTimeLost.log_once();
    }
}
