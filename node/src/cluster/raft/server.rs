//! The gRPC service for peers: decode, delegate, encode. It refuses other callers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::SnapshotMeta;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::type_config::alias::SnapshotOf;
use proto::WireError;
use proto::convert::required;
use proto::pb::ops::v1::NodeReport;
use proto::pb::raft::v1 as pb;
use proto::pb::raft::v1::raft_server::{Raft, RaftServer};
use proto::pb::storage::v1 as stored;
use statedb::store::election::{ElectionStore, Forgotten, Start};
use statedb::{Command, DurableFileId, NodeId, Record, State};
use tonic::{Request, Response, Status, Streaming};

use super::bounds::{self, Known};
use super::identity::RefusedSender;
use super::state_machine::SnapshotState;
use super::types::{StoredMembership, TypeConfig, Vote};
use super::{MESSAGE_LEN_MAX, RaftNode, convert, log_storage, network};
use crate::cluster::net::access::Caller;
use crate::support::os;

/// How many records a snapshot may have. More than the largest limits allow for opens, breaks, waiting
/// requests, shares and deletions together.
const SNAPSHOT_RECORDS_MAX: usize = 16 * 1024 * 1024;

/// How long the next message of a snapshot may take.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// The answer to a leader while this node may have forgotten votes or entries.
pub(super) const IS_RECOVERING: &str = "this node may have lost data, and is being rebuilt";

/// Answers the questions of peers that do not concern Raft.
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Whether the records of an open are settled at this node, once it has applied the entry at `applied`.
    /// See `SettledResponse`.
    fn is_settled(&self, open: DurableFileId, applied: u64) -> impl Future<Output = bool> + Send;

    /// What this node says about itself, for an operator.
    fn report(&self, with_non_durable_opens: bool) -> impl Future<Output = NodeReport> + Send;

    /// Remembers which clients are connected to the SMB service of another node.
    fn remember_clients(
        &self,
        of: NodeId,
        clients: Vec<pb::ConnectedClients>,
    ) -> impl Future<Output = Result<(), WireError>> + Send;
}

/// The answers of a node without a Samba.
#[cfg(test)]
pub(crate) struct NoPeerRequests;

#[cfg(test)]
impl PeerRequestHandler for NoPeerRequests {
    async fn report(&self, _: bool) -> NodeReport {
        NodeReport::default()
    }

    async fn is_settled(&self, _: DurableFileId, _: u64) -> bool {
        false
    }

    async fn remember_clients(&self, _: NodeId, _: Vec<pb::ConnectedClients>) -> Result<(), WireError> {
        Ok(())
    }
}

/// The gRPC service for peers.
pub struct RaftService<A> {
    node: Arc<RaftNode>,
    handler: A,
}

impl<A> fmt::Debug for RaftService<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftService").field("node", &self.node).finish_non_exhaustive()
    }
}

impl<A: PeerRequestHandler> RaftService<A> {
    pub(super) fn server(node: Arc<RaftNode>, handler: A) -> RaftServer<Self> {
        RaftServer::new(Self { node, handler })
            .max_decoding_message_size(MESSAGE_LEN_MAX)
            .max_encoding_message_size(MESSAGE_LEN_MAX)
    }

    fn check(&self, caller: &Caller, envelope: Option<pb::Envelope>) -> Result<u64, Status> {
        Ok(self.node.check(caller, envelope)?)
    }

    fn vote_request(&self, request: Request<pb::VoteRequest>) -> Result<VoteRequest<TypeConfig>, Status> {
        let (caller, request) = of(request)?;
        let from = self.check(&caller, request.envelope)?;
        let known = Known::from(&self.node.vote());
        let vote = convert::vote_of_sender("VoteRequest", request.vote, from, &known).map_err(invalid)?;
        let last_log_id = request.last_log_id.map(convert::log_id_from_pb);
        // This flag switches off openraft's own leader lease. The caller of this function asks the liveness
        // thread instead.
        Ok(VoteRequest { leadership_transfer: true, ..VoteRequest::new(vote, last_log_id) })
    }

    /// The answer of a node that must not vote. It refuses, and does not change its own vote.
    fn abstention(&self) -> pb::VoteResponse {
        let vote = self.node.vote();
        pb::VoteResponse { vote: Some(convert::vote_to_pb(&vote)), granted: false, last_log_id: None }
    }
}

