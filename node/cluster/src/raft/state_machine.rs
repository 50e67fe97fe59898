//! Raft's state machine: [`State`] and its history in memory, and their checkpoint on disk.
//!
//! An entry is applied in memory, then published to listeners, and then its proposer gets the response. A
//! reader of the state sees all entries up to one index and none after it. So a listener that receives an
//! entry or event finds its effects in the state.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, TryLockError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use prost::Message;
use proto::convert::{decode_stored, required};
use proto::pb::storage::v1 as pb;
use statedb::store::applied::{Applied, AppliedStore};
use statedb::store::log::LogState;
use statedb::{
    Changes, Command, Event, EventKind, Incarnation, Limits, NodeId, NodeState, Outcome, Owner, Record,
    Snapshot, State, Transition,
};
use support::tasks;
use tokio::sync::{broadcast, watch};
use tracing::trace;

use super::checkpoint::{Checkpoint, Checkpoints, HISTORY};
use super::clock::AppliedTime;
use super::convert::{self, state_log_id};
use super::own_requests::{OwnRequests, Responder};
use super::store_status::StoreStatus;
use super::types::{Entry, LogId, Payload, Proposed, StoredMembership, TypeConfig};
use crate::events::EventRing;
use crate::history::{FailoverProgress, Input, ReplicatedHistory};
use crate::identity::Identity;
use crate::os;
use crate::state_digest::Digests;

/// The maximum number of entries that are applied without releasing the lock. Readers wait meanwhile.
const APPLY_BATCH_MAX: usize = 256;

/// The longest time for which the state machine keeps applying entries before it releases the state's lock
/// for readers. Limiting the number of entries is not enough: an entry that handles the opens of a dead node
/// takes several milliseconds, and a restarted node may have hundreds of such entries in its log.
const APPLY_FOR_MAX: Duration = Duration::from_millis(2);

/// How many batches of [`StateChange`] a listener may be behind before it has to read the whole state.
const STATE_CHANGES_MAX: usize = 1024;

/// The poll interval while another thread holds the read lock of the state.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A change of the replicated state.
#[derive(Clone, Debug)]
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
    /// The position of the entry in the log.
    pub log_id: statedb::LogId,
    proposed: Arc<Proposed>,
    /// The outcome of the command.
    pub outcome: Outcome,
    /// The state transitions of opens that the command caused.
    pub transitions: Vec<Transition>,
    /// The leader's time of day when it proposed the command, in ms since 1970 (UTC).
    pub unix_ms: u64,
    /// The progress that failovers have made as a result of this command.
    pub failovers: Vec<FailoverProgress>,
}

