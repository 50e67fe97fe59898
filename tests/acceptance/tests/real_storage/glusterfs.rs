//! A real GlusterFS.

use harness::cluster_fs::FsKind::{Glusterfs, GlusterfsModule};
use runner::wait;

use super::*;

/// Returns the options for a distributed volume. Such a volume has no locks that would make a second client
/// wait for the first.
fn distributed() -> FsOptions {
    FsOptions { volume_type: "", ..Glusterfs.into() }
}

#[test(Samba, Gluster, Ci, Alone)]
fn a_late_write_overwrites_nothing_and_its_node_comes_back_by_itself() {
    on(distributed(), separate(), a_node_is_cut_off_and_returns);
}

#[test(Samba, Gluster, Manual)]
fn a_late_write_overwrites_nothing_with_sambas_module_and_all_nodes_active() {
    on(GlusterfsModule, all_active(), a_node_is_cut_off_and_returns);
}

#[test(Samba, Gluster, Manual)]
fn handles_survive_when_a_node_dies_together_with_its_brick() {
    on(FsOptions { has_local_bricks: true, ..Glusterfs.into() }, all_active(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let survivors = cluster.smbd(1).pid();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        cluster.start_node(0).await.unwrap();
        until_green(cluster).await;
        assert_eq!(cluster.smbd(1).pid(), survivors, "a mount that waits for a brick is no reason to leave");
    });
}

#[test(Samba, Gluster, Manual)]
fn a_failed_volume_stops_no_share_on_another_one() {
    a_second_volume_fails("gluster --mode=script volume stop other", "gluster volume start other");
}

#[test(Samba, Gluster, Manual)]
fn a_frozen_volume_stops_no_share_on_another_volume() {
    let brick = "$(cat /run/gluster/vols/other/*brick.pid)";
    a_second_volume_fails(&format!("kill -STOP {brick}"), &format!("kill -CONT {brick}"));
}

/// A second volume fails on all nodes, and cannot be mounted again. Only a client of the second node uses it.
fn a_second_volume_fails(fail: &str, repair: &str) {
    on(distributed(), separate(), async |cluster| {
        let server = cluster.fs().server.address();
        cluster.fs().server.sh(&format!(
            "gluster volume create other {server}:/run/brick force; gluster volume start other
             gluster volume set other group samba; gluster volume set other performance.quick-read off
             gluster volume set other network.ping-timeout 8 client.tcp-user-timeout 8 server.tcp-user-timeout 8
             gluster volume set other server.keepalive-time 2 server.keepalive-interval 1
             echo {server}:/other /run/other glusterfs attribute-timeout=0,entry-timeout=0 >>/etc/fstab"
        ));
        for node in 0..3 {
            let file = cluster.config_file(node);
            cluster.fs().machines[node].sh(&format!(
                r#"mkdir /run/other; mount /run/other; sed -i 's,^mounts = .,&"/run/other"\, ,' {file:?}"#
            ));
            cluster.fs().machines[node].sh("chmod 777 /run/other");
            let share = "[other]\npath = /run/other\nread only = no\nvfs objects = glusterfs_fuse\n";
            cluster.smbd(node).configure(share).unwrap();
            cluster.smbd_mut(node).stop().await.unwrap();
            cluster.stop_sidecar(node).await.unwrap();
            cluster.start_node(node).await.unwrap();
        }
        let client = Client::new(cluster.credentials());
        let other = connect_to_share(cluster, &client, 1, "other").await.unwrap();
        let stuck = open_durable(&other, "stuck").await;
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let are_able = |status: &StatusResponse| status.nodes.iter().all(|node| node.is_ready);
        cluster.wait_until("all nodes", 0, are_able).await.unwrap();
        cluster.fs().server.sh(fail);
        let write = tokio::time::timeout(Duration::from_secs(1), stuck.write(0, LATE)).await;
        assert!(!matches!(write, Ok(Ok(_))));
        until_warned(cluster, &["node 1, node 2, node 3: it cannot use the storage at /run/other"]).await;
        cluster.kill_smbd(0).unwrap();
        cluster.start_smbd(0).await.unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageReleased).await;
        cluster.kill_smbd(1).unwrap();
        fail_over(cluster, &mut files, 0, Step::StorageFenced).await;
        cluster.start_smbd(1).await.unwrap();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        cluster.fs().server.sh(repair);
        cluster.fs().machines[1].sh("until mountpoint /run/other; do sleep 1; done");
        files.opens[0].write(5, NEWER).await.unwrap();
    });
}

