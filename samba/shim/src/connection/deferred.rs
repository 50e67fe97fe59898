//! Deferred reports, which tell the sidecar about an open only after Samba has stored the change.
//!
//! An open is *dirty* while its file has acknowledged changes that are not synced, and *clean* otherwise. A
//! dirty open that is not persistent cannot be reclaimed after a failover, so its reports are not urgent.
//!
//! | the report of | waits until | if the node dies before |
//! |---|---|---|
//! | a new open of a `relaxed` share | [`DELAY`] has passed | no node knows the open |
//! | a new open that is dirty | it is clean, or [`DIRTY_DELAY`] has passed | no node knows the open |
//! | a dirty open's locks, name, times | it is clean, or [`DIRTY_DELAY`] has passed | it is closed anyway |
//! | a SET_INFO in a `strict` share | its sync, before the response | the client has no response |
//!
//! If the client closes the open before its report is due, the report is dropped. Such an open causes no work
//! for the sidecar.
//!
//! # What must stay true
//!
//! - An open with a deferred report is the only durable open of its file.
//! - A report may be delayed until after Samba's response to the client only if its open is dirty or has
//!   write caching. With write caching, another client can access the data only after this process has
//!   handled a lease break. While it handles the break, Samba stores one of the open's records, and that
//!   makes the shim send the report.
//! - A deferred report is sent to the sidecar before any other request about the same file. It is also sent
//!   before the reported open is treated as clean.

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;
use std::time::{Duration, Instant};

use shim_protocol::{Database, FileState, HandleState, Record, Reply, Request};

use super::{chain_locks, outbox};
use crate::abi::databases;
use crate::abi::tevent::Events;
use crate::self_fence;

/// How long the shim delays reporting a new open to the sidecar if the open has no unsynced changes. This is
/// long enough for a client on a LAN to read a small file and close it, in which case no report is needed.
const DELAY: Duration = Duration::from_millis(5);

