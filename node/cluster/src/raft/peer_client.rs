//! Sends non-Raft requests to other nodes. [`PeerRequestHandler`](super::PeerRequestHandler) handles them on
//! the receiving node.

use std::sync::Arc;
use std::time::Duration;

use proto::pb::ops::v1::{NodeReport, NonDurableOpens};
use proto::pb::raft::v1 as pb;
use statedb::{DurableFileId, FileKey, NodeId};
use tonic::{Code, Status};

use super::network::{self, Peers};
use crate::liveness::Liveness;

/// How long a node may take to report on itself. The timeout is short, because the node only reads a few
/// values.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node may take to produce a report that lists its non-durable opens. It has to read those opens
/// from the databases of `smbd`, which may be busy. The timeout must be shorter than the 5 s timeout of the
/// operator's command.
pub const REPORT_ON_OPENS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a peer may take to renew a certificate, which includes syncing the CA's record of it to disk.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The requests that this node can send to other nodes on behalf of the SMB service, the storage fence and
/// client steering.
#[tonic::async_trait]
pub trait PeerRequests: Send + Sync {
    /// The peers that are reachable.
    fn reachable(&self) -> Box<dyn Iterator<Item = NodeId> + Send>;

    /// Whether this node has received a heartbeat directly from `node` within the given time.
    fn has_heard(&self, node: NodeId, within: Duration) -> bool;

    /// The address at which the peers reach this node, according to this node's own files.
    fn own_address(&self) -> String;

    /// Asks the sidecar at `address` whether it objects to `peer` being fenced from the storage. Returns
    /// `None` if no sidecar responds within `timeout`. The caller supplies `address` because the address in
    /// the membership cannot be trusted: a malicious leader could forge it.
    ///
    /// The response must be authenticated by the certificate of `answerer`, or by any node's certificate if
    /// `answerer` is `None`. A refused request counts as an objection, because it proves that the machine is
    /// alive.
    async fn objects_to_fence(
        &self,
        peer: NodeId,
        address: &str,
        answerer: Option<NodeId>,
        timeout: Duration,
    ) -> Option<bool>;

    /// Asks `peer` whether Samba's records for `open` are ready to be read. They are ready if the peer holds
    /// the open, or if the peer has restored the records after a failover. Before it answers, the peer
    /// applies the log up to the index `applied`. Returns false if there is no response within `timeout`.
    async fn is_settled_at(&self, peer: NodeId, open: DurableFileId, applied: u64, timeout: Duration)
    -> bool;

    /// Asks `peer` about the `smbd` processes in `writers`. Returns false if one of them was killed and its
    /// writes may still reach the storage. Also returns false if there is no response within `timeout`.
    async fn are_writers_settled_at(&self, peer: NodeId, writers: Vec<u32>, timeout: Duration) -> bool;

    /// Whether `peer` confirms within `timeout` that none of its clients has `file` open.
    async fn is_unused_at(&self, peer: NodeId, file: FileKey, timeout: Duration) -> bool;

    /// Tells a peer which clients are connected to the SMB service of this node.
    /// Returns whether the peer has the list.
    async fn list_clients_to(&self, peer: NodeId, clients: Vec<pb::ConnectedClients>) -> bool;
}

/// Sends requests that do not concern Raft.
#[derive(Clone)]
pub struct PeerClient {
    pub(super) peers: Peers,
    pub(super) liveness: Arc<Liveness>,
}

impl PeerClient {
    /// The peers that are reachable.
    pub fn reachable(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.liveness.reachable_peers()
    }

    async fn confirms(&self, peer: NodeId, mut request: pb::SettledRequest, timeout: Duration) -> bool {
        let Some(mut peer) = self.peers.control(peer.0) else { return false };
        request.envelope = Some(peer.envelope);
        let response = network::within(timeout, peer.client.settled(request)).await;
        response.is_ok_and(|response| response.into_inner().is_settled)
    }

    /// Asks a peer to extend this node's certificate. Returns `None` if the peer lacks the key of the CA.
    pub(crate) async fn renew_certificate(
        &self,
        peer: NodeId,
        serial: Vec<u8>,
    ) -> Result<Option<String>, Status> {
        let Some(mut peer) = self.peers.control(peer.0) else { return Ok(None) };
        let request = pb::RenewCertificateRequest { envelope: Some(peer.envelope), serial };
        let response = network::within(RENEWAL_TIMEOUT, peer.client.renew_certificate(request)).await?;
        Ok(response.into_inner().certificate)
    }

    /// Asks a peer for its copy of the certificate authority. Returns `None` if it does not respond in time.
    pub async fn copy_authority(
        &self,
        peer: NodeId,
        key_proof: Vec<u8>,
    ) -> Option<pb::CopyAuthorityResponse> {
        let mut peer = self.peers.bulk(peer.0)?;
        let request = pb::CopyAuthorityRequest { envelope: Some(peer.envelope), key_proof };
        Some(network::within(RENEWAL_TIMEOUT, peer.client.copy_authority(request)).await.ok()?.into_inner())
    }

