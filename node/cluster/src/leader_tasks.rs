//! The leader's background tasks. The leader declares nodes down, and turns their opens into *orphans*:
//! disconnected opens that belong to no SMB server. It also closes expired opens, and requests state digests.
//! It transfers its leadership if its own node is drained, or if another node makes most of the requests.
//!
//! The work on opens is split into log entries that each handle a bounded number of opens, because all
//! requests have to wait while an entry is applied. Other requests are applied between these entries. If the
//! leader dies, the next leader continues the work, because the replicated state shows what is left to do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use statedb::{Command, NodeId, NodeState, Outcome, Owner, Silence, State};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::liveness::{Leading, Liveness, PeerStatus};
use crate::raft::hand_over::HandOver;
use crate::raft::leadership::Leadership;
use crate::raft::logged_membership::LoggedMembership;
use crate::raft::propose::Proposals;
use crate::raft::{AppliedState, RaftNode};
use crate::settings::CurrentTimeouts;

/// The leader checks the state for due work at most this often, however many entries it applies.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// How often a busy leader checks whether it is drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The pause before a transfer of the leadership is retried.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(200);

/// How many times per heartbeat interval the leader looks for nodes that have been silent for too long. With
/// two checks, a node is declared down at most half an interval late.
const CHECKS_PER_HEARTBEAT: u32 = 2;

/// The period over which the leader measures each node's request rate. The leadership moves to a node only if
/// it is the busiest in two consecutive windows, so a short burst has no effect.
const LOAD_WINDOW: Duration = Duration::from_secs(10);

/// The minimum number of entries that must be applied in one `LOAD_WINDOW` before the leadership moves to the
/// busiest node. Under a lighter load, a transfer is not worth its cost: it pauses commits for an election,
/// and saves only about 0.2 ms of forwarding per request.
const LOAD_MIN: u64 = 1000;

/// A background task of the leader. It commits the log entries that close expired opens, turn the opens of
/// dead nodes into orphans, and request state digests.
pub struct DueWork {
    applied: Arc<AppliedState>,
    leadership: Arc<Leadership>,
    proposals: Arc<Proposals>,
}

/// The leader's next piece of work: a command to commit now, the time until a command becomes due, or
/// `NotLeading`.
enum Due {
    Now(Command),
    In(Duration),
    /// This node does not lead, or has not yet applied the entries of earlier leaders.
    NotLeading,
}

impl DueWork {
    /// Creates the task for a node.
    #[must_use]
    pub fn new(raft: &RaftNode) -> Self {
        Self {
            applied: Arc::clone(&raft.base.applied),
            leadership: Arc::clone(&raft.base.leadership),
            proposals: Arc::clone(&raft.proposals),
        }
    }

    /// While this node is the leader, turns the opens of dead nodes into orphans, closes expired opens, and
    /// requests state digests. Never returns.
    pub async fn run(self) {
        loop {
            self.leadership.until_elected().await;
            sleep(READ_INTERVAL_MIN).await;
            let mut applied = self.applied.watch();
            if let Some(idle_for) = self.commit_due_work().await {
                let _ = timeout(idle_for, applied.changed()).await;
            }
        }
    }

