//! Turns commands into the events that Samba would cause. A command that does not fit the state does nothing.
//!
//! Three words model a Samba that the shim does not understand: with `unknown`, the shim does not know the
//! request of a change, and cannot hold the output either; with `unseen`, it misses the end of the request;
//! with `blind`, it does not find the request's handle.

use std::ffi::CStr;

use shim_protocol::{Database, FileState, HandleState, Intent, Record, Reply, Request};

use super::World;
use super::cluster::Details;
use super::disk::{self, Changes, Object};
use super::smbd::{self, DIRECTORIES, FILE, Response, Told};
use crate::*;

const TREE: TreeId = TreeId(0);
const NAMES: [&CStr; 2] = [c"a", c"b"];
const PATHS: [&CStr; 2] = [c"a/file", c"b/file"];

/// The handles of a process: one of the file, of its stream, and of the directory `a`.
#[derive(Default)]
pub(super) struct Handles {
    ids: [Option<HandleId>; 3],
    /// The changes that were made through each.
    changes: [Changes; 3],
    /// The persistent id of the first, if it is durable.
    pub(super) open: Option<u32>,
    details: Details,
    has_write_caching: bool,
    pub(super) is_impersonated: bool,
}

/// An asynchronous write.
pub(super) struct Write {
    id: ChangeId,
    command: String,
    /// Whether it has reached the page cache, and then whether the VFS has returned.
    steps: u8,
}

/// A command of one process.
#[derive(Clone, Copy)]
struct Command<'a> {
    at: usize,
    text: &'a str,
}

impl Command<'_> {
    fn has(self, word: &str) -> bool {
        self.text.split(' ').any(|own| own == word)
    }

    /// The index of its handle.
    fn slot(self) -> usize {
        usize::from(self.has("stream")) + 2 * usize::from(self.has("directory"))
    }

    fn request(self, kind: Kind, handle: Option<HandleId>) -> SmbRequest {
        SmbRequest { kind, handle: handle.filter(|_| !self.has("blind")) }
    }

    fn known(self, kind: Kind, handle: Option<HandleId>) -> Option<SmbRequest> {
        (!self.has("unknown")).then(|| self.request(kind, handle))
    }
}

fn path(name: &CStr) -> Path {
    Path { tree: TREE, name: name.into() }
}

fn record(database: Database, count: u8) -> Record {
    Record { database, key: FILE.key().into(), value: Some(vec![0, 0, 0, 0, count]) }
}

impl World {
    pub(super) fn run(&mut self, at: usize, text: &str) {
        let command = Command { at, text };
        let (verb, count) =
            (text.split(' ').next().unwrap(), text.split(' ').find_map(|word| word.parse().ok()));
        self.cluster.refuses |= command.has("refused") && verb != "open";
        for _ in 0..count.unwrap_or(1) {
            match (verb, self.smbds[at].handles.ids[command.slot()]) {
                ("open", None) => self.open(command),
                ("close", Some(handle)) => self.close(command, handle),
                ("reconnect", Some(handle)) => self.reconnect(command, handle),
                ("write", Some(handle)) => self.begin_write(command, handle),
                ("write-now" | "resize" | "set-time" | "update-time" | "seek" | "mark", Some(handle)) => {
                    self.change(command, handle)
                }
                ("rename", Some(handle)) => self.rename(command, handle),
                ("read" | "query" | "other-request", Some(handle)) => self.read(command, handle),
                ("flush", Some(handle)) => self.flush(command, handle),
                ("lock", Some(handle)) => self.lock(command, handle),
                ("list" | "miss" | "notify", _) => self.look_up(command),
                ("disconnect-tree", _) => self.disconnect_tree(at),
                (verb, _) => self.run_in_event_loop(command, verb),
            }
            self.go_on_with_completed(at);
        }
    }

