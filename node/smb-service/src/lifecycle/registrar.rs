//! Manages the incarnations of this node's SMB service. The registrar registers each incarnation, reattaches
//! it after a restart of the sidecar, ends it, and declares it down.
//!
//! One start of `smbd` is an *instance*, with a random name that `smbd` chooses. When the cluster registers
//! the instance, it becomes an *incarnation*. An incarnation ends in one of two ways. If its last process
//! exits, this sidecar commits `NodeDown` within milliseconds. If the cluster declares it down first, this
//! sidecar kills its processes.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cluster::proposer::Proposer;
use cluster::service_lease::LeaseInstant;
use futures::{StreamExt, stream};
use health::{Check, Topic};
use parking_lot::Mutex as SyncMutex;
use proto::pb::ops::v1::Finding;
use shim_protocol::NodeSlot;
use statedb::{Instance, NodeId, NodeState, Owner};
use support::error_chain::chain;
use support::mounts::MountTable;
use support::{os, tasks};
use tokio::sync::{Mutex, watch};
use tracing::{debug, error, info, warn};

use super::incarnation::Incarnation;
use crate::context::Context;
use crate::installation::{Records, SmbdSetup, VERSION_ADVICE};
use crate::key_filter::KeyFilter;
use crate::lifecycle::missed_examinations::LastService;
use crate::opens::capture::Capture;
use crate::opens::capture::degrade::forget_unprotected;
use crate::opens::coordination::Coordination;
use crate::opens::coordination_for;
use crate::opens::local_opens::LocalOpens;
use crate::opens::orphans::crashed_processes::CrashedProcesses;
use crate::opens::orphans::deletions::Deletions;
use crate::opens::orphans::progress::Reconciled;
use crate::opens::orphans::reconciler::{FoundOpens, Reconciler};
use crate::opens::tree_connects::gate::Gate;
use crate::opens::tree_connects::{Journal, TreeConnects};
use crate::process::admission;
use crate::process::connection::Hello;
use crate::process::processes::Processes;
use crate::process::unconnected_processes::UnconnectedProcesses;

/// The maximum number of ended instances to remember; each restart of `smbd` adds one. They are remembered so
/// that a leftover process cannot register its instance again.
const ENDED_INSTANCES_MAX: usize = 1024;

/// After the main process has exited, its children exit one after the other and close the files of their
/// clients. If no child exits for this long, the remaining children count as hung and are killed. The timeout
/// is short, because no node can serve their clients until they are gone.
const NEXT_CHILD_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the processes of a running service may take to connect after a restart of this sidecar. They
/// retry about twice a second, each time they read the shared page.
const REREGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// While `smbd` is being registered, the sidecar repeatedly tells it to keep new clients waiting instead of
/// resetting their connections. This is the interval between those instructions.
const HOLD_RENEW_INTERVAL: Duration = Duration::from_millis(50);

/// Each time that the sidecar tells `smbd` to keep new clients waiting, the instruction is valid for at least
/// this long. This is longer than a Raft election takes.
const HOLD_MIN: Duration = Duration::from_secs(1);

/// How many opens may wait for the lock of their file while a restarted sidecar learns their processes. A
/// busy file may have thousands of opens, and new tree connects wait until all are learnt.
const LEARN_CONCURRENCY: usize = 1024;

/// Whether an `smbd` is registered with this run of the sidecar.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    /// No `smbd` is registered. After a restart of the sidecar, a running one may not have connected yet.
    Unregistered,
    /// The previous incarnation is being ended, or the registration waits for a quorum.
    Registering,
    /// The most recently registered incarnation, which may have ended since.
    Registered(Arc<Incarnation>),
}

