//! All kinds of shares in an `smb.conf`: home directories, variables, links, included files, and shares that
//! are added and removed while `smbd` runs.

use std::{os::unix::fs::symlink, process::Command};

use crate::data_safety::scene::{Mode, Scene};
use crate::prelude::*;

/// The shares under test. One client connects to all of them over one connection.
const SHARES: [&str; 8] = ["homes", "user", "machine", "linked", "direct", "included", "personal", "data"];

/// Further shares that exist only if `smbd` runs as root.
const SHARES_OF_ROOT: [&str; 3] = ["registered", "usershare", MOUNTED];

/// `smbd` mounts the directory of this share when a client connects.
const MOUNTED: &str = "mounted";

/// Returns options for `smbd`. They enable durable handles on all shares, and also enable registry shares and
/// usershares.
fn options(usershares: &Path) -> SmbdOptions {
    let usershares = usershares.display().to_string();
    let options = [
        ("kernel share modes", "no"),
        ("registry shares", "yes"),
        ("usershare path", &usershares),
        ("usershare max shares", "10"),
    ];
    let global_options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    SmbdOptions { global_options: global_options.into(), ..SmbdOptions::default() }
}

/// Adds all shares to a running `smbd`.
fn add_shares(tools: &SambaTools, site: &SambaSite, smbd: &Smbd, usershares: &Path) {
    let root = make_dir(&site.dir().join("files"));
    let user = site.credentials().user;
    let dirs = ["target", "included", "other", "storage", MOUNTED].map(str::to_owned);
    for dir in dirs.into_iter().chain([format!("homes/{user}"), user.clone()]) {
        make_dir(&root.join(dir));
    }
    let _ = symlink(root.join("target"), root.join("link"));
    let included = root.join("included.conf");
    let files = root.display();
    let include = included.display();
    fs::write(&included, format!("[included]\npath = {files}/included\nread only = no\n")).unwrap();
    // This share is in a per-user include file, so only the smbd process of that user knows it.
    let personal = format!("[personal]\npath = {files}/target\nread only = no\n");
    fs::write(root.join(format!("{user}.conf")), personal).unwrap();
    smbd.configure(&format!(
        "[homes]\npath = {files}/homes/%S\nread only = no\n\
         [user]\npath = {files}/%U\nread only = no\n\
         [machine]\npath = {files}/of-%m\nread only = no\nroot preexec = install -d -m 777 %P\n\
         [linked]\npath = {files}/link\nread only = no\n\
         [direct]\npath = {files}/target\nread only = no\n\
         [data]\npath = {files}/other\nread only = no\n\
         [{MOUNTED}]\npath = {files}/{MOUNTED}\nread only = no\n\
         root preexec = mountpoint -q %P || mount --bind {files}/storage %P\n\
         include = {include}\ninclude = {files}/%U.conf\n"
    ))
    .unwrap();
    let net = tools.program("net").unwrap();
    let other = root.join("other").display().to_string();
    let made = Command::new(&net)
        .arg("-s")
        .arg(smbd.config_file())
        .args(["conf", "addshare", "registered", &other, "writeable=y", "guest_ok=n"])
        .status();
    assert!(made.unwrap().success());
    set_mode(usershares, 0o1755);
    let usershare = "path={}\ncomment=\nusershare_acl=S-1-1-0:F\nguest_ok=n\nsharename=usershare\n";
    let usershare = format!("#VERSION 2\n{}", usershare.replace("{}", &other));
    fs::write(usershares.join("usershare"), usershare).unwrap();
}

fn shares() -> Vec<&'static str> {
    SHARES.into_iter().chain(SHARES_OF_ROOT).collect()
}

/// Connects to a share, as soon as `smbd` knows it.
async fn enter(session: &Session, smbd: &Smbd, share: &str) -> Tree {
    connect_when_known(session, smbd, share).await.expect(share)
}

/// Opens a file in each share, all on one connection.
async fn open_in_all(session: &Session, smbd: &Smbd) -> Vec<Opened> {
    let mut trees = Vec::new();
    for share in shares() {
        trees.push(enter(session, smbd, share).await);
    }
    let mut opens = Vec::new();
    for (share, tree) in shares().iter().zip(trees) {
        let open = tree.create(CreateRequest::durable_v2_with_lease(format!("in {share}"))).await.unwrap();
        assert!(open.is_durable(), "{share}");
        opens.push(open);
    }
    opens
}

async fn reclaim_all(session: &Session, smbd: &Smbd, opens: &[Opened]) {
    for (share, open) in shares().iter().zip(opens) {
        let tree = enter(session, smbd, share).await;
        let reclaimed = reclaim(&tree, open).await;
        reclaimed.unwrap_or_else(|broken| panic!("{share}: {broken:?}"));
    }
}

