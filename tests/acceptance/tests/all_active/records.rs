//! Clients of different nodes use the same files.

use super::{records, tool, two_clients, until_vacuumed};
use crate::ctdb::failover;
use crate::prelude::*;

#[test(EverySamba, Ci)]
async fn share_modes_leases_locks_and_tools_work_across_nodes() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let [one, other] = two_clients(&cluster, [0, 1]).await;

    let exclusive = one.share.create(alone("exclusive")).await.unwrap();
    assert_refused(other.share.create(alone("exclusive")).await, NtStatus::SHARING_VIOLATION);
    assert!(tool(&cluster, 2, "smbstatus", &["--locks"], "").await.contains("exclusive"));
    let smbd = format!("0:{}", cluster.smbd(0).pid().unwrap());
    assert!(tool(&cluster, 2, "smbcontrol", &[&smbd, "ping"], "").await.contains("PONG"));
    exclusive.close().await.unwrap();

    let mut breaks = one.session.breaks();
    let first = one.open("leased").await;
    let acknowledge = async {
        let Some(Break::Lease { key, new, .. }) = breaks.next(wait::LIMIT).await else { panic!("no break") };
        one.share.acknowledge_lease_break(key, new).await.unwrap();
    };
    let (second, ()) = tokio::join!(other.open("leased"), acknowledge);
    assert_eq!(second.lease_state(), LeaseState::READ_HANDLE);
    tokio::try_join!(first.close(), second.close()).unwrap();

    let first = one.share.create(CreateRequest::durable_v2_with_batch("batch")).await.unwrap();
    let acknowledge = async {
        let level = OplockLevel::LevelII;
        assert_eq!(breaks.next(wait::LIMIT).await, Some(Break::Oplock { file_id: first.file_id(), level }));
        first.acknowledge_oplock_break(level).await.unwrap();
    };
    let (second, ()) = tokio::join!(other.open("batch"), acknowledge);
    tokio::try_join!(first.close(), second.close()).unwrap();

    // Lock and unlock a byte repeatedly. Each read makes the reader's `smbd` cache the file's locks, and it
    // must still notice the next change from the other node.
    let writer = one.share.create(CreateRequest::new("locked")).await.unwrap();
    let reader = other.share.create(CreateRequest::new("locked")).await.unwrap();
    writer.write(0, b"data").await.unwrap();
    for _ in 0..20 {
        reader.read(0, 1).await.unwrap();
        writer.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        assert_refused(reader.read(0, 1).await, NtStatus::FILE_LOCK_CONFLICT);
        writer.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    }
    tokio::try_join!(reader.close(), writer.close()).unwrap();

    let started = std::time::Instant::now();
    let entries = cluster.status(0).await.unwrap().applied_index.unwrap();
    let mut opens = Vec::new();
    for number in 0..100 {
        let request = CreateRequest::new(format!("file {number}"));
        opens.push(tokio::try_join!(one.share.create(request.clone()), other.share.create(request)).unwrap());
    }
    // Count the records while the files are open. After they are closed, vacuuming may remove the records
    // before this test looks.
    wait::until!(records(&cluster).await > 100.0, "a record for each file");
    for (first, second) in opens {
        tokio::try_join!(first.close(), second.close()).unwrap();
    }
    // Allow for the canary entry that each node commits every second.
    let entries = cluster.status(0).await.unwrap().applied_index.unwrap() - entries;
    assert!(entries < 20 + 4 * started.elapsed().as_secs(), "ordinary opens have made {entries} log entries");
    until_vacuumed(&cluster).await;
}

#[test(Samba, Long)]
async fn clients_find_their_files_as_they_should_after_the_death_of_a_node() {
    failover::clients_find_their_files(Cluster::start(all_active()).await.unwrap()).await;
}

