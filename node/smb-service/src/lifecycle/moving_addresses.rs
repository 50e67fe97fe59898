//! Looks for the addresses of this machine that keepalived, Pacemaker or CTDB moves.
//!
//! CTDB lists its addresses. The other two add theirs to a subnet in which the machine has a fixed one. So
//! does an administrator who keeps an old server's address, so a second address counts only if it has arrived
//! since the sidecar started, or if one of these programs runs. IPv6 is left out, because there a machine
//! gives itself further addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

use ipnet::IpNet;
use steering::public_addresses::interface::ipv4_addresses;
use support::program::stdout_of;
use support::{os, processes};

use crate::context::server_addresses::MachineAddresses;

const CTDB_TIMEOUT: Duration = Duration::from_secs(2);

/// How often `ctdb` is tried after each change of the addresses.
const CTDB_ATTEMPTS: u32 = 5;

const MANAGERS: [&str; 2] = ["keepalived", "pacemakerd"];

/// An address with the name of its interface.
type Address = (String, IpNet);

/// What the earlier looks at the machine's addresses have shown.
#[derive(Default)]
pub(crate) struct Search {
    /// The node's address in the cluster, with its port.
    own: String,
    resolved: Option<IpAddr>,
    /// The addresses that each look has found. `None` before the first.
    lasting: Option<BTreeSet<IpAddr>>,
    /// The addresses of the last look.
    last: Vec<Address>,
    /// The addresses to which clients have been connected. A new one may be an IPv6 address of CTDB.
    used: BTreeSet<IpAddr>,
    has_manager: bool,
    of_ctdb: BTreeSet<IpAddr>,
    ctdb_attempts_left: u32,
}

impl Search {
    pub(crate) fn new(own: String) -> Self {
        Self { own, ..Self::default() }
    }

    /// `used` has the addresses to which clients are connected.
    pub(crate) async fn look(&mut self, used: &BTreeSet<IpAddr>) -> MachineAddresses {
        let (own, resolved) = (self.own.clone(), self.resolved);
        let resolve = move || resolved.or_else(|| Some(own.to_socket_addrs().ok()?.next()?.ip()));
        let all;
        (self.resolved, all) = os::run_detached(move || (resolve(), ipv4_addresses())).await;
        let Ok(all) = all else { return MachineAddresses::default() };
        let present = BTreeSet::from_iter(all.iter().map(|(_, network)| network.addr()));
        self.lasting.get_or_insert_with(|| present.clone()).retain(|address| present.contains(address));
        if all != self.last || !used.is_subset(&self.used) {
            let is_running = || processes::named(|name| MANAGERS.contains(&name)).next().is_some();
            self.has_manager = os::run_detached(is_running).await;
            self.ctdb_attempts_left = CTDB_ATTEMPTS;
            self.used.extend(used);
            self.last = all;
        }
        if self.ctdb_attempts_left > 0 {
            self.ctdb_attempts_left -= 1;
            if let Ok(printed) = stdout_of(&["ctdb", "-X", "ip"], "", CTDB_TIMEOUT).await {
                self.ctdb_attempts_left = 0;
                self.of_ctdb = printed.split('|').flat_map(str::parse).collect();
            }
        }
        self.judge()
    }

    fn judge(&self) -> MachineAddresses {
        let mut known =
            MachineAddresses { fixed: self.resolved.into_iter().collect(), moving: self.of_ctdb.clone() };
        for (name, network) in &self.last {
            let address = network.addr();
            let Some((first_name, first)) = self.first_in_subnet_of(address) else { continue };
            // Two interfaces in one subnet, as for iSCSI's multipath, do not count.
            let is_second = first.addr() != address && (first_name == name || !has_subnet(network));
            let has_arrived = self.lasting.as_ref().is_some_and(|lasting| !lasting.contains(&address));
            if !is_second || !(has_arrived || self.has_manager) || known.fixed.contains(&address) {
                continue;
            }
            known.moving.insert(address);
            // A subnet may have only addresses that move.
            if self.lasting.as_ref().is_some_and(|lasting| lasting.contains(&first.addr())) && has_arrived {
                known.fixed.insert(first.addr());
            }
        }
        known
    }

    /// The node's own address counts as the first of its subnet.
    fn first_in_subnet_of(&self, address: IpAddr) -> Option<&Address> {
        let subnets = self.last.iter().filter(|(_, it)| has_subnet(it) && it.contains(&address));
        subnets.min_by_key(|(_, it)| Some(it.addr()) != self.resolved)
    }
}

fn has_subnet(network: &IpNet) -> bool {
    network.prefix_len() < network.max_prefix_len()
}

#[test]
fn an_address_moves_only_if_something_shows_that() {
    // The node's own address is 10.0.0.1. A plus marks an address that has arrived.
    for (others, has_manager, moving, fixed) in [
        ("eth0:10.0.0.9/24+", false, "10.0.0.9", ""),
        ("eth0:10.0.0.9/24", true, "10.0.0.9", ""),
        ("eth0:10.0.0.9/24", false, "", ""),
        ("vrrp:10.0.0.9/32+", false, "10.0.0.9", ""),
        ("eth1:10.0.0.9/24+", true, "", ""),
        ("eth1:10.0.1.9/24+", true, "", ""),
        ("eth1:10.0.1.9/32+", true, "", ""),
        ("eth1:10.0.1.1/24 eth1:10.0.1.9/24+", false, "10.0.1.9", "10.0.1.1"),
        ("eth1:10.0.1.8/24+ eth1:10.0.1.9/24+", false, "10.0.1.9", ""),
    ] {
        let (mut last, mut lasting) = (Vec::new(), BTreeSet::new());
        for entry in others.split(' ').chain(["eth0:10.0.0.1/24"]) {
            let (name, network) = entry.trim_end_matches('+').split_once(':').unwrap();
            let network: IpNet = network.parse().unwrap();
            last.push((name.to_owned(), network));
            lasting.extend((!entry.ends_with('+')).then(|| network.addr()));
        }
        let resolved = "10.0.0.1".parse().ok();
        let known =
            Search { resolved, lasting: Some(lasting), last, has_manager, ..Search::default() }.judge();
        assert_eq!(known.moving, moving.parse().into_iter().collect(), "{others}");
        assert_eq!(known.fixed, fixed.parse().into_iter().chain(resolved).collect(), "{others}");
    }
}
