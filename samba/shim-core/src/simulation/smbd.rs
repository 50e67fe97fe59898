//! Carries out the actions of a process, as the shim does. It has no rule of its own.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write;
use std::mem;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;

use shim_protocol::{HandleState, Prelude, Record, Request, StorageTraits};

use super::cluster::{Cluster, Details};
use super::disk::{self, Changes, Object};
use super::requests::{Handles, Write as InFlight};
use super::{Site, World};
use crate::*;

pub(super) const FILE: FileId = FileId { device: 1, inode: 1, extension: 0 };
pub(super) const DIRECTORIES: [FileId; 2] = [FileId { inode: 2, ..FILE }, FileId { inode: 3, ..FILE }];

thread_local! {
    static NOW_NS: Cell<u64> = const { Cell::new(0) };
}

/// Each reading is a little later than the last.
fn now_ns() -> u64 {
    pass(1000);
    NOW_NS.get()
}

pub(super) fn pass(duration_ns: u64) {
    NOW_NS.set(NOW_NS.get() + duration_ns);
}

pub(super) fn new_table(slots: usize) -> Unsynced {
    NOW_NS.set(1_000_000);
    Unsynced::new(Vec::from_iter((0..2 * slots).map(|_| AtomicU64::new(0))).leak(), now_ns)
}

pub(super) fn first_word(text: &str) -> String {
    text.chars().take_while(char::is_ascii_alphabetic).collect()
}

/// The structures of Samba.
#[derive(Debug, Default)]
pub(super) struct Memory {
    pub(super) properties: BTreeSet<(HandleId, Property)>,
    pub(super) state: HandleState,
    pub(super) sequence: u8,
    pub(super) requests: BTreeSet<RequestId>,
}

#[derive(Debug)]
pub(super) struct Samba {
    memory: Rc<RefCell<Memory>>,
    tracked: Rc<RefCell<BTreeSet<u32>>>,
    unsynced: Unsynced,
    site: Site,
}

impl View for Samba {
    fn now_ns(&self) -> u64 {
        now_ns()
    }
    fn unsynced(&self) -> Unsynced {
        self.unsynced
    }
    fn has(&self, handle: HandleId, property: Property) -> bool {
        self.memory.borrow().properties.contains(&(handle, property))
    }
    fn state_of(&self, _: HandleId) -> HandleState {
        self.memory.borrow().state
    }
    fn lock_sequences(&self, _: HandleId) -> Option<[u8; 64]> {
        Some([self.memory.borrow().sequence; 64])
    }
    fn exists(&self, request: RequestId) -> bool {
        self.memory.borrow().requests.contains(&request)
    }
    fn may_track_open(&self, open: u32) -> bool {
        self.tracked.borrow().contains(&open)
    }
    fn may_track_file(&self, file: FileId) -> bool {
        file == FILE && !self.tracked.borrow().is_empty()
    }
    fn may_share_file(&self, file: FileId) -> bool {
        file == FILE && self.tracked.borrow().len() > 1
    }
    fn storage(&self) -> StorageTraits {
        StorageTraits {
            is_fenced: self.site.is_fenced,
            has_sessions: self.site.has_sessions,
            has_late_writes: false,
        }
    }
    fn locking_prelude(&self) -> Option<Prelude> {
        Some(Prelude { fixed_len: 4, item_len: 1 })
    }
}

/// What responses tell a client.
#[derive(Clone, Debug, Default)]
pub(super) struct Told {
    /// The changes that must survive in any case.
    pub(super) saved: Changes,
    /// The changes that must survive if the handle comes back.
    pub(super) changed: Changes,
    /// The changes of closed handles, which must be synced soon.
    pub(super) closed: Changes,
    pub(super) revealed: Changes,
    /// The durable open of which it tells.
    pub(super) open: Option<u32>,
    pub(super) details: Details,
}

/// The response to one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Response {
    pub(super) name: String,
    pub(super) told: Told,
}

/// What a sync covers.
#[derive(Default)]
pub(super) struct Cover {
    objects: BTreeMap<Object, usize>,
    listed: Vec<crate::Changes>,
}

pub(super) struct Sync {
    /// `None` for a closed file, of whose sync the process learns nothing.
    file: Option<FileId>,
    cover: Cover,
    /// Set when the kernel has returned. The process learns of it in a later step.
    pub(super) result: Option<SyncResult>,
}