    fn run_in_event_loop(&mut self, command @ Command { at, .. }: Command, verb: &str) {
        match verb {
            "advance" => self.advance_write(at),
            "cancel" => self.cancel_write(at),
            "sync" => self.advance_sync(at),
            "commit" => _ = self.commit_report(at),
            "tick" | "delay" => {
                let (timer, duration_ns) =
                    if verb == "tick" { (Timer::Tick, 100_000_000) } else { (Timer::Deferred, 5_000_000) };
                smbd::pass(duration_ns);
                if self.smbds[at].timers.remove(&timer) {
                    self.smbds[at].handles.is_impersonated = false;
                    let syncs = self.smbds[at].syncs.len();
                    self.event(at, Event::Timer(timer));
                    let smbd = &self.smbds[at];
                    assert!(
                        smbd.syncs.len() <= syncs
                            || smbd.handles.is_impersonated
                            || smbd.handles.ids[0].is_none()
                    );
                }
            }
            "look" => {
                for AtRest { handle, change_time_ns, is_due } in self.smbds[at].process.files_at_rest() {
                    if is_due || change_time_ns != disk::stamp(self.disk.count(Object::File)).change_time_ns {
                        self.event(at, Event::Touched { handle, confirms: is_due });
                    }
                }
            }
            "touch" => {
                let number = self.next_id();
                self.disk.incidental.insert(number);
                self.disk.change(Object::File, number);
                (0..2).for_each(|at| self.disturb(at));
                self.smbds.iter_mut().for_each(|smbd| smbd.has_raced = true);
            }
            "break" => {
                self.event(at, Event::Breaks(FILE));
                self.ask(at, &Request::Break { receiver: [0; 24], message: FILE.key().into() });
            }
            "name-stream" => {
                let result = if command.has("failed") { SyncResult::Failed(5) } else { SyncResult::Done };
                if self.has_faults || self.random.is_none() {
                    self.smbds[at].may_be_dirty = true;
                    self.event(at, Event::StreamNamesSynced { file: Some(FILE), result, is_complete: false });
                }
            }
            "move-directory" => {
                self.event(at, Event::DirectoryMovesTo(NAMES[0]));
                self.unsynced.note(DIRECTORIES[0], Part::Entry);
            }
            "fork" => drop(self.event(at, Event::Forked)),
            "fail" => {
                self.disk.fail();
                self.smbds.iter_mut().for_each(|smbd| smbd.has_error = true);
            }
            "cancel-sync" => {
                let running = self.smbds[at].syncs.iter_mut().find(|sync| sync.result.is_none());
                running.into_iter().for_each(|sync| sync.result = Some(SyncResult::Cancelled));
            }
            "other-sync" if self.smbds[at].has_error && self.smbds[at].handles.ids[0].is_some() => {
                let smbd = &mut self.smbds[at];
                (smbd.has_error, smbd.has_seen_failure, smbd.may_be_dirty) = (false, true, true);
                self.event(at, Event::OtherSyncEnded { file: FILE, result: SyncResult::Failed(5) });
            }
            _ => {}
        }
    }

    fn set(&mut self, at: usize, handle: HandleId, properties: &[Property]) {
        self.smbds[at]
            .memory
            .borrow_mut()
            .properties
            .extend(properties.iter().map(|property| (handle, *property)));
    }

    fn free(&mut self, at: usize, slot: usize) {
        let handle = self.smbds[at].handles.ids[slot].take().unwrap();
        self.smbds[at].memory.borrow_mut().properties.retain(|(of, _)| *of != handle);
        self.event(at, Event::Freed(handle));
    }

    /// Notes that the reports of a process may be outdated before they are committed.
    fn disturb(&mut self, at: usize) {
        self.smbds[at].outbox.iter_mut().for_each(|(.., has_raced)| *has_raced = true);
    }

    fn ask(&mut self, at: usize, request: &Request) {
        self.event(at, Event::Asks(request));
        self.finish_reports(at);
    }

