//! Readiness probe for load balancers and service managers: whether to send new clients to this node.
//!
//! The response has no names of users, files or shares. `holdfast status` has the details.

use std::sync::Arc;
use std::time::Duration;

use support::tasks;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use super::rpc::REQUEST_LEN_MAX;
use crate::parts::Parts;

/// How often the gRPC health status is updated. Load balancers poll about once a second.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The service name that means the whole server in a gRPC health check.
const WHOLE_SERVER: &str = "";

/// Returns whether this node is ready, and the response body. The first line of the body is "ok", or the
/// reason why the node is not ready. The second line is the verdict on the cluster.
pub(super) fn answer(parts: &Parts) -> (bool, String) {
    let verdict = parts.verdict();
    let reason = match verdict.node(parts.config.node.id) {
        Some(own) => own.fitness.admits_no_clients_because,
        None => Some("this node is not a member of the cluster"),
    };
    (reason.is_none(), format!("{}\n{}\n", reason.unwrap_or("ok"), verdict.public_summary()))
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
    let (is_ready, _) = answer(parts);
    let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    reporter.set_service_status(WHOLE_SERVER, status).await;
}
