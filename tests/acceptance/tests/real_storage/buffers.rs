//! Checks that Holdfast never discards buffered data while the storage could still accept that data. Samba
//! with CTDB is the control.

use harness::cluster_fs::FsKind::{self, Cephfs, CephfsModule, Glusterfs, GlusterfsModule};
use harness::samba::DurabilityMode;
use runner::wait;

use super::*;
use crate::data_safety::scene::LONG_AGO;

const SAVED: [&str; 2] = ["plain", "durable"];

/// Options with which a WRITE only fills a buffer. With kernel locks, it would ask the storage first.
fn relaxed(options: ClusterOptions) -> ClusterOptions {
    let options = options.with_share_option("posix locking", "no");
    options.with_share_option("holdfast:durability", &DurabilityMode::Relaxed.to_string())
}

/// Opens the files [`SAVED`], whose old contents are on stable storage.
async fn open_old_files(cluster: &Cluster) -> [Opened; 2] {
    let client = Client { request_timeout: wait::LIMIT, ..Client::new(cluster.credentials()) };
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let plain = share.create(CreateRequest::new(SAVED[0])).await.unwrap();
    let durable = share.create(CreateRequest::durable_v2_with_lease(SAVED[1])).await.unwrap();
    for open in [&plain, &durable] {
        open.write(0, LATE).await.unwrap();
        open.flush().await.unwrap();
    }
    [plain, durable]
}

async fn save(opens: impl IntoIterator<Item = Opened>) {
    for open in opens {
        open.write(0, NEWER).await.unwrap();
        open.close().await.unwrap();
    }
}

fn count_saved(cluster: &Cluster) -> usize {
    SAVED.iter().filter(|name| fs::read(cluster.site().share_dir().join(name)).unwrap() == NEWER).count()
}

#[test(Samba, Ceph, Ctdb, Manual)]
fn a_restart_of_smbd_while_the_storage_is_slow_loses_no_saved_file() {
    beside_ctdb(Cephfs, relaxed, async |cluster| {
        let mount = cluster.fs().clients(0);
        let opens = open_old_files(cluster).await;
        let unfinished = TenFiles::open(cluster, 0, "unfinished").await.unwrap();
        cluster.fs().stall(Duration::from_secs(20));
        save(opens).await;
        // Stall the storage, so that the write is still buffered in the mount when `smbd` exits.
        if cluster.has_holdfast() {
            cluster.fs().stall(Duration::from_secs(20));
        }
        unfinished.opens[0].write(0, NEWER).await.unwrap();
        cluster.restart_smbd(0).await.unwrap();
        assert_eq!(count_saved(cluster), 2);
        assert!(fs::read(cluster.site().share_dir().join("unfinished0")).unwrap().starts_with(NEWER));
        assert_eq!(cluster.fs().clients(0), mount);
    });
}

/// The control shows that without Holdfast, the buffered data is lost when the node dies.
#[test(Samba, Ceph, Ctdb, Manual)]
fn a_closed_file_survives_the_fence_of_its_machine() {
    beside_ctdb(Cephfs, relaxed, async |cluster| {
        // Close the non-durable handle last. Otherwise its data could be written back by accident while the
        // durable handle's CLOSE waits for the storage.
        for open in open_old_files(cluster).await.into_iter().rev() {
            // Cut the link to the storage instead of pausing the storage daemon, whose socket would still
            // receive the write.
            cluster.fs().cut_storage_link(0, true);
            let mut saved = std::pin::pin!(save([open]));
            if tokio::time::timeout(Duration::from_secs(2), &mut saved).await.is_err() {
                cluster.fs().cut_storage_link(0, !cluster.has_holdfast());
                saved.await;
            }
        }
        cluster.kill(0).unwrap();
        assert_eq!(count_saved(cluster), if cluster.has_holdfast() { 2 } else { 0 });
    });
}

#[test(Samba, Gluster, Ctdb, Manual)]
fn a_restart_of_all_bricks_costs_no_connection_no_handle_and_no_mount() {
    beside_ctdb(Glusterfs, identity, async |cluster| {
        let files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let mounts = [0, 1, 2].map(|node| cluster.fs().clients(node));
        wait::let_pass("Samba's update of the write times", Duration::from_secs(4)).await;
        cluster.fs().server.sh("gluster --mode=script volume stop data; sleep 10; gluster volume start data");
        wait::until!(files.opens[0].write(5, NEWER).await, "a write through the old handle");
        if cluster.has_holdfast() {
            until_green(cluster).await;
        }
        files.opens[1].write(5, NEWER).await.unwrap();
        assert_eq!([0, 1, 2].map(|node| cluster.fs().clients(node)), mounts);
    });
}

