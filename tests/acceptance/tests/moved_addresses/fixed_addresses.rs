//! Clients that use a server's fixed address although the site has a public one, as old drive mappings do.

use std::net::IpAddr;
use std::sync::Arc;

use harness::machines::Machine;
use proto::pb::ops::v1::{Condition, Service, Survival};

use super::public_addresses::node_with_address;
use super::{FaithfulClient, LOG_CLIENTS, at_all_addresses, connect, until_known};
use crate::prelude::*;

/// Starts a pair, and returns it with the node that has the public address.
async fn start(machines: &[Arc<Machine>]) -> (Cluster, usize) {
    let options = ClusterOptions { log: LOG_CLIENTS.to_owned(), ..pair().on(machines).with_public_address() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let holder = node_with_address(&mut cluster, 2, Machine::free_address(), |_| true).await;
    wait::until!(machines[holder].has_address(Machine::free_address()), "the address on its machine");
    (cluster, holder)
}

/// A pair with the default settings, for which nothing is known to lead the clients to another node.
fn without_addresses(machines: &[Arc<Machine>]) -> ClusterOptions {
    ClusterOptions { smbd: at_all_addresses(), failover_addresses: Vec::new(), ..pair().on(machines) }
}

/// A process that has keepalived's name and a configuration with `address`. The test moves the address.
/// `cluster_managers.rs` has the real program.
fn keepalived(machine: &Machine, address: IpAddr) -> (tokio::process::Child, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let (program, file) = (dir.path().join("keepalived"), dir.path().join("conf"));
    std::os::unix::fs::symlink("/usr/bin/tail", &program).unwrap();
    fs::write(&file, format!("vrrp_instance files {{\nvirtual_ipaddress {{\n{address}/24\n}}\n}}\n"))
        .unwrap();
    let mut command = tokio::process::Command::from(machine.enter(&program));
    (command.arg("-f").arg(file).kill_on_drop(true).spawn().unwrap(), dir)
}

async fn until_unverified(cluster: &mut Cluster) {
    let is_all = |it: &StatusResponse| it.warnings.len() == 1 && warns_of(it, "not known to lead to another");
    let status = cluster.wait_until("only the warning about the address", 2, is_all).await.unwrap();
    assert!(!status.is_protected && status.condition() == Condition::Unverified, "{status:?}");
}

async fn at_public_address(cluster: &Cluster) -> FaithfulClient {
    let request = CreateRequest::durable_v2_with_lease("follows");
    FaithfulClient::new(Client::new(cluster.credentials()), Machine::free_address(), SHARE, request).await
}

fn counts(status: &StatusResponse) -> (u64, u64) {
    status.open_files.map_or((0, 0), |files| (files.would_survive, files.total))
}

#[test(Samba, Networks, Long)]
fn a_handle_at_a_fixed_address_is_not_counted_as_protected_and_its_loss_is_reported() {
    on_machines(3, async |machines| {
        let (mut cluster, holder) = start(machines).await;
        let mut follower = at_public_address(&cluster).await;
        cluster.wait_until("the control", 2, |it| it.is_protected && counts(it) == (1, 1)).await.unwrap();

        let (_client, _session, share) = new_client(&cluster, holder).await;
        let request = CreateRequest::durable_v2_with_lease("stays").durable_v2_for(Duration::from_secs(2));
        assert!(share.create(request).await.unwrap().is_durable());
        let is_right = |status: &StatusResponse| {
            counts(status) == (1, 2) && status.condition() == Condition::Protected && !status.is_protected
        };
        let status = cluster.wait_until("one of two", 2, is_right).await.unwrap();
        assert!(warns_of(&status, "1 handle would be lost with"), "{:?}", status.warnings);
        for (open, prediction) in cluster.predicted_opens(2).await.unwrap() {
            let stays = &*open.description.path == "stays";
            assert_eq!(
                prediction.survival(),
                if stays { Survival::FixedAddress } else { Survival::Survives }
            );
        }
        let id = node_id(holder).to_string();
        let refusal = cluster.run(holder, &["drill", &id]).await.unwrap_err().to_string();
        assert!(refusal.contains("cannot be drained safely"), "{refusal}");

        until_known(&cluster, &follower.session).await;
        cluster.drain(holder).await.unwrap();
        follower.follow(&cluster).await;
        cluster.wait_for_failover(2, |it| (it.reclaimed, it.expired) == (1, 1)).await.unwrap();
        let status = cluster.status(2).await.unwrap();
        assert!(status.nodes.iter().all(|node| node.took_over_unix_ms.is_none()), "{status:?}");
        let printed = cluster.holdfast(1 - holder, &["status"]).output().unwrap().stdout;
        let printed = String::from_utf8_lossy(&printed);
        assert!(printed.contains("has lost handles") && !printed.contains("without a loss"), "{printed}");
    });
}

/// The control is the client of the address that keepalived moves. The others use the node's address in the
/// cluster, an old server's address that was added by hand, and an address in a second network.
#[test(Samba, Networks, Long)]
fn a_handle_at_a_fixed_address_is_not_protected_if_another_program_moves_the_addresses() {
    on_machines(3, async |machines| {
        let of_clients = ["address", "add", "198.51.100.2/24", "dev", "bridge"];
        assert!(std::process::Command::new("ip").args(of_clients).status().unwrap().success());
        let _managers = [0, 1].map(|node| keepalived(&machines[node], Machine::free_address()));
        let mut cluster = Cluster::start(without_addresses(machines)).await.unwrap();
        let added = ["192.0.2.77", "198.51.100.1"].map(|address| address.parse().unwrap());
        added.into_iter().chain([Machine::free_address()]).for_each(|it| machines[0].add_address(it));
        machines[1].add_address([198, 51, 100, 3].into());
        let _follower = at_public_address(&cluster).await;
        for address in added.into_iter().chain([machines[0].address()]) {
            cluster.wait_until("the control", 2, |it| it.is_protected && counts(it) == (1, 1)).await.unwrap();
            let (client, request) =
                (Client::new(cluster.credentials()), CreateRequest::durable_v2_with_lease("stays"));
            let user = FaithfulClient::new(client, address, SHARE, request).await;
            let status = cluster.wait_until("one of two", 2, |it| counts(it) == (1, 2)).await.unwrap();
            assert!(!status.is_protected && warns_of(&status, "1 handle would be lost with"), "{status:?}");
            user.open.close().await.unwrap();
        }
    });
}

#[test(Samba, Networks, Long)]
fn a_failover_is_unverified_while_keepalived_runs_on_one_server_only() {
    on_machines(3, async |machines| {
        let [_active, standby] = [0, 1].map(|node| keepalived(&machines[node], Machine::free_address()));
        let mut cluster = Cluster::start(without_addresses(machines)).await.unwrap();
        machines[0].add_address(Machine::free_address());
        let _follower = at_public_address(&cluster).await;
        cluster.wait_until("the control", 2, |it| it.is_protected && counts(it) == (1, 1)).await.unwrap();

        drop(standby);
        let is_named = |status: &StatusResponse| warns_of(status, "take over its address 192.0.2.100");
        let status = cluster.wait_until("the warning", 2, is_named).await.unwrap();
        assert!(!status.is_protected && status.condition() == Condition::Unverified, "{status:?}");
    });
}

/// The address that moves is the lowest at which `smbd` listens. The control is the loss of the fixed one.
#[test(Samba, Networks, Long)]
fn a_standby_that_binds_the_address_of_keepalived_is_healthy() {
    on_machines(3, async |machines| {
        let [moving, fixed] = [5, 6].map(|host| IpAddr::from([10, 0, 0, host]));
        let _managers = [0, 1].map(|node| keepalived(&machines[node], moving));
        for machine in machines {
            machine.sh("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind");
        }
        machines[0].add_address([10, 0, 0, 7].into());
        machines[1].add_address(fixed);
        machines[0].add_address(moving);
        let mut options = without_addresses(machines);
        let interfaces = format!("{moving}/24 10.0.0.0/24 192.0.2.0/24 127.0.0.1/8");
        options.smbd.global_options = vec![("interfaces".to_owned(), interfaces)];
        let mut cluster = Cluster::start(options).await.unwrap();
        cluster.wait_for_protection(2).await.unwrap();

        machines[0].remove_address(moving);
        machines[1].add_address(moving);
        wait::let_pass("a rehearsal, and its remedy", Duration::from_secs(6)).await;
        let status = cluster.wait_for_protection(2).await.unwrap();
        assert!(status.nodes.iter().all(|node| !node.is_unhealthy), "{status:?}");

        machines[1].remove_address(fixed);
        cluster.wait_for_warning(2, "it has lost its").await.unwrap();
    });
}

/// Nothing is known to move at first, so the client may have come through a load balancer.
#[test(Samba, Networks, Long)]
fn a_handle_at_the_standby_is_not_protected_if_another_program_moves_the_addresses() {
    on_machines(3, async |machines| {
        let mut cluster = Cluster::start(without_addresses(machines)).await.unwrap();
        let (_client, _session, share) = new_client(&cluster, 1).await;
        let _stays = open_durable(&share, "stays").await;
        until_unverified(&mut cluster).await;

        let _managers = [0, 1].map(|node| keepalived(&machines[node], Machine::free_address()));
        assert!(!cluster.wait_until("none of one", 2, |it| counts(it) == (0, 1)).await.unwrap().is_protected);
    });
}

/// The address is alone in its subnet, of IPv6, or an old server's address that the machine has always had.
/// The control is the same site, with the address in its configuration.
#[test(Samba, Networks, Long)]
fn an_address_that_is_not_known_to_move_is_unverified_until_it_is_declared() {
    on_machines(3, async |machines| {
        for of_clients in ["198.51.100.2/24 dev bridge", "2001:db8:7::2/64 dev bridge nodad"] {
            let mut ip = std::process::Command::new("ip");
            assert!(ip.args(["address", "add"]).args(of_clients.split(' ')).status().unwrap().success());
        }
        let all =
            ["198.51.100.10".parse().unwrap(), "2001:db8:7::10".parse().unwrap(), Machine::free_address()];
        all.iter().for_each(|address| machines[0].add_address(*address));
        machines[1].sh("ip route add 198.51.100.0/24 dev eth0; ip route add 2001:db8:7::/64 dev eth0");
        for is_declared in [false, true] {
            let failover_addresses = all.iter().filter(|_| is_declared).map(ToString::to_string).collect();
            let options = ClusterOptions { failover_addresses, ..without_addresses(machines) };
            let mut cluster = Cluster::start(options).await.unwrap();
            for address in all {
                cluster.wait_for_protection(2).await.unwrap();
                let (client, request) =
                    (Client::new(cluster.credentials()), CreateRequest::durable_v2_with_lease("file"));
                let user = FaithfulClient::new(client, address, SHARE, request).await;
                if is_declared {
                    let (_client, _session, share) = new_client(&cluster, 0).await;
                    let stays = open_durable(&share, "stays").await;
                    cluster.wait_until("one of two", 2, |it| counts(it) == (1, 2)).await.unwrap();
                    stays.close().await.unwrap();
                    cluster
                        .wait_until("the control", 2, |it| it.is_protected && counts(it) == (1, 1))
                        .await
                        .unwrap();
                } else {
                    until_unverified(&mut cluster).await;
                }
                user.open.close().await.unwrap();
            }
        }
    });
}

#[test(Samba, Networks, Long)]
fn a_client_at_the_standby_does_not_take_an_idle_share_from_the_public_address() {
    on_machines(3, async |machines| {
        let (mut cluster, holder) = start(machines).await;
        let stray = Client::new(cluster.credentials());
        let at_standby = cluster.connect(&stray, 1 - holder).await;
        let follower = at_public_address(&cluster).await;
        assert_refused(at_standby, NtStatus::SHARE_UNAVAILABLE);
        cluster.wait_for_warning(2, "lead all clients of the share to that address").await.unwrap();

        // A client that comes because the holder has died is admitted.
        cluster.kill(holder).unwrap();
        reclaim_at(&cluster, &follower.client, 1 - holder, [&follower.open]).await;
    });
}

#[test(Samba, Networks, Long)]
fn a_new_address_goes_to_the_node_whose_clients_have_its_share() {
    on_machines(3, async |machines| {
        let options = without_addresses(machines);
        let mut cluster = Cluster::start(options).await.unwrap();
        let _earlier = new_client(&cluster, 1).await;
        let (address, preferred) = (Machine::free_address(), node_id(0).to_string());
        cluster.run(0, &["addresses", "add", &address.to_string(), "--prefer", &preferred]).await.unwrap();
        assert_eq!(node_with_address(&mut cluster, 2, address, |_| true).await, 1);
        wait::until!(machines[1].has_address(address), "the address on its machine");
        connect(&Client::new(cluster.credentials()), address, SHARE).await.unwrap();
        let is_served = |status: &StatusResponse| status.shares[0].service() == Service::Served;
        cluster.wait_until("a served share", 2, is_served).await.unwrap();
    });
}
