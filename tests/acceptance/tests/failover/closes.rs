//! A client closes a file, and the cluster learns of it a moment later.

use crate::prelude::*;

/// Closes one file just before the sidecar dies, and another just before the node dies. Neither CLOSE is
/// committed, but the client has had its responses and does not retry.
#[test(Samba, Ctdb, Long, Alone)]
async fn a_close_that_was_never_committed_leaves_nothing_behind() {
    for options in [pair(), with_ctdb()] {
        close_without_a_commit(Cluster::start(options.with_time_for_sidecars()).await.unwrap()).await;
    }
}

async fn close_without_a_commit(mut cluster: Cluster) {
    let (_, _session, share) = new_client(&cluster, 0).await;
    let request = CreateRequest::durable_v2_with_lease;
    let with_sidecar = "closed before the sidecar dies";
    let with_node = "closed before the node dies";
    // Create the files beforehand. If `smbd` created them, it would report their state to the sidecar a
    // second later. Without a quorum, that report would hang and block the CLOSE.
    for path in [with_sidecar, with_node].map(|name| cluster.site().share_dir().join(name)) {
        make_file(&path, "");
    }
    let first = share.create(request(with_sidecar)).await.unwrap();
    let second = share.create(request(with_node)).await.unwrap();

    end_others(&mut cluster).await;
    first.close().await.unwrap();
    cluster.kill_sidecar(0).unwrap();
    cluster.start_sidecar(0).unwrap();
    restart_others(&mut cluster).await;
    wait::until!(opens_of(&cluster, with_sidecar).await == 0, "the next sidecar to close the open");
    // A successful open shows that the sidecar serves `smbd` again.
    share.create(request(with_sidecar)).await.unwrap().close().await.unwrap();

    end_others(&mut cluster).await;
    second.close().await.unwrap();
    cluster.kill(0).unwrap();
    restart_others(&mut cluster).await;
    if cluster.ctdbd(1).is_some() {
        cluster.ctdb_recovered_without(0).await.unwrap();
    }
    assert_eq!(opens_of(&cluster, with_node).await, 1, "the control: it was not committed");
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 1).await.unwrap();
    let open = share.create(request(with_node)).await.unwrap();
    assert_eq!(open.lease_state(), LeaseState::READ_WRITE_HANDLE);
    assert_eq!(opens_of(&cluster, with_node).await, 1, "the old open has given way");
}

/// An orphan with locks would cost the file's next open its oplock. The control is a CLOSE without locks.
#[test(Samba, Long, Alone)]
async fn a_close_that_releases_locks_waits_for_its_commit() {
    let mut cluster = Cluster::start(pair().with_time_for_sidecars()).await.unwrap();
    let (_, _session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for name in ["control", "locked"] {
        make_file(&cluster.site().share_dir().join(name), "");
        opens.push(open_durable(&share, name).await);
    }
    opens[1].lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    cluster.wait_until_at_rest(0).await.unwrap();

    end_others(&mut cluster).await;
    opens[0].close().await.unwrap();
    let mut close = std::pin::pin!(opens[1].close());
    assert!(
        timeout(Duration::from_millis(500), &mut close).await.is_err(),
        "it is answered without a quorum"
    );
    restart_others(&mut cluster).await;
    close.await.unwrap();
}

/// Moves the leadership away from node 0 and kills all other sidecars, so that node 0's requests cannot enter
/// the log. The `smbd`s keep running.
async fn end_others(cluster: &mut Cluster) {
    cluster.lead(1).await.unwrap();
    for node in 1..cluster.len() {
        cluster.kill_sidecar(node).unwrap();
    }
}

async fn restart_others(cluster: &mut Cluster) {
    for node in 1..cluster.len() {
        cluster.start_sidecar(node).unwrap();
    }
    cluster.restart_self_fenced().await;
    cluster.wait_until("a leader", 1, |status| status.leader.is_some()).await.unwrap();
}

/// How many opens of a file the cluster knows.
async fn opens_of(cluster: &Cluster, path: &str) -> usize {
    let opens = cluster.opens(1).await.unwrap();
    opens.iter().filter(|open| *open.description.path == *path).count()
}

/// Each round trip to the sidecar costs the client time, so no SMB request may need more than one.
#[test(Samba, Ci, Alone)]
async fn smbd_asks_once_for_each_request_of_a_client() {
    const ROUNDS: u32 = 10;
    const REQUESTS: u32 = 4;

    let cluster = start_cluster().await;
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    // Warm up before counting, because `smbd` stores a tree connect's record again when the client first uses
    // that tree connect.
    for path in ["file-0", "file-1"] {
        share.create(CreateRequest::new(path)).await.unwrap().close().await.unwrap();
    }
    let asked = || cluster.metric(0, "holdfast_smbd_wait_seconds_count");
    let before = asked().await;
    for round in 0..ROUNDS {
        let path = format!("file-{}", round % 2);
        let open = share.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap();
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
        open.close().await.unwrap();
    }
    assert_eq!(asked().await - before, f64::from(ROUNDS * REQUESTS));

    // Writes need fewer requests to the sidecar, because one announcement covers all of them.
    let open = share.create(CreateRequest::durable_v2_with_lease("file-0")).await.unwrap();
    let before = asked().await;
    for _ in 0..200 {
        open.write(0, b"content").await.unwrap();
    }
    // Before 4.23, Samba also stores the write time in the share modes.
    let asked = asked().await - before;
    assert!((1.0..=2.0).contains(&asked), "{asked} times");
}

#[test(Samba, Long, Alone)]
async fn the_leadership_follows_the_load_and_no_request_fails() {
    let mut cluster = start_cluster().await;
    let leader = cluster.leading_file_server().await.unwrap();
    let follower = cluster.next_file_server(leader);
    // Use many clients. On a slow machine, a single client makes too few requests to trigger a leadership
    // transfer.
    let mut clients = Vec::new();
    for _ in 0..16 {
        clients.push(cluster.connect(&Client::new(cluster.credentials()), follower).await.unwrap().1);
    }
    let started = std::time::Instant::now();
    let mut opens = 0;
    wait::until!(
        {
            let work = clients.iter().enumerate().map(async |(number, share)| {
                for _ in 0..10 {
                    let request = CreateRequest::durable_v2_with_lease(number.to_string());
                    share.create(request).await.unwrap().close().await.unwrap();
                }
            });
            opens += 10 * futures::future::join_all(work).await.len();
            cluster.leader().await.unwrap() == follower
        },
        "a transfer, after {opens} opens"
    );
    eprintln!("{opens} opens in {:?}", started.elapsed());
}

/// A client closes a file, and opens it again with the same lease key. The CLOSE is not yet committed at that
/// point, because the disks are slow.
#[test(Samba, Long)]
async fn a_client_can_open_a_file_again_before_its_close_is_committed() {
    let disks = Disks::slow(Duration::from_millis(100));
    let cluster = Cluster::start(ClusterOptions { disks, ..pair() }).await.unwrap();
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    let lease = Lease::request(LeaseState::READ_HANDLE);
    for state in [LeaseState::READ_HANDLE, LeaseState::READ_WRITE_HANDLE, LeaseState::READ_HANDLE] {
        let request = CreateRequest::new("file").with_lease(Lease { state, ..lease }).durable_v2();
        let open = share.create(request).await.unwrap();
        open.close().await.unwrap();
        wait::let_pass("a part of the slow commit", Duration::from_millis(10)).await;
    }
}
