//! One node of the Raft group.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use proto::pb::raft::v1::StateDigest;
use statedb::{Command, LogId, NodeId, Outcome, Owner, State};
use support::tasks;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::backup;
use super::base::Base;
use super::canary::Canaries;
use super::discovery::Discovery;
use super::disk_space::DiskSpace;
use super::elections::Elections;
use super::forced_quorum::ForcedQuorum;
use super::hand_over::HandOver;
use super::health::Health;
use super::logged_membership::LoggedMembership;
use super::membership::MembershipChanges;
use super::peer_client::PeerClient;
use super::propose::{Answer, Proposals};
use super::recovery::confirmations::Confirmations;
use super::recovery::formation::Formation;
use super::recovery::starts::Starts;
use super::settings_changes::SettingsChanges;
use super::snapshot::Snapshots;
use super::state_machine::AppliedState;
use super::store::Store;
use super::stream_server::StreamServer;
use super::voting::RecoveryStatus;
use super::watched::RaftStatus;
use crate::liveness::{Leading, Liveness, RaftView, Stalls};
use crate::members::Members;
use crate::service_lease::LeaseInstant;
use crate::settings::CurrentTimeouts;
use crate::voters::Voters;

/// One node of the Raft group. This struct connects the components that do the work, and exposes their most
/// common queries to the rest of the sidecar. The components hold no reference back to this struct.
pub struct RaftNode {
    /// The replicated state, with its history and events.
    pub applied: Arc<AppliedState>,
    /// Checks that this node can commit and replicate.
    pub canaries: Arc<Canaries>,
    /// Reports warnings and fatal failures.
    pub health: Health,
    /// Transfers the leadership.
    pub hand_over: Arc<HandOver>,
    /// Adds and removes nodes and voters.
    pub membership_changes: Arc<MembershipChanges>,
    /// Lets an administrator force this node to serve alone after the quorum is lost.
    pub forced_quorum: ForcedQuorum,
    /// Raises the cluster version after an upgrade.
    pub settings_changes: Arc<SettingsChanges>,
    /// Serves the streams that peers open.
    pub stream_server: Arc<StreamServer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(super) elections: Arc<Elections>,
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) discovery: Arc<Discovery>,
    pub(super) formation: Arc<Formation>,
    pub(super) starts: Arc<Starts>,
    pub(super) confirmations: Confirmations,
    pub(crate) base: Base,
    peer_client: PeerClient,
    /// Ends the tasks of this node.
    pub(super) stop: CancellationToken,
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftNode").field("id", &self.base.identity.id).finish_non_exhaustive()
    }
}

impl RaftNode {
    /// Builds the parts of a node, without starting their tasks.
    pub(super) fn assemble(base: Base, stop: CancellationToken) -> Self {
        let proposals = Arc::new(Proposals::new(&base));
        let canaries = Arc::new(Canaries::new(&base, &proposals));
        let elections = Arc::new(Elections::new(&base));
        Self {
            applied: Arc::clone(&base.applied),
            snapshots: Arc::new(Snapshots::new(&base)),
            health: Health::new(&base, &canaries),
            hand_over: Arc::new(HandOver::new(&base)),
            membership_changes: Arc::new(MembershipChanges::new(&base)),
            forced_quorum: ForcedQuorum::new(&base),
            settings_changes: Arc::new(SettingsChanges::new(&base, &proposals)),
            stream_server: Arc::new(StreamServer::new(&base, &proposals)),
            disk_space: Arc::new(DiskSpace::new(&base)),
            discovery: Arc::new(Discovery::new(&base)),
            formation: Arc::new(Formation::new(&base)),
            starts: Arc::new(Starts::new(&base)),
            confirmations: Confirmations::new(&base, &proposals),
            peer_client: PeerClient { peers: base.peers.clone(), liveness: Arc::clone(&base.liveness) },
            stop,
            proposals,
            canaries,
            elections,
            base,
        }
    }

