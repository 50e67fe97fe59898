//! Databases lock thousands of ranges in one file. These tests check that Holdfast replicates large numbers
//! of locks without harming smbd.

use std::ops::Range;

use harness::smb_client::LockSequence;

use crate::prelude::*;

/// This many byte-range locks do not fit into the description of an open.
const LOCKS: u64 = 1000;

/// The number of ranges that each LOCK request locks.
const AT_ONCE: u64 = 50;

/// Locks every other byte of a file, so that no two locks are adjacent.
async fn lock_many(open: &Opened, locks: Range<u64>) {
    for first in locks.clone().step_by(usize::try_from(AT_ONCE).unwrap()) {
        let last = (first + AT_ONCE).min(locks.end);
        let elements: Vec<_> = (first..last).map(|lock| LockElement::exclusive(2 * lock, 1)).collect();
        open.lock(&elements).await.unwrap();
    }
}

/// The size of a node's log in bytes.
fn log_len(cluster: &Cluster, node: usize) -> u64 {
    let files = fs::read_dir(cluster.config_file(node).with_file_name("data").join("log")).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

/// The log space that a new lock needs does not depend on how many locks the file already has. Otherwise one
/// client could fill the disks of all nodes.
#[test(Samba, Long)]
async fn thousands_of_locks_survive_the_death_of_their_node() {
    let mut cluster = start_cluster().await;
    let (client, _session, share) = new_client(&cluster, 0).await;
    let request = CreateRequest::new("database").with_lease(Lease::request(LeaseState::READ_WRITE_HANDLE));
    let open = share.create(request.clone().durable_v2()).await.unwrap();
    let before = log_len(&cluster, 0);
    lock_many(&open, 0..LOCKS).await;
    // An entry reaches the file some time after its commit, and a lock takes about 10 bytes there. Entries
    // with all of the file's locks would take ten times as much.
    let per_lock = || (log_len(&cluster, 0) - before) / LOCKS;
    wait::let_pass("the writing of the entries", Duration::from_secs(2)).await;
    let bytes = wait::until!(wait::is(per_lock(), |bytes| *bytes >= 8), "the entries on disk");
    assert!(bytes <= 30, "{bytes} bytes for each lock");
    open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();

    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let open = reclaim(&share, &open).await.unwrap();

    // Test the locks through a second open with the same lease key. `smbd` enforces the first open's locks
    // against this second open too.
    let other = share.create(request).await.unwrap();
    other.lock(&[LockElement::exclusive(0, 2)]).await.unwrap();
    for locked in [2, LOCKS, 2 * (LOCKS - 1)] {
        let refusal = other.lock(&[LockElement::exclusive(locked, 1)]).await.unwrap_err();
        assert_eq!(refusal.status(), Some(NtStatus::LOCK_NOT_GRANTED), "byte {locked}: {refusal}");
    }
    open.lock(&[LockElement::unlock(2, 1)]).await.unwrap();
    other.lock(&[LockElement::exclusive(2, 1)]).await.unwrap();
}

/// If an open has more locks than the cluster allows, it is no longer durable. Its client can continue to use
/// it.
#[test(Samba, Long)]
async fn an_open_with_too_many_locks_goes_on_and_is_not_durable_any_more() {
    let mut options = pair();
    options.limits.push(("locks_max", 20));
    let cluster = Cluster::start(options).await.unwrap();
    let (_, _session, share) = new_client(&cluster, 0).await;
    let many = share.create(CreateRequest::durable_v2_with_lease("many")).await.unwrap();
    let few = share.create(CreateRequest::durable_v2_with_lease("few")).await.unwrap();
    lock_many(&many, 0..30).await;
    lock_many(&few, 0..20).await;
    let opens = cluster.opens(0).await.unwrap();
    let paths: Vec<_> = opens.iter().map(|open| open.description.path.as_ref()).collect();
    assert_eq!(paths, ["few"]);
    many.write(0, b"the client has its file").await.unwrap();
    many.close().await.unwrap();
}

/// A sequence number has four bits. Each handle makes another number of requests between a reconnect and the
/// death of its node, so the next number of one of them is the one that `smbd` stored at the reconnect.
async fn lock_after_a_reconnect_and_a_death(options: ClusterOptions, create: fn(String) -> CreateRequest) {
    let sequence = |request: u8| LockSequence { index: 1, number: request % 16 };
    let lock = async |open: &Opened, request: u8| {
        let range = [LockElement::exclusive(request.into(), 1)];
        open.lock_with_sequence(&range, sequence(request)).await.unwrap();
    };
    let mut cluster = Cluster::start(options).await.unwrap();
    let mut client = ConnectedClient::connect(&cluster, 0).await;
    let mut opens = Vec::new();
    for requests in 0..16 {
        let open = client.share.create(create(format!("file{requests}"))).await.unwrap();
        lock(&open, 0).await;
        opens.push((requests, open));
    }
    cluster.smbd(0).lose_client(&client.session).await.unwrap();
    client.reconnect(&cluster, 0).await;
    for (requests, open) in &mut opens {
        *open = client.reclaim(open).await;
        for request in 1..=*requests {
            lock(open, request).await;
        }
    }

    cluster.kill(0).unwrap();
    client.reconnect(&cluster, 1).await;
    for (requests, open) in &opens {
        let open = client.reclaim(open).await;
        lock(&open, requests + 1).await;
        // The same lease avoids a break. `smbd` enforces the lock against this open too.
        let request = CreateRequest::new(open.path()).with_lease(open.response().lease.unwrap());
        let other = client.share.create(request).await.unwrap();
        let second = other.lock(&[LockElement::exclusive((requests + 1).into(), 1)]).await;
        assert!(second.is_err(), "two opens hold the same exclusive lock on {}", open.path());
        assert_refused(second, NtStatus::LOCK_NOT_GRANTED);
    }
}

#[test(EverySamba, Ci)]
async fn a_new_lock_after_a_failover_is_not_taken_for_a_replay() {
    lock_after_a_reconnect_and_a_death(pair(), CreateRequest::durable_v2_with_lease).await;
}

#[test(Samba, Long)]
async fn a_new_lock_after_a_failover_between_active_nodes_is_not_taken_for_a_replay() {
    lock_after_a_reconnect_and_a_death(all_active(), CreateRequest::durable_v2_with_lease).await;
}

#[test(SambaVersion("4.25"))]
async fn a_new_lock_of_a_persistent_handle_is_not_taken_for_a_replay() {
    let options = ClusterOptions { smbd: SmbdOptions::default().continuously_available(), ..all_active() };
    lock_after_a_reconnect_and_a_death(options, |path| {
        CreateRequest::durable_v2_with_lease(path).persistent()
    })
    .await;
}
