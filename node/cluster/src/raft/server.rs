//! The gRPC service for peers. It decodes and delegates their requests, and refuses all other callers.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use proto::WireError;
use proto::convert::required;
use proto::pb::ops::v1::{ChangeNodesResponse, NodeReport};
use proto::pb::raft::v1 as pb;
use proto::pb::raft::v1::raft_server::{Raft, RaftServer};
use statedb::{DurableFileId, FileKey, NodeId};
use tonic::{Request, Response, Status, Streaming};

use super::RaftNode;
use super::network::invalid;
use super::voting::IS_RECOVERING;
use crate::identity::RefusedSender;
use crate::net::RpcResult;
use crate::net::access::Caller;
use crate::net::peer_stream::MESSAGE_LEN_MAX;

/// Handles the non-Raft requests that peers send.
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Whether Samba's records for `open` are ready to be read. They are ready if this node holds the open,
    /// or if it has restored the records after a failover. Before it answers, this node applies the log up to
    /// the index `applied`. See `SettledResponse`.
    fn is_settled(&self, open: DurableFileId, applied: u64) -> impl Future<Output = bool> + Send;

    /// Returns false if one of these `smbd` processes was killed and its writes may still reach the storage.
    /// See `SettledRequest.writers`.
    fn are_writers_settled(&self, writers: &[u32]) -> bool;

    /// Whether no client of this node has `file` open. See `SettledRequest.file`.
    fn is_unused(&self, file: FileKey) -> impl Future<Output = bool> + Send;

    /// This node's status report.
    fn report(&self, request: pb::ReportRequest) -> impl Future<Output = NodeReport> + Send;

    /// Extends a certificate of the node `of`. See `RenewCertificateResponse`.
    fn renew_certificate(
        &self,
        of: NodeId,
        serial: Vec<u8>,
    ) -> impl Future<Output = anyhow::Result<Option<String>>> + Send;

    /// Returns the files of the certificate authority, if `key_proof` shows that `to` is a file server.
    fn copy_authority(
        &self,
        to: NodeId,
        key_proof: Vec<u8>,
    ) -> impl Future<Output = pb::CopyAuthorityResponse> + Send;

    /// Remembers which clients are connected to the SMB service of another node.
    fn remember_clients(
        &self,
        of: NodeId,
        clients: Vec<pb::ConnectedClients>,
    ) -> impl Future<Output = Result<(), WireError>> + Send;
}

