//! Nodes are added, removed and moved while the cluster runs. `chaos --resize` does so under load.

use daemon::node_file::NodeFile;
use harness::net;

use crate::prelude::*;

async fn start(options: ClusterOptions, nodes: usize, spares: usize) -> Cluster {
    let mut cluster = Cluster::start(ClusterOptions { nodes, spares, ..options }).await.unwrap();
    cluster.wait_for_members().await.unwrap();
    cluster
}

async fn join(cluster: &mut Cluster, node: usize) {
    cluster.add_node(node).await.unwrap();
    cluster.start_node(node).await.unwrap();
    let votes = |status: &StatusResponse| {
        status.nodes.iter().any(|member| member.node_id == node_id(node) && member.votes)
    };
    cluster.wait_until("its vote", node, votes).await.unwrap();
}

/// The new node first only votes, and then becomes a file server.
#[test(Samba, Ci)]
async fn a_handle_moves_to_a_node_that_was_added_after_it_was_opened() {
    let mut cluster = start(separate(), 4, 1).await;
    let (client, _session, share) = new_client(&cluster, 0).await;
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    open.write(0, b"data").await.unwrap();
    let refused = cluster.remove_node(0).await.unwrap_err().to_string();
    assert!(refused.contains("holdfast nodes drain 1"), "{refused}");

    cluster.add_node(3).await.unwrap();
    cluster.wait_for_warning(0, "node 4 was added, and has not joined").await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let whole = fs::read_to_string(cluster.config_file(3)).unwrap();
    fs::write(cluster.config_file(3), whole.split_once("[samba]").unwrap().0).unwrap();
    cluster.start_sidecar(3).unwrap();
    cluster.wait_for_members().await.unwrap();
    cluster.stop_sidecar(3).await.unwrap();
    fs::write(cluster.config_file(3), whole).unwrap();
    cluster.start_node(3).await.unwrap();
    cluster.wait_for_members().await.unwrap();

    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 3).await.unwrap();
    assert_eq!(reclaim(&share, &open).await.unwrap().read(0, 4).await.unwrap(), b"data");
    let _new = open_durable(&share, "new").await;
    cluster.wait_until("both opens", 3, |status| status.opens == 2).await.unwrap();
    let opens = cluster.opens(3).await.unwrap();
    let mut slots: Vec<_> = opens.iter().map(|open| open.description.durable_file_id.0 % 8).collect();
    slots.sort_unstable();
    assert_eq!(slots, [0, 3]);
    let shares = String::from_utf8(cluster.holdfast(3, &["shares"]).output().unwrap().stdout).unwrap();
    assert!(shares.contains("files4"), "{shares}");
    cluster.remove_node(0).await.unwrap();
    cluster.wait_for_members().await.unwrap();
}

#[test(Long)]
async fn a_node_that_was_away_finds_its_new_peers_or_learns_of_its_removal() {
    let mut cluster = start(without_samba(), 5, 2).await;
    cluster.kill(2).unwrap();
    cluster.wait_until("its silence", 0, |status| !status.nodes[2].is_reachable).await.unwrap();
    let refused = cluster.remove_node(1).await.unwrap_err().to_string();
    assert!(refused.contains("too few healthy nodes"), "{refused}");
    join(&mut cluster, 3).await;
    join(&mut cluster, 4).await;
    cluster.wait_for_protection(4).await.unwrap();
    cluster.kill(1).unwrap();
    cluster.remove_node(1).await.unwrap();
    cluster.remove_node(0).await.unwrap();

    // Start the two nodes that missed the membership changes. They are a majority of the old membership and
    // neither knows the current leader, but they must not form a cluster of their own.
    cluster.start_sidecar(1).unwrap();
    cluster.start_sidecar(2).unwrap();
    let ended = cluster.wait_until("its end", 1, |_| false).await.unwrap_err();
    assert!(ended.to_string().starts_with("the sidecar of the node with id 2 ended"), "{ended}");
    assert!(cluster.sidecar_log(1).contains("was removed from the cluster"), "{ended}");
    cluster.kill(1).unwrap();
    cluster.wait_for_members().await.unwrap();
    let listed = || NodeFile::load(cluster.config_file(2)).unwrap().unwrap().nodes;
    wait::until!(listed().iter().map(|node| node.id).eq([3, 4, 5]), "the new peers in node.toml");
}

/// Changes the address of `node` in the `node.toml` of the node `at`, whose sidecar must not run.
fn write_address(cluster: &Cluster, at: usize, node: usize, address: &str) {
    let mut file = NodeFile::load(cluster.config_file(at)).unwrap().unwrap();
    file.nodes.iter_mut().find(|peer| peer.id == node_id(node)).unwrap().address = address.to_owned();
    file.save(cluster.config_file(at)).unwrap();
}

#[test(Long)]
async fn one_node_and_then_all_nodes_get_other_addresses() {
    let mut cluster = start(without_samba(), 3, 0).await;
    let mut addresses = [0, 1, 2].map(|node| cluster.address(node).to_string());
    for moved in [&[2][..], &[0, 1, 2]] {
        moved.iter().for_each(|&node| cluster.kill(node).unwrap());
        for &node in moved {
            let new = net::free_endpoint().to_string();
            replace_in(cluster.config_file(node), &format!("{:?}", addresses[node]), &format!("{new:?}"));
            moved.iter().for_each(|&at| write_address(&cluster, at, node, &new));
            addresses[node] = new;
        }
        cluster.start_all().await.unwrap();
        let has_moved =
            |status: &StatusResponse| status.nodes.iter().map(|node| &node.address).eq(&addresses);
        cluster.wait_until("the new addresses", 0, has_moved).await.unwrap();
        cluster.wait_for_members().await.unwrap();
    }

    // Write the node's address differently, by adding a leading zero to its port. The cluster must notice the
    // change, although the node still answers at its old address.
    let spelling = addresses[2].replace(':', ":0");
    cluster.kill(2).unwrap();
    write_address(&cluster, 2, 2, &spelling);
    cluster.start_sidecar(2).unwrap();
    cluster.wait_until("the spelling", 0, |status| status.nodes[2].address == spelling).await.unwrap();
}

#[test(Long)]
async fn the_data_directory_of_another_cluster_is_refused() {
    let mut cluster = start(without_samba(), 3, 0).await;
    cluster.kill(0).unwrap();
    let mut file = NodeFile::load(cluster.config_file(0)).unwrap().unwrap();
    file.cluster_id = Some("abc".to_owned());
    file.save(cluster.config_file(0)).unwrap();
    cluster.start_sidecar(0).unwrap();
    let ended = cluster.wait_until("its end", 0, |_| false).await.unwrap_err().to_string();
    assert!(ended.contains("correct cluster_id in node.toml"), "{ended}");
}
