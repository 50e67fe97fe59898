//! `holdfast shares move`, `sync` and `cancel`. The cluster carries a job out, so it goes on if the command
//! ends.

use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Args;
use proto::pb::ops::v1::{CancelJobRequest, MoveShareRequest, MoveShareResponse, PlacementRequest};
use proto::pb::smb::v1::{Job, JobKind, JobStep};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::connect::Connection;
use super::output::{Output, print, printable, rfc3339};
use super::query::Query;
use super::{failovers, names};

/// How often the progress of a job is read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between two checks while the command waits for files to be closed.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the sidecar may be away, for example for a restart, before the command gives up.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// The failure of a job whose result is no longer known.
const REPLACED: &str = "another job has begun since; see `holdfast events`";

#[derive(Debug, Args)]
pub(super) struct Move {
    #[command(flatten)]
    query: Query,
    /// The name of the share.
    share: String,
    /// The name or id of the node that is to serve it.
    node: String,
    /// Only runs the checks.
    #[arg(long)]
    dry_run: bool,
    /// Waits until the files that the move would lose are closed.
    #[arg(long, conflicts_with_all = ["dry_run", "force", "disaster"])]
    wait: bool,
    /// Moves the share despite the warnings. Clients lose the listed files.
    #[arg(long)]
    force: bool,
    /// Activates the node's delayed copy as it is. The changes since its last synchronisation are missing.
    #[arg(long)]
    disaster: bool,
    /// Overwrites the node's copy even if it may have files that the current copy lacks.
    #[arg(long, conflicts_with = "disaster")]
    overwrite: bool,
}

#[derive(Debug, Args)]
pub(super) struct Sync {
    #[command(flatten)]
    query: Query,
    /// The name of the share.
    share: String,
    /// The name or id of the node whose copy is updated. Defaults to this node.
    node: Option<String>,
    /// Overwrites the node's copy even if it may have files that the current copy lacks.
    #[arg(long)]
    overwrite: bool,
}

pub(super) fn move_share(arguments: &Move) -> anyhow::Result<()> {
    let &Move { ref query, ref share, dry_run, wait, force, disaster, overwrite, .. } = arguments;
    let kind = if disaster { JobKind::Disaster } else { JobKind::Move };
    query.ask(async |node| {
        let node_id = names::id(&arguments.node)?;
        let request =
            MoveShareRequest { share: share.clone(), node_id, kind: kind.into(), dry_run, force, overwrite };
        let target = names::of(node_id);
        let mut shown = String::new();
        loop {
            let begun = begin(query, node, &request, &mut shown).await?;
            let files = begun.open_files.as_ref().map_or(0, |files| files.number);
            let failure = match begun.job {
                Some(id) => follow(query, node, share, id).await?,
                None if wait && files > 0 => Some(statedb::Job::FILES_ARE_OPEN.to_owned()),
                None => None,
            };
            if wait && failure.as_ref().is_some_and(|why| why.ends_with(statedb::Job::FILES_ARE_OPEN)) {
                sleep(WAIT_INTERVAL).await;
                continue;
            }
            let text = match begun.job {
                _ if begun.is_there => format!("{target} has share {share} already."),
                Some(_) if failure.is_none() => format!("Share {share} has moved to {target}."),
                None if begun.warnings.is_empty() => format!("Share {share} can move to {target}."),
                _ => String::new(),
            };
            query.print([document(&request, &begun, failure.as_deref())], &text)?;
            if let Some(why) = failure {
                bail!("the move has failed, and share {share} stays where it was: {}", printable(&why));
            }
            let advice = if files > 0 { "add --wait, or --force" } else { "mend that, or add --force" };
            ensure!(!text.is_empty(), "share {share} was not moved: {advice}");
            return Ok(());
        }
    })
}

pub(super) fn sync(Sync { query, share, node: name, overwrite }: &Sync) -> anyhow::Result<()> {
    query.ask(async |node| {
        let node_id = match name {
            Some(name) => names::id(name)?,
            None => node.status().await?.node_id,
        };
        let (kind, overwrite) = (JobKind::Sync.into(), *overwrite);
        let request = MoveShareRequest { share: share.clone(), node_id, kind, overwrite, ..<_>::default() };
        let before = last_synced(node, share).await?;
        let begun = begin(query, node, &request, &mut String::new()).await?;
        let (failure, text) = match begun.job {
            Some(id) => {
                let mut failure = follow(query, node, share, id).await?;
                if failure.as_deref() == Some(REPLACED) && last_synced(node, share).await? != before {
                    failure = None;
                }
                (failure, "has a new copy")
            }
            None => (None, "has the current copy"),
        };
        let text =
            if failure.is_some() { "" } else { &format!("{} {text} of share {share}.", names::of(node_id)) };
        query.print([document(&request, &begun, failure.as_deref())], text)?;
        failure.map_or(Ok(()), |why| bail!("the synchronisation has failed: {}", printable(&why)))
    })
}

pub(super) fn cancel(query: &Query, share: &str) -> anyhow::Result<()> {
    let request = CancelJobRequest { share: share.to_owned() };
    query.ask(async |node| node.answer(node.ops().cancel_job(request).await))?;
    query.print([json!({ "share": share })], &format!("Share {share} stays where it is."))
}

