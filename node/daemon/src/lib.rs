//! `holdfast run`: starts the parts of the sidecar, and stops them in order.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

pub mod api;
pub mod config;
mod files;
mod listening;
pub mod node_file;
mod parts;
pub mod placements;
pub mod setup;
mod storage_context;
mod tasks;
pub mod telemetry;

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use cluster::attach::AttachPoint;
use cluster::leader_tasks;
use cluster::net::access::{CertificateName, Role};
use cluster::net::listen::{self, Sorted};
use cluster::net::transport::Transport;
use cluster::raft::{LogLimits, PeerRequestHandler, RaftNode, RaftNodeConfig, RaftService};
use cluster::renewal;
use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use health::Observations;
use health::reports::Reports;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use pki::tls::Tls;
use proto::WireError;
use proto::pb::ops::v1::ops_client::OpsClient;
use proto::pb::ops::v1::{NodeReport, StatusRequest};
use proto::pb::raft::v1::{ConnectedClients, CopyAuthorityResponse, ReportRequest};
use shim_protocol::LeaseWriter;
use smb_service::checks::rehearsal::Site;
use smb_service::clusterd_link::Clusterd;
use smb_service::history::History;
use smb_service::lease_page::ShimPage;
use smb_service::process::processes::Processes;
use smb_service::service::{self, SmbService};
use statedb::{ClusterVersion, DurableFileId, FileKey, NodeId, Owner};
use steering::dfs;
use steering::idle_clients::IdleClients;
use steering::public_addresses::{self, ClusterAddresses, KnownAddresses, OwnAddresses};
use storage::Storage;
use support::config::is_loopback;
use support::log_queue::LOG;
use support::os;
use support::ports::Ports;
use support::tasks::{spawn, spawn_lasting, spawn_until};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Endpoint, Server};
use tracing::{debug, info, warn};

use crate::api::rpc::events::EventService;
use crate::api::rpc::handles::HandleService;
use crate::api::rpc::ops::OpsService;
use crate::api::{http, readiness, rpc};
use crate::config::Config;
use crate::parts::{Exchange, Parts};
use crate::tasks::{authority, checks, exchange, key, network, remediate};

static VERSION: OnceLock<String> = OnceLock::new();

/// Adds the commit from which this program was built to its [`version`]. Only the first call has an effect.
pub fn set_commit(commit: &str) {
    VERSION.get_or_init(|| format!("{} ({commit})", env!("CARGO_PKG_VERSION")));
}

/// The version of this program. In a package, it includes the commit.
pub fn version() -> &'static str {
    VERSION.get().map_or(env!("CARGO_PKG_VERSION"), String::as_str)
}

/// The sidecar uses mimalloc, because each SMB open causes hundreds of small allocations on every node. With
/// glibc's allocator, a commit takes 25 % more CPU time. The `Cap` wrapper sets no limit, and is used only to
/// count the allocated bytes.
#[global_allocator]
static ALLOCATOR: cap::Cap<mimalloc::MiMalloc> = cap::Cap::new(mimalloc::MiMalloc, usize::MAX);

/// Timeout for the self-check request to this node's own address.
const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Grace period for open connections at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The file mode of the lease page, which is the shared file from which an SMB server reads its service
/// lease. The page is stored beside the unix socket for SMB servers, and every user with access to that
/// socket may read it.
const LEASE_PAGE_MODE: u32 = 0o640;

