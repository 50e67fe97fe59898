//! `holdfast handles`: lists, inspects and closes protected file handles, which survive if their node dies.

use std::path::Path;

use anyhow::Context;
use clap::{Args, Subcommand};
use daemon::config::Config;
use proto::convert::close_reason;
use proto::pb::ops::v1::{
    CloseHandleRequest, ClosedHandle, ExplainHandleRequest, Found, HandlesRequest, HandlesResponse, Outlook,
    Prediction, ReclaimAttempt, Survival,
};
use samba::user_names::UserNames;
use serde_json::{Value, json};
use statedb::{DurableFileId, Event, Open, OpenState, OplockState, Timestamp};
use tonic::Code;

use super::close_reasons::explained;
use super::events::sentence;
use super::names;
use super::output::{
    Output, Reader, Rows, json_lines, length, local_time, number_of_handles, print, printable, rfc3339,
};
use super::query::Query;
use crate::connect::{Connection, Target};

/// The arguments of `holdfast handles`. The subcommand is optional.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Handles {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    list: List,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Lists the handles. This is the default subcommand.
    List(List),
    /// Shows the details of one handle.
    Show(One),
    /// Explains why a reclaim was refused, or why a handle was closed.
    Explain(One),
    /// Closes a disconnected handle, so that its client cannot reclaim it.
    Close(One),
}

#[derive(Debug, Args)]
struct List {
    #[command(flatten)]
    query: Query,
    /// Lists only the handles in this share.
    #[arg(long)]
    share: Option<String>,
    /// Lists only the handles on the node with this name or id.
    #[arg(long)]
    node: Option<String>,
    /// Lists only the handles of the user with this name or SID.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Lists only the handles that were opened from this client address.
    #[arg(long, value_name = "ADDRESS")]
    client: Option<String>,
    /// Lists only the handles whose path contains this text, ignoring case.
    #[arg(long, value_name = "TEXT")]
    path: Option<String>,
    /// Lists only the handles whose clients are disconnected.
    #[arg(long)]
    disconnected: bool,
    /// Lists at most N handles, ordered by id.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Starts the list after the handle with this id. Use it with --limit to page through a long list.
    #[arg(long, value_name = "ID")]
    after: Option<DurableFileId>,
}

#[derive(Debug, Args)]
struct One {
    #[command(flatten)]
    query: Query,
    /// The id of the handle, as `holdfast handles` shows it.
    id: DurableFileId,
}

pub(super) fn run(handles: Handles) -> anyhow::Result<()> {
    match handles.verb.unwrap_or(Verb::List(handles.list)) {
        Verb::List(list_args) => list(list_args),
        Verb::Show(one) => show(&one),
        Verb::Explain(one) => explain(&one),
        Verb::Close(one) => close(&one),
    }
}

/// Resolves SIDs to user names through the local Samba.
pub(super) fn user_names(target: &Target) -> UserNames {
    // If there is no configuration, for example on an operator's workstation, Samba's tools are looked up in
    // PATH.
    let samba = Config::load(&target.config).ok().and_then(|config| config.samba);
    match &samba {
        Some(samba) => {
            UserNames::new(samba.testparm.parent().unwrap_or(Path::new("")), Some(&samba.smb_conf))
        }
        None => UserNames::new(Path::new(""), None),
    }
}

fn list(list: List) -> anyhow::Result<()> {
    let List { query, share, node: at, user, client, path, disconnected, limit, after } = list;
    let mut names = user_names(&query.target);
    let durable_owner = user.map(|user| {
        names.sid_of(&user).with_context(|| {
            format!("no user {user:?} is known on this machine; give the SID, as in `--output json`")
        })
    });
    let request = HandlesRequest {
        share,
        disconnected: disconnected.then_some(true),
        after: after.map(|after| after.0),
        limit: limit.unwrap_or(0),
        durable_owner: durable_owner.transpose()?,
        client_address: client,
        path,
        ..HandlesRequest::default()
    };
    let mut rows = Rows::new(HEADER, 1);
    let mut listed = 0;
    let mut last = None;
    let read = query.ask(async |node| {
        let request = HandlesRequest { node_id: at.as_deref().map(names::id).transpose()?, ..request };
        let mut parts = node.answer(node.ops().handles(request).await)?;
        while let Some(part) = node.next(&mut parts).await? {
            let (clock, opens) = decode(part, &mut names)?;
            listed += opens.len() as u64;
            last = opens.last().map(|(open, _)| open.description.durable_file_id).or(last);
            let read = print(&match query.output {
                Output::Json => json_lines(opens.iter().map(|open| open_json(open, clock, &names))),
                Output::Table => rows.page(opens.iter().map(|open| row(open, clock, &names))),
            })?;
            if read == Reader::Gone {
                return Ok(Reader::Gone);
            }
        }
        Ok(Reader::Reads)
    })?;
    if read == Reader::Gone || query.output == Output::Json {
        return Ok(());
    }
    let more = match last {
        Some(last) if limit == Some(listed) => format!("; there may be more: --after {last}"),
        _ => String::new(),
    };
    print(&format!("{}{}{more}", rows.page([]), number_of_handles(listed))).map(drop)
}

