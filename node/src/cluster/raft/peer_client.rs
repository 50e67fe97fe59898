//! Requests to other nodes that do not concern Raft. [`PeerRequestHandler`](super::PeerRequestHandler)
//! handles them there.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::pb::ops::v1::NodeReport;
use proto::pb::raft::v1 as pb;
use statedb::{DurableFileId, NodeId};

use super::network::{self, Peers};
use crate::cluster::liveness::Liveness;

/// How long a node may take to report on itself. It only reads a few values.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a report that lists non-durable opens, which are read from the databases of a busy `smbd`.
/// The operator's command waits for 5 s.
const REPORT_ON_OPENS_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a node may take to report on itself, with or without its opens that are not durable.
#[must_use]
pub fn report_within(with_non_durable_opens: bool) -> Duration {
    if with_non_durable_opens { REPORT_ON_OPENS_TIMEOUT } else { REPORT_TIMEOUT }
}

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

    /// Asks a peer whether the records of an open are settled. Returns false if
    /// there is no response within `timeout`.
    pub async fn is_settled_at(
        self,
        peer: NodeId,
        open: DurableFileId,
        applied: u64,
        timeout: Duration,
    ) -> bool {
        let Some(mut peer) = self.peers.control(peer.0) else { return false };
        let envelope = Some(peer.envelope);
        let request = pb::SettledRequest { envelope, durable_file_id: open.0, applied };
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

    /// Asks all peers that are reachable about themselves. A peer that does not respond in time is left out.
    /// Only the report of `with_non_durable_opens` has the opens that are not durable.
    pub async fn reports(self, with_non_durable_opens: Option<NodeId>) -> BTreeMap<NodeId, NodeReport> {
        let asked =
            self.reachable().filter_map(|peer| self.peers.control(peer.0)).map(|mut peer| async move {
                let node = NodeId(peer.envelope.to);
                let with_non_durable_opens = with_non_durable_opens == Some(node);
                let request = pb::ReportRequest { envelope: Some(peer.envelope), with_non_durable_opens };
                let within = report_within(with_non_durable_opens);
                let answer = network::within(within, peer.client.report(request)).await;
                answer.ok()?.into_inner().report.map(|report| (node, report))
            });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }
}
