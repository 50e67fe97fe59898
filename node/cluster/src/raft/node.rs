//! One node of the Raft group.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use proto::convert::required;
use proto::pb::raft::v1 as pb;
use statedb::store::StoreError;
use statedb::store::election::Start;
use statedb::{Limits, LogId, NodeId, State, Timestamp};
use support::pending::Pending;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::acknowledge::Acknowledgements;
use super::bounds::Known;
use super::clock::LeaderClock;
use super::network::Peers;
use super::peer_client::PeerClient;
use super::state_machine::{AppliedState, Raft};
use super::sync_time::SyncTimes;
use super::types::TypeConfig;
use super::voting::Voting;
use super::{store_status, types};
use crate::identity::{Identity, RefusedSender};
use crate::liveness::{Leading, Liveness};
use crate::net::access::Caller;
use crate::os::LogStore;
use crate::service_lease::LeaseInstant;
use crate::settings::CurrentTimeouts;
use crate::voters::Voters;

/// The state of Raft, for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// leader, follower, candidate, learner or shutdown.
    pub role: &'static str,
    /// The term.
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The newest entry in the log.
    pub last_log_index: Option<u64>,
}

/// One node of the Raft group.
pub struct RaftNode {
    pub(super) identity: Identity,
    pub(super) openraft: Raft,
    pub(super) watched: Watched,
    /// The replicated state, with its history and events.
    pub applied: Arc<AppliedState>,
    /// The disk of this node.
    pub storage: Storage,
    pub(crate) proposals: Proposals,
    /// Whether this node makes progress.
    pub canaries: Canaries,
    pub(super) peers: Peers,
    pub(super) voting: Voting,
    pub(super) liveness: Arc<Liveness>,
    /// On a leader: its term and the regular voters, and since when these are committed.
    pub(super) unchanged: Mutex<Option<((u64, Voters), Instant)>>,
    /// Ends the tasks of this node.
    pub(super) stop: CancellationToken,
}

/// What openraft reports.
pub(super) struct Watched {
    pub(super) metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    /// The leader from the metrics. It has its own channel, because the metrics change with every entry, and
    /// thousands of proposals may be waiting for a new leader.
    pub(super) leader: watch::Receiver<Option<NodeId>>,
    /// How often this node has learnt of a new leader.
    pub(super) leader_changes: Counter,
    /// Why Raft has failed. `None` while it works.
    pub(super) failure: watch::Receiver<Option<String>>,
}

impl Watched {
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
}

/// References to the log and the stored state. openraft owns both stores.
pub struct Storage {
    pub(super) data_dir: PathBuf,
    /// The limits of a state that has no settings yet.
    pub(super) first_limits: Limits,
    pub(super) status: Arc<store_status::StoreStatus>,
    pub(super) log: Weak<LogStore>,
    pub(super) last_position: Arc<Mutex<Option<LogId>>>,
    pub(super) sync_times: Arc<SyncTimes>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
}

impl Storage {
    /// Waits until all entries are on disk. After a failure, the sidecar exits.
    pub(super) async fn sync_log(&self) -> Result<(), StoreError> {
        // A closed log is already synced, unless it had failed.
        let Some(log) = self.log.upgrade() else {
            return self.status.failure().map_or(Ok(()), |failure| Err(failure.clone()));
        };
        let (done, synced) = oneshot::channel();
        log.sync(Box::new(move |result| drop(done.send(result))))?;
        drop(log);
        let synced = synced.await.expect("the log calls each callback");
        synced.map(drop).inspect_err(|error| _ = self.status.fail(error.clone()))
    }

    /// The duration of the longest recent sync of the log. A sync in progress counts with its age so far.
    pub fn sync_time(&self) -> Duration {
        self.sync_times.longest().max(self.acknowledgements.syncs.age())
    }

    /// Whether the disk of this node has too little space for new opens.
    pub(super) fn lacks_space(&self) -> bool {
        self.status.lacks_space.load(Ordering::Relaxed)
    }

    /// A sentence for the status of this node, while its disk lacks space.
    pub fn space_problem(&self) -> Option<String> {
        let data_dir = self.data_dir.display();
        self.lacks_space().then(|| format!("{data_dir} has no space for new opens: make space there"))
    }
}

/// The state that all proposals of this node share.
pub(crate) struct Proposals {
    pub(super) clock: Mutex<LeaderClock>,
    /// The index of this node's newest barrier. Locked while a barrier is proposed, so that concurrent
    /// requests share one barrier.
    pub(super) newest_barrier: tokio::sync::Mutex<u64>,
    /// The commit latency of the requests of this node's SMB service.
    pub(crate) commits: Histogram,
}

impl Proposals {
    pub(super) fn stamp(&self, leading: Leading, applied: &AppliedState) -> Timestamp {
        let newest_applied = applied.newest_time();
        self.clock.lock().stamp(leading, newest_applied, Instant::now())
    }
}

/// The health checks in progress, which show whether this node makes progress.
#[derive(Default)]
pub struct Canaries {
    /// The canary that this node has not applied yet.
    pub(super) commit: Pending,
    /// When this node has last applied a canary of its own.
    pub(super) applied_at: Mutex<Option<Instant>>,
    /// The unanswered probe to each peer.
    pub(super) probes: Mutex<BTreeMap<u64, Pending>>,
}

