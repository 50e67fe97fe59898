//! Public addresses that are added and removed while the cluster runs.

use std::net::IpAddr;

use harness::machines::Machine;
use statedb::ClusterVersion;

use super::public_addresses::node_with_address;
use super::{FaithfulClient, LOG_CLIENTS, at_all_addresses, until_known};
use crate::prelude::*;

async fn start(options: ClusterOptions) -> Cluster {
    let options = ClusterOptions { smbd: at_all_addresses(), log: LOG_CLIENTS.to_owned(), ..options };
    let mut cluster = Cluster::start(options).await.unwrap();
    cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
    cluster
}

#[test(Samba, Networks, Long)]
fn an_added_address_serves_a_subnet_without_fixed_addresses_until_it_is_removed() {
    on_machines(3, async |machines| {
        // Only the client has an address in this subnet.
        let mut ip = std::process::Command::new("ip");
        assert!(ip.args(["address", "add", "198.51.100.1/24", "dev", "bridge"]).status().unwrap().success());
        let [first, second] = [100, 101].map(|host| IpAddr::from([198, 51, 100, host]));
        let mut cluster = start(separate().on(machines)).await;
        let taken = cluster.run(1, &["addresses", "add", "192.0.2.1"]).await.unwrap_err().to_string();
        assert!(taken.contains("02:00:00:00:00:01"), "{taken}");

        for address in [first, second] {
            let add = ["addresses", "add", &format!("{address}/24"), "--interface", "eth0", "--prefer", "1"];
            cluster.run(1, &add).await.unwrap();
            wait::until!(machines[0].has_address(address), "the preferred node has {address}");
        }
        let request = CreateRequest::durable_v2_with_lease("document");
        let mut client =
            FaithfulClient::new(Client::new(cluster.credentials()), second, SHARE, request).await;

        // Remove the first address, and check that the second stays. By default, the kernel removes a
        // subnet's secondary addresses together with its primary address.
        cluster.run(2, &["addresses", "remove", &first.to_string()]).await.unwrap();
        assert!(!machines[0].has_address(first) && machines[0].has_address(second));
        client.session.echo().await.unwrap();

        // The cluster must be protected although the spare nodes have no route to the client yet.
        until_known(&cluster, &client.session).await;
        cluster.wait_for_protection(0).await.unwrap();
        cluster.drain(0).await.unwrap();
        client.follow(&cluster).await;

        cluster.run(1, &["addresses", "remove", &second.to_string()]).await.unwrap();
        assert!(machines.iter().all(|machine| !machine.has_address(second)));
    });
}

#[test(Samba, Networks)]
fn an_added_address_survives_a_restart_of_its_sidecar_and_a_forced_quorum() {
    on_machines(3, async |machines| {
        let address = Machine::free_address();
        let mut cluster = start(separate().with_time_for_sidecars().on(machines)).await;
        cluster.run(1, &["addresses", "add", &address.to_string(), "--prefer", "1"]).await.unwrap();
        wait::until!(machines[0].has_address(address), "the preferred node has the address");

        cluster.install(0, Release::Current).await.unwrap();
        node_with_address(&mut cluster, 0, address, |node| node == 0).await;
        assert!(machines[0].has_address(address));

        // Forcing the quorum discards the replicated state, but the list of addresses must survive.
        cluster.kill_all().unwrap();
        machines[0].sh(&format!("ip address flush to {address}"));
        cluster.start_sidecar(0).unwrap();
        cluster.wait_until("the sidecar", 0, |_| true).await.unwrap();
        cluster.run(0, &["quorum", "force", "--others-are-off"]).await.unwrap();
        cluster.start_smbd(0).await.unwrap();
        wait::until!(machines[0].has_address(address), "the forced node has the address");
    });
}

#[test(Samba, Networks)]
fn addresses_prefer_different_nodes_if_all_are_active() {
    on_machines(3, async |machines| {
        let public_addresses = r#"{ address = "192.0.2.101", preferred_node = 1 }, { address = "192.0.2.102", preferred_node = 2 }"#;
        let options =
            ClusterOptions { public_addresses: public_addresses.to_owned(), ..all_active().on(machines) };
        let cluster = start(options).await;
        cluster.run(0, &["addresses", "add", "192.0.2.103", "--prefer", "3"]).await.unwrap();
        for (machine, host) in machines.iter().zip(101_u8..) {
            let address = IpAddr::from([192, 0, 2, host]);
            wait::until!(machine.has_address(address), "the preferred node has {address}");
        }
    });
}
