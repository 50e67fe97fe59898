//! The state that all clients share: the addresses of the nodes, the phase of the test, and the record of
//! what the servers have promised to the clients.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use support::os::run_blocking;
use tokio::{
    sync::{RwLock, watch},
    time,
};

use super::{
    Options,
    files::KnownFile,
    oracle::{Oracle, ViolationKind},
    storage::Storage,
};
use harness::{
    cluster::{Cluster, Clustering},
    machines::Machine,
    smb_client::{Client, CreateRequest, Credentials, Session, SmbError, Tree},
};

/// The number of simulated applications on each client machine.
pub(super) const APPLICATIONS: usize = 3;

/// What all clients should do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Open, write, lock, close, reconnect.
    Work,
    /// Reconnect, and stay connected. Busy clients pause.
    Gather,
    /// Stop working, so that the test can check the opens and files against what the clients were promised.
    Still,
    /// Exit, because the run is over.
    End,
}

/// Time limit for one session setup. A paused node accepts connections but does not answer.
const LOG_IN_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for a tree connect, which a node may hold back until it has taken over the share.
const TREE_CONNECT_TIMEOUT: Duration = Duration::from_secs(25);

/// How long a client tries to reconnect. With a quorum, reconnecting should take only seconds.
const COME_BACK_TIMEOUT: Duration = Duration::from_secs(90);

/// The pause between two attempts to connect.
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);

/// The state that all clients of a run share.
#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) oracle: Oracle,
    pub(super) seed: u64,
    pub(super) credentials: Credentials,
    /// Where the `smbd` of each node listens.
    pub(super) nodes: Vec<SocketAddr>,
    /// The machines between which the public address moves. Empty without such an address.
    machines: Vec<Arc<Machine>>,
    /// Whether this version of Samba lets a client reclaim an open while other clients have the same file
    /// open.
    pub(super) shared_opens_come_back: bool,
    /// The time at which a CREATE was last sent or answered, for each file that several clients have open.
    pub(super) shared_files_opened: Mutex<HashMap<String, Instant>>,
    /// Whether the nodes form one Samba cluster, with either `ctdbd` or `clusterd`.
    pub(super) clustered: bool,
    /// Whether a failover waits for a storage fence, during which the timeouts of opens stand still.
    pub(super) has_fence: bool,
    /// The storage of each share.
    pub(super) storage: Vec<Arc<Storage>>,
    /// Prevents clients from connecting while a power cut has unmounted the shares. Clients take the read
    /// lock to connect, and a power cut takes the write lock.
    pub(super) mounted: RwLock<()>,
    phase: watch::Sender<Phase>,
    /// For each share, the node that its clients try first, as if an address had moved there.
    homes: Mutex<Vec<Option<usize>>>,
    /// The nodes whose clients have been told to leave.
    suspects: watch::Sender<Vec<usize>>,
    states: Mutex<Vec<ClientState>>,
}

/// The state of one client.
#[derive(Debug, Default)]
pub(super) struct ClientState {
    /// The index of the client's share.
    pub(super) share: usize,
    /// Whether the client deliberately stays disconnected for a long time.
    pub(super) comes_late: bool,
    pub(super) connected: Option<Connected>,
    /// Whether the client has finished reclaiming its opens.
    pub(super) settled: bool,
    /// When the client lost its connection. This is cleared once it has finished reclaiming its opens.
    pub(super) lost_at: Option<Instant>,
    /// The number of opens that each of the client's applications holds.
    pub(super) held: [usize; APPLICATIONS],
    /// The client's files and opens, which it reports once it has stopped.
    pub(super) still: Option<Known>,
}

/// The files and opens of a client that has stopped.
#[derive(Clone, Debug, Default)]
pub(super) struct Known {
    pub(super) files: Vec<KnownFile>,
    /// The opens that the client holds. Each entry has the id that `Oracle::register` gave the open, and the
    /// request that would reclaim the open.
    pub(super) held: Vec<(u64, CreateRequest)>,
}

/// A client that is connected to a share.
#[derive(Clone, Debug)]
pub(super) struct Connected {
    pub(super) client: Client,
    pub(super) share: String,
    pub(super) storage: Arc<Storage>,
    pub(super) node: usize,
    pub(super) session: Session,
    pub(super) tree: Tree,
    pub(super) at: Instant,
}

impl Connected {
    /// Checks the connection.
    pub(super) async fn echo(&self) -> Result<(), Interrupted> {
        self.session.echo().await.map_err(|_| Interrupted)
    }
}

impl SharedState {
    /// Whether the opens of a dead node outlive their timeout, because no public address prompts the clients.
    pub(super) fn waits_for_idle_clients(&self) -> bool {
        self.machines.is_empty() && self.nodes.iter().any(|node| !node.ip().is_loopback())
    }

