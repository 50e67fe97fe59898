//! Connects a command to a node, through the local unix socket or by address.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use cluster::net::transport::Transport;
use daemon::config::Config;
use pki::tls::Tls;
use proto::pb::events::v1::event_service_client::EventServiceClient;
use proto::pb::ops::v1::ops_client::OpsClient;
use proto::pb::ops::v1::{StatusRequest, StatusResponse};
use support::config::{is_host_and_port, is_loopback};
use support::error_chain::chain;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

/// Timeout for connecting and for each response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a command retries while the local sidecar restarts, and the retry interval.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2);
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// The node to query.
#[derive(Clone, Debug, Args)]
pub struct Target {
    /// The node to query, as host:port. Without this option, the sidecar on this machine is queried.
    #[arg(long, value_name = "HOST:PORT", env = address_variable(), conflicts_with = "config")]
    pub address: Option<String>,
    /// The directory that contains the operator or viewer certificate to use with --address.
    #[arg(long, value_name = "DIR", env = "HOLDFAST_TLS")]
    pub tls: Option<PathBuf>,
    /// This node's configuration file, which is used to find the local sidecar.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG", default_value = "/etc/holdfast/holdfast.toml")]
    pub config: PathBuf,
}

/// Returns the name of the environment variable that supplies the default for `--address`. Returns `None` in
/// a container. There, `HOLDFAST_ADDRESS` has another meaning: it holds the node's own address. Commands in a
/// container use the local socket.
fn address_variable() -> Option<&'static str> {
    (!super::in_container::is_inside()).then_some("HOLDFAST_ADDRESS")
}

/// A connection to a node.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The node's address: host:port, or the path of its unix socket.
    pub address: String,
    /// The gRPC channel, for services that have no accessor method here.
    pub channel: Channel,
}

impl Target {
    /// Connects to the node.
    ///
    /// # Errors
    ///
    /// Fails if no node is specified, if the node cannot be reached, or if the certificate cannot be used.
    pub async fn connect(&self) -> anyhow::Result<Connection> {
        match &self.address {
            Some(address) => connect_to_address(address, self.tls.as_deref()).await,
            None => {
                let config = Config::load(&self.config)
                    .context("cannot tell which node to query; give --address HOST:PORT or --config FILE")?;
                connect_to_socket(&config.node.operator_socket).await
            }
        }
    }
}

pub(super) async fn connect_to_socket(path: &Path) -> anyhow::Result<Connection> {
    let address = path.display().to_string();
    let endpoint = endpoint(format!("unix:{address}"))?;
    let asked_at = Instant::now();
    let connected = loop {
        let connected = endpoint.connect().await;
        // Retry a refused connection, because the sidecar may be restarting. Its old socket refuses
        // connections until the new sidecar listens.
        let is_refused =
            connected.as_ref().is_err_and(|error| has_kind(error, io::ErrorKind::ConnectionRefused));
        let waits = is_refused && asked_at.elapsed() < RESTART_TIMEOUT;
        if !waits {
            break connected;
        }
        sleep(TRY_AGAIN_AFTER).await;
    };
    let is_denied = connected.as_ref().is_err_and(|error| has_kind(error, io::ErrorKind::PermissionDenied));
    let channel = connected.with_context(|| match super::last_exit::read(path).filter(|_| !is_denied) {
        Some(note) => format!("cannot connect to the sidecar of this machine at {address}: {note}"),
        None => format!(
            "cannot connect to the sidecar of this machine at {address}; is `holdfast run` running, and are you root or in the group holdfast?"
        ),
    })?;
    Ok(Connection { address, channel })
}

fn has_kind(error: &tonic::transport::Error, kind: io::ErrorKind) -> bool {
    let causes = std::iter::successors(error.source(), |error: &&(dyn Error + 'static)| (*error).source());
    let mut causes = causes.filter_map(|error| error.downcast_ref::<io::Error>());
    causes.any(|error| error.kind() == kind)
}

pub(super) async fn connect_to_address(address: &str, tls: Option<&Path>) -> anyhow::Result<Connection> {
    ensure!(is_host_and_port(address), "{address:?} is not host:port");
    let transport = match tls {
        Some(dir) => Transport::Tls(Arc::new(Tls::load(dir)?)),
        None => {
            ensure!(
                is_loopback(address),
                "{address} needs a certificate: give --tls DIR, with a directory that `holdfast pki issue operator-NAME` has made"
            );
            Transport::PlainText
        }
    };
    let connector = transport.connector(address, None);
    let connected = endpoint(format!("http://{address}"))?.connect_with_connector(connector).await;
    let channel = connected.with_context(|| {
        format!("cannot connect to a sidecar at {address}; is `holdfast run` running there?")
    })?;
    Ok(Connection { address: address.to_owned(), channel })
}

fn endpoint(uri: String) -> anyhow::Result<Endpoint> {
    Ok(Endpoint::from_shared(uri)?.connect_timeout(RESPONSE_TIMEOUT).timeout(RESPONSE_TIMEOUT))
}

impl Connection {
    /// The service for operators.
    #[must_use]
    pub fn ops(&self) -> OpsClient<Channel> {
        OpsClient::new(self.channel.clone())
    }

    /// The service for events.
    #[must_use]
    pub fn events(&self) -> EventServiceClient<Channel> {
        EventServiceClient::new(self.channel.clone())
    }

    /// Fetches the node's status without waiting for fresh reports from the other nodes.
    pub(super) async fn status(&self) -> anyhow::Result<StatusResponse> {
        self.answer(self.ops().status(StatusRequest::default()).await)
    }

    /// Extracts the message from a response, or converts a failed call to a readable error.
    pub(super) fn answer<T>(&self, answer: Result<Response<T>, Status>) -> anyhow::Result<T> {
        answer.map(Response::into_inner).map_err(|status| self.failure(&status))
    }

    /// Converts a failed call to a readable error. If the cluster has rejected the request, its message is
    /// passed on unchanged.
    #[must_use]
    pub fn failure(&self, status: &Status) -> anyhow::Error {
        let address = &self.address;
        match status.code() {
            Code::Cancelled | Code::DeadlineExceeded => {
                anyhow::anyhow!("no answer from {address} within {RESPONSE_TIMEOUT:?}")
            }
            Code::FailedPrecondition | Code::NotFound => anyhow::anyhow!("{}", status.message()),
            Code::PermissionDenied => anyhow::anyhow!("{address} refuses: {}", status.message()),
            // Include the error's source, which has the reason if the node rejected the certificate.
            code => {
                let cause = std::error::Error::source(status).map(|cause| format!(": {}", chain(cause)));
                let cause = cause.unwrap_or_default();
                anyhow::anyhow!("{address} returned an error: {code}: {}{cause}", status.message())
            }
        }
    }

    /// Waits for the next message of a streaming response. The timeout applies to each message.
    ///
    /// # Errors
    ///
    /// Fails if the node reports an error, or sends nothing for too long.
    pub async fn next<T>(&self, parts: &mut tonic::Streaming<T>) -> anyhow::Result<Option<T>> {
        let next = tokio::time::timeout(RESPONSE_TIMEOUT, parts.message()).await;
        next.unwrap_or_else(|_| Err(Status::deadline_exceeded("the response stream stalled")))
            .map_err(|status| self.failure(&status))
    }
}

/// Runs the future of a command on a new runtime.
///
/// # Errors
///
/// Fails if the runtime cannot be created, or the future fails.
pub fn ask<T>(question: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Box the future, so that tokio's code is not compiled again for each command.
    runtime.block_on(futures::FutureExt::boxed_local(question))
}
