//! The mark that keeps a second cluster, or an outdated majority, from the storage.

use std::process::Command;

use daemon::node_file::{Initial, NodeFile};
use harness::cluster_fs::FsKind;
use shim_protocol::mark::{ATTRIBUTE, Mark, mounted};

use super::{configure_all, enter};
use crate::prelude::*;
use crate::real_storage::Logged;

const TAKEN: &str = "taken";

fn mark_of(root: &Path) -> Option<Mark> {
    Mark::parse(&mounted::read(root).unwrap()?)
}

fn section(share: &str, root: &Path) -> String {
    format!("[{share}]\npath = {}\nread only = no\nposix locking = no\n", root.display())
}

/// The controls are a copy of the files with their mark, and a read-only mount of them.
#[test(Samba, Mounts, Long)]
async fn a_second_cluster_serves_nothing_of_the_first_until_it_replaces_the_mark() {
    let mut first = start_cluster().await;
    let mut second = Cluster::start(separate().single()).await.unwrap();
    let root = first.site().share_dir();
    // A share gets its mark without any client, as after an upgrade.
    make_file(&root.join("file"), "");
    first.restart_smbd(0).await.unwrap();
    let id = first.status(0).await.unwrap().cluster_id;
    wait::until!(mark_of(&root).is_some_and(|mark| mark.cluster == id), "the mark");
    first.wait_for_protection(0).await.unwrap();
    let share = enter(&first, 0, SHARE).await.unwrap();
    let _held = share.create(alone("file")).await.unwrap();

    let (copy, view) = (second.site().dir().join("copy"), make_dir(&second.site().dir().join("view")));
    assert!(Command::new("cp").arg("-a").args([&root, &copy]).status().unwrap().success());
    assert_eq!(mark_of(&copy), mark_of(&root));
    let _view = Mounted::twice(&root, &view).unwrap();
    assert!(Command::new("mount").args(["-o", "remount,bind,ro"]).arg(&view).status().unwrap().success());
    configure_all(&second, &[section(TAKEN, &root), section("copy", &copy), section("view", &view)].concat());

    assert_refused(enter(&second, 0, TAKEN).await, NtStatus::SHARE_UNAVAILABLE);
    let advice = format!("holdfast:replaces = {id:016x}");
    second.wait_for_warning(0, &format!("cannot enter share {TAKEN}")).await.unwrap();
    second.wait_for_warning(0, &advice).await.unwrap();
    enter(&second, 0, "copy").await.unwrap().create(alone("file")).await.unwrap();
    enter(&second, 0, "view").await.unwrap();
    share.session().echo().await.unwrap();

    configure_all(&second, &format!("[global]\n{advice}\n"));
    wait::until!(enter(&second, 0, TAKEN).await, "the replaced mark");
    timeout(Duration::from_secs(30), share.session().ended()).await.expect("both clusters serve");
    assert_refused(enter(&first, 0, SHARE).await, NtStatus::SHARE_UNAVAILABLE);
    let status = first.wait_for_warning(0, &format!("cannot enter share {SHARE}")).await.unwrap();
    assert!(!status.is_protected, "{status:?}");
}

/// The control is the same majority once it has reached the forced node.
#[test(Samba, Long)]
async fn a_majority_that_has_missed_a_forced_quorum_serves_nothing() {
    let mut cluster = Cluster::start(pair().with_wires()).await.unwrap();
    enter(&cluster, 0, SHARE).await.unwrap().disconnect().await.unwrap();
    cluster.kill_all().unwrap();
    cluster.cut_off(0);
    cluster.start_sidecar(0).unwrap();
    cluster.wait_until("the sidecar", 0, |_| true).await.unwrap();
    cluster.run(0, &["quorum", "force", "--others-are-off"]).await.unwrap();
    cluster.start_smbd(0).await.unwrap();
    let held = enter(&cluster, 0, SHARE).await.unwrap().create(alone("file")).await.unwrap();

    (1..3).for_each(|node| cluster.start_sidecar(node).unwrap());
    cluster.start_smbd(1).await.unwrap();

    assert_refused(enter(&cluster, 1, SHARE).await, NtStatus::SHARE_UNAVAILABLE);
    let status = cluster.wait_for_warning(1, "it serves no share, because the mark").await.unwrap();
    assert!(status.has_quorum && !status.is_protected, "{status:?}");
    held.write(0, b"still mine").await.unwrap();
    held.close().await.unwrap();

    cluster.rejoin(0);
    wait::until!(cluster.run(0, &["quorum", "restore"]).await, "the other nodes");
    cluster.kill(1).unwrap();
    cluster.start_all().await.unwrap();
    cluster.drain(0).await.unwrap();
    wait::until!(enter(&cluster, 1, SHARE).await, "the share at the node that has returned");
}

