//! Raft's state machine: [`State`] and its history in memory, and a stored copy that may lag behind.
//!
//! An entry is applied in memory, then published to listeners, and then its proposer gets the response. The
//! stored copy is written later. A reader of the state sees all entries up to one index and none after it. So
//! a listener that receives an entry or event finds its effects in the state.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, TryLockError};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use prost::Message;
use proto::WireError;
use proto::convert::{decode_stored, required};
use proto::pb::storage::v1 as pb;
use statedb::store::StoreError;
use statedb::store::applied::{Applied, AppliedStore, RecordChange, StoredRecord, Table};
use statedb::store::log::LogState;
use statedb::{
    Changes, Command, Durability, DurableFileId, Event, EventKind, FileKey, Incarnation, Limits, NodeId,
    NodeState, Outcome, Owner, PublicAddress, Record, ShareName, Snapshot, State, Transition, TransitionKind,
};
use tokio::sync::{broadcast, watch};
use tracing::trace;

use super::acknowledge;
use super::applied_writer::{AppliedWriter, Batch, Meta};
use super::clock::AppliedTime;
use super::convert::{self, state_log_id};
use super::own_requests::{OwnRequests, Responder};
use super::types::{Entry, LogId, Payload, Proposed, StoredMembership, TypeConfig};
use crate::cluster::events::EventRing;
use crate::cluster::history::{FailoverProgress, Input, ReplicatedHistory};
use crate::cluster::identity::Identity;
use crate::cluster::state_digest::Digests;
use crate::support::{os, tasks};

/// The maximum number of entries that are applied without releasing the lock. Readers wait meanwhile.
const APPLY_BATCH_MAX: usize = 256;

/// After this time the lock is released between two entries. An entry that handles the opens of a dead node
/// takes some milliseconds, and a restarted node may have hundreds of them in its log.
const APPLY_FOR_MAX: Duration = Duration::from_millis(2);

/// How many batches of [`StateChange`] a listener may be behind before it has to read the whole state.
const STATE_CHANGES_MAX: usize = 1024;

/// The poll interval while another thread holds the read lock of the state.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How many opens are looked up while the lock is held. This takes less than a millisecond.
const LOOK_UP_MAX: usize = 4096;

/// The tables of the stored copy. The numbers are part of the disk format. Release 0.1.0 has used 4 and 5.
const NODES: Table = Table::new(1);
const SHARES: Table = Table::new(2);
const OPENS: Table = Table::new(3);
const DELETES: Table = Table::new(6);
const SETTINGS: Table = Table::new(7);
const DIRECTORIES: Table = Table::new(8);
const ADDRESSES: Table = Table::new(9);
const HISTORY: Table = Table::new(10);
const DATABASE_CLUSTER: Table = Table::new(11);
const TRANSACTIONS: Table = Table::new(12);
const ROWS: Table = Table::new(13);

/// A change of the replicated state.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all are the large one, and an `Arc` contains each")]
pub enum StateChange {
    /// A batch of entries was applied.
    Applied {
        /// The newest entry of the batch.
        upto: Option<statedb::LogId>,
        /// The commands and their outcomes.
        entries: Vec<AppliedEntry>,
        /// The combined changes of these entries.
        changes: Changes,
    },
    /// The whole state was replaced by a snapshot.
    Replaced,
}

/// A command that was applied.
#[derive(Clone, Debug)]
pub struct AppliedEntry {
    /// Its position in the log.
    pub log_id: statedb::LogId,
    proposed: Arc<Proposed>,
    /// The outcome of the command.
    pub outcome: Outcome,
    /// The state transitions of opens that the command caused.
    pub transitions: Vec<Transition>,
    /// The leader's time of day when it proposed the command, in ms since 1970 (UTC).
    pub unix_ms: u64,
    /// What the command has done to the failovers.
    pub failovers: Vec<FailoverProgress>,
}

impl AppliedEntry {
    /// The command.
    #[must_use]
    pub fn command(&self) -> &Command {
        &self.proposed.command
    }
}

/// Sees every applied entry before the proposer and the listeners do. An observer must not block.
pub trait Observer: std::fmt::Debug + Send + Sync {
    /// Called with each batch of applied entries. `are_new` is false for a replay after a restart.
    fn applied(&self, entries: &[AppliedEntry], are_new: bool);
}

