//! A simulated process: the real sidecar of one node, and the SMB server beside it.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use proto::pb::ops::v1::ChangeNodesRequest;
use proto::pb::ops::v1::change_nodes_request::Change;
use statedb::{ClusterVersion, Limits, NodeId};
use support::error_chain::chain;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info_span;

use super::network;
use super::os::Machine;
use super::smb_server::{self, ClientRequest, ClientResponse, Serving};
use crate::config::{Peer, Profile};
use crate::leader_tasks;
use crate::net::listen::{self, Sorted};
use crate::net::transport::Transport;
use crate::raft::{LogLimits, NoPeerRequests, RaftNode, RaftNodeConfig, RaftService};
use crate::service_lease::ServiceLease;

/// The configuration that all nodes of a simulated cluster share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    /// The initial number of nodes. The cluster never shrinks below it.
    pub(super) nodes: u64,
    pub(super) log_limits: LogLimits,
    pub(super) profile: Profile,
}

/// A running process. Dropping it kills the process at this moment.
#[derive(Debug)]
pub(super) struct Process {
    machine: Machine,
    /// The process's runtime. It is `None` only while the process is being dropped.
    runtime: Option<Runtime>,
    started_at_ms: u64,
    /// The start of the process on the runtime's clock.
    started_at: Instant,
    /// The simulated time up to which the process has run.
    ran_until_ms: u64,
    shared: Arc<Shared>,
    /// The channel on which client requests are sent to the simulated SMB server.
    asks: mpsc::UnboundedSender<ClientRequest>,
}

/// The state that a simulated process shares with the simulator.
#[derive(Debug, Default)]
struct Shared {
    raft: OnceLock<Arc<RaftNode>>,
    /// The error message, if the process has exited because of a failure.
    failure: OnceLock<String>,
    /// Cancelling this token simulates SIGTERM.
    terminate: CancellationToken,
    /// Set when the process has shut down in response to `terminate`.
    has_shut_down: OnceLock<()>,
    smb_server: Arc<smb_server::Shared>,
}

impl Process {
    /// Starts node `machine.id` of a cluster.
    pub(super) fn start(
        machine: Machine,
        setup: Setup,
        configured: &[u64],
        data_dir: &Path,
        now_ms: u64,
    ) -> Self {
        let shared = Arc::new(Shared::default());
        let (asks, asked) = mpsc::unbounded_channel();
        let config = RaftNodeConfig {
            id: NodeId(machine.id),
            nodes: configured
                .iter()
                .map(|id| Peer::unnamed(*id, network::address(*id).to_string()))
                .collect(),
            transport: Transport::PlainText,
            data_dir: data_dir.to_owned(),
            memory_dir: None,
            log_limits: setup.log_limits,
            timing: setup.profile.timing(),
            lease: Arc::new(ServiceLease::default()),
            cluster_name: "simulated".to_owned(),
            cluster_id: None,
            limits: Limits::DEFAULT,
            newest_version: ClusterVersion::NEWEST,
            observers: Vec::new(),
        };
        let (runtime, started_at) = machine.run(now_ms, || {
            // The runtime has no I/O driver, so a connection that bypasses the simulated network panics.
            let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
            let runtime = runtime.expect("a runtime");
            let started_at = runtime.block_on(async { Instant::now() });
            runtime.spawn(run(config, machine.clone(), Arc::clone(&shared), asked));
            (Some(runtime), started_at)
        });
        Self { machine, runtime, started_at_ms: now_ms, started_at, ran_until_ms: now_ms, shared, asks }
    }

    /// Runs the process for one millisecond, which ends at `until_ms`. If the process was paused, all timers
    /// that expired during the pause fire at once.
    pub(super) fn run(&mut self, until_ms: u64) {
        let counted_ms = |now_ms| self.machine.counted_ms(now_ms);
        let stopped_for = counted_ms(until_ms - 1).saturating_sub(counted_ms(self.ran_until_ms));
        let ran_for = Duration::from_millis(counted_ms(until_ms) - counted_ms(self.started_at_ms));
        self.ran_until_ms = until_ms;
        let until = self.started_at + ran_for;
        let runtime = self.runtime.as_ref().expect("it is not dropped");
        self.machine.run(until_ms - 1, || {
            let _node = info_span!("of", node = self.machine.id).entered();
            runtime.block_on(async {
                if stopped_for > 0 {
                    tokio::time::advance(Duration::from_millis(stopped_for)).await;
                }
                tokio::time::sleep_until(until).await;
            });
        });
    }

