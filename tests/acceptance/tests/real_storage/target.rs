//! Checks that the CephFS fence evicts only the sessions that `smbd` uses, and delays access only to what the
//! dead node has used.

use harness::cluster_fs::FsKind::{Cephfs, CephfsModule};
use runner::wait;

use super::*;

/// Raises the session timeout, so that only a fence can end a session before the test times out.
fn keep_sessions(cluster: &Cluster) {
    cluster.fs().server.sh("ceph fs set cephfs session_timeout 300");
}

/// Runs `smbd` as in a container, with its own host name and its own CephFS mount. The machine also has a
/// second CephFS mount, which `smbd` does not use. The second mount must not be fenced, although it has the
/// same host name as the sidecar, and uses the same Ceph user.
#[test(Samba, Ceph, Manual)]
fn a_mount_that_only_smbd_sees_is_fenced_and_another_mount_of_its_machine_is_not() {
    on(Cephfs, separate(), async |cluster| {
        keep_sessions(cluster);
        let point = cluster.fs().point.clone();
        let machine = Arc::clone(&cluster.fs().machines[0]);
        cluster.smbd_mut(0).stop().await.unwrap();
        cluster.stop_sidecar(0).await.unwrap();
        let wrapper = cluster.site().dir().join("smbd-in-container");
        let start = format!(r#"hostname pod; LD_PRELOAD= mount {point:?}; exec /run/smbd "$@""#);
        let script =
            format!(r#"test "$1" = -F || exec /run/smbd "$@"; exec unshare -mu sh -c '{start}' - "$@""#);
        write_program(&wrapper, &script);
        machine.sh(&format!(
            "umount {point:?}; sed -i /^mounts/d {config:?}
             cp /usr/sbin/smbd /run; mount --bind {wrapper:?} /usr/sbin/smbd
             mkdir /run/other; ceph-fuse --id samba /run/other >/dev/null 2>&1",
            config = cluster.config_file(0)
        ));
        cluster.start_node(0).await.unwrap();
        until_green(cluster).await;
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();

        cluster.pause_sidecar(0);
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;

        assert!(!cluster.fs().server.sh("ceph tell mds.0 session ls").contains("\"pod\""));
        assert_eq!(lasting_entries(cluster), machine.address().to_string());
        machine.sh("echo alive >/run/other/file; sync /run/other/file");
    });
}

#[test(SambaVersion("4.25"), Ceph, Manual)]
fn the_session_of_the_libcephfs_proxy_is_fenced_and_its_node_comes_back() {
    in_network(async {
        let sockets = tempfile::tempdir().unwrap();
        let socket = sockets.path().join("socket").display().to_string();
        let mut options = separate().with_share_option("ceph_new:proxy", "yes");
        options.fs = Some(CephfsModule.into());
        options.smbd.env.push(("LIBCEPHFSD_SOCKET".into(), socket.clone()));
        let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
        let proxy = cluster.site().tools().smbd().with_file_name("libcephfsd");
        for node in 0..3 {
            cluster.fs().machines[node].sh(&format!(
                "mount -t tmpfs none {sockets:?}
                 setsid sh -c 'while sleep 1; do LIBCEPHFSD_SOCKET={socket} {proxy:?}; done' >/dev/null 2>&1 &
                 until test -e {socket}; do sleep 0.1; done",
                sockets = sockets.path()
            ));
            cluster.restart_smbd(node).await.unwrap();
        }
        keep_sessions(cluster);
        until_green(cluster).await;
        a_node_is_cut_off_and_returns(cluster).await;
    });
}

/// Builds a library that makes reading the Ceph session id fail with `error` while the C expression
/// `condition` is true.
fn without_client_id(condition: &str, error: &str) -> Preload {
    let source = format!(
        r#"#include <errno.h>
        #include <string.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        long getxattr(const char *path, const char *name, void *value, size_t size) {{
            if (!strcmp(name, "ceph.client_id") && {condition}) return errno = {error}, -1;
            return syscall(SYS_getxattr, path, name, value, size);
        }}"#
    );
    Preload::compile(&source).unwrap()
}

