//! Places orphans in this node's Samba databases, and removes those that no longer belong there.
//!
//! The replicated state says which opens are orphans, and whether this node should have their records. After
//! every change, [`Reconciler`] calls [`super::plan`] to compare the replicated state with the contents of
//! the databases. It then executes the resulting plan. A tree connect waits until this is done
//! ([`Reconciled::through`]).
//!
//! # Bounded steps
//!
//! The death of a node can leave hundreds of thousands of orphans, and writing their records takes tens of
//! seconds. So opens are compared and placed in batches, and the reconciler reads the state changes between
//! two batches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::proposer::Proposer;
use cluster::raft::StateChange;
use samba::EditError;
use samba::databases::{LocalDatabases, PlaceError};
use samba::records::{Holder, OpenGlobal};
use statedb::{DurableFileId, FileKey, Open, Owner, Request, ShareName, State};
use support::error_chain::chain;
use support::os;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::crashed_processes::CrashedProcesses;
use super::databases::{PLACE_TIMEOUT, Placed, Placement, RECORD_LOCK_TIMEOUT, place_all, with_databases};
use super::plan::{Plan, Queue, Records, Work};
use super::progress::{Awaited, Progress, Reconciled};
use crate::context::Context;
use crate::installation::{self, SmbdSetup, UnknownLayout};
use crate::key_filter::KeyFilter;

/// How many opens are compared with their records in one step. Log entries cannot be applied during a step,
/// so this limit keeps it under 1 ms.
const COMPARED_MAX: usize = 1000;

/// If a share has more opens than this, they are listed from a copy of the state, so that the listing does
/// not block new log entries.
const SHARE_LISTED_MAX: usize = 10_000;

/// The pause before a failed store is retried: the file system may still be mounting, or `smbd` may be
/// creating the database.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The longer pause between retries. It is used if no client is waiting, and every failing open has been
/// failing for at least [`PLACE_TIMEOUT`].
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The opens that the databases of a new incarnation already contain. Such opens exist only if this sidecar
/// was restarted while `smbd` kept running.
#[derive(Clone, Debug)]
pub(crate) struct FoundOpens {
    /// The incarnation whose databases were read.
    pub incarnation: Owner,
    /// The records of the incarnation's connected opens.
    pub opens: Vec<OpenGlobal>,
    /// The opens that the cluster considers connected, but that have no record.
    pub missing: Vec<DurableFileId>,
}

/// The task that reconciles this node's databases with the replicated state.
pub(crate) struct Reconciler {
    context: Context,
    smbd: Arc<SmbdSetup>,
    key_filter: Arc<KeyFilter>,
    crashed_processes: Arc<CrashedProcesses>,
    /// Proposes requests to the cluster on behalf of the running incarnation.
    proposer: watch::Receiver<Option<Arc<Proposer>>>,
    state_changes: broadcast::Receiver<Arc<StateChange>>,
    /// The handle with which other tasks wait for the reconciler.
    pub(crate) reconciled: Reconciled,
    found: watch::Sender<Option<FoundOpens>>,
    /// All changes up to this log index have been added to [`ToCompare`]. The replicated state may be ahead
    /// of this index, if the reconciler has not yet received the notifications of the latest changes.
    notified_index: Option<u64>,
    /// The result of [`Topology::record_holders`](crate::installation::topology::Topology::record_holders) at
    /// the last comparison. If a holder has disappeared since then, records may have been lost.
    record_holders: BTreeSet<statedb::Instance>,
    current: PerIncarnation,
}

/// The state for the databases of one incarnation. The next incarnation starts with empty databases.
struct PerIncarnation {
    records: Records,
    has_read_databases: bool,
    to_compare: ToCompare,
    queue: Queue,
    /// Opens whose records could not be stored or removed, or whose grant was not applied yet.
    to_retry: BTreeSet<DurableFileId>,
    /// For each open whose records could not be stored or removed, the time of the first failure. Only the
    /// first failure is logged.
    failing_since: BTreeMap<DurableFileId, Instant>,
    stale_locks: StaleLocks,
    /// The files that are open on this node, and whose share modes may still contain entries from a dead
    /// node.
    to_clean: BTreeSet<FileKey>,
}

