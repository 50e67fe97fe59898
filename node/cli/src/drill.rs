//! `holdfast drill`: uses drains to move a node's clients away and back again, as a test of failover.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use health::drill::{has_worked, opens_of};
use proto::pb::ops::v1::{
    DrainNodeRequest, DrainNodeResponse, Failover, FailoverCause, FailoverStepKind, NodeStatus,
    RebalanceAddressesRequest, RecordDrillRequest, StatusResponse, UndrainNodeRequest,
};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::client_check::{self, Held};
use super::connect::Connection;
use super::failovers::{failover_json, fetch, result, timeline};
use super::findings::NeedsAttention;
use super::nodes::{OneNode, POLL_INTERVAL, follow, request_drain};
use super::output::{Output, printable};
use super::{names, status};

/// The maximum number of times that the status is polled while waiting for drained nodes to return. In total,
/// these polls take half a minute.
const POLLS_MAX: usize = 150;

/// The time that a client gets to open a file again after it has lost the handle.
const REOPEN_TIME: Duration = Duration::from_secs(2);

/// How long the drill waits for the next client to reclaim a handle. Some handles last for 16 minutes.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    one: OneNode,
    /// Drains nothing, but waits until you switch the node off. Run it on another node.
    #[arg(long)]
    wait: bool,
}

struct Drill<'a> {
    sidecar: &'a Connection,
    output: Output,
    /// The nodes to undrain at the end, however the drill ends.
    drained: Vec<u64>,
    moves: Vec<Failover>,
    /// Whether all moves have kept all handles, apart from those that the table of a script accounts for.
    is_clean: bool,
}

pub(super) fn run(Arguments { one: OneNode { query, node }, wait }: &Arguments) -> anyhow::Result<()> {
    let (id, moves, has_kept_all, files, is_back) = query.ask(async |sidecar| {
        let id = names::id(node)?;
        let mut drill =
            Drill { sidecar, output: query.output, drained: Vec::new(), moves: Vec::new(), is_clean: true };
        let held = Held::read(sidecar, Some(id)).await?;
        let mut terminated = signal(SignalKind::terminate())?;
        let mut hung_up = signal(SignalKind::hangup())?;
        let is_back = tokio::select! {
            is_back = drill.run(id, *wait) => Some(is_back),
            _ = tokio::signal::ctrl_c() => None,
            _ = terminated.recv() => None,
            _ = hung_up.recv() => None,
        };
        drill.undrain().await?;
        let is_back = is_back.context("the drill was interrupted; no node stays drained")?;
        if !drill.moves.iter().all(is_whole) {
            tokio::time::sleep(REOPEN_TIME).await;
        }
        let files =
            if drill.moves.is_empty() { Vec::new() } else { held.compare(&Held::read(sidecar, None).await?) };
        let has_kept_all = drill.is_clean && client_check::have_passed(&files);
        if has_kept_all {
            record(sidecar, &drill.moves).await;
        }
        Ok((id, drill.moves, has_kept_all, files, is_back))
    })?;
    let has_passed = is_back.is_ok() && has_kept_all;
    let last_line = match is_back {
        Ok(_) if has_passed && (*wait || !files.is_empty()) => "The drill has passed.",
        Ok(true) if has_passed => "The drill has passed: every handle has moved away and back.",
        Ok(false) if has_passed => {
            "The drill has passed. The clients stay away, or follow their addresses back: the other nodes have clients of their own."
        }
        Err(_) if moves.is_empty() => "The drill was not completed.",
        _ => "The drill has failed.",
    };
    // With a script, the output is meant for a bug report, and so names no file.
    let listed = if files.is_empty() { usize::MAX } else { 0 };
    let mut text: String = moves.iter().map(|moved| format!("\n{}", timeline(moved, listed))).collect();
    if !files.is_empty() {
        text += &format!("\nHoldfast {}\n{}", daemon::version(), client_check::table(&files));
    }
    let codes = if has_passed { client_check::codes(&files) } else { String::new() };
    let failovers = Vec::from_iter(moves.iter().map(failover_json));
    let document = json!({ "node_id": id, "passed": has_passed, "failovers": failovers, "files": files });
    query.print([document], &format!("{text}\n{last_line}{codes}"))?;
    is_back?;
    if has_passed { Ok(()) } else { Err(NeedsAttention::as_printed().into()) }
}

fn is_whole(moved: &Failover) -> bool {
    moved.reclaimed == opens_of(moved)
}