/// This is a regression test for a bug that `chaos` found: a mount crashed while a new process asked for the
/// mount's Ceph client id, and the fence failed.
#[test(Samba, Ceph, Manual)]
fn an_error_of_a_dying_mount_does_not_make_its_session_unknown() {
    let dying = without_client_id(r#"!access("/run/dying", F_OK)"#, "ENOTCONN");
    on(Cephfs, separate().with_preload(&dying), async |cluster| {
        cluster.fs().machines[0].sh("touch /run/dying");
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
    });
}

#[test(Samba, Ceph, Manual)]
fn a_session_without_an_id_is_red_beforehand_and_its_fence_fails() {
    let old_client = without_client_id("1", "ENODATA");
    in_network(async {
        let options = ClusterOptions { fs: Some(Cephfs.into()), ..separate().with_preload(&old_client) };
        let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
        until_warned(cluster, &["no node could fence it", "ceph.client_id"]).await;
        let _files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill(0).unwrap();
        cluster.wait_for_log(1, "has not recorded all CephFS sessions").await.unwrap();
    });
}

#[test(Samba, Ceph, Manual)]
fn the_status_names_another_program_on_the_mount_and_a_mount_inside_it() {
    on(Cephfs, separate(), async |cluster| {
        let point = &cluster.fs().point;
        cluster.fs().machines[0]
            .sh(&format!("mount -t tmpfs none {point:?}/apart; setsid sleep 600 >{point:?}/log 2>&1 &"));
        cluster.wait_for_warning(1, "apart depends on").await.unwrap();
        let status = cluster.wait_for_warning(1, "(sleep), and a fence would discard").await.unwrap();
        assert!(status.is_protected, "{status:?}");
    });
}

#[test(Samba, Ceph, Manual)]
fn one_fence_ends_the_sessions_of_many_clients_even_if_they_have_opened_nothing() {
    on(CephfsModule, separate(), async |cluster| {
        keep_sessions(cluster);
        let mut idle = Vec::new();
        for _ in 0..30 {
            idle.push(new_client(cluster, 0).await);
        }
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        cluster.kill(0).unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        let sessions = cluster.fs().server.sh("ceph tell mds.0 session ls");
        // One session may remain, from a rehearsal that was killed while it was connecting.
        assert!(sessions.matches(&cluster.fs().machines[0].sh("hostname")).count() <= 1, "{sessions}");
    });
}

/// Checks that clients of the surviving nodes can work before a dead node is fenced. The test disables
/// fencing at first, so a client that waited for the fence would hang.
///
/// The client of node 1 opens durable handles only after node 0 has died. Otherwise node 0 would rehearse
/// their takeover, and would die holding Ceph capabilities for that client's directory.
async fn others_work_before_the_fence(cluster: &mut Cluster) {
    keep_sessions(cluster);
    ["dead", "alive"].into_iter().for_each(|name| _ = make_dir(&cluster.site().share_dir().join(name)));
    let mut files = TenFiles::open(cluster, 0, r"dead\file").await.unwrap();
    let client = Client { request_timeout: wait::LIMIT, ..Client::new(cluster.credentials()) };
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let _first = share.create(CreateRequest::new(r"alive\first")).await.unwrap();
    cluster.run(1, &["settings", "set", "remediation=drain"]).await.unwrap();
    cluster.kill(0).unwrap();
    let began = Instant::now();
    share.create(CreateRequest::durable_v2_with_lease(r"alive\second")).await.unwrap();
    eprintln!("a client of another node has waited for {:.1?}", began.elapsed());
    TenFiles::open(cluster, 2, r"alive\third").await.unwrap();
    assert_eq!(lasting_entries(cluster), "");
    cluster.run(1, &["settings", "set", "remediation=fence"]).await.unwrap();
    fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
}

#[test(Samba, Ceph, Manual)]
fn the_clients_of_other_nodes_do_not_wait_for_the_fence() {
    on(Cephfs, all_active(), others_work_before_the_fence);
}

#[test(Samba, Ceph, Ctdb, Manual)]
fn the_clients_of_other_nodes_do_not_wait_for_the_fence_beside_ctdb() {
    on(Cephfs, with_ctdb(), others_work_before_the_fence);
}

/// When a node rehearses the takeover of a handle, it looks up the file, and its mount obtains Ceph
/// capabilities for the file's directory. If that node dies, other nodes have to wait for these capabilities
/// until the node is fenced or its Ceph session times out.
#[test(Samba, Ceph, Manual)]
fn the_fence_frees_a_directory_in_which_the_dead_node_has_rehearsed_a_handle() {
    on(Cephfs, all_active(), async |cluster| {
        keep_sessions(cluster);
        make_dir(&cluster.site().share_dir().join("alive"));
        let files = TenFiles::open(cluster, 1, r"alive\first").await.unwrap();
        wait::let_pass("the rehearsals of the other nodes", Duration::from_secs(15)).await;
        cluster.kill(0).unwrap();
        let began = Instant::now();
        files.share().create(CreateRequest::durable_v2_with_lease(r"alive\second")).await.unwrap();
        eprintln!("a client of another node has waited for {:.1?}", began.elapsed());
    });
}
