//! Makes the nodes of a loaded cluster fail at random moments, and keeps an exact record of what the clients
//! were promised. This record is called the *account*.
//!
//! In each round, clients open, write, lock, rename and close files. Once they hold the requested number of
//! opens, a fault is injected ([`Fault`]) while they keep working. Every client that loses its connection
//! tries one node after the other until a tree connect succeeds, and reclaims all its opens. When all clients
//! are back, they stop, and the test compares the account with the cluster. It tries to reclaim each open a
//! second time, both at the open's own node and at another node, and these attempts must fail. It also checks
//! every file in the share. Then the failed nodes are started again, and the next round begins.
//!
//! If the cluster has a public address, the clients use it, and so depend on Holdfast to move it. If all
//! nodes are active, only every second client does, so that files are still shared across nodes.
//!
//! All nodes run on one machine, and share its page cache. To make power cuts possible, each share has its
//! own file system. A power cut affects the file systems that only the dying node uses: the test discards
//! their cached data, unmounts them, and mounts them again. No client connects to a share in the meantime.
//!
//! The test checks only that responses are correct, not that they are fast. The report lists the times.

mod conflicting_requests;
mod counter;
mod excuse;
mod files;
mod gray;
mod handle;
mod late_client;
mod oracle;
mod report;
mod rivals;
mod saver;
mod schedule;
mod shared_database;
mod shared_state;
mod stale_cache;
mod storage;
mod worker;

use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use futures::{StreamExt, future::join_all, stream};
use nix::{sys::signal::Signal, unistd::User};
use proto::pb::ops::v1::StatusResponse;
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::{net::TcpStream, task::JoinHandle, time};

pub use excuse::Excuse;
pub use oracle::{Tally, Violation, ViolationKind};
pub use report::Report;
pub use schedule::{Fault, Round};

use self::{
    counter::{Counter, CountingClient},
    excuse::InjectedFault,
    files::{KnownFile, Presence},
    late_client::LateClient,
    rivals::{Register, Rival},
    saver::Saver,
    shared_state::{ClientState, Connected, Known, Phase, ReconnectingClient, SharedState, share_at},
    stale_cache::{Page, Reader, Writer},
    storage::Storage,
    worker::Worker,
};
use crate::predictions::Forecast;
use harness::{
    cluster::{Cluster, ClusterOptions, Clustering, Release, node_id},
    cluster_fs::FsKind,
    samba::{DurabilityMode, SHARE},
    smb_client::{Client, CreateRequest, Session},
    volume::FileSystem,
};

/// Time limit for all clients to reach a given state, such as having opened their files, reconnected or
/// stopped.
const ALL_TIMEOUT: Duration = Duration::from_secs(180);

/// How often the state of the clients is polled.
const LOOK_INTERVAL: Duration = Duration::from_millis(5);

/// Time limit for the removal of a file that is to be deleted.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long clients stay on a paused node before they are told to leave it.
const TIMEOUT: Duration = Duration::from_millis(500);

/// How long clients work before they are moved to one node.
const WORK_BEFORE_MOVE: Duration = Duration::from_secs(1);

/// The time limit for a node to self-fence when it resumes after a pause. After this time, it must no longer
/// accept connections.
const SELF_FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a one-way link failure lasts. This is long enough for one of the two nodes to be expelled.
const ONE_WAY_FOR: Duration = Duration::from_secs(8);

/// The number of concurrent requests in `claim_again`, which tries to reclaim opens whose owner is still
/// connected.
const PIPELINED: usize = 8;

/// The time limit for connecting to a share in `claim_again`. A limit is needed because the node may be dead
/// or paused, or may not serve the share.
const SECOND_CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Worker,
    Rival,
    Reader,
    Writer,
    LateClient,
    Saver,
    Counter,
}

/// The clients that each share gets in addition to its ordinary workers.
const SPECIALISTS: [Role; 6] =
    [Role::Rival, Role::Rival, Role::Rival, Role::Reader, Role::Writer, Role::LateClient];

/// The clients that each share also gets in a run with [`Fault::SitePowerCut`].
const FOR_SITE_POWER_CUTS: [Role; 2] = [Role::Saver, Role::Counter];

/// Returns the share index and the role of each client in a run.
fn roles(workers: usize, shares: usize, more: &[Role]) -> Vec<(usize, Role)> {
    let workers = (0..workers).map(|number| (number % shares, Role::Worker));
    let specialists =
        (0..shares).flat_map(|share| SPECIALISTS.iter().chain(more).map(move |role| (share, *role)));
    workers.chain(specialists).collect()
}

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed from which the schedule and the random choices of all clients are derived.
    pub seed: u64,
    /// Number of faults.
    pub rounds: usize,
    /// The kinds of fault to inject. If this is empty, the faults in `Fault::usual` are used. These do not
    /// include the [gray](Fault::GRAY) faults.
    pub only: Vec<Fault>,
    /// If this is set, every second round upgrades a node to this release, until all nodes run it.
    pub upgrade_to: Option<Release>,
    /// The number of client machines with an ordinary workload. Each share also has six clients with special
    /// tasks.
    pub clients: usize,
    /// How many opens the clients hold together when the fault is injected.
    pub opens: usize,
    /// The number of shares. Each share has its own clients. If the nodes are separate SMB servers rather
    /// than one Samba cluster, each share also has its own serving node.
    pub shares: usize,
    /// The durability modes, which are assigned to the shares in rotation. The list is never empty.
    pub durability: Vec<DurabilityMode>,
    /// The options for the cluster and its Samba. If they include spare nodes, a node is added or retired
    /// before each fault.
    pub cluster: ClusterOptions,
    /// Directory for logs and histories, created if a promise is broken or a round ends in an error.
    pub evidence: PathBuf,
}

