//! Decides when `smbd` may read the record of an open that was held by another node.
//!
//! When a node dies, its client connects to another node, where `smbd` looks for the client's open at once.
//! That can be too early. During CTDB's recovery, the records whose last user was the dead node are missing,
//! and they stay missing until they are placed again. `smbd` would refuse the reclaim, and after one refusal
//! a client gives up its handle for good.
//!
//! So a lookup waits until the responsible node confirms that the records of the open are final
//! ([`OpenLookup::is_settled`]). For a connected open, the owner's node is responsible, and its response
//! proves that it is alive. For an orphan, the node that places the orphans is responsible
//! (`placer_of_orphans`).
//!
//! A file that the dead node should have deleted is handled in the same way: a client's first open in a share
//! waits until the file is gone ([`OpenLookup::wait_for_deletions`]).
//!
//! # What must stay true
//!
//! - A confirmation describes only the state at the time of the request. The confirming node may die
//!   afterwards while it has the record. In that case, CTDB blocks `smbd` until the recovery is done, and the
//!   shim then asks again.
//! - Every wait ends. If there is no confirmation in time, the client is disconnected and retries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::raft::StateChange;
use cluster::replica::Replica;
use parking_lot::Mutex;
use statedb::{Arbiter, DeleteState, DurableFileId, FileKey, NodeId, Owner, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{MissedTickBehavior, sleep, timeout};
use tracing::{debug, warn};

use crate::CLIENT_POLL_INTERVAL;
use crate::HELD_MAX;
use crate::installation::topology::placer_of_orphans;
use crate::key_filter::KeyFilter;
use crate::opens::local_opens::LocalOpens;
use crate::opens::orphans::progress::Reconciled;
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;

/// How long a client waits for a pending deletion. This allows for a CTDB recovery. The wait needs a limit,
/// because another client may keep the file open for hours with a non-durable handle.
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);

/// Before an `smbd` process uses a file's share modes, it waits at most this long for the file's orphans to
/// be placed. The reconciler gives these orphans priority. The process may first have to wait for the storage
/// fence of a dead node, and that wait does not count towards this limit.
const ORPHANS_TIMEOUT: Duration = Duration::from_secs(2);

/// If the leader has been silent for this many heartbeat intervals, this node may have missed new opens.
const HEARTBEATS_MISSED_MAX: u32 = 2;

/// Decides when the records of an open are ready to be read for a reclaim. Both this node's `smbd` and other
/// nodes ask for this decision.
#[derive(Debug)]
pub(crate) struct OpenLookup {
    replica: Replica,
    key_filter: Arc<KeyFilter>,
    reconciled: Reconciled,
    smbd: Mutex<Option<Smbd>>,
    /// The files that are due for deletion, but that were still open when a client stopped waiting for their
    /// deletion after `DELETE_TIMEOUT`. Later clients do not wait for these files.
    in_use: Mutex<BTreeSet<FileKey>>,
}

/// The running incarnation of this node's SMB service.
#[derive(Clone, Debug)]
struct Smbd {
    /// The pid of the main `smbd` process.
    main_process: u32,
    opens: Arc<LocalOpens>,
}

/// What the replicated state says about an open at one point in the log.
struct Lookup {
    open: Option<FoundOpen>,
    /// The node that places orphans.
    placer: Option<NodeId>,
    /// The index of the last applied log entry.
    applied: u64,
}

struct FoundOpen {
    /// The incarnation that has the open, or `None` if the open is an orphan.
    holder: Option<Owner>,
    is_disconnected: bool,
    is_only_listed: bool,
}

impl Lookup {
    fn of(state: &State, id: DurableFileId) -> Self {
        let open = state.open(id).map(|open| FoundOpen {
            holder: open.holder(),
            is_disconnected: open.deadline().is_some(),
            is_only_listed: open.description.is_only_listed(),
        });
        let applied = state.applied().map_or(0, |log_id| log_id.index);
        Self { open, placer: placer_of_orphans(state), applied }
    }
}

impl OpenLookup {
    /// Creates the lookup. It knows no `smbd` until [`Self::begin`] is called.
    pub(crate) fn new(replica: Replica, key_filter: Arc<KeyFilter>, reconciled: Reconciled) -> Self {
        Self { replica, key_filter, reconciled, smbd: Mutex::default(), in_use: Mutex::default() }
    }

    /// Sets the opens of a new incarnation of the SMB service, and its main process.
    pub(crate) fn begin(&self, main_process: u32, opens: Arc<LocalOpens>) {
        *self.smbd.lock() = Some(Smbd { main_process, opens });
    }

