//! The gate of separate servers: a client enters a share only through the share's serving node.
//!
//! Separate `smbd`s know nothing of each other's share modes and oplocks. A tree connect therefore waits
//! until this node serves the share and has placed the share's orphans in its own databases. Otherwise the
//! new client could change a file while the client of an orphan still has that file cached, and the change
//! would go unnoticed.
//!
//! Several shares may contain the same files: one share is inside the other, a link leads there, or a file
//! system is mounted twice. `smbd` reports where the files of a share are ([`Root`]). The cluster records
//! these directories, and never lets two nodes serve shares with common files. Hard links and unprotected
//! shares are covered too: see [`common_files`](super::common_files).
//!
//! After a node has died, its clients may arrive here before its storage is mounted here. To detect this, the
//! gate compares two device numbers: the one that `smbd` reports for the share's root directory, and the one
//! that is recorded in each open. A tree connect waits for a short time while they differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::proposer::RequestError;
use cluster::replica::Replica;
use futures::future::{BoxFuture, join_all};
use health::Topic;
use parking_lot::Mutex as SyncMutex;
use statedb::{
    CloseReason, Directory, FileKey, FileState, NodeId, Outcome, Owner, Rejection, Request, ShareName, State,
};
use support::pending::Operation;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::{debug, info, warn};

use super::common_files::directory_for;
use super::{Gate, GateDecision, GatePolicy, REFUSAL_PAUSE, Root};
use crate::HELD_MAX;
use crate::context::{Context, HELD_IN_FAILOVER_MAX};
use crate::hooks::HookEvent;

/// How much longer a client waits here for a share if a third node gets the share first. This is enough for a
/// short-lived client of the third node, such as a monitoring probe, to leave the share again.
const PASSING_CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a waiting tree connect checks whether it still has to wait for the serving node.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long clients wait for a dead node's storage to be mounted, counted from the first client's attempt.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of orphans whose recorded device is compared with the share's device. It is limited
/// because the check blocks the state machine.
const ORPHANS_CHECKED_MAX: usize = 1000;

/// The pause before the hooks that take over the storage of a share are retried.
const TAKE_OVER_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Requests a share from the cluster for its first client, and releases the share after its last client.
#[derive(Debug, Default)]
pub(crate) struct ServingNode {
    share_gates: SyncMutex<BTreeMap<ShareName, Arc<Mutex<ShareGate>>>>,
}

/// The state of one share. It is locked while the share is being requested or released, so that these two
/// operations never overlap.
#[derive(Debug, Default)]
struct ShareGate {
    /// The directories for which the cluster has already accepted this node as the share's serving node. A
    /// later tree connect to one of these directories needs no commit.
    served_at: BTreeSet<Directory>,
    /// Whether the `takeover` hooks have succeeded since this node began to serve the share.
    has_storage: bool,
    /// The time at which the first client began to wait for the storage to be mounted.
    not_mounted_since: Option<Instant>,
    /// The earliest time at which failed hooks are retried, no matter how many clients are waiting.
    retry_at: Option<Instant>,
}

impl GatePolicy for ServingNode {
    /// Always returns false. A dead node remains the serving node of its shares until it has been fenced. A
    /// client that waits for the share therefore also waits for the fence.
    fn waits_for_fence(&self, _: &State, _: NodeId, _: &str) -> bool {
        false
    }