/// Registers and ends incarnations, and owns the state that outlives them.
#[derive(Debug)]
pub(crate) struct Registrar {
    pub(crate) context: Context,
    pub(crate) smbd: Arc<SmbdSetup>,
    pub(crate) key_filter: Arc<KeyFilter>,
    pub(crate) crashed_processes: Arc<CrashedProcesses>,
    pub(crate) coordination: Arc<dyn Coordination>,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) last_service: LastService,
    /// Whether the sidecar itself has found the mark of a later generation on a share.
    pub(crate) has_seen_later_generation: AtomicBool,
    reconciled: Reconciled,
    found: watch::Receiver<Option<FoundOpens>>,
    phase: watch::Sender<Phase>,
    /// Held during a registration, so that two processes of one instance do not register it twice.
    registration: Mutex<()>,
    /// The proposer of the newest incarnation.
    proposer: watch::Sender<Option<Arc<Proposer>>>,
    /// The instances that have ended, oldest first.
    ended: SyncMutex<VecDeque<Instance>>,
}

impl Registrar {
    /// Creates a registrar that has no incarnation yet. Also returns the reconciler, which the caller must
    /// run. The reconciler is already subscribed to state changes.
    pub(crate) fn new(
        context: Context,
        smbd: Arc<SmbdSetup>,
        key_filter: Arc<KeyFilter>,
        mounts: MountTable,
    ) -> (Self, Reconciler) {
        let crashed_processes = Arc::default();
        let proposer = watch::Sender::default();
        let reconciler = Reconciler::new(
            context.clone(),
            Arc::clone(&smbd),
            Arc::clone(&key_filter),
            Arc::clone(&crashed_processes),
            proposer.subscribe(),
        );
        let reconciled = reconciler.reconciled.clone();
        if let Some(clusterd) = &context.clusterd {
            clusterd.show_deaths_in(Arc::clone(&key_filter));
        }
        let location = smbd.topology.location();
        let registrar = Self {
            coordination: coordination_for(&location, &context, Arc::clone(&key_filter), reconciled.clone()),
            context,
            smbd,
            key_filter,
            crashed_processes,
            mounts: Arc::new(mounts),
            last_service: LastService::default(),
            has_seen_later_generation: AtomicBool::default(),
            reconciled,
            found: reconciler.found(),
            phase: watch::Sender::new(Phase::Unregistered),
            registration: Mutex::default(),
            proposer,
            ended: SyncMutex::default(),
        };
        (registrar, reconciler)
    }

    /// Subscribes to the phase.
    pub(crate) fn phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// The running incarnation. `None` if there is none, or while `smbd` is being registered.
    pub(crate) fn running(&self) -> Option<Arc<Incarnation>> {
        match &*self.phase.borrow() {
            Phase::Registered(current) if !current.ended().is_cancelled() => Some(Arc::clone(current)),
            _ => None,
        }
    }

    /// Whether the `smbd` with this main process is registered, or may be about to be.
    pub(crate) fn may_know(&self, main_process: u32) -> bool {
        match &*self.phase.borrow() {
            Phase::Unregistered => false,
            Phase::Registering => true,
            Phase::Registered(current) => current.processes.main_process == main_process,
        }
    }

    /// Resolves when all processes of `incarnation` have exited. While an `smbd` is being registered, the
    /// future stays pending.
    pub(crate) async fn until_ended(&self, incarnation: statedb::Incarnation) {
        let replica = &self.context.replica;
        let mut phases = self.phase();
        let owner = Owner { node: replica.id(), incarnation };
        loop {
            let phase = phases.borrow_and_update().clone();
            let has_ended = async {
                match phase {
                    Phase::Unregistered => replica.changed(&true, |state| state.is_up(owner)).await,
                    Phase::Registering => std::future::pending().await,
                    Phase::Registered(current) if current.owner() == owner => {
                        current.ended().cancelled().await;
                        current.processes.all_ended().await;
                    }
                    // A newer incarnation is registered, which happens only after the awaited one has ended.
                    Phase::Registered(_) => {}
                }
            };
            tokio::select! {
                biased;
                _ = phases.changed() => {}
                () = has_ended => return,
            }
        }
    }

