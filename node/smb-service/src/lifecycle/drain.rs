//! Drains this node: removes its public addresses, disconnects its clients, and then releases its shares.
//!
//! Removing the addresses keeps clients from reconnecting to this node. Other nodes get the addresses only
//! after the shares are released. If the drain is cancelled before then, this node adds the addresses again.
//!
//! The clients lose only their connections. The drain sends SIGTERM to each client's `smbd` process. `smbd`
//! handles that signal like a lost connection: the process exits, and its durable opens are kept. Another
//! node can serve a share only after this node has released the share. By then, all client processes on this
//! node have exited, so they cannot write to a file, and the hooks have released the storage.
//!
//! The replicated state records whether this node is drained, so a drain continues after a restart of the
//! sidecar or of `smbd`. An operator ends the drain with `holdfast nodes undrain`. The sidecar aborts a drain
//! if a hook fails before the clients have left, or if no other node can serve the clients any more. The
//! clients then stay on this node. The `undrained` hooks run after each drain, even if the next drain has
//! already begun.
//!
//! Under CTDB all nodes serve all shares, so there is nothing to release. `ctdb disable` moves the addresses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::proposer::RequestError;
use cluster::replica::Replica;
use futures::future::join_all;
use rustix::process::Signal;
use samba::LocalDatabases;
use statedb::{Command, Owner};
use steering::public_addresses::OwnAddresses;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::incarnation::Incarnation;
use super::registrar::Registrar;
use crate::hooks::{HOOK_RETRY_INTERVAL, HookEvent, Hooks};
use crate::installation::topology::DrainRules;
use crate::opens::orphans::databases::with_databases;
use crate::opens::tree_connects::gate::drain_of;

/// The pause between two steps of a drain. The drain polls because its progress depends on processes as well
/// as on the replicated state.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a drain lets an exiting `smbd` process sync its files and replicate its opens. Killing the
/// process before it has finished would lose these opens.
const SYNC_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for reading Samba's records. A hung process may be holding the lock on a record.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the drain checks for processes that are slow to exit. A process with a few dozen opens exits
/// within this time.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The timeout for handing over the Raft leadership. If the drained node is the leader, it waits for another
/// node to become leader before it disconnects its clients, because a later election would delay their
/// reclaims. It waits at most this long, plus the duration of the leader lease.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long killed processes may take to exit. The drain has to wait for them, because a process that is
/// stuck in the kernel may still write to a file.
const KILLED_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// While opens are waiting to be reclaimed, a drained node stays in the `clusterd` membership. It leaves
/// anyway if no open is reclaimed for this long, and another node then has to place the remaining opens.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// The task that moves clients and shares off this node during a drain. A drain is identified by its
/// [`drained_at`](statedb::Node::drained_at).
pub(crate) struct Drainer {
    registrar: Arc<Registrar>,
    replica: Replica,
    hooks: Arc<Hooks>,
    addresses: Arc<OwnAddresses>,
    /// The id of the drain that has emptied this node, or 0 if the node is not empty. The node is empty when
    /// all clients are gone and the hooks have run.
    emptied_for: Arc<AtomicU64>,
    progress: Progress,
    /// The id of the drain whose [`HookEvent::Undrained`] hooks have not run yet, if there is one.
    known_to_hooks: Option<u64>,
    undrained: Undrained,
    /// The earliest time at which a failed hook may be retried.
    retry_at: Instant,
}

/// Records which steps of ending a drain have succeeded: running the `undrained` hooks, and enabling CTDB.
#[derive(Clone, Copy, Debug, Default)]
struct Undrained {
    hooks: bool,
    ctdb: bool,
}