/// Runs this node until a signal ends it. `newest_version` is the newest cluster version that it supports.
///
/// # Errors
///
/// Fails if the node cannot start or cannot continue. The error says what failed and what to do.
pub fn run(config: Config, newest_version: ClusterVersion) -> anyhow::Result<()> {
    statedb::store::directory::check(&config.node.data_dir, "log")?;
    let listeners = listen(&config)?;
    allow_all_descriptors();
    avoid_huge_pages();
    raise_priority();
    if config.samba.is_some() {
        // This must precede the threads that start programs. The SMB service reports a failure.
        let _ = samba::tdb::Tdb::load();
    }
    // One thread runs all tasks. Updating an SMB open takes a chain of short steps, and each handoff between
    // threads would cost a system call. Slow work (disk I/O, libtdb and snapshots) runs on separate threads.
    //
    // We use tokio's current-thread scheduler because it runs tasks in FIFO order. All pending requests
    // therefore run before the next write, and are batched into it. The multi-thread scheduler runs the
    // newest task first, so each request would get its own write.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Run the node as a task, so that a panic becomes an error.
    let result =
        runtime.block_on(runtime.spawn(run_until_stopped(Arc::new(config), listeners, newest_version)));
    // A thread that is still blocked must not delay the end of this process.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    match result?? {
        Ended::BySignal(_) => Ok(()),
        // The sidecar has to restart. Under systemd, we simply exit and let systemd restart us, because it
        // holds our listening sockets and passes them only to a process that it starts itself.
        Ended::ForNextGeneration if std::env::var_os("NOTIFY_SOCKET").is_some() => Ok(()),
        // Without systemd, restart the sidecar by calling `exec`, which also discards all state in memory.
        Ended::ForNextGeneration => {
            LOG.finish(None);
            let error = Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).exec();
            Err(error).context("cannot restart this sidecar after a node was forced to serve alone; start it")
        }
    }
}

/// Runs this node's `clusterd` until a signal kills it. There is no graceful shutdown, because nothing needs
/// to be saved.
///
/// # Errors
///
/// Fails if `clusterd` cannot start, cannot continue, or is expelled from the cluster.
pub fn run_clusterd(config: &Config) -> anyhow::Result<()> {
    let (paths, key) = config.clusterd()?;
    let transport = transport(config)?;
    let socket = paths.peers_socket();
    allow_all_descriptors();
    avoid_huge_pages();
    raise_priority();
    // Abort on any panic. If `clusterd` kept running without one of its tasks, all other members would wait
    // for it.
    std::panic::set_hook(Box::new(|panic| {
        LOG.finish(Some(format!("holdfast: {panic}; this is a bug in Holdfast\n")));
        std::process::abort();
    }));
    let node = NodeId(config.node.id);
    let version = version();
    info!(node_id = %node, version, socket = %paths.samba_socket().display(), "starting clusterd");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let Err(error) = runtime.block_on(async {
        spawn_lasting("sighup", ignore_hang_ups(signal(SignalKind::hangup())?));
        let network = move || {
            // Report readiness before joining the cluster, so that the machine's boot does not wait for other
            // nodes. Samba itself waits until `clusterd` has joined.
            sd_notify::notify(&[sd_notify::NotifyState::Ready])?;
            smb_service::clusterd_link::network::network(transport, &socket)
        };
        let server = clusterd::Server::run(node, key, paths, version, network);
        // Spawn the server as a task, so that it is scheduled right after the task that wakes it.
        spawn("clusterd", server).await?
    });
    runtime.shutdown_background();
    Err(error)
}

/// Why the sidecar stopped, if it stopped without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    BySignal(&'static str),
    /// The sidecar must restart, because `holdfast quorum force` has begun a new generation of the Raft log.
    /// See [`cluster::raft::ForcedQuorum::next_generation`].
    ForNextGeneration,
}

/// Gives the sidecar a higher priority than `smbd`. After a failover, a thousand `smbd` processes may start
/// at once, and they must not starve the sidecar on which they all wait. Without the required privilege, the
/// priority stays unchanged.
fn raise_priority() {
    // This call affects only the current thread, but the threads that we start later inherit its niceness.
    if let Err(error) = rustix::process::setpriority_process(None, support::os::SIDECAR_NICENESS) {
        debug!(%error, "failed to raise the process priority; grant CAP_SYS_NICE or set Nice= in the unit");
    }
}

/// Raises the limit of open files as far as possible. The sidecar needs two file descriptors for each `smbd`
/// process, and a shell usually sets the limit to 1024.
fn allow_all_descriptors() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        warn!(%error, "cannot raise the limit of open files; a large SMB service may reach it");
    }
}

