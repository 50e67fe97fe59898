//! The volatile databases: runs the [`protocol`](crate::protocol) for each record, under its chain lock.
//!
//! This module never waits for a chain lock, because the Samba process that holds the lock may itself be
//! waiting for `clusterd` to fetch another record. Instead, the protocol inputs for a locked record are
//! queued, each with the view in which it arrived. The delay is safe because, to the other members, this
//! member merely appears slow.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use samba::LibtdbError;
use samba::ctdb::wire::{Call, NO_NODE};
use samba::ctdb::{MIGRATION_MARKER, Pnn, RecordHeader};
use samba::records::ServerId;
use samba::tdb::{ChainLock, RawRecord, TdbFile};
use shim_protocol::CtdbFlags;
use statedb::DatabaseMember;
use tracing::error;

use crate::numbering;
use crate::packet::DatabaseId;
use crate::protocol::{CLOCK_BITS, Input, Machine, MemberId, Message, Record, Role, Step, View};

/// How long an empty record is kept before it is vacuumed. The delay saves a pull if a client opens the same
/// file again soon.
const VACUUM_AFTER: Duration = Duration::from_secs(5);

/// The limit on the number of empty records that wait to be vacuumed (deleted from all members). Above this
/// limit, the oldest are vacuumed early, so that the tdb's hash chains stay short.
const VACUUM_BACKLOG_MAX: usize = 30_000;

/// The maximum number of records that one background step vacuums or scans, so that other events are not
/// delayed for long.
const STEP_LEN: usize = 256;

/// The longest time for which a pulled record is held on this node, so that the requesting process can use it
/// before another node takes it. Normally the shim ends the hold earlier. The limit is for a process that
/// hangs, or that runs without the shim. If the record migrates away too early, the process requests it
/// again.
const HOLD_MAX: Duration = Duration::from_millis(10);

pub(crate) type RecordKey = (DatabaseId, Arc<[u8]>);

/// The part of a record that moves between members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Value {
    /// The record's header flags, limited to [`CtdbFlags::PERSISTENT`] and [`CtdbFlags::IN_PROGRESS`]. The
    /// value is 0 if `bytes` is empty.
    pub(crate) flags: u32,
    pub(crate) bytes: Vec<u8>,
}

/// A request from a Samba process that is waiting for a record to arrive on this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiter {
    pub(crate) client: u64,
    /// The id for the reply. It is `None` for a prefetch, which gets no reply.
    pub(crate) request: Option<u32>,
    pub(crate) call: Call,
    pub(crate) hold: Option<Hold>,
}

/// The condition that ends a hold. A hold keeps a pulled record on this node, so that the requesting process
/// can use it before another node takes it. [`Records::release`] ends either kind of hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hold {
    UntilChanged,
    UntilReleased,
}

pub(crate) enum Output {
    Send(MemberId, RecordKey, Message<Value>),
    /// Reply to the waiter's call with this data. `None` means an error reply instead. That happens if the
    /// requested record is empty and there is no space to store it.
    Reply(Waiter, Option<Vec<u8>>),
    /// There is no space to store a record that contains data. The requesting process must be ended.
    NoSpace(Waiter),
    /// The next batch of records from a scan.
    Scanned {
        database: DatabaseId,
        purpose: Purpose,
        records: Vec<(Arc<[u8]>, Record<Value>)>,
        is_last: bool,
    },
}

/// Why all records of a database are read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// A member has requested a traverse of the database. The fields are the id of that member and the id of
    /// its request.
    Traverse(MemberId, u64),
    /// A member has been removed, so the records that it may have owned or locked need to be cleaned up.
    Departure,
}

