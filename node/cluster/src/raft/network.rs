//! Connections from this node to its peers.
//!
//! Entries and proposals use peer streams (`peer_stream`), snapshots and other messages use gRPC. Each peer
//! has several connections, so that a snapshot or many entries do not delay urgent messages. The connections
//! that an election and a new leader need are open in advance: votes share theirs with the regular reports,
//! and [`Link`] keeps spare streams. Any other is opened when it is needed.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{OptionalSend, RaftNetworkFactory};
use parking_lot::Mutex;
use prost::Message;
use proto::pb::raft::v1 as pb;
use proto::pb::raft::v1::raft_client::RaftClient;
use proto::pb::raft::v1::snapshot_chunk::Chunk;
use proto::pb::storage::v1 as stored;
use statedb::Record;
use statedb::store::election::ElectionStore;
use support::error_chain::chain;
use support::tasks;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tracing::{error, info, warn};

use super::activity::Activity;
use super::bounds::Known;
use super::convert;
use super::forwarder::Forwarder;
use super::link::Link;
use super::replication_stream::ReplicationStream;
use super::retention::Retention;
use super::state_machine::{AppliedState, SnapshotState};
use super::types::{LogId, Node, TypeConfig, Vote};
use crate::history::ReplicatedHistory;
use crate::identity::Identity;
use crate::liveness::Liveness;
use crate::net::peer_stream::{MESSAGE_LEN_MAX, PeerStreamError};
use crate::net::transport::Transport;
use crate::os;

/// Records are added to a snapshot message until it reaches this many bytes. The last record may overshoot
/// this size, but the message stays below [`MESSAGE_LEN_MAX`], because even the largest open takes less than
/// 1 MiB.
const SNAPSHOT_CHUNK_LEN: usize = 1024 * 1024;

/// How many messages of a snapshot are prepared in advance.
const SNAPSHOT_CHUNKS_AHEAD: usize = 2;

/// The pause between two attempts to reach a peer that needs a snapshot.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The peers of this node and the connections to them.
#[derive(Clone, Debug)]
pub(super) struct Peers {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    transport: Transport,
    envelopes: Envelopes,
    connections: Mutex<BTreeMap<u64, Arc<Connections>>>,
    acknowledged: Mutex<BTreeMap<u64, Acknowledged>>,
    /// Runs the tasks of the connections.
    runtime: Handle,
    /// A connection counts as broken after this time without a response.
    silence_max: Duration,
    liveness: Arc<Liveness>,
    retention: Retention,
    activity: Activity,
}

#[derive(Debug)]
struct Connections {
    link: Arc<Link>,
    bulk: Channel,
    control: Channel,
    forwarder: Forwarder,
}

/// Builds the envelope (header) of each request to a peer. An envelope names the sender and the receiver. For
/// each of the two nodes, it also carries the newest start number that the sender knows. A start number
/// identifies one run of a sidecar.
#[derive(Clone, Debug)]
struct Envelopes {
    identity: Identity,
    election: Arc<ElectionStore>,
}

impl Envelopes {
    fn to(&self, peer: u64) -> pb::Envelope {
        pb::Envelope {
            start: self.election.start().into(),
            known_start: self.election.start_of(peer).into(),
            ..self.identity.envelope(peer)
        }
    }
}

/// The newest entry that a peer has acknowledged while this node was the leader, and the term in which the
/// peer acknowledged it.
#[derive(Clone, Debug, Default)]
struct Acknowledged(Arc<Mutex<Acknowledgement>>);

/// Acknowledgements are ordered by the term first, so the order of the fields matters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Acknowledgement {
    term: u64,
    upto: Option<LogId>,
}

impl Acknowledged {
    fn newest(&self) -> Acknowledgement {
        *self.0.lock()
    }

    fn forget(&self) {
        *self.0.lock() = Acknowledgement::default();
    }

