//! Does the steps of a takeover again and again, so that the verdict rests on what has just worked.
//!
//! In each round the sidecar connects to its own `smbd` and negotiates. The process that `smbd` has forked
//! for that connection then enters shares, and tries to reclaim handles of other nodes up to the grant.
//!
//! A process that hangs is not killed: it may be unable to exit, and with libcephfs it would leave a session
//! behind. Its job counts as failed until it answers, and the other jobs go on in new processes.
//!
//! Limit: users and `[homes]` are tried only through their handles. Thousands of shares take many minutes.

mod jobs;
mod reach;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use frame::{Rehearsal, Rehearsed, Reply};
use futures::FutureExt;
use proto::pb::ops::v1::Cost;
use statedb::{ShareName, State, StorageState};
use support::health_warning::{Kind, Topic, finding};
use support::os;
use support::survey::Found;
use support::tcp_table::TcpCounters;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use self::jobs::{Circumstances, FAULTS_MAX, Job, Key, Roots, SAMPLE_LEN};
use self::reach::Reach;
pub use self::reach::is_reachable;
use crate::lifecycle::incarnation::Incarnation;
use crate::lifecycle::registrar::Registrar;
use crate::opens::orphans::databases::with_databases;
use crate::process::processes::is_ending_or_killed;
use crate::setup::context::{Context, RehearsalRequest};

const NEGOTIATE: Kind = Kind {
    topic: Topic::Negotiate,
    what: "the response to a NEGOTIATE",
    advice: "a client would not reconnect: compare `testparm -sv`, and turn off what only a newer Samba has",
    cost: Cost::Protection,
    is_complete: false,
};

/// The pause between two rounds, and before a failure is tried again.
const INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// While no node has a fault, the pause grows to this. A round costs `smbd` and the sidecar about 30 ms.
const INTERVAL_MAX: Duration = Duration::from_secs(5);

/// How often a new sample of handles is drawn.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// A step that takes this long has failed.
const HANGS_AFTER: Duration = Duration::from_secs(10);

/// How many processes may hang.
const HANGING_MAX: usize = 4;

/// Shares and handles each get one part in this many of a core, but wait no longer than the maximum.
const PAUSE_FACTOR: u32 = 400;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// After a node's death, its locks can block the storage or CTDB for this long. OCFS2 takes 68 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// What a node's rehearsals need to know of its configuration.
#[derive(Clone, Debug)]
pub struct Site {
    /// The addresses at which `smbd` must be able to listen.
    pub public_addresses: Vec<IpAddr>,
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
        !self.shares_storage && !shares_opens && (self.public_addresses.is_empty() || context.hooks.exist())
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
            while context.requests.age() > RETRY_INTERVAL {
                sleep(RETRY_INTERVAL).await;
            }
        }
        let Some(smbd) = registrar.running().filter(|it| !it.ended().is_cancelled()) else {
            let _ = timeout(RETRY_INTERVAL, phase.changed()).await;
            continue;
        };
        let file = site.roots.clone();
        let roots = os::run_blocking(move || serde_json::from_slice(&fs::read(file).ok()?).ok()).await;
        let mut rehearser = Rehearser {
            context,
            site: &site,
            smbd: &smbd,
            roots: roots.unwrap_or_default(),
            reach: Reach::default(),
            jobs: BTreeMap::new(),
            hanging: BTreeMap::new(),
            retries: (0, Instant::now(), Vec::new()),
            jobs_due_at: [Instant::now(); 2],
            sample_due_at: Instant::now(),
            silent: BTreeMap::new(),
            has_databases: false,
            unanswered: 0,
            backoff: Duration::ZERO,
            had_files: BTreeSet::new(),
        };
        smbd.ended().run_until_cancelled(rehearser.repeat()).await;
        [Topic::Reach, Topic::Share, Topic::Reclaim].into_iter().for_each(|it| context.survey.forget(it));
        context.rehearsals.shared.send_modify(|it| (it.smb_address, it.failed_shares) = Default::default());
        smbd.ended().cancelled().await;
    }
}

