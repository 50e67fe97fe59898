//! The sidecars and SMB servers of all nodes die at the same moment. They then restart with the contents of
//! their disks intact.

use statedb::{OpenDescription, Oplock};

use super::{KINDS, open_files, reclaim_all, start};
use crate::prelude::*;

/// Only persistent opens are guaranteed to survive the loss of all nodes, but the other kinds survive here
/// too because they are in the log. The control is a durable open without a lease or oplock, which must not
/// survive.
#[test]
async fn opens_survive_the_loss_of_all_nodes_twice_with_lease_locks_and_create_guid() {
    let (mut cluster, mut servers) = start(without_samba()).await;
    let mut shares = Vec::new();
    for (node, server) in servers.iter().enumerate() {
        let client = SimulatedClient::new(&format!("share-{node}"));
        let mut opens = Vec::new();
        for kind in KINDS {
            opens.extend(open_files(server, &client, kind).await);
        }
        let uncached = OpenDescription { oplock: Oplock::None, ..client.description("uncached") };
        server.grant(&uncached).await.unwrap();
        shares.push(opens);
    }

    for round in 1..=2 {
        cluster.kill_all().unwrap();
        servers.clear();
        cluster.start_all().await.unwrap();
        servers = cluster.attach_servers().await.unwrap();
        // The clients reconnect to another node each time.
        for (node, opens) in shares.iter().enumerate() {
            reclaim_all(&servers[(node + round) % servers.len()], opens).await;
        }
    }
}
