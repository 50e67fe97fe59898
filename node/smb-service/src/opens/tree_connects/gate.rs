//! The gate holds a tree connect until its client can safely use the share on this node.
//!
//! In every topology, the gate records the tree connects, waits for the storage, and keeps clients out of a
//! drained node. The [`GatePolicy`] of the topology does the rest.

mod address_holder;
pub(crate) mod any_node;
pub(crate) mod common_files;
pub(crate) mod serving_node;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::proposer::{Proposer, RequestError};
use cluster::replica::Replica;
use futures::future::{BoxFuture, ready};
use health::Topic;
use health::probe::Probe;
use parking_lot::{Mutex, MutexGuard};
use statedb::{Directory, FileKey, NodeId, Owner, ShareName, State, StorageState};
use support::mounts::{MountTable, Mounts};
use tokio::sync::watch;
use tracing::warn;

use self::common_files::RehearsedRoot;
use super::marks::Marks;
use super::{Journal, TreeConnect, TreeConnects};
use crate::HELD_MAX;
use crate::context::Context;
use crate::installation::SmbdSetup;
use crate::opens::local_opens::LocalOpens;
use crate::opens::orphans::progress::Reconciled;

/// The minimum time for which a tree connect is held before it is refused for a drain or a move.
const REFUSAL_PAUSE: Duration = Duration::from_millis(200);

/// The location of a share's files, and the share's options for this client, as reported by `smbd`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Root {
    /// The share's root directory.
    pub directory: Directory,
    /// The directory's device number, as in Samba's file ids. `None` if it is unknown.
    pub device: Option<u64>,
    /// Whether clients can follow links out of the directory.
    pub follows_wide_links: bool,
    /// Whether a VFS module reaches the storage without a mount, so that the directory is no local path.
    pub bypasses_kernel: bool,
    /// The process of `smbd` in whose mount table the directory is.
    pub process: u32,
}

/// The decision about a tree connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GateDecision {
    /// The client may enter.
    Enter,
    /// Another living node serves the share.
    ServedBy(Owner),
    /// This node is drained.
    Drained,
    /// Another site has the current copy of the share.
    AtOtherSite,
    /// The storage has the mark of another cluster, or of a later generation.
    Foreign,
    /// The share is moving.
    Moving,
    /// The storage of the share may not be mounted yet. `smbd` has to retry.
    NotMounted,
    /// The cluster did not decide in time.
    Undecided,
}

/// Decides through which node a client may enter a share. Each topology has its own policy.
pub(crate) trait GatePolicy: Debug + Send + Sync {
    /// Whether the client with this address, at the node `here`, has to wait for the fence of a dead node.
    fn waits_for_fence(&self, state: &State, here: NodeId, client: &str) -> bool;

    /// Performs the part of [`Gate::wait_while_drained`] that depends on the topology.
    fn wait_while_drained<'a>(&'a self, gate: &'a Gate, share: &'a ShareName) -> BoxFuture<'a, ()>;

    /// Performs the part of [`Gate::take_over`] that depends on the topology.
    fn take_over<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>>;

    /// Performs the part of [`Gate::lose_storage`] that depends on the topology.
    fn lose_storage(&self) -> BoxFuture<'_, ()>;

    /// Performs the part of [`Gate::enter`] that depends on the topology.
    fn enter<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
        root: &'a Root,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>>;

    /// Performs the part of [`Gate::enter_file`] that depends on the topology.
    fn enter_file<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
        file: FileKey,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>>;

    /// Whether only one node at a time may serve the files of `share` at `root`.
    fn needs_one_node<'a>(&'a self, _: &'a Gate, _share: &'a ShareName, _: &'a Root) -> BoxFuture<'a, bool> {
        Box::pin(ready(true))
    }

    /// Notes the shares into which an earlier run of this sidecar has admitted clients.
    fn resume(&self, _entered: BTreeSet<ShareName>) {}

    /// Performs the part of [`Gate::wrongly_entered`] that depends on the topology.
    fn wrongly_entered<'a>(&'a self, _: &'a Gate, _: &'a Mounts) -> BoxFuture<'a, BTreeSet<ShareName>> {
        Box::pin(ready(BTreeSet::new()))
    }

    /// Performs the part of [`Gate::release`] that depends on the topology.
    fn release<'a>(
        &'a self,
        gate: &'a Gate,
        shares: BTreeSet<ShareName>,
    ) -> BoxFuture<'a, Result<(), RequestError>>;
}

