//! An operator moves the clients away from a living node of a CTDB cluster.

use crate::prelude::*;

/// The test drains a node, and CTDB moves the addresses away from it. The client reclaims its opens at a
/// second node. When the drain has ended, CTDB uses the first node again. The test then drains the second
/// node, and the client returns to the first. It also checks that the sidecar retries a failed `ctdb enable`.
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
