//! The SMB service of this node: prepares the run directory, starts the tasks, and accepts the processes of
//! `smbd`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::pb::ops::v1::ShareReport;
use samba::databases::{LocalDatabases, NonDurableOpen, PlaceError};
use shim_protocol::{PageWriter, Reply, Request, TdbError};
use statedb::{Directory, DurableFileId, FileKey, NodeState, Owner, ShareName};
use steering::public_addresses::OwnAddresses;
use support::error_chain::chain;
use support::mounts::MountTable;
use support::{os, tasks};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::checks::{probes, rehearsal, startup};
use crate::config::SambaConfig;
use crate::context::server_addresses::AddressKind;
pub use crate::context::{ClusterResults, Context, ServerAddresses};
use crate::installation::{SmbServiceError, SmbdSetup};
use crate::key_filter::KeyFilter;
use crate::lifecycle::drain::Drainer;
use crate::lifecycle::incarnation::Incarnation;
use crate::lifecycle::moves::{self, Mover};
use crate::lifecycle::registrar::Registrar;
use crate::lifecycle::{departed_addresses, later_generation, server_addresses, storage};
use crate::opens::orphans::databases::with_databases;
use crate::opens::tree_connects::Journal;
use crate::process::connection::{ConnectionError, Hello, SmbdConnection};
use crate::process::processes::{Linux, is_ending};
use crate::process::{admission, strangers, unprotected};

/// The pause after a connection could not be accepted.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The interval at which each `smbd` process resets its self-fence timer when the service lease is close to
/// expiry. A shorter interval would be expensive: each tick wakes a real-time thread in every process, and
/// there may be thousands of processes.
const SELF_FENCE_TICK_NS: u64 = 100_000_000;

/// How long a shutdown waits for pending commits. Without a quorum they would never complete.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a CREATE may take to make its open durable on a busy node. If it takes longer, the only
/// consequence is a false warning about a non-durable open.
const CREATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two counts of the opens that are not durable. It is the time of the last count times
/// [`COUNT_PAUSE_FACTOR`], within these bounds.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
const COUNT_INTERVAL_MAX: Duration = Duration::from_secs(300);
const COUNT_PAUSE_FACTOR: u32 = 400;

/// Backlog of the listening socket.
const BACKLOG: u32 = 1024;

/// The maximum number of `smbd` connections that have not completed the handshake. Without a limit, processes
/// that connect but send nothing could use up the file descriptors that the Raft log and the peer connections
/// need.
const PENDING_HELLO_MAX: usize = 256;

/// The SMB service of this node.
#[derive(Debug)]
pub struct SmbService {
    registrar: Arc<Registrar>,
    /// Identifies the drain that has moved all clients off this node. See [`Self::emptied_for`].
    emptied_for: Arc<AtomicU64>,
    config: SambaConfig,
    /// See [`unprotected::Watch::found`].
    own_smbd: Arc<AtomicU32>,
    /// See [`Self::non_durable_count`].
    non_durable_count: AtomicU64,
    /// The shares that had `relaxed` clients when the previous sidecar ended. The set is cleared once `smbd`
    /// has reconnected.
    earlier_relaxed: Mutex<BTreeSet<ShareName>>,
    /// Keeps the run directory locked, so that a second sidecar cannot write to the same shared page.
    _run_dir_lock: File,
}

impl SmbService {
    /// Waits until the sidecar is able to serve the Samba on this node, and starts the probes that examine
    /// Samba.
    ///
    /// # Errors
    ///
    /// If the failure is permanent. The error says what to change.
    pub async fn start(
        samba: &SambaConfig,
        site: rehearsal::Site,
        context: &Context,
        stop: &CancellationToken,
    ) -> Result<(Arc<Self>, UnixListener), SmbServiceError> {
        probes::start_for_version(samba, context, stop);
        let prepare = || Self::prepare(samba, context.clone(), stop);
        let (service, listener) = startup::retry(samba, context, prepare).await?;
        probes::start(samba, &service.registrar, stop);
        let (shares, own_smbd) = (Arc::clone(&service.registrar.smbd.shares), Arc::clone(&service.own_smbd));
        strangers::start(samba.clone(), shares, own_smbd, &context.observations, stop);
        let rehearsal = rehearsal::run(Arc::clone(&service.registrar), site);
        tasks::spawn_until(stop, "rehearsal", rehearsal);
        let unsafe_shares = crate::lifecycle::unsafe_shares::run(Arc::clone(&service.registrar));
        tasks::spawn_until(stop, "unsafe-shares", unsafe_shares);
        Ok((service, listener))
    }

