//! Tests changing the cluster's timeouts and limits while clients are working. No open may be lost or end up
//! with two owners.

use cluster::config::TimingConfig;
use proto::pb::ops::v1::{ChangeSettingsRequest, Setting, SettingsRequest, SettingsResponse};

use crate::prelude::*;

/// The default timeout, and a longer one.
const SHORT: [(&str, u64); 1] = [("node_down_after_ms", 3_000)];
const LONG: [(&str, u64); 1] = [("node_down_after_ms", 9_000)];

/// A cluster with the timeout [`LONG`].
async fn cluster() -> Cluster {
    let options = separate().with_wires();
    Cluster::start(ClusterOptions { timing: TimingConfig::following(LONG[0].1), ..options }).await.unwrap()
}

/// Replaces `[cluster.timing]` in a node's file.
fn write_timing(cluster: &Cluster, node: usize, lines: &str) {
    let text = fs::read_to_string(cluster.config_file(node)).unwrap();
    let (before, rest) = text.split_once("[cluster.timing]\n").unwrap();
    let after = &rest[rest.find('[').unwrap()..];
    fs::write(cluster.config_file(node), format!("{before}[cluster.timing]\n{lines}\n{after}")).unwrap();
}

/// Changes settings at one node, like `holdfast settings set`, and waits until the previous timeouts no
/// longer apply.
async fn change(cluster: &Cluster, at: usize, values: &[(&str, u64)]) {
    let mut operator = cluster.operator(at).await.unwrap();
    let setting = |&(name, value): &(&str, u64)| Setting { name: name.to_owned(), value };
    let request = ChangeSettingsRequest { settings: values.iter().map(setting).collect() };
    let response = operator.change_settings(request).await.unwrap().into_inner();
    assert!(
        response.earlier_times_apply,
        "the earlier times have to count until all promises made with them have expired"
    );
    let response = wait::until!(
        wait::is(operator.settings(SettingsRequest {}).await.unwrap().into_inner(), |response| !response
            .earlier_times_apply),
        "the end of the earlier times"
    );
    values.iter().for_each(|(name, value)| assert_eq!(value_of(&response, name), *value, "{name}"));
}

fn value_of(response: &SettingsResponse, name: &str) -> u64 {
    response.settings.iter().find(|setting| setting.name == name).unwrap().value
}

fn assert_no_node_has_self_fenced(status: &StatusResponse) {
    assert!(status.nodes.iter().all(|node| node.up && node.incarnation == 1), "{:?}", status.nodes);
}

/// `holdfast handles` shows the user by name, and the client's machine.
fn assert_handle_names_its_client(cluster: &Cluster, node: usize) {
    let listed = cluster.holdfast(node, &["handles", "--output", "json"]).output().unwrap();
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    assert_eq!(listed["user"], cluster.credentials().user, "{listed:#}");
    assert!(listed["client_address"].as_str().unwrap().starts_with("127."), "{listed:#}");
}

#[test(Samba, Long)]
async fn times_become_shorter_and_longer_and_no_node_loses_its_lease() {
    let mut cluster = cluster().await;
    let (client, session, share) = new_client(&cluster, 0).await;
    let held = open_durable(&share, "file").await;
    cluster.wait_until("the open", 1, |status| status.opens == 1).await.unwrap();
    assert_handle_names_its_client(&cluster, 1);

    for (at, values) in [(1, SHORT), (2, LONG), (0, SHORT)] {
        change(&cluster, at, &values).await;
        held.write(0, b"still mine").await.unwrap();
        session.echo().await.unwrap();
        assert_no_node_has_self_fenced(&cluster.status(at).await.unwrap());
    }

    // A node with an old configuration file uses the settings of the cluster.
    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let reclaimed = share.create(held.reconnect_request()).await.unwrap();
    assert_eq!(reclaimed.file_id().persistent, held.file_id().persistent);
    assert_handle_names_its_client(&cluster, 2);
    let id = format!("{:x}", held.file_id().persistent);
    let explained = cluster.holdfast(1, &["handles", "explain", &id]).output().unwrap();
    let explained = String::from_utf8(explained.stdout).unwrap();
    for part in ["asks this node for the handle, and gets it", "is reclaimed at files2"] {
        assert!(explained.contains(part), "{explained}");
    }
    cluster.start_node(0).await.unwrap();
    let response =
        cluster.operator(0).await.unwrap().settings(SettingsRequest {}).await.unwrap().into_inner();
    assert_eq!(value_of(&response, "node_down_after_ms"), 3_000);
    assert_eq!(value_of(&response, "self_fence_after_ms"), TimingConfig::default().self_fence_after_ms);
    let status = cluster.status(0).await.unwrap();
    let note = "node_down_after_ms = 9000, the cluster has 3000";
    assert!(status.notes.iter().any(|text| text.contains(note)), "{:?}", status.notes);
}