/// A stub handler for test nodes, which have no Samba.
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

    async fn is_unused(&self, _: FileKey) -> bool {
        true
    }

    fn are_writers_settled(&self, _: &[u32]) -> bool {
        true
    }

    async fn renew_certificate(&self, _: NodeId, _: Vec<u8>) -> anyhow::Result<Option<String>> {
        Ok(None)
    }

    async fn copy_authority(&self, _: NodeId, _: Vec<u8>) -> pb::CopyAuthorityResponse {
        pb::CopyAuthorityResponse::default()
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

    /// Returns the sender's node id and the message of a request. Fails unless the message's envelope
    /// identifies a valid peer.
    fn admit<T>(
        &self,
        request: Request<T>,
        envelope: impl FnOnce(&T) -> Option<pb::Envelope>,
    ) -> Result<(u64, T), Status> {
        let (caller, request) = split_caller(request)?;
        Ok((self.node.base.checks.sender(&caller, envelope(&request))?, request))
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
fn split_caller<T>(request: Request<T>) -> Result<(Caller, T), Status> {
    let caller = request.extensions().get().cloned();
    Ok((caller.ok_or_else(|| Status::internal("cannot identify the caller"))?, request.into_inner()))
}

#[tonic::async_trait]
impl<A: PeerRequestHandler> Raft for RaftService<A> {
    async fn vote(&self, request: Request<pb::VoteRequest>) -> RpcResult<pb::VoteResponse> {
        let (from, request) = self.admit(request, |message| message.envelope)?;
        self.node.elections.respond_to_vote(from, request).await.map(Response::new)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> RpcResult<pb::SnapshotResponse> {
        if !self.node.base.voting.state_is_intact() {
            return Err(Status::unavailable(IS_RECOVERING));
        }
        let (caller, chunks) = split_caller(request)?;
        self.node.snapshots.install(caller, chunks).await.map(Response::new)
    }

    async fn settled(&self, request: Request<pb::SettledRequest>) -> RpcResult<pb::SettledResponse> {
        let (_, request) = self.admit(request, |message| message.envelope)?;
        let open = DurableFileId(request.durable_file_id);
        let is_settled = match (request.file, request.writers.as_slice()) {
            (Some(file), _) => self.handler.is_unused(file.try_into().map_err(invalid)?).await,
            (None, []) => self.handler.is_settled(open, request.applied).await,
            (None, writers) => self.handler.are_writers_settled(writers),
        };
        Ok(Response::new(pb::SettledResponse { is_settled }))
    }

    async fn report(&self, request: Request<pb::ReportRequest>) -> RpcResult<pb::ReportResponse> {
        let (_, request) = self.admit(request, |message| message.envelope)?;
        let report = self.handler.report(request).await;
        Ok(Response::new(pb::ReportResponse { report: Some(report) }))
    }

    async fn discover(&self, request: Request<pb::DiscoverRequest>) -> RpcResult<pb::KnownMembership> {
        let (caller, request) = split_caller(request)?;
        self.node.discovery.respond_to_discover(&caller, request).map(Response::new)
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> RpcResult<ChangeNodesResponse> {
        let (_, request) = self.admit(request, |message| message.envelope)?;
        self.node.membership_changes.change_here(request.request.unwrap_or_default()).await.map(Response::new)
    }

    async fn hand_over(&self, request: Request<pb::HandOverRequest>) -> RpcResult<pb::HandOverResponse> {
        let (_, request) = self.admit(request, |message| message.envelope)?;
        self.node.hand_over.step_down(request.to.map(NodeId))?;
        Ok(Response::new(pb::HandOverResponse {}))
    }

    async fn renew_certificate(
        &self,
        request: Request<pb::RenewCertificateRequest>,
    ) -> RpcResult<pb::RenewCertificateResponse> {
        let (from, request) = self.admit(request, |message| message.envelope)?;
        let signed = self.handler.renew_certificate(NodeId(from), request.serial).await;
        let certificate = signed.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
        Ok(Response::new(pb::RenewCertificateResponse { certificate }))
    }

    async fn copy_authority(
        &self,
        request: Request<pb::CopyAuthorityRequest>,
    ) -> RpcResult<pb::CopyAuthorityResponse> {
        let (from, request) = self.admit(request, |message| message.envelope)?;
        Ok(Response::new(self.handler.copy_authority(NodeId(from), request.key_proof).await))
    }

    async fn list_clients(
        &self,
        request: Request<pb::ListClientsRequest>,
    ) -> RpcResult<pb::ListClientsResponse> {
        let (from, request) = self.admit(request, |message| message.envelope)?;
        self.handler.remember_clients(NodeId(from), request.clients).await.map_err(invalid)?;
        Ok(Response::new(pb::ListClientsResponse {}))
    }

    async fn form(&self, request: Request<pb::FormRequest>) -> RpcResult<pb::FormResponse> {
        let (_, request) = self.admit(request, |message| message.envelope)?;
        self.node.formation.respond_to_form(request).await.map(Response::new)
    }

    async fn recall(&self, request: Request<pb::RecallRequest>) -> RpcResult<pb::RecallResponse> {
        let (caller, request) = split_caller(request)?;
        let envelope = required("RecallRequest", "envelope", request.envelope).map_err(invalid)?;
        let from = self.node.base.identity.check(&caller, Some(envelope))?;
        // We call `sender` only for its side effect: if the envelope shows that the peer has restarted, it
        // schedules our own `Recall` request to the peer.
        let _ = self.node.base.checks.sender(&caller, Some(envelope));
        self.node.starts.respond_to_recall(from, envelope.known_start.into()).await.map(Response::new)
    }

    async fn confirm(&self, request: Request<pb::ConfirmRequest>) -> RpcResult<pb::ConfirmResponse> {
        let (from, request) = self.admit(request, |message| message.envelope)?;
        self.node.confirmations.respond_to_confirm(from, request.term).await.map(Response::new)
    }

    type CopyStateStream = BoxStream<'static, Result<pb::SnapshotChunk, Status>>;

    async fn copy_state(&self, request: Request<pb::CopyStateRequest>) -> RpcResult<Self::CopyStateStream> {
        let (from, _) = self.admit(request, |message| message.envelope)?;
        let chunks = self.node.snapshots.copy_to(from).await?;
        Ok(Response::new(chunks.map(Ok).boxed()))
    }
}
