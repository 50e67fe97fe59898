//! `holdfast container`: runs a whole node without systemd. See `docs/operating/entry-point.md`.
//!
//! The daemons exit as a normal part of a self-fence or a drain. This process then stays alive and restarts
//! them itself. If it exited too, the container engine would restart the container only after a back-off
//! delay. This process exits in only two cases: it receives a signal, or it finds a configuration error
//! before Samba has started for the first time.

mod daemons;
mod drain;
mod enrolment;
mod environment;
mod health;
mod image;
mod passwords;
mod processes;
mod syslog;

use std::convert::Infallible;
use std::future::pending;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use daemon::api::http;
use daemon::config::Config;
use daemon::setup::from_secret::{Settings, Volume};
use daemon::telemetry::{self, LogFormat};
use proto::pb::ops::v1::{NodeStatus, StatusResponse};
use steering::idle_clients::own_addresses;
use support::log_queue::LOG;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::info;

use self::daemons::Daemons;
use self::environment::Environment;
pub(super) use self::environment::{Overrides, VARIABLES};
use self::health::{Health, Phase};
use self::image::Image;
use self::processes::Processes;
use super::connect::{Target, connect_to_socket};
use super::ui::Page;

const VOLUME: &str = "/var/lib/holdfast";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The minimum interval between log messages that explain what the container is waiting for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn run() -> anyhow::Result<()> {
    let environment = Environment::read()?;
    telemetry::start_writer(io::stdout()).context("cannot start the thread that writes the log")?;
    telemetry::init(&environment.log, LogFormat::Text, || &LOG)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(run_until_stopped(environment));
    // Do not wait for the runtime's threads, because a hung DNS lookup would delay the container's exit.
    runtime.shutdown_background();
    LOG.finish(None);
    result
}

async fn run_until_stopped(environment: Environment) -> anyhow::Result<()> {
    // Install the signal handlers first. The kernel discards signals for which process 1 has no handler.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let _ignored = signal(SignalKind::hangup())?;
    let ended_children = signal(SignalKind::child())?;

    let image = Image::examine(&environment)?;
    let volume = Volume::open(Path::new(VOLUME), &environment.secret)?;
    let probes = listen(on_all_addresses(health::PORT), "health and metrics").await?;
    let page = match environment.ui {
        Some(address) => Some(listen(address, "HOLDFAST_UI").await?),
        None => None,
    };
    let node = Node {
        environment,
        image,
        volume,
        processes: Processes::new()?,
        health: Health::default(),
        stop: CancellationToken::new(),
    };
    let signals = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        info!("stopping this node");
        node.health.enter(Phase::Stopping);
        node.stop.cancel();
    };
    let background = async {
        tokio::join!(
            signals,
            syslog::forward(),
            node.processes.reap(ended_children),
            http::serve(probes, node.health.clone(), CancellationToken::new()),
            serve_page(page, &node.volume),
        );
        pending::<Infallible>().await
    };
    tokio::select! {
        biased;
        never = background => match never {},
        result = node.run() => result,
    }
}

/// The state that lives as long as the container, across restarts of the daemons.
struct Node {
    environment: Environment,
    image: Image,
    volume: Volume,
    processes: Processes,
    health: Health,
    /// This token is cancelled when the container receives SIGTERM.
    stop: CancellationToken,
}

impl Node {
    async fn run(&self) -> anyhow::Result<()> {
        let Self { environment, image, volume, stop, .. } = self;
        let settings = Settings {
            cluster: environment.cluster.clone(),
            topology: environment.topology,
            storage: environment.storage.or(image.storage),
            listen: on_all_addresses(environment.port()),
            http: health::SIDECAR,
            log: environment.log.clone(),
            smbd: image.smbd.clone(),
        };
        // The loop normally runs once. It repeats if this node was waiting to form a new cluster, but has
        // discovered an existing cluster in which it needs a different id.
        while let Some(node_file) = stop.run_until_cancelled(enrolment::find_id(environment, volume)).await {
            let config = volume.install(&settings, &node_file?)?;
            image::arrange(&config)?;
            info!(node_id = config.node.id, address = environment.own.address, "starting this node");
            let daemons = Daemons { environment, image, config: &config, processes: &self.processes };
            daemons.run_during(self.serve(&config)).await?;
        }
        Ok(())
    }

    /// Brings the node into service, and drains it when the container is stopped. Returns when the daemons
    /// have to stop.
    async fn serve(&self, config: &Config) -> anyhow::Result<()> {
        let refuted = enrolment::until_id_is_refuted(&self.environment, &self.volume, config.node.id);
        let start = async {
            tokio::select! {
                never = drain::undo(config) => match never {},
                () = health::until_able_to_take_over(config) => {}
            }
            self.health.enter(Phase::Running);
            info!("this node is ready");
            pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {}
            result = refuted => return result,
            never = start => match never {},
        }
        drain::before_stop(config).await;
        Ok(())
    }
}

async fn serve_page(listener: Option<TcpListener>, volume: &Volume) {
    let Some(listener) = listener else { return };
    let target = Target { address: None, tls: None, config: volume.config_file() };
    let page = Page::new(retry("the sidecar", async || target.connect().await).await, &target);
    if let Ok(mut address) = listener.local_addr() {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        print_line(&format!("The page of this cluster is at {}", page.url(address)));
    }
    http::serve(listener, page, CancellationToken::new()).await;
}

/// Writes a line to standard output, whatever the log filter is. Never blocks.
fn print_line(line: &str) {
    // This write cannot fail. If the log queue is full, it drops the line and counts it.
    let _ = (&LOG).write_all(format!("{line}\n").as_bytes());
}

async fn listen(address: SocketAddr, purpose: &str) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address} for {purpose}"))
}

/// Returns the wildcard address for `port`. The IPv6 wildcard would accept both IPv6 and IPv4, but many
/// containers have no IPv6. So this function returns the IPv6 wildcard only if the container has a routable
/// IPv6 address, and the IPv4 wildcard otherwise.
fn on_all_addresses(port: u16) -> SocketAddr {
    let is_routable_ipv6 = |address: &IpAddr| match address {
        IpAddr::V4(_) => false,
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    if own_addresses().unwrap_or_default().iter().any(is_routable_ipv6) {
        (Ipv6Addr::UNSPECIFIED, port).into()
    } else {
        (Ipv4Addr::UNSPECIFIED, port).into()
    }
}

/// Repeats `attempt` until it succeeds. During a long wait, the error is logged whenever it changes.
async fn retry<T>(awaited: &str, mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> T {
    let mut logged_at = Instant::now();
    let mut logged = String::new();
    loop {
        let why = match attempt().await {
            Ok(value) => return value,
            Err(error) => format!("{error:#}"),
        };
        if why != logged && logged_at.elapsed() >= REMINDER_INTERVAL {
            info!(why, "waiting for {awaited}");
            logged_at = Instant::now();
            logged = why;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn local_status(config: &Config) -> anyhow::Result<StatusResponse> {
    connect_to_socket(&config.node.operator_socket).await?.status().await
}

/// Finds the responding node's own entry in a status response.
fn own_entry(status: &StatusResponse) -> anyhow::Result<&NodeStatus> {
    let own = status.nodes.iter().find(|node| node.node_id == status.node_id);
    own.context("this node was removed from the cluster: empty its volume to add it again")
}
