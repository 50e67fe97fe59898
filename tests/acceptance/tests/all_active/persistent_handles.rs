//! Tests the persistent handles of Samba 4.25.

use super::two_clients;
use crate::prelude::*;

fn continuously_available() -> ClusterOptions {
    ClusterOptions { smbd: SmbdOptions::default().continuously_available(), ..all_active() }
}

async fn open(client: &ConnectedClient, request: CreateRequest) -> Opened {
    let open = client.share.create(request.persistent()).await.unwrap();
    assert!(open.response().durable_v2.is_some_and(|durable| durable.persistent), "{:?}", open.response());
    open
}

#[test(SambaVersion("4.25"), Ext4)]
async fn persistent_handles_and_their_data_survive_the_death_of_one_node_and_of_all_nodes() {
    let options = continuously_available().with_volume(SHARE, FileSystem::Ext4);
    let mut cluster =
        Cluster::start(options.with_share_option("holdfast:durability", "relaxed")).await.unwrap();
    let [mut owner, other] = two_clients(&cluster, [0, 2]).await;
    other.share.create(CreateRequest::new("shared")).await.unwrap();
    let mut opens = Vec::new();
    for request in [
        alone("no lease"),
        CreateRequest::new("read lease").with_lease(Lease::request(LeaseState::READ)),
        CreateRequest::new("shared"),
        CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("directory") },
    ] {
        opens.push(open(&owner, request).await);
    }

    cluster.kill(0).unwrap();

    assert_refused(other.share.create(alone("no lease")).await, NtStatus::FILE_NOT_AVAILABLE);
    owner.reconnect(&cluster, 1).await;
    for open in &mut opens {
        *open = owner.share.create(open.reconnect_request()).await.unwrap();
    }
    opens.push(open(&owner, alone("new")).await);
    for written in [0, 4] {
        opens[written].write(0, b"data").await.unwrap();
    }

    cluster.kill_all().unwrap();
    cluster.lose_page_cache().unwrap();
    cluster.start_all().await.unwrap();

    owner.reconnect(&cluster, 0).await;
    for open in &mut opens {
        *open = owner.share.create(open.reconnect_request()).await.unwrap();
    }
    for written in [0, 4] {
        assert_eq!(opens[written].read(0, 4).await.unwrap(), b"data");
    }
    cluster.wait_until("a spare node", 0, |status| status.failure_tolerance == 1).await.unwrap();
}

