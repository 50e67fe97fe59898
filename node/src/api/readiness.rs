//! Whether this node can protect handles now, for load balancers and service managers.
//!
//! The answer has no names of users, files or shares. `holdfast status` has the details.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::api::rpc::REQUEST_LEN_MAX;
use crate::cluster::raft::RaftNode;
use crate::smbd::problems::Problems;

/// How often the status for gRPC is updated. Load balancers ask about once a second.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The name under which gRPC clients ask about the whole server.
const WHOLE_SERVER: &str = "";

/// Tells whether a node is ready. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Readiness {
    raft: Arc<RaftNode>,
    problems: Arc<Problems>,
}

impl Readiness {
    /// `problems` are those of the `smbd` beside this node.
    #[must_use]
    pub fn new(raft: Arc<RaftNode>, problems: Arc<Problems>) -> Self {
        Self { raft, problems }
    }

    /// Why no handle can be protected here now, one sentence for each reason. Empty if the node is ready.
    #[must_use]
    pub fn obstacles(&self) -> Vec<&'static str> {
        let obstacles = [
            (self.raft.recovery().is_some(), "this node does not take part in the cluster yet"),
            (!self.raft.liveness().has_quorum(), "no leader with a majority of the nodes is heard"),
            (self.problems.are_of_smbd(), "the smbd of this node is not protected"),
        ];
        obstacles.into_iter().filter(|(is_true, _)| *is_true).map(|(_, obstacle)| obstacle).collect()
    }

    /// The standard health service of gRPC. It is updated until `stop` is cancelled.
    pub async fn grpc(self, stop: CancellationToken) -> HealthServer<HealthService> {
        let reporter = HealthReporter::new();
        self.report_to(&reporter).await;
        let service = HealthService::from_health_reporter(reporter.clone());
        tokio::spawn(async move {
            while stop.run_until_cancelled(tokio::time::sleep(UPDATE_INTERVAL)).await.is_some() {
                self.report_to(&reporter).await;
            }
            reporter.set_service_status(WHOLE_SERVER, ServingStatus::NotServing).await;
        });
        HealthServer::new(service).max_decoding_message_size(REQUEST_LEN_MAX)
    }

    async fn report_to(&self, reporter: &HealthReporter) {
        let is_ready = self.obstacles().is_empty();
        let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        reporter.set_service_status(WHOLE_SERVER, status).await;
    }
}
