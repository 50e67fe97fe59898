//! Tests how an open ends if its client does not reconnect: it is purged for another client, it expires, or
//! its file is deleted. A node's death must have the same result as a lost connection.

use proto::pb::ops::v1::{Failover, FailoversRequest};
use shim_protocol::Database;
use statedb::{DurableFileId, OpenState};

use crate::data_safety::scene::EXPIRES_AT_ONCE;
use crate::prelude::*;

/// The time limit for opening a file that has an orphan. It is far below both the 35 s timeout of a lease
/// break and the 300 s timeout of the orphans. The test therefore fails if `smbd` waits for either timeout.
const AT_ONCE: Duration = Duration::from_secs(10);

/// How much later than its deadline an open may end.
const TOLERANCE: Duration = Duration::from_secs(1);

/// The test sends its reclaim this long before the open's deadline. It needs this margin because, on a busy
/// machine, it notices the disconnect late.
const IN_TIME: Duration = Duration::from_secs(2);

/// The limit for the cluster to declare a node down.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

async fn open_for(share: &Tree, path: &str, timeout: Duration) -> Opened {
    let request = CreateRequest::durable_v2_with_lease(path).durable_v2_for(timeout);
    let open = share.create(request).await.unwrap();
    assert_eq!(open.response().durable_v2.map(|durable| durable.timeout), Some(timeout));
    open
}

/// Waits until `node` sees an open as disconnected. Returns the time of that observation.
pub(crate) async fn disconnected(cluster: &Cluster, node: usize, open: &Opened) -> Instant {
    let id = DurableFileId(open.file_id().persistent);
    let state = async || {
        let opens = cluster.opens(node).await.unwrap();
        opens.iter().find(|known| known.description.durable_file_id == id).map(|known| known.state)
    };
    wait::until!(
        wait::is(state().await, |state| matches!(state, Some(OpenState::Disconnected { .. }))),
        "the disconnection of {}",
        open.path()
    );
    Instant::now()
}

/// Samba's scavenger counts an open's timeout from the first disconnect, even if the client has reclaimed the
/// open since. With Holdfast, each disconnect must restart the timeout.
#[test(Samba, Long)]
async fn an_open_has_its_whole_time_after_each_lost_connection() {
    const TIMEOUT: Duration = Duration::from_secs(12);

    let cluster = start_cluster().await;
    let (client, session, share) = new_client(&cluster, 0).await;
    let open = open_for(&share, "file", TIMEOUT).await;
    session.drop_connection().await;
    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    let open = reclaim(&share, &open).await.unwrap();
    wait::let_pass("half of the timeout", TIMEOUT / 2).await;
    session.drop_connection().await;
    wait::let_pass("the rest of the first timeout", TIMEOUT / 2 + 2 * TOLERANCE).await;
    reclaim_at(&cluster, &client, 0, [&open]).await;
}

