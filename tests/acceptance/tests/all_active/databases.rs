//! The persistent databases: users, secrets and the registry.

use std::{
    io::Read,
    os::unix::fs::FileExt,
    pin::pin,
    process::{Command, Stdio},
};

use samba::{
    CtdbError,
    ctdb::Connection,
    tdb::{OpenFlags, RawRecord, Tdb, TdbFile},
};

use super::{command, ctdb, tool};
use crate::prelude::*;

async fn change_password(cluster: &Cluster, node: usize) {
    let arguments = ["--create", "--password-from-stdin", "--user", &cluster.credentials().user];
    tool(cluster, node, "pdbedit", &arguments, "changed\nchanged\n").await;
}

async fn assert_password_is_changed(cluster: &Cluster, node: usize) {
    let old = cluster.credentials();
    let address = cluster.smb_address(node);
    Client::new(Credentials::new(&old.user, "changed")).connect(address).await.unwrap();
    assert_refused(Client::new(old).connect(address).await, NtStatus::LOGON_FAILURE);
}

#[test(EverySamba, Ci)]
async fn a_change_counts_on_all_nodes_when_its_command_returns() {
    let mut cluster = Cluster::start(all_active().with_time_for_sidecars()).await.unwrap();
    let lagging = (cluster.leader().await.unwrap() + 1) % 3;
    let writer = (lagging + 1) % 3;

    cluster.pause_sidecar(lagging);

    let mut change = pin!(change_password(&cluster, writer));
    assert!(timeout(Duration::from_secs(2), &mut change).await.is_err(), "a quorum was taken for all nodes");
    cluster.resume_sidecar(lagging);
    change.await;
    assert_password_is_changed(&cluster, lagging).await;
    tool(&cluster, writer, "net", &["conf", "addshare", "confidential", "/"], "").await;
    assert_eq!(tool(&cluster, lagging, "net", &["conf", "listshares"], "").await, "confidential\n");

    // The sidecar's data directory must not reveal the contents of Samba's databases, because the same data
    // is also stored on nodes that only vote.
    let contains = |directory: &str, text| {
        let directory = cluster.config_file(0).with_file_name(directory);
        Command::new("grep").args(["-rqi", text]).arg(directory).status().unwrap().success()
    };
    assert!(contains("data", "registry.tdb") && contains("databases", "confidential"));
    assert!(!contains("data", "confidential"));

    // Commit a transaction that lacks a sequence number. `clusterd` must reject it by closing the connection,
    // because Samba would take an error reply to mean that another writer had committed first.
    let mut stale = Connection::open(&cluster.clusterd(0).socket, wait::LIMIT).unwrap();
    let passdb = stale.attach_persistent("passdb.tdb").unwrap();
    let refused = stale.commit(&[passdb.0, 0].map(u32::to_ne_bytes).concat());
    assert!(matches!(refused, Err(CtdbError::Closed { .. })), "{refused:?}");
}

#[test(EverySamba, Long)]
async fn an_active_passive_pair_shares_its_users_and_keeps_them_without_a_quorum() {
    let mut cluster = start_cluster().await;
    let mut owner = ConnectedClient::connect(&cluster, 0).await;
    let open = owner.open("file").await;
    let shares = cluster.wait_for_protection(0).await.unwrap().shares;
    assert_eq!(shares.iter().filter_map(|share| share.owner).count(), 1, "the share has a serving node");

    cluster.kill(0).unwrap();

    owner.reconnect(&cluster, 1).await;
    owner.reclaim(&open).await;
    change_password(&cluster, 1).await;
    cluster.start_node(0).await.unwrap();
    assert_password_is_changed(&cluster, 0).await;

    // Check that the changed password also survives `quorum force`, which discards the replicated state.
    cluster.kill_all().unwrap();
    cluster.start_sidecar(1).unwrap();
    cluster.wait_until("the sidecar", 1, |_| true).await.unwrap();
    cluster.run(1, &["quorum", "force", "--others-are-off"]).await.unwrap();
    cluster.start_smbd(1).await.unwrap();
    assert_password_is_changed(&cluster, 1).await;
    assert_eq!(pnn(&cluster, 1), 1);
}

