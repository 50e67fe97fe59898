//! Read-only HTTP endpoints: a node's health and metrics. `cli/ui.rs` uses the same server for its page.
//!
//! | path | response |
//! |---|---|
//! | `/livez` | 200 while this process is alive |
//! | `/readyz` | 200 if new clients should come here, otherwise 503; the body has the cluster's verdict |
//! | `/metrics` | all metrics, in the Prometheus text format |
//!
//! Responses contain no names of users, files or shares, so the port may be exposed to other machines. To
//! prevent DNS rebinding, a loopback listener rejects requests whose `Host` is not a loopback name.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::net::connection_limits::{ConnectionLimits, check_reserve};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::encoding::prometheus_text;
use support::tasks;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::readiness;
use crate::parts::Parts;

/// Timeout for reading a request header. Also the idle timeout of a connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum lifetime of a connection, so that a stalled client cannot occupy a connection slot forever.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Backoff after a failed `accept`.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

const TEXT: &str = "text/plain; charset=utf-8";

/// An HTTP response whose whole body is in memory.
pub type Answer = Response<Full<Bytes>>;

/// A request handler for one listener.
pub trait Site: Send + Sync + 'static {
    /// The response to a GET or HEAD.
    fn answer(&self, uri: &Uri) -> impl Future<Output = Answer> + Send;
}

/// Serves the requests of all connections until `stop` is cancelled.
pub async fn serve(listener: TcpListener, site: impl Site, stop: CancellationToken) {
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback());
    let site = Arc::new(site);
    let limits = ConnectionLimits::default();
    let accept = async {
        loop {
            let accepted = listener.accept().await;
            let (stream, remote) =
                match accepted.and_then(|connection| check_reserve(&connection.0).map(|()| connection)) {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        debug!(%error, "failed to accept an HTTP connection");
                        tokio::time::sleep(ACCEPT_AGAIN_AFTER).await;
                        continue;
                    }
                };
            let site = Arc::clone(&site);
            let stop = stop.clone();
            let permit = limits.admit(remote.ip());
            tasks::spawn_reader(async move {
                tokio::select! {
                    _ = tokio::time::timeout(CONNECTION_TIMEOUT, converse(stream, site, is_loopback)) => {}
                    () = permit.lost() => debug!(%remote, "connection limit reached; closing an HTTP connection"),
                    () = stop.cancelled() => {}
                }
            });
        }
    };
    let _ = stop.run_until_cancelled(accept).await;
}

async fn converse(stream: TcpStream, site: Arc<impl Site>, is_loopback: bool) {
    let site = &site;
    let answer = service_fn(|request| async move {
        Ok::<_, Infallible>(match refusal(&request, is_loopback) {
            Some(refusal) => refusal,
            None => site.answer(request.uri()).await,
        })
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    if let Err(error) = builder.serve_connection(TokioIo::new(stream), answer).await {
        debug!(%error, "HTTP connection failed");
    }
}

/// Rejects methods other than GET and HEAD, and possible DNS rebinding.
fn refusal(request: &Request<Incoming>, is_loopback: bool) -> Option<Answer> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Some(text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed\n"));
    }
    if is_loopback && !names_loopback(request.headers()) {
        let refusal = "the Host header must be 127.0.0.1, [::1] or localhost\n";
        return Some(text(StatusCode::MISDIRECTED_REQUEST, refusal));
    }
    None
}

/// Whether the `Host` of a request is a loopback address or `localhost`, with any port.
fn names_loopback(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(HOST).and_then(|host| host.to_str().ok()) else { return false };
    let host = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

/// Health and metrics of this node.
impl Site for Arc<Parts> {
    async fn answer(&self, uri: &Uri) -> Answer {
        match uri.path() {
            "/livez" => text(StatusCode::OK, "ok\n"),
            "/readyz" => match readiness::answer(self) {
                (true, body) => text(StatusCode::OK, body),
                (false, body) => text(StatusCode::SERVICE_UNAVAILABLE, body),
            },
            "/metrics" => content(StatusCode::OK, prometheus_text::CONTENT_TYPE, self.metrics().await),
            _ => text(StatusCode::NOT_FOUND, "try /livez, /readyz or /metrics\n"),
        }
    }
}

/// A response in plain text.
pub fn text(status: StatusCode, text: impl Into<Bytes>) -> Answer {
    content(status, TEXT, text)
}

/// A response with this MIME type.
pub fn content(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Answer {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_loopback_pass() {
        let passes = |host: &'static str| {
            let host = [(HOST, HeaderValue::from_static(host))];
            names_loopback(&host.into_iter().collect())
        };
        for host in ["127.0.0.1:9400", "127.0.0.9", "localhost:9400", "LocalHost", "[::1]:9400", "[::1]"] {
            assert!(passes(host), "{host}");
        }
        for host in [
            "evil.example",
            "evil.example:9400",
            "127.0.0.1.evil.example",
            "localhost.evil.example:1",
            "",
            ":",
        ] {
            assert!(!passes(host), "{host}");
        }
        assert!(!names_loopback(&HeaderMap::new()), "a request without a Host");
    }
}
