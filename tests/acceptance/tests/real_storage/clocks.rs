//! Checks that no handle is lost when clocks differ by five minutes.

use std::{os::unix::fs::MetadataExt, time::UNIX_EPOCH};

use harness::{cluster_fs::FsKind, preload::Preload};
use runner::wait;

use super::*;

/// As on NFS, the files get their times from a different clock than `smbd` uses. Changes by other programs
/// must still be detected.
#[test(Samba, Long)]
async fn only_a_foreign_change_costs_a_handle_if_the_storage_has_its_own_clock() {
    for seconds in [-300, 300] {
        let clock = Preload::clock(seconds).unwrap();
        let mut options = separate();
        options.smbd.env.push(clock.variable());
        let mut cluster = Cluster::start(options).await.unwrap();
        let client = Client::new(cluster.credentials());
        let dir = cluster.site().share_dir();
        let (_session, share) = cluster.connect(&client, 0).await.unwrap();
        for name in ["own", "foreign"] {
            share.create(CreateRequest::new(name)).await.unwrap().close().await.unwrap();
        }
        let mut opens = Vec::new();
        for name in ["foreign", "own", "new"] {
            opens.push(share.create(CreateRequest::durable_v2_with_lease(name)).await.unwrap());
        }
        cluster.wait_until_at_rest(0).await.unwrap();
        for open in &opens[1..] {
            open.write(0, LATE).await.unwrap();
        }
        cluster.kill_smbd(0).unwrap();
        fs::write(dir.join("foreign"), NEWER).unwrap();
        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        for open in opens {
            let result = reclaim(&share, &open).await;
            assert_eq!(result.is_ok(), open.path() != "foreign", "{seconds} s, {}: {result:?}", open.path());
        }
    }
}

/// Gives each node a different clock, which the node uses for the timestamps of files. Node 0 is ahead, node
/// 1 has the correct time, and node 2 is behind. The handles then fail over from node 0 to node 1, then to
/// node 2, and back to node 0.
async fn nodes_differ(cluster: &mut Cluster) {
    for (node, seconds) in [(0, 300), (2, -300)] {
        cluster.smbd_mut(node).stop().await.unwrap();
        cluster.stop_sidecar(node).await.unwrap();
        cluster.kill(node).unwrap();
        cluster.fs().set_clock(node, seconds);
        cluster.start_node(node).await.unwrap();
    }
    cluster
        .wait_until("a warning", 1, |status| status.findings.iter().any(|finding| finding.id == "clock"))
        .await
        .unwrap();
    let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
    let written = cluster.site().share_dir().join("file0").metadata().unwrap().ctime();
    (UNIX_EPOCH + Duration::from_secs(written.cast_unsigned()))
        .elapsed()
        .expect_err("the file has the time of its node");
    for node in 0..3 {
        // Write one file and rename another, because these operations set the change time in different ways.
        // Do this twice: once early enough for the files' new state to be reported to the cluster, and once
        // just before the failover.
        for (first, pause) in [(0, Duration::from_secs(4)), (2, Duration::ZERO)] {
            files.opens[first].write(5, NEWER).await.unwrap();
            let name = files.opens[first + 1].path().to_owned();
            for name in ["moved", &name] {
                files.opens[first + 1].rename(name, false).await.unwrap();
            }
            wait::let_pass("Samba's update of the write times, and their report", pause).await;
        }
        cluster.kill(node).unwrap();
        fail_over(cluster, &mut files, (node + 1) % 3, Step::StorageFenced).await;
        cluster.start_node(node).await.unwrap();
    }
}

#[test(Samba, Ceph, Manual)]
fn clock_skew_between_nodes_costs_no_handle_on_cephfs() {
    on(FsKind::Cephfs, separate(), nodes_differ);
}

#[test(Samba, Gluster, Manual)]
fn clock_skew_between_nodes_costs_no_handle_on_glusterfs() {
    on(FsKind::Glusterfs, separate(), nodes_differ);
}

#[test(Samba, Ceph, Manual)]
fn a_local_write_costs_the_handle_although_the_clock_of_its_node_was_ahead() {
    on(FsKind::Cephfs, separate(), async |cluster| {
        let paths = ["written", "untouched"].map(|name| cluster.site().share_dir().join(name));
        let write = |cluster: &Cluster, file, text| {
            cluster.fs().machines[1].sh(&format!("umask 0; echo {text} 1<>{file:?}; sync {file:?}"))
        };
        paths.iter().for_each(|file| drop(write(cluster, file, "old")));
        cluster.kill(0).unwrap();
        cluster.fs().set_clock(0, 300);
        cluster.start_node(0).await.unwrap();
        let client = Client::new(cluster.credentials());
        let (_session, share) = wait::until!(cluster.connect(&client, 0).await, "the share");
        let written = share.create(CreateRequest::durable_v2_with_lease("written")).await.unwrap();
        let untouched = share.create(CreateRequest::durable_v2_with_lease("untouched")).await.unwrap();
        wait::let_pass("the first confirmation", Duration::from_secs(8)).await;

        cluster.kill(0).unwrap();
        let (_session, share) = wait::until!(cluster.connect(&client, 1).await, "the share");
        write(cluster, &paths[0], "new");

        assert_refused(share.create(written.reconnect_request()).await, NtStatus::OBJECT_NAME_NOT_FOUND);
        reclaim(&share, &untouched).await.unwrap();
    });
}