    /// Samba stores a record, as in the shim's layer `records`.
    fn store(&mut self, at: usize, record: Record) {
        let process = &self.smbds[at].process;
        let is_postponed = match process.may_postpone(record.database, &record.key) {
            true => self.event(at, Event::Stores(record.clone())) == Some(Verdict::Postponed),
            false => {
                record.database == Database::Locking
                    && process.has_deferred(&record.key, || record.value.clone())
            }
        };
        if !is_postponed {
            self.event(at, Event::ChangesRecord { database: record.database, key: &record.key });
            let is_part_of_close = self.smbds[at].process.closes_only_open(FILE);
            if let Some(open) =
                self.smbds[at].handles.open.filter(|open| self.cluster.has(*open) && !is_part_of_close)
            {
                self.ask(at, &Request::NextDeletion);
                self.note(at, || "ask Store".into());
                self.cluster.store(open, &record);
            }
        }
    }

    /// What a response tells about the durable handle, and about these changes.
    fn response(&self, command: Command, changes: Changes) -> Response {
        let smbd = &self.smbds[command.at];
        let saved = if smbd.mode == Mode::Relaxed { Changes::new() } else { changes.clone() };
        let told = Told { saved, changed: changes, open: smbd.handles.open, ..Told::default() };
        Response { name: command.text.split(' ').next().unwrap().into(), told }
    }

    fn complete(&mut self, command @ Command { at, .. }: Command, request: SmbRequest, response: Response) {
        if command.has("unknown") {
            return self.deliver(at, response);
        }
        if command.has("unseen") {
            return self.send(at, response);
        }
        let id = RequestId(self.next_id());
        let stamp = disk::stamp(self.disk.count(Object::File));
        let (time_ns, is_of_write, may_be_lost) =
            (Some(stamp.write_time_ns), command.has("of-write"), self.site.has_sessions);
        let sticky =
            if request.kind == Kind::SetInfo { self.smbds[at].process.sticky_handles() } else { Vec::new() };
        let sticky_times = sticky
            .into_iter()
            .map(|handle| StickyTime { handle, time_ns, is_of_write, may_be_lost })
            .collect();
        let has_succeeded = !command.has("failed") && !command.has("miss");
        let verdict = self.event(at, Event::Completes { id, request, has_succeeded, sticky_times });
        self.follow(at, id, verdict, response);
    }

    fn follow(&mut self, at: usize, id: RequestId, verdict: Option<Verdict>, response: Response) {
        match verdict {
            Some(Verdict::Waits) => {
                self.smbds[at].memory.borrow_mut().requests.insert(id);
                self.smbds[at].incomplete.insert(id, response);
            }
            Some(Verdict::Fails(_)) => {
                self.send(at, Response { name: response.name + ", with an error", told: Told::default() })
            }
            _ => self.send(at, response),
        }
    }

    fn go_on_with_completed(&mut self, at: usize) {
        while let Some((id, error)) = self.smbds[at].completed.pop() {
            self.smbds[at].memory.borrow_mut().requests.remove(&id);
            let response =
                self.smbds[at].incomplete.remove(&id).expect("only a request that waits is completed");
            self.follow(at, id, error.map(Verdict::Fails), response);
        }
    }

