//! File servers that differ, so that one cannot take over the handles of another.

use std::{os::unix::fs::MetadataExt, process::Command};

use serde_json::Value;

use super::until_red;
use crate::prelude::*;

/// The output of `holdfast doctor` on a node, and whether it has succeeded.
fn doctor(cluster: &Cluster, node: usize) -> (String, bool) {
    let shim = harness::shim().unwrap();
    let ended = cluster.holdfast(node, &["doctor"]).env("HOLDFAST_SHIM", shim).output().unwrap();
    (String::from_utf8_lossy(&ended.stdout).into_owned(), ended.status.success())
}

/// A difference between the file servers must be found before any client connects. Nodes other than the
/// misconfigured one must report it too.
#[test(Samba, Long)]
async fn another_sid_or_share_is_found_while_the_cluster_runs() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let (text, _) = doctor(&cluster, 0);
    assert!(text.contains("Protected: ") && !text.contains("PROBLEM  shim"), "{text}");

    let more = make_dir(&cluster.site().dir().join("more"));
    cluster
        .smbd(1)
        .configure(&format!("[share]\nread only = yes\n[more]\npath = {}\n", more.display()))
        .unwrap();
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
        assert_eq!(http_get(&cluster, node, "/readyz").await.0, 200, "each node can still serve");
    }
}

/// Both paths begin with the same directory, which is all that the rehearsal of a share can enter.
#[test(Samba, Long)]
async fn paths_that_differ_only_in_their_variables_or_in_the_host_name_are_found() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let parent = cluster.site().share_dir();
    let set_path = |cluster: &Cluster, node, variable| {
        let section = format!("[users]\npath = {}/{variable}\n", parent.display());
        cluster.smbd(node).configure(&section).unwrap();
    };
    for (node, variable) in ["%S", "%U", "%U"].into_iter().enumerate() {
        set_path(&cluster, node, variable);
    }
    let difference = r#"share users differs: node 2 has "path = …/%U", and node 1 has "path = …/%S""#;
    until_red(&mut cluster, 0, &[difference]).await;

    set_path(&cluster, 0, "%U/");
    cluster.wait_for_protection(0).await.unwrap();

    // The text is the same on all nodes, but real nodes have different host names.
    (0..cluster.len()).for_each(|node| set_path(&cluster, node, "%h"));
    until_red(&mut cluster, 0, &["[users] has %h in its path"]).await;
    let check = cluster.holdfast(0, &["doctor"]).output().unwrap().stdout;
    let check = String::from_utf8_lossy(&check);
    assert!(check.contains("[users] has %h in its path"), "{check}");

    // The options of an unavailable share do not matter, because no client can connect to it.
    for node in 0..cluster.len() {
        cluster.smbd(node).configure("[users]\navailable = no\n").unwrap();
    }
    cluster.wait_for_protection(0).await.unwrap();
    let check = cluster.holdfast(0, &["doctor"]).output().unwrap().stdout;
    let check = String::from_utf8_lossy(&check);
    assert!(check.contains("every protected share can give durable handles"), "{check}");
}

/// A starting `smbd` may briefly listen only on port 139, where its NEGOTIATE response has different
/// capabilities than on the clients' port. This must not be reported as a difference between the nodes. To
/// provoke it, one `smbd` opens port 139 first, and then pauses.
#[test(Samba, Networks, Ci)]
fn a_port_that_smbd_opens_first_is_not_taken_for_the_port_of_its_clients() {
    let pause_at_139 = Preload::compile(
        r#"#define _GNU_SOURCE
        #include <dlfcn.h>
        #include <netinet/in.h>
        #include <unistd.h>
        int listen(int fd, int backlog) {
            struct sockaddr_in own = {0};
            socklen_t len = sizeof own;
            int (*next)(int, int) = dlsym(RTLD_NEXT, "listen");
            int result = next(fd, backlog);
            getsockname(fd, (struct sockaddr *)&own, &len);
            if (own.sin_family == AF_INET && ntohs(own.sin_port) == 139) sleep(2);
            return result;
        }"#,
    )
    .unwrap();
    in_network(async {
        let mut cluster = Cluster::start(separate().with_preload(&pause_at_139)).await.unwrap();
        let ports = format!("[global]\nsmb ports = 139 {}\n", cluster.smb_address(0).port());
        cluster.smbd(0).configure(&ports).unwrap();
        let began = Instant::now();
        cluster.restart_smbd(0).await.unwrap();
        assert!(began.elapsed() >= Duration::from_secs(2), "smbd has not paused");
        // Ask another node, which compares its own NEGOTIATE response with that of the restarted node.
        cluster.wait_for_protection(1).await.unwrap();
    });
}