#[derive(Default)]
pub(crate) struct Records {
    pub(crate) outputs: VecDeque<Output>,
    /// How many pulls have completed.
    pub(crate) pulls: u64,
    pnn: u32,
    clock: u64,
    view: Arc<View>,
    members: Vec<DatabaseMember>,
    files: HashMap<DatabaseId, File>,
    /// The backups that Samba has committed for the volatile records of persistent handles.
    backups: HashMap<RecordKey, Vec<u8>>,
    active: HashMap<RecordKey, Active>,
    /// The keys of the records whose queued inputs must be retried later. A record is listed if a local
    /// process holds its chain lock, or if it is reserved for a local process that has not used it yet.
    blocked: HashSet<RecordKey>,
    /// Delayed inputs, mostly requests to vacuum a record. Each is handled once it has waited for
    /// [`VACUUM_AFTER`].
    later: VecDeque<DelayedInput>,
    /// The latest failure to store a record. It is logged at the next tick, which limits the rate of log
    /// lines.
    store_error: Option<LibtdbError>,
    scans: VecDeque<Scan>,
}

/// A scan of a database that is in progress, with the keys of the records that it has yet to read.
struct Scan {
    database: DatabaseId,
    purpose: Purpose,
    keys: VecDeque<Arc<[u8]>>,
}

struct DelayedInput {
    queued_at: Instant,
    key: RecordKey,
    input: Input<Value>,
}

/// A protocol input that is waiting for its record to become available. The record is unavailable while a
/// local process has locked it, or while a `Hold` reserves it for a local process.
struct QueuedInput {
    /// The view in which the input arrived.
    view: Arc<View>,
    input: Input<Value>,
    waiter: Option<Waiter>,
}

/// A [`Hold`] that is in effect.
struct ActiveHold {
    until: Instant,
    /// For [`Hold::UntilChanged`], the value that the record had when it was pulled. The hold ends as soon as
    /// the record has a different value.
    value: Option<Value>,
}

struct File {
    tdb: TdbFile,
    /// The keys of all records. The set is complete, because only `clusterd` creates and removes records. So
    /// a scan does not need libtdb's traverse, which could block.
    keys: HashSet<Arc<[u8]>>,
    /// The records that are kept in memory because the file system had no space to store them in `tdb`.
    unstored: HashMap<Arc<[u8]>, Record<Value>>,
}

#[derive(Default)]
struct Active {
    machine: Machine<Value>,
    queue: VecDeque<QueuedInput>,
    waiters: Vec<Waiter>,
    /// Keeps the record on this node until the requesting process has used it. Without a hold, two members
    /// could take the record from each other for ever, and neither's process would get to use it.
    hold: Option<ActiveHold>,
    /// `Some` while the record has the `IN_PROGRESS` flag, which means that a Samba process is writing the
    /// record's backup. The number is the sequence number of the copy that was pulled. If the node of the
    /// writing process leaves the cluster, `restore` needs this number to repair the record.
    in_progress: Option<u64>,
}

impl Records {
    pub(crate) fn new(pnn: u32) -> Self {
        Self { pnn, ..Self::default() }
    }

    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    /// The number of records in all files.
    pub(crate) fn len(&self) -> usize {
        self.files.values().map(|file| file.keys.len()).sum()
    }

    pub(crate) fn attach(&mut self, database: DatabaseId, tdb: TdbFile) {
        self.files.insert(database, File { tdb, keys: HashSet::new(), unstored: HashMap::new() });
    }

    pub(crate) fn is_attached(&self, database: DatabaseId) -> bool {
        self.files.contains_key(&database)
    }

    pub(crate) fn has(&self, (database, key): &RecordKey) -> bool {
        self.files.get(database).is_some_and(|file| file.keys.contains(key))
    }

    pub(crate) fn set_view(&mut self, view: View, members: Vec<DatabaseMember>) -> Result<(), LibtdbError> {
        if self.view.peers.iter().any(|peer| !view.peers.contains(peer)) {
            for database in self.files.keys().copied().collect::<Vec<_>>() {
                self.scan(database, Purpose::Departure);
            }
        }
        self.view = Arc::new(view);
        self.members = members;
        self.active
            .keys()
            .cloned()
            .collect::<Vec<_>>()
            .into_iter()
            .try_for_each(|key| self.input(key, Input::Poll, None))
    }

