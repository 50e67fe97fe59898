//! A model of Samba 4.17 with the shim. The model stores records in Samba's real format, and in the same
//! order as Samba. It sends real protocol frames to the sidecar.
//!
//! Each process serves one client, and each client uses one file. The client opens the file with an RWH
//! lease, and denies all sharing. The exception is the [`READER`], which has an RH lease and shares its file
//! with a writer.

use std::io::{ErrorKind, Read, Write as _};
use std::os::unix::net::UnixStream;

use samba::Layout;
use samba::records::{
    BrlockEntry, LeaseRecord, LockingRecord, OpenGlobal, ServerId, ShareModeEntry, ShareModes, file_key,
    lease_record_key,
};
use shim_protocol::Database::{self, Brlock, Leases, Locking};
use shim_protocol::{
    FileStamp, FileState, FrameBuffer, Intent, PageReader, Record, RecordKey, Refusal, Reply, Request,
};
use statedb::{ByteRangeLock, DurableFileId, FileKey, LeaseKey, LeaseState, Millis};

use super::world::{File, Incoming, LeaseBreak, Machine, Process, TICK_MS, Task, Write, pause, world};

const LAYOUT: Layout = Layout::V4_17;

/// How long a file has to be idle before it is synced and reported.
const IDLE_MS: u64 = 300;

pub(super) const NOT_FOUND: &str = "OBJECT_NAME_NOT_FOUND";

/// The client that only reads, while another client writes to the same file.
pub(super) const READER: u64 = 5;

type Response = Result<(), &'static str>;

pub(super) fn share_of(client: u64) -> &'static str {
    if client.is_multiple_of(2) { "relaxed" } else { "strict" }
}

/// Starts an `smbd` with empty databases, unless the node already has a running `smbd`.
pub(super) fn start(node: u64) {
    world(|world| {
        if world.processes.values().all(|process| process.node != node) {
            world.machine(node).records.clear();
            let pid = world.fork(node, false);
            let future = Box::pin(Smbd { node, pid, ..Smbd::default() }.listen());
            world.new_tasks.push(Task { process: Some(pid), future });
        }
    });
}

/// Connects a client to a node. Returns the id of the new `smbd` process that serves the client.
pub(super) fn accept(node: u64, client: u64) -> Option<u32> {
    world(|world| {
        world.processes.values().find(|process| process.node == node)?;
        let pid = world.fork(node, true);
        let future = Box::pin(Smbd { node, pid, client, ..Smbd::default() }.serve());
        world.new_tasks.push(Task { process: Some(pid), future });
        Some(pid)
    })
}