pub(super) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The applied state, shared by all readers.
#[derive(Debug)]
pub(super) struct AppliedState {
    machine: RwLock<Machine>,
    /// What has changed since the stored copy was last written. `None` while the copy is being replaced by a
    /// snapshot, because changes of the old state must not be written then. Changes are added under the write
    /// lock of `machine`, and taken under its read lock.
    unwritten: Mutex<Option<Changes>>,
    /// The history as of the last batch for the stored copy.
    written_history: Mutex<ReplicatedHistory>,
    applied: watch::Sender<Option<statedb::LogId>>,
    /// The incarnations that are up. Kept outside `machine`, so that the liveness thread never waits for the
    /// lock of the state.
    up: Mutex<BTreeMap<NodeId, Incarnation>>,
    published: broadcast::Sender<Arc<StateChange>>,
    events: Arc<EventRing>,
    observers: Vec<Arc<dyn Observer>>,
    /// The newest entry that was in the log when this process started. Entries up to this index are replays,
    /// and are not counted again.
    replays_through: Option<u64>,
    identity: Identity,
    digests: Arc<Digests>,
    own_requests: OwnRequests,
}

/// The data that changes together with each entry.
#[derive(Debug)]
struct Machine {
    state: State,
    history: ReplicatedHistory,
    membership: StoredMembership,
    /// When this node applied the entry that set the current cluster time of `state`.
    time_since: Instant,
    /// The time of day at cluster time 0, in ms since 1970, computed from the newest entry. 0 if unknown. It
    /// changes when cluster time stands still, or when a wall clock is set.
    unix_origin_ms: u64,
    /// For each inode, the index of the newest entry that has revoked caching, until a quorum is known to
    /// have synced it ([`super::revocations`]). The key `None` stands for unknown files. The streams of a
    /// file share its inode.
    unsynced_revocations: BTreeMap<Option<u64>, u64>,
}

/// Why the stored copy cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The store failed, or its bytes are damaged.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The bytes are undamaged but cannot be decoded: another release wrote them.
    #[error("the stored state in {path} cannot be decoded; was it written by a newer release?")]
    Record {
        /// The directory.
        path: std::path::PathBuf,
        /// What could not be decoded.
        source: WireError,
    },
    /// The records do not form a valid state.
    #[error("the stored state in {path} is incomplete")]
    State {
        /// The directory.
        path: std::path::PathBuf,
        /// Why.
        source: statedb::SnapshotError,
    },
    /// The stored state is older than the beginning of the log, so the entries in between are lost.
    #[error(
        "the stored state in {path} is damaged: it ends before entry {log_begins}, with which the log begins; \
         move the node's data directory away and start the node with an empty one: it will be rebuilt from its \
         peers"
    )]
    Gap {
        /// The directory.
        path: std::path::PathBuf,
        /// The first entry of the log.
        log_begins: u64,
    },
    /// The thread that stores the state cannot be started.
    #[error("cannot start the thread that stores the applied state")]
    Thread(#[source] io::Error),
}

