//! Runs openraft's storage test suite against Holdfast's stores, and tests clusters whose nodes run in one
//! process and connect over loopback.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteResponse;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftMetrics, StorageError};
use proto::pb::raft::v1 as pb;
use runner::wait;
use statedb::fixtures::description;
use statedb::store::StoreError;
use statedb::store::applied::AppliedStore;
use statedb::store::election::Start;
use statedb::store::log::LogStore;
use statedb::{
    Arbiter, ChangeSettings, ClusterVersion, Command, Durability, Incarnation, Instance, Limits, LogId,
    Millis, NodeId, OpenDescription, Outcome, Owner, Record, Request, SettingsChange, State,
};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http;
use tower::ServiceExt;

use super::elections::cast_vote;
use super::lifecycle::{OpenedStores, open};
use super::log_storage::LogStorage;
use super::state_machine::StateMachine;
use super::types::TypeConfig;
use super::*;
use crate::config::{Peer, TimingConfig};
use crate::identity::Identity;
use crate::known_members::KnownMembers;
use crate::members::Members;
use crate::net::listen::{self, Sorted};
use crate::net::peer_stream::{self, PeerStreamError};
use crate::net::transport::Transport;
use crate::replica::Replica;
use crate::service_lease::ServiceLease;
use crate::settings::CurrentTimeouts;

/// The timeouts of the test clusters. `self_fence_after_ms` and `node_down_after_ms` are much longer than
/// their defaults, because many tests run concurrently on few processors.
pub(super) const TIMING: TimingConfig = TimingConfig {
    heartbeat_interval_ms: 50,
    leader_lease_ms: 400,
    disk_sync_max_ms: 100,
    self_fence_after_ms: 10_000,
    clock_skew_max_ms: 50,
    node_down_after_ms: 20_000,
};

/// Queries that only the simulator needs.
impl RaftNode {
    /// Whether the voters in this node's log are changing.
    pub(crate) fn has_joint_voters(&self) -> bool {
        self.membership().voters().is_joint()
    }

    /// The newest start number that this node knows for `peer`. A start number identifies one run of a
    /// sidecar.
    pub(crate) fn newest_start_of(&self, peer: u64) -> Start {
        self.base.voting.store().start_of(peer)
    }
}

struct Stores;

impl StoreBuilder<TypeConfig, LogStorage, StateMachine, TempDir> for Stores {
    async fn build(&self) -> Result<(TempDir, LogStorage, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a directory");
        let (log_storage, state_machine) = open_stores(dir.path()).await;
        Ok((dir, log_storage, state_machine))
    }
}

fn identity() -> Identity {
    identity_among([2, 3].map(|id| (id, format!("node{id}:7400"))))
}

/// Builds the identity of node 1 in a cluster whose other nodes have the given ids and addresses.
pub(super) fn identity_among(peers: impl IntoIterator<Item = (u64, String)>) -> Identity {
    let own = Peer::unnamed(1, "node1:7400".to_owned());
    let peers = peers.into_iter().map(|(id, address)| Peer::unnamed(id, address));
    let members = Members::of_file(0, &Vec::from_iter(peers.chain([own.clone()])));
    Identity {
        id: 1,
        cluster: 7,
        generation: <_>::default(),
        members: KnownMembers::new(own, members),
        newest_version: ClusterVersion::NEWEST,
        timeouts: CurrentTimeouts::of_file(TIMING.into()),
    }
}

async fn open_stores(dir: &Path) -> (LogStorage, StateMachine) {
    let OpenedStores { log, state_machine, .. } =
        open(dir.join("data"), None, Limits::DEFAULT, &identity(), Vec::new()).expect("opens");
    let log_storage = LogStorage::new(Arc::new(log), state_machine.clone(), Default::default());
    (log_storage.await.expect("it can be read"), state_machine)
}

#[test]
fn the_stores_pass_the_storage_suite_of_openraft() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(Suite::test_all(Stores)).expect("all of the suite passes");
}

/// Returns a loopback address and port that no other test will take, even while nothing listens there. The IP
/// address is unique because it is derived from the process id.
pub(super) fn free_endpoint() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
    let address = Ipv4Addr::from(u32::from_be_bytes([127, 128, 0, 0]) | std::process::id());
    SocketAddr::from((address, NEXT_PORT.fetch_add(1, Ordering::Relaxed)))
}

pub(super) struct Cluster {
    /// This field comes first, so that the nodes are dropped before their directories.
    running: BTreeMap<u64, Running>,
    dirs: BTreeMap<u64, TempDir>,
    nodes: BTreeMap<NodeId, String>,
    /// The newest cluster version that a node will support when it is next started.
    newest_version: ClusterVersion,
    log_limits: LogLimits,
    snapshots: Arc<Snapshots>,
}

/// Lets a test count and delay the snapshot transfers in its cluster.
#[derive(Default)]
struct Snapshots {
    /// How many snapshot transfers have begun.
    received: AtomicU64,
    /// A test holds this lock to keep all nodes from receiving snapshots.
    stored: Arc<tokio::sync::Mutex<()>>,
}

impl Snapshots {
    /// If `path` names a call that transfers a snapshot, counts the call and delays it while `stored` is
    /// locked.
    async fn admit(&self, path: &str) {
        if path.ends_with("/InstallSnapshot") || path.ends_with("/CopyState") {
            self.received.fetch_add(1, Ordering::Relaxed);
            drop(self.stored.lock().await);
        }
    }
}

