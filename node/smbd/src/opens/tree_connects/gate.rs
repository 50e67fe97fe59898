//! The gate: a client enters a share through the node that serves it, after the orphans of the share are
//! placed.
//!
//! Between separate `smbd`s, only the cluster keeps share modes and oplocks coherent. So a tree connect waits
//! here until this node serves the share and has placed the share's orphans in its own databases. No file can
//! be opened before that. Otherwise a client could change a file that the orphan's client has cached, and the
//! change would go unnoticed.
//!
//! Under CTDB the `smbd`s are coherent among themselves. Then no node is the serving node, and no tree
//! connect waits here. Tree connects are still recorded.
//!
//! Several shares may contain the same files: one share is inside the other, a link leads there, or a file
//! system is mounted twice. `smbd` reports where the files of a share are ([`Root`]). The cluster records
//! these directories, and never lets two nodes serve shares with common files.
//!
//! The storage of a dead node may be mounted here only after the first clients have arrived. `smbd` reports
//! the device of a share's root, and each open records the device that it saw. A tree connect waits a moment
//! while the two differ.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::proposer::{Proposer, RequestError};
use cluster::replica::Replica;
use futures::future::join_all;
use parking_lot::{Mutex as SyncMutex, MutexGuard};
use proto::pb::ops::v1::Cost;
use statedb::{
    ClusterVersion, Directory, NodeId, Outcome, Owner, Rejection, Request, ShareName, State, StorageState,
};
use support::mounts::MountTable;
use support::pending::Operation;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::{debug, info, warn};

use super::{Journal, TreeConnect, TreeConnects};
use crate::HELD_MAX;
use crate::opens::local_opens::LocalOpens;
use crate::opens::orphans::progress::Reconciled;
use crate::setup::context::Context;
use crate::setup::hooks::HookEvent;
use crate::setup::installation::SmbdSetup;

/// How long a client waits if another node has taken the share during the wait. That is long enough for a
/// short-lived client of that node, such as a monitoring probe, to leave.
const PASSING_CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The minimum time for which a drained node holds a tree connect.
const DRAINED_PAUSE: Duration = Duration::from_millis(200);

/// How often a waiting tree connect checks whether it still has to wait for the serving node.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long clients wait for a dead node's storage to be mounted, counted from the first client's attempt.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most orphans whose recorded device is compared with their share's. The check blocks the state machine.
const ORPHANS_CHECKED_MAX: usize = 1000;

/// Pause before the hooks that take over the storage of a share are retried.
const TAKE_OVER_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Where the files of a share are, and its options for this client, as `smbd` reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Root {
    /// The share's root directory.
    pub directory: Directory,
    /// The directory's device number, as in Samba's file ids. `None` if it is unknown.
    pub device: Option<u64>,
    /// Whether clients can follow links out of the directory.
    pub follows_wide_links: bool,
}

impl Root {
    /// Whether a share has orphans or pending deletions, and all of them recorded a different root device.
    fn was_on_other_device(&self, share: &ShareName, replica: &Replica) -> bool {
        let Some(device) = self.device else { return false };
        replica.read(|state| {
            let ids = state.has_orphans(share).then(|| state.ids_in_share(share)).into_iter().flatten();
            let orphans = ids.filter_map(|id| state.open(id)).filter(|open| open.holder().is_none());
            let deletes = state.deletes_pending().filter(|(_, pending)| pending.share == *share);
            let known = orphans
                .map(|open| open.description.file_state)
                .chain(deletes.map(|(_, pending)| pending.file_state));
            let devices = known.take(ORPHANS_CHECKED_MAX).flatten().map(|known| known.root_device);
            let mut devices = devices.filter(|seen| *seen != 0).peekable();
            devices.peek().is_some() && devices.all(|seen| seen != device)
        })
    }
}

