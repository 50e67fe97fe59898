//! `holdfast run`: starts the parts of the sidecar, and stops them in order.

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, bail};
use frame::LeaseWriter;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use proto::WireError;
use proto::pb::ops::v1::ops_client::OpsClient;
use proto::pb::ops::v1::{NodeReport, StatusRequest};
use proto::pb::raft::v1::ConnectedClients;
use statedb::{ClusterVersion, DurableFileId, NodeId};
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;
use tracing::{debug, info, warn};

use crate::api::failovers;
use crate::api::http;
use crate::api::metrics::exposition::Sources;
use crate::api::readiness::Readiness;
use crate::api::rpc;
use crate::api::rpc::attach::AttachPoint;
use crate::api::rpc::events::EventService;
use crate::api::rpc::handles::HandleService;
use crate::api::rpc::listen::{self, Sorted};
use crate::api::rpc::ops::OpsService;
use crate::api::rpc::report::Reporter;
use crate::cluster::leader_tasks;
use crate::cluster::liveness;
use crate::cluster::net::access::{CertificateName, Role};
use crate::cluster::net::tls::Tls;
use crate::cluster::net::transport::Transport;
use crate::cluster::raft::{Answers, LogLimits, RaftNode, RaftNodeConfig};
use crate::cluster::service_lease::ServiceLease;
use crate::config::{Config, is_loopback};
use crate::smbd::hooks::Hooks;
use crate::smbd::problems::Problems;
use crate::smbd::processes::Processes;
use crate::smbd::service::SmbService;
use crate::steering::dfs;
use crate::steering::idle_clients::IdleClients;
use crate::steering::public_addresses::{self, OwnAddresses};
use crate::support::os;

/// How long this node's own address may take to answer. This process itself gives the answer.
const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long open connections may take to end when this process shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// File mode of the lease page beside the unix socket for SMB servers. The users of the socket may read the
/// page.
const LEASE_PAGE_MODE: u32 = 0o640;

/// Runs this node until a signal ends it. `newest_version` is the newest cluster version that it supports.
///
/// # Errors
///
/// If the node cannot start or cannot continue. The error says what failed and what to do.
pub fn run(config: Config, newest_version: ClusterVersion) -> anyhow::Result<()> {
    allow_all_descriptors();
    raise_priority();
    // One thread runs all tasks. A change of an open is a chain of short steps, and between threads each step
    // would cost a system call. Slow work has its own threads: the disk, libtdb, snapshots.
    //
    // This scheduler runs the oldest task first, so all requests that have arrived share the next write. The
    // scheduler for several threads runs the newest task first, so each request would get its own write.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // As a task, so that a panic becomes an error.
    let result = runtime.block_on(runtime.spawn(run_until_stopped(Arc::new(config), newest_version)));
    // A thread that is still blocked must not delay the end of this process.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result?
}

/// Gives this process a higher priority than the processes of `smbd`, which wait for it. After the death of a
/// node, a thousand of them may start at once. Without the permission for this, the priority stays normal.
fn raise_priority() {
    /// High enough to run before ordinary processes. -20 is the highest priority.
    const NICENESS: i32 = -10;

    // SAFETY: takes numbers. Threads inherit the value from the one that starts them, which is this one.
    #[expect(unsafe_code, reason = "no crate that is used here sets it")]
    let set = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
    if set != 0 {
        let error = std::io::Error::last_os_error();
        debug!(%error, "this process keeps its normal priority; CAP_SYS_NICE or Nice= in its unit can raise it");
    }
}

/// Raises the limit of open files as far as possible. Each `smbd` process takes two file descriptors here,
/// and a shell usually sets the limit to 1024.
fn allow_all_descriptors() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        warn!(%error, "cannot raise the limit of open files; a large SMB service may reach it");
    }
}

