//! A CTDB cluster with Holdfast: which opens survive a failure, and who can open the file meanwhile.

use std::os::unix::fs::MetadataExt;

use harness::workload::until_durable;

use crate::prelude::*;

async fn cluster() -> Cluster {
    Cluster::start(with_ctdb()).await.unwrap()
}

#[test(Samba, Ctdb, Manual)]
async fn clients_find_their_files_as_they_should_after_the_death_of_a_node() {
    let cluster = cluster().await;
    assert_ctdb_settings_are_judged(&cluster, "ok");
    clients_find_their_files(cluster).await;
}

/// Kills node 0 while its clients are in various situations. Each function below sets up one situation, and
/// returns a closure that continues it after the kill. The closures all start together, before the cluster
/// has noticed the death.
pub(crate) async fn clients_find_their_files(mut cluster: Cluster) {
    let at_once = all_opens_are_reclaimed_at_once(&cluster).await;
    let lost_before = opens_whose_client_was_lost_before_are_reclaimed_too(&cluster).await;
    let moved = a_client_that_has_moved_from_another_node_has_its_opens(&cluster).await;
    let locks = the_locks_of_the_dead_node_go_with_it(&cluster).await;
    let living = an_open_of_a_living_node_outlives_the_last_node_with_its_records(&cluster).await;
    let early = a_conflicting_open_before_the_recovery_is_granted_and_the_reclaim_refused(&cluster).await;
    let late = conflicting_opens_after_the_recovery_are_granted_and_the_reclaims_refused(&cluster).await;
    let attributes = a_stat_open_does_not_prevent_a_reclaim(&cluster).await;
    let stale = a_cache_whose_break_has_died_with_the_node_is_not_given_back(&cluster).await;
    let deleted = files_that_are_marked_for_deletion_are_gone_when_a_client_wants_their_names(&cluster).await;

    cluster.kill(0).unwrap();

    tokio::join!(
        at_once(&cluster),
        lost_before(&cluster),
        moved(&cluster),
        locks(&cluster),
        living(&cluster),
        early(&cluster),
        late(&cluster),
        attributes(&cluster),
        stale(&cluster),
        deleted(&cluster),
    );
}

async fn all_opens_are_reclaimed_at_once(cluster: &Cluster) -> impl AsyncFnOnce(&Cluster) + use<> {
    let mut owner = ConnectedClient::connect(cluster, 0).await;
    let opens = owner.open_all_kinds("at once").await;
    async move |cluster: &Cluster| {
        owner.reconnect(cluster, 1).await;
        for open in owner.reclaim_all(&opens).await {
            open.write(100, b"still mine").await.unwrap();
            open.close().await.unwrap();
        }
    }
}

/// The client disconnects before its node dies, so its opens are already disconnected when they become
/// orphans.
async fn opens_whose_client_was_lost_before_are_reclaimed_too(
    cluster: &Cluster,
) -> impl AsyncFnOnce(&Cluster) + use<> {
    let mut owner = ConnectedClient::connect(cluster, 0).await;
    let opens = owner.open_all_kinds("lost before").await;
    owner.session.drop_connection().await;
    for granted in &opens {
        crate::failover::orphans::disconnected(cluster, 1, &granted.open).await;
    }
    async move |cluster: &Cluster| {
        owner.reconnect(cluster, 2).await;
        owner.reclaim_all(&opens).await;
    }
}

/// Moves a client between two running nodes, which plain Samba also allows. The cluster must track the move,
/// so that the opens survive the death of the second node.
async fn a_client_that_has_moved_from_another_node_has_its_opens(
    cluster: &Cluster,
) -> impl AsyncFnOnce(&Cluster) + use<> {
    let mut owner = ConnectedClient::connect(cluster, 1).await;
    let opens = owner.open_all_kinds("moved").await;
    // The new session replaces the old one, which still exists.
    owner.reconnect(cluster, 0).await;
    let opens = owner.reclaim_all(&opens).await;
    opens[0].write(0, b"from here").await.unwrap();
    async move |cluster: &Cluster| {
        owner.reconnect(cluster, 1).await;
        for open in opens {
            owner.reclaim(&open).await;
        }
    }
}

