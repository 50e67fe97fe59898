//! Periodically collects the reports of all nodes, and passes them to [`crate::verdict`].
//!
//! The exchange runs on the request thread, not on the heartbeat thread. So a node whose requests hang sends
//! no report, and does not count as healthy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::pb::ops::v1 as pb;
use statedb::{Millis, Node, NodeId, NodeState, Owner, State};
use tokio::time::sleep;

use super::parts::Parts;
use super::reports::Received;
use crate::cluster::liveness::PeerStatus;
use crate::cluster::members::{Member, Standing};
use crate::steering::public_addresses::are_all_active;
use crate::steering::public_addresses::config::key;
use crate::verdict::{Evidence, Verdict};

/// The pause between two exchanges.
const INTERVAL: Duration = Duration::from_millis(500);

/// The minimum pause between two exchanges, so that frequent status requests cannot overload the nodes.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Keeps the reports current. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    loop {
        parts.exchange_reports().await;
        sleep(INTERVAL).await;
    }
}

impl Parts {
    /// Asks all nodes for their reports, unless the last exchange ended less than [`INTERVAL_MIN`] ago.
    pub(super) async fn exchange_reports(&self) {
        let mut exchanged_at = self.reports.exchanged_at.lock().await;
        if exchanged_at.is_some_and(|at| at.elapsed() < INTERVAL_MIN) {
            return;
        }
        let (here, asked_at) = (NodeId(self.config.node.id), Instant::now());
        let mut reports = self.raft.peer_client().reports(|node| self.reports.facts_version(node)).await;
        reports.insert(here, self.report(Some(self.reports.facts_version(here))));
        self.reports.replace(reports, asked_at).await;
        *exchanged_at = Some(Instant::now());
    }

    /// The nodes that could take over clients with their handles.
    pub(crate) fn able_to_take_over(&self) -> Vec<NodeId> {
        self.verdict().nodes.iter().filter(|it| it.can_take_over).map(|it| NodeId(it.node_id)).collect()
    }

    /// Computes the verdict from the newest reports, without waiting for any node.
    pub(super) fn verdict(&self) -> Verdict {
        let (mut reports, differences) = self.reports.current();
        let liveness = self.raft.liveness();
        let (members, peers) = (self.raft.members(), liveness.peers());
        let (mut nodes, free_addresses) = self.raft.read(|state| {
            let status = |(id, member): (u64, &Member)| {
                let id = NodeId(id);
                self.node_status(
                    state,
                    id,
                    member,
                    peers.iter().find(|peer| peer.node == id),
                    reports.remove(&id),
                )
            };
            (members.active().map(status).collect::<Vec<_>>(), self.addresses_at(state, None))
        });
        if let Some(own) = nodes.iter_mut().find(|node| node.node_id == self.config.node.id) {
            own.report = Some(self.report(None));
        }
        Verdict::of(Evidence {
            nodes,
            has_quorum: liveness.has_quorum(),
            observes: !self.raft.read(State::protects),
            are_all_active: self.raft.read(are_all_active),
            disk_sync_max: self.raft.timeouts().now().disk_sync_max(),
            differences: &differences,
            free_addresses,
        })
    }

    /// The status of the node `member`. `peer` is `None` if `member` is the local node.
    fn node_status(
        &self,
        state: &State,
        id: NodeId,
        member: &Member,
        peer: Option<&PeerStatus>,
        received: Option<Received>,
    ) -> pb::NodeStatus {
        let node = state.node(id);
        let down_since_ms = match node.map(|node| node.state) {
            Some(NodeState::Down { since }) => Some(since.0),
            Some(NodeState::Up) | None => None,
        };
        let sync = peer.map_or(self.raft.sync_time(), |peer| peer.sync);
        let is_reachable = peer.is_none_or(|peer| peer.is_reachable);
        pb::NodeStatus {
            node_id: id.0,
            name: member.name.clone(),
            shares_databases: state.databases().cluster().member(id).is_some(),
            is_joining: member.standing == Standing::Joining,
            address: member.address.clone(),
            incarnation: node.map_or(0, |node| node.incarnation.0),
            up: node.is_some_and(|node| node.state == NodeState::Up),
            down_since_ms,
            opens: node.map_or(0, |node| connected_through(state, id, node) as u64),
            is_reachable,
            silent_for_ms: peer.map_or(Some(0), |peer| peer.silent_for.map(|silent| Millis::from(silent).0)),
            sync_us: u64::try_from(sync.as_micros()).unwrap_or(u64::MAX),
            refusal_reason: peer.and_then(|peer| peer.refusal_reason.clone()),
            clock_ahead_ms: received.as_ref().map_or(0, |received| received.clock_ahead_ms),
            report: received.filter(|_| is_reachable).map(|received| received.report),
            reclaimed: self.smbd.history.reclaims.reclaimed_through(id),
            drain: node.and_then(|node| node.drained_at),
            public_addresses: self.addresses_at(state, Some(id)),
            ..pb::NodeStatus::default()
        }
    }

    /// The public addresses that `node` holds, or the unassigned ones for `None`.
    fn addresses_at(&self, state: &State, node: Option<NodeId>) -> Vec<String> {
        let configured = self.config.cluster.public_addresses.iter().map(|address| key(&address.address));
        let there = configured.filter(|address| state.address_owner(address).map(|owner| owner.node) == node);
        there.map(|address| address.to_string()).collect()
    }
}

/// The number of opens connected through a node. Includes a dead incarnation's opens until they are orphans.
fn connected_through(state: &State, id: NodeId, node: &Node) -> usize {
    let incarnations = node.dead_incarnations.keys().chain([&node.incarnation]).collect::<BTreeSet<_>>();
    let held = incarnations.into_iter().map(|incarnation| Owner { node: id, incarnation: *incarnation });
    held.map(|owner| state.open_counts(owner).connected).sum()
}
