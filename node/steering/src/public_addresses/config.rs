//! Defines the options of a public address, validates them, and groups the addresses that must stay on the
//! same node.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use cluster::config::Peer;
use ipnet::IpNet;
use proto::pb::ops::v1 as pb;
use serde::{Deserialize, Serialize};
use statedb::{NodeId, PublicAddress, ShareName};

use super::interface_name::InterfaceName;

/// An address to which clients connect.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct PublicAddressConfig {
    /// The address.
    pub address: IpAddr,
    /// The shares that clients reach through this address. Defaults to all shares that no other address
    /// lists.
    #[serde(default)]
    pub shares: BTreeSet<String>,
    /// The node that has priority when the address is free.
    pub preferred_node: Option<u64>,
    /// The prefix length of the address's subnet, in bits. It is required if a node has no fixed address in
    /// that subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<u8>,
    /// The network interface for the address. Defaults to the interface with a fixed address in the same
    /// subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<InterfaceName>,
}

impl PublicAddressConfig {
    /// The address with its prefix. `None` without a valid prefix.
    pub fn subnet(&self) -> Option<IpNet> {
        IpNet::new(self.address, self.prefix.filter(|prefix| *prefix > 0)?).ok()
    }

    /// Formats this entry as a TOML inline table for `[cluster] public_addresses`.
    pub fn to_toml(&self) -> String {
        let shares = serde_json::Value::from_iter(self.shares.iter().cloned());
        let mut keys = vec![format!("address = \"{}\"", self.address)];
        keys.extend(self.prefix.map(|prefix| format!("prefix = {prefix}")));
        keys.extend(self.interface.as_ref().map(|name| format!("interface = \"{name}\"")));
        keys.extend((!self.shares.is_empty()).then(|| format!("shares = {shares}")));
        keys.extend(self.preferred_node.map(|node| format!("preferred_node = {node}")));
        format!("{{ {} }}", keys.join(", "))
    }

    fn prefix_problem(&self) -> Option<String> {
        let address = self.address;
        let prefix = self.prefix?;
        let bits = IpNet::from(address).max_prefix_len();
        let Some(subnet) = self.subnet() else {
            return Some(format!("the prefix of {address} must be between 1 and {bits}, not {prefix}"));
        };
        // Reject the subnet's network and broadcast addresses, except in subnets of one or two addresses,
        // where all are usable (RFC 3021, RFC 6164).
        let is_reserved = address == subnet.network() || (address.is_ipv4() && address == subnet.broadcast());
        (is_reserved && prefix < bits - 1)
            .then(|| format!("{subnet} stands for the whole subnet: choose a free address in it"))
    }

    /// Checks this entry against the cluster's members, and returns one message for each conflict.
    pub(super) fn problems_with(&self, members: &[Peer]) -> Vec<String> {
        let address = self.address;
        let mut problems = Vec::new();
        let mut fixed = members.iter().filter_map(|member| member.address.parse::<SocketAddr>().ok());
        if fixed.any(|fixed| fixed.ip() == address) {
            problems.push(format!("{address} is the fixed address of a node, which never moves"));
        }
        if let Some(node) = self.preferred_node.filter(|node| members.iter().all(|member| member.id != *node))
        {
            problems.push(format!("{address} prefers node {node}, and the cluster has no such node"));
        }
        problems
    }
}

impl From<IpAddr> for PublicAddressConfig {
    fn from(address: IpAddr) -> Self {
        Self { address, shares: BTreeSet::new(), preferred_node: None, prefix: None, interface: None }
    }
}

/// Parses `ADDRESS` or `ADDRESS/PREFIX`.
impl FromStr for PublicAddressConfig {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("{text:?} is not an IP address such as 192.0.2.10 or 192.0.2.10/24");
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix.parse().map_err(|_| malformed())?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().map_err(|_| malformed())?;
        let parsed = Self { prefix, ..address.into() };
        parsed.prefix_problem().map_or(Ok(parsed), Err)
    }
}

impl From<&PublicAddressConfig> for pb::PublicAddress {
    fn from(entry: &PublicAddressConfig) -> Self {
        Self {
            address: entry.subnet().map_or_else(|| entry.address.to_string(), |subnet| subnet.to_string()),
            interface: entry.interface.as_ref().map(ToString::to_string),
            shares: entry.shares.iter().cloned().collect(),
            preferred_node: entry.preferred_node,
        }
    }
}