/// The clustered databases outlive a dead node, and still contain the locks of its non-durable opens. These
/// locks must not block other clients.
async fn the_locks_of_the_dead_node_go_with_it(cluster: &Cluster) -> impl AsyncFnOnce(&Cluster) + use<> {
    let owner = ConnectedClient::connect(cluster, 0).await;
    let locked = owner.share.create(CreateRequest::new("locked")).await.unwrap();
    locked.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();
    let other = ConnectedClient::connect(cluster, 1).await;
    // Take a lock through the node that will survive, which moves the file's lock record there. Otherwise
    // CTDB would lose the record together with the dead node.
    let looked = other.share.create(CreateRequest::new("locked")).await.unwrap();
    looked.lock(&[LockElement::exclusive(20, 5)]).await.unwrap();
    looked.close().await.unwrap();
    async move |_: &Cluster| {
        let open = until_durable(&other.share, "locked").await.unwrap();
        open.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();
    }
}

/// A client on another node opens the same files as the owner, which moves the files' records to that other
/// node. The other node then dies. The owner's opens and locks must remain valid.
async fn an_open_of_a_living_node_outlives_the_last_node_with_its_records(
    cluster: &Cluster,
) -> impl AsyncFnOnce(&Cluster) + use<> {
    const PATHS: [&str; 3] = ["living, closed", "living, reclaimed", "living, locked"];
    let mut owner = ConnectedClient::connect(cluster, 1).await;
    let request = |path: &str| CreateRequest {
        desired_access: AccessMask::READ_DATA,
        ..CreateRequest::new(path).with_lease(Lease::request(LeaseState::READ_HANDLE))
    };
    let mut opens = Vec::new();
    for path in PATHS {
        owner.share.create(CreateRequest::new(path)).await.unwrap().close().await.unwrap();
        let open = owner.share.create(request(path).durable_v2()).await.unwrap();
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        opens.push(open);
    }
    let reader = ConnectedClient::connect(cluster, 0).await;
    for path in PATHS {
        reader.share.create(request(path)).await.unwrap();
    }
    async move |cluster: &Cluster| {
        let other = ConnectedClient::connect(cluster, 2).await;
        // This CREATE completes only after CTDB has recovered.
        let rival = other.share.create(CreateRequest::new(PATHS[2])).await.unwrap();

        assert_refused(rival.lock(&[LockElement::exclusive(0, 1)]).await, NtStatus::LOCK_NOT_GRANTED);
        rival.close().await.unwrap();
        let [closed, reclaimed, locked] = <[Opened; 3]>::try_from(opens).unwrap();
        closed.close().await.unwrap();
        other.share.create(alone(PATHS[0])).await.unwrap();
        locked.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
        owner.session.drop_connection().await;
        owner.reconnect(cluster, 2).await;
        owner.reclaim(&reclaimed).await.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
        drop(reader);
    }
}

async fn a_conflicting_open_before_the_recovery_is_granted_and_the_reclaim_refused(
    cluster: &Cluster,
) -> impl AsyncFnOnce(&Cluster) + use<> {
    let mut owner = ConnectedClient::connect(cluster, 0).await;
    let open = owner.open("early conflict").await;
    let intruder = ConnectedClient::connect(cluster, 1).await;
    async move |cluster: &Cluster| {
        let theirs = intruder.share.create(alone("early conflict")).await.unwrap();
        owner.reconnect(cluster, 2).await;
        assert_no_reclaim(&owner.share, &open).await;
        theirs.write(0, b"mine").await.unwrap();
    }
}

