//! Kills nodes that are serving busy clients, or that have a very large number of clients or opens. Checks
//! that no promise to a client is broken.

#![expect(clippy::print_stdout, reason = "the result is to be read on a terminal")]

use std::{error::Error, fs, path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use serde_json::{Value, json};

use super::ClusterArguments;
use crate::{
    busy,
    chaos::{self, Fault, Options},
    linux::{
        self, Kernel,
        programs::{self, Program},
    },
    many_clients,
    many_opens::{ManyOpens, Step},
};
use harness::{
    cluster::{ClusterOptions, Release, Site},
    machines::{self, Machine},
    samba::DurabilityMode,
};

/// Kills nodes whose clients hold durable opens, and checks every promise to these clients. The exit code is
/// 0 only if all were kept.
///
/// By default, some client machines have an ordinary workload, while nodes and processes fail in many ways,
/// at random.
#[derive(Debug, Parser)]
#[command(name = "chaos", mut_arg("storage", |argument| argument.conflicts_with_all(LOCAL_STORAGE_ONLY)))]
struct Arguments {
    /// Instead of injecting random faults, connect this many clients to one node, each with its own
    /// connection and smbd process. The node is killed, and all clients reconnect to the next node at the
    /// same time. The test first runs against a plain smbd, where the clients only lose their connections. It
    /// then runs once with each value of --durability.
    #[arg(long, value_name = "N", conflicts_with_all = RANDOM_ONLY)]
    clients: Option<usize>,
    /// Instead of injecting random faults, let this many Windows and macOS clients copy, save and lock while
    /// their nodes die. Each sync takes 8 ms longer. An error that a program would see is a failure.
    #[arg(long, value_name = "N", conflicts_with_all = RANDOM_ONLY, conflicts_with_all = ["clients", "opens_by_grpc", "programs", "opens", "durability"])]
    busy: Option<usize>,
    /// Instead of injecting random faults, create this many opens over gRPC, without Samba. The test lists
    /// the opens, and restarts a sidecar so that it has to load them. It also kills their node, and then
    /// reclaims half of them.
    #[arg(long, value_name = "N", conflicts_with_all = RANDOM_ONLY, conflicts_with_all = SAMBA_ONLY)]
    opens_by_grpc: Option<usize>,
    /// Instead of the built-in test clients, run real programs on the Linux SMB client, while nodes are
    /// killed, lose power and are drained. If no programs are listed, all except shared-sqlite run. The share
    /// uses the first value of --durability. For a control run without Holdfast, add --site ctdb
    /// --unprotected. Needs root, and `.ci/install release-check`.
    #[arg(long, value_name = "PROGRAM", num_args = 0..=1, value_delimiter = ',', conflicts_with_all = OWN_CLIENTS_ONLY)]
    programs: Option<Vec<Program>>,
    /// The client's kernel for --programs.
    #[arg(long, value_enum, default_value_t, requires = "programs")]
    kernel: Kernel,
    /// The mount options for --programs.
    #[arg(long, value_name = "OPTIONS", default_value = linux::MOUNT_OPTIONS, requires = "programs")]
    mount_options: String,
    /// Make the share of --programs continuously available. Needs Samba 4.25, and --site cluster or ctdb.
    #[arg(long, requires = "programs")]
    continuously_available: bool,
    /// Number of faults, one after the other [default: 50; with --clients 2; with --busy 5; with --programs
    /// 20].
    #[arg(long, value_name = "N")]
    rounds: Option<usize>,
    /// Use only these faults.
    #[arg(long, value_name = "FAULT", value_delimiter = ',')]
    only: Vec<Fault>,
    /// Use only faults in which an operator drains a node. Some nodes also die meanwhile.
    #[arg(long, conflicts_with_all = ["only", "unprotected"])]
    drain: bool,
    /// Inject only faults that heartbeats do not reveal. If `holdfast status` still says during such a fault
    /// that the cluster can survive a node failure, kill another node to test that claim. Needs root.
    #[arg(long, conflicts_with_all = ["only", "drain", "unprotected"])]
    gray: bool,
    /// Add or retire a node before each death. Over ten rounds, five nodes are added and five are retired.
    /// The cluster grows from three nodes to five, and ends with three. Needs --site cluster or separate.
    #[arg(long, conflicts_with_all = ["only", "drain", "gray", "unprotected", "upgrade", "upgrade_from"])]
    resize: bool,
    /// Upgrade the nodes one after the other, between the other faults. The nodes start with the given
    /// `holdfast` executable and the preloaded library from the same directory. They are upgraded to the
    /// build under test.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "unprotected")]
    upgrade_from: Option<PathBuf>,
    /// Like --upgrade-from, but upgrade the build under test to a variant that also supports the next cluster
    /// version.
    #[arg(long, conflicts_with_all = ["upgrade_from", "unprotected"])]
    upgrade: bool,
    /// Client machines with an ordinary workload.
    #[arg(long, value_name = "N", default_value_t = 20)]
    users: usize,
    /// Total number of opens that the clients hold when a node dies [default: 5000; with --clients, 4 per
    /// client].
    #[arg(long, value_name = "N")]
    opens: Option<usize>,
    /// Shares, each with its own directory and clients.
    #[arg(long, value_name = "N", default_value_t = 2)]
    shares: usize,
    /// The values of holdfast:durability, which are assigned to the shares in rotation.
    #[arg(long, value_name = "MODE", value_delimiter = ',', default_value = "strict,relaxed")]
    durability: Vec<DurabilityMode>,
    /// Delay every sync of the sidecars by this many milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    sync_delay: u64,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Run without Holdfast. This is a control run, which is expected to fail.
    #[arg(long)]
    unprotected: bool,
    /// The seed of the schedule; by default a random one.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Directory in which the logs and the history of each affected open are saved if a promise is broken or
    /// a round ends in an error; by default a new directory for each run.
    #[arg(long, value_name = "FOLDER")]
    evidence: Option<PathBuf>,
    /// The log filter of the sidecars.
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Arguments that apply only to random faults.
const RANDOM_ONLY: [&str; 10] =
    ["only", "drain", "gray", "resize", "upgrade_from", "upgrade", "users", "shares", "unprotected", "seed"];

/// The arguments that cannot be combined with `--programs`.
const OWN_CLIENTS_ONLY: [&str; 13] = [
    "clients",
    "opens_by_grpc",
    "only",
    "drain",
    "gray",
    "resize",
    "upgrade_from",
    "upgrade",
    "users",
    "opens",
    "shares",
    "seed",
    "storage",
];

/// Arguments that do not work on a cluster file system.
const LOCAL_STORAGE_ONLY: [&str; 4] = ["gray", "resize", "opens_by_grpc", "upgrade_from"];

/// Arguments that need Samba.
const SAMBA_ONLY: [&str; 8] =
    ["clients", "rounds", "opens", "samba", "site", "durability", "evidence", "log_level"];

/// Default number of files that each client holds with --clients.
const OPENS_EACH: usize = 4;

/// With --clients, the length of the phase before the node is killed. During this phase, the clients
/// repeatedly connect to the share.
const ENTERING: Duration = Duration::from_secs(5);

/// With --opens-by-grpc, the number of operators that list all opens at the same time.
const OPERATORS: usize = 10;

impl Arguments {
    /// The directory for logs and histories if a promise is broken or a round ends in an error.
    fn evidence(&self, name: &str) -> PathBuf {
        let evidence = self.evidence.clone();
        evidence.unwrap_or_else(|| std::env::temp_dir().join(format!("holdfast-chaos-{name}")))
    }

    fn cluster(&self) -> Result<ClusterOptions, Box<dyn Error>> {
        let mut cluster = match self.opens_by_grpc {
            Some(_) => {
                ClusterOptions::without_samba(std::env::current_exe()?).with_profile(self.cluster.profile)
            }
            None => self.cluster.options(self.cluster.tools()?)?,
        };
        if self.unprotected {
            cluster = cluster.unprotected();
        }
        if self.resize {
            if ![Site::Cluster, Site::Separate].contains(&self.cluster.site) {
                return Err("--resize needs --site cluster or --site separate".into());
            }
            cluster.nodes = 8;
            cluster.spares = 5;
        }
        if let Some(program) = &self.upgrade_from {
            cluster.release = Release::Build(std::path::absolute(program)?);
        }
        cluster.disks.sync_delay = Duration::from_millis(self.sync_delay);
        cluster.log.clone_from(&self.log);
        Ok(cluster)
    }
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    super::main(super::Network::IfPossible, run_chaos)
}

async fn run_chaos(arguments: Arguments) -> Result<ExitCode, Box<dyn Error>> {
    println!("{}", arguments.cluster.heading());
    let (all_kept, mut document) = match (arguments.clients, arguments.opens_by_grpc) {
        (Some(clients), _) => reconnecting_clients(&arguments, clients).await?,
        (None, Some(opens)) => many_opens(&arguments, opens).await?,
        (None, None) if let Some(clients) = arguments.busy => busy_clients(&arguments, clients).await?,
        (None, None) if arguments.programs.is_some() => real_programs(&arguments).await?,
        (None, None) => random_faults(&arguments).await?,
    };
    document["site"] = json!(arguments.cluster.site.to_string());
    document["timing"] = json!(arguments.cluster.profile.timing());
    if let Some(path) = &arguments.json {
        fs::write(path, format!("{document:#}\n"))?;
    }
    Ok(if all_kept { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn reconnecting_clients(
    arguments: &Arguments,
    clients: usize,
) -> Result<(bool, Value), Box<dyn Error>> {
    let storm = async |name: &str, cluster| {
        let report = many_clients::run(many_clients::Options {
            clients,
            opens_each: arguments.opens.map_or(OPENS_EACH, |opens| opens / clients.max(1)),
            entering: ENTERING,
            deaths: arguments.rounds.unwrap_or(2),
            cluster,
            evidence: arguments.evidence(&format!("clients-{clients}-{}", std::process::id())).join(name),
        });
        report.await.inspect(|report| println!("{name}: {report}"))
    };
    let plain = storm("plain", arguments.cluster()?.unprotected()).await?;
    let fastest = plain.back_ms().min_by(|one, other| one[0].total_cmp(&other[0]));
    let fastest = fastest.ok_or("no client has returned to the plain smbd")?;
    let mut all_kept = plain.all_kept();
    let mut document = json!({ "plain": plain.json() });
    for mode in &arguments.durability {
        let name = mode.to_string();
        let report =
            storm(&name, arguments.cluster()?.with_share_option("holdfast:durability", &name)).await?;
        let [p50, max] = [0, 1].map(|at| Vec::from_iter(report.back_ms().map(|ms| ms[at] / fastest[at])));
        println!("{name}: from the declaration ÷ the fastest plain round: p50 {p50:.2?}, max {max:.2?}\n");
        all_kept &= report.all_kept();
        document[&name] = report.json();
        document[&name]["p50_to_plain"] = json!(p50);
        document[&name]["max_to_plain"] = json!(max);
    }
    Ok((all_kept, document))
}

async fn busy_clients(arguments: &Arguments, clients: usize) -> Result<(bool, Value), Box<dyn Error>> {
    let evidence = arguments.evidence(&format!("busy-{}", std::process::id()));
    let report =
        busy::random::run(arguments.cluster()?, clients, arguments.rounds.unwrap_or(5), &evidence).await?;
    println!("{report}");
    Ok((report.all_kept(), report.json()))
}

async fn many_opens(arguments: &Arguments, opens: usize) -> Result<(bool, Value), Box<dyn Error>> {
    let (mut many, made) = ManyOpens::make(arguments.cluster()?, opens).await?;
    println!("{opens} opens.\n{made}");
    let mut steps = vec![made];
    for step in 0..3 {
        let step = match step {
            0 => many.list(OPERATORS).await?,
            1 => many.restart_sidecar().await?,
            _ => many.lose_node().await?,
        };
        println!("{step}");
        steps.push(step);
    }
    let document = json!({ "opens": opens, "steps": steps.iter().map(Step::json).collect::<Vec<_>>() });
    Ok((steps.iter().all(Step::all_kept), document))
}

async fn real_programs(arguments: &Arguments) -> Result<(bool, Value), Box<dyn Error>> {
    let mode = arguments.durability[0].to_string();
    let mut cluster = arguments.cluster()?.with_share_option("holdfast:durability", &mode);
    if arguments.continuously_available {
        cluster.smbd = cluster.smbd.continuously_available();
    }
    let faults = [linux::Fault::Death, linux::Fault::PowerCut, linux::Fault::Drain].into_iter().cycle();
    let report = programs::run(programs::Options {
        cluster,
        kernel: arguments.kernel,
        mount_options: arguments.mount_options.clone(),
        programs: arguments
            .programs
            .clone()
            .filter(|named| !named.is_empty())
            .unwrap_or(Program::USUAL.into()),
        faults: faults.take(arguments.rounds.unwrap_or(20)).collect(),
        evidence: arguments.evidence(&format!("programs-{}", std::process::id())),
    })
    .await?;
    println!("{report}");
    Ok((report.all_kept(), report.json()))
}

async fn random_faults(arguments: &Arguments) -> Result<(bool, Value), Box<dyn Error>> {
    let seed = arguments.seed.unwrap_or_else(|| rand::random_range(0..1_000_000));
    let mut cluster = arguments.cluster()?;
    if cluster.clusterd && machines::has_entered_network() {
        if cluster.fs.is_none() {
            cluster.machines = Machine::with_common_mounts(cluster.nodes.try_into()?);
        }
        cluster = cluster.with_public_address();
    }
    println!("Seed {seed}.");
    let report = chaos::run(Options {
        seed,
        rounds: arguments.rounds.unwrap_or(50),
        only: match (arguments.drain, arguments.gray) {
            (true, _) => Fault::DRAINS.to_vec(),
            (_, true) => Fault::GRAY.to_vec(),
            _ if arguments.resize => vec![Fault::Node, Fault::Leader, Fault::PowerCut],
            _ if arguments.only.is_empty() => {
                let faults = arguments.cluster.storage.map_or_else(Fault::usual, Fault::all_on);
                faults
                    .into_iter()
                    .chain((arguments.cluster.site == Site::Cluster).then_some(Fault::OneWay))
                    .collect()
            }
            _ => arguments.only.clone(),
        },
        upgrade_to: match arguments.upgrade {
            true => Some(Release::Next),
            false => arguments.upgrade_from.as_ref().map(|_| Release::Current),
        },
        clients: arguments.users,
        opens: arguments.opens.unwrap_or(5000),
        shares: arguments.shares,
        durability: arguments.durability.clone(),
        cluster,
        evidence: arguments.evidence(&format!("seed-{seed}-{}", std::process::id())),
    })
    .await?;
    println!("{report}");
    let proves_nothing = arguments.gray && report.verdicts_tested() == 0;
    if proves_nothing {
        println!("This run fails because it has tested no green verdict. Give more --rounds.");
    }
    Ok((report.all_kept() && !proves_nothing, report.json()))
}
