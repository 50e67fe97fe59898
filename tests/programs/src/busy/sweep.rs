//! A fault at every request: before it arrives, at each point of its work, and before its response.
//!
//! Each case has a client of its own, and many cases share one fault. The control is one plain `smbd`, whose
//! clients lose their connections at the same requests. A case must give the result of an undisturbed run
//! wherever the protocol allows that. Elsewhere, each thing that is seen must agree with the undisturbed run
//! or with the control.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use runner::wait;
use tempfile::TempDir;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    job::Job,
    worker::{Seen, Server, Worker, deviations, server},
};
use crate::predictions::{Forecast, Score};
use harness::{
    cluster::{Cluster, ClusterOptions},
    files::set_mode,
    preload::Preload,
    smb_client::{Client, Credentials},
};

/// The length of its file at which a process hangs. See `hang.c`.
const HANGS_AT: u64 = 1000;

/// How many cases share one fault.
const CASES_OF_FAULT: usize = 150;

/// How many clients work at a time. More would make a small machine miss its heartbeats.
const AT_ONCE: usize = 16;

/// The limit for reaching the point at which a process hangs. It may have to wait for a lock of another such
/// process.
const HANG_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit for a request of the control. Plain Samba never answers some requests after a refused reclaim.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(8);

/// What ends the clients' connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The connections break.
    Reconnect,
    /// An operator drains the node.
    Drain,
    /// The node dies.
    Death,
    /// The node dies, and the share loses what was not synced. The share needs a volume.
    PowerCut,
    /// The clients' processes are killed, and the node lives.
    Crash,
}

/// When the fault hits a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Moment {
    /// Before it arrives.
    Before,
    /// After this many of its events. See `hang.c`.
    During(u64),
    /// After its work, but before its response.
    After,
}

/// A fault during one step of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Case {
    /// The job.
    pub job: Job,
    /// The index of the step.
    pub step: usize,
    /// The point in the step.
    pub moment: Moment,
}

impl Case {
    /// Whether everything that the job has changed by then is promised to survive a power cut.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.job.is_synced_through(self.step)
    }
}

/// A cluster in which the clients follow the faults from node to node.
struct Stage {
    cluster: Cluster,
    node: usize,
    server: watch::Sender<Server>,
    reclaims_two: bool,
    /// The directory and the library of `hang.c`.
    hangs: (TempDir, Preload),
    predictions: Score,
}

/// A cluster with Holdfast, and the results with which its cases are compared.
pub struct Sweep {
    stage: Stage,
    undisturbed: BTreeMap<Job, Seen>,
    control: BTreeMap<Case, Seen>,
    /// All cases, in the order of their jobs and steps.
    pub cases: Vec<Case>,
}

impl Sweep {
    /// Runs the control, starts the cluster, and counts the events of each step.
    pub async fn start(options: ClusterOptions) -> Result<Self> {
        let options = ClusterOptions { users: 2, ..options };
        let mut cases = Vec::new();
        for job in Job::ALL {
            let of_step = |step| [Moment::Before, Moment::After].map(|moment| Case { job, step, moment });
            cases.extend((0..job.steps("").len()).flat_map(of_step));
        }
        let smbd = options.smbd.clone().without_posix_locking();
        let plain =
            ClusterOptions { clustering: harness::cluster::Clustering::Separate, smbd, ..options.clone() };
        let mut plain = Stage::start(plain.unprotected().single()).await?;
        let mut undisturbed = BTreeMap::new();
        for job in Job::ALL {
            undisturbed.insert(job, plain.run_undisturbed(job, &mut Vec::new()).await?);
        }
        // This comes second, because it leaves records behind that a new file with the same inode inherits.
        let control = cases.iter().copied().zip(plain.run(&cases, None, Fault::Reconnect).await?).collect();
        drop(plain);

        let stage = Stage::start(options).await?;
        for job in Job::ALL {
            let wrong = deviations(&stage.run_undisturbed(job, &mut cases).await?, &[&undisturbed[&job]]);
            anyhow::ensure!(wrong.is_empty(), "{job:?} differs from plain Samba without a fault: {wrong:?}");
        }
        cases.sort();
        Ok(Self { stage, undisturbed, control, cases })
    }

