//! All nodes are lost at the same moment, sidecars and SMB servers, and start again with their disks.

use std::time::Duration;

use harness::{cluster::Cluster, simulated_client::SimulatedClient, smb_server::SmbServer};
use statedb::{Durability, Millis, OpenDescription};

use super::{KINDS, open_files, options, reclaim_all, start};

/// Kills all nodes, and starts them again after `outage`, with new servers.
async fn lose_all_nodes(cluster: &mut Cluster, servers: &mut Vec<SmbServer>, outage: Duration) {
    cluster.kill_all().unwrap();
    servers.clear();
    wait::let_pass("the outage", outage).await;
    cluster.start_all().await.unwrap();
    *servers = cluster.attach_servers().await.unwrap();
}

#[test]
async fn persistent_opens_survive_the_loss_of_all_nodes_twice_with_lease_locks_and_create_guid() {
    let (mut cluster, mut servers) = start(options()).await;
    let mut shares = Vec::new();
    for (node, server) in servers.iter().enumerate() {
        let client = SimulatedClient::new(&format!("share-{node}"));
        shares.push(open_files(server, &client, Durability::Persistent).await);
    }

    for round in 1..=2 {
        lose_all_nodes(&mut cluster, &mut servers, Duration::ZERO).await;

        // The clients reconnect to another node each time.
        for (node, opens) in shares.iter().enumerate() {
            reclaim_all(&servers[(node + round) % servers.len()], opens).await;
        }
    }
}

/// More than these opens promise: the log contains them, so they survive.
#[test(Long)]
async fn durable_opens_that_were_answered_survive_the_loss_of_all_nodes_and_others_do_not() {
    let (mut cluster, mut servers) = start(options()).await;
    let (client, mut opens) = (SimulatedClient::new("data"), Vec::new());
    for kind in KINDS.into_iter().filter(|kind| *kind != Durability::Persistent) {
        opens.extend(open_files(&servers[0], &client, kind).await);
    }
    let plain = OpenDescription { oplock: statedb::Oplock::None, ..client.description("plain") };
    servers[0].grant(&plain).await.unwrap();

    lose_all_nodes(&mut cluster, &mut servers, Duration::ZERO).await;

    reclaim_all(&servers[1], &opens).await;
}

/// The timeout of an open does not run while there is no cluster.
#[test(Long)]
async fn an_outage_of_the_whole_cluster_does_not_count_against_the_timeout_of_an_open() {
    const TIMEOUT: Millis = Millis(5_000);
    const OUTAGE: Duration = Duration::from_millis(7_000);
    let (mut cluster, mut servers) = start(options()).await;
    let client = SimulatedClient::new("data");
    let opens = [Durability::Persistent, Durability::DurableV2].map(|durability| OpenDescription {
        durability,
        durable_open_timeout: TIMEOUT,
        ..client.description(&durability.to_string())
    });
    servers[0].serve_share(&client.share).await.unwrap();
    for open in &opens {
        servers[0].grant(open).await.unwrap();
        assert!(servers[0].disconnect(open.durable_file_id).await.unwrap());
    }

    lose_all_nodes(&mut cluster, &mut servers, OUTAGE).await;

    reclaim_all(&servers[2], &opens).await;
}
