//! Clients are not lost while they wait for a quorum or a takeover.

use std::{net::IpAddr, sync::Arc};

use harness::machines::Machine;

use crate::data_safety::scene::NEW;
use crate::moved_addresses::FaithfulClient;
use crate::prelude::*;

/// Longer than the lease and the lifetime of an address together.
const OUTAGE: Duration = Duration::from_secs(10);

async fn start(machines: &[Arc<Machine>], address: IpAddr) -> (Cluster, usize) {
    let public_addresses = format!("{{ address = \"{address}\" }}");
    let options = ClusterOptions { public_addresses, ..pair().on(machines).with_public_address() };
    let cluster = Cluster::start(options).await.unwrap();
    (cluster, wait::until!(machines.iter().position(|it| it.has_address(address)), "the address"))
}

#[test(Samba, Networks, Long)]
fn a_node_without_a_quorum_keeps_its_address() {
    keeps(Machine::free_address());
}

#[test(Samba, Networks, Long)]
fn a_node_without_a_quorum_keeps_its_ipv6_address() {
    keeps(Machine::free_ipv6_address());
}

fn keeps(address: IpAddr) {
    on_machines(3, async |machines| {
        let (mut cluster, serving) = start(machines, address).await;
        let client = Client::new(cluster.credentials());
        let request = CreateRequest::durable_v2_with_lease("file");
        let client = FaithfulClient::new(client, address, SHARE, request).await;
        let others = Vec::from_iter((0..3).filter(|node| *node != serving));
        others.iter().for_each(|node| cluster.kill_sidecar(*node).unwrap());
        wait::let_pass("the outage", OUTAGE).await;
        assert!(machines[serving].has_address(address));

        others.iter().for_each(|node| cluster.start_sidecar(*node).unwrap());
        client.open.write(0, NEW).await.unwrap();
    });
}

#[test(Samba, Networks, Long)]
fn a_node_that_is_cut_off_only_from_the_cluster_yields_its_address() {
    yields(Machine::free_address());
}

#[test(Samba, Networks, Long)]
fn a_node_that_is_cut_off_only_from_the_cluster_yields_its_ipv6_address() {
    yields(Machine::free_ipv6_address());
}

fn yields(address: IpAddr) {
    on_machines(3, async |machines| {
        let (_cluster, serving) = start(machines, address).await;
        machines[serving].sh("iptables -I INPUT -p tcp ! --dport 445 -j DROP");
        wait::until!(machines[1 - serving].has_address(address), "the move of the address");
        let yields = async { wait::until!(!machines[serving].has_address(address), "the old node to yield") };
        // Without the probe, it would keep the address for the 45 s that `smbd` waits.
        timeout(Duration::from_secs(25), yields).await.unwrap();
    });
}

#[test(Samba, Networks, Long)]
fn a_permanent_copy_of_another_nodes_address_is_removed() {
    on_machines(3, async |machines| {
        let (_cluster, serving) = start(machines, Machine::free_address()).await;
        let (spare, address) = (&machines[1 - serving], Machine::free_address());
        let device = spare.sh(&format!("ip -o address show to {} | cut -d' ' -f2", spare.address()));
        spare.sh(&format!("ip address add {address}/24 dev {device}"));
        wait::until!(!spare.has_address(address), "the removal");
        assert!(spare.has_address(spare.address()) && machines[serving].has_address(address));
    });
}

#[test(Samba, Long)]
async fn a_tree_connect_outlasts_a_takeover_hook_that_fails_for_twenty_seconds() {
    let cluster = Cluster::start(separate()).await.unwrap();
    let marker = cluster.site().dir().join("mended");
    write_hook(&cluster, 0, "50-test", &format!("[ $1 != takeover ] || [ -e {marker:?} ]"));
    let client = Client { request_timeout: Duration::from_secs(45), ..Client::new(cluster.credentials()) };
    let mend = async {
        wait::let_pass("the failures", Duration::from_secs(20)).await;
        fs::write(&marker, "").unwrap();
    };
    tokio::join!(cluster.connect(&client, 0), mend).0.unwrap();
}
