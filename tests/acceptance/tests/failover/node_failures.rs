//! Tests processes and nodes that die, pause or restart. No acknowledged open may be lost or end up with two
//! owners.

use proto::pb::ops::v1::{Failover, FailoverStep, FailoverStepKind};

use crate::prelude::*;

/// Returns a node that is not in `not`.
fn another(cluster: &Cluster, not: &[usize]) -> usize {
    (0..cluster.len()).find(|node| !not.contains(node)).unwrap()
}

/// A sidecar must exit when one of its long-running tasks ends. Otherwise the broken node would keep its
/// service lease and its share.
#[test(Samba, Long)]
async fn the_panic_or_the_end_of_a_task_ends_the_sidecar_and_another_node_takes_over() {
    for (signal, message) in [
        (Signal::SIGUSR1, "task planted panicked: a planted panic"),
        (Signal::SIGUSR2, "task planted ended unexpectedly"),
    ] {
        // The shipped program lacks the planted tasks. The next release always has them.
        let mut cluster = Cluster::start(ClusterOptions { release: Release::Next, ..pair() }).await.unwrap();
        let (client, session, share) = new_client(&cluster, 0).await;
        let open = open_durable(&share, "file").await;
        // The control: the cluster is protected before the task ends.
        cluster.wait_for_protection(0).await.unwrap();

        kill(Pid::from_raw(cluster.sidecar_processes(0)[0]), signal).unwrap();

        tokio::time::timeout(wait::LIMIT, session.ended()).await.expect("smbd is fenced");
        wait::until!(!cluster.sidecar_is_running(0), "the end of the sidecar");
        assert!(cluster.sidecar_log(0).contains(message), "{}", cluster.sidecar_log(0));
        let _share = reclaim_at(&cluster, &client, 1, [&open]).await;
        assert!(!cluster.status(1).await.unwrap().is_protected);
    }
}

#[test(Samba, Long)]
async fn an_open_survives_the_death_of_its_node_while_that_node_is_a_follower() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let owner = another(&cluster, &[leader]);
    let (client, _session, share) = new_client(&cluster, owner).await;
    let open = open_durable(&share, "file").await;

    cluster.kill(owner).unwrap();

    let survivor = another(&cluster, &[leader, owner]);
    let _share = reclaim_at(&cluster, &client, survivor, [&open]).await;

    // The leader's record of the failover also contains the steps that the other survivor took.
    let is_by_survivor = |step: &FailoverStep| step.node_id == Some(node_id(survivor));
    let steps = |failover: &Failover| -> Vec<_> {
        failover.steps.iter().filter(|step| is_by_survivor(step)).map(FailoverStep::kind).collect()
    };
    let is_complete = |failover: &Failover| steps(failover).len() == 4;
    let failover = cluster.wait_for_failover(leader, is_complete).await.unwrap();
    let expected = [
        FailoverStepKind::Placed,
        FailoverStepKind::Admitted,
        FailoverStepKind::FirstReclaimed,
        FailoverStepKind::LastReclaimed,
    ];
    assert!(expected.iter().all(|kind| steps(&failover).contains(kind)), "{failover:?}");
}

/// A node keeps granting opens while the leader dies. Later, the granting node becomes the leader and dies
/// too, and its opens must survive.
#[test(Samba, Long)]
async fn a_node_keeps_granting_opens_when_the_leader_dies() {
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let leader = cluster.leading_file_server().await.unwrap();
    let owner = another(&cluster, &[leader]);
    let (client, _session, share) = new_client(&cluster, owner).await;
    let before = open_durable(&share, "before").await;

    cluster.kill(leader).unwrap();
    let after = open_durable(&share, "after").await;
    before.write(0, b"still mine").await.unwrap();

    cluster.start_node(leader).await.unwrap();
    cluster.lead(owner).await.unwrap();
    cluster.kill(owner).unwrap();
    reclaim_at(&cluster, &client, leader, [&before, &after]).await;
}