/// Returns a sample record of `database` that was captured from a real `smbd`.
fn sample(database: Database) -> Vec<u8> {
    let mut lines = include_str!("../../../../samba/records/testdata/v4_17/rwh_v2_locks.txt").lines();
    let hex = lines.find_map(|line| line.strip_prefix(database.file_name())?.split(' ').nth(2)).unwrap();
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn share_modes(record: &mut LockingRecord) -> &mut ShareModes {
    record.lock.as_mut().and_then(|lock| lock.share_modes.as_mut()).expect("the file has an open")
}

/// One simulated `smbd` process.
#[derive(Default)]
struct Smbd {
    node: u64,
    pid: u32,
    client: u64,
    connection: Option<(UnixStream, FrameBuffer)>,
    /// The id of the open that this process created or reclaimed last.
    id: u32,
    open: Option<OpenGlobal>,
    is_deferred: bool,
    /// True if the process has told the sidecar that it is changing the file, and has not yet reported that
    /// those changes are synced.
    is_changing: bool,
    /// True during a LOCK, whose locks are reported only at its end.
    is_locking: bool,
}

/// These methods model Samba itself.
impl Smbd {
    async fn serve(mut self) {
        let share = share_of(self.client);
        self.process(|process| process.share = Some(share));
        let connect =
            Request::TreeConnect { tree_id: 1, share: share.into(), is_home: false, is_smb1: false };
        let directory = format!("/{share}").into();
        let enter = Request::EnterShare {
            tree_id: 1,
            directory,
            device: 0,
            follows_wide_links: false,
            bypasses_kernel: false,
        };
        let has_entered =
            self.ask(connect).await == Reply::Proceed && self.ask(enter).await == Reply::Proceed;
        let mut idle_ms = 0;
        while has_entered && self.process(|process| process.has_client && !process.has_sigterm) {
            if let Some(request) = self.process(|process| process.request.take()) {
                let response = self.respond(&request).await;
                self.unlock();
                self.process(|process| process.response = Some(response));
                idle_ms = 0;
            } else if idle_ms == IDLE_MS {
                self.settle().await;
            }
            idle_ms += TICK_MS;
            self.receive();
            futures::pending!();
        }
        self.process(|process| process.has_client = false);
        self.settle().await;
        if let Some(open) = self.open.take() {
            self.lock(Locking).await;
            self.file(|file| file.holder = None);
            self.give_entry_to(ServerId::DISCONNECTED).await;
            self.store_open(open, Intent::Disconnect).await;
        }
        self.ask(Request::LeaveShare { tree_id: 1 }).await;
        world(|world| world.kill(|process| process.pid == self.pid));
    }

    async fn respond(&mut self, request: &str) -> Response {
        match request {
            "open" => self.create().await?,
            "reclaim" | "reclaim-again" => self.reclaim().await?,
            "rival" => {
                self.take_file().await?;
                self.file(|file| {
                    file.holder = None;
                    file.is_stale = true;
                });
            }
            "rival-write" => self.write_beside().await,
            "write" => self.write().await,
            "flush" => self.settle().await,
            "lock" => self.toggle_lock().await,
            "close" => {
                self.open = None;
                self.is_deferred = false;
                self.is_changing = false;
                self.lock(Locking).await;
                // Delete these records without telling the sidecar. In a CLOSE, the shim reports only the
                // deletion of the open's own record.
                [Brlock, Locking, Leases].into_iter().for_each(|database| self.put(database, None));
                self.file(|file| file.holder = None);
                self.unlock();
                self.store(Database::OpenGlobal, None).await;
            }
            other => panic!("{other} is no request"),
        }
        Ok(())
    }

    /// Takes or releases the client's lock, and then reports it together with the next lock sequence.
    async fn toggle_lock(&mut self) {
        let released = self.stored(Brlock).unwrap_or_default();
        let is_locked = released.is_empty();
        let Some(open) = &mut self.open else { return };
        let sequence = open.lock_sequence_array[0].wrapping_add(1) % 16;
        open.lock_sequence_array[0] = sequence;
        let sequences = open.lock_sequence_array;
        self.file(|file| file.is_locked = None);
        self.is_locking = true;
        self.set_lock(is_locked.then(|| self.server_id())).await;
        self.is_locking = false;
        self.unlock();
        if self.is_tracked(Brlock) && !(self.is_changing && self.is_relaxed()) {
            let taken = self.stored(Brlock).unwrap_or_default();
            self.ask(Request::Locked { open: self.id, released, taken, sequences }).await;
        }
        self.file(|file| file.is_locked = Some(is_locked));
    }

    /// Opens the client's file, and leaves its share-mode record locked. Fails if a live process has the file
    /// open. Any other existing open of the file is purged.
    async fn take_file(&mut self) -> Response {
        self.lock(Locking).await;
        if let Some(modes) = self.locking().as_ref().and_then(LockingRecord::share_modes) {
            let lives = |pid| world(|world| world.processes.keys().any(|living| u64::from(*living) == pid));
            if modes.entries.iter().any(|entry| lives(entry.server_id.pid)) {
                return Err("SHARING_VIOLATION");
            }
            self.file(|file| file.may_be_lost = true);
            self.store(Locking, None).await;
        }
        self.put(Brlock, None);
        self.has_opened();
        Ok(())
    }

    async fn create(&mut self) -> Response {
        self.take_file().await?;
        self.file(|file| file.created += 1);
        self.id = self.client as u32 * 0x100 + self.file(|file| file.created);
        let id = u64::from(self.id);
        let file = self.file_id();
        let mut open = OpenGlobal::decode(LAYOUT, &sample(Database::OpenGlobal)).unwrap();
        open.open_global_id = self.id;
        open.open_persistent_id = DurableFileId(id);
        open.server_id = self.server_id();
        open.durable_timeout = Millis(300_000);
        open.backend_cookie.as_mut().unwrap().file = file;
        let mut locking = LockingRecord::decode(LAYOUT, &sample(Locking)).unwrap();
        let modes = share_modes(&mut locking);
        modes.data.as_mut().unwrap().file = file;
        let entry = &mut modes.entries[0];
        entry.server_id = open.server_id;
        entry.lease_key = self.lease_key();
        entry.client_guid = Default::default();
        open.client_guid = Default::default();
        // Give each open a unique `open_time` and `entry.time`. Share-mode entries that belong to the same
        // process are distinguished by this time.
        entry.time.seconds += id;
        open.open_time.0 += id * 10_000_000;
        let mut lease = LeaseRecord::decode(LAYOUT, &sample(Leases)).unwrap();
        lease.files[0].file = file;
        if self.client == READER {
            lease.current_state = LeaseState(LeaseState::READ | LeaseState::HANDLE);
        }
        self.store(Leases, Some(lease.encode(LAYOUT))).await;
        self.store(Locking, Some(locking.encode(LAYOUT))).await;
        self.unlock();
        self.is_deferred = self.is_relaxed() && !self.is_tracked(Locking);
        self.store_open(open, Intent::New).await;
        self.file(|file| {
            file.handle = Some(self.id);
            file.is_locked = Some(false);
            file.acknowledged = 0;
            file.may_be_lost = self.is_deferred;
            file.is_stale = false;
        });
        Ok(())
    }

    async fn reclaim(&mut self) -> Response {
        let database = Database::OpenGlobal;
        self.id = self.file(|file| file.handle).expect("the client has a handle");
        if self.is_tracked(database) && self.stored(database).is_some() {
            self.ask(Request::Look { database, key: self.key(database).key }).await;
        }
        self.lock(database).await;
        let open = OpenGlobal::decode(LAYOUT, &self.stored(database).ok_or(NOT_FOUND)?).unwrap();
        if !self.store_open(open.clone(), Intent::Claim).await {
            return Err(NOT_FOUND);
        }
        self.lock(Locking).await;
        let has_entry = self.locking().is_some_and(|record| record.has_disconnected(open.open_persistent_id));
        if !has_entry || !open.backend_cookie.as_ref().unwrap().allow_reconnect {
            self.unlock();
            self.store_open(open, Intent::Disconnect).await;
            self.ask(Request::ReclaimRefused { open: self.id, tree_id: 1, refusal: Refusal::NotTried }).await;
            return Err(NOT_FOUND);
        }
        self.has_opened();
        self.give_entry_to(self.server_id()).await;
        let sequence = open.lock_sequence_array[0];
        self.store_open(open, Intent::Grant).await;
        let is_locked = self.stored(Brlock).is_some();
        self.file(|file| {
            let is_missed = |sent: LeaseBreak| {
                sent.open == self.id && sent.is_cache_stale && sent.receiver != u64::from(self.pid)
            };
            assert!(
                !file.is_stale && !file.lease_break.is_some_and(is_missed),
                "a stale cache is back: {file:?}"
            );
            assert!(file.stored >= file.acknowledged, "a write is lost silently: {file:?}");
            assert!(file.is_locked.replace(is_locked) != Some(!is_locked), "a LOCK is undone: {file:?}");
            // The client locks with the even sequence numbers, and unlocks with the odd ones.
            assert_eq!(
                is_locked,
                sequence.is_multiple_of(2),
                "lock and sequence {sequence} differ: {file:?}"
            );
            file.may_be_lost = false;
        });
        Ok(())
    }

    fn has_opened(&self) {
        let before = self.file(|file| {
            file.node = self.node;
            file.holder.replace(self.pid)
        });
        assert!(
            before.is_none_or(|pid| world(|world| !world.processes.contains_key(&pid))),
            "a file is open twice"
        );
    }

    /// Assigns the open's share-mode entry and byte-range lock to `server_id`, and then unlocks the records.
    async fn give_entry_to(&mut self, server_id: ServerId) {
        let mut locking = self.locking().expect("the file has an open");
        let entries = &mut share_modes(&mut locking).entries;
        entries.retain(|entry| entry.lease().is_some());
        let entry = &mut entries[0];
        entry.server_id = server_id;
        entry.share_file_id = self.id.into();
        self.store(Locking, Some(locking.encode(LAYOUT))).await;
        if self.stored(Brlock).is_some() {
            self.set_lock(Some(server_id)).await;
        }
        self.unlock();
    }

    async fn set_lock(&mut self, holder: Option<ServerId>) {
        let range = ByteRangeLock { offset: 0, length: 1, exclusive: true };
        let lock = BrlockEntry::disconnected(DurableFileId(self.id.into()), range, false);
        let value =
            holder.map(|server_id| BrlockEntry::encode_all(LAYOUT, &[BrlockEntry { server_id, ..lock }]));
        self.store(Brlock, value).await;
    }

    async fn write(&mut self) {
        if !std::mem::replace(&mut self.is_changing, true) && !self.is_deferred {
            let file = file_key(self.file_id());
            let opens = vec![self.id];
            let is_dirty = self.is_relaxed();
            self.file(|file| file.may_be_lost |= is_dirty);
            self.ask(Request::Changing { is_repeated: false, file, opens, changes_data: true, is_dirty })
                .await;
        }
        self.file(|file| file.begun += 1);
        if !self.is_relaxed() {
            self.sync().await;
        }
        self.file(|file| file.acknowledged = file.begun);
    }

    /// Models another client that writes to the reader's file and breaks the reader's lease. The reader's
    /// open is not purged when the writer opens the file. The model acts as if both clients had had the file
    /// open all along.
    async fn write_beside(&mut self) {
        self.lock(Locking).await;
        let Some(before) = self.locking() else { return };
        let Some(reader) = before.entries().iter().find(|entry| entry.lease().is_some()) else { return };
        let open = u128::from_be_bytes(reader.lease_key.0) as u32;
        if self
            .file(|file| file.handle != Some(open) || file.lease_break.is_some_and(|sent| sent.open == open))
        {
            return;
        }
        let mut both = before.clone();
        let mut own = ShareModeEntry { server_id: self.server_id(), op_type: 0, ..reader.clone() };
        own.time.seconds = self.pid.into();
        share_modes(&mut both).entries.push(own);
        let sent = LeaseBreak { open, receiver: reader.server_id.pid, is_cache_stale: false };
        self.file(|file| file.lease_break = Some(sent));
        self.store(Locking, Some(both.encode(LAYOUT))).await;
        let file = file_key(self.file_id());
        self.ask(Request::Changing {
            is_repeated: false,
            file,
            opens: Vec::new(),
            changes_data: true,
            is_dirty: false,
        })
        .await;
        let message = [&file[..], &reader.share_file_id.to_le_bytes(), &[0]].concat();
        self.ask(Request::Break { receiver: reader.server_id.to_bytes(), message }).await;
        self.file(|file| file.lease_break = Some(LeaseBreak { is_cache_stale: true, ..sent }));
        self.store(Locking, Some(before.encode(LAYOUT))).await;
    }

    async fn sync(&self) {
        let Self { node, pid, client: file, .. } = self;
        let number = self.file(|file| file.begun);
        world(|world| {
            let arrives_at_ms = world.now_ms + 3 * TICK_MS + world.delay_ms();
            world.writes.push(Write { node: *node, pid: *pid, file: *file, number, arrives_at_ms });
            world.note(format!("node {node} writes to the storage"));
        });
        while self.file(|file| file.stored) != number {
            pause().await;
        }
    }
}

/// These methods model the shim.
impl Smbd {
    /// Runs the main process, which stays connected to the sidecar and enforces the self-fence.
    async fn listen(mut self) {
        let instance = u128::from(self.pid).to_le_bytes();
        let mut is_bound = false;
        loop {
            let until_ns = self.page(|page| page.serving_until(&instance));
            is_bound |= until_ns.is_some();
            if self.receive() == Some(Reply::Exit)
                || (is_bound && until_ns <= Some(shim_protocol::page::now_ns()))
            {
                world(|world| world.note(format!("smbd of node {} has self-fenced", self.node)));
                return world(|world| world.kill(|process| process.main == self.pid));
            }
            futures::pending!();
        }
    }

    /// Syncs the file, and sends the reports that were waiting for the sync.
    async fn settle(&mut self) {
        let Some(open) = self.open.clone() else { return };
        let was_changing = std::mem::take(&mut self.is_changing);
        if was_changing && self.is_relaxed() {
            self.sync().await;
        }
        let sequences = open.lock_sequence_array;
        if std::mem::take(&mut self.is_deferred) {
            self.store_open(open, Intent::New).await;
        } else if was_changing {
            let file = file_key(self.file_id());
            let opens = vec![self.id];
            if self.is_relaxed() {
                self.ask(Request::CatchUp { open: self.id, handle: None }).await;
                self.ask(Request::Locked {
                    open: self.id,
                    released: Vec::new(),
                    taken: Vec::new(),
                    sequences,
                })
                .await;
            }
            self.ask(Request::Synced {
                file,
                opens,
                is_changing: false,
                unchanged_until_ns: 0,
                synced: FileStamp::default(),
            })
            .await;
        }
        self.file(|file| file.may_be_lost = false);
    }

    /// Stores `value` as this client's record in `database`, or deletes the record if `value` is `None`. The
    /// record is left locked.
    async fn store(&mut self, database: Database, value: Option<Vec<u8>>) {
        self.lock(database).await;
        let key = self.key(database).key;
        let request = match value.clone() {
            taken if database == Brlock => Request::Locks {
                key,
                released: self.stored(Brlock).unwrap_or_default(),
                taken: taken.unwrap_or_default(),
            },
            Some(value) => Request::Store { database, key, value },
            None => Request::Delete { database, key },
        };
        if self.is_tracked(database) && !self.is_locking && !(self.is_changing && self.is_relaxed()) {
            let reply = self.ask(request).await;
            assert!(matches!(reply, Reply::Proceed | Reply::Purged { .. }), "{reply:?}");
        }
        self.put(database, value);
    }

    /// Stores `open` in the `OpenGlobal` database. Returns false if `intent` is `Claim` and the sidecar
    /// refuses the claim.
    async fn store_open(&mut self, mut open: OpenGlobal, intent: Intent) -> bool {
        self.lock(Database::OpenGlobal).await;
        let disconnects = intent == Intent::Disconnect;
        open.server_id = if disconnects { ServerId::DISCONNECTED } else { self.server_id() };
        if intent != Intent::Claim {
            open.backend_cookie.as_mut().unwrap().allow_reconnect = disconnects;
        }
        let value = open.encode(LAYOUT);
        let file_state = FileState::default();
        let request = Request::StoreOpen {
            open: self.id,
            intent,
            value: value.clone(),
            tree_id: 1,
            deletes_file: false,
            has_created: false,
            reopens_silently: false,
            file_state,
            groups: None,
        };
        match (intent, if self.is_deferred { Reply::Proceed } else { self.ask(request).await }) {
            (Intent::Claim, Reply::Refuse { .. }) => return false,
            (Intent::Disconnect, Reply::Skip) => {}
            (_, Reply::Proceed | Reply::Claimed { .. }) => self.put(Database::OpenGlobal, Some(value)),
            other => panic!("unexpected reply: {other:?}"),
        }
        self.open = (!disconnects).then_some(open);
        self.unlock();
        true
    }

    /// Sends a request and waits for the reply, resending it after a reconnect. Never returns if the sidecar
    /// tells this process to exit.
    async fn ask(&mut self, request: Request) -> Reply {
        let mut is_sent = false;
        loop {
            match self.receive() {
                _ if self.connection.is_none() => is_sent = false,
                Some(Reply::Need { keys }) => self.send_records(keys),
                Some(Reply::Exit) => world(|world| world.kill(|process| process.pid == self.pid)),
                Some(reply) => return reply,
                None if !std::mem::replace(&mut is_sent, true) => {
                    if matches!(
                        request,
                        Request::StoreOpen { intent: Intent::New, .. } | Request::CatchUp { .. }
                    ) {
                        self.send_records(
                            [Locking, Leases, Brlock].map(|database| self.key(database)).into(),
                        );
                    }
                    self.send(&request);
                }
                None => {}
            }
            pause().await;
        }
    }

    fn send_records(&mut self, keys: Vec<RecordKey>) {
        let record = |key| Record {
            value: self.machine(|machine| machine.records.get(&key).cloned()),
            database: key.database,
            key: key.key,
        };
        self.send(&Request::Records { records: keys.into_iter().map(record).collect() });
    }

    fn send(&mut self, request: &Request) {
        let mut bytes = Vec::new();
        request.encode(1, &mut bytes).unwrap();
        self.connection.iter_mut().for_each(|(stream, _)| drop(stream.write_all(&bytes)));
    }

    /// Returns the next reply from the sidecar other than `Welcome`, if one has arrived. Connects to the
    /// sidecar if necessary.
    fn receive(&mut self) -> Option<Reply> {
        let Some((stream, received)) = &mut self.connection else {
            let (near, far) = UnixStream::pair().unwrap();
            let main_pid = self.process(|process| process.main);
            near.set_nonblocking(true).and(far.set_nonblocking(true)).unwrap();
            self.machine(|machine| machine.backlog.push(Incoming { stream: far, pid: self.pid }));
            self.connection = Some((near, FrameBuffer::new()));
            self.send(&Request::Hello {
                protocol: shim_protocol::frame::PROTOCOL,
                instance: u128::from(main_pid).to_le_bytes(),
                main_pid,
                pid: self.pid,
                samba_version: "4.17.12".into(),
                client: Vec::new(),
                smb_conf: Vec::new(),
                unbound_hooks: Vec::new(),
                differences: Vec::new(),
            });
            return None;
        };
        let mut bytes = Vec::new();
        let is_open =
            stream.read_to_end(&mut bytes).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        received.push(&bytes).unwrap();
        let frames = std::iter::from_fn(|| received.take_frame().unwrap());
        let reply =
            frames.map(|frame| Reply::decode(&frame).unwrap().1).find(|reply| *reply != Reply::Welcome);
        self.connection.take_if(|_| !is_open && reply.is_none());
        reply
    }

    fn is_tracked(&self, database: Database) -> bool {
        self.page(|page| match database {
            Locking => page.may_track_file(&self.key(database).key),
            Leases => page.may_track_lease(&self.key(database).key),
            _ => page.may_track_id(self.id),
        })
    }
}

/// These methods access the process's part of the simulated world.
impl Smbd {
    fn machine<R>(&self, action: impl FnOnce(&mut Machine) -> R) -> R {
        world(|world| action(world.machine(self.node)))
    }

    fn process<R>(&self, action: impl FnOnce(&mut Process) -> R) -> R {
        world(|world| action(world.processes.get_mut(&self.pid).expect("it runs")))
    }

    fn file<R>(&self, action: impl FnOnce(&mut File) -> R) -> R {
        world(|world| action(world.file(self.client)))
    }

    fn page<R>(&self, read: impl FnOnce(&PageReader) -> R) -> R {
        self.machine(|machine| read(machine.page.as_ref().expect("a sidecar has run")))
    }

    fn is_relaxed(&self) -> bool {
        share_of(self.client) == "relaxed"
    }

    fn server_id(&self) -> ServerId {
        ServerId { pid: self.pid.into(), task_id: 0, vnn: u32::MAX, unique_id: 1 }
    }

    fn file_id(&self) -> FileKey {
        FileKey { device: 1, inode: self.client, extid: 0 }
    }

    fn lease_key(&self) -> LeaseKey {
        LeaseKey(u128::from(self.id).to_be_bytes())
    }

    fn key(&self, database: Database) -> RecordKey {
        let key = match database {
            Locking | Brlock => file_key(self.file_id()).into(),
            Leases => lease_record_key(Default::default(), self.lease_key()).into(),
            _ => self.id.to_be_bytes().into(),
        };
        RecordKey { database, key }
    }

    fn stored(&self, database: Database) -> Option<Vec<u8>> {
        self.machine(|machine| machine.records.get(&self.key(database)).cloned())
    }

    fn locking(&self) -> Option<LockingRecord> {
        Some(LockingRecord::decode(LAYOUT, &self.stored(Locking)?).unwrap())
    }

    fn put(&self, database: Database, value: Option<Vec<u8>>) {
        self.machine(|machine| match value {
            Some(value) => machine.records.insert(self.key(database), value),
            None => machine.records.remove(&self.key(database)),
        });
    }

    async fn lock(&self, database: Database) {
        while self.machine(|machine| *machine.locks.entry(self.key(database)).or_insert(self.pid)) != self.pid
        {
            pause().await;
        }
    }

    fn unlock(&self) {
        self.machine(|machine| machine.locks.retain(|_, holder| *holder != self.pid));
    }
}