/// How long the shim delays reporting an open to the sidecar while the open has unsynced changes. A file that
/// was written once is normally synced within this time. If the file keeps changing, its open is reported
/// after this delay anyway, so that operators can see the handle.
const DIRTY_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of deferred reports that one process may hold for clean opens (opens without unsynced
/// changes). The limit is small, because the cluster commits the reports one after the other.
const CLEAN_MAX: usize = 4;

/// The maximum number of deferred reports in one process. The queue must stay short, because it is scanned
/// whenever Samba stores a record.
const QUEUE_LEN_MAX: usize = 64;

/// A report that has not been sent yet.
struct Deferred {
    open: u32,
    file: [u8; 24],
    /// The request to send: [`Request::StoreOpen`] for a new open, or [`Request::CatchUp`] for changes to an
    /// open that the cluster already knows.
    request: Request,
    /// The records to report, with the values that this process stored last.
    records: Vec<Record>,
    /// Any handle state, such as the file position, that the client has set while this report was queued. For
    /// a new open, it is sent after the report, as a separate request.
    handle: Option<HandleState>,
    /// The lock sequences that belong to the locks in `records`. They too are sent after the report.
    sequences: Option<[u8; 64]>,
    since: Instant,
}

thread_local! {
    /// The deferred reports, oldest first. The queue is never dropped, because Samba may close files while
    /// the process exits.
    static QUEUE: ManuallyDrop<RefCell<Vec<Deferred>>> = const { ManuallyDrop::new(RefCell::new(Vec::new())) };
    static HAS_TIMER: Cell<bool> = const { Cell::new(false) };
    /// Whether the cluster accepted the last new open that this process reported. If the cluster refused it,
    /// it will probably refuse the next open too. That open is therefore reported at once instead of being
    /// deferred, so that the client can be told that its handle is not durable.
    static IS_ACCEPTING: Cell<bool> = const { Cell::new(false) };
}

impl Deferred {
    fn new(open: u32, file: [u8; 24], request: Request, records: Vec<Record>) -> Self {
        Self { open, file, request, records, handle: None, sequences: None, since: Instant::now() }
    }

    fn is_new(&self) -> bool {
        matches!(self.request, Request::StoreOpen { .. })
    }

    fn is_clean(&self) -> bool {
        matches!(self.request, Request::StoreOpen { file_state: FileState { is_dirty: false, .. }, .. })
    }

    fn is_alone(&self) -> bool {
        has_no_other_open(self.open, &self.file, self.is_new())
    }
}

/// Whether `open` is the only open of its file, as far as the cluster knows. `file` is the file's key in
/// `locking.tdb`.
pub(crate) fn is_alone(open: u32, file: &[u8]) -> bool {
    has_no_other_open(open, file, has_file(file))
}

fn has_no_other_open(open: u32, file: &[u8], is_new: bool) -> bool {
    self_fence::page().is_some_and(|page| match !is_new && page.may_track_id(open) {
        true => !page.may_share_file(file),
        false => !page.may_track_file(file),
    })
}

fn queue<R>(action: impl FnOnce(&mut Vec<Deferred>) -> R) -> R {
    QUEUE.with(|queue| action(&mut queue.borrow_mut()))
}

/// Resets this module in a newly forked process, which must not send its parent's deferred reports.
pub(super) fn begin() {
    queue(Vec::clear);
    HAS_TIMER.set(false);
    IS_ACCEPTING.set(false);
}

/// Like [`super::ask`], but for the request that reports a new durable open. If `deferrable` contains the key
/// of the open's file, the request may be queued and sent later. In that case the result is `Proceed`,
/// although the sidecar has not seen the request yet.
pub(crate) fn grant(
    open: u32,
    request: Request,
    records: Vec<Record>,
    deferrable: Option<[u8; 24]>,
) -> Option<Reply> {
    let new = Deferred::new(open, deferrable.unwrap_or_default(), request, records);
    let has_room = queue(|all| {
        all.len() < QUEUE_LEN_MAX && all.iter().filter(|report| report.is_clean()).count() < CLEAN_MAX
    });
    if deferrable.is_some() && new.is_alone() && has_room && IS_ACCEPTING.get() && start_timer() {
        queue(|all| all.push(new));
        return Some(Reply::Proceed);
    }
    send_if(|report| report.is_clean() || new.records.iter().any(|record| record.key == report.file));
    let reply = super::ask_now(&new.request, new.records);
    note_grant(reply.as_ref());
    reply
}

fn note_grant(reply: Option<&Reply>) {
    IS_ACCEPTING.set(reply == Some(&Reply::Proceed));
}

/// Adds a changed record to the deferred report of `open`. Returns false if the caller has to send the change
/// as a separate request.
pub(crate) fn postpone(open: u32, file: [u8; 24], changed: Record, is_set_info: bool) -> bool {
    let is_earlier = |record: &Record| (record.database, &record.key) == (changed.database, &changed.key);
    // Outside a SET_INFO, we defer a change to the share modes only if the record keeps its length, as it
    // does when the write time changes. Marking the file for deletion or adding a second open makes the
    // record longer, so those changes are reported at once.
    let len_of =
        |record: &Record| Some(self_fence::page()?.locking_prelude()?.rest_of(record.value.as_ref()?).len());
    let is_minor = |record: &Record| is_earlier(record) && len_of(record) == len_of(&changed);
    let may_wait = is_set_info
        || changed.database == Database::Brlock
        || queue(|all| all.iter().any(|report| report.open == open && report.records.iter().any(is_minor)));
    // Save a request for an urgent change: if a queued report has an earlier value of the same record, that
    // report would have to be sent first anyway, so put the change into it and send it now. The report of a
    // new open is unsuitable, because it cannot say which open has marked the file for deletion.
    let takes_along =
        |report: &Deferred| report.open == open && !report.is_new() && report.records.iter().any(is_earlier);
    if !may_wait && !queue(|all| all.iter().any(takes_along)) {
        return false;
    }
    let is_added = edit_report(open, file, |report| {
        report.records.retain(|record| (record.database, &record.key) != (changed.database, &changed.key));
        report.records.push(changed);
    });
    if !may_wait {
        send_for(&file);
        outbox::finish();
    }
    is_added
}

/// Adds the handle's state to the deferred report of `open`. Returns false if the caller has to send the
/// state as a separate request.
pub(crate) fn postpone_handle(open: u32, file: [u8; 24], state: HandleState) -> bool {
    edit_report(open, file, |report| report.handle = Some(state))
}

/// Like [`postpone_handle`], for the lock sequences of a dirty open.
pub(crate) fn postpone_sequences(open: u32, file: [u8; 24], sequences: [u8; 64]) -> bool {
    edit_report(open, file, |report| report.sequences = Some(sequences))
}

/// Applies `edit` to the deferred report of `open`, after queuing an empty report if the open has none.
/// Returns false if a new report is needed but the queue is full.
fn edit_report(open: u32, file: [u8; 24], edit: impl FnOnce(&mut Deferred)) -> bool {
    queue(|all| {
        if all.len() < QUEUE_LEN_MAX && all.iter().all(|report| report.open != open) {
            all.push(Deferred::new(open, file, Request::CatchUp { open, handle: None }, Vec::new()));
        }
        all.iter_mut().find(|report| report.open == open).map(edit).is_some()
    })
}

/// Called before Samba changes the record `key` in `database`. Sends the deferred reports that the sidecar
/// must receive before that change. If the client is closing the open that a report is about, the report is
/// dropped instead. `is_closing` takes the key of a file, and returns whether the client is closing that
/// file.
pub(crate) fn before_change(database: Database, key: &[u8], is_closing: impl Fn(&[u8]) -> bool) {
    let is_affected = |report: &Deferred| {
        key == report.open.to_be_bytes()
            || (report.is_new() && key == report.file)
            || report.records.iter().any(|record| record.database == database && record.key == key)
    };
    queue(|all| {
        all.retain(|report| !((key == report.file || is_affected(report)) && is_closing(&report.file)))
    });
    send_if(is_affected);
    // The shared page says whether a change concerns the cluster, and does not show a new open any earlier.
    if outbox::has_new_open(|_| true) {
        outbox::finish();
    }
}

/// Sends the deferred reports that must precede `request`. Returns true if the request was merged into the
/// report of a new open, and so need not be sent.
pub(super) fn before_request(request: &Request) -> bool {
    let is_affected = |report: &Deferred| match request {
        Request::Changing { file, .. } | Request::Synced { file, .. } => *file == report.file,
        Request::Break { message, .. } => message.starts_with(&report.file),
        Request::Handle { open, .. } | Request::Locked { open, .. } => *open == report.open,
        _ => false,
    };
    let is_merged = queue(|all| {
        all.iter_mut().find(|report| is_affected(report)).is_some_and(|report| merge(request, report))
    });
    send_if(|report| report.is_clean() || (is_affected(report) && !is_merged));
    is_merged
}

/// Merges `request` into `deferred`, if that is the report of a new open. The file state in the report is
/// updated in the same way as the cluster would update it. Returns false if `request` cannot be merged, and
/// has to be sent to the cluster.
fn merge(request: &Request, deferred: &mut Deferred) -> bool {
    if !deferred.is_alone() {
        return false;
    }
    let own = [deferred.open];
    let Request::StoreOpen { file_state: state, .. } = &mut deferred.request else { return false };
    match request {
        Request::Changing { opens, is_dirty, .. } if *opens == own => {
            state.is_dirty |= *is_dirty;
            state.is_changing = true;
        }
        // The cluster must have the handle state before it sees the open as clean. Queued handle state is
        // sent after the report, so the report may mark the open as clean only if no such state is queued.
        Request::Synced { opens, is_changing, unchanged_until_ns, synced, .. }
            if *opens == own && deferred.handle.is_none() && deferred.sequences.is_none() =>
        {
            state.is_dirty = false;
            state.synced = *synced;
            state.is_changing = *is_changing;
            state.unchanged_until_ns = *unchanged_until_ns;
        }
        _ => return false,
    }
    true
}

/// Whether the file with this key has an open that the cluster does not know yet.
pub(crate) fn has_file(key: &[u8]) -> bool {
    queue(|all| all.iter().any(|report| report.is_new() && report.file == key))
        || outbox::has_new_open(|file| file == key)
}

/// Whether the share-mode record that Samba is about to store (`value`) equals the copy in the file's
/// deferred report. The comparison ignores the record's prelude, which only lists the processes that lock or
/// watch the record.
pub(crate) fn is_unchanged(file: &[u8], value: impl FnOnce() -> Option<Vec<u8>>) -> bool {
    let compare = |all: &mut Vec<Deferred>| {
        let mut records = all.iter().flat_map(|report| &report.records);
        let known = records
            .find(|record| record.database == Database::Locking && record.key == file)?
            .value
            .as_ref()?;
        let prelude = self_fence::page()?.locking_prelude()?;
        Some(prelude.rest_of(known) == prelude.rest_of(&value()?))
    };
    queue(compare) == Some(true)
}

/// Puts the reports about the file with this key into the [`outbox`].
pub(crate) fn send_for(key: &[u8]) {
    send_if(|report| report.file == key);
}

/// Sends the reports that are due. This module's timer covers only clean opens; for dirty opens, `durability`
/// calls this function periodically.
pub(crate) fn send_due() {
    send_if(|report| {
        let delay = if report.is_clean() { DELAY } else { DIRTY_DELAY };
        report.since.elapsed() >= delay || !report.is_alone()
    });
}

/// Puts the reports for which `is_due` is true into the [`outbox`], oldest first.
fn send_if(is_due: impl Fn(&Deferred) -> bool) {
    while let Some(mut due) = queue(|all| all.extract_if(.., |report| is_due(report)).next()) {
        // Refresh the report's copy of the share modes, because another process may have set the write time
        // since the report was queued. Keep the old copy if this process holds a tdb chain lock, because the
        // read could then deadlock.
        for own in due
            .records
            .iter_mut()
            .filter(|record| record.database == Database::Locking && !chain_locks::any())
        {
            // The copy would become outdated behind other reports.
            outbox::finish();
            own.value = databases::stored(own.database, &own.key).ok().flatten().or(own.value.take());
        }
        send(due);
    }
}

/// Samba has already stored the changes, so a refusal cannot undo them. If the cluster refuses an open, the
/// sidecar reports it as unprotected.
fn send(deferred: Deferred) {
    let Deferred { open, file, mut request, records, mut handle, sequences, .. } = deferred;
    match &mut request {
        Request::CatchUp { .. } if records.is_empty() => {}
        Request::CatchUp { handle: with_records, .. } => {
            *with_records = handle.take();
            super::tell_now(file, &request, records, drop);
        }
        _ => super::tell_now(file, &request, records, |reply| note_grant(reply.as_ref())),
    }
    if let Some(state) = handle {
        super::tell_now(file, &Request::Handle { open, state }, Vec::new(), drop);
    }
    if let Some(sequences) = sequences {
        let locked = Request::Locked { open, released: Vec::new(), taken: Vec::new(), sequences };
        super::tell_now(file, &locked, Vec::new(), drop);
    }
}

/// Starts the timer that sends the oldest deferred report of a clean open, unless the timer is already
/// running. Returns false if it could not be started.
fn start_timer() -> bool {
    if !HAS_TIMER.get() {
        let age = queue(|all| Some(all.iter().find(|report| report.is_clean())?.since.elapsed()));
        let delay = DELAY.saturating_sub(age.unwrap_or_default());
        HAS_TIMER.set(Events::main().is_some_and(|events| events.after(delay, on_timer)));
    }
    HAS_TIMER.get()
}

fn on_timer() {
    HAS_TIMER.set(false);
    send_due();
    if queue(|all| all.iter().any(Deferred::is_clean)) && !start_timer() {
        send_if(Deferred::is_clean);
    }
}