/// Runs the whole schedule.
pub async fn run(options: Options) -> Result<Report> {
    let fits = |fault: &Fault| match options.cluster.fs {
        Some(fs) => Fault::all_on(fs.kind).contains(fault) || *fault == Fault::OneWay,
        None => !fault.is_of_storage(),
    };
    if let Some(fault) = options.only.iter().find(|fault| !fits(fault)) {
        bail!("the fault \"{fault}\" does not fit --storage");
    }
    let rounds = schedule::schedule(options.seed, options.rounds, &options.only);
    let cuts_site = options.only.contains(&Fault::SitePowerCut);
    let has_power_cuts = cuts_site || rounds.iter().any(|round| round.fault == Fault::PowerCut);
    let file_system = (has_power_cuts && FileSystem::Ext4.can_be_mounted()).then_some(FileSystem::Ext4);
    let power_cuts_left_out = has_power_cuts && file_system.is_none();
    if power_cuts_left_out && (cuts_site || options.only == [Fault::PowerCut]) {
        bail!("a power cut needs a file system of its own, and this machine cannot mount one");
    }
    let mut chaos = Chaos::begin(options, file_system).await?;
    if let Err(error) = chaos.rounds(rounds, power_cuts_left_out).await {
        // A failure to save the logs must not hide the original error.
        match chaos.keep_evidence(&chaos.shared.oracle.account().violations) {
            Ok(()) => chaos.say(format!("the logs are in {}", chaos.options.evidence.display())),
            Err(unsaved) => chaos.say(format!("cannot save the logs: {unsaved:#}")),
        }
        return Err(error);
    }
    chaos.end(power_cuts_left_out).await
}

/// The state of a chaos run.
struct Chaos {
    // This field is dropped first, so that no client outlives the cluster.
    clients: Vec<JoinHandle<()>>,
    /// The small file systems that [`Fault::FullRun`] fills. They are unmounted before the cluster's
    /// directories are removed.
    run_dirs: Vec<harness::storage::Storage>,
    cluster: Cluster,
    shared: Arc<SharedState>,
    /// The names of the shares.
    shares: Vec<String>,
    options: Options,
    started: Instant,
    /// One for each fault of this round.
    forecasts: Vec<Forecast>,
}

impl Drop for Chaos {
    fn drop(&mut self) {
        self.clients.iter().for_each(JoinHandle::abort);
    }
}