    /// Records the response that the follower `peer` gave to this node as the leader of `term`. Fails if the
    /// response shows that the follower has lost an entry that it acknowledged in the same term. openraft has
    /// only a debug assertion for this case, so a release build would still count the follower towards the
    /// quorum.
    fn check(
        &self,
        peer: u64,
        term: u64,
        answer: AppendResult<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        match &answer {
            Ok(upto) => {
                let mut newest = self.0.lock();
                *newest = (*newest).max(Acknowledgement { term, upto: *upto });
            }
            Err(AppendError::Conflict { log_id: expected, hint: _ }) => {
                let newest = self.newest();
                if newest.term == term && newest.upto.is_some_and(|upto| expected.index <= upto.index) {
                    error!(
                        node_id = peer, %expected,
                        "a node has lost entries that it had acknowledged, and gets no more until it is \
                         rebuilt; if that does not happen by itself, move its data directory away and start it \
                         with an empty one"
                    );
                    let lost = "it has lost entries that it had acknowledged";
                    return Err(RPCError::Unreachable(Unreachable::from_string(lost)));
                }
            }
            Err(AppendError::HigherVote(_)) => {}
        }
        Ok(answer)
    }
}

impl Peers {
    /// Sets up the peers without connecting. Must be called on a Tokio runtime, which runs the forwarders.
    pub(super) fn new(
        identity: &Identity,
        transport: &Transport,
        silence_max: Duration,
        election: Arc<ElectionStore>,
        liveness: Arc<Liveness>,
    ) -> Self {
        let shared = Shared {
            transport: transport.clone(),
            envelopes: Envelopes { identity: identity.clone(), election },
            connections: Mutex::default(),
            acknowledged: Mutex::default(),
            runtime: Handle::current(),
            silence_max,
            liveness,
            retention: Retention::default(),
            activity: Activity::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// The connections to the current address of a peer. Returns `None` for a node that is not a peer.
    fn connections(&self, peer: u64) -> Option<Arc<Connections>> {
        let Shared { transport, envelopes, connections, runtime, silence_max, .. } = &*self.shared;
        let members = envelopes.identity.members.now();
        let mut connections = connections.lock();
        connections
            .retain(|id, known| members.get(*id).is_some_and(|node| node.address == known.link.address));
        if !connections.contains_key(&peer) && peer != envelopes.identity.id {
            let _runtime = runtime.enter();
            let address = members.get(peer)?.address.clone();
            let envelopes = envelopes.clone();
            let bulk = self.channel(peer, &address)?;
            let control = self.channel(peer, &address)?;
            let link =
                Arc::new(Link::new(transport.clone(), address, move || envelopes.to(peer), *silence_max));
            let forwarder = Forwarder::start(Arc::clone(&link));
            connections.insert(peer, Arc::new(Connections { link, bulk, control, forwarder }));
        }
        connections.get(&peer).cloned()
    }

    /// Creates a gRPC channel that connects on first use. Returns `None` if the address is invalid.
    fn channel(&self, peer: u64, address: &str) -> Option<Channel> {
        let endpoint = endpoint(address, self.shared.silence_max).ok()?;
        Some(self.shared.transport.channel(&endpoint, address, Some(peer)))
    }

    /// Which entries the peers still need.
    pub(super) fn retention(&self) -> &Retention {
        &self.shared.retention
    }

    /// Whether the cluster is idle.
    pub(super) fn activity(&self) -> &Activity {
        &self.shared.activity
    }

    /// The ids of all peers.
    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.shared.envelopes.identity.peers().into_iter()
    }

    /// A client for small, urgent messages. Returns `None` for a node that is not a peer.
    pub(super) fn control(&self, peer: u64) -> Option<Peer> {
        Some(self.peer(peer, self.connections(peer)?.control.clone()))
    }

    /// Returns a client that opens its own connection to `address`, instead of using the peer's known
    /// address.
    pub(super) fn at(&self, peer: u64, address: &str) -> Option<Peer> {
        Some(self.peer(peer, self.channel(peer, address)?))
    }

    /// Like [`Self::at`], but the server must present the certificate of the node `answerer`. If `answerer`
    /// is `None`, any node's certificate is accepted.
    pub(super) fn answered_by(&self, peer: u64, address: &str, answerer: Option<u64>) -> Option<Peer> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        Some(self.peer(peer, self.shared.transport.channel(&endpoint, address, answerer)))
    }

    /// This node's address, which no other node can change.
    pub(super) fn own_address(&self) -> &str {
        &self.shared.envelopes.identity.members.own().address
    }

