//! What follows from clients that do not use the public address of their share.

use proto::pb::ops::v1::{Finding, NodeReport};
use statedb::Site;

use crate::evidence::{Address, Evidence};
use crate::node::Node;
use crate::topic::Topic;

impl Evidence<'_> {
    /// The public addresses through which clients reach a share.
    pub(crate) fn addresses_of(&self, share: &str) -> Vec<&Address> {
        let lists = |address: &Address| address.shares.iter().any(|it| it == share);
        let is_listed = self.addresses.iter().any(lists);
        let leads_there = |address: &&Address| match is_listed {
            true => lists(address),
            false => address.shares.is_empty() || share.is_empty(),
        };
        self.addresses.iter().filter(leads_there).collect()
    }

    /// A public address that refuses the clients of a share, and the other node that serves the share.
    pub(crate) fn refusing_address(&self, share: &str) -> Option<(&Address, &Node)> {
        let owner = self.serving.get(share).filter(|_| self.current_site(share) == Site::MAIN)?;
        let serving = self.nodes.iter().find(|node| node.node_id == owner.node_id)?;
        // A move assigns a share to a node before any client uses it there.
        let is_only_pinned = self.placements.get(share).is_some_and(|it| it.pinned.is_some())
            && self.census.is_none_or(|census| !census.shares.contains_key(share));
        if !serving.up || serving.drain.is_some() || is_only_pinned {
            return None;
        }
        let is_elsewhere = |address: &&Address| address.holder.is_some_and(|node| node != owner.node_id);
        Some((self.addresses_of(share).into_iter().find(is_elsewhere)?, serving))
    }

    /// The number of opens that are lost with their node, because their clients use its fixed address.
    pub(crate) fn opens_at_fixed_addresses(&self) -> u64 {
        self.census.map_or(0, |census| census.at_fixed_addresses.values().sum())
    }
}

/// Returns a finding if the clients of `node` may or may not reach another node. If no address is known to
/// move, a fixed one is in doubt too, because it may be behind a load balancer.
pub(crate) fn unverified(node: &Node, all: &[Node]) -> Option<Finding> {
    let report = node.report.as_ref().filter(|_| !node.is_remote)?;
    let mut reports = all.iter().filter(|node| !node.is_remote).filter_map(|node| node.report.as_ref());
    let is_in_doubt = report.has_clients_at_unknown_addresses
        || (!report.clients_at_fixed_addresses.is_empty() && !reports.any(|it| it.has_moving_addresses));
    let text = if is_in_doubt {
        "it has clients at an address that is not known to lead to another server after a failure: add a public address, or list the addresses of your own failover in [samba] failover_addresses, see docs/operating/addresses.md"
    } else {
        &format!(
            "no other server is known to take over its address {}: start or correct keepalived, Pacemaker or CTDB there",
            address_without_successor(node, all)?
        )
    };
    Some(Topic::Untried.finding(text))
}

/// An address that another program gives to `node`, and to none of the other servers in service.
fn address_without_successor<'a>(node: &'a Node, all: &[Node]) -> Option<&'a String> {
    let may_succeed =
        |it: &&Node| it.node_id != node.node_id && it.has_samba() && !it.is_remote && it.drain.is_none();
    let others = Vec::from_iter(all.iter().filter(may_succeed).flat_map(|it| &it.report));
    let knows = |other: &NodeReport, address| match other.managed_addresses.is_empty() {
        true => other.has_moving_addresses,
        false => other.managed_addresses.contains(address),
    };
    // The lack of any other server has its own finding.
    let mut own = node.report.as_ref().filter(|_| !others.is_empty())?.managed_addresses.iter();
    own.find(|address| !others.iter().any(|other| knows(other, address)))
}

/// The findings about clients that are known to use the wrong address.
pub(crate) fn findings(evidence: &Evidence<'_>) -> Vec<Finding> {
    let refusing = evidence.serving.keys().filter_map(|share| {
        let (Address { address, .. }, Node { node_id, .. }) = evidence.refusing_address(share)?;
        let text = format!(
            "the public address {address} refuses the clients of share {share}, because node {node_id} serves the share at another address: drain that node, and lead its clients to {address}"
        );
        Some(Finding { node_ids: vec![*node_id], ..Topic::Clients.in_shares([share], text) })
    });
    let at_fixed_addresses = evidence.census.iter().flat_map(|census| &census.at_fixed_addresses);
    let stranded = at_fixed_addresses.map(|(node_id, opens)| {
        let handles = if *opens == 1 { "1 handle".to_owned() } else { format!("{opens} handles") };
        let text = format!(
            "{handles} would be lost with node {node_id}, whose fixed address does not move: find the clients with `holdfast handles`, and lead them to a public address"
        );
        Finding { node_ids: vec![*node_id], ..Topic::Clients.finding(text) }
    });
    refusing.chain(stranded).collect()
}