/// The node's clocks at the time of its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    now: Timestamp,
    unix_origin_ms: u64,
}

impl Clock {
    /// Converts cluster time to Unix time in ms. 0 if unknown.
    fn unix_ms(self, at: Timestamp) -> u64 {
        // A value of 0 in `unix_origin_ms` or in `at` means that the time is unknown. This happens, for
        // example, with data from a release that did not record the time.
        if self.unix_origin_ms == 0 || at.0 == 0 { 0 } else { self.unix_origin_ms + at.0 }
    }
}

/// Decodes one batch of opens, and adds the names of their users to `names`. The name lookup may take
/// seconds.
pub(super) fn decode(part: HandlesResponse, names: &mut UserNames) -> anyhow::Result<(Clock, Vec<Listed>)> {
    let clock = Clock { now: Timestamp(part.now_ms), unix_origin_ms: part.unix_origin_ms };
    let opens: Result<Vec<_>, _> = part.opens.into_iter().map(Open::try_from).collect();
    let opens = opens.context("the node sent an invalid open")?;
    names.learn(opens.iter().map(|open| &*open.description.durable_owner.0));
    let predictions = part.predictions.into_iter().chain(std::iter::repeat(Prediction::default()));
    Ok((clock, opens.into_iter().zip(predictions).collect()))
}

/// An open, and what would become of it if its node died now.
pub(super) type Listed = (Open, Prediction);

/// Whether an open would come back: "yes", "no", "maybe" or "unverified". All but the first have a reason.
fn would_survive(prediction: Prediction) -> (&'static str, Option<&'static str>) {
    match (prediction.survival(), prediction.outlook()) {
        (Survival::Survives | Survival::SeveralOpens, Outlook::NoSpare) => ("no", Some("no node is spare")),
        (Survival::Survives | Survival::SeveralOpens, Outlook::WouldFail | Outlook::Local) => {
            ("no", Some("its share would not fail over"))
        }
        (Survival::Survives, Outlook::Protected) => ("yes", None),
        (Survival::Survives | Survival::Unspecified, _) => ("unverified", Some("see `holdfast status`")),
        (survival @ Survival::SeveralOpens, _) => ("maybe", Some(why_lost(survival))),
        (survival, _) => ("no", Some(why_lost(survival))),
    }
}

/// Why an open would or might not come back.
pub(super) fn why_lost(survival: Survival) -> &'static str {
    match survival {
        Survival::NoHandleCaching => "no handle caching",
        Survival::Breaking => "a break is in progress",
        Survival::Locked => "locks without write caching",
        Survival::Stale => "its cache is stale",
        Survival::Dirty => "changes are not synced",
        Survival::FixedAddress => "its client uses no public address",
        Survival::FolderRenamed => "its folder has been renamed",
        Survival::Refused => "its rehearsal fails",
        Survival::SeveralOpens => "this Samba refuses it beside another open",
        Survival::Survives | Survival::Unspecified => "unknown",
    }
}

fn prediction_text(prediction: Prediction) -> String {
    let (answer, reason) = would_survive(prediction);
    reason.map_or(answer.to_owned(), |reason| format!("{answer}: {reason}"))
}

const HEADER: [&str; 8] = ["ID", "FILE", "USER", "CLIENT", "SINCE", "CACHE", "STATE", "SURVIVES"];