    fn open(&mut self, command @ Command { at, .. }: Command) {
        let (slot, id, mode) = (command.slot(), HandleId(self.next_id()), self.smbds[at].mode);
        self.set(at, id, &[Property::OfClient, Property::Descriptor, Property::WriteAccess]);
        self.set(
            at,
            id,
            [&[Property::DeleteAccess][..], &[Property::StreamName, Property::Base], &[Property::Directory]]
                [slot],
        );
        self.smbds[at].handles.ids[slot] = Some(id);
        // The other process handles a lease break.
        if slot < 2 && std::mem::take(&mut self.smbds[1 - at].handles.has_write_caching) {
            self.event(1 - at, Event::ChangesRecord { database: Database::Locking, key: &FILE.key() });
            self.finish_reports(1 - at);
            self.go_on_with_completed(1 - at);
        }
        let (mut changes, mut how) = (Changes::new(), Opening::Existing);
        if command.has("new") {
            self.event(at, Event::NamesChange(DIRECTORIES[0]));
            changes = [Object::File, Object::Directory(0)].map(|object| self.change_disk(object)).into();
            self.disk.first_name = changes.last().copied();
            // Samba sets the owner of the file before it knows the file's id.
            let (change, file, request) =
                (ChangeId(self.next_id()), FileId::default(), command.known(Kind::Create, None));
            let (handle, operation) = (Some(Handle { id, file, tree: TREE }), Operation::SetMetadata);
            if request.is_none() {
                self.event(at, Event::ChangeBegins { id: change, file, handle, mode, operation, request });
                self.event(at, Event::ChangeEnds(change));
            }
            how = Opening::Created;
        } else if command.has("overwrite") {
            changes.insert(self.change_now(command, Kind::Create, id, Operation::Resize));
            how = Opening::Overwritten;
        }
        self.smbds[at].handles.changes[slot].clone_from(&changes);
        let handle = Handle { id, file: if slot == 2 { DIRECTORIES[0] } else { FILE }, tree: TREE };
        self.event(at, Event::Opened { handle, mode, how, request: command.known(Kind::Create, None) });
        if mode == Mode::Strict && slot == 0 {
            self.event(at, Event::Reached(path(PATHS[self.disk.directory])));
        }
        if command.has("durable") {
            self.grant(command, handle);
        }
        let mut response = self.response(command, changes);
        if slot == 0 && !command.has("unknown") {
            response.told.revealed = self.disk.visible(Object::File);
        }
        self.complete(command, command.request(Kind::Create, None), response);
    }

    fn grant(&mut self, command @ Command { at, .. }: Command, handle: Handle) {
        let (open, mode) = (self.next_id() as u32, self.smbds[at].mode);
        let has_write_caching = self.smbds[1 - at].handles.ids[..2] == [None; 2];
        self.smbds[at].memory.replace_with(|memory| smbd::Memory {
            state: HandleState::default(),
            sequence: 0,
            ..std::mem::take(memory)
        });
        let (seen, has_created) = (self.examine(at, false), command.has("new"));
        let origin = Origin::New { seen, born_ns: 1, root_device: 2, has_created, has_write_caching };
        let never_rests = command.has("future-time");
        let verdict = self.event(at, Event::Protects { handle, open, mode, origin, never_rests });
        let Some(Verdict::FileState(file_state @ FileState { born_ns: 1, root_device: 2, .. })) = verdict
        else {
            panic!("{verdict:?}")
        };
        let (intent, (value, tree_id, deletes_file, reopens_silently, groups)) =
            (Intent::New, Default::default());
        let request = Request::StoreOpen {
            open,
            intent,
            value,
            tree_id,
            deletes_file,
            has_created,
            reopens_silently,
            file_state,
            groups,
        };
        self.event(at, Event::ChangesRecord { database: Database::OpenGlobal, key: &open.to_be_bytes() });
        self.finish_reports(at);
        self.cluster.refuses = command.has("refused");
        let verdict = self
            .event(at, Event::StoresNewOpen { open, request, records: vec![record(Database::Locking, 0)] });
        self.cluster.refuses = false;
        if verdict != Some(Verdict::Reply(Reply::Proceed)) {
            self.event(at, Event::Unprotects(handle.id));
            return;
        }
        let smbd = &mut self.smbds[at];
        (smbd.handles.open, smbd.handles.has_write_caching, smbd.handles.details) =
            (Some(open), has_write_caching, Details::default());
        (smbd.is_cache_stale, smbd.never_rests) = (false, smbd.never_rests || never_rests);
    }

    fn forget_open(&mut self, at: usize) {
        let smbd = &mut self.smbds[at];
        smbd.told = Told {
            open: None,
            changed: Changes::new(),
            details: Details::default(),
            ..std::mem::take(&mut smbd.told)
        };
        smbd.handles.has_write_caching = false;
        if let Some(open) = smbd.handles.open.take() {
            self.event(at, Event::ChangesRecord { database: Database::OpenGlobal, key: &open.to_be_bytes() });
            if self.cluster.has(open) {
                self.ask(at, &Request::NextDeletion);
                self.cluster.close(open);
            }
        }
    }