    /// Runs `cases` with `fault`. With `earlier`, the handles first go through that fault too. Returns a line
    /// for each case that is worse than it may be.
    pub async fn run(&mut self, cases: &[Case], earlier: Option<Fault>, fault: Fault) -> Result<Vec<String>> {
        let mut worse = Vec::new();
        for cases in cases.chunks(cases.len().div_ceil(cases.len().div_ceil(CASES_OF_FAULT))) {
            for (case, seen) in cases.iter().zip(self.stage.run(cases, earlier, fault).await?) {
                let wrong = deviations(&seen, &self.accepted(*case));
                if !wrong.is_empty() {
                    worse.push(format!("{case:?}, {fault:?} after {earlier:?}: {}", wrong.join("; ")));
                }
            }
        }
        eprintln!("{}", self.stage.predictions);
        worse.append(&mut self.stage.predictions.wrong);
        Ok(worse)
    }

    fn accepted(&self, case: Case) -> Vec<&Seen> {
        let Case { job, step, moment } = case;
        let mut controls = match moment {
            _ if job.can_hide_fault_at(step, self.stage.reclaims_two) => Vec::new(),
            Moment::During(_) => vec![(step, Moment::Before), (step, Moment::After)],
            _ => vec![(step, moment)],
        };
        // Old versions of Samba lose one or both handles of a file that is open twice, depending on its
        // locks.
        if !self.stage.reclaims_two && job.has_file_twice_before(step) {
            let last = job.steps("").len() - 1;
            controls.extend([step - 1, last.min(step + 1)].map(|step| (step, Moment::After)));
        }
        controls.extend(job.deletion_around(step).map(|marking| (marking, Moment::Before)));
        let controls = controls.into_iter().map(|(step, moment)| &self.control[&Case { job, step, moment }]);
        [&self.undisturbed[&job]].into_iter().chain(controls).collect()
    }

    /// The cluster, for its logs.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.stage.cluster
    }
}

/// Runs `work` for each worker.
async fn each<'a, F: Future<Output = Result<()>>>(
    workers: &'a mut [Worker],
    work: impl Fn(usize, &'a mut Worker) -> F,
) -> Result<()> {
    let works = stream::iter(workers.iter_mut().enumerate()).map(|(at, worker)| work(at, worker));
    works.buffer_unordered(AT_ONCE).try_collect().await
}

