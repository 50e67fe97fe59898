//! Faults of sidecars, of `clusterd`s and of links.

use std::process::Command;

use samba::{CtdbError, ctdb::Connection, records::ServerId};

use super::{ctdb, socket, two_clients};
use crate::prelude::*;

const MEMBERS: &str = "holdfast_clusterd_members";

async fn until_warning(cluster: &mut Cluster, text: &str) {
    assert!(!cluster.wait_for_warning(0, text).await.unwrap().is_protected);
}

#[test(Samba, Long)]
async fn a_drained_or_removed_node_is_no_member() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let mut owner = ConnectedClient::connect(&cluster, 2).await;
    let open = owner.open("file").await;

    cluster.drain(2).await.unwrap();

    // The client reconnects only after the drained node has left the membership.
    wait_for_metric(&cluster, 0, MEMBERS, 2.0).await;
    owner.reconnect(&cluster, 0).await;
    owner.reclaim(&open).await;
    cluster
        .wait_until("no alarm", 0, |status| status.is_protected && status.warnings.is_empty())
        .await
        .unwrap();
    assert_eq!(cluster.metric(2, "holdfast_fenced_total").await, 0.0);
    assert_eq!(cluster.run(0, &["failovers", "--output", "json"]).await.unwrap().lines().count(), 1);
    cluster.undrain(2).await.unwrap();
    cluster.start_node(2).await.unwrap();
    wait_for_metric(&cluster, 0, MEMBERS, 3.0).await;

    cluster.kill_smbd(2).unwrap();
    cluster.wait_until("the end of its smbd", 0, |status| !status.nodes[2].up).await.unwrap();
    cluster.run(0, &["nodes", "remove", "3"]).await.unwrap();
    wait_for_metric(&cluster, 0, MEMBERS, 2.0).await;
}

/// Waits until `ctdb nodestatus` reports one of `flags` for some node. The tool returns the flags in its exit
/// code.
async fn until_flagged(cluster: &Cluster, flags: i32) {
    let is_flagged = |(code, text): &(i32, String)| text.contains("pnn:") && code & flags != 0;
    wait::until!(wait::is(ctdb(cluster, 0, "nodestatus all"), is_flagged), "the flags {flags}");
}

#[test(Samba, Ctdb, Manual)]
async fn a_drained_node_delays_no_open_like_a_stopped_node_of_ctdb() {
    const STOPPED: i32 = 0x20;
    for options in all_active().with_time_for_sidecars().plain_and_protected() {
        let mut cluster = Cluster::start(options).await.unwrap();
        if cluster.has_holdfast() {
            cluster.drain(2).await.unwrap();
        } else {
            assert_eq!(ctdb(&cluster, 2, "stop").0, 0);
            cluster.ctdb_recovered_without(2).await.unwrap();
        }
        until_flagged(&cluster, STOPPED).await;
        let client = ConnectedClient::connect(&cluster, 0).await;

        cluster.pause(2);

        // Open many files, so that their records are spread over all members. Both ctdbd and `clusterd` wait
        // longer than 7 s for a silent member. So if any CREATE depended on the paused node, it would hit the
        // timeout below.
        for name in 0..20 {
            let open = client.share.create(alone(&name.to_string()));
            timeout(Duration::from_secs(7), open).await.unwrap().unwrap();
        }
    }
}