    /// Holds the client until the drain ends or another node serves the share. The server address may also
    /// move to another node during the wait, which ends the connection.
    fn wait_while_drained<'a>(&'a self, gate: &'a Gate, share: &'a ShareName) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if gate.keeps_clients_out() {
                let within = gate.replica.timeouts().now().declaration_within().min(HELD_MAX);
                let here = gate.proposer.owner();
                let is_over = |state: &State| {
                    !state.is_drained(here.node) || state.used_elsewhere(here, share).is_some()
                };
                let _ = timeout(within, async {
                    // Always pause briefly. A refused client reconnects at once, and would retry in a tight
                    // loop until the address has moved.
                    sleep(REFUSAL_PAUSE).await;
                    gate.replica.until(is_over).await;
                })
                .await;
            }
        })
    }

    /// Makes this node the serving node first, so that no other node uses the storage, and then runs the
    /// `takeover` hooks. Does nothing if no hooks are installed.
    fn take_over<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>> {
        Box::pin(async move {
            if !gate.context.hooks.exist() {
                return Ok(GateDecision::Enter);
            }
            let share_gate = self.share_gate(share);
            let mut held = Held::new(gate);
            loop {
                let mut share_gate = share_gate.lock().await;
                if share_gate.has_storage {
                    return Ok(GateDecision::Enter);
                }
                // If a `takeover` hook has failed, retry it after a pause, for as long as the client can
                // wait. Another machine may still have been releasing the storage.
                let retry_at = share_gate.retry_at.filter(|retry_at| *retry_at > Instant::now());
                if retry_at.unwrap_or_else(Instant::now) >= held.since + HELD_IN_FAILOVER_MAX {
                    warn!(%share, "refusing a tree connect: the takeover hooks did not make the storage available in time");
                    return Ok(GateDecision::Undecided);
                }
                if let Some(retry_at) = retry_at {
                    drop(share_gate);
                    sleep_until(retry_at).await;
                    continue;
                }
                let (log_id, outcome) = gate.proposer.propose(Request::ServeShare(share.clone())).await?;
                match outcome {
                    Outcome::ShareServed => {
                        let event = HookEvent::TakeOver(share.clone(), gate.proposer.owner().incarnation);
                        if gate.context.hooks.run(&event).await {
                            share_gate.has_storage = true;
                            return Ok(GateDecision::Enter);
                        }
                        share_gate.retry_at = Some(Instant::now() + TAKE_OVER_RETRY_INTERVAL);
                        drop(share_gate);
                        // Release the share, so that a node whose hooks work can serve it meanwhile.
                        gate.replica.applied_through(log_id.index).await;
                        gate.release([share.clone()].into()).await?;
                    }
                    other => {
                        drop(share_gate);
                        if let Some(refusal) =
                            self.not_served(gate, share, other, log_id.index, &mut held).await
                        {
                            return Ok(refusal);
                        }
                    }
                }
            }
        })
    }

    fn lose_storage(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let share_gates: Vec<_> = self.share_gates.lock().values().cloned().collect();
            for share_gate in share_gates {
                share_gate.lock().await.has_storage = false;
            }
        })
    }

    /// Waits until this node serves the share. Even a share without durable handles needs a serving node,
    /// because its files may also belong to another share. The configuration alone cannot rule that out.
    fn enter<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
        root: &'a Root,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>> {
        Box::pin(async move {
            let top = if root.follows_wide_links { Directory::new("/") } else { root.directory.clone() };
            if self.share_gate(share).try_lock().is_ok_and(|share_gate| share_gate.served_at.contains(&top)) {
                return Ok(GateDecision::Enter);
            }
            let (directories, are_current) = gate.mounts.ways_to(&top).await;
            self.enter_served(gate, share, root, &directories, are_current.then_some(top)).await
        })
    }

    fn enter_file<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
        file: FileKey,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>> {
        Box::pin(async move {
            if let Some(other) = gate.other_user_of(file).await {
                return Ok(GateDecision::ServedBy(other));
            }
            let directory = gate
                .replica
                .read(|state| directory_for(file, state.directories_of(share).unwrap_or(&BTreeSet::new())));
            let root = Root {
                directory: directory.clone(),
                device: None,
                follows_wide_links: false,
                bypasses_kernel: true,
                process: std::process::id(),
            };
            self.enter_served(gate, share, &root, &[directory.clone()].into(), Some(directory)).await
        })
    }

    fn release<'a>(
        &'a self,
        gate: &'a Gate,
        shares: BTreeSet<ShareName>,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move {
            let owner = gate.proposer.owner();
            for share in shares {
                if gate.tree_connects().has(&share) {
                    continue;
                }
                gate.opens.return_claims_in(&share).await;
                // Wait for the changes in progress, because the cluster refuses the release until every CLOSE
                // in the share is committed. Do so before locking the share, since those changes may need the
                // lock.
                gate.opens.settled().await;
                let share_gate = self.share_gate(&share);
                let mut share_gate = share_gate.lock().await;
                // Release the share only if this node serves it. `served_at` is empty after a restart of the
                // sidecar, so check the replicated state too.
                let is_served = |state: &State| state.serving_node(&share) == Some(owner);
                if (!share_gate.served_at.is_empty() || gate.replica.read(is_served))
                    && !gate.tree_connects().has(&share)
                {
                    let (_, outcome) = gate.proposer.propose(Request::ReleaseShare(share.clone())).await?;
                    // Reset the share's state, so that the next tree connect requests the share again.
                    *share_gate = ShareGate { retry_at: share_gate.retry_at, ..ShareGate::default() };
                    // The cluster refuses the release while the share has opens. This node then keeps the
                    // share.
                    if outcome == Outcome::ShareReleased {
                        info!(%share, "released a share after its last tree connect");
                    }
                }
            }
            Ok(())
        })
    }
}