impl AppliedState {
    pub(super) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        // Ignore poisoning: a panic while applying also stops Raft, and until then the state stays readable.
        read(&self.machine.read().unwrap_or_else(PoisonError::into_inner).state)
    }

    pub(super) fn history(&self) -> ReplicatedHistory {
        self.machine.read().unwrap_or_else(PoisonError::into_inner).history.clone()
    }

    /// Notes that the stored copy gets this history. Returns the previous one.
    fn replace_written(&self, history: ReplicatedHistory) -> ReplicatedHistory {
        std::mem::replace(&mut self.written_history.lock().unwrap_or_else(PoisonError::into_inner), history)
    }

    /// The newest applied cluster time, and when this node reached it.
    pub(super) fn newest_time(&self) -> AppliedTime {
        let machine = self.machine.read().unwrap_or_else(PoisonError::into_inner);
        AppliedTime {
            time: machine.state.now(),
            since: machine.time_since,
            has_service: machine.state.has_service() && !machine.state.clients_wait(),
        }
    }

    /// The index up to which a quorum must sync the log, so that no revocation up to `index` can be lost.
    /// `None` if no sync is needed. Entries that are not applied here yet count as revocations. With a
    /// `file`, the revocations of other files are ignored.
    pub(super) fn unsynced_revocation(&self, index: u64, file: Option<statedb::FileKey>) -> Option<u64> {
        let machine = self.machine.read().unwrap_or_else(PoisonError::into_inner);
        let unsynced = &machine.unsynced_revocations;
        let newest = match file {
            Some(file) => unsynced.get(&Some(file.inode)).or(unsynced.get(&None)),
            None => unsynced.values().max(),
        };
        match machine.state.applied().is_some_and(|applied| applied.index >= index) {
            true => newest.map(|revocation| index.min(*revocation)),
            false => Some(index),
        }
    }

    /// Polls until no other thread reads the state. A blocking wait for the lock would stall all tasks of
    /// this thread.
    async fn is_free(&self) {
        while matches!(self.machine.try_write(), Err(TryLockError::WouldBlock)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Takes the changes that the stored copy lacks.
    ///
    /// Commands wait while the state is read. There can be hundreds of thousands of changed opens, so they
    /// are only looked up under the lock, and encoded from a copy.
    fn take_unwritten(&self) -> Option<Batch> {
        // Do not ignore poisoning: after a panic, the state may contain a half-applied entry. If that state
        // were stored, the entry would not be replayed after a restart.
        let read = || self.machine.read().expect("a panic while applying also ends this thread");
        let mut slots = BTreeMap::new();
        let changed = {
            let _machine = read();
            std::mem::take(&mut self.unwritten().as_mut()?.opens)
        };
        let changed: Vec<_> = changed.into_iter().collect();
        for changed in changed.chunks(LOOK_UP_MAX) {
            let machine = read();
            slots.extend(changed.iter().map(|id| (*id, machine.state.slot_of(*id))));
        }
        let (meta, others, opens, history) = {
            let machine = read();
            let changes = std::mem::take(self.unwritten().as_mut()?);
            // Opens that have changed since the first pass are looked up again.
            slots.extend(changes.opens.iter().map(|id| (*id, machine.state.slot_of(*id))));
            (machine.meta(), machine.records(&changes), machine.state.copy_opens(), machine.history.clone())
        };
        let opens = slots.into_iter().map(|(id, slot)| {
            let open = slot.and_then(|slot| opens.get(slot));
            (RecordKey::of_open(id), open.map(|open| Record::Open(Box::new(open.clone()))))
        });
        let changes = others.into_iter().chain(opens).map(|(RecordKey { table, key }, record)| {
            RecordChange { table, key, value: record.as_ref().map(encode) }
        });
        let history = history.changes_since(&self.replace_written(history.clone())).into_iter();
        let history = history.map(|(key, record)| RecordChange {
            table: HISTORY,
            key,
            value: record.as_ref().map(Message::encode_to_vec),
        });
        Some(Batch { meta, changes: changes.chain(history).collect() })
    }

    fn unwritten(&self) -> MutexGuard<'_, Option<Changes>> {
        self.unwritten.lock().expect("no holder of this lock can panic")
    }

    /// Whether an incarnation is up.
    pub(super) fn is_up(&self, owner: Owner) -> bool {
        self.up.lock().unwrap_or_else(PoisonError::into_inner).get(&owner.node) == Some(&owner.incarnation)
    }

    fn set_up(&self, up: BTreeMap<NodeId, Incarnation>) {
        *self.up.lock().unwrap_or_else(PoisonError::into_inner) = up;
    }

    pub(super) fn watch(&self) -> watch::Receiver<Option<statedb::LogId>> {
        self.applied.subscribe()
    }

    pub(super) fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>> {
        self.published.subscribe()
    }

    pub(super) fn events(&self) -> &Arc<EventRing> {
        &self.events
    }

    pub(super) fn own_requests(&self) -> &OwnRequests {
        &self.own_requests
    }

    pub(super) fn digests(&self) -> &Digests {
        &self.digests
    }

    /// The time of day at cluster time 0, in ms since 1970. 0 if unknown.
    pub(super) fn unix_origin_ms(&self) -> u64 {
        self.machine.read().unwrap_or_else(PoisonError::into_inner).unix_origin_ms
    }

    fn publish(&self, applied: Option<statedb::LogId>, change: StateChange) {
        // Fails if there are no listeners.
        let _ = self.published.send(Arc::new(change));
        self.applied.send_replace(applied);
    }
}

