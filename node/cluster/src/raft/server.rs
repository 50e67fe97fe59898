//! The gRPC service for peers. It decodes and delegates their requests, and refuses all other callers.

use std::fmt;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::raft::VoteResponse;
use proto::WireError;
use proto::convert::required;
use proto::pb::ops::v1::{ChangeNodesResponse, NodeReport};
use proto::pb::raft::v1 as pb;
use proto::pb::raft::v1::raft_server::{Raft, RaftServer};
use statedb::{DurableFileId, NodeId};
use tonic::{Request, Response, Status, Streaming};

use super::bounds::Known;
use super::network::{self, invalid};
use super::recovery::{self, starts};
use super::types::{TypeConfig, Vote, vote_request};
use super::voting::IS_RECOVERING;
use super::{RaftNode, convert, discovery, hand_over, membership, snapshot};
use crate::identity::RefusedSender;
use crate::liveness::Consensus;
use crate::net::RpcResult;
use crate::net::access::Caller;
use crate::net::peer_stream::MESSAGE_LEN_MAX;

/// Handles the requests of peers that do not concern Raft.
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Whether the records of an open are settled at this node, once it has applied the entry at `applied`.
    /// See `SettledResponse`.
    fn is_settled(&self, open: DurableFileId, applied: u64) -> impl Future<Output = bool> + Send;

    /// See `SettledRequest.writers`.
    fn are_writers_settled(&self, writers: &[u32]) -> bool;

    /// This node's status report.
    fn report(&self, request: pb::ReportRequest) -> impl Future<Output = NodeReport> + Send;

    /// Extends a certificate of the node `of`. See `RenewCertificateResponse`.
    fn renew_certificate(
        &self,
        of: NodeId,
        serial: Vec<u8>,
    ) -> impl Future<Output = anyhow::Result<Option<String>>> + Send;

    /// Remembers which clients are connected to the SMB service of another node.
    fn remember_clients(
        &self,
        of: NodeId,
        clients: Vec<pb::ConnectedClients>,
    ) -> impl Future<Output = Result<(), WireError>> + Send;
}

/// The handler of a node without a Samba.
#[cfg(test)]
pub(crate) struct NoPeerRequests;

#[cfg(test)]
impl PeerRequestHandler for NoPeerRequests {
    async fn report(&self, _: pb::ReportRequest) -> NodeReport {
        NodeReport::default()
    }

    async fn is_settled(&self, _: DurableFileId, _: u64) -> bool {
        false
    }

    fn are_writers_settled(&self, _: &[u32]) -> bool {
        true
    }

    async fn renew_certificate(&self, _: NodeId, _: Vec<u8>) -> anyhow::Result<Option<String>> {
        Ok(None)
    }

    async fn remember_clients(&self, _: NodeId, _: Vec<pb::ConnectedClients>) -> Result<(), WireError> {
        Ok(())
    }
}

/// The gRPC service for peers.
pub struct RaftService<A> {
    node: Arc<RaftNode>,
    handler: Arc<A>,
}

impl<A: PeerRequestHandler> RaftService<A> {
    /// The service for peers, to be added to a gRPC server. `handler` gets the requests that do not concern
    /// Raft.
    pub fn server(node: Arc<RaftNode>, handler: Arc<A>) -> RaftServer<Self> {
        RaftServer::new(Self { node, handler })
            .max_decoding_message_size(MESSAGE_LEN_MAX)
            .max_encoding_message_size(MESSAGE_LEN_MAX)
    }

    /// The sender of a request, and its message. Fails unless the `envelope` in the message is that of a
    /// peer.
    fn admit<T>(
        &self,
        request: Request<T>,
        envelope: impl FnOnce(&T) -> Option<pb::Envelope>,
    ) -> Result<(u64, T), Status> {
        let (caller, request) = of(request)?;
        Ok((self.node.check(&caller, envelope(&request))?, request))
    }
}

impl From<RefusedSender> for Status {
    fn from(refused: RefusedSender) -> Self {
        match refused {
            RefusedSender::Unnamed(error) => invalid(error),
            RefusedSender::Mismatch(_) | RefusedSender::OtherGeneration { .. } => {
                Self::failed_precondition(refused.to_string())
            }
            RefusedSender::Forged(_) => Self::permission_denied(refused.to_string()),
        }
    }
}

/// The caller of a request, and its message.
fn of<T>(request: Request<T>) -> Result<(Caller, T), Status> {
    let caller = request.extensions().get().cloned();
    Ok((caller.ok_or_else(|| Status::internal("cannot identify the caller"))?, request.into_inner()))
}

fn stopped(error: impl fmt::Display) -> Status {
    Status::unavailable(format!("the node is stopping: {error}"))
}

