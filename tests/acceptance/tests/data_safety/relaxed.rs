//! Tests `holdfast:durability = relaxed`. An open with unsynced changes is dirty, and cannot be reclaimed if
//! its node dies.

use crate::data_safety::scene::{Mode, NEW, OLD, Scene, close_reason, id_of};
use crate::prelude::*;

/// Whether `holdfast handles` shows the open as dirty. Waits until the cluster knows the open.
fn is_dirty(scene: &Scene, open: &Opened) -> bool {
    let find = || scene.ask(&["handles"]).into_iter().find(|handle| handle["id"] == id_of(open));
    let handle = wait::blocking_until!(find(), "the report of the open");
    handle["dirty"].as_bool().unwrap_or_else(|| panic!("neither dirty nor clean: {handle}"))
}

/// Writes until the open is reported as dirty. One write may not be enough, because on a busy machine the
/// background sync can make the open clean again before the test checks it.
async fn make_dirty(scene: &Scene, open: &Opened) {
    wait::until!(open.write(0, OLD).await.is_ok() && is_dirty(scene, open), "a dirty open");
}

/// The page cache survives in this test, so the file is intact. Only the dirty mark can cause the refusal.
#[test(Samba, Ext4, Ci)]
async fn a_dirty_open_is_shown_as_such_and_refused_after_a_death() {
    let mut scene = Scene::on_volume(Mode::Relaxed, FileSystem::Ext4).await;
    let client = scene.client().await;
    client.write("clean", OLD).await;
    let clean = client.open("clean").await;
    let dirty = client.open("dirty").await;
    wait::until!(!is_dirty(&scene, &clean), "a clean open");
    make_dirty(&scene, &dirty).await;
    assert!(!is_dirty(&scene, &clean));
    // The first change after a sync makes the open dirty again.
    dirty.flush().await.unwrap();
    dirty.write(0, NEW).await.unwrap();

    scene.fail([&client]).await;

    let client = scene.again(&client).await;
    assert_eq!(client.reclaim(&dirty).await.err(), Some(NtStatus::OBJECT_NAME_NOT_FOUND));
    client.reclaim(&clean).await.unwrap();
    let failover = scene.finished_failover().await;
    assert_eq!(close_reason(&failover, &dirty), "dirty", "{failover:#}");
    scene.cluster.wait_for_log(scene.node, "path=dirty reason=dirty").await.unwrap();
    let log = scene.cluster.sidecar_log(scene.node);
    assert_eq!(log.matches("path=dirty reason=dirty").count(), 1, "{log}");
}

/// The share loses a write, so the reclaim of the dirty open must be refused. The controls are a clean open,
/// and one in a `strict` share.
#[test(Samba, Ext4, Long)]
async fn a_power_cut_of_the_site_costs_only_the_dirty_opens() {
    let mut options = pair().with_volume(SHARE, FileSystem::Ext4);
    options.disks.lose_power = true;
    options.smbd.shares_apart.push("strict".to_owned());
    options.smbd.more_lines += "[strict]\nholdfast:durability = strict\n";
    let mut scene = Scene::start_with(Mode::Relaxed, options).await;
    let client = scene.client().await;
    let other = scene.client_of("strict").await;
    ["file", "clean"].iter().for_each(|name| make_file(&scene.path(name), OLD));
    scene.cluster.volume(SHARE).sync().unwrap();
    let clean = client.open("clean").await;
    let relaxed = client.open("file").await;
    let strict = other.open("file").await;
    scene.cluster.wait_until("three opens", 0, |status| status.nodes[0].opens == 3).await.unwrap();
    relaxed.write(0, NEW).await.unwrap();

    scene.cluster.cut_power_of_site().unwrap();
    scene.cluster.start_all().await.unwrap();

    let refusal = scene.again(&client).await.reclaim(&relaxed).await.err();
    assert_eq!(refusal, Some(NtStatus::OBJECT_NAME_NOT_FOUND));
    scene.again(&other).await.reclaim(&strict).await.unwrap();
    scene.again(&client).await.reclaim(&clean).await.unwrap();
    scene.cluster.wait_for_log(0, "path=file reason=dirty").await.unwrap();
    assert_eq!(scene.again(&client).await.open("file").await.read(0, 100).await.unwrap(), OLD);
}