/// The progress of the current drain. It is reset when the sidecar or `smbd` restarts.
#[derive(Debug, Default)]
struct Progress {
    drain: Option<u64>,
    /// The incarnation that this progress belongs to. `None` if no `smbd` was running.
    incarnation: Option<Owner>,
    /// Whether this node already had no clients and no shares when the drain began, for example after a
    /// restart during maintenance. If so, a failed hook does not abort the drain, because no client would
    /// benefit.
    was_empty: bool,
    /// Whether another node was able to serve the clients when the drain began. If false, the operator has
    /// forced the drain.
    had_target: bool,
    /// Whether the hooks for [`HookEvent::Draining`] have run.
    is_prepared: bool,
    /// Whether the hooks for [`HookEvent::Released`] have run.
    is_released: bool,
    /// Tracks the progress of the reclaims once this node is empty.
    waiting: Option<WaitingOpens>,
}

/// The opens that are still waiting to be reclaimed.
#[derive(Debug)]
struct WaitingOpens {
    count: u64,
    /// When `count` last decreased.
    since: Instant,
}

impl Drainer {
    pub(crate) fn new(
        registrar: Arc<Registrar>,
        addresses: Arc<OwnAddresses>,
        emptied_for: Arc<AtomicU64>,
    ) -> Self {
        let hooks = Arc::clone(&registrar.context.hooks);
        Self {
            replica: registrar.context.replica.clone(),
            // Restore the last drain that the hooks were told about. It may have ended while this sidecar was
            // down, in which case the `undrained` hooks still have to run.
            known_to_hooks: hooks.known_drain(),
            registrar,
            hooks,
            addresses,
            emptied_for,
            progress: Progress::default(),
            undrained: Undrained::default(),
            retry_at: Instant::now(),
        }
    }

