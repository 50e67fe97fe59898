//! One node of the Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{BasicNode, RaftMetrics, ServerState, SnapshotPolicy};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use proto::pb::raft::v1 as pb;
use proto::pb::raft::v1::raft_server::RaftServer;
use statedb::store::StoreError;
use statedb::store::applied::AppliedStore;
use statedb::store::election::{self, ElectionStore};
use statedb::store::log::Position;
use statedb::store::tail::{LeftTail, Tail, Writer};
use statedb::{
    ClusterVersion, Limits, LogId, Millis, NodeId, Open, OpenDescription, Owner, ShareName, State, Timestamp,
};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::acknowledge::Acknowledgements;
use super::bounds::Known;
use super::clock::LeaderClock;
use super::identity::{Identity, TooOld};
use super::log_storage::{LastPosition, LogStorage};
use super::network::Peers;
use super::peer_client::PeerClient;
use super::purge::LogLimits;
use super::recovery::RecoveryStatus;
use super::revocations::NewestBarrier;
use super::server::{PeerRequestHandler, RaftService};
use super::state_digest::{Comparison, StateDigest};
use super::state_machine::{AppliedState, LoadError, Observer, Raft, StateChange, StateMachine};
use super::sync_time::SyncTimes;
use super::types::TypeConfig;
use super::voting::Voting;
use super::{applied_writer, network, peer_stream, recovery, state_digest, types, voting};
use crate::cluster::config::TimingConfig;
use crate::cluster::events::EventRing;
use crate::cluster::liveness::Liveness;
use crate::cluster::net::transport::{Arrival, Transport};
use crate::cluster::service_lease::{LeaseInstant, ServiceLease};
use crate::cluster::settings::{self, CurrentTimeouts, Timeouts};
use crate::support::error_chain::chain;
use crate::support::metrics::{gauge, gauges, latencies};
use crate::support::os::{self, LogStore};
use crate::support::tasks;

/// The pause between two attempts to form a new cluster.
const FORM_AFTER: Duration = Duration::from_millis(200);

/// How long a new cluster may be without a leader before it is formed again. An election takes a fraction of
/// that.
const FIRST_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node of a new cluster may take to answer.
const FORM_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the stores and the digests of the states are looked at.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// More opens are listed from a copy of the state, so that no command waits for the list.
const LISTED_MAX: usize = 10_000;

/// How long a peer may take to answer a request for its vote. If an election takes too long, another node
/// stands earlier than this.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a peer may take to open a connection, or to acknowledge data. Its thread for this may be busy. A
/// dead peer is noticed earlier, because its heartbeats stop.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often openraft sends its own heartbeats, in units of `heartbeat_interval`.
const HEARTBEAT_MULTIPLE: u32 = 5;

/// How many entries one message has at most. It is also bounded in bytes.
const REPLICATE_ENTRIES_MAX: u64 = 512;

