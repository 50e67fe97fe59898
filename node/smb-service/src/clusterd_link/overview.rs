//! Builds an overview of the cluster. `clusterd` uses it to answer queries from the `ctdb` command and from
//! the witness service.

use std::time::Duration;

use cluster::config::Peer;
use proto::pb::clusterd::v1 as pb;
use statedb::NodeId;
use steering::public_addresses::PublicAddressConfig;
use steering::public_addresses::config::key;
use tokio::net::lookup_host;
use tokio::time::sleep;

use super::Clusterd;

/// How often the names of new nodes are resolved.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

impl Clusterd {
    /// Describes the file servers, and says which node holds each public address.
    pub(super) fn overview(&self) -> pb::Overview {
        let has_quorum = self.replica.has_quorum();
        let describe = |peer: Peer| Some((peer.id, self.describe_node(&peer)?));
        let nodes = self.replica.members().entries().filter_map(describe).collect();
        self.replica.read(|state| {
            let holder = |entry: &PublicAddressConfig| {
                let owner = state.address_owner(&key(&entry.address))?;
                Some((entry.address.to_string(), owner.node.0))
            };
            let holders = self.public_addresses.get().iter().filter_map(holder).collect();
            let oldest = state.databases().cluster().members.iter().find(|member| !member.is_expelled);
            let leader = oldest.filter(|_| has_quorum).map(|member| member.node.0);
            pb::Overview { nodes, holders, leader }
        })
    }

    /// Describes one node. Returns `None` if the node has neither an SMB service nor a `clusterd` member.
    fn describe_node(&self, peer: &Peer) -> Option<pb::NodeOverview> {
        let id = NodeId(peer.id);
        let ip = self.ips.borrow().get(&peer.address).cloned().unwrap_or_default();
        let is_reachable = self.replica.is_reachable(id);
        let has_failed = self.unhealthy.borrow().contains(&id.0);
        self.replica.read(|state| {
            let node = state.node(id);
            let is_member = state.databases().cluster().member(id).is_some();
            let is_drained = node.is_some_and(|node| {
                node.drained_at.is_some() && !node.is_drained_for(statedb::DrainCause::Unhealthy)
            });
            let is_healthy = node
                .is_some_and(|node| node.can_serve() && !node.is_drained_for(statedb::DrainCause::Unhealthy))
                && !has_failed;
            let overview = pb::NodeOverview { ip, is_reachable, is_member, is_drained, is_healthy };
            (node.is_some() || is_member).then_some(overview)
        })
    }

    /// Resolves the host name of each new node, because the overview needs IP addresses. Never returns.
    pub(super) async fn resolve_names(&self) {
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
}