/// Admits the clients of one incarnation to their shares, and keeps track of their tree connects.
#[derive(Debug)]
pub(crate) struct Gate {
    opens: Arc<LocalOpens>,
    replica: Replica,
    proposer: Arc<Proposer>,
    reconciled: Reconciled,
    smbd: Arc<SmbdSetup>,
    context: Context,
    mounts: Arc<MountTable>,
    tree_connects: Mutex<TreeConnects>,
    journal: Option<Journal>,
    pub(crate) marks: Marks,
    /// Where the last rehearsals have found the protected shares.
    pub(crate) rehearsed_roots: Mutex<BTreeMap<ShareName, RehearsedRoot>>,
    /// The processes whose tree connect waits for the storage.
    held: Mutex<BTreeSet<u32>>,
    policy: Box<dyn GatePolicy>,
    /// Identifies the most recent drain that has begun to disconnect this node's clients. The value is the
    /// drain's [`drained_at`](statedb::Node::drained_at), or 0 if there has been no such drain.
    empties_for: AtomicU64,
    /// Whether `release_left` has to look for unused shares after a drain. The gate normally releases a share
    /// when its last client leaves. While the node is drained, it only sets this flag.
    has_left_shares: watch::Sender<bool>,
}

/// A guard that counts a process as waiting at the gate.
pub(crate) struct HeldProcess<'a> {
    gate: &'a Gate,
    process: u32,
}