impl Canaries {
    /// The time since this node has last applied a canary of its own. `None` before the first.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.applied_at.lock().map(|at| at.elapsed())
    }
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftNode").field("id", &self.identity.id).finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Reads the replicated state as far as this node has applied it. `read` must be short, because no entry
    /// is applied meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.applied.read(read)
    }

    /// Watches the newest applied entry. After a notification, [`Self::read`] sees that entry's effects.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.watch()
    }

    /// Waits until the entry at `index` is applied here.
    pub async fn applied_through(&self, index: u64) {
        let mut applied = self.applied.watch();
        let reached = |applied: &Option<LogId>| applied.is_some_and(|applied| applied.index >= index);
        // The sender lives as long as `self`.
        let _ = applied.wait_for(reached).await;
    }

    /// Sends requests that do not concern Raft to the other nodes.
    #[must_use]
    pub fn peer_client(&self) -> PeerClient<'_> {
        PeerClient { peers: &self.peers, liveness: &self.liveness }
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        NodeId(self.identity.id)
    }

    /// The state of Raft, for operators.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let metrics = self.watched.metrics.borrow_watched();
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

    /// The timeouts in effect, as far as this node has applied its log. Does not take the lock of the state.
    #[must_use]
    pub fn timeouts(&self) -> &CurrentTimeouts {
        &self.identity.timeouts
    }

    /// The leader, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.watched.metrics.borrow_watched().current_leader.map(NodeId)
    }

    /// The leadership of this node, if it leads. The result may be stale: another leader may have been
    /// elected at any time after [`Self::last_quorum_acked`].
    #[must_use]
    pub fn leading(&self) -> Option<Leading> {
        let (term, caught_up) = {
            let metrics = self.watched.metrics.borrow_watched();
            let is_leader =
                metrics.state == ServerState::Leader && metrics.current_leader == Some(self.identity.id);
            // A node with a stale data directory must not lead, even if unaware peers have elected it.
            if !is_leader || !self.voting.state_is_intact() {
                return None;
            }
            let term = metrics.current_term;
            // A leader has caught up once it applies an entry of its own term, which follows all older
            // commits.
            (term, metrics.last_applied.is_some_and(|applied| applied.leader_id.term == term))
        };
        let since = self.proposals.clock.lock().leads_in(term, Instant::now());
        Some(Leading { term, since, caught_up })
    }

    /// When this node, as the leader, sent the newest heartbeat that a quorum has accepted. `None` if it
    /// does not lead, or if there is no such heartbeat yet.
    #[must_use]
    pub fn last_quorum_acked(&self) -> Option<LeaseInstant> {
        self.liveness.quorum_followed_at(self.leading()?.term)
    }

    /// The liveness thread.
    #[must_use]
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// The current cluster time. On the leader, it advances while clients can be served. On other nodes, it
    /// advances with each applied entry.
    #[must_use]
    pub fn cluster_now(&self) -> Timestamp {
        match self.leading() {
            Some(leading) => self.proposals.stamp(leading, &self.applied),
            None => self.read(State::now),
        }
    }

    /// Waits until this node is the leader. It may not have caught up yet.
    pub(crate) async fn until_elected(&self) {
        self.watched.until_leader(|leader| leader == self.id()).await;
    }

    /// Whether this node has never participated in a cluster, and knows of none.
    pub(super) fn may_form(&self) -> bool {
        // The log of a new node has at most the first membership entry.
        self.identity.members.now().cluster_id == 0
            && self.status().last_log_index.is_none_or(|index| index == 0)
    }

    /// The index of the newest committed entry that a peer has acknowledged while this node was the leader.
    pub(super) fn acknowledged_by(&self, peer: u64) -> Option<u64> {
        // Cap at the applied index: another leader may since have replaced uncommitted entries.
        let applied = self.read(State::applied)?.index;
        self.peers.acknowledged_by(peer).map(|acknowledged| acknowledged.min(applied))
    }

    /// Returns the sender of a message. Refuses a message that is from another cluster or an unknown node, is
    /// meant for another node, or has a forged sender. Also fails if the sender or this node has a stale data
    /// directory.
    pub(super) fn check(
        &self,
        caller: &Caller,
        envelope: Option<pb::Envelope>,
    ) -> Result<u64, RefusedSender> {
        let envelope = required("request", "envelope", envelope)?;
        let from = self.identity.check(caller, Some(envelope))?;
        let (start, known_start) = (Start::from(envelope.start), Start::from(envelope.known_start));
        let (own_start, known) = (self.voting.store().start(), self.voting.store().start_of(from));
        let is_outdated = own_start.is_superseded_by(known_start);
        // Without TLS an envelope could be forged. So its start numbers are not stored, and the peer is
        // queried at its configured address instead.
        if is_outdated || (start != Start::default() && start != known) {
            self.voting.unknown_starts.send_if_modified(|unknown| unknown.insert(from));
        }
        let outdated = |node: u64| {
            format!("node {node} has a stale data directory: its peers have seen a later start of that node")
        };
        if is_outdated {
            return Err(RefusedSender::Mismatch(outdated(self.identity.id)));
        }
        if start != Start::default() && start.is_superseded_by(known) {
            return Err(RefusedSender::Mismatch(outdated(from)));
        }
        Ok(from)
    }

    /// The values against which this node checks the numbers from its peers.
    pub(super) fn known(&self) -> Known {
        let (index, now) =
            self.read(|state| (state.applied().map_or(0, |applied| applied.index), state.now()));
        Known { term: self.watched.vote().leader_id.term, index, now }
    }
}