#[tonic::async_trait]
impl<A: PeerRequestHandler> Raft for RaftService<A> {
    async fn vote(&self, request: Request<pb::VoteRequest>) -> RpcResult<pb::VoteResponse> {
        let (from, request) = self.admit(request, |it| it.envelope)?;
        let known = Known::from(&self.node.watched.vote());
        let vote = convert::vote_of_sender("VoteRequest", request.vote, from, &known).map_err(invalid)?;
        let last = request.last_log_id.map(convert::log_id_from_pb);
        let may_elect =
            self.node.votes() && recovery::may_elect(&self.node, last.as_ref().map(convert::state_log_id));
        let response = if may_elect && self.node.liveness.may_vote(vote.leader_id.term) {
            self.node.openraft.vote(vote_request(vote, last)).await.map_err(stopped)?
        } else {
            // A node that must not vote refuses, and does not change its own vote.
            VoteResponse::<TypeConfig>::new(self.node.watched.vote(), None, false)
        };
        Ok(Response::new(pb::VoteResponse {
            vote: Some(convert::vote_to_pb(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(convert::log_id_to_pb),
        }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> RpcResult<pb::SnapshotResponse> {
        if !self.node.voting.state_is_intact() {
            return Err(Status::unavailable(IS_RECOVERING));
        }
        let (caller, mut chunks) = of(request)?;
        let (vote, snapshot) = snapshot::receive_snapshot(&self.node, &caller, &mut chunks, |_| {}).await?;
        let response = self.node.openraft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(Response::new(pb::SnapshotResponse { vote: Some(convert::vote_to_pb(&response.vote)) }))
    }

    async fn settled(&self, request: Request<pb::SettledRequest>) -> RpcResult<pb::SettledResponse> {
        let (_, request) = self.admit(request, |it| it.envelope)?;
        let open = DurableFileId(request.durable_file_id);
        let is_settled = match request.writers.as_slice() {
            [] => self.handler.is_settled(open, request.applied).await,
            writers => self.handler.are_writers_settled(writers),
        };
        Ok(Response::new(pb::SettledResponse { is_settled }))
    }

    async fn report(&self, request: Request<pb::ReportRequest>) -> RpcResult<pb::ReportResponse> {
        let (_, request) = self.admit(request, |it| it.envelope)?;
        let report = self.handler.report(request).await;
        Ok(Response::new(pb::ReportResponse { report: Some(report) }))
    }

    async fn discover(&self, request: Request<pb::DiscoverRequest>) -> RpcResult<pb::KnownMembership> {
        let (caller, request) = of(request)?;
        discovery::respond_to_discover(&self.node, &caller, request).map(Response::new)
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> RpcResult<ChangeNodesResponse> {
        let (_, request) = self.admit(request, |it| it.envelope)?;
        membership::change_here(&self.node, request.request.unwrap_or_default()).await.map(Response::new)
    }

    async fn hand_over(&self, request: Request<pb::HandOverRequest>) -> RpcResult<pb::HandOverResponse> {
        let (_, request) = self.admit(request, |it| it.envelope)?;
        hand_over::hand_over(&self.node, request.to.map(NodeId))?;
        Ok(Response::new(pb::HandOverResponse {}))
    }

    async fn renew_certificate(
        &self,
        request: Request<pb::RenewCertificateRequest>,
    ) -> RpcResult<pb::RenewCertificateResponse> {
        let (from, request) = self.admit(request, |it| it.envelope)?;
        let signed = self.handler.renew_certificate(NodeId(from), request.serial).await;
        let certificate = signed.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
        Ok(Response::new(pb::RenewCertificateResponse { certificate }))
    }

    async fn list_clients(
        &self,
        request: Request<pb::ListClientsRequest>,
    ) -> RpcResult<pb::ListClientsResponse> {
        let (from, request) = self.admit(request, |it| it.envelope)?;
        self.handler.remember_clients(NodeId(from), request.clients).await.map_err(invalid)?;
        Ok(Response::new(pb::ListClientsResponse {}))
    }

    async fn form(&self, request: Request<pb::FormRequest>) -> RpcResult<pb::FormResponse> {
        let (_, request) = self.admit(request, |it| it.envelope)?;
        let is_new = self.node.may_form();
        if is_new && request.node_ids != Vec::from_iter(self.node.identity.nodes()) {
            return Err(Status::failed_precondition("its [cluster] nodes has other ids"));
        }
        if request.all_are_new && is_new {
            self.node.voting.remember().await.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(Response::new(pb::FormResponse { is_new }))
    }

    async fn recall(&self, request: Request<pb::RecallRequest>) -> RpcResult<pb::RecallResponse> {
        let (caller, request) = of(request)?;
        let envelope = required("RecallRequest", "envelope", request.envelope).map_err(invalid)?;
        let from = self.node.identity.check(&caller, Some(envelope))?;
        // Called only for its side effect: if the peer has restarted, this node sends it a `Recall`, too.
        let _ = self.node.check(&caller, Some(envelope));
        starts::respond_to_recall(&self.node, from, envelope.known_start.into()).await.map(Response::new)
    }

    async fn confirm(&self, request: Request<pb::ConfirmRequest>) -> RpcResult<pb::ConfirmResponse> {
        let (from, request) = self.admit(request, |it| it.envelope)?;
        recovery::respond_to_confirm(&self.node, from, request.term).await.map(Response::new)
    }

    type CopyStateStream = BoxStream<'static, Result<pb::SnapshotChunk, Status>>;

    async fn copy_state(&self, request: Request<pb::CopyStateRequest>) -> RpcResult<Self::CopyStateStream> {
        let (from, _) = self.admit(request, |it| it.envelope)?;
        let unavailable = || Status::unavailable("this node is not the leader, or has no snapshot yet");
        let leading = self.node.leading().ok_or_else(unavailable)?;
        let peer = self.node.peers.bulk(from).ok_or_else(unavailable)?;
        let snapshot = self.node.openraft.get_snapshot().await.map_err(stopped)?.ok_or_else(unavailable)?;
        let vote = Vote::new_committed(leading.term, self.node.identity.id);
        let chunks = network::send_snapshot(peer.envelope, &vote, snapshot);
        let chunks = chunks.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(chunks.map(Ok).boxed()))
    }
}
