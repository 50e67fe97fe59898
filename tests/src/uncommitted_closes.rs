//! A client closes files, and something fails before the cluster has committed that. The client does not wait
//! for the commit, so it does not repeat its CLOSE.

use std::{
    fs::{File, Permissions},
    os::unix::fs::PermissionsExt,
};

use crate::{
    cluster::Cluster,
    smb_client::{Client, CreateRequest, LeaseState},
};

/// Closes one file before the death of the sidecar, and another one before the death of the node, and checks
/// that neither stays open.
///
/// # Panics
///
/// If one does, or if the cluster does not work. It needs the timing of
/// [`with_time_for_sidecars`](crate::cluster::ClusterOptions::with_time_for_sidecars).
pub async fn check(mut cluster: Cluster) {
    let client = Client::new(cluster.credentials());
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let request = CreateRequest::durable_v2_with_lease;
    let [with_sidecar, with_node] = ["closed before the sidecar dies", "closed before the node dies"];
    // smbd would report a new file a second later. Without a quorum, that report blocks the CLOSE.
    for path in [with_sidecar, with_node].map(|name| cluster.site().share_dir().join(name)) {
        File::create(path).unwrap().set_permissions(Permissions::from_mode(0o666)).unwrap();
    }
    let first = share.create(request(with_sidecar)).await.unwrap();
    let second = share.create(request(with_node)).await.unwrap();

    end_others(&mut cluster).await;
    first.close().await.unwrap();
    cluster.kill_sidecar(0).unwrap();
    cluster.start_sidecar(0).unwrap();
    restart_others(&mut cluster).await;
    wait::until!(opens_of(&cluster, with_sidecar).await == 0, "the next sidecar to close the open");
    // The sidecar serves `smbd` again.
    share.create(request(with_sidecar)).await.unwrap().close().await.unwrap();

    end_others(&mut cluster).await;
    second.close().await.unwrap();
    cluster.kill(0).unwrap();
    restart_others(&mut cluster).await;
    if cluster.ctdbd(1).is_some() {
        cluster.ctdb_recovered_without(0).await.unwrap();
    }
    assert_eq!(opens_of(&cluster, with_node).await, 1, "the control: it was not committed");
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 1).await.unwrap();
    let open = share.create(request(with_node)).await.unwrap();
    assert_eq!(open.lease_state(), LeaseState::READ_WRITE_HANDLE);
    assert_eq!(opens_of(&cluster, with_node).await, 1, "the old open has given way");
}

/// Ends the sidecars of all nodes but the first, which does not lead. So nobody gets its requests. The
/// `smbd`s live on.
async fn end_others(cluster: &mut Cluster) {
    cluster.lead(1).await.unwrap();
    for node in 1..cluster.len() {
        cluster.kill_sidecar(node).unwrap();
    }
}

async fn restart_others(cluster: &mut Cluster) {
    for node in 1..cluster.len() {
        cluster.start_sidecar(node).unwrap();
    }
    cluster.restart_fenced().await;
    cluster.wait_until("a leader", 1, |status| status.leader.is_some()).await.unwrap();
}

/// How many opens of a file the cluster knows.
async fn opens_of(cluster: &Cluster, path: &str) -> usize {
    let opens = cluster.opens(1).await.unwrap();
    opens.iter().filter(|open| *open.description.path == *path).count()
}