/// When another client opens a file, its CREATE purges the conflicting orphans and is granted at once. The
/// purged orphans stay closed, even after that client has closed the file again. A CREATE that needs no lease
/// break does not purge any orphan.
#[test(Samba, Long)]
async fn another_client_has_the_file_at_once_and_the_owner_is_refused() {
    let mut cluster = start_cluster().await;
    let (owner, _session, share) = new_client(&cluster, 0).await;
    let lease = |path, state, share_access| CreateRequest {
        share_access,
        ..CreateRequest::new(path).with_lease(Lease::request(state)).durable_v2()
    };
    let requests = [
        CreateRequest::durable_v2_with_batch("batch"),
        lease("rwh", LeaseState::READ_WRITE_HANDLE, ShareAccess::ALL),
        lease("rwh-alone", LeaseState::READ_WRITE_HANDLE, ShareAccess::NONE),
        lease("rh-alone", LeaseState::READ_HANDLE, ShareAccess::NONE),
    ];
    let mut opens = Vec::new();
    for request in requests {
        let open = share.create(request).await.unwrap();
        assert!(open.is_durable(), "{open:?}");
        opens.push(open);
    }
    let undisturbed = share.create(lease("rh", LeaseState::READ_HANDLE, ShareAccess::ALL)).await.unwrap();

    cluster.kill(0).unwrap();

    let (_other_session, other_share) =
        cluster.connect(&Client::new(cluster.credentials()), 1).await.unwrap();
    let mut others = Vec::new();
    for open in &opens {
        let path = open.path();
        let wanted_at = Instant::now();
        let other = other_share.create(CreateRequest::new(path)).await.unwrap();
        assert!(
            wanted_at.elapsed() < AT_ONCE,
            "the other client waited for {path}: {:?}",
            wanted_at.elapsed()
        );
        others.push(other);
    }
    let look = CreateRequest { desired_access: AccessMask::READ_ATTRIBUTES, ..CreateRequest::new("rh") };
    let reader = other_share.create(look).await.unwrap();

    let (_session, share) = cluster.connect(&owner, 1).await.unwrap();
    for open in &opens {
        assert_no_reclaim(&share, open).await;
    }
    reader.close().await.unwrap();
    reclaim(&share, &undisturbed).await.unwrap();
    for other in others {
        other.close().await.unwrap();
    }
    for open in &opens {
        assert_no_reclaim(&share, open).await;
    }
}

/// An orphan expires after the timeout that its client was given, counted from the death of its node.
#[test(Samba, Ci)]
async fn an_orphan_expires_at_its_deadline() {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let mut cluster = start_cluster().await;
    let (owner, _session, share) = new_client(&cluster, 0).await;
    let in_time = open_for(&share, "in time", TIMEOUT).await;
    let too_late = open_for(&share, "too late", TIMEOUT).await;

    cluster.kill(0).unwrap();
    let lost_at = disconnected(&cluster, 1, &too_late).await;

    let (_session, share) = cluster.connect(&owner, 1).await.unwrap();
    wait::let_pass("most of the timeout", lost_at + TIMEOUT - IN_TIME - Instant::now()).await;
    let reclaimed = reclaim(&share, &in_time).await.unwrap();
    // Extend the expected deadline, because the reclaim above suspends the timeouts of all opens for a
    // second. The sidecar may need another 250 ms to notice that this second is over.
    let deadline = lost_at + TIMEOUT + Duration::from_millis(1250);
    wait::let_pass("the rest of the timeout", deadline + TOLERANCE - Instant::now()).await;
    assert_no_reclaim(&share, &too_late).await;

    // A reclaimed open does not expire.
    reclaimed.write(0, b"mine").await.unwrap();
    wait::until!(cluster.opens(1).await.unwrap().len() == 1, "the removal of the expired open");
    // The expired open does not exclude others any more.
    let alone = CreateRequest { share_access: ShareAccess::NONE, ..CreateRequest::new("too late") };
    share.create(alone).await.unwrap();
}

/// For a while, the client cannot reclaim its open at any node: first because the cluster has lost its
/// quorum, and then because no `smbd` is running.
#[test(Samba, Long)]
async fn time_without_service_does_not_count_against_an_open_and_is_reported_in_full() {
    const TIMEOUT: Duration = Duration::from_secs(7);
    const OUTAGE: Duration = TIMEOUT.saturating_add(TOLERANCE);
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let [owner, survivor] = [1, 2].map(|next| (leader + next) % 3);
    let (client, _session, share) = new_client(&cluster, owner).await;
    let open = open_for(&share, "file", TIMEOUT).await;
    cluster.kill_smbd(owner).unwrap();
    disconnected(&cluster, survivor, &open).await;

    [owner, leader].into_iter().for_each(|node| cluster.kill(node).unwrap());
    cluster.kill_smbd(survivor).unwrap();
    wait::let_pass("an outage of the quorum", OUTAGE).await;
    cluster.start_sidecar(leader).unwrap();
    let is_fenced = |failover: &Failover| failover.died.is_some_and(|died| died.node_id == node_id(survivor));
    cluster
        .wait_until("no service", survivor, |status| status.nodes.iter().all(|node| !node.up))
        .await
        .unwrap();
    let failovers = cluster.operator(survivor).await.unwrap().failovers(FailoversRequest::default()).await;
    let fenced = failovers.unwrap().into_inner().failovers.into_iter().find(is_fenced).unwrap();
    let lasted = fenced.steps.last().unwrap().unix_ms - fenced.steps[0].unix_ms;
    assert!(Duration::from_millis(lasted) >= OUTAGE, "{fenced:?}");

    wait::let_pass("an outage of all SMB services", OUTAGE).await;
    cluster.start_smbd(survivor).await.unwrap();
    reclaim_at(&cluster, &client, survivor, [&open]).await;
}