/// Another client opens files in a way that conflicts with the orphans. The orphans are then purged, like any
/// other disconnected open.
async fn conflicting_opens_after_the_recovery_are_granted_and_the_reclaims_refused(
    cluster: &Cluster,
) -> impl AsyncFnOnce(&Cluster) + use<> {
    let mut owner = ConnectedClient::connect(cluster, 0).await;
    let kept = owner.open("kept").await;
    // The client will try to reclaim these opens just after they are purged, while their records are still
    // being removed.
    let mut purged = Vec::new();
    for number in 0..30 {
        purged.push(owner.open(&format!("late conflict {number}")).await);
    }
    async move |cluster: &Cluster| {
        // Reclaim one orphan first. Once that succeeds, we know that all the orphans have been placed.
        owner.reconnect(cluster, 1).await;
        let kept = owner.reclaim(&kept).await;

        let intruder = ConnectedClient::connect(cluster, 2).await;
        for open in purged {
            intruder.share.create(CreateRequest::new(open.path())).await.unwrap();
            assert_no_reclaim(&owner.share, &open).await;
        }
        kept.write(0, b"still mine").await.unwrap();
        owner.session.echo().await.unwrap();
    }
}

/// An open that only reads attributes does not conflict with the orphan. The other client closes it before
/// the reclaim, because Samba 4.17 refuses a reclaim while the file has another open.
async fn a_stat_open_does_not_prevent_a_reclaim(cluster: &Cluster) -> impl AsyncFnOnce(&Cluster) + use<> {
    let mut owner = ConnectedClient::connect(cluster, 0).await;
    let open = owner.open("attributes").await;
    let other = ConnectedClient::connect(cluster, 1).await;
    async move |cluster: &Cluster| {
        other.share.create(stat("attributes")).await.unwrap().close().await.unwrap();
        owner.reconnect(cluster, 2).await;
        let reclaimed = owner.reclaim(&open).await;
        other.share.create(stat("attributes")).await.unwrap().close().await.unwrap();
        reclaimed.write(0, b"still mine").await.unwrap();
    }
}

/// A write sends a lease break to the clients that cache reads, but does not wait for them. If the break is
/// lost with a client's node, that client must not get its lease back.
async fn a_cache_whose_break_has_died_with_the_node_is_not_given_back(
    cluster: &Cluster,
) -> impl AsyncFnOnce(&Cluster) + use<> {
    let mut owner = ConnectedClient::connect(cluster, 0).await;
    let cached =
        |path| CreateRequest::new(path).with_lease(Lease::request(LeaseState::READ_HANDLE)).durable_v2();
    let changed = owner.share.create(cached("changed")).await.unwrap();
    let unchanged = owner.share.create(cached("unchanged")).await.unwrap();
    let others = ConnectedClient::connect(cluster, 1).await;
    let process = cluster.smbd(0).child_of(owner.session.client_address()).unwrap();
    kill(Pid::from_raw(process), Signal::SIGSTOP).unwrap();

    others.share.create(CreateRequest::new("unchanged")).await.unwrap().close().await.unwrap();
    let theirs = others.share.create(CreateRequest::new("changed")).await.unwrap();
    theirs.write(0, b"news").await.unwrap();
    theirs.close().await.unwrap();
    async move |cluster: &Cluster| {
        owner.reconnect(cluster, 2).await;
        assert_no_reclaim(&owner.share, &changed).await;
        owner.reclaim(&unchanged).await;
    }
}