/// Whether there may be byte-range locks of dead processes. `smbd` does not remove them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StaleLocks {
    None,
    Possible,
    /// Removing the locks has failed, and the failure has already been logged.
    Failed,
}

/// The opens and shares that have to be compared with the databases, because they may have changed.
#[derive(Debug, Default)]
struct ToCompare {
    /// Opens that have changed.
    changed: BTreeSet<DurableFileId>,
    /// Shares whose serving node has changed, and whose opens have yet to be queued for comparison.
    shares: BTreeSet<ShareName>,
    /// Whether every open has to be queued for comparison.
    all: bool,
    /// The opens that were queued because of `shares` or `all`, and have not been compared yet.
    listed: Vec<DurableFileId>,
    /// Whether records were lost since all opens were last compared.
    records_are_lost: bool,
}

impl ToCompare {
    fn has_to_list(&self) -> bool {
        self.all || !self.shares.is_empty()
    }

    fn pop(&mut self) -> Option<DurableFileId> {
        self.changed.pop_first().or_else(|| self.listed.pop())
    }

    fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.listed.is_empty() && !self.has_to_list()
    }
}

impl PerIncarnation {
    fn new(incarnation: Option<Owner>, smbd: &SmbdSetup, crashed_processes: &Arc<CrashedProcesses>) -> Self {
        Self {
            records: Records::new(incarnation, smbd.topology.clone(), Arc::clone(crashed_processes)),
            has_read_databases: false,
            to_compare: ToCompare { all: true, ..ToCompare::default() },
            queue: Queue::default(),
            to_retry: BTreeSet::new(),
            failing_since: BTreeMap::new(),
            // Check for stale locks once at the start, because a process may have died while no sidecar was
            // running.
            stale_locks: StaleLocks::Possible,
            to_clean: BTreeSet::new(),
        }
    }

    /// Whether all opens are compared, and all work was attempted.
    fn is_idle(&self) -> bool {
        self.to_compare.is_empty() && self.queue.is_empty() && self.to_clean.is_empty()
    }

    fn has_stale_locks(&self) -> bool {
        self.stale_locks != StaleLocks::None && self.records.incarnation.is_some()
    }

    /// The pause before failed work is retried. `None` if nothing has to be retried.
    fn retry_after(&self, awaited: &Awaited) -> Option<Duration> {
        let is_old = |id| self.failing_since.get(id).is_some_and(|since| since.elapsed() >= PLACE_TIMEOUT);
        (!self.to_retry.is_empty() || self.has_stale_locks()).then(|| {
            let is_urgent = awaited.any_waits() || self.stale_locks == StaleLocks::Possible;
            if !is_urgent && self.to_retry.iter().all(is_old) { SLOW_RETRY_INTERVAL } else { RETRY_INTERVAL }
        })
    }

    /// Notes that storing or removing the records of an open has failed. Returns the time of the open's first
    /// failure, and whether the current failure is that first one.
    fn note_failure(&mut self, id: DurableFileId) -> (Instant, bool) {
        let is_first = !self.failing_since.contains_key(&id);
        (*self.failing_since.entry(id).or_insert_with(Instant::now), is_first)
    }
}

/// An open that the cluster attributes to this node, together with its record in Samba's databases.
struct OwnOpen {
    id: DurableFileId,
    record: Option<OpenGlobal>,
    is_disconnected: bool,
}

/// The parts of a plan that could not be executed.
#[derive(Default)]
struct Unfinished {
    unplaced: BTreeSet<DurableFileId>,
    unremoved: BTreeSet<DurableFileId>,
    /// Requests to close orphans that cannot be placed.
    to_close: Vec<Request>,
}

/// The methods that follow the replicated state.
impl Reconciler {
    /// Creates a reconciler for this node's databases, and subscribes it to all later state changes.
    pub(crate) fn new(
        context: Context,
        smbd: Arc<SmbdSetup>,
        key_filter: Arc<KeyFilter>,
        crashed_processes: Arc<CrashedProcesses>,
        proposer: watch::Receiver<Option<Arc<Proposer>>>,
    ) -> Self {
        Self {
            state_changes: context.replica.state_changes(),
            current: PerIncarnation::new(None, &smbd, &crashed_processes),
            context,
            smbd,
            key_filter,
            crashed_processes,
            proposer,
            reconciled: Reconciled::default(),
            found: watch::Sender::default(),
            notified_index: None,
            record_holders: BTreeSet::new(),
        }
    }