/// A node that has rejoined the Samba cluster after a stall must not be expelled again.
///
/// The node stalls while its `smbd` starts, and its `clusterd` is expelled. When the sidecar resumes, it
/// registers that `smbd`, but then refuses it because of the expulsion. A new `clusterd` joins. If the
/// cluster still expected heartbeats from the refused `smbd`, it would now declare the node's SMB service
/// down, and expel the new `clusterd`.
#[test(Samba, Ctdb, Manual)]
async fn a_node_that_has_returned_from_a_stall_stays_as_with_ctdbd() {
    const DISCONNECTED: i32 = 0x01;
    for mut options in all_active().with_wires().plain_and_protected() {
        options.ctdb_tunables = vec![("KeepaliveInterval", 1), ("KeepaliveLimit", 3)];
        let mut cluster = Cluster::start(options).await.unwrap();
        cluster.kill_smbd(2).unwrap();
        if cluster.has_holdfast() {
            cluster.wait_until("the end of its smbd", 0, |status| !status.nodes[2].up).await.unwrap();
            cluster.pause_sidecar(2);
        }
        cluster.smbd_mut(2).start().await.unwrap();
        cluster.pause(2);
        until_flagged(&cluster, DISCONNECTED).await;

        if cluster.has_holdfast() {
            // Keep the expelled `clusterd` paused for now. It would exit as soon as it resumed, and `smbd`
            // would exit with it.
            cluster.resume_sidecar(2);
            cluster.smbd(2).resume();
            cluster.wait_for_log(2, "refusing smbd: the clusterd of this node").await.unwrap();
            cluster.kill_clusterd(2);
        }
        cluster.resume(2);

        cluster.join_databases(2).await.unwrap();
        cluster.ctdb_recovered().await.unwrap();
        let mut connection = Connection::open(&socket(&cluster, 2), wait::LIMIT).unwrap();
        wait::let_pass("any late verdict", Duration::from_secs(10)).await;
        assert_eq!(connection.node_map().unwrap().iter().filter(|member| member.is_active()).count(), 3);
        cluster.start_node(2).await.unwrap();
        ConnectedClient::connect(&cluster, 2).await.open("file").await;
    }
}

/// A preload library that pauses a process just before the process fetches a file's records. The pause lasts
/// as long as the file `paused` exists.
const PAUSE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <unistd.h>
struct data { void *bytes; size_t len; };
int ctdbd_migrate(void *connection, unsigned database, struct data key) {
    if (key.len == 24 && rename("pause", "paused") == 0)
        while (access("paused", F_OK) == 0) usleep(1000);
    return ((typeof(ctdbd_migrate) *)dlsym(RTLD_NEXT, "ctdbd_migrate"))(connection, database, key);
}"#;

/// Drains a node, and pauses the client's reclaim halfway: the open has been claimed, but its share-mode
/// record has not yet moved to the new node.
async fn reclaim_slowly(node_dies: bool) {
    let preload = Preload::compile(PAUSE).unwrap();
    let mut cluster = Cluster::start(all_active().with_preload(&preload)).await.unwrap();
    let mut owner = ConnectedClient::connect(&cluster, 2).await;
    let dir = cluster.site().share_dir();
    let open = owner.open("file").await;
    open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    cluster.drain(2).await.unwrap();
    timeout(wait::LIMIT, owner.session.ended()).await.unwrap();
    owner.reconnect(&cluster, 0).await;
    fs::write(dir.join("pause"), "").unwrap();

    let meanwhile = async {
        wait::until!(dir.join("paused").exists(), "the pause");
        if node_dies {
            cluster.kill(2).unwrap();
            wait_for_metric(&cluster, 0, MEMBERS, 2.0).await;
        }
        wait::let_pass("the time that a drained node needs to leave", Duration::from_secs(1)).await;
        fs::remove_file(dir.join("paused")).unwrap();
    };
    let open = match tokio::join!(owner.share.create(open.reconnect_request()), meanwhile).0 {
        Err(error) if node_dies && error.status().is_none() => {
            owner.reconnect(&cluster, 0).await;
            owner.reclaim(&open).await
        }
        response => response.unwrap(),
    };

    open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
}

#[test(Samba, Long)]
async fn a_drained_node_keeps_its_records_until_the_reclaim_is_granted() {
    reclaim_slowly(false).await;
}

#[test(EverySamba, Long)]
async fn a_reclaim_whose_records_die_with_their_node_is_repeated() {
    reclaim_slowly(true).await;
}

