//! Does the steps of a takeover again and again, so that the verdict rests on what has just worked.
//!
//! In each round the sidecar connects to its own `smbd` and negotiates. The process that `smbd` has forked
//! for that connection then enters shares, and tries to reclaim handles of other nodes up to the grant.
//!
//! A process that hangs is not killed: it may be unable to exit, and with libcephfs it would leave a session
//! behind. Its job counts as failed until it answers, and the other jobs go on in new processes.
//!
//! Limit: users and `[homes]` are tried only through their handles.

mod handles;
mod job;
mod plan;
mod reach;
mod shares;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use frame::Reply;
use futures::FutureExt;
use proto::pb::ops::v1::Cost;
use statedb::{State, StorageState};
use steering::public_addresses::{ClusterAddresses, PublicAddressConfig};
use support::checks::{CheckResult, HURRIED_INTERVAL, Probe};
use support::health_warning::{Kind, Topic, finding};
use support::mounts::Mounts;
use support::survey::Found;
use support::tcp_table::TcpCounters;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use self::job::Attempt;
use self::plan::{Key, Plan};
pub use self::reach::is_reachable;
use self::reach::{Reach, Unreached};
use crate::lifecycle::incarnation::Incarnation;
use crate::lifecycle::registrar::Registrar;
use crate::opens::orphans::databases::with_databases;
use crate::process::processes::is_ending_or_killed;
use crate::setup::context::{Context, OwnResults, RehearsalRequest};

const NEGOTIATE: Kind = Kind {
    topic: Topic::Negotiate,
    what: "the response to a NEGOTIATE",
    advice: "a client would not reconnect: compare `testparm -sv`, and turn off what only a newer Samba has",
    cost: Cost::Protection,
    is_complete: false,
};

/// The pause between two rounds while any node has a fault, and the longest round.
const INTERVAL: Duration = Duration::from_secs(2);

/// The pauses while no node has a fault, on a node with clients and on one without. A round costs about 30
/// ms, mostly for the new process of `smbd`.
const SERVING_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// How often a pause looks at the links and the mounts. That is cheap, and a change ends the pause.
const MACHINE_INTERVAL: Duration = Duration::from_secs(1);

/// How often a pause looks for urgent jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A step that takes this long has failed.
const HANGS_AFTER: Duration = Duration::from_secs(10);

/// How many processes may hang. As many again are reserved for the shares that have clients here.
const HANGING_MAX: usize = 4;

/// After a routine job, wait this many times as long as it took, up to the maximum. That limits shares and
/// handles to 0.25 % of a core each.
const PAUSE_FACTOR: u32 = 400;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// After a node's death, its locks can block the storage or CTDB for this long. OCFS2 takes 68 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// What a node's rehearsals need to know of its configuration.
#[derive(Clone, Debug)]
pub struct Site {
    /// The addresses at which `smbd` must be able to listen.
    pub public_addresses: Arc<ClusterAddresses>,
    /// With DFS, the servers may have different names.
    pub has_dfs: bool,
    /// Whether `[storage]` says that all nodes have the storage at once.
    pub shares_storage: bool,
    /// The file for `Roots`.
    pub roots: PathBuf,
}

impl Site {
    /// Whether something may bring the storage only at a takeover: a hook, or a cluster manager.
    fn storage_moves(&self, context: &Context, shares_opens: bool) -> bool {
        !self.shares_storage
            && !shares_opens
            && (self.public_addresses.get().is_empty() || context.hooks.exist())
    }
}

