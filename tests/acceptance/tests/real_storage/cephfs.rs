//! A real CephFS.

use std::os::unix::fs::MetadataExt;

use harness::cluster_fs::FsKind::{Cephfs, CephfsModule};
use runner::wait;

use super::*;
use crate::data_safety::scene::LONG_AGO;

#[test(Samba, Ceph, Manual, Alone)]
fn a_node_that_is_cut_off_is_fenced_and_comes_back_by_itself() {
    on(Cephfs, all_active(), async |cluster| {
        a_node_is_cut_off_and_returns(cluster).await;
        // Node 0 was cut off and has returned, so it must be gone from Ceph's blocklist. Node 1 was then
        // killed, so it must have an entry that outlasts any outage.
        let dead = cluster.fs().machines[1].address().to_string();
        wait::until!(wait::is(lasting_entries(cluster), |listed| *listed == dead), "one entry");
    });
}

#[test(Samba, Ceph, Ctdb, Manual)]
fn a_dead_node_with_sambas_module_is_fenced_beside_ctdb() {
    on(CephfsModule, with_ctdb(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
    });
}

#[test(SambaVersion("4.22"), Ceph, Manual)]
fn with_ceph_new_a_killed_smbd_releases_the_storage_and_a_dead_node_is_fenced() {
    on(CephfsModule, separate(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill_smbd(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageReleased).await;
        cluster.kill(1).unwrap();
        fail_over(cluster, &mut files, 2, Step::StorageFenced).await;
    });
}

/// The control: the same death without Holdfast.
#[test(Samba, Ceph, Ctdb, Manual)]
fn with_ctdb_alone_a_death_blocks_the_files_until_the_session_times_out() {
    on(Cephfs, with_ctdb().unprotected(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill(0).unwrap();
        let (reclaimed, time) = files.move_to(cluster, 1).await.unwrap();
        assert!(reclaimed == 0 && time > Duration::from_secs(35), "{reclaimed} after {time:?}");
    });
}

/// No fence is configured. The first reclaim therefore has to wait for Ceph's
/// metadata server (MDS). This wait lasts longer than the timeout of the handle `short`, which must not
/// expire meanwhile.
#[test(Samba, Ceph, Manual)]
fn without_a_fence_the_status_says_what_to_add_and_no_handle_expires_while_its_client_waits() {
    on(FsOptions { is_declared: false, ..Cephfs.into() }, separate(), async |cluster| {
        let lines = format!("`[storage]`, `kind = \"cephfs\"`, `mounts = [{:?}]`", cluster.fs().point);
        until_warned(cluster, &[&lines]).await;
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let short = CreateRequest::durable_v2_with_lease("short").durable_v2_for(Duration::from_secs(15));
        let short = files.share().create(short).await.unwrap();
        cluster.kill(0).unwrap();
        let (reclaimed, time) = files.move_to(cluster, 1).await.unwrap();
        assert!(reclaimed == 10 && time > Duration::from_secs(35), "{reclaimed} after {time:?}");
        reclaim(files.share(), &short).await.unwrap();
    });
}

#[test(Samba, Ceph, Manual)]
fn a_write_time_that_was_set_survives_the_death_of_the_node_and_of_the_mds() {
    on(Cephfs, separate(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let copy = files.share().create(CreateRequest::durable_v2_with_lease("copy")).await.unwrap();
        copy.write(0, b"data").await.unwrap();
        copy.set_last_write_time(LONG_AGO).await.unwrap();
        cluster.kill(0).unwrap();
        cluster.fs().fail_mds();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        let _copy = reclaim(files.share(), &copy).await.unwrap();
        assert_eq!(cluster.site().share_dir().join("copy").metadata().unwrap().mtime(), i64::from(LONG_AGO));
        let (_client, session, share) = new_client(cluster, 1).await;
        let left = CreateRequest::durable_v2_with_lease("left").durable_v2_for(Duration::from_secs(5));
        let _left = share.create(left).await.unwrap();
        cluster.smbd(1).lose_client(&session).await.unwrap();
        wait::until!(
            cluster.opens(1).await.unwrap().len() == 11,
            "the expiry: time runs again after the fence"
        );
    });
}

/// When Ceph's metadata server (MDS) trims its journal, it writes each file's path into the file's first
/// RADOS object. This gives the object a newer timestamp than the file. If a Ceph client is then evicted,
/// Ceph copies the object's timestamp to the file. Holdfast must not mistake this for a change to the file.
#[test(Samba, Ceph, Manual)]
fn handles_survive_an_eviction_after_the_mds_has_trimmed_its_journal() {
    on(CephfsModule, separate(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let dir = cluster.site().share_dir();
        ["old", "foreign"].into_iter().for_each(|name| make_file(&dir.join(name), LATE));
        let foreign = files.share().create(CreateRequest::durable_v2_with_lease("foreign")).await.unwrap();
        wait::let_pass("the reports of the writes", Duration::from_secs(6)).await;
        cluster.fs().server.sh("ceph tell mds.0 flush journal");
        wait::let_pass("the next report that the files are unchanged", Duration::from_secs(10)).await;
        let old = files.share().create(CreateRequest::durable_v2_with_lease("old")).await.unwrap();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        reclaim(files.share(), &old).await.unwrap();
        fs::write(dir.join("foreign"), NEWER).unwrap();
        reclaim(files.share(), &foreign).await.expect_err("its client has a stale cache");
    });
}