/// The test locks the record of an expiring orphan, so that the sidecar's attempt to remove it times out. The
/// sidecar must retry by itself, and remove the record soon after it is unlocked.
#[test(Samba, Long)]
async fn an_expired_orphan_with_a_locked_record_is_removed_after_the_unlock() {
    const COMPLAINT: &str = "cannot remove the records of an orphan yet";
    let mut cluster = start_cluster().await;
    let (_, _session, share) = new_client(&cluster, 0).await;
    open_for(&share, "file", Duration::from_secs(4)).await;
    cluster.kill(0).unwrap();
    cluster.wait_for_log(1, "placed an orphan").await.unwrap();
    let mut opens = cluster.smbd(1).database(Database::OpenGlobal);
    let key = opens.records().unwrap().remove(0).key;

    let locked = opens.lock_chain(&key, DETECTION_TIMEOUT).unwrap();
    cluster.wait_for_log(1, COMPLAINT).await.unwrap();
    drop(locked);

    wait::until!(opens.fetch(&key).unwrap().is_none(), "the removal of the record");
}

/// A restarted sidecar knows the orphans that were placed before, and removes them when they expire.
#[test(Samba, Long)]
async fn an_orphan_expires_at_its_deadline_after_a_restart_of_the_sidecar() {
    const TIMEOUT: Duration = Duration::from_secs(9);
    let mut cluster = Cluster::start(pair().with_time_for_sidecars()).await.unwrap();
    let (owner, session, share) = new_client(&cluster, 0).await;
    let kept_by_smbd = open_for(&share, "kept by smbd", TIMEOUT).await;
    let (_, _other_session, other_share) = new_client(&cluster, 0).await;
    session.drop_connection().await;
    let lost_at = disconnected(&cluster, 1, &kept_by_smbd).await;

    restart_sidecar(&mut cluster, 0);

    wait::let_pass("the timeout", lost_at + TIMEOUT + TOLERANCE - Instant::now()).await;
    let (_session, share) = cluster.connect(&owner, 0).await.unwrap();
    assert_no_reclaim(&share, &kept_by_smbd).await;
    let alone = CreateRequest { share_access: ShareAccess::NONE, ..CreateRequest::new("kept by smbd") };
    other_share.create(alone).await.unwrap();
}

