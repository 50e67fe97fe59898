//! Expels the `clusterd` members that have failed, so that the other members stop waiting for them.

use std::time::Duration;

use proto::pb::clusterd::v1 as pb;
use statedb::{Command, DatabaseChange, NodeId, State};
use tokio::time::timeout;
use tracing::warn;

use super::{BEHIND_GRACE, Clusterd, Condition, INTERVAL, REPORTED_AFTER_MS, SILENT_GRACE};

/// A member that has to be expelled.
struct Expulsion {
    node: NodeId,
    /// The reason, as it appears in the log.
    reason: &'static str,
}

/// The extra time, beyond `node_down_after`, before a `clusterd` is expelled for not responding (`silent`) or
/// for lagging in applying changes (`behind`).
struct Grace {
    silent: Duration,
    behind: Duration,
}

impl Clusterd {
    /// Proposes the expulsion of every member that has failed, or whose node was removed. Never returns.
    pub(super) async fn expel_members(&self) {
        let mut condition = self.condition.subscribe();
        loop {
            let _ = timeout(INTERVAL, condition.changed()).await;
            let nodes = self.replica.members();
            let (view, due) = self.replica.read(|state| {
                let removed = self.removed_member(state, |node| nodes.is_removed(node.0));
                (state.databases().cluster().view, removed.or_else(|| self.failed_member(state)))
            });
            let Some(Expulsion { node, reason }) = due.filter(|_| self.replica.has_quorum()) else {
                continue;
            };
            warn!(node_id = %node, reason, "expelling the clusterd of a node; Samba restarts there");
            let expel = DatabaseChange::Expel { node, by: self.replica.id(), view };
            if let Ok((log_id, _)) = self.replica.propose(Command::ChangeDatabases(expel)).await {
                self.replica.applied_through(log_id.index).await;
            }
        }
    }

    /// Finds a member whose node has been removed from the cluster.
    fn removed_member(&self, state: &State, is_removed: impl Fn(NodeId) -> bool) -> Option<Expulsion> {
        let cluster = state.databases().cluster();
        let node = cluster.members.iter().find(|member| !member.is_expelled && is_removed(member.node))?.node;
        let may_expel = cluster.member(self.replica.id()).is_some() || !state.is_service_up(node);
        may_expel.then_some(Expulsion { node, reason: "its node was removed" })
    }

    /// Finds a member that has exited, is unreachable, or has fallen too far behind.
    fn failed_member(&self, state: &State) -> Option<Expulsion> {
        let cluster = state.databases().cluster();
        let condition = self.condition.borrow();
        let own = cluster.member(self.replica.id());
        let status = match &*condition {
            Condition::Unknown => return None,
            Condition::Running(status) if own.is_none_or(|own| status.instance == own.instance.0) => status,
            Condition::Running(_) | Condition::Dead => {
                return own.map(|own| Expulsion { node: own.node, reason: "it has ended" });
            }
        };
        if status.view != cluster.view {
            return None;
        }
        let node_down_after = self.replica.timeouts().now().node_down_after();
        status.peers.iter().find_map(|peer| {
            let node = cluster.member(NodeId(peer.node_id))?.node;
            let grace = self.grace_for(state, status, node)?;
            // The expulsion would end an `smbd` that has waited through an outage of the network.
            let counts =
                if state.is_service_up(node) { self.replica.time_since_outage() } else { Duration::MAX };
            let lasted = |ms| Duration::from_millis(ms).min(counts.saturating_add(node_down_after));
            if lasted(peer.silent_ms) > node_down_after + grace.silent {
                Some(Expulsion { node, reason: "it is unreachable" })
            } else if lasted(peer.behind_ms) > node_down_after + grace.behind {
                Some(Expulsion { node, reason: "it does not apply changes" })
            } else {
                None
            }
        })
    }

    /// Decides how long to wait for the member on `node`. Returns `None` if this node must not expel it.
    fn grace_for(&self, state: &State, status: &pb::Status, node: NodeId) -> Option<Grace> {
        let here = self.replica.id();
        if state.databases().cluster().member(here).is_none() {
            // Our own `clusterd` has not joined yet, so we may expel a member only if its whole node is dead.
            // If that node is alive, we leave the decision to its sidecar.
            let is_dead = !state.is_service_up(node) && !self.replica.is_reachable(node);
            return is_dead.then_some(Grace { silent: SILENT_GRACE, behind: BEHIND_GRACE });
        }
        if !state.is_service_up(node) {
            return Some(Grace { silent: Duration::ZERO, behind: SILENT_GRACE });
        }
        // If several members are silent at once, the fault may be on this node. Waiting longer lets the other
        // members expel this node first.
        let silent_peers = status.peers.iter().filter(|peer| peer.silent_ms >= REPORTED_AFTER_MS).count();
        // If two members cannot reach each other, each of them tries to expel the other. The member that
        // serves clients should stay. This node therefore waits longer if the other member has a higher
        // `rank`.
        let rank = |node| (!state.is_drained(node), state.shares().any(|(_, serving)| serving.node == node));
        let factor = silent_peers.max(1) as u32 + u32::from(rank(here) < rank(node));
        Some(Grace { silent: SILENT_GRACE * factor, behind: BEHIND_GRACE })
    }
}
