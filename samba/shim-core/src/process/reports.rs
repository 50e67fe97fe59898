//! The reports that a process sends without blocking, and those that it defers.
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
//!   sends the report.
//! - A deferred report is sent before any other request about the same file. It is also sent before the
//!   reported open is treated as clean.

use std::time::Duration;

use shim_protocol::{Database, FileState, HandleState, Record, Reply, Request, TdbError};

use super::files::Open;
use super::{Awaited, Process, Task};
use crate::action::{Action, Call, Verdict};
use crate::event::{Answer, Timer};
use crate::ids::{FileId, ReportId, ResponseId};
use crate::view::{Property, View};

/// How long the report of a new open without unsynced changes is delayed. This is long enough for a client on
/// a LAN to read a small file and close it, in which case no report is needed.
const DELAY: Duration = Duration::from_millis(5);

/// How long a report is delayed while its open has unsynced changes. A file that was written once is normally
/// synced within this time. If the file keeps changing, its open is reported after this delay anyway, so that
/// operators can see the handle.
const DIRTY_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of deferred reports for clean opens. It is small, because the cluster commits the
/// reports one after the other.
const CLEAN_MAX: usize = 4;

/// The maximum number of deferred reports. They are scanned whenever Samba stores a record.
const DEFERRED_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// Oldest first.
    deferred: Vec<Deferred>,
    /// The reports without a reply, oldest first.
    sent: Vec<Sent>,
    has_timer: bool,
    /// Whether the cluster accepted the last new open. If not, it will probably refuse the next one too. That
    /// one is therefore reported at once, so that the client can be told that its handle is not durable.
    is_accepting: bool,
}

#[derive(Debug)]
struct Deferred {
    open: u32,
    file: FileId,
    /// [`Request::StoreOpen`] for a new open, or [`Request::CatchUp`] for changes to an open that the cluster
    /// already knows.
    request: Request,
    /// The records to report, with the values that this process stored last.
    records: Vec<Record>,
    /// Any handle state that the client has set meanwhile. For a new open, it is sent after the report.
    handle: Option<HandleState>,
    /// The lock sequences that belong to the locks in `records`. They too are sent after the report.
    sequences: Option<[u8; 64]>,
    since_ns: u64,
}

#[derive(Debug)]
struct Sent {
    id: ReportId,
    file: FileId,
    is_new_open: bool,
    /// The open whose locks it reports.
    locks_of: Option<u32>,
    waiting: Vec<ResponseId>,
}

impl Deferred {
    fn is_new(&self) -> bool {
        matches!(self.request, Request::StoreOpen { .. })
    }

    fn is_clean(&self) -> bool {
        matches!(self.request, Request::StoreOpen { file_state: FileState { is_dirty: false, .. }, .. })
    }

    fn is_alone(&self, view: &impl View) -> bool {
        has_no_other_open(view, self.open, self.file, self.is_new())
    }

    fn record(&self, database: Database, key: &[u8]) -> Option<&Record> {
        self.records.iter().find(|record| record.database == database && record.key == key)
    }