pub(super) struct Smbd {
    pub(super) mode: Mode,
    pub(super) process: Process<Samba>,
    pub(super) memory: Rc<RefCell<Memory>>,
    pub(super) handles: Handles,
    pub(super) writes: Vec<InFlight>,
    pub(super) syncs: Vec<Sync>,
    reserved: BTreeMap<FileId, Vec<Plan>>,
    /// The reports without a reply, each with the value of `has_raced` so far.
    pub(super) outbox: VecDeque<(ReportId, Request, Vec<Record>, bool)>,
    pub(super) timers: BTreeSet<Timer>,
    barriers: BTreeSet<ResponseId>,
    /// The held output, each part with the barriers that hold it.
    output: VecDeque<(BTreeSet<ResponseId>, Response)>,
    pub(super) incomplete: BTreeMap<RequestId, Response>,
    /// The requests that the event loop has yet to go on with.
    pub(super) completed: Vec<(RequestId, Option<Errno>)>,
    is_reset: bool,
    pub(super) told: Told,
    /// Whether the kernel has an error for the next sync of the file that returns.
    pub(super) has_error: bool,
    pub(super) has_seen_failure: bool,
    /// Whether something has happened that is allowed to cost a `strict` handle.
    pub(super) may_be_dirty: bool,
    pub(super) never_rests: bool,
    /// Whether the other process has begun to change the data since the open.
    pub(super) is_cache_stale: bool,
    /// Whether something else has changed the file between its examination and the commit of that.
    pub(super) has_raced: bool,
    is_racing: bool,
}

impl Smbd {
    pub(super) fn new(mode: Mode, site: Site, unsynced: Unsynced, cluster: &Cluster) -> Self {
        let memory = Rc::default();
        let view = Samba { memory: Rc::clone(&memory), tracked: Rc::clone(&cluster.tracked), unsynced, site };
        let (handles, writes, syncs, reserved, outbox, timers, barriers, output, incomplete, completed, told) =
            Default::default();
        let (
            is_reset,
            has_error,
            has_seen_failure,
            may_be_dirty,
            never_rests,
            is_cache_stale,
            has_raced,
            is_racing,
        ) = Default::default();
        Self {
            mode,
            process: Process::new(view),
            memory,
            handles,
            writes,
            syncs,
            reserved,
            outbox,
            timers,
            barriers,
            output,
            incomplete,
            completed,
            is_reset,
            told,
            has_error,
            has_seen_failure,
            may_be_dirty,
            never_rests,
            is_cache_stale,
            has_raced,
            is_racing,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.syncs.is_empty()
            && self.reserved.is_empty()
            && self.barriers.is_empty()
            && self.incomplete.is_empty()
    }
}

fn describe(request: &Request) -> String {
    let flags: &[(bool, &str)] = match *request {
        Request::StoreOpen { file_state: state, .. } => {
            &[(state.is_changing, "changing"), (state.is_dirty, "dirty")]
        }
        Request::Changing { changes_data, is_dirty, is_repeated, .. } => {
            &[(changes_data, "data"), (is_dirty, "dirty"), (is_repeated, "repeated")]
        }
        Request::Synced { is_changing, unchanged_until_ns, .. } => {
            &[(is_changing, "changing"), (unchanged_until_ns > 0, "confirmed")]
        }
        Request::CatchUp { handle, .. } => &[(handle.is_some(), "handle")],
        Request::Locked { ref taken, .. } => &[(!taken.is_empty(), "taken")],
        _ => &[],
    };
    flags
        .iter()
        .filter(|(is_set, _)| *is_set)
        .fold(first_word(&format!("{request:?}")), |text, (_, flag)| text + " " + flag)
}

impl World {
    pub(super) fn event(&mut self, at: usize, mut event: Event) -> Option<Verdict> {
        /// Ends the formatting after the name of the variant.
        struct Name(String);
        impl Write for Name {
            fn write_str(&mut self, name: &str) -> std::fmt::Result {
                self.0 += name;
                Err(std::fmt::Error)
            }
        }
        let mut verdict = None;
        loop {
            let (mut name, mut answer) = (Name(String::new()), None);
            let _ = write!(name, "{event:?}");
            self.events.insert(name.0);
            for action in self.smbds[at].process.step(event) {
                assert!(answer.is_none(), "a call is the last action");
                match action {
                    Action::Call(call) => answer = Some(self.answer(at, call)),
                    Action::Return(returned) => verdict = Some(returned),
                    action => self.carry_out(at, action),
                }
            }
            let Some(answer) = answer else { return verdict };
            event = Event::Answer(answer);
        }
    }

