//! Decides when the changes of a file are announced, synced and reported.
//!
//! To *announce* is to tell the cluster that a file is about to change. To *report* is to tell it the file's
//! size and times after a sync. An open is *dirty* while its file has acknowledged changes that are not
//! synced, and *clean* otherwise. After a failover, a dirty open can be reclaimed only if it is persistent.
//!
//! ```text
//!             before a change       before its response           a second after the last change
//!   strict    announce              sync                          report the state of the file
//!   relaxed   announce, as dirty                                  sync, then report: the opens are clean
//! ```
//!
//! Before a process changes a file, it announces the change to the cluster. One announcement covers all
//! changes during the next `ANNOUNCED_FOR_NS`, so a WRITE rarely waits for the cluster. If the cluster tracks
//! the file, every process announces its changes to that file, even a process that has no durable open of it.
//! So the cluster knows which clients have stale caches, regardless of the share or node through which the
//! file is changed. There are two exceptions. Once a file's only open is dirty and has write caching, further
//! changes through that open usually need no announcement. And while a client is closing the file's only
//! durable open, only changes to the data are announced.
//!
//! # What must stay true
//!
//! - A change is acknowledged to the client only if one of three conditions holds: the change is synced, a
//!   quorum knows that the file's opens are dirty, or no node knows of those opens.
//! - The file state that is reported as synced was read before the sync began.
//! - After a failed sync the opens of the file stay dirty, in both modes.
//! - The client is told of a failed sync only if the storage itself reported the error. The error is returned
//!   only in a response that tells the client whether its data are safe: see [`sync_owed`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::mem::{self, ManuallyDrop};
use std::ptr;
use std::time::Duration;

use shim_protocol::page::now_ns;
use shim_protocol::{FileStamp, FileState, Reply, Request, time_of_day_ns};

use super::files::Unreported;
use super::files::{self, Announced, BackgroundSync, ClockProbe, File, Open, SyncPoint};
use super::stamp::{Found, is_announced_behind};
use super::sync::{self, Detached, NOT_STARTED, Plan, Synced, Waiter};
use super::tree_connect::Protected;
use super::unsynced::{self, Part};
use super::{dead_mount, storage_clock, unchanged};
use crate::abi::smbd::{self, FileId, Flag, Fsp};
use crate::abi::syslog::Problem;
use crate::abi::tevent::Events;
use crate::abi::{Opaque, keeping_errno};
use crate::{connection, self_fence};

/// How long a process may go on changing a file after it has announced a change to the cluster. This is
/// shorter than the timeout after which a node is declared down. If a local program changes the file within
/// this period, the program's change is attributed to the SMB client, and so goes unnoticed.
const ANNOUNCED_FOR_NS: i64 = 250_000_000;

/// The longest time that a change is expected to take to reach the file system. When a change begins, its
/// announcement must be valid for at least this long.
const CHANGE_DURATION_MAX_NS: i64 = ANNOUNCED_FOR_NS / 2;

/// A file is synced and reported when it has not changed for this long.
const IDLE_AFTER_NS: u64 = 1_000_000_000;

/// How long a write still counts as in flight after Samba has cancelled it. The I/O thread may still perform
/// the write, but we are never told when it finishes, so we assume a fixed duration.
const CANCELLED_WRITE_NS: u64 = 1_000_000_000;

/// How often this process checks whether its changed files have become idle. The interval is shorter than
/// [`CHANGE_DURATION_MAX_NS`], so that the same check renews the announcement of a slow write before it
/// expires.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many files are synced in the background at the same time. Each takes a thread.
const BACKGROUND_SYNCS_MAX: usize = 64;

/// The maximum number of concurrent syncs for the writes to one file. It matches the eight writes that
/// Windows keeps in flight when it copies a file. Any further writes wait, and are then synced together.
const WRITE_SYNCS_MAX: usize = 8;

/// When `OTHERS` has this many entries, its expired announcements are evicted.
const OTHERS_MAX: usize = 64;

/// What an operation changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Contents or size.
    Data,
    /// Times, attributes, names or named streams.
    Metadata,
    /// The write time, when Samba updates it by itself. No response acknowledges such a change.
    WriteTime,
}

/// A named stream that has to be synced together with its base file.
#[derive(Clone, Copy)]
struct ChangedStream {
    fsp: Fsp<'static>,
    /// The id of the stream's base file. It is stored here because Samba may detach the stream from its base
    /// file before it closes the stream.
    base: FileId,
}