    /// Requests a peer's status report. Returns `None` if the peer does not respond in time. `facts_version`
    /// tells the peer which version of the report's `facts` this node already has. `key_proof` proves that
    /// this node has the file servers' key. Without that proof, the peer omits user accounts from the report.
    pub async fn report_of(
        &self,
        peer: NodeId,
        facts_version: u64,
        key_proof: Vec<u8>,
    ) -> Option<NodeReport> {
        let request =
            pb::ReportRequest { facts_version: Some(facts_version), key_proof, ..Default::default() };
        self.report(peer, request, REPORT_TIMEOUT).await
    }

    /// Asks a peer for its non-durable opens. Returns `None` if the peer cannot list them, or on a timeout.
    pub async fn non_durable_opens(&self, peer: NodeId) -> Option<NonDurableOpens> {
        let request = pb::ReportRequest { with_non_durable_opens: true, ..Default::default() };
        self.report(peer, request, REPORT_ON_OPENS_TIMEOUT).await?.non_durable_opens
    }

    /// Asks a peer what a move of `share` has to know. Returns `None` on a timeout.
    pub async fn report_on_share(&self, peer: NodeId, share: &statedb::ShareName) -> Option<NodeReport> {
        let request = pb::ReportRequest { share: share.to_string(), ..Default::default() };
        self.report(peer, request, REPORT_ON_OPENS_TIMEOUT).await
    }

    async fn report(
        &self,
        peer: NodeId,
        request: pb::ReportRequest,
        timeout: Duration,
    ) -> Option<NodeReport> {
        let mut peer = self.peers.control(peer.0)?;
        let request = pb::ReportRequest { envelope: Some(peer.envelope), ..request };
        network::within(timeout, peer.client.report(request)).await.ok()?.into_inner().report
    }
}

#[tonic::async_trait]
impl PeerRequests for PeerClient {
    fn reachable(&self) -> Box<dyn Iterator<Item = NodeId> + Send> {
        Box::new(self.liveness.reachable_peers())
    }

    fn has_heard(&self, node: NodeId, within: Duration) -> bool {
        let peer = self.liveness.peers().into_iter().find(|peer| peer.node == node);
        peer.and_then(|peer| peer.silent_for).is_some_and(|silent_for| silent_for < within)
    }

    fn own_address(&self) -> String {
        self.peers.own_address().to_owned()
    }

    async fn objects_to_fence(
        &self,
        peer: NodeId,
        address: &str,
        answerer: Option<NodeId>,
        timeout: Duration,
    ) -> Option<bool> {
        let mut peer = self.peers.answered_by(peer.0, address, answerer.map(|node| node.0))?;
        let request = pb::ReportRequest { envelope: Some(peer.envelope), ..Default::default() };
        match network::within(timeout, peer.client.report(request)).await {
            Ok(response) => Some(response.into_inner().report.is_none_or(|report| report.objects_to_fence)),
            Err(status) => {
                let of_transport = [
                    Code::Unavailable,
                    Code::DeadlineExceeded,
                    Code::Cancelled,
                    Code::Unknown,
                    Code::Internal,
                ];
                (!of_transport.contains(&status.code())).then_some(true)
            }
        }
    }

    async fn is_settled_at(
        &self,
        peer: NodeId,
        open: DurableFileId,
        applied: u64,
        timeout: Duration,
    ) -> bool {
        let request = pb::SettledRequest { durable_file_id: open.0, applied, ..Default::default() };
        self.confirms(peer, request, timeout).await
    }

    async fn are_writers_settled_at(&self, peer: NodeId, writers: Vec<u32>, timeout: Duration) -> bool {
        self.confirms(peer, pb::SettledRequest { writers, ..Default::default() }, timeout).await
    }

    async fn is_unused_at(&self, peer: NodeId, file: FileKey, timeout: Duration) -> bool {
        self.confirms(peer, pb::SettledRequest { file: Some(file.into()), ..Default::default() }, timeout)
            .await
    }

    async fn list_clients_to(&self, peer: NodeId, clients: Vec<pb::ConnectedClients>) -> bool {
        let Some(mut peer) = self.peers.bulk(peer.0) else { return false };
        let request = pb::ListClientsRequest { envelope: Some(peer.envelope), clients };
        network::within(REPORT_TIMEOUT, peer.client.list_clients(request)).await.is_ok()
    }
}

/// The peers of a node that has no network, for simulators. Every request goes unanswered.
pub struct SilentPeers;

#[tonic::async_trait]
impl PeerRequests for SilentPeers {
    fn reachable(&self) -> Box<dyn Iterator<Item = NodeId> + Send> {
        Box::new(std::iter::empty())
    }

    fn has_heard(&self, _: NodeId, _: Duration) -> bool {
        false
    }

    fn own_address(&self) -> String {
        String::new()
    }

    async fn objects_to_fence(&self, _: NodeId, _: &str, _: Option<NodeId>, _: Duration) -> Option<bool> {
        None
    }

    async fn is_settled_at(&self, _: NodeId, _: DurableFileId, _: u64, _: Duration) -> bool {
        false
    }

    async fn are_writers_settled_at(&self, _: NodeId, _: Vec<u32>, _: Duration) -> bool {
        false
    }

    async fn is_unused_at(&self, _: NodeId, _: FileKey, _: Duration) -> bool {
        false
    }

    async fn list_clients_to(&self, _: NodeId, _: Vec<pb::ConnectedClients>) -> bool {
        false
    }
}
