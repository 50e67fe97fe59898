//! A client abandons a disconnected handle and keeps using the same lease key, as Linux does.

use proto::pb::ops::v1::{Failover, FailoverStepKind};

use crate::prelude::*;

/// Opens `before\file` durably, and then kills the client's node. In the control, only the connection is
/// dropped.
async fn after_failover(options: ClusterOptions) -> (Cluster, ConnectedClient, Opened, CreateRequest) {
    let mut cluster = Cluster::start(options).await.unwrap();
    make_dir(&cluster.site().share_dir().join("before"));
    let mut client = ConnectedClient::connect(&cluster, 0).await;
    let request = CreateRequest::durable_v2_with_lease(r"before\file");
    let open = client.share.create(request.clone()).await.unwrap();
    if cluster.has_holdfast() {
        cluster.kill(0).unwrap();
        let is_placed =
            |failover: &Failover| failover.steps.iter().any(|step| step.kind() == FailoverStepKind::Placed);
        client.reconnect(&cluster, 1).await;
        cluster.wait_for_failover(1, is_placed).await.unwrap();
    } else {
        client.session.drop_connection().await;
        client.reconnect(&cluster, 0).await;
    }
    (cluster, client, open, request)
}

fn topologies_and_control() -> [ClusterOptions; 3] {
    [pair(), all_active(), pair().unprotected()]
}

fn with_same_lease(path: &str, first: &CreateRequest) -> CreateRequest {
    CreateRequest { lease: first.lease, ..CreateRequest::durable_v2_with_lease(path) }
}

async fn opens_after_rename(options: ClusterOptions, renamed: CreateRequest, to: &str, path: &str) {
    let (cluster, client, _, first) = after_failover(options).await;
    let renamed = client.share.create(renamed).await.unwrap();
    renamed.rename(to, false).await.unwrap();
    renamed.close().await.unwrap();

    let again = client.share.create(with_same_lease(path, &first)).await;

    if cluster.has_holdfast() {
        assert!(again.unwrap().is_durable());
        // While the lease is in use, its key must still be refused for any other file name.
        let share = cluster.site().share_dir();
        fs::rename(share.join(path.replace('\\', "/")), share.join("moved")).unwrap();
        assert_refused(
            client.share.create(with_same_lease("moved", &first)).await,
            NtStatus::INVALID_PARAMETER,
        );
    } else {
        assert_refused(again, NtStatus::INVALID_PARAMETER);
    }
}

#[test(EverySamba, Long)]
async fn the_file_of_an_abandoned_open_can_be_opened_after_its_rename() {
    for options in topologies_and_control() {
        opens_after_rename(options, CreateRequest::new(r"before\file"), "renamed", "renamed").await;
    }
}

#[test(EverySamba, Long)]
async fn the_file_of_an_abandoned_open_can_be_opened_after_the_rename_of_its_directory() {
    for options in topologies_and_control() {
        let directory =
            CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("before") };
        opens_after_rename(options, directory, "after", r"after\file").await;
    }
}

#[test(EverySamba, Long)]
async fn the_lease_of_a_purged_open_gives_no_write_caching_beside_another_client() {
    for options in topologies_and_control() {
        let (cluster, client, _, first) = after_failover(options).await;
        let colleague = ConnectedClient::connect(&cluster, cluster.has_holdfast().into()).await;
        let theirs = colleague.open(r"before\file").await;
        let mut breaks = colleague.session.breaks();
        let acknowledge = async {
            breaks.next(wait::LIMIT).await.expect("the colleague has write caching");
            let key = theirs.response().lease.unwrap().key;
            colleague.share.acknowledge_lease_break(key, LeaseState::READ).await.unwrap();
        };

        let (again, ()) =
            tokio::join!(client.share.create(with_same_lease(r"before\file", &first)), acknowledge);

        assert_eq!(again.unwrap().lease_state().contains(LeaseState::WRITE), !cluster.has_holdfast());
    }
}

