//! The nodes of the cluster, as the log knows them: registration, death, and the response cache that makes
//! requests idempotent.

use std::collections::BTreeMap;

use derive_more::Display;

use crate::state::{
    Arbiter, DrainCause, DurableFileId, EventKind, FenceTarget, Incarnation, Instance, NodeId, Origin,
    Outcome, Owner, Rejection, Remediation, State, StorageClient, StorageState, Timestamp, VolumeRole,
};

/// How many nodes may ever register. A cluster has at most eight, but the ids of removed machines stay known.
const NODES_MAX: usize = 256;

/// How many earlier runs (instances) of a node's SMB service are remembered, so that they cannot register
/// again. Such an attempt comes from a delayed message, or from a run that was never killed. Neither is
/// expected to outlast this many restarts.
const SUPERSEDED_INSTANCES_MAX: usize = 16;

/// Whether the SMB service of a node may act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum NodeState {
    /// The node's current incarnation may serve clients.
    #[display("up")]
    Up,
    /// Its current incarnation was declared down, and may no longer act. A new incarnation may register.
    #[display("down since={since}")]
    Down {
        /// When the incarnation was declared down.
        since: Timestamp,
    },
}

/// The replicated record of a node, including the responses that are cached in case it retries a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The newest incarnation of the node's SMB service.
    pub incarnation: Incarnation,
    /// The random id of the newest incarnation.
    pub instance: Instance,
    /// The ids of the most recent earlier runs of the SMB service. These runs may not register again, because
    /// other nodes may have taken over their opens.
    pub superseded: BTreeMap<Incarnation, Instance>,
    /// Who resolves conflicts between this node's opens and other opens: a single SMB server, or a Samba
    /// cluster.
    pub arbiter: Arbiter,
    /// Whether its SMB service may act.
    pub state: NodeState,
    /// The node's dead incarnations whose opens have not all become orphans yet. The value is the time at
    /// which the incarnation's failover began. That is the time of its `NodeDown` entry or, if it had to wait
    /// for a storage fence, the time at which that wait ended.
    pub dead_incarnations: BTreeMap<Incarnation, Timestamp>,
    /// The log index at which the current incarnation registered. The SMB service with the longest uptime has
    /// the smallest index.
    pub registered_at: u64,
    /// The lowest sequence number for which the node may still be waiting for a response. The node has
    /// received the responses to all earlier requests. Those responses are evicted from the cache, and
    /// retries of those requests are refused.
    pub first_outstanding: u64,
    /// The responses that the proposer may not have received yet, by sequence. There are at most
    /// `Limits::outstanding_max`. Empty while the node is down.
    pub responses: BTreeMap<u64, Outcome>,
    /// The log index of the `DrainNode` command. `None` if the node is not drained.
    pub drained_at: Option<u64>,
    /// Why the node is drained. It has the default value while the node is not drained.
    pub drain_cause: DrainCause,
    /// The state of the node's access to the storage. `None` if the storage needs no fence.
    pub storage: Option<StorageClient>,
    /// The machine and the storage sessions that would be cut off from the storage if this node were fenced.
    /// `None` until the node has recorded them.
    pub fence_target: Option<Box<FenceTarget>>,
    /// Its relation to the volume that Holdfast moves, if there is one.
    pub volume: VolumeRole,
    /// Whether clients of this node's SMB service are currently waiting for the sidecar, for CTDB or for the
    /// storage.
    pub clients_wait: bool,
    /// The corrective steps that remediation has taken for this node. `None` if there has been no remedy yet.
    pub remediation: Option<Box<Remediation>>,
}

impl Node {
    /// Whether the node is drained, and for this cause.
    #[must_use]
    pub fn is_drained_for(&self, cause: DrainCause) -> bool {
        self.drained_at.is_some() && self.drain_cause == cause
    }

    fn first(instance: Instance, arbiter: Arbiter, registered_at: u64) -> Self {
        Self {
            incarnation: Incarnation(1),
            instance,
            arbiter,
            superseded: BTreeMap::new(),
            state: NodeState::Up,
            dead_incarnations: BTreeMap::new(),
            registered_at,
            first_outstanding: 0,
            responses: BTreeMap::new(),
            drained_at: None,
            drain_cause: DrainCause::default(),
            storage: None,
            fence_target: None,
            volume: VolumeRole::default(),
            clients_wait: false,
            remediation: None,
        }
    }