    /// Reads the configuration of the Samba on this node, and prepares the run directory.
    async fn prepare(
        samba: &SambaConfig,
        context: Context,
        stop: &CancellationToken,
    ) -> Result<(Arc<Self>, UnixListener), SmbServiceError> {
        // Read Samba's setup on a blocking thread. Doing so runs Samba's programs, which may be slow and
        // would otherwise hold up Raft's tasks on this thread.
        let of_samba = samba.clone();
        let of_node = context.clone();
        let smbd = Arc::new(os::run_blocking(move || SmbdSetup::read(&of_samba, &of_node, &Linux)).await?);
        let was_open = shim_protocol::make_private_dir(&samba.run_dir)
            .with_context(|| cannot("make a private directory in", &samba.run_dir))?;
        if was_open {
            warn!(run_dir = %samba.run_dir.display(), "other users could enter the directory {} in the run directory; its permissions are corrected", shim_protocol::PRIVATE_DIR);
        }
        let run_dir_lock = lock_run_dir(&samba.run_dir)?;
        let key_filter = Arc::new(open_page(&samba.run_dir, &context)?);
        let shares = Arc::clone(&smbd.shares);
        os::run_blocking(move || shares.save()).await;
        let mounts = os::run_blocking(MountTable::read).await;
        let mounts = mounts.context("cannot read the list of mounts; is /proc mounted?")?;
        let journal = Journal::of_relaxed(&smbd);
        let relaxed = match os::run_blocking(move || journal.entries()).await {
            Ok(entries) => entries.into_values().collect(),
            // Without the journal we cannot tell which shares had `relaxed` clients, so assume that all did.
            // `TreeConnects::read` logs the error later.
            Err(_) => smbd.shares.config().shares.iter().map(|section| section.name.clone()).collect(),
        };
        let (registrar, reconciler) = Registrar::new(context, smbd, Arc::clone(&key_filter), mounts);
        // Copy the opens only now that the reconciler has subscribed to changes, so that no change is missed.
        let opens = registrar.context.replica.read(|state| {
            key_filter.follow_deletions(state);
            state.copy_opens()
        });
        os::run_blocking(move || {
            key_filter
                .begin_with(opens.iter().map(|open| &open.description).filter(|open| !open.is_only_listed()))
        })
        .await;
        let listener = listen(&samba.run_dir.join(shim_protocol::SOCKET_FILE))?;
        tasks::spawn_lasting("reconciler", reconciler.run(stop.clone()));
        let service = Self {
            registrar: Arc::new(registrar),
            emptied_for: Arc::default(),
            config: samba.clone(),
            own_smbd: Arc::default(),
            non_durable_count: AtomicU64::new(0),
            earlier_relaxed: Mutex::new(relaxed),
            _run_dir_lock: run_dir_lock,
        };
        Ok((Arc::new(service), listener))
    }

    /// Accepts connections of smbd processes until `stop` is cancelled.
    pub fn run(
        self: Arc<Self>,
        listener: UnixListener,
        addresses: Arc<OwnAddresses>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        // Without the box, the caller's crate would compile most async functions of this one.
        Box::pin(self.accept_connections(listener, addresses, stop))
    }