    /// A restarted sidecar keeps renewing the service lease of the running `smbd`. This task ends that lease
    /// if `smbd` does not register again within `REREGISTER_TIMEOUT`.
    pub(crate) async fn end_unclaimed_lease(self: Arc<Self>) {
        let Some(kept) = *self.context.lease.owner().borrow() else { return };
        tokio::time::sleep(REREGISTER_TIMEOUT).await;
        // Take the lock to let any registration in progress finish. Registering can be slow if smbd has many
        // opens.
        let _registration = self.registration.lock().await;
        if matches!(*self.phase.borrow(), Phase::Unregistered) {
            warn!(incarnation = %kept.incarnation, "smbd is running but has not registered again; ending its lease");
            self.context.lease.end(kept);
        }
    }

    /// Ends the incarnation `owner`. It is declared down later, as soon as its processes have exited or its
    /// service lease has expired.
    pub(crate) fn end_incarnation(&self, owner: Owner) {
        self.context.lease.end(owner);
        if let Some(proposer) = self.proposer.borrow().as_ref().filter(|proposer| proposer.owner() == owner) {
            proposer.ended().cancel();
        }
    }

    /// Adds a process to its incarnation, and first registers the incarnation if it is new. Returns `None` if
    /// the process must exit. An error tells the operator why the process was refused.
    pub(crate) async fn join(
        self: &Arc<Self>,
        hello: &Hello,
        pid: u32,
    ) -> Result<Option<Arc<Incarnation>>, String> {
        if hello.pid != pid {
            // Across PID namespaces, the ids in Samba's records would not refer to the right processes.
            return Err(format!(
                "smbd runs in a different PID namespace from holdfast (its process {} is {pid} here), \
                 so its processes cannot be watched: run both in one container, or both outside",
                hello.pid
            ));
        }
        let not_descended = || match self.smbd.host.is_ending(pid) {
            // The ancestry check failed only because the process is exiting, as short-lived helpers do. This
            // is not an error.
            true => Ok(None),
            // Refuse a process that does not descend from the main process named in its hello. Otherwise it
            // could name any process on the machine, and have the sidecar kill it.
            false => Err(format!(
                "process {pid} claims that {} is the main process of smbd, but does not descend from it",
                hello.main_process
            )),
        };
        let incarnation = {
            let _registration = self.registration.lock().await;
            match self.running().filter(|running| running.instance.0 == hello.instance) {
                Some(incarnation) => incarnation,
                None if !self.smbd.host.descends_from(pid, hello.main_process) => return not_descended(),
                None => {
                    let register = async {
                        self.check_clustering(hello).await?;
                        self.check_open_databases(hello);
                        Ok::<_, String>(self.replace_current(hello).await)
                    };
                    let registered = tokio::select! {
                        biased;
                        registered = register => registered?,
                        never = self.hold_clients() => match never {},
                    };
                    let Some(incarnation) = registered else { return Ok(None) };
                    incarnation
                }
            }
        };
        match self.watch_process(&incarnation, pid) {
            Ok(()) => Ok(Some(incarnation)),
            Err(error) => {
                debug!(pid, %error, "cannot watch a process");
                not_descended()
            }
        }
    }

    /// Refuses a newly started `smbd` if its topology differs from the topology that this sidecar started
    /// with, or from the topology of another running node.
    async fn check_clustering(&self, hello: &Hello) -> Result<(), String> {
        let replica = &self.context.replica;
        let SmbdSetup { shares, topology, .. } = &*self.smbd;
        let registered = replica.read(|state| state.node(replica.id()).map(|node| node.instance));
        if registered == Some(Instance(hello.instance)) {
            return Ok(());
        }
        let other = replica.read(|state| {
            let mut others =
                state.nodes().filter(|(id, node)| *id != replica.id() && node.state == NodeState::Up);
            others.find(|(_, node)| node.arbiter != topology.arbiter()).map(|(id, _)| id)
        });
        if let Some(node) = other {
            return Err(mixed_clustering(node));
        }
        let instance = Instance(hello.instance);
        if !self.has_ended(instance) {
            topology.refresh_options(shares).await;
        }
        if topology.is_contradicted_by(shares) {
            // This smbd keeps the databases that it has opened, so it must exit even if smb.conf is
            // corrected.
            self.remember_ended(instance);
            return Err(String::from(
                "the clustering in smb.conf has changed since holdfast was started: stop Samba, and restart holdfast",
            ));
        }
        Ok(())
    }

