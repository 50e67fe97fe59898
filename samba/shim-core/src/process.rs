//! The state of one `smbd` process, and the order of its work.
//!
//! An event may need results from outside: the reply of the sidecar, or the state of a file. So its work is a
//! list of [`Task`]s, which a [`Call`] suspends until its answer. Samba may call back into the shim
//! meanwhile. Such an event gets a list of its own, and ends before the answer comes.
//!
//! | module | decides |
//! |---|---|
//! | `files` | which files and handles are known |
//! | `opens` | the file state of a durable open, and when a file is reported |
//! | `changes` | who is told of a change, and which response acknowledges it |
//! | `syncs` | what a sync covers |
//! | `responses` | which files a response waits for, and how it is held |
//! | `lookups` | what a response reveals without a handle |
//! | `set_info`, `locks`, `closes` | the reports and syncs of these requests |
//! | `reports` | which reports may wait, and their order |

mod changes;
mod closes;
mod files;
mod locks;
mod lookups;
mod opens;
mod reports;
mod responses;
mod set_info;
mod syncs;

use std::collections::BTreeMap;
use std::mem;

use shim_protocol::Request;

use self::changes::InFlight;
use self::files::File;
use self::lookups::Lookups;
pub use self::opens::AtRest;
use self::reports::Reports;
use self::responses::{Hold, Response};
use crate::action::{Action, Call};
use crate::event::{Answer, Event, Origin, StickyTime, Timer};
use crate::ids::{ChangeId, FileId, HandleId, Path, RequestId, ResponseId, TreeId};
use crate::machine::Wait;
use crate::request::SmbRequest;
use crate::unsynced::Part;
use crate::view::View;

/// Decides every announcement, sync, report and held response of one process.
#[derive(Debug)]
pub struct Process<V> {
    view: V,
    files: BTreeMap<FileId, File>,
    handles: BTreeMap<HandleId, FileId>,
    changes: BTreeMap<ChangeId, InFlight>,
    current: CurrentRequest,
    /// The files of asynchronous writes that have ended, and for which no response waits yet. They may belong
    /// to any request in progress.
    written: Vec<FileId>,
    lookups: Lookups,
    responses: BTreeMap<ResponseId, Response>,
    reports: Reports,
    running_syncs: usize,
    is_ticking: bool,
    last_id: u64,
    work: Work,
}

/// What Samba has done since it last completed a request. It is taken as a whole.
#[derive(Debug, Default)]
struct CurrentRequest {
    /// The `strict` files whose changes the response acknowledges.
    changed: Vec<FileId>,
    /// The `strict` files whose changes this or any later response could reveal.
    revealed: Vec<FileId>,
    /// The response, if it already waits for a file.
    response: Option<ResponseId>,
    /// The client's handle whose metadata Samba has read last.
    examined: Option<HandleId>,
    /// The file that is renamed, if the changes of its records can be reported together.
    renamed: Option<FileId>,
    /// The file of the new durable open, if the response need not wait for the open's report.
    deferrable: Option<FileId>,
}

#[derive(Debug, Default)]
struct Work {
    /// The tasks that run next, in their order.
    scheduled: Vec<Task>,
    /// What the answer to the call of this step will be for.
    awaited: Option<Awaited>,
    /// The calls without an answer, each with the tasks that follow it. The last task runs first.
    suspended: Vec<(Awaited, Vec<Task>)>,
    actions: Vec<Action>,
}

/// A part of the work for an event. It makes at most one call, after everything else.
#[derive(Debug)]
enum Task {
    /// Carries out the actions of a file's machine.
    Poll(FileId),
    /// A response no longer waits for a file, but perhaps for its reports.
    Released(FileId, ResponseId),
    /// A response no longer waits for one of its files or reports.
    Release(ResponseId),
    /// Holds a response, unless it has nothing to wait for.
    Hold(ResponseId, Hold),
    Reset,
    ResetIfWaiting(ResponseId),
    Respond {
        id: RequestId,
        request: SmbRequest,
        has_succeeded: bool,
        sticky_times: Vec<StickyTime>,
    },
    SetInfo {
        response: ResponseId,
        request: CurrentRequest,
        sticky_times: Vec<StickyTime>,
    },
    /// Makes a response wait for the reports about a file so far.
    AwaitReports(FileId, ResponseId),
    /// Makes a response wait for a file.
    AwaitFile(FileId, ResponseId, Wait),
    Tell(FileId, Box<Request>),
    FinishReports,
    /// Looks up a directory, and lets the current response reveal it if this part of it has changed.
    Find(Path, Option<Part>),
    AwaitSyncs(Option<FileId>),
    AddOpen {
        handle: HandleId,
        open: u32,
        origin: Box<Origin>,
    },
    RemoveOpen(HandleId),
    /// Syncs and reports the file of a handle, if the cluster does not know it as it is.
    Settle(HandleId),
    SettleMarked(HandleId, ResponseId),
    Confirm(FileId),
    Tick(FileId),
    ReportLocks(HandleId),
    WaitAtClose(closes::Close, Wait),
    Reserve(FileId, HandleId),
    ForgetTree(TreeId),
}