    /// The node, if it has loaded its data.
    pub(super) fn raft(&self) -> Option<&Arc<RaftNode>> {
        self.shared.raft.get()
    }

    /// Returns the error message if the process has exited because of a failure.
    pub(super) fn failure(&self) -> Option<&str> {
        self.shared.failure.get().map(String::as_str)
    }

    /// Asks the process to shut down.
    pub(super) fn terminate(&self) {
        self.machine.run(self.ran_until_ms, || self.shared.terminate.cancel());
    }

    /// Asks this node to add or remove a cluster member, as an operator would, and ignores the response.
    pub(super) fn change_nodes(&self, change: Change) {
        let Some((raft, runtime)) = self.raft().cloned().zip(self.runtime.as_ref()) else { return };
        let request = async move {
            raft.membership_changes.change_nodes(ChangeNodesRequest { change: Some(change) }).await
        };
        self.machine.run(self.ran_until_ms, || drop(runtime.spawn(request)));
    }

    /// Whether [`Self::terminate`] was called.
    pub(super) fn is_terminated(&self) -> bool {
        self.shared.terminate.is_cancelled()
    }

    /// Whether the process has shut down.
    pub(super) fn has_shut_down(&self) -> bool {
        self.shared.has_shut_down.get().is_some()
    }

    /// The SMB server, if its lease is valid at `now_ms`.
    pub(super) fn serving(&self, now_ms: u64) -> Option<Serving> {
        let serving = *self.shared.smb_server.serving.lock();
        self.machine.run(now_ms, || serving.filter(Serving::may_serve))
    }

    /// The SMB server, if it serves or waits for its lease.
    pub(super) fn attached(&self) -> Option<Serving> {
        *self.shared.smb_server.serving.lock()
    }

    /// Sends a request of a client to the SMB server.
    pub(super) fn ask(&self, ask: ClientRequest) {
        // If the server has ended, the request is dropped, as on a lost connection.
        let _ = self.asks.send(ask);
    }

    /// The responses of the SMB server since the last call.
    pub(super) fn answers(&self) -> Vec<ClientResponse> {
        std::mem::take(&mut *self.shared.smb_server.answers.lock())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let runtime = self.runtime.take();
        // Release this reference to the node first, so that its stores are closed when the runtime is
        // dropped.
        self.shared = Arc::default();
        self.machine.run(self.ran_until_ms, || drop(runtime));
    }
}

/// The main function of a simulated process. It does what `holdfast run` does on a node without Samba.
async fn run(
    config: RaftNodeConfig,
    machine: Machine,
    shared: Arc<Shared>,
    asked: mpsc::UnboundedReceiver<ClientRequest>,
) {
    let listener = machine.network.listen(machine.id);
    let lease = Arc::clone(&config.lease);
    let raft = match RaftNode::start(config).await {
        Ok(raft) => raft,
        Err(error) => {
            let _ = shared.failure.set(chain(&error).to_string());
            return;
        }
    };
    let (Sorted { calls, peer_streams, beats, .. }, sort) =
        listen::sort_all(listener, Transport::PlainText, None);
    tokio::spawn(sort);
    raft.liveness().serve(beats);
    tokio::spawn(Arc::clone(&raft.stream_server).run(peer_streams));
    let server =
        listen::server().add_service(RaftService::server(Arc::clone(&raft), Arc::new(NoPeerRequests)));
    tokio::spawn(server.serve_with_incoming(listen::calls(calls)));
    tokio::spawn(Arc::clone(&raft.canaries).run());
    tokio::spawn(leader_tasks::DueWork::new(&raft).run());
    tokio::spawn(leader_tasks::DownDeclarations::new(&raft).run());
    tokio::spawn(smb_server::run(Arc::clone(&raft), lease, Arc::clone(&shared.smb_server), asked));
    let _ = shared.raft.set(Arc::clone(&raft));
    if let Some(failure) = shared.terminate.run_until_cancelled(raft.health.failed()).await {
        let _ = shared.failure.set(failure);
        return;
    }
    raft.membership_changes.leave().await;
    raft.shutdown().await;
    let _ = shared.has_shut_down.set(());
}
