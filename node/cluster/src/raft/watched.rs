//! What openraft reports about this node: its role, its vote, the leader, and a fatal error.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{RaftMetrics, ServerState};
use prometheus_client::metrics::counter::Counter;
use statedb::NodeId;
use support::tasks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::bounds::Known;
use super::convert;
use super::state_machine::Raft;
use super::types::{self, StoredMembership, TypeConfig};
use crate::known_members::KnownMembers;
use crate::liveness::Liveness;

/// Watch channels for openraft's metrics, and for values derived from them.
#[derive(Clone)]
pub(super) struct Watched {
    pub(super) metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    /// The current leader, copied from `metrics`. It has its own channel because thousands of proposals may
    /// be waiting for a new leader. If they waited on `metrics`, every log entry would wake them all.
    pub(super) leader: watch::Receiver<Option<NodeId>>,
    /// How often this node has learnt of a new leader.
    pub(super) leader_changes: Counter,
    /// Why Raft has failed. The value is `None` while it works.
    pub(super) failure: watch::Receiver<Option<String>>,
}

/// The state of Raft, for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The role of this node: leader, follower, candidate, learner or shutdown.
    pub role: &'static str,
    /// The term.
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The newest entry in the log.
    pub last_log_index: Option<u64>,
}

impl Watched {
    /// Starts a task that watches openraft's metrics. The task publishes the leader and the membership, and,
    /// if Raft fails, the reason for the failure. No other task watches every change of the metrics, because
    /// they change several times for each entry. Cancel `stop` before shutting Raft down, or the shutdown
    /// counts as a failure.
    pub(super) fn start(
        raft: &Raft,
        members: KnownMembers,
        liveness: Arc<Liveness>,
        stop: CancellationToken,
    ) -> Self {
        let leader = watch::Sender::new(None);
        let failure = watch::Sender::new(None);
        let mut metrics = raft.metrics();
        let leader_changes = Counter::default();
        let watched = Self {
            metrics: metrics.clone(),
            leader: leader.subscribe(),
            leader_changes: leader_changes.clone(),
            failure: failure.subscribe(),
        };
        tasks::spawn_lasting("raft-metrics", async move {
            loop {
                let (newest, fatal) = {
                    let metrics = metrics.borrow_watched();
                    adopt_committed(&members, &metrics.committed_membership_config);
                    let fatal = match &metrics.running_state {
                        Ok(()) => None,
                        Err(Fatal::Stopped) if stop.is_cancelled() => None,
                        // openraft gives no cause when it finds that the task that applies entries has ended.
                        Err(Fatal::Stopped) => Some("Raft's state machine has failed or panicked".to_owned()),
                        Err(fatal) => Some(fatal.to_string()),
                    };
                    (metrics.current_leader.map(NodeId), fatal)
                };
                if leader.send_if_modified(|known| std::mem::replace(known, newest) != newest) {
                    // Wake the liveness thread, so that a new leader sends heartbeats at once.
                    liveness.wake();
                    if newest.is_some() {
                        leader_changes.inc();
                    }
                }
                if fatal.is_some() {
                    failure.send_replace(fatal);
                }
                if metrics.changed().await.is_err() {
                    // openraft's task has ended. If its last metrics still say "running", it has panicked.
                    // Report that here, because no supervisor watches that task.
                    if metrics.borrow_watched().running_state.is_ok() {
                        failure.send_replace(Some("Raft has panicked; this is a bug in Holdfast".to_owned()));
                    }
                    // Keep this task, and with it the watch channels, alive until the node drops its
                    // receivers.
                    return failure.closed().await;
                }
            }
        });
        watched
    }

    /// Waits until this node knows a leader for which `is_wanted` returns true, and returns it.
    pub(super) async fn until_leader(&self, is_wanted: impl Fn(NodeId) -> bool) -> NodeId {
        let mut leader = self.leader.clone();
        let found =
            leader.wait_for(|leader| leader.is_some_and(&is_wanted)).await.ok().and_then(|found| *found);
        match found {
            Some(leader) => leader,
            None => std::future::pending().await,
        }
    }

    /// This node's vote.
    pub(super) fn vote(&self) -> types::Vote {
        self.metrics.borrow_watched().vote
    }

    /// The term of this node's vote.
    pub(super) fn term(&self) -> u64 {
        self.vote().leader_id.term
    }

    /// Whether `term` is plausible, so that this node may accept it from a peer.
    pub(super) fn accepts_term(&self, term: u64) -> bool {
        Known::from(&self.vote()).check_term("Heartbeat", "leads_in", term).is_ok()
    }

    /// The state of Raft, for operators.
    #[must_use]
    pub(super) fn status(&self) -> RaftStatus {
        let metrics = self.metrics.borrow_watched();
        RaftStatus {
            role: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "shutdown",
            },
            term: metrics.current_term,
            leader: metrics.current_leader.map(NodeId),
            last_log_index: metrics.last_log_index,
        }
    }

    /// The leader, as far as this node knows.
    #[must_use]
    pub(super) fn leader(&self) -> Option<NodeId> {
        self.metrics.borrow_watched().current_leader.map(NodeId)
    }
}

/// Publishes the committed membership of this node's log. The call is cheap if the membership has not
/// changed.
pub(super) fn adopt_committed(members: &KnownMembers, committed: &StoredMembership) {
    if committed.log_id().as_ref().map(convert::state_log_id) > members.now().position {
        members.adopt(convert::stored_members(committed));
    }
}
