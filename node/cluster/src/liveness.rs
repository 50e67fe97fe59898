//! Tracks three things: which nodes are alive, which node is the leader, and how long this node's SMB service
//! may keep serving.
//!
//! This work runs on a separate thread, the *liveness thread*. Many times a second, the thread exchanges a
//! short message, a *heartbeat*, with every other node. A burst of tree connects, the death of a node with
//! many opens, or a slow disk may delay commits, but none of them delays a heartbeat.
//!
//! ```text
//!  liveness thread                                    other threads
//!  ───────────────                                    ─────────────
//!  heartbeats ◄──► peers                              leader_tasks     declares silent nodes down
//!    │  the leader lease       (table)                raft             votes only while no leader lease runs
//!    │  service leases         (ServiceLease ► page ► smbd)
//!    └─ elections: who campaigns, and when               openraft         holds the election
//! ```
//!
//! # The two leases
//!
//! - The **leader lease**: after a follower accepts a heartbeat from its leader, it votes for no other node
//!   for `leader_lease_ms`. So if a quorum has accepted a heartbeat within the last `leader_lease_ms`, no
//!   other node can be the leader. A leader that steps down can release its followers for one successor.
//! - The **service lease**: the leader tells each SMB service how long ago a quorum last accepted one of the
//!   leader's heartbeats. Counted from that moment, the service may serve for `self_fence_after_ms`
//!   ([`crate::service_lease`]). While no leader responds, a majority of the nodes prolongs the lease (see
//!   the module `interim`).
//!
//! # What must stay true
//!
//! - The liveness thread takes only those locks that other threads hold for just a few instructions. The lock
//!   of the replicated state may be held for longer, so the liveness thread never reads the state.
//! - A node votes, even for itself, only if `Liveness::may_vote` allows it. openraft's own leases and
//!   election timers are switched off.
//! - If the rest of the sidecar hangs, its heartbeats stop, too, and the other nodes take over
//!   (`STUCK_AFTER`).
//! - A node can send heartbeats and still be unable to work, so each heartbeat also lists the sender's
//!   stalled operations ([`Stalls`]). A leader that commits nothing steps down. A node gives up its service
//!   lease if its commits are stalled while the other nodes still commit.

mod detector;
mod heartbeats;
mod interim;
mod listening;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use proto::pb::raft::v1 as pb;
use statedb::{ClusterVersion, LogId, NodeId, Owner};
use support::metrics::{Series, gauge, gauges, latencies};
use support::tasks;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use self::detector::Detector;
use self::interim::Interim;
use self::listening::LISTEN_MAX;
use self::table::{StepDown, Table};
use crate::generation::{Entry, Generation};
use crate::identity::Identity;
use crate::net::transport::{Arrival, Transport};
use crate::os;
use crate::service_lease::{LeaseInstant, ServiceLease};
use crate::settings::Timeouts;
use crate::voters::Voters;

/// If the other threads of this process make no progress for this time, the process counts as hung, and its
/// heartbeats stop. The value is longer than any single step of these threads, and shorter than any client's
/// timeout.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The heartbeat interval during a hand-over. The successor campaigns when it knows that its log is the
/// newest.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(5);

/// Describes the term in which this node is the Raft leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leading {
    /// The term.
    pub term: u64,
    /// When this node noticed that it is the leader. The election itself may have been slightly earlier.
    pub since: Instant,
    /// Whether this leader has applied all entries that earlier leaders committed.
    pub caught_up: bool,
}

/// The operations of a node that have been pending for longer than [`Timeouts::stalled_after`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stalls {
    /// Whether the node has waited too long for its periodic test entry (canary) to be committed and applied.
    pub commit: bool,
    /// Whether a sync of the node's log is stalled.
    pub sync: bool,
    /// The peers that have not answered the node's network probe in time.
    pub probes: BTreeSet<u64>,
}

/// The liveness thread's view of Raft. No method waits for the log or for the replicated state.
pub(crate) trait RaftView: Send + Sync {
    /// The leadership of this node, if it leads.
    fn leading(&self) -> Option<Leading>;

    /// The term of this node's vote.
    fn term(&self) -> u64;

    /// Whether `term` is plausible, so that this node may accept it from a peer.
    fn accepts_term(&self, term: u64) -> bool;

    /// Whether this node's Raft state is complete: the node has lost neither a vote that it has cast nor an
    /// entry that it has acknowledged.
    fn state_is_intact(&self) -> bool;

    /// Whether this node may vote. It may if its state is intact and every leader lease from before its
    /// restart has expired.
    fn votes(&self) -> bool;

    /// The voters, according to the newest membership in the log.
    fn voters(&self) -> Voters;
    /// The regular nodes (those that are neither joining nor retiring), according to the newest membership in
    /// the log. These nodes normally vote. The set is empty if this node has no log yet.
    fn regular_nodes(&self) -> BTreeSet<u64>;
    /// Whether the membership lets this node campaign.
    fn may_campaign(&self) -> bool;
    /// The newest entry in the log.
    fn last_position(&self) -> Option<LogId>;

