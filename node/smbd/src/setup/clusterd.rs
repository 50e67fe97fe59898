//! The sidecar's side of `clusterd`: sends it the replicated state, commits its proposals, and expels members
//! that the others would wait for. See `docs/internals/clusterd.md`.

pub mod network;
mod proposals;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster::config::Peer;
use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use clusterd::Paths;
use futures::stream::FuturesUnordered;
use futures::{SinkExt, StreamExt};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use prost::Message;
use prost::bytes::Bytes;
use proto::pb::clusterd::v1 as pb;
use proto::pb::clusterd::v1::from_sidecar::Message as FromSidecar;
use proto::pb::clusterd::v1::to_sidecar::Message as ToSidecar;
use proto::pb::ops::v1::{Cost, Finding};
use rustix::process::{Pid, Signal, kill_process};
use statedb::{Command, DATABASE_BYTES_MAX, DatabaseChange, NodeId, State, Transaction};
use steering::public_addresses::config::key;
use steering::public_addresses::{ClusterAddresses, PublicAddressConfig};
use support::health_warning::{Topic, finding};
use support::metrics::gauge;
use support::survey::Survey;
use tokio::net::{UnixStream, lookup_host};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::codec::Framed;
use tracing::{error, info, warn};

use super::key_filter::KeyFilter;

/// How often the members are judged, and a missing `clusterd` is looked for.
const INTERVAL: Duration = Duration::from_millis(100);

/// How much longer than `node_down_after` a member with clients may be silent. A dead node is declared down
/// before that, and a member without clients is expelled first.
const SILENT_GRACE: Duration = Duration::from_secs(2);

/// How much longer than `node_down_after` a member with clients may lag: while its sidecar restarts, or its
/// disk is slow.
const BEHIND_GRACE: Duration = Duration::from_secs(10);

/// `clusterd` reports ten times a second. If it is later than this for a third of the time, it is slow.
const LATE_AFTER: Duration = Duration::from_millis(300);

/// A member that is silent or behind for this many ms is named in the status.
const REPORTED_AFTER_MS: u64 = 1000;

/// How often the names of new nodes are resolved.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

type Request = (pb::Mirror, oneshot::Sender<()>);

/// This node's `clusterd`.
#[derive(Debug)]
pub struct Clusterd {
    paths: Paths,
    /// The version of this sidecar.
    version: &'static str,
    public_addresses: Arc<ClusterAddresses>,
    replica: Replica,
    condition: watch::Sender<Condition>,
    /// One bit for each of the last ticks, the newest lowest: whether `clusterd` was late then.
    late_ticks: watch::Sender<u64>,
    requests: (mpsc::UnboundedSender<Request>, Mutex<mpsc::UnboundedReceiver<Request>>),
    key_filter: watch::Sender<Option<Arc<KeyFilter>>>,
    /// The nodes on which a step that clients need has failed.
    pub unhealthy: watch::Sender<BTreeSet<u64>>,
    /// The IP address for the `host:port` of each node.
    ips: watch::Sender<BTreeMap<String, String>>,
}

#[derive(Clone, Debug)]
enum Condition {
    Unknown,
    Dead,
    Running(Box<pb::Status>),
}

impl Clusterd {
    /// Connects to nothing until [`Self::run`] is called.
    pub fn new(
        paths: Paths,
        version: &'static str,
        public_addresses: Arc<ClusterAddresses>,
        replica: Replica,
    ) -> Self {
        let ((sender, receiver), condition) =
            (mpsc::unbounded_channel(), watch::Sender::new(Condition::Unknown));
        let (requests, key_filter) = ((sender, receiver.into()), watch::Sender::default());
        Self {
            paths,
            version,
            public_addresses,
            replica,
            condition,
            requests,
            key_filter,
            unhealthy: <_>::default(),
            ips: <_>::default(),
            late_ticks: <_>::default(),
        }
    }

    /// Sets the page that tells `smbd` when orphans may be missing.
    pub(crate) fn show_deaths_in(&self, key_filter: Arc<KeyFilter>) {
        self.key_filter.send_replace(Some(key_filter));
    }

    /// Whether `smbd` may use this node's records.
    pub(crate) fn is_member(&self) -> bool {
        self.replica.read(|state| state.databases().cluster().member(self.replica.id()).is_some())
    }