/// Counts the closed opens that belong to a script. The script's table says whether they may be lost.
fn closed_files_of_scripts(moved: &Failover) -> u64 {
    let closed = moved.opens.iter().filter(|open| open.margin_ms.is_none());
    closed.filter(|open| open.subject.as_ref().is_some_and(|it| client_check::owns(&it.path))).count() as u64
}

/// Tells the cluster which handles a script did not need back, so that the status judges the moves as this
/// command has. The drill has passed even if that fails.
async fn record(sidecar: &Connection, moves: &[Failover]) {
    for moved in moves.iter().filter(|moved| moved.expendable > 0) {
        let request = RecordDrillRequest { failover: moved.id, expendable: moved.expendable };
        if let Err(error) = sidecar.answer(sidecar.ops().record_drill(request).await) {
            eprintln!("The status will count the script's expected losses as a failure: {error:#}");
        }
    }
}

fn only_scripts_lose_files(checked: &DrainNodeResponse) -> bool {
    let others = checked.non_durable_opens.clone().unwrap_or_default();
    let durable = checked.endangered.iter().filter_map(|open| open.description.as_ref());
    let mut paths = durable.map(|open| &open.path).chain(others.some.iter().map(|open| &open.path));
    let are_listed =
        others.some.len() as u64 == others.number && checked.endangered.len() as u64 >= checked.lost_opens;
    are_listed && paths.all(|path| client_check::owns(path))
}