/// The decision about a tree connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GateDecision {
    /// The client may enter.
    Enter,
    /// Another living node serves the share.
    ServedBy(Owner),
    /// An operator has drained this node.
    Drained,
    /// The storage of the share may not be mounted yet. `smbd` has to retry.
    NotMounted,
    /// The cluster did not decide in time.
    Undecided,
}

/// The tree connects of this node's SMB service.
#[derive(Debug)]
pub(crate) struct Gate {
    opens: Arc<LocalOpens>,
    replica: Replica,
    proposer: Arc<Proposer>,
    reconciled: Reconciled,
    smbd: Arc<SmbdSetup>,
    context: Context,
    mounts: Arc<MountTable>,
    tree_connects: SyncMutex<TreeConnects>,
    journal: Option<Journal>,
    /// The processes whose tree connect waits for the storage.
    held: SyncMutex<BTreeSet<u32>>,
    share_gates: SyncMutex<BTreeMap<ShareName, Arc<Mutex<ShareGate>>>>,
    /// The newest drain in which this node has begun to disconnect its clients: its
    /// [`drained_at`](statedb::Node::drained_at). 0 if there is none.
    empties_for: AtomicU64,
    /// Whether clients have left shares that were not released, because this node was drained.
    has_left_shares: watch::Sender<bool>,
}

/// The state of one share. Locked while the share is requested or released, which exclude each other.
#[derive(Debug, Default)]
struct ShareGate {
    /// The directories of the share that this node is known to serve. Later tree connects to them need no
    /// commit.
    served_at: BTreeSet<Directory>,
    /// Whether the `takeover` hooks have succeeded since this node began to serve the share.
    has_storage: bool,
    /// Since when clients wait for the storage to be mounted.
    not_mounted_since: Option<Instant>,
    /// The earliest time at which failed hooks are retried, no matter how many clients are waiting.
    retry_at: Option<Instant>,
}

/// A guard that counts a process as waiting at the gate.
pub(crate) struct HeldProcess<'a>(&'a Gate, u32);

impl Drop for HeldProcess<'_> {
    fn drop(&mut self) {
        self.0.held.lock().remove(&self.1);
    }
}

/// A client that waits for its share.
struct Held {
    since: Instant,
    /// Counts the client as waiting for this cluster. `None` while it waits for a node that could serve it.
    waiting: Option<Operation>,
    /// The node that serves the share, and the time since which the client has waited for that node.
    owner: Option<(Owner, Instant)>,
    /// Whether the share has moved to another node while the client was waiting. The client was not connected
    /// to the new node, so it does not wait for a declaration about that node.
    has_moved: bool,
}

impl Held {
    fn new(gate: &Gate) -> Self {
        Self {
            since: Instant::now(),
            waiting: Some(gate.context.waiting_clients.begin()),
            owner: None,
            has_moved: false,
        }
    }

    /// Resolves with a refusal when the client has waited long enough for `owner`.
    async fn wait_for_refusal(&mut self, owner: Owner, context: &Context) -> GateDecision {
        let Context { replica, waiting_clients, .. } = context;
        let mut waits_since = self.owner.map_or(self.since, |(_, since)| since);
        let mut fewest_opens = None;
        loop {
            let (is_up, is_drained, opens) = replica.read(|state| {
                (state.is_up(owner), state.is_drained(owner.node), state.open_counts(owner).connected)
            });
            // On busy machines, the declaration about a silent node may be late.
            let could_serve = is_up && !is_drained && replica.is_reachable(owner.node);
            self.waiting =
                (!could_serve).then(|| self.waiting.take().unwrap_or_else(|| waiting_clients.begin()));
            let loses_clients = fewest_opens.is_some_and(|fewest| opens < fewest);
            fewest_opens = Some(opens.min(fewest_opens.unwrap_or(opens)));
            if self.since.elapsed() >= if is_up { HELD_MAX } else { context.held_max() } {
                return if is_up { GateDecision::ServedBy(owner) } else { GateDecision::Undecided };
            }
            // Keep waiting if the serving node is likely to release the share soon: because it is drained
            // (even if the drain ends meanwhile), or because it is losing clients after its address has moved
            // here.
            if is_drained || loses_clients {
                waits_since = Instant::now();
            }
            // Wait as long as it takes to declare a silent node down. A client that arrives here has more
            // likely lost its node than used a wrong address.
            let declaration_within = replica.timeouts().now().declaration_within();
            let timeout = if self.has_moved { PASSING_CLIENT_TIMEOUT } else { declaration_within };
            if could_serve && waits_since.elapsed() >= timeout {
                return GateDecision::ServedBy(owner);
            }
            sleep(OWNER_CHECK_INTERVAL).await;
        }
    }

