//! The storage's part in a failover.

mod buffers;
mod bystanders;
mod cephfs;
mod clocks;
mod fence_agents;
mod glusterfs;
mod kernels;
mod target;
mod volumes;
mod waiting;
mod writer;

use std::{convert::identity, sync::Arc};

use harness::cluster_fs::FsOptions;
use programs::benchmark::TenFiles;
use proto::pb::ops::v1::{Condition, FailoverStepKind as Step};

use crate::data_safety::slow_changes::slow_changes;
use crate::prelude::*;

/// Runs a test on a cluster file system. If the file system is set up as its guide says, the status must be
/// green.
fn on(fs: impl Into<FsOptions>, options: ClusterOptions, test: impl AsyncFnOnce(&mut Cluster)) {
    let fs = fs.into();
    in_network(async {
        let mut logged = Logged(Cluster::start(ClusterOptions { fs: Some(fs), ..options }).await.unwrap());
        if logged.0.has_holdfast() && fs.is_declared && fs.is_tuned && fs.is_dedicated {
            until_green(&mut logged.0).await;
        }
        test(&mut logged.0).await;
    });
}

/// Runs a test with Samba and CTDB alone, and then with all nodes active under Holdfast.
fn beside_ctdb(
    fs: impl Into<FsOptions>,
    configure: fn(ClusterOptions) -> ClusterOptions,
    test: impl AsyncFn(&mut Cluster) + Sync,
) {
    let fs = fs.into();
    for options in [with_ctdb().unprotected(), all_active()] {
        // Each cluster runs on its own thread, and therefore in its own network namespace.
        std::thread::scope(|scope| drop(scope.spawn(|| on(fs, configure(options), &test))));
    }
}

