//! `holdfast failovers`: the timeline after each death of an SMB service, and after each drain.

use anyhow::Context;
use clap::{Args, Subcommand};
use cluster::history::unclaimed_in;
use health::drill::opens_of;
use proto::convert::close_reason;
use proto::pb::ops::v1::{
    Failover, FailoverCause, FailoverOpen, FailoverStep, FailoverStepKind, FailoversRequest,
};
use serde_json::{Value, json};
use statedb::{DurableFileId, Subject};

use super::close_reasons::explained;
use super::names;
use super::output::{Rows, local_time, number_of_handles, printable, rfc3339};
use super::query::Query;
use crate::connect::Connection;

/// The maximum number of handles that are shown without `--all`. Lost handles are listed first, followed by
/// the handles that were closest to expiring when they were reclaimed.
pub(super) const HANDLES_MAX: usize = 10;

/// The arguments of `holdfast failovers`. The subcommand is optional.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Failovers {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    list: Query,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Lists failovers and drains, newest first, and what happened to the affected handles. This is the
    /// default subcommand.
    List(Query),
    /// Shows the steps of one failover, and how close the handles came to expiring.
    Show {
        #[command(flatten)]
        query: Query,
        /// Shows all recorded handles, not only the most critical ones.
        #[arg(long)]
        all: bool,
        /// The id of the failover, as `holdfast failovers` shows it. Defaults to the newest.
        id: Option<u64>,
    },
}

pub(super) fn run(failovers: &Failovers) -> anyhow::Result<()> {
    match &failovers.verb {
        None => list(&failovers.list),
        Some(Verb::List(query)) => list(query),
        Some(Verb::Show { query, all, id }) => show(query, *all, *id),
    }
}

fn list(query: &Query) -> anyhow::Result<()> {
    let failovers = query.ask(async |node| fetch(node, None).await)?;
    let text =
        if failovers.is_empty() { "the history has no failover".to_owned() } else { table(&failovers) };
    query.print(failovers.iter().map(failover_json), &text)
}

fn show(query: &Query, all: bool, id: Option<u64>) -> anyhow::Result<()> {
    let failover = query.ask(async |node| {
        let id = match id {
            Some(id) => id,
            None => fetch(node, None).await?.first().context("the history has no failover")?.id,
        };
        let found = fetch(node, Some(id)).await?.into_iter().next();
        found.with_context(|| format!("the history has no failover {id}; see `holdfast failovers`"))
    })?;
    query.print([failover_json(&failover)], &timeline(&failover, if all { usize::MAX } else { HANDLES_MAX }))
}

/// Fetches the failover `id` with its handles. Without an id, fetches all failovers without their handles.
pub(super) async fn fetch(node: &Connection, id: Option<u64>) -> anyhow::Result<Vec<Failover>> {
    Ok(node.answer(node.ops().failovers(FailoversRequest { id }).await)?.failovers)
}

/// Converts a failover to JSON, for `--output json` and for the web UI.
pub(super) fn failover_json(failover: &Failover) -> Value {
    let died = failover.died.unwrap_or_default();
    let step = |step: &FailoverStep| {
        json!({
            "step": name(step.kind().as_str_name(), "FAILOVER_STEP_KIND_"),
            "time": rfc3339(step.unix_ms),
            "after_ms": after(failover, step.unix_ms),
            "node_id": step.node_id,
            "opens": step.opens,
            "text": sentence(failover, step),
        })
    };
    let handle = |open: &FailoverOpen| {
        let subject = subject(open);
        json!({
            "id": DurableFileId(open.durable_file_id).to_string(),
            "share": subject.as_ref().map(|subject| subject.share.as_str()),
            "path": subject.as_ref().map(|subject| &*subject.path),
            "user_sid": subject.as_ref().map(|subject| &*subject.durable_owner.0),
            "client_address": subject.as_ref().map(|subject| &*subject.client_address),
            "time": rfc3339(open.unix_ms),
            "after_ms": after(failover, open.unix_ms),
            "reclaimed_at": open.node_id,
            "margin_ms": open.margin_ms,
            "lost": open.is_lost,
            "close_reason": close_reason(open.reason()).map(|reason| reason.to_string()),
            "explanation": close_reason(open.reason()).map(explained),
        })
    };
    json!({
        "id": failover.id,
        "node_id": died.node_id,
        "incarnation": died.incarnation,
        "cause": cause_name(failover),
        "share": failover.job.as_ref().map(|_| &failover.share),
        "target_id": target(failover),
        "failure": failure(failover),
        "time": rfc3339(began(failover)),
        "steps": failover.steps.iter().map(step).collect::<Vec<_>>(),
        "opens": opens_of(failover),
        "waiting": failover.waiting,
        "reclaimed": failover.reclaimed,
        "expired": failover.expired,
        "purged": failover.purged,
        "refused": failover.refused,
        "lost": failover.lost,
        "unclaimed": unclaimed_in(failover),
        "not_durable": failover.not_durable,
        "never_durable": failover.never_durable,
        "held": failover.held,
        "smallest_margin_ms": failover.smallest_margin_ms,
        "outage_ms": outage(failover).map(|(ms, _)| ms),
        "handles": failover.opens.iter().map(handle).collect::<Vec<_>>(),
    })
}

