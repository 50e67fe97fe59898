//! Kills nodes at random moments while clients repeat their jobs. Any result that differs from an undisturbed
//! run is a failure, unless the death has hit a step at which no server could hide it, and the program got an
//! error.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt,
    path::Path,
    time::Duration,
};

use anyhow::Result;
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use serde_json::{Value, json};
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    job::Job,
    worker::{Seen, Worker, deviations, server},
};
use crate::predictions::{Forecast, Score};
use harness::{
    cluster::{Cluster, ClusterOptions},
    files::set_mode,
    slow_disk,
    smb_client::Client,
};

/// How much longer each sync of `smbd` takes.
const SYNC_DELAY: Duration = Duration::from_millis(8);

/// How many clients connect at a time before the first death.
const CONNECTING_MAX: usize = 16;

/// What has become of the runs of the jobs.
#[derive(Debug, Default)]
pub struct Report {
    /// The runs that have ended.
    pub runs: usize,
    /// The runs that a death has interrupted.
    pub interrupted: usize,
    /// The interrupted runs with an error that the protocol does not let a server avoid.
    pub unavoidable: usize,
    /// What the programs of the other runs with an error have seen.
    pub failures: Vec<String>,
    /// How the predictions for the handles have turned out.
    pub predictions: Score,
}

impl Report {
    /// Whether no program has seen an avoidable error, in a run that has interrupted some.
    #[must_use]
    pub fn all_kept(&self) -> bool {
        self.failures.is_empty() && self.predictions.wrong.is_empty() && self.interrupted > self.unavoidable
    }

    /// The report as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let Self { runs, interrupted, unavoidable, failures, predictions } = self;
        json!({ "runs": runs, "interrupted": interrupted, "unavoidable": unavoidable, "failures": failures, "predictions": predictions.json() })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { runs, interrupted, unavoidable, failures, predictions } = self;
        failures.iter().chain(&predictions.wrong).try_for_each(|failure| writeln!(f, "{failure}"))?;
        let failed = failures.len();
        write!(f, "Jobs: {runs}, interrupted: {interrupted}, failed: {failed}. ")?;
        write!(f, "With an error that no server can avoid: {unavoidable}. {predictions}")
    }
}

/// Runs `clients` busy clients through `deaths` deaths. After a failure, the logs are kept in `evidence`.
pub async fn run(options: ClusterOptions, clients: usize, deaths: usize, evidence: &Path) -> Result<Report> {
    let sync_log = tempfile::NamedTempFile::new()?;
    set_mode(sync_log.path(), 0o666)?;
    let slow_syncs = slow_disk::for_smbd(SYNC_DELAY, sync_log.path())?;
    let mut cluster = Cluster::start(options.with_preload(&slow_syncs)).await?;
    let (site, current) = (cluster.site(), watch::Sender::new(server(&cluster, 0)));
    let reclaims_two = site.tools().reclaims_beside_other_opens();
    let connect = |job| Worker::connect(&site, Client::new(site.credentials()), current.subscribe(), job);
    let mut undisturbed = BTreeMap::new();
    for job in Job::ALL {
        let mut worker = connect(job).await?;
        undisturbed.insert(job, run_job(&mut worker).await?);
    }
    let jobs = stream::iter(Job::ALL.into_iter().cycle().take(clients));
    let workers: Vec<_> = jobs.map(connect).buffered(CONNECTING_MAX).try_collect().await?;

    let (report, stop) = (RefCell::new(Report::default()), CancellationToken::new());
    let (mut forecasts, fates) = (Vec::new(), RefCell::new(Vec::new()));
    let have_run = Vec::from_iter(workers.iter().map(|_| Cell::new(false)));
    let working = try_join_all(workers.into_iter().zip(&have_run).map(async |(mut worker, has_run)| {
        while !stop.is_cancelled() {
            run_job(&mut worker).await?;
            report.borrow_mut().note(&worker, &undisturbed[&worker.job], reclaims_two);
            fates.borrow_mut().append(&mut worker.fates);
            has_run.set(true);
            worker.clean_up()?;
            worker.begin()?;
        }
        anyhow::Ok(())
    }));
    let killing = async {
        let mut node = 0;
        for _ in 0..deaths {
            // Each client must have recovered from the last death.
            have_run.iter().for_each(|has_run| has_run.set(false));
            runner::wait::try_until!(have_run.iter().all(Cell::get), "a job of each client")?;
            sleep(Duration::from_millis(rand::random_range(0..1000))).await;
            forecasts.push(Forecast::take(&cluster, &[node]).await?);
            cluster.kill(node)?;
            let (dead, next) = (node, cluster.next_file_server(node));
            current.send_replace(server(&cluster, next));
            cluster
                .wait_until("the death", next, |status| {
                    status.nodes.iter().any(|it| it.node_id == harness::cluster::node_id(dead) && !it.up)
                })
                .await?;
            cluster.start_all().await?;
            node = next;
        }
        stop.cancel();
        anyhow::Ok(())
    };
    let ended = tokio::try_join!(working, killing);
    let mut report = report.into_inner();
    report.predictions.add(&forecasts, fates.into_inner());
    if ended.is_err() || !report.all_kept() {
        cluster.keep_logs(evidence)?;
    }
    ended.map(|_| report)
}

async fn run_job(worker: &mut Worker) -> Result<Seen> {
    worker.work_until(usize::MAX).await?;
    worker.finish().await?;
    Ok(worker.seen.clone())
}

impl Report {
    fn note(&mut self, worker: &Worker, undisturbed: &Seen, reclaims_two: bool) {
        let (job, steps) = (worker.job, &worker.interrupted_at);
        let is_avoidable = |at: &usize| *at == worker.next || job.can_hide_fault_at(*at, reclaims_two);
        self.runs += 1;
        self.interrupted += usize::from(!steps.is_empty());
        self.failures.extend(worker.unmounts.iter().cloned());
        // Even then the program must be told, apart from a deletion that has not happened.
        let is_silent = !worker.has_seen_new_error(undisturbed)
            && steps.iter().all(|at| *at == worker.next || job.deletion_around(*at).is_none());
        match &deviations(&worker.seen, &[undisturbed])[..] {
            [] => {}
            wrong if is_silent || steps.iter().all(is_avoidable) => {
                self.failures.push(format!("{job:?}, interrupted at {steps:?}: {}", wrong.join("; ")));
            }
            _ => self.unavoidable += 1,
        }
    }
}