#[test(Samba, Long)]
async fn status_names_a_relaxed_tree_connect_whatever_smb_conf_says() {
    let mut scene = Scene::start(Mode::Relaxed).await;
    let client = scene.client().await;
    let cluster = &mut scene.cluster;
    for node in cluster.file_servers() {
        replace_in(&cluster.smbd(node).config_file(), "durability = relaxed", "durability = strict");
    }
    for node in cluster.file_servers().skip(1) {
        let is_reloaded = |status: &StatusResponse| {
            status.nodes[node].report.as_ref().is_some_and(|report| report.relaxed_shares.is_empty())
        };
        cluster.wait_until("a reload of smb.conf", 0, is_reloaded).await.unwrap();
    }

    // The new sidecar must still report the share as relaxed. This must work even though the option is no
    // longer in `smb.conf`, and even though the client is idle and sends no request.
    restart_sidecar(cluster, 0);

    let status = cluster.wait_until("a spare", 0, |status| status.failure_tolerance > 0).await.unwrap();
    assert!(!status.is_protected && status.relaxed_shares == [SHARE], "the first verdict: {status:?}");
    client.open("after").await;
    let status = cluster.status(0).await.unwrap();
    assert_eq!(status.relaxed_shares, [SHARE], "smbd has connected to the new sidecar");
    client.tree.session().drop_connection().await;
    cluster.wait_until("protection", 0, |status| status.is_protected).await.unwrap();
}

#[test(Samba, Long)]
async fn a_tree_connect_is_strict_if_the_sidecar_cannot_record_it_as_relaxed() {
    let mut scene = Scene::start(Mode::Relaxed).await;
    let journal = scene
        .cluster
        .config_file(scene.node)
        .with_file_name("run")
        .join(shim_protocol::PRIVATE_DIR)
        .join("relaxed");
    let _ = fs::remove_dir_all(&journal);
    fs::write(&journal, "no directory").unwrap();
    let client = scene.client().await;
    let open = client.open("file").await;
    open.write(0, NEW).await.unwrap();
    assert!(!is_dirty(&scene, &open));
    scene.cluster.wait_for_log(scene.node, "strict instead of relaxed").await.unwrap();

    // Make the journal that lists the tree connects to `relaxed` shares unreadable, and restart the sidecar.
    // This must not disconnect any client.
    scene.cluster.kill_sidecar(scene.node).unwrap();
    fs::remove_file(&journal).unwrap();
    fs::create_dir_all(journal.join("1.1")).unwrap();
    scene.cluster.start_sidecar(scene.node).unwrap();
    client.open("after").await;
    scene.cluster.wait_for_log(scene.node, "all count as relaxed").await.unwrap();
}

#[test(Samba, Long)]
async fn status_and_samba_check_name_a_share_without_write_through() {
    for mode in [Mode::Strict, Mode::Relaxed] {
        let scene = Scene::start(mode).await;
        let _client = scene.client().await;
        let is_shown = async || {
            let status = scene.cluster.holdfast(0, &["status"]).output().unwrap().stdout;
            String::from_utf8_lossy(&status).contains(match mode {
                Mode::Relaxed => "except new or dirty handles in shares without write-through (share",
                _ => "Protected: ",
            })
        };
        wait::until!(is_shown().await, "the headline");
        let checked = scene.cluster.samba_check(0).unwrap().to_string();
        assert_eq!(checked.contains("holdfast:durability = relaxed"), mode == Mode::Relaxed, "{checked}");
    }
}

#[test(Samba, Ext4)]
async fn an_open_is_clean_after_a_flush_after_the_background_sync_and_after_a_disconnect() {
    let mut scene = Scene::on_volume(Mode::Relaxed, FileSystem::Ext4).await;
    let client = scene.client().await;
    let leaving = scene.client().await;
    let idle = client.open("idle").await;
    let disconnected = leaving.open("disconnected").await;
    for open in [&idle, &disconnected] {
        make_dirty(&scene, open).await;
        open.write(0, NEW).await.unwrap();
    }
    leaving.tree.session().drop_connection().await;
    wait::until!(!is_dirty(&scene, &idle) && !is_dirty(&scene, &disconnected), "clean opens");
    let flushed = client.open("flushed").await;
    flushed.write(0, NEW).await.unwrap();
    flushed.flush().await.unwrap();

    scene.cut_power([&client]).await;

    for (client, open) in [(&client, idle), (&client, flushed), (&leaving, disconnected)] {
        let reclaimed = scene.again(client).await.reclaim(&open).await;
        let reclaimed = reclaimed.unwrap_or_else(|status| panic!("{}: {status}", open.path()));
        assert_eq!(reclaimed.read(0, 100).await.unwrap(), NEW, "{}", open.path());
    }
}