impl Stage {
    async fn start(options: ClusterOptions) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        set_mode(directory.path(), 0o755)?;
        let definitions = format!("#define DIRECTORY {:?}\n#define HANGS_AT {HANGS_AT}\n", directory.path());
        let library = Preload::compile(&(definitions + include_str!("hang.c")))?;
        let cluster = Cluster::start(options.with_preload(&library)).await?;
        let reclaims_two = cluster.site().tools().reclaims_beside_other_opens();
        let server = watch::Sender::new(server(&cluster, 0));
        Ok(Self {
            cluster,
            node: 0,
            server,
            reclaims_two,
            hangs: (directory, library),
            predictions: Score::default(),
        })
    }

    fn client(&self, credentials: Credentials) -> Client {
        let client = Client::new(credentials);
        if self.cluster.has_holdfast() {
            client
        } else {
            Client { request_timeout: CONTROL_TIMEOUT, ..client }
        }
    }

    async fn connect(&self, job: Job) -> Result<Worker> {
        let site = self.cluster.site();
        Worker::connect(&site, self.client(site.credentials()), self.server.subscribe(), job).await
    }

    /// Makes the file in which the worker's process counts its events.
    fn count_events(&self, worker: &Worker, from: u64) -> Result<PathBuf> {
        let path = self.hangs.0.path().join(worker.tree().session().client_address().port().to_string());
        fs::File::create(&path)?.set_len(from)?;
        set_mode(&path, 0o666).map(|()| path)
    }

    /// Runs a job without a fault, and adds a case for each of its events.
    async fn run_undisturbed(&self, job: Job, cases: &mut Vec<Case>) -> Result<Seen> {
        let mut worker = self.connect(job).await?;
        while !worker.is_done() {
            let (step, counter) = (worker.next, self.count_events(&worker, 0)?);
            worker.work_until(step + 1).await?;
            let events = 1..=counter.metadata()?.len();
            cases.extend(events.map(|events| Case { job, step, moment: Moment::During(events) }));
            fs::remove_file(counter)?;
        }
        Ok(self.finish(vec![worker]).await?.remove(0))
    }

    async fn run(&mut self, cases: &[Case], earlier: Option<Fault>, fault: Fault) -> Result<Vec<Seen>> {
        let connecting = stream::iter(cases).map(|case| self.connect(case.job));
        let mut workers: Vec<_> = connecting.buffered(AT_ONCE).try_collect().await?;
        if fault == Fault::PowerCut {
            // The jobs' files were there long before.
            nix::unistd::syncfs(fs::File::open(self.cluster.site().share_dir())?)?;
        }
        if let Some(earlier) = earlier {
            let last_at_rest = |Case { job, step, .. }| {
                (0..=step.div_ceil(2))
                    .rfind(|at| job.can_reclaim_before(*at, self.reclaims_two))
                    .unwrap_or_default()
            };
            each(&mut workers, |at, worker| worker.work_until(last_at_rest(cases[at]))).await?;
            self.inject(earlier, &mut workers, false).await?;
        }
        each(&mut workers, |at, worker| worker.work_until(cases[at].step)).await?;
        each(&mut workers, async |at, worker| {
            if cases[at].moment == Moment::After {
                // The result is lost with the connection.
                let _ = worker.send().await;
            }
            Ok(())
        })
        .await?;
        let hanging =
            cases.iter().zip(&workers).map(|(case, worker)| self.send_and_hang(worker, case.moment));
        join_all(hanging).await.into_iter().collect::<Result<()>>()?;
        self.inject(fault, &mut workers, true).await?;
        each(&mut workers, |_, worker| worker.work_until(usize::MAX)).await?;
        self.finish(workers).await
    }

    async fn send_and_hang(&self, worker: &Worker, moment: Moment) -> Result<()> {
        let Moment::During(events) = moment else { return Ok(()) };
        let counter = self.count_events(worker, HANGS_AT - events)?;
        let hangs = async {
            while counter.metadata().is_ok_and(|counter| counter.len() < HANGS_AT) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        // The request may have fewer events than in the undisturbed run. Its response is then lost.
        let _ = timeout(HANG_TIMEOUT, async {
            tokio::select! { _ = worker.send() => {}, () = hangs => {} }
        })
        .await;
        Ok(fs::remove_file(counter)?)
    }

    /// Injects a fault, lets the workers reconnect, and makes the cluster whole again.
    async fn inject(&mut self, fault: Fault, workers: &mut [Worker], have_sent: bool) -> Result<()> {
        let (cluster, node) = (&mut self.cluster, self.node);
        let mut forecasts = Vec::new();
        if cluster.has_holdfast() && fault != Fault::Reconnect {
            forecasts.push(Forecast::take(cluster, &[node]).await?);
        }
        match fault {
            Fault::Reconnect => {}
            Fault::Drain => cluster.drain(node).await?,
            Fault::Death | Fault::PowerCut => cluster.kill(node)?,
            Fault::Crash => cluster.smbd(node).kill_children(harness::samba::serves_a_client),
        }
        if fault == Fault::PowerCut {
            cluster.lose_page_cache()?;
        }
        if ![Fault::Reconnect, Fault::Crash].contains(&fault) {
            self.node = cluster.next_file_server(node);
            self.server.send_replace(server(cluster, self.node));
        }
        for session in workers.iter().map(|worker| worker.tree().session()) {
            match fault {
                Fault::Drain => {
                    drop(timeout(wait::LIMIT, session.ended()).await.context("the drain keeps a client")?)
                }
                _ => session.drop_connection().await,
            }
        }
        if !cluster.has_holdfast() {
            // Plain Samba refuses a reclaim until the old process has given the handle up.
            let is_alone =
                || !cluster.smbd(node).processes().into_iter().any(harness::samba::serves_a_client);
            wait::try_until!(is_alone(), "the end of the old processes")?;
        }
        each(workers, async |_, worker| {
            worker.reconnect(have_sent).await?;
            // A client replays at once.
            worker.work_until(worker.next + usize::from(have_sent)).await
        })
        .await?;
        self.predictions.add(&forecasts, workers.iter_mut().flat_map(|worker| worker.fates.drain(..)));
        if fault == Fault::Drain {
            cluster.undrain(node).await?;
        }
        cluster.start_all().await
    }

    async fn finish(&self, mut workers: Vec<Worker>) -> Result<Vec<Seen>> {
        let colleague = self.client(self.cluster.site().users().last().context("a site has users")?);
        let (session, colleague) = self.cluster.connect(&colleague, self.node).await?;
        each(&mut workers, async |_, worker| {
            worker.show_to(&colleague).await?;
            worker.finish().await?;
            worker.tree().session().drop_connection().await;
            Ok(())
        })
        .await?;
        session.drop_connection().await;
        Ok(workers.into_iter().map(|worker| worker.seen).collect())
    }
}
