//! `holdfast events`: the cluster's event log.

use anyhow::Context;
use clap::Args;
use proto::pb::events::v1::WatchRequest;
use proto::pb::events::v1::watch_response::Response as Told;
use serde_json::json;
use statedb::{CloseReason, Event, EventKind, HookReport, Step};
use unicode_width::UnicodeWidthStr;

use super::names;
use super::output::{
    NAME_WIDTH_MIN, Output, Reader, number_of_handles, print, printable, rfc3339, short_time, shortened,
    terminal_width,
};
use super::query::Query;
use crate::connect::Connection;

/// Which events to show.
#[derive(Debug, Args)]
pub(super) struct Events {
    #[command(flatten)]
    query: Query,
    /// Shows only events with a number higher than N. By default, all events that the node has retained are
    /// shown, unless you use --follow.
    #[arg(long, value_name = "N")]
    after: Option<u64>,
    /// Waits for new events and shows them. Without --after, shows only new events.
    #[arg(long)]
    follow: bool,
}

pub(super) fn run(events: &Events) -> anyhow::Result<()> {
    let Events { query, after, follow } = events;
    let terminal = terminal_width();
    query.ask(async |node| {
        let next_event = node.status().await?.next_event;
        // Without --follow and --after, start at the first event, which has the number 1.
        let after_sequence = if *follow { *after } else { after.or(Some(0)) };
        let is_all = |seen: u64| !follow && seen >= next_event;
        if is_all(after_sequence.map_or(0, |seen| seen.saturating_add(1))) {
            return Ok(());
        }
        let request = WatchRequest { after_sequence };
        let mut stream = node.answer(node.events().watch(request).await)?;
        loop {
            let message = if *follow {
                stream.message().await.map_err(|status| node.failure(&status))?
            } else {
                node.next(&mut stream).await?
            };
            let next = match message.and_then(|message| message.response) {
                Some(Told::Event(event)) => {
                    let unix_ms = event.unix_ms;
                    let event = Event::try_from(event).context("the node sent an invalid event")?;
                    let line = match query.output {
                        Output::Json => event_json(&event, unix_ms).to_string(),
                        Output::Table => line(&event, unix_ms, terminal),
                    };
                    if print(&line)? == Reader::Gone {
                        return Ok(());
                    }
                    event.sequence.saturating_add(1)
                }
                Some(Told::Resync(resync)) => {
                    if after.is_some() {
                        // Use standard error, because a program may parse standard output.
                        eprintln!("holdfast: events before {} are not kept", resync.next_sequence);
                    }
                    resync.next_sequence
                }
                None => anyhow::bail!("the sidecar at {} closed the event stream", node.address),
            };
            if is_all(next) {
                return Ok(());
            }
        }
    })
}

/// Fetches up to `count` events that precede the sequence number `next_event`, and returns them as JSON,
/// newest first.
pub(super) async fn newest_json(
    node: &Connection,
    next_event: u64,
    count: u64,
) -> anyhow::Result<Vec<serde_json::Value>> {
    let mut next = next_event.saturating_sub(count).max(1);
    let request = WatchRequest { after_sequence: Some(next - 1) };
    let mut stream = node.answer(node.events().watch(request).await)?;
    let mut events = Vec::new();
    while next < next_event {
        match node.next(&mut stream).await?.and_then(|message| message.response) {
            Some(Told::Event(event)) => {
                let unix_ms = event.unix_ms;
                let event = Event::try_from(event).context("the node sent an invalid event")?;
                events.push(event_json(&event, unix_ms));
                next = event.sequence.saturating_add(1);
            }
            Some(Told::Resync(resync)) => next = resync.next_sequence,
            None => break,
        }
    }
    events.reverse();
    Ok(events)
}

/// Formats an event as one line: time, description, file and client. The output is not a table, because
/// --follow may run for days.
fn line(event: &Event, unix_ms: u64, terminal: Option<usize>) -> String {
    let head = format!("{}  {}", short_time(unix_ms), printable(&sentence(event)));
    let Some(subject) = &event.subject else { return head };
    let client = match &*subject.client_address {
        "" => String::new(),
        address => format!("  {}", printable(address)),
    };
    let file = printable(&format!("{}/{}", subject.share, subject.path));
    let room = terminal.map(|terminal| terminal.saturating_sub(head.width() + 2 + client.width()));
    let file = room.map_or(file.clone(), |room| shortened(&file, room.max(NAME_WIDTH_MIN)));
    format!("{head}  {file}{client}")
}

