//! Measures the overhead of Holdfast and the duration of a failover, and compares both with the alternatives.
//! All measurements are made on one machine in one run.
//!
//! - *Latency*: the same CREATE and CLOSE on a server without Holdfast and one with it. The two take turns,
//!   so that other load on the machine affects both.
//! - *Throughput*: how many files are opened and closed each second. There are many connections, each with
//!   one request in flight. The same two servers take turns.
//! - *Shared file*: READ and LOCK on a file that clients of three nodes have locks on. This runs only with
//!   `--site cluster` or `--site ctdb`.
//! - *Everyday*: each [`Workload`] runs with each value of `holdfast:durability`, and on plain `smbd` with
//!   and without `sync always`. This is repeated on fast and slow disks, and both with all nodes up and with
//!   one node down. `--programs` adds SQLite and git as workloads.
//! - *Reclaims*: how long clients take to reclaim many handles after their node has died. The baseline is
//!   the same reclaims on plain `smbd` after a lost connection.
//! - *Drains*: how long the drain of a follower and of the leader keeps a client from its locked handles.
//! - *Idle* and *soak*: how many bytes an idle cluster writes and sends, and how much memory a sidecar uses
//!   after hours of work.
//! - *Failover*: the client connects to the leader, which is then killed with SIGKILL. This is repeated many
//!   times. We measure the time from the signal until the client has reclaimed and checked all its files on
//!   another node.
//! - *Deaths*: the failover time after several kinds of fault, such as killing or stopping a node that is not
//!   the leader. This part also measures how long CTDB's own recovery takes.
//!
//! `--site` runs these measurements for each given [`Comparison`], and reports the comparisons that
//! this machine cannot run. `--peers` instead compares Holdfast's commits with etcd's, which needs no Samba.

#![expect(clippy::print_stdout, reason = "to be read on a terminal is what a benchmark is for")]