    /// Notes which node serves the share now.
    fn is_for(&mut self, owner: Owner) {
        let before = self.owner.map(|(before, _)| before);
        if before != Some(owner) {
            self.has_moved = before.is_some();
            self.owner = Some((owner, if self.has_moved { Instant::now() } else { self.since }));
        }
    }
}

impl Gate {
    /// Creates a gate. `tree_connects` are those that an earlier run of this sidecar has admitted.
    pub(crate) fn new(
        opens: Arc<LocalOpens>,
        reconciled: Reconciled,
        context: &Context,
        mounts: Arc<MountTable>,
        tree_connects: TreeConnects,
    ) -> Self {
        // An SMB service that starts on a drained node gets no clients at all. If only the sidecar was
        // restarted, its clients go on working until the hooks for the drain have run.
        let drain = opens.replica.read(|state| drain_of(state, opens.replica.id()));
        let emptied = drain.filter(|_| tree_connects.processes().is_empty());
        Self {
            empties_for: AtomicU64::new(emptied.unwrap_or_default()),
            has_left_shares: watch::Sender::new(drain.is_some()),
            replica: opens.replica.clone(),
            proposer: Arc::clone(&opens.proposer),
            reconciled,
            journal: Journal::of(&opens.smbd),
            smbd: Arc::clone(&opens.smbd),
            opens,
            context: context.clone(),
            mounts,
            held: SyncMutex::default(),
            tree_connects: SyncMutex::new(tree_connects),
            share_gates: SyncMutex::default(),
        }
    }

    /// Whether an operator has drained this node.
    pub(crate) fn is_drained(&self) -> bool {
        self.replica.read(|state| drain_of(state, self.replica.id()).is_some())
    }

    /// Lets no more clients in as long as this drain lasts.
    pub(crate) fn empties_for(&self, drain: u64) {
        self.empties_for.store(drain, Ordering::Relaxed);
    }

    /// Whether this node refuses new clients because it is drained. It admits clients until the `draining`
    /// hooks have run, because no other node could serve them earlier.
    pub(crate) fn keeps_clients_out(&self) -> bool {
        let drain = self.replica.read(|state| drain_of(state, self.replica.id()));
        drain == Some(self.empties_for.load(Ordering::Relaxed))
    }

    /// Holds a tree connect while this node is drained, for a limited time. The address that the client has
    /// used may be about to move to another node, which ends this connection. The wait ends when another node
    /// serves the share, because clients can then reach that node.
    ///
    /// Does not wait under CTDB. There the address has moved already, and no other node admits a client while
    /// a blocked `smbd` process here still serves that client.
    pub(crate) async fn wait_while_drained(&self, share: &ShareName) {
        if self.keeps_clients_out() && self.smbd.topology.has_serving_nodes() {
            let within = self.replica.timeouts().now().declaration_within().min(HELD_MAX);
            let here = self.proposer.owner();
            let is_over =
                |state: &State| !state.is_drained(here.node) || state.used_elsewhere(here, share).is_some();
            let _ = timeout(within, async {
                // Clients reconnect at once. Until the node's address has moved, they reach this node again.
                sleep(DRAINED_PAUSE).await;
                self.replica.until(is_over).await;
            })
            .await;
        }
    }

