//! Periodically tells the cluster that a file on CephFS is still unchanged, so that an eviction does not make
//! its reclaim fail.
//!
//! When the MDS evicts a client, it sets the times of each file that was open for writing to the latest
//! modification time of the file's RADOS objects. That time is often later than the last real change, because
//! the MDS writes a file's path into its first object when it trims its journal. The result looks exactly
//! like a write by another program.
//!
//! However, once the shim has seen the file unchanged at some moment, it knows that no other program wrote to
//! it earlier. It reports that moment as the expiry of an announcement, so that a reclaim accepts any earlier
//! change time. It does so when the file is opened, and afterwards at growing intervals.

use std::cell::Cell;
use std::time::Duration;

use shim_protocol::page::now_ns;
use shim_protocol::{FileStamp, Request, time_of_day_ns};

use super::files::{self, File};
use super::stamp::Found;
use crate::abi::smbd::{FileId, Flag, Fsp};
use crate::abi::tevent::Events;
use crate::{connection, self_fence};

/// When a file is reported as unchanged up to now, this safety margin is subtracted from the current time. It
/// is needed because another program's later change may get its timestamp from a clock that is coarse or
/// slightly behind.
const MARGIN_NS: i64 = 250_000_000;

/// An idle file is reported as unchanged at growing intervals. Each pause is the file's idle time divided by
/// this number, but at least `PAUSE_MIN_NS`. So a file that stays open for a day costs about 40 commits.
const PAUSE_DIVISOR: u64 = 4;
const PAUSE_MIN_NS: u64 = 5_000_000_000;

/// The maximum number of files that one call of [`report_due`] examines. It is small because the client's
/// requests wait during the call.
const FILES_MAX: usize = 16;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

thread_local! {
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// Returns the state of a handle's file, and the time of day up to which the file is known to be unchanged.
/// That time is 0 if it need not be reported, for example because no eviction can change the file's times.
pub(super) fn examine(fsp: Fsp) -> Option<(FileStamp, i64)> {
    let until_ns = time_of_day_ns() - MARGIN_NS;
    let stamp = Found::of(fsp)?.stamp;
    let matters = is_on_cephfs() && fsp.has(Flag::CanWrite) && until_ns > stamp.change_time_ns;
    Some((stamp, if matters { until_ns } else { 0 }))
}

/// On CephFS, schedules the next check for unchanged files. Does nothing if a check is already scheduled, or
/// if this process has no durable opens.
pub(super) fn poll_later() {
    if is_on_cephfs() && !IS_POLLING.get() && files::all(|files| !files.is_empty()) {
        IS_POLLING.set(Events::main().is_some_and(|events| events.after(POLL_INTERVAL, report_due)));
    }
}

fn report_due() {
    IS_POLLING.set(false);
    poll_later();
    let due: Vec<_> = files::all(|files| {
        let due = files.iter_mut().filter_map(|(file, known)| Some((*file, take_turn(known)?)));
        due.take(FILES_MAX).collect()
    });
    due.into_iter().for_each(|(file, fsp)| report(file, fsp));
}

/// If the file is due to be examined, records the attempt and returns a writable handle to use for it.
fn take_turn(known: &mut File) -> Option<Fsp<'static>> {
    let idle_since_ns = known.changed_at_ns.max(known.opened_at_ns);
    let last_ns = known.examined_at_ns.max(idle_since_ns);
    let pause_ns = ((last_ns - idle_since_ns) / PAUSE_DIVISOR).max(PAUSE_MIN_NS);
    if now_ns() < last_ns + pause_ns || known.announced.until_ns != 0 {
        return None;
    }
    known.examined_at_ns = now_ns();
    known.opens.iter().map(|open| open.fsp).find(|fsp| fsp.has(Flag::CanWrite) && !fsp.has(Flag::Closing))
}

fn report(file: FileId, fsp: Fsp) {
    if let Some((stamp, until_ns @ 1..)) = examine(fsp)
        && files::with(file, |known| known.reported == stamp) == Some(true)
    {
        // Send an empty list of opens, so that the announcement ends at `until_ns`. If it named any opens and
        // this process died, the sidecar would extend the announcement to the time of death.
        let opens = Vec::new();
        connection::ask(&Request::Changing {
            file: file.key(),
            opens,
            until_ns,
            changes_data: false,
            is_dirty: false,
        });
    }
}

fn is_on_cephfs() -> bool {
    self_fence::page().is_some_and(|page| page.storage().has_sessions)
}