thread_local! {
    /// The files that have to be synced before the next response.
    static OWED: ManuallyDrop<RefCell<Vec<FileId>>> = const { ManuallyDrop::new(RefCell::new(Vec::new())) };
    /// This process's latest announcement to the cluster for each file that it has changed without having a
    /// durable open of that file.
    static OTHERS: ManuallyDrop<RefCell<BTreeMap<FileId, Announced>>> =
        const { ManuallyDrop::new(RefCell::new(BTreeMap::new())) };
    /// The named streams that this process has changed and still has open.
    static STREAMS: ManuallyDrop<RefCell<Vec<ChangedStream>>> = const { ManuallyDrop::new(RefCell::new(Vec::new())) };
    /// The file state that a client's FLUSH has just synced. It is kept here until [`end_flush`] reports it
    /// to the cluster.
    static FLUSHED: Cell<Option<SyncPoint>> = const { Cell::new(None) };
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// Starts protecting the file of an open that has become durable. If the open has created the file,
/// `created_after_ns` is the time of day at which the CREATE began. Returns the file state that the cluster
/// records.
pub(super) fn protect(
    fsp: Fsp,
    id: u32,
    share: Protected,
    created_after_ns: Option<i64>,
) -> Result<FileState, libc::c_int> {
    let file = fsp.file_id();
    let (synced, unchanged_until_ns) = unchanged::examine(fsp).ok_or(libc::EIO)?;
    if let Some(began_ns) = created_after_ns {
        read_clock(file, began_ns, synced);
    }
    add(fsp, id, share, synced);
    // If the file has unsynced changes, the cluster must mark all of its opens as dirty. Committing the new
    // open marks only that open, so we announce a change to mark the other opens too.
    if files::with(file, |known| known.is_dirty() && known.opens.len() > 1) == Some(true) {
        announce(file, Change::Metadata, 0);
    }
    // For a persistent handle, sync the file now. For an ordinary durable handle, the file is synced later,
    // while the cluster commits the open.
    if share.is_persistent && needs_first_sync(file) {
        sync_now(file).inspect_err(|_| forget(fsp, file))?;
    }
    let announced = files::with(file, |known| {
        // A newly created file is usually written next, so we announce those writes to the cluster together
        // with the open, which saves a request. This is safe, because no other client has the new file open.
        if created_after_ns.is_some() {
            let until_ns = horizon_ns(file);
            known.announced = Announced { until_ns, changes_data: true, ..known.announced };
        }
        known.announced.is_dirty |= known.is_dirty();
        known.announced
    });
    let Announced { until_ns, is_dirty, .. } = announced.unwrap_or_default();
    if is_dirty || until_ns != 0 {
        poll_later();
    }
    let until_ns = until_ns.max(unchanged_until_ns);
    let mut state =
        FileState { synced, changing_until_ns: until_ns, is_dirty, root_device: share.root_device };
    // A reclaim on CephFS may have to accept two change times: the current one, and a future time that a node
    // with a fast clock set earlier and that an eviction can bring back. So record the future time as the
    // synced change time, and extend the announcement (`changing_until_ns`) to cover the current one.
    if let Some(time_ns) = storage_clock::future_time(file)
        && time_ns > until_ns.max(synced.change_time_ns)
        && created_after_ns.is_none()
        && fsp.may_be_on_cephfs()
    {
        state.synced.change_time_ns = time_ns;
        state.changing_until_ns = until_ns.max(synced.change_time_ns);
        files::with(file, |known| known.note_later_time(state.synced));
    }
    Ok(state)
}

/// Whether the client of a new open must wait for a sync of its file.
pub(super) fn needs_first_sync(file: FileId) -> bool {
    files::with(file, |known| known.is_strict && known.changes != known.synced) == Some(true)
}

/// Like [`protect`], for a reclaimed open. `known` is the file state that the cluster has recorded, and
/// `found` is the file's current state.
pub(super) fn protect_reclaimed(fsp: Fsp, id: u32, share: Protected, known: &FileState, found: FileStamp) {
    let file = fsp.file_id();
    add(fsp, id, share, found);
    storage_clock::note_if_future(file, found.change_time_ns.max(known.synced.change_time_ns));
    let is_unsynced = files::with(file, |known| {
        // The cluster has not marked the reclaimed open as dirty, even if it has marked the file's other
        // opens. Clear `announced.is_dirty`, so that `announce` does not skip the next announcement as
        // redundant.
        known.announced.is_dirty = false;
        known.changes != known.synced || known.has_failed
    });
    if is_unsynced == Some(true) {
        announce(file, Change::Metadata, 0);
        poll_later();
        if is_strict(file) {
            // The error can be ignored, because a failed sync marks the open as dirty.
            let _ = sync_now(file);
        }
    }
    if is_announced_behind(known) && known.synced.change_time_ns > horizon_ns(file) && fsp.may_be_on_cephfs()
    {
        // The recorded change time comes from a node whose clock is ahead of ours. CephFS may later show
        // either that time or a time from our clock, so remember the recorded time for future reports (see
        // `report`).
        files::with(file, |own| own.note_later_time(known.synced));
    } else if is_announced_behind(known) || known.changing_until_ns > horizon_ns(file) {
        withdraw(file, known.changing_until_ns);
    }
}

/// The time at which an announcement for this file would expire if it were made now.
fn horizon_ns(file: FileId) -> i64 {
    storage_clock::now_ns(file).saturating_add(ANNOUNCED_FOR_NS)
}

/// Tells the cluster to drop the announcement that the file may change until `until_ns`. This is needed if
/// that time was computed from a clock that disagrees with our estimate of the storage's clock. If the
/// announcement remained, a reclaim could mistake another program's changes for announced changes.
fn withdraw(file: FileId, until_ns: i64) {
    let own = files::with(file, |known| (known.reported, mem::take(&mut known.announced.until_ns)));
    let Some((synced, own_until_ns)) = own else { return };
    // `Synced` ends the announcement, but also marks the listed opens as clean. We have not synced anything,
    // so we list no opens.
    connection::ask(&Request::Synced { file: file.key(), opens: Vec::new(), until_ns, synced });
    if own_until_ns != 0 {
        announce(file, Change::WriteTime, 0);
    }
}

/// Updates the estimate of the storage's clock from a file that has just changed. `began_ns` is the time of
/// day before the change. If the estimate moves backwards, announcements that now expire too far in the
/// future are withdrawn.
fn read_clock(file: FileId, began_ns: i64, changed: FileStamp) {
    if storage_clock::read(file, began_ns, changed.change_time_ns) {
        let all =
            files::all(|all| Vec::from_iter(all.iter().map(|(id, known)| (*id, known.announced.until_ns))));
        for (file, until_ns) in all.into_iter().filter(|(file, until_ns)| *until_ns > horizon_ns(*file)) {
            withdraw(file, until_ns);
        }
    }
}

/// Updates the estimate of the storage's clock with [`read_clock`], if [`before_change`] has started a
/// measurement for this file. We use the file's new change time only if it is higher than every change time
/// that we have seen on the file. On CephFS, a lower time may come from another machine's clock.
fn read_clock_after_change(file: FileId) {
    let before = files::with(file, |known| Some((known.clock_probe?, known.highest_change_time_ns)));
    if let Some((probe, highest_ns)) = before.flatten()
        && let Some(stamp) =
            stamp_of(file).filter(|stamp| stamp.change_time_ns > probe.old_change_time_ns.max(highest_ns))
    {
        files::with(file, |known| known.clock_probe = None);
        // On CephFS, ignore a change time in the future. CephFS takes the time of our changes from this
        // machine's clock, so our change cannot have produced a future time. Such a time comes either from
        // another machine, or from a write time that a client has set: libcephfs reports the later of the
        // write time and the change time as the change time.
        let is_future = stamp.change_time_ns > time_of_day_ns();
        if !(is_future && keeping_errno(|| any_open(file).is_some_and(Fsp::may_be_on_cephfs))) {
            read_clock(file, probe.began_ns, stamp);
        }
    }
}

fn stamp_of(file: FileId) -> Option<FileStamp> {
    let stamp = keeping_errno(|| any_open(file).and_then(Found::of))?.stamp;
    files::with(file, |known| known.note_stamp(stamp));
    Some(stamp)
}

/// Adds a durable open to this process's table of protected files. `stamp` is the file's current size and
/// times. If another process has left unsynced changes in the file, this process takes responsibility for
/// syncing them.
fn add(fsp: Fsp, id: u32, share: Protected, stamp: FileStamp) {
    let file = fsp.file_id();
    let fsp = until_forgotten(fsp, fsp.file_id());
    let is_unsynced =
        [Part::Inode, Part::Entry].into_iter().any(|part| unsynced::changes(file, part).is_some());
    let open = Open {
        fsp,
        id,
        reported: files::handle_state(fsp),
        locks: Unreported::of(fsp),
        is_disconnecting: false,
    };
    files::all(|files| {
        let known = files.entry(file).or_default();
        known.opens.push(open);
        known.opened_at_ns = now_ns();
        known.is_strict |= !share.is_relaxed;
        known.is_persistent |= share.is_persistent;
        known.note_stamp(stamp);
        known.reported = stamp;
        if is_unsynced {
            known.note_change(Change::Data);
        }
    });
    unchanged::poll_later();
}

/// Stops protecting a handle that Samba closes. An error must be passed on to the client.
pub(super) fn release(fsp: Fsp) -> Synced {
    let of_stream = STREAMS.with(|streams| streams.borrow().iter().find(|stream| stream.fsp == fsp).copied());
    if let Some(ChangedStream { base: file, .. }) = of_stream {
        // Sync now: the stream cannot be synced after it is closed.
        let synced = if is_unsynced(file) { for_client(file, sync_now(file)) } else { Ok(()) };
        forget(fsp, file);
        return synced;
    }
    let file = fsp.file_id();
    let open =
        |known: &mut File| known.opens.iter().find(|open| open.fsp == fsp).map(|open| open.is_disconnecting);
    let synced = match files::with(file, open).flatten() {
        None => return Ok(()),
        // The client is disconnected and cannot be told of an error. If the sync fails, the open stays dirty,
        // and the cluster closes it.
        Some(true) => {
            settle_now(fsp);
            Ok(())
        }
        Some(false) if is_strict(file) && is_unsynced(file) => {
            take_error(file).and(for_client(file, sync_now(file)))
        }
        Some(false) => take_error(file),
    };
    forget(fsp, file);
    synced
}

/// Stops protecting a handle, without a sync.
pub(super) fn forget(fsp: Fsp, file: FileId) {
    STREAMS.with(|streams| streams.borrow_mut().retain(|stream| stream.fsp != fsp));
    files::with(file, |known| known.opens.retain(|open| open.fsp != fsp));
    files::forget_if_unused(file);
}

/// Extends the lifetime of a handle so that this module can store it, and arranges for [`forget`] to run when
/// Samba frees the handle.
fn until_forgotten(fsp: Fsp, file: FileId) -> Fsp<'static> {
    // SAFETY: `forget` is called when Samba frees the handle.
    let kept = unsafe { fsp.kept() };
    kept.keep(Forgets { fsp: kept, file });
    kept
}

