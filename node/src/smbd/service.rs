//! The SMB service of this node and its incarnations: registered, reattached, fenced, declared down.
//!
//! One start of `smbd` is an *instance*, which names itself. When the cluster registers it, it becomes an
//! *incarnation*. An incarnation ends in one of two ways. Its last process has exited, and this sidecar
//! commits `NodeDown` within milliseconds. Or the cluster has declared it down, and this sidecar ends its
//! processes.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex as SyncMutex};
use std::time::{Duration, Instant, SystemTime};

use frame::{NodeSlot, PageWriter, Reply, TdbError};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use samba::databases::{LocalDatabases, NonDurableOpen};
use statedb::{Instance, NodeId, NodeState, Owner, State};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::admission::{self, Refusal};
use super::capture::Capture;
use super::connection::{ConnectionError, Hello, SmbdConnection};
use super::ctdb::open_lookup::OpenLookup;
use super::incarnation::Incarnation;
use super::installation::{SmbServiceError, SmbdSetup};
use super::key_filter::KeyFilter;
use super::local_opens::LocalOpens;
use super::orphans::crashed_processes::CrashedProcesses;
use super::orphans::databases::with_databases;
use super::orphans::deletions::Deletions;
use super::orphans::progress::Reconciled;
use super::orphans::reconciler::{FoundOpens, Reconciler};
use super::problems::Problems;
use super::processes::{Processes, is_ending};
use super::tree_connects::TreeConnects;
use super::tree_connects::gate::Gate;
use super::unconnected_processes::UnconnectedProcesses;
use super::{ctdb, drain, storage, unprotected};
use crate::cluster::proposer::Proposer;
use crate::cluster::registration::Registered;
use crate::cluster::replica::Replica;
use crate::cluster::service_lease::ServiceLease;
use crate::history::History;
use crate::smbd::config::SambaConfig;
use crate::smbd::hooks::Hooks;
use crate::steering::public_addresses::OwnAddresses;
use crate::support::error_chain::chain;
use crate::support::metrics::gauge;
use crate::support::os;
use crate::support::tasks;

/// Pause after a connection could not be accepted.
const ACCEPT_RETRY_AFTER: Duration = Duration::from_millis(100);

/// How many ended instances are remembered. A process that outlives its instance must not register it again.
/// Each entry takes a restart of `smbd`.
const ENDED_INSTANCES_MAX: usize = 1024;

/// After the main process has exited, its children exit one after the other and close the files of their
/// clients. If none exits for this long, the remaining ones hang and are killed. This is short because no
/// client is served until then, neither here nor by another node.
const NEXT_CHILD_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the processes of a running service may take to connect after a restart of this sidecar. They try
/// it several times a second, each time they read the shared page.
const REREGISTER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a shutdown waits for commits. Without a quorum there are none.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a CREATE may take until its open is durable, on a busy node. A longer one only causes a warning.
const CREATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Backlog of the listening socket.
const BACKLOG: u32 = 1024;

/// Accepted connections that have not been answered with a welcome. Each costs a file descriptor, and
/// processes that send nothing must not use up those of the log and the peers.
const PENDING_HELLO_MAX: usize = 256;

/// The directory, inside the private directory, that records the tree connects of each process.
const TREE_CONNECTS_DIR: &str = "tree-connects";

/// What the SMB service gets from the rest of the sidecar.
#[derive(Clone, Debug)]
pub struct Context {
    /// The replicated state.
    pub replica: Replica,
    /// How long `smbd` may serve.
    pub lease: Arc<ServiceLease>,
    /// Gets the reclaim attempts at this node, and its steps in a failover.
    pub history: Arc<History>,
    /// The programs of the administrator.
    pub hooks: Arc<Hooks>,
    /// Gets what keeps `smbd` unprotected.
    pub problems: Arc<Problems>,
    /// Gets how long each request of `smbd` waits, in seconds.
    pub waits: Histogram,
    /// The position of this node among the ids of the cluster, which chooses its range of persistent ids.
    pub slot: u8,
}

