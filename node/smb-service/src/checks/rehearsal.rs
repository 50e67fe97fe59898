//! Periodically rehearses the steps of a takeover, so that the verdict is based on what has recently worked.
//!
//! In each round, the sidecar connects to its own `smbd` and sends a NEGOTIATE. The process that `smbd` forks
//! for this connection is then given *jobs*. A job either enters a share, or tries to reclaim another node's
//! handle and stops just before the grant.
//!
//! If an `smbd` process hangs in a job, the sidecar does not kill it. The process may be unable to exit, and
//! killing a process that uses libcephfs would leave its session behind. The job counts as failed until the
//! process answers. The other jobs continue in new processes.
//!
//! Users and `[homes]` shares are rehearsed only while they have open handles.

mod handles;
mod job;
mod plan;
mod reach;
mod shares;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use health::probe::{CheckResult, HURRIED_INTERVAL, Probe};
use health::{Check, Found, Impact, Kind, Reading, Topic};
use shim_protocol::{Rehearsal, Reply};
use statedb::{State, StorageState};
use steering::public_addresses::{ClusterAddresses, PublicAddressConfig};
use support::mounts::Mounts;
use support::tcp_table::TcpCounters;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

pub use self::handles::UNIX_IDS;
use self::job::Attempt;
use self::plan::{Key, Plan};
use self::reach::{Reach, Unreached};
pub use self::reach::{is_reachable, listeners_of};
pub use self::shares::ROOT;
use crate::context::{Context, RehearsalRequest};
use crate::lifecycle::incarnation::Incarnation;
use crate::lifecycle::registrar::Registrar;
use crate::opens::orphans::databases::with_databases;
use crate::process::processes::is_ending_or_killed;

const NEGOTIATE: Kind = Kind {
    topic: Topic::Negotiate,
    what: "the response to a NEGOTIATE",
    advice: "a client would not reconnect: compare `testparm -sv`, and turn off what only a newer Samba has",
    is_of_shares: false,
    is_complete: false,
};

/// The pause between two rounds while any node has a fault. This is also the time limit for starting jobs
/// within one round.
const INTERVAL: Duration = Duration::from_secs(2);

/// The pause between two rounds on a node with clients, while no node has a fault. A round costs about 30 ms,
/// mostly for the new `smbd` process.
const SERVING_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between two rounds on a node without clients, while no node has a fault.
const IDLE_INTERVAL: Duration = Check::Reach.interval();

/// How often the network links and the mounts are checked between rounds. A change can start the next round
/// early.
const MACHINE_INTERVAL: Duration = Duration::from_secs(1);

/// How often to look for urgent jobs between rounds.
const POLL_INTERVAL: Duration = Check::Coverage.interval();

/// A step that takes this long is considered hung, and counts as failed.
const HANGS_AFTER: Duration = Duration::from_secs(10);

/// No new rehearsal job is started while this many `smbd` processes are stuck in earlier jobs. The limit is
/// doubled for jobs that test a share with clients on this node.
const HANGING_MAX: usize = 4;

/// After a non-urgent job, the next one is delayed by the job's CPU time multiplied by this factor, up to
/// [`PAUSE_MAX`]. This limits share rehearsals and handle rehearsals to 0.25 % of a core each.
const PAUSE_FACTOR: u32 = 400;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// After a node's death, its locks can block the storage or CTDB for this long. OCFS2 takes 68 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The parts of this node's configuration that the rehearsals need.
#[derive(Clone, Debug)]
pub struct Site {
    /// The addresses at which `smbd` must be able to listen.
    pub public_addresses: Arc<ClusterAddresses>,
    /// Whether clients are steered by DFS, in which case the servers may have different names.
    pub has_dfs: bool,
    /// Whether `[storage]` says that the storage is mounted on all nodes at once.
    pub shares_storage: bool,
    /// The file that stores the identity of each share's root directory across restarts.
    pub roots: PathBuf,
}

impl Site {
    /// Whether the storage may stay unmounted on this node until the node takes over, at which point a hook
    /// or a cluster manager mounts it.
    fn storage_moves(&self, context: &Context, shares_opens: bool) -> bool {
        !self.shares_storage
            && !shares_opens
            && (self.public_addresses.at_this_site().is_empty()
                || context.hooks.exist()
                || context.has_volume.is_some())
    }
}