    /// Runs until Raft has stopped. While this node may lag behind the log, it makes the shim ask the sidecar
    /// before reading any open's record. It also drops opens from the local index when they move to other
    /// nodes.
    pub(super) async fn run(self: Arc<Self>, has_ctdbd: bool) {
        let mut interval = tokio::time::interval(self.replica.timeouts().now().heartbeat_interval() / 2);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut state_changes = self.replica.state_changes();
        loop {
            tokio::select! {
                _ = interval.tick() => {
                    let may_have_missed = self.may_have_missed();
                    self.key_filter.page().set_ask_before_all_reads(may_have_missed);
                    // While a dead node is waiting to be fenced, make `smbd` ask this sidecar before it uses
                    // any share modes. This is needed because ctdbd resumes service without waiting for the
                    // storage fence.
                    if has_ctdbd {
                        let is_fencing = self.replica.read(|state| state.awaiting_fence().next().is_some());
                        self.key_filter.page().set_ask_before_share_modes(is_fencing);
                    }
                }
                received = state_changes.recv() => match received.as_deref() {
                    Ok(StateChange::Applied { changes, .. }) => {
                        let smbd = self.smbd.lock().clone();
                        if let Some(smbd) = smbd {
                            smbd.opens.forget_moved(changes.opens.iter().copied());
                        }
                    }
                    // Missed changes are harmless. An open that has moved is also forgotten when the cluster
                    // refuses its next update.
                    Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    /// Waits until the orphans of a file are placed. Otherwise Samba could grant a conflicting lease, and the
    /// orphans would have to be closed.
    pub(super) async fn wait_for_orphans(
        &self,
        file: FileKey,
        connection: &mut SmbdConnection,
    ) -> Result<(), Refused> {
        let orphans: Vec<_> = self.replica.read(|state| {
            let orphans = state
                .opens_of_file(file)
                .filter(|open| open.holder().is_none_or(|holder| !state.is_up(holder)));
            orphans.map(|open| open.description.durable_file_id).collect()
        });
        let Some(smbd) = self.smbd.lock().clone() else { return Ok(()) };
        if orphans.is_empty() {
            return Ok(());
        }
        let record = smbd.opens.share_modes_of(file, connection).await?;
        // If the requesting process has locked the share modes, do not make it wait. Placing the orphans
        // needs the same lock.
        if record.lock_holder().is_some_and(|holder| holder.pid == u64::from(connection.pid())) {
            return Ok(());
        }
        // Wait for the storage fence of every dead node that has this file open. No timeout is needed here,
        // because the fence has its own timeout.
        let is_fenced = |state: &State| {
            state
                .awaiting_fence()
                .all(|dead| state.opens_of_file(file).all(|open| open.holder() != Some(dead)))
        };
        self.replica.until(is_fenced).await;
        let placed = async {
            for orphan in orphans {
                self.wait_until_settled(orphan).await;
            }
        };
        if timeout(ORPHANS_TIMEOUT, placed).await.is_err() {
            debug!(%file, "a client gets a file before its orphans are placed");
        }
        Ok(())
    }

    /// Waits until each node with a delete-on-close open has responded or is declared down.
    pub(crate) async fn wait_for_declaration(&self) {
        let waits_for_declaration = self.replica.timeouts().now().declaration_within().min(HELD_MAX);
        if timeout(waits_for_declaration, self.wait_for_living_deleters()).await.is_err() {
            warn!(
                "admitting a client before all pending deletions are confirmed; it may still see deleted files"
            );
        }
    }

    /// Waits until the pending deletions of dead nodes are done, because a returning client must not find
    /// these files. After a timeout the client is admitted anyway.
    pub(crate) async fn wait_for_deletions(&self) {
        let due = self.replica.read(|state| self.due(state));
        if due.is_empty() {
            return;
        }
        // Wait until each file in `due` is deleted or known to be in use. This closure runs after every log
        // entry for each waiting client, so it checks only those files instead of calling `self.due` again.
        let deleted = self.replica.until(|state| {
            let in_use = self.in_use.lock();
            !due.iter().any(|file| is_due(state, *file) && !in_use.contains(file))
        });
        if timeout(DELETE_TIMEOUT, deleted).await.is_err() {
            let left = self.replica.read(|state| self.due(state));
            debug!(files = left.len(), "admitting a client although files to be deleted are still open");
            self.in_use.lock().extend(left.intersection(&due));
        }
    }

    /// Waits until every other node that holds a delete-on-close open has responded, which proves that the
    /// node is alive. A live node needs no further wait: if one of its processes has crashed, that node
    /// deletes the file at once.
    async fn wait_for_living_deleters(&self) {
        if self.may_have_missed() {
            self.replica.caught_up().await;
        }
        let mut living = BTreeSet::new();
        loop {
            let (to_probe, applied) = self.replica.read(|state| {
                let mut to_probe = BTreeMap::new();
                for open in state.deleting_opens() {
                    let through = open
                        .connected_through()
                        .filter(|owner| state.awaiting_fence().all(|dead| dead != *owner));
                    let through = through.map(|owner| owner.node);
                    if let Some(node) =
                        through.filter(|node| *node != self.replica.id() && !living.contains(node))
                    {
                        to_probe.insert(node, open.description.durable_file_id);
                    }
                }
                (to_probe, state.applied().map_or(0, |log_id| log_id.index))
            });
            if to_probe.is_empty() {
                return;
            }
            let known_to_live = living.len();
            for (node, open) in to_probe {
                let timeout = self.replica.timeouts().now().heartbeat_interval();
                if self.replica.peers().is_settled_at(node, open, applied, timeout).await {
                    living.insert(node);
                }
            }
            if living.len() == known_to_live {
                sleep(CLIENT_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the files whose deletion is due, except files that are known to be still open.
    fn due(&self, state: &State) -> BTreeSet<FileKey> {
        let due = state.deletes_pending().map(|(file, _)| file).filter(|file| is_due(state, *file));
        let mut due: BTreeSet<_> = due.collect();
        let mut in_use = self.in_use.lock();
        in_use.retain(|file| due.contains(file));
        due.retain(|file| !in_use.contains(file));
        due
    }

    /// Waits until the records of `open` are ready to be read for a reclaim. The node that is responsible for
    /// the open has to confirm this. No confirmation is needed if the open is unknown, or if this node holds
    /// it.
    pub(super) async fn wait_until_settled(&self, open: DurableFileId) {
        let mut has_caught_up = false;
        loop {
            let Lookup { open: found, placer, applied } = self.replica.read(|state| Lookup::of(state, open));
            match found.filter(|found| !found.is_only_listed) {
                None if has_caught_up || !self.may_have_missed() => return,
                None => {
                    self.replica.caught_up().await;
                    has_caught_up = true;
                }
                Some(FoundOpen { holder: Some(owner), .. }) if self.running() == Some(owner) => return,
                Some(FoundOpen { holder, .. }) => {
                    // Ask the node that holds the open or, for an orphan, the node that places orphans
                    // (`placer`). Such a node always exists, because at least this node is up.
                    let node = holder.map(|owner| owner.node).or(placer).unwrap_or(self.replica.id());
                    // A live node can answer within one heartbeat interval. If it needs longer to get the
                    // records ready, the next iteration asks again.
                    let timeout = self.replica.timeouts().now().heartbeat_interval();
                    let is_settled = if node == self.replica.id() {
                        self.is_settled(open, applied).await
                    } else {
                        self.replica.peers().is_settled_at(node, open, applied, timeout).await
                    };
                    if is_settled {
                        return;
                    }
                }
            }
            sleep(CLIENT_POLL_INTERVAL).await;
        }
    }

    /// Whether this node confirms that the records of an open are final.
    ///
    /// `applied` is the requesting node's log index. This node catches up to that index before it answers.
    pub(crate) async fn is_settled(&self, open: DurableFileId, applied: u64) -> bool {
        let settled = async {
            self.replica.applied_through(applied).await;
            let smbd = self.smbd.lock().clone().filter(|smbd| !smbd.opens.proposer.ended().is_cancelled())?;
            let lookup = self.replica.read(|state| Lookup::of(state, open));
            let Some(found) = lookup.open else { return Some(()) };
            let is_ours = match found.holder {
                Some(owner) => owner == smbd.opens.proposer.owner() && smbd.has(open),
                None => lookup.placer == Some(self.replica.id()),
            };
            let is_kept = found.is_disconnected || found.holder.is_none();
            // Answer no while the client's previous process on this node has yet to disconnect the open,
            // because a reclaim would be refused. The requesting node will ask again.
            let within = self.replica.timeouts().now().heartbeat_interval() / 2;
            if is_ours && timeout(within, smbd.opens.is_client_leaving(open)).await == Ok(true) {
                return None;
            }
            if is_ours && is_kept {
                self.reconciled.placed(open, lookup.applied).await;
            }
            is_ours.then_some(())
        };
        matches!(timeout(self.replica.timeouts().now().heartbeat_interval(), settled).await, Ok(Some(())))
    }

    /// Returns whether this node may lag behind the log, so that it does not yet know about some opens that
    /// the cluster has granted.
    fn may_have_missed(&self) -> bool {
        self.replica.heard_leader_at().is_none_or(|heard_at| {
            heard_at.elapsed() > self.replica.timeouts().now().heartbeat_interval() * HEARTBEATS_MISSED_MAX
        })
    }

    /// The incarnation of this node's `smbd`.
    fn running(&self) -> Option<Owner> {
        self.smbd.lock().as_ref().map(|smbd| smbd.opens.proposer.owner())
    }
}

/// Whether a pending deletion of this file is now due in a Samba cluster.
fn is_due(state: &State, file: FileKey) -> bool {
    state.delete_pending(file).is_some_and(|pending| {
        pending.arbiter == Arbiter::SmbCluster && matches!(pending.state, DeleteState::Due(_))
    })
}

impl Smbd {
    /// Whether this `smbd` still has an open with all its records.
    fn has(&self, open: DurableFileId) -> bool {
        !self.opens.smbd.host.is_ending_or_killed(self.main_process) && self.opens.has(open)
    }
}