/// Linux reports a failed write-back only once, so a second sync succeeds although the data is lost. That
/// second sync must not make the open reclaimable.
#[test(Samba, Ext4)]
async fn an_open_whose_file_cannot_be_synced_is_lost_with_its_connection() {
    let mut scene = Scene::on_volume(Mode::Relaxed, FileSystem::Ext4).await;
    let client = scene.client().await;
    client.write("file", OLD).await;
    let open = client.open("file").await;
    scene.cluster.volume(SHARE).sync().unwrap();
    scene.cluster.volume(SHARE).fail_device().unwrap();
    open.write(0, NEW).await.unwrap();
    scene.cluster.smbd(0).lose_client(client.tree.session()).await.unwrap();
    wait::until!(scene.handles().is_empty(), "the end of the open");

    scene.fail([&client]).await;

    assert_eq!(scene.again(&client).await.reclaim(&open).await.err(), Some(NtStatus::OBJECT_NAME_NOT_FOUND));
}

/// The first open is clean, but Samba's delayed update of the write time has left the file with an unsynced
/// change. A second open of the file is therefore marked as dirty. A later write through the first open must
/// still mark the first open as dirty too.
#[test(Samba, Ext4)]
async fn a_later_open_of_a_file_does_not_hide_that_an_earlier_one_is_dirty() {
    let scene = Scene::on_volume(Mode::Relaxed, FileSystem::Ext4).await;
    let client = scene.client().await;
    let request = CreateRequest::durable_v2_with_lease("file");
    let again = CreateRequest { lease: request.lease, ..CreateRequest::durable_v2_with_lease("file") };
    let first = client.durable(request).await;
    first.write(0, OLD).await.unwrap();
    // Wait for Samba's delayed update of the write time, which leaves the file with an unsynced change.
    wait::let_pass("Samba's delay of the write time", Duration::from_millis(2300)).await;
    let _second = client.durable(again).await;

    make_dirty(&scene, &first).await;
}

/// The drained node loses power as soon as its last client has left.
#[test(Samba, Ext4)]
async fn a_drain_loses_no_handle_and_no_change_in_either_mode() {
    for mode in [Mode::Strict, Mode::Relaxed] {
        let mut scene = Scene::on_volume(mode, FileSystem::Ext4).await;
        let client = scene.client().await;
        // Open another file first, because the first open of a process is never deferred.
        client.open("first").await.close().await.unwrap();
        let open = client.open("file").await;
        open.write(0, NEW).await.unwrap();
        scene.cluster.drain(0).await.unwrap();
        client.tree.session().ended().await;
        let is_disconnected =
            async || scene.ask(&["handles"]).iter().any(|handle| handle["state"] == "disconnected");
        wait::until!(is_disconnected().await, "a disconnected open");

        scene.cut_power([&client]).await;

        assert_eq!(fs::read(scene.path("file")).ok().as_deref(), Some(NEW), "{mode:?}");
        scene.again(&client).await.reclaim(&open).await.unwrap_or_else(|status| panic!("{mode:?}: {status}"));
    }
}

/// Samba updates the write time 2 s after a WRITE. Here another user owns the file, so the first attempt
/// fails and Samba retries as root. Neither attempt may make the open dirty.
#[test(Samba, Root, Long)]
async fn the_update_of_the_write_time_leaves_the_open_of_another_users_file_clean() {
    let scene = Scene::start(Mode::Relaxed).await;
    fs::write(scene.path("file"), OLD).unwrap();
    set_mode(&scene.path("file"), 0o777);
    let open = scene.client().await.open("file").await;
    open.write(0, NEW).await.unwrap();
    open.flush().await.unwrap();
    for _ in 0..20 {
        wait::let_pass("a part of that time", Duration::from_millis(150)).await;
        assert!(!is_dirty(&scene, &open));
    }
}
