//! Collects the input of [`verdict`] from the replicated state and the nodes' reports.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::liveness::PeerStatus;
use cluster::members::Member;
use health::facts::Difference;
use health::prediction::{Census, Servers};
use health::{Address, Evidence, Verdict};
use proto::pb::ops::v1::{self as pb, Awaited};
use proto::pb::smb::v1::RemediationStep;
use statedb::{DrainCause, Millis, Node, NodeId, NodeState, Owner, ShareName, State, StorageState};
use steering::public_addresses::config::key;
use steering::public_addresses::{PublicAddressConfig, are_all_active, has_ctdbd};
use support::os;

use super::parts::Parts;
use super::reports::{Counted, Current, Received};
use super::takeovers;

/// For each open, how long a count of the opens stays in use. Counting takes about a microsecond per open.
const COUNT_AGE_PER_OPEN: Duration = Duration::from_micros(400);

/// Like [`COUNT_AGE_PER_OPEN`], if an operator has asked.
const FRESH_COUNT_AGE_PER_OPEN: Duration = Duration::from_micros(20);

/// For how long after a failover's last step a free public address counts as part of that failover.
const ADDRESS_AWAITED_FOR_MS: u64 = 30_000;

impl Parts {
    /// The nodes that could take over clients now.
    pub(crate) fn able_to_take_over(&self) -> Vec<NodeId> {
        self.verdict().able().map(NodeId).collect()
    }

    /// Computes the verdict from the newest reports, without waiting for any node.
    pub(super) fn verdict(&self) -> Verdict {
        let current = self.reports.current();
        self.verdict_of(&Arc::clone(&current.differences), current)
    }

    /// Computes the verdict, but omits details about user accounts. This version is for callers that
    /// authenticate with a node certificate. Such a caller may be a node that only votes, and file servers do
    /// not trust those nodes.
    pub(super) fn verdict_without_accounts(&self) -> Verdict {
        let current = self.reports.current();
        let differences = Vec::from_iter(current.differences.iter().map(super::privacy::without_accounts));
        self.verdict_of(&differences, current)
    }

    /// What a prediction needs to know of the file servers.
    pub(super) fn servers(&self) -> Servers {
        let own = self.report(None);
        let mut of_nodes = self.reports.current().of_nodes;
        of_nodes.remove(&self.raft.id());
        let others = of_nodes.iter().map(|(node, received)| (*node, &received.report));
        Servers::of(others.chain([(self.raft.id(), &own)]))
    }

    /// Counts the opens again, unless that was done recently in proportion to their number.
    pub(super) async fn count_opens(&self) {
        self.count_opens_if_older(COUNT_AGE_PER_OPEN).await;
    }

    /// Like [`Self::count_opens`], for an operator's request.
    pub(super) async fn count_opens_afresh(&self) {
        self.count_opens_if_older(FRESH_COUNT_AGE_PER_OPEN).await;
    }

    async fn count_opens_if_older(&self, per_open: Duration) {
        let count = u32::try_from(self.raft.read(State::opens_len)).unwrap_or(u32::MAX);
        if self.reports.counted.lock().at.is_some_and(|at| at.elapsed() < per_open * count) {
            return;
        }
        let at = Some(Instant::now());
        let census = if count == 0 {
            Census::default()
        } else {
            let servers = self.servers();
            let (opens, now) = self.raft.read(|state| (state.copy_opens(), state.now()));
            os::run_blocking(move || Census::of(&opens, now, &servers)).await
        };
        let mut counted = self.reports.counted.lock();
        if counted.at < at {
            *counted = Counted { census: Arc::new(census), at };
        }
    }