#[test(Samba, Long)]
async fn a_lost_key_and_an_ignored_hook_are_named_and_a_damaged_node_gives_up_its_lease() {
    let mut cluster = Cluster::start(all_active().with_time_for_sidecars()).await.unwrap();
    fs::write(&cluster.clusterd(1).key, [8; 32]).unwrap();
    fs::create_dir_all(cluster.hooks_dir(1)).unwrap();
    std::os::unix::fs::symlink("/bin/false", cluster.hooks_dir(1).join("50.site.script")).unwrap();
    for text in ["lacks the key", "50.site.script never runs"] {
        cluster.wait_for_warning(0, text).await.unwrap();
    }

    cluster.kill_sidecar(2).unwrap();
    fs::write(cluster.config_file(2).with_file_name("data").join("differs"), "entry 1").unwrap();
    for _ in 0..2 {
        cluster.start_sidecar(2).unwrap();
        wait::until!(!cluster.sidecar_is_running(2), "a failed start");
    }

    wait::until!(cluster.sidecar_log(2).contains("giving up the lease"), "{}", cluster.sidecar_log(2));
}

#[test(Samba, Ctdb, Mounts, Manual)]
async fn a_full_run_directory_ends_no_other_client_as_with_ctdbd() {
    for options in all_active().plain_and_protected() {
        let mut cluster = Cluster::start(options).await.unwrap();
        cluster.kill(1).unwrap();
        let run = Storage::mount_small(socket(&cluster, 1).parent().unwrap(), 64).unwrap();
        cluster.start_all().await.unwrap();
        let [greedy, other] = two_clients(&cluster, [1, 1]).await;
        let open = other.share.create(alone("file")).await.unwrap();

        run.fill().unwrap();

        for name in 0..500 {
            let created = greedy.share.create(alone(&name.to_string())).await;
            assert!(created.is_ok() || cluster.has_holdfast(), "ctdbd has its records on a disk");
        }
        open.write(0, b"still mine").await.unwrap();
        cluster.kill_all().unwrap();
    }
}

#[test(Samba, Mounts)]
async fn a_full_file_system_fails_only_the_requests_that_need_space() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    cluster.kill(1).unwrap();
    let disks = ["run", "databases"]
        .map(|name| Storage::mount_small(&cluster.config_file(1).with_file_name(name), 64).unwrap());
    cluster.start_all().await.unwrap();
    let [greedy, other] = two_clients(&cluster, [1, 1]).await;
    let open = other.share.create(alone("file")).await.unwrap();
    let [elsewhere, late] = two_clients(&cluster, [0, 1]).await;
    let intruder = late.share.create(CreateRequest::new("locked")).await.unwrap();
    let locked = elsewhere.share.create(CreateRequest::new("locked")).await.unwrap();
    locked.lock(&Vec::from_iter((0..2000).map(|at| LockElement::exclusive(at, 1)))).await.unwrap();
    let add_share = || super::command(&cluster, 0, "net", &["conf", "addshare", "new", "/"]).status();

    disks.iter().for_each(|disk| disk.fill().unwrap());

    intruder.write(0, b"x").await.expect_err("the locks count although they do not fit");
    wait::until!(cluster.sidecar_log(1).contains("run_dir full?"), "the reason");
    locked.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    let mut opens = Vec::new();
    while let Ok(open) = greedy.share.create(alone(&opens.len().to_string())).await {
        opens.push(open);
    }
    wait::until!(cluster.status(0).await.unwrap().warnings.concat().contains("data_dir"), "a warning");
    assert!(!add_share().await.unwrap().success());
    open.write(0, b"still mine").await.unwrap();
    assert_refused(elsewhere.share.create(alone("file")).await, NtStatus::SHARING_VIOLATION);

    disks.iter().for_each(|disk| disk.make_space().unwrap());
    wait::until!(!cluster.status(0).await.unwrap().warnings.concat().contains("data_dir"), "no warning");
    assert!(add_share().await.unwrap().success());
    open.close().await.unwrap();
    other.open("new").await;
    cluster.kill_all().unwrap();
}