/// CTDB may finish its recovery before Holdfast notices the node's death. A client that connects between
/// these two events must be able to use the names of files that a client of the dead node has marked for
/// deletion. One such file cannot be deleted yet, because it is open on another node.
async fn files_that_are_marked_for_deletion_are_gone_when_a_client_wants_their_names(
    cluster: &Cluster,
) -> impl AsyncFnOnce(&Cluster) + use<> {
    let owner = ConnectedClient::connect(cluster, 0).await;
    let others = ConnectedClient::connect(cluster, 1).await;
    let mut opens = Vec::new();
    for path in ["marked", "marked too", "in use"] {
        opens.push(owner.open(path).await);
    }
    // Hold one of the files open from another node. Ask only for its attributes, so that the owner's lease is
    // not broken.
    let in_use = others.share.create(stat("in use")).await.unwrap();
    for open in &opens {
        assert!(open.is_durable(), "{}", open.path());
        open.set_delete_pending(true).await.unwrap();
    }
    async move |cluster: &Cluster| {
        let newcomer = ConnectedClient::connect(cluster, 2).await;
        let directory = cluster.site().share_dir();
        for path in ["marked", "marked too"] {
            let new = CreateRequest { disposition: CreateDisposition::Create, ..CreateRequest::new(path) };
            newcomer.share.create(new).await.unwrap();
        }
        assert_refused(newcomer.share.create(CreateRequest::new("in use")).await, NtStatus::DELETE_PENDING);
        assert!(directory.join("in use").exists());
        in_use.close().await.unwrap();
        wait::until!(!directory.join("in use").exists(), "the deletion after the last close");
        drop(owner);
    }
}

/// Asserts that `holdfast doctor` gives `verdict` for CTDB's settings. With unsafe settings, both sides
/// of a partition could keep serving, or outdated records could be used.
fn assert_ctdb_settings_are_judged(cluster: &Cluster, verdict: &str) {
    let report = cluster.samba_check(1).unwrap();
    let findings = report["findings"].as_array().unwrap();
    let of = |what: &str| findings.iter().find(|finding| finding["what"] == what).unwrap();
    assert_eq!(of("cluster lock")["verdict"], verdict, "{report:#}");
    assert_eq!(of("bans")["verdict"], verdict, "{report:#}");
    assert_eq!((&of("topology")["verdict"], &of("shim")["verdict"]), (&"ok".into(), &"ok".into()));
}

#[test(Samba, Ctdb, Manual)]
async fn samba_check_warns_if_ctdb_has_no_cluster_lock_and_no_bans() {
    let options = with_ctdb().with_wires();
    let options = ClusterOptions { ctdb_tunables: vec![("EnableBans", 0)], ..options };
    assert_ctdb_settings_are_judged(&Cluster::start(options).await.unwrap(), "warning");
}

/// After a node's death, CTDB recovers each record from its newest surviving copy. In this test these copies
/// date from different times, so they contradict each other and contain opens that have since been closed.
#[test(Samba, Ctdb, Manual)]
async fn a_client_has_its_opens_back_from_records_of_different_ages() {
    let mut cluster = cluster().await;
    let mut owner = ConnectedClient::connect(&cluster, 0).await;
    let closed = owner.open("closed").await;
    let open = owner.open("open").await;
    let locked = owner.open("locked").await;
    // Kill a node to cause a CTDB recovery, which leaves copies of all records on all remaining nodes.
    cluster.kill(0).unwrap();
    owner.reconnect(&cluster, 1).await;
    cluster.start_node(0).await.unwrap();
    owner.reclaim(&closed).await.close().await.unwrap();
    let again = owner.open("closed").await;
    let open = owner.reclaim(&open).await;
    let locked = owner.reclaim(&locked).await;
    open.rename("renamed", false).await.unwrap();
    locked.lock(&[LockElement::exclusive(0, 10)]).await.unwrap();
    // Let another client try to reclaim the opens at node 2. Each attempt is refused, but it moves the open's
    // own record to that node.
    let other = ConnectedClient::connect(&cluster, 2).await;
    for open in [&again, &open, &locked] {
        other.share.create(open.reconnect_request()).await.unwrap_err();
    }

    cluster.kill(1).unwrap();
    owner.reconnect(&cluster, 0).await;

    owner.reclaim(&again).await.write(0, b"still mine").await.unwrap();
    let open = owner.share.create(CreateRequest { path: "renamed".to_owned(), ..open.reconnect_request() });
    open.await.unwrap().write(0, b"still mine").await.unwrap();
    let locked = owner.reclaim(&locked).await;
    locked.lock(&[LockElement::unlock(0, 10)]).await.unwrap();
}