/// Returns the IP addresses that stay on Ceph's blocklist for more than a year, one per line.
fn lasting_entries(cluster: &Cluster) -> String {
    cluster
        .fs()
        .server
        .sh(r#"ceph osd blocklist ls | awk "\$2 > \"$(date -Id -d 'next year')\"" | cut -d: -f1"#)
}

/// Prints the logs of the sidecars if the test fails.
pub(crate) struct Logged(pub(crate) Cluster);

impl Drop for Logged {
    fn drop(&mut self) {
        for node in (0..self.0.len()).filter(|_| std::thread::panicking()) {
            eprintln!("node {node}:\n{}", self.0.sidecar_log(node));
        }
    }
}

/// Waits until all nodes serve and agree that all is well. Restarts a self-fenced `smbd`, as systemd does.
async fn until_green(cluster: &mut Cluster) {
    for node in (0..cluster.len()).rev() {
        wait::until!(
            {
                cluster.restart_self_fenced().await;
                let status = cluster.status(node).await.unwrap();
                let is_green = status.condition() == Condition::Protected
                    && status.nodes.iter().all(|member| member.up && member.can_take_over);
                wait::is(status.warnings, |_| is_green)
            },
            "a green status"
        );
    }
}

/// Waits for a warning that contains all these texts, and checks that the cluster is not reported as
/// protected.
async fn until_warned(cluster: &mut Cluster, texts: &[&str]) -> StatusResponse {
    let warns = |status: &StatusResponse| texts.iter().all(|text| status.warnings.concat().contains(text));
    let status = cluster.wait_until(&format!("the warnings {texts:?}"), 1, warns).await.unwrap();
    assert!(!status.is_protected, "{status:?}");
    status
}

/// Moves a client with all its handles to `node`, and asserts that the failover performed `step` before the
/// first reclaim.
async fn fail_over(cluster: &mut Cluster, files: &mut TenFiles, node: usize, step: Step) {
    let (reclaimed, time) = files.move_to(cluster, node).await.unwrap();
    eprintln!("{reclaimed} handles are at node {node} after {time:.1?}");
    assert_eq!(reclaimed, 10);
    let failover = cluster.wait_for_failover(node, |failover| failover.reclaimed == 10).await.unwrap();
    let mut before =
        failover.steps.iter().map(|step| step.kind()).take_while(|kind| *kind != Step::FirstReclaimed);
    assert!(before.any(|kind| kind == step), "no {step:?}: {failover:?}");
}

const LATE: &[u8] = b"late";
const NEWER: &[u8] = b"next";

/// Provokes a late write. Node 0 loses its link to the storage during a WRITE, and then loses all its other
/// links. The client moves to node 1, and writes newer data there. Finally, the links of node 0 are restored.
/// Returns the files, and the number of handles that were reclaimed.
async fn cut_off_during_a_write(cluster: &mut Cluster, meanwhile: fn(&mut Cluster)) -> (TenFiles, usize) {
    let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
    wait::let_pass("Samba's update of the write times, which would block the WRITE", Duration::from_secs(4))
        .await;
    files.opens[0].write(5, b"last").await.unwrap();
    cluster.fs().cut_storage_link(0, true);
    let write = tokio::time::timeout(Duration::from_millis(500), files.opens[0].write(5, LATE));
    write.await.expect_err("the WRITE waits for the storage");
    cluster.fs().cut_off(0, true);
    meanwhile(cluster);
    let (reclaimed, _) = files.move_to(cluster, 1).await.unwrap();
    files.opens[0].write(5, NEWER).await.unwrap();
    files.opens[0].flush().await.unwrap();
    cluster.fs().cut_off(0, false);
    (files, reclaimed)
}

fn written_last(cluster: &Cluster) -> Vec<u8> {
    fs::read(cluster.site().share_dir().join("file0")).unwrap().split_off(5)
}

/// Cuts off node 0 during a WRITE, and later reconnects it. Checks that its delayed write is discarded, and
/// that node 0 recovers by itself. To prove the recovery, the test kills node 1, and node 0 has to take over
/// the handles.
async fn a_node_is_cut_off_and_returns(cluster: &mut Cluster) {
    let (mut files, reclaimed) = cut_off_during_a_write(cluster, |_| ()).await;
    assert_eq!(reclaimed, 10);
    until_green(cluster).await;
    cluster.kill(1).unwrap();
    fail_over(cluster, &mut files, 0, Step::StorageFenced).await;
    assert_eq!(written_last(cluster), NEWER);
}

/// Makes the serving node's mount of the storage fail, in three different ways. Nothing else fails. Each
/// time, the SMB client must fail over without seeing an error status, and the mount must be replaced.
async fn mounts_fail(cluster: &mut Cluster) {
    let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
    for (node, signal) in [(0, None), (1, Some(Signal::SIGSTOP)), (2, Some(Signal::SIGKILL))] {
        // Make another node the leader, so that the fault causes no election. During an election, the faulty
        // node might have time to end its frozen mount by itself, and would then need no fence.
        cluster.lead((node + 2) % 3).await.unwrap();
        match signal {
            Some(signal) => cluster.fs().signal_client(node, signal),
            None => cluster.fs().cut_storage_link(node, true),
        }
        let warning = [&*format!("node {}: it cannot use the storage", node + 1)];
        let (written, _) = tokio::join!(files.opens[0].write(5, LATE), until_warned(cluster, &warning));
        assert_eq!(written.unwrap_err().status(), None);
        fail_over(cluster, &mut files, (node + 1) % 3, Step::StorageFenced).await;
        cluster.fs().cut_storage_link(node, false);
        until_green(cluster).await;
    }
}

/// Checks that a node is not fenced when its `smbd` exits or when it is drained.
async fn smbds_end(cluster: &mut Cluster) {
    let clients = |cluster: &Cluster| [0, 1, 2].map(|node| cluster.fs().clients(node));
    let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
    let before = clients(cluster);
    cluster.restart_smbd(0).await.unwrap();
    fail_over(cluster, &mut files, 0, Step::StorageReleased).await;
    cluster.kill_smbd(0).unwrap();
    fail_over(cluster, &mut files, 1, Step::StorageReleased).await;
    cluster.drain(1).await.unwrap();
    fail_over(cluster, &mut files, 2, Step::Drained).await;
    cluster.undrain(1).await.unwrap();
    // Stop `smbd` and then the sidecar, as the shutdown of a machine does.
    cluster.smbd_mut(2).stop().await.unwrap();
    cluster.stop_sidecar(2).await.unwrap();
    fail_over(cluster, &mut files, 1, Step::StorageReleased).await;
    assert_eq!(clients(cluster), before);
}

/// The surviving node has cached an outdated state of two files. Checks that a reclaim on that node sees the
/// current state anyway. If the handle's own client wrote to the file, that write must be visible. If another
/// program wrote to the file, the reclaim must be refused.
async fn the_survivor_has_old_caches(cluster: &mut Cluster) {
    let (client, _session, share) = new_client(cluster, 0).await;
    let [own, foreign] = ["own", "foreign"].map(CreateRequest::durable_v2_with_lease);
    let own = share.create(own).await.unwrap();
    let foreign = share.create(foreign).await.unwrap();
    for open in [&own, &foreign] {
        open.write(0, LATE).await.unwrap();
    }
    cluster.wait_until_at_rest(0).await.unwrap();
    let dir = cluster.site().share_dir();
    cluster.fs().machines[1].sh(&format!("cat {dir:?}/*"));
    own.write(0, NEWER).await.unwrap();
    cluster.kill_smbd(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    assert_eq!(reclaim(&share, &own).await.unwrap().read(0, 4).await.unwrap(), NEWER);
    cluster.fs().machines[1].sh(&format!("cat {dir:?}/foreign"));
    fs::write(dir.join("foreign"), NEWER).unwrap();
    reclaim(&share, &foreign).await.expect_err("its client has a stale cache");
}

/// Slows each change down to 2 s, and kills the node when an unacknowledged write has reached the storage.
fn a_slow_write_costs_no_handle(fs: impl Into<FsOptions>) {
    let slow = slow_changes();
    on(fs, separate().with_preload(&slow), async |cluster| {
        cluster.fs().set_clock(0, -300);
        cluster.restart_smbd(0).await.unwrap();
        let (client, _session, share) = new_client(cluster, 0).await;
        let open = share.create(CreateRequest::durable_v2_with_lease("slow")).await.unwrap();
        open.write(0, LATE).await.unwrap();
        let in_flight = timeout(Duration::from_millis(1500), open.write(LATE.len() as u64, NEWER)).await;
        assert!(in_flight.is_err(), "the write is not slow");

        cluster.kill(0).unwrap();

        let (_session, share) = wait::until!(cluster.connect(&client, 1).await, "the share");
        assert!(reclaim(&share, &open).await.unwrap().read(0, 100).await.unwrap().starts_with(LATE));
    });
}
