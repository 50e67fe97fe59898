//! Faults that heartbeats do not show: links that drop large packets, and disks that hang.

use proto::pb::ops::v1::StatusRequest;

use crate::prelude::*;

/// Starts a cluster, and returns it with the indices of its leader and its two followers. First waits until
/// the status says that the cluster can tolerate the failure of one node. This is the control for each test,
/// because no fault has been injected yet.
async fn start() -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::start(separate().with_wires()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    until_tolerance(&cluster, leader, 1).await;
    (cluster, [0, 1, 2].map(|next| (leader + next) % 3))
}

/// Waits until `holdfast status` on a node says that `tolerance` more nodes may fail.
async fn until_tolerance(cluster: &Cluster, node: usize, tolerance: u32) {
    until_status(cluster, node, |status| status.failure_tolerance == tolerance).await;
}

async fn until_status(
    cluster: &Cluster,
    node: usize,
    is: impl Fn(&StatusResponse) -> bool,
) -> StatusResponse {
    let ask =
        async || cluster.operator(node).await.unwrap().status(StatusRequest { with_reports: true }).await;
    wait::until!(
        wait::Condition::outcome(ask().await).and_then(|status| wait::is(status.into_inner(), &is)),
        "the status of node {node}"
    )
}

/// Opens a file whose name is long enough to make the log entry larger than one packet.
async fn open(share: &Tree, name: &str) -> Opened {
    let create = share.create(CreateRequest::durable_v2_with_lease(format!("{name:_<250}")));
    let open = timeout(wait::LIMIT, create).await.expect("a durable CREATE hangs").unwrap();
    assert!(open.is_durable());
    open
}

async fn assert_first_incarnations(cluster: &Cluster, nodes: &[usize]) {
    let status = cluster.status(nodes[0]).await.unwrap();
    for node in status.nodes.iter().filter(|status| nodes.iter().any(|node| node_id(*node) == status.node_id))
    {
        assert!(node.up && node.incarnation == 1, "a healthy node has lost its lease: {node:?}");
    }
}

#[test(Samba, Long)]
async fn a_leader_whose_link_drops_large_packets_is_replaced_and_the_others_keep_their_leases() {
    let (mut cluster, [leader, serving, other]) = start().await;
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), serving).await.unwrap();
    open(&share, "before").await;

    cluster.drop_large_packets(leader, true);

    open(&share, "file").await;
    until_tolerance(&cluster, serving, 0).await;
    assert_ne!(cluster.leader().await.unwrap(), leader);
    wait::until!(http_get(&cluster, leader, "/readyz").await.0 != 200, "an old leader that is not ready");
    assert_first_incarnations(&cluster, &[serving, other]).await;
}

#[test(Samba, Long)]
async fn the_clients_of_a_follower_whose_link_drops_large_packets_fail_over() {
    let (cluster, [leader, serving, other]) = start().await;
    let (client, session, share) = new_client(&cluster, serving).await;
    let before = open(&share, "before").await;

    cluster.drop_large_packets(serving, true);

    timeout(wait::LIMIT, session.ended()).await.expect("the client stays with a node that cannot commit");
    let _share = reclaim_at(&cluster, &client, other, [&before]).await;
    assert_eq!(cluster.status(other).await.unwrap().leader, Some(node_id(leader)));
    assert_first_incarnations(&cluster, &[leader, other]).await;
}

#[test(Samba, Long)]
async fn if_all_links_drop_large_packets_the_leader_stays_and_no_node_loses_its_lease() {
    let (cluster, [leader, serving, other]) = start().await;
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), serving).await.unwrap();
    let term = cluster.status(leader).await.unwrap().term;

    [leader, serving].into_iter().for_each(|node| cluster.drop_large_packets(node, true));
    until_tolerance(&cluster, leader, 0).await;
    // All links are faulty, so no node should step down or give up its service lease. A node would do so
    // after a delay if only its own links were faulty. Wait for longer than that delay.
    wait::let_pass("the patience of leaders and followers", Duration::from_secs(7)).await;
    assert_eq!(cluster.status(other).await.unwrap().term, term);
    [leader, serving].into_iter().for_each(|node| cluster.drop_large_packets(node, false));

    open(&share, "file").await;
    until_tolerance(&cluster, leader, 1).await;
    assert_first_incarnations(&cluster, &[leader, serving, other]).await;
}

/// There is no client activity, so only the periodic canary entries can reveal the hung disk.
#[test(Samba, Ci)]
async fn a_follower_whose_disk_hangs_is_no_spare() {
    let (cluster, [leader, hung, _]) = start().await;

    cluster.hang_syncs(hung, true);

    let names_the_sync = |status: &StatusResponse| status.warnings.concat().contains("a sync of its log has");
    let status = until_status(&cluster, leader, names_the_sync).await;
    assert!(!status.is_protected && status.failure_tolerance == 0, "{status:?}");
    assert_ne!(http_get(&cluster, hung, "/readyz").await.0, 200);
    cluster.hang_syncs(hung, false);
    until_tolerance(&cluster, leader, 1).await;
}

/// An idle cluster checks its disks and links less often, but must still find these faults.
#[test(Samba, Long)]
async fn an_idle_cluster_notices_a_hung_disk_and_a_link_that_drops_large_packets() {
    for set_fault in [Cluster::hang_syncs, Cluster::drop_large_packets] {
        let (cluster, [leader, faulty, other]) = start().await;
        wait::let_pass("the time until the cluster is idle", Duration::from_secs(15)).await;

        set_fault(&cluster, faulty, true);

        until_tolerance(&cluster, leader, 0).await;
        assert_first_incarnations(&cluster, &[leader, other]).await;
    }
}

/// Unlike a hanging sync, a frozen file system also blocks ordinary writes to the log.
#[test(Samba, Ext4)]
async fn a_follower_whose_data_directory_is_frozen_is_no_spare() {
    let mut cluster = start_cluster().await;
    cluster.kill(2).unwrap();
    let mut disk = Storage::mount_large(&cluster.config_file(2).with_file_name("data")).unwrap();
    cluster.start_node(2).await.unwrap();
    until_tolerance(&cluster, 0, 1).await;

    disk.freeze().unwrap();

    let is_of_frozen = |text: &String| text.starts_with("node 3") && text.contains("has not returned");
    let names_it = |status: &StatusResponse| status.warnings.iter().any(is_of_frozen);
    let status = until_status(&cluster, 0, names_it).await;
    assert!(!status.is_protected && status.failure_tolerance == 0, "{status:?}");
    disk.thaw().unwrap();
    cluster.start_all().await.unwrap();
    until_tolerance(&cluster, 0, 1).await;
}

/// The test hangs the disks to delay the new leader's first commit. In production, overloaded nodes can cause
/// the same delay.
#[test(Samba, Long)]
async fn no_node_loses_its_lease_while_a_new_leader_waits_for_its_first_commit() {
    let (mut cluster, [leader, serving, other]) = start().await;
    let (session, share) = cluster.connect(&Client::new(cluster.credentials()), serving).await.unwrap();

    [serving, other].into_iter().for_each(|node| cluster.hang_syncs(node, true));
    cluster.kill(leader).unwrap();
    assert!(timeout(Duration::from_secs(5), session.ended()).await.is_err(), "fenced within two leases");
    [serving, other].into_iter().for_each(|node| cluster.hang_syncs(node, false));

    open(&share, "file").await;
    assert_first_incarnations(&cluster, &[serving, other]).await;
}