/// What the answer to a call is for.
#[derive(Debug)]
enum Awaited {
    Nothing,
    Announcement { file: FileId, is_repeated: bool },
    Grant,
    Report { file: FileId, is_changing: bool },
    Settle(FileId),
    FirstKernelLock(HandleId),
    Sync,
    SyncEnd(Option<FileId>),
    Reserve(FileId),
    SyncLater(closes::Close),
    Found(Path, Option<Part>),
}

impl<V: View> Process<V> {
    /// A process without files.
    pub fn new(view: V) -> Self {
        Self {
            view,
            files: BTreeMap::new(),
            handles: BTreeMap::new(),
            changes: BTreeMap::new(),
            current: CurrentRequest::default(),
            written: Vec::new(),
            lookups: Lookups::default(),
            responses: BTreeMap::new(),
            reports: Reports::default(),
            running_syncs: 0,
            is_ticking: false,
            last_id: 0,
            work: Work::default(),
        }
    }

    /// Takes in an event, and returns what has to be done before its cause goes on.
    pub fn step(&mut self, event: Event<'_>) -> Vec<Action> {
        let mut tasks = self.take_in(event);
        loop {
            tasks.extend(self.work.scheduled.drain(..).rev());
            if let Some(awaited) = self.work.awaited.take() {
                self.work.suspended.push((awaited, tasks));
                break;
            }
            let Some(task) = tasks.pop() else { break };
            self.run(task);
        }
        mem::take(&mut self.work.actions)
    }

    /// Returns the tasks that an answer resumes.
    fn take_in(&mut self, event: Event<'_>) -> Vec<Task> {
        match event {
            Event::Answer(answer) => {
                let (awaited, tasks) = self.work.suspended.pop().expect("an answer follows its call");
                self.resume(awaited, answer);
                return tasks;
            }
            Event::Opened { handle, mode, how, request } => self.opened(handle, mode, how, request),
            Event::Protects { handle, open, mode, origin, never_rests } => {
                self.protect(handle, open, mode, origin, never_rests);
            }
            Event::Unprotects(handle) => _ = self.remove_open(handle),
            Event::Disconnects { handle, has_ended } => self.disconnect(handle, has_ended),
            Event::Closes { handle, is_protected, is_deleted } => {
                self.close(handle, is_protected, is_deleted)
            }
            Event::Freed(handle) => self.remove_handle(handle),
            Event::TreeDisconnects(tree) => self.disconnect_tree(tree),
            Event::WritesOver { file, sticky_time_ns } => self.write_over(file, sticky_time_ns),
            Event::ChangeBegins { id, file, handle, mode, operation, request } => {
                self.files.entry(file).or_default().machine.requires(mode);
                self.begin_change(id, file, handle, operation, request);
            }
            Event::ChangeEnds(id) => self.end_change(id),
            Event::WriteEnds { id, request } => self.end_write(id, request),
            Event::WriteCancelled(id) => self.cancel_write(id),
            Event::NamesChange(directory) => self.view.unsynced().note(directory, Part::Inode),
            Event::EntryChanged { id, directory, to } => self.change_entry(id, directory, to),
            Event::Renames(file) => self.current.renamed = file,
            Event::DirectoryMovesTo(path) => self.move_directory(path),
            Event::StreamNamesSynced { file, result, is_complete } => {
                self.end_sync_of_stream_names(file, result, is_complete);
            }
            Event::Breaks(file) => self.note_break(file),
            Event::Touched { handle, confirms } => self.touched(handle, confirms),
            Event::Examined(handle) => self.current.examined = Some(handle),
            Event::LookedAt { file, tree, name } => self.look_at(file, tree, name),
            Event::Missed(directory) => self.miss(directory),
            Event::Reached(path) => self.reach(path),
            Event::Completes { id, request, has_succeeded, sticky_times } => {
                self.complete(id, request, has_succeeded, sticky_times);
            }
            Event::Flushes { request, handle, has_write_caching } => {
                self.flush(request, handle, has_write_caching);
            }
            Event::Sends => self.before_output(),
            Event::CannotHold(response) => self.wait_instead_of_holding(response),
            Event::Locks { file, open, version, lock, is_taken } => {
                self.hold_back_lock(file, open, version, lock, is_taken);
            }
            Event::LockEnds { handle, has_kernel_locks } => self.end_lock(handle, has_kernel_locks),
            Event::Relocked(handle) => self.relocked(handle),
            Event::StoresNewOpen { open, request, records } => self.grant(open, request, records),
            Event::Stores(record) => self.postpone(record),
            Event::ChangesRecord { database, key } => self.before_change(database, key),
            Event::Asks(request) => _ = self.before_request(request),
            Event::Committed { report, reply } => self.committed(report, reply.as_ref()),
            Event::SyncEnded { file, result } => {
                self.impersonate_user_of(file);
                self.end_sync(file, result);
            }
            Event::OtherSyncEnded { file, result } => self.end_other_sync(file, result),
            Event::Timer(Timer::Tick) => self.tick(),
            Event::Timer(Timer::Deferred) => self.end_delay(),
            Event::Forked => self.reports = Reports::default(),
        }
        Vec::new()
    }

