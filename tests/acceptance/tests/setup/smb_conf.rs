//! What `init` and `join` do with the administrator's `smb.conf`, before anything is started.

use std::process::Command;

use harness::process::ProcessGroup;

use crate::joining::{Host, configuration};
use crate::prelude::*;

/// A file server for a pair. Its `smb.conf` is `first`, the paths of this machine, `options` and a share.
fn server(name: &'static str, first: &[u8], options: &str) -> Host {
    let host = Host::new(name);
    let tools = samba();
    let [run, databases, key, smb_conf] =
        ["run", "databases", "clusterd.key", "smb.conf"].map(|name| host.path(name));
    let sections = format!(
        "[samba]\nrun_dir = {run:?}\nsmb_conf = {smb_conf:?}\nsmbd = {:?}\ntestparm = {:?}\n\
         [samba.clusterd]\ndata_dir = {databases:?}\nkey = {key:?}\n",
        tools.smbd(),
        tools.testparm()
    );
    fs::write(host.path("holdfast.toml"), configuration(host.dir.path()) + &sections).unwrap();
    let state = make_dir(&host.path("samba"));
    let paths = ["private dir", "state directory", "lock directory", "cache directory", "pid directory"];
    let paths = paths.map(|option| format!("{option} = {}\n", state.display())).concat();
    let options = options.replace("DIR", host.dir.path().to_str().unwrap());
    fs::write(smb_conf, [first, format!("{paths}{options}\n[data]\npath = /none\n").as_bytes()].concat())
        .unwrap();
    host
}

fn init(host: &Host) -> Result<String, String> {
    host.run(&format!(
        "init --name first --address {} --topology active-passive --write-smb-conf",
        host.address
    ))
}

/// Runs one of Samba's tools with the host's `smb.conf`.
fn tool(host: &Host, command: &str) -> String {
    let script = format!("PATH=\"$0:$PATH\"; {}", command.replace("CONF", "\"$1\""));
    let tools = samba().testparm().with_file_name("");
    let ended =
        Command::new("sh").args(["-c", &script]).arg(tools).arg(host.path("smb.conf")).output().unwrap();
    assert!(ended.status.success(), "{command}: {}", String::from_utf8_lossy(&ended.stderr));
    String::from_utf8(ended.stdout).unwrap().trim().to_owned()
}

fn option(host: &Host, name: &str) -> String {
    tool(host, &format!("testparm -s --parameter-name '{name}' CONF"))
}

#[test(Samba)]
fn init_only_adds_lines_and_keeps_every_byte_of_the_file() {
    let beginnings: [&[u8]; 5] = [
        b"[global]\n",
        b"# B\xFCro, 2. Stock\n[global]\n",
        b"\xEF\xBB\xBF[global]\r\nserver string = files\r\n",
        b"server string = one \\\n  clustering = no\n",
        b"[global]\nkernel oplocks = yes\nkernel share modes = yes\nbind interfaces only = yes\n",
    ];
    for first in beginnings {
        let host = server("first", first, "");
        let before = fs::read(host.path("smb.conf")).unwrap();
        let options = ["server string", "kernel oplocks", "kernel share modes", "bind interfaces only"];
        let values = options.map(|name| option(&host, name));
        init(&host).unwrap();

        assert_eq!(option(&host, "clustering"), "Yes");
        assert_eq!(options.map(|name| option(&host, name)), values);
        let after = fs::read(host.path("smb.conf")).unwrap();
        let kept = before.iter().zip(&after).take_while(|(old, new)| old == new).count();
        assert!(after.ends_with(&before[kept..]), "{}", after.escape_ascii());
    }
}