    pub(super) fn new(
        options: &Options,
        cluster: &Cluster,
        storage: Vec<Arc<Storage>>,
        states: Vec<ClientState>,
    ) -> Self {
        let machines = cluster.file_servers().filter_map(|node| cluster.machine(node).cloned());
        Self {
            machines: machines.filter(|_| !options.cluster.public_addresses.is_empty()).collect(),
            oracle: Oracle::new(),
            seed: options.seed,
            credentials: cluster.credentials(),
            nodes: cluster.file_servers().map(|node| cluster.smb_address(node)).collect(),
            shared_opens_come_back: cluster.site().tools().layout().reclaims_beside_other_opens,
            shared_files_opened: Mutex::default(),
            clustered: options.cluster.clustering == Clustering::Ctdb,
            has_fence: options.cluster.fs.is_some() || options.cluster.fence_agent,
            storage,
            mounted: RwLock::default(),
            phase: watch::Sender::new(Phase::Work),
            homes: Mutex::default(),
            suspects: watch::Sender::default(),
            states: Mutex::new(states),
        }
    }

    /// A random generator that depends only on the seed and the client.
    pub(super) fn rng(&self, client: usize) -> StdRng {
        StdRng::seed_from_u64(self.seed ^ (client as u64 + 1).rotate_right(16))
    }

    pub(super) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        // Change the phase and clear each client's `still` field under one lock. Otherwise a slow client
        // could store its outdated list of files and opens there after we have cleared the field.
        self.client_states(|states| {
            self.phase.send_replace(phase);
            if matches!(phase, Phase::Work | Phase::Gather) {
                states.iter_mut().for_each(|state| state.still = None);
            }
        });
    }

    /// Stores the files and opens that a stopped client reports. Does nothing if the client has already
    /// reported, or if the phase is no longer `Still`.
    pub(super) fn report_stopped(&self, client: usize, known: impl FnOnce() -> Known) {
        self.client_state(client, |state| {
            if self.phase() == Phase::Still {
                state.still.get_or_insert_with(known);
            }
        });
    }

    /// Waits until the phase is no longer `phase`, and returns the new one.
    pub(super) async fn phase_after(&self, phase: Phase) -> Phase {
        let mut phases = self.phase.subscribe();
        *phases.wait_for(|now| *now != phase).await.expect("the shared state keeps the sender")
    }

    /// Sets the node that the clients of each share try first. If a share has no such node, its clients try
    /// the nodes in random order, leaving their previous node for last.
    pub(super) fn set_homes(&self, homes: Vec<Option<usize>>) {
        *self.homes.lock().expect("no thread panics while holding it") = homes;
    }

    fn home(&self, share: usize) -> Option<usize> {
        self.homes.lock().expect("no thread panics while holding it").get(share).copied().flatten()
    }

    /// Whether a client connects to the public address now. If all nodes are active, a share has a home only
    /// while the run gathers all clients at that node.
    fn uses_public_address(&self, client: usize) -> bool {
        let has_home = self.home(self.client_state(client, |state| state.share)).is_some();
        !self.machines.is_empty() && (!self.clustered || (client.is_multiple_of(2) && !has_home))
    }

    /// The node that a session has reached through the public address. `None` if its connection is lost.
    async fn node_of(&self, session: &Session) -> Option<usize> {
        let (machines, client) = (self.machines.clone(), session.client_address());
        run_blocking(move || machines.iter().position(|machine| machine.is_connected_to(client))).await
    }

    pub(super) fn set_suspects(&self, nodes: &[usize]) {
        self.suspects.send_replace(nodes.to_vec());
    }

    /// Waits until clients are told to leave this node.
    pub(super) async fn suspected(&self, node: usize) {
        let mut suspects = self.suspects.subscribe();
        suspects
            .wait_for(|suspects| suspects.contains(&node))
            .await
            .expect("the shared state keeps the sender");
    }

    /// Runs `stay`, the work of one client, until the work finishes, the connection is lost, or the client is
    /// told to leave the node. Returns whether the work has finished.
    pub(super) async fn stay(
        &self,
        client: usize,
        connected: &Connected,
        stay: impl Future<Output = Result<(), Interrupted>>,
    ) -> bool {
        // The future `stay` may be dropped at any await, so a client has to record each request before
        // sending it.
        let done = tokio::select! {
            done = stay => done.is_ok(),
            () = self.suspected(connected.node) => false,
        };
        self.client_state(client, |state| state.settled = false);
        connected.session.drop_connection().await;
        done
    }

    /// Notes that a client has lost its connection.
    pub(super) fn is_lost(&self, client: usize) {
        self.client_state(client, |state| {
            state.settled = false;
            state.lost_at.get_or_insert_with(Instant::now);
        });
    }

    /// Notes that a client has finished reclaiming its opens.
    pub(super) fn is_back(&self, client: usize) {
        let lost_at = self.client_state(client, |state| state.lost_at.take());
        lost_at.into_iter().for_each(|lost_at| self.oracle.is_back(lost_at));
    }

    pub(super) fn client_states<T>(&self, look: impl FnOnce(&mut [ClientState]) -> T) -> T {
        look(&mut self.states.lock().expect("no thread panics while holding it"))
    }

    pub(super) fn client_state<T>(&self, client: usize, look: impl FnOnce(&mut ClientState) -> T) -> T {
        self.client_states(|states| look(&mut states[client]))
    }
}

