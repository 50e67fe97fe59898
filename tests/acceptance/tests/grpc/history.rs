//! Checks that the history of failovers and lost handles survives restarts, and is the same on all nodes.

use serde_json::Value;
use statedb::Instance;

use crate::prelude::*;

/// Runs a `holdfast` command and returns its JSON output. The command runs asynchronously, so that the
/// simulated SMB servers can keep renewing their leases.
async fn ask(cluster: &Cluster, node: usize, verb: &[&str]) -> Value {
    let mut command = tokio::process::Command::from(cluster.holdfast(node, verb));
    let output = command.args(["--output", "json"]).output().await.unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

async fn attach(cluster: &Cluster, node: usize) -> SmbServer {
    SmbServer::attach(&cluster.sidecar(node), Instance(rand::random())).await.unwrap()
}

/// The cluster's only SMB server dies. While one of its handles is still waiting to be reclaimed, the dead
/// node is rebuilt from a snapshot, and then all nodes restart. The report of the failover must survive both
/// steps. As a control, the history of a normally closed handle must be gone, because it is kept only in
/// memory.
#[test(Long)]
async fn a_failover_outlasts_a_rebuild_and_a_restart_of_all_nodes() {
    let began = Instant::now();
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    let server = attach(&cluster, 0).await;
    let client = SimulatedClient::new("data");
    let mut opens = Vec::new();
    for name in ["kept", "lost", "closed"] {
        opens.push(client.open(&server, name).await.unwrap());
    }
    let [lost, closed] = [1, 2].map(|open| opens[open].durable_file_id.to_string());
    server.close(opens[2].durable_file_id).await.unwrap();

    cluster.kill(0).unwrap();
    drop(server);
    let killed = Instant::now();
    cluster.wait_for_failover(1, |failover| failover.waiting == 2).await.unwrap();
    cluster.run(1, &["handles", "close", &lost]).await.unwrap();
    let failover = cluster.wait_for_failover(1, |failover| failover.purged == 1).await.unwrap();
    assert!(ask(&cluster, 1, &["failovers", "show"]).await["outage_ms"].is_null(), "it has not ended");
    assert!(ask(&cluster, 1, &["handles", "explain", &closed]).await["closed_at"].is_string());

    fs::remove_dir_all(cluster.config_file(0).with_file_name("data")).unwrap();
    cluster.start_sidecar(0).unwrap();
    cluster.wait_until("the rebuild", 0, |status| status.opens == 1 && status.nodes[0].votes).await.unwrap();
    cluster.wait_for_failover(0, |rebuilt| *rebuilt == failover).await.unwrap();
    // Stop one node cleanly and kill the others. The stopped node saves its state, whereas the killed nodes
    // may have to replay the failover from their logs.
    cluster.stop_sidecar(2).await.unwrap();
    cluster.kill_all().unwrap();
    cluster.start_all().await.unwrap();

    let server = attach(&cluster, 1).await;
    // The reported outage must be at least this long. Subtract a second, because the dead node's last
    // heartbeat may have reached the leader after the kill, which makes the reported outage shorter.
    let at_least = killed.elapsed() - Duration::from_secs(1);
    client.reclaim(&server, &opens[0]).await.unwrap();
    let true_length = at_least..began.elapsed();

    let mut shown = Vec::new();
    for node in 0..cluster.len() {
        cluster.wait_for_failover(node, |newest| (newest.reclaimed, newest.waiting) == (1, 0)).await.unwrap();
        shown.push(ask(&cluster, node, &["failovers", "show"]).await);
        assert_eq!(shown[node], shown[0]);
        assert_eq!(ask(&cluster, node, &["handles", "explain", &lost]).await["close_reason"], "operator");
    }
    let handle = &shown[0]["handles"][0];
    assert!(handle["path"] == "lost" && handle["close_reason"] == "operator", "{handle}");
    let outage = Duration::from_millis(shown[0]["outage_ms"].as_u64().unwrap());
    assert!(true_length.contains(&outage), "{true_length:?}: {:#}", shown[0]);
    assert!(ask(&cluster, 0, &["handles", "explain", &closed]).await["closed_at"].is_null());
}
