//! Runs a whole cluster on loopback, made by `holdfast init` and `holdfast join`. Each node has a sidecar. A
//! file server also has a real `smbd` that preloads the shim, and optionally `clusterd` or a real `ctdbd`.
//! Nodes can be killed, paused and cut off. The same cluster can run without Holdfast, as a control.
//!
//! The harness counts nodes from 0; their ids in the cluster start at 1. Each sidecar is a process of its
//! own, so that it can be killed, paused and restarted alone. All processes end with the harness.

/// Like [`runner::wait::try_until`], but fails early if a sidecar has exited, and adds the sidecars' logs to
/// the error.
macro_rules! until {
    ($cluster:ident, $condition:expr, $($what:tt)+) => {
        runner::wait::try_until!({
            let outcome = runner::wait::Condition::outcome($condition);
            if outcome.is_err() {
                $cluster.supervise()?;
            }
            outcome
        }, $($what)+)
        .map_err(|wait| $cluster.timed_out(wait))
    };
}

mod clusterd;
mod fence;
mod membership;
mod power;
mod setup;

use std::{
    fs, iter,
    net::SocketAddr,
    ops::{Range, RangeInclusive},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::Duration,
};

use ::cluster::config::{Profile, TimingConfig};
use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::Signal;
use pki::Authority;
use proto::pb::ops::v1::{
    DrainNodeRequest, Failover, FailoversRequest, HandlesRequest, StatusRequest, StatusResponse,
    TransferLeadershipRequest, UndrainNodeRequest, ops_client::OpsClient,
};
use runner::wait;
use runner::wait::Condition;
use statedb::{ClusterVersion, Instance, Open};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

pub use self::clusterd::Clusterd;
use crate::{
    cluster_fs::{ClusterFs, FsOptions},
    ctdb::{CtdbAddresses, Ctdbd},
    files::{append_to, prepare, set_mode},
    log_pipe::LogPipe,
    machines::Machine,
    net,
    preload::Preload,
    process::{ProcessGroup, last_lines},
    relay::{Caller, Callers, RelayNetwork},
    samba::{SHARE, SambaSite, SambaTools, Smbd, SmbdOptions},
    slow_disk,
    smb_client::{Client, Credentials, Session, SmbError, Tree},
    smb_server::{SmbServer, SmbServerError},
    storage::Mounted,
    volume::{FileSystem, Volume},
};

/// The path of the in-memory file system in which the nodes keep their newest log entries. It is used only if
/// it exists on this machine.
const MEMORY: &str = "/dev/shm";

/// If this environment variable is [`RUN_AS_HOLDFAST`], a program of the harness behaves as `holdfast`.
pub const RUN_AS: &str = "HOLDFAST_RUN_AS";

/// The value of [`RUN_AS`] that selects the release under test.
pub const RUN_AS_HOLDFAST: &str = "holdfast";

/// The value of [`RUN_AS`] that makes the program behave as [`Release::Next`].
pub(crate) const RUN_AS_NEXT_RELEASE: &str = "next-release";

/// Time limit for one request of an operator.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The ports on which a sidecar listens if its node has a machine of its own. `SIDECAR_PORT` is for the
/// peers, and `HTTP_PORT` is for HTTP.
const SIDECAR_PORT: u16 = 7400;
const HTTP_PORT: u16 = 7480;

/// The name of a marker file in a node's directory. While that file exists, all syncs of the node's sidecar
/// hang.
const SYNCS_HANG: &str = "syncs-hang";

const WITHOUT_SAMBA: &str = "this cluster was started without Samba";

const NOT_PROTECTED: &str = "this cluster was started without Holdfast";

const WITHOUT_WIRES: &str = "this cluster was not started with wires, so its nodes cannot be cut off";

/// Whether the `smbd`s of a cluster share their records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clustering {
    /// Separate `smbd`s: each share has one serving node at a time.
    Separate,
    /// One Samba cluster: each `smbd` has a `ctdbd` beside it, or a [`clusterd`](ClusterOptions::clusterd).
    Ctdb,
}

/// A kind of installation. The pair and the cluster are the reference sites.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Site {
    /// Two file servers, active/passive with clusterd, and a voter.
    #[default]
    Pair,
    /// Three file servers, all active with clusterd.
    Cluster,
    /// Three separate servers, without clusterd.
    Separate,
    /// Three file servers, each with a ctdbd.
    Ctdb,
}

impl Site {
    /// The options for this site. See [`ClusterOptions::program`] for `program`.
    pub fn options(self, program: PathBuf, samba: SambaTools) -> ClusterOptions {
        match self {
            Self::Pair => ClusterOptions::pair(program, samba),
            Self::Cluster => ClusterOptions::all_active(program, samba),
            Self::Separate => ClusterOptions::with_samba(program, samba),
            Self::Ctdb => ClusterOptions::with_ctdb(program, samba),
        }
    }
}

/// The release of Holdfast that a node runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Release {
    /// The build under test.
    Current,
    /// The build under test, except that it also supports the next cluster version. This gives a test two
    /// releases from a single build.
    Next,
    /// Another build, given by the path of its `holdfast` executable. If the same directory contains a shim,
    /// `smbd` preloads that shim.
    Build(PathBuf),
}

impl Release {
    /// Returns the executable of this release, and the value to which [`RUN_AS`] must be set when running it.
    /// `current` is the executable under test.
    fn program<'a>(&'a self, current: &'a Path) -> (&'a Path, &'static str) {
        match self {
            Self::Current => (current, RUN_AS_HOLDFAST),
            Self::Next => (current, RUN_AS_NEXT_RELEASE),
            Self::Build(program) => (program, RUN_AS_HOLDFAST),
        }
    }

    /// The newest cluster version that this release supports. `None` if that is unknown.
    pub fn newest_version(&self) -> Option<ClusterVersion> {
        match self {
            Self::Current => Some(ClusterVersion::NEWEST),
            Self::Next => Some(ClusterVersion(ClusterVersion::NEWEST.0 + 1)),
            Self::Build(_) => None,
        }
    }
}

/// The disks of a cluster's nodes.
#[derive(Clone, Copy, Debug)]
pub struct Disks {
    /// Additional delay of each sync of the sidecars' files.
    pub sync_delay: Duration,
    /// Whether each disk is a volume, so that [`Cluster::cut_power_of_site`] works. This needs root.
    pub lose_power: bool,
}

impl Disks {
    /// The default: the disk of this machine, as it is.
    pub const USUAL: Self = Self::slow(Duration::ZERO);

    /// Disks with the given delay.
    #[must_use]
    pub const fn slow(sync_delay: Duration) -> Self {
        Self { sync_delay, lose_power: false }
    }
}