/// Describes an event. Handles have the same ids as in `holdfast handles`.
pub(super) fn sentence(event: &Event) -> String {
    match &event.kind {
        EventKind::Reclaimed { open, owner } => format!("{open} is reclaimed at {}", names::of(owner.node.0)),
        EventKind::ReclaimRefused { open, owner, rejection } => {
            format!("{open} is not given back at {}: {rejection}", names::of(owner.node.0))
        }
        EventKind::OpenClosed { open, reason } => match reason {
            CloseReason::Expired => format!("{open} has expired"),
            CloseReason::Purged => format!("{open} is closed for another client"),
            CloseReason::Operator => format!("{open} is closed by an operator"),
            refusal => format!("{open} is lost: {}", super::close_reasons::explained(*refusal)),
        },
        EventKind::DeleteFile { share, path, .. } => format!("a file is due for deletion: {share}/{path}"),
        EventKind::NodeUp { owner } => format!("{}: its SMB service is up", names::of(owner.node.0)),
        EventKind::NodeDown { owner, disconnected, closed, left } => {
            let handles = match left {
                0 => format!("{} can be reclaimed, {closed} are closed", number_of_handles(*disconnected)),
                left => format!("{} left", number_of_handles(*left)),
            };
            format!("{}: its SMB service is down; {handles}", names::of(owner.node.0))
        }
        EventKind::Remediation { owner, step: Step::Report, reason } => {
            format!("{}: {reason}", names::of(owner.node.0))
        }
        EventKind::Remediation { owner, step, reason } => {
            format!("{}: Holdfast takes the step \"{step}\", because {reason}", names::of(owner.node.0))
        }
        EventKind::NodeUnhealthy { owner } => {
            format!("{} was drained because it is unhealthy: see `holdfast status`", names::of(owner.node.0))
        }
        EventKind::NodeDrained { owner } => {
            format!("{} is drained: its clients go to other nodes", names::of(owner.node.0))
        }
        EventKind::NodeUndrained { owner } => {
            format!("{} is drained no longer: it may have clients", names::of(owner.node.0))
        }
        EventKind::ShareMove { share, job } => {
            let failure = job.failure.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            format!("share {share} to {}: {}{failure}", names::of(job.order.to.node.0), job.step)
        }
        EventKind::HookEnded(HookReport { node, program, event, failure, output }) => {
            let result =
                failure.as_ref().map_or("has succeeded".to_owned(), |why| format!("has failed: {why}"));
            let output = if output.is_empty() { String::new() } else { format!(": {output}") };
            format!("{}: hook {program} {event} {result}{output}", names::of(node.0))
        }
        EventKind::ConflictRefused { open, with, .. } => {
            format!("{open} is not protected: it excludes {with}")
        }
        EventKind::Contradiction { open, with } => format!("{open} and {with} exclude each other"),
    }
}

fn event_json(event: &Event, unix_ms: u64) -> serde_json::Value {
    let (kind, what) = kind_json(&event.kind);
    let subject = event.subject.as_ref();
    json!({
        "sequence": event.sequence,
        "time": rfc3339(unix_ms),
        "kind": kind,
        "text": sentence(event),
        "share": subject.map(|subject| subject.share.as_str()),
        "path": subject.map(|subject| &*subject.path),
        "user_sid": subject.map(|subject| &*subject.durable_owner.0),
        "client_address": subject.map(|subject| &*subject.client_address),
        "to": event.to.map(owner),
        "what": what,
    })
}

fn owner(owner: statedb::Owner) -> serde_json::Value {
    json!({ "node_id": owner.node.0, "incarnation": owner.incarnation.0 })
}

/// The name of a kind of event, and its fields.
fn kind_json(kind: &EventKind) -> (&'static str, serde_json::Value) {
    match kind {
        EventKind::Reclaimed { open, owner: by } => {
            ("reclaimed", json!({ "id": open.to_string(), "owner": owner(*by) }))
        }
        EventKind::ReclaimRefused { open, owner: by, rejection } => (
            "reclaim-refused",
            json!({ "id": open.to_string(), "owner": owner(*by), "reason": rejection.to_string() }),
        ),
        EventKind::OpenClosed { open, reason } => {
            ("open-closed", json!({ "id": open.to_string(), "reason": reason.to_string() }))
        }
        EventKind::DeleteFile { file, share, path } => (
            "delete-file",
            json!({ "file": file.to_string(), "share": share.as_str(), "path": path.as_ref() }),
        ),
        EventKind::NodeUp { owner: up } => ("node-up", json!({ "owner": owner(*up) })),
        EventKind::NodeDown { owner: down, disconnected, closed, left } => (
            "node-down",
            json!({ "owner": owner(*down), "disconnected": disconnected, "closed": closed, "left": left }),
        ),
        EventKind::Remediation { owner: unhealthy, step, reason } => (
            "remediation",
            json!({ "owner": owner(*unhealthy), "step": step.to_string(), "reason": &**reason }),
        ),
        EventKind::NodeUnhealthy { owner: unhealthy } => {
            ("node-unhealthy", json!({ "owner": owner(*unhealthy) }))
        }
        EventKind::NodeDrained { owner: drained } => ("node-drained", json!({ "owner": owner(*drained) })),
        EventKind::NodeUndrained { owner: undrained } => {
            ("node-undrained", json!({ "owner": owner(*undrained) }))
        }
        EventKind::ShareMove { share, job } => (
            "share-move",
            json!({
                "share": share.as_str(), "job": job.id, "node_id": job.order.to.node.0,
                "step": job.step.to_string(), "failure": job.failure.as_deref(),
            }),
        ),
        EventKind::HookEnded(HookReport { node, program, event, failure, output }) => (
            "hook-ended",
            json!({
                "node_id": node.0, "program": &**program, "event": &**event,
                "failure": failure.as_deref(), "output": &**output,
            }),
        ),
        EventKind::ConflictRefused { open, with, holder } => (
            "conflict-refused",
            json!({ "id": open.to_string(), "with": with.to_string(), "holder": holder.map(owner) }),
        ),
        EventKind::Contradiction { open, with } => {
            ("contradiction", json!({ "id": open.to_string(), "with": with.to_string() }))
        }
    }
}
