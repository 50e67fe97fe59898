//! A load test with many clients, each with its own connection and `smbd` process. The test kills the node
//! that serves the clients, and all of them reconnect to the next node at the same moment.
//!
//! Before the node dies, each client repeatedly connects to the share and disconnects, as programs that
//! search for files do. These tree connects and the later reconnects both put load on one sidecar, and the
//! load grows with the number of clients. This load must not make a node lose its service lease, because that
//! would disconnect the node's clients. To detect a lost lease, the test connects two extra clients, called
//! *watchers*, to each surviving node. They keep files open in a share that only their node serves.
//!
//! The speed of the reconnects depends on this machine and on Samba, because each session setup costs `smbd`
//! several milliseconds of processor time. The report therefore includes the processor times. For comparison,
//! a control run ([`ClusterOptions::unprotected`]) uses a plain `smbd` with the same listen backlog. That
//! `smbd` is not killed. Instead, the clients drop their connections, wait until the `smbd` children that
//! served them have exited, and then reclaim their opens.

mod machine;
mod report;

use std::{
    collections::BTreeSet,
    fmt::Display,
    path::PathBuf,
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use proto::pb::ops::v1::FailoverStepKind;
use tokio::{
    task::{JoinSet, block_in_place},
    time,
};

pub use report::{NodeDeath, Reconnect, Report};

use self::machine::Machine;
use harness::{
    cluster::{Cluster, ClusterOptions, node_id},
    preload::Preload,
    process::processor_time,
    smb_client::{Client, CreateRequest, Opened},
};

/// How many clients log in concurrently at the start of a run. A larger number does not save time.
const LOGINS_AT_A_TIME: usize = 16;

/// The number of extra clients that connect to each surviving node, to check that it keeps serving.
const WATCHERS: usize = 2;

/// While the clients reconnect, the test checks at least this often whether an `smbd` has self-fenced and
/// must be restarted.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// How long the test waits after the last client has reconnected, before it checks the service leases. The
/// wait gives a lost lease time to become visible.
const STAY: Duration = Duration::from_secs(3);

/// The C source of a library that is preloaded into the plain `smbd` of a control run. It sets the same
/// listen backlog as Holdfast's shim.
const LONG_BACKLOG: &str = "#include <sys/syscall.h>\n#include <unistd.h>\n\
    int listen(int socket, int backlog) { return syscall(SYS_listen, socket, 1 << 30); }";

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of clients.
    pub clients: usize,
    /// The number of files that each client has open.
    pub opens_each: usize,
    /// How long the clients generate load with repeated tree connects before their node is killed.
    pub entering: Duration,
    /// The number of nodes to kill, one after the other. The first victim is a follower, whose clients
    /// reconnect to the leader. The second victim is that leader.
    pub deaths: usize,
    /// The cluster and its Samba.
    pub cluster: ClusterOptions,
    /// The directory in which the logs of all nodes are saved if the test fails. It fails if an open, a
    /// connection or a service lease is lost, or if a client gives up.
    pub evidence: PathBuf,
}