#[test(Samba, Long)]
async fn options_with_which_nothing_is_durable_are_named() {
    let cases = [("a", "oplocks = No"), ("b", "fake oplocks = Yes"), ("c", "veto oplock files = /*/")];
    let mut options = pair();
    options.smbd.shares_apart = cases.map(|(share, _)| share.to_owned()).into();
    // The control: without these options, the cluster is protected.
    Cluster::start(options.clone()).await.unwrap().wait_for_protection(0).await.unwrap();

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

/// The test disables oplocks in a per-user include file. `testparm` does not read that file, so the problem
/// shows only when the user opens a file.
#[test(Samba, Long)]
async fn a_client_that_asks_for_a_durable_handle_and_gets_none_is_reported() {
    let mut options = pair();
    options.users = 2;
    let mut cluster = Cluster::start(options).await.unwrap();
    let site = cluster.site();
    let users = Vec::from_iter(site.users());
    fs::write(site.dir().join(format!("{}.conf", users[1].user)), "[share]\noplocks = no\n").unwrap();
    for node in cluster.file_servers() {
        cluster.smbd(node).configure(&format!("include = {}/%U.conf\n", site.dir().display())).unwrap();
    }
    for (user, is_durable) in users.into_iter().zip([true, false]) {
        cluster.wait_for_protection(0).await.unwrap();
        let request = CreateRequest::durable_v2_with_lease(&user.user);
        let (_session, share) = cluster.connect(&Client::new(user), 0).await.unwrap();
        let open = share.create(request).await.unwrap();
        assert_eq!(open.is_durable(), is_durable);
        let warnings = cluster.status(0).await.unwrap().warnings;
        assert_eq!(warnings.concat().contains("and got none"), !is_durable, "{warnings:?}");
        open.close().await.unwrap();
    }
    until_red(&mut cluster, 0, &["a client of share share has asked for a durable handle"]).await;
}

#[test(Samba, VfsModules, Long)]
async fn modules_that_keep_a_database_on_each_node_are_named() {
    let modules = ["acl_xattr", "acl_tdb", "xattr_tdb"];
    let mut options = separate();
    options.smbd.shares_apart = modules.map(str::to_owned).into();
    options.smbd.more_lines = modules.map(|module| format!("[{module}]\nvfs objects = {module}\n")).concat();
    let mut cluster = Cluster::start(options).await.unwrap();
    for module in &modules[1..] {
        cluster.wait_for_warning(0, &format!("[{module}] has the module {module}")).await.unwrap();
    }
    assert!(!cluster.status(0).await.unwrap().warnings.concat().contains(modules[0]));
}

/// A client does not reconnect to a server with different capabilities (MS-SMB2 3.2.5.2). As a control, the
/// test then sets the option that the upgrade guide recommends, which must clear the warning.
#[test(SambaVersion("4.22"), Samba)]
async fn a_newer_samba_with_another_capability_is_named() {
    let installed = ClusterOptions::with_samba(PROGRAM, SambaTools::find().unwrap());
    let mut cluster = Cluster::start(installed).await.unwrap();
    cluster.smbd_mut(1).install(samba());
    cluster.restart_smbd(1).await.unwrap();
    until_red(&mut cluster, 0, &[r#"node 1 has "no directory leases", and node 2 has "directory leases""#])
        .await;

    cluster.smbd(1).configure("[global]\nsmb3 directory leases = no\n").unwrap();
    cluster.restart_smbd(1).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
}

/// The test imitates storage that is mounted on one node at a time, although all test nodes really share one
/// mount. While the first node is dead, the test changes the storage's device number, as if the second node
/// had mounted it. Before the first node restarts, the test unmounts the storage.
#[test(Samba, Mounts, Ext4)]
async fn another_device_number_is_found_although_the_storage_is_mounted_on_one_node_at_a_time() {
    let mut options = separate();
    options.smbd.shares_apart.push("data".to_owned());
    let mut cluster = Cluster::start(options).await.unwrap();
    let directory = cluster.site().dir().join("storage");
    let point = cluster.site().dir_of_share_apart("data");
    fs::create_dir(&directory).unwrap();
    let mut storage = Storage::mount(&directory).unwrap();
    cluster.wait_for_protection(0).await.unwrap();

    let mounted = Mounted::twice(&directory, &point).unwrap();
    let client = Client::new(cluster.credentials());
    let enter =
        async |cluster: &Cluster, node| connect_to_share(cluster, &client, node, "data").await.unwrap();
    let open = enter(&cluster, 0).await.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let remembered = cluster.config_file(0).with_file_name("data/shares.json");
    let has_seen_it = |_: &_| {
        let seen = fs::read(&remembered).ok().and_then(|seen| serde_json::from_slice::<Value>(&seen).ok());
        seen.is_some_and(|seen| seen["data"].is_object())
    };
    cluster.wait_until("the storage seen", 0, has_seen_it).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();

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
    wait::until!(
        fs::read_to_string(&remembered).is_ok_and(|text| text.contains(&device)),
        "the new device seen"
    );
    drop(mounted);
    cluster.start_node(0).await.unwrap();
    until_red(&mut cluster, 0, &["the root of share data differs", "device number", "fileid"]).await;
    let (text, is_well) = doctor(&cluster, 0);
    assert!(!is_well && text.contains("the root of share data differs"), "{text}");
}