    /// Resolves when the cluster knows that it would have to fence this node. Without serving nodes, it also
    /// waits for the fence of a dead node whose writes could overwrite newer data, or which has yet to delete
    /// a file for this client.
    pub(crate) async fn until_storage_is_ready(&self, client: &str) {
        let is_ready = |state: &State| {
            let is_attached = match state.storage(self.replica.id()) {
                Some(own) => own.state == StorageState::Attached,
                None => {
                    !self.context.fences_storage
                        || self.replica.timeouts().version() < ClusterVersion::STORAGE_FENCE
                }
            };
            let deletes_for_client = |dead| {
                state
                    .deleting_opens()
                    .any(|open| open.holder() == Some(dead) && *open.description.client_address == *client)
            };
            let is_fenced = self.smbd.topology.has_serving_nodes()
                || (state.late_writers().next().is_none() && !state.awaiting_fence().any(deletes_for_client));
            (is_attached && is_fenced) || !state.protects()
        };
        self.replica.until(is_ready).await;
    }

    /// Runs the hooks that bring the storage of a share to this node, before `smbd` looks for its directory.
    /// This node first becomes the serving node, so no other node uses the storage. No effect without hooks.
    pub(crate) async fn take_over(&self, share: &ShareName) -> Result<GateDecision, RequestError> {
        if !self.smbd.topology.has_serving_nodes() || !self.context.hooks.exist() {
            return Ok(GateDecision::Enter);
        }
        let (share_gate, mut held) = (self.share_gate(share), Held::new(self));
        loop {
            let mut share_gate = share_gate.lock().await;
            if share_gate.has_storage {
                return Ok(GateDecision::Enter);
            }
            // A failed hook is retried: the storage may still be leaving another machine.
            let retry_at = share_gate.retry_at.filter(|retry_at| *retry_at > Instant::now());
            if retry_at.unwrap_or_else(Instant::now) >= held.since + self.context.held_max() {
                warn!(%share, "refusing a tree connect: the takeover hooks did not make the storage available in time");
                return Ok(GateDecision::Undecided);
            }
            if let Some(retry_at) = retry_at {
                drop(share_gate);
                sleep_until(retry_at).await;
                continue;
            }
            let (log_id, outcome) = self.proposer.propose(Request::ServeShare(share.clone())).await?;
            match outcome {
                Outcome::ShareServed => {
                    let event = HookEvent::TakeOver(share.clone(), self.proposer.owner().incarnation);
                    if self.context.hooks.run(&event).await {
                        share_gate.has_storage = true;
                        return Ok(GateDecision::Enter);
                    }
                    share_gate.retry_at = Some(Instant::now() + TAKE_OVER_RETRY_INTERVAL);
                    drop(share_gate);
                    // Release the share, so that a node whose hooks work can serve it meanwhile.
                    self.replica.applied_through(log_id.index).await;
                    self.release([share.clone()].into()).await?;
                }
                other => {
                    drop(share_gate);
                    if let Some(refusal) = self.not_served(share, other, log_id.index, &mut held).await {
                        return Ok(refusal);
                    }
                }
            }
        }
    }

    /// Notes that the storage of all shares is about to leave this node.
    pub(crate) async fn lose_storage(&self) {
        let share_gates: Vec<_> = self.share_gates.lock().values().cloned().collect();
        for share_gate in share_gates {
            share_gate.lock().await.has_storage = false;
        }
    }