#[test(Samba, Ceph, Manual)]
fn a_mount_point_without_its_mount_refuses_root_and_stray_files_do_not_block_the_way_back() {
    on(Cephfs, separate(), async |cluster| {
        let point = cluster.fs().point.clone();
        let machine = Arc::clone(&cluster.fs().machines[0]);
        let is_immutable = format!("unshare -m sh -c 'umount -l {point:?}; lsattr -dl {point:?}'");
        wait::until!(machine.sh(&is_immutable).contains("Immutable"), "the sealed mount point");
        machine.sh(&format!("umount {point:?}; ! touch {point:?}/file"));
        machine.sh(&format!("chattr -i {point:?}; echo stray >{point:?}/file"));
        until_warned(cluster, &["it is not mounted"]).await;
        until_green(cluster).await;
        assert_eq!(machine.sh(&format!("cat {point:?}.stray.*/file")), "stray");
    });
}

/// Checks that a `strict` share completes several kinds of changes, and that these changes survive a
/// failover. For some changes, `smbd` blocks while it syncs the file. For others, it syncs asynchronously.
/// The test mixes both kinds, and begins with a blocking sync.
fn strict_answers_and_keeps_each_change(kind: FsKind) {
    on(kind, separate(), async |cluster| {
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let open = &files.opens[0];
        open.write_pipelined(4096, &[1; 1 << 16], 4096, 8).await.unwrap();
        open.set_end_of_file(5).await.unwrap();
        open.set_last_write_time(LONG_AGO).await.unwrap();
        open.flush().await.unwrap();
        save(open_old_files(cluster).await).await;
        open.write(5, NEWER).await.unwrap();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        assert_eq!((&*written_last(cluster), count_saved(cluster)), (NEWER, 2));
    });
}

#[test(EverySamba, Ceph, Manual)]
fn strict_works_with_sambas_module_for_cephfs() {
    strict_answers_and_keeps_each_change(CephfsModule);
}

#[test(Samba, Gluster, Manual)]
fn strict_works_with_sambas_module_for_glusterfs() {
    strict_answers_and_keeps_each_change(GlusterfsModule);
}

/// Samba closes each kind of handle differently, and some kinds have no descriptor that can be synced.
fn each_kind_of_handle_is_closed_without_an_error(kind: FsKind, module: &str) {
    let options = separate()
        .with_share_option("vfs objects", &format!("fruit streams_xattr acl_xattr {module}"))
        .with_share_option("fruit:metadata", "stream");
    on(kind, options, async |cluster| {
        let (_client, session, share) = new_client(cluster, 0).await;
        let directory = CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("dir") };
        share.create(directory).await.unwrap().close().await.unwrap();
        let unsynced = share.create(CreateRequest::new(r"dir\file")).await.unwrap();
        unsynced.write(0, LATE).await.unwrap();
        for name in [r"dir\file", r"dir\file:stream"] {
            let open = share.create(CreateRequest::new(name)).await.unwrap();
            open.write(0, NEWER).await.unwrap();
            open.close().await.unwrap();
        }
        unsynced.close().await.unwrap();
        let only_delete =
            |name| CreateRequest { desired_access: AccessMask::DELETE, ..CreateRequest::new(name) };
        let renamed = share.create(only_delete(r"dir\file")).await.unwrap();
        renamed.rename("renamed", false).await.unwrap();
        renamed.close().await.unwrap();
        let deleted = share.create(only_delete("renamed")).await.unwrap();
        deleted.set_delete_pending(true).await.unwrap();
        deleted.close().await.unwrap();
        assert!(!cluster.site().share_dir().join("renamed").exists());
        let _left_open = share.create(CreateRequest::new("other:AFP_AfpInfo")).await.unwrap();
        share.disconnect().await.unwrap();
        session.echo().await.unwrap();
    });
}

#[test(Samba, VfsModules, Ceph, Manual)]
fn the_sync_at_a_close_fails_no_request_on_a_mount() {
    each_kind_of_handle_is_closed_without_an_error(Cephfs, "fileid");
}

#[test(SambaVersion("4.25"), Ceph, Manual)]
fn the_sync_at_a_close_fails_no_request_with_ceph_new() {
    each_kind_of_handle_is_closed_without_an_error(CephfsModule, "ceph_new");
}

#[test(Samba, VfsModules, Gluster, Manual)]
fn the_sync_at_a_close_fails_no_request_with_the_module_glusterfs() {
    each_kind_of_handle_is_closed_without_an_error(GlusterfsModule, "glusterfs");
}