/// The control is the same majority before the forced node has marked the storage.
#[test(Samba, Root, Long)]
async fn a_majority_that_has_missed_a_forced_quorum_fences_nobody() {
    for is_forced in [false, true] {
        let mut cluster =
            Cluster::start(ClusterOptions { fence_agent: true, ..pair().with_wires() }).await.unwrap();
        make_file(&cluster.site().share_dir().join("file"), "");
        enter(&cluster, 0, SHARE).await.unwrap().disconnect().await.unwrap();
        cluster.kill_all().unwrap();
        cluster.cut_off(0);
        if is_forced {
            cluster.start_sidecar(0).unwrap();
            cluster.wait_until("the sidecar", 0, |_| true).await.unwrap();
            cluster.run(0, &["quorum", "force", "--others-are-off"]).await.unwrap();
            cluster.start_smbd(0).await.unwrap();
            enter(&cluster, 0, SHARE).await.unwrap();
        }

        (1..3).for_each(|node| cluster.start_sidecar(node).unwrap());
        let fence = timeout(Duration::from_secs(30), cluster.wait_for_log(1, "fencing a dead node")).await;
        assert_eq!(fence.is_ok(), !is_forced);
    }
}

fn smbclient(cluster: &Cluster, share: &str, commands: &str) -> String {
    let Credentials { user, password, .. } = cluster.credentials();
    let mut smbclient = Command::new(cluster.site().tools().program("smbclient").unwrap());
    smbclient.args([&cluster.smbd(0).share_called(share), "-p", &cluster.smb_address(0).port().to_string()]);
    smbclient.args(["-U", &format!("{user}%{password}"), "-s"]).arg(cluster.smbd(0).config_file());
    String::from_utf8(smbclient.args(["-c", commands]).output().unwrap().stdout).unwrap()
}

/// The control is an attribute of a user, which clients see and change.
#[test(EverySamba, Smbclient, VfsModules, Long)]
async fn a_client_neither_sees_nor_changes_the_mark() {
    let options = separate().single().with_share_option("vfs objects", "streams_xattr");
    let cluster = Cluster::start(options).await.unwrap();
    let root = cluster.site().share_dir();
    let name = ATTRIBUTE.to_str().unwrap().strip_prefix("user.").unwrap();
    enter(&cluster, 0, SHARE).await.unwrap();
    let mark = mark_of(&root).unwrap();

    let commands = format!(r"setea \ colour red; setea \ {name} x; setea \ {name}; geteas \; allinfo \; ls");
    let printed = smbclient(&cluster, SHARE, &commands);

    assert!(printed.contains("colour") && printed.matches("ACCESS_DENIED").count() == 2, "{printed}");
    assert!(!printed.to_lowercase().contains("holdfast"), "{printed}");
    assert_eq!(mark_of(&root), Some(mark));
}