/// Disables transparent huge pages, because they keep a whole 2 MiB of the heap resident even if little of it
/// is used. With huge pages, more than half of a sidecar's memory was wasted after half an hour of work.
fn avoid_huge_pages() {
    // An error can be ignored, because it only leads to higher memory use.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

async fn run_until_stopped(
    config: Arc<Config>,
    (listener, http_listener): (TcpListener, Option<TcpListener>),
    newest_version: ClusterVersion,
) -> anyhow::Result<Ended> {
    if !config.node.plain_text {
        renew_expired_certificate(&config).await?;
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    spawn_lasting("sighup", ignore_hang_ups(signal(SignalKind::hangup())?));
    let transport = transport(&config)?;
    telemetry::learn_names(config.cluster.nodes.iter().cloned());
    info!(node_id = config.node.id, address = %listener.local_addr()?, version = version(), "starting");
    let http_listener = http_listener.map(tokio::net::TcpListener::from_std).transpose()?;

    let lease = Arc::new(ServiceLease::default());
    let resumed = resume_lease(&config, &lease)?;
    let addresses = KnownAddresses::load(&config.node.data_dir, &config.cluster.public_addresses);
    let kept_addresses = resumed.map(|_| {
        let list = Arc::clone(&addresses.entries);
        spawn("keep-addresses", public_addresses::keep(list, Arc::clone(&lease)))
    });
    // An `smbd` that is starting waits for the list, and Raft may need long to start.
    if let Some(samba) = config.samba.as_ref().filter(|_| resumed.is_none()) {
        listening::publish(&samba.run_dir, &addresses).await;
    }
    let parts = Arc::new(start_parts(config, transport, lease, addresses, newest_version).await?);
    let stop = CancellationToken::new();
    checks::start(&parts, &stop);
    let point = attach_point(&parts, resumed, &stop)?;
    let servers = serve_grpc(&parts, listener, &point, &stop).await?;
    if let Some(listener) = http_listener {
        info!(address = ?listener.local_addr().ok(), "serving health and metrics over HTTP");
        spawn_lasting("http", http::serve(listener, Arc::clone(&parts), stop.clone()));
    }
    start_tasks(&parts, &stop);
    kept_addresses.inspect(JoinHandle::abort);

    let ended = tokio::select! {
        biased;
        // Check Raft first: its failure also ends some tasks, and is the root cause to report.
        failure = parts.raft.health.failed() => Err(anyhow!(failure).context("this node cannot continue")),
        failure = support::tasks::failed() => Err(failure.context("this node cannot continue")),
        _ = terminate.recv() => Ok(Ended::BySignal("SIGTERM")),
        _ = interrupt.recv() => Ok(Ended::BySignal("SIGINT")),
        saved = parts.raft.forced_quorum.next_generation() => {
            saved.map(|()| Ended::ForNextGeneration).context("cannot record the new generation of the cluster")
        }
        error = serve_smb(&parts, &point, &stop) => Err(error),
    };
    // An error is not logged here, because the caller reports it.
    if let Ok(Ended::BySignal(reason)) = &ended {
        info!(reason, "shutting down");
        parts.storage.release_at_exit().await;
        parts.raft.membership_changes.leave().await;
    }
    stop.cancel();
    if let Some(service) = parts.smb_service.get() {
        service.settle().await;
    }
    parts.raft.shutdown().await;
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, futures::future::join_all(servers)).await.is_err() {
        warn!("graceful shutdown timed out; closing the remaining connections");
    }
    ended
}

/// Resumes the service lease of an SMB server that has kept running while the sidecar restarted. Returns that
/// server, or `None` if no lease was resumed.
fn resume_lease(config: &Config, lease: &Arc<ServiceLease>) -> anyhow::Result<Option<Owner>> {
    let Some(page) = config.lease_page() else { return Ok(None) };
    let opened = LeaseWriter::open(&page)?.map(ShimPage);
    let Some((owner, main_process)) = lease.resume(&page, opened, NodeId(config.node.id)) else {
        return Ok(None);
    };
    if let Some(ended) = Arc::new(Processes::new(main_process)).watch(main_process)? {
        let lease = Arc::clone(lease);
        spawn("resumed-service", async move {
            ended.await;
            lease.end(owner);
        });
    }
    Ok(Some(owner))
}

/// Starts Raft, and builds the parts that depend on it.
async fn start_parts(
    config: Arc<Config>,
    transport: Transport,
    lease: Arc<ServiceLease>,
    addresses: KnownAddresses,
    newest_version: ClusterVersion,
) -> anyhow::Result<Parts> {
    let history = Arc::new(History::default());
    let raft = RaftNode::start(RaftNodeConfig {
        id: NodeId(config.node.id),
        nodes: config.cluster.nodes.clone(),
        transport: transport.clone(),
        data_dir: config.node.data_dir.clone(),
        memory_dir: config.node.memory_dir.clone(),
        log_limits: LogLimits::DEFAULT,
        timing: config.first_timing(),
        lease: Arc::clone(&lease),
        cluster_name: config.cluster.name.clone(),
        cluster_id: config.cluster.parsed_id(),
        limits: config.cluster.limits.into(),
        newest_version,
        observers: vec![Arc::clone(&history) as _],
    })
    .await
    // If Raft cannot start and a retry will not help, stop resuming the SMB server's service lease, so that
    // the lease expires. Otherwise the sidecar would extend the lease each time that it is restarted, and the
    // clients would never fail over.
    .inspect_err(|error| _ = error.is_lasting().then(|| lease.resume_no_more()))
    .with_context(|| format!("cannot start on {}", config.node.data_dir.display()))?;
    raft.watch_disk_space();
    let replica = Replica::of(&raft).with_authenticator(key::authenticator(&config));
    let observations = Arc::<Observations>::default();
    let addresses = Arc::new(ClusterAddresses::new(
        addresses,
        config.samba.is_some(),
        replica.clone(),
        Arc::clone(&observations),
    ));
    addresses.accept();
    let clusterd = config
        .clusterd()
        .ok()
        .map(|(paths, _)| Arc::new(Clusterd::new(paths, version(), Arc::clone(&addresses), replica.clone())));
    let own_addresses = OwnAddresses::new(
        Arc::clone(&addresses),
        config.samba.is_some(),
        replica.clone(),
        Arc::clone(&lease),
    );
    let storage = own_storage(&config);
    let plain = service::Context::new(
        replica,
        lease,
        history,
        observations,
        config.node.hooks_dir.clone(),
        &config.node.data_dir,
    );
    let smbd = service::Context {
        clusterd,
        generation: raft.generation(),
        ..configure_service(plain, &config, storage.as_ref(), &addresses)
    };
    let smb_service = Arc::new(OnceLock::new());
    let memory_dir = config.node.memory_dir.as_ref().unwrap_or(&config.node.data_dir);
    // A full tmpfs must not keep the sidecar from starting. The watchdog works without its note.
    _ = std::fs::create_dir_all(memory_dir);
    Ok(Parts {
        storage: Storage::new(
            storage,
            &config.node.data_dir,
            memory_dir,
            storage_context::new(&smbd, &smb_service),
        ),
        idle_clients: Arc::new(IdleClients::new(Arc::clone(&smbd.observations))),
        smbd,
        config,
        started_at: Instant::now(),
        transport,
        raft,
        smb_service,
        addresses,
        own_addresses: Arc::new(own_addresses),
        reports: Reports::default(),
        exchange: Exchange::default(),
    })
}

/// A remote node inherits the main site's settings, but not its volumes.
fn own_storage(config: &Config) -> Option<storage::config::StorageConfig> {
    let mut storage = config.storage.clone()?;
    if config.is_remote() {
        storage.volumes.clear();
    }
    Some(storage)
}

/// Tells the SMB service what the configuration says about the addresses and the storage.
fn configure_service(
    plain: service::Context,
    config: &Config,
    storage: Option<&storage::config::StorageConfig>,
    addresses: &Arc<ClusterAddresses>,
) -> service::Context {
    service::Context {
        server_addresses: Arc::new(service::ServerAddresses::new(
            Arc::clone(addresses),
            config.own_entry().map(|entry| entry.address.clone()),
            config.samba.iter().flat_map(|samba| &samba.failover_addresses).map(|it| it.0).collect(),
        )),
        fences_storage: storage.is_some_and(|storage| storage.needs_fence()),
        has_volume: storage.is_some_and(|it| !it.volumes.is_empty()).then(watch::Sender::default),
        orders_writes: storage.is_some_and(|storage| storage.kind.orders_writes()),
        storage_mounts: storage.iter().flat_map(|storage| storage.mounts.clone()).collect(),
        ..plain
    }
}

/// Creates the endpoint at which an SMB server other than Samba attaches over gRPC. `resumed` identifies a
/// server that has kept running while the sidecar restarted, and is expected to attach again.
fn attach_point(
    parts: &Parts,
    resumed: Option<Owner>,
    stop: &CancellationToken,
) -> anyhow::Result<AttachPoint> {
    let Parts { config, raft, smbd: service::Context { lease, .. }, .. } = parts;
    let is_open = config.samba.is_none();
    let point = AttachPoint::new(Arc::clone(raft), Arc::clone(lease), is_open, stop.clone());
    if let Some(page) = config.lease_page()
        && is_open
    {
        lease.show_in(ShimPage(LeaseWriter::create(&page, LEASE_PAGE_MODE)?));
        match resumed {
            Some(owner) => {
                let point = point.clone();
                spawn("expect-smb-server", async move { point.expect_back(owner).await });
            }
            None => lease.unbind(),
        }
    }
    Ok(point)
}

/// Serves the port of this node and its unix sockets. The returned tasks end after `stop` is cancelled.
async fn serve_grpc(
    parts: &Arc<Parts>,
    listener: TcpListener,
    point: &AttachPoint,
    stop: &CancellationToken,
) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let Parts { config, transport, raft, .. } = &**parts;
    let clusterd = config.clusterd().ok().map(|(paths, _)| paths.peers_socket().into());
    let Sorted { calls, outside_calls, peer_streams, beats, joins } =
        listen::sorted(listener, transport.clone(), clusterd).context("cannot start the listener thread")?;
    raft.liveness().serve(beats);
    spawn_until(stop, "peer-streams", Arc::clone(&raft.stream_server).run(peer_streams));
    spawn_until(stop, "admission", setup::admission::run(Arc::clone(parts), joins));
    let process_nonce = rand::random();
    let peers = RaftService::server(Arc::clone(raft), Arc::clone(parts));
    let handles = HandleService::server(Arc::clone(raft), point.clone());
    let events = EventService::server(Arc::clone(raft), stop.clone());
    let ops = OpsService::server(Arc::clone(parts), process_nonce);
    let health = readiness::grpc(Arc::clone(parts), stop.clone()).await;
    // Every socket has the same services. The caller's role decides which calls are allowed.
    let services = |mut server: Server<_>| {
        server
            .add_service(rpc::reflection())
            .add_service(health.clone())
            .add_service(peers.clone())
            .add_service(handles.clone())
            .add_service(events.clone())
            .add_service(ops.clone())
    };
    let stopped = || stop.clone().cancelled_owned();
    let at_port = services(listen::server()).serve_with_incoming_shutdown(listen::calls(calls), stopped());
    let for_outsiders = services(listen::server_for_outsiders());
    let for_outsiders = for_outsiders.serve_with_incoming_shutdown(listen::calls(outside_calls), stopped());
    let mut servers =
        vec![spawn_lasting("grpc-port", at_port), spawn_lasting("grpc-outsiders", for_outsiders)];
    require_to_be_alone(config, transport, process_nonce).await?;
    let mut serve_socket = |name, socket, role| {
        let incoming = listen::incoming(socket, role);
        let server = services(listen::server()).serve_with_incoming_shutdown(incoming, stopped());
        servers.push(spawn_lasting(name, server));
    };
    if let Some(path) = &config.node.handle_socket {
        serve_socket("grpc-handles", listen::at_socket("handle_socket", path)?, Role::SmbServer);
        info!(path = %path.display(), "serving SMB servers on this machine at a unix socket");
    }
    // This comes last, so that a sidecar that answers an operator accepts SMB servers too.
    serve_socket("grpc-operators", listen::for_operators(&config.node.operator_socket)?, Role::Operator);
    Ok(servers)
}