fn table(failovers: &[Failover]) -> String {
    let row = |failover: &Failover| {
        [
            failover.id.to_string(),
            local_time(began(failover)),
            failover.died.map_or("-".to_owned(), |died| names::of(died.node_id)),
            match target(failover) {
                Some(_) if failure(failover).is_some() => {
                    format!("failed move of {}", printable(&failover.share))
                }
                Some(to) => format!("move of {} to {}", printable(&failover.share), names::of(to)),
                None => cause_name(failover),
            },
            outage(failover).map_or("-".to_owned(), |(ms, _)| seconds(ms)),
            result(failover),
        ]
    };
    Rows::whole(["ID", "TIME", "NODE", "CAUSE", "OUTAGE", "HANDLES"]).page(failovers.iter().map(row))
}

/// One line that says how many handles of a failover were reclaimed, are waiting, were lost or have expired.
pub(super) fn result(failover: &Failover) -> String {
    let last = failover.steps.iter().filter(|step| step.kind() == FailoverStepKind::LastReclaimed);
    let last = last.map(|step| after(failover, step.unix_ms)).max().unwrap_or(0);
    // `failover.refused` counts the handles that cannot be reclaimed, such as dirty ones. Such a handle
    // counts as lost only once its client has tried to reclaim it. Until then it is shown as "not
    // reclaimable".
    let unreclaimable = failover.refused.saturating_sub(failover.lost);
    let counts = [
        (failover.reclaimed, format!("reclaimed within {}", seconds(last))),
        (failover.held.unwrap_or(0), "held until the storage is released or fenced".to_owned()),
        (failover.waiting, "waiting".to_owned()),
        (failover.lost, "lost".to_owned()),
        (unreclaimable, "not reclaimable".to_owned()),
        (unclaimed_in(failover).saturating_sub(unreclaimable), "expired".to_owned()),
        (failover.not_durable + failover.never_durable, "not durable".to_owned()),
    ];
    let counts = counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
    let counts = counts.collect::<Vec<_>>().join(", ");
    if counts.is_empty() { "none".to_owned() } else { counts }
}

/// A failover as text, one line per step.
pub(super) fn timeline(failover: &Failover, handles_max: usize) -> String {
    let mut text =
        format!("Failover {}, {}: {}.\n\n", failover.id, local_time(began(failover)), cause(failover),);
    for step in &failover.steps {
        text += &line(failover, step);
    }
    text += &format!("\nHandles: {}.\n", result(failover));
    if let Some((ms, until)) = outage(failover) {
        text += &format!("Outage: {}, until {until}.\n", seconds(ms));
    }
    if failover.opens.is_empty() || handles_max == 0 {
        return text;
    }
    let row = |open: &FailoverOpen| {
        let subject = subject(open);
        let reason = close_reason(open.reason()).map_or("closed".to_owned(), |reason| reason.to_string());
        let file = subject.as_ref().map(|subject| format!("{}/{}", subject.share, subject.path));
        [
            DurableFileId(open.durable_file_id).to_string(),
            printable(&file.unwrap_or_default()),
            printable(subject.as_ref().map_or("-", |subject| &*subject.client_address)),
            match open.node_id {
                Some(node) => format!("reclaimed at {}", names::of(node)),
                None if open.is_lost => format!("lost: {reason}"),
                None => reason,
            },
            seconds(after(failover, open.unix_ms)),
            open.margin_ms.map_or("-".to_owned(), seconds),
        ]
    };
    let shown = &failover.opens[..failover.opens.len().min(handles_max)];
    text += "\n";
    text +=
        &Rows::new(["ID", "FILE", "CLIENT", "RESULT", "AFTER", "TIME LEFT"], 1).page(shown.iter().map(row));
    if let Some(more @ 1..) = failover.opens.len().checked_sub(handles_max) {
        text += &format!("and {more} more: --all\n");
    }
    text
}

