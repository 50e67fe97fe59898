//! Tests deferred replication. In a `relaxed` share, `smbd` responds to requests on a new open before it has
//! replicated that open. It does so only if the open is dirty (has unsynced changes) or has not changed
//! anything.

use std::os::unix::fs::MetadataExt;

use crate::data_safety::scene::{LONG_AGO, Mode, NEW, OLD, Scene, Visitor, close_reason, sharing};
use crate::prelude::*;

/// If a request takes longer than this, the test assumes that it is waiting for the paused sidecar. This
/// duration is shorter than the service lease.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);

/// Creates the file `path`, and connects a client. The client opens and closes another file, because the
/// first open of an `smbd` process is never deferred.
async fn client_with(scene: &Scene, path: &str) -> Visitor {
    make_file(&scene.path(path), OLD);
    let client = scene.client().await;
    client.open(&format!("before {path}")).await.close().await.unwrap();
    client
}

#[test(EverySamba, Long, Alone)]
async fn a_short_open_costs_no_request_in_a_relaxed_share_only() {
    const FILES: u32 = 200;
    for mode in [Mode::Strict, Mode::Relaxed] {
        let scene = Scene::start(mode).await;
        let client = client_with(&scene, "file").await;
        let asked = || scene.cluster.metric(0, "holdfast_smbd_wait_seconds_count");
        let before = asked().await;
        for path in (0..FILES).map(|number| number.to_string()) {
            make_file(&scene.path(&path), OLD);
            let open = client.open(&path).await;
            assert_eq!(open.read(0, 100).await.unwrap(), OLD);
            open.close().await.unwrap();
        }
        // The count need not be zero. On a busy machine, some files are still open when the replication delay
        // ends, so their opens are replicated.
        let asked = asked().await - before;
        assert_eq!(asked < f64::from(FILES), mode == Mode::Relaxed, "{mode:?}: {asked} requests");
        wait::until!(scene.handles().is_empty(), "no opens");
    }
}

#[test(EverySamba, Long, Alone)]
async fn a_new_file_takes_requests_for_its_flush_but_none_for_its_locks_while_it_is_dirty() {
    const ROUNDS: u32 = 50;
    let scene = Scene::start(Mode::Relaxed).await;
    let client = client_with(&scene, "file").await;
    let asked = || scene.cluster.metric(0, "holdfast_smbd_wait_seconds_count");
    // The client has just closed a file, which is reported after the response.
    wait::until!(scene.handles().is_empty(), "the report of the close");
    let before = asked().await;
    let open = client.open("new").await;
    open.write(0, NEW).await.unwrap();
    open.flush().await.unwrap();
    // Before 4.23, Samba stores the write time when the FLUSH has ended.
    assert_eq!(asked().await - before, if samba().release().0 < 23 { 2.0 } else { 1.0 });

    for _ in 0..ROUNDS {
        open.write(0, NEW).await.unwrap();
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    }
    // Expect few requests to the sidecar: one that marks the open as dirty, and a report every two seconds.
    let asked = asked().await - before;
    assert!(asked < f64::from(ROUNDS), "{asked} requests");
}

/// Plain Samba is the control: it keeps the same opens after a lost connection.
#[test(EverySamba, Long)]
async fn an_idle_a_locked_and_a_disconnected_open_survive() {
    for mode in [Mode::Plain, Mode::Relaxed] {
        let mut scene = Scene::start(mode).await;
        let idle = client_with(&scene, "idle").await;
        let leaving = client_with(&scene, "left").await;
        let locking = client_with(&scene, "locked").await;
        let unused = idle.open("idle").await;
        let left = leaving.open("left").await;
        leaving.tree.session().drop_connection().await;
        wait::until!(mode == Mode::Plain || scene.handles() == ["idle", "left"], "two opens");
        let locked = locking.open("locked").await;
        locked.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();

        scene.fail([&idle, &locking]).await;

        let locked = scene.again(&locking).await.reclaim(&locked).await.unwrap();
        locked.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
        scene.again(&idle).await.reclaim(&unused).await.unwrap();
        scene.again(&leaving).await.reclaim(&left).await.unwrap();
    }
}