    /// Ends an `smbd` that has opened the databases of a different topology, even if an earlier sidecar
    /// registered it. Checking `smb.conf` is not enough, because the file may have changed since `smbd`
    /// started.
    fn check_open_databases(&self, hello: &Hello) {
        let topology = &self.smbd.topology;
        if let Some(database) = admission::wrongly_clustered_database(hello.main_process, topology) {
            self.context.observations.note_smbd_problem(&format!(
                "smbd was ended, because it was started with other clustering options and had {} open: \
                 restart Samba",
                database.display()
            ));
            self.remember_ended(Instance(hello.instance));
        }
    }

    /// Tells `smbd` to keep its clients waiting until it gets its first service lease. The instruction is
    /// renewed only while this node has a quorum. Without the instruction, `smbd` would reset the clients'
    /// connections, and Windows gives up after three resets.
    async fn hold_clients(&self) -> Infallible {
        let replica = &self.context.replica;
        loop {
            if replica.has_quorum() {
                let hold = replica.timeouts().now().node_down_after().max(HOLD_MIN);
                self.key_filter.page().expect_lease_until((LeaseInstant::now() + hold).as_ns());
            }
            tokio::time::sleep(HOLD_RENEW_INTERVAL).await;
        }
    }

    /// The tree connects that an earlier run of this sidecar has let in. `None` if they cannot be read.
    async fn earlier_tree_connects(&self, main_process: u32) -> Option<TreeConnects> {
        let replica = &self.context.replica;
        let smbd = Arc::clone(&self.smbd);
        let served = replica.read(|state| {
            let served = state.shares().filter(|(_, serving)| serving.node == replica.id());
            served.map(|(share, _)| share.clone()).collect()
        });
        let read = os::run_blocking(move || TreeConnects::read(&smbd, main_process, &served)).await;
        read.inspect_err(
            |error| error!(error = %chain(&**error), "refusing smbd: cannot read its tree connects"),
        )
        .ok()
    }

    /// Switches to the record layout of the Samba version in `hello`. Call this only after the sidecar has
    /// stopped serving all processes of earlier `smbd` instances.
    fn follow_version(&self, hello: &Hello) {
        let release = samba::version::running(&hello.samba_version, &hello.differences);
        let problem = |error| {
            let text = format!("it protects no handle, and serves only while no other node does: {error}");
            Topic::RunningSamba.finding(format!("{text}; {VERSION_ADVICE}"))
        };
        self.context.observations.set(Check::RunningSamba, release.as_ref().err().map(problem));
        let layout = release.ok().map(|release| release.layout);
        if self.smbd.set_records(layout.map_or(Records::Unknown, Records::Known))
            && let Some(layout) = layout
        {
            info!(version = hello.samba_version, %layout, "this version of smbd is supported");
            self.key_filter.set_layout(layout);
            if let Some(slot) = self.context.replica.slot().and_then(NodeSlot::new) {
                self.smbd.topology.keep_ids_unique(&self.key_filter, slot, layout);
            }
        }
    }