async fn run_until_stopped(config: Arc<Config>, newest_version: ClusterVersion) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(ignore_hang_ups(signal(SignalKind::hangup())?));
    let process_nonce = rand::random();
    let listener = listen(&config)?;
    let transport = transport(&config)?;
    info!(node_id = config.node.id, address = %listener.local_addr()?, version = env!("HOLDFAST_VERSION"), "starting");

    let http_listener = match config.node.http {
        Some(address) => Some(http::listen(address).await?),
        None => None,
    };
    let lease = Arc::new(ServiceLease::new());
    let lease_page = config.lease_page();
    let resumed = match &lease_page {
        Some(page) => lease.resume(page, NodeId(config.node.id))?,
        None => None,
    };
    if let Some((owner, main_process)) = resumed
        && let Some(ended) = Arc::new(Processes::new(main_process)).watch(main_process)?
    {
        let lease = Arc::clone(&lease);
        tokio::spawn(async move {
            ended.await;
            lease.end(owner);
        });
    }
    let kept = resumed.map(|_| {
        let configured = config.cluster.public_addresses.clone();
        tokio::spawn(public_addresses::keep(configured, Arc::clone(&lease)))
    });
    let raft = RaftNode::start(RaftNodeConfig {
        id: NodeId(config.node.id),
        voters: config
            .cluster
            .nodes
            .iter()
            .map(|member| (NodeId(member.id), member.address.clone()))
            .collect(),
        transport: transport.clone(),
        data_dir: config.node.data_dir.clone(),
        memory_dir: config.node.memory_dir.clone(),
        log_limits: LogLimits::DEFAULT,
        timing: config.cluster.timing,
        lease: Arc::clone(&lease),
        fingerprint: config.cluster.fingerprint(),
        limits: config.cluster.limits.into(),
        newest_version,
    })
    .await
    .with_context(|| format!("cannot start on {}", config.node.data_dir.display()))?;

    let stop = CancellationToken::new();
    let point = AttachPoint::new(
        Arc::clone(&raft),
        Arc::clone(&lease),
        NodeId(config.node.id),
        config.samba.is_none(),
        stop.clone(),
    );
    if config.samba.is_none()
        && let Some(page) = &lease_page
    {
        lease.show_in(LeaseWriter::create(page, LEASE_PAGE_MODE)?);
        match resumed {
            Some((owner, _)) => {
                let point = point.clone();
                tokio::spawn(async move { point.expect_back(owner).await });
            }
            None => lease.unbind(),
        }
    }
    let smb_service = Arc::new(OnceLock::new());
    let problems = Arc::new(Problems::default());
    let idle_clients = Arc::new(IdleClients::default());
    let own_addresses = Arc::new(OwnAddresses::new(
        config.cluster.public_addresses.clone(),
        config.samba.is_some(),
        Arc::clone(&raft),
        Arc::clone(&lease),
    ));
    let reporter = Reporter::new(
        Arc::clone(&config),
        Arc::clone(&raft),
        transport.clone(),
        Arc::clone(&problems),
        Arc::clone(&idle_clients),
        Arc::clone(&smb_service),
        Arc::clone(&own_addresses),
    );
    let answers = PeerAnswers {
        smb_service: Arc::clone(&smb_service),
        reporter: reporter.clone(),
        idle_clients: Arc::clone(&idle_clients),
    };
    let mut serving = JoinSet::new();
    let Sorted { calls, peer_streams, beats } =
        listen::sorted(listener, transport.clone()).context("cannot start the listener thread")?;
    raft.liveness().serve(beats);
    let serve_peer_streams = Arc::clone(&raft).serve_peer_streams(peer_streams);
    tokio::spawn(stop.clone().run_until_cancelled_owned(serve_peer_streams));
    let peers = raft.server(answers);
    let handles = HandleService::server(Arc::clone(&raft), point.clone());
    let events = EventService::server(Arc::clone(&raft), point.clone());
    let ops = OpsService::new(Arc::clone(&config), Arc::clone(&raft), reporter, process_nonce).server();
    let readiness = Readiness::new(Arc::clone(&raft), Arc::clone(&problems));
    let health = readiness.clone().grpc(stop.clone()).await;
    // The same services at each socket: the role of a caller decides what it may use.
    let services = || {
        listen::server()
            .add_service(rpc::reflection())
            .add_service(health.clone())
            .add_service(peers.clone())
            .add_service(handles.clone())
            .add_service(events.clone())
            .add_service(ops.clone())
    };
    let stopped = || stop.clone().cancelled_owned();
    serving.spawn(services().serve_with_incoming_shutdown(listen::calls(calls), stopped()));
    require_to_be_alone(&config, &transport, process_nonce).await?;
    let operator_socket = listen::for_operators(&config.node.operator_socket)?;
    let operators = listen::incoming(operator_socket, Role::Operator);
    serving.spawn(services().serve_with_incoming_shutdown(operators, stopped()));
    if let Some(path) = &config.node.handle_socket {
        let servers = listen::incoming(listen::at_socket("handle_socket", path)?, Role::SmbServer);
        serving.spawn(services().serve_with_incoming_shutdown(servers, stopped()));
        info!(path = %path.display(), "serving SMB servers on this machine at a unix socket");
    }

    if let Some(listener) = http_listener {
        let (raft, lease, problems) = (Arc::clone(&raft), Arc::clone(&lease), Arc::clone(&problems));
        let (idle_clients, own_addresses) = (Arc::clone(&idle_clients), Arc::clone(&own_addresses));
        info!(address = ?listener.local_addr().ok(), "serving health and metrics over HTTP");
        let sources = Sources { raft, lease, problems, idle_clients, own_addresses, transport };
        let site = http::Monitoring { readiness, sources };
        tokio::spawn(http::serve(listener, site, stop.clone()));
    }
    let node = NodeId(config.node.id);
    tokio::spawn(failovers::report(Arc::clone(&raft), node, stop.clone()));
    tokio::spawn(leader_tasks::run(Arc::clone(&raft), stop.clone()));
    tokio::spawn(leader_tasks::hand_over_while_drained(Arc::clone(&raft), stop.clone()));
    let hooks = Arc::new(Hooks::new(config.node.hooks_dir.clone(), &config.node.data_dir, Arc::clone(&raft)));
    tokio::spawn(Arc::clone(&hooks).follow_nodes(stop.clone()));
    tokio::spawn(Arc::clone(&own_addresses).run(stop.clone()));
    if let Some(kept) = kept {
        kept.abort();
    }
    tokio::spawn(liveness::lead(Arc::clone(&raft), stop.clone()));
    tokio::spawn(idle_clients.run(Arc::clone(&raft), Arc::clone(&lease), stop.clone()));
    let beside = tokio::spawn(serve(
        Arc::clone(&config),
        Arc::clone(&raft),
        lease,
        point,
        Arc::clone(&smb_service),
        (problems, hooks, own_addresses),
        stop.clone(),
    ));

    let ended = tokio::select! {
        _ = terminate.recv() => Ok("SIGTERM"),
        _ = interrupt.recv() => Ok("SIGINT"),
        failure = raft.failed() => Err(anyhow::Error::new(failure).context("this node cannot continue")),
        failure = beside => match failure {
            Ok(Ok(())) => Ok("the end of the service"),
            Ok(Err(error)) => Err(error),
            Err(error) => Err(error.into()),
        },
    };
    stop.cancel();
    // The caller reports an error.
    if let Ok(reason) = &ended {
        info!(reason, "shutting down");
    }
    if let Some(service) = smb_service.get() {
        service.settle().await;
    }
    raft.shutdown().await;
    let served = async { while serving.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, served).await.is_err() {
        warn!("closing connections that are still open");
    }
    ended.map(drop)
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