    /// Calls `read` with the replicated state, as far as this node has applied the log. `read` must return
    /// quickly, because no entry can be applied while it runs.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.applied.read(read)
    }

    /// Watches the newest applied entry. After a notification, [`Self::read`] sees that entry's effects.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.watch()
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        NodeId(self.base.identity.id)
    }

    /// The cluster's timeouts, as set by the log entries that this node has applied. Does not take the lock
    /// of the state.
    #[must_use]
    pub fn timeouts(&self) -> &CurrentTimeouts {
        &self.base.identity.timeouts
    }

    /// The liveness thread.
    #[must_use]
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.base.liveness
    }

    /// Waits until this node has applied the entry at `index`.
    pub async fn applied_through(&self, index: u64) {
        self.applied.wait_for(index).await;
    }

    /// The client with which this node sends non-Raft requests to other nodes.
    pub fn peer_client(&self) -> &PeerClient {
        &self.peer_client
    }

    /// Reports on the disk that holds this node's data directory.
    pub fn store(&self) -> &Store {
        &self.base.store
    }

    /// The state of Raft, for operators.
    pub fn status(&self) -> RaftStatus {
        self.base.watched.status()
    }

    /// The leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.base.watched.leader()
    }

    /// Returns `Some` if this node believes that it is the leader. Another leader may have been elected at
    /// any time after [`Self::last_quorum_acked`].
    pub fn leading(&self) -> Option<Leading> {
        self.base.leadership.leading()
    }

    /// Returns the time at which this leader sent the newest heartbeat that a quorum has accepted. Returns
    /// `None` on a follower.
    pub fn last_quorum_acked(&self) -> Option<LeaseInstant> {
        self.base.leadership.last_quorum_acked()
    }

    /// Which nodes vote, according to this node's log.
    pub fn membership(&self) -> &LoggedMembership {
        &self.base.membership
    }

    /// When this generation of the cluster began, in ms since 1970, and on which node. The greater one wins.
    pub fn generation(&self) -> (u64, u64) {
        let generation = self.base.identity.generation;
        (generation.forced_at_ms, generation.forced_node)
    }

    /// The newest committed membership that this node knows.
    pub fn members(&self) -> Arc<Members> {
        self.base.membership.newest_known()
    }

    /// Why this node does not vote, or `None` if it participates.
    pub fn recovery(&self) -> Option<RecoveryStatus> {
        self.base.voting.recovery()
    }

    /// Proposes a command through the leader, and waits a few seconds for its outcome.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`](super::ProposeError).
    pub async fn propose(&self, command: Command) -> Answer {
        self.proposals.propose(command).await
    }

    /// Retries a proposal until it has an outcome. Returns `None` if this node is shutting down.
    pub async fn propose_until_answered(&self, command: Command) -> Option<(LogId, Outcome)> {
        self.proposals.propose_until_answered(command).await
    }

    /// The files that a backup of this node needs from the data directory.
    ///
    /// # Errors
    ///
    /// Fails if this node has not received the state of a cluster yet.
    pub fn backup(&self) -> anyhow::Result<backup::Files> {
        backup::of_running_node(&self.applied, &self.members())
    }

    /// Adds the metrics of Raft and of the log.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.base.leadership.register_metrics(registry);
        self.proposals.register_metrics(registry);
        self.base.store.register_metrics(registry);
        self.health.register_metrics(registry);
        self.canaries.register_metrics(registry);
        self.applied.events().register_metrics(registry);
        self.base.liveness.register_metrics(registry);
    }
}

impl RaftView for RaftNode {
    fn leading(&self) -> Option<Leading> {
        Self::leading(self)
    }

    fn term(&self) -> u64 {
        self.base.watched.term()
    }

    fn accepts_term(&self, term: u64) -> bool {
        self.base.watched.accepts_term(term)
    }

    fn state_is_intact(&self) -> bool {
        self.base.voting.state_is_intact()
    }

    fn votes(&self) -> bool {
        self.base.voting.is_allowed()
    }

    fn voters(&self) -> Voters {
        self.membership().voters()
    }

    fn regular_nodes(&self) -> BTreeSet<u64> {
        self.membership().members().regular()
    }

    fn may_campaign(&self) -> bool {
        self.membership().may_campaign()
    }

    fn last_position(&self) -> Option<LogId> {
        self.base.store.last_position()
    }

    fn sync_time(&self) -> Duration {
        self.base.store.sync_time()
    }

    fn stalls(&self) -> Stalls {
        self.canaries.stalls()
    }

    fn lacks_space(&self) -> bool {
        self.base.store.lacks_space()
    }

    fn state_digest(&self) -> Option<StateDigest> {
        self.applied.digests.digest()
    }

    fn is_up(&self, owner: Owner) -> bool {
        self.applied.is_up(owner)
    }

    fn campaign(self: Arc<Self>) {
        tasks::spawn("campaign", async move {
            self.elections.campaign().await;
        });
    }
}
