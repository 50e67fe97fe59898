//! Checks that observe mode does not affect clients, counts what protection would have done, and can be
//! switched on and off while clients work.

use crate::prelude::*;

/// This is longer than it takes by default for a node to self-fence and be declared down.
const LONGER_THAN_A_LEASE: Duration = Duration::from_millis(3500);

async fn cluster(observe: bool) -> (Cluster, Client) {
    let options = ClusterOptions { observe, ..separate() };
    let cluster = Cluster::start(options).await.unwrap();
    let client = Client::new(cluster.credentials());
    (cluster, client)
}

async fn open(share: &Tree, name: &str) -> Opened {
    let open = open_durable(share, name).await;
    open.write(0, b"data").await.unwrap();
    open
}

#[test(EverySamba, Long)]
async fn an_observed_smbd_serves_whatever_happens_to_the_sidecars_and_the_self_fences_are_counted() {
    let (mut cluster, client) = cluster(true).await;
    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    let first = open(&share, "first").await;
    let status = cluster.wait_for_warning(1, "would have self-fenced 0 times").await.unwrap();
    assert!(!status.is_protected);
    wait::until!(cluster.metric(0, "holdfast_observed_longest_pause_seconds").await > 0.0, "a trial lease");

    cluster.pause_sidecar(0);
    open(&share, "while it hangs").await;
    wait::let_pass("more than the service lease", LONGER_THAN_A_LEASE).await;
    first.write(0, b"more").await.unwrap();
    cluster.wait_until("a node that is down", 1, |status| !status.nodes[0].up).await.unwrap();
    cluster.resume_sidecar(0);
    let is_counted =
        |status: &StatusResponse| warns_of(status, "would have self-fenced 1 time;") && status.nodes[0].up;
    cluster.wait_until("one fence", 0, is_counted).await.unwrap();
    assert!(cluster.metric(0, "holdfast_observed_longest_pause_seconds").await >= 3.4);

    // Samba's own reconnect works, without any sidecar.
    (0..cluster.len()).for_each(|node| cluster.kill_sidecar(node).unwrap());
    cluster.smbd(0).lose_client(&session).await.unwrap();
    let _share = reclaim_at(&cluster, &client, 0, [&first]).await;

    // Imitate a reboot, which empties the run directory.
    cluster.kill_smbd(0).unwrap();
    fs::remove_dir_all(cluster.config_file(0).with_file_name("run").join(shim_protocol::PRIVATE_DIR))
        .unwrap();
    cluster.smbd_mut(0).start().await.unwrap();
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    open(&share, "after a boot").await;
    cluster.start_sidecar(0).unwrap();
    cluster.wait_for_warning(0, "would have self-fenced 1 time;").await.unwrap();
    open(&share, "without a quorum").await;
}

#[test(Samba, Long)]
async fn the_status_is_not_green_while_two_nodes_still_have_a_writer_from_observe_mode() {
    let (cluster, client) = cluster(true).await;
    let mut writers = Vec::new();
    for node in 0..2 {
        let (session, share) = cluster.connect(&client, node).await.unwrap();
        writers.push((session, share.create(CreateRequest::new("file")).await.unwrap()));
    }
    let both_are_served =
        async || tokio::try_join!(writers[0].1.write(0, b"1"), writers[1].1.write(0, b"2")).is_ok();
    assert!(both_are_served().await);
    cluster.run(0, &["settings", "set", "observe=false"]).await.unwrap();
    wait::until!(cluster.status(2).await.unwrap().is_protected, "a green status");
    assert!(!both_are_served().await);
}

#[test(EverySamba, Ci)]
async fn protection_ends_and_begins_under_a_client_and_covers_only_later_opens() {
    let (mut cluster, client) = cluster(false).await;
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let before = open(&share, "before").await;

    cluster.run(0, &["settings", "set", "observe=true"]).await.unwrap();
    cluster.wait_for_log(0, "observing: no handle").await.unwrap();
    let observed = open(&share, "observed").await;
    cluster.pause_sidecar(0);
    wait::let_pass("more than the service lease", LONGER_THAN_A_LEASE).await;
    before.write(0, b"more").await.unwrap();

    // Switch protection on. Node 0, whose sidecar is paused, has not armed its self-fence and may still be
    // serving. No other node may therefore take over its share yet.
    cluster.run(1, &["settings", "set", "observe=false"]).await.unwrap();
    cluster.wait_for_warning(1, "when node 1 has armed").await.unwrap();
    let (other, _share) = cluster.connect(&client, 1).await.unwrap();
    assert_eq!(cluster.status(1).await.unwrap().shares, []);
    cluster.smbd(1).lose_client(&other).await.unwrap();

    cluster.resume_sidecar(0);
    let is_served_here = |status: &StatusResponse| {
        status.shares.iter().any(|share| share.owner.is_some_and(|owner| owner.node_id == node_id(0)))
    };
    cluster.wait_until("the share of the idle client", 1, is_served_here).await.unwrap();
    let after = open(&share, "after").await;
    for open in [&before, &observed] {
        open.write(0, b"last").await.unwrap();
    }
    wait::until!(cluster.opens(0).await.unwrap().len() == 1, "only the protected open");
    let is_honest =
        |status: &StatusResponse| !status.is_protected && warns_of(status, "2 of its durable handles");
    cluster.wait_until("a warning about the older opens", 1, is_honest).await.unwrap();

    // Now that protection is on, killing the sidecar makes smbd self-fence.
    cluster.kill_sidecar(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    assert!(cluster.smbd_mut(0).has_ended());
    reclaim(&share, &after).await.unwrap();
    for open in [&before, &observed] {
        reclaim(&share, open).await.unwrap_err();
    }
}