    pub(crate) fn back_up(&mut self, database: DatabaseId, records: Vec<RawRecord>, replaces_all: bool) {
        if replaces_all {
            self.backups.retain(|(other, _), _| *other != database);
        }
        for RawRecord { key, value } in records {
            match value.is_empty() {
                true => self.backups.remove(&(database, key.into())),
                false => self.backups.insert((database, key.into()), value),
            };
        }
    }

    /// The keys and values of the records of persistent handles.
    pub(crate) fn backups(&self, database: DatabaseId) -> impl Iterator<Item = (&[u8], &[u8])> {
        let backups = self.backups.iter().filter(move |((other, _), _)| *other == database);
        backups.map(|((_, key), value)| (&**key, &**value))
    }

    /// Queues a protocol input for a record, and handles it at once unless a local process is using the
    /// record. For [`Input::Want`], the record's database must be attached.
    pub(crate) fn input(
        &mut self,
        key: RecordKey,
        input: Input<Value>,
        waiter: Option<Waiter>,
    ) -> Result<(), LibtdbError> {
        let mut active = self.active.remove(&key).unwrap_or_default();
        active.queue.push_back(QueuedInput { view: Arc::clone(&self.view), input, waiter });
        self.run(key, active)
    }

    /// Queues `input` to be handled in a few seconds. It is dropped if the record no longer exists by then.
    pub(crate) fn input_later(&mut self, key: RecordKey, input: Input<Value>) {
        self.later.push_back(DelayedInput { queued_at: Instant::now(), key, input });
    }

    /// Ends the hold on a record, because the process that requested the record has used it.
    pub(crate) fn release(&mut self, key: &RecordKey, client: u64) {
        let Some(Active { hold, waiters, queue, .. }) = self.active.get_mut(key) else { return };
        *hold = None;
        let waiters = waiters.iter_mut().chain(queue.iter_mut().filter_map(|queued| queued.waiter.as_mut()));
        waiters.filter(|waiter| waiter.client == client).for_each(|waiter| waiter.hold = None);
    }

    /// Takes the chain lock of a record until [`Self::unlock`] is called. Returns false if another process
    /// holds the lock.
    pub(crate) fn lock(&mut self, (database, key): &RecordKey) -> Result<bool, LibtdbError> {
        let Some(file) = self.files.get_mut(database) else { return Ok(false) };
        Ok(try_lock(&mut file.tdb, key)?.map(std::mem::forget).is_some())
    }

    pub(crate) fn unlock(&mut self, (database, key): &RecordKey) {
        if let Some(file) = self.files.get_mut(database) {
            file.tdb.unlock_chain(key);
        }
    }

    /// Reads this node's copy of a record, without a pull. Returns `None` if there is no copy, or if a
    /// process has locked it.
    pub(crate) fn peek(&mut self, (database, key): &RecordKey) -> Result<Option<Value>, LibtdbError> {
        let Some(file) = self.files.get_mut(database).filter(|file| file.keys.contains(key)) else {
            return Ok(None);
        };
        let stored = try_lock(&mut file.tdb, key)?.map(|mut lock| lock.fetch()).transpose()?.flatten();
        Ok(stored.and_then(|stored| decode(&stored, self.pnn)).map(|record| record.value))
    }

    pub(crate) fn scan(&mut self, database: DatabaseId, purpose: Purpose) {
        let keys = self.files.get(&database).into_iter().flat_map(|file| &file.keys);
        let keys = keys.filter(|key| &key[..] != MIGRATION_MARKER).cloned().collect();
        self.scans.push_back(Scan { database, purpose, keys });
    }

    /// Whether [`Self::retry`] and [`Self::background_step`] should be called again soon.
    pub(crate) fn has_work(&self) -> bool {
        !self.blocked.is_empty() || !self.scans.is_empty() || self.is_vacuum_due(STEP_LEN)
    }

    /// Whether more than `count` of the inputs that [`Self::input_later`] has queued are due to be handled.
    fn is_vacuum_due(&self, count: usize) -> bool {
        self.later.len() > VACUUM_BACKLOG_MAX + count
            || self.later.get(count).is_some_and(|delayed| delayed.queued_at.elapsed() >= VACUUM_AFTER)
    }