/// Calls [`forget`] when Samba frees a handle. After some errors, Samba frees a handle without [`release`].
struct Forgets {
    fsp: Fsp<'static>,
    file: FileId,
}

impl Drop for Forgets {
    fn drop(&mut self) {
        forget(self.fsp, self.file);
    }
}

/// Tells the cluster that this process is about to change the file, unless an earlier announcement covers the
/// change.
pub(super) fn before_change(file: FileId, change: Change) {
    unsynced::note(file, Part::Inode);
    if files::with(file, |_| ()).is_none() {
        unsynced::note(file, Part::WithoutDurableOpen);
    }
    // From time to time, we measure the storage's clock by reading the file's change time after the coming
    // change. We do so only if the file has no writes in flight and no unsynced changes, because those could
    // also set the change time.
    let is_at_rest = |known: &mut File| {
        known.clock_probe.is_none() && !known.is_writing() && known.changes == known.synced
    };
    if storage_clock::is_due(file) && files::with(file, is_at_rest) == Some(true) {
        let began_ns = time_of_day_ns();
        let before =
            stamp_of(file).map(|stamp| ClockProbe { began_ns, old_change_time_ns: stamp.change_time_ns });
        files::with(file, |known| known.clock_probe = before);
    }
    // The cluster may take so long to commit an announcement that it has already expired, or is about to
    // expire. This can happen during an election. In that case, announce the change again. Each new
    // announcement is valid for longer than the one before, so the loop ends even if every commit is slow.
    let mut valid_for_ns = ANNOUNCED_FOR_NS;
    while announce_for(file, change, CHANGE_DURATION_MAX_NS, valid_for_ns) {
        valid_for_ns += valid_for_ns / 2;
    }
}