/// Runs rehearsals against each successive incarnation of `smbd`. Never returns.
pub(crate) async fn run(registrar: Arc<Registrar>, site: Site) {
    let context = &registrar.context;
    let mut phase = registrar.phase();
    loop {
        let Some(smbd) = registrar.running().filter(|incarnation| !incarnation.ended().is_cancelled()) else {
            let _ = timeout(POLL_INTERVAL, phase.changed()).await;
            continue;
        };
        let mut rehearser = Rehearser {
            context,
            site: &site,
            smbd: &smbd,
            reach: Reach::default(),
            plan: Plan::new(context, &site, &smbd).await,
            hanging: Hanging::default(),
            shares_due_at: Instant::now(),
            handles_due_at: Instant::now(),
            was_cut_short: false,
            silent: BTreeMap::new(),
            has_databases: false,
            unanswered: 0,
            smb_address: None,
        };
        smbd.ended().run_until_cancelled(rehearser.repeat()).await;
        for check in
            [Check::Link, Check::Reach, Check::Share, Check::ShareEntry, Check::Reclaim, Check::Coverage]
        {
            context.observations.suspend(check);
        }
        context.demands.of_storage.send_replace(BTreeMap::new());
        smbd.ended().cancelled().await;
    }
}

fn is_rehearsed(probe: &Probe) -> bool {
    matches!(probe, Probe::Link | Probe::Negotiate | Probe::Share(_))
}

struct Rehearser<'a> {
    context: &'a Context,
    site: &'a Site,
    smbd: &'a Incarnation,
    reach: Reach,
    /// See `NodeReport.smb_address`.
    smb_address: Option<SocketAddr>,
    plan: Plan<'a>,
    hanging: Hanging,
    /// The number of consecutive rounds in which the `smbd` process did not ask for a job.
    unanswered: u32,
    /// The earliest times at which the next routine share job and the next routine handle job may begin.
    shares_due_at: Instant,
    handles_due_at: Instant,
    /// Whether the last round ended early, after it had begun to rehearse shares. This happens if a VFS
    /// module takes seconds to disconnect from a share. If true, the next round skips non-urgent share jobs,
    /// to leave time for rehearsing handles.
    was_cut_short: bool,
    /// When each node was first found to be unreachable.
    silent: BTreeMap<statedb::NodeId, Instant>,
    /// Whether this sidecar has been able to open Samba's databases. In a takeover, it must write the records
    /// of the dead node's opens into them.
    has_databases: bool,
}

/// The sort key that determines the order of the jobs in a rehearsal round. Earlier fields take precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    is_handle: bool,
    can_follow_others: bool,
    can_wait: bool,
    urgency: job::Urgency,
    tried_at: Instant,
}

/// Tracks the `smbd` processes that are stuck in a rehearsal job.
#[derive(Default)]
struct Hanging {
    processes: BTreeMap<Key, Process>,
    /// The number of times that the sidecar has stopped waiting for the hung processes and retried their
    /// jobs, because the mounts had changed.
    retries: u32,
    retried_at: Option<Instant>,
    /// The mounts that `smbd` had when the processes began to hang.
    mounts: Mounts,
}

impl Hanging {
    fn blocks(&self, key: &Key, plan: &Plan<'_>) -> bool {
        let max = if plan.is_in_use(key) { 2 * HANGING_MAX } else { HANGING_MAX };
        self.processes.contains_key(key) || self.processes.len() >= max
    }

    /// Removes and returns the hung jobs that can be retried, because their process has finally answered or
    /// the mounts have changed. Retries after a mount change use exponential backoff, because each of them
    /// may leave another process stuck.
    fn take_retries(&mut self, mounts: &Mounts) -> Vec<Key> {
        let backoff = HANGS_AFTER.saturating_mul(2_u32.saturating_pow(self.retries));
        let has_new_mounts = !self.processes.is_empty()
            && *mounts != self.mounts
            && self.retried_at.is_none_or(|at| at.elapsed() > backoff);
        if has_new_mounts {
            self.retries += 1;
            self.retried_at = Some(Instant::now());
        }
        if has_new_mounts || self.processes.is_empty() {
            self.mounts.clone_from(mounts);
        }
        let ended = self
            .processes
            .extract_if(.., |_, process| has_new_mounts || process.next().now_or_never().is_some());
        ended.map(|(key, _)| key).collect()
    }
}