/// Starts the long-running tasks that every node has, with or without Samba.
fn start_tasks(parts: &Arc<Parts>, stop: &CancellationToken) {
    let raft = &parts.raft;
    let service::Context { replica, lease, history, hooks, .. } = parts.smbd.clone();
    spawn_until(stop, "leader-tasks", leader_tasks::DueWork::new(raft).run());
    spawn_until(stop, "canaries", Arc::clone(&raft.canaries).run());
    spawn_until(stop, "leader-follows-load", leader_tasks::LeaderPlacement::new(raft).follow_load());
    spawn_until(
        stop,
        "drained-leader",
        leader_tasks::LeaderPlacement::new(raft).hand_over_while_unsuitable(),
    );
    spawn_until(stop, "reports", exchange::run(Arc::clone(parts)));
    spawn_until(stop, "network", network::run(Arc::clone(parts)));
    spawn_until(stop, "remediation", remediate::run(Arc::clone(parts)));
    spawn_until(stop, "certificate-renewal", renewal::run(parts.transport.clone(), Arc::clone(raft)));
    spawn_until(stop, "authority", authority::run(Arc::clone(parts)));
    spawn_until(stop, "monitor-hooks", Arc::clone(&hooks).monitor());
    spawn_lasting("node-hooks", hooks.follow_nodes(stop.clone()));
    spawn_until(stop, "address-list", Arc::clone(&parts.addresses).run(parts.config.node.data_dir.clone()));
    if let Some(samba) = &parts.config.samba {
        spawn_until(
            stop,
            "listening",
            listening::follow(samba.run_dir.clone(), Arc::clone(&parts.addresses)),
        );
    }
    if !parts.config.is_remote() {
        let judge = Arc::clone(parts);
        let addresses = Arc::clone(&parts.own_addresses).run(move || judge.able_to_take_over());
        spawn_until(stop, "public-addresses", addresses);
    }
    let with_storage = Arc::clone(parts);
    spawn_until(stop, "storage", async move { with_storage.storage.run().await });
    let logged = Arc::clone(&parts.smbd.lease);
    spawn_until(stop, "lease-expiries", async move { logged.log_expiries().await });
    spawn_until(stop, "failure-detector", leader_tasks::DownDeclarations::new(raft).run());
    spawn_until(stop, "idle-clients", Arc::clone(&parts.idle_clients).run(replica.clone(), lease));
    let report = async move { history.failovers.report(&replica).await };
    spawn_until(stop, "failover-reports", report);
}