/// A running node. It has its own Tokio runtime, so that a test can kill it abruptly by dropping the runtime.
struct Running {
    node: Arc<RaftNode>,
    /// The node's runtime. It is an `Option` so that `drop` can take it and shut it down in the background,
    /// because dropping a runtime inside an asynchronous test panics.
    runtime: Option<Runtime>,
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Cluster {
    /// Starts a new cluster of three nodes.
    pub(super) async fn new() -> Self {
        Self::of(3).await
    }

    async fn of(nodes: u64) -> Self {
        Self::with_log_limits(nodes, LogLimits::DEFAULT).await
    }

    async fn with_log_limits(nodes: u64, log_limits: LogLimits) -> Self {
        let mut cluster = Self {
            running: BTreeMap::new(),
            dirs: BTreeMap::new(),
            nodes: BTreeMap::new(),
            newest_version: ClusterVersion::NEWEST,
            log_limits,
            snapshots: Arc::default(),
        };
        for id in 1..=nodes {
            cluster.nodes.insert(NodeId(id), free_endpoint().to_string());
            cluster.dirs.insert(id, tempfile::tempdir().expect("a directory"));
        }
        cluster.start_all(1..=nodes).await;
        cluster
    }

    fn config(&self, id: u64) -> RaftNodeConfig {
        let data_dir = self.dirs[&id].path();
        RaftNodeConfig {
            id: NodeId(id),
            nodes: self.nodes.iter().map(|(id, address)| Peer::unnamed(id.0, address.clone())).collect(),
            transport: Transport::PlainText,
            data_dir: data_dir.to_owned(),
            memory_dir: None,
            log_limits: self.log_limits,
            timing: TIMING,
            lease: Arc::new(ServiceLease::default()),
            cluster_name: "test".to_owned(),
            cluster_id: None,
            limits: Limits::DEFAULT,
            newest_version: self.newest_version,
            observers: Vec::new(),
        }
    }

    async fn start(&mut self, id: u64) {
        let address = &self.nodes[&NodeId(id)];
        // Retry the bind, because the listener thread from the node's previous run may still hold the port.
        let listener = wait::until!(TcpListener::bind(address.as_str()).await, "the port");
        let listener = listener.into_std().expect("a listener");
        let config = self.config(id);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let snapshots = Arc::clone(&self.snapshots);
        let admit = tower::layer::layer_fn(move |routes: tonic::service::Routes| {
            let snapshots = Arc::clone(&snapshots);
            tower::service_fn(move |request: http::Request<Body>| {
                let snapshots = Arc::clone(&snapshots);
                let routes = routes.clone();
                async move {
                    snapshots.admit(request.uri().path()).await;
                    routes.oneshot(request).await
                }
            })
        });
        let started = runtime.spawn(async move {
            let node = RaftNode::start(config).await.expect("starts");
            let service = RaftService::server(Arc::clone(&node), Arc::new(NoPeerRequests));
            let Sorted { calls, peer_streams, beats, .. } =
                listen::sorted(listener, Transport::PlainText, None).expect("a thread");
            node.liveness().serve(beats);
            tokio::spawn(Arc::clone(&node.stream_server).run(peer_streams));
            let calls = listen::calls(calls);
            tokio::spawn(listen::server().layer(admit).add_service(service).serve_with_incoming(calls));
            node
        });
        let node = started.await.expect("it does not panic");
        self.running.insert(id, Running { node, runtime: Some(runtime) });
    }

    async fn start_all(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.start(id).await;
        }
    }

    /// Gives a killed node an empty data directory, and starts it.
    async fn restart_empty(&mut self, id: u64) {
        self.dirs.insert(id, tempfile::tempdir().expect("an empty directory"));
        self.start(id).await;
    }

    /// Restarts a node. Returns a copy of its data directory from before that start.
    async fn restart_with_backup(&mut self, id: u64) -> TempDir {
        self.kill(id).await;
        let backup = tempfile::tempdir().expect("a directory");
        copy_dir(self.dirs[&id].path(), backup.path());
        self.start(id).await;
        backup
    }

    /// Waits until node `id` has finished its recovery, and has applied all entries that were committed by
    /// then.
    async fn rejoins(&self, id: u64) {
        let node = self.node(id);
        wait::until!(node.recovery().is_none(), "the end of the recovery");
        within(self.replica(id).caught_up()).await;
    }

    /// Kills a node abruptly, and closes its connections.
    async fn kill(&mut self, id: u64) {
        drop(self.running.remove(&id).expect("it runs"));
        // Wait until the stores can be opened, because a thread of the killed node may still be using them.
        let log = self.dirs[&id].path().join("log");
        let applied = self.dirs[&id].path();
        wait::until!(LogStore::open(&log).is_ok() && AppliedStore::open(applied).is_ok(), "the stores");
    }

    async fn kill_all(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.kill(id).await;
        }
    }

    /// Keeps all nodes from getting snapshots, until the result is dropped.
    pub(super) async fn hold_snapshots(&self) -> tokio::sync::OwnedMutexGuard<()> {
        Arc::clone(&self.snapshots.stored).lock_owned().await
    }

    fn replica(&self, id: u64) -> Replica {
        Replica::of(&self.running[&id].node)
    }

    pub(super) fn node(&self, id: u64) -> &RaftNode {
        &self.running[&id].node
    }

    pub(super) async fn leader(&self) -> u64 {
        let leading = |running: &Running| {
            running.node.leading().is_some_and(|leading| leading.caught_up)
                && running.node.members().cluster_id != 0
        };
        *wait::until!(self.running.iter().find(|(_, running)| leading(running)), "a leader").0
    }

    pub(super) async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.running.keys().find(|id| **id != leader).expect("there is another")
    }

    /// Registers an SMB server instance by proposing the command on the node `through`, and waits until every
    /// running node has applied the entry.
    async fn register(&self, through: u64, instance: u8) -> LogId {
        let (log_id, outcome) = commit(self.node(through), register(instance)).await;
        assert!(matches!(outcome, Outcome::Registered { .. }), "{outcome}");
        self.applied_everywhere(log_id).await;
        // Wait for the initial settings. Otherwise a test that compares states could see them on only some
        // nodes.
        if self.running.len() == self.dirs.len() && self.newest_version == ClusterVersion::NEWEST {
            for running in self.running.values() {
                within(Replica::of(&running.node).until(|state| version(state) == ClusterVersion::NEWEST))
                    .await;
            }
        }
        log_id
    }

    async fn applied_everywhere(&self, log_id: LogId) {
        for running in self.running.values() {
            within(running.node.applied_through(log_id.index)).await;
        }
    }

    /// Compares the states at the same log position. The leader also commits entries of its own.
    async fn states_are_equal(&self) {
        let read =
            |running: &Running| running.node.read(|state| (state.applied(), Vec::from_iter(state.records())));
        let at_one_position = || {
            let (positions, states): (Vec<_>, Vec<_>) = self.running.values().map(read).unzip();
            positions.windows(2).all(|pair| pair[0] == pair[1]).then_some(states)
        };
        let all = wait::until!(at_one_position(), "the same log position on all nodes");
        assert!(
            all.windows(2).all(|pair| pair[0] == pair[1]),
            "replicas with the same log have the same state"
        );
    }
}

