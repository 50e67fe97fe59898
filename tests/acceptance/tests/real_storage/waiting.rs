//! Tests storage that becomes available late. No cluster file system is needed.

use super::*;

/// The control is `failover::orphans::an_orphan_expires_at_its_deadline`, which shows that an orphan normally
/// does expire after its timeout.
#[test(Samba, Long)]
async fn no_handle_expires_while_its_client_waits_for_a_failing_hook_which_is_a_warning() {
    let mut cluster = start_cluster().await;
    let timeout = Duration::from_secs(8);
    let hook = write_hook(&cluster, 1, "mount", "test $1 != takeover -o -e $0.works");
    let (client, _session, share) = new_client(&cluster, 0).await;
    let open =
        share.create(CreateRequest::durable_v2_with_lease("file").durable_v2_for(timeout)).await.unwrap();
    cluster.kill_smbd(0).unwrap();
    cluster.connect(&client, 1).await.expect_err("the storage does not come");
    let warns =
        |status: &StatusResponse| status.warnings.concat().contains("mount takeover share` has failed");
    assert!(warns(&cluster.status(1).await.unwrap()));
    fs::write(hook.with_extension("works"), "").unwrap();
    let _share = reclaim_at(&cluster, &client, 1, [&open]).await;
    cluster.wait_until("the end of the warning", 1, |status| !warns(status)).await.unwrap();
}
