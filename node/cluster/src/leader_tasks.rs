//! The leader's tasks: it declares nodes down, orphans their opens, expires opens, and requests state
//! digests. It transfers its leadership if it is drained, or if another node has the load.
//!
//! One log entry handles a bounded number of opens, because all requests wait while it is applied. Other
//! requests are applied between these entries. If the leader dies, the next one continues: the state shows
//! what is left to do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use statedb::{Command, NodeId, NodeState, Outcome, Owner, Silence, State};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::liveness::{Leading, PeerStatus};
use crate::raft::{RaftNode, hand_over, propose};

/// The leader checks the state for due work at most this often, however many entries it applies.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// How often the leader checks whether it is drained, and retries a transfer of the leadership.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(200);

/// How many times per heartbeat interval the leader checks for overdue nodes. So a declaration is late by at
/// most half an interval.
const CHECKS_PER_HEARTBEAT: u32 = 2;

/// The load is measured over this time. A node must have it in two windows in a row, so that a burst moves
/// nothing.
const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// The fewest entries in a window that are worth a transfer. A transfer pauses commits for a leader lease,
/// 0.6 s by default, and forwarding costs each request about 0.2 ms.
const LOAD_MIN: u64 = 1000;

/// Orphans and expires opens, and requests digests. Never returns.
pub async fn run(raft: Arc<RaftNode>) {
    loop {
        raft.until_elected().await;
        sleep(READ_INTERVAL_MIN).await;
        let mut applied = raft.applied();
        if let Some(idle_for) = commit_due_work(&raft).await {
            let _ = timeout(idle_for, applied.changed()).await;
        }
    }
}

/// Commits entries until none is due. Returns the time until the next deadline, or `None` for a retry.
async fn commit_due_work(raft: &RaftNode) -> Option<Duration> {
    let (mut disconnected, mut closed) = (0, 0);
    let idle_for = loop {
        let command = match next_command(raft) {
            Ok(command) => command,
            Err(idle_for) => break idle_for,
        };
        match propose::as_leader(raft, command).await {
            Ok((_, Outcome::NodeDown { disconnected: more, closed: gone })) => {
                disconnected += more.len();
                closed += gone.len();
            }
            Ok((_, Outcome::Expired { closed })) => {
                info!(closed = closed.len(), "expired opens");
            }
            Ok(_) => {}
            Err(error) => {
                debug!(%error, "failed to commit a leader task; retrying");
                break None;
            }
        }
    };
    if disconnected + closed > 0 {
        info!(disconnected, closed, "orphaned the remaining opens of a dead node");
    }
    idle_for
}

/// The next due command. If none is due, `Err` has the time to wait, or `None` if this node is not a leader
/// that has caught up.
fn next_command(raft: &RaftNode) -> Result<Command, Option<Duration>> {
    raft.leading().filter(|leading| leading.caught_up).ok_or(None)?;
    let (opens, deadline) = raft.read(|state| {
        let max = usize::try_from(state.limits().opens_per_entry_max).unwrap_or(usize::MAX);
        (state.opens_to_orphan(max), state.next_deadline())
    });
    let expiry_in = deadline.map_or(Duration::MAX, |deadline| {
        Duration::from_millis(deadline.0.saturating_sub(raft.cluster_now().0))
    });
    let digest_in = raft.applied.digests.due_in();
    if expiry_in.is_zero() {
        Ok(Command::ExpireOpens)
    } else if !opens.is_empty() {
        Ok(Command::OrphanOpens { opens })
    } else if digest_in.is_zero() {
        Ok(Command::ComputeDigest)
    } else {
        Err(Some(expiry_in.min(digest_in)))
    }
}

/// Transfers the leadership whenever this node leads while it is drained. Never returns.
pub async fn hand_over_while_drained(raft: Arc<RaftNode>) {
    loop {
        raft.until_elected().await;
        sleep(HAND_OVER_INTERVAL).await;
        let mut applied = raft.applied();
        if !raft.read(|state| state.is_drained(raft.id())) {
            let _ = applied.changed().await;
            continue;
        }
        // The leadership goes only to a named successor. An open election could elect another drained node,
        // or split the vote, and a cluster without a leader soon fences all its SMB services.
        let Some(successor) = raft.leading().and_then(|_| hand_over::successor(&raft, |_| true)) else {
            continue;
        };
        if let Err(error) = hand_over::transfer(&raft, Some(successor)).await {
            debug!(error = %error.message(), "failed to transfer the leadership of this drained node");
        }
    }
}

/// Transfers the leadership to a node that makes most requests, which are then no longer forwarded. Never
/// returns.
pub async fn follow_load(raft: Arc<RaftNode>) {
    loop {
        raft.until_elected().await;
        let busiest = busiest_in_next_window(&raft).await;
        if busiest.is_none() || busiest_in_next_window(&raft).await != busiest {
            continue;
        }
        let Some(successor) = hand_over::successor(&raft, |node| Some(node) == busiest) else { continue };
        info!(node_id = %successor, "transferring Raft leadership to the node with the highest request rate");
        if let Err(error) = hand_over::transfer(&raft, Some(successor)).await {
            debug!(error = %error.message(), "failed to transfer the leadership");
        }
    }
}