fn line(failover: &Failover, step: &FailoverStep) -> String {
    format!("{:>11}  {}\n", seconds(after(failover, step.unix_ms)), sentence(failover, step))
}

/// The lines of [`timeline`] for the steps of a share's move, without those about its handles.
pub(super) fn lines_of_move(failover: &Failover) -> impl Iterator<Item = String> {
    let steps = failover.steps.iter().filter(|step| step.kind() >= FailoverStepKind::Prepare);
    steps.map(|step| line(failover, step))
}

/// The node to which a share was to move.
fn target(failover: &Failover) -> Option<u64> {
    Some(failover.job.as_ref()?.order.as_ref()?.to?.node_id)
}

/// Why the move of a share has failed.
fn failure(failover: &Failover) -> Option<&str> {
    failover.job.as_ref()?.failure.as_deref()
}

/// Describes a step in one sentence.
fn sentence(failover: &Failover, step: &FailoverStep) -> String {
    let died = names::of(failover.died.unwrap_or_default().node_id);
    let node = step.node_id.map_or("a node".to_owned(), names::of);
    let handles = number_of_handles(step.opens);
    match step.kind() {
        FailoverStepKind::LastHeartbeat => format!("last heartbeat from {died}"),
        FailoverStepKind::QuorumLost => "last commit before the cluster has no quorum".to_owned(),
        FailoverStepKind::QuorumRestored => "the cluster commits again".to_owned(),
        FailoverStepKind::NoService => "no SMB service is left".to_owned(),
        FailoverStepKind::ServiceRestored => "an SMB service is up again".to_owned(),
        FailoverStepKind::NewLeader => format!("{node} becomes the leader"),
        FailoverStepKind::DeclaredDown => format!("the SMB service of {died} is declared down"),
        FailoverStepKind::Drained => format!("{died} is drained: it gets no new clients"),
        FailoverStepKind::Disconnected => format!("{died} disconnects its first client"),
        FailoverStepKind::StorageReleased => format!("{died} has no writes in flight, and needs no fence"),
        FailoverStepKind::FenceBegun => format!("{node} begins its last attempt at the storage fence"),
        FailoverStepKind::StorageFenced => format!("{died} is fenced at the storage"),
        FailoverStepKind::FenceFailed => {
            "the storage fence has failed; `holdfast events` says why".to_owned()
        }
        FailoverStepKind::Orphaned => format!("{handles} can move to other nodes, or are closed"),
        FailoverStepKind::Placed => format!("{node} has placed {handles} in the databases of its smbd"),
        FailoverStepKind::Admitted => format!("{node} admits the first client"),
        FailoverStepKind::FirstReclaimed => format!("the first handle is reclaimed at {node}"),
        FailoverStepKind::LastReclaimed => format!("the last of {handles} is reclaimed at {node}"),
        FailoverStepKind::Expired => format!("the last of {handles} expires"),
        FailoverStepKind::Prepare => format!("{node} updates its copy, while the clients go on working"),
        FailoverStepKind::Disconnect if step.node_id.is_none() => "no node admits new clients".to_owned(),
        FailoverStepKind::Disconnect => {
            format!("no node admits new clients, and {node} disconnects the others")
        }
        FailoverStepKind::Sync => format!("{node} copies the last changes"),
        FailoverStepKind::Release => format!("{node} runs its release hooks"),
        FailoverStepKind::TakeOver => format!("{node} runs its takeover hooks"),
        FailoverStepKind::MoveEnded => match failure(failover) {
            Some(why) => format!("the share goes back: {}", printable(why)),
            None => format!(
                "{} admits clients, and referrals lead there",
                names::of(target(failover).unwrap_or(0))
            ),
        },
        FailoverStepKind::Unspecified => "a step that this version of holdfast does not know".to_owned(),
    }
}