#[test(EverySamba, Smbclient, Mounts, Long)]
async fn storage_without_extended_attributes_has_a_mark_that_no_client_sees() {
    // Other versions of Samba run in a mount namespace, which sees no later mount.
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_owned();
    assert!(Command::new("mount").args(["-t", "ramfs", "none"]).arg(&root).status().unwrap().success());
    let _mounted = Mounted::over(root.clone());
    set_mode(&root, 0o777);
    let first = Cluster::start(separate().single()).await.unwrap();
    let mut second = Cluster::start(separate().single()).await.unwrap();
    configure_all(&first, &section(TAKEN, &root));
    let share = wait::until!(enter(&first, 0, TAKEN).await, "the share");
    share.create(alone("control")).await.unwrap().close().await.unwrap();
    let mark = mark_of(&root).unwrap();

    let printed = smbclient(&first, TAKEN, "ls");
    assert!(printed.contains("control") && !printed.contains("holdfast"), "{printed}");
    smbclient(&first, TAKEN, &format!("del {}; del *", mounted::LINK));
    assert_eq!((mark_of(&root), root.join("control").exists()), (Some(mark), false));

    configure_all(&second, &section(TAKEN, &root));
    assert_refused(enter(&second, 0, TAKEN).await, NtStatus::SHARE_UNAVAILABLE);
    configure_all(&second, &format!("[global]\nholdfast:replaces = {:016x}\n", mark.cluster));
    wait::until!(enter(&second, 0, TAKEN).await, "the replaced mark");
    assert_ne!(mark_of(&root).unwrap().cluster, mark.cluster);

    fs::remove_file(root.join(mounted::LINK)).unwrap();
    make_file(&root.join(mounted::LINK), "the name is taken");
    second.restart_smbd(0).await.unwrap();
    let has_note =
        |status: &StatusResponse| status.findings.iter().any(|it| it.text.contains("cannot be marked"));
    second.wait_until("the note", 0, has_note).await.unwrap();
}

/// A thread that accesses files as `nobody` stands for root on NFS with `root_squash`.
#[test(Root)]
fn a_root_that_only_its_owner_may_enter_gets_a_mark() {
    let root = tempfile::tempdir().unwrap();
    set_mode(root.path(), 0o700);
    std::os::unix::fs::chown(&root, Some(4321), Some(4321)).unwrap();
    let squashed = || {
        nix::unistd::setfsuid(65534.into());
        let is_kept_out = || fs::read_dir(&root).is_err();
        assert!(is_kept_out());
        mounted::write(root.path(), b"mark", true).unwrap();
        assert_eq!(mounted::read(root.path()).unwrap().unwrap(), b"mark");
        mounted::remove(root.path()).unwrap();
        assert_eq!(mounted::read(root.path()).unwrap(), None);
        assert!(is_kept_out(), "the thread has kept the owner's ids");
    };
    std::thread::scope(|scope| scope.spawn(squashed).join().unwrap());
}

/// A VFS module reaches the storage without any mount. The node forgets its cluster, and founds another.
async fn a_founder_with_an_empty_data_directory_serves_nothing(kind: FsKind) {
    let options = ClusterOptions { fs: Some(kind.into()), ..separate().single() };
    let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
    let open =
        async |cluster: &Cluster| enter(cluster, 0, SHARE).await?.create(alone("file")).await?.close().await;
    open(cluster).await.unwrap();
    let id = cluster.status(0).await.unwrap().cluster_id;

    cluster.smbd_mut(0).stop().await.unwrap();
    cluster.kill_sidecar(0).unwrap();
    fs::remove_dir_all(data_dir(cluster, 0)).unwrap();
    let mut file = NodeFile::load(cluster.config_file(0)).unwrap().unwrap();
    (file.cluster_id, file.initial) = (None, Some(Initial::default()));
    file.save(cluster.config_file(0)).unwrap();
    cluster.start_all().await.unwrap();

    assert_refused(open(cluster).await, NtStatus::SHARE_UNAVAILABLE);
    let advice = format!("holdfast:replaces = {id:016x}");
    cluster.wait_for_warning(0, &advice).await.unwrap();
    configure_all(cluster, &format!("[global]\n{advice}\n"));
    wait::until!(open(cluster).await, "the replaced mark");
}

#[test(Samba, Ceph, Long)]
fn the_module_for_cephfs_obeys_the_mark() {
    in_network(a_founder_with_an_empty_data_directory_serves_nothing(FsKind::CephfsModule));
}

#[test(Samba, Gluster, Long)]
fn the_module_for_glusterfs_obeys_the_mark() {
    in_network(a_founder_with_an_empty_data_directory_serves_nothing(FsKind::GlusterfsModule));
}