    /// The longest recent sync of the log.
    fn sync_time(&self) -> Duration;

    /// The stalled operations of this node.
    fn stalls(&self) -> Stalls;

    /// Whether the disk has too little space for new opens.
    fn lacks_space(&self) -> bool;

    /// The newest digest of the replicated state.
    fn state_digest(&self) -> Option<pb::StateDigest>;

    /// Whether an incarnation is up, as far as this node has applied the log.
    fn is_up(&self, owner: Owner) -> bool;

    /// Starts an election with this node as the candidate.
    fn campaign(self: Arc<Self>);
}

/// The state of a peer as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer.
    pub node: NodeId,
    /// Whether the peer has sent a message within the last few heartbeats.
    pub is_reachable: bool,
    /// Whether the peer's disk has too little space for new opens.
    pub lacks_space: bool,
    /// Whether the peer is non-voting, according to its last heartbeat.
    pub is_recovering: bool,
    /// Whether the peer's sidecar is being stopped, according to its last heartbeat.
    pub is_leaving: bool,
    /// Whether the peer's last heartbeat reported that its test commit (canary) or a sync of its log is
    /// overdue.
    pub is_stalled: bool,
    /// The time since the peer's last message. The value is `None` if there was none since this process
    /// started.
    pub silent_for: Option<Duration>,
    /// The longest recent sync of the log on the peer's disk.
    pub sync: Duration,
    /// The newest digest of the peer's replicated state. The value is `None` if it has computed none since it
    /// was started.
    pub state_digest: Option<pb::StateDigest>,
    /// The newest cluster version that the peer supports.
    pub newest_version: ClusterVersion,
    /// Why the peer refuses this node's connection, for example a different configuration. The value is
    /// `None` if the peer accepts the connection.
    pub refusal_reason: Option<String>,
}

/// A handle to the liveness thread. Dropping the handle stops the thread.
#[derive(Debug)]
pub struct Liveness {
    shared: Arc<Shared>,
    /// The tokio runtime of the liveness thread, for spawning tasks on that thread.
    runtime: Handle,
}

impl Drop for Liveness {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}

/// The leader's response to the lease request of an SMB service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseResponse {
    /// The lease is granted. `quorum_age` is the time since the leader sent the newest heartbeat that a
    /// quorum has accepted.
    LeaseGranted {
        quorum_age: Duration,
        /// The length of the lease. The lease starts `quorum_age` in the past, not at the time of the
        /// response.
        lease: Duration,
    },
    /// The incarnation is not up: it was declared down or superseded.
    Fenced,
    /// No lease is granted for now. Either the leader does not know all committed entries yet, or it is in
    /// the process of declaring the incarnation down.
    RetryLater,
    /// This node does not lead.
    NotLeader,
}

/// The failure detector for one term in which this node leads.
#[derive(Debug)]
struct TermDetector {
    term: u64,
    detector: Detector,
}

/// A generation that this node must enter, and how it enters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NextGeneration {
    pub(crate) generation: Generation,
    pub(crate) entry: Entry,
}

/// A lease request of another node's SMB service, which this node forwards to the leader.
#[derive(Debug)]
struct Forwarded {
    service: Owner,
    response: tokio::sync::oneshot::Sender<LeaseResponse>,
}

/// The state that the liveness thread shares with its callers. Each field has its own lock or atomic, so that
/// no caller delays a heartbeat.
#[derive(Debug)]
struct Shared {
    identity: Identity,
    lease: Arc<ServiceLease>,
    table: Mutex<Table>,
    detector: Mutex<Option<TermDetector>>,
    interim: Mutex<Interim>,
    /// Set when Raft has loaded its stores. Until then this node neither votes nor follows a leader.
    raft: OnceLock<Weak<dyn RaftView>>,
    /// When the other threads of this process last made progress, in nanoseconds of [`LeaseInstant`].
    progress_at: AtomicU64,
    /// Wakes the task on the main runtime that updates `progress_at`.
    ask_progress: watch::Sender<()>,
    is_stuck: AtomicBool,
    /// Whether this node has tried to reach every peer since it was last without a quorum. While this is
    /// false, the node must not campaign, propose entries, or request a service lease. See [`listening`].
    has_listened: AtomicBool,
    is_leaving: AtomicBool,
    /// Set when this node must discard its state and enter a new generation of the cluster. From then on, the
    /// node does not campaign, propose or serve clients.
    next_generation: watch::Sender<Option<NextGeneration>>,
    /// True if this node cannot commit although its peers can, and has therefore stopped requesting service
    /// leases.
    is_left_behind: AtomicBool,
    /// After stepping down, this node must not act as the leader until this time, which is a [`LeaseInstant`]
    /// in nanoseconds.
    aside_until: AtomicU64,
    /// How many [`Appending`]s exist.
    appending: AtomicU64,
    /// Wakes the liveness thread, so that it starts its next round at once.
    wake: Notify,
    /// Makes the peer streams send a heartbeat to every peer.
    beat: watch::Sender<()>,
    /// For each peer, the queue of lease requests that this node forwards to it.
    forwards: Mutex<BTreeMap<u64, mpsc::Sender<Forwarded>>>,
    /// The time of the leader's last response to a lease request from this node's SMB service.
    responded_at: Mutex<Option<LeaseInstant>>,
    /// How long each peer takes to respond to a heartbeat.
    round_trips: Series<Histogram>,
    stop: CancellationToken,
}

