//! Slow disks, a cut link between two nodes, and the loss of the majority.
//!
//! The SMB servers are attached over gRPC. The clusters have a short `node_down_after_ms`, so that a late
//! lease renewal makes a test fail.

use harness::process::processor_time;
use tokio::time;

use crate::prelude::*;

/// A duration that spans several service leases. If a server is still attached after this time, its lease
/// must have been extended.
const SEVERAL_LEASES: Duration = Duration::from_secs(3);

/// A cluster, with a server beside each sidecar.
async fn start(options: ClusterOptions) -> (Cluster, Vec<SmbServer>) {
    let cluster = Cluster::start(options).await.unwrap();
    let servers = time::timeout(wait::LIMIT, cluster.attach_servers()).await;
    (cluster, servers.expect("they are attached in time").unwrap())
}

async fn assert_keeps_its_lease(server: &SmbServer, node: usize) {
    let stopped = time::timeout(SEVERAL_LEASES, server.stopped()).await;
    assert!(stopped.is_err(), "the server beside node {node} has lost its lease");
}

/// Opens a file at a server, in a new share.
async fn assert_grants(server: &SmbServer, share: &str) {
    let granted = time::timeout(wait::LIMIT, SimulatedClient::new(share).open(server, "file")).await;
    granted.expect("a CREATE is answered in time").unwrap();
}

#[test(Long, Alone)]
async fn a_new_leader_is_elected_on_slow_disks_and_no_server_self_fences() {
    let disks = Disks::slow(Duration::from_millis(100));
    let options = ClusterOptions { disks, ..without_samba().fast() };
    let (mut cluster, servers) = start(options).await;
    let leader = cluster.leader().await.unwrap();
    assert_grants(&servers[leader], "before").await;

    cluster.kill_sidecar(leader).unwrap();

    let has_successor = |status: &StatusResponse| status.leader.is_some_and(|id| id != node_id(leader));
    for node in (0..cluster.len()).filter(|&node| node != leader) {
        cluster.wait_until("another leader", node, has_successor).await.unwrap();
        assert_keeps_its_lease(&servers[node], node).await;
        assert_grants(&servers[node], &format!("after, at node {node}")).await;
        cluster.wait_for_warning(node, "disk").await.unwrap();
    }
}

/// Two nodes cannot reach each other, but both reach the third.
#[test(Long, Alone)]
async fn a_broken_link_costs_no_lease() {
    // First cut the link between the leader and a follower, then the link between the followers.
    for ends in [[0, 1], [1, 2]] {
        let (mut cluster, servers) = start(without_samba().fast().with_wires()).await;
        let leader = cluster.leader().await.unwrap();
        let [one, other] = ends.map(|after| (leader + after) % cluster.len());
        cluster.cut_link(one, other);

        for (node, server) in servers.iter().enumerate() {
            assert_keeps_its_lease(server, node).await;
            assert_grants(server, &format!("file of node {node}")).await;
        }
    }
}

/// A node without a quorum cannot elect a leader. It reports the reason, and uses little processor time.
#[test(Long, Alone)]
async fn a_node_without_a_quorum_names_the_missing_nodes_and_waits_quietly() {
    /// How long the node is observed.
    const WATCHED: Duration = Duration::from_secs(5);
    /// How many elections are allowed while the node is observed. It may start a few before it notices that
    /// it is alone.
    const ELECTIONS_MAX: u64 = 5;
    let mut cluster = Cluster::start(without_samba().fast()).await.unwrap();
    let alone = cluster.leader().await.unwrap();
    let [first, second] = [1, 2].map(|next| (alone + next) % cluster.len());
    let names = |node: usize| format!("node {}", node_id(node));
    let idle = work(&cluster, alone, WATCHED).await;

    cluster.kill_sidecar(first).unwrap();
    for node in [alone, second] {
        cluster.wait_for_warning(node, &names(first)).await.unwrap();
    }
    cluster.kill_sidecar(second).unwrap();
    let named = |status: &StatusResponse| {
        status.leader.is_none() && [first, second].iter().all(|&node| warns_of(status, &names(node)))
    };
    let before = cluster.wait_until("a warning that names both", alone, named).await.unwrap();
    let busy = work(&cluster, alone, WATCHED).await;
    let after = cluster.status(alone).await.unwrap();

    let elections = after.term - before.term;
    assert!(elections <= ELECTIONS_MAX, "{elections} elections in {WATCHED:?}");
    // Allow ten times the processor time that the node used with a quorum, plus a tenth of a processor. An
    // election every few milliseconds would take almost a whole processor.
    assert!(
        busy <= 10 * idle + WATCHED / 10,
        "{busy:?} of a processor in {WATCHED:?}, with a quorum {idle:?}"
    );
}

/// Measures how much processor time a node's sidecar uses during `watched`.
async fn work(cluster: &Cluster, node: usize, watched: Duration) -> Duration {
    let sidecar = cluster.sidecar_processes(node)[0];
    let before = processor_time(sidecar);
    wait::let_pass("the time of the measurement", watched).await;
    // The measured processor time can decrease, because it does not include threads that have exited.
    processor_time(sidecar).saturating_sub(before)
}