    /// Counts a process as having a client while its tree connect waits for the storage.
    pub(crate) fn hold(&self, process: u32) -> HeldProcess<'_> {
        self.held.lock().insert(process);
        HeldProcess(self, process)
    }

    /// Holds an admitted tree connect until the cluster has decided whether this node serves the share.
    ///
    /// That also holds without durable handles: no configuration shows whether another share leads to its
    /// files.
    pub(crate) async fn enter(&self, share: &ShareName, root: &Root) -> Result<GateDecision, RequestError> {
        let path = Path::new(root.directory.as_str());
        // With Samba's modules, `/` is the root of the storage, and not that of this machine.
        let has_files = |point: &&String| {
            path.starts_with(point) || (path.parent().is_some() && Path::new(point).starts_with(path))
        };
        for point in self.context.storage_mounts.iter().filter(has_files) {
            if self.mounts.current().await.0.at(point.as_ref()).is_none() {
                warn!(%share, point, "refusing a tree connect: the storage is not mounted");
                return Ok(GateDecision::Undecided);
            }
        }
        if !self.smbd.topology.has_serving_nodes() {
            return Ok(GateDecision::Enter);
        }
        let top = if root.follows_wide_links { Directory::new("/") } else { root.directory.clone() };
        if self.share_gate(share).try_lock().is_ok_and(|share_gate| share_gate.served_at.contains(&top)) {
            return Ok(GateDecision::Enter);
        }
        let (directories, are_current) = self.mounts.ways_to(&top).await;
        self.enter_served(share, root, &directories, are_current.then_some(top)).await
    }

    /// Makes this node the serving node of the share, and waits for its orphans. `directories` are all paths
    /// to the files at `root`. Later tree connects to `top` skip this step. `top` is `None` if `directories`
    /// may be incomplete.
    async fn enter_served(
        &self,
        share: &ShareName,
        root: &Root,
        directories: &BTreeSet<Directory>,
        top: Option<Directory>,
    ) -> Result<GateDecision, RequestError> {
        let (share_gate, mut held) = (self.share_gate(share), Held::new(self));
        // The lock is taken again for each attempt, so that other tree connects can pass while this one
        // waits.
        loop {
            let mut share_gate = share_gate.lock().await;
            if top.as_ref().is_some_and(|top| share_gate.served_at.contains(top)) {
                return Ok(GateDecision::Enter);
            }
            let serve = Request::ServeShareAt { share: share.clone(), directories: directories.clone() };
            let (log_id, outcome) = self.proposer.propose(serve).await?;
            match outcome {
                Outcome::ShareServed => {
                    self.replica.applied_through(log_id.index).await;
                    let together = self.replica.read(|state| state.shares_at(directories));
                    // Another node may have had these shares meanwhile, and changed their opens.
                    let disconnected = self.opens.index().disconnected_in(&together);
                    self.opens.forget_moved(disconnected.into_iter());
                    if root.was_on_other_device(share, &self.replica)
                        && share_gate.not_mounted_since.get_or_insert_with(Instant::now).elapsed()
                            < MOUNT_TIMEOUT
                    {
                        return Ok(GateDecision::NotMounted);
                    }
                    // The lock stays held: a release of the share and the next client must also wait.
                    let placed =
                        join_all(together.iter().map(|share| self.reconciled.through(share, log_id.index)));
                    if timeout_at(held.since + self.context.held_max(), placed).await.is_err() {
                        self.note_unplaced(&together);
                        return Ok(GateDecision::Undecided);
                    }
                    share_gate.served_at.extend(top);
                    return Ok(GateDecision::Enter);
                }
                other => {
                    drop(share_gate);
                    if let Some(refusal) = self.not_served(share, other, log_id.index, &mut held).await {
                        return Ok(refusal);
                    }
                }
            }
        }
    }

    /// Handles the cluster's refusal, in the entry at `index`, to let this node serve a share. Returns the
    /// decision for the client, or `None` if this node can retry because the other one has released the
    /// share.
    ///
    /// A live node releases a share after its last tree connect. A dead node releases it once all its opens
    /// have become orphans, which takes some time if there are many.
    async fn not_served(
        &self,
        share: &ShareName,
        outcome: Outcome,
        index: u64,
        held: &mut Held,
    ) -> Option<GateDecision> {
        let (used, owner) = match outcome {
            Outcome::Rejected(Rejection::NodeDrained(_)) => return Some(GateDecision::Drained),
            // Another node serves this share, or another share with the same files.
            Outcome::Rejected(Rejection::ShareServedElsewhere { share: used, owner }) => (used, owner),
            other => {
                warn!(%share, outcome = %other, "refusing a tree connect");
                return Some(GateDecision::Undecided);
            }
        };
        debug!(%share, %used, served_by = %owner, "a tree connect waits: another node serves the share");
        let here = self.proposer.owner();
        let is_released = |state: &State| {
            state.applied().is_some_and(|applied| applied.index >= index)
                && state.used_elsewhere(here, &used) != Some(owner)
        };
        held.is_for(owner);
        tokio::select! {
            () = self.replica.until(is_released) => {
                held.waiting.get_or_insert_with(|| self.context.waiting_clients.begin());
                None
            }
            refusal = held.wait_for_refusal(owner, &self.context) => {
                warn!(%share, %used, node_id = %owner.node, "refusing a tree connect: another node serves the share, or another share with the same files");
                // One idle client at another node's own address is enough to lock out all other clients.
                let why = format!(
                    "node {} serves the share {used}: lead all clients of a share to one address, or drain that node; shares of virtual servers need different names",
                    owner.node
                );
                if refusal == GateDecision::ServedBy(owner) {
                    self.context.problems.note_refusal(Cost::Attention, [share.clone()].into(), why);
                }
                Some(refusal)
            }
        }
    }

    /// Reports that a tree connect is refused, because placing the orphans of these shares takes too long.
    pub(crate) fn note_unplaced(&self, shares: &BTreeSet<ShareName>) {
        warn!(?shares, "refusing a tree connect: the orphans of these shares are not placed yet");
        let why = "the handles of a dead node or process were not placed in time: see its log";
        self.context.problems.note_refusal(Cost::Protection, shares.clone(), why.to_owned());
    }

    /// Reports that Samba has not granted a durable handle.
    pub(crate) fn note_not_granted(&self, connect: &TreeConnect) {
        // Otherwise only some files are excepted, which is the administrator's choice.
        let has_none = |share: &ShareName| self.replica.read(|state| state.opens_in_share(share) == 0);
        if let Some(share) = self.share_of(connect).filter(has_none) {
            self.context.problems.note_not_granted(share);
        }
    }

    /// Records a tree connect, before the directory of its share is known.
    pub(crate) fn admit(&self, connect: TreeConnect, share: &ShareName) -> GateDecision {
        let mut tree_connects = self.tree_connects();
        // Checked under the lock, because a drain releases the storage once there are no tree connects.
        if self.keeps_clients_out() {
            return GateDecision::Drained;
        }
        if let Some(Err(error)) = self.journal.as_ref().map(|journal| journal.add(connect, share)) {
            warn!(%share, %error, run_dir = %self.smbd.run_dir.display(), "refusing a tree connect: cannot record it in the run directory");
            return GateDecision::Undecided;
        }
        tree_connects.insert(connect, share);
        GateDecision::Enter
    }

    /// Handles a tree disconnect. While this node is drained, its shares are released when the processes of
    /// their clients have exited (`smbd::drain`).
    pub(crate) async fn leave(&self, connect: &TreeConnect) -> Result<(), RequestError> {
        self.journal.iter().for_each(|journal| journal.remove(*connect));
        let left = self.tree_connects().remove(connect);
        self.has_left(connect.process, left.into_iter().collect()).await
    }

    /// Ends all tree connects of a process that has exited.
    pub(crate) async fn leave_all(&self, process: u32) -> Result<(), RequestError> {
        if let Some(journal) = &self.journal {
            self.tree_connects().of_process(process).for_each(|(connect, _)| journal.remove(*connect));
        }
        let left = self.tree_connects().remove_all(process);
        self.has_left(process, left).await
    }

    async fn has_left(&self, process: u32, left: BTreeSet<ShareName>) -> Result<(), RequestError> {
        left.iter().for_each(|share| self.tree_connects().forget_relaxed(process, share, &self.smbd));
        if self.is_drained() {
            self.has_left_shares.send_replace(true);
            return Ok(());
        }
        self.release(left).await
    }

    /// Releases the shares that this node serves but that have no tree connect. A share's last tree connect
    /// may have ended while no sidecar was running.
    pub(crate) async fn release_unused(&self) -> Result<(), RequestError> {
        let owner = self.proposer.owner();
        let served = self.replica.read(|state| {
            let served = state.shares().filter(|(_, serving)| *serving == owner);
            served.map(|(share, _)| share.clone()).collect()
        });
        self.release(served).await
    }

    /// Releases the shares that clients have left during a drain. To be called after the drain.
    pub(crate) async fn release_left(&self) -> Result<(), RequestError> {
        if self.has_left_shares.send_replace(false) { self.release_unused().await } else { Ok(()) }
    }

    /// Resolves when [`Self::release_left`] has something to release.
    pub(crate) async fn until_shares_left(&self) {
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.has_left_shares.subscribe().wait_for(|has_left| *has_left).await;
    }

    /// The share of a tree connect; `None` if the share is not protected.
    pub(crate) fn share_of(&self, connect: &TreeConnect) -> Option<ShareName> {
        self.tree_connects().share_of(connect).cloned()
    }

    /// The shares that a process has entered.
    pub(crate) fn entered(&self, process: u32) -> BTreeSet<ShareName> {
        self.tree_connects().of(process)
    }

    /// The processes that have tree connects.
    pub(crate) fn processes(&self) -> BTreeSet<u32> {
        self.tree_connects().processes()
    }

    /// The processes that have tree connects, or wait for one.
    pub(crate) fn clients(&self) -> BTreeSet<u32> {
        let mut clients = self.processes();
        clients.extend(self.held.lock().iter());
        clients
    }

    /// Releases each of `shares` that this node serves and that has no tree connects.
    pub(crate) async fn release(&self, shares: BTreeSet<ShareName>) -> Result<(), RequestError> {
        if !self.smbd.topology.has_serving_nodes() {
            return Ok(());
        }
        let owner = self.proposer.owner();
        for share in shares {
            if self.tree_connects().has(&share) {
                continue;
            }
            self.opens.return_claims_in(&share).await;
            // The cluster refuses the release while the share has an open whose CLOSE is not committed.
            // Changes in progress may need the lock of the share, so they are awaited before it is taken.
            self.opens.settled().await;
            let share_gate = self.share_gate(&share);
            let mut share_gate = share_gate.lock().await;
            // An earlier run of this sidecar may have requested the share.
            let is_served = |state: &State| state.serving_node(&share) == Some(owner);
            if (!share_gate.served_at.is_empty() || self.replica.read(is_served))
                && !self.tree_connects().has(&share)
            {
                let (_, outcome) = self.proposer.propose(Request::ReleaseShare(share.clone())).await?;
                // The next tree connect requests the share again.
                *share_gate = ShareGate { retry_at: share_gate.retry_at, ..ShareGate::default() };
                // The cluster refuses the release while the share has opens. This node then keeps the share.
                if outcome == Outcome::ShareReleased {
                    info!(%share, "released a share after its last tree connect");
                }
            }
        }
        Ok(())
    }

    fn share_gate(&self, share: &ShareName) -> Arc<Mutex<ShareGate>> {
        let mut share_gates = self.share_gates.lock();
        Arc::clone(share_gates.entry(share.clone()).or_default())
    }

    pub(crate) fn tree_connects(&self) -> MutexGuard<'_, TreeConnects> {
        self.tree_connects.lock()
    }
}

/// The current drain of a node: its [`drained_at`](statedb::Node::drained_at).
pub(crate) fn drain_of(state: &State, node: NodeId) -> Option<u64> {
    state.node(node).and_then(|node| node.drained_at)
}