    /// Returns the `Node` record for this node's next incarnation. The sequence numbers of requests start
    /// afresh in that incarnation.
    fn superseded_by(&self, instance: Instance, arbiter: Arbiter, registered_at: u64) -> Self {
        let mut superseded = self.superseded.clone();
        superseded.insert(self.incarnation, self.instance);
        while superseded.len() > SUPERSEDED_INSTANCES_MAX {
            superseded.pop_first();
        }
        Self {
            incarnation: Incarnation(self.incarnation.0 + 1),
            superseded,
            // The following fields describe the node itself, so they carry over to its new incarnation.
            dead_incarnations: self.dead_incarnations.clone(),
            drained_at: self.drained_at,
            drain_cause: self.drain_cause,
            storage: self.storage.clone(),
            fence_target: self.fence_target.clone(),
            volume: self.volume,
            remediation: self.remediation.clone(),
            ..Self::first(instance, arbiter, registered_at)
        }
    }

    /// Returns the incarnation number of an earlier run of the SMB service, if that run is still remembered.
    fn incarnation_of_superseded(&self, instance: Instance) -> Option<Incarnation> {
        self.superseded.iter().find(|(_, earlier)| **earlier == instance).map(|(incarnation, _)| *incarnation)
    }

    /// Makes room for the response to a new request, and evicts the responses that the proposer has received.
    /// Nothing changes if the request is refused.
    pub(super) fn advance_window(&mut self, origin: &Origin, outstanding_max: u64) -> Result<(), Rejection> {
        let sequence = origin.sequence;
        if sequence < self.first_outstanding {
            return Err(Rejection::ResponseEvicted { sequence });
        }
        // Never move the start of the window past this request's own sequence number, because the proposer
        // cannot have received its response yet.
        let first_outstanding = origin.first_outstanding.min(sequence).max(self.first_outstanding);
        if sequence - first_outstanding >= outstanding_max {
            return Err(Rejection::TooManyOutstanding { limit: outstanding_max });
        }
        self.first_outstanding = first_outstanding;
        while let Some(oldest) = self.responses.first_entry().filter(|entry| *entry.key() < first_outstanding)
        {
            oldest.remove();
        }
        Ok(())
    }
}