/// Logs each SIGHUP and ignores it. Tools send SIGHUP after they have rotated log files. By default it would
/// end this process, and the SMB service with it.
async fn ignore_hang_ups(mut hang_ups: Signal) {
    while hang_ups.recv().await.is_some() {
        info!(
            "ignoring SIGHUP: there are no log files to reopen, and the configuration is only read at the start"
        );
    }
}

/// Waits until the local replica has caught up with the cluster. The state that was loaded from disk may lack
/// some log entries, even though this node already acted on them before it restarted.
async fn catch_up(parts: &Arc<Parts>, stop: &CancellationToken) -> anyhow::Result<()> {
    parts.smbd.replica.caught_up().await;
    placements::announce(parts).await?;
    spawn_until(stop, "placements", placements::keep(Arc::clone(parts)));
    Ok(())
}

/// Serves the local SMB server, whether that is Samba or another implementation. Returns only on failure.
async fn serve_smb(parts: &Arc<Parts>, point: &AttachPoint, stop: &CancellationToken) -> anyhow::Error {
    let lease = Arc::clone(&parts.smbd.lease);
    if parts.smbd.clusterd.is_none() {
        spawn_until(
            stop,
            "without-clusterd",
            smb_service::clusterd_link::stay_out(parts.smbd.replica.clone()),
        );
    }
    let Some(samba) = &parts.config.samba else {
        info!("no [samba] section: this node votes, and accepts an SMB server over gRPC");
        lease.serves_again();
        let point = point.clone();
        let self_fence = async move { lease.run_self_fence(|owner| point.self_fence(owner)).await };
        spawn_until(stop, "self-fence", self_fence);
        if let Err(error) = catch_up(parts, stop).await {
            return error;
        }
        return std::future::pending().await;
    };
    if let Err(error) = catch_up(parts, stop).await {
        return error;
    }
    if let service::Context { clusterd: Some(clusterd), lease, observations, .. } = parts.smbd.clone() {
        let serve = async move { clusterd.run(&lease, &observations).await };
        spawn_until(stop, "clusterd", serve);
    }
    let Config { node, storage, .. } = &*parts.config;
    let site = Site {
        public_addresses: Arc::clone(&parts.addresses),
        has_dfs: samba.dfs.is_some(),
        shares_storage: storage.as_ref().is_some_and(|storage| storage.is_on_all_nodes()),
        roots: node.data_dir.join("shares.json"),
    };
    let (service, listener) = match SmbService::start(samba, site, &parts.smbd, stop).await {
        Ok(prepared) => prepared,
        Err(error) => return error.into(),
    };
    if let Some(source) = samba.dfs_source(parts.config.node.id) {
        let parts = Arc::clone(parts);
        let links = async move { dfs::run(source, &parts.smbd.replica, &parts.smbd.observations).await };
        spawn_until(stop, "dfs", links);
    }
    // Ignore the result: the cell is set nowhere else, so this call cannot fail.
    let _ = parts.smb_service.set(Arc::clone(&service));
    lease.serves_again();
    info!(run_dir = %samba.run_dir.display(), "waiting for smbd");
    let fenced = Arc::clone(&service);
    let self_fence = async move { lease.run_self_fence(|owner| fenced.self_fence(owner)).await };
    spawn_until(stop, "self-fence", self_fence);
    spawn_lasting("smbd-socket", service.run(listener, Arc::clone(&parts.own_addresses), stop.clone()));
    std::future::pending().await
}

