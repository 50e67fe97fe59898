//! Fills the disks of all nodes at once. New opens are refused, but the sidecars keep running. The test then
//! kills all sidecars and frees the space, after which every open must be reclaimable.

use std::sync::mpsc;

use futures::{StreamExt, future::join_all, stream};
use statedb::{
    LogId, OpenDescription, Rejection,
    store::log::{Entry, LogStore},
};
use tokio::time;

use crate::prelude::*;

/// The size of each disk, in MiB. The files of a new node and the entries of these tests need less.
const DISK_MEBIBYTES: u32 = 128;

/// How long clients open files before the disks are filled.
const OPEN_FOR: Duration = Duration::from_secs(2);

/// How many reclaims are in progress at the same time.
const AT_ONCE: usize = 64;

/// Opens files through a server until it grants none. Returns what it has granted.
async fn open_until_refused(server: &SmbServer, node: usize) -> Result<Vec<OpenDescription>, SmbServerError> {
    let client = SimulatedClient::new(&format!("share-{node}"));
    let mut granted = vec![client.open(server, "first").await?];
    loop {
        let open = client.description(&format!("file {}", granted.len()));
        match time::timeout(wait::LIMIT, server.grant(&open)).await.expect("a CREATE is answered") {
            Ok(()) => granted.push(open),
            Err(SmbServerError::Rejected(Rejection::DiskFull)) => return Ok(granted),
            Err(other) => return Err(other),
        }
    }
}

async fn reclaim(server: &SmbServer, granted: Vec<OpenDescription>) {
    let contents = server.serve_share(&granted[0].share).await.unwrap();
    let reclaims = stream::iter(granted).for_each_concurrent(AT_ONCE, async |open| {
        server.reclaim(contents.opens.get(&open.durable_file_id).expect("it is kept")).await.unwrap();
    });
    reclaims.await;
}

#[test(Mounts, Ci)]
async fn a_cluster_with_full_disks_loses_nothing_and_recovers_when_there_is_space() {
    let (mut cluster, disks) = start_on_small_disks(without_samba(), DISK_MEBIBYTES).await;
    let servers = time::timeout(wait::LIMIT, cluster.attach_servers()).await.expect("in time").unwrap();

    let opening = servers.iter().enumerate().map(|(node, server)| open_until_refused(server, node));
    let filling = async {
        wait::let_pass("the time in which clients open files", OPEN_FOR).await;
        disks.iter().for_each(|disk| disk.fill().unwrap());
    };
    let (granted, ()) = tokio::join!(join_all(opening), filling);
    let logs = || (0..cluster.len()).map(|node| cluster.sidecar_log(node)).collect::<Vec<_>>().join("\n");
    let granted: Result<Vec<_>, _> = granted.into_iter().collect();
    let granted = granted.unwrap_or_else(|error| panic!("{error}\n{}", logs()));
    assert!((0..cluster.len()).all(|node| cluster.sidecar_is_running(node)), "a sidecar has ended");

    cluster.kill_all().unwrap();
    drop(servers);
    disks.iter().for_each(|disk| disk.make_space().unwrap());
    cluster.start_all().await.unwrap();
    let servers = time::timeout(wait::LIMIT, cluster.attach_servers()).await.expect("in time").unwrap();
    let reclaims = granted.into_iter().enumerate().map(|(node, granted)| {
        // Reclaim the opens at a different node from the one that granted them.
        reclaim(&servers[(node + 1) % servers.len()], granted)
    });
    time::timeout(wait::LIMIT, join_all(reclaims)).await.expect("in time");

    let client = SimulatedClient::new("new");
    wait::until!(client.open(&servers[0], "file").await, "a new open");
}

/// A full thin-provisioned disk accepts a write, but fails the sync. The log entry stays in the page cache,
/// where a restarted node finds it. The node will acknowledge the entry, so it must make sure that the entry
/// reaches the disk.
#[test(Mounts, Ext4)]
fn an_entry_whose_sync_has_failed_on_a_thin_provisioned_disk_is_on_disk_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let pool = Storage::mount_small(dir.path(), DISK_MEBIBYTES).unwrap();
    let log_dir = dir.path().join("disk");
    fs::create_dir(&log_dir).unwrap();
    let mut disk = Storage::mount(&log_dir).unwrap();
    let log_dir = log_dir.join("log");
    let entry = Entry { position: LogId { term: 1, index: 0 }, payload: vec![7; 100_000].into() };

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
