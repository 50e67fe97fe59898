//! Nodes of two releases work in one cluster.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use crate::prelude::*;

/// How long the test keeps the cluster without a quorum. After this time, a busy client is sure to have a
/// request that is waiting to be committed.
const REQUEST_WAITS_AFTER: Duration = Duration::from_millis(100);

/// Opens, writes and closes files until `stop` is set. Returns how many.
async fn work(share: Tree, stop: Arc<AtomicBool>) -> Result<usize, SmbError> {
    let mut files = 0;
    while !stop.load(Ordering::Relaxed) {
        let file = share.create(CreateRequest::durable_v2_with_lease(format!("work {files}"))).await?;
        file.write(0, b"work").await?;
        file.close().await?;
        files += 1;
    }
    Ok(files)
}

/// Sets `locks_max` through node 0, and asserts the value that each replica computes from that log entry. The
/// cluster version of [`Release::Next`] rounds it up to a power of two.
async fn assert_limit_becomes(cluster: &mut Cluster, set: usize, expected: usize) {
    cluster.run(0, &["settings", "set", &format!("locks_max={set}")]).await.unwrap();
    for replica in 0..cluster.len() {
        cluster.catch_up(replica).await.unwrap();
        let shown = cluster.run(replica, &["settings", "show", "--output", "json"]).await.unwrap();
        let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
        assert_eq!(shown["settings"]["locks_max"], expected, "at node {replica}");
    }
}

/// The nodes are upgraded one at a time. The rule of the new cluster version takes effect only after the last
/// upgrade, and from then on the old release is refused.
#[test(Samba, Ci)]
async fn clients_notice_nothing_while_the_nodes_are_upgraded() {
    let mut cluster = Cluster::start(pair().with_time_for_sidecars()).await.unwrap();
    let [old, new] = [Release::Current, Release::Next].map(|release| release.newest_version().unwrap());
    cluster.wait_for_version(old).await.unwrap();
    let (client, session, share) = new_client(&cluster, 0).await;
    let held = share.create(CreateRequest::durable_v2_with_lease("held")).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let working = tokio::spawn(work(share, Arc::clone(&stop)));

    for node in 0..cluster.len() {
        if node > 0 {
            let note = format!("an upgrade is in progress: node {} still has version", node_id(node));
            let is_noted = |status: &StatusResponse| status.notes.iter().any(|text| text.starts_with(&note));
            let status = cluster.wait_until(&note, node, is_noted).await.unwrap();
            assert_eq!(status.cluster_version, old.0);
            assert_limit_becomes(&mut cluster, 1000 + node, 1000 + node).await;
        }
        if node == 0 {
            // Pause the other nodes, so that the client's sidecar is restarted while it has an uncommitted
            // request.
            for other in [1, 2] {
                cluster.pause_sidecar(other);
            }
            wait::let_pass("the time without a majority", REQUEST_WAITS_AFTER).await;
        }
        cluster.install(node, Release::Next).await.unwrap();
        for other in [1, 2] {
            cluster.resume_sidecar(other);
        }
        cluster.wait_until("every handle protected", node, |status| status.is_protected).await.unwrap();
    }
    cluster.wait_for_version(new).await.unwrap();
    assert_limit_becomes(&mut cluster, 2000, 2048).await;
    stop.store(true, Ordering::Relaxed);
    assert!(working.await.unwrap().unwrap() > 0);
    session.echo().await.unwrap();
    let status = cluster.status(0).await.unwrap();
    let servers = &status.nodes[cluster.file_servers()];
    assert!(servers.iter().all(|node| node.incarnation == 1), "an smbd has ended: {servers:?}");

    cluster.install(2, Release::Current).await.unwrap();
    wait::until!(!cluster.sidecar_is_running(2), "the end of the old release");
    let log = cluster.sidecar_log(2);
    let reason = format!("the release of Holdfast on node {} is too old", node_id(2));
    assert!(log.contains(&reason), "{log}");

    cluster.install(2, Release::Next).await.unwrap();
    cluster.start_node(2).await.unwrap();
    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    share.create(held.reconnect_request()).await.unwrap();
}
