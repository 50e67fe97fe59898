//! `[cluster] public_addresses`: the addresses, and their grouping.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use cluster::config::Peer;
use serde::{Deserialize, Serialize};
use statedb::{NodeId, PublicAddress, ShareName};

/// An address to which clients connect.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct PublicAddressConfig {
    /// The address.
    pub address: IpAddr,
    /// The shares that clients reach through it. Defaults to all shares that no other address lists.
    #[serde(default)]
    pub shares: BTreeSet<String>,
    /// The node that has priority when the address is free.
    pub preferred_node: Option<u64>,
}

/// Addresses that stay together at one node, because clients reach the same shares through them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AddressGroup {
    /// The addresses of the group. Never empty.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// The group's shares. If `has_others` is true, the set is inverted: the group has all shares except
    /// these.
    shares: BTreeSet<ShareName>,
    has_others: bool,
    pub(crate) preferred_node: Option<NodeId>,
}

impl AddressGroup {
    fn of(address: &PublicAddressConfig) -> Self {
        Self {
            addresses: [address.address].into(),
            shares: address.shares.iter().map(|share| ShareName::new(share)).collect(),
            has_others: address.shares.is_empty(),
            preferred_node: address.preferred_node.map(NodeId),
        }
    }

    /// Whether clients use a share through these addresses.
    pub(crate) fn has_share(&self, share: &ShareName) -> bool {
        self.shares.contains(share) != self.has_others
    }

    fn overlaps(&self, other: &Self) -> bool {
        (self.has_others && other.has_others) || !self.shares.is_disjoint(&other.shares)
    }

    fn join(&mut self, other: Self) {
        self.addresses.extend(other.addresses);
        self.shares.extend(other.shares);
        self.preferred_node = other.preferred_node.or(self.preferred_node);
    }
}

/// The key of an address in the replicated state.
pub fn key(address: &IpAddr) -> PublicAddress {
    PublicAddress::new(&address.to_string())
}

/// Partitions the addresses so that each share belongs to one group.
pub(crate) fn groups(addresses: &[PublicAddressConfig]) -> Vec<AddressGroup> {
    let mut groups: Vec<AddressGroup> = Vec::new();
    for address in addresses {
        let mut group = AddressGroup::of(address);
        let (together, others): (Vec<_>, _) = groups.into_iter().partition(|other| group.overlaps(other));
        together.into_iter().for_each(|other| group.join(other));
        groups = others;
        groups.push(group);
    }
    let named: BTreeSet<_> = groups.iter().flat_map(|group| &group.shares).cloned().collect();
    for group in groups.iter_mut().filter(|group| group.has_others) {
        group.shares.clone_from(&named);
    }
    groups
}

/// One group per address, for SMB servers that serve a share concurrently.
pub(crate) fn separate(addresses: &[PublicAddressConfig]) -> Vec<AddressGroup> {
    addresses.iter().map(AddressGroup::of).collect()
}

/// One message for each invalid value. `members` are the nodes of the cluster.
pub fn problems(addresses: &[PublicAddressConfig], members: &[Peer], has_samba: bool) -> Vec<String> {
    let mut problems = Vec::new();
    let mut require = |holds: bool, what: String| {
        if !holds {
            problems.push(format!("[cluster] public_addresses: {what}"));
        }
    };
    require(
        addresses.len() <= PublicAddress::COUNT_MAX,
        format!("{} given; {} are possible", addresses.len(), PublicAddress::COUNT_MAX),
    );
    let own_addresses = members.iter().filter_map(|member| member.address.parse::<SocketAddr>().ok());
    let own_addresses: BTreeSet<_> = own_addresses.map(|address| address.ip()).collect();
    let mut seen = BTreeSet::new();
    for PublicAddressConfig { address, preferred_node, .. } in addresses {
        require(seen.insert(address), format!("{address} is given twice"));
        require(can_be_public(address), format!("clients on other machines cannot connect to {address}"));
        require(
            !own_addresses.contains(address),
            format!("{address} is the fixed address of a node, which never moves"),
        );
        if let Some(node) = preferred_node {
            let is_member = members.iter().any(|member| member.id == *node);
            require(is_member, format!("{address} prefers node {node}, and the cluster has no such node"));
        }
    }
    // Separate Sambas do not serve a share at the same time.
    for group in groups(addresses).iter().filter(|_| has_samba) {
        let together = addresses.iter().filter(|address| group.addresses.contains(&address.address));
        let preferred: BTreeSet<_> = together.filter_map(|address| address.preferred_node).collect();
        require(
            preferred.len() <= 1,
            format!(
                "{} have a share in common and must stay on one node, but have different preferred nodes: {}",
                listed(&group.addresses),
                listed(&preferred)
            ),
        );
    }
    problems
}

fn can_be_public(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(address.is_loopback() || address.is_multicast() || address.is_unspecified() || is_link_local)
}

/// A canonical form of the addresses, for comparison between nodes. Empty if there are none.
pub fn text(addresses: &[PublicAddressConfig]) -> String {
    let mut addresses: Vec<_> = addresses.iter().collect();
    addresses.sort_by_key(|address| address.address);
    let text = serde_json::to_string(&addresses).ok().filter(|_| !addresses.is_empty());
    text.unwrap_or_default()
}

/// The values, with commas between them.
fn listed(values: &BTreeSet<impl ToString>) -> String {
    values.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::super::tests::addresses;
    use super::*;

    fn members() -> Vec<Peer> {
        (1..=3).map(|id| Peer::unnamed(id, format!("192.0.2.{id}:7400"))).collect()
    }

    #[test]
    fn addresses_with_common_shares_stay_together() {
        let list = r#"{ address = "192.0.2.10" }, { address = "192.0.2.11", shares = ["a"] },
                      { address = "192.0.2.12", shares = ["B", "c"] }, { address = "192.0.2.13" },
                      { address = "192.0.2.14", shares = ["A", "b"] }"#;
        let groups = groups(&addresses(list));
        let found: Vec<_> = groups.iter().map(|group| listed(&group.addresses)).collect();
        assert_eq!(found, ["192.0.2.10, 192.0.2.13", "192.0.2.11, 192.0.2.12, 192.0.2.14"]);
        let shares = ["a", "c", "home"].map(ShareName::new);
        let of_group = |group: &AddressGroup| shares.each_ref().map(|share| group.has_share(share));
        assert_eq!([of_group(&groups[0]), of_group(&groups[1])], [[false, false, true], [true, true, false]]);
        assert_eq!(separate(&addresses(list)).len(), 5);
    }

    #[test]
    fn every_problem_is_named() {
        let list = r#"{ address = "192.0.2.10", preferred_node = 1 }, { address = "192.0.2.10" },
                      { address = "192.0.2.11", preferred_node = 2 },
                      { address = "192.0.2.3", shares = ["a"] },
                      { address = "fe80::1", shares = ["b"], preferred_node = 7 }"#;
        let problems = problems(&addresses(list), &members(), true);
        for expected in [
            "192.0.2.10 is given twice",
            "cannot connect to fe80::1",
            "192.0.2.3 is the fixed address of a node",
            "fe80::1 prefers node 7",
            "192.0.2.10, 192.0.2.11 have a share in common and must stay on one node, but have different preferred nodes: 1, 2",
        ] {
            assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:#?}");
        }
        assert_eq!(problems.len(), 5, "{problems:#?}");
    }
}