fn pnn(cluster: &Cluster, node: usize) -> u32 {
    Connection::open(&cluster.clusterd(node).socket, wait::LIMIT).unwrap().pnn().0
}

#[test(Samba, Long)]
async fn a_forced_node_that_has_missed_a_change_is_reported_with_the_remedy() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    (1..3).for_each(|node| cluster.kill_clusterd(node));
    change_password(&cluster, 0).await;
    cluster.kill_all().unwrap();
    cluster.start_sidecar(2).unwrap();
    cluster.wait_until("the sidecar", 2, |_| true).await.unwrap();

    cluster.run(2, &["quorum", "force", "--others-are-off"]).await.unwrap();

    cluster.start_smbd(2).await.unwrap();
    ConnectedClient::connect(&cluster, 2).await;
    (0..2).for_each(|node| cluster.start_sidecar(node).unwrap());
    wait::until!(cluster.run(2, &["quorum", "restore"]).await, "the others");
    cluster.start_all().await.unwrap();
    let warnings = cluster.wait_for_protection(2).await.unwrap().warnings;
    assert!(
        warnings.len() == 1 && warnings[0].starts_with("node 1: users"),
        "only it has more: {warnings:?}"
    );
    let remedy = Vec::from_iter(warnings[0].split('`').nth(1).unwrap().split(' ').skip(1));
    let restored = cluster.holdfast(0, &remedy).output().unwrap();
    assert!(String::from_utf8_lossy(&restored.stderr).contains("Samba runs on node 3"), "{restored:?}");
    assert_password_is_changed(&cluster, 2).await;
    fs::remove_dir_all(remedy[3]).unwrap();
    cluster.wait_until("no warning", 2, |status| status.warnings.is_empty()).await.unwrap();
}

#[test(Samba, Ctdb, Manual)]
async fn a_lone_ctdbd_that_has_missed_a_change_is_healthy_and_accepts_the_old_password() {
    let mut cluster = Cluster::start(all_active().unprotected()).await.unwrap();
    cluster.kill(2).unwrap();
    cluster.ctdb_recovered().await.unwrap();
    change_password(&cluster, 0).await;
    cluster.kill_all().unwrap();

    cluster.start_node(2).await.unwrap();

    ConnectedClient::connect(&cluster, 2).await;
    assert_eq!(ctdb(&cluster, 2, "nodestatus").0, 0);
    // When all nodes are back, they adopt the copy of the databases that has the most transactions.
    cluster.start_all().await.unwrap();
    assert_password_is_changed(&cluster, 2).await;
}

#[test(EverySamba, Long)]
async fn a_writer_that_stays_within_its_transaction_is_named() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let restore =
        || command(&cluster, 1, "net", &["idmap", "restore"]).stdin(Stdio::piped()).spawn().unwrap();
    // Start two writers. One blocks inside its transaction, waiting for input, and the other waits for the
    // transaction lock.
    let writers = [restore(), restore()];

    let status = cluster.wait_for_warning(0, "changes of winbindd_idmap.tdb wait").await.unwrap();

    let is_named = |pid| status.warnings.concat().contains(&format!("process {pid}:"));
    assert!(writers.iter().any(|writer| is_named(writer.id().unwrap())), "{status:?}");
    drop(writers);
    cluster.wait_until("no warning", 0, |status| status.warnings.is_empty()).await.unwrap();
}

#[test(Samba, Long)]
async fn the_next_writer_waits_for_the_transaction_of_a_killed_one() {
    let mut cluster = Cluster::start(all_active().with_time_for_sidecars()).await.unwrap();
    let node = (cluster.leader().await.unwrap() + 1) % 3;
    let add = |name| command(&cluster, node, "net", &["conf", "addshare", name, "/"]).spawn().unwrap();
    assert!(add("before").wait().await.unwrap().success());
    cluster.pause_sidecar(node);
    let mut killed = add("killed");
    timeout(Duration::from_secs(2), killed.wait()).await.unwrap_err();

    killed.kill().await.unwrap();

    let mut next = add("next");
    timeout(Duration::from_secs(1), next.wait()).await.unwrap_err();
    cluster.resume_sidecar(node);
    assert!(next.wait().await.unwrap().success());
    assert_eq!(tool(&cluster, node, "net", &["conf", "listshares"], "").await, "before\nkilled\nnext\n");
}