use std::{
    error::Error,
    fs,
    num::{NonZeroU32, NonZeroUsize},
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::{Parser, ValueEnum};
use cluster::config::Profile;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::{
    benchmark::{
        Commits, Comparison, Cost, Drains, EverydayBenchmark, FailoverBenchmark, Fault, IdleDay, Pair, Peers,
        SHARED_FILE_WORK, TenFiles, WORKERS, Workload,
    },
    linux::{Guest, Kernel, programs::Program},
    quantiles::{quantiles, quantiles_json},
};
use demo::FailoverDemo;
use harness::{
    cluster::{Cluster, ClusterOptions, Disks},
    cluster_fs::FsKind,
    samba::SambaTools,
    smb_client::{CreateRequest, LockElement, SmbError, Tree},
};

/// Measures how much longer it takes to open a file with Holdfast, and how soon a client has its files back
/// after its node has died.
#[derive(Debug, Parser)]
#[command(name = "bench")]
struct Arguments {
    /// Number of opens of each kind to time on each server; 0 skips this part.
    #[arg(long, value_name = "N", default_value_t = 2000)]
    creates: usize,
    /// How many times to kill the leader's node while it serves a client; 0 skips this part.
    #[arg(long, value_name = "N", default_value_t = 50)]
    kills: usize,
    /// Duration of the throughput measurement for each kind of open on each server, in seconds; 0 skips this
    /// part.
    #[arg(long, value_name = "N", default_value_t = 10)]
    seconds: u64,
    /// Number of connections for the throughput measurement.
    #[arg(long, value_name = "N", default_value_t = 16)]
    connections: usize,
    /// Number of nodes for the latency and throughput measurements.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=8))]
    nodes: u8,
    /// How often to inject each fault into each cluster; 0 skips this part.
    #[arg(long, value_name = "N", default_value_t = 10)]
    deaths: usize,
    /// Number of small files in everyday work; 0 skips this part. The other workloads scale with this number.
    #[arg(long, value_name = "N", default_value_t = 200)]
    files: u32,
    /// Number of additional durable opens that the cluster holds in the background during everyday work.
    #[arg(long, value_name = "N", default_value_t = 0)]
    beside: u32,
    /// The kinds of everyday work.
    #[arg(long, value_name = "WORK", value_enum, value_delimiter = ',', default_values_t = Workload::value_variants().iter().copied().filter(|it| *it != Workload::NetBench))]
    workloads: Vec<Workload>,
    /// Also run real programs as everyday work, through the Linux SMB client. Needs root, and a kernel from
    /// `tests/linux/make`.
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0.., default_missing_values = ["sqlite", "git"])]
    programs: Vec<Program>,
    /// Number of handles that are reclaimed; 0 skips this part.
    #[arg(long, value_name = "N", default_value_t = 5000)]
    handles: u32,
    /// The length of the soak.
    #[arg(long, value_name = "N", default_value_t = 120, value_parser = clap::value_parser!(u64).range(4..100_000))]
    minutes: u64,
    /// Number of clients among which the everyday work and the reclaims are divided. They run once with each
    /// value.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1")]
    clients: Vec<NonZeroU32>,
    /// Number of threads on each connection, in the everyday work with small files. It runs once with each
    /// value.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,8")]
    threads: Vec<NonZeroU32>,
    /// Round-trip time between any two machines during everyday work, in µs. The work runs once with each
    /// value; 0 means loopback without added delay.
    #[arg(long, value_name = "US", value_delimiter = ',', default_value = "0")]
    round_trips: Vec<u64>,
    /// Run only these parts.
    #[arg(long, value_name = "PART", value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// The sites to measure. Each is compared with the same Samba without Holdfast.
    #[arg(long = "site", value_name = "SITE", value_enum, value_delimiter = ',', default_values_t = [Comparison::Pair])]
    comparisons: Vec<Comparison>,
    /// Instead of the usual measurements, compare Holdfast's commits with those of etcd (Debian package:
    /// etcd-server).
    #[arg(long, conflicts_with_all = ["comparisons", "only"])]
    peers: bool,
    /// How many requests are in progress at the same time with --peers.
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "1,4,16,64,256,1024",
        requires = "peers"
    )]
    in_progress: Vec<NonZeroUsize>,
    /// Delay every sync of the sidecars by this many milliseconds. In everyday work, the syncs of smbd are
    /// delayed too. Everyday work runs with each value (default: 0,2,8), and the other parts with the first.
    #[arg(long, value_name = "MS", value_delimiter = ',')]
    sync_delay: Vec<u64>,
    /// Use this Samba instead of the installed one: a version from `tests/roots/make`, such as 4.22, or the
    /// absolute path of any root directory with Samba.
    #[arg(long, value_name = "ROOT")]
    samba: Option<String>,
    /// Instead of the usual measurements, compare Holdfast with CTDB on this cluster file system, for
    /// everyday work and for node deaths. Needs root, and the packages of that file system.
    #[arg(long, value_enum, conflicts_with_all = ["comparisons", "peers"])]
    storage: Option<FsKind>,
    /// The profile that sets the cluster's timeout, as for `holdfast init`.
    #[arg(long, value_enum, default_value_t)]
    profile: Profile,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The time of each request, with one client that sends one request at a time.
    Latency,
    /// Many connections.
    Throughput,
    /// Access to a file that clients of three nodes have locks on. Only for the sites cluster and ctdb.
    SharedFile,
    /// Everyday work with each holdfast:durability.
    Everyday,
    /// The phases of a failover after the death of the leader.
    Failover,
    /// The time until a client has reclaimed its handles, for each of several kinds of fault. Runs only if it
    /// is selected.
    Deaths,
    /// Clients reclaim many handles. Runs only if it is selected.
    Reclaims,
    /// Drains of a follower and of the leader. Runs only if it is selected.
    Drains,
    /// What an idle node writes and sends. Runs only if it is selected.
    Idle,
    /// The memory usage of one sidecar during hours of work, while other nodes are killed repeatedly. Runs
    /// only if it is selected.
    Soak,
}

impl Arguments {
    fn wants(&self, part: Part) -> bool {
        match &self.only[..] {
            [] => ![Part::Deaths, Part::Reclaims, Part::Drains, Part::Idle, Part::Soak].contains(&part),
            only => only.contains(&part),
        }
    }

    fn disks(&self) -> Disks {
        Disks::slow(Duration::from_millis(self.sync_delay.first().copied().unwrap_or(0)))
    }
}

/// The number of initial opens that are not measured, because caches are still filling and connections are
/// being made.
const WARM_UP: usize = 50;

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    super::main(super::Network::IfPossible, measure)
}