    /// Subscribes to the opens that the reconciler finds when it first reads an incarnation's databases.
    pub(crate) fn found(&self) -> watch::Receiver<Option<FoundOpens>> {
        self.found.subscribe()
    }

    /// Reconciles every change until `stop` is cancelled, or Raft has stopped.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut incarnation = self.context.lease.owner();
        let mut retry_at = None;
        while !stop.is_cancelled() {
            let running = *incarnation.borrow_and_update();
            if running != self.current.records.incarnation {
                self.current = PerIncarnation::new(running, &self.smbd, &self.crashed_processes);
                // Reset the progress, so that tree connects wait until the new databases have been compared.
                self.reconciled.progress.send_replace(Progress::default());
            }
            if !self.current.has_read_databases && !self.read_databases().await {
                stop.run_until_cancelled(sleep(RETRY_INTERVAL)).await;
                continue;
            }
            self.current.has_read_databases = true;
            if self.note_all_changes().is_err() {
                return;
            }
            if !self.step().await {
                continue;
            }
            self.context.history.failovers.all_placed();
            let pause = self.current.retry_after(&self.reconciled.awaited);
            retry_at = pause.map(|pause| retry_at.unwrap_or_else(|| Instant::now() + pause));
            let retry = async move {
                let Some(at) = retry_at else { return std::future::pending().await };
                sleep_until(at).await;
            };
            tokio::select! {
                change = self.state_changes.recv() => match change {
                    Err(RecvError::Closed) => return,
                    change => self.note(change.ok()),
                },
                changed = incarnation.changed() => if changed.is_err() { return },
                () = self.crashed_processes.stale_locks_reported() => self.current.stale_locks = StaleLocks::Possible,
                // A new client is waiting, so the next retry is brought forward.
                () = self.reconciled.awaited.more(), if retry_at.is_some() => {
                    retry_at = retry_at.min(Some(Instant::now() + RETRY_INTERVAL));
                }
                () = retry => {
                    retry_at = None;
                    self.current.to_compare.changed.append(&mut self.current.to_retry);
                }
                () = stop.cancelled() => return,
            }
        }
    }

    /// Does a bounded amount of work. Returns true if no work is left.
    async fn step(&mut self) -> bool {
        self.list_opens().await;
        self.compare_some();
        if !self.current.to_compare.is_empty() {
            // Finish comparing before placing anything, so that waiting tasks know which orphans are missing.
            // Let other tasks run in between.
            tokio::task::yield_now().await;
            return false;
        }
        // If the opens of a crashed process are still being disconnected, wait until they all are, and
        // compare again before placing anything. The reason is that all orphans of a file have to be placed
        // in the same batch.
        if self.current.queue.has_orphans()
            && let Some(disconnected) = self.crashed_processes.disconnecting()
            && timeout(RECORD_LOCK_TIMEOUT, disconnected).await.is_ok()
        {
            return false;
        }
        self.clean_some().await;
        if !self.current.queue.is_empty() {
            self.run_batch().await;
        }
        if !self.current.is_idle() {
            tokio::task::yield_now().await;
            return false;
        }
        // Stale locks are removed last, because no client waits for their removal.
        if self.current.has_stale_locks() {
            self.current.stale_locks = self.remove_stale_locks().await;
        }
        true
    }

    /// Drains the queued state changes. An error means that the channel is closed.
    fn note_all_changes(&mut self) -> Result<(), TryRecvError> {
        loop {
            match self.state_changes.try_recv() {
                Ok(change) => self.note(Some(change)),
                Err(TryRecvError::Lagged(_)) => self.note(None),
                Err(TryRecvError::Empty) => return Ok(()),
                Err(TryRecvError::Closed) => return Err(TryRecvError::Closed),
            }
        }
    }

    /// Queues for comparison the opens and shares that `change` affects. `None` means that notifications were
    /// missed, so all opens have to be compared.
    fn note(&mut self, change: Option<Arc<StateChange>>) {
        let PerIncarnation { records, to_compare, .. } = &mut self.current;
        match change.as_deref() {
            Some(StateChange::Applied { upto, changes, entries }) => {
                for transition in entries.iter().flat_map(|entry| &entry.transitions) {
                    records.note_transition(transition.open, transition.kind);
                }
                self.notified_index = self.notified_index.max(upto.map(|log_id| log_id.index));
                to_compare.changed.extend(&changes.opens);
                to_compare.shares.extend(changes.shares.iter().cloned());
            }
            Some(StateChange::Replaced) | None => {
                self.context.replica.read(|state| records.note_missed_transitions(state));
                to_compare.all = true;
            }
        }
    }

    /// Queues opens for comparison: every open if `ToCompare::all` is set, and otherwise the opens of each
    /// share in `ToCompare::shares`.
    async fn list_opens(&mut self) {
        let replica = &self.context.replica;
        let to_compare = &mut self.current.to_compare;
        if !to_compare.has_to_list() {
            return;
        }
        let shares = std::mem::take(&mut to_compare.shares);
        let all = std::mem::take(&mut to_compare.all);
        if !all {
            let has_large = replica.read(|state| {
                let (large, small): (Vec<_>, Vec<_>) =
                    shares.iter().partition(|share| state.opens_in_share(share) > SHARE_LISTED_MAX);
                to_compare.changed.extend(small.into_iter().flat_map(|share| state.ids_in_share(share)));
                !large.is_empty()
            });
            if !has_large {
                return;
            }
        }
        let opens = replica.read(|state| {
            if all {
                // Listing all opens covers every change that has been applied so far.
                self.notified_index = state.applied().map(|log_id| log_id.index);
            }
            state.copy_opens()
        });
        let is_wanted = move |open: &&Open| all || shares.contains(&open.description.share);
        let list = move || {
            opens.iter().filter(is_wanted).map(|open| open.description.durable_file_id).collect::<Vec<_>>()
        };
        to_compare.listed.extend(os::run_blocking(list).await);
        if all {
            // Closed opens may need cleaning up too, but are no longer in the replicated state. To find them,
            // also queue every id that is still in the key filter or has records.
            to_compare.listed.extend(self.key_filter.opens());
            to_compare.listed.extend(self.current.records.ids());
        }
    }

    /// Compares up to `COMPARED_MAX` opens with their records, and queues those whose records must be placed
    /// or removed.
    fn compare_some(&mut self) {
        let replica = self.context.replica.clone();
        let progress = self.reconciled.progress.clone();
        progress.send_modify(|progress| {
            replica.read(|state| {
                self.note_lost_nodes(state);
                for _ in 0..COMPARED_MAX {
                    let Some(id) = self.current.to_compare.pop() else { break };
                    self.compare(state, id, progress);
                }
            });
            if self.current.to_compare.is_empty() {
                self.current.to_compare.records_are_lost = false;
                progress.index = self.notified_index;
            }
        });
    }

    /// Schedules a comparison of all opens if a node that may hold Samba records has gone down, because CTDB
    /// may have lost those records.
    fn note_lost_nodes(&mut self, state: &State) {
        let before = std::mem::replace(&mut self.record_holders, self.smbd.topology.record_holders(state));
        if !before.is_subset(&self.record_holders) {
            self.current.records.note_lost_records();
            self.current.stale_locks = StaleLocks::Possible;
            self.current.to_compare.all = true;
            self.current.to_compare.records_are_lost = true;
        }
    }

    fn compare(&mut self, state: &State, id: DurableFileId, progress: &mut Progress) {
        if self.key_filter.is_granted_after(id, state) && state.open(id).is_none() {
            self.current.to_retry.insert(id);
            return;
        }
        let current = &mut self.current;
        let here = current.records.incarnation;
        if let Some(open) = state.open(id) {
            if open.description.is_only_listed() {
                return;
            }
            self.key_filter.track(&open.description);
            self.key_filter.mark_remote_open(id, open.holder() != here);
            let may_be_lost = current.to_compare.records_are_lost && here.is_some() && open.holder() == here;
            if may_be_lost && open.deadline().is_some() {
                self.crashed_processes.add(id);
            }
            if may_be_lost && self.context.clusterd.is_some() {
                current.to_clean.insert(open.description.file);
            }
        } else {
            self.key_filter.forget(id, state);
            self.crashed_processes.remove(id);
            current.failing_since.remove(&id);
        }
        current.queue.cancel(id, progress.settle(id).as_ref());
        current.to_retry.remove(&id);
        let Some(work) = current.records.compare(state, id) else { return };
        if let Work::Place(share) = &work {
            progress.add_missing(id, share);
        }
        current.queue.push(id, work);
    }
}