/// A new file often reuses the inode of a deleted file, and so inherits the deleted file's records in Samba's
/// databases. If those records still contained a dead process's locks, a client that opened the new file
/// would get no oplock, and hence no durable handle.
#[test(Samba, Long)]
async fn a_deleted_file_leaves_no_lock_for_a_new_one_with_its_inode() {
    let cluster = start_cluster().await;
    let [owner, other] = [(); 2].map(|()| Client::new(cluster.credentials()));
    let (session, share) = cluster.connect(&owner, 0).await.unwrap();
    // Use a hard link in place of the new file, because a link is sure to have the same inode. Create the
    // link before opening the file. Adding the link later would modify the inode, which would cancel the
    // pending deletion.
    share.create(CreateRequest::new("next")).await.unwrap().close().await.unwrap();
    let directory = cluster.site().share_dir();
    fs::hard_link(directory.join("next"), directory.join("marked")).unwrap();
    let marked = share
        .create(CreateRequest::durable_v2_with_batch("marked").durable_v2_for(EXPIRES_AT_ONCE))
        .await
        .unwrap();
    marked.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();
    marked.set_delete_pending(true).await.unwrap();

    let (_session, others_share) = cluster.connect(&other, 0).await.unwrap();
    cluster.smbd(0).kill_child(session.client_address()).await.unwrap();
    wait::until!(!directory.join("marked").exists(), "the deletion:\n{}", cluster.sidecar_log(0));
    let next = others_share.create(CreateRequest::durable_v2_with_batch("next")).await.unwrap();
    assert_eq!(next.response().oplock_level, OplockLevel::Batch);
    assert!(next.is_durable());
}

/// The time that the test allows for a tree connect, in addition to failure detection.
const REFUSED_BY_THEN: Duration = Duration::from_secs(14);

/// If the records of one orphan cannot be stored, only the owner of that orphan loses a handle.
#[test(Samba, Long)]
async fn an_orphan_that_cannot_be_placed_does_not_block_its_share() {
    let mut cluster = start_cluster().await;
    let (owner, _session, share) = new_client(&cluster, 0).await;
    let lost = share.create(CreateRequest::durable_v2_with_lease("lost")).await.unwrap();
    let kept = share.create(CreateRequest::durable_v2_with_lease("kept")).await.unwrap();
    // Connect once to the surviving node, so that it creates its databases.
    let reader = Client::new(cluster.credentials()).connect(cluster.smb_address(1)).await.unwrap();
    reader.logoff().await.unwrap();
    let mut opens = cluster.smbd(1).database(Database::OpenGlobal);
    let key = samba::records::open_global_key(DurableFileId(lost.file_id().persistent));
    let _locked = opens.lock_chain(&key, DETECTION_TIMEOUT).unwrap();

    cluster.kill(0).unwrap();
    let killed_at = Instant::now();
    let (_session, share) = cluster.connect(&owner, 1).await.unwrap();
    assert!(killed_at.elapsed() < REFUSED_BY_THEN + DETECTION_TIMEOUT);
    reclaim(&share, &kept).await.unwrap();
    let left = cluster.opens(2).await.unwrap();
    assert!(left.iter().all(|open| open.description.durable_file_id.0 != lost.file_id().persistent));
    cluster.wait_for_log(1, "closing an orphan: it cannot be placed on this node").await.unwrap();
}

/// If a node cannot find an orphan's file, only that handle is lost. The test covers a deleted file, a file
/// system that is not mounted on the node, and a share that `root preexec` fails to mount. Pending deletions
/// are still completed for the files that can be found.
#[test(Samba, Ext4)]
async fn orphans_whose_files_are_missing_do_not_block_their_shares() {
    let mut cluster = start_cluster().await;
    let site = cluster.site();
    let directory = cluster.site().share_dir();
    let [storage, prepared] = ["storage", "prepared"].map(|name| site.dir().join(name));
    let [inside, stays] = ["inside", "stays"].map(|name| directory.join(name));
    for directory in [&storage, &prepared, &inside, &stays] {
        make_dir(directory);
    }
    for node in cluster.file_servers() {
        let preexec =
            if node == 0 { format!("mount --bind {} %P", storage.display()) } else { "false".into() };
        let section = format!(
            "[prepared]\npath = {}\nread only = no\nkernel share modes = no\nroot preexec = {preexec}\n",
            prepared.display()
        );
        cluster.smbd(node).configure(&section).unwrap();
    }
    let mounts = (Storage::mount(&inside).unwrap(), Mounted::over(prepared));
    let _stays = Storage::mount(&stays).unwrap();
    let (owner, session, share) = new_client(&cluster, 0).await;
    let prepared = session.tree_connect(&cluster.smbd(0).share_called("prepared")).await.unwrap();
    let mut lost = Vec::new();
    for (tree, path) in [(&share, "deleted"), (&share, r"inside\file"), (&prepared, "file")] {
        lost.push(tree.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap());
    }
    let kept = share.create(CreateRequest::durable_v2_with_lease("kept")).await.unwrap();
    fs::remove_file(directory.join("deleted")).unwrap();
    for path in [r"inside\going", r"stays\going"] {
        let going = share
            .create(CreateRequest::durable_v2_with_lease(path).durable_v2_for(EXPIRES_AT_ONCE))
            .await
            .unwrap();
        going.set_delete_pending(true).await.unwrap();
    }
    cluster.kill(0).unwrap();
    drop(mounts);

    let (session, share) = cluster.connect(&owner, 1).await.unwrap();
    let prepared = session.tree_connect(&cluster.smbd(1).share_called("prepared")).await.unwrap();
    reclaim(&share, &kept).await.unwrap();
    for (open, tree) in lost.iter().zip([&share, &share, &prepared]) {
        assert_no_reclaim(tree, open).await;
        tree.create(CreateRequest::new(open.path())).await.unwrap();
    }
    wait::until!(!stays.join("going").exists(), "the deletion");
}