/// The effects of a batch of applied entries. They are published after the state's lock is released.
#[derive(Default)]
struct Effects {
    entries: Vec<AppliedEntry>,
    events: Vec<Event>,
    own_responses: Vec<(Responder, (statedb::LogId, Outcome))>,
}

/// The state machine, as openraft uses it.
#[derive(Clone, Debug)]
pub(super) struct StateMachine {
    shared: Arc<AppliedState>,
    writer: AppliedWriter,
}

impl StateMachine {
    /// Loads the stored copy. Raft then replays the log. `limits` apply until the state has settings. The
    /// timeouts in the settings are published through `identity.timeouts`.
    pub(super) fn load(
        store: AppliedStore,
        limits: Limits,
        identity: &Identity,
        log: &LogState,
        observers: Vec<Arc<dyn Observer>>,
    ) -> Result<Self, LoadError> {
        let log_begins = log.purged.map_or(0, |purged| purged.index + 1);
        let path = store.dir().to_owned();
        let machine = match store.load()? {
            Some(applied) => Machine::decode(applied, limits).map_err(|error| error.at(path.clone()))?,
            None => {
                Machine::new(State::new(limits), ReplicatedHistory::default(), StoredMembership::default())
            }
        };
        machine.state.settings().into_iter().for_each(|settings| identity.timeouts.adopt(settings));
        // sled returns an older state if the newest one is damaged.
        if machine.state.applied().map_or(0, |applied| applied.index + 1) < log_begins {
            return Err(LoadError::Gap { path, log_begins });
        }
        // Data from a killed process may be written but not synced yet.
        store.sync()?;
        let applied = machine.state.applied();
        let events = Arc::new(EventRing::new(machine.state.next_event()));
        let up = Mutex::new(machine.up());
        let shared = Arc::new(AppliedState {
            written_history: Mutex::new(machine.history.clone()),
            machine: RwLock::new(machine),
            unwritten: Mutex::new(Some(Changes::default())),
            applied: watch::Sender::new(applied),
            up,
            published: broadcast::Sender::new(STATE_CHANGES_MAX),
            events,
            observers,
            replays_through: log.last.map(|last| last.index),
            identity: identity.clone(),
            digests: Arc::default(),
            own_requests: OwnRequests::default(),
        });
        let writes = Arc::clone(&shared);
        let unwritten = move || writes.take_unwritten();
        let writer = AppliedWriter::start(store, applied.map(|log_id| log_id.index), unwritten)
            .map_err(LoadError::Thread)?;
        let state_machine = Self { shared, writer };
        state_machine.shared.read(|state| state_machine.note_persistent(state));
        Ok(state_machine)
    }

    pub(super) fn shared(&self) -> Arc<AppliedState> {
        Arc::clone(&self.shared)
    }

    pub(super) fn writer(&self) -> AppliedWriter {
        self.writer.clone()
    }

    /// Tells the log whether there are persistent opens, whose changes must be on disk.
    fn note_persistent(&self, state: &State) {
        if state.opens().any(|open| open.description.durability == Durability::Persistent) {
            self.writer.status().note_persistent();
        }
    }

    /// Fails if an entry raises the cluster version beyond what this release supports, because this release
    /// could misinterpret later entries. Call this before applying any entry of the batch: the stored copy
    /// would miss the changes of a partly applied batch.
    fn check_version(&self, batch: &VecDeque<EntryResponder<TypeConfig>>) -> io::Result<()> {
        for (entry, _) in batch {
            if let Payload::Normal(proposed) = &entry.payload
                && let Some(version) = proposed.command.upgrades_to()
            {
                self.shared.identity.supports(version).map_err(io::Error::other)?;
            }
        }
        Ok(())
    }