/// An `smbd` process dies while its sidecar is down. Another client writes to one of that process's files
/// before the new sidecar has examined Samba's databases. The client of the dead process now has a stale
/// cache, so its reclaim must be refused.
#[test(Samba, Long)]
async fn a_cache_that_has_gone_stale_while_the_sidecar_was_away_is_not_given_back() {
    /// These additional opens make the new sidecar take longer to examine the databases.
    const OTHERS: usize = 300;
    let mut cluster = Cluster::start(pair().with_time_for_sidecars()).await.unwrap();
    let [owner, other] = [(); 2].map(|()| Client::new(cluster.credentials()));
    let (session, share) = cluster.connect(&owner, 0).await.unwrap();
    let cached = open_durable(&share, "file").await;
    for number in 0..OTHERS {
        open_durable(&share, &format!("other {number}")).await;
    }
    let (_session, others_share) = cluster.connect(&other, 0).await.unwrap();

    cluster.kill_sidecar(0).unwrap();
    cluster.smbd(0).kill_child(session.client_address()).await.unwrap();
    let writing = tokio::spawn(async move {
        let written = others_share.create(CreateRequest::new("file")).await?;
        written.write(0, b"new").await?;
        written.close().await
    });
    cluster.start_sidecar(0).unwrap();
    writing.await.unwrap().unwrap();

    let (_session, share) = cluster.connect(&owner, 0).await.unwrap();
    assert_no_reclaim(&share, &cached).await;
}

/// A node was paused so long that its opens were reclaimed elsewhere. When it continues, it must not serve
/// its clients.
#[test(Samba, Ci)]
async fn a_paused_node_has_self_fenced_when_it_resumes() {
    let mut cluster = start_cluster().await;
    let (client, stale_session, share) = new_client(&cluster, 0).await;
    let stale = open_durable(&share, "file").await;
    stale.write(0, b"before").await.unwrap();

    cluster.pause(0);
    let _share = reclaim_at(&cluster, &client, 1, [&stale]).await;
    cluster.resume(0);

    stale.write(0, b"never!").await.unwrap_err();
    tokio::time::timeout(wait::LIMIT, stale_session.ended()).await.expect("the paused smbd still serves");
    assert_eq!(std::fs::read(cluster.site().share_dir().join("file")).unwrap(), b"before");
}

/// A leader that was paused has missed the heartbeats of all nodes. It must not declare them down.
#[test(Samba, Long)]
async fn a_leader_that_continues_after_a_pause_declares_no_node_down() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let witness = another(&cluster, &[leader]);
    let is_up = |status: &StatusResponse, node| {
        status.nodes.iter().any(|other| other.node_id == node_id(node) && other.up && other.incarnation == 1)
    };

    cluster.pause(leader);
    let down = |status: &StatusResponse| !is_up(status, leader);
    cluster.wait_until("the leader's declaration", witness, down).await.unwrap();
    cluster.resume(leader);

    // Wait until the old leader has become a follower. From then on, it can no longer declare any node down.
    let term = cluster.status(witness).await.unwrap().term;
    let follows =
        |status: &StatusResponse| status.term >= term && status.leader.is_some() && !is_up(status, leader);
    cluster.wait_until("the old leader to follow", leader, follows).await.unwrap();
    wait::let_pass("several rounds of its failure detector", Duration::from_secs(1)).await;
    let status = cluster.status(witness).await.unwrap();
    let mut others = (0..cluster.len()).filter(|&node| node != leader);
    assert!(others.all(|node| is_up(&status, node)), "{:?}", status.nodes);
}

/// An isolated leader receives no heartbeats, but must not conclude that all the other nodes are down.
#[test(Samba, Long)]
async fn a_leader_that_is_cut_off_declares_no_node_down() {
    let mut cluster = Cluster::start(pair().with_wires()).await.unwrap();
    let leader = cluster.leading_file_server().await.unwrap();
    let successor = (leader + 1) % cluster.len();

    cluster.cut_off(leader);
    // Wait until the other nodes have declared the old leader down. By then, the old leader has been isolated
    // long enough to consider their heartbeats overdue too.
    let is_down =
        |status: &StatusResponse| status.nodes.iter().any(|node| node.node_id == node_id(leader) && !node.up);
    cluster.wait_until("the old leader is down", successor, is_down).await.unwrap();

    let log = cluster.sidecar_log(leader);
    assert!(!log.contains("declaring it down"), "{log}");
}

/// A node that catches up after a restart must not run hooks for the events that it has missed. A hook for an
/// outdated event could shut down a server that has recovered since.
#[test(Samba, Long)]
async fn hooks_do_not_run_for_what_a_node_has_missed() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    cluster.kill(2).unwrap();
    cluster.restart_smbd(1).await.unwrap();
    let log = cluster.site().dir().join("heard");
    write_hook(&cluster, 2, "record", &format!("echo $1 $2 >>{log:?}"));

    cluster.start_node(2).await.unwrap();

    cluster.kill_smbd(0).unwrap();
    let heard = wait::until!(
        std::fs::read_to_string(&log).ok().filter(|text| text.contains("node-down 1")),
        "a hook"
    );
    assert!(!heard.contains("node-down 2") && !heard.contains("node-up 2"), "{heard}");
}