impl From<RefusedSender> for Status {
    fn from(stranger: RefusedSender) -> Self {
        match stranger {
            RefusedSender::Unnamed(error) => invalid(error),
            RefusedSender::OfAnotherCluster { .. }
            | RefusedSender::Misdirected { .. }
            | RefusedSender::TooOld(_)
            | RefusedSender::Outdated { .. } => Self::failed_precondition(stranger.to_string()),
            RefusedSender::Forged { .. } => Self::permission_denied(stranger.to_string()),
        }
    }
}

impl RaftNode {
    /// Receives a snapshot of the leader `caller`, with the leader's vote. Calls `progress` with the number
    /// of received records.
    pub(super) async fn receive_snapshot(
        &self,
        caller: &Caller,
        chunks: &mut Streaming<pb::SnapshotChunk>,
        progress: impl Fn(u64),
    ) -> Result<(Vote, SnapshotOf<TypeConfig, SnapshotState>), Status> {
        use pb::snapshot_chunk::Chunk;
        const MESSAGE: &str = "SnapshotChunk";
        // Limited in time, because the peer may hang.
        let mut next = async || {
            let chunk = network::within(CHUNK_TIMEOUT, chunks.message()).await?;
            Ok::<_, Status>(chunk.and_then(|chunk| chunk.chunk))
        };
        let Some(Chunk::Head(head)) = next().await? else {
            return Err(invalid(WireError::missing(MESSAGE, "head")));
        };
        let from = self.check(caller, head.envelope)?;
        let known = self.known();
        let vote = convert::vote_of_sender("SnapshotHead", head.vote, from, &known).map_err(invalid)?;
        let membership = required("SnapshotHead", "membership", head.membership)
            .and_then(convert::stored_membership_from_pb)
            .map_err(invalid)?;
        self.check_snapshot_head(&vote, head.last_log_id, &membership, &known).map_err(invalid)?;

        let mut records: Vec<Record> = Vec::new();
        loop {
            match required(MESSAGE, "chunk", next().await?).map_err(invalid)? {
                Chunk::Head(_) => return Err(invalid(WireError::invalid(MESSAGE, "head", "is sent twice"))),
                Chunk::Records(more) => {
                    for record in more.records {
                        records.push(record.try_into().map_err(invalid)?);
                    }
                    if records.len() > SNAPSHOT_RECORDS_MAX {
                        return Err(invalid(WireError::invalid(MESSAGE, "records", "are too many")));
                    }
                    progress(records.len() as u64);
                }
                Chunk::End(end) if end.records == records.len() as u64 => break,
                Chunk::End(end) => {
                    let what = format!("{}, but {} were received", end.records, records.len());
                    return Err(invalid(WireError::invalid("SnapshotEnd", "records", what)));
                }
            }
        }
        let snapshot = self.snapshot(head.last_log_id, membership, records, &known).await.map_err(invalid)?;
        Ok((vote, snapshot))
    }