    /// Tries the blocked records again.
    pub(crate) fn retry(&mut self) -> Result<(), LibtdbError> {
        for key in std::mem::take(&mut self.blocked) {
            if let Some(active) = self.active.remove(&key) {
                self.run(key, active)?;
            }
        }
        Ok(())
    }

    /// Vacuums and scans a bounded number of records.
    pub(crate) fn background_step(&mut self) -> Result<(), LibtdbError> {
        for _ in 0..STEP_LEN {
            let is_due = self.is_vacuum_due(0);
            let Some(DelayedInput { key, input, .. }) = self.later.pop_front_if(|_| is_due) else { break };
            if self.has(&key) {
                self.input(key, input, None)?;
            }
        }
        let Some(Scan { database, purpose, mut keys }) = self.scans.pop_front() else { return Ok(()) };
        let mut records = Vec::new();
        for _ in 0..STEP_LEN.min(keys.len()) {
            let Some((key, file)) = keys.pop_front().zip(self.files.get_mut(&database)) else { break };
            let read = try_lock(&mut file.tdb, &key)?.map(|mut lock| lock.fetch()).transpose()?;
            match read {
                Some(stored) => {
                    let record = stored.and_then(|stored| decode(&stored, self.pnn));
                    records.extend(
                        record.or_else(|| file.unstored.get(&key).cloned()).map(|record| (key, record)),
                    );
                }
                None => keys.push_back(key),
            }
        }
        self.outputs.push_back(Output::Scanned { database, purpose, records, is_last: keys.is_empty() });
        if !keys.is_empty() {
            self.scans.push_back(Scan { database, purpose, keys });
        }
        Ok(())
    }

    /// Does the periodic work: runs a background step, logs any failure to store a record, and ends expired
    /// holds. Call it several times a second.
    pub(crate) fn tick(&mut self) -> Result<(), LibtdbError> {
        self.background_step()?;
        if let Some(error) = self.store_error.take() {
            error!(%error, "cannot store a tdb record; is the file system of [samba] run_dir full?");
        }
        let now = Instant::now();
        self.active.retain(|_, active| {
            active.hold.take_if(|hold| hold.until <= now);
            !active.is_idle()
        });
        Ok(())
    }

    fn run(&mut self, key: RecordKey, mut active: Active) -> Result<(), LibtdbError> {
        // Most pulls from peers are for records that this node does not have. Answer those without the chain
        // lock, so that they do not wait for it.
        let stays_missing = !self.has(&key)
            && active.machine.is_idle()
            && active.queue.iter().all(|queued| matches!(queued.input, Input::Receive(..)));
        let file = if stays_missing { None } else { self.files.remove(&key.0) };
        match file {
            Some(mut file) => {
                self.run_locked(&key, &mut active, &mut file)?;
                self.files.insert(key.0, file);
            }
            None => self.take_steps(&key, &mut active, &mut None),
        }
        if !active.queue.is_empty() {
            self.blocked.insert(key.clone());
        }
        if !active.is_idle() {
            self.active.insert(key, active);
        }
        Ok(())
    }