#[test(Samba, Long, Alone)]
async fn only_an_exclusive_open_and_its_dirty_changes_are_answered_before_a_commit() {
    let scene = Scene::start(Mode::Relaxed).await;
    for step in ["open", "create", "share", "write", "lock", "flush", "rename", "delete"] {
        let client = client_with(&scene, step).await;
        let take_step = async {
            let request = match step {
                // Use a new file, so that the open is dirty from the start. If the open were clean, `smbd`
                // would replicate it after a few milliseconds, and the test's next request might come later
                // than that.
                "create" | "write" | "rename" => CreateRequest::durable_v2_with_lease(format!("new {step}")),
                "share" => sharing(step),
                _ => CreateRequest::durable_v2_with_lease(step),
            };
            let open = client.durable(request).await;
            match step {
                "write" => open.write(0, NEW).await.map(drop),
                "lock" => open.lock(&[LockElement::exclusive(0, 1)]).await,
                "flush" => open.flush().await,
                "rename" => open.rename("renamed", false).await,
                "delete" => open.set_delete_pending(true).await,
                _ => Ok(()),
            }
        };
        scene.cluster.pause_sidecar(0);
        // If `smbd` is expected to respond before the commit, allow it most of the service lease to do so. A
        // slow machine then does not fail the test.
        let is_early = ["open", "create", "write", "rename"].contains(&step);
        let limit = if is_early { 4 * BLOCKED_AFTER } else { BLOCKED_AFTER };
        assert_eq!(timeout(limit, take_step).await.map(Result::unwrap).is_ok(), is_early, "{step}");
        scene.cluster.resume_sidecar(0);
        wait::let_pass("a renewal of the service lease", BLOCKED_AFTER).await;
    }
}

/// The control is the step "open" of the previous test, in which a relaxed share responds before the commit.
#[test(Samba, Long)]
async fn a_strict_open_is_not_granted_before_its_commit() {
    let scene = Scene::start(Mode::Strict).await;
    let client = client_with(&scene, "file").await;
    scene.cluster.pause_sidecar(0);
    assert!(timeout(BLOCKED_AFTER, client.open("file")).await.is_err());
}

#[test(Samba, Ci)]
async fn a_death_before_the_commit_or_after_an_early_write_loses_the_handle_with_an_error() {
    let mut scene = Scene::start(Mode::Relaxed).await;
    let reader = client_with(&scene, "read").await;
    let writer = client_with(&scene, "written").await;
    let written = writer.open("written").await;
    // Keep writing for three seconds. After two seconds, the open is replicated even though it is still
    // dirty.
    let began_at = Instant::now();
    while began_at.elapsed() < Duration::from_secs(3) {
        written.write(0, NEW).await.unwrap();
        wait::let_pass("less than the time until the background sync", Duration::from_millis(50)).await;
    }
    scene.cluster.pause_sidecar(0);
    let read = reader.open("read").await;

    scene.fail([]).await;

    for (client, open) in [(reader, &read), (writer, &written)] {
        let client = scene.again(&client).await;
        assert_eq!(client.reclaim(open).await.err(), Some(NtStatus::OBJECT_NAME_NOT_FOUND));
        client.open(open.path()).await;
    }
    // Check that the cluster closed the open because it was dirty, and not because the file had visibly
    // changed. The second reason would not be reliable, because a power cut could make the file look
    // unchanged.
    assert_eq!(close_reason(&scene.finished_failover().await, &written), "dirty");
}

/// Covers two opens: "known" is replicated at its CREATE, while the replication of "deferred" is put off.
/// Plain Samba is the control.
#[test(EverySamba, Long)]
async fn the_locks_and_the_name_of_a_dirty_open_are_replicated_when_it_is_clean() {
    for mode in [Mode::Plain, Mode::Relaxed] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        let mut opens = Vec::new();
        for path in ["known", "deferred"] {
            let open = client.open(path).await;
            let name = format!("renamed {path}");
            open.write(0, NEW).await.unwrap();
            open.lock(&[LockElement::exclusive(0, 1), LockElement::exclusive(1, 1)]).await.unwrap();
            open.rename(&name, false).await.unwrap();
            open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
            open.set_last_write_time(LONG_AGO).await.unwrap();
            open.flush().await.unwrap();
            opens.push((open, name));
        }
        wait::until!(
            mode == Mode::Plain || scene.handles() == ["renamed deferred", "renamed known"],
            "the names"
        );

        scene.fail([&client]).await;

        let client = scene.again(&client).await;
        for (open, name) in opens {
            let open = client.reclaim_as(&open, &name).await.unwrap();
            assert_eq!(open.read(0, 100).await.unwrap(), NEW);
            assert!(open.lock(&[LockElement::unlock(0, 1)]).await.is_err());
            open.lock(&[LockElement::unlock(1, 1)]).await.unwrap();
            open.write(0, OLD).await.unwrap();
            open.close().await.unwrap();
            let write_time = scene.path(&name).metadata().unwrap().mtime();
            assert_eq!(write_time, i64::from(LONG_AGO), "{mode:?}: the time of {name} is not sticky");
        }
    }
}

#[test(Samba, Long)]
async fn a_deferred_open_beyond_the_budget_is_reported_and_the_next_one_is_not_durable() {
    let mut scene = Scene::start(Mode::Relaxed).await;
    scene.cluster.run(0, &["settings", "set", "user_bytes_max=50000"]).await.unwrap();
    let client = scene.client().await;
    let mut opens = Vec::new();
    for path in (0..100).map(|number| number.to_string()) {
        make_file(&scene.path(&path), OLD);
        let open = client.tree.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap();
        if !open.is_durable() {
            break;
        }
        open.flush().await.unwrap();
        opens.push(open);
    }

    assert_eq!(scene.handles().len(), opens.len() - 1);
    let is_named = |status: &StatusResponse| status.warnings.concat().contains("1 of its durable handles");
    assert_eq!(scene.cluster.wait_until("a warning", 0, is_named).await.unwrap().failure_tolerance, 0);
    opens.pop().unwrap().close().await.unwrap();
    scene.cluster.wait_until("no warning", 0, |status| !is_named(status)).await.unwrap();
}

