//! All machines lose power at once, and every disk loses what it has not synced.

use crate::prelude::*;

/// Slow syncs widen the time in which an entry would be acknowledged, but not on disk.
const DISKS: Disks = Disks { sync_delay: Duration::from_millis(100), lose_power: true };

#[test(Samba, Ext4, Ci)]
async fn the_last_lock_and_the_last_saved_file_outlive_a_power_cut_of_the_site() {
    let options = ClusterOptions { disks: DISKS, ..pair().with_volume(SHARE, FileSystem::Ext4) };
    let mut cluster = Cluster::start(options).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let locked = share.create(CreateRequest::durable_v2_with_lease("locked")).await.unwrap();
    let expires_soon =
        |name| CreateRequest::durable_v2_with_lease(name).durable_v2_for(Duration::from_secs(1));
    let saved = share.create(expires_soon("saved")).await.unwrap();
    // The control: this file is still marked at the power cut, so it must be deleted.
    let unfinished = share.create(expires_soon("unfinished")).await.unwrap();
    for open in [&saved, &unfinished] {
        open.set_delete_pending(true).await.unwrap();
        open.write(0, b"content").await.unwrap();
        open.flush().await.unwrap();
    }
    wait::let_pass("the time until the files are at rest", Duration::from_secs(3)).await;
    saved.set_delete_pending(false).await.unwrap();
    saved.close().await.unwrap();
    locked.lock(&[LockElement::exclusive(0, 10)]).await.unwrap();

    cluster.cut_power_of_site().unwrap();
    cluster.start_all().await.unwrap();

    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let locked = reclaim(&share, &locked).await.unwrap();
    locked.lock(&[LockElement::unlock(0, 10)]).await.expect("the lock is back");
    let dir = cluster.site().dir_of(SHARE);
    wait::until!(!dir.join("unfinished").exists(), "the deletion of the file that is still marked");
    assert_eq!(fs::read(dir.join("saved")).unwrap(), b"content");
}
