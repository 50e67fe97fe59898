//! `holdfast nodes`: lists the nodes, and drains one before maintenance or its removal.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use proto::pb::ops::v1::{
    ConfirmFenceRequest, DrainNodeRequest, DrainNodeResponse, Failover, NonDurableOpen, StatusResponse,
    Survival, UndrainNodeRequest,
};
use serde_json::json;
use statedb::Open;

use super::failovers::{self, HANDLES_MAX, failover_json, timeline};
use super::findings::NeedsAttention;
use super::handles::{self, user_names, why_lost};
use super::output::{Output, Rows, number_of_handles, print, printable};
use super::query::Query;
use super::{membership, names, status};
use crate::connect::{Connection, Target};

/// How often the progress of a drain is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often non-durable handles are counted. Each count scans all records of the node's `smbd`.
const WAIT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The drain command stops waiting for reclaims once no handle has been reclaimed for this long. It does not
/// wait for every handle, because an idle client may reconnect much later. Also, some handles are never
/// reclaimed, because their clients never received the CREATE response.
const QUIET_FOR: Duration = Duration::from_secs(5);

/// How long the drain command waits for a node's hooks after its clients have left. This allows one minute
/// for the `draining` hook, and 12 s for the `released` hook. The command also gives up if the node still has
/// clients and the drain has made no progress for this long.
const HOOKS_TIMEOUT: Duration = Duration::from_secs(90);

/// The message for an aborted drain.
const NO_LONGER_DRAINED: &str = "is not drained any more: a hook has failed, no node could take its clients, or an operator has undrained it; see `holdfast events`";

/// The arguments of `holdfast nodes`. The subcommand is optional.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Nodes {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    list: Query,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Lists the nodes. This is the default subcommand.
    List(Query),
    /// Moves a node's clients, handles and leadership to other nodes. The node then refuses new clients, even
    /// after a restart, until you run `holdfast nodes undrain`.
    Drain(Drain),
    /// Lets a drained or cordoned node accept clients again. Also aborts a drain in progress.
    Undrain(OneNode),
    /// Confirms that a dead node can no longer write to the storage, so that its clients can fail over. Power
    /// the machine off first, or its delayed writes could overwrite newer data.
    ConfirmFence(OneNode),
    /// Removes a node that is drained or down, unless the cluster would lose its quorum as a result.
    Remove(OneNode),
}

#[derive(Debug, Args)]
struct Drain {
    #[command(flatten)]
    query: Query,
    /// Only checks whether the node can be drained safely.
    #[arg(long)]
    dry_run: bool,
    /// Drains the node despite warnings.
    #[arg(long, conflicts_with = "dry_run")]
    force: bool,
    /// Delays the drain until users have closed all handles that it would lose.
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// The name or the id of the node.
    node: String,
}

#[derive(Debug, Args)]
pub(super) struct OneNode {
    #[command(flatten)]
    pub(super) query: Query,
    /// The name or the id of the node.
    pub(super) node: String,
}

pub(super) fn run(nodes: &Nodes) -> anyhow::Result<()> {
    match &nodes.verb {
        None => status::nodes(&nodes.list),
        Some(Verb::List(query)) => status::nodes(query),
        Some(Verb::Drain(drain)) => self::drain(drain),
        Some(Verb::Undrain(undrain)) => self::undrain(undrain),
        Some(Verb::ConfirmFence(node)) => confirm_fence(node),
        Some(Verb::Remove(OneNode { query, node })) => membership::remove(query, node),
    }
}

fn drain(Drain { query, dry_run, force, wait, node: id }: &Drain) -> anyhow::Result<()> {
    let dry_run = *dry_run;
    let force = *force;
    let output = query.output;
    let (id, checked, moved) = query.ask(async |node| {
        let id = names::id(id)?;
        if *wait {
            all_handles_are_durable(node, id, output).await?;
        }
        // Run the safety checks as a dry run first, and request the drain in a second call, which has its own
        // timeout. On a busy node, the checks alone may use up most of a call's timeout, because they have to
        // find the non-durable opens.
        let checks = DrainNodeRequest { node_id: id, dry_run: !force, force, ..Default::default() };
        let mut checked = request_drain(node, checks).await?;
        if output == Output::Table {
            print(&plan(id, &checked, &query.target))?;
        }
        if !dry_run && checked.drain.is_none() && checked.warnings.is_empty() {
            let drain = DrainNodeRequest { node_id: id, opens_are_checked: true, ..Default::default() };
            let DrainNodeResponse { drain, warnings, .. } = request_drain(node, drain).await?;
            if output == Output::Table {
                print(&warning_lines(&warnings))?;
            }
            checked.drain = drain;
            checked.warnings = warnings;
        }
        let moved = match checked.drain.filter(|_| !dry_run) {
            Some(drain) => Some(follow(node, id, drain, output, QUIET_FOR).await?),
            None => None,
        };
        Ok((id, checked, moved))
    })?;
    let text =
        moved.as_ref().map(|moved| format!("\nNode {id} is drained. {}", timeline(moved, HANDLES_MAX)));
    query.print([drain_json(id, &checked, moved.as_ref())], &text.unwrap_or_default())?;
    match moved {
        // Report a problem if any handle was lost or refused. Checking `lost` alone would miss dirty handles
        // whose clients have not tried to reclaim them yet.
        Some(moved) if moved.lost + moved.refused > 0 => Err(NeedsAttention::as_printed().into()),
        Some(_) => Ok(()),
        None if dry_run && checked.warnings.is_empty() => Ok(()),
        None if dry_run => Err(NeedsAttention::as_printed().into()),
        None if checked.warnings.is_empty() => bail!("node {id} {NO_LONGER_DRAINED}"),
        None => bail!("node {id} was not drained because of the warnings; use --force to override"),
    }
}