    /// Registers the instance in `hello` in place of the current instance. Returns `None` if the new instance
    /// must exit. If the new instance is already known to have ended, the current instance keeps running.
    async fn replace_current(self: &Arc<Self>, hello: &Hello) -> Option<Arc<Incarnation>> {
        let instance = Instance(hello.instance);
        if self.has_ended(instance) {
            return None;
        }
        let known = self
            .context
            .replica
            .read(|state| state.node(self.context.replica.id()).map(|node| (node.instance, node.state)));
        let reattaches = known == Some((instance, NodeState::Up));
        let was_up = known.is_some_and(|(_, state)| state == NodeState::Up);
        let before = self.phase.send_replace(Phase::Registering);
        self.end_predecessor(before, was_up && !reattaches).await;
        self.follow_version(hello);
        if !reattaches {
            if let Some(journal) = Journal::of(&self.smbd) {
                journal.clear();
            }
            Journal::of_relaxed(&self.smbd).clear();
            Journal::of_unprotected(&self.smbd).clear();
        }
        let tree_connects = match reattaches {
            true => self.earlier_tree_connects(hello.main_process).await,
            false => Some(TreeConnects::default()),
        };
        let current = match tree_connects {
            Some(tree_connects) => self.register(hello, tree_connects, reattaches).await,
            None => None,
        };
        self.phase.send_replace(current.clone().map_or(Phase::Unregistered, Phase::Registered));
        if current.is_some() {
            self.context.observations.retract(Check::Smbd, |_| true);
        }
        current
    }

    /// Ensures that no process of the previous `smbd` can still serve clients. `is_other_up` says whether the
    /// cluster still considers another instance on this node to be up.
    async fn end_predecessor(&self, before: Phase, is_other_up: bool) {
        // This is an upper bound on the time for which the previous smbd's service lease can remain valid.
        let lease_timeout = self.context.replica.timeouts().now().node_down_after();
        match before {
            Phase::Registered(before) => {
                if self.smbd.host.is_ending(before.processes.main_process) {
                    let write_back = self.smbd.shares.write_back_timeout();
                    let _ = tokio::time::timeout(write_back, before.processes.all_ended()).await;
                }
                self.mark_ended(&before);
                before.end_processes(lease_timeout).await;
            }
            // Processes that an earlier run of this sidecar accepted may still be running. They are killed
            // within one lease after its revocation.
            _ if is_other_up => {
                self.context.lease.unbind();
                tokio::time::sleep(lease_timeout).await;
            }
            _ => {}
        }
    }

    /// Registers an instance with the cluster, waits for its first service lease, and starts its tasks.
    async fn register(
        self: &Arc<Self>,
        hello: &Hello,
        tree_connects: TreeConnects,
        reattaches: bool,
    ) -> Option<Arc<Incarnation>> {
        let instance = Instance(hello.instance);
        let main_process = hello.main_process;
        self.context.observations.set(Check::Library, without_hooks(&hello.unbound_hooks));
        if !reattaches {
            let config = self.smbd.shares.config();
            self.last_service.report_gap(&self.context.replica, &self.mounts, &config.shares).await;
        }
        let Some(proposer) = self.context.replica.register(instance, self.smbd.topology.arbiter()).await
        else {
            self.remember_ended(instance);
            return None;
        };
        let owner = proposer.owner();
        if let Some(why) = self.why_refused(owner) {
            warn!("refusing smbd: {why}");
            self.remember_ended(instance);
            self.context.lease.end(owner);
            proposer.ended().cancel();
            // A new incarnation has never had a lease, so it can be declared down at once.
            if !reattaches {
                self.context.replica.declare_down(owner).await;
            }
            return None;
        }
        let incarnation = Arc::new(self.new_incarnation(hello, &proposer, tree_connects).await);
        // Clear the list of crashed processes only if the incarnation is new. If this sidecar has restarted
        // and is reattaching an existing incarnation, keep the list, because the reconciler has already
        // rebuilt it from Samba's records.
        if *self.context.lease.owner().borrow() != Some(owner) {
            self.crashed_processes.clear();
        }
        self.coordination.begin(main_process, Arc::clone(&incarnation.opens));
        let has_clients = !incarnation.gate.processes().is_empty();
        let forget = forget_unprotected(Arc::clone(&incarnation.opens), main_process, has_clients);
        tasks::spawn("forget-unprotected", forget);
        tasks::spawn("forget-closed", Arc::clone(&incarnation.opens).forget_closed());
        self.proposer.send_replace(Some(proposer));
        self.context.lease.begin(owner);
        let mut until = self.context.lease.until();
        tokio::select! {
            until = until.wait_for(Option::is_some) => drop(until.ok()?),
            () = incarnation.ended().cancelled() => return None,
        }
        self.context.lease.bind(owner, instance, main_process);
        // Watch the main process from now on. It may send no request for hours, but it accepts clients for as
        // long as it lives.
        if let Err(error) = self.watch_process(&incarnation, main_process) {
            warn!(main_process, %error, "the main process of smbd has already exited");
        }
        tasks::spawn("learn-processes", Arc::clone(self).learn_processes(Arc::clone(&incarnation)));
        tasks::spawn("incarnation", Arc::clone(self).watch_until_end(Arc::clone(&incarnation)));
        Some(incarnation)
    }