impl PeerRequestHandler for Parts {
    async fn report(&self, request: ReportRequest) -> NodeReport {
        if !request.share.is_empty() {
            return self.report_on_share(&statedb::ShareName::new(&request.share)).await;
        }
        let non_durable_opens =
            if request.with_non_durable_opens { self.non_durable_opens().await } else { None };
        NodeReport { non_durable_opens, ..self.report_for(&request) }
    }

    async fn is_settled(&self, open: DurableFileId, applied: u64) -> bool {
        let Some(service) = self.smb_service.get() else { return false };
        service.is_settled(open, applied).await
    }

    async fn is_unused(&self, file: FileKey) -> bool {
        match self.smb_service.get() {
            Some(service) => service.is_unused(file).await,
            // A server that uses gRPC reports its opens to the cluster.
            None => self.config.samba.is_none(),
        }
    }

    fn are_writers_settled(&self, writers: &[u32]) -> bool {
        self.smb_service.get().is_some_and(|service| service.are_writers_settled(writers))
    }

    async fn renew_certificate(&self, of: NodeId, serial: Vec<u8>) -> anyhow::Result<Option<String>> {
        renewal::sign(&self.transport, of, serial).await
    }

    async fn copy_authority(&self, to: NodeId, key_proof: Vec<u8>) -> CopyAuthorityResponse {
        self.authority_for(to, &key_proof).await
    }