/// A second client sets a file's attributes, which does not break the first client's lease. The test pauses
/// the sidecar so that this happens before the first client's open is committed.
#[test(Samba, Long)]
async fn another_client_may_set_attributes_before_the_commit() {
    let mut scene = Scene::start_with(Mode::Relaxed, pair().with_time_for_sidecars()).await;
    let mut opens = Vec::new();
    for (path, pause) in [("unsynced", Duration::ZERO), ("synced", Duration::from_millis(1500))] {
        let client = client_with(&scene, path).await;
        let other = client_with(&scene, "other").await;
        wait::until!(scene.handles().len() == opens.len(), "the commits of the earlier CLOSEs");
        scene.cluster.pause_sidecar(0);
        let open = client.open(path).await;
        let request =
            CreateRequest { desired_access: AccessMask::WRITE_ATTRIBUTES, ..CreateRequest::new(path) };
        let theirs = other.tree.create(request).await.unwrap();
        theirs.set_attributes(FileAttributes::HIDDEN).await.unwrap();
        theirs.close().await.unwrap();
        wait::let_pass("the background sync of the closed file", pause).await;
        scene.cluster.resume_sidecar(0);
        wait::until!(scene.handles().len() > opens.len(), "the commit");
        wait::let_pass("the time for a wrong refusal to arrive", BLOCKED_AFTER).await;
        open.flush().await.unwrap();
        opens.push((client, open));
    }
    scene.wait_for_reports().await;

    scene.fail([]).await;

    for (client, open) in &opens {
        scene.again(client).await.reclaim(open).await.unwrap_or_else(|why| panic!("{}: {why}", open.path()));
    }
}

/// A timer in `smbd` replicates each deferred open within `DELAY`, but can run late on a slow machine. The
/// test therefore relies on the fact that `smbd` runs all due timers between two requests. An open must
/// survive if its `DELAY` had passed before the client sent its last two requests.
#[test(Samba, Long)]
async fn a_death_at_a_random_moment_loses_only_opens_within_their_delay() {
    const DELAY: Duration = Duration::from_millis(6);
    let mut scene = Scene::start(Mode::Relaxed).await;
    let client = scene.client().await;
    let mut opens = Vec::new();
    for path in (0..rand::random_range(50..100)).map(|number| number.to_string()) {
        make_file(&scene.path(&path), OLD);
        wait::let_pass("the pace of the opens", Duration::from_millis(rand::random_range(0..8))).await;
        opens.push((Instant::now(), client.open(&path).await, Instant::now()));
    }

    scene.fail([]).await;

    let client = scene.again(&client).await;
    let (sent_at, ..) = &opens[opens.len() - 2];
    for (_, open, granted_at) in &opens {
        match client.reclaim(open).await {
            Ok(open) => assert_eq!(open.read(0, 100).await.unwrap(), OLD),
            Err(status) => assert!(*sent_at < *granted_at + DELAY, "{}: {status}", open.path()),
        }
    }
}

/// A drain must not mistake an `smbd` process for hung, and kill it, while the process syncs its deferred
/// opens before exiting. The cluster does not know about these dirty opens, because the process reports each
/// one only after syncing its file.
#[test(Samba, Long)]
async fn a_drain_waits_for_the_opens_that_the_cluster_does_not_know_yet() {
    for sync_delay in [Duration::from_millis(100), Duration::ZERO] {
        let slow = harness::slow_disk::for_smbd(sync_delay, Path::new("/dev/null")).unwrap();
        for options in [pair(), all_active()] {
            let mut cluster = Scene::start_with(Mode::Relaxed, options.with_preload(&slow)).await.cluster;
            // Make another node the leader first. Otherwise the drain would have to transfer the leadership,
            // which would give `smbd` time to report its deferred opens.
            cluster.lead(1).await.unwrap();
            let mut client = ConnectedClient::connect(&cluster, 0).await;
            // Open another file first, because the first open of a process is never deferred.
            client.open("first").await.close().await.unwrap();
            let mut opens = Vec::new();
            for number in 0..32 {
                let open = client.open(&number.to_string()).await;
                open.write(0, NEW).await.unwrap();
                opens.push(open);
            }

            cluster.drain(0).await.unwrap();

            client.session.ended().await;
            client.reconnect(&cluster, 1).await;
            for open in &opens {
                assert_eq!(client.reclaim(open).await.read(0, 100).await.unwrap(), NEW);
            }
        }
    }
}