impl ServingNode {
    /// Makes this node the serving node of `share`, and waits until the share's orphans are placed.
    /// `directories` lists every path that leads to the files at `root`. On success, the directory `top` is
    /// added to `served_at`, so that later tree connects to it can skip this step. The caller passes `None`
    /// for `top` if `directories` may be incomplete.
    async fn enter_served(
        &self,
        gate: &Gate,
        share: &ShareName,
        root: &Root,
        directories: &BTreeSet<Directory>,
        top: Option<Directory>,
    ) -> Result<GateDecision, RequestError> {
        let share_gate = self.share_gate(share);
        let mut held = Held::new(gate);
        // The lock is taken again for each attempt, so that other tree connects can pass while this one
        // waits.
        loop {
            let mut share_gate = share_gate.lock().await;
            if top.as_ref().is_some_and(|top| share_gate.served_at.contains(top)) {
                return Ok(GateDecision::Enter);
            }
            let serve = Request::ServeShareAt { share: share.clone(), directories: directories.clone() };
            let (log_id, outcome) = gate.proposer.propose(serve).await?;
            match outcome {
                Outcome::ShareServed => {
                    gate.replica.applied_through(log_id.index).await;
                    let mut together = gate.replica.read(|state| state.shares_at(directories));
                    gate.replica
                        .read(|state| together.retain(|it| state.has_current_copy(gate.replica.id(), it)));
                    // Forget the disconnected opens that this node no longer holds. Another node may have
                    // served these shares in the meantime.
                    let disconnected = gate.opens.index().disconnected_in(&together);
                    gate.opens.forget_moved(disconnected.into_iter());
                    if root.was_on_other_device(share, &gate.replica)
                        && share_gate.not_mounted_since.get_or_insert_with(Instant::now).elapsed()
                            < MOUNT_TIMEOUT
                    {
                        return Ok(GateDecision::NotMounted);
                    }
                    root.close_unguarded_orphans(share, gate).await?;
                    // Wait until the orphans are placed. Keep `share_gate` locked meanwhile, so that other
                    // clients cannot enter the share and it cannot be released.
                    let placed =
                        join_all(together.iter().map(|share| gate.reconciled.through(share, log_id.index)));
                    if timeout_at(held.since + HELD_IN_FAILOVER_MAX, placed).await.is_err() {
                        gate.note_unplaced(&together);
                        return Ok(GateDecision::Undecided);
                    }
                    share_gate.served_at.extend(top);
                    return Ok(GateDecision::Enter);
                }
                other => {
                    drop(share_gate);
                    if let Some(refusal) = self.not_served(gate, share, other, log_id.index, &mut held).await
                    {
                        return Ok(refusal);
                    }
                }
            }
        }
    }

