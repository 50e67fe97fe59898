//! Does the steps of a takeover again and again, so that the verdict rests on what has just worked.
//!
//! In each round the sidecar connects to its own `smbd` and negotiates. The process that `smbd` has forked
//! for that connection then enters shares, and tries to reclaim handles of other nodes up to the grant.
//!
//! A process that hangs is not killed: it may be unable to exit, and with libcephfs it would leave a session
//! behind. Its job counts as failed until it answers, and the other jobs go on in new processes.

mod jobs;
mod reach;

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use frame::{Rehearsal, Rehearsed, Reply};
use futures::FutureExt;
use proto::pb::ops::v1::Cost;
use statedb::{State, StorageState};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use self::jobs::{Circumstances, Job, Key, Roots, SAMPLE_LEN};
use self::reach::Reach;
use super::context::{Context, RehearsalRequest};
use super::incarnation::Incarnation;
use super::orphans::databases::with_databases;
use super::processes::is_ending_or_killed;
use super::registrar::Registrar;
use crate::support::health_warning::{Kind, Topic, finding};
use crate::support::os;
use crate::support::survey::Found;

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

/// How often a new sample of handles is drawn.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// A step that takes this long has failed.
const HANGS_AFTER: Duration = Duration::from_secs(10);

/// How many processes may hang.
const HANGING_MAX: usize = 4;

/// Jobs are delayed so that they take one part in this many of a core, but by no more than the maximum.
const PAUSE_FACTOR: u32 = 400;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// After a node's death, its locks can block the storage or CTDB for this long. OCFS2 takes 68 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// What a node's rehearsals need to know of its configuration.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    pub(crate) public_addresses: Vec<IpAddr>,
    /// With DFS, the servers may have different names.
    pub(crate) has_dfs: bool,
    /// Whether `[storage]` says that all nodes have the storage at once.
    pub(crate) shares_storage: bool,
    /// The file for [`Roots`].
    pub(crate) roots: PathBuf,
}

impl Site {
    /// Whether something may bring the storage only at a takeover: a hook, or a cluster manager.
    fn storage_moves(&self, context: &Context, shares_opens: bool) -> bool {
        !self.shares_storage && !shares_opens && (self.public_addresses.is_empty() || context.hooks.exist())
    }
}