impl TryFrom<pb::PublicAddress> for PublicAddressConfig {
    type Error = String;

    fn try_from(message: pb::PublicAddress) -> Result<Self, String> {
        Ok(Self {
            interface: message.interface.map(InterfaceName::try_from).transpose()?,
            shares: message.shares.into_iter().collect(),
            preferred_node: message.preferred_node,
            ..message.address.parse()?
        })
    }
}

/// The addresses that must be on the node that serves `share`.
pub fn leading_to(configured: &[PublicAddressConfig], share: &ShareName) -> BTreeSet<IpAddr> {
    groups(configured)
        .into_iter()
        .filter(|group| group.has_share(share))
        .flat_map(|it| it.addresses)
        .collect()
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

/// Puts each address in a group of its own. Addresses can move independently if all nodes can serve a share
/// at once.
pub(crate) fn separate(addresses: &[PublicAddressConfig]) -> Vec<AddressGroup> {
    addresses.iter().map(AddressGroup::of).collect()
}

/// Validates `[cluster] public_addresses`, and returns one message for each invalid value. `members` are the
/// nodes of the cluster. `are_separate` is true if each share is served by only one node's Samba at a time.
pub fn problems(addresses: &[PublicAddressConfig], members: &[Peer], are_separate: bool) -> Vec<String> {
    let mut problems = problems_in_any_cluster(addresses);
    problems.extend(addresses.iter().flat_map(|entry| entry.problems_with(members)));
    if are_separate {
        problems.extend(conflicting_preferences(addresses));
    }
    problems.iter().map(|problem| format!("[cluster] public_addresses: {problem}")).collect()
}

/// Validates an address list, using only the checks that do not depend on which nodes are in the cluster. A
/// list that passes therefore still passes after nodes join or leave.
pub(super) fn problems_in_any_cluster(addresses: &[PublicAddressConfig]) -> Vec<String> {
    if addresses.len() > PublicAddress::COUNT_MAX {
        return vec![format!(
            "{} addresses given; {} are possible",
            addresses.len(),
            PublicAddress::COUNT_MAX
        )];
    }
    let mut problems = Vec::from_iter(addresses.iter().filter_map(PublicAddressConfig::prefix_problem));
    let mut seen = BTreeSet::new();
    for PublicAddressConfig { address, .. } in addresses {
        if !seen.insert(address) {
            problems.push(format!("{address} is given twice"));
        }
        if !can_be_public(address) {
            problems.push(format!("clients on other machines cannot connect to {address}"));
        }
    }
    problems
}

/// Finds the groups of addresses that must stay together on one node. Returns a message for each group in
/// which the addresses have different preferred nodes. Such a conflict matters only if each share is served
/// by one node at a time.
pub(super) fn conflicting_preferences(addresses: &[PublicAddressConfig]) -> Vec<String> {
    let conflict = |group: &AddressGroup| {
        let together = addresses.iter().filter(|address| group.addresses.contains(&address.address));
        let preferred: BTreeSet<_> = together.filter_map(|address| address.preferred_node).collect();
        (preferred.len() > 1).then(|| {
            format!(
                "{} have a share in common and must stay on one node, but have different preferred nodes: {}",
                listed(&group.addresses),
                listed(&preferred)
            )
        })
    };
    groups(addresses).iter().filter_map(conflict).collect()
}

fn can_be_public(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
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
    fn an_address_is_parsed_with_or_without_a_prefix() {
        let prefix = |text: &str| text.parse::<PublicAddressConfig>().map(|entry| entry.prefix);
        assert_eq!(prefix("192.0.2.10"), Ok(None));
        assert_eq!(prefix("192.0.2.10/31"), Ok(Some(31)));
        assert_eq!(prefix("2001:db8::10/64"), Ok(Some(64)));
        for wrong in
            ["files", "192.0.2.10/", "192.0.2.10/0", "192.0.2.10/33", "192.0.2.0/24", "192.0.2.255/24"]
        {
            assert!(prefix(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_file_and_the_api_keep_every_option() {
        let table = r#"{ address = "192.0.2.10", prefix = 24, interface = "eth1", shares = ["a"], preferred_node = 2 }"#;
        let entry = addresses(table).remove(0);
        assert_eq!(entry.to_toml(), table);
        assert_eq!(PublicAddressConfig::try_from(pb::PublicAddress::from(&entry)), Ok(entry));
    }

    #[test]
    fn every_problem_of_an_address_list_is_reported() {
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