/// Starts a cluster. Returns it with two node indices: first CTDB's leader, and then another node that the
/// test may pause. The leader must not be paused: it would keep the cluster lock, and CTDB could not recover.
/// Tests with short CTDB keepalives run alone, because on a busy machine a healthy ctdbd would appear hung.
async fn cluster_with_a_node_that_may_hang(ctdb_tunables: Vec<(&'static str, u32)>) -> (Cluster, [usize; 2]) {
    let options = ClusterOptions { ctdb_tunables, ..with_ctdb() };
    let cluster = Cluster::start(options).await.unwrap();
    let leader = cluster.ctdbd(0).unwrap().status().await.unwrap().leader.unwrap();
    let other = (leader + 1) % cluster.len();
    (cluster, [leader, other])
}

/// A node hangs, and the others continue without it. When its ctdbd resumes, CTDB could mistake that node's
/// outdated records for the newest ones.
#[test(Samba, Ctdb, Manual, Alone)]
async fn a_node_that_has_hung_brings_no_record_back() {
    let tunables = vec![("KeepaliveInterval", 1), ("KeepaliveLimit", 3)];
    let (mut cluster, [living, hung]) = cluster_with_a_node_that_may_hang(tunables).await;
    let third = (hung + 1) % 3;
    let client = Client::new(cluster.credentials());
    let others = Client::new(cluster.credentials());
    let (_session, share) = cluster.connect(&client, living).await.unwrap();
    let closed = share.create(CreateRequest::new("closed")).await.unwrap();
    let unlocked = share.create(CreateRequest::new("unlocked")).await.unwrap();
    unlocked.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    // Open and lock both files through the node that will hang, so that their records move there.
    let (_others, others_share) = cluster.connect(&others, hung).await.unwrap();
    for path in ["closed", "unlocked"] {
        let open = others_share.create(CreateRequest::new(path)).await.unwrap();
        open.lock(&[LockElement::exclusive(10, 1)]).await.unwrap();
        open.close().await.unwrap();
    }

    cluster.pause(hung);
    cluster.ctdb_recovered_without(hung).await.unwrap();
    closed.close().await.unwrap();
    unlocked.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    cluster.resume(hung);
    cluster.ctdb_recovered().await.unwrap();

    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), third).await.unwrap();
    share.create(alone("closed")).await.unwrap();
    let open = share.create(CreateRequest::new("unlocked")).await.unwrap();
    open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
}

/// A node that hangs or loses power does not close its connections, so CTDB alone would wait minutes for it.
/// Holdfast detects the failure sooner, and must make CTDB recover without that wait.
#[test(Samba, Ctdb, Root, Long)]
async fn ctdb_does_not_wait_for_a_node_that_has_died_without_closing_its_connections() {
    let tunables = vec![("KeepaliveInterval", 60), ("KeepaliveLimit", 5)];
    let (mut cluster, [living, hung]) = cluster_with_a_node_that_may_hang(tunables).await;
    let mut owner = ConnectedClient::connect(&cluster, hung).await;
    let opens = owner.open_all_kinds("file").await;

    cluster.pause(hung);
    owner.reconnect(&cluster, living).await;
    let opens = owner.reclaim_all(&opens).await;

    cluster.resume(hung);
    cluster.ctdb_recovered().await.unwrap();
    for open in &opens {
        open.write(0, b"still mine").await.unwrap();
    }
}