/// The parameters of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of nodes.
    pub nodes: usize,
    /// The last `spares` nodes are not members until [`Cluster::add_node`] adds them.
    pub spares: usize,
    /// The last `voters` nodes only vote, and serve no files. This is not supported with ctdbd.
    pub voters: usize,
    /// The node that joins with `--remote`. Only its links have the [delay](Self::wire_delay).
    pub remote: Option<usize>,
    /// The program to run as a sidecar. It must call [`crate::sidecar_main_if_asked`]. Except in integration
    /// tests, this is the current executable.
    pub program: PathBuf,
    /// The release of Holdfast with which all nodes start.
    pub release: Release,
    /// The Samba whose `smbd` each node runs. With `None`, the nodes run only sidecars.
    pub samba: Option<SambaTools>,
    /// Whether the `smbd`s share their records.
    pub clustering: Clustering,
    /// Whether the nodes that have Holdfast also run `clusterd`. With `Clustering::Separate`, `clusterd`
    /// makes the `smbd`s share their user accounts, but not their opens.
    pub clusterd: bool,
    /// Tunables of CTDB that differ from its defaults.
    pub ctdb_tunables: Vec<(&'static str, u32)>,
    /// Whether the nodes run Holdfast, which means a sidecar and the shim in `smbd`. If not, they run plain
    /// Samba.
    pub protected: bool,
    /// Whether the nodes reach each other through relays. [`Cluster::cut_off`] requires relays, unless there
    /// is a cluster file system. With relays, every message is delayed a little, and CTDB runs without a
    /// cluster lock.
    pub wires: bool,
    /// The delay that the relays add in each direction.
    pub wire_delay: Duration,
    /// The machines of the nodes. If this is empty, all nodes run on the local machine.
    pub machines: Vec<Arc<Machine>>,
    /// The public addresses, as a list of TOML tables in the syntax of the configuration file. They work only
    /// if the nodes run on their own [machines](Self::machines).
    pub public_addresses: String,
    /// The value of `[samba] failover_addresses` on [machines](Self::machines). By default it has all
    /// addresses, because the tests lead their clients to another node, as a load balancer would.
    pub failover_addresses: Vec<String>,
    /// The disks of the nodes.
    pub disks: Disks,
    /// The shares that have a file system of their own, each with the type of that file system.
    /// [`Cluster::lose_page_cache`] works only on these shares.
    pub volumes: Vec<(String, FileSystem)>,
    /// The cluster file system that holds the shares, if any. Starting it also creates the
    /// [machines](Self::machines) on which the nodes run.
    pub fs: Option<FsOptions>,
    /// The contents of the sidecars' `[storage]` section. By default, they are derived from [`Self::fs`].
    pub storage: Option<String>,
    /// Whether the nodes fence each other with an agent, in the place of [`Self::storage`]. This needs root.
    pub fence_agent: bool,
    /// Number of user accounts.
    pub users: usize,
    /// Names of further shares, each with its own directory, that Holdfast does not protect.
    pub unprotected_shares: Vec<String>,
    /// Further options of the `smbd`s.
    pub smbd: SmbdOptions,
    /// The values in `[cluster.timing]`.
    pub timing: TimingConfig,
    /// Values in `[cluster.limits]` that differ from the defaults.
    pub limits: Vec<(&'static str, u64)>,
    /// The log filter of the sidecars.
    pub log: String,
    /// Whether the sidecars log through pipes, so that [`Cluster::block_log`] works.
    pub log_pipes: bool,
}

impl ClusterOptions {
    /// Two file servers, active/passive with `clusterd`, and a voter.
    pub fn pair(program: impl Into<PathBuf>, samba: SambaTools) -> Self {
        Self { clusterd: true, voters: 1, ..Self::with_samba(program, samba) }
    }

    /// Three separate servers, without `clusterd`.
    pub fn with_samba(program: impl Into<PathBuf>, samba: SambaTools) -> Self {
        Self { samba: Some(samba), ..Self::without_samba(program) }
    }

    /// Three sidecars without Samba.
    pub fn without_samba(program: impl Into<PathBuf>) -> Self {
        Self {
            nodes: 3,
            spares: 0,
            voters: 0,
            remote: None,
            program: program.into(),
            release: Release::Current,
            samba: None,
            clustering: Clustering::Separate,
            clusterd: false,
            ctdb_tunables: Vec::new(),
            protected: true,
            wires: false,
            wire_delay: Duration::ZERO,
            machines: Vec::new(),
            public_addresses: String::new(),
            failover_addresses: vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()],
            disks: Disks::USUAL,
            volumes: Vec::new(),
            fs: None,
            storage: None,
            fence_agent: false,
            users: 1,
            unprotected_shares: Vec::new(),
            smbd: SmbdOptions::default(),
            timing: TimingConfig::default(),
            limits: Vec::new(),
            log: "info".to_owned(),
            log_pipes: false,
        }
    }

    /// Three nodes that form one Samba cluster.
    pub fn with_ctdb(program: impl Into<PathBuf>, samba: SambaTools) -> Self {
        Self { clustering: Clustering::Ctdb, ..Self::with_samba(program, samba) }
    }

    /// Three nodes that form one Samba cluster with `clusterd`. If you call [`Self::unprotected`] on the
    /// result, the nodes run `ctdbd` instead.
    pub fn all_active(program: impl Into<PathBuf>, samba: SambaTools) -> Self {
        Self { clusterd: true, ..Self::with_ctdb(program, samba) }
    }

    /// The same file servers without Holdfast.
    #[must_use]
    pub fn unprotected(self) -> Self {
        let nodes = self.nodes - self.voters;
        Self { protected: false, clusterd: false, fence_agent: false, nodes, voters: 0, ..self }
    }

    /// Only one of the file servers.
    #[must_use]
    pub fn single(self) -> Self {
        Self { nodes: 1, voters: 0, ..self }
    }

    /// Returns two copies of these options: the first without Holdfast, and the second with it. Use this for
    /// a test that runs the same steps on both clusters.
    #[must_use]
    pub fn plain_and_protected(self) -> [Self; 2] {
        [self.clone().unprotected(), self]
    }

    /// Puts a share on a file system of its own. If the name is not [`SHARE`], this also adds the share.
    #[must_use]
    pub fn with_volume(mut self, share: &str, file_system: FileSystem) -> Self {
        if share != SHARE {
            self.smbd.shares_apart.push(share.to_owned());
        }
        self.volumes.push((share.to_owned(), file_system));
        self
    }

    /// Sets an option for all shares.
    #[must_use]
    pub fn with_share_option(mut self, name: &str, value: &str) -> Self {
        self.smbd.share_options.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Adds a library that each `smbd` preloads. The library has to outlive the cluster.
    #[must_use]
    pub fn with_preload(mut self, library: &Preload) -> Self {
        self.smbd.env.push(library.variable());
        self
    }

    /// Connects the nodes through relays that can be cut.
    #[must_use]
    pub fn with_wires(self) -> Self {
        Self { wires: true, ..self }
    }

    /// Runs node `i` on `machines[i]`.
    #[must_use]
    pub fn on(self, machines: &[Arc<Machine>]) -> Self {
        Self { machines: machines.to_vec(), ..self }
    }

    /// Lets Holdfast move [`Machine::free_address`] between the nodes, which need machines for that.
    #[must_use]
    pub fn with_public_address(mut self) -> Self {
        self.public_addresses = format!("{{ address = \"{}\" }}", Machine::free_address());
        self.smbd.global_options.push(("bind interfaces only".to_owned(), "no".to_owned()));
        self
    }

    /// Selects the profile that declares a node down after 0.6 s. Use this only to test short timeouts,
    /// because a busy machine can then make a node self-fence.
    #[must_use]
    pub fn fast(self) -> Self {
        self.with_profile(Profile::Fast)
    }

    /// Uses the timeout of a profile.
    #[must_use]
    pub fn with_profile(self, profile: Profile) -> Self {
        Self { timing: profile.timing(), ..self }
    }

    /// Selects a profile with a longer timeout. Even on a busy machine, a test then has enough time to
    /// restart a sidecar before the node's `smbd` self-fences.
    #[must_use]
    pub fn with_time_for_sidecars(self) -> Self {
        self.with_profile(Profile::Vm)
    }
}

/// A running cluster. Dropping it kills all processes and removes the files.
#[derive(Debug)]
pub struct Cluster {
    // This field is dropped first, so that no process outlives its directories.
    nodes: Vec<Node>,
    fs: Option<ClusterFs>,
    wires: Option<RelayNetwork>,
    program: PathBuf,
    protected: bool,
    voters: usize,
    remote: Option<usize>,
    fence_agent: bool,
    sync_delay: Duration,
    /// The library that delays the syncs of the sidecars.
    slow_syncs: Preload,
    /// The volumes, by share name. They are unmounted before the site's directory is removed.
    volumes: Vec<(String, Volume)>,
    _above_volumes: Option<Mounted>,
    site: Option<Arc<SambaSite>>,
    /// The certificate authority that issues the nodes' certificates. It is on node 0.
    authority: Authority,
    /// The data, run directories and logs of the sidecars.
    _dir: TempDir,
    /// Contains each node's `memory_dir`.
    memory: TempDir,
}

/// One node, running or not.
#[derive(Debug)]
struct Node {
    /// The address at which the sidecar listens.
    address: SocketAddr,
    /// The address at which the other nodes reach the sidecar. With wires, it is that of a relay.
    seen_at: SocketAddr,
    /// The address at which the sidecar serves health and metrics over HTTP.
    http: SocketAddr,
    config: PathBuf,
    /// The unix socket for operators.
    operator_socket: PathBuf,
    /// The unix socket for an SMB server without a shim.
    handle_socket: PathBuf,
    log: PathBuf,
    log_pipe: Option<LogPipe>,
    /// The machine on which the node runs, or `None` for the local machine.
    machine: Option<Arc<Machine>>,
    release: Release,
    sidecar: Option<ProcessGroup>,
    smbd: Option<Smbd>,
    ctdbd: Option<Ctdbd>,
    clusterd: Option<Clusterd>,
    /// Whether the node is paused with SIGSTOP. The harness starts no process on a paused node.
    is_paused: bool,
    is_member: bool,
    /// Whether the node's machine is powered off. Such a machine is disconnected from the network, and the
    /// process through which it accesses the cluster file system is dead.
    is_off: bool,
    /// The volume with the node's data directories. It is last, so that it outlives the processes.
    disk: Option<Volume>,
}

/// The addresses of a cluster's processes.
struct Addresses {
    /// Where the sidecars listen.
    own: Vec<SocketAddr>,
    /// The addresses at which the sidecars reach each other: the relays' addresses, or `own` without relays.
    seen: Vec<SocketAddr>,
    ctdbds: Option<CtdbAddresses>,
}

impl Addresses {
    fn new(options: &ClusterOptions, wires: Option<&mut RelayNetwork>) -> Result<Self> {
        let endpoints = || (0..options.nodes).map(|_| net::free_endpoint()).collect::<Vec<_>>();
        let own = match &options.machines[..] {
            [] => endpoints(),
            machines => machines.iter().map(|machine| machine.endpoint(SIDECAR_PORT)).collect(),
        };
        let is_clustered = options.clustering == Clustering::Ctdb && !options.clusterd;
        let Some(wires) = wires else {
            let ctdbds = is_clustered.then(|| match &options.machines[..] {
                [] => CtdbAddresses::direct(options.nodes),
                machines => CtdbAddresses::on(machines),
            });
            return Ok(Self { seen: own.clone(), own, ctdbds });
        };
        let mut seen = endpoints();
        let mut callers = Callers::Processes;
        if !options.machines.is_empty() {
            let shown_as = Machine::harness_address();
            seen.iter_mut().for_each(|relay| relay.set_ip(shown_as));
            let of_node = |(node, own): (_, &SocketAddr)| (own.ip(), Caller { node, shown_as });
            callers = Callers::Addresses(own.iter().enumerate().map(of_node).collect());
        }
        for (node, (&own, &seen)) in own.iter().zip(&seen).enumerate() {
            let made = wires.lead_to(node, seen, own, callers.clone());
            made.with_context(|| format!("cannot listen at {seen} for a sidecar"))?;
        }
        let ctdbds = is_clustered.then(|| CtdbAddresses::over(wires, options.nodes)).transpose()?;
        Ok(Self { own, seen, ctdbds })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let Some(fs) = &self.fs else { return };
        // Kill the FUSE clients first, because an `smbd` cannot be killed while it waits for a FUSE client to
        // answer.
        (0..self.len()).for_each(|node| fs.signal_client(node, Signal::SIGKILL));
    }
}

impl Cluster {
    /// Starts all nodes. Returns when there is a leader and every node may serve.
    pub async fn start(mut options: ClusterOptions) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("holdfast-cluster-")
            .tempdir()
            .map_err(prepare(&std::env::temp_dir()))?;
        let memory_dir = if Path::new(MEMORY).exists() { Path::new(MEMORY) } else { dir.path() };
        let memory = tempfile::tempdir_in(memory_dir).map_err(prepare(memory_dir))?;
        // `smbd` processes that act for an ordinary user need access to the run directory.
        set_mode(dir.path(), 0o755)?;
        let site = options.samba.clone().map(|tools| SambaSite::with_users(tools, options.users));
        let site = site.transpose()?.map(Arc::new);
        let fs = match options.fs.zip(site.as_deref()) {
            Some((fs, site)) => {
                Some(ClusterFs::start(fs, site, options.nodes).await.map_err(prepare(site.dir()))?)
            }
            None => None,
        };
        if let Some(fs) = &fs {
            options = options.on(&fs.machines);
            options.storage = options.storage.or(fs.storage_section());
            let SmbdOptions { more_shares, shares_apart, share_options, more_lines, .. } = &mut options.smbd;
            let shared = iter::once(SHARE).chain(more_shares.iter().map(String::as_str));
            let apart = shares_apart.iter().map(|name| (name.as_str(), Path::new("apart").join(name)));
            // If a share's section appears twice in `smb.conf`, Samba forgets the parametric options in the
            // first section, such as `holdfast:durability`. The last section must therefore repeat all
            // options.
            for (share, directory) in shared.map(|name| (name, SHARE.into())).chain(apart) {
                let header = format!("[{share}]\n");
                let mut section = fs.share_section(share, &directory);
                section.extend(share_options.iter().map(|(name, value)| format!("{name} = {value}\n")));
                *more_lines = match more_lines.contains(&header) {
                    true => more_lines.replace(&header, &section),
                    false => format!("{more_lines}{section}"),
                };
            }
        }
        let with_volumes = site.as_deref().filter(|_| !options.volumes.is_empty());
        let above = with_volumes.map(|site| Mounted::propagating(site.dir()).map_err(prepare(site.dir())));
        let _above_volumes = above.transpose()?;
        let volumes = options.volumes.iter().map(|(share, file_system)| {
            let at = with_volumes.expect(WITHOUT_SAMBA).dir_of(share);
            Volume::mount(*file_system, &at).map(|volume| (share.clone(), volume)).map_err(prepare(&at))
        });
        let volumes = volumes.collect::<Result<_, _>>()?;
        let mut wires = options.wires.then(|| RelayNetwork::with_delay(options.wire_delay, options.remote));
        let addresses = Addresses::new(&options, wires.as_mut())?;
        let dirs = [dir.path(), memory.path()];
        let nodes: Vec<_> = (0..options.nodes)
            .map(|index| Node::prepare(index, dirs, &addresses, site.as_deref(), &options))
            .collect::<Result<_, _>>()?;
        let authority = Authority::beside(&nodes[0].tls_dir());
        let topology = options.topology();
        let ClusterOptions { program, protected, voters, disks: Disks { sync_delay, .. }, .. } = options;
        let _dir = dir;
        let mut cluster = Self {
            nodes,
            fs,
            wires,
            program,
            protected,
            voters,
            remote: options.remote,
            fence_agent: options.fence_agent,
            sync_delay,
            slow_syncs: slow_disk::for_sidecars()?,
            volumes,
            _above_volumes,
            site,
            authority,
            _dir,
            memory,
        };
        cluster.start_ctdbds().await?;
        if let (Some(site), Some(Node { smbd: Some(smbd), ctdbd: Some(_), .. })) =
            (&cluster.site, cluster.nodes.first())
        {
            site.create_clustered_users(smbd)?;
        }
        if protected {
            cluster.form(options.nodes - options.spares, topology).await?;
        }
        cluster.start_all().await?;
        Ok(cluster)
    }

    /// The number of nodes, running or not.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The nodes that can serve files, running or not. The others only vote.
    pub fn file_servers(&self) -> Range<usize> {
        0..self.len() - self.voters
    }

    /// The file server after `node`. The first one follows the last.
    pub fn next_file_server(&self, node: usize) -> usize {
        (node + 1) % self.file_servers().len()
    }

    /// Whether the cluster has no nodes, which is never the case.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Whether the nodes have Holdfast.
    pub fn has_holdfast(&self) -> bool {
        self.protected
    }

    /// The site that the nodes serve, with its users and files. The result does not borrow the cluster, so a
    /// test can keep it while it kills and starts nodes.
    ///
    /// # Panics
    /// If the cluster has no Samba. All other methods that concern Samba panic in that case too.
    pub fn site(&self) -> Arc<SambaSite> {
        Arc::clone(self.site.as_ref().expect(WITHOUT_SAMBA))
    }

    /// The credentials of an SMB user who can log in on every node.
    pub fn credentials(&self) -> Credentials {
        self.site().credentials()
    }

    /// Where a node's `smbd` listens.
    pub fn smb_address(&self, node: usize) -> SocketAddr {
        self.smbd(node).address()
    }

    /// The UNC path of the share at a node.
    pub fn share(&self, node: usize) -> String {
        self.smbd(node).share()
    }

    /// Connects a client to the default share on a node.
    pub async fn connect(&self, client: &Client, node: usize) -> Result<(Session, Tree), SmbError> {
        self.smbd(node).connect(client).await
    }

    /// The file system of a share.
    ///
    /// # Panics
    /// If the share was not given [a file system of its own](ClusterOptions::with_volume).
    pub fn volume(&self, share: &str) -> &Volume {
        let found = self.volumes.iter().find(|(name, _)| name == share);
        &found.unwrap_or_else(|| panic!("the share {share} has no volume")).1
    }

    /// The cluster file system.
    ///
    /// # Panics
    /// If the cluster has [none](ClusterOptions::fs).
    pub fn fs(&self) -> &ClusterFs {
        self.fs.as_ref().expect("this cluster was started without a cluster file system")
    }

    fn boot(&mut self, node: usize) {
        if std::mem::take(&mut self.nodes[node].is_off) {
            self.fs().boot(node);
        }
    }

    /// Sends a signal to the process through which a node accesses the cluster file system. If the signal is
    /// SIGCONT, this also reconnects the node's machine to the network. With any other signal, it disconnects
    /// the machine.
    fn signal_machine(&self, node: usize, signal: Signal) {
        if let Some(fs) = &self.fs {
            fs.cut_off(node, signal != Signal::SIGCONT);
            fs.signal_client(node, signal);
        }
    }

    /// A node's machine, unless it runs on the local one.
    pub fn machine(&self, node: usize) -> Option<&Arc<Machine>> {
        self.nodes[node].machine.as_ref()
    }

    /// A node's `smbd`.
    pub fn smbd(&self, node: usize) -> &Smbd {
        self.nodes[node].smbd.as_ref().expect(WITHOUT_SAMBA)
    }

    /// Gives direct access to a node's `smbd`, to start or stop it without waiting for the cluster.
    pub fn smbd_mut(&mut self, node: usize) -> &mut Smbd {
        self.nodes[node].smbd.as_mut().expect(WITHOUT_SAMBA)
    }

    /// A node's `ctdbd`, if the cluster uses CTDB.
    pub fn ctdbd(&self, node: usize) -> Option<&Ctdbd> {
        self.nodes[node].ctdbd.as_ref()
    }

    /// Where a node's sidecar listens for its peers and for operators.
    pub fn address(&self, node: usize) -> SocketAddr {
        self.nodes[node].address
    }

    /// Where a node's sidecar serves health and metrics over HTTP.
    pub fn http_address(&self, node: usize) -> SocketAddr {
        self.nodes[node].http
    }

    /// The current value of one series of a node's metrics.
    ///
    /// # Panics
    /// If the node does not answer, or has no such series.
    pub async fn metric(&self, node: usize, series: &str) -> f64 {
        let address = self.http_address(node);
        let (_, metrics) = net::http(address, "GET", "/metrics", &address.to_string()).await.unwrap();
        // In the node's output, the first label of every series is `cluster`. Callers leave that label out of
        // `series`, so skip it when matching.
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        let line = metrics.lines().find_map(|line| {
            let (_cluster, rest) = line.strip_prefix(name)?.strip_prefix("{cluster=\"")?.split_once('"')?;
            rest.trim_start_matches(',').strip_prefix(labels)?.strip_prefix(' ')
        });
        line.unwrap_or_else(|| panic!("no {series} in:\n{metrics}")).parse().unwrap()
    }

    /// The certificate authority of this cluster.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// The directory with a node's certificate and its key.
    pub fn tls_dir(&self, node: usize) -> PathBuf {
        self.nodes[node].tls_dir()
    }

    /// The endpoint of the unix socket through which an SMB server reaches a node's sidecar.
    pub fn sidecar(&self, node: usize) -> String {
        format!("unix:{}", self.nodes[node].handle_socket.display())
    }

    /// Attaches a simulated SMB server to each node's sidecar. The cluster must have been started without
    /// Samba.
    pub async fn attach_servers(&self) -> Result<Vec<SmbServer>, SmbServerError> {
        let mut servers = Vec::new();
        for node in self.file_servers() {
            servers.push(SmbServer::attach(&self.sidecar(node), Instance(rand::random())).await?);
        }
        Ok(servers)
    }

    /// The directory for a node's hooks. It does not exist at first.
    pub fn hooks_dir(&self, node: usize) -> PathBuf {
        self.nodes[node].config.with_file_name("hooks")
    }

    /// A node's configuration file.
    pub fn config_file(&self, node: usize) -> &Path {
        &self.nodes[node].config
    }

    /// The log of a node's sidecar, including its earlier runs.
    pub fn sidecar_log(&self, node: usize) -> String {
        fs::read_to_string(&self.nodes[node].log).unwrap_or_default()
    }

    /// Blocks or unblocks the reader of a sidecar's log pipe.
    ///
    /// # Panics
    /// In a cluster without [pipes](ClusterOptions::log_pipes).
    pub fn block_log(&self, node: usize, is_blocked: bool) {
        let pipe = self.nodes[node].log_pipe.as_ref().expect("this cluster was started without log pipes");
        pipe.block(is_blocked).expect("the pipe is open");
    }

    /// Copies the logs of all nodes into a directory, which is created if necessary.
    pub fn keep_logs(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).map_err(prepare(dir))?;
        for (node, Node { smbd, ctdbd, .. }) in self.nodes.iter().enumerate() {
            let of_smbd = |name: &str| {
                let log = smbd.as_ref().map(|smbd| smbd.config_file().with_file_name(name));
                log.and_then(|log| fs::read_to_string(log).ok()).unwrap_or_default()
            };
            for (name, contents) in [
                ("sidecar", self.sidecar_log(node)),
                ("smbd", of_smbd("log")),
                ("smbd-output", of_smbd("output")),
                ("ctdbd", ctdbd.as_ref().map(Ctdbd::log).unwrap_or_default()),
            ] {
                let file = dir.join(format!("node{node}-{name}.log"));
                fs::write(&file, contents).map_err(prepare(&file))?;
            }
        }
        Ok(())
    }

    /// Builds a `holdfast` command that uses a node's configuration.
    pub fn holdfast(&self, node: usize, verb: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.env(RUN_AS, RUN_AS_HOLDFAST).args(verb).arg("--config").arg(&self.nodes[node].config);
        command
    }

    /// Runs `holdfast doctor` on a node, and returns its JSON output. Returns `None` if the command
    /// produces no valid JSON.
    pub fn samba_check(&self, node: usize) -> Option<serde_json::Value> {
        let shim = crate::shim().ok()?;
        let mut command = self.holdfast(node, &["doctor", "--output", "json"]);
        let checked = command.arg("--shim").arg(shim).output().ok()?;
        serde_json::from_slice(&checked.stdout).ok()
    }

    /// Starts all processes that are not running. Returns when there is a leader and every node may serve.
    pub async fn start_all(&mut self) -> Result<()> {
        (0..self.len()).for_each(|node| self.boot(node));
        self.start_ctdbds().await?;
        if self.protected {
            for node in self.members() {
                self.start_sidecar(node)?;
                self.start_clusterd(node)?;
            }
            self.leader().await?;
        }
        for node in self.members() {
            self.start_smbd(node).await?;
        }
        Ok(())
    }

    /// Starts the processes of a node that are not running. Returns when the node is up.
    pub async fn start_node(&mut self, node: usize) -> Result<()> {
        self.boot(node);
        if let Some(ctdbd) = &mut self.nodes[node].ctdbd {
            ctdbd.start()?;
        }
        if self.protected {
            self.start_sidecar(node)?;
        }
        self.ctdb_recovered().await?;
        self.start_smbd(node).await
    }

    /// Gives CTDB a public address to manage on `interface`, and restarts all nodes.
    pub async fn give_ctdb_an_address(&mut self, address: std::net::IpAddr, interface: &str) -> Result<()> {
        self.kill_all()?;
        for ctdbd in self.nodes.iter().filter_map(|node| node.ctdbd.as_ref()) {
            ctdbd.add_public_address(address, interface)?;
        }
        self.start_all().await
    }

    /// Starts every `ctdbd` that is not running. Returns when all are healthy.
    async fn start_ctdbds(&mut self) -> Result<()> {
        for Node { ctdbd, .. } in &mut self.nodes {
            ctdbd.as_mut().map_or(Ok(()), Ctdbd::start)?;
        }
        self.ctdb_recovered().await
    }

    /// Waits until every running `ctdbd` reports that no recovery is in progress, and that the healthy nodes
    /// are exactly those with a running `ctdbd`. Returns at once without CTDB.
    pub async fn ctdb_recovered(&mut self) -> Result<()> {
        let running = self.running_ctdbds();
        self.ctdbds_agree_on(&running).await
    }

    /// Like [`Self::ctdb_recovered`], but expects CTDB to exclude one node. The argument `lost` is that node,
    /// whose `ctdbd` is paused or cut off.
    pub async fn ctdb_recovered_without(&mut self, lost: usize) -> Result<()> {
        let mut others = self.running_ctdbds();
        others.retain(|&node| node != lost);
        self.ctdbds_agree_on(&others).await
    }

    fn running_ctdbds(&mut self) -> Vec<usize> {
        let is_running = |node: &mut Node| node.ctdbd.as_mut().is_some_and(Ctdbd::is_running);
        (0..self.len()).filter(|&node| is_running(&mut self.nodes[node])).collect()
    }

    async fn ctdbds_agree_on(&mut self, nodes: &[usize]) -> Result<()> {
        for &node in nodes {
            let ctdbd = self.nodes[node].ctdbd.as_mut().expect("it is running");
            ctdbd.wait_until_healthy(nodes).await?;
        }
        Ok(())
    }

    /// Starts a node's sidecar unless it is running, and does not wait until it is ready.
    ///
    /// # Panics
    /// If the cluster has no Holdfast.
    pub fn start_sidecar(&mut self, node: usize) -> Result<()> {
        assert!(self.protected, "{NOT_PROTECTED}");
        let Node { config, log, log_pipe, machine, release, sidecar, ctdbd, .. } = &mut self.nodes[node];
        if sidecar.as_mut().is_some_and(ProcessGroup::is_running) {
            return Ok(());
        }
        let (program, run_as) = release.program(&self.program);
        let mut command = match self.fence_agent {
            true => fence::with_host_name(node, machine.as_ref(), program),
            false => Machine::command(machine.as_ref(), program),
        };
        command.env(RUN_AS, run_as).args(["run", "--config"]).arg(config);
        slow_disk::delay_syncs(
            &mut command,
            &self.slow_syncs,
            self.sync_delay,
            &log.with_file_name(SYNCS_HANG),
        );
        if let Some(ctdbd) = ctdbd {
            command.envs(ctdbd.environment());
        }
        command.stdout(append_to(log)?).stderr(append_to(log)?);
        if let Some(pipe) = log_pipe {
            command.stderr(pipe.writer().map_err(prepare(log))?);
        }
        let process = ProcessGroup::spawn(command)?;
        if let Some(wires) = &self.wires {
            wires.note_process(node, process.pid());
        }
        *sidecar = Some(process);
        Ok(())
    }

    /// Starts a node's `smbd` unless it is already running, and returns when the cluster counts it as up. On
    /// a busy machine, late heartbeats can make the `smbd` self-fence before then. In that case this function
    /// restarts it, as a service manager would.
    pub async fn start_smbd(&mut self, node: usize) -> Result<()> {
        until!(self, self.start_smbd_once(node).await?, "an smbd of {} that stays", node_name(node))
    }

    /// Makes one attempt to start a node's `smbd`. Returns false if the `smbd` exits before the cluster
    /// counts it as up. If the node's `clusterd` cannot join because the node is drained, returns true
    /// without starting the `smbd`.
    async fn start_smbd_once(&mut self, node: usize) -> Result<bool> {
        let newest = if self.protected { self.incarnation(node).await } else { 0 };
        if !self.join_databases(node).await? {
            return Ok(true);
        }
        let Node { smbd: Some(smbd), clusterd, .. } = &mut self.nodes[node] else {
            return self.wait_for_sidecar(node).await.map(|()| true);
        };
        // If we start a new `smbd`, wait until the node has a new incarnation number. Checking `up` is not
        // enough, because the cluster may still count the previous `smbd` as up.
        let wanted = if smbd.is_running() { newest } else { newest + 1 };
        match smbd.start().await {
            // With `clusterd`, the start can fail because the node was expelled from the Samba cluster in the
            // meantime. Let the caller try again.
            Err(_) if clusterd.is_some() => return Ok(false),
            started => started?,
        }
        if !self.protected {
            return Ok(true);
        }
        let is_up = |status: StatusResponse| {
            status
                .nodes
                .iter()
                .any(|member| member.node_id == node_id(node) && member.up && member.incarnation >= wanted)
        };
        until!(
            self,
            match self.smbd_mut(node).is_running() {
                true => self.status(node).await.is_ok_and(is_up).then_some(true),
                false => Some(false),
            },
            "{} up",
            node_name(node)
        )
    }

    /// Waits until a node's sidecar listens, unless it has been stopped or paused. The other nodes can elect
    /// a leader while it is still reading its log.
    async fn wait_for_sidecar(&mut self, node: usize) -> Result<()> {
        if self.nodes[node].sidecar.as_ref().is_none_or(ProcessGroup::is_paused) {
            return Ok(());
        }
        until!(self, self.operator(node).await.map(drop), "the sidecar of {}", node_name(node))
    }

    /// Restarts every `smbd` that has exited by itself, as a service manager does after a self-fence. Skips
    /// nodes that are paused or have no running sidecar. Does not wait until the cluster counts the `smbd` as
    /// up.
    pub async fn restart_self_fenced(&mut self) {
        self.restart_expelled().expect("it has been started before");
        for Node { smbd, sidecar, is_paused, clusterd, .. } in &mut self.nodes {
            if let Some(smbd) = smbd
                && smbd.has_ended()
                && !*is_paused
                && clusterd.as_ref().is_none_or(Clusterd::serves)
                && sidecar.as_mut().is_some_and(ProcessGroup::is_running)
                // On a cluster file system, skip the restart if the old `smbd`'s children cannot be killed at
                // once. They may be stuck in I/O until the caller ends the storage fault.
                && (self.fs.is_none() || smbd.try_kill())
            {
                // An error means that `smbd` self-fenced again during its start. The next call retries.
                // On a node that is cut off, the start lasts until the caller ends that fault.
                let _ = tokio::time::timeout(Duration::from_secs(10), smbd.start()).await;
            }
        }
    }

    /// Restarts a node's `smbd` as an administrator does: SIGTERM, wait until it has ended, start.
    pub async fn restart_smbd(&mut self, node: usize) -> Result<()> {
        self.nodes[node].smbd.as_mut().expect(WITHOUT_SAMBA).stop().await?;
        self.start_smbd(node).await
    }

    /// The newest incarnation of a node's SMB service that any sidecar knows, or 0 if the service has never
    /// started.
    async fn incarnation(&self, node: usize) -> u64 {
        let mut newest = 0;
        let id = node_id(node);
        for asked in 0..self.len() {
            let nodes = self.status(asked).await.map(|status| status.nodes).unwrap_or_default();
            newest = nodes
                .iter()
                .filter(|node| node.node_id == id)
                .map(|node| node.incarnation)
                .fold(newest, u64::max);
        }
        newest
    }

    /// Kills all processes of a node with SIGKILL: `smbd`, `ctdbd` or `clusterd`, and the sidecar. They all
    /// get the signal at the same moment, to imitate a power failure as closely as possible. Returns when all
    /// have ended.
    pub fn kill(&mut self, node: usize) -> Result<()> {
        self.kill_together(node..=node)
    }

    /// Drops the page cache of all [volumes](ClusterOptions::volumes), to simulate a power cut on a killed
    /// node. Returns when the volumes are mounted again. Until then, no client may connect to their shares.
    ///
    /// All nodes share one page cache, so this also kills the `smbd` processes of other nodes that use a
    /// volume.
    pub fn lose_page_cache(&self) -> Result<()> {
        self.lose_page_cache_of(|_| true)
    }

    /// Like [`Self::lose_page_cache`], for the volumes of some shares.
    pub fn lose_page_cache_of(&self, is_lost: impl Fn(&str) -> bool) -> Result<()> {
        assert!(!self.volumes.is_empty(), "this cluster was started without volumes");
        let volumes: Vec<_> = self.volumes.iter().filter(|(share, _)| is_lost(share)).collect();
        for smbd in self.nodes.iter().filter_map(|node| node.smbd.as_ref()) {
            smbd.kill_children(|pid| volumes.iter().any(|(_, volume)| volume.is_used_by(pid)));
        }
        // Cut the power of all volumes in parallel, so that they are mounted again before the node is
        // declared down.
        thread::scope(|scope| {
            let cuts = volumes.iter().map(|(share, volume)| (share, scope.spawn(|| volume.cut_power())));
            cuts.collect::<Vec<_>>().into_iter().try_for_each(|(share, cut)| {
                let cut = cut.join().expect("a power cut does not panic");
                cut.with_context(|| format!("cannot cut the power of the share {share}"))
            })
        })
    }

    /// Kills all nodes at the same moment.
    pub fn kill_all(&mut self) -> Result<()> {
        self.kill_together(0..=self.len() - 1)
    }

    fn kill_together(&mut self, nodes: RangeInclusive<usize>) -> Result<()> {
        // Disconnect the machines first, because a dead machine would send no FIN or RST to the storage.
        self.fs.iter().for_each(|fs| nodes.clone().for_each(|node| fs.cut_off(node, true)));
        // Send all signals before reaping any process. Otherwise a sidecar could outlive its `smbd` and
        // report that `smbd`'s death. The cluster would then learn of the death earlier than it would after a
        // real power failure.
        self.nodes[nodes.clone()].iter().flat_map(Node::processes).for_each(ProcessGroup::send_kill);
        for node in nodes {
            self.nodes[node].is_paused = false;
            self.nodes[node].is_off = self.fs.is_some();
            self.fs.iter().for_each(|fs| fs.signal_client(node, Signal::SIGKILL));
            self.kill_sidecar(node)?;
            self.kill_smbd(node)?;
            self.kill_ctdbd(node)?;
            self.kill_clusterd(node);
        }
        Ok(())
    }

    /// Kills a node's sidecar with SIGKILL.
    pub fn kill_sidecar(&mut self, node: usize) -> Result<()> {
        self.nodes[node].sidecar.take().map_or(Ok(()), |mut sidecar| sidecar.kill())
    }

    /// Installs another release on a node, and restarts its sidecar as an administrator would: sends SIGTERM,
    /// waits until the sidecar has ended, and starts it again. Does not wait until the new sidecar is ready.
    pub async fn install(&mut self, node: usize, release: Release) -> Result<()> {
        self.nodes[node].release = release;
        self.stop_sidecar(node).await?;
        self.start_sidecar(node)
    }

    /// Like [`Self::install`], but also stops `smbd` and `clusterd`, so that they run the new release at
    /// their next start. `smbd` loses any extra environment variables that the test has set in its options.
    pub async fn upgrade(&mut self, node: usize, release: Release) -> Result<()> {
        let env = protecting(&self.nodes[node].config.with_file_name("run"), &release)?;
        if let Some(smbd) = &mut self.nodes[node].smbd {
            smbd.stop().await?;
            smbd.replace_env(env.into());
        }
        self.kill_clusterd(node);
        self.install(node, release).await
    }

    /// Stops a node's sidecar with SIGTERM, and waits until it has ended.
    pub async fn stop_sidecar(&mut self, node: usize) -> Result<()> {
        if let Some(mut sidecar) = self.nodes[node].sidecar.take() {
            sidecar.terminate(wait::LIMIT).await?;
        }
        Ok(())
    }

    /// The release of Holdfast that a node runs.
    pub fn release(&self, node: usize) -> &Release {
        &self.nodes[node].release
    }

    /// Kills a node's `smbd` with all its children with SIGKILL.
    pub fn kill_smbd(&mut self, node: usize) -> Result<()> {
        self.nodes[node].smbd.as_mut().map_or(Ok(()), Smbd::kill)
    }

    /// Kills a node's `ctdbd` with all its helpers with SIGKILL.
    pub fn kill_ctdbd(&mut self, node: usize) -> Result<()> {
        self.nodes[node].ctdbd.as_mut().map_or(Ok(()), Ctdbd::kill)
    }

    /// Cuts a node's sidecar and `ctdbd` off from all other nodes. The node keeps running, and clients and
    /// operators can still reach it. In a cluster with relays, CTDB runs without a cluster lock, so CTDB
    /// keeps working on both sides of the partition.
    ///
    /// # Panics
    /// If the cluster has neither [wires](ClusterOptions::wires) nor [a file system](ClusterOptions::fs).
    pub fn cut_off(&self, node: usize) {
        match &self.fs {
            Some(fs) => fs.cut_off(node, true),
            None => self.wires.as_ref().expect(WITHOUT_WIRES).cut_off(node, true),
        }
    }

    /// Reverts [`Cluster::cut_off`].
    ///
    /// # Panics
    /// If the cluster has neither [wires](ClusterOptions::wires) nor [a file system](ClusterOptions::fs).
    pub fn rejoin(&self, node: usize) {
        match &self.fs {
            Some(fs) => fs.cut_off(node, false),
            None => self.wires.as_ref().expect(WITHOUT_WIRES).cut_off(node, false),
        }
    }

    /// Cuts the connection between two nodes. Both still reach all other nodes.
    ///
    /// # Panics
    /// If the cluster has neither [wires](ClusterOptions::wires) nor [a file system](ClusterOptions::fs).
    pub fn cut_link(&self, one: usize, other: usize) {
        self.drop_packets(one, other, true);
        self.drop_packets(other, one, true);
    }

    /// Reverts [`Cluster::cut_link`]. Like that method, it panics if the cluster's links cannot be cut.
    pub fn mend_link(&self, one: usize, other: usize) {
        self.drop_packets(one, other, false);
        self.drop_packets(other, one, false);
    }

    /// Starts or stops dropping the packets from node `from` to node `to`. Like [`Cluster::cut_link`], it
    /// panics if the cluster's links cannot be cut.
    pub fn drop_packets(&self, from: usize, to: usize, drops: bool) {
        let machine = |node| self.machine(node).expect(WITHOUT_WIRES);
        match &self.wires {
            Some(wires) => wires.drop_packets(from, to, drops),
            None => machine(from).drop_packets_to(machine(to), drops),
        }
    }

    /// Starts or stops dropping large packets between a node and its peers, as a wrong MTU would. Heartbeats
    /// are small, and still arrive.
    ///
    /// # Panics
    /// In a cluster without [wires](ClusterOptions::wires).
    pub fn drop_large_packets(&self, node: usize, drops: bool) {
        self.wires.as_ref().expect(WITHOUT_WIRES).drop_large_packets(node, drops);
    }

    /// Makes all syncs of a node's sidecar hang, or releases them.
    ///
    /// # Panics
    /// If `hang` is true and the syncs already hang, or if `hang` is false and they do not.
    pub fn hang_syncs(&self, node: usize, hang: bool) {
        let file = self.nodes[node].log.with_file_name(SYNCS_HANG);
        let changed = if hang { fs::File::create_new(file).map(drop) } else { fs::remove_file(file) };
        changed.expect("the disk was in the other state");
    }

    /// Stops a node's sidecar (SIGSTOP).
    pub fn pause_sidecar(&self, node: usize) {
        self.nodes[node].sidecar.iter().for_each(ProcessGroup::pause);
    }

    /// Resumes a node's sidecar (SIGCONT).
    pub fn resume_sidecar(&self, node: usize) {
        self.nodes[node].sidecar.iter().for_each(ProcessGroup::resume);
    }

    /// Stops all processes of a node (SIGSTOP), as when a virtual machine is moved.
    pub fn pause(&mut self, node: usize) {
        self.nodes[node].is_paused = true;
        self.nodes[node].processes().for_each(ProcessGroup::pause);
        self.signal_machine(node, Signal::SIGSTOP);
    }

    /// Resumes all processes of a node (SIGCONT).
    pub fn resume(&mut self, node: usize) {
        self.nodes[node].is_paused = false;
        self.signal_machine(node, Signal::SIGCONT);
        self.nodes[node].processes().for_each(ProcessGroup::resume);
    }

    /// The process ids of a node's sidecar and its children, including zombies. The id of the sidecar comes
    /// first.
    pub fn sidecar_processes(&self, node: usize) -> Vec<i32> {
        let Some(sidecar) = &self.nodes[node].sidecar else { return Vec::new() };
        let others = sidecar.members().into_iter().filter(|&pid| pid != sidecar.pid());
        iter::once(sidecar.pid()).chain(others).collect()
    }

    /// Whether a node's sidecar is running.
    pub fn sidecar_is_running(&mut self, node: usize) -> bool {
        self.nodes[node].sidecar.as_mut().is_some_and(ProcessGroup::is_running)
    }

    /// The cluster's status as a node's sidecar knows it.
    pub async fn status(&self, node: usize) -> Result<StatusResponse> {
        let answer = self.operator(node).await?.status(StatusRequest::default()).await;
        answer.map(tonic::Response::into_inner).with_context(|| no_answer(node))
    }

    /// An operator's connection to a node's sidecar. Every request on it has a time limit. Fails at once if
    /// the sidecar is paused.
    pub async fn operator(&self, node: usize) -> Result<OpsClient<Channel>> {
        if self.nodes[node].sidecar.as_ref().is_some_and(ProcessGroup::is_paused) {
            bail!("{}: it is paused", no_answer(node));
        }
        let connect = async {
            let socket = self.nodes[node].operator_socket.display();
            let endpoint = Endpoint::from_shared(format!("unix:{socket}"))?;
            endpoint.connect_timeout(STATUS_TIMEOUT).timeout(STATUS_TIMEOUT).connect().await
        };
        let channel = connect.await.with_context(|| no_answer(node))?;
        Ok(OpsClient::new(channel))
    }

    /// Forces the drain of a node. Does not wait until its clients have left.
    pub async fn drain(&self, node: usize) -> Result<()> {
        let request = DrainNodeRequest { node_id: node_id(node), force: true, ..Default::default() };
        let answer = self.operator(node).await?.drain_node(request).await;
        answer.map(drop).with_context(|| no_answer(node))
    }

    /// Lets a drained node have clients again.
    pub async fn undrain(&self, node: usize) -> Result<()> {
        let answer = self
            .operator(node)
            .await?
            .undrain_node(UndrainNodeRequest { node_id: node_id(node), after_stop: false })
            .await;
        answer.map(drop).with_context(|| no_answer(node))
    }

    /// Waits until the newest failover that `node` reports satisfies `wanted`, and returns that failover.
    pub async fn wait_for_failover(
        &mut self,
        node: usize,
        wanted: impl Fn(&Failover) -> bool,
    ) -> Result<Failover> {
        let newest = until!(
            self,
            wait::is(self.newest_failover(node).await?, |failover| failover.as_ref().is_some_and(&wanted)),
            "the expected failover"
        );
        Ok(newest?.expect("it is wanted"))
    }

    async fn newest_failover(&self, node: usize) -> Result<Option<Failover>> {
        let answer = self.operator(node).await?.failovers(FailoversRequest::default()).await;
        let answer = answer.with_context(|| no_answer(node))?;
        Ok(answer.into_inner().failovers.into_iter().next())
    }

    /// Waits until a node knows no open whose file is being changed.
    pub async fn wait_until_at_rest(&mut self, node: usize) -> Result<()> {
        let is_changing = |open: &Open| open.description.file_state.is_some_and(|known| known.is_changing);
        self.catch_up(node).await?;
        until!(self, !self.opens(node).await?.iter().any(is_changing), "the reports of all changes")
    }

    /// All opens, as a node's sidecar knows them.
    pub async fn opens(&self, node: usize) -> Result<Vec<Open>> {
        Ok(self.predicted_opens(node).await?.into_iter().map(|(open, _)| open).collect())
    }

    /// Like [`Self::opens`], with what would become of each if its node died now.
    pub async fn predicted_opens(&self, node: usize) -> Result<Vec<(Open, proto::pb::ops::v1::Prediction)>> {
        let listing = async {
            let mut messages =
                self.operator(node).await?.handles(HandlesRequest::default()).await?.into_inner();
            let mut opens = Vec::new();
            while let Some(message) = messages.message().await? {
                for (at, open) in message.opens.into_iter().enumerate() {
                    opens.push((open.try_into()?, message.predictions.get(at).copied().unwrap_or_default()));
                }
            }
            anyhow::Ok(opens)
        };
        listing.await.with_context(|| no_answer(node))
    }

    /// Waits until a majority of the members agree on a leader, and returns that leader.
    pub async fn leader(&mut self) -> Result<usize> {
        until!(self, self.agreed_leader().await, "a leader")
    }

    async fn agreed_leader(&self) -> Option<usize> {
        let mut votes = vec![0; self.len()];
        for node in 0..self.len() {
            let leader = self.status(node).await.ok().and_then(|status| status.leader);
            if let Some(votes) = leader.and_then(|id| votes.get_mut(node_index(id)?)) {
                *votes += 1;
            }
        }
        votes.iter().position(|&votes| 2 * votes > self.members().len())
    }

    /// Returns a file server that leads. If a voter leads, the leadership is moved first.
    pub async fn leading_file_server(&mut self) -> Result<usize> {
        match self.leader().await? {
            leader if self.file_servers().contains(&leader) => Ok(leader),
            _ => self.lead(0).await.map(|()| 0),
        }
    }

    /// Makes a node the leader.
    pub async fn lead(&mut self, node: usize) -> Result<()> {
        // The request is retried: on a busy machine, the leader may refuse it, or another node may win the
        // election.
        let request = TransferLeadershipRequest { node_id: Some(node_id(node)) };
        until!(
            self,
            match self.leader().await? {
                leader if leader == node => Ok(()),
                leader =>
                    Err(format!("{:?}", self.operator(leader).await?.transfer_leadership(request).await)),
            },
            "{} as the leader",
            node_name(node)
        )
    }

    /// Waits until `wanted` holds for the status of a node, and returns that status.
    pub async fn wait_until(
        &mut self,
        what: &str,
        node: usize,
        wanted: impl Fn(&StatusResponse) -> bool,
    ) -> Result<StatusResponse> {
        until!(self, self.status(node).await.outcome().and_then(|status| wait::is(status, &wanted)), "{what}")
    }

    /// Waits until `node` has applied every request that the cluster answered before this call. All nodes
    /// must be running.
    pub async fn catch_up(&self, node: usize) -> Result<()> {
        let mut newest = None;
        for asked in self.members() {
            newest = self.status(asked).await?.applied_index.max(newest);
        }
        wait::try_until!(self.status(node).await?.applied_index >= newest, "{} to catch up", node_name(node))
            .map_err(|wait| self.timed_out(wait))
    }

    /// Waits until a node says that the cluster is protected.
    pub async fn wait_for_protection(&mut self, node: usize) -> Result<StatusResponse> {
        // A sidecar without an SMB service never sets `is_protected`. In a cluster without Samba, we
        // therefore wait until the cluster can tolerate a node failure.
        let has_samba = self.site.is_some();
        let is_green =
            |status: &StatusResponse| status.is_protected || (!has_samba && status.failure_tolerance > 0);
        self.wait_until("every handle protected", node, is_green).await
    }

    /// Waits until a warning in the status of a node contains a text, and returns that status.
    pub async fn wait_for_warning(&mut self, node: usize, text: &str) -> Result<StatusResponse> {
        self.wait_until(text, node, |status| status.warnings.iter().any(|warning| warning.contains(text)))
            .await
    }

    /// Waits until every node reports the given cluster version.
    pub async fn wait_for_version(&mut self, version: ClusterVersion) -> Result<()> {
        for node in 0..self.len() {
            let what = format!("cluster version {version} at {}", node_name(node));
            self.wait_until(&what, node, |status| status.cluster_version == version.0).await?;
        }
        Ok(())
    }

    /// Waits until the log of a node's sidecar contains a text.
    pub async fn wait_for_log(&mut self, node: usize, text: &str) -> Result<()> {
        until!(self, self.sidecar_log(node).contains(text), "{text:?} in the log of {}", node_name(node))
    }

    /// Restarts each `clusterd` that has been expelled from the Samba cluster, as a service manager would.
    /// Returns an error if a sidecar has exited.
    fn supervise(&mut self) -> Result<()> {
        self.restart_expelled()?;
        for (node, Node { sidecar, log, .. }) in self.nodes.iter_mut().enumerate() {
            if let Some(status) = sidecar.as_mut().and_then(ProcessGroup::try_exit_status) {
                let log = last_lines(&[log]);
                bail!("the sidecar of {} ended with {status}; the end of its log:\n{log}", node_name(node));
            }
        }
        Ok(())
    }

    fn timed_out(&self, wait: wait::TimedOut) -> anyhow::Error {
        let logs: Vec<_> = self.nodes.iter().map(|node| last_lines(&[&node.log])).collect();
        anyhow!("{wait}; the ends of the sidecars' logs:\n{}", logs.join("\n--\n"))
    }
}