/// The ids of the other two nodes in a cluster of three.
fn others(id: u64) -> [u64; 2] {
    [id % 3 + 1, (id + 1) % 3 + 1]
}

/// Builds the command that registers an instance. Each instance number gets its own node id, so the
/// registration always creates that node's first incarnation.
fn register(instance: u8) -> Command {
    let node = NodeId(instance.into());
    let instance = Instance([instance; 16]);
    Command::RegisterNode { node, instance, arbiter: Arbiter::SmbServer }
}

/// Proposes a command until it is answered.
async fn commit(node: &RaftNode, command: Command) -> (LogId, Outcome) {
    within(node.propose_until_answered(command)).await.expect("a quorum")
}

/// Makes a node take a snapshot and purge its log.
async fn purge(node: &RaftNode, upto: LogId) {
    let raft = &node.base.openraft;
    raft.trigger().snapshot().await.expect("Raft runs");
    let built = |metrics: &RaftMetrics<TypeConfig>| metrics.snapshot.is_some_and(|at| at.index >= upto.index);
    raft.wait(Some(wait::LIMIT)).metrics(built, "a snapshot is built").await.expect("it is");
    raft.trigger().purge_log(upto.index).await.expect("Raft runs");
    wait::until!(purged(node) == upto.index, "the purge");
}

async fn within<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(wait::LIMIT, work).await.expect("it takes far less")
}