    /// Whether Samba would go on with a request that waits for the handle's other requests.
    fn has_no_requests(&self, at: usize) -> bool {
        self.smbds[at].writes.is_empty()
            && self.smbds[at].incomplete.values().all(|response| response.name == "close")
    }

    /// Returns the response to a CLOSE.
    fn close_handle(&mut self, command @ Command { at, .. }: Command, handle: HandleId) -> Response {
        let slot = command.slot();
        self.set(at, handle, &[Property::Closing]);
        if slot == 0 {
            self.event(at, Event::ChangesRecord { database: Database::Locking, key: &FILE.key() });
        }
        let is_deleted =
            self.smbds[at].memory.borrow().properties.contains(&(handle, Property::DeleteOnClose));
        if is_deleted {
            let id = self.begin_change(command, None, Operation::Unlink, command.known(Kind::Close, None));
            let removal = self.change_disk(Object::Directory(self.disk.directory));
            self.smbds[at].handles.changes[slot].insert(removal);
            self.event(at, Event::EntryChanged { id, directory: path(NAMES[self.disk.directory]), to: None });
            self.event(at, Event::ChangeEnds(id));
        }
        self.event(at, Event::Closes { handle, is_protected: !command.has("unprotected"), is_deleted });
        if slot == 0 {
            self.forget_open(at);
        }
        self.free(at, slot);
        let changes = std::mem::take(&mut self.smbds[at].handles.changes[slot]);
        let mut response = self.response(command, changes.clone());
        response
            .told
            .saved
            .extend(changes.iter().filter(|_| self.site.is_fenced && !command.has("unprotected")));
        response.told.closed = changes;
        response
    }

    fn close(&mut self, command: Command, handle: HandleId) {
        let is_written =
            self.smbds[command.at].incomplete.values().any(|response| response.name == "write-now");
        if self.has_no_requests(command.at) || (command.slot() > 0 && !is_written) {
            let response = self.close_handle(command, handle);
            self.complete(command, command.request(Kind::Close, None), response);
        }
    }

    fn disconnect_tree(&mut self, at: usize) {
        if !self.has_no_requests(at) {
            return;
        }
        for text in ["close stream unknown", "close unknown", "close directory unknown"] {
            let command = Command { at, text };
            self.smbds[at].handles.ids[command.slot()].map(|handle| self.close_handle(command, handle));
        }
        self.event(at, Event::TreeDisconnects(TREE));
        let request = SmbRequest { kind: Kind::Unrevealing, handle: None };
        self.complete(
            Command { at, text: "disconnect-tree" },
            request,
            Response { name: "disconnect-tree".into(), told: Told::default() },
        );
    }