impl Node {
    fn tls_dir(&self) -> PathBuf {
        self.config.with_file_name("tls")
    }

    /// The node's sidecar, `clusterd`, `smbd` and `ctdbd`, if they have been started.
    fn processes(&self) -> impl Iterator<Item = &ProcessGroup> {
        let smbd = self.smbd.as_ref().and_then(|smbd| smbd.process.as_ref());
        let ctdbd = self.ctdbd.as_ref().and_then(|ctdbd| ctdbd.process.as_ref());
        [self.sidecar.as_ref(), self.clusterd_process(), smbd, ctdbd].into_iter().flatten()
    }

    /// Creates a node's configuration files and its directories, both on disk and in memory.
    fn prepare(
        index: usize,
        [dir, memory]: [&Path; 2],
        addresses: &Addresses,
        site: Option<&SambaSite>,
        options: &ClusterOptions,
    ) -> Result<Self> {
        let is_voter = index >= options.nodes - options.voters;
        let site = site.filter(|_| !is_voter);
        let name = format!("node{index}");
        let dir = dir.join(&name);
        let run_dir = dir.join("run");
        fs::create_dir_all(&run_dir).map_err(prepare(&run_dir))?;
        set_mode(&dir, 0o755)?;
        set_mode(&run_dir, 0o755)?;
        let ctdbd = site.zip(addresses.ctdbds.as_ref()).map(|(site, addresses)| {
            // Run CTDB without a cluster lock if the nodes are connected through relays. Cutting a relay does
            // not affect the lock file, so an isolated leader would keep the lock, and the other nodes could
            // not recover.
            let lock = (!options.wires).then(|| site.dir().join("ctdb-lock"));
            let base = dir.join("ctdb");
            let tunables = &options.ctdb_tunables;
            Ctdbd::prepare(site.tools(), &base, index, addresses, lock.as_deref(), tunables)
        });
        let ctdbd = ctdbd.transpose()?;
        let mut smbd_options = options.smbd.clone();
        let machine = options.machines.get(index).cloned();
        let clusterd =
            (options.clusterd && !is_voter).then(|| Clusterd::prepare(&dir, &run_dir)).transpose()?;
        smbd_options.ctdbd_socket = ctdbd.as_ref().map(Ctdbd::socket);
        smbd_options.machine.clone_from(&machine);
        smbd_options.shares_apart.extend(options.unprotected_shares.iter().cloned());
        if options.protected {
            smbd_options.env.extend(protecting(&run_dir, &options.release)?);
        }
        let smbd = site.map(|site| site.smbd(&name, smbd_options)).transpose()?;

        // 0.4.0 refuses the settings that it does not know.
        let is_old = matches!(options.release, Release::Build(_));
        let mut config = String::from("[cluster]\nname = \"test\"\n");
        config += &format!("public_addresses = [{}]\n[cluster.timing]\n", options.public_addresses);
        config += &toml::to_string(&options.timing).expect("they are numbers");
        config += "[cluster.limits]\n";
        for (name, value) in &options.limits {
            config += &format!("{name} = {value}\n");
        }
        let operator_socket = dir.join("operator.sock");
        let handle_socket = dir.join("handles.sock");
        let http = machine.as_ref().map_or_else(net::free_endpoint, |machine| machine.endpoint(HTTP_PORT));
        config += &format!(
            "[node]\nlisten = \"{}\"\nhttp = \"{http}\"\ndata_dir = \"{}\"\noperator_socket = \"{}\"\n\
             handle_socket = \"{}\"\nhooks_dir = \"{}\"\nlog = \"{}\"\n",
            addresses.own[index],
            dir.join("data").display(),
            operator_socket.display(),
            handle_socket.display(),
            dir.join("hooks").display(),
            options.log,
        );
        config += &format!("memory_dir = \"{}\"\n", memory.join(&name).display());
        config += &format!("tls = {:?}\n", dir.join("tls"));
        if let (Some(smbd), Some(site)) = (&smbd, site) {
            config += &format!(
                "[samba]\nrun_dir = \"{}\"\nsmb_conf = \"{}\"\nsmbd = \"{}\"\ntestparm = \"{}\"\n\
                 unprotected_shares = {:?}\n",
                run_dir.display(),
                smbd.config_file().display(),
                site.tools().smbd().display(),
                site.tools().testparm().display(),
                // Rust's debug format of this list is also valid TOML.
                options.unprotected_shares,
            );
            if machine.is_some() && !is_old {
                config += &format!("failover_addresses = {:?}\n", options.failover_addresses);
            }
        }
        config.extend(clusterd.as_ref().map(Clusterd::section));
        let storage = match &smbd {
            Some(smbd) if options.fence_agent => {
                Some(fence::configure(dir.with_file_name("fence"), index, smbd)?)
            }
            Some(_) => options.storage.clone(),
            None => None,
        };
        if let Some(lines) = storage {
            let lines = if is_old { lines.replace("dedicated = true", "") } else { lines };
            config += &format!("[storage]\n{lines}\n");
        }
        let config_file = dir.join("holdfast.toml");
        fs::write(&config_file, config).map_err(prepare(&config_file))?;
        let log = dir.join("log");
        let pipe = || LogPipe::to(append_to(&log)?).map_err(prepare(&log));
        Ok(Self {
            address: addresses.own[index],
            seen_at: addresses.seen[index],
            http,
            config: config_file,
            operator_socket,
            handle_socket,
            log_pipe: options.log_pipes.then(pipe).transpose()?,
            log,
            machine,
            release: options.release.clone(),
            sidecar: None,
            smbd,
            ctdbd,
            clusterd,
            is_paused: false,
            is_off: false,
            disk: options
                .disks
                .lose_power
                .then(|| power::mount_disk(&dir))
                .transpose()
                .map_err(prepare(&dir))?,
            is_member: !options.protected,
        })
    }
}