impl Context {
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let help = "0 if an smbd runs on this node that Holdfast does not protect";
        registry.register("smbd_protected", help, gauge(!self.problems.are_of_smbd()));
        let help = "Shares in use on this node that are not protected because of their options in smb.conf";
        registry.register("unprotected_shares", help, gauge(self.problems.unprotected_shares()));
        let help = "How long smbd waits for a response of this sidecar. Tree connects and reclaims may be held for seconds";
        registry.register("smbd_wait_seconds", help, self.waits.clone());
    }
}

/// The SMB service of this node.
#[derive(Debug)]
pub struct SmbService {
    replica: Replica,
    lease: Arc<ServiceLease>,
    key_filter: Arc<KeyFilter>,
    reconciled: Reconciled,
    found: watch::Receiver<Option<FoundOpens>>,
    crashed_processes: Arc<CrashedProcesses>,
    /// Only under CTDB.
    open_lookup: Option<Arc<OpenLookup>>,
    node: NodeId,
    smbd: Arc<SmbdSetup>,
    /// The drain for which this node has no clients any more and the hooks have run: its
    /// [`drained_at`](statedb::Node::drained_at). 0 if there is none.
    emptied_for: AtomicU64,
    /// The running incarnation. The lock is held during a registration, so that two processes of one instance
    /// do not register it twice.
    current: Mutex<Option<Arc<Incarnation>>>,
    /// Makes the requests of the newest incarnation.
    proposer: watch::Sender<Option<Arc<Proposer>>>,
    ended: SyncMutex<BTreeSet<Instance>>,
    problems: Arc<Problems>,
    hooks: Arc<Hooks>,
    waits: Histogram,
    run_dir: PathBuf,
    /// See [`SambaConfig::end_unprotected_smbd`].
    end_unprotected_smbd: bool,
    /// Locked as long as this service exists: a second sidecar must not write to the same page.
    _run_dir_lock: File,
}

