//! Asks keepalived, Pacemaker and CTDB which addresses they move to this machine and away from it.
//!
//! The machine's own addresses do not tell: one that an administrator has added looks the same.

mod keepalived;

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use support::program::stdout_of;
use support::{os, processes};

use crate::context::server_addresses::MachineAddresses;

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the answers count, unless a client uses a new address.
const INTERVAL: Duration = Duration::from_secs(10);

/// What the programs have answered. A program that runs, but fails, keeps its last answer.
#[derive(Default)]
pub(crate) struct Search {
    /// The node's address in the cluster, with its port.
    own: String,
    resolved: Option<IpAddr>,
    asked_at: Option<Instant>,
    /// The addresses to which clients have been connected.
    used: BTreeSet<IpAddr>,
    of_ctdb: BTreeSet<IpAddr>,
    /// The resources of Pacemaker, in XML.
    resources: String,
}

impl Search {
    pub(crate) fn new(own: String) -> Self {
        Self { own, ..Self::default() }
    }

    /// `used` has the addresses to which clients are connected. Returns `None` if the last result counts.
    pub(crate) async fn look(&mut self, used: &BTreeSet<IpAddr>) -> Option<MachineAddresses> {
        if used.is_subset(&self.used) && self.asked_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return None;
        }
        self.used.extend(used);
        self.asked_at = Some(Instant::now());
        let (own, resolved) = (self.own.clone(), self.resolved);
        let examine = move || {
            let resolved = resolved.or_else(|| Some(own.to_socket_addrs().ok()?.next()?.ip()));
            let runs = |program| processes::named(|name| name == program).next().is_some();
            (resolved, runs("pacemakerd"), runs("ctdbd"), keepalived::virtual_addresses())
        };
        let (resolved, has_pacemaker, has_ctdbd, mut found) = os::run_detached(examine).await;
        self.resolved = resolved;
        let ask = |words| stdout_of(words, "", PROGRAM_TIMEOUT);
        if !has_pacemaker {
            self.resources.clear();
        } else if let Ok(printed) = ask(&["cibadmin", "--query", "--scope", "resources"]).await {
            self.resources = printed;
        }
        // `ctdbd` may be in another container.
        match ask(&["ctdb", "-X", "ip"]).await {
            Ok(printed) => self.of_ctdb = printed.split('|').flat_map(str::parse).collect(),
            Err(_) if has_ctdbd => {}
            Err(_) => self.of_ctdb.clear(),
        }
        found.moving.extend(self.of_ctdb.iter().copied().chain(addresses_of_resources(&self.resources)));
        found.may_lack_some |= [" template=", " id-ref="].iter().any(|it| self.resources.contains(it));
        Some(MachineAddresses { own: resolved, ..found })
    }
}

/// The addresses of the agents IPaddr, IPaddr2 and IPv6addr, in the XML that `cibadmin` prints.
fn addresses_of_resources(xml: &str) -> BTreeSet<IpAddr> {
    let has_any = |text: &str, parts: [&str; 2]| parts.iter().any(|part| text.contains(part));
    xml.split("<primitive ")
        .filter_map(|rest| Some(rest.split_once("</primitive>")?.0))
        .filter(|resource| has_any(resource, [r#" type="IPaddr"#, r#" type="IPv6addr""#]))
        .flat_map(|resource| resource.split('<'))
        .filter(|pair| has_any(pair, [r#" name="ip""#, r#" name="ipv6addr""#]))
        .flat_map(|pair| pair.split('"').flat_map(str::parse))
        .collect()
}

#[test]
fn only_the_address_agents_of_pacemaker_move_an_address() {
    let xml = r#"<resources><group id="files">
        <primitive id="power" class="stonith" type="fence_ipmilan"><instance_attributes id="a">
            <nvpair id="b" name="ip" value="192.0.2.101"/></instance_attributes></primitive>
        <primitive id="smbd" class="systemd" type="smbd"/>
        <primitive id="v4" class="ocf" type="IPaddr2" provider="heartbeat"><instance_attributes id="c">
            <nvpair id="d" name="broadcast" value="192.0.2.255"/>
            <nvpair value="192.0.2.10" name="ip" id="e"/></instance_attributes></primitive>
        <primitive id="v6" class="ocf" type="IPv6addr" provider="heartbeat"><instance_attributes id="f">
            <nvpair id="g" name="ipv6addr" value="2001:db8::10"/></instance_attributes></primitive>
    </group></resources>"#;
    let expected = ["192.0.2.10", "2001:db8::10"].map(|address| address.parse().unwrap());
    assert_eq!(addresses_of_resources(xml), expected.into());
}
