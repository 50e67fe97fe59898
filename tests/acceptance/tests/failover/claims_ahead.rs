//! When a client reclaims its first handle, the sidecar also claims the client's other handles in advance.
//! Until the client asks for one of those handles, it must behave like any other disconnected handle.

use crate::prelude::*;

const HANDLES: usize = 24;

/// A client that lost its server on node 0, and has so far reclaimed only one of its handles at node 1.
struct Returned {
    cluster: Cluster,
    client: Client,
    session: Session,
    share: Tree,
    /// The handles that the client has not asked for yet. Each file is named after its index in this list.
    others: Vec<Opened>,
}

impl Returned {
    async fn start(options: ClusterOptions) -> Self {
        let mut cluster = Cluster::start(options).await.unwrap();
        cluster.wait_for_version(statedb::ClusterVersion::NEWEST).await.unwrap();
        let (client, _session, share) = new_client(&cluster, 0).await;
        let mut others = Vec::new();
        for number in 0..HANDLES {
            others
                .push(share.create(CreateRequest::durable_v2_with_lease(number.to_string())).await.unwrap());
        }
        // A file that is being changed would be reported after its reclaim, which takes a commit.
        cluster.wait_until_at_rest(0).await.unwrap();
        cluster.kill_smbd(0).unwrap();
        cluster.wait_for_failover(1, |failover| failover.waiting == HANDLES as u64).await.unwrap();
        let (session, share) = cluster.connect(&client, 1).await.unwrap();
        reclaim(&share, &others.pop().unwrap()).await.unwrap();
        assert_eq!(connected(&cluster).await, HANDLES);
        Self { cluster, client, session, share, others }
    }
}

/// How many opens the cluster knows as connected.
async fn connected(cluster: &Cluster) -> usize {
    cluster.catch_up(2).await.unwrap();
    cluster.opens(2).await.unwrap().iter().filter(|open| open.deadline().is_none()).count()
}

#[test(Samba, Ci)]
async fn only_the_first_reclaim_waits_for_a_commit_and_no_stale_cache_comes_back() {
    let Returned { mut cluster, client, session: _session, share, others } = Returned::start(pair()).await;
    let commits = cluster.metric(1, "holdfast_smbd_awaited_commits_total").await;
    let mut reclaimed = Vec::new();
    for open in &others[2..] {
        reclaimed.push(reclaim(&share, open).await.unwrap());
    }
    assert_eq!(cluster.metric(1, "holdfast_smbd_awaited_commits_total").await, commits);

    let (_, _rival_session, rival_share) = new_client(&cluster, 1).await;
    let rival = rival_share.create(CreateRequest::new("0")).await.unwrap();
    rival.write(0, b"changed").await.unwrap();
    rival.close().await.unwrap();
    let failover = cluster.wait_for_failover(1, |failover| failover.waiting == 1).await.unwrap();
    assert_eq!((failover.purged, failover.lost), (1, 0), "{failover:?}");

    // Check that the purged lease's record is gone. Otherwise Samba would refuse to use its key for another
    // file.
    let same_key = CreateRequest::new("another file").with_lease(others[0].response().lease.unwrap());
    share.create(same_key).await.unwrap();

    cluster.start_smbd(0).await.unwrap();
    cluster.kill_smbd(1).unwrap();
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    for open in reclaimed.iter().chain([&others[1]]) {
        reclaim(&share, open).await.unwrap().write(0, b"mine").await.unwrap();
    }
    assert_no_reclaim(&share, &others[0]).await;
}

#[test(Samba, Long)]
async fn unused_claims_are_returned_when_the_client_stops_reclaiming() {
    let returned = Returned::start(pair()).await;
    wait::until!(connected(&returned.cluster).await == 1, "the return of the unused claims");
    for open in &returned.others {
        reclaim(&returned.share, open).await.unwrap();
    }
}

#[test(Samba, Long)]
async fn an_operator_can_close_a_handle_once_its_unused_claim_is_returned() {
    let Returned { cluster, session: _session, share, others, .. } = Returned::start(pair()).await;
    // The sidecar gives up its unused claims once the client is idle. To prevent that, keep reclaiming
    // handles until the `handles close` command has ended.
    let keep_reclaiming = async {
        for open in &others[1..] {
            reclaim(&share, open).await.unwrap();
            wait::let_pass("a pause between two reclaims", Duration::from_secs(1)).await;
        }
    };
    let try_to_close = async {
        let opens = cluster.opens(2).await.unwrap();
        let unused = opens.iter().find(|open| &*open.description.path == "0").unwrap();
        let id = unused.description.durable_file_id.to_string();
        let refusal = cluster.run(2, &["handles", "close", &id]).await.unwrap_err().to_string();
        (id, refusal)
    };
    let (id, refusal) = tokio::select! {
        refused = try_to_close => refused,
        () = keep_reclaiming => panic!("the command hangs"),
    };
    assert!(refusal.contains("Try again") && !refusal.contains("close-share"), "{refusal}");

    wait::until!(cluster.run(2, &["handles", "close", &id]).await.is_ok(), "the return of the unused claim");
    assert_no_reclaim(&share, &others[0]).await;
}

#[test(Samba, Long)]
async fn unused_claims_are_returned_after_a_restart_of_the_sidecar() {
    let mut returned = Returned::start(pair().with_time_for_sidecars()).await;
    restart_sidecar(&mut returned.cluster, 1);
    wait::until!(returned.cluster.status(1).await.is_ok(), "the new sidecar");
    returned.cluster.wait_for_failover(2, |failover| failover.reclaimed == 1).await.unwrap();
    wait::until!(connected(&returned.cluster).await == 1, "the return of the unused claims");
    for open in &returned.others {
        reclaim(&returned.share, open).await.unwrap();
    }
}

#[test(Samba, Long)]
async fn unused_claims_do_not_keep_a_share_on_a_node_that_its_client_has_left() {
    let Returned { cluster, client, session, others, .. } = Returned::start(separate()).await;
    session.drop_connection().await;
    let (_session, share) = cluster.connect(&client, 2).await.unwrap();
    for open in &others {
        reclaim(&share, open).await.unwrap();
    }
}