/// Reconfigures a node to run without `clusterd` while the whole cluster is down. After the restart, the
/// node's old `clusterd` is still listed as a member. The cluster must expel that member, even though the
/// node's sidecar is alive and no other `clusterd` is running yet.
#[test(Samba, Long)]
async fn a_file_server_that_returns_as_a_voter_or_without_clusterd_blocks_no_other_node() {
    for first_removed_section in ["[samba]", "[samba.clusterd]"] {
        let mut cluster = Cluster::start(all_active()).await.unwrap();
        cluster.kill_smbd(2).unwrap();
        cluster.wait_until("the end of its smbd", 0, |status| !status.nodes[2].up).await.unwrap();
        cluster.kill_all().unwrap();
        let config = fs::read_to_string(cluster.config_file(2)).unwrap();
        let (kept, _) = config.split_once(first_removed_section).unwrap();
        fs::write(cluster.config_file(2), kept).unwrap();

        for node in [2, 1, 0] {
            cluster.start_sidecar(node).unwrap();
        }

        for node in [0, 1] {
            cluster.start_node(node).await.unwrap();
            ConnectedClient::connect(&cluster, node).await.open(&node.to_string()).await;
        }
        wait_for_metric(&cluster, 0, MEMBERS, 2.0).await;
    }
}

#[test(Samba, Long)]
async fn a_restart_of_the_sidecar_ends_no_client() {
    let mut cluster = Cluster::start(all_active().with_time_for_sidecars()).await.unwrap();
    let [one, other] = two_clients(&cluster, [1, 2]).await;
    let plain = one.share.create(alone("plain")).await.unwrap();
    let durable = one.open("durable").await;

    cluster.kill_sidecar(1).unwrap();

    // Records can still move between nodes while the sidecar is down.
    assert_refused(other.share.create(alone("plain")).await, NtStatus::SHARING_VIOLATION);
    cluster.start_sidecar(1).unwrap();
    durable.write(0, b"still mine").await.unwrap();
    plain.close().await.unwrap();
    other.share.create(alone("plain")).await.unwrap();
    let status = cluster.wait_for_protection(1).await.unwrap();
    assert!(status.nodes.iter().all(|node| node.incarnation == 1 && node.shares_databases), "{status:?}");
}

/// Follows the upgrade steps in `docs/operating/all-active.md`. The client is always connected to the node
/// that is upgraded.
#[test(Samba, Long)]
async fn a_rolling_upgrade_of_sidecars_and_clusterds_loses_no_handle() {
    let mut cluster = Cluster::start(all_active().with_time_for_sidecars()).await.unwrap();
    let mut owner = ConnectedClient::connect(&cluster, 0).await;
    let mut open = owner.open("file").await;

    for node in 0..3 {
        cluster.install(node, Release::Next).await.unwrap();
        open.write(node as u64, b"x").await.unwrap();
        cluster.wait_for_protection(node).await.unwrap();
        assert_eq!(cluster.clusterd(node).release, Some(Release::Current), "it serves the new sidecar");
        cluster.drain(node).await.unwrap();
        timeout(wait::LIMIT, owner.session.ended()).await.unwrap();
        owner.reconnect(&cluster, (node + 1) % 3).await;
        open = owner.reclaim(&open).await;
        cluster.kill_smbd(node).unwrap();
        cluster.kill_clusterd(node);
        cluster.undrain(node).await.unwrap();
        cluster.start_node(node).await.unwrap();
        assert_eq!(cluster.clusterd(node).release, Some(Release::Next));
    }

    cluster.wait_for_version(Release::Next.newest_version().unwrap()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    assert_eq!(open.read(0, 9).await.unwrap(), b"xxx");
}

#[test(Samba, Long)]
async fn a_clusterd_that_hangs_dies_or_has_the_wrong_key_costs_only_its_node() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let mut owner = ConnectedClient::connect(&cluster, 2).await;
    let open = owner.open("file").await;
    let plain = owner.share.create(alone("plain")).await.unwrap();
    let other = ConnectedClient::connect(&cluster, 0).await;
    let pid = cluster.smbd(2).pid().unwrap().try_into().unwrap();
    let smbd = ServerId { pid, task_id: 0, vnn: 2, unique_id: u64::MAX };
    let socket = cluster.clusterd(0).socket.clone();
    let exists = |timeout| Connection::open(&socket, timeout)?.process_exists(smbd);
    assert!(exists(wait::LIMIT).unwrap());

    cluster.clusterd(2).process.as_ref().unwrap().pause();

    assert!(matches!(exists(Duration::from_millis(500)), Err(CtdbError::Timeout { .. })));
    // The `smbd` on node 2 can keep using this file while its `clusterd` is paused. That `smbd` must
    // therefore self-fence before a client of another node is allowed to open the file.
    other.share.create(alone("plain")).await.unwrap();
    plain.write(0, b"late").await.unwrap_err();
    assert!(!exists(wait::LIMIT).unwrap());
    owner.reconnect(&cluster, 1).await;
    let open = owner.reclaim(&open).await;

    let replacement = cluster.clusterd(1).socket.with_extension("new");
    fs::write(&replacement, "").unwrap();
    fs::rename(replacement, &cluster.clusterd(1).socket).unwrap();
    timeout(wait::LIMIT, owner.session.ended()).await.unwrap();
    cluster.kill_clusterd(1);

    owner.reconnect(&cluster, 0).await;
    owner.reclaim(&open).await;
    until_warning(&mut cluster, "its clusterd is not running").await;
    fs::write(&cluster.clusterd(1).key, [8; 32]).unwrap();
    cluster.start_clusterd(1).unwrap();
    until_warning(&mut cluster, "its clusterd has the wrong key").await;
    (0..3).for_each(|node| cluster.kill_clusterd(node));
    wait_for_metric(&cluster, 0, MEMBERS, 0.0).await;
}