    /// Waits until all other members have a new value for their copies. False if `clusterd` has ended.
    pub(crate) async fn mirror(&self, database: frame::Database, key: Vec<u8>, stored: Vec<u8>) -> bool {
        // The id is random, because `clusterd` may still answer the requests of the previous sidecar.
        let request =
            pb::Mirror { id: rand::random(), database: database.file_name().to_owned(), key, stored };
        let (done, is_done) = oneshot::channel();
        self.requests.0.send((request, done)).is_ok() && is_done.await.is_ok()
    }

    /// Never returns. The replica must have caught up: `clusterd` must not get an older state than it has.
    pub async fn run(&self, lease: &ServiceLease, survey: &Survey) {
        let watch = async {
            loop {
                let finding = self.replica.read(|state| self.finding(state));
                survey.set(Topic::Clusterd, finding.into());
                self.replica.read(|state| self.show_deaths(state));
                let owner = *lease.owner().borrow();
                match owner.filter(|_| !self.is_member()) {
                    Some(owner) if self.replica.read(|state| state.is_drained(owner.node)) => {
                        _ = lease.end(owner)
                    }
                    Some(owner) => lease.fence(owner),
                    None => {}
                }
                sleep(INTERVAL).await;
            }
        };
        tokio::join!(self.stay_connected(), self.expel_members(), self.resolve_names(), watch);
    }

    /// Expels this node's member if an operator has drained the node. Returns whether it has done so.
    pub(crate) async fn leave(&self) -> bool {
        let node = self.replica.id();
        if !self.is_member() || !self.replica.read(|state| state.is_drained_from_databases(node)) {
            return false;
        }
        info!("removing this drained node from the clusterd membership; Samba stops until undrain");
        proposals::decide(&self.replica, DatabaseChange::Leave { node }).await.is_ok() && !self.is_member()
    }

    async fn resolve_names(&self) {
        loop {
            for address in Vec::from_iter(self.replica.members().entries().map(|peer| peer.address)) {
                if !self.ips.borrow().contains_key(&address)
                    && let Ok(Some(found)) = lookup_host(address.clone()).await.map(|mut all| all.next())
                {
                    self.ips.send_modify(|ips| _ = ips.insert(address, found.ip().to_string()));
                }
            }
            sleep(RESOLVE_INTERVAL).await;
        }
    }

    fn overview(&self) -> pb::Overview {
        let (replica, has_quorum) = (&self.replica, self.replica.has_quorum());
        let describe = |peer: Peer| {
            let (id, ip) =
                (NodeId(peer.id), self.ips.borrow().get(&peer.address).cloned().unwrap_or_default());
            let (is_reachable, has_failed) =
                (replica.is_reachable(id), self.unhealthy.borrow().contains(&id.0));
            replica.read(|state| {
                let (node, is_member) = (state.node(id), state.databases().cluster().member(id).is_some());
                let is_drained = node.is_some_and(|it| it.drained_at.is_some() && !it.is_sick);
                let is_healthy = node.is_some_and(|it| it.can_serve() && !it.is_sick) && !has_failed;
                let overview = pb::NodeOverview { ip, is_reachable, is_member, is_drained, is_healthy };
                (node.is_some() || is_member).then_some((id.0, overview))
            })
        };
        let nodes = replica.members().entries().filter_map(describe).collect();
        replica.read(|state| {
            let oldest = state.databases().cluster().members.iter().find(|it| !it.is_expelled);
            let holder = |entry: &PublicAddressConfig| {
                Some((entry.address.to_string(), state.address_owner(&key(&entry.address))?.node.0))
            };
            let holders = self.public_addresses.get().iter().filter_map(holder).collect();
            pb::Overview { nodes, holders, leader: oldest.filter(|_| has_quorum).map(|it| it.node.0) }
        })
    }

    async fn stay_connected(&self) {
        let mut requests = self.requests.1.lock().await;
        loop {
            match UnixStream::connect(self.paths.control_socket()).await {
                Ok(stream) => {
                    let pid = stream.peer_cred().ok().and_then(|process| Pid::from_raw(process.pid()?));
                    if let Err(error) = self.serve(stream, &mut requests).await {
                        error!("killing clusterd, so that it is started again: {error:#}");
                        pid.into_iter().for_each(|pid| _ = kill_process(pid, Signal::KILL));
                    }
                }
                Err(error) if [ErrorKind::NotFound, ErrorKind::ConnectionRefused].contains(&error.kind()) => {
                }
                // This sidecar may lack a file descriptor.
                Err(_) => {
                    sleep(INTERVAL).await;
                    continue;
                }
            }
            self.condition.send_replace(Condition::Dead);
            while requests.try_recv().is_ok() {}
            sleep(INTERVAL).await;
        }
    }