/// The shares are added after the sidecar has started, and some of their paths cannot be determined from
/// `smb.conf`.
#[test(Samba, Mounts)]
async fn opens_in_shares_of_all_kinds_survive_the_death_of_their_node() {
    for mode in [Mode::Plain, Mode::Strict] {
        let usershares = tempfile::tempdir().unwrap();
        let options = ClusterOptions { smbd: options(usershares.path()), ..separate() };
        let mut scene = Scene::start_with(mode, options).await;
        let site = scene.cluster.site();
        for node in 0..scene.cluster.len() {
            add_shares(site.tools(), &site, scene.cluster.smbd(node), usershares.path());
        }
        let client = scene.client_of("IPC$").await;
        let mount_point = site.dir().join("files").join(MOUNTED);
        let mounted = Mounted::over(mount_point.clone());
        let opens = open_in_all(client.tree.session(), scene.smbd()).await;

        scene.fail([&client]).await;
        drop(mounted);
        let _mounted_again = Mounted::over(mount_point);
        reclaim_all(scene.again(&client).await.tree.session(), scene.smbd(), &opens).await;
    }
}

/// Gives `user` a home in `dir`, because Holdfast would leave its mark on the account's real home. The test
/// needs mounts of its own.
fn move_home(user: &str, dir: &Path) -> Mounted {
    let home = make_dir(&dir.join("home"));
    let account = |line: &str| {
        let mut fields = Vec::from_iter(line.split(':'));
        if fields[0] == user {
            fields[5] = home.to_str().unwrap();
        }
        fields.join(":") + "\n"
    };
    let passwd = dir.join("passwd");
    fs::write(&passwd, String::from_iter(fs::read_to_string("/etc/passwd").unwrap().lines().map(account)))
        .unwrap();
    Mounted::twice(&passwd, "/etc/passwd".as_ref()).unwrap()
}

/// Makes all processes of an `smbd` reload their configuration, as an administrator does.
fn reload(tools: &SambaTools, smbd: &Smbd) {
    let smbcontrol = tools.program("smbcontrol").unwrap();
    let arguments = ["smbd", "reload-config"];
    let told = Command::new(smbcontrol).arg("-s").arg(smbd.config_file()).args(arguments).status();
    assert!(told.unwrap().success());
}

/// If an option rules out durable handles on one share, the other shares are not affected and the sidecar
/// still starts. The sidecar reports the share and the wrong option until the option is corrected or removed.
/// From then on, the share has durable handles.
#[test(Samba, Mounts)]
async fn a_share_without_durable_handles_is_served_and_reported() {
    harness::storage::private_mounts().unwrap();
    // It must outlive the cluster.
    let _passwd;
    let tools = samba();
    let options = ClusterOptions::with_samba(PROGRAM, tools.clone()).with_time_for_sidecars();
    let mut cluster = Cluster::start(options).await.unwrap();
    let site = cluster.site();
    let user = cluster.credentials().user;
    _passwd = move_home(&user, site.dir());
    let [wrong, removed] = ["wrong", "removed"].map(|name| make_dir(&site.dir().join(name)));
    let include = site.dir().join("include.conf");
    let section = |name: &str, dir: &Path, option: &str| {
        format!("[{name}]\npath = {}\nread only = no\n{option}\n", dir.display())
    };
    fs::write(&include, section("removed", &removed, "kernel oplocks = yes")).unwrap();
    let homes = "[homes]\nkernel share modes = no\nread only = no\n";
    let sections = format!(
        "{}{homes}include = {}\n",
        section("wrong", &wrong, "durable handles = no"),
        include.display()
    );
    for node in 0..cluster.len() {
        cluster.smbd(node).configure(&sections).unwrap();
    }
    restart_sidecar(&mut cluster, 0);

    let (client, session, share) = new_client(&cluster, 0).await;
    let wrong = enter(&session, cluster.smbd(0), "wrong").await;
    assert!(!wrong.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap().is_durable());
    enter(&session, cluster.smbd(0), "removed").await;
    let mut opens =
        vec![("share", share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap())];
    let home = enter(&session, cluster.smbd(0), &user).await;
    opens.push((&user, open_durable(&home, "file").await));
    // Another node must refuse the misconfigured share. Only one node may serve a share even if that share
    // has no durable handles, because a link in a protected share could lead to the same files.
    let elsewhere = Client::new(cluster.credentials()).connect(cluster.smb_address(1)).await.unwrap();
    elsewhere.tree_connect(&cluster.smbd(1).share_called("wrong")).await.unwrap_err();
    let problems = [
        r#"[wrong] has "durable handles = No"; set "durable handles = yes""#,
        r#"[removed] has "kernel oplocks = Yes", with which Samba grants no durable handle"#,
    ];
    for problem in problems {
        cluster.wait_for_warning(0, problem).await.unwrap();
        cluster.wait_for_log(0, problem).await.unwrap();
    }

    fs::write(&include, "").unwrap();
    for node in 0..cluster.len() {
        cluster.smbd(node).configure("[wrong]\ndurable handles = yes\n").unwrap();
        reload(&tools, cluster.smbd(node));
    }
    cluster.wait_until("no warning", 0, |status| status.warnings.is_empty()).await.unwrap();
    // The tree connect from before the correction now gets durable handles too.
    let mended = wrong.create(CreateRequest::durable_v2_with_lease("mended")).await.unwrap();
    opens.push(("wrong", mended));
    assert!(opens.iter().all(|(_, open)| open.is_durable()), "{opens:?}");

    cluster.kill(0).unwrap();
    let session = client.connect(cluster.smb_address(1)).await.unwrap();
    for (share, open) in &opens {
        let tree = enter(&session, cluster.smbd(1), share).await;
        reclaim(&tree, open).await.unwrap_or_else(|broken| panic!("{share}: {broken:?}"));
    }
}