    /// Empties this node whenever it is drained, until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut phase = self.registrar.phase();
        let node = self.replica.id();
        loop {
            phase.mark_unchanged();
            let drain = self.drain();
            let incarnation = self.registrar.running();
            self.step(drain, incarnation.as_deref()).await;
            let is_idle = drain.is_none() && self.known_to_hooks.is_none();
            // A short drain may begin and end without this task noticing. The shares that clients left during
            // that drain still have to be released, so wake up for them too.
            let shares_left = async {
                let Some(incarnation) = &incarnation else { return std::future::pending().await };
                incarnation.gate.until_shares_left().await;
            };
            tokio::select! {
                () = sleep(POLL_INTERVAL), if !is_idle => {}
                () = self.replica.changed(&None, |state| drain_of(state, node)), if is_idle => {}
                _ = phase.changed(), if is_idle => {}
                () = shares_left, if is_idle => {}
                () = stop.cancelled() => return,
            }
        }
    }

    async fn step(&mut self, drain: Option<u64>, incarnation: Option<&Incarnation>) {
        if drain.is_none() {
            self.resume_service(incarnation).await;
        }
        if self.known_to_hooks.is_some() && self.known_to_hooks != drain {
            return self.run_undrained_hooks(drain.is_some()).await;
        }
        let Some(drain) = drain else { return };
        // If the cluster considers this node's SMB service up but no smbd is registered here, do nothing yet.
        // Either smbd will register, or the service will be declared down.
        if incarnation.is_none() && self.replica.read(|state| state.is_service_up(self.replica.id())) {
            return;
        }
        let running = incarnation.map(Incarnation::owner);
        // Start from the beginning if this is a new drain, or if smbd has restarted. In the latter case the
        // machine may have rebooted, and acquired its storage and addresses again.
        if self.progress.drain != Some(drain) || (running.is_some() && self.progress.incarnation != running) {
            self.progress = Progress {
                drain: Some(drain),
                incarnation: running,
                was_empty: !self.serves_shares()
                    && incarnation.is_none_or(|running| running.gate.keeps_clients_out()),
                had_target: self.has_target(),
                ..Progress::default()
            };
            self.retry_at = Instant::now();
            self.emptied_for.store(0, Ordering::Relaxed);
        }
        if Instant::now() < self.retry_at {
            return;
        }
        // Run only one phase of the drain per call. The drain may be cancelled while the hooks run, and the
        // caller has to notice that before any client is disconnected.
        match self.progress.is_prepared {
            false => self.run_draining_hooks(drain, incarnation.is_some()).await,
            true => self.empty(drain, incarnation).await,
        }
    }

    /// Puts this node back into service after a drain, without running hooks. This is idempotent.
    async fn resume_service(&mut self, incarnation: Option<&Incarnation>) {
        self.addresses.withdraw(false).await;
        self.emptied_for.store(0, Ordering::Relaxed);
        if self.progress.drain.is_some() {
            self.progress = Progress::default();
            self.retry_at = Instant::now();
        }
        // Release the shares whose clients disconnected during the drain. Those clients may have connected to
        // another node, and be waiting there for these shares.
        if let Some(incarnation) = incarnation
            && incarnation.gate.release_left().await.is_err()
        {
            debug!("smbd ended before its shares were released");
        }
    }

    /// Tells the hooks and CTDB that a drain has ended. If a new drain has already begun
    /// (`is_drained_again`), CTDB stays disabled.
    async fn run_undrained_hooks(&mut self, is_drained_again: bool) {
        if !is_drained_again && Instant::now() < self.retry_at {
            return;
        }
        let done = &mut self.undrained;
        done.hooks = done.hooks || self.hooks.run(&HookEvent::Undrained).await;
        if !is_drained_again {
            // CTDB is enabled even if a hook has failed.
            done.ctdb = done.ctdb || self.registrar.coordination.enable(&self.hooks).await;
        }
        // If a new drain has begun, do not retry the failed steps. They run again when the new drain ends.
        if (done.hooks && done.ctdb) || is_drained_again {
            self.hooks.note_drain(None);
            self.known_to_hooks = None;
            self.undrained = Undrained::default();
        } else {
            self.retry_at = Instant::now() + HOOK_RETRY_INTERVAL;
        }
    }

    async fn run_draining_hooks(&mut self, drain: u64, has_smbd: bool) {
        self.hooks.note_drain(Some(drain));
        self.known_to_hooks = Some(drain);
        // Skip `ctdb disable` if there is no smbd: ctdbd may be stopped, too.
        self.progress.is_prepared = self.hooks.run(&HookEvent::Draining).await
            && (!has_smbd || self.registrar.coordination.disable(&self.hooks).await);
        if !self.progress.is_prepared {
            self.hook_has_failed().await;
        }
    }

    /// Disconnects clients. When none is left, releases the storage, the shares and the addresses.
    async fn empty(&mut self, drain: u64, incarnation: Option<&Incarnation>) {
        self.addresses.withdraw(true).await;
        let has_clients = incarnation.is_some_and(|incarnation| {
            incarnation.gate.empties_for(drain);
            !incarnation.gate.processes().is_empty()
        });
        if !has_clients && !self.progress.is_released {
            if let Some(incarnation) = incarnation {
                incarnation.gate.lose_storage().await;
                // `lose_storage` may have waited for a running hook, so check that the drain is still in
                // effect.
                if self.drain() != Some(drain) {
                    return;
                }
            }
            self.progress.is_released = self.hooks.run(&HookEvent::Released).await;
            if !self.progress.is_released {
                return self.hook_has_failed().await;
            }
        }
        if let Some(incarnation) = incarnation
            && self.disconnect_or_release(incarnation).await.is_err()
        {
            debug!("smbd ended before its shares were released");
            return;
        }
        if self.progress.is_released && !has_clients && !self.serves_shares() {
            self.addresses.free_all().await;
            self.emptied_for.store(drain, Ordering::Relaxed);
            self.leave_clusterd(incarnation.map(Incarnation::owner)).await;
        }
    }

    /// Takes this empty node out of the `clusterd` membership and ends its `smbd`, as soon as that is safe.
    async fn leave_clusterd(&mut self, owner: Option<Owner>) {
        let is_due = self.are_reclaims_over(owner);
        // Wait until the storage is released. If `smbd` were ended while this node is still attached to the
        // storage, that could trigger a storage fence.
        let storage = self.replica.read(|state| state.storage(self.replica.id()).map(|client| client.state));
        if let Some(clusterd) = &self.registrar.context.clusterd
            && is_due
            && storage != Some(statedb::StorageState::Attached)
            && clusterd.leave().await
            && let Some(owner) = owner
        {
            self.registrar.end_incarnation(owner);
        }
    }

    /// Returns whether clients have finished reclaiming their opens. Until then, a reclaim may need the
    /// records on this drained node. The reclaims count as finished if no open is waiting to be reclaimed, or
    /// if no open has been reclaimed for `RECLAIM_TIMEOUT`.
    ///
    /// Counting this node's own opens is not enough. An open changes its owner at the start of its reclaim,
    /// but its share modes and locks move only near the end. We therefore also count the opens that the
    /// failover history lists as waiting. An open stays on that list until its reclaim is granted.
    fn are_reclaims_over(&mut self, owner: Option<Owner>) -> bool {
        let own = owner.map_or(0, |owner| self.replica.read(|state| state.open_counts(owner).len() as u64));
        let waiting = own + self.replica.history().failovers().map(|failover| failover.waiting).sum::<u64>();
        self.progress.waiting.take_if(|before| waiting < before.count);
        let WaitingOpens { count, since } =
            self.progress.waiting.get_or_insert(WaitingOpens { count: waiting, since: Instant::now() });
        *count = waiting;
        waiting == 0 || since.elapsed() >= RECLAIM_TIMEOUT
    }

    /// Disconnects the clients, or releases the shares if there are none.
    async fn disconnect_or_release(&self, incarnation: &Incarnation) -> Result<(), RequestError> {
        let gate = &incarnation.gate;
        let processes = &incarnation.processes;
        let entered = gate.processes();
        if entered.is_empty() {
            return gate.release_unused().await;
        }
        let rules = self.registrar.smbd.topology.drain_rules();
        let clients = entered.into_iter().filter(|process| processes.has(*process));
        let clients: Vec<_> = clients.take(rules.batch_max).collect();
        if clients.is_empty() {
            // The processes have exited, and their tree connects are about to be removed.
            return Ok(());
        }
        let led_elsewhere = async {
            while self.replica.is_leader() {
                sleep(POLL_INTERVAL).await;
            }
        };
        // Give another node time to become the Raft leader. If none does, continue the drain anyway.
        let _ =
            timeout(HAND_OVER_TIMEOUT + self.replica.timeouts().now().leader_lease(), led_elsewhere).await;
        if self.drain() != self.progress.drain {
            return Ok(());
        }
        if self.progress.had_target && !self.has_target() {
            self.abort("no other node can serve the clients any more").await;
            return Ok(());
        }
        info!(clients = clients.len(), "this node is drained; disconnecting its clients");
        processes.send(Signal::TERM, |process| clients.contains(&process));
        // A process may hang for minutes, so stop waiting if the incarnation or the drain ends.
        tokio::select! {
            have_exited = all_exit(incarnation, clients.clone(), rules) => {
                *incarnation.stuck_processes.lock() = if have_exited { Vec::new() } else { clients };
            }
            () = incarnation.ended().cancelled() => {}
            () = self.replica.changed(&self.progress.drain, |state| drain_of(state, self.replica.id())) => {}
        }
        Ok(())
    }

    /// Handles the failure of a hook by aborting the drain. If this node had no clients or shares when the
    /// drain began, the hook is retried instead.
    async fn hook_has_failed(&mut self) {
        self.retry_at = Instant::now() + HOOK_RETRY_INTERVAL;
        if self.progress.was_empty {
            warn!("a hook has failed on this drained node; retrying, see `holdfast events`");
        } else {
            self.abort("a hook has failed").await;
        }
    }

    /// Cancels the current drain, so that this node goes on serving its shares.
    async fn abort(&self, why: &str) {
        // Check that this drain is still the current one. An operator may have ended it and begun another.
        self.replica.caught_up().await;
        if self.drain() != self.progress.drain {
            warn!(reason = why, "a drain has failed, but an operator has already ended it");
            return;
        }
        error!(reason = why, "drain aborted; this node accepts clients again, see `holdfast events`");
        let undrain = Command::UndrainNode { node: self.replica.id() };
        if let Some((log_id, _)) = self.replica.propose_until_answered(undrain).await {
            self.replica.applied_through(log_id.index).await;
        }
    }

    fn drain(&self) -> Option<u64> {
        self.replica.read(|state| drain_of(state, self.replica.id()))
    }

    fn serves_shares(&self) -> bool {
        self.replica.read(|state| state.shares().any(|(_, serving)| serving.node == self.replica.id()))
    }

    /// Whether another node could take over this node's clients.
    fn has_target(&self) -> bool {
        self.replica.read(|state| {
            let mut others = state.others_at_site_of(self.replica.id());
            others.any(|(node, _)| state.is_service_up(node) && !state.is_drained(node))
        })
    }
}

