//! Tests how the cluster serves clients without a majority of its nodes. It may do so after the other nodes
//! have shut down cleanly, or after an administrator has forced a quorum.

use proto::pb::ops::v1::{Failover, FailoverStepKind};
use tokio::time;

use crate::prelude::*;

/// This time exceeds both the default service lease and an election.
const LEASE_IS_OVER: Duration = Duration::from_millis(3500);

const FORCE: [&str; 3] = ["quorum", "force", "--others-are-off"];

/// A durable open that shares its file with nobody.
fn exclusive(path: &str) -> CreateRequest {
    CreateRequest { share_access: ShareAccess::NONE, ..CreateRequest::durable_v2_with_lease(path) }
}

async fn open(share: &Tree, path: &str) -> Opened {
    let open = share.create(exclusive(path)).await.unwrap();
    assert!(open.is_durable());
    open
}

/// Stops a node as a reboot does.
async fn shut_down(cluster: &mut Cluster, node: usize) {
    cluster.smbd_mut(node).stop().await.unwrap();
    cluster.stop_sidecar(node).await.unwrap();
}

/// Asserts that a client cannot open "file" through this node, whether or not its `smbd` is running.
async fn assert_serves_nothing(cluster: &Cluster, node: usize) {
    let client = Client::new(cluster.credentials());
    let open = async {
        loop {
            if let Ok((_session, share)) = cluster.connect(&client, node).await
                && share.create(exclusive("file")).await.is_ok()
            {
                return;
            }
            wait::let_pass("the pace of the attempts", Duration::from_millis(20)).await;
        }
    };
    assert!(time::timeout(LEASE_IS_OVER, open).await.is_err(), "node {node} has granted the open again");
}

#[test(Samba, Long)]
async fn the_last_file_server_keeps_its_clients_when_the_others_shut_down() {
    let mut cluster = start_cluster().await;
    let (client, session, share) = new_client(&cluster, 0).await;
    let mut opens = vec![open(&share, "before").await];

    // Run twice: the node that shuts down is a follower in the first round, and the leader in the second.
    for leader in [0, 1] {
        cluster.lead(leader).await.unwrap();
        cluster.kill(2).unwrap();
        let is_missed = |status: &StatusResponse| !status.nodes[2].is_reachable;
        for node in [0, 1] {
            cluster.wait_until("the loss of a node", node, is_missed).await.unwrap();
        }
        shut_down(&mut cluster, 1).await;
        wait::let_pass("more than the service lease", LEASE_IS_OVER).await;

        opens[0].write(0, b"still mine").await.unwrap();
        opens.push(open(&share, &format!("alone {leader}")).await);
        let status = cluster.wait_for_warning(0, &format!("only node {} votes", node_id(0))).await.unwrap();
        assert!(!status.is_protected && status.failure_tolerance == 0, "{status:?}");

        cluster.start_all().await.unwrap();
        cluster.wait_for_protection(0).await.unwrap();
    }
    session.echo().await.unwrap();

    cluster.kill(0).unwrap();
    reclaim_at(&cluster, &client, 1, &opens).await;
}

/// The control for the tests in this module. Plain Samba keeps serving without a quorum, but also allows a
/// split brain.
#[test(Samba, Long)]
async fn plain_samba_serves_without_the_others_and_beside_them_when_they_return() {
    let mut cluster = Cluster::start(separate().unprotected()).await.unwrap();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let before = open(&share, "before").await;
    cluster.kill(2).unwrap();
    shut_down(&mut cluster, 1).await;
    before.write(0, b"still mine").await.unwrap();
    open(&share, "file").await;

    cluster.start_all().await.unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    open(&share, "file").await;
}

/// When the quorum is lost, `smbd` self-fences, but the cluster can declare it down only after the quorum has
/// returned. The failover report must show that the outage began earlier, with the loss of the quorum. In the
/// control, an `smbd` dies while the cluster has a quorum.
#[test(Samba, Long)]
async fn the_report_of_a_failover_includes_the_time_without_a_quorum() {
    const OUTAGE: Duration = Duration::from_secs(6);
    let time_of = |failover: &Failover, kind| {
        failover.steps.iter().find(|step| step.kind() == kind).map(|step| step.unix_ms)
    };
    let mut cluster = start_cluster().await;
    cluster.kill_smbd(1).unwrap();
    let control = cluster.wait_for_failover(0, |_| true).await.unwrap();
    assert_eq!(time_of(&control, FailoverStepKind::QuorumLost), None, "{control:?}");

    let (session, _share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    cluster.kill(1).unwrap();
    cluster.kill(2).unwrap();
    session.ended().await;
    wait::let_pass("the outage", OUTAGE).await;
    cluster.start_all().await.unwrap();

    let failover = cluster.wait_for_failover(0, |failover| failover.id != control.id).await.unwrap();
    let [lost, down] = [FailoverStepKind::QuorumLost, FailoverStepKind::DeclaredDown]
        .map(|kind| time_of(&failover, kind).unwrap_or_else(|| panic!("no {kind:?} in {failover:?}")));
    assert!(Duration::from_millis(down - lost) >= OUTAGE, "{failover:?}");
}

/// The two nodes that shut down first are restarted first. Although they are a majority, they must not serve,
/// because they lack the entries that the last node committed while it was alone.
#[test(Samba, Long)]
async fn after_a_shutdown_of_all_nodes_the_others_wait_for_the_last_one() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    shut_down(&mut cluster, 2).await;
    shut_down(&mut cluster, 1).await;
    let (client, _session, share) = new_client(&cluster, 0).await;
    let open = open(&share, "file").await;
    cluster.kill(0).unwrap();

    for node in [1, 2] {
        cluster.start_sidecar(node).unwrap();
    }
    cluster.wait_for_warning(1, "the cluster cannot continue without it").await.unwrap();
    cluster.smbd_mut(1).start().await.unwrap();
    assert_serves_nothing(&cluster, 1).await;

    cluster.start_all().await.unwrap();
    reclaim_at(&cluster, &client, 1, [&open]).await;
}