/// The process of `smbd` that serves the sidecar's connection.
struct Process {
    stream: TcpStream,
    requests: mpsc::Receiver<RehearsalRequest>,
}

impl Process {
    /// Waits for the next request from the process. Returns `None` if the process has exited.
    async fn next(&mut self) -> Option<RehearsalRequest> {
        tokio::select! {
            biased;
            request = self.requests.recv() => request,
            _ = self.stream.read_u8() => None,
        }
    }
}

impl Rehearser<'_> {
    /// Runs one round after another. Returns when `smbd` is being stopped, so that the stop is not reported
    /// as a fault.
    async fn repeat(&mut self) {
        // Ignore failures at first, because a new `smbd` registers with the sidecar before it listens.
        let mut counts_at = Instant::now() + HANGS_AFTER / 2;
        let mut has_failed = false;
        loop {
            let began_at = Instant::now();
            let may_wait = self.may_wait();
            let connected = timeout(HANGS_AFTER, self.connect()).await.unwrap_or(Err(Unreached::Silent));
            if is_ending_or_killed(self.smbd.processes.main_process) {
                return;
            }
            match connected {
                Ok((process, response)) => {
                    let works = Impact::new(CheckResult::Works, "");
                    let found =
                        Found { facts: vec![NEGOTIATE.facts([("", response)])], ..works.clone().into() };
                    self.record(began_at, works, found);
                    counts_at = began_at;
                    has_failed = false;
                    let takes_jobs = self.round(process).await;
                    self.pause(takes_jobs).await;
                }
                Err(why) => {
                    self.reach.has_failed();
                    let hangs = matches!(why, Unreached::Silent);
                    // Report a hang immediately, but any other failure only if it happens twice in a row. The
                    // second attempt connects from a different source address, which `hosts allow` may
                    // permit.
                    let is_confirmed = has_failed || hangs;
                    has_failed = true;
                    if is_confirmed && Instant::now() >= counts_at {
                        let is_excused = hangs && (may_wait || self.may_wait());
                        self.report_unreached(began_at, &why, is_excused);
                        self.pause(false).await;
                    } else {
                        sleep(POLL_INTERVAL).await;
                    }
                }
            }
        }
    }

    fn report_unreached(&mut self, began_at: Instant, why: &Unreached, is_excused: bool) {
        use CheckResult::{Fails, Overloaded, RefusesNewcomers, Unspecified, Works};

        let rehearsals = &self.context.rehearsals;
        let (link, negotiate) = match why {
            Unreached::LinkDown(_) | Unreached::NoInterface(..) => (Fails, Unspecified),
            // These failures concern only the sidecar's own connection. Real clients may well be served.
            Unreached::Denied(_) | Unreached::Untried(_) | Unreached::Elsewhere(_) => (Works, Unspecified),
            Unreached::Silent if is_excused => (Works, Unspecified),
            // An `smbd` that does not answer, or that closes the connection, has probably run out of
            // processes, file descriptors, memory or CPU time.
            Unreached::Silent | Unreached::Closed(_) => (Works, Overloaded),
            // Another node can connect, so a firewall may be blocking only local connections.
            Unreached::Blocked(..) if rehearsals.of_cluster.borrow().is_reached => (Works, Unspecified),
            // The main `smbd` process is suspended and no client is left, so this node serves nobody. This
            // happens if all `smbd` processes get SIGSTOP, after which the self-fence timer kills those that
            // have clients.
            Unreached::Stopped if !self.plan.has_clients() => (Works, Fails),
            Unreached::Stopped | Unreached::Blocked(..) | Unreached::Other(_) => (Works, RefusesNewcomers),
        };
        let reason = why.to_string();
        // Mark the link as having worked before, so that a missing carrier counts as a real fault rather than
        // a setup mistake, even if the link has been down since this sidecar started.
        let of_link = Impact::new(link, if link == Works { "" } else { &reason })
            .having_worked(matches!(why, Unreached::LinkDown(_)).then_some(0));
        if !matches!(why, Unreached::Blocked(..)) {
            self.smb_address = None;
        }
        // A full server is healthy, as long as it serves the clients that it has.
        let is_full =
            matches!(negotiate, Overloaded | Unspecified) && link == Works && self.plan.has_clients();
        let unreached = format!("new clients cannot reach it: {reason}");
        let finding = match why {
            Unreached::Elsewhere(_) => Topic::Standby.finding(&reason),
            _ if is_excused => Topic::Untried.finding(unreached),
            _ if is_full => Topic::Full.finding(unreached),
            _ => Topic::Reach.finding(unreached),
        };
        self.record(
            began_at,
            of_link,
            Found { findings: vec![finding], ..Impact::new(negotiate, &reason).into() },
        );
    }

    /// Records what an attempt to connect has shown of the link, and of `smbd`.
    fn record(&self, began_at: Instant, of_link: Impact, of_smbd: Found) {
        let observations = &self.context.observations;
        observations.record_probe(&Probe::Link, began_at, of_link);
        let reading = self.smb_address.map(Reading::SmbAddress);
        observations.record(Check::Reach, began_at, Found { reading, ..of_smbd });
    }

    /// Waits until the next round is due. If `smbd` accepts jobs, an urgent job ends the wait early.
    async fn pause(&mut self, takes_jobs: bool) {
        let began_at = Instant::now();
        let mut looked_at = began_at;
        let mut of_cluster = self.context.rehearsals.of_cluster.subscribe();
        loop {
            sleep(POLL_INTERVAL).await;
            if !self.reach.has_tried(&self.site.public_addresses.at_this_site()) {
                return;
            }
            self.plan.scan().await;
            let has_new_reading = self.plan.has_new_reading();
            if has_new_reading || looked_at.elapsed() >= MACHINE_INTERVAL {
                looked_at = Instant::now();
                if self.reach.has_lost_link() {
                    return;
                }
                self.plan.follow_machine().await;
            }
            self.plan.follow_clients();
            let has_news = (has_new_reading && self.plan.awaits_reading())
                || of_cluster.borrow_and_update().has_changed();
            let has_urgent_job =
                self.plan.due().any(|(key, job)| job.is_urgent() && !self.hanging.blocks(&key, &self.plan));
            if (takes_jobs && (has_urgent_job || has_news)) || began_at.elapsed() >= self.interval() {
                return;
            }
        }
    }

    fn interval(&self) -> Duration {
        let suspects = self.context.observations.suspects.borrow();
        if suspects.new.iter().any(is_rehearsed) {
            HURRIED_INTERVAL
        } else if !suspects.all.is_empty() || !self.plan.has_tried_all_shares {
            INTERVAL
        } else if self.plan.has_clients() {
            SERVING_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    /// Whether a hanging rehearsal should be tolerated because another node has died recently. The dead
    /// node's locks can block the storage for a while, through no fault of this node.
    fn may_wait(&mut self) -> bool {
        let replica = &self.context.replica;
        let others =
            replica.read(|state| Vec::from_iter(state.others_at_site_of(replica.id()).map(|(node, _)| node)));
        for node in others.into_iter().filter(|node| !replica.is_reachable(*node)) {
            self.silent.entry(node).or_insert_with(Instant::now);
        }
        self.silent.retain(|node, since| !replica.is_reachable(*node) || since.elapsed() < RECOVERY_TIMEOUT);
        self.silent.values().any(|since| since.elapsed() < RECOVERY_TIMEOUT)
    }

    /// Connects to `smbd` and negotiates. Returns the forked process, and some fields of the NEGOTIATE
    /// response. A client expects these fields to have the same values after a reconnect.
    async fn connect(&mut self) -> Result<(Process, String), Unreached> {
        let rehearsals = &self.context.rehearsals;
        let main_process = self.smbd.processes.main_process;
        loop {
            let (public, moving) =
                (self.site.public_addresses.at_this_site(), self.context.server_addresses.moving());
            let (socket, to) = self.reach.prepare(main_process, public, &moving).await?;
            let source = socket.local_addr()?;
            let requests = rehearsals.expect(source);
            self.smbd.opens.key_filter.page().set_rehearsal_port(source.port());
            let connected = timeout(HANGS_AFTER / 2, socket.connect(to)).await;
            let connected = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
            let mut stream = connected.map_err(|error| Unreached::Blocked(to, error))?;
            TcpCounters::ignore_own_connection();
            let mut lines = reach::negotiate(&mut stream, to).await?;
            if !self.reach.confirm_listeners(main_process).await? {
                continue;
            }
            rehearsals.admit(source);
            self.smb_address = Some(to).filter(|to| !to.ip().is_loopback());
            lines.extend(self.reach.port());
            // With DFS, the servers may have different ServerGuids, so omit the first line, which contains
            // the GUID.
            return Ok((Process { stream, requests }, lines[usize::from(self.site.has_dfs)..].join("\n")));
        }
    }

    /// Runs the jobs that are due, and publishes all results. Returns whether `smbd` currently accepts jobs.
    async fn round(&mut self, process: Process) -> bool {
        let Context { replica, hooks, .. } = self.context;
        let opens = &self.smbd.opens;
        let storage = replica.read(|state| state.storage(replica.id()).map(|own| own.state));
        if opens.smbd.layout().is_err()
            || !matches!(
                storage,
                None | Some(StorageState::Attached | StorageState::Released | StorageState::Due)
            )
        {
            return false;
        }
        if !opens.smbd.shares.is_complete() {
            return true;
        }
        self.plan.scan().await;
        self.plan.follow_machine().await;
        self.plan.follow_clients();
        for key in self.hanging.take_retries(self.plan.mounts()) {
            if let Some(job) = self.plan.job(&key) {
                job.try_again();
            }
        }
        if let Some(_in_use) = hooks.use_storage() {
            self.run_jobs(process).await;
        }
        let may_wait = self.may_wait();
        for key in self.hanging.processes.keys() {
            let may_wait = may_wait || self.plan.is_on_declared_mount(key);
            if let Some(job) = self.plan.job(key) {
                job.note_hang(may_wait);
            }
        }
        if !self.has_databases {
            let opened = with_databases(&opens.smbd, replica, &opens.key_filter, |_| ());
            self.has_databases = matches!(timeout(HANGS_AFTER, opened).await, Ok(Some(())));
        }
        let takes_jobs = self.unanswered < 2;
        let text = "its smbd does not rehearse (after an upgrade, it needs a restart)";
        let about_shares = (!takes_jobs).then(|| Topic::Standby.finding(text));
        let about_handles = self.other_failure().map(|text| Topic::Reclaim.finding(text));
        self.plan.publish(about_shares, about_handles).await;
        self.plan.follow_clients();
        takes_jobs
    }

    /// Checks the prerequisites for a reclaim that `smbd` does not test itself, such as a network route to
    /// the client. Returns a description of the first problem.
    fn other_failure(&mut self) -> Option<String> {
        // Check the routes to the clients of the rehearsed handles. These lookups also tell this node which
        // network link leads to its clients. A node that holds all handles itself rehearses none, so always
        // include the client of one arbitrary open.
        let first = |state: &State| state.opens().next().map(|open| open.description.client_address.clone());
        let any = self.context.replica.read(first);
        let sampled =
            self.plan.handles.iter().filter_map(|(_, job)| str::from_utf8(&job.rehearsal.client).ok());
        let clients = sampled
            .chain(any.as_deref())
            .filter_map(|client| Some(client.parse::<IpAddr>().ok()?.to_canonical()));
        let mut clients =
            clients.filter(|client| !matches!(client, IpAddr::V6(ip) if ip.is_unicast_link_local()));
        // A missing route to the subnet of a public address is fine, because adding the address adds the
        // route.
        let subnets = Vec::from_iter(
            self.site.public_addresses.at_this_site().iter().filter_map(PublicAddressConfig::subnet),
        );
        let lacks_route = |client: &IpAddr| {
            self.reach.route_to(*client).is_err() && !subnets.iter().any(|subnet| subnet.contains(client))
        };
        Some(match clients.find(lacks_route) {
            Some(client) => format!("it has no route to a client: see `ip route get {client}`"),
            None if !self.has_databases => "it cannot open Samba's databases: run `holdfast doctor`".into(),
            None if self.hanging.processes.len() >= HANGING_MAX => {
                "its rehearsals hang: check the storage".into()
            }
            None => return None,
        })
    }

    /// Returns the jobs for a round in the order in which they run. The flag says whether a job is urgent.
    fn order(&self) -> Vec<(Key, bool)> {
        let suspects = self.context.observations.suspects.borrow();
        let mut due = Vec::new();
        for (key, job) in self.plan.due().filter(|(key, _)| !self.hanging.blocks(key, &self.plan)) {
            let probe = match &key {
                Key::Share(share) => Some(Probe::Share(share.clone())),
                Key::Handle(_) => None,
            };
            // Treat a share that is suspected of a fault as urgent, because remediation is waiting for a
            // fresh result.
            let is_awaited = probe.as_ref().is_some_and(|probe| {
                suspects.new.contains(probe)
                    || (suspects.all.contains(probe) && job.tried_at.elapsed() > PAUSE_MAX)
            });
            let is_urgent = is_awaited || job.is_urgent();
            let is_handle = probe.is_none();
            if is_urgent || is_handle || !self.was_cut_short {
                let is_first = is_awaited || (is_urgent && self.plan.is_in_use(&key));
                let can_follow_others = !self.plan.needs_new_process(&key);
                let position = Position {
                    is_handle,
                    can_follow_others,
                    can_wait: !is_first,
                    urgency: job.urgency,
                    tried_at: job.tried_at,
                };
                due.push((position, (key, is_urgent)));
            }
        }
        due.sort();
        due.into_iter().map(|(_, job)| job).collect()
    }

    async fn run_jobs(&mut self, mut process: Process) {
        let round_at = Instant::now();
        let next_round_at = round_at + self.interval();
        let order = self.order();
        self.was_cut_short = false;
        let mut is_first = true;
        let mut has_begun_with_share = false;
        let mut has_logged_on = false;
        for (key, is_urgent) in order {
            let is_handle = matches!(key, Key::Handle(_));
            let due_at = if is_handle { &mut self.handles_due_at } else { &mut self.shares_due_at };
            if (!is_urgent && *due_at > next_round_at) || (has_logged_on && self.plan.needs_new_process(&key))
            {
                continue;
            }
            // Wait for the `smbd` process to ask for a job. After the first job, use a short timeout, because
            // the process may be slow to disconnect from the previous job's share. The round then ends
            // instead of stalling.
            let request = timeout(if is_first { HANGS_AFTER } else { POLL_INTERVAL }, process.next()).await;
            let has_time = is_first || round_at.elapsed() < INTERVAL;
            let Some((None, reply)) = request.ok().flatten().filter(|_| has_time) else {
                self.unanswered += u32::from(is_first);
                self.was_cut_short = has_begun_with_share;
                return;
            };
            has_begun_with_share |= !is_handle;
            has_logged_on |= is_handle;
            self.unanswered = 0;
            is_first = false;
            let job = self.plan.job(&key).expect("the plan does not change during a round");
            let share = self.smbd.opens.smbd.shares.spelling(&job.rehearsal.share);
            let _ = reply.send(Reply::Rehearse(Box::new(Rehearsal { share, ..job.rehearsal.clone() })));
            let began_at = Instant::now();
            let has_failed_before = job.failure().is_some();
            match timeout(HANGS_AFTER, process.next()).await {
                Ok(Some((Some(result), _))) => {
                    if !is_urgent {
                        let pause = Duration::from_nanos(result.cpu_ns).saturating_mul(PAUSE_FACTOR);
                        *due_at = (round_at.max(*due_at) + pause.min(PAUSE_MAX)).min(round_at + PAUSE_MAX);
                    }
                    job.note(began_at, Attempt::Answered(result));
                    match job.failure() {
                        None if has_failed_before && !is_urgent => self.plan.retry_failures(),
                        Some(_) if !has_failed_before && !is_handle => self.plan.retry_shares_in_use(),
                        _ => {}
                    }
                }
                Ok(_) => {
                    // Slow down if the job keeps crashing `smbd`, because each panic may write a core dump
                    // and send a mail.
                    if has_failed_before {
                        *due_at = round_at + PAUSE_MAX;
                    }
                    return job.note(began_at, Attempt::Died);
                }
                Err(_) => {
                    self.hanging.processes.insert(key, process);
                    return self.plan.retry_shares_in_use();
                }
            }
        }
    }
}