    /// Merges `request` into the report of a new open, as the cluster would apply it. Returns false if
    /// `request` has to be sent.
    fn merge(&mut self, request: &Request) -> bool {
        let Request::StoreOpen { file_state: state, .. } = &mut self.request else { return false };
        match request {
            Request::Changing { opens, is_dirty, .. } if *opens == [self.open] => {
                state.is_dirty |= *is_dirty;
                state.is_changing = true;
            }
            // The cluster must have the handle state and the sequences before it sees the open as clean.
            Request::Synced { opens, is_changing, unchanged_until_ns, synced, .. }
                if *opens == [self.open] && self.handle.is_none() && self.sequences.is_none() =>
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
}

fn has_no_other_open(view: &impl View, open: u32, file: FileId, is_new: bool) -> bool {
    if !is_new && view.may_track_open(open) { !view.may_share_file(file) } else { !view.may_track_file(file) }
}

impl Reports {
    /// Makes the last report about a file release a response. Returns false if all are committed.
    pub(super) fn release_after_last(&mut self, file: FileId, response: ResponseId) -> bool {
        self.sent.iter_mut().rfind(|sent| sent.file == file).map(|sent| sent.waiting.push(response)).is_some()
    }
}

impl<V: View> Process<V> {
    /// Whether `open` is the only open of its file, as far as the cluster knows.
    pub(super) fn is_alone(&self, open: u32, file: FileId) -> bool {
        has_no_other_open(&self.view, open, file, self.has_new_open(file))
    }

    /// Whether the file has an open that the cluster does not know yet.
    pub(super) fn has_new_open(&self, file: FileId) -> bool {
        self.reports.deferred.iter().any(|report| report.is_new() && report.file == file)
            || self.reports.sent.iter().any(|report| report.is_new_open && report.file == file)
    }

    fn deferred(&self, open: u32, file: FileId, request: Request, records: Vec<Record>) -> Deferred {
        Deferred { open, file, request, records, handle: None, sequences: None, since_ns: self.view.now_ns() }
    }

    pub(super) fn grant(&mut self, open: u32, request: Request, records: Vec<Record>) {
        let Reports { deferred, is_accepting, .. } = &self.reports;
        let has_room = deferred.len() < DEFERRED_MAX
            && deferred.iter().filter(|report| report.is_clean()).count() < CLEAN_MAX;
        match self.current.deferrable.take() {
            Some(file) if has_room && *is_accepting && !self.view.may_track_file(file) => {
                self.reports.deferred.push(self.deferred(open, file, request, records));
                self.start_timer();
                self.act(Action::Return(Verdict::Reply(Reply::Proceed)));
            }
            _ => {
                let is_included = |file: FileId| records.iter().any(|record| record.key == file.key());
                self.send_if(|report, _| report.is_clean() || is_included(report.file));
                self.call(Call::Ask { request, records }, Awaited::Grant);
            }
        }
    }

    pub(super) fn granted(&mut self, answer: Answer) {
        self.reports.is_accepting = matches!(answer, Answer::Reply(Reply::Proceed));
        if let Answer::Reply(reply) = answer {
            self.act(Action::Return(Verdict::Reply(reply)));
        }
    }

    /// Whether Samba may store this record before the sidecar is told of the change.
    pub fn may_postpone(&self, database: Database, key: &[u8]) -> bool {
        self.postponable(database, key).is_some()
    }

    /// Returns the open whose deferred report would tell of the change, its file, and whether a SET_INFO has
    /// made the change.
    fn postponable(&self, database: Database, key: &[u8]) -> Option<(u32, FileId, bool)> {
        let file = match database {
            // At any other time than in a rename, the change of a lease could be a break.
            Database::Leases => self.current.renamed?,
            Database::Locking | Database::Brlock => FileId::of_key(key)?,
            Database::OpenGlobal | Database::TconGlobal => return None,
        };
        // Samba before 4.23 first sets the handle's flag, and then stores the write time in the share modes.
        let becomes_sticky = |open: &Open| {
            !open.reported.is_write_time_sticky && self.view.has(open.handle, Property::StickyTime)
        };
        let is_set_info = self.current.renamed == Some(file)
            || self.is(file, |known| known.opens.iter().any(becomes_sticky));
        if !is_set_info && !self.is_announced_dirty(file) {
            return None;
        }
        Some((self.open_of(self.only_open(file)?)?, file, is_set_info))
    }

    /// Adds a changed record to the deferred report of its open, if that is possible.
    pub(super) fn postpone(&mut self, changed: Record) {
        let Some((open, file, is_set_info)) = self.postponable(changed.database, &changed.key) else {
            return;
        };
        let report = self.reports.deferred.iter().find(|report| report.open == open);
        let earlier = report.and_then(|report| report.record(changed.database, &changed.key));
        // Outside a SET_INFO, a change to the share modes waits only if the record keeps its length, as it
        // does when the write time changes. A mark for deletion or a second open makes it longer.
        let len_of =
            |record: &Record| Some(self.view.locking_prelude()?.rest_of(record.value.as_ref()?).len());
        let is_minor = earlier.is_some_and(|earlier| len_of(earlier) == len_of(&changed));
        let may_wait = is_set_info || changed.database == Database::Brlock || is_minor;
        // A report with an earlier value would have to be sent first anyway, so it takes an urgent change
        // along. That of a new open cannot say which open has marked the file for deletion.
        let is_taken_along = earlier.is_some() && report.is_some_and(|report| !report.is_new());
        if !may_wait && !is_taken_along {
            return;
        }
        let is_added = self.edit_report(open, file, |report| {
            report
                .records
                .retain(|record| (record.database, &record.key) != (changed.database, &changed.key));
            report.records.push(changed);
        });
        if !may_wait {
            self.send_for(file);
            self.act(Action::FinishReports);
        }
        if is_added {
            self.act(Action::Return(Verdict::Postponed));
        }
    }

    /// Adds the handle's state to the deferred report of `open`. Returns false if it has to be sent.
    pub(super) fn postpone_handle(&mut self, open: u32, file: FileId, state: HandleState) -> bool {
        self.edit_report(open, file, |report| report.handle = Some(state))
    }

    /// Like [`Self::postpone_handle`], for the lock sequences of a dirty open.
    pub(super) fn postpone_sequences(&mut self, open: u32, file: FileId, sequences: [u8; 64]) -> bool {
        self.edit_report(open, file, |report| report.sequences = Some(sequences))
    }

    /// Returns false if the open has no deferred report, and there is no room for one.
    fn edit_report(&mut self, open: u32, file: FileId, edit: impl FnOnce(&mut Deferred)) -> bool {
        let all = &self.reports.deferred;
        if all.len() < DEFERRED_MAX && all.iter().all(|report| report.open != open) {
            let empty = self.deferred(open, file, Request::CatchUp { open, handle: None }, Vec::new());
            self.reports.deferred.push(empty);
        }
        self.reports.deferred.iter_mut().find(|report| report.open == open).map(edit).is_some()
    }

    /// Whether the share modes that Samba is about to store equal the copy in the file's deferred report,
    /// apart from the prelude, which only lists the processes that lock or watch the record.
    pub fn has_deferred(&self, key: &[u8], value: impl FnOnce() -> Option<Vec<u8>>) -> bool {
        let compare = || {
            let known =
                self.reports.deferred.iter().find_map(|report| report.record(Database::Locking, key))?;
            let prelude = self.view.locking_prelude()?;
            Some(prelude.rest_of(known.value.as_ref()?) == prelude.rest_of(&value()?))
        };
        compare() == Some(true)
    }

    /// Sends the deferred reports that must precede the change of a record. If the client is closing the open
    /// that a report is about, the report is dropped instead.
    pub(super) fn before_change(&mut self, database: Database, key: &[u8]) {
        let is_affected = |report: &Deferred| {
            key == report.open.to_be_bytes()
                || (report.is_new() && key == report.file.key())
                || report.record(database, key).is_some()
        };
        let mut deferred = std::mem::take(&mut self.reports.deferred);
        deferred.retain(|report| {
            !((key == report.file.key() || is_affected(report)) && self.closes_only_open(report.file))
        });
        self.reports.deferred = deferred;
        self.send_if(|report, _| is_affected(report));
        // The shared page says whether a change concerns the cluster, and does not show a new open any
        // earlier.
        if self.reports.sent.iter().any(|report| report.is_new_open) {
            self.act(Action::FinishReports);
        }
    }

    /// Sends the deferred reports that must precede `request`. Returns true if the request was merged into
    /// the report of a new open, and so need not be sent.
    pub(super) fn before_request(&mut self, request: &Request) -> bool {
        let is_affected = |report: &Deferred| match request {
            Request::Changing { file, .. } | Request::Synced { file, .. } => *file == report.file.key(),
            Request::Break { message, .. } => message.starts_with(&report.file.key()),
            Request::Handle { open, .. } | Request::Locked { open, .. } => *open == report.open,
            _ => false,
        };
        let affected = self.reports.deferred.iter_mut().find(|report| is_affected(report));
        let is_merged = affected.is_some_and(|report| report.is_alone(&self.view) && report.merge(request));
        self.send_if(|report, _| report.is_clean() || (is_affected(report) && !is_merged));
        is_merged
    }

    pub(super) fn tell(&mut self, file: FileId, request: Request) {
        if !self.before_request(&request) {
            self.send(file, request, Vec::new());
        }
    }

    pub(super) fn send_for(&mut self, file: FileId) {
        self.send_if(|report, _| report.file == file);
    }

    pub(super) fn send_due(&mut self) {
        self.send_if(|report, view| {
            let delay = if report.is_clean() { DELAY } else { DIRTY_DELAY };
            Duration::from_nanos(view.now_ns() - report.since_ns) >= delay || !report.is_alone(view)
        });
    }

    /// Samba has already stored the changes, so a refusal cannot undo them. If the cluster refuses an open,
    /// the sidecar reports it as unprotected.
    fn send_if(&mut self, is_due: impl Fn(&Deferred, &V) -> bool) {
        for due in Vec::from_iter(self.reports.deferred.extract_if(.., |report| is_due(report, &self.view))) {
            let Deferred { open, file, request, records, mut handle, sequences, .. } = due;
            match request {
                Request::CatchUp { .. } if records.is_empty() => {}
                Request::CatchUp { .. } => {
                    self.send(file, Request::CatchUp { open, handle: handle.take() }, records)
                }
                request => self.send(file, request, records),
            }
            if let Some(state) = handle {
                self.send(file, Request::Handle { open, state }, Vec::new());
            }
            if let Some(sequences) = sequences {
                let locked = Request::Locked { open, released: Vec::new(), taken: Vec::new(), sequences };
                self.send(file, locked, Vec::new());
            }
        }
    }

    fn send(&mut self, file: FileId, request: Request, records: Vec<Record>) {
        let id = ReportId(self.next_id());
        let is_new_open = matches!(request, Request::StoreOpen { .. });
        let locks_of = if let Request::Locked { open, .. } = request { Some(open) } else { None };
        self.reports.sent.push(Sent { id, file, is_new_open, locks_of, waiting: Vec::new() });
        self.act(Action::Send { report: id, request, records });
    }

    pub(super) fn committed(&mut self, id: ReportId, reply: Option<&Reply>) {
        let Some(sent) = self.reports.sent.extract_if(.., |sent| sent.id == id).next() else { return };
        if sent.is_new_open {
            self.reports.is_accepting = reply == Some(&Reply::Proceed);
        }
        self.work.scheduled.extend(sent.waiting.into_iter().map(Task::Release));
        // The open must not come back without the locks that the cluster had no room for.
        if let (Some(open), Some(Reply::Refuse { tdb_error: TdbError::Oom })) = (sent.locks_of, reply) {
            let request =
                Request::Unreported { database: Database::OpenGlobal, key: open.to_be_bytes().into() };
            self.call(Call::Ask { request, records: Vec::new() }, Awaited::Nothing);
        }
    }

    /// The timer covers only clean opens. The ticks cover the dirty ones.
    fn start_timer(&mut self) {
        let oldest = self.reports.deferred.iter().find(|report| report.is_clean());
        if let Some(oldest) = oldest.filter(|_| !self.reports.has_timer) {
            let age = Duration::from_nanos(self.view.now_ns() - oldest.since_ns);
            self.reports.has_timer = true;
            self.act(Action::SetTimer(Timer::Deferred, DELAY.saturating_sub(age)));
        }
    }

    pub(super) fn end_delay(&mut self) {
        self.reports.has_timer = false;
        self.send_due();
        self.start_timer();
    }
}