impl SmbService {
    /// Reads version and configuration of the Samba on this node, and prepares the run directory.
    ///
    /// # Errors
    ///
    /// If this Samba cannot be served. The error says what to change.
    pub async fn prepare(
        samba: &SambaConfig,
        context: Context,
        stop: &CancellationToken,
    ) -> Result<(Arc<Self>, UnixListener), SmbServiceError> {
        let Context { replica, lease, history, hooks, problems, waits, slot } = context;
        // smbd may answer slowly. Other tasks of this thread, such as Raft's, must not wait for it.
        let (of_samba, reported) = (samba.clone(), Arc::clone(&problems));
        let smbd = Arc::new(os::run_blocking(move || SmbdSetup::read(&of_samba, reported, history)).await?);
        let was_open = frame::make_private_dir(&samba.run_dir).map_err(|source| SmbServiceError::RunDir {
            operation: "make a private directory in",
            path: samba.run_dir.clone(),
            source,
        })?;
        if was_open {
            warn!(run_dir = %samba.run_dir.display(), "other users could enter the directory {} in the run directory; its permissions are corrected", frame::PRIVATE_DIR);
        }
        let run_dir_lock = lock_run_dir(&samba.run_dir)?;
        let self_fence_after = replica.timeouts().now().self_fence_after();
        let limits = frame::Limits {
            // Often enough that a thread which gets no processor for most of a lease does not end its
            // process, and seldom enough for a thousand processes. At the end of a shorter lease the shim
            // checks more often.
            fence_tick_ns: u64::try_from(self_fence_after.as_nanos() / 10).unwrap_or(u64::MAX),
            open_global_durable_min_len: samba::allocator::open_global_durable_min_len(smbd.layout),
        };
        let mut page = PageWriter::open(&samba.run_dir.join(frame::PAGE_FILE), limits)?;
        page.set_locking_prelude(samba::records::LOCKING_PRELUDE);
        page.set_lock_len(
            u32::try_from(samba::records::BrlockEntry::encoded_len(smbd.layout)).unwrap_or_default(),
        );
        lease.show_in(page.lease());
        let key_filter = KeyFilter::new(page);
        // Nodes that share their records search one database for free ids.
        if !smbd.topology.shares_records() {
            let slot = NodeSlot::new(slot).expect("a configuration has no more nodes than there are slots");
            key_filter.set_allocator(slot, &samba::allocator::in_use_record(smbd.layout))?;
        }
        let key_filter = Arc::new(key_filter);
        let node = replica.id();
        let crashed_processes = Arc::new(CrashedProcesses::default());
        let proposer = watch::Sender::default();
        let reconciler = Reconciler::new(
            replica.clone(),
            Arc::clone(&key_filter),
            Arc::clone(&lease),
            Arc::clone(&crashed_processes),
            Arc::clone(&smbd),
            proposer.subscribe(),
        );
        // The reconciler is subscribed already, so it learns of every later change.
        let (opens, tracking) = (replica.read(State::copy_opens), Arc::clone(&key_filter));
        os::run_blocking(move || tracking.replace_all(opens.iter().map(|open| &open.description))).await;
        let listener = listen(&samba.run_dir.join(frame::SOCKET_FILE))?;
        let (reconciled, found) = (reconciler.reconciled(), reconciler.found());
        tasks::spawn_lasting("reconciler", reconciler.run(stop.clone()));
        let open_lookup = smbd.topology.shares_records().then(|| {
            Arc::new(OpenLookup::new(replica.clone(), node, Arc::clone(&key_filter), reconciled.clone()))
        });
        let service = Self {
            replica,
            lease,
            key_filter,
            reconciled,
            found,
            crashed_processes,
            open_lookup,
            node,
            smbd,
            emptied_for: AtomicU64::new(0),
            current: Mutex::new(None),
            proposer,
            ended: SyncMutex::default(),
            problems,
            hooks,
            waits,
            run_dir: samba.run_dir.clone(),
            end_unprotected_smbd: samba.end_unprotected_smbd,
            _run_dir_lock: run_dir_lock,
        };
        Ok((Arc::new(service), listener))
    }

    /// Accepts connections of smbd processes until `stop` is cancelled.
    pub async fn run(
        self: Arc<Self>,
        listener: UnixListener,
        addresses: Arc<OwnAddresses>,
        stop: CancellationToken,
    ) {
        tasks::spawn("unclaimed-lease", Arc::clone(&self).end_unclaimed_lease());
        tasks::spawn_lasting(
            "drain",
            drain::run(
                Arc::clone(&self),
                self.replica.clone(),
                Arc::clone(&self.hooks),
                addresses,
                stop.clone(),
            ),
        );
        tasks::spawn_lasting(
            "storage-hooks",
            storage::run(Arc::clone(&self), Arc::clone(&self.hooks), stop.clone()),
        );
        if let (Some(socket), Some(open_lookup)) = (self.smbd.topology.ctdbd_socket(), &self.open_lookup) {
            let service = Arc::clone(&self);
            let on_loss = move |loss| service.end_without_databases(loss);
            ctdb::start(socket, open_lookup, &self.lease, &self.crashed_processes, on_loss, &stop);
        }
        if self.smbd.shares.protect_any() {
            tasks::spawn_lasting("unprotected-smbd", Arc::clone(&self).watch_for_unprotected(stop.clone()));
            tasks::spawn_lasting("watch-smb-conf", Arc::clone(&self.smbd.shares).watch(stop.clone()));
        }
        let pending_hello = Arc::new(Semaphore::new(PENDING_HELLO_MAX));
        let accept = async || {
            let permit = Arc::clone(&pending_hello).acquire_owned().await;
            (listener.accept().await, permit.expect("the semaphore is never closed"))
        };
        loop {
            let (accepted, permit) = tokio::select! {
                accepted = accept() => accepted,
                () = stop.cancelled() => return,
            };
            match accepted {
                Ok((stream, _)) => {
                    let service = Arc::clone(&self);
                    tasks::spawn("smbd-connection", async move {
                        if let Err(error) = service.serve(stream, permit).await {
                            warn!(error = %chain(&error), "closing a connection of smbd");
                        }
                    });
                }
                Err(error) => {
                    // Most likely the file descriptors are used up. Some may be closed during the pause.
                    error!(%error, "cannot accept a connection of smbd");
                    tokio::time::sleep(ACCEPT_RETRY_AFTER).await;
                }
            }
        }
    }