impl Drop for HeldProcess<'_> {
    fn drop(&mut self) {
        self.gate.held.lock().remove(&self.process);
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
        policy: Box<dyn GatePolicy>,
    ) -> Self {
        // If the node is drained and smbd has no clients, refuse new clients from the start. If smbd does
        // have clients, only the sidecar was restarted, and the gate stays open until the drain's hooks have
        // run.
        let drain = opens.replica.read(|state| drain_of(state, opens.replica.id()));
        let emptied = drain.filter(|_| tree_connects.processes().is_empty());
        policy.resume(tree_connects.entered().cloned().collect());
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
            marks: Marks::default(),
            rehearsed_roots: Mutex::default(),
            held: Mutex::default(),
            tree_connects: Mutex::new(tree_connects),
            policy,
        }
    }

    /// Whether this node is drained.
    pub(crate) fn is_drained(&self) -> bool {
        self.replica.read(|state| drain_of(state, self.replica.id()).is_some())
    }

    /// Closes the gate to new clients for the rest of this drain.
    pub(crate) fn empties_for(&self, drain: u64) {
        self.empties_for.store(drain, Ordering::Relaxed);
    }

    /// Returns whether this node refuses new clients because it is drained. A drained node keeps admitting
    /// clients until its `draining` hooks have run, because no other node can serve them before then.
    pub(crate) fn keeps_clients_out(&self) -> bool {
        let drain = self.replica.read(|state| drain_of(state, self.replica.id()));
        drain == Some(self.empties_for.load(Ordering::Relaxed))
    }

    /// Holds a tree connect while this node is drained, for a limited time.
    pub(crate) async fn wait_while_drained(&self, share: &ShareName) {
        self.policy.wait_while_drained(self, share).await;
    }

    /// Holds a tree connect while its share moves, for a limited time. Returns the refusal, if this node must
    /// not serve the share then.
    pub(crate) async fn wait_while_moving(&self, share: &ShareName) -> Option<GateDecision> {
        self.why_not_here(share)?;
        // A refused client reconnects at once. Also, this replica may not know yet that the share has
        // arrived.
        tokio::time::sleep(REFUSAL_PAUSE).await;
        let has_arrived = async {
            self.replica.caught_up().await;
            self.replica.until(|state| !state.is_moving(share)).await;
        };
        let _ = tokio::time::timeout(HELD_MAX, has_arrived).await;
        self.why_not_here(share)
    }

    fn why_not_here(&self, share: &ShareName) -> Option<GateDecision> {
        self.replica.read(|state| match () {
            () if state.is_moving(share) => Some(GateDecision::Moving),
            () if !state.has_current_copy(self.replica.id(), share) => Some(GateDecision::AtOtherSite),
            () => None,
        })
    }

    /// Waits until the cluster has recorded this node as attached to the storage. That record tells the
    /// cluster that the node must be fenced if it dies. If a dead node could affect this client, also waits
    /// until that node has been fenced.
    pub(crate) async fn until_storage_is_ready(&self, client: &str) {
        let is_ready = |state: &State| {
            let is_attached = match state.storage(self.replica.id()) {
                Some(own) => own.state == StorageState::Attached,
                None => !self.context.fences_storage,
            };
            is_attached && !self.policy.waits_for_fence(state, self.replica.id(), client)
        };
        self.replica.until(is_ready).await;
        if let Some(has_volume) = &self.context.has_volume {
            _ = has_volume.subscribe().wait_for(|is_mounted| *is_mounted).await;
        }
    }

    /// Makes the storage of a share available on this node, before `smbd` looks for the share's directory.
    pub(crate) async fn take_over(&self, share: &ShareName) -> Result<GateDecision, RequestError> {
        self.policy.take_over(self, share).await
    }

    /// Notes that the storage of all shares is about to leave this node.
    pub(crate) async fn lose_storage(&self) {
        self.policy.lose_storage().await;
    }

    /// Makes `Self::clients` count a process whose tree connect is still waiting for the storage. The process
    /// counts until the returned guard is dropped.
    pub(crate) fn hold(&self, process: u32) -> HeldProcess<'_> {
        self.held.lock().insert(process);
        HeldProcess { gate: self, process }
    }

    /// Delays a tree connect that has passed `admit`, until the client either may open the files at `root` or
    /// is refused.
    pub(crate) async fn enter(&self, share: &ShareName, root: &Root) -> Result<GateDecision, RequestError> {
        // With a VFS module, `smbd` cannot read the mark before the client's first request.
        if let Some(why) = self.marks.refusal(share) {
            self.context.observations.note_refusal(Topic::Clients, &[share.clone()].into(), &why);
            return Ok(GateDecision::Foreign);
        }
        let path = Path::new(root.directory.as_str());
        // Each storage mount point above or below the share's path must be mounted, or the client is refused.
        // If the share's path is `/`, ignore the mount points below it, because VFS modules use `/` for the
        // root of their own storage.
        let has_files = |point: &&String| {
            path.starts_with(point) || (path.parent().is_some() && Path::new(point).starts_with(path))
        };
        for point in self.context.storage_mounts.iter().filter(has_files) {
            if self.mounts.current().await.0.at(point.as_ref()).is_none() {
                warn!(%share, point, "refusing a tree connect: the storage is not mounted");
                return Ok(GateDecision::Undecided);
            }
        }
        self.policy.enter(self, share, root).await
    }

    /// Delays the opening of a file with several hard links, until no other node serves it or the client is
    /// refused.
    pub(crate) async fn enter_file(
        &self,
        share: &ShareName,
        file: FileKey,
    ) -> Result<GateDecision, RequestError> {
        self.policy.enter_file(self, share, file).await
    }

    /// Returns the shares whose clients must leave this node, because the gate would not admit them any more.
    /// `mounts` are those of `smbd`.
    pub(crate) async fn wrongly_entered(&self, mounts: &Mounts) -> BTreeSet<ShareName> {
        let mut foreign = BTreeSet::from_iter(self.tree_connects().entered().cloned());
        foreign.retain(|share| self.marks.refusal(share).is_some());
        if foreign.is_empty() { self.policy.wrongly_entered(self, mounts).await } else { foreign }
    }

    /// Reports that a tree connect is refused, because placing the orphans of these shares takes too long.
    pub(crate) fn note_unplaced(&self, shares: &BTreeSet<ShareName>) {
        warn!(?shares, "refusing a tree connect: the orphans of these shares are not placed yet");
        let why = "the handles of a dead node or process were not placed in time: see its log";
        self.context.observations.note_refusal(Topic::Reclaim, shares, why);
    }

    /// Reports that Samba has not granted a durable handle.
    pub(crate) fn note_not_granted(&self, connect: &TreeConnect) {
        // Report the problem only if the share has no durable opens at all. If other files in the share do
        // get durable handles, the administrator has probably excluded this file on purpose.
        let has_none = |share: &ShareName| self.replica.read(|state| state.opens_in_share(share) == 0);
        if let Some(share) = self.share_of(connect).filter(has_none) {
            self.context.observations.note_not_granted(&share);
        }
    }

    /// Notes that a client's request has failed or was served, while this node has a fault.
    pub(crate) fn note_answer(&self, connect: &TreeConnect, has_failed: bool) {
        match self.share_of(connect) {
            Some(share) if has_failed => self.smbd.shares.note_failure(&share),
            _ if has_failed => {}
            _ => self.context.demands.note_request(Probe::Network),
        }
    }

    /// Records a tree connect, before the directory of its share is known.
    pub(crate) fn admit(&self, connect: TreeConnect, share: &ShareName) -> GateDecision {
        let mut tree_connects = self.tree_connects();
        // Check for a drain or a move while holding the lock. Otherwise it could see no tree connects, and
        // release the storage just as this one is added.
        if self.keeps_clients_out() {
            return GateDecision::Drained;
        }
        if let Some(refusal) = self.why_not_here(share) {
            return refusal;
        }
        if let Some(Err(error)) = self.journal.as_ref().map(|journal| journal.add(connect, share)) {
            warn!(%share, %error, run_dir = %self.smbd.run_dir.display(), "refusing a tree connect: cannot record it in the run directory");
            return GateDecision::Undecided;
        }
        tree_connects.insert(connect, share);
        GateDecision::Enter
    }

    /// Handles a tree disconnect. While this node is drained, this does not release the share. Instead,
    /// `lifecycle::drain` releases the shares once the `smbd` processes of their clients have exited.
    pub(crate) async fn leave(&self, connect: &TreeConnect) -> Result<(), RequestError> {
        if let Some(journal) = &self.journal {
            journal.remove(*connect);
        }
        let left = self.tree_connects().remove(connect);
        self.tree_connects().forget_unprotected(|other| other == connect, &self.smbd);
        self.has_left(connect.process, left.into_iter().collect()).await
    }

    /// Ends all tree connects of a process that has exited.
    pub(crate) async fn leave_all(&self, process: u32) -> Result<(), RequestError> {
        if let Some(journal) = &self.journal {
            self.tree_connects().of_process(process).for_each(|(connect, _)| journal.remove(*connect));
        }
        let left = self.tree_connects().remove_all(process);
        self.tree_connects().forget_unprotected(|connect| connect.process == process, &self.smbd);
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

    /// Releases every share that this node serves and that has no tree connect. Such a share can exist if its
    /// last tree connect ended while no sidecar was running.
    pub(crate) async fn release_unused(&self) -> Result<(), RequestError> {
        let owner = self.proposer.owner();
        let served = self.replica.read(|state| {
            let served = state.shares().filter(|(_, serving)| *serving == owner);
            served.map(|(share, _)| share.clone()).collect()
        });
        self.release(served).await
    }

    /// Releases the shares that clients have left during a drain. Call this after the drain has ended.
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
        let is_protected = !self.tree_connects().unprotected.contains(connect);
        if is_protected { self.counted_share_of(connect) } else { None }
    }

    /// Like [`Self::share_of`], but for an unprotected share, the protected one whose files it reaches.
    pub(crate) fn counted_share_of(&self, connect: &TreeConnect) -> Option<ShareName> {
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

    /// The processes that have tree connects, plus those whose tree connect is still waiting for the storage.
    pub(crate) fn clients(&self) -> BTreeSet<u32> {
        let mut clients = self.processes();
        clients.extend(self.held.lock().iter());
        clients
    }

    /// Releases each of `shares` that this node serves and that has no tree connects.
    pub(crate) async fn release(&self, shares: BTreeSet<ShareName>) -> Result<(), RequestError> {
        self.policy.release(self, shares).await
    }

    pub(crate) fn tree_connects(&self) -> MutexGuard<'_, TreeConnects> {
        self.tree_connects.lock()
    }
}

/// Returns the id of a node's current drain, which is its [`drained_at`](statedb::Node::drained_at), or
/// `None` if the node is not drained.
pub(crate) fn drain_of(state: &State, node: NodeId) -> Option<u64> {
    state.node(node).and_then(|node| node.drained_at)
}
