//! ConnectionLimits orphans in this node's Samba databases, and removes those that no longer belong there.
//!
//! The replicated state says which opens are orphans, and whether this node should have their records. After
//! every change, [`Reconciler`] compares that with what the databases hold, and stores or removes the
//! difference. A tree connect waits for it ([`Reconciled::through`]).
//!
//! It stores and removes only records of opens without a living process. `smbd` changes the records of its
//! own opens.
//!
//! # Bounded steps
//!
//! The death of a node can leave hundreds of thousands of orphans, and their records take tens of seconds. So
//! the work is done in batches: at most `CHECKED_MAX` changed opens are compared at a time, and the records
//! of at most `BATCH_MAX` are stored or removed. Between two batches the reconciler reads what has changed.
//! Opens and shares that a client waits for go first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use samba::databases::{LocalDatabases, PlaceError};
use samba::records::{Holder, OpenGlobal};
use statedb::{
    DurableFileId, FileKey, NodeState, Open, OpenDescription, OpenState, Owner, Request, ShareName, State,
    TransitionKind,
};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::super::ctdb::keeper::keeper_of_orphans;
use super::super::installation::SmbdSetup;
use super::super::key_filter::KeyFilter;
use super::crashed_processes::CrashedProcesses;
use super::databases::{CLOSED_AFTER, Placed, RECORD_LOCKED_AT_MOST, place_all, with_databases};
use super::progress::{Awaited, Progress, Reconciled};
use crate::cluster::proposer::Proposer;
use crate::cluster::raft::StateChange;
use crate::cluster::replica::Replica;
use crate::cluster::service_lease::ServiceLease;
use crate::support::error_chain::chain;

/// How many opens are compared in one step. Commands wait for it, less than a millisecond.
const CHECKED_MAX: usize = 1000;

/// How many opens have their records stored or removed in one step. Changes of the state wait for it, some
/// hundred milliseconds at most. A file with more orphans is still placed in one step.
const BATCH_MAX: usize = 500;

/// The opens of a larger share are listed outside the lock on the state, so that commands do not wait.
const SHARE_LISTED_MAX: usize = 10_000;

/// Pause before records are tried again that could not be stored: the file system may still be mounting, or
/// `smbd` may be creating the database.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Pause between attempts when no client waits, and all orphans that cannot be placed have failed for a
/// while.
const SLOW_RETRY_AFTER: Duration = Duration::from_secs(1);

/// How this node should have an open in its databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// As an orphan.
    Orphan {
        /// Whether no other node can place it: one of this node's own processes has crashed, or the nodes
        /// share the records and this one is the keeper of orphans. Then it replaces what is left in the
        /// records.
        only_here: bool,
    },
    /// As an open of `smbd`.
    Smbd {
        /// Whether `smbd` keeps it for a disconnected client.
        is_disconnected: bool,
    },
    /// Not at all: another node has the open, or serves its share.
    Elsewhere,
    /// Not at all: the open is closed.
    Gone,
}

/// What this node's databases hold of an open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    file: FileKey,
    kind: HeldKind,
}

/// How an open is recorded in this node's databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeldKind {
    /// As an orphan that this reconciler has placed.
    Orphan,
    /// As an open of a process of `smbd`, which will delete it.
    Connected,
    /// As an open that `smbd` keeps for its client. If another node decides that it has expired, this
    /// reconciler must delete it.
    Disconnected,
}

/// The opens that the databases of a new incarnation already contain. There are some only if this sidecar was
/// restarted and `smbd` was not.
#[derive(Clone, Debug)]
pub struct FoundOpens {
    /// The incarnation.
    pub incarnation: Owner,
    /// The records of its connected opens.
    pub opens: Vec<OpenGlobal>,
    /// Its connected opens without a record.
    pub missing: Vec<DurableFileId>,
}