    /// Ends the lease that this sidecar has continued after its restart, if the running service does not
    /// register again.
    async fn end_unclaimed_lease(self: Arc<Self>) {
        let Some(kept) = *self.lease.owner().borrow() else { return };
        tokio::time::sleep(REREGISTER_TIMEOUT).await;
        // Locked while smbd is being registered, which takes longer if it has many opens.
        if self.current.lock().await.is_none() {
            warn!(incarnation = %kept.incarnation, "smbd is running but has not registered again; ending its lease");
            self.lease.end(kept);
        }
    }

    /// Looks for an `smbd` that serves clients without being registered here.
    async fn watch_for_unprotected(self: Arc<Self>, stop: CancellationToken) {
        let watch = unprotected::Watch {
            pid_directory: self.smbd.shares.config().pid_directory.clone(),
            run_dir: self.run_dir.clone(),
            may_end: self.end_unprotected_smbd,
            is_registered: |pid| match self.current.try_lock() {
                Ok(current) => current.as_ref().is_some_and(|incarnation| incarnation.main_process == pid),
                // It is being registered. That can take long: it waits for a quorum.
                Err(_) => true,
            },
        };
        let was_protected = || self.replica.read(|state| state.node(self.node).is_some());
        watch.run(was_protected, &self.problems, stop).await;
    }

    /// The opens of `smbd` that are not durable. `None` if its databases cannot be read. A durable open is
    /// not durable either while its CREATE is in progress. So if one is new, the databases are read again
    /// later.
    pub async fn non_durable_opens(&self) -> Option<Vec<NonDurableOpen>> {
        let before = self.read_non_durable_opens().await?;
        let age =
            |open: &NonDurableOpen| SystemTime::now().duration_since(open.made_at()).unwrap_or_default();
        let newest = before.iter().map(age).min().unwrap_or(CREATE_TIMEOUT);
        if newest >= CREATE_TIMEOUT {
            return Some(before);
        }
        let before: HashSet<_> = before.iter().map(|open| open.made_by).collect();
        tokio::time::sleep(CREATE_TIMEOUT - newest).await;
        let mut opens = self.read_non_durable_opens().await?;
        opens.retain(|open| before.contains(&open.made_by));
        Some(opens)
    }

    async fn read_non_durable_opens(&self) -> Option<Vec<NonDurableOpen>> {
        match with_databases(&self.smbd, &self.replica, &self.key_filter, LocalDatabases::non_durable_opens)
            .await?
        {
            Ok(mut opens) => {
                // With the databases closed: the storage may hang, and orphans have to be placed.
                let without_directories = move || {
                    opens.retain(|open| !open.path.is_dir());
                    opens
                };
                tokio::task::spawn_blocking(without_directories).await.ok()
            }
            Err(error) => {
                warn!(error = %chain(&error), "cannot tell which opens of smbd are not durable");
                None
            }
        }
    }

    /// The protected shares that acknowledge changes before they are on stable storage.
    #[must_use]
    pub fn relaxed_shares(&self) -> Vec<String> {
        self.smbd.shares.relaxed()
    }

    /// Whether this node is one of a CTDB cluster.
    pub(super) fn is_clustered(&self) -> bool {
        self.smbd.topology.shares_records()
    }

    /// The drain for which this node has no clients any more and the hooks have run: its
    /// [`drained_at`](statedb::Node::drained_at). 0 if there is none.
    #[must_use]
    pub fn emptied_for(&self) -> u64 {
        self.emptied_for.load(Ordering::Relaxed)
    }