/// If a ctdbd hangs, the other nodes recover without it. The `smbd` on its node would not notice the recovery
/// and would keep using outdated records, so it has to self-fence first.
#[test(Samba, Ctdb, Long, Alone)]
async fn an_smbd_is_ended_when_only_its_ctdbd_hangs() {
    let tunables = vec![("KeepaliveInterval", 1), ("KeepaliveLimit", 6)];
    let (mut cluster, [living, hung]) = cluster_with_a_node_that_may_hang(tunables).await;
    let mut owner = ConnectedClient::connect(&cluster, hung).await;
    let opens = owner.open_all_kinds("file").await;
    // Open a file now. Once its records are on this node, smbd can use the file without asking ctdbd.
    let open = owner.share.create(CreateRequest::new("in use")).await.unwrap();

    cluster.ctdbd(hung).unwrap().pause();
    tokio::time::timeout(wait::LIMIT, owner.session.ended()).await.unwrap();
    assert!(open.write(0, b"late").await.is_err());

    owner.reconnect(&cluster, living).await;
    let opens = owner.reclaim_all(&opens).await;
    cluster.ctdbd(hung).unwrap().resume();
    cluster.ctdb_recovered().await.unwrap();
    for open in &opens {
        open.write(0, b"still mine").await.unwrap();
    }
    cluster.start_smbd(hung).await.unwrap();
    let other = ConnectedClient::connect(&cluster, hung).await;
    // An exclusive open succeeds, because the earlier open ended when its smbd was killed.
    other.share.create(alone("in use")).await.unwrap();
}

/// 1. A client sets a file's write time, renames the file and closes it.
/// 2. Its node dies. CTDB recovers an outdated share-mode record, with that time and the former name.
/// 3. A second client opens the file, so that `smbd` reuses the record, and sets a later write time.
/// 4. Its node dies too, and CTDB recovers the outdated record again. The later write time must survive.
#[test(Samba, Ctdb, Manual)]
async fn an_older_copy_of_a_record_does_not_replace_the_write_time_that_a_client_has_set() {
    const EARLIER: u32 = 1_000_000_000;
    const LATER: u32 = 1_100_000_000;
    let mut cluster = cluster().await;
    let first = ConnectedClient::connect(&cluster, 0).await;
    let mut second = ConnectedClient::connect(&cluster, 1).await;
    let open = first.open("former name").await;
    open.set_last_write_time(EARLIER).await.unwrap();
    second.share.create(stat("former name")).await.unwrap().close().await.unwrap();
    open.rename("file", false).await.unwrap();
    open.close().await.unwrap();
    // `smbd` responds to a CLOSE before the CLOSE is committed, so wait for the commit here. Otherwise the
    // kill below would turn the open into an orphan. Placing that orphan would overwrite the outdated record
    // that this test needs.
    wait::until!(cluster.opens(1).await.unwrap().is_empty(), "the commit of the CLOSE");
    cluster.kill(0).unwrap();
    cluster.ctdb_recovered_without(0).await.unwrap();
    cluster.start_node(0).await.unwrap();
    cluster.ctdb_recovered().await.unwrap();
    let open = second.open("file").await;
    open.set_last_write_time(LATER).await.unwrap();
    open.write(0, b"data").await.unwrap();

    cluster.kill(1).unwrap();

    second.reconnect(&cluster, 2).await;
    reclaim(&second.share, &open).await.unwrap().close().await.unwrap();
    let file = cluster.site().share_dir().join("file");
    assert_eq!(file.metadata().unwrap().mtime(), i64::from(LATER));
}

/// A surviving node has an outdated copy of the share-mode record, in which the file is still marked for
/// deletion. That copy also lists a non-durable open that ends with the dead node.
#[test(Samba, Ctdb, Long)]
async fn an_older_copy_of_a_record_does_not_bring_back_a_cancelled_deletion() {
    let mut cluster = cluster().await;
    let mut owner = ConnectedClient::connect(&cluster, 0).await;
    let other = ConnectedClient::connect(&cluster, 1).await;
    let open = owner.open("file").await;
    let _dies = owner.share.create(stat("file")).await.unwrap();
    open.set_delete_pending(true).await.unwrap();
    assert_refused(other.share.create(stat("file")).await, NtStatus::DELETE_PENDING);
    open.set_delete_pending(false).await.unwrap();

    cluster.kill(0).unwrap();

    owner.reconnect(&cluster, 2).await;
    reclaim(&owner.share, &open).await.unwrap().close().await.unwrap();
    assert!(cluster.site().share_dir().join("file").exists());
}
