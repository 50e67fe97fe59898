//! Readiness probe for load balancers and service managers: whether this node can protect handles.
//!
//! The response has no names of users, files or shares. `holdfast status` has the details.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use super::parts::Parts;
use super::rpc::REQUEST_LEN_MAX;
use crate::support::tasks;

/// How often the gRPC health status is updated. Load balancers poll about once a second.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The service name that means the whole server in a gRPC health check.
const WHOLE_SERVER: &str = "";

/// The reasons why this node is not ready, one sentence each. Empty if it is ready.
pub(super) fn not_ready_because(parts: &Parts) -> Vec<&'static str> {
    let reasons = [
        (parts.raft.recovery().is_some(), "this node is recovering, and does not vote yet"),
        (parts.raft.stalled_because().is_some(), "this node cannot commit"),
        (!parts.raft.liveness().has_quorum(), "no leader with a quorum is reachable"),
        (parts.smbd.problems.are_of_smbd(), "the smbd of this node is not protected"),
    ];
    reasons.into_iter().filter(|(is_true, _)| *is_true).map(|(_, reason)| reason).collect()
}

/// The standard gRPC health service, updated until `stop` is cancelled.
pub(crate) async fn grpc(parts: Arc<Parts>, stop: CancellationToken) -> HealthServer<HealthService> {
    let reporter = HealthReporter::new();
    report(&parts, &reporter).await;
    let service = HealthService::from_health_reporter(reporter.clone());
    tasks::spawn_lasting("grpc-health", async move {
        while stop.run_until_cancelled(tokio::time::sleep(UPDATE_INTERVAL)).await.is_some() {
            report(&parts, &reporter).await;
        }
        reporter.set_service_status(WHOLE_SERVER, ServingStatus::NotServing).await;
    });
    HealthServer::new(service).max_decoding_message_size(REQUEST_LEN_MAX)
}

async fn report(parts: &Parts, reporter: &HealthReporter) {
    let is_ready = not_ready_because(parts).is_empty();
    let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    reporter.set_service_status(WHOLE_SERVER, status).await;
}
