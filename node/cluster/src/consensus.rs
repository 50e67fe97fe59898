//! The interface between Raft and the rest of the sidecar, which uses it through [`crate::replica::Replica`].

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use statedb::{Command, FileKey, LogId, NodeId, State};
use tokio::sync::{broadcast, watch};

use crate::history::ReplicatedHistory;
pub use crate::raft::propose::Answer;
use crate::raft::{RaftNode, StateChange, disk_space, propose, revocations};
use crate::settings::CurrentTimeouts;

/// One node's access to the replicated log. Implemented by [`RaftNode`], and by the model of a log in the
/// simulator of Samba's path.
pub trait Consensus: Debug + Send + Sync {
    /// The id of this node.
    fn id(&self) -> NodeId;
    /// This node's range of persistent ids. It is final once this node has applied an entry. `None` after
    /// this node was removed.
    fn slot(&self) -> Option<u8>;
    /// Calls `read` once, with the state as far as this node has applied it.
    fn with_state(&self, read: &mut dyn FnMut(&State));
    /// A copy of the history, as far as this node has applied the log.
    fn history(&self) -> ReplicatedHistory;
    /// The timeouts in effect. Does not take the lock of the state.
    fn timeouts(&self) -> &CurrentTimeouts;
    /// Whether this node is the leader, as far as it knows.
    fn is_leader(&self) -> bool;
    /// Whether a quorum follows this node or its leader.
    fn has_quorum(&self) -> bool;
    /// Whether this node or one of its reachable peers hears the sidecar of a node.
    fn is_reachable(&self, node: NodeId) -> bool;
    /// Whether enough nodes have disk space for new opens.
    fn has_space_for_opens(&self) -> bool;
    /// Watches the newest applied entry.
    fn applied(&self) -> watch::Receiver<Option<LogId>>;
    /// All entries that are applied from now on, in order. A listener that falls far behind gets `Lagged`,
    /// and must read the whole state.
    fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>>;
    /// Proposes a command through the leader, and waits some seconds for its outcome. After
    /// `ProposeError::Unknown` the command may still be committed. After any other error it never is.
    fn propose(&self, command: Command) -> BoxFuture<'_, Answer>;
    /// Retries a command until its answer `is_definite`.
    fn propose_until<'a>(
        &'a self,
        command: &'a (dyn Fn() -> Command + Sync),
        is_definite: fn(&Answer) -> bool,
    ) -> BoxFuture<'a, Answer>;
    /// Waits until a quorum has synced the entry at `index`. False if this node is shutting down.
    fn synced_through(&self, index: u64) -> BoxFuture<'_, bool>;
    /// The same for the entries up to `decided` that revoke caching of `file`, or of any file.
    fn revocations_synced(&self, decided: LogId, file: Option<FileKey>) -> BoxFuture<'_, bool>;
    /// Records how long a request of the SMB service has taken.
    fn note_commit(&self, took: Duration);
    /// The members, the peers and the events. The path of a client's request needs them only in a Samba
    /// cluster.
    fn node(&self) -> &RaftNode;
}

impl dyn Consensus {
    /// Reads the state as far as this node has applied it. No entry is applied until `read` returns.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        let (mut read, mut result) = (Some(read), None);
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

    fn has_space_for_opens(&self) -> bool {
        disk_space::has_space_for_opens(self)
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
        Box::pin(propose::propose_until(self, command, move |answer| Some(answer).filter(is_definite)))
    }

    fn synced_through(&self, index: u64) -> BoxFuture<'_, bool> {
        Box::pin(revocations::synced_through(self, index))
    }

    fn revocations_synced(&self, decided: LogId, file: Option<FileKey>) -> BoxFuture<'_, bool> {
        Box::pin(revocations::synced(self, decided, file))
    }

    fn note_commit(&self, took: Duration) {
        self.proposals.commits.observe(took.as_secs_f64());
    }

    fn node(&self) -> &RaftNode {
        self
    }
}