impl Chaos {
    /// Starts the cluster and the clients. If `file_system` is given, each share gets its own file system of
    /// that type.
    async fn begin(mut options: Options, file_system: Option<FileSystem>) -> Result<Self> {
        let shares: Vec<String> = (0..options.shares)
            .map(|number| if number == 0 { SHARE.to_owned() } else { format!("{SHARE}{number}") })
            .collect();
        options.cluster.smbd.shares_apart.extend(shares.iter().skip(1).cloned());
        let mut storage = Vec::new();
        for (share, &mode) in shares.iter().zip(options.durability.iter().cycle()) {
            options.cluster.smbd.more_lines += &mode.section(share);
            options.cluster.volumes.extend(file_system.map(|file_system| (share.clone(), file_system)));
            storage.push(Arc::new(Storage::new(mode, file_system.is_some())));
        }
        options.cluster.wires |= options.only.contains(&Fault::LargePackets);
        let has_machines = options.cluster.fs.is_some() || !options.cluster.machines.is_empty();
        options.cluster.wires |=
            [Fault::OneWay, Fault::Outage].iter().any(|it| options.only.contains(it)) && !has_machines;
        let are_all_active = options.cluster.clusterd && options.cluster.clustering == Clustering::Ctdb;
        options.cluster.smbd.shares_apart.extend(are_all_active.then(|| shared_database::SHARE.to_owned()));
        options.cluster.log_pipes |= options.only.contains(&Fault::BlockedLog);
        let cuts_site = options.only.contains(&Fault::SitePowerCut);
        options.cluster.disks.lose_power = cuts_site;
        let mut cluster = Cluster::start(options.cluster.clone()).await?;
        let fills_run_dirs = options.only.contains(&Fault::FullRun);
        let run_dirs = if fills_run_dirs { gray::mount_run_dirs(&mut cluster).await? } else { Vec::new() };
        let site = cluster.site();
        let roles =
            roles(options.clients, options.shares, if cuts_site { &FOR_SITE_POWER_CUTS } else { &[] });
        let states = roles.iter().map(|&(share, role)| ClientState {
            share,
            comes_late: role == Role::LateClient,
            ..ClientState::default()
        });
        let shared = Arc::new(SharedState::new(&options, &cluster, storage, states.collect()));
        let registers: Vec<_> = shares.iter().map(|share| Arc::new(Register::of_share(share))).collect();
        let pages: Vec<_> = shares.iter().map(|share| Arc::new(Page::new(format!("{share}-page")))).collect();
        let counted = if cuts_site { &shares[..] } else { &[] };
        let counters = Vec::from_iter(counted.iter().map(|share| Arc::new(Counter::of_share(share))));
        // The `ceph` module of Samba 4.17 fails a CLOSE after a write to another user's file, so with that
        // module the SMB user must own the files.
        let has_ceph_module = options.cluster.fs.is_some_and(|fs| fs.kind == FsKind::CephfsModule);
        let owner = User::from_name(&site.credentials().user).ok().flatten().filter(|_| has_ceph_module);
        // Create and sync the files that several clients use in advance, so that no power cut can undo their
        // creation.
        for (number, share) in shares.iter().enumerate() {
            let contested = registers[number].iter().map(Register::path).chain([pages[number].path()]);
            let contested = contested.chain(counters.get(number).map(|counter| counter.path()));
            for name in worker::shared_files(share).chain(contested.map(str::to_owned)) {
                let path = site.dir_of(share).join(name);
                let created = fs::write(&path, "");
                created
                    .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o666)))
                    .and_then(|()| chown(&path, owner.as_ref().map(|user| user.uid.as_raw()), None))
                    .map_err(failed(&path))?;
            }
        }
        sync(&cluster, &shares, &shared)?;
        let opens_each = options.opens.div_ceil(options.clients);
        let clients = roles.into_iter().enumerate().map(|(number, (share, role))| {
            let home = match options.cluster.clustering {
                Clustering::Separate => share % (cluster.members().len() - options.cluster.voters),
                Clustering::Ctdb => number % cluster.len(),
            };
            let machine = ReconnectingClient::new(&shared, number, &shares[share], home);
            let shared = Arc::clone(&shared);
            match role {
                Role::Worker => tokio::spawn(Worker::new(machine, opens_each).run(shared)),
                Role::Rival => tokio::spawn(Rival::new(machine, Arc::clone(&registers[share])).run(shared)),
                Role::Reader => tokio::spawn(Reader::new(machine, Arc::clone(&pages[share])).run(shared)),
                Role::Writer => tokio::spawn(Writer::new(machine, Arc::clone(&pages[share])).run(shared)),
                Role::LateClient => tokio::spawn(LateClient::new(machine).run(shared)),
                Role::Saver => tokio::spawn(Saver::new(machine).run(shared)),
                Role::Counter => {
                    tokio::spawn(CountingClient::new(machine, Arc::clone(&counters[share])).run(shared))
                }
            }
        });
        let clients = clients.chain(counters.iter().zip(&shares).map(|(counter, share)| {
            tokio::spawn(Arc::clone(counter).count_locally(Arc::clone(&shared), site.dir_of(share)))
        }));
        let database = Arc::new(shared_database::Database::new(cluster.len()));
        let user = |node| tokio::spawn(Arc::clone(&database).run(node, Arc::clone(&shared)));
        let clients = clients.chain((0..cluster.len()).filter(|_| are_all_active).map(user)).collect();
        Ok(Self {
            clients,
            run_dirs,
            cluster,
            shared,
            shares,
            options,
            started: Instant::now(),
            forecasts: Vec::new(),
        })
    }

    fn say(&self, what: impl AsRef<str>) {
        self.shared.oracle.note(what.as_ref());
        eprintln!("{:8.3} s  {}", self.started.elapsed().as_secs_f64(), what.as_ref());
    }

    /// Runs all rounds. If they have upgraded every node, also waits for the new cluster version.
    async fn rounds(&mut self, rounds: Vec<Round>, power_cuts_left_out: bool) -> Result<()> {
        for (number, mut round) in rounds.into_iter().enumerate() {
            let needs_holdfast =
                round.fault.is_of_a_sidecar() || round.fault.is_a_drain() || round.fault.is_gray();
            if (!self.options.cluster.protected && needs_holdfast)
                || (power_cuts_left_out && round.fault == Fault::PowerCut)
            {
                round.fault = Fault::Node;
            }
            if number % 2 == 0 && self.node_to_upgrade().is_some() {
                round.fault = Fault::Upgrade;
            }
            self.shared.oracle.count(|account| account.round = number + 1);
            self.resize(round).await?;
            self.round(number + 1, round).await?;
        }
        let version = self.options.upgrade_to.as_ref().and_then(Release::newest_version);
        if let Some(version) = version.filter(|_| self.node_to_upgrade().is_none()) {
            self.cluster.wait_for_version(version).await?;
        }
        Ok(())
    }

    async fn round(&mut self, number: usize, round: Round) -> Result<()> {
        if round.fault == Fault::PowerCut && self.shared.clustered {
            self.move_to_one_node(round).await?;
        }
        let opens = self.options.opens;
        self.all(&format!("{opens} opens held"), |states| {
            let held: usize = states.iter().flat_map(|state| state.held).sum();
            held >= opens && are_settled(states)
        })
        .await;
        time::sleep(round.after).await;
        let victims = if round.fault.is_gray() {
            self.gray_round(number, round).await?;
            Vec::new()
        } else {
            let (victims, intended) = self.victims(&round).await?;
            self.say(format!("round {number}: {} (node {victims:?}, {intended})", round.fault));
            self.inject_and_wait(round, &victims).await?;
            victims
        };
        self.check().await?;
        self.shared.oracle.judge_predictions(&std::mem::take(&mut self.forecasts));
        self.repair(round, &victims).await?;
        self.shared.set_phase(Phase::Work);
        Ok(())
    }

    /// Adds a spare node if one is left and the cluster has fewer than five nodes. Otherwise retires the
    /// oldest node, unless the cluster is back at its initial size. The clients keep working meanwhile.
    async fn resize(&mut self, round: Round) -> Result<()> {
        let ClusterOptions { nodes, spares, .. } = self.options.cluster;
        let members = self.cluster.members();
        // The first node stays, because no other node can admit one.
        let oldest = members[1];
        let next = members[members.len() - 1] + 1;
        if next < nodes && members.len() < 5 {
            self.say(format!("node {next} is added to {members:?}"));
            self.cluster.add_node(next).await?;
            self.cluster.start_node(next).await?;
        } else if members.len() > nodes - spares {
            self.say(format!("node {oldest} is retired from {members:?}"));
            self.inject_and_wait(Round { fault: Fault::Drain, ..round }, &[oldest]).await?;
            let is_empty = |status: &StatusResponse| {
                let mut owners = status.shares.iter().filter_map(|share| share.owner);
                status.nodes[1].opens == 0 && owners.all(|owner| owner.node_id != node_id(oldest))
            };
            self.cluster.wait_until("the end of the drain", members[0], is_empty).await?;
            self.cluster.remove_node(oldest).await?;
        } else {
            return Ok(());
        }
        self.cluster.wait_for_members().await
    }

    /// Prepares a Samba cluster for a power cut by moving all clients to one node. A power cut drops the page
    /// cache, which all test nodes share. If other nodes still had clients, their unsynced changes would be
    /// lost too.
    async fn move_to_one_node(&mut self, round: Round) -> Result<()> {
        self.all("all clients connected", are_settled).await;
        // Give every client time to send a request first, to work around a quirk of smbd 4.17. After a tree
        // disconnect, the smbd process stays outside the share's directory until its next request.
        // `claim_again` has just caused some such disconnects. If a client disconnected while its smbd was in
        // that state, the smbd would not find the files that it must delete on close.
        time::sleep(WORK_BEFORE_MOVE).await;
        let node = self.serving(round.aim);
        self.say(format!("             all clients move to node {node}"));
        let others: Vec<usize> = (0..self.cluster.len()).filter(|&other| other != node).collect();
        self.inject_and_wait(Round { fault: Fault::Move, ..round }, &others).await?;
        let is_there = |state: &ClientState| state.connected.as_ref().is_some_and(|at| at.node == node);
        self.shared.set_phase(Phase::Gather);
        self.all("all clients at one node", |states| states.iter().all(is_there)).await;
        self.check().await?;
        self.shared.set_phase(Phase::Work);
        Ok(())
    }

    /// Waits until the states of the clients satisfy `wanted`. Records a violation if that takes longer than
    /// `ALL_TIMEOUT`. While waiting, restarts any `smbd` that has self-fenced.
    async fn all(&mut self, what: &str, wanted: impl Fn(&[ClientState]) -> bool) -> bool {
        let deadline = Instant::now() + ALL_TIMEOUT;
        while !self.shared.client_states(|states| wanted(states)) {
            self.cluster.restart_self_fenced().await;
            if Instant::now() >= deadline {
                let state = self.shared.client_states(|states| {
                    states.iter().map(|state| (state.settled, state.held)).collect::<Vec<_>>()
                });
                let what = format!("after {ALL_TIMEOUT:?} still not {what}: {state:?}");
                self.shared.oracle.violation(ViolationKind::Unavailable, what, None);
                return false;
            }
            time::sleep(LOOK_INTERVAL).await;
        }
        true
    }

    /// Chooses the nodes that the fault will hit. Also returns a description of their role, for the output.
    async fn victims(&mut self, round: &Round) -> Result<(Vec<usize>, &'static str)> {
        let mut serving = self.serving(round.aim);
        // Never pause CTDB's leader. It would keep the cluster lock, which is a local file here, and CTDB
        // could not recover until the leader resumed. On separate machines, the file system would revoke the
        // lock of a hung node.
        if round.fault == Fault::Pause
            && let Some(ctdbd) = self.cluster.ctdbd(serving)
            && ctdbd.status().await.and_then(|status| status.leader) == Some(serving)
        {
            serving = (serving + 1) % self.cluster.len();
        }
        let leader = if self.options.cluster.protected { self.cluster.leader().await? } else { serving };
        Ok(match round.fault {
            Fault::Leader => (vec![leader], "leads"),
            Fault::AllInTurn | Fault::SitePowerCut => (self.cluster.members(), "all"),
            Fault::TwoNodes | Fault::OneWay => {
                (vec![serving, (serving + 1) % self.cluster.len()], "serves, and the next")
            }
            Fault::Upgrade => (self.node_to_upgrade().into_iter().collect(), "has the old release"),
            _ => (vec![serving], if serving == leader { "serves and leads" } else { "serves" }),
        })
    }

    /// The next node to upgrade. `None` if no upgrade is wanted, or if all nodes have the new release.
    fn node_to_upgrade(&self) -> Option<usize> {
        let new = self.options.upgrade_to.as_ref()?;
        (0..self.cluster.len()).find(|&node| self.cluster.release(node) != new)
    }

    /// Returns a node that serves clients. With separate servers, `aim` selects a share, and the result is
    /// that share's serving node. In a Samba cluster, `aim` selects one of the nodes that have clients.
    fn serving(&self, aim: usize) -> usize {
        let is_clustered = self.shared.clustered;
        self.shared.client_states(|states| {
            let mut clients = vec![0; self.shared.nodes.len()];
            for state in states.iter().filter(|state| is_clustered || state.share == aim % self.shares.len())
            {
                state.connected.iter().for_each(|connected| clients[connected.node] += 1);
            }
            if is_clustered {
                let serving: Vec<_> = (0..clients.len()).filter(|&node| clients[node] > 0).collect();
                // If no node has clients, any node will do.
                return serving.get(aim % serving.len().max(1)).copied().unwrap_or_default();
            }
            (0..clients.len()).max_by_key(|&node| clients[node]).unwrap_or_default()
        })
    }

    /// Injects the fault, and waits until all clients have their opens back.
    async fn inject_and_wait(&mut self, round: Round, victims: &[usize]) -> Result<()> {
        let witness = match round.fault {
            Fault::Sidecar => {
                Client::new(self.cluster.credentials()).connect(self.shared.nodes[victims[0]]).await.ok()
            }
            _ => None,
        };
        let mut injected = self.inject(round, victims).await?;
        match round.fault {
            Fault::Outage => self.outage(round, victims[0]).await?,
            Fault::AllInTurn => self.restart_all_in_turn(round).await?,
            Fault::SitePowerCut => self.cluster.start_all().await?,
            Fault::Pause | Fault::CutOff | Fault::Sidecar => {
                time::sleep(TIMEOUT).await;
                self.shared.set_suspects(victims);
            }
            Fault::OneWay => {
                time::sleep(ONE_WAY_FOR).await;
                self.cluster.drop_packets(victims[0], victims[1], false);
            }
            Fault::SidecarForAMoment => self.cluster.start_sidecar(victims[0])?,
            Fault::TwoNodes => {
                time::sleep(round.meanwhile).await;
                self.cluster.start_node(victims[1]).await?;
            }
            Fault::Aftershock => {
                time::sleep(round.meanwhile).await;
                self.cluster.start_node(victims[0]).await?;
                let successor = self.serving(round.aim);
                self.say(format!("             and then node {successor}"));
                injected = self.inject(round, &[successor]).await?;
            }
            Fault::DrainTwice => {
                time::sleep(round.meanwhile).await;
                self.cluster.undrain(victims[0]).await?;
                let successor = self.serving(round.aim);
                self.say(format!("             and back, when node {successor} is drained"));
                injected = self.inject(round, &[successor]).await?;
            }
            Fault::DrainThenLeader => {
                time::sleep(round.meanwhile / 10).await;
                let leader = self.cluster.leader().await?;
                self.say(format!("             and node {leader} dies, which leads"));
                self.cluster.kill(leader)?;
                // In the pair, the leader can be the only file server that is not drained.
                if self.cluster.file_servers().all(|node| node == leader || node == victims[0]) {
                    time::sleep(round.meanwhile).await;
                    self.cluster.start_node(leader).await?;
                }
            }
            Fault::DrainThenNode => {
                time::sleep(round.meanwhile / 10).await;
                self.cluster.kill(victims[0])?;
            }
            _ => {}
        }
        let (at, displaced) = injected;
        self.all("all clients back", |states| has_come_back(states, at, &displaced)).await;
        self.say(format!("             all are back after {:.3} s", at.elapsed().as_secs_f64()));
        match witness {
            Some(session) => self.expect_silence(victims[0], &session).await,
            None => Ok(()),
        }
    }

    /// Waits until `node` is declared down, and checks that no signal makes its `smbd` respond to `session`.
    async fn expect_silence(&mut self, node: usize, session: &Session) -> Result<()> {
        let is_down =
            |status: &StatusResponse| status.nodes.iter().any(|it| it.node_id == node_id(node) && !it.up);
        let other = self.cluster.members().into_iter().find(|other| *other != node).unwrap_or(node);
        self.cluster.wait_until("the declaration", other, is_down).await?;
        self.cluster.smbd(node).resume();
        if let Ok(Ok(())) = time::timeout(TIMEOUT, session.echo()).await {
            let what = format!("node {node} responds although it was declared down");
            self.shared.oracle.violation(ViolationKind::OwnedTwice, what, None);
        }
        Ok(())
    }

    /// Carries out [`Fault::Outage`]. The links of `late` return last.
    async fn outage(&mut self, round: Round, late: usize) -> Result<()> {
        let incarnations =
            |status: StatusResponse| Vec::from_iter(status.nodes.iter().map(|it| (it.incarnation, it.up)));
        let before = incarnations(self.cluster.status(late).await?);
        let members = self.cluster.members();
        let links = members.iter().flat_map(|from| members.iter().map(move |to| (*from, *to)));
        let links = Vec::from_iter(links.filter(|(from, to)| from != to));
        links.iter().for_each(|&(from, to)| self.cluster.drop_packets(from, to, true));
        let timeout = Duration::from_millis(self.options.cluster.timing.node_down_after_ms);
        for (pause, is_late) in [(timeout + round.after, false), (round.meanwhile.min(timeout), true)] {
            time::sleep(pause).await;
            self.cluster.smbd(late).resume();
            let mended = links.iter().filter(|(from, to)| [*from, *to].contains(&late) == is_late);
            mended.for_each(|&(from, to)| self.cluster.drop_packets(from, to, false));
        }
        time::sleep(timeout).await;
        let after =
            incarnations(self.cluster.wait_until("a quorum", late, |status| status.has_quorum).await?);
        if after != before {
            let what = format!("an outage has ended an smbd: {before:?} became {after:?}");
            self.shared.oracle.violation(ViolationKind::FalseAlarm, what, None);
        }
        Ok(())
    }

    /// Carries out [`Fault::AllInTurn`].
    async fn restart_all_in_turn(&mut self, round: Round) -> Result<()> {
        let mut random = StdRng::seed_from_u64(round.aim as u64);
        let mut order = self.cluster.members();
        for starts in [false, true] {
            order.shuffle(&mut random);
            self.say(format!("             {} {order:?}", if starts { "started" } else { "killed" }));
            for &node in &order {
                if starts {
                    self.cluster.start_sidecar(node)?
                } else {
                    self.cluster.kill(node)?
                }
                time::sleep(round.meanwhile / 4).await;
            }
        }
        self.cluster.start_all().await
    }

    /// Chooses the node that the clients of `victims` will try first when they reconnect. With separate SMB
    /// servers, the clients of a share normally all go to one node, as when an IP address moves. In a Samba
    /// cluster, or if `round.scattered` is set, they spread over the survivors instead.
    fn move_addresses(&self, round: Round, victims: &[usize]) {
        let nodes = self.cluster.file_servers().len();
        let members = self.cluster.members();
        let homes = (0..self.shares.len()).map(|share| {
            let now = self.serving(share);
            if !victims.contains(&now) {
                return Some(now);
            }
            (1..nodes)
                .map(|step| (now + step) % nodes)
                .find(|node| members.contains(node) && !victims.contains(node))
        });
        let together = !round.scattered && self.options.cluster.clustering == Clustering::Separate;
        self.shared.set_homes(if together { homes.collect() } else { Vec::new() });
    }

    /// Injects one fault, and notes what was predicted for it. Returns its time and the clients that have to
    /// reconnect.
    async fn inject(&mut self, round: Round, victims: &[usize]) -> Result<(Instant, Vec<usize>)> {
        if !self.options.cluster.protected {
            return self.cause(round, victims).await;
        }
        let mut forecast = Forecast::take(&self.cluster, victims).await?;
        let injected = self.cause(round, victims).await?;
        match round.fault {
            Fault::Node | Fault::Leader | Fault::PowerCut => forecast.confirm(&self.cluster, victims).await,
            Fault::Drain => forecast.expect_sync(),
            _ => {}
        }
        self.forecasts.push(forecast);
        Ok(injected)
    }

    async fn cause(&mut self, round: Round, victims: &[usize]) -> Result<(Instant, Vec<usize>)> {
        let shared = Arc::clone(&self.shared);
        let _unmounted = match round.fault {
            Fault::PowerCut | Fault::SitePowerCut => Some(shared.mounted.write().await),
            _ => None,
        };
        let there = self.shared.client_states(|states| {
            let at_victims = |state: &ClientState| {
                let connected =
                    state.connected.as_ref().filter(|connected| victims.contains(&connected.node))?;
                (!state.comes_late).then(|| connected.session.client_address())
            };
            let there =
                states.iter().enumerate().filter_map(|(client, state)| Some((client, at_victims(state)?)));
            there.collect::<Vec<_>>()
        });
        let stays = matches!(
            round.fault,
            Fault::Child
                | Fault::Restart
                | Fault::SlowStorage
                | Fault::SidecarForAMoment
                | Fault::Outage
                | Fault::AllInTurn
                | Fault::SitePowerCut
        );
        self.move_addresses(round, if stays { &[] } else { victims });
        let mut displaced: Vec<usize> = there.iter().map(|(client, _)| *client).collect();
        // Record the fault before injecting it. Otherwise a response that arrives just after the fault could
        // appear to predate it.
        let at = Instant::now();
        self.shared.oracle.injected(InjectedFault { fault: round.fault, at, victims: victims.to_vec() });
        let is_of_process = matches!(round.fault, Fault::Smbd | Fault::Child | Fault::SlowStorage);
        let kills_client = |kind: FsKind| kind.is_ceph() && !(kind.is_mounted() && is_of_process);
        if round.fault.may_kill_smbd()
            && round.fault != Fault::Restart
            && self.options.cluster.fs.is_some_and(|fs| kills_client(fs.kind))
        {
            self.shared.storage.iter().for_each(|storage| storage.may_lose_its_client());
        }
        match round.fault {
            Fault::Smbd => self.cluster.kill_smbd(victims[0])?,
            Fault::Child => {
                displaced.clear();
                if let Some((client, address)) = there.get(round.aim % there.len().max(1)) {
                    self.say(format!("             the child of client {client}"));
                    self.cluster.smbd(victims[0]).kill_child(*address).await?;
                    displaced.push(*client);
                }
            }
            Fault::Restart => self.cluster.restart_smbd(victims[0]).await?,
            Fault::Sidecar => self.cluster.kill_sidecar(victims[0])?,
            Fault::SidecarForAMoment => {
                self.cluster.kill_sidecar(victims[0])?;
                displaced.clear();
            }
            Fault::OneWay => {
                self.cluster.drop_packets(victims[0], victims[1], true);
                // Either of the two nodes may be expelled, so it is unknown which clients will have to
                // reconnect.
                displaced.clear();
            }
            // These have several steps, which `inject_and_wait` takes.
            Fault::Outage => displaced.clear(),
            Fault::AllInTurn => {}
            Fault::Pause => self.cluster.pause(victims[0]),
            Fault::CutOff => self.cluster.cut_off(victims[0]),
            Fault::StorageLink => self.cluster.fs().cut_storage_link(victims[0], true),
            Fault::SlowStorage => {
                // GlusterFS gets a shorter stall, because it considers its bricks dead after 8 s.
                let is_ceph = self.options.cluster.fs.is_some_and(|fs| fs.kind.is_ceph());
                self.cluster.fs().stall(Duration::from_secs(if is_ceph { 20 } else { 5 }));
                time::sleep(round.meanwhile).await;
                self.cluster.smbd_mut(victims[0]).stop().await?;
                self.shared.oracle.count(|account| account.stalled_smbd_ended = Some(Instant::now()));
                self.cluster.start_smbd(victims[0]).await?;
            }
            Fault::FrozenMount => self.cluster.fs().signal_client(victims[0], Signal::SIGSTOP),
            Fault::CrashedMount => self.cluster.fs().signal_client(victims[0], Signal::SIGKILL),
            Fault::SkewedClock => {
                self.cluster.kill(victims[0])?;
                self.cluster.fs().set_clock(victims[0], if round.aim.is_multiple_of(2) { 300 } else { -300 });
            }
            Fault::NodeAndMds => {
                self.cluster.kill(victims[0])?;
                self.cluster.fs().fail_mds();
            }
            Fault::PowerCut => self.cut_power(victims[0])?,
            Fault::SitePowerCut => {
                self.cluster.cut_power_of_site()?;
                self.note_power_cut(0..self.shares.len());
            }
            Fault::Move => {
                let node = (0..self.cluster.len()).find(|node| !victims.contains(node));
                self.shared.set_homes(vec![node; self.shares.len()]);
                self.shared.set_suspects(victims);
            }
            // A voter has no clients to move.
            Fault::Upgrade if !self.cluster.file_servers().contains(&victims[0]) => {}
            Fault::Drain
            | Fault::DrainTwice
            | Fault::DrainThenLeader
            | Fault::DrainThenNode
            | Fault::Upgrade => {
                self.cluster.drain(victims[0]).await?;
            }
            Fault::Node | Fault::Leader | Fault::Aftershock | Fault::TwoNodes => {
                for &node in victims {
                    self.cluster.kill(node)?;
                }
            }
            Fault::LargePackets | Fault::HungDisk | Fault::BlockedLog | Fault::FullRun => {
                unreachable!("a gray fault has a round of its own")
            }
        }
        Ok((at, displaced))
    }

    /// Kills a node, and drops the page cache of the shares that this node serves.
    fn cut_power(&mut self, node: usize) -> Result<()> {
        let served: Vec<usize> =
            (0..self.shares.len()).filter(|&share| self.serving(share) == node).collect();
        self.cluster.kill(node)?;
        self.cluster.lose_page_cache_of(|name| served.iter().any(|&share| self.shares[share] == name))?;
        self.note_power_cut(served);
        Ok(())
    }

    fn note_power_cut(&self, shares: impl IntoIterator<Item = usize>) {
        for share in shares {
            let storage = &self.shared.storage[share];
            storage.lost_power();
            self.shared.oracle.count(|account| account.power_cuts.push(storage.mode));
            self.say(format!(
                "             {} ({:?}) has lost its page cache",
                self.shares[share], storage.mode
            ));
        }
        self.shared.set_suspects(&[]);
    }

    /// Stops all clients, checks that the opens and files match what the clients were promised, and syncs the
    /// shares.
    async fn check(&mut self) -> Result<()> {
        if !self.stop_all_clients().await {
            return Ok(());
        }
        let clients: Vec<(Connected, Known)> = self.shared.client_states(|states| {
            let known = |state: &ClientState| Some((state.connected.clone()?, state.still.clone()?));
            states.iter().filter_map(known).collect()
        });
        let again =
            clients.iter().map(|(connected, known)| claim_again(&self.shared, connected, &known.held));
        join_all(again).await;

        let site = self.cluster.site();
        let folders: Vec<_> = self.shares.iter().map(|share| site.dir_of(share)).collect();
        let mut files: Vec<KnownFile> = clients.into_iter().flat_map(|(_, known)| known.files).collect();
        files.extend(self.shares.iter().flat_map(|share| worker::shared_files(share)).map(|path| {
            let (_, history) = self.shared.oracle.register();
            KnownFile::empty(path, Presence::Must, history)
        }));
        files.iter_mut().for_each(KnownFile::allow_for_power_cuts);
        // After CephFS evicts a client, its metadata server (MDS) advances the write times of recently closed
        // files. This happens without Holdfast too. We therefore do not compare write times here. The write
        // times of open files are still checked at each reclaim.
        if self.options.cluster.fs.is_some_and(|fs| fs.kind.is_ceph()) {
            files.iter_mut().for_each(|file| file.write_time = None);
        }
        let deadline = Instant::now() + DELETE_TIMEOUT;
        let look =
            |last| files::check(&folders, &files, &self.shared.oracle, last).map_err(failed(site.dir()));
        while look(Instant::now() >= deadline)? {
            time::sleep(LOOK_INTERVAL * 20).await;
        }
        sync(&self.cluster, &self.shares, &self.shared)
    }

    /// Stops all clients. A stopped client cannot connect, so this first waits for any disconnected clients
    /// to reconnect. (A client may have been disconnected a moment ago, if its node self-fenced because the
    /// sidecar was not restarted in time.) Returns false if a client does not come back.
    async fn stop_all_clients(&mut self) -> bool {
        let still = |states: &[ClientState]| states.iter().all(|state| state.still.is_some());
        let away =
            |states: &[ClientState]| states.iter().any(|state| state.still.is_none() && !state.settled);
        while !self.shared.client_states(|states| still(states)) {
            self.shared.set_phase(Phase::Gather);
            if !self.all("all clients connected", |states| !away(states)).await {
                return false;
            }
            self.shared.set_phase(Phase::Still);
            if !self.all("all clients stopped", |states| still(states) || away(states)).await {
                return false;
            }
        }
        true
    }

    /// Restarts or resumes every process that the fault has stopped.
    async fn repair(&mut self, round: Round, victims: &[usize]) -> Result<()> {
        if round.fault == Fault::Pause {
            self.cluster.resume(victims[0]);
            self.shared.set_suspects(&[]);
            let deadline = Instant::now() + SELF_FENCE_TIMEOUT;
            while TcpStream::connect(self.shared.nodes[victims[0]]).await.is_ok() {
                if Instant::now() >= deadline {
                    let what = format!("node {} still serves after its pause", victims[0]);
                    self.shared.oracle.violation(ViolationKind::OwnedTwice, what, None);
                    break;
                }
                time::sleep(LOOK_INTERVAL).await;
            }
        }
        if round.fault == Fault::Sidecar {
            // The waiting `smbd` ends when its sidecar learns that it was declared down.
            self.cluster.start_sidecar(victims[0])?;
            runner::wait::try_until!(
                self.cluster.smbd_mut(victims[0]).has_ended(),
                "the end of the waiting smbd"
            )?;
            self.shared.set_suspects(&[]);
        }
        if round.fault.is_of_storage() {
            self.cluster.rejoin(victims[0]);
            self.shared.set_suspects(&[]);
        }
        if let (Fault::Upgrade, Some(release)) = (round.fault, &self.options.upgrade_to) {
            self.cluster.upgrade(victims[0], release.clone()).await?;
        }
        self.cluster.start_all().await?;
        if round.fault.is_a_drain() {
            for node in self.cluster.file_servers() {
                self.cluster.undrain(node).await?;
            }
            self.cluster.start_all().await?;
        }
        Ok(())
    }

    /// Ends all clients and returns the report. If any violation was found, also saves the logs and
    /// histories.
    async fn end(mut self, power_cuts_left_out: bool) -> Result<Report> {
        self.shared.set_phase(Phase::End);
        for client in self.clients.drain(..) {
            // Report a client's panic as a violation, because that client has not completed its checks.
            if let Err(err) = client.await {
                self.shared.oracle.violation(
                    ViolationKind::Unavailable,
                    format!("a client ended: {err}"),
                    None,
                );
            }
        }
        for node in 0..self.cluster.len() {
            let log = self.cluster.sidecar_log(node);
            log.lines().filter(|line| line.contains("health::observations")).for_each(|line| self.say(line));
            // The only injected faults that can make a node unhealthy are faults of a cluster file system. In
            // a run on local storage, any report of an unhealthy node is therefore a false alarm.
            for line in log
                .lines()
                .filter(|line| line.contains("this node is unhealthy") && self.options.cluster.fs.is_none())
            {
                self.shared.oracle.violation(ViolationKind::FalseAlarm, line.to_owned(), None);
            }
        }
        let account = self.shared.oracle.account();
        if !account.violations.is_empty() {
            self.keep_evidence(&account.violations)?;
        }
        let samba = self.cluster.site().tools().version();
        Ok(Report {
            options: self.options.clone(),
            samba,
            power_cuts_left_out,
            account,
            elapsed: self.started.elapsed(),
        })
    }

    fn keep_evidence(&self, violations: &[Violation]) -> Result<()> {
        let dir = &self.options.evidence;
        fs::create_dir_all(dir).map_err(failed(dir))?;
        let mut text = format!("seed {}\n", self.options.seed);
        for Violation { round, breach, what, history } in violations {
            text += &format!("\nround {round}: {breach}: {what}\n{history}");
        }
        for (name, text) in
            [("violations", text), ("journal", self.shared.oracle.account().journal.join("\n"))]
        {
            let file = dir.join(name);
            fs::write(&file, text).map_err(failed(&file))?;
        }
        self.cluster.keep_logs(dir)
    }
}

