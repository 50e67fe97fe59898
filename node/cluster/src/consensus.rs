//! The interface between Raft and the rest of the sidecar, which uses it through [`crate::replica::Replica`].

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use statedb::{Command, LogId, NodeId, State};
use tokio::sync::{broadcast, watch};

use crate::events::Subscription;
use crate::history::ReplicatedHistory;
use crate::members::Members;
pub use crate::raft::propose::Answer;
use crate::raft::{PeerRequests, RaftNode, StateChange};
use crate::service_lease::LeaseInstant;
use crate::settings::CurrentTimeouts;

/// One node's access to the replicated log. [`RaftNode`] implements it in production, and the simulator of
/// the SMB service implements it with a model of the log.
pub trait Consensus: Debug + Send + Sync {
    /// The id of this node.
    fn id(&self) -> NodeId;
    /// This node's slot, which selects the range from which it allocates persistent ids. The slot is fixed
    /// once the node has applied its first entry. Returns `None` if the node was removed.
    fn slot(&self) -> Option<u8>;
    /// Calls `read` once, with the state as far as this node has applied it.
    fn with_state(&self, read: &mut dyn FnMut(&State));
    /// A copy of the history, as far as this node has applied the log.
    fn history(&self) -> ReplicatedHistory;
    /// The timeouts in effect. Does not take the lock of the state.
    fn timeouts(&self) -> &CurrentTimeouts;
    /// Whether this node is the leader, as far as it knows.
    fn is_leader(&self) -> bool;
    /// Whether a quorum of nodes currently follows this node (if it is the leader) or this node's leader.
    fn has_quorum(&self) -> bool;
    /// Whether this node or one of its reachable peers receives heartbeats from the sidecar of `node`.
    fn is_reachable(&self, node: NodeId) -> bool;
    /// Whether the heartbeats of another node say that its SMB service runs. The replicated state can still
    /// count a service as up that has ended.
    fn runs_service(&self, node: NodeId) -> bool;
    /// See [`Liveness::time_since_outage`](crate::liveness::Liveness::time_since_outage).
    fn time_since_outage(&self) -> Duration;
    /// Whether enough nodes have disk space for new opens.
    fn has_space_for_opens(&self) -> bool;
    /// Watches the newest applied entry.
    fn applied(&self) -> watch::Receiver<Option<LogId>>;
    /// Subscribes to the state changes that are applied from now on, in order. A subscriber that falls too
    /// far behind gets `Lagged`, and must then reread the whole state.
    fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>>;
    /// Proposes a command through the leader, and waits some seconds for its outcome. After
    /// `ProposeError::Unknown` the command may still be committed. After any other error, it will never be
    /// committed.
    fn propose(&self, command: Command) -> BoxFuture<'_, Answer>;
    /// Retries a command until `is_definite` accepts the answer.
    fn propose_until<'a>(
        &'a self,
        command: &'a (dyn Fn() -> Command + Sync),
        is_definite: fn(&Answer) -> bool,
    ) -> BoxFuture<'a, Answer>;
    /// Records how long a request of the SMB service has taken.
    fn note_commit(&self, took: Duration);
    /// The newest committed membership that this node knows.
    fn members(&self) -> Arc<Members>;
    /// When this node last received a heartbeat from its leader.
    fn heard_leader_at(&self) -> Option<LeaseInstant>;
    /// Subscribes to all events of the cluster from now on.
    fn events(&self) -> Subscription;
    /// Sends requests that do not concern Raft to the other nodes.
    fn peers(&self) -> &dyn PeerRequests;
}

impl dyn Consensus {
    /// Reads the state as far as this node has applied it. No entry is applied until `read` returns.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        let mut read = Some(read);
        let mut result = None;
        self.with_state(&mut |state| result = read.take().map(|read| read(state)));
        result.expect("it is called once")
    }
}

impl Consensus for RaftNode {
    fn id(&self) -> NodeId {
        self.id()
    }

    fn slot(&self) -> Option<u8> {
        self.members().nodes.get(&self.id().0).map(|own| own.slot)
    }

    fn with_state(&self, read: &mut dyn FnMut(&State)) {
        self.read(read);
    }

    fn history(&self) -> ReplicatedHistory {
        self.applied.history()
    }

    fn timeouts(&self) -> &CurrentTimeouts {
        self.timeouts()
    }

    fn is_leader(&self) -> bool {
        self.leading().is_some()
    }

    fn has_quorum(&self) -> bool {
        self.liveness().has_quorum()
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.liveness().is_reachable_from_some_node(node)
    }

    fn runs_service(&self, node: NodeId) -> bool {
        self.liveness().runs_service(node)
    }

    fn time_since_outage(&self) -> Duration {
        self.liveness().time_since_outage()
    }

    fn has_space_for_opens(&self) -> bool {
        self.disk_space.has_space_for_opens()
    }

    fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied()
    }

    fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>> {
        self.applied.state_changes()
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Answer> {
        Box::pin(self.propose(command))
    }

    fn propose_until<'a>(
        &'a self,
        command: &'a (dyn Fn() -> Command + Sync),
        is_definite: fn(&Answer) -> bool,
    ) -> BoxFuture<'a, Answer> {
        Box::pin(self.proposals.propose_until(command, move |answer| Some(answer).filter(is_definite)))
    }

    fn note_commit(&self, took: Duration) {
        self.proposals.note_commit(took);
    }

    fn members(&self) -> Arc<Members> {
        self.members()
    }

    fn heard_leader_at(&self) -> Option<LeaseInstant> {
        self.liveness().heard_leader_at()
    }

    fn events(&self) -> Subscription {
        self.applied.events().subscribe(self.read(State::next_event))
    }

    fn peers(&self) -> &dyn PeerRequests {
        self.peer_client()
    }
}