    /// The client loses its connection, and reclaims the handle in the same process.
    fn reconnect(&mut self, command @ Command { at, .. }: Command, handle: HandleId) {
        let Some(open) = self.smbds[at].handles.open.filter(|_| self.has_no_requests(at)) else { return };
        self.event(at, Event::Disconnects { handle, has_ended: false });
        if let Some(time_ns) = self.smbds[at].process.replaced_write_time_ns(FILE) {
            self.note(at, || format!("restore the write time {time_ns}"));
        }
        self.event(at, Event::ChangesRecord { database: Database::Locking, key: &FILE.key() });
        self.event(at, Event::Closes { handle, is_protected: true, is_deleted: false });
        self.event(at, Event::Disconnects { handle, has_ended: true });
        self.event(at, Event::ChangesRecord { database: Database::OpenGlobal, key: &open.to_be_bytes() });
        self.ask(at, &Request::NextDeletion);
        let properties = self.smbds[at].memory.borrow().properties.clone();
        self.free(at, 0);
        let count = self.disk.count(Object::File);
        let Some(known) = self.cluster.file_state(open).filter(|_| self.cluster.gives_back(open, count))
        else {
            let smbd = &self.smbds[at];
            assert!(
                smbd.is_cache_stale || smbd.has_raced || smbd.may_be_dirty || !self.cluster.has(open),
                "a lost connection costs the handle"
            );
            return self.forget_open(at);
        };
        let id = HandleId(self.next_id());
        self.set(
            at,
            id,
            &Vec::from_iter(
                properties.into_iter().filter(|(of, _)| *of == handle).map(|(_, property)| property),
            ),
        );
        self.smbds[at].handles.ids[0] = Some(id);
        let (handle, mode) = (Handle { id, file: FILE, tree: TREE }, self.smbds[at].mode);
        if self.site.has_kernel_locks && self.smbds[at].handles.details.locks > 0 {
            self.event(at, Event::Relocked(handle));
        }
        let origin = Origin::Reclaimed { known, accepted: disk::stamp(count) };
        self.event(at, Event::Protects { handle, open, mode, origin, never_rests: false });
        self.complete(command, command.request(Kind::Create, None), self.response(command, Changes::new()));
    }

    fn change_disk(&mut self, object: Object) -> u64 {
        let number = self.next_id();
        self.disk.change(object, number);
        number
    }

    fn begin_change(
        &mut self,
        command @ Command { at, .. }: Command,
        handle: Option<HandleId>,
        operation: Operation,
        request: Option<SmbRequest>,
    ) -> ChangeId {
        let is_data = matches!(operation, Operation::Write | Operation::Resize) && !command.has("stream");
        if is_data {
            let is_sticky = self.smbds[at].memory.borrow().state.is_write_time_sticky;
            let sticky_time_ns = is_sticky.then(|| disk::stamp(self.disk.count(Object::File)).write_time_ns);
            self.event(at, Event::WritesOver { file: FILE, sticky_time_ns });
        }
        let handle = handle.map(|id| Handle { id, file: FILE, tree: TREE });
        let (id, mode) = (ChangeId(self.next_id()), self.smbds[at].mode);
        self.event(at, Event::ChangeBegins { id, file: FILE, handle, mode, operation, request });
        let other = &mut self.smbds[1 - at];
        other.is_cache_stale |= other.handles.open.is_some() && is_data;
        self.disturb(1 - at);
        id
    }

    fn change_now(
        &mut self,
        command @ Command { at, .. }: Command,
        kind: Kind,
        handle: HandleId,
        operation: Operation,
    ) -> u64 {
        let id = self.begin_change(command, Some(handle), operation, command.known(kind, Some(handle)));
        let mut number = self.change_disk(Object::File);
        if command.has("stream") {
            // Of the file itself, only the change time changes.
            self.disk.incidental.insert(number);
            number = self.change_disk(Object::Stream);
        }
        self.event(at, Event::ChangeEnds(id));
        number
    }

    fn change(&mut self, command @ Command { at, .. }: Command, handle: HandleId) {
        let is_sticky = self.smbds[at].memory.borrow().state.is_write_time_sticky;
        if command.has("update-time") {
            if !is_sticky {
                let number = self.change_now(
                    Command { at, text: "unknown" },
                    Kind::Write,
                    handle,
                    Operation::SetWriteTime,
                );
                self.disk.incidental.insert(number);
            }
            return;
        }
        let kind = if command.has("write-now") { Kind::Write } else { Kind::SetInfo };
        self.event(at, Event::Examined(handle));
        let operation = match command.text.split(' ').next().unwrap() {
            "write-now" => Some(Operation::Write),
            "resize" => Some(Operation::Resize),
            "set-time" => {
                self.set(at, handle, &[Property::StickyTime]);
                self.smbds[at].memory.borrow_mut().state.is_write_time_sticky = true;
                self.store(at, record(Database::Locking, self.smbds[at].handles.details.renames));
                Some(Operation::SetWriteTime)
            }
            "mark" => {
                self.set(at, handle, &[Property::DeleteOnClose]);
                self.smbds[at].memory.borrow_mut().state.has_marked_file ^= true;
                None
            }
            _ => {
                self.smbds[at].memory.borrow_mut().state.position += 1;
                None
            }
        };
        let changes =
            Changes::from_iter(operation.map(|operation| self.change_now(command, kind, handle, operation)));
        self.smbds[at].handles.changes[command.slot()].extend(&changes);
        let mut response = self.response(command, changes);
        if command.has("seek") {
            response.told.details.position = self.smbds[at].memory.borrow().state.position;
        }
        if command.has("failed") {
            response.told = Told::default();
        }
        self.complete(command, command.request(kind, (kind == Kind::Write).then_some(handle)), response);
    }