    /// Commits entries until none is due. Returns the time until the next deadline, or `None` if the caller
    /// should try again at once.
    async fn commit_due_work(&self) -> Option<Duration> {
        let mut disconnected = 0;
        let mut closed = 0;
        let idle_for = loop {
            let command = match self.next_command() {
                Due::Now(command) => command,
                Due::In(idle_for) => break Some(idle_for),
                Due::NotLeading => break None,
            };
            match self.proposals.as_leader(command).await {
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

    /// Finds the command that is due now, or the time until one becomes due.
    fn next_command(&self) -> Due {
        if !self.leadership.leading().is_some_and(|leading| leading.caught_up) {
            return Due::NotLeading;
        }
        let (opens, deadline) = self.applied.read(|state| {
            let max = usize::try_from(state.limits().opens_per_entry_max).unwrap_or(usize::MAX);
            (state.opens_to_orphan(max), state.next_deadline())
        });
        let expiry_in = deadline.map_or(Duration::MAX, |deadline| {
            Duration::from_millis(deadline.0.saturating_sub(self.leadership.cluster_now().0))
        });
        let digest_in = self.applied.digests.due_in();
        if expiry_in.is_zero() {
            Due::Now(Command::ExpireOpens)
        } else if !opens.is_empty() {
            Due::Now(Command::OrphanOpens { opens })
        } else if digest_in.is_zero() {
            Due::Now(Command::ComputeDigest)
        } else {
            Due::In(expiry_in.min(digest_in))
        }
    }
}

/// The tasks that move the leadership to a better node.
pub struct LeaderPlacement {
    id: NodeId,
    applied: Arc<AppliedState>,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    hand_over: Arc<HandOver>,
}

impl LeaderPlacement {
    /// Creates the task for a node.
    #[must_use]
    pub fn new(raft: &RaftNode) -> Self {
        Self {
            id: NodeId(raft.base.identity.id),
            applied: Arc::clone(&raft.base.applied),
            liveness: Arc::clone(&raft.base.liveness),
            leadership: Arc::clone(&raft.base.leadership),
            hand_over: Arc::clone(&raft.hand_over),
        }
    }

    /// Transfers the leadership whenever this node leads while it is drained, or remote. With a remote
    /// leader, every commit would wait for the link between the sites. Never returns.
    pub async fn hand_over_while_unsuitable(self) {
        loop {
            self.leadership.until_elected().await;
            sleep(DRAIN_POLL_INTERVAL).await;
            let mut applied = self.applied.watch();
            let (is_drained, is_remote) =
                self.applied.read(|it| (it.is_drained(self.id), it.is_remote(self.id)));
            if !is_drained && !is_remote {
                let _ = applied.changed().await;
                continue;
            }
            // Transfer the leadership only if there is a suitable successor. An election without a preferred
            // candidate could choose another drained node or split the vote, and without a leader all SMB
            // services eventually self-fence.
            let is_wanted =
                |node| is_drained || (self.is_near(node) && self.liveness.has_quorum_without_this_node(node));
            let Some(successor) = self.leadership.leading().and_then(|_| self.hand_over.successor(is_wanted))
            else {
                sleep(HAND_OVER_INTERVAL).await;
                continue;
            };
            if let Err(error) = self.hand_over.transfer(Some(successor)).await {
                debug!(error = %error.message(), "failed to transfer the leadership of this drained or remote node");
                sleep(HAND_OVER_INTERVAL).await;
            }
        }
    }

    fn is_near(&self, node: NodeId) -> bool {
        !self.applied.read(|state| state.is_remote(node))
    }

    /// Transfers the leadership to the node that makes most of the requests, so that they no longer have to
    /// be forwarded. Never returns.
    pub async fn follow_load(self) {
        loop {
            self.leadership.until_elected().await;
            let busiest = self.busiest_in_next_window().await.filter(|node| self.is_near(*node));
            if busiest.is_none() || self.busiest_in_next_window().await != busiest {
                continue;
            }
            let Some(successor) = self.hand_over.successor(|node| Some(node) == busiest) else { continue };
            info!(node_id = %successor, "transferring Raft leadership to the node with the highest request rate");
            if let Err(error) = self.hand_over.transfer(Some(successor)).await {
                debug!(error = %error.message(), "failed to transfer the leadership");
            }
        }
    }

    /// Measures the load for one `LOAD_WINDOW`, and returns the node that made most of the requests. Returns
    /// `None` if a peer is unhealthy, or if any opens are waiting to be reclaimed. Moving the leadership to
    /// the busiest node needs an election, which would be an unnecessary risk at such a time.
    async fn busiest_in_next_window(&self) -> Option<NodeId> {
        let calm_term = || {
            let is_healthy = |peer: &PeerStatus| peer.is_reachable && !peer.is_stalled && !peer.is_recovering;
            let has_orphans = self.applied.read(State::has_any_orphans);
            let is_calm = !has_orphans && self.liveness.peers().iter().all(is_healthy);
            self.leadership.leading().filter(|_| is_calm).map(|leading| leading.term)
        };
        let term = calm_term();
        let before = self.applied.read(Load::of);
        sleep(LOAD_WINDOW).await;
        self.applied.read(Load::of).busiest_since(&before).filter(|_| term.is_some() && calm_term() == term)
    }
}

/// A sample of the load counters. `entries` counts the applied log entries. `requests` counts the requests of
/// each SMB service that is up.
struct Load {
    entries: u64,
    requests: BTreeMap<Owner, u64>,
}

impl Load {
    fn of(state: &State) -> Self {
        let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up);
        let requests = up.map(|(node, record)| {
            (Owner { node, incarnation: record.incarnation }, record.first_outstanding)
        });
        Self { entries: state.applied().map_or(0, |applied| applied.index), requests: requests.collect() }
    }

    /// Returns the node whose requests make up more than two thirds of the entries applied since the sample
    /// `before` was taken. Returns `None` if fewer than [`LOAD_MIN`] entries were applied in that time.
    fn busiest_since(&self, before: &Self) -> Option<NodeId> {
        let entries = self.entries.saturating_sub(before.entries);
        let mut busy = self.requests.iter().filter(|(owner, now)| {
            before.requests.get(owner).is_some_and(|then| now.saturating_sub(*then) > entries / 3 * 2)
        });
        // Requests are counted by their sequence numbers, which jump ahead when a sidecar restarts. Two nodes
        // can therefore both appear to exceed the threshold, in which case we choose neither.
        busy.next().filter(|_| entries >= LOAD_MIN && busy.next().is_none()).map(|(owner, _)| owner.node)
    }
}

/// The task that declares a node down when its SMB service has stopped renewing its lease.
pub struct DownDeclarations {
    id: NodeId,
    timeouts: CurrentTimeouts,
    applied: Arc<AppliedState>,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    membership: LoggedMembership,
    proposals: Arc<Proposals>,
}

impl DownDeclarations {
    /// Creates the task for a node.
    #[must_use]
    pub fn new(raft: &RaftNode) -> Self {
        Self {
            id: NodeId(raft.base.identity.id),
            timeouts: raft.base.identity.timeouts.clone(),
            applied: Arc::clone(&raft.base.applied),
            liveness: Arc::clone(&raft.base.liveness),
            leadership: Arc::clone(&raft.base.leadership),
            membership: raft.base.membership.clone(),
            proposals: Arc::clone(&raft.proposals),
        }
    }

    /// Declares unreachable nodes down. Never returns.
    pub async fn run(self) {
        loop {
            self.leadership.until_elected().await;
            sleep(self.timeouts.now().heartbeat_interval() / CHECKS_PER_HEARTBEAT).await;
            let Some((leading, overdue)) = self.overdue() else { continue };
            for owner in overdue {
                self.declare_down(&leading, owner).await;
            }
        }
    }

    /// The incarnations to declare down now, if this node leads.
    fn overdue(&self) -> Option<(Leading, Vec<Owner>)> {
        let leading =
            self.leadership.leading().filter(|leading| leading.caught_up && self.timeouts.are_agreed())?;
        let timeouts = self.timeouts.now();
        // Declare nodes down only if a quorum has recently acknowledged this leader. Otherwise this node may
        // itself be cut off from the network, and another leader may already have been elected.
        self.leadership.last_quorum_acked().filter(|acked| acked.elapsed() < timeouts.self_fence_after())?;
        let up = self.applied.read(|state| {
            let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up);
            up.map(|(id, node)| Owner { node: id, incarnation: node.incarnation }).collect()
        });
        Some((leading, self.liveness.overdue(&leading, up, self.membership.is_forced(), &timeouts)))
    }

    async fn declare_down(&self, leading: &Leading, Owner { node, incarnation }: Owner) {
        let silence = self.silence(leading, node);
        warn!(node_id = %node, %incarnation, silent_for = %silence.lasted, "the SMB service of a node has not renewed its lease; declaring it down");
        let declaration = Command::NodeDown { node, incarnation, silence: Some(silence) };
        // Tie the proposal to this leader's term. If this process was paused, healthy nodes look silent to
        // it. If another leader was elected during that pause, the term has changed, and the proposal fails
        // instead of declaring a healthy node down.
        match self.proposals.in_term(leading.term, declaration).await {
            Ok((_, Outcome::NodeDown { disconnected, closed })) => info!(
                node_id = %node, %incarnation, disconnected = disconnected.len(), closed = closed.len(),
                "a node is down; its clients can reclaim their opens"
            ),
            Ok((_, outcome)) => debug!(%outcome, "unexpected outcome of a declaration"),
            Err(error) => info!(%error, "failed to commit NodeDown; retrying"),
        }
    }

    /// Returns how long `node`, which is about to be declared down, has been unreachable. If this process has
    /// never heard from `node`, the duration is given as `node_down_after`.
    fn silence(&self, leading: &Leading, node: NodeId) -> Silence {
        let peer = self.liveness.peers().into_iter().find(|peer| peer.node == node);
        let lasted = peer.and_then(|peer| peer.silent_for);
        Silence {
            lasted: lasted.unwrap_or_else(|| self.timeouts.now().node_down_after()).into(),
            leader: self.id,
            led_for: leading.since.elapsed().into(),
        }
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
