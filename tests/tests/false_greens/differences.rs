//! File servers that differ, so that one cannot take over the handles of another.

use std::{fs, os::unix::fs::MetadataExt, process::Command};

use harness::{
    cluster::Cluster,
    smb_client::{Client, CreateRequest},
    storage::{Mounted, Storage},
};
use serde_json::Value;

use super::{options, readiness, until_green, until_red};

/// The output of `holdfast doctor` on a node, and whether it has succeeded.
fn doctor(cluster: &Cluster, node: usize) -> (String, bool) {
    let shim = holdfast_tdb::built_library_path().unwrap();
    let ended = cluster.holdfast(node, &["doctor"]).env("HOLDFAST_SHIM", shim).output().unwrap();
    (String::from_utf8_lossy(&ended.stdout).into_owned(), ended.status.success())
}

/// The node that is asked is not the one that differs, and no client has connected.
#[test(Samba, Ci)]
async fn another_sid_or_share_is_found_while_the_cluster_runs() {
    let mut cluster = Cluster::start(options()).await.unwrap();
    until_green(&mut cluster, 0).await;
    let (text, _) = doctor(&cluster, 0);
    assert!(text.contains("Every durable handle is protected") && !text.contains("PROBLEM  shim"), "{text}");

    cluster.smbd(1).configure("[share]\nread only = yes\n[more]\npath = /tmp\n").unwrap();
    let net = cluster.site().tools().program("net").unwrap();
    let mut set_sid = Command::new(net);
    set_sid.args(["setlocalsid", "S-1-5-21-9-9-9", "--configfile"]).arg(cluster.smbd(2).config_file());
    assert!(set_sid.status().unwrap().success());
    let differences = [
        "the available share more differs: node 1 has none, and node 2 has one",
        r#"share share differs: node 1 has "read only = No", and node 2 has "read only = Yes""#,
        r#"and node 3 has "S-1-5-21-9-9-9"; set one SID on all file servers with `net setlocalsid`"#,
    ];
    until_red(&mut cluster, 0, &differences).await;
    let (text, is_well) = doctor(&cluster, 0);
    assert!(!is_well && text.contains("the available share more differs"), "{text}");
    for node in 0..cluster.len() {
        assert_eq!(readiness(&cluster, node).await.0, 200, "each node can still serve");
    }
}

#[test(Samba, Long)]
async fn options_with_which_nothing_is_durable_are_named() {
    let cases = [("a", "oplocks = No"), ("b", "fake oplocks = Yes"), ("c", "veto oplock files = /*/")];
    let mut options = options();
    options.smbd.shares_apart = cases.map(|(share, _)| share.to_owned()).into();
    // The control.
    until_green(&mut Cluster::start(options.clone()).await.unwrap(), 0).await;

    options.smbd.more_lines = cases.map(|(share, option)| format!("[{share}]\n{option}\n")).concat();
    let mut cluster = Cluster::start(options).await.unwrap();
    let named =
        cases.map(|(share, option)| format!("[{share}] has \"{option}\", with which no handle is durable"));
    until_red(&mut cluster, 0, &named.each_ref().map(String::as_str)).await;

    let session = Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.unwrap();
    for (share, is_durable) in [("a", false), ("b", false), ("c", false), ("share", true)] {
        let tree = session.tree_connect(&cluster.smbd(0).share_called(share)).await.unwrap();
        let open = tree.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        assert_eq!(open.is_durable(), is_durable, "{share}");
    }
}

/// All nodes of a test see one mount. So the storage changes its device number while the first node is dead,
/// and is not mounted when that node returns.
#[test(Samba, Mounts, Ext4)]
async fn another_device_number_is_found_although_the_storage_is_mounted_on_one_node_at_a_time() {
    let mut options = options();
    options.smbd.shares_apart.push("data".to_owned());
    let mut cluster = Cluster::start(options).await.unwrap();
    let (directory, point) =
        (cluster.site().dir().join("storage"), cluster.site().dir_of_share_apart("data"));
    fs::create_dir(&directory).unwrap();
    let mut storage = Storage::mount(&directory).unwrap();
    until_green(&mut cluster, 0).await;

    let mounted = Mounted::twice(&directory, &point).unwrap();
    let client = Client::new(cluster.credentials());
    let enter = async |cluster: &Cluster, node| {
        let session = client.connect(cluster.smb_address(node)).await.unwrap();
        session.tree_connect(&cluster.smbd(node).share_called("data")).await.unwrap()
    };
    let open = enter(&cluster, 0).await.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let remembered = cluster.config_file(0).with_file_name("data/shares.json");
    let has_seen_it = |_: &_| {
        let seen = fs::read(&remembered).ok().and_then(|seen| serde_json::from_slice::<Value>(&seen).ok());
        seen.is_some_and(|seen| seen["data"].is_array())
    };
    cluster.wait_until("the storage seen", 0, has_seen_it).await.unwrap();
    until_green(&mut cluster, 0).await;

    cluster.kill(0).unwrap();
    drop(mounted);
    storage.change_device().unwrap();
    let mounted = Mounted::twice(&directory, &point).unwrap();
    enter(&cluster, 1).await.create(open.reconnect_request()).await.unwrap_err();
    cluster.wait_for_failover(1, |failover| failover.waiting == 0).await.unwrap();
    let shown = cluster.holdfast(1, &["failovers", "show", "--output", "json"]).output().unwrap();
    let failover: Value = serde_json::from_slice(&shown.stdout).unwrap();
    assert_eq!(failover["handles"][0]["close_reason"], "other-device", "{failover:#}");

    let remembered = cluster.config_file(1).with_file_name("data/shares.json");
    let device = format!("device number {}", fs::metadata(&point).unwrap().dev());
    wait::until!(fs::read_to_string(&remembered).is_ok_and(|it| it.contains(&device)), "the new device seen");
    drop(mounted);
    cluster.start_node(0).await.unwrap();
    until_red(&mut cluster, 0, &["the root of share data differs", "device number", "fileid"]).await;
    let (text, is_well) = doctor(&cluster, 0);
    assert!(!is_well && text.contains("the root of share data differs"), "{text}");
}