/// Waits until these processes have exited, and kills those that take too long. Returns false if a process
/// cannot be killed.
pub(crate) async fn all_exit(incarnation: &Incarnation, mut clients: Vec<u32>, rules: DrainRules) -> bool {
    let processes = &incarnation.processes;
    let began_at = Instant::now();
    let mut synced_at = began_at;
    loop {
        let all_exit = join_all(clients.iter().map(|process| processes.without(*process)));
        if timeout(SLOW_POLL_INTERVAL, all_exit).await.is_ok() {
            return true;
        }
        clients.retain(|process| processes.has(*process));
        let must_wait = began_at.elapsed() < SYNC_TIMEOUT && kill_may_lose_opens(incarnation, &clients).await;
        let write_back = incarnation.opens.smbd.shares.write_back_timeout();
        if must_wait || began_at.elapsed() < write_back {
            synced_at = Instant::now();
            continue;
        }
        if synced_at.elapsed() >= rules.exit_timeout + KILLED_EXIT_TIMEOUT {
            error!(stuck = ?clients, "these processes of smbd were killed but are stuck in the kernel (state D in ps); their shares cannot move while they exist");
            return false;
        }
        let is_over = synced_at.elapsed() >= rules.exit_timeout;
        let is_slow = |process: &u32| {
            is_over || (rules.kills_disconnecting && incarnation.capture.disconnects_opens(*process))
        };
        let slow: Vec<_> = clients.iter().copied().filter(is_slow).collect();
        if !slow.is_empty() {
            info!(?slow, "killing smbd processes that are slow to exit");
            processes.send(Signal::KILL, |process| slow.contains(&process));
        }
    }
}