impl Liveness {
    /// Starts the liveness thread, which renews the service lease from now on. The thread takes part in
    /// elections only after [`Self::participate`] has been called.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be started.
    pub(crate) fn start(
        identity: Identity,
        transport: &Transport,
        lease: Arc<ServiceLease>,
    ) -> io::Result<Self> {
        let mut table = Table::new(identity.id, identity.peers(), identity.timeouts.now());
        let is_resumed = lease.runs();
        table.listening.has_tried_all_peers = is_resumed;
        table.reached_quorum_at = is_resumed.then(LeaseInstant::now);
        let interim = Interim::new(identity.id, LeaseInstant::now());
        let round_trips = Series::<Histogram>::new_with_constructor(latencies);
        let shared = Arc::new(Shared {
            identity,
            lease,
            table: Mutex::new(table),
            detector: Mutex::new(None),
            interim: Mutex::new(interim),
            raft: OnceLock::new(),
            progress_at: AtomicU64::new(0),
            ask_progress: watch::Sender::new(()),
            is_stuck: AtomicBool::new(false),
            has_listened: AtomicBool::new(is_resumed),
            is_leaving: AtomicBool::new(false),
            next_generation: watch::Sender::new(None),
            is_left_behind: AtomicBool::new(false),
            aside_until: AtomicU64::new(0),
            appending: AtomicU64::default(),
            wake: Notify::new(),
            beat: watch::Sender::new(()),
            forwards: Mutex::default(),
            responded_at: Mutex::new(None),
            round_trips,
            stop: CancellationToken::new(),
        });
        let thread = Arc::clone(&shared);
        let sender = Arc::clone(&shared);
        let transport = transport.clone();
        let runtime = os::spawn_thread("liveness", raise_priority, async move {
            tasks::spawn_lasting("send-heartbeats", async move {
                let send =
                    |peer, address| heartbeats::send(Arc::clone(&sender), transport.clone(), peer, address);
                sender.identity.members.for_each_peer(send).await;
            });
            thread.run().await;
        })?;
        Ok(Self { shared, runtime })
    }

    /// Lets this node vote, follow leaders and campaign. Call this only once.
    pub(crate) fn participate(&self, raft: Weak<dyn RaftView>) {
        self.shared.note_progress();
        // Cannot fail: `raft` is set only here.
        let _ = self.shared.raft.set(raft);
        self.shared.wake.notify_one();
    }

    /// Responds to the heartbeats of peers on the peer streams that they have opened.
    pub fn serve(&self, mut peer_streams: mpsc::Receiver<Arrival>) {
        let shared = Arc::clone(&self.shared);
        let _runtime = self.runtime.enter();
        tasks::spawn_lasting("accept-heartbeats", async move {
            while let Some((stream, caller)) = peer_streams.recv().await {
                // A connection that is already broken is dropped.
                if let Ok(stream) = stream.resume() {
                    tasks::spawn(
                        "receive-heartbeats",
                        heartbeats::receive(Arc::clone(&shared), stream, caller),
                    );
                }
            }
        });
    }

    /// Returns a task that runs on the main runtime and regularly tells the liveness thread that this runtime
    /// is not hung. The task ends when the liveness thread stops.
    ///
    /// The task must run promptly even on a busy runtime, or the runtime would wrongly count as hung. If only
    /// a timer woke the task, it would wait at the end of a long run queue. So the liveness thread wakes it
    /// too, because Tokio runs a task sooner if another thread has woken it.
    pub(crate) fn report_progress(&self) -> impl Future<Output = ()> + use<> {
        let weak = Arc::downgrade(&self.shared);
        let mut asked = self.shared.ask_progress.subscribe();
        async move {
            while let Some(shared) = weak.upgrade().filter(|shared| !shared.stop.is_cancelled()) {
                shared.note_progress();
                drop(shared);
                let _ = tokio::time::timeout(STUCK_AFTER / 10, asked.changed()).await;
            }
        }
    }

    /// Whether this node has stepped down as the leader to let another node be elected. While this is true,
    /// the node must not append to its log. New entries would leave the other candidates' logs behind, and
    /// such a candidate might lose the election.
    pub(crate) fn has_stepped_down(&self) -> bool {
        let until = LeaseInstant::from_ns(self.shared.aside_until.load(Ordering::SeqCst));
        !until.left().is_zero()
    }

