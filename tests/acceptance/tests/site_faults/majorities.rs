//! A majority that runs, serves: in whatever order its machines have crashed, and behind a closed firewall.

use super::assert_serves;
use crate::prelude::*;
use crate::real_storage::Logged;

/// The time between two faults. It lets the others notice the first.
const APART: Duration = Duration::from_secs(2);

/// Longer than a service lease.
const LEASE: Duration = Duration::from_secs(4);

/// One machine stays off. Another crashes before or after it, and boots again.
async fn two_machines_crash(absent: usize, returning: usize) {
    for order in [[absent, returning], [returning, absent]] {
        let Logged(cluster) = &mut Logged(Cluster::start(pair()).await.unwrap());
        for node in order {
            cluster.crash(node).unwrap();
            wait::let_pass("the time between two crashes", APART).await;
        }
        let began = Instant::now();
        let started = timeout(super::SERVES_WITHIN, cluster.start_node(returning)).await;
        started.expect("the start of the node").unwrap();
        assert_serves(cluster, usize::from(absent == 0), &format!("crashed {order:?}, returned {returning}"))
            .await;
        eprintln!("{order:?}: served after {:.1?}", began.elapsed());
    }
}

#[test(Samba, Long)]
async fn the_servers_serve_without_the_voter_after_one_of_them_has_crashed() {
    two_machines_crash(2, 0).await;
}

#[test(Samba, Long)]
async fn a_server_serves_without_the_other_after_the_voter_has_crashed() {
    two_machines_crash(1, 2).await;
    two_machines_crash(0, 2).await;
}

#[test(Samba, Manual)]
async fn a_server_that_has_crashed_serves_without_the_other() {
    two_machines_crash(1, 0).await;
    two_machines_crash(0, 1).await;
}

#[test(Samba, Ci)]
async fn the_leader_keeps_its_clients_if_both_others_crash_at_once_and_one_returns() {
    let Logged(cluster) = &mut Logged(Cluster::start(pair()).await.unwrap());
    cluster.lead(0).await.unwrap();
    let client = ConnectedClient::connect(cluster, 0).await;
    let open = client.share.create(alone("file")).await.unwrap();
    [1, 2].into_iter().for_each(|node| cluster.crash(node).unwrap());
    wait::let_pass("the lease", LEASE).await;

    timeout(super::SERVES_WITHIN, cluster.start_node(2)).await.expect("the start of the node").unwrap();

    assert_serves(cluster, 0, "the voter has returned").await;
    open.write(0, b"still open").await.unwrap();
}

/// After the reload, neither survivor admits a new connection.
#[test(Samba, Networks, Packages(&["nftables"]), Long)]
fn a_failover_needs_no_new_connection_and_the_status_names_a_closed_firewall() {
    on_machines(3, async |machines| {
        let Logged(cluster) = &mut Logged(Cluster::start(pair().on(machines)).await.unwrap());
        cluster.lead(0).await.unwrap();
        let mut client = ConnectedClient::connect(cluster, 0).await;
        let open = client.open("file").await;
        cluster.wait_for_protection(1).await.unwrap();
        for machine in &machines[1..] {
            machine.sh(&format!(
                "nft 'add table inet reloaded; add chain inet reloaded in {{ type filter hook input priority 0; }}
                      add rule inet reloaded in ip saddr != 192.0.2.1 tcp dport {} tcp flags == syn drop'",
                cluster.address(2).port()
            ));
        }
        let status = cluster.wait_for_warning(1, "cannot make a new connection to node 3").await.unwrap();
        assert!(!status.is_protected);
        assert_eq!(status.condition(), proto::pb::ops::v1::Condition::Unverified, "{}", status.summary);

        cluster.kill(0).unwrap();

        client.reconnect(cluster, 1).await;
        client.reclaim(&open).await;
    });
}