/// Whether killing the processes in `clients` could lose an open. That is the case if one of them may have an
/// open that is dirty or not yet replicated. All other durable opens survive a kill: see
/// [`Capture::process_ended`](crate::opens::capture::Capture::process_ended).
async fn kill_may_lose_opens(incarnation: &Incarnation, clients: &[u32]) -> bool {
    let opens = &incarnation.opens;
    if clients.iter().any(|process| opens.has_dirty_opens(*process)) {
        return true;
    }
    // In a `relaxed` share, a process may have granted opens that it has not reported yet. Look for them in
    // Samba's records, which can be read even while the process is blocked in a sync.
    let mut relaxed = incarnation.gate.tree_connects().relaxed_processes();
    relaxed.retain(|process| clients.contains(process));
    if relaxed.is_empty() {
        return false;
    }
    let read =
        with_databases(&opens.smbd, &opens.replica, &opens.key_filter, LocalDatabases::connected_opens);
    // If the records cannot be read, assume that they contain an unreported open.
    let Ok(Some(Ok(mut records))) = timeout(RECORDS_TIMEOUT, read).await else { return true };
    records.retain(|record| u32::try_from(record.server_id.pid).is_ok_and(|pid| relaxed.contains(&pid)));
    opens.replica.read(|state| {
        let mut replicated = records.iter().map(|record| state.open(record.open_persistent_id));
        replicated.any(|open| open.is_none_or(|open| open.description.is_dirty()))
    })
}