/// The task that reconciles this node's databases with the replicated state.
pub struct Reconciler {
    replica: Replica,
    key_filter: Arc<KeyFilter>,
    lease: Arc<ServiceLease>,
    crashed_processes: Arc<CrashedProcesses>,
    smbd: Arc<SmbdSetup>,
    state_changes: broadcast::Receiver<Arc<StateChange>>,
    progress: watch::Sender<Progress>,
    awaited: Arc<Awaited>,
    /// Makes requests for the running incarnation.
    proposer: watch::Receiver<Option<Arc<Proposer>>>,
    found: watch::Sender<Option<FoundOpens>>,
    /// The incarnation to which `held` refers. Another one starts with empty databases.
    incarnation: Option<Owner>,
    /// Whether the databases of this incarnation have been read.
    has_read_databases: bool,
    held: BTreeMap<DurableFileId, Held>,
    /// The log index up to which changes are in `to_check`. The state may be ahead of it, with changes whose
    /// messages have not arrived.
    notified_index: Option<u64>,
    to_check: ToCheck,
    /// Orphans to place, by share.
    to_place: BTreeMap<ShareName, BTreeSet<DurableFileId>>,
    /// Opens whose records must be removed.
    to_remove: BTreeSet<DurableFileId>,
    /// Opens whose records could not be stored or removed. They are tried again.
    failed: BTreeSet<DurableFileId>,
    /// The incarnations that are up. Used only under CTDB.
    up: BTreeSet<Owner>,
    /// Orphans that could not be placed or removed, and since when. Each is logged once, although it is tried
    /// many times a second.
    failing: BTreeMap<DurableFileId, Instant>,
    /// Byte-range locks of dead processes. `smbd` does not remove them.
    stale_locks: StaleLocks,
}

/// What may have changed since it was last compared.
#[derive(Debug, Default)]
struct ToCheck {
    /// Opens that have changed.
    changed: BTreeSet<DurableFileId>,
    /// Shares whose serving node has changed, and whose opens are not listed yet.
    shares: BTreeSet<ShareName>,
    /// Whether all opens must be listed.
    all: bool,
    /// Listed opens that are not compared yet.
    listed: Vec<DurableFileId>,
    /// Whether CTDB has lost records since all opens were last compared.
    records_are_lost: bool,
}

impl ToCheck {
    fn everything() -> Self {
        Self { all: true, ..Self::default() }
    }

    /// Whether there are opens to list.
    fn has_to_list(&self) -> bool {
        self.all || !self.shares.is_empty()
    }

    fn next(&mut self) -> Option<DurableFileId> {
        self.changed.pop_first().or_else(|| self.listed.pop())
    }

    fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.listed.is_empty() && !self.has_to_list()
    }
}

/// Changes to the databases for some opens.
#[derive(Debug, Default)]
struct Plan {
    place: Vec<OpenDescription>,
    /// Those that are closed if they cannot be placed.
    ours_to_close: BTreeSet<DurableFileId>,
    remove: Vec<(DurableFileId, FileKey)>,
}

impl Reconciler {
    /// A reconciler for the databases of the `smbd` on this node. It learns of every change from now on.
    #[must_use]
    pub fn new(
        replica: Replica,
        key_filter: Arc<KeyFilter>,
        lease: Arc<ServiceLease>,
        crashed_processes: Arc<CrashedProcesses>,
        smbd: Arc<SmbdSetup>,
        proposer: watch::Receiver<Option<Arc<Proposer>>>,
    ) -> Self {
        Self {
            state_changes: replica.state_changes(),
            replica,
            key_filter,
            lease,
            crashed_processes,
            smbd,
            progress: watch::Sender::default(),
            awaited: Arc::default(),
            proposer,
            found: watch::Sender::default(),
            incarnation: None,
            has_read_databases: false,
            held: BTreeMap::new(),
            notified_index: None,
            to_check: ToCheck::everything(),
            to_place: BTreeMap::new(),
            to_remove: BTreeSet::new(),
            failed: BTreeSet::new(),
            up: BTreeSet::new(),
            failing: BTreeMap::new(),
            stale_locks: StaleLocks::None,
        }
    }

    /// The handle with which other tasks wait for it.
    #[must_use]
    pub fn reconciled(&self) -> Reconciled {
        Reconciled::new(self.progress.subscribe(), Arc::clone(&self.awaited))
    }

    /// The opens found in the databases of each incarnation, before the reconciler changes anything there.
    #[must_use]
    pub fn found(&self) -> watch::Receiver<Option<FoundOpens>> {
        self.found.subscribe()
    }