    /// Builds the state from received records and checks it. `known` has what this node knew before.
    async fn snapshot(
        &self,
        last_log_id: Option<stored::LogId>,
        last_membership: StoredMembership,
        records: Vec<Record>,
        known: &Known,
    ) -> Result<SnapshotOf<TypeConfig, SnapshotState>, WireError> {
        let invalid = |error: String| WireError::invalid("SnapshotChunk", "records", error);
        let limits = self.limits;
        // On a blocking thread, because this takes long if there are many opens.
        let state = os::spawn_blocking(move || State::from_records(limits, records))
            .await
            .map_err(|error| invalid(error.to_string()))?
            .map_err(|error| invalid(error.to_string()))?;
        let applied = state.applied();
        if applied != last_log_id.map(Into::into) {
            let found = format!("{last_log_id:?}, but the records are of {applied:?}");
            return Err(WireError::invalid("SnapshotHead", "last_log_id", found));
        }
        known.check_time("StateMeta", "now_ms", state.now())?;
        if let Some(settings) = state.settings() {
            self.identity.supports(settings.version).map_err(|error| invalid(error.to_string()))?;
        }
        bounds::check_counters(&state)?;
        let meta = SnapshotMeta { last_log_id: last_log_id.map(convert::log_id_from_pb), last_membership };
        Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot: SnapshotState::Whole(Box::new(state)) })
    }

    /// Refuses a snapshot that no correct leader sends. openraft would stop this node if it got one.
    fn check_snapshot_head(
        &self,
        vote: &Vote,
        last_log_id: Option<stored::LogId>,
        membership: &StoredMembership,
        known: &Known,
    ) -> Result<(), WireError> {
        let invalid = |field, what: String| Err(WireError::invalid("SnapshotHead", field, what));
        let last_log_id = last_log_id.map(convert::log_id_from_pb);
        if membership.log_id() > &last_log_id {
            return invalid("membership", "is newer than the snapshot".to_owned());
        }
        let Some(last) = last_log_id else { return Ok(()) };
        known.check_index("SnapshotHead", "last_log_id", last.index)?;
        let (term, leaders) = (last.leader_id.term, vote.leader_id.term);
        if term > leaders {
            return invalid(
                "last_log_id",
                format!("is of term {term}, which is after the leader's term {leaders}"),
            );
        }
        let applied = self.metrics.borrow_watched().last_applied;
        if applied.is_some_and(|applied| last > applied && last.index <= applied.index) {
            return invalid("last_log_id", format!("{last} contradicts the entry that is applied here"));
        }
        Ok(())
    }

    /// Returns the sender of a message. Refuses messages from other clusters, from unknown nodes, for other
    /// nodes, from a caller that is not the sender, and if the sender or this node runs on an old copy of its
    /// disk.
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
        // In plain text an envelope could be forged, so the peer is asked at its own address before anything
        // is stored.
        if is_outdated || (start != Start::default() && start != known) {
            self.unknown_starts.send_if_modified(|unknown| unknown.insert(from));
        }
        if is_outdated {
            return Err(RefusedSender::Outdated { node: self.id });
        }
        if start != Start::default() && start.is_superseded_by(known) {
            return Err(RefusedSender::Outdated { node: from });
        }
        Ok(from)
    }

    /// What this node knows, to check the numbers of peers.
    pub(super) fn known(&self) -> Known {
        let (index, now) =
            self.read(|state| (state.applied().map_or(0, |applied| applied.index), state.now()));
        Known { term: self.vote().leader_id.term, index, now }
    }
}

/// The caller of a request, and its message.
fn of<T>(request: Request<T>) -> Result<(Caller, T), Status> {
    let caller = request.extensions().get().cloned();
    Ok((caller.ok_or_else(|| Status::internal("the caller of a request is unknown"))?, request.into_inner()))
}

fn invalid(error: WireError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl fmt::Display) -> Status {
    Status::unavailable(format!("the node is stopping: {error}"))
}