pub(super) async fn request_drain(
    node: &Connection,
    request: DrainNodeRequest,
) -> anyhow::Result<DrainNodeResponse> {
    node.answer(node.ops().drain_node(request).await)
}

/// Waits, without a timeout, until a node has no handles that a drain would lose.
async fn all_handles_are_durable(node: &Connection, id: u64, output: Output) -> anyhow::Result<()> {
    let mut shown = 0;
    loop {
        let request = DrainNodeRequest { node_id: id, dry_run: true, ..Default::default() };
        // `left` is `None` if the node did not report its non-durable opens this time.
        let checked = request_drain(node, request).await?;
        let left = checked.non_durable_opens.map(|opens| opens.number + checked.lost_opens);
        if left == Some(0) {
            return Ok(());
        }
        if let Some(left) = left.filter(|left| output == Output::Table && *left != shown) {
            print(&format!(
                "waiting until the users have closed what they would lose: {}",
                number_of_handles(left)
            ))?;
            shown = left;
        }
        tokio::time::sleep(WAIT_POLL_INTERVAL).await;
    }
}

/// Describes the drain and its warnings.
fn plan(id: u64, checked: &DrainNodeResponse, target: &Target) -> String {
    let DrainNodeResponse { warnings, opens, shares, targets, .. } = checked;
    let handles = number_of_handles(*opens);
    let shares =
        if shares.is_empty() { String::new() } else { format!(" in {}", printable(&shares.join(", "))) };
    let targets: Vec<_> = targets.iter().copied().map(names::of).collect();
    let targets = if targets.is_empty() { "no node".to_owned() } else { targets.join(" or ") };
    let mut text = format!("{} has {handles}{shares}. Its clients can go to {targets}.\n", names::of(id));
    text += &warning_lines(warnings);
    text.extend(checked.notes.iter().map(|note| format!("note: {}\n", names::added_to(&printable(note)))));
    let not_durable = checked.non_durable_opens.clone().unwrap_or_default();
    if !not_durable.some.is_empty() {
        let mut names = user_names(target);
        names.learn(not_durable.some.iter().map(|open| open.user.as_str()));
        let row = |open: &NonDurableOpen| [printable(&open.path), printable(names.of(&open.user))];
        text += &Rows::new(["NOT DURABLE", "USER"], 0).page(not_durable.some.iter().map(row));
    }
    let row =
        |(open, reason): (Open, Survival)| [printable(&handles::file(&open)), why_lost(reason).to_owned()];
    if !checked.endangered.is_empty() {
        text += &Rows::whole(["WOULD OR MIGHT BE LOST", "WHY"]).page(endangered(checked).map(row));
    }
    text
}

/// The durable opens that a drain would or might lose.
fn endangered(checked: &DrainNodeResponse) -> impl Iterator<Item = (Open, Survival)> {
    let opens = checked.endangered.iter().cloned().zip(checked.reasons());
    opens.filter_map(|(open, reason)| Some((Open::try_from(open).ok()?, reason)))
}

fn warning_lines(warnings: &[String]) -> String {
    warnings.iter().map(|warning| format!("warning: {}\n", names::added_to(&printable(warning)))).collect()
}

