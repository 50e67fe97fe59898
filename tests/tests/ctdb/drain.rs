//! An operator moves the clients away from a living node of a CTDB cluster.

use std::time::Duration;

use harness::{
    cluster::{Cluster, ClusterOptions},
    smb_client::{Client, CreateRequest},
    workload::reclaim,
};
use tokio::time;

use crate::{PROGRAM, samba};

/// Time limit for `ctdb enable`, which is repeated after 10 s.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// CTDB moves the addresses away from the drained node, and takes it into account again afterwards. The
/// client reclaims its opens at another node, and at the first one when that is drained. `ctdb enable` is
/// repeated if it fails.
#[test(Samba, Ctdb, Long)]
async fn a_client_has_its_opens_back_when_its_node_is_drained() {
    let tools = samba();
    let mut cluster = Cluster::start(ClusterOptions::with_ctdb(PROGRAM, tools)).await.unwrap();
    let client = Client::new(cluster.credentials());
    let (mut session, share) = cluster.connect(&client, 0).await.unwrap();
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
        let is_enabled = async {
            while cluster.ctdbd(from).unwrap().status().await.is_none_or(|status| status.disabled[from]) {
                time::sleep(Duration::from_millis(100)).await;
            }
        };
        time::timeout(ENABLE_TIMEOUT, is_enabled).await.expect("CTDB gives the node no addresses again");
    }
}