    fn rename(&mut self, command @ Command { at, .. }: Command, handle: HandleId) {
        let (from, to) = (self.disk.directory, 1 - self.disk.directory);
        let smbd = &self.smbds[at];
        let is_exclusive = smbd.process.only_open(FILE).is_some()
            && smbd.handles.has_write_caching
            && !command.has("unknown");
        self.event(at, Event::Examined(handle));
        self.event(at, Event::Renames(is_exclusive.then_some(FILE)));
        let id = self.begin_change(command, None, Operation::Link, command.known(Kind::SetInfo, None));
        DIRECTORIES.into_iter().for_each(|directory| drop(self.event(at, Event::NamesChange(directory))));
        let changes = Changes::from(
            [Object::Directory(from), Object::Directory(to)].map(|object| self.change_disk(object)),
        );
        let change_time = self.change_disk(Object::File);
        self.disk.incidental.insert(change_time);
        self.event(at, Event::EntryChanged { id, directory: path(NAMES[from]), to: Some(path(NAMES[to])) });
        self.event(at, Event::ChangeEnds(id));
        self.disk.move_file();
        self.smbds[at].handles.details.renames += 1;
        let renames = self.smbds[at].handles.details.renames;
        self.store(at, record(Database::Locking, renames));
        self.smbds[at].handles.changes[0].extend(&changes);
        let mut response = self.response(command, changes);
        response.told.details.renames = renames;
        self.complete(command, command.request(Kind::SetInfo, None), response);
    }

    fn begin_write(&mut self, command: Command, handle: HandleId) {
        let kind = if command.has("copy") { Kind::Ioctl } else { Kind::Write };
        let id =
            self.begin_change(command, Some(handle), Operation::Write, command.known(kind, Some(handle)));
        self.smbds[command.at].writes.push(Write { id, command: command.text.into(), steps: 0 });
    }

    /// Lets a write reach the page cache, or end if it has. A copy completes its request in a third step.
    fn advance_write(&mut self, at: usize) {
        let Some(position) = self.choose(self.smbds[at].writes.len()) else { return };
        self.smbds[at].writes[position].steps += 1;
        let Write { id, ref command, steps } = self.smbds[at].writes[position];
        let text = command.clone();
        let (command, handle) = (Command { at, text: &text }, self.smbds[at].handles.ids[0]);
        if steps == 1 {
            self.smbds[at].handles.changes[0].insert(id.0);
            return self.disk.change(Object::File, id.0);
        }
        let (request, response) = (RequestId(self.next_id()), self.response(command, [id.0].into()));
        let verdict = (steps == 2).then(|| self.event(at, Event::WriteEnds { id, request })).flatten();
        if steps == 2 && command.has("copy") && verdict.is_none() {
            return;
        }
        self.smbds[at].writes.remove(position);
        match verdict {
            None => self.complete(
                command,
                command.request(if steps == 2 { Kind::Write } else { Kind::Ioctl }, handle),
                response,
            ),
            verdict => self.follow(at, request, verdict, response),
        }
    }