/// Shows the progress of a drain. Waits until node `id` has no clients left, and the clients that it had have
/// reclaimed their handles.
pub(super) async fn follow(
    node: &Connection,
    id: u64,
    drain: u64,
    output: Output,
    quiet_for: Duration,
) -> anyhow::Result<Failover> {
    let mut shown = String::new();
    let mut changed_at = Instant::now();
    let mut emptied_at = Instant::now();
    loop {
        let read = async {
            let status = status::fetch_from(node).await?;
            let found = failovers::fetch(node, Some(drain)).await?.into_iter().next();
            let moved = found.context("the sidecar was restarted and has no record of the drain")?;
            anyhow::Ok((status, moved))
        };
        let (status, moved) = read.await.with_context(|| {
            format!("node {id} is being drained, but the progress is unknown; see `holdfast nodes`")
        })?;
        if !status.nodes.iter().any(|node| node.node_id == id && node.drain == Some(drain)) {
            bail!("node {id} {NO_LONGER_DRAINED}");
        }
        let is_empty = is_empty(&status, id);
        if !is_empty {
            emptied_at = Instant::now();
        }
        let hooks_have_run = hooks_have_run(&status, id, drain);
        let what = match (is_empty, hooks_have_run) {
            (false, _) => "still has clients",
            (true, false) => "has no clients any more, and runs its hooks (see `holdfast events`)",
            (true, true) => "has no clients any more",
        };
        let progress = format!("{} {what}; handles: {}", names::of(id), failovers::result(&moved));
        if progress != shown {
            if output == Output::Table {
                print(&progress)?;
            }
            shown = progress;
            changed_at = Instant::now();
        }
        if !hooks_have_run && emptied_at.elapsed() >= HOOKS_TIMEOUT {
            bail!(
                "node {id} has no clients any more, but a hook fails and is being retried; see `holdfast events`"
            );
        }
        if !is_empty && changed_at.elapsed() >= HOOKS_TIMEOUT {
            bail!("node {id} still has clients, and its drain makes no progress; see `holdfast status`");
        }
        let is_over = moved.waiting == 0 || changed_at.elapsed() >= quiet_for;
        if is_empty && hooks_have_run && is_over {
            return Ok(moved);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_empty(status: &StatusResponse, id: u64) -> bool {
    let serves = status.shares.iter().any(|share| share.owner.is_some_and(|owner| owner.node_id == id));
    let node = status.nodes.iter().find(|node| node.node_id == id);
    !serves && node.is_none_or(|node| node.opens == 0 && node.public_addresses.is_empty())
}

/// Whether node `id` has finished running the hooks for `drain`. This is also true if the node's sidecar is
/// unreachable, because the sidecar will resume the hooks at its next start.
fn hooks_have_run(status: &StatusResponse, id: u64, drain: u64) -> bool {
    let node = status.nodes.iter().find(|node| node.node_id == id);
    node.is_none_or(|node| match &node.report {
        Some(report) => report.emptied_for.is_none_or(|emptied_for| emptied_for == drain),
        None => !node.is_reachable,
    })
}

fn drain_json(id: u64, checked: &DrainNodeResponse, moved: Option<&Failover>) -> serde_json::Value {
    let file = |open: &NonDurableOpen| json!({ "path": open.path, "user_sid": open.user });
    let handle = |(open, reason): (Open, Survival)| {
        let id = open.description.durable_file_id.to_string();
        json!({ "id": id, "file": handles::file(&open), "survival": health::name_of(reason.as_str_name()) })
    };
    json!({
        "node_id": id,
        "would_lose": checked.lost_opens,
        "endangered": Vec::from_iter(endangered(checked).map(handle)),
        "drained": checked.drain.is_some(),
        "warnings": checked.warnings,
        "notes": checked.notes,
        "opens": checked.opens,
        "shares": checked.shares,
        "targets": checked.targets,
        "not_durable": checked.non_durable_opens.as_ref().map(|opens| opens.number),
        "not_durable_files": checked.non_durable_opens.iter().flat_map(|opens| &opens.some).map(file).collect::<Vec<_>>(),
        "failover": moved.map(failover_json),
    })
}

fn undrain(OneNode { query, node: id }: &OneNode) -> anyhow::Result<()> {
    let id = query.ask(async |node| {
        let id = names::id(id)?;
        node.answer(node.ops().undrain_node(UndrainNodeRequest { node_id: id, after_stop: false }).await)
            .map(|_| id)
    })?;
    let text =
        format!("{} may have clients again; those that have left it stay where they are", names::of(id));
    query.print([json!({ "node_id": id, "drained": false })], &text)
}

fn confirm_fence(OneNode { query, node: id }: &OneNode) -> anyhow::Result<()> {
    let id = query.ask(async |node| {
        let id = names::id(id)?;
        node.answer(node.ops().confirm_fence(ConfirmFenceRequest { node_id: id }).await).map(|_| id)
    })?;
    query.print([json!({ "node_id": id })], &format!("{} counts as fenced at the storage", names::of(id)))
}