/// Converts an enum constant of the API to its printed name: `last-heartbeat` for
/// `FAILOVER_STEP_KIND_LAST_HEARTBEAT`.
fn name(constant: &str, prefix: &str) -> String {
    match constant.trim_start_matches(prefix) {
        "UNSPECIFIED" => "unknown".to_owned(),
        name => name.to_lowercase().replace('_', "-"),
    }
}

fn cause_name(failover: &Failover) -> String {
    name(failover.cause().as_str_name(), "FAILOVER_CAUSE_")
}

fn cause(failover: &Failover) -> String {
    let node = names::of(failover.died.unwrap_or_default().node_id);
    match failover.cause() {
        FailoverCause::Silent => format!("{node} was unreachable"),
        FailoverCause::Ended => format!("the SMB service of {node} had ended"),
        FailoverCause::Replaced => format!("{node} had started another SMB service"),
        FailoverCause::Drained => format!("{node} was drained"),
        FailoverCause::Unhealthy => format!("{node} was unhealthy"),
        FailoverCause::Moved => {
            format!(
                "the move of share {} to {}",
                printable(&failover.share),
                names::of(target(failover).unwrap_or(0))
            )
        }
        FailoverCause::Unspecified => format!("the SMB service of {node} was declared down"),
    }
}

/// The share, path, user and client of a handle. `None` if missing or invalid.
fn subject(open: &FailoverOpen) -> Option<Subject> {
    open.subject.clone().and_then(|subject| subject.try_into().ok())
}

/// Returns how long clients had no service, in ms, and a description of the event that ended the outage.
/// Returns `None` if the end of the outage is unknown, or if no client is known to be affected.
fn outage(failover: &Failover) -> Option<(u64, &'static str)> {
    let step = |kind| failover.steps.iter().find(|step| step.kind() == kind);
    // The clients of a drained node go on working until it disconnects them.
    let disconnected = step(FailoverStepKind::Disconnect).or(step(FailoverStepKind::Disconnected));
    let began = disconnected.map_or(0, |step| after(failover, step.unix_ms));
    if failover.held.is_some() {
        return Some((after(failover, support::os::unix_ms()), "now, and it goes on"));
    }
    let (end, until) = if failover.reclaimed > 0 {
        (FailoverStepKind::FirstReclaimed, "the first handle was back")
    } else if step(FailoverStepKind::Disconnect).is_some() {
        (FailoverStepKind::MoveEnded, "the share admitted clients again")
    } else if step(FailoverStepKind::NoService).is_some() {
        (FailoverStepKind::ServiceRestored, "an SMB service was up again")
    } else if step(FailoverStepKind::QuorumLost).is_some()
        && failover.cause() == FailoverCause::Replaced
        && failover.waiting == 0
    {
        // With the cause `Replaced`, the node started a new SMB service, and the old one was declared down as
        // a result. So a service was running at the `DeclaredDown` step. With any other cause that is not
        // certain, because the loss of the quorum may have stopped the other nodes too.
        (FailoverStepKind::DeclaredDown, "an SMB service was up again")
    } else if step(FailoverStepKind::StorageFenced).is_some() {
        (FailoverStepKind::StorageFenced, "the storage was fenced")
    } else {
        return None;
    };
    Some((after(failover, step(end)?.unix_ms).saturating_sub(began), until))
}

/// Returns the milliseconds from the failover's first step to `unix_ms`.
fn after(failover: &Failover, unix_ms: u64) -> u64 {
    unix_ms.saturating_sub(failover.steps.first().map_or(0, |step| step.unix_ms))
}

/// Returns the Unix time in ms at which the SMB service was declared down, its node was drained, or the
/// move began.
fn began(failover: &Failover) -> u64 {
    let is_beginning = |kind| matches!(kind, FailoverStepKind::DeclaredDown | FailoverStepKind::Drained);
    failover
        .steps
        .iter()
        .find(|step| is_beginning(step.kind()) || failover.job.is_some())
        .map_or(0, |step| step.unix_ms)
}

fn seconds(ms: u64) -> String {
    format!("{}.{:03} s", ms / 1000, ms % 1000)
}