    /// The forwarder for proposals to a peer. Returns `None` for a node that is not a peer.
    pub(super) fn forwarder(&self, peer: u64) -> Option<Forwarder> {
        Some(self.connections(peer)?.forwarder.clone())
    }

    /// Opens the peer streams to a peer. Fails for a node that is not a peer.
    pub(super) fn link(&self, peer: u64) -> Result<Arc<Link>, PeerStreamError> {
        Ok(Arc::clone(&self.connections(peer).ok_or(PeerStreamError::Closed)?.link))
    }

    /// A client for large messages. Returns `None` for a node that is not a peer.
    pub(super) fn bulk(&self, peer: u64) -> Option<Peer> {
        Some(self.peer(peer, self.connections(peer)?.bulk.clone()))
    }

    /// The index of the newest committed entry that a peer has acknowledged while this process was the
    /// leader.
    pub(super) fn acknowledged_by(&self, peer: u64, state: &AppliedState) -> Option<u64> {
        // The result is capped at the applied index, because another leader may since have replaced
        // uncommitted entries.
        let applied = state.read(statedb::State::applied)?.index;
        self.shared.acknowledged.lock().get(&peer)?.newest().upto.map(|newest| newest.index.min(applied))
    }

    /// Forgets which entries the peers acknowledged while this node was the leader, because the cluster may
    /// have replaced those entries since. Called when this node has to be rebuilt.
    pub(super) fn forget_acknowledged(&self) {
        self.shared.acknowledged.lock().values().for_each(Acknowledged::forget);
    }

    fn peer(&self, peer: u64, channel: Channel) -> Peer {
        let client = RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_LEN_MAX)
            .max_encoding_message_size(MESSAGE_LEN_MAX);
        Peer { client, envelope: self.shared.envelopes.to(peer) }
    }

    fn connection(&self, target: u64) -> PeerConnection {
        PeerConnection {
            target,
            peers: self.clone(),
            peer_stream: ReplicationStream::default(),
            acknowledged: self.shared.acknowledged.lock().entry(target).or_default().clone(),
            silence_max: self.shared.silence_max,
            is_reached: true,
        }
    }
}

fn endpoint(address: &str, silence_max: Duration) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(silence_max)
        .http2_keep_alive_interval(silence_max)
        .keep_alive_timeout(silence_max)
        .keep_alive_while_idle(true))
}

/// A client for one peer, and the envelope for its requests.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) client: RaftClient<Channel>,
    pub(super) envelope: pb::Envelope,
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, _: &Node) -> PeerConnection {
        self.connection(target)
    }
}

/// A connection of openraft to one peer. openraft has three for each peer: for entries, heartbeats and votes.
pub(super) struct PeerConnection {
    target: u64,
    peers: Peers,
    peer_stream: ReplicationStream,
    acknowledged: Acknowledged,
    /// How long a peer may take to open a peer stream. We do not use openraft's own timeout, because it is
    /// shorter and would cause endless reconnects on a busy machine.
    silence_max: Duration,
    /// Whether the last attempt reached the peer. Used to log only changes of reachability.
    is_reached: bool,
}

impl PeerConnection {
    fn peer(&self) -> Result<Peer, RPCError<TypeConfig>> {
        self.peers.bulk(self.target).ok_or_else(no_peer)
    }

    /// Whether the peer is reachable and accepts entries. A peer refuses entries while it is being rebuilt.
    async fn takes_entries(&self) -> bool {
        let Ok(link) = self.peers.link(self.target) else { return false };
        link.connect::<pb::AppendResponse>(pb::PeerStream::Entries).await.is_ok()
    }
}

/// Records whether an attempt has reached a peer, and logs if the peer's reachability has changed.
fn note<T>(node_id: u64, is_reached: &mut bool, attempt: &Result<T, PeerStreamError>) {
    match attempt {
        Ok(_) if !*is_reached => info!(node_id, "connected to a peer again"),
        Err(error) if *is_reached => warn!(node_id, error = %chain(error), "cannot connect to a peer"),
        _ => {}
    }
    *is_reached = attempt.is_ok();
}

/// The error for a node that is not in the committed membership, because it is still being added or was
/// removed.
fn no_peer() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string("the node is not a member of the cluster"))
}