    /// Reads the record under its chain lock, handles its inputs, and stores the result. If the lock is busy,
    /// the inputs stay queued.
    fn run_locked(
        &mut self,
        key: &RecordKey,
        active: &mut Active,
        file: &mut File,
    ) -> Result<(), LibtdbError> {
        let Some(mut lock) = try_lock(&mut file.tdb, &key.1)? else { return Ok(()) };
        let before = lock.fetch()?.and_then(|stored| decode(&stored, self.pnn));
        let mut record = file.unstored.remove(&key.1).or(before.clone());
        let outputs = self.outputs.len();
        self.take_steps(key, active, &mut record);
        match record {
            None => {
                if before.is_some() {
                    lock.delete()?;
                }
                file.keys.remove(&key.1);
            }
            _ if record == before => {}
            Some(record) => {
                file.keys.insert(Arc::clone(&key.1));
                let Err(error) = lock.store(&encode(&record, self.pnn)) else { return Ok(()) };
                self.store_error = Some(error);
                // The record could not be stored, so give up ownership of it. The protocol tolerates that:
                // the effect is the same as if another member had pulled the record and then died.
                lock.delete()?;
                drop(lock);
                file.tdb.invalidate_caches();
                let is_empty = record.value.bytes.is_empty();
                for output in self.outputs.range_mut(outputs..) {
                    // `take_steps` may have queued replies which tell a process that this node now owns the
                    // record. That is no longer true, so replace them. If the record is empty, send an error
                    // reply. If it has data, end the process, because after an error reply `smbd` would carry
                    // on as if the file had no locks or leases.
                    if let Output::Reply(waiter @ Waiter { call: Call::Migrate, .. }, _) = *output {
                        *output =
                            if is_empty { Output::Reply(waiter, None) } else { Output::NoSpace(waiter) };
                    }
                }
                if is_empty && record.role == Role::SoleOwner {
                    file.keys.remove(&key.1);
                } else {
                    file.unstored.insert(Arc::clone(&key.1), Record { role: Role::Copy, ..record });
                }
            }
        }
        Ok(())
    }

    /// Feeds a record's queued inputs to the state machine, and replies to the requests that can now be
    /// served. Stops early if the record has to be held on this node until a process has used it.
    fn take_steps(&mut self, key: &RecordKey, active: &mut Active, record: &mut Option<Record<Value>>) {
        let now = Instant::now();
        let mut outgoing = Vec::new();
        active.hold.take_if(|ActiveHold { until, value }| {
            *until <= now
                || record
                    .as_ref()
                    .is_none_or(|record| value.as_ref().is_some_and(|value| record.value != *value))
        });
        while active.hold.is_none()
            && let Some(QueuedInput { view, input, waiter }) = active.queue.pop_front()
        {
            active.waiters.extend(waiter);
            let mut step = Step { view: &view, clock: &mut self.clock, record, outgoing: &mut outgoing };
            let pulled = active.machine.step(input, &mut step);
            let in_progress = active.in_progress.take();
            let Some(current) = record.as_mut().filter(|record| record.role != Role::Copy) else { continue };
            let is_owned = current.is_owned();
            if let Some(newest) = pulled.or(in_progress.filter(|_| current.value.is_in_progress())) {
                self.restore(key, newest, &mut current.value);
                active.in_progress = current.value.is_in_progress().then_some(newest);
            }
            if pulled.is_some() {
                self.pulls += 1;
                // If the pulled record is empty, schedule its deletion. Samba requests deletion only for
                // records that it has emptied itself.
                if current.value.bytes.is_empty() {
                    self.input_later(key.clone(), Input::Vacuum);
                }
                if !is_owned && active.waiters.iter().any(|waiter| waiter.call == Call::Migrate) {
                    active.queue.push_front(QueuedInput { view, input: Input::Want, waiter: None });
                } else if !active.machine.is_idle() {
                    active.queue.push_front(QueuedInput { view, input: Input::Poll, waiter: None });
                }
                let hold = active.waiters.iter().filter_map(|waiter| waiter.hold).max().filter(|_| is_owned);
                active.hold = hold.map(|hold| ActiveHold {
                    until: now + HOLD_MAX,
                    value: (hold == Hold::UntilChanged).then(|| current.value.clone()),
                });
            }
            for waiter in active.waiters.extract_if(.., |waiter| is_owned || waiter.call != Call::Migrate) {
                let data = match waiter.call {
                    Call::Migrate => Vec::new(),
                    Call::Fetch => current.value.without_writer().to_vec(),
                    Call::FetchWithHeader => encode(current, self.pnn),
                };
                self.outputs.extend(waiter.request.map(|_| Output::Reply(waiter, Some(data))));
            }
        }
        self.outputs
            .extend(outgoing.into_iter().map(|(peer, message)| Output::Send(peer, key.clone(), message)));
    }