#[test(Samba, Long)]
async fn one_of_two_nodes_that_cannot_reach_each_other_leaves_until_they_can() {
    let mut cluster = Cluster::start(all_active().with_wires()).await.unwrap();
    let mut clients = two_clients(&cluster, [1, 2]).await;
    let opens = [clients[0].open("one").await, clients[1].open("two").await];

    cluster.cut_link(1, 2);

    let ended = futures::future::select_all(clients.iter().map(|client| Box::pin(client.session.ended())));
    let expelled = timeout(wait::LIMIT, ended).await.unwrap().1;
    clients[expelled].reconnect(&cluster, 0).await;
    clients[expelled].reclaim(&opens[expelled]).await;
    until_warning(&mut cluster, "its clusterd waits for that of node").await;
    clients[1 - expelled].open("new").await;

    cluster.mend_link(1, 2);

    cluster.start_all().await.unwrap();
    opens[1 - expelled].write(0, b"still mine").await.unwrap();
}

#[test(Samba, Long)]
async fn a_change_of_the_clustering_in_smb_conf_is_reported_and_its_smbd_is_never_admitted() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let smb_conf = cluster.smbd(1).config_file();
    let correct = fs::read_to_string(&smb_conf).unwrap();

    fs::write(&smb_conf, format!("{correct}\n[global]\nclustering = no\n")).unwrap();

    until_warning(&mut cluster, "the clustering in its smb.conf has changed").await;
    until_warning(&mut cluster, "the clustering of Samba").await;
    cluster.kill_smbd(1).unwrap();
    cluster.smbd_mut(1).start().await.unwrap();
    cluster.wait_for_log(1, "has changed since holdfast was started").await.unwrap();

    fs::write(&smb_conf, correct).unwrap();
    let is_reloaded =
        |status: &StatusResponse| !status.warnings.concat().contains("its smb.conf has changed");
    cluster.wait_until("a reload of smb.conf", 0, is_reloaded).await.unwrap();
    wait::until!(cluster.smbd_mut(1).has_ended(), "the exit of the refused smbd");
}

#[test(Samba, Long)]
async fn a_restart_with_other_clustering_ends_smbd_only_if_its_options_were_not_saved() {
    let mut cluster = Cluster::start(all_active().with_time_for_sidecars()).await.unwrap();
    let smb_conf = cluster.smbd(1).config_file();
    let lines = samba::config::DATABASES_OF_OPENS.map(|name| format!("ctdb:{name} = no\n")).concat();
    fs::write(&smb_conf, fs::read_to_string(&smb_conf).unwrap() + "\n[global]\n" + &lines).unwrap();

    restart_sidecar(&mut cluster, 1);

    until_warning(&mut cluster, "the clustering in its smb.conf has changed").await;
    assert!(cluster.smbd_mut(1).is_running());

    fs::remove_file(cluster.config_file(1).with_file_name("run").join("private/options")).unwrap();
    restart_sidecar(&mut cluster, 1);

    until_warning(&mut cluster, "the clustering of Samba differs").await;
    cluster.wait_for_log(1, "started with other clustering options").await.unwrap();
    wait::until!(cluster.smbd_mut(1).has_ended(), "the exit of smbd");
}