impl Drill<'_> {
    /// Returns whether the clients are back at node `id`.
    async fn run(&mut self, id: u64, waits: bool) -> anyhow::Result<bool> {
        let before = status::fetch_from(self.sidecar).await?;
        ensure!(
            before.nodes.iter().any(|node| node.node_id == id && node.opens > 0),
            "{} has no durable handle, so a drill would prove nothing: open a file there with a client",
            names::of(id)
        );
        if !waits {
            return self.there_and_back(id, before).await;
        }
        ensure!(
            before.node_id != id,
            "this command would end with {}: run it on another node",
            names::of(id)
        );
        self.wait_for_failover(id).await.map(|()| false)
    }

    async fn wait_for_failover(&mut self, id: u64) -> anyhow::Result<()> {
        let earlier = fetch(self.sidecar, None).await?.iter().map(|failover| failover.id).max();
        let held = &Held::read(self.sidecar, Some(id)).await?;
        eprintln!("Switch {} off now.", names::of(id));
        let is_of_node =
            |it: &Failover| it.died.is_some_and(|died| died.node_id == id) && Some(it.id) > earlier;
        let failover = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some(failover) = fetch(self.sidecar, None).await?.into_iter().find(is_of_node) {
                break failover.id;
            }
        };
        let moved = self.finish(failover, held).await?;
        let name = names::of(id);
        let has_released = moved.steps.iter().any(|step| step.kind() == FailoverStepKind::StorageReleased);
        ensure!(
            moved.cause() == FailoverCause::Silent && !has_released,
            "{name} has not lost its power, but has handed over by itself, so neither the timeout nor the fence was tried"
        );
        ensure!(
            moved.opens.iter().all(|open| open.node_id != Some(id)),
            "{name} has given the handles back itself, so no other node has taken over"
        );
        Ok(())
    }

    /// Waits until each handle of a failover is reclaimed or closed, and records the result. `held` has the
    /// scripts' handles from before the failover.
    async fn finish(&mut self, failover: u64, held: &Held) -> anyhow::Result<&Failover> {
        let (mut shown, mut changed_at) = (String::new(), Instant::now());
        loop {
            let found = fetch(self.sidecar, Some(failover)).await?.into_iter().next();
            let moved = found.context("the sidecar has no record of the failover")?;
            let progress = match moved.held {
                Some(_) => "Waiting for the storage fence.".to_owned(),
                None => format!("Handles: {}.", result(&moved)),
            };
            if progress != shown && self.output == Output::Table {
                eprintln!("{progress}");
            }
            if progress != shown || moved.held.is_some() {
                (shown, changed_at) = (progress, Instant::now());
            }
            let is_over = moved.held.is_none() && moved.waiting == held.waiting_in_vain(self.sidecar).await?;
            if is_over || changed_at.elapsed() >= CLIENTS_TIMEOUT {
                if !is_over {
                    eprintln!(
                        "Some clients have not returned. An idle Linux mount returns only with SMB 3.1.1."
                    );
                }
                let expendable = closed_files_of_scripts(&moved) + if is_over { moved.waiting } else { 0 };
                let moved = Failover { expendable, ..moved };
                self.is_clean &= is_over && has_worked(&moved);
                self.moves.push(moved);
                return Ok(&self.moves[self.moves.len() - 1]);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Moves the clients away from node `id`, and tries to move them back. Returns whether they were moved
    /// back.
    async fn there_and_back(&mut self, id: u64, before: StatusResponse) -> anyhow::Result<bool> {
        let others = |status: &StatusResponse| {
            let is_other = |node: &&NodeStatus| node.node_id != id && node.up && node.drain.is_none();
            Vec::from_iter(status.nodes.iter().filter(is_other).map(|node| (node.opens, node.node_id)))
        };
        self.drain(id).await?;
        ensure!(!self.moves.is_empty(), "the last handle was closed before the drain: repeat the drill");
        let now = self.bring_back(&before).await?;
        if !self.is_clean {
            return Ok(false);
        }
        if others(&before).iter().any(|(opens, _)| *opens > 0) {
            // The other nodes have clients of their own, so do not drain them. Instead, try to move the
            // public addresses back by rebalancing. Ignore an error: the cluster refuses to rebalance unless
            // it has the all-active topology and Holdfast manages the addresses.
            let _ = self.sidecar.ops().rebalance_addresses(RebalanceAddressesRequest {}).await;
            return Ok(false);
        }
        // Move the clients back to node `id` by draining all other nodes. Drain the nodes that have no opens
        // first. When the node that has the clients is then drained, `id` is the only node left for them.
        let mut others = others(&now);
        others.sort_unstable();
        for (_, other) in others {
            self.drain(other).await?;
        }
        self.bring_back(&before).await.map(|_| true)
    }

    /// Undrains the nodes and waits until they can take over again. With `clusterd`, Samba first has to
    /// restart on them.
    async fn bring_back(&mut self, before: &StatusResponse) -> anyhow::Result<StatusResponse> {
        let were_able =
            before.nodes.iter().filter(|node| node.can_take_over && self.drained.contains(&node.node_id));
        let mut missing = Vec::from_iter(were_able.map(|node| node.node_id));
        self.undrain().await?;
        for _ in 0..POLLS_MAX {
            let now = status::fetch_from(self.sidecar).await?;
            missing.retain(|id| !now.nodes.iter().any(|node| node.node_id == *id && node.can_take_over));
            if missing.is_empty() {
                return Ok(now);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("{} has not returned from its drain: see `holdfast status`", names::of(missing[0]))
    }

    async fn drain(&mut self, id: u64) -> anyhow::Result<()> {
        let request = DrainNodeRequest { node_id: id, ..Default::default() };
        let checked = request_drain(self.sidecar, DrainNodeRequest { dry_run: true, ..request }).await?;
        // Any warning aborts the drill, except the warning that no other `smbd` is running. That warning is
        // normal if the other node is a standby, because a cluster manager starts the standby's `smbd` only
        // during the failover.
        let is_harmless = |warning: &str| {
            warning == health::drain::NO_RUNNING_TARGET
                || (warning.ends_with(health::drain::ARE_LOST) && only_scripts_lose_files(&checked))
        };
        let mut warnings = checked.warnings.iter().filter(|warning| !is_harmless(warning));
        if let Some(warning) = warnings.next() {
            bail!("{} cannot be drained safely: {}", names::of(id), names::added_to(&printable(warning)));
        }
        ensure!(checked.drain.is_none(), "an operator has drained {}", names::of(id));
        let held = Held::read(self.sidecar, Some(id)).await?;
        self.drained.push(id);
        let drain = request_drain(self.sidecar, DrainNodeRequest { force: true, ..request }).await?.drain;
        let drain = drain.context("the drain was aborted; see `holdfast events`")?;
        follow(self.sidecar, id, drain, self.output, Duration::ZERO).await?;
        if checked.opens > 0 {
            self.finish(drain, &held).await?;
        }
        Ok(())
    }

    async fn undrain(&mut self) -> anyhow::Result<()> {
        while let Some(&node_id) = self.drained.last() {
            let answer =
                self.sidecar.ops().undrain_node(UndrainNodeRequest { node_id, after_stop: false }).await;
            answer.with_context(|| format!("nodes {:?} stay drained: see `holdfast nodes`", self.drained))?;
            self.drained.pop();
        }
        Ok(())
    }
}