#[test(Samba, Ci)]
async fn a_closed_handle_counts_as_lost_only_when_its_client_asks_for_it() {
    let (mut cluster, client, open, _) = after_failover(pair()).await;
    client.share.create(CreateRequest::new(open.path())).await.unwrap();
    cluster.wait_for_failover(2, |failover| failover.purged == 1).await.unwrap();
    assert!(cluster.run(2, &["failovers"]).await.unwrap().trim().ends_with("  1 expired"));
    assert_eq!(cluster.metric(2, "holdfast_lost_opens_total").await, 0.0);

    for _ in 0..2 {
        assert_no_reclaim(&client.share, &open).await;
    }

    wait_for_metric(&cluster, 2, "holdfast_lost_opens_total", 1.0).await;
    let shown = cluster.run(2, &["failovers", "show"]).await.unwrap();
    assert!(shown.contains("Handles: 1 lost.") && shown.contains("lost: purged"), "{shown}");
}

#[test(Samba, Long)]
async fn a_handle_that_is_kept_after_a_refusal_counts_as_lost_when_it_is_closed() {
    let (mut cluster, client, open, _) = after_failover(pair()).await;
    let share = cluster.site().share_dir();
    fs::rename(share.join("before"), share.join("after")).unwrap();
    make_dir(&share.join("before"));
    assert_refused(client.share.create(open.reconnect_request()).await, NtStatus::INVALID_PARAMETER);

    client.share.create(CreateRequest::new(r"after\file")).await.unwrap();

    cluster.wait_for_failover(2, |failover| failover.lost == 1).await.unwrap();
}

#[test(Samba, Long)]
async fn an_open_that_purges_one_lease_and_breaks_another_misses_no_wake_up() {
    /// If a Samba process misses the wake-up for a lock, it retries the lock only after 5 to 9 s. The test
    /// therefore treats a wait of at least `HUNG` as a hang.
    const HUNG: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let paths = Vec::from_iter((0..40).map(|number| format!("file{number}")));
    let gone = ConnectedClient::connect(&cluster, 0).await;
    for path in &paths {
        gone.open(path).await;
    }
    cluster.kill(0).unwrap();
    let holder = ConnectedClient::connect(&cluster, 1).await;
    let opener = ConnectedClient::connect(&cluster, 1).await;
    let mut breaks = holder.session.breaks();
    for path in &paths {
        // An open that only reads attributes gets a lease without purging the disconnected open.
        let stat = CreateRequest {
            desired_access: AccessMask::READ_ATTRIBUTES,
            ..CreateRequest::durable_v2_with_lease(path)
        };
        let key = holder.share.create(stat).await.unwrap().response().lease.unwrap().key;
        let acknowledge = async {
            breaks.next(wait::LIMIT).await.expect("the holder has write caching");
            holder.share.acknowledge_lease_break(key, LeaseState::READ).await.unwrap();
        };

        let (opened, ()) = tokio::join!(tokio::time::timeout(HUNG, opener.open(path)), acknowledge);

        assert!(opened.is_ok(), "{path}");
    }
}

/// This test needs Samba 4.20.6 or newer. Older versions refuse a reclaim while the file has several opens.
#[test(SambaVersion("4.22"))]
async fn a_break_reaches_a_client_that_has_reclaimed_only_one_handle_of_its_lease() {
    for options in topologies_and_control() {
        let cluster = Cluster::start(options).await.unwrap();
        let writer = ConnectedClient::connect(&cluster, 0).await;
        let theirs = writer.share.create(CreateRequest::new("file")).await.unwrap();
        let mut reader = ConnectedClient::connect(&cluster, 0).await;
        let request = CreateRequest::durable_v2_with_lease("file");
        reader.share.create(with_same_lease("file", &request)).await.unwrap();
        let open = reader.share.create(request).await.unwrap();
        reader.session.drop_connection().await;
        reader.reconnect(&cluster, 0).await;
        reader.reclaim(&open).await;
        let mut breaks = reader.session.breaks();

        theirs.write(0, b"new").await.unwrap();

        assert_eq!(breaks.next(Duration::from_secs(5)).await.is_some(), cluster.has_holdfast());
    }
}