    /// Returns the reason to refuse an `smbd` that has just registered, if there is one.
    ///
    /// The checks run after the registration, which avoids two races. First, once the incarnation is
    /// registered, this node's `clusterd` cannot be removed from the membership until the incarnation is
    /// down. Second, if two nodes register with different topologies, the log shows which of them was first.
    fn why_refused(&self, owner: Owner) -> Option<String> {
        if self.context.clusterd.as_ref().is_some_and(|clusterd| !clusterd.is_member()) {
            return Some("the clusterd of this node has not joined the others; see `holdfast status`".into());
        }
        self.context.replica.read(|state| {
            let own = state.node(owner.node)?;
            let mut earlier = state
                .nodes()
                .filter(|(_, node)| node.state == NodeState::Up && node.registered_at < own.registered_at);
            earlier.find(|(_, node)| node.arbiter != own.arbiter).map(|(id, _)| mixed_clustering(id))
        })
    }

    async fn new_incarnation(
        &self,
        hello: &Hello,
        proposer: &Arc<Proposer>,
        tree_connects: TreeConnects,
    ) -> Incarnation {
        let proposer = Arc::clone(proposer);
        let replica = self.context.replica.clone();
        let mut own = replica.opens_of(proposer.owner()).await;
        let listed = own.extract_if(.., |open| open.description.is_only_listed());
        let listed = listed.map(|open| open.description.durable_file_id).collect();
        info!(incarnation = %proposer.owner().incarnation, opens = own.len(), "smbd is registered");
        // Build the index on a blocking thread: after a restart of this sidecar there may be hundreds of
        // thousands of opens, and other tasks need this thread.
        let smbd = Arc::clone(&self.smbd);
        let key_filter = Arc::clone(&self.key_filter);
        let unprotected_opens = Arc::clone(&self.context.unprotected_opens);
        let opens = Arc::new(
            os::run_blocking(move || {
                LocalOpens::new(proposer, replica, smbd, key_filter, unprotected_opens, own)
            })
            .await,
        );
        let persistent = crate::opens::persistent::start(Arc::clone(&opens), hello.main_process, listed);
        let reconciled = self.reconciled.clone();
        let mounts = Arc::clone(&self.mounts);
        let policy = self.coordination.gate_policy();
        let gate =
            Arc::new(Gate::new(Arc::clone(&opens), reconciled, &self.context, mounts, tree_connects, policy));
        let new_names = super::incarnation::creates::follow_new_names(Arc::clone(&opens));
        tasks::spawn("new-names", opens.proposer.ended().clone().run_until_cancelled_owned(new_names));
        let linux_clients = super::incarnation::reservations::LinuxClients::default();
        let reservations = linux_clients.clone().end_reservations(opens.replica.clone());
        tasks::spawn("reservations", opens.proposer.ended().clone().run_until_cancelled_owned(reservations));
        Incarnation {
            linux_clients,
            stuck_processes: Default::default(),
            instance: Instance(hello.instance),
            processes: Arc::new(Processes::on(self.smbd.host, hello.main_process)),
            unconnected: UnconnectedProcesses::default(),
            capture: Capture::new(
                Arc::clone(&opens),
                Arc::clone(&gate),
                Arc::clone(&self.coordination),
                Arc::clone(&self.crashed_processes),
                persistent,
                hello.unbound_hooks.is_empty(),
            ),
            deletions: Deletions::start(Arc::clone(&opens)),
            gate,
            opens,
            reconciled: self.reconciled.clone(),
            coordination: Arc::clone(&self.coordination),
            context: self.context.clone(),
            is_known: watch::Sender::new(false),
        }
    }