    /// Waits for another node to release `share`, after the cluster has refused to let this node serve it.
    /// `outcome` is that refusal, and `index` is its log index. Returns `None` if the share is released, so
    /// that the caller can retry. Otherwise returns the decision with which to refuse the client.
    ///
    /// A live node releases a share after its last tree connect. A dead node releases it once all its opens
    /// have become orphans, which takes some time if there are many.
    async fn not_served(
        &self,
        gate: &Gate,
        share: &ShareName,
        outcome: Outcome,
        index: u64,
        held: &mut Held,
    ) -> Option<GateDecision> {
        let (used, owner) = match outcome {
            Outcome::Rejected(Rejection::NodeDrained(_)) => return Some(GateDecision::Drained),
            Outcome::Rejected(Rejection::ShareMoving(_)) => return Some(GateDecision::Moving),
            Outcome::Rejected(Rejection::ShareAtOtherSite(_)) => return Some(GateDecision::AtOtherSite),
            // Another node serves this share, or serves the same files under a different share name.
            Outcome::Rejected(Rejection::ShareServedElsewhere { share: used, owner }) => (used, owner),
            other => {
                warn!(%share, outcome = %other, "refusing a tree connect");
                return Some(GateDecision::Undecided);
            }
        };
        debug!(%share, %used, served_by = %owner, "a tree connect waits: another node serves the share");
        let here = gate.proposer.owner();
        let is_released = |state: &State| {
            state.applied().is_some_and(|applied| applied.index >= index)
                && state.used_elsewhere(here, &used) != Some(owner)
        };
        held.note_owner(owner);
        tokio::select! {
            () = gate.replica.until(is_released) => {
                held.waiting.get_or_insert_with(|| gate.context.waiting_clients.begin());
                None
            }
            refusal = held.wait_for_refusal(owner, &gate.context) => {
                warn!(%share, %used, node_id = %owner.node, "refusing a tree connect: another node serves the share, or another share with the same files");
                // Report the refusal in the status, because it can affect many clients. One idle client that
                // is connected to the other node's fixed address is enough to keep the share on that node.
                // All other clients can then be locked out.
                let why = format!(
                    "node {} serves the share {used}: lead all clients of a share to one address, or drain that node; shares of virtual servers need different names",
                    owner.node
                );
                if refusal == GateDecision::ServedBy(owner) {
                    gate.context.observations.note_refusal(Topic::Clients, &[share.clone()].into(), &why);
                }
                Some(refusal)
            }
        }
    }

    fn share_gate(&self, share: &ShareName) -> Arc<Mutex<ShareGate>> {
        let mut share_gates = self.share_gates.lock();
        Arc::clone(share_gates.entry(share.clone()).or_default())
    }
}

/// The state of a tree connect that is waiting for this node to become the serving node of its share.
struct Held {
    since: Instant,
    /// While this is set, the client counts as waiting, which pauses the timeouts of disconnected opens. It
    /// is `None` while another live node could serve the client.
    waiting: Option<Operation>,
    /// The node that currently serves the share.
    owner: Option<Owner>,
    /// The time at which the client began to wait for `owner`.
    waits_for_owner_since: Instant,
    /// Whether the share got a new serving node while the client was waiting. Normally a client waits long
    /// enough for the serving node to be declared down, because the client's arrival suggests that the
    /// serving node has died. The arrival says nothing about a later serving node, so the client then waits
    /// only for `PASSING_CLIENT_TIMEOUT`.
    has_moved: bool,
}

/// The state of the serving node for which a client is waiting.
struct OwnerState {
    is_up: bool,
    is_drained: bool,
    /// The number of connected opens on that node.
    opens: usize,
}

impl Held {
    fn new(gate: &Gate) -> Self {
        let since = Instant::now();
        Self {
            since,
            waits_for_owner_since: since,
            waiting: Some(gate.context.waiting_clients.begin()),
            owner: None,
            has_moved: false,
        }
    }