/// Measures the load. `None` also if an election is an avoidable risk: while a node has a fault, or clients
/// reclaim their opens.
async fn busiest_in_next_window(raft: &RaftNode) -> Option<NodeId> {
    let calm_term = || {
        let is_healthy = |peer: &PeerStatus| peer.is_reachable && !peer.is_stalled && !peer.is_recovering;
        let has_orphans = raft.read(|state| {
            let kept: usize =
                Load::of(state).requests.keys().map(|owner| state.open_counts(*owner).kept).sum();
            state.disconnected_len() > kept
        });
        let is_calm = !has_orphans && raft.liveness().peers().iter().all(is_healthy);
        raft.leading().filter(|_| is_calm).map(|leading| leading.term)
    };
    let (term, before) = (calm_term(), raft.read(Load::of));
    sleep(LOAD_WINDOW).await;
    raft.read(Load::of).busiest_since(&before).filter(|_| term.is_some() && calm_term() == term)
}

/// Counters of the applied entries, and of the requests of each SMB service that is up.
struct Load {
    entries: u64,
    requests: BTreeMap<Owner, u64>,
}

impl Load {
    fn of(state: &State) -> Self {
        let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up);
        let requests =
            up.map(|(node, it)| (Owner { node, incarnation: it.incarnation }, it.first_outstanding));
        Self { entries: state.applied().map_or(0, |applied| applied.index), requests: requests.collect() }
    }

    /// The node whose requests were two thirds of the entries, if these were at least [`LOAD_MIN`].
    fn busiest_since(&self, before: &Self) -> Option<NodeId> {
        let entries = self.entries.saturating_sub(before.entries);
        let mut busy = self.requests.iter().filter(|(owner, now)| {
            before.requests.get(owner).is_some_and(|then| now.saturating_sub(*then) > entries / 3 * 2)
        });
        // A restarted sidecar skips sequence numbers, so two nodes can seem to be the busiest.
        busy.next().filter(|_| entries >= LOAD_MIN && busy.next().is_none()).map(|(owner, _)| owner.node)
    }
}

/// Declares unreachable nodes down. Never returns.
pub async fn declare_nodes_down(raft: Arc<RaftNode>) {
    loop {
        raft.until_elected().await;
        sleep(raft.timeouts().now().heartbeat_interval() / CHECKS_PER_HEARTBEAT).await;
        let Some((leading, overdue)) = overdue(&raft) else { continue };
        for owner in overdue {
            declare_down(&raft, &leading, owner).await;
        }
    }
}

/// The incarnations to declare down now, if this node leads.
fn overdue(raft: &RaftNode) -> Option<(Leading, Vec<Owner>)> {
    let leading = raft.leading().filter(|leading| leading.caught_up && raft.timeouts().are_agreed())?;
    let timeouts = raft.timeouts().now();
    // Without a quorum, this leader is partitioned itself, and may already have a successor.
    raft.last_quorum_acked().filter(|acked| acked.elapsed() < timeouts.self_fence_after())?;
    let up = raft.read(|state| {
        let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up);
        up.map(|(id, node)| Owner { node: id, incarnation: node.incarnation }).collect()
    });
    Some((leading, raft.liveness().overdue(&leading, up, raft.membership().is_forced(), &timeouts)))
}

async fn declare_down(raft: &RaftNode, leading: &Leading, Owner { node, incarnation }: Owner) {
    let silence = silence(raft, leading, node);
    warn!(node_id = %node, %incarnation, silent_for = %silence.lasted, "the SMB service of a node has not renewed its lease; declaring it down");
    let declaration = Command::NodeDown { node, incarnation, silence: Some(silence) };
    // A leader that was paused finds all nodes silent. So the declaration is only valid in this leader's
    // term.
    match propose::in_term(raft, leading.term, declaration).await {
        Ok((_, Outcome::NodeDown { disconnected, closed })) => info!(
            node_id = %node, %incarnation, disconnected = disconnected.len(), closed = closed.len(),
            "a node is down; its clients can reclaim their opens"
        ),
        Ok((_, outcome)) => debug!(%outcome, "unexpected outcome of a declaration"),
        Err(error) => info!(%error, "failed to commit NodeDown; retrying"),
    }
}

/// How long an overdue node has been unreachable. If this process has never heard from the node,
/// `node_down_after` is reported.
fn silence(raft: &RaftNode, leading: &Leading, node: NodeId) -> Silence {
    let peer = raft.liveness().peers().into_iter().find(|peer| peer.node == node);
    let lasted = peer.and_then(|peer| peer.silent_for);
    Silence {
        lasted: lasted.unwrap_or_else(|| raft.timeouts().now().node_down_after()).into(),
        leader: raft.id(),
        led_for: leading.since.elapsed().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_high_load_of_one_node_moves_the_leadership() {
        let owners = [1, 2].map(|id| Owner { node: NodeId(id), incarnation: statedb::Incarnation(1) });
        let load = |entries, requests: [u64; 2]| Load {
            entries,
            requests: owners.into_iter().zip(requests).collect(),
        };
        for (entries, requests, busiest) in [
            (3000, [100, 2800], Some(NodeId(2))),
            (3000, [1200, 1700], None),
            (900, [0, 870], None),
            (3000, [4096, 2800], None),
        ] {
            assert_eq!(load(entries, requests).busiest_since(&load(0, [0, 0])), busiest, "{requests:?}");
        }
    }
}