    /// Returns `None` if this node [has stepped down](Self::has_stepped_down).
    pub(crate) fn begin_append(&self) -> Option<Appending<'_>> {
        // Count first, so that a step-down sees this entry, or this entry sees the step-down.
        self.shared.appending.fetch_add(1, Ordering::SeqCst);
        let appending = Appending(self);
        (!self.has_stepped_down()).then_some(appending)
    }

    /// Wakes the liveness thread, so that it sends heartbeats at once. Call this when the leader or the SMB
    /// service may have changed.
    pub(crate) fn wake(&self) {
        self.shared.wake.notify_one();
    }

    /// Whether this node may vote in `term` for `candidate`, which may be itself. Returns false while a
    /// leader lease binds it. Once this has returned true, the node follows no leader of an earlier term.
    pub(crate) fn may_vote(&self, term: u64, candidate: u64) -> bool {
        self.shared.table().may_vote(term, candidate, LeaseInstant::now())
    }

    /// Returns the time at which this leader sent the newest heartbeat that a quorum has accepted. Only
    /// heartbeats of `term` count. Returns `None` if there is no such heartbeat.
    pub(crate) fn quorum_followed_at(&self, term: u64) -> Option<LeaseInstant> {
        self.shared.table().quorum_followed_at(term, LeaseInstant::now())
    }

    /// Returns the last time that this node was in contact with the leader. On a follower, this is when the
    /// leader's last heartbeat arrived. On the leader, it is the send time of the newest heartbeat that a
    /// quorum has accepted. If other nodes have granted opens since that time, this node may not know of them
    /// yet.
    #[must_use]
    pub fn heard_leader_at(&self) -> Option<LeaseInstant> {
        match self.shared.leads_in() {
            Some(term) => self.quorum_followed_at(term),
            None => self.shared.table().followed_at(),
        }
    }

    /// Whether this node is part of a working quorum. On the leader, this means that a quorum has recently
    /// accepted a heartbeat. On a follower, it means that the leader's lease has not expired.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.shared.has_quorum()
    }

    /// Whether this node or a reachable peer has a quorum.
    pub(crate) fn sees_quorum(&self) -> bool {
        self.shared.sees_quorum()
    }

    /// Whether [`Self::sees_quorum`] has been false for at least `node_down_after` plus `LISTEN_MAX`. That is
    /// long enough for a service lease to expire and for an election to complete.
    pub(crate) fn is_quorum_lost(&self) -> bool {
        let table = self.shared.table();
        table.quorum_seen_at.is_some_and(|at| at.elapsed() >= table.timeouts.node_down_after() + LISTEN_MAX)
    }

    /// Whether the reachable peers are a quorum without this node.
    pub(crate) fn others_form_quorum(&self) -> bool {
        self.shared.table().others_form_quorum(LeaseInstant::now())
    }

    /// Whether this node has tried to contact every peer since it was last without a quorum. These attempts
    /// reveal whether a peer was forced to serve alone in the meantime. The node must not propose entries
    /// until this returns true.
    pub(crate) fn has_listened(&self) -> bool {
        self.shared.has_listened()
    }

    /// Tells the peers from now on that this sidecar is being stopped.
    pub(crate) fn leave(&self) {
        self.shared.is_leaving.store(true, Ordering::Relaxed);
        self.wake();
    }

    /// Whether [`Self::leave`] was called.
    pub(crate) fn is_leaving(&self) -> bool {
        self.shared.is_leaving.load(Ordering::Relaxed)
    }

    /// Self-fences the SMB service, because this node must enter generation `next`. Does nothing unless
    /// `next` is later than the current generation.
    pub(crate) fn end_generation(&self, next: Generation, entry: Entry) {
        self.shared.end_generation(next, entry);
    }

    /// Waits until this node must enter another generation.
    pub(crate) async fn next_generation(&self) -> NextGeneration {
        let mut next = self.shared.next_generation.subscribe();
        let next = next.wait_for(Option::is_some).await.ok().and_then(|next| *next);
        next.expect("the sender lives as long as `self`")
    }

    /// Makes this leader step down after the next heartbeat. The election then prefers node `to`, if it is
    /// given and can be elected.
    pub(crate) fn hand_over(&self, to: Option<NodeId>) {
        self.shared.table().hand_over(to.map(|to| to.0), LeaseInstant::now());
        self.shared.wake.notify_one();
    }

    /// The state of the peers, by id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        let now = LeaseInstant::now();
        let table = self.shared.table();
        let status = |(id, peer): (&u64, &table::Peer)| PeerStatus {
            node: NodeId(*id),
            is_reachable: table.hears(peer, now),
            lacks_space: peer.state.lacks_space,
            is_recovering: peer.state.is_recovering,
            is_leaving: peer.state.is_leaving,
            is_stalled: peer.state.commit_is_stalled || peer.state.sync_is_stalled,
            silent_for: peer.heard_at.map(|heard_at| now.since(heard_at)),
            sync: Duration::from_micros(peer.state.sync_us),
            state_digest: peer.state.state_digest,
            newest_version: ClusterVersion(peer.state.newest_version),
            refusal_reason: peer.refusal_reason.clone(),
        };
        table.peers.iter().map(status).collect()
    }

    /// The peers that have sent a message within the last few heartbeats.
    pub(crate) fn reachable_peers(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.peers().into_iter().filter(|peer| peer.is_reachable).map(|peer| peer.node)
    }

    /// Whether `peer` is heard, and its SMB service has a lease or waits for one.
    pub(crate) fn runs_service(&self, peer: NodeId) -> bool {
        let table = self.shared.table();
        table.peers.get(&peer.0).is_some_and(|peer| {
            table.hears(peer, LeaseInstant::now()) && (peer.state.has_service || peer.state.awaits_lease)
        })
    }

    /// Whether `peer` reaches a quorum without this node.
    pub(crate) fn has_quorum_without_this_node(&self, peer: NodeId) -> bool {
        let table = self.shared.table();
        let hears = |from: u64, to| table.peers.get(&from).is_some_and(|it| it.state.hears.contains(&to));
        table.voters.is_quorum(|node| node == peer.0 || (hears(peer.0, node) && hears(node, peer.0)))
    }

    /// Whether this node or one of its reachable peers can reach `peer`.
    pub(crate) fn is_reachable_from_some_node(&self, peer: NodeId) -> bool {
        let table = self.shared.table();
        let now = LeaseInstant::now();
        let heard = table.reachable_nodes(now);
        heard.contains(&peer.0) || heard.iter().any(|other| table.peers[other].state.hears.contains(&peer.0))
    }

    /// Returns the incarnations in `up` that this leader must declare down, and stops granting leases to
    /// them. `is_forced` is true if this node was forced to serve alone. The usual check for interim leases
    /// (leases prolonged without a leader) is then skipped, because the administrator has guaranteed that no
    /// node holds one.
    pub(crate) fn overdue(
        &self,
        leading: &Leading,
        up: Vec<Owner>,
        is_forced: bool,
        timeouts: &Timeouts,
    ) -> Vec<Owner> {
        let now = LeaseInstant::now();
        let as_of = |owner: &Owner| match is_forced {
            true => (owner.node, now),
            false => (owner.node, self.shared.interim().unendorsed_at(owner.node.0, now, timeouts)),
        };
        let as_of: BTreeMap<_, _> = up.iter().map(as_of).collect();
        let awaits_lease = self.shared.lease.has_expired();
        let may_return =
            |node: &NodeId| !is_forced && self.shared.table().may_return(node.0, awaits_lease, now);
        let returning = Vec::from_iter(as_of.keys().copied().filter(may_return));
        let mut detector = self.shared.detector(leading, timeouts);
        // The deadline is in the future, because a node asks for its lease only after it has been heard.
        returning.into_iter().for_each(|node| detector.give_time(node, now + timeouts.leader_lease()));
        detector.overdue(up, LeaseInstant::now(), timeouts.node_down_after(), |node| as_of[&node])
    }

    /// For how long every node that runs should have been back from the last outage. A peer's silence before
    /// that time proves nothing.
    #[must_use]
    pub fn time_since_outage(&self) -> Duration {
        let now = LeaseInstant::now();
        self.shared.table().waits_for_others_until(now).map_or(Duration::MAX, |until| now.since(until))
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let help =
            "1 if a majority of the nodes follows one leader, which is required to grant durable opens";
        registry.register("has_quorum", help, gauge(self.has_quorum()));
        let up = self.peers().into_iter().map(|peer| (peer.node, peer.is_reachable));
        registry.register("peer_up", "1 if this node can reach the given peer", gauges("node", up));
        let help = "How long a peer takes to respond to a heartbeat of this node";
        registry.register("peer_round_trip_seconds", help, self.shared.round_trips.clone());
    }
}