    /// Applies at least one entry from the front of a batch, and publishes the result.
    fn apply_some(&self, batch: &mut VecDeque<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let mut effects = Effects { entries: Vec::with_capacity(batch.len()), ..Effects::default() };
        let mut responses = Vec::with_capacity(batch.len());
        let (applied, changes, unix_origin_ms, up) = {
            let mut machine = self.shared.machine.write().unwrap_or_else(PoisonError::into_inner);
            let (began, time_before) = (Instant::now(), machine.state.now());
            while let Some((entry, responder)) = batch.pop_front() {
                let outcome = self.apply_entry(&mut machine, entry, &mut effects);
                responses.extend(responder.map(|responder| (responder, outcome)));
                if began.elapsed() >= APPLY_FOR_MAX {
                    break;
                }
            }
            if machine.state.now() != time_before {
                machine.time_since = Instant::now();
            }
            let changes = machine.state.take_changes();
            if let Some(settings) = machine.state.settings().filter(|_| changes.settings) {
                self.shared.identity.timeouts.adopt(settings);
            }
            if let Some(unwritten) = self.shared.unwritten().as_mut() {
                unwritten.add(&changes);
            }
            (machine.state.applied(), changes, machine.unix_origin_ms, machine.up())
        };
        let Effects { entries, events, own_responses } = effects;
        self.shared.set_up(up);
        let transitions = entries.iter().flat_map(|entry| &entry.transitions);
        let moved = transitions.filter(|transition| {
            matches!(transition.kind, TransitionKind::Orphaned { .. } | TransitionKind::Reclaimed { .. })
        });
        self.writer.changed(moved.count()).map_err(io::Error::other)?;
        let are_new = applied.map(|applied| applied.index) > self.shared.replays_through;
        if are_new {
            self.shared.events.push(events, unix_origin_ms);
        } else {
            self.shared.events.replay(events, unix_origin_ms);
        }
        self.shared.observers.iter().for_each(|observer| observer.applied(&entries, are_new));
        self.shared.publish(applied, StateChange::Applied { upto: applied, entries, changes });
        responses.into_iter().for_each(|(responder, outcome)| responder.send(outcome));
        // The receiver is gone if the leader has responded, or the request was abandoned.
        own_responses.into_iter().for_each(|(responder, decided)| drop(responder.send(decided)));
        Ok(())
    }

    /// Applies one entry. Returns the outcome if the entry is a command.
    fn apply_entry(&self, machine: &mut Machine, entry: Entry, effects: &mut Effects) -> Option<Outcome> {
        let log_id = state_log_id(&entry.log_id);
        let is_synced = acknowledge::always_waits_for_disk(&entry.payload);
        let outcome = match entry.payload {
            Payload::Blank => {
                machine.state.skip(log_id);
                None
            }
            Payload::Membership(membership) => {
                machine.state.skip(log_id);
                machine.membership = StoredMembership::new(Some(entry.log_id), membership);
                None
            }
            Payload::Normal(proposed) => Some(self.apply_command(machine, log_id, proposed, effects)),
        };
        let revoked = machine.state.take_revocations();
        match is_synced {
            true => machine.unsynced_revocations.clear(),
            false => {
                machine.unsynced_revocations.extend(revoked.iter().map(|it| (Some(it.inode), log_id.index)))
            }
        }
        outcome
    }

    fn apply_command(
        &self,
        machine: &mut Machine,
        log_id: statedb::LogId,
        proposed: Arc<Proposed>,
        effects: &mut Effects,
    ) -> Outcome {
        // Checked here as well as on append, to cover entries that are replayed after a restart.
        if acknowledge::makes_persistent(&proposed.command) {
            self.writer.status().note_persistent();
        }
        let outcome = machine.state.apply(log_id, proposed.at, &proposed.command);
        trace!(%log_id, command = ?proposed.command, %outcome, "applied");
        if proposed.command == Command::ComputeDigest {
            self.shared.digests.compute(log_id.index, machine.state.snapshot());
        }
        if let Some(origin) = proposed.unix_ms.checked_sub(machine.state.now().0) {
            machine.unix_origin_ms = origin;
        }
        if let Some(responder) = self.shared.own_requests.take(&proposed.command) {
            effects.own_responses.push((responder, (log_id, outcome.clone())));
        }
        let events = machine.state.take_events();
        let unix_ms = machine.unix_origin_ms.saturating_add(machine.state.now().0);
        let transitions = machine.state.take_transitions();
        let input = Input {
            index: log_id.index,
            unix_ms: proposed.unix_ms,
            command: &proposed.command,
            lost_clients: events.iter().find_map(lost_clients),
            transitions: &transitions,
        };
        let failovers = machine.history.apply(&input, &machine.state);
        effects.entries.push(AppliedEntry {
            log_id,
            proposed,
            outcome: outcome.clone(),
            unix_ms,
            transitions,
            failovers,
        });
        effects.events.extend(events);
        outcome
    }