/// The methods that read and change the databases.
impl Reconciler {
    /// Reads the databases of a new incarnation. They contain opens only if this sidecar was restarted. While
    /// it was down, clients may have left, processes may have died and deadlines may have passed. Returns
    /// false if the read must be retried.
    async fn read_databases(&mut self) -> bool {
        let Some(incarnation) = self.current.records.incarnation else { return true };
        // A lease is resumed before the registration. Until that has ended, the previous sidecar's requests
        // can still add opens.
        if self.proposer.borrow().as_ref().is_none_or(|proposer| proposer.owner() != incarnation) {
            return false;
        }
        match self.smbd.records() {
            installation::Records::NotSeen => return false,
            installation::Records::Unknown => {
                self.found.send_replace(Some(FoundOpens {
                    incarnation,
                    opens: Vec::new(),
                    missing: Vec::new(),
                }));
                return true;
            }
            installation::Records::Known(_) => {}
        }
        let own = self
            .context
            .replica
            .opens_of(incarnation)
            .await
            .into_iter()
            .filter(|open| !open.description.is_only_listed());
        let own: Vec<_> =
            own.map(|open| (open.description.durable_file_id, open.deadline().is_some())).collect();
        let has_own = !own.is_empty();
        let read = self.with_databases(move |databases| {
            let records = own.into_iter().map(|(id, is_disconnected)| {
                Ok::<_, PlaceError>(OwnOpen { id, record: databases.open_global(id)?, is_disconnected })
            });
            let records = records.collect::<Result<Vec<_>, _>>()?;
            Ok::<_, PlaceError>((records, databases.disconnected_opens()?))
        });
        let (records, disconnected) = match read.await {
            Some(Ok(read)) => read,
            Some(Err(error)) => {
                warn!(error = %chain(&error), "cannot read the records of smbd's opens; retrying");
                return false;
            }
            // An smbd that has just started may not have created its databases yet. It has no opens, so carry
            // on.
            None if !has_own => (Vec::new(), Vec::new()),
            None => return false,
        };
        self.adopt_records(incarnation, records, disconnected);
        true
    }