    fn cancel_write(&mut self, at: usize) {
        let cancelled = self.smbds[at].writes.extract_if(.., |write| write.steps < 2).next();
        if let Some(Write { id, .. }) = cancelled {
            self.smbds[at].handles.changes[0].remove(&id.0);
            self.disk.incidental.insert(id.0);
            self.smbds[at].never_rests = true;
            self.event(at, Event::WriteCancelled(id));
        }
    }

    fn read(&mut self, command @ Command { at, .. }: Command, handle: HandleId) {
        let request = match command.text.split(' ').next().unwrap() {
            "read" => command.request(Kind::Read, Some(handle)),
            "query" => command.request(Kind::QueryInfo, None),
            _ => command.request(Kind::Unknown, None),
        };
        if request.kind == Kind::QueryInfo {
            self.event(at, Event::Examined(handle));
        }
        let mut response = self.response(command, Changes::new());
        response.told.revealed = self.disk.visible(Object::File);
        self.complete(command, request, response);
    }

    /// A listing of the directory `a`, a notification about it, or a CREATE that finds no such name there.
    fn look_up(&mut self, command @ Command { at, .. }: Command) {
        let is_strict = self.smbds[at].mode == Mode::Strict;
        let mut response = self.response(command, Changes::new());
        response.told.revealed = self.disk.visible(Object::Directory(0));
        let kind = match (command.has("miss"), self.smbds[at].handles.ids[2]) {
            (true, _) => {
                self.event(at, Event::Missed(is_strict.then(|| path(NAMES[0]))));
                Kind::Create
            }
            (false, None) => return,
            (false, Some(_)) if command.has("notify") => Kind::Notify,
            (false, Some(_)) => {
                if is_strict && self.disk.directory == 0 {
                    self.event(at, Event::LookedAt { file: FILE, tree: TREE, name: PATHS[0] });
                    response.told.revealed.extend(self.disk.visible(Object::File));
                }
                Kind::QueryDirectory
            }
        };
        self.complete(command, command.request(kind, None), response);
    }

    fn flush(&mut self, command @ Command { at, .. }: Command, handle: HandleId) {
        let smbd = &self.smbds[at];
        if smbd.process.protects(FILE) {
            let mut response = self.response(command, Changes::new());
            let is_in_flight = |number: &&u64| smbd.writes.iter().any(|write| write.id.0 == **number);
            response.told.saved.extend(smbd.handles.changes[0].iter().filter(|number| !is_in_flight(number)));
            let (has_write_caching, request) = (smbd.handles.has_write_caching, RequestId(self.next_id()));
            let verdict = self.event(at, Event::Flushes { request, handle, has_write_caching });
            self.follow(at, request, verdict, response);
        }
    }

    fn lock(&mut self, command @ Command { at, .. }: Command, handle: HandleId) {
        let Some(open) = self.smbds[at].handles.open else { return };
        let details = &mut self.smbds[at].handles.details;
        (details.locks, details.sequence) =
            (details.locks + u8::from(!command.has("failed")), details.sequence + 1);
        let Details { locks, sequence, .. } = *details;
        self.smbds[at].memory.borrow_mut().sequence = sequence;
        if command.has("failed") {
        } else if self.smbds[at].process.may_postpone(Database::Brlock, &FILE.key()) {
            self.store(at, record(Database::Brlock, locks));
        } else {
            self.event(at, Event::ChangesRecord { database: Database::Brlock, key: &FILE.key() });
            let is_taken = !command.has("release");
            self.event(at, Event::Locks { file: FILE, open, version: &[0], lock: &[locks], is_taken });
        }
        let has_kernel_locks = self
            .site
            .has_kernel_locks
            .then(|| self.smbds[at].handles.has_write_caching && !command.has("release"));
        self.smbds[at].may_be_dirty |= self.site.has_kernel_locks || command.has("refused");
        self.event(at, Event::LockEnds { handle, has_kernel_locks });
        let mut response = self.response(command, Changes::new());
        response.told.details =
            Details { locks: if command.has("release") { 0 } else { locks }, sequence, ..Details::default() };
        self.complete(command, command.request(Kind::Lock, None), response);
    }
}