/// Whether all clients have their opens. Clients with `comes_late` are ignored, because they keep
/// disconnecting on purpose. The run waits for those clients only in [`Phase::Gather`].
fn are_settled(states: &[ClientState]) -> bool {
    states.iter().all(|state| state.settled || state.comes_late)
}

/// Whether all clients have their opens, and each `displaced` client has reconnected since `at`.
fn has_come_back(states: &[ClientState], at: Instant, displaced: &[usize]) -> bool {
    let has_come_anew = |client: &usize| states[*client].connected.as_ref().is_some_and(|now| now.at > at);
    are_settled(states) && displaced.iter().all(has_come_anew)
}

/// Syncs the shares that are subject to power cuts, and records all changes so far as synced. The clients
/// must be stopped.
fn sync(cluster: &Cluster, shares: &[String], shared: &SharedState) -> Result<()> {
    for (share, storage) in shares.iter().zip(&shared.storage) {
        // CephFS needs no sync here: its clients wrote back their buffers when the harness read the files.
        if storage.loses_power {
            let volume = cluster.volume(share);
            volume.sync().map_err(failed(volume.dir()))?;
        }
        storage.synced();
    }
    Ok(())
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> anyhow::Error {
    move |source| anyhow::Error::new(source).context(format!("cannot use {}", path.display()))
}

/// Checks that the opens in `held` cannot be reclaimed while their owner is still connected. Each open is
/// tried twice: through a new connection to the owner's node, and at the next node.
///
/// In a Samba cluster, the attempt at the next node uses a different ClientGuid. Otherwise Samba would assume
/// that the owner has moved, and would end its connection. That attempt really tests only opens with a batch
/// oplock, because an open with a lease can never be reclaimed with a different ClientGuid.
async fn claim_again(shared: &SharedState, connected: &Connected, held: &[(u64, CreateRequest)]) {
    let somebody_else = Client::new(shared.credentials.clone());
    for node in [connected.node, (connected.node + 1) % shared.nodes.len()] {
        let address = shared.nodes[node];
        let client =
            if shared.clustered && node != connected.node { &somebody_else } else { &connected.client };
        let entered =
            async { client.connect(address).await?.tree_connect(&share_at(address, &connected.share)).await };
        // Skip a node that we cannot connect to. It is dead or does not serve the share, so it cannot wrongly
        // grant a reclaim.
        let Ok(Ok(tree)) = time::timeout(SECOND_CLAIM_TIMEOUT, entered).await else { continue };
        stream::iter(held)
            .for_each_concurrent(PIPELINED, async |(id, request)| {
                let answer = tree.create(request.clone()).await;
                shared.oracle.count(|account| account.claimed_again += 1);
                // A successful reclaim is a violation only if the owner is still connected.
                if let Ok(open) = answer
                    && connected.session.echo().await.is_ok()
                {
                    let what = format!(
                        "open {id} ({}) is held at node {} and was given to another at node {node}: {:?}",
                        request.path,
                        connected.node,
                        open.response()
                    );
                    shared.oracle.violation(ViolationKind::OwnedTwice, what, None);
                }
            })
            .await;
        tree.session().drop_connection().await;
    }
}