/// Rehearses with each incarnation. Never returns.
pub(crate) async fn run(registrar: Arc<Registrar>, site: Site) {
    let (context, mut phase) = (&registrar.context, registrar.phase());
    loop {
        if !context.replica.read(State::protects) {
            context.replica.until(State::protects).await;
            // The clients from before pass the gate again, and one that is at the wrong node waits there.
            sleep(INTERVAL / 2).await;
            while context.requests.age() > POLL_INTERVAL {
                sleep(POLL_INTERVAL).await;
            }
        }
        let Some(smbd) = registrar.running().filter(|it| !it.ended().is_cancelled()) else {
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
        };
        smbd.ended().run_until_cancelled(rehearser.repeat()).await;
        [Topic::Reach, Topic::Share, Topic::Reclaim]
            .into_iter()
            .for_each(|topic| context.survey.forget(topic));
        context.checks.suspend(is_rehearsed);
        context.rehearsals.own.send_replace(OwnResults::default());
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
    plan: Plan<'a>,
    hanging: Hanging,
    /// How many processes in a row have not asked for a job.
    unanswered: u32,
    /// When the next routine job of each kind may begin.
    shares_due_at: Instant,
    handles_due_at: Instant,
    /// Whether shares have used up the last round, so that handles get the next. Some modules take seconds to
    /// leave a share.
    was_cut_short: bool,
    /// Since when each unreachable node has been so.
    silent: BTreeMap<statedb::NodeId, Instant>,
    /// Whether this sidecar could open the databases, as it must to place orphans.
    has_databases: bool,
}

/// The processes whose jobs have not returned.
#[derive(Default)]
struct Hanging {
    processes: BTreeMap<Key, Process>,
    /// How often such processes were given up, when that last happened, and the mounts of `smbd` then.
    retries: u32,
    retried_at: Option<Instant>,
    mounts: Mounts,
}

impl Hanging {
    fn blocks(&self, key: &Key, plan: &Plan<'_>) -> bool {
        let max = if plan.is_in_use(key) { 2 * HANGING_MAX } else { HANGING_MAX };
        self.processes.contains_key(key) || self.processes.len() >= max
    }

    /// The jobs that can be tried again: their processes have answered, or their mounts may be new ones. Each
    /// attempt of the second kind may leave another process hanging, so it has a backoff.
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
    /// Its next request. `None` if it has exited.
    async fn next(&mut self) -> Option<RehearsalRequest> {
        tokio::select! {
            biased;
            request = self.requests.recv() => request,
            _ = self.stream.read_u8() => None,
        }
    }
}

impl Rehearser<'_> {
    /// Returns when `smbd` is being stopped, which is no fault.
    async fn repeat(&mut self) {
        // A new `smbd` registers before it listens.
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
                    let found = Found { facts: vec![NEGOTIATE.facts([("", response)])], ..Found::default() };
                    self.context.survey.prove(Topic::Reach, began_at, found);
                    self.context.checks.note(Probe::Link, began_at, CheckResult::Works, "");
                    self.context.checks.note(Probe::Negotiate, began_at, CheckResult::Works, "");
                    counts_at = began_at;
                    has_failed = false;
                    let takes_jobs = self.round(process).await;
                    self.pause(takes_jobs).await;
                }
                Err(why) => {
                    self.reach.has_failed();
                    let hangs = matches!(why, Unreached::Silent);
                    if (std::mem::replace(&mut has_failed, true) || hangs) && Instant::now() >= counts_at {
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

    fn report_unreached(&self, began_at: Instant, why: &Unreached, is_excused: bool) {
        use CheckResult::{Fails, Overloaded, RefusesNewcomers, Unspecified, Works};

        let Context { checks, survey, rehearsals, .. } = self.context;
        let (link, negotiate) = match why {
            Unreached::LinkDown(_) | Unreached::NoInterface(..) => (Fails, Unspecified),
            // These say nothing about clients.
            Unreached::Denied(_) | Unreached::Untried(_) => (Works, Unspecified),
            Unreached::Silent if is_excused => (Works, Unspecified),
            // This is how every limit shows: that of processes, of descriptors, of memory or of time.
            Unreached::Silent | Unreached::Closed(_) => (Works, Overloaded),
            // A firewall may block only the connections of this machine.
            Unreached::Blocked(..) if rehearsals.of_cluster.borrow().is_reached => (Works, Unspecified),
            // Processes of clients that were stopped too have been killed by their timers.
            Unreached::Stopped if !self.plan.has_clients() => (Works, Fails),
            Unreached::Stopped | Unreached::Blocked(..) | Unreached::Other(_) => (Works, RefusesNewcomers),
        };
        let reason = why.to_string();
        checks.note(Probe::Link, began_at, link, if link == Works { "" } else { &reason });
        checks.note(Probe::Negotiate, began_at, negotiate, &reason);
        if matches!(why, Unreached::LinkDown(_)) {
            // A missing carrier is no mistake in the setup, even if this sidecar has never seen one.
            checks.note_has_worked(&Probe::Link, 0);
        }
        if !matches!(why, Unreached::Blocked(..)) {
            rehearsals.own.send_modify(|own| own.smb_address = None);
        }
        let serves = is_excused || (link == Works && self.plan.has_clients());
        let cost = if serves { Cost::Protection } else { Cost::Service };
        let findings = vec![finding(cost, format!("new clients cannot reach it: {reason}"))];
        survey.prove(
            Topic::Reach,
            began_at,
            Found { findings, faults: (!is_excused).into(), ..Found::default() },
        );
    }

    /// Waits for the next round. If `smbd` takes jobs, an urgent one ends the wait.
    async fn pause(&mut self, takes_jobs: bool) {
        let began_at = Instant::now();
        let mut looked_at = began_at;
        let mut of_cluster = self.context.rehearsals.of_cluster.subscribe();
        loop {
            sleep(POLL_INTERVAL).await;
            if !self.reach.has_tried(&self.site.public_addresses.get()) {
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
        let suspects = self.context.checks.suspects.borrow();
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

    /// Whether a step may hang because another node has died, and not because of this one.
    fn may_wait(&mut self) -> bool {
        let replica = &self.context.replica;
        let others = replica.read(|state| Vec::from_iter(state.nodes().map(|(node, _)| node)));
        for node in others.into_iter().filter(|node| *node != replica.id() && !replica.is_reachable(*node)) {
            self.silent.entry(node).or_insert_with(Instant::now);
        }
        self.silent.retain(|node, since| !replica.is_reachable(*node) || since.elapsed() < RECOVERY_TIMEOUT);
        self.silent.values().any(|since| since.elapsed() < RECOVERY_TIMEOUT)
    }

    /// Returns the new process, and what a client compares in its response.
    async fn connect(&mut self) -> Result<(Process, String), Unreached> {
        let rehearsals = &self.context.rehearsals;
        let (socket, to) =
            self.reach.prepare(self.smbd.processes.main_process, self.site.public_addresses.get()).await?;
        let source = socket.local_addr()?;
        let requests = rehearsals.expect(source);
        self.smbd.opens.key_filter.page().set_rehearsal_port(source.port());
        let connected =
            timeout(HANGS_AFTER / 2, socket.connect(to)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let mut stream = connected.map_err(|error| Unreached::Blocked(to, error))?;
        TcpCounters::ignore_own_connection();
        let mut lines = reach::negotiate(&mut stream, to).await?;
        rehearsals.admit(source);
        rehearsals.own.send_modify(|own| own.smb_address = Some(to).filter(|to| !to.ip().is_loopback()));
        lines.extend(self.reach.port());
        Ok((Process { stream, requests }, lines[usize::from(self.site.has_dfs)..].join("\n")))
    }

    /// Does the jobs that are due, and publishes all results. Returns whether `smbd` takes jobs now.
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
            self.plan.job(&key).into_iter().for_each(job::Job::try_again);
        }
        if let Some(_in_use) = hooks.use_storage() {
            self.run_jobs(process).await;
        }
        let may_wait = self.may_wait();
        for key in self.hanging.processes.keys() {
            let may_wait = may_wait || self.plan.is_on_declared_mount(key);
            self.plan.job(key).into_iter().for_each(|job| job.note_hang(may_wait));
        }
        if !self.has_databases {
            let opened = with_databases(&opens.smbd, replica, &opens.key_filter, |_| ());
            self.has_databases = matches!(timeout(HANGS_AFTER, opened).await, Ok(Some(())));
        }
        let takes_jobs = self.unanswered < 2;
        let text = "its smbd does not rehearse (after an upgrade, it needs a restart)";
        let about_shares = (!takes_jobs).then(|| Topic::Standby.finding(Cost::Attention, text));
        let about_handles = self.other_failure().map(|text| finding(Cost::Protection, text));
        self.plan.publish(about_shares, about_handles).await;
        self.plan.follow_clients();
        takes_jobs
    }

    /// What a reclaim needs besides `smbd`.
    fn other_failure(&mut self) -> Option<String> {
        // The serving node rehearses no handle, but needs the link of its clients, too.
        let first = |state: &State| state.opens().next().map(|open| open.description.client_address.clone());
        let any = self.context.replica.read(first);
        let sampled =
            self.plan.handles.iter().filter_map(|(_, job)| str::from_utf8(&job.rehearsal.client).ok());
        let clients = sampled
            .chain(any.as_deref())
            .filter_map(|client| Some(client.parse::<IpAddr>().ok()?.to_canonical()));
        let mut clients =
            clients.filter(|client| !matches!(client, IpAddr::V6(ip) if ip.is_unicast_link_local()));
        // The route to such a subnet comes with the public address.
        let subnets =
            Vec::from_iter(self.site.public_addresses.get().iter().filter_map(PublicAddressConfig::subnet));
        let lacks_route = |client: &IpAddr| {
            self.reach.route_to(*client).is_err() && !subnets.iter().any(|subnet| subnet.contains(client))
        };
        Some(match clients.find(lacks_route) {
            Some(client) => format!("it has no route to a client: see `ip route get {client}`"),
            None if !self.has_databases => {
                "it cannot open Samba's databases: run `holdfast samba check`".into()
            }
            None if self.hanging.processes.len() >= HANGING_MAX => {
                "its rehearsals hang: check the storage".into()
            }
            None => return None,
        })
    }

    /// The jobs of a round in their order, each with whether it is urgent.
    fn order(&self) -> Vec<(Key, bool)> {
        let suspects = self.context.checks.suspects.borrow();
        let mut due = Vec::new();
        for (key, job) in self.plan.due().filter(|(key, _)| !self.hanging.blocks(key, &self.plan)) {
            let probe = match &key {
                Key::Share(share) => Some(Probe::Share(share.clone())),
                Key::Handle(_) => None,
            };
            // Remediation needs a new result of each suspect, however many shares take turns.
            let is_awaited = probe.as_ref().is_some_and(|probe| {
                suspects.new.contains(probe)
                    || (suspects.all.contains(probe) && job.tried_at.elapsed() > PAUSE_MAX)
            });
            let is_urgent = is_awaited || job.is_urgent();
            let is_handle = probe.is_none();
            if is_urgent || is_handle || !self.was_cut_short {
                let is_first = is_awaited || (is_urgent && self.plan.is_in_use(&key));
                due.push(((is_handle, !is_first, job.urgency, job.tried_at), (key, is_urgent)));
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
        for (key, is_urgent) in order {
            let is_handle = matches!(key, Key::Handle(_));
            let due_at = if is_handle { &mut self.handles_due_at } else { &mut self.shares_due_at };
            if !is_urgent && *due_at > next_round_at {
                continue;
            }
            // The process may still be leaving the previous share.
            let request = timeout(if is_first { HANGS_AFTER } else { POLL_INTERVAL }, process.next()).await;
            let (Ok(Some((None, reply))), true) = (request, is_first || round_at.elapsed() < INTERVAL) else {
                self.unanswered += u32::from(is_first);
                self.was_cut_short = has_begun_with_share;
                return;
            };
            has_begun_with_share |= !is_handle;
            self.unanswered = 0;
            is_first = false;
            let job = self.plan.job(&key).expect("the plan does not change during a round");
            let _ = reply.send(Reply::Rehearse(Box::new(job.rehearsal.clone())));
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
                    // Each panic may write a core and send a mail.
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