/// On a continuously available share, Samba does not grant the handle caching that the client asks for. A
/// persistent handle does not need it, so the status must still report the cluster as protected.
#[test(SambaVersion("4.25"), Long)]
async fn a_new_file_with_a_persistent_handle_is_not_reported_as_not_durable() {
    let mut cluster = Cluster::start(continuously_available()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let client = ConnectedClient::connect(&cluster, 0).await;

    open(&client, CreateRequest::durable_v2_with_lease("new")).await.close().await.unwrap();

    wait::let_pass("the next reports of the nodes", Duration::from_secs(3)).await;
    let status = cluster.status(0).await.unwrap();
    assert!(status.is_protected, "{:?}", status.warnings);
}

/// Kills a node, and returns two results. The first is whether a byte-range lock is still enforced while its
/// owner is disconnected. The second is whether handles that were closed before the kill stay closed.
async fn lock_and_close(options: ClusterOptions) -> [bool; 2] {
    let mut cluster = Cluster::start(options).await.unwrap();
    let [mut owner, other] = two_clients(&cluster, [0, 2]).await;
    let theirs = other.share.create(CreateRequest::new("locked")).await.unwrap();
    let locked = open(&owner, CreateRequest::new("locked")).await;
    locked.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    // The other client tries to open the file "seen" below, and is refused. That attempt leaves a copy of the
    // file's record on the other client's node.
    let closed = [open(&owner, alone("closed")).await, open(&owner, alone("seen")).await];
    other.share.create(alone("seen")).await.unwrap_err();
    for open in closed {
        open.close().await.unwrap();
    }

    cluster.kill(0).unwrap();

    cluster.ctdb_recovered().await.unwrap();
    let is_held =
        theirs.write(0, b"x").await.is_err() && theirs.lock(&[LockElement::exclusive(0, 1)]).await.is_err();
    let are_closed =
        other.share.create(alone("closed")).await.is_ok() && other.share.create(alone("seen")).await.is_ok();
    owner.reconnect(&cluster, 1).await;
    let locked = owner.share.create(locked.reconnect_request()).await.unwrap();
    [is_held && locked.lock(&[LockElement::unlock(0, 1)]).await.is_ok(), are_closed]
}

#[test(SambaVersion("4.25"))]
async fn a_lock_holds_during_a_failover_and_a_closed_handle_stays_closed() {
    assert_eq!(lock_and_close(continuously_available()).await, [true; 2]);
}

#[test(SambaVersion("4.25"), Manual)]
async fn with_ctdbd_a_lock_is_lost_and_a_closed_handle_comes_back() {
    assert_eq!(lock_and_close(continuously_available().unprotected()).await, [false; 2]);
}

#[test(SambaVersion("4.25"))]
async fn the_commands_handles_failovers_and_drill_include_persistent_handles() {
    let mut cluster = Cluster::start(continuously_available()).await.unwrap();
    let mut client = ConnectedClient::connect(&cluster, 0).await;
    let mut handle = open(&client, CreateRequest::new("ledger")).await;
    cluster.wait_until("the handle", 1, |status| status.nodes[0].opens == 1).await.unwrap();
    let listed = cluster.run(1, &["handles", "--output", "json"]).await.unwrap();
    assert!(listed.contains("ledger") && listed.contains("persistent"), "{listed}");
    restart_sidecar(&mut cluster, 0);
    cluster
        .wait_until("three able nodes", 0, |status| status.nodes.iter().all(|node| node.can_take_over))
        .await
        .unwrap();

    cluster.kill(0).unwrap();
    client.reconnect(&cluster, 1).await;
    handle = client.share.create(handle.reconnect_request()).await.unwrap();
    cluster.wait_for_failover(2, |failover| failover.reclaimed == 1).await.unwrap();

    cluster.start_node(0).await.unwrap();
    // Give another node a client too. Otherwise the drill would end by moving the first client back to the
    // drained node.
    let other = ConnectedClient::connect(&cluster, 2).await;
    open(&other, CreateRequest::new("other")).await;
    cluster.wait_until("two handles", 2, |status| status.opens == 2 && status.is_protected).await.unwrap();
    let mut drill = tokio::process::Command::from(cluster.holdfast(2, &["drill", "2"])).spawn().unwrap();
    client.session.ended().await;
    client.reconnect(&cluster, 2).await;
    handle = client.share.create(handle.reconnect_request()).await.unwrap();
    let ended = wait::until!(
        {
            cluster.restart_self_fenced().await;
            drill.try_wait().unwrap()
        },
        "the drill's end"
    );
    assert!(ended.success());

    handle.close().await.unwrap();
    cluster.wait_until("the close", 2, |status| status.opens == 1).await.unwrap();
}

/// Abandons a persistent handle, and waits until its timeout has passed. Returns whether another client can
/// then open the file.
async fn is_free_after_the_timeout(options: ClusterOptions) -> bool {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::start(options).await.unwrap();
    // Do not connect the owner to node 0, which started first and so holds the `cleanupd` lock. When that
    // node dies, even plain Samba cleans up its persistent handles. It does not do so for the other nodes.
    let [owner, other] = two_clients(&cluster, [1, 2]).await;
    let mut request = alone("file").persistent();
    if let harness::smb_client::Durability::RequestV2 { timeout, .. } = &mut request.durability {
        *timeout = TIMEOUT;
    }
    owner.share.create(request).await.unwrap();

    cluster.kill(1).unwrap();

    cluster.ctdb_recovered().await.unwrap();
    wait::let_pass("the detection, and the timeout", 3 * TIMEOUT).await;
    let is_free = other.share.create(alone("file")).await.is_ok();
    if !is_free {
        wait::until!(other.share.create(alone("file")).await, "the timeout after the first refusal");
    }
    is_free
}

/// This test documents a bug in Samba: see `docs/internals/samba-reports.md`.
#[test(SambaVersion("4.25"), Manual)]
async fn as_with_ctdbd_the_timeout_of_an_abandoned_handle_begins_at_the_first_refusal() {
    for options in continuously_available().plain_and_protected() {
        assert!(!is_free_after_the_timeout(options).await);
    }
}