    fn answer(&mut self, at: usize, call: Call) -> Answer {
        match call {
            Call::Sync { plan, through, is_awaited } => {
                let mut cover = Cover::default();
                let reserved = self.smbds[at].reserved.remove(&plan.file).unwrap_or_default();
                self.add_to(at, &mut cover, &plan, true);
                reserved.iter().for_each(|plan| self.add_to(at, &mut cover, plan, false));
                let remark = if through.is_some() {
                    " through its handle"
                } else if is_awaited {
                    ""
                } else {
                    " in the background"
                };
                self.note(at, || format!("sync {:?}{remark}", Vec::from_iter(cover.objects.keys())));
                if self.site.blocks {
                    return Answer::Synced(plan.file, self.carry_out_sync(at, cover));
                }
                self.smbds[at].syncs.push(Sync { file: Some(plan.file), cover, result: None });
            }
            Call::Reserve(plan) => {
                self.note(at, || "reserve the descriptors".into());
                self.add_to(at, &mut Cover::default(), &plan, true);
                self.smbds[at].reserved.entry(plan.file).or_default().push(plan);
            }
            Call::SyncLater { .. } if self.site.blocks => return Answer::Failed,
            Call::SyncLater { plan, .. } => {
                let mut cover = Cover::default();
                self.add_to(at, &mut cover, &plan, true);
                self.note(at, || format!("sync {:?} later", Vec::from_iter(cover.objects.keys())));
                self.smbds[at].syncs.push(Sync { file: None, cover, result: None });
            }
            Call::AwaitSync(wanted) => {
                let is_wanted =
                    |sync: &mut Sync| sync.file.is_some() && wanted.is_none_or(|_| sync.file == wanted);
                let Some(sync) = self.smbds[at].syncs.extract_if(.., is_wanted).next() else {
                    return Answer::Done;
                };
                self.note(at, || "block for the sync".into());
                let result = sync.result.unwrap_or_else(|| self.carry_out_sync(at, sync.cover));
                return Answer::Synced(sync.file.unwrap(), result);
            }
            Call::Ask { request, records } => {
                self.finish_reports(at);
                self.note(at, || format!("ask {}", describe(&request)));
                if matches!(request, Request::StoreOpen { .. }) {
                    self.smbds[at].has_raced = self.smbds[at].is_racing;
                }
                return Answer::Reply(self.cluster.commit(&request, &records));
            }
            Call::Examine { handle, confirms } => {
                assert!(self.smbds[at].memory.borrow().properties.contains(&(handle, Property::Descriptor)));
                return Answer::Seen(self.examine(at, confirms));
            }
            Call::Continue => {}
            Call::Find(path) => {
                let directory = [c"a", c"b"].iter().position(|name| *name == &*path.name);
                return directory.map_or(Answer::Failed, |at| Answer::Found(DIRECTORIES[at]));
            }
        }
        Answer::Done
    }

    pub(super) fn examine(&mut self, at: usize, confirms: bool) -> Seen {
        let has_foreign_changes = self.disk.is_file_unsynced() && self.smbds[at].process.is_file_synced(FILE);
        self.smbds[at].is_racing = !self.smbds[1 - at].writes.is_empty() || has_foreign_changes;
        Seen { stamp: disk::stamp(self.disk.count(Object::File)), unchanged_until_ns: confirms.into() }
    }

    /// Adds what the shim would open for a plan. Its handles must be open, unless it was reserved.
    fn add_to(&mut self, at: usize, cover: &mut Cover, plan: &Plan, is_new: bool) {
        let is_open = |handle| {
            !is_new || self.smbds[at].memory.borrow().properties.contains(&(handle, Property::Descriptor))
        };
        let mut objects = Vec::new();
        let mut parts = Vec::new();
        if let Some(route) = &plan.route {
            assert!(
                matches!(*route, Route::Handle(id) | Route::BaseOf(id) if is_open(id))
                    || matches!(route, Route::Path(_))
            );
            objects.push(
                DIRECTORIES.iter().position(|id| *id == plan.file).map_or(Object::File, Object::Directory),
            );
            parts.extend([(plan.file, Part::Inode), (plan.file, Part::Times), (plan.file, Part::Entry)]);
            if plan.file == FILE && self.unsynced.changes(FILE, Part::Entry).is_some() {
                objects.push(Object::Directory(self.disk.directory));
                parts.push((DIRECTORIES[self.disk.directory], Part::Inode));
            }
        }
        assert!(plan.streams.iter().all(|stream| is_open(*stream)));
        objects.extend(plan.streams.first().map(|_| Object::Stream));
        for directory in plan.directories.iter().map(|path| usize::from(&*path.name == c"b")) {
            objects.push(Object::Directory(directory));
            parts.push((DIRECTORIES[directory], Part::Inode));
        }
        cover.objects.extend(objects.into_iter().map(|object| (object, self.disk.count(object))));
        cover.listed.extend(parts.into_iter().filter_map(|(file, part)| self.unsynced.changes(file, part)));
    }

    fn carry_out_sync(&mut self, at: usize, cover: Cover) -> SyncResult {
        cover.objects.iter().for_each(|(object, count)| self.disk.sync(*object, *count));
        let smbd = &mut self.smbds[at];
        if cover.objects.contains_key(&Object::File) && mem::take(&mut smbd.has_error) {
            (smbd.has_seen_failure, smbd.may_be_dirty) = (true, true);
            return SyncResult::Failed(5);
        }
        cover.listed.into_iter().for_each(crate::Changes::are_synced);
        SyncResult::Done
    }