    /// If a pulled record is empty, restores its `value` from the backup that Samba keeps for persistent
    /// handles. A non-empty value is already up to date, because changes to persistent handles are mirrored
    /// to the other nodes. Does nothing while a process on a current member is writing the backup. `newest`
    /// is the sequence number of the pulled copy.
    fn restore(&self, key: &RecordKey, newest: u64, value: &mut Value) {
        let writer = value.bytes.first_chunk().filter(|_| value.is_in_progress());
        let writer = writer.map(|id| numbering::node(ServerId::from_bytes(*id).vnn).0);
        if self
            .members
            .iter()
            .any(|member| Some(member.node.0) == writer && member.joined_at <= newest >> CLOCK_BITS)
        {
            return;
        }
        let backup = self.backups.get(key);
        let bytes = match (value.without_writer(), backup) {
            ([], Some(backup)) => backup,
            // Samba is looking for its marker record, and there is none, so supply one. The marker tells
            // Samba that the backups of persistent handles have already been copied into this database.
            // Without the marker, Samba would copy them itself and overwrite records that are in use.
            ([], None) if *key.1 == *MIGRATION_MARKER => &b"never\0"[..],
            (bytes, _) => bytes,
        };
        *value = Value { bytes: bytes.to_vec(), flags: backup.map_or(0, |_| CtdbFlags::PERSISTENT) };
    }
}

impl Active {
    fn is_idle(&self) -> bool {
        self.machine.is_idle() && self.queue.is_empty() && self.hold.is_none() && self.in_progress.is_none()
    }
}

impl Value {
    fn is_in_progress(&self) -> bool {
        CtdbFlags(self.flags).has(CtdbFlags::IN_PROGRESS)
    }

    /// Returns the record's data without the writer's server id, which Samba prepends while the record has
    /// the flag [`CtdbFlags::IN_PROGRESS`].
    pub(crate) fn without_writer(&self) -> &[u8] {
        self.bytes
            .get(CtdbFlags(self.flags).value_offset() - shim_protocol::CTDB_HEADER_LEN..)
            .unwrap_or_default()
    }
}

/// Takes a chain lock without waiting. Returns `None` if another process holds it.
fn try_lock<'a>(tdb: &'a mut TdbFile, key: &'a [u8]) -> Result<Option<ChainLock<'a>>, LibtdbError> {
    match tdb.lock_chain(key, Duration::ZERO) {
        Err(LibtdbError::ChainLockTimeout { .. }) => Ok(None),
        locked => locked.map(Some),
    }
}

fn decode(stored: &[u8], pnn: u32) -> Option<Record<Value>> {
    let (header, _) = RecordHeader::split(stored)?;
    let flags = header.flags();
    let bytes = stored[shim_protocol::CTDB_HEADER_LEN..].to_vec();
    let role = match header.master() == Pnn(pnn) {
        false if flags.has(CtdbFlags::IS_READABLE) => Role::Reader,
        false => Role::Copy,
        true if flags.has(CtdbFlags::IS_SHARED) => Role::SharingOwner,
        true if flags.has(CtdbFlags::HAS_COPIES) => Role::Owner,
        true => Role::SoleOwner,
    };
    let flags = if bytes.is_empty() { 0 } else { flags.0 & (CtdbFlags::PERSISTENT | CtdbFlags::IN_PROGRESS) };
    Some(Record { rsn: header.rsn(), role, value: Value { flags, bytes } })
}

fn encode(Record { rsn, role, value }: &Record<Value>, pnn: u32) -> Vec<u8> {
    let (master, flags) = match role {
        Role::Copy => (NO_NODE, 0),
        Role::Reader => (NO_NODE, CtdbFlags::IS_READABLE),
        Role::SoleOwner => (pnn, 0),
        Role::Owner => (pnn, CtdbFlags::HAS_COPIES),
        Role::SharingOwner => (pnn, CtdbFlags::HAS_COPIES | CtdbFlags::IS_SHARED),
    };
    [RecordHeader::new(*rsn, Pnn(master), CtdbFlags(flags | value.flags)).as_bytes(), &value.bytes].concat()
}