#[test(Samba, Long)]
async fn the_key_changes_under_a_client_and_keeps_the_old_one_out() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let open = ConnectedClient::connect(&cluster, 1).await.open("file").await;
    let both = [fs::read(&cluster.clusterd(0).key).unwrap(), vec![9; 32]].concat();
    let append = |cluster: &Cluster, node| fs::write(&cluster.clusterd(node).key, &both).unwrap();
    (0..2).for_each(|node| append(&cluster, node));
    cluster.run(0, &["databases", "rekey"]).await.expect_err("a member lacks the key");
    cluster.kill_clusterd(2);
    change_password(&cluster, 0).await;

    assert!(cluster.run(0, &["databases", "rekey"]).await.unwrap().contains("passdb.tdb"));

    cluster.start_clusterd(2).unwrap();
    cluster.wait_for_warning(0, "wrong key").await.unwrap();
    append(&cluster, 2);
    cluster.start_all().await.unwrap();
    assert_password_is_changed(&cluster, 2).await;
    open.write(0, b"still mine").await.unwrap();
}

/// Imports `shares` shares and drops them again, and then restores `mappings` id mappings. The time that
/// Samba itself needs for this grows quadratically with each of the two numbers.
async fn large_transactions(options: ClusterOptions, shares: usize, mappings: usize) {
    let cluster = Cluster::start(options).await.unwrap();
    let net = async |node, arguments: &[&str], input: String| {
        let file = cluster.site().dir().join("input");
        let began = std::time::Instant::now();
        fs::write(&file, input).unwrap();
        let mut command = command(&cluster, node, "net", arguments);
        let ended = command.stdin(fs::File::open(file).unwrap()).output().await.unwrap();
        assert!(ended.status.success(), "{arguments:?}: {ended:?}\n{}", cluster.sidecar_log(node));
        eprintln!("Holdfast {}: {arguments:?} took {:.1?}", cluster.has_holdfast(), began.elapsed());
        String::from_utf8_lossy(&ended.stdout)
            .lines()
            .filter(|line| line.contains("number") || line.contains("S-1"))
            .count()
    };
    let lines =
        (0..shares).map(|number| format!("[share number {number}]\npath = /srv/{number}\nread only = no\n"));
    net(0, &["conf", "import", "/dev/stdin"], lines.collect()).await;
    assert_eq!(net(1, &["conf", "listshares"], String::new()).await, shares);
    net(1, &["conf", "drop"], String::new()).await;
    assert_eq!(net(2, &["conf", "listshares"], String::new()).await, 0);
    let lines = (0..mappings).map(|number| format!("UID {} S-1-5-21-1-2-3-{number}\n", 100_000 + number));
    net(0, &["idmap", "restore"], lines.collect()).await;
    assert_eq!(net(1, &["idmap", "dump"], String::new()).await, mappings);
}

#[test(Samba, Long)]
async fn a_transaction_may_exceed_a_log_entry() {
    large_transactions(all_active(), 400, 6000).await;
}

/// The time that `net idmap restore` takes grows with the square of the number of mappings. The next test
/// therefore covers larger databases without it.
#[test(Samba, Ctdb, Manual)]
async fn five_thousand_shares_and_twenty_thousand_id_mappings_are_stored_as_with_ctdbd() {
    for options in all_active().plain_and_protected().into_iter().rev() {
        large_transactions(options, 5000, 20_000).await;
    }
}