    /// Reconciles every change until `stop` is cancelled.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut incarnation = self.lease.owner();
        let crashed_processes = Arc::clone(&self.crashed_processes);
        let mut try_again_at = None;
        while !stop.is_cancelled() {
            let incarnation_now = *incarnation.borrow_and_update();
            if incarnation_now != self.incarnation {
                self.begin(incarnation_now);
            }
            if !self.has_read_databases && !self.read_databases().await {
                tokio::select! {
                    () = tokio::time::sleep(RETRY_AFTER) => continue,
                    () = stop.cancelled() => return,
                }
            }
            if self.note_all_changes().is_err() {
                return;
            }
            self.list_opens().await;
            self.check_some();
            if !self.to_check.is_empty() {
                // Tasks that wait for a share learn first whether any orphans are missing there.
                tokio::task::yield_now().await;
                continue;
            }
            // All orphans of a file are placed together. Those of a crashed process come one after the other.
            if !self.to_place.is_empty()
                && let Some(has_ended) = crashed_processes.disconnecting()
                && timeout(RECORD_LOCKED_AT_MOST, has_ended).await.is_ok()
            {
                continue;
            }
            self.store_and_remove().await;
            // No client waits for this, so it is done last.
            if self.stale_locks != StaleLocks::None && self.incarnation.is_some() && self.is_idle() {
                self.stale_locks = self.remove_stale_locks().await;
            }
            if !self.is_idle() {
                tokio::task::yield_now().await;
                continue;
            }
            self.smbd.history.failovers.all_placed();
            try_again_at = self
                .has_failed()
                .then(|| try_again_at.unwrap_or_else(|| Instant::now() + self.retry_after()));
            let awaited = Arc::clone(&self.awaited);
            let try_again = async {
                match try_again_at {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                change = self.state_changes.recv() => match change {
                    Err(RecvError::Closed) => return,
                    change => self.note(change.ok()),
                },
                changed = incarnation.changed() => if changed.is_err() { return },
                () = crashed_processes.stale_locks_reported() => self.stale_locks = StaleLocks::Possible,
                // A client waits now, so the pause may be shorter.
                () = awaited.more(), if try_again_at.is_some() => {
                    let soon = Instant::now() + RETRY_AFTER;
                    try_again_at = try_again_at.map(|at| at.min(soon));
                }
                () = try_again => {
                    try_again_at = None;
                    self.to_check.changed.append(&mut self.failed);
                }
                () = stop.cancelled() => return,
            }
        }
    }

    /// Starts again with the databases of another incarnation.
    fn begin(&mut self, incarnation: Option<Owner>) {
        self.incarnation = incarnation;
        self.held.clear();
        self.to_place.clear();
        self.to_remove.clear();
        self.failed.clear();
        self.failing.clear();
        self.has_read_databases = false;
        // A process may have died while no sidecar was running.
        self.stale_locks = StaleLocks::Possible;
        // No tree connect passes the gate before the new databases are compared.
        self.progress.send_replace(Progress::default());
        self.to_check = ToCheck::everything();
    }

    /// Whether everything is compared and was tried.
    fn is_idle(&self) -> bool {
        self.to_check.is_empty() && self.to_place.is_empty() && self.to_remove.is_empty()
    }

    /// Whether something must be tried again.
    fn has_failed(&self) -> bool {
        let has_stale_locks = self.stale_locks != StaleLocks::None && self.incarnation.is_some();
        !self.failed.is_empty() || has_stale_locks
    }

    fn retry_after(&self) -> Duration {
        let is_old = |since: Option<&Instant>| since.is_some_and(|since| since.elapsed() >= CLOSED_AFTER);
        let is_slow = !self.awaited.any_waits()
            && self.stale_locks != StaleLocks::Possible
            && self.failed.iter().all(|id| is_old(self.failing.get(id)));
        if is_slow { SLOW_RETRY_AFTER } else { RETRY_AFTER }
    }

    /// Notes the changes that have arrived. An error means that no more will come.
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