async fn measure(arguments: Arguments) -> Result<ExitCode, Box<dyn Error>> {
    println!("Timeout: {}.\n", arguments.profile);
    if arguments.peers || arguments.storage.is_some() {
        let mut document = match arguments.storage {
            Some(kind) => on_storage(&arguments, kind).await?,
            None => peers(&arguments).await?,
        };
        document["timing"] = json!(arguments.profile.timing());
        if let Some(path) = &arguments.json {
            fs::write(path, format!("{document:#}\n"))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let tools = arguments.samba.as_deref().map_or_else(SambaTools::find, SambaTools::in_root)?;
    let mut document = json!({ "smbd": tools.version(), "timing": arguments.profile.timing() });
    let mut all_is_well = true;
    for &comparison in &arguments.comparisons {
        let mut figures = json!({ "name": comparison.to_string() });
        match comparison.tools(&tools) {
            Ok(tools) => {
                println!("{comparison}, smbd {}\n", tools.version().unwrap_or_default());
                figures["smbd"] = json!(tools.version());
                match measure_comparison(&arguments, comparison, &tools, &mut figures).await {
                    Ok(lost_here) => all_is_well &= lost_here == 0,
                    // A comparison that fails does not stop the remaining ones.
                    Err(error) => {
                        let error = daemon::telemetry::chain(error.as_ref()).to_string();
                        println!("{comparison} was aborted: {error}\n");
                        figures["broken_off"] = json!(error);
                        all_is_well = false;
                    }
                }
            }
            Err(missing) => {
                let missing = format!("{missing:#}");
                println!("{comparison} was skipped: {missing}\n");
                figures["left_out"] = json!(missing);
            }
        }
        let name = comparison.to_possible_value().map(|value| value.get_name().to_owned());
        document[name.unwrap_or_default()] = figures;
        // The file is written after each comparison, so that an aborted run keeps the earlier results.
        if let Some(path) = &arguments.json {
            fs::write(path, format!("{document:#}\n"))?;
        }
    }
    Ok(if all_is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Compares Holdfast, with all nodes active, against CTDB alone on a cluster file system. Fails if Holdfast
/// loses a handle.
async fn on_storage(arguments: &Arguments, kind: FsKind) -> Result<Value, Box<dyn Error>> {
    let tools = arguments.samba.as_deref().map_or_else(SambaTools::find, SambaTools::in_root)?;
    let options =
        ClusterOptions::all_active(std::env::current_exe()?, tools.clone()).with_profile(arguments.profile);
    let options = ClusterOptions { fs: Some(kind.into()), ..options };
    let mut document = json!({});
    if arguments.wants(Part::Everyday) && arguments.files > 0 {
        document["everyday"] = everyday(arguments, &tools).await?;
    }
    if !arguments.wants(Part::Deaths) {
        return Ok(document);
    }
    println!("From the death of a node until its client has written to its ten files again:\n");
    for (name, options) in ["CTDB", "Holdfast"].into_iter().zip(options.plain_and_protected()) {
        let mut cluster = Cluster::start(options).await?;
        let mut handles = 0;
        let mut seconds = Vec::new();
        for death in 0..arguments.deaths {
            let victim = death % 3;
            let survivor = (death + 1) % 3;
            cluster.start_all().await?;
            if cluster.has_holdfast() {
                cluster.wait_for_protection(survivor).await?;
            }
            let mut files = TenFiles::open(&cluster, victim, &format!("{death}-")).await?;
            let began = Instant::now();
            cluster.kill(victim)?;
            handles += files.move_to(&cluster, survivor).await?.0;
            seconds.push(began.elapsed().as_secs_f64());
            files.share().session().logoff().await?;
        }
        let all = 10 * arguments.deaths;
        println!("{name:<10} {handles} of {all} handles back, after {seconds:.1?} s");
        if cluster.has_holdfast() && handles < all {
            return Err("handles were lost".into());
        }
        document[name.to_lowercase()] = json!({ "handles": all, "reclaimed": handles, "seconds": seconds });
    }
    Ok(document)
}

/// Measures one comparison. Returns the number of handles that Holdfast has lost.
async fn measure_comparison(
    arguments: &Arguments,
    comparison: Comparison,
    tools: &SambaTools,
    figures: &mut Value,
) -> Result<u64, Box<dyn Error>> {
    let program = std::env::current_exe()?;
    let profile = arguments.profile;
    let start = || {
        Pair::start(comparison, program.clone(), tools, arguments.disks(), arguments.nodes.into(), profile)
    };
    if arguments.wants(Part::Latency) && arguments.creates > 0 {
        let pair = start().await?;
        figures["latency_ms"] = latency(&pair, arguments.creates).await?;
    }
    if arguments.wants(Part::Throughput) && arguments.seconds > 0 {
        let pair = start().await?;
        let time = Duration::from_secs(arguments.seconds);
        figures["per_second"] = throughput(&pair, arguments.connections, time).await?;
    }
    // The shared-file benchmark needs nodes that share their byte-range locks. It includes `Ctdb`
    // because, under `ctdbd`, the shim does extra work to keep each reader's cached copy of the locks valid.
    // We want to know the cost of that work.
    let shares_locks = matches!(comparison, Comparison::Cluster | Comparison::Ctdb);
    if arguments.wants(Part::SharedFile) && arguments.seconds > 0 && shares_locks {
        let times = start().await?.shared_file(arguments.seconds.try_into()?).await?;
        println!(
            "{:<44}{:>8}{:>10}{:>8}  turns with a stale cache",
            "A file with locks from three nodes, ms", "ctdbd", "Holdfast", "ratio"
        );
        for (work, [(without, stale), (with, own)]) in SHARED_FILE_WORK.into_iter().zip(times) {
            println!("{work:<44}{without:>8.3}{with:>10.3}{:>8.2}  {stale} and {own}", with / without);
            figures["shared_file_ms"][work] =
                json!({ "without": without, "with": with, "stale": [stale, own] });
            if own > 0 {
                return Err("a READ has missed a lock".into());
            }
        }
    }
    if arguments.wants(Part::Everyday) && arguments.files > 0 && comparison == Comparison::Pair {
        figures["everyday"] = everyday(arguments, tools).await?;
    }
    if arguments.wants(Part::Reclaims) && arguments.handles > 0 {
        for clients in arguments.clients.iter().map(|clients| clients.get()) {
            let name = if clients == 1 { "reclaims".to_owned() } else { format!("reclaims_of_{clients}") };
            figures[name] = reclaims(start().await?, arguments.handles, clients).await?;
        }
    }
    let cluster = || comparison.cluster(program.clone(), tools.clone()).with_profile(profile);
    if arguments.wants(Part::Drains) && comparison.is_holdfast() {
        figures["drains"] = drains(cluster()).await?;
    }
    if arguments.wants(Part::Idle) {
        figures["idle"] = idle(cluster()).await?;
    }
    if arguments.wants(Part::Soak) {
        figures["soak"] = soak(cluster(), arguments.minutes).await?;
    }
    let mut lost = 0;
    if arguments.wants(Part::Failover) && arguments.kills > 0 && comparison == Comparison::Pair {
        let failover = failover(program.clone(), tools.clone(), profile, arguments.kills).await?;
        lost += failover["lost"].as_u64().unwrap_or_default();
        figures["failover"] = failover;
    }
    if arguments.wants(Part::Deaths) && arguments.deaths > 0 {
        let trials = FailoverBenchmark::start(comparison, program.clone(), tools, profile).await?;
        let deaths = deaths(trials, arguments.deaths).await?;
        if comparison.is_holdfast() {
            let counts = deaths.as_object().into_iter().flatten();
            lost += counts.filter_map(|(_, figures)| figures["lost"].as_u64()).sum::<u64>();
        }
        figures["deaths"] = deaths;
        if comparison == Comparison::Persistent {
            println!("The same on CTDB, without Holdfast");
            let trials = FailoverBenchmark::start_rival(program, tools).await?;
            figures["deaths_on_ctdb"] = self::deaths(trials, arguments.deaths).await?;
        }
    }
    Ok(lost)
}

/// The timed operations.
const OPERATIONS: [&str; 6] =
    ["durable create", "lock", "unlock", "durable close", "plain create + close", "plain create, unused"];

/// Times each of the `OPERATIONS` once. The last operation uses the file `unused`, which the server has not
/// opened before. All others use the file that `durable` names.
async fn time_operations(
    share: &Tree,
    durable: CreateRequest,
    unused: &str,
) -> Result<Vec<Duration>, Box<dyn Error>> {
    let plain = CreateRequest::new(&durable.path);
    let mut started = Instant::now();
    let mut times = Vec::with_capacity(OPERATIONS.len());
    let mut end_lap = || {
        let now = Instant::now();
        times.push(now - started);
        started = now;
    };
    let open = share.create(durable).await?;
    end_lap();
    if !open.is_durable() {
        return Err("the server granted no durable handle: there is nothing to compare".into());
    }
    open.lock(&[LockElement::exclusive(0, 1)]).await?;
    end_lap();
    open.lock(&[LockElement::unlock(0, 1)]).await?;
    end_lap();
    open.close().await?;
    end_lap();
    share.create(plain).await?.close().await?;
    end_lap();
    let open = share.create(CreateRequest::new(unused)).await?;
    end_lap();
    open.close().await?;
    Ok(times)
}

/// The column headings for the server without Holdfast and the server with it.
const SERVERS: [&str; 2] = ["without", "with"];

async fn latency(pair: &Pair, samples: usize) -> Result<Value, Box<dyn Error>> {
    let shares = pair.connect().await?;
    let mut times: [[Vec<Duration>; OPERATIONS.len()]; 2] = Default::default();
    for sample in 0..WARM_UP + samples {
        let path = format!("bench-{}", sample % 100);
        let unused = format!("unused-{sample}");
        pair.make_file(&unused)?;
        // Alternate which server goes first, so that the order favours neither.
        for turn in 0..shares.len() {
            let server = (sample + turn) % shares.len();
            let laps = time_operations(&shares[server], pair.request(&path), &unused).await?;
            times[server].iter_mut().zip(laps).for_each(|(times, lap)| times.push(lap));
        }
    }

    println!("Latency in ms, {samples} samples each, in turn.\n");
    println!("    {:<22} {:>18} {:>18} {:>10}", "", SERVERS[0], SERVERS[1], "added");
    println!("    {:<22} {:>9}{:>9} {:>9}{:>9} {:>10}", "", "p50", "p99", "p50", "p99", "p50");
    let mut document = json!({ "samples": samples });
    for (index, operation) in OPERATIONS.into_iter().enumerate() {
        let [without, with] =
            times.each_ref().map(|times| quantiles(&times[index][WARM_UP..]).unwrap_or_default());
        let added = with[0] - without[0];
        println!(
            "    {operation:<22} {:>9.2}{:>9.2} {:>9.2}{:>9.2} {added:>10.2}",
            without[0], without[1], with[0], with[1]
        );
        document[operation] = json!({
            "without": { "p50": without[0], "p99": without[1] },
            "with": { "p50": with[0], "p99": with[1] },
            "added_p50": added,
        });
    }
    println!();
    Ok(document)
}

/// How long one server is used before the other one gets its turn.
const TURN: Duration = Duration::from_secs(1);

/// The operations whose throughput is measured. Each has a name, and a flag that says whether its CREATE asks
/// for a durable handle.
const KINDS: [(&str, bool); 2] = [("durable create + close", true), ("plain create + close", false)];

async fn throughput(pair: &Pair, connections: usize, time: Duration) -> Result<Value, Box<dyn Error>> {
    let mut shares: [Vec<Tree>; 2] = Default::default();
    for _ in 0..connections {
        let [without, with] = pair.connect().await?;
        shares[0].push(without);
        shares[1].push(with);
    }
    println!(
        "Per second on {connections} connections, {} s each, in turns of {} s.\n",
        time.as_secs(),
        TURN.as_secs()
    );
    println!("    {:<22} {:>18} {:>18} {:>10}", "", SERVERS[0], SERVERS[1], "ratio");
    let mut document = json!({ "connections": connections, "seconds": time.as_secs() });
    let mut work = pair.work();
    for (kind, durable) in KINDS {
        let mut done = [0_usize; 2];
        let mut elapsed = [Duration::ZERO; 2];
        let worked_before = pair.work();
        while elapsed.iter().any(|elapsed| *elapsed < time) {
            for (server, shares) in shares.iter().enumerate() {
                let started = Instant::now();
                let turn = shares.iter().enumerate().map(async |(number, share)| {
                    let path = format!("bench-{number}");
                    let mut done = 0;
                    while started.elapsed() < TURN {
                        let request = if durable { pair.request(&path) } else { CreateRequest::new(&path) };
                        share.create(request).await?.close().await?;
                        done += 1;
                    }
                    Ok::<_, SmbError>(done)
                });
                done[server] += try_join_all(turn).await?.into_iter().sum::<usize>();
                elapsed[server] += started.elapsed();
            }
        }
        #[expect(clippy::cast_precision_loss, reason = "no benchmark opens 2^52 files")]
        let [without, with] = [0, 1].map(|server: usize| done[server] as f64 / elapsed[server].as_secs_f64());
        let ratio = with / without;
        println!("    {kind:<22} {without:>18.0} {with:>18.0} {ratio:>10.2}");
        document[kind] = json!({ "without": without, "with": with, "ratio": ratio });
        if durable {
            work = pair.work();
            for ((now, before), done) in work.iter_mut().zip(worked_before).zip(done) {
                let both = now.as_flattened_mut().iter_mut().zip(before.as_flattened());
                both.for_each(|(now, before)| *now = (*now - before).max(0.0) / done.max(1) as f64);
            }
        }
    }
    println!("\nFor each durable create + close: µs of processor time, and wake-ups.\n");
    println!("    {:<22} {:>18} {:>18}", "", SERVERS[0], SERVERS[1]);
    for (number, worker) in WORKERS.into_iter().enumerate() {
        let [without, with] = work.map(|of_server| of_server[number]);
        println!(
            "    {worker:<22} {:>11.0}{:>7.1} {:>11.0}{:>7.1}",
            without[0], without[1], with[0], with[1]
        );
        document["processor_us"][worker] = json!({ "without": without[0], "with": with[0] });
        document["wake_ups"][worker] = json!({ "without": without[1], "with": with[1] });
    }
    println!();
    Ok(document)
}

/// Measures everyday work. Returns one table for each combination of round-trip time, sync delay and number
/// of dead nodes.
async fn everyday(arguments: &Arguments, tools: &SambaTools) -> Result<Value, Box<dyn Error>> {
    let Arguments { profile, storage, .. } = *arguments;
    let delays = match &arguments.sync_delay[..] {
        [] if storage.is_some() => &[0][..],
        [] => &[0, 2, 8],
        given => given,
    };
    let mut guest =
        if arguments.programs.is_empty() { None } else { Some(Guest::boot(Kernel::Current).await?) };
    println!("Everyday work. For each file, save, MiB or step: ms, ÷ plain, syncs in series, commits.\n");
    let mut tables = Vec::new();
    for round_trip in arguments.round_trips.iter().copied().map(Duration::from_micros) {
        for &sync_ms in delays {
            let disks = Disks::slow(Duration::from_millis(sync_ms));
            let mut benchmark = EverydayBenchmark::start(
                std::env::current_exe()?,
                tools,
                disks,
                profile,
                round_trip,
                storage,
            )
            .await?;
            let _held = benchmark.hold(arguments.beside).await?;
            let mounts = match &mut guest {
                Some(guest) => benchmark.mount_in(guest).await?,
                None => Vec::new(),
            };
            let round_trip_ms = benchmark.round_trip.as_secs_f64() * 1000.0;
            // On a cluster file system, skip the run with one node down. The baseline without Holdfast is a
            // cluster too in that case, so a fair comparison would require killing one of its nodes as well.
            for nodes_down in 0..=u8::from(storage.is_none()) {
                if nodes_down > 0 {
                    benchmark.lose_node().await?;
                }
                println!(
                    "Syncs of {sync_ms} ms, round trips of {round_trip_ms:.2} ms, fence: {}, nodes down: {nodes_down}.",
                    if benchmark.has_fence { "yes" } else { "no" }
                );
                let work = everyday_table(arguments, &benchmark, guest.as_ref(), &mounts).await?;
                tables.push(json!({ "sync_ms": sync_ms, "fence": benchmark.has_fence, "round_trip_ms": round_trip_ms, "nodes_down": nodes_down, "work": work }));
            }
            if let Some(guest) = &guest {
                guest.sh(&format!("umount {}", mounts.join(" "))).await?;
            }
        }
    }
    Ok(tables.into())
}

async fn everyday_table(
    arguments: &Arguments,
    benchmark: &EverydayBenchmark,
    guest: Option<&Guest>,
    mounts: &[String],
) -> Result<Value, Box<dyn Error>> {
    println!("{:<22}clients{}", "", EverydayBenchmark::SHARES.map(|name| format!("{name:>23}")).concat());
    let mut table = json!({});
    let mut add_row = |name: String, clients: u32, costs: [Cost; 4]| {
        print!("{name:<26}{clients:>3}");
        for (share, Cost { time, syncs, commits }) in EverydayBenchmark::SHARES.into_iter().zip(costs) {
            let ms = time.as_secs_f64() * 1000.0;
            let ratio = time.div_duration_f64(costs[0].time);
            print!(" {ms:>6.1} {ratio:>5.2} {syncs:>4.1} {commits:>4.1}");
            table[&name][clients.to_string()][share] =
                json!({ "ms": ms, "to_plain": ratio, "syncs": syncs, "commits": commits });
        }
        println!();
    };
    for &workload in &arguments.workloads {
        for clients in arguments.clients.iter().map(|clients| clients.get()) {
            for threads in
                arguments.threads.iter().map(|it| it.get()).filter(|it| *it == 1 || workload.has_threads())
            {
                let name = if threads == 1 {
                    workload.to_string()
                } else {
                    format!("{workload}, {threads} threads")
                };
                add_row(name, clients, benchmark.run(workload, arguments.files, clients, threads).await?);
            }
        }
    }
    for (&program, guest) in arguments.programs.iter().zip(guest.iter().cycle()) {
        // Give all programs except SQLite fewer steps, because their steps take many times as long.
        let steps = arguments.files / if program == Program::Sqlite { 4 } else { 20 };
        add_row(program.to_string(), 1, benchmark.run_program(guest, mounts, program, steps).await?);
    }
    println!();
    Ok(table)
}

async fn reclaims(mut pair: Pair, handles: u32, clients: u32) -> Result<Value, Box<dyn Error>> {
    let [without, with] = pair.reclaims(handles, clients).await?.map(|time| time.as_secs_f64());
    let ratio = with / without;
    println!(
        "{handles} handles of {clients} client(s) are back after {with:.2} s, and on plain smbd after {without:.2} s: {ratio:.2}.\n"
    );
    Ok(json!({ "handles": handles, "seconds": { "without": without, "with": with }, "ratio": ratio }))
}

async fn drains(options: ClusterOptions) -> Result<Value, Box<dyn Error>> {
    let mut drains = Drains::start(options).await?;
    println!("Seconds until a client has its locked handles back. The baseline only loses the connection.\n");
    println!("    {:>8} {:>9} {:>9} {:>9}", "handles", "baseline", "follower", "leader");
    let mut document = json!({});
    for handles in [10, 1000] {
        let [without, follower, leader] = drains.measure(handles).await?.map(|time| time.as_secs_f64());
        println!("    {handles:>8} {without:>9.2} {follower:>9.2} {leader:>9.2}");
        document[handles.to_string()] = json!({ "without": without, "follower": follower, "leader": leader });
    }
    println!();
    Ok(document)
}

async fn idle(options: ClusterOptions) -> Result<Value, Box<dyn Error>> {
    let day = IdleDay::measure(options, Duration::from_secs(60)).await?;
    let [written, sent, headers] = [day.written, day.sent, day.headers].map(|bytes| bytes / 1e6);
    let wake_ups = day.wake_ups_per_second();
    println!(
        "In a day, an idle leader writes {written:.0} MB, and sends {sent:.0} MB with {headers:.0} MB of IP and TCP headers."
    );
    println!(
        "It takes {:.0} s of processor time. An idle smbd process wakes {wake_ups:.1} times a second.\n",
        day.processor_seconds
    );
    Ok(json!({
        "written_mb": written, "sent_mb": sent, "headers_mb": headers,
        "processor_seconds": day.processor_seconds, "wake_ups_per_second": wake_ups,
    }))
}

async fn soak(options: ClusterOptions, minutes: u64) -> Result<Value, Box<dyn Error>> {
    let heap = crate::benchmark::soak(options, Duration::from_secs(60 * minutes)).await?;
    let [first, second] = heap.means();
    let resolution = heap.resolution();
    println!(
        "The heap of a sidecar in {minutes} minutes: {first:.0} KiB in the second quarter, {second:.0} KiB in the last. Chance explains {resolution:.0} KiB.\n"
    );
    if heap.has_grown() {
        return Err("the memory of the sidecar has grown".into());
    }
    Ok(json!({ "minutes": minutes, "peak_kib": heap.peaks }))
}

async fn peers(arguments: &Arguments) -> Result<Value, Box<dyn Error>> {
    let time = Duration::from_secs(arguments.seconds);
    let mut peers = Peers::start(std::env::current_exe()?, arguments.disks(), arguments.profile).await?;
    println!("Commits on three nodes, {} s each, in turns of {} s.\n", time.as_secs(), TURN.as_secs());
    println!(
        "    {:>11}  {:<10} {:>10} {:>9} {:>9} {:>14} {:>14}",
        "in progress", "", "per second", "p50 ms", "p99 ms", "processor µs", "written bytes"
    );
    let mut document = json!({ "seconds": time.as_secs() });
    for in_progress in arguments.in_progress.iter().map(|number| number.get()) {
        let mut commits = Peers::NAMES.map(|_| Commits::default());
        while commits.iter().any(|commits| commits.elapsed < time) {
            for (system, commits) in commits.iter_mut().enumerate() {
                peers.commit(system, in_progress, TURN, commits).await?;
            }
        }
        for (name, Commits { times, elapsed, worked, written }) in Peers::NAMES.into_iter().zip(&commits) {
            #[expect(clippy::cast_precision_loss, reason = "no benchmark makes 2^52 commits")]
            let rate = times.len() as f64 / elapsed.as_secs_f64();
            let [p50, p99, _] = quantiles(times).unwrap_or_default();
            let processor = worked.as_micros() / times.len().max(1) as u128;
            let written = written / times.len().max(1) as u64;
            println!(
                "    {in_progress:>11}  {name:<10} {rate:>10.0} {p50:>9.2} {p99:>9.2} {processor:>14} {written:>14}"
            );
            document[in_progress.to_string()][name] = json!({
                "per_second": rate, "p50_ms": p50, "p99_ms": p99,
                "processor_us": processor, "written_bytes": written,
            });
        }
    }
    println!();
    Ok(document)
}

async fn deaths(mut trials: FailoverBenchmark, times: usize) -> Result<Value, Box<dyn Error>> {
    println!("Storage fence: {}.", if trials.has_fence { "yes" } else { "no" });
    println!(
        "Milliseconds from the signal until the client has all its handles; CTDB's own recovery beside it."
    );
    println!("A refusal is an answer after which a real client gives the handle up. {times} times each.\n");
    println!(
        "    {:<22} {:>8} {:>8} {:>8} {:>6} {:>9}   {:>8} {:>8} {:>8}",
        "", "p50", "p99", "max", "lost", "refusals", "CTDB p50", "p99", "max"
    );
    let mut document = json!({});
    for &fault in Fault::value_variants() {
        let mut reclaimed = Vec::<Duration>::new();
        let mut recovered = Vec::<Duration>::new();
        let mut lost = 0;
        let mut refusals = 0;
        for _ in 0..times {
            let result = trials.trial(fault).await?;
            lost += result.lost;
            refusals += result.refusals;
            reclaimed.extend(result.reclaimed);
            recovered.extend(result.ctdb_recovered);
        }
        let cells = |times: &[Duration]| match quantiles(times) {
            Some([p50, p99, max]) => format!("{p50:>8.0} {p99:>8.0} {max:>8.0}"),
            None => format!("{:26}", ""),
        };
        let name = fault.to_string();
        println!("    {name:<22} {} {lost:>6} {refusals:>9}   {}", cells(&reclaimed), cells(&recovered));
        document[name] = json!({
            "times": times,
            "lost": lost,
            "refusals": refusals,
            "ms_to_reclaimed": quantiles_json(&reclaimed),
            "ms_to_ctdb_recovered": quantiles_json(&recovered),
        });
    }
    println!();
    Ok(document)
}

async fn failover(
    program: PathBuf,
    tools: SambaTools,
    profile: Profile,
    kills: usize,
) -> Result<Value, Box<dyn Error>> {
    let mut demo = FailoverDemo::start(program, Some(tools), profile, None).await?;
    let mut phases: Vec<(&'static str, Vec<Duration>)> = Vec::new();
    let mut reclaimed = 0;
    let mut lost = 0;
    for kill in 0..kills {
        if kill > 0 {
            demo.start_again().await?;
        }
        let result = demo.kill_and_reclaim().await?;
        for &(phase, after) in &result.phases {
            match phases.iter_mut().find(|(known, _)| *known == phase) {
                Some((_, times)) => times.push(after),
                None => phases.push((phase, vec![after])),
            }
        }
        for file in &result.files {
            match &file.difference {
                None => reclaimed += 1,
                Some(what) => {
                    lost += 1;
                    println!("    kill {kill}: {} is LOST: {what}", file.path);
                }
            }
        }
    }
    println!(
        "Failover, {kills} kills of the node that serves and leads: {reclaimed} handles reclaimed, {lost} lost."
    );
    println!("Milliseconds after SIGKILL:\n\n    {:<66} {:>8} {:>8} {:>8}", "", "p50", "p99", "max");
    let mut document = json!({ "kills": kills, "reclaimed": reclaimed, "lost": lost });
    for (phase, times) in &phases {
        let [p50, p99, max] = quantiles(times).unwrap_or_default();
        println!("    {phase:<66} {p50:>8.0} {p99:>8.0} {max:>8.0}");
        document["milliseconds_after_kill"][*phase] = quantiles_json(times);
    }
    println!();
    Ok(document)
}