    async fn remember_clients(&self, of: NodeId, clients: Vec<ConnectedClients>) -> Result<(), WireError> {
        let idle_clients = Arc::clone(&self.idle_clients);
        // Use a blocking thread, because there may be thousands of clients.
        os::run_blocking(move || idle_clients.remember(of, &clients)).await
    }
}

/// How long a node with an expired certificate waits for a file server, which may start later than it does.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Renews this node's certificate if it has expired.
async fn renew_expired_certificate(config: &Config) -> anyhow::Result<()> {
    let peers = config.cluster.nodes.iter().filter(|node| node.id != config.node.id);
    let peers = Vec::from_iter(peers.map(|node| node.address.clone()));
    let began_at = std::time::Instant::now();
    while let Err(error) = renewal::renew_if_expired(&config.node.tls, &peers).await {
        // Only a cluster that `holdfast init` has made is known to have its CA online.
        if config.node_file.is_none() || began_at.elapsed() >= RENEWAL_TIMEOUT {
            return Err(error);
        }
        warn!("{error:#}");
        tokio::time::sleep(RENEWAL_TIMEOUT / 10).await;
    }
    Ok(())
}

/// Loads this node's certificates, and reloads them when the files change.
fn transport(config: &Config) -> anyhow::Result<Transport> {
    if config.node.plain_text {
        warn!("TLS is disabled (plain text); every local user has full access to this node");
        return Ok(Transport::PlainText);
    }
    let tls = Tls::load(&config.node.tls).context("the certificates of this node cannot be used")?;
    let expected = CertificateName { role: Role::Node, which: config.node.id.to_string() };
    let name = tls.name();
    if name != expected {
        bail!("{} has the certificate of {name}, but this node is {expected}", config.node.tls.display());
    }
    let tls = Arc::new(tls);
    tls.follow_files().context("cannot start the thread that reads changed certificates")?;
    Ok(Transport::Tls(tls))
}