    /// Lets a sync return from the kernel, or tells the process that it has. A script does both at once.
    pub(super) fn advance_sync(&mut self, at: usize) {
        let Some(position) = self.choose(self.smbds[at].syncs.len()) else { return };
        let Sync { file, cover, result } = self.smbds[at].syncs.remove(position);
        let ended = result.unwrap_or_else(|| self.carry_out_sync(at, cover));
        match file {
            Some(_) if result.is_none() && self.random.is_some() => {
                self.smbds[at].syncs.push(Sync { file, cover: Cover::default(), result: Some(ended) });
            }
            Some(file) => drop(self.event(at, Event::SyncEnded { file, result: ended })),
            None => {}
        }
    }

    fn carry_out(&mut self, at: usize, action: Action) {
        let smbd = &mut self.smbds[at];
        match action {
            Action::Send { report, request, records } => {
                let description = describe(&request);
                smbd.outbox.push_back((report, request, records, smbd.is_racing));
                self.note(at, || format!("send {description}"));
                if self.site.commits_at_once {
                    self.finish_reports(at);
                }
            }
            Action::FinishReports => self.finish_reports(at),
            Action::HoldOutput(response) if self.site.cannot_hold => {
                drop(self.event(at, Event::CannotHold(Some(response))))
            }
            Action::HoldOutput(response) => assert!(smbd.barriers.insert(response)),
            Action::ReleaseOutput(response) => {
                smbd.barriers.remove(&response);
                self.release_output(at);
            }
            Action::Complete { request, error } => smbd.completed.push((request, error)),
            Action::Abandon(request) => {
                smbd.incomplete.remove(&request);
                self.carry_out(at, Action::Reset);
            }
            Action::Reset => {
                smbd.is_reset = true;
                smbd.output.clear();
                self.note(at, || "reset the connection".into());
            }
            Action::Forget(file) => drop(smbd.reserved.remove(&file)),
            Action::Impersonate(handle) => {
                let has = |property| smbd.memory.borrow().properties.contains(&(handle, property));
                assert!(has(Property::OfClient) && !has(Property::Closing));
                smbd.handles.is_impersonated = true;
            }
            Action::SetTimer(timer, _) => assert!(smbd.timers.insert(timer), "{timer:?} runs twice"),
            Action::Call(_) | Action::Return(_) => unreachable!(),
        }
    }

    pub(super) fn finish_reports(&mut self, at: usize) {
        if !self.smbds[at].outbox.is_empty() {
            self.note(at, || "block for the reports".into());
        }
        while self.commit_report(at) {}
    }

    /// Returns false if there is no report.
    pub(super) fn commit_report(&mut self, at: usize) -> bool {
        let Some((report, request, records, has_raced)) = self.smbds[at].outbox.pop_front() else {
            return false;
        };
        if matches!(request, Request::Synced { .. } | Request::StoreOpen { .. }) {
            self.smbds[at].has_raced = has_raced;
        }
        let reply = Some(self.cluster.commit(&request, &records));
        self.event(at, Event::Committed { report, reply });
        true
    }

    /// Writes a response to the client's socket.
    pub(super) fn send(&mut self, at: usize, response: Response) {
        if self.smbds[at].process.has_effects() {
            self.event(at, Event::Sends);
        }
        if self.smbds[at].output.len() >= 8 {
            self.event(at, Event::CannotHold(None));
        }
        let smbd = &mut self.smbds[at];
        smbd.output.push_back((smbd.barriers.clone(), response));
        self.release_output(at);
    }

    fn release_output(&mut self, at: usize) {
        loop {
            let Smbd { output, barriers, .. } = &mut self.smbds[at];
            let Some((_, response)) = output.pop_front_if(|(before, _)| before.is_disjoint(barriers)) else {
                return;
            };
            self.deliver(at, response);
        }
    }

    pub(super) fn deliver(&mut self, at: usize, Response { name, mut told }: Response) {
        let smbd = &mut self.smbds[at];
        if smbd.is_reset {
            return;
        }
        smbd.told.saved.append(&mut told.saved);
        smbd.told.closed.append(&mut told.closed);
        smbd.told.revealed.append(&mut told.revealed);
        // A handle does not stand for what the client did before it.
        if told.open.is_some() && told.open == smbd.handles.open {
            smbd.told.open = told.open;
            smbd.told.changed.append(&mut told.changed);
            smbd.told.details = smbd.told.details.max(told.details);
        }
        self.note(at, || format!("response to {name}"));
    }
}
