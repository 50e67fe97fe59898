//! Tells the cluster up to when a file on CephFS has not changed, so that an eviction costs no handle.
//!
//! When the MDS evicts a client, it gives each file that was open for writing the latest time of the file's
//! objects. That is often later than the last change, because the MDS writes a file's path into its first
//! object when it trims its journal. The result looks exactly like another program's write at that time.
//!
//! But if the file was unchanged at some moment, no earlier time can be that of a foreign change. So that
//! moment is recorded like the end of an announcement: at the open, and then ever more rarely.

use std::cell::Cell;
use std::time::Duration;

use frame::page::now_ns;
use frame::{FileStamp, Request, time_of_day_ns};

use super::files::{self, File};
use super::stamp::Found;
use crate::abi::smbd::{FileId, Flag, Fsp};
use crate::abi::tevent::Events;
use crate::{connection, self_fence};

/// A foreign change may take its time from a coarse clock, or from one that is a little behind.
const MARGIN_NS: i64 = 250_000_000;

/// The pause between two reports is this part of the time for which the file has been idle, but at least the
/// minimum. So a file that stays open for a day costs about 40 commits.
const PAUSE_DIVISOR: u64 = 4;
const PAUSE_MIN_NS: u64 = 5_000_000_000;

/// How many files one call of [`report_due`] examines. The client waits meanwhile.
const FILES_MAX: usize = 16;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

thread_local! {
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// Reads the state of a handle's file, and the time of day up to which it is known to have had that state.
/// That time is 0 if no eviction can change the file's times.
pub(super) fn examine(fsp: Fsp) -> Option<(FileStamp, i64)> {
    let until_ns = time_of_day_ns() - MARGIN_NS;
    let stamp = Found::of(fsp)?.stamp;
    let matters = is_on_cephfs() && fsp.has(Flag::CanWrite) && until_ns > stamp.change_time_ns;
    Some((stamp, if matters { until_ns } else { 0 }))
}

/// Makes sure that the files of this process are examined, for as long as it has any.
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

/// The handle through which a file is to be examined now.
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
        // It names no open, because the sidecar would extend it to the death of this process.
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