#[test(Samba, Ci)]
async fn nodes_that_return_never_serve_beside_a_forced_node() {
    let mut cluster = Cluster::start(separate().with_wires()).await.unwrap();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let old = open(&share, "old").await;
    assert!(cluster.run(0, &FORCE).await.unwrap_err().to_string().contains("a quorum is reachable"));

    // Cut off node 0. The other nodes keep committing, so node 0 never learns that the handle is reclaimed
    // and closed.
    cluster.cut_off(0);
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    reclaim(&share, &old).await.unwrap().close().await.unwrap();
    cluster.kill(1).unwrap();
    cluster.kill(2).unwrap();
    cluster.rejoin(0);
    wait::let_pass("the delivery of old heartbeats by the wires", Duration::from_secs(1)).await;
    let is_alone = |status: &StatusResponse| status.nodes[1..].iter().all(|node| !node.is_reachable);
    cluster.wait_until("the loss of both", 0, is_alone).await.unwrap();

    let unconfirmed = cluster.run(0, &FORCE[..2]).await.unwrap_err().to_string();
    assert!(unconfirmed.contains("powered off") && unconfirmed.contains("not confirmed"), "{unconfirmed}");
    cluster.run(0, &FORCE).await.unwrap();
    // The paused `smbd` has opens that no longer exist, so it ends. Restart it, as systemd does.
    wait::until!(cluster.smbd_mut(0).has_ended(), "the end of the paused smbd");
    cluster.restart_self_fenced().await;
    cluster.wait_until("the new smbd", 0, |status| status.nodes[0].up).await.unwrap();
    cluster.kill(0).unwrap();
    cluster.start_node(0).await.unwrap();
    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    assert_no_reclaim(&share, &old).await;
    let open = open(&share, "file").await;
    assert!(cluster.run(0, &["quorum", "restore"]).await.unwrap_err().to_string().contains("too few nodes"));

    for node in [1, 2] {
        cluster.start_sidecar(node).unwrap();
    }
    cluster.smbd_mut(1).start().await.unwrap();
    assert_serves_nothing(&cluster, 1).await;
    // Wait until node 1 has received the snapshot from the forced node. Then commit one more entry, which the
    // returning nodes must receive too.
    cluster.wait_until("the snapshot", 1, |status| status.leader == Some(node_id(0))).await.unwrap();
    let second = share.create(exclusive("second")).await.unwrap();
    let follows = |status: &StatusResponse| status.leader == Some(node_id(0)) && status.opens == 2;
    for node in [1, 2] {
        cluster.wait_until("the state of the forced node", node, follows).await.unwrap();
    }
    let status = cluster.wait_for_warning(0, "forced to serve alone").await.unwrap();
    assert!(!status.is_protected && status.failure_tolerance == 0 && !status.nodes[1].up, "{status:?}");

    cluster.run(0, &["quorum", "restore"]).await.unwrap();
    cluster.start_all().await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    session.echo().await.unwrap();
    cluster.kill(0).unwrap();
    reclaim_at(&cluster, &client, 1, [&open, &second]).await;
}

/// A script switches the other nodes off and runs the command at once, while they still count as reachable.
#[test(Samba, Long)]
async fn a_node_can_be_forced_immediately_after_the_others_were_switched_off() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    cluster.kill(1).unwrap();
    cluster.kill(2).unwrap();
    cluster.run(0, &FORCE).await.unwrap();
}

/// The administrator mistakenly runs `holdfast quorum force` on two nodes, one after the other. The second of
/// these nodes has lost its data directory, and is still recovering when it is forced.
#[test(Samba, Long)]
async fn of_two_forced_nodes_the_earlier_one_self_fences_when_they_meet() {
    let mut cluster = Cluster::start(separate().with_wires()).await.unwrap();
    cluster.kill_all().unwrap();
    fs::remove_dir_all(cluster.config_file(1).with_file_name("data")).unwrap();
    cluster.cut_off(0);
    let client = Client::new(cluster.credentials());
    let mut connections = Vec::new();
    for node in [0, 1] {
        cluster.start_sidecar(node).unwrap();
    }
    for node in [0, 1] {
        cluster.wait_until("the sidecar", node, |_| true).await.unwrap();
        cluster.run(node, &FORCE).await.unwrap();
        cluster.start_smbd(node).await.unwrap();
        connections.push(cluster.connect(&client, node).await.unwrap());
    }

    cluster.rejoin(0);

    cluster.wait_until("the later node", 0, |status| status.leader == Some(node_id(1))).await.unwrap();
    connections[0].0.echo().await.unwrap_err();
    open(&connections[1].1, "file").await;
}