/// The surviving node keeps as many handles as fit into Samba's lock directory, and all clients can still
/// connect.
#[test(Samba, Mounts, Manual)]
async fn a_full_lock_directory_does_not_block_a_share() {
    const OPENS: usize = 1500;
    let mut cluster = Cluster::start(separate()).await.unwrap();
    cluster.smbd_mut(1).stop().await.unwrap();
    let _small = Storage::mount_small(&cluster.smbd(1).lock_dir(), 4).unwrap();
    cluster.start_smbd(1).await.unwrap();
    let (owner, _session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for number in 0..OPENS {
        opens.push(share.create(CreateRequest::durable_v2_with_lease(format!("{number}"))).await.unwrap());
    }
    cluster.kill(0).unwrap();

    // Retry, because the tree connect may time out while the node is closing hundreds of orphans.
    let (_session, share) = wait::until!(cluster.connect(&owner, 1).await, "the share");
    let mut back = 0;
    for open in &opens {
        back += usize::from(share.create(open.reconnect_request()).await.is_ok());
    }
    assert!((1..OPENS).contains(&back), "{back} are back");
    cluster.wait_for_log(1, "the disk is full").await.unwrap();
}

/// Two clients have a file open. Their node dies, and one of them reclaims its handle at the next node, whose
/// sidecar then restarts. The other client can still reclaim its handle, because the new sidecar leaves
/// placed orphans alone.
#[test(SambaVersion("4.22"))]
async fn a_restarted_sidecar_leaves_orphans_where_they_are() {
    // This test needs a newer Samba. Older versions refuse a reclaim while the file has another open.
    let mut cluster = start_cluster().await;
    let [writer, reader] = [(); 2].map(|()| Client::new(cluster.credentials()));
    let request = |access| CreateRequest {
        desired_access: access,
        ..CreateRequest::new("shared").with_lease(Lease::request(LeaseState::READ_HANDLE)).durable_v2()
    };
    let (_session, share) = cluster.connect(&writer, 0).await.unwrap();
    let writes = share.create(request(AccessMask::READ_WRITE_DELETE)).await.unwrap();
    let (_session, share) = cluster.connect(&reader, 0).await.unwrap();
    let reads = share.create(request(AccessMask::READ_DATA)).await.unwrap();
    assert!(writes.is_durable() && reads.is_durable());

    cluster.kill(0).unwrap();
    let (_writers_session, share) = cluster.connect(&writer, 1).await.unwrap();
    reclaim(&share, &writes).await.unwrap();
    restart_sidecar(&mut cluster, 1);
    reclaim_at(&cluster, &reader, 1, [&reads]).await;
}