struct Rehearser<'a> {
    context: &'a Context,
    site: &'a Site,
    smbd: &'a Incarnation,
    reach: Reach,
    jobs: BTreeMap<Key, Job>,
    roots: Roots,
    /// The shares that had files before the current drain.
    had_files: BTreeSet<ShareName>,
    hanging: BTreeMap<Key, Process>,
    /// How often and when jobs that hang were last retried, and the mounts of `smbd` then.
    retries: (u32, Instant, Vec<u8>),
    /// How many processes in a row have not asked for a job.
    unanswered: u32,
    /// What is added to the next pause.
    backoff: Duration,
    /// For shares, and for handles.
    jobs_due_at: [Instant; 2],
    sample_due_at: Instant,
    /// Since when each unreachable node has been so.
    silent: BTreeMap<statedb::NodeId, Instant>,
    /// Whether this sidecar could open the databases, as it must to place orphans.
    has_databases: bool,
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
    /// Returns when `smbd` is being stopped, which is no sickness.
    async fn repeat(&mut self) {
        // A new `smbd` registers before it listens.
        let (mut counts_at, mut has_failed) = (Instant::now() + HANGS_AFTER / 2, false);
        loop {
            let (began_at, may_wait) = (Instant::now(), self.may_wait());
            let connected = timeout(HANGS_AFTER, self.connect()).await;
            if is_ending_or_killed(self.smbd.processes.main_process) {
                return;
            }
            let (why, hangs) = match connected {
                Ok(Ok((process, response))) => {
                    let found = Found { facts: vec![NEGOTIATE.facts([("", response)])], ..Found::default() };
                    self.context.survey.prove(Topic::Reach, began_at, found);
                    (counts_at, has_failed) = (began_at, false);
                    match self.round(process).await {
                        true => sleep(RETRY_INTERVAL).await,
                        false => self.pause().await,
                    }
                    continue;
                }
                Ok(Err(error)) => (format!("{error:#}"), false),
                Err(_) => (
                    "smbd answers no NEGOTIATE in time: check the firewall, the load and its log".into(),
                    true,
                ),
            };
            self.reach.has_failed();
            let counts = (std::mem::replace(&mut has_failed, true) || hangs) && Instant::now() >= counts_at;
            if counts {
                self.context.rehearsals.shared.send_modify(|it| it.smb_address = None);
                let has_counted = self.context.survey.proof(Topic::Reach).is_some_and(|it| it.faults > 0);
                let is_excused = hangs && !has_counted && (may_wait || self.may_wait());
                let cost = if is_excused { Cost::Protection } else { Cost::Service };
                let found = Some(finding(cost, format!("clients cannot reach it: {why}"))).into();
                self.context.survey.prove(
                    Topic::Reach,
                    began_at,
                    Found { faults: (!is_excused).into(), ..found },
                );
            }
            sleep(if counts { INTERVAL } else { RETRY_INTERVAL }).await;
        }
    }

    /// Waits for the next round. A fault on any node shortens the wait: a sick node leaves only after a
    /// better one has tried the step again.
    async fn pause(&mut self) {
        sleep(INTERVAL).await;
        let mut shared = self.context.rehearsals.shared.subscribe();
        let has_fault = timeout(self.backoff, shared.wait_for(|it| it.has_fault)).await.is_ok();
        self.backoff = if has_fault {
            Duration::ZERO
        } else {
            (self.backoff + INTERVAL / 4).min(INTERVAL_MAX - INTERVAL)
        };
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

    async fn connect(&mut self) -> anyhow::Result<(Process, String)> {
        let public = &self.site.public_addresses;
        let (socket, to) = self.reach.prepare(self.smbd.processes.main_process, public).await?;
        let source = socket.local_addr()?;
        let requests = self.context.rehearsals.expect(source);
        self.smbd.opens.key_filter.page().set_rehearsal_port(source.port());
        let negotiated = async {
            let mut stream = socket.connect(to).await?;
            TcpCounters::ignore_own_connection();
            anyhow::Ok((reach::negotiate(&mut stream).await?, stream))
        };
        let (mut lines, stream) = negotiated.await.with_context(|| {
            format!("a NEGOTIATE at {to} fails (check the log of smbd, its limits, \"hosts deny\" and the firewall)")
        })?;
        self.context.rehearsals.admit(source);
        self.context
            .rehearsals
            .shared
            .send_modify(|it| it.smb_address = Some(to).filter(|to| !to.ip().is_loopback()));
        lines.extend(self.reach.port());
        Ok((Process { stream, requests }, lines[usize::from(self.site.has_dfs)..].join("\n")))
    }

    /// Does the jobs that are due, and reports all results. Returns whether urgent jobs are left.
    async fn round(&mut self, process: Process) -> bool {
        let (Context { replica, survey, hooks, .. }, opens) = (self.context, &self.smbd.opens);
        let is_fenced = |it| !matches!(it, StorageState::Attached | StorageState::Released);
        if opens.smbd.layout().is_err()
            || replica.read(|state| state.storage(replica.id()).is_some_and(|own| is_fenced(own.state)))
        {
            return false;
        }
        if !opens.smbd.shares.is_complete() {
            return opens.smbd.shares.error().is_none() && self.sample_due_at.elapsed() < INTERVAL;
        }
        self.plan().await;
        self.retry_hanging();
        let suspects = self.context.rehearsals.shared.borrow().suspects.clone();
        if let Some(_in_use) = hooks.use_storage() {
            self.run_jobs(process, &suspects).await;
        }
        if !self.has_databases {
            let opened = with_databases(&opens.smbd, replica, &opens.key_filter, |_| ());
            self.has_databases = matches!(timeout(HANGS_AFTER, opened).await, Ok(Some(())));
        }
        let (config, gate) = (opens.smbd.shares.config(), &self.smbd.gate);
        let is_released = hooks.known_drain().is_some() && hooks.exist();
        if !is_released {
            let with_files = self
                .jobs
                .iter()
                .filter(|(_, job)| job.result.as_ref().is_some_and(|it| !it.is_empty && !it.root.is_empty()));
            self.had_files = with_files.map(|((share, _), _)| share.clone()).collect();
        }
        let here = Circumstances {
            config: &config,
            released: if is_released { self.had_files.clone() } else { BTreeSet::new() },
            storage_moves: self.site.storage_moves(self.context, config.shares_opens()),
            entered: gate.processes().into_iter().flat_map(|process| gate.entered(process)).collect(),
            offered: config.shares.iter().filter(|it| opens.smbd.shares.is_offered(it)).count(),
        };
        // The probes of declared mounts can tell whose fault a hang is.
        let may_wait = self.may_wait() || !self.context.storage_mounts.is_empty();
        self.jobs.values_mut().for_each(|job| job.is_excused &= may_wait);
        let before = self.roots.clone();
        let [mut shares, mut handles] = jobs::judge(&self.jobs, &mut self.roots, &here);
        handles.findings.extend(self.other_failure().map(|text| finding(Cost::Protection, text)));
        let jobs = |of_handles| self.jobs.iter().filter(move |((_, open), _)| open.is_some() == of_handles);
        let failed = jobs(false).filter(|(_, job)| job.failure().is_some() && !job.is_excused);
        let failed = Vec::from_iter(failed.take(FAULTS_MAX).map(|((share, _), _)| share.to_string()));
        self.context
            .rehearsals
            .shared
            .send_modify(|it| (it.storage_moves, it.failed_shares) = (here.storage_moves, failed));
        if self.unanswered > 1 {
            let text = "its smbd does not rehearse (after an upgrade, it needs a restart)";
            shares.findings.push(Topic::Standby.finding(Cost::Attention, text));
        }
        if !shares.findings.is_empty() || jobs(false).all(|(_, job)| job.result.is_some()) {
            // If shares fail anywhere, these decide which node is better.
            let oldest = jobs(false).map(|(key, job)| (!is_among(key, &suspects), job.tried_at)).min();
            survey.prove(Topic::Share, oldest.map_or_else(Instant::now, |(_, at)| at), shares);
        }
        let oldest = jobs(true).map(|(_, job)| job.tried_at).min();
        survey.prove(Topic::Reclaim, oldest.unwrap_or_else(Instant::now), handles);
        if self.roots != before {
            let (file, text) = (self.site.roots.clone(), serde_json::to_vec(&self.roots).unwrap_or_default());
            // Without the file, a standby has nothing to compare after its next start.
            let _ = timeout(RETRY_INTERVAL, os::run_blocking(move || fs::write(file, text))).await;
        }
        self.hanging.len() < HANGING_MAX && self.unanswered < 2 && self.jobs.values().any(Job::is_urgent)
    }

    /// What a reclaim needs besides `smbd`.
    fn other_failure(&mut self) -> Option<String> {
        // The serving node has no sample, but needs the link of its clients, too.
        let any = self
            .context
            .replica
            .read(|state| state.opens().next().map(|it| it.description.client_address.clone()));
        let sampled = self.jobs.values().filter_map(|job| str::from_utf8(&job.rehearsal.client).ok());
        let clients =
            sampled.chain(any.as_deref()).filter_map(|it| Some(it.parse::<IpAddr>().ok()?.to_canonical()));
        let mut clients = clients.filter(|it| !matches!(it, IpAddr::V6(it) if it.is_unicast_link_local()));
        Some(match clients.find(|client| self.reach.route_to(*client).is_err()) {
            Some(client) => format!("it has no route to a client: see `ip route get {client}`"),
            None if !self.has_databases => {
                "it cannot open Samba's databases: run `holdfast samba check`".into()
            }
            None if self.hanging.len() >= HANGING_MAX => "its rehearsals hang: check the storage".into(),
            None => return None,
        })
    }

    /// Tries a job again when its process has answered, or, with a backoff, when its mount may be a new one.
    fn retry_hanging(&mut self) {
        self.hanging.retain(|_, process| process.next().now_or_never().is_none());
        let (count, at, known) = &mut self.retries;
        if !self.hanging.is_empty() && at.elapsed() > HANGS_AFTER * 2_u32.saturating_pow(*count) {
            let mounts =
                fs::read(format!("/proc/{}/mountinfo", self.smbd.processes.main_process)).unwrap_or_default();
            if mounts != *known {
                self.retries = (*count + 1, Instant::now(), mounts);
                self.hanging.clear();
            }
        }
    }

    /// Makes the jobs follow `smb.conf` and the replicated state. A handle that fails stays in the sample.
    async fn plan(&mut self) {
        let (replica, shares) = (&self.context.replica, &self.smbd.opens.smbd.shares);
        let (config, here, mut known) = (shares.config(), replica.id(), std::mem::take(&mut self.jobs));
        for section in config.shares.iter().filter(|it| shares.is_offered(it)) {
            // If the path has variables, the part before them is entered.
            let Some(directory) = section.fixed_directory().map(|it| it.as_str().into()) else { continue };
            let (key, share) = ((section.name.clone(), None), section.name.as_str().into());
            let rehearsal =
                Rehearsal { share, directory, has_fixed_path: section.has_fixed_path(), ..<_>::default() };
            let job = Job::renewed(known.remove(&key), rehearsal);
            self.jobs.insert(key, job);
        }
        known.retain(|(_, open), _| open.is_some());
        let mut drawn = Vec::new();
        if Instant::now() >= self.sample_due_at && known.values().all(|job| job.result.is_some()) {
            known.retain(|_, job| job.is_suspect || job.failure().is_some());
            let opens = replica.read(State::copy_opens);
            // A microsecond for each open.
            let cost = Duration::from_micros(replica.read(State::opens_len) as u64);
            drawn = os::run_blocking(move || jobs::sample(&opens, here)).await;
            let pause = if drawn.is_empty() { Duration::ZERO } else { SAMPLE_INTERVAL };
            self.sample_due_at = Instant::now() + pause.max(cost * PAUSE_FACTOR / 4);
        }
        drawn.retain(|key| !known.contains_key(key));
        let known = known.into_iter().map(|(key, job)| (key, Some(job))).take(2 * SAMPLE_LEN);
        for (key, job) in known.chain(drawn.into_iter().map(|key| (key, None))) {
            let open = replica.read(|state| state.open(key.1?).cloned());
            let Some(rehearsal) = open.and_then(|open| jobs::reclaim_of(&open, here, &config)) else {
                continue;
            };
            // The client's own change explains a single failure.
            let job = job.filter(|job| !job.is_suspect || job.rehearsal == rehearsal);
            self.jobs.insert(key, Job::renewed(job, rehearsal));
        }
    }

    async fn run_jobs(&mut self, mut process: Process, suspects: &[String]) {
        let (round_at, mut due) = (Instant::now(), Vec::new());
        for (key, job) in &mut self.jobs {
            if self.hanging.contains_key(key) || self.hanging.len() >= HANGING_MAX {
                job.tried_at = round_at.checked_sub(HANGS_AFTER).unwrap_or(round_at);
            } else if key.1.is_none() || job.result.as_ref().is_none_or(|it| !it.failure.is_empty()) {
                due.push((key, job));
            }
        }
        // Suspects take turns with the other shares, of which there may be thousands.
        let are_first: bool = rand::random();
        let is_first = |key: &Key| is_among(key, suspects) && are_first;
        // A round may end before the handles, if it takes long to leave a share.
        let is_overdue = |job: &Job| job.tried_at.max(self.jobs_due_at[1]) + 2 * INTERVAL_MAX < round_at;
        if !are_first && due.iter().any(|(key, job)| key.1.is_some() && is_overdue(job)) {
            due.retain(|(key, job)| key.1.is_some() || job.is_urgent());
        }
        // After a handle, the process has the configuration of that handle's client.
        due.sort_by_key(|(key, job)| (key.1.is_some(), !job.is_urgent(), !is_first(key), job.tried_at));
        let mut is_new = true;
        for (key, job) in due.into_iter().take_while(|_| round_at.elapsed() < INTERVAL) {
            let due_at = &mut self.jobs_due_at[usize::from(key.1.is_some())];
            if !job.is_urgent() && *due_at > round_at + INTERVAL + self.backoff {
                continue;
            }
            // The process may still be leaving the previous share.
            let within = if is_new { HANGS_AFTER } else { RETRY_INTERVAL };
            let Ok(Some((None, reply))) = timeout(within, process.next()).await else {
                self.unanswered += u32::from(is_new);
                return;
            };
            (self.unanswered, is_new) = (0, false);
            let _ = reply.send(Reply::Rehearse(Box::new(job.rehearsal.clone())));
            let (began_at, failed) =
                (Instant::now(), |why: &str| Rehearsed { failure: why.into(), ..<_>::default() });
            match timeout(HANGS_AFTER, process.next()).await {
                Ok(Some((Some(result), _))) => {
                    let pause = Duration::from_nanos(result.cpu_ns).saturating_mul(PAUSE_FACTOR);
                    *due_at = (round_at.max(*due_at) + pause).min(round_at + PAUSE_MAX);
                    if !job.may_be_deleted(&result, &self.smbd.opens.smbd.shares) {
                        job.note(began_at, result, false);
                    }
                }
                Ok(_) => {
                    // Each panic may write a core and send a mail.
                    *due_at = job.failure().map_or(*due_at, |_| round_at + PAUSE_MAX);
                    return job.note(began_at, failed("the process of smbd has died: see its log"), false);
                }
                Err(_) => {
                    job.note(
                        began_at,
                        failed("the storage does not answer: check it, and its network"),
                        true,
                    );
                    return drop(self.hanging.insert(key.clone(), process));
                }
            }
        }
    }
}

fn is_among((share, _): &Key, names: &[String]) -> bool {
    names.iter().any(|name| name == share.as_str())
}