    pub(super) fn set_emptied_for(&self, drain: Option<u64>) {
        self.emptied_for.store(drain.unwrap_or_default(), Ordering::Relaxed);
    }

    /// The running incarnation. `None` if there is none, or while `smbd` is being registered.
    pub(super) fn running(&self) -> Option<Arc<Incarnation>> {
        let current = self.current.try_lock().ok()?;
        current.clone().filter(|incarnation| !incarnation.ended.is_cancelled())
    }

    /// Whether no process of this incarnation is left. While `smbd` is being registered, that is unknown.
    pub(super) fn has_ended(&self, incarnation: statedb::Incarnation) -> bool {
        let owner = Owner { node: self.node, incarnation };
        match self.current.try_lock().as_deref() {
            Ok(Some(current)) if current.owner == owner => {
                current.ended.is_cancelled() && current.processes.ids().is_empty()
            }
            // The next one is registered after its end.
            Ok(Some(_)) => true,
            // After a restart of this sidecar, it may not have connected yet.
            Ok(None) => !self.replica.read(|state| state.is_up(owner)),
            Err(_) => false,
        }
    }

    /// Answers questions of other nodes about the records of opens. `None` without CTDB.
    #[must_use]
    pub fn open_lookup(&self) -> Option<Arc<OpenLookup>> {
        self.open_lookup.clone()
    }

    /// Waits until the cluster knows of each CLOSE that `smbd` has answered, but not for long. Otherwise the
    /// next sidecar might grant a new open of such a file before it closes the old one.
    pub async fn settle(&self) {
        if let Some(incarnation) = self.running() {
            let _ = tokio::time::timeout(SETTLE_TIMEOUT, incarnation.opens.settled()).await;
        }
    }

    /// Ends an incarnation that the cluster has declared down.
    pub fn fence(&self, owner: Owner) {
        error!(incarnation = %owner.incarnation, "this node was declared down; ending its smbd processes");
        self.end_incarnation(owner);
    }

    /// Ends the running incarnation because its databases in the CTDB cluster are lost.
    fn end_without_databases(&self, loss: ctdb::Loss) {
        let Some(owner) = *self.lease.owner().borrow() else { return };
        let (why, advice) = match loss {
            ctdb::Loss::Hang => (
                "ctdbd hangs, and the other nodes will recover without it",
                "stop ctdbd, then start it and smbd again",
            ),
            ctdb::Loss::Inactive => (
                "ctdbd is stopped or banned",
                "smbd works again after `ctdb continue`, or when the ban is over",
            ),
        };
        error!(incarnation = %owner.incarnation, advice, "{why}; ending the smbd processes of this node, so that clients can reclaim their handles on another node");
        self.end_incarnation(owner);
    }

    /// Ends an incarnation. When its processes have exited, or its lease is over, it is declared down.
    pub(super) fn end_incarnation(&self, owner: Owner) {
        self.lease.end(owner);
        if let Some(proposer) = self.proposer.borrow().as_ref().filter(|proposer| proposer.owner() == owner) {
            proposer.ended().cancel();
        }
    }

    /// Serves one process. `pending_hello` is released when the process has been welcomed.
    async fn serve(
        self: &Arc<Self>,
        stream: UnixStream,
        pending_hello: OwnedSemaphorePermit,
    ) -> Result<(), ConnectionError> {
        let mut connection = SmbdConnection::new(stream)?;
        let (pid, uid) = (connection.pid(), connection.uid());
        // Closed at once and without an answer, to free its place for other connections.
        if !admission::is_trusted(uid) {
            warn!(pid, uid, run_dir = %self.run_dir.display(), "rejecting a connection from a process of another user; the directory {} must not be accessible to other users", frame::PRIVATE_DIR);
            return Ok(());
        }
        let hello = connection.hello().await?;
        let incarnation = match self.join(&hello, pid).await {
            Ok(Some(incarnation)) => incarnation,
            Ok(None) => return connection.reply(&Reply::Fence).await,
            Err(refusal) => {
                self.problems.report(refusal.to_string());
                return connection.reply(&Reply::Refuse { tdb_error: TdbError::Io }).await;
            }
        };
        connection.reply(&Reply::Welcome).await?;
        drop(pending_hello);
        incarnation.unconnected.connected(pid);
        let served = answer_questions(&incarnation, &mut connection, &self.waits).await;
        incarnation.unconnected.closed(pid);
        // The last request may have been decided after the process exited, which leaves an open without a
        // process. If the process is still exiting, its records are still those of a living process; its exit
        // is handled later.
        if !incarnation.processes.has(pid) {
            incarnation.process_has_ended(pid).await;
        }
        served
    }