/// An asynchronous write in flight. Samba cancels a write by freeing its request, which drops this guard.
pub(super) struct Writing {
    file: FileId,
    change: Change,
}

impl Drop for Writing {
    fn drop(&mut self) {
        files::with(self.file, |known| {
            known.writing = known.writing.saturating_sub(1);
            known.cancelled_until_ns = now_ns() + CANCELLED_WRITE_NS;
            known.note_change(self.change);
        });
    }
}

/// Like [`before_change`], for an asynchronous write.
pub(super) fn before_write(file: FileId, change: Change) -> Writing {
    before_change(file, change);
    if files::with(file, |known| known.writing += 1).is_some() {
        poll_later();
    }
    Writing { file, change }
}

/// Notes a completed or partly failed change. In strict mode, the next response waits for a sync.
pub(super) fn after_change(file: FileId, change: Change) {
    if note_change(file, change) && change != Change::WriteTime {
        OWED.with(|owed| {
            let mut owed = owed.borrow_mut();
            if !owed.contains(&file) {
                owed.push(file);
            }
        });
    }
}

/// Like [`after_change`], for an asynchronous write. Completes the request `write` as soon as the write may
/// be acknowledged to the client.
pub(super) fn after_write(writing: Writing, write: Waiter) {
    let Writing { file, change } = *ManuallyDrop::new(writing);
    files::with(file, |known| known.writing = known.writing.saturating_sub(1));
    if !note_change(file, change) {
        return write.finish(Ok(()));
    }
    files::with(file, |known| known.waiting.push(write));
    sync_waiting(file);
}

/// Notes that a named stream of a file has changed.
pub(super) fn stream_changes(file: FileId, stream: Fsp) {
    STREAMS.with(|streams| {
        let mut streams = streams.borrow_mut();
        if !stream.has(Flag::Pathref)
            && !streams.iter().any(|known| known.fsp == stream && known.base == file)
            && files::with(file, |_| ()).is_some()
        {
            streams.push(ChangedStream { fsp: until_forgotten(stream, file), base: file });
        }
    });
}

/// Notes that an entry for `file` was added to or removed from a directory.
pub(super) fn directory_changes(file: FileId, directory: CString) {
    unsynced::note(file, Part::Entry);
    files::with(file, |known| known.directories.push(directory));
}

/// Notes a change, and returns whether it has to be synced before it is acknowledged.
fn note_change(file: FileId, change: Change) -> bool {
    unsynced::note(file, Part::Inode);
    read_clock_after_change(file);
    files::with(file, |known| known.is_behind = known.highest_change_time_ns > horizon_ns(file));
    // The change was announced to the cluster before it began, but may have to be announced again. The first
    // announcement may have expired, or a FLUSH may have marked the opens as clean in the meantime.
    announce(file, change, 0);
    if files::with(file, |known| known.note_change(change)).is_some() {
        poll_later();
    }
    is_strict(file)
}

/// Whether a client has made a change that is not synced.
fn is_unsynced(file: FileId) -> bool {
    files::with(file, |known| known.of_clients > known.synced) == Some(true)
}

/// Whether this process has synced the file, and no process of this `smbd` has changed it since.
pub(super) fn is_synced(file: FileId) -> bool {
    let is_synced = |known: &mut File| {
        known.synced > 0
            && known.changes == known.synced
            && !known.is_writing()
            && !known.has_failed
            && !known.announced.is_dirty
    };
    files::with(file, is_synced) == Some(true)
        && [Part::Inode, Part::Entry].into_iter().all(|part| unsynced::changes(file, part).is_none())
}

/// Whether the changes of a file are synced before they are acknowledged.
pub(super) fn is_strict(file: FileId) -> bool {
    files::with(file, |known| known.is_strict) == Some(true)
}

/// Announces a change that will be complete within `within_ns`, unless an earlier announcement already covers
/// it.
fn announce(file: FileId, change: Change, within_ns: i64) {
    announce_for(file, change, within_ns, ANNOUNCED_FOR_NS);
}