fn vote_response(response: &VoteResponse<TypeConfig>) -> pb::VoteResponse {
    pb::VoteResponse {
        vote: Some(convert::vote_to_pb(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(convert::log_id_to_pb),
    }
}

#[tonic::async_trait]
impl<A: PeerRequestHandler> Raft for RaftService<A> {
    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteResponse>, Status> {
        let request = self.vote_request(request)?;
        let last = request.last_log_id.as_ref().map(log_storage::position);
        let may_elect = self.node.votes() && self.node.voting.store().may_elect(last);
        if !may_elect || !self.node.liveness.may_vote(request.vote.leader_id.term) {
            return Ok(Response::new(self.abstention()));
        }
        let response = self.node.raft.vote(request).await.map_err(stopped)?;
        Ok(Response::new(vote_response(&response)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        if !self.node.voting.state_is_intact() {
            return Err(Status::unavailable(IS_RECOVERING));
        }
        let (caller, mut chunks) = of(request)?;
        let (vote, snapshot) = self.node.receive_snapshot(&caller, &mut chunks, |_| {}).await?;
        let response = self.node.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(Response::new(pb::SnapshotResponse { vote: Some(convert::vote_to_pb(&response.vote)) }))
    }

    async fn settled(
        &self,
        request: Request<pb::SettledRequest>,
    ) -> Result<Response<pb::SettledResponse>, Status> {
        let (caller, request) = of(request)?;
        self.check(&caller, request.envelope)?;
        let open = DurableFileId(request.durable_file_id);
        let is_settled = self.handler.is_settled(open, request.applied).await;
        Ok(Response::new(pb::SettledResponse { is_settled }))
    }

    async fn report(
        &self,
        request: Request<pb::ReportRequest>,
    ) -> Result<Response<pb::ReportResponse>, Status> {
        let (caller, request) = of(request)?;
        self.check(&caller, request.envelope)?;
        let report = self.handler.report(request.with_non_durable_opens).await;
        Ok(Response::new(pb::ReportResponse { report: Some(report) }))
    }

    async fn hand_over(
        &self,
        request: Request<pb::HandOverRequest>,
    ) -> Result<Response<pb::HandOverResponse>, Status> {
        let (caller, request) = of(request)?;
        self.check(&caller, request.envelope)?;
        self.node
            .hand_over(request.to.map(NodeId))
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(pb::HandOverResponse {}))
    }

    async fn list_clients(
        &self,
        request: Request<pb::ListClientsRequest>,
    ) -> Result<Response<pb::ListClientsResponse>, Status> {
        let (caller, request) = of(request)?;
        let from = self.check(&caller, request.envelope)?;
        self.handler.remember_clients(NodeId(from), request.clients).await.map_err(invalid)?;
        Ok(Response::new(pb::ListClientsResponse {}))
    }

    async fn form(&self, request: Request<pb::FormRequest>) -> Result<Response<pb::FormResponse>, Status> {
        let (caller, request) = of(request)?;
        self.check(&caller, request.envelope)?;
        let is_new = self.node.is_new();
        if request.all_are_new && is_new {
            self.node.voting.remember().await.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(Response::new(pb::FormResponse { is_new }))
    }

    async fn recall(
        &self,
        request: Request<pb::RecallRequest>,
    ) -> Result<Response<pb::RecallResponse>, Status> {
        let (caller, request) = of(request)?;
        let envelope = required("RecallRequest", "envelope", request.envelope).map_err(invalid)?;
        let from = self.node.identity.check(&caller, Some(envelope))?;
        // Only for its effect: if the peer was restarted, this node asks it in return.
        let _ = self.node.check(&caller, Some(envelope));
        let store = self.node.voting.store();
        let start = store.start();
        // The peer stores this start, unless it knows a later one.
        if store.is_start_untold() && !start.is_superseded_by(envelope.known_start.into()) {
            let told = self.node.voting.write(ElectionStore::tell_start).await;
            told.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(Response::new(pb::RecallResponse {
            start: start.into(),
            known_start: store.start_of(from).into(),
            acknowledged: self.node.acknowledged_by(from),
        }))
    }

    async fn confirm(
        &self,
        request: Request<pb::ConfirmRequest>,
    ) -> Result<Response<pb::ConfirmResponse>, Status> {
        let (caller, request) = of(request)?;
        let from = self.check(&caller, request.envelope)?;
        let is_recovering = !self.node.voting.state_is_intact();
        if request.term > self.node.term()
            && self.node.leading().is_some()
            && self.node.accepts_term(request.term)
        {
            self.node.step_down(request.term, from).await.map_err(Status::unavailable)?;
        }
        let committed =
            if is_recovering { None } else { self.node.propose_local(Command::Barrier).await.ok() };
        let last = self.node.last_position();
        if committed.is_none() {
            // The other node may wait for this entry, so it must not be lost.
            self.node.sync_log().await.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(Response::new(pb::ConfirmResponse {
            is_recovering,
            committed: committed.map(|(log_id, _)| log_id.into()),
            last: last.map(Into::into),
            start: self.node.voting.store().start().into(),
            leads: self.node.leading().is_some() && self.node.liveness.has_quorum(),
            needs_leader: self.node.voting.store().forgotten() == Forgotten::Everything,
        }))
    }

    type CopyStateStream = BoxStream<'static, Result<pb::SnapshotChunk, Status>>;

    async fn copy_state(
        &self,
        request: Request<pb::CopyStateRequest>,
    ) -> Result<Response<Self::CopyStateStream>, Status> {
        let (caller, request) = of(request)?;
        let from = self.check(&caller, request.envelope)?;
        let unavailable = || Status::unavailable("this node does not lead, or has nothing to copy yet");
        let leading = self.node.leading().ok_or_else(unavailable)?;
        let peer = self.node.peers.bulk(from).ok_or_else(unavailable)?;
        let snapshot = self.node.raft.get_snapshot().await.map_err(stopped)?.ok_or_else(unavailable)?;
        let vote = Vote::new_committed(leading.term, self.node.id);
        let chunks = network::send_snapshot(peer.envelope, &vote, snapshot);
        let chunks = chunks.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(chunks.map(Ok).boxed()))
    }
}
