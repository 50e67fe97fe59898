//! Tests a cluster with a very large number of opens, which simulated SMB servers create over gRPC. Even with
//! that many opens, every operation must be fast enough that the servers keep their service leases.
//!
//! There are three servers, one beside each sidecar. The leader's server and one follower's server each hold
//! half of the opens. The test has three steps:
//!
//! 1. several operators list all opens at the same time,
//! 2. the sidecar of the follower that holds opens is killed and restarted, and has to load all opens,
//! 3. the leader's node dies, and its clients reclaim their opens at the third server.
//!
//! After each step, every surviving server must still have its service lease. Each step can also be run
//! alone.

use std::{
    fmt,
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use futures::{FutureExt, StreamExt, TryStreamExt, future::try_join_all, stream};
use proto::pb::ops::v1::HandlesRequest;
use serde_json::{Value, json};
use statedb::{Instance, OpenDescription};
use tokio::time;

use crate::quantiles::{quantiles, quantiles_json};
use harness::{
    cluster::{Cluster, ClusterOptions, node_id},
    process::peak_memory,
    simulated_client::SimulatedClient,
    smb_server::{SmbServer, SmbServerError},
};

/// The maximum number of requests that one simulated SMB server has in flight.
const PIPELINED: usize = 512;

/// How long to wait for a sidecar to answer a request before the test fails.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How long to wait after a step before checking that the servers still have their service leases.
const STAY: Duration = Duration::from_secs(3);

/// A sidecar's memory usage counts as stable if it grows by fewer bytes than this during [`STAY`].
const GROWTH_IGNORED: u64 = 1 << 20;

/// A cluster, its servers and their opens.
#[derive(Debug)]
pub struct ManyOpens {
    // This field is declared before `cluster`, so that the SMB servers are dropped before their sidecars.
    servers: Vec<SmbServer>,
    cluster: Cluster,
    /// The role of each node in the test: one node is killed, one has its sidecar restarted, and one takes
    /// over the dead node's opens.
    roles: Roles,
    /// One simulated client per node. Each client uses a different share.
    clients: Vec<SimulatedClient>,
    /// The total number of opens in the cluster.
    opens: usize,
}

/// The index of the node that plays each role in the test.
#[derive(Clone, Copy, Debug)]
struct Roles {
    /// The node that leads the cluster, holds half of the opens, and dies.
    dying: usize,
    /// The node that holds the other half of the opens. Its sidecar is restarted.
    restarting: usize,
    /// The node whose server takes over the dead node's opens.
    taking: usize,
}

/// The result of one step.
#[derive(Clone, Debug)]
pub struct Step {
    /// A description of the step, for the report.
    pub what: &'static str,
    /// How long the step took.
    pub elapsed: Duration,
    /// The time at which each operation of the step finished, counted from the start of the step. An
    /// operation is, for example, one listing or one reclaim.
    pub times: Vec<Duration>,
    /// The nodes whose SMB servers have lost their service leases.
    pub leases_lost: Vec<usize>,
    /// The number of opens that could not be reclaimed.
    pub opens_lost: usize,
    /// The highest peak memory use among the running sidecars, in bytes.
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
    /// Starts a cluster and its servers. Two of the servers open a total of `opens` files.
    pub async fn make(mut options: ClusterOptions, opens: usize) -> Result<(Self, Step)> {
        // Raise the size limits of the replicated state so that all opens fit. Raise the per-user limit too,
        // because all opens belong to one user. Each open takes up at most 3 KiB of a limit. New opens may
        // fill only three quarters of a limit, so a limit of 4 KiB per open is enough.
        let budget = (opens + PIPELINED) as u64 * 4096;
        options.limits.extend([("state_bytes_max", budget), ("user_bytes_max", budget)]);
        let mut cluster = Cluster::start(options).await?;
        let dying = cluster.leader().await?;
        let [restarting, taking] = [1, 2].map(|next| (dying + next) % cluster.len());
        let roles = Roles { dying, restarting, taking };
        let mut servers = Vec::new();
        for node in 0..cluster.len() {
            let sidecar = cluster.sidecar(node);
            let attach = SmbServer::attach(&sidecar, Instance(rand::random()));
            servers.push(within("attaching a server", attach).await?.context("a server cannot attach")?);
        }
        let clients = (0..servers.len()).map(|node| SimulatedClient::new(&format!("share-{node}"))).collect();
        let many = Self { servers, cluster, roles, clients, opens };

        let begun = Instant::now();
        let half = opens / 2;
        tokio::try_join!(many.open(roles.dying, 0..half), many.open(roles.restarting, half..opens))?;
        let step = many.step("opens made", begun, Vec::new(), 0).await;
        Ok((many, step))
    }

    /// Simulates `operators` administrators who all list every open at the same time. Their requests are
    /// spread over the nodes.
    pub async fn list(&self, operators: usize) -> Result<Step> {
        let begun = Instant::now();
        let listings = (0..operators).map(|operator| async move {
            self.list_once(operator % self.cluster.len()).await?;
            anyhow::Ok(begun.elapsed())
        });
        let times = try_join_all(listings).await?;
        Ok(self.step("all opens listed by several operators", begun, times, 0).await)
    }

    /// The current Raft term. It changes when the leader is replaced.
    pub async fn term(&self) -> Result<u64> {
        Ok(self.cluster.status(self.roles.taking).await?.term)
    }

    /// Kills and restarts the sidecar of an SMB server that holds half of the opens. The server itself keeps
    /// running.
    pub async fn restart_sidecar(&mut self) -> Result<Step> {
        let node = self.roles.restarting;
        let begun = Instant::now();
        self.cluster.kill_sidecar(node)?;
        self.cluster.start_sidecar(node)?;
        // Open a file to measure how long the restart takes. The sidecar grants the open only after it has
        // loaded the whole state.
        let server = &self.servers[node];
        let open = self.clients[node].description("after the restart");
        let mut times = Vec::new();
        if unless_stopped("open a file", || server.grant(&open)).await?.is_some() {
            times.push(begun.elapsed());
            server.close(open.durable_file_id).await.context("a server cannot close a file")?;
        }
        Ok(self.step("a sidecar restarted, a file opened there", begun, times, 0).await)
    }

    /// Kills the leader's node, which holds half of the opens, and reclaims these opens on another node.
    pub async fn lose_node(&mut self) -> Result<Step> {
        let Roles { dying, taking, .. } = self.roles;
        let begun = Instant::now();
        self.cluster.kill(dying)?;
        let many = &*self;
        let server = &self.servers[taking];
        let share = &self.clients[dying].share;
        let contents =
            &unless_stopped("serve a share", || server.serve_share(share)).await?.unwrap_or_default();
        let claims = (0..self.opens / 2).map(|number| async move {
            let open = many.description(dying, number);
            let found = contents.opens.get(&open.durable_file_id).filter(|found| found.description == open);
            let Some(found) = found else { return Ok(None) };
            let reclaimed = unless_stopped("reclaim an open", || server.reclaim(found)).await?;
            anyhow::Ok(reclaimed.map(|()| begun.elapsed()))
        });
        let claimed: Vec<_> = stream::iter(claims).buffer_unordered(PIPELINED).try_collect().await?;
        let times: Vec<_> = claimed.into_iter().flatten().collect();
        let lost = self.opens / 2 - times.len();
        Ok(self.step("half of them orphaned and claimed", begun, times, lost).await)
    }

    /// Opens files at one server.
    async fn open(&self, node: usize, numbers: Range<usize>) -> Result<()> {
        let server = &self.servers[node];
        let served = within("serving a share", server.serve_share(&self.clients[node].share)).await?;
        served.context("a server cannot serve a share")?;
        let granted = numbers.map(|number| async move {
            let granted = within("opening a file", server.grant(&self.description(node, number))).await?;
            granted.context("a server cannot open a file")
        });
        stream::iter(granted).buffer_unordered(PIPELINED).try_collect().await
    }

    /// Returns the `OpenDescription` for file `number` of the client on `node`. The same arguments always
    /// give the same description.
    fn description(&self, node: usize, number: usize) -> OpenDescription {
        self.clients[node].description(&format!("file-{number}"))
    }

    async fn list_once(&self, node: usize) -> Result<()> {
        let mut operator = self.cluster.operator(node).await?;
        let mut messages = operator.handles(HandlesRequest::default()).await?.into_inner();
        let ends_after = |listed: usize| format!("a listing ends after {listed} of {} opens", self.opens);
        let mut listed = 0;
        while let Some(message) = messages.message().await.with_context(|| ends_after(listed))? {
            listed += message.opens.len();
        }
        ensure!(listed == self.opens, "{}", ends_after(listed));
        Ok(())
    }

    /// Builds the result of a finished test step, after checking which SMB servers have lost their service
    /// leases.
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

    /// Waits until the sidecars' memory usage has stopped growing, and returns the highest peak. The wait is
    /// needed because the sidecars are still storing their state after a failover.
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

/// Sends a request, and retries if the answer is lost. Returns `None` if the cluster rejects the request, or
/// if the SMB server has lost its service lease.
async fn unless_stopped<T, F: Future<Output = Result<T, SmbServerError>>>(
    what: &'static str,
    request: impl Fn() -> F,
) -> Result<Option<T>> {
    loop {
        match within("answering a server", request()).await? {
            Ok(answer) => return Ok(Some(answer)),
            Err(SmbServerError::Stopped | SmbServerError::Rejected(_)) => return Ok(None),
            // Retry: the sidecar exited before it answered, or is not up yet.
            Err(SmbServerError::AnswerLost) => {}
            Err(other) => return Err(other).context(format!("a server cannot {what}")),
        }
    }
}

async fn within<T>(what: &'static str, work: impl Future<Output = T>) -> Result<T> {
    time::timeout(TIMEOUT, work).await.map_err(|_| anyhow!("{what} took longer than {TIMEOUT:?}"))
}