    /// The incarnation of a process, registered now if it is new. `None` if the process must exit.
    async fn join(self: &Arc<Self>, hello: &Hello, pid: u32) -> Result<Option<Arc<Incarnation>>, Refusal> {
        if hello.protocol != frame::frame::PROTOCOL {
            return Err(Refusal::Protocol { theirs: hello.protocol, ours: frame::frame::PROTOCOL });
        }
        if hello.pid != pid {
            return Err(Refusal::PidNamespace { theirs: hello.pid, ours: pid });
        }
        let not_descended = || match is_ending(pid) {
            // A short-lived helper process that has already exited.
            true => Ok(None),
            false => Err(Refusal::NotDescended { pid, main_process: hello.main_process }),
        };
        let incarnation = {
            let mut current = self.current.lock().await;
            let living = current.clone().filter(|incarnation| {
                incarnation.instance.0 == hello.instance && !incarnation.ended.is_cancelled()
            });
            match living {
                Some(incarnation) => incarnation,
                None if !admission::descends_from(pid, hello.main_process) => return not_descended(),
                None => match self.replace_current(&mut current, hello).await? {
                    Some(incarnation) => incarnation,
                    None => return Ok(None),
                },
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

    /// Registers an instance in place of the current one. `None` if it must exit. An instance that is refused
    /// or must exit leaves the current one unchanged.
    async fn replace_current(
        self: &Arc<Self>,
        current: &mut Option<Arc<Incarnation>>,
        hello: &Hello,
    ) -> Result<Option<Arc<Incarnation>>, Refusal> {
        let instance = Instance(hello.instance);
        if self.ended.lock().expect("no holder of this lock can panic").contains(&instance) {
            return Ok(None);
        }
        self.smbd.check_layout_of(&hello.samba_version)?;
        let known = self.replica.read(|state| state.node(self.node).map(|node| (node.instance, node.state)));
        let reattaches = known == Some((instance, NodeState::Up));
        // No lease that a process may still hold is longer.
        let fenced_within = self.replica.timeouts().now().node_down_after();
        match current.take() {
            Some(before) => {
                self.mark_ended(&before);
                before.end_processes(fenced_within).await;
            }
            // Processes that an earlier run of this sidecar accepted may still be running. They exit when
            // their lease is over.
            None if known.is_some_and(|(_, state)| state == NodeState::Up) && !reattaches => {
                self.lease.unbind();
                tokio::time::sleep(fenced_within).await;
            }
            None => {}
        }
        *current = self.register(instance, hello.main_process).await;
        if current.is_some() {
            self.problems.clear();
        }
        Ok(current.clone())
    }

    async fn register(self: &Arc<Self>, instance: Instance, main_process: u32) -> Option<Arc<Incarnation>> {
        let directory = self.run_dir.join(frame::PRIVATE_DIR).join(TREE_CONNECTS_DIR);
        let tree_connects = match TreeConnects::open(&directory, instance) {
            Ok(tree_connects) => tree_connects,
            Err(error) => {
                error!(run_dir = %self.run_dir.display(), %error, "refusing smbd: cannot record its tree connects in the run directory");
                return None;
            }
        };
        let Some(registered) = self.replica.register(instance, self.smbd.topology.arbiter()).await else {
            self.remember_ended(instance);
            return None;
        };
        let Registered { owner, proposer, ended } = registered;
        let mine = self.replica.opens_of(owner).await;
        info!(incarnation = %owner.incarnation, opens = mine.len(), "smbd is registered");
        // After a restart of this sidecar there may be hundreds of thousands of opens, and other tasks need
        // this thread.
        let opens = {
            let (proposer, replica) = (Arc::clone(&proposer), self.replica.clone());
            let (smbd, key_filter) = (Arc::clone(&self.smbd), Arc::clone(&self.key_filter));
            Arc::new(
                os::run_blocking(move || LocalOpens::new(proposer, replica, smbd, key_filter, mine)).await,
            )
        };
        let gate = Arc::new(Gate::new(
            Arc::clone(&opens),
            self.reconciled.clone(),
            Arc::clone(&self.hooks),
            tree_connects,
        ));
        let incarnation = Arc::new(Incarnation {
            instance,
            owner,
            main_process,
            processes: Arc::new(Processes::new(main_process)),
            unconnected: UnconnectedProcesses::default(),
            capture: Capture::new(Arc::clone(&opens), Arc::clone(&gate), Arc::clone(&self.crashed_processes)),
            deletions: Deletions::start(Arc::clone(&opens)),
            gate,
            opens: Arc::clone(&opens),
            reconciled: self.reconciled.clone(),
            open_lookup: self.open_lookup.clone(),
            is_known: watch::Sender::new(false),
            ended,
        });
        // After a restart of this sidecar, the reconciler has already read the list from the records.
        if *self.lease.owner().borrow() != Some(owner) {
            self.crashed_processes.clear();
        }
        if let Some(open_lookup) = &self.open_lookup {
            open_lookup.begin(main_process, opens);
        }
        tasks::spawn("forget-closed", Arc::clone(&incarnation.opens).forget_closed());
        self.proposer.send_replace(Some(proposer));
        self.lease.begin(owner);
        let mut until = self.lease.until();
        tokio::select! {
            until = until.wait_for(Option::is_some) => drop(until.ok()?),
            () = incarnation.ended.cancelled() => return None,
        }
        self.lease.bind(owner, instance, main_process);
        // The main process may send nothing for hours. As long as it lives, the service can accept clients.
        if let Err(error) = self.watch_process(&incarnation, main_process) {
            warn!(main_process, %error, "the main process of smbd has already exited");
        }
        tasks::spawn("learn-processes", Arc::clone(self).learn_processes(Arc::clone(&incarnation)));
        tasks::spawn("incarnation", Arc::clone(self).watch_until_end(Arc::clone(&incarnation)));
        Some(incarnation)
    }

    /// Learns from the records which process has which open. They contain something new only after a restart
    /// of this sidecar.
    async fn learn_processes(self: Arc<Self>, incarnation: Arc<Incarnation>) {
        let mut found = self.found.clone();
        let of_this = |found: &Option<FoundOpens>| {
            found.as_ref().is_some_and(|found| found.incarnation == incarnation.owner)
        };
        let found = tokio::select! {
            found = found.wait_for(of_this) => found.ok().and_then(|found| found.clone()),
            () = incarnation.ended.cancelled() => return,
        };
        let (found, missing) = found.map(|found| (found.opens, found.missing)).unwrap_or_default();
        let opens = Arc::clone(&incarnation.opens);
        let mut processes = os::run_blocking(move || opens.learn_processes(found)).await;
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
                // It exited while no sidecar was running.
                Err(_) => incarnation.process_has_ended(process).await,
            }
        }
        incarnation.is_known.send_replace(true);
        // While this node is drained, hooks run first, and the shares are released later.
        if !incarnation.gate.is_drained() && incarnation.gate.release_unused().await.is_err() {
            debug!("the incarnation ended before it released its unused shares");
        }
    }

    /// Waits for the end of an incarnation. Then ends its lease and its processes, and declares it down.
    async fn watch_until_end(self: Arc<Self>, incarnation: Arc<Incarnation>) {
        let owner = incarnation.owner;
        tokio::select! {
            () = incarnation.processes.all_ended_after_first() => {
                let why = self.why_ended();
                warn!(incarnation = %owner.incarnation, "{why}; declaring this node down");
                self.mark_ended(&incarnation);
                // No process is left that could serve clients, so there is no lease to wait for.
                self.replica.declare_down(owner).await;
            }
            () = incarnation.processes.children_hang(NEXT_CHILD_EXIT_TIMEOUT) => {
                let left = incarnation.processes.ids();
                warn!(incarnation = %owner.incarnation, ?left, "the main process of smbd has exited, but these children have not; killing them");
                self.mark_ended(&incarnation);
                incarnation.end_processes(self.replica.timeouts().now().node_down_after()).await;
                self.replica.declare_down(owner).await;
            }
            () = incarnation.ended.cancelled() => {
                self.mark_ended(&incarnation);
                incarnation.processes.kill_all();
            }
        }
    }

    /// Why the last process of smbd has ended: it has exited, or its lease was over.
    fn why_ended(&self) -> String {
        let until = *self.lease.until().borrow();
        match until.filter(|until| until.left().is_zero()) {
            // The lease counts from the moment at which a majority was last heard.
            Some(until) => {
                let silence = self.replica.timeouts().now().self_fence_after() + until.elapsed();
                format!("smbd was ended by its fence: no majority was reached for {} ms", silence.as_millis())
            }
            None => "the last smbd process has exited".to_owned(),
        }
    }

    fn mark_ended(&self, incarnation: &Incarnation) {
        incarnation.ended.cancel();
        self.remember_ended(incarnation.instance);
        self.lease.end(incarnation.owner);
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

    fn remember_ended(&self, instance: Instance) {
        let mut ended = self.ended.lock().expect("no holder of this lock can panic");
        if ended.len() >= ENDED_INSTANCES_MAX {
            ended.pop_first();
        }
        ended.insert(instance);
    }
}

/// Answers the questions of a process until it closes its connection.
async fn answer_questions(
    incarnation: &Incarnation,
    connection: &mut SmbdConnection,
    waits: &Histogram,
) -> Result<(), ConnectionError> {
    while let Some(question) = connection.next_question().await? {
        let asked_at = Instant::now();
        let decision = incarnation.decide(question, connection).await?;
        waits.observe(asked_at.elapsed().as_secs_f64());
        connection.answer(decision).await?;
    }
    Ok(())
}

/// Locks the run directory for this process until the file is closed. The file is in the private directory:
/// any user who can read a file can lock it.
fn lock_run_dir(run_dir: &Path) -> Result<File, SmbServiceError> {
    let path = run_dir.join(frame::PRIVATE_DIR).join("lock");
    let failed = |operation, source| SmbServiceError::RunDir { operation, path: path.clone(), source };
    let file = File::create(&path).map_err(|source| failed("make", source))?;
    file.try_lock().map_err(|error| failed("lock (is another sidecar running?)", error.into()))?;
    Ok(file)
}

/// Listens for smbd processes. Removes the socket of an earlier run first.
fn listen(path: &Path) -> Result<UnixListener, SmbServiceError> {
    let failed =
        |operation| move |source| SmbServiceError::RunDir { operation, path: path.to_owned(), source };
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("remove")(error)),
        _ => {}
    }
    let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)
        .map_err(failed("make a socket at"))?;
    let address = socket2::SockAddr::unix(path).map_err(failed("make a socket at"))?;
    socket.bind(&address).map_err(failed("make a socket at"))?;
    socket.listen(i32::try_from(BACKLOG).expect("a small number")).map_err(failed("listen at"))?;
    socket.set_nonblocking(true).map_err(failed("listen at"))?;
    UnixListener::from_std(socket.into()).map_err(failed("listen at"))
}
