//! Periodically tells the cluster that a file on CephFS is still unchanged. Without these reports, a reclaim
//! of the file's handle could fail after CephFS has evicted a client.
//!
//! When the CephFS metadata server (MDS) evicts a client, it updates the timestamps of each file that was
//! open for writing. It sets them to the latest modification time of the file's RADOS objects. That time is
//! often later than the last real change, because the MDS itself modifies the first object: it writes the
//! file's path there when it trims its journal. The new timestamps make it look exactly as if another program
//! had written to the file.
//!
//! However, if the shim sees that the file is still unchanged at some moment, it knows that no other program
//! wrote to the file before that moment. It reports this with an announcement (`Request::Changing`) that
//! expires at that moment. A reclaim accepts any change time before the expiry, because an announcement
//! normally means that `smbd` itself is changing the file. The shim sends such a report when the file is
//! opened, and afterwards at growing intervals.

use std::cell::Cell;
use std::time::Duration;

use shim_protocol::page::now_ns;
use shim_protocol::{FileStamp, Request, time_of_day_ns};

use super::files::{self, File};
use super::stamp::Found;
use crate::abi::smbd::{FileId, Flag, Fsp};
use crate::abi::tevent::Events;
use crate::{connection, self_fence};

/// A safety margin. The shim reports a file as unchanged only up to the current time minus this margin. The
/// margin is needed because a later change by another program may get its timestamp from a clock that is
/// coarse or slightly behind.
const MARGIN_NS: i64 = 250_000_000;

/// An idle file is reported as unchanged at growing intervals. The pause before each report is the file's
/// idle time divided by this number, but at least `PAUSE_MIN_NS`. So a file that stays open for a day causes
/// about 40 Raft commits.
const PAUSE_DIVISOR: u64 = 4;
const PAUSE_MIN_NS: u64 = 5_000_000_000;

/// The maximum number of files that one call of [`report_due`] examines. It is small because the client's
/// requests wait during the call.
const FILES_MAX: usize = 16;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

thread_local! {
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// Returns the `FileStamp` of the handle's file, and the wall-clock time up to which the file is known to be
/// unchanged. The returned time is 0 if there is no need to report it to the cluster, for example because no
/// CephFS eviction can change the file's timestamps.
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

/// Decides whether it is time to check again that the file `known` is unchanged. If so, sets `examined_at_ns`
/// to the current time, and returns a writable handle of the file to use for the check.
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