/// A file is written at a node whose clock is ahead. It is then truncated at a second node, which sets the
/// file's change time to an earlier value. When Ceph evicts the second node's session, the change time jumps
/// forward again, to the time of the write.
#[test(Samba, Ceph, Manual)]
fn with_clock_skew_an_eviction_after_a_truncation_costs_no_handle() {
    on(FsKind::CephfsModule, separate(), async |cluster| {
        cluster.fs().set_clock(0, 300);
        cluster.restart_smbd(0).await.unwrap();
        let (client, _session, share) = new_client(cluster, 0).await;
        let mut open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        open.write(0, NEWER).await.unwrap();
        for (node, len) in [(0, 3), (1, 2)] {
            wait::let_pass("the report of the change", Duration::from_secs(4)).await;
            cluster.kill_smbd(node).unwrap();
            let (_session, share) = wait::until!(cluster.connect(&client, node + 1).await, "the share");
            open = reclaim(&share, &open).await.unwrap();
            open.set_end_of_file(len).await.unwrap();
        }
    });
}

/// A file is written and closed at a node whose clock is ahead, which gives the file a change time in the
/// future. At a second node, the file is written again, and then opened with a durable handle. The durable
/// handle never sees the future change time. Only Ceph's metadata server still has it.
#[test(Samba, Ceph, Manual)]
fn with_clock_skew_an_eviction_after_the_write_of_an_earlier_open_costs_no_handle() {
    on(FsKind::Cephfs, separate(), async |cluster| {
        cluster.kill(2).unwrap();
        cluster.fs().set_clock(2, 300);
        cluster.start_node(2).await.unwrap();
        let client = Client::new(cluster.credentials());
        let mut last = None;
        for node in [2, 0] {
            let (session, share) = wait::until!(cluster.connect(&client, node).await, "the share");
            let open = share.create(CreateRequest::new("file")).await.unwrap();
            open.write(0, NEWER).await.unwrap();
            open.close().await.unwrap();
            match node {
                2 => session.logoff().await.unwrap(),
                _ => last = share.create(CreateRequest::durable_v2_with_lease("file")).await.ok(),
            }
        }
        cluster.kill(0).unwrap();
        let (_session, share) = wait::until!(cluster.connect(&client, 1).await, "the share");
        reclaim(&share, &last.unwrap()).await.unwrap();
    });
}

/// A node whose clock is ahead creates a file, which gets timestamps in the future. At a second node, a
/// client writes to the file, and then opens it again with a durable handle. That handle never changes the
/// file, but counts as dirty until the background sync, because of the earlier writes. After that sync, it
/// must survive a failover.
#[test(Samba, Ceph, Manual)]
fn a_handle_that_inherits_unsynced_writes_keeps_the_later_time() {
    on(FsKind::Cephfs, separate().with_share_option("holdfast:durability", "relaxed"), async |cluster| {
        cluster.kill(2).unwrap();
        cluster.fs().set_clock(2, 300);
        cluster.start_node(2).await.unwrap();
        let file = cluster.site().share_dir().join("file");
        cluster.fs().machines[2].sh(&format!("umask 0; echo old >{file:?}; sync {file:?}"));
        let (client, _session, share) = new_client(cluster, 0).await;
        let durable = CreateRequest::durable_v2_with_lease("file");
        let writer = CreateRequest { durability: CreateRequest::new("").durability, ..durable.clone() };
        let writer = share.create(writer).await.unwrap();
        writer.write(0, NEWER).await.unwrap();
        wait::let_pass("Samba's update of the write time", Duration::from_secs(3)).await;
        writer.write(0, NEWER).await.unwrap();
        let open = share.create(durable).await.unwrap();
        assert!(open.is_durable());
        wait::let_pass("the background sync", Duration::from_secs(3)).await;
        cluster.kill_smbd(0).unwrap();
        let (_session, share) = wait::until!(cluster.connect(&client, 1).await, "the share");
        reclaim(&share, &open).await.unwrap();
    });
}