#[test(Samba)]
fn init_refuses_a_server_that_it_cannot_cluster_and_changes_nothing() {
    for (options, why) in [
        ("include = DIR/site.conf", "\"clustering = No\""),
        ("Clustering = false", "\"clustering = No\""),
        ("ctdb:brlock.tdb = yes", "ctdb:brlock.tdb"),
        ("server role = active directory domain controller", "is a domain controller"),
        ("domain logons = yes", "is a domain controller"),
        ("passdb backend = smbpasswd", "pdbedit --import smbpasswd"),
        ("config file = DIR/site.conf", "use \"include\" instead"),
    ] {
        let host = server("first", b"[global]\n", options);
        fs::write(host.path("site.conf"), "clustering = no\n").unwrap();
        let before = fs::read(host.path("smb.conf")).unwrap();
        let refusal = init(&host).expect_err(options);
        assert!(refusal.contains(why) && refusal.contains("nothing was written"), "{refusal}");
        assert_eq!(fs::read(host.path("smb.conf")).unwrap(), before);
        assert!(!host.path("node.toml").exists() && !host.path("databases").exists(), "{options}");
    }
    // The control: an include without that line is no obstacle.
    let host = server("first", b"[global]\n", "include = DIR/site.conf");
    fs::write(host.path("site.conf"), "log level = 1\n").unwrap();
    init(&host).unwrap();
}

#[test(Samba)]
fn init_looks_for_the_administrators_settings_in_the_registry_too() {
    let host = server("first", b"[global]\n", "include = registry");
    tool(&host, "net --configfile CONF conf setparm global clustering no");
    assert!(init(&host).unwrap_err().contains("\"clustering = No\""));
    tool(&host, "net --configfile CONF conf delparm global clustering");
    assert!(init(&host).unwrap().contains("registry.tdb"));
}

#[test(Samba)]
fn init_says_that_a_share_has_dropped_a_global_module() {
    for (modules, is_said) in [("fileid", true), ("acl_xattr fileid", false)] {
        let options = format!("vfs objects = acl_xattr\n[plans]\npath = /none\nvfs objects = {modules}");
        let printed = init(&server("first", b"[global]\n", &options)).unwrap();
        assert_eq!(
            printed.contains("[plans] replaces the list in [global], and so drops acl_xattr"),
            is_said
        );
    }
}

/// Several probes report under this topic, and none may replace the findings of another.
#[test(Samba, Long)]
async fn the_status_keeps_saying_that_a_share_has_dropped_a_global_module() {
    let mut cluster = Cluster::start(separate().single()).await.unwrap();
    let lines = format!("[global]\nvfs objects = acl_xattr\n[{SHARE}]\nvfs objects = fileid\n");
    cluster.smbd(0).configure(&lines).unwrap();
    cluster.wait_for_warning(0, "and so drops acl_xattr").await.unwrap();
    wait::let_pass("the next runs of the probes", Duration::from_secs(6)).await;
    // A finding is logged each time that it appears.
    assert_eq!(cluster.sidecar_log(0).matches("and so drops acl_xattr").count(), 1);
}

#[test(Samba, Long)]
fn join_refuses_a_server_that_would_lose_its_name_or_users_before_it_uses_the_token() {
    let mut first = server("first", b"[global]\n", "netbios name = FILES");
    init(&first).unwrap();
    first.start();
    let _clusterd = ProcessGroup::spawn(first.command("clusterd")).unwrap();
    wait::blocking_until!(clusterd::transfer::has_joined(&first.config().clusterd().unwrap().0), "clusterd");
    let token = first.token("file-server");

    server("new", b"[global]\n", "netbios name = OTHER").assert_refused(&token, "\"netbios name = OTHER\"");
    let elsewhere = server("new", b"[global]\n", "passdb backend = tdbsam:DIR/users.tdb");
    elsewhere.assert_refused(&token, "the same \"passdb backend\"");
    let with_user = server("new", b"[global]\n", "");
    tool(&with_user, "printf 'secret\\nsecret\\n' | pdbedit --configfile CONF -t -a nobody");
    with_user.assert_refused(&token, "could no longer log on (nobody)");
    assert_eq!(first.documents("nodes list").len(), 1);

    server("new", b"[global]\n", "").join(&token).unwrap();
}