    /// Takes over the records that an earlier run of this sidecar left behind, and publishes the connected
    /// opens among them.
    fn adopt_records(&mut self, incarnation: Owner, records: Vec<OwnOpen>, disconnected: Vec<OpenGlobal>) {
        let mut opens = Vec::new();
        let mut missing = Vec::new();
        for OwnOpen { id, record, is_disconnected } in records {
            match record {
                None if !is_disconnected => missing.push(id),
                Some(record) if !is_disconnected => opens.push(record),
                // The cluster has disconnected the open, but the record still names a process. That process
                // has crashed, so the record must be rewritten.
                Some(record) if matches!(record.holder(), Holder::Process(_)) => {
                    self.crashed_processes.add(record.open_persistent_id);
                }
                _ => {}
            }
        }
        for OpenGlobal { open_persistent_id: id, backend_cookie, .. } in disconnected {
            if let Some(cookie) =
                backend_cookie.filter(|cookie| self.smbd.shares.protect_path(&cookie.service_path))
            {
                self.context.replica.read(|state| self.current.records.note_leftover(state, id, cookie.file));
            }
        }
        self.found.send_replace(Some(FoundOpens { incarnation, opens, missing }));
    }

    /// Removes a dead node's share-mode entries from the next batch of files in `to_clean`, because they make
    /// `smbd` refuse a reclaim. The entries outlived their node because `clusterd` had mirrored them. Files
    /// with a disconnected open are skipped. If that open is an orphan, placing it removes the entries
    /// anyway.
    async fn clean_some(&mut self) {
        const FILES_MAX: usize = 100;
        if self.current.to_clean.is_empty() {
            return;
        }
        let files: Vec<_> = self.context.replica.read(|state| {
            let files = std::iter::from_fn(|| self.current.to_clean.pop_first()).take(FILES_MAX);
            files
                .filter(|file| {
                    state
                        .opens_of_file_at(self.context.replica.id(), *file)
                        .all(|open| open.deadline().is_none())
                })
                .collect()
        });
        let clean = move |databases: &mut LocalDatabases| {
            for error in files.into_iter().filter_map(|file| databases.remove_stale_entries(file).err()) {
                debug!(error = %chain(&error), "cannot remove the entries of a dead node from a file");
            }
        };
        self.with_databases(clean).await;
    }

