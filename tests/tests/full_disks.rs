//! The disks of all nodes are full at the same time. Nothing that was acknowledged is lost, and the cluster
//! serves again when there is space. A service manager restarts the sidecars, and nobody else does anything.

use std::{fs, sync::mpsc, time::Duration};

use futures::{StreamExt, future::join_all, stream};
use harness::{
    cluster::{Cluster, ClusterOptions, Disks},
    simulated_client::{RWH, SimulatedClient},
    smb_server::{SmbServer, SmbServerError},
    storage::Storage,
};
use statedb::{
    Create, DurableFileId, Instance, OpenedHow,
    store::log::{Entry, LogStore, Position},
};
use tokio::time;

use crate::PROGRAM;

/// Time limit for every wait: far longer than anything here takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The size of each disk, in MiB. The files of a new node and the entries of these tests need less.
const DISK_MEBIBYTES: u32 = 64;

/// How long clients open files before the disks are full. After two seconds with all nodes, entries are
/// acknowledged before they are on disk if the nodes have a `memory_dir`.
const OPEN_FOR: Duration = Duration::from_secs(4);

/// How long the disks stay full. Meanwhile each sidecar is restarted many times.
const FULL_FOR: Duration = Duration::from_secs(3);

/// The pause until a service manager restarts a sidecar.
const RESTART_AFTER: Duration = Duration::from_millis(100);

/// How many reclaims are in progress at the same time.
const AT_ONCE: usize = 64;

/// Opens files through a server until it grants none. Returns what it has granted.
async fn open_until_refused(
    server: &SmbServer,
    machine: &SimulatedClient,
    node: usize,
) -> Vec<(Create, DurableFileId)> {
    let mut granted = Vec::new();
    loop {
        let create = machine.durable_create(&format!("file {} of node {node}", granted.len()), RWH);
        let answer = time::timeout(TIMEOUT, server.create(create.clone(), || {})).await;
        match answer.expect("a CREATE is answered, or the lease ends") {
            Ok(answer) => granted.push((create, answer.opened.durable_file_id)),
            Err(SmbServerError::Stopped | SmbServerError::AnswerLost) => return granted,
            Err(other) => panic!("node {node}: {other}"),
        }
    }
}

/// Does what a service manager does.
async fn restart_sidecars(cluster: &mut Cluster) {
    loop {
        (0..cluster.len()).for_each(|node| cluster.start_sidecar(node).unwrap());
        time::sleep(RESTART_AFTER).await;
    }
}

/// Reclaims opens through a sidecar, and opens one more file. If the disk of a sidecar was full, it may end
/// only when it writes again. Then the server attaches once more, and goes on.
async fn reclaim(sidecar: &str, machine: &SimulatedClient, mut waiting: Vec<(Create, DurableFileId)>) {
    loop {
        let Ok(server) = SmbServer::attach(sidecar, Instance(rand::random())).await else {
            time::sleep(RESTART_AFTER).await;
            continue;
        };
        let (server, machine) = (&server, &machine.in_new_session());
        let reclaims = stream::iter(waiting).map(async |(create, id)| {
            match server.create(machine.reconnect(&create, id), || {}).await {
                Ok(granted) => {
                    let reclaimed = (granted.opened.durable_file_id, granted.opened.how);
                    assert_eq!(reclaimed, (id, OpenedHow::Reconnected), "it is lost");
                    None
                }
                Err(SmbServerError::Stopped | SmbServerError::AnswerLost) => Some((create, id)),
                Err(refusal) => panic!("{id} is lost: {refusal}"),
            }
        });
        waiting = reclaims.buffer_unordered(AT_ONCE).filter_map(std::future::ready).collect().await;
        if waiting.is_empty() {
            let create = machine.durable_create(&format!("new file {}", rand::random::<u32>()), RWH);
            match server.create(create, || {}).await {
                Ok(_) => return,
                Err(SmbServerError::Stopped | SmbServerError::AnswerLost) => {}
                Err(refusal) => panic!("no file can be opened afterwards: {refusal}"),
            }
        }
    }
}