impl State {
    /// Whether some incarnation of a node's SMB service is up.
    #[must_use]
    pub fn is_service_up(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| node.state == NodeState::Up)
    }

    /// Whether this incarnation may act.
    #[must_use]
    pub fn is_up(&self, owner: Owner) -> bool {
        self.nodes
            .get(&owner.node)
            .is_some_and(|node| node.incarnation == owner.incarnation && node.state == NodeState::Up)
    }

    /// Returns the proposer's node if the proposer is up. Otherwise fails with [`Rejection::Fenced`].
    pub(super) fn live_node(&mut self, owner: Owner) -> Result<&mut Node, Rejection> {
        if !self.is_up(owner) {
            return Err(self.fenced(owner));
        }
        Ok(self.nodes.get_mut(&owner.node).expect("a node that is up is known"))
    }

    fn fenced(&self, proposer: Owner) -> Rejection {
        Rejection::Fenced { proposer, current: self.nodes.get(&proposer.node).map(|node| node.incarnation) }
    }

    pub(super) fn register_node(
        &mut self,
        id: NodeId,
        instance: Instance,
        arbiter: Arbiter,
    ) -> Result<Outcome, Rejection> {
        if self.is_remote(id) && arbiter == Arbiter::SmbCluster {
            let why = "a remote node cannot be one of several active nodes: it has storage of its own";
            return Err(Rejection::PlacementRefused(why.into()));
        }
        let registered_at = self.registration_index();
        let registered = match self.nodes.get(&id) {
            None if self.nodes.len() >= NODES_MAX => {
                return Err(Rejection::TooManyNodes { limit: NODES_MAX as u64 });
            }
            None => Node::first(instance, arbiter, registered_at),
            Some(node) if node.instance == instance => {
                // Refuse an instance that was declared down: other nodes may have its opens by now.
                if let NodeState::Down { .. } = node.state {
                    return Err(self.fenced(Owner { node: id, incarnation: node.incarnation }));
                }
                return Ok(self.registered(node.incarnation));
            }
            Some(node) => {
                if let Some(incarnation) = node.incarnation_of_superseded(instance) {
                    return Err(self.fenced(Owner { node: id, incarnation }));
                }
                self.node_down(id, node.incarnation);
                self.nodes[&id].superseded_by(instance, arbiter, registered_at)
            }
        };
        let incarnation = registered.incarnation;
        self.nodes.insert(id, registered);
        self.assign_unassigned_deletes();
        self.emit(None, EventKind::NodeUp { owner: Owner { node: id, incarnation } });
        Ok(self.registered(incarnation))
    }

    /// Builds the response to a registration, which tells the sidecar its first request sequence number.
    ///
    /// `first_sequence` is chosen so that two runs of the sidecar never use the same sequence number. A run
    /// that registers at log index *i* starts at *i* × `outstanding_max`. Suppose that a later run registers
    /// at index *j*. Each completed request of the earlier run has taken one log entry, and at most
    /// `outstanding_max` more are in flight. So the earlier run's numbers are still below *j* ×
    /// `outstanding_max`, where the later run starts. The later run's first request then moves the node's
    /// request window past every request that the earlier run can still have in flight.
    fn registered(&self, incarnation: Incarnation) -> Outcome {
        let first_sequence = self.registration_index().saturating_mul(self.limits.outstanding_max);
        Outcome::Registered { incarnation, first_sequence }
    }

    /// The log index of the registration that is being applied.
    fn registration_index(&self) -> u64 {
        self.applied().expect("a registration is an applied entry").index
    }

    /// Returns the `Arbiter` that checks the opens of `owner` for conflicts. The node of `owner` named its
    /// arbiter when it registered.
    pub(super) fn arbiter_of(&self, owner: Owner) -> Arbiter {
        self.nodes.get(&owner.node).map_or(Arbiter::SmbServer, |node| node.arbiter)
    }

    pub(super) fn node_down(&mut self, id: NodeId, incarnation: Incarnation) -> Outcome {
        let owner = Owner { node: id, incarnation };
        let now = self.now;
        let Ok(node) = self.live_node(owner) else {
            return Outcome::NodeDown { disconnected: Vec::new(), closed: Vec::new() };
        };
        node.state = NodeState::Down { since: now };
        node.clients_wait = false;
        // All further requests of this incarnation are refused, so these responses are not needed any more.
        node.responses.clear();

        let is_released = self.fence_target(id).is_some_and(FenceTarget::is_released_in_advance);
        self.restate_attached(id, if is_released { StorageState::Released } else { StorageState::Due });
        if self.fence_terms(id).orders_writes {
            self.free_addresses_of(owner);
        }
        let (disconnected, closed) =
            if self.may_write(owner) { <_>::default() } else { self.hand_over(owner) };
        let [waiting, gone, left] =
            [disconnected.len(), closed.len(), self.open_counts(owner).len()].map(|len| len as u64);
        self.emit(None, EventKind::NodeDown { owner, disconnected: waiting, closed: gone, left });
        Outcome::NodeDown { disconnected, closed }
    }

    /// Releases what a dead incarnation held, so that other nodes can take over. Returns the opens that
    /// became orphans, and the opens that were closed.
    pub(super) fn hand_over(&mut self, dead: Owner) -> (Vec<DurableFileId>, Vec<DurableFileId>) {
        if let Some(node) = self.nodes.get_mut(&dead.node) {
            node.dead_incarnations.insert(dead.incarnation, self.now);
        }
        self.release_shares_of(dead);
        self.free_addresses_of(dead);
        let are_few = self.open_counts(dead).len() as u64 <= self.limits.opens_per_entry_max;
        let opens = if are_few { self.opens.held_by(dead) } else { Vec::new() };
        let opens = opens.into_iter().partition(|open| self.disconnect_open(*open, None).is_some());
        self.reassign_deletes_of(dead);
        opens
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(sequence: u64, first_outstanding: u64) -> Origin {
        let owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };
        Origin { owner, sequence, first_outstanding }
    }

    #[test]
    fn the_window_moves_forward_and_no_further_than_its_limit() {
        let mut node = Node::first(Instance([1; 16]), Arbiter::SmbServer, 1);
        node.first_outstanding = 10;
        for (sequence, first_outstanding, expected, moved_to) in [
            (9, 0, Err(Rejection::ResponseEvicted { sequence: 9 }), 10),
            (10, 0, Ok(()), 10),
            (13, 10, Ok(()), 10),
            (14, 10, Err(Rejection::TooManyOutstanding { limit: 4 }), 10),
            // A request cannot acknowledge its own response, so the window stops at the request's sequence.
            (14, 99, Ok(()), 14),
            (u64::MAX, u64::MAX, Ok(()), u64::MAX),
        ] {
            assert_eq!(node.advance_window(&origin(sequence, first_outstanding), 4), expected, "{sequence}");
            assert_eq!(node.first_outstanding, moved_to, "{sequence}");
        }
    }

    #[test]
    fn the_newest_superseded_instances_are_remembered() {
        let instance = |start: u8| Instance([start; 16]);
        let starts = SUPERSEDED_INSTANCES_MAX as u8 + 2;
        let node = (1..starts).fold(Node::first(instance(0), Arbiter::SmbServer, 1), |node, start| {
            node.superseded_by(instance(start), Arbiter::SmbServer, 2)
        });
        assert_eq!(node.incarnation, Incarnation(u64::from(starts)));
        assert_eq!(node.superseded.len(), SUPERSEDED_INSTANCES_MAX);
        assert_eq!(node.incarnation_of_superseded(instance(0)), None, "the oldest is forgotten");
        assert_eq!(node.incarnation_of_superseded(instance(1)), Some(Incarnation(2)));
        assert_eq!(node.incarnation_of_superseded(node.instance), None, "the newest is not superseded");
    }
}
