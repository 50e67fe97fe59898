//! The cluster's times and limits change while clients work. No open is lost or owned twice.

use std::{fs, time::Duration, time::Instant};

use harness::{
    cluster::{Cluster, ClusterOptions},
    samba::SambaTools,
    smb_client::{Client, CreateRequest, Opened, Tree},
};
use proto::pb::ops::v1::{ChangeSettingsRequest, Setting, SettingsRequest, SettingsResponse, StatusResponse};

use crate::{PROGRAM, samba};

/// Time limit for operations that take seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Pause between two polls, and between two writes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Times for a busy machine, and others that are several times as long.
const SHORT: [(&str, u64); 4] = [
    ("heartbeat_interval_ms", 100),
    ("leader_lease_ms", 600),
    ("self_fence_after_ms", 2_500),
    ("node_down_after_ms", 3_000),
];
const LONG: [(&str, u64); 4] = [
    ("heartbeat_interval_ms", 200),
    ("leader_lease_ms", 1_200),
    ("self_fence_after_ms", 8_000),
    ("node_down_after_ms", 9_000),
];

async fn cluster(tools: SambaTools, timing: &[(&'static str, u64)]) -> Cluster {
    let options = ClusterOptions::with_samba(PROGRAM, tools).with_wires();
    Cluster::start(ClusterOptions { timing: timing.to_vec(), ..options }).await.unwrap()
}

async fn open(share: &Tree, path: &str) -> Opened {
    let open = share.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap();
    assert!(open.is_durable());
    open
}

/// Changes settings at one node, like `holdfast settings set`, and waits until the earlier times no longer
/// count.
async fn change(cluster: &Cluster, at: usize, values: &[(&str, u64)]) {
    let mut operator = cluster.operator(at).await.unwrap();
    let setting = |&(name, value): &(&str, u64)| Setting { name: name.to_owned(), value };
    let request = ChangeSettingsRequest { settings: values.iter().map(setting).collect() };
    let mut response = operator.change_settings(request).await.unwrap().into_inner();
    assert!(
        response.earlier_times_apply,
        "the earlier times have to count until all promises made with them have expired"
    );
    let deadline = Instant::now() + TIMEOUT;
    while response.earlier_times_apply {
        assert!(Instant::now() < deadline, "the change is not settled: {response:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
        response = operator.settings(SettingsRequest {}).await.unwrap().into_inner();
    }
    values.iter().for_each(|(name, value)| assert_eq!(value_of(&response, name), *value, "{name}"));
}

fn value_of(response: &SettingsResponse, name: &str) -> u64 {
    response.settings.iter().find(|setting| setting.name == name).unwrap().value
}

fn assert_no_node_was_fenced(status: &StatusResponse) {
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
    let tools = samba();
    let mut cluster = cluster(tools, &LONG).await;
    let client = Client::new(cluster.credentials());
    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    let held = open(&share, "file").await;
    cluster.wait_until("the open", 1, |status| status.opens == 1).await.unwrap();
    assert_handle_names_its_client(&cluster, 1);

    for (at, values) in [(1, SHORT), (2, LONG), (0, SHORT)] {
        change(&cluster, at, &values).await;
        held.write(0, b"still mine").await.unwrap();
        session.echo().await.unwrap();
        assert_no_node_was_fenced(&cluster.status(at).await.unwrap());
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
    for part in ["asks this node for the handle, and gets it", "is reclaimed at node 2"] {
        assert!(explained.contains(part), "{explained}");
    }
    cluster.start_node(0).await.unwrap();
    let response =
        cluster.operator(0).await.unwrap().settings(SettingsRequest {}).await.unwrap().into_inner();
    assert_eq!(value_of(&response, "node_down_after_ms"), 3_000);
    let status = cluster.status(0).await.unwrap();
    let note = "node_down_after_ms = 9000, the cluster has 3000";
    assert!(status.notes.iter().any(|text| text.contains(note)), "{:?}", status.notes);
}

/// Two nodes are restarted with other times in their files, one after the other, and then the third is cut
/// off. If their files counted, they would declare it down long before it is fenced.
#[test(Samba, Long)]
async fn nodes_with_different_files_give_no_open_two_owners() {
    let tools = samba();
    let mut cluster = cluster(tools, &LONG).await;
    for node in [0, 1] {
        let file = cluster.config_file(node).to_owned();
        let mut text = fs::read_to_string(&file).unwrap();
        for ((name, long), (_, short)) in LONG.iter().zip(SHORT) {
            text = text.replace(&format!("{name} = {long}\n"), &format!("{name} = {short}\n"));
        }
        fs::write(&file, text).unwrap();
        cluster.kill_sidecar(node).unwrap();
        cluster.start_sidecar(node).unwrap();
        cluster.start_all().await.unwrap();
    }
    let client = Client::new(cluster.credentials());
    let (_session, share) = cluster.connect(&client, 2).await.unwrap();
    let held = open(&share, "file").await;
    let reconnect = held.reconnect_request();

    cluster.cut_off(2);
    let writing = tokio::spawn(async move {
        let mut written_at = Instant::now();
        while held.write(0, b"mine").await.is_ok() {
            written_at = Instant::now();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        written_at
    });
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    share.create(reconnect).await.unwrap();
    let reclaimed_at = Instant::now();
    let written_at =
        tokio::time::timeout(TIMEOUT, writing).await.expect("the old owner still writes").unwrap();
    assert!(written_at < reclaimed_at, "the old owner wrote {:?} later", written_at - reclaimed_at);
    let log = cluster.sidecar_log(2);
    assert!(log.contains("smbd was ended by its fence: no quorum for"), "{log}");
}
