//! A client closes a file, and the cluster learns of it a moment later.

use harness::uncommitted_closes;

use crate::prelude::*;

#[test(Samba, Long, Alone)]
async fn a_close_that_was_never_committed_leaves_nothing_behind() {
    uncommitted_closes::check(Cluster::start(separate().with_time_for_sidecars()).await.unwrap()).await;
}

/// Each answer of the sidecar costs the client time, so no SMB request may need more than one.
#[test(Samba, Ci, Alone)]
async fn smbd_asks_once_for_each_request_of_a_client() {
    const ROUNDS: u32 = 10;
    const REQUESTS: u32 = 4;

    let cluster = start_cluster().await;
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    // With the first request, smbd stores the tree connect again.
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

    // One announcement covers the writes of 125 ms.
    let open = share.create(CreateRequest::durable_v2_with_lease("file-0")).await.unwrap();
    let (before, started) = (asked().await, std::time::Instant::now());
    for _ in 0..200 {
        open.write(0, b"content").await.unwrap();
    }
    let (asked, time) = (asked().await - before, started.elapsed());
    assert!((1.0..=2.0 + time.as_secs_f64() / 0.125).contains(&asked), "{asked} times in {time:?}");
}

#[test(Samba, Long, Alone)]
async fn the_leadership_follows_the_load_and_no_request_fails() {
    let mut cluster = start_cluster().await;
    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    // On a slow machine, one client makes too few requests to be worth a transfer.
    let mut clients = Vec::new();
    for _ in 0..16 {
        clients.push(cluster.connect(&Client::new(cluster.credentials()), follower).await.unwrap().1);
    }
    let (started, mut opens) = (std::time::Instant::now(), 0);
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

/// A client opens a file again with the same lease key while the commit of its CLOSE waits for the disks.
#[test(Samba, Long)]
async fn a_client_can_open_a_file_again_before_its_close_is_committed() {
    let disks = Disks::awaited(Duration::from_millis(100));
    let cluster = Cluster::start(ClusterOptions { disks, ..separate() }).await.unwrap();
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    let lease = Lease::request(LeaseState::READ_HANDLE);
    for state in [LeaseState::READ_HANDLE, LeaseState::READ_WRITE_HANDLE, LeaseState::READ_HANDLE] {
        let request = CreateRequest::new("file").with_lease(Lease { state, ..lease }).durable_v2();
        let open = share.create(request).await.unwrap();
        open.close().await.unwrap();
        wait::let_pass("a part of the slow commit", Duration::from_millis(10)).await;
    }
}