/// The node dies after the rename, but before it has recorded the new name.
#[test(Samba, Gluster, Manual)]
fn sambas_module_finds_a_file_that_was_being_renamed() {
    on(GlusterfsModule, separate(), async |cluster| {
        let client = Client::new(cluster.credentials());
        let dir = cluster.site().share_dir();
        make_dir(&dir.join("old"));
        let (_session, share) = cluster.connect(&client, 0).await.unwrap();
        let open = share.create(CreateRequest::durable_v2_with_batch(r"old\file")).await.unwrap();
        cluster.kill_smbd(0).unwrap();
        // Rename the directory instead of the file. `smbd` has not announced a change to the file, so
        // Holdfast would treat a rename of the file itself as a change by another program.
        fs::rename(dir.join("old"), dir.join("new")).unwrap();
        reclaim_at(cluster, &client, 1, [&open]).await;
    });
}

#[test(Samba, Gluster, Manual)]
fn no_client_enters_the_directory_below_a_missing_mount() {
    on(distributed(), separate(), async |cluster| {
        let point = &cluster.fs().point;
        cluster.fs().machines[0].sh(&format!(
            "umount --lazy {point:?}; chattr -i {point:?}; chmod 755 {point:?}
            mkdir -m 777 {point:?}/share"
        ));
        cluster.connect(&Client::new(cluster.credentials()), 0).await.expect_err("its files would be hidden");
    });
}

/// The isolated node's sidecar is paused. Otherwise it would kill its own storage client, and the fence would
/// not be tested.
#[test(Samba, Gluster, Manual)]
fn the_fence_alone_stops_a_late_write() {
    on(distributed(), separate(), async |cluster| {
        let (_files, reclaimed) = cut_off_during_a_write(cluster, |cluster| cluster.pause_sidecar(0)).await;
        wait::until!(cluster.smbd_mut(0).try_kill(), "the end of the late write");
        assert_eq!((reclaimed, &*written_last(cluster)), (10, NEWER));
    });
}

/// The control for the tests of late writes. It shows that if no fence is configured, a late write from the
/// cut-off node does corrupt the file.
#[test(Samba, Gluster, Manual)]
fn without_a_fence_the_late_write_overwrites_newer_data_and_the_status_says_so() {
    on(FsOptions { is_declared: false, ..distributed() }, separate(), async |cluster| {
        until_warned(cluster, &["late write can overwrite newer data", "kind = \"glusterfs\""]).await;
        let (_files, reclaimed) = cut_off_during_a_write(cluster, |_| ()).await;
        assert_eq!(reclaimed, 10);
        wait::until!(written_last(cluster) == LATE, "the late write");
    });
}

/// The control without Holdfast.
#[test(Samba, Gluster, Ctdb, Manual)]
fn with_ctdb_alone_a_death_costs_all_handles() {
    on(Glusterfs, with_ctdb().unprotected(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill(0).unwrap();
        assert_eq!(files.move_to(cluster, 1).await.unwrap().0, 0);
    });
}

#[test(Samba, Gluster, Manual)]
fn a_restart_or_a_drain_costs_no_mount() {
    on(Glusterfs, separate(), smbds_end);
}

#[test(Samba, Gluster, Manual)]
fn a_node_whose_mount_fails_hands_its_clients_over_and_mounts_again() {
    on(Glusterfs, separate(), mounts_fail);
}

#[test(Samba, Gluster, Manual)]
fn a_reclaim_sees_the_storage_even_if_the_mount_caches() {
    let fs = FsOptions { volume_type: "disperse 3", is_tuned: false, ..Glusterfs.into() };
    on(fs, separate(), the_survivor_has_old_caches);
}

