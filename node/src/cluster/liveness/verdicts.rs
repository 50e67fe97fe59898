//! The leader's verdicts: which nodes are down.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use statedb::{Command, NodeId, NodeState, Outcome, Owner, Silence};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::detector::Detector;
use crate::cluster::raft::{Leading, RaftNode};
use crate::cluster::service_lease::LeaseInstant;
use crate::cluster::settings::Timeouts;

/// How often the leader checks for overdue nodes in each heartbeat interval. So a verdict is late by at most
/// half a heartbeat.
const LOOKS_PER_HEARTBEAT: u32 = 2;

/// The leader's answer to an SMB service that asks whether it may continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseResponse {
    /// It may continue. A majority followed the leader this long ago.
    GoOn {
        quorum_age: Duration,
        /// The length of its lease, counted from that moment.
        lease: Duration,
    },
    /// The incarnation is not up: it was declared down or superseded.
    Fenced,
    /// The leader does not know all committed entries yet, or is declaring the incarnation down.
    AskAgain,
    /// This node does not lead.
    NotLeader,
}

/// What the leader knows about the liveness of the SMB services.
#[derive(Debug, Default)]
pub(super) struct Verdicts {
    /// The term in which this node leads, and the detector of that term.
    detector: Mutex<Option<(u64, Detector)>>,
}

impl Verdicts {
    /// Answers `owner`, which asks whether it may continue. `quorum_age` is the time since a majority last
    /// confirmed this leader.
    pub(super) fn answer(
        &self,
        raft: &RaftNode,
        leading: &Leading,
        owner: Owner,
        quorum_age: Duration,
        timeouts: &Timeouts,
    ) -> LeaseResponse {
        let mut detector = self.detector();
        let detector = of_term(&mut detector, leading, timeouts);
        let may_go_on = detector.heard(owner, LeaseInstant::now(), timeouts.node_down_after());
        // Read while the detector is locked. A verdict is only proposed after `overdue` has marked the
        // incarnation.
        match raft.is_up(owner) {
            true if may_go_on => LeaseResponse::GoOn { quorum_age, lease: timeouts.self_fence_after() },
            true => LeaseResponse::AskAgain,
            // Also if this leader has declared it down. A service that has had no lease yet waits for this
            // answer.
            false => LeaseResponse::Fenced,
        }
    }

    /// The incarnations to declare down now, if this node leads.
    fn overdue(&self, raft: &RaftNode) -> Option<(Leading, Vec<Owner>)> {
        let leading = raft.leading().filter(|leading| leading.caught_up && raft.timeouts().are_agreed())?;
        let timeouts = raft.timeouts().now();
        // Without a majority behind it, this leader is cut off itself, and may already have a successor.
        raft.last_quorum_acked().filter(|acked| acked.elapsed() < timeouts.self_fence_after())?;
        let up = raft.read(|state| {
            let up = state.nodes().filter(|(_, node)| node.state == NodeState::Up);
            up.map(|(id, node)| Owner { node: id, incarnation: node.incarnation }).collect::<Vec<_>>()
        });
        let mut detector = self.detector();
        let detector = of_term(&mut detector, &leading, &timeouts);
        let overdue = detector.overdue(up, LeaseInstant::now(), timeouts.node_down_after());
        Some((leading, overdue))
    }

    fn detector(&self) -> MutexGuard<'_, Option<(u64, Detector)>> {
        self.detector.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn of_term<'a>(
    detector: &'a mut Option<(u64, Detector)>,
    leading: &Leading,
    timeouts: &Timeouts,
) -> &'a mut Detector {
    if detector.as_ref().is_none_or(|(of_term, _)| *of_term != leading.term) {
        let elected_at = LeaseInstant::now() - leading.since.elapsed();
        *detector = Some((leading.term, Detector::new(elected_at + timeouts.node_down_after_election())));
    }
    &mut detector.as_mut().expect("it was just put there").1
}

/// How long this leader has not heard a node that is overdue. If it has not heard it since its own start, the
/// node was silent for at least the time after which it is overdue.
fn silence(raft: &RaftNode, leading: &Leading, node: NodeId) -> Silence {
    let peer = raft.liveness().peers().into_iter().find(|peer| peer.node == node);
    let lasted = peer.and_then(|peer| peer.silent_for);
    Silence {
        lasted: lasted.unwrap_or_else(|| raft.timeouts().now().node_down_after()).into(),
        leader: raft.id(),
        led_for: leading.since.elapsed().into(),
    }
}

/// Declares silent nodes down while this node leads. Ends when `stop` is cancelled.
pub async fn lead(raft: Arc<RaftNode>, stop: CancellationToken) {
    let verdicts = raft.liveness().verdicts();
    let look_every = || raft.timeouts().now().heartbeat_interval() / LOOKS_PER_HEARTBEAT;
    while stop.run_until_cancelled(tokio::time::sleep(look_every())).await.is_some() {
        let Some((leading, overdue)) = verdicts.overdue(&raft) else { continue };
        for owner in overdue {
            let silence = silence(&raft, &leading, owner.node);
            warn!(node_id = %owner.node, incarnation = %owner.incarnation, silent_for = %silence.lasted, "a node does not answer; declaring it down");
            let verdict = Command::NodeDown {
                node: owner.node,
                incarnation: owner.incarnation,
                silence: Some(silence),
            };
            // After a pause, this leader finds all nodes silent. Its successor must not act on that.
            match raft.propose_in_term(leading.term, verdict).await {
                Ok((_, Outcome::NodeDown { disconnected, closed })) => info!(
                    node_id = %owner.node, incarnation = %owner.incarnation,
                    disconnected = disconnected.len(), closed = closed.len(),
                    "a node is down; its clients can reclaim their opens"
                ),
                Ok((_, outcome)) => debug!(%outcome, "unexpected outcome of a verdict"),
                Err(error) => info!(%error, "the verdict is not committed yet"),
            }
        }
    }
}