    /// Reads from Samba's records which process holds each open, and starts watching these processes. This
    /// matters only after a restart of the sidecar, because a new `smbd` has no opens.
    async fn learn_processes(self: Arc<Self>, incarnation: Arc<Incarnation>) {
        let mut found = self.found.clone();
        let of_this = |found: &Option<FoundOpens>| {
            found.as_ref().is_some_and(|found| found.incarnation == incarnation.owner())
        };
        let found = tokio::select! {
            found = found.wait_for(of_this) => found.ok().and_then(|found| found.clone()),
            () = incarnation.ended().cancelled() => return,
        };
        let (found, mut missing) = found.map(|found| (found.opens, found.missing)).unwrap_or_default();
        // The code below closes the opens in `missing`, which have no record in Samba's databases. Skip that
        // if this smbd has exited. In that case, the records may be missing only because a new smbd has
        // emptied the databases.
        if self.smbd.host.is_ending(incarnation.processes.main_process) {
            missing.clear();
        }
        incarnation.capture.report_missed_grants(&found).await;
        incarnation.opens.return_earlier_claims(&found).await;
        let capture = &incarnation.capture;
        let learnt = stream::iter(found).map(|record| async move {
            // There may be hundreds of thousands of opens, and other tasks need this thread.
            tokio::task::coop::consume_budget().await;
            capture.learn_process(&record).await
        });
        let learnt = learnt.buffer_unordered(LEARN_CONCURRENCY).filter_map(std::future::ready);
        let mut processes: BTreeSet<_> = learnt.collect().await;
        for open in missing {
            if let Err(error) = incarnation.capture.record_is_missing(open).await {
                debug!(durable_file_id = %open, %error, "cannot close an open whose record is missing");
            }
        }
        processes.extend(incarnation.gate.processes());
        for process in processes {
            incarnation.unconnected.expect(process);
            match self.watch_process(&incarnation, process) {
                Ok(()) => {}
                // The process exited while no sidecar was running, so clean up after it now.
                Err(_) => incarnation.process_has_ended(process).await,
            }
        }
        incarnation.is_known.send_replace(true);
        // Release the shares whose last client left while no sidecar was running. On a drained node, leave
        // that to the drain, which has to run its hooks first.
        if !incarnation.gate.is_drained() && incarnation.gate.release_unused().await.is_err() {
            debug!("the incarnation ended before it released its unused shares");
        }
    }