    /// Notes what has changed. `None` stands for missed changes: everything may have changed.
    fn note(&mut self, change: Option<Arc<StateChange>>) {
        match change.as_deref() {
            Some(StateChange::Applied { upto, changes, entries }) => {
                // The open may be an orphan again by now, with newer records.
                for transition in entries.iter().flat_map(|entry| &entry.transitions) {
                    let is_outdated = match transition.kind {
                        TransitionKind::Claimed | TransitionKind::Reclaimed { .. } => true,
                        // smbd has kept the records, or its process has died.
                        TransitionKind::Closed { reason: Some(reason), .. } => reason.is_refusal(),
                        _ => false,
                    };
                    if is_outdated && let Some(held) = self.held.get_mut(&transition.open) {
                        held.kind = HeldKind::Disconnected;
                    }
                }
                self.notified_index = self.notified_index.max(upto.map(|log_id| log_id.index));
                self.to_check.changed.extend(&changes.opens);
                self.to_check.shares.extend(changes.shares.iter().cloned());
            }
            Some(StateChange::Replaced) | None => {
                let placed = self.held.iter().filter(|(_, held)| held.kind == HeldKind::Orphan);
                let changed: Vec<_> = self.replica.read(|state| {
                    placed.map(|(id, _)| *id).filter(|id| !self.is_unchanged_orphan(state, *id)).collect()
                });
                for id in changed {
                    self.held.entry(id).and_modify(|held| held.kind = HeldKind::Disconnected);
                }
                self.to_check.all = true;
            }
        }
    }

    /// Lists the opens of changed shares, or all opens.
    async fn list_opens(&mut self) {
        if !self.to_check.has_to_list() {
            return;
        }
        let shares = std::mem::take(&mut self.to_check.shares);
        let all = std::mem::take(&mut self.to_check.all);
        if !all {
            let is_large = self.replica.read(|state| {
                let is_large = |share: &ShareName| state.opens_in_share(share) > SHARE_LISTED_MAX;
                let (large, small): (BTreeSet<_>, BTreeSet<_>) =
                    shares.iter().partition(|share| is_large(share));
                for share in small {
                    self.to_check.changed.extend(state.ids_in_share(share));
                }
                !large.is_empty()
            });
            if !is_large {
                return;
            }
        }
        let opens = self.replica.read(|state| {
            if all {
                // The list of all opens covers every change up to here.
                self.notified_index = state.applied().map(|log_id| log_id.index);
            }
            state.copy_opens()
        });
        let is_meant = move |open: &&Open| all || shares.contains(&open.description.share);
        let list = move || {
            opens.iter().filter(is_meant).map(|open| open.description.durable_file_id).collect::<Vec<_>>()
        };
        match tokio::task::spawn_blocking(list).await {
            Ok(listed) => self.to_check.listed.extend(listed),
            Err(error) => {
                error!(%error, "the task that lists opens has failed");
                self.to_check.all = true;
                return;
            }
        }
        if all {
            // Opens that are closed are known only here.
            self.to_check.listed.extend(self.key_filter.opens());
            self.to_check.listed.extend(self.held.keys());
        }
    }

    /// Reads the databases of a new incarnation. They contain opens only if this sidecar was restarted. Then
    /// clients may have left, processes may have died and deadlines may have passed meanwhile. False if it
    /// must be tried again.
    async fn read_databases(&mut self) -> bool {
        let Some(incarnation) = self.incarnation else {
            self.has_read_databases = true;
            return true;
        };
        let own: Vec<_> = self
            .replica
            .opens_of(incarnation)
            .await
            .iter()
            .map(|open| (open.description.durable_file_id, open.deadline().is_some()))
            .collect();
        let has_own = !own.is_empty();
        let looked = with_databases(&self.smbd, &self.replica, &self.key_filter, move |databases| {
            let records = own.into_iter().map(|(id, is_disconnected)| {
                Ok::<_, PlaceError>((id, databases.open_global(id)?, is_disconnected))
            });
            let records = records.collect::<Result<Vec<_>, _>>()?;
            Ok::<_, PlaceError>((records, databases.disconnected_opens()?))
        });
        let (records, disconnected) = match looked.await {
            Some(Ok(looked)) => looked,
            Some(Err(error)) => {
                warn!(error = %chain(&error), "cannot read the records of smbd's opens; trying again");
                return false;
            }
            // An smbd that has just started has no opens yet.
            None if !has_own => (Vec::new(), Vec::new()),
            None => return false,
        };
        let (mut opens, mut missing) = (Vec::new(), Vec::new());
        for (id, record, is_disconnected) in records {
            let Some(record) = record else {
                missing.extend((!is_disconnected).then_some(id));
                continue;
            };
            match record.holder() {
                // The process has crashed, and the record is not rewritten yet.
                Holder::Process(_) if is_disconnected => {
                    self.crashed_processes.add(record.open_persistent_id)
                }
                _ if is_disconnected => {}
                _ => opens.push(record),
            }
        }
        if !self.smbd.topology.shares_records() {
            self.held = self.leftovers(disconnected);
        }
        self.has_read_databases = true;
        self.found.send_replace(Some(FoundOpens { incarnation, opens, missing }));
        true
    }