/// The parameters of a node.
#[derive(Clone, Debug)]
pub struct RaftNodeConfig {
    /// The id of this node, one of the voters.
    pub id: NodeId,
    /// All voters and their addresses, `host:port`.
    pub voters: BTreeMap<NodeId, String>,
    /// How the connections to the other nodes are protected.
    pub transport: Transport,
    /// The directory for the log and the stored state.
    pub data_dir: PathBuf,
    /// A directory in a file system in memory (tmpfs), for the newest entries of the log. Without it, this
    /// node acknowledges entries only when they are synced.
    pub memory_dir: Option<PathBuf>,
    /// How long the log gets.
    pub log_limits: LogLimits,
    /// The timeouts until the cluster has settings. A new cluster starts with these timeouts and `limits`.
    pub timing: TimingConfig,
    /// The lease of the SMB service beside this node. It is extended from now on.
    pub lease: Arc<ServiceLease>,
    /// The fingerprint of the cluster's configuration, the same on all nodes.
    pub fingerprint: u64,
    /// The limits of the state until the cluster has settings.
    pub limits: Limits,
    /// The newest cluster version that this node supports.
    pub newest_version: ClusterVersion,
    /// They see every applied entry.
    pub observers: Vec<Arc<dyn Observer>>,
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error("cannot {operation} {}", path.display())]
    DataDir {
        /// What was attempted.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] StoreError),
    /// The stored state cannot be used.
    #[error(transparent)]
    State(#[from] LoadError),
    /// The release of this node is too old for its cluster.
    #[error(transparent)]
    TooOld(#[from] TooOld),
    /// The address of a peer is invalid.
    #[error("the address of node {node}, {address:?}, is not host:port")]
    Address {
        /// The peer.
        node: u64,
        /// Its address.
        address: String,
        /// What is wrong with it.
        source: tonic::transport::Error,
    },
    /// The liveness thread cannot be started.
    #[error("cannot start the liveness thread")]
    Liveness(#[source] io::Error),
    /// Raft refuses its configuration or its stores.
    #[error("Raft cannot start: {0}")]
    Raft(String),
}

/// Raft has failed on this node, which must end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RaftFailed(String);

/// The leadership of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leading {
    /// The term.
    pub term: u64,
    /// When this node noticed its leadership, which is never before the leadership began.
    pub since: Instant,
    /// Whether it has applied everything that its predecessors committed.
    pub caught_up: bool,
}

/// The state of Raft, for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// leader, follower, candidate, learner or shutdown.
    pub role: &'static str,
    /// The term.
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The newest entry in the log.
    pub last_log_index: Option<u64>,
}

/// One node of the Raft group.
pub struct RaftNode {
    pub(super) id: u64,
    pub(super) voters: BTreeMap<u64, String>,
    pub(super) identity: Identity,
    pub(super) limits: Limits,
    pub(super) raft: Raft,
    pub(super) metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    /// The leader from the metrics. Separate, because the metrics change with every entry, and thousands of
    /// proposals may wait for a new leader.
    pub(super) leader: watch::Receiver<Option<NodeId>>,
    /// Why Raft has failed. `None` while it works.
    failure: watch::Receiver<Option<String>>,
    pub(super) applied: Arc<AppliedState>,
    data_dir: PathBuf,
    pub(super) stores: Arc<applied_writer::Status>,
    sync_times: Arc<SyncTimes>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    pub(super) newest_barrier: NewestBarrier,
    pub(super) log: Weak<LogStore>,
    last_position: Arc<LastPosition>,
    pub(super) peers: Peers,
    pub(super) voting: Voting,
    /// The peers whose latest start this node does not know yet, or that do not know the latest start of this
    /// node.
    pub(super) unknown_starts: watch::Sender<BTreeSet<u64>>,
    /// Why this node does not take part yet. `None` if it takes part.
    pub(super) recovery: watch::Sender<Option<RecoveryStatus>>,
    clock: Mutex<LeaderClock>,
    /// How long requests of the SMB service beside this node take until they are decided.
    commits: Histogram,
    /// How often this node has learnt of a new leader.
    leader_changes: Counter,
    pub(super) liveness: Arc<Liveness>,
    pub(super) timeouts: CurrentTimeouts,
    /// Ends the tasks of this node.
    stop: CancellationToken,
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftNode").field("id", &self.id).finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Opens the stores and starts Raft. Peers can reach this node when a gRPC server serves
    /// [`Self::server`].
    ///
    /// # Errors
    ///
    /// If the data directory is in use, damaged, or cannot be written.
    pub async fn start(config: RaftNodeConfig) -> Result<Arc<Self>, StartError> {
        let RaftNodeConfig {
            id: NodeId(id),
            voters,
            transport,
            data_dir,
            memory_dir,
            log_limits,
            timing,
            lease,
            fingerprint,
            limits,
            newest_version,
            observers,
        } = config;
        let voters: BTreeMap<_, _> = voters.into_iter().map(|(NodeId(id), address)| (id, address)).collect();
        let others: BTreeSet<_> = voters.keys().copied().filter(|peer| *peer != id).collect();
        let first_timing = timing.into();
        let timeouts = CurrentTimeouts::of_file(first_timing);
        let identity =
            Identity { id, fingerprint, peers: others.clone(), newest_version, timeouts: timeouts.clone() };
        // Started before the state is loaded, which may take as long as a lease. So an SMB service that is
        // still running after a restart of this process keeps its lease.
        let liveness = Liveness::start(identity.clone(), &transport, &voters, timeouts.clone(), lease)
            .map_err(StartError::Liveness)?;
        let liveness = Arc::new(liveness);
        let (log, state_machine, voting, tail) = {
            let (identity, data_dir) = (identity.clone(), data_dir.clone());
            os::spawn_blocking(move || open(data_dir, memory_dir, limits, &identity, observers))
                .await
                .map_err(|error| StartError::Raft(error.to_string()))??
        };
        let peers = Peers::new(
            &identity,
            &transport,
            &voters,
            PEER_TIMEOUT,
            Arc::clone(voting.store()),
            Arc::clone(&liveness),
        )?;
        recovery::settle_votes(id, &voting, &peers).await?;
        let applied = state_machine.shared();
        let writer = state_machine.writer();
        let stores = writer.status();
        let log = Arc::new(log);
        let weak_log = Arc::downgrade(&log);
        let election = Arc::clone(voting.store());
        let log_storage = LogStorage::new(log, writer.clone(), election, tail).await?;
        let (acknowledgements, sync_times) = (log_storage.acknowledgements(), log_storage.sync_times());
        let last_position = log_storage.last();
        let raft_config = openraft_config(&timeouts.now())
            .validate()
            .map_err(|error| StartError::Raft(error.to_string()))?;
        let raft = Raft::new(id, Arc::new(raft_config), peers.clone(), log_storage, state_machine)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?;
        let metrics = raft.metrics();
        let (leader_sender, leader) = watch::channel(None);
        let (failure_sender, failure) = watch::channel(None);
        let leader_changes = Counter::default();
        let publish = Publish {
            leader: leader_sender,
            leader_changes: leader_changes.clone(),
            failure: failure_sender,
        };
        tasks::spawn_lasting("raft-metrics", digest(metrics.clone(), publish, Arc::clone(&liveness)));
        let clock = Mutex::default();
        let recovery = (!voting.state_is_intact()).then(RecoveryStatus::default);
        let node = Arc::new(Self {
            id,
            voters,
            identity,
            limits,
            raft,
            metrics,
            leader,
            failure,
            applied,
            data_dir,
            stores,
            sync_times,
            acknowledgements,
            newest_barrier: NewestBarrier::default(),
            log: weak_log,
            last_position,
            peers,
            voting,
            unknown_starts: watch::Sender::new(others),
            recovery: watch::Sender::new(recovery),
            clock,
            commits: latencies(),
            leader_changes,
            liveness,
            timeouts,
            stop: CancellationToken::new(),
        });
        node.liveness.participate(&node);
        tasks::spawn_lasting(
            "progress",
            report_progress(Arc::downgrade(&node.liveness), node.timeouts.now().heartbeat_interval()),
        );
        tasks::spawn_lasting(
            "settings",
            settings::propose_changes(Arc::downgrade(&node), (first_timing, limits)),
        );
        let tasks = {
            let node = Arc::clone(&node);
            async move {
                tokio::join!(
                    node.participate(),
                    node.compare_starts(),
                    node.acknowledge_early(),
                    node.elect_any_in_the_end(),
                    node.keep_log_short(log_limits, writer)
                )
            }
        };
        tasks::spawn_lasting("raft-tasks", node.stop.clone().run_until_cancelled_owned(tasks));
        if node.voters.keys().next() == Some(&id) && node.is_new() {
            tasks::spawn(
                "form-cluster",
                node.stop.clone().run_until_cancelled_owned(Arc::clone(&node).form_cluster()),
            );
        }
        Ok(node)
    }

    /// Stops Raft on this node. Proposals in progress fail with
    /// [`ShuttingDown`](super::ProposeError::ShuttingDown) or [`Unknown`](super::ProposeError::Unknown).
    pub async fn shutdown(&self) {
        self.stop.cancel();
        if let Err(error) = self.raft.shutdown().await {
            return warn!(%error, "Raft did not stop cleanly");
        }
        // From now on this node neither votes nor acknowledges, so a later crash of the machine loses
        // nothing.
        let stopped = async {
            self.stop_early_acknowledgements().await?;
            self.voting.write(ElectionStore::stop).await
        };
        if let Err(error) = stopped.await {
            warn!(%error, "the last votes and entries may not be on disk");
        }
    }

    /// Waits until Raft has failed, and returns why: usually a store is damaged or full, or the state differs
    /// from that of a majority. The node must then end. After [`Self::shutdown`] this never returns.
    pub async fn failed(&self) -> RaftFailed {
        tokio::select! {
            failure = self.raft_failed() => failure,
            failure = self.found_faulty() => failure,
        }
    }

    async fn raft_failed(&self) -> RaftFailed {
        let mut failure = self.failure.clone();
        let Ok(failure) = failure.wait_for(Option::is_some).await else {
            return std::future::pending().await;
        };
        let store_failure = self.stores.failure().map(|error| chain(error).to_string());
        RaftFailed(store_failure.or_else(|| failure.clone()).unwrap_or_default())
    }

    /// Waits until a store has failed, or the state of this node differs from that of a majority.
    async fn found_faulty(&self) -> RaftFailed {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // Raft notices that only when it writes, which it does not while this node waits for others.
            if let Some(failure) = self.stores.failure() {
                return RaftFailed(chain(failure).to_string());
            }
            let Some((digest, Comparison::Outvoted)) = self.compare_states() else { continue };
            let data_dir = self.data_dir.clone();
            let rejected = os::spawn_blocking(move || state_digest::reject(&data_dir, digest.index)).await;
            return RaftFailed(match rejected {
                Ok(error) => error.to_string(),
                Err(error) => error.to_string(),
            });
        }
    }

    /// Compares the newest digest of this node's state with those of the peers. `None` if there is none yet.
    fn compare_states(&self) -> Option<(StateDigest, Comparison)> {
        let digest = self.state_digest()?;
        let peers = self.liveness.peers().into_iter();
        let peers = peers.filter_map(|peer| Some((peer.node, peer.state_digest?))).collect();
        Some((digest, digest.compare(&peers, self.voters.len())))
    }

    /// The newest cluster version that every node supports. `None` if a node is not heard.
    pub(crate) fn version_of_all(&self) -> Option<ClusterVersion> {
        // `None` is less than every version.
        self.newest_versions().into_values().min().flatten()
    }

    /// The newest cluster version that each node supports. `None` for a node that is not heard.
    fn newest_versions(&self) -> BTreeMap<NodeId, Option<ClusterVersion>> {
        let own = (NodeId(self.id), Some(self.identity.newest_version));
        let peers = self.liveness.peers().into_iter();
        let peers = peers.map(|peer| (peer.node, peer.is_reachable.then_some(peer.newest_version)));
        peers.chain([own]).collect()
    }

    /// The nodes for which an upgrade of the cluster waits: they have an older release than another node, or
    /// are not heard. Empty if no upgrade is in progress.
    #[must_use]
    pub fn nodes_to_upgrade(&self) -> Vec<NodeId> {
        let versions = self.newest_versions();
        let newest = versions.values().copied().flatten().max();
        let version = self.timeouts.version();
        // A new cluster has no version until every node was heard.
        if version == ClusterVersion::default() || newest <= Some(version) {
            return Vec::new();
        }
        versions.into_iter().filter(|(_, version)| *version < newest).map(|(node, _)| node).collect()
    }

    /// The newest digest of this node's state. Never waits for the state.
    pub(crate) fn state_digest(&self) -> Option<StateDigest> {
        self.applied.digests().digest()
    }

    /// Whether the leader should commit a [`Command::ComputeDigest`](statedb::Command::ComputeDigest) now.
    pub(crate) fn states_should_be_compared(&self) -> bool {
        self.timeouts.version() >= ClusterVersion::COMPARES_STATES && self.applied.digests().is_due()
    }

    /// What is wrong if the states of the nodes differ, and no majority has the same one. One sentence.
    #[must_use]
    pub fn contradicting_states(&self) -> Option<String> {
        let Some((digest, Comparison::Undecided(others))) = self.compare_states() else { return None };
        let others = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        Some(format!(
            "after log entry {}, its state differs from that of node {others}, and no majority of the nodes has the same state: start nodes that are down, and wait {} minutes for the next comparison; if that does not help, rebuild every node except the leader, one after the other: stop it, move its data directory away, and start it with an empty one",
            digest.index,
            state_digest::COMPUTE_INTERVAL.as_secs() / 60
        ))
    }

    /// The service for peers, to be added to a gRPC server. `handler` handles the questions that do not
    /// concern Raft.
    pub fn server<A: PeerRequestHandler>(self: &Arc<Self>, handler: A) -> RaftServer<RaftService<A>> {
        RaftService::server(Arc::clone(self), handler)
    }

    /// Serves the peer streams that peers open, until `peer_streams` is closed.
    pub async fn serve_peer_streams(self: Arc<Self>, mut peer_streams: mpsc::Receiver<Arrival>) {
        let mut served = JoinSet::new();
        loop {
            tokio::select! {
                peer_stream = peer_streams.recv() => match peer_stream {
                    Some((stream, caller)) => {
                        // A connection that is already broken is dropped.
                        if let Ok(stream) = stream.resume() {
                            served.spawn(tasks::supervised("peer-stream", peer_stream::serve(Arc::clone(&self), stream, caller)));
                        }
                    }
                    None => return,
                },
                Some(_) = served.join_next() => {}
            }
        }
    }

    /// Reads the replicated state as far as this node has applied it. `read` must be short, because no entry
    /// is applied meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.applied.read(read)
    }

    /// The current opens of an SMB server, connected or kept, ordered by id. Works on a copy, so commands do
    /// not wait.
    pub async fn opens_of(&self, owner: Owner) -> Vec<Open> {
        let Some(opens) =
            self.read(|state| (!state.open_counts(owner).is_empty()).then(|| state.copy_opens()))
        else {
            return Vec::new();
        };
        let list = move || {
            let mut opens: Vec<_> =
                opens.iter().filter(|open| open.holder() == Some(owner)).cloned().collect();
            opens.sort_unstable_by_key(|open| open.description.durable_file_id);
            opens
        };
        os::run_blocking(list).await
    }

    /// The orphans of these shares for which `is_wanted` returns true. Commands do not wait for the list.
    pub async fn orphans_of(
        &self,
        shares: BTreeSet<ShareName>,
        is_wanted: impl Fn(&OpenDescription) -> bool + Send + 'static,
    ) -> Vec<Open> {
        let is_wanted = move |open: &&Open| open.holder().is_none() && is_wanted(&open.description);
        let listed = self.read(|state| {
            let number: usize = shares.iter().map(|share| state.opens_in_share(share)).sum();
            if number > LISTED_MAX {
                return Err(state.copy_opens());
            }
            let ids = shares.iter().flat_map(|share| state.ids_in_share(share));
            Ok(ids.filter_map(|id| state.open(id)).filter(&is_wanted).cloned().collect())
        });
        let opens = match listed {
            Ok(listed) => return listed,
            Err(opens) => opens,
        };
        let list = move || {
            let of_shares = opens.iter().filter(|open| shares.contains(&open.description.share));
            of_shares.filter(&is_wanted).cloned().collect()
        };
        os::run_blocking(list).await
    }

    /// The newest applied entry, and its changes. A read after a change sees the effects.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.watch()
    }

    /// Waits until the entry at `index` is applied here.
    pub async fn applied_through(&self, index: u64) {
        let mut applied = self.applied.watch();
        let reached = |applied: &Option<LogId>| applied.is_some_and(|applied| applied.index >= index);
        if applied.wait_for(reached).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until the applied state fulfils `wanted`.
    pub async fn until(&self, wanted: impl Fn(&State) -> bool) {
        let mut applied = self.applied.watch();
        loop {
            // Marked as seen before the state is read, so that no later change is missed.
            applied.mark_unchanged();
            if self.read(&wanted) {
                return;
            }
            if applied.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// All entries that are applied from now on, in order. A listener that falls far behind gets `Lagged`,
    /// and must read the whole state.
    #[must_use]
    pub fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>> {
        self.applied.state_changes()
    }

    /// The newest events of the cluster.
    #[must_use]
    pub fn events(&self) -> &Arc<EventRing> {
        self.applied.events()
    }

    /// How long the requests of this node's SMB service take until they are decided, in seconds.
    pub(crate) fn commit_times(&self) -> &Histogram {
        &self.commits
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "is_leader",
            "Whether this node leads the cluster",
            gauge(self.leading().is_some()),
        );
        let help = "How often this node has learnt of a new leader";
        registry.register("leader_changes", help, self.leader_changes.clone());
        let last = self.status().last_log_index.unwrap_or(0);
        registry.register("log_index", "The newest entry in the log of this node", gauge(last));
        let help = "How long a request of this node's SMB service takes until the cluster has decided it";
        registry.register("commit_seconds", help, self.commits.clone());
        registry.register(
            "log_sync_seconds",
            "How long a sync of the log takes",
            self.sync_times.all.clone(),
        );
        self.read(|state| {
            let applied = state.applied().map_or(0, |applied| applied.index);
            registry.register(
                "log_applied_index",
                "The newest entry that this node has applied",
                gauge(applied),
            );
            let up = state.nodes().map(|(id, node)| (id, node.state == statedb::NodeState::Up));
            let help = "Whether the SMB service of a node is up, as the cluster has decided";
            registry.register("smb_service_up", help, gauges("node", up));
            let help = "Requests that wait for an oplock or lease break";
            registry.register("waiting_requests", help, gauge(state.waiting_requests().len()));
            let help = "Oplock and lease breaks that are not acknowledged yet";
            registry.register("breaks_in_progress", help, gauge(state.breaks().len()));
        });
        self.events().register_metrics(registry);
        self.liveness.register_metrics(registry);
    }

    /// Sends requests that do not concern Raft to the other nodes.
    #[must_use]
    pub fn peer_client(&self) -> PeerClient<'_> {
        PeerClient { peers: &self.peers, liveness: &self.liveness }
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// The time of day at cluster time 0, in ms since 1970 (UTC). 0 if unknown. Converts the times of the
    /// replicated state for operators. Before an outage of the whole cluster, cluster time had another
    /// origin.
    #[must_use]
    pub fn unix_origin_ms(&self) -> u64 {
        self.applied.unix_origin_ms()
    }

    /// The state of Raft, for operators.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let metrics = self.metrics.borrow_watched();
        RaftStatus {
            role: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "shutdown",
            },
            term: metrics.current_term,
            leader: metrics.current_leader.map(NodeId),
            last_log_index: metrics.last_log_index,
        }
    }

    /// The timeouts in effect, as far as this node has applied its log. Does not take the lock of the state.
    #[must_use]
    pub fn timeouts(&self) -> &CurrentTimeouts {
        &self.timeouts
    }

    /// The leader, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.metrics.borrow_watched().current_leader.map(NodeId)
    }

    /// The leadership of this node, if it leads. It may already have a successor without knowing it. At
    /// [`Self::last_quorum_acked`] it had none.
    #[must_use]
    pub fn leading(&self) -> Option<Leading> {
        let (term, caught_up) = {
            let metrics = self.metrics.borrow_watched();
            let is_leader = metrics.state == ServerState::Leader && metrics.current_leader == Some(self.id);
            // This node may run on an old copy of its disk. Peers that did not know that may have elected it.
            if !is_leader || !self.voting.state_is_intact() {
                return None;
            }
            let term = metrics.current_term;
            // The first entry of a leader comes after all entries that were committed before.
            (term, metrics.last_applied.is_some_and(|applied| applied.leader_id.term == term))
        };
        let since = self.clock().leads_in(term, Instant::now());
        Some(Leading { term, since, caught_up })
    }

    /// When this node, as the leader, sent the newest heartbeat that a majority has accepted. `None` if it
    /// does not lead, or if there is no such heartbeat yet.
    #[must_use]
    pub fn last_quorum_acked(&self) -> Option<LeaseInstant> {
        self.liveness.quorum_followed_at(self.leading()?.term)
    }

    /// The liveness thread.
    #[must_use]
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// The term of this node's vote.
    pub(crate) fn term(&self) -> u64 {
        self.vote().leader_id.term
    }

    /// Whether the cluster can have reached this term; see [`bounds`](super::bounds).
    pub(crate) fn accepts_term(&self, term: u64) -> bool {
        Known::from(&self.vote()).check_term("Heartbeat", "leads_in", term).is_ok()
    }

    /// Whether this node may vote: it has forgotten nothing, and every leader lease from before its restart
    /// is over.
    pub(crate) fn votes(&self) -> bool {
        self.voting.is_allowed()
    }

    /// Whether this node still knows all its votes and acknowledged entries.
    pub(crate) fn state_is_intact(&self) -> bool {
        self.voting.state_is_intact()
    }

    /// The longest recent sync of the log.
    pub(crate) fn sync_time(&self) -> Duration {
        self.sync_times.longest()
    }

    /// Whether an incarnation may act, as far as this node has applied the log. Never waits for the state.
    pub(crate) fn is_up(&self, owner: Owner) -> bool {
        self.applied.is_up(owner)
    }

    /// The newest entry in the log. Does not wait for the log.
    pub(crate) fn last_position(&self) -> Option<Position> {
        self.last_position.get()
    }

    /// Stands for election. Only the liveness thread decides when.
    pub(crate) async fn campaign(&self) {
        if !self.voting.store().may_elect(self.last_position()) {
            return debug!("another node has newer entries, which this one may have forgotten");
        }
        if let Err(error) = self.raft.trigger().elect(false).await {
            debug!(%error, "cannot stand for election");
        }
    }

    /// Cluster time now. On the leader it advances all the time, elsewhere with each applied entry.
    #[must_use]
    pub fn cluster_now(&self) -> Timestamp {
        match self.leading() {
            Some(leading) => self.stamp(leading),
            None => self.read(State::now),
        }
    }

    fn clock(&self) -> std::sync::MutexGuard<'_, LeaderClock> {
        self.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn stamp(&self, leading: Leading) -> Timestamp {
        let newest_applied = self.applied.newest_time();
        self.clock().stamp(leading, newest_applied, Instant::now())
    }

    /// This node's vote.
    pub(super) fn vote(&self) -> types::Vote {
        self.metrics.borrow_watched().vote
    }

    /// Whether this node has never taken part in a cluster.
    pub(super) fn is_new(&self) -> bool {
        voting::is_new(self.metrics.borrow_watched().last_log_index)
    }

    /// The index of the newest committed entry that a peer has acknowledged to this node when it led.
    pub(super) fn acknowledged_by(&self, peer: u64) -> Option<u64> {
        // Another leader may since have replaced entries that were not committed.
        let applied = self.read(State::applied)?.index;
        self.peers.acknowledged_by(peer).map(|acknowledged| acknowledged.min(applied))
    }

    /// Lets this node vote and stand for election when it is allowed to, and rebuilds it if it has forgotten
    /// something.
    async fn participate(&self) {
        loop {
            if !self.voting.state_is_intact() {
                tokio::select! {
                    () = self.recover() => {}
                    // Happens when a new cluster is formed.
                    () = self.voting.until_state_is_intact(true) => {}
                }
            }
            // Waits only now, because a rebuilt node has just learnt how long the leases of the cluster are.
            self.voting.wait_for_lease(self.timeouts.now().leader_lease()).await;
            self.recovery.send_replace(None);
            self.liveness.look();
            self.voting.until_state_is_intact(false).await;
        }
    }

    /// Forms a new cluster when all its nodes are new. Only runs on the node with the lowest id. See
    /// [`voting`].
    async fn form_cluster(self: Arc<Self>) {
        let mut obstacle = String::new();
        while self.is_new() && self.leader().is_none() {
            let formed = async {
                self.all_are_new(false).await?;
                self.all_are_new(true).await?;
                self.initialize().await
            };
            match formed.await {
                Ok(()) => {
                    info!(nodes = self.voters.len(), "a new cluster is formed");
                    // Peers that are restarted before the first election have to be told again.
                    let mut leader = self.leader.clone();
                    let _ =
                        tokio::time::timeout(FIRST_LEADER_TIMEOUT, leader.wait_for(Option::is_some)).await;
                    continue;
                }
                // This may take days, so only changes are logged.
                Err(why) if why != obstacle => {
                    info!(why, "waiting for all nodes of a new cluster");
                    obstacle = why;
                }
                Err(_) => {}
            }
            tokio::time::sleep(FORM_AFTER).await;
        }
    }

    /// Asks all peers whether they are new. The error describes the first one that is not, or does not
    /// answer.
    async fn all_are_new(&self, tell_them: bool) -> Result<(), String> {
        let responses = self.peers.ids().filter_map(|id| self.peers.control(id)).map(|mut peer| async move {
            let to = peer.envelope.to;
            let request = pb::FormRequest { envelope: Some(peer.envelope), all_are_new: tell_them };
            match network::within(FORM_TIMEOUT, peer.client.form(request)).await {
                Ok(response) if response.get_ref().is_new => Ok(()),
                Ok(_) => Err(format!("this node is new, but node {to} is not")),
                Err(status) => Err(format!("node {to} does not answer: {}", status.message())),
            }
        });
        futures::future::join_all(responses).await.into_iter().collect()
    }

    async fn initialize(&self) -> Result<(), String> {
        self.voting.remember().await.map_err(|error| error.to_string())?;
        let members: BTreeMap<_, _> =
            self.voters.iter().map(|(id, address)| (*id, BasicNode::new(address))).collect();
        match self.raft.initialize(members).await {
            // Already initialized: this node was restarted before the first election.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Where [`digest`] publishes what it finds.
struct Publish {
    leader: watch::Sender<Option<NodeId>>,
    leader_changes: Counter,
    failure: watch::Sender<Option<String>>,
}

/// Publishes the leader when it changes, and the reason if Raft fails. Ends with Raft. Only this task wakes
/// with every change of the metrics, which change several times for each entry.
async fn digest(
    mut metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    publish: Publish,
    liveness: Arc<Liveness>,
) {
    let Publish { leader, leader_changes, failure } = publish;
    loop {
        let (newest, fatal) = {
            let metrics = metrics.borrow_watched();
            let fatal = match &metrics.running_state {
                Err(openraft::errors::Fatal::Stopped) | Ok(()) => None,
                Err(fatal) => Some(fatal.to_string()),
            };
            (metrics.current_leader.map(NodeId), fatal)
        };
        if leader.send_if_modified(|known| std::mem::replace(known, newest) != newest) {
            // A new leader sends heartbeats at once.
            liveness.look();
            if newest.is_some() {
                leader_changes.inc();
            }
        }
        if fatal.is_some() {
            failure.send_replace(fatal);
        }
        if metrics.changed().await.is_err() {
            // Keeps the senders alive, so that receivers do not fail while the node shuts down.
            failure.closed().await;
            return;
        }
    }
}

/// Tells the liveness thread regularly that this runtime works.
async fn report_progress(liveness: Weak<Liveness>, every: Duration) {
    while let Some(liveness) = liveness.upgrade() {
        liveness.moved();
        drop(liveness);
        tokio::time::sleep(every).await;
    }
}

/// Opens the stores in the data directory, and the tail of the log in `memory_dir`.
pub(super) fn open(
    data_dir: PathBuf,
    memory_dir: Option<PathBuf>,
    limits: Limits,
    identity: &Identity,
    observers: Vec<Arc<dyn Observer>>,
) -> Result<(LogStore, StateMachine, Voting, Option<Tail>), StartError> {
    let failed = |operation| {
        let path = data_dir.clone();
        move |source| StartError::DataDir { operation, path, source }
    };
    std::fs::create_dir_all(&data_dir).map_err(failed("create the data directory"))?;
    state_digest::check(&data_dir)?;
    // The log first: if another process uses the directory, its error is the clearest.
    let log = LogStore::open(&data_dir.join("log"))?;
    let boot = os::boot_id().map_err(failed("read the machine's boot id for"))?;
    let left = memory_dir.map(|dir| LeftTail::open(&dir)).transpose()?;
    let log_is_restored = match &left {
        Some(left) => {
            left.restore(Writer { boot, nonce: election::newest_start(&data_dir)?.nonce() }, &log)?
        }
        None => false,
    };
    let applied = AppliedStore::open(&data_dir.join("applied")).map_err(LoadError::Store)?;
    let log_state = log.state()?;
    let state_machine = StateMachine::load(applied, limits, identity, &log_state, observers)?;
    identity.supports(identity.timeouts.version())?;
    let peers = identity.peers.clone();
    let voting = Voting::at_start(&data_dir, boot, &log_state, log_is_restored, peers)?;
    let tail =
        left.map(|left| left.replace(Writer { boot, nonce: voting.store().start().nonce() })).transpose()?;
    Ok((log, state_machine, voting, tail))
}

fn openraft_config(timeouts: &Timeouts) -> openraft::Config {
    openraft::Config {
        cluster_name: "holdfast".to_owned(),
        // The liveness thread sends the heartbeats for the leases. These ones only make a follower notice
        // missing entries.
        heartbeat_interval: Millis::from(HEARTBEAT_MULTIPLE * timeouts.heartbeat_interval()).0,
        // How long a peer may take to answer a request for its vote. openraft also uses this for its own
        // leader lease, which `server` switches off: the liveness thread decides when a node may vote.
        election_timeout_min: Millis::from(VOTE_TIMEOUT).0,
        election_timeout_max: Millis::from(VOTE_TIMEOUT).0 + 1,
        max_payload_entries: REPLICATE_ENTRIES_MAX,
        // `purge` decides when the state is stored and the log is purged.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Followers write an entry while the leader syncs it, not after that.
        broadcast_submitted_on_append: Some(true),
        // After a restart, a peer gets entries again within a few heartbeats.
        backoff: "10ms 20ms 40ms ...100ms".to_owned(),
        // The liveness thread decides which node stands for election, and when.
        enable_elect: false,
        // A restarted leader has lost its clock of the term, so it must be elected again.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
}