    /// Returns when `clusterd` has exited. An error means that it hangs, or is not understood.
    async fn serve(
        &self,
        stream: UnixStream,
        requests: &mut mpsc::UnboundedReceiver<Request>,
    ) -> anyhow::Result<()> {
        let (mut frames, mut ticks) = (Framed::new(stream, clusterd::codec()), interval(INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut proposals, mut writing) =
            (FuturesUnordered::new(), BTreeMap::<_, oneshot::Sender<()>>::new());
        let (mut sent, mut silent, mut revision) = (None, Duration::ZERO, 0);
        loop {
            let (silent_max, mut message) =
                (self.replica.timeouts().now().node_down_after() + SILENT_GRACE, None);
            tokio::select! {
                frame = frames.next() => {
                    let Some(Ok(frame)) = frame else { return Ok(()) };
                    silent = Duration::ZERO;
                    match pb::ToSidecar::decode(frame)?.message.context("it is too new for this sidecar")? {
                        ToSidecar::Status(status) => {
                            let sent = sent.get_or_insert_with(|| Sent { status: status.clone(), ..Sent::default() });
                            (sent.status.key_id, sent.status.key_ids) = (status.key_id.clone(), status.key_ids.clone());
                            let overview = status.resources.as_ref().map(|_| self.overview());
                            if sent.overview != overview {
                                sent.overview.clone_from(&overview);
                                message = overview.map(FromSidecar::Overview);
                            }
                            self.condition.send_replace(Condition::Running(Box::new(status)));
                        }
                        ToSidecar::Proposal(pb::Proposal { id, change }) => {
                            proposals.push(self.decide(id, change.unwrap_or_default().try_into()?));
                        }
                        ToSidecar::Mirrored(id) => drop(writing.remove(&id).map(|done| done.send(()))),
                    }
                }
                Some(decision) = proposals.next() => message = Some(FromSidecar::Decision(decision)),
                Some((request, done)) = requests.recv() => {
                    writing.insert(request.id, done);
                    message = Some(FromSidecar::Mirror(request));
                }
                () = self.replica.until(|state| state.databases().cluster().revision != revision) => {}
                // Ticks are counted, so that a pause of this sidecar is not taken for one of `clusterd`.
                _ = ticks.tick() => {
                    silent += INTERVAL;
                    self.late_ticks.send_modify(|late| *late = *late << 1 | u64::from(silent > LATE_AFTER));
                }
            }
            ensure!(silent < silent_max, "it has been silent for {silent:?}");
            let addresses = self.replica.members().entries().map(|peer| (peer.id, peer.address)).collect();
            let update = self.replica.read(|state| {
                revision = state.databases().cluster().revision;
                self.update(state, addresses, sent.as_mut()?)
            });
            let send = async {
                for message in update.map(FromSidecar::Update).into_iter().chain(message) {
                    frames
                        .feed(Bytes::from(pb::FromSidecar { message: Some(message) }.encode_to_vec()))
                        .await?;
                }
                SinkExt::<Bytes>::flush(&mut frames).await
            };
            if timeout(silent_max + BEHIND_GRACE, send).await.context("it does not read")?.is_err() {
                return Ok(());
            }
        }
    }

    /// What has changed since the last update. `None` if nothing has, or if this `clusterd` may not join.
    fn update(&self, state: &State, addresses: BTreeMap<u64, String>, sent: &mut Sent) -> Option<pb::Update> {
        let (databases, cluster) = (state.databases(), state.databases().cluster());
        let public = self.public_addresses.get();
        let is_current = sent.revision == Some(cluster.revision)
            && sent.addresses == addresses
            && sent.public_addresses == public;
        if is_current
            || (sent.status.view == 0
                && sent.revision.is_none()
                && (why_kept_out(state, &sent.status).is_some() || self.is_drained(state)))
        {
            return None;
        }
        (sent.revision, sent.addresses) = (Some(cluster.revision), addresses.clone());
        // Before the view that lets `smbd` take the records of a dead node.
        self.show_deaths(state);
        let public_addresses = public.iter().map(|entry| entry.address.to_string()).collect();
        sent.public_addresses = public;
        let mut update =
            pb::Update { cluster: Some(cluster.into()), addresses, public_addresses, ..<_>::default() };
        for (name, newest) in databases.newest().iter().filter(|_| cluster.origin.is_some()) {
            match sent.status.sequences.insert(name.to_string(), newest.sequence).unwrap_or(0) {
                known if known == newest.sequence => {}
                known if known.checked_add(1) == Some(newest.sequence) && !newest.rows.is_empty() => {
                    update.transactions.push(newest.into())
                }
                _ => update
                    .snapshots
                    .push(Transaction { rows: databases.rows_of(name), ..newest.clone() }.into()),
            }
        }
        Some(update)
    }

    fn show_deaths(&self, state: &State) {
        let Some(key_filter) = &*self.key_filter.borrow() else { return };
        key_filter.page().set_ask_before_share_modes(state.has_opens_of_dead());
    }

    /// Whether this node has no member because of a drain.
    fn is_drained(&self, state: &State) -> bool {
        let node = self.replica.id();
        state.is_drained_from_databases(node) && state.databases().cluster().member(node).is_none()
    }

    async fn decide(&self, id: u64, change: DatabaseChange) -> pb::Decision {
        pb::Decision { id, refusal: proposals::decide(&self.replica, change).await.err() }
    }

    async fn expel_members(&self) {
        let mut condition = self.condition.subscribe();
        loop {
            let _ = timeout(INTERVAL, condition.changed()).await;
            let nodes = self.replica.members();
            let (view, due) = self.replica.read(|state| {
                let cluster = state.databases().cluster();
                let removed =
                    cluster.members.iter().find(|it| !it.is_expelled && nodes.is_removed(it.node.0));
                let removed = removed.filter(|it| {
                    cluster.member(self.replica.id()).is_some() || !state.is_service_up(it.node)
                });
                (
                    cluster.view,
                    removed.map(|it| (it.node, "its node was removed")).or_else(|| self.to_expel(state)),
                )
            });
            let Some((node, reason)) = due.filter(|_| self.replica.has_quorum()) else { continue };
            warn!(node_id = %node, reason, "expelling the clusterd of a node; Samba restarts there");
            let expel = DatabaseChange::Expel { node, by: self.replica.id(), view };
            if let Ok((log_id, _)) = self.replica.propose(Command::ChangeDatabases(expel)).await {
                self.replica.applied_through(log_id.index).await;
            }
        }
    }

    fn to_expel(&self, state: &State) -> Option<(NodeId, &'static str)> {
        let (cluster, condition) = (state.databases().cluster(), self.condition.borrow());
        let own = cluster.member(self.replica.id());
        let status = match &*condition {
            Condition::Unknown => return None,
            Condition::Running(status) if own.is_none_or(|own| status.instance == own.instance.0) => status,
            Condition::Running(_) | Condition::Dead => return own.map(|own| (own.node, "it has ended")),
        };
        let node_down_after = self.replica.timeouts().now().node_down_after();
        // If several members seem to fail at once, the fault may be here. Then they expel this one first.
        let factor =
            status.peers.iter().filter(|peer| peer.silent_ms >= REPORTED_AFTER_MS).count().max(1) as u32;
        status.peers.iter().filter(|_| status.view == cluster.view).find_map(|peer| {
            let node = cluster.member(NodeId(peer.node_id))?.node;
            // Of two members that cannot reach each other, the one that serves clients stays.
            let rank = |node| (!state.is_drained(node), state.shares().any(|(_, it)| it.node == node));
            let factor = factor + u32::from(rank(self.replica.id()) < rank(node));
            let (silent, behind) = match (state.is_service_up(node), own.is_some()) {
                (true, true) => (SILENT_GRACE * factor, BEHIND_GRACE),
                (false, true) => (Duration::ZERO, SILENT_GRACE),
                // A living sidecar judges its member better than a node that has not joined.
                (false, false) if !self.replica.is_reachable(node) => (SILENT_GRACE, BEHIND_GRACE),
                (_, false) => return None,
            };
            let exceeds = |ms, grace| Duration::from_millis(ms) > node_down_after + grace;
            let silent = exceeds(peer.silent_ms, silent).then_some((node, "it is unreachable"));
            silent.or(exceeds(peer.behind_ms, behind).then_some((node, "it does not apply changes")))
        })
    }

    fn finding(&self, state: &State) -> Option<Finding> {
        if self.is_drained(state) {
            return Some(finding(Cost::Nothing, "its Samba cannot start while it is drained"));
        }
        let condition = self.condition.borrow();
        let status = match &*condition {
            Condition::Running(status) => status,
            Condition::Unknown => return Some(finding(Cost::Service, "it is connecting to its clusterd")),
            Condition::Dead => {
                let text = "its clusterd is not running, so Samba cannot start: see `systemctl status holdfast-clusterd`";
                return Some(finding(Cost::Service, text));
            }
        };
        let is_serving = status.is_serving && state.databases().cluster().member(self.replica.id()).is_some();
        let slow = status.peers.iter().find(|peer| peer.silent_ms.max(peer.behind_ms) >= REPORTED_AFTER_MS);
        Some(if let Some(why) = why_kept_out(state, status) {
            finding(Cost::Service, why)
        } else if let Some(reason) = &status.import_due {
            finding(Cost::Service, format!("its Samba cannot start: {reason}"))
        } else if let Some(pb::PeerStatus { node_id, .. }) = slow {
            let text = format!(
                "its clusterd waits for that of node {node_id}: check that node, and the network between the two"
            );
            finding(if is_serving { Cost::Protection } else { Cost::Service }, text)
        } else if !is_serving {
            finding(Cost::Service, "its clusterd has not joined the others yet")
        } else if let Some(path) = &status.modified_file {
            let text = format!(
                "another program has changed or removed {path}: drain the node, and restart holdfast-clusterd, which rebuilds the file"
            );
            finding(Cost::Protection, text)
        } else if self.late_ticks.borrow().count_ones() > u64::BITS / 3 {
            let text =
                "its clusterd is slow, which delays the opens of all nodes: check its load, or drain it";
            Topic::Slow.finding(Cost::Attention, text)
        } else if let Some(path) = &status.newer_copy {
            let text = format!(
                "users, passwords or shares may have gone back: {path} has changes that the cluster lacks. To restore them, run `holdfast databases import --replace {path}` there, which discards the later changes of these databases. Then, or instead, remove that directory"
            );
            finding(Cost::Attention, text)
        } else if let Some(warning) = &status.warning {
            finding(Cost::Attention, warning)
        } else if state.databases().bytes() > DATABASE_BYTES_MAX / 5 * 4 {
            finding(Cost::Attention, "the persistent databases are 80 % full: delete users or id mappings")
        } else if status.version != self.version {
            let text = format!(
                "its clusterd is still version {}: drain the node, and restart holdfast-clusterd",
                status.version
            );
            finding(Cost::Attention, text)
        } else {
            return None;
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let (members, bytes) =
            self.replica.read(|state| (state.databases().cluster().members.len(), state.databases().bytes()));
        registry.register("clusterd_members", "The nodes that share Samba's databases", gauge(members));
        registry.register("clusterd_persistent_bytes", "The size of the persistent databases", gauge(bytes));
        if let Condition::Running(status) = &*self.condition.borrow() {
            let help = "Volatile records on this node, including empty ones and copies";
            registry.register("clusterd_records", help, gauge(status.records));
            registry.register(
                "clusterd_pulls",
                "Records that have moved to this node",
                ConstCounter::new(status.pulls),
            );
        }
    }
}

/// Runs in the place of [`Clusterd::run`] on a node that is configured without `clusterd`. Never returns.
///
/// The node may still have a member from its time as a file server. Every join would wait for that member,
/// and nodes that have not joined leave its expulsion to this sidecar as long as this sidecar answers.
pub async fn stay_out(replica: Replica) {
    let node = replica.id();
    replica.caught_up().await;
    loop {
        replica.changed(&false, |state| state.databases().cluster().member(node).is_some()).await;
        info!("removing this node from the clusterd membership: its configuration has no [samba.clusterd]");
        let view = replica.read(|state| state.databases().cluster().view);
        let expel = Command::ChangeDatabases(DatabaseChange::Expel { node, by: node, view });
        if let Some((log_id, _)) = replica.propose_until_answered(expel).await {
            replica.applied_through(log_id.index).await;
        }
        sleep(INTERVAL).await;
    }
}

/// What `clusterd` has received.
#[derive(Default)]
struct Sent {
    /// Its first status on this connection, with the sequence numbers of later updates.
    status: pb::Status,
    revision: Option<u64>,
    overview: Option<pb::Overview>,
    public_addresses: Arc<[PublicAddressConfig]>,
    addresses: BTreeMap<u64, String>,
}

fn why_kept_out(state: &State, status: &pb::Status) -> Option<&'static str> {
    let cluster = state.databases().cluster();
    if cluster.origin.is_some()
        && cluster.key_id != status.key_id
        && !status.key_ids.contains(&cluster.key_id)
    {
        Some("its clusterd has the wrong key: copy [samba.clusterd] key from another file server")
    } else {
        (!state.protects()).then_some("clusterd needs fencing: run `holdfast settings set observe=false`")
    }
}
