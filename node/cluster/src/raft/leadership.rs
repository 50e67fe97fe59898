//! Tracks whether this node is the leader, and provides the cluster time with which a leader stamps new
//! entries.

use std::sync::Arc;
use std::time::Instant;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use statedb::{NodeId, State, Timestamp};
use support::metrics::gauge;

use super::activity::Activity;
use super::clock::LeaderClock;
use super::state_machine::AppliedState;
use super::voting::Voting;
use super::watched::Watched;
use crate::liveness::{Leading, Liveness};
use crate::service_lease::LeaseInstant;

/// Answers whether this node leads, and owns the clock that it uses as the leader.
pub(crate) struct Leadership {
    id: NodeId,
    watched: Watched,
    voting: Arc<Voting>,
    applied: Arc<AppliedState>,
    liveness: Arc<Liveness>,
    clock: Mutex<LeaderClock>,
    activity: Activity,
}

impl Leadership {
    pub(super) fn new(
        id: NodeId,
        watched: &Watched,
        voting: &Arc<Voting>,
        applied: &Arc<AppliedState>,
        liveness: &Arc<Liveness>,
        activity: &Activity,
    ) -> Self {
        Self {
            id,
            watched: watched.clone(),
            voting: Arc::clone(voting),
            applied: Arc::clone(applied),
            liveness: Arc::clone(liveness),
            clock: Mutex::default(),
            activity: activity.clone(),
        }
    }

    /// The leader, as far as this node knows.
    pub(super) fn leader(&self) -> Option<NodeId> {
        self.watched.leader()
    }

    /// Returns the term and other details if this node is the leader, and `None` otherwise. The result may be
    /// stale: another leader may have been elected at any time after [`Self::last_quorum_acked`].
    #[must_use]
    pub(crate) fn leading(&self) -> Option<Leading> {
        let (term, caught_up) = {
            let metrics = self.watched.metrics.borrow_watched();
            let is_leader = metrics.state == ServerState::Leader && metrics.current_leader == Some(self.id.0);
            // A node whose data directory turns out to be stale must not act as the leader, even if its peers
            // have elected it, so check `state_is_intact` too.
            if !is_leader || !self.voting.state_is_intact() {
                return None;
            }
            let term = metrics.current_term;
            // The leader has caught up once it has applied an entry from its own term, because all entries
            // committed by earlier leaders come before that entry.
            (term, metrics.last_applied.is_some_and(|applied| applied.leader_id.term == term))
        };
        let since = self.clock.lock().leads_in(term, Instant::now());
        Some(Leading { term, since, caught_up })
    }

    /// Returns the time at which this leader sent the newest heartbeat that a quorum has accepted. Returns
    /// `None` if this node is not the leader, or if there is no such heartbeat yet.
    #[must_use]
    pub(crate) fn last_quorum_acked(&self) -> Option<LeaseInstant> {
        self.liveness.quorum_followed_at(self.leading()?.term)
    }

    /// The current cluster time. On the leader, it advances while clients can be served. On other nodes, it
    /// advances with each applied entry.
    #[must_use]
    pub(crate) fn cluster_now(&self) -> Timestamp {
        match self.leading() {
            Some(leading) => self.stamp(leading),
            None => self.applied.read(State::now),
        }
    }

    /// Waits until this node is the leader. On return, it may not yet have applied all entries from earlier
    /// terms.
    pub(crate) async fn until_elected(&self) {
        self.watched.until_leader(|leader| leader == self.id).await;
    }

    /// The cluster time for an entry that this leader appends now.
    pub(super) fn stamp(&self, leading: Leading) -> Timestamp {
        let newest_applied = self.applied.newest_time(self.activity.is_idle());
        self.clock.lock().stamp(leading, newest_applied, Instant::now())
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "is_leader",
            "1 if this node is the cluster's leader",
            gauge(self.leading().is_some()),
        );
        let help = "Number of leader changes that this node has seen";
        registry.register("leader_changes", help, self.watched.leader_changes.clone());
        let last = self.watched.status().last_log_index.unwrap_or(0);
        registry.register("log_index", "Index of the last entry in this node's Raft log", gauge(last));
    }
}