/// Two nodes are restarted in turn, with a shorter timeout in their configuration files than the cluster
/// uses. Then the third node is cut off. If the two nodes used the timeout from their files, they would
/// declare the third node down long before it self-fences.
#[test(Samba, Long)]
async fn nodes_with_different_files_give_no_open_two_owners() {
    let mut cluster = cluster().await;
    for node in [0, 1] {
        write_timing(&cluster, node, "node_down_after_ms = 3000");
        restart_sidecar(&mut cluster, node);
        cluster.start_all().await.unwrap();
    }
    let (client, _session, share) = new_client(&cluster, 2).await;
    let held = open_durable(&share, "file").await;
    let reconnect = held.reconnect_request();

    cluster.cut_off(2);
    let writing = tokio::spawn(async move {
        let mut written_at = Instant::now();
        while held.write(0, b"mine").await.is_ok() {
            written_at = Instant::now();
            wait::let_pass("the pace of the writes", Duration::from_millis(20)).await;
        }
        written_at
    });
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    share.create(reconnect).await.unwrap();
    let reclaimed_at = Instant::now();
    let written_at =
        tokio::time::timeout(wait::LIMIT, writing).await.expect("the old owner still writes").unwrap();
    assert!(written_at < reclaimed_at, "the old owner wrote {:?} later", written_at - reclaimed_at);
    cluster.wait_for_log(2, "smbd was ended by its self-fence: no quorum for").await.unwrap();
}

/// A restarted sidecar whose configuration file has no timing settings must use the cluster's stored timing,
/// even if it differs from the sidecar's defaults. This occurs in a cluster that was created before the
/// defaults changed. The stored heartbeat interval in this test would be too long for openraft, which must
/// use its own interval.
#[test(Long)]
async fn restarted_sidecars_use_the_stored_timing_and_report_no_difference_from_a_default() {
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    // Wait until the initial settings are committed, which happens shortly after the first leader is elected.
    cluster.wait_for_version(statedb::ClusterVersion::NEWEST).await.unwrap();
    let values = ["heartbeat_interval_ms=400", "leader_lease_ms=2000", "node_down_after_ms=9000"];
    let leader = cluster.leader().await.unwrap();
    cluster.run(leader, &[&["settings", "set"], &values[..]].concat()).await.unwrap();
    let is_settled = |status: &StatusResponse| status.notes.iter().all(|note| !note.contains("were changed"));
    let node = (leader + 1) % cluster.len();
    let is_changed = |status: &StatusResponse| !status.notes.is_empty() && is_settled(status);
    cluster.wait_until("the new timing", node, is_changed).await.unwrap();

    write_timing(&cluster, node, "");
    cluster.stop_sidecar(node).await.unwrap();
    cluster.start_node(node).await.unwrap();
    cluster.wait_until("a leader", node, |status| status.leader.is_some()).await.unwrap();

    let response = cluster.operator(node).await.unwrap().settings(SettingsRequest {}).await.unwrap();
    assert_eq!(value_of(response.get_ref(), "heartbeat_interval_ms"), 400);
    cluster.wait_until("no note", node, |status| status.notes.is_empty()).await.unwrap();
}