    async fn accept_connections(
        self: Arc<Self>,
        listener: UnixListener,
        addresses: Arc<OwnAddresses>,
        stop: CancellationToken,
    ) {
        self.start_tasks(addresses, &stop);
        let pending_hello = Arc::new(Semaphore::new(PENDING_HELLO_MAX));
        let accept = async || {
            let permit = Arc::clone(&pending_hello).acquire_owned().await;
            (listener.accept().await, permit.expect("the semaphore is never closed"))
        };
        while let Some((accepted, permit)) = stop.run_until_cancelled(accept()).await {
            match accepted {
                Ok((stream, _)) => {
                    let service = Arc::clone(&self);
                    tasks::spawn("smbd-connection", async move {
                        // A broken pipe is normal: if a client disconnects at once, its process may exit
                        // before the sidecar has replied to its hello.
                        if let Err(error) = service.serve(stream, permit).await
                            && !error.is_broken_pipe()
                        {
                            warn!(error = %chain(&error), "closing a connection of smbd");
                        }
                    });
                }
                Err(error) => {
                    // The sidecar has probably run out of file descriptors, so pause in the hope that some
                    // are closed.
                    error!(%error, "cannot accept a connection of smbd");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn start_tasks(self: &Arc<Self>, addresses: Arc<OwnAddresses>, stop: &CancellationToken) {
        let Registrar { context, smbd, crashed_processes, coordination, .. } = &*self.registrar;
        let registrar = || Arc::clone(&self.registrar);
        tasks::spawn("unclaimed-lease", registrar().end_unclaimed_lease());
        let mover =
            Mover { registrar: registrar(), addresses: Arc::clone(&addresses), dfs: self.config.dfs.clone() };
        tasks::spawn_until(stop, "share-moves", mover.run());
        let drainer = Drainer::new(registrar(), addresses, Arc::clone(&self.emptied_for));
        tasks::spawn_lasting("drain", drainer.run(stop.clone()));
        tasks::spawn_lasting("storage-hooks", storage::run(registrar(), stop.clone()));
        tasks::spawn_until(stop, "storage-in-page", storage::show_in_page(registrar()));
        tasks::spawn_until(stop, "departed-addresses", departed_addresses::run(registrar()));
        tasks::spawn_until(stop, "server-addresses", server_addresses::run(registrar()));
        tasks::spawn_until(stop, "watch-smb-conf", Arc::clone(&smbd.shares).watch());
        tasks::spawn_lasting("watch-mounts", Arc::clone(&self.registrar.mounts).follow(stop.clone()));
        tasks::spawn_until(stop, "later-generation", later_generation::run(registrar()));
        let follower = registrar();
        tasks::spawn_until(stop, "last-service", async move {
            follower.last_service.follow(&follower.context.replica, &follower.mounts).await;
        });
        let waiting = context.clone().report_waiting_clients();
        tasks::spawn_until(stop, "waiting-clients", waiting);
        let ending = registrar();
        let end_incarnation = Box::new(move |owner| ending.end_incarnation(owner));
        coordination.start(context, crashed_processes, end_incarnation, stop);
        tasks::spawn_until(stop, "non-durable-count", Arc::clone(self).count_non_durable_opens());
        let registrar = registrar();
        let watch = unprotected::Watch {
            found: Arc::clone(&self.own_smbd),
            pid_directory: smbd.shares.config().pid_directory.clone(),
            run_dir: smbd.run_dir.clone(),
            may_end: self.config.end_unprotected_smbd,
            is_registered: move |pid| registrar.may_know(pid) || !registrar.smbd.shares.protect_any(),
        };
        tasks::spawn_until(stop, "unprotected-smbd", watch.run(context.clone()));
    }

    /// Returns the opens of `smbd` that are not durable, or `None` if the databases of `smbd` cannot be read.
    /// A durable open looks non-durable while its CREATE is in progress. So if one of the opens is very new,
    /// this pauses and then reads the databases again.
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

    /// What this node's configuration says about moving a share. It blocks if the storage hangs.
    pub fn report_on_share(&self, share: &ShareName) -> ShareReport {
        moves::report(&self.registrar.smbd.shares, self.config.dfs.as_ref(), share)
    }

    /// The processes of a share's clients.
    pub fn clients_of(&self, share: &ShareName) -> BTreeSet<u32> {
        let running = self.registrar.running();
        running.map(|running| running.gate.tree_connects().processes_in(share)).unwrap_or_default()
    }

    /// Whether the mark on the storage shows that this cluster has missed a forced quorum.
    pub fn is_outdated(&self) -> bool {
        self.registrar.has_seen_later_generation.load(Ordering::Relaxed)
            || self.registrar.running().is_some_and(|running| running.gate.marks.are_of_later_generation())
    }

    /// See `NodeReport.clients_at_fixed_addresses`.
    pub fn clients_at_fixed_addresses(&self) -> Vec<u64> {
        self.clients_at(AddressKind::Fixed)
    }

    /// See `NodeReport.has_clients_at_unknown_addresses`.
    pub fn has_clients_at_unknown_addresses(&self) -> bool {
        !self.clients_at(AddressKind::Unknown).is_empty()
    }

    fn clients_at(&self, kind: AddressKind) -> Vec<u64> {
        let Some(running) = self.registrar.running() else { return Vec::new() };
        let processes = running.context.server_addresses.processes_at(kind);
        let index = running.opens.index();
        let opens = processes.into_iter().filter_map(|process| index.first_of_process(process));
        opens.map(|open| statedb::fnv_1a(&open.description.client_guid.0)).collect()
    }

    /// See `NodeReport.managed_addresses`.
    pub fn managed_addresses(&self) -> Vec<String> {
        self.registrar.context.server_addresses.managed()
    }

    /// See `NodeReport.has_moving_addresses`.
    pub fn has_moving_addresses(&self) -> bool {
        self.registrar.context.server_addresses.has_moving()
    }

    /// How many opens [`Self::non_durable_opens`] has found a few seconds ago.
    pub fn non_durable_count(&self) -> u64 {
        self.non_durable_count.load(Ordering::Relaxed)
    }

    async fn count_non_durable_opens(self: Arc<Self>) {
        let replica = &self.registrar.context.replica;
        loop {
            let mut pause = COUNT_INTERVAL;
            if self.clients().unwrap_or(0) == 0 {
                self.non_durable_count.store(0, Ordering::Relaxed);
            } else if !replica.read(|state| state.has_any_orphans() || state.clients_wait()) {
                // The count would keep the databases from a failover that needs them.
                let began_at = Instant::now();
                if let Some(opens) = self.read_non_durable_opens().await {
                    let is_settled = |open: &&NonDurableOpen| {
                        open.made_at().elapsed().is_ok_and(|age| age >= CREATE_TIMEOUT)
                    };
                    self.non_durable_count
                        .store(opens.iter().filter(is_settled).count() as u64, Ordering::Relaxed);
                }
                pause = (began_at.elapsed() * COUNT_PAUSE_FACTOR).clamp(COUNT_INTERVAL, COUNT_INTERVAL_MAX);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// The layout of the running Samba's records, which says by which rules it gives handles back.
    pub fn layout(&self) -> Option<shim_protocol::Layout> {
        self.registrar.smbd.layout().ok()
    }

    /// Sets whether `smbd` reports what becomes of its clients' requests.
    pub fn set_report_requests(&self, reports: bool) {
        self.registrar.key_filter.page().set_report_requests(reports);
    }

    async fn read_non_durable_opens(&self) -> Option<Vec<NonDurableOpen>> {
        let Registrar { smbd, context, key_filter, .. } = &*self.registrar;
        let has_clients = match self.registrar.running() {
            Some(running) => !running.gate.processes().is_empty(),
            None => context.lease.owner().borrow().is_some(),
        };
        if smbd.layout().is_err() && !has_clients {
            return Some(Vec::new());
        }
        let opens =
            with_databases(smbd, &context.replica, key_filter, LocalDatabases::non_durable_opens).await?;
        let failed =
            |error: &PlaceError| warn!(error = %chain(error), "cannot list the non-durable opens of smbd");
        opens.inspect_err(failed).ok()
    }

    /// Tells `smbd` that the clock of some node is `behind` that of this node, and that none is further
    /// behind.
    pub fn note_slowest_clock(&self, behind: Duration) {
        let behind_ns = i64::try_from(behind.as_nanos()).unwrap_or(i64::MAX);
        let time_ns = shim_protocol::time_of_day_ns().saturating_sub(behind_ns);
        self.registrar.key_filter.page().set_slowest_time_of_day(time_ns);
    }

    /// The protected shares that acknowledge changes before they are on stable storage.
    pub fn relaxed_shares(&self) -> Vec<String> {
        let Registrar { context, smbd, .. } = &*self.registrar;
        let node = context.replica.read(|state| state.node(context.replica.id()).map(|node| node.state));
        let mut earlier = self.earlier_relaxed.lock();
        smbd.shares.relaxed(&match self.registrar.running() {
            Some(running) => {
                earlier.clear();
                running.gate.tree_connects().relaxed_shares()
            }
            // This node is up, but `smbd` has not reconnected since this sidecar restarted. `smbd` may be
            // serving clients all the same, so use the shares that the sidecar recorded before its restart.
            None if node == Some(NodeState::Up) => earlier.clone(),
            None => BTreeSet::new(),
        })
    }

    /// Returns the [`drained_at`](statedb::Node::drained_at) of the drain that has emptied this node, or 0 if
    /// there is none. The node is empty when all clients are gone and the hooks have run.
    pub fn emptied_for(&self) -> u64 {
        self.emptied_for.load(Ordering::Relaxed)
    }

    /// How many clients are in the protected shares. `None` while no `smbd` is connected to this sidecar.
    pub fn clients(&self) -> Option<usize> {
        Some(self.registrar.running()?.gate.processes().len())
    }

    /// Returns whether a drain has killed a process that has not exited yet.
    pub fn has_stuck_processes(&self) -> bool {
        let running = self.registrar.running();
        running.is_some_and(|smbd| {
            smbd.stuck_processes.lock().iter().any(|process| smbd.processes.has(*process))
        })
    }

    /// Tells a peer whether Samba's records of `open` are ready to be read for a reclaim. The answer reflects
    /// the Raft log at least up to the index `applied`.
    pub async fn is_settled(&self, open: DurableFileId, applied: u64) -> bool {
        self.registrar.coordination.is_settled(open, applied).await
    }

    /// Answers a peer that is about to open a file. `writers` lists `smbd` processes on this node. Returns
    /// false if any of them is exiting and may still have a write in flight.
    pub fn are_writers_settled(&self, writers: &[u32]) -> bool {
        self.registrar.running().is_some_and(|smbd| smbd.are_writers_settled(writers))
    }

    /// Answers a peer that is about to open a file with several names. Returns false if a client has the file
    /// open here, or if that is unknown. In a Samba cluster, the peer's `smbd` sees such an open by itself.
    pub async fn is_unused(&self, file: FileKey) -> bool {
        let Registrar { smbd, context, key_filter, .. } = &*self.registrar;
        if smbd.shares.config().shares_opens() {
            return true;
        }
        let is_open =
            with_databases(smbd, &context.replica, key_filter, move |databases| databases.is_open(file));
        matches!(is_open.await, Some(Ok(false)))
    }

    /// Waits, with a timeout, until every CLOSE that `smbd` has acknowledged to a client is committed.
    /// Without this wait, the restarted sidecar might grant a new open of a file before it has closed the old
    /// open of that file.
    pub async fn settle(&self) {
        if let Some(incarnation) = self.registrar.running() {
            let _ = tokio::time::timeout(SETTLE_TIMEOUT, incarnation.opens.settled()).await;
        }
    }

    /// Whether the main process of `smbd` has exited, and its incarnation has not ended yet.
    pub fn is_ending(&self) -> bool {
        self.registrar.running().is_some_and(|running| is_ending(running.processes.main_process))
    }

    /// Ends an incarnation that the cluster has declared down.
    pub fn self_fence(&self, owner: Owner) {
        error!(incarnation = %owner.incarnation, "this node was declared down; ending its smbd processes");
        self.end(owner);
    }

    /// Kills the processes of an incarnation, which is then declared down.
    pub fn end(&self, owner: Owner) {
        self.registrar.end_incarnation(owner);
    }

    /// The `smb.conf` sections of the protected shares.
    pub fn protected_shares(&self) -> Vec<samba::config::ShareSection> {
        let shares = &self.registrar.smbd.shares;
        let config = shares.config();
        let sections = config.shares.iter().chain(config.usershare_template());
        sections.filter(|share| !shares.is_named_unprotected(&share.name)).cloned().collect()
    }

    /// For each section of `smb.conf` that has no fixed path, such as `[homes]`, the share root directories
    /// in which clients of other nodes have handles.
    pub fn roots_in_use(&self) -> BTreeMap<ShareName, BTreeSet<Directory>> {
        self.registrar.smbd.shares.roots_in_use()
    }

    /// Checks whether the process that sent `hello` belongs to this node's `smbd`. Returns `None` if it does,
    /// and otherwise the reply to send to it. A different `smbd` must not be registered, because that would
    /// end the current incarnation.
    async fn reply_to_stranger(&self, hello: &Hello) -> Option<Reply> {
        let pid = hello.pid;
        let main_process = hello.main_process;
        let theirs = hello.smb_conf.clone();
        if self.registrar.running().is_some_and(|running| running.processes.main_process == main_process) {
            return None;
        }
        let ours = self.config.smb_conf.clone();
        let may_differ = !theirs.as_os_str().is_empty() && theirs != ours;
        let pid_directory = self.registrar.smbd.shares.config().pid_directory.clone();
        os::run_blocking(move || {
            if may_differ && admission::has_other_smb_conf(main_process, &theirs, &ours) {
                // If this node's PID file names `main_process`, accept this smbd even though it has a
                // different smb.conf. If it were not accepted, it would run without a self-fence.
                if samba::running::pid_in(&pid_directory) == Some(main_process) {
                    if pid == main_process {
                        warn!(main_process, smb_conf = %theirs.display(), "the smb.conf of this node's smbd differs from [samba] smb_conf");
                    }
                    return None;
                }
                info!(main_process, smb_conf = %theirs.display(), "ignoring an smbd whose smb.conf differs from [samba] smb_conf");
                return Some(Reply::Stranger);
            }
            // Refuse a second smbd with the same smb.conf, because it would serve the same shares. An old
            // smbd that is exiting does not count as a second one: the registrar tells its processes to exit.
            (!is_ending(main_process) && admission::is_second_smbd(main_process, &pid_directory)).then(|| {
                warn!(main_process, "refusing a second smbd with this node's smb.conf and another pid directory");
                Reply::Refuse { tdb_error: TdbError::Io }
            })
        })
        .await
    }

    /// Serves the connection of one `smbd` process. The `pending_hello` permit is held only during the
    /// handshake.
    async fn serve(
        &self,
        stream: UnixStream,
        pending_hello: OwnedSemaphorePermit,
    ) -> Result<(), ConnectionError> {
        let peer = stream.peer_cred()?;
        let pid = peer.pid().and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
        let uid = peer.uid();
        let mut connection = SmbdConnection::new(stream, pid)?;
        // Reject an untrusted user before reading anything, so that its connections do not count against
        // `PENDING_HELLO_MAX`.
        if !admission::is_trusted(uid) {
            warn!(pid, uid, run_dir = %self.config.run_dir.display(), "rejecting a connection from a process of another user; the directory {} must not be accessible to other users", shim_protocol::PRIVATE_DIR);
            return Ok(());
        }
        let hello = connection.hello().await?;
        if let Some(reply) = self.reply_to_stranger(&hello).await {
            return connection.reply(&reply).await;
        }
        let theirs = hello.protocol;
        let ours = shim_protocol::frame::PROTOCOL;
        if theirs != ours {
            self.registrar.context.observations.note_smbd_problem(&format!(
                "the library that smbd has loaded uses version {theirs} of the protocol, \
                 but this holdfast uses version {ours}: restart holdfast, and then smbd"
            ));
            return connection.reply(&Reply::Refuse { tdb_error: TdbError::Io }).await;
        }
        // In a new cluster, register no `smbd` before the nodes have agreed on the timeouts and limits.
        self.registrar.context.replica.until(|state| state.settings().is_some()).await;
        protect(&self.registrar, &mut connection, hello, Some(pending_hello)).await
    }
}

/// Registers a process, and serves its requests.
pub(crate) async fn protect(
    registrar: &Arc<Registrar>,
    connection: &mut SmbdConnection,
    hello: Hello,
    pending_hello: Option<OwnedSemaphorePermit>,
) -> Result<(), ConnectionError> {
    let pid = connection.pid();
    let incarnation = match registrar.join(&hello, pid).await {
        Ok(Some(incarnation)) => incarnation,
        Ok(None) => return connection.reply(&Reply::Exit).await,
        Err(refusal) => {
            registrar.context.observations.note_smbd_problem(&refusal);
            return connection.reply(&Reply::Refuse { tdb_error: TdbError::Io }).await;
        }
    };
    connection.reply(&Reply::Welcome).await?;
    drop(pending_hello);
    incarnation.unconnected.connected(pid);
    let served = serve_requests(&incarnation, connection).await;
    incarnation.unconnected.closed(pid);
    // The cleanup after a process's exit may have run while its last request was still adding an open. So if
    // the process has already exited, repeat the cleanup. Otherwise the cleanup is still to come.
    if !incarnation.processes.has(pid) {
        incarnation.process_has_ended(pid).await;
    }
    served
}

/// Serves the requests of a process until it closes its connection.
async fn serve_requests(
    incarnation: &Arc<Incarnation>,
    connection: &mut SmbdConnection,
) -> Result<(), ConnectionError> {
    let context = &incarnation.context;
    let mut in_storage = None;
    while let Some(request) = connection.next_request().await? {
        match request {
            Request::TimerKill { pid } => {
                context.timer_kills.note(pid);
                continue;
            }
            Request::Crash { pid } => {
                let incarnation = Arc::clone(incarnation);
                tasks::spawn("smbd-crash", async move { incarnation.process_has_crashed(pid).await });
                continue;
            }
            _ => {}
        }
        let started_at = Instant::now();
        let _pending = context.requests.begin();
        drop(in_storage.take());
        let waits_for_storage = matches!(request, Request::TreeConnect { .. } | Request::ReclaimWaits);
        let has_client =
            !matches!(request, Request::Rehearse { .. } | Request::CheckMark { is_rehearsal: true, .. });
        let decided = incarnation.decide(&request, connection);
        let reply = cluster::proposer::count_commits(&context.awaited_commits, decided).await?;
        if let (Some(Reply::Proceed), Request::StoreOpen { open, intent: shim_protocol::Intent::Grant, .. }) =
            (&reply, &request)
        {
            context.note_reclaim(crate::process::file_state::open_of(*open));
        }
        // Pause the timeouts of disconnected opens while this client waits for the storage. `smbd` accesses
        // the storage after an accepted tree connect or claim, and while a reclaim waits for its locks. Its
        // next request shows that it is done.
        let goes_to_storage = match reply {
            Some(Reply::Proceed) => waits_for_storage,
            Some(Reply::Claimed { known: Some(_), .. }) => true,
            _ => false,
        };
        in_storage = goes_to_storage.then(|| context.waiting_clients.begin());
        if has_client {
            context.waits.observe(started_at.elapsed().as_secs_f64());
        }
        if let Some(reply) = reply {
            connection.reply(&reply).await?;
        }
    }
    Ok(())
}

/// Opens the page that `smbd` shares with this sidecar, and publishes the service lease there.
pub(crate) fn open_page(run_dir: &Path, context: &Context) -> anyhow::Result<KeyFilter> {
    /// The approximate size of a small open in the replicated state, in bytes. It is used to estimate how
    /// many opens the state can hold.
    const OPEN_BYTES: u64 = 2048;
    let opens_max = (context.replica.read(|state| state.limits().state_bytes_max) / OPEN_BYTES) as usize;
    let limits = shim_protocol::Limits { fence_tick_ns: SELF_FENCE_TICK_NS, opens_max };
    let page = PageWriter::open(&run_dir.join(shim_protocol::PAGE_FILE), limits)
        .context("cannot use the memory page shared with smbd")?;
    context.lease.show_in(crate::lease_page::ShimPage(page.lease()));
    Ok(KeyFilter::new(page))
}

/// Locks the run directory for this process until the file is closed. The lock file is in the private
/// directory, because any user who can read a file can lock it.
fn lock_run_dir(run_dir: &Path) -> anyhow::Result<File> {
    let path = run_dir.join(shim_protocol::PRIVATE_DIR).join("lock");
    let file = File::create(&path).with_context(|| cannot("make", &path))?;
    let locked = file.try_lock().map_err(io::Error::from);
    locked.with_context(|| cannot("lock (is another sidecar running?)", &path))?;
    Ok(file)
}

/// Listens for smbd processes. Removes the socket of an earlier run first.
fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed.with_context(|| cannot("remove", path))?,
    }
    let socket = UnixSocket::new_stream().with_context(|| cannot("make a socket at", path))?;
    socket.bind(path).with_context(|| cannot("make a socket at", path))?;
    socket.listen(BACKLOG).with_context(|| cannot("listen at", path))
}

/// The message for an operation that has failed in the run directory.
fn cannot(operation: &str, path: &Path) -> String {
    const ADVICE: &str = "the sidecar needs exclusive use of its run directory ([samba] run_dir)";
    format!("cannot {operation} {}; {ADVICE}", path.display())
}