    fn verdict_of(
        &self,
        differences: &[Difference],
        Current { mut of_nodes, offered, .. }: Current,
    ) -> Verdict {
        let liveness = self.raft.liveness();
        let members = self.raft.members();
        let peers = liveness.peers();
        let (moves, failovers): (Vec<_>, Vec<_>) =
            self.raft.applied.history().failovers().partition(|failover| failover.job.is_some());
        let census = Arc::clone(&self.reports.counted.lock().census);
        let unix_ms = os::unix_ms();
        let mut evidence = self.raft.read(|state| {
            let status = |(id, member): (u64, &Member)| {
                let id = NodeId(id);
                let peer = peers.iter().find(|peer| peer.node == id);
                let status = self.node_status(state, id, member, peer, of_nodes.remove(&id));
                pb::NodeStatus { is_joining: members.is_joining(id.0), ..status }
            };
            let nodes = Vec::from_iter(members.active().map(status));
            let addresses = self.moved_addresses(state);
            let lasted_ms = |failover: &pb::Failover| unix_ms.saturating_sub(outage_began(failover));
            let mut waits = Vec::from_iter(nodes.iter().filter_map(|node| {
                let (awaited, holds_all, failover) = awaited_by(state, node, &failovers)?;
                let lasted_ms = failover.map_or(0, lasted_ms);
                Some(pb::Wait {
                    node_id: Some(node.node_id),
                    awaited: awaited.into(),
                    lasted_ms,
                    holds_all,
                    job: 0,
                })
            }));
            let is_recent = |step: &pb::FailoverStep| step.unix_ms + ADDRESS_AWAITED_FOR_MS > unix_ms;
            let cause =
                failovers.first().filter(|last| !waits.is_empty() || last.steps.iter().any(is_recent));
            if let Some(cause) = cause.filter(|_| state.has_service()) {
                let awaited = Awaited::Address.into();
                waits.push(pb::Wait { awaited, lasted_ms: lasted_ms(cause), ..pb::Wait::default() });
            }
            waits.extend(waits_for_moves(state, &moves, unix_ms));
            let placements = state.placements().iter();
            let shares = state.shares().map(|(share, _)| share).chain(state.placements().keys());
            let serving =
                shares.filter_map(|share| Some((share.to_string(), state.assigned_node(share)?.into())));
            Evidence {
                placements: placements.map(|(share, it)| (share.to_string(), it.clone())).collect(),
                nodes,
                are_all_active: are_all_active(state),
                serving: serving.collect(),
                addresses,
                waits,
                ..Evidence::default()
            }
        });
        if let Some(own) = evidence.nodes.iter_mut().find(|node| node.node_id == self.config.node.id) {
            own.report = Some(self.report(None));
        }
        let waiting = takeovers::waiting_beside_scripts(&self.raft.applied.history());
        let in_vain = self.raft.read(|state| takeovers::in_vain(&waiting, state));
        takeovers::fill_in(&mut evidence.nodes, &failovers, &self.raft.applied.history(), &in_vain);
        Verdict::of(Evidence {
            has_quorum: liveness.has_quorum(),
            disk_sync_max: self.raft.timeouts().now().disk_sync_max(),
            offered: &offered,
            census: Some(&census),
            differences,
            awaits_readings: self.reports.awaits_readings(),
            unix_ms,
            ..evidence
        })
    }

    /// The public addresses, unless CTDB moves them.
    fn moved_addresses(&self, state: &State) -> Vec<Address> {
        let is_serving = |(id, node): &(NodeId, &Node)| node.state == NodeState::Up && !state.is_drained(*id);
        let is_beside_ctdb = self.smbd.clusterd.is_none()
            && state.databases().cluster().members.is_empty()
            && state.nodes().filter(is_serving).any(|(id, _)| has_ctdbd(state, id));
        let address = |entry: &PublicAddressConfig| Address {
            address: entry.address.to_string(),
            holder: state.address_owner(&key(&entry.address)).map(|owner| owner.node.0),
            shares: entry.shares.iter().map(|share| ShareName::new(share).to_string()).collect(),
        };
        self.addresses.get().iter().filter(|_| !is_beside_ctdb).map(address).collect()
    }

    /// The status of the node `member`. `peer` is `None` if `member` is the local node.
    fn node_status(
        &self,
        state: &State,
        id: NodeId,
        member: &Member,
        peer: Option<&PeerStatus>,
        received: Option<Received>,
    ) -> pb::NodeStatus {
        let node = state.node(id);
        let down_since_ms = match node.map(|node| node.state) {
            Some(NodeState::Down { since }) => Some(since.0),
            Some(NodeState::Up) | None => None,
        };
        let sync = peer.map_or(self.raft.store().sync_time(), |peer| peer.sync);
        let is_reachable = peer.is_none_or(|peer| peer.is_reachable);
        let in_force = state.step_in_force(id);
        pb::NodeStatus {
            node_id: id.0,
            name: member.name.clone(),
            shares_databases: state.databases().cluster().member(id).is_some(),
            is_remote: state.is_remote(id),
            address: member.address.clone(),
            incarnation: node.map_or(0, |node| node.incarnation.0),
            up: node.is_some_and(|node| node.state == NodeState::Up),
            down_since_ms,
            opens: node.map_or(0, |node| connected_through(state, id, node) as u64),
            is_reachable,
            silent_for_ms: peer.map_or(Some(0), |peer| peer.silent_for.map(|silent| Millis::from(silent).0)),
            sync_us: u64::try_from(sync.as_micros()).unwrap_or(u64::MAX),
            refusal_reason: peer.and_then(|peer| peer.refusal_reason.clone()),
            clock_ahead_ms: received.as_ref().map_or(0, |received| received.clock_ahead_ms),
            report: received.filter(|_| is_reachable).map(|received| received.report),
            reclaimed: self.smbd.history.reclaims.reclaimed_through(id),
            drain: node.and_then(|node| node.drained_at),
            // A node that an operator has drained is not unhealthy, even if remediation had to end `smbd` to
            // finish the drain.
            is_unhealthy: node.is_some_and(|node| {
                node.is_drained_for(DrainCause::Unhealthy)
                    || (in_force.is_some() && node.drained_at.is_none())
            }),
            is_stopped: node.is_some_and(|node| node.is_drained_for(DrainCause::Stop)),
            remedy: in_force.map_or(0, |in_force| RemediationStep::from(in_force.step).into()),
            remedy_reason: in_force.map(|in_force| in_force.reason.to_string()).unwrap_or_default(),
            held_back: state.remediation(id).map(|record| record.held_back.to_string()).unwrap_or_default(),
            serves_shares: state.shares().any(|(_, serving)| serving.node == id),
            response_ms: Millis::from(self.reports.response_time(id)).0,
            public_addresses: self.addresses_at(state, id),
            ..pb::NodeStatus::default()
        }
    }