#[test(Samba, Long)]
async fn a_missing_smb_conf_is_reported_until_it_is_back() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let smb_conf = cluster.smbd(1).config_file();
    let elsewhere = smb_conf.with_extension("elsewhere");

    fs::rename(&smb_conf, &elsewhere).unwrap();

    until_warning(&mut cluster, "the configuration of Samba cannot be read").await;
    cluster.wait_for_log(1, "cannot reload smb.conf").await.unwrap();
    fs::rename(&elsewhere, &smb_conf).unwrap();
    cluster.wait_for_protection(0).await.unwrap();
}

#[test(Samba, Long)]
async fn an_smbd_with_share_modes_of_its_own_is_refused_and_a_stopped_one_is_no_spare() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let restart_with_local = async |cluster: &mut Cluster, node, databases: &[&str]| {
        let smb_conf = cluster.smbd(node).config_file();
        let lines: String = databases.iter().map(|name| format!("ctdb:{name} = no\n")).collect();
        fs::write(&smb_conf, fs::read_to_string(&smb_conf).unwrap() + "\n[global]\n" + &lines).unwrap();
        cluster.start_sidecar(node).unwrap();
        cluster.join_databases(node).await.unwrap();
        cluster.smbd_mut(node).start().await.unwrap();
    };

    for node in [1, 2] {
        cluster.kill_smbd(node).unwrap();
    }
    let are_named = |status: &StatusResponse| {
        status.findings.iter().any(|finding| finding.id == "smbd-stopped" && finding.node_ids.len() == 2)
    };
    assert!(!cluster.wait_until("two warnings", 0, are_named).await.unwrap().is_protected);

    restart_with_local(&mut cluster, 1, &["locking.tdb"]).await;
    until_warning(&mut cluster, "ctdb:locking.tdb = no").await;
    cluster.wait_for_log(1, "has changed since holdfast was started").await.unwrap();

    cluster.kill_sidecar(2).unwrap();
    restart_with_local(&mut cluster, 2, &samba::config::DATABASES_OF_OPENS).await;
    cluster.wait_for_log(2, "one shares its opens with the cluster and one does not").await.unwrap();
    until_warning(&mut cluster, "the clustering of Samba differs").await;

    for node in [1, 2] {
        assert!(cluster.connect(&Client::new(cluster.credentials()), node).await.is_err(), "node {node}");
    }

    // Correct `smb.conf`. Also restart the sidecar, so that it no longer remembers that it refused `smbd`.
    // `smbd` is not restarted, so it still uses its unclustered database.
    cluster.kill_sidecar(1).unwrap();
    replace_in(&cluster.smbd(1).config_file(), "ctdb:locking.tdb = no", "");
    cluster.start_sidecar(1).unwrap();
    cluster.wait_for_log(1, "started with other clustering options").await.unwrap();
    wait::until!(cluster.smbd_mut(1).has_ended(), "the exit of the refused smbd");
    cluster.start_node(1).await.unwrap();
    ConnectedClient::connect(&cluster, 1).await;
}

#[test(Samba, Long)]
async fn an_edited_or_removed_database_is_named_by_status_and_doctor_and_is_rebuilt() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let copy = |node, name| cluster.config_file(node).with_file_name("databases/current").join(name);

    assert!(Command::new("tdbtool").arg(copy(1, "passdb.tdb.1")).arg("erase").status().unwrap().success());
    fs::remove_file(copy(2, "passdb.tdb.2")).unwrap();

    for (node, text) in [(1, "passdb.tdb.1: drain"), (2, "passdb.tdb.2: drain")] {
        until_warning(&mut cluster, text).await;
        let doctor = cluster.holdfast(node, &["doctor"]).output().unwrap();
        assert!(String::from_utf8_lossy(&doctor.stdout).contains("another program"), "{doctor:?}");
        cluster.kill(node).unwrap();
        cluster.start_all().await.unwrap();
        ConnectedClient::connect(&cluster, node).await;
    }
    cluster.wait_for_protection(0).await.unwrap();
}