/// Serves the SMB service beside this node, Samba or another SMB server.
async fn serve(
    config: Arc<Config>,
    raft: Arc<RaftNode>,
    lease: Arc<ServiceLease>,
    point: AttachPoint,
    smb_service: Arc<OnceLock<Arc<SmbService>>>,
    (problems, hooks, own_addresses): (Arc<Problems>, Arc<Hooks>, Arc<OwnAddresses>),
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let Some(samba) = &config.samba else {
        info!("no [samba] section: this node votes, and accepts an SMB server over gRPC");
        lease.serves_again();
        let fenced = lease.run_fencing(|owner| point.fence(owner));
        let _ = stop.run_until_cancelled(fenced).await;
        return Ok(());
    };
    // The restored state may be older than the answers that this node gave before its restart. So no request
    // is answered from it.
    tokio::select! {
        () = raft.caught_up() => {}
        () = stop.cancelled() => return Ok(()),
    }
    let (service, listener): (Arc<SmbService>, UnixListener) = SmbService::prepare(
        &config,
        samba,
        Arc::clone(&raft),
        Arc::clone(&lease),
        Arc::clone(&problems),
        hooks,
        &stop,
    )
    .await?;
    tokio::spawn(dfs::run(Arc::clone(&config), raft, problems, stop.clone()));
    // It is set only here.
    let _ = smb_service.set(Arc::clone(&service));
    lease.serves_again();
    info!(run_dir = %samba.run_dir.display(), "waiting for smbd");
    let fenced = {
        let service = Arc::clone(&service);
        async move { lease.run_fencing(|owner| service.fence(owner)).await }
    };
    tokio::spawn(stop.clone().run_until_cancelled_owned(fenced));
    service.run(listener, own_addresses, stop).await;
    Ok(())
}