impl AppliedEntry {
    /// Applies a command directly to `state`, bypassing Raft. The failover history is not updated.
    pub fn apply(
        state: &mut State,
        log_id: statedb::LogId,
        at: statedb::Timestamp,
        command: Command,
    ) -> Self {
        let outcome = state.apply(log_id, at, &command);
        let proposed = Arc::new(convert::proposed(at, 0, command));
        let transitions = state.take_transitions();
        Self { log_id, proposed, outcome, transitions, unix_ms: 0, failovers: Vec::new() }
    }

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
pub struct AppliedState {
    machine: RwLock<Machine>,
    applied: watch::Sender<Option<statedb::LogId>>,
    /// For each node, the incarnation (run) of its SMB service that is up, if any. The map is kept outside
    /// `machine`, so that the liveness thread never waits for the lock of the state.
    up: Mutex<BTreeMap<NodeId, Incarnation>>,
    published: broadcast::Sender<Arc<StateChange>>,
    events: Arc<EventRing>,
    observers: Vec<Arc<dyn Observer>>,
    /// The index of the newest log entry when this process started. Entries up to this index are treated as
    /// replays, so that their events are not counted twice.
    replays_through: Option<u64>,
    identity: Identity,
    pub(crate) digests: Arc<Digests>,
    pub(super) own_requests: OwnRequests,
}

/// The replicated state and related data. One lock protects all fields, so that readers see each entry's
/// effects atomically.
#[derive(Debug)]
struct Machine {
    state: State,
    history: ReplicatedHistory,
    membership: StoredMembership,
    /// The last log index of the newest batch that changed the settings, or `None` if they have not changed
    /// since this state was loaded.
    settings_index: Option<u64>,
    /// The time at which this node applied the entry that advanced `state` to its current cluster time.
    time_since: Instant,
    /// The wall-clock time that corresponds to cluster time 0, in ms since 1970. It is computed from the
    /// newest entry, and is 0 if unknown. The value changes when cluster time pauses, or when a wall clock is
    /// adjusted.
    unix_origin_ms: u64,
}

impl AppliedState {
    fn machine(&self) -> RwLockReadGuard<'_, Machine> {
        // Ignore poisoning: a panic while applying also stops Raft, and until then the state stays readable.
        self.machine.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.machine().state)
    }

    /// Waits until the entry at `index` is applied here.
    pub(super) async fn wait_for(&self, index: u64) {
        let mut applied = self.watch();
        let reached =
            |applied: &Option<statedb::LogId>| applied.is_some_and(|applied| applied.index >= index);
        // The channel cannot close, because its sender lives as long as `self`.
        let _ = applied.wait_for(reached).await;
    }

    /// A copy of the history, as far as this node has applied the log.
    #[must_use]
    pub fn history(&self) -> ReplicatedHistory {
        self.machine().history.clone()
    }

    /// The newest applied cluster time, and when this node reached it.
    pub(super) fn newest_time(&self, is_idle: bool) -> AppliedTime {
        let machine = self.machine();
        AppliedTime {
            time: machine.state.now(),
            since: machine.time_since,
            has_service: machine.state.has_service() && !machine.state.clients_wait(),
            is_idle,
        }
    }

    /// Polls until no other thread holds the read lock of the state. We poll because a blocking wait for the
    /// lock would stall all async tasks on this thread.
    async fn until_unlocked(&self) {
        while matches!(self.machine.try_write(), Err(TryLockError::WouldBlock)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether an incarnation is up.
    pub(super) fn is_up(&self, owner: Owner) -> bool {
        self.up.lock().get(&owner.node) == Some(&owner.incarnation)
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<statedb::LogId>> {
        self.applied.subscribe()
    }

    /// All entries that are applied from now on, in order. A listener that falls far behind gets `Lagged`,
    /// and must read the whole state.
    #[must_use]
    pub fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>> {
        self.published.subscribe()
    }

    /// The newest events of the cluster.
    #[must_use]
    pub fn events(&self) -> &Arc<EventRing> {
        &self.events
    }

    /// The wall-clock time that corresponds to cluster time 0, in ms since 1970 (UTC), or 0 if unknown. It is
    /// used to convert cluster times to wall-clock times for operators. The value shifts with each outage of
    /// the whole cluster, so the conversion is inexact for times before an outage.
    #[must_use]
    pub fn unix_origin_ms(&self) -> u64 {
        self.machine().unix_origin_ms
    }

    fn publish(&self, applied: Option<statedb::LogId>, change: StateChange) {
        // The send fails only if there are no listeners, which is harmless.
        let _ = self.published.send(Arc::new(change));
        self.applied.send_replace(applied);
    }
}

/// The effects of a batch of applied entries. They are published after the state's lock is released.
#[derive(Default)]
struct Effects {
    entries: Vec<AppliedEntry>,
    events: Vec<Event>,
    own_responses: Vec<OwnResponse>,
}

/// The outcome of a request that this node has forwarded to the leader, and the caller that waits for it.
struct OwnResponse {
    responder: Responder,
    log_id: statedb::LogId,
    outcome: Outcome,
}

/// The state machine, as openraft uses it.
#[derive(Clone, Debug)]
pub(super) struct StateMachine {
    shared: Arc<AppliedState>,
    checkpoints: Arc<Checkpoints>,
}

impl StateMachine {
    /// Restores the state machine from `checkpoint`, or creates an empty one if there is no checkpoint. Raft
    /// replays the rest of the log afterwards. `limits` apply until the state contains the cluster's
    /// settings. If the restored state already contains settings, this function publishes their timeouts
    /// through `identity.timeouts`.
    pub(super) fn load(
        checkpoint: Option<Applied>,
        store: AppliedStore,
        limits: Limits,
        identity: &Identity,
        log: &LogState,
        observers: Vec<Arc<dyn Observer>>,
    ) -> anyhow::Result<Self> {
        let log_begins = log.purged.map_or(0, |purged| purged.index + 1);
        let machine = match checkpoint {
            Some(applied) => Machine::decode(applied, limits, store.dir())?,
            None => {
                Machine::new(State::new(limits), ReplicatedHistory::default(), StoredMembership::default())
            }
        };
        if let Some(settings) = machine.state.settings() {
            identity.timeouts.adopt(settings);
        }
        let next_index = machine.state.applied().map_or(0, |applied| applied.index + 1);
        ensure!(
            next_index >= log_begins,
            "the stored state in {} is damaged: it ends before entry {log_begins}, with which the log begins; \
             move the node's data directory away and start the node with an empty one: it will be rebuilt from \
             its peers",
            store.dir().display()
        );
        let applied = machine.state.applied();
        let events = Arc::new(EventRing::new(machine.state.next_event()));
        let up = Mutex::new(machine.up());
        let shared = Arc::new(AppliedState {
            machine: RwLock::new(machine),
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
        let state_machine = Self { shared, checkpoints: Arc::new(Checkpoints::new(store, next_index)) };
        Ok(state_machine)
    }

    pub(super) fn shared(&self) -> Arc<AppliedState> {
        Arc::clone(&self.shared)
    }

    pub(super) fn status(&self) -> Arc<StoreStatus> {
        Arc::clone(&self.checkpoints.status)
    }

    /// Writes a checkpoint if the settings have changed since the last checkpoint. A restarting node needs
    /// the settings before it replays its log.
    pub(super) async fn store_settings(&self) -> io::Result<()> {
        let index = self.shared.machine().settings_index;
        let Some(index) = index else { return Ok(()) };
        self.store_through(index).await
    }

    /// Writes a checkpoint, unless the last checkpoint already includes the entry at `index`. That entry must
    /// have been applied.
    pub(super) async fn store_through(&self, index: u64) -> io::Result<()> {
        if self.checkpoints.cover(index) {
            return Ok(());
        }
        // Never write a checkpoint if the lock is poisoned. After a panic the state may contain a
        // half-applied entry, which a restart would not replay.
        let take = || self.shared.machine.read().expect("no entry has panicked").checkpoint();
        self.checkpoints.write(|| (!self.checkpoints.cover(index)).then(take)).await.map(drop)
    }

    /// Fails if an entry raises the cluster version beyond what this release supports, because this release
    /// could misinterpret later entries.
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

        let mut machine = self.shared.machine.write().unwrap_or_else(PoisonError::into_inner);
        let began = Instant::now();
        let time_before = machine.state.now();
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
        if let Some(settings) = machine.state.settings()
            && changes.settings
        {
            self.shared.identity.timeouts.adopt(settings);
            machine.settings_index = machine.state.applied().map(|applied| applied.index);
        }
        let applied = machine.state.applied();
        let unix_origin_ms = machine.unix_origin_ms;
        let up = machine.up();
        // Release the lock before publishing, so that listeners can read the state at once.
        drop(machine);

        let Effects { entries, events, own_responses } = effects;
        *self.shared.up.lock() = up;
        self.checkpoints.status.check()?;
        let are_new = applied.map(|applied| applied.index) > self.shared.replays_through;
        self.shared.events.push(events, unix_origin_ms, are_new);
        self.shared.observers.iter().for_each(|observer| observer.applied(&entries, are_new));
        self.shared.publish(applied, StateChange::Applied { upto: applied, entries, changes });
        responses.into_iter().for_each(|(responder, outcome)| responder.send(outcome));
        // Answer the requests that this node forwarded to the leader. Sending fails harmlessly if the caller
        // already has the leader's response, or has given up.
        for OwnResponse { responder, log_id, outcome } in own_responses {
            let _ = responder.send((log_id, outcome));
        }
        Ok(())
    }

    /// Applies one entry. Returns the outcome if the entry is a command.
    fn apply_entry(&self, machine: &mut Machine, entry: Entry, effects: &mut Effects) -> Option<Outcome> {
        let log_id = state_log_id(&entry.log_id);
        match entry.payload {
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
        }
    }

    fn apply_command(
        &self,
        machine: &mut Machine,
        log_id: statedb::LogId,
        proposed: Arc<Proposed>,
        effects: &mut Effects,
    ) -> Outcome {
        let outcome = machine.state.apply(log_id, proposed.at, &proposed.command);
        trace!(%log_id, command = ?proposed.command, %outcome, "applied");
        if proposed.command == Command::ComputeDigest {
            self.shared.digests.compute(log_id.index, machine.state.snapshot());
        }
        if let Some(origin) = proposed.unix_ms.checked_sub(machine.state.now().0) {
            machine.unix_origin_ms = origin;
        }
        if let Some(responder) = self.shared.own_requests.take(&proposed.command) {
            effects.own_responses.push(OwnResponse { responder, log_id, outcome: outcome.clone() });
        }
        let events = machine.state.take_events();
        let unix_ms = machine.unix_origin_ms.saturating_add(machine.state.now().0);
        let transitions = machine.state.take_transitions();
        let input = Input {
            index: log_id.index,
            unix_ms: proposed.unix_ms,
            command: &proposed.command,
            lost_clients: events.iter().find_map(lost_clients),
            events: &events,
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
}

/// Returns the SMB service that loses its clients because of `event`, if any. A service loses its clients
/// when it is declared down or drained.
fn lost_clients(event: &Event) -> Option<Owner> {
    match event.kind {
        EventKind::NodeDown { owner, .. } | EventKind::NodeDrained { owner } => Some(owner),
        _ => None,
    }
}

/// The content of a snapshot. A snapshot from a peer is decoded and checked as soon as it is received, before
/// openraft installs it. A failure during the installation would make openraft stop the node.
#[derive(Clone, Debug)]
pub(super) enum SnapshotState {
    /// A marker without data, which stands for the applied state. openraft takes this kind of snapshot only
    /// to learn how far it may purge the log.
    Applied,
    /// A copy of the state and its history, to be sent to a peer.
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
        Self {
            state,
            history,
            membership,
            settings_index: None,
            time_since: Instant::now(),
            unix_origin_ms: 0,
        }
    }

    fn decode(applied: Applied, limits: Limits, path: &Path) -> anyhow::Result<Self> {
        let path = path.display();
        let undecodable =
            || format!("the stored state in {path} cannot be decoded; was it written by a newer release?");
        let meta: pb::AppliedMeta = decode_stored("AppliedMeta", &applied.meta).with_context(undecodable)?;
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
            let record = proto::convert::decode::<pb::Record, Record>("Record", &stored.value);
            records.push(record.with_context(undecodable)?);
        }
        let membership = required("AppliedMeta", "membership", meta.membership).with_context(undecodable)?;
        let state = State::from_records(limits, records)
            .with_context(|| format!("the stored state in {path} is incomplete"))?;
        let membership = convert::stored_membership_from_pb(membership).with_context(undecodable)?;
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

    fn checkpoint(&self) -> Checkpoint {
        let meta = pb::AppliedMeta {
            applied: self.state.applied().map(Into::into),
            now_ms: self.state.now().0,
            next_event: self.state.next_event(),
            membership: Some(convert::stored_membership_to_pb(&self.membership)),
            unix_origin_ms: self.unix_origin_ms,
            newest_synced: None,
        };
        Checkpoint { meta, state: self.state.snapshot(), history: self.history.clone() }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotState;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let machine = self.shared.machine();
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
                self.shared.until_unlocked().await;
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
        // Prepare the state on a blocking thread, because this iterates over all opens in the cluster.
        let building = os::run_blocking(move || snapshot.into_state(limits));
        let (state, history) = tasks::supervised("install-snapshot", building).await?;
        let applied = state.applied();
        let next_event = state.next_event();
        let machine = Machine::new(*state, history, meta.last_membership.clone());
        // Keep the checkpoint lock until the state is replaced, so that no checkpoint of the old state can
        // overwrite the new checkpoint.
        let turn = self.checkpoints.write(|| Some(machine.checkpoint())).await?;
        if let Some(settings) = machine.state.settings() {
            self.shared.identity.timeouts.adopt(settings);
        }
        let (up, before) = {
            let mut shared = self.shared.machine.write().unwrap_or_else(PoisonError::into_inner);
            (machine.up(), std::mem::replace(&mut *shared, machine))
        };
        *self.shared.up.lock() = up;
        drop(turn);
        // Drop the old state on a blocking thread, because freeing many opens is slow.
        drop(os::spawn_blocking(move || drop(before)));
        self.shared.events.restart(next_event);
        self.shared.publish(applied, StateChange::Replaced);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotState>>> {
        let machine = self.shared.machine();
        Ok(machine.state.applied().map(|_| SnapshotOf::<TypeConfig, _> {
            meta: machine.snapshot_meta(),
            snapshot: SnapshotState::Copy(Box::new(machine.state.snapshot()), machine.history.clone()),
        }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotState;

    /// Builds a snapshot without data, which only tells openraft how far it may purge the log. The log
    /// storage writes a checkpoint before it purges entries.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotState>> {
        let meta = self.shared.machine().snapshot_meta();
        Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot: SnapshotState::Applied })
    }
}
