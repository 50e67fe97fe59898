//! Databases lock thousands of ranges in one file. These tests check that Holdfast replicates large numbers
//! of locks without harming smbd.

use std::ops::Range;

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
    let mut lengths = vec![log_len(&cluster, 0)];
    for tenth in 0..10 {
        lock_many(&open, tenth * LOCKS / 10..(tenth + 1) * LOCKS / 10).await;
        lengths.push(log_len(&cluster, 0));
    }
    let grown: Vec<_> = lengths.windows(2).map(|lengths| lengths[1] - lengths[0]).collect();
    assert!(grown[0] > 0 && grown[9] <= 2 * grown[0], "the log has grown by {grown:?} bytes");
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
    let mut options = separate();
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
