//! An access rule that only one server has. No client is connected, so no rehearsal could notice it.

use std::process::Command;

use crate::prelude::*;

async fn assert_red(cluster: &mut Cluster, text: &str) {
    let is_named = |status: &StatusResponse| {
        status.findings.iter().any(|found| found.id == "access" && found.text.contains(text))
    };
    assert!(!cluster.wait_until(text, 0, is_named).await.unwrap().is_protected);
    let status = cluster.holdfast(0, &["status"]).output().unwrap();
    assert_eq!(status.status.code(), Some(2), "{}", String::from_utf8_lossy(&status.stdout));
}

/// The control is the same rule on both servers, however it is spelt.
#[test(Samba, Long)]
async fn a_rule_on_one_server_of_the_pair_ends_the_green_status() {
    let mut cluster = start_cluster().await;
    cluster.wait_for_protection(0).await.unwrap();
    for (section, rule, same) in [
        (SHARE, "valid users = bin, daemon", "valid users = Daemon bin"),
        ("global", "hosts deny = 203.0.113.", "deny hosts = 203.0.113."),
    ] {
        cluster.smbd(0).configure(&format!("[{section}]\n{rule}\n")).unwrap();
        assert_red(&mut cluster, rule).await;
        cluster.smbd(1).configure(&format!("[{section}]\n{same}\n")).unwrap();
        cluster.wait_for_protection(0).await.unwrap();
    }
}

/// The control is the same line on both servers. No client uses the include, and another one follows it.
#[test(EverySamba, Long)]
async fn other_locking_or_an_include_for_one_user_on_one_server_ends_the_green_status() {
    let mut cluster = start_cluster().await;
    cluster.wait_for_protection(0).await.unwrap();
    let dir = cluster.site().dir().to_owned();
    make_file(&dir.join("user.bin"), "admin users = bin\n");
    let includes = format!("include = {0}/user.%U\ninclude = {0}/missing", dir.display());
    for (lines, text) in [("posix locking = no", "the locking of share"), (&includes, "user.bin")] {
        cluster.smbd(0).configure(&format!("[{SHARE}]\n{lines}\n")).unwrap();
        assert!(!cluster.wait_for_warning(0, text).await.unwrap().is_protected);
        cluster.smbd(1).configure(&format!("[{SHARE}]\n{lines}\n")).unwrap();
        cluster.wait_for_protection(0).await.unwrap();
    }
}

/// Each server has a directory of its own for the included files. The control has the same files in both.
#[test(EverySamba, Long)]
async fn an_include_with_a_variable_in_a_directory_is_compared_or_unverified() {
    let mut cluster = start_cluster().await;
    let files = [0, 1].map(|node| {
        let dir = cluster.site().dir().join(format!("included-{node}"));
        let file = make_dir(&dir.join("bin")).join("conf");
        make_file(&file, "admin users = bin\n");
        cluster.smbd(node).configure(&format!("[{SHARE}]\ninclude = {}/%U/conf\n", dir.display())).unwrap();
        file
    });
    for (node, is_same) in [(0, false), (1, true)] {
        fs::write(&files[node], "read list = bin\n").unwrap();
        match is_same {
            true => _ = cluster.wait_for_protection(0).await.unwrap(),
            false => assert!(!cluster.wait_for_warning(0, "bin/conf").await.unwrap().is_protected),
        }
    }
    // The same files now apply to the share on one server, and to all shares on the other.
    let include = format!("include = {}/../%U/conf\n", files[0].parent().unwrap().display());
    for (node, section) in [(0, SHARE), (1, "global")] {
        cluster.smbd(node).configure(&format!("[{section}]\n{include}")).unwrap();
    }
    assert!(!cluster.wait_for_warning(0, "the order of sections").await.unwrap().is_protected);

    (0..2).for_each(|node| cluster.smbd(node).configure("include = %H/.smb.conf\n").unwrap());
    assert!(!cluster.wait_for_warning(0, "cannot compare the files").await.unwrap().is_protected);
}

#[test(Samba, Long)]
async fn the_acl_of_a_share_on_one_of_the_separate_servers_ends_the_green_status() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let restrict = |cluster: &Cluster, node| {
        let mut sharesec = Command::new(cluster.site().tools().program("sharesec").unwrap());
        sharesec.args([SHARE, "--replace", "S-1-5-11:ALLOWED/0/FULL", "--configfile"]);
        assert!(sharesec.arg(cluster.smbd(node).config_file()).status().unwrap().success());
    };
    restrict(&cluster, 0);
    assert_red(&mut cluster, "S-1-5-11").await;
    (1..3).for_each(|node| restrict(&cluster, node));
    cluster.wait_for_protection(0).await.unwrap();
}
