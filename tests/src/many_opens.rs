//! A very large number of opens, created over gRPC like those of an SMB server. Work that grows with their
//! number must not cost any server its service lease.
//!
//! There are three servers, one beside each sidecar. Two of them hold half of the opens each, and one of
//! these is beside the leader. Then:
//!
//! 1. several operators list all opens at the same time,
//! 2. the sidecar of the other one is killed and started again, and has to load all opens,
//! 3. the leader's node dies, and its clients reclaim their opens at the third server.
//!
//! After each step, every living server must still have its first lease. Each step can be run alone.

use std::{
    fmt,
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, TryStreamExt, future::try_join_all, stream};
use proto::pb::ops::v1::HandlesRequest;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use statedb::{Create, CreateGuid, DurableFileId, Instance, LeaseKey, OpenedHow, Oplock};
use tokio::time;

use crate::{
    cluster::{Cluster, ClusterError, ClusterOptions, node_id},
    process::{ProcessError, peak_memory},
    quantiles::{quantiles, quantiles_json},
    simulated_client::{RWH, SimulatedClient},
    smb_server::{Granted, SmbServer, SmbServerError},
};

/// Opens of one client machine: as many as a busy one has.
const OPENS_OF_ONE_MACHINE: usize = 1000;

/// Requests of one server that are in flight at a time.
const PIPELINED: usize = 512;

/// Time limit for any answer. A longer wait counts as no answer.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How long a server stays attached after a step before its lease counts as kept: longer than any lease here.
const STAY: Duration = Duration::from_secs(1);

/// The memory of an idle sidecar grows by fewer bytes than this during [`STAY`].
const GROWTH_IGNORED: u64 = 1 << 20;

/// Why a step cannot be run.
#[derive(Debug, thiserror::Error)]
pub enum ManyOpensError {
    /// The cluster does not start or does not answer.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A process could not be killed.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A server got no answer or an error.
    #[error("a server cannot {what}")]
    Server {
        /// The operation.
        what: &'static str,
        /// The error.
        source: SmbServerError,
    },
    /// An operation timed out.
    #[error("{what} took longer than {TIMEOUT:?}")]
    TimedOut {
        /// The operation.
        what: &'static str,
    },
    /// A listing of opens is incomplete.
    #[error("a listing ends after {listed} of {opens} opens")]
    Listing {
        /// How many opens were listed.
        listed: usize,
        /// How many there are.
        opens: usize,
        /// The status of the sidecar.
        source: Option<tonic::Status>,
    },
}

/// A cluster, its servers and their opens.
#[derive(Debug)]
pub struct ManyOpens {
    // Dropped first, so that no server outlives its sidecar.
    servers: Vec<SmbServer>,
    cluster: Cluster,
    /// What happens to each node.
    roles: Roles,
    machines: Vec<SimulatedClient>,
    /// The opens of the node that will die: the number of each, from which its CREATE follows, and its id.
    dying: Vec<(usize, DurableFileId)>,
    /// Number of all opens.
    opens: usize,
}

/// Indices of nodes.
#[derive(Clone, Copy, Debug)]
struct Roles {
    /// Leads the cluster, and dies with half of the opens.
    dying: usize,
    /// Holds the other half. Its sidecar is restarted.
    restarting: usize,
    /// Its server gets the dead node's opens.
    taking: usize,
}

/// The result of one step.
#[derive(Clone, Debug)]
pub struct Step {
    /// The step.
    pub what: &'static str,
    /// Its duration.
    pub elapsed: Duration,
    /// When each of its parts was done, counted from the start of the step.
    pub times: Vec<Duration>,
    /// Nodes whose servers lost their leases.
    pub leases_lost: Vec<usize>,
    /// Opens that were not reclaimed.
    pub opens_lost: usize,
    /// The most memory that one of the running sidecars has had in use since its start, in bytes.
    pub peak_memory: u64,
}

impl Step {
    /// Whether nothing was lost.
    pub fn all_kept(&self) -> bool {
        self.leases_lost.is_empty() && self.opens_lost == 0
    }