    /// Plans and executes the next batch.
    async fn run_batch(&mut self) {
        let replica = &self.context.replica;
        let current = &mut self.current;
        let orphans = self.reconciled.awaited.orphans();
        let shares = self.reconciled.awaited.shares();
        let batch = replica.read(|state| current.queue.next_batch(state, &orphans, &shares));
        let plan = replica.read(|state| current.records.plan(state, &batch, &shares));
        let Unfinished { unplaced, unremoved, to_close } = self.execute(plan).await;
        self.reconciled.progress.send_modify(|progress| {
            for id in batch.iter().filter(|id| !unplaced.contains(id)) {
                progress.settle(*id);
            }
        });
        self.current.to_retry.extend(unplaced.into_iter().chain(unremoved));
        self.propose(to_close).await;
    }

    async fn execute(&mut self, Plan { remove, place, close_on_failure }: Plan) -> Unfinished {
        let all = Unfinished {
            unplaced: place.iter().map(|open| open.durable_file_id).collect(),
            unremoved: remove.iter().map(|(id, _)| *id).collect(),
            to_close: Vec::new(),
        };
        let may_start = if place.is_empty() { !remove.is_empty() } else { self.prepare_edit().await };
        if !may_start {
            return all;
        }
        // Copy the failover history before placing the orphans. It is needed afterwards, to look up which
        // failover each orphan belongs to. The current history drops that information when an orphan is
        // reclaimed, which can happen as soon as the orphan is placed.
        let history = self.context.replica.history();
        let done = if self.smbd.layout().is_ok() {
            let replica = self.context.replica.clone();
            let edit = move |databases: &mut LocalDatabases| {
                let place =
                    Vec::from_iter(place.into_iter().map(|open| replica.authenticator().verified(open)));
                let removed = remove.into_iter().map(|(id, file)| (id, databases.remove(id, file).map(drop)));
                (removed.collect::<Vec<_>>(), place_all(databases, &place))
            };
            self.with_databases(edit).await
        } else {
            // Orphans cannot be placed if the Samba version is unknown, so report them all as failed. They
            // must be closed before a client enters the share: an `smbd` of unknown version would change
            // their files without announcing that to the cluster.
            let failed = || Placed::Failed { why: UnknownLayout.to_string(), closed_after: Duration::ZERO };
            let placed = place.iter().map(|open| Placement {
                id: open.durable_file_id,
                file: open.file,
                result: failed(),
            });
            Some((remove.into_iter().map(|(id, _)| (id, Ok(()))).collect(), placed.collect()))
        };
        let Some((removed, placed)) = done else { return all };
        let mut unfinished = Unfinished::default();
        for (id, result) in removed {
            self.note_removal(id, result, &mut unfinished);
        }
        // Placing can fail because the client has already reclaimed its open through another node. Catch up
        // with the log, so that `note_placement` can recognise that case.
        if placed.iter().any(|placement| matches!(placement.result, Placed::Failed { .. })) {
            self.catch_up().await;
        }
        let here = placed.iter().filter(|placement| matches!(placement.result, Placed::Here));
        // Add the placed orphans to the statistics of their failovers. An open that became an orphan only
        // because its share moved belongs to no failover, and is not counted.
        self.context.history.failovers.placed(here.filter_map(|placement| history.failover_of(placement.id)));
        for placement in placed {
            let may_close = close_on_failure.contains(&placement.id);
            self.note_placement(placement, may_close, &mut unfinished);
        }
        unfinished
    }