    /// The disconnected opens in the databases, some of which the cluster may have closed meanwhile.
    fn leftovers(&self, disconnected: Vec<OpenGlobal>) -> BTreeMap<DurableFileId, Held> {
        let held = disconnected.into_iter().filter_map(|record| {
            let cookie = record.backend_cookie?;
            let is_protected = self.smbd.shares.protect_path(&cookie.service_path);
            let id = record.open_persistent_id;
            let kind = if self.replica.read(|state| self.is_unchanged_orphan(state, id)) {
                HeldKind::Orphan
            } else {
                HeldKind::Disconnected
            };
            is_protected.then_some((id, Held { file: cookie.file, kind }))
        });
        held.collect()
    }

    /// Whether an orphan that is placed here has certainly not changed since: this node serves its share. Its
    /// client may be about to reclaim it.
    fn is_unchanged_orphan(&self, state: &State, id: DurableFileId) -> bool {
        let orphan = state.open(id).filter(|open| open.holder().is_none());
        let serving = orphan.and_then(|open| state.serving_node(&open.description.share));
        serving.is_some_and(|serving| Some(serving.owner) == self.incarnation)
    }

    /// Compares the next opens with the databases, and notes what must be stored or removed.
    fn check_some(&mut self) {
        let replica = self.replica.clone();
        let progress = self.progress.clone();
        progress.send_modify(|progress| {
            replica.read(|state| {
                if self.smbd.topology.shares_records() && self.has_lost_nodes(state) {
                    self.to_check.all = true;
                    self.to_check.records_are_lost = true;
                }
                for _ in 0..CHECKED_MAX {
                    let Some(id) = self.to_check.next() else { break };
                    self.check(state, id, progress);
                }
            });
            if self.to_check.is_empty() {
                self.to_check.records_are_lost = false;
                progress.index = self.notified_index;
            }
        });
    }

    fn check(&mut self, state: &State, id: DurableFileId, progress: &mut Progress) {
        let open = state.open(id);
        match open {
            Some(open) => {
                self.key_filter.track(&open.description);
                self.key_filter.mark_remote_open(id, open.holder() != self.incarnation);
            }
            None => {
                self.key_filter.forget(id);
                self.crashed_processes.remove(id);
                self.failing.remove(&id);
            }
        }
        if let Some(share) = progress.settle(id) {
            forget(&mut self.to_place, &share, id);
        }
        self.to_remove.remove(&id);
        self.failed.remove(&id);
        if self.incarnation.is_none() {
            return;
        }
        let is_kept_here =
            open.is_some_and(|open| open.deadline().is_some() && open.holder() == self.incarnation);
        if self.to_check.records_are_lost && is_kept_here {
            self.crashed_processes.add(id);
        }
        let held = self.held.get(&id).copied();
        match (self.target_of(state, open), open) {
            (Target::Orphan { .. }, Some(open)) => {
                if held.is_none_or(|held| held.kind != HeldKind::Orphan) {
                    let share = &open.description.share;
                    progress.add_missing(id, share);
                    self.to_place.entry(share.clone()).or_default().insert(id);
                }
            }
            (Target::Smbd { is_disconnected }, Some(open)) => {
                let kind = if is_disconnected { HeldKind::Disconnected } else { HeldKind::Connected };
                self.held.insert(id, Held { file: open.description.file, kind });
            }
            // smbd deletes the records of its connected opens.
            (Target::Gone, _) if held.is_some_and(|held| held.kind == HeldKind::Connected) => {
                self.held.remove(&id);
            }
            // The nodes share the record, and another one is responsible for it now.
            (Target::Elsewhere, _) if self.smbd.topology.shares_records() => drop(self.held.remove(&id)),
            _ => {
                if let Some(held) = self.held.get_mut(&id) {
                    // The records are outdated from now on. If the open becomes an orphan again before they
                    // are removed, it is placed anew.
                    held.kind = HeldKind::Disconnected;
                    self.to_remove.insert(id);
                }
            }
        }
    }