/// Runs the test.
pub async fn run(mut options: Options) -> Result<Report> {
    let started = Instant::now();
    let say = |what: &dyn Display| eprintln!("{:8.3} s  {what}", started.elapsed().as_secs_f64());
    let nodes = options.cluster.nodes - options.cluster.voters;
    options.cluster.smbd.shares_apart.extend((0..nodes).map(share_of_watchers));
    let is_control = !options.cluster.protected;
    let backlog = Preload::compile(LONG_BACKLOG)?;
    if is_control {
        options.cluster.smbd = options.cluster.smbd.without_posix_locking();
        options.cluster.smbd.env.push(backlog.variable());
    }
    let mut cluster = Cluster::start(options.cluster.clone()).await?;
    let leader = if options.cluster.protected { cluster.leading_file_server().await? } else { 0 };
    let mut home = (leader + nodes - 1) % nodes;
    let mut machines = gather(&cluster, home, &options).await?;
    let mut report = Report::new(&options, cluster.site().tools().version());
    say(&format!("{} clients hold {} files at node {home}", machines.len(), report.opens));

    for _ in 0..options.deaths {
        let next = if is_control { home } else { (home + 1) % nodes };
        let survivors: Vec<usize> = (0..nodes).filter(|&node| node != home).collect();
        let watch = Watch::begin(&cluster, &survivors).await.context("a client cannot watch a node")?;

        let cut_off = enter_again(&mut machines, options.entering).await;
        say(&format!("clients that lost their connection to node {home} before the kill: {cut_off}"));
        let leads = if is_control { None } else { Some(cluster.leader().await? == home) };

        if is_control {
            let before = BTreeSet::from_iter(cluster.smbd(home).processes());
            let others = before.len() + cut_off - machines.len();
            join_all(machines.iter().map(|machine| machine.session.drop_connection())).await;
            // Wait until the clients' `smbd` processes have exited. Count only processes that existed before
            // the disconnects, because the first disconnect makes Samba start a new process, the scavenger.
            let left = || cluster.smbd(home).processes().iter().filter(|pid| before.contains(pid)).count();
            runner::wait::until!(left() <= others, "the exit of smbd's children");
        }
        let killed_at = Instant::now();
        let killed_unix = UNIX_EPOCH.elapsed()?;
        let mut reconnecting = JoinSet::new();
        for machine in machines.drain(..) {
            reconnecting.spawn(machine.reconnect_and_reclaim(
                cluster.smb_address(next),
                cluster.share(next),
                killed_at,
            ));
        }
        let worked_before = processor_times(&cluster, next, &survivors);
        // Killing the node blocks until hundreds of processes have been reaped, so use `block_in_place` to
        // keep the clients' tasks running meanwhile.
        if !is_control {
            block_in_place(|| cluster.kill(home))?;
        }
        let mut reconnects = Vec::new();
        while !reconnecting.is_empty() {
            if let Ok(Some(reconnect)) = time::timeout(LOOK_INTERVAL, reconnecting.join_next()).await {
                let (machine, reconnect) = reconnect.expect("a client does not panic");
                machines.push(machine);
                reconnects.push(reconnect);
            }
            // Restart any `smbd` that was killed because its service lease expired, as a service manager
            // would. The expiry is still reported in `leases_lost` below.
            cluster.restart_self_fenced().await;
        }
        let worked = processor_times(&cluster, next, &survivors);
        let worked = [0, 1, 2].map(|worker: usize| worked[worker].saturating_sub(worked_before[worker]));
        time::sleep(STAY).await;

        let down_unix = if is_control { killed_unix } else { declared_down_at(&mut cluster, next).await? };
        let death = NodeDeath {
            leads,
            down_after: down_unix.saturating_sub(killed_unix),
            cut_off_before: cut_off,
            cut_off_after: machines.iter().filter(|machine| machine.is_cut_off()).count(),
            leases_lost: watch.end(&cluster).await,
            reconnects,
            worked,
        };
        say(&death);
        if !death.all_kept() {
            cluster.keep_logs(&options.evidence)?;
            say(&format!("the logs are in {}", options.evidence.display()));
        }
        report.deaths.push(death);
        cluster.start_node(home).await?;
        home = next;
    }
    Ok(report)
}

/// Returns the time at which the cluster declared the dead node down in the latest failover, counted from the
/// Unix epoch. The information comes from node `asked`.
async fn declared_down_at(cluster: &mut Cluster, asked: usize) -> Result<Duration> {
    let steps = cluster.wait_for_failover(asked, |_| true).await?.steps;
    let down = steps.iter().find(|step| step.kind() == FailoverStepKind::DeclaredDown);
    Ok(Duration::from_millis(down.context("the failover has no declaration")?.unix_ms))
}