    fn snapshot(&self) -> SnapshotOf<TypeConfig, SnapshotState> {
        let machine = self.shared.machine.read().unwrap_or_else(PoisonError::into_inner);
        SnapshotOf::<TypeConfig, _> {
            meta: machine.snapshot_meta(),
            snapshot: SnapshotState::Copy(Box::new(machine.state.snapshot()), machine.history.clone()),
        }
    }
}

/// The SMB service that loses its clients according to this event, if any.
fn lost_clients(event: &Event) -> Option<Owner> {
    match event.kind {
        EventKind::NodeDown { owner, .. } | EventKind::NodeDrained { owner } => Some(owner),
        _ => None,
    }
}

/// The content of a snapshot. A snapshot from a peer is decoded and checked when it is received, because
/// openraft stops the node if the installation fails.
#[derive(Clone, Debug)]
pub(super) enum SnapshotState {
    /// A marker without data, which stands for the applied state. openraft takes this kind of snapshot only
    /// to learn how far it may purge the log.
    Applied,
    /// A copy for a peer.
    Copy(Box<Snapshot>, ReplicatedHistory),
    /// A state that was received from a peer.
    Whole(Box<State>, ReplicatedHistory),
}

impl SnapshotState {
    /// Converts this to a state. Fails for [`Self::Applied`].
    fn into_state(self, limits: Limits) -> io::Result<(Box<State>, ReplicatedHistory)> {
        if let Self::Whole(state, history) = self {
            return Ok((state, history));
        }
        let (snapshot, history) = self.into_snapshot()?;
        let state = State::from_records(limits, snapshot.into_records()).map_err(io::Error::other)?;
        Ok((Box::new(state), history))
    }

    /// Converts this to records for a peer. Fails for [`Self::Applied`].
    pub(super) fn into_snapshot(self) -> io::Result<(Snapshot, ReplicatedHistory)> {
        match self {
            Self::Copy(snapshot, history) => Ok((*snapshot, history)),
            Self::Whole(state, history) => Ok((state.snapshot(), history)),
            Self::Applied => {
                Err(io::Error::other("a snapshot that was taken to purge the log has no copy of the state"))
            }
        }
    }
}

impl Machine {
    fn new(state: State, history: ReplicatedHistory, membership: StoredMembership) -> Self {
        // A loaded state does not show whether its newest entries revoked caching, so assume that they did.
        let unsynced_revocations = state.applied().map(|applied| (None, applied.index)).into_iter().collect();
        Self {
            state,
            history,
            membership,
            time_since: Instant::now(),
            unix_origin_ms: 0,
            unsynced_revocations,
        }
    }

    fn decode(applied: Applied, limits: Limits) -> Result<Self, DecodeError> {
        let meta: pb::AppliedMeta = decode_stored("AppliedMeta", &applied.meta)?;
        let state_meta = Record::Meta {
            applied: meta.applied.map(Into::into),
            now: statedb::Timestamp(meta.now_ms),
            next_event: meta.next_event,
        };
        let mut records = vec![state_meta];
        let mut history = ReplicatedHistory::default();
        for stored in applied.records {
            if stored.table == HISTORY {
                // A row of the history that cannot be decoded must not keep the node from starting.
                history.restore(pb::HistoryRecord::decode(stored.value.as_slice()).unwrap_or_default());
                continue;
            }
            records.push(proto::convert::decode::<pb::Record, _>("Record", &stored.value)?);
        }
        let membership = required("AppliedMeta", "membership", meta.membership)?;
        let state = State::from_records(limits, records).map_err(DecodeError::State)?;
        let membership = convert::stored_membership_from_pb(membership)?;
        Ok(Self { unix_origin_ms: meta.unix_origin_ms, ..Self::new(state, history, membership) })
    }

    /// The incarnations that are up, at most one for each node.
    fn up(&self) -> BTreeMap<NodeId, Incarnation> {
        let up = self.state.nodes().filter(|(_, node)| node.state == NodeState::Up);
        up.map(|(id, node)| (id, node.incarnation)).collect()
    }

