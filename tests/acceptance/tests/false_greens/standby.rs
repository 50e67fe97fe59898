//! A standby cannot see the files on storage that is mounted only on the active node. This raises no alarm,
//! and the standby still votes.

use super::until_red;
use crate::prelude::*;

#[test(Samba, Long)]
async fn a_standby_without_its_smb_conf_votes_and_takes_over_when_the_file_appears() {
    for options in separate().plain_and_protected() {
        let mut cluster = Cluster::start(options).await.unwrap();
        let (client, _session, share) = new_client(&cluster, 0).await;
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        let smb_conf = cluster.smbd(1).config_file();
        let elsewhere = smb_conf.with_extension("elsewhere");

        fs::rename(&smb_conf, &elsewhere).unwrap();
        if cluster.has_holdfast() {
            restart_the_sidecar_and_end_smbd(&mut cluster).await;
        }
        cluster.kill_smbd(1).unwrap();

        cluster.kill(0).unwrap();
        fs::rename(&elsewhere, &smb_conf).unwrap();
        cluster.start_smbd(1).await.unwrap();
        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        assert_eq!(reclaim(&share, &open).await.is_ok(), cluster.has_holdfast());
    }
}

async fn restart_the_sidecar_and_end_smbd(cluster: &mut Cluster) {
    // The caller has removed this node's `smb.conf`, but its smbd is still running. The restarted sidecar
    // concludes that its configured path to `smb.conf` is wrong, and raises an alarm.
    restart_sidecar(cluster, 1);
    until_red(cluster, 0, &["node 2: smbd is running, but"]).await;

    cluster.kill_smbd(1).unwrap();
    let status = cluster.wait_until("a standby", 0, |status| status.failure_tolerance == 1).await.unwrap();
    assert!(status.notes.concat().contains("smb.conf does not exist now"), "{:?}", status.notes);
    assert!(status.nodes[1].is_ready && status.nodes[1].can_take_over);
    assert_eq!(http_get(cluster, 1, "/readyz").await.0, 503, "without smbd it would refuse clients");
}