/// Returns the processor time used so far by three groups: the clients (this process), the `smbd` to which
/// they reconnect, and the surviving sidecars.
fn processor_times(cluster: &Cluster, next: usize, survivors: &[usize]) -> [Duration; 3] {
    let clients = i32::try_from(std::process::id()).expect("Linux process ids fit");
    let sidecars = survivors.iter().flat_map(|&node| cluster.sidecar_processes(node)).collect();
    let of_all = |pids: Vec<i32>| pids.into_iter().map(processor_time).sum();
    [processor_time(clients), of_all(cluster.smbd(next).processes()), of_all(sidecars)]
}

/// Connects all clients to a node, and opens their files.
async fn gather(cluster: &Cluster, home: usize, options: &Options) -> Result<Vec<Machine>> {
    let address = cluster.smb_address(home);
    let share = cluster.share(home);
    let machines = (0..options.clients).map(|number| {
        let client = Client::new(cluster.credentials());
        Machine::arrive(client, number, options.opens_each, address, &share)
    });
    let machines = stream::iter(machines).buffer_unordered(LOGINS_AT_A_TIME).try_collect::<Vec<_>>().await;
    machines.context("a client cannot open its files")
}

/// Makes every client repeat tree connects for the duration `entering`. Returns how many clients have lost
/// their connections.
async fn enter_again(machines: &mut Vec<Machine>, entering: Duration) -> usize {
    let until = Instant::now() + entering;
    let mut busy: JoinSet<Machine> = machines.drain(..).map(|machine| machine.enter_until(until)).collect();
    while let Some(machine) = busy.join_next().await {
        machines.push(machine.expect("a client does not panic"));
    }
    machines.iter().filter(|machine| machine.is_cut_off()).count()
}

/// Returns the name of the share that is reserved for the watchers of `node`. Watchers are extra clients that
/// check that their node keeps serving.
fn share_of_watchers(node: usize) -> String {
    format!("watched-{node}")
}

/// Checks whether nodes keep their service leases.
struct Watch {
    nodes: Vec<WatchedNode>,
}

struct WatchedNode {
    node: usize,
    /// The node's incarnation when the watch began.
    incarnation: Option<u64>,
    /// The open files of this node's watchers, one file each. Watchers are extra clients that check that the
    /// node keeps serving.
    files: Vec<Opened>,
}

impl Watch {
    async fn begin(cluster: &Cluster, nodes: &[usize]) -> Result<Self> {
        let mut watched = Vec::new();
        for &node in nodes {
            let share = cluster.smbd(node).share_called(&share_of_watchers(node));
            let mut files = Vec::new();
            for number in 0..WATCHERS {
                let session = Client::new(cluster.credentials()).connect(cluster.smb_address(node)).await?;
                let request = CreateRequest::durable_v2_with_lease(format!("file-{number}"));
                files.push(session.tree_connect(&share).await?.create(request).await?);
            }
            watched.push(WatchedNode { node, incarnation: incarnation(cluster, node).await, files });
        }
        Ok(Self { nodes: watched })
    }

    /// Ends the watch, and returns the nodes that failed it. A node fails if it has lost its service lease
    /// since `begin` was called, or if the clients that watch it can no longer close their files.
    async fn end(&self, cluster: &Cluster) -> Vec<usize> {
        let mut lost = Vec::new();
        for WatchedNode { node, incarnation: before, files } in &self.nodes {
            let mut serves = true;
            for file in files {
                serves &= file.close().await.is_ok();
            }
            if !serves || incarnation(cluster, *node).await != *before {
                lost.push(*node);
            }
        }
        lost
    }
}

/// Asks `node` for the incarnation of its own SMB service. Returns `None` if the cluster runs without
/// Holdfast.
async fn incarnation(cluster: &Cluster, node: usize) -> Option<u64> {
    let status = cluster.status(node).await.ok()?;
    status
        .nodes
        .iter()
        .find(|status| status.node_id == node_id(node) && status.up)
        .map(|status| status.incarnation)
}