fn registered(node: &RaftNode, instance: u8) -> Option<Incarnation> {
    node.read(|state| state.node(NodeId(instance.into())).map(|node| node.incarnation))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_forms_elects_and_answers_through_every_node() {
    let cluster = Cluster::new().await;
    for id in 1..=3 {
        let instance = u8::try_from(10 + id).expect("small");
        let mut changes = cluster.node(id).applied.state_changes();
        cluster.register(id, instance).await;
        // Skip the published batches that have no command, or only changes of the settings.
        let command = loop {
            let change = changes.recv().await.expect("a change");
            let StateChange::Applied { entries, .. } = &*change else { panic!("{change:?}") };
            let is_settings = |command: &Command| matches!(command, Command::ChangeSettings(_));
            if let Some(entry) = entries.iter().find(|entry| !is_settings(entry.command())) {
                break entry.command().clone();
            }
        };
        assert_eq!(command, register(instance));
        assert!(cluster.running.values().all(|running| registered(&running.node, instance).is_some()));
    }
    cluster.states_are_equal().await;
    let leader = cluster.leader().await;
    // Poll until a quorum has acknowledged the leader's heartbeat. This takes a moment, because a follower
    // does so only after it has applied the settings.
    let acked = wait::until!(cluster.node(leader).last_quorum_acked(), "an acknowledgement");
    assert!(acked.elapsed() < wait::LIMIT);
    assert_eq!(cluster.node(cluster.follower().await).last_quorum_acked(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_commits_nothing_and_serves_again_with_a_quorum() {
    let mut cluster = Cluster::new().await;
    cluster.register(1, 31).await;
    let leader = cluster.leader().await;
    cluster.kill_all(others(leader)).await;
    let refused = cluster.node(leader).propose(register(32)).await;
    assert!(matches!(refused, Err(ProposeError::Unknown | ProposeError::NoLeader)), "{refused:?}");
    assert_eq!(registered(cluster.node(leader), 32), None, "nothing is applied without a quorum");

    cluster.start(others(leader)[0]).await;
    cluster.register(leader, 33).await;
    cluster.states_are_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_does_not_wait_for_a_frozen_leader() {
    const FREEZE: Duration = Duration::from_secs(8);
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let through = cluster.follower().await;
    cluster.register(through, 34).await;
    let frozen = cluster.running.remove(&leader).expect("it runs");
    let frozen_at = Instant::now();
    // Freeze the leader by blocking the only thread of its runtime.
    frozen.runtime.as_ref().expect("it runs").spawn(async { wait::blocking_let_pass("the freeze", FREEZE) });
    cluster.register(through, 35).await;
    assert!(frozen_at.elapsed() < FREEZE, "another leader has answered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_disk_votes_only_after_it_is_rebuilt_by_a_snapshot() {
    let mut cluster = Cluster::new().await;
    let lost = cluster.follower().await;
    cluster.register(lost, 51).await;
    cluster.kill(lost).await;

    // Purge the entries that the killed node would need from the leader's log, so that only a snapshot can
    // rebuild the node.
    let leader = cluster.leader().await;
    let upto = cluster.register(leader, 52).await;
    purge(cluster.node(leader), upto).await;

    let not_rebuilt = cluster.hold_snapshots().await;
    cluster.restart_empty(lost).await;
    let rebuilt = cluster.node(lost);
    assert!(!rebuilt.base.voting.is_allowed(), "it may have forgotten a promise");
    assert!(rebuilt.recovery().is_some());
    drop(not_rebuilt);
    cluster.rejoins(lost).await;
    assert!(registered(rebuilt, 51).is_some() && registered(rebuilt, 52).is_some());
    assert!(rebuilt.base.voting.is_allowed());
    cluster.register(lost, 53).await;
    cluster.states_are_equal().await;

    // The rebuilt node has stored the copied state, so it needs no recovery after a restart.
    cluster.kill(lost).await;
    cluster.start(lost).await;
    assert_eq!(cluster.node(lost).recovery(), None, "a killed process has forgotten nothing");
    cluster.rejoins(lost).await;
    cluster.register(lost, 54).await;
    cluster.states_are_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_empty_directories_rejoin_while_the_others_work() {
    let mut cluster = Cluster::new().await;
    cluster.register(1, 100).await;
    for round in 1..=10 {
        let lost = cluster.follower().await;
        cluster.kill(lost).await;
        cluster.restart_empty(lost).await;
        let leader = cluster.leader().await;
        let (_, outcome) = commit(cluster.node(leader), register(100 + round)).await;
        assert!(matches!(outcome, Outcome::Registered { .. }), "{outcome}");
        cluster.rejoins(lost).await;
        assert!((100..=100 + round).all(|instance| registered(cluster.node(lost), instance).is_some()));
    }
    cluster.register(1, 111).await;
    cluster.states_are_equal().await;
}

/// The leader is paused. The other two nodes elect a second leader. That leader dies, and the third node
/// loses its disk. When the first leader resumes, it still believes that it is the leader, and the only node
/// that it reaches is the one that has lost everything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_does_not_follow_a_stale_leader() {
    let mut cluster = Cluster::new().await;
    let stale = cluster.leader().await;
    let paused = cluster.running.remove(&stale).expect("it runs");
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    // Pause the leader by blocking the only thread of its runtime.
    paused.runtime.as_ref().expect("it runs").spawn(async move { _ = resumed.recv() });

    let second = cluster.leader().await;
    let lost = cluster.follower().await;
    for instance in 100..200 {
        cluster.register(second, instance).await;
    }
    cluster.kill(second).await;
    cluster.kill(lost).await;
    cluster.restart_empty(lost).await;
    cluster.running.insert(stale, paused);
    drop(resume);

    for id in [stale, lost] {
        let answer = cluster.node(id).propose(register(200)).await;
        assert!(matches!(answer, Err(ProposeError::Unknown | ProposeError::NoLeader)), "{answer:?} by {id}");
    }
    let status = cluster.node(lost).recovery().expect("it waits for the node that remembers").to_string();
    assert!(status.contains(&format!("unreachable: {second}")), "{status}");

    cluster.start(second).await;
    for id in 1..=3 {
        cluster.rejoins(id).await;
        let kept = (100..200).filter(|instance| registered(cluster.node(id), *instance).is_some());
        assert_eq!(kept.count(), 100, "all answered registrations are on node {id}");
    }
    cluster.register(lost, 201).await;
    cluster.states_are_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_formed_anew_when_all_directories_were_removed() {
    let mut cluster = Cluster::new().await;
    cluster.register(1, 58).await;
    cluster.kill_all(1..=3).await;
    cluster.restart_empty(1).await;
    cluster.restart_empty(2).await;
    wait::until!(cluster.node(1).base.voting.store().start_of(2) != Start::default(), "the start of node 2");
    // Wipe node 2 again. Node 1 remembers the start number of node 2's previous run. It refuses messages from
    // node 2 until node 2 has learnt that number.
    cluster.kill(2).await;
    cluster.restart_empty(2).await;
    cluster.restart_empty(3).await;
    cluster.register(2, 59).await;
    assert_eq!(registered(cluster.node(1), 58), None);
    cluster.states_are_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_formed_although_a_majority_is_restarted_before_the_first_election() {
    let mut cluster = Cluster::new().await;
    within(cluster.node(1).base.voting.until_state_is_intact(true)).await;
    cluster.kill_all([2, 3]).await;
    cluster.start_all([2, 3]).await;
    cluster.register(2, 60).await;
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let (from, name) = entry.map(|entry| (entry.path(), entry.file_name())).expect("an entry");
        if from.is_dir() {
            copy_dir(&from, &to.join(name));
        } else {
            std::fs::copy(&from, to.join(name)).expect("copied");
        }
    }
}

/// Moves the file `election` of `current` into `copy`, but with the content that it has in `copy`. The copy
/// then looks like a snapshot of the whole disk.
pub(crate) fn keep_election_file(current: &Path, copy: &Path) {
    let [current, copy] = [current, copy].map(|dir| dir.join("election"));
    // A node that has never got as far as its stores has no such file.
    if let Ok(content) = std::fs::read(&copy)
        && std::fs::rename(current, &copy).is_ok()
    {
        std::fs::write(copy, content).expect("written");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_snapshot_of_a_disk_is_recognised_by_the_peers_and_rebuilt() {
    let mut cluster = Cluster::new().await;
    let node = cluster.follower().await;
    for (is_start_known, instance) in [(false, 61), (true, 71)] {
        cluster.register(node, instance).await;
        let copy = cluster.restart_with_backup(node).await;
        cluster.rejoins(node).await;
        cluster.register(node, instance + 1).await;
        cluster.kill(node).await;

        if is_start_known {
            // Give the old copy of the data directory the node's newest start number. The peers then have
            // only one way to detect that the copy is stale: it lacks entries that the node has acknowledged.
            let newest = cluster.dirs[&node].path().join("election");
            std::fs::copy(newest, copy.path().join("election")).expect("copied");
        }
        keep_election_file(cluster.dirs[&node].path(), copy.path());
        cluster.dirs.insert(node, copy);
        let not_rebuilt = cluster.hold_snapshots().await;
        cluster.start(node).await;
        assert!(!cluster.node(node).base.voting.store().is_copy());
        within(cluster.node(node).base.voting.until_state_is_intact(false)).await;
        drop(not_rebuilt);
        cluster.rejoins(node).await;
        assert!(registered(cluster.node(node), instance + 1).is_some());
        cluster.register(node, instance + 2).await;
        cluster.states_are_equal().await;
    }
}

/// The third node was away, so it cannot know that the copy is outdated. Together they would lose an entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_copy_waits_for_the_only_node_that_has_the_newest_entries() {
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let [restored, away] = others(leader);
    cluster.kill(away).await;
    let copy = cluster.restart_with_backup(restored).await;
    cluster.register(restored, 61).await;
    cluster.kill_all([leader, restored]).await;

    cluster.dirs.insert(restored, copy);
    cluster.start(restored).await;
    assert!(cluster.node(restored).recovery().is_some(), "it would vote");

    cluster.start_all([away, leader]).await;
    cluster.rejoins(restored).await;
    assert!(registered(cluster.node(restored), 61).is_some());
}

/// Asks `node` to vote for a candidate with a very long log, without consulting the liveness thread.
async fn ask_for_vote(node: &RaftNode, term: u64, candidate: u64) -> VoteResponse<TypeConfig> {
    let last = LogId { term, index: 1_000 };
    let vote = types::Vote::new(term, candidate);
    within(cast_vote(&node.base.openraft, vote, Some(last))).await.expect("Raft runs")
}

/// openraft's lease is longer than ours, so it would delay every failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_lease_of_openraft_prevents_no_vote() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let [voter, candidate] = others(leader);
    let (newest, _) = cluster.node(leader).propose_until_answered(Command::Barrier).await.expect("committed");
    cluster.node(voter).applied_through(newest.index).await;
    assert!(ask_for_vote(cluster.node(voter), newest.term + 50, candidate).await.vote_granted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_does_not_vote_twice_in_a_term() {
    let mut cluster = Cluster::new().await;
    let voter = cluster.follower().await;
    let others = others(voter);
    cluster.kill_all(others).await;
    assert!(ask_for_vote(cluster.node(voter), 50, others[0]).await.vote_granted);
    cluster.kill(voter).await;

    cluster.start(voter).await;
    assert!(!ask_for_vote(cluster.node(voter), 50, others[1]).await.vote_granted);
    assert!(ask_for_vote(cluster.node(voter), 51, others[1]).await.vote_granted);
}

#[tokio::test]
async fn a_vote_and_an_entry_wait_for_the_disk() {
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

    for is_vote in [true, false] {
        let dir = tempfile::tempdir().expect("a directory");
        let (mut log_storage, _state_machine) = open_stores(dir.path()).await;
        let (release, released) = std::sync::mpsc::channel::<()>();
        log_storage.hold_syncs(released);
        let request = convert::proposed(statedb::Timestamp(0), 0, from_server(1, 0, grant(description(1))));
        let payload = types::Payload::Normal(Arc::new(request));
        let entry = types::Entry { log_id: convert::log_id(LogId { term: 1, index: 0 }), payload };
        let mut stored = std::pin::pin!(async {
            match is_vote {
                true => log_storage.save_vote(&types::Vote::new(7, 2)).await.expect("written"),
                false => log_storage.blocking_append([entry]).await.expect("written"),
            }
        });
        let early = tokio::time::timeout(Duration::from_millis(50), &mut stored).await;
        assert!(early.is_err(), "answered before the sync, is_vote = {is_vote}");
        drop(release);
        within(stored).await;
    }
}

fn grant(open: OpenDescription) -> Request {
    Request::Grant(Box::new(open))
}

/// The incarnation that `register(instance)` gets.
fn owner(instance: u8) -> Owner {
    Owner { node: NodeId(instance.into()), incarnation: Incarnation(1) }
}

/// Builds a request from the SMB service that was registered by the command `register(instance)`. The request
/// states that no earlier request is outstanding.
fn from_server(instance: u8, sequence: u64, request: Request) -> Command {
    let origin = statedb::Origin { owner: owner(instance), sequence, first_outstanding: sequence };
    Command::FromSmbServer { origin, request }
}

/// Commits `requests` one after another, on behalf of the SMB service that was registered by the command
/// `register(instance)`. Their sequence numbers start at `first_sequence`.
async fn ask(
    node: &RaftNode,
    instance: u8,
    first_sequence: u64,
    requests: impl IntoIterator<Item = Request>,
) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for (sequence, request) in (first_sequence..).zip(requests) {
        let (_, outcome) = commit(node, from_server(instance, sequence, request)).await;
        outcomes.push(outcome);
    }
    outcomes
}

/// All records of the state except its metadata, which changes with every leader.
fn tables(node: &RaftNode) -> Vec<Record> {
    node.read(|state| state.records().filter(|record| !matches!(record, Record::Meta { .. })).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opens_shares_and_deletions_are_in_snapshots_and_on_disk() {
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    cluster.register(leader, 55).await;
    let deleting = OpenDescription { delete_on_close: true, oplock: statedb::Oplock::None, ..description(2) };
    let share = deleting.share.clone();
    let id = deleting.durable_file_id;
    let serve = Request::ServeShareAt { share, directories: [statedb::Directory::new("/srv")].into() };
    let requests = [serve, grant(description(1)), grant(deleting), Request::Disconnect(id)];
    let outcomes = ask(cluster.node(leader), 55, 0, requests).await;
    assert_eq!(outcomes, [Outcome::ShareServed, Outcome::Granted, Outcome::Granted, Outcome::Closed]);
    let upto = cluster.register(leader, 56).await;

    let kept = tables(cluster.node(leader));
    let count = |is: fn(&Record) -> bool| kept.iter().filter(|record| is(record)).count();
    assert_eq!(count(|record| matches!(record, Record::Open(..))), 1);
    assert_eq!(count(|record| matches!(record, Record::Delete(..))), 1);

    let lost = cluster.follower().await;
    cluster.kill(lost).await;
    purge(cluster.node(leader), upto).await;
    cluster.restart_empty(lost).await;
    cluster.rejoins(lost).await;
    assert_eq!(tables(cluster.node(lost)), kept);
    let mut events = cluster.node(lost).applied.events().subscribe(0);
    let missed = events.read().await.expect_err("it has no earlier events");
    assert_eq!(missed.first, cluster.node(lost).read(State::next_event), "all are in the state that came");

    cluster.kill_all(1..=3).await;
    cluster.start_all(1..=3).await;
    for id in 1..=3 {
        within(cluster.replica(id).caught_up()).await;
        assert_eq!(tables(cluster.node(id)), kept, "node {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_time_stands_still_while_all_nodes_are_down() {
    let mut cluster = Cluster::new().await;
    cluster.register(1, 57).await;
    let timeout = Millis(60_000);
    let open = OpenDescription {
        durability: Durability::Persistent,
        durable_open_timeout: timeout,
        // A client on another machine would also get time to notice the death.
        client_address: "127.0.0.1".into(),
        ..description(1)
    };
    assert_eq!(ask(cluster.node(1), 57, 0, [grant(open.clone())]).await, [Outcome::Granted]);
    let before = (1..=3).map(|id| cluster.node(id).read(State::now)).max().expect("three nodes");

    cluster.kill_all(1..=3).await;
    let down_for = Duration::from_secs(2);
    wait::let_pass("the outage", down_for).await;
    let restarting = Instant::now();
    cluster.start_all(1..=3).await;
    let leader = cluster.leader().await;
    let counted = cluster.node(leader).base.leadership.cluster_now().since(before);
    let restarted_for = u64::try_from(restarting.elapsed().as_millis()).expect("a short time");
    assert!(counted.0 <= restarted_for, "{counted} in {restarted_for} ms: time went on without a leader");

    // Declare the SMB service down, since it died with its node. Despite the outage, the client must get the
    // full timeout to reclaim its open.
    let owner = owner(57);
    let declaration = Command::NodeDown { node: owner.node, incarnation: owner.incarnation, silence: None };
    let (log_id, outcome) = within(cluster.node(leader).propose(declaration)).await.expect("a quorum");
    let disconnected = vec![open.durable_file_id];
    assert_eq!(outcome, Outcome::NodeDown { disconnected, closed: Vec::new() });
    cluster.applied_everywhere(log_id).await;
    let (now, deadline) = cluster
        .node(leader)
        .read(|state| (state.now(), state.open(open.durable_file_id).and_then(statedb::Open::deadline)));
    assert_eq!(deadline, Some(now.after(timeout)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_with_a_wrong_cluster_id_or_address_is_refused() {
    let cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    let address = &cluster.nodes[&NodeId(leader)];
    let peer = cluster.node(cluster.follower().await).base.peers.control(leader).expect("a peer");
    let good = peer.envelope;
    let peer_streams = [pb::PeerStream::Entries, pb::PeerStream::Proposals, pb::PeerStream::Heartbeats];
    let open = async |envelope: pb::Envelope, peer_stream: pb::PeerStream| {
        let hello = pb::Hello { envelope: Some(envelope), peer_stream: peer_stream.into() };
        peer_stream::open::<pb::ProposeResponse>(&Transport::PlainText, address, hello, wait::LIMIT).await
    };
    for (envelope, why) in [
        (pb::Envelope { cluster: 8, ..good }, "belongs to another cluster"),
        (pb::Envelope { cluster_id: 8, ..good }, "belongs to another cluster"),
        (pb::Envelope { address: Some(8), ..good }, "gets another address only when"),
        (pb::Envelope { from: 9, ..good }, "is not a member"),
        (pb::Envelope { to: 9, ..good }, "is an id used twice"),
    ] {
        let mut client = peer.client.clone();
        let request = pb::SettledRequest { envelope: Some(envelope), durable_file_id: 61, ..<_>::default() };
        let status = client.settled(request).await.expect_err("it is refused");
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.message().contains(why), "{status}");
        for peer_stream in peer_streams {
            let refused = open(envelope, peer_stream).await.expect_err("it is refused");
            let PeerStreamError::Refused(reason) = refused else { panic!("no reason") };
            assert!(reason.contains(why), "{reason}");
        }
    }
    for peer_stream in peer_streams {
        open(good, peer_stream).await.expect("a peer");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_is_too_long_is_refused_before_it_is_proposed() {
    let cluster = Cluster::new().await;
    let share = statedb::ShareName::new(&"x".repeat(COMMAND_LEN_MAX));
    let command = from_server(1, 0, Request::ReleaseShare(share));
    for id in 1..=3 {
        let refused = within(async {
            loop {
                match cluster.node(id).propose(command.clone()).await {
                    Err(ProposeError::NoLeader) => {}
                    refused => return refused,
                }
            }
        })
        .await;
        assert!(matches!(refused, Err(ProposeError::Refused { .. })), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_log_and_a_lost_state_are_named_with_what_to_do() {
    let mut cluster = Cluster::of(1).await;
    let upto = cluster.register(1, 81).await;
    purge(cluster.node(1), upto).await;
    cluster.register(1, 82).await;
    cluster.kill(1).await;
    let data_dir = cluster.dirs[&1].path().to_owned();
    let start = async || {
        let error = RaftNode::start(cluster.config(1)).await.expect_err("it must not start");
        support::error_chain::chain(&error).to_string()
    };

    let chunk = std::fs::read_dir(data_dir.join("log"))
        .expect("a directory")
        .map(|file| file.expect("a file").path());
    let chunk =
        chunk.filter(|path| path.extension().is_some_and(|name| name == "wal")).max().expect("a chunk");
    let sound = std::fs::read(&chunk).expect("readable");
    let mut rotten = sound.clone();
    rotten[sound.len() / 2] ^= 0x08;
    std::fs::write(&chunk, rotten).expect("writable");
    let error = start().await;
    assert!(error.contains(&format!("{} is damaged at the record at byte", chunk.display())), "{error}");
    assert!(error.contains("move the node's data directory away"), "{error}");
    std::fs::write(&chunk, sound).expect("writable");

    std::fs::remove_dir_all(data_dir.join("applied")).expect("removed");
    let error = start().await;
    assert!(error.contains("it ends before entry"), "{error}");
    assert!(error.contains("move the node's data directory away"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_another_state_than_the_majority_stops_until_it_is_rebuilt() {
    let mut cluster = Cluster::new().await;
    cluster.register(1, 83).await;
    let leader = cluster.leader().await;
    let [wrong, late] = others(leader);
    // Rebuild the node from a snapshot, so that it has a checkpoint which the test can alter.
    cluster.kill(wrong).await;
    cluster.restart_empty(wrong).await;
    cluster.rejoins(wrong).await;
    cluster.kill(wrong).await;
    cluster.kill(late).await;
    {
        // Rewrite the checkpoint without its first record, which describes a node. All checksums stay valid.
        let mut store = AppliedStore::open(cluster.dirs[&wrong].path()).expect("opens");
        let stored = store.load().expect("can be read").expect("something was written");
        store.replace(&stored.meta, stored.records.into_iter().skip(1)).expect("writable");
    }
    cluster.start(wrong).await;
    let compare = async |cluster: &Cluster| {
        let leader = cluster.node(cluster.leader().await);
        let (log_id, _) = commit(leader, Command::ComputeDigest).await;
        cluster.applied_everywhere(log_id).await;
    };
    compare(&cluster).await;
    for id in [leader, wrong] {
        let problem = wait::until!(cluster.node(id).health.contradicting_states(), "the contradiction");
        assert!(problem.contains("no majority of the nodes has the same state"), "{problem}");
    }

    cluster.start(late).await;
    cluster.rejoins(late).await;
    compare(&cluster).await;
    let failure = within(cluster.node(wrong).health.failed()).await;
    for part in ["the state differs from that of a majority", "move the node's data directory away"] {
        assert!(failure.contains(part), "{failure}");
    }
    wait::until!(cluster.node(leader).health.contradicting_states().is_none(), "the agreement of the others");

    cluster.kill(wrong).await;
    let refused = RaftNode::start(cluster.config(wrong)).await;
    assert_eq!(refused.expect_err("its state is still wrong").to_string(), failure);
    cluster.restart_empty(wrong).await;
    cluster.rejoins(wrong).await;
    cluster.register(wrong, 86).await;
    cluster.states_are_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_older_release_does_not_take_part_in_an_upgraded_cluster() {
    let mut cluster = Cluster::new().await;
    let leader = cluster.leader().await;
    cluster.register(leader, 84).await;
    let old = cluster.follower().await;
    cluster.kill(old).await;

    // The empty data directory does not record the cluster version. So the node learns only from its peers
    // that its release of Holdfast is too old.
    cluster.newest_version = ClusterVersion(ClusterVersion::NEWEST.0 - 1);
    cluster.restart_empty(old).await;
    let refusal = || cluster.node(old).liveness().peers().into_iter().find_map(|peer| peer.refusal_reason);
    let why = wait::until!(refusal(), "a refusal");
    assert!(why.starts_with(&format!("the release of Holdfast on node {old} is too old")), "{why}");
    assert!(cluster.node(old).recovery().is_some());

    cluster.kill(old).await;
    cluster.newest_version = ClusterVersion::NEWEST;
    cluster.restart_empty(old).await;
    cluster.rejoins(old).await;
    cluster.register(old, 87).await;
    cluster.states_are_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_before_it_applies_entries_of_a_newer_release() {
    let mut cluster = Cluster::of(1).await;
    cluster.register(1, 85).await;
    // Propose an upgrade beyond this release, as a leader with a newer release would.
    let after = cluster.node(1).read(|state| state.settings().map(|settings| settings.changed_at));
    let change = SettingsChange::Upgrade(ClusterVersion(ClusterVersion::NEWEST.0 + 1));
    let upgrade = Command::ChangeSettings(Box::new(ChangeSettings { after, change }));
    // Propose a registration at the same time, so that it usually ends up in the same batch as the upgrade.
    let node = cluster.node(1);
    let (_, refused) =
        tokio::join!(node.proposals.as_leader(register(86)), node.proposals.as_leader(upgrade));
    assert!(refused.is_err(), "{refused:?}");
    let first = within(cluster.node(1).health.failed()).await;
    cluster.kill(1).await;
    // The node fails again after a restart, because the upgrade entry is still in its log.
    let again = match within(RaftNode::start(cluster.config(1))).await {
        Ok(node) => within(node.health.failed()).await,
        Err(error) => error.to_string(),
    };
    for failure in [first, again] {
        assert!(failure.contains("the release of Holdfast on node 1 is too old"), "{failure}");
    }

    // A release that supports the new version applies everything that was committed.
    cluster.newest_version = ClusterVersion(ClusterVersion::NEWEST.0 + 1);
    cluster.start(1).await;
    wait::until!(registered(cluster.node(1), 86).is_some(), "the registration");
}

fn version(state: &State) -> ClusterVersion {
    state.settings().map(|settings| settings.version).unwrap_or_default()
}

/// A node whose peers are down writes nothing to its log, so Raft never sees that the store has failed. The
/// health check must report the failure anyway.
#[tokio::test]
async fn a_failed_sync_ends_a_node_that_waits_for_others() {
    let mut cluster = Cluster::new().await;
    let waiting = cluster.follower().await;
    cluster.kill_all(others(waiting)).await;
    let node = cluster.node(waiting);
    let source = Arc::new(std::io::Error::from_raw_os_error(libc::EIO));
    let _ = node.base.store.status.fail(StoreError::Io { operation: "sync", path: "log".into(), source });
    let failure = within(node.health.failed()).await;
    assert!(failure.contains("Input/output error"), "{failure}");
}

/// The size of all files in a directory, in bytes.
fn len_of(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).expect("a directory").flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_few_long_entries_is_purged_by_its_size() {
    /// The number of opens in one log entry. The entry carries an image (the data for rebuilding Samba's
    /// records) for each of them.
    const OPENS: u64 = 16;
    const IMAGE_LEN: usize = 60_000;
    /// Enough entries to exceed the log's size limit in bytes, but far fewer than its limit on the number of
    /// entries.
    const ENTRIES: u64 = 220;
    assert!(OPENS * ENTRIES * IMAGE_LEN as u64 > 3 * LogLimits::DEFAULT.len);
    const { assert!(ENTRIES < LogLimits::DEFAULT.kept_entries) };

    let mut cluster = Cluster::of(1).await;
    let leader = cluster.leader().await;
    commit(cluster.node(leader), register(58)).await;
    let opens: Vec<_> = (1..=OPENS).map(description).collect();
    let grants = opens.iter().map(|open| Request::Grant(Box::new(open.clone())));
    assert!(ask(cluster.node(1), 58, 0, grants).await.iter().all(|outcome| *outcome == Outcome::Granted));

    let log = cluster.dirs[&1].path().join("log");
    let mut longest = 0;
    for entry in 0..ENTRIES {
        let image: Arc<[u8]> = vec![entry as u8; IMAGE_LEN].into();
        let changed = opens.iter().map(|open| OpenDescription { image: Arc::clone(&image), ..open.clone() });
        let update = Request::Update(changed.collect::<Vec<_>>().into());
        assert_eq!(ask(cluster.node(1), 58, OPENS + entry, [update]).await, [Outcome::Updated]);
        longest = longest.max(len_of(&log));
    }
    assert!(longest < 2 * LogLimits::DEFAULT.len, "the log had {longest} bytes");

    let kept = tables(cluster.node(1));
    cluster.kill(1).await;
    cluster.start(1).await;
    within(cluster.replica(1).caught_up()).await;
    assert_eq!(tables(cluster.node(1)), kept);
}

/// The newest entry that a node has purged. Returns 0 if there is none.
fn purged(node: &RaftNode) -> u64 {
    node.base.watched.metrics.borrow_watched().purged.map_or(0, |purged| purged.index)
}

/// Commits entries until `is_done`. Returns the index of the last one.
async fn commit_until(leader: &RaftNode, is_done: impl Fn(u64) -> bool) -> u64 {
    within(async {
        loop {
            let (log_id, _) = leader.propose_until_answered(Command::Barrier).await.expect("it runs");
            if is_done(log_id.index) {
                return log_id.index;
            }
        }
    })
    .await
}

struct SentSnapshot {
    follower: u64,
    leader: Arc<RaftNode>,
    newest: u64,
}

/// Kills a follower, and commits entries until it needs a snapshot. Starts it again, and commits entries
/// until the snapshot arrives. Returns the follower, the leader and the newest entry.
async fn snapshot_is_sent(cluster: &mut Cluster) -> SentSnapshot {
    let away = cluster.follower().await;
    cluster.kill(away).await;
    let leader = Arc::clone(&cluster.running[&cluster.leader().await].node);
    let missed = commit_until(&leader, |_| true).await;
    commit_until(&leader, |_| purged(&leader) > missed).await;
    let before = cluster.snapshots.received.load(Ordering::Relaxed);
    cluster.start(away).await;
    let newest = commit_until(&leader, |_| cluster.snapshots.received.load(Ordering::Relaxed) > before).await;
    SentSnapshot { follower: away, leader, newest }
}

/// While the leader sends a snapshot, it must keep the log entries that come after the snapshot. If it purged
/// them, a node in a busy cluster would need one snapshot after another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_entries_after_a_snapshot_are_kept_until_the_peer_has_stored_it() {
    let mut cluster = Cluster::with_log_limits(3, LogLimits { kept_entries: 2, ..LogLimits::DEFAULT }).await;
    cluster.register(cluster.leader().await, 61).await;
    let storing = cluster.hold_snapshots().await;
    let SentSnapshot { follower: away, leader, newest: sent } = snapshot_is_sent(&mut cluster).await;
    let began = Instant::now();
    commit_until(&leader, |index| index > sent + 20 && began.elapsed() > 5 * purge::POLL_INTERVAL).await;
    assert!(purged(&leader) <= sent, "the snapshot ends at {sent}, the purge at {}", purged(&leader));

    drop(storing);
    cluster.rejoins(away).await;
    commit_until(&leader, |_| purged(&leader) > sent).await;
    cluster.register(away, 62).await;
    cluster.states_are_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_purged_at_its_limit_although_a_peer_never_stores_its_snapshot() {
    let limits = LogLimits { kept_entries: 2, len: 4096, len_for_peers: 16 * 1024 };
    let mut cluster = Cluster::with_log_limits(3, limits).await;
    cluster.register(cluster.leader().await, 61).await;
    let _hangs = cluster.hold_snapshots().await;
    let SentSnapshot { leader, newest: sent, .. } = snapshot_is_sent(&mut cluster).await;
    commit_until(&leader, |_| purged(&leader) > sent).await;
}

/// `support::tasks` does not supervise openraft's tasks, so the node has to detect a panic in them by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_inside_openraft_is_a_failure_of_the_node() {
    let cluster = Cluster::of(1).await;
    let node = cluster.node(cluster.leader().await);
    node.base.openraft.external_request(|_| panic!("a planted panic")).await.expect("Raft still runs");
    let failure = within(node.health.failed()).await;
    assert!(failure.contains("panicked"), "{failure}");
}

/// openraft reports this panic in the same way as a shutdown, when it has the next entry to apply.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_the_state_machine_is_a_failure_of_the_node() {
    let cluster = Cluster::of(1).await;
    let node = cluster.node(cluster.leader().await);
    let planted = node.base.openraft.external_state_machine_request(|_| panic!("a planted panic"));
    planted.await.expect("Raft still runs");
    assert!(within(node.propose_until_answered(Command::Barrier)).await.is_none());
    let failure = within(node.health.failed()).await;
    assert!(failure.contains("state machine has failed or panicked"), "{failure}");
}