/// Runs the checks, shows their result unless it is that in `shown`, and begins the job if they allow it. If
/// the same job is in progress already, that one is returned.
async fn begin(
    query: &Query,
    node: &Connection,
    request: &MoveShareRequest,
    shown: &mut String,
) -> anyhow::Result<MoveShareResponse> {
    let is_same = |job: &Job| {
        let order = job.order.clone().unwrap_or_default();
        let to = order.to.unwrap_or_default().node_id;
        job.step() != JobStep::Ended && (order.kind, to) == (request.kind, request.node_id)
    };
    if let Some(job) = newest_job(node, &request.share).await?.filter(|job| is_same(job) && !request.dry_run)
    {
        return Ok(MoveShareResponse { job: Some(job.id), ..MoveShareResponse::default() });
    }
    let mut ask = async |dry_run| {
        let response = loop {
            match node.ops().move_share(MoveShareRequest { dry_run, ..request.clone() }).await {
                // Synchronisations run on a schedule, so they meet each other, and moves.
                Err(status) if is_busy(&status, request) => {
                    let text = format!(
                        "note: {}: waiting for its end, or for `holdfast shares cancel`\n",
                        printable(status.message())
                    );
                    if text != std::mem::replace(shown, text.clone()) {
                        show(query, &text)?;
                    }
                    sleep(WAIT_INTERVAL).await;
                }
                answer => break node.answer(answer)?,
            }
        };
        let text = findings(&response);
        if text != *shown {
            show(query, &text)?;
            *shown = text;
        }
        anyhow::Ok(response)
    };
    // The age of the copy is shown before anything changes.
    if request.kind() == JobKind::Disaster && !request.dry_run {
        ask(true).await?;
    }
    ask(request.dry_run).await
}

/// Whether a request was refused for another job of its share, and one of the two is a synchronisation.
fn is_busy(status: &tonic::Status, request: &MoveShareRequest) -> bool {
    let share = statedb::ShareName::new(&request.share);
    let is_running = |kind: statedb::JobKind| status.message() == kind.in_progress(&share);
    is_running(statedb::JobKind::Sync)
        || (request.kind() == JobKind::Sync && is_running(statedb::JobKind::Move))
}

fn findings(response: &MoveShareResponse) -> String {
    let line = |label, text: &String| format!("{label}: {}\n", names::added_to(&printable(text)));
    let files = response.open_files.iter().flat_map(|files| &files.some);
    let files = files.map(|file| format!("  {} ({})\n", printable(&file.path), printable(&file.user)));
    let notes = response.notes.iter().map(|text| line("note", text));
    notes.chain(response.warnings.iter().map(|text| line("warning", text))).chain(files).collect()
}

fn show(query: &Query, text: &str) -> anyhow::Result<()> {
    if matches!(query.output, Output::Table) && !text.is_empty() {
        print(text)?;
    }
    Ok(())
}

/// When each delayed copy of a share was last synchronised.
async fn last_synced(node: &Connection, share: &str) -> anyhow::Result<Vec<u64>> {
    let placement = node.answer(node.ops().placement(PlacementRequest { share: share.to_owned() }).await)?;
    Ok(placement.copies.iter().filter_map(|it| it.copy?.synced_unix_ms).collect())
}

async fn newest_job(node: &Connection, share: &str) -> anyhow::Result<Option<Job>> {
    Ok(node.answer(node.ops().placement(PlacementRequest { share: share.to_owned() }).await)?.job)
}

/// Shows the steps of a job until it ends. Returns why it has failed, if it has.
async fn follow(query: &Query, node: &Connection, share: &str, id: u64) -> anyhow::Result<Option<String>> {
    let mut shown = Vec::new();
    let mut answered_at = Instant::now();
    loop {
        let read = async {
            let job = newest_job(node, share).await?;
            ensure!(node.status().await?.has_quorum, "no leader with a quorum is reachable");
            anyhow::Ok((job, failovers::fetch(node, Some(id)).await?.pop()))
        };
        match read.await {
            Ok((job, failover)) => {
                answered_at = Instant::now();
                for line in failover.iter().flat_map(failovers::lines_of_move) {
                    if !shown.contains(&line) {
                        show(query, &line)?;
                        shown.push(line);
                    }
                }
                // A synchronisation is not in the history.
                let job = failover.map_or(job, |failover| failover.job).filter(|job| job.id == id);
                let Some(job) = job else { return Ok(Some(REPLACED.to_owned())) };
                if job.step() == JobStep::Ended {
                    return Ok(job.failure);
                }
            }
            Err(error) if answered_at.elapsed() > ABSENCE_MAX => {
                return Err(error.context("the job may go on without this command: see `holdfast status`"));
            }
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn document(request: &MoveShareRequest, response: &MoveShareResponse, failure: Option<&str>) -> Value {
    let files = response.open_files.clone().unwrap_or_default();
    json!({
        "share": request.share,
        "node_id": request.node_id,
        "from": response.from,
        "job": response.job,
        "done": response.is_there || (response.job.is_some() && failure.is_none()),
        "failure": failure,
        "warnings": response.warnings,
        "notes": response.notes,
        "open_files": files.number,
        "paths": Vec::from_iter(files.some.iter().map(|file| &file.path)),
        "synced": response.synced_unix_ms.map(rfc3339),
    })
}