/// Like [`announce`], but a new announcement is valid for `valid_for_ns`. Returns true if a new announcement
/// was needed and the cluster has recorded it.
fn announce_for(file: FileId, change: Change, within_ns: i64, valid_for_ns: i64) -> bool {
    let own = files::with(file, |known| {
        let is_dirty = known.has_failed || (!known.is_strict && change != Change::WriteTime);
        (known.announced, is_dirty)
    });
    let key = file.key();
    if own.is_none() && !self_fence::page().is_some_and(|page| page.may_track_file(&key)) {
        return false;
    }
    let of_other = || OTHERS.with(|others| others.borrow().get(&file).copied()).unwrap_or_default();
    let (before, is_dirty) = own.unwrap_or_else(|| (of_other(), false));
    let time_ns = storage_clock::now_ns(file);
    let changes_data = change == Change::Data;
    let is_covered = before.until_ns >= time_ns.saturating_add(within_ns)
        && (before.changes_data || !changes_data)
        && (before.is_dirty || !is_dirty);
    // Besides a change that is already covered, two kinds of change need no announcement:
    // - The file's only open has write caching and is already dirty. No other client caches the file, and a
    //   dirty open cannot be reclaimed. Announce anyway if our clock is behind the file's change time,
    //   because a reclaim then relies on the announcement even after the sync (see `report`).
    // - The change affects only metadata, and the client is closing the file's only durable open.
    let concerns_nobody = before.is_dirty
        && files::with(file, |known| known.is_behind) == Some(false)
        && files::is_exclusive(file);
    if is_covered || concerns_nobody || (!changes_data && files::closes_only_open(&key)) {
        return false;
    }
    let until_ns = time_ns.saturating_add(valid_for_ns);
    let opens = files::with(file, |known| known.open_ids()).unwrap_or_default();
    // Ask the cluster to mark the opens as dirty only if it has not done so already, because such a request
    // may have to wait for a sync of the Raft log.
    let request = Request::Changing {
        file: key,
        opens,
        until_ns,
        changes_data,
        is_dirty: is_dirty && !before.is_dirty,
    };
    let is_known = connection::ask(&request) == Some(Reply::Proceed);
    let announced = Announced { until_ns, changes_data, is_dirty: before.is_dirty || (is_dirty && is_known) };
    let is_own = files::with(file, |known| {
        known.announced = announced;
        known.is_strict |= !is_known;
    });
    if is_own.is_none() {
        OTHERS.with(|others| {
            let mut others = others.borrow_mut();
            if others.len() >= OTHERS_MAX {
                others.retain(|_, other| other.until_ns > time_ns);
            }
            others.insert(file, announced);
        });
    }
    is_known
}

/// Whether the next response has to wait for a sync.
pub(super) fn is_sync_owed() -> bool {
    OWED.with(|owed| !owed.borrow().is_empty())
}

/// Syncs the `strict` files that have changed since the last response to the client. An error means that the
/// storage may have lost data.
///
/// The error is returned only if `about_data` is true, which means that the response tells the client whether
/// its data are safe. For any other request, such as a rename, an error would wrongly tell the client that
/// nothing has changed. So such a request succeeds even if the sync fails. The file's opens then become
/// dirty, and the next FLUSH or CLOSE gets the error.
pub(super) fn sync_owed(about_data: bool) -> Synced {
    let sync = |file| match for_client(file, sync_now(file)) {
        Err(error) if !about_data => {
            files::with(file, |known| known.unreported_error = Some(error));
            end_unless_dirty(file);
            Ok(())
        }
        synced => synced,
    };
    let owed = OWED.with(|owed| owed.take());
    owed.into_iter().filter(|file| is_unsynced(*file)).map(sync).fold(Ok(()), Result::and)
}

/// Converts the result of a sync into the result for the client. If the sync could not even be started, the
/// storage has not failed, so the client's request succeeds. That is safe only if the cluster has marked the
/// file's opens as dirty, which `end_unless_dirty` enforces.
fn for_client(file: FileId, synced: Synced) -> Synced {
    if synced != Err(NOT_STARTED) {
        return synced;
    }
    end_unless_dirty(file);
    Ok(())
}

/// Keeps a change that could not be synced from being lost unnoticed. If the file's opens could still be
/// reclaimed after a failover, this terminates the process before it acknowledges the change.
fn end_unless_dirty(file: FileId) {
    let counts_as_clean = files::with(file, |known| {
        (known.is_persistent || !known.announced.is_dirty) && !known.opens.is_empty()
    });
    if counts_as_clean == Some(true) && !files::closes_only_open(&file.key()) {
        self_fence::end_process();
    }
}

/// Chooses the handles and directories to sync for a file. Returns this plan and the number of changes that
/// it covers, or `None` if the file is not protected.
///
/// `through` is the caller's handle of the file or of one of its streams. Set `waits` if the caller will
/// block until the sync has ended. If `waits` is false, the plan leaves out the handles that Samba is
/// closing, except `through`, because Samba could free them during the sync.
fn begin_sync(file: FileId, through: Option<Fsp>, waits: bool) -> Option<(Plan, u64)> {
    let is_usable = |fsp: &Fsp| waits || Some(*fsp) == through || !fsp.has(Flag::Closing);
    let fsp = files::with(file, |known| {
        let opens = known.opens.iter().map(|open| open.fsp);
        let handles = through.filter(|fsp| fsp.base().is_none()).into_iter().chain(opens).filter(is_usable);
        handles.chain(through.and_then(Fsp::base)).min_by_key(|fsp| fsp.has(Flag::Pathref))
    })??;
    let changes = files::with(file, |known| known.changes)?;
    let directories = files::with(file, |known| known.directories.clone())?;
    let mut plan = Plan::of_file(fsp, &directories);
    let streams = STREAMS.with(|streams| streams.borrow().clone());
    let of_file = streams.into_iter().filter(|stream| stream.base == file).map(|stream| stream.fsp);
    of_file.filter(is_usable).for_each(|stream| plan.add_stream(stream));
    Some((plan, changes))
}