    /// The public addresses that `node` holds.
    fn addresses_at(&self, state: &State, node: NodeId) -> Vec<String> {
        let list = self.addresses.get();
        let configured = list.iter().map(|address| key(&address.address));
        let there =
            configured.filter(|address| state.address_owner(address).map(|owner| owner.node) == Some(node));
        there.map(|address| address.to_string()).collect()
    }
}

/// Counts the opens whose clients are connected through node `id`. The count includes the opens of the node's
/// earlier, dead SMB services (`dead_incarnations`), until the failover has turned those opens into orphans.
fn connected_through(state: &State, id: NodeId, node: &Node) -> usize {
    let incarnations = node.dead_incarnations.keys().chain([&node.incarnation]).collect::<BTreeSet<_>>();
    let held = incarnations.into_iter().map(|incarnation| Owner { node: id, incarnation: *incarnation });
    held.map(|owner| state.open_counts(owner).connected).sum()
}

/// Returns what the clients of `node` are waiting for, whether the clients of all other nodes wait too, and
/// the failover to which the wait belongs. `failovers` has the newest first.
fn awaited_by<'a>(
    state: &State,
    node: &pb::NodeStatus,
    failovers: &'a [pb::Failover],
) -> Option<(Awaited, bool, Option<&'a pb::Failover>)> {
    let id = NodeId(node.node_id);
    let known = state.node(id)?;
    let own = failovers.iter().find(|failover| failover.died.is_some_and(|died| died.node_id == id.0));
    // In a Samba cluster, any open may need a record that the dead node may still change.
    let holds_all =
        known.arbiter == statedb::Arbiter::SmbCluster && state.late_writers(id).any(|it| it.node == id);
    let has_clients = node.opens > 0 || node.serves_shares || !node.public_addresses.is_empty();
    Some(match known.storage.as_ref().map(|client| client.state) {
        Some(StorageState::Due) => (Awaited::Release, holds_all, own),
        Some(StorageState::Fencing) => (Awaited::Fence, holds_all, own),
        _ if !known.dead_incarnations.is_empty() => (Awaited::Takeover, false, own),
        _ if node.up && node.drain.is_some() && has_clients => (Awaited::Drain, false, own),
        _ if node.up && known.clients_wait => {
            (Awaited::Takeover, false, Some(failovers.iter().find(|failover| failover.waiting > 0)?))
        }
        _ => return None,
    })
}

/// One wait for each share whose move keeps its clients out. `moves` are the moves in the history.
fn waits_for_moves(state: &State, moves: &[pb::Failover], unix_ms: u64) -> Vec<pb::Wait> {
    let jobs =
        state.placements().values().filter_map(|it| it.running()).filter(|job| job.keeps_clients_out());
    let wait = |job: &statedb::Job| {
        let mut steps = moves.iter().filter(|it| it.id == job.id).flat_map(|it| &it.steps);
        let began = steps.find(|step| step.kind() == pb::FailoverStepKind::Disconnect);
        let lasted_ms = began.map_or(0, |step| unix_ms.saturating_sub(step.unix_ms));
        pb::Wait { awaited: Awaited::Move.into(), lasted_ms, job: job.id, ..pb::Wait::default() }
    };
    jobs.map(wait).collect()
}

/// When the clients of a failover lost their service, in ms since 1970.
fn outage_began(failover: &pb::Failover) -> u64 {
    failover.steps.first().map_or(u64::MAX, |step| step.unix_ms)
}