/// Answers the questions of peers that do not concern Raft.
struct PeerAnswers {
    /// Set when the service for the Samba beside this node has started.
    smb_service: Arc<OnceLock<Arc<SmbService>>>,
    reporter: Reporter,
    idle_clients: Arc<IdleClients>,
}

impl Answers for PeerAnswers {
    async fn report(&self, with_non_durable_opens: bool) -> NodeReport {
        self.reporter.report(with_non_durable_opens).await
    }

    async fn is_settled(&self, open: DurableFileId, applied: u64) -> bool {
        // There is a lookup only under CTDB.
        match self.smb_service.get().and_then(|service| service.open_lookup()) {
            Some(open_lookup) => open_lookup.is_settled(open, applied).await,
            None => false,
        }
    }

    async fn remember_clients(&self, of: NodeId, clients: Vec<ConnectedClients>) -> Result<(), WireError> {
        let idle_clients = Arc::clone(&self.idle_clients);
        // On another thread, because there may be thousands of them.
        os::run_blocking(move || idle_clients.remember(of, &clients)).await
    }
}

/// Reads the certificates of this node, which are read again when they change.
fn transport(config: &Config) -> anyhow::Result<Transport> {
    if config.node.plain_text {
        warn!("plain text: every user of this machine can do everything with this node");
        return Ok(Transport::PlainText);
    }
    let tls = Tls::load(&config.node.tls).context("the certificates of this node cannot be used")?;
    let expected = CertificateName { role: Role::Node, which: config.node.id.to_string() };
    let name = tls.name();
    if name != expected {
        bail!("{} has the certificate of {name}, and this is {expected}", config.node.tls.display());
    }
    let tls = Arc::new(tls);
    tls.follow_files().context("cannot start the thread that reads changed certificates")?;
    Ok(Transport::Tls(tls))
}

fn listen(config: &Config) -> anyhow::Result<TcpListener> {
    let member = config.member().context("the configuration does not name its own node")?;
    let address: SocketAddr = match config.node.listen {
        Some(address) => address,
        None => {
            let address = member.address.to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
            let address = address.with_context(|| {
                format!("cannot resolve the address of this node, {}; set [node] listen", member.address)
            })?;
            // Debian's installer writes such a line for the machine's own name.
            if address.ip().is_loopback() && !is_loopback(&member.address) {
                bail!(
                    "{} is {address} on this machine, where no other node reaches it; correct /etc/hosts, or set [node] listen",
                    member.address
                );
            }
            address
        }
    };
    let listener = TcpListener::bind(address).with_context(|| {
        format!("cannot listen on {address}: is another holdfast running as node {}?", config.node.id)
    })?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Fails if another process answers at this node's address. Two sidecars with the same id could vote twice in
/// one term.
async fn require_to_be_alone(
    config: &Config,
    transport: &Transport,
    process_nonce: u64,
) -> anyhow::Result<()> {
    let address = &config.member().context("the configuration does not name its own node")?.address;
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
            "another holdfast (node {}) answers at {address}, the address of node {}: two nodes must not have the same id; set [node] id",
            status.node_id,
            config.node.id
        ),
        Err(error) => {
            // The address may be reachable only for peers.
            warn!(%address, error = format!("{error:#}"), "this node cannot reach itself at its address in the cluster");
            Ok(())
        }
    }
}