    /// The result as JSON.
    pub fn json(&self) -> Value {
        json!({
            "step": self.what,
            "seconds": self.elapsed.as_secs_f64(),
            "ms": quantiles_json(&self.times),
            "leases_lost": self.leases_lost,
            "opens_lost": self.opens_lost,
            "peak_memory_bytes": self.peak_memory,
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<44} {:>8.2} s", self.what, self.elapsed.as_secs_f64())?;
        write!(f, " {:>6} MiB", self.peak_memory >> 20)?;
        if let Some([p50, p99, max]) = quantiles(&self.times) {
            write!(f, "   p50 {p50:.0} ms, p99 {p99:.0} ms, max {max:.0} ms")?;
        }
        if !self.all_kept() {
            write!(f, "   LOST: leases of nodes {:?}, {} opens", self.leases_lost, self.opens_lost)?;
        }
        Ok(())
    }
}

impl ManyOpens {
    /// Starts a cluster and its servers. Two of these open `opens` files.
    pub async fn make(mut options: ClusterOptions, opens: usize) -> Result<(Self, Step), ManyOpensError> {
        // All opens are of one user. None counts more than 3 KiB, and new opens fill three quarters of a
        // budget.
        let budget = (opens + PIPELINED) as u64 * 4096;
        options.limits.extend([("state_bytes_max", budget), ("user_bytes_max", budget)]);
        let mut cluster = Cluster::start(options).await?;
        let dying = cluster.leader().await?;
        let [restarting, taking] = [1, 2].map(|next| (dying + next) % cluster.len());
        let roles = Roles { dying, restarting, taking };
        let mut servers = Vec::new();
        for node in 0..cluster.len() {
            let sidecar = cluster.sidecar_socket(node);
            let attach = SmbServer::attach(&sidecar, Instance(rand::random()));
            servers.push(within("attaching a server", attach).await?.map_err(cannot("attach"))?);
        }
        let machines = (0..opens.div_ceil(OPENS_OF_ONE_MACHINE)).map(|_| SimulatedClient::new()).collect();
        let mut many = Self { servers, cluster, roles, machines, dying: Vec::new(), opens };

        let begun = Instant::now();
        let half = opens / 2;
        let (dying, _) =
            tokio::try_join!(many.open(roles.dying, 0, half), many.open(roles.restarting, half, opens))?;
        many.dying = dying;
        let step = many.step("opens made", begun, Vec::new(), 0).await;
        Ok((many, step))
    }

    /// Lists all opens once for each operator, at the same time. The operators are spread over the nodes.
    pub async fn list(&self, operators: usize) -> Result<Step, ManyOpensError> {
        let begun = Instant::now();
        let listings = (0..operators).map(|operator| async move {
            self.list_once(operator % self.cluster.len()).await?;
            Ok::<_, ManyOpensError>(begun.elapsed())
        });
        let times = try_join_all(listings).await?;
        Ok(self.step("all opens listed by several operators", begun, times, 0).await)
    }

    /// The term of the leader. It changes when the leader loses its office.
    pub async fn term(&self) -> Result<u64, ManyOpensError> {
        Ok(self.cluster.status(self.roles.taking).await?.term)
    }

    /// Kills and restarts the sidecar of a server that holds half of the opens. The server continues.
    pub async fn restart_sidecar(&mut self) -> Result<Step, ManyOpensError> {
        let (node, begun) = (self.roles.restarting, Instant::now());
        self.cluster.kill_sidecar(node)?;
        self.cluster.start_sidecar(node)?;
        // Once it grants an open, it has loaded the whole state.
        let create = SimulatedClient::new().durable_create("after the restart", RWH);
        let mut times = Vec::new();
        if let Some(granted) = self.unless_stopped(node, create).await? {
            times.push(begun.elapsed());
            let closed = self.servers[node].close(granted.opened.durable_file_id).await;
            closed.map_err(cannot("close a file"))?;
        }
        Ok(self.step("a sidecar restarted, a file opened there", begun, times, 0).await)
    }

    /// Kills the leader's node, which holds half of the opens. Their clients reclaim them at another one.
    pub async fn lose_node(&mut self) -> Result<Step, ManyOpensError> {
        let Roles { dying, taking, .. } = self.roles;
        let begun = Instant::now();
        self.cluster.kill(dying)?;
        let many = &*self;
        let machines: Vec<_> = self.machines.iter().map(SimulatedClient::in_new_session).collect();
        let claims = self.dying.iter().map(|&(number, id)| {
            let machine = &machines[number / OPENS_OF_ONE_MACHINE];
            let create = machine.reconnect(&many.create(number), id);
            async move {
                let granted = many.unless_stopped(taking, create).await?;
                let is_back = granted.is_some_and(|granted| {
                    (granted.opened.how, granted.opened.durable_file_id) == (OpenedHow::Reconnected, id)
                });
                Ok::<_, ManyOpensError>(is_back.then(|| begun.elapsed()))
            }
        });
        let claimed: Vec<_> = stream::iter(claims).buffer_unordered(PIPELINED).try_collect().await?;
        let times: Vec<_> = claimed.into_iter().flatten().collect();
        let lost = self.dying.len() - times.len();
        Ok(self.step("half of them orphaned and claimed", begun, times, lost).await)
    }