/// The error for a failed peer stream or an invalid response. It makes openraft back off, because an
/// immediate retry would fail in the same way.
fn back_off(error: impl std::error::Error + 'static) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

/// The response to an invalid request.
pub(super) fn invalid(error: proto::WireError) -> Status {
    Status::invalid_argument(error.to_string())
}

/// The response to a request that arrives after openraft has stopped.
pub(super) fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the node is stopping: {error}"))
}

/// The error for a failed call. After `Unreachable`, openraft waits before it retries.
fn failed(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition => RPCError::Unreachable(Unreachable::new(status)),
        _ => RPCError::Network(NetworkError::new(status)),
    }
}

/// Applies a timeout to an RPC.
pub(super) async fn within<T>(
    length: Duration,
    rpc: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::time::timeout(length, rpc)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no response within {length:?}"))))
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotState;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let input = futures::stream::iter([rpc]);
        let silence_max = self.silence_max;
        let mut output = self.stream_append(input, option).await?;
        let first = tokio::time::timeout(silence_max, output.next()).await.ok().flatten();
        let silent = || RPCError::Network(NetworkError::from_string("the peer has not responded"));
        first.ok_or_else(silent)?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // The first request tells the leader's term. `fuse` is needed because the original `input` stream
            // must not be polled again after it has ended.
            let mut input = input.fuse();
            let Some(first) = input.next().await else { return Ok(futures::stream::empty().boxed()) };
            let target = self.target;
            let term = first.vote.leader_id.term;
            let input = futures::stream::iter([first]).chain(input);
            let link = self.peers.link(target).map_err(|_| no_peer())?;
            let connect = move || async move { link.open(pb::PeerStream::Entries).await };
            let results = self.peer_stream.append(connect, input, self.peers.activity().clone()).await;
            note(target, &mut self.is_reached, &results);
            let results = results.map_err(back_off)?;
            let acknowledged = &self.acknowledged;
            let retention = self.peers.retention();
            let checked = results.map(move |answer| {
                let answer = answer.map_err(back_off)?;
                match acknowledged.check(target, term, answer)? {
                    Ok(Some(upto)) if retention.is_too_far_behind(upto.index) => {
                        Err(NetworkError::from_string("the follower is too far behind, and gets a snapshot")
                            .into())
                    }
                    answer => Ok(answer),
                }
            });
            Ok(checked.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut peer = self.peers.control(self.target).ok_or_else(no_peer)?;
        // Do not ask for votes while the previous leader's lease is valid. Incoming vote requests are checked
        // for this in the gRPC server, but a candidate's vote for itself never passes through that server.
        if !self.peers.shared.liveness.may_vote(rpc.vote.leader_id.term, rpc.vote.leader_id.voted_for) {
            let why = "this node must not campaign before the leader lease expires";
            return Err(RPCError::Unreachable(Unreachable::from_string(why)));
        }
        let request = pb::VoteRequest {
            envelope: Some(peer.envelope),
            vote: Some(convert::vote_to_pb(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(convert::log_id_to_pb),
        };
        let response = within(option.soft_ttl(), peer.client.vote(request)).await;
        let response = response.map_err(|status| failed(&status))?.into_inner();
        let vote = convert::vote_from_pb("VoteResponse", response.vote, &Known::from(&rpc.vote))
            .map_err(back_off)?;
        Ok(VoteResponse::new(vote, response.last_log_id.map(convert::log_id_from_pb), response.granted))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotState>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let cancel = std::pin::pin!(cancel);
        let keeps_entries = self.peers.retention().sends_snapshot();
        if !self.takes_entries().await {
            // Drop the snapshot before waiting, because it is a copy of the whole state and the peer may be
            // down for days.
            drop((snapshot, keeps_entries));
            let again = async {
                while !self.takes_entries().await {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = again => {}
                closed = cancel => return Err(StreamingError::Closed(closed)),
            }
            return Err(StreamingError::Unreachable(Unreachable::from_string(
                "the peer could not be reached",
            )));
        }
        let mut peer = self.peer()?;
        let chunks =
            send_snapshot(peer.envelope, &vote, snapshot).map_err(|error| NetworkError::new(&error))?;
        // The call has no timeout, because the peer responds only after it has stored all opens. A timeout
        // would not help: if the peer dies, the connection ends anyway, and if its disk hangs, a retry would
        // hang too. The log cannot grow without bound during the wait, because it is still purged when it
        // reaches its size limit.
        let response = tokio::select! {
            response = peer.client.install_snapshot(chunks) => {
                response.map_err(|status| failed(&status))?.into_inner()
            }
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        let vote = convert::vote_from_pb("SnapshotResponse", response.vote, &Known::from(&vote))
            .map_err(back_off)?;
        Ok(SnapshotResponse::new(vote))
    }
}

/// Encodes a snapshot as a stream of messages. The encoding runs on blocking threads, because it takes a long
/// time if there are many opens. It does not occupy a thread while it waits for a slow peer. It stops when
/// the returned stream is dropped.
pub(super) fn send_snapshot(
    envelope: pb::Envelope,
    vote: &Vote,
    snapshot: SnapshotOf<TypeConfig, SnapshotState>,
) -> io::Result<ReceiverStream<pb::SnapshotChunk>> {
    let head = pb::SnapshotHead {
        envelope: Some(envelope),
        vote: Some(convert::vote_to_pb(vote)),
        last_log_id: snapshot.meta.last_log_id.as_ref().map(convert::log_id_to_pb),
        membership: Some(convert::stored_membership_to_pb(&snapshot.meta.last_membership)),
    };
    let (snapshot, history) = snapshot.snapshot.into_snapshot()?;
    let (chunks, receiver) = mpsc::channel(SNAPSHOT_CHUNKS_AHEAD);
    tasks::spawn("send-snapshot", async move {
        let mut rest =
            os::run_blocking(move || snapshot_chunks(head, history, snapshot.into_records())).await;
        while let Some((chunk, more)) = os::run_blocking(move || rest.next().map(|chunk| (chunk, rest))).await
        {
            rest = more;
            if chunks.send(pb::SnapshotChunk { chunk: Some(chunk) }).await.is_err() {
                // The transfer was abandoned. Drop the remaining records on a blocking thread, because
                // freeing them is slow.
                drop(os::spawn_blocking(move || drop(rest)));
                return;
            }
        }
    });
    Ok(ReceiverStream::new(receiver))
}

/// Splits a snapshot into messages: the head, then the history, then the records of the state, and finally an
/// end marker. `next_chunk` decides how many records go into each message.
fn snapshot_chunks(
    head: pb::SnapshotHead,
    history: ReplicatedHistory,
    records: impl Iterator<Item = Record>,
) -> impl Iterator<Item = Chunk> {
    let mut history = history.records().map(|(_, record)| record);
    let mut records = records.map(|record| stored::Record::from(&record));
    let mut head = Some(head);
    let mut sent = Some(0);
    std::iter::from_fn(move || {
        if let Some(head) = head.take() {
            return Some(Chunk::Head(head));
        }
        let count = sent.as_mut()?;
        let rows = next_chunk(&mut history);
        if !rows.is_empty() {
            return Some(Chunk::History(pb::SnapshotHistory { records: rows }));
        }
        let chunk = next_chunk(&mut records);
        *count += chunk.len() as u64;
        Some(match chunk.is_empty() {
            true => Chunk::End(pb::SnapshotEnd { records: sent.take()? }),
            false => Chunk::Records(pb::SnapshotRecords { records: chunk }),
        })
    })
}

/// Takes the records for one message of a snapshot. Stops when their total size has reached
/// `SNAPSHOT_CHUNK_LEN`, so the last record may take the total over that size.
fn next_chunk<M: Message>(records: &mut impl Iterator<Item = M>) -> Vec<M> {
    let mut chunk = Vec::new();
    let mut len = 0;
    while len < SNAPSHOT_CHUNK_LEN
        && let Some(record) = records.next()
    {
        len += record.encoded_len();
        chunk.push(record);
    }
    chunk
}

#[cfg(test)]
mod tests {
    use futures::SinkExt;
    use statedb::fixtures::{description, disconnected};
    use statedb::store::election::Start;
    use statedb::store::log::LogState;
    use statedb::{
        ByteRangeLock, Command, Durability, Limits, LogId, Open, OpenDescription, Oplock, Timestamp,
    };

    use super::super::RaftNode;
    use super::super::tests::{Cluster, TIMING, free_endpoint, identity_among};
    use super::super::types::StoredMembership;
    use super::*;
    use crate::net::peer_stream;
    use crate::service_lease::ServiceLease;

    /// Builds the `Peers` of node 1, given the ids and addresses of the other nodes.
    fn peers(others: impl IntoIterator<Item = (u64, String)>) -> (tempfile::TempDir, Peers) {
        let dir = tempfile::tempdir().unwrap();
        let election = ElectionStore::open(dir.path(), 0, &LogState::default(), false).unwrap();
        let identity = identity_among(others);
        let lease = Arc::new(ServiceLease::default());
        let silence_max = identity.timeouts.now().leader_lease();
        let liveness = Arc::new(Liveness::start(identity.clone(), &Transport::PlainText, lease).unwrap());
        (dir, Peers::new(&identity, &Transport::PlainText, silence_max, Arc::new(election), liveness))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stream_of_requests_is_not_polled_after_its_end() {
        let cluster = Cluster::new().await;
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;
        let mut connection = cluster.node(leader).base.peers.connection(follower);
        // Build an empty stream that panics if it is polled again after its end, as openraft's streams do.
        let ended =
            || futures::stream::unfold((), |()| async { None::<(AppendEntriesRequest<TypeConfig>, ())> });
        let option = RPCOption::new(Duration::from_millis(TIMING.heartbeat_interval_ms));
        let answers = connection.stream_append(Box::pin(ended()), option).await;
        assert_eq!(answers.unwrap().count().await, 0);
    }

    /// A test connection from the leader to a follower. Both nodes have the log entry `newest`.
    struct ToFollower<'a> {
        leader: &'a RaftNode,
        follower: &'a RaftNode,
        newest: LogId,
        connection: PeerConnection,
    }

    impl<'a> ToFollower<'a> {
        async fn new(cluster: &'a Cluster) -> Self {
            let leader = cluster.node(cluster.leader().await);
            let follower = cluster.follower().await;
            let (newest, _) = leader.propose_until_answered(Command::Barrier).await.unwrap();
            let connection = leader.base.peers.connection(follower);
            let follower = cluster.node(follower);
            follower.applied_through(newest.index).await;
            // Use a long timeout, so that the test does not fail on a busy machine.
            let connection = PeerConnection { silence_max: Duration::from_secs(30), ..connection };
            Self { leader, follower, newest, connection }
        }

        /// Sends a request without entries. Returns the error, if there is one.
        async fn heartbeat(&mut self) -> Result<(), String> {
            let vote = self.leader.base.watched.vote();
            let prev_log_id = Some(convert::log_id(self.newest));
            let request =
                AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
            let option = RPCOption::new(self.connection.silence_max);
            let answer = self.connection.append_entries(request, option).await;
            answer.map(|answer| assert_eq!(answer, Ok(prev_log_id))).map_err(|error| error.to_string())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_stream_of_a_follower_ends_if_it_keeps_the_log_from_being_purged() {
        let cluster = Cluster::new().await;
        let mut to = ToFollower::new(&cluster).await;
        to.leader.base.peers.retention().give_up(to.newest.index);
        to.heartbeat().await.unwrap();
        to.leader.base.peers.retention().give_up(to.newest.index + 1);
        assert!(to.heartbeat().await.unwrap_err().contains("too far behind"));
    }

    /// The follower must close the replication stream. Otherwise the leader would wait forever for a
    /// response, and never send another entry.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_follower_that_finds_that_it_has_lost_data_closes_its_peer_stream() {
        let cluster = Cluster::new().await;
        let mut to = ToFollower::new(&cluster).await;
        to.heartbeat().await.unwrap();
        let _not_rebuilt = cluster.hold_snapshots().await;
        to.follower.base.voting.forget(Start::NONE).await.unwrap();
        let error = to.heartbeat().await.unwrap_err();
        assert!(error.contains("closed the connection"), "{error}");
    }

    #[test]
    fn a_follower_that_has_lost_acknowledged_entries_is_refused() {
        let entry = |term, index| convert::log_id(LogId { term, index });
        let acknowledged = Acknowledged::default();
        let conflict = |index| Err(AppendError::Conflict { log_id: entry(3, index), hint: None });
        acknowledged.check(2, 4, Ok(Some(entry(3, 9)))).unwrap().unwrap();
        acknowledged.check(2, 4, conflict(10)).unwrap().unwrap_err();
        let lost = acknowledged.check(2, 4, conflict(9));
        assert!(matches!(lost, Err(RPCError::Unreachable(_))), "{lost:?}");
        // In a later term the same conflict does not indicate data loss, because another leader may have
        // replaced uncommitted entries.
        acknowledged.check(2, 5, conflict(9)).unwrap().unwrap_err();
    }

    #[tokio::test]
    async fn a_snapshot_for_an_unreachable_peer_is_dropped_and_taken_again_later() {
        let address = free_endpoint();
        let (_dir, peers) = peers([(2, address.to_string())]);
        let snapshot = || SnapshotOf::<TypeConfig, _> {
            meta: openraft::SnapshotMeta { last_log_id: None, last_membership: StoredMembership::default() },
            snapshot: SnapshotState::Whole(Box::new(statedb::State::new(Limits::DEFAULT)), <_>::default()),
        };
        let option = || RPCOption::new(Duration::from_secs(60));

        let mut connection = peers.connection(2);
        let cancel = std::future::ready(ReplicationClosed::new("another leader"));
        let cancelled = connection.full_snapshot(Vote::new(1, 1), snapshot(), cancel, option()).await;
        assert!(matches!(cancelled, Err(StreamingError::Closed(_))), "{cancelled:?}");

        let sending = connection.full_snapshot(Vote::new(1, 1), snapshot(), std::future::pending(), option());
        let mut sending = std::pin::pin!(sending);
        let waited = tokio::time::timeout(5 * POLL_INTERVAL, &mut sending).await;
        assert!(waited.is_err(), "{waited:?}");
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                // Ignore connections with another preface, which come from the liveness thread.
                if let Ok((_, mut peer_stream)) =
                    peer_stream::accept(stream.into(), peer_stream::PREFACE).await
                {
                    peer_stream.send(pb::HelloResponse::default()).await.unwrap();
                }
            }
        });
        let given_up = tokio::time::timeout(Duration::from_secs(30), sending).await.unwrap();
        assert!(matches!(given_up, Err(StreamingError::Unreachable(_))), "{given_up:?}");
    }

    #[test]
    fn a_message_of_a_snapshot_has_room_for_the_largest_open() {
        let limits = Limits::DEFAULT;
        let lock = ByteRangeLock { offset: u64::MAX, length: u64::MAX, exclusive: true };
        let record = |id| {
            let description = OpenDescription {
                byte_range_locks: vec![lock; usize::try_from(limits.locks_max).expect("few")],
                image: vec![0_u8; usize::try_from(limits.open_bytes_max).expect("few")].into(),
                ..description(id)
            };
            Record::Open(Open { description, ..disconnected(Oplock::Batch, Durability::DurableV2) }.into())
        };
        let meta = Record::Meta { applied: Some(LogId::default()), now: Timestamp(0), next_event: 0 };
        let records: Vec<Record> = (0..40).map(record).chain([meta]).collect();
        let chunks =
            snapshot_chunks(pb::SnapshotHead::default(), <_>::default(), records.clone().into_iter());
        let chunks: Vec<_> = chunks.map(|chunk| pb::SnapshotChunk { chunk: Some(chunk) }).collect();
        assert!(chunks.len() > 3);
        assert!(chunks.iter().all(|chunk| chunk.encoded_len() < MESSAGE_LEN_MAX));
        assert!(matches!(chunks[0].chunk, Some(Chunk::Head(_))));
        let end = pb::SnapshotEnd { records: records.len() as u64 };
        assert_eq!(chunks.last().and_then(|last| last.chunk.clone()), Some(Chunk::End(end)));
        let sent = chunks.into_iter().flat_map(|chunk| match chunk.chunk {
            Some(Chunk::Records(chunk)) => chunk.records,
            _ => Vec::new(),
        });
        let sent: Result<Vec<Record>, _> = sent.map(TryInto::try_into).collect();
        assert_eq!(sent.expect("they are sound"), records, "all of them, in order");
    }
}