    fn note_removal(
        &mut self,
        id: DurableFileId,
        result: Result<(), PlaceError>,
        unfinished: &mut Unfinished,
    ) {
        match result {
            Ok(()) => {
                self.current.failing_since.remove(&id);
                self.current.records.note_removed(id);
            }
            // The error is permanent, so the removal is not retried.
            Err(error @ (PlaceError::Record(_) | PlaceError::Edit(EditError::Conflict { .. }))) => {
                error!(durable_file_id = %id, error = %chain(&error), "cannot remove the records of an orphan");
            }
            Err(error) => {
                if self.current.note_failure(id).1 {
                    warn!(durable_file_id = %id, error = %chain(&error), "cannot remove the records of an orphan yet; retrying");
                }
                unfinished.unremoved.insert(id);
            }
        }
    }

    fn note_placement(&mut self, placement: Placement, may_close: bool, unfinished: &mut Unfinished) {
        let Placement { id, file, result } = placement;
        match result {
            Placed::Here => {
                self.current.failing_since.remove(&id);
                info!(durable_file_id = %id, "placed an orphan; its client can reclaim it here");
                self.current.records.note_placed(id, file);
            }
            Placed::Ended => {
                self.current.failing_since.remove(&id);
                debug!(durable_file_id = %id, "an orphan was closed before it was placed");
            }
            Placed::NotTried => _ = unfinished.unplaced.insert(id),
            Placed::Failed { why, closed_after } => {
                unfinished.unplaced.insert(id);
                if !self.context.replica.read(|state| self.current.records.wants_orphan(state, id)) {
                    debug!(durable_file_id = %id, error = why, "an orphan was claimed or closed before it was placed");
                    return;
                }
                let (since, is_first) = self.current.note_failure(id);
                if may_close && since.elapsed() >= closed_after {
                    warn!(durable_file_id = %id, error = why, "closing an orphan: it cannot be placed on this node");
                    unfinished.to_close.push(Request::Close(id));
                } else if is_first {
                    warn!(durable_file_id = %id, error = why, "cannot place an orphan yet; retrying");
                }
            }
        }
    }

    /// Removes the byte-range locks of dead processes. Returns whether some may be left.
    async fn remove_stale_locks(&self) -> StaleLocks {
        let before = self.current.stale_locks;
        if self.smbd.layout().is_err() {
            return StaleLocks::None;
        }
        if !self.prepare_edit().await {
            return before;
        }
        match self.with_databases(LocalDatabases::remove_stale_locks).await {
            None => before,
            Some(Ok(())) => StaleLocks::None,
            // The error is permanent, so the removal is not retried.
            Some(Err(error @ PlaceError::Record(_))) => {
                warn!(error = %chain(&error), "cannot remove byte-range locks of dead processes; clients may get no oplocks on these files");
                StaleLocks::None
            }
            Some(Err(error)) => {
                if before != StaleLocks::Failed {
                    warn!(error = %chain(&error), "cannot remove byte-range locks of dead processes yet; retrying");
                }
                StaleLocks::Failed
            }
        }
    }

    /// Proposes requests for the SMB service of this node, and waits until they are applied here.
    async fn propose(&self, requests: Vec<Request>) {
        let proposer = self.proposer.borrow().clone();
        let Some(proposer) = proposer else { return };
        if requests.is_empty() {
            return;
        }
        match proposer.propose_all(requests.clone()).await {
            Ok(decided) => {
                for (request, (log_id, outcome)) in requests.iter().zip(decided) {
                    debug!(%request, %outcome, "committed the close of an orphan");
                    self.context.replica.applied_through(log_id.index).await;
                }
            }
            Err(error) => debug!(%error, "cannot close orphans"),
        }
    }

    async fn with_databases<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut LocalDatabases) -> R + Send + 'static,
    ) -> Option<R> {
        with_databases(&self.smbd, &self.context.replica, &self.key_filter, work).await
    }

    /// Waits until this node has applied all entries that are committed by now. Returns false after a
    /// timeout.
    async fn catch_up(&self) -> bool {
        timeout(RECORD_LOCK_TIMEOUT, self.context.replica.caught_up()).await.is_ok()
    }

    /// Waits until this node knows enough of the log to edit the records. Returns false after a timeout.
    async fn prepare_edit(&self) -> bool {
        timeout(RECORD_LOCK_TIMEOUT, self.smbd.topology.prepare_edit(&self.context.replica)).await.is_ok()
    }
}