    /// Opens files at one server.
    async fn open(
        &self,
        node: usize,
        first: usize,
        end: usize,
    ) -> Result<Vec<(usize, DurableFileId)>, ManyOpensError> {
        let server = &self.servers[node];
        let opened = (first..end).map(|number| async move {
            let granted = within("opening a file", server.create(self.create(number), || {})).await?;
            Ok((number, granted.map_err(cannot("open a file"))?.opened.durable_file_id))
        });
        stream::iter(opened).buffer_unordered(PIPELINED).try_collect().await
    }

    /// The CREATE of an open. It is the same at each call.
    fn create(&self, number: usize) -> Create {
        let machine = &self.machines[number / OPENS_OF_ONE_MACHINE];
        let mut create = machine.durable_create(&format!("file-{number}"), RWH);
        let mut rng = StdRng::seed_from_u64(number as u64);
        if let Some(request) = &mut create.contexts.durable_request_v2 {
            request.create_guid = CreateGuid(rng.random());
        }
        if let Oplock::Lease(lease) = &mut create.requested {
            lease.key = LeaseKey(rng.random());
        }
        create
    }

    /// Sends a CREATE. `None` if it is refused, or if the server has lost its lease and thus all its opens.
    async fn unless_stopped(&self, node: usize, create: Create) -> Result<Option<Granted>, ManyOpensError> {
        let server = &self.servers[node];
        loop {
            match within("answering a server", server.create(create.clone(), || {})).await? {
                Ok(granted) => return Ok(Some(granted)),
                Err(SmbServerError::Stopped | SmbServerError::Rejected { .. }) => return Ok(None),
                // The sidecar ended before it answered, or is not up yet.
                Err(SmbServerError::AnswerLost) => {}
                Err(other) => return Err(cannot("open a file")(other)),
            }
        }
    }

    async fn list_once(&self, node: usize) -> Result<(), ManyOpensError> {
        let listing = |listed, source| ManyOpensError::Listing { listed, opens: self.opens, source };
        let mut operator = self.cluster.operator(node).await?;
        let messages = operator.handles(HandlesRequest::default()).await;
        let mut messages = messages.map_err(|status| listing(0, Some(status)))?.into_inner();
        let mut listed = 0;
        while let Some(message) = messages.message().await.map_err(|status| listing(listed, Some(status)))? {
            listed += message.opens.len();
        }
        if listed == self.opens { Ok(()) } else { Err(listing(listed, None)) }
    }

    /// Ends a step, and finds the servers that have lost their leases.
    async fn step(
        &self,
        what: &'static str,
        begun: Instant,
        times: Vec<Duration>,
        opens_lost: usize,
    ) -> Step {
        let elapsed = begun.elapsed();
        time::sleep(STAY).await;
        let status = self.cluster.status(self.roles.taking).await;
        let nodes = status.map(|status| status.nodes).unwrap_or_default();
        let serves = |node: usize| {
            let incarnation = self.servers[node].owner().incarnation.0;
            let is_up = |status: &proto::pb::ops::v1::NodeStatus| {
                status.node_id == node_id(node) && status.up && status.incarnation == incarnation
            };
            nodes.iter().any(is_up) && self.servers[node].stopped().now_or_never().is_none()
        };
        let lives = |&node: &usize| !self.cluster.sidecar_processes(node).is_empty();
        let leases_lost = (0..self.servers.len()).filter(lives).filter(|&node| !serves(node)).collect();
        Step { what, elapsed, times, leases_lost, opens_lost, peak_memory: self.peak_memory().await }
    }

    /// The peak memory of the largest sidecar, once no peak grows any more. After a failover, the sidecars
    /// still have to store their state.
    async fn peak_memory(&self) -> u64 {
        let sidecars = || (0..self.cluster.len()).flat_map(|node| self.cluster.sidecar_processes(node));
        let peaks = || sidecars().map(peak_memory).collect::<Vec<_>>();
        loop {
            let before = peaks();
            time::sleep(STAY).await;
            let after = peaks();
            if before.iter().zip(&after).all(|(before, after)| *after < before + GROWTH_IGNORED) {
                return after.into_iter().max().unwrap_or_default();
            }
        }
    }
}

fn cannot(what: &'static str) -> impl Fn(SmbServerError) -> ManyOpensError {
    move |source| ManyOpensError::Server { what, source }
}

async fn within<T>(what: &'static str, work: impl Future<Output = T>) -> Result<T, ManyOpensError> {
    time::timeout(TIMEOUT, work).await.map_err(|_| ManyOpensError::TimedOut { what })
}