/// A client machine that reconnects to its share whenever it loses the connection.
#[derive(Debug)]
pub(super) struct ReconnectingClient {
    pub(super) number: usize,
    pub(super) client: Client,
    pub(super) share: String,
    pub(super) rng: StdRng,
    previous_session: u64,
    previous_node: usize,
}

impl ReconnectingClient {
    /// Creates a client that tries the node `home` first.
    pub(super) fn new(shared: &SharedState, number: usize, share: &str, home: usize) -> Self {
        Self {
            number,
            client: Client::new(shared.credentials.clone()),
            share: share.to_owned(),
            rng: shared.rng(number),
            previous_session: 0,
            previous_node: home,
        }
    }

    /// Tries one node after the other until a tree connect succeeds. Returns `None` if the test has ended.
    /// Also returns `None`, and records a violation, if no attempt succeeds within [`COME_BACK_TIMEOUT`].
    pub(super) async fn connect(&mut self, shared: &SharedState) -> Option<Connected> {
        // Do not connect during `Phase::Still`, because nothing may change while the test checks the opens
        // and files.
        shared.phase_after(Phase::Still).await;
        let began = Instant::now();
        let mut attempts = 0;
        let mut candidates: Vec<usize> =
            (0..shared.nodes.len()).filter(|&node| node != self.previous_node).collect();
        candidates.shuffle(&mut self.rng);
        if self.previous_session == 0 {
            candidates.insert(0, self.previous_node);
        } else {
            candidates.push(self.previous_node);
            let share = shared.client_state(self.number, |state| state.share);
            if let Some(home) = shared.home(share) {
                candidates.retain(|&node| node != home);
                candidates.insert(0, home);
            }
        }
        let mut last_problem: Option<String> = None;
        for &node in candidates.iter().cycle() {
            if shared.phase() == Phase::End {
                return None;
            }
            attempts += 1;
            let mut address = shared.nodes[node];
            if shared.uses_public_address(self.number) {
                address.set_ip(Machine::free_address());
            }
            match self.enter(shared, address).await {
                Ok(connected) => {
                    let node = connected.node;
                    shared.oracle.note(format!(
                        "client {} connects to {} at node {node} after {:?}, {attempts} attempts; {}",
                        self.number,
                        self.share,
                        began.elapsed(),
                        last_problem.unwrap_or_default(),
                    ));
                    self.previous_node = node;
                    self.previous_session = connected.session.id();
                    shared.client_state(self.number, |state| {
                        state.settled = false;
                        state.connected = Some(connected.clone());
                    });
                    return Some(connected);
                }
                Err(problem) => last_problem = Some(format!("{address}: {problem}")),
            }
            if began.elapsed() >= COME_BACK_TIMEOUT {
                break;
            }
            time::sleep(CONNECT_INTERVAL + Duration::from_millis(self.rng.random_range(0..10))).await;
        }
        shared.oracle.violation(
            ViolationKind::Unavailable,
            format!(
                "client {} could not connect to {} within {COME_BACK_TIMEOUT:?}: {}",
                self.number,
                self.share,
                last_problem.unwrap_or_default(),
            ),
            None,
        );
        None
    }

    async fn enter(&self, shared: &SharedState, address: SocketAddr) -> Result<Connected, String> {
        let _mounted = shared.mounted.read().await;
        let session = time::timeout(LOG_IN_TIMEOUT, self.client.reconnect(address, self.previous_session))
            .await
            .map_err(|_| format!("no session within {LOG_IN_TIMEOUT:?}"))?
            .map_err(|err| daemon::telemetry::chain(&err).to_string())?;
        let node = match shared.nodes.iter().position(|fixed| *fixed == address) {
            Some(node) => node,
            None => shared.node_of(&session).await.ok_or("the connection is lost")?,
        };
        let tree = time::timeout(TREE_CONNECT_TIMEOUT, session.tree_connect(&share_at(address, &self.share)))
            .await
            .map_err(|_| format!("no tree connect within {TREE_CONNECT_TIMEOUT:?}"))?
            .map_err(|err| err.to_string())?;
        let client = self.client.clone();
        let share = self.share.clone();
        let storage = Arc::clone(&shared.storage[shared.client_state(self.number, |state| state.share)]);
        Ok(Connected { client, share, storage, node, session, tree, at: Instant::now() })
    }
}

/// The UNC path of a share.
pub(super) fn share_at(server: SocketAddr, share: &str) -> String {
    format!(r"\\{}\{share}", server.ip())
}

/// The answer did not arrive, because the connection is lost or the request timed out. The request may have
/// been carried out.
#[derive(Debug)]
pub(super) struct Interrupted;

/// Distinguishes a missing response (the outer error) from a refusal by the server (the inner error).
pub(super) fn answer<T>(result: Result<T, SmbError>) -> Result<Result<T, SmbError>, Interrupted> {
    match result {
        Err(SmbError::Disconnected { .. } | SmbError::TimedOut { .. } | SmbError::Connect { .. }) => {
            Err(Interrupted)
        }
        answered => Ok(answered),
    }
}
