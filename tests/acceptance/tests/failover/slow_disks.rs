//! A slow disk under the log makes clients wait, and the status says so.

use crate::prelude::*;

/// The minimum duration of a sync.
const SYNC: Duration = Duration::from_millis(50);

#[test(Samba, Long)]
async fn every_open_waits_for_a_slow_disk_and_the_status_names_the_disk() {
    let mut cluster = Cluster::start(ClusterOptions { disks: Disks::slow(SYNC), ..pair() }).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let (_client, _session, share) = new_client(&cluster, 0).await;

    for number in 0..20 {
        // The file exists already, so the share has nothing to sync.
        let name = number.to_string();
        share.create(CreateRequest::new(&name)).await.unwrap().close().await.unwrap();
        let began = Instant::now();
        assert!(share.create(CreateRequest::durable_v2_with_lease(name)).await.unwrap().is_durable());
        assert!(began.elapsed() >= SYNC, "an open has not waited for the disks");
    }

    let is_noted = |status: &StatusResponse| status.findings.iter().any(|found| found.id == "slow-log");
    cluster
        .wait_until("the note on the disk", 0, |status| status.is_protected && is_noted(status))
        .await
        .unwrap();
}