/// Records the result of a sync. `changes` is the value that the file's change counter had when the sync
/// began.
fn end_sync(file: FileId, changes: u64, synced: Synced) -> Synced {
    synced.unwrap_or_else(dead_mount::hold_back);
    // Before we record the file as synced, wait for any background sync of it. The kernel reports a write
    // error to only one of two concurrent syncs, so the background sync may have received an error that ours
    // missed.
    end_background_sync(file);
    files::with(file, |known| match synced {
        Ok(()) => {
            known.synced = known.synced.max(changes);
            if known.changes == changes {
                known.directories.clear();
            }
        }
        Err(_) => known.has_failed = true,
    });
    if synced.is_err() {
        Problem::SyncFailed.log_once();
        connection::deferred::send_for(&file.key());
        announce(file, Change::Metadata, 0);
    }
    synced
}

/// Runs the sync of a handle that is being closed. If the sync fails, the file's other opens become dirty.
pub(super) fn sync_at_close(file: FileId, plan: Plan) -> Synced {
    plan.run().or_else(|error| end_sync(file, 0, Err(error)))
}

fn sync_now(file: FileId) -> Synced {
    sync_during(Some(file), || connection::deferred::send_for(&file.key())).1
}

/// Syncs `file`, if it is given, while `meanwhile` runs. This lets a client's request wait for the sync and
/// for the cluster's commit at the same time.
pub(super) fn sync_during<R>(file: Option<FileId>, meanwhile: impl FnOnce() -> R) -> (R, Synced) {
    let begun = file.and_then(|file| Some((file, begin_sync(file, None, true)?)));
    let Some((file, (plan, changes))) = begun else { return (meanwhile(), Ok(())) };
    let (result, synced) = plan.run_during(meanwhile);
    (result, end_sync(file, changes, synced))
}

fn any_open(file: FileId) -> Option<Fsp<'static>> {
    files::with(file, |known| known.opens.iter().map(|open| open.fsp).find(|fsp| !fsp.has(Flag::Closing)))?
}

/// Starts one sync for all waiting writes, in parallel with the syncs of earlier writes if possible.
fn sync_waiting(file: FileId) {
    /// Keeps a write error from being missed if Samba cancels this sync. Linux reports an error to only one
    /// of a file's concurrent syncs, possibly the cancelled one. So `drop`, which runs only on cancellation,
    /// queues the writes of the group's finished syncs to be synced again.
    struct Cancels(FileId);
    impl Drop for Cancels {
        fn drop(&mut self) {
            files::with(self.0, |known| {
                known.group.running = known.group.running.saturating_sub(1);
                known.waiting.append(&mut known.group.synced);
            });
        }
    }
    let writes = files::with(file, |known| {
        known.waiting.retain(Waiter::exists);
        let may_start = known.group.running < WRITE_SYNCS_MAX && known.group.synced.is_empty();
        if may_start { mem::take(&mut known.waiting) } else { Vec::new() }
    });
    let writes = writes.unwrap_or_default();
    let Some(through) = writes.first().map(|write| write.fsp) else { return };
    let Some((events, (plan, changes))) = Events::main().zip(begin_sync(file, Some(through), false)) else {
        return writes.into_iter().for_each(|write| write.finish(Err(libc::EAGAIN)));
    };
    files::with(file, |known| known.group.running += 1);
    let cancels = Cancels(file);
    plan.start(ptr::null_mut(), events, move |synced| {
        mem::forget(cancels);
        end_write_sync(file, writes, changes, synced);
    });
}

/// Records that the sync for `writes` has ended. The concurrent syncs of a file form a group, and the kernel
/// may report a write error to any one of them. So the writes are completed only when the group's last sync
/// has ended.
fn end_write_sync(file: FileId, writes: Vec<Waiter>, changes: u64, synced: Synced) {
    // If the sync has failed, mark the opens as dirty now, without waiting for the file's other running
    // syncs.
    let error = synced.or_else(|error| for_client(file, end_sync(file, changes, Err(error)))).err();
    let changes = if synced.is_ok() { changes } else { 0 };
    let ended = files::with(file, |File { group, .. }| {
        group.running = group.running.saturating_sub(1);
        group.synced.extend(writes);
        group.changes = group.changes.max(changes);
        group.error = group.error.or(error);
        (group.running == 0).then(|| mem::take(group))
    });
    let Some(group) = ended.flatten() else { return };
    let synced = group.error.map_or_else(|| end_sync(file, group.changes, Ok(())), Err);
    // A network file system sets the change time when it receives the data, which may be as late as the sync.
    // So we announce the change to the cluster again, in case the first announcement has expired.
    read_clock_after_change(file);
    announce(file, Change::Data, 0);
    group.synced.into_iter().for_each(|write| write.finish(synced));
    sync_waiting(file);
    files::forget_if_unused(file);
}

