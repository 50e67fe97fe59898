//! An operator moves the clients away from a living node of a CTDB cluster.

use crate::prelude::*;

/// CTDB moves the addresses away from the drained node, and uses the node again after the drain. The client
/// reclaims its opens at a second node, and returns to the first when the second is drained. The sidecar
/// retries `ctdb enable` if it fails.
#[test(Samba, Ctdb, Ci)]
async fn a_client_has_its_opens_back_when_its_node_is_drained() {
    let mut cluster = Cluster::start(with_ctdb()).await.unwrap();
    let (client, mut session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for request in
        [CreateRequest::durable_v2_with_lease("leased"), CreateRequest::durable_v2_with_batch("batch")]
    {
        opens.push(share.create(request).await.unwrap());
    }
    for (from, to) in [(0, 1), (1, 0)] {
        cluster.drain(from).await.unwrap();
        session.ended().await;
        let share;
        (session, share) = cluster.connect(&client, to).await.unwrap();
        for open in &mut opens {
            *open = reclaim(&share, open).await.unwrap();
            open.write(0, b"still mine").await.unwrap();
        }
        let status = cluster.ctdbd(from).unwrap().status().await.unwrap();
        assert!(status.disabled[from] && !status.disabled[to], "its addresses are still there: {status:?}");
        if from == 0 {
            cluster.ctdbd(from).unwrap().fail_once("enable").unwrap();
        }
        cluster.undrain(from).await.unwrap();
        cluster.ctdb_recovered().await.unwrap();
        wait::until!(
            cluster.ctdbd(from).unwrap().status().await.is_some_and(|status| !status.disabled[from]),
            "CTDB to enable the node"
        );
    }
}
