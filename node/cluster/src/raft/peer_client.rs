//! Requests to other nodes that do not concern Raft. [`PeerRequestHandler`](super::PeerRequestHandler)
//! handles them there.

use std::time::Duration;

use proto::pb::ops::v1::{NodeReport, NonDurableOpens};
use proto::pb::raft::v1 as pb;
use statedb::{DurableFileId, NodeId};
use tonic::{Code, Status};

use super::network::{self, Peers};
use crate::liveness::Liveness;

/// How long a node may take to report on itself. It only reads a few values.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a report that lists non-durable opens, which are read from the databases of a busy `smbd`.
/// The operator's command waits for 5 s.
pub const REPORT_ON_OPENS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node may take to sign a certificate, and to sync its record.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends requests that do not concern Raft.
#[derive(Clone, Copy)]
pub struct PeerClient<'a> {
    pub(super) peers: &'a Peers,
    pub(super) liveness: &'a Liveness,
}

impl PeerClient<'_> {
    /// The peers that are reachable.
    pub fn reachable(self) -> impl Iterator<Item = NodeId> + use<> {
        self.liveness.peers().into_iter().filter(|peer| peer.is_reachable).map(|peer| peer.node)
    }

    /// Whether this node itself has had a heartbeat of a peer within this time.
    pub fn has_heard(self, node: NodeId, within: Duration) -> bool {
        let peer = self.liveness.peers().into_iter().find(|peer| peer.node == node);
        peer.and_then(|peer| peer.silent_for).is_some_and(|silent_for| silent_for < within)
    }

    /// The address at which the peers reach this node, according to this node's own files.
    pub fn own_address(self) -> String {
        self.peers.own_address().to_owned()
    }

    /// Asks the sidecar at an address whether it objects to the fence of `peer`. `None` if none responds
    /// within `timeout`. Does not depend on the membership, which the leader can forge.
    ///
    /// Only a response with the certificate of `answerer` counts, or with that of any node if it is `None`. A
    /// refusal is an objection, because the machine is alive.
    pub async fn objects_to_fence(
        self,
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

    /// Asks a peer whether the records of an open are settled. Returns false if
    /// there is no response within `timeout`.
    pub async fn is_settled_at(
        self,
        peer: NodeId,
        open: DurableFileId,
        applied: u64,
        timeout: Duration,
    ) -> bool {
        let request = pb::SettledRequest { durable_file_id: open.0, applied, ..Default::default() };
        self.confirms(peer, request, timeout).await
    }

    /// Asks a peer to confirm that no late write can come from these processes. Returns false if there is no
    /// response within `timeout`.
    pub async fn are_writers_settled_at(self, peer: NodeId, writers: Vec<u32>, timeout: Duration) -> bool {
        self.confirms(peer, pb::SettledRequest { writers, ..Default::default() }, timeout).await
    }

    async fn confirms(self, peer: NodeId, mut request: pb::SettledRequest, timeout: Duration) -> bool {
        let Some(mut peer) = self.peers.control(peer.0) else { return false };
        request.envelope = Some(peer.envelope);
        let response = network::within(timeout, peer.client.settled(request)).await;
        response.is_ok_and(|response| response.into_inner().is_settled)
    }

    /// Tells a peer which clients are connected to the SMB service of this node.
    /// Returns whether the peer has the list.
    pub async fn list_clients_to(self, peer: NodeId, clients: Vec<pb::ConnectedClients>) -> bool {
        let Some(mut peer) = self.peers.bulk(peer.0) else { return false };
        let request = pb::ListClientsRequest { envelope: Some(peer.envelope), clients };
        network::within(REPORT_TIMEOUT, peer.client.list_clients(request)).await.is_ok()
    }

    /// Asks a peer to extend this node's certificate. `None` if the peer lacks the key of the CA.
    pub(crate) async fn renew_certificate(
        self,
        peer: NodeId,
        serial: Vec<u8>,
    ) -> Result<Option<String>, Status> {
        let Some(mut peer) = self.peers.control(peer.0) else { return Ok(None) };
        let request = pb::RenewCertificateRequest { envelope: Some(peer.envelope), serial };
        let response = network::within(RENEWAL_TIMEOUT, peer.client.renew_certificate(request)).await?;
        Ok(response.into_inner().certificate)
    }

    /// Asks a peer about itself. `None` if it does not respond in time. `facts_version` is the version of its
    /// facts that this node already has. See `ReportRequest.key_proof`.
    pub async fn report_of(self, peer: NodeId, facts_version: u64, key_proof: Vec<u8>) -> Option<NodeReport> {
        let request =
            pb::ReportRequest { facts_version: Some(facts_version), key_proof, ..Default::default() };
        self.report(peer, request, REPORT_TIMEOUT).await
    }

    /// Asks a peer for its non-durable opens. `None` if the peer cannot list them, or on a timeout.
    pub async fn non_durable_opens(self, peer: NodeId) -> Option<NonDurableOpens> {
        let request = pb::ReportRequest { with_non_durable_opens: true, ..Default::default() };
        self.report(peer, request, REPORT_ON_OPENS_TIMEOUT).await?.non_durable_opens
    }

    async fn report(self, peer: NodeId, request: pb::ReportRequest, timeout: Duration) -> Option<NodeReport> {
        let mut peer = self.peers.control(peer.0)?;
        let request = pb::ReportRequest { envelope: Some(peer.envelope), ..request };
        network::within(timeout, peer.client.report(request)).await.ok()?.into_inner().report
    }
}