    fn snapshot_meta(&self) -> SnapshotMetaOf<TypeConfig> {
        SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.state.applied().map(convert::log_id),
            last_membership: self.membership.clone(),
        }
    }

    fn meta(&self) -> Meta {
        let message = pb::AppliedMeta {
            applied: self.state.applied().map(Into::into),
            now_ms: self.state.now().0,
            next_event: self.state.next_event(),
            membership: Some(convert::stored_membership_to_pb(&self.membership)),
            unix_origin_ms: self.unix_origin_ms,
        };
        Meta {
            applied_index: self.state.applied().map(|log_id| log_id.index),
            encoded: message.encode_to_vec(),
        }
    }

    /// The current records of all changes except the opens. `None` for a record that was removed.
    fn records(&self, changes: &Changes) -> Vec<(RecordKey, Option<Record>)> {
        let state = &self.state;
        let nodes = changes.nodes.iter().map(|id| {
            let record = state.node(*id).map(|node| Record::Node(*id, node.clone()));
            (RecordKey::of_node(*id), record)
        });
        let shares = changes.shares.iter().map(|name| {
            let record = state.serving_node(name).map(|serving| Record::Share(name.clone(), serving));
            (RecordKey::of_share(name), record)
        });
        let directories = changes.shares.iter().map(|name| {
            let directories = state.directories_of(name).cloned();
            (
                RecordKey::of_directories(name),
                directories.map(|known| Record::Directories(name.clone(), known)),
            )
        });
        let deletes = changes.deletes.iter().map(|file| {
            let record = state.delete_pending(*file).map(|pending| Record::Delete(*file, pending.clone()));
            (RecordKey::of_delete(*file), record)
        });
        let addresses = changes.public_addresses.iter().map(|address| {
            let record = state.address_owner(address).map(|owner| Record::Address(address.clone(), owner));
            (RecordKey::of_address(address), record)
        });
        let settings = changes
            .settings
            .then(|| (RecordKey::of_settings(), state.settings().copied().map(Record::Settings)));
        let databases = state.databases();
        let cluster = changes.database_cluster.then(|| {
            (RecordKey::of_database_cluster(), Some(Record::DatabaseCluster(databases.cluster().clone())))
        });
        let transactions = changes.transactions.iter().map(|name| {
            (RecordKey::of_transaction(name), databases.newest().get(name).cloned().map(Record::Transaction))
        });
        let rows = changes.rows.iter().map(|key| {
            (
                RecordKey::of_row(key),
                databases.row(key).map(|sealed| Record::Row(key.clone(), Arc::clone(sealed))),
            )
        });
        nodes
            .chain(shares)
            .chain(directories)
            .chain(deletes)
            .chain(addresses)
            .chain(settings)
            .chain(cluster)
            .chain(transactions)
            .chain(rows)
            .collect()
    }
}

fn encode(record: &Record) -> Vec<u8> {
    pb::Record::from(record).encode_to_vec()
}

/// The stored form of a record. `None` for the meta record, which is stored separately.
fn stored_record(record: &Record) -> Option<StoredRecord> {
    let RecordKey { table, key } = match record {
        Record::Meta { .. } => return None,
        Record::Node(id, _) => RecordKey::of_node(*id),
        Record::Share(name, _) => RecordKey::of_share(name),
        Record::Directories(name, _) => RecordKey::of_directories(name),
        Record::Open(open) => RecordKey::of_open(open.description.durable_file_id),
        Record::Delete(file, _) => RecordKey::of_delete(*file),
        Record::Address(address, _) => RecordKey::of_address(address),
        Record::Settings(_) => RecordKey::of_settings(),
        Record::DatabaseCluster(_) => RecordKey::of_database_cluster(),
        Record::Transaction(newest) => RecordKey::of_transaction(&newest.database),
        Record::Row(key, _) => RecordKey::of_row(key),
    };
    Some(StoredRecord { table, key, value: encode(record) })
}

/// The table and key of a record. Keys are part of the disk format. Numbers are big-endian, so that keys have
/// the order of the state.
struct RecordKey {
    table: Table,
    key: Vec<u8>,
}

impl RecordKey {
    fn of_node(id: NodeId) -> Self {
        Self { table: NODES, key: id.0.to_be_bytes().to_vec() }
    }

    fn of_share(name: &ShareName) -> Self {
        Self { table: SHARES, key: name.as_str().as_bytes().to_vec() }
    }

