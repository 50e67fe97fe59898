//! Another program writes to Samba's mount of CephFS. The tests in `cephfs.rs` are the control: on a
//! dedicated mount without such a program, the fence does not wait for Ceph's timeout.

use harness::cluster_fs::FsKind::Cephfs;
use runner::wait;

use super::*;

/// Longer than the usual delay of a fence, and shorter than the earliest eviction by Ceph itself.
const OUTAGE: Duration = Duration::from_secs(35);

/// Starts a program on node 0 that has a file open, and writes to it again when `/run/go` appears.
async fn start_writer(cluster: &mut Cluster) {
    let file = cluster.fs().point.join("journal");
    cluster.fs().machines[0].sh(&format!(
        "(echo old; until test -e /run/go; do sleep 0.1; done; echo new; exec sleep 600) \
         >{file:?} 2>/dev/null &"
    ));
    cluster.wait_for_warning(1, "a fence would discard their unsynced writes").await.unwrap();
}

fn writes_survive(cut: fn(&Cluster, bool)) {
    on(Cephfs, separate(), async |cluster| {
        start_writer(cluster).await;
        let files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let mount = cluster.fs().clients(0);
        cut(cluster, true);
        cluster.fs().machines[0].sh("touch /run/go");
        let write = timeout(OUTAGE, files.opens[0].write(5, LATE));
        _ = tokio::join!(write, wait::let_pass("an outage", OUTAGE));
        cut(cluster, false);

        assert_eq!(lasting_entries(cluster), "");
        let read = format!("cat {:?}", cluster.fs().point.join("journal"));
        wait::until!(cluster.fs().machines[1].sh(&read) == "old\nnew", "the write at another node");
        assert_eq!(cluster.fs().clients(0), mount);
    });
}

#[test(Samba, Ceph, Manual)]
fn its_writes_survive_an_outage_of_the_machine_that_ceph_would_forgive() {
    writes_survive(|cluster, is_cut| cluster.fs().cut_off(0, is_cut));
}

/// The cluster cannot learn of this program, because it begins when its machine is cut off from the
/// other nodes.
#[test(Samba, Ceph, Manual)]
fn by_default_the_writes_of_a_program_that_begins_with_the_outage_survive() {
    on(FsOptions { is_dedicated: false, ..Cephfs.into() }, separate(), async |cluster| {
        cluster.wait_for_warning(1, "a failover waits 65 s, and some clients give up").await.unwrap();
        let _files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let (file, mount) = (cluster.fs().point.join("journal"), cluster.fs().clients(0));
        let cut_from_peers = |is_cut| {
            let (own, others) = cluster.fs().machines.split_first().unwrap();
            others.iter().for_each(|other| own.cut_from(other, is_cut));
        };
        cut_from_peers(true);
        cluster.fs().machines[0].sh(&format!(
            "(echo old; until test -e /run/go; do sleep 0.1; done; echo new) >{file:?} 2>/dev/null &"
        ));
        wait::let_pass("an outage", OUTAGE).await;
        assert_eq!(lasting_entries(cluster), "");
        cut_from_peers(false);

        cluster.fs().machines[0].sh("touch /run/go");
        let read = format!("cat {file:?}");
        wait::until!(cluster.fs().machines[1].sh(&read) == "old\nnew", "the write at another node");
        assert_eq!(cluster.fs().clients(0), mount);

        cluster.fs().server.sh("ceph fs set cephfs session_timeout 300");
        let status = until_warned(cluster, &["its fence would wait 305 s"]).await;
        assert_eq!(status.condition(), Condition::WouldFail);
    });
}

#[test(Samba, Ceph, Manual)]
fn its_writes_survive_an_outage_of_the_link_to_the_storage() {
    writes_survive(|cluster, is_cut| cluster.fs().cut_storage_link(0, is_cut));
}

#[test(Samba, Ceph, Manual)]
fn the_handles_of_a_dead_machine_wait_for_cephs_timeout_and_come_back() {
    on(Cephfs, separate(), async |cluster| {
        start_writer(cluster).await;
        cluster.wait_for_warning(1, "so a failover waits 65 s").await.unwrap();
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let began = Instant::now();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        assert!(began.elapsed() >= Duration::from_mins(1));
    });
}