async fn fill_all_disks(options: ClusterOptions) {
    let mut cluster = Cluster::start(options.patient()).await.unwrap();
    // The nodes begin again with empty disks.
    cluster.kill_all().unwrap();
    let mut disks = Vec::new();
    for node in 0..cluster.len() {
        let data_dir = cluster.config_file(node).with_file_name("data");
        let disk = Storage::mount_small(&data_dir, DISK_MEBIBYTES).unwrap();
        disks.push(disk);
    }
    cluster.start_all().await.unwrap();
    let servers = time::timeout(TIMEOUT, cluster.attach_servers()).await.expect("in time").unwrap();
    let machine = SimulatedClient::new();

    let opening = servers.iter().enumerate().map(|(node, server)| open_until_refused(server, &machine, node));
    let filling = async {
        time::sleep(OPEN_FOR).await;
        disks.iter().for_each(|disk| disk.fill().unwrap());
    };
    let (granted, ()) = tokio::join!(join_all(opening), filling);
    assert!(granted.iter().all(|granted| !granted.is_empty()), "each node has served");
    drop(servers);
    let _ = time::timeout(FULL_FOR, restart_sidecars(&mut cluster)).await;
    // A node that has nothing to write when the others have ended may not notice it.
    let says_what_to_do = |node| cluster.sidecar_log(node).contains("make space there");
    assert!((0..cluster.len()).any(says_what_to_do), "no node says what to do");

    disks.iter().for_each(|disk| disk.make_space().unwrap());
    let sidecars: Vec<_> = (0..cluster.len()).map(|node| cluster.sidecar(node)).collect();
    let reclaims = granted.into_iter().enumerate().map(|(node, granted)| {
        // At another node than before.
        let sidecar = &sidecars[(node + 1) % sidecars.len()];
        reclaim(sidecar, &machine, granted)
    });
    tokio::select! {
        all = time::timeout(TIMEOUT, join_all(reclaims)) => drop(all.expect("the cluster recovers")),
        () = restart_sidecars(&mut cluster) => {}
    }
}

#[test(Mounts)]
async fn a_cluster_with_full_disks_loses_nothing_and_recovers_when_there_is_space() {
    // With a `memory_dir`, only the memory may have the newest entries.
    for disks in [Disks::awaited(Duration::ZERO), Disks::USUAL] {
        fill_all_disks(ClusterOptions { disks, ..ClusterOptions::without_samba(PROGRAM) }).await;
    }
}

/// Such a disk accepts a write, and fails at the sync. The page cache keeps the entry, so a restarted node
/// finds it, and acknowledges it.
#[test(Mounts, Ext4)]
fn an_entry_whose_sync_has_failed_on_a_thin_provisioned_disk_is_on_disk_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let pool = Storage::mount_small(dir.path(), DISK_MEBIBYTES).unwrap();
    let log_dir = dir.path().join("disk");
    fs::create_dir(&log_dir).unwrap();
    let mut disk = Storage::mount(&log_dir).unwrap();
    let log_dir = log_dir.join("log");
    let entry = Entry { position: Position { term: 1, index: 0 }, payload: vec![7; 100_000].into() };

    let log = LogStore::open(&log_dir).unwrap();
    pool.fill().unwrap();
    let (done, synced) = mpsc::channel();
    log.append([entry.clone()], Box::new(move |result| drop(done.send(result)))).unwrap();
    synced.recv().unwrap().expect_err("the pool is full");
    drop(log);
    pool.make_space().unwrap();

    let found = || LogStore::open(&log_dir).unwrap().read(0..1, usize::MAX).unwrap();
    assert!(found() == [entry.clone()], "after the restart");
    // This empties the page cache, like a restart of the machine.
    disk.change_device().unwrap();
    assert!(found() == [entry], "on disk");
}