/// Rehearses with each incarnation. Never returns.
pub(super) async fn run(registrar: Arc<Registrar>, site: Site) {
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
        let (now, roots) = (Instant::now(), roots.unwrap_or_default());
        let (reach, jobs, hanging, silent, has_databases) = Default::default();
        let (site, jobs_due_at, sample_due_at) = (&site, now, now);
        let smbd = &*smbd;
        let mut rehearser = Rehearser {
            context,
            site,
            smbd,
            reach,
            jobs,
            roots,
            hanging,
            jobs_due_at,
            sample_due_at,
            silent,
            has_databases,
        };
        smbd.ended().run_until_cancelled(rehearser.repeat()).await;
        [Topic::Reach, Topic::Share, Topic::Reclaim].into_iter().for_each(|it| context.survey.forget(it));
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
    hanging: BTreeMap<Key, Process>,
    jobs_due_at: Instant,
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
                    sleep(if self.round(process).await { RETRY_INTERVAL } else { INTERVAL }).await;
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
                let is_excused = hangs && (may_wait || self.may_wait());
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
        let port = socket.local_addr()?.port();
        let requests = self.context.rehearsals.expect(port);
        self.smbd.opens.key_filter.set_rehearsal_port(port);
        let negotiated = async {
            let mut stream = socket.connect(to).await?;
            anyhow::Ok((reach::negotiate(&mut stream).await?, stream))
        };
        let (mut lines, stream) = negotiated.await.with_context(|| {
            format!("a NEGOTIATE at {to} fails (check the log of smbd, its limits, \"hosts deny\" and the firewall)")
        })?;
        self.context.rehearsals.admit(port);
        lines.extend(public.first().map(|_| format!("port {}", to.port())));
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
            return opens.smbd.shares.error().is_none() && self.jobs_due_at.elapsed() < INTERVAL;
        }
        self.plan().await;
        self.hanging.retain(|_, process| process.next().now_or_never().is_none());
        if let Some(_in_use) = hooks.use_storage() {
            self.run_jobs(process).await;
        }
        if !self.has_databases {
            let opened = with_databases(&opens.smbd, replica, &opens.key_filter, |_| ());
            self.has_databases = matches!(timeout(HANGS_AFTER, opened).await, Ok(Some(())));
        }
        let (config, gate) = (opens.smbd.shares.config(), &self.smbd.gate);
        let here = Circumstances {
            config: &config,
            storage_moves: self.site.storage_moves(self.context, config.shares_opens()),
            entered: gate.processes().into_iter().flat_map(|process| gate.entered(process)).collect(),
            // The probes of declared mounts can tell whose fault it is.
            may_wait: self.may_wait() || !self.context.storage_mounts.is_empty(),
        };
        self.context.rehearsals.set_storage_moves(here.storage_moves);
        let before = self.roots.clone();
        let [shares, mut handles] = jobs::judge(&self.jobs, &mut self.roots, &here);
        let text = "it cannot open Samba's databases to place handles there: run `holdfast samba check`";
        handles.findings.extend((!self.has_databases).then(|| finding(Cost::Protection, text)));
        for (topic, found) in [(Topic::Share, shares), (Topic::Reclaim, handles)] {
            let jobs =
                || self.jobs.iter().filter(|((_, open), _)| open.is_some() == (topic == Topic::Reclaim));
            if found.faults > 0 || topic == Topic::Reclaim || jobs().all(|(_, job)| job.result.is_some()) {
                let tried_at = jobs().map(|(_, job)| job.tried_at).min();
                survey.prove(topic, tried_at.unwrap_or_else(Instant::now), found);
            }
        }
        if self.roots != before {
            let (file, text) = (self.site.roots.clone(), serde_json::to_vec(&self.roots).unwrap_or_default());
            // Without the file, a standby has nothing to compare after its next start.
            let _ = timeout(RETRY_INTERVAL, os::run_blocking(move || fs::write(file, text))).await;
        }
        self.hanging.len() < HANGING_MAX && self.jobs.values().any(Job::is_urgent)
    }

    /// Makes the jobs follow `smb.conf` and the replicated state. A handle that fails stays in the sample.
    async fn plan(&mut self) {
        let (replica, shares) = (&self.context.replica, &self.smbd.opens.smbd.shares);
        let (config, here, mut known) = (shares.config(), replica.id(), std::mem::take(&mut self.jobs));
        for share in config.shares.iter().filter(|it| it.has_fixed_path() && shares.is_offered(it)) {
            let (key, share) = ((share.name.clone(), None), share.name.as_str().into());
            let new = || Job::new(Rehearsal { share, has_fixed_path: true, ..Rehearsal::default() });
            self.jobs.insert(key.clone(), known.remove(&key).unwrap_or_else(new));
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
            self.jobs.insert(key, Job { rehearsal, ..job.unwrap_or_else(|| Job::new(Rehearsal::default())) });
        }
    }

    async fn run_jobs(&mut self, mut process: Process) {
        let (round_at, mut due) = (Instant::now(), Vec::new());
        for (key, job) in &mut self.jobs {
            if self.hanging.contains_key(key) || self.hanging.len() >= HANGING_MAX {
                job.tried_at = round_at.checked_sub(HANGS_AFTER).unwrap_or(round_at);
            } else if key.1.is_none() || job.result.as_ref().is_none_or(|it| !it.failure.is_empty()) {
                due.push((key, job));
            }
        }
        due.sort_by_key(|(_, job)| (!job.is_urgent(), job.tried_at));
        for (index, (key, job)) in due.into_iter().enumerate() {
            if round_at.elapsed() > INTERVAL || (!job.is_urgent() && self.jobs_due_at > round_at + INTERVAL) {
                return;
            }
            // The process may still be leaving the previous share.
            let within = if index == 0 { HANGS_AFTER } else { RETRY_INTERVAL };
            let Ok(Some((None, reply))) = timeout(within, process.next()).await else { return };
            let _ = reply.send(Reply::Rehearse(Box::new(job.rehearsal.clone())));
            let (began_at, failed) =
                (Instant::now(), |why: &str| Rehearsed { failure: why.into(), ..<_>::default() });
            match timeout(HANGS_AFTER, process.next()).await {
                Ok(Some((Some(result), _))) => {
                    let pause = Duration::from_nanos(result.cpu_ns).saturating_mul(PAUSE_FACTOR);
                    self.jobs_due_at = (self.jobs_due_at.max(round_at) + pause).min(round_at + PAUSE_MAX);
                    job.note(began_at, result, false);
                }
                Ok(_) => {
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