/// Node 0 marks one file for deletion and renames another, while node 1 has both open. Then node 0 dies.
/// Returns whether each change has survived.
async fn changes_of_a_dead_node(options: ClusterOptions) -> [bool; 2] {
    let mut cluster = Cluster::start(options).await.unwrap();
    let [dying, holder] = two_clients(&cluster, [0, 1]).await;
    let lease = Lease::request(LeaseState::READ);
    let marked = holder.share.create(CreateRequest::new("marked")).await.unwrap();
    holder.share.create(CreateRequest::new("old").with_lease(lease)).await.unwrap();
    let theirs = dying.share.create(CreateRequest::new("marked")).await.unwrap();
    theirs.set_delete_pending(true).await.unwrap();
    theirs.close().await.unwrap();
    let theirs = dying.share.create(CreateRequest::new("old")).await.unwrap();
    theirs.rename("new", false).await.unwrap();
    theirs.close().await.unwrap();

    cluster.kill(0).unwrap();

    cluster.ctdb_recovered().await.unwrap();
    marked.close().await.unwrap();
    let is_renamed = holder.share.create(CreateRequest::new("new").with_lease(lease)).await.is_ok();
    [!cluster.site().share_dir().join("marked").exists(), is_renamed]
}

#[test(EverySamba, Long)]
async fn a_delete_mark_and_a_rename_outlive_their_node() {
    assert_eq!(changes_of_a_dead_node(all_active()).await, [true; 2]);
}

#[test(Samba, Ctdb, Manual)]
async fn with_ctdbd_a_delete_mark_and_a_rename_are_rolled_back() {
    assert_eq!(changes_of_a_dead_node(all_active().unprotected()).await, [false; 2]);
}

/// In this test, another client is already waiting for a file's share-mode record when the owner's node is
/// declared down. The owner's open is now an orphan. Holdfast must place the orphan in that record before the
/// waiting client gets the record.
///
/// To detect which happens first, the owner sets a sticky write time, which Samba 4.17 keeps only in the
/// share-mode record. The other client sees that time only if the orphan was placed first. The test uses many
/// orphans, because a single orphan would be placed in time even if nothing enforced the order.
#[test(EverySamba, Long, Alone)]
async fn an_orphan_is_in_its_record_before_another_client_gets_that_record() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let [mut owner, other] = two_clients(&cluster, [2, 1]).await;
    let write_time = async |client: &ConnectedClient, path: &str| {
        let open = client.share.create(stat(path)).await.unwrap();
        let time = open.response().last_write_time;
        open.close().await.map(|()| time).unwrap()
    };
    let mut opens = Vec::new();
    for number in 0..60 {
        let open = owner.open(&number.to_string()).await;
        open.set_last_write_time(1_000_000_000).await.unwrap();
        open.write(0, b"data").await.unwrap();
        opens.push(open);
    }
    let sticky = write_time(&owner, "0").await;

    cluster.kill(2).unwrap();

    for open in opens.iter().rev() {
        assert_eq!(write_time(&other, open.path()).await, sticky, "{}", open.path());
    }
    owner.reconnect(&cluster, 0).await;
    for open in &opens {
        owner.reclaim(open).await;
    }
}

/// `clusterd` has no recovery phase. If a record was on a node that has died, `clusterd` uses the newest copy
/// that a surviving node has. That copy may be outdated.
#[test(Samba, Ci)]
async fn a_released_lock_does_not_come_back_with_an_older_copy() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let [dying, other] = two_clients(&cluster, [0, 1]).await;
    let first = dying.share.create(CreateRequest::new("file")).await.unwrap();
    first.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();
    let second = other.share.create(CreateRequest::new("file")).await.unwrap();
    second.lock(&[LockElement::exclusive(20, 5)]).await.unwrap();
    second.close().await.unwrap();
    first.close().await.unwrap();
    cluster.kill(0).unwrap();
    cluster.ctdb_recovered().await.unwrap();
    // Give Holdfast time to remove the stale lock. If we opened the file sooner, the surviving node's
    // outdated copy of the lock record would become the current record.
    wait::let_pass("the removal of stale locks", Duration::from_secs(3)).await;
    harness::workload::until_durable(&other.share, "file").await.unwrap();
}