/// Starts the sync for a client's FLUSH, as a talloc child of `parent`. After the sync, the file's opens are
/// clean. Returns `Some(flush)` without starting a sync in two cases: the file is not protected, or the shim
/// itself has started this fsync. The caller must then pass the request to the next VFS module.
pub(super) fn flush(parent: Opaque, events: Events, flush: Waiter) -> Option<Waiter> {
    if sync::is_own() {
        return Some(flush);
    }
    let base = flush.fsp.base().unwrap_or(flush.fsp);
    let file = base.file_id();
    let is_dirty = files::is_announced_dirty(file);
    // A flushed handle must survive the death of this node, so if its replication has been deferred,
    // replicate it now. A handle with unsynced changes is replicated after the sync instead.
    if !is_dirty {
        connection::deferred::send_for(&file.key());
    }
    // Skip the sync if this node has no unsynced changes. Write caching guarantees that no other node has
    // written to the file.
    if flush.fsp == base && is_synced(file) && base.has_write_caching() {
        flush.finish_in(events);
        return None;
    }
    let stamp = is_dirty.then(|| Found::of(base)).flatten().map(|found| found.stamp);
    let Some((mut plan, changes)) = begin_sync(file, Some(flush.fsp), false) else { return Some(flush) };
    // Always include the client's handle, so that there is something to sync. With an empty plan, the
    // callback below would run at once, and complete the request before we have returned it to Samba.
    if !plan.handles.contains(&flush.fsp) {
        plan.handles.push(flush.fsp);
    }
    plan.start(parent, events, move |synced| {
        let synced = end_sync(file, changes, synced);
        FLUSHED.set(stamp.filter(|_| synced.is_ok()).map(|stamp| SyncPoint { file, changes, stamp }));
        flush.finish(take_error(file).and(for_client(file, synced)));
        end_flush();
    });
    None
}

/// Tells the cluster that a FLUSH has synced its file. This runs just before the response is sent. Samba has
/// updated the file's write time by then, so that update needs no separate commit.
pub(super) fn end_flush() {
    if let Some(point) = FLUSHED.take() {
        report(point);
    }
}

/// Takes the error of an earlier sync, to pass it to the client. The kernel reports an error only once, so
/// the client's own FLUSH or CLOSE would otherwise succeed.
fn take_error(file: FileId) -> Synced {
    files::with(file, |known| known.unreported_error.take()).flatten().map_or(Ok(()), Err)
}

/// Reports to the cluster that a file is synced up to `point`. Reports nothing if a client has changed the
/// file since then, or if a sync of the file has failed (`has_failed`).
fn report(point: SyncPoint) {
    let SyncPoint { file, changes, stamp: mut synced } = point;
    read_clock_after_change(file);
    // If a node whose clock is ahead changed the file before we did, CephFS may later show either that node's
    // change time or ours, and a reclaim must accept both. So we report the higher time as the synced change
    // time. We also do not end our announcement of the change, so that a reclaim accepts the lower time as
    // the result of an announced change.
    //
    // `may_be_on_cephfs` needs a handle, so we take the file's first open. We cannot use `any_open`, because
    // it skips handles that are being closed. Such a handle may be the only one here, because Samba also sets
    // the write time while it closes a disconnected handle.
    let behind = files::with(file, |known| Some(known.opens.first().filter(|_| known.is_behind)?.fsp));
    let has_two_times = behind.flatten().is_some_and(Fsp::may_be_on_cephfs);
    let is_at_rest = files::with(file, |known| {
        known.note_stamp(synced);
        if has_two_times {
            synced.change_time_ns = known.highest_change_time_ns;
        }
        (known.of_clients <= changes && !known.has_failed).then(|| {
            known.announced.is_dirty = false;
            known.write_time_ns = Some(synced.write_time_ns);
            known.changes == changes && !known.is_writing()
        })
    });
    let Some(is_at_rest) = is_at_rest.flatten() else { return };
    // If a write is in flight, or Samba has updated the write time since the sync began, the file will differ
    // from the state that we are about to report. Announce that change now, because the previous announcement
    // may have expired while the open was dirty.
    if !is_at_rest {
        announce(file, Change::WriteTime, CHANGE_DURATION_MAX_NS);
    }
    let request = files::with(file, |known| {
        let until_ns = if is_at_rest { mem::take(&mut known.announced).until_ns } else { 0 };
        let until_ns = if has_two_times { 0 } else { until_ns };
        known.clock_probe.take_if(|_| is_at_rest);
        known.reported = synced;
        Request::Synced { file: file.key(), opens: known.open_ids(), until_ns, synced }
    });
    // If this request fails, the cluster still considers the opens dirty, which is safe.
    if let Some(request) = request {
        connection::ask(&request);
    }
}

/// Returns the file's current state, and whether that state may be unsynced. Returns `None` if the cluster
/// already knows the state, if a sync of the file has failed (`has_failed`), or if the state cannot be read.
fn unreported(fsp: Fsp) -> Option<(SyncPoint, bool)> {
    let file = fsp.file_id();
    let (changes, synced) =
        files::with(file, |known| known.is_unreported().then_some((known.changes, known.synced)))??;
    let stamp = Found::of(fsp)?.stamp;
    let is_unsynced = changes != synced || unsynced::changes(file, Part::Inode).is_some();
    Some((SyncPoint { file, changes, stamp }, is_unsynced))
}

/// Syncs the file of a handle and reports its state. Blocks until both are done.
pub(super) fn settle_now(fsp: Fsp) {
    let file = fsp.file_id();
    if let Some((point, is_unsynced)) = unreported(fsp)
        && (!is_unsynced || sync_now(file).is_ok())
    {
        report(point);
    }
}

/// Like [`settle_now`], syncs a file and reports its state to the cluster, but runs the sync in a background
/// thread if possible.
fn settle(file: FileId) {
    let Some(fsp) = any_open(file) else { return };
    // SAFETY: the file is open. Samba's own timer callbacks switch to the handle's user in the same way.
    unsafe { smbd::change_to_user_and_service_by_fsp(fsp) };
    let Some((point, is_unsynced)) = unreported(fsp) else { return };
    match is_unsynced.then(|| begin_sync(file, None, false)).flatten().map(|(plan, _)| plan.duplicate()) {
        Some(Ok(duplicates)) => {
            let sync = Detached::start(move || duplicates.sync());
            files::with(file, |known| known.background = Some(BackgroundSync { sync, point }));
        }
        Some(Err(plan)) => end_settling(point, plan.run()),
        None => report(point),
    }
}

