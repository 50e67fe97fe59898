//! Health and metrics of the container.
//!
//! The entry point listens on the health port itself, so that a probe does not fail merely because the
//! sidecar is restarting or has not started yet.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use daemon::api::http::{Answer, Site, content, text};
use daemon::config::Config;
use hyper::{StatusCode, Uri};
use parking_lot::Mutex;
use prometheus_client::encoding::prometheus_text;
use proto::pb::ops::v1::NodeStatus;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{local_status, own_entry, retry};

pub(super) const PORT: u16 = 7480;

/// Where the sidecar serves its own health and metrics.
pub(super) const SIDECAR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7481);

/// How long a request waits for the sidecar.
const SIDECAR_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts to reach the sidecar.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// If no node has been able to take over clients for this long, the container reports itself as ready anyway.
/// A problem that lasts so long is not just a startup delay. It is then better to serve clients with
/// unprotected handles than not to serve them at all.
const UNPROTECTED_AFTER: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Default)]
pub(super) enum Phase {
    #[default]
    Starting,
    Running,
    Stopping,
}

#[derive(Clone, Default)]
pub(super) struct Health(Arc<Mutex<Phase>>);

impl Health {
    pub(super) fn enter(&self, phase: Phase) {
        *self.0.lock() = phase;
    }
}

impl Site for Health {
    async fn answer(&self, uri: &Uri) -> Answer {
        let unavailable = |why: &'static str| text(StatusCode::SERVICE_UNAVAILABLE, why);
        let phase = *self.0.lock();
        match (uri.path(), phase) {
            ("/livez", _) => text(StatusCode::OK, "ok\n"),
            ("/readyz", Phase::Starting) => unavailable("this node cannot take over yet; its log says why\n"),
            ("/readyz", Phase::Stopping) => unavailable("this node is stopping\n"),
            (path, _) => match timeout(SIDECAR_TIMEOUT, ask_sidecar(path)).await {
                Ok((status, body)) if path == "/metrics" => {
                    content(status, prometheus_text::CONTENT_TYPE, body)
                }
                Ok((status, body)) => text(status, body),
                Err(_) => unavailable("the sidecar does not respond\n"),
            },
        }
    }
}

async fn ask_sidecar(path: &str) -> (StatusCode, String) {
    loop {
        match get(path).await {
            Some(response) => return response,
            None => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Fetches a path from the sidecar. HTTP/1.0 keeps this simple: the body ends when the connection closes.
async fn get(path: &str) -> Option<(StatusCode, String)> {
    let mut stream = TcpStream::connect(SIDECAR).await.ok()?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

/// Waits until this node can take over clients, so that a rolling restart can safely stop the next node.
pub(super) async fn until_able_to_take_over(config: &Config) {
    let mut unprotected_since = None;
    let is_able = async || {
        let since = unprotected_since.take().unwrap_or_else(Instant::now);
        let status = local_status(config).await?;
        let own = own_entry(&status)?;
        ensure!(status.has_quorum, "no quorum; a new cluster needs all founders, with the same secret");
        ensure!(own.drain.is_none(), "it is drained; `holdfast nodes undrain {}` ends that", own.name);
        ensure!(own.votes, "it does not vote yet");
        ensure!(own.up, "its smbd does not serve yet");
        if !own.can_take_over {
            let why = own.obstacles.join("; ");
            // Keep waiting if another node has handles. If this node reported itself as ready, a rolling
            // restart would go on to stop that other node, and no node could take over its handles.
            let has_handles = |node: &NodeStatus| node.node_id != own.node_id && node.opens > 0;
            ensure!(
                !status.nodes.iter().any(|node| node.up && (node.can_take_over || has_handles(node))),
                why
            );
            unprotected_since = Some(since);
            ensure!(since.elapsed() >= UNPROTECTED_AFTER, why);
            warn!(why, "no node can take over; admitting clients whose handles are not protected");
        }
        Ok(())
    };
    retry("this node to be able to take over", is_able).await;
}
