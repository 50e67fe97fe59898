//! Tests the self-fence when the sidecar is not running, or when its clock differs from that of `smbd`.

use crate::prelude::*;

async fn until_self_fenced(cluster: &mut Cluster) {
    wait::until!(cluster.smbd_mut(0).has_ended(), "the end of smbd");
}

/// The first round is the control, in which the sidecar and `smbd` have the same boot clock.
#[test(Samba, Root, Long)]
async fn the_self_fence_is_in_time_although_the_boot_clock_of_the_sidecar_is_an_hour_ahead() {
    for ahead in [0, 3600] {
        let mut cluster = Cluster::start(separate()).await.unwrap();
        let program = cluster.config_file(0).with_file_name("holdfast");
        write_program(&program, &format!("exec unshare --time --boottime {ahead} --fork {PROGRAM} \"$@\""));
        cluster.kill(0).unwrap();
        cluster.install(0, Release::Build(program)).await.unwrap();
        cluster.start_smbd(0).await.unwrap();
        cluster.wait_for_protection(0).await.unwrap();
        let (client, _session, share) = new_client(&cluster, 0).await;
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        open.write(0, b"the first owner").await.unwrap();

        cluster.pause_sidecar(0);
        let _share = reclaim_at(&cluster, &client, 1, [&open]).await;
        // Probe with a READ, because a WRITE would wait for the paused sidecar.
        open.read(0, 1).await.expect_err("two nodes serve the handle");
        until_self_fenced(&mut cluster).await;
    }
}

#[test(Samba, Long)]
async fn each_self_fence_is_counted_once_whatever_happens_to_the_sidecar() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let self_fences = async |cluster: &mut Cluster| {
        cluster.start_node(0).await.unwrap();
        cluster.metric(0, "holdfast_fenced_total").await
    };
    cluster.restart_smbd(0).await.unwrap();
    assert_eq!(self_fences(&mut cluster).await, 0.0, "a restart of smbd is no self-fence");

    cluster.kill_sidecar(0).unwrap();
    until_self_fenced(&mut cluster).await;
    assert_eq!(self_fences(&mut cluster).await, 1.0, "while the sidecar was down");

    cluster.pause_sidecar(0);
    until_self_fenced(&mut cluster).await;
    cluster.resume_sidecar(0);
    assert_eq!(self_fences(&mut cluster).await, 2.0, "while the sidecar hung");

    cluster.kill_sidecar(0).unwrap();
    assert_eq!(self_fences(&mut cluster).await, 2.0, "after a restart of the sidecar");
}
