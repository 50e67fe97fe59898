//! The persistent databases: users, secrets and the registry.

use std::{
    fs,
    io::Read,
    os::unix::fs::FileExt,
    path::Path,
    pin::pin,
    process::{Command, Stdio},
    time::Duration,
};

use harness::{
    cluster::{Cluster, ClusterOptions, Clustering},
    smb_client::{Client, Credentials, NtStatus},
};
use samba::{
    CtdbError,
    ctdb::Connection,
    tdb::{OpenFlags, RawRecord, Tdb, TdbFile},
};
use tokio::time::timeout;

use super::{assert_refused, options, tool};
use crate::ctdb::failover::ConnectedClient;

async fn change_password(cluster: &Cluster, node: usize) {
    let arguments = ["--create", "--password-from-stdin", "--user", &cluster.credentials().user];
    tool(cluster, node, "pdbedit", &arguments, "changed\nchanged\n").await;
}

async fn assert_password_is_changed(cluster: &Cluster, node: usize) {
    let (old, address) = (cluster.credentials(), cluster.smb_address(node));
    Client::new(Credentials::new(&old.user, "changed")).connect(address).await.unwrap();
    assert_refused(Client::new(old).connect(address).await, NtStatus::LOGON_FAILURE);
}

#[test(EverySamba, Gate)]
async fn a_change_counts_on_all_nodes_when_its_command_returns() {
    let mut cluster = Cluster::start(options().with_time_for_sidecars()).await.unwrap();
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

    // A voter has what the sidecar of a file server has.
    let contains = |directory: &str, text| {
        let directory = cluster.config_file(0).with_file_name(directory);
        Command::new("grep").args(["-rqi", text]).arg(directory).status().unwrap().success()
    };
    assert!(contains("data", "registry.tdb") && contains("databases", "confidential"));
    assert!(!contains("data", "confidential"));

    // Samba would take an error for another writer's success. This transaction has no sequence number.
    let mut stale = Connection::open(&cluster.clusterd(0).socket, wait::LIMIT).unwrap();
    let passdb = stale.attach_persistent("passdb.tdb").unwrap();
    let refused = stale.commit(&[passdb.0, 0].map(u32::to_ne_bytes).concat());
    assert!(matches!(refused, Err(CtdbError::Closed { .. })), "{refused:?}");
}

#[test(EverySamba, Long)]
async fn an_active_passive_pair_shares_its_users_and_keeps_them_without_a_quorum() {
    let options = ClusterOptions { clustering: Clustering::Separate, ..options() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let mut owner = ConnectedClient::connect(&cluster, 0).await;
    let open = owner.open("file").await;
    assert_eq!(cluster.wait_for_protection(0).await.unwrap().shares.len(), 1, "the share has a serving node");

    cluster.kill(0).unwrap();

    owner.reconnect(&cluster, 1).await;
    owner.reclaim(&open).await;
    change_password(&cluster, 2).await;
    cluster.start_node(0).await.unwrap();
    assert_password_is_changed(&cluster, 0).await;

    // This discards the replicated state.
    cluster.kill_all().unwrap();
    cluster.start_sidecar(1).unwrap();
    cluster.wait_until("the sidecar", 1, |_| true).await.unwrap();
    cluster.run(1, &["quorum", "force", "--others-are-off"]).await.unwrap();
    cluster.start_smbd(1).await.unwrap();
    assert_password_is_changed(&cluster, 1).await;
}

/// The steps of `docs/operating/ctdb.md`, between two clusters.
#[test(Samba, Ctdb, Long)]
async fn users_secrets_and_the_registry_move_from_ctdb_and_back() {
    let (mut ctdb, mut cluster) =
        tokio::try_join!(Cluster::start(options().unprotected()), Cluster::start(options())).unwrap();
    let net = async |cluster: &Cluster, arguments: &[&str]| tool(cluster, 1, "net", arguments, "").await;
    let directories =
        [0, 1, 2].map(|node| ctdb.ctdbd(node).unwrap().volatile_dir().with_file_name("persistent"));
    change_password(&ctdb, 0).await;
    net(&ctdb, &["conf", "addshare", "before", "/"]).await;
    let sid = net(&ctdb, &["getlocalsid"]).await;
    assert_ne!(net(&cluster, &["getlocalsid"]).await, sid);
    ctdb.kill_all().unwrap();
    (0..3).for_each(|node| cluster.kill_smbd(node).unwrap());

    cluster.run(0, &["databases", "import", "--replace", directories[0].to_str().unwrap()]).await.unwrap();

    cluster.start_all().await.unwrap();
    assert_password_is_changed(&cluster, 2).await;
    assert_eq!(net(&cluster, &["getlocalsid"]).await, sid);
    net(&cluster, &["conf", "addshare", "meanwhile", "/"]).await;
    cluster.kill_all().unwrap();

    for (node, directory) in directories.iter().enumerate() {
        fs::remove_dir_all(directory).unwrap();
        let export = ["databases", "export", "--ctdb-node", &node.to_string(), directory.to_str().unwrap()];
        cluster.run(node, &export).await.unwrap();
    }

    ctdb.start_all().await.unwrap();
    assert_password_is_changed(&ctdb, 2).await;
    assert_eq!(net(&ctdb, &["getlocalsid"]).await, sid);
    assert_eq!(net(&ctdb, &["conf", "listshares"]).await, "before\nmeanwhile\n");
}

#[test(Samba, Long)]
async fn databases_are_imported_and_exported_whole() {
    let mut cluster = Cluster::start(options()).await.unwrap();
    let (libtdb, dir) = (Tdb::load().unwrap(), tempfile::tempdir().unwrap());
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
    // More than fits into a log entry.
    let records: Vec<_> =
        (0..300_u32).map(|it| RawRecord { key: it.to_be_bytes().into(), value: vec![7; 4000] }).collect();
    write(&records);

    cluster.run(0, &["databases", "import", &path("")]).await.unwrap();

    cluster.run(1, &["databases", "export", "--ctdb-node", "0", &path("ctdb")]).await.unwrap();
    // This overwrites the heads of the hash chains.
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
    let copy = cluster.config_file(2).with_file_name("databases/current/idmap2.tdb.3");
    let mut reader = Command::new("tdbtool").arg(copy).arg("dump").stdout(Stdio::piped()).spawn().unwrap();
    reader.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    for source in ["idmap2.tdb", "ctdb/idmap2.tdb.0"] {
        cluster.run(0, &["databases", "import", "--replace", &path(source)]).await.unwrap();
    }
    assert!(reader.try_wait().unwrap().is_some() && !reader.wait().unwrap().success());
    // The copies are rebuilt from the stored state.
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