/// An entry on its way into this leader's log. A successor that campaigned without it could lose.
pub(crate) struct Appending<'a>(&'a Liveness);

impl Drop for Appending<'_> {
    fn drop(&mut self) {
        if self.0.shared.appending.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.has_stepped_down() {
            self.0.wake();
        }
    }
}

impl Shared {
    /// The main loop of the liveness thread. It runs one round per heartbeat interval, and an extra round
    /// whenever the thread is woken.
    async fn run(self: &Arc<Self>) {
        let mut owner = self.lease.owner();
        loop {
            self.round();
            let heartbeat = match self.table().is_handing_over(LeaseInstant::now()) {
                true => HAND_OVER_INTERVAL,
                false => self.identity.timeouts.now().heartbeat_interval(),
            };
            // If the leader lease expires before the next heartbeat is due, sleep only until it expires. This
            // node is then free to vote, and the early heartbeat tells the peers so at once.
            let followed_at = self.table().followed_at();
            let promised_for = followed_at
                .map(|followed_at| (followed_at + self.identity.timeouts.now().leader_lease()).left());
            let pause =
                promised_for.filter(|left| !left.is_zero()).map_or(heartbeat, |left| left.min(heartbeat));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.wake.notified() => {}
                // Wake up for a new incarnation, so that it requests its lease at once. The channel cannot
                // close, because its sender lives as long as `self`.
                _ = owner.changed() => {}
                () = self.stop.cancelled() => return,
            }
        }
    }

    fn round(self: &Arc<Self>) {
        self.ask_progress.send_replace(());
        let raft = self.raft();
        let is_stuck = raft.is_some() && self.is_stuck();
        if is_stuck || self.is_left_behind.load(Ordering::Relaxed) {
            self.end_futile_wait();
        }
        if is_stuck {
            return;
        }
        self.beat.send_replace(());
        let Some(raft) = raft else { return };
        let now = LeaseInstant::now();
        if raft.state_is_intact() {
            self.table().note_term(raft.term());
        }
        self.listen(now);
        if self.table().return_if_needed(now) {
            self.aside_until.store(0, Ordering::SeqCst);
        }
        self.note_stalls(raft.stalls(), now);
        if let Some(leading) = raft.leading() {
            self.review_leadership(&leading, now);
            if let Some(owner) = self.service() {
                self.responded(owner, now, self.respond_to_service(owner));
            }
        } else if raft.votes() && self.campaigns(&*raft) && self.table().leader(now).is_none() {
            let last = raft.last_position();
            if self.table().should_campaign(last, now) {
                info!("leader lease expired and a quorum would vote; starting a campaign");
                raft.campaign();
            }
        }
    }

    /// Ends an SMB service that waits for a lease which this node does not request, while the other nodes
    /// have a quorum. They declare it down, and this node would not learn of that.
    fn end_futile_wait(&self) {
        let owner = *self.lease.owner().borrow();
        if let Some(owner) = owner.filter(|_| self.lease.has_expired() && self.sees_quorum()) {
            self.lease.self_fence(owner);
        }
    }

    /// Records that this node leads, and makes it step down if it was asked to or is unfit to lead.
    fn review_leadership(&self, leading: &Leading, now: LeaseInstant) {
        let mut table = self.table();
        if !table.may_lead(leading.term, now) {
            return;
        }
        table.leads(leading.term);
        let steps_down = table.should_step_down(leading.since.elapsed(), now);
        if let Some(until) = table.aside_until
            && steps_down.is_some()
        {
            self.aside_until.store(until.as_ns(), Ordering::SeqCst);
        }
        match steps_down {
            Some(StepDown::HandOver) => {
                info!("transferring the leadership on request")
            }
            Some(StepDown::Surpassed) => warn!(
                "another node reaches more nodes than this leader; stepping down so that it can be elected"
            ),
            Some(StepDown::Stalled) => warn!(
                "this leader commits nothing although its heartbeats arrive; stepping down; check its disk, and the MTU of its network"
            ),
            None => {}
        }
    }

    /// Records whether a quorum is visible, and updates `has_listened` (see [`listening`]).
    fn listen(&self, now: LeaseInstant) {
        let sees_quorum = self.sees_quorum();
        let mut table = self.table();
        if sees_quorum || table.quorum_seen_at.is_none() {
            table.quorum_seen_at = Some(now);
        }
        self.has_listened.store(table.listen(now), Ordering::Relaxed);
    }

    fn has_listened(&self) -> bool {
        self.has_listened.load(Ordering::Relaxed) && self.next_generation.borrow().is_none()
    }

    fn campaigns(&self, raft: &dyn RaftView) -> bool {
        raft.may_campaign() && self.has_listened()
    }

    fn has_quorum(&self) -> bool {
        let now = LeaseInstant::now();
        let leads_in = self.leads_in();
        let table = self.table();
        match leads_in {
            Some(term) => table
                .quorum_followed_at(term, now)
                .is_some_and(|at| now.since(at) < table.timeouts.leader_lease()),
            None => table.leader(now).is_some(),
        }
    }

    fn sees_quorum(&self) -> bool {
        let has_quorum = self.has_quorum();
        let now = LeaseInstant::now();
        let table = self.table();
        has_quorum || table.peers.values().any(|peer| peer.state.has_quorum && table.hears(peer, now))
    }

    fn end_generation(&self, next: Generation, entry: Entry) {
        // Enter only a newer generation, and never one that was begun by a removed node. This node can hear
        // of a removed node's generation indirectly, from a current member that has entered it.
        if next <= self.identity.generation || self.identity.members.now().is_removed(next.forced_node) {
            return;
        }
        self.next_generation.send_if_modified(|known| {
            let is_later = known.is_none_or(|known| known.generation < next);
            if is_later {
                *known = Some(NextGeneration { generation: next, entry });
            }
            is_later
        });
        // Copy the owner into a variable to release the borrow of the watch channel. `self_fence` writes to
        // the same channel, and would deadlock if the borrow were still held.
        let owner = *self.lease.owner().borrow();
        if let Some(owner) = owner {
            self.lease.self_fence(owner);
        }
    }

    fn note_stalls(&self, stalls: Stalls, now: LeaseInstant) {
        let is_left_behind = {
            let mut table = self.table();
            table.note_stalls(stalls, now);
            table.is_left_behind(now)
        };
        let was_left_behind = self.is_left_behind.swap(is_left_behind, Ordering::Relaxed);
        if is_left_behind && !was_left_behind {
            error!(
                "this node cannot commit although the others can; it requests no service lease, so that its clients fail over; check its disk, and the MTU of its network"
            );
        } else if was_left_behind && !is_left_behind {
            info!("requesting service leases again");
        }
    }

    /// The SMB service for which this node requests a lease.
    fn service(&self) -> Option<Owner> {
        let owner = *self.lease.owner().borrow();
        owner.filter(|_| self.has_listened() && !self.is_left_behind.load(Ordering::Relaxed))
    }

    fn note_progress(&self) {
        self.progress_at.store(LeaseInstant::now().as_ns(), Ordering::Relaxed);
    }

    /// Whether the rest of this process hangs.
    fn is_stuck(&self) -> bool {
        let progress_at = LeaseInstant::from_ns(self.progress_at.load(Ordering::Relaxed));
        let is_stuck = progress_at.elapsed() >= STUCK_AFTER;
        let was_stuck = self.is_stuck.swap(is_stuck, Ordering::Relaxed);
        if is_stuck && !was_stuck {
            error!(
                for_s = STUCK_AFTER.as_secs(),
                "the main runtime is stalled; suspending heartbeats, so the SMB service will be fenced"
            );
        } else if was_stuck && !is_stuck {
            warn!("the main runtime runs again; resuming heartbeats");
        }
        is_stuck
    }

    /// The term in which this node leads. Returns `None` if it does not lead, has stepped down, or has seen a
    /// later term.
    fn leads_in(&self) -> Option<u64> {
        let term = self.raft()?.leading()?.term;
        self.table().may_lead(term, LeaseInstant::now()).then_some(term)
    }

    /// Responds to the lease request of an SMB service, which may be on any node.
    fn respond_to_service(&self, owner: Owner) -> LeaseResponse {
        let Some(raft) = self.raft() else { return LeaseResponse::NotLeader };
        let Some(leading) = raft.leading() else { return LeaseResponse::NotLeader };
        let now = LeaseInstant::now();
        let followed_at = {
            let table = self.table();
            if !table.may_lead(leading.term, now) {
                return LeaseResponse::NotLeader;
            }
            table.quorum_followed_at(leading.term, now)
        };
        // A leader grants no lease until it has applied all entries of earlier leaders. Those entries may
        // declare the service down, or change the timeouts.
        let may_grant = leading.caught_up && self.identity.timeouts.are_agreed();
        let Some(followed_at) = followed_at else { return LeaseResponse::RetryLater };
        if !may_grant {
            return LeaseResponse::RetryLater;
        }
        let quorum_age = now.since(followed_at);
        let timeouts = self.identity.timeouts.now();
        let mut detector = self.detector(&leading, &timeouts);
        let may_go_on = detector.heard(owner, LeaseInstant::now(), timeouts.node_down_after());
        // Keep the detector locked while checking `is_up`, so that the incarnation cannot be declared down
        // while we grant its lease. The leader proposes `NodeDown` only after `overdue` has marked the
        // incarnation in the detector, and `overdue` needs this same lock.
        match raft.is_up(owner) {
            true if may_go_on => {
                LeaseResponse::LeaseGranted { quorum_age, lease: timeouts.self_fence_after() }
            }
            true => LeaseResponse::RetryLater,
            // The incarnation is down, so respond with `Fenced` regardless of `may_go_on`. Merely withholding
            // the lease is not enough. A service that has never had a lease cannot see one expire, so it
            // would never learn that it is down.
            false => LeaseResponse::Fenced,
        }
    }

    /// Applies the leader's response to a lease request of this node's SMB service.
    fn responded(&self, owner: Owner, asked_at: LeaseInstant, response: LeaseResponse) {
        match response {
            LeaseResponse::LeaseGranted { quorum_age, lease } => {
                *self.responded_at.lock() = Some(LeaseInstant::now());
                self.interim().granted(asked_at - quorum_age + lease);
                self.lease.extend(owner, asked_at, quorum_age, lease);
            }
            LeaseResponse::Fenced => {
                *self.responded_at.lock() = Some(LeaseInstant::now());
                self.lease.self_fence(owner);
            }
            LeaseResponse::RetryLater | LeaseResponse::NotLeader => {}
        }
    }

    /// Whether the next heartbeat to `peer` should request a service lease. Normally only heartbeats to the
    /// leader carry the request. If the leader is unknown or stops responding, the heartbeats to all peers
    /// carry it, and each peer forwards it to the leader.
    fn asks_for_lease(&self, peer: u64, now: LeaseInstant) -> bool {
        let is_answered = self.responded_at.lock().is_some_and(|responded_at| {
            now.since(responded_at)
                < heartbeats::FORWARD_AFTER_HEARTBEATS * self.identity.timeouts.now().heartbeat_interval()
        });
        let leader = self.table().leader(now);
        !is_answered || leader.is_none() || leader == Some(peer)
    }

    fn own_state(&self) -> pb::PeerState {
        let now = LeaseInstant::now();
        let raft = self.raft();
        let is_leader = raft.as_ref().is_some_and(|raft| raft.leading().is_some());
        let has_quorum = self.has_quorum();
        let is_passive = raft.as_ref().is_none_or(|raft| !self.campaigns(&**raft));
        let (has_service, awaits_lease) = (self.lease.runs(), self.lease.has_expired());
        let table = self.table();
        let is_recovering = raft.as_ref().is_none_or(|raft| !raft.state_is_intact());
        // Before the end of the log is read, which is then final.
        let released_in = table.released_in(now).filter(|_| self.appending.load(Ordering::SeqCst) == 0);
        let votes =
            !is_leader && table.leader(now).is_none() && raft.as_ref().is_some_and(|raft| raft.votes());
        pb::PeerState {
            lacks_space: raft.as_ref().is_some_and(|raft| raft.lacks_space()),
            votes,
            last_log_id: raft.as_ref().and_then(|raft| raft.last_position()).map(Into::into),
            hears: table.reachable_nodes(now).into_iter().collect(),
            sync_us: raft.as_ref().map_or(0, |raft| heartbeats::micros(raft.sync_time())),
            successor: table.successor(now),
            released_in,
            named_in: table.named_in(),
            state_digest: raft.and_then(|raft| raft.state_digest()),
            newest_version: self.identity.newest_version.0,
            is_recovering,
            is_leaving: self.is_leaving.load(Ordering::Relaxed),
            is_passive,
            has_fewer_voters: table.voters != Voters::of(self.identity.nodes()),
            has_quorum,
            commit_is_stalled: table.stalls.commit,
            sync_is_stalled: table.stalls.sync,
            stalled_probes: table.stalls.probes.iter().copied().collect(),
            has_failed_as_leader: table.has_failed_as_leader(),
            has_service,
            awaits_lease,
        }
    }

    fn update_peer_state(&self, peer: u64, state: pb::PeerState) {
        let has_changed = {
            let mut table = self.table();
            let now = LeaseInstant::now();
            table.heard(peer, now);
            if let Some(successor) = state.successor {
                table.succeeds(peer, successor, state.released_in, now);
            }
            let Some(peer) = table.peers.get_mut(&peer) else { return };
            let awaited = |it: &pb::PeerState| (it.votes, it.successor, it.named_in, it.released_in);
            let has_changed = awaited(&peer.state) != awaited(&state);
            peer.state = state;
            peer.state_at = Some(now);
            has_changed
        };
        if has_changed {
            self.wake.notify_one();
        }
    }

    fn raft(&self) -> Option<Arc<dyn RaftView>> {
        self.raft.get()?.upgrade()
    }

    /// Locks the table, and refreshes its timeouts, peers and voters.
    fn table(&self) -> MutexGuard<'_, Table> {
        let voters = self.raft().map(|raft| raft.voters());
        let mut table = self.table.lock();
        table.timeouts = self.identity.timeouts.now();
        table.set_nodes(self.identity.members.now().active().map(|(id, _)| id));
        if let Some(voters) = voters {
            table.voters = voters;
        }
        table
    }

    /// Locks and returns this leader's failure detector. A fresh detector is created for each term.
    fn detector(&self, leading: &Leading, timeouts: &Timeouts) -> MappedMutexGuard<'_, Detector> {
        // No part of the last service leases need have passed before the election of a named successor.
        let is_successor = self.table().named_in().is_some();
        let new = || {
            let elected_at = LeaseInstant::now() - leading.since.elapsed();
            let wait = match is_successor {
                true => timeouts.node_down_after(),
                false => timeouts.node_down_after_election(),
            };
            let detector = Detector::new(elected_at + wait);
            TermDetector { term: leading.term, detector }
        };
        let mut known = self.detector.lock();
        known.take_if(|known| known.term != leading.term);
        MutexGuard::map(known, |known| &mut known.get_or_insert_with(new).detector)
    }

    /// Locks the state of the interim leases, and refreshes its set of endorsers.
    fn interim(&self) -> MutexGuard<'_, Interim> {
        let raft = self.raft();
        let mut interim = self.interim.lock();
        interim.set_endorsers(raft.map(|raft| raft.regular_nodes()).unwrap_or_default(), LeaseInstant::now());
        interim
    }
}

/// Gives the calling thread real-time priority, so that it runs at once even if the processors are busy. CTDB
/// does the same for its daemon. If the process lacks the permission, the thread keeps its normal priority.
fn raise_priority() {
    /// This priority is above all ordinary processes, and one step above the lowest real-time priority.
    const PRIORITY: libc::sched_param = libc::sched_param { sched_priority: 2 };

    // SAFETY: `PRIORITY` outlives the call. The pid 0 means that the call affects only the calling thread.
    #[expect(unsafe_code, reason = "no crate that is used here sets the scheduling of one thread")]
    let set = unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &PRIORITY) };
    if set != 0 {
        let error = io::Error::last_os_error();
        debug!(%error, "the liveness thread has no real-time priority; CAP_SYS_NICE or LimitRTPRIO= allows it");
    }
}
