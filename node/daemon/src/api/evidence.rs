//! Collects the input of the verdict from the parts of the sidecar.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::liveness::PeerStatus;
use cluster::members::Member;
use health::facts::Difference;
use health::prediction::{Census, Servers};
use health::reports::{Current, Received};
use health::{Address, Evidence, Verdict, drill, waits};
use statedb::{Millis, Node, NodeId, NodeState, ShareName, State};
use steering::public_addresses::config::key;
use steering::public_addresses::{PublicAddressConfig, are_all_active, has_ctdbd};
use support::os;

use crate::parts::{Counted, Parts};

/// For each open, how long a count of the opens stays in use. Counting takes about a microsecond per open.
const COUNT_AGE_PER_OPEN: Duration = Duration::from_micros(400);

/// Like [`COUNT_AGE_PER_OPEN`], if an operator has asked.
const FRESH_COUNT_AGE_PER_OPEN: Duration = Duration::from_micros(20);

impl Parts {
    /// The nodes that could take over clients now.
    pub(crate) fn able_to_take_over(&self) -> Vec<NodeId> {
        let able = self.verdict().nodes.into_iter().filter(|node| node.fitness.may_get_clients);
        able.map(|node| NodeId(node.node_id)).collect()
    }

    /// Computes the verdict from the newest reports, without waiting for any node.
    pub(crate) fn verdict(&self) -> Verdict {
        let current = self.reports.current();
        self.verdict_of(&Arc::clone(&current.differences), current)
    }

    /// Computes the verdict, but omits details about user accounts. This version is for callers that
    /// authenticate with a node certificate. Such a caller may be a node that only votes, and file servers do
    /// not trust those nodes.
    pub(crate) fn verdict_without_accounts(&self) -> Verdict {
        let current = self.reports.current();
        let differences = Vec::from_iter(current.differences.iter().map(super::privacy::without_accounts));
        self.verdict_of(&differences, current)
    }

    /// What a prediction needs to know of the file servers.
    pub(crate) fn servers(&self) -> Servers {
        let own = self.report(None);
        let mut of_nodes = self.reports.current().of_nodes;
        of_nodes.remove(&self.raft.id());
        let others = of_nodes.iter().map(|(node, received)| (*node, &received.report));
        Servers::of(others.chain([(self.raft.id(), &own)]))
    }

    /// Counts the opens again, unless that was done recently in proportion to their number.
    pub(crate) async fn count_opens(&self) {
        self.count_opens_if_older(COUNT_AGE_PER_OPEN).await;
    }

    /// Like [`Self::count_opens`], for an operator's request.
    pub(crate) async fn count_opens_afresh(&self) {
        self.count_opens_if_older(FRESH_COUNT_AGE_PER_OPEN).await;
    }

    async fn count_opens_if_older(&self, per_open: Duration) {
        let count = u32::try_from(self.raft.read(State::opens_len)).unwrap_or(u32::MAX);
        if self.exchange.counted.lock().at.is_some_and(|at| at.elapsed() < per_open * count) {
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
        let mut counted = self.exchange.counted.lock();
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
        let census = Arc::clone(&self.exchange.counted.lock().census);
        let unix_ms = os::unix_ms();
        let mut evidence = self.raft.read(|state| {
            let status = |(id, member): (u64, &Member)| {
                let id = NodeId(id);
                let peer = peers.iter().find(|peer| peer.node == id);
                let status = self.node(state, id, member, peer, of_nodes.remove(&id));
                health::Node { is_joining: members.is_joining(id.0), ..status }
            };
            let nodes = Vec::from_iter(members.active().map(status));
            let addresses = self.moved_addresses(state);
            let waits = waits::in_progress(state, &nodes, &failovers, &moves, unix_ms);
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
        drill::fill_in(&mut evidence.nodes, &failovers);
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

    /// What is known of the node `member`. `peer` is `None` if `member` is the local node.
    fn node(
        &self,
        state: &State,
        id: NodeId,
        member: &Member,
        peer: Option<&PeerStatus>,
        received: Option<Received>,
    ) -> health::Node {
        let sync = peer.map_or(self.raft.store().sync_time(), |peer| peer.sync);
        let is_reachable = peer.is_none_or(|peer| peer.is_reachable);
        health::Node {
            name: member.name.clone(),
            address: member.address.clone(),
            is_reachable,
            silent_for_ms: peer.map_or(Some(0), |peer| peer.silent_for.map(|silent| Millis::from(silent).0)),
            sync_us: u64::try_from(sync.as_micros()).unwrap_or(u64::MAX),
            refusal_reason: peer.and_then(|peer| peer.refusal_reason.clone()),
            clock_ahead_ms: received.as_ref().map_or(0, |received| received.clock_ahead_ms),
            report: received.filter(|_| is_reachable).map(|received| received.report),
            reclaimed: self.smbd.history.reclaims.reclaimed_through(id),
            response_ms: Millis::from(self.reports.response_time(id)).0,
            public_addresses: self.addresses_at(state, id),
            ..health::Node::in_state(state, id)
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
