//! `holdfast drill`: uses drains to move a node's clients away and back again, as a test of failover.

use anyhow::{Context, bail, ensure};
use proto::pb::ops::v1::{
    DrainNodeRequest, Failover, NodeStatus, RebalanceAddressesRequest, StatusResponse, UndrainNodeRequest,
};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::connect::Connection;
use super::failovers::{failover_json, timeline};
use super::findings::NeedsAttention;
use super::nodes::{OneNode, POLL_INTERVAL, follow, request_drain};
use super::output::{Output, printable};
use super::{names, status};

/// The maximum number of times that the status is polled while waiting for drained nodes to return. In total,
/// these polls take half a minute.
const POLLS_MAX: usize = 150;

struct Drill<'a> {
    sidecar: &'a Connection,
    output: Output,
    /// The nodes to undrain at the end, however the drill ends.
    drained: Vec<u64>,
    moves: Vec<Failover>,
}

pub(super) fn run(OneNode { query, node }: &OneNode) -> anyhow::Result<()> {
    let (id, moves, is_back) = query.ask(async |sidecar| {
        let id = names::id(node)?;
        let mut drill = Drill { sidecar, output: query.output, drained: Vec::new(), moves: Vec::new() };
        let mut terminated = signal(SignalKind::terminate())?;
        let mut hung_up = signal(SignalKind::hangup())?;
        let is_back = tokio::select! {
            is_back = drill.there_and_back(id) => Some(is_back),
            _ = tokio::signal::ctrl_c() => None,
            _ = terminated.recv() => None,
            _ = hung_up.recv() => None,
        };
        drill.undrain().await?;
        Ok((id, drill.moves, is_back.context("the drill was interrupted; no node stays drained")?))
    })?;
    let has_passed = is_back.is_ok() && moves.iter().all(is_clean);
    let last_line = match is_back {
        Ok(true) if has_passed => "The drill has passed: every handle has moved away and back.",
        Ok(false) if has_passed => {
            "The drill has passed. The clients stay away, or follow their addresses back: the other nodes have clients of their own."
        }
        Err(_) if moves.is_empty() => "The drill was not completed.",
        _ => "The drill has failed.",
    };
    let text: String = moves.iter().map(|moved| format!("\n{}", timeline(moved, usize::MAX))).collect();
    let failovers = Vec::from_iter(moves.iter().map(failover_json));
    let document = json!({ "node_id": id, "passed": has_passed, "failovers": failovers });
    query.print([document], &format!("{text}\n{last_line}"))?;
    is_back?;
    if has_passed { Ok(()) } else { Err(NeedsAttention::as_printed().into()) }
}

fn is_clean(moved: &Failover) -> bool {
    moved.reclaimed > 0 && moved.reclaimed == cluster::history::opens_of(moved)
}

impl Drill<'_> {
    /// Moves the clients away from node `id`, and tries to move them back. Returns whether they were moved
    /// back.
    async fn there_and_back(&mut self, id: u64) -> anyhow::Result<bool> {
        let others = |status: &StatusResponse| {
            let is_other = |node: &&NodeStatus| node.node_id != id && node.up && node.drain.is_none();
            Vec::from_iter(status.nodes.iter().filter(is_other).map(|node| (node.opens, node.node_id)))
        };
        let before = status::fetch_from(self.sidecar).await?;
        ensure!(
            before.nodes.iter().any(|node| node.node_id == id && node.opens > 0),
            "{} has no durable handle, so a drill would prove nothing: open a file there with a client",
            names::of(id)
        );
        self.drain(id).await?;
        ensure!(!self.moves.is_empty(), "the last handle was closed before the drain: repeat the drill");
        let now = self.bring_back(&before).await?;
        if !self.moves.iter().all(is_clean) {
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
        let mut warnings =
            checked.warnings.iter().filter(|warning| *warning != verdict::drain::NO_RUNNING_TARGET);
        if let Some(warning) = warnings.next() {
            bail!("{} cannot be drained safely: {}", names::of(id), names::added_to(&printable(warning)));
        }
        ensure!(checked.drain.is_none(), "an operator has drained {}", names::of(id));
        self.drained.push(id);
        let drain = request_drain(self.sidecar, DrainNodeRequest { force: true, ..request }).await?.drain;
        let drain = drain.context("the drain was aborted; see `holdfast events`")?;
        let moved = follow(self.sidecar, id, drain, self.output, super::nodes::HOOKS_TIMEOUT).await?;
        self.moves.extend((checked.opens > 0).then_some(moved));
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