    fn run(&mut self, task: Task) {
        match task {
            Task::Poll(file) => self.poll(file),
            Task::Released(file, response) => self.released(file, response),
            Task::Release(response) => self.release(response),
            Task::Hold(response, hold) => self.hold(response, hold),
            Task::Reset => self.act(Action::Reset),
            Task::ResetIfWaiting(response) => self.reset_if_waiting(response),
            Task::Respond { id, request, has_succeeded, sticky_times } => {
                self.respond(id, request, has_succeeded, sticky_times);
            }
            Task::SetInfo { response, request, sticky_times } => {
                self.end_set_info(response, &request, &sticky_times);
            }
            Task::AwaitReports(file, response) => self.await_reports(file, response),
            Task::AwaitFile(file, response, wait) => self.await_file(file, response, wait, false),
            Task::Tell(file, request) => self.tell(file, *request),
            Task::FinishReports => self.act(Action::FinishReports),
            Task::Find(path, part) => self.call(Call::Find(path.clone()), Awaited::Found(path, part)),
            Task::AwaitSyncs(file) => self.call(Call::AwaitSync(file), Awaited::SyncEnd(file)),
            Task::AddOpen { handle, open, origin } => self.add_open(handle, open, *origin),
            Task::RemoveOpen(handle) => _ = self.remove_open(handle),
            Task::Settle(handle) => self.settle(handle),
            Task::SettleMarked(handle, response) => self.settle_marked(handle, response),
            Task::Confirm(file) => self.confirm(file),
            Task::Tick(file) => self.tick_file(file),
            Task::ReportLocks(handle) => self.report_locks(handle),
            Task::WaitAtClose(close, wait) => self.wait_at_close(close, wait),
            Task::Reserve(file, handle) => self.reserve(file, handle),
            Task::ForgetTree(tree) => self.forget_tree(tree),
        }
    }

    fn resume(&mut self, awaited: Awaited, answer: Answer) {
        let seen = if let Answer::Seen(seen) = answer { Some(seen) } else { None };
        match (awaited, answer) {
            (Awaited::Announcement { file, is_repeated }, answer) => {
                self.announced(file, is_repeated, &answer)
            }
            (Awaited::Grant, answer) => self.granted(answer),
            (Awaited::Report { file, is_changing }, _) => self.report(file, is_changing, seen),
            (Awaited::Settle(file), _) => self.settle_as(file, seen),
            (Awaited::FirstKernelLock(handle), _) => self.compare_locked(handle, seen),
            (Awaited::Sync, Answer::Synced(file, result)) => self.end_sync(file, result),
            (Awaited::SyncEnd(wanted), Answer::Synced(file, result)) => {
                self.end_sync(file, result);
                self.then(Task::AwaitSyncs(wanted));
            }
            (Awaited::Reserve(_), Answer::Synced(file, result)) => self.end_other_sync(file, result),
            (Awaited::Reserve(file), _) => _ = self.with(file, |known| known.has_reserved = true),
            (Awaited::SyncLater(close), Answer::Done) => self.then(Task::WaitAtClose(close, Wait::Nothing)),
            (Awaited::SyncLater(close), _) => self.then(Task::WaitAtClose(close, Wait::Clients)),
            (Awaited::Found(path, part), Answer::Found(directory)) => self.found(directory, path, part),
            (Awaited::Nothing | Awaited::Sync | Awaited::SyncEnd(_) | Awaited::Found(..), _) => {}
        }
    }

    /// Schedules a task after those that the running one has scheduled, and before all others.
    fn then(&mut self, task: Task) {
        self.work.scheduled.push(task);
    }

    fn act(&mut self, action: Action) {
        self.work.actions.push(action);
    }

    fn call(&mut self, call: Call, awaited: Awaited) {
        self.act(Action::Call(call));
        self.work.awaited = Some(awaited);
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

#[cfg(test)]
impl<V: View> Process<V> {
    /// Whether the process remembers nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
            && self.handles.is_empty()
            && self.changes.is_empty()
            && self.responses.is_empty()
            && self.work.suspended.is_empty()
            && self.running_syncs == 0
    }

    pub(crate) fn is_file_synced(&self, file: FileId) -> bool {
        self.files.get(&file).is_none_or(|known| known.machine.is_synced())
    }
}