    fn of_directories(name: &ShareName) -> Self {
        Self { table: DIRECTORIES, key: name.as_str().as_bytes().to_vec() }
    }

    fn of_open(id: DurableFileId) -> Self {
        Self { table: OPENS, key: id.0.to_be_bytes().to_vec() }
    }

    fn of_database_cluster() -> Self {
        Self { table: DATABASE_CLUSTER, key: Vec::new() }
    }

    fn of_transaction(database: &str) -> Self {
        Self { table: TRANSACTIONS, key: database.into() }
    }

    fn of_row((database, id): &statedb::RowKey) -> Self {
        Self { table: ROWS, key: [database.as_bytes(), id].concat() }
    }

    fn of_address(address: &PublicAddress) -> Self {
        Self { table: ADDRESSES, key: address.as_str().as_bytes().to_vec() }
    }

    /// This table has only one record.
    fn of_settings() -> Self {
        Self { table: SETTINGS, key: Vec::new() }
    }

    fn of_delete(file: FileKey) -> Self {
        let key = [file.device, file.inode, file.extid].map(u64::to_be_bytes).concat();
        Self { table: DELETES, key }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotState;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let machine = self.shared.machine.read().unwrap_or_else(PoisonError::into_inner);
        Ok((machine.state.applied().map(convert::log_id), machine.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(APPLY_BATCH_MAX);
        while let Some(batch) = batches.next().await {
            let mut batch = batch.into_iter().collect::<io::Result<VecDeque<_>>>()?;
            self.check_version(&batch)?;
            while !batch.is_empty() {
                self.shared.is_free().await;
                self.apply_some(&mut batch)?;
                if !batch.is_empty() {
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotState,
    ) -> io::Result<()> {
        let limits = self.shared.read(State::limits);
        let state_machine = self.clone();
        // Runs on a blocking thread, because it encodes all opens of the cluster.
        let encoding = os::run_blocking(move || {
            let (state, history) = snapshot.into_state(limits)?;
            let rows = history.records().map(|(key, record)| StoredRecord {
                table: HISTORY,
                key,
                value: record.encode_to_vec(),
            });
            let stored = state.records().filter_map(|record| stored_record(&record)).chain(rows).collect();
            state_machine.note_persistent(&state);
            Ok::<_, io::Error>((state, history, stored))
        });
        let (state, history, stored) = tasks::supervised("install-snapshot", encoding).await?;
        let (applied, next_event) = (state.applied(), state.next_event());
        let machine = Machine::new(*state, history, meta.last_membership.clone());
        *self.shared.unwritten() = None;
        self.writer.replace(machine.meta(), stored).await.map_err(io::Error::other)?;
        self.shared.replace_written(machine.history.clone());
        machine
            .state
            .settings()
            .into_iter()
            .for_each(|settings| self.shared.identity.timeouts.adopt(settings));
        let (up, before) = {
            let mut shared = self.shared.machine.write().unwrap_or_else(PoisonError::into_inner);
            (machine.up(), std::mem::replace(&mut *shared, machine))
        };
        self.shared.set_up(up);
        // Drop the old state on a blocking thread, because freeing many opens is slow.
        drop(os::spawn_blocking(move || drop(before)));
        *self.shared.unwritten() = Some(Changes::default());
        self.shared.events.restart(next_event);
        self.shared.publish(applied, StateChange::Replaced);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotState>>> {
        let snapshot = self.snapshot();
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotState;

    /// Builds a snapshot without data, which only tells openraft how far it may purge the log. The log
    /// storage syncs the stored copy before it purges entries.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotState>> {
        let meta = self.shared.machine.read().unwrap_or_else(PoisonError::into_inner).snapshot_meta();
        Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot: SnapshotState::Applied })
    }
}

/// A [`LoadError`] that does not know the directory yet.
enum DecodeError {
    Record(WireError),
    State(statedb::SnapshotError),
}

impl From<WireError> for DecodeError {
    fn from(error: WireError) -> Self {
        Self::Record(error)
    }
}

impl DecodeError {
    fn at(self, path: std::path::PathBuf) -> LoadError {
        match self {
            Self::Record(source) => LoadError::Record { path, source },
            Self::State(source) => LoadError::State { path, source },
        }
    }
}