#[test(Samba, Gluster, Manual)]
fn unsafe_options_are_found_and_the_printed_commands_correct_them() {
    on(FsOptions { is_tuned: false, ..distributed() }, separate(), async |cluster| {
        cluster.fs().server.sh("gluster volume set data performance.write-behind on");
        let texts = ["write-behind off", "quick-read off", "by 88 s", "attribute-timeout=0,entry-timeout=0"];
        let warnings = until_warned(cluster, &texts).await.warnings.concat();
        let commands = warnings.split('`').filter(|text| text.starts_with("gluster volume set"));
        for command in std::collections::BTreeSet::from_iter(commands) {
            cluster.fs().server.sh(command);
        }
        let is_corrected = |status: &StatusResponse| !status.warnings.concat().contains("gluster volume set");
        cluster.wait_until("no wrong option", 1, is_corrected).await.unwrap();
        until_warned(cluster, &["still takes 88 s"]).await;
    });
}

/// Two clients have the same file open, without durable handles. The cut link is restored before TCP times
/// out, so the delayed write can still arrive.
fn another_node_opens_a_file_with_a_write_in_flight(fs: FsOptions) {
    beside_ctdb(fs, identity, async |cluster| {
        let (_client, _session, dying) = new_client(cluster, 0).await;
        let (_client, _session, other) = new_client(cluster, 1).await;
        let open = dying.create(CreateRequest::new("file0")).await.unwrap();
        open.write(5, b"last").await.unwrap();
        wait::let_pass("Samba's update of the write time", Duration::from_secs(4)).await;
        open.write(5, b"last").await.unwrap();
        cluster.fs().cut_storage_link(0, true);
        timeout(Duration::from_millis(300), open.write(5, LATE)).await.expect_err("the WRITE waits");
        cluster.smbd_mut(0).try_kill();
        let overwrite = async {
            let open = other.create(CreateRequest::new("file0")).await.unwrap();
            open.write(5, NEWER).await.unwrap();
            open.flush().await.unwrap();
        };
        let mend = async {
            wait::let_pass("the outage", Duration::from_secs(2)).await;
            cluster.fs().cut_storage_link(0, false);
            wait::let_pass("the last retransmission", Duration::from_secs(7)).await;
        };
        tokio::join!(overwrite, mend);
        assert_eq!(written_last(cluster), if cluster.has_holdfast() { NEWER } else { LATE });
    });
}

#[test(Samba, Gluster, Ctdb, Manual)]
fn no_file_is_opened_elsewhere_while_a_killed_smbd_may_write_to_it() {
    another_node_opens_a_file_with_a_write_in_flight(distributed());
}

#[test(Samba, Gluster, Ctdb, Manual)]
fn no_file_is_opened_elsewhere_while_the_socket_of_a_killed_module_has_a_write() {
    another_node_opens_a_file_with_a_write_in_flight(FsOptions { kind: GlusterfsModule, ..distributed() });
}

/// Freezes a node's processes as `docker pause` does. The node's kernel keeps their TCP connections alive.
/// The fence waits a certain time for these connections to time out. The freeze lasts longer than that wait,
/// and also longer than the fence's own timeout.
#[test(Samba, Gluster, Manual)]
fn no_handle_moves_while_the_kernel_of_a_frozen_machine_keeps_its_connections() {
    on(distributed(), separate(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.pause(0);
        cluster.fs().cut_off(0, false);
        timeout(Duration::from_secs(35), files.move_to(cluster, 1))
            .await
            .expect_err("its client could write");
        let mount = cluster.fs().clients(0);
        cluster.resume(0);
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        until_green(cluster).await;
        assert_eq!(cluster.fs().clients(0), mount);
    });
}

/// The machine is also cut off when the fence begins, so it looks dead. Its network returns before its
/// connections to the bricks have timed out.
#[test(Samba, Gluster, Manual)]
fn no_handle_moves_if_the_network_of_a_frozen_machine_returns_during_the_fence() {
    on(distributed(), separate(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.pause(0);
        let is_fencing = |node| cluster.sidecar_log(node).contains("fencing a dead node");
        wait::until!(is_fencing(1) || is_fencing(2), "the start of the fence");
        wait::let_pass("the first check for a frozen machine", Duration::from_secs(3)).await;
        cluster.fs().cut_off(0, false);
        timeout(Duration::from_secs(30), files.move_to(cluster, 1))
            .await
            .expect_err("its client could write");
        cluster.resume(0);
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
    });
}

#[test(Samba, Gluster, Manual)]
fn a_slow_write_at_a_node_whose_clock_is_behind_costs_no_handle_on_glusterfs() {
    a_slow_write_costs_no_handle(Glusterfs);
}