/// Imports the same records as `net idmap restore` would write. The test builds the database file directly,
/// because `net` is very slow with this many mappings.
#[test(Samba, Manual)]
async fn a_hundred_thousand_id_mappings_are_imported() {
    let cluster = Cluster::start(all_active()).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let both_ways = |number| {
        let id = format!("UID {number}\0").into_bytes();
        let sid = format!("S-1-5-21-1-2-3-{number}\0").into_bytes();
        [RawRecord { key: id.clone(), value: sid.clone() }, RawRecord { key: sid, value: id }]
    };
    let records = Vec::from_iter((100_000..200_000).flat_map(both_ways));
    let file = dir.path().join("winbindd_idmap.tdb");
    TdbFile::create(&Tdb::load().unwrap(), &file, OpenFlags::UNSYNCED)
        .unwrap()
        .commit(&records, false)
        .unwrap();

    cluster.run(0, &["databases", "import", &file.to_string_lossy()]).await.unwrap();

    assert_eq!(tool(&cluster, 1, "net", &["idmap", "dump"], "").await.matches("S-1").count(), 100_000);
    assert_eq!(cluster.metric(0, "holdfast_clusterd_members").await, 3.0);
}

#[test(Samba, Long)]
async fn databases_are_imported_and_exported_whole() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let libtdb = Tdb::load().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let read = |name: &str| {
        let mut records = TdbFile::read_persistent(&libtdb, Path::new(&path(name))).unwrap();
        records.sort_by(|one, other| one.key.cmp(&other.key));
        records
    };
    let write = |records: &[RawRecord]| {
        let file = dir.path().join("idmap2.tdb");
        let _ = fs::remove_file(&file);
        TdbFile::create(&libtdb, &file, OpenFlags::UNSYNCED).unwrap().commit(records, false).unwrap();
    };
    // These records are too large for a single log entry.
    let records: Vec<_> = (0..300_u32)
        .map(|number| RawRecord { key: number.to_be_bytes().into(), value: vec![7; 4000] })
        .collect();
    write(&records);

    cluster.run(0, &["databases", "import", &path("")]).await.unwrap();

    cluster.run(1, &["databases", "export", "--ctdb-node", "0", &path("ctdb")]).await.unwrap();
    // Damage the database by overwriting the heads of its hash chains.
    fs::File::options()
        .write(true)
        .open(path("idmap2.tdb"))
        .unwrap()
        .write_all_at(&[0; 20_000], 200)
        .unwrap();
    let refused = cluster.run(0, &["databases", "import", "--replace", &path("")]).await.unwrap_err();
    assert!(refused.to_string().contains("verify the file"), "{refused}");
    write(&[RawRecord { key: b"other".into(), value: b"record".into() }]);
    let refused = cluster.run(0, &["databases", "import", &path("")]).await.unwrap_err();
    assert!(refused.to_string().contains("idmap2.tdb has records"), "{refused}");
    // This reader blocks in the middle of a traverse, because nobody reads its output.
    let copy = cluster.config_file(2).with_file_name("databases/current/idmap2.tdb.2");
    let mut reader = Command::new("tdbtool").arg(copy).arg("dump").stdout(Stdio::piped()).spawn().unwrap();
    reader.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    for source in ["idmap2.tdb", "ctdb/idmap2.tdb.0"] {
        cluster.run(0, &["databases", "import", "--replace", &path(source)]).await.unwrap();
    }
    assert!(reader.try_wait().unwrap().is_some() && !reader.wait().unwrap().success());
    // Delete one node's database files. The node must rebuild them from the replicated state.
    cluster.kill_all().unwrap();
    fs::remove_dir_all(cluster.config_file(2).with_file_name("databases")).unwrap();
    cluster.start_all().await.unwrap();
    cluster.kill_all().unwrap();
    cluster.run(2, &["databases", "export", &path("plain")]).await.unwrap();
    assert!(read("plain/idmap2.tdb") == records);

    let mut plain = cluster.site().smbd("plain", Default::default()).unwrap();
    for name in ["passdb.tdb", "secrets.tdb"] {
        fs::copy(path(&format!("plain/{name}")), plain.config_file().with_file_name("private").join(name))
            .unwrap();
    }
    plain.start().await.unwrap();
    Client::new(cluster.credentials()).connect(plain.address()).await.unwrap();
}
