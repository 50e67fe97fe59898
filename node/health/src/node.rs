//! What is known of one node before it is judged.

use std::collections::BTreeSet;

use proto::pb::ops::v1::NodeReport;
use proto::pb::smb::v1::RemediationStep;
use statedb::{DrainCause, NodeId, NodeState, Owner, Site, State};

/// One node, as an input of the verdict. `NodeStatus` documents the fields.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the message has them")]
pub struct Node {
    pub node_id: u64,
    // From the membership.
    pub name: String,
    pub address: String,
    pub is_joining: bool,
    // From the replicated state.
    pub incarnation: u64,
    pub up: bool,
    pub down_since_ms: Option<u64>,
    pub opens: u64,
    pub serves_shares: bool,
    pub shares_databases: bool,
    pub public_addresses: Vec<String>,
    pub is_remote: bool,
    pub drain: Option<u64>,
    pub is_stopped: bool,
    pub is_unhealthy: bool,
    pub remedy: RemediationStep,
    pub remedy_reason: String,
    pub held_back: String,
    // From the history.
    pub reclaimed: u64,
    pub took_over_unix_ms: Option<u64>,
    pub lost_handles_unix_ms: Option<u64>,
    // From the heartbeats and the exchange of reports.
    pub is_reachable: bool,
    pub silent_for_ms: Option<u64>,
    pub sync_us: u64,
    pub refusal_reason: Option<String>,
    pub response_ms: u64,
    pub clock_ahead_ms: i64,
    pub report: Option<NodeReport>,
}

impl Node {
    /// What the replicated state says about a node, apart from its public addresses.
    pub fn in_state(state: &State, id: NodeId) -> Self {
        let unregistered = Self {
            node_id: id.0,
            shares_databases: state.databases().cluster().member(id).is_some(),
            is_remote: state.is_remote(id),
            ..Self::default()
        };
        let Some(node) = state.node(id) else { return unregistered };
        let in_force = state.step_in_force(id);
        Self {
            incarnation: node.incarnation.0,
            up: node.state == NodeState::Up,
            down_since_ms: match node.state {
                NodeState::Down { since } => Some(since.0),
                NodeState::Up => None,
            },
            opens: connected_through(state, id, node) as u64,
            serves_shares: state.shares().any(|(_, serving)| serving.node == id),
            drain: node.drained_at,
            is_stopped: node.is_drained_for(DrainCause::Stop),
            // A node that an operator has drained is not unhealthy, even if remediation had to end `smbd` to
            // finish the drain.
            is_unhealthy: node.is_drained_for(DrainCause::Unhealthy)
                || (in_force.is_some() && node.drained_at.is_none()),
            remedy: in_force.map(|in_force| in_force.step.into()).unwrap_or_default(),
            remedy_reason: in_force.map(|in_force| in_force.reason.to_string()).unwrap_or_default(),
            held_back: state.remediation(id).map(|record| record.held_back.to_string()).unwrap_or_default(),
            ..unregistered
        }
    }

    /// The site whose storage the node sees.
    pub fn site(&self) -> Site {
        if self.is_remote { Site(self.node_id) } else { Site::MAIN }
    }

    /// Whether the node is known to have a Samba, running or not.
    pub fn has_samba(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.has_samba)
    }

    pub(crate) fn has_reported(&self) -> bool {
        self.is_reachable && self.refusal_reason.is_none() && self.report.is_some()
    }

    /// Whether the node has an SMB service, running or not, and is not drained.
    pub(crate) fn is_file_server(&self) -> bool {
        self.drain.is_none() && (self.up || self.has_samba())
    }

    /// Whether an operator has drained the node.
    pub(crate) fn is_in_maintenance(&self) -> bool {
        self.drain.is_some() && !self.is_unhealthy && !self.is_stopped
    }

    /// Whether the node has no clients and will get no new ones. An unhealthy node qualifies only if Holdfast
    /// moves the public addresses, because Holdfast has no other way to keep clients away from that node. If
    /// the node was drained on request, we trust the operator to keep clients away.
    pub(crate) fn is_out_of_service(&self, moves_addresses: bool) -> bool {
        let is_empty = self.opens == 0 && (self.drain.is_some() || self.public_addresses.is_empty());
        is_empty && if self.is_unhealthy { moves_addresses } else { self.drain.is_some() }
    }

    pub(crate) fn is_concerned_by(&self, found: &proto::pb::ops::v1::Finding) -> bool {
        found.node_ids.contains(&self.node_id)
    }
}

/// Counts the opens whose clients are connected through node `id`. The count includes the opens of the node's
/// earlier, dead SMB services (`dead_incarnations`), until the failover has turned those opens into orphans.
fn connected_through(state: &State, id: NodeId, node: &statedb::Node) -> usize {
    let incarnations = node.dead_incarnations.keys().chain([&node.incarnation]).collect::<BTreeSet<_>>();
    let held = incarnations.into_iter().map(|incarnation| Owner { node: id, incarnation: *incarnation });
    held.map(|owner| state.open_counts(owner).connected).sum()
}
