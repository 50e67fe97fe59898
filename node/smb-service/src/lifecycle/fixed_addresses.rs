//! Tells this machine's fixed addresses from those that keepalived, Pacemaker or CTDB moves.
//!
//! A second address in a subnet shows that addresses move. The address at which the other nodes reach this
//! one cannot. Nor, as a rule, does the first address of a subnet, if it has been there since the sidecar
//! started. IPv6 is left out, because there a machine gives itself further addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

use ipnet::IpNet;
use steering::public_addresses::interface::ipv4_addresses;
use support::os;
use support::program::stdout_of;

use crate::context::server_addresses::MachineAddresses;

const CTDB_TIMEOUT: Duration = Duration::from_secs(2);

/// How often `ctdb` is tried after each change of the addresses.
const CTDB_ATTEMPTS: u32 = 5;

/// What the earlier looks at the machine's addresses have shown.
pub(crate) struct FixedAddresses {
    /// The node's address in the cluster, with its port.
    own: String,
    resolved: Option<IpAddr>,
    /// The addresses that each look has found. `None` before the first.
    lasting: Option<BTreeSet<IpAddr>>,
    /// The addresses of the last look.
    last: Vec<IpNet>,
    ctdb_attempts_left: u32,
}

impl FixedAddresses {
    pub(crate) fn new(own: String) -> Self {
        Self { own, resolved: None, lasting: None, last: Vec::new(), ctdb_attempts_left: 0 }
    }

    pub(crate) async fn look(&mut self) -> MachineAddresses {
        let (own, resolved) = (self.own.clone(), self.resolved);
        let resolve = move || resolved.or_else(|| Some(own.to_socket_addrs().ok()?.next()?.ip()));
        let all;
        (self.resolved, all) = os::run_detached(move || (resolve(), ipv4_addresses())).await;
        let Ok(all) = all else { return MachineAddresses::default() };
        let has_second = has_second(&all);
        let all = Vec::from_iter(all.into_iter().map(|(_, network)| network));
        let present = BTreeSet::from_iter(all.iter().map(IpNet::addr));
        let lasting = self.lasting.get_or_insert_with(|| present.clone());
        lasting.retain(|address| present.contains(address));
        if all != self.last && all.len() > 1 {
            self.ctdb_attempts_left = CTDB_ATTEMPTS;
        }
        // CTDB often has a subnet to itself, so that its addresses come first there.
        if self.ctdb_attempts_left > 0 {
            self.ctdb_attempts_left -= 1;
            if let Ok(printed) = stdout_of(&["ctdb", "-X", "ip"], "", CTDB_TIMEOUT).await {
                self.ctdb_attempts_left = 0;
                printed
                    .split('|')
                    .flat_map(str::parse)
                    .for_each(|moving: IpAddr| _ = lasting.remove(&moving));
            }
        }
        self.last = all;
        MachineAddresses { fixed: fixed_of(&self.last, self.resolved, lasting), has_second }
    }
}

/// Two interfaces in one subnet, as for iSCSI's multipath, do not count.
fn has_second(all: &[(String, IpNet)]) -> bool {
    all.iter().any(|(name, first)| {
        all.iter().any(|(other_name, other)| {
            other.addr() != first.addr()
                && first.contains(&other.addr())
                && (other_name == name || other.prefix_len() == other.max_prefix_len())
        })
    })
}

fn fixed_of(all: &[IpNet], own: Option<IpAddr>, lasting: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
    let has_subnet = |it: &&IpNet| it.prefix_len() < it.max_prefix_len();
    let first_of = |subnet: &IpNet| match own.filter(|own| subnet.contains(own)) {
        Some(own) => Some(own),
        None => all.iter().filter(has_subnet).map(IpNet::addr).find(|it| subnet.contains(it)),
    };
    let first = all.iter().filter(has_subnet).filter_map(first_of);
    first.filter(|address| Some(*address) == own || lasting.contains(address)).collect()
}

#[test]
fn the_first_lasting_address_of_each_subnet_is_fixed() {
    for (all, arrived, expected) in [
        ("10.0.0.1/24 10.0.1.1/24", "", "10.0.0.1 10.0.1.1"),
        ("10.0.0.1/24 10.0.0.9/32", "", "10.0.0.1"),
        ("10.0.0.9/24 10.0.0.1/24", "", "10.0.0.1"),
        ("10.0.0.1/24 10.0.1.1/24 10.0.1.9/24 10.0.2.1/24", "", "10.0.0.1 10.0.1.1 10.0.2.1"),
        ("10.0.0.1/24 10.0.1.8/24 10.0.1.9/24", "10.0.1.8", "10.0.0.1"),
        ("10.0.0.1/24 10.0.0.9/24 10.0.1.9/32", "", "10.0.0.1"),
    ] {
        let networks = Vec::from_iter(all.split(' ').map(|it| it.parse::<IpNet>().unwrap()));
        let lasting = networks.iter().map(IpNet::addr).filter(|it| it.to_string() != arrived).collect();
        let fixed = fixed_of(&networks, "10.0.0.1".parse().ok(), &lasting);
        assert_eq!(Vec::from_iter(fixed.iter().map(IpAddr::to_string)).join(" "), expected, "{all}");
    }
}

#[test]
fn a_second_interface_in_a_subnet_shows_no_address_that_moves() {
    for (name, other, expected) in
        [("eth0", "10.0.0.9/24", true), ("vrrp.1", "10.0.0.9/32", true), ("eth1", "10.0.0.9/24", false)]
    {
        let all =
            [("eth0", "10.0.0.1/24"), (name, other)].map(|(name, it)| (name.into(), it.parse().unwrap()));
        assert_eq!(has_second(&all), expected, "{name}");
    }
}