/// Opens the listener of this node's port, and the HTTP listener if one is configured.
fn listen(config: &Config) -> anyhow::Result<(TcpListener, Option<TcpListener>)> {
    let mut ports = Ports::inherit();
    let node = config.own_entry().context("node.toml has no entry for this node")?;
    let address: SocketAddr = match config.node.listen {
        Some(address) => address,
        None => {
            let address = node.address.to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
            let address = address.with_context(|| {
                format!("cannot resolve the address of this node, {}; set [node] listen", node.address)
            })?;
            // Reject a host name that resolves to a loopback address. This is common, because Debian's
            // installer writes such an entry to /etc/hosts.
            if address.ip().is_loopback() && !is_loopback(&node.address) {
                bail!(
                    "{} resolves to the loopback address {address}, which other nodes cannot reach; correct /etc/hosts, or set [node] listen",
                    node.address
                );
            }
            address
        }
    };
    let listener = ports.listen("port", address).with_context(|| {
        format!("cannot listen on {address}: is another holdfast running as node {}?", config.node.id)
    })?;
    let http = config.node.http.map(|address| {
        let listener = ports.listen("http", address);
        listener.with_context(|| format!("cannot listen on {address}, the address of [node] http"))
    });
    ports.close_unused();
    Ok((listener, http.transpose()?))
}

/// Fails if another process responds at this node's address. Two sidecars with the same id could vote twice
/// in one term.
async fn require_to_be_alone(
    config: &Config,
    transport: &Transport,
    process_nonce: u64,
) -> anyhow::Result<()> {
    let address = &config.own_entry().context("node.toml has no entry for this node")?.address;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(SELF_CHECK_TIMEOUT)
        .timeout(SELF_CHECK_TIMEOUT);
    let status = async {
        let mut client = OpsClient::new(transport.channel(&endpoint, address, None));
        anyhow::Ok(client.status(StatusRequest::default()).await?.into_inner())
    };
    match status.await {
        Ok(status) if status.process_nonce == process_nonce => Ok(()),
        Ok(status) => bail!(
            "another holdfast (node {}) answers at {address}, the address of node {}: two nodes must not have the same id; correct node.toml",
            status.node_id,
            config.node.id
        ),
        Err(error) => {
            // This is not fatal: the address may be reachable only from other nodes.
            warn!(%address, error = format!("{error:#}"), "this node cannot reach itself at its address in the cluster");
            Ok(())
        }
    }
}