    /// Waits for the end of an incarnation. Then ends its lease and its processes, and declares it down.
    async fn watch_until_end(self: Arc<Self>, incarnation: Arc<Incarnation>) {
        let owner = incarnation.owner();
        let children_hang = async {
            incarnation.processes.without(incarnation.processes.main_process).await;
            let timeout = NEXT_CHILD_EXIT_TIMEOUT.max(self.smbd.shares.write_back_timeout());
            incarnation.processes.children_hang(timeout).await;
        };
        tokio::select! {
            () = incarnation.processes.all_ended_after_first() => {
                let why = self.why_ended();
                warn!(incarnation = %owner.incarnation, "{why}; declaring this node down");
                self.mark_ended(&incarnation);
                // No process is left that could serve clients, so there is no lease to wait for.
                self.context.replica.declare_down(owner).await;
            }
            () = children_hang => {
                let left = incarnation.processes.ids();
                warn!(incarnation = %owner.incarnation, ?left, "the main process of smbd has exited, but these children have not; killing them");
                self.mark_ended(&incarnation);
                incarnation.end_processes(self.context.replica.timeouts().now().node_down_after()).await;
                self.context.replica.declare_down(owner).await;
            }
            () = incarnation.ended().cancelled() => {
                self.mark_ended(&incarnation);
                incarnation.processes.kill_all();
                // Declare this node down as soon as the killed processes have exited, so that clients do not
                // have to wait for the leader to detect the failure.
                let within = self.context.replica.timeouts().now().node_down_after();
                if self.context.replica.read(|state| state.is_up(owner))
                    && *incarnation.is_known.borrow()
                    && tokio::time::timeout(within, incarnation.processes.all_ended()).await.is_ok()
                {
                    self.context.replica.declare_down(owner).await;
                }
            }
        }
    }

    /// Returns the log message that says whether `smbd` exited by itself or was ended by the self-fence.
    fn why_ended(&self) -> String {
        let until = *self.context.lease.until().borrow();
        match until.filter(|until| until.left().is_zero()) {
            // The lease began when a quorum was last reachable, so the time without a quorum is the lease's
            // duration plus the time since it expired.
            Some(until) => {
                let silence = self.context.replica.timeouts().now().self_fence_after() + until.elapsed();
                format!("smbd was ended by its self-fence: no quorum for {} ms", silence.as_millis())
            }
            None => "the last smbd process has exited".to_owned(),
        }
    }

    fn mark_ended(&self, incarnation: &Incarnation) {
        incarnation.ended().cancel();
        // Clear the finding about the running Samba version. With no `smbd` running, only the installed
        // version decides whether this node could take over handles.
        if matches!(&*self.phase.borrow(), Phase::Registered(current) if current.owner() == incarnation.owner())
        {
            self.context.observations.set(Check::RunningSamba, None);
        }
        self.remember_ended(incarnation.instance);
        self.context.lease.end(incarnation.owner());
    }

    fn watch_process(self: &Arc<Self>, incarnation: &Arc<Incarnation>, pid: u32) -> io::Result<()> {
        let Some(ended) = incarnation.processes.watch(pid)? else { return Ok(()) };
        let incarnation = Arc::clone(incarnation);
        tasks::spawn("smbd-process", async move {
            ended.await;
            incarnation.process_has_ended(pid).await;
        });
        Ok(())
    }

    fn has_ended(&self, instance: Instance) -> bool {
        self.ended.lock().contains(&instance)
    }

    fn remember_ended(&self, instance: Instance) {
        let mut ended = self.ended.lock();
        ended.retain(|known| *known != instance);
        if ended.len() >= ENDED_INSTANCES_MAX {
            ended.pop_front();
        }
        ended.push_back(instance);
    }
}

/// Returns the error message for when this `smbd` and the `smbd` on `node` have different topologies.
fn mixed_clustering(node: NodeId) -> String {
    format!(
        "of this smbd and that of node {node}, one shares its opens with the cluster and one does not: give all \
         file servers the same \"clustering\" and \"ctdb:\" options, and stop Samba on all of them for a change"
    )
}

/// Returns the finding for an `smbd` that bypasses the shim functions listed in `unbound`, or `None` if the
/// list is empty.
fn without_hooks(unbound: &str) -> Option<Finding> {
    let text = format!(
        "smbd does not call {unbound} of libholdfast_tdb.so, so it grants no durable handles: put that library first in LD_PRELOAD, and run `holdfast doctor`"
    );
    (!unbound.is_empty()).then(|| Topic::Library.finding(text))
}