#[test(Samba, Ceph, Manual)]
fn the_sessions_of_killed_processes_are_evicted() {
    on(CephfsModule, separate(), async |cluster| {
        // Raise the session timeout, so that only an eviction can end a session before the test times out.
        cluster.fs().server.sh("ceph fs set cephfs session_timeout 300");
        let mut files = TenFiles::open(cluster, 0, "child").await.unwrap();
        let bystander = TenFiles::open(cluster, 0, "bystander").await.unwrap();
        cluster.smbd(0).kill_child(files.share().session().client_address()).await.unwrap();
        assert_eq!(files.move_to(cluster, 0).await.unwrap().0, 10);
        bystander.opens[0].write(0, b"alive").await.unwrap();
        smbds_end(cluster).await;
    });
}

#[test(Samba, Ceph, Manual)]
fn a_drain_or_a_restart_lets_sambas_module_write_back_its_buffers() {
    on(CephfsModule, separate(), async |cluster| {
        for (node, name) in ["drain", "restart"].into_iter().enumerate() {
            let client = Client::new(cluster.credentials());
            let (_session, share) = wait::until!(cluster.connect(&client, node).await, "the share");
            let open = share.create(CreateRequest::new(name)).await.unwrap();
            open.write(0, NEWER).await.unwrap();
            cluster.fs().stall(Duration::from_secs(4));
            match name {
                "drain" => cluster.drain(node).await.unwrap(),
                _ => cluster.restart_smbd(node).await.unwrap(),
            }
            wait::until!(cluster.connect(&client, node + 1).await, "the end of the {name}");
            assert_eq!(fs::read(cluster.site().share_dir().join(name)).unwrap(), NEWER);
            assert!(!cluster.sidecar_log(node).contains("killing"), "{name}");
        }
    });
}

#[test(Samba, Ceph, Manual)]
fn a_slow_write_at_a_node_whose_clock_is_behind_costs_no_handle_on_cephfs() {
    a_slow_write_costs_no_handle(Cephfs);
}

/// After a node has rebooted, its old CephFS session must be removed. A leftover session would delay the
/// start of a new metadata server. It would also delay any Ceph client that needs capabilities which the old
/// session still holds.
#[test(Samba, Ceph, Manual)]
fn a_node_that_boots_after_or_before_its_fence_leaves_no_session_behind() {
    on(Cephfs, separate(), async |cluster| {
        cluster.fs().server.sh("ceph fs set cephfs session_timeout 300");
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        cluster.start_node(0).await.unwrap();
        until_green(cluster).await;
        assert_one_session_each(cluster);
        // Kill two nodes, so that the cluster has no quorum and cannot fence node 1 before it has rebooted.
        (1..=2).for_each(|node| cluster.kill(node).unwrap());
        cluster.start_node(1).await.unwrap();
        cluster.start_node(2).await.unwrap();
        until_green(cluster).await;
        assert_one_session_each(cluster);
    });
}

fn assert_one_session_each(cluster: &Cluster) {
    let sessions = cluster.fs().server.sh("ceph tell mds.0 session ls");
    for machine in &cluster.fs().machines {
        assert_eq!(sessions.matches(&machine.sh("hostname")).count(), 1, "{sessions}");
    }
}

#[test(Samba, Ceph, Manual)]
fn a_restart_or_a_drain_costs_no_mount() {
    on(Cephfs, separate(), smbds_end);
}

#[test(Samba, Ceph, Manual)]
fn a_node_whose_mount_fails_hands_its_clients_over_and_mounts_again() {
    on(Cephfs, separate(), mounts_fail);
}

#[test(Samba, Ceph, Manual)]
fn a_reclaim_sees_the_storage_and_not_a_cache() {
    on(Cephfs, separate(), the_survivor_has_old_caches);
}

#[test(Samba, Ceph, Manual)]
fn an_evicted_mount_and_unsafe_settings_are_found() {
    on(Cephfs, separate(), async |cluster| {
        let host = cluster.fs().machines[0].sh("hostname");
        cluster.fs().server.sh(&format!("ceph tell mds.0 client evict client_metadata.hostname={host}"));
        until_warned(cluster, &["node 1: it cannot use the storage"]).await;
        until_green(cluster).await;
        cluster.fs().server.sh("ceph config set mds mds_session_blocklist_on_timeout false");
        until_warned(cluster, &["run `ceph config set mds mds_session_blocklist_on_timeout true`"]).await;
        cluster.fs().server.sh("ceph auth caps client.holdfast mon 'allow r' mds 'allow *'");
        until_warned(cluster, &["it cannot fence other nodes", "osd blocklist"]).await;
    });
}

/// With Samba's Ceph module there is no mount to probe, so only a rehearsal can detect the fault.
#[test(Samba, Ceph, Manual)]
fn a_node_whose_module_cannot_reach_the_storage_hands_its_clients_over() {
    on(CephfsModule, separate(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.fs().cut_storage_link(0, true);
        cluster.wait_for_log(0, "this node is unhealthy").await.unwrap();
        assert_eq!(files.move_to(cluster, 1).await.unwrap().0, 10);
        cluster.fs().cut_storage_link(0, false);
        until_green(cluster).await;
    });
}
