//! Checks that a tree connect costs no more than in plain Samba, that an unauthorised one changes nothing,
//! and that clients can retry after a refusal.

use std::{os::unix::fs::symlink, process::Command};

use futures::{StreamExt, TryStreamExt, stream};
use harness::storage::private_mounts;
use proto::pb::ops::v1::Standing;

use super::budgets::{bytes_on_disk, two_users};
use crate::prelude::*;

/// The time limit for a tree connect that should be answered promptly. It is shorter than the 15 s for which
/// Holdfast may delay a tree connect.
const AT_ONCE: Duration = Duration::from_secs(10);

/// Installs a hook that exits with `status` at each `takeover` event. Returns a function that counts these
/// events.
fn count_takeovers(cluster: &Cluster, node: usize, status: u8) -> impl Fn() -> usize + use<> {
    let script = format!("test $1 = takeover || exit 0\necho >>$0.runs\nexit {status}");
    let hook = write_hook(cluster, node, "50-count", &script);
    move || fs::read(hook.with_extension("runs")).unwrap_or_default().len()
}

/// Returns the path to which the key `name` is set in a node's configuration.
fn configured(cluster: &Cluster, node: usize, name: &str) -> PathBuf {
    let config = fs::read_to_string(cluster.config_file(node)).unwrap();
    let value = config.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "));
    value.unwrap().trim_matches('"').into()
}

/// Changes a path in a node's configuration, for its next start.
fn reconfigure(cluster: &Cluster, node: usize, name: &str, path: &Path) {
    let line = |path: &Path| format!("{name} = \"{}\"", path.display());
    replace_in(cluster.config_file(node), &line(&configured(cluster, node, name)), &line(path));
}

#[test(EverySamba, Long)]
async fn a_client_that_samba_refuses_moves_no_share_and_runs_no_hook() {
    let closed = [
        ("users", "valid users = nobody"),
        ("hosts", "hosts deny = ALL"),
        ("encrypted", "server smb encrypt = required"),
        ("invalid", "invalid users = %U"),
    ];
    let mut options = pair();
    options.smbd.shares_apart = closed.map(|(name, _)| name.to_owned()).into();
    options.smbd.more_lines = closed.map(|(name, option)| format!("[{name}]\n{option}\n")).concat();
    for options in options.plain_and_protected() {
        let cluster = Cluster::start(options).await.unwrap();
        let takeovers = count_takeovers(&cluster, 1, 0);
        for credentials in [Credentials::anonymous(), cluster.credentials()] {
            let session = Client::new(credentials).connect(cluster.smb_address(1)).await.unwrap();
            for (share, _) in closed {
                let refusal = session.tree_connect(&cluster.smbd(1).share_called(share)).await.unwrap_err();
                assert_eq!(refusal.status(), Some(NtStatus::ACCESS_DENIED), "{share}: {refusal}");
            }
        }
        assert_eq!(takeovers(), 0);
        assert!(!cluster.sidecar_log(1).contains("released a share"), "{}", cluster.sidecar_log(1));

        // A client with access does run the hook.
        cluster.connect(&Client::new(cluster.credentials()), 1).await.unwrap();
        assert_eq!(takeovers(), usize::from(cluster.has_holdfast()));
    }
}

#[test(Samba, Long)]
async fn a_failing_hook_runs_seldom_and_keeps_no_other_node_from_the_share() {
    const CLIENTS: usize = 8;
    let cluster = start_cluster().await;
    let takeovers = count_takeovers(&cluster, 1, 1);
    let began = Instant::now();
    let connect = async |node| cluster.connect(&Client::new(cluster.credentials()), node).await;
    let at_broken_node = futures::future::join_all((0..CLIENTS).map(|_| connect(1)));
    let (refused, served) = tokio::join!(at_broken_node, async {
        wait::until!(takeovers() >= 3, "a third run of the hook");
        assert!(began.elapsed() >= Duration::from_secs(4), "the hook is retried without a pause");
        connect(0).await
    });
    served.unwrap();
    assert!(refused.iter().all(Result::is_err));
    assert!(
        takeovers() as u64 <= 1 + began.elapsed().as_secs() / 2,
        "{} in {:?}",
        takeovers(),
        began.elapsed()
    );
}

