//! Tests the timeout after which a silent node is declared down. A shorter pause must not cause a self-fence.
//! If `smbd` or `clusterd` is known to have exited, the failover must not wait for the timeout.

use std::sync::Arc;

use cluster::config::TimingConfig;
use harness::machines::Machine;

use crate::prelude::*;

/// A pause that is short enough to be harmless with the default timeout.
const PAUSE: Duration = Duration::from_secs(2);

/// Call this after a pause. It waits until the service leases that were granted before the pause have
/// expired. Returns true if the client's `smbd` process is still alive and grants durable opens, and no node
/// was ever declared down.
async fn is_undisturbed(cluster: &mut Cluster, share: &Tree, open: &Opened) -> bool {
    let node_down_after = Duration::from_millis(TimingConfig::default().node_down_after_ms);
    wait::let_pass("the rest of the timeout", node_down_after.saturating_sub(PAUSE)).await;
    let Ok(other) = share.create(CreateRequest::durable_v2_with_lease("other")).await else {
        return false;
    };
    assert!(other.is_durable());
    other.close().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let status = cluster.status(leader).await.unwrap();
    open.write(0, b"still mine").await.is_ok()
        && status.nodes[cluster.file_servers()].iter().all(|node| node.up && node.incarnation == 1)
        && cluster.file_servers().all(|node| !cluster.smbd_mut(node).has_ended())
}

/// What stops for [`PAUSE`].
#[derive(Clone, Copy, Debug)]
enum Paused {
    Sidecar,
    Node,
    AllLinks,
}

/// Applies each of `pauses` to the client's node, and returns whether the cluster stays undisturbed. The
/// `bool` in each entry says whether the client's node is made the leader before that pause.
async fn survives(options: ClusterOptions, pauses: &[(Paused, bool)]) -> bool {
    let mut cluster = Cluster::start(options.with_wires()).await.unwrap();
    let (_, _session, share) = new_client(&cluster, 0).await;
    let open = open_durable(&share, "file").await;
    for &(paused, leads) in pauses {
        eprintln!("{paused:?}, leads: {leads}");
        cluster.lead(usize::from(!leads)).await.unwrap();
        match paused {
            Paused::Sidecar => cluster.pause_sidecar(0),
            Paused::Node => cluster.pause(0),
            Paused::AllLinks => (0..cluster.len()).for_each(|node| cluster.cut_off(node)),
        }
        wait::let_pass("the pause", PAUSE).await;
        cluster.resume(0);
        (0..cluster.len()).for_each(|node| cluster.rejoin(node));
        if !is_undisturbed(&mut cluster, &share, &open).await {
            return false;
        }
    }
    true
}

#[test(Samba, Long, Alone)]
async fn a_pause_of_two_seconds_self_fences_a_node_only_with_the_fast_profile() {
    let options = pair();
    let pauses = [(Paused::Sidecar, true), (Paused::Node, false), (Paused::AllLinks, true)];
    assert!(survives(options.clone(), &pauses).await);
    assert!(!survives(options.fast(), &pauses).await);
}

#[test(Samba, Long, Alone)]
async fn a_pause_of_two_seconds_self_fences_no_node_of_a_samba_cluster() {
    let pauses = [(Paused::Sidecar, false), (Paused::Node, true), (Paused::AllLinks, false)];
    assert!(survives(all_active(), &pauses).await);
}

#[test(Samba, Alone)]
async fn doctor_recommends_a_timeout_that_covers_the_pause_of_another_node() {
    let mut cluster =
        Cluster::start(ClusterOptions { timing: TimingConfig::default(), ..pair() }).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let advice_with = |cluster: &Cluster, verdict: &str| {
        let ended = cluster.holdfast(0, &["doctor", "--output", "json"]).output().unwrap();
        let document: serde_json::Value = serde_json::from_slice(&ended.stdout).unwrap();
        let finding = document["findings"].as_array()?.iter().find(|finding| finding["what"] == "timeout")?;
        (finding["verdict"] == verdict).then(|| finding["advice"].as_str().unwrap().to_owned())
    };
    wait::until!(advice_with(&cluster, "ok").is_some(), "the timeout suffices");

    cluster.lead(0).await.unwrap();
    cluster.pause_sidecar(1);
    wait::let_pass("the pause", PAUSE).await;
    cluster.resume(1);

    let advice = wait::until!(advice_with(&cluster, "warning"), "the advice");
    let (_, setting) = advice.split_once("holdfast settings set ").unwrap();
    let timeout_ms = setting.strip_prefix("node_down_after_ms=").unwrap().parse().unwrap();
    assert!(Duration::from_millis(timeout_ms) > 2 * PAUSE, "{advice}");
    assert!(cluster.holdfast(0, &["settings", "set", setting]).output().unwrap().status.success());
    wait::until!(advice_with(&cluster, "ok").is_some(), "the new timeout suffices");
}

/// This test really drops packets, so the nodes have to reconnect. Other tests cut a link with a relay
/// between the nodes, and that relay only delays the data.
#[test(Samba, Networks, Long, Alone)]
fn a_network_that_fails_for_two_seconds_self_fences_no_node() {
    let options = pair();
    on_machines(3, async |machines: &[Arc<Machine>]| {
        let mut cluster = Cluster::start(options.on(machines)).await.unwrap();
        let (_, _session, share) = new_client(&cluster, 0).await;
        let open = open_durable(&share, "file").await;
        for (leader, cut_off) in [(0, &machines[..1]), (1, &machines[..1]), (1, machines)] {
            cluster.lead(leader).await.unwrap();
            cut_off.iter().for_each(|machine| machine.drop_packets(true));
            wait::let_pass("the failure of the network", PAUSE).await;
            cut_off.iter().for_each(|machine| machine.drop_packets(false));
            let case = format!("{} cut off, {leader} leads", cut_off.len());
            assert!(is_undisturbed(&mut cluster, &share, &open).await, "{case}");
        }
    });
}

/// Sets the timeout to a minute, and checks that a client has its handle back within half that time.
async fn fails_over_without_the_timeout(options: ClusterOptions, kill: impl FnOnce(&mut Cluster)) {
    let timing = TimingConfig::following(60_000);
    let mut cluster = Cluster::start(ClusterOptions { timing, ..options }).await.unwrap();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let open = open_durable(&share, "file").await;

    kill(&mut cluster);

    let reclaim = async {
        cluster.wait_until("node 1 down", 1, |status| !status.nodes[0].up).await.unwrap();
        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        share.create(open.reconnect_request()).await.unwrap().write(0, b"mine").await.unwrap();
    };
    timeout(Duration::from_secs(25), reclaim).await.expect("the failover has waited for the timeout");
}

#[test(Samba, Long)]
async fn the_exit_of_smbd_waits_for_no_timeout() {
    fails_over_without_the_timeout(pair(), |cluster| cluster.kill_smbd(0).unwrap()).await;
}

#[test(Samba, Ctdb, Manual)]
async fn the_exit_of_smbd_beside_ctdbd_waits_for_no_timeout() {
    fails_over_without_the_timeout(with_ctdb(), |cluster| cluster.kill_smbd(0).unwrap()).await;
}

#[test(Samba, Long)]
async fn the_exit_of_smbd_or_clusterd_waits_for_no_timeout() {
    let options = all_active();
    fails_over_without_the_timeout(options.clone(), |cluster| cluster.kill_smbd(0).unwrap()).await;
    fails_over_without_the_timeout(options, |cluster| cluster.kill_clusterd(0)).await;
}
