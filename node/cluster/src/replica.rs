//! The replicated state as the other parts of the sidecar see it.

use std::sync::Arc;
use std::time::Duration;

use statedb::{Arbiter, Command, Instance, LogId, NodeId, Open, Outcome, Owner, State};
use tokio::sync::broadcast;

use crate::events::Subscription;
use crate::history::ReplicatedHistory;
use crate::members::Members;
use crate::os;
use crate::raft::{PeerClient, ProposeError, RaftNode, StateChange};
use crate::registration::{self, Registered};
use crate::service_lease::LeaseInstant;
use crate::settings::CurrentTimeouts;

/// [`Replica::changed`] reads the state at most this often, so that it costs a busy node nothing.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// This node's copy of the state: read it, wait for it, subscribe to it, propose changes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Replica(Arc<RaftNode>);

/// Reading.
impl Replica {
    /// The replica of a node.
    #[must_use]
    pub fn of(raft: &Arc<RaftNode>) -> Self {
        Self(Arc::clone(raft))
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.id()
    }

    /// The nodes of the cluster.
    pub fn members(&self) -> Arc<Members> {
        self.0.members()
    }

    /// This node's range of persistent ids. It is final once this node has applied an entry. `None` after
    /// this node was removed.
    pub fn slot(&self) -> Option<u8> {
        self.members().nodes.get(&self.id().0).map(|own| own.slot)
    }

    /// Reads the state as far as this node has applied it. No entry is applied until `read` returns.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.0.read(read)
    }

    /// A copy of the history, as far as this node has applied the log.
    #[must_use]
    pub fn history(&self) -> ReplicatedHistory {
        self.0.applied.history()
    }

    /// The opens that an SMB server owns or keeps, ordered by id. This works on a copy of the opens, so it
    /// does not delay the applying of entries.
    pub async fn opens_of(&self, owner: Owner) -> Vec<Open> {
        let Some(opens) =
            self.read(|state| (!state.open_counts(owner).is_empty()).then(|| state.copy_opens()))
        else {
            return Vec::new();
        };
        let list = move || {
            let mut opens: Vec<_> =
                opens.iter().filter(|open| open.holder() == Some(owner)).cloned().collect();
            opens.sort_unstable_by_key(|open| open.description.durable_file_id);
            opens
        };
        os::run_blocking(list).await
    }

    /// The timeouts in effect. Does not take the lock of the state.
    #[must_use]
    pub fn timeouts(&self) -> &CurrentTimeouts {
        self.0.timeouts()
    }

    /// Whether this node is the leader, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.0.leading().is_some()
    }

    /// Whether a quorum follows this node or its leader.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.0.liveness().has_quorum()
    }

    /// Whether this node or one of its reachable peers hears the sidecar of a node.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.0.liveness().is_reachable_from_some_node(node)
    }

    /// When this node last had a heartbeat of its leader.
    #[must_use]
    pub fn heard_leader_at(&self) -> Option<LeaseInstant> {
        self.0.liveness().heard_leader_at()
    }

    /// The other nodes, for requests that do not concern Raft.
    #[must_use]
    pub fn peers(&self) -> PeerClient<'_> {
        self.0.peer_client()
    }
}

/// Waiting and subscribing.
impl Replica {
    /// Waits until the entry at `index` is applied here.
    pub async fn applied_through(&self, index: u64) {
        self.0.applied_through(index).await;
    }

    /// Waits until this node has applied all entries that were committed before this call.
    pub async fn caught_up(&self) {
        self.0.caught_up().await;
    }

    /// Waits until the state fulfils `wanted`, which is called after each batch of entries.
    pub async fn until(&self, wanted: impl Fn(&State) -> bool) {
        self.0.until(wanted).await;
    }

    /// Waits until `read` returns another value than `known`. This may return some milliseconds late, so it
    /// is meant for background tasks.
    pub async fn changed<T: PartialEq>(&self, known: &T, read: impl Fn(&State) -> T) {
        let mut applied = self.0.applied();
        while self.read(&read) == *known {
            tokio::time::sleep(READ_INTERVAL_MIN).await;
            applied.changed().await.expect("the node has the sender");
        }
    }

    /// All entries that are applied from now on, in order. A listener that falls far behind gets `Lagged`,
    /// and must read the whole state.
    #[must_use]
    pub fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>> {
        self.0.applied.state_changes()
    }

    /// All events of the cluster from now on.
    #[must_use]
    pub fn events(&self) -> Subscription {
        self.0.applied.events().subscribe(self.read(State::next_event))
    }
}

/// Proposing.
impl Replica {
    /// Proposes a command through the leader, and waits some seconds for its outcome.
    ///
    /// # Errors
    ///
    /// After [`ProposeError::Unknown`] the command may still be committed. After any other error it never is.
    pub async fn propose(&self, command: Command) -> Result<(LogId, Outcome), ProposeError> {
        self.0.propose(command).await
    }

    /// Retries an idempotent command until it has an outcome. `None` if this node is shutting down.
    pub async fn propose_until_answered(&self, command: Command) -> Option<(LogId, Outcome)> {
        self.0.propose_until_answered(command).await
    }

    /// Registers an instance of this node's SMB service: see [`registration::register`].
    pub async fn register(&self, instance: Instance, arbiter: Arbiter) -> Option<Registered> {
        registration::register(&self.0, self.id(), instance, arbiter).await
    }

    /// Declares an incarnation of this node down. The caller must ensure that none of its processes still
    /// serves.
    pub async fn declare_down(&self, owner: Owner) {
        registration::declare_down(&self.0, owner).await;
    }
}