/// Tests how a node refuses a share that another node serves. A new client gets `STATUS_SHARE_UNAVAILABLE`,
/// because Windows retries after that status. A reconnecting client is disconnected instead, because macOS
/// unmounts a volume after any error status during a reconnect. However, a client that already uses another
/// share on this node is not disconnected.
#[test(EverySamba, Ci)]
async fn a_node_that_does_not_serve_a_share_refuses_in_a_way_that_clients_retry() {
    for options in with_share_apart("other").plain_and_protected() {
        enter_a_share_that_is_in_use_elsewhere(&mut Cluster::start(options).await.unwrap()).await;
    }
}

async fn enter_a_share_that_is_in_use_elsewhere(cluster: &mut Cluster) {
    let (previous, _share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    let enter = async |previous_session, has_other_share| {
        let client = Client::new(cluster.credentials());
        let session = client.reconnect(cluster.smb_address(1), previous_session).await.unwrap();
        if has_other_share {
            session.tree_connect(&cluster.smbd(1).share_called("other")).await.unwrap();
        }
        session.tree_connect(&cluster.share(1)).await
    };
    let entered = [enter(0, false), enter(previous.id(), false), enter(previous.id(), true)];
    let entered = futures::future::join_all(entered).await;
    let refusals: Vec<_> = entered.into_iter().filter_map(Result::err).collect();
    if !cluster.has_holdfast() {
        return assert!(refusals.is_empty(), "{refusals:?}");
    }
    let [new, reconnecting, busy] = &refusals[..] else { panic!("only {refusals:?}") };
    assert_eq!([new.status(), busy.status()], [Some(NtStatus::SHARE_UNAVAILABLE); 2], "{new}; {busy}");
    assert!(matches!(reconnecting, SmbError::Disconnected { .. }), "{reconnecting}");
    let warning = format!("it has refused a client because node 1 serves the share {SHARE}");
    cluster.wait_for_warning(0, &warning).await.unwrap();
}

/// Plain Samba never answers such a logon. It matters here because a drain kills processes.
#[test(EverySamba, Ci)]
async fn a_logon_that_waits_for_a_killed_process_is_reset_and_then_succeeds() {
    let cluster = Cluster::start(pair()).await.unwrap();
    let (client, previous, share) = new_client(&cluster, 0).await;
    let open = open_durable(&share, "file").await;
    let process = Pid::from_raw(cluster.smbd(0).child_of(previous.client_address()).unwrap());
    kill(process, Signal::SIGSTOP).unwrap();

    // With the same ClientGuid, the NEGOTIATE would already wait for the process.
    let returning = Client::new(cluster.credentials());
    let mut logon = std::pin::pin!(returning.reconnect(cluster.smb_address(0), previous.id()));
    assert!(timeout(Duration::from_secs(2), &mut logon).await.is_err(), "it waits while the process exists");
    kill(process, Signal::SIGKILL).unwrap();
    let ended = timeout(AT_ONCE, logon).await.expect("the logon ends");
    assert!(matches!(ended, Err(SmbError::Disconnected { .. })), "{ended:?}");

    let session = client.reconnect(cluster.smb_address(0), previous.id()).await.unwrap();
    reclaim(&session.tree_connect(&cluster.share(0)).await.unwrap(), &open).await.unwrap();
}

/// The test pauses the sidecar until `smbd` has self-fenced, and then restarts `smbd` as a service manager
/// would.
#[test(Samba, Long)]
async fn an_smbd_whose_sidecar_hangs_resets_connections_at_once() {
    for options in separate().plain_and_protected() {
        let mut cluster = Cluster::start(options).await.unwrap();
        let (client, session, share) = new_client(&cluster, 0).await;
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        if cluster.has_holdfast() {
            cluster.pause_sidecar(0);
            session.ended().await;
        }
        cluster.kill_smbd(0).unwrap();
        cluster.smbd_mut(0).start().await.unwrap();
        for _ in 0..3 {
            match timeout(AT_ONCE, cluster.connect(&client, 0)).await.expect("the client is held") {
                Ok(_) if !cluster.has_holdfast() => {}
                Err(SmbError::Disconnected { .. } | SmbError::Connect { .. }) if cluster.has_holdfast() => {}
                other => panic!("{other:?}"),
            }
        }
        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        assert_eq!(reclaim(&share, &open).await.is_ok(), cluster.has_holdfast());
        cluster.resume_sidecar(0);
    }
}

/// After a node restarts, its new sidecar registers `smbd` only once the previous service lease has expired,
/// which takes seconds. Clients must be kept waiting during that time. If they were refused instead, Windows
/// would use up its three retries.
#[test(Samba, Long)]
async fn an_smbd_that_is_being_registered_holds_its_clients() {
    let options = ClusterOptions { nodes: 1, ..separate() };
    let mut cluster = Cluster::start(options).await.unwrap();
    cluster.kill(0).unwrap();
    cluster.start_sidecar(0).unwrap();
    wait::until!(cluster.sidecar_log(0).matches("waiting for smbd").count() >= 2, "the second sidecar");
    cluster.smbd_mut(0).start().await.unwrap();
    cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
}

#[test(Samba, Root, Long)]
async fn tree_connects_take_no_more_space_than_in_plain_samba() {
    compare_the_space_of_tree_connects(2, 500).await;
}

#[test(Samba, Root, Manual)]
async fn tens_of_thousands_of_tree_connects_take_no_more_space_than_in_plain_samba() {
    compare_the_space_of_tree_connects(13, 3700).await;
}

/// Compares the space that tree connects use with and without Holdfast. Samba's lock directory counts too,
/// because it is usually in `/run` as well.
async fn compare_the_space_of_tree_connects(connections: usize, of_connection: usize) {
    let mut used = Vec::new();
    // A relaxed share is the worst case, because the sidecar records more about its tree connects.
    let relaxed = pair().with_share_option("holdfast:durability", "relaxed");
    for options in (ClusterOptions { users: 2, ..relaxed }).plain_and_protected() {
        let cluster = Cluster::start(options).await.unwrap();
        let [greedy, other] = two_users(&cluster);
        let path = cluster.share(0);
        let dirs = [cluster.smbd(0).lock_dir(), configured(&cluster, 0, "run_dir")];
        let space = || dirs.iter().map(|dir| bytes_on_disk(dir)).sum::<u64>();
        let before = space();
        let mut sessions = Vec::new();
        for _ in 0..connections {
            let session = Client::new(greedy.credentials.clone()).connect(cluster.smb_address(0)).await;
            let session = session.unwrap();
            for _ in 0..of_connection {
                session.tree_connect(&path).await.unwrap();
            }
            sessions.push(session);
        }
        used.push(space() - before);
        let (_session, share) = cluster.connect(&other, 0).await.unwrap();
        assert!(share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap().is_durable());
    }
    // Allow some slack, because a database grows by a quarter at a time.
    assert!(used[1] < used[0] * 3 / 2 + (1 << 20), "{used:?} bytes without and with Holdfast");
}

/// A node's `run_dir` and `memory_dir` are on a small, full file system. The test also restarts the sidecar
/// in this state.
#[test(Samba, Mounts)]
fn thousands_of_tree_connects_need_no_space_in_a_full_run_directory() {
    const TREE_CONNECTS: usize = 4200;
    private_mounts().unwrap();
    on_this_thread(async {
        let mut cluster = Cluster::start(separate().with_time_for_sidecars()).await.unwrap();
        cluster.kill_smbd(0).unwrap();
        cluster.wait_until("its smbd is down", 1, |status| !status.nodes[0].up).await.unwrap();
        cluster.kill_sidecar(0).unwrap();
        let run_dir = configured(&cluster, 0, "run_dir");
        // Mount 3 MiB, because the file that the sidecar and the shim use as shared memory already takes 2
        // MiB.
        let run = Storage::mount_small(&run_dir, 3).unwrap();
        reconfigure(&cluster, 0, "memory_dir", &run_dir.join("log"));
        cluster.start_node(0).await.unwrap();
        run.fill().unwrap();

        let (client, session, share) = new_client(&cluster, 0).await;
        let path = cluster.share(0);
        let connects = stream::iter(0..TREE_CONNECTS).then(|_| session.tree_connect(&path));
        let last = connects.try_collect::<Vec<_>>().await.unwrap().pop().unwrap();
        let mut opens = vec![share.create(CreateRequest::durable_v2_with_lease("first")).await.unwrap()];
        cluster.kill_sidecar(0).unwrap();
        run.make_space().unwrap();
        run.fill().unwrap();
        cluster.start_sidecar(0).unwrap();
        opens.push(last.create(CreateRequest::durable_v2_with_lease("last")).await.unwrap());

        cluster.kill_smbd(0).unwrap();
        let _share = reclaim_at(&cluster, &client, 1, &opens).await;
        cluster.kill(0).unwrap();
    });
}

/// Replaces the `testparm` of node 0 with a wrapper script, from the node's next start. Returns the path of a
/// file. While that file exists, the wrapper hangs in every call that reads the shares in Samba's registry.
fn slow_testparm(cluster: &Cluster) -> PathBuf {
    let slow = cluster.site().dir().join("testparm");
    let real = configured(cluster, 0, "testparm");
    let wait = "case $* in *'registry shares=no'*) ;; *) while test -e $0.hangs; do sleep 0.1; done; esac";
    write_program(&slow, &format!("{wait}\nexec {} \"$@\"", real.display()));
    // The sidecar looks for these programs in the same directory as `testparm`.
    for name in ["net", "pdbedit"] {
        symlink(real.with_file_name(name), slow.with_file_name(name)).unwrap();
    }
    reconfigure(cluster, 0, "testparm", &slow);
    slow.with_extension("hangs")
}

#[test(Samba, Long)]
async fn a_node_serves_at_once_however_long_testparm_needs_for_the_registry() {
    for options in [pair(), all_active()] {
        serve_beside_a_slow_testparm(options).await;
    }
}

async fn serve_beside_a_slow_testparm(options: ClusterOptions) {
    let mut cluster = Cluster::start(options).await.unwrap();
    let hangs = slow_testparm(&cluster);
    fs::write(&hangs, "").unwrap();
    cluster.kill(0).unwrap();
    cluster.start_node(0).await.unwrap();
    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    assert!(
        cluster.status(0).await.unwrap().nodes[0]
            .obligations
            .iter()
            .any(|cell| cell.standing() != Standing::Proved)
    );
    open_durable(&share, "file").await;

    wait::let_pass("more than the limit for a quick testparm", Duration::from_secs(11)).await;
    assert!(!cluster.status(0).await.unwrap().is_protected, "its shares are not known yet");
    fs::remove_file(hangs).unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    assert!(!cluster.sidecar_log(0).contains("cannot reload smb.conf"), "{}", cluster.sidecar_log(0));
}

#[test(Samba, Long, Alone)]
async fn a_restarted_sidecar_serves_its_smbd_while_all_programs_of_samba_hang() {
    for options in [pair(), all_active()] {
        let mut cluster = Cluster::start(options.with_time_for_sidecars()).await.unwrap();
        let (client, _session, share) = new_client(&cluster, 0).await;
        let mut opens = vec![open_durable(&share, "before").await];
        let programs = make_dir(&cluster.site().dir().join("hanging"));
        for name in ["testparm", "smbd", "net", "pdbedit", "wbinfo"] {
            write_program(&programs.join(name), "exec sleep 120");
        }
        for name in ["testparm", "smbd"] {
            reconfigure(&cluster, 0, name, &programs.join(name));
        }

        // While Samba's programs hang, a restarted sidecar relies on the Samba options that an earlier
        // sidecar saved. Restart twice, to check that this also works if the previous sidecar never got a
        // result from these programs.
        for path in ["first", "second"] {
            restart_sidecar(&mut cluster, 0);

            let work = async {
                opens[0].write(0, path.as_bytes()).await.unwrap();
                new_client(&cluster, 0).await;
                open_durable(&share, path).await
            };
            // This limit is shorter than the sidecar's timeouts for Samba's programs, so waiting for one of
            // them fails the test.
            let Ok(open) = timeout(Duration::from_secs(8), work).await else {
                panic!("a client waits for a program:\n{}", cluster.sidecar_log(0));
            };
            opens.push(open);
            assert!(!cluster.status(0).await.unwrap().is_protected, "saved options prove nothing");
        }

        cluster.kill_smbd(0).unwrap();
        reclaim_at(&cluster, &client, 1, &opens).await;
    }
}

/// The test adds shares while `testparm` hangs, so the sidecar never reads their configuration. The sidecar
/// must protect these shares anyway. In particular, it must not assume that a share with an unknown name is a
/// home share. Home shares are unprotected in this test.
#[test(Samba, Long)]
async fn a_new_share_is_protected_at_once_however_long_testparm_takes() {
    let smbd = SmbdOptions { more_lines: "[homes]\n".to_owned(), ..SmbdOptions::default() };
    let options = ClusterOptions { smbd, ..pair().with_time_for_sidecars() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let hangs = slow_testparm(&cluster);
    replace_in(cluster.config_file(0), "unprotected_shares = []", r#"unprotected_shares = ["homes"]"#);
    restart_sidecar(&mut cluster, 0);
    let (client, session, _share) = new_client(&cluster, 0).await;
    fs::write(&hangs, "").unwrap();

    let names: Vec<_> = (0..5).map(|number| format!("new{number}")).collect();
    let section = |name| format!("[{name}]\ncopy = {SHARE}\n");
    let sections: String = names.iter().map(String::as_str).chain(["last"]).map(section).collect();
    cluster.smbd(0).configure(&sections).unwrap();
    session.drop_connection().await;
    wait::until!(connect_to_share(&cluster, &client, 0, "last").await.is_ok(), "smbd knows the shares");
    let session = Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.unwrap();
    let mut fastest = Duration::MAX;
    for name in &names {
        let began = Instant::now();
        let share = session.tree_connect(&cluster.smbd(0).share_called(name)).await.unwrap();
        fastest = fastest.min(began.elapsed());
        share.create(CreateRequest::durable_v2_with_lease(name)).await.unwrap();
    }
    assert!(fastest < Duration::from_millis(1500), "each tree connect waits: {fastest:?}");
    cluster
        .wait_until("the opens are protected", 0, |status| status.opens == names.len() as u64)
        .await
        .unwrap();
    fs::remove_file(hangs).unwrap();
}

/// After a CTDB recovery, the record of a tree connect may be on another node. The restarted sidecar must
/// still find it.
#[test(Samba, Ctdb, Manual)]
async fn a_restarted_sidecar_knows_the_tree_connects_in_a_ctdb_cluster() {
    let mut cluster = Cluster::start(with_ctdb().with_time_for_sidecars()).await.unwrap();
    let mut shares = Vec::new();
    for node in [0, 1] {
        shares.push(cluster.connect(&Client::new(cluster.credentials()), node).await.unwrap().1);
    }
    cluster.kill_ctdbd(2).unwrap();
    cluster.ctdb_recovered().await.unwrap();
    for (node, share) in shares.iter().enumerate() {
        restart_sidecar(&mut cluster, node);
        share.create(CreateRequest::durable_v2_with_lease(node.to_string())).await.unwrap();
    }
    cluster.wait_until("both opens are protected", 0, |status| status.opens == 2).await.unwrap();
}

/// SMB1 requests bypass the shim, so a protected share has to refuse SMB1 clients.
#[test(Samba, Smbclient, Long)]
async fn smb1_is_served_only_in_unprotected_shares() {
    let mut options = ClusterOptions { unprotected_shares: vec!["old".to_owned()], ..pair() };
    options.smbd.global_options.push(("server min protocol".to_owned(), "NT1".to_owned()));
    let mut cluster = Cluster::start(options).await.unwrap();
    let lists = |share: &str, protocol: &str| {
        let address = cluster.smb_address(0);
        let login = cluster.credentials();
        let mut smbclient = Command::new(cluster.site().tools().program("smbclient").unwrap());
        smbclient.arg(format!("//{}/{share}", address.ip())).args(["-p", &address.port().to_string()]);
        smbclient.args(["-U", &format!("{}%{}", login.user, login.password), "-m", protocol, "-c", "ls"]);
        smbclient.arg("--option=client min protocol=NT1").output().unwrap().status.success()
    };
    assert_eq!([lists("old", "NT1"), lists(SHARE, "SMB3"), lists(SHARE, "NT1")], [true, true, false]);
    assert!(lists(SHARE, "SMB3"), "this client must not clear the warning");
    cluster.wait_for_warning(0, "it has refused the SMB1 client").await.unwrap();
}