/// Waits for the file's background sync, if there is one.
fn end_background_sync(file: FileId) {
    if let Some(BackgroundSync { sync, point }) = files::with(file, |known| known.background.take()).flatten()
    {
        end_settling(point, sync.wait());
    }
}

fn end_settling(point: SyncPoint, synced: Synced) {
    let SyncPoint { file, changes, .. } = point;
    match end_sync(file, changes, synced) {
        Ok(()) => report(point),
        Err(NOT_STARTED) => {}
        Err(error) => drop(files::with(file, |known| known.unreported_error = Some(error))),
    }
}

/// Schedules a check for changes that other `smbd` processes make to the file before our new open is
/// replicated. Until the open is replicated, the cluster does not track the file, so those processes do not
/// announce their changes. Our client's lease does not reveal the changes either, because setting times or
/// attributes does not break a lease. If such a change went unreported, a later reclaim would fail.
pub(super) fn check_later(file: FileId) {
    files::with(file, |known| known.was_untracked = true);
    poll_later();
}

/// Examines each file that [`check_later`] has marked, and looks for changes that other processes made before
/// our open was replicated. This process then syncs and reports those changes as if they were its own.
fn adopt_untracked_changes() {
    let mut tracked = Vec::new();
    files::all(|files| {
        for (file, known) in files.iter_mut().filter(|(_, known)| known.was_untracked) {
            known.was_untracked = connection::deferred::has_file(&file.key());
            if known.was_untracked {
                poll_later();
            } else if !known.is_unreported() {
                tracked.push((*file, known.reported, known.opened_at_ns));
            }
        }
    });
    for (file, reported, opened_at_ns) in tracked {
        // The other process may have synced its change already, for example at its CLOSE. A change that ended
        // before our open cannot explain a new stamp.
        let since_ns = opened_at_ns.saturating_add_signed(-CHANGE_DURATION_MAX_NS);
        let is_explained = unsynced::has_changed_since(file, Part::WithoutDurableOpen, since_ns);
        if unsynced::changes(file, Part::Inode).is_some()
            || (is_explained && stamp_of(file) != Some(reported))
        {
            note_change(file, Change::Metadata);
        }
    }
}

fn poll_later() {
    if !IS_POLLING.get() {
        IS_POLLING.set(Events::main().is_some_and(|events| events.after(POLL_INTERVAL, poll)));
    }
}

/// Does the periodic work while any file has unreported changes: sends deferred reports, renews the
/// announcements of slow writes, and syncs idle files.
fn poll() {
    IS_POLLING.set(false);
    connection::deferred::send_due();
    adopt_untracked_changes();
    let changed: Vec<_> = files::all(|files| {
        let is_changed =
            |known: &File| known.is_unreported() || !known.waiting.is_empty() || known.background.is_some();
        files.iter().filter(|(_, known)| is_changed(known)).map(|(file, _)| *file).collect()
    });
    let is_settling = |file| {
        files::with(file, |known| known.background.as_ref().map(|background| !background.sync.has_ended()))
    };
    let is_idle = |known: &mut File| {
        !known.is_writing() && known.group.running == 0 && now_ns() - known.changed_at_ns >= IDLE_AFTER_NS
    };
    let mut settling = changed.iter().filter(|file| is_settling(**file) == Some(Some(true))).count();
    for &file in &changed {
        // Restart the sync for waiting writes, in case Samba has cancelled the previous sync.
        sync_waiting(file);
        if files::with(file, |known| known.is_writing()) == Some(true) {
            // A write is still in flight and may reach the file at any time, so keep the announcement of the
            // change from expiring.
            announce(file, Change::WriteTime, CHANGE_DURATION_MAX_NS);
        }
        match is_settling(file).flatten() {
            Some(false) => end_background_sync(file),
            None if settling < BACKGROUND_SYNCS_MAX && files::with(file, is_idle) == Some(true) => {
                settle(file);
                settling += usize::from(is_settling(file).flatten().is_some());
            }
            _ => {}
        }
    }
    if !changed.is_empty() {
        poll_later();
    }
}

impl File {
    fn note_change(&mut self, change: Change) {
        self.changes += 1;
        if change != Change::WriteTime {
            self.of_clients = self.changes;
            self.changed_at_ns = now_ns();
        }
    }

    fn note_stamp(&mut self, stamp: FileStamp) {
        self.highest_change_time_ns = self.highest_change_time_ns.max(stamp.change_time_ns);
    }

    /// Remembers a change time that was set by a node whose clock is ahead of ours. Later reports to the
    /// cluster use this time as the file's change time, even if this process does not change the file.
    fn note_later_time(&mut self, stamp: FileStamp) {
        self.note_stamp(stamp);
        self.is_behind = true;
    }

    fn is_writing(&self) -> bool {
        self.writing > 0 || now_ns() < self.cancelled_until_ns
    }

    fn is_dirty(&self) -> bool {
        self.has_failed || (self.changes != self.synced && !self.is_strict)
    }

    fn is_unreported(&self) -> bool {
        !self.has_failed && (self.announced.until_ns != 0 || self.announced.is_dirty)
    }
}