    /// Stores and removes the records of the next opens.
    async fn store_and_remove(&mut self) {
        let next = self.next_batch();
        if next.is_empty() {
            return;
        }
        let replica = self.replica.clone();
        let plan = replica.read(|state| self.plan(state, &next));
        let Unfinished { unplaced, unremoved, to_close } = if plan.place.is_empty() && plan.remove.is_empty()
        {
            Unfinished::default()
        } else {
            self.execute(plan).await
        };
        self.progress.send_modify(|progress| {
            for id in next.iter().filter(|id| !unplaced.contains(id)) {
                progress.settle(*id);
            }
        });
        self.failed.extend(unplaced);
        self.failed.extend(unremoved);
        self.request(to_close).await;
    }

    /// Takes the next opens to place or remove. Orphans and shares that a client waits for go first.
    fn next_batch(&mut self) -> Vec<DurableFileId> {
        let mut next = Vec::new();
        let awaited = if self.to_place.is_empty() { Vec::new() } else { self.awaited.orphans() };
        for id in awaited {
            if next.len() >= BATCH_MAX {
                break;
            }
            let share = self.replica.read(|state| state.open(id).map(|open| open.description.share.clone()));
            if let Some(share) = share
                && forget(&mut self.to_place, &share, id)
            {
                self.take_with_file(id, &mut next);
            }
        }
        let mut awaited = self.awaited.shares().into_iter();
        while next.len() < BATCH_MAX
            && let Some(share) = awaited.next().or_else(|| self.to_place.keys().next().cloned())
        {
            while next.len() < BATCH_MAX
                && let Some(id) = self.to_place.get(&share).and_then(BTreeSet::first).copied()
            {
                forget(&mut self.to_place, &share, id);
                self.take_with_file(id, &mut next);
            }
        }
        for _ in 0..BATCH_MAX {
            next.extend(self.to_remove.pop_first());
        }
        next
    }

    /// Adds an orphan to the next batch, and all others of its file that have to be placed: see
    /// [`LocalDatabases::place`].
    fn take_with_file(&mut self, id: DurableFileId, next: &mut Vec<DurableFileId>) {
        next.push(id);
        let to_place = &mut self.to_place;
        self.replica.read(|state| {
            let file = state.open(id).map(|open| open.description.file);
            for other in file.into_iter().flat_map(|file| state.opens_of_file(file)) {
                let id = other.description.durable_file_id;
                next.extend(forget(to_place, &other.description.share, id).then_some(id));
            }
        });
    }

    /// Removes the byte-range locks of dead processes. Returns whether some may be left.
    async fn remove_stale_locks(&mut self) -> StaleLocks {
        if !self.knows_all_opens().await {
            return self.stale_locks;
        }
        match with_databases(&self.smbd, &self.replica, &self.key_filter, LocalDatabases::remove_stale_locks)
            .await
        {
            None => self.stale_locks,
            Some(Ok(())) => StaleLocks::None,
            // Trying again would not help.
            Some(Err(error @ PlaceError::Record(_))) => {
                warn!(error = %chain(&error), "cannot remove byte-range locks of dead processes; clients may get no oplocks on these files");
                StaleLocks::None
            }
            Some(Err(error)) => {
                if self.stale_locks != StaleLocks::Failed {
                    warn!(error = %chain(&error), "cannot remove byte-range locks of dead processes yet; trying again");
                }
                StaleLocks::Failed
            }
        }
    }

    /// Makes requests for the SMB service of this node, and waits until their effects are applied here.
    async fn request(&self, requests: Vec<Request>) {
        let proposer = self.proposer.borrow().clone();
        let Some(proposer) = proposer.filter(|_| !requests.is_empty()) else { return };
        match proposer.propose_all(requests.clone()).await {
            Ok(decided) => {
                for (request, (log_id, outcome)) in requests.iter().zip(decided) {
                    debug!(%request, %outcome, "the cluster has decided about an orphan");
                    self.replica.applied_through(log_id.index).await;
                }
            }
            Err(error) => debug!(%error, "cannot close orphans"),
        }
    }