/// Returns the environment variables that make `smbd` preload the shim and find its sidecar.
fn protecting(run_dir: &Path, release: &Release) -> Result<[(String, String); 2]> {
    let shim = crate::shim().context("cannot find the library that smbd is to preload")?;
    let beside = release.program(&shim).0.with_file_name("libholdfast_tdb.so");
    let shim = if beside.exists() { beside } else { shim };
    // `tests/sanitizer` sets this variable to preload an instrumented shim and the sanitizer's runtime
    // instead.
    let shim = std::env::var_os("HOLDFAST_TEST_PRELOAD").map_or(shim, PathBuf::from);
    let variable = |name: &str, path: &Path| (name.to_owned(), path.display().to_string());
    Ok([variable("LD_PRELOAD", &shim), variable("HOLDFAST_RUN_DIR", run_dir)])
}

/// Converts the harness's node index, which starts at 0, to the cluster's node id, which starts at 1.
pub fn node_id(node: usize) -> u64 {
    node as u64 + 1
}

/// Converts the cluster's node id, which starts at 1, to the harness's node index, which starts at 0.
pub(crate) fn node_index(id: u64) -> Option<usize> {
    usize::try_from(id.checked_sub(1)?).ok()
}

/// Names a node in an error by its id, as the demo and `holdfast` do. The name includes the word "id",
/// because `chaos` and the names of log files use the node's index.
fn node_name(node: usize) -> String {
    format!("the node with id {}", node_id(node))
}

/// The error context for a request that a sidecar has not answered.
fn no_answer(node: usize) -> String {
    format!("the sidecar of {} does not answer an operator", node_name(node))
}