fn row((open, prediction): &Listed, clock: Clock, names: &UserNames) -> [String; HEADER.len()] {
    let description = &open.description;
    [
        description.durable_file_id.to_string(),
        printable(&file(open)),
        printable(names.of(&description.durable_owner.0)),
        printable(or_dash(&description.client_address)),
        length(clock.now.since(open.opened_at).0),
        cache(open),
        match open.state {
            OpenState::Connected { owner, .. } if description.is_dirty() => {
                format!("open at {}, dirty", names::of(owner.node.0))
            }
            OpenState::Connected { owner, .. } => format!("open at {}", names::of(owner.node.0)),
            OpenState::Disconnected { durable_open_scavenger_timeout: until, .. } => {
                format!("{} left", length(until.since(clock.now).0))
            }
        },
        prediction_text(*prediction),
    ]
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// The share name and the path of the open file, as the client sees them.
pub(super) fn file(open: &Open) -> String {
    format!("{}/{}", open.description.share, open.description.path)
}

/// Describes the open's oplock or lease, and whether it is being broken.
fn cache(open: &Open) -> String {
    match open.description.oplock_state {
        OplockState::Held => open.description.oplock.to_string(),
        OplockState::Breaking => format!("{}, breaking", open.description.oplock),
    }
}

pub(super) fn open_json((open, prediction): &Listed, clock: Clock, names: &UserNames) -> Value {
    let description = &open.description;
    let (state, node) = match open.state {
        OpenState::Connected { owner, .. } => ("connected", Some(owner.node.0)),
        OpenState::Disconnected { keeper, .. } => ("disconnected", keeper.map(|keeper| keeper.node.0)),
    };
    let lease = description.oplock.lease();
    let sid = &description.durable_owner.0;
    let name = names.of(sid);
    json!({
        "id": description.durable_file_id.to_string(),
        "share": description.share.as_str(),
        "path": description.path.as_ref(),
        "user": (name != &**sid).then_some(name),
        "user_sid": sid.as_ref(),
        "client_address": description.client_address.as_ref(),
        "client_guid": description.client_guid.to_string(),
        "opened_at": rfc3339(clock.unix_ms(open.opened_at)),
        "state": state,
        "node_id": node,
        "reclaimable_for_ms": open.deadline().map(|deadline| deadline.since(clock.now).0),
        "durability": description.durability.to_string(),
        "durable_open_timeout_ms": description.durable_open_timeout.0,
        "create_guid": description.create_guid.to_string(),
        "file": description.file.to_string(),
        "granted_access": format!("{:#010x}", description.granted_access.0),
        "share_access": description.share_access.0,
        "oplock": description.oplock.to_string(),
        "oplock_state": description.oplock_state.to_string(),
        "lease_key": lease.map(|lease| lease.key.to_string()),
        "lease_epoch": lease.map(|lease| lease.epoch.0),
        "byte_range_locks": description.byte_range_locks.iter().map(|lock| json!({
            "offset": lock.offset, "length": lock.length, "exclusive": lock.exclusive,
        })).collect::<Vec<_>>(),
        "delete_on_close": description.delete_on_close,
        "dirty": description.is_dirty(),
        "would_survive": would_survive(*prediction).0,
        "would_survive_reason": would_survive(*prediction).1,
        "survival": health::name_of(prediction.survival().as_str_name()),
    })
}

fn show(one: &One) -> anyhow::Result<()> {
    let request = HandlesRequest { durable_file_id: Some(one.id.0), ..HandlesRequest::default() };
    let part = one.query.ask(async |node| {
        let mut parts = node.answer(node.ops().handles(request).await)?;
        node.next(&mut parts).await
    })?;
    let mut names = user_names(&one.query.target);
    let (clock, opens) = decode(part.unwrap_or_default(), &mut names)?;
    let open = opens.first().with_context(|| unknown(one.id))?;
    one.query.print([open_json(open, clock, &names)], &details(open, clock, &names))
}

/// Formats an open for `holdfast handles show`, with one property on each line.
fn details((open, prediction): &Listed, clock: Clock, names: &UserNames) -> String {
    let description = &open.description;
    let sid = &*description.durable_owner.0;
    let user = match names.of(sid) {
        name if name == sid => sid.to_owned(),
        name => format!("{name} ({sid})"),
    };
    let locks = description.byte_range_locks.iter().map(|lock| {
        let kind = if lock.exclusive { "exclusive" } else { "shared" };
        format!("{kind}, {} bytes from {}", lock.length, lock.offset)
    });
    let locks: Vec<_> = locks.collect();
    let rows = [
        ("handle", description.durable_file_id.to_string()),
        ("file", file(open)),
        ("user", user),
        ("client", format!("{} ({})", or_dash(&description.client_address), description.client_guid)),
        ("opened", local_time(clock.unix_ms(open.opened_at))),
        ("state", state(open, clock)),
        ("survives", prediction_text(*prediction)),
        ("cache", cache(open)),
        ("kind", description.durability.to_string()),
        ("reclaimable", format!("for {} after a disconnect", length(description.durable_open_timeout.0))),
        ("locks", if locks.is_empty() { "none".to_owned() } else { locks.join("; ") }),
        ("deletes file", if description.deletes_its_file() { "yes" } else { "no" }.to_owned()),
    ];
    rows.iter().map(|(name, value)| format!("{name:<13}{}\n", printable(value))).collect()
}

/// Describes the state of an open.
fn state(open: &Open, clock: Clock) -> String {
    match open.state {
        OpenState::Connected { owner, .. } => format!("connected through {}", names::of(owner.node.0)),
        OpenState::Disconnected { keeper, durable_open_scavenger_timeout: until } => {
            let kept = keeper.map_or("its node is dead".to_owned(), |keeper| {
                format!("{} keeps it", names::of(keeper.node.0))
            });
            let left = length(until.since(clock.now).0);
            format!("disconnected; {kept}, and its client can reclaim it for {left} more")
        }
    }
}

fn explain(one: &One) -> anyhow::Result<()> {
    let request = ExplainHandleRequest { durable_file_id: one.id.0 };
    let answer = one.query.ask(async |node| node.answer(node.ops().explain_handle(request).await))?;
    let clock = Clock { now: Timestamp(answer.now_ms), unix_origin_ms: answer.unix_origin_ms };
    let open = answer.open.map(Open::try_from).transpose().context("the node sent an invalid open")?;
    let mut happened = Vec::new();
    for event in answer.events {
        let unix_ms = event.unix_ms;
        let event = Event::try_from(event).context("the node sent an invalid event")?;
        happened.push((unix_ms, sentence(&event)));
    }
    happened.extend(answer.attempts.iter().map(|attempt| (attempt.unix_ms, attempt_of_client(attempt))));
    happened.sort();

    let id = one.id;
    let closed = answer.closed.as_ref();
    let verdict = match (&open, closed) {
        (Some(open), _) => format!("Handle {id} of {} is {}.", file(open), state(open, clock)),
        (None, Some(closed)) => why_closed(id, closed),
        (None, None) => format!(
            "Handle {id} is not known. The cluster remembers the newest lost handles, and each node the handles that clients have closed recently."
        ),
    };
    let events = happened.iter().map(|(unix_ms, what)| json!({ "time": rfc3339(*unix_ms), "text": what }));
    let reason = closed.and_then(|closed| close_reason(closed.reason()));
    let document = json!({
        "id": id.to_string(),
        "exists": open.is_some(),
        "verdict": verdict,
        "closed_at": closed.and_then(|closed| rfc3339(closed.unix_ms)),
        "close_reason": reason.map(|reason| reason.to_string()),
        "events": events.collect::<Vec<_>>(),
    });
    let lines =
        happened.iter().map(|(unix_ms, what)| format!("{}  {}\n", local_time(*unix_ms), printable(what)));
    one.query.print([document], &format!("{}\n{}", printable(&verdict), lines.collect::<String>()))
}

fn why_closed(id: DurableFileId, closed: &ClosedHandle) -> String {
    let subject = closed.subject.clone().unwrap_or_default();
    let reason = close_reason(closed.reason());
    let why = reason.map_or(
        "its client has closed it, or was lost when the handle had no oplock or lease to keep it",
        explained,
    );
    let is_unprotected = |reason| statedb::CloseReason::UNPROTECTED.contains(&reason);
    let what = if reason.is_some_and(is_unprotected) { "not protected" } else { "gone" };
    let since = local_time(closed.unix_ms);
    format!("Handle {id} of {}/{} is {what} since {since}: {why}.", subject.share, subject.path)
}

fn attempt_of_client(attempt: &ReclaimAttempt) -> String {
    let found = match attempt.found() {
        Found::Nothing => "but there is no such handle",
        Found::Connected => "but its client is still connected",
        Found::Reclaimable => "and gets it if the user, the lease and the file are the same",
        Found::Unspecified => "and the answer is not known",
    };
    format!("{} asks this node for the handle, {found}", or_dash(&attempt.client_address))
}

fn close(one: &One) -> anyhow::Result<()> {
    let request = CloseHandleRequest { durable_file_id: one.id.0 };
    one.query.ask(async |node| {
        let answer = node.ops().close_handle(request).await;
        answer.map_err(|status| refusal(node, one.id, &status)).map(drop)
    })?;
    let document = json!({ "id": one.id.to_string(), "closed": true });
    one.query.print([document], &format!("handle {} is closed\n", one.id))
}

fn unknown(id: DurableFileId) -> String {
    format!("there is no handle {id}; `holdfast handles explain {id}` may say why")
}

fn refusal(node: &Connection, id: DurableFileId, status: &tonic::Status) -> anyhow::Error {
    match status.code() {
        Code::NotFound => anyhow::Error::msg(unknown(id)),
        _ => node.failure(status),
    }
}