    /// Whether a node of the CTDB cluster has been lost since the last call. CTDB then loses the records that
    /// this node used last, whichever node has their opens, so all opens must be compared again. When a node
    /// joins, no record is lost and the keeper of orphans stays the same ([`keeper_of_orphans`]).
    fn has_lost_nodes(&mut self, state: &State) -> bool {
        let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up);
        let up = up.map(|(node, known)| Owner { node, incarnation: known.incarnation }).collect();
        let before = std::mem::replace(&mut self.up, up);
        if before.is_subset(&self.up) {
            return false;
        }
        self.stale_locks = StaleLocks::Possible;
        // Their records may be lost. `Disconnected` makes sure that they are placed again, and still removed
        // when they expire.
        let placed = self.held.values_mut().filter(|held| held.kind == HeldKind::Orphan);
        placed.for_each(|held| held.kind = HeldKind::Disconnected);
        true
    }

    /// The changes to the databases that these opens need now.
    fn plan(&self, state: &State, opens: &[DurableFileId]) -> Plan {
        let mut plan = Plan::default();
        let awaited = self.awaited.shares();
        for id in opens {
            let (open, held) = (state.open(*id), self.held.get(id));
            let target = self.target_of(state, open);
            match (target, open, held) {
                (Target::Orphan { .. }, _, Some(Held { kind: HeldKind::Orphan, .. })) => {}
                (Target::Orphan { only_here }, Some(open), held) => {
                    plan.remove.extend(held.filter(|_| !only_here).map(|held| (*id, held.file)));
                    plan.place.push(open.description.clone());
                    // As long as no client wants to enter the share here, another node may still place the
                    // orphan, and this one may still have to mount the storage.
                    if only_here || awaited.contains(&open.description.share) {
                        plan.ours_to_close.insert(*id);
                    }
                }
                // smbd deletes the records of its connected opens.
                (Target::Gone, _, Some(Held { kind: HeldKind::Connected, .. })) => {}
                (Target::Gone | Target::Elsewhere, _, Some(held)) => plan.remove.push((*id, held.file)),
                // It has changed since it was compared, and will be compared again.
                _ => {}
            }
        }
        plan
    }

    fn target_of(&self, state: &State, open: Option<&Open>) -> Target {
        let Some(open) = open else { return Target::Gone };
        let id = open.description.durable_file_id;
        match (open.state, open.holder()) {
            (OpenState::Disconnected { .. }, Some(holder))
                if Some(holder) == self.incarnation && self.crashed_processes.contains(id) =>
            {
                Target::Orphan { only_here: true }
            }
            (state, Some(holder)) if Some(holder) == self.incarnation => {
                Target::Smbd { is_disconnected: matches!(state, OpenState::Disconnected { .. }) }
            }
            (OpenState::Disconnected { keeper: None, .. }, _) if self.smbd.topology.shares_records() => {
                let is_ours = keeper_of_orphans(state) == self.incarnation.map(|owner| owner.node);
                if is_ours { Target::Orphan { only_here: true } } else { Target::Elsewhere }
            }
            (OpenState::Disconnected { keeper: None, .. }, _) => {
                let serving = state.serving_node(&open.description.share).map(|serving| serving.owner);
                let is_ours = serving.is_none() || serving == self.incarnation;
                if is_ours { Target::Orphan { only_here: false } } else { Target::Elsewhere }
            }
            _ => Target::Elsewhere,
        }
    }

    /// Carries out a plan, on a thread that may block.
    async fn execute(&mut self, Plan { place, ours_to_close, remove }: Plan) -> Unfinished {
        let nothing_is_done = Unfinished {
            unplaced: place.iter().map(|open| open.durable_file_id).collect(),
            unremoved: remove.iter().map(|(id, _)| *id).collect(),
            to_close: Vec::new(),
        };
        if !place.is_empty() && !self.knows_all_opens().await {
            return nothing_is_done;
        }
        let done = with_databases(&self.smbd, &self.replica, &self.key_filter, move |databases| {
            let remove = remove.into_iter();
            let removed: Vec<_> = remove.map(|(id, file)| (id, databases.remove(id, file))).collect();
            (removed, place_all(databases, &place))
        });
        let Some((removed, placed)) = done.await else { return nothing_is_done };
        let mut unremoved = BTreeSet::new();
        for (id, removed) in removed {
            match removed {
                Ok(_) => {
                    self.failing.remove(&id);
                    self.held.remove(&id);
                }
                // Trying again would not help.
                Err(
                    error @ (PlaceError::Record(_) | PlaceError::Edit(samba::EditError::Conflict { .. })),
                ) => {
                    error!(durable_file_id = %id, error = %chain(&error), "cannot remove the records of an orphan");
                }
                Err(error) => {
                    if self.note_failure(id).1 {
                        warn!(durable_file_id = %id, error = %chain(&error), "cannot remove the records of an orphan yet; trying again");
                    }
                    unremoved.insert(id);
                }
            }
        }
        // Its client may have reclaimed it meanwhile through another node.
        if placed.iter().any(|(_, _, placed)| matches!(placed, Placed::Failed { .. })) {
            self.catch_up().await;
        }
        let (mut unplaced, mut to_close) = (BTreeSet::new(), Vec::new());
        let here = placed.iter().filter(|(_, _, placed)| matches!(placed, Placed::Here)).map(|(id, ..)| *id);
        self.smbd.history.failovers.placed(here);
        for (id, file, placed) in placed {
            match placed {
                Placed::Here => {
                    self.failing.remove(&id);
                    info!(durable_file_id = %id, "placed an orphan; its client can reclaim it here");
                    self.held.insert(id, Held { file, kind: HeldKind::Orphan });
                }
                Placed::Ended => {
                    self.failing.remove(&id);
                    debug!(durable_file_id = %id, "an orphan was closed before it was placed");
                }
                Placed::Failed { why, closed_after } => {
                    unplaced.insert(id);
                    let closed_after = Some(closed_after).filter(|_| ours_to_close.contains(&id));
                    if self.is_to_be_closed(id, &why, closed_after) {
                        to_close.push(Request::Close(id));
                    }
                }
                Placed::NotTried => drop(unplaced.insert(id)),
            }
        }
        Unfinished { unplaced, unremoved, to_close }
    }

    /// Notes that an orphan could not be placed. Returns whether it must be closed in the cluster, because it
    /// has failed for as long as `closed_after`. That is `None` if another node may still place the orphan.
    fn is_to_be_closed(&mut self, id: DurableFileId, why: &str, closed_after: Option<Duration>) -> bool {
        let target = self.replica.read(|state| self.target_of(state, state.open(id)));
        if !matches!(target, Target::Orphan { .. }) {
            debug!(durable_file_id = %id, error = why, "an orphan was claimed or closed before it was placed");
            return false;
        }
        let (failing_since, is_new) = self.note_failure(id);
        let is_to_be_closed = closed_after.is_some_and(|limit| failing_since.elapsed() >= limit);
        if is_to_be_closed {
            warn!(durable_file_id = %id, error = why, "closing an orphan: it cannot be placed on this node");
        } else if is_new {
            warn!(durable_file_id = %id, error = why, "cannot place an orphan yet; trying again");
        }
        is_to_be_closed
    }

    /// Notes that an orphan could not be placed or removed. Returns the time of its first failure, and
    /// whether this is the first one.
    fn note_failure(&mut self, id: DurableFileId) -> (Instant, bool) {
        let is_new = !self.failing.contains_key(&id);
        (*self.failing.entry(id).or_insert_with(Instant::now), is_new)
    }

    /// Waits until this node has applied everything that is committed by now. False if that takes too long.
    async fn catch_up(&self) -> bool {
        tokio::time::timeout(RECORD_LOCKED_AT_MOST, self.replica.caught_up()).await.is_ok()
    }

    /// Waits until this node knows all opens, if it has to: in records that the nodes share, an entry or a
    /// lock counts as stale if its open is unknown. False if that takes too long.
    async fn knows_all_opens(&self) -> bool {
        !self.smbd.topology.shares_records() || self.catch_up().await
    }
}

/// The parts of a plan that could not be carried out.
#[derive(Default)]
struct Unfinished {
    /// Orphans that are not placed yet.
    unplaced: BTreeSet<DurableFileId>,
    /// Opens whose records are not removed yet.
    unremoved: BTreeSet<DurableFileId>,
    /// Requests to close orphans that cannot be placed.
    to_close: Vec<Request>,
}

/// Removes an open from a queue. False if it is not there.
fn forget(
    queue: &mut BTreeMap<ShareName, BTreeSet<DurableFileId>>,
    share: &ShareName,
    id: DurableFileId,
) -> bool {
    let Some(of_share) = queue.get_mut(share) else { return false };
    let was_there = of_share.remove(&id);
    if of_share.is_empty() {
        queue.remove(share);
    }
    was_there
}

/// Whether there may be byte-range locks of dead processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StaleLocks {
    None,
    Possible,
    /// They could not be removed, and this was logged.
    Failed,
}