    /// Resolves when the client has waited long enough for `owner`, the share's serving node, to release the
    /// share. Returns the decision with which to refuse the client.
    async fn wait_for_refusal(&mut self, owner: Owner, context: &Context) -> GateDecision {
        let Context { replica, waiting_clients, .. } = context;
        let mut waits_since = self.waits_for_owner_since;
        let mut fewest_opens = None;
        loop {
            let OwnerState { is_up, is_drained, opens } = replica.read(|state| OwnerState {
                is_up: state.is_up(owner),
                is_drained: state.is_drained(owner.node),
                opens: state.open_counts(owner).connected,
            });
            // Decide whether the serving node could serve this client itself. Being marked as up is not
            // enough, because a busy cluster may be slow to declare an unreachable node down.
            let could_serve = is_up && !is_drained && replica.is_reachable(owner.node);
            self.waiting =
                (!could_serve).then(|| self.waiting.take().unwrap_or_else(|| waiting_clients.begin()));
            let loses_clients = fewest_opens.is_some_and(|fewest| opens < fewest);
            fewest_opens = Some(opens.min(fewest_opens.unwrap_or(opens)));
            // A drained node gives the share up, but its hooks and its many opens can take a while.
            let held_max = if is_up && !is_drained { HELD_MAX } else { HELD_IN_FAILOVER_MAX };
            if self.since.elapsed() >= held_max {
                return if is_up { GateDecision::ServedBy(owner) } else { GateDecision::Undecided };
            }
            // Restart the timeout if the serving node is likely to release the share soon. That is the case
            // if the serving node is drained, or if its number of opens is falling. The number falls, for
            // example, after the serving node's address has moved to this node.
            if is_drained || loses_clients {
                waits_since = Instant::now();
            }
            // Before refusing the client, give the cluster time to declare the serving node down. The client
            // has probably come here because that node has died, rather than by using a wrong address.
            let declaration_within = replica.timeouts().now().declaration_within();
            let timeout = if self.has_moved { PASSING_CLIENT_TIMEOUT } else { declaration_within };
            if could_serve && waits_since.elapsed() >= timeout {
                return GateDecision::ServedBy(owner);
            }
            sleep(OWNER_CHECK_INTERVAL).await;
        }
    }

    /// Notes which node serves the share now.
    fn note_owner(&mut self, owner: Owner) {
        if self.owner.replace(owner).is_some_and(|before| before != owner) {
            self.has_moved = true;
            self.waits_for_owner_since = Instant::now();
        }
    }
}

impl Root {
    /// Closes the orphans of `share` that record another device number, and whose files were being changed. A
    /// client of this node could change such a file unnoticed: its announcement would name another file id,
    /// and the reclaim would not compare the file's times.
    async fn close_unguarded_orphans(&self, share: &ShareName, gate: &Gate) -> Result<(), RequestError> {
        let Some(device) = self.device else { return Ok(()) };
        let is_unguarded = |known: FileState| known.is_changing && ![0, device].contains(&known.root_device);
        let unguarded = gate.replica.read(|state| {
            let ids = state.has_orphans(share).then(|| state.ids_in_share(share)).into_iter().flatten();
            let orphans = ids.filter_map(|id| state.open(id)).filter(|open| open.holder().is_none());
            let unguarded = orphans.filter(|open| open.description.file_state.is_some_and(is_unguarded));
            Vec::from_iter(unguarded.map(|open| open.description.durable_file_id))
        });
        for open in unguarded {
            gate.proposer.propose(Request::Unprotect { open, reason: CloseReason::OtherDevice }).await?;
        }
        Ok(())
    }

    /// Returns whether all orphans and pending deletions of `share` record a device number other than
    /// `self.device`. That suggests that the storage is not mounted yet. Returns false if the share has
    /// neither orphans nor pending deletions.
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
