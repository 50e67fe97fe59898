//! The faults that the harness injects do what they should, and nothing else.

use harness::{
    cluster::{Cluster, node_id},
    smb_client::{Client, CreateRequest},
};
use proto::pb::ops::v1::StatusResponse;

use crate::common::separate;

#[test(Samba, Long)]
async fn a_node_that_is_cut_off_lives_is_declared_down_and_fenced_and_may_come_back() {
    let mut cluster = Cluster::start(separate().with_wires()).await.unwrap();
    let (session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();

    cluster.cut_off(0);
    session.echo().await.expect("a client reaches a node that is cut off");
    cluster.wait_until("node 0 down", 1, |status| !says_node_0_is_up(status)).await.unwrap();
    tokio::time::timeout(wait::LIMIT, session.ended())
        .await
        .expect("the node still serves without contact to the others");
    assert!(cluster.sidecar_is_running(0));
    let status = cluster.status(0).await.expect("an operator reaches a node that is cut off");
    assert!(says_node_0_is_up(&status), "it has learnt of the verdict: {status:?}");

    cluster.rejoin(0);
    cluster.start_node(0).await.unwrap();
    let session = Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.unwrap();
    session.echo().await.unwrap();
}

/// It gets no heartbeats, and might declare all other nodes down.
#[test(Samba, Long)]
async fn a_leader_that_is_cut_off_declares_no_node_down() {
    let mut cluster = Cluster::start(separate().with_wires()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let successor = (leader + 1) % cluster.len();

    cluster.cut_off(leader);
    // This takes longer than the old leader needs to miss the heartbeats of all others.
    let is_down =
        |status: &StatusResponse| status.nodes.iter().any(|node| node.node_id == node_id(leader) && !node.up);
    cluster.wait_until("the old leader is down", successor, is_down).await.unwrap();

    let log = cluster.sidecar_log(leader);
    assert!(!log.contains("declaring it down"), "{log}");
}

fn says_node_0_is_up(status: &StatusResponse) -> bool {
    status.nodes.iter().any(|node| node.node_id == node_id(0) && node.up)
}
